"""The distribution trees of a peer group, and the ranking of its possible sources.

``docs/tracker.md`` explains the plan as a whole.

Segments are assigned to stripes in turn. Each stripe has its own tree over the same members, and
each member uploads in only one of them (SplitStream's interior-node-disjoint trees). With as many
children as stripes, every uplink carries the blob once, and the depth is logarithmic.

A tree is a heap: the parent of position ``c`` is at ``(c - 1) // arity``. The members that forward
the stripe come first, then the leaves. Position 0 downloads from outside the group. A new member
forwards the stripe with the fewest forwarders. When a member leaves, its first child moves up, then
that child's first child, and so on. So few parents change, and no member gets a parent that has
less of the blob.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from msgspec import Struct

from eagle_node.common.layout import segment_count
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import NodeInfo

HOP_S = 0.07
"""Seconds that one more hop of a chain costs (20 nodes on links of 10 and 20 Mbit/s)."""
LEVEL_S = 0.45
"""Seconds that one more level costs where nodes have two children (the same rig)."""
DEFAULT_RATE = 12_500_000
"""Bytes/s that are assumed for a node of unknown rate: 100 Mbit/s."""
SLOW = 0.5
"""A node is slow if its rate is below this share of the median."""
MAX_PEERS = 8
"""Peers of a stripe in a plan."""
_UPLINK_SHARE = 0.75
"""The share of an uplink that slow children may use. A full uplink slows the node's own
download."""
_MAX_FAN_OUT = 4
"""With more slow children, connections cost more than depth does."""
_ANCESTORS = 3
"""Ancestors above the parent that a plan lists, beside the topmost one."""
_OPEN_SHARE = 0.05
"""A peer group takes new members for this share of the download time ..."""
_OPEN_S = (1.2, 2.0)
"""... within these seconds. One large group is faster than a chain of small ones."""


class TreeShape(Struct, frozen=True):
    """The number of trees, and of children per node."""

    stripes: int
    arity: int


CHAIN = TreeShape(stripes=1, arity=1)
STRIPED = TreeShape(stripes=2, arity=2)
TREE = TreeShape(stripes=1, arity=2)


def shape_for(nodes: int, size: int, median_rate: int) -> TreeShape:
    """The shape in which ``nodes`` get ``size`` bytes first."""
    levels = (nodes.bit_length() + 1) * LEVEL_S
    costs = {
        CHAIN: nodes * HOP_S,
        STRIPED: levels if segment_count(size) > 1 else math.inf,
        TREE: levels + size / max(1, median_rate),
    }
    return min(costs, key=lambda shape: costs[shape])


def open_for_s(size: int, median_rate: int) -> float:
    """Seconds for which a peer group takes new members, for a blob of ``size`` bytes."""
    minimum, maximum = _OPEN_S
    return min(maximum, max(minimum, _OPEN_SHARE * size / max(1, median_rate)))


def is_slow(node: NodeInfo, median_rate: int) -> bool:
    """Whether ``node`` is known to be well below what is usual."""
    return 0 < node.upload_rate < median_rate * SLOW


def fan_out(rate: int, median_rate: int) -> int:
    """How many children of ``rate`` (0: unknown) a node of the median rate can serve at once."""
    return min(_MAX_FAN_OUT, max(1, int(_UPLINK_SHARE * median_rate / rate))) if rate else 1


class GroupSourceKind(enum.IntEnum):
    """Kinds of sources, best first."""

    COMPLETE = 0
    GROUP = 1
    SEEDER = 2


class GroupCapacity(enum.IntEnum):
    """The spare upload capacity of a source for slow nodes, best first."""

    FAST = 0
    """It can serve one more at full rate."""
    SLOW = 1
    """It is slow itself, and serves no other group yet."""
    NONE = 2
    """They would take bandwidth from other nodes."""


class GroupSource(Struct, frozen=True, kw_only=True):
    """A possible source of a peer group."""

    kind: GroupSourceKind
    near: bool
    """It is in the group's zone."""
    load: int
    """Groups or stripes that it serves already."""
    complaint_count: int = 0
    """Complaints that count."""
    is_slow: bool = False
    """It is slow, and the group is not."""
    capacity: GroupCapacity = GroupCapacity.FAST
    """Matters to slow nodes only."""
    distance: tuple[int, int] = (0, 0)
    number: int = 0
    """A group's position in the chain. The last group is preferred."""


