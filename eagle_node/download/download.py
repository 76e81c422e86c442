"""One blob's download: its partial blob, its torrents and its source."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import replace
from typing import Any

from msgspec import Struct

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import PartialBlob, RangeWriter, SegmentWriter
from eagle_node.common.errors import DigestMismatch, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic, run_to_end
from eagle_node.common.values import UNKNOWN, Digest, InfoHash, Origin
from eagle_node.torrent.metainfo import SegmentTorrent, make_torrent
from eagle_node.torrent.session import TorrentSession

log = logging.getLogger(__name__)

INLINE_LIMIT = 128 << 10
"""Blobs up to this many bytes come in the seeder's answer, which saves a plan and a connection."""

_MAX_SOURCES = 8
"""Credentials that a download remembers. Clients renew their tokens every few minutes."""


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
    """One blob's download. ``opened`` resolves once its size is known and space is reserved."""

    def __init__(
        self, digest: Digest, cache: BlobCache, session: TorrentSession, origin: Origin = UNKNOWN
    ) -> None:
        self.digest = digest
        self.origin = origin
        """The registry that its bytes come from, directly or through other nodes."""
        self._cache = cache
        self._session = session
        self._partial_blob: PartialBlob | None = None
        self._whole = False
        self.closing = False
        """It is ending. A new download may start once it has finished."""
        self.seeded: dict[int, SegmentTorrent] = {}
        """The torrents of the complete segments."""
        self.announced: dict[int, SegmentTorrent] = {}
        """The torrents that a seeder has announced."""
        self.downloading: dict[InfoHash, int] = {}
        """The indices of the segments that peers are sending, by info-hash."""
        self.partial_segments: dict[int, PartialSegment] = {}
        self._progressed = asyncio.Event()
        self.opened: asyncio.Future[PartialBlob] = asyncio.get_running_loop().create_future()
        self.opened.add_done_callback(_retrieved)
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.finished.add_done_callback(_retrieved)
        self.finished.add_done_callback(lambda _: self.publish())
        self.requested: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done once somebody wants the blob; until then it is prefetched."""
        self.authorized_at = math.inf
        """When (`monotonic`) an origin allowed the blob to the client that started this."""
        self._sources: OrderedDict[Hashable, Source] = OrderedDict()
        """Sources by their credentials: the one in use, then the fallbacks."""
        self.started_for: Hashable = None
        """The credentials of the client that started it."""
        self._published: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._beginning = asyncio.Lock()

    async def wait_opened(self) -> PartialBlob:
        """The result of ``opened``. Cancelling one caller does not affect the others."""
        return await asyncio.shield(self.opened)

    async def wait_finished(self) -> None:
        await asyncio.shield(self.finished)

    @property
    def partial_blob(self) -> PartialBlob:
        assert self._partial_blob is not None, "begin() comes first"
        return self._partial_blob

    @property
    def authorization_age_s(self) -> float:
        """Seconds since an origin allowed the blob to the client that started this; once opened."""
        return monotonic() - self.authorized_at

    def set_authorized(self, age_s: float) -> None:
        """Record a permission that the registry gave ``age_s`` ago."""
        if not self.opened.done():
            self.authorized_at = min(self.authorized_at, monotonic() - age_s)

    @property
    def has_torrents(self) -> bool:
        """Whether the blob is large enough to travel in segments; only after `begin`."""
        return self.partial_blob.layout.size > INLINE_LIMIT

    @property
    def has_begun(self) -> bool:
        """Whether it has opened: the size is known, and room has been found."""
        opened = self.opened
        return opened.done() and not opened.cancelled() and opened.exception() is None

    @property
    def has_partial_blob(self) -> bool:
        """Whether there is a partial blob, with or without reserved space."""
        return self._partial_blob is not None

    @property
    def needs_only_some_segments(self) -> bool:
        """Whether only some segments are needed: they are resumed, or ranges are requested."""
        return not self._whole or (self._cache.resumable(self.digest, self.origin) is not None)

    def add_announced(self, torrent: SegmentTorrent) -> None:
        """A seeder has announced a segment. `DigestMismatch` if other pieces of it are here."""
        if (partial := self.partial_segments.get(torrent.segment.index)) is not None:
            partial.require_same(torrent)
        self.announced.setdefault(torrent.segment.index, torrent)
        self.publish()

    def published(self) -> asyncio.Future[Any]:
        """Done at the next change of ``announced``, or when the download ends."""
        if self._published.done():
            self._published = asyncio.get_running_loop().create_future()
        return self._published

    def publish(self) -> None:
        if not self._published.done():
            self._published.set_result(None)
        self._wake_uploads()

    async def wait_progress(self) -> None:
        """Wait for the next verified pieces, or for `publish`."""
        await self._progressed.wait()

    def _wake_uploads(self) -> None:
        self._progressed.set()
        self._progressed.clear()

    def verified_bytes(self, index: int) -> int:
        """Bytes from the start of a segment that other nodes may get."""
        if (torrent := self.seeded.get(index)) is not None:
            return torrent.segment.length
        return self.partial_segments[index].verified if index in self.partial_segments else 0

    def pieces_verified(self, torrent: SegmentTorrent, count: int) -> None:
        """The first ``count`` bytes of a segment are in its piece file."""
        partial = self.partial_segments.setdefault(torrent.segment.index, PartialSegment(torrent))
        partial.verified = count
        self._wake_uploads()

    def make_pieces_readable(self, index: int) -> None:
        """Let clients read the verified pieces of a segment."""
        partial, readable = self.partial_segments.get(index), self.partial_blob.readable_pieces
        if partial is not None and readable.get(index) != partial.verified:
            readable[index] = partial.verified
            self.partial_blob.notify()

    def discard_pieces(self) -> None:
        """Drop the pieces of unfinished segments: a later download may get other hashes."""
        self.partial_segments.clear()
        self.partial_blob.readable_pieces.clear()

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

    @property
    def source(self) -> Source:
        return next(iter(self._sources.values()))

    def add_credentials(self, credentials: Hashable, source: Source) -> None:
        """Add a source with other credentials as a fallback."""
        if credentials in self._sources:
            return
        self._sources[credentials] = source
        if len(self._sources) > _MAX_SOURCES:
            del self._sources[list(self._sources)[1]]

    def use_next_credentials(self) -> bool:
        """Switch to the latest other credentials after a refusal; whether there are any.

        Before the download has opened, the refusal goes to the client instead.
        """
        if not self.opened.done() or len(self._sources) < 2:
            return False
        self._sources.popitem(last=False)
        self._sources.move_to_end(next(reversed(self._sources)), last=False)
        return True

    def note_request(self) -> None:
        """Somebody wants the blob now."""
        if not self.requested.done():
            self.requested.set_result(None)

    def request_all(self) -> None:
        """Ask for all segments, not only for those that readers wait for."""
        self._whole = True
        if self._partial_blob is not None:
            self._partial_blob.request_all()

    def request_ranges_only(self) -> None:
        """Limit a prefetch to the ranges that its first client reads."""
        self._whole = False
        if self._partial_blob is not None:
            self._partial_blob.request_ranges_only()

    async def begin(self, size: int) -> PartialBlob:
        """Set the blob's size, and reserve space. It may be repeated with the same size.

        After a cancellation or `NoSpace`, the next call tries again.
        """
        async with self._beginning:
            if self._partial_blob is None:
                self._partial_blob = await self._cache.begin(self.digest, size, self.origin)
            partial_blob = self._partial_blob
            if partial_blob.layout.size != size:
                raise Unavailable(
                    f"sources disagree on the size of {self.digest}: {partial_blob.layout.size} "
                    "and "
                    f"{size}"
                )
            if not self.opened.done():
                if self._whole:
                    partial_blob.request_all()
                    partial_blob.reserve(range(len(partial_blob.layout.segments)))
                self.set_authorized(0.0)
                self.opened.set_result(partial_blob)
        return partial_blob

    async def offer_resumed(self) -> None:
        """Hash and offer the resumed segments. Unreadable ones are downloaded again.

        Readers do not wait for this.
        """
        for index in sorted(self.partial_blob.resumed - self.seeded.keys()):
            try:
                await self._hash_and_offer(index)
            except Unavailable as error:
                log.warning("%s is fetched again in part: %s", self.digest, error)
                await self._cache.segment_lost(self.partial_blob, index)

    def reserve(self, *indices: int) -> None:
        self.partial_blob.reserve(indices)

    async def segment_written(self, index: int) -> None:
        """Hash a complete segment, then as `segment_verified`. Finishes when cancelled."""
        await run_to_end(self._written(index), name=f"segment-{self.digest[7:19]}.{index:04d}")

    def segment_verified(self, torrent: SegmentTorrent) -> None:
        """Offer a complete segment to peers and readers."""
        self._offer(torrent)
        self._cache.segment_done(self.partial_blob, torrent.segment.index)

    def write_segment(self, index: int) -> SegmentWriter:
        """A writer of one segment; `segment_written` follows."""
        return SegmentWriter(self.partial_blob, index)

    def write_range(self, run: ByteRange) -> RangeWriter:
        """A writer of bytes of one segment; `range_written` follows."""
        return RangeWriter(self.partial_blob, run)

    async def range_written(self, run: ByteRange) -> None:
        """A range is on disk. If it completes its segment, the segment is offered."""
        index = self.partial_blob.layout.at(run.start).index
        if self.partial_blob.ranges_cover(index):
            self.partial_blob.writing.add(index)
            ranges = self.partial_blob.directory.range_file(index)
            self.partial_blob.promote(index, ranges)
            await self.segment_written(index)

    async def _written(self, index: int) -> None:
        try:
            await self._hash_and_offer(index)
        except BaseException:
            self.partial_blob.write_aborted(index)
            raise
        self._cache.segment_done(self.partial_blob, index)

    async def _hash_and_offer(self, index: int) -> None:
        if self.has_torrents:
            torrent = await asyncio.to_thread(
                make_torrent,
                self.partial_blob.directory,
                self.partial_blob.layout.segments[index],
                root_certificate=self._session.root_certificate,
            )
            self._offer(torrent)

    def _offer(self, torrent: SegmentTorrent) -> None:
        index = torrent.segment.index
        partial = self.partial_segments.pop(index, None)
        if partial is not None and index in self.partial_blob.readable_pieces:
            partial.require_same(torrent)
        self._session.seed(torrent, self.partial_blob.directory.path)
        self.seeded[index] = torrent
        self.publish()


Source = Callable[[Download], Awaitable[None]]
"""Fills a download: calls `begin`, then `segment_written` for each segment that is missing, and
`range_written` for each missing range.

Returns when nothing that is wanted is missing, raises an `EagleError` when it cannot go on.
"""


def _retrieved(future: asyncio.Future[Any]) -> None:
    """Mark an exception as seen: waiters get it, and there may be none."""
    if not future.cancelled():
        future.exception()
