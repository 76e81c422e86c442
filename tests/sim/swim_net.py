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
    ConnectionRefused,
    Event,
    JoinAddressesSet,
    LeaveRequested,
    MetadataSet,
    Notify,
    PacketArrived,
    PushPullArrived,
    PushPullFailed,
    SendDatagram,
    StartPushPull,
    SwimNode,
    TimerExpired,
)
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.cluster.swim.transport import OVERHEAD
from eagle_node.common.net import Address

_DIAL_S = 2.0
"""The timeout of a dial."""


@dataclass(slots=True, kw_only=True)
class Faults:
    """The faults of the network. They may be changed at any time."""

    loss: float = 0.0
    duplication: float = 0.0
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
    swim: SwimNode | None = None
    frozen: bool = False
    waiting: list[Event] = field(default_factory=list)
    tick_at: float = float("inf")
    starts: int = 0
    past: dict[RawId, tuple[int, int]] = field(default_factory=dict)
    changes: list[tuple[float, Change]] = field(default_factory=list)

    @property
    def running(self) -> SwimNode:
        """Its process."""
        assert self.swim is not None
        return self.swim

    def live_view(self) -> dict[RawId, Member]:
        """Its live members."""
        members = self.running.members().items()
        return {node_id: member for node_id, member in members if member.state.live}


