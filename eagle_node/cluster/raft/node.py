"""One node, without I/O: its log if it has one, its leases, and which cluster it belongs to.

Only ``handle(event, now)`` changes the state. The caller performs its effects in order. If a
`Persist` fails, the caller drops the later effects and restores the node from disk.

A node follows a cluster with its `LeaderClient`. A voter or learner also has a `Replica`. Nodes
that start in different partitions create several clusters. Four rules merge them:

1. *Bootstrap.* A node that has heard of no cluster for ``bootstrap_delay_s`` creates one, if it has
   the lowest id of the live members. The others wait three times as long.
2. *Probe.* A leader sends a `LeaderProbe` to the live members that send it no heartbeats. They
   reply with their cluster.
3. *Move.* A node that hears of a cluster that outranks its own sends that leader a heartbeat. The
   reply proves a quorum. The node then drops its leases and its log, and follows. Leaders do the
   same. A node without a log moves to any cluster after four election timeouts without a leader.
4. *Forget.* A node forgets a cluster that has had no leader for ``forget_s``. It keeps the settings
   for the cluster that it may create next.

For its old cluster, a voter that moves has crashed permanently. It can return only under a new
member id, so it never votes twice.

Two leaders never move to each other. A leader sends no reply after its move, so each would have
compared its own rank with an older rank of the other. Ranks only grow, and their order is total.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from random import Random
from typing import assert_never

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.lease_store import HeldLease, RoleCounts
from eagle_node.cluster.raft.events import (
    Effect,
    Event,
    MembersChanged,
    Outbox,
    PeerLost,
    Received,
    StopRequested,
    Ticked,
)
from eagle_node.cluster.raft.leader_client import LeaderClient
from eagle_node.cluster.raft.log import Persist
from eagle_node.cluster.raft.messages import (
    Append,
    ClusterId,
    ClusterSetting,
    ClusterState,
    ClusterView,
    Configuration,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Identity,
    InstallSnapshot,
    LeaderProbe,
    MemberId,
    Message,
    NotLeader,
    PersistentState,
    Request,
    Response,
    Snapshot,
    Voter,
    node_of,
)
from eagle_node.cluster.raft.raft import Raft
from eagle_node.cluster.raft.replica import Replica
from eagle_node.cluster.raft.timing import RaftTiming, idle_heartbeat_s
from eagle_node.common.net import Address
from eagle_node.common.values import BoundedDict, NodeId

_MAX_LEADERLESS_TIMEOUTS = 4
"""After this many election timeouts without a leader, a node without a log joins any cluster."""
_BOOTSTRAP_FACTOR = 3
"""Nodes without the lowest id wait this many times ``bootstrap_delay_s``."""
_MAX_FOREIGN_LEADERS = 64
REQUEST_TIMEOUT_S = 4.0
"""Timeout of a request to the leader."""


class _Sent(Struct, frozen=True, kw_only=True):
    """A request of this node that waits for its answer."""

    leader: NodeId
    reads: bool
    until: float


class RaftNode:
    """The state machine of one node.

    Invariants: ``replica`` exists exactly while ``identity.cluster_id`` is set. The replica and the
    client then belong to that cluster.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        durable: PersistentState,
        address: Address,
        created_ms: int,
        timing: RaftTiming,
        wanted: RoleCounts,
        rng: Random,
        now: float,
    ) -> None:
        self.identity = identity
        self.node_id = node_of(identity.member)
        self.replica: Replica | None = None
        self._address = address
        self._created_ms = created_ms
        """Wall-clock time; see `ClusterId`."""
        self._timing = timing
        self._wanted = wanted
        self._rng = rng
        self._client = LeaderClient(timing=timing, rng=rng, now=now)
        self._outbox = Outbox(self.node_id)
        self._sent: dict[int, _Sent] = {}
        self._settings = durable.snapshot.state.settings
        """The settings of the last forgotten cluster. A new cluster starts with them."""
        self._asked_at: BoundedDict[NodeId, float] = BoundedDict(_MAX_FOREIGN_LEADERS)
        """When the leaders of other clusters were asked whether they lead."""
        self._searching_since = now
        self._heard_at = now
        """When this node last heard of a cluster, or began to look for one."""
        self._ticked_at = self._runs_since = now
        self.due = now
        """When the node needs the next `Ticked`. Each event may change it."""
        self._leaving = False
        if identity.cluster_id is not None:
            self._start_replica(identity.cluster_id, durable, now)
            self._client.follow(identity.cluster_id, None, now)

    # Queries

    @property
    def me(self) -> Voter:
        """This node as a member."""
        return Voter(member=self.identity.member, host=self._address.host, port=self._address.port)

    @property
    def cluster_id(self) -> ClusterId | None:
        """The cluster that this node follows, with the highest rank that it knows of."""
        following = self._client.following
        if self.replica is None or following is None:
            return following
        return replace(following, rank=max(following.rank, self.replica.cluster_id.rank))

    @property
    def raft(self) -> Raft | None:
        """This node's raft member; None if it has no log."""
        return self.replica.raft if self.replica is not None else None

    @property
    def state(self) -> ClusterState:
        """The state after the committed entries of this node's log."""
        return self.raft.state if self.raft is not None else ClusterState()

    @property
    def view(self) -> ClusterView | None:
        """The last view from the leader."""
        return self._client.view

    @property
    def leader(self) -> Voter | None:
        """The leader, if this node knows it."""
        return self._client.leader

    @property
    def is_leader(self) -> bool:
        """Whether this node leads."""
        return self.replica is not None and self.replica.leading is not None

    def held(self, now: float) -> Mapping[str, HeldLease]:
        """The leases that this node holds validly."""
        return self._client.held(now)

    def check(self) -> None:
        """Assert the invariants."""
        self._outbox.check()
        cluster_id, following = self.identity.cluster_id, self._client.following
        assert (self.replica is None) == (cluster_id is None)
        if self.replica is not None and cluster_id is not None:
            assert self.replica.me == self.me
            assert self.replica.cluster_id.cluster == cluster_id.cluster
            assert following is not None
            assert following.cluster == cluster_id.cluster
            self.replica.check()

    # Events

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        """The effects of ``event``, to be performed in order."""
        if now - self.due > self._timing.election_min_s:
            self._runs_since = now
        if self.replica is not None:
            self.replica.raft.detect_stall(now)
        match event:
            case Ticked():
                self._tick(now)
            case Received():
                self._receive(event.sender, event.message, now)
            case MembersChanged():
                self._outbox.members = {each.node_id: each for each in event.members}
            case PeerLost():
                self._connection_lost(event.node, now)
            case Request():
                self._request(event, now)
            case StopRequested():
                self._leave(now)
            case _:
                assert_never(event)
        self._send_heartbeat(now)
        self._advance(now)
        while (message := self._outbox.next_local()) is not None:
            self._receive(self.node_id, message, now)
            self._advance(now)
        self.due = max(now, self._next_tick(now))
        return self._outbox.drain()

    def _next_tick(self, now: float) -> float:
        """A node sleeps until its next deadline. It polls only while it waits for a leader."""
        client, replica = self._client, self.replica
        due = replica.due(self._ticked_at) if replica is not None else math.inf
        if client.leader is not None:
            due = min(due, client.due(now, has_log=replica is not None))
        if client.leader is None or self._sent or not self._live_leader(now):
            due = min(due, self._ticked_at + self._timing.tick_s)
        return due

    def _advance(self, now: float) -> None:
        if self.replica is not None:
            self.replica.advance(now)

    def _tick(self, now: float) -> None:
        self._ticked_at = now
        self._fail_requests(now)
        if self.replica is not None:
            self.replica.raft.tick(now)
            self.replica.advance(now)
            if self.replica.is_ready_leader and not self._leaving:
                self.replica.reconcile(now)
        self._drop_useless_log(now)
        if self._leaving:
            return
        if self._client.following is None:
            self._bootstrap_if_due(now)
        elif self._leaderless_s(now) > self._timing.forget_s:
            self._forget(now)

    def _send_heartbeat(self, now: float) -> None:
        """Send a heartbeat if one is due: to the leader, or else to a random member."""
        client = self._client
        if self.replica is not None and (leader := self.replica.leader) is not None:
            # A voter learns the leader from raft.
            client.set_leader(leader, now)
        if client.has_new_grant(self.node_id):
            client.send_soon(now)
        if not client.is_due(members=len(self._outbox.members), now=now):
            return
        if client.leader is not None:
            target = node_of(client.leader.member)
        elif others := self._outbox.others():
            target = self._rng.choice(others).node_id
        else:
            return
        self._outbox.send(target, client.heartbeat(self.me, leaving=self._leaving, now=now))

    def _connection_lost(self, node: NodeId, now: float) -> None:
        """The connection with a node is gone."""
        self._client.lost(node, now)
        self._fail_requests(now, node)
        leader = self.raft.leader if self.raft is not None else None
        if self.raft is not None and leader is not None and node_of(leader) == node:
            self.raft.disconnected(leader, now)

    def _leave(self, now: float) -> None:
        self._leaving = True
        self._client.release()
        self._client.send_soon(now)
        if self.replica is not None:
            self.replica.transfer_leadership(now)

    # Requests

    def _request(self, request: Request, now: float) -> None:
        """Send a request of this node to the leader, which may be itself."""
        if self._client.leader is None:
            self._outbox.add(Response(number=request.number, status="refused", view=None))
            return
        leader = node_of(self._client.leader.member)
        reads, until = not request.key, now + REQUEST_TIMEOUT_S
        self._sent[request.number] = _Sent(leader=leader, reads=reads, until=until)
        self._outbox.send(leader, request)

    def _fail_requests(self, now: float, lost: NodeId | None = None) -> None:
        """Fail the requests that have timed out or were sent to the ``lost`` node.

        The caller may retry a read.
        """
        for number, sent in list(self._sent.items()):
            if now >= sent.until or sent.leader == lost:
                del self._sent[number]
                status = "refused" if sent.reads else "unknown"
                self._outbox.add(Response(number=number, status=status, view=None))

    # Messages

    def _receive(self, sender: NodeId, message: Message, now: float) -> None:
        match message:
            case Envelope():
                self._handle_envelope(sender, message, now)
            case Heartbeat():
                if node_of(message.me.member) != sender:
                    return
                if self.replica is not None and self.replica.is_ready_leader:
                    self.replica.handle_request(sender, message, now)
                else:
                    self._outbox.send(sender, self._redirect(now))
            case HeartbeatReply():
                if message.view is None or self._handle_view(message.view, now):
                    self._client.answered(message)
                elif self._client.awaits(message):
                    self._move(message.view, now)
            case ClusterView():
                if not self._handle_view(message, now):
                    self._heard_of(message.cluster_id, message.leader, now)
            case NotLeader():
                self._redirected(message, now)
            case LeaderProbe():
                self._heard_of(message.cluster_id, message.leader, now)
                self._outbox.send(sender, self._redirect(now))
            case Request():
                if self.replica is not None and self.replica.is_ready_leader:
                    self.replica.handle_request(sender, message, now)
                else:
                    refusal = Response(number=message.number, status="refused", view=None)
                    self._outbox.send(sender, refusal)
            case Response():
                if self._sent.pop(message.number, None) is not None:
                    self._outbox.add(message)
            case _:
                assert_never(message)

    def _handle_envelope(self, sender: NodeId, envelope: Envelope, now: float) -> None:
        if envelope.target != self.identity.member or node_of(envelope.sender) != sender:
            return
        if (
            self.replica is None
            and isinstance(envelope.body, Append | InstallSnapshot)
            and self._follows(envelope.cluster_id)
        ):
            # The leader has made this node a learner.
            self._outbox.note(f"joined cluster {envelope.cluster_id.cluster[:8]} as a voter")
            self._reset_log(replace(self.identity, cluster_id=envelope.cluster_id), Snapshot(), now)
        mine = self.identity.cluster_id
        if self.replica and mine and mine.cluster == envelope.cluster_id.cluster:
            self.replica.raft.receive(envelope.sender, envelope.body, now)

    def _redirect(self, now: float) -> NotLeader:
        """A redirect to the leader, which may be this node."""
        ready = self.replica is not None and self.replica.is_ready_leader
        leader = self.me if ready else self._live_leader(now)
        return NotLeader(cluster_id=self.cluster_id, leader=leader, me=self.me)

    def _handle_view(self, view: ClusterView, now: float) -> bool:
        """Handle a view; returns whether it belongs to the cluster that this node follows."""
        if not self._follows(view.cluster_id):
            return False
        self._client.update_view(view, now)
        if self.replica is not None and not self.is_leader and self._is_removed(view):
            self._outbox.note("no longer a voter")
            self._drop_log(now)
        return True

    def _is_removed(self, view: ClusterView) -> bool:
        """Whether the cluster has removed this node from its configuration.

        Its member id must not vote again. A view that is older than the log's configuration does
        not count.
        """
        assert self.replica is not None
        log, me = self.replica.raft.log, self.identity.member
        theirs = Configuration(voters=view.voters, learners=view.learners)
        return log.configuration.has(me) and view.version > log.configured_at and not theirs.has(me)

    def _redirected(self, redirect: NotLeader, now: float) -> None:
        """Handle a redirect."""
        cluster_id, leader = redirect.cluster_id, redirect.leader
        if cluster_id is None:
            return
        self._heard_at = now
        if leader is None:
            return
        if not self._follows(cluster_id):
            self._heard_of(cluster_id, leader, now)
        elif self._client.leader is None and leader != self.me:
            self._client.set_leader(leader, now)

    # Creating and merging clusters

    def _heard_of(self, theirs: ClusterId, leader: Voter, now: float) -> None:
        """Send a heartbeat to another cluster's leader, if this node would move there.

        Each leader gets at most one per ``reply_timeout_s``, because redirects can form a loop.
        """
        self._heard_at = now
        node = node_of(leader.member)
        asked_s = now - self._asked_at.get(node, float("-inf"))
        if asked_s >= self._timing.reply_timeout_s and self._would_move(theirs, now):
            self._asked_at[node] = now
            heartbeat = self._client.heartbeat(self.me, leaving=self._leaving, now=now)
            self._outbox.send(node, heartbeat)

    def _move(self, view: ClusterView, now: float) -> None:
        """Move to another cluster. Its leader has replied, so it has a quorum."""
        if not self._would_move(view.cluster_id, now):
            return
        if self._client.following is not None:
            self._outbox.note(
                f"merging into cluster {view.cluster_id.cluster[:8]}, whose leader answers"
            )
        self._drop_log(now)
        self._client.follow(view.cluster_id, view.leader, now)
        self._client.update_view(view, now)

    def _follows(self, cluster_id: ClusterId) -> bool:
        following = self._client.following
        return following is not None and following.cluster == cluster_id.cluster

    def _would_move(self, theirs: ClusterId, now: float) -> bool:
        mine = self.cluster_id
        if mine is None:
            return True
        if mine.cluster == theirs.cluster:
            return False
        if self.replica is not None:
            # The commit index is unknown after a restart, so the whole log counts.
            rank = self.replica.raft.log.last_index.bit_length()
            mine = replace(mine, rank=max(mine.rank, rank))
        timeout_s = _MAX_LEADERLESS_TIMEOUTS * self._timing.election_max_s
        is_leaderless = self.replica is None and self._leaderless_s(now) > timeout_s
        return is_leaderless or theirs.outranks(mine)

    def _bootstrap_if_due(self, now: float) -> None:
        others = self._outbox.others()
        lowest = all(each.node_id > self.node_id for each in others)
        timeout_s = self._timing.bootstrap_delay_s * (1 if lowest else _BOOTSTRAP_FACTOR)
        searched_s = now - self._searching_since
        if now - self._heard_at < timeout_s and searched_s < self._timing.forget_s:
            return
        cluster = f"{self._rng.getrandbits(128):032x}"
        cluster_id = ClusterId(cluster=cluster, created_ms=self._created_ms)
        snapshot = Snapshot(
            index=1,
            configuration=Configuration(voters=(self.me,)),
            state=ClusterState(settings=self._settings),
        )
        why = "the other nodes have none" if others else "no other node found"
        self._outbox.note(f"created cluster {cluster[:8]}: {why}")
        self._reset_log(replace(self.identity, cluster_id=cluster_id), snapshot, now)
        self._client.follow(cluster_id, None, now)

    def _forget(self, now: float) -> None:
        self._outbox.note(
            f"leaving a cluster that has had no leader for {self._timing.forget_s:g} s"
        )
        self._settings = self._last_settings()
        kept = Snapshot(state=ClusterState(settings=self._settings))
        self._reset_log(Identity(member=self._new_member()), kept, now)
        self._client.follow(None, None, now)
        self._searching_since = self._heard_at = now

    def _last_settings(self) -> tuple[ClusterSetting, ...]:
        if self._client.view is not None:
            return self._client.view.settings
        return self.state.settings if self.replica is not None else self._settings

    def _leaderless_s(self, now: float) -> float:
        """Seconds without a reply from a leader, since this process last stalled."""
        timing = self._timing
        # In a large cluster the heartbeat interval itself is longer than the timeouts.
        extra_s = idle_heartbeat_s(timing, len(self._outbox.members)) - timing.idle_heartbeat_s
        return now - max(self._client.last_answer_at + extra_s, self._runs_since)

    def _live_leader(self, now: float) -> Voter | None:
        """The leader, if it has replied recently."""
        has_live_leader = self._client.has_live_leader(len(self._outbox.members), now)
        return self._client.leader if has_live_leader else None

    # The log

    def _drop_useless_log(self, now: float) -> None:
        """Drop the log if this node is not in the configuration and no leader replicates to it."""
        if self.replica is None or self.replica.raft.configuration.has(self.identity.member):
            return
        silence_s = now - self.replica.raft.contact_at
        if silence_s > _MAX_LEADERLESS_TIMEOUTS * self._timing.election_max_s and self._live_leader(
            now
        ):
            self._outbox.note("dropping the raft log: this node is not a voter")
            self._drop_log(now)

    def _new_member(self) -> MemberId:
        return MemberId(f"{self.node_id}-{self._rng.getrandbits(32):08x}")

    def _drop_log(self, now: float) -> None:
        if self.replica is not None:
            self._reset_log(Identity(member=self._new_member()), Snapshot(), now)

    def _reset_log(self, identity: Identity, snapshot: Snapshot, now: float) -> None:
        """Drop the current log. Start a new one if ``identity`` has a cluster."""
        if self.replica is not None:
            self.replica.end()
            self.replica = None
        self.identity = identity
        self._outbox.add(Persist(identity=identity, snapshot=snapshot))
        if identity.cluster_id is not None:
            self._start_replica(identity.cluster_id, PersistentState(snapshot=snapshot), now)

    def _start_replica(self, cluster_id: ClusterId, durable: PersistentState, now: float) -> None:
        self.replica = Replica(
            me=self.me,
            cluster_id=cluster_id,
            durable=durable,
            timing=self._timing,
            wanted=self._wanted,
            rng=self._rng,
            outbox=self._outbox,
            now=now,
        )
