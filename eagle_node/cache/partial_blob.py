"""A blob that is being downloaded: which bytes are on disk, reserved and requested; its writers.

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
import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import filterfalse, islice, takewhile
from pathlib import Path

from msgspec import Struct

from eagle_node.cache.files import (
    BlobDirectory,
    SuspendedBlob,
    open_for_writing,
    write_at,
    write_errors,
)
from eagle_node.common.errors import DigestMismatch, EagleError
from eagle_node.common.layout import Layout, Segment, layout_of
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange, IntervalSet, joined
from eagle_node.common.tasks import run_in_thread

BLOCK = 16 << 10
"""Ranges are aligned to this size. Segments start at multiples of it.

It is BitTorrent's block (BEP 52) and the largest TLS record (RFC 8446 section 5.1).
"""
_RANGE_SHARE = 2
"""A request for less than the segment's length divided by this is fetched as a range."""
_RESERVE_STEP = 1 << 20
"""Space for a range is reserved in steps of this size, because its reader may leave early."""
_HASH_BATCH = 8
"""Segments that are hashed in one call of a thread, at most."""
_URGENT_SEGMENTS = 2
"""This many of each reader's next segments are urgent."""


class ReadRequest(Struct):
    """A reader's requested range and current offset."""

    wanted: ByteRange
    offset: int

    def is_small(self, segment: Segment) -> bool:
        """Whether only a range of ``segment`` is fetched. It does not depend on the offset."""
        return _bytes_in(segment, self.wanted) * _RANGE_SHARE < segment.length

    def blocks(self, segment: Segment) -> ByteRange:
        """The blocks of ``segment`` that contain the unread bytes."""
        return _aligned(max(self.offset, segment.start), self.wanted.stop, limit=segment.stop)


