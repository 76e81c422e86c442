"""A node in the middle of a chain that ends or freezes, on shaped links."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from tests.support.images import random_image
from tests.support.node import Node
from tests.support.pulls import pull_blob, traffic
from tests.support.site import site
from tests.support.waiting import until

MIB = 1 << 20
SIZE = 12 * MIB
RATE = 20_000_000
"""Bits/s of each host's link: the blob takes about 5 s."""


@pytest.mark.parametrize("transport", ["http", "bittorrent"])
async def test_a_child_replaces_its_parent(tmp_path: Path, transport: str) -> None:
    """The child of a frozen node has the blob seconds later, without asking the registry."""
    image = random_image(tmp_path / "image", [SIZE])
    digest = image.layers[0].digest
    async with site(
        tmp_path, f"--transport={transport}", image=image, hosts=("a", "b", "c")
    ) as here:
        for host in here.net.hosts:
            await here.net.shape(host.name, RATE)
        _, *nodes = await here.nodes("a", "b", "c")
        pulls = [asyncio.create_task(pull_blob(node, digest)) for node in nodes]
        parent, child = await _in_the_middle(nodes)
        parent.process.signal(signal.SIGSTOP)
        async with asyncio.timeout(60):
            await pulls[nodes.index(child)]
        pulls[nodes.index(parent)].cancel()
        await asyncio.gather(*pulls, return_exceptions=True)
        assert (await traffic(child))["registry_bytes"] == 0
        assert await here.registry.blob_requests() == {digest: 1}
        parent.process.signal(signal.SIGKILL)


async def _in_the_middle(nodes: list[Node]) -> tuple[Node, Node]:
    """Parent and child, once they have a third of the blob."""
    fed: list[Node] = []

    async def has_parent() -> bool:
        accounts = [await traffic(node) for node in nodes]
        fed[:] = [
            node
            for node, account in zip(nodes, accounts, strict=True)
            if account["peer_upload_bytes"] >= SIZE // 3
        ]
        return bool(fed)

    await until(has_parent, what="one node to feed the other", timeout=30, interval=0.1)
    return fed[0], next(node for node in nodes if node is not fed[0])
