"""The log in memory, its state machine, and the leader's replication progress."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.raft.messages import (
    Append,
    AppendReply,
    ChangeVoters,
    ClusterState,
    Command,
    Configuration,
    Entry,
    GrantLease,
    InstallSnapshot,
    LeaseRecord,
    MemberId,
    RevokeLease,
    SetSetting,
    Snapshot,
)
from eagle_node.common.ticks import TICK_S, tick_within

_MAX_ENTRIES = 64
"""Per message."""
MAX_SETTINGS = 256
MAX_SETTINGS_BYTES = 256 << 10
"""Encoded size of all settings. The state must fit into one message (`messages.MAX_FRAME`)."""


class Log:
    """Entries ``snapshot.index + 1`` to ``last_index``, without gaps, terms never falling.

    ``configuration`` is the last one in the log, committed or not (Raft, section 6).
    ``configured_at`` is its index.
    """

    def __init__(self, snapshot: Snapshot, entries: tuple[Entry, ...]) -> None:
        self._set(snapshot, entries)

    def _set(self, snapshot: Snapshot, entries: tuple[Entry, ...]) -> None:
        self.snapshot = snapshot
        self.entries = entries
        self.last_index = snapshot.index + len(entries)
        self.last_term = entries[-1].term if entries else snapshot.term
        self.configured_at, self.configuration = self._configuration_at(self.last_index)

    def _configuration_at(self, index: int) -> tuple[int, Configuration]:
        for entry in reversed(self.entries[: index - self.snapshot.index]):
            if isinstance(entry.command, ChangeVoters):
                return entry.index, entry.command.configuration
        return self.snapshot.index, self.snapshot.configuration

    def term_at(self, index: int) -> int | None:
        """Term of an entry; None when it is not there, or within the snapshot."""
        if index == self.snapshot.index:
            return self.snapshot.term
        if self.snapshot.index < index <= self.last_index:
            return self.entries[index - self.snapshot.index - 1].term
        return None

    def indices_of_term(self, term: int) -> list[int]:
        """The indices that have this term, ascending. The snapshot's own index counts."""
        indices = range(self.snapshot.index, self.last_index + 1)
        return [index for index in indices if self.term_at(index) == term]

    def after(self, index: int) -> tuple[Entry, ...]:
        """The entries that follow ``index``, which must not lie before the snapshot's."""
        assert index >= self.snapshot.index
        return self.entries[index - self.snapshot.index :]

    def write(self, entries: tuple[Entry, ...]) -> None:
        """Add entries. They replace the entry at their first index and all after it."""
        kept = entries[0].index - self.snapshot.index - 1
        assert 0 <= kept <= len(self.entries)
        self._set(self.snapshot, self.entries[:kept] + entries)

    def compact(self, index: int, state: ClusterState) -> None:
        """Replace the entries up to ``index`` by the state after it."""
        term = self.term_at(index)
        assert term is not None
        self.install(Snapshot(index, term, self._configuration_at(index)[1], state))

    def install(self, snapshot: Snapshot) -> None:
        """Install a snapshot. Later entries stay if it matches the log (section 7)."""
        matches = self.term_at(snapshot.index) == snapshot.term
        self._set(snapshot, self.after(snapshot.index) if matches else ())


def is_consecutive(index: int, term: int, entries: tuple[Entry, ...]) -> bool:
    """Whether ``entries`` can follow the entry ``index`` of ``term`` in a log."""
    for entry in entries:
        if entry.index != index + 1 or entry.term < term:
            return False
        index, term = entry.index, entry.term
    return True


class FollowerProgress(Struct):
    """One follower's nextIndex and matchIndex, and the time of its last reply."""

    next: int
    heard_at: float
    up_to_date_at: float
    """When it last confirmed the whole log; at first, when its replication began."""
    match: int = 0
    round: int = 0
    """The last broadcast that it answered."""
    accepts_idle: bool = False


