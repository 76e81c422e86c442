"""Which members vote, and when a lease may move."""

from __future__ import annotations

from eagle_node.cluster.raft.log import applied
from eagle_node.cluster.raft.messages import (
    ClusterState,
    Command,
    GrantLease,
    Heartbeat,
    LeaseRecord,
    RevokeLease,
)
from eagle_node.cluster.raft.planner import Planner, plan_voters
from tests.unit.cluster.raft.builders import TIMING, node, node_id, voter

STATE = ClusterState((LeaseRecord("seeder-0", node_id(2), epoch=4),), {"seeders": "1"})
MEMBERS = {node_id(n): node(n, able_roles=frozenset({"seeder"})) for n in (2, 3)}
HELD = {"seeder-0": 4}
MOVED = [GrantLease("seeder-0", node_id(3), expected=4)]
LEASE_S = TIMING.lease_s


def test_voters_are_one_three_or_five() -> None:
    sizes = [len(plan_voters((), map(node, range(count)))) for count in range(9)]
    assert sizes == [0, 1, 1, 3, 3, 5, 5, 5, 5]


def test_no_zone_has_two_voters_while_another_has_none() -> None:
    members = [node(n, zone="abc"[n // 4]) for n in range(12)]
    for current in ((), [each.node_id for each in members]):
        zones = [each.zone for each in members if each.node_id in plan_voters(current, members)]
        assert sorted(map(zones.count, "abc")) == [1, 2, 2]


def test_only_a_dead_voter_is_replaced() -> None:
    """New members in better zones change nothing."""
    members = [node(n, zone="ab"[n // 5]) for n in range(9)]
    current = set(map(node_id, range(5)))
    assert plan_voters(current, members) == current
    assert plan_voters(current, members[1:]) == set(map(node_id, range(1, 6)))


def test_a_node_can_be_excluded_from_voting() -> None:
    assert node_id(1) not in plan_voters((), [node(1, able_roles=frozenset()), node(2), node(3)])


def heartbeat(
    planner: Planner, now: float, *, number: int = 2, session: int = 5, leaving: bool = False
) -> dict[str, int]:
    """Handle a node's heartbeat; returns the leases that it renews."""
    planner.record(Heartbeat(None, voter(number), session, 1, 0, leaving), STATE, now)
    return {} if leaving else planner.renew_leases(STATE, node_id(number), now)


def commands(planner: Planner, now: float) -> list[Command]:
    """The leader's commands while node 3 is available."""
    heartbeat(planner, now, number=3)
    return planner.lease_commands(STATE, MEMBERS, now)


def test_a_node_that_stops_frees_its_leases_at_once() -> None:
    planner = Planner(TIMING, contact_at=-LEASE_S)
    assert heartbeat(planner, 1.0) == heartbeat(planner, 1.0 + LEASE_S) == HELD
    assert not commands(planner, 3.5)
    heartbeat(planner, 3.5, leaving=True)
    assert commands(planner, 3.5) == MOVED


def test_a_dead_process_frees_nothing_that_the_next_one_holds() -> None:
    """Its last heartbeat arrives late. The lease is free only when it expires."""
    planner = Planner(TIMING, contact_at=-LEASE_S)
    heartbeat(planner, 0.5, session=17)
    assert heartbeat(planner, 4.0) == HELD
    heartbeat(planner, 4.1, session=17, leaving=True)
    assert not commands(planner, 3.9 + LEASE_S)
    assert commands(planner, 4.0 + LEASE_S) == MOVED


def test_a_new_leader_waits_until_earlier_leases_have_expired() -> None:
    planner = Planner(TIMING, contact_at=1.0)
    assert not commands(planner, 0.9 + LEASE_S)
    assert commands(planner, 1.0 + LEASE_S) == MOVED


def test_a_lease_that_is_being_granted_to_another_node_is_not_renewed() -> None:
    planner = Planner(TIMING, contact_at=-LEASE_S)
    assert commands(planner, 1.0) == MOVED
    assert heartbeat(planner, 1.1) == {}


def test_a_lease_that_has_to_move_is_not_renewed() -> None:
    """Otherwise it would never expire."""
    planner = Planner(TIMING, contact_at=-LEASE_S)
    assert heartbeat(planner, 1.0) == HELD
    assert not planner.lease_commands(STATE, {node_id(2): node(2, able_roles=frozenset())}, 1.0)
    assert heartbeat(planner, 1.1) == {}


def test_a_holder_that_gossip_has_lost_keeps_its_lease_and_gets_no_other() -> None:
    planner = Planner(TIMING, contact_at=-100.0)
    planner.record(Heartbeat(None, voter(2), 1, 1, 0, leaving=False), STATE, 0.0)
    assert planner.lease_commands(STATE, {}, 0.1) == []


def test_a_command_for_an_older_epoch_changes_nothing() -> None:
    for command in (GrantLease("seeder-0", node_id(3), 3), RevokeLease("seeder-0", 3)):
        assert applied(STATE, command) == STATE
