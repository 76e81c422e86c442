"""One member of a raft cluster (Ongaro and Ousterhout, 2014; "thesis": Ongaro, 2014). No I/O.

The caller passes events in, then gets the resulting work from `ready`.

Beyond the paper: pre-vote and no votes while a leader is heard (thesis, 9.6 and 4.2.3), a leader
without a majority resigns (6.2), learners (4.2.1), leadership transfer (3.10), read index (6.4),
conflict hints (5.3, end).
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from random import Random

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.raft.log import Leadership, Log, applied, is_consecutive
from eagle_node.cluster.raft.messages import (
    Append,
    AppendReply,
    ChangeVoters,
    ClusterId,
    ClusterState,
    Command,
    Entry,
    InstallSnapshot,
    MemberId,
    Noop,
    PersistentState,
    RaftMessage,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.ticks import tick_within

_STALLED_TICKS = 4
"""A gap of this many ticks means that this process stalled, not that others are silent."""
_AFTER_LOSS_S = 0.3
"""When the leader's connection closes, voters start an election at random within this time."""
_VOTE_SHARE = 0.5
"""A candidate waits for votes for this share of the grace. Each retry costs a term."""
_MAX_AHEAD = 1 << 32
"""Terms or entries that a member may have missed: one a second for a hundred years."""


class Ready(Struct, frozen=True):
    """The work that the caller must do, in the order of the fields."""

    persist: PersistentState | None
    messages: Sequence[tuple[MemberId, RaftMessage]]
    """Messages to other members. They may get lost."""
    applied: Sequence[tuple[Entry, ClusterState]]
    """Committed entries, each once and in order, and the state after each."""


class RaftRole(enum.Enum):
    """The state of a member (Raft, figure 4)."""

    FOLLOWER = enum.auto()
    PRE_CANDIDATE = enum.auto()
    CANDIDATE = enum.auto()
    LEADER = enum.auto()


