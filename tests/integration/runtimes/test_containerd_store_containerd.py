"""A node beside a real containerd, whose content store it serves from."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import pytest

from tests.support import MIB, http
from tests.support.clients.containerd import Containerd, containerd
from tests.support.clients.route import Route
from tests.support.images import Image, random_image
from tests.support.node import Node, cluster_key
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, blob_url, pull_blob, refusal, traffic, until_traffic
from tests.support.registry import USER, Registry
from tests.support.site import Site, site
from tests.support.waiting import until, until_value

REFERENCE = f"{NAME}/{REPOSITORY}:latest"
LAYERS = (3 * MIB, 2 * MIB)


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return random_image(tmp_path / "image", LAYERS)


async def node_and_containerd(here: Site[Registry], *flags: str) -> tuple[Node, Containerd]:
    """A node with ``flags``, and a containerd that pulls through it."""
    directory = here.directory / "containerd"
    node = await here.node("a", "--containerd-store", str(directory / "root"), *flags)
    runtime = await here.enter(containerd(directory, Route(name=NAME, mirror=node.proxy_address)))
    return node, runtime


async def sources(node: Node) -> dict[str, str]:
    """Where each blob of the node is."""
    blobs = (await node.api("/v1/blobs?limit=1000"))["blobs"]
    return {row["digest"]: row.get("source") for row in blobs}


async def until_only_in_containerd(node: Node, *digests: str) -> None:
    wanted = dict.fromkeys(digests, "containerd").items()
    await until_value(partial(sources, node), lambda found: wanted <= found.items(), timeout=60)


async def evict(node: Node, *digests: str) -> None:
    """Remove the cache's copies, once containerd's are verified."""
    for digest in digests:
        post = partial(http.request, "POST", f"{node.api_url}/v1/blobs/{digest}/evict", json={})
        await until_value(post, lambda answer: "only in containerd's store" in answer.text)
    await until_only_in_containerd(node, *digests)


def flip_a_bit(path: Path) -> None:
    path.chmod(0o644)
    with path.open("r+b") as file:
        (byte,) = os.pread(file.fileno(), 1, MIB)
        os.pwrite(file.fileno(), bytes([byte ^ 1]), MIB)


@pytest.mark.parametrize("has_key", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_layer_is_on_the_disk_once(tmp_path: Path, image: Image, has_key: bool) -> None:
    """The cached copy is dropped. Peers and range requests are served from containerd's file."""
    flags = cluster_key(tmp_path / "cluster.key") if has_key else ()
    async with site(tmp_path, *flags, image=image) as here:
        node, runtime = await node_and_containerd(here, "--containerd-dedupe")
        digests, layer = [blob.digest for blob in image.blobs], image.layers[0]
        await runtime.fetch(REFERENCE)
        await until_only_in_containerd(node, *digests)
        cache = tmp_path / "a" / "data" / "cache"
        await until(lambda: not any(".0000" in str(names) for *_, names in os.walk(cache)))
        status = await node.until_status(lambda status: not status["cache"]["used_bytes"])
        assert status["cache"]["blobs"] == 0
        assert status["containerd"]["blobs"] >= len(digests)
        assert status["containerd"]["bytes"] >= sum(LAYERS)
        before, second = status["traffic"], await here.node("b", *node.pins)
        for digest in digests:
            await pull_blob(second, digest)
        assert (await traffic(second))["registry_bytes"] == 0
        headers = {"Range": f"bytes={MIB}-{2 * MIB - 1}"}
        part = await http.get(blob_url(node, layer.digest), headers=headers)
        assert part.headers["Content-Range"] == f"bytes {MIB}-{2 * MIB - 1}/{layer.size}"
        assert (part.status, part.body) == (206, image.content(layer).read_bytes()[MIB : 2 * MIB])
        after = await traffic(node)
        assert after["registry_bytes"] == before["registry_bytes"]
        await until_traffic(node, "peer_upload_bytes", before["peer_upload_bytes"] + sum(LAYERS))
        assert after["served_from"]["cache"] > before["served_from"]["cache"]


async def test_containerd_decides_how_long_blobs_stay(tmp_path: Path, image: Image) -> None:
    """Blobs survive a restart. Removed ones are neither served nor announced."""
    digests, layer = [blob.digest for blob in image.blobs], image.layers[0].digest
    async with site(tmp_path, image=image) as here:
        node, runtime = await node_and_containerd(here, "--containerd-dedupe")
        await runtime.fetch(REFERENCE)
        await until_only_in_containerd(node, layer)
        await until_value(partial(node.holders, layer), lambda found: len(found) == 1)
    async with site(tmp_path) as here:
        node, runtime = await node_and_containerd(here, "--containerd-dedupe")
        await until_only_in_containerd(node, *digests)
        await runtime.remove(REFERENCE)
        await until_value(partial(sources, node), lambda found: found.keys().isdisjoint(digests))
        for digest in digests:
            await until_value(partial(node.holders, digest), lambda found: not found, timeout=60)
        before = await node.status()
        assert before["containerd"]["error"] == ""
        await pull_blob(node, layer)
        assert (await traffic(node))["registry_bytes"] > before["traffic"]["registry_bytes"]


async def test_a_flipped_bit_is_never_served(tmp_path: Path, image: Image) -> None:
    """A damaged file is found by reading it, before and after it was offered."""
    first, second = (layer.digest for layer in image.layers)
    async with site(tmp_path, image=image) as here:
        node, runtime = await node_and_containerd(here)
        await runtime.fetch(REFERENCE)
        await evict(node, first, second)
        flip_a_bit(runtime.file(first))
        await pull_blob(node, first)
        await node.terminate()
        (tmp_path / "a" / "data" / "containerd-store.sqlite").unlink()
        flip_a_bit(runtime.file(second))
        await node.start()
        done = {"corrupt": 2, "unverified": 0}.items()
        await node.until_status(lambda status: done <= status["containerd"].items(), timeout=60)
        assert second not in await sources(node)
        await until_value(partial(node.holders, second), lambda found: not found, timeout=60)
        await pull_blob(node, second)
        assert "does not match its digest" in node.log()


async def test_blobs_in_the_store_still_need_authorization(tmp_path: Path, image: Image) -> None:
    layer = image.layers[0].digest
    async with site(tmp_path, image=image, auth=USER) as here:
        node, runtime = await node_and_containerd(here)
        await runtime.fetch(REFERENCE, user=USER.login)
        await evict(node, layer)
        before = await here.registry.blob_bytes()
        await refusal(blob_url(node, layer), status=401)
        await refusal(blob_url(node, layer, repository="team/other"), status=401)
        await pull_blob(node, layer, headers={"Authorization": USER.header})
        assert await here.registry.blob_bytes() == before
