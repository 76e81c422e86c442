"""Simulates clusters of `RaftNode` in virtual time, with a network and disks that fail.

A seed determines one scenario: crashes, partitions, full disks, clock drift, and lost, late or
duplicated messages. Requests are never duplicated, because they are sent once over TCP. The
invariants of raft and of the leases are checked after every event. When the faults end, the cluster
must recover.

``python -m tests.sim.raft_sim SEED`` prints the trace of a seed. ``... FIRST LAST`` prints the
recovery times of many seeds.
"""

from __future__ import annotations

import heapq
import itertools
import sys
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

from eagle_node.cluster.lease_store import Candidate, RoleCounts
from eagle_node.cluster.raft.events import (
    Effect,
    Event,
    LogMessage,
    MembersChanged,
    Received,
    SendMessage,
    StopRequested,
    Ticked,
)
from eagle_node.cluster.raft.log import Log, Persist, applied
from eagle_node.cluster.raft.messages import (
    ClusterId,
    ClusterState,
    ClusterView,
    Command,
    Configuration,
    Entry,
    Identity,
    LeaderProbe,
    MemberId,
    Message,
    NotLeader,
    PersistentState,
    Request,
    Response,
    Snapshot,
    Voter,
    frame,
    parse_message,
)
from eagle_node.cluster.raft.node import RaftNode
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from tests.support.linearizability import Operation, is_linearizable

TIMING = RaftTiming(dead_voter_timeout_s=4.0)
_CODEC_EVERY = 40
"""One message in so many goes through the codec: all would double the time."""


class Violation(AssertionError):
    """An invariant does not hold. The text is the trace of the seed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """The fault rates of a simulation."""

    loss: float = 0.02
    duplication: float = 0.02
    delay_s: float = 0.01
    """Mean of an exponential distribution: messages overtake each other."""
    sync_s: float = 0.003
    """Mean time of a write to the disk; a crash meanwhile loses it."""
    fault_interval_s: float = 1.0
    """Mean time between crashes, partitions and full disks."""
    drift: float = 0.01
    """Clocks run at rates within 1 +- this."""


@dataclass(slots=True)
class Disk:
    """The state that survives a crash."""

    identity: Identity | None = None
    durable: PersistentState = field(default_factory=PersistentState)
    full_until: float = 0.0

    def write(self, effect: Persist) -> None:
        """Store one transaction."""
        if effect.identity is not None:
            self.identity, self.durable = effect.identity, PersistentState()
        snapshot, entries = self.durable.snapshot, list(self.durable.entries)
        if effect.snapshot is not None:
            snapshot = effect.snapshot
        if effect.keep_below is not None:
            entries = [each for each in entries if each.index < effect.keep_below]
        entries = [each for each in (*entries, *effect.entries) if each.index > snapshot.index]
        self.durable = PersistentState(
            term=effect.term, vote=effect.vote, snapshot=snapshot, entries=tuple(entries)
        )
        Log(snapshot, entries).check()


@dataclass(slots=True)
class Host:
    """One simulated host."""

    candidate: Candidate
    disk: Disk
    rate: float
    offset: float
    node: RaftNode | None = None
    generation: int = 0
    """It grows with each crash. Events for an earlier process are dropped."""
    busy_until: float = 0.0
    queue: list[Event] = field(default_factory=list)
    tick_at: float | None = None
    ticks: int = 0
    applied: int = 0
    cluster: str | None = None

    def clock(self, now: float) -> float:
        """The host's own time."""
        return self.offset + self.rate * now

    def real(self, local: float) -> float:
        """The simulation time at which the host's clock shows ``local``."""
        return (local - self.offset) / self.rate


