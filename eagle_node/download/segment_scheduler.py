"""Decides which segments are fetched, and what follows when a parent stalls. No I/O.

A segment goes WAITING (no metainfo) -> READY -> PREPARED (children may connect) -> ACTIVE (dials
its parent) -> DONE. Each stripe has a parent and up to ``window`` ACTIVE segments; `LOOKAHEAD` more
segments are prepared. When a parent is dead, its ACTIVE segments become WITHOUT_PARENT and leave
the window, since the next parent may not know them.

A stripe that gets less than `MIN_PROGRESS` bytes in ``source_timeout_s`` goes to the next
`Fallback`. After progress it returns to the planned parent.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Iterator, Sequence
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import Denied, DigestMismatch, EagleError, NoSpace, Unreachable
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.download.seeder_failover import (
    FallBackToOrigin,
    NextStep,
    OpenStream,
    SeederFailover,
)


class PrepareSegment(Struct, frozen=True):
    """Reserve space for a segment, and let children connect for it. Dial nobody yet."""

    index: int


class StartSegment(Struct, frozen=True):
    """Have a prepared segment dial its parent."""

    index: int


class RequestPlan(Struct, frozen=True):
    """Ask the tracker (again) and dial; ``parent_failed``: the stripe's parent made no progress.

    ``is_unreachable``: it does not even answer.
    """

    parent_failed: bool
    is_unreachable: bool = False
    stripe: int = 0


class ProbeParent(Struct, frozen=True):
    """Find out whether the stripe's parent still accepts connections; if so, dial it again.

    ``pause_s``: first wait so many seconds.
    """

    stripe: int = 0
    pause_s: float = 0.0


class ConnectToAllPeers(Struct, frozen=True):
    """Dial every peer of the stripe's plan for every active segment of it."""

    stripe: int = 0


class Finish(Struct, frozen=True):
    """Nothing that is wanted is missing."""


class Fail(Struct, frozen=True):
    """No other source can help: access is denied, the disk is full, or the digest is wrong."""

    error: EagleError


Ending = Finish | Fail | FallBackToOrigin
"""The download from other nodes is over: actions that come after it are not performed."""
Action = (
    PrepareSegment
    | StartSegment
    | RequestPlan
    | ProbeParent
    | ConnectToAllPeers
    | OpenStream
    | Ending
)


class ParentState(enum.Enum):
    """The state of the peers of a stripe without progress."""

    NONE = enum.auto()
    """Nobody is connected, and the tracker knows nobody."""
    NOTHING_NEW = enum.auto()
    """They have no missing piece: one of their ancestors is at fault."""
    STALLED = enum.auto()
    """One has a missing piece and does not send it, or nobody is connected."""


_PROBE_S = (0.02, 0.32)
"""Pause before a parent is probed: its connections end together, and in a wave that forms it may
learn of a segment some milliseconds after its child. Doubles with each fruitless probe."""
_PROBE_AFTER_S = 1.0
"""A parent is probed after so much silence: a frozen process keeps its connections."""
_ALLOWED_STALLS_WITHOUT_DATA = 2
"""Timeouts allowed to a parent that has nothing new. The faulty ancestor is replaced first."""
_ALLOWED_FIRST_STALLS = 5
"""Timeouts allowed before the first byte, which may pass through a long chain."""

MIN_PROGRESS = 48 << 10
"""Minimum bytes that count as progress. Otherwise a parent that sends 10 kB/s is never replaced."""


class Fallback(enum.IntEnum):
    """How far a stripe has degraded."""

    PLANNED = 0
    NEXT_PARENT = 1
    ALL_PEERS = 2
    NEXT_SEEDER = 3
    ORIGIN = 4


