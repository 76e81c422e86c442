"""How a blob is cut into segments: a pure function of its size, the same on every node.

The layout is a wire constant (`LAYOUT_VERSION`): metainfo, tracker bitmaps and files on disk name
segments by number.

A seeder shares a segment only once it has all of it, so the largest one delays a cold wave: it is
about 1 % of the blob. The first segments are smaller, for the time to the first byte. So are the
last ones, for which clients wait after the seeder has finished.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, pairwise

from msgspec import Struct

LAYOUT_VERSION = 6
MAX_SIZE = 1 << 40
"""Maximum blob size in bytes. Sizes are untrusted input, and a layout's cost grows with them."""

_SEGMENTS = 96
"""Most segments are at most 1/N of the blob. Each costs about 2 ms of CPU on every node."""
_FULL_SIZES = (512 << 10, 64 << 20)
"""Bounds of their size in bytes."""
_MIN_SIZE = 256 << 10
"""Bytes of the first and last segments."""
_RAMP = 2
"""A segment is at most 1/N of the bytes before it, and of the bytes from its start on."""
_PIECES = 16
"""Target number of pieces per segment."""
_PIECE_SIZES = (16 << 10, 64 << 10)
"""Smallest and largest piece in bytes. A peer forwards only complete pieces, so small ones lower
the delay per hop. But each costs a 32-byte hash and a ``have`` message.
"""
_MAX_PIECES = 64
"""Larger segments get larger pieces to stay within this number."""


class Segment(Struct, frozen=True):
    """Bytes ``[start, stop)`` of a blob; ``index`` counts from 0."""

    index: int
    start: int
    stop: int

    @property
    def length(self) -> int:
        return self.stop - self.start

    @property
    def piece_length(self) -> int:
        """Bytes of a BitTorrent piece: a power of two, at least 16 KiB (BEP 52)."""
        return _piece_length(self.stop - self.start)


@lru_cache(maxsize=64)
def _piece_length(length: int) -> int:
    piece, largest = _PIECE_SIZES
    while (piece * _PIECES < length and piece < largest) or piece * _MAX_PIECES < length:
        piece *= 2
    return piece


@dataclass(frozen=True, slots=True)
class Layout:
    """The segments of a blob of ``size`` bytes, in order, without gaps."""

    size: int
    segments: tuple[Segment, ...]
    _starts: tuple[int, ...] = field(repr=False, compare=False)

    def at(self, offset: int) -> Segment:
        """The segment that holds byte ``offset`` (``0 <= offset < size``)."""
        return self.segments[bisect.bisect_right(self._starts, offset) - 1]

    def covering(self, start: int, stop: int) -> tuple[Segment, ...]:
        """The segments that hold bytes ``[start, stop)``."""
        if stop <= start:
            return ()
        return self.segments[self.at(start).index : self.at(stop - 1).index + 1]


@lru_cache(maxsize=256)
def layout_of(size: int) -> Layout:
    """The layout of a blob of ``size`` bytes; an empty blob has no segments.

    `ValueError` for a size that no blob has.
    """
    lengths = (length for length, count in segment_runs(size) for _ in range(count))
    offsets = tuple(accumulate(lengths, initial=0))
    segments = tuple(Segment(index, *span) for index, span in enumerate(pairwise(offsets)))
    return Layout(size, segments, offsets[:-1])


@lru_cache(maxsize=256)
def segment_count(size: int) -> int:
    """The number of segments of a blob, without the cost of its layout."""
    return sum(count for _, count in segment_runs(size))


def segment_runs(size: int) -> Iterator[tuple[int, int]]:
    """The layout as runs of equal segments, length and count: forty at most, for any size."""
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
