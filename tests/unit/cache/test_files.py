"""The cache on disk: what a start finds after a stop, a crash, a boot, an upgrade or damage."""

from __future__ import annotations

import asyncio
import json
import random
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.files import BlobDirectory, blob_directory, scan
from eagle_node.common.errors import StartError
from eagle_node.common.layout import LAYOUT_VERSION, layout_of
from eagle_node.common.values import Digest, Origin, digest_of
from tests.support.waiting import until
from tests.unit.cache import kill_victim
from tests.unit.cache.builders import (
    MIB,
    begin_with,
    bytes_on_disk,
    content,
    ingest,
    make_cache,
    read_back,
    write_segment,
)

DATA, OTHER = content(3 * MIB), content(MIB, 1)
DIGEST = digest_of(DATA)
ONE, TWO = Origin("one.test"), Origin("two.test")
Change = Callable[[BlobDirectory], object]


async def store(root: Path, *blobs: bytes, pinned: bool = False) -> None:
    """Commit blobs, and close the cache."""
    async with make_cache(root) as cache:
        for data in blobs:
            await cache.pin(await ingest(cache, data), pinned=pinned)


def rewrite(path: Path, **changes: object) -> None:
    """Change fields of a marker."""
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def marker(document: object) -> Change:
    text = document if isinstance(document, str) else json.dumps(document)
    return lambda directory: (directory.path / "whole").write_text(text)


def outdate(root: Path, data: bytes, layout: int = LAYOUT_VERSION - 1) -> None:
    """Make a blob one that a node of another layout has committed."""
    marker({"size": len(data), "layout": layout})(blob_directory(root, digest_of(data)))


@pytest.mark.parametrize("data", [DATA, b""], ids=["segments", "empty"])
async def test_a_committed_blob_survives_a_restart(root: Path, data: bytes) -> None:
    """Its files have the names that they have in the swarm, and no temporary file is left."""
    await store(root, data)
    name = digest_of(data)[7:]
    segments = {f"{name}.{each.index:04d}" for each in layout_of(len(data)).segments}
    found = {path.name for path in (root / name[:2] / name).iterdir()}
    assert found - {"flushed"} == {"whole", "torrents", *segments}
    async with make_cache(root) as cache:
        assert (len(cache), cache.used) == (1, len(data))
        assert await read_back(cache, digest_of(data)) == data


async def test_a_restart_in_the_same_boot_resumes_the_complete_segments(
    cache: BlobCache, root: Path
) -> None:
    """The first cache is not closed, as after SIGKILL. All other files are deleted."""
    directory = (await begin_with(cache, DATA, [1])).directory
    directory.segment(0).write_bytes(b"half")
    (directory.path / "other").mkdir()
    async with make_cache(root) as restarted:
        assert restarted.resumable(DIGEST) == len(DATA)
        found = {path.name for path in directory.path.iterdir()}
        assert found == {directory.segment(1).name, "partial", "have"}
        assert (await restarted.begin(DIGEST, len(DATA))).resumed == {1}


async def test_a_lost_segment_is_not_resumed_whatever_the_size_of_its_file(root: Path) -> None:
    async with make_cache(root) as cache:
        partial_blob = await begin_with(cache, DATA, [0, 1])
        partial_blob.segment_lost(0)
        write_segment(partial_blob, DATA, 0)
    async with make_cache(root) as cache:
        assert (await cache.begin(DIGEST, len(DATA))).resumed == {1}


@pytest.mark.parametrize("change", [{"boot": "earlier"}, {"layout": 0}], ids=["boot", "layout"])
async def test_segments_of_another_boot_or_layout_are_deleted(root: Path, change: Any) -> None:
    """Unflushed data may be lost, and equal segment numbers may name other bytes."""
    async with make_cache(root) as cache:
        await begin_with(cache, DATA, [0])
    rewrite(blob_directory(root, DIGEST).path / "partial", **change)
    async with make_cache(root) as cache:
        assert (cache.resumable(DIGEST), bytes_on_disk(root)) == (None, 0)
        assert not (await cache.begin(DIGEST, len(DATA))).resumed


@pytest.mark.parametrize(("origin", "resumed"), [(ONE, {0}), (TWO, set())])
async def test_only_segments_of_the_same_origin_are_resumed(
    root: Path, origin: Origin, resumed: set[int]
) -> None:
    """Otherwise a client would get bytes that its registry has never sent."""
    async with make_cache(root) as cache:
        await cache.suspend(await begin_with(cache, DATA, [0], ONE))
    async with make_cache(root) as cache:
        assert cache.resumable(DIGEST, origin) == (len(DATA) if resumed else None)
        assert (await cache.begin(DIGEST, len(DATA), origin)).resumed == resumed


async def test_origins_survive_eviction_and_a_restart(root: Path) -> None:
    async with make_cache(root) as cache:
        await cache.add_origin(await ingest(cache, DATA, ONE), TWO)
        await cache.drop(DIGEST)
    async with make_cache(root) as cache:
        assert cache.origins_of(DIGEST) == [ONE, TWO]
        assert cache.came_from(DIGEST, [Origin("third.test"), TWO])
        assert not cache.came_from(DIGEST, [Origin("third.test")])


