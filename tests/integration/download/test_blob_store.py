"""Verified blobs are uploaded to the blob store, and fetched from there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from obstore.store import MemoryStore

from eagle_node.common.errors import Denied, DigestMismatch, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import Origin
from eagle_node.download.blob_store import object_name, origin_name
from eagle_node.registry.waiting import PING_AFTER_S
from eagle_node.storage.interface import ObjectInfo
from eagle_node.storage.obstore import ObstoreStorage
from tests.integration.download.builders import REPOSITORY, RIGHT, WRONG, LocalNode, Nodes, blob_of
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

DATA = random_bytes(3 * MIB + 7)
BLOB = blob_of(DATA)
ORIGIN = Origin(REPOSITORY.registry)
OBJECT = object_name(BLOB.digest)


class Store(ObstoreStorage):
    """The in-memory store, with the faults that real ones have."""

    def __init__(self) -> None:
        self.memory = MemoryStore()
        super().__init__(self.memory)
        self.down = False
        self.refuses: tuple[str, ...] = ()
        self.answers = asyncio.Event()
        self.answers.set()
        self.sends = asyncio.Event()
        self.sends.set()
        self.break_at: int | None = None
        self.sends_zeros = False
        self.uploads = 0
        self.upload_done = asyncio.Event()

    async def stat(self, name: str) -> ObjectInfo:
        await self.answers.wait()
        if self.down:
            raise Unavailable("the store is down")
        return await super().stat(name)

    async def download(
        self, name: str, *, start: int = 0, stop: int | None = None
    ) -> AsyncIterator[bytes]:
        await self.sends.wait()
        count = start
        async for chunk in super().download(name, start=start, stop=stop):
            if self.break_at is not None and count + len(chunk) > self.break_at:
                yield chunk[: self.break_at - count]
                raise Unavailable("the store broke off")
            count += len(chunk)
            yield bytes(len(chunk)) if self.sends_zeros else chunk

    async def upload(self, name: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        self.uploads += 1
        if "upload" in self.refuses:
            raise Unavailable("access denied")
        await super().upload(name, chunks, size=size)
        if name == OBJECT:
            self.upload_done.set()

    async def uploaded(self) -> bytes:
        """The blob, once it has been uploaded."""
        await self.upload_done.wait()
        return b"".join([chunk async for chunk in self.download(OBJECT)])

    async def put(self, data: bytes = DATA, origin: Origin = ORIGIN) -> None:
        """Store bytes under the blob's name, as what ``origin`` has sent."""
        await self.memory.put_async(OBJECT, data)
        await self.memory.put_async(origin_name(BLOB.digest, origin), b"")


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
async def node(nodes: Nodes, store: Store) -> LocalNode:
    """It has a blob store, and its registry has the blob."""
    node = await nodes.start(storage=store)
    node.origins.add(DATA)
    return node


@pytest.mark.parametrize("wanted", [None, ByteRange(MIB, MIB + 9)])
async def test_a_stored_blob_costs_the_origin_only_the_permission(
    node: LocalNode, store: Store, wanted: ByteRange | None
) -> None:
    await store.put()
    assert await node.read(BLOB, wanted) == (DATA[wanted.start : wanted.stop] if wanted else DATA)
    assert (node.origins.fetched, node.origins.checked) == ([], [RIGHT])
    expected = layout_of(len(DATA)).piece_size if wanted else len(DATA)
    assert (total(node.metrics.blob_store_bytes), store.uploads) == (expected, 0)


async def test_the_store_does_not_renew_a_permission(node: LocalNode, store: Store) -> None:
    await store.put()
    node.authorizations.put_allowed(BLOB, RIGHT, age_s=200.0)
    with await node.open(BLOB) as opened:
        assert 200 <= monotonic() - opened.authorized_at < 260


async def test_a_stored_blob_is_denied_if_the_registry_denies_it(
    node: LocalNode, store: Store
) -> None:
    await store.put()
    with pytest.raises(Denied):
        await node.open(BLOB, WRONG)


