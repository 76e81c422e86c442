"""Downloads from the origin: connections, resuming, ranges. The source is in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from eagle_node.cache.partial_blob import BLOCK
from eagle_node.common.errors import Denied, DigestMismatch, NoSpace, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.download.download import Download
from eagle_node.download.origin_source import OriginFetch
from tests.integration.seeder.byte_source import MemorySource
from tests.integration.torrent.rig import Rig, read_range, read_whole, rig
from tests.unit.cache.builders import MIB, bytes_on_disk, content, read_back

SIZE = 20 * MIB + 9
DATA = content(SIZE)
DIGEST = digest_of(DATA)
SMALL = DATA[: 3 * MIB]
CONFIG = Config(registry_retries=2)
BROKEN = Unavailable("the connection broke")


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Rig]:
    async with rig(tmp_path / "cache", linger_s=0.2) as running:
        yield running


async def begin(node: Rig, source: MemorySource, *, whole: bool = True) -> Download:
    fill = OriginFetch(source, CONFIG)
    download = await node.downloads.start(digest_of(source.data), fill, whole=whole)
    assert download is not None
    return download


def sent(count: int) -> Callable[[MemorySource], bool]:
    """Whether so many bytes have left the source."""
    return lambda source: source.sent >= count


async def test_a_whole_blob_takes_one_connection(node: Rig) -> None:
    """Without a Range header, and each byte once."""
    source = MemorySource(DATA)
    assert await read_whole(node, await begin(node, source)) == DATA
    assert source.opened == [(0, None)]
    assert source.sent == SIZE
    assert source.live == 0


@pytest.mark.parametrize("size", [0, 1, MIB - 1, MIB, MIB + 1])
async def test_sizes_around_the_borders_of_segments(node: Rig, size: int) -> None:
    """An empty blob is one connection as well."""
    source = MemorySource(DATA[:size])
    download = await begin(node, source)
    await download.wait_finished()
    assert await read_back(node.cache, digest_of(source.data)) == source.data
    assert source.opened == [(0, None)]


@pytest.mark.parametrize("error", [BROKEN, None])
async def test_a_dropped_connection_is_resumed_at_the_exact_byte(
    node: Rig, error: Unavailable | None
) -> None:
    source = MemorySource(SMALL)
    source.break_with = error
    source.break_at = lambda number: {0: 777_777, 1: MIB - 777_777}.get(number)
    assert await read_whole(node, await begin(node, source)) == SMALL
    assert source.opened == [(0, None), (777_777, 3 * MIB), (MIB, 3 * MIB)]
    assert source.sent == len(SMALL)


async def test_a_reader_gets_bytes_while_the_connection_hangs(node: Rig) -> None:
    """What has come goes out; the rest follows."""
    source = MemorySource(SMALL)
    source.hold_at = 256 << 10
    source.may_send.clear()
    download = await begin(node, source)
    await download.wait_opened()
    assert await read_range(node, download.digest, 0, 256 << 10) == SMALL[: 256 << 10]
    source.may_send.set()
    assert await read_whole(node, download) == SMALL


async def test_a_source_without_progress_fails_after_the_configured_retries(node: Rig) -> None:
    """Progress resets the count."""
    source = MemorySource(SMALL)
    source.break_with = BROKEN
    source.break_at = lambda number: 100_000 if number < 4 else 0
    download = await begin(node, source)
    with pytest.raises(Unavailable, match="the connection broke"):
        await download.wait_finished()
    assert len(source.opened) == 4 + CONFIG.registry_retries


async def test_a_source_that_never_responds_fails_sooner(node: Rig) -> None:
    source = MemorySource(SMALL)
    source.refuse = lambda number: BROKEN
    download = await begin(node, source)
    with pytest.raises(Unavailable, match="the connection broke"):
        await download.wait_opened()
    assert len(source.opened) == 2


async def test_a_denial_is_not_retried(node: Rig) -> None:
    source = MemorySource(SMALL)
    source.refuse = lambda number: Denied("no", status=403, code="DENIED")
    download = await begin(node, source)
    with pytest.raises(Denied):
        await download.wait_opened()
    assert len(source.opened) == 1


async def test_a_reader_at_a_far_offset_gets_its_own_connection(node: Rig) -> None:
    source = MemorySource(DATA)
    source.hold_at = MIB
    source.may_send.clear()
    download = await begin(node, source)
    await download.wait_opened()
    start = 15 * MIB
    reader = node.cache.open(DIGEST)
    assert reader is not None
    reading = asyncio.create_task(reader.read(ByteRange(start, start + 100)))
    await source.until(lambda source: len(source.opened) == 2)
    source.may_send.set()
    assert await reading == DATA[start : start + 100]
    reader.close()
    assert await read_whole(node, download) == DATA
    assert source.opened[1][0] <= start < source.opened[1][0] + 4 * MIB
    assert source.sent <= SIZE + source.chunk
    assert len(source.opened) <= 4


async def test_many_readers_need_few_connections_and_few_duplicate_bytes(node: Rig) -> None:
    source = MemorySource(DATA)
    download = await begin(node, source)
    await download.wait_opened()
    places = [n * 7 % 20 * MIB for n in range(12)]
    bodies = await asyncio.gather(
        *(read_range(node, DIGEST, start, start + 1000) for start in places)
    )
    assert bodies == [DATA[start : start + 1000] for start in places]
    await download.wait_finished()
    assert len(source.opened) <= 8
    assert source.sent <= SIZE * 1.1


async def test_a_range_fetches_only_its_segments(node: Rig) -> None:
    """A one-byte request finds the size first."""
    source = MemorySource(DATA)
    download = await begin(node, source, whole=False)
    await download.wait_opened()
    assert await read_range(node, DIGEST, 10 * MIB, 10 * MIB + 10) == DATA[10 * MIB :][:10]
    await download.wait_finished()
    assert source.opened[0] == (0, 1)
    assert len(source.opened) == 2
    assert source.sent <= 4 * MIB
    assert bytes_on_disk(node.root) <= 4 * MIB


async def test_small_ranges_fetch_only_their_missing_blocks_in_parallel(node: Rig) -> None:
    source = MemorySource(DATA)
    download = await begin(node, source, whole=False)
    await download.wait_opened()
    places = [n * 2 * MIB + 77 for n in range(8)]
    for _ in range(2):
        bodies = await asyncio.gather(
            *(read_range(node, DIGEST, start, start + 100) for start in places)
        )
        assert bodies == [DATA[start : start + 100] for start in places]
    assert source.sent == len(places) * BLOCK
    assert len(source.opened) == 1 + len(places)
    assert not download.seeded


async def test_a_dropped_range_is_resumed_at_the_exact_byte_with_limited_retries(node: Rig) -> None:
    source = MemorySource(DATA, chunk=5000)
    source.break_with = BROKEN
    source.break_at = lambda number: 10_000 if number == 1 else None
    download = await begin(node, source, whole=False)
    await download.wait_opened()
    start = 10 * MIB
    assert await read_range(node, DIGEST, start, start + 100_000) == DATA[start:][:100_000]
    stop = start + 7 * BLOCK
    assert source.opened[1:] == [(start, stop), (start + 10_000, stop)]
    source.break_at = lambda number: 0
    with pytest.raises(Unavailable, match="the connection broke"):
        await read_range(node, DIGEST, 0, 100)
    assert len(source.opened) == 4 + CONFIG.registry_retries


async def test_ranges_that_cover_a_segment_are_seeded_and_verified(node: Rig) -> None:
    source = MemorySource(DATA)
    download = await begin(node, source, whole=False)
    partial_blob = await download.wait_opened()
    segment = partial_blob.layout.at(10 * MIB)
    for start in range(segment.start, segment.stop, MIB // 4):
        assert await read_range(node, DIGEST, start, start + MIB // 4)
    while segment.index not in partial_blob.have:
        await partial_blob.wait_changed()
    assert set(download.seeded) == {segment.index}
    assert source.sent == segment.length
    download.request_all()
    assert await read_whole(node, download) == DATA
    assert source.sent == SIZE


async def test_a_source_without_ranges_is_read_once(node: Rig) -> None:
    """It answers the one-byte request with the whole blob, which is used."""
    source = MemorySource(DATA)
    source.ranges = False
    download = await begin(node, source, whole=False)
    await download.wait_opened()
    start = 10 * MIB
    assert await read_range(node, DIGEST, start, start + 10) == DATA[start : start + 10]
    assert await read_range(node, DIGEST, 0, 10) == DATA[:10]
    await download.wait_finished()
    assert source.opened == [(0, 1)]


async def test_a_resume_skips_known_bytes_if_the_server_ignores_the_range(node: Rig) -> None:
    source = MemorySource(DATA)
    source.ranges = False
    source.break_with = BROKEN
    source.break_at = lambda number: 10 * MIB if number == 0 else None
    download = await begin(node, source)
    await download.wait_opened()
    assert await read_whole(node, download) == DATA
    assert len(source.opened) == 2


@pytest.mark.parametrize(("retry_after", "waits"), [("1", True), ("60", False), (None, False)])
async def test_a_short_rate_limit_in_the_middle_is_waited_for(
    node: Rig, retry_after: str | None, *, waits: bool
) -> None:
    """A second of delay is better for the client than an aborted body."""
    limited = Denied("slow down", status=429, code="TOOMANYREQUESTS", retry_after=retry_after)
    source = MemorySource(DATA)
    source.break_with = BROKEN
    source.break_at = lambda number: 10 * MIB if number == 0 else None
    source.refuse = lambda number: limited if number == 1 else None
    download = await begin(node, source)
    await download.wait_opened()
    if waits:
        assert await read_whole(node, download) == DATA
    else:
        with pytest.raises(Denied, match="slow down"):
            await download.wait_finished()
    assert len(source.opened) == (3 if waits else 2)


async def test_an_open_range_that_is_left_early_stops(node: Rig) -> None:
    """containerd asks for ``bytes=N-`` and drops the connection after its chunk."""
    source = MemorySource(DATA)
    source.hold_at = 12 * MIB
    source.may_send.clear()
    download = await begin(node, source, whole=False)
    await download.wait_opened()
    reader = node.cache.open(DIGEST)
    assert reader is not None
    reading = asyncio.create_task(reader.read(ByteRange(10 * MIB, SIZE)))
    await source.until(sent(MIB))
    reading.cancel()
    await asyncio.wait([reading])
    reader.close()
    source.may_send.set()
    await download.wait_finished()
    assert source.sent <= 8 * MIB
    assert source.live == 0


async def test_a_full_cache_is_not_retried(tmp_path: Path) -> None:
    async with rig(tmp_path, limit=10 * MIB) as node:
        source = MemorySource(DATA)
        download = await begin(node, source)
        with pytest.raises(NoSpace, match="--cache-size"):
            await download.wait_opened()
        assert source.opened == [(0, None)]
        assert source.sent == 0


async def leave_the_first_mib(node: Rig) -> None:
    """Leave segments of the small blob to be resumed."""
    source = MemorySource(SMALL)
    source.break_with = Denied("token expired", status=401, code="UNAUTHORIZED")
    source.break_at = lambda number: MIB + 5
    download = await begin(node, source)
    with pytest.raises(Denied):
        await download.wait_finished()


async def test_a_download_continues_after_its_first_source_is_cancelled(node: Rig) -> None:
    """This holds even while resumed segments are still being hashed."""
    source = MemorySource(SMALL)

    async def impatient(download: Download) -> None:
        beginning = asyncio.create_task(download.begin(len(SMALL)))
        while not download.has_begun:
            await asyncio.wait([beginning], timeout=0)
        beginning.cancel()
        await asyncio.wait([beginning])
        await OriginFetch(source, CONFIG)(download)

    await leave_the_first_mib(node)
    download = await node.downloads.start(digest_of(SMALL), impatient, whole=True)
    assert download is not None
    async with asyncio.timeout(60):
        assert await read_whole(node, download) == SMALL


async def test_a_download_that_found_no_space_can_be_started_again(tmp_path: Path) -> None:
    async with rig(tmp_path, limit=2 * MIB) as node:
        source = MemorySource(SMALL)

        async def second_time(download: Download) -> None:
            with pytest.raises(NoSpace):
                await download.begin(len(SMALL))
            node.cache.resize(0)
            await OriginFetch(source, CONFIG)(download)

        download = await node.downloads.start(digest_of(SMALL), second_time, whole=True)
        assert download is not None
        async with asyncio.timeout(60):
            assert await read_whole(node, download) == SMALL


async def test_corrupt_content_is_neither_completed_nor_cached(node: Rig) -> None:
    source = MemorySource(SMALL)
    fill = OriginFetch(source, CONFIG)
    download = await node.downloads.start(DIGEST, fill, whole=True)
    assert download is not None
    with pytest.raises(DigestMismatch):
        await read_whole(node, download)
    with pytest.raises(DigestMismatch):
        await download.wait_finished()
    assert bytes_on_disk(node.root) == 0


async def test_stopping_closes_every_connection(tmp_path: Path) -> None:
    """In the middle of a chunk as well as between connections."""
    for moment in range(12):
        async with rig(tmp_path / str(moment)) as node:
            source = MemorySource(DATA)
            await begin(node, source)
            await source.until(sent(moment << 19))
        assert source.live == 0


async def test_a_resume_fetches_only_the_missing_segments(node: Rig) -> None:
    await leave_the_first_mib(node)
    again = MemorySource(SMALL)
    assert await read_whole(node, await begin(node, again)) == SMALL
    assert again.opened == [(0, 1), (MIB, 3 * MIB)]
