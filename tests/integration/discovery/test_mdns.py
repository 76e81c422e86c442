"""Nodes on one link find each other by multicast DNS."""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import AsyncExitStack
from pathlib import Path

from zeroconf._dns import DNSPointer
from zeroconf._protocol.outgoing import DNSOutgoing

from eagle_node.cluster.discovery import MDNS_SERVICE, Mdns, MdnsIdentity
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from tests.support.netns import Host, network
from tests.support.process import Process, running
from tests.support.waiting import until


async def seeker(stack: AsyncExitStack, host: Host, cluster: str, directory: Path) -> Process:
    """A node on ``host`` that looks for ``cluster``."""
    node_id = host.name * 32
    argv = [sys.executable, "-m", "tests.integration.discovery.seeker"]
    return await stack.enter_async_context(
        running(
            [*argv, node_id, cluster, host.address],
            log=directory / f"{host.name}.log",
            namespace=host.namespace,
        )
    )


async def until_known(process: Process, *hosts: Host) -> None:
    """Wait until the node knows exactly ``hosts``."""
    known = "knows: " + " ".join(sorted(f"{host.address}:7946" for host in hosts))

    async def is_known() -> bool:
        return process.log().splitlines()[-1:] == [known]

    await until(is_known, what=f"{process.log_path.name}: {known}")


async def test_nodes_of_a_cluster_find_each_other(tmp_path: Path) -> None:
    """Three nodes find each other, ignore another cluster, and forget a node that leaves."""
    async with network(["a", "b", "c", "d"]) as net, AsyncExitStack() as stack:
        a, b, c, d = net.hosts
        ours = [await seeker(stack, host, "ours", tmp_path) for host in (a, b, c)]
        theirs = await seeker(stack, d, "theirs", tmp_path)
        await until_known(ours[0], b, c)
        await until_known(ours[1], a, c)
        await until_known(ours[2], a, b)
        await until_known(theirs)
        assert await ours[2].terminate() == 0
        await until_known(ours[0], b)
        await until_known(ours[1], a)


async def test_concurrent_mdns_queries_are_limited() -> None:
    """One packet announces more nodes than the limit."""
    identity = MdnsIdentity(
        node_id=NodeId("1" * 32), cluster="ours", address=Address("127.0.0.1", 7946), version="1"
    )
    packet = DNSOutgoing(0x8400)
    for number in range(300):
        pointer = DNSPointer(MDNS_SERVICE, 12, 1, 4500, f"n{number}.{MDNS_SERVICE}")
        packet.add_answer_at_time(pointer, 0)

    def asked() -> int:
        return sum(each.get_name().startswith("mDNS details") for each in asyncio.all_tasks())

    async with Mdns(identity, lambda _: None):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as network:
            own = socket.inet_aton(identity.address.host)
            network.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, own)
            for data in packet.packets():
                network.sendto(data, ("224.0.0.251", 5353))

        async def is_heard() -> bool:
            return asked() > 0

        await until(is_heard, what="the names to be heard")
        assert asked() <= 64
