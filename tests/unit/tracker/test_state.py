"""The tracker state: announcements and plan requests in, parents and expired nodes out."""

from __future__ import annotations

from msgspec import structs

from eagle_node.tracker.messages import Announcement, PlanRequest, pack
from eagle_node.tracker.state import Holding
from tests.unit.tracker.builders import (
    BLOB,
    NOTHING,
    SEGMENTS,
    SIZE,
    Cluster,
    blob,
    holds,
    node,
    node_id,
)


def peers_of(cluster: Cluster, number: int) -> set[int]:
    """All peers that a node is given."""
    return {peer for peers in cluster.joins(node(number)) for peer in peers}


def test_a_seeder_is_expected_before_it_advertises() -> None:
    """A wave that no seeder has joined starts at the one that the digest's hash selects."""
    cluster = Cluster()
    for number in (1, 2, 3):
        cluster.announce(Announcement(node=node(number, seeder=True)))
    ((first,), *others) = cluster.joins(node(10))
    assert first in (1, 2, 3)
    assert all(peers == [first] for peers in others)
    assert cluster.joins(node(11))[0] == [10, first]


def test_a_node_that_becomes_a_seeder_keeps_its_holdings_and_children() -> None:
    cluster = Cluster()
    cluster.holds(node(1))
    cluster.joins(node(2))
    for seeder in (True, False):
        assert not cluster.announce(Announcement(node=node(1, seeder=seeder)))
        assert cluster.parents(node(2)) == [1]
        cluster.machine.check()


def test_an_expected_seeder_that_loses_its_role_is_replaced() -> None:
    """It had nothing yet, so its children go to the next one."""
    cluster = Cluster()
    cluster.announce(Announcement(node=node(1, seeder=True)))
    assert cluster.joins(node(10)) == [[1]]
    cluster.announce(Announcement(node=node(1)))
    cluster.announce(Announcement(node=node(2, seeder=True)))
    assert cluster.joins(node(10)) == [[2]]
    cluster.machine.check()


def test_a_node_that_goes_to_the_origin_takes_the_seeders_place() -> None:
    """It has no parent, its children take its old position, and the wave downloads from it."""
    cluster = Cluster()
    cluster.announce(Announcement(node=node(1, seeder=True)))
    for number in (2, 3, 4):
        cluster.joins(node(number))
    assert [cluster.parents(node(n)) for n in (2, 3, 4)] == [[1], [2], [3]]
    cluster.joins(node(2), gone=[1])
    cluster.holds(node(3), have=pack([0], SEGMENTS), fetching=True)
    assert cluster.parents(node(3)) == []
    assert [cluster.parents(node(n)) for n in (2, 4)] == [[3], [2]]


def test_a_node_that_fetched_from_the_origin_has_a_parent_again_at_once() -> None:
    """Its next download starts at the expected seeder."""
    cluster = Cluster()
    cluster.joins(node(2))
    cluster.holds(node(2), fetching=True)
    cluster.announce(Announcement(node=node(1, seeder=True)))
    assert cluster.joins(node(2)) == [[1]]


def test_an_unreachable_seeder_is_not_expected_until_it_calls() -> None:
    cluster = Cluster()
    cluster.announce(Announcement(node=node(1, seeder=True)))
    cluster.joins(node(2), gone=[1])
    assert cluster.joins(node(3)) == [[2]]
    assert cluster.parents(node(2)) == [None]
    cluster.announce(Announcement(node=node(1, seeder=True)))
    cluster.joins(node(4))
    assert cluster.parents(node(2)) == [1]


def test_a_call_overrides_an_older_unreachable_report() -> None:
    """The reporter repeats its report, because other trackers may need it."""
    cluster = Cluster()
    cluster.announce(Announcement(node=node(1, seeder=True)))
    cluster.joins(node(2))
    cluster.joins(node(3))
    cluster.joins(node(3), gone=[2])
    assert cluster.parents(node(3)) == [1]
    cluster.now = 5.0
    cluster.joins(node(2))
    cluster.now = 8.0
    cluster.joins(node(3), gone=[2], ago_s=8.0)
    assert cluster.parents(node(2)) == [3]
    cluster.joins(node(3), gone=[2], ago_s=2.0)
    assert cluster.parents(node(2)) == []


