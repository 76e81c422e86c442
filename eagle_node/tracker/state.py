"""The tracker's nodes and swarms in memory. No I/O; time is an argument.

The caller adds the stored holders of a blob (`TrackerState.load`) before it asks for a plan.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Collection, Iterable
from itertools import islice
from operator import attrgetter

from msgspec import Raw, Struct
from msgspec.structs import replace

from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import segment_count
from eagle_node.common.values import NodeId, rendezvous
from eagle_node.tracker.blob_swarm import BlobSwarm
from eagle_node.tracker.messages import (
    LAG_SHARE,
    MAX_INTERVAL_S,
    Announcement,
    LagReport,
    NodeInfo,
    PeerAddress,
    Plan,
    PlanRequest,
    UnreachablePeer,
    address_of,
    fits,
)
from eagle_node.tracker.nodes import LiveNodes, NodeRecord, SwarmKey

log = logging.getLogger(__name__)
SLOW_NODE_DELAY_S = 0.5
"""The delay of a slow node's first plan. Most nodes of a wave ask within it. It is shorter than a
node waits before it downloads from the seeder."""
MISSED_INTERVALS = 2
"""A node that is silent for so many intervals is removed, with everything that is known of it."""
MAX_NODES = 1 << 17
"""Each takes about 2 KB of memory."""
MAX_NODES_OF_HOST = 256
"""Nodes at one address: without a cluster key, a host can announce nodes that do not exist."""
MAX_SWARMS = 8192
"""Blobs that somebody has asked for within two intervals."""
MAX_EXPIRED = 500
"""Nodes that one call of `TrackerState.expire` removes."""
_SMALL_SITE = 1000
_NODES_PER_S = 60
_STALLED_INTERVALS = 5
"""Intervals after which a downloader without any segment leaves its swarm."""
_MIN_DELAYS = 10
"""A plan is delayed only if the download takes so many times the delay."""


class Holding(Struct, frozen=True, kw_only=True, gc=False):
    """A blob on a node, as it is stored. For ``segments`` see `HeldBlob`."""

    node_id: NodeId
    segments: bytes | None = None
    group: str = ""
    location: int = 0
    """See `location_of`."""
    holder: Raw = Raw()
    """The `Holder` as JSON, ready for an answer."""


def announce_interval_s(nodes: int, minimum_s: float) -> float:
    """The interval for a site of ``nodes``: 15 s at 1,900 nodes, 1,650 s at 100,000.

    Above 15 s each keepalive opens a connection, and a TLS handshake takes 4 ms with OpenSSL 3.0.
    """
    return min(max(minimum_s, (nodes - _SMALL_SITE) / _NODES_PER_S), MAX_INTERVAL_S)


def key_of(request: PlanRequest) -> SwarmKey:
    """The swarm that a request is for."""
    return request.node.group, request.digest, request.size


class TrackerState:
    """The live nodes, and the swarms of the blobs in demand."""

    def __init__(self, *, interval_s: float) -> None:
        self._min_interval_s = interval_s
        self.nodes = LiveNodes()
        self.swarms: dict[SwarmKey, BlobSwarm] = {}
        self._changed: set[tuple[SwarmKey, NodeId]] = set()

    @property
    def interval_s(self) -> float:
        """Seconds within which each node should call: the more nodes, the longer."""
        return announce_interval_s(len(self.nodes.by_id), self._min_interval_s)

    def take_changed(self) -> set[tuple[SwarmKey, NodeId]]:
        """The swarms and nodes whose plans have changed since the last call."""
        changed = self._changed.copy()
        self._changed.clear()
        return changed

    def restore(self, nodes: Collection[NodeInfo], now: float) -> None:
        """Add the stored nodes, at the start."""
        expires = now + MISSED_INTERVALS * announce_interval_s(len(nodes), self._min_interval_s)
        for node in sorted(nodes, key=attrgetter("node_id")):  # each is the last of its ring
            self.nodes.add(NodeRecord(node, expires, has_announced=True))

    def check_limits(self, node: NodeInfo) -> None:
        """`Unavailable` if ``node`` is a new one, and one too many."""
        if node.node_id in self.nodes.by_id:
            return
        if len(self.nodes.by_id) >= MAX_NODES:
            raise Unavailable(f"it knows {MAX_NODES} nodes already")
        if len(self.nodes.hosts.get(node.host, ())) >= MAX_NODES_OF_HOST:
            raise Unavailable(f"it knows {MAX_NODES_OF_HOST} nodes at {node.host} already")

    def load(self, key: SwarmKey, holdings: Iterable[Holding], now: float) -> BlobSwarm:
        """Add stored holders to a blob's swarm.

        A new swarm may replace the oldest one without a downloader; else `Unavailable`.
        """
        if key not in self.swarms:
            if len(self.swarms) >= MAX_SWARMS:
                idle = (each for each, swarm in self.swarms.items() if not swarm.has_downloaders)
                if (oldest := next(idle, None)) is None:
                    raise Unavailable(f"nodes ask for {MAX_SWARMS} blobs already")
                self._remove_swarm(oldest)
            self.swarms[key] = BlobSwarm(key, self._changed, now)
        swarm = self.swarms[key]
        group, _, size = key
        for each in holdings:
            record = self.record_in(group, each.node_id)
            if record is None or key in record.swarms or each.node_id in self.nodes.unreachable:
                continue
            if each.segments is None or fits(each.segments, segment_count(size)):
                swarm.hold(record, each.segments, now)
        return swarm

    def has_plan(self, request: PlanRequest) -> bool:
        """Whether the node downloads the blob already."""
        swarm = self.swarms.get(key_of(request))
        member = swarm.members.get(request.node.node_id) if swarm else None
        return member is not None and member.is_downloading

    def is_outdated(self, request: PlanRequest) -> bool:
        """Whether a long poll has been overtaken by the news that its node has the blob."""
        swarm = self.swarms.get(key_of(request))
        member = swarm.members.get(request.node.node_id) if swarm else None
        return bool(request.known_revision) and member is not None and member.segments is None

    def should_delay(self, request: PlanRequest) -> bool:
        """Whether a node's first plan should wait for `SLOW_NODE_DELAY_S`.

        Slow nodes download from the last fast one, which is known only after all have asked.
        """
        record = self.nodes.by_id.get(request.node.node_id)
        if record is None or self.has_plan(request):
            return False
        is_long = request.size >= _MIN_DELAYS * SLOW_NODE_DELAY_S * record.rate
        return is_long and self.nodes.seems_slow(record)

    def plan(self, request: PlanRequest, now: float) -> Plan:
        """Add a node to a blob's swarm. A peer that it reports unreachable leaves that at once.

        The reports of a node that has fallen behind move no peer: its own link causes timeouts.
        """
        key = key_of(request)
        swarm = self.load(key, (), now)
        record = self._register(request.node, now)
        is_believed = not swarm.is_lagging(request.node.node_id)
        wanted = key if is_believed else None
        unreachable = self._report_unreachable(record, request.unreachable, now, wanted)
        failed = frozenset((*request.stalled, *unreachable))
        unknown_seeder = self._unknown_seeder(request)
        if unknown_seeder is None:
            self._expect_named_seeder(swarm, request, unreachable, now)
            self._expect_seeder(swarm, request, unreachable)
        swarm.join(record, request, failed, now, unknown_seeder=unknown_seeder)
        for peer in filter(None, map(swarm.members.get, failed)):
            if is_believed and self.nodes.add_complaint(peer.record, record, now):
                swarm.demote(peer)
        return self._plan_of(request)

    def current_plan(self, request: PlanRequest) -> Plan:
        """A node's plan now; without stripes if it has finished or was removed."""
        if self.has_plan(request):
            return self._plan_of(request)
        return Plan(stripes=(), interval_s=self.interval_s)

    def announce(self, announcement: Announcement, now: float) -> bool:
        """Apply an announcement; whether the node should send a full one."""
        node = announcement.node
        record = self._register(node, now)
        is_new = not record.has_announced
        record.has_announced = True
        record.receive_rate = announcement.receive_rate
        self._report_unreachable(record, announcement.unreachable, now)
        for each in announcement.measured_rates:
            peer = self.record_in(node.group, each.node_id)
            if peer is not None and peer is not record:
                if record.record_rate(each.node_id, each.rate, now, is_inbound=True):
                    self._update_swarms(record)
                if peer.record_rate(node.node_id, each.rate, now, is_inbound=False):
                    self._update_swarms(peer)
        if record.swarms:
            self._drop_ended(record, announcement, now)
        for blob in announcement.blobs:
            if swarm := self.swarms.get((node.group, blob.digest, blob.size)):
                swarm.hold(record, blob.segments, now, from_registry=blob.from_registry)
        return is_new and not announcement.replaces_all

    def report_lag(self, report: LagReport) -> None:
        """Apply a parent's report, unless the child's link is busy with other blobs."""
        record = self.nodes.by_id.get(report.parent)
        child = self.nodes.by_id.get(report.child)
        if record is None or child is None:
            return
        if self._may_be_busy(child, report.link_rate):
            text = "%s: %s stays behind %s: other downloads may fill its link"
            log.debug(text, report.digest, child.info.host, record.info.host)
            return
        swarm = self.swarms.get((record.info.group, report.digest, report.size))
        if swarm is not None:
            swarm.report_lag(report.parent, report.child)

    def probe_targets(self, node_id: NodeId, now: float) -> tuple[PeerAddress, ...]:
        """The peers with which a node should measure its bandwidth."""
        record = self.nodes.by_id.get(node_id)
        return tuple(map(address_of, self.nodes.probe_targets(record, now))) if record else ()

    def expire(self, now: float) -> list[NodeId]:
        """Remove unused swarms, and nodes that missed two intervals; returns those nodes."""
        self.nodes.expire_complaints(now)
        unused_since = now - MISSED_INTERVALS * self.interval_s
        records = self.nodes.by_id.values()
        expired = list(islice((each for each in records if each.expires < now), MAX_EXPIRED))
        for record in expired:
            self._leave_swarms(record)
            self.nodes.remove(record.info)
        for key, swarm in list(self.swarms.items()):
            if swarm.used < unused_since and not swarm.has_downloaders:
                self._remove_swarm(key)
        return [record.info.node_id for record in expired]

    def record_in(self, group: str, node_id: NodeId) -> NodeRecord | None:
        """A live node of an isolation group."""
        record = self.nodes.by_id.get(node_id)
        return record if record is not None and record.info.group == group else None

    def check(self) -> None:
        """Assert that swarms, their members and the nodes agree."""
        self.nodes.check()
        for swarm in self.swarms.values():
            swarm.check()
        members = {(key, n, key[0]) for key, swarm in self.swarms.items() for n in swarm.members}
        records = self.nodes.by_id.items()
        assert members == {(key, n, each.info.group) for n, each in records for key in each.swarms}

    def _may_be_busy(self, record: NodeRecord, link_rate: int) -> bool:
        """Whether other downloads may be the reason why a node lags in one."""
        if record.receive_rate is not None:
            return record.receive_rate >= LAG_SHARE * link_rate
        members = (self.swarms[key].members[record.info.node_id] for key in record.transfers)
        return sum(each.is_downloading for each in members) > 1

    def _plan_of(self, request: PlanRequest) -> Plan:
        """The revision is a checksum of the parents, their addresses, and the lost fallbacks."""
        swarm = self.swarms[key_of(request)]
        stripes = swarm.stripes(request.node.node_id)
        parents = ",".join(repr(peers[0]) if peers else "-" for peers in stripes)
        lost = swarm.members[request.node.node_id].lost_fallbacks
        revision = f"{zlib.crc32(parents.encode(), lost):08x}"
        batch_size = swarm.batch_size(request.node.node_id)
        return Plan(
            stripes=stripes, interval_s=self.interval_s, revision=revision, batch_size=batch_size
        )

    def _register(self, node: NodeInfo, now: float) -> NodeRecord:
        """Record a call of a node. It stays in its swarms if only its rate or role has changed."""
        self.nodes.expire_complaints(now)
        expires = now + MISSED_INTERVALS * self.interval_s
        record = self.nodes.by_id.get(node.node_id)
        if record is None or record.called == -math.inf or record.info.address != node.address:
            self._replace_others_at(node)
        if record is None:
            record = NodeRecord(node, expires)
            self.nodes.add(record)
        elif (old := record.info) != node:
            if replace(old, upload_rate=node.upload_rate, seeder=node.seeder) != node:
                self._leave_swarms(record)
                record.has_announced = False
            self.nodes.remove(old)
            record.info = node
            self.nodes.add(record)
            self._update_swarms(record)
        record.expires = expires
        record.called = now
        record.is_replaced = False
        self.nodes.unreachable.discard(node.node_id)
        return record

    def _replace_others_at(self, node: NodeInfo) -> None:
        """At a node's first call from an address, other ids there leave all plans and lists.

        A host that has lost its data directory returns with a new id. Nobody would report the
        former one, because its address answers. Its record stays until it expires: nodes behind
        one NAT may share an address, and would otherwise replace each other with every call.
        """
        for record in self.nodes.others_at(node):
            self._leave_swarms(record)
            record.is_replaced = True
            record.has_announced = False
            self.nodes.unreachable.add(record.info.node_id)

    def _report_unreachable(
        self,
        reporter: NodeRecord,
        peers: Iterable[UnreachablePeer],
        now: float,
        wanted: SwarmKey | None = None,
    ) -> list[NodeId]:
        """Take peers out of new answers, unless they have called since; returns those peers.

        Their running transfers stay, except in the ``wanted`` swarm: the report may be wrong.
        """
        reported = []
        for peer in peers:
            node_id = peer.node_id
            record = self.record_in(reporter.info.group, peer.node_id)
            if record is None or record is reporter or record.called > now - peer.ago_s:
                continue
            reported.append(node_id)
            if node_id not in self.nodes.unreachable and reporter.may_complain(now):
                self.nodes.unreachable.add(node_id)
                for key in [key for key in record.swarms if key not in record.transfers]:
                    self.swarms[key].drop(node_id)
            if wanted is not None and wanted in record.swarms:
                self.swarms[wanted].drop(node_id)
        return reported

    def _unknown_seeder(self, request: PlanRequest) -> NodeId | None:
        """The seeder that the request names, if it works and has not called this tracker yet."""
        seeder = NodeId(request.seeder)
        failed = (*request.stalled, *(each.node_id for each in request.unreachable))
        if not seeder or seeder in failed or seeder in self.nodes.by_id:
            return None
        return seeder

    def _expect_named_seeder(
        self, swarm: BlobSwarm, request: PlanRequest, unreachable: Collection[NodeId], now: float
    ) -> None:
        """In a site with zones, the node that the request names is a seeder, also without a role.

        Each zone has seeders, and only some are elected.
        """
        named = self.record_in(request.node.group, NodeId(request.seeder))
        if named is None or not self.nodes.has_zones:
            return
        is_unreachable = request.seeder in unreachable or request.seeder in self.nodes.unreachable
        if is_unreachable or request.seeder == request.node.node_id:
            return
        member = swarm.members.get(named.info.node_id)
        if member is None:
            swarm.hold(named, b"", now, from_registry=True)
        elif not (member.is_seeder or member.is_downloading or member.segments is None):
            swarm.hold(named, member.segments, now, from_registry=True)

    def _expect_seeder(
        self, swarm: BlobSwarm, request: PlanRequest, unreachable: Collection[NodeId]
    ) -> None:
        """Add the seeder that the request names. If the swarm has none, the digest selects one.

        A node that has got its roots from a holder needs none.
        """
        source = swarm.members.get(NodeId(request.seeder))
        if source is not None and (source.segments is None or source.is_seeder):
            return
        seeders = [
            node_id
            for node_id in self.nodes.seeders - {request.node.node_id, *unreachable}
            if node_id not in self.nodes.unreachable and self.record_in(request.node.group, node_id)
        ]
        if not seeders:
            return
        seeder = NodeId(request.seeder)
        if seeder not in seeders:
            if swarm.has_seeder_for(request.node.node_id):
                return
            seeder = rendezvous(request.digest, seeders)[0]
        if seeder not in swarm.members:
            swarm.expect(self.nodes.by_id[seeder])

    def _drop_ended(self, record: NodeRecord, announcement: Announcement, now: float) -> None:
        """Take a node out of the swarms whose blobs it has removed, or has never begun.

        A full announcement removes the blobs that it omits, except for downloads that progress.
        """
        node = record.info
        interval_s = self.interval_s
        removed = set(announcement.removed)
        stalled_since = now - _STALLED_INTERVALS * interval_s
        omitted: Collection[SwarmKey] = ()
        if announcement.replaces_all:
            announced = {(node.group, blob.digest, blob.size) for blob in announcement.blobs}
            omitted = record.swarms.keys() - announced
        for key in list(record.swarms):
            member = self.swarms[key].members[node.node_id]
            if not member.is_downloading:
                is_ended = key in omitted
            elif key in omitted:
                is_ended = member.progressed <= now - interval_s
            else:
                is_ended = not member.segments and member.progressed <= stalled_since
            if is_ended or key[1] in removed:
                self.swarms[key].drop(node.node_id)

    def _update_swarms(self, record: NodeRecord) -> None:
        for key in list(record.swarms):
            self.swarms[key].update(record.info.node_id)

    def _leave_swarms(self, record: NodeRecord) -> None:
        for key in list(record.swarms):
            self.swarms[key].drop(record.info.node_id)

    def _remove_swarm(self, key: SwarmKey) -> None:
        for member in self.swarms.pop(key).members.values():
            del member.record.swarms[key]
