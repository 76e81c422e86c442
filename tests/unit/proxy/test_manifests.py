"""Manifests, as an HTTP client sees them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest
from aiohttp import web
from multidict import CIMultiDict

from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address
from eagle_node.common.values import Digest, digest_of
from eagle_node.proxy.manifests import PrefetchNotifier
from eagle_node.registry.authorization import AuthorizationMemory
from eagle_node.registry.credentials import Credentials, client_credentials
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import Repository
from tests.integration.registry.origin import NAME
from tests.unit.proxy.rig import Rig, oci_code, proxying

TYPE = "application/vnd.oci.image.manifest.v1+json"
BODY = json.dumps({"schemaVersion": 2, "mediaType": TYPE}).encode()
DIGEST = digest_of(BODY)
REPOSITORY = Repository(NAME, "team/app")


class Registry:
    """An origin with one manifest. It can be down or slow, or omit the size."""

    def __init__(self) -> None:
        self.down = False
        self.body = BODY
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.asked = asyncio.Event()

    async def __call__(self, request: web.Request) -> web.StreamResponse:
        self.asked.set()
        await self.may_answer.wait()
        if self.down:
            return web.Response(status=503)
        if request.headers.get("Authorization") == "Basic wrong":
            return web.Response(status=403)
        reference = request.path.rpartition("/")[2]
        if reference not in ("latest", digest_of(self.body)):
            return web.Response(status=404)
        headers = {"Docker-Content-Digest": digest_of(self.body), "Content-Type": TYPE}
        return web.Response(body=self.body, headers=headers)


@pytest.fixture
def registry() -> Registry:
    return Registry()


@pytest.fixture
async def proxy(tmp_path: Path, registry: Registry) -> AsyncIterator[Rig]:
    async with proxying(tmp_path, registry) as rig:
        yield rig


async def get(proxy: Rig, reference: str, **headers: str) -> tuple[int, bytes]:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    async with proxy.client.get(proxy.manifest(reference), headers=named) as answer:
        return answer.status, await answer.read()


@pytest.mark.parametrize("reference", ["latest", DIGEST])
async def test_a_manifest_has_its_type_length_and_digest(proxy: Rig, reference: str) -> None:
    """For GET and HEAD alike; containerd needs all three."""
    for method in ("HEAD", "GET"):
        async with proxy.client.request(method, proxy.manifest(reference)) as answer:
            assert answer.status == 200
            assert answer.headers["Content-Type"] == TYPE
            assert answer.headers["Content-Length"] == str(len(BODY))
            assert answer.headers["Docker-Content-Digest"] == DIGEST
            assert await answer.read() == (BODY if method == "GET" else b"")


async def test_a_digest_is_asked_for_once(proxy: Rig) -> None:
    """Its content cannot change, and the client's permission is cached."""
    assert await get(proxy, DIGEST) == (200, BODY)
    assert await get(proxy, DIGEST) == (200, BODY)
    assert await get(proxy, DIGEST, If_None_Match=f'"{DIGEST}"') == (304, b"")
    assert len(proxy.origin.seen) == 1


async def test_a_stored_manifest_needs_a_permission_for_each_client(
    proxy: Rig,
) -> None:
    assert await get(proxy, DIGEST) == (200, BODY)
    status, body = await get(proxy, DIGEST, Authorization="Basic wrong")
    assert (status, oci_code(body)) == (403, "DENIED")


async def test_a_tag_is_asked_for_each_time(proxy: Rig, registry: Registry) -> None:
    """It may name something else by now."""
    assert await get(proxy, "latest") == (200, BODY)
    registry.body = BODY + b"\n"
    assert await get(proxy, "latest") == (200, BODY + b"\n")


async def test_concurrent_requests_for_a_tag_share_one_that_survives_a_disconnect(
    proxy: Rig, registry: Registry
) -> None:
    registry.may_answer.clear()
    clients = [asyncio.create_task(get(proxy, "latest")) for _ in range(10)]
    await registry.asked.wait()
    await asyncio.sleep(0.05)
    clients[0].cancel()
    registry.may_answer.set()
    results = await asyncio.gather(*clients, return_exceptions=True)
    assert results[1:] == [(200, BODY)] * 9
    assert len(proxy.origin.seen) == 1


