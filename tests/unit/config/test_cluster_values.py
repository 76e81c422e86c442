"""The syntax of join targets, DNS servers and virtual IPs."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

import pytest

from eagle_node.common.net import Address
from eagle_node.config.load import from_environment, from_flags, parse_toml
from eagle_node.config.values import (
    DNS_SERVER,
    JOIN,
    VIP,
    DnsTarget,
    HostTarget,
    MdnsTarget,
    ValueType,
    VipAddress,
)

TARGETS = (HostTarget(address=Address("10.0.0.1", 7)), MdnsTarget())


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (JOIN, "10.0.0.1", HostTarget(address=Address("10.0.0.1", 7946))),
        (JOIN, "node-1.example:7", HostTarget(address=Address("node-1.example", 7))),
        (JOIN, "[2001:db8::7]:7", HostTarget(address=Address("2001:db8::7", 7))),
        (JOIN, "2001:db8::7", HostTarget(address=Address("2001:db8::7", 7946))),
        (JOIN, "dns:7", HostTarget(address=Address("dns", 7))),
        (JOIN, "dns:nodes.example", DnsTarget(name="nodes.example", port=7946)),
        (JOIN, "DNS:nodes.example.:7", DnsTarget(name="nodes.example.", port=7)),
        (JOIN, "mDNS", MdnsTarget()),
        (DNS_SERVER, "10.0.0.53", Address("10.0.0.53", 53)),
        (DNS_SERVER, "[2001:db8::53]:5353", Address("2001:db8::53", 5353)),
        (VIP, "10.0.0.9/24", VipAddress(ip=IPv4Address("10.0.0.9"), length=24)),
        (VIP, "10.0.0.9/32", VipAddress(ip=IPv4Address("10.0.0.9"), length=32)),
        (
            VIP,
            "2001:DB8::9/64@bond0.7",
            VipAddress(ip=IPv6Address("2001:db8::9"), length=64, interface="bond0.7"),
        ),
    ],
)
def test_valid_values_are_parsed(kind: ValueType, text: str, value: object) -> None:
    assert kind.parse(text) == value


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (JOIN, "", "dns:NAME[:PORT] or mdns"),
        (JOIN, "10.0.0.1:0", "invalid port 0"),
        (JOIN, "10.0.0.1:99999", "is not a join target"),
        (JOIN, "0.0.0.0", "is not a unicast address"),
        (JOIN, "http://10.0.0.1", "is not a join target"),
        (JOIN, "dns:", "is not a join target"),
        (JOIN, "dns:10.0.0.1", "is not a DNS name; write dns:NAME"),
        (JOIN, "dns:a..b", "is not a DNS name"),
        (JOIN, "dns:a b", "is not a join target"),
        (DNS_SERVER, "ns1.example", "is not a DNS server; write IP[:PORT]"),
        (DNS_SERVER, "10.0.0.53:0", "is not a DNS server"),
        (VIP, "10.0.0.9", "has no prefix length; write ADDR/LEN[@IFACE]"),
        (VIP, "10.0.0.9/33", "is not a virtual IP"),
        (VIP, "10.0.0.9/255.0.0.0", "has no prefix length"),
        (VIP, "node/24", "is not a virtual IP"),
        (VIP, "10.0.0.9/0", "prefix length 0"),
        (VIP, "10.0.0.0/24", "is the network itself"),
        (VIP, "10.0.0.255/24", "is the network's broadcast"),
        (VIP, "127.0.0.9/8", "cannot move between hosts"),
        (VIP, "fe80::9/64@eth0", "cannot move between hosts"),
        (VIP, "224.0.0.9/24", "cannot move between hosts"),
        (VIP, "10.0.0.9/24@", "names no interface after the @"),
        (VIP, "10.0.0.9/24@a-device-with-a-name", "names no interface after the @"),
    ],
)
def test_invalid_values_are_refused_with_the_accepted_forms(
    kind: ValueType, text: str, expected: str
) -> None:
    with pytest.raises(ValueError) as caught:
        kind.parse(text)
    assert expected in str(caught.value)
    assert repr(text) in str(caught.value)


def test_all_sources_take_several_targets() -> None:
    flags = from_flags({"join": ["10.0.0.1:7", "mdns"]})
    environment = from_environment({"EAGLE_NODE_JOIN": "10.0.0.1:7 mdns"})
    file = parse_toml('join = ["10.0.0.1:7", "mdns"]', Path("node.toml"))
    assert flags["join"].value == environment["join"].value == file["join"].value == TARGETS
