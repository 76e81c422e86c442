"""Simulates a wave with the real tracker logic and a fluid model of the network (`plan_fluid`).

A node downloads each stripe in order from one parent. It can forward data after `Network.hop_s`, or
`Network.level_s` if it has several children. The seeder shares a segment once the origin, at link
speed, has sent all of it.

A node learns of a new parent after `Network.hint_s`, and uses it from the next segment on. It
notices a dead parent after `Network.probe_s`, and a silent one after `Network.stall_s`. If its
parent has no new data for twice that time, it takes one segment from another peer of its plan. With
`Network.measured`, nodes have probed their links before the wave, with some error. Time advances in
steps of half a hop.

``python -m tests.sim.plan_sim --compare`` compares shapes of the trees.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from eagle_node.common.values import Digest, NodeId, digest_of
from eagle_node.tracker.messages import (
    Announcement,
    HeldBlob,
    MeasuredRate,
    Plan,
    PlanRequest,
    UnreachablePeer,
)
from eagle_node.tracker.state import SLOW_NODE_DELAY_S, TrackerState
from eagle_node.tracker.trees import TreeShape
from tests.sim.plan_fluid import EPSILON, Floats, Indices, allocate
from tests.sim.plan_hosts import Host, Network, Outcome
from tests.sim.plan_stripes import Stripes

BLOB: Digest = digest_of(b"the blob")
_PROGRESS_S = 4.0
"""Between announcements of a node while it downloads."""
_CALL_S = 15.0
"""Seconds between a node's keepalives."""
_SUSPICIOUS_S = 0.75
"""Seconds without data after which active segments switch to a new parent, as in a real node."""
_TIMEOUT_S = 2.0
"""Seconds after which they switch in any case."""
_NOBODY = -1
_STRIPES = 2
"""The maximum number of stripes in a plan."""


def simulate(
    hosts: Sequence[Host], network: Network, *, limit_s: float, shape: TreeShape | None = None
) -> Outcome:
    """Run until every living host has the blob, or ``limit_s``; host 0 is the seeder.

    ``shape``: of the trees, instead of what the plan says.
    """
    return Simulation(hosts, network, shape).run(limit_s)


