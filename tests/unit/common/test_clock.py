"""Time that skips the stalls of this process."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from eagle_node.common import clock
from tests.support.clock import ManualClock


def stall(seconds: float) -> None:
    """Block the event loop."""
    time.sleep(seconds)


async def test_a_timeout_expires() -> None:
    with pytest.raises(TimeoutError):
        async with clock.timeout(0.02):
            await asyncio.Event().wait()


async def test_a_stall_does_not_end_a_timeout() -> None:
    answer = asyncio.Event()
    async with clock.timeout(0.1):
        stall(0.2)
        asyncio.get_running_loop().call_later(0.01, answer.set)
        await answer.wait()


async def test_a_reason_extends_a_timeout_up_to_its_maximum() -> None:
    asked = []

    def has_reason() -> bool:
        asked.append(True)
        return True

    with pytest.raises(TimeoutError):
        async with clock.timeout(0.04, unless=has_reason, max_s=0.075):
            await asyncio.Event().wait()
    assert len(asked) == 4


async def test_tasks_and_threads_skip_a_stall_and_it_counts_as_overload() -> None:
    assert not clock.is_overloaded()
    stopwatch = clock.Stopwatch()
    stall(2.0)
    with ThreadPoolExecutor() as threads:
        during_s = threads.submit(lambda: stopwatch.elapsed_s).result()
    assert during_s < 1.0
    began = time.monotonic()
    await asyncio.sleep(0.01)
    assert during_s <= stopwatch.elapsed_s <= during_s + time.monotonic() - began
    assert clock.is_overloaded()


def test_time_runs_on_after_the_event_loop_has_ended() -> None:
    async def start() -> clock.Stopwatch:
        return clock.Stopwatch()

    stopwatch = asyncio.run(start())
    time.sleep(1.0)
    assert stopwatch.elapsed_s >= 1.0


async def test_a_timeout_follows_a_replaced_clock() -> None:
    manual = ManualClock(share=1.0)
    with clock.replaced_by(manual):
        async with clock.timeout(0.05):
            await asyncio.sleep(0.1)
        stopwatch = clock.Stopwatch()
        manual.seconds += 60
        assert stopwatch.elapsed_s == 60
        assert clock.is_overloaded()
