"""Which downloaders form a peer group, and which source each group gets."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from fractions import Fraction
from itertools import pairwise

import pytest
from msgspec.structs import replace

from eagle_node.tracker.messages import NodeInfo
from eagle_node.tracker.nodes import NodeRecord
from eagle_node.tracker.peer_groups import (
    DEFAULT_RATE,
    CompleteHolders,
    SourceKind,
    SourceRank,
    SpareCapacity,
    SwarmMember,
    fan_out,
    open_for_s,
)
from tests.unit.tracker.builders import BLOB, SIZE, Tracker, cold, node, node_id, nodes, number_of

LATE = open_for_s(SIZE, DEFAULT_RATE) + 0.01
"""The seconds after which a peer group is closed."""


def copies(tracker: Tracker, numbers: Iterable[int]) -> Counter[int | None]:
    """Copies of the blob that each parent sends to some nodes."""
    sent: Counter[int | None] = Counter()
    for parents in map(tracker.parents, numbers):
        for parent in parents:
            sent[parent] += Fraction(1, len(parents))  # type: ignore[assignment]
    return sent


def entering_zones(tracker: Tracker, numbers: Iterable[int]) -> list[str]:
    """The zone of each node whose parent is in another zone."""
    pairs = [(n, parent or 0) for n in numbers for parent in tracker.parents(n)]
    zones = [(tracker.info(child).zone, tracker.info(parent).zone) for child, parent in pairs]
    return sorted(zone for zone, other in zones if zone != other)


@pytest.mark.parametrize(
    ("size", "seconds"), [(0, 1.2), (1 << 20, 1.2), (30 * DEFAULT_RATE, 1.5), (1 << 40, 2.0)]
)
def test_a_peer_group_is_open_for_a_share_of_the_download_time(size: int, seconds: float) -> None:
    assert open_for_s(size, DEFAULT_RATE) == pytest.approx(seconds)


@pytest.mark.parametrize(("rate", "children"), [(0, 1), (1, 4), (250, 3), (2000, 1)])
def test_a_node_serves_as_many_slow_children_as_its_uplink_allows(rate: int, children: int) -> None:
    assert fan_out(rate, 1000) == children


def test_sources_rank_by_complaints_zone_speed_capacity_load_kind_and_distance() -> None:
    best = SourceRank(
        is_slower=False,
        is_remote=False,
        capacity=SpareCapacity.FAST,
        is_busy=False,
        kind=SourceKind.HOLDER,
        load=0,
    )
    ranks = [
        best,
        replace(best, distance=(1, -32)),
        replace(best, load=2),
        replace(best, kind=SourceKind.GROUP),
        replace(best, kind=SourceKind.SEEDER),
        replace(best, is_busy=True),
        replace(best, capacity=SpareCapacity.SLOW),
        replace(best, capacity=SpareCapacity.NONE),
        replace(best, is_slower=True),
        replace(best, is_remote=True),
        replace(best, complaints=1),
    ]
    assert all(better < worse for better, worse in pairwise(ranks))


def holder(info: NodeInfo, *, is_busy: bool = False, segments: bytes | None = None) -> SwarmMember:
    children = {node_id(999): 1} if is_busy else {}
    return SwarmMember(info.node_id, NodeRecord(info, 0.0), segments, children=children)


@pytest.mark.parametrize(
    ("members", "near", "far", "idle_in_zone"),
    [
        ([], [], [], []),
        ([holder(node(9)), holder(node(1), segments=b"")], [], [], []),
        ([holder(node(2, seeder=True))], [], [], []),
        ([replace(holder(node(2, seeder=True)), has_joined=True)], [2], [], [2]),
        ([holder(node(1), is_busy=True), holder(node(2, zone="b"))], [1, 2], [2], []),
        ([holder(node(1, zone="c"), is_busy=True), holder(node(2, zone="b"))], [2, 1], [2, 1], []),
        (
            [*map(holder, (node(8, zone="b"), node(7, rack="r"), node(200)))],
            [200, 7, 8],
            [8],
            [200, 7],
        ),
        ([*map(holder, (node(1, host="::1"), node(99), node(8)))], [8, 99, 1], [], [1, 99, 8]),
    ],
)
def test_holders_are_ordered_by_zone_idleness_rack_and_address(
    members: list[SwarmMember], near: list[int], far: list[int], idle_in_zone: list[int]
) -> None:
    """The asking node, incomplete members and seeders that use the registry are not listed."""
    index = CompleteHolders()
    for member in members:
        index.place(member)
    index.check({member.node_id: member for member in members})
    found = (each(node(9)) for each in (index.near, index.far, index.idle_in_zone))
    assert [[number_of(m.node_id) for m in each] for each in found] == [near, far, idle_in_zone]


def test_a_look_up_compares_few_of_many_holders_and_finds_those_of_the_rack() -> None:
    index = CompleteHolders()
    for info in (*nodes(range(1, 1001), rack="far"), node(2000)):
        index.place(holder(info))
    near = [member.node_id for member in index.near(node(3000))]
    assert (near[0], len(near)) == (node_id(2000), 64)


@pytest.mark.parametrize("zone", "ab")
@pytest.mark.parametrize("count", [1, 2, 3, 10, 100])
def test_nodes_that_ask_together_take_one_copy_from_the_seeder(count: int, zone: str) -> None:
    numbers = range(2, 2 + count)
    sent = copies(cold(*nodes(numbers, zone=zone)), numbers)
    assert sent[1] == max(sent.values()) == 1


def test_a_chain_that_grows_becomes_two_stripes_and_all_get_new_plans() -> None:
    tracker = cold(*range(2, 7))
    assert tracker.parents(*range(2, 7)) == [1, 2, 3, 4, 5]
    tracker.changed()
    tracker.join(*range(7, 102))
    assert {len(tracker.parents(number)) for number in range(2, 102)} == {2}
    assert tracker.changed() == set(range(2, 102))


def test_asking_again_changes_nothing() -> None:
    tracker = cold(*range(2, 30))
    before = tracker.parents(*range(2, 30))
    tracker.join(*range(2, 30))
    assert tracker.parents(*range(2, 30)) == before


def test_late_nodes_form_a_chain_of_peer_groups() -> None:
    """Each takes one copy from the group before, and changes no parent there."""
    tracker, everybody, before = cold(), list[int](), [1]
    for generation in range(1, 7):
        tracker.now, parents = generation * LATE, tracker.parents(*everybody)
        tracker.join(*(group := list(range(10 * generation, 10 * generation + 7))))
        assert tracker.parents(*everybody) == parents
        assert set(tracker.parents(*group)) - set(group) == {before[-1]}
        everybody, before = everybody + group, group
    assert max(copies(tracker, everybody).values()) == 1


def test_a_finished_member_keeps_its_children_and_closes_its_peer_group() -> None:
    tracker = cold(2, 3, 4)
    tracker.holds(2)
    tracker.plan(9, segments_done=50)
    assert (tracker.parents(2), tracker.parents(3, 4, 9)) == ([], [2, 3, 4])


@pytest.mark.parametrize(
    "order", ["ba", "cba", "bca", "aabbcc", "abcabcabc", "cbabcacbb", "ccccba", "bcbcbcaa"]
)
def test_each_other_zone_is_entered_once_and_the_seeders_zone_comes_first(order: str) -> None:
    tracker = cold(*(node(number, zone=zone) for number, zone in enumerate(order, start=2)))
    numbers = range(2, 2 + len(order))
    assert entering_zones(tracker, numbers) == sorted(set(order) - {"a"})
    assert max(copies(tracker, numbers).values()) == 1


def test_late_nodes_of_a_zone_download_from_their_zone() -> None:
    tracker = cold(2, 3, 4, *nodes((5, 6, 7), zone="b"))
    tracker.now = LATE
    tracker.join(*nodes((8, 9, 10), zone="b"), 11, 12, 13)
    assert entering_zones(tracker, range(2, 14)) == ["b"]


def test_slow_nodes_form_parallel_groups_behind_the_last_fast_one() -> None:
    slow, fast = range(3, 40, 3), [number for number in range(2, 40) if number % 3]
    tracker = cold(*(node(n, upload_rate=20_000_000 if n % 3 else 10**6) for n in range(2, 40)))
    assert not set(tracker.parents(*fast)) & set(slow)
    assert [parent for parent in tracker.parents(*slow) if parent not in slow] == [38] * 4


def test_an_idle_holder_is_preferred_to_a_peer_group() -> None:
    """A late node takes the latest of the equal groups."""
    tracker = Tracker(50, 51)
    tracker.join(2, 3)
    tracker.now = LATE
    tracker.join(4)
    assert tracker.parents(2, 3, 4) == [50, 51, 3]


def test_a_new_peer_group_leaves_the_others_at_the_holders_of_their_zones() -> None:
    """Otherwise each plan would take time in proportion to the number of groups."""
    tracker = Tracker(node(1, seeder=True), 50, node(51, zone="b"))
    tracker.join(node(2, zone="b"))
    tracker.changed()
    tracker.join(3)
    assert (tracker.parents(2, 3), tracker.changed()) == ([51, 50], {3})


def test_a_local_peer_group_is_preferred_to_an_idle_holder_in_another_zone() -> None:
    tracker = cold(*nodes((2, 3, 4), zone="b"))
    tracker.holds(node(50, zone="c"))
    tracker.join(node(5, zone="b"))
    assert tracker.parents(5) == [4]


def test_a_busy_local_holder_is_preferred_to_many_idle_ones_in_another_zone() -> None:
    tracker = Tracker(node(50, zone="b"))
    tracker.join(node(2, zone="c"))
    for number in range(100, 140):
        tracker.holds(number)
    tracker.join(node(3, zone="b"))
    assert tracker.parents(2, 3) == [50, 50]


def test_late_nodes_find_the_peer_groups_of_their_zones_among_many() -> None:
    zones = [f"shop-{number}" for number in range(40)]
    tracker = cold(*(node(number, zone=zone) for number, zone in enumerate(zones, start=100)))
    tracker.now = LATE
    tracker.join(*(node(number, zone=zone) for number, zone in enumerate(zones, start=200)))
    assert tracker.parents(*range(200, 240)) == list(range(100, 140))


@pytest.mark.parametrize("count", [16, 64])
@pytest.mark.parametrize("dead", [2, 3, 4, 8, 9, 16, 17])
def test_a_dead_members_place_is_filled(dead: int, count: int) -> None:
    """No uplink carries more than before, and each node with a new parent is notified."""
    tracker = cold(*(numbers := range(2, 2 + count)))
    before, _ = {number: tracker.parents(number) for number in numbers}, tracker.changed()
    tracker.plan(5, unreachable=[dead])
    sent = copies(tracker, numbers)
    assert (sent[1], max(sent.values()), sent[dead], tracker.parents(dead)) == (1, 1, 0, [])
    moved = {number for number in numbers if tracker.parents(number) != before[number]}
    assert tracker.changed() >= moved
    assert tracker.changed() == set()
    assert not any(dead in peers for n in set(numbers) - {dead} for peers in tracker.peers(n))


def test_a_peer_group_replaces_a_lost_source_and_takes_the_seeder_last() -> None:
    tracker = cold()
    tracker.holds(50)
    tracker.holds(51)
    tracker.join(2)
    for source in (50, 51):
        assert tracker.parents(2) == [source]
        tracker.announce(source, removed=(BLOB,))
    assert tracker.parents(2) == [1]


def test_a_peer_group_outlives_the_peer_group_it_downloads_from() -> None:
    tracker = cold(2, 3, 4, 5)
    tracker.now = LATE
    tracker.join(20, 21)
    tracker.plan(20, unreachable=[2, 3, 4, 5])
    assert tracker.parents(20, 21) == [1, 20]


def test_after_the_seeders_death_members_exchange_what_they_have_until_the_next_seeder() -> None:
    tracker = cold(2, 3, 4)
    tracker.announce(1, removed=(BLOB,))
    assert tracker.parents(2, 3, 4) == [None, 2, 3]
    tracker.now = 50.0
    for each in (node(40, seeder=True), 2, 3, 4):
        tracker.announce(each)
    assert tracker.expire(70.0) == [1]
    tracker.join(4)
    assert tracker.parents(2, 3, 4) == [40, 2, 3]


@pytest.mark.parametrize("others", [(), (2, 3)], ids=["seeder", "peer group"])
def test_a_peer_group_leaves_another_zone_for_the_next_seeder_of_its_own(
    others: tuple[int, ...],
) -> None:
    tracker = cold(*others)
    tracker.holds(1, from_registry=True)
    for each in nodes((10, 11), zone="b"):
        tracker.announce(each)
    for each in nodes((12, 13), zone="b"):
        tracker.plan(each, seeder=node_id(10))
    tracker.plan(12, seeder=node_id(10), unreachable=[10])
    assert entering_zones(tracker, (12, 13)) == ["b"]
    tracker.plan(12, seeder=node_id(11), unreachable=[10])
    assert tracker.parents(12, 13) == [11, 12]


def test_a_peer_group_that_returns_to_its_zone_leaves_its_parents_to_the_next_group() -> None:
    tracker = cold(*nodes(range(2, 14), upload_rate=10**9), node(50, zone="b"))
    tracker.now = 20.0
    tracker.join(30)
    assert tracker.parents(50, 30) == [12, 13, 12, 12]
    tracker.announce(node(60, zone="b"))
    tracker.plan(50, seeder=node_id(60))
    assert tracker.parents(50, 30) == [60, 12, 13]


def test_a_tracker_that_takes_over_a_wave_orders_nodes_by_their_progress() -> None:
    tracker = cold()
    for number, segments in ((2, 20), (3, 41), (4, 40), (5, 0), (6, 60)):
        tracker.plan(number, segments_done=segments)
    assert tracker.parents(6, 3, 4, 2, 5) == [1, 6, 3, 4, 2]
