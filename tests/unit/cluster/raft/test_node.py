"""Which cluster a node is in, rule by rule; whole clusters are in ``tests/sim``."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from eagle_node.cluster.lease_store import RoleCounts
from eagle_node.cluster.raft.events import MembersChanged, Received, SendMessage, Ticked
from eagle_node.cluster.raft.messages import (
    ClusterId,
    ClusterSetting,
    ClusterView,
    Configuration,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Identity,
    InstallSnapshot,
    LeaderProbe,
    Message,
    NotLeader,
    PersistentState,
    Snapshot,
)
from eagle_node.cluster.raft.node import RaftNode
from tests.unit.cluster.raft.builders import TIMING, member, node, voter

CLUSTER = ClusterId(cluster="a" * 32, created_ms=0)
LARGER = ClusterId(cluster="b" * 32, created_ms=0, rank=20)
SMALLER = ClusterId(cluster="c" * 32, created_ms=2, rank=0)


def view(
    *voters: int, learners: Sequence[int] = (), version: int = 9, cluster_id: ClusterId = CLUSTER
) -> ClusterView:
    """The view of a cluster with these voters and node 2 as leader."""
    return ClusterView(
        cluster_id=cluster_id,
        leader=voter(2),
        term=1,
        version=version,
        voters=tuple(map(voter, voters)),
        learners=tuple(map(voter, learners)),
        leases=(),
        settings=(ClusterSetting(key="colour", value=cluster_id.cluster[0]),),
    )


class Driver:
    """Node 1, and the time."""

    def __init__(self, *others: int, number: int = 1) -> None:
        self.now = 0.0
        self.node = RaftNode(
            identity=Identity(member=member(number)),
            durable=PersistentState(),
            address=node(number).address,
            created_ms=1,
            timing=TIMING,
            wanted=RoleCounts(),
            rng=Random(1),
            now=0.0,
        )
        self.node.handle(MembersChanged(members=tuple(map(node, (number, *others)))), 0.0)

    def wait(self, seconds: float) -> None:
        """Let time pass, tick by tick."""
        until = self.now + seconds
        while self.now < until:
            self.now += TIMING.tick_s
            self.node.handle(Ticked(), self.now)
            self.node.check()

    def receive(self, message: Message, sender: int = 2) -> list[SendMessage]:
        """Deliver a message and return the messages that the node sends."""
        effects = self.node.handle(Received(sender=node(sender).node_id, message=message), self.now)
        self.node.check()
        return [each for each in effects if isinstance(each, SendMessage)]

    def has_log(self) -> bool:
        """Whether it votes, or is about to."""
        return self.node.raft is not None

    @property
    def cluster(self) -> str | None:
        """The cluster that it follows."""
        return self.node.cluster_id.cluster if self.node.cluster_id is not None else None

    def answer(self, messages: Sequence[SendMessage], cluster_id: ClusterId) -> None:
        """Reply to the heartbeat in ``messages`` as the leader of a cluster."""
        heartbeat = next(each.message for each in messages if isinstance(each.message, Heartbeat))
        self.receive(
            HeartbeatReply(
                session=heartbeat.session,
                sequence=heartbeat.sequence,
                leases=(),
                lease_s=TIMING.lease_s,
                view=view(2, cluster_id=cluster_id),
            )
        )


def test_a_single_node_creates_a_cluster_after_the_bootstrap_delay() -> None:
    """Other nodes may appear until then."""
    one = Driver()
    one.wait(TIMING.bootstrap_delay_s - TIMING.tick_s)
    assert one.cluster is None
    one.wait(2 * TIMING.tick_s)
    assert one.node.leader == one.node.me


def test_the_node_with_the_lowest_id_creates_the_cluster() -> None:
    """The others give it three times as long, in case it cannot."""
    first, second = Driver(2, 3), Driver(1, 3, number=2)
    first.wait(TIMING.bootstrap_delay_s + TIMING.tick_s)
    second.wait(3 * TIMING.bootstrap_delay_s - TIMING.tick_s)
    assert first.cluster is not None
    assert second.cluster is None
    second.wait(2 * TIMING.tick_s)
    assert second.cluster is not None


def test_a_node_that_hears_of_a_cluster_waits_for_its_leader() -> None:
    """The voters may be starting. The node waits at most ``forget_s``."""
    one = Driver(2)
    while one.now < TIMING.forget_s - 1.0:
        one.wait(0.5)
        one.receive(NotLeader(cluster_id=LARGER, leader=None, me=voter(2)))
    assert one.cluster is None
    one.wait(1.5)
    assert one.cluster is not None


def test_a_cluster_is_left_only_for_a_leader_that_answers() -> None:
    """Until the reply the node keeps its log, its leases and its leadership."""
    one = Driver(2)
    one.wait(3.0)
    before = one.cluster
    for message in (
        LeaderProbe(cluster_id=LARGER, leader=voter(2)),
        NotLeader(cluster_id=LARGER, leader=voter(2), me=voter(2)),
        view(2, cluster_id=LARGER),
    ):
        one.wait(TIMING.reply_timeout_s)
        held = one.node.held(one.now)
        assert held
        messages = one.receive(message)
        assert one.cluster == before
        assert one.node.held(one.now) == held
        assert one.node.is_leader
    one.answer(messages, LARGER)
    assert one.cluster == LARGER.cluster
    assert not one.node.held(one.now)
    assert one.node.raft is None


def test_a_node_of_another_cluster_gets_the_view_but_no_leases() -> None:
    """It may hold leases in its own cluster. A stopping node gets none either."""
    one = Driver(2)
    one.wait(3.0)
    own = one.node.cluster_id
    for cluster_id, leaving in ((own, False), (own, True), (LARGER, False), (None, False)):
        heartbeat = Heartbeat(
            cluster_id=cluster_id, me=voter(2), session=5, sequence=6, version=0, leaving=leaving
        )
        one.receive(heartbeat)
        one.wait(2 * TIMING.heartbeat_s)
        reply = next(each.message for each in one.receive(heartbeat))
        assert isinstance(reply, HeartbeatReply)
        assert reply.view is not None
        assert bool(reply.leases) == (cluster_id is own and not leaving)


def test_a_redirect_loop_is_not_followed() -> None:
    """Two nodes name each other as leader."""
    one = Driver(2, 3)
    one.wait(1.0)
    redirects = [NotLeader(cluster_id=LARGER, leader=voter(n), me=voter(5 - n)) for n in (2, 3)]
    asked = [len(one.receive(redirect)) for redirect in redirects * 5]
    assert asked == [1, 1, *[0] * 8]


def test_an_unrequested_reply_is_ignored() -> None:
    """It does not move the node to another cluster."""
    one = Driver(2)
    one.wait(3.0)
    before = one.cluster
    reply = HeartbeatReply(
        session=1, sequence=1, leases=(), lease_s=1.0, view=view(2, cluster_id=LARGER)
    )
    one.receive(reply)
    assert one.cluster == before


def test_a_cluster_of_lower_rank_is_ignored() -> None:
    """So exactly one of two clusters survives a merge."""
    one = Driver(2)
    one.wait(3.0)
    messages = one.receive(LeaderProbe(cluster_id=SMALLER, leader=voter(2)))
    assert [type(each.message) for each in messages] == [NotLeader]


def test_a_node_without_log_and_leader_joins_any_cluster() -> None:
    """It waits for four election timeouts first."""
    one = Driver(2, 3)
    one.answer(one.receive(LeaderProbe(cluster_id=LARGER, leader=voter(2))), LARGER)
    one.wait(4 * TIMING.election_max_s - TIMING.tick_s)
    assert not any(
        isinstance(e.message, Heartbeat) for e in one.receive(_leader_probe(3), sender=3)
    )
    one.wait(0.5)
    assert any(isinstance(e.message, Heartbeat) for e in one.receive(_leader_probe(3), sender=3))


def test_a_node_without_a_leader_creates_a_cluster_with_the_same_settings() -> None:
    """It does so after a bounded time, although its old cluster had the highest rank."""
    one = Driver(2)
    one.answer(one.receive(LeaderProbe(cluster_id=LARGER, leader=voter(2))), LARGER)
    one.wait(TIMING.forget_s - TIMING.tick_s)
    assert one.cluster == LARGER.cluster
    one.wait(TIMING.bootstrap_delay_s + 1.0)
    assert one.node.leader == one.node.me
    assert one.node.state.settings == view(2, cluster_id=LARGER).settings


def test_a_paused_process_does_not_forget_its_cluster() -> None:
    """The pause does not count as time without a leader."""
    one = Driver(2)
    one.answer(one.receive(LeaderProbe(cluster_id=LARGER, leader=voter(2))), LARGER)
    one.now += 10 * TIMING.forget_s
    one.wait(1.0)
    assert one.cluster == LARGER.cluster


def test_a_voter_leaves_its_log_when_a_newer_view_is_without_it() -> None:
    """A learner keeps its log. A view from before it was added does not count."""
    one = Driver(2)
    one.answer(one.receive(LeaderProbe(cluster_id=LARGER, leader=voter(2))), LARGER)
    configuration = Configuration(voters=(voter(2), one.node.me))
    snapshot = Snapshot(index=9, term=1, configuration=configuration)
    body = InstallSnapshot(term=1, snapshot=snapshot, round=1)
    envelope = Envelope(cluster_id=LARGER, sender=member(2), target=one.node.me.member, body=body)
    one.receive(envelope)
    assert one.has_log()
    for stays in (
        view(2, version=9, cluster_id=LARGER),
        view(2, learners=(1,), version=10, cluster_id=LARGER),
    ):
        one.receive(stays)
        assert one.has_log()
    one.receive(view(2, version=11, cluster_id=LARGER))
    assert not one.has_log()
    assert one.node.me.member != envelope.target


def test_a_node_of_a_large_cluster_stays_in_it_between_its_heartbeats() -> None:
    """With 5,000 members the heartbeat interval is longer than ``forget_s``."""
    one = Driver(*range(2, 5000))
    one.answer(one.receive(LeaderProbe(cluster_id=LARGER, leader=voter(2))), LARGER)
    one.wait(TIMING.forget_s + 1.0)
    assert one.cluster == LARGER.cluster


def _leader_probe(number: int) -> LeaderProbe:
    return LeaderProbe(cluster_id=SMALLER, leader=voter(number))
