"""Decides which downloads may use this node's link to the registry now.

**Prefetches** pause, with their connection open, while a requested blob downloads.

**Large blobs queue** if the link is slow and full, and other nodes wait for segments. Parallel
layers finish their segments late, and the uplink is idle meanwhile: 4 s of 54 with three layers at
10 Mbit/s. A queued blob has a size, so its clients get their headers, but it has no connection. It
gets a segment now and then, because some clients time out after a minute.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.download.download import Download
from eagle_node.registry.health import retry_after_s
from eagle_node.registry.responses import BlobStream, RangesNotSupported

log = logging.getLogger(__name__)
MAX_LIMITED_S = 10.0
"""The longest ``Retry-After`` that a running download waits for. Clients wait at least 30 s."""
_FIRST_PAUSE_S = 0.2
_MAX_PAUSE_S = 5.0


class ByteStream(Struct, frozen=True):
    """Bytes of a blob from some offset on; `Unavailable` when they end early."""

    size: int
    """Bytes of the whole blob."""
    chunks: AsyncIterator[bytes]
    ignores_range: bool = False
    """Whether the whole comes though a part was asked for: the source does no ranges."""


ByteSource = Callable[[int, int | None], AbstractAsyncContextManager[ByteStream]]
"""Opens bytes ``[start, stop)`` of a blob; None is its end. Raises `Denied` or `Unavailable`."""


@asynccontextmanager
async def registry_stream(
    opening: AbstractAsyncContextManager[BlobStream],
) -> AsyncIterator[ByteStream]:
    """A response of `RegistryClient` as a `ByteStream`."""
    async with opening as stream:
        yield ByteStream(stream.size, stream.chunks(), stream.ignores_range)


async def backoff(
    error: EagleError, failures: int, retries: int, subject: str, offset: int
) -> None:
    """Wait before a source is resumed, longer after each of ``failures`` in a row.

    Raises ``error`` after ``retries``, and for a denial, unless that is a short rate limit.
    """
    limited_s = 0.0
    if isinstance(error, Denied) and error.status == 429:
        limited_s = retry_after_s({"Retry-After": error.retry_after or ""})
    if failures > retries or not (isinstance(error, Unavailable) or 0 < limited_s <= MAX_LIMITED_S):
        raise error
    log.info("resuming %s at %d: %s", subject, offset, error)
    await asyncio.sleep(max(limited_s, min(_MAX_PAUSE_S, _FIRST_PAUSE_S * 2 ** (failures - 1))))


async def resumed(
    source: ByteSource, start: int, stop: int, *, size: int, retries: int, subject: str
) -> AsyncGenerator[bytes, None]:
    """Bytes ``[start, stop)`` of ``size`` in all, resumed where they break off.

    `Unavailable` after ``retries`` fruitless breaks, `RangesNotSupported` from a source that sends
    only the whole.
    """
    offset, failures = start, 0
    while offset < stop:
        before = offset
        try:
            async with source(offset, None if stop == size else stop) as stream:
                if stream.ignores_range:
                    raise RangesNotSupported("the source does no ranges: it sends the whole blob")
                if stream.size != size:
                    raise Unavailable(
                        f"{subject} changed while it was read: {stream.size} bytes, not {size}"
                    )
                async for chunk in stream.chunks:
                    offset += len(chunk)
                    yield chunk
                if offset < stop:
                    raise Unavailable(f"the source of {subject} ended early")
        except RangesNotSupported:
            raise
        except (Unavailable, Denied) as error:
            failures = 1 if offset > before else failures + 1
            await backoff(error, failures, retries, subject, offset)


_FULL = 0.75
"""The link counts as full at this share of its rate."""
_WINDOW_S = 2.0
"""Seconds that a rate is measured over: longer than the pauses that congestion control makes."""
_START_S = 1.0
"""Seconds for a connection to reach its rate, and for other nodes to ask for the blob."""
_SMALL_S = 1.0
"""Blobs that the link carries in so many seconds never wait."""
_OVERLAP_S = 0.3
"""The next blob is requested so long before the end of this one: registries answer late."""
_CHECK_S = 0.1


class OriginScheduler:
    """The downloads of one node that read from the registry or the blob store."""

    def __init__(self, clock: Clock = monotonic) -> None:
        self._clock = clock
        self._active: dict[Download, float] = {}
        """Since when each download reads or is queued, in the order in which they were begun."""
        self.queued: set[Download] = set()
        self._ended: asyncio.Future[None] | None = None
        self._received: deque[tuple[float, int]] = deque()
        """Times and sizes of recent chunks."""
        self._listeners = 0
        self.link_rate: Callable[[], int] = lambda: 0
        """What this node's link carries, bytes/s; 0: unknown, or too fast to matter."""

    @contextmanager
    def active(self, download: Download) -> Iterator[None]:
        """``download`` reads from the registry while the block lasts."""
        self._active[download] = self._clock()
        try:
            yield
        finally:
            del self._active[download]
            if self._ended is not None:
                self._ended.set_result(None)
                self._ended = None

    @contextmanager
    def has_downloaders(self) -> Iterator[None]:
        """Another node waits for segments while the block lasts."""
        self._listeners += 1
        try:
            yield
        finally:
            self._listeners -= 1

    def scheduled(self, source: ByteSource, download: Download) -> ByteSource:
        """``source``, with its bytes counted. A prefetch from it pauses for requested blobs."""

        async def chunks(stream: ByteStream) -> AsyncIterator[bytes]:
            await self._pause(download)
            async for chunk in stream.chunks:
                self.record_bytes(len(chunk))
                yield chunk
                await self._pause(download)

        @asynccontextmanager
        async def open_stream(start: int, stop: int | None) -> AsyncIterator[ByteStream]:
            await self._pause(download)
            async with source(start, stop) as stream:
                yield replace(stream, chunks=chunks(stream))

        return open_stream

    async def idle(self) -> None:
        """Wait until no requested blob is downloading."""
        while self._busy():
            await asyncio.shield(self._end())

    async def _pause(self, download: Download) -> None:
        """Wait until ``download`` is requested, or no requested blob is downloading."""
        while not download.requested.done() and self._busy():
            await asyncio.wait(
                [download.requested, self._end()], return_when=asyncio.FIRST_COMPLETED
            )

    def must_wait(self, download: Download, size: int | None = None) -> bool:
        """Whether ``download``, of ``size`` bytes if that is known, has to queue."""
        rate = self.link_rate()
        if not rate or (size is not None and size < rate * _SMALL_S):
            return False
        started = []
        for other, since in self._active.items():
            if other is download:
                break
            if other in self.queued:
                return True
            if other.requested.done() and _left(other) > rate * _OVERLAP_S:
                started.append(since)
        if not started:
            return False
        if self._clock() - max(started) < _START_S:
            return True
        return bool(self._listeners) and self._speed(min(started)) >= rate * _FULL

    @contextmanager
    def waiting(self, download: Download) -> Iterator[None]:
        """``download`` waits for its turn while the block lasts."""
        self.queued.add(download)
        try:
            yield
        finally:
            self.queued.discard(download)
            self._active[download] = self._clock()

    async def wait_turn(self, download: Download, timeout_s: float) -> bool:
        """Wait up to ``timeout_s`` until ``download`` may start; whether it may."""
        until = self._clock() + timeout_s
        while self.must_wait(download, download.partial_blob.layout.size):
            if _has_range_reader(download):
                return True
            if self._clock() >= until:
                return False
            await asyncio.wait([self._end()], timeout=_CHECK_S)
        return True

    def record_bytes(self, size: int) -> None:
        now = self._clock()
        self._received.append((now, size))
        while now - self._received[0][0] > _WINDOW_S:
            self._received.popleft()

    def _speed(self, since: float) -> float:
        now = self._clock()
        oldest = max(since, now - _WINDOW_S)
        return sum(size for at, size in self._received if at >= oldest) / (now - oldest)

    def _busy(self) -> bool:
        return any(download.requested.done() for download in self._active)

    def _end(self) -> asyncio.Future[None]:
        """Done when the next download ends."""
        if self._ended is None:
            self._ended = asyncio.get_running_loop().create_future()
        return self._ended


def _left(download: Download) -> float:
    """Bytes that are still to come; endless as long as nobody knows."""
    if not download.has_begun:
        return float("inf")
    return download.partial_blob.layout.size - download.partial_blob.received


def _has_range_reader(download: Download) -> bool:
    """Whether a client reads a range. Such a client does not queue."""
    return any(request.wanted.start for request in download.partial_blob.requests.values())
