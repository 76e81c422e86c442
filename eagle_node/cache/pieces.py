"""The state of each piece of one open blob. It does no I/O, and any thread may use it.

    missing ──claim──▶ claimed ──add──▶ here ──drop, or the window moves──▶ missing

A piece's hash is **final** once the piece has been written, or read and found right. It cannot
change then, so whatever proves the hashes also proves what all readers have got.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable

from eagle_node.cache.hashes import PieceHashes, root_of
from eagle_node.common.layout import Layout
from eagle_node.common.ranges import ByteRange, IntervalSet

FRESH_S = 5.0
"""A piece is fresh for so long after its write, or up to twice as long. Unless memory is short, it
is then still in the page cache, so no disk has had a chance to change it."""


class Pieces:
    """Which pieces are here, claimed and final, and their hashes. All runs are whole pieces.

    ``hashes`` has those of the pieces that are here. Each method is atomic; hold `lock` to make
    several of them one step.
    """

    def __init__(self, layout: Layout, hashes: PieceHashes, *, is_verified: bool) -> None:
        self.layout = layout
        self.lock = threading.RLock()
        """The only lock of an open blob's state."""
        self._hashes = hashes
        self._here = hashes.known.copy()
        self._final = hashes.known.copy() if is_verified else IntervalSet()
        """The hashes of an earlier download are not final: they may be damaged."""
        self._claimed = IntervalSet()
        self._planned = IntervalSet()
        """The claimed pieces that a parent of the plan is to send."""
        self._fresh = IntervalSet()
        self._fresh_before = IntervalSet()
        """What was written in the period of `FRESH_S` before that of ``_fresh``."""
        self._fresh_period = 0
        self._waiters: dict[threading.Lock, Callable[[], bool]] = {}
        self._is_verified = is_verified
        self._is_trusted = True
        self._digested = 0

    # Where the pieces are

    def here(self) -> IntervalSet:
        """The bytes that are here."""
        with self.lock:
            return self._here.copy()

    def claimed(self) -> IntervalSet:
        """The bytes that writers are filling."""
        with self.lock:
            return self._claimed.copy()

    def end_of(self, offset: int) -> int:
        """The first missing byte from ``offset`` on."""
        with self.lock:
            return self._here.end_of(offset)

    def fresh_end_of(self, offset: int, now: float) -> int:
        """The first byte from ``offset`` on that is missing, or was not written just now."""
        with self.lock:
            self._expire_fresh(now)
            end = self._fresh.end_of(self._fresh_before.end_of(offset))
            return min(end, self._here.end_of(offset))

    def missing(self, run: ByteRange) -> list[ByteRange]:
        """The parts of ``run`` that are not here, claimed or not."""
        with self.lock:
            return list(self._here.gaps(run))

    def unclaimed(self, run: ByteRange) -> list[ByteRange]:
        """The parts of ``run`` that are neither here nor claimed."""
        with self.lock:
            return [part for gap in self._here.gaps(run) for part in self._claimed.gaps(gap)]

    @property
    def stored_bytes(self) -> int:
        """Bytes that are here or claimed."""
        with self.lock:
            return self._here.total + self._claimed.total

    def claim(self, run: ByteRange) -> None:
        """Give ``run`` to one writer. What is here of it becomes missing."""
        with self.lock:
            self._here.discard(run)
            self._claimed.add(run)

    def mark_planned(self, run: ByteRange) -> None:
        """Record that the claimed ``run`` is requested from a parent of the plan."""
        with self.lock:
            self._planned.add(run)

    def planned(self, run: ByteRange) -> list[ByteRange]:
        """The parts of ``run`` that a parent of the plan has yet to send."""
        with self.lock:
            return list(self._planned.within(run))

    def unclaim(self, run: ByteRange) -> None:
        """End the claim of ``run``."""
        with self.lock:
            self._claimed.discard(run)
            self._planned.discard(run)

    def add(self, run: ByteRange, hashes: bytes, now: float) -> bool:
        """Record that the claimed ``run`` was written. Returns False if a final hash differs."""
        with self.lock:
            if self._differs(run, hashes):
                return False
            self._hashes.set(run, hashes)
            self._final.add(run)
            self.unclaim(run)
            self._here.add(run)
            self._expire_fresh(now)
            self._fresh.add(run)
            self.wake()
            return True

    def drop(self, runs: Iterable[ByteRange]) -> list[ByteRange]:
        """Make damaged pieces missing. Returns those that were here."""
        with self.lock:
            dropped = [part for run in IntervalSet(runs) for part in self._here.within(run)]
            for run in dropped:
                self._here.discard(run)
                for part in self._final.gaps(run):
                    self._hashes.known.discard(part)
            return dropped

    def _expire_fresh(self, now: float) -> None:
        period = int(now / FRESH_S)
        if period > self._fresh_period:
            self._fresh_before = self._fresh if period == self._fresh_period + 1 else IntervalSet()
            self._fresh = IntervalSet()
            self._fresh_period = period

    # Their hashes

    def has_hashes(self, run: ByteRange) -> bool:
        """Whether all hashes of ``run`` are known. Its bytes may be on their way."""
        with self.lock:
            return self._hashes.known.covers(run)

    def hashes_end_of(self, offset: int) -> int:
        """The first byte from ``offset`` on whose hash is not known."""
        with self.lock:
            return self._hashes.known.end_of(offset)

    def hashes(self, run: ByteRange) -> bytes | None:
        """The hashes of ``run``, if all are known."""
        with self.lock:
            return self._hashes.get(run) if self._hashes.known.covers(run) else None

    def root(self, run: ByteRange) -> bytes | None:
        """The root of ``run``, if it is known."""
        hashes = self.hashes(run)
        return None if hashes is None else root_of(hashes)

    def expect(self, run: ByteRange, hashes: bytes) -> bool:
        """Record the hashes of pieces that will arrive. False if a final one differs."""
        with self.lock:
            if self._differs(run, hashes):
                return False
            self._hashes.set(run, hashes)
            self.wake()
            return True

    def compare(self, run: ByteRange, found: bytes) -> list[ByteRange]:
        """The pieces of ``run`` that were read with wrong hashes. The others become final.

        ``found`` has the hashes of the bytes that were read. It is shorter after a short read.
        """
        with self.lock:
            expected = self._hashes.get(run)
            if found == expected:
                self._final.add(run)
                return []
            wrong = []
            piece_size = self.layout.piece_size
            for start in range(run.start, run.stop, piece_size):
                piece = ByteRange(start, min(start + piece_size, run.stop))
                slots = self._hashes.slots_within(piece, run)
                if found[slots] == expected[slots]:
                    self._final.add(piece)
                else:
                    wrong.append(piece)
            return wrong

    def _differs(self, run: ByteRange, hashes: bytes) -> bool:
        """Whether a final hash in ``run`` is not the one in ``hashes``."""
        return any(
            self._hashes.get(part) != hashes[self._hashes.slots_within(part, run)]
            for part in self._final.within(run)
        )

    # What proves the hashes

    @property
    def is_verified(self) -> bool:
        """Whether the hashes are those of the blob. Pieces may be missing all the same."""
        return self._is_verified

    @property
    def is_trusted(self) -> bool:
        """Whether clients may get pieces already."""
        return self._is_trusted or self._is_verified

    @property
    def digested(self) -> int:
        """How many bytes from the blob's start were fed to the digest."""
        return self._digested

    def note_digested(self, count: int) -> None:
        """Record that ``count`` more bytes were fed to the digest."""
        self._digested += count

    def distrust(self) -> None:
        """Bytes from an untrusted node follow. Clients get no more until the digest proves them.

        The pieces are not kept for a later download either.
        """
        self._is_trusted = False

    def mark_verified(self) -> None:
        """All hashes are known, and proved."""
        with self.lock:
            self._is_verified = True
            self._final = self._hashes.known.copy()
            self.wake()

    # Threads that wait

    def wait(self, is_ready: Callable[[], bool], timeout_s: float | None) -> None:
        """Block until ``is_ready()``, or for the timeout. The caller must not hold `lock`.

        The thread that calls `wake` evaluates ``is_ready``, so no thread wakes for nothing.
        """
        with self.lock:
            if is_ready():
                return
            waiter = threading.Lock()
            waiter.acquire()
            self._waiters[waiter] = is_ready
        if not waiter.acquire(timeout=-1 if timeout_s is None else timeout_s):
            with self.lock:
                self._waiters.pop(waiter, None)

    def wake(self) -> None:
        """Wake the threads whose condition is true now."""
        with self.lock:
            for waiter in [each for each, is_ready in self._waiters.items() if is_ready()]:
                del self._waiters[waiter]
                waiter.release()

    def check(self) -> None:
        """Assert that no piece is both here and claimed, and that those here have hashes."""
        with self.lock:
            assert not any(self._claimed.within(run) for run in self._here)
            assert all(map(self._hashes.known.covers, (*self._here, *self._final)))
