"""One member, without I/O: SWIM's failure detector and dissemination, with Lifeguard.

``handle(event, now)`` is the only way to change the state. It returns what is to be done.
"""

from __future__ import annotations

import enum
import heapq
import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Generic, TypeVar, assert_never

from msgspec import Struct

from eagle_node.cluster.swim.failure_detector import Deadline, FailureDetector
from eagle_node.cluster.swim.members import (
    Alone,
    Change,
    ClusterFound,
    DuplicateId,
    MemberList,
    PendingChanges,
    Table,
)
from eagle_node.cluster.swim.messages import (
    MAX_DATAGRAM,
    Ack,
    Dead,
    Member,
    MemberState,
    Message,
    Nack,
    NodeMetadata,
    Packet,
    Ping,
    PingReq,
    PushPull,
    RawId,
    encode,
)
from eagle_node.cluster.swim.timing import LocalHealth, SwimTiming
from eagle_node.cluster.swim.transport import OVERHEAD
from eagle_node.common.net import Address


class PacketArrived(Struct, frozen=True):
    """A datagram of this cluster came from ``source``."""

    packet: Packet
    source: Address


class PushPullArrived(Struct, frozen=True):
    """The other side of a push-pull has sent its members.

    ``dialled`` is the address that this side dialled; None if the other side dialled.
    """

    push_pull: PushPull
    dialled: Address | None
    is_joining: bool = False
    """Whether this node was alone when the push-pull began. A long list arrives in batches."""


class PushPullFailed(Struct, frozen=True):
    """No node of this cluster answered at a dialled address."""

    address: Address


class ConnectionRefused(Struct, frozen=True):
    """A member's host refused a connection, so its process has ended."""

    member: Member


class TimerExpired(Struct, frozen=True):
    """The time `SwimNode.due` has been reached."""


class MetadataSet(Struct, frozen=True):
    """This node has new metadata."""

    meta: NodeMetadata


class JoinAddressesSet(Struct, frozen=True):
    """The join addresses have changed."""

    addresses: frozenset[Address]


class LeaveRequested(Struct, frozen=True):
    """This node is about to stop, and should gossip that it leaves."""


Event = (
    PacketArrived
    | PushPullArrived
    | PushPullFailed
    | ConnectionRefused
    | TimerExpired
    | MetadataSet
    | JoinAddressesSet
    | LeaveRequested
)


class SendDatagram(Struct, frozen=True):
    """Send a datagram."""

    to: Address
    packet: Packet


class StartPushPull(Struct, frozen=True):
    """Dial an address for a push-pull; the outcome comes back as an event."""

    address: Address
    is_full: bool = True
    """False: both sides probably know the same members, so checksums are enough."""


class CheckProcess(Struct, frozen=True):
    """Connect to a member by TCP. Only a refused connection causes an event."""

    member: Member


class Notify(Struct, frozen=True):
    """Report a change to the rest of the program."""

    change: Change


Effect = SendDatagram | StartPushPull | CheckProcess | Notify
K = TypeVar("K", bound=Hashable)


class Timers(Generic[K]):
    """At most one deadline for each key.

    Invariant: every entry of ``_due`` is in ``_heap``; other entries of the heap are void.
    """

    def __init__(self) -> None:
        self._due: dict[K, tuple[float, int]] = {}
        self._heap: list[tuple[float, int, K]] = []
        self._sequence = 0

    def __contains__(self, key: K) -> bool:
        return key in self._due

    @property
    def next(self) -> float:
        """The earliest deadline; infinity when there is none."""
        while self._heap and self._due.get(self._heap[0][2]) != self._heap[0][:2]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else math.inf

    def set(self, key: K, due: float) -> None:
        """Set or replace the deadline of ``key``."""
        self._sequence += 1
        self._due[key] = due, self._sequence
        heapq.heappush(self._heap, (due, self._sequence, key))

    def cancel(self, key: K) -> None:
        """Forget a deadline, if there is one."""
        self._due.pop(key, None)

    def pop_due(self, now: float) -> Iterator[K]:
        """Remove and yield the keys whose deadlines have passed, earliest first."""
        while self.next <= now:
            key = heapq.heappop(self._heap)[2]
            del self._due[key]
            yield key

    def delay(self, by: float, which: Callable[[K], bool]) -> None:
        """Move the deadlines of some keys."""
        for key, (due, _) in list(self._due.items()):
            if which(key):
                self.set(key, due + by)