class Leadership:
    """The leader's replication state for one term. It starts with the term's first entry."""

    def __init__(self, me: MemberId, term: int, log: Log, contact_at: float, now: float) -> None:
        self.me = me
        self.log = log
        self._term = term
        self.start = log.last_index + 1
        """Index of the term's first entry. Until it commits, ``commit`` may be stale (5.4.2)."""
        self.contact_at = contact_at
        """The last time that a voter of the electing quorum heard from an earlier leader."""
        self.quorum_timer_start = now
        """The quorum timeout starts no earlier than this."""
        self.heartbeat_at = now
        self.round = 0
        """Number of the last broadcast."""
        self.round_at = now
        """When that broadcast was sent."""
        self.is_idle = False
        """Whether that broadcast has announced a longer pause."""
        self.progress: dict[MemberId, FollowerProgress] = {}
        """Of each other member of the configuration."""
        self.successor: MemberId | None = None
        self.transfer_until = now

    def append(self, command: Command, now: float) -> int:
        """Add an entry to the log; returns its index."""
        index = self.log.last_index + 1
        self.log.write((Entry(index, self._term, command),))
        self._end_idle_pause(now)
        others = self._others()
        for member in self.progress.keys() - others:
            del self.progress[member]
        for member in sorted(others - self.progress.keys()):
            self.progress[member] = FollowerProgress(next=index, heard_at=now, up_to_date_at=now)
        return index

    def message_for(self, member: MemberId, commit: int) -> Append | InstallSnapshot:
        """The entries or the snapshot that a follower needs; a heartbeat if it is up to date."""
        previous = self.progress[member].next - 1
        previous_term = self.log.term_at(previous)
        if previous_term is None:
            return InstallSnapshot(self._term, self.log.snapshot, self.round)
        entries = self.log.after(previous)[:_MAX_ENTRIES]
        return Append(
            self._term, previous, previous_term, entries, commit, self.round, self.is_idle
        )

    def handle_reply(self, sender: MemberId, reply: AppendReply, now: float) -> bool:
        """Record a reply of this term; returns whether to send more entries now."""
        progress = self.progress[sender]
        progress.heard_at = now
        progress.accepts_idle = reply.accepts_idle
        is_latest = reply.round > progress.round
        progress.round = max(progress.round, min(reply.round, self.round))
        if reply.success:
            progress.match = max(progress.match, min(reply.index, self.log.last_index))
            if self.is_up_to_date(sender):
                progress.up_to_date_at = now
            before = progress.next
            progress.next = max(progress.next, progress.match + 1)
            return before < progress.next <= self.log.last_index
        # Continue after this log's last entry of the conflicting term, else before that term (5.3).
        own = self.log.indices_of_term(reply.conflict_term) if reply.conflict_term else []
        hint = own[-1] + 1 if own else reply.index
        if is_latest and hint <= progress.match:
            # The follower has lost entries that it had confirmed, as when a backup is restored.
            # Raft assumes that this never happens. A lower match takes back no commit.
            progress.match = 0
        progress.next = max(progress.match + 1, min(hint, progress.next))
        return True

    def is_up_to_date(self, member: MemberId) -> bool:
        """Whether another member is known to have every entry of the leader's log."""
        return self.progress[member].match == self.log.last_index

    def committed(self) -> int:
        """The highest index that a majority stores if it is of this term, else 0 (5.3, 5.4.2)."""
        index = self._of_majority(self.log.last_index, lambda each: each.match)
        return index if self.log.term_at(index) == self._term else 0

    def begin_round(self, now: float) -> None:
        """Call it before a broadcast. That is idle if all have the log and the last broadcast."""
        self.is_idle = all(
            each.accepts_idle and each.round == self.round and each.match == self.log.last_index
            for each in self.progress.values()
        )
        self.round += 1
        self.round_at = now

    def read_round(self, now: float, max_age_s: float) -> tuple[int, float]:
        """The broadcast that confirms a read which starts now (thesis, 6.4), and an age in seconds.

        When `confirmed_round` reaches it, there was no other leader so long before this call. Reads
        share the last broadcast if it is younger than ``max_age_s``. Else they share the next one,
        which then comes at the next tick. A single voter needs none.
        """
        if not self.progress:
            return self.round, 0.0
        if now - self.round_at < max_age_s:
            return self.round, now - self.round_at
        self._end_idle_pause(now)
        return self.round + 1, 0.0

    def confirmed_round(self) -> int:
        """The last broadcast that a majority has answered."""
        return self._of_majority(self.round, lambda each: each.round)

    def majority_heard_at(self, now: float) -> float:
        """Since when a majority of the voters has been heard; `quorum_timer_start` at least."""
        return max(self._of_majority(now, lambda each: each.heard_at), self.quorum_timer_start)

    def check(self) -> None:
        """Assert the invariants."""
        configured = self.log.configuration.voters + self.log.configuration.learners
        assert len({each.member for each in configured}) == len(configured)
        assert self.progress.keys() == self._others()
        for progress in self.progress.values():
            assert progress.match < progress.next
            assert progress.round <= self.round

    def _end_idle_pause(self, now: float) -> None:
        self.heartbeat_at = min(self.heartbeat_at, tick_within(now, TICK_S))

    def _others(self) -> set[MemberId]:
        configuration = self.log.configuration
        return {each.member for each in configuration.voters + configuration.learners} - {self.me}

    def _of_majority[N: (int, float)](self, own: N, value: Callable[[FollowerProgress], N]) -> N:
        """The highest value that a majority of the voters has reached."""
        values = [
            own if voter.member == self.me else value(self.progress[voter.member])
            for voter in self.log.configuration.voters
        ]
        return sorted(values, reverse=True)[len(values) // 2]


def applied(state: ClusterState, command: Command) -> ClusterState:
    """The state after ``command``. It is deterministic."""
    match command:
        case GrantLease(lease, holder, expected) if state.lease(lease).epoch == expected:
            epoch = state.epoch + 1
            return replace(_with_lease(state, LeaseRecord(lease, holder, epoch)), epoch=epoch)
        case RevokeLease(lease, expected) if state.lease(lease).epoch == expected:
            return _with_lease(state, LeaseRecord(lease, None, expected))
        case SetSetting(key, value):
            return replace(state, settings=merge_settings(state.settings, {key: value}))
    return state


def merge_settings(settings: dict[str, str], written: dict[str, str]) -> dict[str, str]:
    """``settings`` after the writes, or unchanged if there is no room. An empty value removes."""
    merged = {key: value for key, value in (settings | written).items() if value}
    fits = len(merged) <= MAX_SETTINGS and len(msgspec.msgpack.encode(merged)) <= MAX_SETTINGS_BYTES
    return merged if fits or not any(written.values()) else settings


def _with_lease(state: ClusterState, record: LeaseRecord) -> ClusterState:
    others = [each for each in state.leases if each.name != record.name]
    return replace(state, leases=tuple(sorted([*others, record], key=lambda each: each.name)))