def test_a_node_that_is_restored_from_the_table_has_not_called() -> None:
    """A newly elected tracker accepts unreachable reports from before its election."""
    cluster = Cluster()
    cluster.now = 5.0
    cluster.machine.restore([node(1), node(2)], cluster.now)
    cluster.machine.load(("", BLOB, SIZE), [Holding(node_id=node_id(1), have=None)], cluster.now)
    assert cluster.joins(node(3), gone=[1], ago_s=4.0) == [[]]


def test_groups_do_not_see_each_other() -> None:
    """Neither holders nor seeders nor downloaders of another group are in a plan."""
    cluster = Cluster()
    cluster.holds(node(1, group="blue", seeder=True))
    cluster.joins(node(2, group="blue"))
    assert cluster.joins(node(3, group="red")) == [[]]


def test_a_stored_holder_is_used_in_plans() -> None:
    """It must be alive and in the same group."""
    cluster = Cluster()
    cluster.machine.restore([node(1), node(2, group="red")], 0.0)
    rows = [Holding(node_id=node_id(n), have=None) for n in (1, 2, 3)]
    cluster.machine.load(("", blob(), SIZE), rows, 0.0)
    assert cluster.joins(node(9)) == [[1]]


def test_a_node_that_is_done_has_no_parents() -> None:
    """It keeps its children."""
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    cluster.joins(node(2))
    cluster.joins(node(3))
    cluster.holds(node(2))
    assert cluster.parents(node(2)) == []
    assert cluster.parents(node(3))[0] == 2


def test_a_node_that_drops_the_blob_loses_its_children() -> None:
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    others = [node(number) for number in range(2, 10)]
    for info in others:
        cluster.joins(info)
    assert any(3 in cluster.parents(info) for info in others)
    cluster.announce(Announcement(node=node(3), removed=(BLOB,)))
    assert not any(3 in cluster.parents(info) for info in others)
    assert cluster.parents(node(3)) == []


def test_a_failed_parent_is_replaced_by_the_next_ancestor() -> None:
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    for number in range(2, 30):
        cluster.joins(node(number))
    line = cluster.joins(node(29))[0]
    assert len(line) > 3
    assert cluster.joins(node(29), line[0])[0][:2] == line[1:3]
    above = cluster.joins(node(29), *line[:-1])[0]
    assert above[0] == line[-2] - 1
    assert above[-1] == 1


def test_the_revision_of_a_plan_depends_on_its_parents() -> None:
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    for number in range(2, 10):
        cluster.joins(node(number))
    request = PlanRequest(node=node(9), digest=BLOB, size=SIZE)
    revision = cluster.machine.plan(request, 0.0).revision
    assert revision == cluster.machine.plan(request, 1.0).revision
    failed = structs.replace(
        request, stalled=(cluster.machine.plan(request, 1.0).stripes[0][0].node_id,)
    )
    assert revision != cluster.machine.plan(failed, 1.0).revision


def test_a_parent_at_another_address_makes_another_revision() -> None:
    """So a long poll returns the parent's new address."""
    cluster = Cluster()
    cluster.holds(node(1))
    request = PlanRequest(node=node(2), digest=BLOB, size=SIZE)
    before = cluster.machine.plan(request, 0.0)
    cluster.holds(structs.replace(node(1), host="10.9.9.9"))
    after = cluster.machine.current_plan(request, 0.0)
    assert [peer.host for (peer, *_) in after.stripes] == ["10.9.9.9"]
    assert after.revision != before.revision


def test_the_current_plan_equals_the_last_one_if_nothing_changed() -> None:
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    cluster.joins(node(2))
    request = PlanRequest(node=node(2), digest=BLOB, size=SIZE)
    assert cluster.machine.current_plan(request, 0.0) == cluster.machine.plan(request, 0.0)


def test_reading_the_current_plan_adds_no_node_to_the_swarm() -> None:
    """A dropped, finished or unknown node gets a plan without stripes."""
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    for number in (2, 3, 4):
        cluster.joins(node(number))
    cluster.joins(node(4), gone=[2])
    cluster.holds(node(3))
    for number in (2, 3, 77):
        request = PlanRequest(node=node(number), digest=BLOB, size=SIZE)
        plan = cluster.machine.current_plan(request, 0.0)
        assert (plan.stripes, plan.revision) == ((), "")
        assert cluster.parents(node(number)) == []
    elsewhere = PlanRequest(node=node(4), digest=blob("never asked for"), size=SIZE)
    assert cluster.machine.current_plan(elsewhere, 0.0).stripes == ()


