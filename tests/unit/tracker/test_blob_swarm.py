"""The parents of one blob's downloaders: peer groups, their chain, and failures."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from fractions import Fraction
from itertools import pairwise

import pytest

from eagle_node.tracker.messages import Announcement, NodeInfo
from eagle_node.tracker.trees import DEFAULT_RATE, fan_out, open_for_s
from tests.unit.tracker.builders import BLOB, NOTHING, SIZE, Cluster, node, node_id

FAST, LATE = 20_000_000, open_for_s(SIZE, DEFAULT_RATE) + 0.01
"""The rate of a normal node in bytes/s; the seconds after which a peer group is closed."""
ORIGIN = node(1, zone="a", seeder=True)


def cold(*infos: NodeInfo) -> Cluster:
    """A cold blob with its seeder, and nodes that request it at the same time."""
    cluster = Cluster()
    cluster.holds(ORIGIN, have=NOTHING)
    for info in infos:
        cluster.joins(info)
    return cluster


def many(numbers: Iterable[int], zone: str = "a", upload_rate: int = 0) -> list[NodeInfo]:
    """Nodes of one zone."""
    return [node(number, zone=zone, upload_rate=upload_rate) for number in numbers]


def parents_of(cluster: Cluster, infos: Iterable[NodeInfo]) -> set[int | None]:
    """The parents of all ``infos``."""
    return {parent for info in infos for parent in cluster.parents(info)}


def numbers(infos: Iterable[NodeInfo]) -> set[int]:
    """The numbers of the nodes."""
    return {int(info.node_id, 16) for info in infos}


def loads(cluster: Cluster, infos: Iterable[NodeInfo]) -> dict[int | None, Fraction]:
    """Copies of the blob that each node sends to ``infos``; 0 for all others."""
    sent: dict[int | None, Fraction] = defaultdict(Fraction)
    for info in infos:
        for parent in (parents := cluster.parents(info)):
            sent[parent] += Fraction(1, len(parents))
    return sent


def crossings(cluster: Cluster, infos: Sequence[NodeInfo]) -> dict[str, Fraction]:
    """Copies of the blob that come into each zone from another one."""
    zones = {int(info.node_id, 16): info.zone for info in [ORIGIN, *infos]}
    crossed: dict[str, Fraction] = defaultdict(Fraction)
    for info in infos:
        for parent in (parents := cluster.parents(info)):
            if parent is None or zones[parent] != info.zone:
                crossed[info.zone] += Fraction(1, len(parents))
    return crossed


def test_the_first_node_downloads_from_the_seeder() -> None:
    assert cold().joins(node(2, zone="a")) == [[1]]


@pytest.mark.parametrize("size", [1, 2, 3, 10, 100])
def test_the_seeders_uplink_carries_one_copy(size: int) -> None:
    """Nodes that ask at one time form one group, which takes each byte from the seeder once."""
    infos = many(range(2, 2 + size))
    fed = loads(cold(*infos), infos)
    assert fed[1] == 1
    assert max(fed.values()) == 1


def test_the_fallbacks_of_a_plan_end_at_the_seeder() -> None:
    """The peers of each stripe are the node's ancestors, starting with its parent."""
    infos = many(range(2, 40))
    cluster = cold(*infos)
    for info in infos:
        for stripe, (parent, peers) in enumerate(
            zip(cluster.parents(info), cluster.joins(info), strict=True)
        ):
            assert peers[0] == parent
            assert peers[-1] == 1
            for below, above in pairwise(peers[:4]):
                assert cluster.parents(node(below, zone="a"))[stripe] == above


def test_a_peer_group_that_grows_changes_its_shape() -> None:
    """A few nodes form a chain. When many join, all get a new plan with stripes."""
    infos = many(range(2, 102))
    cluster = cold(*infos[:5])
    assert [cluster.parents(info) for info in infos[:5]] == [[1], [2], [3], [4], [5]]
    for info in infos[5:]:
        cluster.joins(info)
    assert {len(cluster.parents(info)) for info in infos} == {2}
    changed = {member for _, member in cluster.machine.take_changed()}
    assert changed == {info.node_id for info in infos}


