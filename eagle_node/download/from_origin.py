"""Fills a download from outside of the cluster: from the blob store, then from the origin.

One connection carries the blob. A reader gets its own if no other will reach its bytes soon.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from functools import partial
from typing import Self

from eagle_node.cache.blob_file import BlobFile, Writer
from eagle_node.common.errors import Denied, DiskFailure, EagleError, SizeMismatch, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import Subtasks, monotonic
from eagle_node.common.tracing import note, span
from eagle_node.download.blob_store import BlobStore
from eagle_node.download.download import Download
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.registry.authorization import DENIAL_STATUSES, AuthorizationCache
from eagle_node.registry.health import retry_after_s
from eagle_node.registry.responses import RangesNotSupported, RequestedRange
from eagle_node.storage.interface import BlobNotFound
from eagle_node.upstream.interface import ByteSource, ByteStream
from eagle_node.upstream.upstreams import Upstreams

log = logging.getLogger(__name__)
MAX_LIMITED_S = 10.0
"""The longest ``Retry-After`` that a running download waits for. Clients wait at least 30 s."""
_RETRIES_AT_START = 1
"""Retries before the size is known. They are few, because another source may work."""
_FIRST_PAUSE_S = 0.2
_MAX_PAUSE_S = 5.0


class ResumingStream:
    """A range of a blob, resumed where it breaks off; an async context manager.

    Entering waits for the first response. If that ignores the range, the stream is the whole blob.
    Raises `Denied`, or `Unavailable` after ``retries`` in a row without a byte.
    """

    def __init__(
        self,
        source: ByteSource,
        wanted: RequestedRange,
        *,
        size: int | None,
        retries: int,
        subject: str,
    ) -> None:
        self._source = source
        self._size = size
        self._retries = retries
        self._subject = subject
        self._stop = wanted.stop
        self.offset = wanted.start
        """Of the next byte that `read` returns."""
        self.has_ranges = True
        self._is_open = False
        self._unread = memoryview(b"")
        self._chunks = self._resumed()

    async def __aenter__(self) -> Self:
        await anext(self._chunks)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._chunks.aclose()

    @property
    def size(self) -> int:
        """Bytes of the whole blob."""
        assert self._size is not None
        return self._size

    @property
    def stop(self) -> int:
        """Where the stream ends."""
        return self._stop or self.size

    async def read(self, count: int, unit: int = 1) -> memoryview:
        """``count`` bytes, or as many whole units as have arrived; at least one."""
        while len(self._unread) < min(count, unit):
            chunk = await anext(self._chunks)
            self._unread = memoryview(bytes(self._unread) + chunk if self._unread else chunk)
        if len(self._unread) < count:
            count = len(self._unread) - len(self._unread) % unit
        data = self._unread[:count]
        self._unread = self._unread[count:]
        self.offset += count
        return data

    async def _resumed(self) -> AsyncGenerator[bytes, None]:
        """Nothing once the first response has begun; then the bytes."""
        failures = 0
        while True:
            try:
                async with self._source(self._rest()) as stream:
                    skip = self._begin(stream)
                    yield b""
                    async for chunk in stream.chunks():
                        if len(chunk) > skip:
                            failures = 0
                            yield chunk[skip:]
                        skip = max(0, skip - len(chunk))
                    raise Unavailable(f"the source of {self._subject} ended early")
            except RangesNotSupported as error:
                if not self.has_ranges:
                    raise
                log.info("%s", error)
                self.has_ranges = False
            except (Unavailable, Denied) as error:
                failures += 1
                await self._back_off(error, failures)

    def _rest(self) -> RequestedRange:
        if not self.has_ranges:
            return RequestedRange()
        stop = None if self._stop == self._size else self._stop
        return RequestedRange(self.offset + len(self._unread), stop)

    def _begin(self, stream: ByteStream) -> int:
        """Check a response. Returns how many of its bytes are known already."""
        if self._size not in (None, stream.size):
            raise SizeMismatch(
                f"{self._subject} changed while it was read: {stream.size} bytes, not {self._size}"
            )
        self._size = stream.size
        self.has_ranges &= not stream.ignores_range
        if not self.has_ranges and not self._is_open:
            self.offset = 0
            self._stop = None
        self._is_open = True
        return 0 if self.has_ranges else self.offset + len(self._unread)

    async def _back_off(self, error: EagleError, failures: int) -> None:
        """Wait longer after each failure in a row. A denial is final, unless it is a short 429."""
        is_known = self._size is not None
        limited_s = 0.0
        if isinstance(error, Denied) and error.status == 429 and is_known:
            limited_s = retry_after_s({"Retry-After": error.retry_after or ""})
        may_pass = isinstance(error, Unavailable) or 0 < limited_s <= MAX_LIMITED_S
        if not may_pass or failures > (self._retries if is_known else _RETRIES_AT_START):
            raise error
        log.info("resuming %s at %d: %s", self._subject, self.offset + len(self._unread), error)
        await asyncio.sleep(max(limited_s, min(_MAX_PAUSE_S, _FIRST_PAUSE_S * 2 ** (failures - 1))))


_MAX_CONNECTIONS = 8
"""As many as a client uses for ranges."""
_MAX_CLAIM = 4 << 20
"""A reader that wants bytes of a claim waits for its connection."""
_SOON = 512 << 10
"""A reader gets no connection if another one is within so many bytes of it."""
_WINDOW_TICK_S = 0.25
_MAX_BLOCKED_S = 10.0
"""A connection waits so long for a window while a reader lacks other bytes."""
_COLLECT_S = 0.02
"""On a slow link bytes collect for so long, or each piece would be a write."""
_SLOW_READ = 128 << 10


class OriginFetch:
    """Fills one download from one `ByteSource`."""

    def __init__(
        self, download: Download, source: ByteSource, scheduler: OriginScheduler, retries: int
    ) -> None:
        self._download = download
        self._source = source
        self._scheduler = scheduler
        self._retries = retries
        self._whole: ResumingStream | None = None
        """The only stream that is read, once the source has ignored a range."""
        self._connections: dict[asyncio.Task[None], ResumingStream] = {}

    async def run(self, age_s: float = 0.0) -> None:
        """Fetch until nothing that is wanted is missing. ``age_s`` is that of the permission."""
        download = self._download
        async with Subtasks() as tasks:
            if not download.has_begun:
                self._connect(tasks, RequestedRange(), age_s)
                await asyncio.wait([download.opened])
            file = download.file
            async for _ in file.changed.changes():
                for run in file.wanted():
                    if self._needs_connection(file, run.start):
                        self._connect(tasks, RequestedRange(run.start, run.stop), age_s)
                if not self._connections and not file.wanted():
                    return

    async def fetch_one_segment(self) -> None:
        """Fetch the first missing segment, if there is one."""
        file = self._download.file
        if (run := file.next_wanted(file.range)) is not None:
            first = file.layout.split(run)[0]
            await self._receive(self._stream(RequestedRange(first.start, first.stop)), 0.0)

    def _needs_connection(self, file: BlobFile, offset: int) -> bool:
        streams = self._connections.values()
        if len(streams) >= (_MAX_CONNECTIONS if self._whole is None else 1):
            return False
        is_reached = any(
            each.offset <= offset < min(each.stop, each.offset + _SOON) for each in streams
        )
        return not is_reached and bool(file.needed(ByteRange(offset, offset + 1)))

    def _connect(self, tasks: Subtasks, wanted: RequestedRange, age_s: float) -> None:
        stream = self._stream(wanted)
        task = tasks.start(self._receive(stream, age_s), name="origin connection")
        self._connections[task] = stream
        task.add_done_callback(self._disconnected)

    def _disconnected(self, task: asyncio.Task[None]) -> None:
        del self._connections[task]
        self._download.notify()

    def _stream(self, wanted: RequestedRange) -> ResumingStream:
        download = self._download
        size = download.file.size if download.has_begun else None
        return ResumingStream(
            self._source, wanted, size=size, retries=self._retries, subject=download.digest
        )

    async def _receive(self, stream: ResumingStream, age_s: float) -> None:
        """Write what ``stream`` has, until other bytes are wanted."""
        await self._scheduler.pause(self._download)
        async with stream:
            file = await self._download.begin(stream.size, age_s)
            file.source = "registry"
            if not stream.has_ranges:
                if self._whole not in (None, stream) and self._whole in self._connections.values():
                    return
                self._whole = stream
                file.want_all()
            began = monotonic()
            while (writer := await self._claim(file, stream)) is not None:
                with writer:
                    await self._fill(writer, stream, began)

    async def _claim(self, file: BlobFile, stream: ResumingStream) -> Writer | None:
        """A writer at the stream's position; None if its next bytes are not needed."""
        if not stream.has_ranges and (run := file.next_wanted(ByteRange(stream.offset, file.size))):
            while stream.offset < run.start:
                await stream.read(run.start - stream.offset)
                self._download.note_progress()
        blocked_until = monotonic() + _MAX_BLOCKED_S
        async for _ in file.changed.changes(_WINDOW_TICK_S):
            if stream.offset >= stream.stop or not file.is_needed(stream.offset):
                break
            wanted = ByteRange(stream.offset, min(stream.stop, stream.offset + _MAX_CLAIM))
            if (writer := await file.claim(wanted)) is not None:
                return writer
            if monotonic() > blocked_until and file.is_waited_for:
                break
        return None

    async def _fill(self, writer: Writer, stream: ResumingStream, began: float) -> None:
        file = writer.file
        write = partial(writer.write, is_from_origin=True)
        while writer.left:
            await self._scheduler.pause(self._download)
            data = await stream.read(writer.left, file.layout.piece_size)
            self._scheduler.record_bytes(len(data))
            await file.run(write, data)
            took_s = monotonic() - began
            collected = file.received / max(took_s, _COLLECT_S) * _COLLECT_S
            if took_s > 10 * _COLLECT_S and collected < min(writer.left, _SLOW_READ):
                await asyncio.sleep(_COLLECT_S)


