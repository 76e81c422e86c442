"""When a lease may move, and the size limit of the settings."""

from __future__ import annotations

from eagle_node.cluster.lease_store import RoleCounts
from eagle_node.cluster.raft.leader import Leader
from eagle_node.cluster.raft.log import MAX_SETTINGS, applied
from eagle_node.cluster.raft.messages import (
    MAX_TEXT,
    ClusterId,
    ClusterState,
    Configuration,
    Envelope,
    GrantLease,
    Heartbeat,
    InstallSnapshot,
    LeaseEpoch,
    LeaseRecord,
    SetSetting,
    Snapshot,
    frame,
)
from tests.unit.cluster.raft.builders import TIMING, member, node, voter

CLUSTER = ClusterId(cluster="a" * 32, created_ms=0)
RECORD = LeaseRecord(name="seeder-0", holder=node(2).node_id, epoch=4)
STATE = ClusterState(leases=(RECORD,))
HELD = (LeaseEpoch(lease="seeder-0", epoch=4),)
MOVED = [GrantLease(lease="seeder-0", holder=node(3).node_id, expected=4)]
FORMER, PRESENT = 17, 5
"""Two processes of node 2, which has restarted."""


class OneSeeder:
    """A leader of nodes 2 and 3 that wants one seeder."""

    def __init__(self, *, contact_at: float = -TIMING.lease_s) -> None:
        wanted = RoleCounts(counts={"seeder": 1})
        self.leader = Leader(timing=TIMING, contact_at=contact_at, wanted=wanted)

    def report(
        self, now: float, *, number: int = 2, session: int = PRESENT, leaving: bool = False
    ) -> tuple[LeaseEpoch, ...]:
        """Handle a node's heartbeat and renew its leases."""
        heartbeat = Heartbeat(
            cluster_id=CLUSTER,
            me=voter(number),
            session=session,
            sequence=1,
            version=0,
            leaving=leaving,
        )
        self.leader.heartbeat(heartbeat, STATE, now)
        if leaving:
            return ()
        return self.leader.renew_leases(STATE, node(number).node_id, now)

    def moves(self, now: float) -> list[object]:
        """The leader's commands while node 3 is available."""
        self.report(now, number=3)
        members = {each.node_id: each for each in (node(2), node(3))}
        return list(self.leader.commands(STATE, members, now))


def test_a_node_that_stops_frees_its_leases_at_once() -> None:
    """It has released them before it sends its last heartbeat."""
    seeder = OneSeeder()
    assert seeder.report(1.0) == HELD
    assert seeder.report(1.0 + TIMING.lease_s) == HELD
    assert not seeder.moves(3.5)
    seeder.report(3.5, leaving=True)
    assert seeder.moves(3.5) == MOVED


def test_a_dead_process_frees_nothing_that_the_next_one_holds() -> None:
    """Its last heartbeat arrives late. The lease is free only when it expires."""
    seeder = OneSeeder()
    seeder.report(0.5, session=FORMER)
    assert seeder.report(4.0) == HELD
    seeder.report(4.1, session=FORMER, leaving=True)
    assert not seeder.moves(3.9 + TIMING.lease_s)
    assert seeder.moves(4.0 + TIMING.lease_s) == MOVED


def test_a_new_leader_waits_until_earlier_leases_have_expired() -> None:
    """It does not know which leases the earlier leader has renewed."""
    seeder = OneSeeder(contact_at=1.0)
    assert not seeder.moves(0.9 + TIMING.lease_s)
    assert seeder.moves(1.0 + TIMING.lease_s) == MOVED


def test_a_lease_that_is_being_granted_to_another_node_is_renewed_no_more() -> None:
    """Its holder was silent for too long."""
    seeder = OneSeeder()
    assert seeder.moves(1.0) == MOVED
    assert seeder.report(1.1) == ()


def test_settings_never_outgrow_a_message() -> None:
    """A setting that does not fit is not stored. The others stay."""
    value = "\U0001f600" * MAX_TEXT
    state = STATE
    for number in range(2 * MAX_SETTINGS):
        before = state
        state = applied(state, SetSetting(key=f"{number}", value=value))
        if state.setting(f"{number}") != value:
            assert state == before
            break
    else:
        raise AssertionError("there is room for ever")
    voters = tuple(voter(number) for number in range(1, 6))
    snapshot = Snapshot(configuration=Configuration(voters=voters), state=state)
    frame(
        Envelope(
            cluster_id=ClusterId(cluster="a" * 32, created_ms=0),
            sender=member(1),
            target=member(2),
            body=InstallSnapshot(term=1, snapshot=snapshot, round=1),
        )
    )
    assert applied(state, SetSetting(key="0", value="")).setting("0") == ""
