"""A registry that is slow for all nodes, or fails for only one node, password or connection."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.tasks import background
from eagle_node.registry.credentials import basic
from tests.support import KIB, MIB, http, write
from tests.support.clients import Route, containerd
from tests.support.faults import link
from tests.support.images import files_image, random_image
from tests.support.node import EAGLE_NODE, cluster_key, eagle_node, problems
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.process import run
from tests.support.pulls import (
    REPOSITORY,
    blob_url,
    manifest_url,
    pull_blob,
    pull_blobs,
    pull_image,
    refusal,
)
from tests.support.scripted_image import ScriptedImage
from tests.support.site import scripted_site, site
from tests.support.waiting import until


@pytest.mark.parametrize("status", [403, pytest.param(429, marks=pytest.mark.slow)])
async def test_a_host_pulls_past_a_banned_seeder_which_learns_of_it(
    tmp_path: Path, status: int
) -> None:
    async def ban(_: web.Request) -> web.Response:
        return web.Response(status=status, text="<html>", content_type="text/html")

    async def is_known() -> bool:
        image = ScriptedImage(here.registry, f"v{len(here.registry.requests)}")
        await image.pull(child)
        return "serves other nodes" in json.dumps((await seeder.status())["problems"])

    async with scripted_site(tmp_path) as here, scripted_origin(ban) as banning:
        here.flags = ()
        seeder = await here.node("seeder", *banning.flags)
        child = await here.node("child", *here.registry.flags, *seeder.pins)
        await until(is_known)


async def test_a_banned_host_pulls_through_its_seeder_also_after_a_refusal(tmp_path: Path) -> None:
    """The seeder's answers are older than that refusal, so it has to ask the registry again."""

    async def ban(_: web.Request) -> web.Response:
        return web.Response(status=403)

    key = cluster_key(tmp_path / "key")
    async with scripted_site(tmp_path) as here, scripted_origin(ban) as banning:
        here.flags = ()
        seeder = await here.node("seeder", *here.registry.flags, *key)
        child = await here.node("child", *banning.flags, *seeder.pins, *key, "--tag-ttl=0")
        image = ScriptedImage(here.registry, "latest")
        await image.pull(seeder)
        for blob in image.blobs:
            assert (await http.request("HEAD", blob_url(child, blob))).status == 200
        await refusal(manifest_url(child, image.tag), status=403)
        await image.manifest(child, image.digest)
        await pull_blobs(child, image.blobs)
        assert len(banning.requests) <= 2, "only the tag is asked for there"


async def test_a_refusal_does_not_take_a_tag_from_the_registrys_mirror(tmp_path: Path) -> None:
    async def refuse(_: web.Request) -> web.Response:
        return web.Response(status=401)

    async with scripted_site(tmp_path) as here, scripted_origin(refuse) as origin:
        table = f'name = "{NAME}"\nurl = "{origin.url}"\nmirror = [{{url = "{here.registry.url}"}}]'
        config = write(tmp_path / "config.toml", f"[[registry]]\n{table}")
        here.flags = ("--config", str(config), "--tag-ttl=1h", *cluster_key(tmp_path / "key"))
        seeder = await here.node("seeder")
        child = await here.node("child", *seeder.pins)
        image = ScriptedImage(here.registry, "latest")
        await image.pull(seeder)
        await refusal(manifest_url(child, "mistyped"), status=401)
        await image.pull(child)


async def test_a_refusal_outlasts_a_restart_also_for_new_layers(tmp_path: Path) -> None:
    """The seeder has not heard of it."""
    async with scripted_site(tmp_path, *cluster_key(tmp_path / "key")) as here:
        seeder = await here.node("seeder")
        child = await here.node("child", *seeder.pins, "--tag-ttl=0")
        image = ScriptedImage(here.registry, "latest")
        await image.pull(seeder)
        for name in image.names:
            here.registry.always(name, Behaviour(status=403))
        await refusal(manifest_url(child, image.tag), status=403)
        await child.restart()
        for blob in image.blobs:
            await refusal(blob_url(child, blob), status=403)


@pytest.mark.parametrize("status", [200, 408])
async def test_status_names_a_registry_whose_front_end_sends_a_page(
    tmp_path: Path, status: int
) -> None:
    async def page(_: web.Request) -> web.Response:
        return web.Response(status=status, text="<html>", content_type="text/html")

    async with scripted_origin(page) as registry, eagle_node(tmp_path, *registry.flags) as node:
        assert (await http.get(manifest_url(node, "v1"))).status == 502
        assert f"registry {NAME}" in [each["subject"] for each in problems(await node.status())]