@pytest.mark.parametrize("reference", ["latest", DIGEST])
async def test_authorized_clients_get_a_stale_manifest_while_the_origin_is_down(
    tmp_path: Path, registry: Registry, reference: str
) -> None:
    async with proxying(tmp_path, registry) as proxy:
        assert await get(proxy, "latest", Authorization="Basic right") == (200, BODY)
        registry.down = True
        shown = {"Authorization": "Basic right"}
        async with proxy.client.get(proxy.manifest("latest"), headers=shown) as answer:
            assert (answer.status, await answer.read()) == (200, BODY)
            assert answer.headers["Warning"].startswith("110")
            assert answer.headers["Age"].isdecimal()
        for others in ({}, {"Authorization": "Basic other"}):
            status, body = await get(proxy, reference, **others)
            assert (status, oci_code(body)) == (502, "UNAVAILABLE")
        assert (await get(proxy, reference, **shown))[0] == 200


async def test_a_public_manifest_is_served_stale_to_all_clients(
    proxy: Rig, registry: Registry
) -> None:
    assert await get(proxy, "latest") == (200, BODY)
    registry.down = True
    for reader in ({}, {"Authorization": "Basic other"}):
        assert await get(proxy, "latest", **reader) == (200, BODY)


async def test_no_cache_bypasses_the_cache(proxy: Rig) -> None:
    assert await get(proxy, DIGEST) == (200, BODY)
    assert await get(proxy, DIGEST, Cache_Control="no-cache") == (200, BODY)
    assert len(proxy.origin.seen) == 2


async def test_a_head_by_digest_asks_the_registry(proxy: Rig, registry: Registry) -> None:
    """A push needs the current state. containerd's pulls are recognized by ``ns``."""
    assert await get(proxy, DIGEST) == (200, BODY)
    named, unnamed = proxy.manifest(DIGEST), f"{proxy.url}/v2/{NAME}/team/app/manifests/{DIGEST}"
    for url in (named, unnamed):
        async with proxy.client.head(url) as answer:
            assert answer.status == 200
    assert len(proxy.origin.seen) == 2
    registry.body = b"another"
    async with proxy.client.head(unnamed) as answer:
        assert answer.status == 404


async def test_a_sha512_manifest_is_forwarded_and_not_stored(tmp_path: Path) -> None:
    reported = {"Docker-Content-Digest": f"sha512:{'0' * 128}", "Content-Type": TYPE}

    async def registry(request: web.Request) -> web.StreamResponse:
        return web.Response(body=BODY, headers=reported)

    async with proxying(tmp_path, registry) as proxy:
        for method, body in (("HEAD", b""), ("GET", BODY)):
            async with proxy.client.request(method, proxy.manifest("latest")) as answer:
                assert (answer.status, await answer.read()) == (200, body)
                assert answer.headers.items() >= reported.items()
                assert answer.headers["Content-Length"] == str(len(BODY))


async def test_only_oci_warnings_are_forwarded(tmp_path: Path) -> None:
    reported = [f'299 - "{text}"' for text in ("moving", "and soon")]

    async def registry(request: web.Request) -> web.StreamResponse:
        headers = CIMultiDict({"Content-Type": TYPE, "Docker-Content-Digest": DIGEST})
        for warning in ('110 cache "stale"', *reported):
            headers.add("Warning", warning)
        return web.Response(body=BODY, headers=headers)

    async with proxying(tmp_path, registry) as proxy:
        for _ in range(2):  # the second one by a HEAD, with the manifest out of the store
            async with proxy.client.get(proxy.manifest("latest")) as answer:
                assert answer.headers.getall("Warning") == reported


async def test_an_unknown_manifest_is_a_404(proxy: Rig) -> None:
    status, body = await get(proxy, "nothing")
    assert (status, oci_code(body)) == (404, "MANIFEST_UNKNOWN")


async def test_a_manifest_with_a_wrong_digest_is_a_502_and_not_stored(tmp_path: Path) -> None:

    async def corrupt(request: web.Request) -> web.StreamResponse:
        return web.Response(body=b"{}", headers={"Content-Type": TYPE})

    async with proxying(tmp_path, corrupt) as proxy:
        status, body = await get(proxy, DIGEST)
        assert (status, oci_code(body)) == (502, "DIGEST_INVALID")
        assert (await get(proxy, DIGEST))[0] == 502


