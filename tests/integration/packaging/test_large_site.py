"""The example of a large site, started with its own files, and what it does without its stores."""

from __future__ import annotations

import asyncio
import base64
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from eagle_node.common.values import Digest
from eagle_node.tracker.postgres import PostgresEngine
from eagle_node.tracker.storage import HolderStorage
from tests.integration.packaging.test_fleets import EXAMPLES, installed
from tests.support.etcd import etcd
from tests.support.faults import Fault, link
from tests.support.images import files_image, push
from tests.support.node import Node, eagle_node
from tests.support.postgres import postgres
from tests.support.pulls import REPOSITORY, pull_blob, traffic
from tests.support.registry import docker_registry, free_port
from tests.support.waiting import until

LAYERS = (1 << 20,)


@pytest.mark.parametrize("outage_s", [0, pytest.param(60, marks=pytest.mark.slow)])
async def test_a_large_site_pulls_with_and_without_its_stores(
    tmp_path: Path, outage_s: int
) -> None:
    """The servers share PostgreSQL and etcd. While both are gone, a host pulls all the same; then
    the table is right again."""
    key = tmp_path / "cluster.key"
    key.write_text(base64.b64encode(bytes(range(32))).decode() + "\n")
    key.chmod(0o600)
    first, second = (files_image(tmp_path / f"image-{seed}", LAYERS, seed=seed) for seed in "ab")
    async with AsyncExitStack() as stack:
        registry = await stack.enter_async_context(docker_registry(tmp_path / "registry"))
        [leases] = await stack.enter_async_context(etcd(tmp_path / "etcd"))
        database = await stack.enter_async_context(postgres())
        ways = [await stack.enter_async_context(link(p)) for p in (leases.port, database.port)]
        stores = {
            "etcd://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379": f"etcd://127.0.0.1:{ways[0].port}",
            "eagle@10.0.0.4/eagle": f"postgres:secret@127.0.0.1:{ways[1].port}/postgres",
        }
        every = {"/etc/eagle-node/cluster.key": str(key)}

        async def start(name: str, file: str, *flags: str) -> Node:
            places = {**every, **(stores if file == "server.toml" else {})}
            config = installed(EXAMPLES / "large-site" / file, tmp_path / name, places)
            flags += ("--announce-interval", "2")
            node = eagle_node(tmp_path / name, "--config", config, *registry.flags, *flags)
            return await stack.enter_async_context(node)

        for image in (first, second):
            await push(image, registry, REPOSITORY)
        ports = [str(free_port()) for _ in range(3)]
        joined = [flag for port in ports for flag in ("--join", f"127.0.0.1:{port}")]
        servers = await asyncio.gather(
            *(start(port, "server.toml", "--gossip-port", port, *joined) for port in ports)
        )
        places = [("--seeder", each.metainfo, "--tracker", each.tracker_url) for each in servers]
        flags = [flag for each in places for flag in each]
        host = await start("host", "host.toml", *flags)
        await pull_blob(host, first.layers[0].digest)
        for way in ways:
            await way.set(Fault.DOWN)
        await asyncio.sleep(outage_s)
        await pull_blob(host, second.layers[0].digest)
        assert (await traffic(host))["registry_bytes"] == 0
        for way in ways:
            await way.set(Fault.NONE)
        table = await stack.enter_async_context(HolderStorage(PostgresEngine(database.url())))
        node_id = (await host.status())["node"]["id"]

        async def is_known() -> bool:
            nodes = await table.load_nodes()
            rows = await table.holders(Digest(second.layers[0].digest), nodes[0])
            return node_id in {row.node_id for row in rows}

        await until(is_known, what="the table to be right", timeout=30)