@pytest.mark.parametrize(
    ("is_rebooted", "is_flushed", "is_hashed"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
async def test_only_unflushed_blobs_of_an_earlier_boot_are_hashed(
    root: Path, is_rebooted: bool, is_flushed: bool, is_hashed: bool
) -> None:
    """A power loss damages unflushed files."""
    intact, damaged = directories = [blob_directory(root, digest_of(d)) for d in (DATA, OTHER)]
    async with make_cache(root) as cache:
        for data in (DATA, OTHER):
            await ingest(cache, data)
        await until(lambda: all((each.path / "flushed").exists() for each in directories))
    for each in directories:
        if is_rebooted:
            rewrite(each.path / "whole", boot="earlier")
        if not is_flushed:
            (each.path / "flushed").unlink()
    damaged.segment(0).write_bytes(bytes(damaged.segment(0).stat().st_size))
    async with make_cache(root) as cache:
        assert (DIGEST in cache, damaged.digest in cache) == (True, not is_hashed)
    assert damaged.path.exists() != is_hashed
    assert (intact.path / "flushed").exists() == is_rebooted


@pytest.mark.parametrize(
    "damage",
    [
        lambda directory: directory.segment(1).write_bytes(directory.segment(1).read_bytes()[1:]),
        lambda directory: directory.segment(2).unlink(),
        lambda directory: (directory.path / "whole").rename(directory.path / "whole.part"),
        *map(marker, ['{"size": ', "[]", "7", {}, {"size": "7", "layout": 1}]),
        *(
            marker({"size": size, "layout": LAYOUT_VERSION})
            for size in (-1, 1 << 62, len(DATA) + 1, len(DATA) - 1, True, 1.5)
        ),
    ],
)
async def test_a_blob_needs_a_valid_marker_and_all_of_its_bytes(root: Path, damage: Change) -> None:
    await store(root, DATA)
    damage(blob_directory(root, DIGEST))
    (root / "aa").write_text("a file where a directory could be")
    (root / "lost+found").mkdir()
    async with make_cache(root) as cache:
        assert DIGEST not in cache


async def test_blobs_of_another_layout_are_dropped_with_one_line(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """An upgrade is not damage, so there is no warning. The next start logs nothing."""
    await store(root, DATA, OTHER)
    outdate(root, DATA)
    outdate(root, OTHER, LAYOUT_VERSION + 1)
    caplog.set_level("INFO")
    for _ in range(2):
        async with make_cache(root) as cache:
            assert (len(cache), bytes_on_disk(root)) == (0, 0)
    (line,) = caplog.records
    assert line.levelname == "INFO"
    assert line.message.startswith("2 blobs of another layout (4.0 MiB) are dropped")


async def test_a_pin_outlives_a_blob_of_another_layout(root: Path) -> None:
    """The pin applies when the blob is downloaded again, even after restarts and failures."""
    await store(root, DATA, pinned=True)
    outdate(root, DATA)
    async with make_cache(root) as cache:
        assert not cache.is_pinned(DIGEST)
        await cache.suspend(await cache.begin(DIGEST, len(DATA)))
    async with make_cache(root) as cache:
        assert cache.is_pinned(await ingest(cache, DATA))
    async with make_cache(root) as cache:
        assert cache.is_pinned(DIGEST)


async def test_the_pin_of_a_missing_blob_can_be_removed_but_not_added(root: Path) -> None:
    await store(root, DATA, pinned=True)
    outdate(root, DATA)
    async with make_cache(root) as cache:
        assert not await cache.pin(DIGEST, pinned=True)
        assert await cache.pin(DIGEST, pinned=False)
        assert not await cache.pin(DIGEST, pinned=False)
        assert not cache.is_pinned(await ingest(cache, DATA))


async def test_a_blob_is_committed_by_its_marker_even_if_the_index_fails(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    committed: list[Digest] = []
    async with make_cache(root) as cache:
        cache.on_commit.append(committed.append)
        with closing(sqlite3.connect(root / "index.sqlite", isolation_level=None)) as index:
            abort = "BEGIN SELECT RAISE(ABORT, 'disk is full'); END"
            index.execute(f"CREATE TRIGGER refusal BEFORE INSERT ON came_from {abort}")
        assert await read_back(cache, await ingest(cache, DATA)) == DATA
    assert committed == [DIGEST]
    assert "disk is full" in caplog.text
    async with make_cache(root) as cache:
        assert await read_back(cache, DIGEST) == DATA


async def test_a_file_in_the_place_of_the_cache_is_a_start_error(root: Path) -> None:
    await asyncio.to_thread(root.touch)
    with pytest.raises(StartError, match=str(root)):
        await make_cache(root).__aenter__()


def run_and_kill(root: Path, seed: int) -> None:
    """Start a process that adds blobs, and SIGKILL it soon after one of its commits."""
    moments, command = random.Random(seed), [sys.executable, "-m", kill_victim.__name__]
    with subprocess.Popen([*command, str(root), str(seed)], stdout=subprocess.PIPE) as victim:
        assert next(islice(victim.stdout or (), moments.randrange(9), None), None)
        time.sleep(moments.uniform(0, 0.02))
        victim.kill()


async def test_a_killed_process_leaves_whole_blobs_or_none(root: Path) -> None:
    for seed in range(6):
        run_and_kill(root, seed)
        async with make_cache(root, limit=10 * MIB) as cache:
            cache.check()
            visible = {each.digest for each in scan(root) if each.read_marker("whole")}
            assert visible == set(cache.blobs()) != set()
            for digest in visible:
                assert digest_of(await read_back(cache, digest) or b"") == digest
            assert bytes_on_disk(root) <= 10 * MIB
