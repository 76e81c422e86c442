"""Verified blobs are uploaded to the blob store, and fetched from there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from aiohttp import web
from obstore.store import MemoryStore

from eagle_node.common.errors import Denied, DigestMismatch, NoSpace, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import total
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Origin as OriginName
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.download.blob_store import BlobStore, object_name, origin_name
from eagle_node.download.download import Download
from eagle_node.download.origin_source import OriginSource
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationMemory
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import ClientCredentials, Credentials
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.storage.interface import ObjectInfo
from eagle_node.storage.obstore import ObstoreStorage
from tests.integration.registry.origin import NAME, Origin, at, client_for, serving
from tests.integration.seeder.clients import RIGHT
from tests.integration.torrent.rig import Rig, read_whole, rig
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, content, ingest

DATA = content(3 * MIB + 7)
BLOB = BlobRef(Repository(NAME, "team/app"), digest_of(DATA))
LAYOUT = layout_of(len(DATA))
ORIGIN = OriginName(NAME)
OBJECT = object_name(BLOB.digest)


class Store(ObstoreStorage):
    """The in-memory store, with the faults that real ones have."""

    def __init__(self) -> None:
        super().__init__(MemoryStore())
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


@dataclass(frozen=True, slots=True, kw_only=True)
class Seeder:
    """A rig with a store, in front of a real HTTP origin."""

    node: Rig
    store: Store
    blob_store: BlobStore
    origins: OriginSource
    origin: Origin
    client_for: RegistryClient

    async def start(self, credentials: Credentials = RIGHT) -> Download:
        """Fetch the blob."""
        source = self.origins.source(BLOB, credentials)
        download = await self.node.downloads.start(
            BLOB.digest, source, whole=True, origins=(ORIGIN,)
        )
        assert download is not None
        return download

    def fetched(self) -> list[str]:
        """The ranges of the GETs that the origin has seen."""
        seen = [each for each in self.origin.seen if each.method == "GET"]
        return [each.headers.get("Range", "") for each in seen]


async def registry(request: web.Request) -> web.StreamResponse:
    """The blob with ranges, for the right credentials."""
    if request.headers.get("Authorization") != "Basic right":
        return web.Response(status=403)
    wanted = request.http_range
    if wanted.start is None and wanted.stop is None:
        return web.Response(body=DATA)
    part, first = DATA[wanted], wanted.start or 0
    headers = {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(DATA)}"}
    return web.Response(status=206, body=part, headers=headers)


@asynccontextmanager
async def seeding(root: Path, store: Store, *, limit: int = 0) -> AsyncIterator[Seeder]:
    """A running seeder."""
    async with AsyncExitStack() as stack:
        origin = await stack.enter_async_context(serving(registry))
        client = await stack.enter_async_context(client_for(at(origin)))
        node = await stack.enter_async_context(rig(root, limit=limit))
        blob_store = BlobStore(
            store, node.cache, node.metrics, upload=RateLimit(0), download=RateLimit(0)
        )
        stack.push_async_callback(blob_store.aclose)
        node.cache.on_commit.append(blob_store.upload)
        authorizations = AuthorizationCache(client, AuthorizationMemory(0.0, 0.0, 0.0))
        origins = OriginSource(client, authorizations, Config(), blob_store)
        stack.push_async_callback(origins.aclose)
        yield Seeder(
            node=node,
            store=store,
            blob_store=blob_store,
            origins=origins,
            origin=origin,
            client_for=client,
        )


@pytest.fixture
def store() -> Store:
    return Store()


async def stored(store: Store) -> bytes:
    return b"".join([chunk async for chunk in store.download(OBJECT)])


async def put(store: Store, data: bytes, origin: OriginName = ORIGIN) -> None:
    """Store bytes under the blob's name, as what ``origin`` has sent."""

    async def chunks() -> AsyncIterator[bytes]:
        yield data

    async def nothing() -> AsyncIterator[bytes]:
        yield b""

    await store.upload(OBJECT, chunks(), size=len(data))
    await store.upload(origin_name(BLOB.digest, origin), nothing(), size=0)
    store.uploads = 0
    store.upload_done.clear()


async def test_a_committed_blob_is_uploaded_in_the_background(tmp_path: Path, store: Store) -> None:
    async with seeding(tmp_path, store) as seeder:
        assert await read_whole(seeder.node, await seeder.start()) == DATA
        await store.upload_done.wait()
        assert await stored(store) == DATA


async def test_a_blob_that_is_in_the_store_is_not_fetched_again(
    tmp_path: Path, store: Store
) -> None:
    """The origin is asked whether this client may read it, and for no byte; nothing is uploaded."""
    await put(store, DATA)
    async with seeding(tmp_path, store) as seeder:
        assert await read_whole(seeder.node, await seeder.start()) == DATA
        assert seeder.fetched() == []
        assert [each.method for each in seeder.origin.seen] == ["HEAD"]
        assert total(seeder.node.metrics.blob_store_bytes) == len(DATA)
        assert total(seeder.node.metrics.registry_bytes) == 0
    assert store.uploads == 0