_KEEPALIVE_S = 10.0
"""A queued blob gets a segment this often, so that its clients do not time out."""


class OriginSource:
    """Fetches blobs from outside of the cluster, with a client's credentials."""

    def __init__(
        self,
        upstreams: Upstreams,
        authorizations: AuthorizationCache,
        scheduler: OriginScheduler,
        blob_store: BlobStore | None = None,
        *,
        retries: int,
    ) -> None:
        self._upstreams = upstreams
        self._authorizations = authorizations
        self._scheduler = scheduler
        self._blob_store = blob_store
        self._retries = retries

    async def fetch(self, download: Download) -> None:
        """Fetch until nothing that is wanted is missing. Raises the errors of origin and file."""
        request = download.request
        if download.has_begun:
            download.file.source = "registry"
        with (
            span("origin fetch", "internal", request.blob.attributes),
            self._scheduler.active(download),
        ):
            if await self._from_blob_store(download):
                note({"eagle.source": "storage"})
                return
            note({"eagle.source": "registry"})
            source = self._upstreams.source(request.blob, request.credentials)
            fetch = OriginFetch(download, source, self._scheduler, self._retries)
            is_new = not download.has_begun or not download.file.have()
            if (
                request.is_whole
                and download.requested.done()
                and is_new
                and self._scheduler.must_wait(download)
            ):
                await self._wait_for_turn(download, fetch)
            log.debug("%s: fetching it from %s", download.digest, request.blob.registry)
            await fetch.run()

    async def _wait_for_turn(self, download: Download, fetch: OriginFetch) -> None:
        """Queue behind other downloads, if a HEAD request tells the readers the size."""
        if not download.has_begun and not await self._begin_by_head(download):
            return
        with self._scheduler.waiting(download):
            while not await self._scheduler.wait_turn(download, _KEEPALIVE_S):
                try:
                    await fetch.fetch_one_segment()
                except DiskFailure:
                    raise
                except Unavailable as error:
                    log.info("%s is no longer queued behind others: %s", download.digest, error)
                    return

    async def _begin_by_head(self, download: Download) -> bool:
        request = download.request
        try:
            size = (await self._upstreams.check_blob(request.blob, request.credentials)).size
        except (Denied, Unavailable) as error:
            if isinstance(error, Denied) and error.status in DENIAL_STATUSES:
                raise
            log.debug("%s: the size is unknown: %s", request.blob, error)
            return False
        if size is not None:
            await download.begin(size, age_s=0.0)
            download.file.source = "registry"
        return size is not None

    async def _from_blob_store(self, download: Download) -> bool:
        """False if the blob is missing there, or the store fails."""
        request = download.request
        if (store := self._blob_store) is None:
            return False
        if (stored := await store.find(download.digest, request.origins)) is None:
            return False
        permission = await self._authorizations.check(request.blob, request.credentials)
        download.finished.add_done_callback(partial(store.delete_if_wrong, download.digest))
        try:
            await OriginFetch(download, stored, self._scheduler, self._retries).run(
                permission.age_s
            )
        except DiskFailure:
            raise
        except (BlobNotFound, Unavailable) as error:
            log.warning(
                "%s: the blob store failed; falling back to the registry: %s", request.blob, error
            )
            return False
        return True
