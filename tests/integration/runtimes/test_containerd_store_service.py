"""A changing content store, with a real cache."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.common.metrics import Metrics, by_label, total
from eagle_node.common.tasks import background
from eagle_node.common.values import Digest, digest_of
from eagle_node.config.config import Config
from eagle_node.runtimes.containerd_store import STORE, ContainerdStore
from eagle_node.runtimes.external_files import ExternalFiles, Listing
from tests.support.waiting import until
from tests.unit.cache.builders import content, ingest, make_cache, opened, read_back, read_now

DATA = [content(2 << 20, seed) for seed in range(3)]


def put(directory: Path, data: bytes, *, name: Digest | None = None) -> Digest:
    """A blob, as containerd places it."""
    path = blob_path(directory, digest := name or digest_of(data))
    path.parent.mkdir(parents=True, exist_ok=True)
    (directory / "ingest").write_bytes(data)
    (directory / "ingest").rename(path)
    return digest


def blob_path(directory: Path, digest: Digest) -> Path:
    return directory / "root" / STORE / "blobs" / digest.replace(":", "/")


@asynccontextmanager
async def running_store(
    directory: Path, **options: Any
) -> AsyncIterator[tuple[ExternalFiles, BlobCache]]:
    metrics = options.pop("metrics", Metrics())
    scan_s = options.pop("scan_s", 0.05)
    store_type = options.pop("store_type", ContainerdStore)
    config = Config(containerd_store=directory / "root", **options)
    async with make_cache(directory / "cache") as cache:
        store = ExternalFiles(
            [store_type(config)],
            verify_rate=config.containerd_verify_rate,
            cache=cache,
            metrics=metrics,
            index=directory / "containerd-store.sqlite",
            scan_s=scan_s,
            idle_s=0.3,
        )
        async with store, background(store.run(), name="containerd store"):
            yield store, cache


async def until_offered(cache: BlobCache, *digests: Digest) -> None:
    """Wait until exactly these blobs are verified, and offered."""
    await until(lambda: {*cache.external_blobs()} == {*digests})


async def test_a_missing_store_is_reported_once_and_recovers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    async with running_store(tmp_path) as (store, cache):
        error = await until(lambda: store.statuses()[0].error)
        assert "does not exist: start containerd, or give its root" in error
        digests = [put(tmp_path, data) for data in DATA]
        await until_offered(cache, *digests)
        assert (store.statuses()[0].error, store.statuses()[0].bytes) == ("", 6 << 20)
        aside = (tmp_path / "root").rename(tmp_path / "aside")
        await until_offered(cache)
        assert all(digest not in cache for digest in digests)
        aside.rename(tmp_path / "root")
        await until_offered(cache, *digests)
    lines = [each for each in caplog.records if "containerd's content" in each.message]
    assert all(one.message != other.message for one, other in pairwise(lines))
    # A scan during a change of the directories may report another reason first.
    assert [level for level, _ in groupby(x.levelname for x in lines)] == ["WARNING", "INFO"] * 2


async def test_the_scans_of_a_large_store_take_at_most_a_tenth_of_a_core(tmp_path: Path) -> None:
    cost_s = 0.03
    began: list[float] = []

    class LargeStore(ContainerdStore):
        def scan(self, before: Listing | None, *, full_scan: bool) -> Listing:
            began.append(time.monotonic())
            until_s = time.thread_time() + cost_s
            while time.thread_time() < until_s:
                pass
            return super().scan(before, full_scan=full_scan)

    put(tmp_path, DATA[0])
    async with running_store(tmp_path, store_type=LargeStore):
        await until(lambda: len(began) >= 3)
    assert min(later - earlier for earlier, later in pairwise(began)) >= 10 * cost_s


async def test_a_restart_reads_only_changed_files_again(tmp_path: Path) -> None:
    digests = [put(tmp_path, data) for data in DATA]
    async with running_store(tmp_path) as (store, cache):
        await until_offered(cache, *digests)
    put(tmp_path, DATA[0])
    # At this rate only requested files are verified.
    async with running_store(tmp_path, containerd_verify_rate=1) as (store, cache):
        await until_offered(cache, *digests[1:])
        await store.ready(digests[0])
        await until_offered(cache, *digests)
        assert [await read_back(cache, each) for each in digests] == DATA


async def test_a_requested_blob_is_verified_without_rate_limit(tmp_path: Path) -> None:
    right, wrong = put(tmp_path, DATA[0]), put(tmp_path, DATA[1], name=digest_of(DATA[2]))
    metrics = Metrics()
    async with running_store(tmp_path, containerd_verify_rate=1, metrics=metrics) as (store, cache):
        await until(lambda: store.statuses()[0].unverified == 2)
        for digest in (right, wrong):
            await cache.wait_for_external(digest)
        assert (right in cache, wrong in cache) == (True, False)
        assert store.statuses()[0].corrupt == total(metrics.digest_mismatches) == 1
    (source,) = by_label(metrics.digest_mismatches)
    at_start = f'eagle_digest_mismatches_total{{source="{source}"}} 0.0'
    assert at_start in Metrics().exposition().decode(), "an alert sees no increase from nothing"


async def test_a_replaced_file_is_detected_on_each_use(tmp_path: Path) -> None:
    digest = put(tmp_path, DATA[0])
    async with running_store(tmp_path) as (store, cache):
        await until_offered(cache, digest)
        assert await store.verify(digest)
        blob_path(tmp_path, digest).write_bytes(DATA[1])
        assert await cache.open(digest) is None
        await until_offered(cache)
        await until(lambda: store.statuses()[0].corrupt == 1)
        put(tmp_path, DATA[0])
        await until_offered(cache, digest)


async def test_a_copy_stays_if_the_stores_file_was_deleted_after_the_last_scan(
    tmp_path: Path,
) -> None:
    digest = put(tmp_path, DATA[0])
    options = {"containerd_dedupe": True, "containerd_verify_rate": 1, "scan_s": 3600}
    async with running_store(tmp_path, **options) as (store, cache):
        await ingest(cache, DATA[0])
        async with opened(cache, digest):
            await until(lambda: store.statuses()[0].unverified)
            await store.ready(digest)
            await until_offered(cache, digest)
            blob_path(tmp_path, digest).unlink()
        await until(lambda: not (cache.external_blobs() and cache.has_own_copy(digest)))
        assert cache.has_own_copy(digest)


async def test_an_idle_copy_is_dropped_unless_pinned(tmp_path: Path) -> None:
    async with running_store(tmp_path, containerd_dedupe=True) as (_, cache):
        read, pinned, idle = [await ingest(cache, data) for data in DATA]
        await cache.space.pin(pinned, pinned=True)
        async with opened(cache, read) as file:
            await until_offered(cache, *(put(tmp_path, data) for data in DATA))
            await until(lambda: not cache.has_own_copy(idle))
            assert (cache.has_own_copy(read), read_now(file)) == (True, DATA[0])
        await until(lambda: cache.used == 2 << 20)
        assert (cache.has_own_copy(pinned), cache.has_own_copy(read)) == (True, False)
        assert await read_back(cache, idle) == DATA[2]
