"""One member, without I/O: SWIM's failure detector and dissemination, with Lifeguard.

Each method that changes the state takes the time, and returns the effects to perform, in order.
"""

from __future__ import annotations

import enum
import random
from collections import deque
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.fitness import MAX_GRACE_S, grace_for
from eagle_node.cluster.swim.members import BroadcastQueue, Change, MemberList, change_of
from eagle_node.cluster.swim.messages import (
    MAX_DATAGRAM,
    Ack,
    Alive,
    Dead,
    Left,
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
    Suspect,
    Update,
    encode,
)
from eagle_node.cluster.swim.timing import SwimTiming, Timers
from eagle_node.cluster.swim.transport import OVERHEAD
from eagle_node.common.net import Address
from eagle_node.common.ticks import tick_within
from eagle_node.common.values import BoundedDict

START_SHIFT = 32
"""The low bits of an incarnation count changes within one process. The high bits count starts."""
MAX_STARTS = 1 << 20
_MAX_AHEAD = MAX_STARTS << (START_SHIFT + 1)
"""By how much an incarnation may exceed the known one: the maximum could not be refuted."""
_NACK_SHARE = 0.8
"""A helper sends its nack after this fraction of the ack timeout (Lifeguard, section 4.A)."""
_MAX_RELAYS = 10_000
"""Concurrent pings on behalf of other members."""
_MAX_DUPLICATES = 64
"""Remembered addresses that claim this node's id. Any member can report any number of them."""
_MAX_DIALS = 8
"""Addresses that a node dials per attempt while it is alone."""
_UNKNOWN_SENDER_PAUSE_S = 1.0
"""Minimum interval between push-pulls with unknown senders of datagrams."""
_MAX_REFUTATIONS = 5
"""This many within `_REFUTED_WITHIN_S` mean that the node is unreachable. Stalls cause fewer."""
_REFUTED_WITHIN_S = 60.0
_SILENT_PROBES = 2
"""An address is silent after so many failed probes in a row, the last one in `_SILENT_S`."""
_SILENT_S = 60.0
_MAX_SILENT = 64
_MAX_FULL_MEMBERS = 16
"""A longer member list has more bytes than its checksums."""
_MAX_PAYLOAD = MAX_DATAGRAM - OVERHEAD - 2
"""Bytes for the message and the updates. Two bytes are reserved for the number of updates."""


class SendDatagram(Struct, frozen=True):
    """An effect: send ``packet`` over UDP. It may get lost."""

    to: Address
    packet: Packet


class StartPushPull(Struct, frozen=True):
    """Dial an address, send `SwimNode.push_pull_request`, and merge the reply."""

    address: Address
    is_full: bool
    """False: both sides probably know the same members, so checksums are enough."""


class CheckProcess(Struct, frozen=True):
    """Connect to a member by TCP, and call `SwimNode.connection_refused` if its host refuses."""

    member: Member


class DuplicateId(Struct, frozen=True):
    """The process at ``address`` uses this node's id: a data directory was copied.

    Other members know one of the two only; which one may differ between them.
    """

    address: Address


Effect = SendDatagram | StartPushPull | CheckProcess | DuplicateId | Change


class _Probe(Struct):
    """A target that has not answered yet."""

    target: RawId
    incarnation: int
    """The target's, when the ping was sent. A failure says nothing about a later one."""
    is_indirect: bool = False
    helpers: frozenset[RawId] = frozenset()
    """The members that were sent a ping-req."""
    nacks: set[RawId] = set()
    """The helpers that have sent a nack."""


class _Periodic(enum.Enum):
    PROBE = enum.auto()
    GOSSIP = enum.auto()
    PUSH_PULL = enum.auto()
    RECONNECT = enum.auto()


class _FinalPing(Struct, frozen=True):
    """The timer of the last ping before a suspect is declared dead."""

    suspect: RawId


