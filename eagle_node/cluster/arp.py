"""Probes and announces an IP address: ARP (RFC 826, 5227) and neighbour discovery (RFC 4861).

It needs raw sockets (packet(7), CAP_NET_RAW).
"""

from __future__ import annotations

import asyncio
import socket
import struct
from ipaddress import IPv4Address, IPv6Address

from msgspec import Struct

from eagle_node.common.errors import StartError, Unavailable
from eagle_node.config.values import VipAddress

ETHERTYPE_ARP = 0x0806
ETHERTYPE_IPV6 = 0x86DD
MAC_LENGTH = 6
_ARP = struct.Struct("!HHBBH6s4s6s4s")
_ARP_ETHERNET_IPV4 = (1, 0x0800, 6, 4)
"""Hardware type, protocol type and the lengths of their addresses."""
_ARP_REQUEST, _ARP_REPLY = 1, 2
_BROADCAST = b"\xff" * MAC_LENGTH
_NO_MAC = bytes(MAC_LENGTH)
_NO_IPV4 = IPv4Address(0)
_ICMPV6 = 58
_HOP_LIMIT = 255
"""This hop limit proves that no router has forwarded the packet (RFC 4861 section 7.1)."""
_SOLICITATION, _ADVERTISEMENT = 135, 136
_OVERRIDE = 0x20000000
"""Neighbours replace the link-layer address that they have cached (RFC 4861 section 4.4)."""
_TARGET_LINK_LAYER_ADDRESS = 2
_ALL_NODES = IPv6Address("ff02::1")
_SOLICITED_NODE = int(IPv6Address("ff02::1:ff00:0"))
"""Multicast prefix that the last 24 bits of an address complete (RFC 4291 section 2.7.1)."""


class AddressClaim(Struct, frozen=True, kw_only=True):
    """A neighbour's claim to an IP address."""

    ip: IPv4Address | IPv6Address
    mac: bytes


def announcements(mac: bytes, ip: IPv4Address | IPv6Address) -> tuple[bytes, ...]:
    """The frames that make all neighbours map ``ip`` to ``mac``.

    ARP has two forms, and some neighbours accept only one of them (RFC 5227 section 3).
    """
    if isinstance(ip, IPv6Address):
        return (_advertisement(mac, ip),)
    return (
        _arp(_ARP_REQUEST, mac, ip, _NO_MAC, ip),
        _arp(_ARP_REPLY, mac, ip, _BROADCAST, ip),
    )


def probe(mac: bytes, ip: IPv4Address | IPv6Address) -> bytes:
    """A frame that the owner of ``ip`` answers. It changes no neighbour cache.

    RFC 5227 section 2.1.1 (no sender address), RFC 4862 section 5.4.2 (from the unspecified one).
    """
    if isinstance(ip, IPv4Address):
        return _arp(_ARP_REQUEST, mac, _NO_IPV4, _NO_MAC, ip)
    group = IPv6Address(_SOLICITED_NODE | (int(ip) & 0xFFFFFF))
    return _frame(
        mac, IPv6Address(0), group, struct.pack("!BBHI16s", _SOLICITATION, 0, 0, 0, ip.packed)
    )


def parse_arp(frame: bytes) -> AddressClaim | None:
    """The claim in an Ethernet frame with ARP; None if it has none."""
    body = frame[14 : 14 + _ARP.size]
    if len(body) < _ARP.size or frame[12:14] != ETHERTYPE_ARP.to_bytes(2, "big"):
        return None
    *kind, operation, mac, sender, _, _ = _ARP.unpack(body)
    ip = IPv4Address(sender)
    if tuple(kind) != _ARP_ETHERNET_IPV4 or operation not in (_ARP_REQUEST, _ARP_REPLY):
        return None
    return None if ip == _NO_IPV4 else AddressClaim(ip=ip, mac=mac)


def parse_advertisement(message: bytes, hop_limit: int) -> AddressClaim | None:
    """The claim in an ICMPv6 message; None if it is not a valid advertisement."""
    if len(message) < 24 or message[0] != _ADVERTISEMENT or message[1] or hop_limit != _HOP_LIMIT:
        return None
    options = message[24:]
    while len(options) >= 8 and options[1]:
        if options[0] == _TARGET_LINK_LAYER_ADDRESS:
            return AddressClaim(ip=IPv6Address(message[8:24]), mac=options[2:8])
        options = options[8 * options[1] :]
    return None


def mac_text(mac: bytes) -> str:
    """``02:00:5e:10:00:01``."""
    return mac.hex(":")


def _arp(
    operation: int, mac: bytes, sender: IPv4Address, target_mac: bytes, target: IPv4Address
) -> bytes:
    body = _ARP.pack(*_ARP_ETHERNET_IPV4, operation, mac, sender.packed, target_mac, target.packed)
    return _BROADCAST + mac + ETHERTYPE_ARP.to_bytes(2, "big") + body


