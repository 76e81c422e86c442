"""The virtual IP of a cluster of real nodes."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support import write
from tests.support.fleet import fleet, until_converged
from tests.support.netns import Host, network
from tests.support.node import DEFAULT_PORT, UNMEASURED, cluster_key, eagle_node, problems
from tests.support.site import site
from tests.support.waiting import until, until_value

VIP = "10.77.0.100"
FLAGS = ("--vip", f"{VIP}/16", "--seeder-port", "55008")
PINS = ("--seeder", f"{VIP}:55008", "--tracker", f"http://{VIP}")
DIFFERENT = "nodes have different --vip"
SECOND_LINK = ("link add eth1 type veth peer name port", "link set eth1 up", "link set port up")
SECOND_VIP = "10.88.0.100/24"
SECOND_FLAGS = (f"--vip={SECOND_VIP}@eth1", DEFAULT_PORT, UNMEASURED)


async def has(host: Host, address: str) -> bool:
    return address in await host.ip("address")


async def test_the_virtual_ip_moves_when_its_holder_dies(tmp_path: Path) -> None:
    """A node that knows only the virtual IP pulls through its holder, before and after."""
    async with fleet(tmp_path, 3, *FLAGS, blobs=3, more=("client",)) as nodes:

        async def holders() -> list[str]:
            return [each.name for each in nodes.net.hosts if VIP in await each.ip("address")]

        async def pull(name: str, *flags: str, problem: str = "") -> None:
            flags = (*nodes.registry.flags, *flags)
            async with eagle_node(tmp_path / name, *flags, on=nodes.net["client"]) as client:
                await client.until_status(lambda status: problem in str(status["problems"]))
                await nodes.pull([client], nodes.blobs.pop())

        await nodes.until_voters(3)
        (first,) = await until_value(holders, lambda found: len(found) == 1, timeout=60)
        await pull("before", *PINS)
        await nodes.nodes.pop(first).kill()
        await until_value(holders, lambda found: len(found) == 1 and first not in found, timeout=60)
        await pull("after", *PINS)
        await pull("joined", "--join", VIP, "--vip", "10.77.0.101/16", problem=DIFFERENT)
        for node in nodes.nodes.values():
            await node.terminate()
        assert await holders() == []


async def test_a_holder_that_cannot_add_the_address_says_so(tmp_path: Path) -> None:
    async with network(["a", "other"]) as net:
        await net["other"].ip(f"address add {VIP}/16 dev eth0")
        async with eagle_node(tmp_path, *FLAGS, on=net["a"]) as node:
            await node.until_status(lambda status: f"answers for {VIP}" in str(status["problems"]))
            await net["other"].ip(f"address del {VIP}/16 dev eth0")
            await node.until_status(lambda status: VIP not in str(status["problems"]))
            assert await has(net["a"], VIP)


async def test_a_node_that_has_missed_a_rotation_leaves_the_address_to_its_former_cluster(
    tmp_path: Path,
) -> None:
    """Here the others have no ``--vip``, so the address is free, as during their failover."""
    async with site(tmp_path, "--role=auto", DEFAULT_PORT, UNMEASURED, hosts=[*"abc"]) as here:
        join = f"--join={here.net['a'].address}"
        key = cluster_key(tmp_path / "new.key")
        others = await asyncio.gather(*(here.node(name, join, *key) for name in "ab"))
        saved = {
            "join": [others[0].seeder_address],
            "members": [each.seeder_address for each in others],
        }
        write(tmp_path / "c/data/members.json", json.dumps(saved))
        stale = await here.node("c", join, *FLAGS, *cluster_key(tmp_path / "old.key"))
        await stale.until_status(_has_lease)
        await asyncio.sleep(2)  # the probes before it would take the address need 0.3 s
        assert "took virtual IP" not in stale.log()
        assert "leaves the virtual IP to its former cluster" in str(problems(await stale.status()))
        await others[1].kill()
        await until(lambda: has(here.net["c"], VIP), timeout=60)


def _has_lease(status: dict[str, Any]) -> bool:
    return any(each["name"] == "vip" and each["holder"] for each in status["cluster"]["leases"])


async def test_no_node_names_a_holder_that_cannot_add_the_address(tmp_path: Path) -> None:
    def holder(status: dict[str, Any]) -> object:
        return status["cluster"]["vip"]["holder"]

    flags = (*FLAGS, DEFAULT_PORT, UNMEASURED)
    async with network(["a", "b", "other"]) as net:
        await net["other"].ip(f"address add {VIP}/16 dev eth0")
        async with (
            eagle_node(tmp_path / "a", *flags, on=net["a"]) as first,
            eagle_node(tmp_path / "b", *flags, "--exclude-role=vip", on=net["b"]) as second,
        ):
            await until_converged(first, second)
            status = await first.until_status(lambda now: "answers for" in str(now["problems"]))
            await second.until_status(lambda now: holder(now) is None)
            await net["other"].ip(f"address del {VIP}/16 dev eth0")
            await second.until_status(lambda now: holder(now) == status["node"]["id"])


@pytest.mark.parametrize(
    "device",
    [
        ("link add top type bridge", "link set eth1 master top"),
        ("link add top link eth1 type macvlan",),
    ],
    ids=["bridge", "macvlan"],
)
async def test_a_lone_node_is_the_holder_only_while_it_has_a_carrier(
    tmp_path: Path, device: tuple[str, ...]
) -> None:
    """It has the lease all the time. The carrier is that of the link below its interface."""
    flags = (f"--vip={SECOND_VIP}@top", DEFAULT_PORT, UNMEASURED)
    async with network(["a"]) as net:
        host = net["a"]
        await host.ip("link add eth1 up type veth peer name port", *device, "link set top up")
        await until_value(lambda: host.ip("link show top"), lambda link: "NO-CARRIER" in link)
        async with eagle_node(tmp_path, *flags, on=host) as node:
            status = await node.until_status(_has_lease)
            assert status["cluster"]["vip"]["holder"] is None
            assert not await has(host, SECOND_VIP)
            await host.ip("link set port up")
            await node.until_status(lambda now: now["cluster"]["vip"]["holder"])
            await until(lambda: has(host, SECOND_VIP))
            await host.ip("link set port down")
            await node.until_status(lambda now: "top is down" in str(now["problems"]))
            assert (await node.status())["cluster"]["vip"]["holder"] is None


async def test_the_end_of_the_lease_is_no_failure_to_add_the_address(tmp_path: Path) -> None:
    async with fleet(tmp_path, 3, *FLAGS) as nodes:
        await nodes.until_voters(3)
        holder = await nodes.named(lambda now: now["cluster"]["vip"]["holder"] == now["node"]["id"])
        await holder.until_logged("took virtual IP")
        for other in nodes.nodes.values():
            if other is not holder:
                await other.kill()
        await holder.until_logged("released virtual IP")
        assert "cannot add the virtual IP: the lease" not in holder.log()


async def test_the_address_returns_to_an_interface_that_was_made_again(tmp_path: Path) -> None:
    """A restart of the host's network does that to VLANs, bonds and bridges."""
    async with network(["a"]) as net:
        host = net["a"]
        await host.ip(*SECOND_LINK)
        async with eagle_node(tmp_path, *SECOND_FLAGS, on=host):
            await until(lambda: has(host, SECOND_VIP))
            await host.ip("link del eth1", *SECOND_LINK)
            await until(lambda: has(host, SECOND_VIP))


