"""The rules for a peer group's shape and source, and for a node's fallback peers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from eagle_node.common.layout import layout_of
from eagle_node.tracker.trees import (
    CHAIN,
    DEFAULT_RATE,
    MAX_PEERS,
    SLOW,
    STRIPED,
    TREE,
    GroupSource,
    GroupSourceKind,
    is_slow,
    open_for_s,
    order,
    rank,
    shape_for,
)
from tests.unit.tracker.builders import MIB, SIZE, node, node_id

COMPLETE = GroupSource(kind=GroupSourceKind.COMPLETE, near=True, load=0)
GROUP = GroupSource(kind=GroupSourceKind.GROUP, near=True, load=0, number=1)
SEEDER = GroupSource(kind=GroupSourceKind.SEEDER, near=True, load=0)


def numbers(ancestors: range, others: range, *failed: int) -> list[int]:
    """The numbers of a stripe's peers, in their order."""
    peers = order(map(node, ancestors), map(node, others), {node_id(n) for n in failed})
    return [int(peer.node_id, 16) for peer in peers]


def test_few_nodes_form_a_chain() -> None:
    """A hop is cheap as long as there are few; a lone node is a chain as well."""
    assert {shape_for(nodes, SIZE, DEFAULT_RATE) for nodes in (0, 1, 2, 4, 10)} == {CHAIN}


def test_many_nodes_form_two_trees_in_stripes() -> None:
    """Levels grow with the logarithm of the number of nodes; each uplink still carries one copy."""
    assert {shape_for(nodes, SIZE, DEFAULT_RATE) for nodes in (100, 1000, 10_000)} == {STRIPED}
    assert STRIPED.stripes == STRIPED.arity


def test_a_growing_peer_group_leaves_the_chain_once() -> None:
    """Above some number of nodes, trees are always better."""
    shapes = [shape_for(nodes, SIZE, DEFAULT_RATE) for nodes in range(1, 2000)]
    chains = shapes.count(CHAIN)
    assert shapes == [CHAIN] * chains + [STRIPED] * (1999 - chains)


@pytest.mark.parametrize("size", [0, 1, 256 << 10])
def test_a_blob_of_one_segment_goes_through_one_binary_tree(size: int) -> None:
    """Stripes need at least two segments."""
    assert len(layout_of(size).segments) <= 1
    assert shape_for(2, size, DEFAULT_RATE) == CHAIN
    assert shape_for(1000, size, DEFAULT_RATE) == TREE


def test_a_single_tree_is_used_only_for_quick_transfers() -> None:
    """It halves the rate: where one segment takes minutes, hundreds of hops are quicker."""
    assert shape_for(1000, 256 << 10, 1000) == CHAIN
    assert shape_for(1000, 256 << 10, 0) == CHAIN


def test_a_peer_group_is_open_for_a_share_of_the_blobs_time() -> None:
    """The share is a twentieth, within 1.2 and 2 seconds."""
    assert open_for_s(30 * DEFAULT_RATE, DEFAULT_RATE) == pytest.approx(1.5)
    assert open_for_s(MIB, DEFAULT_RATE) == 1.2
    assert open_for_s(1 << 40, DEFAULT_RATE) == 2.0


def test_a_median_rate_of_zero_keeps_a_peer_group_open_for_the_maximum_time() -> None:
    assert open_for_s(SIZE, 0) == 2.0
    assert open_for_s(0, 0) == 1.2


@pytest.mark.parametrize(
    ("rate", "slow"),
    [(0, False), (1, True), (int(1000 * SLOW) - 1, True), (int(1000 * SLOW), False), (2000, False)],
)
def test_a_node_below_half_of_the_median_rate_is_slow(rate: int, slow: bool) -> None:
    """A node with an unknown rate is not slow."""
    assert is_slow(node(1, upload_rate=rate), 1000) is slow


@pytest.mark.parametrize(
    ("better", "worse"),
    [
        pytest.param(
            replace(COMPLETE, load=9, is_slow=True, near=False),
            replace(COMPLETE, complaint_count=1),
            id="anything before one that somebody complained of",
        ),
        pytest.param(
            replace(GROUP, load=9, near=False),
            replace(GROUP, is_slow=True),
            id="any usual one, however far, before slow ones",
        ),
        pytest.param(
            replace(GROUP, load=9),
            replace(COMPLETE, near=False),
            id="a loaded one of the zone before a free one of another",
        ),
        pytest.param(SEEDER, replace(COMPLETE, load=1), id="what is free before what feeds"),
        pytest.param(COMPLETE, GROUP, id="a complete holder before those still downloading"),
        pytest.param(GROUP, SEEDER, id="those still downloading before the seeder"),
        pytest.param(
            replace(COMPLETE, load=2),
            replace(GROUP, load=1),
            id="of two that feed, a complete one whatever its load",
        ),
        pytest.param(
            replace(COMPLETE, load=1, distance=(2, 0)),
            replace(COMPLETE, load=2),
            id="the less loaded of one kind, however far",
        ),
        pytest.param(
            replace(COMPLETE, distance=(0, -8)),
            replace(COMPLETE, distance=(1, -32)),
            id="near ones before far ones",
        ),
        pytest.param(replace(GROUP, number=2), GROUP, id="the last of the line of equals"),
    ],
)
def test_the_better_host_comes_first(better: GroupSource, worse: GroupSource) -> None:
    """The first difference decides, in the order of complaints, speed, zone, load, kind, place."""
    assert rank(better) < rank(worse)


def test_the_parent_comes_first_then_ancestors_then_others() -> None:
    """Ancestors never wait for their descendants, so they are the first fallbacks."""
    assert numbers(range(1, 4), range(10, 13)) == [1, 2, 3, 10, 11, 12]


def test_the_fallbacks_in_a_long_chain_are_three_ancestors_and_the_root() -> None:
    """The root is left if all nearby nodes die."""
    assert numbers(range(1, 21), range(50, 52)) == [1, 2, 3, 4, 20, 50, 51]
    assert numbers(range(1, 6), range(0)) == [1, 2, 3, 4, 5]


def test_no_peer_is_listed_twice() -> None:
    """A peer that is both an ancestor and another source keeps the earlier position."""
    assert numbers(range(1, 4), range(3, 6)) == [1, 2, 3, 4, 5]


def test_a_node_that_failed_is_left_out() -> None:
    """The nearest ancestor that has not failed becomes the parent."""
    assert numbers(range(1, 21), range(50, 53), 1, 2, 51) == [3, 4, 5, 6, 20, 50, 52]


def test_a_stripe_has_a_bounded_number_of_peers() -> None:
    assert numbers(range(1, 21), range(50, 80)) == [1, 2, 3, 4, 20, 50, 51, 52]
    assert len(numbers(range(0), range(50, 80))) == MAX_PEERS
    assert numbers(range(0), range(0)) == []