class Net:
    """Hosts, their links, and the one clock."""

    def __init__(
        self, seed: int, *, timing: SwimTiming | None = None, checked: bool = True
    ) -> None:
        self.rng = random.Random(seed)
        self.timing = timing or SwimTiming()
        self.faults = Faults()
        self.now = 0.0
        self.hosts: list[Host] = []
        self.cut: set[tuple[int, int]] = set()
        """Pairs of host numbers: nothing of the first reaches the second."""
        self.trace: list[str] = []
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
        host.starts += 1
        own = Member(
            id=host.node_id,
            address=host.address,
            incarnation=host.starts << 32 if counted else 0,
            meta=meta or NodeMetadata(version=f"1.{host.starts}"),
        )
        host.swim = SwimNode(
            own,
            timing=self.timing,
            rng=random.Random(self.rng.getrandbits(64)),
            instance=self.rng.getrandbits(64),
            now=self.now,
        )
        host.past.clear()
        host.frozen, host.tick_at = False, float("inf")
        self._record_for(host, f"starts, joins {[each.number for each in joins]}")
        self.step(host, JoinAddressesSet(frozenset(each.address for each in joins)))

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
        self._record_for(host, "crashes")
        host.swim = None
        host.waiting.clear()

    def leave(self, host: Host, after_s: float = 0.6) -> None:
        """Let its process leave the cluster and exit."""
        self._record_for(host, "leaves")
        self.step(host, LeaveRequested())
        swim = host.swim

        def end() -> None:
            if host.swim is swim:
                self.crash(host)

        self.after(after_s, end)

    def freeze(self, host: Host, seconds: float) -> None:
        """Pause its process. Incoming events are queued."""
        if host.frozen:
            return
        self._record_for(host, f"pauses for {seconds:.2f} s")
        host.frozen = True
        swim = host.swim

        def resume() -> None:
            if host.swim is swim and host.frozen:
                self.resume(host)

        self.after(seconds, resume)

    def resume(self, host: Host) -> None:
        """Resume its process. Queued events come before timers."""
        self._record_for(host, "resumes")
        host.frozen = False
        waiting, host.waiting = host.waiting, []
        for event in waiting:
            self.step(host, event)
        self._arm(host)

    def set_metadata(self, host: Host, meta: NodeMetadata) -> None:
        """Change its metadata."""
        self._record_for(host, f"sets its zone: {meta.zone}")
        self.step(host, MetadataSet(meta))

    def partition(
        self, some: Sequence[Host], others: Sequence[Host], *, one_way: bool = False
    ) -> None:
        """Drop the packets from ``some`` to ``others``, and the reverse unless ``one_way``."""
        one, two = [host.number for host in some], [host.number for host in others]
        self.record(f"cut {one} {'-' if one_way else '<'}-> {two}")
        self.cut |= set(itertools.product(one, two))
        if not one_way:
            self.cut |= set(itertools.product(two, one))

    def heal(self) -> None:
        """End all partitions and pauses."""
        self.record("heals")
        self.cut.clear()
        for host in self.hosts:
            if host.frozen and host.swim is not None:
                self.resume(host)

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
        running = [host for host in self.hosts if host.swim is not None]
        truth = {host.node_id: host.running.own for host in running}
        return all(host.live_view() == truth for host in running)

    def step(self, host: Host, event: Event) -> None:
        """Let a host's process handle an event, and perform the effects."""
        swim = host.swim
        if swim is None:
            return
        if host.frozen:
            host.waiting.append(event)
            return
        effects = swim.handle(event, self.now)
        if self._checked:
            self._check(host, swim)
        for effect in effects:
            match effect:
                case SendDatagram():
                    self._send(host, effect)
                case StartPushPull(address, is_full):
                    self._push_pull(host, address, is_full=is_full)
                case CheckProcess(member):
                    self._check_process(host, member)
                case Notify(change):
                    host.changes.append((self.now, change))
                    if self._checked:
                        self._record_for(host, _brief(change))
        self._arm(host)

    def record(self, what: str) -> None:
        """Add a line to the trace."""
        self.trace.append(f"{self.now:8.3f}  {what}")

    # The network

    def _record_for(self, host: Host, what: str) -> None:
        self.trace.append(f"{self.now:8.3f}  {host.number}: {what}")

    def _arm(self, host: Host) -> None:
        if host.swim is None or host.frozen:
            return
        due = max(self.now, host.swim.due)
        if due < host.tick_at:
            host.tick_at = due
            self.after(due - self.now, lambda: self._tick(host, due))

    def _tick(self, host: Host, due: float) -> None:
        if host.tick_at != due:
            return
        host.tick_at = float("inf")
        if host.swim is None or host.frozen:
            return
        if host.swim.due <= self.now + 1e-9:
            self.step(host, TimerExpired())
        else:
            self._arm(host)

    def _send(self, host: Host, send: SendDatagram) -> None:
        faults, rng = self.faults, self.rng
        self._count(send.packet)
        if faults.replay and rng.random() < faults.replay:
            self._recorded.append(send)
        if self._recorded and rng.random() < faults.replay:
            old = rng.choice(self._recorded)
            self._transmit(rng.choice(self.hosts), old.packet, host.address)
        target = self._at.get(send.to)
        if target is None or (host.number, target.number) in self.cut:
            return
        packet = send.packet
        if faults.encode:
            packet = decode(encode(packet), Packet)
        copies = 1 + (rng.random() < faults.duplication)
        for _ in range(copies):
            if rng.random() >= faults.loss:
                self._transmit(target, packet, host.address)

    def _count(self, message: Packet | PushPull) -> None:
        if self.measure:
            self.sent_bytes += len(encode(message)) + OVERHEAD

    def _transmit(self, target: Host, packet: Packet, source: Address) -> None:
        delay_s = self.rng.uniform(*self.faults.delay_s)
        self.after(delay_s, lambda: self.step(target, PacketArrived(packet, source)))

    def _check_process(self, host: Host, member: Member) -> None:
        target, client = self._at.get(member.address), host.swim
        if not self.faults.refusals or target is None or target.swim is not None:
            return
        pair = host.number, target.number
        if pair not in self.cut and pair[::-1] not in self.cut:
            delay_s = 2 * self.rng.uniform(*self.faults.delay_s)
            self.after(delay_s, lambda: self._answer(host, client, ConnectionRefused(member)))

    def _push_pull(self, host: Host, address: Address, *, is_full: bool) -> None:
        target, client = self._at.get(address), host.swim
        pair = (host.number, target.number) if target else (0, 0)
        broken = pair in self.cut or pair[::-1] in self.cut
        if target is None or target.swim is None or broken:
            self.after(_DIAL_S, lambda: self._answer(host, client, PushPullFailed(address)))
            return
        assert client is not None
        offer = client.push_pull_request(is_full=is_full)
        self._count(offer)
        delay_s = self.rng.uniform(*self.faults.delay_s)

        def arrive() -> None:
            server = target.swim
            if server is None or target.frozen:
                self.after(_DIAL_S, lambda: self._answer(host, client, PushPullFailed(address)))
                return
            self.step(target, PushPullArrived(offer, None))
            reply = PushPullArrived(server.push_pull_reply(offer), address)
            self._count(reply.push_pull)
            self.after(delay_s, lambda: self._answer(host, client, reply))

        self.after(2 * delay_s, arrive)

    def _answer(self, host: Host, client: SwimNode | None, event: Event) -> None:
        if host.swim is client:
            self.step(host, event)

    def _check(self, host: Host, swim: SwimNode) -> None:
        swim.check()
        members = swim.members()
        for node_id, member in members.items():
            before = host.past.get(node_id)
            assert before is None or member.precedence >= before, f"{host.number} forgot a node"
            if member.state is MemberState.LEFT and node_id != host.node_id:
                owner = next(each for each in self.hosts if each.node_id == node_id)
                assert any("leaves" in line for line in self.trace), f"{owner.number} never left"
        host.past = {node_id: member.precedence for node_id, member in members.items()}


def _brief(change: Change) -> str:
    match change:
        case _ if hasattr(change, "member"):
            member = change.member
            number = int.from_bytes(member.id) - 1
            return f"{type(change).__name__} {number} {member.state.name} {member.incarnation:#x}"
    return str(change)
