"""Fills a download from outside of the cluster: from the blob store, then from the origin.

One connection carries the blob. A reader gets its own if no other will reach its bytes soon. If
`Parallelism` allows more, they fetch the ranges that follow, in order.

A node cannot renew a client's token or signed URL, but a response outlasts them. So one connection
requests all the rest shortly before they expire.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from functools import partial

from eagle_node.cache.blob_file import BlobFile, Writer
from eagle_node.common import clock
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    EagleError,
    SizeMismatch,
    Unavailable,
    is_outage,
)
from eagle_node.common.ranges import ByteRange, IntervalSet
from eagle_node.common.tasks import Subtasks, monotonic
from eagle_node.common.text import signature_expiry
from eagle_node.common.tracing import note, span
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.download.blob_store import BlobStore, StoreIsLate
from eagle_node.download.download import WINDOW_POLL_S, Download
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.download.parallelism import MIN_SIZE, Parallelism
from eagle_node.download.resuming_stream import ResumingStream
from eagle_node.registry.authorization import DENIAL_STATUSES, AuthorizationCache
from eagle_node.registry.credentials import token_expiry
from eagle_node.registry.responses import RequestedRange
from eagle_node.storage.interface import BlobNotFound
from eagle_node.upstream.interface import ByteSource
from eagle_node.upstream.upstreams import Upstreams

log = logging.getLogger(__name__)
_MAX_FOR_READERS = 8
"""Connections for the ranges of readers: as many as a client uses."""
_MAX_CLAIM = 4 << 20
"""A reader that wants bytes of a claim waits for its connection."""
_SOON = 512 << 10
"""A reader gets no connection if another one is within so many bytes of it."""
_PARALLEL_TICK_S = 0.1
"""A large download adjusts its connections so often: three times in each measurement of their
rate."""
_MAX_BLOCKED_S = 10.0
"""A connection waits so long for a window while a reader lacks other bytes. The window has then
stopped waiting for uploads, and clients still wait."""
_STRAGGLER_S = 4.0
"""Bytes that a slow connection will not reach in this time go to another one. A range is meant to
take half as long."""
_TOKEN_MARGIN_S = 30.0
"""The rest is requested so long before a client's token expires. That allows for the ranges that
still run, and for clocks that differ. A new token has 60 s or more (distribution's token spec)."""
_RANGES_AHEAD = 3
"""For each connection, so many ranges may lie beyond the first missing byte."""


class OriginFetch:
    """Fills one download from one `ByteSource`."""

    def __init__(
        self,
        download: Download,
        source: ByteSource,
        scheduler: OriginScheduler,
        parallelism: Parallelism,
        retries: int,
        expires_at: float,
    ) -> None:
        """``expires_at`` is the Unix time from which ``source`` refuses new requests."""
        self._download = download
        self._expires_at = expires_at
        self._source = source
        self._scheduler = scheduler
        self._parallelism = parallelism
        self._retries = retries
        self._whole: ResumingStream | None = None
        """The only stream that is read, once the source has ignored a range."""
        self._connections: dict[asyncio.Task[None], ResumingStream] = {}
        self._added: set[ResumingStream] = set()
        """Those that only speed it up."""
        self._short: set[ResumingStream] = set()
        """Those of one parallel range. Others are left early, and lose their socket's buffer."""
        self._next_tick = 0.0

    @property
    def may_request_later(self) -> bool:
        """Whether the credentials last long enough to leave bytes for later requests."""
        return time.time() < self._expires_at - _TOKEN_MARGIN_S

    async def run(self, age_s: float = 0.0) -> None:
        """Fetch until nothing that is wanted is missing. ``age_s`` is that of the permission.

        Raises the errors of source and file.
        """
        download = self._download
        async with Subtasks() as tasks:
            if download.file is None:
                self._connect(tasks, self._stream(RequestedRange()), age_s)
            file = await download.wait_opened()
            is_large = file.size >= MIN_SIZE
            async for _ in download.changed.changes(_PARALLEL_TICK_S if is_large else None):
                if is_large and self._whole is None and self.may_request_later:
                    self._add_connections(tasks, file)
                self._connect_readers(tasks, file, age_s)
                if not self._connections and not file.window.wanted():
                    return

    async def fetch_one_segment(self, file: BlobFile) -> None:
        """Fetch the first missing segment, if there is one. Raises as `run` does."""
        if (run := file.window.next_wanted(file.range)) is not None:
            first = file.layout.split(run)[0]
            await self._receive(self._stream(RequestedRange(first.start, first.stop)), 0.0)

    # Which connections there are

    def _connect_readers(self, tasks: Subtasks, file: BlobFile, age_s: float) -> None:
        limit = _MAX_FOR_READERS if self._whole is None else 1
        free = limit - len(self._connections) + len(self._added)
        may_cancel = self._whole is None and file.window.is_sliding
        wanted = file.window.wanted() if free > 0 or may_cancel else []
        for run in wanted:
            if not self._needs_connection(file, run.start):
                continue
            if free > 0:
                free -= 1
                self._connect(tasks, self._stream_from(file, run.start, wanted), age_s)
            elif not may_cancel:
                return
            elif file.window.has_reader_in(file.layout.at(run.start).range):
                self._cancel_one_paused(file)
                return

    def _cancel_one_paused(self, file: BlobFile) -> None:
        """End one connection that waits for its reader, so that a reader without bytes gets one."""
        for task, stream in self._connections.items():
            if stream.offset < stream.stop and file.window.is_paused_at(stream.offset):
                task.cancel()
                return

    def _needs_connection(self, file: BlobFile, offset: int) -> bool:
        streams = self._connections.values()
        is_reached = any(
            each.offset <= offset < min(each.stop, each.offset + _SOON) for each in streams
        )
        return not is_reached and bool(file.window.needed(ByteRange(offset, offset + 1)))

    def _stream_from(self, file: BlobFile, offset: int, wanted: list[ByteRange]) -> ResumingStream:
        """One stream for adjoining ranges of all readers, up to where another is or will start.

        If parallel ranges are to come, it is short too: they would cut a long one off.
        """
        stops = [each.offset for each in self._connections.values() if each.offset > offset]
        stops += [each.start for each in wanted if each.start >= offset + _SOON]
        rest = ByteRange(offset, min([file.size, *stops]))
        run = (
            file.window.next_wanted(rest)
            if file.window.is_sliding
            else next(iter(file.window.needed(rest)), None)
        )
        stop = (run or rest).stop
        is_alone = self._parallelism.limit == 1 and not self._parallelism.is_trial_pending
        if (
            file.size < MIN_SIZE
            or is_alone
            or self._whole is not None
            or not self.may_request_later
        ):
            return self._stream(RequestedRange(offset, stop))
        size = self._parallelism.range_size(file.size - offset)
        return self._short_stream(file.layout.aligned(ByteRange(offset, min(stop, offset + size))))

    def _short_stream(self, run: ByteRange) -> ResumingStream:
        stream = self._stream(RequestedRange(run.start, run.stop))
        self._short.add(stream)
        return stream

    def _add_connections(self, tasks: Subtasks, file: BlobFile) -> None:
        """Between ticks it only replaces ended ones: thousands of readers may cause changes."""
        parallelism = self._parallelism
        if monotonic() < self._next_tick and not parallelism.has_room:
            return
        self._next_tick = monotonic() + _PARALLEL_TICK_S
        needed = file.window.needed(file.range)
        left = sum(run.length for run in needed)
        parallelism.update(
            monotonic(),
            left=left,
            is_saturated=self._scheduler.is_link_full or clock.is_overloaded(),
            from_peers=self._scheduler.from_peers(),
            full_rate=self._scheduler.full_rate,
        )
        while parallelism.has_room:
            if (run := self._next_range(file, needed, parallelism.range_size(left))) is None:
                return
            stream = self._short_stream(run)
            stream.retries = 0
            self._added.add(stream)
            self._connect(tasks, stream, 0.0)

    def _next_range(self, file: BlobFile, needed: list[ByteRange], size: int) -> ByteRange | None:
        """Up to ``size`` of the first needed bytes that no connection will reach soon."""
        covered = IntervalSet()
        for each in self._connections.values():
            stop = max(each.offset + _SOON, each.offset_after(_STRAGGLER_S))
            stop = (
                each.stop if clock.is_overloaded() else min(stop, each.stop)
            )  # no fault of its own
            if each not in self._short:  # it has requested all the rest
                stop = min(stop, each.offset + size)
            if stop > each.offset:
                covered.add(file.layout.aligned(ByteRange(each.offset, stop)))
        run = next((gap for run in needed for gap in covered.gaps(run)), None)
        first = file.window.next_wanted(file.range)
        if run is None or first is None:
            return None
        if run.start - first.start > _RANGES_AHEAD * self._parallelism.limit * max(
            size, _MAX_CLAIM
        ):
            return None
        return file.layout.aligned(ByteRange(run.start, min(run.stop, run.start + size)))

    def _connect(self, tasks: Subtasks, stream: ResumingStream, age_s: float) -> None:
        receiving = self._try(stream) if stream in self._added else self._receive(stream, age_s)
        task = tasks.start(receiving, name="origin connection")
        self._connections[task] = stream
        self._parallelism.connections += 1
        task.add_done_callback(self._disconnected)

    def _disconnected(self, task: asyncio.Task[None]) -> None:
        stream = self._connections.pop(task)
        self._added.discard(stream)
        self._short.discard(stream)
        self._parallelism.connections -= 1
        self._download.changed.notify()

    def _stream(self, wanted: RequestedRange) -> ResumingStream:
        download = self._download
        size = download.file.size if download.file is not None else None
        return ResumingStream(
            self._source,
            wanted,
            size=size,
            retries=self._retries,
            subject=download.digest,
            origin=download.request.blob.registry,
        )

    # One connection

    async def _try(self, stream: ResumingStream) -> None:
        """Receive an added stream. If it fails, the others fetch its bytes."""
        try:
            await self._scheduler.pause(self._download)
            async with stream:
                if not stream.has_ranges:
                    raise Unavailable("the registry ignores ranges")
                await self._write_all(await self._download.wait_opened(), stream)
        except (Unavailable, Denied) as error:
            if self._parallelism.limit > 1:
                log.info("%s continues over one connection: %s", self._download.digest, error)
            self._parallelism.refused(monotonic())

    async def _receive(self, stream: ResumingStream, age_s: float) -> None:
        await self._scheduler.pause(self._download)
        async with stream:
            file = await self._download.open(stream.size, age_s)
            file.source = "registry"
            if not stream.has_ranges:
                if self._whole not in (None, stream) and self._whole in self._connections.values():
                    return
                self._whole = stream
                file.window.want_all()
            await self._write_all(file, stream)

    async def _write_all(self, file: BlobFile, stream: ResumingStream) -> None:
        """Write what ``stream`` has, until other bytes are wanted."""
        self._parallelism.delivering += 1
        try:
            while (writer := await self._claim(file, stream)) is not None:
                with writer:
                    await self._fill(writer, stream)
        finally:
            self._parallelism.delivering -= 1

    async def _claim(self, file: BlobFile, stream: ResumingStream) -> Writer | None:
        """A writer at the stream's position; None if its next bytes are not needed."""
        if not stream.has_ranges and (run := _next_without_ranges(file, stream.offset)):
            while stream.offset < run.start:
                await stream.copy(run.start - stream.offset, self._download.note_progress)
        blocked_until = monotonic() + _MAX_BLOCKED_S
        async for _ in file.changed.changes(WINDOW_POLL_S):
            if stream.offset >= stream.stop or not file.window.is_needed(stream.offset):
                break
            wanted = ByteRange(stream.offset, _claim_stop(file, stream.offset, stream.stop))
            if (writer := await file.claim(wanted)) is not None:
                return writer
            if not stream.has_ranges and _is_without_reader(file, stream.offset):
                break  # readers behind it need a new one
            if monotonic() > blocked_until and file.window.is_waited_for:
                break
        return None

    async def _fill(self, writer: Writer, stream: ResumingStream) -> None:
        """Fill the claim, and what the thread can add to it without the event loop."""
        while writer.left:
            await self._scheduler.pause(self._download)
            limit = self._claim_limit(writer, stream)
            await stream.copy(
                limit - writer.offset,
                partial(self._write, writer, monotonic()),
                unit=writer.file.layout.piece_size,
                claim=partial(_claim_arrived, writer, limit),
                in_thread=writer.file.run,
            )

    def _write(self, writer: Writer, since: float, data: memoryview) -> None:
        """Count and write bytes that have arrived ``since`` that time; blocks."""
        trace = self._download.trace
        trace.note_origin_bytes(len(data), since)
        self._scheduler.record_bytes(len(data))
        self._parallelism.received += len(data)
        trace.origin_writers += 1
        began = monotonic()
        try:
            writer.write(data, is_from_origin=True)
        finally:
            trace.origin_writers -= 1
            self._parallelism.writing_s += monotonic() - began

    def _claim_limit(self, writer: Writer, stream: ResumingStream) -> int:
        """The offset up to which the claim may grow: over bytes that have space already.

        It grows only if the blob is surely fetched to its end. It does not while ranges are wanted,
        because their tasks wake at the end of a claim.
        """
        window = writer.file.window
        rest = ByteRange(writer.run.stop, stream.stop)
        is_whole = self._download.requested.done() and window.wants_all
        if not rest.length or not is_whole or window.wanted_ranges():
            return rest.start
        free = window.claimable(rest)
        return free.stop if free is not None and window.shortfall(free.length) <= 0 else rest.start


def _next_without_ranges(file: BlobFile, offset: int) -> ByteRange | None:
    """The pieces to which the only stream skips from ``offset``.

    In a window it stays with its reader. Without one, it passes the readers that have stopped.
    """
    window = file.window
    rest = ByteRange(offset, file.size)
    if _is_without_reader(file, offset) and (needed := window.needed(rest)):
        return needed[0]
    return window.next_wanted(rest)


def _is_without_reader(file: BlobFile, offset: int) -> bool:
    """Whether the window slides, and ``offset`` is the next missing byte of none of its readers."""
    return file.window.is_sliding and all(each.start != offset for each in file.window.wanted())


def _claim_stop(file: BlobFile, offset: int, limit: int) -> int:
    """Where the claim of a connection at ``offset`` ends: within that segment, and by ``limit``."""
    if offset == limit:
        return limit
    stop = min(file.layout.at(offset).stop, offset + _MAX_CLAIM)
    return min(limit, file.layout.aligned(ByteRange(offset, stop)).stop)


def _claim_arrived(writer: Writer, limit: int, count: int) -> int:
    """Extend the claim beyond ``count`` bytes that have arrived. Returns how many of them it has.

    So a fast connection claims no further ahead than a slow one. If it stalls, others get the rest.
    """
    if count >= writer.left:
        writer.extend(_claim_stop(writer.file, writer.offset + count, limit))
    return min(count, writer.left)


_MAX_ORIGINS = 256
_KEEPALIVE_S = 10.0
"""A queued blob gets a segment this often. Clients give up after 30 s or more without a byte."""
_FIRST_SEGMENT_S = 3.0
"""A file gets the first one sooner: the clients of a hub wait only 10 s for their first byte."""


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
        known_size: Callable[[Digest], int | None] = lambda _: None,
    ) -> None:
        """``known_size`` returns the size in a manifest. It only spares small blobs the queue."""
        self._known_size = known_size
        self._upstreams = upstreams
        self._authorizations = authorizations
        self._scheduler = scheduler
        self._blob_store = blob_store
        self._retries = retries
        self._parallelism = BoundedDict[str, Parallelism](_MAX_ORIGINS)
        """By server; "" is the blob store."""

    def is_slow(self, download: Download) -> bool:
        """Whether ``download`` waits for an origin that is slow. `registry.waiting` ends that."""
        is_fetching = self._scheduler.is_active(download)
        return is_fetching and self._upstreams.is_slow(download.request.blob.registry)

    async def fetch(self, download: Download) -> None:
        """Fetch until nothing that is wanted is missing. Raises the errors of origin and file."""
        request = download.request
        if download.file is not None:
            download.file.source = "registry"
        with (
            span("origin fetch", "internal", request.blob.attributes),
            self._scheduler.active(download),
        ):
            if self._blob_store is None:
                await self._from_registry(download)
            else:
                await self._from_store_or_registry(download, self._blob_store)

    async def _from_store_or_registry(self, download: Download, store: BlobStore) -> None:
        """The store is first while it answers at once. If the registry fails, it gets more time."""
        lookup = await store.look_up(download.digest, download.request.origins)
        size = lookup.result() if lookup.done() else None
        if await self._from_blob_store(download, store, size, is_last_resort=False):
            return
        try:
            await self._from_registry(download)
        except EagleError as error:
            size = await lookup if is_outage(error) else None
            if not await self._from_blob_store(download, store, size, is_last_resort=True):
                raise

    async def _from_registry(self, download: Download) -> None:
        request = download.request
        note({"eagle.source": "registry"})
        source = self._upstreams.source(request.blob, request.credentials)
        expires_at = min(token_expiry(request.credentials), signature_expiry(request.blob.url_path))
        fetch = self._fetch_from(request.blob.registry, download, source, expires_at)
        is_new = download.file is None or not download.file.pieces.here()
        if (
            request.is_whole
            and download.requested.done()
            and is_new
            and self._scheduler.must_wait(download, self._known_size(download.digest))
        ):
            await self._wait_for_turn(download, fetch)
        log.debug("%s: fetching it from %s", download.digest, request.blob.registry)
        download.finished.add_done_callback(partial(self._note_if_wrong, download.digest))
        await fetch.run()

    def _note_if_wrong(self, digest: Digest, finished: asyncio.Future[None]) -> None:
        error = None if finished.cancelled() else finished.exception()
        if isinstance(error, DigestMismatch | SizeMismatch):
            self._upstreams.note_wrong_bytes(digest)

    def _fetch_from(
        self, server: str, download: Download, source: ByteSource, expires_at: float = math.inf
    ) -> OriginFetch:
        parallelism = self._parallelism.get(server) or Parallelism()
        self._parallelism[server] = parallelism
        return OriginFetch(
            download, source, self._scheduler, parallelism, self._retries, expires_at
        )

    async def _wait_for_turn(self, download: Download, fetch: OriginFetch) -> None:
        """Queue behind other downloads, if a HEAD request tells the readers the size."""
        if (file := download.file or await self._open_by_head(download)) is None:
            return
        with self._scheduler.waiting(download):
            pause_s = _FIRST_SEGMENT_S if download.request.blob.url_path else _KEEPALIVE_S
            while fetch.may_request_later:
                if await self._scheduler.wait_turn(download, file, pause_s):
                    return
                pause_s = _KEEPALIVE_S
                try:
                    await fetch.fetch_one_segment(file)
                except Unavailable as error:
                    log.info("%s is no longer queued behind others: %s", download.digest, error)
                    return

    async def _open_by_head(self, download: Download) -> BlobFile | None:
        request = download.request
        try:
            size = (await self._upstreams.check_blob(request.blob, request.credentials)).size
        except (Denied, Unavailable) as error:
            if isinstance(error, Denied) and error.status in DENIAL_STATUSES:
                raise
            log.debug("%s: the size is unknown: %s", request.blob, error)
            return None
        if size is None:
            return None
        file = await download.open(size, age_s=0.0)
        file.source = "registry"
        return file

    async def _from_blob_store(
        self, download: Download, store: BlobStore, size: int | None, *, is_last_resort: bool
    ) -> bool:
        """False if the store has named no ``size``, or fails.

        An object that may be wrong is only the last resort.
        """
        request = download.request
        if size is None:
            return False
        permission = await self._authorizations.check(request.blob, request.credentials)
        has_other_size = permission.size not in (None, size)
        if (has_other_size or store.has_sent_wrong_bytes(download.digest)) and not is_last_resort:
            return False
        note_if_wrong = partial(store.note_if_wrong, download.digest)
        download.finished.add_done_callback(note_if_wrong)
        received = download.received
        source = store.source(download.digest, size, is_last_resort=is_last_resort)
        try:
            file = await download.open(size, permission.age_s)
            file.may_differ_from_origin = True
            await self._fetch_from("", download, source).run(permission.age_s)
        except (BlobNotFound, StoreIsLate, Unavailable) as error:
            if download.received == received:
                download.finished.remove_done_callback(note_if_wrong)
            then = "" if is_last_resort else "; falling back to the registry"
            log.warning("%s: the blob store failed%s: %s", request.blob, then, error)
            return False
        note({"eagle.source": "storage"})
        return True
