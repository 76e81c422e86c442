"""One blob's download, and the table of the running ones.

Everybody who wants the same digest shares its download. A source fills it: other nodes, the
registry, or both in turn. What is whole and verified is committed to the cache, and seeded on.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from dataclasses import replace
from typing import Any, Self

from msgspec import Struct

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import PartialBlob
from eagle_node.common.errors import Denied, DigestMismatch, EagleError, NoSpace, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import TaskSet, background, monotonic, retrieve_error, run_to_end
from eagle_node.common.text import format_size
from eagle_node.common.values import UNKNOWN, Digest, InfoHash, Origin
from eagle_node.download.seeding import Seeding
from eagle_node.registry.names import BlobRef
from eagle_node.torrent.metainfo import INLINE_LIMIT, SegmentTorrent, make_torrent, pack_torrents
from eagle_node.torrent.session import TorrentSession

log = logging.getLogger(__name__)

LINGER_S = 20.0
"""How long a partly filled download waits for another range before it is suspended."""
_MAX_SOURCES = 8
"""Credentials that a download remembers. Clients renew their tokens every few minutes."""
_MAX_RANGES = 8
"""Ranges of one blob that are fetched at a time: as many as a client requests in parallel."""
_COMPLETED_TOGETHER = 16
"""Torrents whose piece hashes are read from libtorrent at a time. The commit waits for all."""

Source = Callable[["Download"], Awaitable[None]]
"""Fills a download: calls `begin`, then `segment_written` for each segment that is missing, and
`range_written` for each missing range.

