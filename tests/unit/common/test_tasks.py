"""Rules of `TaskSet`."""

from __future__ import annotations

import asyncio

import pytest

from eagle_node.common.tasks import TaskSet, background, failed_tasks, first_error, run_to_end


async def test_leaving_the_block_cancels_and_awaits_all_tasks() -> None:
    ended: list[str] = []

    async def work(name: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(name)

    async with TaskSet() as tasks:
        tasks.spawn(work("one"), name="one")
        tasks.spawn(work("two"), name="two")
        await asyncio.sleep(0)
    assert sorted(ended) == ["one", "two"]


async def test_a_task_spawned_during_cancellation_is_cancelled_too() -> None:
    tasks = TaskSet()
    late: list[asyncio.Task[object]] = []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            late.append(tasks.spawn(asyncio.sleep(3600), name="late"))

    tasks.spawn(work(), name="early")
    await asyncio.sleep(0)
    await tasks.cancel()
    assert late[0].cancelled()


async def test_a_failure_is_logged_and_other_tasks_continue(
    caplog: pytest.LogCaptureFixture,
) -> None:

    async def fail() -> None:
        raise ValueError("broken")

    async with TaskSet() as tasks:
        other = tasks.spawn(asyncio.sleep(0, "done"), name="other")
        failed = tasks.spawn(fail(), name="the failing one")
        await asyncio.wait([other, failed])
        assert other.result() == "done"
    assert "the failing one" in caplog.text
    assert "broken" in caplog.text


async def test_run_to_end_finishes_despite_cancellation() -> None:
    may_end = asyncio.Event()
    ended = False

    async def work() -> None:
        nonlocal ended
        await may_end.wait()
        ended = True

    caller = asyncio.create_task(run_to_end(work(), name="work"))
    for _ in range(3):
        await asyncio.sleep(0)
        caller.cancel()
    assert not (await asyncio.wait([caller], timeout=0))[0]
    may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await caller
    assert ended


async def test_a_background_task_is_cancelled_with_its_block(
    caplog: pytest.LogCaptureFixture,
) -> None:

    async def fail() -> None:
        raise ValueError("broken")

    async with background(asyncio.Event().wait(), name="endless") as endless:
        pass
    assert endless.cancelled()
    async with background(asyncio.sleep(0, "done"), name="done") as done:
        assert await done == "done"
    with pytest.raises(ValueError, match="broken"):
        async with background(fail(), name="failing") as failing:
            await failing
    assert caplog.text == ""


def test_the_first_leaf_of_nested_groups_is_found() -> None:
    cause = ValueError("cause")
    nested = ExceptionGroup("outer", [ExceptionGroup("inner", [cause, TypeError()]), OSError()])
    assert first_error(nested) is cause


async def test_only_failures_of_essential_tasks_are_recorded() -> None:

    async def fail() -> None:
        raise ValueError("broken")

    failed: dict[str, str] = {}
    token = failed_tasks.set(failed)
    async with TaskSet() as tasks:
        started = [
            tasks.spawn(fail(), name="consensus", essential=True),
            tasks.spawn(asyncio.sleep(0), name="look", essential=True),
            tasks.spawn(fail(), name="job"),
        ]
        await asyncio.wait(started)
        await asyncio.sleep(0)
        tasks.spawn(asyncio.sleep(3600), name="cancelled", essential=True)
    failed_tasks.reset(token)
    assert failed == {"consensus": "ValueError: broken"}
