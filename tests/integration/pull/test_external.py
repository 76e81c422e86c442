"""Blobs that another node has in containerd's content store only come from there, over HTTP."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from eagle_node.runtimes.containerd_store import STORE
from eagle_node.security.cluster_key import create_key_file
from tests.support import http
from tests.support.images import files_image, push
from tests.support.netns import network
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME, scripted_origin
from tests.support.pulls import REPOSITORY, pull_blob, traffic
from tests.support.registry import docker_registry
from tests.support.waiting import until

MIB = 1 << 20
SIZE = 12 * MIB
RATE = 20_000_000
"""Bits/s of each host's link: the blob takes about 5 s."""
READER = ("--log-level", "debug", "--source-timeout", "15", "--transport", "bittorrent")
"""Debug logs, and a timeout long enough that a busy machine causes no fallback. Even this
transport uses HTTP for containerd's files."""
OVER_HTTP = "requested over HTTP from node"


def _store(root: Path, digest: str, data: bytes) -> tuple[str, ...]:
    """Flags of a node beside a containerd that has a blob."""
    directory = root / STORE / "blobs" / "sha256"
    directory.mkdir(parents=True)
    (directory / digest.removeprefix("sha256:")).write_bytes(data)
    return "--containerd-store", str(root)


async def _until_offered(node: Node) -> None:
    async def is_offered() -> bool:
        return int((await node.status())["containerd"]["blobs"]) == 1

    await until(is_offered, what="the blob to be verified")


@pytest.mark.parametrize("has_key", [False, True], ids=["open", "cluster key"])
async def test_segments_come_out_of_containerds_files(tmp_path: Path, has_key: bool) -> None:
    """Each end counts the bytes once."""
    flags: tuple[str, ...] = ()
    if has_key:
        create_key_file(tmp_path / "key")
        flags = "--cluster-key-file", str(tmp_path / "key")
    async with scripted_origin() as origin:
        digest = origin.add_random(SIZE)
        store = _store(tmp_path / "root", digest, origin.content(digest))
        async with (
            eagle_node(tmp_path / "a", *origin.flags, *flags, *store) as holder,
            eagle_node(tmp_path / "b", *origin.flags, *flags, *holder.pins, *READER) as reader,
        ):
            await _until_offered(holder)
            await pull_blob(reader, digest)
            account, sent = await traffic(reader), await traffic(holder)
            assert account["registry_bytes"] == 0
            assert SIZE <= account["peer_download_bytes"] < 1.5 * SIZE
            assert SIZE <= sent["peer_upload_bytes"] < 1.5 * SIZE
            assert OVER_HTTP in reader.log()


@pytest.mark.parametrize("is_frozen", [False, True], ids=["killed", "frozen"])
async def test_the_seeder_replaces_a_peer_that_dies_midway(tmp_path: Path, is_frozen: bool) -> None:
    image = files_image(tmp_path / "image", [SIZE])
    layer = image.layers[0]
    async with AsyncExitStack() as stack:
        net = await stack.enter_async_context(network(["registry", "a", "b", "c"], rate=RATE))
        place = net["registry"]
        registry = await stack.enter_async_context(
            docker_registry(tmp_path / "registry", host=place.address, namespace=place.namespace)
        )
        await push(image, registry, REPOSITORY)

        async def start(name: str, *flags: str) -> Node:
            host = net[name]
            return await stack.enter_async_context(
                eagle_node(
                    tmp_path / name,
                    *("--registry", f"{NAME}={registry.url}", *flags),
                    host=host.address,
                    namespace=host.namespace,
                )
            )

        seeder = await start("a")
        store = _store(tmp_path / "root", layer.digest, image.content(layer).read_bytes())
        holder = await start("b", *seeder.pins, *store)
        reader = await start("c", *seeder.pins, *READER)
        await _until_offered(holder)
        await pull_blob(seeder, layer.digest)
        holders = f"{seeder.tracker_url}/v1/holders/{layer.digest}"

        async def are_known() -> bool:
            found = await http.get_json(holders, namespace=seeder.namespace)
            return [each["segments"] for each in found] == [None, None]

        await until(are_known, what="the tracker to know who has the blob")
        pull = asyncio.create_task(pull_blob(reader, layer.digest))

        async def is_asked() -> bool:
            return f"{OVER_HTTP} {holder.host}" in reader.log()

        await until(is_asked, what="the reader to ask the holder", interval=0.1)
        holder.process.signal(signal.SIGSTOP if is_frozen else signal.SIGKILL)
        async with asyncio.timeout(60):
            await pull
        assert (await traffic(reader))["registry_bytes"] == 0
        holder.process.signal(signal.SIGKILL)
