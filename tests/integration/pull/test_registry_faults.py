"""Registries that break connections, know no ranges, limit the rate, or let secrets expire."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.values import digest_of
from tests.support import KIB, MIB, http, write
from tests.support.certificates import issue
from tests.support.images import MANIFEST_TYPE, push, random_image
from tests.support.node import PATIENT, eagle_node
from tests.support.origin import NAME, Behaviour
from tests.support.pulls import (
    REPOSITORY,
    blob_url,
    manifest_url,
    pull_blob,
    pull_image,
    refusal,
    traffic,
)
from tests.support.registry import docker_registry, free_port
from tests.support.scripted_image import ScriptedImage
from tests.support.site import pair, scripted_site

UNREAD = 768 * KIB
"""Bytes that may be lost with a connection: aiohttp's full buffer, and one more read."""
NO_TAG_CACHE = ("--tag-ttl", "0.001")


async def test_a_broken_connection_is_resumed_where_it_broke(tmp_path: Path) -> None:
    """Three breaks at odd places, for the seeder's own client; then three for its child."""
    async with pair(tmp_path, "--registry-retries", "2", PATIENT) as here:
        own, shared = (here.origin.add_random(8 * MIB, seed=seed) for seed in range(2))
        here.origin.script(own, *(Behaviour(cut=cut) for cut in (MIB + 17, 2 * MIB + 5, 3)))
        await pull_blob(here.seeder, own)
        assert len(here.origin.gets(own)) == 4
        for broken, resumed in itertools.pairwise(here.origin.gets(own)):
            assert 0 <= broken.first + broken.sent - resumed.first <= UNREAD
        here.origin.script(shared, *[Behaviour(cut=2 * MIB + 1)] * 3)
        await pull_blob(here.child, shared)
        assert (await traffic(here.child))["registry_bytes"] == 0
        assert here.origin.sent(shared) <= 8 * MIB + 3 * UNREAD


async def test_clients_do_not_notice_a_registry_without_ranges(tmp_path: Path) -> None:
    """It resends everything after a break. For a client's range it sends the blob once."""
    async with scripted_site(tmp_path, "--registry-retries", "1") as here:
        origin, node = here.registry, await here.node("a")
        whole, broken, part = (origin.add_random(3 * MIB, seed=seed) for seed in range(3))
        for each in (whole, broken, part):
            origin.always(each, Behaviour(ranges=False))
        origin.script(broken, Behaviour(ranges=False, cut=MIB + 1))
        for each in (whole, broken):
            await pull_blob(node, each)
        got = await http.get(
            blob_url(node, part), headers={"Range": f"bytes={2 * MIB}-{2 * MIB + 9}"}
        )
        assert (got.status, got.body) == (206, origin.content(part)[2 * MIB :][:10])
        assert len(origin.gets(part)) == 1
        assert "Traceback" not in node.log()


async def test_an_expired_certificate_is_an_outage_until_it_is_renewed(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [40 * KIB])
    good, expired = issue(tmp_path / "good"), issue(tmp_path / "expired", expired=True)
    trusted, port = write(tmp_path / "ca.pem", good.authority.read_text()), free_port()
    table = (
        f'[[registry]]\nname = "{NAME}"\nurl = "https://127.0.0.1:{port}"\nca-file = "{trusted}"'
    )
    config = write(tmp_path / "node.toml", table)
    where, accept = tmp_path / "registry", {"Accept": MANIFEST_TYPE}
    async with eagle_node(tmp_path / "node", f"--config={config}", *NO_TAG_CACHE) as node:
        tag = manifest_url(node, "latest")
        async with docker_registry(where, port=port, tls=good) as registry:
            await push(image, registry, REPOSITORY)
            await pull_image(node, image)
        trusted.write_text(expired.authority.read_text())
        async with docker_registry(where, port=port, tls=expired):
            await pull_image(node, image)
            got = await http.download(tag, digest=image.digest, headers=accept)
            assert got.headers["Warning"].startswith("110 ")
            assert "certificate has expired" in await refusal(manifest_url(node, "x"), status=502)
        trusted.write_text(good.authority.read_text())
        async with docker_registry(where, port=port, tls=good):
            got = await http.download(tag, digest=image.digest, headers=accept)
            assert "Warning" not in got.headers


async def test_retry_after_is_obeyed(tmp_path: Path) -> None:
    """Clients get a stale response, or the 429 with the remaining time."""
    async with pair(tmp_path, *NO_TAG_CACHE, "--authorization-ttl", "0.001") as here:
        origin, image = here.origin, ScriptedImage(here.origin, "latest")
        assert await image.pull(here.child) == [None, None]
        for name in (*image.names, "other"):
            origin.always(name, Behaviour(status=429, headers={"Retry-After": "900"}))
        assert all(await image.pull(here.child))
        origin.requests.clear()
        for node in (here.child, here.seeder):
            assert all(await image.pull(node))
            answer = await http.get(manifest_url(node, "other"))
            assert answer.status == 429
            assert 0 < int(answer.headers["Retry-After"]) <= 900
            await refusal(blob_url(node, f"sha256:{0:064}"), status=429)
        assert origin.requests == []


@pytest.mark.parametrize("is_public", [False, True])
async def test_an_outage_gives_unknown_credentials_only_public_content(
    tmp_path: Path, is_public: bool
) -> None:
    known = {"Authorization": "Bearer somebody"}
    async with scripted_site(tmp_path, *NO_TAG_CACHE) as here:
        node, image = await here.node("a"), ScriptedImage(here.registry, "latest")
        urls = manifest_url(node, image.tag), blob_url(node, image.blobs[0])
        for url in urls:
            await http.download(url, headers=None if is_public else known)
        for name in image.names:
            here.registry.always(name, Behaviour(status=503))
        for headers, url in itertools.product(({}, known, {"Authorization": "Bearer x"}), urls):
            answer = await http.get(url, headers=headers)
            assert answer.status == (200 if is_public or headers == known else 502)


async def test_a_token_that_expires_in_the_middle_of_a_blob_is_renewed(tmp_path: Path) -> None:
    """Each token is good for one request, which ends after 400 KiB. The client notices nothing."""
    content, tokens = os.urandom(1000 * KIB), itertools.count()
    starts: dict[str, int] = {}
    scope = f"repository:{REPOSITORY}:pull"

    async def token(request: web.Request) -> web.Response:
        assert request.query["scope"] == scope
        return web.json_response({"token": str(next(tokens)), "expires_in": 3600})

    async def blob(request: web.Request) -> web.StreamResponse:
        bearer, size = request.headers.get("Authorization"), len(content)
        if bearer is None or bearer in starts:
            challenge = f'Bearer realm="{service}/token",service="s",scope="{scope}"'
            return web.Response(status=401, headers={"WWW-Authenticate": challenge})
        start = starts[bearer] = request.http_range.start or 0
        response = web.StreamResponse(headers={"Content-Length": str(size - start)})
        if "Range" in request.headers:
            response.set_status(206)
            response.headers["Content-Range"] = f"bytes {start}-{size - 1}/{size}"
        await response.prepare(request)
        await response.write(content[start : start + 400 * KIB])
        if size - start > 400 * KIB and request.transport is not None:
            request.transport.close()
        return response

    async with (
        http.web_server(web.get("/token", token)) as service,
        http.web_server(web.get("/{path:.*}", blob)) as registry,
        eagle_node(tmp_path, "--registry", f"{NAME}={registry}") as node,
    ):
        await pull_blob(node, digest_of(content))
    assert len(starts) == next(tokens) >= 3
    assert list(starts.values())[-1] > 0
