"""The leader's replies to other nodes, and its proposals. No I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from random import Random

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.raft.events import Outbox
from eagle_node.cluster.raft.log import merge_settings
from eagle_node.cluster.raft.messages import (
    ChangeVoters,
    ClusterState,
    ClusterView,
    Configuration,
    Entry,
    Heartbeat,
    HeartbeatReply,
    LeaderProbe,
    Request,
    Response,
    SetSetting,
    ViewDelta,
    Voter,
    settings_digest,
)
from eagle_node.cluster.raft.planner import Planner
from eagle_node.cluster.raft.raft import Raft
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.ticks import tick_within
from eagle_node.common.values import NodeId

_MAX_PROBES = 64
"""Per round, because each probe may need a new connection."""


class _Unanswered(Struct, frozen=True):
    """A heartbeat, and the broadcast that must confirm this leader."""

    heartbeat: Heartbeat
    arrived_at: float
    round: int
    round_age_s: float
    """How long before the arrival that broadcast was sent."""


class Leader:
    """Exists from the commit of a term's first entry until this member stops leading.

    So it knows all that former leaders committed before it grants or renews a lease.
    """

    def __init__(
        self,
        me: Voter,
        raft: Raft,
        outbox: Outbox,
        timing: RaftTiming,
        rng: Random,
        *,
        has_settings: bool,
    ) -> None:
        assert raft.leadership is not None
        self.leadership = raft.leadership
        self.plan_at = -math.inf
        """When `reconcile` is due: at each heartbeat and each lease expiry."""
        self._probe_at = -math.inf
        self._me = me
        self._raft = raft
        self._outbox = outbox
        self._timing = timing
        self._rng = rng
        self._planner = Planner(
            timing,
            self.leadership.contact_at,
            has_settings=has_settings,
            grace_for=outbox.grace_for,
        )
        self._writes: dict[int, tuple[NodeId, Request]] = {}
        """Requests that are in the log, by index."""
        self._heartbeats: deque[_Unanswered] = deque()

    def receive(self, sender: NodeId, message: Heartbeat | Request, now: float) -> None:
        """A request goes through the log. A heartbeat waits until a quorum confirms this leader."""
        if isinstance(message, Heartbeat):
            max_age_s = 0.0  # a node of another cluster moves only to a quorum of this moment
            if self._is_of_this_cluster(message):
                if self._planner.is_news(message):
                    self.plan_soon(now)
                self._planner.record(message, self._raft.state, now)
                max_age_s = self._timing.fresh_round_s
            number, age_s = self.leadership.read_round(now, max_age_s)
            self._heartbeats.append(_Unanswered(message, now, number, age_s))
        else:
            self._propose_write(sender, message, now)

    def _propose_write(self, sender: NodeId, request: Request, now: float) -> None:
        """The leader compares the settings, so that voters of any release can apply the entry."""
        if request.expected and request.expected != settings_digest(self._proposed_settings()):
            self._outbox.send(sender, Response(request.number, "refused", is_conflict=True))
        elif (index := self._raft.propose(SetSetting(request.key, request.value), now)) is None:
            self._outbox.send(sender, Response(request.number, "refused"))
        else:
            self._writes[index] = (sender, request)

    def _proposed_settings(self) -> dict[str, str]:
        """The settings after all writes in the log, committed or not."""
        settings = self._raft.state.settings
        for _, request in self._writes.values():
            settings = merge_settings(settings, {request.key: request.value})
        return settings

    def advance(self, applied: Sequence[tuple[Entry, ClusterState]], now: float) -> None:
        """Answer the writes that are applied and the heartbeats that are confirmed."""
        if applied:  # first, so that a node has its write when it gets the response
            self._publish_delta([entry for entry, _ in applied])
            self.plan_soon(now)
        if applied and len(self._raft.log.configuration.voters) % 2 == 0:
            self.plan_at = now  # half of a change of the voters; two tolerate no failure
        for entry, state in applied:
            self._planner.finished(entry.command)
            if entry.index in self._writes:
                sender, request = self._writes.pop(entry.index)
                is_set = state.settings.get(request.key, "") == request.value
                self._outbox.send(sender, Response(request.number, "done" if is_set else "full"))
        if not self._heartbeats or self._heartbeats[0].round > self.leadership.round:
            return
        confirmed = self.leadership.confirmed_round()
        while self._heartbeats and self._heartbeats[0].round <= confirmed:
            waiting = self._heartbeats.popleft()
            self._outbox.send(waiting.heartbeat.me.node, self._renew(waiting))

    def plan_soon(self, now: float) -> None:
        """Have `reconcile` run at the next tick, also in an idle cluster."""
        self.plan_at = min(self.plan_at, tick_within(now, self._timing.heartbeat_s))

    def reconcile(self, now: float) -> None:
        """Plan leases and voters, and probe the members that do not follow."""
        raft = self._raft
        planner = self._planner
        members = self._outbox.members
        self.plan_at = min(self.leadership.heartbeat_at, planner.next_expiry(raft.state, now))
        planner.forget_gone(members, now)
        for command in planner.lease_commands(raft.state, members, now):
            if raft.propose(command, now) is None:
                planner.finished(command)
        if raft.may_change_voters:
            self._change_voters(now)
        active = planner.active(members, now)
        missing = [node for node in self._outbox.others() if node not in active]
        if missing or not planner.is_settled:
            self.plan_soon(now)
        if missing and now >= self._probe_at:
            self._probe_at = now + self._timing.probe_s
            probe = LeaderProbe(raft.cluster_id, self._me)
            for node in self._rng.sample(missing, min(len(missing), _MAX_PROBES)):
                self._outbox.send(node, probe)

    def _change_voters(self, now: float) -> None:
        for learner in self._planner.find_failed_learners(self.leadership, now):
            self._outbox.log(
                f"node {learner.address} cannot vote yet: its heartbeats arrive, but it does not "
                "confirm the raft log; `eagle-node doctor` there checks its network"
            )
        step = self._planner.next_configuration(self.leadership, self._outbox.members, now)
        if not isinstance(step, Configuration):
            self._raft.transfer(step, now)
        elif step != self._raft.log.configuration:
            self._raft.propose(ChangeVoters(step), now)

    def publish(self, nodes: Iterable[NodeId]) -> None:
        """Send the current view to ``nodes`` and to this node."""
        view = self._view()
        for node in dict.fromkeys([*nodes, self._me.node]):
            self._outbox.send(node, view)

    def _publish_delta(self, entries: Sequence[Entry]) -> None:
        """Tell the followers what ``entries`` have changed.

        The cluster's settings are written in chunks. With whole views, the bytes for each follower
        would grow with the square of their size.
        """
        view = self._view()
        keys = (each.command.key for each in entries if isinstance(each.command, SetSetting))
        written = {key: view.state.settings.get(key, "") for key in keys}
        state = replace(view.state, settings=written)
        delta = ViewDelta(entries[0].index - 1, replace(view, state=state))
        followers = self._planner.followers
        self.publish(node for node, each in followers.items() if not each.heartbeat.accepts_delta)
        for node, follower in followers.items():
            if follower.heartbeat.accepts_delta:
                self._outbox.send(node, delta)

    def fail_requests(self) -> None:
        """Call it when this member stops leading."""
        for sender, request in self._writes.values():
            self._outbox.send(sender, Response(request.number, "unknown"))

    def _is_of_this_cluster(self, heartbeat: Heartbeat) -> bool:
        theirs = heartbeat.cluster_id
        return theirs is not None and theirs.cluster == self._raft.cluster_id.cluster

    def _view(self) -> ClusterView:
        raft = self._raft
        return ClusterView(
            raft.cluster_id, self._me, raft.term, raft.commit, raft.log.configuration, raft.state
        )

    def _renew(self, waiting: _Unanswered) -> HeartbeatReply:
        """The node's leases, and the view if it has an older one."""
        heartbeat = waiting.heartbeat
        sender = heartbeat.me.node
        follows = self._is_of_this_cluster(heartbeat)
        holds = follows and not heartbeat.leaving
        state = self._raft.state
        epochs = self._planner.renew_leases(state, sender, waiting.arrived_at) if holds else {}
        # This clock may be slow, and the holder deducts the drift from the rest only.
        age_s = waiting.round_age_s / (1 - self._timing.drift) ** 2
        return HeartbeatReply(
            session=heartbeat.session,
            sequence=heartbeat.sequence,
            epochs=epochs,
            lease_s=self._timing.lease_s - age_s,
            view=None if follows and heartbeat.version == self._raft.commit else self._view(),
        )