class StripeState(Struct):
    """A stripe of a download, with a parent of its own. All times are the caller's, in seconds."""

    progress_at: float
    planning: bool = False
    """No segment is started before the tracker has answered."""
    fallback: Fallback = Fallback.PLANNED
    _probe_at: float = -math.inf
    """When the latest probe of the parent is, or was, due."""
    _probes: int = 0
    """Probes of the parent since the last progress."""
    _received: int = 0
    """Bytes since `progress_at`."""
    _has_progressed: bool = False
    """Whether any bytes have arrived."""
    _nothing_new_at: float = -math.inf
    """When its parent last had nothing to give."""

    def progressed(self, now: float, count: int) -> None:
        """Count arrived bytes. Enough of them restart the timeout."""
        self._probes = 0
        self._has_progressed = True
        self._received += count
        if self._received >= MIN_PROGRESS:
            self.progress_at = now
            self._received = 0
            self.fallback = Fallback.PLANNED

    def probe(self, now: float) -> float | None:
        """The delay of a probe after a lost connection; None if one is pending."""
        if now < self._probe_at:
            return None
        minimum, maximum = _PROBE_S
        pause_s: float = min(maximum, minimum * 2**self._probes)
        self._probes += 1
        self._probe_at = now + pause_s
        return pause_s

    def should_probe(self, quiet_s: float, now: float) -> bool:
        """Whether to probe a parent that is merely quiet: once per `_PROBE_AFTER_S`."""
        if min(quiet_s, now - self._probe_at) < _PROBE_AFTER_S:
            return False
        self._probe_at = now
        return True

    def stalled_s(self, parent: ParentState, quiet_s: float, now: float) -> float:
        """Seconds for which the parent has had pieces and sent none.

        In a long chain, nodes wait for seconds until their parent has its first piece.
        """
        if parent is ParentState.NOTHING_NEW:
            self._nothing_new_at = now
            return quiet_s
        return min(quiet_s, now - self._nothing_new_at)

    def allowed_stalls(self, parent: ParentState) -> int:
        """Timeouts allowed before the next fallback."""
        if parent is not ParentState.NOTHING_NEW:
            return 1
        return _ALLOWED_STALLS_WITHOUT_DATA if self._has_progressed else _ALLOWED_FIRST_STALLS

    def next_fallback(self, parent: ParentState, now: float) -> Fallback:
        """Go to the next fallback that can help, and restart the timeout."""
        self.progress_at = now
        self._received = 0
        minimum = Fallback.NEXT_SEEDER if parent is ParentState.NONE else Fallback.NEXT_PARENT
        self.fallback = Fallback(min(max(self.fallback + 1, minimum), Fallback.ORIGIN))
        return self.fallback


LOOKAHEAD = 12
"""Segments beyond the window that are prepared: a child's window may be ahead of its parent's."""
_ALLOWED_SEEDER_STALLS = 3
"""Timeouts allowed to a seeder, whose registry may be slow."""


class SegmentState(enum.IntEnum):
    """Of one segment."""

    WAITING = enum.auto()
    READY = enum.auto()
    PREPARED = enum.auto()
    ACTIVE = enum.auto()
    WITHOUT_PARENT = enum.auto()
    DONE = enum.auto()


_HELD = (SegmentState.PREPARED, SegmentState.ACTIVE, SegmentState.WITHOUT_PARENT)
"""States of unfinished segments that have reserved space."""


