"""The tracker state: announcements and plan requests in, parents and expired nodes out."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import MAX_SIZE, layout_of, segment_count
from eagle_node.common.values import Digest, NodeId
from eagle_node.tracker.messages import MAX_PEERS, MeasuredRate, NodeInfo, pack
from eagle_node.tracker.nodes import MAX_COMPLAINTS
from eagle_node.tracker.state import (
    MAX_EXPIRED,
    MAX_NODES,
    MAX_SWARMS,
    Holding,
    TrackerState,
    key_of,
)
from tests.unit.tracker.builders import (
    BLOB,
    NOTHING,
    SEEDER,
    SEGMENTS,
    SIZE,
    Tracker,
    blob,
    cold,
    holds,
    node,
    node_id,
    nodes,
    number_of,
    peers_of,
    request,
)

KEY = "", BLOB, SIZE


def announced(*infos: NodeInfo) -> Tracker:
    tracker = Tracker()
    for info in infos:
        tracker.announce(info)
    return tracker


@pytest.mark.parametrize(("named", "seeders"), [(1, {1}), (2, {2}), (3, {1, 2})])
def test_a_wave_starts_at_the_named_seeder_before_that_announces_the_blob(
    named: int, seeders: set[int]
) -> None:
    """Only seeders can be named. Otherwise the digest selects one."""
    tracker = announced(*nodes((1, 2), seeder=True), node(3))
    ((first,),) = tracker.peers(9, seeder=node_id(named))
    assert first in seeders
    assert tracker.peers(10) == [[9, first]]


@pytest.mark.parametrize("has_evicted", [False, True])
def test_a_seeder_that_only_reads_a_range_is_in_no_plan(has_evicted: bool) -> None:
    """It does not fetch the rest."""
    tracker = announced(*nodes((1, 2), seeder=True))
    if has_evicted:
        tracker.holds(2)
    tracker.holds(2, segments=NOTHING)
    assert tracker.peers(9, seeder=node_id(1)) == [[1]]
    tracker.now = 5.0
    tracker.holds(2, segments=NOTHING)
    assert tracker.peers(10, seeder=node_id(1)) == [[9, 1]]


def test_a_seeder_that_fetches_only_the_rest_is_in_plans_once_it_is_named() -> None:
    tracker = cold(9)
    tracker.holds(node(2, seeder=True), segments=NOTHING)
    assert tracker.peers(9, 1, seeder=node_id(2)) == [[2]]


def test_no_other_seeder_replaces_one_that_the_tracker_has_not_heard_of() -> None:
    """Nobody has asked the other one to fetch the blob."""
    tracker = announced(SEEDER)
    assert tracker.peers(9, seeder=node_id(77)) == [[]]
    tracker.holds(77, segments=NOTHING, from_registry=True)
    assert tracker.parents(9) == [77]


def test_a_node_that_becomes_a_seeder_keeps_its_holdings_and_children() -> None:
    tracker = Tracker(1)
    tracker.join(2)
    for seeder in (True, False):
        assert not tracker.announce(node(1, seeder=seeder))
        assert tracker.parents(2) == [1]


def test_an_expected_seeder_that_loses_its_role_is_replaced() -> None:
    tracker = announced(SEEDER)
    assert tracker.peers(10) == [[1]]
    tracker.announce(node(1))
    tracker.announce(node(2, seeder=True))
    assert tracker.peers(10) == [[2]]


def test_a_node_that_used_the_registry_starts_its_next_download_at_the_seeder() -> None:
    tracker = Tracker()
    tracker.join(2)
    tracker.holds(2, from_registry=True)
    tracker.announce(SEEDER)
    assert tracker.peers(2) == [[1]]


def test_an_unreachable_seeder_is_not_expected_until_it_calls() -> None:
    tracker = announced(SEEDER)
    tracker.plan(2, unreachable=[1])
    assert tracker.peers(3) == [[2]]
    tracker.announce(1)
    assert tracker.peers(4) == [[3, 2, 1]]


def test_an_unreachable_node_returns_with_its_next_call() -> None:
    """The reporter repeats its report, because other trackers may need it."""
    tracker = cold(2, 3)
    tracker.plan(3, unreachable=[2])
    assert (tracker.parents(2), tracker.parents(3)) == ([], [1])
    tracker.now = 5.0
    tracker.join(2)
    tracker.now = 8.0
    for ago_s, parents in ((8.0, [3]), (2.0, [])):
        tracker.plan(3, unreachable=[2], ago_s=ago_s)
        assert tracker.parents(2) == parents


def test_a_new_tracker_accepts_unreachable_reports_from_before_its_start() -> None:
    tracker = Tracker()
    tracker.now = 5.0
    tracker.state.restore([node(1)], 5.0)
    tracker.state.load(KEY, [Holding(node_id=node_id(1))], 5.0)
    assert tracker.peers(3, unreachable=[1], ago_s=4.0) == [[]]


def test_a_node_cannot_report_itself_as_unreachable() -> None:
    assert cold(2, 3).peers(2, unreachable=[2]) == [[1]]


def test_one_plan_request_cannot_mark_all_nodes_unreachable() -> None:
    tracker = Tracker(*range(1, 20))
    tracker.plan(99, unreachable=range(1, 20))
    assert len(tracker.state.nodes.unreachable) == MAX_COMPLAINTS


@pytest.mark.parametrize("arrival", ["is new", "has moved", "is restored"])
def test_a_node_replaces_the_former_id_at_its_address(arrival: str) -> None:
    successor = node(7, host=node(1).host)
    tracker = Tracker()
    tracker.state.restore([node(1), *[successor] * (arrival == "is restored")], 0.0)
    stored = [Holding(node_id=node_id(1))]
    tracker.state.load(KEY, stored, 0.0)
    if arrival == "has moved":
        tracker.announce(node(7))
    assert tracker.peers(2) == [[1]]
    tracker.announce(successor)
    tracker.state.load(KEY, stored, 0.0)
    assert tracker.parents(2) == [None]
    assert tracker.peers(7) == [[2]]


def test_nodes_on_other_ports_of_a_host_stay() -> None:
    tracker = Tracker(1)
    assert tracker.peers(node(7, host=node(1).host, port=15000)) == [[1]]


def test_nodes_behind_one_nat_replace_each_other_only_once() -> None:
    tracker = Tracker(1, node(7, host=node(1).host))
    assert tracker.announce(1), "it is asked for its blobs again"
    assert not any(map(tracker.announce, (7, 1, 7, 1)))
    assert not tracker.state.nodes.unreachable


def test_groups_do_not_see_each_other() -> None:
    tracker = Tracker(node(1, group="blue", seeder=True))
    tracker.join(node(2, group="blue"))
    assert tracker.peers(node(3, group="red")) == [[]]


def test_a_stored_holder_is_used_if_it_lives_in_the_same_group() -> None:
    """A bitmap for another size is ignored."""
    tracker = announced(node(1), node(2, group="red"), node(4))
    stored = [Holding(node_id=node_id(number)) for number in (1, 2, 3)]
    tracker.state.load(KEY, [*stored, Holding(node_id=node_id(4), segments=b"\x80")], 0.0)
    ((peer,),) = tracker.plan(9).stripes
    assert peer.node_id == node_id(1)
    assert tracker.state.swarms[KEY].members.keys() == {node_id(1), node_id(9)}


def test_the_revision_of_a_plan_depends_on_its_parents_and_their_addresses() -> None:
    tracker = Tracker(1)
    first = tracker.plan(2)
    assert tracker.plan(2) == tracker.state.current_plan(request(2)) == first
    tracker.holds(node(1, host="10.9.9.9"))
    moved = tracker.state.current_plan(request(2))
    assert moved.stripes[0][0].host == "10.9.9.9"
    assert len({first.revision, moved.revision, tracker.plan(2, 1).revision}) == 3


@pytest.mark.parametrize(("source", "members"), [(50, {2, 50}), (1, {1, 2, 50}), (77, {2, 50})])
def test_a_node_with_roots_from_a_holder_needs_no_seeder(source: int, members: set[int]) -> None:
    """The seeder lacks the blob, and will not fetch it. So it must be nobody's parent."""
    tracker = Tracker(50)
    tracker.announce(node(1, seeder=True))
    tracker.plan(2, seeder=node_id(source))
    assert tracker.state.swarms[KEY].members.keys() == set(map(node_id, members))


