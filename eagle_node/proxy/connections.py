"""A client's connection: who the client is, whether it starts with ``CONNECT``, and tunnels.

aiohttp cannot give a connection back once it has read from it. So the first eight bytes are read
here. Unless they start a ``CONNECT``, aiohttp takes the connection over.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import cast

from aiohttp import hdrs, web

from eagle_node.common.dial import NamedBy
from eagle_node.common.http_server import Connections
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import monotonic
from eagle_node.registry.credentials import Credentials, client_credentials

_CONNECT = b"CONNECT "
_MAX_HEAD_SIZE = 16 << 10
_LINGER_S = 2.0
"""Time for a refused client to read the response and close the connection."""
_IDLE_S = 900.0
"""A tunnel is closed after this time without traffic.

It is longer than clients' idle timeouts (Go: 90 s), and than a registry needs to finish an upload.
"""
_BUFFER = 256 << 10
"""Bytes that are buffered for a slow reader before the sender is paused."""
_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER with a timeout of 0: closing then sends a reset (socket(7))."""


def client_location(transport: asyncio.Transport | None) -> NamedBy:
    """Whether the client runs on this host or on another one."""
    return NamedBy.peer(None if transport is None else transport.get_extra_info("peername"))


def credentials_of(request: web.BaseRequest) -> Credentials:
    return client_credentials(request.headers.get(hdrs.AUTHORIZATION))


def may_push(request: web.BaseRequest) -> bool:
    """Whether the request may be the existence check of a push, which must not be cached.

    containerd sends ``ns`` to mirrors, and uses mirrors only for pulls.
    """
    return request.method == hdrs.METH_HEAD and "ns" not in request.query


class ProtocolDetector(asyncio.Protocol):
    """Reads a new connection until its protocol is known.

    ``on_connect`` gets the head of a ``CONNECT``, with reading paused.
    """

    transport: asyncio.Transport

    def __init__(
        self,
        make_http: Callable[[], asyncio.Protocol],
        on_connect: Callable[[ProtocolDetector, bytes], None],
        connections: Connections,
    ) -> None:
        self._make_http = make_http
        self._on_connect = on_connect
        self._connections = connections
        self._received = b""
        self._has_head = False
        self._changed = asyncio.Event()
        self.is_lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        peer = self.transport.get_extra_info("peername")
        self._connections.opened(self, str(peer[0]) if peer else "", self.transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._has_head:
            self.transport.pause_reading()
            self._changed.set()
        elif not _CONNECT.startswith(self._received[: len(_CONNECT)]):
            self._connections.closed(self)
            http = self._make_http()
            self.transport.set_protocol(http)
            http.connection_made(self.transport)
            http.data_received(self.take())
        elif b"\r\n\r\n" in self._received or len(self._received) > _MAX_HEAD_SIZE:
            head, end, self._received = self._received.partition(b"\r\n\r\n")
            self._has_head = True
            self.transport.pause_reading()
            self._connections.closed(self)
            self._on_connect(self, head + end)

    def connection_lost(self, _: Exception | None) -> None:
        self.is_lost = True
        self._connections.closed(self)
        self._changed.set()

    def take(self) -> bytes:
        """The bytes that have arrived since the head, or since the last call."""
        taken, self._received = self._received, b""
        return taken

    async def receive(self, timeout_s: float) -> bytes:
        """Like `take`, but waits for bytes. They are empty after a timeout or a disconnect."""
        if not self._received and not self.is_lost:
            self._changed.clear()
            self.transport.resume_reading()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._changed.wait()
            self.transport.pause_reading()
        return self.take()

    def refuse(self, status: HTTPStatus, reason: str) -> None:
        """Send an error response and close the connection.

        The reason is also in the status line, because Go's clients show nothing else of a response
        to ``CONNECT``.
        """
        text = "".join(each if " " <= each <= "~" else "?" for each in reason)
        body = f"{text}\n"
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}: {text[:300]}\r\nContent-Type: text/plain\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        )
        self.close_after((head + body).encode("ascii"))

    def close_after(self, last: bytes) -> None:
        """Send ``last``, and close the connection after the client has closed it."""
        if self.is_lost:
            return
        self.transport.set_protocol(_LingeringClose(self.transport))
        self.transport.write(last)
        try:
            self.transport.write_eof()
        except OSError:  # the client disconnected while reading was paused
            self.transport.abort()
            return
        self.transport.resume_reading()


class _LingeringClose(asyncio.Protocol):
    """Discards input until the client closes the connection, or for `_LINGER_S`.

    Closing with unread input would send a TCP reset, and the client could lose the response.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._timer = asyncio.get_running_loop().call_later(_LINGER_S, transport.abort)

    def connection_lost(self, _: Exception | None) -> None:
        self._timer.cancel()


class Tunnel:
    """Copies between a client's connection and a server's, in both directions."""

    def __init__(self, metrics: Metrics, *, idle_s: float = _IDLE_S) -> None:
        self._idle_s = idle_s
        self._client, self._server = _TunnelEnd(metrics, "client"), _TunnelEnd(metrics, "server")
        self._client.other, self._server.other = self._server, self._client

    async def run(self, client: asyncio.Transport, server: socket.socket, first: bytes) -> None:
        """Returns when both connections are closed. If it is idle or cancelled, both are reset.

        ``first`` was already read from ``client``, whose reading is paused.
        """
        ends = (self._client, self._server)
        client.set_protocol(self._client)
        self._client.connection_made(client)
        try:
            await asyncio.get_running_loop().create_connection(lambda: self._server, sock=server)
            if self._client.transport is None:
                return
            if first:
                self._client.data_received(first)
            if not self._server.is_full:
                client.resume_reading()
            while open_ends := [end.lost for end in ends if not end.lost.done()]:
                left_s = max(end.active_at for end in ends) + self._idle_s - monotonic()
                if left_s <= 0:
                    return
                await asyncio.wait(open_ends, timeout=left_s)
        finally:
            for end in ends:
                end.reset()


class _TunnelEnd(asyncio.Protocol):
    """One connection of a tunnel. It writes what it receives to the other, with backpressure."""

    other: _TunnelEnd

    def __init__(self, metrics: Metrics, peer: str) -> None:
        self._bytes = metrics.tunnel_bytes.labels(f"from_{peer}")
        self.transport: asyncio.Transport | None = None
        self.active_at = monotonic()
        self.is_full = False
        """Whether its write buffer is above the limit."""
        self.has_finished = False
        """Whether its peer will send no more."""
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=_BUFFER)

    def data_received(self, data: bytes) -> None:
        self.active_at = monotonic()
        self._bytes.inc(len(data))
        if self.other.transport is not None:
            self.other.transport.write(data)

    def eof_received(self) -> bool:
        """Forward the half-close. The connection stays open until the other peer has finished."""
        self.has_finished = True
        if self.other.transport is not None:
            self.other.transport.write_eof()
        return not self.other.has_finished

    def pause_writing(self) -> None:
        self.is_full = True
        if self.other.transport is not None:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        self.is_full = False
        if self.other.transport is not None:
            self.other.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        if error is not None or not self.has_finished:
            self.other.reset()
        elif self.other.transport is not None:
            self.other.transport.close()
        self.transport, self.has_finished = None, True
        self.lost.set_result(None)

    def reset(self) -> None:
        if self.transport is not None:
            with suppress(OSError):
                sock = self.transport.get_extra_info("socket")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            self.transport.abort()
