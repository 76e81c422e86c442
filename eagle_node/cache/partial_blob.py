"""A blob that is being downloaded: which bytes are on disk, and which are requested.

Segments arrive in any order, and readers wait for the bytes that they need. The digest is computed
as the blob grows. The last byte is readable only after the digest is verified, so a client never
receives a complete wrong body.

If only ranges are requested, the last byte is readable at once. The digest is never computed then,
and lazy pullers need the end of a layer for its index.

Segments of large blobs are large: 8 MiB in the middle of 1 GiB. So if a reader requests less than
half of a segment, only that range is fetched, aligned to `BLOCK`. Such ranges are stored in a range
file until they cover their segment. They are served to readers, but not seeded.
"""

from __future__ import annotations

import asyncio
import bisect
import enum
import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence, Set
from contextlib import contextmanager
from itertools import filterfalse, islice, takewhile
from pathlib import Path

from msgspec import Struct

from eagle_node.cache.files import BlobDirectory
from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable
from eagle_node.common.layout import Layout, Segment
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange, IntervalSet, joined
from eagle_node.common.values import UNKNOWN, Digest, Origin

BLOCK = 16 << 10
"""Ranges are aligned to this size within their segment.

It is BitTorrent's block (BEP 52) and the largest TLS record (RFC 8446 section 5.1).
"""
_RANGE_SHARE = 2
"""A request for less than the segment's length divided by this is fetched as a range."""


