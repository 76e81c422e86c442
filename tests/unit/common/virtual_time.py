"""An event loop whose time is driven by hand: a sleep ends at once, and the clock has moved on."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any

from eagle_node.common import clock

_TURN_S = 1e-7
"""Minimum duration of a loop iteration, so that every wait ends."""


class _Selector(selectors.SelectSelector):
    """Waits for nothing, and remembers how long it should have waited."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.now += max(timeout or 0.0, _TURN_S)
        return super().select(0)


class VirtualLoop(asyncio.SelectorEventLoop):
    """When nothing is ready to run, jumps to the time of the next timer."""

    def __init__(self) -> None:
        self._driven = _Selector()
        super().__init__(self._driven)

    def time(self) -> float:
        """Virtual seconds since the loop was made."""
        return self._driven.now

    now = time

    def stall_share(self) -> float:
        """It is never overloaded. With `now`, this makes it a `clock.Source`."""
        return 0.0


def run_virtually[T](main: Coroutine[Any, Any, T]) -> T:
    """Run ``main``; ``asyncio.get_running_loop().time`` is its clock, also for `clock`."""
    loop = VirtualLoop()
    with clock.replaced_by(loop), asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(main)
