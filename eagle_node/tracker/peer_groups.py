"""Which downloaders form a group, what feeds each group, and the nodes that have all of a blob."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.layout import layout_of
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import NodeInfo
from eagle_node.tracker.nodes import MedianRate, NodeRecord, ThroughputHistory, distance
from eagle_node.tracker.trees import (
    CHAIN,
    GroupCapacity,
    Host,
    Kind,
    StripedTrees,
    TreeShape,
    fan_of,
    is_slow,
    open_for_s,
    rank,
)

Order = tuple[int, bool, bool, int]
"""Place of a cell in the line: generation, slow, outside the seeder's zone, number."""


class PeerGroup(Struct, eq=False):
    """One forest, and what feeds it from outside."""

    order: Order
    zone: str
    is_slow: bool
    """Of slow nodes: nobody else hangs on it while another host can be had."""
    closed: bool
    """Of one node that wants a part only: it cannot feed anybody."""
    forest: StripedTrees
    full: bool = False
    """Some of it have the blob already: newcomers would be too far behind."""
    host: PeerGroup | NodeId | None = None
    """A cell earlier in the line, or a node; None: nothing is known that could feed it."""
    guests: list[PeerGroup] = []
    """The cells whose host this is."""

    def leave_host(self) -> None:
        """Hang on nothing."""
        if isinstance(self.host, PeerGroup):
            self.host.guests.remove(self)
        self.host = None

    def feed_from(self, host: PeerGroup | NodeId | None) -> None:
        """Take the blob from ``host``."""
        self.leave_host()
        self.host = host
        if isinstance(host, PeerGroup):
            assert host.order < self.order, "a cell that waits for a later one"
            host.guests.append(self)

    def stripes_of(self, member: NodeId) -> int:
        """Into how many stripes ``member`` has the blob dealt.

        Who is fed from outside has as many as the host, each from a place of its own: one place has
        the rate of one stripe to spare.
        """
        own = self.forest.stripes
        if isinstance(self.host, PeerGroup) and member in self.forest.roots():
            return max(own, self.host.forest.stripes)
        return own

    def feeder(self, member: NodeId, stripe: int) -> NodeId | None:
        """Whom ``member`` takes ``stripe`` from."""
        parent = self.forest.parent(member, stripe % self.forest.stripes)
        if parent is not None:
            return parent
        if isinstance(self.host, PeerGroup):
            forest = self.host.forest
            return forest.spare(stripe % forest.stripes, self._turn(self.host.guests))
        return self.host

    def _turn(self, guests: Sequence[PeerGroup]) -> int:
        """Which of a host's spare places is this guest's; slow ones share one, as its rate is."""
        return sum(not guest.is_slow for guest in guests[: guests.index(self)])


class SwarmMember(Struct):
    """A node that has the blob, a part of it, or is getting it."""

    known: NodeRecord
    complete: bool = False
    have: bytes = b""
    """Verified segments, unless complete."""
    done: int = 0
    """How many segments it has had of late, as far as it has said."""
    joined: bool = False
    """Has downloaded the blob from others; a seeder that has not, gets it from the origin."""
    fetching: bool = False
    """Has said that it gets the blob from the origin."""
    port: int = 0
    """Where it offers the blob over HTTP; 0: it does by BitTorrent."""
    downloading: bool = False
    group: PeerGroup | None = None
    """Whose forest it stands in: set while it downloads, and as long as others of the cell do."""
    parents: tuple[NodeId | None, ...] = ()
    """Whom it takes each stripe from; empty unless it downloads."""
    children: dict[NodeId, int] = {}
    """Downloaders that take a stripe from it, and how many stripes each."""
    failed: frozenset[NodeId] = frozenset()
    """Peers that gave it no progress."""
    progressed: float = 0.0
    """When it last had more than before."""
    gains: ThroughputHistory | None = None
    """What it has had, while it gets the blob from others or from the origin."""
    required_rate: float = 0.0
    """Bytes/s, if it holds up others: it waits behind them until it has shown so much."""
    slowed_down: set[NodeId] = set()
    """Those who were set apart since they got much less from it than it had."""

    @property
    def info(self) -> NodeInfo:
        """The node."""
        return self.known.info

    @property
    def listener(self) -> NodeInfo:
        """The node, with its HTTP port only if it offers this blob there."""
        same = self.info.http_port == self.port
        return self.info if same else replace(self.info, http_port=self.port)

    @property
    def node_id(self) -> NodeId:
        """Of the node."""
        return self.known.info.node_id

    @property
    def seeder(self) -> bool:
        """Gets the blob from its origin, for all."""
        return self.fetching or (self.info.seeder and not self.joined)

    @property
    def whole(self) -> bool:
        """Has, or gets from the origin, all that anybody can ask for."""
        return self.complete or self.seeder

    @property
    def load(self) -> int:
        """Stripes that it feeds."""
        return sum(self.children.values())


