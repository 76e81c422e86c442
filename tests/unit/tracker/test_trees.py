"""The shapes of a peer group, and the arithmetic of its trees."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.values import NodeId
from eagle_node.tracker.peer_groups import DEFAULT_RATE
from eagle_node.tracker.trees import (
    CHAIN,
    STRIPED,
    TREE,
    StripedTrees,
    TreeShape,
    batch_size_for,
    shape_for,
)
from tests.unit.tracker.builders import SIZE, node_id

Edges = dict[tuple[NodeId, int], NodeId | None]


def make_trees(size: int, shape: TreeShape = STRIPED) -> StripedTrees:
    """Members 1 to ``size``, who joined in this order."""
    trees = StripedTrees(shape)
    for number in range(1, size + 1):
        trees.join(node_id(number))
    trees.check()
    return trees


def edges(trees: StripedTrees) -> Edges:
    """The parent of each member in each stripe."""
    return {(m, s): trees.parent(m, s) for m in trees for s in range(trees.shape.stripes)}


def moved(before: Edges, trees: StripedTrees) -> set[NodeId]:
    """The members with another parent than before."""
    trees.check()
    return {at[0] for at, parent in edges(trees).items() if before.get(at, parent) != parent}


def depth(trees: StripedTrees) -> int:
    """Members above the deepest member of any stripe."""
    parents, levels = edges(trees), 0
    level = set(parents)
    while level := {(parent, stripe) for m, stripe in level if (parent := parents[m, stripe])}:
        levels += 1
        assert levels < len(trees), "a loop"
    return levels


def test_a_growing_peer_group_leaves_the_chain_once_for_two_stripes() -> None:
    shapes = [shape_for(nodes, SIZE, DEFAULT_RATE) for nodes in range(2000)]
    chains = shapes.count(CHAIN)
    assert 10 < chains < 100
    assert shapes == [CHAIN] * chains + [STRIPED] * (2000 - chains)


@pytest.mark.parametrize(
    ("nodes", "mbit", "shape"),
    [(40, 20, CHAIN), (8, 50, CHAIN), (8, 100, CHAIN), (4, 500, CHAIN), (20, 500, STRIPED)],
)
def test_chains_are_short_on_fast_links(nodes: int, mbit: int, shape: TreeShape) -> None:
    """Probes report about 500 Mbit/s for every faster link."""
    assert shape_for(nodes, SIZE, mbit * 125_000) == shape


@pytest.mark.parametrize("size", [0, 1, 256 << 10])
def test_a_blob_of_one_segment_goes_through_one_tree_if_that_is_quick(size: int) -> None:
    """One tree halves the rate: where a segment takes minutes, hundreds of hops are quicker."""
    assert [shape_for(nodes, size, DEFAULT_RATE) for nodes in (2, 1000)] == [CHAIN, TREE]
    assert shape_for(1000, size, 1000) == (CHAIN if size > 1 else TREE)


@pytest.mark.parametrize("size", [2, 3, 7, 8, 31, 100, 1000])
@pytest.mark.parametrize("shape", [TREE, STRIPED, TreeShape(3, 3), TreeShape(4, 4)], ids=str)
def test_each_tree_is_as_shallow_as_a_full_one_but_for_its_last_leaves(
    size: int, shape: TreeShape
) -> None:
    full, levels = 1, 0
    while full < size:
        full, levels = full * shape.arity + 1, levels + 1
    assert depth(make_trees(size, shape)) <= levels + 1


def test_a_thousand_nodes_are_nine_hops_deep() -> None:
    assert depth(make_trees(1000)) == 9


@pytest.mark.parametrize("size", [*range(1, 20), 101, 200, 201, 500])
def test_each_uplink_carries_one_copy_and_one_is_spare(size: int) -> None:
    """Each stripe comes from outside once, and goes on to the next group."""
    trees = make_trees(size)
    outside = [at for at, parent in edges(trees).items() if parent is None]
    assert sorted(stripe for _, stripe in outside) == [0, 1]
    assert {member for member, _ in outside} == trees.roots()
    assert len(trees.roots()) == min(2, size)
    loads = Counter([*filter(None, edges(trees).values()), trees.spare(0, 0), trees.spare(1, 0)])
    assert loads == dict.fromkeys(trees, 2)


def test_further_groups_are_served_without_a_spare_uplink() -> None:
    trees = make_trees(20)
    assert {trees.spare(stripe, index) for stripe in (0, 1) for index in (1, 2, 10)} <= set(trees)


def test_in_a_chain_a_death_changes_only_the_childs_parent() -> None:
    for number in range(1, 20):
        before = edges(trees := make_trees(20, CHAIN))
        trees.leave(node_id(number))
        assert moved(before, trees) == {node_id(number + 1)}


def test_among_a_hundred_nodes_a_death_changes_about_two_parents_per_level() -> None:
    for number in range(1, 101):
        before = edges(trees := make_trees(100))
        reported = trees.leave(node_id(number))
        assert moved(before, trees) <= reported
        assert len(moved(before, trees)) <= 22


def test_a_group_that_shrinks_becomes_shallower() -> None:
    trees = make_trees(64)
    for number in (1, 2, 7, 30, 64):
        trees.leave(node_id(number))
    assert depth(trees) == 5


@pytest.mark.parametrize("leaving", [range(1, 41, 2), range(2, 41, 2), range(1, 41)], ids=str)
def test_the_stripes_stay_balanced_when_all_forwarders_of_one_leave(leaving: range) -> None:
    """An emptied group accepts new members as well."""
    trees = make_trees(40)
    for number in leaving:
        trees.leave(node_id(number))
        trees.check()
    assert node_id(99) in trees.join(node_id(99))
    trees.check()


@given(
    st.sampled_from([TREE, STRIPED]),
    st.integers(0, 60),
    st.lists(st.none() | st.integers(0, 1 << 16), max_size=60),
)
def test_joins_and_deaths_change_few_parents_and_report_them(
    shape: TreeShape, first: int, history: list[int | None]
) -> None:
    """None in the history is a join, a number picks the member that leaves."""
    trees = StripedTrees(shape)
    for number, pick in enumerate([None] * first + history):
        before, members = edges(trees), set(trees)
        if pick is None or not members:
            member = node_id(number)
            reported, bound = trees.join(member), 1
        else:
            member = sorted(members)[pick % len(members)]
            reported, bound = trees.leave(member), 2 * len(members).bit_length() + 8
        assert moved(before, trees) <= reported <= set(trees) == members ^ {member}
        assert len(moved(before, trees)) <= bound
        assert depth(trees) <= len(trees).bit_length()
        uploads = {(parent, stripe) for (_, stripe), parent in edges(trees).items() if parent}
        assert len(dict(uploads)) == len(uploads), "a member forwards two stripes"
        assert max(Counter(filter(None, edges(trees).values())).values(), default=0) <= 2


@given(st.integers(1, 3), st.integers(1, 3), st.lists(st.integers(0, 9), max_size=40))
def test_in_one_tree_no_parent_is_behind_its_child(
    stripes: int, arity: int, progress: list[int]
) -> None:
    trees = StripedTrees(TreeShape(stripes, arity))
    done = {node_id(number): each for number, each in enumerate(progress)}
    for member, own in done.items():
        trees.join(member)
        before = edges(trees)
        reported = trees.advance(member, {each for each in done if done[each] < own}.__contains__)
        assert moved(before, trees) <= reported <= set(trees)
        for (child, _), parent in edges(trees).items():
            assert stripes > 1 or parent is None or done[parent] >= done[child]


@pytest.mark.parametrize("rate", [1_250_000, 25_000_000, 62_500_000])
@pytest.mark.parametrize("size", [1 << 20, 32 << 20, 2 << 30])
def test_batches_shrink_along_a_chain_and_stay_within_their_times(size: int, rate: int) -> None:
    sizes = [batch_size_for(hops, size, rate) for hops in range(1, 46)]
    assert all(parent % child == 0 for parent, child in pairwise(sizes))
    assert 0.007 < sizes[-1] / rate <= sizes[0] / rate < 0.085
    assert sum(sizes) <= 0.015 * rate * len(sizes) + 0.15 * size
