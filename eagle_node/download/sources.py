"""Decides where a download gets its bytes, and when it gives a source up. It does no I/O.

A download **calls** one node, which checks the permission and says how far the blob has come. It
gets the bytes from **parents**. Each source has a successor, and the last one is the origin:

    parents   the planned parent ─▶ the plan's fallbacks ─▶ the node that is called
    calls     the seeders that rank before this node ─▶ holders ─▶ a newly elected seeder
              ─▶ two fallback seeders, the same for all nodes ─▶ the origin

A seeder that lacks the blob refers to holders, which then come first. A holder that has sent a
small blob to this zone refers to the nodes that have got it.

`download.fetch` reports what happens, and runs the calls and transfers that `Choice` names:

    what happens                            what follows
    a parent freezes, dies, stalls or       `Sources.parent_failed`: it is skipped for a minute, and
      sends a wrong piece                     the tracker gets a complaint
    a parent lacks a piece, or waits long   it is skipped until the next call, without a complaint
    the called node fails as a parent       `Choice.parent_failed`: it is called again, so that it
                                              fetches what it has lost; at last the next one is
    the connection of a working call ends   `Choice.call_failed`: the same node is called once more
    the called node dies or refuses         `Choice.call_failed`: the next one is called
    the called node makes no progress       `Choice.stall`: the same
    other nodes call this one as their      the origin sends the rest, because this node's parents
      seeder, and its parents send nothing    may be waiting for these callers
    the called holder calls this node       `Choice.stall`: the next one is called
    two seeders call each other             the origin sends it to one of them
    no node is left to call                 parents send what they can, and the origin the rest

All times are those of `clock.now`, so this node's own stalls count against nobody.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Protocol

from msgspec import Struct

from eagle_node.cache.blob_file import WrongPiece
from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable, Unreachable
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.peer.health import (
    MIN_PROGRESS,
    SILENCE_S,
    CallInterrupted,
    Missing,
    PeerHealth,
    Stalled,
)
from eagle_node.peer.protocol import HEARTBEAT_S, MAX_HEARTBEAT_S, Heartbeat
from eagle_node.peer.receiver import DamagedPiece, Disconnected
from eagle_node.tracker.messages import PeerAddress, UnreachablePeer
from eagle_node.tracker.nodes import COMPLAINT_TTL_S

ELECTION_S = 8.0
"""How long a download waits for a new seeder. An election takes 3 s, and 6 s without a leader."""
FIRST_PLAN_S = 1.0
"""How long the first plan may take: twice the tracker's delay for a slow node. A tracker that is
alive gets `SILENCE_S`, because its link may be full, and more children would fill the seeder's."""
MAX_HOLDERS = 3
"""Holders that are tried for one purpose."""
_ATTEMPTS = 3
"""Timeouts that a called node is allowed, because its origin may be slow."""
_UNTRUSTED_TIMEOUTS = 5
"""Timeouts for which an untrusted node's heartbeats count without a new root."""
_OVERLOADED_TIMEOUTS = 10
"""Timeouts for which a node may say only that it is short of CPU: as long as containerd waits."""


class NotShared(Unavailable):
    """No other node can be asked for this blob. That is no failure."""


class Timeouts(Struct, frozen=True):
    """The durations that a user or a test can change."""

    source_s: float
    """``--source-timeout``."""
    election_s: float = ELECTION_S


class Roles(Protocol):
    """The cluster's roles at this moment, for one blob."""

    def seeders(self) -> Sequence[Address]:
        """The seeders in the order to ask them. This node may be one."""

    def fallback_seeders(self) -> Sequence[Address]:
        """The members that fetch the blob for all if no seeder does, in order."""

    def is_self(self, seeder: Address) -> bool:
        """Whether a seeder is this node."""

    def has_elections(self) -> bool:
        """Whether a seeder that has failed gets a successor."""

    def expects_plan(self) -> bool:
        """Whether the tracker is alive, so that an overdue plan is worth waiting for."""


class Kind(enum.Enum):
    """What a node is used as. One that fails as one kind may still serve as another."""

    PARENT = "parent"
    HOLDER = "node"
    """It is called, but fetches nothing."""
    SEEDER = "seeder"


class Source(Struct, frozen=True):
    """A node in one use."""

    kind: Kind
    address: Address

    def __str__(self) -> str:
        return f"{self.kind.value} {self.address}"


