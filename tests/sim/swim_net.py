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
from functools import partial

from msgspec import Struct

from eagle_node.cluster.swim.members import Change, MemberGone, MemberList
from eagle_node.cluster.swim.messages import (
    Alive,
    Left,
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
    DuplicateId,
    Effect,
    SendDatagram,
    StartPushPull,
    SwimNode,
)
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.cluster.swim.transport import OVERHEAD
from eagle_node.common.net import Address

Call = Callable[[float], Sequence[Effect] | None]
"""A method of a `SwimNode` that still needs the time."""


class Faults(Struct, kw_only=True):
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


class Host(Struct, eq=False):
    """One process at a time, on one address."""

    number: int
    node_id: RawId
    address: Address
    process: SwimNode | None = None
    waiting: list[Call] | None = None
    """While the process is paused: what has arrived for it."""
    tick_at: float = math.inf
    starts: int = 0
    past: dict[RawId, tuple[int, int]] = {}
    changes: list[Change | DuplicateId] = []

    @property
    def swim(self) -> SwimNode:
        """The running process."""
        assert self.process is not None
        return self.process

    @property
    def deaths(self) -> list[RawId]:
        """The members that it has seen die or leave."""
        return [change.member.id for change in self.changes if isinstance(change, MemberGone)]

    def live_members(self) -> set[Member]:
        return {member for member in self.swim.members().values() if member.state.live}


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
        self.trace: list[str] = []
        self.measure = False
        self.sent_bytes = 0
        self._checked = checked
        self._cut: set[tuple[Host, Host]] = set()
        """Nothing of the first host reaches the second."""
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = itertools.count()
        self._at: dict[Address, Host] = {}
        self._recorded: list[Packet] = []
        self._left: set[RawId] = set()

    def add(self, *, node_id: RawId | None = None) -> Host:
        """Add a host without a process."""
        number = len(self.hosts)
        address = Address(f"10.0.{number >> 8}.{number & 255}", 7946)
        host = self._at[address] = Host(number, node_id or RawId(number.to_bytes(16)), address)
        self.hosts.append(host)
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
        rng, instance = random.Random(self.rng.getrandbits(64)), self.rng.getrandbits(64)
        host.process = SwimNode(own, timing=self.timing, rng=rng, instance=instance, now=self.now)
        host.waiting, host.tick_at, host.past = None, math.inf, {}
        self.record(f"{host.number} starts, joins {[each.number for each in joins]}")
        self.step(host, partial(host.swim.set_join_addresses, frozenset(j.address for j in joins)))

    def start_cluster(self, count: int, meta: NodeMetadata | None = None) -> list[Host]:
        """Start ``count`` hosts that already know each other.

        They get copies of one list, because 5,000 real joins would take minutes.
        """
        hosts, members = [self.add() for _ in range(count)], MemberList(self.timing, self.rng)
        for host in hosts:
            self.start(host, meta=meta)
            members.apply(Alive(host.swim.own), self.now)
        for host in hosts:
            others = host.swim.others
            vars(others).update({k: copy.copy(v) for k, v in vars(members).items() if k != "_rng"})
            others.apply(Left(host.node_id, host.swim.own.incarnation), self.now)
            others.forget(math.inf)
            host.swim.broadcasts.drop(host.node_id)
        return hosts

    def crash(self, host: Host) -> None:
        """Kill its process."""
        self.record(f"{host.number} crashes")
        host.process = host.waiting = None

    def leave(self, host: Host) -> None:
        """Let its process leave the cluster and exit."""
        self.record(f"{host.number} leaves")
        self._left.add(host.node_id)
        self.step(host, host.swim.leave)
        self._later(host, 0.6, partial(self.crash, host))

    def pause(self, host: Host, seconds: float) -> None:
        """Pause its process. What arrives meanwhile comes before its timers."""
        if host.waiting is None:
            self.record(f"{host.number} pauses for {seconds:.2f} s")
            host.waiting = []
            self._later(host, seconds, partial(self._resume, host))

    def partition(
        self, some: Sequence[Host], others: Sequence[Host], *, one_way: bool = False
    ) -> None:
        """Drop the packets from ``some`` to ``others``, and the reverse unless ``one_way``."""
        self.record(f"cut from {[h.number for h in some]} to {[h.number for h in others]}")
        self._cut.update(itertools.product(some, others))
        if not one_way:
            self.partition(others, some, one_way=True)

    def heal(self) -> None:
        """End all partitions and pauses."""
        self.record("heals")
        self._cut.clear()
        for host in self.hosts:
            self._resume(host)

    def after(self, seconds: float, do: Callable[[], None]) -> None:
        """Schedule a call."""
        heapq.heappush(self._queue, (self.now + seconds, next(self._sequence), do))

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Let time pass; ends early, with True, once ``until`` holds, asked 20 times a second."""
        end = self.now + seconds
        while not (holds := until is not None and until()) and self.now < end:
            limit = min(end, self.now + 0.05) if until else end
            while self._queue and self._queue[0][0] <= limit:
                self.now, _, do = heapq.heappop(self._queue)
                do()
            self.now = limit
        return holds

    def converged(self) -> bool:
        """Whether the live members of each running host are exactly the running hosts."""
        running = [host for host in self.hosts if host.process is not None]
        truth = {host.swim.own for host in running}
        return all(host.live_members() == truth for host in running)

    def step(self, host: Host, call: Call) -> None:
        """Call a host's process, and perform the effects."""
        if host.waiting is not None:
            host.waiting.append(call)
            return
        for effect in call(self.now) or ():
            match effect:
                case SendDatagram(to, packet):
                    self._send(host, self._at.get(to), packet)
                case StartPushPull(address, is_full):
                    self._dial(host, self._at[address], is_full=is_full)
                case CheckProcess(member):
                    self._check_process(host, member)
                case change:
                    host.changes.append(change)
                    if self._checked:
                        self.record(f"{host.number} sees {change}")
        if self._checked:
            self._check(host)
        if (due := max(self.now, host.swim.due)) < host.tick_at:
            host.tick_at = due
            self._later(host, due - self.now, partial(self._tick, host, due))

    def record(self, what: str) -> None:
        """Add a line to the trace."""
        self.trace.append(f"{self.now:8.3f}  {what}")

    def _later(self, host: Host, seconds: float, do: Callable[[], None]) -> None:
        """Schedule a call that is void once the host's process has ended."""
        process = host.process
        self.after(seconds, lambda: do() if host.process is process else None)

    def _resume(self, host: Host) -> None:
        waiting, host.waiting = host.waiting, None
        for call in waiting or ():
            self.step(host, call)

    def _tick(self, host: Host, due: float) -> None:
        if host.tick_at == due:
            host.tick_at = math.inf
            if host.waiting is None:
                self.step(host, host.swim.tick)
            else:
                host.waiting.append(lambda _: None)  # sets the timer again

    def _send(self, host: Host, target: Host | None, packet: Packet) -> None:
        faults, rng = self.faults, self.rng
        self._count(packet)
        if faults.replay and rng.random() < faults.replay:
            self._recorded.append(packet)
        if self._recorded and rng.random() < faults.replay:
            self._transmit(host, rng.choice(self._recorded), rng.choice(self.hosts))
        if target is None or (host, target) in self._cut:
            return
        if faults.encode:
            packet = decode(encode(packet), Packet)
        for _ in range(1 + (rng.random() < faults.duplication)):
            if rng.random() >= faults.loss:
                self._transmit(host, packet, target)

    def _transmit(self, host: Host, packet: Packet, target: Host) -> None:
        def arrive() -> None:
            if target.process is not None:
                self.step(target, partial(target.swim.receive, packet, host.address))

        self.after(self.rng.uniform(*self.faults.delay_s), arrive)

    def _count(self, message: Packet | PushPull) -> None:
        if self.measure:
            self.sent_bytes += len(encode(message)) + OVERHEAD

    def _is_cut(self, one: Host, other: Host) -> bool:
        return (one, other) in self._cut or (other, one) in self._cut

    def _check_process(self, host: Host, member: Member) -> None:
        target = self._at[member.address]
        if self.faults.refusals and target.process is None and not self._is_cut(host, target):
            refused = partial(self.step, host, partial(host.swim.connection_refused, member))
            self._later(host, 2 * self.rng.uniform(*self.faults.delay_s), refused)

    def _dial(self, host: Host, target: Host, *, is_full: bool) -> None:
        if target.process is None or self._is_cut(host, target):
            return
        client, request = host.swim, host.swim.push_pull_request(is_full=is_full)
        self._count(request)
        delay_s = self.rng.uniform(*self.faults.delay_s)

        def arrive() -> None:
            if target.process is not None and target.waiting is None:
                self.step(target, partial(target.swim.merge, request, None))
                self._count(reply := target.swim.push_pull_reply(request))
                if host.process is client:
                    merge = partial(client.merge, reply, target.address)
                    self._later(host, delay_s, partial(self.step, host, merge))

        self.after(2 * delay_s, arrive)

    def _check(self, host: Host) -> None:
        host.swim.check()
        members = host.swim.members().values()
        for member in members:
            assert member.precedence >= host.past.get(member.id, (0, 0)), f"{member} is older"
            assert member.state is not MemberState.LEFT or member.id in self._left
        host.past = {member.id: member.precedence for member in members}