async def test_the_store_does_not_renew_a_stale_permission(tmp_path: Path, store: Store) -> None:
    await put(store, DATA)
    now = 1000.0
    async with seeding(tmp_path, store) as seeder:
        memory = AuthorizationMemory(300.0, 0.0, 3600.0, lambda: now)
        authorizations = AuthorizationCache(seeder.client_for, memory)
        origins = OriginSource(seeder.client_for, authorizations, Config(), seeder.blob_store)
        authorizations.put_allowed(BLOB, RIGHT, age_s=299.0)
        download = await seeder.node.downloads.start(
            BLOB.digest, origins.source(BLOB, RIGHT), whole=True
        )
        assert download is not None
        await download.wait_finished()
        assert 299 <= download.authorization_age_s < 360


async def test_a_stored_blob_is_denied_if_the_registry_denies_it(
    tmp_path: Path, store: Store
) -> None:
    await put(store, DATA)
    async with seeding(tmp_path, store) as seeder:
        download = await seeder.start(ClientCredentials("Basic wrong"))
        with pytest.raises(Denied):
            await download.wait_opened()


async def test_a_corrupt_stored_blob_is_deleted_and_fetched_again(
    tmp_path: Path, store: Store
) -> None:
    await put(store, bytes(len(DATA)))
    async with seeding(tmp_path, store) as seeder:
        with pytest.raises(DigestMismatch):
            await read_whole(seeder.node, await seeder.start())
        await store.deleted.wait()
        assert await seeder.blob_store.find(BLOB.digest, [ORIGIN]) is None
        assert await read_whole(seeder.node, await seeder.start()) == DATA
        assert seeder.fetched() == [""]
        await store.upload_done.wait()
    assert await stored(store) == DATA


async def test_a_store_that_is_down_costs_nothing_but_a_warning(
    tmp_path: Path, store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    """Blobs come from the origin meanwhile."""
    await put(store, DATA)
    store.down = True
    async with seeding(tmp_path, store) as seeder:
        assert await read_whole(seeder.node, await seeder.start()) == DATA
        assert seeder.fetched() == [""]
    assert "the store is down" in caplog.text


@pytest.mark.parametrize("after", [MIB, 2 * MIB + 55])
async def test_the_registry_continues_a_failed_download_from_the_store(
    tmp_path: Path, store: Store, after: int
) -> None:
    await put(store, DATA)
    store.break_at = after
    async with seeding(tmp_path, store) as seeder:
        download = await seeder.start()
        await download.wait_finished()
        whole = LAYOUT.at(after).start
        assert seeder.fetched() == [f"bytes={whole}-{len(DATA) - 1}"]
        assert BLOB.digest in seeder.node.cache


async def test_an_object_that_vanishes_is_fetched_from_the_origin(
    tmp_path: Path, store: Store
) -> None:
    """Between being found and being read."""

    class Vanishing(Store):
        async def stat(self, name: str) -> ObjectInfo:
            return ObjectInfo(name=name, size=len(DATA))

    async with seeding(tmp_path, Vanishing()) as seeder:
        assert await read_whole(seeder.node, await seeder.start()) == DATA


async def test_a_full_cache_causes_no_fallback_to_the_registry(
    tmp_path: Path, store: Store
) -> None:
    await put(store, DATA)
    async with seeding(tmp_path, store, limit=MIB) as seeder:
        download = await seeder.start()
        with pytest.raises(NoSpace):
            await download.wait_finished()
        assert seeder.fetched() == []


async def test_a_blob_that_is_evicted_before_its_upload_is_skipped(
    tmp_path: Path, store: Store
) -> None:
    async with seeding(tmp_path, store) as seeder:
        digest = await ingest(seeder.node.cache, DATA)
        await seeder.node.cache.drop(digest)
        await asyncio.sleep(0.05)
        assert store.uploads == 0


async def test_a_stored_blob_is_used_only_for_registries_that_have_sent_it(
    tmp_path: Path, store: Store
) -> None:
    await put(store, DATA, OriginName("other.test"))
    async with seeding(tmp_path, store) as seeder:
        assert await seeder.blob_store.find(BLOB.digest, [ORIGIN]) is None
        assert await read_whole(seeder.node, await seeder.start()) == DATA
        assert seeder.fetched() == [""]

        async def is_noted() -> bool:
            return origin_name(BLOB.digest, ORIGIN) in [each.name async for each in store.list()]

        await until(is_noted, what="the store to know the second registry")
        assert total(seeder.node.metrics.blob_store_bytes) == 0