class Wait(enum.Enum):
    """Why no node can be called yet."""

    HOLDERS = enum.auto()
    """The tracker has to name them. Its answer goes to `Sources.add_holders`."""
    ELECTION = enum.auto()


class Need(Struct, frozen=True, kw_only=True):
    """The state of a fetch that lacks bytes."""

    received: int
    """Bytes that the download has got so far, from any source."""
    is_at_seeder: bool
    """Whether a called node has had the next missing piece, so that parents can send it."""
    is_waited_for: bool = True
    """False while a full window waits for its readers."""
    may_use_holders: bool = True
    """Whether a node that is no seeder may be called."""
    has_callers: bool = False
    """Whether other nodes have given up their seeders, and call this node as the next one."""
    must_break_deadlock: bool = False
    """Whether the called node is among these callers, and this node has to end the wait."""


class _Failure(Struct, frozen=True):
    at: float
    error: EagleError
    node_id: NodeId | None = None
    """That of a parent."""
    is_excused: bool = False
    excuses: Mapping[type[EagleError], float] = {}
    """The kinds of errors after which a parent has got a second attempt, and when."""
    is_about_range: bool = False
    """The parent has lacked a range. It may still have the next pieces of the whole blob."""

    @property
    def is_complaint(self) -> bool:
        """A parent that only lacks pieces is not at fault: that is further up its chain."""
        return not self.is_excused and not isinstance(self.error, Missing)


class _Election(Struct, frozen=True):
    until: float
    received: int
    """The download's bytes at its start. Only more bytes begin a new wait: an answer does not."""


