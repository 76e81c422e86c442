"""Verified blobs are uploaded to the blob store, and fetched from there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial

import pytest
from obstore.store import MemoryStore

from eagle_node.common.errors import Denied, DigestMismatch, NoSpace, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import total
from eagle_node.common.tasks import RateLimit, monotonic
from eagle_node.common.values import Origin
from eagle_node.download.blob_store import BlobStore, object_name, origin_name
from eagle_node.download.download import Download
from eagle_node.registry.credentials import Credentials
from eagle_node.storage.interface import ObjectInfo
from eagle_node.storage.obstore import ObstoreStorage
from tests.integration.download.builders import (
    REPOSITORY,
    RIGHT,
    WRONG,
    Parts,
    ScriptedRegistry,
    blob_of,
)
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, content, ingest

DATA = content(3 * MIB + 7)
BLOB = blob_of(DATA)
ORIGIN = Origin(REPOSITORY.registry)
OBJECT = object_name(BLOB.digest)


class Store(ObstoreStorage):
    """The in-memory store, with the faults that real ones have."""

    def __init__(self) -> None:
        self.memory = MemoryStore()
        super().__init__(self.memory)
        self.down = False
        self.break_at: int | None = None
        self.uploads = 0
        self.upload_done = asyncio.Event()
        self.deleted = asyncio.Event()

    async def stat(self, name: str) -> ObjectInfo:
        if self.down:
            raise Unavailable("the store is down")
        return await super().stat(name)

    async def download(
        self, name: str, *, start: int = 0, stop: int | None = None
    ) -> AsyncIterator[bytes]:
        count = start
        async for chunk in super().download(name, start=start, stop=stop):
            if self.break_at is not None and count + len(chunk) > self.break_at:
                yield chunk[: self.break_at - count]
                raise Unavailable("the store broke off")
            count += len(chunk)
            yield chunk

    async def upload(self, name: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        self.uploads += 1
        await super().upload(name, chunks, size=size)
        if name == OBJECT:
            self.upload_done.set()

    async def delete(self, name: str) -> None:
        await super().delete(name)
        self.deleted.set()

    async def uploaded(self) -> bytes:
        """The blob, once it has been uploaded."""
        await self.upload_done.wait()
        return b"".join([chunk async for chunk in self.download(OBJECT)])

    async def put(self, data: bytes = DATA, origin: Origin = ORIGIN) -> None:
        """Store bytes under the blob's name, as what ``origin`` has sent."""
        await self.memory.put_async(OBJECT, data)
        await self.memory.put_async(origin_name(BLOB.digest, origin), b"")


class Seeder:
    """A node with a blob store, in front of a registry."""

    def __init__(self, local: Parts, store: Store) -> None:
        self.local, self.store = local, store
        self.registry = ScriptedRegistry()
        self.source = self.registry.add(DATA, hold_at=None)
        self.authorizations = self.registry.authorizations(300.0)
        self.blob_store = BlobStore(
            store, local.cache, local.metrics, upload=RateLimit(0), download=RateLimit(0)
        )
        local.cache.on_commit.append(self.blob_store.upload)
        self.origin = self.registry.origin(self.authorizations, self.blob_store)

    async def start(self, credentials: Credentials = RIGHT) -> Download:
        source = partial(self.origin.fetch, BLOB, credentials)
        return await self.local.start(DATA, source, origins=(ORIGIN,))

    async def read(self) -> bytes:
        return await self.local.read_whole(await self.start())


@pytest.fixture
async def seeder(local: Parts) -> AsyncIterator[Seeder]:
    running = Seeder(local, Store())
    yield running
    await running.blob_store.aclose()


async def test_a_blob_that_is_in_the_store_is_not_fetched_again(seeder: Seeder) -> None:
    """The origin is asked whether this client may read it, and for no byte; nothing is uploaded."""
    await seeder.store.put()
    assert await seeder.read() == DATA
    assert (seeder.registry.fetched, seeder.registry.checked) == ([], [RIGHT])
    assert (total(seeder.local.metrics.blob_store_bytes), seeder.store.uploads) == (len(DATA), 0)


async def test_the_store_does_not_renew_a_stale_permission(seeder: Seeder) -> None:
    await seeder.store.put()
    seeder.authorizations.put_allowed(BLOB, RIGHT, age_s=200.0)
    download = await seeder.start()
    await download.wait_finished()
    assert 200 <= monotonic() - download.authorized_at < 260


async def test_a_stored_blob_is_denied_if_the_registry_denies_it(seeder: Seeder) -> None:
    await seeder.store.put()
    with pytest.raises(Denied):
        await (await seeder.start(WRONG)).wait_opened()


async def test_a_corrupt_stored_blob_is_deleted_fetched_and_uploaded(seeder: Seeder) -> None:
    await seeder.store.put(bytes(len(DATA)))
    with pytest.raises(DigestMismatch):
        await seeder.read()
    await seeder.store.deleted.wait()
    assert await seeder.blob_store.find(BLOB.digest, [ORIGIN]) is None
    assert await seeder.read() == await seeder.store.uploaded() == DATA
    assert seeder.source.opened == [(0, None)]


async def test_a_store_that_is_down_costs_nothing_but_a_warning(
    seeder: Seeder, caplog: pytest.LogCaptureFixture
) -> None:
    await seeder.store.put()
    seeder.store.down = True
    assert (await seeder.read(), seeder.source.opened) == (DATA, [(0, None)])
    assert "the store is down" in caplog.text


@pytest.mark.parametrize("after", [MIB, 2 * MIB + 55])
async def test_the_registry_continues_a_failed_download_from_the_store(
    seeder: Seeder, after: int
) -> None:
    await seeder.store.put()
    seeder.store.break_at = after
    await (await seeder.start()).wait_finished()
    assert seeder.source.opened == [(layout_of(len(DATA)).at(after).start, len(DATA))]
    assert BLOB.digest in seeder.local.cache


async def test_an_object_that_vanishes_is_fetched_from_the_origin(local: Parts) -> None:
    """Between being found and being read."""

    class Vanishing(Store):
        async def stat(self, name: str) -> ObjectInfo:
            return ObjectInfo(name=name, size=len(DATA))

    seeder = Seeder(local, Vanishing())
    assert await seeder.read() == DATA
    await seeder.blob_store.aclose()


async def test_a_full_cache_causes_no_fallback_to_the_registry(seeder: Seeder) -> None:
    await seeder.store.put()
    seeder.local.cache.resize(MIB)
    with pytest.raises(NoSpace):
        await seeder.read()
    assert seeder.source.opened == []


async def test_a_blob_that_is_evicted_before_its_upload_is_skipped(seeder: Seeder) -> None:
    await seeder.local.cache.drop(await ingest(seeder.local.cache, DATA))
    await asyncio.sleep(0.05)
    assert seeder.store.uploads == 0


async def test_a_stored_blob_is_used_only_for_registries_that_have_sent_it(seeder: Seeder) -> None:
    await seeder.store.put(DATA, Origin("other.test"))
    assert await seeder.blob_store.find(BLOB.digest, [ORIGIN]) is None
    assert (await seeder.read(), seeder.source.opened) == (DATA, [(0, None)])

    async def is_noted() -> bool:
        return origin_name(BLOB.digest, ORIGIN) in [each.name async for each in seeder.store.list()]

    await until(is_noted, what="the store to know the second registry")
