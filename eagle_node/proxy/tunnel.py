"""A client's connection after its ``CONNECT``: refused, handed over, or tunnelled to a server."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import cast

from eagle_node.common.accepted import disable_local_pacing, host_of, limit_unread_time
from eagle_node.common.budget import Claim, Pace, current_budget
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import monotonic

_LINGER_S = 2.0
"""Time for a refused client to read the response and close the connection."""
_IDLE_S = 900.0
"""A tunnel is closed after this time without traffic.

It is longer than clients' idle timeouts (Go: 90 s), and than a registry needs to finish an upload.
"""
_BUFFER = 256 << 10
"""Bytes that are buffered for a slow reader before the sender is paused."""
_CONNECT_BYTES = 24 << 10
"""What a ``CONNECT`` costs beside the bytes in its buffers."""
_QUIET_S = 5.0
"""A tunnel without traffic for so long is among the first to be closed for lack of memory."""
_BUSY_BYTES = 32 << 10
"""A tunnel delays a reload for `_QUIET_S` after its start, and each time that so much has passed.

A download does that without a gap. Heartbeats and log lines do not, and they never end.
"""
_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER with a timeout of 0: closing then sends a reset (socket(7))."""


class ConnectClient(asyncio.Protocol):
    """The connection of a ``CONNECT`` whose head has been read. It reads only in `receive`."""

    def __init__(self, transport: asyncio.Transport, received: bytes) -> None:
        self.transport = transport
        self._received = received
        self._changed = asyncio.Event()
        self.is_lost = False
        transport.pause_reading()
        transport.set_protocol(self)
        connection = transport.get_extra_info("socket")
        limit_unread_time(connection)
        disable_local_pacing(connection)
        self.claim = current_budget().connections.empty_claim(host_of(connection))
        """Its memory until it is handed over. The caller releases it."""

    @property
    def is_idle(self) -> bool:
        """Whether it has become a tunnel in which few bytes move, and none wait."""
        end = self.transport.get_protocol()
        if not isinstance(end, _TunnelEnd):
            return False
        return not (end.is_busy or end.other.is_busy)

    def charge(self, more: int = 0) -> None:
        """Charge the connection and ``more`` bytes to `claim`."""
        self.claim.resize(_CONNECT_BYTES + len(self._received) + more)

    def data_received(self, data: bytes) -> None:
        """Keep ``data``, and pause reading so that the buffer stays small."""
        self._received += data
        self.transport.pause_reading()
        self._changed.set()

    def connection_lost(self, _: Exception | None) -> None:
        """Set `is_lost`, and wake a reader that waits."""
        self.is_lost = True
        self._changed.set()

    def take(self) -> bytes:
        """The bytes that have arrived since the head, or since the last call."""
        taken = self._received
        self._received = b""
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


async def run_tunnel(
    client: asyncio.Transport,
    server: socket.socket,
    first: bytes,
    metrics: Metrics,
    idle_s: float = _IDLE_S,
    *,
    claim: Claim | None = None,
) -> None:
    """Copy in both directions until both connections are closed. ``first`` came from ``client``.

    If the tunnel is idle or cancelled, both connections are reset. ``claim`` follows its buffers.
    """
    to_client = _TunnelEnd(metrics, "client", claim)
    to_server = _TunnelEnd(metrics, "server", claim)
    ends = (to_client, to_server)
    to_client.other = to_server
    to_server.other = to_client
    if claim is not None:
        claim.pace = Pace(is_stalled=lambda: _is_stalled(ends))
    client.set_protocol(to_client)
    to_client.connection_made(client)
    try:
        await asyncio.get_running_loop().create_connection(lambda: to_server, sock=server)
        if to_client.transport is None:
            return
        if first:
            to_client.data_received(first)
        if not to_server.is_full:
            client.resume_reading()
        while open_ends := [end.lost for end in ends if not end.lost.done()]:
            left_s = max(end.active_at for end in ends) + idle_s - monotonic()
            if left_s <= 0:
                return
            await asyncio.wait(open_ends, timeout=left_s)
    finally:
        for end in ends:
            end.reset()


def _is_stalled(ends: Sequence[_TunnelEnd]) -> bool:
    is_quiet = all(monotonic() - end.active_at > _QUIET_S for end in ends)
    return is_quiet or any(end.is_full for end in ends)


class _TunnelEnd(asyncio.Protocol):
    """One connection of a tunnel. It writes what it receives to the other, with backpressure."""

    other: _TunnelEnd

    def __init__(self, metrics: Metrics, peer: str, claim: Claim | None) -> None:
        self._claim = claim
        self._bytes = metrics.tunnel_bytes.labels(f"from_{peer}")
        self.transport: asyncio.Transport | None = None
        self.active_at = monotonic()
        self._busy_at = self.active_at
        self._bytes_since_busy = 0
        self.is_full = False
        """Whether its write buffer is above the limit."""
        self.has_finished = False
        """Whether its peer will send no more."""
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def is_busy(self) -> bool:
        return self.is_full or monotonic() - self._busy_at <= _QUIET_S

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=_BUFFER)

    def data_received(self, data: bytes) -> None:
        self.active_at = monotonic()
        self._bytes_since_busy += len(data)
        if self._bytes_since_busy >= _BUSY_BYTES:
            self._busy_at = self.active_at
            self._bytes_since_busy = 0
        self._bytes.inc(len(data))
        if self.other.transport is not None:
            self.other.transport.write(data)
        self._charge()

    def _charge(self) -> None:
        if self._claim is not None:
            transports = filter(None, (self.transport, self.other.transport))
            self._claim.resize(_CONNECT_BYTES + sum(t.get_write_buffer_size() for t in transports))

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
        self._charge()

    def connection_lost(self, error: Exception | None) -> None:
        if error is not None or not self.has_finished:
            self.other.reset()
        elif self.other.transport is not None:
            self.other.transport.close()
        self.transport = None
        self.has_finished = True
        self.lost.set_result(None)

    def reset(self) -> None:
        if self.transport is not None:
            with suppress(OSError):
                sock = self.transport.get_extra_info("socket")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            self.transport.abort()