def test_asking_again_changes_nothing() -> None:
    infos = many(range(2, 30))
    cluster = cold(*infos)
    before = {info.node_id: cluster.parents(info) for info in infos}
    for info in infos:
        cluster.joins(info)
    assert {info.node_id: cluster.parents(info) for info in infos} == before


def test_late_nodes_form_the_next_peer_group() -> None:
    """They download from the closed group, and upload to none of its members."""
    early, late = many(range(2, 10)), many(range(20, 28))
    cluster = cold(*early)
    before = [cluster.parents(info) for info in early]
    cluster.now = LATE
    for info in late:
        cluster.joins(info)
    assert [cluster.parents(info) for info in early] == before
    outside = loads(cluster, late)
    assert sum(outside[number] for number in numbers(early)) == 1
    assert outside[1] == 0
    assert max(loads(cluster, early + late).values()) == 1


def test_successive_peer_groups_form_a_chain() -> None:
    """The seeder uploads one copy for all of them."""
    cluster, before = cold(), [ORIGIN]
    everybody: list[NodeInfo] = []
    for generation in range(6):
        cluster.now = generation * LATE
        infos = many(range(100 * generation + 2, 100 * generation + 9))
        for info in infos:
            cluster.joins(info)
        outside = parents_of(cluster, infos) - numbers(infos)
        assert outside <= numbers(before)
        before = infos
        everybody += infos
    assert max(loads(cluster, everybody).values()) == 1


def test_a_peer_group_closes_when_a_member_finishes() -> None:
    infos = many(range(2, 6))
    cluster = cold(*infos)
    cluster.holds(infos[0])
    before = [cluster.parents(info) for info in infos]
    cluster.joins(node(9, zone="a"))
    assert [cluster.parents(info)[0] for info in infos[1:]] == [
        stripes[0] for stripes in before[1:]
    ]
    assert 9 not in parents_of(cluster, infos)


@pytest.mark.parametrize("order", ["aabbcc", "abcabcabc", "cbabcacbb", "ccccba", "bcbcbcaa"])
def test_each_zones_border_is_crossed_once(order: str) -> None:
    """This holds for any order in which the nodes join."""
    infos = [node(number, zone=zone) for number, zone in enumerate(order, start=2)]
    cluster = cold(*infos)
    assert crossings(cluster, infos) == {"b": 1, "c": 1}
    assert max(loads(cluster, infos).values()) == 1


@pytest.mark.parametrize("order", ["ab", "ba", "cba", "bca"])
def test_the_seeders_zone_comes_first_even_if_it_joins_later(order: str) -> None:
    infos = [node(number, zone=zone) for number, zone in enumerate(order, start=2)]
    cluster = cold(*infos)
    fed_by_seeder = {info.zone for info in infos if 1 in cluster.parents(info)}
    assert fed_by_seeder == {"a"}


def test_the_seeder_serves_another_zone_while_its_own_is_idle() -> None:
    infos = many(range(2, 8), zone="b")
    assert loads(cold(*infos), infos)[1] == 1


def test_late_nodes_of_a_zone_download_from_their_zone() -> None:
    infos = many(range(2, 5)) + many(range(10, 13), zone="b")
    cluster = cold(*infos)
    cluster.now = LATE
    late = many(range(20, 23), zone="b") + many(range(30, 33))
    for info in late:
        cluster.joins(info)
    assert crossings(cluster, infos + late) == {"b": 1}


def test_slow_nodes_upload_only_to_slow_nodes() -> None:
    infos = [
        node(number, zone="a", upload_rate=FAST if number % 3 else 1_000_000)
        for number in range(2, 40)
    ]
    slow = [info for info in infos if info.upload_rate < FAST]
    usual = [info for info in infos if info.upload_rate == FAST]
    cluster = cold(*infos)
    assert not parents_of(cluster, usual) & numbers(slow)
    outside = loads(cluster, slow)
    assert sorted(outside[number] for number in numbers(usual))[-2:] == [
        0,
        fan_out(1_000_000, FAST),
    ]


