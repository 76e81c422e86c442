"""Which bytes of one open blob are wanted, and which have space. It does no I/O.

Readers have **cursors**, which say what is wanted. The **window** is the space of the blob. Mostly
it grows to the blob's size. If it stays smaller, sources keep a little ahead of the cursors, and
the pieces behind them are punched out of the file.

Readers of a sliding window may be far apart, but a fetch from other nodes has one position. That of
the whole blob serves the rearmost reader, so it catches up and shares the rest. If it is **slow**,
it would hold up the others: it then gets ranges for what it lacks behind the digest.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Self

from eagle_node.cache.pieces import Pieces
from eagle_node.common.ranges import ByteRange, IntervalSet
from eagle_node.common.values import BoundedDict

MIN_WINDOW = 2 << 20
"""Bytes of the smallest window."""
MAX_SENDFILE = 4 << 20
"""Bytes that a cursor gives to ``sendfile`` at a time."""
MIN_SENDFILE_WINDOW = 4 * MAX_SENDFILE
"""Bytes of the smallest window of a file from which ``sendfile`` has read."""
_FOLIO = 2 << 20
"""Bytes of the largest unit of the page cache. A socket refers to the pages that ``sendfile`` has
given it, and a hole in a part of such a unit is filled with zeros, also for that socket."""
_MAX_UNDIGESTED = 256 << 20
"""A window gives no space to other blobs if it would have to hash more bytes first."""
_STEPS = 16
"""The read-ahead of a cursor is refilled in about so many steps. Each costs a claim and a hole."""
_MAX_CHILDREN = 64
_MAX_GROWTH = 256 << 20
"""Bytes that a window takes at most before they arrive."""


class Reading(enum.Enum):
    """What a cursor is for."""

    CLIENT = enum.auto()
    """A client of this node reads. Its bytes are fetched."""
    FETCH = enum.auto()
    """Another node waits for the bytes, so they are fetched. In a window, uploads advance it."""
    PREFETCH = enum.auto()
    """A client will read the bytes after others. They are fetched after those that are awaited."""
    UPLOAD = enum.auto()
    """A peer reads. It gets what is here or on its way, and causes no fetch."""


class Cursor:
    """A reader's position in its range; a context manager. `Window.cursor` makes it."""

    def __init__(
        self,
        window: Window,
        kind: Reading,
        wanted: ByteRange,
        *,
        is_whole: bool,
        wants_roots: bool = False,
    ) -> None:
        self._window = window
        self.kind = kind
        self.is_fetched = kind is not Reading.UPLOAD
        """Whether its missing bytes are fetched."""
        self.offset = wanted.start
        self.stop = wanted.stop
        self.is_whole = is_whole
        """Whether it wants the whole blob. A client then gets the last byte once it is verified."""
        self.is_open = True
        self.sendfile_stop = wanted.start
        """The end of the bytes that ``sendfile`` may be reading for it."""
        self.is_slow = False
        """Whether it has left its read-ahead unread, far behind another reader."""
        self.wants_roots = wants_roots
        """Whether a task waits for the root of each of its segments."""
        self.branches: list[Cursor] = []
        """One for each of its callers that has skipped ahead."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End one use of it."""
        self._window.close_cursor(self)

    @property
    def unread(self) -> ByteRange:
        """The bytes from its position on."""
        return ByteRange(self.offset, self.stop)

    def is_like(self, other: Cursor) -> bool:
        """Whether both want the same bytes from now on, and in the same way."""
        return (
            self.offset == other.offset
            and self.stop == other.stop
            and self.kind is other.kind
            and self.is_whole == other.is_whole
            and self.wants_roots == other.wants_roots
        )


