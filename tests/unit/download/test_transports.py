"""Which peers the torrents of a download dial when the plan changes."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from eagle_node.common.values import InfoHash, NodeId
from eagle_node.config.config import Config
from eagle_node.download.download import Download
from eagle_node.download.p2p_source import window_within
from eagle_node.download.plan_follower import PlanFollower
from eagle_node.download.transports import CHANGE_PARENT_S, QUIET_S, SegmentTransfers
from eagle_node.torrent.session import TorrentProgressed
from eagle_node.tracker.messages import PeerAddress, Plan, PlanRequest

OLD, NEW = (
    PeerAddress(node_id=NodeId(digit * 32), host=f"10.0.0.{digit}", port=7000) for digit in "12"
)


class Scenario:
    """A download whose segments 0 and 1 were started with the parent `OLD`."""

    def __init__(self) -> None:
        self.now = 0.0
        self.announced: list[int] = []
        """The segments that libtorrent was told to announce."""
        self.offers: dict[Any, Any] = {}
        context: Any = SimpleNamespace(
            own_node=SimpleNamespace(node_id=NodeId("f" * 32), info=lambda: None),
            config=Config(transport="bittorrent"),
            clock=lambda: self.now,
            session=SimpleNamespace(
                prepare=lambda *_, **__: None,
                start=lambda *_: None,
                announce=lambda info_hash: self.announced.append(info_hash[0]),
            ),
            local_tracker=SimpleNamespace(url="", peers=self.offers),
            tracker=SimpleNamespace(plan=self._plan),
        )
        self.partial_blob: Any = SimpleNamespace(
            digest="sha256:0",
            layout=SimpleNamespace(size=1),
            have=(),
            all_requested=True,
            writing=set(),
            reserve=lambda _: None,
            directory=SimpleNamespace(path=None),
        )
        download = SimpleNamespace(
            digest="sha256:0",
            partial_blob=self.partial_blob,
            announced={index: SimpleNamespace(info_hash=bytes([index])) for index in (0, 1)},
            downloading={},
        )
        self.planned: Sequence[PeerAddress] = ()
        self.plans = PlanFollower(context)
        self.torrents = SegmentTransfers(context, cast(Download, download), self.plans)

    async def _plan(self, _: PlanRequest) -> Plan:
        return Plan(stripes=(tuple(self.planned),), interval_s=1.0)

    async def start(self, *parents: PeerAddress) -> None:
        """Start both segments, and check that libtorrent gets ``parents`` as their peers."""
        for index in (0, 1):
            self.torrents.prepare(index)
            self.torrents.start(index)
            assert self.offers.get(bytes([index]), []) == [*parents]

    def progress(self, index: int) -> None:
        """A segment has more bytes than at any earlier time."""
        self.torrents.progressed(index, TorrentProgressed(InfoHash(b""), 1 + int(self.now * 16384)))

    async def plan(self, *parents: PeerAddress) -> None:
        """The tracker names a parent."""
        self.planned = parents
        await self.plans.request(self.partial_blob, parent_failed=False)


@pytest.fixture
async def scenario() -> Scenario:
    made = Scenario()
    await made.plan(OLD)
    await made.start(OLD)
    return made


async def test_a_stalled_segment_switches_to_the_planned_parent(scenario: Scenario) -> None:
    """Its old parent may now be a descendant. Segments that make progress do not switch."""
    await scenario.plan(NEW)
    scenario.now = QUIET_S
    scenario.progress(1)
    scenario.torrents.follow_plan()
    assert scenario.announced == [0]
    assert scenario.offers[b"\0"] == [NEW]
    scenario.now = 1.9 * QUIET_S
    scenario.torrents.follow_plan()
    assert scenario.announced == [0]
    scenario.now = 2 * QUIET_S
    scenario.torrents.follow_plan()
    assert scenario.announced == [0, 1]


async def test_a_segment_that_stalls_at_its_planned_parent_is_not_restarted(
    scenario: Scenario,
) -> None:
    """The parent has no data yet, so asking again would not help."""
    scenario.now = 10 * QUIET_S
    scenario.torrents.follow_plan()
    assert scenario.announced == []


async def test_a_progressing_segment_switches_after_a_grace_period(scenario: Scenario) -> None:
    """The plan may have changed because the old parent is slow."""
    await scenario.plan(NEW)
    for moment in (0.0, 0.5, 1.0, 1.5, 2.0):
        scenario.now = moment
        scenario.progress(1)
        scenario.torrents.follow_plan()
        assert (1 in scenario.announced) is (moment >= CHANGE_PARENT_S)
    assert scenario.offers[b"\1"] == [NEW]
    scenario.now = 10.0
    scenario.progress(1)
    scenario.torrents.follow_plan()
    assert scenario.announced.count(1) == 1


async def test_a_plan_that_changes_back_switches_no_segment(scenario: Scenario) -> None:
    """Each change restarts the grace period."""
    for moment, parent in ((0.0, NEW), (1.5, OLD), (1.6, NEW), (3.0, NEW)):
        scenario.now = moment
        await scenario.plan(parent)
        scenario.progress(0)
        scenario.progress(1)
        scenario.torrents.follow_plan()
    assert scenario.announced == []


async def test_a_segment_started_without_a_parent_switches_to_the_planned_one() -> None:
    """No peer was dialled for it, and later segments would hide the stall."""
    scenario = Scenario()
    await scenario.plan(OLD)
    await scenario.plan()
    await scenario.start()
    scenario.torrents.follow_plan()
    await scenario.plan(NEW)
    scenario.torrents.follow_plan()
    assert [*scenario.offers.values()] == [[NEW], [NEW]]


async def test_a_dead_parent_is_dropped_even_without_a_replacement(scenario: Scenario) -> None:
    """Otherwise each failed probe would restart the timeout."""
    assert scenario.torrents.parent_of(0) == OLD
    scenario.torrents.parent_unreachable(OLD)
    await scenario.plan()
    assert scenario.torrents.parent_of(0) is None


@pytest.mark.parametrize(
    ("limit", "window"), [(0, 6), (100_000, 1), (1_999_999, 1), (3_000_000, 3), (50_000_000, 6)]
)
def test_a_slow_download_has_few_torrents_at_a_time(limit: int, window: int) -> None:
    """Many would all be silent while they wait for their share of the limit."""
    assert window_within(limit, 6) == window