def test_a_dropped_finished_or_unknown_node_has_a_current_plan_without_stripes() -> None:
    tracker = cold(2, 3, 4)
    tracker.plan(4, unreachable=[2])
    tracker.holds(3)
    for asked in (request(2), request(3), request(77), request(4, digest=blob("other"))):
        plan = tracker.state.current_plan(asked)
        assert (plan.stripes, plan.revision) == ((), "")
    assert tracker.parents(2, 3, 77) == []


def test_a_node_that_misses_two_intervals_is_removed() -> None:
    """Keepalives are enough to stay."""
    tracker = Tracker(1, 2, interval_s=10.0)
    tracker.now = 15.0
    tracker.announce(2)
    assert 1 in tracker.peers(3)[0]
    assert tracker.expire(20.5) == [1]
    assert set(tracker.peers(9)[0]) == {2, 3}


def test_a_swarm_that_nobody_asks_for_within_two_intervals_is_removed() -> None:
    tracker = Tracker(1, interval_s=10.0)
    tracker.now = 20.5
    tracker.announce(1)
    assert (tracker.expire(20.5), tracker.state.swarms) == ([], {})


def test_an_unknown_or_moved_node_is_asked_for_a_full_announcement() -> None:
    """A plan request does not replace that."""
    tracker = Tracker()
    assert [tracker.announce(who) for who in (1, 1, node(1, zone="b"))] == [True, False, True]
    assert not tracker.announce(2, replaces_all=True)
    tracker.join(3)
    assert tracker.announce(3)


