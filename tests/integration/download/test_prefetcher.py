"""Prefetching is limited, yields to requested blobs, and uses the client's credentials."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from eagle_node.common.errors import Denied
from eagle_node.common.metrics import by_label
from eagle_node.download.download import Download
from eagle_node.download.manager import DownloadManager
from eagle_node.download.prefetcher import CACHE_SHARE, UNREQUESTED_S, Prefetcher
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from tests.integration.download.builders import (
    RIGHT,
    WRONG,
    Parts,
    ScriptedRegistry,
    blob_of,
    parts,
    refusal,
)
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, content, ingest

SIZE = 3 * MIB + 7


class Seeder:
    """A prefetcher before a registry with five blobs. Those in ``held`` stall after a MiB."""

    def __init__(self, local: Parts, *held: int, limit: int = 10 * SIZE) -> None:
        self.local = local
        self.now = 0.0
        self.registry = registry = ScriptedRegistry()
        self.sources = [
            registry.add(content(SIZE, n), hold_at=MIB if n in held else None) for n in range(5)
        ]
        self.blobs = [blob_of(source.data) for source in self.sources]
        self.authorizations = registry.authorizations(60.0)
        origin = registry.origin(self.authorizations)
        self.manager = DownloadManager(local.downloads, self.authorizations, origin)
        self.prefetcher = Prefetcher(
            self.manager, origin.scheduler, limit=limit, clock=lambda: self.now
        )

    def note(self, *numbers: int, who: Credentials = RIGHT) -> None:
        """A manifest that names these blobs was read."""
        for number in numbers:
            self.prefetcher.note(self.blobs[number], SIZE, who)
            self.prefetcher.check()

    async def request(self, number: int, *, whole: bool = True) -> Download:
        self.prefetcher.requested(self.blobs[number].digest)
        download, _ = await self.manager.join(self.blobs[number], RIGHT, whole=whole)
        assert download is not None
        return download

    async def until_cached(self, *numbers: int) -> None:
        await until(lambda: all(self.blobs[each].digest in self.local.cache for each in numbers))

    def outcomes(self) -> dict[str, int]:
        return by_label(self.local.metrics.prefetches)


async def settle() -> None:
    """Run the event loop until all tasks wait."""
    for _ in range(50):
        await asyncio.sleep(0.002)


async def test_a_range_request_stops_the_prefetch_of_its_blob(local: Parts) -> None:
    seeder = Seeder(local, 0)
    source = seeder.sources[0]
    seeder.note(0)
    await source.until(sent=MIB)
    download = await seeder.request(0, whole=False)
    source.may_send.set()
    assert await local.read(download.digest, SIZE - 100, SIZE) == source.data[-100:]
    assert source.sent <= 2 * MIB
    assert await local.read_whole(await seeder.request(0)) == source.data


async def test_a_blob_is_prefetched_once_with_the_clients_credentials(local: Parts) -> None:
    seeder = Seeder(local)
    for _ in range(20):
        seeder.note(0, 1)
    await seeder.until_cached(0, 1)
    seeder.note(0, 1)
    assert [source.opened for source in seeder.sources[:2]] == [[(0, None)]] * 2
    assert (seeder.registry.fetched, seeder.outcomes()) == ([RIGHT, RIGHT], {"started": 2})
    await seeder.authorizations.check(seeder.blobs[0], RIGHT)
    assert seeder.registry.checked == []


async def test_one_blob_is_prefetched_at_a_time_in_manifest_order(local: Parts) -> None:
    seeder = Seeder(local, 0, 1, 2)
    seeder.note(0, 1, 2)
    for number, source in enumerate(seeder.sources[:3]):
        await source.until(sent=MIB)
        await settle()
        assert len(seeder.registry.fetched) == number + 1
        source.may_send.set()
    await seeder.until_cached(0, 1, 2)


@pytest.mark.parametrize("is_requested", [False, True])
async def test_a_prefetch_pauses_for_a_requested_blob(local: Parts, is_requested: bool) -> None:
    """It resumes on its connection when that blob is done, or when it is requested itself."""
    seeder = Seeder(local, 0, 1)
    prefetched, requested, queued, *_ = seeder.sources
    seeder.note(0)
    await prefetched.until(sent=MIB)
    await seeder.request(1)
    await requested.until(sent=MIB)
    prefetched.may_send.set()
    seeder.note(2)
    await settle()
    assert prefetched.sent <= MIB + prefetched.chunk
    assert queued.opened == []
    if is_requested:
        await (await seeder.request(0)).wait_finished()
        assert requested.live == 1
    requested.may_send.set()
    await seeder.until_cached(0, 1, 2)
    assert prefetched.opened == [(0, None)]


async def test_a_queued_blob_starts_at_once_when_requested(local: Parts) -> None:
    seeder = Seeder(local, 0)
    await seeder.request(0)
    seeder.note(1)
    await (await seeder.request(1)).wait_finished()
    seeder.sources[0].may_send.set()
    await seeder.until_cached(0, 1)
    await settle()
    assert (seeder.sources[1].opened, seeder.outcomes()) == ([(0, None)], {})


async def test_a_cached_blob_causes_no_request(local: Parts) -> None:
    seeder = Seeder(local)
    await ingest(local.cache, seeder.sources[0].data)
    seeder.note(0, who=WRONG)
    await settle()
    assert seeder.registry.fetched == seeder.registry.checked == []


async def test_a_denied_prefetch_gives_no_permission_and_blocks_no_client(local: Parts) -> None:
    seeder = Seeder(local)
    seeder.sources[0].refusals = {0: refusal()}
    seeder.note(0, who=WRONG)
    await seeder.sources[0].until(opened=1)
    await settle()
    with pytest.raises(Denied):
        await seeder.authorizations.check(seeder.blobs[0], WRONG)
    await (await seeder.request(0)).wait_finished()
    assert seeder.registry.fetched == [WRONG, RIGHT]


async def test_a_denied_anonymous_prefetch_is_not_repeated_for_a_while(local: Parts) -> None:
    seeder = Seeder(local)
    seeder.sources[0].refusals = dict.fromkeys(range(9), refusal())
    steps: list[tuple[float, Credentials, int]]
    steps = [(0, ANONYMOUS, 1), (0, ANONYMOUS, 1), (0, RIGHT, 2), (UNREQUESTED_S + 1, ANONYMOUS, 3)]
    for seeder.now, who, opened in steps:
        seeder.note(0, who=who)
        await seeder.sources[0].until(opened=opened)
        await settle()
    assert seeder.registry.fetched == [ANONYMOUS, RIGHT, ANONYMOUS]


async def test_prefetched_bytes_that_no_client_requests_are_limited(local: Parts) -> None:
    seeder = Seeder(local, limit=2 * SIZE)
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


@pytest.mark.parametrize(
    ("cache", "limit", "started"), [(CACHE_SHARE * SIZE, 9 * SIZE, 1), (0, 0, 0)]
)
async def test_prefetching_stays_within_its_share_of_the_cache_and_its_limit(
    local: Parts, cache: int, limit: int, started: int
) -> None:
    local.cache.resize(cache)
    seeder = Seeder(local, limit=limit)
    seeder.note(0, 1)
    await seeder.until_cached(*range(started))
    await settle()
    assert (len(seeder.registry.fetched), seeder.outcomes()["no_space"]) == (started, 2 - started)


@pytest.mark.parametrize("mib", range(4))
async def test_stopping_cancels_active_and_queued_prefetches(tmp_path: Path, mib: int) -> None:
    async with parts(tmp_path) as local:
        seeder = Seeder(local)
        for source in seeder.sources:
            source.hold_at = mib * MIB
        seeder.note(*range(4))
        await seeder.sources[0].until(opened=1)
        await seeder.prefetcher.aclose()
    await asyncio.sleep(0)
    assert not any(source.live for source in seeder.sources)
