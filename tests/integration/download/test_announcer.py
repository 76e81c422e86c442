"""The announcer tells the trackers what a node has."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest

from eagle_node.cache.external import ExternalBlob, FileIdentity
from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background
from eagle_node.common.values import NodeId, digest_of
from eagle_node.download.announcer import ReceiveMeter
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement
from tests.integration.download.builders import (
    RIGHT,
    LocalNode,
    MemorySource,
    Nodes,
    ScriptedTracker,
    blob_of,
    once,
)
from tests.integration.tracker.support import tracker
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until, until_value
from tests.unit.cache.builders import ingest

DATA = random_bytes(MIB)
BLOB = blob_of(DATA)
SEGMENTS = layout_of(MIB).segments


def counts(node: LocalNode) -> list[int | None]:
    """How many segments of its only blob the node has announced each time; None: all."""
    rows = (held for each in node.tracker.announcements for held in each.blobs)
    return [None if r.segments is None else int.from_bytes(r.segments).bit_count() for r in rows]


async def announce_now(node: LocalNode) -> None:
    """Make the running announcer look for changes, and wait until it has."""
    node.downloads.fell_back.notify()
    await asyncio.sleep(0.01)


async def test_a_node_that_stops_is_no_holder_any_more(nodes: Nodes) -> None:
    """It tells the tracker. A killed node would expire only after two intervals."""
    async with tracker() as server:
        node = await nodes.start(tracker=server.client)
        await node.add(DATA)
        holders = partial(server.client.holders, BLOB.digest, (await nodes.start()).own.info())
        async with background(node.announcer.run(), name="announcing"):
            await until(holders)
        await until_value(holders, lambda found: not found)


async def test_stopping_does_not_wait_for_trackers_that_are_gone(nodes: Nodes) -> None:
    async with TrackerClient(["http://127.0.0.1:9"]) as client:
        announcer = (await nodes.start(tracker=client)).announcer
        async with asyncio.timeout(30), background(announcer.run(), name="announcing"):
            await announcer.report_soon(BLOB.digest)


async def test_the_calls_of_a_wave_share_an_announcement_that_fails(nodes: Nodes) -> None:
    """Each attempt lists the whole cache."""
    attempts = []

    class Counting(TrackerClient):
        async def announce(self, announcement: Announcement) -> bool:
            attempts.append(announcement)
            return await super().announce(announcement)

    async with Counting([]) as client:
        announcer = (await nodes.start(tracker=client, clock=lambda: 0.0)).announcer
        await asyncio.gather(*(announcer.report_soon(BLOB.digest) for _ in range(50)))
        assert len(attempts) == 1


async def test_progress_is_announced_periodically_and_completion_at_once(nodes: Nodes) -> None:
    """In a wave, the announcements of all nodes share one tracker's link."""
    times = [0.0]
    node = await nodes.start(clock=lambda: times[-1])
    node.origins.add(DATA)
    await node.read(BLOB, SEGMENTS[0].range)
    async with background(node.announcer.run(), name="announcing"):
        await once(node.tracker.changed, lambda: counts(node) == [1])
        await node.read(BLOB, SEGMENTS[1].range)
        await announce_now(node)
        assert counts(node) == [1]
        times.append(60.0)
        await announce_now(node)
        await once(node.tracker.changed, lambda: counts(node) == [1, 2])
        await node.read(BLOB, ByteRange(SEGMENTS[2].start, MIB))
        await node.until_idle()
        await announce_now(node)
        await once(node.tracker.changed, lambda: counts(node) == [1, 2, None])


async def test_a_blob_is_announced_anew_if_its_size_was_wrong(nodes: Nodes) -> None:
    """The segments of the two sizes differ in number."""
    node = await nodes.start(clock=lambda: 0.0)
    request = await node.manager.request(BLOB, RIGHT)
    node.origins.add(DATA).may_answer.clear()

    def sizes() -> list[int]:
        return [held.size for each in node.tracker.announcements for held in each.blobs]

    wrong = node.downloads.start(request, size=8 * MIB)
    file = await wrong.wait_opened()
    async with background(node.announcer.run(), name="announcing"):
        await until(lambda: sizes() == [8 * MIB])
        node.cache.discard(file, Unavailable("it has another size"))
        await node.downloads.start(request, size=MIB).wait_opened()
        await announce_now(node)
        await until(lambda: MIB in sizes(), timeout=5)


