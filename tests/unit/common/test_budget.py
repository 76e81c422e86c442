"""Who gets the node's memory when there is too little."""

from __future__ import annotations

import asyncio
import gc
import mmap
import weakref
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import count

import pytest

from eagle_node.common.budget import (
    STALLED,
    DocumentCache,
    Pace,
    Pool,
    current_budget,
    free_garbage,
)
from eagle_node.common.errors import Overloaded
from eagle_node.common.tasks import TaskSet, background
from tests.support import MIB
from tests.support.waiting import until


class Work:
    """Blocks that use one byte each of a pool of four, of which a host gets three."""

    def __init__(self, tasks: TaskSet) -> None:
        self._tasks = tasks
        self.pool = Pool("things", 4, max_waiters=5)
        self.running: list[str] = []
        self.failed: list[str] = []

    async def start(self, names: str, pace: Pace | None = None) -> list[asyncio.Task[None]]:
        """One for each name, whose first letter is its host. By default they move fast."""
        pace = pace or Pace(count(step=MIB).__next__)
        started = [self._tasks.spawn(self._run(name, pace), name=name) for name in names.split()]
        await asyncio.sleep(0)
        return started

    async def _run(self, name: str, pace: Pace) -> None:
        try:
            async with self.pool.use(name[0], 1, pace):
                self.running.append(name)
                try:
                    await asyncio.Event().wait()
                finally:
                    self.running.remove(name)
        except Overloaded:
            self.failed.append(name)


@pytest.fixture
async def work() -> AsyncIterator[Work]:
    async with TaskSet() as tasks:
        made = Work(tasks)
        yield made
    assert made.pool.used == 0


async def test_a_host_waits_beyond_its_share_and_another_does_not(work: Work) -> None:
    first, *_ = await work.start("a1 a2 a3 a4 a5 b1")
    assert work.running == ["a1", "a2", "a3", "b1"]
    first.cancel()
    await until(lambda: work.running == ["a2", "a3", "b1", "a4"])
    assert (work.failed, work.pool.shortage) == ([], "")


async def test_free_bytes_go_to_the_host_that_has_least(work: Work) -> None:
    first, *_ = await work.start("a1 a2 a3 b1 a4 c1")
    first.cancel()
    await until(lambda: work.running == ["a2", "a3", "b1", "c1"])


async def test_a_stalled_claim_is_ended_for_its_own_host_and_one_that_moves_is_not(
    work: Work,
) -> None:
    await work.start("a1 a2")
    await work.start("a3", STALLED)
    await work.start("a4 a5")
    await until(lambda: work.running == ["a1", "a2", "a4"])
    assert work.failed == ["a3"]
    assert "things have used up" in work.pool.shortage


async def test_a_slow_claim_is_ended_only_for_a_host_that_has_less(work: Work) -> None:
    await work.start("a1 a2 a3 b1 a4 c1", Pace())
    await until(lambda: "c1" in work.running)
    assert work.failed == ["a1"]
    assert "a4" not in work.running


async def test_a_full_queue_refuses_the_host_with_most_waiters(work: Work) -> None:
    await work.start("a1 a2 a3 b1 c1 a4 a5 a6 a7 d1")
    await until(lambda: work.failed == ["a4"])


@pytest.mark.parametrize("turns", range(4))
async def test_a_waiter_that_is_cancelled_as_its_turn_comes_keeps_nothing(
    work: Work, turns: int
) -> None:
    first, *_, waiter = await work.start("a1 a2 a3 a4")
    first.cancel()
    for _ in range(turns):
        await asyncio.sleep(0)
    waiter.cancel()
    await until(lambda: work.pool.used == 2)


async def test_a_timeout_in_the_block_stays_a_timeout() -> None:
    with pytest.raises(TimeoutError):
        async with Pool("things", 4).use("a", 1):
            raise TimeoutError


async def test_bytes_that_cannot_wait_end_the_largest_claim_of_their_host() -> None:
    pool = Pool("things", 100)

    async def keep(host: str, size: int) -> None:
        async with pool.charged(host, size):
            await asyncio.Event().wait()

    async with AsyncExitStack() as stack:
        other, small, large, new = [
            await stack.enter_async_context(background(keep(*each), name="keep"))
            for each in (("b", 20), ("a", 10), ("a", 60), ("a", 10))
        ]
        with pytest.raises(Overloaded, match="no memory for more things"):
            await large
        assert not any(each.done() for each in (other, small, new))
        assert pool.used == 40


async def test_cached_documents_are_bounded_in_bytes() -> None:
    documents = current_budget().documents
    cache = DocumentCache[int, tuple[float, bytes]](1000)
    cache[-1] = 0.0, b"small"
    for number in range(100):
        cache[number] = 0.0, bytes(MIB)
    assert -1 in cache
    assert len(cache) * MIB <= documents.share + MIB
    cache.clear()
    assert documents.used == 0


@pytest.mark.parametrize("has_grown_since", [False, True])
async def test_ended_work_starts_a_collection_only_if_the_process_has_grown_since_the_last(
    has_grown_since: bool, request: pytest.FixtureRequest
) -> None:
    """A node collects at the end of its start, so its imports cost its first pull nothing."""
    request.addfinalizer(gc.enable)
    gc.disable()
    free_garbage()
    with mmap.mmap(-1, 128 * MIB, mmap.MAP_PRIVATE | mmap.MAP_POPULATE):
        if not has_grown_since:
            free_garbage()
        cycle = Overloaded("it refers to itself")
        cycle.__cause__ = cycle
        garbage = weakref.ref(cycle)
        del cycle
        async with Pool("things", 8 * MIB).use("host", 8 * MIB):
            pass
        await asyncio.sleep(0)
        assert (garbage() is None) is has_grown_since
