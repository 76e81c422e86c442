"""Preheat tasks at a tracker."""

from __future__ import annotations

import pytest

from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import PreheatTask, TaskBlob, TaskReport
from eagle_node.tracker.preheat_tasks import KEEP_S, MAX_BLOBS, MAX_TASKS, PreheatTasks
from tests.unit.tracker.builders import BLOB, node_id

A, B, C = map(node_id, range(3))


def task(name: str = "x", *, targets: tuple[NodeId, ...] = (A, B), blobs: int = 1) -> PreheatTask:
    wanted = (TaskBlob(digest=BLOB, size=5),) * blobs
    return PreheatTask(id=name, registry="r", repository="a", blobs=wanted, targets=targets)


def report(name: str = "x", *, ended: bool = True, error: str = "") -> TaskReport:
    return TaskReport(preheat_task=name, blobs=int(ended), have_bytes=5, ended=ended, error=error)


@pytest.fixture
def tasks() -> PreheatTasks:
    """A tracker that knows A, B and C, with the task x for A and B."""
    tasks = PreheatTasks({A, B, C})
    assert tasks.add(task(), 0.0) == {}
    return tasks


def test_a_task_waits_until_each_target_has_ended_it_or_failed(tasks: PreheatTasks) -> None:
    tasks.claim(A, [report(ended=False)], 2.0)
    assert list(map(tasks.waits_for, (A, B, C))) == [True, True, False]
    tasks.claim(A, [report()], 3.0)
    tasks.claim(B, [report(error="no room")], 3.0)
    assert tasks.add(task(), 4.0) == {A: report(), B: report(error="no room")}
    assert not any(map(tasks.waits_for, (A, B)))


def test_a_node_gets_no_other_targets_and_no_blobs_once_it_reports(tasks: PreheatTasks) -> None:
    assert tasks.claim(B, [], 1.0) == [task(targets=(B,))]
    assert tasks.claim(B, [report(ended=False)], 2.0) == [task(targets=(B,), blobs=0)]


def test_reports_of_other_nodes_or_for_unknown_tasks_are_ignored(tasks: PreheatTasks) -> None:
    assert tasks.claim(C, [report()], 0.0) == []
    tasks.claim(A, [report("y")], 0.0)
    assert tasks.add(task(), 0.0) == {}


def test_a_task_ends_when_it_is_not_renewed_or_cancelled(tasks: PreheatTasks) -> None:
    tasks.add(task("y", targets=(A, A)), 10.0)
    assert [each.id for each in tasks.claim(A, [], KEEP_S + 1)] == ["y"]
    for _ in range(2):
        tasks.cancel("y")
        assert not tasks.waits_for(A)


def test_at_the_limit_of_tasks_an_existing_one_can_still_be_renewed(tasks: PreheatTasks) -> None:
    assert all(tasks.add(task(str(number)), 0.0) == {} for number in range(1, MAX_TASKS))
    assert (tasks.add(task("further"), 0.0), tasks.add(task(), 1.0)) == (None, {})


def test_the_number_of_blobs_in_all_tasks_is_limited(tasks: PreheatTasks) -> None:
    assert tasks.add(task("y", blobs=MAX_BLOBS - 1), 0.0) == {}
    assert tasks.add(task("z"), 0.0) is None
    tasks.cancel("x")
    assert tasks.add(task("z"), 0.0) == {}


def test_an_unknown_target_is_not_kept_until_a_renewal_finds_it_known() -> None:
    tasks = PreheatTasks(known := {A})
    tasks.add(task(), 0.0)
    known.add(B)
    assert (tasks.waits_for(A), tasks.waits_for(B)) == (True, False)
    tasks.add(task(), 1.0)
    assert tasks.waits_for(B)
