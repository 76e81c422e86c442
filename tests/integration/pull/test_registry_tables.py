"""Nodes whose ``[[registry]]`` table has mirrors or rules."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from eagle_node.registry.credentials import basic
from tests.support import MIB, http, write
from tests.support.images import random_image
from tests.support.node import EAGLE_NODE, ELECTED, eagle_node
from tests.support.origin import CLOSING, NAME, Behaviour, Origin, scripted_origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob, refusal
from tests.support.scripted_image import ScriptedImage
from tests.support.site import site
from tests.support.waiting import until


def _through(mirror: Origin, directory: Path, registry_url: str = "http://127.0.0.1:1") -> str:
    """The flag of a node that asks ``mirror`` first. By default it cannot reach its registry."""
    table = f'[[registry]]\nname = "{NAME}"\nurl = "{registry_url}"\n'
    table += f'[[registry.mirror]]\nurl = "{mirror.url}"\n'
    return f"--config={write(directory / 'node.toml', table)}"


@pytest.mark.parametrize("roles", [(), ELECTED], ids=["fixed", "elected"])
async def test_without_a_key_the_login_for_a_mirror_serves_only_the_nodes_own_clients(
    tmp_path: Path, roles: tuple[str, ...]
) -> None:
    """No node has a login for the registry itself."""
    content = Origin()
    image = ScriptedImage(content, "v1")

    async def guard(request: web.Request) -> web.StreamResponse:
        if request.headers.get("Authorization") == basic("node", "secret").authorization:
            return await content.serve(request)
        return web.Response(status=401, headers={"WWW-Authenticate": "Basic"})

    async with scripted_origin(guard) as mirror:
        config = _through(mirror, tmp_path)
        auths = {mirror.host: {"username": "node", "password": "secret"}}
        login = f"--docker-config={write(tmp_path / 'config.json', json.dumps({'auths': auths}))}"
        async with eagle_node(tmp_path / "seeder", config, login, *roles) as seeder:
            assert await image.pull(seeder) == [None, None]
            async with eagle_node(tmp_path / "with", config, login, *seeder.pins) as child:
                assert await image.pull(child) == [None, None]
            async with eagle_node(tmp_path / "without", config, *seeder.pins) as child:
                await refusal(manifest_url(child, image.tag), status=502)
                await refusal(blob_url(child, image.blobs[0]), status=502)


async def test_a_pull_by_digest_without_ns_needs_only_the_mirror(tmp_path: Path) -> None:
    """It begins with the same request as a push, for which the registry is asked first."""
    async with (
        scripted_origin() as mirror,
        eagle_node(tmp_path / "node", _through(mirror, tmp_path)) as node,
    ):
        image = ScriptedImage(mirror, "v1")
        url = f"{node.proxy_url}/v2/{NAME}/{REPOSITORY}/manifests/{image.digest}"
        assert (await http.request("HEAD", url)).status == 200


@pytest.mark.parametrize("status", [200, 401, 404])
async def test_the_registry_answers_if_a_mirror_hangs_and_the_mirror_is_still_asked(
    tmp_path: Path, status: int
) -> None:
    """It answers pings, as one does whose storage hangs. containerd would go on too."""
    content = Origin()
    only_at_mirror = ScriptedImage(content, "v2")

    async def hang(request: web.Request) -> web.StreamResponse:
        if request.path.endswith("/v1"):
            await request[CLOSING].wait()
        return await content.serve(request)

    async with scripted_origin(hang) as mirror, scripted_origin() as registry:
        ScriptedImage(registry, "v1")
        registry.always("v1", Behaviour(status=status))
        config = _through(mirror, tmp_path, registry.url)
        async with eagle_node(tmp_path / "node", config, "--registry-timeout=3") as node:
            assert (await http.get(manifest_url(node, "v1"))).status == status
            assert f"mirror {mirror.host}: no data for 3 s" in str(await node.status())
            assert await only_at_mirror.pull(node) == [None, None]
            assert "no data for" not in str(await node.status())


@pytest.mark.parametrize("status", [None, 403, 404, 503], ids=["silent", "403", "404", "503"])
async def test_a_slow_mirror_is_waited_for_if_the_registry_is_of_no_use(
    tmp_path: Path, status: int | None
) -> None:
    """A pull-through cache may fetch a whole blob before it answers."""
    content = Origin()
    image = ScriptedImage(content, "v1")

    async def answer_late(request: web.Request) -> web.StreamResponse:
        if request.path.endswith("/v1"):
            await until(lambda: registry.requests, what="a request to the registry")
            await asyncio.sleep(0.2)  # the node gets the registry's answer first
        return await content.serve(request)

    async def fail(request: web.Request) -> web.StreamResponse:
        if status is None:
            await request[CLOSING].wait()
        return web.Response(status=status or 500)

    async with scripted_origin(answer_late) as mirror, scripted_origin(fail) as registry:
        config = _through(mirror, tmp_path, registry.url)
        async with eagle_node(tmp_path / "node", config, "--registry-timeout=3") as node:
            assert await image.pull(node) == [None, None]
            assert "no data for" not in node.log()


@pytest.mark.parametrize(
    ("fault", "is_redirected"),
    [(Behaviour(stall=0), False), (Behaviour(cut=0), False), (Behaviour(stall=0), True)],
    ids=["stalled", "closed", "stalled storage"],
)
async def test_the_registry_continues_a_blob_whose_body_a_mirror_holds_back(
    tmp_path: Path, fault: Behaviour, is_redirected: bool
) -> None:
    """The mirror answers each request at once. The client has its 200, and cannot fall back."""
    async with (
        scripted_origin() as mirror,
        scripted_origin() as storage,
        scripted_origin() as registry,
    ):
        (digest,) = {each.add_random(3 * MIB) for each in (mirror, storage, registry)}
        sender = storage if is_redirected else mirror
        mirror.always(digest, Behaviour(redirect=storage.url))
        sender.script(digest, Behaviour(cut=MIB))
        sender.always(digest, fault)
        config = _through(mirror, tmp_path, registry.url)
        async with eagle_node(tmp_path / "node", config, "--registry-timeout=2") as node:
            await pull_blob(node, digest)
            assert registry.sent(digest) == 2 * MIB
            assert mirror.host in str((await node.status())["registries"]["unavailable"])


@pytest.mark.parametrize("is_redirected", [False, True], ids=["mirror", "its storage"])
async def test_after_wrong_bytes_of_a_mirror_the_registry_sends_that_blob(
    tmp_path: Path, is_redirected: bool
) -> None:
    async with (
        scripted_origin() as mirror,
        scripted_origin() as storage,
        scripted_origin() as registry,
    ):
        (digest,) = {each.add_random(3 * MIB) for each in (mirror, storage, registry)}
        (sound,) = {each.add(b"another blob") for each in (mirror, registry)}
        mirror.always(digest, Behaviour(redirect=storage.url))
        (storage if is_redirected else mirror).always(digest, Behaviour(wrong=True, rate=8 * MIB))
        async with eagle_node(tmp_path / "node", _through(mirror, tmp_path, registry.url)) as node:
            with pytest.raises(aiohttp.ClientPayloadError):
                await http.get(blob_url(node, digest))
            await node.until_logged(f"mirror {mirror.host} has sent wrong bytes for {digest}")
            part = await http.get(blob_url(node, digest), headers={"Range": "bytes=9-99"})
            assert part.body == registry.content(digest)[9:100]
            await pull_blob(node, digest)
            await pull_blob(node, sound)
            assert not registry.sent(sound)


@pytest.mark.parametrize("fault", ["unreachable", "404", "no answer", "stalled", "web page"])
async def test_a_mirror_continues_after_a_stall_if_the_registry_is_of_no_use(
    tmp_path: Path, fault: str
) -> None:
    content = Origin()
    digest = content.add_random(3 * MIB)
    behaviours = {"stalled": Behaviour(stall=0), "web page": Behaviour(page=True)}
    content.always(digest, behaviours.get(fault, Behaviour(status=404)))

    async def fail(request: web.Request) -> web.StreamResponse:
        if fault == "no answer" and request.path != "/v2/":
            await request[CLOSING].wait()
        return await content.serve(request)

    async with scripted_origin() as mirror, scripted_origin(fail) as registry:
        mirror.add_random(3 * MIB)
        mirror.script(digest, Behaviour(stall=MIB))
        url = "http://127.0.0.1:1" if fault == "unreachable" else registry.url
        config = _through(mirror, tmp_path, url)
        async with eagle_node(tmp_path / "node", config, "--registry-timeout=2") as node:
            await asyncio.wait_for(pull_blob(node, digest), 60)


async def test_two_mirrors_that_have_stalled_take_turns(tmp_path: Path) -> None:
    async with scripted_origin() as broken, scripted_origin() as second:
        (digest,) = {each.add_random(3 * MIB) for each in (broken, second)}
        broken.always(digest, Behaviour(cut=0))
        second.script(digest, Behaviour(stall=MIB))
        config = _through(broken, tmp_path)
        with (tmp_path / "node.toml").open("a") as file:
            file.write(f'[[registry.mirror]]\nurl = "{second.url}"\n')
        async with eagle_node(tmp_path / "node", config, "--registry-timeout=2") as node:
            await pull_blob(node, digest)


async def test_an_excluded_repository_is_not_preheated(tmp_path: Path) -> None:
    """No client could get it from the caches."""
    async with site(tmp_path, image=random_image(tmp_path / "image", [4096])) as here:
        table = f'[[registry]]\nname = "{NAME}"\nurl = "{here.registry.url}"\nexclude = "team/*"\n'
        here.flags = (f"--config={write(tmp_path / 'node.toml', table)}",)
        node = await here.node("node")
        command = [*EAGLE_NODE, "preheat", f"{NAME}/{REPOSITORY}", f"--api={node.api_url}"]
        with pytest.raises(CommandFailed, match="include and exclude"):
            await run(command)
        assert (await node.status())["cache"]["blobs"] == 0
