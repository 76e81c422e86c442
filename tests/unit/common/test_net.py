"""Addresses and listeners."""

from __future__ import annotations

import socket
from contextlib import suppress
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common import net
from eagle_node.common.errors import StartError
from eagle_node.common.net import Address


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:80", "127.0.0.1", 80),
        (" node-1.example.com:65535 ", "node-1.example.com", 65535),
        ("[::1]:80", "::1", 80),
        ("[fe80::1%eth0]:80", "fe80::1%eth0", 80),
        ("host", "host", 7),
        ("::1", "::1", 7),
        ("[::1]", "::1", 7),
        ("my_host:0", "my_host", 0),
        ("xn--bcher-kva.test", "xn--bcher-kva.test", 7),
    ],
)
def test_an_address_is_a_host_and_a_port(text: str, host: str, port: int) -> None:
    """IPv6 literals lose their brackets; a missing port is the default one."""
    assert net.parse_address(text, default_port=7) == Address(host, port)


@pytest.mark.parametrize(
    "text",
    [
        *("", ":80", "host", "host:", "host:x", "host:-1", "host:65536", "host:" + "9" * 5000),
        *("host:\u0668", "[::1", "[::1]80", "[]:80", "[host]:80", "[127.0.0.1]:80", "1::2::3"),
        *("http://host:80", "http://host", "a b:80", "user@host:80", "host/path", "host:80:90"),
        *("-host:80", "xn--a.test:80", "a..test:80", "x" * 64 + ":80", "[fe80::1%a..b]:80"),
    ],
)
def test_invalid_addresses_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="no port" if text == "host" else None):
        net.parse_address(text)


@pytest.mark.parametrize("encoded", [False, True])
@pytest.mark.parametrize("scheme", ["", "https:"])
def test_each_part_of_a_parsed_url_can_be_read(scheme: str, encoded: bool) -> None:
    parts = ("", "a", ":", "@", "[", "]", ".", "1", "99999", "::1", ":a", "xn--", "é")
    for authority in map("".join, product(parts, repeat=3)):
        try:
            url = net.parse_url(f"{scheme}//{authority}/p", encoded=encoded)
        except ValueError:
            continue
        assert (url.host is None) == (url.host_port_subcomponent is None) == (not authority)
        assert str(url).endswith("/p")
        if scheme and authority:
            assert str(url.origin()).startswith(scheme)


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("http://[::1]:81", "[::1]:81"),
        ("https://user:word@[2001:db8::1]/p", "[2001:db8::1]:443"),
        ("http://bücher.test", "xn--bcher-kva.test:80"),
    ],
)
def test_a_url_leads_to_an_address(url: str, address: str) -> None:
    assert net.address_of(net.parse_url(url)) == net.parse_address(address)


@given(st.ip_addresses().map(str), st.integers(0, 65535))
def test_an_ip_address_is_read_with_and_without_port(host: str, port: int) -> None:
    address = Address(host, port)
    assert net.parse_address(str(address)) == net.parse_address(host, default_port=port) == address


@given(st.text(max_size=40) | st.from_regex(r"[\[\]:%a-f0-9. /@-]{0,20}", fullmatch=True))
def test_any_text_is_a_value_error_or_an_address_that_can_be_written(text: str) -> None:
    with suppress(ValueError):
        address = net.parse_address(text, default_port=1)
        assert 0 <= address.port <= 65535
        assert net.parse_address(str(address)) == address


@pytest.mark.parametrize(
    ("host", "reason"),
    [
        ("127.0.0.1", r"listen on 127\.0\.0\.1:\d+: Address already in use"),
        ("192.0.2.77", r"this host has no address 192\.0\.2\.77"),
        *[(host, "cannot resolve") for host in ("no-such-host.invalid", "a..b", "x" * 70)],
    ],
)
def test_a_listener_that_fails_names_the_reason_and_the_flag(host: str, reason: str) -> None:
    with (
        net.listen_tcp(Address("127.0.0.1", 0), flag="--other") as other,
        pytest.raises(StartError, match=f"{reason}.*--proxy-listen"),
    ):
        net.listen_tcp(Address(host, net.bound_address(other).port), flag="--proxy-listen")


def test_the_ipv6_wildcard_accepts_ipv4_too() -> None:
    with (
        net.listen_tcp(Address("::", 0), flag="--x") as listener,
        socket.create_connection(("127.0.0.1", net.bound_address(listener).port)) as caller,
    ):
        listener.setblocking(True)
        accepted, where = listener.accept()
        accepted.close()
        assert net.peer_address(where) == Address(*caller.getsockname())


def test_loopback_is_recognized_by_address_and_by_name() -> None:
    assert all(map(net.is_loopback, ["127.0.0.1", "127.1.2.3", "::1", "localhost"]))
    assert net.is_loopback("::ffff:127.0.0.1")
    assert not any(map(net.is_loopback, ["0.0.0.0", "::", "192.0.2.1", "localhost.example"]))


def test_only_loopback_names_are_host_local() -> None:
    names = ["localhost:5000", "LOCALHOST", "registry.localhost:80", "localhost.localdomain"]
    addresses = ["127.0.0.1:5000", "127.9.9.9", "0.0.0.0:5000", "[::1]:5000", "[::ffff:127.0.0.1]"]
    others = ["localhost.example", "docker.io", "10.0.0.1:5000", "[fd::1]"]
    assert list(filter(net.is_host_local, names + addresses + others)) == names + addresses


def test_the_route_to_loopback_starts_at_loopback() -> None:
    """The kernel's routing table names the source address; no packet is sent."""
    assert net.route_source(Address("127.0.0.1", 9)) == "127.0.0.1"


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (ConnectionRefusedError(111, "Connect call failed ('192.0.2.1', 1)"), "Connection refused"),
        (socket.gaierror(-2, "Name or service not known"), "Name or service not known"),
        (OSError("Multiple exceptions: ..."), "Multiple exceptions: ..."),
        (OSError(None, "Could not contact DNS servers"), "Could not contact DNS servers"),
        (TimeoutError(), "no answer in time"),
        (ValueError("Bad status line:\n\n  b'" + "x" * 10**6), "Bad status line"),
        (ValueError("a\x1b[2Jb" + "x" * 1000), "a�[2Jb" + "x" * 294 + "…"),
    ],
)
def test_a_connection_error_has_the_system_message(error: Exception, words: str) -> None:
    assert net.error_text(error) == words