class Sources:
    """The sources of one download, and the list of those that have failed."""

    def __init__(self, roles: Roles, health: PeerHealth, timeouts: Timeouts) -> None:
        self.roles = roles
        self.timeouts = timeouts
        self._health = health
        self._failures: dict[Source, _Failure] = {}
        """The latest last."""
        self._holders: list[Source] | None = None
        """None until a seeder has referred to them, or a tracker was asked."""
        self._near_holders: list[Source] | None = None
        """None until a holder has referred to them."""
        self._election: _Election | None = None
        self._fallback_seeders: Sequence[Address] | None = None
        """None until all seeders have failed."""

    # Parents

    def parent_failed(
        self,
        now: float,
        parent: PeerAddress,
        error: EagleError,
        *,
        began_at: float,
        is_range: bool = False,
    ) -> bool:
        """Skip ``parent`` for `COMPLAINT_TTL_S`. False if it gets a second attempt instead.

        It does after a connection has ended, which may have been idle; and after a wrong piece that
        it had not verified, which its disk may have changed. Stripes and ranges fail together, so
        only a transfer that ``began_at`` a later time is that second attempt.
        """
        earlier = self._parent_failure(now, parent.address)
        if earlier is not None and earlier.is_complaint and isinstance(error, Missing):
            return True
        excuses = earlier.excuses if earlier is not None else {}
        if began_at <= excuses.get(type(error), -math.inf):
            return False
        is_excused = isinstance(error, Disconnected | DamagedPiece) and type(error) not in excuses
        if is_excused:
            excuses = {**excuses, type(error): now}
        is_about_range = is_range and isinstance(error, Missing)
        failure = _Failure(now, error, parent.node_id, is_excused, excuses, is_about_range)
        self._add(Source(Kind.PARENT, parent.address), failure)
        return not is_excused

    def first_usable(
        self, now: float, parents: Iterable[PeerAddress], *, is_range: bool
    ) -> PeerAddress | None:
        """The first of ``parents`` that is not skipped for a range, or else for the whole blob."""
        for parent in parents:
            failure = self._parent_failure(now, parent.address)
            if failure is None or failure.is_excused or (failure.is_about_range and not is_range):
                return parent
        return None

    def must_verify(self, now: float, parent: PeerAddress) -> bool:
        """Whether ``parent`` has sent a wrong piece, and has to verify each before it leaves."""
        failure = self._parent_failure(now, parent.address)
        return failure is not None and DamagedPiece in failure.excuses

    def has_complaint(self, now: float, parent: PeerAddress) -> bool:
        """Whether the tracker has to hear of ``parent``."""
        failure = self._parent_failure(now, parent.address)
        return failure is not None and failure.is_complaint

    def complaints(self, now: float) -> tuple[tuple[NodeId, ...], tuple[UnreachablePeer, ...]]:
        """The stalled and the unreachable parents, for the tracker."""
        stalled = []
        unreachable = []
        for each in self._failures.values():
            if each.node_id is None or not each.is_complaint or now - each.at >= COMPLAINT_TTL_S:
                continue
            if isinstance(each.error, Unreachable):
                unreachable.append(UnreachablePeer(node_id=each.node_id, ago_s=now - each.at))
            else:
                stalled.append(each.node_id)
        return tuple(stalled), tuple(unreachable)

    def retry_lacking_parents(self) -> None:
        """A node has sent a header, so the parents that have lacked pieces may get them now."""
        failures = self._failures.items()
        self._failures = {
            source: each for source, each in failures if not isinstance(each.error, Missing)
        }

    def _parent_failure(self, now: float, address: Address) -> _Failure | None:
        failure = self._failures.get(Source(Kind.PARENT, address)) if self._failures else None
        return failure if failure is not None and now - failure.at < COMPLAINT_TTL_S else None

    # Calls

    def accepts_referral(self, kind: Kind) -> bool:
        """Whether a called node may name holders. Seeders may once, and so may holders."""
        return (self._near_holders if kind is Kind.HOLDER else self._holders) is None

    @property
    def is_own_turn(self) -> bool:
        """Whether this node is a seeder, to which others turn after those that it has called."""
        return any(map(self.roles.is_self, self._seeders()))

    def has_role(self, source: Source) -> bool:
        """Whether a node that is called as a seeder still is one."""
        return source.kind is not Kind.SEEDER or source.address in self._seeders()

    def add_holders(self, holders: Iterable[Address], replicas: Iterable[Address] = ()) -> None:
        """Call some of these nodes next, unless they have failed as seeders; then ``replicas``."""
        new = [each for each in holders if Source(Kind.SEEDER, each) not in self._failures]
        self._holders = [Source(Kind.HOLDER, each) for each in (*new[:MAX_HOLDERS], *replicas)]

    def add_near_holders(self, holders: Sequence[Address]) -> None:
        """Call some of these nodes before the holder that has referred to them."""
        self._near_holders = [Source(Kind.HOLDER, each) for each in holders[:MAX_HOLDERS]]

    def call_failed(self, now: float, source: Source, error: Unavailable) -> None:
        """Do not call ``source`` again, unless it was `Unreachable` and no other node is left."""
        self._add(source, _Failure(now, error))

    def next_to_call(self, now: float, need: Need) -> Source | Wait:
        """Raises `Unavailable` if no node is left, and `NotShared` if there was none."""
        before = takewhile(lambda each: not self.roles.is_self(each), self._seeders())
        seeders = [Source(Kind.SEEDER, each) for each in self._health.live_first(list(before))]
        named = (self._near_holders or []) + (self._holders or [])
        holders = named if need.may_use_holders else []
        for source in (*holders, *seeders):
            if source not in self._failures:
                return source
        if need.may_use_holders and self._holders is None:
            return Wait.HOLDERS
        if self._awaits_election(now, need.received):
            return self._retried(now, seeders) or Wait.ELECTION
        self._turn_to_fallback_seeders()
        return self.next_to_call(now, need)

    def _seeders(self) -> list[Address]:
        return [*self.roles.seeders(), *(self._fallback_seeders or ())]

    def _latest_seeder_failure(self) -> _Failure | None:
        latest_first = reversed(self._failures.items())
        return next((each for source, each in latest_first if source.kind is Kind.SEEDER), None)

    def _awaits_election(self, now: float, received: int) -> bool:
        latest = self._latest_seeder_failure()
        if latest is None or not isinstance(latest.error, Unreachable):
            return False
        if self.is_own_turn or self._fallback_seeders is not None or not self.roles.has_elections():
            return False
        if self._election is None or self._election.received != received:
            self._election = _Election(now + self.timeouts.election_s, received)
        return now < self._election.until

    def _retried(self, now: float, seeders: Sequence[Source]) -> Source | None:
        """The seeder that has been unreachable longest. It may have restarted with its role."""
        latest = self._latest_seeder_failure()
        if latest is not None and now - latest.at < HEARTBEAT_S:
            return None
        failures = self._failures.items()
        unreachable = (source for source, each in failures if isinstance(each.error, Unreachable))
        return next((source for source in unreachable if source in seeders), None)

    def _turn_to_fallback_seeders(self) -> None:
        """Raises as `next_to_call` does if they were called already, or it is this node's turn."""
        if (latest := self._latest_seeder_failure()) is None:
            raise NotShared("this node is its seeder" if self.is_own_turn else "no seeder is known")
        if self.is_own_turn or self._fallback_seeders is not None:
            suffix = "; no new seeder was elected" if self._election else ""
            raise Unavailable(f"{latest.error}{suffix}")
        self._fallback_seeders = self.roles.fallback_seeders()

    def call_answered(self, source: Source) -> None:
        """A node that was called again during an election is back."""
        self._failures.pop(source, None)

    def _add(self, source: Source, failure: _Failure) -> None:
        self._failures.pop(source, None)
        self._failures[source] = failure


