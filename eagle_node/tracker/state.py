"""The tracker's nodes and swarms in memory. No I/O; time is an argument.

The caller adds the stored holders of a blob (`TrackerState.load`) before it asks for a plan.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Collection, Iterable
from itertools import islice
from operator import attrgetter

from msgspec import Raw, Struct, structs

from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import segment_count
from eagle_node.common.values import Digest, NodeId, ranked
from eagle_node.tracker.blob_swarm import BlobSwarm
from eagle_node.tracker.messages import (
    MAX_INTERVAL_S,
    Announcement,
    NodeInfo,
    PeerAddress,
    Plan,
    PlanRequest,
    UnreachablePeer,
    address_of,
    fits,
)
from eagle_node.tracker.nodes import BandwidthMeasurements, NodeRecord
from eagle_node.tracker.peer_groups import ShapeFor
from eagle_node.tracker.trees import shape_for

SLOW_NODE_DELAY_S = 0.5
"""The delay of a slow node's first plan. Most nodes of a wave ask within it. It is shorter than a
node waits before it downloads from the seeder."""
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

SwarmKey = tuple[str, Digest, int]
"""Isolation group, digest and size. Nodes that disagree on the size are in different swarms."""


class Holding(Struct, frozen=True, kw_only=True, gc=False):
    """A blob on a node, as it is stored."""

    node_id: NodeId
    have: bytes | None
    port: int = 0
    group: str = ""
    location: int = 0
    """See `location_of`."""
    holder: Raw = Raw()
    """The `Holder` as JSON, ready for an answer."""


class TrackerState:
    """Nodes that miss two intervals disappear, with everything that is known of them."""

    def __init__(
        self,
        *,
        interval_s: float,
        shape: ShapeFor = shape_for,
        max_nodes: int = MAX_NODES,
        max_swarms: int = MAX_SWARMS,
    ) -> None:
        self._min_interval_s = interval_s
        self._max_nodes = max_nodes
        self._max_swarms = max_swarms
        self._shape = shape
        self._nodes: dict[NodeId, NodeRecord] = {}
        self._addresses: dict[tuple[str, int], NodeId] = {}
        """BitTorrent listeners of the nodes."""
        self._hosts: Counter[str] = Counter()
        """Nodes by address."""
        self.unreachable: set[NodeId] = set()
        """Nodes that a peer has reported since their last call."""
        self._bandwidth = BandwidthMeasurements(self._nodes, self.unreachable)
        self._seeders: set[NodeId] = set()
        self._swarms: dict[SwarmKey, BlobSwarm] = {}
        self._swarms_of: dict[NodeId, dict[SwarmKey, None]] = {}
        """The swarms of each node."""
        self._changed: set[tuple[SwarmKey, NodeId]] = set()

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def interval_s(self) -> float:
        """Seconds within which each node should call: the more nodes, the longer."""
        return announce_interval_s(len(self._nodes), self._min_interval_s)

    def take_changed(self) -> set[tuple[SwarmKey, NodeId]]:
        """The swarms and nodes whose plans have changed since the last call."""
        changed, self._changed = self._changed, set()
        return changed

    def restore(self, nodes: Collection[NodeInfo], now: float) -> None:
        """Add the stored nodes, at the start. They have two intervals to call."""
        expires = now + 2 * announce_interval_s(len(nodes), self._min_interval_s)
        for info in sorted(nodes, key=attrgetter("node_id")):
            self._nodes[info.node_id] = NodeRecord(info, expires, has_announced=True)
            self._swarms_of[info.node_id] = {}
            self._remember(info)

    def check_limits(self, node: NodeInfo) -> None:
        """`Unavailable` if ``node`` is a new one, and one too many."""
        if node.node_id in self._nodes:
            return
        if len(self._nodes) >= self._max_nodes:
            raise Unavailable(f"it knows {self._max_nodes} nodes already")
        if self._hosts[node.host] >= MAX_NODES_OF_HOST:
            raise Unavailable(f"it knows {MAX_NODES_OF_HOST} nodes at {node.host} already")

    def is_loaded(self, key: SwarmKey) -> bool:
        """Whether a blob has a swarm."""
        return key in self._swarms

    def is_downloading(self, key: SwarmKey, node_id: NodeId) -> bool:
        """Whether a node has a plan for a blob."""
        return key in self._swarms and bool(self._swarms[key].parents_of(node_id))

    def load(self, key: SwarmKey, rows: Iterable[Holding], now: float) -> None:
        """Add stored holders to a blob's swarm; `Unavailable` if there are too many swarms."""
        if key not in self._swarms:
            if len(self._swarms) >= self._max_swarms:
                self._evict_swarm()
            self._swarms[key] = BlobSwarm(key[2], now, self._shape)
        segments = segment_count(key[2])
        for row in rows:
            record = self._nodes.get(row.node_id)
            if row.have is not None and not fits(row.have, segments):
                continue
            if (
                record is None
                or row.node_id in self.unreachable
                or row.node_id in self._swarms[key]
            ):
                continue
            if record.info.group == key[0]:
                self._hold(key, record, row.have, now, port=row.port)

    def plan(self, request: PlanRequest, now: float) -> Plan:
        """The plan of a node for a loaded blob.

        A peer that it reports unreachable leaves the swarm at once.
        """
        record = self._register(request.node, now)
        record.called = now
        key = key_of(request)
        swarm = self._swarms[key]
        gone = self._still_gone(request.node, request.unreachable, now)
        for node_id in gone:
            self._report_gone(record, node_id, now)
            if node_id in swarm:
                self._drop(key, node_id)
        if not swarm.has_seeder_for(request.node.node_id):
            self._expect_seeder(key, record, request.seeder, exclude=gone)
        self._swarms_of[request.node.node_id][key] = None
        failed = frozenset((*request.stalled, *gone))
        changed = swarm.join(
            record, failed, now, partial=request.ranges_only, done=request.segments_done
        )
        self._note_changes(key, changed)
        return self._plan(swarm, request.node.node_id, now)

    def should_delay(self, request: PlanRequest) -> bool:
        """Whether a node's first plan should wait for `SLOW_NODE_DELAY_S`.

        Slow nodes download from the last fast one, which is known only after all have asked.
        """
        record, swarm = self._nodes.get(request.node.node_id), self._swarms.get(key_of(request))
        if record is None or swarm is None or swarm.parents_of(request.node.node_id):
            return False
        if request.size < _MIN_DELAYS * SLOW_NODE_DELAY_S * record.rated.upload_rate:
            return False
        return self._bandwidth.seems_slow(record)

    def current_plan(self, request: PlanRequest, now: float) -> Plan:
        """A node's plan now; without stripes if it has finished or was removed."""
        swarm, node_id = self._swarms.get(key_of(request)), request.node.node_id
        if swarm is None or not swarm.parents_of(node_id):
            return Plan(stripes=(), interval_s=self.interval_s)
        return self._plan(swarm, node_id, now)

    def announce(self, announcement: Announcement, now: float) -> bool:
        """Apply an announcement; whether the node should send a full one."""
        record = self._register(announcement.node, now)
        is_new, record.has_announced, record.called = not record.has_announced, True, now
        for unreachable in self._still_gone(announcement.node, announcement.unreachable, now):
            self._report_gone(record, unreachable, now)
        for each in announcement.measured_rates:
            for one in self._bandwidth.add_result(record, each, now):
                for key in list(self._swarms_of[one.info.node_id]):
                    self._describe(key, one, now)
        node_id, group = announcement.node.node_id, announcement.node.group
        dropped = set(announcement.removed)
        stalled_since = now - _STALLED_INTERVALS * self.interval_s
        gone = {
            key
            for key in self._swarms_of[node_id]
            if key[1] in dropped or self._swarms[key].is_stalled(node_id, stalled_since)
        }
        if announcement.replaces_all and self._swarms_of[node_id]:
            recent = now - self.interval_s
            named = {(group, held.digest, held.size) for held in announcement.blobs}
            gone |= {
                key
                for key in self._swarms_of[node_id].keys() - named
                if not self._swarms[key].is_downloading(node_id, recent)
            }
        for key in gone:
            self._drop(key, node_id)
        for held in announcement.blobs:
            if (key := (group, held.digest, held.size)) in self._swarms:
                self._hold(
                    key, record, held.segments, now, fetching=held.from_registry, port=held.port
                )
        return is_new and not announcement.replaces_all

    def probe_targets(self, node_id: NodeId, now: float) -> tuple[PeerAddress, ...]:
        """The peers with which a node should measure its bandwidth."""
        record = self._nodes.get(node_id)
        if record is None:
            return ()
        return tuple(map(address_of, self._bandwidth.targets(record, now)))

    def is_node(self, host: str, port: int) -> bool:
        """Whether a live node has its BitTorrent listener there."""
        return (host, port) in self._addresses

    def nodes(self) -> list[NodeInfo]:
        """All live nodes."""
        return [record.info for record in self._nodes.values()]

    def node(self, node_id: NodeId) -> NodeInfo | None:
        """A live node."""
        record = self._nodes.get(node_id)
        return record.info if record else None

    def expire(self, now: float) -> list[NodeId]:
        """Remove unused swarms, and nodes that missed two intervals; returns those nodes."""
        before = now - 2 * self.interval_s
        expired = (node_id for node_id, record in self._nodes.items() if record.expires < now)
        gone = list(islice(expired, MAX_EXPIRED))
        for node_id in gone:
            self._leave(node_id)
            self._forget(self._nodes.pop(node_id).info)
            del self._swarms_of[node_id]
            self.unreachable.discard(node_id)
        for key, swarm in list(self._swarms.items()):
            if swarm.used < before and not swarm.downloading:
                self._remove_swarm(key)
        return gone

    def check(self) -> None:
        """Assert that swarms, their members and the nodes agree."""
        assert self._nodes.keys() == self._swarms_of.keys()
        assert self._hosts == Counter(record.info.host for record in self._nodes.values())
        assert self._seeders == {n for n, record in self._nodes.items() if record.info.seeder}
        for (host, port), node_id in self._addresses.items():
            assert (self._nodes[node_id].info.host, self._nodes[node_id].info.port) == (host, port)
        for node_id, keys in self._swarms_of.items():
            assert all(node_id in self._swarms[key] for key in keys)
            assert all(key[0] == self._nodes[node_id].info.group for key in keys)
        for key, swarm in self._swarms.items():
            swarm.check()
            assert len(swarm) == sum(key in keys for keys in self._swarms_of.values())

    def parents_of(self, node: NodeInfo, digest: Digest) -> tuple[NodeId | None, ...]:
        """The parent of ``node`` for each stripe of a blob."""
        swarms = (swarm for key, swarm in self._swarms.items() if key[:2] == (node.group, digest))
        return next(
            (swarm.parents_of(node.node_id) for swarm in swarms if node.node_id in swarm), ()
        )

    def _plan(self, swarm: BlobSwarm, node_id: NodeId, now: float) -> Plan:
        stripes = tuple(tuple(map(swarm.address_of, peers)) for peers in swarm.peers(node_id, now))
        return Plan(stripes=stripes, interval_s=self.interval_s, revision=_revision(stripes))

    def _still_gone(
        self, reporter: NodeInfo, peers: Iterable[UnreachablePeer], now: float
    ) -> list[NodeId]:
        """The reported peers of the reporter's group that have not called since."""
        return [
            each.node_id
            for each in peers
            if (record := self._nodes.get(each.node_id)) is not None
            and each.node_id != reporter.node_id
            and record.info.group == reporter.group
            and record.called <= now - each.ago_s
        ]

    def _report_gone(self, reporter: NodeRecord, node_id: NodeId, now: float) -> None:
        """Take a node out of new answers. Its running transfers stay: the report may be wrong."""
        if node_id in self.unreachable or not reporter.may_complain(now):
            return
        self.unreachable.add(node_id)
        for key in list(self._swarms_of[node_id]):
            if self._swarms[key].is_idle(node_id):
                self._drop(key, node_id)

    def _evict_swarm(self) -> None:
        """Remove the oldest swarm without a downloader."""
        idle = next((key for key, swarm in self._swarms.items() if not swarm.downloading), None)
        if idle is None:
            raise Unavailable(f"nodes ask for {self._max_swarms} blobs already")
        self._remove_swarm(idle)

    def _remove_swarm(self, key: SwarmKey) -> None:
        for node_id in self._swarms.pop(key):
            self._swarms_of[node_id].pop(key, None)

    def _register(self, info: NodeInfo, now: float) -> NodeRecord:
        """Record a call of a node. If it has moved, it leaves its swarms."""
        record = self._nodes.get(info.node_id)
        if record is None:
            record = self._nodes[info.node_id] = NodeRecord(info, now + 2 * self.interval_s)
            self._swarms_of[info.node_id] = {}
            self._remember(info)
            return record
        record.expires = now + 2 * self.interval_s
        self.unreachable.discard(info.node_id)
        if record.info == info:
            return record
        described = structs.replace(
            record.info,
            upload_rate=info.upload_rate,
            seeder=info.seeder,
            http_port=info.http_port,
        )
        if described == info:
            self._update(record, info, now)
            return record
        self._leave(info.node_id)
        self._forget(record.info)
        record.info, record.has_announced = info, False
        self._remember(info)
        return record

    def _update(self, record: NodeRecord, info: NodeInfo, now: float) -> None:
        """Change a node's rate or role. It stays in its swarms."""
        self._forget(record.info)
        record.info = info
        self._remember(info)
        for key in list(self._swarms_of[info.node_id]):
            self._describe(key, record, now)

    def _describe(self, key: SwarmKey, record: NodeRecord, now: float) -> None:
        self._note_changes(key, self._swarms[key].describe(record, now))
        if record.info.node_id not in self._swarms[key]:
            self._swarms_of[record.info.node_id].pop(key, None)

    def _note_changes(self, key: SwarmKey, changed: Iterable[NodeId]) -> None:
        self._changed.update((key, node_id) for node_id in changed)

    def _remember(self, info: NodeInfo) -> None:
        self._bandwidth.add(info)
        self._hosts[info.host] += 1
        self._addresses[(info.host, info.port)] = info.node_id
        if info.seeder:
            self._seeders.add(info.node_id)

    def _forget(self, info: NodeInfo) -> None:
        self._bandwidth.discard(info)
        self._hosts[info.host] -= 1
        if not self._hosts[info.host]:
            del self._hosts[info.host]
        self._seeders.discard(info.node_id)
        if self._addresses.get((info.host, info.port)) == info.node_id:
            del self._addresses[(info.host, info.port)]

    def _hold(
        self,
        key: SwarmKey,
        record: NodeRecord,
        have: bytes | None,
        now: float,
        *,
        fetching: bool = False,
        port: int = 0,
    ) -> None:
        swarm = self._swarms[key]
        self._note_changes(key, swarm.hold(record, have, now, fetching=fetching, port=port))
        self._swarms_of[record.info.node_id][key] = None

    def _drop(self, key: SwarmKey, node_id: NodeId) -> None:
        self._note_changes(key, self._swarms[key].drop(node_id))
        self._swarms_of[node_id].pop(key, None)

    def _leave(self, node_id: NodeId) -> None:
        for key in list(self._swarms_of[node_id]):
            self._drop(key, node_id)

    def _expect_seeder(
        self, key: SwarmKey, joiner: NodeRecord, named: str, *, exclude: Collection[NodeId]
    ) -> None:
        """Add the seeder that the joiner has named, else one that the digest selects."""
        group, digest, _ = key
        seeders = [
            node_id
            for node_id in self._seeders
            if (record := self._nodes[node_id]).info.group == group
            and record is not joiner
            and node_id not in self.unreachable
            and node_id not in exclude
        ]
        for node_id in [named] if named in seeders else ranked(digest, seeders)[:1]:
            if NodeId(node_id) not in self._swarms[key]:
                expected = self._nodes[NodeId(node_id)]
                self._note_changes(key, self._swarms[key].expect(expected))
                self._swarms_of[NodeId(node_id)][key] = None


def announce_interval_s(nodes: int, minimum_s: float) -> float:
    """The interval for a site of ``nodes``: 15 s at 1,900 nodes, 1,650 s at 100,000.

    Above 15 s each keepalive opens a connection, and a TLS handshake takes 4 ms with OpenSSL 3.0.
    """
    return min(max(minimum_s, (nodes - _SMALL_SITE) / _NODES_PER_S), MAX_INTERVAL_S)


def key_of(request: PlanRequest) -> SwarmKey:
    """The swarm that a request is for."""
    return request.node.group, request.digest, request.size


def _revision(stripes: Iterable[tuple[PeerAddress, ...]]) -> str:
    """A checksum of the parents and their addresses."""
    firsts = ",".join(repr(peers[0]) if peers else "-" for peers in stripes)
    return f"{zlib.crc32(firsts.encode()):08x}"