async def test_a_corrupt_stored_blob_is_fetched_and_uploaded(node: LocalNode, store: Store) -> None:
    await store.put(bytes(len(DATA)))
    with pytest.raises(DigestMismatch):
        await node.read(BLOB)
    await node.until_idle()
    assert await node.read(BLOB) == await store.uploaded() == DATA
    assert node.origins.sources[BLOB].opened == [(0, None)]


@pytest.mark.parametrize("size", [0, 9, len(DATA) + 1])
async def test_a_stored_blob_of_another_size_fails_no_pull(
    node: LocalNode, store: Store, size: int
) -> None:
    await store.put(bytes(size))
    assert await node.read(BLOB) == await store.uploaded() == DATA


async def test_one_wrong_response_of_the_store_does_not_cost_the_last_copy(
    node: LocalNode, store: Store
) -> None:
    await store.put()
    store.sends_zeros = True
    with pytest.raises(DigestMismatch):
        await node.read(BLOB)
    await node.until_idle()
    store.sends_zeros = False
    node.origins.sources[BLOB].refusals = dict.fromkeys(range(99), Unavailable("down"))
    assert await node.read(BLOB) == DATA


async def test_a_corrupt_stored_blob_fails_no_preheat_and_is_replaced(
    node: LocalNode, store: Store
) -> None:
    await store.put(bytes(len(DATA)))
    await node.manager.fetch(BLOB, RIGHT)
    assert await store.uploaded() == DATA
    await until(lambda: not list(node.blob_store.problems()))


async def test_a_corrupt_blob_in_a_read_only_store_fails_one_pull_and_is_reported(
    node: LocalNode, store: Store
) -> None:
    await store.put(bytes(len(DATA)))
    store.refuses = ("upload",)
    with pytest.raises(DigestMismatch):
        await node.read(BLOB)
    await node.until_idle()
    assert await node.read(BLOB) == DATA
    assert any(f"wrong bytes in {OBJECT}" in each.text for each in node.blob_store.problems())


async def test_a_corrupt_stored_blob_that_also_breaks_off_fails_only_one_pull(
    node: LocalNode, store: Store
) -> None:
    await store.put(bytes(len(DATA)))
    store.break_at = len(DATA) // 2
    with pytest.raises(DigestMismatch):
        await node.read(BLOB)
    await node.until_idle()
    assert await node.read(BLOB) == DATA


async def test_wrong_bytes_of_the_registry_cost_no_stored_blob(
    node: LocalNode, store: Store
) -> None:
    await store.put()
    store.break_at = 0
    node.origins.sources[BLOB].data = bytes(len(DATA))
    with pytest.raises(DigestMismatch):
        await node.read(BLOB)
    await node.until_idle()
    store.break_at = None
    assert await node.read(BLOB) == DATA


