"""A seeder downloads large blobs one after the other if one of them saturates its link."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from eagle_node.cache.partial_blob import ReadRequest
from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Digest, digest_of
from eagle_node.config.config import Config
from eagle_node.download.download import Download
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.download.origin_source import OriginSource
from eagle_node.registry.authorization import (
    AuthorizationCache,
    AuthorizationMemory,
    BlobPermission,
)
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import RangesNotSupported
from tests.integration.seeder.byte_source import MemorySource
from tests.integration.seeder.clients import RIGHT, Checker, refusal
from tests.integration.torrent.rig import Rig, read_range, rig
from tests.unit.cache.builders import MIB, content

SIZE = 3 * MIB + 7
RATE = MIB
"""Bytes/s of the link, as far as the seeder knows it."""
REPOSITORY = Repository("registry.test", "team/app")
POLL_S = 0.25
"""Real seconds within which a queued download reads the clock again."""


class Registry:
    """The part of `RegistryClient` that a seeder needs; every blob has a scripted source of its
    own.
    """

    def __init__(self) -> None:
        self.sources: dict[Digest, MemorySource] = {}
        self.asked_size: list[Digest] = []
        self.refusal: EagleError | None = None

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """By a HEAD."""
        self.asked_size.append(blob.digest)
        if self.refusal is not None:
            raise self.refusal
        return BlobPermission(size=len(self.sources[blob.digest].data))

    @asynccontextmanager
    async def open_blob(
        self, blob: BlobRef, *, start: int, stop: int | None, credentials: Credentials
    ) -> AsyncIterator[SimpleNamespace]:
        """By a GET."""
        async with self.sources[blob.digest].open(start, stop) as stream:
            yield SimpleNamespace(
                size=stream.size, ignores_range=stream.ignores_range, chunks=lambda: stream.chunks
            )


class Seeder:
    """Fetches blobs from `Registry`. Each stalls after its first MiB."""

    def __init__(self, node: Rig) -> None:
        self.node = node
        self.now = 0.0
        self.registry = Registry()
        authorizations = AuthorizationCache(Checker(), AuthorizationMemory(60.0, 60.0, 60.0))
        client_for = cast(RegistryClient, self.registry)
        self.origins = OriginSource(client_for, authorizations, Config(), None)
        self.scheduler = self.origins.scheduler = OriginScheduler(lambda: self.now)
        self.scheduler.link_rate = lambda: RATE

    async def ask(self, seed: int, *, size: int = SIZE) -> tuple[Download, MemorySource]:
        """Request a blob."""
        data = content(size, seed)
        source = self.registry.sources[digest_of(data)] = MemorySource(data)
        source.hold_at = MIB
        source.may_send.clear()
        blob = BlobRef(REPOSITORY, digest_of(data))
        fill = self.origins.source(blob, RIGHT)
        download = await self.node.downloads.start(blob.digest, fill, whole=True)
        assert download is not None
        return download, source

    async def start_download(self, seed: int) -> tuple[Download, MemorySource]:
        """Request a blob, and wait for its first MiB."""
        download, source = await self.ask(seed)
        await source.until(lambda source: source.sent >= MIB)
        return download, source

    async def pass_time(self, seconds: float) -> None:
        """Advance the seeder's clock, and let queued downloads see it."""
        self.now += seconds
        await asyncio.sleep(POLL_S)

    async def pass_with_link_full(self, seconds: float) -> None:
        """Advance the clock while the active download saturates the link."""
        for _ in range(round(seconds)):
            self.now += 1.0
            self.scheduler.record_bytes(RATE)
            await asyncio.sleep(POLL_S)


@pytest.fixture
async def seeder(tmp_path: Path) -> AsyncIterator[Seeder]:
    async with rig(tmp_path / "cache") as node:
        running = Seeder(node)
        yield running
        await running.origins.aclose()


@pytest.fixture
def listener(seeder: Seeder) -> Iterator[None]:
    """Another node waits for segments."""
    with ExitStack() as stack:
        stack.enter_context(seeder.scheduler.has_downloaders())
        yield


def release(source: MemorySource) -> None:
    """Let the source send the rest."""
    source.may_send.set()


async def finish(sources: Iterable[MemorySource], downloads: Iterable[Download]) -> None:
    """Let the sources send the rest, and wait for the downloads."""
    for source in sources:
        release(source)
    async with asyncio.timeout(30):
        for download in downloads:
            await download.wait_finished()


@pytest.mark.usefixtures("listener")
async def test_a_saturated_link_queues_the_next_blob_with_a_size_and_no_connection(
    seeder: Seeder,
) -> None:
    first, fills = await seeder.start_download(1)
    second, later = await seeder.ask(2)
    partial_blob = await second.wait_opened()
    await seeder.pass_time(1.0)
    assert (partial_blob.layout.size, later.opened) == (SIZE, [])
    assert seeder.scheduler.awaits(second)
    assert not seeder.scheduler.awaits(first)
    await finish((fills, later), (first, second))
    assert later.opened == [(0, None)]
    assert seeder.registry.asked_size == [second.digest]


@pytest.mark.usefixtures("listener")
async def test_queued_blobs_start_in_request_order(seeder: Seeder) -> None:
    _, fills = await seeder.start_download(1)
    second, later = await seeder.ask(2)
    third, last = await seeder.ask(3)
    await second.wait_opened()
    await third.wait_opened()
    release(fills)
    await later.until(lambda source: source.sent >= MIB)
    await seeder.pass_time(0.5)
    assert last.opened == []
    await finish((later, last), (second, third))


