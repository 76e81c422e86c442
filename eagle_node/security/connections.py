"""Ends the connections that rest on a removed key, whatever their protocol and direction.

Every TLS connection between nodes is made from a `MemberContext`. A protocol needs no code of its
own for a removed key:

- A TLS socket is recorded at its handshake. Its TCP connection is shut down, so this also ends a
  protocol that has left TLS, and wakes a thread that waits on it. It must keep its descriptor.
- TLS under asyncio fails each read and write. It does not know its socket, so an idle connection
  is closed at once only after `add_transport`, which `MemberConnector` calls for HTTP clients.

Gossip needs neither: each of its messages is opened with the keys of that moment.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import threading
from collections.abc import Set
from contextlib import suppress
from functools import lru_cache
from typing import Any, cast

from aiohttp import TCPConnector
from aiohttp.connector import Connection
from msgspec import Struct


class _Connection(Struct, frozen=True):
    descriptor: int
    inode: int
    """It tells the socket from later files that get the same descriptor."""
    issuer: bytes
    """The name of the CA of the other end."""

    def shut_down(self) -> None:
        """End the connection if it is still open. Its owner notices that, and closes it."""
        with suppress(OSError):
            if os.fstat(self.descriptor).st_ino != self.inode:
                return
            borrowed = socket.socket(fileno=self.descriptor)
            try:
                borrowed.shutdown(socket.SHUT_RDWR)
            finally:
                borrowed.detach()


class MemberConnections:
    """The connections with other nodes, and the CAs that are accepted. Threads may use it."""

    def __init__(self) -> None:
        self.issuers: Set[bytes] = frozenset()
        """The names of the accepted CAs, in DER."""
        self._by_descriptor: dict[int, _Connection] = {}
        """A closed connection stays until another one gets its descriptor."""
        self._lock = threading.Lock()

    def accept_only(self, issuers: Set[bytes]) -> None:
        """Accept these CAs from now on, and end the connections of all others."""
        with self._lock:
            self.issuers = issuers
            for connection in self._by_descriptor.values():
                if connection.issuer not in issuers:
                    connection.shut_down()

    def accepts(self, certificate: bytes) -> bool:
        """Whether the CA of a verified ``certificate`` (DER) is still accepted."""
        return _issuer_of(certificate) in self.issuers

    def add(self, descriptor: int, issuer: bytes) -> None:
        """Record an open socket. It is ended at once if its key went during the handshake."""
        connection = _Connection(descriptor, os.fstat(descriptor).st_ino, issuer)
        with self._lock:
            self._by_descriptor[descriptor] = connection
            if issuer not in self.issuers:
                connection.shut_down()


class _MemberSocket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        connections = cast(MemberContext, self.context).connections
        connections.add(self.fileno(), _issuer_of_peer(self))


class _MemberObject(ssl.SSLObject):
    issuer: bytes | None = None
    """None before the handshake."""

    def do_handshake(self) -> None:
        super().do_handshake()
        self.issuer = _issuer_of_peer(self)

    def read(self, *arguments: Any) -> bytes:
        self._check_key()
        return super().read(*arguments)

    def write(self, data: Any) -> int:
        self._check_key()
        return super().write(data)

    def _check_key(self) -> None:
        if self.issuer not in cast(MemberContext, self.context).connections.issuers:
            raise ConnectionAbortedError("its cluster key is not accepted any more")


class MemberContext(ssl.SSLContext):
    """TLS whose connections end when ``connections`` stops accepting the other end's CA."""

    sslsocket_class = _MemberSocket
    sslobject_class = _MemberObject
    connections: MemberConnections


class MemberConnector(TCPConnector):
    """Records each connection of an HTTP client that has the TLS of a `MemberContext`."""

    async def connect(self, *arguments: Any, **named: Any) -> Connection:
        """As `TCPConnector.connect`."""
        connection = await super().connect(*arguments, **named)
        if connection.transport is not None:
            add_transport(connection.transport)
        return connection


def add_transport(transport: asyncio.BaseTransport) -> None:
    """Record the socket of an open ``transport``, if it has the TLS of a `MemberContext`."""
    tls = None if transport.is_closing() else transport.get_extra_info("ssl_object")
    if tls is None or not isinstance(tls.context, MemberContext):
        return
    tcp = transport.get_extra_info("socket")
    if tcp is not None and tcp.fileno() >= 0:
        tls.context.connections.add(tcp.fileno(), tls.issuer)


def _issuer_of_peer(tls: ssl.SSLObject | ssl.SSLSocket) -> bytes:
    return _issuer_of(tls.getpeercert(binary_form=True) or b"")


@lru_cache(1024)
def _issuer_of(certificate: bytes) -> bytes:
    from cryptography.x509 import load_der_x509_certificate

    return load_der_x509_certificate(certificate).issuer.public_bytes()
