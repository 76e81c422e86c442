"""Simulates a wave with the real tracker logic and a fluid model of the network.

A node downloads each stripe in order from one parent. It can forward data after `Network.hop_s`, or
`Network.level_s` if it has several children. The seeder shares a segment once the registry has sent
all of it. A node leaves its parent as soon as it has a new plan, and needs time to connect.
If its parent has no new data for twice `STALL_S`, it takes one segment from another peer of its
plan. Each upload has a real `LagDetector`. Time advances in steps of half a hop.

A node's first plan takes no time: it joins when it has that plan.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Sequence

import numpy as np

from eagle_node.download.peers import PAUSE_S
from eagle_node.peer.bandwidth_probe import MAX_RATE
from eagle_node.peer.lag import LagDetector, Sample
from eagle_node.tracker.messages import Announcement, LagReport, MeasuredRate, Plan, PlanRequest
from eagle_node.tracker.state import SLOW_NODE_DELAY_S, TrackerState
from eagle_node.tracker.trees import STRIPED
from tests.sim.plan_model import EPSILON, Flags, Floats, Host, Indices, Network, Stripes, allocate
from tests.unit.tracker.builders import BLOB, holds, node_id, number_of, peers_of, request

STALL_S = 3.0
"""Seconds until a node notices a silent parent ..."""
_RESET_S = 0.3
"""... and one whose process has ended."""
_CALL_S = 0.02
"""Seconds that a report takes to the tracker, and a plan to its node."""
_PLAN_CPU_S = 0.00025
"""The tracker answers one long poll after the other, 4,000 in a second (docs/large-site.md)."""
_PROGRESS_S = 4.0
"""Seconds between the announcements of a node while it downloads."""
_KEEPALIVE_S = 15.0
_WATCH_S = 0.24
"""A parent that has the whole blob looks at its uploads so often."""
_CONNECT_S = 0.02
"""Seconds from a new plan to the new parent's first byte."""
_BUFFERED_S, _MAX_BUFFERED = 0.2, 10 << 20
"""Socket buffers hide so many seconds of a link from the sender, and at most so many bytes."""
_NOBODY = -1


