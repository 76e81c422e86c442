"""The tracker's live state: nodes, and swarms of blobs. No I/O; time is an argument.

What outlives a restart is in ``storage``. The caller writes it there before it tells the state, and
loads a swarm (`load`) before it asks for a plan of its blob.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Collection, Iterable
from itertools import islice
from operator import attrgetter

from msgspec import Raw, Struct, structs

from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import layout_of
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

STAND_BACK_S = 0.5
"""Seconds in which most of those who pull at once have asked. Less than a node without a plan waits
before it turns to the seeder."""
MAX_NODES = 1 << 17
"""Each takes about 2 KB of memory."""
MAX_NODES_OF_HOST = 256
"""Nodes at one address: without a cluster key, a host can announce nodes that do not exist."""
MAX_WAVES = 8192
"""Blobs that somebody has asked for within two intervals."""
MAX_EXPIRED = 500
"""Nodes that one call of `TrackerState.expire` removes."""
NODES_PER_S = 250
"""The announce interval is a second for so many nodes. Each keepalive may take a TLS handshake."""
_GIVEN_UP = 5
"""Intervals after which a node that has got nothing of a blob is taken to want it no more."""
_WORTH = 10
"""Times `STAND_BACK_S` that a blob takes a slow node for it to stand back."""

SwarmKey = tuple[str, Digest, int]
"""Group, blob and its bytes: groups do not see each other, nor do nodes to whom a registry, or a
liar, has told different sizes of a blob."""


class Holding(Struct, frozen=True, kw_only=True, gc=False):
    """A holding as the table gives it."""

    node_id: NodeId
    have: bytes | None
    port: int = 0
    group: str = ""
    location: int = 0
    """See `location_of`."""
    holder: Raw = Raw()
    """What nodes are told of it, a `Holder`."""


class TrackerState:
    """Nodes that miss two intervals disappear, with everything that is known of them."""

    def __init__(
        self,
        *,
        interval_s: float,
        shape: ShapeFor = shape_for,
        max_nodes: int = MAX_NODES,
        max_swarms: int = MAX_WAVES,
    ) -> None:
        self._least_interval_s = interval_s
        self._max_nodes = max_nodes
        self._max_swarms = max_swarms
        self._shape = shape
        self._nodes: dict[NodeId, NodeRecord] = {}
        self._addresses: dict[tuple[str, int], NodeId] = {}
        """Swarm listeners of the nodes."""
        self._hosts: Counter[str] = Counter()
        """Nodes by address."""
        self._gauging = BandwidthMeasurements(self._nodes)
        self._seeders: set[NodeId] = set()
        self._swarms: dict[SwarmKey, BlobSwarm] = {}
        self._waves_of: dict[NodeId, dict[SwarmKey, None]] = {}
        """In which waves a node is a source; every node has an entry."""
        self._changed: set[tuple[SwarmKey, NodeId]] = set()

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def interval_s(self) -> float:
        """Seconds within which each node should call: the more nodes, the longer."""
        return self._interval_for(len(self._nodes))

    def _interval_for(self, nodes: int) -> float:
        return min(max(self._least_interval_s, nodes / NODES_PER_S), MAX_INTERVAL_S)

    def take_changed(self) -> set[tuple[SwarmKey, NodeId]]:
        """Whose plans have changed since this was last asked, and for which blob."""
        changed, self._changed = self._changed, set()
        return changed

    def restore(self, nodes: Collection[NodeInfo], now: float) -> None:
        """Add the stored nodes, at the start. They have two intervals to call."""
        expires = now + 2 * self._interval_for(len(nodes))
        for info in sorted(nodes, key=attrgetter("node_id")):
            self._nodes[info.node_id] = NodeRecord(info, expires, told=True)
            self._waves_of[info.node_id] = {}
            self._remember(info)

    def check_space(self, node: NodeInfo) -> None:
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
        segments = len(layout_of(key[2]).segments)
        for row in rows:
            known = self._nodes.get(row.node_id)
            if row.have is not None and not fits(row.have, segments):
                continue
            if known is None or known.gone or row.node_id in self._swarms[key]:
                continue
            if known.info.group == key[0]:
                self._hold(key, known, row.have, now, port=row.port)

    def plan(self, request: PlanRequest, now: float) -> Plan:
        """Peers for a node that downloads a loaded blob, per stripe and parent first.

        Who is said to be gone leaves the wave at once, its children take its place; a call of its
        own brings it back.
        """
        known = self._register(request.node, now)
        known.called = now
        key = key_of(request)
        swarm = self._swarms[key]
        gone = self._still_gone(request.node, request.gone, now)
        for node_id in gone:
            self._nodes[node_id].gone = True
            if node_id in swarm:
                self._drop(key, node_id)
        if not swarm.has_seeder_for(request.node.node_id):
            self._expect_seeder(key, known, but=gone)
        self._waves_of[request.node.node_id][key] = None
        failed = frozenset((*request.failed, *gone))
        changed = swarm.join(known, failed, now, partial=request.partial, done=request.done)
        self._note_changes(key, changed)
        return self._plan(swarm.peers(request.node.node_id, now))

    def lets_others_in(self, request: PlanRequest) -> bool:
        """Whether a node should wait `STAND_BACK_S` before it asks for its first plan.

        Slow ones hang on the last of the others: whoever is last for a moment only would feed them
        by the uplink that those behind it wait for.
        """
        known, swarm = self._nodes.get(request.node.node_id), self._swarms.get(key_of(request))
        if known is None or swarm is None or swarm.parents_of(request.node.node_id):
            return False
        if request.size < _WORTH * STAND_BACK_S * known.rated.upload_rate:
            return False
        return self._gauging.seems_slow(known)

    def current_plan(self, request: PlanRequest, now: float) -> Plan:
        """What has become of a plan; without stripes for a node that was dropped, or is done.

        It brings nobody back: who asked may be dead since.
        """
        swarm, node_id = self._swarms.get(key_of(request)), request.node.node_id
        if swarm is None or not swarm.parents_of(node_id):
            return self._plan(())
        return self._plan(swarm.peers(node_id, now))

    def announce(self, announcement: Announcement, now: float) -> bool:
        """Take in what a node holds; whether the node should say everything that it holds."""
        known = self._register(announcement.node, now)
        strange, known.told, known.called = not known.told, True, now
        for unreachable in self._still_gone(announcement.node, announcement.gone, now):
            if known.may_complain(now):
                self._mark_gone(unreachable)
        for each in announcement.gauged:
            for one in self._gauging.take_in(known, each, now):
                for key in list(self._waves_of[one.info.node_id]):
                    self._describe(key, one, now)
        node_id, group = announcement.node.node_id, announcement.node.group
        given_up = now - _GIVEN_UP * self.interval_s
        gone = {
            key
            for key in self._waves_of[node_id]
            if key[1] in announcement.dropped or self._swarms[key].is_stalled(node_id, given_up)
        }
        if announcement.full and self._waves_of[node_id]:
            recent = now - self.interval_s
            named = {(group, held.digest, held.size) for held in announcement.held}
            gone |= {
                key
                for key in self._waves_of[node_id].keys() - named
                if not self._swarms[key].is_downloading(node_id, recent)
            }
        for key in gone:
            self._drop(key, node_id)
        for held in announcement.held:
            if (key := (group, held.digest, held.size)) in self._swarms:
                self._hold(key, known, held.have, now, fetching=held.fetching, port=held.port)
        return strange and not announcement.full

    def gauges_for(self, node_id: NodeId, now: float) -> tuple[PeerAddress, ...]:
        """Against whom a node should measure its link."""
        known = self._nodes.get(node_id)
        if known is None:
            return ()
        return tuple(map(address_of, self._gauging.partners(known, now)))

    def is_node(self, host: str, port: int) -> bool:
        """Whether a live node has its swarm listener there."""
        return (host, port) in self._addresses

    def nodes(self) -> list[NodeInfo]:
        """All live nodes."""
        return [known.info for known in self._nodes.values()]

    def is_live(self, node_id: NodeId) -> bool:
        """Whether a node is known, and nobody has found that it does not answer."""
        known = self._nodes.get(node_id)
        return known is not None and not known.gone

    def node(self, node_id: NodeId) -> NodeInfo | None:
        """A live node."""
        known = self._nodes.get(node_id)
        return known.info if known else None

    def expire(self, now: float) -> list[NodeId]:
        """Forget who missed two intervals, and waves that nobody asks for; the nodes forgotten."""
        before = now - 2 * self.interval_s
        expired = (node_id for node_id, known in self._nodes.items() if known.expires < now)
        gone = list(islice(expired, MAX_EXPIRED))
        for node_id in gone:
            self._leave(node_id)
            self._forget(self._nodes.pop(node_id).info)
            del self._waves_of[node_id]
        for key, swarm in list(self._swarms.items()):
            if swarm.used < before and not swarm.downloading:
                self._remove_swarm(key)
        return gone

    def check(self) -> None:
        """Assert that waves, their sources and the nodes agree."""
        assert self._nodes.keys() == self._waves_of.keys()
        assert self._hosts == Counter(known.info.host for known in self._nodes.values())
        assert self._seeders == {n for n, known in self._nodes.items() if known.info.seeder}
        for (host, port), node_id in self._addresses.items():
            assert (self._nodes[node_id].info.host, self._nodes[node_id].info.port) == (host, port)
        for node_id, keys in self._waves_of.items():
            assert all(node_id in self._swarms[key] for key in keys)
            assert all(key[0] == self._nodes[node_id].info.group for key in keys)
        for key, swarm in self._swarms.items():
            swarm.check()
            assert len(swarm) == sum(key in keys for keys in self._waves_of.values())

    def parents_of(self, node: NodeInfo, digest: Digest) -> tuple[NodeId | None, ...]:
        """Whom ``node`` takes each stripe of a blob from."""
        swarms = (swarm for key, swarm in self._swarms.items() if key[:2] == (node.group, digest))
        return next(
            (swarm.parents_of(node.node_id) for swarm in swarms if node.node_id in swarm), ()
        )

    def _plan(self, stripes: Iterable[Iterable[NodeInfo]]) -> Plan:
        addresses = tuple(tuple(address_of(peer) for peer in peers) for peers in stripes)
        revision = _revision(addresses) if addresses else ""
        return Plan(stripes=addresses, interval_s=self.interval_s, revision=revision)

    def _still_gone(
        self, reporter: NodeInfo, peers: Iterable[UnreachablePeer], now: float
    ) -> list[NodeId]:
        """The reported peers of the reporter's group that have not called since."""
        return [
            each.node_id
            for each in peers
            if (known := self._nodes.get(each.node_id)) is not None
            and each.node_id != reporter.node_id
            and known.info.group == reporter.group
            and known.called <= now - each.ago_s
        ]

    def _mark_gone(self, node_id: NodeId) -> None:
        """Take a node out of new answers. Its running transfers stay: the report may be wrong."""
        self._nodes[node_id].gone = True
        for key in list(self._waves_of[node_id]):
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
            self._waves_of[node_id].pop(key, None)

    def _register(self, info: NodeInfo, now: float) -> NodeRecord:
        """The node, heard of now; what it holds is not known if it has moved."""
        known = self._nodes.get(info.node_id)
        if known is None:
            known = self._nodes[info.node_id] = NodeRecord(info, now + 2 * self.interval_s)
            self._waves_of[info.node_id] = {}
            self._remember(info)
            return known
        known.expires, known.gone = now + 2 * self.interval_s, False
        if known.info == info:
            return known
        described = structs.replace(
            known.info,
            upload_rate=info.upload_rate,
            seeder=info.seeder,
            http_port=info.http_port,
        )
        if described == info:
            self._update(known, info, now)
            return known
        self._leave(info.node_id)
        self._forget(known.info)
        known.info, known.told = info, False
        self._remember(info)
        return known

    def _update(self, known: NodeRecord, info: NodeInfo, now: float) -> None:
        """The node goes on with another rate, or another role: what it holds stays."""
        self._forget(known.info)
        known.info = info
        self._remember(info)
        for key in list(self._waves_of[info.node_id]):
            self._describe(key, known, now)

    def _describe(self, key: SwarmKey, known: NodeRecord, now: float) -> None:
        self._note_changes(key, self._swarms[key].describe(known, now))
        if known.info.node_id not in self._swarms[key]:
            self._waves_of[known.info.node_id].pop(key, None)

    def _note_changes(self, key: SwarmKey, changed: Iterable[NodeId]) -> None:
        self._changed.update((key, node_id) for node_id in changed)

    def _remember(self, info: NodeInfo) -> None:
        self._gauging.add(info)
        self._hosts[info.host] += 1
        self._addresses[(info.host, info.port)] = info.node_id
        if info.seeder:
            self._seeders.add(info.node_id)

    def _forget(self, info: NodeInfo) -> None:
        self._gauging.discard(info)
        self._hosts[info.host] -= 1
        if not self._hosts[info.host]:
            del self._hosts[info.host]
        self._seeders.discard(info.node_id)
        if self._addresses.get((info.host, info.port)) == info.node_id:
            del self._addresses[(info.host, info.port)]

    def _hold(
        self,
        key: SwarmKey,
        known: NodeRecord,
        have: bytes | None,
        now: float,
        *,
        fetching: bool = False,
        port: int = 0,
    ) -> None:
        swarm = self._swarms[key]
        self._note_changes(key, swarm.hold(known, have, now, fetching=fetching, port=port))
        self._waves_of[known.info.node_id][key] = None

    def _drop(self, key: SwarmKey, node_id: NodeId) -> None:
        self._note_changes(key, self._swarms[key].drop(node_id))
        self._waves_of[node_id].pop(key, None)

    def _leave(self, node_id: NodeId) -> None:
        for key in list(self._waves_of[node_id]):
            self._drop(key, node_id)

    def _expect_seeder(self, key: SwarmKey, joiner: NodeRecord, *, but: Collection[NodeId]) -> None:
        """The seeder that the digest's rendezvous hash selects will have the blob soon."""
        group, digest, _ = key
        seeders = [
            node_id
            for node_id in self._seeders
            if (known := self._nodes[node_id]).info.group == group
            and known is not joiner
            and not known.gone
            and node_id not in but
        ]
        for node_id in ranked(digest, seeders)[:1]:
            if NodeId(node_id) not in self._swarms[key]:
                expected = self._nodes[NodeId(node_id)]
                self._note_changes(key, self._swarms[key].expect(expected))
                self._waves_of[NodeId(node_id)][key] = None


def key_of(request: PlanRequest) -> SwarmKey:
    """The wave that a node asks for a place in."""
    return request.node.group, request.digest, request.size


def _revision(stripes: Iterable[tuple[PeerAddress, ...]]) -> str:
    """Names the first of each stripe's peers, and where it is: it may have moved."""
    firsts = ",".join(
        f"{peers[0].node_id}@{peers[0].host}:{peers[0].port}/{peers[0].http_port}" if peers else "-"
        for peers in stripes
    )
    return f"{zlib.crc32(firsts.encode()):08x}"
