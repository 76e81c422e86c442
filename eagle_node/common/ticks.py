"""The moments at which the periodic work of a node runs.

A process that wakes finds the CPU's caches cold, which costs more than the work of an idle node. So
probes, heartbeats and polls all run at a tick, and those with a long interval at every second one.
The wall clock at the start gives the ticks their phase. On hosts with synchronised clocks, the
messages of other nodes therefore arrive while a node is awake. No safety depends on that.
"""

from __future__ import annotations

import asyncio
import math
import time

TICK_S = 0.47
"""No multiple of a cgroup's period of 0.1 s: `clock` would always find the quota just renewed."""
IDLE_TICK_S = 2 * TICK_S
"""The interval at which an idle node works."""
SAMPLE_S = TICK_S / 2
"""The interval at which a busy node looks at its transfers."""
_ROUNDING_S = 1e-5


def phase_of(clock_s: float) -> float:
    """What to add to a monotonic clock that reads ``clock_s`` now, for `tick_within`."""
    return (time.time() - clock_s) % IDLE_TICK_S


_WALL_OFFSET_S = time.time() - time.monotonic()


def now() -> float:
    """Monotonic seconds that began at the wall clock. Ticks are at the multiples of `TICK_S`."""
    return time.monotonic() + _WALL_OFFSET_S


def tick_within(start: float, seconds: float) -> float:
    """The last tick in the ``seconds`` after ``start``; their end if they are less than a tick.

    From `IDLE_TICK_S` on, it is a multiple of that.
    """
    if seconds < TICK_S:
        return start + seconds
    step_s = TICK_S if seconds < IDLE_TICK_S else IDLE_TICK_S
    return math.floor((start + seconds + _ROUNDING_S) / step_s) * step_s


def until_tick(seconds: float) -> float:
    """Seconds from now to the `tick_within` ``seconds``."""
    start = now()
    return tick_within(start, seconds) - start


def sample_within(start: float, seconds: float) -> float:
    """The last moment for samples in the ``seconds`` after ``start``; their end if they are few.

    These moments are `SAMPLE_S` apart, and as far from the ticks as possible. During the work of a
    tick, threads wait for the interpreter, so a sample would find them short of CPU.
    """
    if seconds < SAMPLE_S:
        return start + seconds
    end = start + seconds + _ROUNDING_S
    return end - (end - SAMPLE_S / 2) % SAMPLE_S


async def sleep_until_sample(seconds: float) -> None:
    """Sleep until the `sample_within` ``seconds``, so that all samples share one wake-up."""
    start = now()
    await asyncio.sleep(sample_within(start, seconds) - start)


async def sleep(seconds: float) -> None:
    """Sleep until the `tick_within` ``seconds``. It is for loops that run in an idle node."""
    await asyncio.sleep(until_tick(seconds))
