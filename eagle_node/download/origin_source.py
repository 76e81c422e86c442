"""Fills a download from outside of the cluster: from the blob store, then from the registry.

One connection carries the blob; after a failure it resumes with a Range request. A reader gets its
own connection if no other one will reach its bytes soon. If readers want only small ranges, each
range is one request.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager

from msgspec import Struct

from eagle_node.cache.partial_blob import SegmentWriter
from eagle_node.cache.reader import CompareWithOrigin, OriginCheck
from eagle_node.common.errors import Denied, DigestMismatch, NoSpace, Unavailable
from eagle_node.common.layout import Segment
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import TaskSet, first_error, monotonic
from eagle_node.common.tracing import note, span
from eagle_node.config.config import Config
from eagle_node.download.blob_store import BlobStore
from eagle_node.download.download import Download, Source
from eagle_node.download.origin_scheduler import (
    ByteSource,
    ByteStream,
    OriginScheduler,
    ScheduledSource,
    backoff,
    is_retryable,
    resumed,
)
from eagle_node.download.range_source import RangeFetches
from eagle_node.registry.authorization import DENIAL_STATUSES, AuthorizationCache
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import RangesNotSupported
from eagle_node.storage.interface import BlobNotFound

log = logging.getLogger(__name__)


async def fetch_range(download: Download, run: ByteRange, source: ByteSource, retries: int) -> None:
    """Fetch ``run`` while a reader waits for its next byte. Raises the errors of `resumed`."""
    with download.write_range(run) as writer:
        chunks = _missing_bytes(download, run, source, retries)
        async with aclosing(chunks):
            while writer.wanted:
                await writer.write(await anext(chunks))
    await download.range_written(run)


def _missing_bytes(
    download: Download, run: ByteRange, source: ByteSource, retries: int
) -> AsyncGenerator[bytes, None]:
    size = download.partial_blob.layout.size
    return resumed(source, run.start, run.stop, size=size, retries=retries, subject=download.digest)


_RETRIES_AT_START = 1
"""Retries before the first byte. They are few, because another source may work."""
_PROBE = 1
"""The bytes that a partial download requests to learn the blob's size."""
_MAX_CONNECTIONS = 4
_COLLECT_S = 0.02
_MAX_COLLECTED = 256 << 10
"""Bytes that fit into the read buffer of a connection, so that a pause costs no throughput."""
_SOON = 8 << 20
"""A segment gets no new connection if another one is within this many bytes ..."""
_SOON_SEGMENTS = 2
"""... or this many segments before it."""


class OriginFetch:
    """Fills downloads from one `ByteSource`; callable as a download's source."""

    def __init__(self, source: ByteSource, config: Config) -> None:
        self._source = source
        self._config = config
        self._connections: set[_OriginConnection] = set()
        self._range_fetches = RangeFetches(self._fetch_range)
        self.ranges = True
        """Whether the source supports ranges. If not, connections read from the start."""

    async def __call__(self, download: Download) -> None:
        """Fetch all that is requested and missing; raises the first error."""
        try:
            async with asyncio.TaskGroup() as group:
                self._start_connection(download, group, 0)
                if not download.has_begun:
                    await asyncio.wait([download.opened])
                while download.has_begun:
                    self._dispatch(download, group)
                    if not self._connections and not self._range_fetches:
                        return
                    await download.partial_blob.wait_changed()
        except ExceptionGroup as errors:
            raise first_error(errors) from errors

    def claimed(self, index: int) -> bool:
        return any(connection.index == index for connection in self._connections)

    def next_for(self, download: Download, connection: _OriginConnection) -> int | None:
        """The next segment for a connection that has finished; None if the others suffice."""
        others = self._connections - {connection}
        if others:
            return self._out_of_reach(download, others)
        return next(iter(download.partial_blob.missing()), None)

    def _dispatch(self, download: Download, group: asyncio.TaskGroup) -> None:
        """Start connections for what readers need next."""
        partial_blob = download.partial_blob
        partial_blob.accepts_ranges = partial_blob.accepts_ranges and self.ranges
        self._range_fetches.dispatch(download, group)
        urgent = self._out_of_reach(download, self._connections)
        maximum = _MAX_CONNECTIONS if self.ranges else 1
        if urgent is not None and len(self._connections) < maximum:
            self._start_connection(download, group, urgent)

    async def _fetch_range(self, download: Download, run: ByteRange) -> None:
        try:
            await fetch_range(download, run, self._source, self._config.registry_retries)
        except RangesNotSupported as error:
            log.info("%s", error)
            self.ranges = False

    def _out_of_reach(self, download: Download, connections: set[_OriginConnection]) -> int | None:
        """A segment that a reader needs next, and that none of ``connections`` reaches soon."""
        layout = download.partial_blob.layout
        for index in download.partial_blob.urgent():
            if not any(connection.reaches(layout.segments[index]) for connection in connections):
                return index
        return None

    def _start_connection(self, download: Download, group: asyncio.TaskGroup, first: int) -> None:
        connection = _OriginConnection(self, download, first)
        self._connections.add(connection)
        group.create_task(self._run(download, connection), name="origin-connection")

    async def _run(self, download: Download, connection: _OriginConnection) -> None:
        try:
            await connection.run(self._source, self._config.registry_retries)
        finally:
            self._connections.discard(connection)
            if download.has_begun:
                download.partial_blob.notify()