class Raft:
    """Elections and log replication.

    ``term`` and ``commit`` only grow. State is durable before a message reports it.
    """

    def __init__(
        self, stored: PersistentState, timing: RaftTiming, rng: Random, now: float
    ) -> None:
        self.me = stored.member
        self.term = stored.term
        self.vote = stored.vote
        self.log = Log(stored.snapshot, stored.entries)
        self.commit = stored.snapshot.index
        self.state = stored.snapshot.state
        self.role = RaftRole.FOLLOWER
        self.leader: MemberId | None = None
        self.leadership: Leadership | None = None
        self.contact_at = now
        """The last contact with a leader. After a restart it is unknown, so it is the start."""
        self._broadcast_at = (now, now)
        """When this member last sent or got a broadcast, and the latest time of the next one."""
        self._stored = stored
        self._timing = timing
        self._rng = rng
        self._no_votes_until = now
        """Until then this member grants no vote, because it has heard from a leader."""
        self._ran_at = now
        """The time of the last event. An idle broadcast adds the extra pause that it announces."""
        self._grace_s = 0.0
        self._reset_election_timer(now)
        if self.log.configuration.voting == {self.me}:
            self._election_at = now
        self._votes: set[MemberId] = set()
        self._voters_contact_at = now
        self._messages: list[tuple[MemberId, RaftMessage]] = []
        self._applied: list[tuple[Entry, ClusterState]] = []

    @property
    def cluster_id(self) -> ClusterId:
        """The cluster, with the rank that it has reached."""
        assert self._stored.cluster_id is not None
        return replace(self._stored.cluster_id, rank=self.commit.bit_length())

    def is_voter(self, member: MemberId) -> bool:
        """Whether ``member`` votes in the log's latest configuration, committed or not."""
        return member in self.log.configuration.voting

    def ready(self, now: float) -> Ready:
        """Return the pending work.

        If ``persist`` fails, the caller drops the rest and restores the member from disk.
        """
        log = self.log
        if self.leadership is not None and self.commit < log.last_index:
            self._commit_to(self.leadership.committed())
            if not self.is_voter(self.me) and self.commit >= log.configured_at:
                self._become_follower(self.term, None, now)  # its own removal is committed
        if self.commit - log.snapshot.index > self._timing.compact_after:
            log.compact(self.commit, self.state)
        before = self._stored
        self._stored = replace(
            before, term=self.term, vote=self.vote, snapshot=log.snapshot, entries=log.entries
        )
        persist = self._stored if self._stored != before else None
        ready = Ready(persist, self._messages, self._applied)
        self._messages = []
        self._applied = []
        return ready

    def check(self) -> None:
        """Assert the invariants."""
        log = self.log
        assert is_consecutive(log.snapshot.index, log.snapshot.term, log.entries)
        assert log.snapshot.index <= self.commit <= log.last_index
        assert log.last_term <= self.term
        assert (self.leadership is not None) == (self.role is RaftRole.LEADER)
        assert not self._messages
        if self.leadership is not None:
            self.leadership.check()
            assert self.leader == self.me

    # Time

    @property
    def due(self) -> float:
        """When `tick` is needed, unless a message arrives first."""
        if self.leadership is not None:
            return self.leadership.heartbeat_at
        overdue_at = self._ran_at + self._timing.heartbeat_s + self._timing.tick_s
        if self._campaign_at < overdue_at and self.is_voter(self.me):
            return self._campaign_at
        return overdue_at

    @property
    def _campaign_at(self) -> float:
        return self._election_at + self._leader_grace_s

    @property
    def _leader_grace_s(self) -> float:
        return self._grace_s if self.leader is not None else 0.0

    def set_grace(self, grace_s: float) -> None:
        """Wait so much longer for the leader or, as the leader, for a quorum."""
        self._grace_s = grace_s

    def detect_stall(self, now: float) -> None:
        """Call it before each event. After a stall the other members get time to be heard."""
        if now - self._ran_at > _STALLED_TICKS * self._timing.tick_s:
            grace_until = now + 2 * self._timing.heartbeat_s
            self._election_at = max(self._election_at, grace_until)
            if self.leadership is not None:
                self.leadership.quorum_timer_start = grace_until - self._timing.election_max_s
        self._ran_at = max(self._ran_at, now)

    def next_wake_up(self, now: float) -> float:
        """The latest time of the next broadcast, if one has caused this event; else ``now``."""
        last_at, next_at = self._broadcast_at
        return next_at if last_at == now else now

    def _note_broadcast(self, now: float, *, is_idle: bool) -> None:
        """After an idle broadcast, all timeouts start so much later as its pause is longer."""
        timing = self._timing
        extra_s = timing.idle_broadcast_s - timing.heartbeat_s if is_idle else 0.0
        self._broadcast_at = now, now + timing.heartbeat_s + extra_s
        self._ran_at = now + extra_s
        if self.leadership is None:
            latest_s = timing.election_max_s + extra_s / 2  # so that no lease expires meanwhile
            self._election_at = now + self._rng.uniform(timing.election_min_s + extra_s, latest_s)
            self._no_votes_until = now + extra_s + timing.election_min_s

    def tick(self, now: float) -> None:
        """Start an election, resign or send heartbeats, if it is time."""
        leadership = self.leadership
        if leadership is None:
            if now >= self._campaign_at and self.is_voter(self.me):
                self._campaign(now, pre=True)
        elif now - leadership.majority_heard_at(now) > self._timing.election_max_s + self._grace_s:
            self._become_follower(self.term, None, now)
        else:
            if now >= leadership.transfer_until:
                leadership.successor = None
            if now >= leadership.heartbeat_at:
                self._broadcast(leadership, now)

    def leader_disconnected(self, now: float) -> None:
        """The leader has closed its last connection with this follower: it is probably dead."""
        self.leader = None
        self._no_votes_until = now
        self._election_at = min(self._election_at, now + self._rng.uniform(0, _AFTER_LOSS_S))

    def _reset_election_timer(self, now: float) -> None:
        timing = self._timing
        self._election_at = now + self._rng.uniform(timing.election_min_s, timing.election_max_s)

    # Messages

    def receive(self, sender: MemberId, message: RaftMessage, now: float) -> None:
        """Handle a message from another member."""
        if not self._is_valid(message):
            return
        match message:
            case RequestVote():
                granted = self._grants_vote(sender, message, now)
                # A granted pre-vote carries the requested term.
                term = message.term if granted else self.term
                silence_s = max(0.0, now - self.contact_at)
                self._messages.append((sender, VoteReply(term, granted, message.pre, silence_s)))
            case VoteReply():
                self._handle_vote_reply(sender, message, now)
            case AppendReply():
                self._handle_append_reply(sender, message, now)
            case _ if message.term == self.term and self.role is RaftRole.LEADER:
                pass  # only a leader sends the other messages, and a term has one leader
            case TimeoutNow():
                if message.term == self.term and self.is_voter(self.me):
                    self._campaign(now, pre=False, transfer=True)
            case _:
                reply = self._follow(sender, message, now)
                self._messages.append((sender, replace(reply, accepts_idle=True)))

    def _is_valid(self, message: RaftMessage) -> bool:
        """Whether a correct member can have sent the message.

        Terms and indices must stay far below the largest integer, and entries must be consecutive.
        """
        if message.term > self.term + _MAX_AHEAD:
            return False
        match message:
            case Append(term, prev_index, prev_term, entries):
                last_term = entries[-1].term if entries else prev_term
                return last_term <= term and is_consecutive(prev_index, prev_term, entries)
            case InstallSnapshot(term, snapshot):
                is_near = snapshot.index <= self.log.last_index + _MAX_AHEAD
                return is_near and snapshot.term <= term and bool(snapshot.configuration.voters)
        return True

    # Elections

    def _campaign(self, now: float, *, pre: bool, transfer: bool = False) -> None:
        """Start a pre-vote or an election (5.2)."""
        self.leader = None
        self._votes = {self.me}
        self._voters_contact_at = self.contact_at
        # There is no leader, so the retry after a split vote can come sooner.
        retry_s = self._timing.election_min_s + (0.0 if pre else self._grace_s * _VOTE_SHARE)
        self._election_at = now + retry_s * self._rng.uniform(0.6, 1.0)
        self.role = RaftRole.PRE_CANDIDATE if pre else RaftRole.CANDIDATE
        log = self.log
        request = RequestVote(self.term + 1, log.last_index, log.last_term, pre, transfer)
        if not pre:
            self.term = request.term
            self.vote = self.me
        self._messages += [(each, request) for each in sorted(log.configuration.voting - {self.me})]
        self._count_votes(now)

    def _count_votes(self, now: float) -> None:
        configuration = self.log.configuration
        if len(self._votes & configuration.voting) <= len(configuration.voters) // 2:
            return
        if self.role is RaftRole.PRE_CANDIDATE:
            self._campaign(now, pre=False)
        elif self.role is RaftRole.CANDIDATE:
            self.role = RaftRole.LEADER
            self.leader = self.me
            self.leadership = Leadership(self.me, self.term, self.log, self._voters_contact_at, now)
            self.leadership.append(Noop(), now)
            self._broadcast(self.leadership, now)

    def _become_follower(self, term: int, leader: MemberId | None, now: float) -> None:
        if self.leadership is not None:
            self.leadership = None
            self.contact_at = now
        if term > self.term:
            self.term = term
            self.vote = None
        self.role = RaftRole.FOLLOWER
        self.leader = leader
        self._reset_election_timer(now)

    def _grants_vote(self, sender: MemberId, request: RequestVote, now: float) -> bool:
        """Decide on a vote, and record it unless it is a pre-vote."""
        no_votes_until = self._no_votes_until + self._leader_grace_s
        has_leader = self.role is RaftRole.LEADER or now < no_votes_until
        is_transfer = request.transfer and self.is_voter(sender)
        if request.term < self.term or (has_leader and not is_transfer):
            return False
        log = self.log
        is_up_to_date = (request.last_term, request.last_index) >= (log.last_term, log.last_index)
        if request.pre:
            return is_up_to_date and request.term > self.term
        if request.term > self.term:
            self._become_follower(request.term, None, now)
        if not is_up_to_date or self.vote not in (None, sender) or self.role is RaftRole.LEADER:
            return False
        self.vote = sender
        self._reset_election_timer(now)
        return True

    def _handle_vote_reply(self, sender: MemberId, reply: VoteReply, now: float) -> None:
        if not self.is_voter(sender):
            return
        pre = self.role is RaftRole.PRE_CANDIDATE
        requested_term = self.term + 1 if pre else self.term
        if reply.granted and reply.pre == pre and reply.term == requested_term:
            self._votes.add(sender)
            heard_at = now - reply.silence_s * (1 - self._timing.drift)
            self._voters_contact_at = max(self._voters_contact_at, heard_at)
            self._count_votes(now)
        elif reply.term > self.term and not reply.granted:
            self._become_follower(reply.term, None, now)

    # Following

    def _follow(
        self, sender: MemberId, message: Append | InstallSnapshot, now: float
    ) -> AppendReply:
        """Store what a leader sends, unless its term is over."""
        if message.term < self.term:
            return AppendReply(self.term, message.round, success=False, index=0)
        self._become_follower(message.term, sender, now)
        self.contact_at = now
        self._note_broadcast(now, is_idle=isinstance(message, Append) and message.is_idle)
        if isinstance(message, Append):
            return self._append_entries(message)
        snapshot = message.snapshot
        if snapshot.index > self.commit:
            self.log.install(snapshot)
            self.commit = snapshot.index
            self.state = snapshot.state
        return AppendReply(self.term, message.round, success=True, index=snapshot.index)

    def _append_entries(self, message: Append) -> AppendReply:
        log = self.log
        entries = message.entries
        previous = message.prev_index
        previous_term = message.prev_term
        if previous < log.snapshot.index:
            entries = entries[log.snapshot.index - previous :]
            previous, previous_term = log.snapshot.index, log.snapshot.term
        found = log.term_at(previous)
        if found is None:
            return AppendReply(self.term, message.round, success=False, index=log.last_index + 1)
        if found != previous_term:
            first = max(log.indices_of_term(found)[0], log.snapshot.index + 1)
            return AppendReply(self.term, message.round, False, first, conflict_term=found)
        for position, entry in enumerate(entries):
            if log.term_at(entry.index) != entry.term:
                assert entry.index > self.commit, "a committed entry would be lost"
                log.write(entries[position:])
                break
        match = previous + len(entries)
        self._commit_to(min(message.commit, match))
        return AppendReply(self.term, message.round, success=True, index=match)

    def _commit_to(self, index: int) -> None:
        if index > self.commit:
            for entry in self.log.after(self.commit)[: index - self.commit]:
                self.commit = entry.index
                self.state = applied(self.state, entry.command)
                self._applied.append((entry, self.state))

    # Leading

    @property
    def may_change_voters(self) -> bool:
        """Whether the last change and an entry of this term are committed, and no transfer runs.

        Thesis, 4.1; the term's entry: the erratum of 2015.
        """
        if self.leadership is None or self.leadership.successor is not None:
            return False
        return max(self.log.configured_at, self.leadership.start) <= self.commit

    def propose(self, command: Command, now: float) -> int | None:
        """Append a command; returns its index, or None if it is rejected.

        A later `ready` reports the commit, unless this member loses leadership first.
        """
        leadership = self.leadership
        if leadership is None or leadership.successor is not None:
            return None
        if isinstance(command, ChangeVoters):
            voting = command.configuration.voting
            is_one_step = len(voting ^ self.log.configuration.voting) <= 1
            if not (voting and is_one_step and self.may_change_voters):
                return None
        index = leadership.append(command, now)
        # A follower with unconfirmed entries gets it after its reply, or it would get them twice.
        current = (member for member, each in leadership.progress.items() if each.next == index)
        self._replicate(leadership, current)
        return index

    def transfer(self, candidates: Iterable[MemberId], now: float) -> None:
        """Transfer leadership to the voter among ``candidates`` with the longest matching log."""
        leadership = self.leadership
        if leadership is None:
            return
        voters = self.log.configuration.voting - {self.me}
        able = sorted(voters.intersection(candidates))
        if not able:
            return
        target = max(able, key=lambda each: leadership.progress[each].match)
        leadership.successor = target
        leadership.transfer_until = now + self._timing.election_max_s
        self._replicate(leadership, [target])
        if leadership.is_up_to_date(target):
            self._messages.append((target, TimeoutNow(self.term)))

    def _broadcast(self, leadership: Leadership, now: float) -> None:
        timing = self._timing
        leadership.begin_round(now)
        pause_s = timing.idle_broadcast_s if leadership.is_idle else timing.heartbeat_s
        leadership.heartbeat_at = tick_within(now, pause_s)
        self._note_broadcast(now, is_idle=leadership.is_idle)
        self._replicate(leadership, leadership.progress)

    def _replicate(self, leadership: Leadership, members: Iterable[MemberId]) -> None:
        self._messages += [(each, leadership.message_for(each, self.commit)) for each in members]

    def _handle_append_reply(self, sender: MemberId, reply: AppendReply, now: float) -> None:
        leadership = self.leadership
        if leadership is None or reply.term < self.term or sender not in leadership.progress:
            return
        if reply.term > self.term:
            self._become_follower(reply.term, None, now)
        elif leadership.handle_reply(sender, reply, now):
            self._replicate(leadership, [sender])
        elif leadership.successor == sender and leadership.is_up_to_date(sender):
            self._messages.append((sender, TimeoutNow(self.term)))
