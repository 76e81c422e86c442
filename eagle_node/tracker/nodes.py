"""What is known of a node: where it is, how fast, and who complained of it.

**Distance**: zone and rack labels first, then the common address prefix.

**Bandwidth** is measured between idle nodes. The live nodes of each zone form a circle by their
ids, and each measures what the two before it send. Ids are random, so hosts of one kind, which
often start one after the other, do not only meet their like. Who seems slow is measured against
faster ones as well.

**Throughput** of a download follows from the announcements. They tell of whole segments only,
several of which are under way at a time, and come every few seconds. So it is known within some
segments, which a long look makes small.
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

from eagle_node.common.layout import layout_of
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import MeasuredRate, NodeInfo, unpack
from eagle_node.tracker.trees import USUAL_RATE, is_slow


def distance(a: NodeInfo, b: NodeInfo) -> tuple[int, int]:
    """Orders hosts by nearness: (0 same rack, 1 same zone, 2 elsewhere; minus common prefix bits).

    Racks are told apart only within a zone. IPv4 and IPv6 addresses have no prefix in common.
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


SUSPECT_S = 60.0
"""Seconds that a complaint counts."""
BAN_VOTES = 2
"""Complaints of different nodes that keep a node, unless a seeder, out of every plan."""
GAUGE_S = 600.0
"""Seconds that a measured rate counts."""
GAUGES = 2
"""Others that must have taken part before a measured rate counts: with one, its own link may have
been the slow one."""
BELIEVED = 4
"""Complaints of one node that are believed at a time: who finds all others bad is bad itself."""


class NodeRecord(Struct, gc=False):
    """A live node.

    It has no lists or sets: those of 100,000 nodes would make each garbage collection a stall.
    """

    info: NodeInfo
    expires: float
    """When it is forgotten unless it calls."""
    called: float = -math.inf
    """When it last called this process."""
    told: bool = False
    """It has been heard of what it holds since it became known, or asked to say so."""
    gone: bool = False
    """Somebody found that nobody answers at its address, after it last called."""
    transfers: frozenset[int] = frozenset()
    """The swarms in which it takes a blob from others, or gives it to them."""
    complaints: dict[NodeId, float] = {}
    """Who got no progress from it, and when they first said so."""
    voiced: tuple[float, ...] = ()
    """When its own complaints were believed."""
    gauged: dict[tuple[NodeId, bool], tuple[int, float]] = {}
    """What came to it from another (or, False, to the other from it): bytes/s, and when told."""

    @property
    def rated(self) -> NodeInfo:
        """The node with the rate that is known of it: measured, and no more than it may send."""
        rates = {other: rate for (other, _), (rate, _) in self.gauged.items() if rate}
        if len(rates) < GAUGES:
            return self.info
        measured = max(rate for rate, _ in self.gauged.values())
        return replace(self.info, upload_rate=min(self.info.upload_rate or measured, measured))

    def has_gauged(self, other: NodeId, now: float) -> bool:
        """Whether it has measured what comes from ``other`` not long ago."""
        _, told = self.gauged.get((other, True), (0, -GAUGE_S))
        return now - told < GAUGE_S

    def gauges_taken(self, now: float) -> int:
        """How many others it has measured against not long ago, and found a rate."""
        return sum(
            came and rate > 0 and self.has_gauged(other, now)
            for (other, came), (rate, _) in self.gauged.items()
        )

    def gauge(self, other: NodeId, rate: int, now: float, *, came: bool) -> None:
        """Take in what ``came`` to it from ``other``, or went there."""
        self.gauged = {
            pair: (known, told)
            for pair, (known, told) in self.gauged.items()
            if now - told < GAUGE_S
        }
        self.gauged[(other, came)] = (rate, now)

    def may_complain(self, now: float) -> bool:
        """Count a complaint by this node; False if it has made too many."""
        self.voiced = tuple(when for when in self.voiced if now - when < SUSPECT_S)
        if len(self.voiced) >= BELIEVED:
            return False
        self.voiced += (now,)
        return True

    def votes(self, now: float) -> int:
        """Complaints that count: 0 trusted, 1 taken last, `BAN_VOTES` and more not at all."""
        if not self.complaints:
            return 0
        return sum(now - when < SUSPECT_S for when in self.complaints.values())


