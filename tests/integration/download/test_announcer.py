"""The announcer reports a node's blobs to trackers over real HTTP."""

from __future__ import annotations

import asyncio

import pytest

from eagle_node.common.tasks import background
from eagle_node.common.values import digest_of
from eagle_node.download import announcer
from eagle_node.download.announcer import Announcer
from eagle_node.download.download import Download
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, PlanRequest
from tests.integration.download.builders import Parts, add_segment
from tests.integration.tracker.support import tracker
from tests.unit.cache.builders import content
from tests.unit.tracker.builders import node, node_id

DATA = content(1_000_000)


async def planned(client: TrackerClient, number: int) -> list[str]:
    """The peers in the plan of a node that wants `DATA`."""
    asked = PlanRequest(node=node(number), digest=digest_of(DATA), size=len(DATA))
    plan = await client.plan(asked)
    return [peer.node_id for peers in plan.stripes for peer in peers]


async def test_a_node_that_stops_is_in_no_plan_any_more(local: Parts) -> None:
    """It tells the tracker. A killed node would expire only after two intervals."""
    async with tracker() as server, TrackerClient([server.url]) as client:
        await local.seed(DATA)
        announcing = Announcer(lambda: node(1), client, local.downloads, 30.0)
        async with background(announcing.run(), name="announcing"):
            await announcing.report_soon()
            assert node_id(1) in await planned(client, 2)
        assert node_id(1) not in await planned(client, 3)


async def test_stopping_does_not_wait_for_trackers_that_are_gone(local: Parts) -> None:
    async with TrackerClient(["http://127.0.0.1:9"]) as client:
        announcing = Announcer(lambda: node(1), client, local.downloads, 30.0)
        async with asyncio.timeout(30), background(announcing.run(), name="announcing"):
            await announcing.report_soon()


class Listener(TrackerClient):
    """Records how many segments of its only blob a node announces; None: all."""

    def __init__(self) -> None:
        super().__init__([])
        self.heard: asyncio.Queue[int | None] = asyncio.Queue()

    async def announce(self, announcement: Announcement) -> bool:
        """Record an announcement."""
        for held in announcement.blobs:
            bits = held.segments
            self.heard.put_nowait(None if bits is None else int.from_bytes(bits).bit_count())
        return False


async def test_progress_is_announced_periodically_and_completion_at_once(
    local: Parts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a wave, the announcements of all nodes share one tracker's link."""
    monkeypatch.setattr(announcer, "_BATCH_S", 0.01)
    monkeypatch.setattr(announcer, "_PROGRESS_S", 1e6)
    may_write = asyncio.Semaphore(0)
    written: asyncio.Queue[int] = asyncio.Queue()

    async def source(download: Download) -> None:
        partial_blob = await download.begin(len(DATA))
        for index in partial_blob.missing():
            await may_write.acquire()
            await add_segment(download, DATA, index)
            written.put_nowait(index)

    listener = Listener()
    announcing = Announcer(lambda: node(1), listener, local.downloads, 1e6)
    async with asyncio.timeout(60), background(announcing.run(), name="announcing") as running:
        await local.start(DATA, source)
        assert await listener.heard.get() == 0
        for _ in range(2):
            may_write.release()
            await written.get()
            await asyncio.wait([running], timeout=0.1)  # for several reports
        assert listener.heard.empty()
        await announcing.report_soon()
        assert await listener.heard.get() == 2
        may_write.release()
        may_write.release()
        assert await listener.heard.get() is None
