"""Probes and announcements, read back by tcpdump and by our own parsers."""

from __future__ import annotations

import struct
import subprocess
from ipaddress import IPv4Address, IPv6Address

from hypothesis import given, settings
from hypothesis import strategies as st

from eagle_node.cluster.arp import (
    AddressClaim,
    announcements,
    parse_advertisement,
    parse_arp,
    probe,
)
from tests.support.examples import examples

macs = st.binary(min_size=6, max_size=6).map(lambda mac: bytes([mac[0] & 0xFE]) + mac[1:])
ipv4s = st.ip_addresses(v=4, network="10.0.0.0/8")
ipv6s = st.ip_addresses(v=6, network="2001:db8::/32")
HEADERS = 14 + 40
"""Bytes of Ethernet and IPv6."""


def dissect(*frames: bytes) -> list[str]:
    """The output of tcpdump for each frame."""
    pcap = struct.pack("=IHHiIII", 0xA1B2C3D4, 2, 4, 0, 0, 65535, 1)
    pcap += b"".join(struct.pack("=IIII", 0, 0, len(each), len(each)) + each for each in frames)
    text = subprocess.check_output(["tcpdump", "-r", "-", "-nn", "-e", "-t", "-vv"], input=pcap)
    return text.decode().replace("\n\t", " ").replace("\n  ", " ").splitlines()


@settings(max_examples=examples(15))
@given(macs, ipv4s)
def test_tcpdump_reads_arp(mac: bytes, ip: IPv4Address) -> None:
    """Announcements are a request and a reply of the owner, to all; a probe has no sender."""
    request, reply, probing = lines = dissect(*announcements(mac, ip), probe(mac, ip))
    for line in lines:
        assert line.startswith(f"{mac.hex(':')} > ff:ff:ff:ff:ff:ff, ethertype ARP")
    assert f"Request who-has {ip} tell {ip}," in request
    assert f"Reply {ip} is-at {mac.hex(':')}," in reply
    assert f"Request who-has {ip} tell 0.0.0.0," in probing


@settings(max_examples=examples(25))
@given(macs, ipv6s)
def test_tcpdump_reads_neighbour_discovery(mac: bytes, ip: IPv6Address) -> None:
    """Checksums are right; advertisements override, probes come from the unspecified address."""
    advertisement, solicitation = lines = dissect(*announcements(mac, ip), probe(mac, ip))
    for line in lines:
        assert line.startswith(f"{mac.hex(':')} > 33:33:")
        assert "[icmp6 sum ok]" in line
        assert "hlim 255" in line
    assert f"{ip} > ff02::1: " in advertisement
    assert f"neighbor advertisement, length 32, tgt is {ip}, Flags [override]" in advertisement
    assert f"destination link-address option (2), length 8 (1): {mac.hex(':')}" in advertisement
    assert ":: > ff02::1:ff" in solicitation
    assert f"who has {ip}" in solicitation


@given(macs, ipv4s)
def test_an_arp_announcement_claims_the_address(mac: bytes, ip: IPv4Address) -> None:
    request, _ = announcements(mac, ip)
    assert parse_arp(request) == AddressClaim(ip=ip, mac=mac)
    assert parse_arp(probe(mac, ip)) is None


@given(macs, ipv6s)
def test_an_advertisement_claims_its_target_unless_it_is_routed(
    mac: bytes, ip: IPv6Address
) -> None:
    (frame,) = announcements(mac, ip)
    assert parse_advertisement(frame[HEADERS:], 255) == AddressClaim(ip=ip, mac=mac)
    assert parse_advertisement(frame[HEADERS:], 254) is None
    assert parse_advertisement(probe(mac, ip)[HEADERS:], 255) is None


def test_an_answer_is_no_announcement() -> None:
    """A router with proxy ARP gives one, and so does the holder's second interface on the link."""
    _, reply = announcements(bytes(6), IPv4Address("192.0.2.1"))
    answer = parse_arp(reply)
    (frame,) = announcements(bytes(6), IPv6Address("2001:db8::1"))
    solicited = parse_advertisement(
        frame[HEADERS : HEADERS + 4] + b"\x60" + frame[HEADERS + 5 :], 255
    )
    assert [each and each.is_announcement for each in (answer, solicited)] == [False, False]


@given(st.binary(max_size=120), st.integers(HEADERS, 90), macs, ipv6s)
def test_invalid_frames_raise_no_error(data: bytes, end: int, mac: bytes, ip: IPv6Address) -> None:
    parse_arp(data)
    parse_advertisement(data, 255)
    (frame,) = announcements(mac, ip)
    parse_advertisement(frame[HEADERS:end], 255)
    assert parse_arp(frame) is None