class SwimNode:
    """One member. ``instance`` is random for each process."""

    def __init__(
        self, own: Member, *, timing: SwimTiming, rng: random.Random, instance: int, now: float
    ) -> None:
        self._timing = timing
        self._rng = rng
        self._instance = instance
        self._now = now
        self.own = own
        """This node's entry: alive or left. Its incarnation never falls."""
        self.others = MemberList(timing, rng)
        self.broadcasts = BroadcastQueue()
        self.health = 0
        """Lifeguard's local health multiplier: signs that this process or its network is at fault.
        It lengthens the probe interval and the probe timeouts."""
        self._grace_s = 0.0
        self._awaited: tuple[RawId, float] | None = None
        """The partner whose ping comes before this node's next probe, and when."""
        self._failed_probes: BoundedDict[Address, tuple[int, float]] = BoundedDict(_MAX_SILENT)
        """Their number since the last ack, and the time of the latest."""
        self.join_addresses: frozenset[Address] = frozenset()
        self._own_addresses: set[Address] = set()
        """Join addresses that lead to this node. They are not dialled again."""
        self._join_delay_s = timing.first_join_delay_s
        self._unknown_sender_due = now
        self._refuted_at: deque[float] = deque(maxlen=_MAX_REFUTATIONS)
        # Unanswered pings, by their nonces.
        self._probes: dict[int, _Probe] = {}
        self._relays: dict[int, tuple[PingReq, Address]] = {}
        self._duplicate_checks: dict[int, Address] = {}
        self._duplicates: set[Address] = set()
        self._effects: list[Effect] = []
        self._timers: Timers[_Periodic | _FinalPing | int | RawId] = Timers()
        """A nonce is the timer of a ping, a member's id that of its suspicion."""
        self._timers.set(_Periodic.PROBE, now + rng.random() * timing.probe_interval_s)
        self._timers.set(_Periodic.PUSH_PULL, now + rng.random() * timing.push_pull_interval_s)
        self._timers.set(_Periodic.RECONNECT, now)
        self._broadcast(Alive(own))

    @property
    def due(self) -> float:
        """When the node needs the next `tick`."""
        return self._timers.next

    def members(self) -> dict[RawId, Member]:
        """All known members, including this node and the departed ones."""
        return {self.own.id: self.own, **self.others.by_id}

    def member(self, node_id: RawId) -> Member | None:
        """The member with this id, if it is known."""
        return self.own if node_id == self.own.id else self.others.by_id.get(node_id)

    def is_unreachable(self, now: float) -> bool:
        """Whether this node is suspected so often that its address must be unreachable."""
        refuted = self._refuted_at
        return len(refuted) == _MAX_REFUTATIONS and now - refuted[0] <= _REFUTED_WITHIN_S

    def silent_addresses(self, now: float) -> set[Address]:
        """The members, live or dead, that have answered none of the latest probes."""
        failed = self._failed_probes.items()
        return {
            to for to, (count, at) in failed if count >= _SILENT_PROBES and now - at < _SILENT_S
        }

    def set_grace(self, grace_s: float) -> None:
        """Wait so much longer for acks and refutations, because this node is late itself."""
        self._grace_s = grace_s

    def push_pull_request(self, *, is_full: bool = True) -> PushPull:
        """What this node sends when it starts a push-pull. For ``is_full`` see `StartPushPull`."""
        if is_full or len(self.others.live) < _MAX_FULL_MEMBERS:
            return PushPull(self.own.id, self._instance, self.others.for_push_pull(self.own))
        return PushPull(self.own.id, self._instance, (self.own,), self.others.checksums(self.own))

    def push_pull_reply(self, request: PushPull) -> PushPull:
        """What this node replies, after it has merged ``request``."""
        members = self.others.for_push_pull(self.own, request.checksums)
        return PushPull(self.own.id, self._instance, members)

    def receive(self, packet: Packet, source: Address, now: float) -> list[Effect]:
        """Handle a datagram of this cluster."""
        self._now = now
        sender = packet.sender
        if sender == self.own.id:
            self._on_own_id(packet.message, source)
            return self._take_effects()
        for update in packet.updates:
            if isinstance(update, Dead):
                self._on_reported_dead(update, sender)
            else:
                self._apply(update)
        match packet.message:
            case Ping(nonce, target) if target == self.own.id:
                self._send(source, Ack(nonce), sender)
                self._on_ping(sender)
            case Ack(nonce):
                self._failed_probes.pop(source, None)  # also after a late one
                self._on_ack(nonce, sender)
            case PingReq():
                self._relay(packet.message, source)
            case Nack(nonce) if (probe := self._probes.get(nonce)) and sender in probe.helpers:
                probe.nacks.add(sender)
        if sender not in self.others.by_id and now >= self._unknown_sender_due:
            self._unknown_sender_due = now + _UNKNOWN_SENDER_PAUSE_S
            self._connect(StartPushPull(source, is_full=False))
        return self._take_effects()

    def merge(
        self, push_pull: PushPull, dialled: Address | None, now: float, *, is_joining: bool = False
    ) -> list[Effect]:
        """Merge the other side of a push-pull, or a batch of its members.

        ``dialled`` is None if the other side dialled. ``is_joining``: this node was alone before
        the first batch. It does not gossip the members then: the cluster knows them already.
        """
        self._now = now
        is_joining = is_joining or not self.others.live
        if push_pull.sender != self.own.id:
            for member in push_pull.members:
                self._merge_member(member, push_pull.sender)
                if is_joining and member.id != self.own.id:
                    self.broadcasts.drop(member.id)
        elif push_pull.instance != self._instance:
            for member in push_pull.members:
                if member.id == self.own.id:
                    self._report_duplicate(member.address)
        elif dialled is not None:
            self._own_addresses.add(dialled)
        return self._take_effects()

    def connection_refused(self, member: Member, now: float) -> list[Effect]:
        """A member's process has ended. It is dead, unless it has a newer incarnation."""
        self._now = now
        known = self.others.by_id.get(member.id)
        if known is not None and known.state.live and known.address == member.address:
            self._apply(Dead(member.id, member.incarnation))
            self._timers.set(_Periodic.GOSSIP, now)  # each member checks before it passes this on
        return self._take_effects()

    def tick(self, now: float) -> list[Effect]:
        """Handle the timers that are due."""
        self._now = now
        late_s = now - self._timers.next
        if late_s > self._timing.stall_s:
            self._extend_deadlines(late_s)
        for timer in self._timers.pop_due(now):
            match timer:
                case _Periodic.PROBE:
                    self._probe()
                case _Periodic.GOSSIP:
                    self._gossip()
                case _Periodic.PUSH_PULL:
                    self._push_pull()
                case _Periodic.RECONNECT:
                    self._reconnect()
                case int(nonce):
                    self._on_ping_timeout(nonce)
                case _FinalPing(suspect):
                    # This node may have missed the refutation. The ack carries it.
                    ping = Ping(self._rng.getrandbits(64), suspect)
                    self._send(self.others.by_id[suspect].address, ping, suspect)
                case bytes():
                    self._on_suspicion_timeout(timer)
        return self._take_effects()

    def set_metadata(self, meta: NodeMetadata, now: float) -> None:
        """Gossip new metadata of this node, from the next `tick` on."""
        self._now = now
        if meta != self.own.meta and self.own.state.live:
            self.own = replace(self.own, incarnation=self.own.incarnation + 1, meta=meta)
            self._broadcast(Alive(self.own))

    def set_join_addresses(self, addresses: frozenset[Address], now: float) -> None:
        """Dial other addresses, from the next `tick` on. A new one resets the back-off."""
        if added := addresses - self.join_addresses:
            self._own_addresses -= added  # the virtual IP has moved away
            self._join_delay_s = self._timing.first_join_delay_s
        if addresses != self.join_addresses:
            self.join_addresses = addresses
            self._timers.set(_Periodic.RECONNECT, now)

    def leave(self, now: float) -> None:
        """Gossip that this node leaves, from the next `tick` on."""
        self.own = replace(self.own, state=MemberState.LEFT)
        self.broadcasts.put(Left(self.own.id, self.own.incarnation))
        self._timers.set(_Periodic.GOSSIP, now)

    def check(self) -> None:
        """Assert the invariants. Each unanswered ping and each suspicion has a timer."""
        self.others.check()
        self.broadcasts.check()
        for waiting in (self._probes, self._relays, self._duplicate_checks, self.others.suspicions):
            assert all(key in self._timers for key in waiting)
        assert self.own.id not in self.others.by_id
        assert self.own.state in (MemberState.ALIVE, MemberState.LEFT)
        assert 0 <= self.health <= self._timing.max_health

    # Updates (SWIM, section 4.2)

    def _apply(self, update: Update) -> None:
        """Apply an update, and gossip it if it is new."""
        node_id = update.id
        others = self.others
        before = self.member(node_id)
        was_alone = not others.live
        if update.incarnation > (before.incarnation if before else 0) + _MAX_AHEAD:
            return
        if before is self.own:
            self._refute(update)
        elif (news := others.apply(update, self._now)) is not None:
            self._broadcast(news)
            self._set_suspicion_timers(node_id)
            if (change := change_of(before, others.by_id[node_id])) is not None:
                self._effects.append(change)
            if was_alone != (not others.live):
                self._schedule_reconnect()

    def _refute(self, update: Update) -> None:
        """Handle an update about this node. A wrong one is refuted with a higher incarnation."""
        own = self.own
        if not own.state.live or update == Alive(own):
            return
        if isinstance(update, Alive) and update.member.address != own.address:
            if update.member.address not in self._own_addresses:
                self._check_duplicate(update.member.address)
        elif update.incarnation >= own.incarnation:
            self.own = replace(own, incarnation=update.incarnation + 1)
            self._broadcast(Alive(self.own))
            if isinstance(update, Suspect):
                self._change_health(+1)
                if self._grace_s < MAX_GRACE_S:  # else this node was only late
                    self._refuted_at.append(self._now)
        elif not isinstance(update, Alive):
            self._broadcast(Alive(own))

    def _merge_member(self, member: Member, sender: RawId) -> None:
        """Apply a member of a push-pull as the updates that lead to its state."""
        is_known = self.member(member.id) is not None
        state = member.state
        if state is MemberState.ALIVE:
            self._apply(Alive(member))
        elif state is MemberState.SUSPECT:
            if not is_known:
                self._apply(Alive(replace(member, state=MemberState.ALIVE)))
            self._apply(Suspect(member.id, member.incarnation, (sender,)))
        elif not is_known:
            if member.incarnation <= _MAX_AHEAD:
                self.others.add_departed(member, self._now)
        elif state is MemberState.LEFT:
            self._apply(Left(member.id, member.incarnation))
        else:
            self._on_reported_dead(Dead(member.id, member.incarnation), sender)

    def _on_reported_dead(self, update: Dead, sender: RawId) -> None:
        """A member that has had no time to refute is only suspected, and its process is checked.

        SWIM accepts every reported death. But after a partition each side reports the other dead.
        """
        known = self.others.by_id.get(update.id)
        if known is None or not known.state.live:
            self._apply(update)
        elif update.incarnation >= known.incarnation:
            self._apply(Suspect(update.id, update.incarnation, (sender,)))
            suspicion = self.others.suspicions.get(update.id)
            refutation_s = self._timing.refutation_s + self._grace_for(known)
            if suspicion and self._now - suspicion.started >= refutation_s:
                self._apply(update)
            else:
                self._connect(CheckProcess(known))

    def _set_suspicion_timers(self, node_id: RawId) -> None:
        if (suspicion := self.others.suspicions.get(node_id)) is not None:
            # A late confirmation can move the end of a suspicion into the past.
            ping_at = max(self._now, suspicion.due - self._timing.final_ping_s)
            self._timers.set(_FinalPing(node_id), ping_at)
            self._timers.set(node_id, max(suspicion.due, ping_at + self._timing.ack_timeout_s))
        elif node_id in self._timers:
            self._timers.cancel(node_id)
            self._timers.cancel(_FinalPing(node_id))

    def _on_suspicion_timeout(self, node_id: RawId) -> None:
        suspect = self.others.by_id[node_id]
        due = self.others.suspicions[node_id].due + self._grace_for(suspect)
        if due > self._now:
            self._timers.set(_FinalPing(node_id), self._now)
            self._timers.set(node_id, min(due, self._now + self._timing.final_ping_s))
        else:
            self._apply(Dead(node_id, suspect.incarnation))

    def _grace_for(self, member: Member) -> float:
        return grace_for(member.meta.lasting_impairments, self._grace_s)

    def _extend_deadlines(self, stall_s: float) -> None:
        """After a stall of this process. Acks may still wait in the socket buffer."""
        self._change_health(+1)
        seconds = stall_s + self._timing.ack_timeout_s
        self._timers.delay(seconds, lambda timer: not isinstance(timer, _Periodic))
        for suspicion in self.others.suspicions.values():
            suspicion.started += seconds

    # Probes (SWIM, section 3.1; Lifeguard, section 4.A)

    def _probe(self) -> None:
        """Ping this turn's partner, or the next member of the round if one may have failed."""
        timing = self._timing
        factor = self.health + 1
        is_idle = self._is_idle
        self._awaited = None
        if is_idle:
            self._begin_turn(after=self._now)
        else:
            due = tick_within(self._now, timing.probe_interval_s * factor)
            self._timers.set(_Periodic.PROBE, due)
        if self.own.state.live and self.others.live:
            if is_idle:
                target = self.others.partner(self.own.id, self._turn(self._now))
            else:
                target = self.others.next_target()
            nonce = self._ping(target.address, target.id, timing.ack_timeout_s * factor)
            self._probes[nonce] = _Probe(target.id, target.incarnation)
        self._ping_silent()

    def _ping_silent(self) -> None:
        """Ping each silent address, whose next probe may be far off. An ack ends its silence.

        These pings carry no updates, because they are probably lost.
        """
        if not (silent := self.silent_addresses(self._now)):
            return
        targets: dict[Address, RawId] = {}
        for member in self.others.by_id.values():
            # After a reinstallation, an address also has a dead member.
            if member.address in silent and (member.state.live or member.address not in targets):
                targets[member.address] = member.id
        for address, node_id in targets.items():
            ping = Ping(self._rng.getrandbits(64), node_id)
            self._effects.append(SendDatagram(address, Packet(self.own.id, ping)))

    @property
    def _is_idle(self) -> bool:
        return not (self._probes or self._relays or self.others.suspicions or self.health)

    def _turn(self, time: float) -> int:
        return round(time / self._timing.idle_probe_interval_s)

    def _begin_turn(self, *, after: float) -> None:
        """Set the timer of the next idle probe.

        Partners swap their order in each round, so replayed pings cannot hide a failure.
        """
        timing = self._timing
        turn_at = tick_within(after, max(timing.probe_interval_s, timing.idle_probe_interval_s))
        self._timers.set(_Periodic.PROBE, turn_at)
        if self.others.live:
            turn = self._turn(turn_at)
            partner = self.others.partner(self.own.id, turn)
            is_swapped = turn // (len(self.others.live) + 1) % 2 == 1
            if (partner.id < self.own.id) != is_swapped:
                self._awaited = partner.id, turn_at
                self._timers.set(_Periodic.PROBE, turn_at + timing.partner_wait_s)

    def _on_ping(self, sender: RawId) -> None:
        """The partner's ping shows that it is alive, and so replaces this node's probe."""
        if self._awaited is None or not self._is_idle:
            return
        partner, turn_at = self._awaited
        if sender == partner and self._now >= turn_at - self._timing.partner_wait_s:
            self._awaited = None
            self._begin_turn(after=turn_at)
            self._ping_silent()

    def _relay(self, request: PingReq, requester: Address) -> None:
        """Ping a target on behalf of another member."""
        if request.target == self.own.id:
            self._send(requester, Ack(request.nonce))
        elif len(self._relays) < _MAX_RELAYS:
            timeout_s = _NACK_SHARE * self._timing.ack_timeout_s
            nonce = self._ping(request.address, request.target, timeout_s)
            self._relays[nonce] = request, requester

    def _on_ack(self, nonce: int, sender: RawId) -> None:
        """An ack counts only if it comes from the target or from a helper."""
        probe = self._probes.get(nonce)
        if probe is not None and (sender == probe.target or sender in probe.helpers):
            del self._probes[nonce]
            self._timers.cancel(nonce)
            self._change_health(-1)
            if (target := self.others.by_id.get(probe.target)) is not None:
                self._failed_probes.pop(target.address, None)
        elif nonce in self._relays and sender == self._relays[nonce][0].target:
            request, requester = self._relays.pop(nonce)
            self._timers.cancel(nonce)
            self._send(requester, Ack(request.nonce))

    def _on_ping_timeout(self, nonce: int) -> None:
        if nonce in self._relays:
            request, requester = self._relays.pop(nonce)
            self._send(requester, Nack(request.nonce))
        elif (probe := self._probes.get(nonce)) is None:
            self._duplicate_checks.pop(nonce, None)
        elif not probe.is_indirect:
            self._probe_indirectly(nonce, probe)
        else:
            del self._probes[nonce]
            # Silent helpers suggest a fault of this node.
            self._change_health(len(probe.helpers - probe.nacks) if probe.helpers else 1)
            target = self.others.by_id.get(probe.target)
            if target is not None and self.own.state.live:
                self._count_failed_probe(target)
                self._apply(Suspect(target.id, probe.incarnation, (self.own.id,)))

    def _count_failed_probe(self, target: Member) -> None:
        """It says nothing about the address if another id is there now, after a reinstallation."""
        live = (self.own, *(self.others.by_id[node_id] for node_id in self.others.live))
        if not any(each.address == target.address and each.id != target.id for each in live):
            count, _ = self._failed_probes.get(target.address, (0, 0.0))
            self._failed_probes[target.address] = count + 1, self._now

    def _probe_indirectly(self, nonce: int, probe: _Probe) -> None:
        """Ping through k members, because the direct path may be broken.

        A TCP connection also checks whether the process has ended.
        """
        probe.is_indirect = True
        timing = self._timing
        rest_s = (timing.probe_timeout_s - timing.ack_timeout_s) * (self.health + 1)
        self._timers.set(nonce, self._now + rest_s + self._grace_s)
        target = self.others.by_id.get(probe.target)
        if target is not None and target.state.live:
            helpers = self.others.sample(timing.helpers, but=target.id)
            probe.helpers = frozenset(helper.id for helper in helpers)
            for helper in helpers:
                self._send(helper.address, PingReq(nonce, target.id, target.address), helper.id)
            self._connect(CheckProcess(target))

    def _change_health(self, by: int) -> None:
        self.health = min(max(0, self.health + by), self._timing.max_health)

    # Duplicate ids

    def _on_own_id(self, message: Message | None, source: Address) -> None:
        """A datagram with this node's id as sender comes from another process, or is a replay."""
        checks = self._duplicate_checks
        match message:
            case Ping(nonce, target) if target == self.own.id and nonce not in checks:
                self._send(source, Ack(nonce))
                self._check_duplicate(source)
            case Ack(nonce) if nonce in checks:
                self._report_duplicate(checks.pop(nonce))

    def _check_duplicate(self, address: Address) -> None:
        """The report may be old or replayed. Only an ack with a fresh nonce proves it."""
        checks = self._duplicate_checks
        is_known = address in self._duplicates or address in checks.values()
        if not is_known and len(checks) < _MAX_DUPLICATES:
            checks[self._ping(address, self.own.id, self._timing.probe_timeout_s)] = address

    def _report_duplicate(self, address: Address) -> None:
        if address not in self._duplicates and len(self._duplicates) < _MAX_DUPLICATES:
            self._duplicates.add(address)
            self._effects.append(DuplicateId(address))

    # Gossip and push-pulls

    def _gossip(self) -> None:
        """Send updates to random members (SWIM, section 4.1), and let a dead member refute."""
        if not self.broadcasts:
            return
        self._timers.set(_Periodic.GOSSIP, self._now + self._timing.gossip_interval_s)
        for member in islice(self.others.dead(self._now - self._timing.gossip_to_dead_s), 1):
            # No queued updates: each would lose one of its transmissions.
            packet = Packet(self.own.id, None, (Dead(member.id, member.incarnation),))
            self._effects.append(SendDatagram(member.address, packet))
        targets = self.others.sample(self._timing.gossip_fanout)
        if not targets:
            self._take_updates(_MAX_PAYLOAD)
        for member in targets:
            self._send(member.address, None, member.id)

    def _push_pull(self) -> None:
        self._set_jittered(_Periodic.PUSH_PULL, self._timing.push_pull_interval_s)
        self.others.forget(self._now - self._timing.retain_s)
        for member in self.others.sample(1):
            self._connect(StartPushPull(member.address, is_full=False))

    def _reconnect(self) -> None:
        """Dial join addresses that belong to no member, and dead members.

        A node that is alone dials several. Any other node dials at most one, with a probability
        that falls with the cluster size. So the whole cluster makes only a few attempts.
        """
        self._schedule_reconnect()
        members = (self.others.by_id[node_id].address for node_id in self.others.live)
        joins = self.join_addresses.difference(members) if self.join_addresses else ()
        lost = [*sorted(joins, key=str), *(member.address for member in self.others.dead())]
        lost = [address for address in lost if address not in self._own_addresses]
        live = len(self.others.live)
        if live and self._rng.random() > (len(lost) + 1) / (len(lost) + live):
            return
        for address in self._rng.sample(lost, min(1 if live else _MAX_DIALS, len(lost))):
            self._connect(StartPushPull(address, is_full=True))

    def _schedule_reconnect(self) -> None:
        """A node that is alone starts with a short delay, and doubles it each time."""
        delay_s = self._timing.reconnect_interval_s
        usual_s = delay_s
        if self.others.live:
            self._join_delay_s = self._timing.first_join_delay_s
        else:
            delay_s = self._join_delay_s
            self._join_delay_s = min(2 * self._join_delay_s, usual_s)
        self._set_jittered(_Periodic.RECONNECT, delay_s)

    def _set_jittered(self, timer: _Periodic, delay_s: float) -> None:
        self._timers.set(timer, tick_within(self._now, delay_s * self._rng.uniform(0.8, 1.2)))

    # Output

    def _ping(self, address: Address, target: RawId, timeout_s: float) -> int:
        """Send a ping and set its timer. The nonce is random, so that old acks match no ping."""
        nonce = self._rng.getrandbits(64)
        self._timers.set(nonce, self._now + timeout_s)
        self._send(address, Ping(nonce, target), target)
        return nonce

    def _send(self, to: Address, message: Message | None, receiver: RawId | None = None) -> None:
        """Send a packet with as many updates as fit.

        An update that the receiver may need to refute comes first (Lifeguard, section 4.C).
        """
        first = self.others.accusation(receiver) if receiver is not None else None
        packet = Packet(self.own.id, message, () if first is None else (first,))
        if self.broadcasts:
            queued = self._take_updates(_MAX_PAYLOAD - len(encode(packet)))
            updates = (*packet.updates, *(each for each in queued if each != first))
            packet = Packet(self.own.id, message, updates)
        self._effects.append(SendDatagram(to, packet))

    def _take_updates(self, free_bytes: int) -> list[Update]:
        transmissions = self._timing.transmissions(len(self.others.live) + 1)
        return self.broadcasts.take(free_bytes, transmissions)

    def _broadcast(self, update: Update) -> None:
        self.broadcasts.put(update)
        if _Periodic.GOSSIP not in self._timers:
            self._timers.set(_Periodic.GOSSIP, self._now)

    def _connect(self, effect: StartPushPull | CheckProcess) -> None:
        """A node that has left opens no connections."""
        if self.own.state.live:
            self._effects.append(effect)

    def _take_effects(self) -> list[Effect]:
        effects = self._effects
        self._effects = []
        return effects
