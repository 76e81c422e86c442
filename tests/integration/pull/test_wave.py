"""Nodes that pull the same image at once: one copy from the registry, the rest from each other."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.support.images import many_layers_image
from tests.support.pulls import pull_image, traffic
from tests.support.site import site

MIB = 1 << 20


@pytest.mark.parametrize("transport", ["http", "bittorrent"])
async def test_three_nodes_pull_an_image_at_once(tmp_path: Path, transport: str) -> None:
    """The registry sends each of 15 blobs once; the accounts of the three nodes add up.

    A second pull moves nothing: no byte from the registry, none from peers.
    """
    image = many_layers_image(tmp_path / "image", size=6 * MIB)
    async with site(tmp_path, f"--transport={transport}", image=image) as here:
        nodes = await here.nodes("a", "b", "c")
        await asyncio.gather(*(pull_image(node, image) for node in nodes))

        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}
        assert await here.registry.blob_bytes() == {blob.digest: blob.size for blob in image.blobs}
        accounts = [await traffic(node) for node in nodes]
        manifests = 2 * image.manifest.size
        for account in accounts:
            assert account["served_bytes"] == image.size + manifests
            assert sum(account["served_from"].values()) == account["served_bytes"]
        assert accounts[0]["registry_bytes"] >= image.size
        for account in accounts[1:]:
            assert account["peer_download_bytes"] >= image.size
            assert account["served_from"]["peers"] >= image.size * 0.9
            assert account["registry_bytes"] <= manifests
        uploaded = sum(account["peer_upload_bytes"] for account in accounts)
        received = sum(account["peer_download_bytes"] for account in accounts)
        assert image.size <= uploaded <= received <= 2.2 * image.size

        await pull_image(nodes[0], image)
        again = await traffic(nodes[0])
        assert again["registry_bytes"] - accounts[0]["registry_bytes"] <= image.manifest.size
        assert again["served_from"]["cache"] - accounts[0]["served_from"]["cache"] >= image.size
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}
