"""Limits, eviction, suspension and commits, on real files and a real index."""

from __future__ import annotations

import asyncio
import functools
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import PartialBlob
from eagle_node.cache.reader import BlobReader
from eagle_node.common.errors import DigestMismatch, NoSpace, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.values import Digest, digest_of
from eagle_node.config.config import Config
from tests.support.process import run
from tests.support.waiting import until
from tests.unit.cache.builders import (
    MIB,
    add_segments,
    begin_with,
    bytes_on_disk,
    content,
    ingest,
    make_cache,
    read_back,
    reader_of,
    write_segment,
)

DATA = content(3 * MIB)
DIGEST = digest_of(DATA)
ALL = set(range(len(layout_of(len(DATA)).segments)))


async def fill(cache: BlobCache, *seeds: int) -> list[Digest]:
    """Commit a blob of 1 MiB for each seed."""
    return [await ingest(cache, content(MIB, seed)) for seed in seeds]


async def test_the_least_recently_used_blob_is_evicted_first(root: Path) -> None:
    """Reading counts as use, across a restart too. A lower limit applies at the start."""
    async with make_cache(root) as cache:
        first, second, third = await fill(cache, 1, 2, 3)
        await read_back(cache, first)
    async with make_cache(root, limit=3 * MIB) as cache:
        assert list(cache.blobs()) == [second, third, first]
        (fourth,) = await fill(cache, 4)
        assert list(cache.blobs()) == [third, first, fourth]
    async with make_cache(root, limit=2 * MIB) as cache:
        assert (list(cache.blobs()), bytes_on_disk(root)) == ([first, fourth], 2 * MIB)


async def test_eviction_skips_protected_blobs_and_takes_no_more_than_needed(root: Path) -> None:
    async with make_cache(root, limit=5 * MIB) as cache:
        pinned, _, _, *newer = await fill(cache, 1, 2, 3, 4, 5)
        await cache.pin(pinned, pinned=True)
        added = await ingest(cache, content(MIB + 1))
        assert list(cache.blobs()) == [pinned, *newer, added]


async def test_suspended_segments_are_evicted_first(cache: BlobCache, root: Path) -> None:
    cache.resize(4 * MIB)
    whole = await fill(cache, 1)
    await cache.suspend(await begin_with(cache, DATA))
    assert bytes_on_disk(root) == 4 * MIB
    assert whole + await fill(cache, 2) == list(cache.blobs())
    assert (cache.resumable(DIGEST), bytes_on_disk(root)) == (None, 2 * MIB)


async def test_blobs_are_evicted_for_inodes_too(root: Path) -> None:
    """A disk full of small files has bytes left, and takes no other file."""
    await run(["mount", "-t", "tmpfs", "-o", "X-mount.mkdir,nr_inodes=150", "tmpfs", str(root)])
    try:
        async with make_cache(root) as cache:
            await cache.suspend(await begin_with(cache, DATA, [0]))
            blobs = [await ingest(cache, content(1000, seed)) for seed in range(40)]
            assert (blobs[0] in cache, blobs[-1] in cache) == (False, True)
            assert cache.resumable(DIGEST) is None
    finally:
        await run(["umount", "--lazy", str(root)])


async def test_the_disk_reserve_applies_whatever_the_limit(tmp_path: Path) -> None:
    async with make_cache(tmp_path, reserve=shutil.disk_usage(tmp_path).total * 2) as cache:
        with pytest.raises(NoSpace, match="reserved"):
            await ingest(cache, DATA)
        with pytest.raises(NoSpace, match="--cache-reserve"):
            cache.check_space()


async def test_a_deleted_cache_directory_is_no_space(cache: BlobCache, root: Path) -> None:
    """Clients are then served without caching."""
    partial_blob = await cache.begin(DIGEST, len(DATA))
    shutil.rmtree(root)
    with pytest.raises(NoSpace, match="cannot use"):
        partial_blob.reserve([0])