class Simulation:
    """``size`` hosts; ``formed`` of them begin as the voters of one cluster."""

    def __init__(
        self, seed: int, *, size: int, formed: int, faults: Faults, timing: RaftTiming = TIMING
    ) -> None:
        self.now = 0.0
        self.trace: list[str] = [f"seed {seed}: {size} nodes, {formed} voters to begin with"]
        self.rng = Random(seed)
        self.faults = faults
        self.timing = timing
        self.checks = Checks(self)
        self.quiet = False
        self.healing_s = 0.0
        """The time from the end of all faults until the cluster is healthy."""
        self.history: list[Operation] = []
        self._pending: dict[int, tuple[float, str | None]] = {}
        self._values = itertools.count(1)
        self._order = itertools.count()
        self._queue: list[tuple[float, int, NodeId, int, str, object]] = []
        self._cut: set[tuple[NodeId, NodeId]] = set()
        self.hosts = {host.candidate.node_id: host for host in self._make(size, formed)}
        self._members = tuple(host.candidate for host in self.hosts.values())
        for host in self.hosts.values():
            self._start(host)

    def run(self, seconds: float) -> None:
        """Let time pass."""
        until = self.now + seconds
        fault_at = self.now + self.rng.expovariate(1 / self.faults.fault_interval_s)
        while self._queue and self._queue[0][0] < until:
            if not self.quiet and self._queue[0][0] > fault_at:
                self.now = fault_at
                self._inject_fault()
                fault_at = self.now + self.rng.expovariate(1 / self.faults.fault_interval_s)
                continue
            self.now, _, node_id, generation, kind, content = heapq.heappop(self._queue)
            host = self.hosts[node_id]
            if generation not in (host.generation, -1):
                continue
            self._dispatch(host, kind, content)
        self.now = until

    def heal(self) -> None:
        """End all faults."""
        self.quiet = True
        self._cut.clear()
        self.faults = Faults(loss=0, duplication=0, delay_s=0.002, sync_s=0.001)
        for host in self.hosts.values():
            host.disk.full_until = 0.0
            if host.node is None:
                self._start(host)
        self.record("all faults end")

    def cut(self, count: int) -> None:
        """Cut the first ``count`` hosts off from the others, until `mend`."""
        nodes = list(self.hosts)
        self._separate(nodes[:count], nodes[count:])

    def mend(self) -> None:
        """End the partition."""
        self._cut.clear()

    def record(self, text: str) -> None:
        """Add a line to the trace."""
        self.trace.append(f"{self.now:8.3f} {text}")

    def leaders(self) -> list[Host]:
        """The hosts whose node is a leader."""
        return [h for h in self.hosts.values() if h.node and h.node.is_leader]

    def kill(self, host: Host) -> None:
        """Crash a host. Only its disk survives."""
        self.record(f"{_name(host)} crashes")
        host.generation += 1
        host.node = None
        self.checks.crashed(host)

    def declare_dead(self, host: Host) -> None:
        """Remove a host from the member list of all others."""
        self.record(f"{_name(host)} is dead to the others")
        self._members = tuple(each for each in self._members if each != host.candidate)
        for other in self.hosts.values():
            if other.node is not None:
                self._plan(other, 0.0, "event", MembersChanged(members=self._members))

    def add_silent_members(self, count: int) -> None:
        """Make the member lists longer, with nodes that never send anything."""
        address = Address("192.0.2.254", 7947)
        ids = (NodeId(f"e{number:031x}") for number in range(count))
        self._members += tuple(Candidate(node_id=each, address=address) for each in ids)
        for host in self.hosts.values():
            self._plan(host, 0.0, "event", MembersChanged(members=self._members))

    def start(self, host: Host) -> None:
        """Start a host that was killed."""
        self.record(f"{_name(host)} starts")
        self._start(host)

    def ask(self, host: Host, value: str | None) -> None:
        """Write ``value`` at a host, or read if it is None, and record the result."""
        number = next(self._order)
        self._pending[number] = (self.now, value)
        key = "" if value is None else "register"
        self._handle(host, Request(number=number, key=key, value=value or ""))

    def send_forged_cluster(self, host: Host) -> None:
        """Report a forged cluster to a host. It outranks all others, and its leader never
        replies."""
        self.record(f"{_name(host)} hears of a forged cluster")
        outsider = NodeId("f" * 32)
        cluster_id = ClusterId(cluster="0" * 32, created_ms=0, rank=63)
        leader = Voter(member=MemberId(f"{outsider}-0"), host="192.0.2.255", port=7947)
        for message in (
            LeaderProbe(cluster_id=cluster_id, leader=leader),
            NotLeader(cluster_id=cluster_id, leader=leader, me=leader),
            ClusterView(
                cluster_id=cluster_id,
                leader=leader,
                term=1,
                version=1,
                voters=(leader,),
                learners=(),
                leases=(),
                settings=(),
            ),
        ):
            self._handle(host, Received(sender=outsider, message=message))

    def operations(self) -> list[Operation]:
        """The history. A write without a response may have succeeded."""
        lost = [
            Operation(start=begun, end=None, wrote=value, read=None)
            for begun, value in self._pending.values()
            if value is not None
        ]
        return [*self.history, *lost]

    def _make(self, size: int, formed: int) -> list[Host]:
        hosts = []
        cluster_id = ClusterId(cluster=f"{0xC0FFEE:032x}", created_ms=0)
        candidates = [
            Candidate(
                node_id=NodeId(f"{number:032x}"),
                address=Address(f"192.0.2.{number}", 7947),
                zone=f"z{number % 3}",
            )
            for number in range(1, size + 1)
        ]
        voters = tuple(
            Voter(member=MemberId(f"{c.node_id}-0"), host=c.address.host, port=7947)
            for c in candidates[:formed]
        )
        snapshot = Snapshot(index=1, configuration=Configuration(voters=voters))
        for number, candidate in enumerate(candidates):
            member = MemberId(f"{candidate.node_id}-0")
            disk = Disk()
            if number < formed:
                disk.identity = Identity(member=member, cluster_id=cluster_id)
                disk.durable = PersistentState(snapshot=snapshot)
            rate = 1 + self.rng.uniform(-self.faults.drift, self.faults.drift)
            offset = self.rng.uniform(0, 1000)
            hosts.append(Host(candidate=candidate, disk=disk, rate=rate, offset=offset))
        return hosts

    def _start(self, host: Host) -> None:
        identity = host.disk.identity
        if identity is None:
            member = MemberId(f"{host.candidate.node_id}-{self.rng.getrandbits(32):08x}")
            identity = Identity(member=member)
        host.queue.clear()
        host.busy_until = self.now
        host.applied = 0
        host.node = RaftNode(
            identity=identity,
            durable=host.disk.durable,
            address=host.candidate.address,
            created_ms=int(1000 * self.now) + self.rng.randrange(1000),
            timing=self.timing,
            wanted=RoleCounts(),
            rng=Random(self.rng.getrandbits(64)),
            now=host.clock(self.now),
        )
        self._plan(host, 0.0, "event", MembersChanged(members=self._members))
        host.tick_at = None

    def _plan(self, host: Host, delay_s: float, kind: str, content: object) -> None:
        item = (self.now + delay_s, next(self._order), host.candidate.node_id, host.generation)
        heapq.heappush(self._queue, (*item, kind, content))

    def _dispatch(self, host: Host, kind: str, content: object) -> None:
        match kind:
            case "tick":
                if content == host.tick_at:
                    host.tick_at = None
                    host.ticks += 1
                    self._handle(host, Ticked())
            case "event" | "message":
                if host.node is not None:
                    self._handle(host, content)  # type: ignore[arg-type]
            case "synced":
                self._continue(host, content)  # type: ignore[arg-type]
            case "stop":
                self.kill(host)
                self._plan(host, self.rng.expovariate(1), "start", None)
            case "start":
                self.start(host)
            case "mend":
                self._cut.clear()
                self.record("the partition ends")
            case _:
                raise AssertionError(kind)

    def _handle(self, host: Host, event: Event) -> None:
        """Events wait while the host writes to its disk."""
        if host.node is None:
            return
        host.queue.append(event)
        if host.busy_until <= self.now:
            self._work(host)

    def _work(self, host: Host) -> None:
        while host.queue and host.node is not None and host.busy_until <= self.now:
            event = host.queue.pop(0)
            effects = host.node.handle(event, host.clock(self.now))
            if (due := host.node.due) != host.tick_at:
                host.tick_at = due
                self._plan(host, host.real(due) - self.now + 0.001, "tick", due)
            self.checks.handled(host)
            self._perform(host, effects)

    def _perform(self, host: Host, effects: Sequence[Effect]) -> None:
        for position, effect in enumerate(effects):
            match effect:
                case Persist():
                    sync_s = self.rng.expovariate(1 / self.faults.sync_s)
                    host.busy_until = self.now + sync_s
                    self._plan(host, sync_s, "synced", effects[position:])
                    return
                case SendMessage():
                    self._transmit(host, effect.target, effect.message)
                case Response():
                    self._answered(effect)
                case LogMessage():
                    self.record(f"{_name(host)}: {effect.text}")
        self.checks.performed(host)

    def _continue(self, host: Host, effects: Sequence[Effect]) -> None:
        written = effects[0]
        assert isinstance(written, Persist)
        if self.now < host.disk.full_until:
            self.record(f"{_name(host)} cannot write: disk full")
            self.kill(host)
            delay_s = host.disk.full_until - self.now
            heapq.heappush(
                self._queue,
                (
                    self.now + delay_s,
                    next(self._order),
                    host.candidate.node_id,
                    host.generation,
                    "start",
                    None,
                ),
            )
            return
        host.disk.write(written)
        self.checks.written(host, written)
        host.busy_until = self.now
        self._perform(host, effects[1:])
        self._work(host)

    def _transmit(self, host: Host, target: NodeId, message: Message) -> None:
        source = host.candidate.node_id
        doubled = self.rng.random() < self.faults.duplication
        for _ in range(2 if doubled and not isinstance(message, Request) else 1):
            unreachable = target not in self.hosts or (source, target) in self._cut
            if unreachable or self.rng.random() < self.faults.loss:
                continue
            if self.rng.randrange(_CODEC_EVERY) == 0:
                assert parse_message(frame(message)[4:]) == message
            delay_s = self.rng.expovariate(1 / self.faults.delay_s)
            item = (self.now + delay_s, next(self._order), target, -1)
            heapq.heappush(
                self._queue, (*item, "message", Received(sender=source, message=message))
            )

    def _answered(self, answer: Response) -> None:
        begun, value = self._pending.pop(answer.number)
        if answer.status == "refused":
            return
        end = self.now if answer.status == "done" else None
        if value is not None:
            self.history.append(Operation(start=begun, end=end, wrote=value, read=None))
        elif answer.view is not None:
            found = next((s.value for s in answer.view.settings if s.key == "register"), "")
            self.history.append(Operation(start=begun, end=self.now, wrote=None, read=found))

    def _inject_fault(self) -> None:
        host = self.rng.choice(list(self.hosts.values()))
        match self.rng.randrange(9):
            case 0 | 1 if host.node is not None:
                self.kill(host)
                self._plan(host, self.rng.expovariate(1), "start", None)
            case 2 | 3:
                self._partition()
            case 4:
                host.disk.full_until = self.now + self.rng.expovariate(1)
                self.record(f"the disk of {_name(host)} is full")
            case 5:
                self.record(f"{_name(host)} leaves")
                self._handle(host, StopRequested())
                self._plan(host, self.rng.expovariate(10), "stop", None)
            case 6:
                self.send_forged_cluster(host)
            case _:
                value = str(next(self._values)) if self.rng.random() < 0.6 else None
                self.ask(host, value)

    def _partition(self) -> None:
        nodes = list(self.hosts)
        self.rng.shuffle(nodes)
        cut = self.rng.randrange(1, max(2, len(nodes)))
        one_way = self.rng.random() < 0.3
        self._separate(nodes[:cut], nodes[cut:], one_way=one_way)
        side = ", ".join(node[-2:] for node in sorted(nodes[:cut]))
        self.record(f"{'one-way ' if one_way else ''}partition: {side} from the others")
        item = (self.now + self.rng.expovariate(1 / 2), next(self._order), nodes[0], -1)
        heapq.heappush(self._queue, (*item, "mend", None))

    def _separate(
        self, lefts: Sequence[NodeId], rights: Sequence[NodeId], *, one_way: bool = False
    ) -> None:
        for left, right in itertools.product(lefts, rights):
            self._cut.add((left, right))
            if not one_way:
                self._cut.add((right, left))


