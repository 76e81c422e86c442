"""Names are followed as a real DNS server changes its records."""

from __future__ import annotations

import logging
from contextlib import aclosing
from pathlib import Path

import pytest

from eagle_node.cluster.discovery import Discovery, Dns, LocalNode
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.config.values import DnsTarget, JoinTarget
from tests.support.dns import dns_server
from tests.support.http import entered
from tests.support.netns import network
from tests.support.waiting import until

SERVER = ("127.0.0.53", 53)
NODES = DnsTarget(name="nodes.test", port=14301)
HOSTS = ["host-record=a.test,10.0.0.1,2001:db8::1", "host-record=b.test,10.0.0.2"]
SERVICES = {"10.0.0.1:7001", "[2001:db8::1]:7001", "10.0.0.2:7002"}


def discovery(target: JoinTarget) -> Discovery:
    """Of a node at 10.0.0.9."""
    own = LocalNode(NodeId("1"), "default", Address("10.0.0.9", 14301), "10.0.0.9")
    return Discovery([target], own, Address(*SERVER), min_interval_s=0.2)


def srv(owner: str) -> list[str]:
    return [*HOSTS, f"srv-host={owner},a.test,7001", f"srv-host={owner},b.test,7002"]


@pytest.mark.parametrize(
    ("target", "records", "found"),
    [
        (NODES, srv("_eagle-node._udp.nodes.test"), SERVICES),
        (NODES, srv("nodes.test"), SERVICES),
        (NODES, ["host-record=nodes.test,10.0.0.9,2001:db8::1"], {"[2001:db8::1]:14301"}),
        (Address("a.test", 7), HOSTS, {"10.0.0.1:7", "[2001:db8::1]:7"}),
        (Address("192.0.2.7", 7), [], {"192.0.2.7:7"}),
    ],
    ids=["SRV of the service", "SRV of the name", "without own address", "host", "IP literal"],
)
@pytest.mark.parametrize("forwarding", [[], ["server=/test/#"]], ids=["NXDOMAIN", "REFUSED"])
async def test_a_join_target_has_addresses_of_both_families(
    target: JoinTarget, records: list[str], found: set[str], forwarding: list[str], tmp_path: Path
) -> None:
    """A server that is to forward, and has no upstream, refuses what it does not know."""
    async with dns_server(tmp_path, *SERVER, records + forwarding), discovery(target) as running:
        await running.looked_up.wait()
        assert set(map(str, running.addresses())) == found


async def test_changes_and_outages_are_followed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The last addresses stay while the server is down. Outage and recovery are logged once."""
    caplog.set_level(logging.INFO, "eagle_node.cluster")
    async with discovery(NODES) as running:
        changes = running.changes()
        async with dns_server(tmp_path, *SERVER, ["host-record=nodes.test,10.0.0.1"]):
            assert await anext(changes) == {Address("10.0.0.1", 14301)}
            caplog.clear()
        await until(lambda: "trying again" in caplog.text)
        assert running.addresses() == {Address("10.0.0.1", 14301)}
        async with dns_server(tmp_path, *SERVER, ["host-record=nodes.test,10.0.0.2"]):
            assert await anext(changes) == {Address("10.0.0.2", 14301)}
    reported = [r.levelname for r in caplog.records if r.name == "eagle_node.cluster.discovery"]
    assert reported == ["WARNING", "INFO"]


async def test_a_link_local_server_is_asked_on_its_interface(tmp_path: Path) -> None:
    async with network(["host", "router"]) as net:
        host, router = net.hosts
        await host.ip("address add fe80::2/64 dev eth0 nodad")
        await router.ip("address add fe80::1/64 dev eth0 nodad")
        async with dns_server(tmp_path, "fe80::1", 53, HOSTS, namespace=router.namespace):
            with entered(host.namespace):
                dns = Dns(Address("fe80::1%eth0", 53))
                async with aclosing(dns):
                    assert list(await dns.find(Address("b.test", 7))) == [Address("10.0.0.2", 7)]
