"""Background tasks, single flight and rate limits."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any

import pytest

from eagle_node.common.tasks import (
    RateLimit,
    SingleFlight,
    Subtasks,
    TaskSet,
    background,
    failed_tasks,
    first_error,
    map_concurrently,
    monotonic,
    run_to_end,
    shield,
)
from eagle_node.common.threads import start_thread
from tests.unit.common.virtual_time import run_virtually

RATE = 1_000_000
CHUNK = 64 << 10


async def fail() -> None:
    raise ValueError("broken")


async def test_leaving_the_block_cancels_and_awaits_tasks_and_those_that_they_spawn() -> None:
    late: list[asyncio.Task[object]] = []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            late.append(tasks.spawn(asyncio.sleep(3600), name="late"))

    async with TaskSet() as tasks:
        tasks.spawn(work(), name="one")
        tasks.spawn(work(), name="two")
        await asyncio.sleep(0)
    assert [task.cancelled() for task in late] == [True, True]


async def test_a_failure_is_logged_and_others_continue(caplog: pytest.LogCaptureFixture) -> None:
    async with TaskSet() as tasks:
        other = tasks.spawn(asyncio.sleep(0.01, "done"), name="other")
        tasks.spawn(fail(), name="the failing one")
        assert await other == "done"
    assert "the failing one" in caplog.text
    assert "broken" in caplog.text


async def test_only_failures_of_essential_tasks_are_recorded() -> None:
    token = failed_tasks.set({})
    async with TaskSet() as tasks:
        tasks.spawn(asyncio.sleep(3600), name="cancelled", essential=True)
        tasks.spawn(fail(), name="consensus", essential=True)
        tasks.spawn(fail(), name="job")
        await tasks.spawn(asyncio.sleep(0), name="finished", essential=True)
    assert failed_tasks.get() == {"consensus": "ValueError: broken"}
    failed_tasks.reset(token)


async def test_run_to_end_finishes_despite_cancellation() -> None:
    may_end = asyncio.get_running_loop().create_future()
    caller = asyncio.create_task(run_to_end(asyncio.wait_for(may_end, None), name="work"))
    for _ in range(3):
        await asyncio.sleep(0)
        caller.cancel()
    assert not (await asyncio.wait([caller], timeout=0))[0]
    may_end.set_result(None)
    with pytest.raises(asyncio.CancelledError):
        await caller


async def test_a_background_task_is_cancelled_with_its_block() -> None:
    async with background(asyncio.Event().wait(), name="endless") as endless:
        pass
    assert endless.cancelled()


async def test_a_background_task_raises_and_does_not_log(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ValueError, match="broken"):
        async with background(fail(), name="failing") as failing:
            await failing
    assert caplog.text == ""


def test_the_first_leaf_of_nested_groups_is_found() -> None:
    cause = ValueError("cause")
    nested = ExceptionGroup("outer", [ExceptionGroup("inner", [cause, TypeError()]), OSError()])
    assert first_error(nested) is cause


class Flights:
    """Calls of a `SingleFlight`; each execution waits for a future of its own."""

    def __init__(self, repeat_after_s: float = math.inf) -> None:
        self.executions: list[asyncio.Future[object]] = []
        self._flights: SingleFlight[str, object] = SingleFlight(
            "test", repeat_after_s=repeat_after_s, is_stale=lambda result: result == "stale"
        )

    async def call(self, key: str = "key") -> asyncio.Task[object]:
        def work() -> asyncio.Future[object]:
            self.executions.append(asyncio.Future())
            return self.executions[-1]

        caller = asyncio.create_task(self._flights.run(key, work))
        await asyncio.sleep(1)
        return caller


def in_virtual_time[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    return wraps(test)(lambda *args, **named: run_virtually(test(*args, **named)))


@pytest.mark.parametrize("outcome", [7, ValueError("down")])
@in_virtual_time
async def test_concurrent_callers_share_one_outcome_which_is_not_cached(outcome: object) -> None:
    flights = Flights()
    callers = [await flights.call(), await flights.call()]
    (work,) = flights.executions
    work.set_exception(outcome) if isinstance(outcome, Exception) else work.set_result(outcome)
    assert await asyncio.gather(*callers, return_exceptions=True) == [outcome] * 2
    await flights.call()
    assert len(flights.executions) == 2


@in_virtual_time
async def test_the_work_of_a_key_is_cancelled_with_its_last_caller() -> None:
    flights = Flights()
    first, second, _ = [await flights.call(key) for key in ("one", "one", "two")]
    for caller, cancelled in ((first, [False, False]), (second, [True, False])):
        assert not caller.done()
        caller.cancel()
        await asyncio.sleep(1)
        assert [work.cancelled() for work in flights.executions] == cancelled
    await flights.call("one")
    assert len(flights.executions) == 3


@pytest.mark.parametrize("winner", [0, 4], ids=["first", "repeat"])
@in_virtual_time
async def test_late_callers_repeat_the_work_and_all_get_the_first_result(winner: int) -> None:
    """A repeat's error or stale result counts for nobody, and a repeat replaces the one before."""
    flights = Flights(repeat_after_s=0)
    callers = [await flights.call(), await flights.call()]
    flights.executions[1].set_exception(ValueError("expired"))
    callers.append(await flights.call())
    flights.executions[2].set_result("stale")
    callers += [await flights.call(), await flights.call()]
    assert [work.done() for work in flights.executions] == [False, True, True, True, False]
    flights.executions[winner].set_result(7)
    assert await asyncio.gather(*callers) == [7] * 5
    await asyncio.sleep(1)
    assert all(work.done() for work in flights.executions)


