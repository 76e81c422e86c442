"""Limits the downloads from other nodes that run at a time, while CPU time is short.

A download costs CPU time also while it waits: timers, heartbeats, pings and a connection of its
own. With hundreds of them, a starved node does little else. A download that waits here costs none.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from eagle_node.common.tasks import background, monotonic

SLOTS = 8
_HELD_S = 0.05
"""A download frees its slot after this time if no node is late. So a slow one blocks no other."""
_STUCK_S = 2.0
"""While one is late, a download frees its slot early only if no slot was freed for so long."""


class Admission:
    """The slots of one node."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(SLOTS)
        self._freed_at = 0.0

    @asynccontextmanager
    async def slot(self, is_late: Callable[[], bool]) -> AsyncIterator[None]:
        """Wait for a slot, in the order of the calls. It is free again when the block ends.

        ``is_late`` tells whether this node or a seeder is short of CPU.
        """
        await self._slots.acquire()
        async with background(self._hold(is_late), name="slot") as holding:
            holding.add_done_callback(self._free)
            yield

    async def _hold(self, is_late: Callable[[], bool]) -> None:
        taken_at = monotonic()
        await asyncio.sleep(_HELD_S)
        while is_late():
            left_s = max(taken_at, self._freed_at) + _STUCK_S - monotonic()
            if left_s <= 0:
                self._freed_at = monotonic()
                return
            await asyncio.sleep(left_s)

    def _free(self, _: object) -> None:
        self._freed_at = monotonic()
        self._slots.release()
