"""Prefetching is limited, yields to requested blobs, and uses the client's credentials."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from eagle_node.common.errors import Denied
from eagle_node.common.metrics import by_label
from eagle_node.common.ranges import ByteRange
from eagle_node.download.prefetcher import CACHE_SHARE, UNREQUESTED_S
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from tests.integration.download.builders import RIGHT, WRONG, LocalNode, Nodes, blob_of
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

SIZE = MIB + 7
HELD = MIB // 4
CONTENTS = [random_bytes(SIZE, number) for number in range(5)]
BLOBS = [blob_of(data) for data in CONTENTS]


class Seeder:
    """A prefetcher before a registry with five blobs. Those in ``held`` stall after `HELD`."""

    def __init__(self, nodes: Nodes, node: LocalNode, held: tuple[int, ...]) -> None:
        self._nodes = nodes
        self.node = node
        self.sources = [
            node.origins.add(data, hold_at=HELD if number in held else None)
            for number, data in enumerate(CONTENTS)
        ]

    def note(self, *numbers: int, who: Credentials = RIGHT) -> None:
        """A manifest that names these blobs was read."""
        for number in numbers:
            self.node.prefetcher.note(BLOBS[number], SIZE, who)
            self.node.prefetcher.check()

    def request(self, number: int, wanted: ByteRange | None = None) -> asyncio.Task[bytes]:
        self.node.prefetcher.requested(BLOBS[number].digest)
        return self._nodes.start_reading(self.node, BLOBS[number], wanted)

    async def until_cached(self, *numbers: int) -> None:
        await until(lambda: all(BLOBS[each].digest in self.node.cache for each in numbers))

    def outcomes(self) -> dict[str, int]:
        return by_label(self.node.metrics.prefetches)


async def start(nodes: Nodes, *held: int, **options: Any) -> Seeder:
    return Seeder(nodes, await nodes.start(**options), held)


async def settle() -> None:
    """Run the event loop until all tasks wait."""
    for _ in range(50):
        await asyncio.sleep(0.002)


async def test_a_range_request_stops_the_prefetch_of_its_blob(nodes: Nodes) -> None:
    """A claimed segment is finished. The source's own count also has the chunks that it queues."""
    seeder = await start(nodes, 0, linger_s=0.05)
    source = seeder.sources[0]
    seeder.note(0)
    await source.until(sent=HELD)
    reading = seeder.request(0, ByteRange(SIZE - 5, SIZE))
    await source.until(opened=2)
    [download] = seeder.node.downloads.running()
    source.may_send.set()
    assert await reading == source.data[-5:]
    await seeder.node.until_idle()
    assert HELD <= download.received <= SIZE * 0.6
    assert await seeder.request(0) == source.data


async def test_a_blob_of_which_ranges_were_read_is_not_prefetched(nodes: Nodes) -> None:
    seeder = await start(nodes, linger_s=0.0)
    await seeder.request(0, ByteRange(0, 9))
    await seeder.node.until_idle()
    seeder.note(0, 1)
    await seeder.until_cached(1)
    assert len(seeder.sources[0].opened) == 1


async def test_a_blob_is_prefetched_once_with_the_clients_credentials(nodes: Nodes) -> None:
    seeder = await start(nodes)
    for _ in range(20):
        seeder.note(0, 1)
    await seeder.until_cached(0, 1)
    seeder.note(0, 1)
    assert [source.opened for source in seeder.sources[:2]] == [[(0, None)]] * 2
    assert (seeder.node.origins.fetched, seeder.outcomes()) == ([RIGHT, RIGHT], {"started": 2})
    await seeder.node.authorizations.check(BLOBS[0], RIGHT)
    assert seeder.node.origins.checked == []


async def test_one_blob_is_prefetched_at_a_time_in_manifest_order(nodes: Nodes) -> None:
    seeder = await start(nodes, 0, 1, 2)
    seeder.note(0, 1, 2)
    for number, source in enumerate(seeder.sources[:3]):
        await source.until(sent=HELD)
        await settle()
        assert len(seeder.node.origins.fetched) == number + 1
        source.may_send.set()
    await seeder.until_cached(0, 1, 2)


@pytest.mark.parametrize("is_requested", [False, True])
async def test_a_prefetch_pauses_for_a_requested_blob(nodes: Nodes, is_requested: bool) -> None:
    """It resumes on its connection when that blob is done, or when it is requested itself."""
    seeder = await start(nodes, 0, 1)
    prefetched, requested, queued, *_ = seeder.sources
    seeder.note(0)
    await prefetched.until(sent=HELD)
    seeder.request(1)
    await requested.until(sent=HELD)
    prefetched.may_send.set()
    seeder.note(2)
    await settle()
    assert prefetched.sent < len(prefetched.data), "the rest of a segment may come"
    assert queued.opened == []
    if is_requested:
        await seeder.request(0)
        assert requested.live == 1
    requested.may_send.set()
    await seeder.until_cached(0, 1, 2)
    assert prefetched.opened == [(0, None)]


