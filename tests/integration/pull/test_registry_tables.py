"""Nodes whose ``[[registry]]`` table has mirrors or rules."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.registry.credentials import basic
from tests.support import http, write
from tests.support.images import random_image
from tests.support.node import EAGLE_NODE, ELECTED, eagle_node
from tests.support.origin import NAME, Origin, scripted_origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, refusal
from tests.support.scripted_image import ScriptedImage
from tests.support.site import site


def _only_through(mirror: Origin, directory: Path) -> str:
    """The flag of a node that reaches ``mirror``, but not its registry."""
    table = f'[[registry]]\nname = "{NAME}"\nurl = "http://127.0.0.1:1"\n'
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
        config = _only_through(mirror, tmp_path)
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
        eagle_node(tmp_path / "node", _only_through(mirror, tmp_path)) as node,
    ):
        image = ScriptedImage(mirror, "v1")
        url = f"{node.proxy_url}/v2/{NAME}/{REPOSITORY}/manifests/{image.digest}"
        assert (await http.request("HEAD", url)).status == 200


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
