"""Time without this process's own stalls, for every timeout that blames somebody else.

A process that is paused, or short of CPU, cannot tell whether others were silent meanwhile. So one
timer watches the event loop, and the clock stands still while that timer is overdue. The share of
such time is the node's one measure of its own health, as in Lifeguard (Dadgar et al., 2018).

Tasks and threads may call all but `timeout`. What must also expire during a stall, such as a
lease or a cached answer, uses `tasks.monotonic`.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Protocol

from eagle_node.common.ticks import IDLE_TICK_S, TICK_S, until_tick

OVERLOADED = 0.03
"""The `stall_share` of timers that are 15 ms overdue, as under a cgroup's CPU limit."""
_MEMORY_S = 5.0
"""The time constant of `stall_share`: one garbage collection does not make a node overloaded."""
_IDLE_CPU_S = 0.02
"""A process that has used less CPU time between two samples is idle, and takes half as many."""
_STEPS = 4
"""A timeout has so many steps, and a stall ends at most one. Sockets are read between them."""
_RECHECK_S = 0.25
"""An extended timeout ends at most so long after its reason has."""
_PRECISION_S = 0.01
"""A step may end so much too early. That saves a second timer, as no sample is quite on time."""


def now() -> float:
    """Monotonic seconds that skip the stalls of this process. Only differences have a meaning.

    All events of one stall have the same time, so equal times say nothing about their order.
    """
    return _source.now()


def stall_share() -> float:
    """The share of the last seconds that the event loop has lost to stalls, from 0 to 1.

    An idle loop has 0. One that runs its timers half a second overdue has 0.5.
    """
    return _source.stall_share()


def is_overloaded() -> bool:
    """Whether this process is short of CPU, and so probably are others that do the same work."""
    return _source.stall_share() >= OVERLOADED


class Stopwatch:
    """Measures by `now`, from its creation."""

    def __init__(self) -> None:
        self._started_at = now()

    @property
    def elapsed_s(self) -> float:
        """Seconds since the start, without stalls."""
        return now() - self._started_at

    def restart(self) -> None:
        """Count from zero again."""
        self._started_at = now()


@asynccontextmanager
async def timeout(
    seconds: float | None, *, unless: Callable[[], bool] | None = None, max_s: float = math.inf
) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but stalls do not count. Raises `TimeoutError`.

    It does not expire while ``unless()`` is true, until ``max_s`` have been counted.
    """
    if seconds is None:
        yield
        return
    loop = asyncio.get_running_loop()
    extension_s = min(_RECHECK_S, seconds / _STEPS) or _RECHECK_S
    timer: asyncio.TimerHandle

    def begin_step(done: int) -> None:
        nonlocal timer
        counted_s = seconds + (done - _STEPS) * extension_s
        if done < _STEPS:
            step_s = seconds / _STEPS
        elif counted_s < max_s and unless is not None and unless():
            step_s = extension_s
        else:
            limit.reschedule(0)
            return
        timer = loop.call_later(step_s, end_step, done, now() + step_s)

    def end_step(done: int, due: float) -> None:
        nonlocal timer
        if (left_s := due - now()) > _PRECISION_S:
            timer = loop.call_later(left_s, end_step, done, due)
        else:
            begin_step(done + 1)

    async with asyncio.timeout(None) as limit:
        begin_step(0)
        try:
            yield
        finally:
            timer.cancel()


class Source(Protocol):
    """What the functions of this module read."""

    def now(self) -> float:
        """See `clock.now`."""

    def stall_share(self) -> float:
        """See `clock.stall_share`."""


def source() -> Source:
    """The present source, for a replacement that changes only a part of it."""
    return _source


@contextmanager
def replaced_by(other: Source) -> Iterator[None]:
    """The whole process reads ``other`` during the block. It is for tests and simulations."""
    global _source
    original = _source
    _source = other
    try:
        yield
    finally:
        _source = original


class _LoopWatch:
    """Watches the first event loop that asks, while that runs. Without one, all time counts."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._state = (math.inf, 0.0)
        """When the next sample is due, and all stalls so far. Threads read both at once."""
        self._share = 0.0
        self._cpu_s = 0.0
        """The process's CPU time at the last sample."""

    def now(self) -> float:
        self._watch()
        due, stalled_s = self._state
        return min(time.monotonic(), due) - stalled_s

    def stall_share(self) -> float:
        self._watch()
        return self._share

    def _watch(self) -> None:
        if self._loop is not None and self._loop.is_running():
            return
        with self._lock:
            if self._loop is not None and self._loop.is_running():
                return
            self._loop = None
            self._share = 0.0
            self._state = (math.inf, self._state[1])
            with suppress(RuntimeError):  # this thread has no event loop
                self._loop = asyncio.get_running_loop()
                self._schedule(self._loop, time.monotonic(), self._state[1])

    def _schedule(self, loop: asyncio.AbstractEventLoop, start: float, stalled_s: float) -> None:
        pause_s = self._pause_s()
        self._state = (start + pause_s, stalled_s)
        loop.call_later(pause_s, self._sample, loop, self._state, pause_s)

    def _pause_s(self) -> float:
        """The time until the next sample. At most so much of a stall counts."""
        cpu_before_s = self._cpu_s
        self._cpu_s = time.process_time()
        if self._share >= OVERLOADED:
            return TICK_S / 2
        return until_tick(IDLE_TICK_S if self._cpu_s - cpu_before_s < _IDLE_CPU_S else TICK_S)

    def _sample(
        self, loop: asyncio.AbstractEventLoop, state: tuple[float, float], pause_s: float
    ) -> None:
        if state is not self._state:  # the loop was stopped meanwhile, and lost the watch
            return
        due, stalled_s = state
        sampled_at = time.monotonic()
        overdue_s = max(0.0, sampled_at - due)
        weight = 1 - math.exp(-(pause_s + overdue_s) / _MEMORY_S)
        self._share += weight * (overdue_s / (TICK_S + overdue_s) - self._share)
        self._schedule(loop, sampled_at, stalled_s + overdue_s)


_source: Source = _LoopWatch()
