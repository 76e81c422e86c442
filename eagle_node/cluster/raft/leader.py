"""The leader's decisions: the set of voters and the holder of each lease. No I/O."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.lease_store import (
    VIP,
    Candidate,
    RoleCounts,
    best_spread,
    plan_leases,
    role_of,
    worst_spread,
)
from eagle_node.cluster.raft.log import Followers, Log
from eagle_node.cluster.raft.messages import (
    ChangeVoters,
    ClusterState,
    Command,
    Configuration,
    GrantLease,
    Heartbeat,
    LeaseEpoch,
    LeaseRecord,
    MemberId,
    RevokeLease,
    Voter,
    node_of,
)
from eagle_node.cluster.raft.timing import RaftTiming, idle_heartbeat_s
from eagle_node.common.values import NodeId

MAX_VOTERS = 5
"""Five voters tolerate two failures. More would only slow down each write."""


def plan_voters(current: Collection[NodeId], members: Iterable[Candidate]) -> frozenset[NodeId]:
    """The members that should vote: an odd number of at most `MAX_VOTERS`.

    An even number tolerates no more failures than the odd one below it. ``members`` are the live
    ones. Current voters stay unless there are too many.
    """
    able = {each.node_id: each for each in members if "voter" not in each.excluded_roles}
    count = min(MAX_VOTERS, len(able))
    count -= (count + 1) % 2
    kept = sorted(node for node in current if node in able)
    chosen = [able[node] for node in kept]
    while len(chosen) > max(count, 0):
        chosen.remove(worst_spread(chosen))
    rest = [each for node, each in sorted(able.items()) if node not in kept]
    while len(chosen) < count:
        best = best_spread(rest, chosen)
        chosen.append(best)
        rest.remove(best)
    return frozenset(each.node_id for each in chosen)


_MAX_MISSED_HEARTBEATS = 2.5
"""A node that misses this many heartbeats gets no lease."""


class Follower(Struct, kw_only=True):
    """A node that follows this leader."""

    voter: Voter
    session: int
    since: float
    """When the first heartbeat of its current process arrived."""
    seen_at: float
    leaving: bool = False
    is_silent: bool = False
    """Whether it has stopped renewing a lease."""


class Leader:
    """The leader's state for one term. ``contact_at`` is the latest time of an earlier leadership.

    Invariants: at most one command per lease is pending. A granted lease is free only after
    ``lease_s`` without renewal, or when its holder has stopped.
    """

    def __init__(self, *, timing: RaftTiming, contact_at: float, wanted: RoleCounts) -> None:
        self.followers: dict[NodeId, Follower] = {}
        self._timing = timing
        self._wanted = wanted
        self._inherited_until = contact_at + timing.lease_s
        """Until then, former leaders' leases may be valid."""
        self._free_at: dict[str, float] = {}
        """When each lease that this leader has renewed expires, by this leader's clock."""
        self._granted_at: dict[str, float] = {}
        self._pending: set[str] = set()
        """Leases that are being granted or revoked."""
        self._nothing_to_do: tuple[ClusterState, list[Candidate]] | None = None
        """The inputs of the last plan, if it changed no lease."""
        self._leaving: set[str] = set()
        """Leases that are moving away from a live holder. They are not renewed."""

    def heartbeat(self, heartbeat: Heartbeat, state: ClusterState, now: float) -> None:
        """Record a heartbeat."""
        node = node_of(heartbeat.me.member)
        known = self.followers.get(node)
        since = known.since if known and known.session == heartbeat.session else now
        self.followers[node] = Follower(
            voter=heartbeat.me,
            session=heartbeat.session,
            since=since,
            seen_at=now,
            leaving=heartbeat.leaving,
        )
        if heartbeat.leaving and now - since >= self._timing.lease_s:
            for record in state.leases:
                if record.holder == node:
                    self._free_at[record.name] = now

    def renew_leases(self, state: ClusterState, node: NodeId, now: float) -> tuple[LeaseEpoch, ...]:
        """Renew the leases of a node and return them."""
        held = [
            record
            for record in state.leases
            if record.holder == node and record.name not in self._pending | self._leaving
        ]
        self._free_at.update((record.name, now + self._timing.lease_s) for record in held)
        return tuple(LeaseEpoch(lease=record.name, epoch=record.epoch) for record in held)

    def ended(self, command: Command) -> None:
        """Record that a command was applied or rejected. Its lease may be planned again."""
        if isinstance(command, GrantLease | RevokeLease):
            self._pending.discard(command.lease)
            self._leaving.discard(command.lease)

    def commands(
        self, state: ClusterState, members: Mapping[NodeId, Candidate], now: float
    ) -> list[Command]:
        """Grants and revocations that are due."""
        for record in state.leases:
            # A silent holder gets no lease until its next heartbeat.
            if record.holder in self.followers and now >= self._holder_lost_at(record):
                self.followers[record.holder].is_silent = True
        eligible = list(self._eligible(state, members, now))
        if (state, eligible) == self._nothing_to_do:
            return []
        changes = plan_leases(state.leases, eligible, self._wanted.with_settings(state))
        self._nothing_to_do = None if changes else (state, eligible)
        nodes = {each.node_id for each in eligible}
        self._leaving.clear()
        due: list[Command] = []
        for lease, holder in changes.items():
            record = state.lease(lease)
            if record.holder in nodes:
                self._leaving.add(lease)
            if lease in self._pending or not self._is_free(record, now):
                continue
            self._pending.add(lease)
            if holder is None:
                due.append(RevokeLease(lease=lease, expected=record.epoch))
            else:
                self._granted_at[lease] = now
                due.append(GrantLease(lease=lease, holder=holder, expected=record.epoch))
        return due

    def reconfigure(
        self,
        log: Log,
        leadership: Followers,
        members: Mapping[NodeId, Candidate],
        now: float,
    ) -> ChangeVoters | MemberId | None:
        """The next step towards the planned voters; None if there is none now.

        A `MemberId` asks for a leadership transfer, so that this leader can be removed.
        Configurations change one step at a time (Raft, section 6; thesis, 4.1).
        """
        configuration = log.configuration
        reporting = self._reporting(len(members), now)
        followers_alive = {n: members[n] for n in reporting if n in members and members[n].alive}
        kept = self._kept_voters(configuration, leadership, members, followers_alive, now)
        able = [each for node, each in followers_alive.items() if node not in kept]
        able += [
            members.get(node) or Candidate(node_id=node, address=voter.address)
            for node, voter in kept.items()
        ]
        target = plan_voters(kept, able)
        step = self._addition(configuration, leadership, log, target - kept.keys(), now)
        if step is not None:
            return step
        known = {each.voter.member: each.voter for each in self.followers.values()}
        moved = Configuration(
            voters=tuple(known.get(each.member, each) for each in configuration.voters),
            learners=tuple(known.get(each.member, each) for each in configuration.learners),
        )
        if moved != configuration:
            return ChangeVoters(configuration=moved)
        if target - kept.keys() or not target:
            return None
        staying = {kept[node].member for node in target}
        surplus = [each for each in configuration.voters if each.member not in staying]
        for voter in surplus:
            if voter.member != leadership.me:
                rest = tuple(each for each in configuration.voters if each != voter)
                return ChangeVoters(configuration=replace(configuration, voters=rest))
        if surplus:
            return min(staying, key=lambda each: (-leadership.progress[each].match, each))
        return None

    def forget_gone(self, members: int, now: float) -> None:
        """Forget the followers whose heartbeats stopped long ago."""
        timeout_s = max(self._timing.dead_voter_timeout_s, self._heartbeat_timeout_s(members))
        for node, each in list(self.followers.items()):
            if each.seen_at < now - timeout_s:
                del self.followers[node]

    def not_following(self, members: Iterable[Candidate], now: float) -> list[Candidate]:
        """Members that are alive and do not follow."""
        members = list(members)
        reporting = self._reporting(len(members), now)
        return [each for each in members if each.alive and each.node_id not in reporting]

    def next_expiry(self, state: ClusterState, now: float) -> float:
        """When the next lease can move if its holder stays silent; infinity if none can."""
        times = (
            max(self._inherited_until, self._free_at.get(e.name, 0.0), self._holder_lost_at(e))
            for e in state.leases
        )
        return min((at for at in times if at > now), default=math.inf)

    def _holder_lost_at(self, record: LeaseRecord) -> float:
        """When a holder counts as silent. Its heartbeats are frequent in a cluster of any size."""
        if record.holder is None or (holder := self.followers.get(record.holder)) is None:
            return 0.0
        since = max(holder.seen_at, self._granted_at.get(record.name, 0.0))
        return since + self._heartbeat_timeout_s(members=1)

    def _heartbeat_timeout_s(self, members: int) -> float:
        return _MAX_MISSED_HEARTBEATS * idle_heartbeat_s(self._timing, members)

    def _reporting(self, members: int, now: float) -> dict[NodeId, Follower]:
        """The followers that have sent a heartbeat recently and are not stopping."""
        since = now - self._heartbeat_timeout_s(members)
        return {n: f for n, f in self.followers.items() if f.seen_at > since and not f.leaving}

    def _eligible(
        self, state: ClusterState, members: Mapping[NodeId, Candidate], now: float
    ) -> Iterable[Candidate]:
        """The members that may hold leases: those that are neither dead nor stopping.

        A holder that gossip has lost keeps its leases while it sends heartbeats, but gets no
        others.
        """
        holders = {record.holder for record in state.leases}
        for node, follower in self._reporting(len(members), now).items():
            if follower.is_silent:
                continue
            each = members.get(node)
            if each is None:
                if node not in holders:
                    continue
                held = {role_of(record.name) for record in state.leases if record.holder == node}
                address = follower.voter.address
                each = Candidate(node_id=node, address=address, able_roles=frozenset(held))
            if each.alive or node in holders:
                yield each

    def _is_free(self, record: LeaseRecord, now: float) -> bool:
        """Whether no node can still hold the lease.

        Another cluster may have been created at the same time. The virtual IP waits until both can
        have merged.
        """
        if record.holder is None and record.name != VIP:
            return True
        return now >= max(self._inherited_until, self._free_at.get(record.name, 0.0))

    def _kept_voters(
        self,
        configuration: Configuration,
        leadership: Followers,
        members: Mapping[NodeId, Candidate],
        followers_alive: Mapping[NodeId, Candidate],
        now: float,
    ) -> dict[NodeId, Voter]:
        """The voters to keep: they still have their log and have not been silent for too long.

        A voter that gossip reports dead is replaced at once if there is a spare node, because
        further failures could cost the quorum.
        """
        voting = {node_of(each.member) for each in configuration.voters}
        spare = sum(
            node not in voting and "voter" not in c.excluded_roles
            for node, c in followers_alive.items()
        )
        kept = {}
        for voter in configuration.voters:
            node = node_of(voter.member)
            if voter.member == leadership.me:
                kept[node] = voter
                continue
            silent_s = now - leadership.progress[voter.member].heard_at
            known, follower = members.get(node), self.followers.get(node)
            is_dead = (known is None or not known.alive) and (
                silent_s >= self._timing.election_min_s
            )
            if is_dead and spare:
                spare -= 1
                continue
            has_log = follower is None or follower.voter.member == voter.member
            if has_log and silent_s < self._timing.dead_voter_timeout_s:
                kept[node] = voter
        return kept

    def _addition(
        self,
        configuration: Configuration,
        leadership: Followers,
        log: Log,
        wanted: frozenset[NodeId],
        now: float,
    ) -> ChangeVoters | None:
        learners = configuration.learners
        following = {each.voter.member for each in self.followers.values()}
        rest = tuple(e for e in learners if node_of(e.member) in wanted and e.member in following)
        if rest != learners:
            return ChangeVoters(configuration=replace(configuration, learners=rest))
        for learner in learners:
            progress = leadership.progress[learner.member]
            recent = now - progress.heard_at < self._timing.election_min_s
            if recent and progress.match == log.last_index:
                return ChangeVoters(
                    configuration=Configuration(
                        voters=(*configuration.voters, learner),
                        learners=tuple(each for each in learners if each != learner),
                    )
                )
        known = [self.followers[node].voter for node in sorted(wanted) if node in self.followers]
        if not known or learners:
            return None
        return ChangeVoters(configuration=replace(configuration, learners=(known[0],)))
