"""Simulates a wave under faults, with the real choice of sources.

Real are `Sources`, `Choice`, `PeerHealth`, `StallDetector` and the tracker's `TrackerState`. This
file stands for `download.fetch`, the seeder's service, the gossip and the network. The cluster has
a key, so whole blobs come by streams. A blob is a set of equal segments, and time advances in steps
of `STEP_S`. A frozen node's clock stands still, as `common.clock` does.

    python -m tests.sim.download_sim SEED     replays a schedule with faults, and prints its log
"""

from __future__ import annotations

import math
import random
import sys
from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from eagle_node.cache.blob_file import WrongPiece
from eagle_node.common.errors import Denied, EagleError, Unavailable, Unreachable
from eagle_node.common.layout import segment_count
from eagle_node.common.net import Address
from eagle_node.download.downloads import DEADLINE_S
from eagle_node.download.sources import (
    MAX_HOLDERS,
    Call,
    Choice,
    Kind,
    Need,
    NotShared,
    Sources,
    Timeouts,
    Wait,
)
from eagle_node.peer.health import (
    MAX_SILENCE_S,
    PING_S,
    SILENCE_S,
    Missing,
    PeerHealth,
    StallDetector,
)
from eagle_node.peer.protocol import HEARTBEAT_S, Heartbeat
from eagle_node.peer.receiver import DamagedPiece
from eagle_node.tracker.messages import PeerAddress, PlanRequest, address_of, pack
from eagle_node.tracker.state import TrackerState
from tests.sim.download_faults import SIZE, Event, Fault, Host, Schedule, faulty
from tests.unit.tracker import builders
from tests.unit.tracker.builders import BLOB, holds, number_of

TIMEOUTS = Timeouts(source_s=3.0)
STEP_S = 0.5
"""A download without bytes looks at its timeouts so often."""
SEGMENTS = segment_count(SIZE)
_SEGMENT = SIZE / SEGMENTS
_ALL = (1 << SEGMENTS) - 1
"""Sets of segments are bit masks."""
_KEY = ("", BLOB, SIZE)
_GOSSIP_S = {Fault.DIES: 1.5, Fault.FREEZES: 5.0, Fault.PAUSES: 5.0}
"""Until the gossip has a node as dead."""
_ANNOUNCE_S = 4.0
_TRACKER_TIMEOUT_S = 2.0
_OVERLOADED_DELAY_S = 2.0
_TRICKLE = 10_000
_ROUNDS = 8
"""Calls and plans take no time. A node has so many of them in a step."""


def _first(segments: int) -> int:
    return (segments & -segments).bit_length() - 1


