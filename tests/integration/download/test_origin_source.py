"""Downloads from the origin: connections, resuming, ranges. The source is in memory."""

from __future__ import annotations

import asyncio
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from eagle_node.cache.partial_blob import BLOCK
from eagle_node.common.errors import Denied, EagleError, NoSpace, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background
from eagle_node.common.values import digest_of
from eagle_node.download.download import Download, Source
from eagle_node.download.origin_source import OriginFetch
from tests.integration.download.builders import MemorySource, Parts, parts, refusal
from tests.unit.cache.builders import MIB, bytes_on_disk, content, read_back, reader_of

SIZE = 20 * MIB + 9
DATA = content(SIZE)
DIGEST = digest_of(DATA)
SMALL = DATA[: 3 * MIB]
RETRIES = 2
BROKEN = Unavailable("the connection broke")


def limited(retry_after: str | None) -> Denied:
    return Denied("slow down", status=429, code="TOOMANYREQUESTS", retry_after=retry_after)


def fetching(source: MemorySource) -> Source:
    return lambda download: OriginFetch(download, source, RETRIES).run()


async def opened(local: Parts, source: MemorySource, *, whole: bool = True) -> Download:
    return await local.open(source.data, fetching(source), whole=whole)


def breaking(
    data: bytes, breaks: dict[int, int], error: EagleError | None = BROKEN
) -> MemorySource:
    """A source whose n-th connection breaks after ``breaks[n]`` bytes."""
    source = MemorySource(data)
    source.breaks, source.break_with = breaks, error
    return source


async def assert_reads(local: Parts, *starts: int, count: int) -> None:
    """Read ranges of `DATA` at the same time."""
    bodies = await asyncio.gather(*(local.read(DIGEST, start, start + count) for start in starts))
    assert bodies == [DATA[start : start + count] for start in starts]


@pytest.mark.parametrize("size", [0, 1, MIB - 1, MIB, MIB + 1, SIZE])
async def test_a_whole_blob_takes_one_connection(local: Parts, size: int) -> None:
    """Without a Range header, and each byte once."""
    source = MemorySource(DATA[:size])
    await local.finish(source.data, fetching(source))
    assert await read_back(local.cache, digest_of(source.data)) == source.data
    assert (source.opened, source.sent, source.live) == ([(0, None)], size, 0)


@pytest.mark.parametrize(("error", "attempts"), [(BROKEN, 2), (refusal(), 1), (limited("1"), 1)])
async def test_a_source_that_never_responds_is_retried_once_and_a_denial_never(
    local: Parts, error: EagleError, attempts: int
) -> None:
    source = MemorySource(SMALL)
    source.refusals = dict.fromkeys(range(9), error)
    with pytest.raises(type(error)):
        await opened(local, source)
    assert len(source.opened) == attempts


@pytest.mark.parametrize("error", [BROKEN, None])
async def test_a_dropped_connection_is_resumed_at_the_exact_byte(
    local: Parts, error: Unavailable | None
) -> None:
    source = breaking(SMALL, {0: 777_777, 1: MIB - 777_777}, error)
    assert await local.fetch(SMALL, fetching(source)) == SMALL
    assert source.opened == [(0, None), (777_777, 3 * MIB), (MIB, 3 * MIB)]
    assert source.sent == len(SMALL)


async def test_a_reader_gets_bytes_while_the_connection_hangs(local: Parts) -> None:
    """What has come goes out; the rest follows."""
    source = MemorySource(SMALL, hold_at=256 << 10)
    download = await opened(local, source)
    assert await local.read(download.digest, 0, 256 << 10) == SMALL[: 256 << 10]
    source.may_send.set()
    assert await local.read_whole(download) == SMALL


async def test_a_source_without_progress_fails_after_the_configured_retries(local: Parts) -> None:
    """Progress resets the count."""
    source = breaking(SMALL, {number: 100_000 * (number < 4) for number in range(9)})
    with pytest.raises(Unavailable, match="the connection broke"):
        await local.finish(SMALL, fetching(source))
    assert len(source.opened) == 4 + RETRIES


async def test_a_reader_at_a_far_offset_gets_its_own_connection(local: Parts) -> None:
    source = MemorySource(DATA, hold_at=MIB)
    download = await opened(local, source)
    reading = asyncio.create_task(assert_reads(local, start := 15 * MIB, count=100))
    await source.until(opened=2)
    source.may_send.set()
    await reading
    assert await local.read_whole(download) == DATA
    assert source.opened[1][0] <= start < source.opened[1][0] + 4 * MIB
    assert source.sent <= SIZE + source.chunk
    assert len(source.opened) <= 4


async def test_many_readers_need_few_connections_and_few_duplicate_bytes(local: Parts) -> None:
    source = MemorySource(DATA)
    download = await opened(local, source)
    await assert_reads(local, *(n * 7 % 20 * MIB for n in range(12)), count=1000)
    await download.wait_finished()
    assert len(source.opened) <= 8
    assert source.sent <= SIZE * 1.1


async def test_small_ranges_fetch_only_their_missing_blocks_in_parallel(local: Parts) -> None:
    """A one-byte request finds the size first."""
    source = MemorySource(DATA)
    download = await opened(local, source, whole=False)
    places = [n * 2 * MIB + 77 for n in range(8)]
    for _ in range(2):
        await assert_reads(local, *places, count=100)
    assert source.sent == len(places) * BLOCK
    assert (source.opened[0], len(source.opened)) == ((0, 1), 1 + len(places))
    assert not download.seeded
    assert bytes_on_disk(local.root) <= 4 * MIB


