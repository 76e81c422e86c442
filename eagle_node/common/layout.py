"""How a blob is cut into segments: a pure function of its size, the same on every node.

The layout is a wire constant (`LAYOUT_VERSION`): metainfo, tracker bitmaps and files on disk name
segments by number. Segments start small (time to first byte; a seeder shares a segment only once it
has all of it, so the first one delays everybody), grow with what has passed (a 10 GiB blob has
some six hundred) and shrink towards the end, since the last segment is the tail that every hop
waits for.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, pairwise

from msgspec import Struct

LAYOUT_VERSION = 5
MAX_SIZE = 1 << 40
"""Maximum blob size in bytes. Sizes are untrusted input, and a layout's cost grows with them."""

_TYPICAL_SIZE = 512 << 10
"""Size of most segments of blobs up to 64 MiB. Twice the size is 1.5 to 2 % slower in swarms on 5
and 10 Mbit/s links, but 20 % faster between two nodes at 2.5 Gbit/s: a segment costs about 3 ms of
CPU.
"""
_MIN_SIZE = 256 << 10
"""Bytes of the first and last segments: each costs a connection per hop."""
_MAX_SEGMENT_SIZE = 64 << 20
_START_DIVISOR = 4
"""Up to `_TYPICAL_SIZE` bytes, a segment is at most 1/N of the bytes before it."""
_GROWTH_DIVISOR = 56
"""The same above `_TYPICAL_SIZE`. All peers wait for the largest segment: 1/64 of the blob."""
_TAIL_DIVISOR = 8
"""A segment is at most 1/N of the remaining bytes."""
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
        """Bytes in the segment."""
        return self.stop - self.start

    @property
    def piece_length(self) -> int:
        """Bytes of a BitTorrent piece: a power of two, at least 16 KiB (BEP 52)."""
        piece, largest = _PIECE_SIZES
        while (piece * _PIECES < self.length and piece < largest) or (
            piece * _MAX_PIECES < self.length
        ):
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
    """The layout as runs of equal segments, length and count: twenty at most, for any size."""
    if not 0 <= size <= MAX_SIZE:
        raise ValueError(f"no blob has {size} bytes")
    start = 0
    while left := size - start:
        length = min(left, _length_at(start, left))
        count = left // length - (_TAIL_DIVISOR - 1 if length > _MIN_SIZE else 0)
        doubles_at = 2 * length * (_START_DIVISOR if length < _TYPICAL_SIZE else _GROWTH_DIVISOR)
        if start < doubles_at:
            count = min(count, -((start - doubles_at) // length))
        yield length, count
        start += length * count


def _length_at(before: int, left: int) -> int:
    grown = max(_MIN_SIZE, min(_TYPICAL_SIZE, before // _START_DIVISOR), before // _GROWTH_DIVISOR)
    wanted = min(_MAX_SEGMENT_SIZE, grown, max(_MIN_SIZE, left // _TAIL_DIVISOR))
    return 1 << (wanted.bit_length() - 1)
