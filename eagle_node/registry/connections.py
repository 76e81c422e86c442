"""GET requests whose bodies threads read: those for blobs.

aiohttp would take each byte through the event loop, which limits a seeder to a few hundred MB/s.
Here the loop connects and exchanges the heads, with h11. Then a thread owns the socket, and
receives into its own buffer. All errors are `OSError`s.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

import h11
from msgspec import Struct
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common import clock
from eagle_node.common.budget import current_budget
from eagle_node.common.dial import NamedBy
from eagle_node.common.net import Address, address_of, first_line
from eagle_node.common.tasks import monotonic
from eagle_node.common.thread_socket import EndOfStream, IdleConnections, ThreadSocket
from eagle_node.common.threads import start_thread
from eagle_node.registry.endpoints import OutboundProxy

MAX_HEAD = 1 << 20
"""Bytes of a response's headers."""
MAX_FIELD = 128 << 10
"""Bytes of one header, or of a URL. Signed URLs and tokens of some tens of KiB are in use."""
_ACK_MS = 3000
"""TCP has sent a request four times by then, or twice on a slow path (RFC 6298)."""
_STEP = 64 << 10
"""Bytes that are parsed at a time: of a head, or of a body without a length."""
_COLLECT_S = 0.1
"""On a slow link bytes collect for so long, or each packet would wake the thread."""
_POLL_S = 0.25
"""A thread that waits for bytes notices a closed response within this time."""
CLOSED_EARLY = "connection closed without a response"
CLOSED_IN_BODY = "connection closed in the middle of the body"


class HttpError(OSError):
    """The server does not keep to HTTP."""


