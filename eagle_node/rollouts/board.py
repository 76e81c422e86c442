"""Joins the reports of nodes into roll-outs, and follows each wait to its cause. No I/O.

A host that waits for its parent is held up by what the parent's uploads wait for. If these wait
for the parent's own download, the search goes on there, up to the origin.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.api.rollouts import (
    MAX_BORDERS,
    MAX_HOSTS,
    MAX_ROLLOUTS,
    MAX_SAMPLES,
    Border,
    Bottleneck,
    Cause,
    Rollout,
    RolloutHost,
    Rollouts,
)
from eagle_node.common.values import BoundedDict
from eagle_node.rollouts.messages import (
    ImageReport,
    NodeName,
    NodeReport,
    OriginReport,
    ReportReply,
)
from eagle_node.rollouts.waits import ORIGIN, is_open

KEEP_S = 1800.0
"""How long a roll-out stays after its end."""
_PAUSE_S = 60.0
"""A host that starts later than this after the end of a roll-out begins a new one."""
_PREFETCH_S = 30.0
"""A download from the origin that began so long before a roll-out counts for it."""
_WATCHED_S = 10.0
"""Nodes report more often for so long after somebody has looked."""
_WATCHED = (1.0, 200)
_UNWATCHED = (3.0, 100)
"""The shortest interval between the reports of one node, and the reports per second of all."""
_GRACE_S = 4.0
"""A node is stale after two intervals and this time."""
_MAX_ENTRIES = 50_000
"""Hosts of all roll-outs together. Each takes about 1 KB."""
_MAX_BLOBS = 4096
_MAX_ALL_BLOBS = 65_536
"""Of all roll-outs together."""
_MAX_FETCHES = 16_384
_MAX_HOPS = 256
_SIMILAR = 1.5
"""Children whose rates differ by less than this factor share their parent's uplink."""
_MIN_RUN_S = 3.0
"""A host without a rate counts as the last one only after this time."""
_LARGEST = 1 << 62


class _Node(Struct, frozen=True, gc=False):
    report: NodeReport
    """Without its images and origins."""
    at: float
    stale_at: float


class _Entry(Struct, frozen=True, gc=False):
    """The latest report of one host about one image."""

    image: ImageReport
    """Without its blobs and senders."""
    at: float
    stale_at: float
    borders: tuple[Border, ...] = ()
    """The bytes from other zones."""
    earlier_borders: tuple[Border, ...] = ()
    """The same from before a pause, after which the host has begun to count anew."""

    def state(self, now: float) -> str:
        if self.image.ended_s is not None:
            return "failed" if self.image.has_failed else "done"
        return "stale" if now > self.stale_at else "running"

    def eta_s(self, now: float) -> float | None:
        image = self.image
        if self.state(now) != "running" or not image.rate:
            return None
        left_s = max(0, image.size - image.have_bytes) / image.rate - (now - self.at)
        return round(min(1e9, max(0.0, left_s)), 1)

    @property
    def last_at(self) -> float:
        """When it has ended, or else has reported."""
        return self.at - (self.image.ended_s or 0.0)


class _Fetch(Struct, frozen=True, gc=False):
    node_id: str
    report: OriginReport
    started_at: float
    stale_at: float


