"""How a blob is cut into segments and pieces: a pure function of its size, the same on every node.

A **piece** is verified alone, and passed on at once. A **segment** is a run of pieces with one
root, which a seeder can send only when it has all of them. So the largest segment delays a cold
wave: it is about 1 % of the blob. The first segments are smaller, for the time to the first byte.
So are the last ones, for which clients wait after the seeder has finished.

The layout is part of the wire and of the cache's format.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate
from typing import overload

from msgspec import Struct

from eagle_node.common.ranges import ByteRange

MAX_SIZE = 1 << 40
"""Maximum blob size in bytes. Sizes are untrusted input."""

_SEGMENTS = 96
"""Most segments are at most 1/N of the blob. Without a stream, each costs a request."""
_FULL_SIZES = (512 << 10, 64 << 20)
"""Bounds of their size in bytes."""
_MIN_SIZE = 256 << 10
"""Bytes of the first and last segments."""
_RAMP = 2
"""A segment is at most 1/N of the bytes before it, and of the bytes from its start on."""
_PIECE_SIZES = ((16 << 20, 16 << 10), (256 << 20, 32 << 10), (4 << 30, 64 << 10))
"""Up to each size of a blob, that of its pieces. Small pieces lower the delay per hop."""
MAX_PIECE_SIZE = 256 << 10
"""That of larger blobs."""


class Segment(Struct, frozen=True):
    """Bytes ``[start, stop)`` of a blob; ``index`` counts from 0."""

    index: int
    start: int
    stop: int

    @property
    def length(self) -> int:
        """Bytes."""
        return self.stop - self.start

    @property
    def range(self) -> ByteRange:
        """Its bytes."""
        return ByteRange(self.start, self.stop)


class _Segments(Sequence[Segment]):
    """The segments of a blob, made on demand. So a stated size of a terabyte costs no memory."""

    def __init__(self, size: int) -> None:
        runs = list(segment_runs(size))
        self._lengths = [length for length, _ in runs]
        self._indexes = list(accumulate((count for _, count in runs), initial=0))
        """Where each run of equal segments begins, and where the last one ends."""
        self._starts = list(accumulate((length * count for length, count in runs), initial=0))

    def __len__(self) -> int:
        return self._indexes[-1]

    @overload
    def __getitem__(self, index: int) -> Segment: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[Segment, ...]: ...
    def __getitem__(self, index: int | slice) -> Segment | tuple[Segment, ...]:
        if isinstance(index, slice):
            return tuple(map(self.__getitem__, range(len(self))[index]))
        index = range(len(self))[index]
        run = bisect.bisect_right(self._indexes, index) - 1
        return self._in_run(run, index - self._indexes[run])

    def at(self, offset: int) -> Segment:
        """The segment that holds byte ``offset``; the last one beyond the end."""
        if offset >= self._starts[-1]:
            return self[-1]
        run = bisect.bisect_right(self._starts, offset) - 1
        return self._in_run(run, (offset - self._starts[run]) // self._lengths[run])

    def _in_run(self, run: int, number: int) -> Segment:
        start = self._starts[run] + number * self._lengths[run]
        return Segment(self._indexes[run] + number, start, start + self._lengths[run])


@dataclass(frozen=True, slots=True)
class Layout:
    """The segments of a blob of ``size`` bytes, in order, without gaps."""

    size: int
    segments: _Segments = field(repr=False, compare=False)
    piece_size: int
    """Bytes of each piece but the last: a power of two, at which all segments start."""

    def aligned(self, wanted: ByteRange) -> ByteRange:
        """The whole pieces that hold ``wanted``."""
        piece = self.piece_size
        stop = min(wanted.stop + -wanted.stop % piece, self.size)
        return ByteRange(wanted.start - wanted.start % piece, stop)

    def split(self, wanted: ByteRange) -> list[ByteRange]:
        """``wanted``, cut at the borders of segments."""
        segments = self.covering(wanted.start, wanted.stop)
        return [ByteRange(max(s.start, wanted.start), min(s.stop, wanted.stop)) for s in segments]

    def indexes_within(self, runs: Iterable[ByteRange]) -> Iterator[int]:
        """The indexes of the segments that lie wholly in one of ``runs``."""
        for run in runs:
            if run.length:
                first = self.at(run.start)
                last = self.at(run.stop - 1)
                start = first.index if first.start == run.start else first.index + 1
                stop = last.index + 1 if last.stop <= run.stop else last.index
                yield from range(start, stop)

    def is_run(self, run: ByteRange) -> bool:
        """Whether ``run`` is one or more whole pieces."""
        return 0 <= run.start < run.stop <= self.size and self.aligned(run) == run

    def is_span(self, run: ByteRange) -> bool:
        """Whether ``run`` is whole pieces of one segment. Only a span has a root."""
        return self.is_run(run) and run.stop <= self.at(run.start).stop

    def at(self, offset: int) -> Segment:
        """The segment that holds byte ``offset`` (``0 <= offset < size``)."""
        return self.segments.at(offset)

    def covering(self, start: int, stop: int) -> tuple[Segment, ...]:
        """The segments that hold bytes ``[start, stop)``."""
        if stop <= start:
            return ()
        return self.segments[self.at(start).index : self.at(stop - 1).index + 1]


@lru_cache(maxsize=256)
def piece_size_of(size: int) -> int:
    """`Layout.piece_size` for a blob of ``size`` bytes."""
    return next((piece for limit, piece in _PIECE_SIZES if size <= limit), MAX_PIECE_SIZE)


@lru_cache(maxsize=256)
def layout_of(size: int) -> Layout:
    """The layout of a blob of ``size`` bytes; an empty blob has no segments.

    `ValueError` for a size that no blob has.
    """
    return Layout(size, _Segments(size), piece_size_of(size))


@lru_cache(maxsize=256)
def segment_count(size: int) -> int:
    """The number of segments of a blob, without the cost of its layout."""
    return sum(count for _, count in segment_runs(size))


def segment_runs(size: int) -> Iterator[tuple[int, int]]:
    """The layout as runs of equal segments, length and count: forty at most, for any size.

    Raises `ValueError` for a size below 0 or above `MAX_SIZE`.
    """
    if not 0 <= size <= MAX_SIZE:
        raise ValueError(f"no blob has {size} bytes")
    smallest, largest = _FULL_SIZES
    full = _power_of_two(min(largest, max(smallest, size // _SEGMENTS)))
    start = 0
    while left := size - start:
        length = min(left, full, _power_of_two(max(_MIN_SIZE, min(start, left) // _RAMP)))
        count = left // full - (_RAMP - 1) if length == full else 1
        yield length, count
        start += length * count


def _power_of_two(at_most: int) -> int:
    return 1 << (at_most.bit_length() - 1)
