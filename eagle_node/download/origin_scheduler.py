"""Which downloads may use the link to the registry now, which all downloads of a node share.

**Ahead.** Every byte that is fetched ahead of demand while somebody waits for another blob makes
him wait longer. A fetch ahead therefore stands still, its connection open, as long as another one
moves that was asked for; it goes on at once when it is asked for itself.

**In turn.** Other nodes get a segment when all of it is here. Layers that arrive side by side
finish their segments late, and the uplink has nothing to send meanwhile: with three layers on links
of 10 Mbit/s it lost four seconds of 54. So where a link is known to be slow, and is filled already,
a large blob that other nodes wait for is asked for when its turn has come: its size is known by
then, so its readers have their headers, but it has no connection, which would bring bytes into the
kernel's buffers even if nobody read them. A segment now and then shows its readers that it lives,
since there are clients that give up on a body that stands still for a minute. Where one connection
does not fill the link (a registry may limit each), the next one does not wait.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.download.download import Download
from eagle_node.registry.health import retry_after_s
from eagle_node.registry.responses import RangesNotSupported

log = logging.getLogger(__name__)
MAX_LIMITED_S = 10.0
"""For which a registry may ask a fetch to wait in the middle of a blob: clients wait at least 30 s
for the next byte."""
_FIRST_PAUSE_S = 0.2
_MAX_PAUSE_S = 5.0


class ByteStream(Struct, frozen=True):
    """Bytes of a blob from some offset on; `Unavailable` when they end early."""

    size: int
    """Bytes of the whole blob."""
    chunks: AsyncIterator[bytes]
    ignores_range: bool = False
    """Whether the whole comes though a part was asked for: the source does no ranges."""


class ByteSource(Protocol):
    """Where whole blobs can be read from any offset."""

    def open(self, start: int, stop: int | None) -> AbstractAsyncContextManager[ByteStream]:
        """Bytes ``[start, stop)``; raises `Denied` or `Unavailable`."""


def expect_part(stream: ByteStream) -> None:
    """Raise `RangesNotSupported` if the source sends the whole instead of the part that was
    asked for.
    """
    if stream.ignores_range:
        raise RangesNotSupported("the source does no ranges: it sends the whole blob")


async def backoff(failures: int, error: EagleError | None = None) -> None:
    """Wait before a source is tried again, longer after each of ``failures`` in a row.

    At least for as long as ``error`` says: a refusal with 429 and ``Retry-After``.
    """
    pause_s = min(_MAX_PAUSE_S, _FIRST_PAUSE_S * 2 ** (failures - 1))
    await asyncio.sleep(max(pause_s, _limited_s(error)))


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
            async with source.open(offset, None if stop == size else stop) as stream:
                expect_part(stream)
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
            if failures > retries or not is_worth_waiting(error):
                raise
            log.info("resuming %s at %d: %s", subject, offset, error)
            await backoff(failures, error)


def is_worth_waiting(error: EagleError) -> bool:
    """Whether a source that has sent a part of a blob may soon send the rest."""
    return isinstance(error, Unavailable) or 0 < _limited_s(error) <= MAX_LIMITED_S


def _limited_s(error: EagleError | None) -> float:
    if not isinstance(error, Denied) or error.status != 429:
        return 0.0
    return retry_after_s({"Retry-After": error.retry_after or ""})


_FULL = 0.75
"""Of the link's rate: who draws as much fills it."""
_WINDOW_S = 2.0
"""Seconds that a rate is measured over: longer than the pauses that congestion control makes."""
_START_S = 1.0
"""Seconds in which a connection may find its rate, and other nodes ask for what one has begun."""
_SMALL_S = 1.0
"""Blobs that the link carries in so many seconds never wait."""
_OVERLAP_S = 0.3
"""Before a blob is whole the next one is asked for: origins take their time to answer."""
_CHECK_S = 0.1


class _OriginDownload(Struct):
    """A download that draws on the origin, or waits for its turn to."""

    since: float
    """When it began to do so."""
    waits: bool = False


