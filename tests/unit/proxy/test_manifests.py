"""Manifests as an HTTP client sees them, and the prefetch requests that follow."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Any

import pytest
from aiohttp import web

from eagle_node.common.errors import Unavailable
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.net import Address
from eagle_node.common.values import Digest, digest_of
from eagle_node.config.config import Config
from eagle_node.proxy.manifests import PrefetchNotifier
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import Credentials, client_credentials
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import BlobRef, Repository
from tests.support.origin import NAME
from tests.unit.proxy.builders import (
    RunningProxy,
    Start,
    head,
    manifest_path,
    oci_error,
    read_response,
)
from tests.unit.registry.source import Source

TYPE = "application/vnd.oci.image.manifest.v1+json"
BLOBS = [BlobDescriptor(digest=digest_of(bytes([n])), size=n, is_config=n == 0) for n in range(8)]
CONFIG, *LAYERS = ({"mediaType": "x", "digest": each.digest, "size": each.size} for each in BLOBS)
BODY = json.dumps({"mediaType": TYPE, "config": CONFIG, "layers": LAYERS}).encode()
DIGEST = digest_of(BODY)
BY_TAG, BY_DIGEST = manifest_path("latest"), manifest_path(DIGEST)


class Registry:
    """Answers with ``status`` and ``body`` for any reference, once it ``may_answer``."""

    def __init__(self) -> None:
        self.status, self.body = 200, BODY
        self.headers = [("Content-Type", TYPE)]
        self.digest: str | None = None
        self.may_answer = asyncio.Event()
        self.may_answer.set()

    async def __call__(self, request: web.Request) -> web.StreamResponse:
        await self.may_answer.wait()
        if request.path == "/v2/":
            return web.Response()
        if request.headers.get("Authorization") == "Basic wrong":
            return web.Response(status=403)
        headers = [("Docker-Content-Digest", self.digest or digest_of(self.body)), *self.headers]
        return web.Response(status=self.status, body=self.body, headers=headers)


@pytest.fixture
def registry() -> Registry:
    return Registry()


@pytest.fixture
async def proxy(start: Start, registry: Registry) -> RunningProxy:
    return await start(registry)


@pytest.mark.parametrize("path", [BY_TAG, BY_DIGEST])
@pytest.mark.parametrize("digest", [DIGEST, f"sha512:{'0' * 128}"], ids=["sha256", "sha512"])
async def test_head_and_get_have_type_length_and_digest(
    proxy: RunningProxy, registry: Registry, path: str, digest: str
) -> None:
    """containerd needs all three. The request for a sha512 manifest is forwarded."""
    registry.digest = digest
    for method, body in (("HEAD", b""), ("GET", BODY)):
        answer = await proxy.get(path.replace(DIGEST, digest), method)
        assert (answer.status, answer.body, answer.headers["Content-Type"]) == (200, body, TYPE)
        assert answer.headers["Content-Length"] == str(len(BODY))
        assert answer.headers["Docker-Content-Digest"] == digest


async def test_a_digest_is_asked_for_once_per_client_unless_it_says_no_cache(
    proxy: RunningProxy,
) -> None:
    assert [(await proxy.get(BY_DIGEST)).body for _ in range(2)] == [BODY, BODY]
    assert (await proxy.get(BY_DIGEST, If_None_Match=f'"{DIGEST}"')).status == 304
    assert len(proxy.origin.requests) == 1
    assert (await proxy.get(BY_DIGEST, Cache_Control="no-cache")).body == BODY
    assert len(proxy.origin.requests) == 2
    assert oci_error(await proxy.get(BY_DIGEST, Authorization="Basic wrong")) == (403, "DENIED")


async def test_a_tag_is_asked_for_each_time(proxy: RunningProxy, registry: Registry) -> None:
    for registry.body in (BODY, BODY + b"\n"):
        assert (await proxy.get(BY_TAG)).body == registry.body


async def test_concurrent_requests_for_a_tag_share_one_that_survives_a_disconnect(
    proxy: RunningProxy, registry: Registry
) -> None:
    registry.may_answer.clear()
    request = head("GET", BY_TAG, "Authorization: Basic right")
    (_, first), *others = [await proxy.send(request) for _ in range(10)]
    await proxy.get("/v2/")  # the proxy has read the earlier requests by now
    first.close()
    await proxy.until_disconnected("manifest")
    registry.may_answer.set()
    assert [(await read_response(reader)).body for reader, _ in others] == [BODY] * 9
    assert len(proxy.origin.requests) == 1


@pytest.mark.parametrize("path", [BY_TAG, BY_DIGEST])
async def test_only_authorized_clients_get_a_stale_manifest_while_the_origin_is_down(
    proxy: RunningProxy, registry: Registry, path: str
) -> None:
    await proxy.get(BY_TAG, Authorization="Basic right")
    registry.status = 503
    stale = await proxy.get(BY_TAG, Authorization="Basic right")
    assert (stale.body, stale.headers["Warning"][:3]) == (BODY, "110")
    assert stale.headers["Age"].isdecimal()
    for others in ({}, {"Authorization": "Basic other"}):
        assert oci_error(await proxy.get(path, **others)) == (502, "UNAVAILABLE")
    assert (await proxy.get(path, Authorization="Basic right")).body == BODY


async def test_a_public_manifest_is_served_stale_to_all_clients(
    proxy: RunningProxy, registry: Registry
) -> None:
    await proxy.get(BY_TAG)
    registry.status = 503
    for client in ({}, {"Authorization": "Basic other"}):
        assert (await proxy.get(BY_TAG, **client)).body == BODY


async def test_only_the_head_of_a_push_asks_the_registry_for_a_stored_digest(
    proxy: RunningProxy, registry: Registry
) -> None:
    """containerd's pulls are recognized by ``ns``."""
    await proxy.get(BY_DIGEST)
    for registry.status in (200, 404):
        assert (await proxy.get(BY_DIGEST, "HEAD")).status == 200
        pushed = await proxy.get(f"/v2/{NAME}/team/app/manifests/{DIGEST}", "HEAD")
        assert pushed.status == registry.status


