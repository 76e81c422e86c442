"""Large buffers, which all threads share.

A thread has one only while it handles a batch, and not while it waits for the next. So a node needs
few of them, and they are reused while they are in the CPU's cache. A new one would cost a page
fault for each 4 KiB, which is more than to encrypt them.
"""

from __future__ import annotations

import mmap
from collections import deque
from typing import Self

MAX_BATCH = 2 << 20
"""Bytes of pieces that a thread handles at a time. Larger batches save no more CPU time."""
MIN_BATCH_S = 0.01
"""The shortest time for which a batch should fill a link. Shorter ones cost CPU time."""
_BLOCK_SIZE = MAX_BATCH + (8 << 10)
"""A batch, with its hashes and the head of its frame."""
_MIN_SHARED = 64 << 10
"""The allocator serves smaller sizes without a page fault."""
_idle = deque[memoryview](maxlen=6)
"""Unused blocks, the latest last. Pages that were never written take no memory."""


class Buffer:
    """Memory for one thread; a context manager that releases it. It can be used again after that.

    Nobody may keep a view of it beyond `release`: another thread would write to that.
    """

    def __init__(self) -> None:
        self._block: memoryview | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def take(self, size: int) -> memoryview:
        """So many bytes, which replace those of the previous call. They may hold another blob's."""
        if not _MIN_SHARED <= size <= _BLOCK_SIZE:
            return memoryview(bytearray(size))
        if self._block is None:
            try:
                self._block = _idle.pop()
            except IndexError:
                self._block = memoryview(mmap.mmap(-1, _BLOCK_SIZE, mmap.MAP_PRIVATE))
        return self._block[:size]

    def release(self) -> None:
        """Give its memory to other threads."""
        if self._block is not None:
            _idle.append(self._block)
            self._block = None
