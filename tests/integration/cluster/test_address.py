"""Hosts whose address comes late, changes, or is another one than the default route's."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.images import push, random_image
from tests.support.netns import Host, network
from tests.support.node import Node, eagle_node
from tests.support.process import run
from tests.support.pulls import REPOSITORY, pull_blob
from tests.support.registry import Registry, docker_registry
from tests.support.waiting import until


async def ip(host: Host, *words: str) -> None:
    """Run ``ip`` on a host."""
    await run(["ip", "-n", host.namespace, *words])


@asynccontextmanager
async def node(directory: Path, host: Host, registry: Registry, join: str) -> AsyncIterator[Node]:
    """A node that finds out its address by itself."""
    async with eagle_node(
        directory,
        *("--role", "auto", "--join", join, *registry.flags),
        on=host,
        advertise=False,
    ) as started:
        yield started


async def are_at(nodes: dict[str, Node]) -> None:
    """Wait until each node has its roles and knows all addresses, which are the keys."""

    async def do_agree() -> bool:
        for address, each in nodes.items():
            status = await each.status()
            members = status["cluster"]["members"]
            seen = {member["address"] for member in members if member["state"] == "alive"}
            if seen != nodes.keys() or status["node"]["address"] != address:
                return False
            if status["problems"] or "seeder" not in status["node"]["roles"]:
                return False
        return True

    await until(do_agree, what=f"nodes at {', '.join(nodes)}", timeout=60)


async def test_nodes_follow_the_addresses_of_their_hosts(tmp_path: Path) -> None:
    """Nodes rejoin at their new addresses and exchange blobs there, without a restart."""
    image = random_image(tmp_path / "image", [1 << 20] * 2)
    early, late = (layer.digest for layer in image.layers)
    async with network(["a", "b", "origin"]) as net:
        a, b, origin = net.hosts
        moved = "10.77.9.9"
        await ip(a, "link", "add", "outside", "type", "bridge")
        await ip(a, "address", "add", "10.99.0.1/24", "dev", "outside")
        await ip(a, "link", "set", "outside", "up")
        await ip(a, "route", "add", "default", "via", "10.99.0.254")
        await ip(b, "address", "flush", "dev", "eth0")
        async with (
            docker_registry(tmp_path / "registry", on=origin) as registry,
            node(tmp_path / "a", a, registry, join="10.99.0.7") as first,
            node(tmp_path / "b", b, registry, join=a.address) as second,
        ):
            await push(image, registry, REPOSITORY)
            assert (await first.status())["node"]["address"] == "10.99.0.1"
            assert (await second.status())["node"]["address"] == "127.0.0.1"

            await ip(b, "address", "add", f"{b.address}/16", "dev", "eth0")
            await are_at({a.address: first, b.address: second})
            await pull_blob(first, early)
            await pull_blob(second, early)

            await ip(b, "address", "flush", "dev", "eth0")
            await ip(b, "address", "add", f"{moved}/16", "dev", "eth0")
            await are_at({a.address: first, moved: second})
            await pull_blob(second, late)
            await pull_blob(first, late)

            assert await registry.blob_requests() == {early: 1, late: 1}
            assert second.log().count("starts on") == 1
            assert f"has changed from {b.address} to {moved}" in second.log()


async def test_hosts_without_ipv4_share_blobs(tmp_path: Path) -> None:
    """One host has IPv6 alone, and the others are told to look for nodes at IPv6 addresses."""
    image = random_image(tmp_path / "image", [1 << 20])
    (layer,) = (layer.digest for layer in image.layers)
    async with docker_registry(tmp_path / "registry") as loopback:
        await push(image, loopback, REPOSITORY)
    async with network(["a", "b", "origin"]) as net:
        await net.add_ipv6()
        a, b, origin = net.hosts
        await ip(b, "-4", "address", "flush", "dev", "eth0")
        async with (
            docker_registry(
                tmp_path / "registry", host=origin.ipv6, namespace=origin.namespace
            ) as registry,
            node(tmp_path / "a", a, registry, join=b.ipv6) as first,
            node(tmp_path / "b", b, registry, join=a.ipv6) as second,
        ):
            await are_at({a.ipv6: first, b.ipv6: second})
            await pull_blob(first, layer)
            await pull_blob(second, layer)
            assert await registry.blob_requests() == {layer: 1}