async def test_only_oci_warnings_are_forwarded(proxy: RunningProxy, registry: Registry) -> None:
    warnings = ['299 - "moving"', '299 - "and soon"']
    registry.headers += [("Warning", each) for each in ('110 cache "stale"', *warnings)]
    for _ in range(2):  # the second one by a HEAD, with the manifest out of the store
        headers = (await proxy.get(BY_TAG)).headers
        assert [value for name, value in headers.items() if name == "Warning"] == warnings


async def test_an_unknown_manifest_is_a_404(proxy: RunningProxy, registry: Registry) -> None:
    registry.status = 404
    assert oci_error(await proxy.get(BY_TAG)) == (404, "MANIFEST_UNKNOWN")


async def test_a_manifest_with_a_wrong_digest_is_a_502_and_not_stored(
    proxy: RunningProxy, registry: Registry
) -> None:
    registry.body, registry.digest = b"{}", DIGEST
    for _ in range(2):
        assert oci_error(answer := await proxy.get(BY_DIGEST)) == (502, "DIGEST_INVALID")
        assert DIGEST in answer.text
    registry.body = BODY
    assert (await proxy.get(BY_DIGEST)).body == BODY


async def test_head_omits_an_unknown_content_length(start: Start) -> None:
    async def without_length(_: web.Request) -> web.StreamResponse:
        return web.StreamResponse(headers={"Content-Type": TYPE})

    answer = await (await start(without_length)).get(BY_TAG, "HEAD")
    assert (answer.status, answer.headers.get("Content-Length")) == (200, None)


REPOSITORY = Repository(NAME, "team/app")
SEEDERS = [Address("192.0.2.1", 1), Address("192.0.2.2", 1)]


