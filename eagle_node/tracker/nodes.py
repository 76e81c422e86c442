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
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice

from msgspec import Struct

from eagle_node.common.layout import segment_runs
from eagle_node.common.values import Digest, NodeId
from eagle_node.tracker.messages import NodeInfo, count_set

SLOW = 0.5
"""A node is slow if its rate is below this share of the median."""
COMPLAINT_TTL_S = 60.0
"""Seconds that a complaint counts."""
MAX_COMPLAINTS = 4
"""Complaints by one node that count at a time. With more, the fault is probably its own."""
MEASUREMENT_TTL_S = 600.0
"""Seconds that a measured rate counts."""
MIN_PROBES = 2
"""A rate counts after probes with so many peers. A single peer may be the slow end itself."""
_MAX_PROBES = 4
"""Peers that one node probes."""
_NEIGHBOURS = 16
"""Predecessors among which a node's probe targets are chosen."""
SEEDER_BIT = 1 << 32
"""Zero in every location. Setting it sorts a seeder behind the other nodes of its rack."""
_WITHIN_ZONE = (1 << 45) - 1
"""The bits of a location that follow those of its zone."""

SwarmKey = tuple[str, Digest, int]
"""Isolation group, digest and size. Nodes that disagree on the size are in different swarms."""


def is_slow(rate: int, median_rate: int) -> bool:
    """Whether a rate is known, and well below what is usual."""
    return 0 < rate < median_rate * SLOW


def distance(a: NodeInfo, b: NodeInfo) -> tuple[int, int]:
    """Sort key: 0 same rack, 1 same zone, 2 elsewhere; then minus the common prefix."""
    if a.zone != b.zone:
        level = 2
    elif a.rack != b.rack:
        level = 1
    else:
        level = 0
    return level, -common_prefix(a.host, b.host)


def common_prefix(a: str, b: str) -> int:
    """Leading bits that two IP addresses share; 0 for different families."""
    width, left = _number(a)
    other_width, right = _number(b)
    return width - (left ^ right).bit_length() if width == other_width else 0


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


def location_distance(holder: int, caller: int) -> int:
    """Sort key for the locations of holders, nearest first.

    Those of other zones have one order for all callers of a zone. So these call the same holder,
    which sends a small blob or a range across the border once.
    """
    if holder ^ caller > _WITHIN_ZONE:
        return holder ^ (caller & ~_WITHIN_ZONE)
    return holder ^ caller


