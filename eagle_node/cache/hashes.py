"""How a piece is checked: by its BLAKE3 hash. No other file knows the function.

The **root** of a span (`Layout.is_span`) is the hash of its piece hashes. A seeder sends roots, and
a peer the piece hashes. Without a cluster key, a node must name a span's root to get its bytes.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial

from blake3 import blake3

from eagle_node.common.layout import Layout
from eagle_node.common.ranges import ByteRange, IntervalSet

HASH_SIZE = 32
_PAGE = 64 * HASH_SIZE
"""Bytes of hashes that are allocated at a time."""


def hash_pieces(data: memoryview, piece_size: int) -> bytes:
    """The hashes of the pieces in ``data``, one after the other. It takes 0.4 CPU s/GB."""
    hasher = blake3()  # a new one for each piece would add 6 %
    hashes = []
    for start in range(0, len(data), piece_size):
        hashes.append(hasher.update(data[start : start + piece_size]).digest())
        hasher.reset()
    return b"".join(hashes)


def root_of(hashes: bytes) -> bytes:
    """The root of the span whose pieces have these hashes."""
    return blake3(hashes).digest()


def count_equal(found: bytes, expected: bytes) -> int:
    """How many pieces are right before the first wrong one."""
    if expected.startswith(found):
        return len(found) // HASH_SIZE
    starts = range(0, len(found), HASH_SIZE)
    is_wrong = (found[at : at + HASH_SIZE] != expected[at : at + HASH_SIZE] for at in starts)
    return next(count for count, wrong in enumerate(is_wrong) if wrong)


def slots_of(run: ByteRange, piece_size: int) -> slice:
    """Where the hashes of ``run``, which is whole pieces, are among all hashes of a blob."""
    return slice(run.start // piece_size * HASH_SIZE, -(-run.stop // piece_size) * HASH_SIZE)


class PieceHashes:
    """The known piece hashes of one blob. It grows with them, not with a size that was stated.

    ``stored`` has the hashes from the blob's start on; zeros stand for an unknown one.
    """

    def __init__(self, layout: Layout, stored: bytes = b"", *, is_complete: bool = False) -> None:
        self._piece_size = layout.piece_size
        self._layout = layout
        self._pages: defaultdict[int, bytearray] = defaultdict(partial(bytearray, _PAGE))
        """By the position of their first byte among all hashes."""
        self.known = IntervalSet()
        """The bytes whose hashes are known."""
        for run in [ByteRange(0, layout.size)] if is_complete else self._runs_in(stored):
            self.set(run, stored[slots_of(run, self._piece_size)])

    def get(self, run: ByteRange) -> bytes:
        """The hashes of ``run``, which is whole pieces; zeros for the unknown ones."""
        slots = slots_of(run, self._piece_size)
        pages = range(slots.start - slots.start % _PAGE, slots.stop, _PAGE)
        return b"".join(
            [self._pages[at][max(0, slots.start - at) : slots.stop - at] for at in pages]
        )

    def set(self, run: ByteRange, hashes: bytes) -> None:
        """Record the hashes of ``run``, which is whole pieces."""
        first = slots_of(run, self._piece_size).start
        done = 0
        while done < len(hashes):
            at = (first + done) % _PAGE
            part = hashes[done : done + _PAGE - at]
            self._pages[first + done - at][at : at + len(part)] = part
            done += len(part)
        self.known.add(run)

    def slots_within(self, part: ByteRange, run: ByteRange) -> slice:
        """Where the hashes of ``part`` are among those of ``run``."""
        return slots_of(ByteRange(part.start - run.start, part.stop - run.start), self._piece_size)

    def _runs_in(self, stored: bytes) -> list[ByteRange]:
        runs = IntervalSet()
        size = self._layout.size
        for number, start in enumerate(range(0, size, self._piece_size)):
            slot = stored[number * HASH_SIZE : (number + 1) * HASH_SIZE]
            if len(slot) < HASH_SIZE:
                break
            if any(slot):
                runs.add(ByteRange(start, min(start + self._piece_size, size)))
        return list(runs)