class Call:
    """One call to ``source``, and when it has last made progress."""

    def __init__(self, now: float, source: Source, timeouts: Timeouts, received: int) -> None:
        self.source = source
        self._timeout_s = timeouts.source_s
        self._replied_at: float | None = None
        self._progressed_at = now
        self._proved_at = now
        """When the node has last sent something that it cannot make up."""
        self._moved_at = now
        """When its work has last moved, by its own word."""
        self.is_queued = False
        """Whether it waits for its origin, by its latest heartbeat."""
        self._its_received = 0
        self._own_received = received

    def note_reply(self, now: float) -> None:
        """The node has sent something. The call may have queued until its first reply."""
        if self._replied_at is None:
            self.note_news(now)
        self._replied_at = now

    def note_news(self, now: float) -> None:
        """The node has sent its header, or a new root."""
        self._progressed_at = now
        self._proved_at = now
        self._moved_at = now

    def note_heartbeat(self, now: float, heartbeat: Heartbeat, *, is_trusted: bool) -> bool:
        """Returns whether it is progress: more bytes from the origin, or a wait with a reason."""
        if not is_trusted and now - self._proved_at >= _UNTRUSTED_TIMEOUTS * self._timeout_s:
            return False
        self.is_queued = heartbeat.is_queued
        max_overload_s = _OVERLOADED_TIMEOUTS * self._timeout_s
        if heartbeat.is_queued or heartbeat.received not in (0, self._its_received):
            self._its_received = heartbeat.received
            self._moved_at = now
        elif not (heartbeat.is_overloaded and now < self._moved_at + max_overload_s):
            return False
        self._progressed_at = now
        return True

    def seconds_without_progress(self, now: float, need: Need) -> float:
        """The download's own bytes are progress too, and so is a wait for its readers."""
        if need.received > self._own_received or not need.is_waited_for:
            self._own_received = need.received
            self._progressed_at = now
        return now - self._progressed_at

    def is_answering(self, now: float) -> bool:
        """Whether it sends heartbeats. If it does not, `PeerHealth` tells whether it is alive."""
        return self._replied_at is not None and now - self._replied_at < MAX_HEARTBEAT_S


class _Answer(Struct, frozen=True):
    source: Source
    node: PeerAddress
    readers: Sequence[PeerAddress]


class _Starved(Struct, frozen=True):
    """Since when parents have sent next to nothing, though a called node has had the pieces."""

    since: float
    received: int