def test_a_node_that_turns_out_slow_is_moved() -> None:
    """It announces a low rate during the download, and loses its fast children."""
    infos = many(range(2, 12), upload_rate=FAST)
    cluster = cold(*infos)
    assert parents_of(cluster, infos) & {2}
    slow = node(2, zone="a", upload_rate=1_000_000)
    cluster.announce(Announcement(node=slow))
    assert not parents_of(cluster, infos[1:]) & {2}
    assert set(cluster.parents(slow)) <= numbers(infos[1:])


def test_one_complaint_puts_a_node_behind_its_peer_group() -> None:
    """The complaining node takes its position. No node gets a second child."""
    infos = many(range(2, 12))
    cluster = cold(*infos)
    complainant = next(info for info in infos if cluster.parents(info) == [2])
    peers = cluster.joins(complainant, 2)
    assert not any(2 in stripe for stripe in peers)
    assert cluster.parents(complainant) == [1]
    assert not parents_of(cluster, infos) & {2}
    assert cluster.parents(infos[0]) != [1]


def test_complaints_from_two_nodes_demote_a_node() -> None:
    """It moves behind all others and has no children."""
    infos = many(range(2, 12))
    cluster = cold(*infos)
    for complainant in (6, 7):
        cluster.joins(node(complainant, zone="a"), 2)
    assert not parents_of(cluster, infos) & {2}
    assert set(cluster.parents(infos[0])) <= numbers(infos[1:])
    assert not any(2 in stripe for stripe in cluster.joins(infos[5]))


def test_repeated_complaints_from_one_node_count_once() -> None:
    infos = many(range(2, 12))
    cluster = cold(*infos)
    for _ in range(3):
        cluster.joins(node(6, zone="a"), 2)
    cluster.joins(node(12, zone="a"))
    assert cluster.parents(node(12, zone="a")) == [2]


def test_an_idle_holder_is_preferred_to_a_peer_group() -> None:
    cluster = Cluster()
    for holder in many((50, 51)):
        cluster.holds(holder)
    first, second, third = many(range(2, 5))
    cluster.joins(first)
    cluster.joins(second)
    hosts = [set(cluster.parents(info)) for info in (first, second)]
    assert sorted(hosts, key=str) == [{50}, {51}]
    cluster.joins(third)
    assert set(cluster.parents(third)) <= {2, 3}
    assert max(loads(cluster, (first, second, third)).values()) == 1


def test_a_local_peer_group_is_preferred_to_an_idle_holder_in_another_zone() -> None:
    infos = many(range(2, 5), zone="b")
    cluster = cold(*infos)
    cluster.holds(node(50, zone="c"))
    cluster.joins(node(5, zone="b"))
    assert set(cluster.parents(node(5, zone="b"))) <= numbers(infos)


def test_a_partial_reader_has_no_children() -> None:
    infos = many(range(2, 6))
    cluster = cold(*infos)
    reader = node(9, zone="a")
    cluster.joins(reader, partial=True)
    for info in many(range(10, 14)):
        cluster.joins(info)
    cluster.now = LATE
    for info in many(range(20, 24)):
        cluster.joins(info)
    others = infos + many(range(10, 14)) + many(range(20, 24))
    assert not parents_of(cluster, others) & {9}
    assert set(cluster.parents(reader)) <= numbers(others)


def test_a_partial_reader_joins_a_peer_group_when_it_wants_the_whole_blob() -> None:
    reader = node(2, zone="a")
    cluster = cold()
    cluster.joins(reader, partial=True)
    cluster.joins(reader)
    infos = many(range(3, 9))
    for info in infos:
        cluster.joins(info)
    assert parents_of(cluster, infos) & {2}


def test_a_finished_node_has_no_parent_and_keeps_its_children() -> None:
    infos = many(range(2, 12))
    cluster = cold(*infos)
    before = [cluster.parents(info) for info in infos[1:]]
    cluster.holds(infos[0])
    assert cluster.parents(infos[0]) == []
    assert [cluster.parents(info) for info in infos[1:]] == before