@pytest.mark.usefixtures("listener")
async def test_the_next_blob_starts_if_the_link_is_not_saturated(seeder: Seeder) -> None:
    """A registry may limit each connection. The measurement takes a second."""
    first, fills = await seeder.start_download(1)
    second, later = await seeder.ask(2)
    await second.wait_opened()
    await seeder.pass_time(0.5)
    assert later.opened == []
    await seeder.pass_time(1.5)
    await later.until(lambda source: source.live == 1)
    assert fills.live == 1
    await finish((fills, later), (first, second))


async def test_without_waiting_peers_layers_download_in_parallel_after_a_second(
    seeder: Seeder,
) -> None:
    first, fills = await seeder.start_download(1)
    second, later = await seeder.ask(2)
    await second.wait_opened()
    await seeder.pass_time(1.0)
    await later.until(lambda source: source.live == 1)
    await finish((fills, later), (first, second))


def _of_unknown_link(seeder: Seeder) -> int:
    seeder.scheduler.link_rate = lambda: 0
    return SIZE


@pytest.mark.usefixtures("listener")
@pytest.mark.parametrize("size", [lambda seeder: RATE - 1, _of_unknown_link])
async def test_small_blobs_and_unmeasured_links_are_not_queued(
    seeder: Seeder, size: Callable[[Seeder], int]
) -> None:
    first, fills = await seeder.start_download(1)
    second, now = await seeder.ask(2, size=size(seeder))
    await now.until(lambda source: source.live == 1)
    await finish((fills, now), (first, second))


@pytest.mark.usefixtures("listener")
async def test_a_range_request_is_not_queued(seeder: Seeder) -> None:
    first, fills = await seeder.start_download(1)
    second, now = await seeder.ask(2)
    partial_blob = await second.wait_opened()
    partial_blob.requests[object()] = ReadRequest(ByteRange(2 * MIB, SIZE), 2 * MIB)
    await now.until(lambda source: source.live > 0)
    await finish((fills, now), (first, second))


@pytest.mark.usefixtures("listener")
async def test_a_denial_is_reported_without_queueing(seeder: Seeder) -> None:
    first, fills = await seeder.start_download(1)
    seeder.registry.refusal = refusal()
    second, later = await seeder.ask(2)
    with pytest.raises(Denied):
        await second.wait_opened()
    assert later.opened == []
    await finish((fills,), (first,))


@pytest.mark.usefixtures("listener")
@pytest.mark.parametrize(
    "answer", [Denied("no HEAD", status=405, code="UNSUPPORTED"), Unavailable("no answer")]
)
async def test_a_blob_of_unknown_size_is_not_queued(seeder: Seeder, answer: EagleError) -> None:
    """Clients need the size for the response headers."""
    first, fills = await seeder.start_download(1)
    seeder.registry.refusal = answer
    second, now = await seeder.ask(2)
    await now.until(lambda source: source.live == 1)
    await finish((fills, now), (first, second))


@pytest.mark.usefixtures("listener")
async def test_a_queued_blob_gets_an_occasional_segment_to_keep_readers_alive(
    seeder: Seeder,
) -> None:
    first, fills = await seeder.start_download(1)
    second, later = await seeder.ask(2)
    partial_blob = await second.wait_opened()
    await seeder.pass_with_link_full(12.0)
    async with asyncio.timeout(30):
        while not partial_blob.have:
            await partial_blob.wait_changed()
    segment = partial_blob.layout.segments[0]
    assert later.opened == [(0, segment.stop)]
    assert seeder.scheduler.awaits(second)
    await finish((fills, later), (first, second))
    assert later.opened == [(0, segment.stop), (segment.stop, SIZE)]


@pytest.mark.usefixtures("listener")
@pytest.mark.parametrize("break_with", [None, Unavailable("the connection broke")])
async def test_a_dropped_keep_alive_segment_is_resumed_at_the_exact_byte(
    seeder: Seeder, break_with: EagleError | None
) -> None:
    first, fills = await seeder.start_download(1)
    second, later = await seeder.ask(2)
    later.break_at = lambda number: 100 << 10 if number == 0 else None
    later.break_with = break_with
    partial_blob = await second.wait_opened()
    segment = partial_blob.layout.segments[0]
    reading = asyncio.create_task(
        read_range(seeder.node, second.digest, segment.start, segment.stop)
    )
    await seeder.pass_with_link_full(12.0)
    async with asyncio.timeout(30):
        assert await reading == later.data[segment.start : segment.stop]
    assert later.opened == [(0, segment.stop), (100 << 10, segment.stop)]
    await finish((fills, later), (first, second))


@pytest.mark.usefixtures("listener")
async def test_a_queued_blob_starts_if_the_registry_has_no_ranges(seeder: Seeder) -> None:
    first, fills = await seeder.start_download(1)
    second, later = await seeder.ask(2)
    later.refuse = lambda number: (
        RangesNotSupported("only the whole is sent") if number == 0 else None
    )
    await second.wait_opened()
    await seeder.pass_with_link_full(12.0)
    await later.until(lambda source: source.live == 1)
    await finish((fills, later), (first, second))
    assert later.opened[1:] == [(0, None)]
