"""A host has more slow clients than the node has threads for it, as a data loader has workers."""

from __future__ import annotations

import asyncio
import hashlib
import os
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from eagle_node.common.values import digest_hex
from tests.bench.usage import peak_rss_mib
from tests.integration.models.builders import MODEL, WEIGHTS, mirrors
from tests.support import KIB, MIB, http
from tests.support.layers import random_bytes
from tests.support.node import Node, cluster_key
from tests.support.origin import Behaviour
from tests.support.pulls import blob_url, pull_blob
from tests.support.site import scripted_site

CLIENTS = 128
SIZE = 12 * MIB
"""More than the buffers of a connection hold."""


async def sha256_of(response: aiohttp.ClientResponse) -> str:
    found = hashlib.sha256()
    async for chunk in response.content.iter_any():
        found.update(chunk)
    return found.hexdigest()


async def read_late(node: Node, url: str, **headers: str) -> set[str]:
    """The hashes of the bodies. No client reads before all of them have a response."""
    async with AsyncExitStack() as stack:
        sessions = [await stack.enter_async_context(http.client()) for _ in range(CLIENTS)]
        responses = await asyncio.gather(*(each.get(url, headers=headers) for each in sessions))
        assert len(os.listdir(f"/proc/{node.process.pid}/task")) < CLIENTS
        return {await sha256_of(response) for response in responses}


@pytest.mark.parametrize("is_cached", [False, True])
async def test_all_slow_clients_get_a_layer(tmp_path: Path, is_cached: bool) -> None:
    async with scripted_site(tmp_path, *cluster_key(tmp_path / "key")) as here:
        layer = here.registry.add_random(SIZE)
        _, node = await here.nodes("seeder", "host")
        if is_cached:
            await pull_blob(node, layer)
        assert await read_late(node, blob_url(node, layer)) == {digest_hex(layer)}


async def test_responses_that_wait_for_their_origin_take_turns_and_none_is_ended(
    tmp_path: Path,
) -> None:
    """The registry is slow until every client has a response."""
    async with scripted_site(tmp_path) as here, AsyncExitStack() as stack:
        layer = here.registry.add_random(SIZE)
        has_all = asyncio.Event()
        here.registry.always(layer, Behaviour(rate=256 * KIB, until=has_all))
        node = await here.node("node")
        sessions = [await stack.enter_async_context(http.client()) for _ in range(CLIENTS)]
        responses = await asyncio.gather(*(each.get(blob_url(node, layer)) for each in sessions))
        assert here.registry.sent(layer) < SIZE
        has_all.set()
        assert {await sha256_of(response) for response in responses} == {digest_hex(layer)}


async def test_unread_ranges_do_not_pile_up_in_memory(tmp_path: Path) -> None:
    """Each range is so small that a thread sends it in one write."""
    ranges = ",".join(f"{start}-{start + 100 * KIB}" for start in range(0, SIZE, 128 * KIB))
    async with scripted_site(tmp_path) as here:
        layer = here.registry.add_random(SIZE)
        node = await here.node("node")
        await pull_blob(node, layer)
        before = peak_rss_mib(node.process.pid)
        await read_late(node, blob_url(node, layer), Range=f"bytes={ranges}")
        assert peak_rss_mib(node.process.pid) - before < CLIENTS, "a MiB for each client"


async def test_all_slow_clients_get_a_file_of_a_hub(tmp_path: Path) -> None:
    content = random_bytes(SIZE, "shard")
    async with mirrors(tmp_path, 2, *cluster_key(tmp_path / "key")) as here:
        here.hub.commit(MODEL, {WEIGHTS: content})
        node = here.nodes[1]
        url = f"{node.proxy_url}/hf/{MODEL}/resolve/main/{WEIGHTS}"
        assert await read_late(node, url) == {hashlib.sha256(content).hexdigest()}
