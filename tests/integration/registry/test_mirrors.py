"""A registry's mirrors are asked first, by containerd's rules."""

from __future__ import annotations

import asyncio
import base64
import json
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.errors import Denied
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.config.values import NO_SETTINGS, RegistryConfig
from eagle_node.registry.credentials import ANONYMOUS, NODE_CREDENTIALS
from tests.integration.registry.builders import (
    BLOB,
    CONTENT,
    Servers,
    at,
    check,
    joined,
    manifest,
    read,
    respond,
    well_behaved,
)
from tests.support.origin import NAME, Handler, Origin, scripted_origin

MANIFEST = b'{"schemaVersion": 2}'
_serve_manifest = respond(200, {"Content-Type": "a/b"}, MANIFEST)


def mirror(server: Origin, *, resolves_tags: bool = True) -> RegistryConfig:
    return RegistryConfig(name=server.host, url=server.url, resolves_tags=resolves_tags)


def chain(registry: Origin, *mirrors: RegistryConfig) -> RegistryConfig:
    return replace(at(registry), mirror=mirrors)


async def _hang_up(request: web.Request) -> web.StreamResponse:
    assert request.transport is not None
    request.transport.abort()
    return web.Response()


async def test_the_first_mirror_that_has_a_blob_serves_it_and_learns_its_registry(
    servers: Servers,
) -> None:
    registry = await servers.serve()
    lacking = await servers.serve(respond(404))
    cache = await servers.serve()
    later = await servers.serve()
    client = await servers.client(chain(registry, *map(mirror, (lacking, cache, later))))
    assert await check(client) == len(CONTENT)
    assert await read(client, start=5) == CONTENT[5:]
    assert (lacking.methods, cache.methods) == (["HEAD", "GET"], ["HEAD", "GET"])
    assert all(each.path.endswith(f"?ns={NAME}") for each in cache.requests)
    assert not registry.requests + later.requests


@pytest.mark.parametrize(
    "failure",
    [*map(respond, (401, 403, 404, 500)), respond(429, {"Retry-After": "60"}), _hang_up],
    ids=["401", "403", "404", "500", "429", "closed"],
)
async def test_after_any_failure_of_a_mirror_the_registry_decides(
    servers: Servers, failure: Handler
) -> None:
    failing = mirror(await servers.serve(failure))
    client = await servers.client(chain(await servers.serve(), failing))
    assert await read(client) == await read(client) == CONTENT
    client = await servers.client(chain(await servers.serve(respond(403)), failing))
    with pytest.raises(Denied, match=f"registry {NAME}"):
        await read(client)


async def test_the_login_page_of_a_mirror_is_no_answer(servers: Servers) -> None:
    portal = mirror(await servers.serve(respond(200, {"Content-Type": "text/html"}, b"<html>")))
    client = await servers.client(chain(await servers.serve(), portal))
    assert (await check(client), await read(client)) == (len(CONTENT), CONTENT)
    client = await servers.client(chain(await servers.serve(_serve_manifest), portal))
    assert (await manifest(client, "1")).body == MANIFEST


async def test_a_silent_mirror_delays_one_request(servers: Servers) -> None:
    async def hang(_: web.Request) -> web.StreamResponse:
        await asyncio.Event().wait()
        raise AssertionError

    silent = await servers.serve(hang)
    registry = chain(await servers.serve(), mirror(silent))
    client = await servers.client(registry, ping_after_s=0.1)
    assert await read(client) == await read(client) == CONTENT
    assert sum(BLOB.digest in each.path for each in silent.requests) == 1
    assert [each.registry for each in client.health.failures()] == [silent.host]


async def test_a_mirror_that_resolves_no_tags_is_asked_only_by_digest(servers: Servers) -> None:
    registry = await servers.serve(_serve_manifest)
    cache = await servers.serve(_serve_manifest)
    client = await servers.client(chain(registry, mirror(cache, resolves_tags=False)))
    await manifest(client, "v1")
    assert (registry.methods, cache.methods) == (["GET"], [])
    await manifest(client, digest_of(MANIFEST))
    assert (registry.methods, cache.methods) == (["GET"], ["GET"])


async def test_the_check_of_a_push_asks_the_registry_alone(servers: Servers) -> None:
    cache = await servers.serve()
    empty = await servers.enter_async_context(scripted_origin())
    client = await servers.client(chain(empty, mirror(cache)))
    with pytest.raises(Denied, match="404"):
        await client.size_at_registry(BLOB, ANONYMOUS)


async def test_the_mirrors_of_all_other_registries_are_not_for_one_with_a_table(
    servers: Servers,
) -> None:
    registry = await servers.serve()
    cache = await servers.serve()
    others = replace(NO_SETTINGS, mirror=(mirror(cache),))
    await read(await servers.client(config=Config(other_registries=others)))
    await read(
        await servers.client(config=Config(registry=(at(registry),), other_registries=others))
    )
    assert registry.methods == cache.methods == ["GET"]


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_mirror_gets_the_nodes_login_for_it_and_never_a_clients(
    servers: Servers, tmp_path: Path, has_key: bool
) -> None:
    """Without a cluster key anybody can call a seeder, so only its own clients get the login."""
    login = base64.b64encode(b"node:secret").decode()

    async def with_login(request: web.Request) -> web.StreamResponse:
        if request.headers.get("Authorization") == f"Basic {login}":
            return await well_behaved(request)
        return web.Response(status=401, headers={"WWW-Authenticate": "Basic"})

    registry = await servers.serve()
    cache = await servers.serve(with_login)
    (tmp_path / "config.json").write_text(json.dumps({"auths": {cache.host: {"auth": login}}}))
    config = Config(
        registry=(chain(registry, mirror(cache)),),
        docker_config=tmp_path / "config.json",
        cluster_key_file=tmp_path / "key" if has_key else None,
    )
    client = await servers.client(config=config)
    async with client.open_blob(BLOB, credentials=NODE_CREDENTIALS) as stream:
        assert await joined(stream.chunks()) == CONTENT
    assert not registry.requests
    await read(client, "Bearer of-a-client")
    assert set(cache.authorizations) == {None, f"Basic {login}"}
    assert registry.authorizations == ([] if has_key else ["Bearer of-a-client"])