async def test_two_downloads_cannot_reserve_the_same_space(cache: BlobCache) -> None:
    cache.resize(4 * MIB)
    one, other = [await cache.begin(digest, len(DATA)) for digest in (DIGEST, digest_of(b""))]
    one.reserve(ALL)
    other.reserve([0])
    with pytest.raises(NoSpace):
        other.reserve(ALL)
    await cache.suspend(one)
    other.reserve(ALL)


async def test_an_open_temporary_file_counts_against_the_limit(cache: BlobCache) -> None:
    cache.resize(4 * MIB)
    async with cache.reserve_file(3 * MIB) as file:
        assert os.fstat(file.fileno()).st_size == cache.used == 3 * MIB
        with pytest.raises(NoSpace, match=r"--cache-size.*--cache-reserve"):
            await ingest(cache, DATA)
    assert cache.used == 0
    await ingest(cache, DATA)


async def test_a_blob_in_use_is_evicted_only_when_it_is_closed(cache: BlobCache) -> None:
    await fill(cache, 1)
    with closing(reader_of(cache, await ingest(cache, DATA))) as reader:
        cache.resize(MIB)
        assert (list(cache.blobs()), cache.is_in_use(DIGEST)) == ([DIGEST], True)
        assert not await cache.drop(DIGEST)
        cache.check()
        with pytest.raises(NoSpace):
            await fill(cache, 2)
        assert await reader.read() == DATA
    assert (len(cache), cache.is_in_use(DIGEST)) == (0, False)
    await fill(cache, 2)


@pytest.mark.parametrize("is_committed", [True, False])
async def test_a_download_that_exceeds_a_lowered_limit_is_evicted_at_its_end(
    cache: BlobCache, root: Path, is_committed: bool
) -> None:
    partial_blob = await begin_with(cache, DATA)
    cache.resize(MIB)
    await partial_blob.verify()
    await (cache.commit(partial_blob, b"le") if is_committed else cache.suspend(partial_blob))
    assert (len(cache), bytes_on_disk(root)) == (0, 0)


async def test_a_limit_below_the_pinned_size_is_refused_except_at_the_start(root: Path) -> None:
    async with make_cache(root, limit=8 * MIB) as cache:
        await cache.pin(await ingest(cache, DATA), pinned=True)
        await fill(cache, 1)
        with pytest.raises(NoSpace, match="unpin"):
            cache.resize(MIB)
        assert (cache.limit, len(cache)) == (8 * MIB, 2)
    async with make_cache(root, limit=MIB) as cache:
        assert list(cache.blobs()) == [DIGEST]
        await cache.pin(DIGEST, pinned=False)
        assert not cache.blobs()


async def test_the_metrics_follow_the_cache_and_a_duplicate_is_no_eviction(root: Path) -> None:
    metrics = Metrics()
    async with BlobCache(Config(cache_size=9 * MIB, cache_reserve=0), root, metrics) as cache:
        first, second, _ = await fill(cache, 1, 2, 3)
        assert await cache.drop(first)
        assert await cache.drop(second, is_duplicate=True)
        gauges = (metrics.cache_used_bytes, metrics.cache_limit_bytes, metrics.cache_blobs)
        assert [total(each) for each in gauges] == [MIB, 9 * MIB, 1]
        assert total(metrics.cache_evictions) == 1


async def test_wrong_content_is_deleted_instead_of_suspended(cache: BlobCache) -> None:
    dropped: list[Digest] = []
    cache.on_drop.append(dropped.append)
    partial_blob = await cache.begin(DIGEST, MIB)
    add_segments(partial_blob, DATA)
    await partial_blob.verify()
    await cache.suspend(partial_blob)
    assert (dropped, cache.resumable(DIGEST)) == ([DIGEST], None)
    assert not partial_blob.directory.path.exists()


async def test_a_suspended_blob_resumes_with_its_intact_segments(cache: BlobCache) -> None:
    """Incomplete files are deleted, because the limit does not count them."""
    partial_blob = await begin_with(cache, DATA, ALL - {2})
    segment = partial_blob.directory.segment
    write_segment(partial_blob, DATA, 2, count=4)
    await cache.suspend(partial_blob)
    assert (segment(2).exists(), cache.resumable(DIGEST)) == (False, len(DATA))
    segment(0).unlink()
    segment(1).write_bytes(b"cut")
    partial_blob = await cache.begin(DIGEST, len(DATA))
    assert partial_blob.resumed == ALL - {0, 1, 2} != set()
    assert cache.used == len(DATA) - partial_blob.layout.segments[2].stop
    add_segments(partial_blob, DATA)
    await partial_blob.verify()
    assert partial_blob.is_verified


