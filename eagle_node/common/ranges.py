"""Byte ranges of HTTP requests (RFC 9110 section 14), and sets of bytes of a blob."""

from __future__ import annotations

import bisect
import re
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

_UNIT = re.compile(r"bytes[ \t]*=(.*)\Z", re.IGNORECASE)
_RANGE = re.compile(r"([0-9]*)[ \t]*-[ \t]*([0-9]*)\Z")
MAX_RANGES = 256
"""Ranges that one request may name. Each costs a part's header of about 120 bytes and a seek;
lazy pullers that are refused ask for one range at a time."""


class Unsatisfiable(Exception):
    """Ranges that hold no byte of the representation: 416."""


class TooManyRanges(Exception):
    """More ranges than `MAX_RANGES` in one request (RFC 9110 17.15 warns of such)."""


class ByteRange(Struct, frozen=True):
    """Half-open interval ``[start, stop)`` of bytes, never empty unless the whole blob is."""

    start: int
    stop: int

    @property
    def length(self) -> int:
        """Number of bytes."""
        return self.stop - self.start


def resolve_ranges(header: str | None, size: int) -> tuple[ByteRange, ...] | None:
    """The ranges that a ``Range`` header requests from ``size`` bytes; None means a full 200.

    The order of the request is kept, because podman requires it. Only overlapping ranges are merged
    (RFC 9110 15.3.7.2). A range is truncated at the end of the blob. Ranges beyond the end and
    reversed ones are skipped; if none remains, `Unsatisfiable` is raised. A malformed header is
    ignored (14.2), and so is any header for an empty blob.
    """
    match = _UNIT.match(header.strip(" \t")) if header and size else None
    if match is None:
        return None
    # Empty members of a list are passed over (RFC 9110 5.6.1.2).
    members = [member for each in match[1].split(",") if (member := each.strip(" \t"))]
    if len(members) > MAX_RANGES:
        raise TooManyRanges
    wanted: list[ByteRange] = []
    for member in members:
        if (match := _RANGE.match(member)) is None or match.groups() == ("", ""):
            return None
        first, last = map(_number, match.groups())
        start = first if match[1] else max(0, size - last)
        stop = min(last + 1, size) if match[1] and match[2] else size
        if start < stop:
            wanted.append(ByteRange(start, stop))
    if members and not wanted:
        raise Unsatisfiable
    return _merge_overlapping(wanted) or None


def content_range(part: ByteRange, size: int) -> str:
    """The ``Content-Range`` of a part of ``size`` bytes in all (RFC 9110 section 14.4)."""
    return f"bytes {part.start}-{part.stop - 1}/{size}"


def resolve_range(header: str | None, size: int) -> ByteRange | None:
    """`resolve_ranges` for a server that ignores a list of ranges, as it may (RFC 9110 14.2)."""
    try:
        wanted = resolve_ranges(header, size)
    except TooManyRanges:
        return None
    return wanted[0] if wanted is not None and len(wanted) == 1 else None


def joined(ranges: Iterable[ByteRange]) -> tuple[ByteRange, ...]:
    """Sort the ranges and merge those that overlap or touch."""
    found: list[ByteRange] = []
    for each in sorted(ranges, key=lambda each: each.start):
        if found and each.start <= found[-1].stop:
            found[-1] = ByteRange(found[-1].start, max(found[-1].stop, each.stop))
        else:
            found.append(each)
    return tuple(found)


def _merge_overlapping(ranges: Sequence[ByteRange]) -> tuple[ByteRange, ...]:
    """Merge overlapping ranges, each at the position of its first member."""
    found: list[tuple[int, ByteRange]] = []
    for position, each in sorted(enumerate(ranges), key=lambda each: each[1].start):
        if found and each.start < found[-1][1].stop:
            first, run = found[-1]
            found[-1] = min(first, position), ByteRange(run.start, max(run.stop, each.stop))
        else:
            found.append((position, each))
    return tuple(each for _, each in sorted(found, key=lambda each: each[0]))


def _number(digits: str) -> int:
    """The value of ``digits``, of which 20 count: no blob is that large."""
    return int(digits.lstrip("0")[:20] or "0")


class IntervalSet:
    """A set of byte offsets, stored as sorted, non-empty runs that do not touch."""

    __slots__ = ("_starts", "_stops")

    def __init__(self, runs: Iterable[ByteRange] = ()) -> None:
        self._starts: list[int] = []
        self._stops: list[int] = []
        for run in runs:
            self.add(run)

    def __iter__(self) -> Iterator[ByteRange]:
        return map(ByteRange, self._starts, self._stops)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def copy(self) -> IntervalSet:
        """An equal set that later changes of this one do not affect."""
        made = IntervalSet()
        made._starts = self._starts.copy()
        made._stops = self._stops.copy()
        return made

    @property
    def total(self) -> int:
        """The number of bytes in the set."""
        return sum(self._stops) - sum(self._starts)

    def add(self, run: ByteRange) -> None:
        """Add a range, merging it with runs that it overlaps or touches."""
        if run.stop <= run.start:
            return
        if self._stops and self._stops[-1] == run.start:  # as for each batch of a download
            self._stops[-1] = run.stop
            return
        first = bisect.bisect_left(self._stops, run.start)
        last = bisect.bisect_right(self._starts, run.stop)
        start, stop = run.start, run.stop
        if first < last:
            start, stop = min(start, self._starts[first]), max(stop, self._stops[last - 1])
        self._starts[first:last] = [start]
        self._stops[first:last] = [stop]

    def discard(self, run: ByteRange) -> None:
        """Remove a range."""
        if run.stop <= run.start:
            return
        first = bisect.bisect_right(self._stops, run.start)
        last = bisect.bisect_left(self._starts, run.stop)
        if first == last:
            return
        start = self._starts[first]
        stop = self._stops[last - 1]
        del self._starts[first:last]
        del self._stops[first:last]
        if start < run.start:
            self.add(ByteRange(start, run.start))
        if run.stop < stop:
            self.add(ByteRange(run.stop, stop))

    def end_of(self, offset: int) -> int:
        """Where the run that holds ``offset`` ends; ``offset`` itself when none does."""
        at = bisect.bisect_right(self._starts, offset) - 1
        return max(offset, self._stops[at]) if at >= 0 else offset

    def covers(self, run: ByteRange) -> bool:
        """Whether all of ``run`` is in the set."""
        return self.end_of(run.start) >= run.stop

    def within(self, run: ByteRange) -> list[ByteRange]:
        """The parts of ``run`` that are in the set, in order."""
        if run.stop <= run.start:
            return []
        first = bisect.bisect_right(self._stops, run.start)
        last = bisect.bisect_left(self._starts, run.stop)
        return [
            ByteRange(max(self._starts[at], run.start), min(self._stops[at], run.stop))
            for at in range(first, last)
        ]

    def gaps(self, run: ByteRange) -> Iterator[ByteRange]:
        """The parts of ``run`` that are not in the set, in order."""
        offset = run.start
        while (offset := self.end_of(offset)) < run.stop:
            after = bisect.bisect_left(self._starts, offset)
            stop = min(run.stop, self._starts[after]) if after < len(self._starts) else run.stop
            yield ByteRange(offset, stop)
            offset = stop