Returns when nothing that is wanted is missing, raises an `EagleError` when it cannot go on.
"""


class PartialSegment(Struct):
    """A segment that arrives over HTTP. Its piece file has the first ``verified`` bytes."""

    torrent: SegmentTorrent
    verified: int = 0

    def require_same(self, other: SegmentTorrent) -> None:
        """Raise `DigestMismatch` if ``other`` has other bytes for this segment."""
        if other.root != self.torrent.root:
            index = other.segment.index
            raise DigestMismatch(f"two sources of {other.digest} differ in segment {index}")


class Download:
    """One blob's partial blob, torrents and sources, from the first request to the commit."""

    partial_blob: PartialBlob
    """It exists after `begin`."""

    def __init__(
        self, digest: Digest, cache: BlobCache, session: TorrentSession, origin: Origin
    ) -> None:
        loop = asyncio.get_running_loop()
        self.digest = digest
        self.origin = origin
        """The registry that its bytes come from, directly or through other nodes."""
        self.blob: BlobRef | None = None
        """Its name in the first client's request."""
        self.started_for: Hashable = None
        """The credentials of the first client."""
        self.is_untrusted = False
        """Whether its bytes may come from untrusted nodes. Clients get none before the digest."""
        self.authorized_at = math.inf
        """When (`monotonic`) an origin allowed the blob to the first client."""
        self.requested: asyncio.Future[None] = loop.create_future()
        """Done once somebody wants the blob; until then it is prefetched."""
        self.opened: asyncio.Future[PartialBlob] = loop.create_future()
        """Done once the size is known and space is reserved."""
        self.finished: asyncio.Future[None] = loop.create_future()
        self.closing = False
        """It is ending. A new download may start once it has finished."""
        self.announced: dict[int, SegmentTorrent] = {}
        """The torrents that a seeder has announced."""
        self.downloading: dict[InfoHash, int] = {}
        """The indices of the segments that peers are sending, by info-hash."""
        self.partial_segments: dict[int, PartialSegment] = {}
        self.seeded: dict[int, SegmentTorrent] = {}
        """The torrents of the complete segments."""
        self.fetching_ranges: set[ByteRange] = set()
        self.published = asyncio.Event()
        """Wakes its waiters when ``announced`` or ``seeded`` grows, and at the end."""
        self.progressed = asyncio.Event()
        """The same, and also when more pieces are verified."""
        self._cache = cache
        self._session = session
        self._sources: OrderedDict[Hashable, Source] = OrderedDict()
        """Sources by their credentials: the one in use, then the fallbacks."""
        self._is_whole_requested = False
        self._has_partial_blob = False
        self._beginning = asyncio.Lock()
        for future in (self.opened, self.finished):
            future.add_done_callback(retrieve_error)
        self.finished.add_done_callback(lambda _: self._publish())

    # For clients

    async def wait_opened(self) -> PartialBlob:
        """The result of ``opened``. Cancelling one caller does not affect the others."""
        return await asyncio.shield(self.opened)

    async def wait_finished(self) -> None:
        await asyncio.shield(self.finished)

    @property
    def has_begun(self) -> bool:
        """Whether it has opened: the size is known, and room has been found."""
        opened = self.opened
        return opened.done() and not opened.cancelled() and opened.exception() is None

    @property
    def is_verified(self) -> bool:
        """Whether the whole blob is here and has its digest."""
        return self.has_begun and self.partial_blob.is_verified

    @property
    def has_torrents(self) -> bool:
        """Whether the blob is large enough to travel in segments; only after `begin`."""
        return self.partial_blob.layout.size > INLINE_LIMIT

    def add_credentials(self, credentials: Hashable, source: Source) -> None:
        """Add a source with other credentials as a fallback."""
        self._sources.setdefault(credentials, source)
        if len(self._sources) > _MAX_SOURCES:
            del self._sources[list(self._sources)[1]]

    def note_request(self) -> None:
        """Somebody wants the blob now."""
        if not self.requested.done():
            self.requested.set_result(None)

    def request_all(self) -> None:
        """Ask for all segments, not only for those that readers wait for."""
        self._is_whole_requested = True
        if self._has_partial_blob:
            self.partial_blob.request_all()

    def request_ranges_only(self) -> None:
        """Limit a prefetch to the ranges that its first client reads."""
        self._is_whole_requested = False
        if self._has_partial_blob:
            self.partial_blob.request_ranges_only()

    # Life cycle

    async def fill(self, linger_s: float) -> None:
        """Run sources until the blob is verified, or no reader has come for ``linger_s``."""
        name = self.digest[7:19]
        async with (
            background(self._offer_resumed(), name=f"resume-{name}") as resuming,
            background(self._verify(resuming), name=f"verify-{name}") as verifying,
        ):
            while True:
                await self._run_source()
                if self.partial_blob.complete:
                    await resuming  # it may find unreadable segments
                if self.partial_blob.complete:
                    await verifying
                    if self.partial_blob.error is not None:
                        raise self.partial_blob.error
                    return
                if not await self._more_requested(linger_s):
                    self.closing = True
                    return

    async def close(self, error: EagleError) -> None:
        """Fail all waiting readers, and keep the segments that can be resumed."""
        self.closing = True
        if not self.opened.done():
            self.opened.set_exception(error)
        if self._has_partial_blob:
            self.partial_blob.fail(error)
            # Pieces of unfinished segments are dropped: a later download may get other hashes.
            self.partial_segments.clear()
            self.partial_blob.readable_pieces.clear()
            await self._cache.suspend(self.partial_blob)

    async def _run_source(self) -> None:
        """After a denial, the latest other credentials follow. Before the opening, none do."""
        while True:
            try:
                return await next(iter(self._sources.values()))(self)
            except Denied as error:
                if not self.opened.done() or len(self._sources) < 2:
                    raise
                log.info("%s continues with another client's credentials: %s", self.digest, error)
                self._sources.popitem(last=False)
                self._sources.move_to_end(next(reversed(self._sources)), last=False)

    async def _offer_resumed(self) -> None:
        """Hash and offer the resumed segments; readers do not wait for it."""
        await asyncio.wait([self.opened])
        resumed = self.partial_blob.resumed - self.seeded.keys() if self.has_begun else ()
        for index in sorted(resumed):
            try:
                await self._hash_and_offer(index)
            except Unavailable as error:
                log.warning("%s is fetched again in part: %s", self.digest, error)
                self.partial_blob.segment_lost(index)

    async def _verify(self, resuming: asyncio.Task[None]) -> None:
        """Verify the blob, after unreadable resumed segments have been dropped."""
        await asyncio.shield(resuming)
        if self.has_begun:
            await self.partial_blob.verify()

    async def _more_requested(self, linger_s: float) -> bool:
        """Wait until somebody wants what is missing; False after a while without readers."""
        partial_blob = self.partial_blob
        while not partial_blob.wants_more():
            try:
                async with asyncio.timeout(None if partial_blob.readers else linger_s):
                    await partial_blob.wait_changed()
            except TimeoutError:
                if not partial_blob.readers:
                    return partial_blob.wants_more()
        return True

    # For sources

    @property
    def needs_only_some_segments(self) -> bool:
        """Whether only some segments are needed: they are resumed, or ranges are requested."""
        is_resumed = self._cache.resumable(self.digest, self.origin) is not None
        return is_resumed or not self._is_whole_requested

    def set_authorized(self, age_s: float) -> None:
        """Record a permission that the registry gave ``age_s`` ago."""
        if not self.opened.done():
            self.authorized_at = min(self.authorized_at, monotonic() - age_s)

    async def begin(self, size: int) -> PartialBlob:
        """Set the blob's size, and reserve space. It may be repeated with the same size.

        After a cancellation or `NoSpace`, the next call tries again.
        """
        async with self._beginning:
            if not self._has_partial_blob:
                self.partial_blob = await self._cache.begin(self.digest, size, self.origin)
                self.partial_blob.is_resumable = not self.is_untrusted
                self._has_partial_blob = True
            partial_blob = self.partial_blob
            if (known := partial_blob.layout.size) != size:
                raise Unavailable(
                    f"sources disagree on the size of {self.digest}: {known} and {size}"
                )
            if not self.opened.done():
                if self._is_whole_requested:
                    partial_blob.request_all()
                    partial_blob.reserve(range(len(partial_blob.layout.segments)))
                self.set_authorized(0.0)
                self.opened.set_result(partial_blob)
        return partial_blob

    async def segment_written(self, index: int) -> None:
        """Hash a complete segment, then as `segment_verified`. Finishes when cancelled."""
        await run_to_end(self._written(index), name=f"segment-{self.digest[7:19]}.{index:04d}")

    def segment_verified(self, torrent: SegmentTorrent) -> None:
        """Offer a complete segment to peers and readers."""
        self._offer(torrent)
        self.partial_blob.segment_done(torrent.segment.index)

    def fetch_ranges(
        self, group: asyncio.TaskGroup, fetch: Callable[[ByteRange], Coroutine[Any, Any, None]]
    ) -> None:
        """Run ``fetch`` for the missing ranges. Call it again after each change of the blob.

        At most `_MAX_RANGES` run at a time, from other nodes or from the registry. A range that
        overlaps one of ``fetching_ranges`` is fetched later.
        """
        running = self.fetching_ranges

        def start(run: ByteRange) -> None:
            task = group.create_task(fetch(run), name="range")
            running.add(run)
            task.add_done_callback(lambda _: running.discard(run))
            task.add_done_callback(lambda _: self.partial_blob.notify())

        for run in self.partial_blob.missing_ranges():
            overlaps = any(each.start < run.stop and run.start < each.stop for each in running)
            if len(running) < _MAX_RANGES and not overlaps:
                start(run)

    async def range_written(self, run: ByteRange) -> None:
        """A range is on disk. If it completes its segment, the segment is offered."""
        partial_blob = self.partial_blob
        index = partial_blob.layout.at(run.start).index
        if partial_blob.ranges_cover(index):
            partial_blob.writing.add(index)
            partial_blob.promote(index, partial_blob.directory.range_file(index))
            await self.segment_written(index)

    def add_announced(self, torrent: SegmentTorrent) -> None:
        """A seeder has announced a segment. `DigestMismatch` if other pieces of it are here."""
        if (partial := self.partial_segments.get(torrent.segment.index)) is not None:
            partial.require_same(torrent)
        self.announced.setdefault(torrent.segment.index, torrent)
        self._publish()

    def verified_bytes(self, index: int) -> int:
        """Bytes from the start of a segment that other nodes may get."""
        if (torrent := self.seeded.get(index)) is not None:
            return torrent.segment.length
        return self.partial_segments[index].verified if index in self.partial_segments else 0

    def pieces_verified(self, torrent: SegmentTorrent, count: int) -> None:
        """The first ``count`` bytes of a segment are in its piece file."""
        partial = self.partial_segments.setdefault(torrent.segment.index, PartialSegment(torrent))
        partial.verified = count
        _wake(self.progressed)

    def make_pieces_readable(self, index: int) -> None:
        """Let clients read the verified pieces of a segment."""
        partial, readable = self.partial_segments.get(index), self.partial_blob.readable_pieces
        if partial is not None and readable.get(index) != partial.verified:
            readable[index] = partial.verified
            self.partial_blob.notify()

    def promote(self, index: int) -> SegmentTorrent | None:
        """If all pieces of a segment are verified, rename its piece file and return its torrent."""
        if index in self.seeded:  # ranges have completed it meanwhile
            self.partial_blob.directory.remove_partial_files(index)
            return self.seeded[index]
        partial = self.partial_segments.get(index)
        if partial is None or partial.verified < partial.torrent.segment.length:
            return None
        self.partial_blob.promote(index, self.partial_blob.directory.piece_file(index))
        return replace(partial.torrent, hashed_here=True)

    async def _written(self, index: int) -> None:
        try:
            await self._hash_and_offer(index)
        except BaseException:
            self.partial_blob.write_aborted(index)
            raise
        self.partial_blob.segment_done(index)

    async def _hash_and_offer(self, index: int) -> None:
        if self.has_torrents:
            torrent = await asyncio.to_thread(
                make_torrent,
                self.partial_blob.directory,
                self.partial_blob.layout.segments[index],
            )
            self._offer(torrent)

    def _offer(self, torrent: SegmentTorrent) -> None:
        index = torrent.segment.index
        partial = self.partial_segments.pop(index, None)
        if partial is not None and index in self.partial_blob.readable_pieces:
            partial.require_same(torrent)
        self._session.seed(torrent, self.partial_blob.directory.path)
        self.seeded[index] = torrent
        self._publish()

    def _publish(self) -> None:
        _wake(self.published)
        _wake(self.progressed)


