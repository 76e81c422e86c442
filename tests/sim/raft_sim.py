"""Simulates clusters of `RaftNode` in virtual time, with a network and disks that fail.

A seed determines one scenario: crashes, partitions, full disks, clock drift, and lost, late or
duplicated messages. Requests are never duplicated, because they are sent once over TCP. The
invariants of raft and of the leases are checked after every event. When the faults end, the cluster
must recover, and have every write that was done and none that was refused.

``python -m tests.sim.raft_sim SEED`` prints the trace of a seed. ``... FIRST LAST`` prints the
recovery times of many seeds.
"""

from __future__ import annotations

import heapq
import itertools
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random

from msgspec.structs import replace

from eagle_node.cluster.lease_store import Candidate, HeldLease
from eagle_node.cluster.raft import events
from eagle_node.cluster.raft import messages as wire
from eagle_node.cluster.raft.events import Effect, Event
from eagle_node.cluster.raft.log import is_consecutive
from eagle_node.cluster.raft.messages import PersistentState
from eagle_node.cluster.raft.node import RaftNode
from eagle_node.cluster.raft.raft import Raft
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.values import NodeId
from tests.unit.cluster.raft.builders import node, voter

TIMING = RaftTiming(dead_voter_timeout_s=4.0)
_FORMED = wire.ClusterId(f"{0xC0FFEE:032x}", created_ms=0)
_CODEC_EVERY = 40
"""One message in so many goes through the codec: all would double the time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    loss: float = 0.0
    duplication: float = 0.02
    delay_s: float = 0.01
    """Mean of an exponential distribution: messages overtake each other."""
    sync_s: float = 0.003
    """Mean time of a write to the disk; a crash meanwhile loses it."""
    interval_s: float = 1e9
    """Mean time between crashes, partitions and full disks."""


@dataclass(slots=True, eq=False)
class Host:
    candidate: Candidate
    disk: PersistentState | None
    rate: float
    """Of its clock."""
    offset: float
    node: RaftNode | None = None
    generation: int = 0
    """It grows with each crash. Events for an earlier process are dropped."""
    full_until: float = 0.0
    busy_until: float = 0.0
    gets_log: bool = True
    """False: the messages that replicate the log are lost on their way to it."""
    inbox: deque[Event] = field(default_factory=deque)
    tick_at: float | None = None
    ticks: int = 0
    writes: int = 0

    def __str__(self) -> str:
        return f"node {self.candidate.node_id[-2:]}"

    @property
    def raft(self) -> Raft | None:
        return self.node.raft if self.node else None

    def clock(self, now: float) -> float:
        """The host's own time."""
        return self.offset + self.rate * now

    def real(self, local: float) -> float:
        """The simulation time at which the host's clock shows ``local``."""
        return (local - self.offset) / self.rate

    def held(self, now: float) -> dict[str, HeldLease]:
        return self.node.client.held(self.clock(now)) if self.node else {}


