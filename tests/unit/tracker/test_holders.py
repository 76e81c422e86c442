"""The index of a blob's complete holders."""

from __future__ import annotations

from itertools import islice

from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import NodeInfo
from eagle_node.tracker.nodes import NodeRecord
from eagle_node.tracker.peer_groups import CompleteHolders, SwarmMember
from tests.unit.tracker.builders import node, node_id


class Index:
    """An index that is checked after each step."""

    def __init__(self, *infos: NodeInfo) -> None:
        self.holders = CompleteHolders()
        self.sources: dict[NodeId, SwarmMember] = {}
        for info in infos:
            self.add(info)

    def add(self, info: NodeInfo, *, complete: bool = True, feeds: int = 0) -> SwarmMember:
        """Add a source with the given number of children."""
        source = SwarmMember(NodeRecord(info, 0.0), complete=complete)
        source.children = {node_id(1000 + child): 1 for child in range(feeds)}
        self.sources[info.node_id] = source
        self.place(source)
        return source

    def place(self, source: SwarmMember) -> None:
        """Index a source again after a change."""
        self.holders.place(source)
        self.holders.check(self.sources)

    def near(self, info: NodeInfo) -> list[int]:
        """The numbers of all holders, best first."""
        return [int(found, 16) for found in self.holders.near(info)]


def test_nobody_holds_a_new_blob() -> None:
    index = Index()
    assert index.holders.idle(node(9), near=False) is None
    assert index.near(node(9)) == []
    assert list(index.holders.far(node(9))) == []


def test_only_complete_holders_are_listed() -> None:
    """A seeder is not listed either: it is the last resort."""
    index = Index()
    index.add(node(1), complete=False)
    index.add(node(2, seeder=True))
    index.add(node(3))
    assert index.near(node(9)) == [3]


def test_a_seeder_that_got_the_blob_from_others_is_a_holder() -> None:
    index = Index()
    source = index.add(node(2, seeder=True))
    source.joined = True
    index.place(source)
    assert index.near(node(9)) == [2]


def test_idle_holders_come_before_nearer_busy_ones() -> None:
    index = Index(node(1, zone="b"))
    index.add(node(2, zone="a"), feeds=1)
    assert index.near(node(9, zone="a")) == [1, 2]
    assert index.holders.idle(node(9, zone="a"), near=True) is None
    assert index.holders.idle(node(9, zone="b"), near=True) == node_id(1)


def test_a_holder_is_busy_while_it_has_children() -> None:
    index = Index(node(1))
    source = index.sources[node_id(1)]
    source.children[node_id(5)] = 2
    index.place(source)
    assert index.holders.idle(node(9), near=True) is None
    source.children.clear()
    index.place(source)
    assert index.holders.idle(node(9), near=True) == node_id(1)


def test_the_own_rack_comes_first_then_the_zone_then_others() -> None:
    """Labels count before addresses."""
    index = Index(
        node(1, zone="b", rack="r1"),
        node(2, zone="a", rack="r2"),
        node(3, zone="a", rack="r1"),
    )
    assert index.near(node(9, zone="a", rack="r1")) == [3, 2, 1]
    assert index.holders.idle(node(9, zone="a", rack="r1"), near=True) == node_id(3)


def test_within_a_rack_the_longest_common_address_prefix_comes_first() -> None:
    index = Index(node(1, host="10.9.0.1"), node(2, host="10.1.2.3"), node(3, host="2001:db8::1"))
    assert index.near(node(9, host="10.1.2.4")) == [2, 1, 3]


def test_the_requesting_node_is_left_out() -> None:
    index = Index(node(1))
    assert index.holders.idle(node(1), near=True) is None
    assert index.near(node(1)) == []


def test_near_holders_are_in_the_same_zone() -> None:
    index = Index(node(1, zone="b"))
    assert index.holders.idle(node(9, zone="a"), near=True) is None
    assert index.holders.idle(node(9, zone="a"), near=False) == node_id(1)


def test_far_holders_are_in_other_zones() -> None:
    """Idle holders come first."""
    index = Index(node(2, zone="a"), node(3, zone="b"))
    index.add(node(1, zone="c"), feeds=1)
    assert [int(found, 16) for found in index.holders.far(node(9, zone="a"))] == [3, 1]


def test_a_node_that_is_removed_is_listed_no_more() -> None:
    """Removing it twice, or removing an unknown node, is harmless."""
    index = Index(node(1), node(2))
    gone = index.sources.pop(node_id(1))
    for _ in range(2):
        index.holders.remove(gone)
    index.holders.remove(SwarmMember(NodeRecord(node(7), 0.0)))
    index.holders.check(index.sources)
    assert index.near(node(9)) == [2]


def test_a_lookup_compares_only_a_few_of_many_holders() -> None:
    """It still finds the holders in the same rack among a thousand."""
    index = Index(*(node(number, zone="a", rack="r2") for number in range(1, 1001)))
    index.add(node(2000, zone="a", rack="r1"))
    joiner = node(3000, zone="a", rack="r1")
    assert index.holders.idle(joiner, near=True) == node_id(2000)
    assert next(index.holders.near(joiner)) == node_id(2000)
    assert len(list(islice(index.holders.near(joiner), 2000))) == 64