async def fetch_one_segment(download: Download, source: ByteSource, retries: int) -> None:
    """Fetch the first missing segment. Raises the errors of `resumed`."""
    index = next(iter(download.partial_blob.missing()), None)
    if index is None:
        return
    segment = download.partial_blob.layout.segments[index]
    run = ByteRange(segment.start, segment.stop)
    with download.write_segment(index) as writer:
        async with aclosing(_missing_bytes(download, run, source, retries)) as chunks:
            async for chunk in chunks:
                await writer.write(chunk)
    await download.segment_written(index)


class _OriginConnection:
    """One connection at a time, writing runs of missing segments."""

    def __init__(self, fill: OriginFetch, download: Download, first: int) -> None:
        self._fill = fill
        self._download = download
        self._received = 0
        self._writer: SegmentWriter | None = None
        """The writer of the incomplete segment."""
        self.index: int | None = first
        """Segment being written, or about to be."""
        self.offset = 0
        """Next byte of the blob that this connection will write."""

    def reaches(self, segment: Segment) -> bool:
        """Whether this connection writes ``segment``, or will soon."""
        if self.index is None:
            return False
        ahead = segment.start - self.offset
        return 0 <= segment.index - self.index <= _SOON_SEGMENTS or 0 <= ahead <= _SOON

    async def run(self, source: ByteSource, retries: int) -> None:
        """Fetch until nothing is left; `Unavailable` after ``retries`` without progress."""
        failures = 0
        try:
            while True:
                before = self._received
                try:
                    if not await self._connection(source):
                        return
                    failures = 0
                except NoSpace:
                    raise
                except RangesNotSupported as error:
                    log.info("%s", error)
                    self._fill.ranges = False
                except (Unavailable, Denied) as error:
                    begun = self._download.has_begun
                    failures = 1 if self._received > before else failures + 1
                    if failures > (retries if begun else _RETRIES_AT_START):
                        raise
                    if not is_retryable(error) or (isinstance(error, Denied) and not begun):
                        raise
                    log.info("resuming %s at %s: %s", self._download.digest, self.offset, error)
                    await backoff(failures, error)
        finally:
            if self._writer is not None:
                self._writer.close()

    async def _connection(self, source: ByteSource) -> bool:
        """Fetch one run of segments; False if there is none."""
        download = self._download
        stop = None
        if download.has_begun:
            if self._writer is None and not self._choose():
                return False
            stop = self._stop_of_run()
        elif download.needs_only_some_segments:
            stop = _PROBE
        start = self.offset
        if not self._fill.ranges:
            start, stop = 0, None
        async with source.open(start, stop) as stream:
            if stream.ignores_range:  # use this response instead of a second request
                self._fill.ranges, start, stop = False, 0, None
                download.request_all()
            if not download.has_begun:
                await download.begin(stream.size)
                if stop is not None or not self._may_write(0):
                    return stream.size > 0
            await self._copy(stream, skip=self.offset - start)
        return True

    async def _copy(self, stream: ByteStream, *, skip: int) -> None:
        """Discard the first ``skip`` bytes of the stream, and write the rest."""
        layout, before = self._download.partial_blob.layout, self._received
        began = monotonic()
        async for chunk in stream.chunks:
            data = chunk[skip:]
            skip -= len(chunk) - len(data)
            self._received += len(data)
            self._download.partial_blob.received += len(data)
            while data:
                if self._writer is None:
                    index = layout.at(self.offset).index
                    if not self._may_write(index):
                        self.index = None
                        return
                    self.index = index
                    self._writer = self._download.write_segment(index)
                left = await self._writer.write(data)
                self.offset += len(data) - len(left)
                data = left
                if self._writer.is_whole:
                    await self._finish_segment(self._writer)
            if self._writer is not None:
                await self._let_chunks_collect(self._received - before, monotonic() - began)
        if self._writer is not None or self._received == before:
            raise Unavailable(f"the source of {self._download.digest} ended early")

    async def _let_chunks_collect(self, received: int, elapsed_s: float) -> None:
        """Pause on a slow link, where each packet would be a write; not at a segment's end."""
        if elapsed_s > 10 * _COLLECT_S:
            left = self._download.partial_blob.layout.at(self.offset).stop - self.offset
            if received / elapsed_s * _COLLECT_S < min(left, _MAX_COLLECTED):
                await asyncio.sleep(_COLLECT_S)

    async def _finish_segment(self, writer: SegmentWriter) -> None:
        writer.close()
        self._writer = None
        assert self.index is not None
        await self._download.segment_written(self.index)

    def _may_write(self, index: int) -> bool:
        if index != self.index and self._fill.claimed(index):
            return False
        return index in self._download.partial_blob.missing()

    def _choose(self) -> bool:
        """Move to a missing segment that no other connection fetches."""
        if self.index not in self._download.partial_blob.missing():
            self.index = None
            self.index = self._fill.next_for(self._download, self)
        if self.index is None:
            return False
        self.offset = self._download.partial_blob.layout.segments[self.index].start
        return True

    def _stop_of_run(self) -> int | None:
        """The end of the range to request; None for the whole blob."""
        layout = self._download.partial_blob.layout
        wanted = set(self._download.partial_blob.missing())
        last = layout.at(self.offset).index
        while last + 1 in wanted and not self._fill.claimed(last + 1):
            last += 1
        stop = layout.segments[last].stop
        return None if (self.offset, stop) == (0, layout.size) else stop


