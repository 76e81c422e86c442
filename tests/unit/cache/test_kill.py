"""The cache of a process that is killed."""

from __future__ import annotations

import random
import subprocess
import sys
import time
from itertools import islice
from pathlib import Path

from eagle_node.cache.files import scan
from eagle_node.common.layout import layout_of
from eagle_node.common.values import digest_of
from tests.unit.cache import kill_victim
from tests.unit.cache.builders import MIB, bytes_on_disk, make_cache, read_back

KILLS = 6


def run_and_kill(root: Path, after_s: float, *, reported: str, times: int = 1) -> None:
    """Start a process that adds blobs, and SIGKILL it after it has printed an event so often."""
    with subprocess.Popen(
        [sys.executable, "-m", kill_victim.__name__, str(root)], stdout=subprocess.PIPE, text=True
    ) as victim:
        assert victim.stdout is not None
        facts = (line for line in victim.stdout if line == f"{reported}\n")
        assert len(list(islice(facts, times))) == times
        time.sleep(after_s)
        victim.kill()


def visible_on_disk(root: Path) -> set[str]:
    return {each.digest for each in scan(root) if each.committed_size() is not None}


async def test_a_killed_process_leaves_whole_blobs_or_none(tmp_path: Path) -> None:
    """However often and whenever: what is visible verifies, and the limit holds."""
    root, moments = tmp_path / "cache", random.Random(7)
    for _ in range(KILLS):
        run_and_kill(
            root, moments.uniform(0.0, 0.02), reported="committed", times=moments.randint(1, 9)
        )
        async with make_cache(root, limit=10 * MIB) as cache:
            cache.check()
            for digest, cached_blob in cache.blobs().items():
                data = await read_back(cache, digest)
                assert data is not None
                assert len(data) == cached_blob.size
                assert digest_of(data) == digest
            assert len(cache)
            assert visible_on_disk(root) == set(cache.blobs())
            assert bytes_on_disk(root) <= 10 * MIB


async def test_segments_that_a_killed_process_verified_are_resumed(tmp_path: Path) -> None:
    run_and_kill(tmp_path, 0.0, reported="suspended")
    async with make_cache(tmp_path, limit=10 * MIB) as cache:
        kept = [each for each in scan(tmp_path) if cache.resumable(each.digest) is not None]
        assert kept
        for directory in kept:
            size = cache.resumable(directory.digest)
            assert size is not None
            partial_blob = await cache.begin(directory.digest, size)
            lengths = {s.index: s.length for s in layout_of(size).segments}
            for index in partial_blob.resumed:
                assert directory.segment(index).stat().st_size == lengths[index]