async def test_a_queued_blob_starts_at_once_when_requested(nodes: Nodes) -> None:
    seeder = await start(nodes, 0)
    seeder.request(0)
    await seeder.sources[0].until(opened=1)
    seeder.note(1)
    await seeder.request(1)
    seeder.sources[0].may_send.set()
    await seeder.until_cached(0, 1)
    await settle()
    assert (seeder.sources[1].opened, seeder.outcomes()) == ([(0, None)], {})


async def test_a_blob_that_this_or_another_node_has_causes_no_request(nodes: Nodes) -> None:
    seeder = await start(nodes)
    await seeder.node.add(CONTENTS[0])
    seeder.note(0, who=WRONG)
    await settle()
    seeder.node.tracker.add_holders(await nodes.start())
    seeder.note(1)
    await settle()
    assert seeder.node.origins.fetched == seeder.node.origins.checked == []


async def test_a_blob_that_a_former_seeder_fetches_is_not_prefetched(nodes: Nodes) -> None:
    """The part of a node that is no seeder does not count."""
    seeder = await start(nodes, has_elections=True)
    former = await nodes.start()
    seeder.node.use_seeders(seeder.node, former)
    seeder.node.tracker.add_partial_holders(former)
    seeder.note(0)
    await until(lambda: seeder.node.tracker.look_ups)
    seeder.node.tracker.known_holders.clear()
    seeder.node.tracker.add_partial_holders(await nodes.start())
    seeder.note(1)
    await seeder.until_cached(1)
    assert seeder.sources[0].opened == []


async def test_a_denied_prefetch_gives_no_permission_and_blocks_no_client(nodes: Nodes) -> None:
    seeder = await start(nodes)
    seeder.note(0, who=WRONG)
    await seeder.sources[0].until(opened=1)
    await seeder.node.until_idle()
    with pytest.raises(Denied):
        await seeder.node.authorizations.check(BLOBS[0], WRONG)
    await seeder.request(0)
    assert seeder.node.origins.fetched == [WRONG, RIGHT]


async def test_a_denied_anonymous_prefetch_is_not_repeated_for_a_while(nodes: Nodes) -> None:
    times = [0.0]
    seeder = await start(nodes, clock=lambda: times[-1])
    steps: list[tuple[float, Credentials, int]]
    steps = [(0, ANONYMOUS, 1), (0, ANONYMOUS, 1), (0, WRONG, 2), (UNREQUESTED_S + 1, ANONYMOUS, 3)]
    for now, who, opened in steps:
        times.append(now)
        seeder.note(0, who=who)
        await seeder.sources[0].until(opened=opened)
        await settle()
    assert seeder.node.origins.fetched == [ANONYMOUS, WRONG, ANONYMOUS]


async def test_prefetched_bytes_that_no_client_requests_are_limited(nodes: Nodes) -> None:
    times = [0.0]
    seeder = await start(nodes, prefetch_limit=2 * SIZE, clock=lambda: times[-1])
    seeder.note(0, 1, 2)
    await seeder.until_cached(0, 1)
    seeder.note(2)
    assert seeder.outcomes() == {"started": 2, "no_space": 2}
    seeder.node.prefetcher.requested(BLOBS[0].digest)
    seeder.note(2)
    await seeder.until_cached(2)
    times.append(UNREQUESTED_S + 1)
    seeder.note(3, 4)
    await seeder.until_cached(3, 4)


@pytest.mark.parametrize(
    ("cache", "limit", "started"), [(CACHE_SHARE * SIZE, 9 * SIZE, 1), (0, 0, 0)]
)
async def test_prefetching_stays_within_its_share_of_the_cache_and_its_limit(
    nodes: Nodes, cache: int, limit: int, started: int
) -> None:
    seeder = await start(nodes, cache_size=cache, prefetch_limit=limit)
    seeder.note(0, 1)
    await seeder.until_cached(*range(started))
    assert len(seeder.node.origins.fetched) == started
    assert seeder.outcomes()["no_space"] == 2 - started


async def test_stopping_cancels_active_and_queued_prefetches(nodes: Nodes) -> None:
    seeder = await start(nodes, 0)
    seeder.note(0, 1)
    await seeder.sources[0].until(opened=1)
    await seeder.node.stop()
    assert (seeder.sources[0].live, seeder.sources[1].opened) == (0, [])


async def test_the_limit_follows_a_new_size_of_the_cache(nodes: Nodes) -> None:
    seeder = await start(nodes)
    seeder.node.cache.space.resize(CACHE_SHARE * SIZE)
    seeder.note(0, 1)
    assert seeder.outcomes() == {"no_space": 1}
    seeder.node.cache.space.resize(2 * CACHE_SHARE * SIZE)
    seeder.note(1)
    await seeder.until_cached(0, 1)
