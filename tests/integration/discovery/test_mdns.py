"""Nodes on one link find each other by multicast DNS."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path

from zeroconf._dns import DNSPointer
from zeroconf._protocol.outgoing import DNSOutgoing

from eagle_node.cluster.discovery import MDNS_SERVICE, LocalNode, Mdns
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from tests.support.netns import Host, network
from tests.support.node import eagle_node
from tests.support.process import Process, run, running
from tests.support.waiting import until

MDNS_NODE = (sys.executable, "-m", "tests.integration.discovery.mdns_node")


def node(
    host: Host, directory: Path, cluster: str = "ours"
) -> AbstractAsyncContextManager[Process]:
    argv = [*MDNS_NODE, host.name * 32, cluster, host.address]
    return running(argv, log=directory / host.name, namespace=host.namespace)


async def until_known(process: Process, *hosts: Host) -> None:
    """Wait until the node knows exactly ``hosts``."""
    line = " ".join(["knows:", *(f"{host.address}:14301" for host in hosts)])
    await until(lambda: process.log().endswith(f"{line}\n"), what=line)


async def test_nodes_of_a_cluster_find_each_other(tmp_path: Path) -> None:
    """Three nodes find each other, ignore another cluster, and forget a node that leaves."""
    async with network(["a", "b", "c", "d"]) as net, AsyncExitStack() as stack:
        a, b, c, d = net.hosts
        nodes = {}
        for host in net.hosts:
            process = node(host, tmp_path, "theirs" if host is d else "ours")
            nodes[host] = await stack.enter_async_context(process)
        for host, known in ((a, [b, c]), (b, [a, c]), (c, [a, b]), (d, [])):
            await until_known(nodes[host], *known)
        nodes[c].signal(signal.SIGINT)
        await until_known(nodes[a], b)
        await until_known(nodes[b], a)


async def test_concurrent_mdns_queries_are_limited() -> None:
    """One packet announces more nodes than the limit. None answers, and none is asked again."""
    packet = DNSOutgoing(0x8400)
    for number in range(300):
        pointer = DNSPointer(MDNS_SERVICE, 12, 1, 4500, f"n{number}.{MDNS_SERVICE}")
        packet.add_answer_at_time(pointer, 0)

    def queries() -> int:
        return sum(each.get_name().startswith("mDNS details") for each in asyncio.all_tasks())

    own = LocalNode(NodeId("1" * 32), "ours", Address("127.0.0.1", 14301), "")
    async with Mdns(own, lambda _: None) as mdns:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, bytes([127, 0, 0, 1]))
            for data in packet.packets():
                sender.sendto(data, ("224.0.0.251", 5353))
        assert await until(queries) <= 64
        await until(lambda: not queries())
        await mdns.query_in_turn(0)
        assert not queries()


async def test_a_node_whose_link_comes_up_late_finds_the_others(tmp_path: Path) -> None:
    """A switch may block a port for 30 s. zeroconf's last query of its own comes after 14 s."""
    async with network(["a", "b"]) as net, AsyncExitStack() as stack:
        await net.cut("b")
        nodes = [await stack.enter_async_context(node(host, tmp_path)) for host in net.hosts]
        for each in nodes:
            await until_known(each)
        await asyncio.sleep(15)
        await net.heal("b")
        await until_known(nodes[1], net["a"])


async def test_two_groups_find_each_other_when_the_link_between_them_comes_up(
    tmp_path: Path,
) -> None:
    """After a power cut, the switches of two racks may start before the one between them."""
    async with network({"one": ["a", "b"], "two": ["c", "d"]}) as net, AsyncExitStack() as stack:
        a, b, c, d = net.hosts
        await net.cut("zone:two")
        nodes = {host: await stack.enter_async_context(node(host, tmp_path)) for host in net.hosts}
        for host, other in ((a, b), (b, a), (c, d), (d, c)):
            await until_known(nodes[host], other)
        await asyncio.sleep(15)
        for host in (a, c):  # whose turn is first
            await nodes[host].kill()
        await net.heal("zone:two")
        await until(lambda: d.address in nodes[b].log(), timeout=60)


async def test_a_firewall_that_drops_queries_is_named_without_a_traceback(tmp_path: Path) -> None:
    async with network(["a"]) as net:
        rule = ["-A", "OUTPUT", "-p", "udp", "--dport", "5353", "-j", "DROP"]
        await run(["iptables", "-w", *rule], namespace=net["a"].namespace)
        async with eagle_node(tmp_path, "--role=auto", "--join=mdns", on=net["a"]) as node:
            await until(lambda: "its firewall (UDP port 5353)" in node.process.log())
    assert "Traceback" not in node.process.log()
