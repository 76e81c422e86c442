"""Simulates a network of `SwimNode` in virtual time.

Packets are lost, delayed, reordered, duplicated and replayed. Partitions are one-way or two-way.
Hosts crash, restart, leave and pause. After each step the node's invariants are checked, and no
member may have returned to an older state.
"""

from __future__ import annotations

import copy
import heapq
import itertools
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from eagle_node.cluster.swim.members import Change, Table
from eagle_node.cluster.swim.messages import (
    Member,
    MemberState,
    NodeMetadata,
    Packet,
    PushPull,
    RawId,
    decode,
    encode,
)
from eagle_node.cluster.swim.node import (
    CheckProcess,
    Contact,
    ContactsSet,
    Event,
    LeaveAsked,
    MetaSet,
    Notify,
    PacketArrived,
    PushPullArrived,
    PushPullFailed,
    Refused,
    SendDatagram,
    SwimNode,
    TimerExpired,
)
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.cluster.swim.transport import OVERHEAD
from eagle_node.common.net import Address

_DIAL_S = 2.0
"""The timeout of a dial."""


@dataclass(slots=True, kw_only=True)
class Weather:
    """The faults of the network. They may be changed at any time."""

    loss: float = 0.0
    doubling: float = 0.0
    delay_s: tuple[float, float] = (0.0005, 0.002)
    replay: float = 0.0
    """The fraction of packets that are replayed later to a random host."""
    encode: bool = False
    """Whether packets go through the codec."""
    refusals: bool = False
    """Whether the host of a crashed process refuses connections."""


@dataclass(slots=True)
class Host:
    """One process at a time, on one address."""

    number: int
    node_id: RawId
    address: Address
    machine: SwimNode | None = None
    frozen: bool = False
    waiting: list[Event] = field(default_factory=list)
    tick_at: float = float("inf")
    lives: int = 0
    past: dict[RawId, tuple[int, int]] = field(default_factory=dict)
    changes: list[tuple[float, Change]] = field(default_factory=list)

    @property
    def running(self) -> SwimNode:
        """Its process."""
        assert self.machine is not None
        return self.machine

    def live_view(self) -> dict[RawId, Member]:
        """Its live members."""
        members = self.running.members().items()
        return {node_id: member for node_id, member in members if member.state.live}