def test_an_unreachable_node_returns_with_its_next_request() -> None:
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    for number in (2, 3, 4):
        cluster.joins(node(number))
    cluster.joins(node(4), gone=[2])
    assert cluster.parents(node(2)) == []
    assert all(cluster.joins(node(2)))
    assert None not in cluster.parents(node(2))


def test_a_node_cannot_report_itself_as_unreachable() -> None:
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    cluster.joins(node(2))
    assert cluster.joins(node(2), gone=[2]) == [[1]]


def test_each_change_is_reported_once() -> None:
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    cluster.joins(node(2))
    assert cluster.machine.take_changed() == {(("", BLOB, SIZE), node_id(2))}
    assert cluster.machine.take_changed() == set()


def test_two_complaints_ban_a_node_for_a_while() -> None:
    """The node is in no plan until the complaints expire."""
    cluster = Cluster()
    for number in (1, 2):
        cluster.holds(node(number))
    for complainant in (11, 12):
        cluster.joins(node(complainant), 1)
    cluster.holds(node(11))
    cluster.holds(node(12))
    assert 1 not in peers_of(cluster, 20)
    cluster.now = 61.0
    assert 1 in peers_of(cluster, 21)


def test_a_node_that_complains_about_all_others_is_ignored() -> None:
    """A node with a broken link of its own cannot take the others out of the plans."""
    cluster = Cluster()
    for number in range(1, 21):
        cluster.holds(node(number))
    for complainant in (31, 32):
        cluster.joins(node(complainant), *range(1, 21))
    assert peers_of(cluster, 40) & set(range(1, 21))


def test_a_node_that_misses_two_intervals_is_gone() -> None:
    """A silent node is removed from all swarms. Keepalives are enough to stay."""
    cluster = Cluster(interval_s=10.0)
    cluster.holds(node(1))
    cluster.holds(node(2))
    cluster.now = 15.0
    cluster.announce(Announcement(node=node(2)))
    assert 1 in peers_of(cluster, 3)
    cluster.now = 20.5
    assert cluster.machine.expire(cluster.now) == [node_id(1)]
    cluster.machine.check()
    assert peers_of(cluster, 9) == {2, 3}


def test_a_wave_that_nobody_asks_for_is_forgotten() -> None:
    """Memory is held only for blobs that were asked for within two intervals."""
    cluster = Cluster(interval_s=10.0)
    cluster.holds(node(1))
    cluster.now = 20.5
    cluster.announce(Announcement(node=node(1)))
    cluster.machine.expire(cluster.now)
    cluster.machine.check()
    assert not cluster.machine.is_loaded(("", blob(), SIZE))


def test_an_unknown_node_is_asked_for_a_full_announcement() -> None:
    """This happens after a restart of the tracker, and when a node has moved."""
    cluster = Cluster()
    assert cluster.announce(Announcement(node=node(1)))
    assert not cluster.announce(Announcement(node=node(1)))
    assert cluster.announce(Announcement(node=node(1, zone="b")))
    assert not cluster.announce(Announcement(node=node(2), replaces_all=True))


def test_a_plan_request_does_not_replace_the_full_announcement() -> None:
    """The node had expired with all its holdings, for example after a pause of a minute."""
    cluster = Cluster(interval_s=10.0)
    cluster.holds(node(1))
    cluster.now = 30.0
    cluster.machine.expire(cluster.now)
    cluster.joins(node(1), digest=blob("other"))
    assert cluster.announce(Announcement(node=node(1)))