class PartialBlob:
    """State of one partial blob; used from the event loop only.

    It starts with the bytes of ``resumed``. ``make_space`` evicts for so many further bytes, or
    raises `NoSpace`.
    """

    def __init__(
        self, directory: BlobDirectory, resumed: SuspendedBlob, make_space: Callable[[int], None]
    ) -> None:
        self.directory = directory
        self.digest = directory.digest
        self.layout = layout_of(resumed.size)
        self.origin = resumed.origin
        """The origin of all of its bytes, also of those from peers; empty if unknown."""
        self.is_verified = False
        self.error: EagleError | None = None
        """Why it has failed. Both outcomes are final."""
        self.source: Source = "registry"
        self.accepts_ranges = True
        """Whether the source can send ranges. Otherwise whole segments are fetched."""
        self.is_resumable = True
        """Whether its segments are kept for a later download. Those of untrusted nodes are not."""
        self.received = 0

        self.have = set(resumed.segments)
        """The segments whose files are complete."""
        self.resumed = resumed.segments
        self.ranges = IntervalSet(resumed.ranges)
        """The bytes in range files. None of them belongs to a complete segment."""
        self.readable_pieces: dict[int, int] = {}
        """The bytes of each piece file that readers may get."""
        self.writing: set[int] = set()
        """Segments that have an open writer."""
        self.rewrites: Counter[int] = Counter()
        """How often readable bytes of each segment were discarded."""
        self._written: dict[int, int] = {}
        """The readable bytes of each incomplete segment file."""

        self._make_space = make_space
        self._reserved = set(resumed.segments)
        self._reserved_ranges = self.ranges.copy()

        self.all_requested = False
        self.requests: dict[object, ReadRequest] = {}
        self.readers = 0
        """Open readers, whether they wait for bytes or not."""
        self._changed = asyncio.Event()

    @property
    def is_downloading(self) -> bool:
        return not self.is_verified and self.error is None

    def notify(self) -> None:
        """Wake all callers of `wait_changed`."""
        self._changed.set()
        self._changed.clear()

    async def wait_changed(self) -> None:
        """Wait for the next change of any kind."""
        await self._changed.wait()

    # Requests

    @contextmanager
    def requesting(self, wanted: ByteRange) -> Iterator[ReadRequest]:
        """Request ``wanted`` during the block. The reader advances the request's offset."""
        key = object()
        self.requests[key] = ReadRequest(wanted, wanted.start)
        self.notify()
        try:
            yield self.requests[key]
        finally:
            del self.requests[key]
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

    def missing(self) -> list[int]:
        """The requested segments that are missing, the `urgent` ones first.

        Segments that are fetched as ranges are excluded.
        """
        with_ranges = self._fetched_as_ranges()
        order = self._requested(with_ranges, _URGENT_SEGMENTS) + self._requested(with_ranges)
        if self.all_requested:
            order += filterfalse(self.have.__contains__, range(len(self.layout.segments)))
        return list(dict.fromkeys(order))

    def urgent(self) -> list[int]:
        """The missing segments that readers need next."""
        return list(dict.fromkeys(self._requested(self._fetched_as_ranges(), _URGENT_SEGMENTS)))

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
            for segment in self._unread(request):
                if segment.index in with_ranges:
                    wanted = request.blocks(segment)
                    found.extend(here.gaps(wanted))
                    here.add(wanted)
        return found

    def wants_byte(self, offset: int) -> bool:
        """Whether a reader still waits for the block at ``offset``."""
        segment = self.layout.at(offset)
        wanted = (each.blocks(segment) for each in self.requests.values())
        return any(blocks.start <= offset < blocks.stop for blocks in wanted)

    def wants_more(self) -> bool:
        """Whether any requested bytes are missing."""
        return bool(self.missing() or self.missing_ranges())

    def _unread(self, request: ReadRequest) -> Sequence[Segment]:
        return self.layout.covering(request.offset, request.wanted.stop)

    def _fetched_as_ranges(self) -> set[int]:
        """The missing segments that have only small requests."""
        if self.all_requested or not self.accepts_ranges:
            return set()
        with_ranges: set[int] = set()
        entire: set[int] = set()
        for request in self.requests.values():
            for segment in self._unread(request):
                if segment.index not in self.have:
                    (with_ranges if request.is_small(segment) else entire).add(segment.index)
        return with_ranges - entire

    def _requested(self, excluded: Set[int], max_count: int | None = None) -> list[int]:
        """The first ``max_count`` missing segments of each request. They may repeat."""
        found: list[int] = []
        for request in self.requests.values():
            if unread := self._unread(request):
                indices = range(unread[0].index, unread[-1].index + 1)
                absent = filterfalse(self.have.__contains__, indices)
                found += islice(filterfalse(excluded.__contains__, absent), max_count)
        return found

    # Space

    @property
    def reserved_size(self) -> int:
        """Reserved bytes, written or not."""
        return self._length_of(self._reserved) + self._reserved_ranges.total

    @property
    def outstanding(self) -> int:
        """Bytes of reserved segments that are not complete yet."""
        return self._length_of(self._reserved - self.have)

    def reserve(self, indices: Iterable[int]) -> None:
        """Reserve space for segments before they are written. Raises `NoSpace`."""
        if wanted := set(indices) - self._reserved:
            self._make_space(self._length_of(wanted))
            self._reserved |= wanted

    def reserve_range(self, byte_range: ByteRange) -> None:
        """Reserve space for a range within one segment. Raises `NoSpace`."""
        needed = sum(gap.length for gap in self._reserved_ranges.gaps(byte_range))
        if needed and self.layout.at(byte_range.start).index not in self._reserved:
            self._make_space(needed)
            self._reserved_ranges.add(byte_range)

    def _length_of(self, indices: Iterable[int]) -> int:
        return sum(self.layout.segments[index].length for index in indices)

    # Bytes on disk

    @property
    def complete(self) -> bool:
        """Whether all segments are on disk. The digest may not be verified yet."""
        return len(self.have) == len(self.layout.segments)

    @property
    def have_bytes(self) -> int:
        """Bytes of the complete segments."""
        return self._length_of(self.have)

    @property
    def unfinished(self) -> int:
        """Bytes on disk that belong to incomplete segments."""
        return sum(self._written.values()) + self.ranges.total

    def resume_only(self, intact: frozenset[int]) -> None:
        """Resume only the ``intact`` segments. Call it before any reader opens."""
        self.resumed, self.have, self._reserved = intact, set(intact), set(intact)

    def bytes_written(self, index: int, count: int) -> None:
        """Make the first ``count`` bytes of segment ``index`` readable."""
        self._written[index] = count
        self.notify()

    def write_aborted(self, index: int) -> None:
        """Discard the bytes of an incomplete segment."""
        self.writing.discard(index)
        if self._written.pop(index, 0):
            self.rewrites[index] += 1

    def range_written(self, byte_range: ByteRange) -> None:
        """Make bytes in a range file readable."""
        if self.layout.at(byte_range.start).index not in self.have:
            self.ranges.add(byte_range)
            self.notify()

    def ranges_cover(self, index: int) -> bool:
        """Whether ranges cover a segment that is not being written."""
        return index not in self.writing and self.ranges.covers(self._range_of(index))

    def promote(self, index: int, file: Path) -> None:
        """Rename a range file or piece file that has its whole segment to the segment file."""
        byte_range, path = self._range_of(index), self.directory.segment(index)
        self._reserved_ranges.discard(byte_range)
        self.reserve([index])
        with write_errors(path):
            file.replace(path)
        self.ranges.discard(byte_range)
        self.bytes_written(index, byte_range.length)

    def segment_done(self, index: int) -> None:
        """Mark a segment as complete: it is readable, and survives a crash of the process."""
        if not self.is_downloading or index in self.have:
            return
        self.have.add(index)
        if self.is_resumable:
            self.directory.record_segment(index, is_complete=True)
        self.writing.discard(index)
        self.ranges.discard(self._range_of(index))
        self._reserved_ranges.discard(self._range_of(index))
        self._written.pop(index, None)
        self.readable_pieces.pop(index, None)
        self.directory.remove_partial_files(index)
        self.notify()

    def segment_lost(self, index: int) -> None:
        """Discard a complete segment that is unreadable, so that it is downloaded again."""
        if not self.is_downloading or index not in self.have:
            return
        self.directory.record_segment(index, is_complete=False)
        with suppress(OSError):
            self.directory.segment(index).unlink()
        self.have.discard(index)
        self.resumed -= {index}
        self.rewrites[index] += 1
        self.notify()

    def fail(self, error: EagleError) -> None:
        """No more bytes will come; readers get ``error``."""
        if self.is_downloading:
            self.error = error
        self.notify()

    async def verify(self) -> None:
        """Hash the blob as it becomes contiguous; ends when it is verified or has failed."""
        hashed, count = hashlib.sha256(), 0
        while count < len(self.layout.segments) and self.is_downloading:
            if ready := list(takewhile(self.have.__contains__, range(count, count + _HASH_BATCH))):
                await asyncio.to_thread(self.directory.hash_segments, ready, hashed)
                count += len(ready)
            else:
                await self.wait_changed()
        if (found := f"sha256:{hashed.hexdigest()}") != self.digest:
            why = f"asked for {self.digest} but the bytes are {found}; discarded"
            self.fail(DigestMismatch(why))
        elif self.is_downloading:
            self.is_verified = True
            self.notify()

    async def wait_readable(self, offset: int, stop: int) -> tuple[Path, int]:
        """Wait until ``offset`` is readable. Returns its file, and the end of the readable bytes.

        After a failure, bytes on disk stay readable, and missing ones raise the error.
        """
        segment = self.layout.at(offset)
        while True:
            file_of, end = self._locate(segment, offset)
            if self.all_requested and not self.is_verified:
                end = min(end, self.layout.size - 1)
            if end > offset and not isinstance(self.error, DigestMismatch):
                return file_of(segment.index), min(end, stop)
            if self.error is not None:
                raise self.error
            await self.wait_changed()

    def _locate(self, segment: Segment, offset: int) -> tuple[Callable[[int], Path], int]:
        """The kind of file that has ``offset``, and the end of its bytes (``offset`` if none)."""
        index = segment.index
        written = segment.length if index in self.have else self._written.get(index, 0)
        if offset < (end := segment.start + written):
            return self.directory.segment, end
        if offset < (end := segment.start + self.readable_pieces.get(index, 0)):
            return self.directory.piece_file, end
        return self.directory.range_file, min(self.ranges.end_of(offset), segment.stop)

    def _range_of(self, index: int) -> ByteRange:
        segment = self.layout.segments[index]
        return ByteRange(segment.start, segment.stop)

    def check(self) -> None:
        """Assert the invariants."""
        assert all(0 <= index < len(self.layout.segments) for index in self.have)
        assert self.have.isdisjoint([*self._written, *self.writing])
        for each in self.ranges:
            assert self.have.isdisjoint(
                s.index for s in self.layout.covering(each.start, each.stop)
            )