@lru_cache(maxsize=4096)
def _number(host: str) -> tuple[int, int]:
    """The bits of an IP address, and its value."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    packed = socket.inet_pton(family, host.partition("%")[0])
    return 8 * len(packed), int.from_bytes(packed)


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
    is_replaced: bool = False
    """Another id has taken its host and port since its last call."""
    swarms: dict[SwarmKey, None] = {}
    """The swarms of which it is a member."""
    transfers: frozenset[SwarmKey] = frozenset()
    """The swarms in which it downloads or uploads."""
    complaints: tuple[NodeId, ...] = ()
    """The nodes that got no progress from it within `COMPLAINT_TTL_S`, the earliest first."""
    complained_at: tuple[float, ...] = ()
    """The times of its own recent complaints."""
    measured: dict[tuple[NodeId, bool], tuple[int, float]] = {}
    """Bytes/s and the time of the report, by peer and direction (True: received from the peer)."""
    receive_rate: int | None = None
    """That of its latest announcement."""

    @property
    def rate(self) -> int:
        """Its best measured rate in bytes/s, capped by its upload limit; 0 is unknown."""
        peers = {peer for (peer, _), (rate, _) in self.measured.items() if rate}
        if len(peers) < MIN_PROBES:
            return self.info.upload_rate
        best = max(rate for rate, _ in self.measured.values())
        return min(self.info.upload_rate or best, best)

    def probed(self, now: float) -> dict[NodeId, int]:
        """The results of its recent probes, by peer."""
        return {
            peer: rate
            for (peer, is_inbound), (rate, at) in self.measured.items()
            if is_inbound and now - at < MEASUREMENT_TTL_S
        }

    def record_rate(self, peer: NodeId, rate: int, now: float, *, is_inbound: bool) -> bool:
        """Record the rate from ``peer`` (``is_inbound``), or to it; whether `rate` has changed."""
        before = self.rate
        measured = self.measured.items()
        self.measured = {key: each for key, each in measured if now - each[1] < MEASUREMENT_TTL_S}
        self.measured[peer, is_inbound] = rate, now
        return self.rate != before

    def may_complain(self, now: float) -> bool:
        """Count a complaint by this node; False if it has made too many."""
        recent = [at for at in self.complained_at if now - at < COMPLAINT_TTL_S]
        self.complained_at = (*recent, now)[:MAX_COMPLAINTS]
        return len(recent) < MAX_COMPLAINTS


class LiveNodes:
    """The records of the live nodes, and their indexes."""

    def __init__(self) -> None:
        self.by_id: dict[NodeId, NodeRecord] = {}
        self.listeners: dict[tuple[str, int], NodeId] = {}
        """By host and BitTorrent port."""
        self.hosts: dict[str, tuple[NodeId, ...]] = {}
        """The nodes at each IP address."""
        self.seeders: set[NodeId] = set()
        self.unreachable: set[NodeId] = set()
        """Nodes that a peer has reported since their last call, or that are replaced."""
        self._rings: dict[tuple[str, str], list[NodeId]] = {}
        """The ids of each group and zone, ascending."""
        self._complaints: deque[tuple[float, NodeRecord]] = deque()
        """The time of each complaint that counts, and the node that it is about."""

    def add(self, record: NodeRecord) -> None:
        """Enter a node into all indexes. It must not be there already."""
        node = record.info
        self.by_id[node.node_id] = record
        if node.torrent_port:
            self.listeners[node.host, node.torrent_port] = node.node_id
        self.hosts[node.host] = (*self.hosts.get(node.host, ()), node.node_id)
        if node.seeder:
            self.seeders.add(node.node_id)
        bisect.insort(self._rings.setdefault((node.group, node.zone), []), node.node_id)

    def remove(self, node: NodeInfo) -> None:
        """Take a node out of all indexes. ``node`` must be the info that it was added with."""
        del self.by_id[node.node_id]
        if self.listeners.get((node.host, node.torrent_port)) == node.node_id:
            del self.listeners[node.host, node.torrent_port]
        if others := tuple(each for each in self.hosts.pop(node.host) if each != node.node_id):
            self.hosts[node.host] = others
        self.seeders.discard(node.node_id)
        self.unreachable.discard(node.node_id)
        ring = self._rings[node.group, node.zone]
        del ring[bisect.bisect_left(ring, node.node_id)]
        if not ring:
            del self._rings[node.group, node.zone]

    def others_at(self, node: NodeInfo) -> list[NodeRecord]:
        """The records of other ids with the host and port of ``node``."""
        on_host = (self.by_id[each] for each in self.hosts.get(node.host, ()))
        return [e for e in on_host if e.info.port == node.port and e.info.node_id != node.node_id]

    def add_complaint(self, record: NodeRecord, reporter: NodeRecord, now: float) -> bool:
        """Note that ``reporter`` got no progress from a node; whether that counts as new."""
        if reporter.info.node_id in record.complaints or not reporter.may_complain(now):
            return False
        record.complaints += (reporter.info.node_id,)
        self._complaints.append((now, record))
        return True

    def expire_complaints(self, now: float) -> None:
        """Drop the complaints that are `COMPLAINT_TTL_S` old from the records of their nodes."""
        while self._complaints and now - self._complaints[0][0] >= COMPLAINT_TTL_S:
            _, record = self._complaints.popleft()
            record.complaints = record.complaints[1:]

    def probe_targets(self, record: NodeRecord, now: float) -> list[NodeInfo]:
        """The peers that a node should probe. Both ends must be idle."""
        if record.transfers:
            return []
        probed = record.probed(now)
        successes = sum(map(bool, probed.values()))
        others = (
            other
            for other in self._neighbours(record.info)
            if not (other.transfers or other.info.host == record.info.host)
            and not (other.info.node_id in self.unreachable or other.info.node_id in probed)
        )
        if successes < MIN_PROBES:
            return [other.info for other in islice(others, MIN_PROBES - successes)]
        rate = record.rate
        faster = (other.info for other in others if is_slow(rate, other.rate))
        return list(islice(faster, max(0, _MAX_PROBES - successes)))

    @property
    def has_zones(self) -> bool:
        """Whether the nodes are in several zones, or isolation groups."""
        return len(self._rings) > 1

    def seems_slow(self, record: NodeRecord) -> bool:
        """Whether a node is slower than those around it, as far as is known."""
        rates = sorted(other.rate for other in self._neighbours(record.info))
        return bool(rates) and is_slow(record.rate, rates[len(rates) // 2])

    def check(self) -> None:
        """Assert that the indexes agree with the records."""
        nodes = [record.info for record in self.by_id.values()]
        indexed = [(host, each) for host, node_ids in self.hosts.items() for each in node_ids]
        assert sorted(indexed) == sorted((node.host, node.node_id) for node in nodes)
        assert all(n in self.unreachable for n, each in self.by_id.items() if each.is_replaced)
        assert self.seeders == {node.node_id for node in nodes if node.seeder}
        assert self.listeners.items() <= {((n.host, n.torrent_port), n.node_id) for n in nodes}
        assert sum(map(len, self._rings.values())) == len(nodes)

    def _neighbours(self, node: NodeInfo) -> Iterator[NodeRecord]:
        """The predecessors of a node in its ring, the nearest first."""
        ring = self._rings[node.group, node.zone]
        at = bisect.bisect_left(ring, node.node_id)
        return (self.by_id[ring[at - step]] for step in range(1, min(_NEIGHBOURS + 1, len(ring))))


_MIN_WINDOW_S = 3.5
"""The shortest time over which a rate is computed. A downloader announces every 4 s."""
_IN_FLIGHT = 2
"""Segments of the largest size that may have been almost complete at a sample."""
_MAX_SAMPLES = 16
"""Samples are at least one segment of the largest size apart."""


class _Sample(Struct, frozen=True):
    """How many bytes of a blob a node had, and when."""

    size: int
    at: float


class ThroughputHistory:
    """The progress of one node on a blob of ``blob_size`` bytes."""

    def __init__(self, blob_size: int) -> None:
        self._runs = tuple(segment_runs(blob_size))
        self._largest = max((length for length, _ in self._runs), default=0)
        self._samples: deque[_Sample] = deque(maxlen=_MAX_SAMPLES)
        self._last = _Sample(0, 0.0)

    def add(self, segments: bytes, now: float) -> None:
        """Record an announcement."""
        self._last = _Sample(self._size_of(segments), now)
        if not self._samples or self._last.size - self._samples[-1].size >= self._largest:
            self._samples.append(self._last)

    def min_rate(self) -> int:
        """A lower bound of its best rate in bytes/s; 0 if the history is too short."""
        last = self._last
        surely = last.size - _IN_FLIGHT * self._largest
        old = (each for each in self._samples if last.at - each.at >= _MIN_WINDOW_S)
        return max((int((surely - each.size) / (last.at - each.at)) for each in old), default=0)

    def _size_of(self, segments: bytes) -> int:
        """The bytes in the segments of this bitmap; 0 for an empty one."""
        if not segments:
            return 0
        size = 0
        start = 0
        for length, count in self._runs:
            size += length * count_set(segments, start, start + count)
            start += count
        return size
