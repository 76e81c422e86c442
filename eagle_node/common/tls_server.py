"""Accepts TLS connections for asyncio, with the handshake's computation in a thread.

A handshake with a client certificate takes 2 to 5 ms with OpenSSL 3.0, also a resumed one. A large
site's tracker makes 75 in a second. On the event loop, other requests would wait for each.
"""

from __future__ import annotations

import asyncio
import math
import socket
import ssl
from asyncio.sslproto import SSLProtocol
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Self, cast

from eagle_node.common.accepted import unproven
from eagle_node.common.budget import Claim
from eagle_node.common.net import detached
from eagle_node.common.threads import started_executor

_Factory = Callable[[], asyncio.BaseProtocol]
_THREADS = 2
"""Handshakes that are computed at a time. No thread waits for the network."""
_READ_SIZE = 16 << 10
_EXCUSED_READS = 4
"""After so many reads, the wait for a thread counts against a client. A node sends two flights of
up to two packets. A client that sends single bytes would nearly always be waiting for a thread."""


def shrink_tls_buffers() -> None:
    """Give each later TLS connection of asyncio a read buffer of two records.

    It would keep 256 KiB. A seeder, a tracker and the leader have a connection with every host.
    """
    SSLProtocol.max_size = 2 * _READ_SIZE


class TlsServer:
    """Makes the server's side of handshakes with ``context``."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context
        self._threads = started_executor(_THREADS, "handshake")
        """They work through their queue while the event loop is busy."""

    async def accept(
        self,
        connection: socket.socket,
        protocol: _Factory,
        by_alpn: Mapping[str, _Factory] | None = None,
    ) -> asyncio.Transport:
        """Give a non-blocking connection to a new ``protocol`` after the handshake.

        If both ends agree on a name in ``by_alpn``, that protocol gets it. Raises `OSError` if the
        handshake fails. The caller limits its duration.
        """
        async with unproven(connection) as claim:
            established = await self._shake_hands(connection, claim)
        protocol = (by_alpn or {}).get(established.selected_alpn_protocol(), protocol)
        context = cast("ssl.SSLContext", established)
        loop = asyncio.get_running_loop()
        transport, _ = await loop.connect_accepted_socket(
            protocol, detached(connection), ssl=context
        )
        return transport

    async def _shake_hands(self, connection: socket.socket, claim: Claim) -> _Established:
        loop = asyncio.get_running_loop()
        incoming = ssl.MemoryBIO()
        outgoing = ssl.MemoryBIO()
        tls = self._context.wrap_bio(incoming, outgoing, server_side=True)
        reads = 0
        is_done = False
        while not is_done:
            data = await loop.sock_recv(connection, _READ_SIZE)
            if not data:
                raise ConnectionResetError("it closed the connection")
            incoming.write(data)
            reads += 1
            claim.excused_s = math.inf if reads <= _EXCUSED_READS else 0.0
            try:
                is_done = await loop.run_in_executor(self._threads, _continue_handshake, tls)
            except ssl.SSLError:
                with suppress(OSError):
                    connection.send(outgoing.read())  # the alert
                raise
            claim.excused_s = 0.0
            if outgoing.pending:
                await loop.sock_sendall(connection, outgoing.read())
        return _Established(tls, incoming, outgoing)


def _continue_handshake(tls: ssl.SSLObject) -> bool:
    """Whether it is complete."""
    try:
        tls.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True


class _Established:
    """A TLS object after its handshake, which asyncio takes for a new one.

    asyncio passes its own buffers to `wrap_bio`, and an `ssl.SSLObject` cannot change buffers. So
    each call moves the encrypted bytes between both pairs.
    """

    def __init__(
        self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO
    ) -> None:
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing
        self._from_socket = ssl.MemoryBIO()
        self._to_socket = ssl.MemoryBIO()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tls, name)

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **_: object) -> Self:
        """Serve as the connection's `ssl.SSLContext`, which makes this one object."""
        self._from_socket = incoming
        self._to_socket = outgoing
        return self

    def read(self, *arguments: Any) -> Any:
        """As `ssl.SSLObject.read`."""
        return self._call(self._tls.read, *arguments)

    def write(self, data: bytes) -> int:
        """As `ssl.SSLObject.write`."""
        return self._call(self._tls.write, data)

    def unwrap(self) -> None:
        """As `ssl.SSLObject.unwrap`."""
        self._call(self._tls.unwrap)

    def _call[T](self, method: Callable[..., T], *arguments: Any) -> T:
        if self._from_socket.pending:
            self._incoming.write(self._from_socket.read())
        try:
            return method(*arguments)
        finally:
            if self._outgoing.pending:
                self._to_socket.write(self._outgoing.read())
