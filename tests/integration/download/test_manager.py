"""The download manager as the proxy sees it: authorization, shared downloads, cancellation."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from eagle_node.cache.reader import BlobReader, ExternalBlob, FileIdentity, UnverifiedOrigin
from eagle_node.common.errors import Denied, DigestMismatch, NoSpace, Unavailable
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.net import Address
from eagle_node.common.values import Origin, digest_of
from eagle_node.config.config import Config
from eagle_node.download.manager import DownloadManager
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission
from eagle_node.rpc.messages import InlineEvent, LayoutEvent
from eagle_node.tracker.client import TrackerClient
from tests.integration.download.builders import (
    RIGHT,
    WRONG,
    Parts,
    Script,
    ScriptedOrigin,
    ScriptedRegistry,
    blob_of,
    download_context,
    own_node,
    refusal,
)
from tests.unit.cache.builders import MIB, content, ingest
from tests.unit.rpc.examples import Handler, serving

SIZE = 3 * MIB + 9
DATA = content(SIZE)
BLOB = blob_of(DATA)


class Client:
    """A client of a node that has no other nodes. Permissions last 300 s of ``now``."""

    def __init__(self, local: Parts) -> None:
        self.now = 0.0
        self.registry, self.origin = ScriptedRegistry(), ScriptedOrigin(DATA)
        authorizations = self.registry.authorizations(300.0, clock=lambda: self.now)
        self.manager = DownloadManager(local.downloads, authorizations, self.origin)

    async def open(
        self, who: Credentials = RIGHT, *, whole: bool = True, blob: BlobRef = BLOB
    ) -> BlobReader:
        return await self.manager.open(blob, who, whole=whole)

    async def read(self, who: Credentials = RIGHT, blob: BlobRef = BLOB) -> bytes:
        with closing(await self.open(who, blob=blob)) as reader:
            return await reader.read()

    async def start_reading(self, source: Script, who: Credentials = RIGHT) -> asyncio.Task[bytes]:
        """Read in the background; returns once ``source`` is called."""
        if who == RIGHT:
            self.origin.use(source)
        reading = asyncio.create_task(self.read(who))
        await source.called.wait()
        return reading


@pytest.fixture
def client(local: Parts) -> Client:
    return Client(local)


async def test_a_cached_blob_needs_authorization_by_the_origin(
    local: Parts, client: Client
) -> None:
    script = client.origin.use(Script(DATA))
    await ingest(local.cache, DATA)
    assert await client.read() == DATA
    for who in (WRONG, ANONYMOUS):
        with pytest.raises(Denied):
            await client.open(who)
    assert script.calls == 0


async def test_a_download_authorizes_only_the_client_that_started_it(client: Client) -> None:
    """A concurrent check of this client waits for the download: the origin is not asked twice."""
    first = await client.start_reading(script := Script(DATA, before="begin"))
    with pytest.raises(Denied):
        await client.open(WRONG)
    second = asyncio.create_task(client.manager.size(BLOB, RIGHT))
    script.proceed()
    assert (await first, await second) == (DATA, SIZE)
    assert client.registry.checked == [WRONG]


async def test_a_failed_download_authorizes_no_client(client: Client) -> None:
    """Then the origin is asked."""
    first = await client.start_reading(script := Script(b"", Unavailable("down"), before="begin"))
    second = asyncio.create_task(client.manager.size(BLOB, RIGHT))
    script.proceed()
    with pytest.raises(Unavailable):
        await first
    assert await second is None
    assert client.registry.checked == [RIGHT]


async def test_joining_a_download_does_not_renew_an_authorization(client: Client) -> None:
    """Otherwise a client that keeps reading would never be checked again."""
    client.origin.use(Script(DATA, before="write"))
    for client.now in (0.0, 200.0, 400.0):
        (await client.open()).close()
    assert client.registry.checked == [RIGHT]


async def test_a_denial_reaches_only_the_client_that_started_the_download(client: Client) -> None:
    """A client that joined with valid credentials gets its own download."""
    denied = await client.start_reading(client.origin.for_wrong, WRONG)
    allowed = asyncio.create_task(client.read())
    await client.registry.was_checked.wait()
    await asyncio.sleep(0.02)
    client.origin.for_wrong.proceed()
    with pytest.raises(Denied):
        await denied
    assert await allowed == DATA


async def test_a_cancelled_client_does_not_affect_the_others(local: Parts, client: Client) -> None:
    """It is cancelled while the blob is being opened. Nothing stays pinned."""
    script = Script(DATA, before="begin")
    clients = [await client.start_reading(script) for _ in range(5)]
    await asyncio.sleep(0.02)
    for task in clients[:3]:
        task.cancel()
    script.proceed()
    results = await asyncio.gather(*clients, return_exceptions=True)
    assert [type(result) for result in results[:3]] == [asyncio.CancelledError] * 3
    assert results[3:] == [DATA, DATA]
    if (download := local.downloads.get(BLOB.digest)) is not None:
        await download.wait_finished()
    assert await local.cache.drop(BLOB.digest)


async def test_an_empty_blob_is_verified_before_it_is_opened(client: Client) -> None:
    """It has no last byte to hold back."""
    client.origin.use(Script(b""))
    with pytest.raises(DigestMismatch):
        await client.open()
    assert await client.read(blob=blob_of(b"")) == b""


@pytest.mark.parametrize("error", [Unavailable("down"), NoSpace("full"), refusal()])
async def test_errors_come_before_the_first_byte(client: Client, error: Exception) -> None:
    """So the client gets an HTTP status, and can try another source."""
    client.origin.use(Script(b"", error))
    with pytest.raises(type(error)):
        await client.open()
    assert not client.manager.downloads.running()


async def test_asking_for_the_size_downloads_nothing(local: Parts, client: Client) -> None:
    """The size comes from the origin, or else from the cache."""
    script = client.origin.use(Script(DATA))
    for size, expected in ((None, None), (77, 77), (None, SIZE)):
        client.now += 1000
        client.registry.head = BlobPermission(size=size)
        if expected == SIZE:
            await ingest(local.cache, DATA)
        assert await client.manager.size(BLOB, RIGHT) == expected
    assert script.calls == 0
    with pytest.raises(Denied):
        await client.manager.size(BLOB, WRONG)


def test_all_nodes_ask_the_same_seeder_first() -> None:
    """The order depends only on the digest and the set of seeders."""
    seeders = {Address("192.0.2.1", 1), Address("192.0.2.2", 1)}
    assert {*own_node(*seeders).owners(BLOB.digest)} == seeders
    assert {own_node(*seeders).owners(digest_of(bytes([n])))[0] for n in range(32)} == seeders


@pytest.mark.parametrize(
    "wrong", [DATA[:9], b"x" * SIZE, DATA[:MIB] + b"x" * (SIZE - MIB)], ids=["short", "all", "end"]
)
async def test_authorization_alone_does_not_open_a_copy_from_another_registry(
    local: Parts, client: Client, wrong: bytes
) -> None:
    """The client may control the registry, so it gets only bytes that this registry has sent."""
    await ingest(local.cache, DATA, Origin("other.test"))
    client.origin.compared_with = wrong
    with pytest.raises((DigestMismatch, Unavailable)):
        await client.read()
    with pytest.raises(UnverifiedOrigin):
        await client.open(whole=False)
    assert await client.manager.size(BLOB, RIGHT) is None
    assert not local.cache.is_in_use(BLOB.digest)


async def test_a_registry_with_the_same_bytes_opens_the_copy(local: Parts, client: Client) -> None:
    """It sends them once, and nothing is stored a second time; ranges are read from then on."""
    script = client.origin.use(Script(DATA))
    await ingest(local.cache, DATA, Origin("other.test"))
    assert await client.read() == DATA
    client.origin.compared_with = b"nothing more is sent"
    assert await client.read() == DATA
    (await client.open(whole=False)).close()
    assert script.calls == 0


async def test_a_download_from_another_registry_is_not_joined(client: Client) -> None:
    """Its bytes are private to that registry's readers, the partly fetched ones as well."""
    client.origin.use(Script(DATA, before="write"))
    (await client.open()).close()
    with pytest.raises(UnverifiedOrigin):
        await client.open(blob=replace(BLOB, repository=Repository("other.test", "any")))


