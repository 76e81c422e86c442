"""The download manager as the proxy sees it: authorization, shared downloads, cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from eagle_node.cache.reader import BlobReader, UnverifiedOrigin
from eagle_node.common.errors import Denied, DigestMismatch, NoSpace, Unavailable
from eagle_node.common.net import Address
from eagle_node.common.values import Origin, digest_of
from eagle_node.download.download import Source
from eagle_node.download.manager import DownloadManager
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationMemory
from eagle_node.registry.credentials import (
    ANONYMOUS,
    ClientCredentials,
    Credentials,
)
from eagle_node.registry.names import BlobRef, Repository
from tests.integration.seeder.clients import RIGHT, Checker, authorizations_by, refusal
from tests.integration.torrent.rig import Rig, Script, origin_sending, own_node, rig
from tests.unit.cache.builders import MIB, content, ingest

SIZE = 3 * MIB + 9
DATA = content(SIZE)
BLOB = BlobRef(Repository("registry.test", "team/app"), digest_of(DATA))
WRONG = ClientCredentials("Basic wrong")


class Client:
    """A peer over a rig that has no other nodes, with a scripted origin."""

    def __init__(self, node: Rig) -> None:
        self.node = node
        self.checker = Checker()
        self.script = Script(DATA)
        self.shown = DATA
        """The registry's bytes for an origin check."""
        self.source: Callable[[Credentials], Source] = lambda who: self.script
        self.use(authorizations_by(self.checker))

    def use(self, authorizations: AuthorizationCache) -> None:
        """Use another authorization cache."""
        self.peer = DownloadManager(
            cache=self.node.cache,
            downloads=self.node.downloads,
            authorizations=authorizations,
            context=None,
            origin=lambda blob, who: self.source(who),
            origin_checks=lambda blob, who: origin_sending(self.shown),
        )

    async def open(
        self, who: Credentials = RIGHT, *, whole: bool = True, blob: BlobRef = BLOB
    ) -> BlobReader:
        """A client opens the blob."""
        return await self.peer.open(blob, who, whole=whole)

    async def body(self, who: Credentials = RIGHT) -> bytes:
        """A client opens and reads the blob."""
        reader = await self.open(who)
        try:
            return await reader.read()
        finally:
            reader.close()


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with rig(tmp_path / "cache") as node:
        yield Client(node)


async def test_a_cold_blob_is_fetched_with_the_clients_credentials(client: Client) -> None:
    """A successful download authorizes the client without another request."""
    assert await client.body() == DATA
    assert client.checker.asked == []


async def test_a_cached_blob_needs_authorization_by_the_origin(
    client: Client,
) -> None:
    await ingest(client.node.cache, DATA)
    assert await client.body() == DATA
    for who in (WRONG, ANONYMOUS):
        with pytest.raises(Denied):
            await client.open(who)
    assert client.script.calls == 0


async def test_joining_a_download_needs_authorization_by_the_origin(
    client: Client,
) -> None:
    client.script.may_begin.clear()
    first = asyncio.create_task(client.body())
    await client.script.called.wait()
    with pytest.raises(Denied):
        await client.open(WRONG)
    client.script.may_begin.set()
    assert await first == DATA


async def test_a_download_authorizes_the_client_that_started_it(client: Client) -> None:
    """A concurrent check waits for the download, so the origin is not asked twice."""
    client.use(AuthorizationCache(client.checker, AuthorizationMemory(300.0, 10.0, 0.0)))
    client.script.may_begin.clear()
    first = asyncio.create_task(client.body())
    await client.script.called.wait()
    second = asyncio.create_task(client.peer.size(BLOB, RIGHT))
    client.script.may_begin.set()
    assert (await first, await second) == (DATA, SIZE)
    assert client.checker.asked == []


async def test_a_failed_download_authorizes_no_client(client: Client) -> None:
    """Then the origin is asked."""
    client.script = Script(b"", error=Unavailable("down"))
    client.script.may_begin.clear()
    first = asyncio.create_task(client.body())
    await client.script.called.wait()
    second = asyncio.create_task(client.peer.size(BLOB, RIGHT))
    client.script.may_begin.set()
    with pytest.raises(Unavailable):
        await first
    assert await second is None
    assert client.checker.asked == [RIGHT]


async def test_joining_a_download_does_not_renew_an_authorization(client: Client) -> None:
    """Otherwise a client that keeps reading would never be checked again."""
    now = [0.0]
    authorizations = AuthorizationCache(
        client.checker, AuthorizationMemory(300.0, 10.0, 0.0, clock=lambda: now[0])
    )
    client.use(authorizations)
    client.script.may_write.clear()
    (await client.open()).close()
    for now[0] in (200.0, 400.0):
        (await client.open()).close()
    assert client.checker.asked == [RIGHT]
    client.script.may_write.set()


