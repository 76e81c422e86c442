"""Timeouts for a process that may be short of CPU: a node that is late itself blames nobody."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from weakref import WeakKeyDictionary

_STEP_S = 0.25
"""A timeout counts in steps. A step counts for no more than this, however late it ends."""
_MIN_STEPS = 4
_SAMPLE_S = 0.47
"""No multiple of a cgroup's period of 0.1 s. Each sample would find the quota just renewed."""
_LATE = 0.03
"""The `lateness` of timers that are 15 ms late, as under a cgroup's limit."""
_MEMORY_S = 5.0
"""The time constant of `lateness`."""


@asynccontextmanager
async def timeout(
    seconds: float | None, *, unless: Callable[[], bool] | None = None, max_s: float = math.inf
) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but time in which the event loop is late does not count.

    It does not expire while ``unless()`` is true, until ``max_s`` have been counted.
    Raises `TimeoutError`.
    """
    if seconds is None:
        yield
        return
    loop = asyncio.get_running_loop()
    steps = max(_MIN_STEPS, math.ceil(seconds / _STEP_S))
    step_s = seconds / steps
    timer: asyncio.TimerHandle

    def count(done: int) -> None:
        nonlocal timer
        is_extended = done >= steps and done * step_s < max_s and unless is not None and unless()
        if done < steps or is_extended:
            timer = loop.call_later(step_s or _STEP_S, count, done + 1)
        else:
            limit.reschedule(0)

    async with asyncio.timeout(None) as limit:
        timer = loop.call_later(step_s, count, 1)
        try:
            yield
        finally:
            timer.cancel()


def lateness() -> float:
    """The share of the last seconds in which the running event loop was late, from 0 to 1.

    An idle loop has 0. One that runs its timers half a second late has 0.5. The first call starts
    the measurement.
    """
    loop = asyncio.get_running_loop()
    if loop not in _samplers:
        _samplers[loop] = _Sampler()
    return _samplers[loop].share


def is_late() -> bool:
    """Whether this process is short of CPU, and so probably are others that do the same work."""
    return lateness() >= _LATE


class _Sampler:
    """Averages the delay of a timer. It holds no reference to its loop."""

    def __init__(self) -> None:
        self.share = 0.0
        self._schedule()

    def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(_SAMPLE_S, self._sample, loop.time())

    def _sample(self, since: float) -> None:
        elapsed_s = max(_SAMPLE_S, asyncio.get_running_loop().time() - since)
        weight = 1 - math.exp(-elapsed_s / _MEMORY_S)
        self.share += weight * (1 - _SAMPLE_S / elapsed_s - self.share)
        self._schedule()


_samplers: WeakKeyDictionary[asyncio.AbstractEventLoop, _Sampler] = WeakKeyDictionary()