class _Rollout:
    def __init__(self, name: str, digest: str, started_at: float) -> None:
        self.id = name
        self.digest = digest
        self.image = ""
        self.size = 0
        self.started_at = started_at
        self.last_at = started_at
        """The latest time at which a host is known to have run."""
        self.running_until = started_at
        """When the last running host becomes stale."""
        self.blobs: set[str] = set()
        self.entries: dict[str, _Entry] = {}
        self.interval_s = 1.0
        self.rates: list[tuple[int, int]] = []
        """Of all hosts, and of the origin."""

    def is_running(self, now: float) -> bool:
        if now > self.running_until:
            return False
        return any(each.state(now) == "running" for each in self.entries.values())

    def rate(self, now: float) -> int:
        running = (each for each in self.entries.values() if each.state(now) == "running")
        return min(_LARGEST, sum(each.image.rate for each in running))

    def fetches(self, by_blob: Mapping[str, list[_Fetch]]) -> list[_Fetch]:
        """The downloads from the origin that count for it."""
        first = self.started_at - _PREFETCH_S
        last = self.running_until + _GRACE_S
        fetches = (each for blob in self.blobs for each in by_blob.get(blob, ()))
        return [each for each in fetches if first <= each.started_at <= last]

    def add_rates(self, now: float, rates: tuple[int, int]) -> None:
        """Fill the history up to ``now``. A full one keeps every second sample."""
        while now - self.started_at > MAX_SAMPLES * self.interval_s:
            self.rates = self.rates[::2]
            self.interval_s *= 2
        self.rates += [rates] * (int((now - self.started_at) / self.interval_s) - len(self.rates))


