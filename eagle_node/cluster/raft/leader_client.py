"""Finds the leader, and sends it heartbeats and requests. The leader does this, too. No I/O."""

from __future__ import annotations

import math
from random import Random

from msgspec.structs import replace

from eagle_node.cluster.lease_store import HeldLease
from eagle_node.cluster.raft.events import Outbox
from eagle_node.cluster.raft.log import merge_settings
from eagle_node.cluster.raft.messages import (
    ClusterId,
    ClusterView,
    Heartbeat,
    HeartbeatReply,
    Request,
    Response,
    ViewDelta,
    Voter,
)
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.ticks import tick_within
from eagle_node.common.values import NodeId

_SEARCH_INTERVAL_S = 0.2
"""Interval of heartbeats to random members while the leader is unknown."""
_REQUEST_TIMEOUT_S = 4.0


class LeaderClient:
    """A node's view of the cluster, and the leases that it holds.

    ``view`` belongs to the cluster ``following``, or is None. A lease is held for ``lease_s``, less
    the drift, after the heartbeat that renewed it was sent.
    """

    def __init__(self, outbox: Outbox, timing: RaftTiming, rng: Random, now: float) -> None:
        self.following: ClusterId | None = None
        self.view: ClusterView | None = None
        self.leader: Voter | None = None
        self.last_answer_at = now
        """When a leader last replied, or when the search for one began."""
        self.is_leaving = False
        self._outbox = outbox
        self._timing = timing
        self._rng = rng
        self._held: dict[str, HeldLease] = {}
        self._session = rng.getrandbits(62)
        self._sequence = 0
        self._view_sequence = 0
        """That of the last heartbeat before ``view`` arrived."""
        self._sent_at: dict[int, float] = {}
        """Of each unanswered heartbeat."""
        self._heartbeat_at = now
        self._reply_due = math.inf
        """A leader that has not replied by then is forgotten."""
        self._requests: dict[int, tuple[NodeId, float]] = {}
        """The receiver and the deadline of each unanswered request."""

    def held(self, now: float) -> dict[str, HeldLease]:
        """The leases that this node holds validly."""
        return {name: each for name, each in self._held.items() if now < each.until}

    def follows(self, cluster_id: ClusterId) -> bool:
        """Whether this node follows that cluster. Its rank, which changes, is not compared."""
        return self.following is not None and self.following.cluster == cluster_id.cluster

    def live_leader(self, now: float) -> Voter | None:
        """The leader, if it has replied recently."""
        timeout_s = max(self._timing.lease_s, 3 * self.idle_interval_s()) + self._grace_s
        return self.leader if now - self.last_answer_at < timeout_s else None

    @property
    def _grace_s(self) -> float:
        """What is added to the timeouts of the leader's replies."""
        return self._outbox.grace_for(self.leader.node) if self.leader else self._outbox.grace_s

    def idle_interval_s(self) -> float:
        """The time between heartbeats of a node without a lease, for the current members."""
        return self._timing.idle_interval_s(len(self._outbox.members))

    def due(self, now: float, poll_at: float, *, has_log: bool) -> float:
        """When a heartbeat is due, a reply is overdue or a lease expires.

        The node polls only while it waits for a leader or a response. A node with a log but no
        lease needs no timer: it sends its heartbeat when the next `Append` wakes it.
        """
        if self.leader is None:
            return poll_at
        times = [each.until for each in self._held.values() if now < each.until]
        times.append(self._reply_due + self._grace_s)
        if self._held or self._heartbeat_at <= now or not has_log:
            times.append(self._heartbeat_at)
        if self._requests or self.live_leader(now) is None:
            times.append(poll_at)
        return min(times)

    # The cluster and its leader

    def follow(self, cluster_id: ClusterId | None, now: float) -> None:
        """Follow another cluster or none, and release all leases."""
        self._release()
        self.following = cluster_id
        self.view = None
        self.last_answer_at = now
        self.set_leader(None, now)

    def leave(self, now: float) -> None:
        """Release all leases, and tell the leader at once."""
        self._release()
        self.is_leaving = True
        self._heartbeat_at = now

    def _release(self) -> None:
        self._held.clear()
        self._sent_at.clear()  # replies that are still in flight are ignored

    def set_leader(self, leader: Voter | None, now: float) -> None:
        """A new leader gets a heartbeat at once."""
        if leader != self.leader:
            self.leader = leader
            self._heartbeat_at = now
            self._reply_due = math.inf

    def update_view(self, view: ClusterView, now: float) -> None:
        """Store a view if it is newer. A new grant for this node makes a heartbeat due.

        So does a new term: a leader answers no heartbeat before it has sent its first view.
        """
        self.following = view.cluster_id
        before = self.view
        if before is not None and (view.term, view.version) <= (before.term, before.version):
            return
        self._set_view(view, now)
        known_epoch = before.state.epoch if before else 0
        me = self._outbox.node_id
        is_granted = any(e.holder == me and e.epoch > known_epoch for e in view.state.leases)
        if is_granted or (before is not None and view.term > before.term):
            self._heartbeat_at = now

    def _set_view(self, view: ClusterView, now: float) -> None:
        self.view = view
        self._view_sequence = self._sequence
        self.set_leader(view.leader, now)

    def view_after(self, delta: ViewDelta) -> ClusterView | None:
        """The whole new view; None if this node has missed one, and waits for a heartbeat reply."""
        if self.view is None or self.view.version != delta.base:
            return None
        state = delta.view.state
        settings = merge_settings(self.view.state.settings, state.settings)
        return replace(delta.view, state=replace(state, settings=settings))

    def disconnected(self, node: NodeId, now: float) -> None:
        """Fail the requests that wait for ``node``, and forget it if it is the leader."""
        if self.leader is not None and self.leader.node == node:
            self.set_leader(None, now)
        self.fail_requests(now, lost=node)

    # Heartbeats

    def send_heartbeat_if_due(self, me: Voter, now: float, wakes_at: float | None) -> None:
        """It goes to the leader, or else to a random member.

        A node with a log sends it early if it would be due before ``wakes_at``, when the next
        broadcast wakes the node. The others pass None, and send at ticks.
        """
        if now >= self._reply_due + self._grace_s:
            self.set_leader(None, now)
        if (wakes_at or now) < self._heartbeat_at:
            return
        self._reply_due = min(self._reply_due, now + self._timing.reply_timeout_s)
        if self.leader is not None:
            interval_s = self._timing.renew_s if self.held(now) else self.idle_interval_s()
            self.send_heartbeat(self.leader.node, me, now)
        else:
            interval_s = _SEARCH_INTERVAL_S * self._rng.uniform(0.7, 1.3)
            if others := self._outbox.others():
                self.send_heartbeat(self._rng.choice(others), me, now)
        self._heartbeat_at = tick_within(now, interval_s) if wakes_at is None else now + interval_s

    def send_heartbeat(self, target: NodeId, me: Voter, now: float) -> None:
        """A heartbeat also tests whether another cluster's leader has a quorum."""
        self._sequence += 1
        self._held = self.held(now)
        oldest = now - self._timing.lease_s - self._grace_s
        self._sent_at = {sequence: at for sequence, at in self._sent_at.items() if at >= oldest}
        self._sent_at[self._sequence] = now
        # Version 0 asks for the view, which names the leader.
        version = self.view.version if self.view is not None and self.leader is not None else 0
        self._outbox.send(
            target,
            Heartbeat(
                self.following,
                me,
                self._session,
                self._sequence,
                version,
                self.is_leaving,
                self._outbox.grace_s,
                accepts_delta=self.view is not None,
            ),
        )

    def awaits(self, reply: HeartbeatReply) -> bool:
        """Whether ``reply`` answers a recent heartbeat of this process."""
        return reply.session == self._session and reply.sequence in self._sent_at

    def handle_reply(self, reply: HeartbeatReply, now: float) -> None:
        """Extend the leases that the leader has confirmed.

        Its view replaces one that arrived before the heartbeat was sent, whatever their terms: the
        voters may have been restored from a backup.
        """
        if not self.awaits(reply):
            return
        if reply.view is not None and reply.sequence > self._view_sequence:
            self._set_view(reply.view, now)
        sent_at = self._sent_at.pop(reply.sequence)
        until = sent_at + min(self._timing.lease_s, reply.lease_s) * (1 - self._timing.drift)
        for lease, epoch in reply.epochs.items():
            known = self._held.get(lease)
            if known is None or (epoch, until) > (known.epoch, known.until):
                self._held[lease] = HeldLease(epoch, until)
        if reply.epochs:
            latest = max(self._sent_at.values(), default=sent_at)
            delay_s = min(now - sent_at, self._timing.heartbeat_s)
            self._heartbeat_at = min(self._heartbeat_at, latest + self._timing.renew_s - delay_s)
        self.last_answer_at = max(self.last_answer_at, sent_at)
        self._reply_due = math.inf

    # Requests

    def send_request(self, request: Request, now: float) -> None:
        """Exactly one `Response` follows as an effect."""
        if self.leader is None:
            self._outbox.effects.append(Response(request.number, "refused"))
        else:
            deadline = now + _REQUEST_TIMEOUT_S + self._grace_s
            self._requests[request.number] = (self.leader.node, deadline)
            self._outbox.send(self.leader.node, request)

    def handle_response(self, response: Response) -> None:
        """Emit ``response`` as an effect, unless its request has already ended."""
        if self._requests.pop(response.number, None) is not None:
            self._outbox.effects.append(response)

    def fail_requests(self, now: float, lost: NodeId | None = None) -> None:
        """Fail the requests that have timed out or went to ``lost``."""
        for number, (receiver, deadline) in list(self._requests.items()):
            if now >= deadline or receiver == lost:
                self.handle_response(Response(number, "unknown"))
