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
    """Of one node."""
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


def test_a_node_learns_of_itself_only() -> None:
    """A list of thousands of targets is not sent to each of them."""
    board = PreheatTasks({A, B, C}.__contains__)
    board.add(preheat_task(), 0.0)
    assert board.claim(B, [], 0.0)[0].targets == (B,)


def test_strangers_report_nothing() -> None:
    """A node that is no target does not count, nor does a report of what nobody has left."""
    board = PreheatTasks({A, B, C}.__contains__)
    board.add(preheat_task(), 0.0)
    assert board.claim(C, [report(), report("y")], 0.0) == []
    assert board.add(preheat_task(), 0.0) == {}
    board.check()


def test_what_is_not_renewed_is_forgotten() -> None:
    """Its owner has gone; what is withdrawn goes at once."""
    board = PreheatTasks({A, B, C}.__contains__)
    board.add(preheat_task("x"), 0.0)
    board.add(preheat_task("y"), 10.0)
    assert [each.id for each in board.claim(A, [], KEEP_S + 1)] == ["y"]
    board.withdraw("y")
    board.withdraw("y")
    assert not board.waits_for(A)


def test_there_is_room_for_so_many() -> None:
    """A further one is refused, one that is here already is renewed."""
    board = PreheatTasks({A, B, C}.__contains__)
    for number in range(MAX_TASKS):
        assert board.add(preheat_task(str(number)), 0.0) is not None
    assert board.add(preheat_task("further"), 0.0) is None
    assert board.add(preheat_task("0"), 1.0) is not None


def test_credentials_reach_the_targets_and_nobody_else() -> None:
    """Long ones in any alphabet; they are never shown."""
    assert decode(encode(preheat_task()), PreheatTask) == preheat_task()
    assert "Bearer" not in repr(preheat_task())


@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"blobs": [{"digest": "x"}]}', b'{"targets": ["x"]}', b'{"id": 1}']
)
def test_a_malformed_preheat_task_is_refused(body: bytes) -> None:
    """With the field that is wrong."""
    with pytest.raises(Malformed):
        decode(body, PreheatTask)


def test_targets_that_the_tracker_does_not_know_are_not_kept() -> None:
    """Invented nodes cost nothing; one that becomes known gets the preheat task once it is
    renewed.
    """
    known = {A}
    board = PreheatTasks(known.__contains__)
    invented = [NodeId(f"{number:032x}") for number in range(10, 5000)]
    board.add(preheat_task("x", A, B, *invented), 0.0)
    assert [board.waits_for(node) for node in (A, B, invented[0])] == [True, False, False]
    known.add(B)
    board.add(preheat_task("x", A, B, *invented), 1.0)
    assert board.waits_for(B)
    board.check()


def test_a_tracker_keeps_so_many_blobs_and_no_more() -> None:
    """However they are spread over preheat tasks; what goes makes room."""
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