class Simulation:
    """``size`` hosts; ``formed`` of them begin as the voters of one cluster."""

    def __init__(
        self,
        seed: int,
        size: int,
        formed: int,
        faults: Faults | None = None,
        timing: RaftTiming = TIMING,
    ) -> None:
        self.now = 0.0
        self.trace = [f"seed {seed}: {size} nodes, {formed} voters to begin with"]
        self.rng = Random(seed)
        self.faults = faults or Faults()
        self.timing = timing
        self.grace_s = 0.0
        """What all hosts add to their timeouts."""
        self.checks = Checks()
        self.healing_s = 0.0
        """The time from the end of all faults until the cluster is healthy."""
        self.responses: dict[str, str] = {}
        """The status of each write that has a response, by key."""
        self.cuts: set[tuple[Host, Host]] = set()
        self.hosts: list[Host] = []
        self._numbers = itertools.count()
        self._queue: list[tuple[float, int, Host | None, int, Callable[[], None]]] = []
        voters = wire.Configuration(tuple(map(voter, range(1, formed + 1))))
        snapshot = wire.Snapshot(index=1, configuration=voters)
        for number in range(1, size + 1):
            disk = PersistentState(voter(number).member, _FORMED, snapshot=snapshot)
            rate, offset = 1 + self.rng.uniform(-0.01, 0.01), self.rng.uniform(0, 1000)
            candidate = node(number, zone=f"z{number % 3}")
            self.hosts.append(Host(candidate, disk if number <= formed else None, rate, offset))
        self.by_id = {host.candidate.node_id: host for host in self.hosts}
        self.members = tuple(host.candidate for host in self.hosts)
        for host in self.hosts:
            self.start(host)

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        fault_at = self.now + self.rng.expovariate(1 / self.faults.interval_s)
        while self._queue and self._queue[0][0] < until:
            if self._queue[0][0] > fault_at:
                self.now = fault_at
                self._inject_fault()
                fault_at += self.rng.expovariate(1 / self.faults.interval_s)
                continue
            self.now, _, host, generation, action = heapq.heappop(self._queue)
            if host is None or host.generation == generation:
                action()
        self.now = until

    def record(self, text: str) -> None:
        self.trace.append(f"{self.now:8.3f} {text}")

    def leaders(self) -> list[Host]:
        return [host for host in self.hosts if host.raft and host.raft.leadership]

    def voters(self) -> list[Host]:
        """In the configuration of the only leader."""
        (leader,) = self.leaders()
        assert leader.raft is not None
        return [self.by_id[each.node] for each in leader.raft.log.configuration.voters]

    def settings(self) -> dict[str, str]:
        """Of the only leader."""
        (leader,) = self.leaders()
        assert leader.raft is not None
        return leader.raft.state.settings

    def leases(self) -> dict[tuple[Host, str], int]:
        """The epoch of each lease that a host holds."""
        return {(h, name): e.epoch for h in self.hosts for name, e in h.held(self.now).items()}

    def why_unhealthy(self) -> str:
        """Empty if all hosts follow one leader, enough of them vote, and all leases are held."""
        if len(leaders := self.leaders()) != 1:
            return f"{len(leaders)} leaders"
        for host in self.hosts:
            view = host.node.client.view if host.node else None
            if view is None or self.by_id[view.leader.node] is not leaders[0]:
                return f"{host} does not follow the leader"
            if host.node is not None and host.node.client.leader is None:
                return f"{host} looks for the leader"
        size = len(self.hosts)
        if len(self.voters()) != min(5, size - (size + 1) % 2):
            return f"{len(self.voters())} voters"
        held = sorted(name for _, name in self.leases())
        is_complete = len(held) == len(set(held)) == min(3, size) + min(2, size) + 1
        return "" if is_complete else f"held: {held}"

    # Faults

    def heal(self) -> None:
        """End all faults."""
        self.record("all faults end")
        self.cuts.clear()
        self.faults = Faults(duplication=0, delay_s=0.002, sync_s=0.001)
        for host in self.hosts:
            host.full_until = 0.0
            if host.node is None:
                host.generation += 1  # its scheduled restart would start a second process
                self.start(host)

    def cut(self, side: Sequence[Host], *, one_way: bool = False) -> None:
        """Drop the messages between ``side`` and the other hosts, until ``cuts`` is cleared."""
        self.record(f"{'one-way ' if one_way else ''}partition: {', '.join(map(str, side))}")
        for left, right in itertools.product(side, set(self.hosts) - set(side)):
            self.cuts |= {(left, right)} if one_way else {(left, right), (right, left)}

    def start(self, host: Host) -> None:
        self.record(f"{host} starts")
        stored = host.disk or PersistentState(wire.new_member(host.candidate.node_id, self.rng))
        created_ms = int(1000 * self.now) + self.rng.randrange(1000)
        rng, now = Random(self.rng.getrandbits(64)), host.clock(self.now)
        address = host.candidate.address
        host.node = RaftNode(stored, address, self.timing, rng, created_ms=created_ms, now=now)
        host.inbox.clear()
        host.busy_until, host.tick_at = self.now, None
        self._later(0.0, host, partial(self._handle, host, events.MembersChanged(self.members)))

    def kill(self, host: Host, *, restart_in_s: float | None = None) -> None:
        """Crash a host. Only its disk survives."""
        self.record(f"{host} crashes")
        host.generation += 1
        host.node = None
        self.checks.crashed(host)
        if restart_in_s is not None:
            self._later(restart_in_s, host, partial(self.start, host))

    def stall(self, host: Host, seconds: float) -> None:
        """Let the events of a host wait, unless they wait already."""
        if host.busy_until <= self.now:
            host.busy_until = self.now + seconds
            self._later(seconds, host, partial(self._handle, host))

    def set_members(self, members: Sequence[Candidate]) -> None:
        """Change what gossip reports to all hosts."""
        self.members = tuple(members)
        for host in self.hosts:
            self._handle(host, events.MembersChanged(self.members))

    def write(self, host: Host) -> str:
        """Write a new setting at a host; returns its key."""
        number = next(self._numbers)
        self._handle(host, wire.Request(number, str(number), "set"))
        return str(number)

    def send_forged_cluster(self, host: Host) -> None:
        """Report a cluster that outranks all others, and whose leader never replies."""
        self.record(f"{host} hears of a forged cluster")
        cluster_id, leader = wire.ClusterId("0" * 32, created_ms=0, rank=63), voter(255)
        configuration = wire.Configuration((leader,))
        for message in (
            wire.LeaderProbe(cluster_id, leader),
            wire.NotLeader(cluster_id, leader),
            wire.ClusterView(cluster_id, leader, 1, 1, configuration, wire.ClusterState()),
        ):
            self._handle(host, events.Received(leader.node, message))

    def _inject_fault(self) -> None:
        rng = self.rng
        host = rng.choice(self.hosts)

        def crash() -> None:
            self.kill(host, restart_in_s=rng.expovariate(1))

        def end_partition() -> None:
            self.record("the partition ends")
            self.cuts.clear()

        self.write(rng.choice(self.hosts))
        match rng.randrange(8):
            case 0 | 1 if host.node is not None:
                crash()
            case 2 | 3:
                rng.shuffle(hosts := list(self.hosts))
                side = hosts[: rng.randrange(1, max(2, len(hosts)))]
                self.cut(side, one_way=rng.random() < 0.3)
                self._later(rng.expovariate(1 / 2), None, end_partition)
            case 4:
                self.record(f"the disk of {host} is full")
                host.full_until = self.now + rng.expovariate(1)
            case 5:
                self.record(f"{host} leaves")
                self._handle(host, events.StopRequested())
                self._later(rng.expovariate(10), host, crash)
            case 6:
                self.send_forged_cluster(host)

    # Events and effects

    def _later(self, delay_s: float, host: Host | None, action: Callable[[], None]) -> None:
        """Schedule an action. It is dropped if ``host`` crashes before."""
        generation = host.generation if host else 0
        item = (self.now + delay_s, next(self._numbers), host, generation, action)
        heapq.heappush(self._queue, item)

    def _handle(self, host: Host, *new: Event) -> None:
        """Events wait while the host writes to its disk."""
        host.inbox += new
        while host.inbox and host.node is not None and host.busy_until <= self.now:
            effects = host.node.handle(host.inbox.popleft(), host.clock(self.now), self.grace_s)
            if (due := host.node.due) != host.tick_at:
                host.tick_at = due
                self._later(host.real(due) - self.now + 0.001, host, partial(self._tick, host, due))
            host.node.check()
            self.checks.handled(host)
            self._perform(host, effects)

    def _tick(self, host: Host, due: float) -> None:
        if due == host.tick_at:
            host.tick_at = None
            host.ticks += 1
            self._handle(host, events.Ticked())

    def _perform(self, host: Host, effects: Sequence[Effect]) -> None:
        for position, effect in enumerate(effects, 1):
            match effect:
                case PersistentState():
                    sync_s = self.rng.expovariate(1 / self.faults.sync_s)
                    host.busy_until = self.now + sync_s
                    self._later(
                        sync_s, host, partial(self._write, host, effect, effects[position:])
                    )
                    return
                case events.SendMessage(target, _, message):
                    self.checks.sent(host, message)
                    self._transmit(host, target, message)
                case wire.Response(number, status):
                    self.responses[str(number)] = status
                case events.LogMessage(text):
                    self.record(f"{host}: {text}")
        self.checks.performed(host, self.now)

    def _write(self, host: Host, stored: PersistentState, rest: Sequence[Effect]) -> None:
        if self.now < host.full_until:
            self.record(f"{host} cannot write: disk full")
            self.kill(host, restart_in_s=host.full_until - self.now)
            return
        host.disk, host.busy_until = stored, self.now
        host.writes += 1
        self.checks.written(stored)
        self._perform(host, rest)
        self._handle(host)

    def _transmit(self, source: Host, node_id: NodeId, message: wire.Message) -> None:
        target, rng = self.by_id.get(node_id), self.rng
        body = message.body if isinstance(message, wire.Envelope) else None
        is_log = isinstance(body, wire.Append | wire.InstallSnapshot)
        if is_log and target is not None and not target.gets_log:
            return
        is_doubled = rng.random() < self.faults.duplication
        for _ in range(2 if is_doubled and not isinstance(message, wire.Request) else 1):
            if target is None or (source, target) in self.cuts or rng.random() < self.faults.loss:
                continue
            if rng.randrange(_CODEC_EVERY) == 0:
                assert wire.parse(wire.frame(message)[wire.HEADER :], wire.Message) == message
            deliver = partial(
                self._handle, target, events.Received(source.candidate.node_id, message)
            )
            self._later(rng.expovariate(1 / self.faults.delay_s), None, deliver)


