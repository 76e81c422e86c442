"""The addresses to which a node connects on behalf of other hosts."""

from __future__ import annotations

import asyncio
import ipaddress
from itertools import pairwise

import pytest

from eagle_node.common.dial import (
    DialPolicy,
    NamedBy,
    RefusedAddress,
    Resolver,
    dial,
    is_peer,
    is_restricted,
    peer_filter,
)
from eagle_node.common.net import Address

RESTRICTED = [
    *("127.0.0.1", "127.8.9.1", "0.0.0.0", "0.1.2.3", "169.254.169.254", "224.0.0.1"),
    *("255.255.255.255", "100.100.100.200", "168.63.129.16"),
    *("::", "::1", "fe80::1", "fe80::1%eth0", "ff02::1", "fd00:ec2::254"),
    *("::ffff:127.0.0.1", "::127.0.0.1", "::ffff:a9fe:a9fe"),
    *("64:ff9b::7f00:1", "64:ff9b:1::a9fe:a9fe", "2002:7f00:1::", "2002:a9fe:a9fe:1::5"),
]
OTHERS = [
    *("10.0.0.5", "172.17.0.2", "192.168.1.1", "100.64.0.1", "1.1.1.1", "255.255.255.254"),
    *("2001:db8::7", "fd00::1", "fec0::1", "::ffff:10.0.0.5", "64:ff9b::a00:5", "2002:a00:5::1"),
]


def test_restricted_addresses_are_known_in_every_form() -> None:
    """Loopback, link-local, unspecified, multicast, broadcast, and IPv6 forms that hold one."""
    assert [each for each in RESTRICTED if not is_restricted(each)] == []
    assert [each for each in OTHERS if is_restricted(each)] == []


def test_the_ip_filter_ranges_match_the_restricted_addresses() -> None:
    ranges = [tuple(map(ipaddress.ip_address, each[:2])) for each in peer_filter("10.0.0.5")]
    for one, other in pairwise(ranges):
        assert one[0].version != other[0].version or int(one[1]) < int(other[0])
    for text in RESTRICTED:
        ip = ipaddress.ip_address(text.partition("%")[0])
        assert any(a.version == ip.version and int(a) <= int(ip) <= int(b) for a, b in ranges), text


def test_loopback_peers_are_allowed_only_for_a_loopback_node() -> None:
    for host in ("127.0.0.1", "::1", "0.0.0.0", "169.254.169.254"):
        assert not is_peer(host, "10.0.0.5")
    assert is_peer("127.0.0.1", "127.0.0.1")
    assert is_peer("10.0.0.6", "10.0.0.5")
    assert not is_peer("no.address", "10.0.0.5")


def test_only_loopback_clients_count_as_this_host() -> None:
    """A closed connection counts as another host."""
    for near in (("127.0.0.1", 1), ("::1", 1, 0, 0), ("::ffff:127.0.0.1", 1, 0, 0)):
        assert NamedBy.peer(near) is NamedBy.THIS_HOST
    for far in (("10.0.0.5", 1), ("fe80::1%eth0", 1, 0, 2), ("", 0), None):
        assert NamedBy.peer(far) is NamedBy.ANOTHER_HOST


def test_other_hosts_cannot_reach_the_nodes_own_ports_through_it() -> None:
    targets = DialPolicy(lambda: (43003,))
    targets.check(("127.0.0.1", 43003), NamedBy.THIS_HOST)
    targets.check(("192.0.2.1", 43003), NamedBy.ANOTHER_HOST)  # not this host's
    with pytest.raises(RefusedAddress, match="is a loopback"):
        targets.check(("127.0.0.1", 5000), NamedBy.ANOTHER_HOST)


async def test_the_resolved_address_is_checked_in_every_notation() -> None:
    served: list[asyncio.StreamWriter] = []

    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        served.append(writer)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        spelled = ["localhost", "127.1", "0x7f000001", "2130706433", "0.0.0.0", "::ffff:7f00:1"]
        for name in spelled:
            with pytest.raises(RefusedAddress):
                await dial(
                    Address(name, port),
                    named_by=NamedBy.ANOTHER_HOST,
                    targets=DialPolicy(),
                    resolver=Resolver(),
                )
        assert served == []
        for name in spelled[:3]:
            made = await dial(
                Address(name, port),
                named_by=NamedBy.THIS_HOST,
                targets=DialPolicy(),
                resolver=Resolver(),
            )
            made.close()