@pytest.mark.slow
async def test_containerd_gets_one_copy_through_a_seeder_from_a_slow_registry(
    tmp_path: Path,
) -> None:
    """Each part of a response takes 11 s, a ping too. A stalled seeder gets only 9 s."""
    image = files_image(tmp_path / "image", [20 * KIB])
    async with site(tmp_path, image=image) as here:
        relay = await here.enter(link(int(here.registry.address.rpartition(":")[2])))
        relay.delay_s = 11
        here.flags = (f"--registry={NAME}={relay.url}",)
        _, child = await here.nodes("seeder", "child")
        route = Route(name=NAME, mirror=child.proxy_address)
        client = await here.enter(containerd(tmp_path / "containerd", route))
        await client.fetch(f"{NAME}/{REPOSITORY}:latest")
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}
        assert "falling back" not in child.log()


async def test_a_blob_that_trickles_continues_on_a_new_connection(tmp_path: Path) -> None:
    """Each host would have had its own connection."""
    async with scripted_site(tmp_path, "--registry-timeout=2") as here:
        nodes = await here.nodes("seeder", "child")
        digest = here.registry.add_random(MIB)
        here.registry.script(digest, Behaviour(rate=10, chunk=1))
        await asyncio.gather(*(pull_blob(node, digest) for node in nodes))
        assert len(here.registry.gets(digest)) == 2


async def test_a_manifest_whose_body_stalls_is_asked_for_again_for_a_later_client(
    tmp_path: Path,
) -> None:
    """The first client gets that answer too. The stalled body would time out after 40 s."""
    async with scripted_site(tmp_path, "--registry-timeout=2") as here:
        seeder, child = await here.nodes("seeder", "child")
        here.registry.add_manifest("v1", b'{"schemaVersion": 2, "layers": []}')
        here.registry.script("v1", Behaviour(stall=0))
        async with background(http.get(manifest_url(child, "v1")), name="first") as first:
            await until(lambda: here.registry.gets("v1"))
            await asyncio.wait([first], timeout=2)
            later = await asyncio.wait_for(http.get(manifest_url(seeder, "v1")), 20)
            assert (later.status, (await first).status) == (200, 200)


@pytest.mark.slow
async def test_a_connection_that_a_nat_has_forgotten_is_replaced(tmp_path: Path) -> None:
    """The packets of all idle connections are dropped. The timeouts are an hour."""
    image = random_image(tmp_path / "image", [MIB, MIB])
    async with site(
        tmp_path, "--registry-timeout=3600", "--prefetch=0", image=image, hosts=["host"]
    ) as here:
        node = await here.node("host")
        await asyncio.gather(
            *(http.get(manifest_url(node, f"v{n}"), namespace=node.namespace) for n in range(4))
        )
        await pull_blob(node, image.layers[0].digest)
        origin = here.net["origin"].namespace
        listed = await run(["ss", "-Htn", "state", "established"], namespace=origin)
        ports = [line.split()[-1].rpartition(":")[2] for line in listed.stdout.splitlines()]
        assert len(ports) > 2
        for port in ports:
            rule = ["INPUT", "-p", "tcp", "--sport", port, "-j", "DROP"]
            await run(["iptables", "-w", "-I", *rule], namespace=origin)
        await asyncio.gather(pull_image(node, image), pull_blob(node, image.layers[1].digest))


@pytest.mark.slow
@pytest.mark.parametrize("status", [401, 403])
async def test_a_rotated_password_of_a_credential_helper_is_used_at_once(
    tmp_path: Path, status: int
) -> None:
    """The node has forwarded the old one to its seeder."""
    secret = write(tmp_path / "secret", "old")
    script = f"""#!/bin/sh\necho '{{"Username": "u", "Secret": "'$(cat {secret})'"}}'\n"""
    write(tmp_path / "bin" / "docker-credential-test", script).chmod(0o755)
    config = write(tmp_path / "config.json", '{"credsStore": "test"}')
    content = Origin()

    async def guard(request: web.Request) -> web.StreamResponse:
        sent = request.headers.get("Authorization")
        if sent == basic("u", secret.read_text()).authorization:
            return await content.serve(request)
        return web.Response(status=status if sent else 401, headers={"WWW-Authenticate": "Basic"})

    key = tmp_path / "cluster.key"
    await run([*EAGLE_NODE, "keys", "generate", str(key)])
    async with scripted_site(tmp_path) as here, scripted_origin(guard) as origin:
        here.flags = (*origin.flags, f"--cluster-key-file={key}")
        seeder = await here.node("seeder")
        env = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
        child = await here.node("child", f"--docker-config={config}", *seeder.pins, env=env)
        await ScriptedImage(content, "first").pull(child)
        for password, pull in (("new", True), ("newer", False)):
            await asyncio.sleep(1)  # a helper runs at most once a second
            secret.write_text(password)
            image = ScriptedImage(content, password)
            await (image.pull(child) if pull else pull_blob(child, image.blobs[0]))