class Checks:
    """The invariants of raft (figure 3) and of leases. Each key begins with the cluster."""

    def __init__(self) -> None:
        self.leaders: dict[tuple[str, int], Host] = {}
        """By term."""
        self.grants = 0
        self._entries: dict[tuple[str, int, int], tuple[wire.Command, int]] = {}
        """The command and the previous term, by index and term."""
        self._committed: dict[str, dict[int, wire.Entry]] = defaultdict(dict)
        self._states: dict[tuple[str, int], wire.ClusterState] = {}
        """By commit index."""
        self._checked: dict[Host, tuple[Raft, int]] = {}
        self._valid: dict[Host, dict[tuple[str, str], float]] = {}
        """The end of each lease of a host, in simulation time."""
        self._epochs: dict[tuple[str, str], tuple[int, Host]] = {}

    def handled(self, host: Host) -> None:
        """Election safety and leader completeness."""
        if (raft := host.raft) is None or raft.leadership is None:
            return
        cluster, log = raft.cluster_id.cluster, raft.log
        if (cluster, raft.term) not in self.leaders:
            for index, entry in self._committed[cluster].items():
                is_there = index <= log.snapshot.index or log.term_at(index) == entry.term
                assert is_there, f"leader {host} lacks committed {entry}"
        leader = self.leaders.setdefault((cluster, raft.term), host)
        assert leader is host, f"two leaders in term {raft.term}"

    def written(self, stored: PersistentState) -> None:
        """Log matching: an index and a term name one command, after one predecessor."""
        previous_term = stored.snapshot.term
        assert is_consecutive(stored.snapshot.index, previous_term, stored.entries)
        for entry in stored.entries:
            assert stored.cluster_id is not None
            key = (stored.cluster_id.cluster, entry.index, entry.term)
            value, previous_term = (entry.command, previous_term), entry.term
            assert self._entries.setdefault(key, value) == value, f"two entries {key}"

    def sent(self, host: Host, message: wire.Message) -> None:
        """The disk has the term, the vote and the entries that a message reports."""
        if not isinstance(message, wire.Envelope):
            return
        disk = host.disk
        assert disk is not None
        assert disk.member == message.sender
        stored_index = disk.snapshot.index + len(disk.entries)
        match message.body:
            case wire.RequestVote(term, pre=False):
                assert (disk.term, disk.vote) == (term, message.sender)
            case wire.VoteReply(term, granted=True, pre=False):
                assert (disk.term, disk.vote) == (term, message.target)
            case wire.AppendReply(term, success=True, index=index):
                assert disk.term == term
                assert index <= stored_index
            case wire.Append(term, prev_index, entries=entries):
                assert disk.term == term
                assert prev_index + len(entries) <= stored_index

    def crashed(self, host: Host) -> None:
        self._valid.pop(host, None)

    def performed(self, host: Host, now: float) -> None:
        """Check a host after all effects of an event are performed."""
        if (raft := host.raft) is not None and self._checked.get(host) != (raft, raft.commit):
            self._checked[host] = (raft, raft.commit)
            self._check_commits(host, raft)
        if host.node is not None:
            if (view := host.node.client.view) is not None:
                state = self._states.setdefault((view.cluster_id.cluster, view.version), view.state)
                assert view.state == state, f"the view of {host} was never committed"
            self._check_leases(host, view.cluster_id.cluster if view else "", now)

    def _check_commits(self, host: Host, raft: Raft) -> None:
        """Committed entries never change, and give the same state on every node."""
        cluster, log = raft.cluster_id.cluster, raft.log
        committed = self._committed[cluster]
        for entry in log.entries[: raft.commit - log.snapshot.index]:
            assert committed.setdefault(entry.index, entry) == entry, f"{entry} replaces another"
        state = self._states.setdefault((cluster, raft.commit), raft.state)
        assert raft.state == state, f"{host} has another state"

    def _check_leases(self, host: Host, cluster: str, now: float) -> None:
        """A lease never has two holders, and each new holder has a higher epoch."""
        self._valid[host] = {}
        for name, lease in host.held(now).items():
            key = (cluster, name)
            for other, valid in self._valid.items():
                assert valid.get(key, 0.0) <= now, f"{host} and {other} hold {name}"
            self._valid[host][key] = host.real(lease.until)
            newest, holder = self._epochs.get(key, (0, host))
            if (lease.epoch, host) != (newest, holder):
                assert lease.epoch > newest, f"{name}: epoch {lease.epoch} of {host} after {newest}"
                self._epochs[key] = (lease.epoch, host)
                self.grants += 1


