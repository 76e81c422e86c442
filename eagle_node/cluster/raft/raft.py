"""One member of a raft cluster (Ongaro and Ousterhout, 2014; "thesis": Ongaro, 2014). No I/O.

The caller passes events in, then gets the resulting work from `ready`.

Beyond the paper: pre-vote and no votes while a leader is heard (thesis, 9.6 and 4.2.3), a leader
without a majority resigns (6.2), learners (4.2.1), leadership transfer (3.10), read index (6.4),
conflict hints (5.3, end).
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from random import Random
from typing import assert_never

from msgspec import Struct

from eagle_node.cluster.raft.log import Followers, Log, Persist, applied
from eagle_node.cluster.raft.messages import (
    Append,
    AppendReply,
    ChangeVoters,
    ClusterState,
    Command,
    Configuration,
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


class Ready(Struct, frozen=True, kw_only=True):
    """The work that the caller must do, in the order of the fields."""

    persist: Persist | None
    messages: Sequence[tuple[MemberId, RaftMessage]]
    """Messages to other members. They may get lost."""
    applied: Sequence[tuple[Entry, ClusterState]]
    """Committed entries, each once and in order, and the state after each."""


COMPACT_AFTER = 256
"""The log is compacted after this many applied entries. A snapshot is smaller than they are."""
_STALLED_TICKS = 4
"""A gap of this many ticks means that this process stalled, not that others are silent."""
_AFTER_LOSS_S = 0.3
"""When the leader's connection closes, voters start an election at random within this time."""
MAX_AHEAD = 1 << 32
"""Terms or entries that a member may have missed: one a second for a hundred years."""


class RaftRole(enum.Enum):
    """The state of a member (Raft, figure 4)."""

    FOLLOWER = enum.auto()
    PRE_CANDIDATE = enum.auto()
    CANDIDATE = enum.auto()
    LEADER = enum.auto()