class Choice:
    """The sources of one fetch at this moment: the `call`, and the `parents`.

    A fetch gets the whole blob along a plan, or else one range, for which it knows ``holders``.
    Report what happens, then `update`.
    """

    def __init__(self, sources: Sources, holders: Sequence[PeerAddress] | None = None) -> None:
        self._sources = sources
        self._holders = holders
        self.call: Call | None = None
        """The one that should run. A new object means a new call."""
        self.wait: Wait | None = None
        """Why there is no call, though one is needed."""
        self._needs_call = holders is None
        self._answer: _Answer | None = None
        """That of the node that was called last, unless it has failed since."""
        self._attempts = 0
        self._received_at_attempt = 0
        self._interrupted_at = -math.inf
        self._starved: _Starved | None = None
        self._stripes: Sequence[Sequence[PeerAddress]] = ()
        self._plan_requested_at: float | None = None
        """None unless the first plan is waited for."""
        self.batch_size = 0
        """That of the latest `Plan`."""
        self.latest_node_id = ""
        """That of the latest header. The tracker plans with it as the seeder."""

    @property
    def called_node(self) -> PeerAddress | None:
        """The node that has sent its header. It is the last parent of each stripe."""
        return self._answer.node if self._answer is not None else None

    @property
    def called_source(self) -> Source | None:
        """The `called_node`, as it was called."""
        return self._answer.source if self._answer is not None else None

    @property
    def is_calling(self) -> bool:
        """Whether a call runs, or will follow."""
        return self.call is not None or self._needs_call

    @property
    def has_plan(self) -> bool:
        """Whether the wait for the first plan is over."""
        return bool(self._stripes)

    @property
    def is_waiting(self) -> bool:
        """Whether time alone may change the choice, also while bytes arrive."""
        return self.wait is Wait.ELECTION or self._plan_requested_at is not None

    def update(self, now: float, need: Need) -> None:
        """Choose a node to call, if one is needed.

        Raises `Unavailable` if the origin has to send the rest; `NotShared` if that is no failure.
        """
        self._end_wait_for_plan(now)
        self._note_need(now, need)
        if need.has_callers and self._starved_s(now) >= self._sources.timeouts.source_s:
            raise Unavailable("its parents send nothing, and other nodes call it as their seeder")
        if need.must_break_deadlock and self.call and self.call.source.kind is Kind.SEEDER:
            raise NotShared(f"{self.call.source} takes this node for the seeder")
        self.wait = None
        if self.call is not None:
            return
        is_stuck = not need.is_at_seeder or None in self.parents(now)
        if not (self._needs_call or is_stuck):
            return
        try:
            found = self._sources.next_to_call(now, need)
        except Unavailable:
            if is_stuck or self._sources.is_own_turn:  # its parents may be waiting for it
                raise
            self._needs_call = False
            return
        if isinstance(found, Wait):
            self.wait = found
        else:
            self.call = Call(now, found, self._sources.timeouts, need.received)

    def parents(self, now: float) -> list[PeerAddress | None]:
        """The parent of each stripe, if it has one; no stripe while the plan is waited for."""
        stripes = self._stripes if self._holders is None else [self._unplanned(self._holders)]
        is_range = self._holders is not None
        usable = (self._sources.first_usable(now, peers, is_range=is_range) for peers in stripes)
        return [each or self.called_node for each in usable]

    def is_holder(self, parent: PeerAddress) -> bool:
        """Whether ``parent`` is used only because a tracker says that it has the range."""
        answer = self._answer
        named = (answer.node, *answer.readers) if answer is not None else ()
        return self._holders is not None and all(each.node_id != parent.node_id for each in named)

    def is_living_seeder(self, parent: PeerAddress, health: PeerHealth) -> bool:
        """Whether ``parent`` is the last one, and worth waiting for. Threads may call it."""
        answer = self._answer
        if answer is None or parent.address != answer.node.address:
            return False
        return health.is_alive(answer.source.address)

    # The call

    def stall(self, now: float, need: Need) -> Unavailable | None:
        """The error for `call_failed`, if the called node is not worth waiting for any more.

        A seeder that has lost its role gets less time: it may be waiting for its successor.
        """
        if (call := self.call) is None:
            return None
        if need.must_break_deadlock and call.source.kind is Kind.HOLDER:
            return Unavailable("it waits for this node")
        quiet_s = call.seconds_without_progress(now, need)
        if quiet_s < MAX_HEARTBEAT_S:
            return None
        if quiet_s >= _ATTEMPTS * self._sources.timeouts.source_s and call.is_answering(now):
            return Stalled(f"it has made no progress for {quiet_s:.0f} s")
        if not self._sources.has_role(call.source):
            return Unreachable("it has lost its role, and sends nothing")
        return None

    def note_header(self, now: float, node: PeerAddress, readers: Sequence[PeerAddress]) -> None:
        """The called ``node`` permits the read. ``readers`` have asked for the range before."""
        assert self.call is not None
        self.call.note_news(now)
        self._answer = _Answer(self.call.source, node, readers)
        self.latest_node_id = node.node_id
        self._sources.call_answered(self.call.source)
        self._sources.retry_lacking_parents()

    def call_ended(self) -> None:
        """The called node has all that was asked for."""
        self.call = None
        self._needs_call = False

    def call_again(self) -> None:
        """End the call, if there is one, and make a new one."""
        self.call = None
        self._needs_call = True

    def call_failed(self, now: float, error: EagleError, received: int) -> Unavailable:
        """Give the called node up, or call it once more. Returns the reason, which names it.

        One `CallInterrupted` in a minute is excused: the removal of a cluster key ends all
        connections, and another seeder would fetch the blob again.

        Raises a seeder's `DigestMismatch` if it may be about this node's pieces too: those that
        it has ``received``, or that are on their way since a header.
        """
        assert self.call is not None
        source = self.call.source
        may_have_pieces = received > 0 or self._answer is not None
        if isinstance(error, DigestMismatch) and source.kind is Kind.SEEDER and may_have_pieces:
            raise error
        text = str(error) if str(source.address) in str(error) else f"{source}: {error}"
        reason = Unreachable(text) if isinstance(error, Unreachable) else Unavailable(text)
        if isinstance(error, CallInterrupted) and now - self._interrupted_at >= COMPLAINT_TTL_S:
            self._interrupted_at = now
        else:
            self._sources.call_failed(now, source, reason)
            self._answer = None
        self.call_again()
        return reason

    # The parents

    def plan_requested(self, now: float) -> None:
        """No parent is used until the plan comes, or `FIRST_PLAN_S` have passed."""
        self._plan_requested_at = now

    def note_plan(self, stripes: Sequence[Sequence[PeerAddress]], batch_size: int = 0) -> None:
        """By stripe: the parent, then fallbacks. Without stripes, the former plan stays."""
        self._stripes = stripes or self._stripes or [()]
        self._plan_requested_at = None
        self.batch_size = batch_size or self.batch_size

    def parent_failed(
        self, now: float, parent: PeerAddress, error: EagleError, received: int, *, began_at: float
    ) -> bool:
        """As `Sources.parent_failed`. If ``parent`` is the called node, a new call follows."""
        is_range = self._holders is not None
        if not self._sources.parent_failed(
            now, parent, error, began_at=began_at, is_range=is_range
        ):
            return False
        if self._starved is not None and received - self._starved.received >= MIN_PROGRESS:
            self._starved = None
        if self._answer is not None and parent.address == self._answer.node.address:
            if self._is_hopeless(now, error, received):
                self._attempts = 0
                self._starved = None
                reason = error if isinstance(error, Unreachable) else Stalled(str(error))
                self._sources.parent_failed(now, parent, reason, began_at=began_at)
                self._sources.call_failed(now, self._answer.source, reason)
            self._answer = None
            self.call_again()
        return True

    def _is_hopeless(self, now: float, error: EagleError, received: int) -> bool:
        """Count an attempt of the called node. Only those without progress count in a row."""
        min_progress = 1 if isinstance(error, Missing) else (_ATTEMPTS + 1) * MIN_PROGRESS
        if received - self._received_at_attempt >= min_progress:
            self._attempts = 0
        self._attempts += 1
        self._received_at_attempt = received
        if isinstance(error, Unreachable | WrongPiece) or self._attempts >= _ATTEMPTS:
            return True
        is_queued = self.call is not None and self.call.is_queued
        return not is_queued and self._starved_s(now) >= _ATTEMPTS * self._sources.timeouts.source_s

    def _note_need(self, now: float, need: Need) -> None:
        if not (need.is_at_seeder and need.is_waited_for):
            self._starved = None
        elif self._starved is None or need.received - self._starved.received >= MIN_PROGRESS:
            self._starved = _Starved(now, need.received)

    def _starved_s(self, now: float) -> float:
        return now - self._starved.since if self._starved is not None else 0.0

    def _end_wait_for_plan(self, now: float) -> None:
        if self._plan_requested_at is None:
            return
        waited_s = now - self._plan_requested_at
        if waited_s < FIRST_PLAN_S:
            return
        if waited_s >= SILENCE_S or not self._sources.roles.expects_plan():
            self.note_plan(())

    def _unplanned(self, holders: Sequence[PeerAddress]) -> Sequence[PeerAddress]:
        """The holders, then the earlier readers that the called node has named."""
        if (answer := self._answer) is None:
            return holders[:MAX_HOLDERS]
        others = [each for each in holders if each.node_id != answer.node.node_id]
        return [*others[:MAX_HOLDERS], *answer.readers]