class Seeders:
    """They own alternate blobs, record their prefetch requests, and fail them."""

    def __init__(self, addresses: Sequence[Address] = SEEDERS) -> None:
        self.now = 0.0
        self.cached: set[Digest] = set()
        self.requests: list[tuple[Address, Repository, Sequence[BlobDescriptor], Credentials]] = []
        owners = {blob.digest: addresses[blob.size % 2 :] for blob in BLOBS}
        self.notifier = PrefetchNotifier(
            order=lambda digest, _: owners[digest],
            notify=self.record,
            has_blob=self.cached.__contains__,
            authorizations=AuthorizationCache(Source(), Config()),
            lowest_requested=ExpiringDict(16, 60.0, clock=lambda: self.now),
        )

    async def record(self, *request: Any) -> None:
        self.requests.append(request)
        raise Unavailable("down")

    def start(self, authorization: str | None, index: int = 1) -> None:
        self.notifier.manifest_served(BlobRef(REPOSITORY, DIGEST), BLOBS[1:])
        asked = BlobRef(REPOSITORY, BLOBS[index].digest)
        self.notifier.blob_requested(asked, client_credentials(authorization), True)

    async def serve(self, authorization: str | None = None, index: int = 1) -> int:
        """Serve the manifest and one of `BLOBS`. Returns the number of prefetch requests so far."""
        self.start(authorization, index)
        await asyncio.sleep(0)
        await self.notifier.aclose()
        return len(self.requests)


async def test_each_seeder_prefetches_its_blobs_in_order_with_the_clients_credentials(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A failure is not logged as an error, and the credentials are not kept."""
    seeders, credentials = Seeders(), client_credentials("Basic c2VjcmV0")
    await seeders.serve("Basic c2VjcmV0")
    expected = [(SEEDERS[n], REPOSITORY, BLOBS[2 + n :: 2], credentials) for n in (0, 1)]
    assert seeders.requests == expected
    assert "c2VjcmV0" not in repr((seeders.notifier, seeders.requests))
    assert not caplog.records


@pytest.mark.parametrize(
    ("requested", "prefetched"),
    [
        pytest.param([0], [], id="the config"),
        pytest.param([7], [], id="the top layer"),
        pytest.param([5, 6, 7], [6, 7], id="upwards"),
        pytest.param([5, 4, 3], [6, 7], id="downwards"),
        pytest.param([7, 2, 3, 1], [3, 4, 5, 6], id="the top layer first"),
    ],
)
async def test_the_layers_above_the_lowest_requested_one_are_prefetched_once(
    requested: list[int], prefetched: list[int]
) -> None:
    seeders = Seeders()
    for index in requested:
        await seeders.serve(index=index)
    named = [BLOBS.index(blob) for request in seeders.requests for blob in request[2]]
    assert sorted(named) == prefetched


async def test_cached_blobs_are_not_prefetched() -> None:
    """A warm node that pulls again causes no traffic, whatever the seeders have evicted."""
    seeders = Seeders()
    seeders.cached.update(blob.digest for blob in BLOBS[:-1])
    await seeders.serve()
    assert [request[2] for request in seeders.requests] == [BLOBS[-1:]]
    seeders.cached.add(BLOBS[-1].digest)
    assert await seeders.serve("Basic other") == 1


async def test_nothing_is_prefetched_for_a_client_that_has_read_a_range() -> None:
    seeders = Seeders()
    seeders.notifier.manifest_served(BlobRef(REPOSITORY, DIGEST), BLOBS[1:])
    for blob, is_whole in ((BLOBS[-1], False), (BLOBS[1], True)):
        asked = BlobRef(REPOSITORY, blob.digest)
        seeders.notifier.blob_requested(asked, client_credentials(None), is_whole)
    await asyncio.sleep(0)
    assert seeders.requests == []


async def test_an_image_starts_one_prefetch_per_client_and_minute() -> None:
    seeders = Seeders()
    assert [await seeders.serve(client) for client in (None, None, "Basic other")] == [2, 2, 4]
    seeders.now = 61.0
    assert await seeders.serve() == 6


async def test_at_most_64_prefetch_requests_run_at_a_time() -> None:
    seeders = Seeders()
    for number in range(40):
        seeders.start(str(number))
    assert await seeders.serve() == 64


async def test_without_seeders_nothing_is_prefetched() -> None:
    assert await Seeders([]).serve() == 0
