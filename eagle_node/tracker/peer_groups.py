"""Assigns the downloaders of a blob to peer groups, and gives each group a source."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice

from msgspec import Struct

from eagle_node.common.layout import segment_count
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import NodeInfo
from eagle_node.tracker.nodes import MedianRate, NodeRecord, ThroughputHistory, distance
from eagle_node.tracker.trees import (
    CHAIN,
    GroupCapacity,
    GroupSource,
    GroupSourceKind,
    StripedTrees,
    TreeShape,
    fan_out,
    is_slow,
    open_for_s,
    rank,
)

Order = tuple[int, bool, bool, int]
"""A group's position in the chain: generation, slow, outside the seeder's zone, number."""


class PeerGroup(Struct, eq=False):
    """Nodes of one zone and speed that started a blob at about the same time."""

    order: Order
    zone: str
    is_slow: bool
    """Its members are slow. Faster groups download from it only if they have no other source."""
    is_partial: bool
    """Its only member wants a part of the blob, so it cannot be a source."""
    trees: StripedTrees
    is_full: bool = False
    """A member has finished. New members would be too far behind."""
    upstream: PeerGroup | NodeId | None = None
    """Its source: an earlier group, or a node; None if there is none yet."""
    downstream: list[PeerGroup] = []
    """The groups that download from this one."""

    def detach(self) -> None:
        """Detach the group from its source."""
        if isinstance(self.upstream, PeerGroup):
            self.upstream.downstream.remove(self)
        self.upstream = None

    def attach(self, upstream: PeerGroup | NodeId | None) -> None:
        """Take the blob from ``upstream``."""
        self.detach()
        self.upstream = upstream
        if isinstance(upstream, PeerGroup):
            assert upstream.order < self.order, "a group that waits for a later one"
            upstream.downstream.append(self)

    def stripes_of(self, member: NodeId) -> int:
        """The number of stripes in the plan of ``member``.

        A root has as many as the upstream group: each member there has capacity for one stripe.
        """
        own = self.trees.stripes
        if isinstance(self.upstream, PeerGroup) and member in self.trees.roots():
            return max(own, self.upstream.trees.stripes)
        return own

    def parent_of(self, member: NodeId, stripe: int) -> NodeId | None:
        """The parent of ``member`` in ``stripe``."""
        parent = self.trees.parent(member, stripe % self.trees.stripes)
        if parent is not None:
            return parent
        if isinstance(self.upstream, PeerGroup):
            trees = self.upstream.trees
            return trees.spare(
                stripe % trees.stripes, self._position_among(self.upstream.downstream)
            )
        return self.upstream

    def _position_among(self, downstream: Sequence[PeerGroup]) -> int:
        """Which free position of the upstream group this one uses. Slow groups share one."""
        return sum(not later.is_slow for later in downstream[: downstream.index(self)])


class SwarmMember(Struct):
    """A node that has the blob, a part of it, or is getting it."""

    record: NodeRecord
    complete: bool = False
    have: bytes = b""
    """Verified segments, unless complete."""
    done: int = 0
    """The number of segments that it last reported."""
    joined: bool = False
    """It has asked for a plan. A seeder that has not gets the blob from the registry."""
    fetching: bool = False
    """It has announced that it downloads the blob from the registry."""
    port: int = 0
    """Its HTTP port, if it offers the blob only there; else 0."""
    downloading: bool = False
    group: PeerGroup | None = None
    """Its peer group. It stays there until all members have finished."""
    parents: tuple[NodeId | None, ...] = ()
    """The parent of each stripe; empty unless it downloads."""
    children: dict[NodeId, int] = {}
    """Downloaders that take a stripe from it, and how many stripes each."""
    failed: frozenset[NodeId] = frozenset()
    """Peers that gave it no progress."""
    progressed: float = 0.0
    """When it last had more than before."""
    throughput: ThroughputHistory | None = None
    """Its progress while it downloads."""
    required_rate: float = 0.0
    """It counts as slow until it reaches this rate in bytes/s; 0: it is not suspected."""
    slowed_down: set[NodeId] = set()
    """Its former children that were moved to a slow group because they fell behind it."""

    @property
    def info(self) -> NodeInfo:
        """The node."""
        return self.record.info

    @property
    def node_id(self) -> NodeId:
        """Of the node."""
        return self.record.info.node_id

    @property
    def seeder(self) -> bool:
        """Whether it gets the blob from the registry for the swarm."""
        return self.fetching or (self.info.seeder and not self.joined)

    @property
    def whole(self) -> bool:
        """Whether it has the whole blob, or gets it from the registry."""
        return self.complete or self.seeder

    @property
    def load(self) -> int:
        """Stripes that it uploads."""
        return sum(self.children.values())


_ZoneAndRack = tuple[str, str]
_MAX_COMPARED = 64
"""Idle holders compared by distance."""


class CompleteHolders:
    """The members of a swarm that have the whole blob, by zone and rack; seeders separately."""

    def __init__(self) -> None:
        self._idle: dict[_ZoneAndRack, dict[NodeId, NodeInfo]] = {}
        """The holders without children."""
        self._busy: dict[_ZoneAndRack, dict[NodeId, NodeInfo]] = {}
        self._at: dict[NodeId, _ZoneAndRack] = {}
        self.seeders: dict[NodeId, None] = {}
        """The members that get the blob from the registry."""

    def place(self, peer: SwarmMember) -> None:
        """Index ``peer`` again after a change."""
        self.remove(peer)
        if peer.seeder:
            self.seeders[peer.node_id] = None
        elif peer.complete:
            at = (peer.info.zone, peer.info.rack)
            index = self._busy if peer.children else self._idle
            index.setdefault(at, {})[peer.node_id] = peer.info
            self._at[peer.node_id] = at

    def remove(self, peer: SwarmMember) -> None:
        """Remove ``peer`` from the index."""
        self.seeders.pop(peer.node_id, None)
        at = self._at.pop(peer.node_id, None)
        if at is not None:
            for index in (self._idle, self._busy):
                nodes = index.get(at, {})
                nodes.pop(peer.node_id, None)
                if not nodes:
                    index.pop(at, None)

    def idle(
        self, info: NodeInfo, *, near: bool, exclude: Callable[[NodeId], bool] = lambda _: False
    ) -> NodeId | None:
        """The nearest other idle holder that ``exclude`` allows; ``near``: in the same zone."""
        nodes = self._by_rack(self._idle, info, near=near)
        found = islice((node for node in nodes if not exclude(node.node_id)), _MAX_COMPARED)
        return min(found, key=lambda node: _far(node, info), default=_NOBODY).node_id or None

    def near(self, info: NodeInfo) -> Iterator[NodeId]:
        """Idle holders, then busy ones; those of the zone first."""
        for index in (self._idle, self._busy):
            nodes = chain(
                self._by_rack(index, info, near=True), self._by_rack(index, info, near=False)
            )
            for node in sorted(islice(nodes, _MAX_COMPARED), key=lambda node: _far(node, info)):
                yield node.node_id

    def far(self, info: NodeInfo) -> Iterator[NodeId]:
        """Holders of other zones."""
        for index in (self._idle, self._busy):
            for node in self._by_rack(index, info, near=False):
                if node.zone != info.zone:
                    yield node.node_id

    def check(self, members: Mapping[NodeId, SwarmMember]) -> None:
        """Assert that exactly the complete sources are listed, each where it belongs."""
        assert self.seeders.keys() == {n for n, peer in members.items() if peer.seeder}
        idle = {node_id for nodes in self._idle.values() for node_id in nodes}
        busy = {node_id for nodes in self._busy.values() for node_id in nodes}
        assert not idle & busy
        assert idle | busy == self._at.keys()
        whole = {n for n, peer in members.items() if peer.complete and not peer.seeder}
        assert idle | busy == whole
        assert all(not members[node_id].children for node_id in idle)
        assert all(members[node_id].children for node_id in busy)

    def _by_rack(
        self, index: Mapping[_ZoneAndRack, Mapping[NodeId, NodeInfo]], info: NodeInfo, *, near: bool
    ) -> Iterator[NodeInfo]:
        """Own rack first, then the zone's others; or those of other zones."""
        own = (info.zone, info.rack)
        if near:
            places = [at for at in (own, *index) if at[0] == info.zone]
        else:
            places = [at for at in index if at[0] != info.zone]
        for at in dict.fromkeys(places):
            for node in index.get(at, {}).values():
                if node.node_id != info.node_id:
                    yield node