def run_scenario(seed: int, seconds: float = 6.0) -> Simulation:
    """Run the scenario of a seed. An `AssertionError` has its trace as a note."""
    rng = Random(seed)
    size = rng.choice((1, 2, 3, 3, 3, 4, 5, 5, 6))
    formed = rng.choice((0, 1, min(5, size - (size + 1) % 2)))
    faults = Faults(
        loss=rng.choice((0.0, 0.02, 0.2)),
        duplication=rng.choice((0.0, 0.1)),
        delay_s=rng.choice((0.001, 0.02, 0.1)),
        sync_s=rng.choice((0.001, 0.02)),
        interval_s=rng.choice((0.15, 0.5, 2.0)),
    )
    timing = replace(TIMING, compact_after=2) if seed % 2 else TIMING
    sim = Simulation(seed, size, formed, faults, timing)
    sim.grace_s = 2.0 if seed % 5 == 4 else 0.0
    if not formed:
        sim.cut(sim.hosts[: rng.randrange(size)])
    try:
        sim.run(seconds)
        sim.heal()
        while reason := sim.why_unhealthy():
            assert sim.healing_s <= sim.timing.forget_s + 10, f"does not heal: {reason}"
            sim.run(0.25)
            sim.healing_s += 0.25
        if formed == size:  # a merge drops the settings of one cluster
            for key, status in sim.responses.items():
                is_set = key in sim.settings()
                assert status == "unknown" or is_set == (status == "done"), f"write {key}: {status}"
    except AssertionError as error:
        error.add_note("\n".join([*sim.trace, f"{sim.now:8.3f} violation"]))
        raise
    return sim


if __name__ == "__main__":
    seeds = [int(each) for each in sys.argv[1:]]
    if len(seeds) == 1:
        print(*run_scenario(seeds[0]).trace, sep="\n")
    else:
        times = sorted(run_scenario(seed, 10.0).healing_s for seed in range(*seeds))
        median, p99 = times[len(times) // 2], times[len(times) * 99 // 100]
        print(f"{len(times)} histories heal in {median} s (99 %: {p99} s, most: {times[-1]} s)")
