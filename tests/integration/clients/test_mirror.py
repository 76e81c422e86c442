"""Unmodified container clients pull real images through a node, each in its own way."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.clients import CLIENTS, Route, containerd
from tests.support.images import Image, files_image, many_layers_image, push, runnable_image
from tests.support.node import eagle_node
from tests.support.origin import NAME
from tests.support.process import run
from tests.support.pulls import REPOSITORY, traffic
from tests.support.registry import docker_registry
from tests.support.site import site

MIB = 1 << 20
ONE, TWO = "one.example", "two.example"
LINUX_CLIENTS = ("containerd", "podman", "skopeo")
"""Those that take any registry's name."""


async def _zstd(image: Image) -> Image:
    """The image with its layers compressed by zstd."""
    layout = image.layout.with_name("compressed")
    copy = ["skopeo", "--insecure-policy", "copy", "--quiet"]
    copy += ["--dest-compress", "--dest-compress-format", "zstd"]
    await run([*copy, f"oci:{image.layout}:image", f"oci:{layout}:image"])
    [named] = json.loads((layout / "index.json").read_text())["manifests"]
    made = replace(image, layout=layout, manifest=replace(image.manifest, digest=named["digest"]))
    manifest = json.loads(made.content(made.manifest).read_text())
    assert {each["mediaType"].rpartition("+")[2] for each in manifest["layers"]} == {"zstd"}
    return made


@pytest.mark.parametrize("name", LINUX_CLIENTS)
async def test_a_client_tells_registries_apart_and_outlives_the_node(
    name: str, tmp_path: Path
) -> None:
    """By ``ns`` or by path, when repositories have the same name; layers may be zstd.

    With the node killed, the client goes to the registry that is its fallback.
    """
    images = [files_image(tmp_path / seed, [MIB], seed=seed) for seed in ("first", "zstd", "late")]
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        one, two = [await enter(docker_registry(tmp_path / each)) for each in (ONE, TWO)]
        compressed = await _zstd(images[1])
        for image, registry in ((images[0], one), (compressed, two)):
            await push(image, registry, REPOSITORY)
        digests = {ONE: images[0].digest, TWO: compressed.digest}
        flags = ("--registry", f"{ONE}={one.url}", "--registry", f"{TWO}={two.url}")
        node = await enter(eagle_node(tmp_path / "node", *flags))
        routes = [
            Route(name=each, mirror=node.proxy_address, origin=registry.address)
            for each, registry in ((ONE, one), (TWO, two))
        ]
        client = await enter(CLIENTS[name](tmp_path / name, *routes))
        for known, digest in digests.items():
            before = (await traffic(node))["served_bytes"]
            assert await client.pull(f"{known}/{REPOSITORY}:latest") == digest
            assert (await traffic(node))["served_bytes"] - before > MIB // 2
        await push(images[2], one, REPOSITORY, "late")
        await node.kill()
        assert await client.pull(f"{ONE}/{REPOSITORY}:late") == images[2].digest


async def test_pulled_container_runs(tmp_path: Path) -> None:
    """A container starts from an image that came through the mirror."""
    image = runnable_image(tmp_path / "image")
    async with site(tmp_path, image=image) as here:
        route = Route(name=NAME, mirror=(await here.node("node")).proxy_address)
        async with containerd(tmp_path / "containerd", route) as client:
            assert await client.pull(f"{NAME}/{REPOSITORY}:latest") == image.digest
            await client.run(f"{NAME}/{REPOSITORY}:latest")


@pytest.mark.slow
async def test_different_clients_share_one_swarm(tmp_path: Path) -> None:
    """containerd, podman and skopeo on three nodes pull at once; the registry sends one copy."""
    image = many_layers_image(tmp_path / "image")
    async with site(tmp_path, image=image) as here:
        nodes = await here.nodes("a", "b", "c")
        clients = [
            await here.stack.enter_async_context(
                CLIENTS[name](tmp_path / name, Route(name=NAME, mirror=node.proxy_address))
            )
            for name, node in zip(LINUX_CLIENTS, nodes, strict=True)
        ]
        reference = f"{NAME}/{REPOSITORY}:latest"
        digests = await asyncio.gather(*(client.pull(reference) for client in clients))
        assert digests == [image.digest] * 3
        assert await here.registry.blob_bytes() == {blob.digest: blob.size for blob in image.blobs}
        for node in nodes[1:]:
            assert (await traffic(node))["peer_download_bytes"] >= image.size