_MAX_DIALS = 8
"""Addresses that a node dials per attempt while it is alone."""


class JoinAddresses:
    """The join addresses, and the back-off between attempts.

    The addresses in ``own`` lead to this node, and are not dialled again.
    """

    def __init__(self, rng: random.Random, *, first_s: float, usual_s: float) -> None:
        self._rng = rng
        self._first_s = first_s
        self._usual_s = usual_s
        self._pause_s = first_s
        self.addresses: frozenset[Address] = frozenset()
        self.own: set[Address] = set()
        self.is_logged_alone = False

    def set(self, addresses: frozenset[Address]) -> None:
        """Replace the addresses. A new address resets the back-off."""
        if addresses - self.addresses:
            self._pause_s = self._first_s
        self.addresses = addresses

    def choose(self, table: Table) -> list[Address]:
        """The addresses to dial now.

        A node that is alone dials several. Any other node dials at most one, with a probability
        that falls with the cluster size. So the whole cluster makes only a few attempts.
        """
        dead, live = table.dead, table.live_count
        joins = self._non_members(self.addresses, table.addresses()) if self.addresses else []
        if not live:
            candidates = [*joins, *self._non_members((member.address for member in dead), ())]
            return self._rng.sample(candidates, min(_MAX_DIALS, len(candidates)))
        lost = [*joins, *(member.address for member in dead)]
        if not lost or self._rng.random() > (len(lost) + 1) / (len(lost) + live):
            return []
        return [self._rng.choice(lost)]

    def pause_s(self, *, alone: bool) -> float:
        """Seconds until the next attempt."""
        if not alone:
            self._pause_s = self._first_s
            return self._usual_s * self._rng.uniform(0.8, 1.2)
        pause = self._pause_s
        self._pause_s = min(2 * pause, self._usual_s)
        return pause * self._rng.uniform(0.8, 1.2)

    def _non_members(
        self, addresses: Iterable[Address], live: Collection[Address]
    ) -> list[Address]:
        return sorted({*addresses} - {*live} - self.own, key=str)


_UNKNOWN_SENDER_PAUSE_S = 1.0
"""Minimum interval between push-pulls with unknown senders of datagrams."""
_MAX_REFUTATIONS = 5
"""This many within `_REFUTED_WITHIN_S` mean that the node is unreachable. Stalls cause fewer."""
_REFUTED_WITHIN_S = 60.0
_MAX_FULL_MEMBERS = 16
"""A longer member list has more bytes than its checksums."""
_MAX_PAYLOAD = MAX_DATAGRAM - OVERHEAD - 2
"""Bytes for the message and the updates. Two bytes are reserved for the number of updates."""


class PeriodicTask(enum.Enum):
    """The periodic timers."""

    PROBE = enum.auto()
    GOSSIP = enum.auto()
    PUSH_PULL = enum.auto()
    RECONNECT = enum.auto()


class FinalPing(Struct, frozen=True):
    """The timer of the last ping before a suspect is declared dead."""

    suspect: RawId


Timer = PeriodicTask | Deadline | FinalPing | RawId
"""A node id is the timer of that member's suspicion."""


