"""Which cluster a node is in, rule by rule; whole clusters are in ``tests/sim``."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from eagle_node.cluster.raft import messages as wire
from eagle_node.cluster.raft.events import MembersChanged, Received, SendMessage, Ticked
from eagle_node.cluster.raft.log import MAX_SETTINGS
from eagle_node.cluster.raft.messages import ClusterId, Heartbeat, LeaderProbe, NotLeader
from eagle_node.cluster.raft.node import RaftNode
from tests.unit.cluster.raft.builders import TIMING, member, node, node_id, voter, voters

LARGER = ClusterId("b" * 32, created_ms=0, rank=20)
SMALLER = ClusterId("c" * 32, created_ms=2)
STATE = wire.ClusterState(settings={"colour": "blue"})


def view(configuration: wire.Configuration | None = None, version: int = 9) -> wire.ClusterView:
    """A view of `LARGER`, which node 2 leads."""
    return wire.ClusterView(LARGER, voter(2), 1, version, configuration or voters(2), STATE)


class Driver:
    """One node among ``others``, and the time."""

    def __init__(self, *others: int, number: int = 1) -> None:
        stored, address = wire.PersistentState(member(number)), node(number).address
        self.now = 0.0
        self.node = RaftNode(stored, address, TIMING, Random(1), created_ms=1, now=0.0)
        self.node.handle(MembersChanged(tuple(map(node, (number, *others)))), 0.0)

    def wait(self, seconds: float) -> ClusterId | None:
        """Let time pass, tick by tick; returns the node's cluster."""
        until = self.now + seconds
        while self.now < until:
            self.now += TIMING.tick_s
            self.node.handle(Ticked(), self.now)
            self.node.check()
        return self.node.cluster_id

    def receive(self, message: wire.Message, sender: int = 2) -> list[wire.Message]:
        """Deliver a message and return the messages that the node sends."""
        effects = self.node.handle(Received(node_id(sender), message), self.now)
        self.node.check()
        return [each.message for each in effects if isinstance(each, SendMessage)]

    def join(self) -> None:
        """The leader of `LARGER` probes the node, and replies to its heartbeat."""
        sent = self.receive(LeaderProbe(LARGER, voter(2)))
        heartbeat = next(each for each in sent if isinstance(each, Heartbeat))
        self.receive(wire.HeartbeatReply(heartbeat.session, heartbeat.sequence, {}, 1.0, view()))


@pytest.fixture
def leader() -> Driver:
    """A node that leads a cluster of its own."""
    driver = Driver(2)
    driver.wait(3.0)
    return driver


@pytest.fixture
def follower() -> Driver:
    """A node without a log in `LARGER`."""
    driver = Driver(2, 3)
    driver.join()
    return driver


@pytest.mark.parametrize(("others", "delays"), [((), 1), ((3, 4), 1), ((1, 3), 3)])
def test_the_lowest_id_creates_the_cluster_and_others_wait_three_times_as_long(
    others: tuple[int, ...], delays: int
) -> None:
    driver = Driver(*others, number=2)
    assert driver.wait(delays * TIMING.bootstrap_delay_s - TIMING.tick_s) is None
    driver.wait(2 * TIMING.tick_s)
    assert driver.node.client.leader == driver.node.me


def test_a_node_that_hears_of_a_cluster_waits_a_bounded_time_for_its_leader() -> None:
    driver = Driver(2)
    while driver.now < TIMING.forget_s - 1.0:
        assert driver.wait(0.5) is None
        driver.receive(NotLeader(LARGER, None))
    assert driver.wait(1.5) is not None


@pytest.mark.parametrize(
    "message", [LeaderProbe(LARGER, voter(2)), NotLeader(LARGER, voter(2)), view()]
)
def test_a_cluster_is_left_only_for_a_leader_that_answers(
    leader: Driver, message: wire.Message
) -> None:
    """Until the reply the node keeps its log, its leases and its leadership."""
    client = leader.node.client
    before, held = leader.node.cluster_id, client.held(leader.now)
    assert held
    (heartbeat,) = (each for each in leader.receive(message) if isinstance(each, Heartbeat))
    leader.receive(wire.HeartbeatReply(1, heartbeat.sequence, {}, 1.0, view()))  # not its session
    assert (leader.node.cluster_id, client.held(leader.now)) == (before, held)
    assert client.leader == leader.node.me
    leader.receive(wire.HeartbeatReply(heartbeat.session, heartbeat.sequence, {}, 1.0, view()))
    assert (leader.node.cluster_id, client.held(leader.now), leader.node.raft) == (LARGER, {}, None)


def test_a_node_of_another_cluster_gets_the_view_but_no_leases(leader: Driver) -> None:
    """It may hold leases in its own cluster. A stopping node gets none either."""
    own = leader.node.cluster_id
    for cluster_id, leaving in ((own, False), (own, True), (LARGER, False), (None, False)):
        heartbeat = Heartbeat(cluster_id, voter(2), 5, 6, version=0, leaving=leaving)
        leader.receive(heartbeat)
        leader.wait(2 * TIMING.heartbeat_s)
        reply = leader.receive(heartbeat)[0]
        assert isinstance(reply, wire.HeartbeatReply)
        assert reply.view is not None
        assert bool(reply.epochs) == (cluster_id is own and not leaving)


def test_a_message_in_the_name_of_another_node_is_ignored(leader: Driver) -> None:
    own = leader.node.cluster_id
    assert own is not None
    append = wire.Envelope(own, member(3), member(1), wire.Append(9, 0, 0, (), 0, round=1))
    for message in (Heartbeat(own, voter(3), 5, 6, 0, leaving=False), append):
        assert not leader.receive(message, sender=2)