async def test_segments_of_another_size_are_not_resumed(cache: BlobCache, root: Path) -> None:
    await cache.suspend(await begin_with(cache, DATA))
    assert not (await cache.begin(DIGEST, len(DATA) + 1)).resumed
    assert bytes_on_disk(root) == 0


async def test_a_size_above_the_maximum_is_refused(cache: BlobCache) -> None:
    """Sizes are untrusted input."""
    with pytest.raises(Unavailable, match="maximum blob size"):
        await cache.begin(DIGEST, 1 << 62)
    assert not cache.partial_blobs()


async def test_a_cancelled_start_keeps_the_suspended_segments(cache: BlobCache) -> None:
    await cache.suspend(await begin_with(cache, DATA, [0]))
    starting = asyncio.create_task(cache.begin(DIGEST, len(DATA)))
    await asyncio.sleep(0)
    starting.cancel()
    await asyncio.wait([starting])
    assert starting.cancelled()
    assert (await cache.begin(DIGEST, len(DATA))).resumed == {0}


async def test_commit_and_drop_callbacks_run_while_the_files_exist(cache: BlobCache) -> None:
    called, file = [], cache.directory(DIGEST).segment(0)
    cache.on_commit.append(lambda _: called.append(("commit", file.exists())))
    cache.on_drop.append(lambda _: called.append(("drop", file.exists())))
    assert await cache.drop(await ingest(cache, DATA))
    assert not await cache.drop(DIGEST)
    assert (called, file.exists()) == ([("commit", True), ("drop", True)], False)


async def test_a_blob_is_committed_after_its_origin_is_saved(cache: BlobCache, root: Path) -> None:
    """The commit waits for the index, which is locked."""
    with closing(sqlite3.connect(root / "index.sqlite")) as index:
        index.execute("BEGIN IMMEDIATE")
        committing = asyncio.create_task(ingest(cache, DATA))
        await until(lambda: cache.origins_of(DIGEST))
        assert DIGEST not in cache
    assert await committing in cache


async def test_a_disk_error_at_commit_is_no_space_and_keeps_the_segments(cache: BlobCache) -> None:
    partial_blob = await begin_with(cache, DATA)
    await partial_blob.verify()
    (partial_blob.directory.path / ".whole.part").mkdir()
    with pytest.raises(NoSpace, match="cannot commit"):
        await cache.commit(partial_blob, b"le")
    assert DIGEST not in cache
    await cache.suspend(partial_blob)
    assert (await cache.begin(DIGEST, len(DATA))).resumed == ALL


MAX_LIMIT = 6 * MIB
SIZES = (0, 1, MIB, MIB + 1, 2 * MIB, 3 * MIB, 4 * MIB)
BLOBS = {digest_of(data): data for data in (content(size, size) for size in SIZES)}
WRONG = content(2 * MIB, 99)
"""Bytes that a source sends for another blob's digest."""
digests, picks = st.sampled_from(sorted(BLOBS)), st.integers(0, 100)
with_partial_blobs = precondition(lambda machine: bool(machine.cache.partial_blobs()))