@pytest.mark.parametrize("is_seeder", [False, True])
async def test_the_start_of_a_pull_is_announced_at_once_only_by_its_seeder(
    nodes: Nodes, is_seeder: bool
) -> None:
    """The tracker knows the others from their requests for plans."""
    times = [0.0]
    seeder = await nodes.start(clock=lambda: times[-1])
    child = await nodes.start(seeder, clock=lambda: times[-1])
    seeder.origins.add(DATA, hold_at=SEGMENTS[0].stop)
    child.origins.add(DATA)
    node = seeder if is_seeder else child
    async with background(node.announcer.run(), name="announcing"):
        await once(node.tracker.changed, lambda: node.tracker.announcements)
        nodes.start_reading(child, BLOB)
        await child.until_received(BLOB, SEGMENTS[0].stop)
        await announce_now(node)
        assert bool(counts(node)) == is_seeder
        times.append(5.0)
        await once(node.tracker.changed, lambda: 1 in counts(node))


@pytest.mark.parametrize("event", ["time passes", "the pull ends", "eviction", "seeding"])
async def test_layers_are_announced_together_while_another_arrives(
    nodes: Nodes, event: str
) -> None:
    """Whatever makes the node call next takes them along."""
    times = [0.0]
    node = await nodes.start(clock=lambda: times[-1])

    async def start_fetch(data: bytes) -> MemorySource:
        source = node.origins.add(data, hold_at=SEGMENTS[0].stop)
        request = await node.manager.request(blob_of(data), RIGHT)
        node.downloads.start(request).add_client(request)
        await node.until_received(request.blob, SEGMENTS[0].stop)
        return source

    def is_announced(data: bytes) -> bool:
        rows = (row for each in node.tracker.announcements for row in each.blobs)
        return any(row.digest == blob_of(data).digest for row in rows)

    await node.add(b"old")
    source = await start_fetch(DATA)
    async with background(node.announcer.run(), name="announcing"):
        await once(node.tracker.changed, partial(is_announced, DATA))
        await ingest(node.cache, b"layer")
        await announce_now(node)
        assert not is_announced(b"layer")
        match event:
            case "time passes":
                times.append(5.0)
            case "the pull ends":
                source.may_send.set()
            case "eviction":
                await node.cache.space.drop(blob_of(b"old").digest)
            case "seeding":
                await start_fetch(random_bytes(MIB, 1))
        await once(node.tracker.changed, partial(is_announced, b"layer"))


async def test_a_blob_that_is_damaged_or_evicted_is_withdrawn(node: LocalNode) -> None:
    other = blob_of(b"other")
    await node.add(DATA)
    await node.add(b"other")
    async with background(node.announcer.run(), name="announcing"):
        await once(node.tracker.changed, lambda: counts(node) == [None, None])
        node.damage(BLOB, 0)
        assert not await node.cache.verify(BLOB.digest)
        await node.cache.space.drop(other.digest)
        await announce_now(node)

        def removed() -> set[str]:
            return {digest for each in node.tracker.announcements for digest in each.removed}

        await once(node.tracker.changed, lambda: removed() == {BLOB.digest, other.digest})


async def test_callers_that_wait_for_one_blob_share_one_announcement(nodes: Nodes) -> None:
    """A new seeder gets a call from each node of a wave, and has other news all the time."""
    async with tracker() as server:
        node = await nodes.start(tracker=server.client)
        await node.add(DATA)
        replies = asyncio.Queue[None]()

        def note_reply_and_more_news() -> None:
            replies.put_nowait(None)
            server.client.report_unreachable(NodeId("f" * 16))

        node.announcer.on_replies.append(note_reply_and_more_news)
        await asyncio.gather(*(node.announcer.report_soon(BLOB.digest) for _ in range(10)))
        await replies.get()
        assert replies.empty()