def test_a_holder_allows_for_clock_drift(leader: Driver) -> None:
    until = max(each.until for each in leader.node.client.held(leader.now).values())
    assert until == pytest.approx(leader.node.client.last_answer_at + 0.95 * TIMING.lease_s)


def test_a_redirect_loop_is_not_followed(leader: Driver) -> None:
    asked = [len(leader.receive(NotLeader(LARGER, voter(number)))) for number in (2, 3) * 5]
    assert asked == [1, 1, *[0] * 8]


def test_a_cluster_of_lower_rank_is_redirected(leader: Driver) -> None:
    redirect = NotLeader(leader.node.cluster_id, leader.node.me)
    assert leader.receive(LeaderProbe(SMALLER, voter(2))) == [redirect]


def test_a_node_without_log_and_leader_joins_any_cluster(follower: Driver) -> None:
    """It waits for four election timeouts first."""
    for seconds, asks in ((4 * TIMING.election_max_s - TIMING.tick_s, False), (0.5, True)):
        follower.wait(seconds)
        sent = follower.receive(LeaderProbe(SMALLER, voter(3)), sender=3)
        assert (Heartbeat in map(type, sent)) is asks


def test_a_node_without_a_leader_creates_a_cluster_with_the_same_settings(follower: Driver) -> None:
    """It does so although its old cluster had the highest rank."""
    assert follower.wait(TIMING.forget_s - TIMING.tick_s) == LARGER
    follower.wait(TIMING.bootstrap_delay_s + 1.0)
    created = follower.node.client.view
    assert created is not None
    assert (created.leader, created.state.settings) == (follower.node.me, STATE.settings)


def test_a_paused_process_does_not_forget_its_cluster(follower: Driver) -> None:
    follower.now += 10 * TIMING.forget_s
    assert follower.wait(1.0) == LARGER


def test_a_voter_drops_its_log_when_a_newer_view_is_without_it(follower: Driver) -> None:
    """A learner keeps its log. A view from before it was added does not count."""
    body = wire.InstallSnapshot(1, wire.Snapshot(9, 1, voters(1, 2)), round=1)
    follower.receive(wire.Envelope(LARGER, member(2), member(1), body))
    as_learner = wire.Configuration((voter(2),), learners=(voter(1),))
    for each, has_log in ((view(), True), (view(as_learner, 10), True), (view(version=11), False)):
        follower.receive(each)
        assert (follower.node.raft is not None) is has_log
    assert follower.node.me.member != member(1)


def test_a_node_of_a_large_cluster_stays_in_it_between_its_heartbeats() -> None:
    """With 5,000 members the heartbeat interval is longer than ``forget_s``."""
    driver = Driver(*range(2, 5000))
    driver.join()
    assert driver.wait(TIMING.forget_s + 1.0) == LARGER


@pytest.mark.parametrize("accepts_delta", [True, False])
def test_a_write_reaches_a_follower_as_a_delta_unless_its_release_is_older(
    leader: Driver, accepts_delta: bool
) -> None:
    leader.receive(wire.Request(1, "colour", "blue"))
    cluster_id = leader.node.cluster_id
    leader.receive(Heartbeat(cluster_id, voter(2), 1, 1, 0, False, accepts_delta=accepts_delta))
    update, response = leader.receive(wire.Request(2, "shape", "round"))
    assert response == wire.Response(2, "done")
    if accepts_delta:
        assert isinstance(update, wire.ViewDelta)
        assert update.view.state.settings == {"shape": "round"}
    else:
        assert isinstance(update, wire.ClusterView)
        assert update.state.settings == {"colour": "blue", "shape": "round"}


@pytest.mark.parametrize(
    ("cluster_id", "base", "written", "expected"),
    [
        (LARGER, 9, {"shape": "round"}, {"colour": "blue", "shape": "round"}),
        (LARGER, 9, {"colour": ""}, {}),
        (LARGER, 10, {"colour": "red"}, STATE.settings),
        (SMALLER, 9, {"colour": "red"}, STATE.settings),
        (LARGER, 9, dict.fromkeys(map(str, range(MAX_SETTINGS)), "1"), STATE.settings),
    ],
    ids=["added", "removed", "after a gap", "of another cluster", "too many"],
)
def test_a_delta_changes_only_the_view_that_it_is_based_on(
    follower: Driver,
    cluster_id: ClusterId,
    base: int,
    written: dict[str, str],
    expected: dict[str, str],
) -> None:
    state = wire.ClusterState(settings=written)
    new = replace(view(version=base + 1), cluster_id=cluster_id, state=state)
    follower.receive(wire.ViewDelta(base, new))
    assert follower.node.client.view is not None
    assert follower.node.client.view.state.settings == expected


def test_a_new_leader_tells_the_holders_of_leases_first() -> None:
    state = wire.ClusterState((wire.LeaseRecord("seeder-0", node_id(9), 1),))
    snapshot = wire.Snapshot(index=1, configuration=voters(1), state=state)
    stored = wire.PersistentState(member(1), LARGER, snapshot=snapshot)
    own = RaftNode(stored, node(1).address, TIMING, Random(1), created_ms=1, now=0.0)
    effects = own.handle(MembersChanged(tuple(map(node, range(1, 10)))), 0.0)
    for step in range(1, 10):
        effects += own.handle(Ticked(), step * TIMING.tick_s)
    sent = (each for each in effects if isinstance(each, SendMessage))
    told = [each.target for each in sent if isinstance(each.message, wire.ClusterView)]
    assert told[0] == node_id(9)
