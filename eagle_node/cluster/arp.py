"""Probes and announces an IP address: ARP (RFC 826, 5227) and neighbour discovery (RFC 4861).

It needs raw sockets (packet(7), CAP_NET_RAW).
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import IPv4Address, IPv6Address
from itertools import islice

from msgspec import Struct

from eagle_node.common.errors import StartError, Unavailable
from eagle_node.config.values import VipAddress

_PROBES = 3
_PROBE_INTERVAL_S = 0.1
"""A host on a LAN answers within milliseconds. RFC 5227 waits seconds, too long for a failover."""
_MAX_FRAMES = 1000
"""Read at one time, so that a broadcast storm does not hold the event loop."""
_ETHERTYPE_ARP = b"\x08\x06"
_ETHERTYPE_IPV6 = b"\x86\xdd"
_ARP = struct.Struct("!HHBBH6s4s6s4s")
_ARP_ETHERNET_IPV4 = (1, 0x0800, 6, 4)
"""Hardware type, protocol type and the lengths of their addresses."""
_ARP_REQUEST = 1
_ARP_REPLY = 2
_BROADCAST = b"\xff" * 6
_NO_MAC = bytes(6)
_NO_IPV4 = IPv4Address(0)
_ICMPV6 = 58
_HOP_LIMIT = 255
"""This hop limit proves that no router has forwarded the packet (RFC 4861 section 7.1)."""
_SOLICITATION = 135
_ADVERTISEMENT = 136
_SOLICITED = 0x40000000
_OVERRIDE = 0x20000000
"""Neighbours replace the link-layer address that they have cached (RFC 4861 section 4.4)."""
_TARGET_LINK_LAYER_ADDRESS = 2
_ALL_NODES = IPv6Address("ff02::1")
_SOLICITED_NODE = int(IPv6Address("ff02::1:ff00:0"))
"""Multicast prefix that the last 24 bits of an address complete (RFC 4291 section 2.7.1)."""
_ICMP6_FILTER = 1
_FILTER_WORD, _FILTER_BIT = divmod(_ADVERTISEMENT, 32)
_PASS_ADVERTISEMENTS = struct.pack(
    "=8I",
    *(0xFFFFFFFF ^ (1 << _FILTER_BIT) if word == _FILTER_WORD else 0xFFFFFFFF for word in range(8)),
)
"""A bit for each ICMPv6 type, set for those that are not wanted (RFC 3542 section 3.2)."""
_RAW = socket.SOCK_RAW | socket.SOCK_NONBLOCK


class AddressClaim(Struct, frozen=True, kw_only=True):
    """A neighbour's claim to an IP address."""

    ip: IPv4Address | IPv6Address
    mac: bytes
    is_announcement: bool = True
    """If not, it may come from a proxy, or from another interface of the holder."""


def announcements(mac: bytes, ip: IPv4Address | IPv6Address) -> tuple[bytes, ...]:
    """The frames that make all neighbours map ``ip`` to ``mac``.

    ARP has two forms, and some neighbours accept only one of them (RFC 5227 section 3).
    """
    if isinstance(ip, IPv6Address):
        head = struct.pack("!BBHI16s", _ADVERTISEMENT, 0, 0, _OVERRIDE, ip.packed)
        option = struct.pack("!BB6s", _TARGET_LINK_LAYER_ADDRESS, 1, mac)
        return (_icmpv6(mac, ip, _ALL_NODES, head + option),)
    return _arp(_ARP_REQUEST, mac, ip, _NO_MAC, ip), _arp(_ARP_REPLY, mac, ip, _BROADCAST, ip)


def probe(mac: bytes, ip: IPv4Address | IPv6Address) -> bytes:
    """A frame that the owner of ``ip`` answers. It changes no neighbour cache.

    RFC 5227 section 2.1.1 (no sender address), RFC 4862 section 5.4.2 (from the unspecified one).
    """
    if isinstance(ip, IPv4Address):
        return _arp(_ARP_REQUEST, mac, _NO_IPV4, _NO_MAC, ip)
    group = IPv6Address(_SOLICITED_NODE | (int(ip) & 0xFFFFFF))
    message = struct.pack("!BBHI16s", _SOLICITATION, 0, 0, 0, ip.packed)
    return _icmpv6(mac, IPv6Address(0), group, message)


def parse_arp(frame: bytes) -> AddressClaim | None:
    """The claim in an Ethernet frame with ARP; None if it has none."""
    body = frame[14 : 14 + _ARP.size]
    if len(body) < _ARP.size or frame[12:14] != _ETHERTYPE_ARP:
        return None
    *kind, operation, mac, sender, _, target = _ARP.unpack(body)
    ip = IPv4Address(sender)
    if tuple(kind) != _ARP_ETHERNET_IPV4 or operation not in (_ARP_REQUEST, _ARP_REPLY):
        return None
    if ip == _NO_IPV4:
        return None
    # A proxy's reply to our own announcement also has the address as both sender and target.
    is_announcement = operation == _ARP_REQUEST and sender == target
    return AddressClaim(ip=ip, mac=mac, is_announcement=is_announcement)