class Raft:
    """Elections and log replication.

    Invariants: ``term`` and ``commit`` only grow. ``leadership`` exists exactly in the role LEADER.
    ``snapshot.index <= commit <= last_index``. State is durable before a message reports it.
    """

    def __init__(
        self, *, me: MemberId, durable: PersistentState, timing: RaftTiming, rng: Random, now: float
    ) -> None:
        self.me = me
        self.term = durable.term
        self.vote = durable.vote
        self.log = Log(durable.snapshot, durable.entries)
        self.commit = durable.snapshot.index
        self.state = durable.snapshot.state
        self.role = RaftRole.FOLLOWER
        self.leader: MemberId | None = None
        self.leadership: Followers | None = None
        self._timing = timing
        self._rng = rng
        self.contact_at = now
        """The last contact with a leader. After a restart it is unknown, so it is the start
        time."""
        self._no_votes_until = now
        """Until then this member grants no vote, because it has heard from a leader."""
        self._ran_at = now
        self._deadline = now + self._election_timeout_s()
        if self.log.configuration.voting == {me}:
            self._deadline = now
        self._votes: set[MemberId] = set()
        self._voters_contact_at = now
        self._messages: list[tuple[MemberId, RaftMessage]] = []
        self._applied: list[tuple[Entry, ClusterState]] = []
        self._unsaved_from: int | None = None
        self._saved = (self.term, self.vote)
        self._unsaved_snapshot = False

    @property
    def configuration(self) -> Configuration:
        """The current configuration."""
        return self.log.configuration

    def ready(self, now: float) -> Ready:
        """Return the pending work.

        If ``persist`` fails, the caller drops the rest and restores the member from disk.
        """
        self._advance_commit(now)
        if self.commit - self.log.snapshot.index > COMPACT_AFTER:
            self.compact()
        ready = Ready(persist=self._unsaved(), messages=self._messages, applied=self._applied)
        self._messages, self._applied = [], []
        return ready

    def compact(self) -> None:
        """Replace all applied entries with a snapshot."""
        self.log.compact(self.commit, self.state)
        self._unsaved_snapshot = True

    def check(self) -> None:
        """Assert the invariants."""
        self.log.check()
        assert self.log.snapshot.index <= self.commit <= self.log.last_index
        assert self.log.last_term <= self.term
        assert (self.leadership is not None) == (self.role is RaftRole.LEADER)
        assert not self._messages
        if self.leadership is not None:
            self.leadership.check(self.log)
            assert self.leader == self.me

    # Time

    @property
    def due(self) -> float:
        """When `tick` is needed, unless a message arrives first."""
        if self.leadership is not None:
            return self.leadership.heartbeat_at
        overdue_at = self._ran_at + self._timing.heartbeat_s + self._timing.tick_s
        if self._deadline < overdue_at and self.me in self.configuration.voting:
            return self._deadline
        return overdue_at

    def detect_stall(self, now: float) -> None:
        """Note that this process runs. After a stall the other members get time to be heard."""
        if now - self._ran_at > _STALLED_TICKS * self._timing.tick_s:
            grace_until = now + 2 * self._timing.heartbeat_s
            self._deadline = max(self._deadline, grace_until)
            if self.leadership is not None:
                self.leadership.quorum_timer_start = grace_until - self._timing.election_max_s
        self._ran_at = now

    def tick(self, now: float) -> None:
        """Send heartbeats or start an election, if it is time."""
        self.detect_stall(now)
        if self.leadership is not None:
            self._tick_leader(self.leadership, now)
        elif now >= self._deadline and self.me in self.configuration.voting:
            self._campaign(now, pre=True)

    def _tick_leader(self, leadership: Followers, now: float) -> None:
        heard_at = leadership.majority_heard_at(self.configuration, now)
        if now - heard_at > self._timing.election_max_s:
            self._become_follower(self.term, None, now)
            return
        if leadership.successor is not None and now >= leadership.succeeds_by:
            leadership.successor = None
        if now >= leadership.heartbeat_at:
            self._broadcast(leadership, now)

    def _election_timeout_s(self) -> float:
        return self._rng.uniform(self._timing.election_min_s, self._timing.election_max_s)

    def disconnected(self, member: MemberId, now: float) -> None:
        """The last connection with a member was closed by the other side: it is probably dead."""
        if member == self.leader and self.role is RaftRole.FOLLOWER:
            self.leader = None
            self._no_votes_until = now
            self._deadline = min(self._deadline, now + self._rng.uniform(0, _AFTER_LOSS_S))

    # Elections

    def _campaign(self, now: float, *, pre: bool, transfer: bool = False) -> None:
        """Start a pre-vote or an election (5.2)."""
        self.leader = None
        self._votes = {self.me}
        self._voters_contact_at = self.contact_at
        # There is no leader, so the retry after a split vote can come sooner.
        self._deadline = now + self._timing.election_min_s * self._rng.uniform(0.6, 1.0)
        self.role = RaftRole.PRE_CANDIDATE if pre else RaftRole.CANDIDATE
        if not pre:
            self.term += 1
            self.vote = self.me
        request = RequestVote(
            term=self.term + 1 if pre else self.term,
            last_index=self.log.last_index,
            last_term=self.log.last_term,
            pre=pre,
            transfer=transfer,
        )
        for member in sorted(self.configuration.voting - {self.me}):
            self._send(member, request)
        self._count_votes(now)

    def _count_votes(self, now: float) -> None:
        if not self.configuration.is_majority(self._votes):
            return
        if self.role is RaftRole.PRE_CANDIDATE:
            self._campaign(now, pre=False)
        elif self.role is RaftRole.CANDIDATE:
            self._become_leader(now)

    def _become_leader(self, now: float) -> None:
        self.role = RaftRole.LEADER
        self.leader = self.me
        self.leadership = leadership = Followers(
            me=self.me,
            term=self.term,
            start=self.log.last_index + 1,
            contact_at=self._voters_contact_at,
            quorum_timer_start=now,
        )
        self._append(Noop(), now)
        self._broadcast(leadership, now)

    def _become_follower(self, term: int, leader: MemberId | None, now: float) -> None:
        if self.leadership is not None:
            self.contact_at = now
            self.leadership = None
        if term > self.term:
            self.term = term
            self.vote = None
        self.role = RaftRole.FOLLOWER
        self.leader = leader
        self._deadline = now + self._election_timeout_s()

    def _handle_vote_request(self, sender: MemberId, request: RequestVote, now: float) -> None:
        has_leader = self.role is RaftRole.LEADER or now < self._no_votes_until
        transfer = request.transfer and sender in self.configuration.voting
        if request.term < self.term or (has_leader and not transfer):
            self._answer_vote(sender, request, granted=False, now=now)
            return
        current = (request.last_term, request.last_index) >= (
            self.log.last_term,
            self.log.last_index,
        )
        if request.pre:
            granted = current and request.term > self.term
            self._answer_vote(sender, request, granted=granted, now=now)
            return
        if request.term > self.term:
            self._become_follower(request.term, None, now)
        granted = current and self.vote in (None, sender) and self.role is not RaftRole.LEADER
        if granted:
            self.vote = sender
            self._deadline = now + self._election_timeout_s()
        self._answer_vote(sender, request, granted=granted, now=now)

    def _answer_vote(
        self, sender: MemberId, request: RequestVote, *, granted: bool, now: float
    ) -> None:
        """Reply to `RequestVote`. A granted pre-vote carries the requested term."""
        term = request.term if request.pre and granted else self.term
        silence_s = max(0.0, now - self.contact_at)
        self._send(
            sender, VoteReply(term=term, granted=granted, pre=request.pre, silence_s=silence_s)
        )

    def _handle_vote_reply(self, sender: MemberId, reply: VoteReply, now: float) -> None:
        if sender not in self.configuration.voting:
            return
        wanted = self.term + 1 if self.role is RaftRole.PRE_CANDIDATE else self.term
        counts = reply.pre == (self.role is RaftRole.PRE_CANDIDATE)
        if reply.granted and counts and reply.term == wanted:
            self._votes.add(sender)
            heard_at = now - reply.silence_s * (1 - self._timing.drift)
            self._voters_contact_at = max(self._voters_contact_at, heard_at)
            self._count_votes(now)
        elif reply.term > self.term and not reply.granted:
            self._become_follower(reply.term, None, now)

    # Messages

    def receive(self, sender: MemberId, message: RaftMessage, now: float) -> None:
        """Handle a message from another member."""
        if not self._is_valid(message):
            return
        match message:
            case RequestVote():
                self._handle_vote_request(sender, message, now)
            case VoteReply():
                self._handle_vote_reply(sender, message, now)
            case Append():
                if self._accept_leader(sender, message.term, message.round, now):
                    self._handle_append(sender, message)
            case InstallSnapshot():
                if self._accept_leader(sender, message.term, message.round, now):
                    self._handle_snapshot(sender, message)
            case AppendReply():
                self._handle_append_reply(sender, message, now)
            case TimeoutNow():
                if message.term == self.term and self.me in self.configuration.voting:
                    self._campaign(now, pre=False, transfer=True)
            case _:
                assert_never(message)

    def _is_valid(self, message: RaftMessage) -> bool:
        """Whether a correct member can have sent the message.

        Terms and indices must stay far below the largest integer, and entries must be consecutive.
        """
        if message.term > self.term + MAX_AHEAD:
            return False
        match message:
            case Append(entries=()):
                return message.prev_term <= message.term
            case Append():
                indices = [message.prev_index, *(entry.index for entry in message.entries)]
                terms = [message.prev_term, *(entry.term for entry in message.entries)]
                return (
                    indices == list(range(indices[0], indices[0] + len(indices)))
                    and terms == sorted(terms)
                    and terms[-1] <= message.term
                )
            case InstallSnapshot(snapshot=snapshot):
                return (
                    snapshot.index <= self.log.last_index + MAX_AHEAD
                    and snapshot.term <= message.term
                    and bool(snapshot.configuration.voters)
                )
            case _:
                return True

    def _accept_leader(self, sender: MemberId, term: int, round_: int, now: float) -> bool:
        """Follow ``sender`` if its term is current; returns whether it is."""
        if term < self.term:
            self._reply(sender, round_, success=False)
            return False
        if term == self.term and self.role is RaftRole.LEADER:
            return False
        self._become_follower(term, sender, now)
        self.contact_at = now
        self._no_votes_until = now + self._timing.election_min_s
        return True

    def _handle_append(self, sender: MemberId, message: Append) -> None:
        entries, previous, previous_term = message.entries, message.prev_index, message.prev_term
        if previous < self.log.snapshot.index:
            entries = tuple(each for each in entries if each.index > self.log.snapshot.index)
            previous, previous_term = self.log.snapshot.index, self.log.snapshot.term
        found = self.log.term_at(previous)
        if found is None:
            self._reply(sender, message.round, success=False, conflict=self.log.last_index + 1)
            return
        if found != previous_term:
            first = self.log.first_of_term(previous)
            self._reply(sender, message.round, success=False, conflict=first, term=found)
            return
        for position, entry in enumerate(entries):
            term = self.log.term_at(entry.index)
            if term == entry.term:
                continue
            if term is not None:
                assert entry.index > self.commit, "a committed entry would be lost"
                self.log.truncate(entry.index)
            self.log.append(entries[position:])
            self._unsaved_from = min(self._unsaved_from or entry.index, entry.index)
            break
        agreed = previous + len(entries)
        self._commit_to(min(message.commit, agreed))
        self._reply(sender, message.round, success=True, match=agreed)

    def _handle_snapshot(self, sender: MemberId, message: InstallSnapshot) -> None:
        snapshot = message.snapshot
        if snapshot.index > self.commit:
            self.log.install(snapshot)
            self.commit = snapshot.index
            self._unsaved_from = snapshot.index + 1
            self._unsaved_snapshot = True
            self.state = snapshot.state
        self._reply(sender, message.round, success=True, match=snapshot.index)

    def _reply(
        self,
        target: MemberId,
        round_: int,
        *,
        success: bool,
        match: int = 0,
        conflict: int = 0,
        term: int = 0,
    ) -> None:
        self._send(
            target,
            AppendReply(
                term=self.term,
                success=success,
                match=match,
                conflict_index=conflict,
                conflict_term=term,
                round=round_,
            ),
        )

    def _handle_append_reply(self, sender: MemberId, reply: AppendReply, now: float) -> None:
        leadership = self.leadership
        if leadership is None or reply.term < self.term or sender not in leadership.progress:
            return
        if reply.term > self.term:
            self._become_follower(reply.term, None, now)
            return
        before = leadership.progress[sender].next
        lacks = leadership.handle_reply(sender, reply, self.log, now)
        if lacks and (not reply.success or leadership.progress[sender].next > before):
            self._replicate(leadership, sender)
        if leadership.successor == sender and not lacks:
            self._send(sender, TimeoutNow(term=self.term))

    # Leading

    def propose(self, command: Command, now: float) -> int | None:
        """Append a command; returns its index, or None if it is rejected.

        A later `ready` reports the commit, unless this member loses leadership first.
        """
        leadership = self.leadership
        if leadership is None or leadership.successor is not None or not self._may_propose(command):
            return None
        index = self._append(command, now)
        for member in leadership.progress:
            self._replicate(leadership, member)
        return index

    def _may_propose(self, command: Command) -> bool:
        """Configurations change one voter at a time, and not before this term has committed one
        entry and the last change (thesis, 4.1; the term's entry: the erratum of 2015)."""
        if not isinstance(command, ChangeVoters):
            return True
        assert self.leadership is not None
        changed = command.configuration.voting ^ self.configuration.voting
        settled = max(self.log.configured_at, self.leadership.start) <= self.commit
        return settled and len(changed) <= 1 and bool(command.configuration.voters)

    def _append(self, command: Command, now: float) -> int:
        assert self.leadership is not None
        entry = Entry(index=self.log.last_index + 1, term=self.term, command=command)
        self.log.append([entry])
        self._unsaved_from = min(self._unsaved_from or entry.index, entry.index)
        self.leadership.follow(self.configuration, entry.index - 1, now)
        return entry.index

    def _broadcast(self, leadership: Followers, now: float) -> None:
        leadership.round += 1
        leadership.heartbeat_at = now + self._timing.heartbeat_s
        for member in leadership.progress:
            self._replicate(leadership, member)

    def _replicate(self, leadership: Followers, member: MemberId) -> None:
        self._send(member, leadership.message_for(member, self.log, self.commit))

    def read(self) -> int | None:
        """Start a read; returns the number of the broadcast that confirms it (thesis, 6.4).

        When ``leadership.confirmed_round`` reaches that number, there was no other leader at this
        call. All reads share the next heartbeat. A single voter needs none.
        """
        if self.leadership is None:
            return None
        return self.leadership.round + bool(self.leadership.progress)

    def transfer(self, target: MemberId, now: float) -> None:
        """Transfer leadership to another voter."""
        leadership = self.leadership
        if leadership is None or target not in self.configuration.voting - {self.me}:
            return
        leadership.successor = target
        leadership.succeeds_by = now + self._timing.election_max_s
        self._replicate(leadership, target)
        if leadership.progress[target].match == self.log.last_index:
            self._send(target, TimeoutNow(term=self.term))

    def _advance_commit(self, now: float) -> None:
        """Advance the leader's commit index, and step down once its own removal is committed."""
        leadership = self.leadership
        if leadership is None:
            return
        if self.commit == self.log.last_index:
            return
        self._commit_to(leadership.committed(self.log, self.commit))
        if self.me not in self.configuration.voting and self.commit >= self.log.configured_at:
            self._become_follower(self.term, None, now)

    # All roles

    def _commit_to(self, index: int) -> None:
        if index <= self.commit:
            return
        for entry in self.log.since(self.commit + 1, index - self.commit):
            self.commit = entry.index
            self.state = applied(self.state, entry.command)
            self._applied.append((entry, self.state))

    def _send(self, target: MemberId, message: RaftMessage) -> None:
        self._messages.append((target, message))

    def _unsaved(self) -> Persist | None:
        first = self._unsaved_from
        if first is None and not self._unsaved_snapshot and self._saved == (self.term, self.vote):
            return None
        if first is not None:
            first = max(first, self.log.snapshot.index + 1)
        persist = Persist(
            term=self.term,
            vote=self.vote,
            keep_below=first,
            entries=() if first is None else self.log.since(first),
            snapshot=self.log.snapshot if self._unsaved_snapshot else None,
        )
        self._saved = (self.term, self.vote)
        self._unsaved_from, self._unsaved_snapshot = None, False
        return persist
