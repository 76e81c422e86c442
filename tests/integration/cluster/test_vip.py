"""The virtual IP of a cluster of real nodes."""

from __future__ import annotations

from pathlib import Path

from tests.integration.vip.rig import addresses
from tests.support.fleet import Fleet, fleet
from tests.support.node import Node, eagle_node
from tests.support.waiting import until

VIP = "10.77.0.100"
FLAGS = ("--vip", f"{VIP}/16", "--seeder-port", "55008", "--tracker-port", "6969")


async def vip_holders(nodes: Fleet) -> list[str]:
    """Hosts that have the address."""
    return [host.name for host in nodes.net.hosts if f"{VIP}/16" in await addresses(host)]


async def wait_for_vip_holder(nodes: Fleet, *, but: str = "") -> str:
    """Wait until exactly one host has the address; which one."""
    found: list[str] = []

    async def has_holder() -> bool:
        nonlocal found
        found = await vip_holders(nodes)
        return len(found) == 1 and found != [but]

    await until(has_holder, what=f"{VIP} to be somewhere else than on {but!r}", timeout=60)
    return found[0]


async def client_of_the_address(nodes: Fleet, directory: Path, *flags: str) -> None:
    """A node that knows only the virtual IP pulls through its holder."""
    host = nodes.net["client"]
    origin = nodes.registry.flags
    async with eagle_node(directory, *origin, *flags, on=host) as client:
        await nodes.pull([client], nodes.blobs.pop())


async def test_the_virtual_ip_moves_when_its_holder_dies(tmp_path: Path) -> None:
    """Another host soon has the address, and pulls through the address keep working."""
    pins = ("--seeder", f"{VIP}:55008", "--tracker", f"http://{VIP}:6969")
    async with fleet(tmp_path, 3, *FLAGS, blobs=3, more=("client",)) as nodes:
        first = await wait_for_vip_holder(nodes)
        await client_of_the_address(nodes, tmp_path / "before", *pins)
        holder: Node = nodes.nodes.pop(first)
        await holder.kill()
        second = await wait_for_vip_holder(nodes, but=first)
        assert second != first
        await client_of_the_address(nodes, tmp_path / "after", *pins)
        await client_of_the_address(nodes, tmp_path / "joined", "--join", VIP)
        for node in nodes.nodes.values():
            await node.terminate()
        assert await vip_holders(nodes) == []
