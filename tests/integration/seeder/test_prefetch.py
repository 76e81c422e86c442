"""Prefetching is limited, yields to requested blobs, and uses the client's credentials."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from eagle_node.common.errors import Denied
from eagle_node.common.metrics import by_label
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.download.download import Download, Source
from eagle_node.download.manager import DownloadManager
from eagle_node.download.origin_scheduler import OriginScheduler, ScheduledSource
from eagle_node.download.origin_source import OriginFetch
from eagle_node.download.prefetcher import CACHE_SHARE, MAX_PARALLEL, UNREQUESTED_S, Prefetcher
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationMemory
from eagle_node.registry.credentials import ANONYMOUS, ClientCredentials, Credentials
from eagle_node.registry.names import BlobRef, Repository
from tests.integration.seeder.byte_source import MemorySource
from tests.integration.seeder.clients import RIGHT, Checker, refusal
from tests.integration.torrent.rig import Rig, origin_sending, read_range, read_whole, rig
from tests.unit.cache.builders import MIB, content, ingest

SIZE = 3 * MIB + 7
REPOSITORY = Repository("registry.test", "team/app")
LIMIT = 10 * SIZE
WRONG = ClientCredentials("Basic wrong")


class Seeder:
    """A prefetcher over a rig; every blob has a scripted source of its own."""

    def __init__(self, node: Rig, limit: int = LIMIT) -> None:
        self.node = node
        self.now = 0.0
        self.permits = OriginScheduler()
        self.checker = Checker()
        self.authorizations = AuthorizationCache(
            self.checker, AuthorizationMemory(60.0, 60.0, 60.0)
        )
        self.data = [content(SIZE, seed) for seed in range(12)]
        self.blobs = [BlobRef(REPOSITORY, digest_of(data)) for data in self.data]
        self.sources = {digest_of(data): MemorySource(data) for data in self.data}
        self.fetched_as: list[Credentials] = []
        self.prefetcher = Prefetcher(
            limit=limit,
            cache=node.cache,
            downloads=node.downloads,
            manager=DownloadManager(
                cache=node.cache,
                downloads=node.downloads,
                authorizations=self.authorizations,
                origin=self.origin,
                origin_checks=lambda blob, who: origin_sending(b""),
            ),
            scheduler=self.permits,
            metrics=node.metrics,
            clock=lambda: self.now,
        )

    def origin(self, blob: BlobRef, credentials: Credentials) -> Source:
        """As `OriginSource` makes it, with bytes from memory."""
        source = self.sources[blob.digest]

        async def fill(download: Download) -> None:
            self.fetched_as.append(credentials)
            with self.permits.active(download):
                in_order = ScheduledSource(source, self.permits, download)
                await OriginFetch(in_order, Config())(download)

        return fill

    def source(self, number: int) -> MemorySource:
        """The source of the n-th blob."""
        return self.sources[self.blobs[number].digest]

    def note(self, *numbers: int, size: int = SIZE, who: Credentials = RIGHT) -> None:
        """A manifest that names these blobs was read."""
        for number in numbers:
            self.prefetcher.note(self.blobs[number], size, who)
            self.prefetcher.check()

    async def ask(self, number: int) -> Download:
        """Request the n-th blob."""
        blob = self.blobs[number]
        self.prefetcher.requested(blob.digest)
        download = await self.node.downloads.start(
            blob.digest,
            self.origin(blob, RIGHT),
            whole=True,
            origins=self.authorizations.origins(blob),
        )
        assert download is not None
        return download

    async def until_cached(self, *numbers: int) -> None:
        """Wait for commits."""
        wanted = {self.blobs[number].digest for number in numbers}
        committed = asyncio.Event()
        self.node.cache.on_commit.append(lambda _: committed.set())
        async with asyncio.timeout(60):
            while not all(digest in self.node.cache for digest in wanted):
                committed.clear()
                await committed.wait()

    def outcomes(self) -> dict[str, int]:
        """The prefetch counters by outcome."""
        return by_label(self.node.metrics.prefetches)


@pytest.fixture
async def seeder(tmp_path: Path) -> AsyncIterator[Seeder]:
    async with rig(tmp_path / "cache") as node:
        running = Seeder(node)
        yield running
        running.prefetcher.check()
        await running.prefetcher.aclose()


def sent(count: int) -> Callable[[MemorySource], bool]:
    """Whether so many bytes have left the source."""
    return lambda source: source.sent >= count


def hold(source: MemorySource, at: int = MIB) -> None:
    """Stall a source."""
    source.hold_at = at
    source.may_send.clear()


async def settle() -> None:
    """Run the event loop until all tasks wait."""
    for _ in range(50):
        await asyncio.sleep(0.002)


async def test_a_range_request_stops_the_prefetch_of_its_blob(seeder: Seeder) -> None:
    source = seeder.source(0)
    hold(source)
    seeder.note(0)
    await source.until(sent(MIB))
    blob = seeder.blobs[0]
    download = await seeder.node.downloads.start(
        blob.digest,
        seeder.origin(blob, RIGHT),
        whole=False,
        origins=seeder.authorizations.origins(blob),
    )
    assert download is not None
    source.may_send.set()
    await download.wait_opened()
    place = SIZE - 100
    body = await read_range(seeder.node, blob.digest, place, SIZE)
    assert body == source.data[place:]
    assert source.sent <= 2 * MIB
    assert await read_whole(seeder.node, await seeder.ask(0)) == source.data


async def test_a_blob_is_prefetched_once_with_the_clients_credentials(seeder: Seeder) -> None:
    for _ in range(20):
        seeder.note(0, 1)
    await seeder.until_cached(0, 1)
    seeder.note(0, 1)
    assert [seeder.source(number).opened for number in (0, 1)] == [[(0, None)]] * 2
    assert seeder.fetched_as == [RIGHT, RIGHT]
    assert seeder.outcomes() == {"started": 2}
    await seeder.authorizations.check(seeder.blobs[0], RIGHT)
    assert seeder.checker.asked == []


async def test_few_blobs_are_prefetched_at_a_time_in_manifest_order(seeder: Seeder) -> None:
    for number in range(6):
        hold(seeder.source(number))
    seeder.note(*range(6))
    begun = list(range(MAX_PARALLEL))
    for number in begun:
        await seeder.source(number).until(sent(MIB))
    await settle()
    assert [number for number in range(6) if seeder.source(number).opened] == begun
    seeder.source(begun[-1]).may_send.set()
    await seeder.source(begun[-1] + 1).until(sent(MIB))
    assert not seeder.source(begun[-1] + 2).opened
    for number in range(6):
        seeder.source(number).may_send.set()
    await seeder.until_cached(*range(6))


async def test_prefetching_pauses_while_a_requested_blob_downloads(seeder: Seeder) -> None:
    prefetched, asked = seeder.source(0), seeder.source(1)
    hold(prefetched)
    hold(asked)
    seeder.note(0)
    await prefetched.until(sent(MIB))
    requested = await seeder.ask(1)
    await asked.until(sent(MIB))
    before = prefetched.sent
    prefetched.may_send.set()
    seeder.note(2)
    await settle()
    assert prefetched.sent <= before + prefetched.chunk
    assert seeder.source(2).opened == []
    asked.may_send.set()
    await requested.wait_finished()
    await seeder.until_cached(0, 1, 2)
    assert prefetched.opened == [(0, None)]


async def test_a_paused_prefetch_resumes_on_its_connection_when_requested(seeder: Seeder) -> None:
    prefetched, asked = seeder.source(0), seeder.source(1)
    hold(prefetched)
    hold(asked)
    seeder.note(0)
    await prefetched.until(sent(MIB))
    await seeder.ask(1)
    await asked.until(sent(MIB))
    prefetched.may_send.set()
    await settle()
    joined = await seeder.ask(0)
    await joined.wait_finished()
    assert prefetched.opened == [(0, None)]
    assert asked.live == 1
    asked.may_send.set()


async def test_a_queued_blob_starts_at_once_when_requested(
    seeder: Seeder,
) -> None:
    hold(seeder.source(0))
    await seeder.ask(0)
    seeder.note(1)
    await (await seeder.ask(1)).wait_finished()
    seeder.source(0).may_send.set()
    await seeder.until_cached(0, 1)
    await settle()
    assert seeder.source(1).opened == [(0, None)]
    assert seeder.outcomes() == {}


async def test_a_cached_blob_causes_no_request(seeder: Seeder) -> None:
    await ingest(seeder.node.cache, seeder.data[0])
    seeder.note(0, who=WRONG)
    await settle()
    assert seeder.source(0).opened == []
    assert seeder.checker.asked == []


async def test_a_denied_prefetch_does_not_block_an_authorized_client(seeder: Seeder) -> None:
    seeder.source(0).refuse = lambda number: refusal() if number == 0 else None
    seeder.note(0, who=WRONG)
    await seeder.source(0).until(lambda source: len(source.opened) == 1)
    await settle()
    await (await seeder.ask(0)).wait_finished()
    assert seeder.fetched_as == [WRONG, RIGHT]


async def test_a_denied_anonymous_prefetch_is_not_repeated(seeder: Seeder) -> None:
    seeder.source(0).refuse = lambda number: refusal()
    for _ in range(3):
        seeder.note(0, who=ANONYMOUS)
        await seeder.source(0).until(lambda source: len(source.opened) == 1)
        await settle()
    seeder.note(0)
    await seeder.source(0).until(lambda source: len(source.opened) == 2)
    await settle()
    seeder.now += UNREQUESTED_S + 1
    seeder.note(0, who=ANONYMOUS)
    await seeder.source(0).until(lambda source: len(source.opened) == 3)
    assert seeder.fetched_as == [ANONYMOUS, RIGHT, ANONYMOUS]


async def test_a_denied_prefetch_caches_no_permission(seeder: Seeder) -> None:
    seeder.source(0).refuse = lambda number: refusal()
    seeder.note(0, who=WRONG)
    await seeder.source(0).until(lambda source: len(source.opened) == 1)
    await settle()
    with pytest.raises(Denied):
        await seeder.authorizations.check(seeder.blobs[0], ClientCredentials("Basic wrong"))


async def test_prefetched_bytes_that_no_client_requests_are_limited(tmp_path: Path) -> None:
    async with rig(tmp_path / "cache") as node:
        seeder = Seeder(node, limit=2 * SIZE)
        seeder.note(0, 1, 2)
        await seeder.until_cached(0, 1)
        seeder.note(2)
        assert seeder.outcomes() == {"started": 2, "no_space": 2}
        seeder.prefetcher.requested(seeder.blobs[0].digest)
        seeder.note(2)
        await seeder.until_cached(2)
        seeder.now = UNREQUESTED_S + 1
        seeder.note(3, 4)
        await seeder.until_cached(3, 4)
        await seeder.prefetcher.aclose()


async def test_prefetching_uses_only_a_share_of_the_cache(tmp_path: Path) -> None:
    async with rig(tmp_path / "cache", limit=CACHE_SHARE * SIZE) as node:
        seeder = Seeder(node)
        seeder.note(0, 1)
        await seeder.until_cached(0)
        assert seeder.outcomes() == {"started": 1, "no_space": 1}
        await seeder.prefetcher.aclose()


async def test_a_limit_of_zero_disables_prefetching(tmp_path: Path) -> None:
    async with rig(tmp_path / "cache") as node:
        seeder = Seeder(node, limit=0)
        seeder.note(0)
        await settle()
        assert seeder.source(0).opened == []
        await seeder.prefetcher.aclose()


async def test_stopping_cancels_active_and_queued_prefetches(tmp_path: Path) -> None:
    for moment in range(4):
        async with rig(tmp_path / str(moment)) as node:
            seeder = Seeder(node)
            for number in range(4):
                hold(seeder.source(number), moment * MIB)
            seeder.note(*range(4))
            await seeder.source(0).until(lambda source: len(source.opened) == 1)
            await seeder.prefetcher.aclose()
        await asyncio.sleep(0)
        assert [seeder.source(number).live for number in range(4)] == [0] * 4
