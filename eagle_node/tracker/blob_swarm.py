"""The swarm of one blob in one isolation group: its holders, and each downloader's parents."""

from __future__ import annotations

import bisect
import logging
from collections.abc import Iterator
from itertools import islice

from eagle_node.common.layout import segment_count
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import MAX_PEERS, PeerAddress, PlanRequest, address_of
from eagle_node.tracker.nodes import SLOW, NodeRecord, SwarmKey, ThroughputHistory
from eagle_node.tracker.peer_groups import DEFAULT_RATE, GroupScheduler, SwarmMember
from eagle_node.tracker.trees import batch_size_for

log = logging.getLogger(__name__)

_BAN_COMPLAINTS = 2
"""Complaints by so many nodes keep a node out of every plan, unless it is a seeder."""
_RATE_CHANGE = 0.1
"""When the median rate changes by this share, all members are compared with it again."""
_SLOW_CHILDREN = 3
"""If so many children have fallen behind one parent and no other, the parent is the slow one."""
_MAX_LAG_REPORTS = 4
"""Reports that move one node. Without a limit, slow nodes would pass each other for ever."""
_ANCESTORS = 3
"""Ancestors above the parent that a plan lists, beside the topmost one."""
_MAX_DEPTH = 64
"""Ancestors that are looked at. This bounds the cost of a plan."""


