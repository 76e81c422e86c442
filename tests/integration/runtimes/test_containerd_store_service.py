"""A changing content store, with a real cache and BitTorrent session."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import total
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import Digest, digest_of
from eagle_node.config.config import Config
from eagle_node.config.values import ContainerdStoreOption
from eagle_node.runtimes.containerd_store import STORE, ContainerdStore
from tests.integration.download import builders
from tests.support.waiting import until
from tests.unit.cache.builders import content, ingest

MIB = 1 << 20
DATA = [content(2 * MIB, seed) for seed in range(3)]

HTTP_PORT = 6969


class Store:
    """A content store's directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.directory = root / STORE / "blobs" / "sha256"

    def put(self, data: bytes, *, name: Digest | None = None) -> Digest:
        """A blob, as containerd places it."""
        digest = digest_of(data) if name is None else name
        self.directory.mkdir(parents=True, exist_ok=True)
        ingest = self.root / "data"
        ingest.write_bytes(data)
        ingest.rename(self.path(digest))
        return digest

    def path(self, digest: Digest) -> Path:
        """The file of a blob."""
        return self.directory / digest.removeprefix("sha256:")


@dataclass(frozen=True, slots=True, kw_only=True)
class Ground:
    """A node's parts that matter here."""

    parts: builders.Parts
    containerd_store: ContainerdStore

    async def offers(self, *digests: Digest) -> None:
        """Wait until exactly these blobs are external, and offered to peers."""

        async def is_so() -> bool:
            offered = self.containerd_store.offered().keys()
            return self.parts.cache.external_blobs().keys() == set(digests) == offered

        await until(is_so, what=f"{len(digests)} blobs to be offered")


@asynccontextmanager
async def containerd_store(
    directory: Path,
    root: Path,
    *,
    dedupe: bool = False,
    verify_rate: int = 0,
    max_torrents: int = 4000,
) -> AsyncIterator[Ground]:
    """A store that is looked into."""
    config = Config(
        containerd_store=ContainerdStoreOption(path=root),
        containerd_dedupe=dedupe,
        containerd_verify_rate=verify_rate,
        max_torrents=max_torrents,
    )
    async with builders.parts(directory / "cache") as parts, TaskSet() as tasks:
        parts.downloads.seeding.http_port = HTTP_PORT
        store = ContainerdStore(
            config,
            cache=parts.cache,
            downloads=parts.downloads,
            metrics=parts.metrics,
            index=directory / "containerd-store.sqlite",
            scan_s=0.05,
            idle_s=0.3,
        )
        async with store:
            running = tasks.spawn(store.run(), name="containerd store")
            yield Ground(parts=parts, containerd_store=store)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)


async def test_a_missing_store_is_reported_once_and_recovers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    store = Store(tmp_path / "root")
    async with containerd_store(tmp_path, store.root) as ground:

        async def has_error() -> bool:
            return bool(ground.containerd_store.state.error)

        await until(has_error, what="the store to be missed")
        assert (
            "does not exist: start containerd, or give its root"
            in ground.containerd_store.state.error
        )
        digests = [store.put(data) for data in DATA]
        await ground.offers(*digests)
        assert ground.containerd_store.state.error == ""
        assert (ground.containerd_store.state.blobs, ground.containerd_store.state.size) == (
            3,
            6 * MIB,
        )
        store.root.rename(tmp_path / "aside")
        await ground.offers()
        assert all(digest not in ground.parts.cache for digest in digests)
        (tmp_path / "aside").rename(store.root)
        await ground.offers(*digests)
        shutil.rmtree(store.root.rename(tmp_path / "gone"))  # a look finds all of it or nothing
        await ground.offers()
    reported = [record.message for record in caplog.records if "content" in record.message]
    assert [("does not exist" in line, "can be read" in line) for line in reported] == [
        *[(True, False), (False, True)] * 2,
        (True, False),
    ]
    assert caplog.records[0].levelname == "WARNING"