def in_loop(step: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Hypothesis calls plain functions."""
    return functools.wraps(step)(lambda self, **drawn: self.runner.run(step(self, **drawn)))


class CacheMachine(RuleBasedStateMachine):
    """Random downloads, readers, failures and restarts. The model is each digest's bytes."""

    def __init__(self) -> None:
        super().__init__()
        self.runner = asyncio.Runner()
        self.root = Path(tempfile.mkdtemp())
        self.readers: list[BlobReader] = []
        self.sent: dict[Digest, bytes] = {}
        self.cache = self.runner.run(make_cache(self.root, limit=MAX_LIMIT).__aenter__())

    def teardown(self) -> None:
        with self.runner:
            self.runner.run(self.cache.__aexit__())
        shutil.rmtree(self.root)

    def partial_blob(self, pick: int) -> PartialBlob:
        partial_blobs = list(self.cache.partial_blobs().values())
        return partial_blobs[pick % len(partial_blobs)]

    async def suspend(self, partial_blob: PartialBlob) -> None:
        """Its readers get the error, even if another download completes the blob."""
        for reader in [each for each in self.readers if each.digest == partial_blob.digest]:
            self.readers.remove(reader)
            reader.close()
        await self.cache.suspend(partial_blob)

    @rule(digest=digests, is_wrong=st.booleans())
    @in_loop
    async def begin(self, digest: Digest, is_wrong: bool) -> None:
        if digest not in self.cache and digest not in self.cache.partial_blobs():
            self.sent[digest] = WRONG if is_wrong else BLOBS[digest]
            await self.cache.begin(digest, len(self.sent[digest]))

    @with_partial_blobs
    @rule(pick=picks, indices=st.sets(st.integers(0, 3)), are_whole=st.booleans())
    @in_loop
    async def write(self, pick: int, indices: set[int], are_whole: bool) -> None:
        blob = self.partial_blob(pick)
        missing = indices.intersection(range(len(blob.layout.segments))) - blob.have
        with suppress(NoSpace):
            blob.reserve(missing)
            for index in missing:
                write_segment(blob, self.sent[blob.digest], index, count=7)
            add_segments(blob, self.sent[blob.digest], missing if are_whole else ())

    @with_partial_blobs
    @rule(pick=picks)
    @in_loop
    async def finish(self, pick: int) -> None:
        blob = self.partial_blob(pick)
        with suppress(NoSpace):
            add_segments(blob, self.sent[blob.digest])
            await blob.verify()
        if blob.is_verified:
            await self.cache.commit(blob, b"le")
        elif isinstance(blob.error, DigestMismatch):
            await self.suspend(blob)
            assert self.cache.resumable(blob.digest) is None

    @with_partial_blobs
    @rule(pick=picks)
    @in_loop
    async def fail(self, pick: int) -> None:
        self.partial_blob(pick).fail(Unavailable("broken off"))
        await self.suspend(self.partial_blob(pick))

    @rule(digest=digests)
    def open(self, digest: Digest) -> None:
        self.readers += filter(None, [self.cache.open(digest)])

    @precondition(lambda self: self.readers)
    @rule(pick=picks)
    @in_loop
    async def close(self, pick: int) -> None:
        self.readers.pop(pick % len(self.readers)).close()

    @rule(digest=digests)
    @in_loop
    async def drop(self, digest: Digest) -> None:
        if await self.cache.drop(digest):
            assert digest not in [reader.digest for reader in self.readers]

    @rule(mib=st.integers(1, 6))
    @in_loop
    async def resize(self, mib: int) -> None:
        self.cache.resize(mib * MIB)

    @rule()
    @in_loop
    async def restart(self) -> None:
        while self.readers:
            self.readers.pop().close()
        before = set(self.cache.blobs())
        await self.cache.__aexit__()
        self.cache = await make_cache(self.root, limit=MAX_LIMIT).__aenter__()
        assert set(self.cache.blobs()) == before

    @invariant()
    def the_limit_holds(self) -> None:
        self.cache.check()
        assert max(self.cache.used, bytes_on_disk(self.root)) <= MAX_LIMIT
        assert self.cache.used <= self.cache.limit or self.readers or self.cache.partial_blobs()

    @invariant()
    @in_loop
    async def committed_blobs_have_the_right_bytes(self) -> None:
        for digest, size in self.cache.blobs().items():
            indices = range(len(layout_of(size).segments))
            paths = map(self.cache.directory(digest).segment, indices)
            assert size == len(BLOBS[digest])
            assert b"".join(map(Path.read_bytes, paths)) == BLOBS[digest]
        for reader in self.readers:
            assert reader.digest not in self.cache or await reader.read() == BLOBS[reader.digest]


TestCacheUnderRandomHistories = CacheMachine.TestCase
TestCacheUnderRandomHistories.settings = settings(max_examples=25, stateful_step_count=25)
