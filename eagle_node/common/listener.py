"""The one port between nodes: UDP for gossip, and TCP for everything else.

The first byte of a TCP connection chooses its handler, before TLS. So each protocol does its own
handshake, and a thread can own a socket. A connection that begins with no `Preface` is HTTP.
"""

from __future__ import annotations

import asyncio
import enum
import errno
import socket
from contextlib import ExitStack
from functools import partial
from typing import Self

from eagle_node.common.accepted import wait_readable
from eagle_node.common.errors import StartError
from eagle_node.common.http_server import (
    LISTENER_CONNECTIONS,
    Connections,
    SocketHandler,
    accept,
    listener_limits,
)
from eagle_node.common.net import Address, bound_address, listen_tcp

_FLAG = "--peer-port"
_BACKLOG = LISTENER_CONNECTIONS
"""Connections that wait to be accepted, if ``net.core.somaxconn`` allows as many. All hosts of a
wave dial a seeder at once, and take it for dead if its kernel drops their SYN."""
_PORT_ATTEMPTS = 20
"""Free TCP ports that are tried for port 0, until one is also free for UDP."""


class Preface(bytes, enum.Enum):
    """The first byte of a connection that is not HTTP.

    No TLS record begins with one (RFC 8446 section 5.1), and no HTTP method that nodes use: ``G``,
    ``H``, ``P`` and ``D`` are taken.
    """

    ECHO = b"E"
    """A check of the network path."""
    JOIN = b"J"
    RAFT = b"R"
    SWIM = b"S"
    """A push-pull."""
    TRANSFER = b"T"


class PeerListener:
    """A TCP listener and a UDP socket on one port, as a context manager that closes both.

    It binds at once, and raises `StartError` if the port is in use. Port 0 chooses one that is free
    for both. Connections queue until `serve` runs.
    """

    def __init__(self, address: Address, connections: Connections | None = None) -> None:
        tcp, udp = _bind(address)
        tcp.listen(_BACKLOG)
        self._tcp = tcp
        self.udp = udp
        """Non-blocking. Gossip reads and writes it."""
        self.address = bound_address(self._tcp)
        self.connections = connections or listener_limits()
        """Limits the connections that wait for their first byte. The HTTP server shares it."""
        self._handlers: dict[Preface, tuple[SocketHandler, bool]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._tcp.close()
        self.udp.close()

    def add_handler(
        self, preface: Preface, handler: SocketHandler, *, counts_as_idle: bool = False
    ) -> None:
        """Pass the connections that begin with ``preface`` to ``handler``, without this byte.

        The handler owns the non-blocking socket, and must limit the number and the duration of its
        connections. With ``counts_as_idle``, `connections` does that until the handler returns, by
        cancelling it. The socket is closed if the handler raises `OSError` or is cancelled.
        """
        self._handlers[preface] = handler, counts_as_idle

    def remove_handler(self, preface: Preface) -> None:
        """Close new connections that begin with ``preface``. Running handlers continue."""
        del self._handlers[preface]

    async def serve(self, http: SocketHandler | None = None) -> None:
        """Accept connections until cancelled, then cancel the running handlers.

        ``http`` gets those without a preface, with their first byte unread.
        """
        await accept(self._tcp, self.connections, partial(self._dispatch, http))

    async def _dispatch(self, http: SocketHandler | None, connection: socket.socket) -> None:
        first = await _first_byte(connection)
        preface = next((each for each in Preface if each == first), None)
        if preface in self._handlers:
            handler, counts_as_idle = self._handlers[preface]
            if not counts_as_idle:
                self.connections.closed(asyncio.current_task())
            connection.recv(1)
            await handler(connection)
        elif first and preface is None and http is not None:
            await http(connection)
        else:
            connection.close()


async def connect(address: Address, preface: Preface) -> socket.socket:
    """A non-blocking connection to an IP address, after its preface. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(socket.socket(family))
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await loop.sock_connect(connection, (address.host, address.port))
        await loop.sock_sendall(connection, preface.value)
        on_failure.pop_all()
    return connection


def _bind(address: Address) -> tuple[socket.socket, socket.socket]:
    """A TCP listener and a UDP socket on the same port. Raises `StartError`."""
    attempts_left = _PORT_ATTEMPTS if address.port == 0 else 1
    while True:
        attempts_left -= 1
        tcp = listen_tcp(address, flag=_FLAG, host_flag="--bind")
        try:
            return tcp, _bind_udp(tcp)
        except OSError as error:
            bound = bound_address(tcp)
            tcp.close()
            if not attempts_left or error.errno != errno.EADDRINUSE:
                raise StartError(
                    f"cannot listen on {bound} (UDP): {error.strerror}; stop what uses it or "
                    f"choose another with {_FLAG}"
                ) from error


def _bind_udp(tcp: socket.socket) -> socket.socket:
    """A UDP socket at the address of ``tcp``. Raises `OSError`."""
    with ExitStack() as on_failure:
        udp = on_failure.enter_context(socket.socket(tcp.family, socket.SOCK_DGRAM))
        udp.setblocking(False)
        if udp.family == socket.AF_INET6:
            is_v6_only = tcp.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, is_v6_only)
        udp.bind(tcp.getsockname())
        on_failure.pop_all()
    return udp


async def _first_byte(connection: socket.socket) -> bytes:
    """Wait for the first byte, and leave it unread. Empty if the connection ends before it."""
    await wait_readable(connection)
    return connection.recv(1, socket.MSG_PEEK)
