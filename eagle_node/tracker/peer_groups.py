"""Assigns the downloaders of a blob to peer groups, and gives each group a source."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, islice, product, takewhile
from operator import attrgetter

from msgspec import Struct

from eagle_node.common.layout import segment_count
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import NodeInfo
from eagle_node.tracker.nodes import NodeRecord, SwarmKey, ThroughputHistory, distance, is_slow
from eagle_node.tracker.trees import CHAIN, StripedTrees, shape_for

DEFAULT_RATE = 12_500_000
"""Bytes/s that are assumed while no rate is known: 100 Mbit/s."""
_OPEN_SHARE = 0.05
"""A peer group takes new members for this share of the download time ..."""
_MIN_OPEN_S, _MAX_OPEN_S = 1.2, 2.0
"""... within these seconds. One large group is faster than a chain of small ones."""
_UPLINK_SHARE = 0.75
"""The share of an uplink that slow children may use. A full one slows the node's own download."""
_MAX_FAN_OUT = 4
"""With more slow children, connections cost more than depth does."""
_LEAD = 0.05
"""A node moves above another if it leads by this share of the segments, and by two at least."""
_MAX_CANDIDATES = 32
"""Sources of each kind that are compared. This bounds the cost of a plan."""
_MAX_COMPARED = 64
"""Holders that are sorted by distance."""


def open_for_s(size: int, median_rate: int) -> float:
    """Seconds for which a peer group takes new members, for a blob of ``size`` bytes."""
    return min(_MAX_OPEN_S, max(_MIN_OPEN_S, _OPEN_SHARE * size / median_rate))


def fan_out(rate: int, median_rate: int) -> int:
    """How many children of ``rate`` (0: unknown) a node of the median rate can serve at once."""
    return min(_MAX_FAN_OUT, max(1, int(_UPLINK_SHARE * median_rate / rate))) if rate else 1


class SourceKind(enum.IntEnum):
    """Kinds of sources, best first."""

    HOLDER = 0
    GROUP = 1
    SEEDER = 2


class SpareCapacity(enum.IntEnum):
    """The spare upload capacity of a source for slow nodes, best first."""

    FAST = 0
    """It can serve one more at full rate."""
    SLOW = 1
    """It is slow itself, and serves no other group yet."""
    NONE = 2
    """They would take bandwidth from other nodes."""


class SourceRank(Struct, order=True, kw_only=True, gc=False):
    """A possible source of a peer group. The first field that differs decides; less is better."""

    complaints: int = 0
    is_remote: bool
    """It is in another zone."""
    is_slower: bool
    """It is slow, and the group is not."""
    capacity: SpareCapacity
    has_lagged: bool = False
    """The group's first member has fallen behind it. Either of them may be the slow one."""
    is_busy: bool
    kind: SourceKind
    load: int
    """Groups or stripes that it serves already."""
    distance: tuple[int, int] = (0, 0)


class PeerGroup(Struct, eq=False, kw_only=True):
    """Nodes of one zone and speed that started a blob at about the same time."""

    order: tuple[int, bool, bool, int]
    """Its position in the chain: generation, slow, outside the seeder's zone, number."""
    zone: str
    is_slow: bool
    """Its members are slow. Faster groups download from it only if they have no other source."""
    trees: StripedTrees
    is_closed: bool = False
    """A member has finished. New members would be too far behind."""
    upstream: PeerGroup | NodeId | None = None
    """Its source: an earlier group, or a node; None if there is none yet."""
    downstream: list[PeerGroup] = []
    """The groups that download from this one."""

    def set_upstream(self, upstream: PeerGroup | NodeId | None) -> None:
        """Change the group's source, and update `downstream` of the old and the new one.

        An upstream group must be earlier in `order`, so that no circle forms.
        """
        if isinstance(self.upstream, PeerGroup):
            self.upstream.downstream.remove(self)
        self.upstream = upstream
        if isinstance(upstream, PeerGroup):
            assert upstream.order < self.order, "a group that waits for a later one"
            upstream.downstream.append(self)

    def parents_of(self, member: NodeId) -> tuple[NodeId | None, ...]:
        """The parent of ``member`` in each stripe.

        A root has as many stripes as the upstream group: each member there has capacity for one.
        """
        trees = self.trees
        upstream = self.upstream
        stripes = range(trees.shape.stripes)
        if not isinstance(upstream, PeerGroup):
            return tuple(trees.parent(member, each) or upstream for each in stripes)
        if member not in trees.roots():
            return tuple(trees.parent(member, each) for each in stripes)
        # Slow groups share one free position of the upstream group.
        before = upstream.downstream[: upstream.downstream.index(self)]
        index = sum(not group.is_slow for group in before)
        stripes = range(max(len(stripes), upstream.trees.shape.stripes))
        return tuple(trees.parent(member, s) or upstream.trees.spare(s, index) for s in stripes)