_KEEPALIVE_S = 10.0
"""A queued blob gets a segment this often, so that its clients do not time out."""


class _RegistryBlob(Struct, frozen=True):
    """A blob at its registry as a `ByteSource`, read with one client's credentials."""

    registry_client: RegistryClient
    blob: BlobRef
    credentials: Credentials

    @asynccontextmanager
    async def open(self, start: int, stop: int | None) -> AsyncIterator[ByteStream]:
        opened = self.registry_client.open_blob(
            self.blob, start=start, stop=stop, credentials=self.credentials
        )
        async with opened as stream:
            yield ByteStream(stream.size, stream.chunks(), stream.ignores_range)

    async def size(self) -> int | None:
        """The size from a HEAD request, or None. Raises `Denied` if the client has no access."""
        try:
            return (await self.registry_client.check_blob(self.blob, self.credentials)).size
        except (Denied, Unavailable) as error:
            if isinstance(error, Denied) and error.status in DENIAL_STATUSES:
                raise
            log.debug("%s: the size is unknown: %s", self.blob, error)
            return None


class OriginSource:
    """Makes the sources that fetch from outside of the cluster."""

    def __init__(
        self,
        registry_client: RegistryClient,
        authorizations: AuthorizationCache,
        config: Config,
        blob_store: BlobStore | None,
    ) -> None:
        self._registry_client = registry_client
        self._authorizations = authorizations
        self._config = config
        self._blob_store = blob_store
        self.scheduler = OriginScheduler()
        """Decides which downloads may read now."""
        self._tasks = TaskSet()

    async def aclose(self) -> None:
        """Stop the background tasks."""
        await self._tasks.cancel()

    def source(self, blob: BlobRef, credentials: Credentials) -> Source:
        async def fill(download: Download) -> None:
            with (
                span("origin fetch", "internal", blob.attributes),
                self.scheduler.active(download),
            ):
                if self._blob_store is not None and await self._from_blob_store(
                    self._blob_store, download, blob, credentials
                ):
                    note({"eagle.source": "storage"})
                    return
                note({"eagle.source": "registry"})
                registry = _RegistryBlob(self._registry_client, blob, credentials)
                await self._wait_for_turn(download, registry)
                log.debug("%s: fetching it from %s", blob.digest, blob.repository.registry)
                await self._fill(registry, download)

        return fill

    def origin_check(self, blob: BlobRef, credentials: Credentials) -> CompareWithOrigin:
        """The origin check for a blob from another registry: compares it with this one's copy."""

        async def compare(check: OriginCheck) -> None:
            log.info("%s is cached from elsewhere: comparing it with the registry's copy", blob)
            chunks = resumed(
                _RegistryBlob(self._registry_client, blob, credentials),
                check.matched,
                check.size,
                size=check.size,
                retries=self._config.registry_retries,
                subject=str(blob),
            )
            async with aclosing(chunks):
                async for chunk in chunks:
                    await check.compare(chunk)

        return compare

    async def _fill(self, source: ByteSource, download: Download) -> None:
        await OriginFetch(ScheduledSource(source, self.scheduler, download), self._config)(download)

    async def _wait_for_turn(self, download: Download, registry: _RegistryBlob) -> None:
        """Queue behind other downloads, after the readers have got the size."""
        if download.has_begun or download.needs_only_some_segments or not download.requested.done():
            return
        if not self.scheduler.must_wait(download):
            return
        size = await registry.size()
        if size is None:
            return
        await download.begin(size)
        with self.scheduler.waiting(download):
            while not await self.scheduler.wait_turn(download, _KEEPALIVE_S):
                try:
                    source = ScheduledSource(registry, self.scheduler, download)
                    await fetch_one_segment(download, source, self._config.registry_retries)
                except NoSpace:
                    raise
                except Unavailable as error:
                    log.info("%s dropped from the prefetch queue: %s", download.digest, error)
                    return

    async def _from_blob_store(
        self, blob_store: BlobStore, download: Download, blob: BlobRef, credentials: Credentials
    ) -> bool:
        """Fill from the blob store; False if the blob is missing there or the read fails."""
        stored = await blob_store.find(blob.digest, self._authorizations.origins(blob))
        if stored is None:
            return False
        permission = await self._authorizations.check(blob, credentials)
        download.set_authorized(permission.age_s)
        download.finished.add_done_callback(
            lambda ended: self._forget_if_wrong(blob_store, ended, blob)
        )
        try:
            await self._fill(stored, download)
        except NoSpace:
            raise
        except (BlobNotFound, Unavailable) as error:
            log.warning(
                "blob %s: the blob store failed; falling back to the registry: %s", blob, error
            )
            return False
        return True

    def _forget_if_wrong(
        self, blob_store: BlobStore, ended: asyncio.Future[None], blob: BlobRef
    ) -> None:
        if not ended.cancelled() and isinstance(ended.exception(), DigestMismatch):
            self._tasks.spawn(blob_store.delete(blob.digest), name="blob-store-forget")
