"""The steps of a key rotation."""

from __future__ import annotations

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import UsageError
from eagle_node.security.cluster_key import KeyRing
from eagle_node.security.rotation import (
    EXCLUSIVE_S,
    Rotation,
    RotationInProgress,
    Step,
    StepRequest,
)

OLD = KeyRing(primary=b"0" * 32)
NEW = b"n" * 32
NODES = 3
STEPS = [(step, node) for step in (Step.ACCEPT, Step.USE, Step.FINISH) for node in range(NODES)]


@given(st.lists(st.integers(0, len(STEPS)), max_size=4))
def test_all_nodes_accept_each_other_wherever_rotations_are_interrupted(stops: list[int]) -> None:
    rings = [OLD] * NODES
    nodes = [Rotation() for _ in rings]
    for number, stop in enumerate([*stops, len(STEPS)], 1):
        key = bytes([number]) * 32
        for step, node in STEPS[:stop]:
            rings[node] = nodes[node].take(
                StepRequest(step, key), rings[node], number * EXCLUSIVE_S
            )
            for one, other in permutations(rings, 2):
                assert one.primary in (other.primary, *other.others)
    assert rings == [KeyRing(primary=key)] * NODES


def test_a_second_rotation_waits_until_the_first_is_cancelled() -> None:
    node = Rotation()
    keys = node.take(StepRequest(Step.ACCEPT, NEW), OLD, 0)
    second = StepRequest(Step.ACCEPT, b"s" * 32)
    with pytest.raises(RotationInProgress, match="try again in 59 s"):
        node.take(second, keys, 1)
    assert node.take(StepRequest(Step.CANCEL, NEW), keys, 2) == OLD
    assert node.take(second, OLD, 3).others == (second.key,)


def test_the_key_in_use_is_never_removed() -> None:
    for request in (StepRequest(Step.FINISH, NEW), StepRequest(Step.CANCEL, OLD.primary)):
        with pytest.raises(UsageError, match="out of order"):
            Rotation().take(request, OLD, 0)