class Simulation:
    """One wave; host 0 is the seeder. Arrays are indexed by host, or by host and stripe."""

    def __init__(self, hosts: Sequence[Host], network: Network) -> None:
        self.hosts, self.network, self.now = hosts, network, 0.0
        self.tracker = TrackerState(interval_s=30.0)
        self.tracker.load(("", BLOB, network.size), (), 0.0)
        self.dt = network.hop_s / 2
        self.level_steps = round(network.level_s / self.dt)
        self.stripes = Stripes(network.size, STRIPED.stripes)
        table = (len(hosts), len(self.stripes.lengths))
        self.have = np.zeros(table)
        self.past = np.zeros((max(2, self.level_steps), *table))
        self.parent: Indices = np.full(table, _NOBODY)
        self.planned: Indices = np.full(table, _NOBODY)
        """The parents to return to ..."""
        self.until = np.zeros(table)
        """... at this offset in the stripe."""
        self.is_striped: Flags = np.zeros(len(hosts), dtype=np.bool_)
        """Its plan has two stripes. Otherwise one connection carries both simulated ones."""
        self.complete = np.zeros(table)
        """The bytes in complete segments."""
        self.offered = np.zeros(table)
        """`Sample.offered` of each upload."""
        self.detectors: dict[tuple[int, int], LagDetector] = {}
        """By child and stripe; they run at the parent."""
        self.reports: deque[tuple[float, LagReport]] = deque()
        """Reports on their way, and when they arrive."""
        self.report_count = 0
        self.moved = np.zeros(table)
        """When a stripe last received data, changed its parent, or had nothing to receive."""
        self.since = np.zeros(table)
        """When a node took its parent."""
        self.done: Flags = np.array([host.info.seeder or host.is_warm for host in hosts])
        self.joined = self.done.copy()
        self.dies: Floats = np.array([host.dies for host in hosts])
        self.noticed_s = np.array([STALL_S if host.is_silent else _RESET_S for host in hosts])
        self.link = np.array([host.rate or network.rate for host in hosts], dtype=np.float64)
        self.uplink = np.array([host.upload_rate for host in hosts], dtype=np.float64)
        self.uplink = np.where(self.uplink > 0, self.uplink, self.link)
        self.slows_at = np.array([host.slows_at for host in hosts])
        phase = random.Random(network.seed)
        self.announced = np.array([host.joins - phase.uniform(0, _PROGRESS_S) for host in hosts])
        self.failed: list[set[int]] = [set() for _ in hosts]
        self.notified: dict[int, float] = {}
        """When each node will learn that its plan has changed."""
        self.polls_from = np.zeros(len(hosts))
        """When each node's next long poll begins."""
        self.tracker_busy_until = 0.0
        zones, self.zone = np.unique([host.info.zone for host in hosts], return_inverse=True)
        self.finished: dict[int, float] = {}
        self.seeder_copies = 0.0
        """Copies of the blob that the seeder has sent."""
        self.zone_copies = np.zeros(len(zones))
        """Copies of the blob that have entered each zone."""

    def run(self, limit_s: float, awaited: Sequence[int] | None = None) -> Simulation:
        """Run until all living hosts, or the ``awaited`` ones, have the blob; or ``limit_s``."""
        watched = np.array(range(len(self.hosts)) if awaited is None else awaited)
        if self.network.is_measured:
            self._probe_all()
        for at in np.flatnonzero(self.done).tolist():
            self.have[at] = self.stripes.lengths * self.hosts[at].is_warm
            self._announce_blob(at, is_complete=self.hosts[at].is_warm)
        joins = sorted(np.flatnonzero(~self.done).tolist(), key=lambda at: -self.hosts[at].joins)
        delayed: dict[int, float] = {}
        keepalives_at = 0.0
        for tick in range(int(limit_s / self.dt)):
            self.now = now = tick * self.dt
            while joins and self.hosts[joins[-1]].joins <= now:
                self.joined[at := joins.pop()] = True
                if self.tracker.should_delay(self._request(at)):
                    delayed[at] = now + SLOW_NODE_DELAY_S
                else:
                    self._plan(at)
            for at in _take_due(delayed, now):
                self._plan(at)
            self._flow(tick)
            self._announce_progress()
            self._detect_lag()
            self._return_to_parents()
            self._replace_parents()
            self._end_long_polls()
            if now >= keepalives_at:
                self._send_keepalives()
                keepalives_at += _KEEPALIVE_S
            if not joins and np.all((self.done | (self.dies <= now))[watched]):
                break
        return self

    @property
    def _downloading(self) -> Flags:
        return self.joined & ~self.done & (self.dies > self.now)

    def _flow(self, tick: int) -> None:
        size = self.network.size
        origin_rate = self.network.origin_rate or self.network.rate
        self.have[0] = self.stripes.ready(min(size, self.now * origin_rate))
        self.past[tick % len(self.past)] = self.have
        room = self._offered(tick) - self.have
        has_parent = (self.parent >= 0) & (self.dies > self.now)[self.parent]
        has_parent &= self.now - self.since >= _CONNECT_S
        child, stripe = np.nonzero((room > EPSILON) & has_parent & self._downloading[:, None])
        parent = self.parent[child, stripe]
        source, target, zones = self.zone[parent], self.zone[child], len(self.zone_copies)
        has_slowed = self.slows_at <= self.now
        uplink = np.where(has_slowed, self.uplink, self.network.rate)
        downlink = np.where(has_slowed, self.link, self.network.rate)
        bottlenecks = [(parent, uplink * self.dt), (child, downlink * self.dt)]
        if math.isfinite(self.network.border_rate):  # The last link is for flows within a zone.
            border = np.append(np.full(zones, self.network.border_rate * self.dt), math.inf)
            bottlenecks += [
                (np.where(source == target, zones, z), border) for z in (source, target)
            ]
        step = allocate(room[child, stripe], bottlenecks)
        self.have[child, stripe] += step
        self.seeder_copies += float(step[parent == 0].sum()) / size
        self.zone_copies += np.bincount(target, step * (source != target), zones) / size
        self.moved[self.have >= self.have[0] - EPSILON] = self.moved[child, stripe] = self.now

    def _offered(self, tick: int) -> Floats:
        """What each parent can pass on by now."""
        children, stripes = np.zeros(len(self.hosts), dtype=np.int64), self.parent.shape[1]
        for stripe, parent in enumerate(self.parent.T):
            is_new = (self.parent[:, :stripe] != parent[:, None]).all(axis=1)
            counted = parent[(parent >= 0) & is_new & ~self.done]
            children += np.bincount(counted, minlength=len(self.hosts))
        steps = np.where(children > 1, self.level_steps, 2)[self.parent]
        ticks = (tick + 1 - steps) % len(self.past)
        offered: Floats = self.past[ticks, self.parent, range(stripes)]
        return offered

    def _announce_progress(self) -> None:
        is_whole = self.have.sum(axis=1) >= self.network.size - 1
        is_due = self.joined & (is_whole | (self.now - self.announced >= _PROGRESS_S))
        self.announced[is_due] = self.now
        if is_due[0] and not is_whole[0]:
            self._announce_blob(0, is_complete=False, from_registry=True)
        for at in np.flatnonzero(is_due & self._downloading).tolist():
            if is_whole[at]:
                self.done[at], self.finished[at] = True, self.now
            self._announce_blob(at, is_complete=bool(is_whole[at]))

    def _detect_lag(self) -> None:
        """A parent looks at its uploads when it completes a segment; a whole one at intervals."""
        complete = self.stripes.complete(self.have)
        has_changed = (complete != self.complete).any(axis=1)
        self.complete = complete
        is_whole = complete.sum(axis=1) >= self.network.size
        is_looking = np.where(is_whole, self.now % _WATCH_S < self.dt, has_changed)
        is_looking &= self.dies > self.now
        is_connected = (self.parent >= 0) & (self.now - self.since >= _CONNECT_S)
        is_watched = is_connected & is_looking[self.parent] & self._downloading[:, None]
        is_watched[~self.is_striped, 1:] = False
        is_watched &= self.have < self.stripes.lengths - EPSILON
        stripes = range(self.parent.shape[1])
        buffered = min(_MAX_BUFFERED, _BUFFERED_S * self.network.rate)
        buffered_each = np.where(self.is_striped, buffered, buffered / len(stripes))[:, None]
        sent = np.minimum(self.have[self.parent, stripes], self.have + buffered_each)
        sent = np.maximum(sent, self.have)
        arrived = np.maximum(sent, complete[self.parent, stripes])
        for each in (sent, arrived):
            each[~self.is_striped, 0] = each[~self.is_striped].sum(axis=1)
        offered = np.where(is_whole[self.parent], self.offered + self._parts(is_watched), arrived)
        self.offered[is_watched] = offered[is_watched]
        for at, stripe in np.argwhere(is_watched).tolist():
            sample = Sample(
                at=self.now,
                sent=sent[at, stripe],
                offered=offered[at, stripe],
                capacity=self.now * self.network.rate,
            )
            self._observe(at, stripe, sample)
        while self.reports and self.reports[0][0] <= self.now:
            self.tracker.report_lag(self.reports.popleft()[1])
            self._notify()

    def _parts(self, is_watched: Flags) -> Floats:
        """Each upload's part of what its parent's probed link carries in `_WATCH_S`."""
        uploads = np.bincount(self.parent[is_watched], minlength=len(self.hosts))
        stripes = np.where(self.is_striped, self.parent.shape[1], 1)[:, None]
        probed = min(MAX_RATE, self.network.rate)
        parts: Floats = probed * _WATCH_S / np.maximum(uploads[self.parent], stripes)
        return parts

    def _observe(self, at: int, stripe: int, sample: Sample) -> None:
        size = self.network.size
        detector = self.detectors.get((at, stripe))
        if detector is None:
            self.detectors[at, stripe] = LagDetector(size, sample)
        elif detector.observe(sample) is not None:
            parent = node_id(int(self.parent[at, stripe]))
            report = LagReport(parent=parent, child=node_id(at), digest=BLOB, size=size)
            self.reports.append((self.now + _CALL_S, report))
            self.report_count += 1

    def _return_to_parents(self) -> None:
        """Return to the planned parent after one segment from another peer."""
        is_due = (self.planned >= 0) & (self.have >= self.until - EPSILON)
        for at, stripe in np.argwhere(is_due).tolist():
            self._connect(at, stripe, int(self.planned[at, stripe]))

    def _replace_parents(self) -> None:
        """Report dead parents, and take a segment from another peer where nothing arrives."""
        now, have = self.now, self.have
        wanting = self._downloading[:, None] & (have < self.stripes.lengths - EPSILON)
        dead_s = now - np.maximum(self.since, self.dies[self.parent])
        noticed = dead_s >= self.noticed_s[self.parent]
        for at, stripe in np.argwhere(wanting & noticed & (self.parent >= 0)).tolist():
            if self.dies[parent := int(self.parent[at, stripe])] <= now:
                self.failed[at].add(parent)
                self._plan(at)
        for at, stripe in np.argwhere(wanting & (now - self.moved >= 2 * STALL_S)).tolist():
            stripes = peers_of(self._plan(at))
            peers = (peer for peer in stripes[stripe % len(stripes)] if self.dies[peer] > now)
            other = next((p for p in peers if have[p, stripe] > have[at, stripe] + EPSILON), None)
            if other is not None:
                planned = int(self.parent[at, stripe])
                self._connect(at, stripe, other)
                self.planned[at, stripe] = planned
                self.until[at, stripe] = self.stripes.next_end(stripe, have[at, stripe])
            self.moved[at, stripe] = now

    def _end_long_polls(self) -> None:
        for at in _take_due(self.notified, self.now):
            if self.done[at] or self.dies[at] <= self.now:
                continue
            if (plan := self.tracker.current_plan(self._request(at))).stripes:
                self._apply(at, plan)
            else:
                self._plan(at)

    def _plan(self, at: int) -> Plan:
        """Request a plan to join or to complain."""
        plan = self.tracker.plan(self._request(at), self.now)
        self._apply(at, plan)
        self._notify()
        self.notified.pop(at, None)
        return plan

    def _apply(self, at: int, plan: Plan) -> None:
        self.polls_from[at] = self.now + PAUSE_S
        is_striped = len(plan.stripes) > 1
        for stripe, parent in enumerate(self._parents(plan)):
            if parent != self.parent[at, stripe] or is_striped != self.is_striped[at]:
                self._connect(at, stripe, parent)
        self.is_striped[at] = is_striped
        self.planned[at] = _NOBODY

    def _connect(self, at: int, stripe: int, parent: int) -> None:
        self.parent[at, stripe] = parent
        self.planned[at, stripe] = _NOBODY
        self.since[at, stripe] = self.now
        self.moved[at, stripe] = self.now
        self.detectors.pop((at, stripe), None)

    def _parents(self, plan: Plan) -> list[int]:
        """The parent of each simulated stripe. The plan may have fewer stripes."""
        parents = [number_of(peers[0].node_id) if peers else _NOBODY for peers in plan.stripes]
        return [parents[stripe % len(parents)] for stripe in range(self.parent.shape[1])]

    def _request(self, at: int) -> PlanRequest:
        stalled = {peer for peer in self.failed[at] if self.hosts[peer].is_silent}
        unreachable, size = sorted(self.failed[at] - stalled), self.network.size
        return request(self.hosts[at].info, *sorted(stalled), unreachable=unreachable, size=size)

    def _notify(self) -> None:
        for at in sorted(number_of(each) for _, each in self.tracker.take_changed()):
            if self.joined[at] and at not in self.notified:
                self.tracker_busy_until = max(self.tracker_busy_until, self.now) + _PLAN_CPU_S
                self.notified[at] = max(self.tracker_busy_until, self.polls_from[at]) + _CALL_S

    def _announce_blob(self, at: int, *, is_complete: bool, from_registry: bool = False) -> None:
        info, size = self.hosts[at].info, self.network.size
        segments = None if is_complete else self.stripes.bitmap(self.have[at])
        announcement = holds(info, size=size, segments=segments, from_registry=from_registry)
        self.tracker.announce(announcement, self.now)
        self._notify()

    def _send_keepalives(self) -> None:
        for at in np.flatnonzero(self.joined & (self.dies > self.now)).tolist():
            self.tracker.announce(Announcement(node=self.hosts[at].info), self.now)
        self.tracker.expire(self.now)
        self.tracker.check()
        self._notify()

    def _probe_all(self) -> None:
        """A probe gives the rate of the slower link, or less because of other traffic."""
        rng = random.Random(self.network.seed)
        for host in self.hosts:
            self.tracker.announce(Announcement(node=host.info), 0.0)
        for at, host in [*enumerate(self.hosts)] * 3:
            rates = []
            for peer in self.tracker.probe_targets(host.info.node_id, 0.0):
                rate = min(self.link[at], self.link[number_of(peer.node_id)])
                rate *= rng.uniform(self.network.min_probe_fraction, 1.0)
                rates.append(MeasuredRate(node_id=peer.node_id, rate=int(rate)))
            self.tracker.announce(Announcement(node=host.info, measured_rates=tuple(rates)), 0.0)


def _take_due(times: dict[int, float], now: float) -> list[int]:
    due = [at for at, when in times.items() if when <= now]
    for at in due:
        del times[at]
    return due