class Board:
    """The roll-outs that one tracker knows. Times are those of a monotonic clock.

    ``zone_of`` tells the zone of a node; None if it is not known.
    """

    def __init__(self, zone_of: Callable[[str], str | None] = lambda _: None) -> None:
        self._zone_of = zone_of
        self._nodes: BoundedDict[str, _Node] = BoundedDict(2 * MAX_HOSTS)
        self._rollouts: dict[str, _Rollout] = {}
        """By id, the oldest first."""
        self._latest: dict[str, _Rollout] = {}
        """By digest."""
        self._fetches: BoundedDict[tuple[str, str, int], _Fetch] = BoundedDict(_MAX_FETCHES)
        self._numbers = count(1)
        self._reporting = 0
        """Nodes that are not stale."""
        self._watched_until = -math.inf
        self._swept_at = -math.inf

    def add(self, report: NodeReport, now: float) -> ReportReply:
        """Take a node's report."""
        self._sweep(now)
        shortest_s, per_second = _WATCHED if now < self._watched_until else _UNWATCHED
        interval_s = max(shortest_s, self._reporting / per_second)
        stale_at = now + 2 * interval_s + _GRACE_S
        node_id = report.node_id
        self._nodes[node_id] = _Node(replace(report, images=(), origins=()), now, stale_at)
        for image in report.images:
            borders = self._borders_of(image, report.zone)
            entry = _Entry(replace(image, blobs=(), senders=()), now, stale_at, borders)
            self._add_image(node_id, entry, image.blobs)
        for each in report.origins:
            fetch = _Fetch(node_id, each, now - each.age_s, stale_at)
            self._fetches[node_id, each.blob, each.number] = fetch
        sources = {*(each.node for each in report.waits), *(each.parent for each in report.images)}
        return ReportReply(
            interval_s=interval_s,
            bottlenecks=tuple(self._cause(node_id, each, now, {}) for each in report.waits),
            names=tuple(NodeName(id=n, name=self._name(n)) for n in sources if n in self._nodes),
        )

    def rollouts(self, now: float) -> Rollouts:
        """All roll-outs without their hosts: the running ones, then the latest."""
        self._note_watcher(now)
        by_blob = _by_blob(self._fetches.values())
        latest_first = reversed(self._rollouts.values())
        found = [self._summary(each, each.fetches(by_blob), now) for each in latest_first]
        return Rollouts(rollouts=tuple(sorted(found, key=lambda each: each.state != "running")))

    def rollout(self, name: str, now: float) -> Rollout | None:
        """The roll-out with this id, with its hosts and its history."""
        self._note_watcher(now)
        if (rollout := self._rollouts.get(name)) is None:
            return None
        fetches = rollout.fetches(_by_blob(self._fetches.values()))
        return replace(
            self._summary(rollout, fetches, now),
            hosts=tuple(self._hosts(rollout, fetches, now))[: 2 * MAX_HOSTS],
            interval_s=rollout.interval_s,
            rates=tuple(rate for rate, _ in rollout.rates),
            origin_rates=tuple(rate for _, rate in rollout.rates),
            borders=_summed(
                border
                for each in rollout.entries.values()
                for border in (*each.earlier_borders, *each.borders)
            ),
        )

    def kept_of(self, node_id: str) -> list[object]:
        """What it keeps of a node's reports."""
        entries = (each.entries.get(node_id) for each in self._rollouts.values())
        return [self._nodes.get(node_id), *filter(None, entries)]

    def forget(self, node_id: str) -> None:
        """Drop all of `kept_of`."""
        self._nodes.pop(node_id, None)
        for rollout in list(self._rollouts.values()):
            if rollout.entries.pop(node_id, None) is not None and not rollout.entries:
                self._remove(rollout)

    # Keeping reports

    def _borders_of(self, image: ImageReport, to_zone: str) -> tuple[Border, ...]:
        senders = ((self._zone_of(each.node), each.bytes) for each in image.senders)
        return _summed(
            Border(from_zone=zone, to_zone=to_zone, bytes=sent)
            for zone, sent in senders
            if zone is not None and zone != to_zone
        )

    def _add_image(self, node_id: str, entry: _Entry, blobs: tuple[str, ...]) -> None:
        image = entry.image
        started_at = max(entry.last_at - image.seconds, entry.at - KEEP_S)
        rollout = self._latest.get(image.digest)
        is_over = rollout is not None and started_at > rollout.running_until + _PAUSE_S
        if rollout is None or is_over:
            rollout = _Rollout(str(next(self._numbers)), image.digest, started_at)
            self._rollouts[rollout.id] = rollout
            self._latest[image.digest] = rollout
            if len(self._rollouts) > MAX_ROLLOUTS:
                self._remove_oldest()
        if node_id not in rollout.entries and len(rollout.entries) >= MAX_HOSTS:
            return
        if (before := rollout.entries.get(node_id)) is not None:  # it may have paused
            earlier_s = _seconds(entry.last_at - before.last_at + before.image.seconds)
            entry = replace(entry, image=replace(image, seconds=max(image.seconds, earlier_s)))
            earlier = before.earlier_borders
            if before.image.ended_s is not None and started_at > before.last_at:
                earlier = _summed((*earlier, *before.borders))
            entry = replace(entry, earlier_borders=earlier)
        rollout.entries[node_id] = entry
        rollout.image = image.image or rollout.image
        rollout.size = max(rollout.size, image.size)
        rollout.started_at = min(rollout.started_at, started_at)
        rollout.last_at = max(rollout.last_at, entry.last_at)
        until = entry.stale_at if image.ended_s is None else entry.last_at
        rollout.running_until = max(rollout.running_until, until)
        if len(rollout.blobs) < _MAX_BLOBS:
            rollout.blobs.update(blobs)

    def _note_watcher(self, now: float) -> None:
        self._watched_until = now + _WATCHED_S
        self._sweep(now)

    def _sweep(self, now: float) -> None:
        """Once a second: forget old roll-outs, and extend the histories."""
        if now - self._swept_at < 1.0:
            return
        self._swept_at = now
        self._reporting = sum(now <= each.stale_at for each in self._nodes.values())
        current = _by_blob(each for each in self._fetches.values() if now <= each.stale_at)
        for rollout in list(self._rollouts.values()):
            if rollout.is_running(now):
                origin_rate = _origin_rate(rollout.fetches(current), now)
                rollout.add_rates(now, (rollout.rate(now), origin_rate))
            elif now - rollout.last_at > KEEP_S:
                self._remove(rollout)
        while self._is_too_full:
            self._remove_oldest()
        while self._fetches and next(iter(self._fetches.values())).stale_at < now - 2 * KEEP_S:
            self._fetches.popitem(last=False)

    @property
    def _is_too_full(self) -> bool:
        entries = sum(len(each.entries) for each in self._rollouts.values())
        blobs = sum(len(each.blobs) for each in self._rollouts.values())
        return entries > _MAX_ENTRIES or blobs > _MAX_ALL_BLOBS

    def _remove_oldest(self) -> None:
        self._remove(min(self._rollouts.values(), key=lambda each: each.last_at))

    def _remove(self, rollout: _Rollout) -> None:
        del self._rollouts[rollout.id]
        if self._latest.get(rollout.digest) is rollout:
            del self._latest[rollout.digest]

    # Documents

    def _summary(self, rollout: _Rollout, fetches: list[_Fetch], now: float) -> Rollout:
        entries = rollout.entries.values()
        states = Counter(each.state(now) for each in entries)
        state = next((s for s in ("running", "stale", "failed") if states[s]), "done")
        ended_at = now if state == "running" else rollout.last_at
        last_id, last = max(rollout.entries.items(), key=lambda each: _lateness(each[1], now))
        return Rollout(
            id=rollout.id,
            digest=rollout.digest,
            image=rollout.image,
            state=state,
            size=rollout.size,
            done=states["done"],
            running=states["running"],
            failed=states["failed"],
            stale=states["stale"],
            have_bytes=min(_LARGEST, sum(each.image.have_bytes for each in entries)),
            origin_bytes=min(_LARGEST, sum(each.report.bytes for each in fetches)),
            rate=rollout.rate(now),
            origin_rate=_origin_rate(fetches, now),
            seconds=_seconds(ended_at - rollout.started_at),
            eta_s=last.eta_s(now),
            ended_s=None if state == "running" else _seconds(now - ended_at),
            bottleneck=self._bottleneck(last_id, last, now, {}),
        )

    def _hosts(self, rollout: _Rollout, fetches: list[_Fetch], now: float) -> Iterator[RolloutHost]:
        """The hosts that want the image, then the nodes that only send it."""
        fetched: dict[str, list[_Fetch]] = {}
        for fetch in fetches:
            fetched.setdefault(fetch.node_id, []).append(fetch)
        causes: dict[tuple[str, Bottleneck], Bottleneck] = {}
        for node_id, entry in rollout.entries.items():
            image = entry.image
            yield replace(
                self._host(node_id, fetched.get(node_id, []), now),
                state=entry.state(now),
                parent=image.parent,
                size=image.size,
                have_bytes=image.have_bytes,
                rate=image.rate,
                seconds=image.seconds,
                eta_s=entry.eta_s(now),
                age_s=_seconds(now - entry.at),
                bottleneck=self._bottleneck(node_id, entry, now, causes),
                error=image.error,
            )
        parents = {each.image.parent for each in rollout.entries.values()}
        for node_id in sorted({*fetched, *parents} - {"", *rollout.entries}):
            yield self._host(node_id, fetched.get(node_id, []), now)

    def _host(self, node_id: str, fetches: list[_Fetch], now: float) -> RolloutHost:
        """A node as a source."""
        node = self._nodes.get(node_id) or _Node(NodeReport(), now, now)
        origin_bytes = min(_LARGEST, sum(each.report.bytes for each in fetches))
        return RolloutHost(
            id=node_id,
            name=node.report.name,
            zone=node.report.zone,
            is_seeder=node.report.is_seeder,
            state="source",
            size=min(_LARGEST, sum(each.report.size for each in fetches)),
            have_bytes=origin_bytes,
            origin_bytes=origin_bytes,
            rate=_origin_rate(fetches, now),
            upload_rate=node.report.upload_rate if now <= node.stale_at else 0,
            age_s=_seconds(now - node.at),
        )

    # Causes

    def _bottleneck(
        self,
        node_id: str,
        entry: _Entry,
        now: float,
        known: dict[tuple[str, Bottleneck], Bottleneck],
    ) -> Bottleneck | None:
        wait = entry.image.wait
        if wait is None or entry.state(now) == "stale":
            return None
        if entry.state(now) == "running":
            wait = self._cause(node_id, wait, now, known)
        if wait.cause == Cause.ORIGIN:
            return ORIGIN
        return replace(wait, name=self._name(wait.node) or wait.name)

    def _cause(
        self,
        node_id: str,
        wait: Bottleneck,
        now: float,
        known: dict[tuple[str, Bottleneck], Bottleneck],
    ) -> Bottleneck:
        """The cause of a node's wait; an open one if a node on the way has not said enough.

        ``known`` has the results of earlier calls at this time, and gets this one.
        """
        path: dict[tuple[str, Bottleneck], None] = {}
        while is_open(wait) and (node_id, wait) not in path and len(path) < _MAX_HOPS:
            if (node_id, wait) in known:
                wait = known[node_id, wait]
                break
            path[node_id, wait] = None
            source = self._nodes.get(wait.node)
            if source is None or now > source.stale_at:
                break
            following = self._wait_at(source.report, node_id, wait)
            node_id = wait.node
            wait = following
        known.update(dict.fromkeys(path, wait))
        return wait

    def _wait_at(self, source: NodeReport, child_id: str, wait: Bottleneck) -> Bottleneck:
        """What ``source`` waits for, while its child has ``wait`` for it."""
        own = next(iter(source.waits), wait)
        if wait.cause == Cause.ORIGIN:
            return own
        causes = {each.child: each.cause for each in source.uploads}
        cause = causes.get(child_id, Cause.LINK)
        if cause == Cause.PEER:
            return own
        if cause != Cause.LINK:
            limit = source.upload_limit if cause == Cause.UPLOAD_LIMIT else 0
            return Bottleneck(cause=cause, node=source.node_id, name=source.name, limit=limit)
        if self._shares_uplink([n for n, each in causes.items() if each == Cause.LINK], child_id):
            return Bottleneck(cause=Cause.LINK, node=source.node_id, name=source.name)
        name = self._name(child_id)
        return Bottleneck(cause=Cause.LINK, node=child_id, name=name, sender=source.name)

    def _shares_uplink(self, children: list[str], child_id: str) -> bool:
        """Whether several children wait for one parent's link, and none is much faster."""
        rates = {each: self._nodes[each].report.rate for each in children if each in self._nodes}
        return len(rates) > 1 and max(rates.values()) < _SIMILAR * rates.get(child_id, 0)

    def _name(self, node_id: str) -> str:
        node = self._nodes.get(node_id)
        return node.report.name if node else ""


