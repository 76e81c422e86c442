"""Packet capture on a host's link."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from tests.support import http
from tests.support.netns import Host

_ALL = 0x0003
"""ETH_P_ALL, linux/if_ether.h."""
_LARGEST = 1 << 17
"""Bytes: the kernel joins segments of a stream (GRO) up to 64 KiB."""
_BUFFER = 64 << 20
_ADDRESSES = slice(26, 34)
"""Source and destination of an IPv4 packet in an Ethernet frame (RFC 791 section 3.1)."""


@asynccontextmanager
async def capture(host: Host, *, other: Host) -> AsyncIterator[list[bytes]]:
    """The frames between ``host`` and ``other`` during the block, in their order."""
    with http.entered(host.namespace):
        link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ALL))
    with link:
        link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
        link.bind(("eth0", _ALL))
        link.setblocking(False)
        address, found, loop = socket.inet_aton(other.address), [], asyncio.get_running_loop()

        def read() -> None:
            with suppress(BlockingIOError):
                while frame := link.recv(_LARGEST):
                    if address in (frame[_ADDRESSES][:4], frame[_ADDRESSES][4:]):
                        found.append(frame)

        loop.add_reader(link.fileno(), read)
        try:
            yield found
        finally:
            loop.remove_reader(link.fileno())
            read()