async def fail_when_cancelled() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(1)
        await fail()


@in_virtual_time
async def test_subtasks_end_with_their_block() -> None:
    async with Subtasks() as tasks:
        task = tasks.start(asyncio.sleep(3600), name="sleep")
    assert task.cancelled()


@pytest.mark.parametrize("block_s", [0, 3600], ids=["at the end", "in the block"])
@in_virtual_time
async def test_the_failure_of_a_subtask_is_raised_and_leaves_no_cancellation(block_s: int) -> None:
    async def run() -> None:
        async with Subtasks() as tasks:
            tasks.start(fail() if block_s else fail_when_cancelled(), name="failing")
            tasks.start(asyncio.sleep(3600), name="other")
            await asyncio.sleep(block_s)

    with pytest.raises(ValueError, match="broken"):
        await run()
    (task,) = asyncio.all_tasks()
    assert not task.cancelling()
    assert now() < 2


@pytest.mark.parametrize("block_s", [0, 3600], ids=["at the end", "in the block"])
@in_virtual_time
async def test_the_failure_of_a_subtask_swallows_no_cancellation(block_s: int) -> None:
    """The caller would handle the failure, and go on."""

    async def run() -> None:
        async with Subtasks() as tasks:
            tasks.start(fail_when_cancelled(), name="failing")
            await asyncio.sleep(block_s)

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(run(), 0.5)


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("callers", [1, 7])
@in_virtual_time
async def test_busy_callers_share_the_rate_equally(callers: int) -> None:
    limit, counts = RateLimit(RATE, clock=now), [0] * callers

    async def take(number: int) -> None:
        while now() < 10:
            await limit.take(CHUNK)
            counts[number] += CHUNK

    await asyncio.gather(*map(take, range(callers)))
    assert limit.taken / now() == pytest.approx(RATE, rel=0.05)
    assert max(counts) - min(counts) <= 2 * CHUNK


@in_virtual_time
async def test_no_caller_waits_long_for_its_step_among_many() -> None:
    """A receiver gives up a sender that is silent for three seconds."""
    limit = RateLimit(RATE, clock=now)
    waits_s = []

    async def take() -> None:
        while (began := now()) < 10:
            await limit.take(limit.step(RATE))
            waits_s.append(now() - began)

    await asyncio.gather(*(take() for _ in range(64)))
    assert max(waits_s) < 1.5
    assert waits_s[-1] < 0.6


@in_virtual_time
async def test_callers_are_served_in_fifo_order() -> None:
    limit, served = RateLimit(RATE, clock=now), []

    async def take(count: int) -> None:
        await limit.take(count)
        served.append(count)

    await asyncio.gather(take(3 * RATE), take(1), take(RATE))
    assert served == [3 * RATE, 1, RATE]


