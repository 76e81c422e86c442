"""The log in memory, its state machine, and the replication progress of each follower."""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.raft.messages import (
    Append,
    AppendReply,
    ChangeVoters,
    ClusterSetting,
    ClusterState,
    Command,
    Configuration,
    Entry,
    GrantLease,
    Identity,
    InstallSnapshot,
    LeaseRecord,
    MemberId,
    Noop,
    RevokeLease,
    SetSetting,
    Snapshot,
    render,
)


class Persist(Struct, frozen=True, kw_only=True):
    """Changes that must be written in one transaction, before any later effect."""

    identity: Identity | None = None
    """The node's new identity. If it is set, everything stored is deleted first."""
    term: int = 0
    vote: MemberId | None = None
    keep_below: int | None = None
    """Entries from here on are replaced by ``entries``; None: they stay."""
    entries: tuple[Entry, ...] = ()
    snapshot: Snapshot | None = None
    """Replaces the stored one, and the entries that it covers."""


class Log:
    """Entries ``snapshot.index + 1`` to ``last_index``, without gaps, terms never falling."""

    def __init__(self, snapshot: Snapshot, entries: Sequence[Entry]) -> None:
        self.snapshot = snapshot
        self._entries = list(entries)
        self._configured: list[tuple[int, Configuration]] = []
        self._find_configurations()

    @property
    def last_index(self) -> int:
        """Index of the last entry."""
        return self.snapshot.index + len(self._entries)

    @property
    def last_term(self) -> int:
        """Term of the last entry."""
        return self._entries[-1].term if self._entries else self.snapshot.term

    @property
    def configuration(self) -> Configuration:
        """The last configuration in the log, committed or not (Raft, section 6)."""
        return self._configured[-1][1]

    @property
    def configured_at(self) -> int:
        """Index of the entry that holds it."""
        return self._configured[-1][0]

    def term_at(self, index: int) -> int | None:
        """Term of an entry; None when it is not there, or within the snapshot."""
        if index == self.snapshot.index:
            return self.snapshot.term
        if self.snapshot.index < index <= self.last_index:
            return self._entries[index - self.snapshot.index - 1].term
        return None

    def since(self, index: int, maximum: int | None = None) -> tuple[Entry, ...]:
        """Entries from ``index`` on; it must not be within the snapshot."""
        start = index - self.snapshot.index - 1
        assert start >= 0
        return tuple(self._entries[start : None if maximum is None else start + maximum])

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries at the end."""
        for entry in entries:
            assert entry.index == self.last_index + 1
            self._entries.append(entry)
            if isinstance(entry.command, ChangeVoters):
                self._configured.append((entry.index, entry.command.configuration))

    def truncate(self, index: int) -> None:
        """Remove ``index`` and all after it, and go back to the configuration before."""
        del self._entries[index - self.snapshot.index - 1 :]
        while self._configured[-1][0] >= index:
            self._configured.pop()

    def first_of_term(self, index: int) -> int:
        """The first index of the term that the entry at ``index`` has."""
        term = self.term_at(index)
        while index > self.snapshot.index + 1 and self.term_at(index - 1) == term:
            index -= 1
        return index

    def last_of_term(self, term: int) -> int | None:
        """The last index of ``term``."""
        for entry in reversed(self._entries):
            if entry.term == term:
                return entry.index
            if entry.term < term:
                break
        return self.snapshot.index if self.snapshot.term == term else None

    def compact(self, index: int, state: ClusterState) -> None:
        """Replace the entries up to ``index`` by the state after it."""
        term = self.term_at(index)
        assert term is not None
        configuration = [each for at, each in self._configured if at <= index][-1]
        rest = self.since(index + 1)
        self.snapshot = Snapshot(index=index, term=term, configuration=configuration, state=state)
        self._entries = list(rest)
        self._find_configurations()

    def install(self, snapshot: Snapshot) -> None:
        """Install a snapshot. Later entries stay if it matches the log (section 7)."""
        agrees = self.term_at(snapshot.index) == snapshot.term
        self._entries = list(self.since(snapshot.index + 1)) if agrees else []
        self.snapshot = snapshot
        self._find_configurations()

    def check(self) -> None:
        """Assert the invariants."""
        terms = [self.snapshot.term, *(entry.term for entry in self._entries)]
        assert terms == sorted(terms)
        for index, entry in enumerate(self._entries, self.snapshot.index + 1):
            assert entry.index == index

    def _find_configurations(self) -> None:
        self._configured = [(self.snapshot.index, self.snapshot.configuration)]
        for entry in self._entries:
            if isinstance(entry.command, ChangeVoters):
                self._configured.append((entry.index, entry.command.configuration))


MAX_ENTRIES = 64
"""Per message."""


class FollowerProgress(Struct, kw_only=True):
    """One follower's nextIndex and matchIndex, and the time of its last reply."""

    next: int
    match: int = 0
    round: int = 0
    """The last broadcast that it answered."""
    heard_at: float


