"""The plans for voters and leases."""

from __future__ import annotations

from eagle_node.cluster.lease_store import VIP, Candidate, RoleCounts, plan_leases
from eagle_node.cluster.raft.leader import Leader, plan_voters
from eagle_node.cluster.raft.messages import ClusterSetting, ClusterState, Heartbeat, LeaseRecord
from eagle_node.common.values import NodeId
from tests.unit.cluster.raft.builders import TIMING, node, voter

COUNTS = {"tracker": 3, "seeder": 2}


def name(number: int) -> NodeId:
    return node(number).node_id


def held(**leases: int) -> list[LeaseRecord]:
    return [
        LeaseRecord(name=lease.replace("_", "-"), holder=name(holder), epoch=1)
        for lease, holder in leases.items()
    ]


def after(
    records: list[LeaseRecord], changes: dict[str, NodeId | None]
) -> dict[str, NodeId | None]:
    holders = {record.name: record.holder for record in records}
    return holders | changes


def test_voters_are_one_three_or_five() -> None:
    """An even number tolerates no more failures than the odd one below it."""
    sizes = [len(plan_voters((), [node(n) for n in range(count)])) for count in range(1, 9)]
    assert sizes == [1, 1, 3, 3, 5, 5, 5, 5]


def test_voters_are_spread_over_zones_then_hosts() -> None:
    """No zone has two voters while another has none."""
    members = [node(n, zone="abc"[n % 3], host=f"h{n % 9}") for n in range(12)]
    chosen = plan_voters((), members)
    zones = [each.zone for each in members if each.node_id in chosen]
    assert sorted(zones.count(zone) for zone in "abc") == [1, 2, 2]


def test_voters_stay() -> None:
    """New members in better zones change nothing. Only a dead voter is replaced."""
    members = [node(n, zone="a") for n in range(5)] + [node(n, zone="b") for n in range(5, 9)]
    current = {name(n) for n in range(5)}
    assert plan_voters(current, members) == current
    fewer = [each for each in members if each.node_id != name(2)]
    chosen = plan_voters(current, fewer)
    assert current - {name(2)} < chosen
    assert len(chosen) == 5


def test_a_node_can_be_excluded_from_voting() -> None:
    """``excluded_roles`` lists voters as well."""
    members = [node(1), node(2), node(3, excluded_roles=frozenset({"voter"}))]
    assert name(3) not in plan_voters((), members)


def test_defaults_are_three_trackers_and_two_seeders() -> None:
    """A smaller cluster has as many holders as nodes."""
    for count, wanted in ((1, 2), (2, 4), (3, 5), (20, 5)):
        changes = plan_leases([], [node(n) for n in range(count)], COUNTS)
        assert len([each for each in changes.values() if each]) == wanted


