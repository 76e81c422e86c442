"""The distribution trees of a peer group. ``docs/tracker.md`` explains the plan as a whole.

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

import math
from collections.abc import Callable, Iterator

from msgspec import Struct

from eagle_node.common.buffers import MAX_BATCH, MIN_BATCH_S
from eagle_node.common.layout import segment_count
from eagle_node.common.values import NodeId

HOP_S = 0.07
"""Seconds that one more hop of a chain costs, measured with 20 nodes at 10 and 20 Mbit/s."""
LEVEL_S = 0.45
"""Seconds that one more level costs where nodes have two children, measured likewise."""
FAST_RATE = 31_250_000
"""Bytes/s from which a link counts as fast: 250 Mbit/s, half of the most that a probe reports."""
FAST_HOP_S = 0.01
"""A hop on fast links: the shortest batch of a receiver, or 1 MiB at about 1 Gbit/s."""
FAST_LEVEL_S = 0.02
"""A level on fast links. Two children share an uplink, so a batch takes twice as long."""
_MAX_BATCH_S = 0.05
"""The longest time for which a batch should fill a link. Longer ones save little CPU time."""
_BATCH_SHARE = 0.03
"""All hops to a node together may add this share to the time of its download."""
_MIN_DELAY_S = 0.1
"""They may add so many seconds in any case. The small layers of an image end before the large."""


class TreeShape(Struct, frozen=True):
    """The number of trees, and of children per node."""

    stripes: int
    arity: int


CHAIN = TreeShape(stripes=1, arity=1)
STRIPED = TreeShape(stripes=2, arity=2)
TREE = TreeShape(stripes=1, arity=2)


def shape_for(nodes: int, size: int, median_rate: int) -> TreeShape:
    """The shape in which ``nodes`` get ``size`` bytes first."""
    is_fast = median_rate >= FAST_RATE
    levels = (nodes.bit_length() + 1) * (FAST_LEVEL_S if is_fast else LEVEL_S)
    costs = {
        CHAIN: nodes * (FAST_HOP_S if is_fast else HOP_S),
        STRIPED: levels if segment_count(size) > 1 else math.inf,
        TREE: levels + size / median_rate,
    }
    return min(costs, key=costs.__getitem__)


def batch_size_for(hops: int, size: int, median_rate: int) -> int:
    """The bytes of one batch of pieces to a node that is ``hops`` below the top of its tree.

    It is the nearest power of two, so a parent's batch is a whole number of its child's.
    """
    affordable = max(_BATCH_SHARE * size, _MIN_DELAY_S * median_rate) / max(1, hops)
    wanted = max(MIN_BATCH_S * median_rate, affordable)
    batch_size = min(wanted, _MAX_BATCH_S * median_rate, MAX_BATCH)
    return 1 << max(0, round(math.log2(batch_size)))


class _Tree:
    """The heap of one stripe. Methods add the members whose parents may change to ``changed``."""

    def __init__(self, arity: int) -> None:
        self.arity = arity
        self.heap: list[NodeId] = []
        self.positions: dict[NodeId, int] = {}
        self.forwarders = 0
        """The number of members that forward this stripe. They have the first positions."""

    def parent_at(self, position: int) -> NodeId | None:
        if position == 0 or not self.forwarders:
            return None
        return self.heap[(position - 1) // self.arity % self.forwarders]

    def put(self, position: int, member: NodeId, changed: set[NodeId]) -> None:
        self.heap[position] = member
        self.positions[member] = position
        first_child = position * self.arity + 1
        changed.add(member)
        changed.update(self.heap[first_child : first_child + self.arity])

    def swap(self, member: NodeId, position: int, changed: set[NodeId]) -> None:
        self.put(self.positions[member], self.heap[position], changed)
        self.put(position, member, changed)

    def promote(self, member: NodeId, changed: set[NodeId]) -> None:
        """A leaf becomes the last forwarder."""
        self.swap(member, self.forwarders, changed)
        self.forwarders += 1
        changed.update(self.last_leaves())

    def remove(self, member: NodeId, changed: set[NodeId]) -> None:
        """Forwarders move up into the position of a forwarder; the last leaf fills the rest."""
        hole = self.positions.pop(member)
        last = self.forwarders - 1
        if hole <= last:
            while hole != last:
                filler = min(hole * self.arity + 1, last)
                self.put(hole, self.heap[filler], changed)
                hole = filler
            self.forwarders = last
        leaf = self.heap.pop()
        if hole < len(self.heap):
            self.put(hole, leaf, changed)

    def last_leaves(self) -> list[NodeId]:
        """The members whose parents depend on the number of forwarders."""
        return self.heap[max(0, self.forwarders - 1) * self.arity + 1 :]


def _forwarders(tree: _Tree) -> int:
    return tree.forwarders


class StripedTrees:
    """The trees of one peer group.

    Methods that change the trees return the members whose parents may have changed.
    """

    def __init__(self, shape: TreeShape) -> None:
        self.shape = shape
        self._trees = [_Tree(shape.arity) for _ in range(shape.stripes)]

    def __len__(self) -> int:
        return len(self._trees[0].heap)

    def __contains__(self, member: NodeId) -> bool:
        return member in self._trees[0].positions

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._trees[0].heap)

    def join(self, member: NodeId) -> set[NodeId]:
        """Add a member. It forwards the stripe with the fewest forwarders, and no other."""
        changed = {member}
        for tree in self._trees:
            tree.positions[member] = len(tree.heap)
            tree.heap.append(member)
        min(self._trees, key=_forwarders).promote(member, changed)
        return changed

    def advance(self, member: NodeId, is_ahead_of: Callable[[NodeId], bool]) -> set[NodeId]:
        """Move ``member`` above the ancestors that it is ahead of, in the stripe it forwards."""
        changed: set[NodeId] = set()
        tree = self._forwarded_by(member)
        while (parent := tree.parent_at(tree.positions[member])) and is_ahead_of(parent):
            tree.swap(member, tree.positions[parent], changed)
        if changed:
            changed.update(tree.last_leaves())
        return changed

    def leave(self, member: NodeId) -> set[NodeId]:
        """Remove a member. A forwarder of another stripe may take its place, to keep balance."""
        changed: set[NodeId] = set()
        own = self._forwarded_by(member)
        for tree in self._trees:
            tree.remove(member, changed)
        changed.update(own.last_leaves())
        largest = max(self._trees, key=_forwarders)
        if largest.forwarders - own.forwarders > 1:
            largest.forwarders -= 1
            own.promote(largest.heap[largest.forwarders], changed)
            changed.update(largest.last_leaves())
        changed.discard(member)
        return changed

    def parent(self, member: NodeId, stripe: int) -> NodeId | None:
        """The parent of ``member`` in ``stripe``; None if that is outside the group."""
        tree = self._trees[stripe % len(self._trees)]
        return tree.parent_at(tree.positions[member])

    def roots(self) -> set[NodeId]:
        """The members that download a stripe from outside the group."""
        tops = (tree.heap[:1] if tree.forwarders else tree.heap for tree in self._trees)
        return {member for top in tops for member in top}

    def spare(self, stripe: int, index: int) -> NodeId | None:
        """The member that uploads ``stripe`` to the downstream group number ``index``.

        Free positions are at the end of the heaps. If this stripe has none, the last forwarder of
        another stripe has two.
        """
        tree = self._trees[stripe % len(self._trees)]
        position = len(self) + index
        if position <= tree.forwarders * tree.arity:
            return tree.parent_at(position)
        largest = max(self._trees, key=_forwarders)
        return largest.heap[largest.forwarders - 1]

    def check(self) -> None:
        """Assert that the trees have the same members, and that each member forwards one stripe."""
        for tree in self._trees:
            assert sorted(tree.heap) == sorted(self)
            assert tree.positions == {member: at for at, member in enumerate(tree.heap)}
            assert tree.forwarders - len(self) // len(self._trees) in (0, 1)
        forwarders = [member for tree in self._trees for member in tree.heap[: tree.forwarders]]
        assert sorted(forwarders) == sorted(self)

    def _forwarded_by(self, member: NodeId) -> _Tree:
        return next(tree for tree in self._trees if tree.positions[member] < tree.forwarders)
