"""Ranges of segments: how they are requested, stored and merged."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import (
    BLOCK,
    PartialBlob,
    RangeWriter,
    ReadRequest,
    ranges_to_fetch,
)
from eagle_node.cache.reader import BlobReader
from eagle_node.common.errors import NoSpace, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import digest_of
from tests.unit.cache.builders import MIB, add_segments, content, make_cache, write_segment

SIZE = 24 * MIB + 123
DATA = content(SIZE)
DIGEST = digest_of(DATA)
SEGMENTS = layout_of(SIZE).segments
BIG = max(SEGMENTS, key=lambda each: each.length)
"""A segment of 32 blocks."""


@pytest.fixture
async def cache(tmp_path: Path) -> AsyncIterator[BlobCache]:
    async with make_cache(tmp_path / "cache", limit=2 * SIZE) as cache:
        yield cache
        cache.check()


@pytest.fixture
async def partial_blob(cache: BlobCache) -> PartialBlob:
    return await cache.begin(DIGEST, SIZE)


async def write(cache: BlobCache, partial_blob: PartialBlob, start: int, stop: int) -> None:
    """Write a range in two steps."""
    half = (start + stop) // 2
    with RangeWriter(partial_blob, ByteRange(start, stop)) as writer:
        await writer.write(DATA[start:half])
        await writer.write(DATA[half:stop])


def reading(cache: BlobCache, start: int, stop: int) -> asyncio.Task[bytes]:
    """A client that reads a range."""

    async def read() -> bytes:
        reader = cache.open(DIGEST)
        assert isinstance(reader, BlobReader)
        try:
            return await reader.read(ByteRange(start, stop))
        finally:
            reader.close()

    return asyncio.create_task(read())


async def requested(partial_blob: PartialBlob) -> None:
    """Wait until a reader has made its request."""
    while not partial_blob.requests:
        await partial_blob.wait_changed()


@given(st.integers(0, SIZE - 1), st.integers(1, SIZE), st.integers(0, SIZE))
def test_missing_ranges_and_segments_cover_every_request_with_few_extra_blocks(
    start: int, length: int, come: int
) -> None:
    wanted = ByteRange(start, min(SIZE, start + length))
    demand = ReadRequest(wanted, min(wanted.stop, wanted.start + come))
    for segment in layout_of(SIZE).covering(demand.offset, wanted.stop):
        needed = ByteRange(max(segment.start, demand.offset), min(segment.stop, wanted.stop))
        blocks = demand.blocks(segment)
        assert segment.start <= blocks.start <= needed.start
        assert needed.stop <= blocks.stop <= segment.stop
        assert blocks.length < needed.length + 2 * BLOCK
        assert demand.is_small(segment) == ReadRequest(wanted, start).is_small(segment)
        if needed.length == segment.length:
            assert not demand.is_small(segment)


def test_ranges_that_cover_most_of_a_segment_fetch_the_segment() -> None:
    layout, start = layout_of(SIZE), BIG.start
    dense = [ByteRange(at, at + 2200) for at in range(start, BIG.stop, 3000)]
    assert set(ranges_to_fetch(layout, dense[:-1])) == {ByteRange(start, BIG.stop)}
    every_third = [ByteRange(at, at + 9) for at in range(start, BIG.stop, 3 * BLOCK)]
    assert ranges_to_fetch(layout, every_third[::-1]) == [
        ByteRange(each.start, each.start + BLOCK) for each in every_third[::-1]
    ]


async def test_many_ranges_are_requested_a_few_at_a_time(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    reader = cache.open(DIGEST)
    assert isinstance(reader, BlobReader)
    ranges = [ByteRange(at, at + 9) for at in range(0, SIZE, 7 * BLOCK)]
    with reader.prefetching(ranges):
        for each in ranges:
            assert len(partial_blob.requests) <= 16
            wanted = partial_blob.missing_ranges()
            assert wanted[0].start <= each.start < each.stop <= wanted[0].stop
            await write(cache, partial_blob, wanted[0].start, wanted[0].stop)
            assert await reader.read(each) == DATA[each.start : each.stop]
    assert not partial_blob.requests
    reader.close()


async def test_a_range_below_half_a_segment_requests_only_its_blocks(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    small = reading(cache, BIG.start + BLOCK + 5, BIG.start + BLOCK + 6)
    await requested(partial_blob)
    assert partial_blob.missing() == []
    assert partial_blob.missing_ranges() == [ByteRange(BIG.start + BLOCK, BIG.start + 2 * BLOCK)]
    large = reading(cache, BIG.start, BIG.start + BIG.length // 2)
    while len(partial_blob.requests) < 2:
        await partial_blob.wait_changed()
    assert (partial_blob.missing(), partial_blob.missing_ranges()) == ([BIG.index], [])
    large.cancel()
    await asyncio.wait([large])
    assert partial_blob.missing_ranges()
    small.cancel()
    await asyncio.wait([small])
    assert not partial_blob.wants_more()


async def test_a_stored_range_is_readable_without_its_segment(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    start, stop = BIG.start - 3 * BLOCK, BIG.start + 2 * BLOCK
    client = reading(cache, start + 1, stop - 1)
    await requested(partial_blob)
    for run in partial_blob.missing_ranges():
        await write(cache, partial_blob, run.start, run.stop)
    assert await client == DATA[start + 1 : stop - 1]
    assert not partial_blob.have
    assert await reading(cache, start, stop) == DATA[start:stop]


async def test_a_reader_switches_from_a_range_file_to_the_complete_segment(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    """The range file is deleted, and its bytes are counted once."""
    client = reading(cache, BIG.start, BIG.start + 4 * BLOCK)
    await requested(partial_blob)
    await write(cache, partial_blob, BIG.start, BIG.start + BLOCK)
    assert cache.used == BLOCK
    await add_segments(cache, partial_blob, DATA, [BIG.index])
    assert await client == DATA[BIG.start : BIG.start + 4 * BLOCK]
    assert cache.used == BIG.length
    assert not partial_blob.directory.range_file(BIG.index).exists()


async def test_a_range_is_readable_while_its_segment_is_being_written(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    partial_blob.reserve([BIG.index])
    write_segment(partial_blob, DATA, BIG.index, count=100)
    partial_blob.bytes_written(BIG.index, 100)
    await write(cache, partial_blob, BIG.start, BIG.start + 2 * BLOCK)
    assert await reading(cache, BIG.start, BIG.start + 2 * BLOCK) == DATA[BIG.start :][: 2 * BLOCK]


async def test_ranges_that_cover_a_segment_become_the_segment_unless_it_has_a_writer(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    middle = BIG.start + BIG.length // 2
    await write(cache, partial_blob, middle, BIG.stop)
    assert not partial_blob.ranges_cover(BIG.index)
    await write(cache, partial_blob, BIG.start, middle)
    partial_blob.writing.add(BIG.index)
    assert not partial_blob.ranges_cover(BIG.index)
    partial_blob.writing.remove(BIG.index)
    assert partial_blob.ranges_cover(BIG.index)
    partial_blob.promote(BIG.index, partial_blob.directory.range_file(BIG.index))
    assert await reading(cache, BIG.start, BIG.stop) == DATA[BIG.start : BIG.stop]
    cache.segment_done(partial_blob, BIG.index)
    assert partial_blob.directory.segment(BIG.index).read_bytes() == DATA[BIG.start : BIG.stop]
    assert cache.used == BIG.length
    partial_blob.check()


async def test_ranges_survive_suspension_but_not_a_restart(tmp_path: Path) -> None:
    """They are unverified, and the index does not record them."""
    async with make_cache(tmp_path / "cache") as cache:
        partial_blob = await cache.begin(DIGEST, SIZE)
        await add_segments(cache, partial_blob, DATA, [0])
        await write(cache, partial_blob, BIG.start, BIG.start + BLOCK)
        partial_blob.fail(Unavailable("a pause"))
        await cache.suspend(partial_blob)
        partial_blob = await cache.begin(DIGEST, SIZE)
        assert cache.used == SEGMENTS[0].length + BLOCK
        assert await reading(cache, BIG.start, BIG.start + 9) == DATA[BIG.start :][:9]
    async with make_cache(tmp_path / "cache") as cache:
        partial_blob = await cache.begin(DIGEST, SIZE)
        assert (partial_blob.have, list(partial_blob.ranges)) == ({0}, [])
        assert not partial_blob.directory.range_file(BIG.index).exists()


async def test_a_suspended_blob_with_only_ranges_stays_until_space_is_needed(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    await write(cache, partial_blob, BIG.start, BIG.start + BLOCK)
    partial_blob.fail(Unavailable("a pause"))
    await cache.suspend(partial_blob)
    assert cache.resumable(DIGEST) is None
    part = partial_blob.directory.range_file(BIG.index)
    assert part.exists()
    other = content(2 * SIZE, 1)
    await add_segments(cache, await cache.begin(digest_of(other), len(other)), other)
    assert not part.exists()


async def test_ranges_count_against_the_limit_with_their_own_size(tmp_path: Path) -> None:
    async with make_cache(tmp_path / "cache", limit=MIB // 2) as cache:
        partial_blob = await cache.begin(DIGEST, SIZE)
        for segment in SEGMENTS[::2]:
            await write(cache, partial_blob, segment.start, segment.start + BLOCK)
        assert cache.used == BLOCK * len(SEGMENTS[::2])
        with pytest.raises(NoSpace, match="--cache-size"):
            await write(cache, partial_blob, BIG.start, BIG.stop)
        cache.check()


async def test_a_range_without_readers_is_abandoned_except_for_its_last_block(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    stop = BIG.start + 8 * BLOCK
    client = reading(cache, BIG.start, stop)
    await requested(partial_blob)
    wanted = []
    with RangeWriter(partial_blob, ByteRange(BIG.start, stop)) as writer:
        await writer.write(DATA[BIG.start : BIG.start + BLOCK])
        wanted.append(writer.wanted)
        client.cancel()
        await asyncio.wait([client])
        wanted.append(writer.wanted)
        await writer.write(DATA[BIG.start + BLOCK : stop - BLOCK])
        wanted.append(writer.wanted)
        await writer.write(DATA[stop - BLOCK : stop + 100])
        wanted.append(writer.wanted)
    assert wanted == [True, False, True, False]
    assert list(partial_blob.ranges) == [ByteRange(BIG.start, stop)]


async def test_no_ranges_are_fetched_for_a_whole_request_or_an_unsupported_source(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    client = reading(cache, BIG.start, BIG.start + 1)
    await requested(partial_blob)
    partial_blob.accepts_ranges = False
    assert (partial_blob.missing(), partial_blob.missing_ranges()) == ([BIG.index], [])
    partial_blob.accepts_ranges = True
    partial_blob.request_all()
    assert partial_blob.missing_ranges() == []
    assert partial_blob.missing()[0] == BIG.index
    client.cancel()
    await asyncio.wait([client])