def test_roles_are_spread_over_zones_then_hosts() -> None:
    """Three trackers of three zones are in three zones."""
    members = [node(n, zone="abc"[n // 4]) for n in range(12)]
    zones = {each.node_id: each.zone for each in members}
    changes = plan_leases([], members, {"tracker": 3})
    assert {zones[each] for each in changes.values() if each} == set("abc")


def test_a_dead_holder_is_replaced_and_its_return_changes_nothing() -> None:
    """A lease moves only when it has to."""
    records = held(tracker_0=1, tracker_1=2, tracker_2=3)
    members = [node(n) for n in (2, 3, 4)]
    counts = {"tracker": 3}
    changes = plan_leases(records, members, counts)
    assert changes == {"tracker-0": name(4)}
    moved = held(tracker_0=4, tracker_1=2, tracker_2=3)
    assert plan_leases(moved, [node(1), *members], counts) == {}


def test_a_holder_that_the_gossip_has_lost_is_given_nothing_else() -> None:
    """It still sends heartbeats, so it keeps its lease. Its other roles are unknown."""
    leader = Leader(
        timing=TIMING, contact_at=-100.0, wanted=RoleCounts(counts={"tracker": 1, VIP: 1})
    )
    state = ClusterState(leases=tuple(held(tracker_0=1)), epoch=1)
    beat = Heartbeat(cluster_id=None, me=voter(1), session=1, sequence=1, version=0, leaving=False)
    leader.heartbeat(beat, state, now=0.0)
    assert leader.commands(state, {}, now=0.1) == []


def test_no_node_has_two_leases_of_one_role() -> None:
    """The lease of a dead holder stays free if there is no spare node."""
    records = held(tracker_0=1, tracker_1=2, tracker_2=3)
    changes = plan_leases(records, [node(2), node(3)], {"tracker": 3})
    assert changes == {"tracker-0": None}


def test_excluded_roles_are_not_granted() -> None:
    """A node that must not hold a role gets none, and loses the one that it has."""
    members = [node(1, excluded_roles=frozenset({"seeder"})), node(2), node(3)]
    holders = after(
        held(seeder_0=1), plan_leases(held(seeder_0=1), members, {"seeder": 2})
    ).values()
    assert set(holders) == {name(2), name(3)}


def test_fixed_roles_come_first() -> None:
    """Nodes with a fixed role replace other holders, and each of them gets a lease."""
    fixed_roles = frozenset({"seeder"})
    members = [node(1), node(2), *(node(n, fixed_roles=fixed_roles) for n in (3, 4, 5))]
    records = held(seeder_0=1, seeder_1=2)
    holders = after(records, plan_leases(records, members, {"seeder": 2}))
    assert set(holders.values()) == {name(3), name(4), name(5)}


def test_settings_change_the_counts() -> None:
    """Surplus leases are revoked, invalid values are ignored, and ``vip`` adds its lease."""
    settings = (
        ClusterSetting(key="seeders", value="1"),
        ClusterSetting(key="trackers", value="many"),
    )
    assert RoleCounts().with_settings(ClusterState(settings=settings)) == {
        "tracker": 3,
        "seeder": 1,
    }
    vip = (ClusterSetting(key="vip", value="192.0.2.100/24"),)
    assert RoleCounts().with_settings(ClusterState(settings=vip))["vip"] == 1
    records = held(seeder_0=1, seeder_1=2)
    changes = plan_leases(records, [node(1), node(2)], {"seeder": 1})
    assert changes == {"seeder-1": None}


def test_the_oldest_member_comes_first() -> None:
    """This decides between members in equivalent locations."""
    members: list[Candidate] = [node(1, joined_at=50.0), node(2, joined_at=1.0)]
    changes = plan_leases([], members, {"seeder": 1})
    assert changes == {"seeder-0": name(2)}


def test_a_fallback_holder_gets_the_lease_unless_its_zone_has_one() -> None:
    """Another node would repeat its work."""
    fallback = node(1, zone="a", joined_at=50.0, current_roles=frozenset({"seeder"}))
    others = [
        node(2, zone="a", joined_at=1.0),
        node(3, zone="b", current_roles=frozenset({"tracker"})),
    ]
    changes = plan_leases([], [fallback, *others], {"seeder": 1})
    assert changes == {"seeder-0": name(1)}
    changes = plan_leases(held(seeder_0=2), [fallback, *others], {"seeder": 2})
    assert changes == {"seeder-1": name(3)}


def test_slow_nodes_hold_roles_only_where_others_cannot() -> None:
    """A seeder that turns out to be slow is replaced; pinned ones stay, and so do the last."""
    records = held(seeder_0=1, seeder_1=2, tracker_0=1, tracker_1=2, tracker_2=3)

    def holders(
        slow: set[int], *, fixed_roles: frozenset[str] = frozenset()
    ) -> dict[str, NodeId | None]:
        members = [
            node(
                n,
                upload_rate=250 if n in slow else 1000,
                fixed_roles=fixed_roles if n == 1 else frozenset(),
            )
            for n in range(1, 5)
        ]
        return after(records, plan_leases(records, members, COUNTS))

    before = after(records, {})
    assert holders(set()) == before
    assert holders({1}) == before | {"seeder-0": name(3), "tracker-0": name(4)}
    assert holders({1}, fixed_roles=frozenset({"seeder", "tracker"})) == before
    assert holders({1, 2})["tracker-1"] == name(2)