@pytest.mark.parametrize("size", [16, 64])
@pytest.mark.parametrize("dead", [2, 3, 4, 8, 9, 16, 17])
def test_a_dead_members_place_is_filled(dead: int, size: int) -> None:
    """Its children get live parents, and the maximum upload load does not grow."""
    infos = many(range(2, 2 + size))
    cluster = cold(*infos)
    left = [info for info in infos if info.node_id != node_id(dead)]
    cluster.joins(left[-1], gone=[dead])
    assert dead not in parents_of(cluster, left)
    fed = loads(cluster, left)
    assert max(fed.values()) == fed[1] == 1
    assert cluster.parents(node(dead, zone="a")) == []


def test_a_dead_node_is_in_no_plan() -> None:
    infos = many(range(2, 18))
    cluster = cold(*infos)
    cluster.joins(infos[-1], gone=[4])
    for info in infos:
        if info.node_id != node_id(4):
            assert not any(4 in peers for peers in cluster.joins(info))


def test_a_peer_group_replaces_a_dead_source() -> None:
    """The seeder is the last resort."""
    cluster = cold()
    for holder in many((50, 51)):
        cluster.holds(holder)
    first = node(2, zone="a")
    cluster.joins(first)
    assert set(cluster.parents(first)) <= {50, 51}
    (host,) = set(cluster.parents(first))
    other = {50, 51} - {host}
    assert host is not None
    cluster.announce(Announcement(node=node(host, zone="a"), removed=(BLOB,)))
    assert set(cluster.parents(first)) == other
    cluster.announce(Announcement(node=node(other.pop(), zone="a"), removed=(BLOB,)))
    assert set(cluster.parents(first)) == {1}


def test_a_peer_group_outlives_the_peer_group_it_downloads_from() -> None:
    """When all members of the first group die, the second downloads from the seeder."""
    early, late = many(range(2, 6)), many(range(20, 24))
    cluster = cold(*early)
    cluster.now = LATE
    for info in late:
        cluster.joins(info)
    cluster.joins(late[0], gone=[2, 3, 4, 5])
    assert parents_of(cluster, late) <= {1, *numbers(late)}
    assert loads(cluster, late)[1] == 1


def test_the_seeders_death_leaves_the_roots_without_a_parent() -> None:
    """The members still exchange what they have. The roots then use the next seeder."""
    infos = many(range(2, 10))
    cluster = cold(*infos)
    before = [cluster.parents(info) for info in infos]
    cluster.announce(Announcement(node=ORIGIN, removed=(BLOB,)))
    orphaned = [[None if p == 1 else p for p in parents] for parents in before]
    assert [cluster.parents(info) for info in infos] == orphaned
    next_seeder = node(40, zone="a", seeder=True)
    cluster.now = 50.0
    for info in [next_seeder, *infos]:
        cluster.announce(Announcement(node=info))
    cluster.now = 70.0
    assert cluster.machine.expire(cluster.now) == [ORIGIN.node_id]
    cluster.joins(infos[-1])
    assert loads(cluster, infos)[40] == 1
    assert None not in parents_of(cluster, infos)


def test_only_nodes_with_changed_parents_are_notified() -> None:
    """This includes dropped nodes."""
    infos = many(range(2, 18))
    cluster = cold(*infos)
    before = {info.node_id: cluster.parents(info) for info in infos}
    cluster.machine.take_changed()
    cluster.joins(infos[-1], gone=[2])
    changed = {info.node_id for info in infos if cluster.parents(info) != before[info.node_id]}
    assert {member for _, member in cluster.machine.take_changed()} >= changed
    assert node_id(2) in changed
    assert len(changed) <= 9
    assert cluster.machine.take_changed() == set()


def test_nodes_are_ordered_by_their_progress() -> None:
    """A tracker that takes over a wave learns of its nodes in any order."""
    cluster = cold()
    for number, done in ((2, 20), (3, 41), (4, 40), (5, 0), (6, 60)):
        cluster.joins(node(number, zone="a"), done=done)
    line = [cluster.parents(node(number, zone="a")) for number in (6, 3, 4, 2, 5)]
    assert line == [[1], [6], [3], [4], [2]]
