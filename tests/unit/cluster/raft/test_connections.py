"""Limits and back-off of dials."""

from __future__ import annotations

from eagle_node.cluster.raft.connections import MAX_DIALS, Dials
from eagle_node.common.values import NodeId

NODE = NodeId("a" * 32)


def dialled(dials: Dials, seconds: int) -> list[float]:
    """The dial times of a node that never answers, if a message is always waiting."""
    times = []
    for step in range(seconds * 10):
        now = step / 10
        if dials.may_dial(NODE, now, in_progress=0):
            times.append(now)
            dials.failed(NODE, now)
    return times


def test_dials_to_a_node_that_never_answers_back_off() -> None:
    """Gossip may report thousands of nodes that do not exist."""
    times = dialled(Dials(), 300)
    assert times[1] < 0.5
    assert len(times) < 20
    assert times[-1] - times[-2] > 30


def test_a_node_that_has_answered_is_dialled_at_once() -> None:
    """It may have restarted, or a network has healed: elections wait for it."""
    dials = Dials()
    dials.answered(NODE)
    assert len(dialled(dials, 10)) > 20
    assert dials.may_dial(NODE, 20.0, in_progress=MAX_DIALS)


def test_a_limited_number_of_unknown_nodes_is_dialled_at_a_time() -> None:
    assert Dials().may_dial(NODE, 0.0, in_progress=MAX_DIALS - 1)
    assert not Dials().may_dial(NODE, 0.0, in_progress=MAX_DIALS)
