"""Decides which of a node's overlapping ranges fetches a piece. It does no I/O.

The parent of a range is a node that has asked the seeder for these bytes before. If each node
fetched a piece with its first request for it, no two nodes could wait for each other. But a short
read must not wait for a long prefetch. So a later range takes pieces too, until an earlier one
catches up with it:

    the earlier range   requests nothing beyond the later one's requests, so its own stay in order
    the later range     leaves the next piece to the earlier one, unless it has requested that
                        already; it gives its requests up when its parent says that it waits

The seeder could instead name only parents that are earlier in all overlapping ranges. Among many
nodes there are few of those, and it would send most copies itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from msgspec import Struct

from eagle_node.cache.window import Window
from eagle_node.common.ranges import ByteRange
from eagle_node.peer.receiver import Overtaken, Transfer


class RangeTransfer(Struct, frozen=True):
    """The transfer that fetches ``run``. The other fields are those of its `Roots`."""

    run: ByteRange
    transfer: Transfer
    answered_at: float
    awaits_root: Callable[[int], bool]

    def is_ready_for(self, offset: int, window: Window) -> bool:
        """Whether it needs the piece at ``offset`` next, and has its root."""
        head = window.next_of_range(self.run)
        return head is not None and head.start == offset and not self.awaits_root(offset)


class Overlaps:
    """The range transfers of one download."""

    def __init__(self) -> None:
        self._running: list[RangeTransfer] = []

    @contextmanager
    def running(self, own: RangeTransfer) -> Iterator[None]:
        """``own`` requests pieces during the block."""
        self._running.append(own)
        try:
            yield
        finally:
            self._running.remove(own)

    def request_limit(self, own: RangeTransfer, window: Window) -> int:
        """The offset before which ``own`` may request pieces now.

        Raises `Overtaken` if it has to give its requests up.
        """
        if (head := window.next_of_range(own.run)) is None:
            return own.run.start
        earlier = (each for each in self._running if each.answered_at < own.answered_at)
        if any(each.is_ready_for(head.start, window) for each in earlier):
            if all(each.start != head.start for each in own.transfer.requested()):
                return head.start
            if own.transfer.is_peer_waiting:
                raise Overtaken
        later = (each for each in self._running if each.answered_at > own.answered_at)
        taken = (run for each in later for run in each.transfer.requested())
        return min((run.start for run in taken if run.stop > head.start), default=own.run.stop)