class SwarmMember(Struct):
    """A node that has the blob, a part of it, or is getting it."""

    node_id: NodeId
    record: NodeRecord
    segments: bytes | None = b""
    """None: the verified blob; else the bitmap that it last announced, if any."""
    segments_done: int = 0
    from_registry: bool = False
    """It has announced that it downloads the blob from the registry."""
    has_joined: bool = False
    """It has asked for a plan. A seeder that has not gets the blob from the registry."""
    is_downloading: bool = False
    group: PeerGroup | None = None
    """Its peer group. It stays there until all members have finished."""
    parents: tuple[NodeId | None, ...] = ()
    """The parent of each stripe; empty unless it downloads."""
    children: dict[NodeId, int] = {}
    """Downloaders that take a stripe from it, and how many stripes each."""
    fallback_of: set[NodeId] = set()
    """Downloaders whose plans have listed it."""
    lost_fallbacks: int = 0
    """How many peers in its own plans have lost the blob, or joined again."""
    failed: frozenset[NodeId] = frozenset()
    """The peers that it has reported as stalled or unreachable."""
    unknown_seeder: NodeId | None = None
    """The seeder of its latest request, if the tracker had not heard of that node."""
    progressed: float = 0.0
    """When its segments last changed."""
    counted_rate: int = 0
    """Its part in the median rate."""
    throughput: ThroughputHistory | None = None
    """Its progress while it downloads, since it last fell behind."""
    lagged_behind: tuple[NodeId, ...] = ()
    """The parent of each report that it falls behind."""
    lagging_children: frozenset[NodeId] = frozenset()
    """The children that it has reported."""

    @property
    def is_seeder(self) -> bool:
        """Whether it gets the blob from the registry for the swarm."""
        return self.from_registry or (self.record.info.seeder and not self.has_joined)

    @property
    def load(self) -> int:
        """Stripes that it uploads."""
        return sum(self.children.values())


_ByRack = dict[tuple[str, str], dict[NodeId, SwarmMember]]


class CompleteHolders:
    """The members of a swarm that have the whole blob, by zone and rack; seeders separately."""

    def __init__(self) -> None:
        self._idle: _ByRack = {}
        """The holders without children."""
        self._busy: _ByRack = {}
        self.seeders: dict[NodeId, SwarmMember] = {}

    def place(self, member: SwarmMember) -> None:
        """Index a member again after a change."""
        self.remove(member)
        if member.is_seeder:
            self.seeders[member.node_id] = member
        elif member.segments is None:
            index = self._busy if member.children else self._idle
            node = member.record.info
            index.setdefault((node.zone, node.rack), {})[member.node_id] = member

    def remove(self, member: SwarmMember) -> None:
        """Take a member out of all indexes; nothing happens if it is in none."""
        self.seeders.pop(member.node_id, None)
        rack = member.record.info.zone, member.record.info.rack
        for index in (self._idle, self._busy):
            if member.node_id in index.get(rack, ()):
                del index[rack][member.node_id]
                if not index[rack]:
                    del index[rack]

    def idle_in_zone(self, node: NodeInfo) -> Iterator[SwarmMember]:
        """The other idle holders of a node's zone."""
        return _in_zone(self._idle, node)

    def near(self, node: NodeInfo) -> Iterator[SwarmMember]:
        """The other holders: those of the node's zone first, then idle ones, then the nearest."""
        for select, index in product((_in_zone, _in_other_zones), (self._idle, self._busy)):
            some = islice(select(index, node), _MAX_COMPARED)
            yield from sorted(some, key=lambda holder: distance(holder.record.info, node))

    def far(self, node: NodeInfo) -> Iterator[SwarmMember]:
        """The holders of other zones, idle ones first."""
        return chain(_in_other_zones(self._idle, node), _in_other_zones(self._busy, node))

    def check(self, members: Mapping[NodeId, SwarmMember]) -> None:
        """Assert that exactly the complete members and the seeders are listed."""
        assert self.seeders.keys() == {n for n, member in members.items() if member.is_seeder}
        holders = [m for m in members.values() if m.segments is None and not m.is_seeder]
        for index, is_busy in ((self._idle, False), (self._busy, True)):
            listed = sorted(node_id for rack in index.values() for node_id in rack)
            assert listed == sorted(m.node_id for m in holders if bool(m.children) is is_busy)