async def test_head_omits_an_unknown_content_length(tmp_path: Path) -> None:

    async def silent(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": TYPE})
        await response.prepare(request)
        return response

    async with (
        proxying(tmp_path, silent) as proxy,
        proxy.client.head(proxy.manifest("latest")) as answer,
    ):
        assert answer.status == 200
        assert "Content-Length" not in answer.headers


TEAM_REPOSITORY = Repository("registry.test", "team/app")
BLOBS = [BlobDescriptor(digest=digest_of(bytes([n])), size=n, is_config=n == 0) for n in range(8)]
TEAM_MANIFEST = json.dumps(
    {
        "config": {"mediaType": "c", "digest": BLOBS[0].digest, "size": BLOBS[0].size},
        "layers": [{"mediaType": "l", "digest": b.digest, "size": b.size} for b in BLOBS[1:]],
    }
).encode()
MANIFEST = digest_of(TEAM_MANIFEST)
SEEDERS = [Address("192.0.2.1", 1), Address("192.0.2.2", 1)]


class Cluster:
    """Two seeders that own alternate blobs, and record their prefetch requests."""

    def __init__(self) -> None:
        self.now = 0.0
        self.held: set[Digest] = set()
        self.reported: list[tuple[Address, Sequence[BlobDescriptor], Credentials]] = []
        self.was_reported = asyncio.Event()
        self.error: Unavailable | None = None
        self.seeders = SEEDERS
        self.notifier = PrefetchNotifier(
            order=self.order,
            notify=self.record,
            has_blob=self.held.__contains__,
            memory=AuthorizationMemory(60.0, 10.0, 600.0),
            clock=lambda: self.now,
        )

    def order(self, digest: Digest) -> list[Address]:
        """Owner first."""
        owner = [blob.digest for blob in BLOBS].index(digest) % 2
        return [*self.seeders[owner:], *self.seeders[:owner]]

    async def record(
        self,
        seeder: Address,
        repository: Repository,
        blobs: Sequence[BlobDescriptor],
        credentials: Credentials,
    ) -> None:
        assert repository == TEAM_REPOSITORY
        self.reported.append((seeder, blobs, credentials))
        self.was_reported.set()
        if self.error is not None:
            raise self.error

    async def serve(self, who: str | None = None) -> None:
        """Serve the manifest, and wait until all prefetch requests are sent."""
        self.notifier.manifest_served(
            TEAM_REPOSITORY, MANIFEST, TEAM_MANIFEST, client_credentials(who)
        )
        for _ in range(3):
            await asyncio.sleep(0)

    def blobs(self) -> dict[Address, list[BlobDescriptor]]:
        """The requested blobs of each seeder."""
        shares: dict[Address, list[BlobDescriptor]] = {}
        for seeder, blobs, _ in self.reported:
            shares.setdefault(seeder, []).extend(blobs)
        return shares


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    running = Cluster()
    yield running
    await running.notifier.aclose()


async def test_each_blob_is_prefetched_by_the_seeder_that_owns_it(cluster: Cluster) -> None:
    """Once, in the order of the manifest, with the client's own credentials."""
    await cluster.serve("Basic right")
    assert cluster.blobs() == {SEEDERS[0]: BLOBS[0::2], SEEDERS[1]: BLOBS[1::2]}
    assert {who for _, _, who in cluster.reported} == {client_credentials("Basic right")}


async def test_cached_blobs_are_not_prefetched(cluster: Cluster) -> None:
    """A warm node that pulls again causes no traffic, whatever the seeders have evicted."""
    cluster.held.update(blob.digest for blob in BLOBS[:-1])
    await cluster.serve()
    assert cluster.blobs() == {SEEDERS[1]: BLOBS[-1:]}
    cluster.held.add(BLOBS[-1].digest)
    await cluster.serve("Basic other")
    assert len(cluster.reported) == 1


async def test_a_manifest_starts_one_prefetch_per_client_and_minute(cluster: Cluster) -> None:
    """Clients ask by tag, then by digest, and many at a time."""
    for _ in range(5):
        await cluster.serve()
    assert len(cluster.reported) == 2
    await cluster.serve("Basic other")
    assert len(cluster.reported) == 4
    cluster.now = 61.0
    await cluster.serve()
    assert len(cluster.reported) == 6


async def test_a_failed_prefetch_request_is_ignored(cluster: Cluster) -> None:
    cluster.error = Unavailable("down")
    await cluster.serve()
    assert len(cluster.reported) == 2


async def test_without_seeders_nothing_is_prefetched(cluster: Cluster) -> None:
    cluster.seeders = []
    await cluster.serve()
    assert cluster.reported == []


async def test_the_notifier_stores_no_credentials(cluster: Cluster) -> None:
    await cluster.serve("Basic c2VjcmV0")
    assert "c2VjcmV0" not in repr(vars(cluster.notifier))
    assert "c2VjcmV0" not in repr(cluster.reported)
