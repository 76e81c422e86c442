"""Partial blobs and their readers."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import PartialBlob, Phase
from eagle_node.cache.reader import BlobReader
from eagle_node.common.errors import DigestMismatch, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import digest_of
from tests.unit.cache.builders import (
    MIB,
    add_segments,
    content,
    make_cache,
    read_slices,
    write_segment,
)

SIZE = 5 * MIB + 123
DATA = content(SIZE)
DIGEST = digest_of(DATA)
SEGMENTS = layout_of(SIZE).segments
LAST = SEGMENTS[-1].index


@pytest.fixture
async def cache(tmp_path: Path) -> AsyncIterator[BlobCache]:
    async with make_cache(tmp_path / "cache") as cache:
        yield cache
        cache.check()


@pytest.fixture
async def partial_blob(cache: BlobCache) -> PartialBlob:
    return await cache.begin(DIGEST, SIZE)


@pytest.fixture
def reader(cache: BlobCache, partial_blob: PartialBlob) -> BlobReader:
    opened = cache.open(partial_blob.digest)
    assert opened is not None
    return opened


def reading(reader: BlobReader, start: int = 0, stop: int = SIZE) -> asyncio.Task[list[bytes]]:
    """A client that reads a range."""
    return asyncio.create_task(read_slices(reader, ByteRange(start, stop)))


async def settle() -> None:
    """Let every task run until it waits."""
    for _ in range(10):
        await asyncio.sleep(0)


async def test_bytes_are_read_in_order_while_segments_arrive_in_any_order(
    cache: BlobCache, partial_blob: PartialBlob, reader: BlobReader
) -> None:
    client = reading(reader)
    verifier = asyncio.create_task(partial_blob.verify())
    for index in random.Random(5).sample(range(LAST + 1), LAST + 1):
        await add_segments(cache, partial_blob, DATA, [index])
    assert b"".join(await client) == DATA
    await verifier
    assert partial_blob.phase is Phase.VERIFIED


async def test_bytes_of_an_incomplete_segment_go_out_as_they_come(
    partial_blob: PartialBlob, reader: BlobReader
) -> None:
    """The first byte does not wait for the first segment."""
    async with aclosing(reader.slices(ByteRange(0, SIZE))) as slices:
        write_segment(partial_blob, DATA, 0, count=100)
        partial_blob.bytes_written(0, 100)
        part = await anext(slices)
        assert (part.offset, part.length) == (0, 100)
        write_segment(partial_blob, DATA, 0, count=250)
        partial_blob.bytes_written(0, 250)
        part = await anext(slices)
        assert (part.offset, part.length) == (100, 150)


async def test_the_last_byte_is_held_back_until_the_digest_is_right(
    cache: BlobCache, partial_blob: PartialBlob, reader: BlobReader
) -> None:
    """A body cannot end before the whole has been verified."""
    await add_segments(cache, partial_blob, DATA)
    async with aclosing(reader.slices(ByteRange(0, SIZE))) as slices:
        count = 0
        while count < SIZE - 1:
            count += (await anext(slices)).length
        assert count == SIZE - 1
        last = asyncio.ensure_future(anext(slices))
        await settle()
        assert not last.done()
        await partial_blob.verify()
        assert (await last).length == 1


async def test_a_wrong_body_never_ends_cleanly(cache: BlobCache) -> None:
    """Readers that have got all but a byte get the error instead of it; so do new ones."""
    partial_blob = await cache.begin(digest_of(b"something else"), SIZE)
    reader = cache.open(partial_blob.digest)
    assert reader is not None
    client, late = reading(reader), reading(reader, SIZE - 10)
    await settle()
    await add_segments(cache, partial_blob, DATA)
    await partial_blob.verify()
    errors = await asyncio.gather(client, late, reading(reader, 0, 10), return_exceptions=True)
    assert {type(error) for error in errors} == {DigestMismatch}
    assert cache.open(partial_blob.digest) is None
    reader.close()
    await cache.suspend(partial_blob)


async def test_a_failure_reaches_readers_after_the_bytes_that_are_here(
    cache: BlobCache, partial_blob: PartialBlob, reader: BlobReader
) -> None:
    """What has arrived is still good to resume from."""
    await add_segments(cache, partial_blob, DATA, [0])
    client = reading(reader)
    await settle()
    partial_blob.fail(Unavailable("the origin went away"))
    with pytest.raises(Unavailable, match="origin went away"):
        await client
    first = SEGMENTS[0].stop
    assert b"".join(await reading(reader, 0, first)) == DATA[:first]


async def test_the_next_two_segments_of_each_reader_come_first(
    cache: BlobCache, partial_blob: PartialBlob
) -> None:
    readers = [cache.open(DIGEST) for _ in range(2)]
    deep, early = (
        reading(r, start) for r, start in zip(readers, (SEGMENTS[3].start, 0), strict=True) if r
    )
    await settle()
    assert partial_blob.urgent() == [3, 4, 0, 1]
    assert partial_blob.missing() == [3, 4, 0, 1, *range(5, LAST + 1), 2]
    deep.cancel()
    await asyncio.wait([deep])
    assert partial_blob.missing() == list(range(LAST + 1))
    early.cancel()
    await asyncio.wait([early])


async def test_a_range_with_the_last_byte_needs_no_verification(
    cache: BlobCache, partial_blob: PartialBlob, reader: BlobReader
) -> None:
    """Lazy pullers keep an index at the end of a blob that is never fetched whole."""
    await add_segments(cache, partial_blob, DATA, [LAST])
    assert b"".join(await reading(reader, SIZE - 10)) == DATA[-10:]


async def test_a_read_of_all_bytes_requests_and_verifies_the_whole_blob(
    partial_blob: PartialBlob, reader: BlobReader
) -> None:
    client = reading(reader)
    await settle()
    assert partial_blob.all_requested
    client.cancel()
    await asyncio.wait([client])


async def test_only_requested_segments_are_missing(partial_blob: PartialBlob) -> None:
    assert partial_blob.missing() == []
    partial_blob.all_requested = True
    assert partial_blob.missing() == list(range(LAST + 1))


async def test_a_cancelled_reader_removes_its_request(
    cache: BlobCache, partial_blob: PartialBlob, reader: BlobReader
) -> None:
    client = reading(reader, 2 * MIB)
    await settle()
    assert partial_blob.requests
    woken = asyncio.create_task(partial_blob.wait_changed())
    await settle()
    client.cancel()
    await asyncio.wait([client, woken])
    assert not partial_blob.requests
    assert partial_blob.readers == 1
    reader.close()
    reader.close()
    assert partial_blob.readers == 0


async def test_a_reader_that_leaves_its_loop_removes_its_request(
    cache: BlobCache, partial_blob: PartialBlob, reader: BlobReader
) -> None:
    await add_segments(cache, partial_blob, DATA, [0])
    async with aclosing(reader.slices(ByteRange(0, SIZE))) as slices:
        await anext(slices)
        assert partial_blob.requests
    assert not partial_blob.requests


async def test_a_request_shrinks_as_its_reader_proceeds(
    cache: BlobCache, partial_blob: PartialBlob, reader: BlobReader
) -> None:
    client = reading(reader)
    await settle()
    await add_segments(cache, partial_blob, DATA, [0, 1])
    await settle()
    assert partial_blob.missing() == list(range(2, LAST + 1))
    client.cancel()
    await asyncio.wait([client])


async def test_a_reader_fails_if_a_half_read_segment_is_rewritten(
    partial_blob: PartialBlob, reader: BlobReader, cache: BlobCache
) -> None:
    """Only the second source's bytes are verified. The first source's may have been wrong."""
    client = reading(reader)
    write_segment(partial_blob, bytes(SIZE), 0, count=1000)
    partial_blob.bytes_written(0, 1000)
    await settle()
    partial_blob.write_aborted(0)
    await add_segments(cache, partial_blob, DATA)
    await partial_blob.verify()
    assert partial_blob.phase is Phase.VERIFIED
    with pytest.raises(Unavailable, match="replaced"):
        await client
    assert b"".join(await reading(reader)) == DATA


async def test_a_deleted_file_is_unavailable_for_readers_and_verification(
    cache: BlobCache, partial_blob: PartialBlob, reader: BlobReader
) -> None:
    await add_segments(cache, partial_blob, DATA)
    partial_blob.directory.segment(2).unlink()
    with pytest.raises(Unavailable, match="cannot be read"):
        await reading(reader)
    with pytest.raises(Unavailable, match="cannot read back"):
        await partial_blob.verify()


async def test_only_the_digest_of_nothing_verifies_an_empty_blob(cache: BlobCache) -> None:
    """Size 0 is a blob like others."""
    empty = await cache.begin(digest_of(b""), 0)
    await empty.verify()
    assert empty.phase is Phase.VERIFIED
    await cache.commit(empty, b"le")
    wrong = await cache.begin(DIGEST, 0)
    await wrong.verify()
    assert isinstance(wrong.error, DigestMismatch)
    await cache.suspend(wrong)


async def test_a_partial_blob_retains_its_first_error(partial_blob: PartialBlob) -> None:
    partial_blob.fail(Unavailable("first"))
    partial_blob.fail(Unavailable("second"))
    assert str(partial_blob.error) == "first"
    partial_blob.check()