_ZoneAndRack = tuple[str, str]
_NEAR = 64
"""Idle holders compared by distance."""


class CompleteHolders:
    """An index over the complete sources of a wave, seeders apart."""

    def __init__(self) -> None:
        self._idle: dict[_ZoneAndRack, dict[NodeId, NodeInfo]] = {}
        """By zone and rack: those that feed nobody."""
        self._busy: dict[_ZoneAndRack, dict[NodeId, NodeInfo]] = {}
        self._at: dict[NodeId, _ZoneAndRack] = {}
        self.seeders: dict[NodeId, None] = {}
        """Those that have the blob, or will get it from its origin, for all."""

    def place(self, source: SwarmMember) -> None:
        """List ``source`` as what it is, after anything about it has changed."""
        self.remove(source)
        if source.seeder:
            self.seeders[source.node_id] = None
        elif source.complete:
            at = (source.info.zone, source.info.rack)
            shelf = self._busy if source.children else self._idle
            shelf.setdefault(at, {})[source.node_id] = source.info
            self._at[source.node_id] = at

    def remove(self, source: SwarmMember) -> None:
        """List ``source`` no more."""
        self.seeders.pop(source.node_id, None)
        at = self._at.pop(source.node_id, None)
        if at is not None:
            for shelf in (self._idle, self._busy):
                nodes = shelf.get(at, {})
                nodes.pop(source.node_id, None)
                if not nodes:
                    shelf.pop(at, None)

    def idle(
        self, info: NodeInfo, *, near: bool, but: Callable[[NodeId], bool] = lambda _: False
    ) -> NodeId | None:
        """The nearest idle holder but the node itself; ``near``: in its zone only.

        ``but``: whom to pass over.
        """
        ring = self._ring(self._idle, info, near=near)
        found = islice((node for node in ring if not but(node.node_id)), _NEAR)
        return min(found, key=lambda node: _far(node, info), default=_NOBODY).node_id or None

    def near(self, info: NodeInfo) -> Iterator[NodeId]:
        """Idle holders, then busy ones; those of the zone first."""
        for shelf in (self._idle, self._busy):
            ring = chain(self._ring(shelf, info, near=True), self._ring(shelf, info, near=False))
            for node in sorted(islice(ring, _NEAR), key=lambda node: _far(node, info)):
                yield node.node_id

    def far(self, info: NodeInfo) -> Iterator[NodeId]:
        """Holders of other zones."""
        for shelf in (self._idle, self._busy):
            for node in self._ring(shelf, info, near=False):
                if node.zone != info.zone:
                    yield node.node_id

    def check(self, sources: Mapping[NodeId, SwarmMember]) -> None:
        """Assert that exactly the complete sources are listed, each where it belongs."""
        assert self.seeders.keys() == {n for n, source in sources.items() if source.seeder}
        idle = {node_id for nodes in self._idle.values() for node_id in nodes}
        busy = {node_id for nodes in self._busy.values() for node_id in nodes}
        assert not idle & busy
        assert idle | busy == self._at.keys()
        whole = {n for n, source in sources.items() if source.complete and not source.seeder}
        assert idle | busy == whole
        assert all(not sources[node_id].children for node_id in idle)
        assert all(sources[node_id].children for node_id in busy)

    def _ring(
        self, shelf: Mapping[_ZoneAndRack, Mapping[NodeId, NodeInfo]], info: NodeInfo, *, near: bool
    ) -> Iterator[NodeInfo]:
        """Own rack first, then the zone's others; or those of other zones."""
        own = (info.zone, info.rack)
        if near:
            places = [at for at in (own, *shelf) if at[0] == info.zone]
        else:
            places = [at for at in shelf if at[0] != info.zone]
        for at in dict.fromkeys(places):
            for node in shelf.get(at, {}).values():
                if node.node_id != info.node_id:
                    yield node


