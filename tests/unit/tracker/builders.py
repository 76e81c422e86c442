"""Builders for tracker tests. A node is known by its number."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from eagle_node.common.layout import layout_of, segment_count
from eagle_node.common.values import Digest, NodeId, digest_of
from eagle_node.tracker.messages import (
    Announcement,
    HeldBlob,
    LagReport,
    NodeInfo,
    Plan,
    PlanRequest,
    UnreachablePeer,
    pack,
)
from eagle_node.tracker.state import TrackerState

SIZE = 64 << 20
SEGMENTS = segment_count(SIZE)
NOTHING = pack([], SEGMENTS)
"""What a node has of a blob whose download begins."""


def node_id(number: int) -> NodeId:
    return NodeId(f"{number:032x}")


def number_of(node_id: NodeId) -> int:
    return int(node_id, 16)


def node(number: int, **fields: Any) -> NodeInfo:
    host = f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"
    return replace(NodeInfo(node_id=node_id(number), host=host, port=14301, zone="a"), **fields)


def nodes(numbers: Iterable[int], **fields: Any) -> list[NodeInfo]:
    return [node(number, **fields) for number in numbers]


def blob(name: str = "blob") -> Digest:
    return digest_of(name.encode())


BLOB = blob()
"""The blob that a test is about, unless it says otherwise."""
SEEDER = node(1, seeder=True)


def first_bytes(count: float) -> bytes | None:
    """The segments of a node that has so many bytes of the blob."""
    complete = [segment.index for segment in layout_of(SIZE).segments if segment.stop <= count]
    return pack(complete, SEGMENTS) if count < SIZE else None


def holds(
    info: NodeInfo, *digests: Digest, full: bool = False, size: int = SIZE, **fields: Any
) -> Announcement:
    """An announcement that ``info`` holds ``digests``; ``fields`` are those of `HeldBlob`."""
    blobs = tuple(HeldBlob(digest=digest, size=size, **fields) for digest in digests or [BLOB])
    return Announcement(node=info, replaces_all=full, blobs=blobs)


def request(
    info: int | NodeInfo,
    *stalled: int,
    unreachable: Iterable[int] = (),
    ago_s: float = 0.0,
    **fields: Any,
) -> PlanRequest:
    asked = PlanRequest(
        node=node(info) if isinstance(info, int) else info,
        digest=BLOB,
        size=SIZE,
        stalled=tuple(map(node_id, stalled)),
        unreachable=tuple(UnreachablePeer(node_id=node_id(n), ago_s=ago_s) for n in unreachable),
    )
    return replace(asked, **fields)


def peers_of(plan: Plan) -> list[list[int]]:
    """The peers of each stripe."""
    return [[number_of(peer.node_id) for peer in peers] for peers in plan.stripes]


class Tracker:
    """A tracker state with a clock, checked after each step.

    Methods take a node's description, or the number of a node that keeps its last one.
    """

    def __init__(self, *holders: int | NodeInfo, interval_s: float = 30.0) -> None:
        self.state = TrackerState(interval_s=interval_s)
        self.now = 0.0
        self._infos: dict[int, NodeInfo] = {}
        for holder in holders:
            self.holds(holder)

    def info(self, who: int | NodeInfo) -> NodeInfo:
        if isinstance(who, int):
            return self._infos.get(who) or node(who)
        self._infos[number_of(who.node_id)] = who
        return who

    def announce(self, who: int | NodeInfo, **fields: Any) -> bool:
        resend_all = self.state.announce(Announcement(node=self.info(who), **fields), self.now)
        self.state.check()
        return resend_all

    def holds(self, who: int | NodeInfo, digest: Digest = BLOB, **fields: Any) -> None:
        """A node announces a blob, whose swarm is loaded."""
        self.state.load((self.info(who).group, digest, SIZE), (), self.now)
        self.announce(who, blobs=holds(self.info(who), digest, **fields).blobs)

    def plan(self, who: int | NodeInfo, *stalled: int, **fields: Any) -> Plan:
        plan = self.state.plan(request(self.info(who), *stalled, **fields), self.now)
        self.state.check()
        return plan

    def peers(self, who: int | NodeInfo, *stalled: int, **fields: Any) -> list[list[int]]:
        """A node asks for a plan; its peers in each stripe."""
        return peers_of(self.plan(who, *stalled, **fields))

    def join(self, *downloaders: int | NodeInfo) -> None:
        for each in downloaders:
            self.plan(each)

    def parents(self, *numbers: int) -> list[int | None]:
        """The parents of some nodes, one for each stripe; none unless a node downloads."""
        members = self.state.swarms["", BLOB, SIZE].members
        found = (members[each].parents for each in map(node_id, numbers) if each in members)
        return [number_of(each) if each else None for parents in found for each in parents]

    def lags(self, child: int, parent: int, **fields: Any) -> None:
        """A parent reports that its child falls behind."""
        report = LagReport(parent=node_id(parent), child=node_id(child), digest=BLOB, size=SIZE)
        self.state.report_lag(replace(report, **fields))
        self.state.check()

    def changed(self) -> set[int]:
        return {number_of(each) for _, each in self.state.take_changed()}

    def expire(self, now: float) -> list[int]:
        self.now = now
        expired = self.state.expire(now)
        self.state.check()
        return list(map(number_of, expired))


def cold(*downloaders: int | NodeInfo) -> Tracker:
    """A seeder that has nothing of the blob yet, and nodes that ask for it at the same time."""
    tracker = Tracker()
    tracker.holds(SEEDER, segments=NOTHING)
    tracker.join(*downloaders)
    return tracker
