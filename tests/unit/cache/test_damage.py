"""Damage is a miss: no wrong byte is read, and only what is damaged is fetched again."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from eagle_node.cache.blob_file import WrongPiece
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.files import BUFFER_SIZE
from eagle_node.cache.space import WATCH_S
from eagle_node.common import clock
from eagle_node.common.errors import DigestMismatch
from eagle_node.common.layout import piece_size_of
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Digest, digest_of
from tests.support.clock import ManualClock
from tests.support.limits import without_descriptors
from tests.unit.cache.builders import (
    MIB,
    complete,
    content,
    creating,
    feeding,
    fill,
    flip_bit,
    hashes_of,
    ingest,
    make_cache,
    opened,
    overwrite,
    read_back,
    read_now,
    suspend,
)

DATA = content(2 * MIB + 5)
OTHER = content(len(DATA), 1)
DIGEST = digest_of(DATA)
PIECE = piece_size_of(len(DATA))
SECOND = ByteRange(PIECE, 2 * PIECE)
HALF = ByteRange(0, MIB)
HEADER = 512
Change = Callable[[Path], object]
"""Damages the directory of a blob."""


def change_size(directory: Path) -> None:
    """The header stays valid JSON, and the number of pieces stays the same."""
    path = directory / "hashes"
    path.write_bytes(path.read_bytes().replace(b"%d" % len(DATA), b"%d" % (len(DATA) + 1), 1))


def change_both_files(directory: Path) -> None:
    for path in directory.iterdir():
        flip_bit(path, HEADER)


def reports_of(cache: BlobCache) -> asyncio.Queue[Digest]:
    """The blobs whose damage is reported from now on."""
    reports: asyncio.Queue[Digest] = asyncio.Queue()
    cache.on_damage.append(lambda digest, _: reports.put_nowait(digest))
    return reports


@pytest.mark.parametrize(
    ("change", "lost"),
    [
        pytest.param(lambda at: flip_bit(at / "data", PIECE + 7), SECOND, id="flipped bit"),
        pytest.param(
            lambda at: flip_bit(at / "data", len(DATA) - 1),
            ByteRange(2 * MIB, len(DATA)),
            id="last byte",
        ),
        pytest.param(
            lambda at: overwrite(at / "data", 2 * PIECE - 9, bytes(4096)),
            ByteRange(PIECE, 3 * PIECE),
            id="zeroed block",
        ),
        pytest.param(
            lambda at: os.truncate(at / "data", PIECE + 1), ByteRange(PIECE, len(DATA)), id="cut"
        ),
        pytest.param(lambda at: os.truncate(at / "data", 0), ByteRange(0, len(DATA)), id="emptied"),
    ],
)
async def test_a_read_stops_before_damage_and_only_those_pieces_are_missing(
    cache: BlobCache, metrics: Metrics, change: Change, lost: ByteRange
) -> None:
    """The blob is not offered until it is repaired."""
    reports = reports_of(cache)
    change(cache.directory(await ingest(cache, DATA)))
    assert await read_back(cache, DIGEST) == DATA[: lost.start]
    assert await reports.get() == DIGEST
    assert not cache.offered()
    async with opened(cache, DIGEST) as file:
        assert file.missing(file.range) == [lost]
        await complete(cache, file, DATA)
        assert file.received == lost.length
    assert cache.offered() == {DIGEST: len(DATA)}
    assert await read_back(cache, DIGEST) == DATA
    assert total(metrics.cache_damaged_pieces) == -(-lost.length // PIECE)


@pytest.mark.parametrize(
    ("step_s", "found"), [(0.0, len(DATA)), (1.0, BUFFER_SIZE)], ids=["fast disk", "slow disk"]
)
async def test_the_search_for_more_damage_ends_before_a_peer_gives_up(
    cache: BlobCache, step_s: float, found: int
) -> None:
    overwrite(cache.directory(await ingest(cache, DATA)) / "data", 0, OTHER)
    async with opened(cache, DIGEST) as file:
        with clock.replaced_by(ManualClock(step_s=step_s)):
            assert not read_now(file)
        assert file.missing(file.range) == [ByteRange(0, found)]


async def test_a_read_goes_on_behind_damage_while_a_download_runs(cache: BlobCache) -> None:
    flip_bit(cache.directory(await ingest(cache, DATA)) / "data", MIB + PIECE)
    async with opened(cache, DIGEST) as file, feeding(file, DATA):
        assert await file.run(read_now, file, None, 30) == DATA
        assert file.received == PIECE


@pytest.mark.parametrize("is_restarted", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda at: flip_bit(at / "hashes", HEADER + 40), id="piece hash"),
        pytest.param(lambda at: flip_bit(at / "hashes", 9), id="header"),
        pytest.param(change_size, id="size"),
        pytest.param(lambda at: os.truncate(at / "hashes", HEADER + 32), id="cut"),
        pytest.param(lambda at: (at / "hashes").unlink(), id="deleted"),
    ],
)
async def test_damaged_hashes_are_computed_again_once(
    root: Path, metrics: Metrics, change: Change, is_restarted: bool
) -> None:
    async with make_cache(root, metrics=metrics) as cache:
        change(cache.directory(await ingest(cache, DATA)))
        assert is_restarted or await read_back(cache, DIGEST) == DATA
    for _ in range(2):
        async with make_cache(root, metrics=metrics) as cache:
            assert await read_back(cache, DIGEST) == DATA
    assert total(metrics.cache_damaged_pieces) == 1


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda at: (at / "data").unlink(), id="deleted file"),
        pytest.param(shutil.rmtree, id="deleted directory"),
        pytest.param(lambda at: shutil.rmtree(at.parent.parent), id="deleted cache"),
        pytest.param(change_both_files, id="bytes and hashes"),
    ],
)
async def test_a_lost_blob_is_a_miss_and_can_be_cached_again(
    cache: BlobCache, change: Change
) -> None:
    reports = reports_of(cache)
    change(cache.directory(await ingest(cache, DATA)))
    assert await read_back(cache, DIGEST) is None
    assert (reports.get_nowait(), cache.used) == (DIGEST, 0)
    assert await ingest(cache, DATA) in cache
    assert await read_back(cache, DIGEST) == DATA


async def test_deleted_blobs_are_forgotten_though_nobody_asks_for_them(cache: BlobCache) -> None:
    """Else ``keep`` and preheat jobs would count them as cached."""
    kept, *deleted = [await ingest(cache, content(1000, seed)) for seed in range(40)]
    reports = reports_of(cache)
    for digest in deleted:
        shutil.rmtree(cache.directory(digest))
    assert {await reports.get() for _ in deleted} == set(deleted)
    assert (list(cache.blobs()), cache.used, cache.space.needs_restart) == ([kept], 1000, False)


async def test_a_directory_that_returns_keeps_its_blobs_for_the_next_start(tmp_path: Path) -> None:
    """It may hold the only replica of an import."""
    root, aside = tmp_path / "cache", tmp_path / "aside"
    returned = asyncio.Event()

    def move_back(*_: object) -> None:
        shutil.rmtree(root, ignore_errors=True)
        aside.rename(root)
        returned.set()

    async with make_cache(root) as cache:
        await ingest(cache, DATA)
        cache.on_damage.append(move_back)
        root.rename(aside)
        await returned.wait()
        await asyncio.sleep(1.5 * WATCH_S)
        assert (DIGEST in cache, cache.space.needs_restart) == (False, True)
    async with make_cache(root) as cache:
        assert await read_back(cache, DIGEST) == DATA


async def test_a_lack_of_descriptors_loses_no_blob(cache: BlobCache) -> None:
    await ingest(cache, DATA)
    with without_descriptors():
        assert await cache.open(DIGEST) is None
    assert await read_back(cache, DIGEST) == DATA


async def test_a_start_deletes_no_blob_for_an_error_that_may_pass(root: Path) -> None:
    """A link to itself fails each call, as a disk with EIO does."""
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
    data = cache.directory(DIGEST) / "data"
    aside = data.rename(data.with_name("aside"))
    data.symlink_to(data)
    async with make_cache(root) as cache:
        assert DIGEST not in cache
    aside.rename(data)
    async with make_cache(root) as cache:
        assert await read_back(cache, DIGEST) == DATA


@pytest.mark.parametrize(("name", "offset"), [("data", PIECE), ("hashes", HEADER + 32)])
@pytest.mark.parametrize("is_from_peer", [False, True])
async def test_a_damaged_piece_of_a_partial_blob_is_fetched_again(
    root: Path, name: str, offset: int, is_from_peer: bool
) -> None:
    """A damaged hash is not held against the peer that sends the right one."""
    async with make_cache(root) as cache:
        await suspend(cache, DATA, HALF)
    flip_bit(cache.directory(DIGEST) / name, offset)
    async with make_cache(root) as cache, opened(cache, DIGEST) as file:
        if is_from_peer:
            span = file.layout.segments[0].range
            file.expect(span, hashes_of(DATA, span))
        await complete(cache, file, DATA)
        assert read_now(file) == DATA
        assert file.received <= len(DATA) - HALF.length + PIECE


async def test_a_repair_cannot_change_bytes_that_the_digest_has_taken_in(cache: BlobCache) -> None:
    """The digest would be right, and the blob wrong for ever."""
    async with creating(cache, DATA) as file:
        await fill(file, DATA, HALF)
        flip_bit(cache.directory(DIGEST) / "data", PIECE)
        assert read_now(file) == DATA[:PIECE]
        with pytest.raises(WrongPiece):
            await fill(file, OTHER, SECOND)
        with pytest.raises(DigestMismatch, match="differ"):
            file.expect(SECOND, hashes_of(OTHER, SECOND))
        await complete(cache, file, DATA)
    assert await read_back(cache, DIGEST) == DATA


async def test_a_blob_is_verified_though_a_piece_was_lost_after_it_was_hashed(
    cache: BlobCache,
) -> None:
    async with creating(cache, DATA) as file:
        await fill(file, DATA, HALF)
        flip_bit(cache.directory(DIGEST) / "data", PIECE)
        read_now(file)
        await fill(file, DATA, ByteRange(MIB, file.size))
        assert file.is_verified
        await cache.commit(file)
    assert DIGEST in cache
    assert not cache.is_whole(DIGEST)


async def test_the_scrub_finds_damage_in_a_blob_that_nobody_reads(root: Path) -> None:
    """It does not count as a use."""
    async with make_cache(root, scrub_rate=10 << 30) as cache:
        reports = reports_of(cache)
        blobs = [await ingest(cache, data) for data in (DATA, OTHER)]
        flip_bit(cache.directory(DIGEST) / "data", 2 * MIB)
        assert await reports.get() == DIGEST
        assert [await cache.verify(each) for each in blobs] == [False, True]
        assert list(cache.blobs()) == blobs
        assert reports.empty()


async def test_the_scrub_pauses_after_a_tiny_blob_as_after_a_mebibyte(cache: BlobCache) -> None:
    digest = await ingest(cache, b"tiny")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(cache.verify(digest, rate=1000), 0.2)