class SegmentWriter(AbstractContextManager["SegmentWriter"]):
    """Writes one segment from its start. Raises `NoSpace` or `Unavailable`.

    Bytes are readable as soon as they are written. Once the segment `is_whole`, and the file
    closed, the next call is `PartialBlob.segment_done`.
    """

    def __init__(self, partial_blob: PartialBlob, index: int) -> None:
        partial_blob.reserve([index])
        self._partial_blob = partial_blob
        self._segment = partial_blob.layout.segments[index]
        self._written = 0
        path = partial_blob.directory.segment(index)
        with write_errors(path):
            path.unlink(missing_ok=True)  # another writer may still have it open
        self._file = open_for_writing(path)
        partial_blob.writing.add(index)

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file. An incomplete segment is discarded."""
        self._file.close()
        if not self.is_whole:
            self._partial_blob.write_aborted(self._segment.index)

    @property
    def is_whole(self) -> bool:
        return self._written == self._segment.length

    async def write(self, data: bytes) -> bytes:
        """Append; returns what is beyond the segment's end."""
        count = min(len(data), self._segment.length - self._written)
        await run_in_thread(write_at, self._file, memoryview(data)[:count], self._written)
        self._written += count
        if not self.is_whole:
            self._partial_blob.bytes_written(self._segment.index, self._written)
        return data[count:]