def complain(complainant: NodeRecord, accused: NodeRecord, now: float) -> None:
    """Note that ``complainant`` got no progress from ``accused``; saying it again adds nothing."""
    since = accused.complaints.get(complainant.info.node_id)
    if since is not None and now - since < SUSPECT_S:
        return
    if complainant.may_complain(now):
        accused.complaints = {
            who: when for who, when in accused.complaints.items() if now - when < SUSPECT_S
        }
        accused.complaints[complainant.info.node_id] = now


class Rings:
    """The circles of all groups and zones."""

    def __init__(self) -> None:
        self._members: dict[tuple[str, str], list[NodeId]] = {}
        """Ascending."""

    def add(self, node: NodeInfo) -> None:
        """``node`` lives."""
        members = self._members.setdefault((node.group, node.zone), [])
        at = bisect.bisect_left(members, node.node_id)
        if members[at : at + 1] != [node.node_id]:
            members.insert(at, node.node_id)

    def discard(self, node: NodeInfo) -> None:
        """``node`` is gone, or elsewhere."""
        members = self._members.get((node.group, node.zone), [])
        at = bisect.bisect_left(members, node.node_id)
        if members[at : at + 1] == [node.node_id]:
            del members[at]
        if not members:
            self._members.pop((node.group, node.zone), None)

    def before(self, node: NodeInfo, most: int) -> list[NodeId]:
        """At most so many before ``node`` in its circle, the next first; none if it is alone."""
        members = self._members.get((node.group, node.zone), [])
        at = bisect.bisect_left(members, node.node_id)
        return [members[at - step] for step in range(1, min(most, len(members) - 1) + 1)]


_AROUND = 16
"""Nodes among which one looks for others to be measured against."""
_MOST_GAUGES = 4
"""Nodes that one is measured against at the most, not counting those that measure it."""


