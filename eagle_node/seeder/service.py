"""Sends peers the metainfo of a blob's segments as they become ready."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import aclosing, contextmanager
from typing import Any

from msgspec.structs import replace
from yarl import URL

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import requesting
from eagle_node.cache.reader import BlobReader, OriginCheck, UnverifiedOrigin
from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import raw_url
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import RateLimit, background, monotonic
from eagle_node.common.values import Digest, NodeId
from eagle_node.download.download import INLINE_LIMIT, Download
from eagle_node.download.manager import DownloadManager, Downloads
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.download.prefetcher import Prefetcher
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import (
    BadName,
    BlobRef,
    BlobRoute,
    Repository,
    parse_route,
)
from eagle_node.rpc.messages import (
    FetchReply,
    FetchRequest,
    HeartbeatEvent,
    InlineEvent,
    LayoutEvent,
    RootsReply,
    SegmentEvent,
)
from eagle_node.torrent.metainfo import SegmentTorrent

log = logging.getLogger(__name__)

_HEARTBEAT_S = 1.0
_CHUNK_SIZE = 256 << 10
"""Bytes per message of `SeederService.read`."""
_MAX_AGE_MS = (1 << 64) - 1
"""The largest value of the uint64 field."""


class SeederService:
    """Handles the gRPC calls about blobs.

    A call without credentials is anonymous, and never uses this node's login. A calling node
    forwards its own login if it has one.
    """

    def __init__(
        self,
        *,
        cache: BlobCache,
        downloads: Downloads,
        manager: DownloadManager,
        prefetcher: Prefetcher,
        remember_size: Callable[[Digest, int], None],
        scheduler: OriginScheduler,
        registry_at: Callable[[URL], str],
        announce_urls: Callable[[], Sequence[str]],
        report: Callable[[], Awaitable[None]],
        upload: RateLimit,
        bittorrent_port: int,
        node_id: NodeId,
        metrics: Metrics,
    ) -> None:
        self._cache = cache
        self._downloads = downloads
        self._manager = manager
        self._prefetcher = prefetcher
        self._remember_size = remember_size
        self._scheduler = scheduler
        self._registry_at = registry_at
        self._announce_urls = announce_urls
        self._report = report
        self._upload = upload
        self._bittorrent_port = bittorrent_port
        self._node_id = node_id
        self._metrics = metrics

    async def get_metainfo(self, url: str) -> bytes:
        """The torrent of a whole blob, given its URL at the registry, once it is whole here."""
        blob = self._blob_at(url)
        download, _ = await self._join(blob, ANONYMOUS, whole=True)
        if download is not None:
            await download.wait_finished()
        with self._origin_check(blob, ANONYMOUS) as origin_check:
            while origin_check is not None and not origin_check.is_whole:
                await origin_check.wait_beyond(origin_check.matched)
        return await self._downloads.seeding.whole_torrent(blob.digest, self._announce_urls())

    async def fetch(self, request: FetchRequest) -> AsyncGenerator[FetchReply, None]:
        """Yield the layout, then each requested segment when it is ready. Small blobs are inline.

        If only some segments are requested, only these are fetched from the origin.
        """
        blob, is_retry = request.blob, False
        while True:
            start = self._join(blob, request.credentials, whole=not request.only_urgent)
            async with background(start, name="fetch-start") as starting:
                if is_retry or self._manager.downloads_from_other_origin(blob):
                    async for heartbeat in self._heartbeats(starting):
                        yield heartbeat
                download, authorized_at = await starting
            if download is None:
                replies = self._committed(request, authorized_at)
            else:
                replies = self._downloading(download, request, authorized_at)
            try:
                async with aclosing(replies):
                    async for reply in replies:
                        yield reply
                return
            except Denied as error:
                if authorized_at == math.inf:
                    raise
                log.info(
                    "blob %s: denied to another client, retrying with this client's credentials: "
                    "%s",
                    blob,
                    error,
                )
                is_retry = True

    async def read(
        self, blob: BlobRef, credentials: Credentials, byte_range: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        """Stream a range of a blob to a peer, fetching it if necessary.

        The bytes are unverified, because an incomplete segment has no hashes. So the peer serves
        them to its clients, but does not seed them.
        """
        reader = await self._manager.open(blob, credentials, whole=False)
        self._prefetcher.requested(blob.digest)
        try:
            if not 0 <= byte_range.start < byte_range.stop <= reader.size:
                raise BadName(f"{blob} has no bytes {byte_range.start} to {byte_range.stop}")
            async with aclosing(reader.chunks(byte_range, _CHUNK_SIZE)) as chunks:
                async for chunk in chunks:
                    await self._upload.take(len(chunk))
                    self._metrics.peer_upload_bytes.inc(len(chunk))
                    yield chunk
        finally:
            reader.close()

    async def roots(self, blob: BlobRef, credentials: Credentials) -> RootsReply:
        """The roots of the segments that are here, for a peer that fetches ranges of them."""
        if not self._downloads.has(blob.digest):
            raise Unavailable(f"{blob.digest} is not cached")
        await self._manager.authorize(blob, credentials)
        self._require_origin(blob)
        if (download := self._downloads.get(blob.digest)) is not None:
            torrents: Iterable[SegmentTorrent] = download.seeded.values()
        else:
            torrents = await self._downloads.seeding.torrents_of(blob.digest)
        roots = {torrent.segment.index: torrent.root for torrent in torrents}
        return RootsReply(roots=roots, node_id=self._node_id)

    def _require_origin(self, blob: BlobRef) -> None:
        """Raise `UnverifiedOrigin` unless the cached copy came from the origin of ``blob``."""
        if not self._manager.has_same_origin(blob):
            raise UnverifiedOrigin(f"{blob} is cached, but from another origin")

    @contextmanager
    def _origin_check(
        self, blob: BlobRef, credentials: Credentials
    ) -> Iterator[OriginCheck | None]:
        """Join the blob's origin check during the block. None: the origin is already known."""
        origin_check = self._manager.origin_check(blob, credentials)
        if origin_check is None:
            yield None
            return
        origin_check.join()
        try:
            yield origin_check
        finally:
            origin_check.leave()

    def prefetch(
        self, repository: Repository, blobs: Sequence[BlobDescriptor], credentials: Credentials
    ) -> None:
        """Queue blobs for prefetching, unless they are cached."""
        for blob in blobs:
            self._remember_size(blob.digest, blob.size)
            self._prefetcher.note(BlobRef(repository, blob.digest), blob.size, credentials)

    async def _join(
        self, blob: BlobRef, credentials: Credentials, *, whole: bool
    ) -> tuple[Download | None, float]:
        joined = await self._manager.join(blob, credentials, whole=whole)
        self._prefetcher.requested(blob.digest)
        return joined

    async def _committed(
        self, request: FetchRequest, authorized_at: float
    ) -> AsyncGenerator[FetchReply, None]:
        blob = request.blob
        if request.only_urgent:
            self._require_origin(blob)
        reader = self._cache.open(blob.digest)
        if reader is None:
            raise Unavailable(f"{blob.digest} was evicted meanwhile")
        try:
            with self._origin_check(blob, request.credentials) as origin_check:
                async with aclosing(
                    self._whole(reader, origin_check, request, authorized_at)
                ) as replies:
                    async for reply in replies:
                        yield reply
        finally:
            reader.close()

    async def _whole(
        self,
        reader: BlobReader,
        origin_check: OriginCheck | None,
        request: FetchRequest,
        authorized_at: float,
    ) -> AsyncGenerator[FetchReply, None]:
        """The replies for a cached blob. Each segment waits for the origin check, if any."""
        if reader.size <= INLINE_LIMIT:
            data = await reader.read()
            async for heartbeat in self._wait_matched(origin_check, reader.size):
                yield heartbeat
            async with background(self._upload.take(len(data)), name="upload-limit") as throttled:
                async for heartbeat in self._heartbeats(throttled, received=len(data)):
                    yield heartbeat
                await throttled
            self._metrics.peer_upload_bytes.inc(len(data))
            yield InlineEvent(data=data, age_ms=_age_ms(authorized_at))
            return
        torrents = await self._downloads.seeding.torrents_of(reader.digest)
        async for heartbeat in self._wait_matched(origin_check, 1):
            yield heartbeat
        await self._report()
        layout = self._layout(reader.size, authorized_at)
        yield replace(layout, is_http_only=not self._cache.has_own_copy(reader.digest))
        for torrent in _in_order(torrents, request):
            async for heartbeat in self._wait_matched(origin_check, torrent.segment.stop):
                yield heartbeat
            yield _segment(torrent)

    async def _wait_matched(
        self, origin_check: OriginCheck | None, stop: int
    ) -> AsyncIterator[HeartbeatEvent]:
        """Yield a heartbeat each second until the bytes before ``stop`` have matched."""
        while origin_check is not None and origin_check.matched < stop:
            async with background(
                origin_check.wait_beyond(origin_check.matched), name="origin-check-wait"
            ) as waiting:
                async for heartbeat in self._heartbeats(waiting, received=origin_check.matched):
                    yield heartbeat
                await waiting

    async def _downloading(
        self, download: Download, request: FetchRequest, authorized_at: float
    ) -> AsyncGenerator[FetchReply, None]:
        async for heartbeat in self._heartbeats(download.opened, download):
            yield heartbeat
        partial_blob = await download.opened
        authorized_at = download.authorized_at if authorized_at == math.inf else authorized_at
        if partial_blob.layout.size <= INLINE_LIMIT:
            download.request_all()
            async for heartbeat in self._heartbeats(download.finished, download):
                yield heartbeat
            await download.finished
            async with aclosing(self._committed(request, authorized_at)) as replies:
                async for reply in replies:
                    yield reply
            return
        first = request.urgent_segments if request.only_urgent else ()
        with requesting(partial_blob, first), self._scheduler.has_downloaders():
            await self._report()
            yield self._layout(partial_blob.layout.size, authorized_at)
            async for reply in self._published(download, request):
                yield reply
        await download.finished

    async def _published(
        self, download: Download, request: FetchRequest
    ) -> AsyncIterator[FetchReply]:
        """Segments as they become ready here or elsewhere, until the download has ended.

        A seeder that downloads from peers also forwards the segments that they announce, because
        the caller may be its parent.
        """
        sent: set[int] = set()
        while True:
            change, ended = download.published(), download.finished.done()
            known = download.announced | download.seeded
            ready = [torrent for index, torrent in known.items() if index not in sent]
            for torrent in _in_order(ready, request):
                sent.add(torrent.segment.index)
                yield _segment(torrent)
            if ended:
                return
            async for heartbeat in self._heartbeats(change, download):
                yield heartbeat

    async def _heartbeats(
        self, awaited: asyncio.Future[Any], download: Download | None = None, *, received: int = 0
    ) -> AsyncIterator[HeartbeatEvent]:
        """Yield a heartbeat each second until ``awaited`` is done.

        Heartbeats report the progress of ``download``, or else ``received``.
        """
        while not awaited.done():
            await asyncio.wait([awaited], timeout=_HEARTBEAT_S)
            if not awaited.done():
                if download is not None and download.has_begun:
                    received = download.partial_blob.received
                yield HeartbeatEvent(
                    received=received,
                    queued=download is not None and self._scheduler.awaits(download),
                )

    def _layout(self, size: int, authorized_at: float) -> LayoutEvent:
        return LayoutEvent(
            size=size,
            version=LAYOUT_VERSION,
            bittorrent_port=self._bittorrent_port,
            http_port=self._downloads.seeding.http_port,
            node_id=self._node_id,
            age_ms=_age_ms(authorized_at),
        )

    def _blob_at(self, url: str) -> BlobRef:
        try:
            parsed = raw_url(url)
            registry = self._registry_at(parsed.origin())
        except ValueError as error:
            raise BadName(f"{url[:200]!r} is not a blob's URL: {error}") from error
        route = parse_route("GET", parsed.raw_path, {"ns": registry}, default_registry=registry)
        if not isinstance(route, BlobRoute):
            raise BadName(f"{url[:200]!r} is not a blob's URL")
        return route.blob


def _in_order(torrents: Sequence[SegmentTorrent], request: FetchRequest) -> list[SegmentTorrent]:
    """The requested torrents, urgent ones first."""
    urgent = set(request.urgent_segments)
    wanted = [t for t in torrents if t.segment.index in urgent or not request.only_urgent]
    return sorted(wanted, key=lambda t: (t.segment.index not in urgent, t.segment.index))


def _age_ms(authorized_at: float) -> int:
    """The permission's age, rounded up so that forwarding never extends its lifetime."""
    age_ms = (monotonic() - authorized_at) * 1000
    return math.ceil(age_ms) if age_ms < _MAX_AGE_MS else _MAX_AGE_MS


def _segment(torrent: SegmentTorrent) -> SegmentEvent:
    return SegmentEvent(index=torrent.segment.index, root=torrent.root)