class Simulation:
    """One wave. Arrays are indexed by host, or by host and stripe."""

    def __init__(
        self, hosts: Sequence[Host], network: Network, shape: TreeShape | None = None
    ) -> None:
        self.hosts, self.network = hosts, network
        self.machine = (
            TrackerState(interval_s=30.0, shape_for=lambda *_: shape)
            if shape
            else TrackerState(interval_s=30.0)
        )
        self.machine.load(("", BLOB, network.size), (), 0.0)
        self.outcome = Outcome()
        self.index = {host.info.node_id: at for at, host in enumerate(hosts)}
        self.dt = network.hop_s / 2
        self.level_steps = round(network.level_s / self.dt)
        self.stripes = Stripes(network.size, shape.stripes if shape else _STRIPES)
        table = (len(hosts), len(self.stripes.lengths))
        self.have: Floats = np.zeros(table)
        self.past: Floats = np.zeros((max(2, self.level_steps), *table))
        self.parent: Indices = np.full(table, _NOBODY)
        self.coming: Indices = np.full(table, _NOBODY)
        """Parents from the next segment on."""
        self.heard: Floats = np.zeros(table)
        """When a node heard of them."""
        self.until: Floats = np.zeros(table)
        """Where in the stripe that segment begins."""
        self.moved: Floats = np.zeros(table)
        """When a stripe last received data, changed its parent, or had nothing to receive."""
        self.since: Floats = np.zeros(table)
        """When a node took its parent."""
        self.joined: NDArray[np.bool_] = np.zeros(len(hosts), dtype=bool)
        self.done: NDArray[np.bool_] = np.zeros(len(hosts), dtype=bool)
        self.dies: Floats = np.array([host.dies for host in hosts])
        noticed = [network.stall_s if host.silent else network.probe_s for host in hosts]
        self.noticed_s: Floats = np.array(noticed)
        self.link: Floats = np.array([host.rate or network.rate for host in hosts])
        phase = random.Random(network.seed)
        self.announced_at: Floats = np.array(
            [h.joins - phase.uniform(0, _PROGRESS_S) for h in hosts]
        )
        """When a node last announced its progress."""
        self.failed: list[set[NodeId]] = [set() for _ in hosts]
        self.gone: list[set[NodeId]] = [set() for _ in hosts]
        self.zones, self.zone = np.unique([host.info.zone for host in hosts], return_inverse=True)
        self.entered: Floats = np.zeros(len(self.zones))
        self.rng = random.Random(network.seed)
        self.hints: dict[int, float] = {}
        """Pending notifications of new parents, ordered by time."""
        if network.measured:
            self._probe_all()
        for at, host in enumerate(hosts):
            if at == 0 or host.warm:
                self.joined[at] = self.done[at] = True
                self.have[at] = self.stripes.lengths if host.warm else 0.0
                self._advertise(
                    at, have=None if host.warm else self.stripes.bitmap(self.have[at]), now=0.0
                )

    def run(self, limit_s: float) -> Outcome:
        """Run to the end."""
        cold = [at for at in range(1, len(self.hosts)) if not self.hosts[at].warm]
        joins = sorted(cold, key=lambda at: self.hosts[at].joins, reverse=True)
        next_call = 0.0
        settled = math.inf
        late: dict[int, float] = {}
        """Nodes whose first plan the tracker holds back, and until when."""
        for tick in range(int(limit_s / self.dt)):
            now = tick * self.dt
            while joins and self.hosts[joins[-1]].joins <= now:
                at = joins.pop()
                self.joined[at] = True
                if self.machine.should_delay(self._request(at)):
                    late[at] = now + SLOW_NODE_DELAY_S
                    continue
                self._plan(at, now)
                settled = now + 2 * self.network.hint_s
            for at in [at for at, when in late.items() if when <= now]:
                del late[at]
                self._plan(at, now)
                settled = now + 2 * self.network.hint_s
            self._flow(tick, now)
            self._switch(now)
            self._replace_dead(now)
            self._relieve_starved(now)
            self._hear(now)
            if now >= next_call:
                self._call(now)
                next_call += _CALL_S
            if not joins and now >= settled:
                self.outcome.depth, settled = self._depth(), math.inf
            if not joins and bool(np.all(self.done | (self.dies <= now))):
                break
        self._sum_up()
        return self.outcome

    def _flow(self, tick: int, now: float) -> None:
        arrived = min(self.network.size, now * self.network.rate)
        self.have[0] = self.stripes.ready(arrived)
        self.past[tick % len(self.past)] = self.have
        alive = self.dies > now
        room = self._offered(tick) - self.have
        getting = (room > EPSILON) & (self.parent >= 0) & alive[self.parent]
        getting &= (self.joined & ~self.done & alive)[:, None]
        child, stripe = np.nonzero(getting)
        parent = self.parent[child, stripe]
        step = allocate(room[child, stripe], self._bottlenecks(parent, child))
        self.have[child, stripe] += step
        self.outcome.seeder_copies += float(step[parent == 0].sum()) / self.network.size
        crosses_zones = self.zone[parent] != self.zone[child]
        self.entered += np.bincount(
            self.zone[child[crosses_zones]], weights=step[crosses_zones], minlength=len(self.zones)
        )
        idle = self.have >= self.have[0] - EPSILON
        self.moved[idle] = now
        self.moved[child, stripe] = now
        self._report(now)

    def _offered(self, tick: int) -> Floats:
        """What each parent can pass on by now."""
        fed = np.zeros(len(self.hosts), dtype=np.int64)
        for stripe in range(self.parent.shape[1]):
            parent = self.parent[:, stripe]
            again = (self.parent[:, :stripe] == parent[:, None]).any(axis=1)
            fed += np.bincount(
                parent[(parent >= 0) & ~again & ~self.done], minlength=len(self.hosts)
            )
        steps = np.where(fed > 1, self.level_steps, 2)[self.parent]
        stripes = np.arange(self.parent.shape[1])
        offered: Floats = self.past[(tick + 1 - steps) % len(self.past), self.parent, stripes]
        return offered

    def _bottlenecks(self, parent: Indices, child: Indices) -> list[tuple[Indices, Floats]]:
        link = self.link * self.dt
        pipes: list[tuple[Indices, Floats]] = [(parent, link), (child, link)]
        if math.isfinite(self.network.border_rate):
            within = len(self.zones)
            border = np.full(within + 1, self.network.border_rate * self.dt)
            border[within] = math.inf
            source, target = self.zone[parent], self.zone[child]
            pipes += [(np.where(source == target, within, at), border) for at in (source, target)]
        return pipes

    def _report(self, now: float) -> None:
        total = self.have.sum(axis=1)
        whole = total >= self.network.size - 1
        due = self.joined & (whole | (now - self.announced_at >= _PROGRESS_S))
        self.announced_at[due] = now
        if due[0] and not self.hosts[0].warm and not whole[0]:
            have = self.stripes.bitmap(self.have[0])
            self._advertise(0, have=have, now=now, fetching=True)
        for at in np.nonzero(due & ~self.done & (self.dies > now))[0]:
            if whole[at]:
                self.done[at] = True
                self.outcome.finished[self.hosts[int(at)].info.node_id] = now
                self._advertise(int(at), have=None, now=now)
            else:
                self._advertise(int(at), have=self.stripes.bitmap(self.have[at]), now=now)

    def _switch(self, now: float) -> None:
        """Switch to the new parent wherever the active segment has ended."""
        due = (self.coming >= 0) & (self.have >= self.until - EPSILON)
        due |= (self.coming >= 0) & (now - self.moved >= _SUSPICIOUS_S)
        due |= (self.coming >= 0) & (now - self.heard >= _TIMEOUT_S)
        self.parent[due] = self.coming[due]
        self.coming[due] = _NOBODY
        self.since[due] = self.moved[due] = now

    def _wanting(self, now: float) -> NDArray[np.bool_]:
        nodes = self.joined & ~self.done & (self.dies > now)
        wanting: NDArray[np.bool_] = nodes[:, None] & (self.have < self.stripes.lengths - EPSILON)
        return wanting

    def _replace_dead(self, now: float) -> None:
        died = np.maximum(self.since, self.dies[self.parent])
        noticed = now - died >= self.noticed_s[self.parent]
        for at, stripe in np.argwhere(self._wanting(now) & noticed & (self.parent >= 0)):
            parent = self.parent[at, stripe]
            if self.dies[parent] > now or self.done[at]:
                continue
            blamed = self.failed if self.hosts[int(parent)].silent else self.gone
            blamed[at].add(self.hosts[int(parent)].info.node_id)
            self._plan(int(at), now)

    def _relieve_starved(self, now: float) -> None:
        quiet = now - self.moved >= 2 * self.network.stall_s
        for at, stripe in np.argwhere(self._wanting(now) & quiet):
            planned = self._plan(int(at), now).stripes
            peers = [self.index[peer.node_id] for peer in planned[stripe % len(planned)]]
            ahead = (p for p in peers if self.have[p, stripe] > self.have[at, stripe] + EPSILON)
            other = next((p for p in ahead if self.dies[p] > now), _NOBODY)
            if other != _NOBODY:
                self.coming[at, stripe] = self.parent[at, stripe]
                self.until[at, stripe] = self.stripes.next_end(stripe, self.have[at, stripe] + 1)
                self.heard[at, stripe] = now
                self.parent[at, stripe] = other
            self.moved[at, stripe] = now
            self.outcome.starved += 1

    def _plan(self, at: int, now: float) -> Plan:
        """Request a plan to join or to complain. It also applies to the active segments."""
        plan = self.machine.plan(self._request(at), now)
        self.hints.pop(at, None)
        parents = self._firsts(plan)
        changed = parents != self.parent[at]
        self.parent[at] = parents
        self.coming[at] = _NOBODY
        self.since[at, changed] = self.moved[at, changed] = now
        self.outcome.plans += 1
        self._note_changes(now, besides=at)
        return plan

    def _hear(self, now: float) -> None:
        """Apply changed plans to the segments that start from now on."""
        for at in [at for at, when in self.hints.items() if when <= now]:
            del self.hints[at]
            if self.done[at] or self.dies[at] <= now:
                continue
            self.outcome.hints += 1
            plan = self.machine.current_plan(self._request(at), now)
            if not plan.stripes:
                self._plan(at, now)
                continue
            for stripe, parent in enumerate(self._firsts(plan)):
                self.coming[at, stripe] = parent if parent != self.parent[at, stripe] else _NOBODY
                self.until[at, stripe] = self.stripes.next_end(stripe, self.have[at, stripe])
                self.heard[at, stripe] = now

    def _note_changes(self, now: float, besides: int) -> None:
        for _, node_id in self.machine.take_changed():
            at = self.index[node_id]
            if at != besides and self.joined[at]:
                self.hints.setdefault(at, now + self.network.hint_s)

    def _firsts(self, plan: Plan) -> Indices:
        """The parent of each simulated stripe. The plan may have fewer stripes."""
        firsts = [self.index[peers[0].node_id] if peers else _NOBODY for peers in plan.stripes]
        stripes = range(self.parent.shape[1])
        return np.array([firsts[stripe % len(firsts)] for stripe in stripes], dtype=np.intp)

    def _request(self, at: int) -> PlanRequest:
        return PlanRequest(
            node=self.hosts[at].info,
            digest=BLOB,
            size=self.network.size,
            stalled=tuple(sorted(self.failed[at])),
            unreachable=tuple(UnreachablePeer(node_id=each) for each in sorted(self.gone[at])),
        )

    def _advertise(
        self, at: int, *, have: bytes | None, now: float, fetching: bool = False
    ) -> None:
        held = HeldBlob(digest=BLOB, size=self.network.size, segments=have, from_registry=fetching)
        self.machine.announce(Announcement(node=self.hosts[at].info, blobs=(held,)), now)
        self._note_changes(now, besides=_NOBODY)

    def _probe_all(self) -> None:
        """Nodes come up one after the other, and measure against those that the tracker names."""
        for at in range(len(self.hosts)):
            self.machine.announce(Announcement(node=self.hosts[at].info), 0.0)
        for at in (*range(len(self.hosts)), *range(len(self.hosts)), *range(len(self.hosts))):
            self._probe(at, 0.0)

    def _probe(self, at: int, now: float) -> None:
        node = self.hosts[at].info
        measured = tuple(
            MeasuredRate(node_id=other.node_id, rate=self._measured(at, self.index[other.node_id]))
            for other in self.machine.probe_targets(node.node_id, now)
        )
        self.machine.announce(Announcement(node=node, measured_rates=measured), now)
        self._note_changes(now, besides=at)

    def _measured(self, at: int, other: int) -> int:
        """A probe's result: the rate of the slower link, or less because of other traffic."""
        rate = min(self.link[at], self.link[other])
        return int(rate * self.rng.uniform(self.network.min_probe_fraction, 1.0))

    def _call(self, now: float) -> None:
        for at in np.nonzero(self.joined & (self.dies > now))[0]:
            self.machine.announce(Announcement(node=self.hosts[int(at)].info), now)
        self.machine.expire(now)
        self._note_changes(now, besides=_NOBODY)
        self.machine.check()

    def _depth(self) -> int:
        """Hops of the longest way from a host that has no parent."""
        most = 0
        for stripe in range(self.parent.shape[1]):
            up = np.where(self.done | (self.parent[:, stripe] < 0), _NOBODY, self.parent[:, stripe])
            at, hops = up[self.joined], 0
            while bool(np.any(at >= 0)) and hops < len(self.hosts):
                at, hops = np.where(at >= 0, up[at], _NOBODY), hops + 1
            most = max(most, hops)
        return most

    def _sum_up(self) -> None:
        copies = self.entered / self.network.size
        self.outcome.zone_copies = dict(zip(map(str, self.zones), copies.tolist(), strict=True))


if __name__ == "__main__":
    from tests.sim.plan_compare import main

    main()