async def test_a_denial_reaches_only_the_client_that_started_the_download(client: Client) -> None:
    """A client that joined with valid credentials gets its own download."""
    refusing = Script(b"", error=refusal())
    refusing.may_begin.clear()
    client.source = lambda who: client.script if who == RIGHT else refusing
    denied = asyncio.create_task(client.body(WRONG))
    await refusing.called.wait()
    allowed = asyncio.create_task(client.body())
    await client.checker.was_asked.wait()
    await asyncio.sleep(0.02)
    refusing.may_begin.set()
    with pytest.raises(Denied):
        await denied
    assert await allowed == DATA


async def test_a_cancelled_client_does_not_affect_the_others(client: Client) -> None:
    """It is cancelled while the blob is being opened. Nothing stays pinned."""
    client.script.may_begin.clear()
    clients = [asyncio.create_task(client.body()) for _ in range(5)]
    await client.script.called.wait()
    await asyncio.sleep(0.02)
    for task in clients[:3]:
        task.cancel()
    client.script.may_begin.set()
    results = await asyncio.gather(*clients, return_exceptions=True)
    assert [type(result) for result in results[:3]] == [asyncio.CancelledError] * 3
    assert results[3:] == [DATA, DATA]
    download = client.node.downloads.get(BLOB.digest)
    if download is not None:
        await download.wait_finished()
    assert await client.node.cache.drop(BLOB.digest)


async def test_an_empty_blob_is_verified_before_it_is_opened(client: Client) -> None:
    """It has no last byte to hold back."""
    client.script = Script(b"")
    with pytest.raises(DigestMismatch):
        await client.open()
    empty = BlobRef(BLOB.repository, digest_of(b""))
    reader = await client.open(blob=empty)
    assert (reader.size, await reader.read()) == (0, b"")
    reader.close()


@pytest.mark.parametrize("error", [Unavailable("down"), NoSpace("full"), refusal()])
async def test_errors_come_before_the_first_byte(client: Client, error: Exception) -> None:
    """So the client gets an HTTP status, and can try another source."""
    client.script = Script(b"", error=error)
    with pytest.raises(type(error)):
        await client.open()
    assert not client.node.downloads.running()


async def test_asking_for_the_size_downloads_nothing(client: Client) -> None:
    """The size comes from the origin, or else from the cache."""
    assert await client.peer.size(BLOB, RIGHT) is None
    client.checker.size = 77
    assert await client.peer.size(BLOB, RIGHT) == 77
    client.checker.size = None
    await ingest(client.node.cache, DATA)
    assert await client.peer.size(BLOB, RIGHT) == SIZE
    assert client.script.calls == 0
    with pytest.raises(Denied):
        await client.peer.size(BLOB, WRONG)


def test_all_nodes_ask_the_same_seeder_first() -> None:
    """The order depends only on the digest and the set of seeders."""
    seeders = {Address("192.0.2.1", 1), Address("192.0.2.2", 1)}
    assert {*own_node(*seeders).owners(BLOB.digest)} == seeders
    firsts = {own_node(*seeders).owners(digest_of(bytes([n])))[0] for n in range(32)}
    assert firsts == seeders


async def elsewhere(client: Client) -> None:
    """Cache the blob as coming from another registry."""
    await ingest(client.node.cache, DATA, Origin("other.test"))


@pytest.mark.parametrize("wrong", [DATA[:9], b"x" * SIZE, DATA[:MIB] + b"x" * (SIZE - MIB)])
async def test_authorization_alone_does_not_open_a_copy_from_another_registry(
    client: Client, wrong: bytes
) -> None:
    """The client may control the registry, so it gets only bytes that this registry has sent."""
    await elsewhere(client)
    client.shown = wrong
    with pytest.raises((DigestMismatch, Unavailable)):
        await client.body()
    with pytest.raises(UnverifiedOrigin):
        await client.open(whole=False)
    assert await client.peer.size(BLOB, RIGHT) is None


async def test_a_registry_that_sends_the_same_bytes_opens_the_copy(client: Client) -> None:
    """It sends them once, and nothing is stored a second time; ranges are read from then on."""
    await elsewhere(client)
    assert await client.body() == DATA
    client.shown = b"nothing more is sent"
    assert await client.body() == DATA
    (await client.open(whole=False)).close()
    assert client.script.calls == 0


async def test_a_download_from_another_registry_is_not_joined(client: Client) -> None:
    """Its bytes are private to that registry's readers, the partly fetched ones as well."""
    client.script.may_write.clear()
    (await client.open()).close()
    other = replace(BLOB, repository=Repository("other.test", "any"))
    with pytest.raises(UnverifiedOrigin):
        await client.open(blob=other)
    client.script.may_write.set()
