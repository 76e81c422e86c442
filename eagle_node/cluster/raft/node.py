"""One node, without I/O: its log if it has one, its leases, and which cluster it belongs to.

Only ``handle(event, now)`` changes the state. The caller performs its effects in order. If a
write fails, the caller drops the later effects and restores the node from disk.

A node follows a cluster with its `LeaderClient`. A voter or learner also has a `Raft`, and the
leader a `Leader`. Nodes that start in different partitions create several clusters. Four rules
merge them:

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

from random import Random

from msgspec.structs import replace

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
from eagle_node.cluster.raft.leader import Leader
from eagle_node.cluster.raft.leader_client import LeaderClient
from eagle_node.cluster.raft.messages import (
    Append,
    ClusterId,
    ClusterState,
    ClusterView,
    Configuration,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaderProbe,
    Message,
    NotLeader,
    PersistentState,
    Request,
    Response,
    Snapshot,
    ViewDelta,
    Voter,
    new_member,
    node_of,
)
from eagle_node.cluster.raft.raft import Raft
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.net import Address
from eagle_node.common.values import BoundedDict, NodeId

_MAX_LEADERLESS_TIMEOUTS = 4
"""After this many election timeouts without a leader, a node without a log joins any cluster."""
_BOOTSTRAP_FACTOR = 3
"""Nodes without the lowest id wait this many times ``bootstrap_delay_s``."""
_MAX_FOREIGN_LEADERS = 64


class RaftNode:
    """The state machine of one node. ``created_ms`` is wall-clock time; see `ClusterId`."""

    def __init__(
        self,
        stored: PersistentState,
        address: Address,
        timing: RaftTiming,
        rng: Random,
        *,
        created_ms: int,
        now: float,
        has_settings: bool = True,
    ) -> None:
        self._has_settings = has_settings
        self.me = Voter(stored.member, address.host, address.port)
        self._outbox = Outbox(self.me.node)
        self.client = LeaderClient(self._outbox, timing, rng, now)
        self.client.follow(stored.cluster_id, now)
        self.raft = Raft(stored, timing, rng, now) if stored.cluster_id else None
        """None if this node has no log. A log belongs to the cluster that the client follows."""
        self.due = now
        """When the node needs the next `Ticked`. Each event may change it."""
        self._leading: Leader | None = None
        self._created_ms = created_ms
        self._timing = timing
        self._leaderless_timeout_s = _MAX_LEADERLESS_TIMEOUTS * timing.election_max_s
        self._rng = rng
        self._settings = stored.snapshot.state.settings
        """The settings of the last forgotten cluster. A new cluster starts with them."""
        self._asked_at: BoundedDict[NodeId, float] = BoundedDict(_MAX_FOREIGN_LEADERS)
        """When the leaders of other clusters were asked whether they lead."""
        self._heard_at = now
        """When this node last heard of a cluster, or began to look for one."""
        self._searching_since = now
        self._ticked_at = now
        self._runs_since = now

    @property
    def cluster_id(self) -> ClusterId | None:
        """The cluster that this node follows, with the highest rank that it knows of."""
        following = self.client.following
        if self.raft is None or following is None:
            return following
        return replace(following, rank=max(following.rank, self.raft.cluster_id.rank))

    def check(self) -> None:
        """Assert the invariants."""
        assert not self._outbox.local
        if self.raft is not None:
            assert self.raft.me == self.me.member
            assert self.client.follows(self.raft.cluster_id)
            self.raft.check()
        if self._leading is not None:
            assert self._leading.leadership is (self.raft and self.raft.leadership)

    # Events

    def handle(self, event: Event, now: float, grace_s: float = 0.0) -> list[Effect]:
        """The effects of ``event``, to be performed in order. ``grace_s``: this node's `Grace`."""
        raft = self.raft
        client = self.client
        outbox = self._outbox
        outbox.grace_s = grace_s
        if now - self.due > self._timing.election_min_s:
            self._runs_since = now
        if raft is not None:
            raft.detect_stall(now)
            raft.set_grace(outbox.grace_for(node_of(raft.leader or raft.me)))
        match event:
            case Ticked():
                self._tick(now)
            case Received(sender, message):
                self._receive(sender, message, now)
            case MembersChanged(members):
                outbox.members = {each.node_id: each for each in members}
                if self._leading is not None:
                    self._leading.plan_soon(now)
            case PeerLost(node):
                client.disconnected(node, now)
                if raft is not None and raft.leader is not None and node_of(raft.leader) == node:
                    raft.leader_disconnected(now)
            case Request():
                client.send_request(event, now)
            case StopRequested():
                client.leave(now)
                if raft is not None:
                    raft.transfer(raft.log.configuration.voting, now)
        self._learn_leader_from_raft(now)
        wakes_at = None if self.raft is None else self.raft.next_wake_up(now)
        client.send_heartbeat_if_due(self.me, now, wakes_at)
        self._advance(now)
        while outbox.local:
            self._receive(outbox.node_id, outbox.local.popleft(), now)
            self._advance(now)
        self.due = max(now, self._next_tick(now))
        effects = outbox.effects
        outbox.effects = []
        return effects

    def _learn_leader_from_raft(self, now: float) -> None:
        if (raft := self.raft) is not None:
            leader = self.me if raft.leader == raft.me else raft.log.configuration.find(raft.leader)
            if leader is not None:
                self.client.set_leader(leader, now)

    def _next_tick(self, now: float) -> float:
        poll_at = self._ticked_at + self._timing.tick_s
        due = self.client.due(now, poll_at, has_log=self.raft is not None)
        if self._leading is not None and self._leading.plan_at > self._ticked_at:
            due = min(due, self._leading.plan_at)
        return due if self.raft is None else min(due, self.raft.due)

    def _advance(self, now: float) -> None:
        """Turn the pending work of raft into effects, and start or end the `Leader`."""
        raft = self.raft
        outbox = self._outbox
        if raft is None:
            return
        ready = raft.ready(now)
        if ready.persist is not None:
            outbox.effects.append(ready.persist)
        for target, message in ready.messages:
            voter = raft.log.configuration.find(target)
            envelope = Envelope(raft.cluster_id, raft.me, target, message, outbox.grace_s)
            outbox.send(node_of(target), envelope, voter.address if voter else None)
        if self._leading is None:
            if raft.leadership is not None and raft.commit >= raft.leadership.start:
                outbox.log(f"elected leader (term {raft.term})")
                self._leading = Leader(
                    self.me, raft, outbox, self._timing, self._rng, has_settings=self._has_settings
                )
                # Dials take turns, and a holder that hears of this leader late loses its lease.
                holders = {each.holder for each in raft.state.leases}
                self._leading.publish(sorted(outbox.others(), key=lambda node: node not in holders))
        elif self._leading.leadership is raft.leadership:
            self._leading.advance(ready.applied, now)
        else:
            outbox.log(f"no longer the leader (term {raft.term})")
            self._stop_leading()

    def _stop_leading(self) -> None:
        if self._leading is not None:
            self._leading.fail_requests()
            self._leading = None

    def _tick(self, now: float) -> None:
        raft = self.raft
        client = self.client
        self._ticked_at = now
        client.fail_requests(now)
        if raft is not None:
            raft.tick(now)
            self._advance(now)
            if self._leading is not None and now >= self._leading.plan_at and not client.is_leaving:
                self._leading.reconcile(now)
            is_unused = now - raft.contact_at > self._leaderless_timeout_s
            if is_unused and not raft.log.configuration.find(raft.me) and client.live_leader(now):
                self._outbox.log("dropping the raft log: this node is not a voter")
                self._drop_log(now)
        if client.is_leaving:
            return
        if client.following is None:
            self._bootstrap_if_due(now)
        elif self._leaderless_s(now) > self._timing.forget_s:
            self._forget(now)

    # Messages

    def _receive(self, sender: NodeId, message: Message, now: float) -> None:
        client = self.client
        if isinstance(message, Envelope | Heartbeat):
            self._outbox.note_grace(sender, message.grace_s)
        match message:
            case Envelope():
                if message.target == self.me.member and node_of(message.sender) == sender:
                    self._handle_envelope(message, now)
            case Heartbeat() if message.me.node != sender:
                pass
            case Heartbeat() | Request() if self._leading is not None:
                self._leading.receive(sender, message, now)
            case Heartbeat():
                self._redirect(sender, now)
            case Request():
                self._outbox.send(sender, Response(message.number, "refused"))
            case Response():
                client.handle_response(message)
            case HeartbeatReply():
                if message.view is None or self._accept_view(message.view, now):
                    client.handle_reply(message, now)
                elif client.awaits(message) and self._would_move(message.view.cluster_id, now):
                    self._move(message.view, now)
            case ClusterView():
                if not self._accept_view(message, now):
                    self._heard_of(message.cluster_id, message.leader, now)
            case ViewDelta() if view := client.view_after(message):
                self._accept_view(view, now)
            case LeaderProbe():
                self._heard_of(message.cluster_id, message.leader, now)
                self._redirect(sender, now)
            case NotLeader(cluster_id, leader) if cluster_id is not None:
                self._heard_of(cluster_id, leader, now)
                if client.follows(cluster_id) and client.leader is None and leader != self.me:
                    client.set_leader(leader, now)

    def _handle_envelope(self, envelope: Envelope, now: float) -> None:
        cluster_id = envelope.cluster_id
        if not self.client.follows(cluster_id):
            return
        if self.raft is None and isinstance(envelope.body, Append | InstallSnapshot):
            # The leader has made this node a learner.
            self._outbox.log(f"joined cluster {cluster_id.cluster[:8]} as a voter")
            self._restart_with(PersistentState(self.me.member, cluster_id), now)
        if self.raft is not None:
            self.raft.receive(envelope.sender, envelope.body, now)

    def _redirect(self, target: NodeId, now: float) -> None:
        """Name the leader, which may be this node."""
        leader = self.me if self._leading is not None else self.client.live_leader(now)
        self._outbox.send(target, NotLeader(self.cluster_id, leader))

    def _accept_view(self, view: ClusterView, now: float) -> bool:
        """Handle a view; returns whether it belongs to the cluster that this node follows.

        A member that a view removes must not vote again. A view that is older than the log's
        configuration does not count.
        """
        if not self.client.follows(view.cluster_id):
            return False
        self.client.update_view(view, now)
        raft = self.raft
        if raft is not None and raft.leadership is None and view.version > raft.log.configured_at:
            was_member = raft.log.configuration.find(raft.me)
            if was_member and not view.configuration.find(raft.me):
                self._outbox.log("no longer a voter")
                self._drop_log(now)
        return True

    # Creating and merging clusters

    def _bootstrap_if_due(self, now: float) -> None:
        others = self._outbox.others()
        is_lowest = all(node > self._outbox.node_id for node in others)
        delay_s = self._timing.bootstrap_delay_s * (1 if is_lowest else _BOOTSTRAP_FACTOR)
        if others:
            delay_s += self._outbox.grace_s
        if now - self._heard_at < delay_s and now - self._searching_since < self._timing.forget_s:
            return
        cluster_id = ClusterId(f"{self._rng.getrandbits(128):032x}", self._created_ms)
        why = "the other nodes have none" if others else "no other node found"
        self._outbox.log(f"created cluster {cluster_id.cluster[:8]}: {why}")
        state = ClusterState(settings=self._settings)
        snapshot = Snapshot(index=1, configuration=Configuration((self.me,)), state=state)
        self._restart_with(PersistentState(self.me.member, cluster_id, snapshot=snapshot), now)
        self.client.follow(cluster_id, now)

    def _heard_of(self, theirs: ClusterId, leader: Voter | None, now: float) -> None:
        """Send a heartbeat to another cluster's leader, if this node would move there.

        Each leader gets at most one per ``reply_timeout_s``, because redirects can form a loop.
        """
        self._heard_at = now
        if leader is None or not self._would_move(theirs, now):
            return
        asked_at = self._asked_at.get(leader.node)
        if asked_at is None or now - asked_at >= self._timing.reply_timeout_s:
            self._asked_at[leader.node] = now
            self.client.send_heartbeat(leader.node, self.me, now)

    def _would_move(self, theirs: ClusterId, now: float) -> bool:
        mine = self.cluster_id
        if mine is None:
            return True
        if mine.cluster == theirs.cluster:
            return False
        if self.raft is None:
            return theirs.outranks(mine) or self._leaderless_s(now) > self._leaderless_timeout_s
        # The commit index is unknown after a restart, so the whole log counts.
        rank = max(mine.rank, self.raft.log.last_index.bit_length())
        return theirs.outranks(replace(mine, rank=rank))

    def _move(self, view: ClusterView, now: float) -> None:
        """Move to another cluster. Its leader has replied, so it has a quorum."""
        if self.client.following is not None:
            cluster = view.cluster_id.cluster
            self._outbox.log(f"merging into cluster {cluster[:8]}, whose leader answers")
        self._drop_log(now)
        self.client.follow(view.cluster_id, now)
        self.client.update_view(view, now)

    def _forget(self, now: float) -> None:
        timeout_s = self._timing.forget_s
        self._outbox.log(f"leaving a cluster that has had no leader for {timeout_s:g} s")
        if (latest := self.client.view or self.raft) is not None:
            self._settings = latest.state.settings
        kept = Snapshot(state=ClusterState(settings=self._settings))
        self._restart_with(PersistentState(new_member(self.me.node, self._rng), snapshot=kept), now)
        self.client.follow(None, now)
        self._searching_since = now
        self._heard_at = now

    def _leaderless_s(self, now: float) -> float:
        """Seconds without a reply from a leader, since this process last stalled."""
        # In a large cluster the heartbeat interval itself is longer than the timeouts.
        extra_s = self.client.idle_interval_s() - self._timing.idle_heartbeat_s
        extra_s += self._outbox.grace_s
        return now - max(self.client.last_answer_at + extra_s, self._runs_since)

    def _drop_log(self, now: float) -> None:
        if self.raft is not None:
            self._restart_with(PersistentState(new_member(self.me.node, self._rng)), now)

    def _restart_with(self, stored: PersistentState, now: float) -> None:
        """Replace all that this node has on disk."""
        self._stop_leading()
        self._outbox.effects.append(stored)
        self.me = replace(self.me, member=stored.member)
        self.raft = Raft(stored, self._timing, self._rng, now) if stored.cluster_id else None
