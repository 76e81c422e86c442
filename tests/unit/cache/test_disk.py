"""A disk that is full, read-only or stalled takes no blob, and fails no reader."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest

from eagle_node.cache import files
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.disk import Disk
from eagle_node.common import threads
from eagle_node.common.errors import DiskFailure, Overloaded
from eagle_node.common.ranges import ByteRange
from eagle_node.common.threads import started_executor
from eagle_node.common.values import digest_of
from tests.support.limits import without_descriptors
from tests.support.process import run
from tests.support.waiting import until
from tests.unit.cache.builders import (
    MIB,
    content,
    creating,
    feeding,
    fill,
    flip_bit,
    ingest,
    make_cache,
    open_files,
    opened,
    read_back,
    read_now,
    stalling,
    suspend,
)

DATA = content(3 * MIB)
DIGEST = digest_of(DATA)
OTHER = content(MIB, 1)


@asynccontextmanager
async def small_disk(path: Path, options: str, kind: str = "tmpfs") -> AsyncIterator[None]:
    """A file system in memory at ``path``."""
    await run(["mount", "-t", kind, "-o", f"X-mount.mkdir,{options}", kind, str(path)])
    try:
        yield
    finally:
        await run(["umount", "--lazy", str(path)])


async def passes_through(cache: BlobCache, data: bytes) -> bool:
    """Whether a client gets ``data``, and the cache does not keep it."""
    async with creating(cache, data) as file, feeding(file, data):
        return await file.run(read_now, file, None, 30) == data and not cache.is_kept(file)


async def test_blobs_are_evicted_for_the_reserve_of_the_disk(root: Path) -> None:
    async with small_disk(root, "size=8m"), make_cache(root, reserve=3 * MIB) as cache:
        blobs = [await ingest(cache, content(MIB, seed)) for seed in range(12)]
        assert list(cache.blobs()) == blobs[-4:]


async def test_kept_blobs_give_way_to_other_programs_but_not_to_other_blobs(root: Path) -> None:
    async with small_disk(root, "size=8m"), make_cache(root, reserve=3 * MIB) as cache:
        kept = await ingest(cache, OTHER)
        cache.space.protect([kept])
        blobs = [await ingest(cache, content(MIB, seed)) for seed in range(2, 10)]
        assert list(cache.blobs()) == [kept, *blobs[-3:]]
        cache.space.set_reserve(6 * MIB)
        assert list(cache.blobs()) == [kept]
        cache.space.set_reserve(8 * MIB)
        assert cache.blobs() == {}


async def test_blobs_are_evicted_for_inodes_too(root: Path) -> None:
    """A disk full of small files has bytes left, and takes no other file."""
    async with small_disk(root, "nr_inodes=200"), make_cache(root) as cache:
        await suspend(cache, DATA, ByteRange(0, MIB))
        blobs = [await ingest(cache, content(1000, seed)) for seed in range(70)]
        assert not cache.has_any(DIGEST)
        assert blobs[0] not in cache
        assert all(each in cache for each in blobs[-5:])


async def test_a_disk_that_fills_up_is_out_of_use_until_it_has_room(root: Path) -> None:
    async with small_disk(root, "size=8m"), make_cache(root) as cache:
        await ingest(cache, OTHER)
        async with creating(cache, DATA) as file:
            with pytest.raises(OSError, match="No space"):
                (root / "log").write_bytes(bytes(8 * MIB))
            with pytest.raises(DiskFailure, match="No space left"):
                await fill(file, DATA)
        assert "No space left" in cache.problem
        assert await passes_through(cache, DATA)
        assert await read_back(cache, digest_of(OTHER)) == OTHER
        (root / "log").unlink()
        await until(lambda: not cache.problem, what="the disk to be used again")
        assert await ingest(cache, DATA) in cache


async def test_a_lack_of_descriptors_does_not_take_the_disk_out_of_use(cache: BlobCache) -> None:
    await ingest(cache, OTHER)
    with without_descriptors(), pytest.raises(DiskFailure, match="Too many open files"):
        await ingest(cache, DATA)
    assert not cache.problem
    assert await ingest(cache, DATA) in cache


@contextmanager
def no_threads() -> Iterator[None]:
    """No thread can start in the block. Its pool is new, so no earlier thread becomes idle."""
    stack_size = threading.stack_size(1 << 48)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(threads, "_pool", threads._Pool())  # noqa: SLF001
            yield
    finally:
        threading.stack_size(stack_size)


async def test_a_thread_that_cannot_start_fails_one_request_and_no_task(root: Path) -> None:
    """The disk is still watched afterwards, and an evicted blob is deleted."""
    async with small_disk(root, "size=16m"), make_cache(root, reserve=3 * MIB) as cache:
        await ingest(cache, OTHER)
        kept = await ingest(cache, content(MIB, 2))
        with no_threads():
            with pytest.raises(Overloaded, match="cannot start a thread"):
                await ingest(cache, DATA)
            cache.space.resize(MIB)
            await asyncio.sleep(3.5)  # the disk is due to be checked
        assert (list(cache.blobs()), cache.problem) == ([kept], "")
        await until(lambda: not cache.directory(digest_of(OTHER)).exists())
        (root / "other").write_bytes(bytes(13 * MIB))
        await until(lambda: not cache.blobs())


async def test_an_executor_that_was_started_needs_no_new_thread() -> None:
    with started_executor(2, "test") as executor, no_threads():
        assert [*executor.map(abs, range(-3, 0))] == [3, 2, 1]


async def test_a_file_system_without_holes_stays_in_use(root: Path) -> None:
    """ramfs has no fallocate(2)."""
    async with small_disk(root, "mode=700", "ramfs"):
        disk = Disk(root)
        with pytest.raises(DiskFailure, match="not supported"):
            files.create_unnamed(disk, root).punch(ByteRange(0, MIB))
        assert (disk.problem, disk.can_punch) == ("", False)


async def test_a_read_only_disk_serves_its_intact_blobs(root: Path) -> None:
    """A damaged one cannot be repaired there, so it is a miss."""
    async with make_cache(root) as cache:
        intact = await ingest(cache, OTHER)
        flip_bit(cache.directory(await ingest(cache, DATA)) / "data", 0)
        await run(["mount", "--bind", "-o", "ro", str(root), str(root)])
        try:
            assert await read_back(cache, intact) == OTHER
            assert await passes_through(cache, content(MIB, 2))
            assert "Read-only" in cache.problem
            assert not await cache.verify(DIGEST)
            assert await cache.open(DIGEST) is None
            assert await passes_through(cache, DATA)
        finally:
            await run(["umount", "--lazy", str(root)])


@pytest.fixture
def no_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_garbage_collection")
async def test_nobody_waits_for_a_disk_that_stalls(root: Path) -> None:
    """It is used again when it answers, has lost nothing, and keeps no file open."""
    async with make_cache(root, stall_s=0.5) as cache:
        hashes = cache.directory(await ingest(cache, DATA)) / "hashes"
        async with opened(cache, await ingest(cache, OTHER)) as file:
            with stalling(hashes):
                assert not any(await asyncio.gather(cache.open(DIGEST), cache.open(DIGEST)))
                assert "has not answered" in cache.problem
                with pytest.raises(DiskFailure, match="has not answered"):
                    await file.run(read_now, file)
                assert await passes_through(cache, DATA)
        await until(lambda: not cache.problem and not open_files(root), what="the stall to end")
        assert await read_back(cache, DIGEST) == DATA


async def test_a_stall_ends_all_waits_also_after_another_one_has_ended() -> None:
    """Work that the disk only waits for goes on."""
    disk = Disk(None, stall_s=0.5)
    may_end = threading.Event()

    def hang() -> None:
        with disk.reading():
            may_end.wait()

    other = threads.start_thread(may_end.wait)
    waits = disk.run(int), disk.run(hang), disk.run(may_end.wait), disk.wait(other)
    outcomes = await asyncio.gather(*waits, return_exceptions=True)
    may_end.set()
    assert [type(each) for each in outcomes] == [int, DiskFailure, DiskFailure, DiskFailure]
    assert await other