class Net:
    """Hosts, their links, and the one clock."""

    def __init__(
        self, seed: int, *, timings: SwimTiming | None = None, checked: bool = True
    ) -> None:
        self.rng = random.Random(seed)
        self.timings = timings or SwimTiming()
        self.weather = Weather()
        self.now = 0.0
        self.hosts: list[Host] = []
        self.cut: set[tuple[int, int]] = set()
        """Pairs of host numbers: nothing of the first reaches the second."""
        self.story: list[str] = []
        self.sent_bytes = 0
        self.measure = False
        self._checked = checked
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = itertools.count()
        self._at: dict[Address, Host] = {}
        self._recorded: list[SendDatagram] = []

    # Actions of tests

    def add(self, *, node_id: RawId | None = None) -> Host:
        """Add a host without a process."""
        number = len(self.hosts)
        address = Address(f"10.0.{number >> 8}.{number & 255}", 7946)
        host = Host(number, node_id or RawId((number + 1).to_bytes(16)), address)
        self.hosts.append(host)
        self._at[address] = host
        return host

    def start(
        self,
        host: Host,
        joins: Sequence[Host] = (),
        *,
        counted: bool = True,
        meta: NodeMetadata | None = None,
    ) -> None:
        """Start its process; ``counted``: it knows how often it was started before."""
        host.lives += 1
        own = Member(
            id=host.node_id,
            address=host.address,
            incarnation=host.lives << 32 if counted else 0,
            meta=meta or NodeMetadata(version=f"1.{host.lives}"),
        )
        host.machine = SwimNode(
            own,
            timings=self.timings,
            rng=random.Random(self.rng.getrandbits(64)),
            instance=self.rng.getrandbits(64),
            now=self.now,
        )
        host.past.clear()
        host.frozen, host.tick_at = False, float("inf")
        self._tell(host, f"starts, joins {[each.number for each in joins]}")
        self.step(host, ContactsSet(frozenset(each.address for each in joins)))

    def start_cluster(self, count: int, meta: NodeMetadata | None = None) -> list[Host]:
        """Start ``count`` hosts that already know each other.

        They get copies of one table, because 5,000 real joins would take minutes.
        """
        hosts, table = [self.add() for _ in range(count)], Table(self.rng)
        for host in hosts:
            self.start(host, meta=meta)
            table.put(host.running.own, self.now)
        for host in hosts:
            members = host.running._member_list  # noqa: SLF001
            copied = {key: copy.copy(each) for key, each in vars(table).items() if key != "_rng"}
            vars(members.table).update(copied)
            members.table.put(replace(members.own, state=MemberState.LEFT), self.now)
            members.table.forget(math.inf)
            members.broadcasts.drop(host.node_id)
            host.running._alone = False  # noqa: SLF001
        return hosts

    def crash(self, host: Host) -> None:
        """Kill its process."""
        self._tell(host, "crashes")
        host.machine = None
        host.waiting.clear()

    def leave(self, host: Host, after_s: float = 0.6) -> None:
        """Let its process leave the cluster and exit."""
        self._tell(host, "leaves")
        self.step(host, LeaveAsked())
        machine = host.machine

        def end() -> None:
            if host.machine is machine:
                self.crash(host)

        self.after(after_s, end)

    def freeze(self, host: Host, seconds: float) -> None:
        """Pause its process. Incoming events are queued."""
        if host.frozen:
            return
        self._tell(host, f"stands still for {seconds:.2f} s")
        host.frozen = True
        machine = host.machine

        def thaw() -> None:
            if host.machine is machine and host.frozen:
                self.thaw(host)

        self.after(seconds, thaw)

    def thaw(self, host: Host) -> None:
        """Resume its process. Queued events come before timers."""
        self._tell(host, "goes on")
        host.frozen = False
        waiting, host.waiting = host.waiting, []
        for event in waiting:
            self.step(host, event)
        self._arm(host)

    def describe(self, host: Host, meta: NodeMetadata) -> None:
        """Change its metadata."""
        self._tell(host, f"describes itself: {meta.zone}")
        self.step(host, MetaSet(meta))

    def part(self, some: Sequence[Host], others: Sequence[Host], *, one_way: bool = False) -> None:
        """Drop the packets from ``some`` to ``others``, and the reverse unless ``one_way``."""
        one, two = [host.number for host in some], [host.number for host in others]
        self.say(f"cut {one} {'-' if one_way else '<'}-> {two}")
        self.cut |= set(itertools.product(one, two))
        if not one_way:
            self.cut |= set(itertools.product(two, one))

    def heal(self) -> None:
        """End all partitions and pauses."""
        self.say("heals")
        self.cut.clear()
        for host in self.hosts:
            if host.frozen and host.machine is not None:
                self.thaw(host)

    def after(self, seconds: float, do: Callable[[], None]) -> None:
        """Schedule a call."""
        heapq.heappush(self._queue, (self.now + seconds, next(self._sequence), do))

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Let time pass; ends early, with True, once ``until`` holds, asked 20 times a second."""
        end = self.now + seconds
        ask = self.now if until else end
        while self.now < end:
            if until is not None and self.now >= ask:
                if until():
                    return True
                ask += 0.05
            limit = min(end, ask) if until else end
            while self._queue and self._queue[0][0] <= limit:
                self.now, _, do = heapq.heappop(self._queue)
                do()
            self.now = limit
        return until() if until else True

    def converged(self) -> bool:
        """Whether the live members of each running host are exactly the running hosts."""
        running = [host for host in self.hosts if host.machine is not None]
        truth = {host.node_id: host.running.own for host in running}
        return all(host.live_view() == truth for host in running)

    def step(self, host: Host, event: Event) -> None:
        """Let a host's process handle an event, and perform the effects."""
        machine = host.machine
        if machine is None:
            return
        if host.frozen:
            host.waiting.append(event)
            return
        effects = machine.handle(event, self.now)
        if self._checked:
            self._check(host, machine)
        for effect in effects:
            match effect:
                case SendDatagram():
                    self._send(host, effect)
                case Contact(address, is_full):
                    self._contact(host, address, is_full=is_full)
                case CheckProcess(member):
                    self._knock(host, member)
                case Notify(change):
                    host.changes.append((self.now, change))
                    if self._checked:
                        self._tell(host, _brief(change))
        self._arm(host)

    def say(self, what: str) -> None:
        """Add a line to the trace."""
        self.story.append(f"{self.now:8.3f}  {what}")

    # The network

    def _tell(self, host: Host, what: str) -> None:
        self.story.append(f"{self.now:8.3f}  {host.number}: {what}")

    def _arm(self, host: Host) -> None:
        if host.machine is None or host.frozen:
            return
        due = max(self.now, host.machine.due)
        if due < host.tick_at:
            host.tick_at = due
            self.after(due - self.now, lambda: self._tick(host, due))

    def _tick(self, host: Host, due: float) -> None:
        if host.tick_at != due:
            return
        host.tick_at = float("inf")
        if host.machine is None or host.frozen:
            return
        if host.machine.due <= self.now + 1e-9:
            self.step(host, TimerExpired())
        else:
            self._arm(host)

    def _send(self, host: Host, send: SendDatagram) -> None:
        weather, rng = self.weather, self.rng
        self._count(send.packet)
        if weather.replay and rng.random() < weather.replay:
            self._recorded.append(send)
        if self._recorded and rng.random() < weather.replay:
            old = rng.choice(self._recorded)
            self._transmit(rng.choice(self.hosts), old.packet, host.address)
        target = self._at.get(send.to)
        if target is None or (host.number, target.number) in self.cut:
            return
        packet = send.packet
        if weather.encode:
            packet = decode(encode(packet), Packet)
        copies = 1 + (rng.random() < weather.doubling)
        for _ in range(copies):
            if rng.random() >= weather.loss:
                self._transmit(target, packet, host.address)

    def _count(self, message: Packet | PushPull) -> None:
        if self.measure:
            self.sent_bytes += len(encode(message)) + OVERHEAD

    def _transmit(self, target: Host, packet: Packet, source: Address) -> None:
        delay_s = self.rng.uniform(*self.weather.delay_s)
        self.after(delay_s, lambda: self.step(target, PacketArrived(packet, source)))

    def _knock(self, host: Host, member: Member) -> None:
        target, client = self._at.get(member.address), host.machine
        if not self.weather.refusals or target is None or target.machine is not None:
            return
        pair = host.number, target.number
        if pair not in self.cut and pair[::-1] not in self.cut:
            delay_s = 2 * self.rng.uniform(*self.weather.delay_s)
            self.after(delay_s, lambda: self._answer(host, client, Refused(member)))

    def _contact(self, host: Host, address: Address, *, is_full: bool) -> None:
        target, client = self._at.get(address), host.machine
        pair = (host.number, target.number) if target else (0, 0)
        broken = pair in self.cut or pair[::-1] in self.cut
        if target is None or target.machine is None or broken:
            self.after(_DIAL_S, lambda: self._answer(host, client, PushPullFailed(address)))
            return
        assert client is not None
        offer = client.push_pull_request(is_full=is_full)
        self._count(offer)
        delay_s = self.rng.uniform(*self.weather.delay_s)

        def arrive() -> None:
            server = target.machine
            if server is None or target.frozen:
                self.after(_DIAL_S, lambda: self._answer(host, client, PushPullFailed(address)))
                return
            self.step(target, PushPullArrived(offer, None))
            reply = PushPullArrived(server.push_pull_reply(offer), address)
            self._count(reply.exchange)
            self.after(delay_s, lambda: self._answer(host, client, reply))

        self.after(2 * delay_s, arrive)

    def _answer(self, host: Host, client: SwimNode | None, event: Event) -> None:
        if host.machine is client:
            self.step(host, event)

    def _check(self, host: Host, machine: SwimNode) -> None:
        machine.check()
        members = machine.members()
        for node_id, member in members.items():
            before = host.past.get(node_id)
            assert before is None or member.precedence >= before, f"{host.number} forgot a node"
            if member.state is MemberState.LEFT and node_id != host.node_id:
                owner = next(each for each in self.hosts if each.node_id == node_id)
                assert any("leaves" in line for line in self.story), f"{owner.number} never left"
        host.past = {node_id: member.precedence for node_id, member in members.items()}


def _brief(change: Change) -> str:
    match change:
        case _ if hasattr(change, "member"):
            member = change.member
            number = int.from_bytes(member.id) - 1
            return f"{type(change).__name__} {number} {member.state.name} {member.incarnation:#x}"
    return str(change)