class ProxyRefusal(OSError):
    """A proxy has answered a CONNECT with an error."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(status, reason)
        self.status = status
        self.message = reason


class Route(Struct, frozen=True):
    """How a server is reached. Only requests with the same route share a connection."""

    origin: URL
    named_by: NamedBy
    tls: ssl.SSLContext | None
    proxy: Address | None


Dial = Callable[[Address, NamedBy], Awaitable[socket.socket]]
"""Connects to an address that the `NamedBy` may reach."""


def expect_acks(sock: socket.socket) -> None:
    """Make ``sock`` fail soon if a request is not acknowledged: a NAT may have forgotten it."""
    with suppress(OSError):  # it is closed already
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _ACK_MS)


class Connections:
    """Sends requests, and keeps idle connections until `close`."""

    def __init__(self, dial: Dial, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._dial = dial
        self._idle = IdleConnections[Route, ThreadSocket]()

    def close(self) -> None:
        """Close the idle connections."""
        self._idle.close()

    async def get(
        self,
        url: URL,
        headers: Mapping[str, str],
        *,
        named_by: NamedBy,
        tls: ssl.SSLContext | None,
        proxy: OutboundProxy | None,
    ) -> ThreadResponse:
        """The response, whatever its status. The caller limits the wait for it.

        An idle connection may be closed or lost at any time. The request is then sent once more.
        Raises `OSError`.
        """
        route = Route(url.origin(), named_by, tls, proxy.address if proxy else None)
        target = str(url) if proxy and tls is None else url.raw_path_qs
        headers = {"Host": url.host_port_subcomponent or "", **headers}
        connection = self._idle.take(route)
        if connection is not None:
            expect_acks(connection.socket)
        is_last_attempt = False
        while True:
            connection = connection or await self._connect(route, proxy)
            try:
                parser, head = await _exchange(connection, "GET", target, headers)
            except (ConnectionError, TimeoutError) as error:
                if is_last_attempt:
                    raise HttpError(CLOSED_EARLY) from error
                connection = None
                is_last_attempt = True
                continue
            return ThreadResponse(connection, parser, head, self._timeout_s, self._keeper(route))

    def _keeper(self, route: Route) -> Callable[[ThreadSocket], None]:
        return lambda connection: self._idle.keep(route, connection)

    async def _connect(self, route: Route, proxy: OutboundProxy | None) -> ThreadSocket:
        server = address_of(route.origin)
        connection = ThreadSocket(await self._dial(route.proxy or server, route.named_by))
        if route.tls is None:
            return connection
        try:
            if proxy is not None:
                headers = {"Host": str(server), **proxy.headers}
                async with clock.timeout(self._timeout_s):
                    _, head = await _exchange(connection, "CONNECT", str(server), headers)
                if not 200 <= head.status_code < 300:
                    raise ProxyRefusal(head.status_code, head.reason.decode(errors="replace"))
            async with clock.timeout(self._timeout_s):
                await connection.start_tls(route.tls, server=False, name=server.host.rstrip("."))
        except BaseException:
            connection.close()
            raise
        return connection


async def _exchange(
    connection: ThreadSocket, method: str, target: str, headers: Mapping[str, str]
) -> tuple[h11.Connection, h11.Response]:
    """Send a request, and read the head of its response. A failure closes the connection."""
    parser = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_HEAD)
    fields = [
        (name.encode(), value.encode("utf-8", "surrogateescape")) for name, value in headers.items()
    ]
    try:
        request = parser.send(h11.Request(method=method, target=target, headers=fields))
        parser.send(h11.EndOfMessage())
        await connection.send(request)
        return parser, await _read_head(connection, parser, headers["Host"])
    except BaseException as error:
        connection.close()
        if isinstance(error, h11.LocalProtocolError):  # its text may have the credentials
            raise HttpError("the request has a malformed header") from None
        if isinstance(error, h11.RemoteProtocolError):
            reason = first_line(str(error)).partition(":")[0]  # the rest may echo the request
            raise HttpError(f"its response is not HTTP: {reason}") from error
        raise


async def _read_head(connection: ThreadSocket, parser: h11.Connection, host: str) -> h11.Response:
    """Raises `Overloaded` if the budget needs its bytes."""
    async with current_budget().documents.charged(host, 0) as claim:
        received = 0
        while not isinstance(event := parser.next_event(), h11.Response):
            if event is h11.NEED_DATA:
                claim.resize(received)
                data = await connection.read_some(_STEP)
                received += len(data)
                parser.receive_data(data)
            else:
                await asyncio.sleep(0)  # a 1xx
    return event


class ThreadResponse:
    """A response whose body is not read yet. The caller must `release` it."""

    def __init__(
        self,
        connection: ThreadSocket,
        parser: h11.Connection,
        head: h11.Response,
        timeout_s: float,
        keep: Callable[[ThreadSocket], None],
    ) -> None:
        self._connection = connection
        self._parser = parser
        self._timeout_s = timeout_s
        self._keep = keep
        self.status = head.status_code
        self.raw_headers = head.headers.raw_items()
        self.headers = CIMultiDict(
            (name.decode(), value.decode("utf-8", "surrogateescape"))
            for name, value in self.raw_headers
        )
        self.sender = NamedBy.peer(connection.peer)
        """Whether the server runs on this host."""
        self._left = _body_length(self.status, self.headers)
        """Bytes of the body that the socket still has; None if h11 has to find its end."""
        self._unread = memoryview(b"")
        if self._left is not None:
            self._unread = memoryview(parser.trailing_data[0])[: self._left]
            self._left -= len(parser.trailing_data[0])
        is_kept = "close" not in self.headers.get("Connection", "").lower()
        self._is_reusable = is_kept and head.http_version == b"1.1" and self._left is not None
        self._is_released = False

    def release(self) -> None:
        """Keep the connection if all of the body has arrived, else end it. A reader fails then."""
        if self._is_released:
            return
        self._is_released = True
        if self._is_reusable and self._left == 0 and not self._connection.is_in_use:
            self._keep(self._connection)
        else:
            self._connection.abort()

    async def read_some(self) -> bytes:
        """The next bytes, for the event loop; empty at the end."""
        if self._has_arrived:
            data = bytes(self._unread)
            self._unread = self._unread[len(data) :]
            return data
        buffer = memoryview(bytearray(_STEP))
        return bytes(buffer[: await start_thread(self.read_into, buffer, self._timeout_s)])

    def read_into(self, buffer: memoryview, timeout_s: float) -> int:
        """Fill ``buffer`` with what arrives soon: at least one byte, or none at the end; blocks.

        Raises `TimeoutError` if the server stalls for ``timeout_s``.
        """
        filled = self._take_unread(buffer)
        if filled == len(buffer) or self._has_arrived:
            return filled
        with self._connection.in_use():
            began = monotonic()
            silence = clock.Stopwatch()
            while filled < len(buffer) and (self._unread or not self._has_arrived):
                try:
                    count = self._take_unread(buffer[filled:]) or self._receive(buffer[filled:])
                except OSError:
                    if filled:  # the next call fails again
                        break
                    raise
                filled += count
                if count or self._has_arrived:
                    continue
                if (collect_s := began + _COLLECT_S - monotonic()) > 0:
                    wanted = min(len(buffer) - filled, self._left or 1)
                    self._connection.wait_readable(wanted, collect_s)
                elif filled:
                    break
                else:
                    is_readable = self._connection.wait_readable(1, min(_POLL_S, timeout_s))
                    if not is_readable and silence.elapsed_s >= timeout_s:
                        raise TimeoutError
        return filled

    @property
    def _has_arrived(self) -> bool:
        return self._left is not None and self._left <= 0

    def _take_unread(self, buffer: memoryview) -> int:
        count = min(len(buffer), len(self._unread))
        buffer[:count] = self._unread[:count]
        self._unread = self._unread[count:]
        return count

    def _receive(self, buffer: memoryview) -> int:
        """Read what has arrived, which may be nothing."""
        try:
            if self._left is None:
                return self._parse(buffer)
            count = self._connection.read_into(buffer[: self._left])
        except (EndOfStream, h11.RemoteProtocolError) as error:
            raise HttpError(CLOSED_IN_BODY) from error
        self._left -= count
        return count

    def _parse(self, buffer: memoryview) -> int:
        """As `_receive`, for a body in chunks, or one that ends with the connection."""
        while True:
            match self._parser.next_event():
                case h11.Data(data=data):
                    self._unread = memoryview(data)
                    return self._take_unread(buffer)
                case h11.EndOfMessage():
                    self._left = 0
                    return 0
            raw = memoryview(bytearray(_STEP))
            try:
                if not (count := self._connection.read_into(raw)):
                    return 0
            except EndOfStream:
                count = 0
            self._parser.receive_data(bytes(raw[:count]))


def _body_length(status: int, headers: Mapping[str, str]) -> int | None:
    """RFC 9112 section 6.3. h11 has checked the headers."""
    if status in (204, 304):
        return 0
    if "Transfer-Encoding" in headers or "Content-Length" not in headers:
        return None
    return int(headers["Content-Length"])