class Followers(Struct, kw_only=True):
    """The leader's replication state for one term.

    Invariants: ``match < next`` for every follower; rounds only grow; there is a `FollowerProgress`
    for each other member of the configuration and for nobody else.
    """

    me: MemberId
    term: int
    start: int
    """Index of the leader's first entry. The commit index may be stale until it commits (5.4.2)."""
    contact_at: float
    """The last time that a voter of the electing quorum heard from an earlier leader."""
    quorum_timer_start: float
    """The quorum timeout starts no earlier than this."""
    heartbeat_at: float = 0.0
    """When the next heartbeat is due."""
    round: int = 0
    progress: dict[MemberId, FollowerProgress] = {}
    successor: MemberId | None = None
    succeeds_by: float = 0.0

    def follow(self, configuration: Configuration, last_index: int, now: float) -> None:
        """Keep track of the members of ``configuration``."""
        others = {voter.member for voter in configuration.everyone} - {self.me}
        for member in self.progress.keys() - others:
            del self.progress[member]
        for member in sorted(others - self.progress.keys()):
            self.progress[member] = FollowerProgress(next=last_index + 1, heard_at=now)

    def message_for(self, member: MemberId, log: Log, commit: int) -> Append | InstallSnapshot:
        """The entries or the snapshot that a follower needs; a heartbeat if it is up to date."""
        previous = self.progress[member].next - 1
        previous_term = log.term_at(previous)
        if previous_term is None:
            return InstallSnapshot(term=self.term, snapshot=log.snapshot, round=self.round)
        return Append(
            term=self.term,
            prev_index=previous,
            prev_term=previous_term,
            entries=log.since(previous + 1, MAX_ENTRIES),
            commit=commit,
            round=self.round,
        )

    def handle_reply(self, sender: MemberId, reply: AppendReply, log: Log, now: float) -> bool:
        """Record a reply of this term; returns whether the follower needs more entries."""
        progress = self.progress[sender]
        progress.heard_at = now
        progress.round = max(progress.round, min(reply.round, self.round))
        if reply.success:
            progress.match = max(progress.match, min(reply.match, log.last_index))
            progress.next = max(progress.next, progress.match + 1)
            return progress.match < log.last_index
        hint = reply.conflict_index
        if reply.conflict_term and (last := log.last_of_term(reply.conflict_term)) is not None:
            hint = last + 1
        progress.next = max(progress.match + 1, min(hint, progress.next))
        return True

    def committed(self, log: Log, commit: int) -> int:
        """The highest index of this term that a majority stores, or ``commit`` (5.3, 5.4.2)."""
        stored = sorted(
            (self._match(voter.member, log) for voter in log.configuration.voters), reverse=True
        )
        if not stored:
            return commit
        index = stored[log.configuration.quorum() - 1]
        return index if index > commit and log.term_at(index) == self.term else commit

    def confirmed_round(self, configuration: Configuration) -> int:
        """The last broadcast that a majority has answered."""
        rounds = sorted((self._round(voter.member) for voter in configuration.voters), reverse=True)
        return rounds[configuration.quorum() - 1] if rounds else 0

    def majority_heard_at(self, configuration: Configuration, now: float) -> float:
        """The last time at which a quorum had replied."""
        times = sorted(self._heard_at(voter.member, now) for voter in configuration.voters)
        latest = times[-configuration.quorum()] if times else now
        return max(latest, self.quorum_timer_start)

    def check(self, log: Log) -> None:
        """Assert the invariants."""
        others = {voter.member for voter in log.configuration.everyone} - {self.me}
        assert self.progress.keys() == others
        for progress in self.progress.values():
            assert progress.match < progress.next
            assert progress.round <= self.round

    def _match(self, member: MemberId, log: Log) -> int:
        return log.last_index if member == self.me else self.progress[member].match

    def _round(self, member: MemberId) -> int:
        return self.round if member == self.me else self.progress[member].round

    def _heard_at(self, member: MemberId, now: float) -> float:
        return now if member == self.me else self.progress[member].heard_at


MAX_SETTINGS = 256
MAX_SETTINGS_BYTES = 256 << 10
"""Encoded size of all settings. The state must fit into one message (`messages.MAX_FRAME`)."""


def applied(state: ClusterState, command: Command) -> ClusterState:
    """The state after ``command``. It is deterministic."""
    match command:
        case Noop() | ChangeVoters():
            return state
        case GrantLease():
            record = state.lease(command.lease)
            if record.epoch != command.expected:
                return state
            epoch = state.epoch + 1
            granted = LeaseRecord(name=command.lease, holder=command.holder, epoch=epoch)
            return replace(_with_lease(state, granted), epoch=epoch)
        case RevokeLease():
            record = state.lease(command.lease)
            if record.epoch != command.expected:
                return state
            return _with_lease(state, replace(record, holder=None))
        case SetSetting():
            return _with_setting(state, command)
        case _:
            assert_never(command)


def _with_lease(state: ClusterState, record: LeaseRecord) -> ClusterState:
    others = [each for each in state.leases if each.name != record.name]
    return replace(state, leases=tuple(sorted([*others, record], key=lambda each: each.name)))


def _with_setting(state: ClusterState, command: SetSetting) -> ClusterState:
    settings = {each.key: each.value for each in state.settings}
    settings[command.key] = command.value
    if not command.value:
        del settings[command.key]
    new = tuple(ClusterSetting(key=key, value=value) for key, value in sorted(settings.items()))
    size = sum(len(render(each)) for each in new)
    if command.value and (len(new) > MAX_SETTINGS or size > MAX_SETTINGS_BYTES):
        return state
    return replace(state, settings=new)
