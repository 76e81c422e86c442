"""What a tracker knows of a node: its location, its bandwidth, and complaints about it.

**Distance** follows the zone and rack labels, then the common address prefix.

**Bandwidth** is measured between idle nodes. The nodes of a zone form a ring by their random ids,
and each probes its two predecessors. A node that seems slow also probes faster ones.

**Throughput** of a download follows from announcements. They count whole segments, so it is exact
only over several seconds.
"""

from __future__ import annotations

import bisect
import math
import socket
import zlib
from collections import deque
from collections.abc import Collection, Hashable, Iterator, Mapping
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.layout import segment_runs
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import MeasuredRate, NodeInfo
from eagle_node.tracker.trees import DEFAULT_RATE, is_slow


def distance(a: NodeInfo, b: NodeInfo) -> tuple[int, int]:
    """Orders hosts by nearness: (0 same rack, 1 same zone, 2 elsewhere; minus common prefix bits).

    Racks are at apart only within a zone. IPv4 and IPv6 addresses have no prefix in common.
    """
    labels = 2 if a.zone != b.zone else int(a.rack != b.rack)
    return labels, -common_prefix(a.host, b.host)


def common_prefix(a: str, b: str) -> int:
    """Leading bits that two IP addresses of one family share."""
    width, left = _number(a)
    other_width, right = _number(b)
    if width != other_width:
        return 0
    return width - (left ^ right).bit_length()


def _number(host: str) -> tuple[int, int]:
    """The bits of an IP address, and its value."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    packed = socket.inet_pton(family, host.partition("%")[0])
    return 8 * len(packed), int.from_bytes(packed)


SEEDER_BIT = 1 << 32
"""Zero in every location. Setting it sorts a seeder behind the other nodes of its rack."""


def location_of(node: NodeInfo) -> int:
    """A number of 63 bits. The nearer two nodes are, the more leading bits their locations share.

    It has hashes of the group (8 bits), zone (10) and rack (12), `SEEDER_BIT`, and the IPv4
    address. Of an IPv6 address it has the last 24 bits of the /64 prefix, and the last 8 bits.
    """
    group = zlib.crc32(node.group.encode())
    zone = zlib.crc32(node.zone.encode(), group)
    rack = zlib.crc32(node.rack.encode(), zone)
    bits, address = _number(node.host)
    if bits > 32:
        address = (address >> 64 & 0xFFFFFF) << 8 | address & 0xFF
    return (group & 0xFF) << 55 | (zone & 0x3FF) << 45 | (rack & 0xFFF) << 33 | address


COMPLAINT_TTL_S = 60.0
"""Seconds that a complaint counts."""
BAN_COMPLAINTS = 2
"""Complaints by so many nodes keep a node out of every plan, unless it is a seeder."""
MEASUREMENT_TTL_S = 600.0
"""Seconds that a measured rate counts."""
MIN_PROBES = 2
"""A rate counts after probes with so many peers. A single peer may be the slow end itself."""
MAX_COMPLAINTS = 4
"""Complaints by one node that count at a time. With more, the fault is probably its own."""


class NodeRecord(Struct, gc=False):
    """A live node.

    It has no lists or sets: those of 100,000 nodes would make each garbage collection a stall.
    """

    info: NodeInfo
    expires: float
    """When it is forgotten unless it calls."""
    called: float = -math.inf
    """When it last called this process."""
    has_announced: bool = False
    """It has announced its blobs, or was asked to."""
    transfers: frozenset[int] = frozenset()
    """The swarms in which it downloads or uploads, by the `id` of their schedulers."""
    complaints: dict[NodeId, float] = {}
    """The nodes that got no progress from it, and when they first reported that."""
    complained_at: tuple[float, ...] = ()
    """The times of its own recent complaints."""
    measured: dict[tuple[NodeId, bool], tuple[int, float]] = {}
    """Bytes/s and the time of the report, by peer and direction (True: received from the peer)."""

    @property
    def rated(self) -> NodeInfo:
        """The node with its measured rate, capped by its upload limit."""
        rates = {other: rate for (other, _), (rate, _) in self.measured.items() if rate}
        if len(rates) < MIN_PROBES:
            return self.info
        measured = max(rate for rate, _ in self.measured.values())
        return replace(self.info, upload_rate=min(self.info.upload_rate or measured, measured))

    def has_probed(self, other: NodeId, now: float) -> bool:
        """Whether it has probed ``other`` recently."""
        _, at = self.measured.get((other, True), (0, -MEASUREMENT_TTL_S))
        return now - at < MEASUREMENT_TTL_S

    def probe_count(self, now: float) -> int:
        """The number of its recent successful probes."""
        return sum(
            is_inbound and rate > 0 and self.has_probed(other, now)
            for (other, is_inbound), (rate, _) in self.measured.items()
        )

    def record_rate(self, other: NodeId, rate: int, now: float, *, is_inbound: bool) -> None:
        """Record the rate from ``other`` (``is_inbound``), or to it."""
        self.measured = {
            pair: (value, at)
            for pair, (value, at) in self.measured.items()
            if now - at < MEASUREMENT_TTL_S
        }
        self.measured[(other, is_inbound)] = (rate, now)

    def may_complain(self, now: float) -> bool:
        """Count a complaint by this node; False if it has made too many."""
        self.complained_at = tuple(
            when for when in self.complained_at if now - when < COMPLAINT_TTL_S
        )
        if len(self.complained_at) >= MAX_COMPLAINTS:
            return False
        self.complained_at += (now,)
        return True

    def complaint_count(self, now: float) -> int:
        """Complaints that count: 0 trusted, 1 taken last, `BAN_COMPLAINTS` and more not at all."""
        if not self.complaints:
            return 0
        return sum(now - when < COMPLAINT_TTL_S for when in self.complaints.values())


def complain(reporter: NodeRecord, reported: NodeRecord, now: float) -> None:
    """Note that ``reporter`` got no progress from ``reported``; saying it again adds nothing."""
    since = reported.complaints.get(reporter.info.node_id)
    if since is not None and now - since < COMPLAINT_TTL_S:
        return
    if reporter.may_complain(now):
        reported.complaints = {
            who: when for who, when in reported.complaints.items() if now - when < COMPLAINT_TTL_S
        }
        reported.complaints[reporter.info.node_id] = now


class Rings:
    """The ring of each group and zone."""

    def __init__(self) -> None:
        self._members: dict[tuple[str, str], list[NodeId]] = {}
        """Ascending."""

    def add(self, node: NodeInfo) -> None:
        """Add ``node`` to its ring."""
        members = self._members.setdefault((node.group, node.zone), [])
        if not members or members[-1] < node.node_id:  # a restart adds them in order
            members.append(node.node_id)
        elif members[at := bisect.bisect_left(members, node.node_id)] != node.node_id:
            members.insert(at, node.node_id)

    def discard(self, node: NodeInfo) -> None:
        """Remove ``node`` from its ring."""
        members = self._members.get((node.group, node.zone), [])
        at = bisect.bisect_left(members, node.node_id)
        if members[at : at + 1] == [node.node_id]:
            del members[at]
        if not members:
            self._members.pop((node.group, node.zone), None)

    def before(self, node: NodeInfo, count: int) -> Iterator[NodeId]:
        """Up to ``count`` predecessors of ``node``, the nearest first."""
        members = self._members.get((node.group, node.zone), [])
        at = bisect.bisect_left(members, node.node_id)
        return (members[at - step] for step in range(1, min(count, len(members) - 1) + 1))


_NEIGHBOURS = 16
"""Predecessors among which a node's probe targets are chosen."""
_MAX_PROBES = 4
"""Peers that one node probes."""


