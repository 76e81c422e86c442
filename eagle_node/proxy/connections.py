"""Detects whether a connection starts with ``CONNECT``, and joins two connections to a tunnel.

aiohttp cannot give a connection back once it has read from it. So the first eight bytes are read
here. Unless they start a ``CONNECT``, aiohttp takes the connection over.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable
from typing import Final, cast

from eagle_node.common.dial import NamedBy
from eagle_node.common.http_server import Connections
from eagle_node.common.metrics import Metrics

_LINGER_S = 2.0
"""Time for a refused client to read the response and close the connection."""
_CONNECT = b"CONNECT "
_END = b"\r\n\r\n"
_MAX_HEAD_SIZE = 16 << 10
ESTABLISHED = b"HTTP/1.1 200 Connection established\r\n\r\n"


class ProtocolDetector(asyncio.Protocol):
    """Reads a new connection until its protocol is known."""

    def __init__(
        self,
        make_http: Callable[[], asyncio.Protocol],
        on_connect: Callable[[ProtocolDetector, bytes], None],
        connections: Connections,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._make_http = make_http
        self._on_connect: Callable[[ProtocolDetector, bytes], None] | None = on_connect
        self._connections = connections
        self._received = b""
        self._more: asyncio.Future[None] | None = None
        self.transport: asyncio.Transport
        """The client's connection."""
        self.is_lost = False

    @property
    def caller(self) -> NamedBy:
        return NamedBy.peer(self.transport.get_extra_info("peername"))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        peer = self.transport.get_extra_info("peername")
        self._connections.opened(self, str(peer[0]) if peer else "", self.transport.abort)

    def data_received(self, data: bytes) -> None:
        if self._on_connect is None:
            self._received += data
            self.transport.pause_reading()
            self._wake()
            return
        self._received += data
        if not self._received.startswith(_CONNECT[: len(self._received)]):
            self._switch_to_http()
            return
        end = self._received.find(_END)
        if end < 0 and len(self._received) <= _MAX_HEAD_SIZE:
            return
        head = self._received[: end + len(_END)] if end >= 0 else self._received
        self._received = self._received[len(head) :]
        on_connect, self._on_connect = self._on_connect, None
        self.transport.pause_reading()
        self._connections.closed(self)
        on_connect(self, head)

    def eof_received(self) -> None:
        """The client closed its side before it sent a request: close the connection."""
        self.is_lost = True
        self._wake()

    def connection_lost(self, _: Exception | None) -> None:
        self.is_lost = True
        self._connections.closed(self)
        self._wake()

    async def first_bytes(self, timeout_s: float) -> bytes:
        """The bytes after the request head. They are empty after a timeout or a disconnect.

        Reading is paused afterwards.
        """
        if not self._received and not self.is_lost:
            self._more = self._loop.create_future()
            self.transport.resume_reading()
            try:
                async with asyncio.timeout(timeout_s):
                    await self._more
            except TimeoutError:
                self.transport.pause_reading()
            finally:
                self._more = None
        return self.take()

    def take(self) -> bytes:
        taken, self._received = self._received, b""
        return taken

    def refuse(self, status: int, phrase: str, reason: str) -> None:
        """Send an error response and close the connection.

        The reason is also in the status line, because Go's clients show nothing else of a response
        to ``CONNECT``.
        """
        text = "".join(each if " " <= each <= "~" else "?" for each in reason)
        body = f"{text}\n"
        head = (
            f"HTTP/1.1 {status} {phrase}: {text[:300]}\r\nContent-Type: text/plain\r\n"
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

    def _switch_to_http(self) -> None:
        self._connections.closed(self)
        http = self._make_http()
        self.transport.set_protocol(http)
        http.connection_made(self.transport)
        http.data_received(self.take())

    def _wake(self) -> None:
        if self._more is not None and not self._more.done():
            self._more.set_result(None)


class _LingeringClose(asyncio.Protocol):
    """Discards input until the client closes the connection, or for `_LINGER_S`.

    Closing with unread input would send a TCP reset, and the client could lose the response.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(_LINGER_S, transport.abort)

    def connection_lost(self, _: Exception | None) -> None:
        self._timer.cancel()


IDLE_S = 900.0
"""A tunnel is closed after this time without traffic.

It is longer than clients' idle timeouts (Go: 90 s), and than a registry needs to finish an upload.
"""
_BUFFER = 256 << 10
"""Bytes that are buffered for a slow reader before the sender is paused."""
_RESET: Final = struct.pack("ii", 1, 0)
"""SO_LINGER with a timeout of 0: closing then sends a reset (socket(7))."""


class Tunnel:
    """Joins a client's connection to a server's; `ended` is done once both are closed."""

    def __init__(self, metrics: Metrics, *, idle_s: float = IDLE_S) -> None:
        self._loop = asyncio.get_running_loop()
        self._idle_s = idle_s
        self._last_activity = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self.client = TunnelEnd(self, metrics, "from_client")
        self.server = TunnelEnd(self, metrics, "from_server")
        self.client.other, self.server.other = self.server, self.client

    async def join(self, client: asyncio.Transport, server: socket.socket, first: bytes) -> None:
        """Start to copy in both directions. ``first`` was already read from the client.

        ``server`` is connected; reading of ``client`` is paused.
        """
        client.set_protocol(self.client)
        self.client.connection_made(client)
        self._check_idle()
        await self._loop.create_connection(lambda: self.server, sock=server)
        if self.client.transport is None:
            self.server.reset()
            return
        if first:
            self.client.data_received(first)
        if not self.server.is_full:
            client.resume_reading()

    def abort(self) -> None:
        for end in (self.client, self.server):
            end.reset()

    def record_activity(self) -> None:
        self._last_activity = self._loop.time()

    def check_ended(self) -> None:
        """Close the tunnel if both ends have finished. Called when one of them does."""
        ends = (self.client, self.server)
        if all(end.has_finished for end in ends):
            for end in ends:
                end.close()
        if all(end.transport is None for end in ends) and not self.ended.done():
            self.ended.set_result(None)
            if self._timer is not None:
                self._timer.cancel()

    def _check_idle(self) -> None:
        left = self._last_activity + self._idle_s - self._loop.time()
        if left <= 0:
            self.abort()
        else:
            self._timer = self._loop.call_later(left, self._check_idle)


class TunnelEnd(asyncio.Protocol):
    """One connection of a tunnel. It writes what it receives to the other, with backpressure."""

    other: TunnelEnd

    def __init__(self, tunnel: Tunnel, metrics: Metrics, direction: str) -> None:
        self._tunnel = tunnel
        self._bytes = metrics.tunnel_bytes.labels(direction)
        self.transport: asyncio.Transport | None = None
        self.is_full = False
        """Whether its write buffer is above the limit."""
        self.has_finished = False
        """Whether its peer will send no more."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=_BUFFER)

    def data_received(self, data: bytes) -> None:
        self._tunnel.record_activity()
        self._bytes.inc(len(data))
        if self.other.transport is not None:
            self.other.transport.write(data)

    def eof_received(self) -> bool:
        """Forward the half-close. The peer may still receive."""
        if self.has_finished:
            return True
        self.has_finished = True
        if self.other.transport is not None and self.other.transport.can_write_eof():
            self.other.transport.write_eof()
        self._tunnel.check_ended()
        return True

    def pause_writing(self) -> None:
        self.is_full = True
        if self.other.transport is not None:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        self.is_full = False
        if self.other.transport is not None:
            self.other.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        is_aborted = error is not None or not self.has_finished
        self.transport = None
        self.has_finished = True
        if is_aborted:
            self.other.reset()
        else:
            self.other.close()
        self._tunnel.check_ended()

    def close(self) -> None:
        if self.transport is not None:
            self.transport.close()

    def reset(self) -> None:
        if self.transport is not None:
            reset(self.transport)


def reset(transport: asyncio.Transport) -> None:
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.fileno() >= 0:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    transport.abort()
