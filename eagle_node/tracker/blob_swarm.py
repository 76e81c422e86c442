"""The swarm of one blob in one isolation group: its holders, and each downloader's parents."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator
from itertools import chain, islice

from eagle_node.common.layout import segment_count
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import NodeInfo, PeerAddress, address_of, count
from eagle_node.tracker.nodes import (
    BAN_COMPLAINTS,
    MedianRate,
    NodeRecord,
    ThroughputHistory,
    complain,
)
from eagle_node.tracker.peer_groups import CompleteHolders, GroupScheduler, ShapeFor, SwarmMember
from eagle_node.tracker.trees import SLOW, is_slow, order, shape_for

log = logging.getLogger(__name__)

_RATE_CHANGE = 0.1
"""When the median rate changes by this share, all members are compared with it again."""
_MAX_SLOW_CHILDREN = 2
"""After so many children have fallen behind one parent, the parent counts as the slow one."""


class BlobSwarm:
    """The holders and downloaders of one blob of ``size`` bytes.

    Methods that change the swarm return the members whose plans have changed.
    """

    def __init__(
        self,
        size: int,
        now: float,
        shape: ShapeFor = shape_for,
    ) -> None:
        self.size = size
        self._segments = segment_count(size)
        self.used = now
        """When somebody last asked for it."""
        self._members: dict[NodeId, SwarmMember] = {}
        self._holders = CompleteHolders()
        self._rates = MedianRate()
        self._compared = self._rates.median
        """The median rate at the last comparison, bytes/s."""
        self._groups = GroupScheduler(size, self._members, self._holders, self._rates, shape)

    def __contains__(self, node_id: NodeId) -> bool:
        return node_id in self._members

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._members)

    @property
    def downloading(self) -> bool:
        """Whether somebody is getting the blob."""
        return any(member.downloading for member in self._members.values())

    def has_seeder_for(self, joiner: NodeId) -> bool:
        """Whether a seeder is left when ``joiner`` becomes a downloader."""
        return any(n != joiner or self._members[n].children for n in self._holders.seeders)

    def is_downloading(self, node_id: NodeId, since: float) -> bool:
        """Whether a node is getting the blob, and has joined or got something after ``since``."""
        member = self._members.get(node_id)
        return member is not None and member.downloading and member.progressed > since

    def is_idle(self, node_id: NodeId) -> bool:
        """Whether a member neither downloads nor uploads."""
        member = self._members[node_id]
        return not (member.downloading or member.children)

    def is_stalled(self, node_id: NodeId, since: float) -> bool:
        """Whether a node that joined before ``since`` has got nothing yet."""
        member = self._members[node_id]
        return member.downloading and not member.have and member.progressed <= since

    def parents_of(self, node_id: NodeId) -> tuple[NodeId | None, ...]:
        """A downloader's parent for each stripe."""
        member = self._members.get(node_id)
        return member.parents if member else ()

    def hold(
        self,
        record: NodeRecord,
        have: bytes | None,
        now: float,
        *,
        fetching: bool = False,
        port: int = 0,
    ) -> set[NodeId]:
        """Record the segments that a node has (None: the verified blob).

        ``fetching``: it gets the rest from the registry, so it can be the swarm's source. ``port``:
        it offers the blob over HTTP there, and not by BitTorrent.
        """
        member = self._member(record)
        if member.port != port:
            member.port = port
            self._groups.changed.update(member.children)
        begins = fetching and not member.fetching
        member.fetching = fetching
        if member.complete != (have is None) or member.have != have:
            member.progressed = now
        member.complete, member.have = have is None, have or b""
        member.done = self._segments if have is None else count(have)
        if member.complete:
            if member.group is not None:
                member.group.is_full = True
            self._groups.stop(member)
        elif begins:
            self._groups.stop(member)
            self._groups.leave(member)
        self._holders.place(member)
        if begins:
            self._groups.reassign(None)
        self._observe_throughput(member, now)
        return self._take_changed()

    def expect(self, record: NodeRecord) -> set[NodeId]:
        """A node, a seeder, will have the blob soon."""
        self._holders.place(self._member(record))
        self._groups.reassign(None)
        return self._take_changed()

    def describe(self, record: NodeRecord, now: float) -> set[NodeId]:
        """Update a member's rate and role. A former seeder without any segment is removed."""
        member = self._members[record.info.node_id]
        self._holders.place(member)
        self._update_rate(member, now)
        if not (member.whole or member.downloading or member.have):
            return self.drop(member.node_id)
        return self._take_changed()

    def drop(self, node_id: NodeId) -> set[NodeId]:
        """Remove a member. Its children get other parents."""
        member = self._members[node_id]
        self._groups.stop(member)
        self._groups.leave(member)
        self._holders.remove(member)
        self._rates.forget(node_id)
        del self._members[node_id]
        member.record.transfers -= {id(self._groups)}
        self._groups.reassign(node_id)
        return self._take_changed() | {node_id}

    def join(
        self,
        record: NodeRecord,
        failed: Collection[NodeId],
        now: float,
        *,
        partial: bool = False,
        done: int = 0,
    ) -> set[NodeId]:
        """Add a downloader; `peers` then gives its plan.

        ``partial``: it wants a part of the blob, so it gets no children. ``done``: the number of
        segments that it has, perhaps by another tracker's plan.
        """
        self.used = now
        member = self._member(record)
        member.failed = frozenset(failed)
        is_partial = member.group is not None and member.group.is_partial
        serving = member.seeder and bool(member.children)
        if not serving and (not member.downloading or is_partial != partial):
            self._compare_all(now)
            self._start(member, now, partial=partial, done=done)
        for reported in failed:
            if reported in self._members:
                suspect = self._members[reported]
                before = suspect.record.complaint_count(now)
                complain(record, suspect.record, now)
                if suspect.record.complaint_count(now) > before:
                    self._demote(suspect, now)
        return self._take_changed()

    def peers(self, node_id: NodeId, now: float) -> tuple[tuple[NodeInfo, ...], ...]:
        """A node's peers for each stripe, the parent first."""
        member = self._members[node_id]
        return tuple(
            self._peers(member, stripe, now) for stripe in range(max(1, len(member.parents)))
        )

    def address_of(self, node: NodeInfo) -> PeerAddress:
        """Where a member offers the blob."""
        return address_of(node, self._members[node.node_id].port)

    def check(self) -> None:
        """Assert that the members, their groups and the index agree."""
        for node_id, member in self._members.items():
            assert member.node_id == node_id
            assert not (member.downloading and member.complete)
        self._groups.check()
        self._holders.check(self._members)
        self._rates.check(self._members)

    def _take_changed(self) -> set[NodeId]:
        changed, self._groups.changed = self._groups.changed, set()
        return changed

    def _member(self, record: NodeRecord) -> SwarmMember:
        node_id = record.info.node_id
        if node_id not in self._members:
            self._members[node_id] = SwarmMember(record)
            self._rates.note(record.rated)
        return self._members[node_id]

    def _update_rate(self, member: SwarmMember, now: float) -> None:
        """Record a member's rate, and move members that have become slow or fast."""
        self._rates.forget(member.node_id)
        self._rates.note(member.record.rated)
        self._compare(member, now)
        self._compare_all(now)

    def _compare_all(self, now: float) -> None:
        """Compare all members with the median rate, if that has changed."""
        if abs(self._rates.median - self._compared) > _RATE_CHANGE * self._compared:
            self._compared = self._rates.median
            for each in list(self._members.values()):
                self._compare(each, now)

    def _compare(self, member: SwarmMember, now: float) -> None:
        """Move a slow downloader to a slow group, and a fast one back."""
        group, is_slow = member.group, self._is_slow(member, now)
        if is_slow and member.complete and member.children:
            self._groups.reassign(member.node_id)
        if group is None or group.is_partial or not member.downloading:
            return
        if is_slow and not group.is_slow:
            self._groups.isolate(member)
        elif group.is_slow and not is_slow:
            self._groups.promote(member)

    def _observe_throughput(self, member: SwarmMember, now: float) -> None:
        """Correct a member's rate by its observed throughput."""
        if member.complete:
            member.throughput = None
            member.required_rate = 0.0
            member.slowed_down.clear()
            return
        if not member.downloading and not member.fetching:
            return
        member.throughput = throughput = member.throughput or ThroughputHistory(self.size)
        throughput.note(member.have, member.parents, now)
        if not member.downloading:
            return
        at_least = throughput.at_least
        if is_slow(member.record.rated, self._rates.median):
            if at_least > member.record.rated.upload_rate:
                member.record.record_rate(member.node_id, at_least, now, is_inbound=True)
                self._update_rate(member, now)
        elif member.required_rate and at_least >= member.required_rate:
            member.required_rate = 0.0
            self._compare(member, now)
        else:
            self._check_lag(member, throughput, now)

    def _check_lag(self, member: SwarmMember, throughput: ThroughputHistory, now: float) -> None:
        """Move a member to a slow group if it falls far behind parents that serve only it.

        If it is the third such child of a parent, the parent is moved instead. A parent in another
        zone proves nothing, nor does a link that carries other blobs.
        """
        group = member.group
        if group is None or group.is_slow or group.is_partial:
            return
        parents = [self._members[parent] for parent in {*member.parents} if parent is not None]
        if any(each.record.transfers - {id(self._groups)} for each in (member, *parents)):
            throughput.shared()
            return
        rates = [
            throughput.rate_behind(parent.throughput, SLOW)
            for parent in parents
            if parent.throughput is not None
            and parent.info.zone == member.info.zone
            and parent.load <= len(member.parents)
        ]
        if not parents or len(rates) < len(parents) or not all(rates):
            return
        suspects = [parent for parent in parents if len(parent.slowed_down) >= _MAX_SLOW_CHILDREN]
        for suspect in suspects:
            self._demote_parent(suspect, now)
        if not suspects:
            hosts = ", ".join(parent.info.host for parent in parents)
            log.info("%s is behind %s, and gets less than half as much", member.info.host, hosts)
            member.required_rate = SLOW * min(rates)
            for parent in parents:
                parent.slowed_down.add(member.node_id)
            self._compare(member, now)

    def _demote_parent(self, suspect: SwarmMember, now: float) -> None:
        """Move a slow uploader to a slow group, and its former children back. A seeder stays."""
        if not suspect.downloading:
            return
        log.info("%s uploads slowly; peers will avoid it", suspect.info.host)
        suspect.required_rate = math.inf
        self._compare(suspect, now)
        for node_id in sorted(suspect.slowed_down):
            if (child := self._members.get(node_id)) is not None:
                child.required_rate = 0.0
                self._compare(child, now)
        suspect.slowed_down.clear()

    def _is_slow(self, member: SwarmMember, now: float) -> bool:
        """Whether nobody should wait for ``member``."""
        slow = is_slow(member.record.rated, self._rates.median) or member.required_rate > 0
        return slow or member.record.complaint_count(now) >= BAN_COMPLAINTS

    def _start(self, member: SwarmMember, now: float, *, partial: bool, done: int) -> None:
        """``member`` downloads from now on."""
        self._groups.leave(member)
        if member.complete:
            member.complete, member.have, member.done = False, b"", 0
        member.done = max(member.done, done)
        member.joined = member.downloading = True
        member.fetching = False
        member.port = 0
        member.progressed = now
        self._holders.place(member)
        self._groups.reassign(member.node_id)  # its children took it for complete
        is_slow = self._is_slow(member, now)
        self._groups.enter(member, now, is_slow=is_slow, partial=partial)

    def _peers(self, member: SwarmMember, stripe: int, now: float) -> tuple[NodeInfo, ...]:
        ancestors = list(islice(self._ancestors(member, stripe), 64))
        others = chain(
            islice(self._holders.near(member.info), 2),
            islice(self._holders.far(member.info), 1),
            self._holders.seeders,
        )
        rest = [
            self._members[n] for n in others if n != member.node_id and n not in member.children
        ]
        trusted = [s for s in rest if s.record.complaint_count(now) < BAN_COMPLAINTS or s.seeder]
        return order(
            [each.info for each in ancestors if not each.record.complaint_count(now)]
            + [each.info for each in ancestors if each.record.complaint_count(now) or each.seeder],
            [other.info for other in trusted],
            member.failed,
        )

    def _ancestors(self, member: SwarmMember, stripe: int) -> Iterator[SwarmMember]:
        """The ancestors of ``member`` in ``stripe``, up to one that has the blob."""
        while member.downloading:
            parent = member.parents[stripe % len(member.parents)]
            if parent is None:
                return
            member = self._members[parent]
            yield member

    def _demote(self, member: SwarmMember, now: float) -> None:
        """After one complaint a downloader moves to the end of its group, after two to a slow one.

        Its child takes its position. Otherwise both would share their parent's uplink.
        """
        group = member.group
        if group is None or group.is_slow or group.is_partial or not member.downloading:
            return
        if member.record.complaint_count(now) >= BAN_COMPLAINTS:
            self._groups.isolate(member)
        else:
            self._groups.move_to_end(member)
