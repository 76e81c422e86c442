"""Finds the leader and sends it heartbeats. Every node does this, also the leader. No I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping
from random import Random

from eagle_node.cluster.lease_store import HeldLease
from eagle_node.cluster.raft.messages import (
    ClusterId,
    ClusterView,
    Heartbeat,
    HeartbeatReply,
    Voter,
    node_of,
)
from eagle_node.cluster.raft.timing import RaftTiming, idle_heartbeat_s
from eagle_node.common.values import NodeId

_SEARCH_INTERVAL_S = 0.2
"""Interval of heartbeats to random members while the leader is unknown."""


class LeaderClient:
    """A node's view of the cluster, and the leases that it holds.

    Invariants: ``view`` belongs to the cluster ``following``, or is None. A lease is held for at
    most ``held_s`` after the heartbeat that renewed it was sent.
    """

    def __init__(self, *, timing: RaftTiming, rng: Random, now: float) -> None:
        self.following: ClusterId | None = None
        self.view: ClusterView | None = None
        self.leader: Voter | None = None
        self.last_answer_at = now
        """When a leader last replied, or when the search for one began."""
        self._timing = timing
        self._held: dict[str, HeldLease] = {}
        self._sent: dict[int, float] = {}
        """The send time of each unanswered heartbeat."""
        self._rng = rng
        self._session = rng.getrandbits(62)
        self._sequence = 0
        self._heartbeat_at = now
        self._unanswered_since: float | None = None
        self._checked_view: ClusterView | None = None
        self._granted = 0
        """The highest epoch of a grant for which this node has sent a heartbeat."""

    def follow(self, cluster_id: ClusterId | None, leader: Voter | None, now: float) -> None:
        """Follow a cluster, and release the leases of any other one."""
        if (
            self.following is None
            or cluster_id is None
            or cluster_id.cluster != self.following.cluster
        ):
            self.release()
            self.view = None
            self.last_answer_at = now
            self._granted = 0
        self.following = cluster_id
        self.set_leader(leader, now)

    def set_leader(self, leader: Voter | None, now: float) -> None:
        """Set the leader. A new one gets a heartbeat at once."""
        if leader != self.leader:
            self.leader = leader
            self._unanswered_since = None
            self._heartbeat_at = now

    def lost(self, node: NodeId, now: float) -> None:
        """The connection with a node is gone."""
        if self.leader is not None and node_of(self.leader.member) == node:
            self.set_leader(None, now)

    def update_view(self, view: ClusterView, now: float) -> bool:
        """Store a view if it is newer; returns whether it was."""
        self.following = view.cluster_id
        if self.view is not None and (view.term, view.version) <= (
            self.view.term,
            self.view.version,
        ):
            return False
        self.view = view
        self.set_leader(view.leader, now)
        return True

    def awaits(self, reply: HeartbeatReply) -> bool:
        """Whether ``reply`` answers a recent heartbeat of this process."""
        return reply.session == self._session and reply.sequence in self._sent

    def answered(self, reply: HeartbeatReply) -> None:
        """Extend the leases that the leader has confirmed."""
        if not self.awaits(reply):
            return
        sent_at = self._sent.pop(reply.sequence)
        until = sent_at + min(self._timing.held_s, reply.lease_s * (1 - self._timing.drift))
        for each in reply.leases:
            known = self._held.get(each.lease)
            if known is None or (each.epoch, until) > (known.epoch, known.until):
                self._held[each.lease] = HeldLease(lease=each.lease, epoch=each.epoch, until=until)
        if reply.leases:
            self._heartbeat_at = min(self._heartbeat_at, sent_at + self._timing.renew_s)
        self.last_answer_at = max(self.last_answer_at, sent_at)
        self._unanswered_since = None

    def held(self, now: float) -> Mapping[str, HeldLease]:
        """The leases that this node holds validly."""
        return {name: each for name, each in self._held.items() if now < each.until}

    def release(self) -> None:
        """Release all leases, and ignore the replies that are still in flight."""
        self._held.clear()
        self._sent.clear()

    def send_soon(self, now: float) -> None:
        """Make the next heartbeat due now."""
        self._heartbeat_at = now

    def has_new_grant(self, me: NodeId) -> bool:
        """Whether the view has a new grant for this node. It is true once per grant."""
        if self.view is self._checked_view:
            return False
        self._checked_view = self.view
        leases = self.view.leases if self.view is not None else ()
        newest = max((each.epoch for each in leases if each.holder == me), default=0)
        if newest <= self._granted:
            return False
        self._granted = newest
        return True

    def has_live_leader(self, members: int, now: float) -> bool:
        """Whether the leader has replied recently."""
        timeout_s = max(self._timing.lease_s, 3 * idle_heartbeat_s(self._timing, members))
        return self.leader is not None and now - self.last_answer_at < timeout_s

    def due(self, now: float, *, has_log: bool) -> float:
        """When the next heartbeat is due, a reply is overdue or a lease expires.

        A node with a log but no lease needs no timer: it reports when the next `Append` wakes it.
        """
        is_urgent = self._held or self._heartbeat_at <= now
        due = self._heartbeat_at if is_urgent or not has_log else math.inf
        if self._unanswered_since is not None:
            due = min(due, self._unanswered_since + self._timing.reply_timeout_s)
        for each in self._held.values():
            if now < each.until < due:
                due = each.until
        return due

    def is_due(self, *, members: int, now: float) -> bool:
        """Whether to send a heartbeat now. A leader that does not reply is forgotten."""
        waited = self._unanswered_since
        if (
            waited is not None
            and now >= waited + self._timing.reply_timeout_s
            and self.leader is not None
        ):
            self.set_leader(None, now)
        if now < self._heartbeat_at:
            return False
        if self.leader is None:
            interval_s = _SEARCH_INTERVAL_S * self._rng.uniform(0.7, 1.3)
        elif self.held(now):
            interval_s = self._timing.renew_s
        else:
            interval_s = idle_heartbeat_s(self._timing, members)
        self._heartbeat_at = now + interval_s
        if self._unanswered_since is None:
            self._unanswered_since = now
        return True

    def heartbeat(self, me: Voter, *, leaving: bool, now: float) -> Heartbeat:
        """Build the next heartbeat. It also tests whether another cluster's leader has a quorum."""
        self._sequence += 1
        self._held = dict(self.held(now))
        self._sent = {n: at for n, at in self._sent.items() if at >= now - self._timing.lease_s}
        self._sent[self._sequence] = now
        return Heartbeat(
            cluster_id=self.following,
            me=me,
            session=self._session,
            sequence=self._sequence,
            version=self.view.version if self.view is not None else 0,
            leaving=leaving,
        )