class SegmentScheduler:
    """Schedules one download from other nodes. Each event returns the actions to perform.

    The caller starts ``failover``, and reports heartbeats and elections to it.
    Invariant: at most ``window`` segments of a stripe are ACTIVE.
    """

    def __init__(
        self,
        failover: SeederFailover,
        *,
        window: int,
        source_timeout_s: float,
        clock: Clock = monotonic,
    ) -> None:
        self._failover = failover
        self._window = window
        self._clock = clock
        self._has_ranges = False
        self._source_timeout_s = source_timeout_s
        self._segments: dict[SegmentState, set[int]] = {state: set() for state in SegmentState}
        self._wanted: tuple[int, ...] | None = None
        self._has_layout = False
        self._plan_requested = False
        self._stripes = [StripeState(clock())]

    def layout_arrived(
        self, segments: int, have: Collection[int], *, has_torrents: bool = True
    ) -> list[Action]:
        """The seeder has sent the size; segments in ``have`` are here already.

        ``has_torrents`` is False for a small blob that comes with the seeder's answer.
        """
        self._failover.heard()
        if not self._has_layout:
            self._has_layout = True
            self._move(range(segments), SegmentState.WAITING)
            self._move(have, SegmentState.DONE)
        if self._plan_requested or not has_torrents:
            return self._fill_window()
        self._plan_requested = True
        for state in self._stripes:
            state.planning = True
        return [RequestPlan(parent_failed=False), *self._fill_window()]

    def requests_changed(self, indices: Sequence[int], *, has_ranges: bool = False) -> list[Action]:
        """What is missing and wanted has changed; most urgent first.

        ``has_ranges``: ranges of other segments are wanted too, which come without torrents.
        """
        lacked = self._lacks_metainfo()
        self._wanted = tuple(indices)
        self._has_ranges = has_ranges
        if self._lacks_metainfo() and not lacked:
            self._failover.heard_at = self._clock()  # the wait for the seeder starts now
        return self._fill_window()

    def metainfo_arrived(self, index: int) -> list[Action]:
        """The seeder has sent a segment's metainfo."""
        self._failover.heard()
        if index in self._segments[SegmentState.WAITING]:
            self._move([index], SegmentState.READY)
        return self._fill_window()

    def segment_arrived(self, index: int) -> list[Action]:
        """A segment is whole."""
        self.bytes_arrived(index)
        self._move([index], SegmentState.DONE)
        return self._fill_window()

    def bytes_arrived(self, index: int, count: int = MIN_PROGRESS) -> None:
        """``count`` bytes of a segment have come; by default enough to be progress."""
        self._stripe_of(index).progressed(self._clock(), count)

    def parent_lost(self, stripe: int) -> list[Action]:
        """A connection to a stripe's parent has ended.

        The parent may be gone, frozen, or not know the segment yet. If it answers, it is redialled.
        """
        pause_s = self._stripe_of(stripe).probe(self._clock())
        return [] if pause_s is None else [ProbeParent(stripe, pause_s)]

    def parent_unreachable(self, stripe: int) -> list[Action]:
        """A stripe's parent refuses connections: it is not waited for."""
        state = self._stripe_of(stripe)
        if state.planning:
            return []
        state.planning = True
        state.progress_at = self._clock()
        self._move(self._active(stripe), SegmentState.WITHOUT_PARENT)
        plan = RequestPlan(parent_failed=True, is_unreachable=True, stripe=stripe)
        return [plan, *_actions(self._failover.recheck())]

    def planned(self, stripes: int) -> list[Action]:
        """The tracker has answered, or cannot be reached; segments are dealt to ``stripes``."""
        if stripes != len(self._stripes):
            oldest = self._stripes[0]
            self._stripes = [replace(oldest) for _ in range(stripes)]
            for stripe in range(stripes):
                surplus = self._active(stripe)[self._window :]
                self._move(surplus, SegmentState.WITHOUT_PARENT)
        for state in self._stripes:
            state.planning = False
        return self._fill_window()

    def stream_ended(self, error: EagleError | None) -> list[Action]:
        """The seeder has sent all metainfo (``error`` None), or cannot go on."""
        self._failover.ended(is_unreachable=isinstance(error, Unreachable))
        if isinstance(error, Denied | NoSpace):
            return [Fail(error)]
        if isinstance(error, DigestMismatch) and self._has_layout:
            # The announced segments belong to a wrong blob. Clients may have read the complete
            # ones, so the registry can take over only if there are none.
            return [Fail(error) if self._in(SegmentState.DONE) else FallBackToOrigin(str(error))]
        if error is None or not self._needs_seeder():
            return self._fill_window()
        if self._failover.is_over and self._in(SegmentState.READY, *_HELD):
            return []
        return _actions(self._failover.next(str(error)))

    def tick(self, parents: Sequence[ParentState]) -> list[Action]:
        """Time has passed; ``parents`` by stripe, `ParentState.STALLED` where none is given."""
        actions: list[Action] = []
        if self._lacks_metainfo():
            actions += _actions(self._failover.leave_former_seeder())
        if self._needs_seeder():
            actions += _actions(self._failover.retry())
        return [*actions, *self._degrade_quiet(parents), *self._fill_window()]

    def quiet_s(self) -> list[float]:
        """Seconds without progress, by stripe."""
        now = self._clock()
        return [
            now - (state.progress_at if self._busy(stripe) else self._failover.heard_at)
            for stripe, state in enumerate(self._stripes)
        ]

    def check(self) -> None:
        """Assert the invariants."""
        for stripe in range(len(self._stripes)):
            assert len(self._active(stripe)) <= self._window
        assert len(self._in(*_HELD)) <= self._window * len(self._stripes) + LOOKAHEAD

    def _stripe_of(self, index: int) -> StripeState:
        """A segment's, or a stripe's."""
        return self._stripes[index % len(self._stripes)]

    def _active(self, stripe: int) -> list[int]:
        return self._of(stripe, SegmentState.ACTIVE)

    def _busy(self, stripe: int) -> bool:
        return bool(self._of(stripe, SegmentState.ACTIVE, SegmentState.WITHOUT_PARENT))

    def _of(self, stripe: int, *states: SegmentState) -> list[int]:
        stripes = len(self._stripes)
        return [index for index in self._in(*states) if index % stripes == stripe]

    def _in(self, *states: SegmentState) -> list[int]:
        return sorted([index for state in states for index in self._segments[state]])

    def _move(self, indices: Collection[int], state: SegmentState) -> None:
        if indices:
            for segments in self._segments.values():
                segments.difference_update(indices)
            self._segments[state].update(indices)

    def _wanted_in(self, state: SegmentState) -> Iterator[int]:
        """The wanted segments in ``state``, most urgent first."""
        segments = self._segments[state]
        return islice(filter(segments.__contains__, self._wanted or ()), len(segments))

    def _fill_window(self) -> list[Action]:
        if self._wanted is None or not self._has_layout:
            return []
        if self._segments[SegmentState.DONE].issuperset(self._wanted):
            return [] if self._has_ranges else [Finish()]
        if all(state.planning for state in self._stripes):
            return []
        held = self._in(*_HELD)
        room = self._window * len(self._stripes) + LOOKAHEAD - len(held)
        preparing = list(islice(self._wanted_in(SegmentState.READY), max(0, room)))
        self._move(preparing, SegmentState.PREPARED)
        starting = [
            index for stripe in range(len(self._stripes)) for index in self._starting(stripe)
        ]
        starting.sort(key=self._wanted.index)
        self._move(starting, SegmentState.ACTIVE)
        if not held and not preparing and not self._failover.is_open:
            return _actions(self._failover.next("the seeder did not announce all segments"))
        return [*map(PrepareSegment, preparing), *map(StartSegment, starting)]

    def _starting(self, stripe: int) -> Sequence[int]:
        """The segments that fit into a stripe's window. The first one starts the timeout."""
        state, stripes = self._stripes[stripe], len(self._stripes)
        if state.planning:
            return []
        free = self._window - len(self._active(stripe))
        prepared = (i for i in self._wanted_in(SegmentState.PREPARED) if i % stripes == stripe)
        starting = list(islice(prepared, max(0, free)))
        if starting and not self._busy(stripe):
            state.progress_at = self._clock()
        return starting

    def _lacks_metainfo(self) -> bool:
        """Whether the layout, or the metainfo of a wanted segment, is missing."""
        waiting = self._segments[SegmentState.WAITING]
        return not self._has_layout or not waiting.isdisjoint(self._wanted or ())

    def _needs_seeder(self) -> bool:
        """Whether a seeder has to send metainfo, or the blob in place of a dead parent."""
        return self._lacks_metainfo() or self._failover.is_rechecked

    def _degrade_quiet(self, parents: Sequence[ParentState]) -> list[Action]:
        """The actions for the stripes that make no progress."""
        actions: list[Action] = []
        now = self._clock()
        for stripe, quiet_s in enumerate(self.quiet_s()):
            state, busy = self._stripes[stripe], self._busy(stripe)
            parent = parents[stripe] if stripe < len(parents) else ParentState.STALLED
            stalls = state.allowed_stalls(parent) if busy else _ALLOWED_SEEDER_STALLS
            if state.stalled_s(parent, quiet_s, now) < stalls * self._source_timeout_s:
                if busy and state.should_probe(quiet_s, now):
                    actions.append(ProbeParent(stripe))
            elif busy:
                actions += self._degrade(stripe, parent)
            elif self._awaits_seeder(stripe) and now > self._failover.heard_at:
                self._failover.heard_at = now
                actions += _actions(self._failover.next("the seeder makes no progress"))
        return actions

    def _awaits_seeder(self, stripe: int) -> bool:
        """Whether a stripe without active segments still lacks some."""
        if not self._has_layout or self._wanted is None:
            return True
        stripes = len(self._stripes)
        missing = (i for i in self._wanted if i not in self._segments[SegmentState.DONE])
        return any(index % stripes == stripe for index in missing)

    def _degrade(self, stripe: int, parent: ParentState) -> list[Action]:
        """The actions of the next fallback of a stalled stripe."""
        failed = parent is not ParentState.NOTHING_NEW
        match self._stripes[stripe].next_fallback(parent, self._clock()):
            case Fallback.NEXT_PARENT if failed:
                return [RequestPlan(parent_failed=True, stripe=stripe)]
            case Fallback.NEXT_PARENT | Fallback.ALL_PEERS:
                return [RequestPlan(parent_failed=failed, stripe=stripe), ConnectToAllPeers(stripe)]
            case Fallback.NEXT_SEEDER:
                if sum(each.fallback is Fallback.NEXT_SEEDER for each in self._stripes) > 1:
                    return [ConnectToAllPeers(stripe)]  # another stripe has asked the next seeder
                step = self._failover.next("the swarm makes no progress")
                return [ConnectToAllPeers(stripe), *_actions(step)]
            case _:
                return [FallBackToOrigin("the swarm makes no progress")]


def _actions(step: NextStep) -> list[Action]:
    return [] if step is None else [step]