def rank(source: GroupSource) -> tuple[object, ...]:
    """Sort key, best first; the first element that differs decides."""
    return (
        source.complaint_count,
        source.is_slow,
        not source.near,
        source.capacity,
        source.load > 0,
        source.kind,
        source.load,
        source.distance,
        -source.number,
    )


def order(
    ancestors: Iterable[NodeInfo], others: Iterable[NodeInfo], failed: Collection[str]
) -> tuple[NodeInfo, ...]:
    """The peers of a stripe: ``ancestors`` from the parent up, then ``others``; no ``failed``."""
    path = [node for node in ancestors if node.node_id not in failed]
    if len(path) > _ANCESTORS + 1:
        path = [*path[: _ANCESTORS + 1], path[-1]]
    rest = [node for node in others if node.node_id not in failed]
    return tuple(dict.fromkeys([*path, *rest]))[:MAX_PEERS]


class StripedTrees:
    """The trees of one peer group. ``arity`` is the number of children of a forwarder.

    Methods that change the trees return the members whose parents may have changed.
    """

    def __init__(self, *, stripes: int, arity: int) -> None:
        self.stripes = stripes
        self.arity = arity
        self._heaps: list[list[NodeId]] = [[] for _ in range(stripes)]
        """Members by position, for each stripe."""
        self._positions: list[dict[NodeId, int]] = [{} for _ in range(stripes)]
        self._forwarders = [0] * stripes
        """The number of forwarders of each stripe. They have its first positions."""

    def __len__(self) -> int:
        return len(self._heaps[0])

    def __contains__(self, member: NodeId) -> bool:
        return member in self._positions[0]

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._heaps[0])

    def join(self, member: NodeId) -> set[NodeId]:
        """Add ``member``."""
        changed = {member}
        own = min(range(self.stripes), key=lambda stripe: self._forwarders[stripe])
        for stripe, heap in enumerate(self._heaps):
            heap.append(member)
            self._put(stripe, len(heap) - 1, member, changed)
        self._promote(own, member, changed)
        return changed

    def advance(self, member: NodeId, is_ahead_of: Callable[[NodeId], bool]) -> set[NodeId]:
        """Move ``member`` above the ancestors that it is ahead of, in the stripe it forwards."""
        changed: set[NodeId] = set()
        stripe = self.forwards(member)
        heap, positions = self._heaps[stripe], self._positions[stripe]
        while positions[member]:
            above = (positions[member] - 1) // self.arity
            if not is_ahead_of(heap[above]):
                break
            self._swap(stripe, positions[member], above, changed)
        if changed:
            self._touch_wrapped(stripe, changed)
        return changed

    def leave(self, member: NodeId) -> set[NodeId]:
        """Remove ``member``."""
        changed: set[NodeId] = set()
        own = self.forwards(member)
        for stripe, heap in enumerate(self._heaps):
            hole = self._positions[stripe].pop(member)
            if stripe == own:
                hole = self._close(stripe, hole, changed)
            moved = heap.pop()
            if hole < len(heap):
                self._put(stripe, hole, moved, changed)
        self._touch_wrapped(own, changed)
        self._balance(changed)
        changed.discard(member)
        return changed

    def forwards(self, member: NodeId) -> int:
        """The stripe that ``member`` uploads."""
        for stripe, positions in enumerate(self._positions):
            if positions[member] < self._forwarders[stripe]:
                return stripe
        raise AssertionError("every member forwards one stripe")

    def parent(self, member: NodeId, stripe: int) -> NodeId | None:
        """The parent of ``member`` in ``stripe``; None if that is outside the group."""
        return self._parent_at(stripe, self._positions[stripe][member])

    def children(self, member: NodeId) -> int:
        """How many members take a stripe from ``member``."""
        stripe = self.forwards(member)
        first = self._positions[stripe][member] * self.arity + 1
        return max(0, min(len(self), first + self.arity) - first)

    def roots(self) -> set[NodeId]:
        """The members that download a stripe from outside the group."""
        return {
            member
            for stripe, heap in enumerate(self._heaps)
            for member in (heap[:1] if self._forwarders[stripe] else heap)
        }

    def spare(self, stripe: int, index: int) -> NodeId:
        """The member that uploads ``stripe`` to the downstream group number ``index``.

        Free positions are at the end of the heaps. If this stripe has none, the last forwarder of
        another stripe has two.
        """
        own = self._forwarders[stripe] * self.arity + 1 - len(self)
        if self._forwarders[stripe] and index < own:
            found = self._parent_at(stripe, len(self) + index)
        else:
            largest = max(range(self.stripes), key=lambda s: self._forwarders[s])
            found = self._heaps[largest][self._forwarders[largest] - 1]
        assert found is not None, "the group is empty"
        return found

    def check(self) -> None:
        """Assert that the heaps hold the same members and every member forwards one stripe."""
        for stripe, heap in enumerate(self._heaps):
            assert sorted(heap) == sorted(self._heaps[0])
            assert self._positions[stripe] == {member: at for at, member in enumerate(heap)}
        assert sum(self._forwarders) == len(self)
        assert len({self.forwards(m) for m in self}) <= self.stripes
        assert not self or max(self._forwarders) - min(self._forwarders) <= 1

    def _parent_at(self, stripe: int, position: int) -> NodeId | None:
        if position == 0 or not self._forwarders[stripe]:
            return None
        return self._heaps[stripe][(position - 1) // self.arity % self._forwarders[stripe]]

    def _promote(self, stripe: int, member: NodeId, changed: set[NodeId]) -> None:
        """``member`` forwards ``stripe`` from now on."""
        self._swap(stripe, self._positions[stripe][member], self._forwarders[stripe], changed)
        self._forwarders[stripe] += 1
        self._touch_wrapped(stripe, changed)

    def _demote(self, stripe: int, member: NodeId, changed: set[NodeId]) -> None:
        """``member`` is a leaf of ``stripe`` from now on."""
        self._forwarders[stripe] -= 1
        self._swap(stripe, self._positions[stripe][member], self._forwarders[stripe], changed)
        self._touch_wrapped(stripe, changed)

    def _close(self, stripe: int, hole: int, changed: set[NodeId]) -> int:
        """Move forwarders up into ``hole``; returns the position that becomes free."""
        heap, last = self._heaps[stripe], self._forwarders[stripe] - 1
        while (child := hole * self.arity + 1) <= last:
            self._put(stripe, hole, heap[child], changed)
            hole = child
        if hole != last:
            self._put(stripe, hole, heap[last], changed)
        self._forwarders[stripe] = last
        return last

    def _balance(self, changed: set[NodeId]) -> None:
        counts = self._forwarders
        while self and max(counts) - min(counts) > 1:
            largest, smallest = counts.index(max(counts)), counts.index(min(counts))
            mover = self._heaps[largest][counts[largest] - 1]
            self._demote(largest, mover, changed)
            self._promote(smallest, mover, changed)

    def _swap(self, stripe: int, one: int, other: int, changed: set[NodeId]) -> None:
        heap = self._heaps[stripe]
        first, second = heap[one], heap[other]
        self._put(stripe, one, second, changed)
        self._put(stripe, other, first, changed)

    def _put(self, stripe: int, position: int, member: NodeId, changed: set[NodeId]) -> None:
        heap = self._heaps[stripe]
        heap[position] = member
        self._positions[stripe][member] = position
        changed.add(member)
        changed.update(self._below(heap, position))

    def _below(self, heap: Sequence[NodeId], position: int) -> Sequence[NodeId]:
        return heap[position * self.arity + 1 : position * self.arity + 1 + self.arity]

    def _touch_wrapped(self, stripe: int, changed: set[NodeId]) -> None:
        """Add the members whose parents depend on the number of forwarders."""
        heap, forwarders = self._heaps[stripe], self._forwarders[stripe]
        changed.update(heap[max(0, forwarders - 1) * self.arity + 1 :])