@pytest.mark.parametrize(("charges", "delay_s"), [(1, 0.9), (3600, RateLimit.DEBT_S)])
@in_virtual_time
async def test_charged_bytes_delay_a_caller_by_a_bounded_time(charges: int, delay_s: float) -> None:
    limit = RateLimit(RATE, clock=now)
    for _ in range(charges):
        limit.charge(RATE)
    await limit.take(1)
    assert now() == pytest.approx(delay_s, abs=0.01)


@in_virtual_time
async def test_only_a_tenth_of_a_second_of_unused_rate_is_saved_up() -> None:
    limit = RateLimit(RATE, clock=now)
    await asyncio.sleep(3600)
    await limit.take(2 * RATE)
    assert now() == pytest.approx(3601.9, abs=0.01)


@in_virtual_time
async def test_a_rate_of_zero_only_counts() -> None:
    limit = RateLimit(0, clock=now)
    limit.charge(1 << 40)
    await limit.take(1 << 40)
    assert (limit.taken, round(now(), 3)) == (1 << 40, 0)


@in_virtual_time
async def test_removing_the_limit_wakes_waiting_callers() -> None:
    limit = RateLimit(RATE, clock=now)
    waiting = asyncio.create_task(limit.take(1000 * RATE))
    await asyncio.sleep(0.5)
    assert limit.has_waiters
    limit.rate = 0
    await waiting
    assert (now() <= 1.5, limit.has_waiters) == (True, False)


@in_virtual_time
async def test_a_cancelled_caller_does_not_block_the_next() -> None:
    limit = RateLimit(RATE, clock=now)
    first, second = (asyncio.create_task(limit.take(count)) for count in (2 * RATE, 1))
    await asyncio.sleep(0.5)
    first.cancel()
    await second
    assert (first.cancelled(), limit.has_waiters) == (True, False)


async def test_threads_and_tasks_share_one_rate() -> None:
    limit = RateLimit(RATE)
    began = monotonic()
    threads = [start_thread(limit.take_blocking, RATE // 20) for _ in range(5)]
    await asyncio.gather(limit.take(RATE // 20), *threads)
    assert limit.taken == 0.3 * RATE
    assert monotonic() - began >= 0.29 - RateLimit.BURST_S


@pytest.mark.parametrize(
    ("rate", "step"), [(0, CHUNK), (1, 1024), (100_000, 5000), (1 << 30, CHUNK)]
)
def test_a_step_takes_a_twentieth_of_a_second(rate: int, step: int) -> None:
    assert RateLimit(rate).step(CHUNK) == step


@pytest.mark.parametrize("count", [0, 2, 20])
async def test_a_concurrent_map_keeps_the_order_and_uses_its_limit(count: int) -> None:
    running: set[int] = set()
    peak = 0

    async def negate(number: int) -> int:
        nonlocal peak
        running.add(number)
        peak = max(peak, len(running))
        for _ in range(count - number):
            await asyncio.sleep(0)
        running.remove(number)
        return -number

    assert await map_concurrently(negate, range(count), limit=3) == [-n for n in range(count)]
    assert peak == min(count, 3)


async def test_the_first_error_of_a_concurrent_map_ends_all_its_work() -> None:
    ended: set[int] = set()

    async def work(number: int) -> None:
        try:
            await (fail() if number == 2 else asyncio.Event().wait())
        finally:
            await asyncio.sleep(0)
            ended.add(number)

    with pytest.raises(ValueError, match="broken"):
        await map_concurrently(work, range(20), limit=3)
    assert ended == {0, 1, 2}


@pytest.mark.parametrize("fails_at_once", [False, True])
async def test_the_error_of_a_shielded_future_is_not_logged_for_a_cancelled_caller(
    fails_at_once: bool, caplog: pytest.LogCaptureFixture
) -> None:
    shared: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    leaves, stays = (asyncio.create_task(shield(shared)) for _ in range(2))
    await asyncio.sleep(0)
    leaves.cancel()
    if not fails_at_once:
        await asyncio.wait([leaves])
    shared.set_exception(KeyError("no such blob"))
    with pytest.raises(KeyError, match="no such blob"):
        await stays
    assert leaves.cancelled()
    assert not caplog.records