def parse_advertisement(message: bytes, hop_limit: int) -> AddressClaim | None:
    """The claim in an ICMPv6 message; None if it is not a valid advertisement."""
    if len(message) < 24 or message[0] != _ADVERTISEMENT or message[1] or hop_limit != _HOP_LIMIT:
        return None
    ip = IPv6Address(message[8:24])
    is_announcement = not int.from_bytes(message[4:8]) & _SOLICITED
    options = message[24:]
    while len(options) >= 8 and options[1]:
        if options[0] == _TARGET_LINK_LAYER_ADDRESS:
            return AddressClaim(ip=ip, mac=options[2:8], is_announcement=is_announcement)
        options = options[8 * options[1] :]
    return None


def _arp(
    operation: int, mac: bytes, sender: IPv4Address, target_mac: bytes, target: IPv4Address
) -> bytes:
    body = _ARP.pack(*_ARP_ETHERNET_IPV4, operation, mac, sender.packed, target_mac, target.packed)
    return _BROADCAST + mac + _ETHERTYPE_ARP + body


def _icmpv6(mac: bytes, source: IPv6Address, group: IPv6Address, message: bytes) -> bytes:
    """A frame with an ICMPv6 message, whose checksum is still zero, to a multicast group."""
    addresses = source.packed + group.packed
    summed = addresses + struct.pack("!II", len(message), _ICMPV6) + message
    # The internet checksum negates the sum of all 16-bit words modulo 0xFFFF (RFC 1071).
    checksum = -int.from_bytes(summed) % 0xFFFF
    ethernet = b"\x33\x33" + group.packed[-4:] + mac + _ETHERTYPE_IPV6  # RFC 2464 section 7
    header = struct.pack("!IHBB", 6 << 28, len(message), _ICMPV6, _HOP_LIMIT) + addresses
    return ethernet + header + message[:2] + checksum.to_bytes(2) + message[4:]


def check_privilege(vip: VipAddress) -> None:
    """`StartError` unless this process may open raw sockets."""
    try:
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0).close()
    except PermissionError as error:
        raise StartError(
            f"--vip {vip}: this process may not announce addresses; run it as root or with "
            "CAP_NET_RAW as well, or leave --vip out on this node"
        ) from error


def announce(interface: str, ip: IPv4Address | IPv6Address) -> None:
    """Tell all neighbours once that ``ip`` is here; `Unavailable` when the interface is down."""
    try:
        with _sender(interface) as (sender, mac):
            for frame in announcements(mac, ip):
                sender.send(frame)
    except OSError as error:
        raise Unavailable(f"cannot announce {ip} on {interface}: {error.strerror}") from error


async def find_holder(interface: str, ip: IPv4Address | IPv6Address) -> bytes | None:
    """The MAC of the neighbour that answers for ``ip``; None: nobody does within 0.3 s.

    Raises `Unavailable` if the interface cannot be used for probes.
    """
    try:
        with _sender(interface) as (sender, mac), _listener(interface, ip) as listener:
            for _ in range(_PROBES):
                sender.send(probe(mac, ip))
                await asyncio.sleep(_PROBE_INTERVAL_S)
                for claim in _received_claims(listener):
                    if claim is not None and claim.ip == ip and claim.mac != mac:
                        return claim.mac
    except OSError as error:
        raise Unavailable(f"cannot probe {ip} on {interface}: {error.strerror}") from error
    return None


class ConflictDetector:
    """Hears other hosts that announce ``ip`` (RFC 5227 section 2.4). Raises `OSError`."""

    def __init__(self, interface: str, ip: IPv4Address | IPv6Address) -> None:
        self._ip = ip
        with ExitStack() as stack:
            self._sender, _ = stack.enter_context(_sender(interface))
            self._listener = stack.enter_context(_listener(interface, ip))
            self.close = stack.pop_all().close

    @property
    def own_mac(self) -> bytes:
        """The current MAC of the interface; empty if that is gone."""
        return bytes(self._sender.getsockname()[4])

    def other_macs(self) -> set[bytes]:
        """Those that have announced the address since the last call."""
        found = set()
        with suppress(OSError):  # the interface has been down
            for claim in islice(_received_claims(self._listener), _MAX_FRAMES):
                if claim is not None and claim.is_announcement and claim.ip == self._ip:
                    found.add(claim.mac)
        return found - {self.own_mac} if found else found


def _received_claims(listener: socket.socket) -> Iterator[AddressClaim | None]:
    while True:
        try:
            data, ancillary, _, _ = listener.recvmsg(2048, socket.CMSG_SPACE(4))
        except BlockingIOError:
            return
        if listener.family == socket.AF_PACKET:
            yield parse_arp(data)
        elif ancillary:
            yield parse_advertisement(data, *struct.unpack_from("=i", ancillary[0][2]))


@contextmanager
def _sender(interface: str) -> Iterator[tuple[socket.socket, bytes]]:
    """A socket that receives nothing, and the current MAC: bonds and bridges change theirs."""
    with socket.socket(socket.AF_PACKET, _RAW, 0) as sender:
        sender.bind((interface, 0))
        yield sender, sender.getsockname()[4]


@contextmanager
def _listener(interface: str, ip: IPv4Address | IPv6Address) -> Iterator[socket.socket]:
    if ip.version == 4:
        with socket.socket(socket.AF_PACKET, _RAW, 0) as listener:
            listener.bind((interface, int.from_bytes(_ETHERTYPE_ARP)))
            yield listener
    else:
        with socket.socket(socket.AF_INET6, _RAW, socket.IPPROTO_ICMPV6) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
            listener.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, _PASS_ADVERTISEMENTS)
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
            yield listener
