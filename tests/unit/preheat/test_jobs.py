"""Which nodes a job is for."""

from __future__ import annotations

import pytest

from eagle_node.common.errors import UsageError
from eagle_node.common.values import NodeId
from eagle_node.preheat.jobs import parse_selection
from eagle_node.tracker.messages import NodeInfo

NODES = [
    NodeInfo(
        node_id=NodeId(f"{number:032x}"),
        host=f"192.0.2.{number}",
        port=1,
        zone="ab"[number % 2],
        group="other" if number == 9 else "",
        seeder=number < 2,
    )
    for number in range(10)
]


def chosen(text: str, key: str = "image") -> list[int]:
    """Numbers of the nodes that a selection means."""
    found = parse_selection(text).of(NODES, group="", key=key)
    return [int(node.node_id, 16) for node in found]


def test_each_selection_matches_its_nodes_in_the_same_group() -> None:
    assert chosen("all") == list(range(9))
    assert chosen("100%") == list(range(9))
    assert chosen("seeders") == [0, 1]
    assert chosen("zone=a") == [0, 2, 4, 6, 8]
    assert chosen("zone=") == []


def test_a_percentage_is_rounded_up_and_depends_on_the_image() -> None:
    assert len(chosen("50%")) == 5
    assert len(chosen("1%")) == 1
    assert chosen("30%") == chosen("30%")
    assert len({tuple(chosen("10%", f"image {number}")) for number in range(50)}) > 3


@pytest.mark.parametrize("text", ["", "ALL", "zone", "0%", "101%", "1.5%", "-1%", "%", "all=1"])
def test_an_invalid_selection_lists_the_valid_forms(text: str) -> None:
    with pytest.raises(UsageError, match="none of all, seeders, zone=NAME, node=NAME and N%"):
        parse_selection(text)