class BandwidthMeasurements:
    """Follows the live nodes, which are those of ``nodes``."""

    def __init__(self, nodes: Mapping[NodeId, NodeRecord]) -> None:
        self._nodes = nodes
        self._rings = Rings()

    def add(self, info: NodeInfo) -> None:
        """A node lives, as ``info`` says."""
        self._rings.add(info)

    def discard(self, info: NodeInfo) -> None:
        """A node is gone, or not what ``info`` says any more."""
        self._rings.discard(info)

    def partners(self, known: NodeRecord, now: float) -> list[NodeInfo]:
        """Against whom a node should measure its link; nobody while it, or they, are busy."""
        if known.transfers:
            return []
        taken = known.gauges_taken(now)
        others = (
            other
            for other in self._around(known)
            if not (other.gone or other.transfers)
            and other.info.host != known.info.host
            and not known.has_gauged(other.info.node_id, now)
        )
        if taken < GAUGES:
            return [other.info for other in islice(others, GAUGES - taken)]
        faster = (o.info for o in others if is_slow(known.rated, o.rated.upload_rate))
        return list(islice(faster, max(0, _MOST_GAUGES - taken)))

    def take_in(self, known: NodeRecord, gauged: MeasuredRate, now: float) -> Iterator[NodeRecord]:
        """What came to a node from another one tells of both; those of whom it changes something.

        They are to be asked for one after the other.
        """
        other = self._nodes.get(gauged.node_id)
        if other is None or other is known or other.info.group != known.info.group:
            return
        for one, end, came in ((known, other, True), (other, known, False)):
            before = one.rated
            one.gauge(end.info.node_id, gauged.rate, now, came=came)
            if one.rated != before:
                yield one

    def seems_slow(self, known: NodeRecord) -> bool:
        """Whether a node is slower than those around it, as far as is known."""
        rates = sorted(other.rated.upload_rate for other in self._around(known))
        return bool(rates) and is_slow(known.rated, rates[len(rates) // 2])

    def _around(self, known: NodeRecord) -> Iterator[NodeRecord]:
        return (self._nodes[other] for other in self._rings.before(known.info, _AROUND))


class MedianRate:
    """Known upload rates, bytes/s."""

    def __init__(self) -> None:
        self._of: dict[NodeId, int] = {}
        self._rates: list[int] = []
        """Ascending."""

    @property
    def usual(self) -> int:
        """The median of the known rates."""
        return self._rates[len(self._rates) // 2] if self._rates else USUAL_RATE

    def note(self, node: NodeInfo) -> None:
        """Take in what ``node`` says of itself."""
        if node.upload_rate:
            self._of[node.node_id] = node.upload_rate
            bisect.insort(self._rates, node.upload_rate)

    def forget(self, node_id: NodeId) -> None:
        """Count a node no more."""
        rate = self._of.pop(node_id, None)
        if rate is not None:
            del self._rates[bisect.bisect_left(self._rates, rate)]

    def check(self, nodes: Collection[NodeId]) -> None:
        """Assert that the rates are those of ``nodes``."""
        assert self._rates == sorted(self._of.values())
        assert all(node_id in nodes for node_id in self._of)


_LOOK_S = 3.5
"""Seconds that a look takes at the least: announcements come every 4 s while a blob does."""
_UNDER_WAY = 2
"""Largest segments that a node may have had most of, when a look began."""
_LEAD = 5
"""Largest segments that a node gets during a look at those that it feeds, and is ahead of them."""
_KEPT = 16
"""Times that are remembered; a largest segment, or more, came between two of them."""


class _Had(Struct, frozen=True):
    """How much of a blob a node had, and when."""

    size: int
    """Bytes."""
    at: float


class ThroughputHistory:
    """What one node has had of a blob of ``blob_size`` bytes, since it has the parents it has."""

    def __init__(self, blob_size: int) -> None:
        self._segments = layout_of(blob_size).segments
        self._largest = max((segment.length for segment in self._segments), default=0)
        self._had: deque[_Had] = deque(maxlen=_KEPT)
        self._last = _Had(0, 0.0)
        self._parents: Hashable = ()
        self._alone_since = -math.inf

    def note(self, have: bytes, parents: Hashable, now: float) -> None:
        """Take in an announcement; with other ``parents`` than before all begins anew."""
        if parents != self._parents:
            self._had.clear()
            self._parents = parents
        self._last = _Had(sum(self._segments[number].length for number in unpack(have)), now)
        before = self._had[-1] if self._had else _Had(-self._largest, -math.inf)
        if self._last.size - before.size >= self._largest or before.at < self._alone_since:
            self._had.append(self._last)

    def shared(self) -> None:
        """Other blobs have used the link till now: how little came says nothing of it."""
        self._alone_since = self._last.at

    @property
    def at_least(self) -> int:
        """Bytes/s that it has had for sure, in one look or another; 0: it is too short to tell."""
        under_way = _UNDER_WAY * self._largest
        return max((int(self._rate(had, under_way)) for had in self._looks()), default=0)

    def rate_behind(self, other: ThroughputHistory, share: float) -> float:
        """Bytes/s of ``other`` while it got `_LEAD` segments; 0: it is not as far ahead as that.

        Nor is it when this node had ``share`` of that rate in the same time.
        """
        lead = _LEAD * self._largest
        ahead = next((had for had in other._looks() if other._last.size - had.size >= lead), None)
        if ahead is None or other._last.size - self._last.size < lead:
            return 0.0
        since = next((had for had in self._looks() if had.at <= ahead.at), None)
        if since is None or since.at < self._alone_since:
            return 0.0
        if self._rate(since, -self._largest) >= share * other._rate(ahead):
            return 0.0
        return other._rate(ahead)

    def _looks(self) -> Iterator[_Had]:
        """When looks may have begun, the latest first."""
        return (had for had in reversed(self._had) if self._last.at - had.at >= _LOOK_S)

    def _rate(self, since: _Had, under_way: int = 0) -> float:
        return (self._last.size - since.size - under_way) / (self._last.at - since.at)