async def test_a_restart_reads_nothing_again(tmp_path: Path) -> None:
    store = Store(tmp_path / "root")
    digests = [store.put(data) for data in DATA]
    async with containerd_store(tmp_path, store.root) as ground:
        await ground.offers(*digests)
        torrents = dict(ground.containerd_store.offered())
    store.put(DATA[0])
    async with containerd_store(tmp_path, store.root, verify_rate=1) as ground:
        # At this rate only requested files are verified.
        await ground.offers(*digests[1:])
        await ground.containerd_store.ready(digests[0])
        await ground.offers(*digests)
        assert ground.containerd_store.offered() == torrents


async def test_a_requested_blob_is_verified_without_rate_limit(tmp_path: Path) -> None:
    store = Store(tmp_path / "root")
    right = store.put(DATA[0])
    wrong = store.put(DATA[1], name=digest_of(DATA[2]))
    async with containerd_store(tmp_path, store.root, verify_rate=1) as ground:

        async def is_found() -> bool:
            return ground.containerd_store.state.unverified == 2

        await until(is_found, what="the files to be found")
        for digest in (right, wrong):
            await ground.parts.downloads.ready(digest)
        assert right in ground.parts.cache
        assert wrong not in ground.parts.cache
        assert ground.containerd_store.state.corrupt == 1
        assert total(ground.parts.metrics.digest_mismatches) == 1


async def test_a_replaced_file_is_detected_on_each_use(tmp_path: Path) -> None:
    store = Store(tmp_path / "root")
    digest = store.put(DATA[0])
    async with containerd_store(tmp_path, store.root) as ground:
        await ground.offers(digest)
        store.path(digest).write_bytes(DATA[1])
        assert ground.parts.cache.open(digest) is None
        with pytest.raises(Unavailable):
            await ground.parts.downloads.seeding.torrents_of(digest)
        await ground.offers()

        async def is_found_out() -> bool:
            return ground.containerd_store.state.corrupt == 1

        await until(is_found_out, what="the damage to be found")
        store.put(DATA[0])
        await ground.offers(digest)


async def test_an_idle_copy_is_dropped_unless_pinned(tmp_path: Path) -> None:
    store = Store(tmp_path / "root")
    async with containerd_store(tmp_path, store.root, dedupe=True) as ground:
        cache = ground.parts.cache
        read, pinned, idle = [await ingest(cache, data) for data in DATA]
        await cache.pin(pinned, pinned=True)
        reader = cache.open(read)
        assert reader is not None
        for data in DATA:
            store.put(data)
        await ground.offers(read, pinned, idle)

        async def is_dropped() -> bool:
            return not cache.has_own_copy(idle)

        await until(is_dropped, what="the idle copy to be dropped")
        assert cache.has_own_copy(read)
        assert await reader.read() == DATA[0]
        reader.close()

        async def is_dropped_too() -> bool:
            return not cache.has_own_copy(read)

        await until(is_dropped_too, what="the other copy to be dropped")
        assert cache.has_own_copy(pinned)
        assert cache.used == 2 * MIB
        assert ground.parts.downloads.seeding.external().keys() >= {read, idle}
        reader = cache.open(idle)
        assert reader is not None
        assert await reader.read() == DATA[2]
        reader.close()


async def test_offers_are_limited_by_max_torrents(tmp_path: Path) -> None:
    """The least recently used blob is replaced."""
    store = Store(tmp_path / "root")
    digests = [store.put(data) for data in DATA]
    async with containerd_store(tmp_path, store.root, max_torrents=11) as ground:

        async def is_verified() -> bool:
            return ground.parts.cache.external_blobs().keys() == set(digests)

        await until(is_verified, what="the files to be verified")

        async def is_full() -> bool:
            return len(ground.containerd_store.offered()) == 1

        await until(is_full, what="one blob to be offered")
        (other, *_) = [d for d in digests if d not in ground.containerd_store.offered()]
        torrents = await ground.parts.downloads.seeding.torrents_of(other)
        assert ground.containerd_store.offered() == {other: torrents}
