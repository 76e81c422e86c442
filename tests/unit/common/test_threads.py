"""Threads for blocking work, and their signal to the event loop."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import weakref

import pytest

from eagle_node.common.errors import Overloaded
from eagle_node.common.threads import MAX_THREADS, Signal, start_thread


async def test_threads_that_hang_hold_up_no_other() -> None:
    """Cancelling the future of one does not disturb it."""
    may_end = threading.Event()
    cancelled, *hanging = [start_thread(may_end.wait) for _ in range(64)]
    cancelled.cancel()
    assert await start_thread(sum, (1, 2)) == 3
    may_end.set()
    assert all(await asyncio.gather(*hanging))


async def test_work_beyond_the_limit_of_threads_is_refused_until_some_have_ended() -> None:
    may_end = threading.Event()
    hanging = [start_thread(may_end.wait) for _ in range(MAX_THREADS + 1)]
    may_end.set()
    await asyncio.wait(hanging)
    with pytest.raises(Overloaded, match=f"{MAX_THREADS} threads"):
        await asyncio.gather(*hanging)
    assert await start_thread(sum, (1, 2)) == 3


async def test_an_error_reaches_the_waiter_and_keeps_no_local_alive() -> None:
    """A local may be an open file."""
    alive: weakref.WeakSet[threading.Event] = weakref.WeakSet()

    def fail() -> None:
        local = threading.Event()
        alive.add(local)
        raise OSError("broken")

    with pytest.raises(OSError, match="broken"):
        await start_thread(fail)
    assert not alive


async def test_an_exhausted_iterator_in_a_thread_is_an_error() -> None:
    with pytest.raises(RuntimeError, match="StopIteration"):
        await start_thread(next, iter(()))


def test_the_process_exits_while_a_thread_hangs() -> None:
    program = (
        "import asyncio, time; from eagle_node.common.threads import start_thread\n"
        "async def main(): start_thread(time.sleep, 3600)\n"
        "asyncio.run(main())"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


async def test_no_change_of_a_thread_is_missed() -> None:
    """The thread makes each change right after the task has seen the one before."""
    signal = Signal()
    seen = threading.Semaphore(0)
    count = 0

    def change() -> None:
        nonlocal count
        for _ in range(2000):
            count += 1
            signal.notify()
            seen.acquire()

    changing = start_thread(change)
    last = 0
    async for _ in signal.changes():
        if count > last:
            last = count
            seen.release()
        if last == 2000:
            break
    await changing


async def test_a_task_that_changes_the_state_itself_lets_others_run() -> None:
    signal = Signal()
    other = asyncio.create_task(asyncio.sleep(0))
    async for _ in signal.changes():
        signal.notify()
        if other.done():
            break


async def test_without_a_change_only_a_tick_wakes_a_task() -> None:
    signal = Signal()
    waiting = asyncio.create_task(signal.wait(signal.version, None))
    ticks = signal.changes(0.01)
    for _ in range(3):
        await anext(ticks)
    assert not waiting.done()
    signal.notify()
    await waiting


async def test_a_task_sleeps_until_its_condition_holds_which_is_checked_once_in_a_turn() -> None:
    signal = Signal()
    answers = [True, False]
    waiting = asyncio.create_task(signal.wait(signal.version, None, answers.pop))
    await asyncio.sleep(0)
    for _ in range(100):
        signal.notify()
    await signal.wait(signal.version, 0.01)
    assert answers == [True]
    assert not waiting.done()
    await start_thread(signal.notify)
    await waiting


@pytest.mark.parametrize("timeout_s", [0.0, -1.0])
async def test_a_wait_whose_time_is_over_ends_without_a_change(timeout_s: float) -> None:
    signal = Signal()
    async with asyncio.timeout(30):
        await signal.wait(signal.version, timeout_s)