def _wake(event: asyncio.Event) -> None:
    event.set()
    event.clear()


class Downloads:
    """All downloads of this node; an async context. ``seeding`` offers their blobs to peers."""

    def __init__(
        self,
        cache: BlobCache,
        session: TorrentSession,
        metrics: Metrics,
        *,
        max_torrents: int,
        linger_s: float = LINGER_S,
    ) -> None:
        self.cache = cache
        self.metrics = metrics
        self.seeding = Seeding(cache, session, max_torrents=max_torrents)
        self.on_start: list[Callable[[Download], None]] = []
        """Called with each download at its start."""
        self._session = session
        self._linger_s = linger_s
        self._running: dict[Digest, Download] = {}
        self._tasks = TaskSet()
        cache.on_drop.append(self._withdraw)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()

    def running(self) -> dict[Digest, Download]:
        return dict(self._running)

    def get(self, digest: Digest) -> Download | None:
        return self._running.get(digest)

    def has(self, digest: Digest) -> bool:
        return digest in self.cache or digest in self._running

    def torrent_of(self, digest: Digest, index: int) -> SegmentTorrent | None:
        """The torrent of a segment that is here whole or in part, if it is offered to peers."""
        if (download := self._running.get(digest)) is not None:
            partial_segment = download.partial_segments.get(index)
            return partial_segment.torrent if partial_segment else download.seeded.get(index)
        torrents = self.seeding.offered(digest)
        return torrents[index] if index < len(torrents) else None

    async def ready(self, digest: Digest) -> None:
        """Look for the blob in containerd's content store, before permissions are checked."""
        if self.seeding.external_seeder is not None and not self.has(digest):
            await self.seeding.external_seeder.ready(digest)

    async def start(
        self,
        digest: Digest,
        source: Source,
        *,
        whole: bool,
        prefetch: bool = False,
        blob: BlobRef | None = None,
        credentials: Hashable = None,
        origins: Sequence[Origin] = (UNKNOWN,),
        untrusted: Source | None = None,
    ) -> Download | None:
        """The download of ``digest``; None if the blob is cached by now.

        A new one uses ``source``. A running one keeps it as a fallback for when its own
        ``credentials`` are refused. ``prefetch``: no client wants the blob yet. ``origins`` name
        the registry of ``source``. A download from another registry must end first, because this
        client may not read its bytes. ``untrusted`` replaces ``source`` in a new download.
        """
        while (download := self._running.get(digest)) is not None and (
            download.closing or download.origin not in origins
        ):
            await asyncio.wait([download.finished])
        if download is None:
            if digest in self.cache:
                return None
            download = Download(digest, self.cache, self._session, origins[0])
            download.blob, download.started_for = blob, credentials
            download.is_untrusted = untrusted is not None
            source = untrusted or source
            self._running[digest] = download
            for listener in self.on_start:
                listener(download)
            self._tasks.spawn(self._run(download), name=f"download-{digest[7:19]}")
        download.add_credentials((blob, credentials), source)
        if whole:
            download.request_all()
        elif not download.requested.done():
            download.request_ranges_only()
        if not prefetch:
            download.note_request()
        return download

    async def _run(self, download: Download) -> None:
        """Fill and commit a download. A verified blob is committed even if the node stops."""
        digest, started_at = download.digest, monotonic()
        try:
            try:
                await download.fill(self._linger_s)
            except asyncio.CancelledError:
                if not download.is_verified:
                    raise
            partial_blob = download.partial_blob
            if download.is_verified:
                await run_to_end(self._commit(download), name=f"commit-{digest[7:19]}")
                seconds, size = monotonic() - started_at, format_size(partial_blob.layout.size)
                self.metrics.blob_seconds.observe(seconds)
                log.debug("%s: %s from %s in %.1f s", digest, size, partial_blob.source, seconds)
            else:
                await download.close(Unavailable(f"{digest} was suspended"))
            download.finished.set_result(None)
        except EagleError as error:
            self.metrics.blob_failures.labels(type(error).__name__).inc()
            if isinstance(error, DigestMismatch) and download.has_begun:
                self.metrics.digest_mismatches.labels(download.partial_blob.source).inc()
            level = logging.INFO if isinstance(error, Denied | NoSpace) else logging.WARNING
            log.log(level, "fetching %s failed: %s", digest, error)
            await download.close(error)
            download.finished.set_exception(error)
        finally:
            try:
                if not download.finished.done():  # it was cancelled, or has hit a bug
                    await _abandon(download)
            finally:
                del self._running[digest]

    async def _commit(self, download: Download) -> None:
        torrents = [download.seeded[index] for index in sorted(download.seeded)]
        incomplete = [each for each in torrents if not each.layer]
        for first in range(0, len(incomplete), _COMPLETED_TOGETHER):
            some = incomplete[first : first + _COMPLETED_TOGETHER]
            for each in await asyncio.gather(*map(self.seeding.complete, some)):
                torrents[each.segment.index] = each
        await self.cache.commit(download.partial_blob, pack_torrents(torrents))
        if self.cache.has_own_copy(download.digest):
            self.seeding.add_committed(download.digest, torrents)

    def _withdraw(self, digest: Digest) -> None:
        """The cache is about to delete a blob's files."""
        if (download := self._running.get(digest)) is not None:
            for torrent in download.seeded.values():
                self._session.remove(torrent.info_hash)


async def _abandon(download: Download) -> None:
    error = Unavailable(f"the download of {download.digest} was cancelled")
    try:
        await download.close(error)
    finally:
        download.finished.set_exception(error)