class Wave:
    """One run of a schedule."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self.now = 0.0
        self.chance = random.Random(schedule.seed)
        self.log: list[str] = []
        self.blamed: list[str] = []
        """Why a source was given up, each time."""
        self.origin_copies = 0.0
        self.origin_resumes_at = 0.0
        self.nodes = [Node(self, number, host) for number, host in enumerate(schedule.hosts)]
        self.by_address = {each.address: each for each in self.nodes}
        self.seeders = self.nodes[: schedule.seeders]
        self.tracker_fault: Event | None = None
        self._replace_tracker()

    def run(self, limit_s: float) -> Wave:
        """Run until no living node pulls any more, or until ``limit_s``."""
        events = list(self.schedule.events)
        while self.now <= limit_s and any(each.is_pulling for each in self.nodes):
            while events and events[0].at <= self.now:
                self._begin(events.pop(0))
            self._elect()
            running = (each for each in self.nodes if each.stop is None)
            uploads = Counter(t.parent for each in running for t in each.transfers.values())
            for node in self.nodes:
                node.step(uploads)
            self.now += STEP_S
        self.tracker.check()
        return self

    def note(self, node: Node | str, text: object) -> None:
        self.log.append(f"{self.now:5.1f} {node}: {text}")

    def is_member(self, address: Address) -> bool:
        node = self.by_address[address]
        return node.stop is None or self.now < node.stop.at + _GOSSIP_S[node.stop.fault]

    def _begin(self, event: Event) -> None:
        fault = event.fault
        self.note(self.nodes[event.host] if fault.is_of_node else "cluster", fault.name)
        if fault.is_of_node:
            self.nodes[event.host].suffer(event)
        elif fault is Fault.ORIGIN_DIES:
            self.origin_resumes_at = math.inf
        elif fault is Fault.ORIGIN_PAUSES:
            self.origin_resumes_at = max(self.origin_resumes_at, self.now + event.lasts_s)
        else:
            self.tracker_fault = event

    def _elect(self) -> None:
        """A role moves ``election_s`` after its holder has stopped."""
        if not self.schedule.has_elections:
            return
        since = self.now - self.schedule.election_s
        for rank, seeder in enumerate(self.seeders):
            if seeder.stop is not None and seeder.stop.at <= since:
                able = [n for n in self.nodes if n.stop is None and n not in self.seeders]
                if able:
                    self.seeders[rank] = self.chance.choice(able)
                    self.note(self.seeders[rank], f"is a seeder in place of {seeder}")
                    self.seeders[rank].announce()
        fault = self.tracker_fault
        if fault is not None and fault.fault is not Fault.TRACKER_LIES and fault.at <= since:
            self.tracker_fault = None
            self._replace_tracker()

    # The tracker

    @property
    def has_tracker(self) -> bool:
        return self.tracker_fault is None or self.tracker_fault.fault is Fault.TRACKER_LIES

    def _replace_tracker(self) -> None:
        self.tracker = TrackerState(interval_s=30.0)
        self.tracker.load(_KEY, (), self.now)
        for node in self.nodes:
            node.wants_plan = node.plan_request is not None
            if node.stop is None:
                node.announce()

    def pass_on_plans(self) -> None:
        """End the long polls whose plans have changed."""
        for _, node_id in self.tracker.take_changed():
            self.nodes[number_of(node_id)].has_new_plan = True

    def plan(self, request: PlanRequest, *, is_long_poll: bool) -> Sequence[Sequence[PeerAddress]]:
        if self.tracker_fault is not None:
            others = [each.peer for each in self.nodes if each.peer.node_id != request.node.node_id]
            return [self.chance.sample(others, 2)]
        if is_long_poll and self.tracker.has_plan(request):
            return self.tracker.current_plan(request).stripes
        plan = self.tracker.plan(request, self.now)
        self.pass_on_plans()
        return plan.stripes

    def holders(self, *but: Node) -> list[Address]:
        members = self.tracker.swarms[_KEY].members.items() if self.has_tracker else ()
        whole = (self.nodes[number_of(key)] for key, each in members if each.segments is None)
        return [each.address for each in whole if each not in but][:MAX_HOLDERS]


class _OpenCall:
    """A call on its way, as `SeederClient` and the called node see it."""

    def __init__(
        self, call: Call, callee: Node, now: float, *, start: int, may_refer: bool
    ) -> None:
        self.call = call
        self.callee = callee
        self.wanted = _ALL >> start << start
        self.may_refer = may_refer
        self.heard_at = now
        self.made_at = callee.wave.now
        self.has_replied = False
        self.is_accepted = False
        self.has_header = False


class _Transfer:
    """A stream of ``segments``."""

    def __init__(self, parent: Node, segments: int, *, must_verify: bool) -> None:
        self.began_at = parent.now
        self.parent = parent
        self.segments = segments
        self.must_verify = must_verify
        self.stalls = StallDetector(parent.address, TIMEOUTS.source_s)
        self.partial = 0.0
        """Bytes of the next segment."""
        self.ping_s: float | None = None
        """How long a ping has been unanswered."""


class Node:
    """A host and its download. It is the `Roles` of its `Sources`."""

    def __init__(self, wave: Wave, number: int, host: Host) -> None:
        self.wave = wave
        self.host = host
        self.number = number
        self.peer = address_of(builders.node(number))
        self.address = self.peer.address
        self.now = 0.0
        """Its own clock."""
        self.health = PeerHealth(wave.is_member, clock=lambda: self.now)
        self.faults: set[Fault] = set()
        self.stop: Event | None = None
        """What has frozen or ended it."""
        self.have = _ALL if host.is_warm else 0
        self.has_file = host.is_warm
        self.received = 0
        self.finished_at = 0.0 if host.is_warm else math.inf
        self.error: EagleError | None = None
        """Why its client's pull has failed."""
        self.has_begun = host.is_warm or host.pulls_at is None
        self.choice: Choice | None = None
        """None unless it downloads from other nodes."""
        self.transfers: dict[tuple[int, int], _Transfer] = {}
        self.plan_request: PlanRequest | None = None
        self.wants_plan = False
        self.has_new_plan = False
        self.called_at = -math.inf
        self._sources = Sources(self, self.health, TIMEOUTS)
        self._open_call: _OpenCall | None = None
        self._available = 0
        self._plan_asked_at = 0.0
        self._announced_at = 0.0
        self._progressed_at = 0.0
        self._from_origin = 0
        """The segments that it is fetching there."""
        self._origin_answers_at = 0.0
        self._origin_partial = 0.0

    def __str__(self) -> str:
        return str(self.address)

    @property
    def is_pulling(self) -> bool:
        has_ended = self.stop is not None and self.stop.fault is not Fault.PAUSES
        is_over = self.finished_at < math.inf or self.error is not None
        return self.host.pulls_at is not None and not has_ended and not is_over

    def suffer(self, event: Event) -> None:
        if event.fault not in _GOSSIP_S:
            self.faults.add(event.fault)
        elif self.stop is None or self.stop.fault is Fault.PAUSES:
            self.stop = event

    def step(self, uploads: Counter[Node]) -> None:
        if (stop := self.stop) is not None:
            if stop.fault is not Fault.PAUSES or self.wave.now < stop.at + stop.lasts_s:
                return
            self.stop = None
        self.now += STEP_S
        if not self.has_begun and self.wave.now >= (self.host.pulls_at or 0.0):
            self._begin_pull()
        if self._from_origin:
            self._read_origin()
        elif self.choice is not None:
            self._fetch(self.choice, uploads)
        if self.have == _ALL and self.finished_at == math.inf:
            self.finished_at = self.wave.now
            self.wave.note(self, "has the blob")
            self._leave_peers()
            self.announce()
        elif self.is_downloading and self.now >= self._announced_at + _ANNOUNCE_S:
            self.announce()

    def announce(self) -> None:
        wave = self.wave
        self._announced_at = self.now
        if not wave.has_tracker:
            return
        here = (index for index in range(SEGMENTS) if self.have >> index & 1)
        announcement = holds(
            builders.node(self.number, seeder=self in wave.seeders),
            size=SIZE,
            segments=None if self.have == _ALL else pack(here, SEGMENTS),
            from_registry=self._from_origin | self.have == _ALL != self.have,
        )
        if not self.has_file:
            announcement = replace(announcement, blobs=())
        wave.tracker.announce(announcement, wave.now)
        wave.pass_on_plans()

    # `Roles`

    def seeders(self) -> Sequence[Address]:
        return [each.address for each in self.wave.seeders]

    def fallback_seeders(self) -> Sequence[Address]:
        wave = self.wave
        others = [each for each in reversed(wave.nodes) if each not in wave.seeders]
        members = [each.address for each in others if wave.is_member(each.address)]
        return members[:2] if wave.schedule.has_elections else []

    def is_self(self, seeder: Address) -> bool:
        return seeder == self.address

    def has_elections(self) -> bool:
        return self.wave.schedule.has_elections

    def expects_plan(self) -> bool:
        return not self.wave.has_tracker

    # Its download

    @property
    def is_downloading(self) -> bool:
        return self.choice is not None or self._from_origin > 0

    def is_fetching(self, segment: int) -> bool:
        return self.choice is not None or bool(self._from_origin >> segment & 1)

    def _begin_pull(self) -> None:
        self.has_begun = True
        if self._from_origin:
            self._use_origin(_ALL)
        elif self.have != _ALL:
            self.choice = Choice(self._sources)
            self._progressed_at = self.now

    def _use_origin(self, segments: int) -> None:
        if not self._from_origin:
            self._origin_answers_at = self.wave.now + self.wave.schedule.origin_delay_s
        self._from_origin |= segments & ~self.have
        if self.has_file:
            self.announce()

    def _read_origin(self) -> None:
        wave = self.wave
        if wave.origin_resumes_at == math.inf:
            self._from_origin = 0
            self.error = Unavailable("the origin is down") if self.has_begun else None
            return
        if self.is_origin_slow:
            return
        if not self.has_file:
            self.has_file = True
            self.announce()
        self._origin_partial += min(self.host.rate, wave.schedule.origin_rate) * STEP_S
        while self._from_origin and self._origin_partial >= _SEGMENT:
            self._origin_partial -= _SEGMENT
            self._add(_first(self._from_origin))
            self._from_origin &= ~self.have
            wave.origin_copies += 1 / SEGMENTS

    @property
    def is_origin_slow(self) -> bool:
        answers_at = max(self._origin_answers_at, self.wave.origin_resumes_at)
        return self._from_origin > 0 and self.wave.now < answers_at

    def _add(self, segment: int) -> None:
        self.have |= 1 << segment
        self.received += int(_SEGMENT)
        self._progressed_at = self.now

    def _leave_peers(self) -> None:
        self.choice = None
        self.plan_request = None
        self.transfers.clear()

    def _fetch(self, choice: Choice, uploads: Counter[Node]) -> None:
        """As `_Fetch.run`."""
        if self.now - self._progressed_at >= DEADLINE_S:
            self.error = Unavailable("only the download's deadline has ended the wait")
            self._leave_peers()
            return
        try:
            self._settle(choice)
            for key, transfer in list(self.transfers.items()):
                self._receive(choice, key, transfer, uploads[transfer.parent])
            if self.have != _ALL:
                self._settle(choice)
        except Unavailable as error:
            self.wave.note(self, f"uses the origin: {error}")
            if not isinstance(error, NotShared):
                self.wave.blamed.append(str(error))
            self._leave_peers()
            self._use_origin(_ALL)

    def _settle(self, choice: Choice) -> None:
        has_callers = self.called_at >= self.wave.now - STEP_S
        for _ in range(_ROUNDS):
            is_at_seeder = choice.latest_node_id != "" and _first(~self.have) < self._available
            need = Need(received=self.received, is_at_seeder=is_at_seeder, has_callers=has_callers)
            if (error := choice.stall(self.now, need)) is not None:
                self._call_failed(choice, error)
            choice.update(self.now, need)
            if choice.wait is Wait.HOLDERS:
                self._sources.add_holders(self.wave.holders(self))
            elif not self._follow_call(choice):
                break
        self._follow_plan(choice)
        self._follow_parents(choice)

    # Calls

    def _follow_call(self, choice: Choice) -> bool:
        """Returns whether the choice has heard of something new."""
        if (call := choice.call) is None:
            return False
        if self._open_call is None or self._open_call.call is not call:
            self.wave.note(self, f"calls {call.source}")
            self._open_call = _OpenCall(
                *(call, self.wave.by_address[call.source.address], self.now),
                start=_first(~self.have),
                may_refer=self._sources.accepts_referral(Kind.SEEDER),
            )
        try:
            return self._read_replies(choice, self._open_call)
        except EagleError as error:
            if isinstance(error, Unreachable):
                self.health.note_unreachable(call.source.address, error)
            self._call_failed(choice, error)
            return True

    def _read_replies(self, choice: Choice, opened: _OpenCall) -> bool:
        callee = opened.callee
        if not self._is_answering(opened):
            return False
        is_due = not opened.has_replied or self.now - opened.heard_at >= HEARTBEAT_S
        if is_due:
            opened.has_replied = True
            opened.heard_at = self.now
            self.health.heard(callee.address)
            opened.call.note_reply(self.now)
        delay_s = _OVERLOADED_DELAY_S if callee.host.is_overloaded else 0.0
        is_working = Fault.HANGS not in callee.faults and self.wave.now >= opened.made_at + delay_s
        if is_working and (holders := callee.answer(opened, self)):
            self._sources.add_holders(holders)
            choice.call_again()
            return True
        if is_working and callee.has_file and not opened.has_header:
            opened.has_header = True
            self.has_file = True
            self._progressed_at = self.now
            choice.note_header(self.now, callee.peer, ())
        lacking = opened.wanted & ~callee.have
        if is_working and opened.has_header and not lacking:
            self._available = SEGMENTS
            choice.call_ended()
        elif is_due:
            self._read_heartbeat(opened, is_working=is_working)
        return False

    def _read_heartbeat(self, opened: _OpenCall, *, is_working: bool) -> None:
        callee = opened.callee
        has_progress = is_working and opened.has_header
        if has_progress:
            self._available = max(self._available, _first(opened.wanted & ~callee.have))
        heartbeat = Heartbeat(
            received=callee.received if has_progress else 0,
            is_queued=callee.is_origin_slow,
            is_overloaded=callee.host.is_overloaded,
        )
        if opened.call.note_heartbeat(self.now, heartbeat, is_trusted=True):
            self._progressed_at = self.now

    def _is_answering(self, opened: _OpenCall) -> bool:
        """Raises `Unreachable` when `PeerHealth.timeout` expires."""
        if (stop := opened.callee.stop) is None:
            return True
        silent_s = self.now - opened.heard_at
        is_slow = self.health.is_alive(opened.callee.address) and silent_s < MAX_SILENCE_S
        if stop.fault is Fault.DIES or (silent_s >= SILENCE_S and not is_slow):
            raise Unreachable(f"seeder {opened.callee} does not answer")
        return False

    def answer(self, opened: _OpenCall, caller: Node) -> list[Address]:
        """As `RootService.fetch`. Returns the holders of a referral, or raises the call's error."""
        if Fault.IS_BANNED in self.faults and not opened.is_accepted:
            raise Denied("the origin refuses it", status=403, code="DENIED")
        lacking = opened.wanted & ~self.have
        if not opened.is_accepted and self.have != _ALL:
            if opened.call.source.kind is Kind.HOLDER:
                raise Unavailable("it does not have the blob")
            fetches_all = self._from_origin | self.have == _ALL
            if opened.may_refer and not fetches_all and (found := self.wave.holders(self, caller)):
                return found
        opened.is_accepted = True
        self.called_at = self.wave.now
        if self.choice is None and lacking & ~self._from_origin:
            if self.wave.origin_resumes_at == math.inf:
                raise Unavailable("its origin is down")
            self._use_origin(lacking)
        return []

    def _call_failed(self, choice: Choice, error: EagleError) -> None:
        self._blame(choice.call_failed(self.now, error, self.received))

    def _blame(self, error: EagleError) -> None:
        self.wave.note(self, error)
        self.wave.blamed.append(str(error))

    # The plan

    def _follow_plan(self, choice: Choice) -> None:
        wave = self.wave
        if not choice.latest_node_id:
            return
        if self.plan_request is None:
            choice.plan_requested(self.now)
            self._plan_asked_at = self.now
            self.wants_plan = True
        if self.wants_plan or self.has_new_plan:
            stalled, unreachable = self._sources.complaints(self.now)
            self.plan_request = PlanRequest(
                node=builders.node(self.number, seeder=self in wave.seeders),
                digest=BLOB,
                size=SIZE,
                stalled=stalled,
                unreachable=unreachable,
                seeder=choice.latest_node_id,
                segments_done=self.have.bit_count(),
            )
            self._request_plan(choice, self.plan_request)

    def _request_plan(self, choice: Choice, request: PlanRequest) -> None:
        wave = self.wave
        if wave.has_tracker:
            stripes = wave.plan(request, is_long_poll=not self.wants_plan)
            self.wants_plan = False
            self.has_new_plan = False
            choice.note_plan(stripes)
        elif wave.tracker_fault is not None and not choice.has_plan:
            is_refused = wave.tracker_fault.fault is Fault.TRACKER_DIES
            if is_refused or self.now - self._plan_asked_at >= _TRACKER_TIMEOUT_S + SILENCE_S:
                choice.note_plan(())

    # Transfers

    def _follow_parents(self, choice: Choice) -> None:
        parents = choice.parents(self.now)
        before = self.transfers
        self.transfers = {}
        for index, peer in enumerate(parents):
            if peer is None:
                continue
            parent = self.wave.by_address[peer.address]
            transfer = before.get(key := (index, len(parents)))
            if transfer is None or transfer.parent is not parent:
                self.wave.note(self, f"gets stripe {index} from {parent}")
                segments = sum(1 << each for each in range(index, SEGMENTS, len(parents)))
                must_verify = self._sources.must_verify(self.now, peer)
                transfer = _Transfer(parent, segments, must_verify=must_verify)
            self.transfers[key] = transfer

    def _receive(
        self, choice: Choice, key: tuple[int, int], transfer: _Transfer, uploads: int
    ) -> None:
        try:
            if transfer.segments & ~self.have:
                self._read_frames(choice, transfer, uploads)
        except (Unavailable, WrongPiece) as error:
            del self.transfers[key]
            peer = transfer.parent.peer
            if choice.parent_failed(
                self.now, peer, error, self.received, began_at=transfer.began_at
            ):
                self._blame(error)
                self.wants_plan |= self._sources.has_complaint(self.now, transfer.parent.peer)

    def _read_frames(self, choice: Choice, transfer: _Transfer, uploads: int) -> None:
        """As the thread of a `Transfer`."""
        parent = transfer.parent
        stalls = transfer.stalls
        if parent.stop is not None:
            self._wait_in_silence(choice, transfer, parent.stop)
            return
        transfer.ping_s = None
        stalls.note_wait(STEP_S)
        segment = _first(transfer.segments & ~self.have)
        if parent.have >> segment & 1 and Fault.PRETENDS_TO_WAIT not in parent.faults:
            self._read_pieces(transfer, uploads)
        elif parent.has_file and (parent.have >> segment & 1 or parent.is_fetching(segment)):
            stalls.note_bytes(1, transfers=len(self.transfers))
            is_at_seeder = segment < self._available
            stalls.note_waiting(is_at_seeder=is_at_seeder, has_received=self.received > 0)
        else:
            raise Missing(f"node {parent} does not have these pieces")
        stalls.check()

    def _read_pieces(self, transfer: _Transfer, uploads: int) -> None:
        parent = transfer.parent
        if Fault.CORRUPTS in parent.faults:
            kind = WrongPiece if transfer.must_verify else DamagedPiece
            raise kind(f"node {parent} has sent a wrong piece")
        uplink = _TRICKLE if Fault.TRICKLES in parent.faults else parent.host.rate
        rate = min(uplink / max(1, uploads), self.host.rate / len(self.transfers))
        transfer.partial += rate * STEP_S
        transfer.stalls.note_bytes(int(rate * STEP_S), transfers=len(self.transfers))
        while transfer.partial >= _SEGMENT and (missing := transfer.segments & ~self.have):
            if not parent.have >> _first(missing) & 1:
                transfer.partial = 0.0
                return
            transfer.partial -= _SEGMENT
            self._add(_first(missing))

    def _wait_in_silence(self, choice: Choice, transfer: _Transfer, stop: Event) -> None:
        parent = transfer.parent
        if stop.fault is Fault.DIES:
            raise Unreachable(f"node {parent} does not answer")
        if transfer.ping_s is None:
            if transfer.stalls.note_wait(STEP_S):
                transfer.ping_s = 0.0
            return
        transfer.ping_s += STEP_S
        if transfer.ping_s >= PING_S:
            is_alive = choice.is_living_seeder(parent.peer, self.health)
            if not (is_alive and transfer.stalls.excuse_slow_ping(transfer.ping_s)):
                raise Unreachable(f"node {parent} does not answer")
            transfer.ping_s = None


if __name__ == "__main__":
    replayed = Wave(faulty(int(sys.argv[1]))).run(limit_s=300.0)
    print(replayed.schedule, *replayed.log, f"{replayed.origin_copies:.2f} copies", sep="\n")