def _in_zone(index: _ByRack, node: NodeInfo) -> Iterator[SwarmMember]:
    """The node's own rack comes first."""
    for rack in dict.fromkeys([(node.zone, node.rack), *(r for r in index if r[0] == node.zone)]):
        yield from (each for each in index.get(rack, {}).values() if each.node_id != node.node_id)


def _in_other_zones(index: _ByRack, node: NodeInfo) -> Iterator[SwarmMember]:
    for (zone, _), holders in index.items():
        if zone != node.zone:
            yield from holders.values()


class GroupScheduler:
    """The peer groups of one swarm. It keeps each member's parents and children up to date.

    It adds the downloaders whose parents change to ``changed``.
    """

    def __init__(self, key: SwarmKey, changed: set[tuple[SwarmKey, NodeId]]) -> None:
        self._key = key
        self._size = key[2]
        self._changed = changed
        self.members: dict[NodeId, SwarmMember] = {}
        self.holders = CompleteHolders()
        self.median_rate = DEFAULT_RATE
        self._groups: list[PeerGroup] = []
        """In the order of the chain, except within the last generation."""
        self._generation = 0
        self._generation_began = -math.inf
        self._last_number = 0

    def enter(self, member: SwarmMember, now: float, *, is_slow: bool) -> None:
        """Add a downloader to an open group, or to a new one at the end of the chain.

        Nodes that come from another tracker are sorted by how much they have.
        """
        if now - self._generation_began > open_for_s(self._size, self.median_rate):
            self._generation += 1
            self._generation_began = now
        self._join_group(member, is_slow=is_slow)
        behind = member.segments_done - max(2, int(_LEAD * segment_count(self._size)))
        self.advance(member, lambda other: other.segments_done <= behind)

    def advance(self, member: SwarmMember, is_ahead_of: Callable[[SwarmMember], bool]) -> None:
        """Move a member above the ancestors in its group that it is ahead of."""
        group = member.group
        assert group is not None
        moved = group.trees.advance(member.node_id, lambda other: is_ahead_of(self.members[other]))
        self._refresh(group, moved)

    def stop(self, member: SwarmMember) -> None:
        """A member has stopped downloading. It stays in its group: it may have children."""
        member.is_downloading = False
        self._set_parents(member, ())
        self._prune(member.group)

    def leave(self, member: SwarmMember) -> None:
        """Remove a member from its group."""
        group = member.group
        member.group = None
        if group is not None:
            self._refresh(group, group.trees.leave(member.node_id))
            self._prune(group)

    def move(self, member: SwarmMember, *, is_slow: bool) -> None:
        """Move a member to the end of a slow group, or of a regular one."""
        self.leave(member)
        self._join_group(member, is_slow=is_slow)

    def move_to_end(self, node_id: NodeId, group: PeerGroup) -> None:
        """Move a member to the end of its group. Its child takes its position."""
        if len(group.trees) > 1:
            self._refresh(group, group.trees.leave(node_id) | group.trees.join(node_id))

    def reassign(self, upstream: NodeId | None) -> None:
        """Choose new sources for the groups whose source is ``upstream``, which may be None."""
        for group in [group for group in self._groups if group.upstream == upstream]:
            self._choose_upstream(group)

    def return_to_zone(self, member: SwarmMember, seeder: SwarmMember) -> None:
        """Replace a group's source in another zone, if its root has a ``seeder`` in its own.

        A group gets such a source between the death of one seeder and the answer of the next.
        """
        group = member.group
        if group is None or group.upstream is None or member.node_id not in group.trees.roots():
            return
        former = group.upstream
        if isinstance(former, PeerGroup):
            zone = former.zone
        else:
            zone = self.members[former].record.info.zone
        if zone != group.zone == seeder.record.info.zone and not seeder.record.complaints:
            self._choose_upstream(group)
            if isinstance(former, PeerGroup):
                self._refresh(former, ())  # its other groups move up to the free position

    def may_use_zone(self, member: SwarmMember, zone: str) -> bool:
        """Whether ``member`` may get a source in ``zone``.

        Its unknown seeder may be nearer. A node without a parent downloads from its seeder.
        """
        is_known = member.unknown_seeder is None or member.unknown_seeder in self.members
        return is_known or zone == member.record.info.zone

    def is_slow(self, member: SwarmMember) -> bool:
        """Whether a member's rate is well below the median."""
        return is_slow(member.record.rate, self.median_rate)

    def check(self) -> None:
        """Assert that groups, sources, parents and children agree."""
        self.holders.check(self.members)
        for node_id, member in self.members.items():
            group = member.group
            parents = member.parents
            assert group is None or group in self._groups
            assert parents == (group.parents_of(node_id) if group and member.is_downloading else ())
            assert bool(parents) == member.is_downloading
            assert (self._key in member.record.transfers) == bool(parents or member.children)
            assert all(self.members[p].children[node_id] == parents.count(p) for p in parents if p)
            assert all(node_id in self.members[child].parents for child in member.children)
        for group in self._groups:
            group.trees.check()
            assert group.trees
            assert all(self.members[member].group is group for member in group.trees)
            assert all(later.upstream is group for later in group.downstream)
            assert not isinstance(group.upstream, PeerGroup) or group in group.upstream.downstream
            assert not isinstance(group.upstream, str) or group.upstream in self.members

    def _join_group(self, member: SwarmMember, *, is_slow: bool) -> None:
        node = member.record.info
        group = self._open_group(member, is_slow=is_slow)
        if group is None:
            self._last_number += 1
            seeder_zones = {each.record.info.zone for each in self.holders.seeders.values()}
            is_remote = node.zone not in seeder_zones
            group = PeerGroup(
                order=(self._generation, is_slow, is_remote, self._last_number),
                zone=node.zone,
                is_slow=is_slow,
                trees=StripedTrees(CHAIN),
            )
            self._groups.append(group)
        member.group = group
        moved = group.trees.join(member.node_id)
        if len(group.trees) == 1:
            self._rechain(group, node)
        shape = shape_for(len(group.trees), self._size, self.median_rate)
        if shape != group.trees.shape:
            members = list(group.trees)
            group.trees = StripedTrees(shape)
            for each in members:
                moved |= group.trees.join(each)
        self._refresh(group, moved)

    def _open_group(self, member: SwarmMember, *, is_slow: bool) -> PeerGroup | None:
        """The smallest group that a member fits into; None if a new one is better.

        A fast node starts a group at an idle holder. Slow nodes form parallel groups, unless other
        zones need this zone's spare capacity as well.
        """
        node = member.record.info
        if not is_slow and self._has_idle_holder(node):
            return None
        current = list(self._last_generation())
        fitting = [
            group
            for group in current
            if (group.zone, group.is_slow) == (node.zone, is_slow) and not group.is_closed
        ]
        is_parallel = is_slow and all(group.zone == node.zone for group in current)
        if len(fitting) < (fan_out(member.record.rate, self.median_rate) if is_parallel else 1):
            return None
        return min(fitting, key=lambda group: len(group.trees))

    def _last_generation(self) -> Iterator[PeerGroup]:
        return takewhile(lambda group: group.order[0] == self._generation, reversed(self._groups))

    def _rechain(self, first: PeerGroup, node: NodeInfo) -> None:
        """Choose new sources for ``first``, the new group of ``node``, and those behind it."""
        behind = [group for group in self._last_generation() if group.order >= first.order]
        if self._has_idle_holder(node):  # ``first`` needs no other group's holder
            behind = [group for group in behind if not self._has_good_holder(group)]
        behind.sort(key=attrgetter("order"))
        for group in behind:
            group.set_upstream(None)
            self._refresh(group, group.trees.roots())
        for group in behind:
            self._choose_upstream(group)

    def _has_idle_holder(self, node: NodeInfo) -> bool:
        """Whether a fast holder in a node's zone has no children."""
        return not all(map(self.is_slow, self.holders.idle_in_zone(node)))

    def _has_good_holder(self, group: PeerGroup) -> bool:
        """Whether a group's source is a fast holder of its zone. No new group is better."""
        if not isinstance(group.upstream, str):
            return False
        holder = self.members[group.upstream]
        is_good = not (holder.is_seeder or holder.record.complaints or self.is_slow(holder))
        return is_good and holder.record.info.zone == group.zone

    def _prune(self, group: PeerGroup | NodeId | None) -> None:
        """Remove ``group`` and its upstream groups, unless a downloader needs them."""
        while isinstance(group, PeerGroup) and group in self._groups:
            members = (self.members[each] for each in group.trees)
            if group.trees and (group.downstream or any(m.is_downloading for m in members)):
                return
            upstream = group.upstream
            self._groups.remove(group)
            group.set_upstream(None)
            for each in group.trees:
                self.members[each].group = None
            for later in list(group.downstream):
                self._choose_upstream(later)
            if isinstance(upstream, PeerGroup):
                self._refresh(upstream, ())
            group = upstream

    def _choose_upstream(self, group: PeerGroup) -> None:
        """Choose the best source for ``group``. Of equal groups, the latest one is taken."""
        group.set_upstream(None)
        root = self.members[next(iter(group.trees))]
        first = root.record
        near = islice(self.holders.near(first.info), _MAX_CANDIDATES)
        holders = [each for each in near if each.node_id not in group.trees]
        ranks: dict[PeerGroup | NodeId, SourceRank] = {}
        for holder in (*holders, *self.holders.seeders.values()):
            if self.may_use_zone(root, holder.record.info.zone):
                ranks[holder.node_id] = self._rank_holder(holder, group, root)
        for other in self._earlier_groups(group):
            if self.may_use_zone(root, other.zone):
                ranks[other] = self._rank_group(other, group, first)
        group.set_upstream(min(ranks, key=ranks.__getitem__, default=None))
        self._refresh(group, group.trees.roots())

    def _earlier_groups(self, group: PeerGroup) -> list[PeerGroup]:
        """The latest groups before ``group``, and the next one of its zone."""
        earlier = (each for each in reversed(self._groups) if each.order < group.order)
        latest = list(islice(earlier, _MAX_CANDIDATES))
        in_zone = (each for each in earlier if each.zone == group.zone)
        return [*latest, *islice(in_zone, 1)]

    def _rank_holder(self, holder: SwarmMember, group: PeerGroup, root: SwarmMember) -> SourceRank:
        load = holder.load
        is_slow = bool(holder.lagged_behind) if holder.is_seeder else self.is_slow(holder)
        return SourceRank(
            complaints=len(holder.record.complaints),
            is_slower=not group.is_slow and is_slow,
            is_remote=holder.record.info.zone != group.zone,
            capacity=SpareCapacity.NONE if group.is_slow and load else SpareCapacity.FAST,
            has_lagged=holder.node_id in root.lagged_behind,
            is_busy=load > 0,
            kind=SourceKind.SEEDER if holder.is_seeder else SourceKind.HOLDER,
            load=load,
            distance=distance(holder.record.info, root.record.info),
        )

    def _rank_group(self, other: PeerGroup, group: PeerGroup, first: NodeRecord) -> SourceRank:
        load = sum(not each.is_slow for each in other.downstream)
        capacity = SpareCapacity.FAST
        if group.is_slow and other.is_slow:
            capacity = SpareCapacity.NONE if other.downstream else SpareCapacity.SLOW
        elif group.is_slow and (
            load or len(other.downstream) >= fan_out(first.rate, self.median_rate)
        ):
            capacity = SpareCapacity.NONE
        return SourceRank(
            is_slower=other.is_slow and not group.is_slow,
            is_remote=other.zone != group.zone,
            capacity=capacity,
            is_busy=load > 0,
            kind=SourceKind.GROUP,
            load=load,
        )

    def _refresh(self, group: PeerGroup, moved: Iterable[NodeId]) -> None:
        """Update the parents of the roots of the downstream groups, and of ``moved``."""
        roots = [later.trees.roots() for later in group.downstream] if group.trees else []
        for node_id in chain(*roots, moved):
            member = self.members[node_id]
            if member.is_downloading and member.group is not None:
                self._set_parents(member, member.group.parents_of(node_id))

    def _set_parents(self, member: SwarmMember, parents: tuple[NodeId | None, ...]) -> None:
        if parents == member.parents:
            return
        before = member.parents
        member.parents = parents
        for node_id in filter(None, (*before, *parents)):
            if (parent := self.members.get(node_id)) is not None:
                parent.children.pop(member.node_id, None)
                if node_id in parents:
                    parent.children[member.node_id] = parents.count(node_id)
                self.holders.place(parent)
                self._note_transfer(parent)
        self._note_transfer(member)
        if parents:
            self._changed.add((self._key, member.node_id))

    def _note_transfer(self, member: SwarmMember) -> None:
        if member.parents or member.children:
            member.record.transfers |= {self._key}
        else:
            member.record.transfers -= {self._key}