def test_nodes_with_another_blob_size_form_a_separate_swarm() -> None:
    """A wrong size from a registry or an attacker does not affect the other nodes."""
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    cluster.joins(node(8), size=SIZE // 8)
    assert cluster.joins(node(2)) == [[1]]
    assert cluster.joins(node(3)) == [[2, 1]]
    cluster.holds(node(2), have=pack([SEGMENTS - 1], SEGMENTS))
    cluster.announce(Announcement(node=node(8), removed=(BLOB,)))
    assert cluster.parents(node(8)) == []
    cluster.announce(Announcement(node=node(2), removed=(BLOB,)))
    assert cluster.parents(node(3)) == [1]


def test_a_full_announcement_replaces_what_was_known() -> None:
    cluster = Cluster()
    cluster.holds(node(1))
    cluster.announce(holds(node(1), blob("other"), full=True))
    assert cluster.joins(node(9)) == [[]]


def test_a_full_announcement_does_not_end_a_download() -> None:
    """A node that has just joined a wave and has nothing yet stays in it."""
    cluster = Cluster()
    cluster.holds(node(1, seeder=True))
    cluster.joins(node(2))
    cluster.now = 1.0
    cluster.announce(Announcement(node=node(2), replaces_all=True))
    assert cluster.parents(node(2)) == [1]


def test_a_seeder_with_children_stays_the_root_when_it_requests_a_plan() -> None:
    cluster = Cluster()
    origin = node(1, seeder=True)
    cluster.holds(origin, have=NOTHING)
    cluster.joins(node(2))
    cluster.joins(origin)
    assert cluster.parents(origin) == []
    assert cluster.parents(node(2)) == [1]


def test_a_seeder_is_never_banned() -> None:
    """A slow origin makes everybody complain of the seeder; it stays the last resort."""
    cluster = Cluster()
    cluster.holds(node(1, seeder=True), have=NOTHING)
    for complainant in (11, 12, 13):
        cluster.joins(node(complainant), 1)
    assert all(peers[-1] == 1 for peers in cluster.joins(node(20)))


def _parent(cluster: Cluster, number: int) -> tuple[str, int, str]:
    """Address of the first peer that a node is given, and the plan's revision."""
    cluster.load("", BLOB)
    plan = cluster.machine.plan(PlanRequest(node=node(number), digest=BLOB, size=SIZE), cluster.now)
    return plan.stripes[0][0].host, plan.stripes[0][0].port, plan.revision


def test_a_blob_may_be_offered_over_http_only() -> None:
    """Only the plans for that blob say so. A change makes a new revision."""
    cluster = Cluster()
    cluster.holds(structs.replace(node(1), http_port=6969))

    def is_http_only(name: str = "") -> bool:
        asked = PlanRequest(node=node(2), digest=blob(name) if name else BLOB, size=SIZE)
        return cluster.machine.plan(asked, cluster.now).stripes[0][0].is_http_only

    before = _parent(cluster, 2)
    assert not is_http_only()
    cluster.machine.take_changed()
    (held,) = holds(node(1), BLOB).blobs
    announced = Announcement(node=node(1), blobs=(structs.replace(held, port=6969),))
    cluster.announce(announced)
    assert cluster.machine.take_changed() == {(("", BLOB, SIZE), node(2).node_id)}
    assert is_http_only()
    assert _parent(cluster, 2)[2] != before[2]
    cluster.machine.load(
        ("", blob("other"), SIZE), [Holding(node_id=node(1).node_id, have=None)], 0.0
    )
    assert not is_http_only("other")


def test_a_port_of_a_holding_survives_in_the_table() -> None:
    """A reloaded swarm uses the stored port."""
    cluster = Cluster()
    cluster.announce(Announcement(node=node(1)))
    row = Holding(node_id=node(1).node_id, have=None, port=6969)
    cluster.machine.load(("", BLOB, SIZE), [row], 0.0)
    asked = PlanRequest(node=node(2), digest=BLOB, size=SIZE)
    assert cluster.machine.plan(asked, cluster.now).stripes[0][0].http_port == 6969


def test_the_seeder_that_a_node_names_is_its_parent() -> None:
    """The tracker may not know yet which seeder has the blob. Only seeders can be named."""
    for named, parents in ((1, {1}), (2, {2}), (3, {1, 2})):
        cluster = Cluster()
        cluster.machine.restore([node(1, seeder=True), node(2, seeder=True), node(3)], 0.0)
        cluster.load("", BLOB)
        request = PlanRequest(node=node(9), digest=BLOB, size=SIZE, seeder=node_id(named))
        cluster.machine.plan(request, 0.0)
        assert cluster.parents(node(9))[0] in parents