async def test_a_running_download_does_not_open_the_copy_in_containerds_store(
    local: Parts, client: Client, tmp_path: Path
) -> None:
    """The client may control the registry, and keep the download open until containerd has it."""
    source = client.origin.use(Script(bytes(SIZE), before="write"))
    (await client.open()).close()
    (path := tmp_path / "blob").write_bytes(DATA)
    identity = FileIdentity.of(path.stat())
    local.cache.add_external(ExternalBlob(digest=BLOB.digest, path=path, identity=identity))
    with pytest.raises(UnverifiedOrigin):  # clients of other registries do not wait for its end
        await client.open(blob=replace(BLOB, repository=Repository("other.test", "any")))
    with closing(await client.open()) as reader:
        source.proceed()
        with pytest.raises(DigestMismatch):
            await reader.read()


@pytest.mark.parametrize(
    "reply", [LayoutEvent(size=MIB, version=LAYOUT_VERSION), InlineEvent(data=b"small")]
)
async def test_an_authorization_from_a_seeder_keeps_its_age(
    local: Parts, reply: LayoutEvent | InlineEvent
) -> None:
    """So it expires on both nodes at the same time."""
    authorizations, blob = ScriptedRegistry().authorizations(3600.0), blob_of(b"small")
    tracker = TrackerClient([])
    async with (
        serving(Handler(structs.replace(reply, age_ms=3_000_000))) as seeder,
        download_context(local, own_node(seeder), tracker, Config(), has_key=True) as peers,
    ):
        manager = DownloadManager(local.downloads, authorizations, ScriptedOrigin(b"small"), peers)
        (await manager.open(blob, RIGHT, whole=True)).close()
        age_s = (await authorizations.check(blob, RIGHT)).age_s
    assert 3000 <= age_s < 3060