class ReadRequest(Struct):
    """A reader's requested range and current offset."""

    wanted: ByteRange
    offset: int

    @property
    def left(self) -> ByteRange:
        """The range that is not read yet."""
        return ByteRange(self.offset, self.wanted.stop)

    def of(self, segment: Segment) -> ByteRange:
        """The bytes of ``segment`` that were asked for, read or not."""
        start, stop = max(segment.start, self.wanted.start), min(segment.stop, self.wanted.stop)
        return ByteRange(start, max(start, stop))

    def is_small(self, segment: Segment) -> bool:
        """Whether only a range of ``segment`` is fetched for this request.

        It does not change while the reader proceeds.
        """
        return self.of(segment).length * _RANGE_SHARE < segment.length

    def blocks(self, segment: Segment) -> ByteRange:
        """The blocks of ``segment`` that contain the unread bytes."""
        wanted = self.of(segment)
        first = max(wanted.start, self.offset) - segment.start
        last = wanted.stop - segment.start
        start = segment.start + first // BLOCK * BLOCK
        stop = segment.start + -(-last // BLOCK) * BLOCK
        return ByteRange(start, min(stop, segment.stop))


def read_request(wanted: ByteRange) -> ReadRequest:
    """A request that starts at the beginning of ``wanted``."""
    return ReadRequest(wanted, wanted.start)


def ranges_to_fetch(layout: Layout, ranges: Sequence[ByteRange]) -> list[ByteRange]:
    """The range to fetch for each of the non-empty ``ranges``.

    Results are aligned to blocks, or to segments if at least half of a segment is requested in
    total. Any two results are equal or disjoint.
    """
    blocks = joined(
        ByteRange(each.start // BLOCK * BLOCK, min(layout.size, -(-each.stop // BLOCK) * BLOCK))
        for each in ranges
    )
    wanted: Counter[Segment] = Counter()
    for byte_range in blocks:
        for segment in layout.covering(byte_range.start, byte_range.stop):
            wanted[segment] += min(byte_range.stop, segment.stop) - max(
                byte_range.start, segment.start
            )
    whole = (
        ByteRange(segment.start, segment.stop)
        for segment, length in wanted.items()
        if length * _RANGE_SHARE >= segment.length
    )
    merged = joined([*blocks, *whole])
    starts = [byte_range.start for byte_range in merged]
    return [merged[bisect.bisect_right(starts, each.start) - 1] for each in ranges]


_WITHHELD_BYTES = 1
"""Bytes at the end of a blob that are readable only after the digest is verified."""
_HASH_CHUNK = 256 << 10
"""Bytes that are read and hashed at a time: they stay in a core's second-level cache."""
_HASH_BATCH = 8
"""Segments that are hashed in one call of a thread, at most."""
_URGENT_SEGMENTS = 2
"""This many of each reader's next segments are urgent."""


class Phase(enum.Enum):
    """The state of a partial blob. VERIFIED and FAILED are final."""

    DOWNLOADING = enum.auto()
    VERIFIED = enum.auto()
    FAILED = enum.auto()


class PartialBlob:
    """State of one partial blob; used from the event loop only.

    Invariants: ``have`` holds the segments whose files are complete; ``requests`` maps each
    live reader to what it waits for; ``ranges`` holds bytes of segments that are not in ``have``,
    none of segments that are; ``error`` is set exactly in phase FAILED.
    """

    def __init__(
        self,
        directory: BlobDirectory,
        layout: Layout,
        have: Iterable[int] = (),
        ranges: Iterable[ByteRange] = (),
        origin: Origin = UNKNOWN,
    ) -> None:
        self.directory = directory
        self.origin = origin
        """The origin of all of its bytes, also of those from peers; empty if unknown."""
        self.layout = layout
        self.have = set(have)
        self.resumed = frozenset(self.have)
        self.phase = Phase.DOWNLOADING
        self.error: EagleError | None = None
        self.source: Source = "registry"
        self.all_requested = False
        self.requests: dict[object, ReadRequest] = {}
        self.ranges = IntervalSet(ranges)
        """The bytes in range files."""
        self.readable_pieces: dict[int, int] = {}
        """The bytes of each piece file that readers may get."""
        self.reserved = set(have)
        """Segments with reserved space."""
        self.reserved_ranges = self.ranges.copy()
        """Ranges of other segments with reserved space."""
        self.accepts_ranges = True
        """Whether the source can send ranges. Otherwise whole segments are fetched."""
        self.writing: set[int] = set()
        """Segments that have an open writer."""
        self.readers = 0
        """Open readers, whether they wait for bytes or not."""
        self.received = 0
        self._written: dict[int, int] = {}
        self._rewrites: Counter[int] = Counter()
        self._changed = asyncio.Event()

    @property
    def digest(self) -> Digest:
        return self.directory.digest

    @property
    def complete(self) -> bool:
        """Whether all segments are on disk. The digest may not be verified yet."""
        return len(self.have) == len(self.layout.segments)

    @property
    def reserved_size(self) -> int:
        """Reserved bytes, written or not."""
        return self._length_of(self.reserved) + self.reserved_ranges.total

    @property
    def outstanding(self) -> int:
        """Bytes of reserved segments that are not complete yet."""
        return self._length_of(self.reserved - self.have)

    @property
    def unfinished(self) -> int:
        """Bytes on disk that belong to incomplete segments."""
        return sum(self._written.values()) + self.ranges.total

    def missing(self) -> list[int]:
        """The requested segments that are missing, most urgent first.

        The next segments of all readers come first. Segments that are fetched as ranges are
        excluded.
        """
        with_ranges = self._fetched_as_ranges()
        order = dict.fromkeys(self._urgent(with_ranges))
        for request in self.requests.values():
            order.update(dict.fromkeys(self._absent(request.left, with_ranges)))
        if self.all_requested:
            order.update(dict.fromkeys(self._absent(ByteRange(0, self.layout.size))))
        return list(order)

    def urgent(self) -> list[int]:
        """The missing segments that readers need next."""
        return self._urgent(self._fetched_as_ranges())

    def missing_ranges(self) -> list[ByteRange]:
        """The missing ranges of the segments that are fetched as ranges.

        They are disjoint and in request order. Each is within one segment.
        """
        with_ranges = self._fetched_as_ranges()
        if not with_ranges:
            return []
        here = self.ranges.copy()
        found: list[ByteRange] = []
        for request in self.requests.values():
            for segment in self.layout.covering(request.left.start, request.left.stop):
                if segment.index in with_ranges:
                    wanted = request.blocks(segment)
                    found.extend(here.gaps(wanted))
                    here.add(wanted)
        return found

    def wants_byte(self, offset: int) -> bool:
        """Whether a reader still waits for the block at ``offset``."""
        segment = self.layout.at(offset)
        return any(
            request.offset < segment.stop
            and request.blocks(segment).start <= offset < request.blocks(segment).stop
            for request in self.requests.values()
        )

    def wants_more(self) -> bool:
        """Whether any requested bytes are missing."""
        return bool(self.missing() or self.missing_ranges())

    def _length_of(self, indices: Iterable[int]) -> int:
        return sum(self.layout.segments[index].length for index in indices)

    def _fetched_as_ranges(self) -> set[int]:
        """The missing segments that have only small requests."""
        if self.all_requested or not self.accepts_ranges:
            return set()
        with_ranges: set[int] = set()
        entire: set[int] = set()
        for request in self.requests.values():
            for segment in self.layout.covering(request.left.start, request.left.stop):
                if segment.index not in self.have:
                    (with_ranges if request.is_small(segment) else entire).add(segment.index)
        return with_ranges - entire

    def _urgent(self, with_ranges: Set[int]) -> list[int]:
        order: dict[int, None] = {}
        for request in self.requests.values():
            order.update(
                dict.fromkeys(islice(self._absent(request.left, with_ranges), _URGENT_SEGMENTS))
            )
        return list(order)

    def bytes_written(self, index: int, count: int) -> None:
        """Make the first ``count`` bytes of segment ``index`` readable."""
        self._written[index] = count
        self.notify()

    def write_aborted(self, index: int) -> None:
        """Discard the bytes of an incomplete segment."""
        self.writing.discard(index)
        if self._written.pop(index, 0):
            self._rewrites[index] += 1

    def rewrites(self, index: int) -> int:
        """How often readable bytes of a segment were discarded."""
        return self._rewrites[index]

    def resume_only(self, intact: Iterable[int]) -> None:
        """Resume only the ``intact`` segments. Call it before any reader opens."""
        self.have.intersection_update(intact)
        self.reserved.intersection_update(intact)
        self.resumed = frozenset(self.have)

    def segment_lost(self, index: int) -> None:
        """Mark a complete segment as missing again."""
        self.have.discard(index)
        self.resumed -= {index}
        self._rewrites[index] += 1
        self.notify()

    def segment_done(self, index: int) -> None:
        """Segment ``index`` is whole."""
        segment = self.layout.segments[index]
        self.have.add(index)
        self.writing.discard(index)
        self.ranges.discard(ByteRange(segment.start, segment.stop))
        self._written.pop(index, None)
        self.readable_pieces.pop(index, None)
        self.notify()

    def range_written(self, byte_range: ByteRange) -> None:
        """Make bytes in a range file readable."""
        if self.layout.at(byte_range.start).index not in self.have:
            self.ranges.add(byte_range)
            self.notify()

    def ranges_cover(self, index: int) -> bool:
        """Whether ranges cover a segment that is neither complete nor being written."""
        segment = self.layout.segments[index]
        return (
            index not in self.have
            and index not in self.writing
            and self.ranges.covers(ByteRange(segment.start, segment.stop))
        )

    def segments_with_ranges(self) -> set[int]:
        """Segments that have a range file."""
        return {
            segment.index
            for byte_range in self.ranges
            for segment in self.layout.covering(byte_range.start, byte_range.stop)
        }

    def path_of(self, offset: int) -> Path:
        """The file that contains the readable byte ``offset``."""
        segment = self.layout.at(offset)
        if segment.index in self.have or offset < self._written_to(segment):
            return self.directory.segment(segment.index)
        if offset < self._pieces_to(segment):
            return self.directory.piece_file(segment.index)
        return self.directory.range_file(segment.index)

    def fail(self, error: EagleError) -> None:
        """No more bytes will come; readers get ``error``."""
        if self.phase is Phase.DOWNLOADING:
            self.phase = Phase.FAILED
            self.error = error
        self.notify()

    def request_all(self) -> None:
        """Request the whole blob. Its last byte is then readable only after verification."""
        if not self.all_requested:
            self.all_requested = True
            self.notify()

    def request_ranges_only(self) -> None:
        """Undo `request_all`, unless a reader is active."""
        if self.all_requested and not self.requests:
            self.all_requested = False
            self.notify()

    async def wait_changed(self) -> None:
        """Wait for the next change of any kind."""
        await self._changed.wait()

    async def wait_readable(self, offset: int, stop: int) -> ByteRange:
        """Wait until ``offset`` is readable. Returns a non-empty range within one file.

        After a failure, bytes on disk stay readable, and missing ones raise the error.
        """
        segment = self.layout.at(offset)
        while True:
            end = segment.stop
            if segment.index not in self.have:
                ends = self._written_to(segment), self._pieces_to(segment)
                end = next((each for each in ends if offset < each), self.ranges.end_of(offset))
                end = min(end, segment.stop)
            if self.all_requested and self.phase is not Phase.VERIFIED:
                end = min(end, self.layout.size - _WITHHELD_BYTES)
            end = min(end, stop)
            if end > offset and not isinstance(self.error, DigestMismatch):
                return ByteRange(offset, end)
            if self.error is not None:
                raise self.error
            await self.wait_changed()

    async def verify(self) -> None:
        """Hash the blob as it becomes contiguous; ends when it is VERIFIED or FAILED."""
        digest = hashlib.sha256()
        chunk = memoryview(bytearray(_HASH_CHUNK))
        hashed = 0
        while hashed < len(self.layout.segments) and self.phase is Phase.DOWNLOADING:
            if ready := list(
                takewhile(self.have.__contains__, range(hashed, hashed + _HASH_BATCH))
            ):
                await asyncio.to_thread(self._hash, ready, digest, chunk)
                hashed += len(ready)
            else:
                await self.wait_changed()
        found = f"sha256:{digest.hexdigest()}"
        if self.phase is not Phase.DOWNLOADING:
            return
        if found != self.digest:
            self.fail(
                DigestMismatch(f"asked for {self.digest} but the bytes are {found}; discarded")
            )
            return
        self.phase = Phase.VERIFIED
        self.notify()

    def check(self) -> None:
        """Assert the invariants."""
        assert (self.phase is Phase.FAILED) == (self.error is not None)
        assert not self.have & self._written.keys()
        assert all(0 <= index < len(self.layout.segments) for index in self.have)
        assert not self.have & self.writing
        for byte_range in self.ranges:
            assert not self.have & {
                each.index for each in self.layout.covering(byte_range.start, byte_range.stop)
            }

    def _absent(self, wanted: ByteRange, with_ranges: Set[int] = frozenset()) -> Iterator[int]:
        segments = self.layout.covering(wanted.start, wanted.stop)
        indices = range(segments[0].index, segments[-1].index + 1) if segments else ()
        return filterfalse(with_ranges.__contains__, filterfalse(self.have.__contains__, indices))

    def _written_to(self, segment: Segment) -> int:
        return segment.start + self._written.get(segment.index, 0)

    def _pieces_to(self, segment: Segment) -> int:
        return segment.start + self.readable_pieces.get(segment.index, 0)

    def _hash(self, indices: Sequence[int], digest: hashlib._Hash, chunk: memoryview) -> None:
        try:
            for index in indices:
                with self.directory.segment(index).open("rb", buffering=0) as file:
                    while count := file.readinto(chunk):
                        digest.update(chunk[:count])
        except OSError as error:
            raise Unavailable(f"cannot read back {self.directory.path}: {error}") from error

    def notify(self) -> None:
        """Wake all callers of `wait_changed`."""
        self._changed.set()
        self._changed.clear()


@contextmanager
def requesting(partial_blob: PartialBlob, indices: Iterable[int]) -> Iterator[None]:
    """Request the segments ``indices`` like a reader. Invalid indices are ignored.

    Even without indices this prevents suspension, so peers can continue to download the segments.
    """
    wanted = {
        object(): read_request(byte_range)
        for byte_range in segment_ranges(partial_blob.layout, indices)
    }
    partial_blob.readers += 1
    partial_blob.requests.update(wanted)
    partial_blob.notify()
    try:
        yield
    finally:
        partial_blob.readers -= 1
        for key in wanted:
            del partial_blob.requests[key]
        partial_blob.notify()


def segment_ranges(layout: Layout, indices: Iterable[int]) -> list[ByteRange]:
    """The byte ranges of segments; adjacent ones are merged."""
    found: list[ByteRange] = []
    for index in sorted(set(indices)):
        if not 0 <= index < len(layout.segments):
            continue
        segment = layout.segments[index]
        if found and found[-1].stop == segment.start:
            found[-1] = ByteRange(found[-1].start, segment.stop)
        else:
            found.append(ByteRange(segment.start, segment.stop))
    return found
