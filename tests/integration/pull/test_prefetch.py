"""Layers are prefetched when a client reads their manifest."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

from tests.support import http
from tests.support.images import MANIFEST_TYPE, Image, many_layers_image
from tests.support.node import Node
from tests.support.pulls import blob_url, manifest_url, pull_blob, pull_image, refusal
from tests.support.registry import Credentials
from tests.support.site import scripted_site, site
from tests.support.waiting import until

MIB = 1 << 20
AUTH = Credentials(user="reader", password="correct-horse-7731")


async def _read_manifest(
    node: Node, image: Image, reference: str = "latest", **headers: str
) -> None:
    """Only the manifest."""
    url = manifest_url(node, reference)
    await http.download(url, digest=image.digest, headers={"Accept": MANIFEST_TYPE, **headers})


async def _until_cached(node: Node, count: int) -> None:
    async def is_cached() -> bool:
        cache: dict[str, int] = (await node.status())["cache"]
        return cache["blobs"] == count

    await until(is_cached, what=f"{count} blobs to be in the cache")


async def test_a_manifest_request_prefetches_each_layer_once(tmp_path: Path) -> None:
    image = many_layers_image(tmp_path / "image", size=3 * MIB)
    async with site(tmp_path, image=image) as here:
        seeder, node = await here.nodes("a", "b")
        await asyncio.gather(
            *(_read_manifest(node, image, each) for each in ("latest", image.digest) * 3)
        )
        await _until_cached(seeder, len(image.blobs))
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}
        assert (await node.status())["cache"]["blobs"] == 0
        await pull_image(node, image)
        assert await here.registry.blob_bytes() == {blob.digest: blob.size for blob in image.blobs}


async def test_private_layers_are_prefetched_only_with_the_clients_credentials(
    tmp_path: Path,
) -> None:
    image = many_layers_image(tmp_path / "image", count=5, size=2 * MIB)
    async with site(tmp_path, image=image, auth=AUTH) as here:
        seeder, node = await here.nodes("a", "b")
        await refusal(manifest_url(node, "latest"), status=401)
        await _read_manifest(node, image, Authorization=AUTH.header)
        await _until_cached(seeder, len(image.blobs))
        for blob in image.layers[:2]:
            for each in (node, seeder):
                await refusal(blob_url(each, blob.digest), status=401)
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}
        await pull_blob(node, image.layers[0].digest, headers={"Authorization": AUTH.header})


async def test_nothing_is_prefetched_for_a_head_or_an_index_or_when_disabled(
    tmp_path: Path,
) -> None:
    async with scripted_site(tmp_path) as here:
        origin = here.registry
        layer = origin.add_random(2 * MIB)
        described = {"mediaType": "layer", "digest": layer, "size": 2 * MIB}
        manifest = json.dumps({"mediaType": MANIFEST_TYPE, "layers": [described]}).encode()
        digest = origin.add_manifest("latest", manifest)
        origin.add_manifest(digest, manifest)
        named = {"mediaType": MANIFEST_TYPE, "digest": digest, "size": len(manifest)}
        origin.add_manifest("index", json.dumps({"manifests": [named]}).encode())
        node, without = await here.node("a"), await here.node("b", "--prefetch", "0")
        await http.download(manifest_url(node, "index"))
        async with http.client() as session, session.head(manifest_url(node, digest)) as head:
            assert head.status == 200
        await http.download(manifest_url(without, "latest"))
        await asyncio.sleep(0.3)
        assert origin.gets(layer) == []
        await http.download(manifest_url(node, digest), digest=digest)
        await _until_cached(node, 1)
        assert len(origin.gets(layer)) == 1