class Checks:
    """The invariants that are checked after every event."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._leaders: dict[tuple[str, int], NodeId] = {}
        self._entries: dict[tuple[str, int, int], tuple[Command, int | None]] = {}
        self._committed: dict[str, list[Entry]] = defaultdict(list)
        self._states: dict[str, list[ClusterState]] = defaultdict(lambda: [ClusterState()] * 2)
        self._valid: dict[tuple[str, str], dict[NodeId, tuple[int, float]]] = defaultdict(dict)
        self._epochs: dict[tuple[str, str], tuple[int, NodeId]] = {}
        self.elections = 0
        self.grants = 0

    def handled(self, host: Host) -> None:
        """Check a node after it has handled an event."""
        node = host.node
        assert node is not None
        node.check()
        cluster = node.identity.cluster_id.cluster if node.identity.cluster_id else None
        if cluster != host.cluster:
            host.cluster, host.applied = cluster, 0
        if cluster is not None and node.raft is not None and node.raft.leadership is not None:
            self._check_leader(host, node, cluster)

    def performed(self, host: Host) -> None:
        """Check a node after all effects of an event are performed."""
        node, now = host.node, self._sim.now
        if node is None:
            return
        if host.cluster is not None and node.raft is not None:
            self._check_commits(host, node, host.cluster)
        view = node.view
        cluster = view.cluster_id.cluster if view is not None else ""
        held = node.held(host.clock(now))
        me = host.candidate.node_id
        for key in [k for k, valid in self._valid.items() if me in valid]:
            if key[0] != cluster or key[1] not in held:
                del self._valid[key][me]
        for lease, holding in held.items():
            key = (cluster, lease)
            until = host.real(holding.until)
            if self._valid[key].get(me) == (holding.epoch, until):
                continue
            for other, (epoch, end) in self._valid[key].items():
                if other != me and end > now:
                    self._fail(
                        f"{lease}: {me[-2:]} has epoch {holding.epoch} while {other[-2:]} "
                        f"holds {epoch} for {end - now:.3f} s"
                    )
            self._valid[key][me] = (holding.epoch, until)
            newest, owner = self._epochs.get(key, (0, me))
            if (holding.epoch, me) != (newest, owner):
                if holding.epoch <= newest:
                    self._fail(f"{lease}: epoch {holding.epoch} of {me[-2:]} after {newest}")
                self._epochs[key] = (holding.epoch, me)
                self.grants += 1

    def written(self, host: Host, effect: Persist) -> None:
        """Log matching: an index and a term name one command, after one predecessor."""
        if host.node is None or host.cluster is None:
            return
        durable = host.disk.durable
        terms = {durable.snapshot.index: durable.snapshot.term}
        terms.update({each.index: each.term for each in durable.entries})
        for entry in effect.entries:
            key = (host.cluster, entry.index, entry.term)
            value = (entry.command, terms.get(entry.index - 1))
            if self._entries.setdefault(key, value) != value:
                self._fail(f"two entries {key}: {value} and {self._entries[key]}")

    def crashed(self, host: Host) -> None:
        """A dead node holds nothing."""
        for valid in self._valid.values():
            valid.pop(host.candidate.node_id, None)

    def _check_leader(self, host: Host, node: RaftNode, cluster: str) -> None:
        assert node.raft is not None
        key = (cluster, node.raft.term)
        if key not in self._leaders:
            self.elections += 1
            self._leaders[key] = host.candidate.node_id
            for entry in self._committed[cluster]:
                found = node.raft.log.term_at(entry.index)
                if entry.index > node.raft.log.snapshot.index and found != entry.term:
                    self._fail(f"leader {_name(host)} lacks committed {entry}")
        elif self._leaders[key] != host.candidate.node_id:
            self._fail(f"two leaders in term {node.raft.term}")

    def _check_commits(self, host: Host, node: RaftNode, cluster: str) -> None:
        """Committed entries never change, and give the same state on every node."""
        assert node.raft is not None
        log, commit = node.raft.log, node.raft.commit
        if commit == host.applied:
            return
        committed, states = self._committed[cluster], self._states[cluster]
        first = 2
        for entry in log.since(log.snapshot.index + 1, commit - log.snapshot.index):
            position = entry.index - first
            if position < len(committed):
                if committed[position] != entry:
                    self._fail(f"{entry} in place of committed {committed[position]}")
            elif position == len(committed):
                committed.append(entry)
                states.append(applied(states[-1], entry.command))
            else:
                self._fail(f"{_name(host)} committed {entry} before those in between")
        expected = states[commit] if commit < len(states) else None
        epoch = node.state.epoch
        if expected is not None and cluster == f"{0xC0FFEE:032x}" and expected != node.state:
            self._fail(f"{_name(host)} has another state (epoch {epoch}) at {commit}")
        host.applied = commit

    def _fail(self, text: str) -> None:
        self._sim.record(f"VIOLATION {text}")
        raise Violation("\n".join(self._sim.trace))


def settled(sim: Simulation) -> str | None:
    """Why the cluster is not healthy; None if it is."""
    leaders = sim.leaders()
    if len(leaders) != 1:
        return f"{len(leaders)} leaders"
    leader = leaders[0].node
    assert leader is not None
    assert leader.raft is not None
    for host in sim.hosts.values():
        if host.node is None:
            return f"{_name(host)} is down"
        view = host.node.view
        if view is None or node_id_of(view.leader.member) != leader.node_id:
            return f"{_name(host)} does not follow the leader"
    count = min(5, len(sim.hosts))
    count -= (count + 1) % 2
    if len(leader.raft.configuration.voters) != count:
        return f"{len(leader.raft.configuration.voters)} voters"
    held = [
        lease
        for host in sim.hosts.values()
        if host.node is not None
        for lease in host.node.held(host.clock(sim.now))
    ]
    if len(held) != len(set(held)):
        return f"held twice: {sorted(held)}"
    wanted = min(3, len(sim.hosts)) + min(2, len(sim.hosts))
    return None if len(held) == wanted else f"held: {sorted(held)}"


def node_id_of(member: MemberId) -> NodeId:
    """The node id in a member id."""
    return NodeId(member.rpartition("-")[0])


def run_scenario(seed: int, *, seconds: float = 6.0, heals: bool = True) -> Simulation:
    """Run the scenario of a seed; raises `Violation` with its trace."""
    rng = Random(seed)
    size = rng.choice((1, 2, 3, 3, 3, 4, 5, 5, 6))
    formed = rng.choice((0, 1, min(size, 5) - (min(size, 5) + 1) % 2))
    faults = Faults(
        loss=rng.choice((0.0, 0.02, 0.2)),
        duplication=rng.choice((0.0, 0.1)),
        delay_s=rng.choice((0.001, 0.02, 0.1)),
        sync_s=rng.choice((0.001, 0.02)),
        fault_interval_s=rng.choice((0.15, 0.5, 2.0)),
    )
    sim = Simulation(seed, size=size, formed=formed, faults=faults)
    if not formed:
        sim.cut(rng.randrange(size))
    try:
        sim.run(seconds)
        if formed == size and not is_linearizable(sim.operations()):
            raise Violation(f"not linearizable: {sim.operations()}")
        if heals:
            sim.heal()
            while (reason := settled(sim)) is not None:
                if sim.healing_s > sim.timing.forget_s + 10:
                    raise Violation(f"does not heal: {reason}")
                sim.run(0.25)
                sim.healing_s += 0.25
    except AssertionError as error:
        sim.record(f"{type(error).__name__}: {str(error).splitlines()[-1:]}")
        raise Violation("\n".join(sim.trace)) from error
    return sim


def _name(host: Host) -> str:
    return f"node {host.candidate.node_id[-2:]}"


def _measure(first: int, last: int) -> str:
    """The recovery times of many scenarios of ten seconds each."""
    times = sorted(run_scenario(seed, seconds=10.0).healing_s for seed in range(first, last))
    median, slowest = times[len(times) // 2], times[len(times) * 99 // 100]
    return f"{len(times)} histories heal in {median} s (99 %: {slowest} s, most: {times[-1]} s)"


if __name__ == "__main__":
    seeds = [int(each) for each in sys.argv[1:]]
    print(_measure(*seeds) if len(seeds) > 1 else "\n".join(run_scenario(*seeds).trace))
