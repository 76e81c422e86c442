"""Preheat tasks at a tracker."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from eagle_node.common.errors import Malformed
from eagle_node.common.values import Digest, NodeId
from eagle_node.tracker.messages import (
    PreheatTask,
    TaskBlob,
    TaskReport,
    decode,
    encode,
)
from eagle_node.tracker.preheat_tasks import KEEP_S, MAX_BLOBS, MAX_TASKS, PreheatTasks

A, B, C = (NodeId(f"{number:032x}") for number in range(3))
BLOB = TaskBlob(digest=Digest("sha256:" + "0" * 64), size=5)


def preheat_task(name: str = "x", *targets: NodeId) -> PreheatTask:
    """One blob for these nodes."""
    return PreheatTask(
        id=name,
        registry="r.example",
        repository="team/app",
        blobs=(BLOB,),
        targets=targets or (A, B),
        authorization="Bearer " + "ü" * 300,
    )


def report(name: str = "x", *, ended: bool = True, error: str = "") -> TaskReport:
    """The report of one node."""
    return TaskReport(preheat_task=name, blobs=int(ended), have_bytes=5, ended=ended, error=error)


def test_a_preheat_task_waits_until_each_target_has_ended_it() -> None:
    """Reports that are not final leave it waiting; a failure ends it as well."""
    board = PreheatTasks({A, B, C}.__contains__)
    assert board.add(preheat_task(), 0.0) == {}
    assert [board.waits_for(node) for node in (A, B, C)] == [True, True, False]
    assert [each.id for each in board.claim(A, [], 1.0)] == ["x"]
    board.claim(A, [report(ended=False)], 2.0)
    assert board.waits_for(A)
    board.claim(A, [report()], 3.0)
    board.claim(B, [report(error="no room")], 3.0)
    assert [board.waits_for(node) for node in (A, B)] == [False, False]
    assert board.add(preheat_task(), 4.0) == {A: report(), B: report(error="no room")}
    board.check()


def test_a_node_does_not_receive_the_other_targets() -> None:
    board = PreheatTasks({A, B, C}.__contains__)
    board.add(preheat_task(), 0.0)
    assert board.claim(B, [], 0.0)[0].targets == (B,)


def test_reports_from_non_targets_or_for_unknown_tasks_are_ignored() -> None:
    board = PreheatTasks({A, B, C}.__contains__)
    board.add(preheat_task(), 0.0)
    assert board.claim(C, [report(), report("y")], 0.0) == []
    assert board.add(preheat_task(), 0.0) == {}
    board.check()


def test_a_task_expires_unless_it_is_renewed() -> None:
    """A withdrawn task is removed at once."""
    board = PreheatTasks({A, B, C}.__contains__)
    board.add(preheat_task("x"), 0.0)
    board.add(preheat_task("y"), 10.0)
    assert [each.id for each in board.claim(A, [], KEEP_S + 1)] == ["y"]
    board.withdraw("y")
    board.withdraw("y")
    assert not board.waits_for(A)


def test_the_number_of_tasks_is_limited() -> None:
    """At the limit, an existing task can still be renewed."""
    board = PreheatTasks({A, B, C}.__contains__)
    for number in range(MAX_TASKS):
        assert board.add(preheat_task(str(number)), 0.0) is not None
    assert board.add(preheat_task("further"), 0.0) is None
    assert board.add(preheat_task("0"), 1.0) is not None


def test_credentials_reach_the_targets_and_nobody_else() -> None:
    """They may be long and not ASCII. They are never displayed."""
    assert decode(encode(preheat_task()), PreheatTask) == preheat_task()
    assert "Bearer" not in repr(preheat_task())


@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"blobs": [{"digest": "x"}]}', b'{"targets": ["x"]}', b'{"id": 1}']
)
def test_a_malformed_preheat_task_is_refused(body: bytes) -> None:
    """The error names the field."""
    with pytest.raises(Malformed):
        decode(body, PreheatTask)


def test_targets_that_the_tracker_does_not_know_are_not_kept() -> None:
    """A target that becomes known later gets the task at its next renewal."""
    known = {A}
    board = PreheatTasks(known.__contains__)
    invented = [NodeId(f"{number:032x}") for number in range(10, 5000)]
    board.add(preheat_task("x", A, B, *invented), 0.0)
    assert [board.waits_for(node) for node in (A, B, invented[0])] == [True, False, False]
    known.add(B)
    board.add(preheat_task("x", A, B, *invented), 1.0)
    assert board.waits_for(B)
    board.check()


def test_the_number_of_blobs_in_all_tasks_is_limited() -> None:
    board = PreheatTasks({A}.__contains__)
    half = replace(preheat_task("x", A), blobs=(BLOB,) * (MAX_BLOBS // 2))
    assert board.add(half, 0.0) == {}
    assert board.add(replace(half, id="y"), 0.0) == {}
    assert board.add(preheat_task("z", A), 0.0) is None
    board.withdraw("x")
    assert board.add(preheat_task("z", A), 0.0) == {}


def test_a_node_that_has_reported_is_not_told_the_blobs_again() -> None:
    """A node asks each second while it works."""
    board = PreheatTasks({A}.__contains__)
    board.add(preheat_task("x", A), 0.0)
    assert [each.blobs for each in board.claim(A, [], 1.0)] == [(BLOB,)]
    assert [each.blobs for each in board.claim(A, [report(ended=False)], 2.0)] == [()]
