"""Readers of partial blobs and of external files."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable
from contextlib import aclosing, closing
from pathlib import Path

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import PartialBlob, SegmentWriter
from eagle_node.cache.reader import (
    BlobReader,
    ExternalBlob,
    ExternalFileChanged,
    FileIdentity,
    open_regular,
)
from eagle_node.common.errors import DigestMismatch, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Digest, digest_of
from tests.unit.cache.builders import MIB, add_segments, content, ingest, read_back, reader_of

SIZE = 5 * MIB + 123
DATA = content(SIZE)
DIGEST = digest_of(DATA)
WHOLE = ByteRange(0, SIZE)
ALL = list(range(len(layout_of(SIZE).segments)))


@pytest.fixture
async def blob(cache: BlobCache) -> PartialBlob:
    return await cache.begin(DIGEST, SIZE)


@pytest.fixture
def reader(cache: BlobCache, blob: PartialBlob) -> BlobReader:
    return reader_of(cache, DIGEST)


async def reading(reader: BlobReader, wanted: ByteRange = WHOLE) -> asyncio.Task[bytes]:
    """A client that has read what is readable, and waits for the rest."""
    client = asyncio.create_task(reader.read(wanted))
    await asyncio.sleep(0)
    return client


async def test_bytes_are_read_in_order_while_segments_arrive_in_any_order(
    blob: PartialBlob, reader: BlobReader
) -> None:
    client, verifier = await reading(reader), asyncio.create_task(blob.verify())
    for index in random.Random(5).sample(ALL, len(ALL)):
        add_segments(blob, DATA, [index])
        await asyncio.sleep(0)
    assert await client == DATA
    await verifier


async def test_bytes_of_an_incomplete_segment_are_readable_as_they_come(
    blob: PartialBlob, reader: BlobReader
) -> None:
    async with aclosing(reader.slices(WHOLE)) as slices:
        with SegmentWriter(blob, 0) as writer:
            for offset, length in ((0, 100), (100, 150)):
                await writer.write(bytes(length))
                found = await anext(slices)
                assert (found.offset, found.length) == (offset, length)
    assert not blob.requests


async def test_the_last_byte_is_readable_only_after_verification(
    blob: PartialBlob, reader: BlobReader
) -> None:
    add_segments(blob, DATA)
    client = await reading(reader)
    assert [request.offset for request in blob.requests.values()] == [SIZE - 1]
    await blob.verify()
    assert await client == DATA


async def test_a_range_with_the_last_byte_needs_no_verification(
    blob: PartialBlob, reader: BlobReader
) -> None:
    """Lazy pullers keep an index at the end of a blob that is never fetched whole."""
    add_segments(blob, DATA, ALL[-1:])
    assert await reader.read(ByteRange(SIZE - 10, SIZE)) == DATA[-10:]


async def test_a_wrong_body_never_ends_cleanly(
    cache: BlobCache, blob: PartialBlob, reader: BlobReader
) -> None:
    """Readers that have got all but a byte get the error instead of it; so do new ones."""
    clients = [await reading(reader), await reading(reader, ByteRange(SIZE - 10, SIZE))]
    add_segments(blob, bytes(SIZE))
    await blob.verify()
    errors = await asyncio.gather(*clients, reader.read(ByteRange(0, 10)), return_exceptions=True)
    assert {type(error) for error in errors} == {DigestMismatch}
    assert cache.open(DIGEST) is None


async def test_the_first_failure_reaches_readers_after_the_bytes_that_are_here(
    blob: PartialBlob, reader: BlobReader
) -> None:
    add_segments(blob, DATA, [0])
    client, first = await reading(reader), blob.layout.segments[0].stop
    blob.fail(Unavailable("the origin went away"))
    blob.fail(Unavailable("a later error"))
    with pytest.raises(Unavailable, match="origin went away"):
        await client
    assert await reader.read(ByteRange(0, first)) == DATA[:first]


async def test_a_cancelled_reader_removes_its_request_and_notifies(
    blob: PartialBlob, reader: BlobReader
) -> None:
    client = await reading(reader, ByteRange(2 * MIB, SIZE))
    assert blob.requests
    client.cancel()
    await blob.wait_changed()
    assert (blob.requests, blob.readers) == ({}, 1)
    reader.close()
    reader.close()
    assert blob.readers == 0


async def test_a_reader_fails_if_a_half_read_segment_is_rewritten(
    blob: PartialBlob, reader: BlobReader
) -> None:
    """Only the second source's bytes are verified. The first source's may have been wrong."""
    with SegmentWriter(blob, 0) as writer:
        await writer.write(bytes(1000))
        client = await reading(reader)
    add_segments(blob, DATA)
    await blob.verify()
    assert blob.is_verified
    with pytest.raises(Unavailable, match="replaced"):
        await client
    assert await reader.read() == DATA


async def test_a_deleted_file_is_unavailable_for_readers_and_verification(
    blob: PartialBlob, reader: BlobReader
) -> None:
    add_segments(blob, DATA)
    blob.directory.segment(2).unlink()
    with pytest.raises(Unavailable, match="cannot be read"):
        await reader.read()
    with pytest.raises(Unavailable, match="cannot read back"):
        await blob.verify()


@pytest.fixture
def external(cache: BlobCache, tmp_path: Path) -> Path:
    """The file of an external blob of the cache."""
    path = tmp_path / "blob"
    path.write_bytes(DATA)
    cache.add_external(
        ExternalBlob(digest=DIGEST, path=path, identity=FileIdentity.of(path.stat()))
    )
    return path


async def test_an_external_blob_is_readable_and_uses_no_space(
    cache: BlobCache, external: Path
) -> None:
    assert (DIGEST in cache, cache.has_own_copy(DIGEST)) == (True, False)
    assert (cache.used, len(cache), cache.size(DIGEST)) == (0, 0, SIZE)
    assert await read_back(cache, DIGEST, ByteRange(5, 2 * MIB)) == DATA[5 : 2 * MIB]
    cache.remove_external(DIGEST)
    assert (DIGEST in cache, cache.open(DIGEST)) == (False, None)


@pytest.mark.parametrize(
    "change", [Path.unlink, lambda path: path.write_bytes(DATA), lambda path: path.chmod(0o600)]
)
async def test_a_changed_file_is_removed_from_the_cache_and_reported(
    cache: BlobCache, external: Path, change: Callable[[Path], object]
) -> None:
    removed: list[Digest] = []
    cache.on_external_removed.append(removed.append)
    await asyncio.sleep(0.02)  # file times advance in ticks of up to 10 ms
    change(external)
    assert (cache.open(DIGEST), DIGEST in cache, removed) == (None, False, [DIGEST])


async def test_an_open_reader_finishes_a_deleted_file(cache: BlobCache, external: Path) -> None:
    with closing(reader_of(cache, DIGEST)) as reader:
        os.unlink(external)
        assert (reader.source, await reader.read()) == ("cache", DATA)


@pytest.mark.parametrize("size", [0, SIZE - 1, SIZE + 1])
async def test_a_changed_file_never_ends_a_body_cleanly(
    cache: BlobCache, external: Path, size: int
) -> None:
    with closing(reader_of(cache, DIGEST)) as reader:
        slices = reader.slices(WHOLE)
        assert (await anext(slices)).length == SIZE - 1
        os.truncate(external, size)
        with pytest.raises(ExternalFileChanged, match="has changed"):
            await anext(slices)


async def test_an_own_copy_is_preferred_until_it_is_dropped(
    cache: BlobCache, external: Path
) -> None:
    with closing(reader_of(cache, await ingest(cache, DATA))):
        assert not await cache.drop(DIGEST, is_duplicate=True)
    assert await cache.drop(DIGEST, is_duplicate=True)
    assert (cache.used, await read_back(cache, DIGEST)) == (0, DATA)


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda path: path.symlink_to(__file__), "is a link"),
        (os.mkfifo, "is not a file"),
        (os.mkdir, "is not a file"),
        (lambda _: None, "is gone"),
    ],
)
def test_only_regular_files_are_opened(
    tmp_path: Path, make: Callable[[Path], None], why: str
) -> None:
    """A writer to the store cannot make the node read other files, or block."""
    make(tmp_path / "blob")
    with pytest.raises(ExternalFileChanged, match=why):
        open_regular(tmp_path / "blob")