def test_nodes_with_another_blob_size_form_a_separate_swarm() -> None:
    """A wrong size from a registry or an attacker does not affect the other nodes."""
    tracker = cold()
    tracker.plan(8, size=SIZE // 8)
    assert (tracker.peers(2), tracker.peers(3)) == ([[1]], [[2, 1]])
    tracker.announce(8, removed=(BLOB,))
    assert not tracker.state.has_plan(request(8, size=SIZE // 8))


def test_a_full_announcement_replaces_what_was_known() -> None:
    tracker = Tracker(1)
    tracker.announce(1, replaces_all=True, blobs=holds(node(1), blob("other")).blobs)
    assert tracker.peers(9) == [[]]


@pytest.mark.parametrize(
    ("now", "is_full", "parents"),
    [(29, True, [1]), (30, True, []), (149, False, [1]), (150, False, [])],
)
def test_a_download_without_progress_ends_after_some_intervals(
    now: float, is_full: bool, parents: list[int]
) -> None:
    """A full announcement omits a download that has nothing yet."""
    tracker = cold(2)
    tracker.now = now
    tracker.announce(2, replaces_all=is_full)
    assert tracker.parents(2) == parents


def test_the_announce_interval_grows_with_the_number_of_nodes() -> None:
    """A node that was given a long interval does not expire early when others leave."""
    tracker = Tracker(interval_s=10.0)
    tracker.state.restore(nodes(range(2200)), 0.0)
    assert tracker.state.interval_s == 20.0
    tracker.now = 30.0
    tracker.announce(1)
    assert tracker.expire(39.0) == []
    while expired := tracker.expire(50.0):
        assert len(expired) <= MAX_EXPIRED
    assert tracker.state.interval_s == 10.0
    assert (tracker.expire(69.0), tracker.expire(71.0)) == ([], [1])


@pytest.mark.slow
def test_a_tracker_knows_a_limited_number_of_nodes_and_blobs() -> None:
    """Swarms without a downloader make room for new ones."""
    state = TrackerState(interval_s=10.0)
    state.load(("", BLOB, 0), (), 0.0)
    for size in range(1, MAX_SWARMS + 1):
        state.plan(request(0, size=size), 0.0)
    with pytest.raises(Unavailable, match="blobs already"):
        state.load(KEY, (), 0.0)
    state.restore(nodes(range(1, MAX_NODES)), 0.0)
    with pytest.raises(Unavailable, match="nodes already"):
        state.check_limits(node(MAX_NODES))
    state.expire(10_000.0)
    state.check_limits(node(MAX_NODES))
    state.load(KEY, (), 10_000.0)


def test_a_huge_blob_costs_a_tracker_no_layout() -> None:
    """The layout of a terabyte takes megabytes, and any caller can name such sizes."""
    tracker, size, before = Tracker(), MAX_SIZE - 1, layout_of.cache_info()
    tracker.plan(1, size=size)
    tracker.holds(1, size=size, segments=pack([0], segment_count(size)))
    assert layout_of.cache_info() == before


numbers = st.integers(1, 12)
digests = st.sampled_from([blob(name) for name in "abc"])
rates = st.sampled_from([0, 100_000, 10_000_000, 20_000_000])
bitmaps = st.sets(st.integers(0, SEGMENTS - 1)).map(lambda some: pack(some, SEGMENTS))


class AnyHistory(RuleBasedStateMachine):
    """Nodes join, progress, fail, move and fall silent. Those above 9 are in another group."""

    def __init__(self) -> None:
        super().__init__()
        self.tracker = Tracker(interval_s=10.0)
        self.stored: dict[Digest, dict[NodeId, bytes | None]] = defaultdict(dict)
        for number in range(1, 13):
            self.moves(number, "abc"[number % 3], number)

    @rule(number=numbers, zone=st.sampled_from("abc"), to=numbers)
    def moves(self, number: int, zone: str, to: int) -> None:
        group, rate = "g" if number > 9 else "", (0, 10_000_000, 100_000)[number % 3]
        fields = {"rack": "xy"[number % 2], "upload_rate": rate, "seeder": number in (1, 10)}
        self.tracker.info(node(number, host=node(to).host, zone=zone, group=group, **fields))

    @rule(
        number=numbers,
        digest=digests,
        stalled=st.sets(numbers, max_size=3),
        unreachable=st.sets(numbers, max_size=1),
        size=st.sampled_from([SIZE, SIZE, SIZE, 1 << 20]),
        seeder=st.just("") | numbers.map(node_id),
    )
    def joins(self, number: int, stalled: set[int], unreachable: set[int], **wanted: Any) -> None:
        """A plan never names the joiner, a failed peer or another group; asking again agrees."""
        tracker, info, digest = self.tracker, self.tracker.info(number), wanted["digest"]
        stored = [Holding(node_id=n, segments=s) for n, s in self.stored[digest].items()]
        tracker.state.load(key_of(request(info, **wanted)), stored, tracker.now)
        plan = tracker.plan(number, *stalled, unreachable=unreachable, **wanted)
        assert 1 <= len(plan.stripes) <= 2
        for peers in peers_of(plan):
            assert len(peers) == len(set(peers) - {number, *stalled, *unreachable}) <= MAX_PEERS
            assert all((peer > 9) == (number > 9) for peer in peers)
        again = tracker.plan(number, *stalled, unreachable=unreachable, **wanted)
        current = tracker.state.current_plan(request(info, **wanted))
        assert {again.revision, current.revision} - {""} == {plan.revision}

    @rule(
        number=numbers,
        digest=digests,
        segments=st.none() | bitmaps,
        is_full=st.booleans(),
        from_registry=st.booleans(),
    )
    def announces(self, number: int, digest: Digest, is_full: bool, **held: Any) -> None:
        blobs = holds(node(number), digest, **held).blobs
        self.tracker.announce(number, replaces_all=is_full, blobs=blobs)
        self.stored[digest][node_id(number)] = held["segments"]

    @rule(number=numbers, peers=st.dictionaries(numbers, rates, max_size=3))
    def measures(self, number: int, peers: dict[int, int]) -> None:
        """The next probe targets are other nodes of the group."""
        measured = [MeasuredRate(node_id=node_id(peer), rate=peers[peer]) for peer in peers]
        self.tracker.announce(number, measured_rates=tuple(measured))
        for peer in self.tracker.state.probe_targets(node_id(number), self.tracker.now):
            assert number_of(peer.node_id) != number
            assert (number_of(peer.node_id) > 9) == (number > 9)

    @rule(number=numbers, digest=digests)
    def removes(self, number: int, digest: Digest) -> None:
        self.tracker.announce(number, removed=(digest,))
        self.stored[digest].pop(node_id(number), None)

    @rule(seconds=st.floats(0.1, 25.0))
    def time_passes(self, seconds: float) -> None:
        for number in self.tracker.expire(self.tracker.now + seconds):
            assert node_id(number) not in self.tracker.state.nodes.by_id


AnyHistory.TestCase.settings = settings(stateful_step_count=40)
TestAnyHistory = AnyHistory.TestCase


@pytest.mark.parametrize("has_announced", [False, True])
def test_with_zones_a_named_seeder_needs_no_role(has_announced: bool) -> None:
    """The elected seeder is in another zone, and knows nothing of the blob."""
    tracker = Tracker()
    for each in (node(1, zone="b", seeder=True), node(2)):
        tracker.announce(each)
    if has_announced:
        tracker.state.load(("", BLOB, SIZE), [Holding(node_id=node_id(2), segments=NOTHING)], 0.0)
    assert tracker.peers(3, seeder=node_id(2)) == [[2]]


def test_each_zone_downloads_from_the_seeder_that_it_has_called() -> None:
    tracker = Tracker()
    for each in (node(1, seeder=True), node(2, zone="b")):
        tracker.announce(each)
    tracker.plan(3, seeder=node_id(1))
    tracker.plan(node(4, zone="b"), seeder=node_id(2))
    assert tracker.parents(3, 4) == [1, 2]


@pytest.mark.parametrize("remote", [node(1, zone="b"), node(1, zone="b", seeder=True)])
@pytest.mark.parametrize(
    "held",
    [None, {"segments": None}, {"segments": NOTHING, "from_registry": True}],
    ids=["nothing", "whole", "fetching"],
)
def test_no_plan_crosses_a_border_because_the_called_seeder_is_not_known_yet(
    remote: NodeInfo, held: dict[str, Any] | None
) -> None:
    """A newly elected tracker hears of each node at another moment."""
    tracker = Tracker(remote)
    assert tracker.peers(3, seeder=node_id(2)) == [[]], "it downloads from the node that it calls"
    assert tracker.peers(4, seeder=node_id(2)) == [[3]]
    if held is None:
        tracker.announce(2)
    else:
        tracker.holds(2, **held)
    assert tracker.peers(3, seeder=node_id(2)) == [[2, 1]]
    assert tracker.parents(3, 4) == [2, 3]


@pytest.mark.parametrize(("stalled", "unreachable"), [([2], []), ([], [2])])
def test_another_zone_replaces_an_unknown_seeder_that_fails(
    stalled: list[int], unreachable: list[int]
) -> None:
    tracker = Tracker(node(1, zone="b"))
    tracker.plan(3, seeder=node_id(2))
    tracker.plan(3, *stalled, unreachable=unreachable, seeder=node_id(2))
    assert tracker.parents(3) == [1]


@pytest.mark.parametrize("is_announced", [False, True])
def test_a_plan_changes_when_a_holder_among_its_fallbacks_has_lost_the_blob(
    is_announced: bool,
) -> None:
    """As a downloader, that one may wait for the node that falls back to it."""
    tracker = Tracker(1, 2)
    first = tracker.plan(3)
    ((parent, fallback),) = peers_of(first)
    tracker.changed()
    if is_announced:
        tracker.announce(fallback, removed=(BLOB,))
    assert tracker.peers(fallback)[0][0] == 3
    assert 3 in tracker.changed()
    current = tracker.state.current_plan(request(3))
    assert peers_of(current) == [[parent]]
    assert current.revision != first.revision


def test_a_holder_that_announces_only_a_part_loses_its_children() -> None:
    """It has evicted the blob and begun again, with the plan of another tracker."""
    tracker = Tracker(SEEDER, 2)
    assert tracker.peers(3) == [[2, 1]]
    tracker.holds(2, segments=NOTHING)
    assert tracker.parents(3) == [1]
