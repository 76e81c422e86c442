"""Partial blobs: which segments and ranges are requested, and how ranges are stored."""

from __future__ import annotations

import asyncio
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
from eagle_node.common.errors import DigestMismatch, NoSpace
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import digest_of
from tests.unit.cache.builders import (
    MIB,
    add_segments,
    begin_with,
    content,
    ingest,
    make_cache,
    read_back,
    reader_of,
    write_segment,
)

SIZE = 24 * MIB + 123
DATA = content(SIZE)
DIGEST = digest_of(DATA)
LAYOUT = layout_of(SIZE)
ALL = list(range(len(LAYOUT.segments)))
BIG = max(LAYOUT.segments, key=lambda each: each.length)
"""A segment of 32 blocks."""


@pytest.fixture
async def blob(cache: BlobCache) -> PartialBlob:
    return await cache.begin(DIGEST, SIZE)


def blocks(first: int, stop: int) -> ByteRange:
    """Blocks counted from the start of `BIG`."""
    return ByteRange(BIG.start + first * BLOCK, BIG.start + stop * BLOCK)


def bytes_of(wanted: ByteRange) -> bytes:
    return DATA[wanted.start : wanted.stop]


async def write(blob: PartialBlob, wanted: ByteRange) -> None:
    """Write a range in two steps."""
    with RangeWriter(blob, wanted) as writer:
        await writer.write(bytes_of(wanted)[: wanted.length // 2])
        await writer.write(bytes_of(wanted)[wanted.length // 2 :])


def test_the_next_two_segments_of_each_reader_come_first(blob: PartialBlob) -> None:
    with blob.requesting(ByteRange(LAYOUT.segments[3].start, SIZE)):
        with blob.requesting(ByteRange(0, SIZE)):
            assert blob.urgent() == [3, 4, 0, 1]
            assert blob.missing() == [3, 4, 0, 1, *ALL[5:], 2]
        assert blob.missing() == ALL[3:]
    assert blob.missing() == []
    blob.request_all()
    assert blob.missing() == ALL


def test_a_range_below_half_a_segment_requests_only_its_blocks(blob: PartialBlob) -> None:
    with blob.requesting(ByteRange(BIG.start + BLOCK + 5, BIG.start + BLOCK + 6)):
        with blob.requesting(blocks(0, 16)):
            assert (blob.missing(), blob.missing_ranges()) == ([BIG.index], [])
        assert (blob.missing(), blob.missing_ranges()) == ([], [blocks(1, 2)])
        assert blob.wants_more()
    assert not blob.wants_more()


def test_ranges_need_a_source_with_ranges_and_no_request_for_all(blob: PartialBlob) -> None:
    with blob.requesting(blocks(0, 1)):
        blob.accepts_ranges = False
        assert (blob.missing(), blob.missing_ranges()) == ([BIG.index], [])
        blob.accepts_ranges = True
        blob.request_all()
        assert (blob.missing()[0], blob.missing_ranges()) == (BIG.index, [])


@given(st.integers(0, SIZE - 1), st.integers(1, SIZE), st.integers(0, SIZE))
def test_blocks_cover_a_request_with_few_extra_bytes(start: int, length: int, read: int) -> None:
    wanted = ByteRange(start, min(SIZE, start + length))
    request = ReadRequest(wanted, min(wanted.stop, start + read))
    for segment in LAYOUT.covering(request.offset, wanted.stop):
        needed = ByteRange(max(segment.start, request.offset), min(segment.stop, wanted.stop))
        found = request.blocks(segment)
        assert segment.start <= found.start <= needed.start
        assert needed.stop <= found.stop <= segment.stop
        assert found.length < needed.length + 2 * BLOCK
        assert request.is_small(segment) == ReadRequest(wanted, start).is_small(segment)
        assert needed.length < segment.length or not request.is_small(segment)


def test_ranges_that_cover_most_of_a_segment_fetch_the_segment() -> None:
    dense = [ByteRange(at, at + 2200) for at in range(BIG.start, BIG.stop, 3000)]
    assert set(ranges_to_fetch(LAYOUT, dense[:-1])) == {blocks(0, 32)}
    every_third = [blocks(first, first + 1) for first in range(30, 0, -3)]
    small = [ByteRange(each.start, each.start + 9) for each in every_third]
    assert ranges_to_fetch(LAYOUT, small) == every_third


async def test_many_ranges_are_requested_a_few_at_a_time(
    cache: BlobCache, blob: PartialBlob
) -> None:
    reader = reader_of(cache, DIGEST)
    ranges = [ByteRange(at, at + 9) for at in range(0, SIZE, 7 * BLOCK)]
    with reader.prefetching(ranges):
        for each in ranges:
            assert len(blob.requests) <= 16
            await write(blob, blob.missing_ranges()[0])
            assert await reader.read(each) == bytes_of(each)
    assert not blob.requests


async def test_a_stored_range_is_readable_without_its_segments(
    cache: BlobCache, blob: PartialBlob
) -> None:
    wanted = blocks(-3, 2)
    with blob.requesting(ByteRange(wanted.start + 1, wanted.stop - 1)):
        for missing in blob.missing_ranges():
            await write(blob, missing)
    assert await read_back(cache, DIGEST, wanted) == bytes_of(wanted)
    assert not blob.have


async def test_a_reader_switches_from_a_range_file_to_the_complete_segment(
    cache: BlobCache, blob: PartialBlob
) -> None:
    """The range file is deleted, and its bytes are counted once."""
    client = asyncio.create_task(read_back(cache, DIGEST, blocks(0, 4)))
    await write(blob, blocks(0, 1))
    assert cache.used == BLOCK
    add_segments(blob, DATA, [BIG.index])
    assert await client == bytes_of(blocks(0, 4))
    assert cache.used == BIG.length
    assert not blob.directory.range_file(BIG.index).exists()


async def test_a_range_is_readable_while_its_segment_is_being_written(
    cache: BlobCache, blob: PartialBlob
) -> None:
    blob.reserve([BIG.index])
    write_segment(blob, DATA, BIG.index, count=100)
    blob.bytes_written(BIG.index, 100)
    await write(blob, blocks(0, 2))
    assert await read_back(cache, DIGEST, blocks(0, 2)) == bytes_of(blocks(0, 2))


async def test_ranges_that_cover_a_segment_become_the_segment_unless_it_has_a_writer(
    cache: BlobCache, blob: PartialBlob
) -> None:
    await write(blob, blocks(16, 32))
    assert not blob.ranges_cover(BIG.index)
    await write(blob, blocks(0, 16))
    assert blob.ranges_cover(BIG.index)
    blob.writing.add(BIG.index)
    assert not blob.ranges_cover(BIG.index)
    blob.promote(BIG.index, blob.directory.range_file(BIG.index))
    assert await read_back(cache, DIGEST, blocks(0, 32)) == bytes_of(blocks(0, 32))
    blob.segment_done(BIG.index)
    assert blob.directory.segment(BIG.index).read_bytes() == bytes_of(blocks(0, 32))
    assert cache.used == BIG.length


async def test_ranges_survive_suspension_but_not_a_restart(root: Path) -> None:
    """They are unverified, and the directory does not record them."""
    async with make_cache(root) as cache:
        blob = await begin_with(cache, DATA, [0])
        await write(blob, blocks(0, 1))
        await cache.suspend(blob)
        await cache.begin(DIGEST, SIZE)
        assert cache.used == LAYOUT.segments[0].length + BLOCK
        assert await read_back(cache, DIGEST, blocks(0, 1)) == bytes_of(blocks(0, 1))
    async with make_cache(root) as cache:
        blob = await cache.begin(DIGEST, SIZE)
        assert (blob.have, list(blob.ranges)) == ({0}, [])
        assert not blob.directory.range_file(BIG.index).exists()


async def test_a_suspended_blob_with_only_ranges_stays_until_space_is_needed(
    cache: BlobCache, blob: PartialBlob
) -> None:
    cache.resize(MIB)
    await write(blob, blocks(0, 1))
    await cache.suspend(blob)
    assert cache.resumable(DIGEST) is None
    assert blob.directory.range_file(BIG.index).exists()
    await ingest(cache, content(MIB))
    assert not blob.directory.path.exists()


async def test_ranges_count_against_the_limit_with_their_own_size(
    cache: BlobCache, blob: PartialBlob
) -> None:
    cache.resize(MIB // 2)
    for segment in LAYOUT.segments[::2]:
        await write(blob, ByteRange(segment.start, segment.start + BLOCK))
    assert cache.used == BLOCK * len(ALL[::2])
    with pytest.raises(NoSpace, match="--cache-size"):
        await write(blob, blocks(0, 32))


async def test_only_the_last_block_of_a_range_is_wanted_without_readers(blob: PartialBlob) -> None:
    with RangeWriter(blob, blocks(0, 8)) as writer:
        with blob.requesting(blocks(0, 8)):
            wanted = [writer.wanted]
        for written in (blocks(0, 1), blocks(1, 7), blocks(7, 9)):
            await writer.write(bytes_of(written))
            wanted.append(writer.wanted)
    assert wanted == [True, False, True, False]
    assert list(blob.ranges) == [blocks(0, 8)]


async def test_only_the_digest_of_nothing_verifies_an_empty_blob(cache: BlobCache) -> None:
    right, wrong = await cache.begin(digest_of(b""), 0), await cache.begin(DIGEST, 0)
    await asyncio.gather(right.verify(), wrong.verify())
    assert right.is_verified
    assert isinstance(wrong.error, DigestMismatch)
