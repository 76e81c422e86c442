"""Which peers the torrents of a download dial when the plan changes."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from eagle_node.common.values import NodeId
from eagle_node.config.config import Config
from eagle_node.download.context import FailedHolders
from eagle_node.download.download import Download
from eagle_node.download.plan_follower import PlanFollower
from eagle_node.download.segment_transfers import CHANGE_PARENT_S, QUIET_S, SegmentTransfers
from eagle_node.tracker.messages import PeerAddress, Plan, PlanRequest

OLD, NEW = (
    PeerAddress(node_id=NodeId(digit * 32), host=f"10.0.0.{digit}", port=7000) for digit in "12"
)


class Scene:
    """Segments 0 and 1, active, as they were started by a plan that names `OLD`."""

    def __init__(self) -> None:
        self.now = 0.0
        self.announced: list[int] = []
        """By libtorrent, when it was told to."""
        self.offers: dict[Any, Any] = {}
        context: Any = SimpleNamespace(
            own_node=SimpleNamespace(node_id=NodeId("f" * 32), info=lambda: None),
            config=Config(transport="bittorrent"),
            failed_holders=FailedHolders(),
            clock=lambda: self.now,
            session=SimpleNamespace(
                prepare=lambda *_, **__: None,
                start=lambda *_: None,
                announce=lambda info_hash: self.announced.append(info_hash[0]),
            ),
            announces=SimpleNamespace(
                url="", add=lambda info_hash, peers: self.offers.update({info_hash[0]: peers})
            ),
            tracker=SimpleNamespace(plan=self._plan),
        )
        self.partial_blob: Any = SimpleNamespace(
            digest="sha256:0",
            layout=SimpleNamespace(size=1),
            have=(),
            all_requested=True,
            writing=set(),
            directory=SimpleNamespace(path=None),
        )
        download = SimpleNamespace(
            digest="sha256:0",
            partial_blob=self.partial_blob,
            announced={index: SimpleNamespace(info_hash=bytes([index])) for index in (0, 1)},
            downloading={},
            reserve=lambda *_: None,
        )
        self.planned: Sequence[PeerAddress] = ()
        self.plans = PlanFollower(context)
        self.torrents = SegmentTransfers(context, cast(Download, download), self.plans)

    async def _plan(self, _: PlanRequest) -> Plan:
        return Plan(stripes=(tuple(self.planned),), interval_s=1.0)

    async def start(self, *parents: PeerAddress) -> None:
        """Both segments, and what libtorrent asks for then."""
        for index in (0, 1):
            self.torrents.prepare(index)
            self.torrents.start(index)
            assert self.offers.get(index, []) == [*parents]

    async def plan(self, *parents: PeerAddress) -> None:
        """The tracker names a parent."""
        self.planned = parents
        await self.plans.request(self.partial_blob, parent_failed=False)


@pytest.fixture
async def scene() -> Scene:
    made = Scene()
    await made.plan(OLD)
    await made.start(OLD)
    return made


async def test_a_segment_that_stalls_turns_to_the_plan(scene: Scene) -> None:
    """Who fed it may be behind this node by now; what moves is left where it is."""
    await scene.plan(NEW)
    scene.now = QUIET_S
    scene.torrents.progressed(1, 16384)
    scene.torrents.follow_plan()
    assert scene.announced == [0]
    assert scene.offers[0] == [NEW]
    scene.now = 1.9 * QUIET_S
    scene.torrents.follow_plan()
    assert scene.announced == [0]
    scene.now = 2 * QUIET_S
    scene.torrents.follow_plan()
    assert scene.announced == [0, 1]


async def test_a_segment_that_stalls_with_its_planned_parent_is_left(scene: Scene) -> None:
    """It has nothing to give yet: asking again would not help."""
    scene.now = 10 * QUIET_S
    scene.torrents.follow_plan()
    assert scene.announced == []


async def test_a_segment_that_moves_has_some_time_to_end_as_it_has_begun(scene: Scene) -> None:
    """Its feeder may be slow: the plan may have changed for that."""
    await scene.plan(NEW)
    for moment in (0.0, 0.5, 1.0, 1.5, 2.0):
        scene.now = moment
        scene.torrents.progressed(1, 1 + int(moment * 16384))
        scene.torrents.follow_plan()
        assert (1 in scene.announced) is (moment >= CHANGE_PARENT_S)
    assert scene.offers[1] == [NEW]
    scene.now = 10.0
    scene.torrents.progressed(1, 1 << 20)
    scene.torrents.follow_plan()
    assert scene.announced.count(1) == 1


async def test_a_plan_that_changes_back_turns_nothing(scene: Scene) -> None:
    """Patience begins anew with each change."""
    for moment, parent in ((0.0, NEW), (1.5, OLD), (1.6, NEW), (3.0, NEW)):
        scene.now = moment
        await scene.plan(parent)
        for index in (0, 1):
            scene.torrents.progressed(index, 1 + int(moment * 16384))
        scene.torrents.follow_plan()
    assert scene.announced == []


async def test_a_segment_that_was_started_while_nobody_was_planned_turns_to_the_plan() -> None:
    """Nobody was dialled then, and what comes later would hide that it stands still."""
    scene = Scene()
    await scene.plan(OLD)
    await scene.plan()
    await scene.start()
    scene.torrents.follow_plan()
    await scene.plan(NEW)
    scene.torrents.follow_plan()
    assert scene.offers == {0: [NEW], 1: [NEW]}


async def test_a_parent_that_is_gone_feeds_nobody(scene: Scene) -> None:
    """Even if the plan names no other: it would be found gone, and given time, again and again."""
    assert scene.torrents.parent_of(0) == OLD
    scene.torrents.parent_gone(OLD)
    await scene.plan()
    assert scene.torrents.parent_of(0) is None
