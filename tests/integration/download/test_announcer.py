"""The announcer reports a node's blobs to trackers over real HTTP."""

from __future__ import annotations

import asyncio
from functools import partial

from eagle_node.common.tasks import background
from eagle_node.common.values import digest_of
from eagle_node.download.announcer import Announcer
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement
from tests.integration.download.builders import Parts, Script, add_segment
from tests.integration.tracker.support import tracker
from tests.support.waiting import until, until_value
from tests.unit.cache.builders import content
from tests.unit.tracker.builders import node

DATA = content(1_000_000)


async def test_a_node_that_stops_is_no_holder_any_more(local: Parts) -> None:
    """It tells the tracker. A killed node would expire only after two intervals."""
    async with tracker() as server, TrackerClient([server.url], timeout_s=60) as client:
        await local.seed(DATA)
        holders = partial(client.holders, digest_of(DATA), node(2))
        announcing = Announcer(lambda: node(1), client, local.downloads, 30.0)
        async with background(announcing.run(), name="announcing"):
            await until(holders)
        await until_value(holders, lambda found: not found, timeout=20)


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


async def test_progress_is_announced_periodically_and_completion_at_once(local: Parts) -> None:
    """In a wave, the announcements of all nodes share one tracker's link."""
    now, checked, listener = 0.0, asyncio.Event(), Listener()

    def clock() -> float:
        checked.set()
        return now

    download = await local.open(DATA, source := Script(DATA, before="write"))
    announcing = Announcer(lambda: node(1), listener, local.downloads, 1e6, clock)
    async with background(announcing.run(), name="announcing"):
        assert await listener.heard.get() == 0
        await add_segment(download, DATA, 1)
        checked.clear()
        await checked.wait()
        assert listener.heard.empty()
        await announcing.report_soon()
        assert await listener.heard.get() == 1
        await add_segment(download, DATA, 2)
        now = 60.0
        assert await listener.heard.get() == 2
        source.proceed()
        assert await listener.heard.get() is None