async def test_the_address_leaves_a_live_node_whose_link_for_it_is_down(tmp_path: Path) -> None:
    async with network(["a", "b"]) as net:
        a, b = net.hosts
        for host in net.hosts:
            await host.ip(*SECOND_LINK)
        async with eagle_node(tmp_path / "a", *SECOND_FLAGS, on=a) as first:
            await until(lambda: has(a, SECOND_VIP))
            async with eagle_node(tmp_path / "b", *SECOND_FLAGS, on=b) as second:
                await until_converged(first, second)
                assert await has(a, SECOND_VIP)
                await a.ip("link set port down")
                await until(lambda: has(b, SECOND_VIP), timeout=60)
                await until_value(lambda: a.ip("address"), lambda found: SECOND_VIP not in found)
                assert "eth1 is down" in str((await first.status())["problems"])


@pytest.mark.parametrize("vip", [f"{VIP}/16", "fd77::100/64"])
async def test_nodes_that_each_took_the_address_meet_there(tmp_path: Path, vip: str) -> None:
    """They know no other address. Nodes that start at the same moment fare alike."""
    address = vip.partition("/")[0]
    async with network({"near": ["a"], "far": ["b"]}) as net, AsyncExitStack() as stack:
        await net.add_ipv6()
        await net.cut("zone:far")
        flags = (f"--vip={vip}", f"--join={address}", DEFAULT_PORT, UNMEASURED)
        starts = [eagle_node(tmp_path / each.name, *flags, on=each) for each in net.hosts]
        nodes = await asyncio.gather(*map(stack.enter_async_context, starts))

        async def holders() -> int:
            return sum([await has(each, vip) for each in net.hosts])

        await until_value(holders, lambda count: count == 2)
        await net.heal("zone:far")
        await until_converged(*nodes)
        await until_value(holders, lambda count: count == 1)