async def test_a_dropped_range_is_resumed_at_the_exact_byte_with_limited_retries(
    local: Parts,
) -> None:
    source = breaking(DATA, {1: 10_000})
    await opened(local, source, whole=False)
    start = 10 * MIB
    await assert_reads(local, start, count=100_000)
    stop = start + 7 * BLOCK
    assert source.opened[1:] == [(start, stop), (start + 10_000, stop)]
    source.breaks = dict.fromkeys(range(9), 0)
    with pytest.raises(Unavailable, match="the connection broke"):
        await local.read(DIGEST, 0, 100)
    assert len(source.opened) == 4 + RETRIES


async def test_ranges_that_cover_a_segment_are_seeded_and_verified(local: Parts) -> None:
    source = MemorySource(DATA)
    download = await opened(local, source, whole=False)
    partial_blob = download.partial_blob
    segment = partial_blob.layout.at(10 * MIB)
    for start in range(segment.start, segment.stop, MIB // 4):
        assert await local.read(DIGEST, start, start + MIB // 4)
    while segment.index not in partial_blob.have:
        await partial_blob.wait_changed()
    assert set(download.seeded) == {segment.index}
    assert source.sent == segment.length
    download.request_all()
    assert await local.read_whole(download) == DATA
    assert source.sent == SIZE


async def test_a_source_without_ranges_is_read_once(local: Parts) -> None:
    """It answers the one-byte request with the whole blob, which is used."""
    source = MemorySource(DATA)
    source.has_ranges = False
    download = await opened(local, source, whole=False)
    for start in (10 * MIB, 0):
        await assert_reads(local, start, count=10)
    await download.wait_finished()
    assert source.opened == [(0, 1)]


async def test_a_resume_skips_known_bytes_if_the_server_ignores_the_range(local: Parts) -> None:
    source = breaking(DATA, {0: 10 * MIB})
    source.has_ranges = False
    assert (await local.fetch(DATA, fetching(source)), len(source.opened)) == (DATA, 2)


@pytest.mark.parametrize(("retry_after", "waits"), [("1", True), ("60", False), (None, False)])
async def test_a_short_rate_limit_in_the_middle_is_waited_for(
    local: Parts, retry_after: str | None, *, waits: bool
) -> None:
    """A second of delay is better for the client than an aborted body."""
    source = breaking(DATA, {0: 10 * MIB})
    source.refusals = {1: limited(retry_after)}
    with nullcontext() if waits else pytest.raises(Denied, match="slow down"):
        await local.finish(DATA, fetching(source))
    assert len(source.opened) == (3 if waits else 2)


async def test_an_open_range_that_is_left_early_stops(tmp_path: Path) -> None:
    """containerd asks for ``bytes=N-`` and drops the connection after its chunk."""
    source = MemorySource(DATA, hold_at=12 * MIB)
    async with parts(tmp_path, linger_s=0.05) as local:
        download = await opened(local, source, whole=False)
        with closing(reader_of(local.cache, DIGEST)) as reader:
            async with background(reader.read(ByteRange(10 * MIB, SIZE)), name="reading"):
                await source.until(sent=MIB)
        source.may_send.set()
        await download.wait_finished()
        assert source.sent <= 8 * MIB
        assert source.live == 0


async def test_a_full_cache_is_not_retried(local: Parts) -> None:
    local.cache.resize(10 * MIB)
    source = MemorySource(DATA)
    with pytest.raises(NoSpace, match="--cache-size"):
        await opened(local, source)
    assert (source.opened, source.sent) == ([(0, None)], 0)


async def leave_the_first_mib(local: Parts) -> None:
    """Leave segments of the small blob to be resumed."""
    with pytest.raises(Denied):
        await local.finish(SMALL, fetching(breaking(SMALL, {0: MIB + 5}, refusal())))


async def test_a_download_continues_after_its_first_source_is_cancelled(local: Parts) -> None:
    """This holds even while resumed segments are still being hashed."""

    async def impatient(download: Download) -> None:
        beginning = asyncio.create_task(download.begin(len(SMALL)))
        while not download.has_begun:
            await asyncio.wait([beginning], timeout=0)
        beginning.cancel()
        await asyncio.wait([beginning])
        await fetching(MemorySource(SMALL))(download)

    await leave_the_first_mib(local)
    assert await local.fetch(SMALL, impatient) == SMALL


async def test_a_download_that_found_no_space_can_be_started_again(local: Parts) -> None:
    async def second_time(download: Download) -> None:
        with pytest.raises(NoSpace):
            await download.begin(len(SMALL))
        local.cache.resize(0)
        await fetching(MemorySource(SMALL))(download)

    local.cache.resize(2 * MIB)
    assert await local.fetch(SMALL, second_time) == SMALL


async def test_stopping_closes_every_connection(tmp_path: Path) -> None:
    """In the middle of a chunk as well as between connections."""
    for moment in range(12):
        async with parts(tmp_path / str(moment)) as local:
            source = MemorySource(DATA)
            await local.start(DATA, fetching(source))
            await source.until(sent=moment << 19)
        assert source.live == 0


async def test_a_resume_fetches_only_the_missing_segments(local: Parts) -> None:
    await leave_the_first_mib(local)
    again = MemorySource(SMALL)
    assert await local.fetch(SMALL, fetching(again)) == SMALL
    assert again.opened == [(0, 1), (MIB, 3 * MIB)]