_NOBODY = NodeInfo(node_id=NodeId(""), host="0.0.0.0", port=1)


def _far(node: NodeInfo, info: NodeInfo) -> tuple[int, int]:
    return distance(node, info)


ShapeFor = Callable[[int, int, int], TreeShape]
"""The shape for so many nodes, bytes of the blob, and usual bytes/s of a link."""
_LEAD = 0.05
"""A node moves above another if it leads by this share of the segments, and by two at least."""
_MAX_CANDIDATES = 32
"""Sources of each kind that are compared. This bounds the cost of a plan."""


class GroupScheduler:
    """The peer groups of one swarm. It keeps each member's parents and children up to date."""

    def __init__(
        self,
        size: int,
        members: Mapping[NodeId, SwarmMember],
        holders: CompleteHolders,
        rates: MedianRate,
        shape_for: ShapeFor,
    ) -> None:
        self._size = size
        self._members = members
        self._holders = holders
        self._rates = rates
        self.changed: set[NodeId] = set()
        """Downloaders whose parents have changed."""
        self._shape_for = shape_for
        self._groups: list[PeerGroup] = []
        """In the order of the chain, except within the last generation."""
        self._generation = 0
        self._opened = float("-inf")
        """When the generation began."""
        self._numbers = 0

    def enter(self, peer: SwarmMember, now: float, *, is_slow: bool, partial: bool) -> None:
        """Add a downloader to an open group, or to a new one at the end of the chain.

        Nodes that come from another tracker are sorted by how much they have.
        """
        if now - self._opened > open_for_s(self._size, self._rates.median):
            self._generation += 1
            self._opened = now
        group = self._group_for(peer, is_slow=is_slow, partial=partial)
        self._enter(peer, group)
        behind = peer.done - max(2, int(_LEAD * segment_count(self._size)))
        touched = group.trees.advance(
            peer.node_id, lambda other: self._members[other].done <= behind
        )
        self._refresh(group, touched)

    def stop(self, peer: SwarmMember) -> None:
        """``peer`` has stopped downloading. It stays in its group: it may have children."""
        peer.downloading = False
        self._relink(peer, ())
        if peer.group is not None:
            self._prune(peer.group)

    def leave(self, peer: SwarmMember) -> None:
        """Remove ``peer`` from its group."""
        group, peer.group = peer.group, None
        if group is None:
            return
        touched = group.trees.leave(peer.node_id)
        self._refresh(group, touched)
        self._prune(group)

    def move_to_end(self, peer: SwarmMember) -> None:
        """Move ``peer`` to the end of its group. Its child takes its position."""
        if peer.group is not None and len(peer.group.trees) > 1:
            trees = peer.group.trees
            touched = trees.leave(peer.node_id) | trees.join(peer.node_id)
            self._refresh(peer.group, touched)

    def isolate(self, peer: SwarmMember) -> None:
        """Move ``peer`` to a slow group."""
        self.leave(peer)
        self._enter(peer, self._group_for(peer, is_slow=True, partial=False))

    def promote(self, peer: SwarmMember) -> None:
        """Move ``peer`` from a slow group to the end of a normal one."""
        self.leave(peer)
        self._enter(peer, self._group_for(peer, is_slow=False, partial=False))

    def reassign(self, upstream: NodeId | None) -> None:
        """Choose new sources for the groups whose source is ``upstream``, which may be None."""
        for group in [group for group in self._groups if group.upstream == upstream]:
            self._choose_upstream(group)

    def check(self) -> None:
        """Assert that groups, sources, parents and children agree."""
        for node_id, peer in self._members.items():
            assert bool(peer.parents) == peer.downloading
            assert (id(self) in peer.record.transfers) == bool(peer.parents or peer.children)
            assert not peer.downloading or peer.group is not None
            assert peer.group is None or peer.group in self._groups
            for parent in set(peer.parents) - {None}:
                assert parent is not None
                count = self._members[parent].children[node_id]
                assert count == peer.parents.count(parent) > 0
            assert all(node_id in self._members[child].parents for child in peer.children)
            if peer.downloading:
                assert peer.parents == self._parents_of(peer)
        for group in self._groups:
            group.trees.check()
            assert len(group.trees)
            assert all(self._members[member].group is group for member in group.trees)
            assert all(later.upstream is group for later in group.downstream)
            assert not isinstance(group.upstream, PeerGroup) or group in group.upstream.downstream
            assert not isinstance(group.upstream, str) or group.upstream in self._members

    def _group_for(self, peer: SwarmMember, *, is_slow: bool, partial: bool) -> PeerGroup:
        idle = None if is_slow else self._holders.idle(peer.info, near=True, exclude=self._is_slow)
        if not partial and idle is None:
            fitting = [
                group
                for group in self._current()
                if (group.zone, group.is_slow, group.is_partial) == (peer.info.zone, is_slow, False)
                and not group.is_full
            ]
            if len(fitting) >= (self._parallel_groups(peer) if is_slow else 1):
                return min(fitting, key=lambda group: len(group.trees))
        return self._open(peer.info.zone, is_slow=is_slow, is_partial=partial)

    def _is_slow(self, node_id: NodeId) -> bool:
        return is_slow(self._members[node_id].record.rated, self._rates.median)

    def _capacity(self, group: PeerGroup, other: PeerGroup) -> GroupCapacity:
        """The spare capacity of ``other`` for ``group``."""
        if not group.is_slow:
            return GroupCapacity.FAST
        slow = len(other.downstream) - (usual := _fast_downstream(other))
        if other.is_slow:
            return GroupCapacity.SLOW if not other.downstream else GroupCapacity.NONE
        children = self._fan_out(self._members[next(iter(group.trees))])
        return GroupCapacity.FAST if not usual and slow < children else GroupCapacity.NONE

    def _parallel_groups(self, peer: SwarmMember) -> int:
        """The number of parallel groups for nodes as slow as ``peer``.

        It is one if other zones need this zone's spare capacity as well.
        """
        if any(group.zone != peer.info.zone for group in self._current()):
            return 1
        return self._fan_out(peer)

    def _fan_out(self, peer: SwarmMember) -> int:
        return fan_out(peer.record.rated.upload_rate, self._rates.median)

    def _open(self, zone: str, *, is_slow: bool, is_partial: bool) -> PeerGroup:
        self._numbers += 1
        seeders = (self._members[seeder].info for seeder in self._holders.seeders)
        away = not any(seeder.zone == zone for seeder in seeders)
        group = PeerGroup(
            order=(self._generation, is_slow or is_partial, away, self._numbers),
            zone=zone,
            is_slow=is_slow,
            is_partial=is_partial,
            trees=_new_trees(CHAIN),
        )
        self._groups.append(group)
        return group

    def _current(self) -> Iterator[PeerGroup]:
        """The groups of the last generation."""
        for group in reversed(self._groups):
            if group.order[0] != self._generation:
                return
            yield group

    def _enter(self, peer: SwarmMember, group: PeerGroup) -> None:
        peer.group = group
        touched = group.trees.join(peer.node_id)
        if len(group.trees) == 1:
            self._rechain(group)
        shape = self._shape_for(len(group.trees), self._size, self._rates.median)
        if shape != TreeShape(group.trees.stripes, group.trees.arity):
            members, group.trees = list(group.trees), _new_trees(shape)
            for member in members:
                touched |= group.trees.join(member)
        self._refresh(group, touched)

    def _rechain(self, first: PeerGroup) -> None:
        """Choose new sources for ``first`` and the groups behind it, in order."""
        behind = (group for group in self._current() if group.order >= first.order)
        generation = sorted(behind, key=lambda group: group.order)
        for group in generation:
            group.detach()
            self._refresh(group, group.trees.roots())
        for group in generation:
            self._choose_upstream(group)

    def _prune(self, group: PeerGroup) -> None:
        """Remove ``group`` and its upstream groups, unless a downloader needs them."""
        candidate: PeerGroup | NodeId | None = group
        while isinstance(candidate, PeerGroup) and not self._is_needed(candidate):
            candidate = self._remove(candidate)

    def _is_needed(self, group: PeerGroup) -> bool:
        if group not in self._groups:
            return True  # removed already
        if not len(group.trees):
            return False
        return bool(group.downstream) or any(self._members[m].downloading for m in group.trees)

    def _remove(self, group: PeerGroup) -> PeerGroup | NodeId | None:
        """Remove ``group``; returns its source."""
        upstream = group.upstream
        self._groups.remove(group)
        group.detach()
        for member in group.trees:
            self._members[member].group = None
        for later in list(group.downstream):
            self._choose_upstream(later)
        if isinstance(upstream, PeerGroup):
            self._refresh(upstream, ())
        return upstream

    def _choose_upstream(self, group: PeerGroup) -> None:
        """Choose the best source for ``group``."""
        group.detach()
        best = min(self._candidates(group), key=lambda pair: rank(pair[0]), default=None)
        group.attach(best[1] if best else None)
        self._refresh(group, group.trees.roots())

    def _candidates(self, group: PeerGroup) -> Iterator[tuple[GroupSource, PeerGroup | NodeId]]:
        sample = self._members[next(iter(group.trees))].info
        for node_id in islice(self._holders.near(sample), _MAX_CANDIDATES):
            if node_id not in group.trees:
                yield self._holder(self._members[node_id], group, sample), node_id
        for node_id in self._holders.seeders:
            yield self._holder(self._members[node_id], group, sample), node_id
        earlier = (c for c in reversed(self._groups) if c.order < group.order and not c.is_partial)
        for other in islice(earlier, _MAX_CANDIDATES):
            yield (
                GroupSource(
                    kind=GroupSourceKind.GROUP,
                    near=other.zone == group.zone,
                    load=_fast_downstream(other),
                    is_slow=other.is_slow and not group.is_slow,
                    capacity=self._capacity(group, other),
                    number=other.order[3],
                ),
                other,
            )

    def _holder(self, peer: SwarmMember, group: PeerGroup, sample: NodeInfo) -> GroupSource:
        return GroupSource(
            kind=GroupSourceKind.SEEDER if peer.seeder else GroupSourceKind.COMPLETE,
            near=peer.info.zone == group.zone,
            load=peer.load,
            complaint_count=len(peer.record.complaints),
            distance=distance(peer.info, sample),
            is_slow=not group.is_slow and not peer.seeder and self._is_slow(peer.node_id),
            capacity=GroupCapacity.NONE if group.is_slow and peer.load else GroupCapacity.FAST,
        )

    def _refresh(self, group: PeerGroup, touched: Collection[NodeId]) -> None:
        """Update the parents of ``touched``, and of the roots of the downstream groups."""
        for later in group.downstream if len(group.trees) else ():
            self._refresh_members(later.trees.roots())
        self._refresh_members(touched)

    def _refresh_members(self, members: Iterable[NodeId]) -> None:
        for member in members:
            peer = self._members.get(member)
            if peer is not None and peer.downloading and peer.group is not None:
                self._relink(peer, self._parents_of(peer))

    def _parents_of(self, peer: SwarmMember) -> tuple[NodeId | None, ...]:
        assert peer.group is not None
        return tuple(
            peer.group.parent_of(peer.node_id, stripe)
            for stripe in range(peer.group.stripes_of(peer.node_id))
        )

    def _relink(self, peer: SwarmMember, parents: tuple[NodeId | None, ...]) -> None:
        if parents == peer.parents:
            return
        for parent in {parent for parent in peer.parents if parent is not None}:
            if parent in self._members:
                self._members[parent].children.pop(peer.node_id, None)
                self._place(self._members[parent])
        peer.parents = parents
        for parent in {parent for parent in parents if parent is not None}:
            self._members[parent].children[peer.node_id] = parents.count(parent)
            self._place(self._members[parent])
        self._note_transfer(peer)
        if parents:
            self.changed.add(peer.node_id)

    def _place(self, parent: SwarmMember) -> None:
        """Index a member again after its children have changed."""
        self._holders.place(parent)
        self._note_transfer(parent)

    def _note_transfer(self, peer: SwarmMember) -> None:
        if peer.parents or peer.children:
            peer.record.transfers |= {id(self)}
        else:
            peer.record.transfers -= {id(self)}


def _new_trees(shape: TreeShape) -> StripedTrees:
    return StripedTrees(stripes=shape.stripes, arity=shape.arity)


def _fast_downstream(group: PeerGroup) -> int:
    return sum(not (later.is_slow or later.is_partial) for later in group.downstream)
