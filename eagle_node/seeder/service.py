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
    Iterator,
    Sequence,
)
from contextlib import aclosing, contextmanager
from typing import Any

from msgspec.structs import replace
from yarl import URL

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import BLOCK, requesting
from eagle_node.cache.reader import BlobReader, NotProven, Proof
from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.layout import LAYOUT_VERSION, Segment, layout_of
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
    HashesReply,
    HeartbeatEvent,
    InlineEvent,
    LayoutEvent,
    SegmentEvent,
)
from eagle_node.torrent.metainfo import SegmentTorrent, leaf_hashes

log = logging.getLogger(__name__)

_BEAT_S = 1.0
_READ = 256 << 10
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
        note_size: Callable[[Digest, int], None],
        scheduler: OriginScheduler,
        registry_at: Callable[[URL], str],
        announce_urls: Callable[[], Sequence[str]],
        report: Callable[[], Awaitable[None]],
        upload: RateLimit,
        swarm_port: int,
        node_id: NodeId,
        metrics: Metrics,
    ) -> None:
        self._cache = cache
        self._downloads = downloads
        self._manager = manager
        self._prefetcher = prefetcher
        self._note_size = note_size
        self._scheduler = scheduler
        self._registry_at = registry_at
        self._announce_urls = announce_urls
        self._report = report
        self._upload = upload
        self._swarm_port = swarm_port
        self._node_id = node_id
        self._metrics = metrics

    async def get_metainfo(self, url: str) -> bytes:
        """The torrent of a whole blob, given its URL at the registry, once it is whole here."""
        blob = self._blob_at(url)
        download, _ = await self._join(blob, ANONYMOUS, whole=True)
        if download is not None:
            await download.wait_finished()
        with self._proof(blob, ANONYMOUS) as proof:
            while proof is not None and not proof.is_whole:
                await proof.beyond(proof.proven)
        return await self._downloads.seeding.whole_torrent(blob.digest, self._announce_urls())

    async def fetch(self, request: FetchRequest) -> AsyncGenerator[FetchReply, None]:
        """Yield the layout, then each requested segment when it is ready. Small blobs are inline.

        If only some segments are requested, only these are fetched from the origin.
        """
        blob, again = request.blob, False
        while True:
            start = self._join(blob, request.credentials, whole=not request.only_first)
            async with background(start, name="fetch-start") as starting:
                if again or self._manager.comes_from_elsewhere(blob):
                    async for beat in self._beats(starting):
                        yield beat
                download, authorized_at = await starting
            if download is None:
                replies = self._committed(request, authorized_at)
            else:
                replies = self._arriving(download, request, authorized_at)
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
                again = True

    async def read(
        self, blob: BlobRef, credentials: Credentials, run: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        """Stream a range of a blob to a peer, fetching it if necessary.

        The bytes are unverified, because an incomplete segment has no hashes. So the peer serves
        them to its clients, but does not seed them.
        """
        reader = await self._manager.open(blob, credentials, whole=False)
        self._prefetcher.requested(blob.digest)
        try:
            if not 0 <= run.start < run.stop <= reader.size:
                raise BadName(f"{blob} has no bytes {run.start} to {run.stop}")
            async with aclosing(reader.chunks(run, _READ)) as chunks:
                async for chunk in chunks:
                    await self._upload.take(len(chunk))
                    self._metrics.peer_upload_bytes.inc(len(chunk))
                    yield chunk
        finally:
            reader.close()

    async def hashes(self, blob: BlobRef, credentials: Credentials, run: ByteRange) -> HashesReply:
        """The block hashes of a cached range, for a peer that fetches it from other nodes."""
        if not self._downloads.has(blob.digest):
            raise Unavailable(f"{blob.digest} is not cached")
        await self._manager.authorize(blob, credentials)
        self._require_origin(blob)
        segment, torrent = await self._segment_of(blob.digest, run)
        reader = self._cache.open(blob.digest)
        if reader is None:
            raise Unavailable(f"{blob.digest} was evicted meanwhile")
        first = segment.start + (run.start - segment.start) // BLOCK * BLOCK
        last = segment.start - (segment.start - run.stop) // BLOCK * BLOCK
        try:
            async with aclosing(
                reader.chunks(ByteRange(first, min(last, segment.stop)), _READ)
            ) as chunks:
                data = b"".join([chunk async for chunk in chunks])
        finally:
            reader.close()
        hashes = await asyncio.to_thread(leaf_hashes, memoryview(data))
        return HashesReply(hashes=tuple(hashes), info_hash=torrent.info_hash, node_id=self._node_id)

    async def _segment_of(self, digest: Digest, run: ByteRange) -> tuple[Segment, SegmentTorrent]:
        """The segment that contains the whole range, and its torrent."""
        download, torrents = self._downloads.get(digest), {}
        if digest in self._cache:
            torrents = dict(enumerate(await self._downloads.seeding.torrents_of(digest)))
            size = self._cache.size(digest)
        elif download is not None and download.has_begun:
            torrents, size = download.seeded, download.partial_blob.layout.size
        else:
            raise Unavailable(f"{digest} is not cached")
        if not 0 <= run.start < run.stop <= size:
            raise BadName(f"{digest} has no bytes {run.start} to {run.stop}")
        segment = layout_of(size).at(run.start)
        torrent = torrents.get(segment.index)
        if torrent is None or run.stop > segment.stop:
            raise Unavailable(f"bytes {run.start} to {run.stop} of {digest} are not cached")
        return segment, torrent

    def _require_origin(self, blob: BlobRef) -> None:
        """Raise `NotProven` unless the cached copy came from the origin of ``blob``."""
        if not self._manager.is_from_there(blob):
            raise NotProven(f"{blob} is cached, but from another origin")

    @contextmanager
    def _proof(self, blob: BlobRef, credentials: Credentials) -> Iterator[Proof | None]:
        """Join the blob's origin check during the block. None: the origin is already known."""
        proof = self._manager.proof(blob, credentials)
        if proof is None:
            yield None
            return
        proof.join()
        try:
            yield proof
        finally:
            proof.leave()

    def prefetch(
        self, repository: Repository, blobs: Sequence[BlobDescriptor], credentials: Credentials
    ) -> None:
        """Queue blobs for prefetching, unless they are cached."""
        for blob in blobs:
            self._note_size(blob.digest, blob.size)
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
        if request.only_first:
            self._require_origin(blob)
        reader = self._cache.open(blob.digest)
        if reader is None:
            raise Unavailable(f"{blob.digest} was evicted meanwhile")
        try:
            with self._proof(blob, request.credentials) as proof:
                async with aclosing(self._whole(reader, proof, request, authorized_at)) as replies:
                    async for reply in replies:
                        yield reply
        finally:
            reader.close()

    async def _whole(
        self, reader: BlobReader, proof: Proof | None, request: FetchRequest, authorized_at: float
    ) -> AsyncGenerator[FetchReply, None]:
        """The replies for a cached blob. Each segment waits for the origin check, if any."""
        if reader.size <= INLINE_LIMIT:
            data = await reader.read()
            async for beat in self._proven(proof, reader.size):
                yield beat
            async with background(self._upload.take(len(data)), name="upload-turn") as turn:
                async for beat in self._beats(turn, received=len(data)):
                    yield beat
                await turn
            self._metrics.peer_upload_bytes.inc(len(data))
            yield InlineEvent(data=data, age_ms=_age_ms(authorized_at))
            return
        torrents = await self._downloads.seeding.torrents_of(reader.digest)
        async for beat in self._proven(proof, 1):
            yield beat
        await self._report()
        layout = _layout(reader.size, self._swarm_port, authorized_at)
        yield replace(layout, http_port=self._downloads.http_port_of(reader.digest))
        for torrent in _in_order(torrents, request):
            async for beat in self._proven(proof, torrent.segment.stop):
                yield beat
            yield _segment(torrent)

    async def _proven(self, proof: Proof | None, stop: int) -> AsyncIterator[HeartbeatEvent]:
        """Yield a heartbeat each second until the bytes before ``stop`` have matched."""
        while proof is not None and proof.proven < stop:
            async with background(proof.beyond(proof.proven), name="proof-wait") as waiting:
                async for beat in self._beats(waiting, received=proof.proven):
                    yield beat
                await waiting

    async def _arriving(
        self, download: Download, request: FetchRequest, authorized_at: float
    ) -> AsyncGenerator[FetchReply, None]:
        async for beat in self._beats(download.opened, download):
            yield beat
        partial_blob = await download.opened
        authorized_at = download.authorized_at if authorized_at == math.inf else authorized_at
        if partial_blob.layout.size <= INLINE_LIMIT:
            download.request_all()
            async for beat in self._beats(download.finished, download):
                yield beat
            await download.finished
            async with aclosing(self._committed(request, authorized_at)) as replies:
                async for reply in replies:
                    yield reply
            return
        first = request.first if request.only_first else ()
        with requesting(partial_blob, first), self._scheduler.has_downloaders():
            await self._report()
            yield _layout(partial_blob.layout.size, self._swarm_port, authorized_at)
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
            async for beat in self._beats(change, download):
                yield beat

    async def _beats(
        self, awaited: asyncio.Future[Any], download: Download | None = None, *, received: int = 0
    ) -> AsyncIterator[HeartbeatEvent]:
        """Yield a heartbeat each second until ``awaited`` is done.

        Heartbeats report the progress of ``download``, or else ``received``.
        """
        while not awaited.done():
            await asyncio.wait([awaited], timeout=_BEAT_S)
            if not awaited.done():
                if download is not None and download.has_begun:
                    received = download.partial_blob.received
                yield HeartbeatEvent(
                    received=received,
                    waiting=download is not None and self._scheduler.awaits(download),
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
    urgent = set(request.first)
    wanted = [t for t in torrents if t.segment.index in urgent or not request.only_first]
    return sorted(wanted, key=lambda t: (t.segment.index not in urgent, t.segment.index))


def _layout(size: int, port: int, authorized_at: float) -> LayoutEvent:
    return LayoutEvent(
        size=size, version=LAYOUT_VERSION, swarm_port=port, age_ms=_age_ms(authorized_at)
    )


def _age_ms(authorized_at: float) -> int:
    """The permission's age, rounded up so that forwarding never extends its lifetime."""
    age_ms = (monotonic() - authorized_at) * 1000
    return math.ceil(age_ms) if age_ms < _MAX_AGE_MS else _MAX_AGE_MS


def _segment(torrent: SegmentTorrent) -> SegmentEvent:
    return SegmentEvent(index=torrent.segment.index, root=torrent.root)