class BlobSwarm:
    """The holders and downloaders of one blob.

    It keeps `NodeRecord.swarms` up to date, and adds the members whose plans change to ``changed``.
    """

    def __init__(self, key: SwarmKey, changed: set[tuple[SwarmKey, NodeId]], now: float) -> None:
        self._key = key
        self._size = key[2]
        self._changed = changed
        self.used = now
        """When somebody last asked for it."""
        self._groups = GroupScheduler(key, changed)
        self.members = self._groups.members
        self._holders = self._groups.holders
        self._rates: list[int] = []
        """The known rates of the members, ascending."""
        self._compared_rate = DEFAULT_RATE
        """The median rate at the last comparison of all members."""

    @property
    def has_downloaders(self) -> bool:
        """Whether any member still downloads the blob. It looks at each member."""
        return any(member.is_downloading for member in self.members.values())

    def has_seeder_for(self, joiner: NodeId) -> bool:
        """Whether a seeder is left when ``joiner`` becomes a downloader."""
        return any(m.node_id != joiner or m.children for m in self._holders.seeders.values())

    def is_lagging(self, node_id: NodeId) -> bool:
        """Whether a node has fallen behind, and its parent is not the cause."""
        member = self.members.get(node_id)
        return member is not None and self._lag_reports(member) > 0

    def hold(
        self,
        record: NodeRecord,
        segments: bytes | None,
        now: float,
        *,
        from_registry: bool = False,
    ) -> None:
        """Record what a node has, as in `HeldBlob`. One that uses the registry becomes a seeder.

        A node with the seeder role and a part of the blob may only read ranges. It is left out
        until `expect` or `join` adds it.
        """
        node = record.info
        if segments is not None:
            known = self.members.get(node.node_id)
            if known is not None and known.segments is None:  # it has evicted the blob meanwhile
                self.drop(node.node_id)
            if node.seeder and not from_registry and node.node_id not in self.members:
                return
        member = self._member(record)
        if member.segments != segments:
            member.progressed = now
        becomes_seeder = from_registry and not member.from_registry
        member.segments = segments
        member.from_registry = from_registry
        if segments is None:
            member.segments_done = segment_count(self._size)
            member.throughput = None
            member.lagged_behind = ()
            if member.group is not None:
                member.group.is_closed = True
            if member.is_downloading:  # its long poll ends, which frees the connection
                self._changed.add((self._key, member.node_id))
            self._groups.stop(member)
        else:
            member.segments_done = int.from_bytes(segments).bit_count()
            if becomes_seeder:
                self._groups.stop(member)
                self._groups.leave(member)
        self._holders.place(member)
        if becomes_seeder:
            self._groups.reassign(None)
        if segments is not None and (member.is_downloading or from_registry):
            if member.throughput is None:
                member.throughput = ThroughputHistory(self._size)
            member.throughput.add(segments, now)
            self._check_throughput(member, member.throughput.min_rate(), now)

    def expect(self, seeder: NodeRecord) -> None:
        """Add a seeder that will have the blob soon."""
        self._holders.place(self._member(seeder))
        self._groups.reassign(None)

    def update(self, node_id: NodeId) -> None:
        """Follow a member's rate and role. A former seeder without any segment is removed."""
        member = self.members[node_id]
        self._holders.place(member)
        self._update_rate(member)
        if member.segments == b"" and not (member.is_seeder or member.is_downloading):
            self.drop(node_id)

    def drop(self, node_id: NodeId) -> None:
        """Remove a member. Its children get other parents."""
        member = self.members[node_id]
        self._groups.stop(member)
        self._groups.leave(member)
        self._holders.remove(member)
        self._withdraw_fallback(member)
        self._count_rate(member, 0)
        del self.members[node_id], member.record.swarms[self._key]
        member.record.transfers -= {self._key}
        self._groups.reassign(node_id)
        self._changed.add((self._key, node_id))

    def join(
        self,
        record: NodeRecord,
        request: PlanRequest,
        failed: frozenset[NodeId],
        now: float,
        *,
        unknown_seeder: NodeId | None = None,
    ) -> None:
        """Add a downloader. Its plans leave out the peers that have ``failed``."""
        self.used = now
        member = self._member(record)
        member.failed = failed
        if member.unknown_seeder != unknown_seeder:
            member.unknown_seeder = unknown_seeder
            self._groups.reassign(None)
        is_serving = member.is_seeder and member.children
        if not is_serving and not member.is_downloading:
            self._compare_all()
            self._groups.leave(member)
            if member.segments is None:
                member.segments = b""
                member.segments_done = 0
            member.segments_done = max(member.segments_done, request.segments_done)
            member.has_joined = True
            member.is_downloading = True
            member.from_registry = False
            member.progressed = now
            self._holders.place(member)
            self._groups.reassign(member.node_id)  # its children took it for complete
            self._withdraw_fallback(member)
            self._groups.enter(member, now, is_slow=self._is_slow(member))
        elif (seeder := self._holders.seeders.get(NodeId(request.seeder))) is not None:
            self._groups.return_to_zone(member, seeder)

    def demote(self, member: SwarmMember) -> None:
        """After one complaint a downloader moves to the end of its group, after two to a slow one.

        Its child takes its position. Otherwise both would share their parent's uplink.
        """
        if member.group is None or member.group.is_slow or not member.is_downloading:
            return
        if len(member.record.complaints) >= _BAN_COMPLAINTS:
            self._groups.move(member, is_slow=True)
        else:
            self._groups.move_to_end(member.node_id, member.group)

    def report_lag(self, parent_id: NodeId, child_id: NodeId) -> None:
        """A child has fallen behind its parent: move the one that is probably slow, but no seeder.

        A child without children delays nobody. It moves only to try another holder.

        After timeouts on its full link, a child may have left its plan. Another parent than the
        planned one is believed if the child has announced its low rate.
        """
        parent = self.members.get(parent_id)
        child = self.members.get(child_id)
        if parent is None or child is None or child is parent or not child.is_downloading:
            return
        if child_id not in parent.children and child.record.receive_rate is None:
            return
        may_gain = bool(child.children) or parent.segments is None
        if not (may_gain and self._should_keep_up(child, parent)):
            return
        was_lagging = self.is_lagging(child_id)
        earlier_parents = child.lagged_behind
        if parent_id in earlier_parents and not was_lagging:  # the parent is known as slow
            return
        child.lagged_behind += (parent_id,)
        child.throughput = None
        parent.lagging_children |= {child_id}
        hosts = child.record.info.host, parent.record.info.host
        if self._has_slow_uplink(parent):
            log.info("%s: %s falls behind %s, which uploads slowly", self._key[1], *hosts)
            affected = [parent_id, *sorted(parent.lagging_children)]
        else:
            log.info("%s: %s falls behind %s, and moves back", self._key[1], *hosts)
            affected = [child_id, *earlier_parents]
        if was_lagging and child.group is not None:
            self._groups.move_to_end(child_id, child.group)
        for member in filter(None, map(self.members.get, affected)):
            self._compare(member)

    def stripes(self, node_id: NodeId) -> tuple[tuple[PeerAddress, ...], ...]:
        """A member's peers for each stripe: its parent, then the fallbacks.

        Ancestors come first, because they never wait for their descendants.
        """
        member = self.members[node_id]
        holders = self._holders
        stripes = []
        node = member.record.info
        failed = member.failed
        others = [*islice(holders.near(node), 2), *islice(holders.far(node), 1)]
        others = [each for each in others if len(each.record.complaints) < _BAN_COMPLAINTS]
        others = [
            each
            for each in (*others, *holders.seeders.values())
            if not (each is member or each.node_id in member.children or each.node_id in failed)
            and self._groups.may_use_zone(member, each.record.info.zone)
        ]
        for stripe in range(max(1, len(member.parents))):
            ancestors = islice(self._ancestors(member, stripe), _MAX_DEPTH)
            usable = [each for each in ancestors if each.node_id not in failed]
            path = [each for each in usable if not each.record.complaints]
            path += [each for each in usable if each.record.complaints or each.is_seeder]
            del path[_ANCESTORS + 1 : -1]
            peers = list({each.node_id: each for each in path + others}.values())[:MAX_PEERS]
            for each in peers:
                each.fallback_of.add(node_id)
            stripes.append(tuple(address_of(each.record.info) for each in peers))
        return tuple(stripes)

    def batch_size(self, node_id: NodeId) -> int:
        """`Plan.batch_size` of a member."""
        ancestors = islice(self._ancestors(self.members[node_id], 0), _MAX_DEPTH)
        return batch_size_for(sum(1 for _ in ancestors), self._size, self._groups.median_rate)

    def check(self) -> None:
        """Assert that the members, their groups and their rates agree."""
        members = self.members.values()
        assert not any(each.is_downloading and each.segments is None for each in members)
        assert self._rates == sorted(each.counted_rate for each in members if each.counted_rate)
        self._groups.check()

    def _member(self, record: NodeRecord) -> SwarmMember:
        node_id = record.info.node_id
        if node_id not in self.members:
            self.members[node_id] = SwarmMember(node_id, record)
            record.swarms[self._key] = None
            self._count_rate(self.members[node_id], record.rate)
        return self.members[node_id]

    def _withdraw_fallback(self, peer: SwarmMember) -> None:
        """Change the plans that list a peer that leaves or joins again. It may join behind them."""
        for member in filter(None, map(self.members.get, peer.fallback_of)):
            if member.is_downloading:
                member.lost_fallbacks += 1
                self._changed.add((self._key, member.node_id))
        peer.fallback_of.clear()

    def _ancestors(self, member: SwarmMember, stripe: int) -> Iterator[SwarmMember]:
        """The ancestors of ``member`` in ``stripe``, up to one that has the blob."""
        while member.parents and (parent := member.parents[stripe % len(member.parents)]):
            member = self.members[parent]
            yield member

    # Slow members

    def _is_slow(self, member: SwarmMember) -> bool:
        """Whether nobody should wait for ``member``."""
        is_banned = len(member.record.complaints) >= _BAN_COMPLAINTS
        is_lagging = self.is_lagging(member.node_id)
        has_slow_uplink = self._has_slow_uplink(member)
        return is_banned or is_lagging or has_slow_uplink or self._groups.is_slow(member)

    def _count_rate(self, member: SwarmMember, rate: int) -> None:
        """Replace a member's part in the median rate."""
        rates = self._rates
        if member.counted_rate:
            del rates[bisect.bisect_left(rates, member.counted_rate)]
        if rate:
            bisect.insort(rates, rate)
        member.counted_rate = rate
        self._groups.median_rate = rates[len(rates) // 2] if rates else DEFAULT_RATE

    def _update_rate(self, member: SwarmMember) -> None:
        self._count_rate(member, member.record.rate)
        self._compare(member)
        self._compare_all()

    def _compare_all(self) -> None:
        """Compare all members with the median rate, if that has changed."""
        if abs(self._groups.median_rate - self._compared_rate) > _RATE_CHANGE * self._compared_rate:
            self._compared_rate = self._groups.median_rate
            for member in self.members.values():
                self._compare(member)

    def _compare(self, member: SwarmMember) -> None:
        """Move a slow downloader to a slow group, and a fast one back."""
        group = member.group
        is_slow = self._is_slow(member)
        if is_slow and member.segments is None and member.children:
            self._groups.reassign(member.node_id)
        if member.is_downloading and group and group.is_slow != is_slow:
            self._groups.move(member, is_slow=is_slow)
            if self._is_suspect(member):
                self._groups.advance(member, lambda other: not self._is_suspect(other))

    def _check_throughput(self, member: SwarmMember, min_rate: int, now: float) -> None:
        """A member of a slow group returns if its download proves a higher rate."""
        if member.group is None or not member.group.is_slow:
            return
        if self._groups.is_slow(member) and min_rate > member.record.rate:
            member.record.record_rate(member.node_id, min_rate, now, is_inbound=True)
            self._update_rate(member)
        parents = filter(None, map(self.members.get, member.lagged_behind))
        rates = [each.throughput.min_rate() for each in parents if each.throughput is not None]
        if 0 < SLOW * max(rates, default=0) <= min_rate:
            member.lagged_behind = ()
            self._compare(member)

    def _should_keep_up(self, child: SwarmMember, parent: SwarmMember) -> bool:
        """It need not if it is known as slow, or if a border or other children limit its rate.

        The children of a node that has fallen behind may be healthy ones that were reported too.
        A parent with the whole blob has allowed for its other children itself.
        """
        may_delay_others = bool(child.children) and 0 < self._lag_reports(child) < _MAX_LAG_REPORTS
        return (
            (may_delay_others or self._is_suspect(child) or not self._is_slow(child))
            and child.record.info.zone == parent.record.info.zone
            and (parent.load <= len(child.parents) or parent.segments is None)
        )

    def _is_suspect(self, member: SwarmMember) -> bool:
        """Whether it has fallen behind only once. It may just have paused.

        Suspects come first in a slow group, so a healthy one keeps its rate.
        """
        return self._lag_reports(member) == 1

    def _lag_reports(self, member: SwarmMember) -> int:
        """How often it has fallen behind; 0 if one slow parent explains all reports."""
        parents = member.lagged_behind
        only = self.members.get(parents[0]) if len(set(parents)) == 1 else None
        return 0 if only is not None and self._has_slow_uplink(only) else len(parents)

    def _has_slow_uplink(self, parent: SwarmMember) -> bool:
        children = filter(None, map(self.members.get, parent.lagging_children))
        count = sum(set(child.lagged_behind) == {parent.node_id} for child in children)
        return count >= _SLOW_CHILDREN