async def test_a_node_with_a_huge_data_set_announces_its_largest_and_its_latest_blobs(
    nodes: Nodes, tmp_path: Path
) -> None:
    """A list of all would exceed the largest request that a tracker takes."""
    async with tracker() as server:
        node = await nodes.start(tracker=server.client)
        holders = partial(server.client.holders, node=(await nodes.start()).own.info())
        for number in range(100_000):
            identity = FileIdentity(0, 0, MIB if number == 50_000 else 1000, 0, 0)
            digest = digest_of(b"%d" % number)
            node.cache.add_external(ExternalBlob(digest=digest, path=tmp_path, identity=identity))
        async with background(node.announcer.run(), name="announcing"):
            await until(partial(holders, digest_of(b"50000")))
            await node.add(b"small and new")
            await until(partial(holders, digest_of(b"small and new")))


async def test_an_old_blob_of_a_huge_cache_is_announced_when_a_wave_needs_it(
    node: LocalNode, tmp_path: Path
) -> None:
    """It is neither among the largest blobs nor among the latest."""
    old = await ingest(node.cache, b"old")
    identity = FileIdentity(0, 0, MIB, 0, 0)
    for number in range(4000):
        digest = digest_of(b"large %d" % number)
        node.cache.add_external(ExternalBlob(digest=digest, path=tmp_path, identity=identity))
        latest = await ingest(node.cache, b"%d" % number)
    await node.announcer.report_soon(latest)
    await node.announcer.report_soon(old)
    sent = node.tracker.announcements
    await until(lambda: any(row.digest == old for each in sent for row in each.blobs))


def test_a_node_measures_its_rate_while_several_downloads_run() -> None:
    meter = ReceiveMeter()
    for now, received, downloads, rate, is_news in [
        (0, 0, 1, None, False),
        (1, 50, 3, None, False),
        (2, 1050, 3, 1000, False),
        (2.1, 1050, 3, 1000, False),
        (3, 1650, 2, 600, False),
        (4, 1950, 2, 300, True),
        (5, 4950, 2, 3000, True),
        (6, 5000, 1, None, False),
    ]:
        meter.observe(now, received, downloads)
        assert (meter.rate, meter.differs_from(1000)) == (rate, is_news)


async def test_progress_waits_as_long_as_a_busy_tracker_asks(nodes: Nodes) -> None:
    class BusyTracker(ScriptedTracker):
        def progress_interval_s(self, shortest_s: float) -> float:
            return 10.0

    times = [0.0]
    busy = BusyTracker()
    node = await nodes.start(clock=lambda: times[-1], tracker=busy)
    node.origins.add(DATA)
    await node.read(BLOB, SEGMENTS[0].range)
    async with background(node.announcer.run(), name="announcing"):
        await once(busy.changed, lambda: busy.announcements)
        await node.read(BLOB, SEGMENTS[1].range)
        times.append(9.0)
        await announce_now(node)
        assert not any(each.blobs for each in busy.announcements[1:])
        times.append(11.0)
        await once(busy.changed, lambda: any(each.blobs for each in busy.announcements[1:]))


async def test_a_keepalive_takes_the_progress_along(nodes: Nodes) -> None:
    """A tracker would take the node for idle, and close its connection."""
    times = [0.0]
    node = await nodes.start(clock=lambda: times[-1])
    node.origins.add(DATA)
    await node.read(BLOB, SEGMENTS[0].range)
    async with background(node.announcer.run(), name="announcing"):
        await once(node.tracker.changed, lambda: counts(node) == [1])
        await node.read(BLOB, SEGMENTS[1].range)
        node.announcer.roles_changed()
        times.append(3.0)
        await once(node.tracker.changed, lambda: len(node.tracker.announcements) > 1)
        assert counts(node) == [1, 2]
