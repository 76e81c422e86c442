"""Sends peers the metainfo of a blob's segments as they become ready."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import aclosing, closing, contextmanager
from functools import partial
from typing import Any, Generic, TypeVar

from msgspec import Struct
from msgspec.structs import replace
from yarl import URL

from eagle_node.cache.partial_blob import requesting
from eagle_node.cache.reader import OriginCheck, UnverifiedOrigin
from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.net import raw_url
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import RateLimit, background, monotonic
from eagle_node.common.values import Digest
from eagle_node.download.download import Download, Downloads
from eagle_node.download.manager import DownloadManager
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.download.own_node import OwnNode
from eagle_node.download.prefetcher import Prefetcher
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import BadName, BlobRef, Repository, parse_route
from eagle_node.rpc.messages import (
    MAX_AGE_MS,
    FetchReply,
    FetchRequest,
    HeartbeatEvent,
    InlineEvent,
    LayoutEvent,
    RootsReply,
    SegmentEvent,
)
from eagle_node.torrent.metainfo import INLINE_LIMIT, SegmentTorrent

log = logging.getLogger(__name__)

_HEARTBEAT_S = 1.0
_CHUNK_SIZE = 256 << 10
"""Bytes per message of `SeederService.read`."""
T = TypeVar("T")


class Replies(Generic[T]):
    """The replies of one call. A second without any is filled with a heartbeat."""

    def __init__(self) -> None:
        self.heartbeat: Callable[[], HeartbeatEvent] = partial(HeartbeatEvent, received=0)
        self._queue: asyncio.Queue[T | None] = asyncio.Queue()

    def send(self, reply: T) -> None:
        self._queue.put_nowait(reply)

    async def of(
        self, work: Callable[[], Coroutine[Any, Any, None]]
    ) -> AsyncGenerator[T | HeartbeatEvent, None]:
        """Run ``work``, and yield what it sends. Raises its error; closing cancels it."""
        async with background(work(), name="replies") as task:
            task.add_done_callback(lambda _: self._queue.put_nowait(None))
            while (reply := await self._next()) is not None:
                yield reply
            await task

    async def _next(self) -> T | HeartbeatEvent | None:
        try:
            async with asyncio.timeout(_HEARTBEAT_S):
                return await self._queue.get()
        except TimeoutError:
            return self.heartbeat()


class SeederService(Struct, frozen=True, kw_only=True):
    """Handles the gRPC calls about blobs.

    A call without credentials is anonymous, and never uses this node's login. A calling node
    forwards its own login if it has one.
    """

    manager: DownloadManager
    prefetcher: Prefetcher
    scheduler: OriginScheduler
    own_node: OwnNode
    upload: RateLimit
    remember_size: Callable[[Digest, int], None] | None
    """None if the sizes that other nodes state do not count."""
    registry_at: Callable[[URL], str]
    report: Callable[[], Awaitable[None]]

    @property
    def _downloads(self) -> Downloads:
        return self.manager.downloads

    async def get_metainfo(self, url: str) -> bytes:
        """The torrent of a whole blob, given its URL at the registry, once it is whole here."""
        blob = self._blob_at(url)
        download, _ = await self._join(blob, ANONYMOUS, whole=True)
        if download is not None:
            await download.wait_finished()
        with self._origin_check(blob, ANONYMOUS) as origin_check:
            await _wait_matched(origin_check)
        trackers = self.own_node.announce_urls()
        return await self._downloads.seeding.whole_torrent(blob.digest, trackers)

    def fetch(self, request: FetchRequest) -> AsyncGenerator[FetchReply, None]:
        """Yield the layout, then each requested segment when it is ready. Small blobs are inline.

        If only some segments are requested, only these are fetched from the origin.
        """
        replies: Replies[FetchReply] = Replies()
        return replies.of(partial(self._fetch, request, replies))

    async def read(
        self, blob: BlobRef, credentials: Credentials, byte_range: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        """Stream a range of a blob to a peer, fetching it if necessary.

        The bytes are unverified, because an incomplete segment has no hashes. So the peer serves
        them to its clients, but does not seed them.
        """
        reader = await self.manager.open(blob, credentials, whole=False)
        self.prefetcher.requested(blob.digest)
        with closing(reader):
            if not 0 <= byte_range.start < byte_range.stop <= reader.size:
                raise BadName(f"{blob} has no bytes {byte_range.start} to {byte_range.stop}")
            async with aclosing(reader.chunks(byte_range, _CHUNK_SIZE)) as chunks:
                async for chunk in chunks:
                    await self._count_upload(len(chunk))
                    yield chunk

    async def roots(self, blob: BlobRef, credentials: Credentials) -> RootsReply:
        """The roots of the segments that are here, for a peer that fetches ranges of them."""
        if not self._downloads.has(blob.digest):
            raise Unavailable(f"{blob.digest} is not cached")
        await self.manager.authorize(blob, credentials)
        self._require_origin(blob)
        if (download := self._downloads.get(blob.digest)) is not None:
            torrents: Sequence[SegmentTorrent] = [*download.seeded.values()]
        else:
            torrents = await self._downloads.seeding.torrents_of(blob.digest)
        roots = {torrent.segment.index: torrent.root for torrent in torrents}
        return RootsReply(roots=roots, node_id=self.own_node.node_id)

    def _require_origin(self, blob: BlobRef) -> None:
        """Raise `UnverifiedOrigin` unless the copy here comes from the origin of ``blob``."""
        if not self.manager.has_same_origin(blob):
            raise UnverifiedOrigin(f"{blob} is here, but from another registry")

    @contextmanager
    def _origin_check(
        self, blob: BlobRef, credentials: Credentials
    ) -> Iterator[OriginCheck | None]:
        """Join the blob's origin check during the block. None: the origin is already known."""
        origin_check = self.manager.origin_check(blob, credentials)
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
            if self.remember_size is not None:
                self.remember_size(blob.digest, blob.size)
            self.prefetcher.note(BlobRef(repository, blob.digest), blob.size, credentials)

    async def _join(
        self, blob: BlobRef, credentials: Credentials, *, whole: bool
    ) -> tuple[Download | None, float]:
        joined = await self.manager.join(blob, credentials, whole=whole)
        self.prefetcher.requested(blob.digest)
        return joined

    async def _fetch(self, request: FetchRequest, replies: Replies[FetchReply]) -> None:
        blob, whole = request.blob, not request.only_urgent
        while True:
            replies.heartbeat = partial(HeartbeatEvent, received=0)
            download, authorized_at = await self._join(blob, request.credentials, whole=whole)
            try:
                if download is None:
                    return await self._send_cached(request, authorized_at, replies)
                return await self._send_download(download, request, authorized_at, replies)
            except Denied as error:
                if authorized_at == math.inf:
                    raise
                log.info("%s was denied to the first client that asked: %s", blob, error)

    async def _send_cached(
        self, request: FetchRequest, authorized_at: float, replies: Replies[FetchReply]
    ) -> None:
        """Each segment waits for the origin check, if there is one."""
        blob, cache = request.blob, self._downloads.cache
        if request.only_urgent:
            self._require_origin(blob)
        if (reader := cache.open(blob.digest)) is None:
            raise Unavailable(f"{blob.digest} was evicted meanwhile")
        with closing(reader), self._origin_check(blob, request.credentials) as check:
            replies.heartbeat = lambda: HeartbeatEvent(
                received=check.matched if check else reader.size
            )
            if reader.size <= INLINE_LIMIT:
                data = await reader.read()
                await _wait_matched(check)
                await self._count_upload(len(data))
                replies.send(InlineEvent(data=data, age_ms=_age_ms(authorized_at)))
                return
            torrents = await self._downloads.seeding.torrents_of(blob.digest)
            await _wait_matched(check, 1)
            await self.report()
            layout = self._layout(reader.size, authorized_at)
            replies.send(replace(layout, is_http_only=not cache.has_own_copy(blob.digest)))
            for torrent in _in_order(torrents, request):
                await _wait_matched(check, torrent.segment.stop)
                replies.send(SegmentEvent(index=torrent.segment.index, root=torrent.root))

    async def _send_download(
        self,
        download: Download,
        request: FetchRequest,
        authorized_at: float,
        replies: Replies[FetchReply],
    ) -> None:
        """Send segments as they become ready, until the download has ended.

        A seeder that downloads from peers also forwards the segments that they announce, because
        the caller may be its parent.
        """
        partial_blob, queued = await download.wait_opened(), self.scheduler.queued
        replies.heartbeat = lambda: HeartbeatEvent(
            received=partial_blob.received, queued=download in queued
        )
        authorized_at = download.authorized_at if authorized_at == math.inf else authorized_at
        if not download.has_torrents:
            download.request_all()
            await download.wait_finished()
            return await self._send_cached(request, authorized_at, replies)
        wanted = request.urgent_segments if request.only_urgent else ()
        with requesting(partial_blob, wanted), self.scheduler.has_downloaders():
            await self.report()
            replies.send(self._layout(partial_blob.layout.size, authorized_at))
            sent: set[int] = set()
            while True:
                known = download.announced | download.seeded
                for torrent in _in_order([known[index] for index in known.keys() - sent], request):
                    sent.add(torrent.segment.index)
                    replies.send(SegmentEvent(index=torrent.segment.index, root=torrent.root))
                if download.finished.done():
                    return download.finished.result()
                await download.published.wait()

    async def _count_upload(self, count: int) -> None:
        await self.upload.take(count)
        self._downloads.metrics.peer_upload_bytes.inc(count)

    def _layout(self, size: int, authorized_at: float) -> LayoutEvent:
        return LayoutEvent(
            size=size,
            version=LAYOUT_VERSION,
            bittorrent_port=self.own_node.ports["torrent"],
            http_port=self._downloads.seeding.http_port,
            node_id=self.own_node.node_id,
            age_ms=_age_ms(authorized_at),
        )

    def _blob_at(self, url: str) -> BlobRef:
        try:
            parsed = raw_url(url)
            registry = self.registry_at(parsed.origin())
        except ValueError as error:
            raise BadName(f"{url[:200]!r} is not a blob's URL: {error}") from error
        route = parse_route("GET", parsed.raw_path, {"ns": registry}, default_registry=registry)
        if not isinstance(route, BlobRef):
            raise BadName(f"{url[:200]!r} is not a blob's URL")
        return route


async def _wait_matched(check: OriginCheck | None, stop: float = math.inf) -> None:
    """Wait until the bytes before ``stop`` have matched; by default all."""
    while check is not None and check.matched < min(stop, check.size):
        await check.wait_beyond(check.matched)


def _in_order(torrents: Sequence[SegmentTorrent], request: FetchRequest) -> list[SegmentTorrent]:
    """The requested torrents, urgent ones first."""
    urgent = set(request.urgent_segments)
    wanted = [t for t in torrents if t.segment.index in urgent or not request.only_urgent]
    return sorted(wanted, key=lambda t: (t.segment.index not in urgent, t.segment.index))


def _age_ms(authorized_at: float) -> int:
    """The permission's age, rounded up so that forwarding never extends its lifetime."""
    age_ms = (monotonic() - authorized_at) * 1000
    return math.ceil(age_ms) if age_ms < MAX_AGE_MS else MAX_AGE_MS
