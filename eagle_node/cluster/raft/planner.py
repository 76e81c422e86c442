"""The leader's decisions: the set of voters and the holder of each lease. No I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.lease_store import (
    VIP,
    VOTER,
    Candidate,
    best_spread,
    plan_leases,
    role_of,
    shared_domains,
)
from eagle_node.cluster.raft.log import Leadership
from eagle_node.cluster.raft.messages import (
    ClusterState,
    Command,
    Configuration,
    GrantLease,
    Heartbeat,
    LeaseRecord,
    MemberId,
    RevokeLease,
    Voter,
)
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.values import NodeId

Members = Mapping[NodeId, Candidate]
"""The live members, as gossip reports them."""
_MAX_VOTERS = 5
"""Five voters tolerate two failures. More would only slow down each write."""
_MAX_MISSED_HEARTBEATS = 2.5
"""A node that misses this many heartbeats gets no lease."""


def plan_voters(current: Collection[NodeId], members: Iterable[Candidate]) -> set[NodeId]:
    """The members that should vote: one, three or five. Current voters stay if they can."""
    able = {each.node_id: each for each in members if VOTER in each.able_roles}
    count = _voter_count(len(able))
    chosen = [able.pop(node) for node in current if node in able]
    while len(chosen) > count:
        chosen.remove(max(chosen, key=lambda each: (shared_domains(each, chosen), each.node_id)))
    while len(chosen) < count:
        chosen.append(able.pop(best_spread(able.values(), chosen, VOTER)))
    return {each.node_id for each in chosen}


def _voter_count(nodes: int) -> int:
    """An even number tolerates no more failures than the odd one below it."""
    return max((odd for odd in range(1, _MAX_VOTERS + 1, 2) if odd <= nodes), default=0)


class Follower(Struct):
    """A node that sends heartbeats to this leader."""

    heartbeat: Heartbeat
    seen_at: float
    since: float
    """When the first heartbeat of its current process arrived."""
    is_silent: bool = False
    """Whether it has stopped renewing a lease. It gets none until its next heartbeat."""


class Planner:
    """The leader's followers and leases in one term.

    ``contact_at`` is the latest time of an earlier leadership. At most one command per lease is
    pending. A granted lease is free only after ``lease_s`` without renewal, or when its holder has
    stopped. ``grace_for`` gives the seconds for which a node may be silent beyond the timeouts.
    """

    def __init__(
        self,
        timing: RaftTiming,
        contact_at: float,
        *,
        has_settings: bool = True,
        grace_for: Callable[[NodeId], float] = lambda _: 0.0,
    ) -> None:
        self._grace_for = grace_for
        self._has_settings = has_settings
        self.followers: dict[NodeId, Follower] = {}
        self._timing = timing
        self._inherited_until = contact_at + timing.lease_s
        """Until then, former leaders' leases may be valid."""
        self._expires_at: dict[str, float] = {}
        """When each lease that this leader has renewed expires, by this leader's clock."""
        self._granted_at: dict[str, float] = {}
        self._pending: set[str] = set()
        """Leases that are being granted or revoked."""
        self._moving: set[str] = set()
        """Leases that are moving away from a live holder. They are not renewed."""
        self._settled: tuple[ClusterState, list[Candidate]] | None = None
        """The inputs of the last plan, if it changed no lease."""
        self._failed_learners: set[MemberId] = set()
        self._learner_failed_at = -math.inf

    # Followers

    def record(self, heartbeat: Heartbeat, state: ClusterState, now: float) -> None:
        """Keep a follower's heartbeat.

        The leases of a leaving node expire now, if its session has been known for ``lease_s``.
        """
        node = heartbeat.me.node
        known = self.followers.get(node)
        since = known.since if known and known.heartbeat.session == heartbeat.session else now
        self.followers[node] = Follower(heartbeat, now, since)
        if heartbeat.leaving and now - since >= self._timing.lease_s:
            self._expires_at |= {each.name: now for each in state.leases if each.holder == node}

    def forget_gone(self, members: Members, now: float) -> None:
        """Forget the followers whose heartbeats stopped long ago."""
        since = now - max(self._timing.dead_voter_timeout_s, self._timeout_s(len(members)))
        self.followers = {n: f for n, f in self.followers.items() if self._is_heard(n, since)}

    def active(self, members: Members, now: float) -> dict[NodeId, Follower]:
        """The followers that have sent a heartbeat recently and are not stopping."""
        since = now - self._timeout_s(len(members))
        followers = self.followers.items()
        return {n: f for n, f in followers if self._is_heard(n, since) and not f.heartbeat.leaving}

    def _is_heard(self, node: NodeId, since: float) -> bool:
        seen_at = self.followers[node].seen_at
        return seen_at > since or seen_at + self._grace_for(node) > since

    def _timeout_s(self, members: int) -> float:
        return _MAX_MISSED_HEARTBEATS * self._timing.idle_interval_s(members)

    # Leases

    def renew_leases(self, state: ClusterState, node: NodeId, since: float) -> dict[str, int]:
        """Renew the leases of a node whose heartbeat arrived at ``since``; returns their epochs."""
        blocked = self._pending | self._moving
        held = {e.name: e.epoch for e in state.leases if e.holder == node and e.name not in blocked}
        self._expires_at |= dict.fromkeys(held, since + self._timing.lease_s)
        return held

    def lease_commands(self, state: ClusterState, members: Members, now: float) -> list[Command]:
        """Grants and revocations that are due. Call `finished` for each of them."""
        for record in state.leases:
            if record.holder in self.followers and now >= self._holder_silent_at(record):
                self.followers[record.holder].is_silent = True
        eligible = list(self._eligible(state, members, now))
        if (state, eligible) == self._settled:
            return []
        changes = plan_leases(
            state if self._has_settings else replace(state, settings={}),
            eligible,
            cluster_size=len(members),
        )
        self._settled = None if changes else (state, eligible)
        nodes = {each.node_id for each in eligible}
        self._moving = {lease for lease in changes if state.lease(lease).holder in nodes}
        commands: list[Command] = []
        for lease, holder in changes.items():
            record = state.lease(lease)
            # Another cluster may have been created at the same time. So the virtual IP waits even
            # for its first holder, until both can have merged.
            is_unused = record.holder is None and lease != VIP
            if lease in self._pending or not (is_unused or now >= self._free_at(lease)):
                continue
            if record.holder not in self.followers and now < self._holder_silent_at(record):
                continue  # It may not have found this leader yet.
            self._pending.add(lease)
            if holder is None:
                commands.append(RevokeLease(lease, record.epoch))
            else:
                self._granted_at[lease] = now
                commands.append(GrantLease(lease, holder, record.epoch))
        return commands

    @property
    def is_settled(self) -> bool:
        """Whether the last plan has found all leases where they belong."""
        return self._settled is not None

    def is_news(self, heartbeat: Heartbeat) -> bool:
        """Whether a heartbeat that is not yet recorded may change the plan."""
        known = self.followers.get(heartbeat.me.node)
        if known is None or known.is_silent or heartbeat.leaving:
            return True
        return known.heartbeat.session != heartbeat.session

    def finished(self, command: Command) -> None:
        """Record that a command was applied or rejected. Its lease may be planned again."""
        if isinstance(command, GrantLease | RevokeLease):
            self._pending.discard(command.lease)
            self._moving.discard(command.lease)

    def next_expiry(self, state: ClusterState, now: float) -> float:
        """When the next lease can move if its holder stays silent; infinity if none can."""
        times = (max(self._free_at(e.name), self._holder_silent_at(e)) for e in state.leases)
        return min((at for at in times if at > now), default=math.inf)

    def _free_at(self, lease: str) -> float:
        """From then on no node can hold the lease."""
        return max(self._inherited_until, self._expires_at.get(lease, 0.0))

    def _holder_silent_at(self, record: LeaseRecord) -> float:
        """When a holder counts as silent. Its heartbeats are frequent in a cluster of any size."""
        if record.holder is None:
            return -math.inf
        grace_s = self._grace_for(record.holder)
        if record.holder not in self.followers:
            return self._inherited_until + grace_s
        since = max(self.followers[record.holder].seen_at, self._granted_at.get(record.name, 0.0))
        return since + self._timeout_s(members=1) + grace_s

    def _eligible(self, state: ClusterState, members: Members, now: float) -> Iterator[Candidate]:
        """The active followers that may hold leases.

        A holder that gossip has lost keeps its leases while it sends heartbeats, but gets no
        others.
        """
        for node, follower in self.active(members, now).items():
            if follower.is_silent:
                continue
            if node in members:
                yield members[node]
            elif held := frozenset(role_of(e.name) for e in state.leases if e.holder == node):
                yield Candidate(node, follower.heartbeat.me.address, able_roles=held)

    # Voters

    def next_configuration(
        self, leadership: Leadership, members: Members, now: float
    ) -> Configuration | set[MemberId]:
        """The configuration after one step towards the planned voters (thesis, 4.1).

        A set asks for a leadership transfer to one of its members, so that this leader can be
        removed. Failed voters go before live ones: on the way from three voters to one, the quorum
        needs both of two.
        """
        current = leadership.log.configuration
        voters = current.voters
        learners = current.learners
        excluded = current.voting | self._failed_learners
        able = {
            node: members[node]
            for node, follower in self.active(members, now).items()
            if node in members and follower.heartbeat.me.member not in excluded
        }
        kept = self._kept_voters(leadership, members, able.values(), now)
        able |= {node: members.get(node) or Candidate(node, kept[node].address) for node in kept}
        target = plan_voters(kept, able.values())
        missing = target - kept.keys()
        latest = {each.heartbeat.me.member: each.heartbeat.me for each in self.followers.values()}

        useful = tuple(each for each in learners if each.node in missing and each.member in latest)
        if useful != learners:
            return Configuration(voters, useful)
        if new := sorted(missing - {each.node for each in learners}):
            added = (self.followers[node].heartbeat.me for node in new)
            return Configuration(voters, (*learners, *added))
        if (promoted := self._next_voter(leadership, now)) is not None:
            others = tuple(each for each in learners if each != promoted)
            return Configuration((*voters, promoted), others)
        readdressed = Configuration(
            tuple(latest.get(each.member, each) for each in voters),
            tuple(latest[each.member] for each in learners),
        )
        if readdressed != current or missing or not target:
            return readdressed
        staying = {kept[node].member for node in target}
        for voter in sorted(voters, key=lambda each: each in kept.values()):
            if voter.member not in staying and voter.member != leadership.me:
                return Configuration(tuple(each for each in voters if each != voter), learners)
        return current if staying == current.voting else staying

    def find_failed_learners(self, leadership: Leadership, now: float) -> list[Voter]:
        """The learners whose heartbeats go on, but that do not catch up (thesis, 4.2.1).

        Heartbeats pass an MTU black hole, and the log does not. `next_configuration` leaves these
        nodes out until no other has failed for a while, so every spare node is tried first.
        """
        if now - self._learner_failed_at > self._timing.dead_voter_timeout_s:
            self._failed_learners.clear()
        failed = []
        for learner in leadership.log.configuration.learners:
            if (follower := self.followers.get(learner.node)) is None:
                continue
            behind_s = follower.seen_at - leadership.progress[learner.member].up_to_date_at
            if behind_s > self._timeout_s(members=1) + self._grace_for(learner.node):
                self._failed_learners &= {f.heartbeat.me.member for f in self.followers.values()}
                self._failed_learners.add(learner.member)
                self._learner_failed_at = now
                failed.append(learner)
        return failed

    def _next_voter(self, leadership: Leadership, now: float) -> Voter | None:
        """The learner that may vote now.

        An odd number of voters waits until all learners are ready, because its quorum grows. An
        even number takes any that has got entries, because its quorum stays the same.
        """
        configuration = leadership.log.configuration
        learners = configuration.learners
        if len(configuration.voters) % 2 == 0:
            return next((each for each in learners if leadership.progress[each.member].match), None)
        are_ready = all(self._is_ready(leadership, each.member, now) for each in learners)
        return learners[0] if learners and are_ready else None

    def _is_ready(self, leadership: Leadership, learner: MemberId, now: float) -> bool:
        """Whether a learner answers, and has the whole log."""
        silent_s = now - leadership.progress[learner].heard_at
        return silent_s < self._timing.election_min_s and leadership.is_up_to_date(learner)

    def _kept_voters(
        self, leadership: Leadership, members: Members, followers: Iterable[Candidate], now: float
    ) -> dict[NodeId, Voter]:
        """The voters that still have their log and have not been silent for too long.

        A voter that gossip reports dead is replaced at once if there is a spare node, because
        further failures could cost the quorum. That node votes before the dead one is removed, so
        voters beyond the planned number are spare too.
        """
        voters = leadership.log.configuration.voters
        voting = {each.node for each in voters}
        spare = sum(each.node_id not in voting and VOTER in each.able_roles for each in followers)
        spare += len(voters) - _voter_count(len(voters))
        kept = {}
        for voter in voters:
            if voter.member != leadership.me:
                silent_s = now - leadership.progress[voter.member].heard_at
                if spare and voter.node not in members and silent_s >= self._timing.election_min_s:
                    spare -= 1
                    continue
                follower = self.followers.get(voter.node)
                has_lost_log = follower is not None and follower.heartbeat.me.member != voter.member
                timeout_s = self._timing.dead_voter_timeout_s + self._grace_for(voter.node)
                if has_lost_log or silent_s >= timeout_s:
                    continue
            kept[voter.node] = voter
        return kept