_NOBODY = NodeInfo(node_id=NodeId(""), host="0.0.0.0", port=1)


def _far(node: NodeInfo, info: NodeInfo) -> tuple[int, int]:
    return distance(node, info)


ShapeFor = Callable[[int, int, int], TreeShape]
"""The shape for so many nodes, bytes of the blob, and usual bytes/s of a link."""
_LEAD = 0.05
"""Of a blob's segments, two at the least: who has so many more than another waits not for it."""
_FEW = 32
"""Hosts of a kind that are looked at: bounds the cost of a plan."""


class GroupScheduler:
    """The cells of one wave; keeps the parents and children of its sources as the cells say."""

    def __init__(
        self,
        size: int,
        sources: Mapping[NodeId, SwarmMember],
        holders: CompleteHolders,
        pace: MedianRate,
        shape_for: ShapeFor,
    ) -> None:
        self._size = size
        self._sources = sources
        self._holders = holders
        self._pace = pace
        self.changed: set[NodeId] = set()
        """Downloaders whose parents have become others."""
        self._shape_for = shape_for
        self._cells: list[PeerGroup] = []
        """In the order of the line, but those of the last generation."""
        self._generation = 0
        self._opened = float("-inf")
        """When the generation began."""
        self._numbers = 0

    def enter(self, source: SwarmMember, now: float, *, is_slow: bool, partial: bool) -> None:
        """``source`` downloads from now on: in an open cell, or in a new one behind all
        others.

        Nodes of a wave that another tracker has planned till now come in any order; they are put
        in the order of what they have.
        """
        if now - self._opened > open_for_s(self._size, self._pace.usual):
            self._generation += 1
            self._opened = now
        group = self._cell_for(source, is_slow=is_slow, partial=partial)
        self._enter(source, group)
        behind = source.done - max(2, int(_LEAD * len(layout_of(self._size).segments)))
        touched = group.forest.advance(
            source.node_id, lambda other: self._sources[other].done <= behind
        )
        self._refresh(group, touched)

    def stop(self, source: SwarmMember) -> None:
        """``source`` downloads no more; it keeps its place, since others may hang on it."""
        source.downloading = False
        self._relink(source, ())
        if source.group is not None:
            self._prune(source.group)

    def leave(self, source: SwarmMember) -> None:
        """``source`` is in no cell any more; others take its place."""
        group, source.group = source.group, None
        if group is None:
            return
        touched = group.forest.leave(source.node_id)
        self._refresh(group, touched)
        self._prune(group)

    def move_to_end(self, source: SwarmMember) -> None:
        """To the end of its cell: who hung on it comes to its place."""
        if source.group is not None and len(source.group.forest) > 1:
            forest = source.group.forest
            touched = forest.leave(source.node_id) | forest.join(source.node_id)
            self._refresh(source.group, touched)

    def isolate(self, source: SwarmMember) -> None:
        """To a cell of slow nodes in the last generation."""
        self.leave(source)
        self._enter(source, self._cell_for(source, is_slow=True, partial=False))

    def take_back(self, source: SwarmMember) -> None:
        """From a cell of slow nodes to the end of one of usual ones."""
        self.leave(source)
        self._enter(source, self._cell_for(source, is_slow=False, partial=False))

    def find_new_feeders(self, host: NodeId | None) -> None:
        """Find other hosts for the cells that hang on ``host``; None: on nothing."""
        for group in [group for group in self._cells if group.host == host]:
            self._hang(group)

    def check(self) -> None:
        """Assert that cells, hosts, parents and children agree."""
        for node_id, source in self._sources.items():
            assert bool(source.parents) == source.downloading
            assert (id(self) in source.known.transfers) == bool(source.parents or source.children)
            assert not source.downloading or source.group is not None
            assert source.group is None or source.group in self._cells
            for parent in set(source.parents) - {None}:
                assert parent is not None
                count = self._sources[parent].children[node_id]
                assert count == source.parents.count(parent) > 0
            assert all(node_id in self._sources[child].parents for child in source.children)
            if source.downloading:
                assert source.parents == self._feeders(source)
        for group in self._cells:
            group.forest.check()
            assert len(group.forest)
            assert all(self._sources[member].group is group for member in group.forest)
            assert all(guest.host is group for guest in group.guests)
            assert not isinstance(group.host, PeerGroup) or group in group.host.guests
            assert not isinstance(group.host, str) or group.host in self._sources

    def _cell_for(self, source: SwarmMember, *, is_slow: bool, partial: bool) -> PeerGroup:
        idle = None if is_slow else self._holders.idle(source.info, near=True, but=self._is_slow)
        if not partial and idle is None:
            fitting = [
                group
                for group in self._current()
                if (group.zone, group.is_slow, group.closed) == (source.info.zone, is_slow, False)
                and not group.full
            ]
            if len(fitting) >= (self._side_by_side(source) if is_slow else 1):
                return min(fitting, key=lambda group: len(group.forest))
        return self._open(source.info.zone, is_slow=is_slow, closed=partial)

    def _is_slow(self, node_id: NodeId) -> bool:
        return is_slow(self._sources[node_id].known.rated, self._pace.usual)

    def _room(self, group: PeerGroup, other: PeerGroup) -> GroupCapacity:
        """What ``other`` has to spare for a cell of slow nodes."""
        if not group.is_slow:
            return GroupCapacity.FAST
        slow = len(other.guests) - (usual := _usual_guests(other))
        if other.is_slow:
            return GroupCapacity.SLOW if not other.guests else GroupCapacity.NONE
        fan = self._fan(self._sources[next(iter(group.forest))])
        return GroupCapacity.FAST if not usual and slow < fan else GroupCapacity.NONE

    def _side_by_side(self, source: SwarmMember) -> int:
        """Into how many cells nodes as slow as ``source`` are dealt.

        Where there are other zones, what this one has to spare is not for slow ones alone.
        """
        if any(group.zone != source.info.zone for group in self._current()):
            return 1
        return self._fan(source)

    def _fan(self, source: SwarmMember) -> int:
        return fan_of(source.known.rated.upload_rate, self._pace.usual)

    def _open(self, zone: str, *, is_slow: bool, closed: bool) -> PeerGroup:
        self._numbers += 1
        seeders = (self._sources[seeder].info for seeder in self._holders.seeders)
        away = not any(seeder.zone == zone for seeder in seeders)
        group = PeerGroup(
            order=(self._generation, is_slow or closed, away, self._numbers),
            zone=zone,
            is_slow=is_slow,
            closed=closed,
            forest=_forest(CHAIN),
        )
        self._cells.append(group)
        return group

    def _current(self) -> Iterator[PeerGroup]:
        """The cells of the last generation, which are the last ones."""
        for group in reversed(self._cells):
            if group.order[0] != self._generation:
                return
            yield group

    def _enter(self, source: SwarmMember, group: PeerGroup) -> None:
        source.group = group
        touched = group.forest.join(source.node_id)
        if len(group.forest) == 1:
            self._line_up(group)
        shape = self._shape_for(len(group.forest), self._size, self._pace.usual)
        if shape != TreeShape(group.forest.stripes, group.forest.arity):
            members, group.forest = list(group.forest), _forest(shape)
            for member in members:
                touched |= group.forest.join(member)
        self._refresh(group, touched)

    def _line_up(self, first: PeerGroup) -> None:
        """Hang ``first`` and what is behind it in the last generation anew, in their order."""
        behind = (group for group in self._current() if group.order >= first.order)
        generation = sorted(behind, key=lambda group: group.order)
        for group in generation:
            group.leave_host()
            self._refresh(group, group.forest.roots())
        for group in generation:
            self._hang(group)

    def _prune(self, group: PeerGroup) -> None:
        """Dissolve ``group``, and those that it hung on, if nobody there or behind needs
        them.
        """
        candidate: PeerGroup | NodeId | None = group
        while isinstance(candidate, PeerGroup) and not self._is_needed(candidate):
            candidate = self._dissolve(candidate)

    def _is_needed(self, group: PeerGroup) -> bool:
        if group not in self._cells:
            return True  # dissolved already
        if not len(group.forest):
            return False
        return bool(group.guests) or any(self._sources[m].downloading for m in group.forest)

    def _dissolve(self, group: PeerGroup) -> PeerGroup | NodeId | None:
        """What it hung on."""
        host = group.host
        self._cells.remove(group)
        group.leave_host()
        for member in group.forest:
            self._sources[member].group = None
        for guest in list(group.guests):
            self._hang(guest)
        if isinstance(host, PeerGroup):
            self._refresh(host, ())
        return host

    def _hang(self, group: PeerGroup) -> None:
        """Find the best host for ``group``."""
        group.leave_host()
        best = min(self._hosts(group), key=lambda pair: rank(pair[0]), default=None)
        group.feed_from(best[1] if best else None)
        self._refresh(group, group.forest.roots())

    def _hosts(self, group: PeerGroup) -> Iterator[tuple[Host, PeerGroup | NodeId]]:
        sample = self._sources[next(iter(group.forest))].info
        for node_id in islice(self._holders.near(sample), _FEW):
            if node_id not in group.forest:
                yield self._holder(self._sources[node_id], group, sample), node_id
        for node_id in self._holders.seeders:
            yield self._holder(self._sources[node_id], group, sample), node_id
        earlier = (c for c in reversed(self._cells) if c.order < group.order and not c.closed)
        for other in islice(earlier, _FEW):
            yield (
                Host(
                    kind=Kind.CELL,
                    near=other.zone == group.zone,
                    load=_usual_guests(other),
                    is_slow=other.is_slow and not group.is_slow,
                    room=self._room(group, other),
                    number=other.order[3],
                ),
                other,
            )

    def _holder(self, source: SwarmMember, group: PeerGroup, sample: NodeInfo) -> Host:
        return Host(
            kind=Kind.SEEDER if source.seeder else Kind.COMPLETE,
            near=source.info.zone == group.zone,
            load=source.load,
            votes=len(source.known.complaints),
            distance=distance(source.info, sample),
            is_slow=not group.is_slow and not source.seeder and self._is_slow(source.node_id),
            room=GroupCapacity.NONE if group.is_slow and source.load else GroupCapacity.FAST,
        )

    def _refresh(self, group: PeerGroup, touched: Collection[NodeId]) -> None:
        """Note the parents of ``touched``, and of those outside that hang on ``group``."""
        for guest in group.guests if len(group.forest) else ():
            self._refresh_members(guest.forest.roots())
        self._refresh_members(touched)

    def _refresh_members(self, members: Iterable[NodeId]) -> None:
        for member in members:
            source = self._sources.get(member)
            if source is not None and source.downloading and source.group is not None:
                self._relink(source, self._feeders(source))

    def _feeders(self, source: SwarmMember) -> tuple[NodeId | None, ...]:
        assert source.group is not None
        return tuple(
            source.group.feeder(source.node_id, stripe)
            for stripe in range(source.group.stripes_of(source.node_id))
        )

    def _relink(self, source: SwarmMember, parents: tuple[NodeId | None, ...]) -> None:
        if parents == source.parents:
            return
        for parent in {parent for parent in source.parents if parent is not None}:
            if parent in self._sources:
                self._sources[parent].children.pop(source.node_id, None)
                self._place(self._sources[parent])
        source.parents = parents
        for parent in {parent for parent in parents if parent is not None}:
            self._sources[parent].children[source.node_id] = parents.count(parent)
            self._place(self._sources[parent])
        self._note_transfer(source)
        if parents:
            self.changed.add(source.node_id)

    def _place(self, parent: SwarmMember) -> None:
        """Note that it feeds others than before."""
        self._holders.place(parent)
        self._note_transfer(parent)

    def _note_transfer(self, source: SwarmMember) -> None:
        if source.parents or source.children:
            source.known.transfers |= {id(self)}
        else:
            source.known.transfers -= {id(self)}


def _forest(shape: TreeShape) -> StripedTrees:
    return StripedTrees(stripes=shape.stripes, arity=shape.arity)


def _usual_guests(group: PeerGroup) -> int:
    return sum(not (guest.is_slow or guest.closed) for guest in group.guests)
