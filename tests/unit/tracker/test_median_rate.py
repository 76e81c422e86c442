"""The median rate of a swarm's nodes."""

from __future__ import annotations

import pytest

from eagle_node.common.values import NodeId
from eagle_node.tracker.nodes import MedianRate
from eagle_node.tracker.trees import DEFAULT_RATE
from tests.unit.tracker.builders import node, node_id


def median_of(*rates: int) -> tuple[MedianRate, set[NodeId]]:
    """The median of nodes 0 and up, which have announced these rates."""
    known = MedianRate()
    for number, rate in enumerate(rates):
        known.note(node(number, upload_rate=rate))
    nodes = {node_id(number) for number in range(len(rates))}
    known.check(nodes)
    return known, nodes


def test_the_default_rate_is_100_mbit() -> None:
    assert median_of()[0].median == DEFAULT_RATE == 12_500_000


def test_an_unknown_rate_is_ignored() -> None:
    assert median_of(0, 0)[0].median == DEFAULT_RATE
    assert median_of(0, 500, 0)[0].median == 500


@pytest.mark.parametrize(
    ("rates", "usual"), [((7,), 7), ((9, 1, 5), 5), ((1, 9, 5, 7), 7), ((1, 1, 1, 1000), 1)]
)
def test_outliers_do_not_shift_the_median(rates: tuple[int, ...], usual: int) -> None:
    """With two nodes, the faster one counts."""
    assert median_of(*rates)[0].median == usual


def test_a_node_that_is_forgotten_counts_no_more() -> None:
    """Each node removes only one of several equal rates. Without nodes the default applies."""
    known, nodes = median_of(5, 5, 9)
    for number, usual in ((0, 9), (1, 9), (2, DEFAULT_RATE)):
        known.forget(node_id(number))
        nodes.remove(node_id(number))
        known.check(nodes)
        assert known.median == usual


def test_forgetting_an_unknown_node_is_harmless() -> None:
    """So is forgetting a node without a rate."""
    known, nodes = median_of(0, 5)
    known.forget(node_id(0))
    known.forget(node_id(77))
    known.check(nodes)
    assert known.median == 5