class SwimNode:
    """One member.

    Invariants: each waiting ping and each suspicion has a timer; own state is ALIVE or LEFT.
    """

    def __init__(
        self, own: Member, *, timing: SwimTiming, rng: random.Random, instance: int, now: float
    ) -> None:
        self._timing = timing
        self._rng = rng
        self._instance = instance
        self._now = now
        self._timers: Timers[Timer] = Timers()
        self._health = LocalHealth(timing.max_health)
        self._member_list = MemberList(own, timing=timing, rng=rng)
        self._detector = FailureDetector(
            self._member_list,
            self._health,
            timing=timing,
            rng=rng,
            send=self._send,
            check_process=self._check_process,
            deadline=self._set_deadline,
        )
        self._join_addresses = JoinAddresses(
            rng, first_s=timing.first_join_delay_s, usual_s=timing.reconnect_interval_s
        )
        self._unknown_sender_due = now
        self._alone = True
        self._refuted_at: deque[float] = deque(maxlen=_MAX_REFUTATIONS)
        """The times of this node's last refutations."""
        self._out: list[Effect] = []
        self._timers.set(PeriodicTask.PROBE, now + rng.random() * timing.probe_interval_s)
        self._timers.set(PeriodicTask.PUSH_PULL, now + rng.random() * timing.push_pull_interval_s)
        self._timers.set(PeriodicTask.RECONNECT, now)

    @property
    def due(self) -> float:
        """When the node needs the next `TimerExpired`."""
        return self._timers.next

    @property
    def own(self) -> Member:
        """This node's own entry."""
        return self._member_list.own

    @property
    def health(self) -> int:
        """The local health multiplier; 0 is healthy."""
        return self._health.score

    def members(self) -> dict[RawId, Member]:
        """All known members, including this node and the departed ones."""
        return {self.own.id: self.own, **self._member_list.table.by_id}

    def member(self, node_id: RawId) -> Member | None:
        """The member with this id, if it is known."""
        return self.own if node_id == self.own.id else self._member_list.table.get(node_id)

    @property
    def live_count(self) -> int:
        """The number of other members that are alive or suspect."""
        return self._member_list.table.live_count

    @property
    def suspect_count(self) -> int:
        """The number of suspects."""
        return len(self._member_list.suspicions)

    def is_unreachable(self, now: float) -> bool:
        """Whether this node is suspected so often that its address must be unreachable."""
        refuted = self._refuted_at
        return len(refuted) == _MAX_REFUTATIONS and now - refuted[0] <= _REFUTED_WITHIN_S

    def push_pull_request(self, *, is_full: bool = True) -> PushPull:
        """What this node sends when it starts a push-pull. For ``is_full`` see `StartPushPull`."""
        table = self._member_list.table
        if is_full or table.live_count < _MAX_FULL_MEMBERS:
            return PushPull(self.own.id, self._instance, self._member_list.own_table())
        return PushPull(self.own.id, self._instance, (self.own,), table.checksums(self.own))

    def push_pull_reply(self, request: PushPull) -> PushPull:
        """What this node replies, after it has merged ``request``."""
        return PushPull(self.own.id, self._instance, self._member_list.own_table(request.checksums))

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        """The effects of ``event``, to be performed in order."""
        self._now = now
        match event:
            case PacketArrived():
                self._on_packet(event.packet, event.source)
            case PushPullArrived():
                self._on_push_pull(event)
            case PushPullFailed():
                self._unreachable(event.address)
            case ConnectionRefused():
                self._member_list.process_ended(event.member, now)
            case TimerExpired():
                self._tick()
            case MetadataSet():
                self._member_list.set_metadata(event.meta)
            case JoinAddressesSet():
                if event.addresses != self._join_addresses.addresses:
                    self._join_addresses.set(event.addresses)
                    self._timers.set(PeriodicTask.RECONNECT, now)
            case LeaveRequested():
                self._member_list.leave()
                self._timers.set(PeriodicTask.GOSSIP, now)
            case _:
                assert_never(event)
        self._advance()
        effects, self._out = self._out, []
        return effects

    def check(self) -> None:
        """Assert the invariants."""
        self._member_list.check()
        for deadlines in self._detector.waiting():
            assert any(deadline in self._timers for deadline in deadlines)
        assert all(node_id in self._timers for node_id in self._member_list.suspicions)
        assert self.own.state in (MemberState.ALIVE, MemberState.LEFT)
        assert 0 <= self._health.score <= self._timing.max_health

    # Input

    def _on_packet(self, packet: Packet, source: Address) -> None:
        own_id = self.own.id
        if packet.sender == own_id:
            self._report_duplicate(self._detector.handle_own_id(packet.message, source))
            return
        for update in packet.updates:
            self._member_list.apply_update(update, self._now)
        match packet.message:
            case Ping(nonce, target):
                if target == own_id:
                    self._send(source, Ack(nonce), packet.sender)
            case PingReq():
                self._detector.relay(packet.message, source)
            case Ack(nonce):
                self._detector.acked(nonce, packet.sender)
            case Nack(nonce):
                self._detector.nacked(nonce, packet.sender)
            case None:
                pass
            case _:
                assert_never(packet.message)
        if (
            self._member_list.table.get(packet.sender) is None
            and self._now >= self._unknown_sender_due
        ):
            self._unknown_sender_due = self._now + _UNKNOWN_SENDER_PAUSE_S
            self._start_push_pull(source, is_full=False)

    def _on_push_pull(self, event: PushPullArrived) -> None:
        push_pull, dialled = event.push_pull, event.dialled
        if push_pull.sender != self.own.id:
            self._member_list.merge(push_pull, self._now, is_joining=event.is_joining)
        elif push_pull.instance == self._instance:
            if dialled is not None:
                self._join_addresses.own.add(dialled)
        else:
            theirs = (each for each in push_pull.members if each.id == push_pull.sender)
            for duplicate in theirs:
                self._report_duplicate(self._detector.duplicate(duplicate.address))

    def _unreachable(self, address: Address) -> None:
        join_addresses = self._join_addresses
        if (
            self._alone
            and address in join_addresses.addresses
            and not join_addresses.is_logged_alone
        ):
            join_addresses.is_logged_alone = True
            self._out.append(Notify(Alone(join_addresses.addresses - join_addresses.own)))

    # Time

    def _tick(self) -> None:
        late_s = self._now - self._timers.next
        if late_s > self._timing.stall_s:
            self._extend_deadlines(late_s + self._timing.ack_timeout_s)
        for timer in self._timers.pop_due(self._now):
            self._on_timer(timer)
            self._advance()

    def _extend_deadlines(self, seconds: float) -> None:
        """Extend all deadlines after a stall of this process.

        ``seconds`` includes one ack timeout, because acks may still wait in the socket buffer.
        """
        self._health.worsen()
        self._timers.delay(seconds, lambda timer: not isinstance(timer, PeriodicTask))
        for suspicion in self._member_list.suspicions.values():
            suspicion.delay(seconds)

    def _on_timer(self, timer: Timer) -> None:
        match timer:
            case PeriodicTask.PROBE:
                self._probe()
            case PeriodicTask.GOSSIP:
                self._gossip()
            case PeriodicTask.PUSH_PULL:
                pause_s = self._timing.push_pull_interval_s
                self._timers.set(timer, self._now + pause_s * self._rng.uniform(0.8, 1.2))
                self._member_list.table.forget(self._now - self._timing.retain_s)
                for member in self._member_list.table.sample(1):
                    self._start_push_pull(member.address, is_full=False)
            case PeriodicTask.RECONNECT:
                self._timers.set(timer, self._now + self._join_addresses.pause_s(alone=self._alone))
                for address in self._join_addresses.choose(self._member_list.table):
                    self._start_push_pull(address)
            case tuple():
                self._detector.expired(timer, self._now)
            case FinalPing(suspect):
                # This node may have missed the refutation. The ack carries it.
                address = self._member_list.table.by_id[suspect].address
                self._send(address, Ping(self._rng.getrandbits(64), suspect), suspect)
            case bytes():
                self._member_list.suspicion_expired(timer, self._now)
            case _:
                assert_never(timer)

    def _probe(self) -> None:
        """Ping the next member of the round (SWIM, section 3.1)."""
        pause_s = self._timing.probe_interval_s * self._health.factor
        self._timers.set(PeriodicTask.PROBE, self._now + pause_s)
        if not self._member_list.has_left and (target := self._member_list.table.next_target()):
            self._detector.probe(target)

    def _gossip(self) -> None:
        """Send updates to random members (SWIM, section 4.1), and let a dead member refute."""
        if not self._member_list.broadcasts:
            return
        self._timers.set(PeriodicTask.GOSSIP, self._now + self._timing.gossip_interval_s)
        table = self._member_list.table
        targets = table.sample(self._timing.gossip_fanout)
        since = self._now - self._timing.gossip_to_dead_s
        for member in itertools.islice(table.recently_dead(since), 1):
            # No queued updates: each would lose one of its transmissions.
            packet = Packet(self.own.id, None, (Dead(member.id, member.incarnation),))
            self._out.append(SendDatagram(member.address, packet))
        if not targets:
            self._member_list.broadcasts.take(_MAX_PAYLOAD, self._transmissions)
        for member in targets:
            self._send(member.address, None, member.id)

    def _advance(self) -> None:
        """Turn the changes of the member list into effects and timers."""
        if (pending := self._member_list.take_pending()) is not None:
            self._handle_changes(pending)
        if self._member_list.broadcasts and PeriodicTask.GOSSIP not in self._timers:
            self._timers.set(PeriodicTask.GOSSIP, self._now)

    def _handle_changes(self, pending: PendingChanges) -> None:
        self._out += map(Notify, pending.changes)
        for node_id in pending.suspicions:
            suspicion = self._member_list.suspicions.get(node_id)
            if suspicion is None:
                self._timers.cancel(node_id)
                self._timers.cancel(FinalPing(node_id))
            else:
                # A late confirmation can move the end of a suspicion into the past.
                ping_at = max(self._now, suspicion.due - self._timing.final_ping_s)
                self._timers.set(FinalPing(node_id), ping_at)
                self._timers.set(node_id, max(suspicion.due, ping_at + self._timing.ack_timeout_s))
        self._health.worsen(pending.refutations)
        self._refuted_at.extend([self._now] * pending.refutations)
        for member in pending.reported_dead:
            self._check_process(member)
        for address in pending.conflicting_addresses:
            if address not in self._join_addresses.own:
                self._detector.check_duplicate(address)
        alone = not self._member_list.table.live_count
        if alone != self._alone:
            self._alone = alone
            self._alone_changed()

    def _alone_changed(self) -> None:
        """The first other member was found, or the last one lost."""
        self._timers.set(
            PeriodicTask.RECONNECT, self._now + self._join_addresses.pause_s(alone=self._alone)
        )
        for member in self._member_list.table.sample(1):
            self._out.append(Notify(ClusterFound(member)))
            self._join_addresses.is_logged_alone = False

    # Output

    @property
    def _transmissions(self) -> int:
        return self._timing.transmissions(self._member_list.size)

    def _set_deadline(self, deadline: Deadline, seconds: float | None) -> None:
        if seconds is None:
            self._timers.cancel(deadline)
        else:
            self._timers.set(deadline, self._now + seconds)

    def _start_push_pull(self, address: Address, *, is_full: bool = True) -> None:
        if not self._member_list.has_left:
            self._out.append(StartPushPull(address, is_full))

    def _check_process(self, member: Member) -> None:
        if not self._member_list.has_left:
            self._out.append(CheckProcess(member))

    def _report_duplicate(self, theirs: Address | None) -> None:
        if theirs is not None:
            self._out.append(Notify(DuplicateId(self.own.node_id, self.own.address, theirs)))

    def _send(self, to: Address, message: Message | None, receiver: RawId | None) -> None:
        """Send a packet with as many updates as fit. An update about the receiver comes first."""
        about = self._member_list.about(receiver) if receiver is not None else None
        packet = Packet(self.own.id, message, () if about is None else (about,))
        if broadcasts := self._member_list.broadcasts:
            queued = broadcasts.take(_MAX_PAYLOAD - len(encode(packet)), self._transmissions)
            updates = (*packet.updates, *(each for each in queued if each != about))
            packet = Packet(self.own.id, message, updates)
        self._out.append(SendDatagram(to, packet))
