"""Which peers the torrents of a download dial when the plan changes."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from eagle_node.common.values import InfoHash
from eagle_node.config.config import Config
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download
from eagle_node.download.p2p_source import window_within
from eagle_node.download.plan_follower import PlanFollower
from eagle_node.download.transports import CHANGE_PARENT_S, QUIET_S, SegmentTransfers
from eagle_node.torrent.metainfo import torrent_from_root
from eagle_node.torrent.session import TorrentProgressed
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import PeerAddress, Plan, PlanRequest
from tests.integration.download.builders import LOOPBACK, Parts, Script, download_context, own_node
from tests.unit.cache.builders import MIB, content
from tests.unit.tracker.builders import node_id

OLD, NEW = (PeerAddress(node_id=node_id(n), host=LOOPBACK, port=n) for n in (1, 2))


class Tracker(TrackerClient):
    parents: tuple[PeerAddress, ...] = ()

    async def plan(self, request: PlanRequest, **_: object) -> Plan:
        return Plan(stripes=(self.parents,), interval_s=1.0)


class Child:
    """Transfers segments 0 and 1 of a download."""

    def __init__(self, context: DownloadContext, download: Download, tracker: Tracker) -> None:
        self.now, self.download, self.tracker = 0.0, download, tracker
        self.peers = context.local_tracker.peers
        context = replace(context, clock=lambda: self.now)
        self.plans = PlanFollower(context)
        self.transfers = SegmentTransfers(context, download, self.plans)

    async def plan(self, *parents: PeerAddress) -> None:
        self.tracker.parents = parents
        await self.plans.request(self.download.partial_blob, parent_failed=False)

    async def start(self, *parents: PeerAddress) -> None:
        await self.plan(*parents)
        for segment in self.download.partial_blob.layout.segments[:2]:
            self.download.add_announced(torrent_from_root(b"7" * 32, self.download.digest, segment))
            self.transfers.prepare(segment.index)
            self.transfers.start(segment.index)
        assert [*self.peers.values()] == [[parent] for parent in parents] * 2

    def dialled_at(self, now: float, *progressing: int) -> dict[int, PeerAddress]:
        """Follow the plan. Returns the segments that dial a parent."""
        self.now = now
        for index in progressing:
            self.transfers.progressed(index, TorrentProgressed(InfoHash(b""), 1 + int(now * 100)))
        self.peers.clear()
        self.transfers.follow_plan()
        return {self.download.downloading[each]: peer for each, (peer,) in self.peers.items()}


@pytest.fixture
async def child(local: Parts) -> AsyncIterator[Child]:
    download = await local.open(content(3 * MIB), Script(content(3 * MIB), before="write"))
    tracker, config = Tracker([]), Config(transport="bittorrent")
    async with download_context(local, own_node(), tracker, config) as context:
        made = Child(context, download, tracker)
        async with made.transfers:
            yield made


async def test_a_stalled_segment_switches_to_the_planned_parent(child: Child) -> None:
    """Its old parent may now be a descendant. Segments that make progress do not switch."""
    await child.start(OLD)
    with socket.create_server((LOOPBACK, 0)) as listener:
        await child.plan(new := replace(NEW, port=listener.getsockname()[1]))
        assert child.dialled_at(QUIET_S, 1) == {0: new}
        assert child.dialled_at(1.9 * QUIET_S) == {}
        assert child.dialled_at(2 * QUIET_S) == {1: new}
        listener.setblocking(False)
        (await asyncio.get_running_loop().sock_accept(listener))[0].close()


async def test_a_segment_that_stalls_at_its_planned_parent_is_not_restarted(child: Child) -> None:
    """The parent has no data yet, so asking again would not help."""
    await child.start(OLD)
    assert child.dialled_at(10 * QUIET_S) == {}


async def test_a_progressing_segment_switches_after_a_grace_period(child: Child) -> None:
    """The plan may have changed because the old parent is slow."""
    await child.start(OLD)
    await child.plan(NEW)
    for now in (0.0, 0.5, 1.0, 1.5, 2.0, 10.0):
        assert child.dialled_at(now, 1).get(1) == (NEW if now == CHANGE_PARENT_S else None)


async def test_a_plan_that_changes_back_switches_no_segment(child: Child) -> None:
    """Each change restarts the grace period."""
    await child.start(OLD)
    for now, parent in ((0.0, NEW), (1.5, OLD), (1.6, NEW), (3.0, NEW)):
        await child.plan(parent)
        assert child.dialled_at(now, 0, 1) == {}


async def test_a_segment_started_without_a_parent_switches_to_the_planned_one(child: Child) -> None:
    """No peer was dialled for it, and later segments would hide the stall."""
    await child.plan(OLD)
    await child.start()
    assert child.dialled_at(0) == {}
    await child.plan(NEW)
    assert child.dialled_at(0) == {0: NEW, 1: NEW}


async def test_a_dead_parent_is_dropped_even_without_a_replacement(child: Child) -> None:
    """Otherwise each failed probe would restart the timeout."""
    await child.start(OLD)
    assert child.transfers.parent_of(0) == OLD
    child.transfers.parent_unreachable(OLD)
    await child.plan()
    assert child.transfers.parent_of(0) is None


@pytest.mark.parametrize(
    ("limit", "window"), [(0, 6), (100_000, 1), (1_999_999, 1), (3_000_000, 3), (50_000_000, 6)]
)
def test_a_slow_download_has_few_torrents_at_a_time(limit: int, window: int) -> None:
    """Many would all be silent while they wait for their share of the limit."""
    assert window_within(limit, 6) == window