async def test_a_store_that_is_down_costs_nothing_but_a_warning(
    node: LocalNode, store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    await store.put()
    store.down = True
    assert await node.read(BLOB) == DATA
    assert "the store is down" in caplog.text


async def test_a_lookup_may_wait_behind_the_stores_own_bytes(node: LocalNode, store: Store) -> None:
    await store.put()
    assert await node.read(BLOB) == DATA
    store.answers.clear()
    asyncio.get_running_loop().call_later(PING_AFTER_S + 0.5, store.answers.set)
    assert (await node.blob_store.look_up(BLOB.digest, [ORIGIN])).done()


async def test_a_store_that_hangs_is_passed_over_and_reported_until_it_answers(
    node: LocalNode, store: Store
) -> None:
    store.answers.clear()
    assert await node.read(BLOB) == DATA
    assert "has not answered" in next(node.blob_store.problems()).text
    store.answers.set()
    await until(lambda: not list(node.blob_store.problems()))


@pytest.mark.parametrize("error", [Unavailable("down"), Denied("limit", status=429, code="DENIED")])
@pytest.mark.parametrize("step", ["answers", "sends"])
async def test_a_late_store_serves_a_blob_that_the_registry_does_not(
    node: LocalNode, store: Store, error: Exception, step: str
) -> None:
    await store.put()
    goes_on: asyncio.Event = getattr(store, step)
    goes_on.clear()
    source = node.origins.sources[BLOB]
    source.refusals = dict.fromkeys(range(99), error)
    reading = asyncio.create_task(node.read(BLOB))
    await source.until(opened=1)
    goes_on.set()
    assert await reading == DATA


async def test_the_registry_sends_a_blob_whose_bytes_the_store_holds_back(
    node: LocalNode, store: Store
) -> None:
    await store.put()
    store.sends.clear()
    assert await node.read(BLOB) == DATA
    assert "has not answered" in next(node.blob_store.problems()).text


async def test_a_read_that_shares_a_slow_link_with_others_stays_with_the_store(
    nodes: Nodes,
) -> None:
    """Its first chunk comes after 5 s, in which another read progresses."""

    class Shared(Store):
        async def download(
            self, name: str, *, start: int = 0, stop: int | None = None
        ) -> AsyncIterator[bytes]:
            for _ in range(5):
                await asyncio.sleep(1)
                if name != OBJECT:
                    yield b"x"
            if name == OBJECT:
                yield DATA[start:stop]

    store = Shared()
    await store.put()
    node = await nodes.start(storage=store)
    node.origins.add(DATA)
    other = blob_of(b"xxxxx")
    node.origins.add(b"xxxxx")
    await store.memory.put_async(object_name(other.digest), b"xxxxx")
    await store.memory.put_async(origin_name(other.digest, ORIGIN), b"")
    assert [*await asyncio.gather(node.read(BLOB), node.read(other))] == [DATA, b"xxxxx"]
    assert node.origins.fetched == []


async def test_the_registry_continues_a_failed_download_from_the_store(
    node: LocalNode, store: Store
) -> None:
    await store.put()
    store.break_at = 2 * MIB + 55
    assert await node.read(BLOB) == DATA
    assert node.origins.sources[BLOB].opened == [(2 * MIB, None)]


async def test_an_object_that_vanishes_is_fetched_from_the_origin(nodes: Nodes) -> None:
    """Between being found and being read."""

    class Vanishing(Store):
        async def stat(self, name: str) -> ObjectInfo:
            return ObjectInfo(name=name, size=len(DATA))

    node = await nodes.start(storage=Vanishing())
    node.origins.add(DATA)
    assert await node.read(BLOB) == DATA


async def test_a_small_cache_causes_no_fallback_to_the_registry(
    node: LocalNode, store: Store
) -> None:
    await store.put()
    node.cache.space.resize(5 * MIB // 2)
    assert await node.read(BLOB) == DATA
    assert node.origins.fetched == []


async def test_a_blob_that_is_damaged_before_its_upload_is_not_stored(
    node: LocalNode, store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    node.cache.on_commit.append(lambda _: node.damage(BLOB, MIB))
    await node.manager.fetch(BLOB, RIGHT)
    await until(lambda: "cannot keep" in caplog.text)
    assert OBJECT not in [each.name async for each in store.list()]


async def test_a_stored_blob_is_used_only_for_registries_that_have_sent_it(
    node: LocalNode, store: Store
) -> None:
    await store.put(DATA, Origin("other.test"))
    assert await node.read(BLOB) == DATA
    assert node.origins.sources[BLOB].opened == [(0, None)]

    async def is_noted() -> bool:
        return origin_name(BLOB.digest, ORIGIN) in [each.name async for each in store.list()]

    await until(is_noted, what="the store to know the second registry")


async def test_a_child_shares_the_upload_limit_with_the_store(nodes: Nodes) -> None:
    """A mebibyte for the store would keep the seeder silent for longer than the child waits."""
    seeder = await nodes.start(storage=Store())
    seeder.traffic.upload.rate = MIB // 8
    await seeder.add(DATA)
    await until(lambda: seeder.traffic.upload.has_waiters)
    child = await nodes.start(seeder, timeout_s=2.0)
    child.origins.add(DATA)
    assert await child.read(BLOB, ByteRange(0, 1000)) == DATA[:1000]
    assert (len(seeder.calls), child.origins.fetched) == (1, [])
    seeder.traffic.upload.rate = 0