class OriginScheduler:
    """The downloads of one node that draw on the origin or the blob store."""

    def __init__(self, clock: Clock = monotonic) -> None:
        self._clock = clock
        self._origin_downloads: dict[Download, _OriginDownload] = {}
        """In the order in which they were begun."""
        self._ended: asyncio.Future[None] | None = None
        self._received: deque[tuple[float, int]] = deque()
        """When so many bytes came, of late."""
        self._listeners = 0
        self.link_rate: Callable[[], int] = lambda: 0
        """What this node's link carries, bytes/s; 0: unknown, or too fast to matter."""

    @contextmanager
    def active(self, download: Download) -> Iterator[None]:
        """``download`` draws on the origin while the block lasts."""
        self._origin_downloads[download] = _OriginDownload(self._clock())
        try:
            yield
        finally:
            del self._origin_downloads[download]
            if self._ended is not None:
                self._ended.set_result(None)
                self._ended = None

    @contextmanager
    def has_downloaders(self) -> Iterator[None]:
        """Another node is told of segments while the block lasts."""
        self._listeners += 1
        try:
            yield
        finally:
            self._listeners -= 1

    async def idle(self) -> None:
        """Wait until nothing that was asked for draws on the origin."""
        while self._busy():
            await asyncio.shield(self._end())

    async def pause(self, download: Download) -> None:
        """Wait until ``download`` is asked for, or nothing else is that draws."""
        while not download.requested.done() and self._busy():
            await asyncio.wait(
                [download.requested, self._end()], return_when=asyncio.FIRST_COMPLETED
            )

    def must_wait(self, download: Download, size: int | None = None) -> bool:
        """Whether ``download``, of ``size`` bytes if that is known, should not draw yet."""
        rate = self.link_rate()
        if not rate or (size is not None and size < rate * _SMALL_S):
            return False
        drawing = []
        for other, draw in self._origin_downloads.items():
            if other is download:
                break
            if draw.waits:
                return True
            if other.requested.done() and _left(other) > rate * _OVERLAP_S:
                drawing.append(draw.since)
        if not drawing:
            return False
        if self._clock() - max(drawing) < _START_S:
            return True
        return bool(self._listeners) and self._speed(min(drawing)) >= rate * _FULL

    @contextmanager
    def waiting(self, download: Download) -> Iterator[None]:
        """``download`` waits for its turn while the block lasts."""
        draw = self._origin_downloads[download]
        draw.waits = True
        try:
            yield
        finally:
            draw.waits, draw.since = False, self._clock()

    async def wait_turn(self, download: Download, at_most_s: float) -> bool:
        """Wait until ``download``, which has begun, may draw; whether it may."""
        until = self._clock() + at_most_s
        while self.must_wait(download, download.partial_blob.layout.size):
            if _is_read_from_within(download):
                return True
            if self._clock() >= until:
                return False
            await asyncio.wait([self._end()], timeout=_CHECK_S)
        return True

    def awaits(self, download: Download) -> bool:
        """Whether nothing comes of ``download`` because its turn has not come."""
        return download in self._origin_downloads and self._origin_downloads[download].waits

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
        return any(download.requested.done() for download in self._origin_downloads)

    def _end(self) -> asyncio.Future[None]:
        """Done when the next download stops drawing."""
        if self._ended is None:
            self._ended = asyncio.get_running_loop().create_future()
        return self._ended


def _left(download: Download) -> float:
    """Bytes that are still to come; endless as long as nobody knows."""
    if not download.has_begun:
        return float("inf")
    return download.partial_blob.layout.size - download.partial_blob.received


def _is_read_from_within(download: Download) -> bool:
    """Whether somebody wants a range: he waits for more than his place in a pull."""
    return any(demand.wanted.start for demand in download.partial_blob.requests.values())


class ScheduledSource(Struct, frozen=True):
    """A source of which a download that is fetched ahead reads only when nobody waits for others.

    ``scheduler`` is told of what comes.
    """

    source: ByteSource
    scheduler: OriginScheduler
    download: Download

    @asynccontextmanager
    async def open(self, start: int, stop: int | None) -> AsyncIterator[ByteStream]:
        await self.scheduler.pause(self.download)
        async with self.source.open(start, stop) as stream:
            yield replace(stream, chunks=self._chunks(stream))

    async def _chunks(self, stream: ByteStream) -> AsyncIterator[bytes]:
        await self.scheduler.pause(self.download)
        async for chunk in stream.chunks:
            self.scheduler.record_bytes(len(chunk))
            yield chunk
            await self.scheduler.pause(self.download)