def _advertisement(mac: bytes, ip: IPv6Address) -> bytes:
    option = struct.pack("!BB6s", _TARGET_LINK_LAYER_ADDRESS, 1, mac)
    head = struct.pack("!BBHI16s", _ADVERTISEMENT, 0, 0, _OVERRIDE, ip.packed)
    return _frame(mac, ip, _ALL_NODES, head + option)


def _frame(mac: bytes, source: IPv6Address, group: IPv6Address, message: bytes) -> bytes:
    """An ICMPv6 message, whose checksum is still zero, to a multicast group."""
    pseudo = source.packed + group.packed + struct.pack("!II", len(message), _ICMPV6)
    checksum = _checksum(pseudo + message)
    packet = struct.pack("!IHBB", 6 << 28, len(message), _ICMPV6, _HOP_LIMIT)
    packet += source.packed + group.packed
    packet += message[:2] + checksum.to_bytes(2, "big") + message[4:]
    ethernet = b"\x33\x33" + group.packed[-4:] + mac  # RFC 2464 section 7
    return ethernet + ETHERTYPE_IPV6.to_bytes(2, "big") + packet


def _checksum(data: bytes) -> int:
    """The internet checksum of an even number of bytes (RFC 1071)."""
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


PROBES = 3
PROBE_INTERVAL_S = 0.1
"""A host on a LAN answers within milliseconds. RFC 5227 waits seconds, too long for a failover."""
_ICMP6_FILTER = 1
_PASS_ADVERTISEMENTS = struct.pack(
    "=8I",
    *(0xFFFFFFFF & ~(1 << (136 - 32 * word) if word == 136 // 32 else 0) for word in range(8)),
)
"""A bit for each ICMPv6 type, set for those that are not wanted (RFC 3542 section 3.2)."""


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
        with _packets(interface, 0) as sender:
            for frame in announcements(_mac(sender), ip):
                sender.send(frame)
    except OSError as error:
        raise Unavailable(f"cannot announce {ip} on {interface}: {error.strerror}") from error


async def find_holder(interface: str, ip: IPv4Address | IPv6Address) -> bytes | None:
    """The MAC of the neighbour that answers for ``ip``; None: nobody does within 0.3 s."""
    try:
        with _packets(interface, 0) as sender, _listener(interface, ip) as listener:
            own = _mac(sender)
            listening = asyncio.create_task(
                _answer(listener, ip, own), name=f"probe of {ip} on {interface}"
            )
            try:
                for _ in range(PROBES):
                    sender.send(probe(own, ip))
                    if (await asyncio.wait([listening], timeout=PROBE_INTERVAL_S))[0]:
                        return listening.result()
                return None
            finally:
                listening.cancel()
                await asyncio.wait([listening])
    except OSError as error:
        raise Unavailable(f"cannot probe {ip} on {interface}: {error.strerror}") from error


async def _answer(listener: socket.socket, ip: IPv4Address | IPv6Address, own: bytes) -> bytes:
    """The MAC of the first neighbour that claims ``ip``."""
    readable = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(listener, readable.set)
    try:
        while True:
            claim = _receive(listener)
            if claim is None:
                readable.clear()
                await readable.wait()
            elif claim.ip == ip and claim.mac != own:
                return claim.mac
    finally:
        loop.remove_reader(listener)


def _receive(listener: socket.socket) -> AddressClaim | None:
    """The next claim that has arrived; None when there is none left."""
    while True:
        try:
            data, ancillary, _, _ = listener.recvmsg(2048, socket.CMSG_SPACE(4))
        except BlockingIOError:
            return None
        if listener.family == socket.AF_PACKET:
            claim = parse_arp(data)
        else:
            limits = [struct.unpack_from("=i", value)[0] for _, _, value in ancillary]
            claim = parse_advertisement(data, limits[0] if limits else 0)
        if claim is not None:
            return claim


def _listener(interface: str, ip: IPv4Address | IPv6Address) -> socket.socket:
    if ip.version == 4:
        return _packets(interface, ETHERTYPE_ARP)
    listener = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        listener.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, _PASS_ADVERTISEMENTS)
        listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
        listener.setblocking(False)
    except OSError:
        listener.close()
        raise
    return listener


def _packets(interface: str, ethertype: int) -> socket.socket:
    """A packet socket; of type 0 it receives nothing."""
    packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    try:
        packets.setblocking(False)
        packets.bind((interface, ethertype))
    except OSError:
        packets.close()
        raise
    return packets


def _mac(packets: socket.socket) -> bytes:
    """The interface's address as of now: bonds and bridges change theirs."""
    mac = packets.getsockname()[4]
    assert isinstance(mac, bytes)
    return mac
