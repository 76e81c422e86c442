"""A seeder downloads large blobs one after the other if one of them saturates its link."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest

from eagle_node.cache.window import Reading
from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.download.download import Download
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.responses import RangesNotSupported
from tests.integration.download.builders import (
    RIGHT,
    LocalNode,
    MemorySource,
    Nodes,
    blob_of,
    refusal,
    token_for,
)
from tests.support import MIB
from tests.support.layers import random_bytes

SIZE = 3 * MIB + 7
RATE = MIB
"""Bytes/s of the link, as far as the seeder knows it."""
POLL_S = 0.25
"""Real seconds within which a queued download reads the clock again."""


class Seeder:
    """Fetches blobs for another node. Each stalls after its first MiB."""

    node: LocalNode

    def __init__(self) -> None:
        self.now = 0.0
        self.rate = RATE
        self.peer = ExitStack()
        """Another node waits for segments until this is closed."""
        self.downloads: list[Download] = []
        self.sources: list[MemorySource] = []

    async def start(self, nodes: Nodes) -> None:
        self.node = await nodes.start(clock=lambda: self.now, link_rate=lambda: self.rate)
        self.peer.enter_context(self.node.scheduler.has_downloaders())

    async def request(
        self, size: int = SIZE, who: Credentials = RIGHT
    ) -> tuple[Download, MemorySource]:
        """Request another blob."""
        source = self.node.origins.add(random_bytes(size, len(self.sources)), hold_at=MIB)
        request = await self.node.manager.request(blob_of(source.data), who)
        download = self.node.downloads.start(request)
        download.add_client(request)
        self.downloads.append(download)
        self.sources.append(source)
        return download, source

    async def pass_time(self, seconds: float) -> None:
        """Advance the seeder's clock, and let queued downloads see it."""
        self.now += seconds
        await asyncio.sleep(POLL_S)

    async def pass_keepalive(self) -> None:
        """Let 12 seconds pass in which the first download saturates the link."""
        await self.pass_time(0.0)
        for _ in range(12):
            self.now += 1.0
            self.node.scheduler.record_bytes(RATE)
        await self.pass_time(0.0)

    async def finish(self) -> None:
        """Let the sources send the rest, and wait for the downloads."""
        for source in self.sources:
            source.may_send.set()
        await asyncio.gather(*(download.wait_finished() for download in self.downloads))


@pytest.fixture
async def seeder(nodes: Nodes) -> AsyncIterator[Seeder]:
    """Its first download is under way."""
    running = Seeder()
    await running.start(nodes)
    first, _ = await running.request()
    await running.node.until_received(first.first.blob, MIB)
    yield running
    await running.finish()


async def test_a_saturated_link_queues_the_next_blob_with_a_size(seeder: Seeder) -> None:
    """It has no connection meanwhile."""
    second, source = await seeder.request()
    assert (await second.wait_opened()).size == SIZE
    await seeder.pass_time(1.0)
    assert (source.opened, seeder.node.scheduler.queued) == ([], {second})
    await seeder.finish()
    assert (source.opened, seeder.node.origins.checked) == ([(0, None)], [RIGHT])


async def test_queued_blobs_start_in_request_order(seeder: Seeder) -> None:
    second, earlier = await seeder.request()
    third, later = await seeder.request()
    await asyncio.gather(second.wait_opened(), third.wait_opened())
    seeder.sources[0].may_send.set()
    await earlier.until(sent=MIB)
    await seeder.pass_time(0.5)
    assert later.opened == []


@pytest.mark.parametrize("has_peer", [True, False])
async def test_the_next_blob_starts_if_the_link_is_idle_or_no_peer_waits(
    seeder: Seeder, has_peer: bool
) -> None:
    """A registry may limit each connection. The measurement takes a second."""
    if not has_peer:
        seeder.peer.close()
    second, source = await seeder.request()
    await second.wait_opened()
    await seeder.pass_time(0.5)
    assert source.opened == []
    await seeder.pass_time(1.5 if has_peer else 0.5)
    await source.until(opened=1)
    assert seeder.sources[0].live == 1


@pytest.mark.parametrize(
    ("size", "rate", "head"),
    [
        pytest.param(RATE - 1, RATE, None, id="small blob"),
        pytest.param(SIZE, 0, None, id="unmeasured link"),
        pytest.param(SIZE, RATE, Denied("no", status=405, code="UNSUPPORTED"), id="no HEAD"),
        pytest.param(SIZE, RATE, Unavailable("no answer"), id="unknown size"),
    ],
)
async def test_some_blobs_are_not_queued(
    seeder: Seeder, size: int, rate: int, head: EagleError | None
) -> None:
    """Clients need the size for the response headers."""
    seeder.rate = rate
    seeder.node.origins.head = head
    await (await seeder.request(size))[1].until(opened=1)


@pytest.mark.parametrize(("named", "heads"), [(RATE - 1, 0), (SIZE, 1)])
async def test_a_blob_that_its_manifest_calls_small_costs_no_head_request(
    seeder: Seeder, named: int, heads: int
) -> None:
    """Its real size is the origin's all the same."""
    seeder.node.known_sizes[blob_of(random_bytes(SIZE, 1)).digest] = named
    second, _ = await seeder.request()
    assert (await second.wait_opened()).size == SIZE
    assert len(seeder.node.origins.checked) == heads


async def test_a_blob_leaves_the_queue_before_its_clients_token_expires(seeder: Seeder) -> None:
    seeder.node.origins.allowed.add(token := token_for(20))
    _, source = await seeder.request(who=token)
    await source.until(opened=1)
    assert source.opened == [(0, None)]


async def test_a_range_request_is_not_queued(seeder: Seeder) -> None:
    second, source = await seeder.request()
    with (await second.wait_opened()).window.cursor(Reading.CLIENT, ByteRange(2 * MIB, SIZE)):
        await source.until(opened=1)


async def test_a_denial_is_reported_without_queueing(seeder: Seeder) -> None:
    seeder.node.origins.head = refusal()
    _, source = await seeder.request()
    with pytest.raises(Denied):
        await seeder.downloads.pop().wait_opened()
    assert source.opened == []


@pytest.mark.parametrize("break_with", [None, Unavailable("the connection broke")])
async def test_a_queued_blob_gets_an_occasional_segment_to_keep_readers_alive(
    seeder: Seeder, break_with: EagleError | None
) -> None:
    """If its connection breaks, it is resumed at the exact byte."""
    second, source = await seeder.request()
    source.breaks = {0: 100 << 10}
    source.break_with = break_with
    stop = (await second.wait_opened()).layout.segments[0].stop
    await seeder.pass_keepalive()
    await seeder.node.until_received(second.first.blob, stop)
    assert (source.opened, seeder.node.scheduler.queued) == (
        [(0, stop), (100 << 10, stop)],
        {second},
    )
    await seeder.finish()
    assert source.opened[2:] == [(stop, None)]


async def test_a_queued_blob_starts_if_the_registry_has_no_ranges(seeder: Seeder) -> None:
    second, source = await seeder.request()
    source.refusals = {0: RangesNotSupported("only the whole is sent")}
    await second.wait_opened()
    await seeder.pass_keepalive()
    await source.until(opened=2)
    assert source.opened[1:] == [(0, None)]
