"""One node's copy of the log, and the leader's replies to other nodes. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from random import Random

from msgspec.structs import replace

from eagle_node.cluster.lease_store import RoleCounts
from eagle_node.cluster.raft.events import Outbox
from eagle_node.cluster.raft.leader import Leader
from eagle_node.cluster.raft.messages import (
    ChangeVoters,
    ClusterId,
    ClusterState,
    ClusterView,
    Entry,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    LeaderProbe,
    MemberId,
    Noop,
    PersistentState,
    RaftMessage,
    Request,
    Response,
    SetSetting,
    Voter,
    node_of,
)
from eagle_node.cluster.raft.raft import Raft
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.values import NodeId

_MAX_PROBES = 64
"""Per round, because each probe may need a new connection."""


class Replica:
    """Connects `Raft` with the leases. Calls to ``raft`` take effect with `advance`.

    Invariants: a `Leader` exists exactly while this member leads. No lease is granted or renewed
    before the first entry of the term is applied.
    """

    def __init__(
        self,
        *,
        me: Voter,
        cluster_id: ClusterId,
        durable: PersistentState,
        timing: RaftTiming,
        wanted: RoleCounts,
        rng: Random,
        outbox: Outbox,
        now: float,
    ) -> None:
        self.me = me
        self.raft = Raft(me=me.member, durable=durable, timing=timing, rng=rng, now=now)
        self.leading: Leader | None = None
        self.is_ready_leader = False
        """Whether it leads, and knows all that former leaders committed."""
        self._cluster_id = cluster_id
        self._timing = timing
        self._wanted = wanted
        self._rng = rng
        self._outbox = outbox
        self._writes: dict[int, tuple[NodeId, Request]] = {}
        """Requests that are in the log, by index."""
        self._reads: deque[tuple[int, NodeId, Heartbeat | Request]] = deque()
        """Reads and heartbeats that wait for a quorum to confirm this leader."""
        self._plan_at = now
        self._probe_at = now

    @property
    def cluster_id(self) -> ClusterId:
        """The cluster, with the rank that it has reached."""
        return replace(self._cluster_id, rank=self.raft.commit.bit_length())

    @property
    def leader(self) -> Voter | None:
        """The leader, if it is known and in the configuration."""
        for voter in (self.me, *self.raft.configuration.everyone):
            if voter.member == self.raft.leader:
                return voter
        return None

    def due(self, ticked_at: float) -> float:
        """When the next tick is needed, after the one at ``ticked_at``."""
        return min(self.raft.due, self._plan_at) if self._plan_at > ticked_at else self.raft.due

    def transfer_leadership(self, now: float) -> None:
        """Transfer leadership to the voter with the longest matching log."""
        if (leadership := self.raft.leadership) is not None:
            voters = [
                each for each in leadership.progress if each in self.raft.configuration.voting
            ]
            if voters:
                target = max(voters, key=lambda each: leadership.progress[each].match)
                self.raft.transfer(target, now)

    def handle_request(self, sender: NodeId, message: Heartbeat | Request, now: float) -> None:
        """Handle a heartbeat or a request. It requires `is_ready_leader`.

        A write goes through the log. The rest is answered after a quorum has confirmed this leader.
        """
        assert self.leading is not None
        if isinstance(message, Request) and message.key:
            command = SetSetting(key=message.key, value=message.value)
            index = self.raft.propose(command, now)
            if index is None:
                self._respond(sender, message, "refused")
            else:
                self._writes[index] = (sender, message)
            return
        if isinstance(message, Heartbeat) and self._follows(message):
            self.leading.heartbeat(message, self.raft.state, now)
        if (number := self.raft.read()) is not None:
            self._reads.append((number, sender, message))

    def advance(self, now: float) -> None:
        """Process the pending work of ``raft``."""
        ready = self.raft.ready(now)
        if ready.persist is not None:
            self._outbox.add(ready.persist)
        for target, message in ready.messages:
            self._send(target, message)
        leadership = self.raft.leadership
        if self.leading is not None and leadership is None:
            self._outbox.note(f"no longer the leader (term {self.raft.term})")
            self.end()
        if leadership is None:
            return
        if self.leading is None:
            self.leading = Leader(
                timing=self._timing, contact_at=leadership.contact_at, wanted=self._wanted
            )
            self._outbox.note(f"elected leader (term {self.raft.term})")
        changed = False
        for entry, state in ready.applied:
            self._applied(self.leading, entry, state)
            changed |= not isinstance(entry.command, Noop)
        if not self.is_ready_leader and self.raft.commit >= leadership.start:
            self.is_ready_leader = True
            self._publish(each.node_id for each in self._outbox.others())
        elif changed and self.is_ready_leader:
            self._publish(self.leading.followers)
        if not self._reads or self._reads[0][0] > leadership.round:
            return
        confirmed = leadership.confirmed_round(self.raft.configuration)
        while self._reads and self._reads[0][0] <= confirmed:
            _, sender, asked = self._reads.popleft()
            if isinstance(asked, Request):
                self._respond(sender, asked, "done")
            else:
                self._renew(self.leading, sender, asked, now)

    def reconcile(self, now: float) -> None:
        """Plan leases and voters and probe members, at each heartbeat and each lease expiry."""
        leading, leadership, members = self.leading, self.raft.leadership, self._outbox.members
        if leading is None or leadership is None or now < self._plan_at:
            return
        self._plan_at = min(leadership.heartbeat_at, leading.next_expiry(self.raft.state, now))
        leading.forget_gone(len(members), now)
        for command in leading.commands(self.raft.state, members, now):
            if self.raft.propose(command, now) is None:
                leading.ended(command)
        settled = max(self.raft.log.configured_at, leadership.start) <= self.raft.commit
        if settled and leadership.successor is None:
            step = leading.reconfigure(self.raft.log, leadership, members, now)
            if isinstance(step, ChangeVoters):
                self.raft.propose(step, now)
            elif step is not None:
                self.raft.transfer(step, now)
        if now >= self._probe_at:
            self._probe_at = now + self._timing.probe_s
            probe = LeaderProbe(cluster_id=self.cluster_id, leader=self.me)
            missing = leading.not_following(self._outbox.others(), now)
            for each in self._rng.sample(missing, min(len(missing), _MAX_PROBES)):
                self._outbox.send(each.node_id, probe)

    def end(self) -> None:
        """Stop leading, and fail the pending requests."""
        self.leading, self.is_ready_leader = None, False
        for sender, request in self._writes.values():
            self._respond(sender, request, "unknown")
        for _, sender, asked in self._reads:
            if isinstance(asked, Request):
                self._respond(sender, asked, "refused")
        self._writes.clear()
        self._reads.clear()

    def check(self) -> None:
        """Assert the invariants."""
        self.raft.check()
        assert (self.leading is None) == (self.raft.leadership is None)
        assert self.leading is not None or not (self.is_ready_leader or self._writes or self._reads)

    def _follows(self, heartbeat: Heartbeat) -> bool:
        theirs = heartbeat.cluster_id
        return theirs is not None and theirs.cluster == self._cluster_id.cluster

    def _view(self) -> ClusterView:
        configuration, state = self.raft.configuration, self.raft.state
        return ClusterView(
            cluster_id=self.cluster_id,
            leader=self.me,
            term=self.raft.term,
            version=self.raft.commit,
            voters=configuration.voters,
            learners=configuration.learners,
            leases=state.leases,
            settings=state.settings,
        )

    def _publish(self, nodes: Iterable[NodeId]) -> None:
        """Send the current view to ``nodes`` and to this node."""
        view = self._view()
        for node in dict.fromkeys([*nodes, node_of(self.me.member)]):
            self._outbox.send(node, view)

    def _applied(self, leading: Leader, entry: Entry, state: ClusterState) -> None:
        leading.ended(entry.command)
        sender, request = self._writes.pop(entry.index, (None, None))
        if sender is not None and request is not None:
            is_set = state.setting(request.key) == request.value
            self._respond(sender, request, "done" if is_set else "full")

    def _respond(self, sender: NodeId, request: Request, status: str) -> None:
        view = self._view() if status == "done" else None
        self._outbox.send(sender, Response(number=request.number, status=status, view=view))

    def _renew(self, leading: Leader, sender: NodeId, heartbeat: Heartbeat, now: float) -> None:
        """Reply to a heartbeat with the node's leases, and with the view if it has an older one."""
        follows = self._follows(heartbeat)
        holds = follows and not heartbeat.leaving
        reply = HeartbeatReply(
            session=heartbeat.session,
            sequence=heartbeat.sequence,
            leases=leading.renew_leases(self.raft.state, sender, now) if holds else (),
            lease_s=self._timing.lease_s,
            view=None if follows and heartbeat.version == self.raft.commit else self._view(),
        )
        self._outbox.send(sender, reply)

    def _send(self, target: MemberId, message: RaftMessage) -> None:
        envelope = Envelope(
            cluster_id=self.cluster_id, sender=self.me.member, target=target, body=message
        )
        everyone = self.raft.configuration.everyone
        address = next((each.address for each in everyone if each.member == target), None)
        self._outbox.send(node_of(target), envelope, address)