class Window:
    """The cursors and the space of the blob that has ``pieces``. Any thread may use it.

    It has ``allotted`` bytes of the cache, and may get up to ``max_bytes``. It calls ``on_change``
    when other bytes are wanted, or may be fetched.
    """

    def __init__(
        self, pieces: Pieces, *, allotted: int, max_bytes: int, on_change: Callable[[], None]
    ) -> None:
        self._pieces = pieces
        self._lock = pieces.lock
        self._layout = pieces.layout
        self._size = pieces.layout.size
        self._on_change = on_change
        self._cursors = Counter[Cursor]()
        """The open ones, oldest first, and how many callers have each."""
        self._downloads = 0
        self._is_all_wanted = False
        self._allotted = allotted
        self._max_bytes = max_bytes
        self._uploaded = IntervalSet()
        self.has_uploaded_end = False
        """Whether a peer has been sent the blob's last byte."""
        self._children = BoundedDict[Hashable, int](_MAX_CHILDREN)
        """Where each child's next request will begin."""
        self._sendfile_stop = 0
        """Sockets may refer to the pages before this offset."""

    # Cursors

    def cursor(
        self, kind: Reading, wanted: ByteRange, *, is_whole: bool = False, wants_roots: bool = False
    ) -> Cursor:
        """A cursor at the start of ``wanted``. Each caller closes it once.

        Callers that fetch the same bytes share one, so the hosts of a wave count as one reader.
        """
        cursor = Cursor(self, kind, wanted, is_whole=is_whole, wants_roots=wants_roots)
        with self._lock:
            if kind is Reading.FETCH:
                cursor = self._shared(cursor)
            wants_all = is_whole and not self._pieces.is_verified
            is_change = cursor not in self._cursors or (wants_all and not self._is_all_wanted)
            self._cursors[cursor] += 1
            self._is_all_wanted |= wants_all
            self._follow_uploads()
        if is_change and (cursor.is_fetched or self.is_sliding):
            self._on_change()
        return cursor

    def close_cursor(self, cursor: Cursor) -> None:
        """End one use of a cursor. After the last one, a read that waits for it returns."""
        with self._lock:
            assert cursor.is_open
            is_change = self._cursors[cursor] == 1 or bool(cursor.branches)
            self._release(cursor)
            if not is_change:
                return
            self._follow_uploads()
            self._pieces.wake()
        if cursor.is_fetched or self.is_sliding:
            self._on_change()

    def _release(self, cursor: Cursor) -> None:
        """A branch without an upload may be that of the caller that leaves, so it ends too."""
        self._cursors[cursor] -= 1
        for branch in cursor.branches.copy():
            if len(cursor.branches) >= self._cursors[cursor] or not self._has_upload(branch):
                cursor.branches.remove(branch)
                self._release(branch)
        if not self._cursors[cursor]:
            del self._cursors[cursor]
            cursor.is_open = False

    def _has_upload(self, branch: Cursor) -> bool:
        uploads = (each for each in self._cursors if each.kind is Reading.UPLOAD)
        return any(each.offset <= branch.offset <= each.stop for each in uploads)

    def _shared(self, new: Cursor) -> Cursor:
        """The open cursor that would move just as the ``new`` one of a fetch, or else that one."""
        for run in self._pieces.missing(new.unread):  # they may be lost during their upload
            self._uploaded.discard(run)
        if self.is_sliding:
            self._pass_uploaded(new)
        return next((each for each in self._cursors if each.is_like(new)), new)

    def advance(self, cursor: Cursor, count: int) -> None:
        """Move ``cursor`` over bytes that its reader has got."""
        with self._lock:
            passed = ByteRange(cursor.offset, cursor.offset + count)
            cursor.offset = passed.stop
            if cursor.kind is Reading.UPLOAD and (self.is_sliding or not self._pieces.is_verified):
                self._uploaded.add(passed)
                self._follow_uploads()
        if cursor.kind is Reading.UPLOAD and passed.stop == self._size:
            self.has_uploaded_end = True
            self._on_change()
        elif self.is_sliding and (passed.stop == cursor.stop or self._needs_refill(passed)):
            self._on_change()

    def _needs_refill(self, passed: ByteRange) -> bool:
        """Whether a cursor has ended a step with these bytes, or no source brings its next one."""
        if passed.start // self.step != passed.stop // self.step:
            return True
        return bool(self._pieces.unclaimed(ByteRange(passed.stop, passed.stop + 1)))

    def note_child(self, child: Hashable, offset: int | None) -> None:
        """``child`` will request the bytes from ``offset`` on; None: it has left.

        It is waited for like an upload. It has no cursor while its own window is full, or while all
        that it has requested lies in socket buffers.
        """
        with self._lock:
            if offset is None:
                self._children.pop(child, None)
            else:
                self._children[child] = offset

    def mark_slow_cursors(self) -> None:
        """Set `Cursor.is_slow` where that is due. It is never reset."""
        if not self.is_sliding:
            return
        with self._lock:
            whole = [each for each in self._cursors if each.is_whole]
            foremost = max((each.offset for each in whole), default=0)
            for cursor in whole:
                gap = self._pieces.end_of(cursor.offset)
                is_behind = gap < self._pieces.digested and gap <= foremost
                if is_behind and not cursor.is_slow and self.is_paused_at(gap):
                    cursor.is_slow = True
                    self._on_change()

    def readable_end(self, cursor: Cursor) -> int:
        """Up to where ``cursor`` may read now."""
        pieces = self._pieces
        end = min(pieces.end_of(cursor.offset), cursor.stop)
        if cursor.kind is not Reading.CLIENT or pieces.is_verified:
            return end
        if not pieces.is_trusted:
            return cursor.offset
        return min(end, self._size - 1) if cursor.is_whole else end

    def lacks(self, cursor: Cursor) -> bool:
        """Whether ``cursor`` needs a download to come to its end."""
        is_incomplete = self._pieces.end_of(cursor.offset) < cursor.stop
        return is_incomplete or (cursor.is_whole and not self._pieces.is_verified)

    def take_fresh(self, cursor: Cursor, now: float) -> ByteRange:
        """The fresh bytes at a client's ``cursor`` that ``sendfile`` may read; often none.

        They are not punched before the cursor has passed them. Its last byte is left out.
        """
        start = cursor.offset
        with self._lock:
            has_room = self._allotted >= min(self._size, MIN_SENDFILE_WINDOW)
            if self.is_sliding or not (has_room and cursor.is_whole and cursor.is_open):
                return ByteRange(start, start)
            fresh_end = self._pieces.fresh_end_of(start, now)
            stop = min(fresh_end, self.readable_end(cursor), cursor.stop - 1, start + MAX_SENDFILE)
            if stop > start:
                cursor.sendfile_stop = stop
                self._sendfile_stop = max(self._sendfile_stop, stop)
            return ByteRange(start, max(start, stop))

    @property
    def has_segment_waiters(self) -> bool:
        """Whether a task waits for single segments. Otherwise only the blob's end is notified."""
        with self._lock:
            return self.is_sliding or any(
                each.is_fetched and (each.wants_roots or not each.is_whole)
                for each in self._cursors
            )

    # What is wanted

    def want_all(self, is_wanted: bool = True) -> None:
        """Have all pieces fetched, also after the readers have left, unless the window slides."""
        self._is_all_wanted = is_wanted
        self._on_change()

    @property
    def wants_all(self) -> bool:
        """Whether the whole blob is being fetched."""
        with self._lock:
            return bool(self._whole_from())

    def wanted_of_whole(self) -> list[ByteRange]:
        """What is missing of a blob that is wanted whole, in order, apart from `wanted_ranges`."""
        with self._lock:
            starts = self._whole_from()
            if starts and self.is_sliding:
                whole = (each for each in self._fetching() if each.is_whole)
                starts = [max(each.offset, self._ranges_stop(each)) for each in whole]
            rest = ByteRange(min(starts, default=self._size), self._size)
            return self._pieces.missing(self._layout.aligned(rest)) if rest.length else []

    def wanted_ranges(self) -> list[ByteRange]:
        """The next missing run of each cursor that wants a range, or bytes that were here."""
        with self._lock:
            return self._next_runs(self._ranges())

    def wanted(self) -> list[ByteRange]:
        """The next missing run of each cursor and of the whole; ranges first."""
        with self._lock:
            whole = self._next_runs([ByteRange(start, self._size) for start in self._whole_from()])
            return list(dict.fromkeys([*self.wanted_ranges(), *whole]))

    def next_wanted(self, run: ByteRange) -> ByteRange | None:
        """The first pieces of ``run`` that are wanted and missing, claimed or not."""
        with self._lock:
            wanted = self._wanted_bytes(run).within(run)
            return next((gap for each in wanted for gap in self._pieces.missing(each)), None)

    def next_of_range(self, run: ByteRange) -> ByteRange | None:
        """As `next_wanted`. While it slides, that is for the first reader that has reached ``run``.

        A reader before ``run`` wants these bytes too, but has no space for them yet.
        """
        if not self.is_sliding:
            return self.next_wanted(run)
        reached = IntervalSet(each for each in self.wanted_ranges() if each.start >= run.start)
        return next(iter(reached.within(run)), None)

    def needed_from(self, run: ByteRange) -> list[ByteRange]:
        """As `needed`, for a source that cannot leap from the start of ``run`` to other readers."""
        with self._lock:
            if not self.is_sliding:
                return self.needed(run)
            stop = min(run.stop, self._read_ahead().end_of(run.start))
            return self._pieces.unclaimed(ByteRange(run.start, stop))

    def needed(self, run: ByteRange) -> list[ByteRange]:
        """The pieces of ``run`` that a source should claim now."""
        with self._lock:
            wanted = self._read_ahead() if self.is_sliding else self._wanted_bytes(run)
            return [part for each in wanted.within(run) for part in self._pieces.unclaimed(each)]

    def is_needed(self, offset: int) -> bool:
        """Whether the piece at ``offset`` is wanted, missing and not claimed."""
        byte = ByteRange(offset, offset + 1)
        with self._lock:
            return self._wanted_bytes(byte).covers(byte) and bool(self._pieces.unclaimed(byte))

    def is_coming(self, run: ByteRange) -> bool:
        """Whether all of ``run`` is here, or is being fetched for a cursor that is near."""
        with self._lock:
            missing = self._pieces.missing(self._layout.aligned(run))
            if not (missing and self._downloads):
                return not missing
            fetched = IntervalSet([*self._wanted_soon(run), *self._pieces.claimed()])
            return all(map(fetched.covers, missing))

    def is_in_ranges(self, run: ByteRange) -> bool:
        """Whether all that is missing of ``run`` is fetched as ranges, and so along no plan.

        The plan may have claimed pieces of a range. They count only if another node's call waits
        for them: a download that has callers leaves parents that send nothing.
        """
        with self._lock:
            called = IntervalSet(each.unread for each in self._cursors if each.wants_roots)
            if not all(map(called.covers, self._pieces.planned(run))):
                return False
            ranges = IntervalSet(map(self._layout.aligned, self._ranges()))
            return all(map(ranges.covers, self._pieces.missing(self._layout.aligned(run))))

    def is_paused_at(self, offset: int) -> bool:
        """Whether the first missing byte from ``offset`` on is not fetched until a cursor moves."""
        with self._lock:
            gap = self._pieces.end_of(offset)
            return self.is_sliding and self._read_ahead().end_of(gap) == gap

    def waits_for_later_reader(self, cursor: Cursor) -> bool:
        """Whether ``cursor`` waits for another reader of the whole blob to catch up."""
        if not (self.is_sliding and cursor.is_whole):
            return False
        own_piece = cursor.offset - cursor.offset % self._layout.piece_size
        return any(run.start < own_piece for run in self.wanted_of_whole()[:1])

    def has_reader_in(self, run: ByteRange) -> bool:
        """Whether a cursor whose bytes are fetched is within ``run``."""
        with self._lock:
            return any(run.start <= each.offset < run.stop for each in self._fetching())

    @property
    def has_cursors(self) -> bool:
        """Whether a client or another node reads it, or waits to."""
        return bool(self._cursors)

    def awaits_upload(self, run: ByteRange) -> bool:
        """Whether it slides, and an upload of ``run`` would advance a cursor."""
        with self._lock:
            fetches = (each for each in self._cursors if each.kind is Reading.FETCH)
            return self.is_sliding and any(run.start <= each.offset < run.stop for each in fetches)

    @property
    def is_waited_for(self) -> bool:
        """Whether readers wait for its sources. False while a full window waits for its readers."""
        with self._lock:
            if not self.is_sliding:
                return self.wants_all or bool(self.wanted())
            return any(
                each.unread.length and self.readable_end(each) <= each.offset
                for each in self._fetching()
            )

    @contextmanager
    def downloading(self) -> Iterator[None]:
        """A download runs during the block, so readers wait for missing pieces."""
        with self._lock:
            self._downloads += 1
        try:
            yield
        finally:
            with self._lock:
                self._downloads -= 1
                self._pieces.wake()
            self._on_change()

    @property
    def is_downloading(self) -> bool:
        """Whether a download runs."""
        return self._downloads > 0

    def _fetching(self) -> list[Cursor]:
        """The cursors whose bytes are fetched, and one for the digest if it is behind clients."""
        cursors = [each for each in self._cursors if each.is_fetched]
        if self.is_sliding and not self._pieces.is_verified:
            gap = self._pieces.end_of(self._pieces.digested)
            if any(c.kind is Reading.CLIENT and c.is_whole and c.offset > gap for c in cursors):
                undigested = ByteRange(gap, self._size)
                cursors.append(Cursor(self, Reading.CLIENT, undigested, is_whole=True))
        return cursors

    def _ranges_stop(self, cursor: Cursor) -> int:
        """``cursor`` gets the bytes before this offset as ranges, and the others with the whole.

        One that reads only a part of the whole, as Xet's terms do, would never catch up.
        """
        if not cursor.is_whole or self._pieces.is_verified:
            return cursor.stop
        can_catch_up = cursor.stop == self._size and not cursor.is_slow
        return self._pieces.digested if self.is_sliding and not can_catch_up else 0

    def _ranges(self) -> list[ByteRange]:
        """The unread bytes of each cursor that the fetch of the whole blob is not for."""
        ranges = []
        for cursor in sorted(self._fetching(), key=lambda each: each.kind is Reading.PREFETCH):
            stop = min(cursor.stop, self._ranges_stop(cursor))
            if cursor.offset < stop:
                ranges.append(ByteRange(cursor.offset, stop))
        return ranges

    def _wanted_bytes(self, run: ByteRange) -> IntervalSet:
        """The wanted pieces of ``run``, and some around it. Most cursors are far from it."""
        run = self._layout.aligned(run)
        near = (
            each for each in self._fetching() if each.offset < run.stop and run.start < each.stop
        )
        unread = (each.unread for each in near if each.unread.length)
        whole = (ByteRange(start, self._size) for start in self._whole_from())
        return IntervalSet([*map(self._layout.aligned, unread), *whole])

    def _wanted_soon(self, run: ByteRange) -> IntervalSet:
        """A sliding window moves at the pace of its readers, which may have stopped."""
        wanted = self._wanted_bytes(run)
        if not self.is_sliding:
            return wanted
        reach = self._max_bytes + self.segments_size
        near = (ByteRange(each.offset, each.offset + reach) for each in self._fetching())
        return IntervalSet(
            part for each in near for part in wanted.within(self._layout.aligned(each))
        )

    def _whole_from(self) -> list[int]:
        """The offsets from which all of the blob is wanted, ascending."""
        if self._pieces.is_verified:
            return []
        if not self.is_sliding:
            return [0] if self._is_all_wanted else []
        offsets = (each.offset for each in self._fetching() if each.is_whole)
        return sorted({offset - offset % self._layout.piece_size for offset in offsets})

    def _next_runs(self, ranges: list[ByteRange]) -> list[ByteRange]:
        gaps = (self._pieces.missing(self._layout.aligned(each)) for each in ranges if each.length)
        return list(dict.fromkeys(each[0] for each in gaps if each))

    # Space

    @property
    def is_sliding(self) -> bool:
        """Whether it stays smaller than the blob."""
        return self._max_bytes < self._size

    @property
    def step(self) -> int:
        """Bytes by which it slides at a time."""
        return _step_of(self._max_bytes // 2)

    @property
    def is_idle(self) -> bool:
        """Whether it slides, and nobody reads."""
        return self.is_sliding and not self._cursors

    @property
    def allotted(self) -> int:
        """Bytes of the cache that it takes."""
        return self._allotted

    @property
    def max_growth(self) -> int:
        """Bytes that it may still get."""
        return max(0, self._max_bytes - self._allotted)

    @property
    def growth_ahead(self) -> int:
        """Bytes to reserve ahead for a whole blob. They double, as a stated size may be wrong."""
        if self.is_sliding or not self._is_all_wanted:
            return 0
        return min(self.max_growth, max(self._allotted, MIN_SENDFILE_WINDOW), _MAX_GROWTH)

    @property
    def can_hold_segments(self) -> bool:
        """Whether it may have room for the segments that peers wait for."""
        return not self.is_sliding or self._max_bytes >= self.segments_size

    @property
    def segments_size(self) -> int:
        """Bytes of the four segments that a seeder needs: one that arrives, others that leave."""
        return 4 * self._layout.at(self._size // 2).length if self._size else 0

    def seen(self) -> IntervalSet:
        """The bytes that are here, or have passed through."""
        with self._lock:
            found = self._pieces.here()
            if self.is_sliding:
                found.add(ByteRange(0, self._pieces.digested))
            return found

    def claimable(self, wanted: ByteRange) -> ByteRange | None:
        """The start of ``wanted``, as far as it is missing, unclaimed, and near a cursor.

        It goes beyond its first segment only as far as there is space already.
        """
        with self._lock:
            stop = wanted.stop
            if self.is_sliding:
                stop = min(
                    self._layout.at(wanted.start).stop, self._read_ahead().end_of(wanted.start)
                )
            elif (room := -self.shortfall()) < wanted.length:
                room -= room % self._layout.piece_size
                stop = max(self._layout.at(wanted.start).stop, wanted.start + room)
            runs = self._pieces.unclaimed(ByteRange(wanted.start, min(wanted.stop, stop)))
        return runs[0] if runs and runs[0].start == wanted.start else None

    def shortfall(self, count: int = 0) -> int:
        """Bytes of space that it lacks for ``count`` more; 0 or less if they fit."""
        return self._pieces.stored_bytes + count - min(self._allotted, self._max_bytes)

    def grow(self, count: int) -> None:
        """Record that the cache has reserved ``count`` more bytes for it."""
        self._allotted += count

    def shrink(self, count: int) -> bool:
        """Lower its limit by as many of ``count`` bytes as it can spare. False if none."""
        pieces = self._pieces
        with self._lock:
            smallest = MIN_SENDFILE_WINDOW if self._sendfile_stop else MIN_WINDOW
            size = max(self._allotted - count, self.segments_size, smallest)
            is_complete = pieces.is_verified and not self.is_sliding
            undigested = pieces.end_of(pieces.digested) - pieces.digested
            is_slow = not pieces.is_verified and undigested > _MAX_UNDIGESTED
            if size >= self._allotted or is_complete or is_slow or not pieces.is_trusted:
                return False
            self.limit(size)
            return True

    def limit(self, max_bytes: int) -> None:
        """Make it slide from now on, with at most ``max_bytes``."""
        with self._lock:
            self._max_bytes = min(self._max_bytes, max_bytes)
            self._follow_uploads()
        self._on_change()

    def release_space(self) -> None:
        """Stop counting the space beyond its limit, as far as that is empty."""
        self._allotted = min(self._allotted, max(self._max_bytes, self._pieces.stored_bytes))

    def claim_to_punch(self, count: int, *, waits_for_uploads: bool) -> ByteRange | None:
        """Claim about ``count`` bytes that are here, and that no cursor needs soon."""
        with self._lock:
            kept = self._kept(waits_for_uploads=waits_for_uploads)
            run = next((gap for here in self._pieces.here() for gap in kept.gaps(here)), None)
            if run is None:
                return None
            stop = self._with_whole_folios(ByteRange(run.start, run.start + count)).stop
            run = self._layout.aligned(ByteRange(run.start, min(run.stop, stop)))
            self._pieces.claim(run)
            self._uploaded.discard(run)
            self._follow_uploads()
            return run

    def check(self) -> None:
        """Assert that all pieces have space, and that the cursors are open and within the blob."""
        with self._lock:
            self._pieces.check()
            assert self._pieces.stored_bytes <= self._allotted
            for each in self._cursors:
                assert each.is_open
                assert len(each.branches) < self._cursors[each]
                assert 0 <= each.offset <= each.stop <= self._size

    def _read_ahead(self) -> IntervalSet:
        """The bytes just ahead of the cursors. They are fetched, and not punched.

        They leave a quarter of the window free, so readers that stall hold up no other.
        """
        cursors = [each for each in self._fetching() if each.unread.length]
        ahead = self._max_bytes // 2
        while True:
            ranges = IntervalSet(self._read_ahead_of(each, ahead) for each in cursors)
            if 4 * ranges.total <= 3 * self._max_bytes or ahead <= self._layout.piece_size:
                return ranges
            ahead //= 2

    def _read_ahead_of(self, cursor: Cursor, ahead: int) -> ByteRange:
        step = _step_of(ahead)
        stop = (cursor.offset // step + ahead // step) * step
        if cursor.kind is Reading.FETCH:  # its root needs the whole segment
            stop = max(stop, self._layout.at(cursor.offset).stop)
        return self._layout.aligned(ByteRange(cursor.offset, min(stop, cursor.stop)))

    def _kept(self, *, waits_for_uploads: bool) -> IntervalSet:
        """The bytes that are not punched.

        An upload keeps those up to its first missing piece. Later ones would take that one's space.
        """
        pieces = self._pieces
        kept = self._read_ahead()
        if not pieces.is_verified:
            kept.add(ByteRange(pieces.digested, pieces.end_of(pieces.digested)))
        if waits_for_uploads:
            uploads = (each.offset for each in self._cursors if each.kind is Reading.UPLOAD)
            for offset in (*uploads, *self._children.values()):
                if (end := pieces.end_of(offset)) > offset:
                    kept.add(self._layout.aligned(ByteRange(offset, end)))
        for each in self._cursors:
            kept.add(ByteRange(each.offset, each.sendfile_stop))
        return IntervalSet(map(self._with_whole_folios, kept)) if self._sendfile_stop else kept

    def _with_whole_folios(self, run: ByteRange) -> ByteRange:
        """``run``, widened so that neither end lies within a folio that a socket may refer to."""
        start = run.start - run.start % _FOLIO
        last = run.stop - run.stop % _FOLIO
        stop = run.stop + -run.stop % _FOLIO
        return ByteRange(
            start if start < self._sendfile_stop else run.start,
            stop if last < self._sendfile_stop else run.stop,
        )

    def _follow_uploads(self) -> None:
        if not self.is_sliding:
            return
        fetches = [each for each in self._cursors if each.kind is Reading.FETCH]
        for cursor in fetches:
            self._pass_uploaded(cursor)
        uploads = [c.offset for c in self._cursors if c.kind is Reading.UPLOAD and c.unread.length]
        for offset in uploads:
            if self._pieces.end_of(offset) == offset and self.is_paused_at(offset):
                self._skip_to(offset, fetches, uploads)

    def _pass_uploaded(self, cursor: Cursor) -> None:
        cursor.offset = min(cursor.stop, self._uploaded.end_of(cursor.offset))

    def _skip_to(self, offset: int, fetches: list[Cursor], uploads: list[int]) -> None:
        """An upload waits at ``offset``, beyond all read-ahead: its peer has the bytes before it.

        The nearest cursor moves there, unless those bytes are being uploaded or lack their roots.
        If it has other callers, it stays for them, and gets a branch there.
        """
        behind = (each for each in fetches if each.offset < offset < each.stop)
        if (cursor := max(behind, key=lambda each: each.offset, default=None)) is None:
            return
        is_uploading = any(cursor.offset <= each < offset for each in uploads)
        if is_uploading or not self._pieces.has_hashes(ByteRange(cursor.offset, offset)):
            return
        if self._cursors[cursor] - len(cursor.branches) <= 1:
            cursor.offset = offset
            return
        rest = ByteRange(offset, cursor.stop)
        branch = Cursor(
            self, Reading.FETCH, rest, is_whole=cursor.is_whole, wants_roots=cursor.wants_roots
        )
        cursor.branches.append(branch)
        self._cursors[branch] = 1


def _step_of(ahead: int) -> int:
    """A power of two, so that steps end where segments do."""
    return 1 << (ahead // (2 * _STEPS)).bit_length()