def _lateness(entry: _Entry, now: float) -> tuple[bool, float]:
    """A sort key for the host that ends last."""
    if entry.state(now) != "running":
        return False, entry.last_at
    if (eta_s := entry.eta_s(now)) is not None:
        return True, eta_s
    return True, math.inf if entry.image.seconds >= _MIN_RUN_S else -1.0


def _summed(borders: Iterable[Border]) -> tuple[Border, ...]:
    """One for each pair of zones, the most bytes first."""
    totals = Counter[tuple[str, str]]()
    for each in borders:
        totals[each.from_zone, each.to_zone] += each.bytes
    return tuple(
        Border(from_zone=from_zone, to_zone=to_zone, bytes=min(_LARGEST, total))
        for (from_zone, to_zone), total in totals.most_common(MAX_BORDERS)
    )


def _by_blob(fetches: Iterable[_Fetch]) -> dict[str, list[_Fetch]]:
    found: dict[str, list[_Fetch]] = {}
    for each in fetches:
        found.setdefault(each.report.blob, []).append(each)
    return found


def _origin_rate(fetches: list[_Fetch], now: float) -> int:
    return min(_LARGEST, sum(each.report.rate for each in fetches if now <= each.stale_at))


def _seconds(seconds: float) -> float:
    return round(min(1e9, max(0.0, seconds)), 1)
