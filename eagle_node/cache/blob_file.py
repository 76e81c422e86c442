"""One open blob. `BlobFile` is the only class that changes a blob's state.

Readers have **cursors**, which say what is wanted. Sources `claim` missing pieces, and fill them
through a `Writer`. Bytes move in threads; tasks follow the state by `BlobFile.changed`.

    missing ──claim──▶ claimed ──write──▶ here ──read finds damage, or the window moves──▶ missing

**A wrong piece is noticed** in `Writer.write` if a peer has sent it, and in `BlobFile.read` if the
disk has changed it. The digest is computed once, while the pieces arrive. It proves what all
readers get, because a piece's hash is **final** once the piece has been written or read.

A blob that gets less space than its size passes through a **window**: sources stay a little ahead
of the cursors, and pieces behind them are punched out of the file.
"""

from __future__ import annotations

import asyncio
import enum
import hashlib
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Self, TypeVar

from eagle_node.cache.files import BUFFER_SIZE, BlobFiles
from eagle_node.cache.hashes import PieceHashes, count_equal, hash_pieces, root_of, slots_of
from eagle_node.common.errors import DigestMismatch, DiskFailure, EagleError, NoSpace, Unavailable
from eagle_node.common.layout import Layout
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange, IntervalSet
from eagle_node.common.tasks import monotonic
from eagle_node.common.threads import Signal, beside
from eagle_node.common.values import Digest, Origin

T = TypeVar("T")
MIN_WINDOW = 2 << 20
"""Bytes of the smallest window."""
PEER_WAIT_S = 3.0
"""How long a full window waits for an upload that lags, and for the first one to begin."""
MAX_RELAPSES = 16
"""Repaired pieces may be found damaged again so often. Then the disk is given up."""
_CATCH_UP = 4
"""If the digest lags, each write hashes so many times its own length."""
_MIN_PARALLEL = 512 << 10
"""From so many bytes on, a write is digested by a second thread."""


class Reading(enum.Enum):
    """What a cursor is for."""

    CLIENT = enum.auto()
    """A client of this node reads. Its bytes are fetched."""
    FETCH = enum.auto()
    """Another node waits for roots. Its bytes are fetched; in a window, uploads advance it."""
    UPLOAD = enum.auto()
    """A peer reads. It gets what is here or on its way, and causes no fetch."""


class Cursor:
    """A reader's position in its range; a context manager. `BlobFile.cursor` makes it."""

    def __init__(self, file: BlobFile, kind: Reading, wanted: ByteRange, is_whole: bool) -> None:
        self._file = file
        self.kind = kind
        self.offset = wanted.start
        self.stop = wanted.stop
        self.is_whole = is_whole
        """Whether it wants the whole blob. A client then gets the last byte after the digest."""
        self.is_open = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close_cursor(self)

    @property
    def unread(self) -> ByteRange:
        """The bytes from its position on."""
        return ByteRange(self.offset, self.stop)


