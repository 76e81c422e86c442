"""DNS lookups, and the addresses to which a node connects on behalf of other hosts."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import threading
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from eagle_node.common.dial import (
    LATE_RESULT_TTL_S,
    DialPolicy,
    DnsError,
    DnsTimeout,
    NamedBy,
    RefusedAddress,
    ResolvedAddress,
    Resolver,
    client_tls_context,
    dial,
    is_peer,
    is_restricted,
    peer_filter,
)
from eagle_node.common.net import Address
from tests.support import write
from tests.support.limits import without_descriptors
from tests.support.process import run
from tests.support.waiting import until

RESTRICTED = [
    *("127.0.0.1", "127.8.9.1", "0.0.0.0", "0.1.2.3", "169.254.169.254", "224.0.0.1"),
    *("255.255.255.255", "100.100.100.200", "168.63.129.16"),
    *("::", "::1", "fe80::1", "fe80::1%eth0", "ff02::1", "fd00:ec2::254"),
    *("::ffff:127.0.0.1", "::127.0.0.1", "::ffff:a9fe:a9fe"),
    *("64:ff9b::7f00:1", "64:ff9b:1::a9fe:a9fe", "2002:7f00:1::", "2002:a9fe:a9fe:1::5"),
    "2002:6464:64c8:1::5",
]
OTHERS = [
    *("10.0.0.5", "172.17.0.2", "192.168.1.1", "100.64.0.1", "1.1.1.1", "255.255.255.254"),
    *("2001:db8::7", "fd00::1", "fec0::1", "::ffff:10.0.0.5", "64:ff9b::a00:5", "2002:a00:5::1"),
]
HERE: ResolvedAddress = (socket.AF_INET, ("192.0.2.1", 0))
SHORT_S = 0.05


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


async def test_other_hosts_cannot_reach_the_nodes_own_ports_through_it() -> None:
    targets = DialPolicy(lambda: (14303,))
    targets.check(("127.0.0.1", 14303), NamedBy.THIS_HOST)
    targets.check(("192.0.2.1", 14303), NamedBy.ANOTHER_HOST)  # not this host's
    with pytest.raises(RefusedAddress, match="is a loopback"):
        targets.check(("127.0.0.1", 5000), NamedBy.ANOTHER_HOST)
    await run(["ip", "address", "add", "192.0.2.99/32", "dev", "lo"])
    try:
        targets.check(("192.0.2.99", 5000), NamedBy.ANOTHER_HOST)
        with pytest.raises(RefusedAddress, match="is this node itself"):
            targets.check(("192.0.2.99", 14303), NamedBy.ANOTHER_HOST)
    finally:
        await run(["ip", "address", "delete", "192.0.2.99/32", "dev", "lo"])


@pytest.mark.parametrize(
    "host", ["localhost", "127.1", "0x7f000001", "2130706433", "0.0.0.0", "::ffff:7f00:1"]
)
async def test_the_resolved_address_is_checked_in_every_notation(host: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        target = Address(host, listener.getsockname()[1])
        connect = partial(dial, target, targets=DialPolicy(), resolver=Resolver())
        with pytest.raises(RefusedAddress):
            await connect(named_by=NamedBy.ANOTHER_HOST)
        with pytest.raises(BlockingIOError):
            listener.accept()
        if ":" not in host:
            (await connect(named_by=NamedBy.THIS_HOST)).close()


class Server:
    """A DNS server that answers once ``go`` is set."""

    def __init__(self) -> None:
        self.go = threading.Event()
        self.asked: list[str] = []

    def ask(self, host: str) -> Sequence[ResolvedAddress]:
        self.asked.append(host)
        assert self.go.wait(60)
        return [HERE]


@pytest.fixture
def server() -> Iterator[Server]:
    yield (made := Server())
    made.go.set()


async def test_concurrent_callers_share_one_lookup(server: Server) -> None:
    resolver = Resolver(ask=server.ask)
    asking = [asyncio.create_task(resolver.addresses("r.test")) for _ in range(3)]
    await asyncio.sleep(0)
    server.go.set()
    assert await asyncio.gather(*asking) == [[HERE]] * 3
    assert server.asked == ["r.test"]
    assert await resolver.addresses("r.test") == [HERE]
    assert len(server.asked) == 2


@pytest.mark.parametrize("literal", ["192.0.2.7", "2001:db8::7", "::1"])
async def test_an_ip_literal_needs_no_lookup(server: Server, literal: str) -> None:
    [(_, where)] = await Resolver(ask=server.ask).addresses(literal)
    assert (where[0], server.asked) == (literal, [])


@pytest.mark.parametrize(("later_s", "lookups"), [(1.0, 1), (LATE_RESULT_TTL_S, 2)])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_late_result_serves_the_next_caller_until_it_expires(
    server: Server, later_s: float, lookups: int, is_cancelled: bool
) -> None:
    now = 0.0
    resolver = Resolver(timeout_s=SHORT_S, ask=server.ask, clock=lambda: now)
    for _ in range(2):
        with pytest.raises(TimeoutError if is_cancelled else DnsTimeout):
            async with asyncio.timeout(0 if is_cancelled else None):
                await resolver.addresses("r.test")
    server.go.set()
    await until(lambda: not resolver.is_resolving("r.test"))
    now = later_s
    await until(lambda: answers(resolver))
    assert len(server.asked) == lookups


@pytest.mark.parametrize("name", ["r.test", "other.test"])
async def test_a_late_failure_fails_no_later_lookup(server: Server, name: str) -> None:
    def ask(host: str) -> Sequence[ResolvedAddress]:
        found = server.ask(host)
        if len(server.asked) == 1:
            raise socket.gaierror(socket.EAI_AGAIN, "no answer")
        return found

    resolver = Resolver(ask=ask)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await resolver.addresses("r.test")
    server.go.set()
    await until(lambda: not resolver.is_resolving("r.test"))
    assert await resolver.addresses(name) == [HERE]


async def answers(resolver: Resolver) -> bool:
    (found,) = await asyncio.gather(resolver.addresses("r.test"), return_exceptions=True)
    return found == [HERE]


async def test_the_number_of_lookups_is_bounded(server: Server) -> None:
    """Each is a thread that cannot be stopped."""
    resolver = Resolver(timeout_s=SHORT_S, ask=server.ask)
    lookups = (resolver.addresses(f"r{n}.test") for n in range(50))
    errors = list(map(str, await asyncio.gather(*lookups, return_exceptions=True)))
    assert all("cannot be looked up: no answer from" in error for error in errors[:32])
    assert all("32 others still wait" in error for error in errors[32:])
    await until(lambda: len(server.asked) == 32)


@pytest.mark.parametrize(
    ("error", "kind", "text"),
    [
        (socket.gaierror(socket.EAI_NONAME, ""), DnsError, "does not resolve"),
        (UnicodeError("label too long"), DnsError, "does not resolve"),
        (socket.gaierror(socket.EAI_AGAIN, ""), DnsTimeout, "cannot be looked up: no answer from"),
    ],
)
async def test_an_unknown_name_and_a_timeout_are_different_errors(
    error: Exception, kind: type[DnsError], text: str
) -> None:
    def ask(_: str) -> Sequence[ResolvedAddress]:
        raise error

    with pytest.raises(kind, match=f"host name r.test {text} .*DNS server.*/etc/resolv") as caught:
        await Resolver(ask=ask).addresses("r.test")
    assert caught.type is kind


def test_a_failure_to_read_the_systems_cas_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenSSL would return a context that trusts nobody, and the node would keep it."""
    monkeypatch.setenv("SSL_CERT_FILE", str(write(tmp_path / "bundle.pem", "")))
    client_tls_context(None)
    with without_descriptors(), pytest.raises(OSError, match="Too many open files"):
        client_tls_context(None)
