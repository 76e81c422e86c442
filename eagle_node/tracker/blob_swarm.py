"""One blob within one group of nodes: who has it, and from whom each downloader takes it."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator
from itertools import chain, islice

from eagle_node.common.layout import layout_of
from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import NodeInfo, count
from eagle_node.tracker.nodes import BAN_VOTES, MedianRate, NodeRecord, ThroughputHistory, complain
from eagle_node.tracker.peer_groups import CompleteHolders, GroupScheduler, ShapeFor, SwarmMember
from eagle_node.tracker.trees import SLOW, is_slow, order, shape_for

log = logging.getLogger(__name__)

_NOTABLE = 0.1
"""By what share the usual rate must change for all to be compared with it again."""
_DOUBTS = 2
"""Nodes that may be slow themselves when they get little from one that has much."""


class BlobSwarm:
    """Who has, and who is getting, one blob of ``size`` bytes."""

    def __init__(
        self,
        size: int,
        now: float,
        shape: ShapeFor = shape_for,
    ) -> None:
        self.size = size
        self._segments = len(layout_of(size).segments)
        self.used = now
        """When somebody last asked for it."""
        self._sources: dict[NodeId, SwarmMember] = {}
        self._holders = CompleteHolders()
        self._pace = MedianRate()
        self._compared = self._pace.usual
        """The usual rate that all were last compared with, bytes/s."""
        self._line = GroupScheduler(size, self._sources, self._holders, self._pace, shape)

    def __contains__(self, node_id: NodeId) -> bool:
        return node_id in self._sources

    def __len__(self) -> int:
        return len(self._sources)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._sources)

    @property
    def downloading(self) -> bool:
        """Whether somebody is getting the blob."""
        return any(source.downloading for source in self._sources.values())

    def has_seeder_for(self, joiner: NodeId) -> bool:
        """Whether some source will be a seeder once ``joiner`` downloads.

        It is none itself from then on, unless it serves others.
        """
        return any(n != joiner or self._sources[n].children for n in self._holders.seeders)

    def is_downloading(self, node_id: NodeId, since: float) -> bool:
        """Whether a node is getting the blob, and has joined or got something after ``since``."""
        source = self._sources.get(node_id)
        return source is not None and source.downloading and source.progressed > since

    def is_idle(self, node_id: NodeId) -> bool:
        """Whether a member neither downloads nor uploads."""
        source = self._sources[node_id]
        return not (source.downloading or source.children)

    def is_stalled(self, node_id: NodeId, since: float) -> bool:
        """Whether a node that joined before ``since`` has got nothing yet."""
        source = self._sources[node_id]
        return source.downloading and not source.have and source.progressed <= since

    def parents_of(self, node_id: NodeId) -> tuple[NodeId | None, ...]:
        """Whom a downloader takes each stripe from."""
        source = self._sources.get(node_id)
        return source.parents if source else ()

    def hold(
        self,
        known: NodeRecord,
        have: bytes | None,
        now: float,
        *,
        fetching: bool = False,
        port: int = 0,
    ) -> set[NodeId]:
        """A node says what it has (None: all, verified), and whether it asks the origin for more.

        Who does so waits for nobody, and the wave can hang on it. ``port``: where it offers the
        blob over HTTP, if not by BitTorrent. As all that follow, it returns whose plans have
        changed.
        """
        source = self._source(known)
        if source.port != port:
            source.port = port
            self._line.changed.update(source.children)
        begins = fetching and not source.fetching
        source.fetching = fetching
        if source.complete != (have is None) or source.have != have:
            source.progressed = now
        source.complete, source.have = have is None, have or b""
        source.done = self._segments if have is None else count(have)
        if source.complete:
            if source.group is not None:
                source.group.full = True
            self._line.stop(source)
        elif begins:
            self._line.stop(source)
            self._line.leave(source)
        self._holders.place(source)
        if begins:
            self._line.find_new_feeders(None)
        self._watch(source, now)
        return self._take_changed()

    def expect(self, known: NodeRecord) -> set[NodeId]:
        """A node, a seeder, will have the blob soon."""
        self._holders.place(self._source(known))
        self._line.find_new_feeders(None)
        return self._take_changed()

    def describe(self, known: NodeRecord, now: float) -> set[NodeId]:
        """Take in how fast a source is, and whether it is a seeder; drop it if it is of no use."""
        source = self._sources[known.info.node_id]
        self._holders.place(source)
        self._note_pace(source, now)
        if not (source.whole or source.downloading or source.have):
            return self.drop(source.node_id)
        return self._take_changed()

    def drop(self, node_id: NodeId) -> set[NodeId]:
        """A source is gone, or has the blob no more; others take its place."""
        source = self._sources[node_id]
        self._line.stop(source)
        self._line.leave(source)
        self._holders.remove(source)
        self._pace.forget(node_id)
        del self._sources[node_id]
        source.known.transfers -= {id(self._line)}
        self._line.find_new_feeders(node_id)
        return self._take_changed() | {node_id}

    def join(
        self,
        known: NodeRecord,
        failed: Collection[NodeId],
        now: float,
        *,
        partial: bool = False,
        done: int = 0,
    ) -> set[NodeId]:
        """A node downloads the blob; `peers` names those it takes it from.

        ``partial``: it wants a part of the blob only, and so cannot feed others. ``done``: how many
        segments it has; they may have come by another tracker's plan.
        """
        self.used = now
        source = self._source(known)
        source.failed = frozenset(failed)
        closed = source.group is not None and source.group.closed
        serving = source.seeder and bool(source.children)
        if not serving and (not source.downloading or closed != partial):
            self._compare_all(now)
            self._start(source, now, partial=partial, done=done)
        for accused in failed:
            if accused in self._sources:
                suspect = self._sources[accused]
                before = suspect.known.votes(now)
                complain(known, suspect.known, now)
                if suspect.known.votes(now) > before:
                    self._judge(suspect, now)
        return self._take_changed()

    def peers(self, node_id: NodeId, now: float) -> tuple[tuple[NodeInfo, ...], ...]:
        """Whom a node takes the blob from, per stripe and parent first."""
        source = self._sources[node_id]
        return tuple(
            self._peers(source, stripe, now) for stripe in range(max(1, len(source.parents)))
        )

    def check(self) -> None:
        """Assert that the sources, their cells and the index agree."""
        for node_id, source in self._sources.items():
            assert source.node_id == node_id
            assert not (source.downloading and source.complete)
        self._line.check()
        self._holders.check(self._sources)
        self._pace.check(self._sources)

    def _take_changed(self) -> set[NodeId]:
        changed, self._line.changed = self._line.changed, set()
        return changed

    def _source(self, known: NodeRecord) -> SwarmMember:
        node_id = known.info.node_id
        if node_id not in self._sources:
            self._sources[node_id] = SwarmMember(known)
            self._pace.note(known.rated)
        return self._sources[node_id]

    def _note_pace(self, source: SwarmMember, now: float) -> None:
        """Take in a node's rate, and what follows from it."""
        self._pace.forget(source.node_id)
        self._pace.note(source.known.rated)
        self._compare(source, now)
        self._compare_all(now)

    def _compare_all(self, now: float) -> None:
        """Compare all with what is usual, if that has changed."""
        if abs(self._pace.usual - self._compared) > _NOTABLE * self._compared:
            self._compared = self._pace.usual
            for each in list(self._sources.values()):
                self._compare(each, now)

    def _compare(self, source: SwarmMember, now: float) -> None:
        """Set a downloader apart that is slow, and take it back when it is not."""
        group, is_slow = source.group, self._is_slow(source, now)
        if is_slow and source.complete and source.children:
            self._line.find_new_feeders(source.node_id)
        if group is None or group.closed or not source.downloading:
            return
        if is_slow and not group.is_slow:
            self._line.isolate(source)
        elif group.is_slow and not is_slow:
            self._line.take_back(source)

    def _watch(self, source: SwarmMember, now: float) -> None:
        """Believe what nodes get: more than was measured, or less than who feeds them."""
        if source.complete:
            source.gains = None
            source.required_rate = 0.0
            source.slowed_down.clear()
            return
        if not source.downloading and not source.fetching:
            return
        source.gains = gains = source.gains or ThroughputHistory(self.size)
        gains.note(source.have, source.parents, now)
        if not source.downloading:
            return
        at_least = gains.at_least
        if is_slow(source.known.rated, self._pace.usual):
            if at_least > source.known.rated.upload_rate:
                source.known.gauge(source.node_id, at_least, now, came=True)
                self._note_pace(source, now)
        elif source.required_rate and at_least >= source.required_rate:
            source.required_rate = 0.0
            self._compare(source, now)
        else:
            self._suspect(source, gains, now)

    def _suspect(self, source: SwarmMember, gains: ThroughputHistory, now: float) -> None:
        """Set apart who gets much less than all that feed it, which have nobody else to feed.

        The third one that hangs on the same node convicts that instead: it was its uplink each
        time. What comes from another zone may be slow at the border, and other blobs share links.
        """
        group = source.group
        if group is None or group.is_slow or group.closed:
            return
        feeders = [self._sources[feeder] for feeder in {*source.parents} if feeder is not None]
        if any(each.known.transfers - {id(self._line)} for each in (source, *feeders)):
            gains.shared()
            return
        rates = [
            gains.rate_behind(feeder.gains, SLOW)
            for feeder in feeders
            if feeder.gains is not None
            and feeder.info.zone == source.info.zone
            and feeder.load <= len(source.parents)
        ]
        if not feeders or len(rates) < len(feeders) or not all(rates):
            return
        suspects = [feeder for feeder in feeders if len(feeder.slowed_down) >= _DOUBTS]
        for suspect in suspects:
            self._convict(suspect, now)
        if not suspects:
            hosts = ", ".join(feeder.info.host for feeder in feeders)
            log.info("%s is behind %s, and gets less than half as much", source.info.host, hosts)
            source.required_rate = SLOW * min(rates)
            for feeder in feeders:
                feeder.slowed_down.add(source.node_id)
            self._compare(source, now)

    def _convict(self, suspect: SwarmMember, now: float) -> None:
        """Set apart who has held up others, and take those back; a seeder has its place."""
        if not suspect.downloading:
            return
        log.info("%s uploads slowly; peers will avoid it", suspect.info.host)
        suspect.required_rate = math.inf
        self._compare(suspect, now)
        for node_id in sorted(suspect.slowed_down):
            if (innocent := self._sources.get(node_id)) is not None:
                innocent.required_rate = 0.0
                self._compare(innocent, now)
        suspect.slowed_down.clear()

    def _is_slow(self, source: SwarmMember, now: float) -> bool:
        """Whether nobody should wait for ``source``."""
        slow = is_slow(source.known.rated, self._pace.usual) or source.required_rate > 0
        return slow or source.known.votes(now) >= BAN_VOTES

    def _start(self, source: SwarmMember, now: float, *, partial: bool, done: int) -> None:
        """``source`` downloads from now on."""
        self._line.leave(source)
        if source.complete:
            source.complete, source.have, source.done = False, b"", 0
        source.done = max(source.done, done)
        source.joined = source.downloading = True
        source.fetching = False
        source.port = 0
        source.progressed = now
        self._holders.place(source)
        self._line.find_new_feeders(
            source.node_id
        )  # who hung on it as a complete one would wait for it
        is_slow = self._is_slow(source, now)
        self._line.enter(source, now, is_slow=is_slow, partial=partial)

    def _peers(self, source: SwarmMember, stripe: int, now: float) -> tuple[NodeInfo, ...]:
        line = list(islice(self._ancestors(source, stripe), 64))
        others = chain(
            islice(self._holders.near(source.info), 2),
            islice(self._holders.far(source.info), 1),
            self._holders.seeders,
        )
        rest = [
            self._sources[n] for n in others if n != source.node_id and n not in source.children
        ]
        trusted = [s for s in rest if s.known.votes(now) < BAN_VOTES or s.seeder]
        return order(
            [each.listener for each in line if not each.known.votes(now)]
            + [each.listener for each in line if each.known.votes(now) or each.seeder],
            [other.listener for other in trusted],
            source.failed,
        )

    def _ancestors(self, source: SwarmMember, stripe: int) -> Iterator[SwarmMember]:
        """The feeders of ``stripe`` above ``source``, up to one that has the blob."""
        while source.downloading:
            parent = source.parents[stripe % len(source.parents)]
            if parent is None:
                return
            source = self._sources[parent]
            yield source

    def _judge(self, source: SwarmMember, now: float) -> None:
        """Move a downloader that has failed another behind all, and one that did it again away.

        Who complained comes to its place: had it gone round, two would share one uplink there.
        """
        group = source.group
        if group is None or group.is_slow or group.closed or not source.downloading:
            return
        if source.known.votes(now) >= BAN_VOTES:
            self._line.isolate(source)
        else:
            self._line.move_to_end(source)