class BlobFile:
    """A blob that is being read or written. Methods that block say so, and are for threads.

    ``hashes`` has those of the pieces that are here. ``reserve`` asks the cache for so many bytes
    beyond ``allotted``, up to ``max_bytes`` in all, and says whether they are for the smallest
    window. ``on_damage`` gets a number of dropped pieces, in any thread.
    """

    def __init__(
        self,
        digest: Digest,
        layout: Layout,
        origin: Origin,
        files: BlobFiles,
        hashes: PieceHashes,
        *,
        is_verified: bool,
        allotted: int,
        max_bytes: int,
        reserve: Callable[[int, bool], Awaitable[bool]],
        on_damage: Callable[[BlobFile, int], None],
        peer_wait_s: float = PEER_WAIT_S,
    ) -> None:
        self.digest = digest
        self.layout = layout
        self.size = layout.size
        self.range = ByteRange(0, layout.size)
        self.origin = origin
        """Where its bytes come from, directly or through other nodes."""
        self.source: Source = "cache"
        """Where they come from at this moment."""
        self.changed = Signal()
        """Follows finished writers, cursors, damage and the outcome; in a window also each read."""
        self._disk = files.disk
        self._open_files: BlobFiles | None = files
        self._hashes = hashes
        self._reserve = reserve
        self._on_damage = on_damage
        self._lock = threading.Condition()
        self._have = hashes.known.copy()
        self._final = hashes.known.copy() if is_verified else IntervalSet()
        """The bytes whose hashes cannot change. Those of an earlier download may be damaged."""
        self._claimed = IntervalSet()
        self._claiming = asyncio.Lock()
        self._cursors: list[Cursor] = []
        self._downloads = 0
        self._is_all_wanted = False
        self._is_trusted = True
        self._is_verified = is_verified
        self._error: EagleError | None = None
        self._received = 0
        self._dropped = IntervalSet()
        self._relapses = 0

        self._sha256 = hashlib.sha256()
        self._digested = 0
        """Bytes that the digest has taken in."""
        self._digesting = threading.Lock()

        self._allotted = allotted
        self._max_bytes = max_bytes
        self._uploaded = IntervalSet()
        self._peer_wait_s = peer_wait_s
        self._opened_at = monotonic()
        self._blocked_at: float | None = None

    # State

    @property
    def is_verified(self) -> bool:
        """Whether the digest has proved the piece hashes. Pieces may be missing all the same."""
        return self._is_verified

    @property
    def is_trusted(self) -> bool:
        """Whether its pieces may be served before the digest is verified."""
        return self._is_trusted or self._is_verified

    @property
    def is_windowed(self) -> bool:
        """Whether it has less space than its size."""
        return self._max_bytes < self.size

    @property
    def can_hold_segments(self) -> bool:
        """Whether its window has room for the segments that peers wait for."""
        return not self.is_windowed or self._max_bytes >= self._segments_size

    @property
    def _segments_size(self) -> int:
        return 4 * self.layout.at(self.size // 2).length

    @property
    def is_idle_window(self) -> bool:
        """Whether it is a window that nobody reads."""
        return self.is_windowed and not self._cursors

    @property
    def error(self) -> EagleError | None:
        """Why it cannot be used any more."""
        return self._error

    @property
    def allotted(self) -> int:
        """Bytes of the cache that it takes."""
        return self._allotted

    @property
    def received(self) -> int:
        """Bytes written since it was opened."""
        return self._received

    @property
    def progress(self) -> int:
        """It grows while bytes are written or digested."""
        return self._received + self._digested

    def buffer_size(self, run: ByteRange) -> int:
        """Bytes of a buffer in which ``run`` is read or written."""
        return min(BUFFER_SIZE, self.layout.aligned(run).length)

    def have(self) -> IntervalSet:
        """The bytes that are here."""
        with self._lock:
            return self._have.copy()

    def seen(self) -> IntervalSet:
        """The bytes that are here, or have passed through the window."""
        with self._lock:
            found = self._have.copy()
            if self.is_windowed and self._digested:
                found.add(ByteRange(0, self._digested))
            return found

    def hashes(self, span: ByteRange) -> bytes | None:
        """The piece hashes of ``span``, if all are known. Its bytes may be on their way."""
        with self._lock:
            return self._hashes.get(span) if self._hashes.known.covers(span) else None

    def root(self, span: ByteRange) -> bytes | None:
        """The root of ``span``, if it is known."""
        hashes = self.hashes(span)
        return None if hashes is None else root_of(hashes)

    def distrust(self) -> None:
        """Bytes from an untrusted node follow. Clients get no more until the digest proves them.

        The pieces are not kept for a later download either.
        """
        self._is_trusted = False

    def fail(self, error: EagleError) -> None:
        """End all use: readers and writers get ``error``."""
        with self._lock:
            self._error = self._error or error
            self._lock.notify_all()
        self.changed.notify()

    def check_disk(self) -> None:
        """Raise the file's error, or `DiskFailure` while its disk stalls."""
        self._raise_error()
        self._disk.check()

    async def run(self, work: Callable[..., T], /, *arguments: Any) -> T:
        """The result of a blocking method. Raises `DiskFailure` if the disk stalls meanwhile."""
        return await self._disk.run(work, *arguments)

    def close(self, *, keeps_pieces: bool) -> None:
        """Close the files, and first save the hashes for a later download if it ``keeps_pieces``.

        It blocks. A thread that is in a system call keeps its file until that returns.
        """
        with suppress(DiskFailure):
            if keeps_pieces:
                for run in self.have():
                    self._save_hashes(run)
        self._open_files = None

    @property
    def _files(self) -> BlobFiles:
        if (files := self._open_files) is None:
            self._raise_error()
            raise Unavailable(f"{self.digest} is closed")
        return files

    def _raise_error(self) -> None:
        if self._error is not None:
            raise type(self._error)(str(self._error))

    # What is wanted

    def cursor(self, kind: Reading, wanted: ByteRange, *, is_whole: bool = False) -> Cursor:
        """A new cursor at the start of ``wanted``."""
        cursor = Cursor(self, kind, wanted, is_whole)
        with self._lock:
            self._cursors.append(cursor)
            self._is_all_wanted |= is_whole and not self._is_verified
            self._follow_uploads()
        if kind is not Reading.UPLOAD or self.is_windowed:
            self.changed.notify()
        return cursor

    def close_cursor(self, cursor: Cursor) -> None:
        """End a cursor. A `read` that waits for it returns."""
        with self._lock:
            self._cursors.remove(cursor)
            cursor.is_open = False
            self._lock.notify_all()
        if cursor.kind is not Reading.UPLOAD or self.is_windowed:
            self.changed.notify()

    def want_all(self, is_wanted: bool = True) -> None:
        """Have all pieces fetched, also after the readers have left. A window ignores this."""
        self._is_all_wanted = is_wanted
        self.changed.notify()

    @property
    def wants_all(self) -> bool:
        """Whether the whole blob is being fetched."""
        with self._lock:
            return bool(self._whole_from())

    def missing(self, wanted: ByteRange) -> list[ByteRange]:
        """The runs of missing pieces that hold bytes of ``wanted``, claimed or not."""
        with self._lock:
            return list(self._have.gaps(self.layout.aligned(wanted))) if wanted.length else []

    def wanted_of_whole(self) -> list[ByteRange]:
        """What is missing of a blob that is wanted whole, in order."""
        with self._lock:
            starts = self._whole_from()
            return self.missing(ByteRange(starts[0], self.size)) if starts else []

    def wanted_ranges(self) -> list[ByteRange]:
        """The next missing run of each cursor that wants a range, or a repair."""
        with self._lock:
            cursors = [c for c in self._fetching() if self._is_verified or not c.is_whole]
            return self._next_runs([cursor.unread for cursor in cursors])

    def wanted(self) -> list[ByteRange]:
        """The next missing run of each cursor and of the whole; ranges first."""
        with self._lock:
            whole = self._next_runs([ByteRange(start, self.size) for start in self._whole_from()])
            return list(dict.fromkeys([*self.wanted_ranges(), *whole]))

    def next_wanted(self, run: ByteRange) -> ByteRange | None:
        """The first pieces of ``run`` that are wanted and missing, claimed or not."""
        with self._lock:
            return next(self._missing_of(self._wanted_bytes(), run), None)

    def needed(self, run: ByteRange) -> list[ByteRange]:
        """The pieces of ``run`` that a source should `claim` now."""
        with self._lock:
            wanted = self._zones() if self.is_windowed else self._wanted_bytes()
            missing = self._missing_of(wanted, run)
            return [part for each in missing for part in self._claimed.gaps(each)]

    def is_needed(self, offset: int) -> bool:
        """Whether the piece at ``offset`` is wanted, missing and not claimed."""
        with self._lock:
            is_claimed = self._claimed.end_of(offset) > offset
            return not is_claimed and self.next_wanted(ByteRange(offset, offset + 1)) is not None

    def is_coming(self, run: ByteRange) -> bool:
        """Whether all of ``run`` is here, or is being fetched."""
        with self._lock:
            coming = IntervalSet([*self._wanted_bytes(), *self._claimed] if self._downloads else ())
            return self._error is None and all(map(coming.covers, self.missing(run)))

    @property
    def is_waited_for(self) -> bool:
        """Whether its sources are behind. They are not if a full window waits for its readers."""
        with self._lock:
            if not self.is_windowed:
                return bool(self.wanted()) or self.wants_all
            return any(
                c.unread.length and self._readable_end(c) <= c.offset for c in self._fetching()
            )

    def lacks(self, cursor: Cursor) -> bool:
        """Whether ``cursor`` needs a download to come to its end."""
        return bool(self.missing(cursor.unread)) or (cursor.is_whole and not self._is_verified)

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
                self._lock.notify_all()
            self.changed.notify()

    @property
    def is_downloading(self) -> bool:
        """Whether a download runs."""
        return self._downloads > 0

    def _fetching(self) -> list[Cursor]:
        """The cursors whose bytes are fetched. The digest has one if clients have passed it."""
        cursors = [each for each in self._cursors if each.kind is not Reading.UPLOAD]
        if self.is_windowed and not self._is_verified:
            gap = self._have.end_of(self._digested)
            if any(c.kind is Reading.CLIENT and c.is_whole and c.offset > gap for c in cursors):
                cursors.append(Cursor(self, Reading.CLIENT, ByteRange(gap, self.size), True))
        return cursors

    def _wanted_bytes(self) -> IntervalSet:
        unread = (each.unread for each in self._fetching() if each.unread.length)
        whole = (ByteRange(start, self.size) for start in self._whole_from())
        return IntervalSet([*map(self.layout.aligned, unread), *whole])

    def _missing_of(self, wanted: IntervalSet, run: ByteRange) -> Iterator[ByteRange]:
        for each in wanted:
            yield from self._have.gaps(
                ByteRange(max(each.start, run.start), min(each.stop, run.stop))
            )

    def _whole_from(self) -> list[int]:
        """The offsets from which all of the blob is wanted, ascending."""
        if self._is_verified:
            return []
        if not self.is_windowed:
            return [0] if self._is_all_wanted else []
        offsets = (each.offset for each in self._fetching() if each.is_whole)
        return sorted({offset - offset % self.layout.piece_size for offset in offsets})

    def _next_runs(self, ranges: list[ByteRange]) -> list[ByteRange]:
        gaps = (self._have.gaps(self.layout.aligned(each)) for each in ranges if each.length)
        return [run for run in dict.fromkeys(next(each, None) for each in gaps) if run is not None]

    # Reading

    def read(
        self, cursor: Cursor, buffer: memoryview, timeout_s: float | None = None
    ) -> memoryview:
        """The next verified bytes of ``cursor``, in ``buffer``, which holds whole pieces; blocks.

        The result is empty at a timeout, at the cursor's end, and if the next piece is missing and
        no download runs. Damaged pieces become missing. The caller moves the cursor by `advance`.
        Raises the file's error.
        """
        while True:
            with self._lock:
                self._lock.wait_for(lambda: self._has_answer(cursor), timeout_s)
                self._raise_error()
                stop = self._readable_end(cursor)
                if stop <= cursor.offset or not cursor.is_open:
                    return buffer[:0]
                run = self.layout.aligned(ByteRange(cursor.offset, stop))
            good = self._read_verified(run, buffer)
            if data := buffer[cursor.offset - run.start : min(stop - run.start, good)]:
                return data

    def advance(self, cursor: Cursor, count: int) -> None:
        """Move ``cursor`` over bytes that its reader has got."""
        with self._lock:
            passed = ByteRange(cursor.offset, cursor.offset + count)
            cursor.offset = passed.stop
            if cursor.kind is Reading.UPLOAD and (self.is_windowed or not self._is_verified):
                self._uploaded.add(passed)
                self._follow_uploads()
        if self.is_windowed:
            self.changed.notify()

    def scrub(self, run: ByteRange) -> None:
        """Verify the pieces of ``run`` that are here, and drop the damaged ones; blocks."""
        buffer = memoryview(bytearray(BUFFER_SIZE))
        for start in range(run.start, run.stop, BUFFER_SIZE):
            wanted = ByteRange(start, min(start + BUFFER_SIZE, run.stop))
            for part in IntervalSet(self.missing(wanted)).gaps(wanted):
                self._read_verified(part, buffer)

    def _has_answer(self, cursor: Cursor) -> bool:
        is_over = self._error or not cursor.is_open or cursor.offset >= cursor.stop
        return bool(is_over) or not self._downloads or self._readable_end(cursor) > cursor.offset

    def _readable_end(self, cursor: Cursor) -> int:
        end = min(self._have.end_of(cursor.offset), cursor.stop)
        if cursor.kind is not Reading.CLIENT or self._is_verified:
            return end
        if not self._is_trusted:
            return cursor.offset
        return min(end, self.size - 1) if cursor.is_whole else end

    def _read_verified(self, run: ByteRange, buffer: memoryview) -> int:
        """Read the start of ``run``. Returns the number of right bytes, and drops wrong pieces."""
        piece_size = self.layout.piece_size
        if run.length > len(buffer):
            run = ByteRange(run.start, run.start + len(buffer) - len(buffer) % piece_size)
        data = buffer[: run.length]
        count = self._files.read(data, run.start)
        found = hash_pieces(data[:count], piece_size)
        with self._lock:
            expected = self._hashes.get(run)
            good = min(run.length, count_equal(found, expected) * piece_size)
            self._final.add(ByteRange(run.start, run.start + good))
        if good == run.length:
            return good
        wrong = []
        for start in range(run.start, run.stop, piece_size):
            piece = ByteRange(start, min(start + piece_size, run.stop))
            slots = self._hashes.slots_within(piece, run)
            if found[slots] != expected[slots]:
                wrong.append(piece)
        if count < len(data) and (length := self._files.length()) < self.size:
            wrong.append(self.layout.aligned(ByteRange(length, self.size)))  # the file is cut
        self.drop_damaged(wrong)
        return good

    def drop_damaged(self, runs: list[ByteRange], *, is_new: bool = True) -> None:
        """Make damaged pieces missing. They are reported if the damage ``is_new``."""
        with self._lock:
            gone = IntervalSet(self._have.gaps(self.range))  # a window may have moved, too
            here = [part for run in IntervalSet(runs) for part in gone.gaps(run)]
            self._relapses += any(list(self._dropped.gaps(run)) != [run] for run in here)
            for run in here:
                self._dropped.add(run)
                self._have.discard(run)
                for part in self._final.gaps(run):
                    self._hashes.known.discard(part)
        if self._relapses >= MAX_RELAPSES:
            self.fail(self._disk.take_out_of_use("it returns other bytes than were written"))
        self.changed.notify()
        if here and is_new:
            self._on_damage(self, sum(-(-run.length // self.layout.piece_size) for run in here))

    # Writing

    def expect(self, span: ByteRange, hashes: bytes) -> None:
        """Record piece hashes that match a root. `DigestMismatch` if final ones differ."""
        with self._lock:
            if self._differs(span, hashes):
                raise DigestMismatch(f"two sources of {self.digest} differ after {span.start}")
            self._hashes.set(span, hashes)
            self._lock.notify_all()
        if any(each.kind is Reading.FETCH for each in self._cursors):
            self.changed.notify()

    def _differs(self, run: ByteRange, hashes: bytes) -> bool:
        """Whether a final hash in ``run`` is not the one in ``hashes``."""
        final = IntervalSet(self._final.gaps(run)).gaps(run)
        return any(
            self._hashes.get(part) != hashes[self._hashes.slots_within(part, run)] for part in final
        )

    def wait_hashes(self, span: ByteRange, timeout_s: float) -> bytes | None:
        """`hashes`, as soon as a running download has them; blocks."""
        with self._lock:
            known = self._hashes.known
            self._lock.wait_for(lambda: known.covers(span) or not self._downloads, timeout_s)
            return self.hashes(span)

    async def claim(self, wanted: ByteRange) -> Writer | None:
        """A writer for the missing pieces at the start of ``wanted``, within one segment.

        None if the first piece is here or claimed, or if the window has no room yet: try again
        after a change. Space is taken from other blobs now. Raises `DiskFailure`.
        """
        async with self._claiming:  # or several would take space for the same bytes
            return await self._claim(wanted)

    async def _claim(self, wanted: ByteRange) -> Writer | None:
        while (run := self._unclaimed(wanted)) is not None:
            self._raise_error()
            if self.is_windowed and (run := self._within_window(run)) is None:
                return None
            with self._lock:
                excess = self._stored() + run.length - min(self._allotted, self._max_bytes)
                if excess <= 0:
                    self._claimed.add(run)
                    self._blocked_at = None
                    return Writer(self, run)
            if self._allotted < self._max_bytes:
                await self._grow(min(excess, self._max_bytes - self._allotted))
            elif not await self._punch(excess):
                return None
        return None

    def store(self, writer: Writer, data: memoryview, hashes: bytes) -> None:
        """Write pieces with these hashes at ``writer``'s offset, for `Writer.write`; blocks."""
        run = ByteRange(writer.offset, writer.offset + len(data))
        with self._changing(writer):
            self._files.write(data, run.start)
            with self._lock:
                self._raise_error()
                if self._differs(run, hashes):
                    raise WrongPiece(f"the bytes of {self.digest} after {run.start} have changed")
                self._hashes.set(run, hashes)
                self._final.add(run)
                self._claimed.discard(run)
                self._have.add(run)
                self._received += run.length
                writer.offset = run.stop
                self._lock.notify_all()
        if run.stop == writer.run.stop:
            self.changed.notify()
            self._save_hashes(writer.run)

    def release(self, writer: Writer) -> None:
        """End the claim of ``writer``, for `Writer.close`."""
        with self._lock:
            if writer.is_open:
                writer.is_open = False
                self._unclaim_if_closed(writer)

    @contextmanager
    def _changing(self, writer: Writer) -> Iterator[None]:
        """The block changes the file within ``writer``'s claim, so no other writer gets that."""
        with self._lock:
            self._raise_error()
            if not writer.is_open:
                raise Unavailable(f"the download of {self.digest} has moved on")
            writer.is_busy = True
        try:
            yield
        finally:
            with self._lock:
                writer.is_busy = False
                self._unclaim_if_closed(writer)

    def _unclaim_if_closed(self, writer: Writer) -> None:
        if not writer.is_open and not writer.is_busy:
            self._claimed.discard(ByteRange(writer.offset, writer.run.stop))
            self.changed.notify()

    def _save_hashes(self, run: ByteRange) -> None:
        if self._is_trusted and not self._is_verified and (hashes := self.hashes(run)):
            self._files.save_hashes(hashes, slots_of(run, self.layout.piece_size).start)

    def _unclaimed(self, wanted: ByteRange) -> ByteRange | None:
        run = ByteRange(wanted.start, min(wanted.stop, self.layout.at(wanted.start).stop))
        with self._lock:
            for taken in (self._have, self._claimed):
                run = next(taken.gaps(run), ByteRange(run.stop, run.stop))
        return run if run.start == wanted.start and run.length else None

    async def _grow(self, count: int) -> None:
        """Get more space. If the cache has none, the space so far becomes the window."""
        if await self._reserve(count, self._allotted < self._segments_size):
            self._allotted += count
            return
        if self._allotted < MIN_WINDOW or not self._is_trusted:
            raise NoSpace(
                f"the cache has no room for {self.digest} (--cache-size, --cache-reserve)"
            )
        self._limit_to(self._allotted)

    async def shrink(self, count: int) -> None:
        """Give up to ``count`` bytes back to the cache, by a smaller window. It may become one."""
        size = max(self._allotted - count, self._segments_size if self.size else 0, MIN_WINDOW)
        is_complete = self._is_verified and not self.is_windowed
        if size >= self._allotted or is_complete or not self.is_trusted:
            return
        self._limit_to(size)
        with suppress(EagleError):  # its own readers and writers get the error
            while (excess := self._stored() - size) > 0 and await self._punch(excess):
                pass
        self._allotted = min(self._allotted, max(size, self._stored()))

    def _limit_to(self, max_bytes: int) -> None:
        with self._lock:
            self._max_bytes = min(self._max_bytes, max_bytes)
            self._follow_uploads()
        self.changed.notify()

    def _stored(self) -> int:
        with self._lock:
            return self._have.total + self._claimed.total

    # The digest

    def verify(self) -> None:
        """Hash what the digest has not taken in yet, as far as it is here; blocks.

        Raises `DigestMismatch` or `DiskFailure`.
        """
        with self._digesting:
            self._catch_up(self.size)

    @contextmanager
    def digesting(self, data: memoryview, offset: int) -> Iterator[None]:
        """The block stores ``data``; the digest takes it in meanwhile, for `Writer.write`.

        A thread that is hashing already is left alone.
        """
        if self._is_verified or not self._digesting.acquire(blocking=False):
            yield
            return
        try:
            if offset != self._digested:
                yield
            else:
                sha256 = self._sha256.copy()
                with beside(partial(sha256.update, data), is_long=len(data) >= _MIN_PARALLEL):
                    yield
                self._sha256 = sha256
                self._digested += len(data)
            self._catch_up(_CATCH_UP * len(data))
        finally:
            self._digesting.release()

    def _catch_up(self, budget: int) -> None:
        buffer = None
        while budget > 0 and not self._is_verified and self._error is None:
            with self._lock:
                run = ByteRange(self._digested, self._have.end_of(self._digested))
            if not run.length:
                break
            buffer = buffer or memoryview(bytearray(min(BUFFER_SIZE, self.size)))
            count = self._read_verified(run, buffer)
            self._sha256.update(buffer[:count])
            self._digested += count
            budget -= count
        if self._digested == self.size and not self._is_verified:
            self._finish()

    def _finish(self) -> None:
        found = f"sha256:{self._sha256.hexdigest()}"
        if found != self.digest:
            self.fail(
                DigestMismatch(f"asked for {self.digest} but the bytes are {found}; discarded")
            )
        self._raise_error()
        if not self.is_windowed:
            with suppress(DiskFailure):  # the next `files.load` computes them again
                self._files.save_verified(self.size, self.origin, self._hashes.get(self.range))
        with self._lock:
            self._is_verified = True
            self._lock.notify_all()
        self.changed.notify()

    # The window

    def _zones(self) -> IntervalSet:
        """The bytes just ahead of the cursors. They are fetched, and not punched.

        They leave a quarter of the window free, so readers that stall hold up no other.
        """
        cursors = [each for each in self._fetching() if each.unread.length]
        ahead = self._max_bytes // 2
        while True:
            zones = IntervalSet(self._zone(each, ahead) for each in cursors)
            if 4 * zones.total <= 3 * self._max_bytes or ahead <= self.layout.piece_size:
                return zones
            ahead //= 2

    def _zone(self, cursor: Cursor, ahead: int) -> ByteRange:
        stop = cursor.offset + ahead
        if cursor.kind is Reading.FETCH:  # its root needs the whole segment
            stop = max(stop, self.layout.at(cursor.offset).stop)
        return self.layout.aligned(ByteRange(cursor.offset, min(stop, cursor.stop)))

    def _within_window(self, run: ByteRange) -> ByteRange | None:
        """The start of ``run`` if a zone has it."""
        with self._lock:
            stop = self._zones().end_of(run.start)
        return ByteRange(run.start, min(run.stop, stop)) if stop > run.start else None

    async def _punch(self, count: int) -> bool:
        """Free up to ``count`` bytes outside of the zones. Returns whether any were freed."""
        now = monotonic()
        self._blocked_at = self._blocked_at or now
        if now - self._opened_at < self._peer_wait_s:
            return False
        await self.run(self.verify)
        with self._lock:
            kept = self._kept(waits_for_uploads=now - self._blocked_at < self._peer_wait_s)
            run = next((gap for here in self._have for gap in kept.gaps(here)), None)
            if run is None:
                return False
            run = self.layout.aligned(ByteRange(run.start, min(run.stop, run.start + count)))
            self._have.discard(run)
            self._uploaded.discard(run)
            self._claimed.add(run)
        with Writer(self, run) as writer:
            await self.run(self._punch_hole, writer)
        return True

    def _kept(self, *, waits_for_uploads: bool) -> IntervalSet:
        """The bytes that are not punched. An upload that has lost a piece is not waited for."""
        kept = self._zones()
        if not self._is_verified:
            digested = self._digested
            kept.add(ByteRange(digested, self._have.end_of(digested)))
        if waits_for_uploads:
            for each in self._cursors:
                if each.kind is Reading.UPLOAD and self._have.end_of(each.offset) > each.offset:
                    kept.add(self.layout.aligned(ByteRange(each.offset, self.size)))
        return kept

    def _punch_hole(self, writer: Writer) -> None:
        with self._changing(writer):
            self._files.punch(writer.run)

    def _follow_uploads(self) -> None:
        if not self.is_windowed:
            return
        fetches = [each for each in self._cursors if each.kind is Reading.FETCH]
        for cursor in fetches:
            cursor.offset = min(cursor.stop, self._uploaded.end_of(cursor.offset))
        uploads = [c.offset for c in self._cursors if c.kind is Reading.UPLOAD and c.unread.length]
        for offset in uploads:
            if self._have.end_of(offset) == offset and self._zones().end_of(offset) == offset:
                self._skip_to(offset, fetches, uploads)

    def _skip_to(self, offset: int, fetches: list[Cursor], uploads: list[int]) -> None:
        """An upload waits at ``offset``, beyond all zones: its peer has the bytes before it.

        The nearest cursor moves there, unless those bytes are being uploaded or lack their roots.
        """
        behind = (each for each in fetches if each.offset < offset < each.stop)
        if (cursor := max(behind, key=lambda each: each.offset, default=None)) is None:
            return
        is_uploading = any(cursor.offset <= each < offset for each in uploads)
        if not is_uploading and self._hashes.known.covers(ByteRange(cursor.offset, offset)):
            cursor.offset = offset


class Writer:
    """The exclusive right to fill ``run``, from its start on; a context manager."""

    def __init__(self, file: BlobFile, run: ByteRange) -> None:
        self.file = file
        self.run = run
        self.offset = run.start
        """Where the next piece goes."""
        self.is_open = True
        self.is_busy = False
        """Whether a thread changes its part of the file. The claim outlasts `close` meanwhile."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def left(self) -> int:
        """Bytes that are not written yet."""
        return self.run.stop - self.offset

    def write(self, data: memoryview, *, is_from_origin: bool = False) -> None:
        """Verify and write whole pieces; blocks. Readers get them at once.

        A peer's pieces must have the hashes of `BlobFile.expect`. The origin's define the hashes,
        unless these are final. Raises `WrongPiece` at the first wrong piece, the file's error,
        `DiskFailure`, or `Unavailable` after `close`.
        """
        assert len(data) <= self.left
        file = self.file
        with file.digesting(data, self.offset):
            hashes = hash_pieces(data, file.layout.piece_size)
            if is_from_origin and not file.is_verified:
                file.store(self, data, hashes)
            else:
                self._store_right_pieces(data, hashes)

    def _store_right_pieces(self, data: memoryview, hashes: bytes) -> None:
        file = self.file
        piece_size = file.layout.piece_size
        expected = file.hashes(ByteRange(self.offset, self.offset + len(data)))
        good = data[: count_equal(hashes, expected or b"") * piece_size]
        if good:
            file.store(self, good, hashes[slots_of(ByteRange(0, len(good)), piece_size)])
        if len(good) < len(data):
            raise WrongPiece(f"the piece at {self.offset} of {file.digest} is wrong")

    def close(self) -> None:
        """Give up what is not written. It may be called from any thread, and again."""
        self.file.release(self)


class WrongPiece(DigestMismatch):
    """A source has sent a piece with another hash. The blob's other pieces are not affected."""