class RangeWriter(AbstractContextManager["RangeWriter"]):
    """Writes one range into a segment's range file. Raises `NoSpace` or `Unavailable`."""

    def __init__(self, partial_blob: PartialBlob, byte_range: ByteRange) -> None:
        self._partial_blob = partial_blob
        self._segment = partial_blob.layout.at(byte_range.start)
        self._file = open_for_writing(partial_blob.directory.range_file(self._segment.index))
        self._reserved_to, self._stop = byte_range.start, byte_range.stop
        self.offset = byte_range.start
        """Where the next byte goes."""

    def __exit__(self, *_: object) -> None:
        self._file.close()

    @property
    def wanted(self) -> bool:
        """Whether a reader still waits for the next byte of the range.

        The last block is always read, so that the connection can be reused.
        """
        left = self._stop - self.offset
        return left > 0 and (left <= BLOCK or self._partial_blob.wants_byte(self.offset))

    async def write(self, data: bytes) -> None:
        """Append, ignoring bytes beyond the range."""
        data = data[: self._stop - self.offset]
        stop = self.offset + len(data)
        if stop > self._reserved_to:
            reserve_to = min(self._stop, max(stop, self.offset + _RESERVE_STEP))
            self._partial_blob.reserve_range(ByteRange(self.offset, reserve_to))
            self._reserved_to = reserve_to
        await run_in_thread(write_at, self._file, data, self.offset - self._segment.start)
        self._partial_blob.range_written(ByteRange(self.offset, stop))
        self.offset = stop


@contextmanager
def requesting(partial_blob: PartialBlob, indices: Iterable[int]) -> Iterator[None]:
    """Request the segments ``indices`` like a reader. Invalid indices are ignored.

    Even without indices this prevents suspension, so peers can continue to download the segments.
    """
    segments = partial_blob.layout.segments
    wanted = (segments[index] for index in indices if 0 <= index < len(segments))
    with ExitStack() as requests:
        for byte_range in joined(ByteRange(each.start, each.stop) for each in wanted):
            requests.enter_context(partial_blob.requesting(byte_range))
        partial_blob.readers += 1
        partial_blob.notify()
        try:
            yield
        finally:
            partial_blob.readers -= 1
            partial_blob.notify()


def ranges_to_fetch(layout: Layout, ranges: Sequence[ByteRange]) -> list[ByteRange]:
    """The range to fetch for each of the non-empty ``ranges``.

    Results are aligned to blocks, or to segments if at least half of a segment is requested in
    total. Any two results are equal or disjoint.
    """
    blocks = joined(_aligned(each.start, each.stop, limit=layout.size) for each in ranges)
    wanted: Counter[Segment] = Counter()
    for byte_range in blocks:
        for segment in layout.covering(byte_range.start, byte_range.stop):
            wanted[segment] += _bytes_in(segment, byte_range)
    whole = (each for each, length in wanted.items() if length * _RANGE_SHARE >= each.length)
    merged = joined([*blocks, *(ByteRange(each.start, each.stop) for each in whole)])
    starts = [byte_range.start for byte_range in merged]
    return [merged[bisect.bisect_right(starts, each.start) - 1] for each in ranges]


def _bytes_in(segment: Segment, byte_range: ByteRange) -> int:
    return min(segment.stop, byte_range.stop) - max(segment.start, byte_range.start)


def _aligned(start: int, stop: int, *, limit: int) -> ByteRange:
    """The blocks that contain these bytes, up to offset ``limit``."""
    return ByteRange(start - start % BLOCK, min(stop + -stop % BLOCK, limit))
