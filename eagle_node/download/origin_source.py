"""Fills a download from outside of the cluster: from the blob store, then from the registry.

One connection carries the blob; after a failure it resumes with a Range request. A reader gets its
own connection if no other one will reach its bytes soon. If readers want only small ranges, each
range is one request.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial

from msgspec import Struct

from eagle_node.cache.partial_blob import RangeWriter, SegmentWriter
from eagle_node.cache.reader import OriginCheck
from eagle_node.common.errors import Denied, NoSpace, Unavailable
from eagle_node.common.layout import Segment
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import first_error, monotonic
from eagle_node.common.tracing import note, span
from eagle_node.config.config import Config
from eagle_node.download.blob_store import BlobStore
from eagle_node.download.download import Download
from eagle_node.download.origin_scheduler import (
    ByteSource,
    ByteStream,
    OriginScheduler,
    backoff,
    registry_stream,
    resumed,
)
from eagle_node.registry.authorization import DENIAL_STATUSES, AuthorizationCache
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import RangesNotSupported
from eagle_node.storage.interface import BlobNotFound

log = logging.getLogger(__name__)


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


class _OriginConnection(Struct, eq=False):
    """Where a connection writes. A new connection continues there after a failure."""

    index: int | None
    """The segment that it writes, or is about to."""
    offset: int = 0
    """The next byte of the blob that it writes."""
    received: int = 0
    writer: SegmentWriter | None = None
    """The writer of the incomplete segment."""

    def reaches(self, segment: Segment) -> bool:
        """Whether it writes ``segment``, or will soon."""
        if self.index is None:
            return False
        ahead = segment.start - self.offset
        return 0 <= segment.index - self.index <= _SOON_SEGMENTS or 0 <= ahead <= _SOON


class OriginFetch:
    """Fills one download from one `ByteSource`."""

    def __init__(self, download: Download, source: ByteSource, retries: int) -> None:
        self.download = download
        self._source = source
        self._retries = retries
        self._has_ranges = True
        """Whether the source supports ranges. If not, connections read from the start."""
        self._connections: set[_OriginConnection] = set()

    async def run(self) -> None:
        """Fetch all that is requested and missing; raises the first error."""
        download = self.download
        try:
            async with asyncio.TaskGroup() as group:
                self._connect(group, 0)
                if not download.has_begun:
                    await asyncio.wait([download.opened])
                while download.has_begun:
                    download.partial_blob.accepts_ranges &= self._has_ranges
                    download.fetch_ranges(group, self._fetch_range)
                    urgent = self._out_of_reach(self._connections)
                    maximum = _MAX_CONNECTIONS if self._has_ranges else 1
                    if urgent is not None and len(self._connections) < maximum:
                        self._connect(group, urgent)
                    if not self._connections and not download.fetching_ranges:
                        return
                    await download.partial_blob.wait_changed()
        except ExceptionGroup as errors:
            raise first_error(errors) from errors

    async def fetch_one_segment(self) -> None:
        """Fetch the first missing segment, if there is one. Raises the errors of `resumed`."""
        for index in self.download.partial_blob.missing()[:1]:
            segment = self.download.partial_blob.layout.segments[index]
            with SegmentWriter(self.download.partial_blob, index) as writer:
                async with aclosing(self._read(segment.start, segment.stop)) as chunks:
                    async for chunk in chunks:
                        await writer.write(chunk)
            await self.download.segment_written(index)

    async def _fetch_range(self, run: ByteRange) -> None:
        """Fetch ``run`` while a reader waits for its next byte."""
        try:
            with RangeWriter(self.download.partial_blob, run) as writer:
                async with aclosing(self._read(run.start, run.stop)) as chunks:
                    while writer.wanted:
                        await writer.write(await anext(chunks))
            await self.download.range_written(run)
        except RangesNotSupported as error:
            log.info("%s", error)
            self._has_ranges = False

    def _read(self, start: int, stop: int) -> AsyncGenerator[bytes, None]:
        size, digest = self.download.partial_blob.layout.size, self.download.digest
        return resumed(self._source, start, stop, size=size, retries=self._retries, subject=digest)

    def _connect(self, group: asyncio.TaskGroup, first: int) -> None:
        connection = _OriginConnection(first)
        self._connections.add(connection)
        group.create_task(self._fetch_segments(connection), name="origin-connection")

    async def _fetch_segments(self, connection: _OriginConnection) -> None:
        """Fetch until nothing is left; `Unavailable` after retries without progress."""
        download, failures = self.download, 0
        try:
            while True:
                before = connection.received
                try:
                    if not await self._fetch_run(connection):
                        return
                    failures = 0
                except NoSpace:
                    raise
                except RangesNotSupported as error:
                    log.info("%s", error)
                    self._has_ranges = False
                except (Unavailable, Denied) as error:
                    if isinstance(error, Denied) and not download.has_begun:
                        raise
                    failures = 1 if connection.received > before else failures + 1
                    retries = self._retries if download.has_begun else _RETRIES_AT_START
                    await backoff(error, failures, retries, download.digest, connection.offset)
        finally:
            self._connections.discard(connection)
            if connection.writer is not None:
                connection.writer.close()
            if download.has_begun:
                download.partial_blob.notify()

    async def _fetch_run(self, connection: _OriginConnection) -> bool:
        """Fetch consecutive segments with one request; False if there are none."""
        download, stop = self.download, None
        if download.has_begun:
            if connection.writer is None and not self._choose_segment(connection):
                return False
            stop = self._stop_of_run(connection.offset)
        elif download.needs_only_some_segments:
            stop = _PROBE
        start, stop = (connection.offset, stop) if self._has_ranges else (0, None)
        async with self._source(start, stop) as stream:
            if stream.ignores_range:  # use this response instead of a second request
                self._has_ranges, start, stop = False, 0, None
                download.request_all()
            if not download.has_begun:
                await download.begin(stream.size)
                if stop is not None or not self._may_write(connection, 0):
                    return stream.size > 0
            await self._copy(stream, connection, skip=connection.offset - start)
        return True

    async def _copy(self, stream: ByteStream, connection: _OriginConnection, *, skip: int) -> None:
        """Discard the first ``skip`` bytes of the stream, and write the rest."""
        partial_blob, before, began = self.download.partial_blob, connection.received, monotonic()
        async for chunk in stream.chunks:
            data = chunk[skip:]
            skip -= len(chunk) - len(data)
            connection.received += len(data)
            partial_blob.received += len(data)
            while data:
                if connection.writer is None:
                    index = partial_blob.layout.at(connection.offset).index
                    if not self._may_write(connection, index):
                        connection.index = None
                        return
                    connection.index, connection.writer = index, SegmentWriter(partial_blob, index)
                left = await connection.writer.write(data)
                connection.offset += len(data) - len(left)
                data = left
                if connection.writer.is_whole:
                    connection.writer.close()
                    connection.writer = None
                    assert connection.index is not None
                    await self.download.segment_written(connection.index)
            # Pause on a slow link, where each packet would be a write; not at a segment's end.
            if connection.writer is not None and (took_s := monotonic() - began) > 10 * _COLLECT_S:
                collected = (connection.received - before) / took_s * _COLLECT_S
                stop = partial_blob.layout.at(connection.offset).stop
                if collected < min(stop - connection.offset, _MAX_COLLECTED):
                    await asyncio.sleep(_COLLECT_S)
        if connection.writer is not None or connection.received == before:
            raise Unavailable(f"the source of {partial_blob.digest} ended early")

    def _choose_segment(self, connection: _OriginConnection) -> bool:
        """Move to a missing segment; False if the other connections suffice."""
        missing = self.download.partial_blob.missing()
        if connection.index not in missing:
            others = self._connections - {connection}
            connection.index = self._out_of_reach(others) if others else next(iter(missing), None)
        if connection.index is None:
            return False
        connection.offset = self.download.partial_blob.layout.segments[connection.index].start
        return True

    def _out_of_reach(self, connections: set[_OriginConnection]) -> int | None:
        """A segment that a reader needs next, and that none of ``connections`` reaches soon."""
        segments = self.download.partial_blob.layout.segments
        for index in self.download.partial_blob.urgent():
            if not any(connection.reaches(segments[index]) for connection in connections):
                return index
        return None

    def _is_claimed(self, index: int) -> bool:
        return any(connection.index == index for connection in self._connections)

    def _may_write(self, connection: _OriginConnection, index: int) -> bool:
        is_free = index == connection.index or not self._is_claimed(index)
        return is_free and index in self.download.partial_blob.missing()

    def _stop_of_run(self, offset: int) -> int | None:
        """The end of the range to request from ``offset`` on; None for the whole blob."""
        layout = self.download.partial_blob.layout
        wanted, last = set(self.download.partial_blob.missing()), layout.at(offset).index
        while last + 1 in wanted and not self._is_claimed(last + 1):
            last += 1
        stop = layout.segments[last].stop
        return None if (offset, stop) == (0, layout.size) else stop


_KEEPALIVE_S = 10.0
"""A queued blob gets a segment this often, so that its clients do not time out."""


class OriginSource:
    """Fetches blobs from outside of the cluster, with a client's credentials."""

    def __init__(
        self,
        registry_client: RegistryClient,
        authorizations: AuthorizationCache,
        config: Config,
        blob_store: BlobStore | None,
    ) -> None:
        self._registry_client = registry_client
        self._authorizations = authorizations
        self._retries = config.registry_retries
        self._blob_store = blob_store
        self.scheduler = OriginScheduler()
        """Decides which downloads may read now."""

    async def fetch(self, blob: BlobRef, credentials: Credentials, download: Download) -> None:
        """Fill ``download``, as its `Source`."""
        with span("origin fetch", "internal", blob.attributes), self.scheduler.active(download):
            if await self._from_blob_store(blob, credentials, download):
                note({"eagle.source": "storage"})
                return
            note({"eagle.source": "registry"})
            fetch = self._fetch_from(self._registry(blob, credentials), download)
            is_whole = download.requested.done() and not download.needs_only_some_segments
            if is_whole and not download.has_begun and self.scheduler.must_wait(download):
                await self._wait_for_turn(blob, credentials, fetch)
            log.debug("%s: fetching it from %s", blob.digest, blob.repository.registry)
            await fetch.run()

    async def compare(self, blob: BlobRef, credentials: Credentials, check: OriginCheck) -> None:
        """Compare a blob from another registry with this one's copy (`CompareWithOrigin`)."""
        log.info("%s is cached from elsewhere: comparing it with the registry's copy", blob)
        source, size = self._registry(blob, credentials), check.size
        chunks = resumed(
            source, check.matched, size, size=size, retries=self._retries, subject=str(blob)
        )
        async with aclosing(chunks):
            async for chunk in chunks:
                await check.compare(chunk)

    async def read(self, blob: BlobRef, credentials: Credentials, stop: int) -> bytes:
        """The first ``stop`` bytes of a blob from the registry. Raises `Denied`, `Unavailable`."""
        data = b""
        async with self._registry(blob, credentials)(0, stop) as stream:
            async for chunk in stream.chunks:
                if len(data := data + chunk) >= stop:
                    break
        return data[:stop]

    def _registry(self, blob: BlobRef, credentials: Credentials) -> ByteSource:
        open_blob = partial(self._registry_client.open_blob, blob, credentials=credentials)
        return lambda start, stop: registry_stream(open_blob(start=start, stop=stop))

    def _fetch_from(self, source: ByteSource, download: Download) -> OriginFetch:
        return OriginFetch(download, self.scheduler.scheduled(source, download), self._retries)

    async def _wait_for_turn(
        self, blob: BlobRef, credentials: Credentials, fetch: OriginFetch
    ) -> None:
        """Queue behind other downloads, if a HEAD request tells the readers the size."""
        download = fetch.download
        try:
            size = (await self._registry_client.check_blob(blob, credentials)).size
        except (Denied, Unavailable) as error:
            if isinstance(error, Denied) and error.status in DENIAL_STATUSES:
                raise
            log.debug("%s: the size is unknown: %s", blob, error)
            return
        if size is None:
            return
        await download.begin(size)
        with self.scheduler.waiting(download):
            while not await self.scheduler.wait_turn(download, _KEEPALIVE_S):
                try:
                    await fetch.fetch_one_segment()
                except NoSpace:
                    raise
                except Unavailable as error:
                    log.info("%s is no longer queued behind others: %s", download.digest, error)
                    return

    async def _from_blob_store(
        self, blob: BlobRef, credentials: Credentials, download: Download
    ) -> bool:
        """Fill from the blob store; False if the blob is missing there or the read fails."""
        if (store := self._blob_store) is None:
            return False
        if (stored := await store.find(blob.digest, self._authorizations.origins(blob))) is None:
            return False
        download.set_authorized((await self._authorizations.check(blob, credentials)).age_s)
        download.finished.add_done_callback(partial(store.delete_if_wrong, blob.digest))
        try:
            await self._fetch_from(stored, download).run()
        except NoSpace:
            raise
        except (BlobNotFound, Unavailable) as error:
            log.warning("%s: the blob store failed; falling back to the registry: %s", blob, error)
            return False
        return True
