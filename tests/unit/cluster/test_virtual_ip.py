"""The virtual IP without privileges. The address itself is in ``tests/integration/vip``."""

from __future__ import annotations

import asyncio
from ipaddress import ip_interface

import pytest

from eagle_node.cluster.etcd import EtcdLeases
from eagle_node.cluster.lease_store import HeldLease, LeaseStatus
from eagle_node.cluster.virtual_ip import Interface, VirtualIp, choose_interface
from eagle_node.common.errors import StartError
from eagle_node.common.values import NodeId
from eagle_node.config.values import EtcdOption, VipAddress

HOST = (
    Interface(1, "eth0", (ip_interface("10.0.0.1/24"), ip_interface("2001:db8::1/64"))),
    Interface(2, "eth1", (ip_interface("10.1.0.1/24"), ip_interface("10.2.0.1/24"))),
    Interface(3, "eth2", (ip_interface("10.2.0.2/24"),)),
)


def vip(text: str, interface: str | None = None) -> VipAddress:
    parsed = ip_interface(text)
    return VipAddress(ip=parsed.ip, length=parsed.network.prefixlen, interface=interface)


@pytest.mark.parametrize(
    ("address", "chosen"),
    [
        (vip("10.0.0.9/24"), "eth0"),
        (vip("10.1.0.9/32"), "eth1"),
        (vip("2001:db8::9/64"), "eth0"),
        (vip("192.0.2.9/24", "eth1"), "eth1"),
    ],
)
def test_the_named_interface_or_the_one_in_its_network(address: VipAddress, chosen: str) -> None:
    assert choose_interface(address, HOST).name == chosen


@pytest.mark.parametrize(
    ("address", "reported"),
    [
        (vip("192.0.2.9/24"), "name one of eth0, eth1, eth2 with 192.0.2.9/24@INTERFACE"),
        (vip("10.0.0.9/24", "eth7"), "no Ethernet interface eth7; it has eth0, eth1, eth2"),
        (vip("10.2.0.9/24"), "eth1, eth2 are all in its network; choose one"),
    ],
)
def test_an_unsuitable_interface_is_reported(address: VipAddress, reported: str) -> None:
    with pytest.raises(StartError, match=reported):
        choose_interface(address, HOST)


async def test_an_expired_lease_that_is_still_listed_causes_no_busy_loop() -> None:
    """The store publishes no new state while its request to etcd hangs."""
    calls: list[None] = []

    class HangingStore(EtcdLeases):
        def held(self) -> dict[str, HeldLease]:
            calls.append(None)
            return {}

    store = HangingStore(NodeId("1"), tuple, cluster="test", option=EtcdOption(urls=()))
    store.state = LeaseStatus(held={"vip": 1})
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(VirtualIp(vip("10.0.0.9/24")).follow(store), 0.1)
    assert len(calls) == 1
