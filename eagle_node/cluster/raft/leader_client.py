"""How a node finds its leader and reports to it. Voters and the leader itself do so as well.

No I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping
from random import Random

from eagle_node.cluster.lease_store import HeldLease
from eagle_node.cluster.raft.leases import RaftTiming, idle_heartbeat_s
from eagle_node.cluster.raft.messages import (
    ClusterId,
    ClusterView,
    Heartbeat,
    HeartbeatReply,
    Voter,
    node_of,
)
from eagle_node.common.values import NodeId

_LOOK_S = 0.2
"""Between questions to others while no leader is known."""


class LeaderClient:
    """Invariants: ``view`` is of the cluster that ``following`` names, or None; nothing is held for
    longer than ``held_s`` from the sending of the heartbeat that renewed it.
    """

    def __init__(self, *, timing: RaftTiming, rng: Random, now: float) -> None:
        self.following: ClusterId | None = None
        self.view: ClusterView | None = None
        self.leader: Voter | None = None
        self.last_answer_at = now
        """When a leader last answered, or it was begun to look for one."""
        self._timing = timing
        self._held: dict[str, HeldLease] = {}
        self._sent: dict[int, float] = {}
        """When each heartbeat left that waits for its answer."""
        self._rng = rng
        self._session = rng.getrandbits(62)
        self._sequence = 0
        self._beat_at = now
        self._unanswered_since: float | None = None
        self._checked_view: ClusterView | None = None
        self._granted = 0
        """The highest epoch of this node's grants that it has reported for."""

    def follow(self, cluster_id: ClusterId | None, leader: Voter | None, now: float) -> None:
        """Go over to a cluster; leases of another one are given up."""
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
        """Somebody says who leads."""
        if leader != self.leader:
            self.leader = leader
            self._unanswered_since = None
            self._beat_at = now

    def lost(self, node: NodeId, now: float) -> None:
        """The connection with a node is gone."""
        if self.leader is not None and node_of(self.leader.member) == node:
            self.set_leader(None, now)

    def saw_view(self, view: ClusterView, now: float) -> bool:
        """Take over a newer view of the cluster that is followed; whether it was one."""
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
        """Whether this process has asked for the answer, lately."""
        return reply.session == self._session and reply.sequence in self._sent

    def answered(self, reply: HeartbeatReply) -> None:
        """The leader confirmed what this node holds."""
        if not self.awaits(reply):
            return
        sent_at = self._sent.pop(reply.sequence)
        until = sent_at + min(self._timing.held_s, reply.lease_s * (1 - self._timing.drift))
        for each in reply.leases:
            known = self._held.get(each.lease)
            if known is None or (each.epoch, until) > (known.epoch, known.until):
                self._held[each.lease] = HeldLease(lease=each.lease, epoch=each.epoch, until=until)
        self.last_answer_at = max(self.last_answer_at, sent_at)
        self._unanswered_since = None

    def held(self, now: float) -> Mapping[str, HeldLease]:
        """The leases that this node holds validly."""
        return {name: each for name, each in self._held.items() if now < each.until}

    def release(self) -> None:
        """Give up what is held, and what the answers that are under way say."""
        self._held.clear()
        self._sent.clear()

    def send_soon(self, now: float) -> None:
        """Report at once: there is something to say, or to be confirmed."""
        self._beat_at = now

    def has_new_grant(self, me: NodeId) -> bool:
        """Whether the view has a grant for this node that it has not reported for yet; once."""
        if self.view is self._checked_view:
            return False
        self._checked_view = self.view
        leases = self.view.leases if self.view is not None else ()
        newest = max((each.epoch for each in leases if each.holder == me), default=0)
        if newest <= self._granted:
            return False
        self._granted = newest
        return True

    def is_led(self, members: int, now: float) -> bool:
        """Whether the leader has answered lately."""
        patience_s = max(self._timing.lease_s, 3 * idle_heartbeat_s(self._timing, members))
        return self.leader is not None and now - self.last_answer_at < patience_s

    def due(self, now: float, *, has_log: bool) -> float:
        """When the next heartbeat is due, a reply is overdue or a lease expires.

        A node with a log but no lease needs no timer: it reports when the next `Append` wakes it.
        """
        is_urgent = self._held or self._beat_at <= now
        due = self._beat_at if is_urgent or not has_log else math.inf
        if self._unanswered_since is not None:
            due = min(due, self._unanswered_since + self._timing.answer_s)
        for each in self._held.values():
            if now < each.until < due:
                due = each.until
        return due

    def is_due(self, *, members: int, now: float) -> bool:
        """Whether to report now; notices when the leader does not answer."""
        waited = self._unanswered_since
        if waited is not None and now >= waited + self._timing.answer_s and self.leader is not None:
            self.set_leader(None, now)
        if now < self._beat_at:
            return False
        if self.leader is None:
            interval_s = _LOOK_S * self._rng.uniform(0.7, 1.3)
        elif self.held(now):
            interval_s = self._timing.renew_s
        else:
            interval_s = idle_heartbeat_s(self._timing, members)
        self._beat_at = now + interval_s
        if self._unanswered_since is None:
            self._unanswered_since = now
        return True

    def heartbeat(self, me: Voter, *, leaving: bool, now: float) -> Heartbeat:
        """The next report; to the leader of another cluster, the question whether it leads."""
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