class BandwidthMeasurements:
    """Chooses probe targets among ``nodes``, and records the results."""

    def __init__(self, nodes: Mapping[NodeId, NodeRecord], unreachable: Collection[NodeId]) -> None:
        self._unreachable = unreachable
        self._nodes = nodes
        self._rings = Rings()

    def add(self, info: NodeInfo) -> None:
        """Make a node a possible target."""
        self._rings.add(info)

    def discard(self, info: NodeInfo) -> None:
        """Remove a node from the possible targets."""
        self._rings.discard(info)

    def targets(self, record: NodeRecord, now: float) -> list[NodeInfo]:
        """The peers that a node should probe. Both ends must be idle."""
        if record.transfers:
            return []
        taken = record.probe_count(now)
        others = (
            other
            for other in self._neighbours(record)
            if not (other.info.node_id in self._unreachable or other.transfers)
            and other.info.host != record.info.host
            and not record.has_probed(other.info.node_id, now)
        )
        if taken < MIN_PROBES:
            return [other.info for other in islice(others, MIN_PROBES - taken)]
        rated = record.rated
        faster = (o.info for o in others if is_slow(rated, o.rated.upload_rate))
        return list(islice(faster, max(0, _MAX_PROBES - taken)))

    def add_result(
        self, record: NodeRecord, measured: MeasuredRate, now: float
    ) -> Iterator[NodeRecord]:
        """Record a probe at both of its ends; yields each end whose rate has changed."""
        other = self._nodes.get(measured.node_id)
        if other is None or other is record or other.info.group != record.info.group:
            return
        for one, end, is_inbound in ((record, other, True), (other, record, False)):
            before = one.rated
            one.record_rate(end.info.node_id, measured.rate, now, is_inbound=is_inbound)
            if one.rated != before:
                yield one

    def seems_slow(self, record: NodeRecord) -> bool:
        """Whether a node is slower than those around it, as far as is known."""
        rates = sorted(other.rated.upload_rate for other in self._neighbours(record))
        return bool(rates) and is_slow(record.rated, rates[len(rates) // 2])

    def _neighbours(self, record: NodeRecord) -> Iterator[NodeRecord]:
        return (self._nodes[other] for other in self._rings.before(record.info, _NEIGHBOURS))


class MedianRate:
    """Known upload rates, bytes/s."""

    def __init__(self) -> None:
        self._of: dict[NodeId, int] = {}
        self._rates: list[int] = []
        """Ascending."""

    @property
    def median(self) -> int:
        """The median of the known rates."""
        return self._rates[len(self._rates) // 2] if self._rates else DEFAULT_RATE

    def note(self, node: NodeInfo) -> None:
        """Add the rate of ``node``, if it is known."""
        if node.upload_rate:
            self._of[node.node_id] = node.upload_rate
            bisect.insort(self._rates, node.upload_rate)

    def forget(self, node_id: NodeId) -> None:
        """Remove a node's rate."""
        rate = self._of.pop(node_id, None)
        if rate is not None:
            del self._rates[bisect.bisect_left(self._rates, rate)]

    def check(self, nodes: Collection[NodeId]) -> None:
        """Assert that the rates are those of ``nodes``."""
        assert self._rates == sorted(self._of.values())
        assert all(node_id in nodes for node_id in self._of)


_MIN_WINDOW_S = 3.5
"""The shortest time over which a rate is computed. A downloader announces every 4 s."""
_IN_FLIGHT = 2
"""Segments of the largest size that may have been almost complete at a sample."""
_LEAD = 5
"""Segments of the largest size by which a parent must lead before its child counts as slow."""
_MAX_SAMPLES = 16
"""Samples are at least one segment of the largest size apart."""


class _Sample(Struct, frozen=True):
    """How much of a blob a node had, and when."""

    size: int
    """Bytes."""
    at: float


class ThroughputHistory:
    """The progress of one node on a blob of ``blob_size`` bytes, since its parents last changed."""

    def __init__(self, blob_size: int) -> None:
        self._runs = tuple(segment_runs(blob_size))
        self._largest = max((length for length, _ in self._runs), default=0)
        self._samples: deque[_Sample] = deque(maxlen=_MAX_SAMPLES)
        self._last = _Sample(0, 0.0)
        self._parents: Hashable = ()
        self._alone_since = -math.inf

    def note(self, have: bytes, parents: Hashable, now: float) -> None:
        """Record an announcement. The history restarts when ``parents`` change."""
        if parents != self._parents:
            self._samples.clear()
            self._parents = parents
        size, bits, behind = 0, int.from_bytes(have), 8 * len(have)
        for length, count in self._runs if have else ():
            behind -= count
            size += length * (bits >> behind & (1 << count) - 1).bit_count()
        self._last = _Sample(size, now)
        before = self._samples[-1] if self._samples else _Sample(-self._largest, -math.inf)
        if self._last.size - before.size >= self._largest or before.at < self._alone_since:
            self._samples.append(self._last)

    def shared(self) -> None:
        """Other blobs have shared the link, so earlier samples do not prove that it is slow."""
        self._alone_since = self._last.at

    @property
    def at_least(self) -> int:
        """A lower bound of its best rate in bytes/s; 0 if the history is too short."""
        in_flight = _IN_FLIGHT * self._largest
        return max(
            (int(self._rate(sample, in_flight)) for sample in self._old_samples()), default=0
        )

    def rate_behind(self, other: ThroughputHistory, share: float) -> float:
        """The rate of ``other`` in bytes/s, if this node falls behind it; else 0.

        It falls behind if ``other`` leads by `_LEAD` segments, and it got less than ``share`` of
        that rate meanwhile.
        """
        lead = _LEAD * self._largest
        ahead = next(
            (sample for sample in other._old_samples() if other._last.size - sample.size >= lead),
            None,
        )
        if ahead is None or other._last.size - self._last.size < lead:
            return 0.0
        since = next((sample for sample in self._old_samples() if sample.at <= ahead.at), None)
        if since is None or since.at < self._alone_since:
            return 0.0
        if self._rate(since, -self._largest) >= share * other._rate(ahead):
            return 0.0
        return other._rate(ahead)

    def _old_samples(self) -> Iterator[_Sample]:
        """The samples that are old enough, the latest first."""
        return (
            sample
            for sample in reversed(self._samples)
            if self._last.at - sample.at >= _MIN_WINDOW_S
        )

    def _rate(self, since: _Sample, in_flight: int = 0) -> float:
        return (self._last.size - since.size - in_flight) / (self._last.at - since.at)
