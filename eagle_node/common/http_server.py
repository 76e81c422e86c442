"""Shared by all HTTP listeners: connection limits, sendfile(2), protection against web pages.

A web page can send requests to loopback and the local network (CSRF), and can read the responses by
DNS rebinding. ``Origin`` (RFC 6454), ``Sec-Fetch-Site`` (W3C Fetch Metadata) and ``Host`` reveal
such requests.

Outside loopback any ``Host`` may be valid, and browsers send no ``Sec-Fetch-Site`` over plain HTTP.
There ``Accept-Language`` identifies them: a page cannot omit it, and registry clients never send
it.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import resource
import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, BinaryIO

from aiohttp import web
from aiohttp.typedefs import Middleware
from msgspec import Struct

from eagle_node.common.tasks import TaskSet

log = logging.getLogger(__name__)
IDLE_TIMEOUT_S = 60.0
"""Time for a complete request to arrive on a new or idle connection."""
LISTENER_FILES = 8
"""A listener may use 1/N of the open file limit."""
LISTENER_CONNECTIONS = 16_384
"""Maximum per listener. Every node keeps one connection to a tracker."""
_HOST_SHARE = 4
"""A host that has more than 1/N of a listener's connections loses its own first."""
_LINGER_S = 60.0
"""Time for a client to read the rest of its last response."""
_IDLE_AFTER_S = 0.2
"""Time without requests after which a listener is idle."""
_ACCEPT_RETRY_S = 1.0
"""Delay after accept(2) fails, usually for lack of file descriptors."""
Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


def file_limit_share(part: int, *, maximum: int) -> int:
    """1/``part`` of the open file limit, at most ``maximum``, so that no listener uses it up."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return maximum if limit == resource.RLIM_INFINITY else max(8, min(maximum, limit // part))


class _Connection(Struct):
    host: str
    close: Callable[[], object]
    since: float = 0.0


class Connections:
    """Limits the connections of one listener to ``maximum``.

    A connection is idle until a complete request has arrived, and again after the response. It is
    closed after ``wait_s`` idle seconds. Above the limit, the connection that has been idle longest
    is closed. Active connections are never closed.
    """

    def __init__(self, maximum: int, *, wait_s: float = IDLE_TIMEOUT_S) -> None:
        self._maximum = maximum
        self._wait_s = wait_s
        self._all: dict[Hashable, _Connection] = {}
        self._idle: dict[Hashable, _Connection] = {}
        """Idle connections, oldest first."""
        self._hosts: Counter[str] = Counter()
        self._all_idle = asyncio.Event()
        """Set when the last request has been answered."""
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._all)

    def opened(self, key: Hashable, host: str, close: Callable[[], object]) -> None:
        """A connection was made; ``close`` ends it."""
        self._all[key] = _Connection(host, close)
        self._hosts[host] += 1
        self.mark_idle(key, close)
        if len(self._all) > self._maximum:
            self._close(self._to_close(host))

    def closed(self, key: Hashable) -> None:
        """Stop tracking a connection."""
        self._idle.pop(key, None)
        if (connection := self._all.pop(key, None)) is not None:
            self._hosts[connection.host] -= 1
            if not self._hosts[connection.host]:
                del self._hosts[connection.host]
        self._notify_if_idle()

    def mark_idle(self, key: Hashable, close: Callable[[], object]) -> None:
        """The connection waits for its next request."""
        connection = self._all.get(key)
        if connection is not None:
            connection.close, connection.since = close, asyncio.get_running_loop().time()
            self._idle.pop(key, None)
            self._idle[key] = connection
            self._notify_if_idle()
            self._start_timer()

    def mark_active(self, key: Hashable) -> None:
        """A complete request has arrived."""
        self._idle.pop(key, None)

    async def wait_idle(self) -> None:
        """Return once no request is being answered.

        Waits `_IDLE_AFTER_S` for a further request: a client may open one connection per range.
        """
        while self._is_busy:
            self._all_idle.clear()
            await self._all_idle.wait()
            await asyncio.sleep(_IDLE_AFTER_S)

    def _notify_if_idle(self) -> None:
        if not self._is_busy:
            self._all_idle.set()

    @property
    def _is_busy(self) -> bool:
        return len(self._all) > len(self._idle)

    def close_waiting(self) -> None:
        """Close all idle connections, at shutdown."""
        while self._idle:
            self._close(next(iter(self._idle)))
        if self._timer is not None:
            self._timer.cancel()

    def _to_close(self, host: str) -> Hashable:
        if self._hosts[host] * _HOST_SHARE > self._maximum:
            return next(key for key, each in self._idle.items() if each.host == host)
        return next(iter(self._idle))

    def _close(self, key: Hashable) -> None:
        connection = self._idle[key]
        self.closed(key)
        connection.close()

    def _start_timer(self) -> None:
        if self._timer is None and self._idle:
            due = next(iter(self._idle.values())).since + self._wait_s
            self._timer = asyncio.get_running_loop().call_at(due, self._expire)

    def _expire(self) -> None:
        self._timer = None
        before = asyncio.get_running_loop().time() - self._wait_s
        while self._idle:
            key, connection = next(iter(self._idle.items()))
            if connection.since > before:
                break
            self._close(key)
        self._start_timer()


class HttpServer(web.Server):
    """An aiohttp server with the limits of ``connections``.

    With ``streamed``, request bodies have no timeout. Otherwise a request is complete only with its
    body.
    """

    def __init__(
        self, handler: Handler, connections: Connections, *, streamed: bool, **options: Any
    ) -> None:
        super().__init__(self._handle, access_log=None, **options)
        self._handler = handler
        self._open = connections
        self._streamed = streamed

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        peer = transport.get_extra_info("peername")
        self._open.opened(handler, str(peer[0]) if peer else "", transport.abort)

    def connection_lost(
        self, handler: web.RequestHandler, exc: BaseException | None = None
    ) -> None:
        super().connection_lost(handler, exc)
        self._open.closed(handler)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        connection, is_answered = request.protocol, False

        def mark_active() -> None:
            if not is_answered:
                self._open.mark_active(connection)

        if self._streamed:
            mark_active()
        else:
            request.content.on_eof(mark_active)
        try:
            return await self._handler(request)
        finally:
            is_answered = True
            if connection.transport is not None:
                self._open.mark_idle(connection, partial(_end, connection.transport))


def _end(transport: asyncio.Transport) -> None:
    """Close after the last response is sent; abort if the client does not read it."""
    transport.close()
    asyncio.get_running_loop().call_later(_LINGER_S, transport.abort)


async def accept(
    listener: socket.socket,
    server: HttpServer,
    connections: Connections,
    tls: ssl.SSLContext | None,
) -> None:
    """Serve what connects to ``listener`` until cancelled; TLS handshakes count as connections."""
    loop = asyncio.get_running_loop()
    async with TaskSet() as handshakes:
        while True:
            try:
                accepted, peer = await loop.sock_accept(listener)
            except OSError as error:
                log.warning(
                    "no connection is accepted for %g s: %s", _ACCEPT_RETRY_S, error.strerror
                )
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            handshake = handshakes.spawn(_handshake(accepted, server, tls), name="connection")
            connections.opened(handshake, str(peer[0]), handshake.cancel)
            handshake.add_done_callback(connections.closed)


async def _handshake(
    accepted: socket.socket, server: HttpServer, tls: ssl.SSLContext | None
) -> None:
    """Run the TLS handshake, if any, and pass the socket to ``server``. Failures are ignored."""
    try:
        with suppress(OSError):
            await asyncio.get_running_loop().connect_accepted_socket(server, accepted, ssl=tls)
    except asyncio.CancelledError:
        accepted.close()
        raise


_MAX_SEND_BYTES = 4 << 20
"""Bytes per sendfile call, so that a fast client does not starve others. Also Linux's largest
socket buffer (tcp(7), ``tcp_wmem``).
"""
_MAX_INLINE_BYTES = 128 << 10
"""Up to this many bytes are sent without yielding to the event loop."""
_CHUNK = 256 << 10
"""Bytes per read with TLS: what asyncio's sslproto encrypts at once."""


async def send_slice(
    transport: asyncio.Transport | None,
    response: web.StreamResponse,
    file: BinaryIO,
    offset: int,
    length: int,
) -> int:
    """Like `send_file`, into the body of ``response``. Also works with TLS."""
    if transport is None or transport.is_closing():
        raise ConnectionResetError("the client has gone")
    if transport.get_extra_info("sslcontext") is None:
        return await send_file(transport, file, offset, length)
    sent = 0
    while sent < length:
        chunk = await asyncio.to_thread(
            os.pread, file.fileno(), min(_CHUNK, length - sent), offset + sent
        )
        if not chunk:
            break
        await response.write(chunk)
        sent += len(chunk)
    return sent


async def send_file(transport: asyncio.Transport, file: BinaryIO, offset: int, length: int) -> int:
    """Send a range of ``file``. Returns the bytes sent, which are fewer if the file ends early.

    Raises `ConnectionError` if the client has disconnected. asyncio's own sendfile costs two
    epoll_ctl calls per buffer.
    """
    if transport.get_write_buffer_size():
        # asyncio flushes the write buffer first.
        return await asyncio.get_running_loop().sendfile(transport, file, offset, length)
    sent = 0
    client: socket.socket = transport.get_extra_info("socket")
    with suppress(BlockingIOError, InterruptedError):
        sent = os.sendfile(client.fileno(), file.fileno(), offset, min(length, _MAX_SEND_BYTES))
    if sent == length:
        if length > _MAX_INLINE_BYTES:
            await asyncio.sleep(0)
        return sent
    sender = _FileSender(transport, file.fileno(), offset + sent, length - sent)
    try:
        return sent + await sender.result
    finally:
        sender.close()


class _FileSender:
    """Sends one range whenever the socket is writable.

    asyncio refuses to watch the descriptor of a transport; it watches a duplicate.
    """

    def __init__(self, transport: asyncio.Transport, file: int, offset: int, length: int) -> None:
        client: socket.socket = transport.get_extra_info("socket")
        self._loop = asyncio.get_running_loop()
        self._transport = transport
        self._file = file
        self._offset, self._stop, self._start = offset, offset + length, offset
        self.result: asyncio.Future[int] = self._loop.create_future()
        self._socket = os.dup(client.fileno())
        self._loop.add_writer(self._socket, self._on_writable)

    def close(self) -> None:
        """Leave the socket to its transport."""
        self._loop.remove_writer(self._socket)
        os.close(self._socket)

    def _on_writable(self) -> None:
        if self.result.done():
            return
        if self._transport.is_closing():
            self.result.set_exception(ConnectionResetError("the client has gone"))
            return
        wanted = min(_MAX_SEND_BYTES, self._stop - self._offset)
        try:
            sent = os.sendfile(self._socket, self._file, self._offset, wanted)
        except (BlockingIOError, InterruptedError):
            return
        except OSError as error:
            self.result.set_exception(error)
            return
        self._offset += sent
        if not sent or self._offset == self._stop:
            self.result.set_result(self._offset - self._start)


_OTHER_SITES = ("cross-site", "same-site")
"""Values of ``Sec-Fetch-Site``; "same-site" is another port of the same host, for example."""
_SAFE_METHODS = ("GET", "HEAD")


def csrf_error(
    method: str,
    headers: Mapping[str, str],
    *,
    names: tuple[str, ...] | None,
    has_pages: bool = False,
) -> str:
    """The reason to refuse a request from a web page, or "" if it is allowed.

    ``names`` are additional host names of a loopback listener; None allows any name. A server that
    ``has_pages`` also allows its own pages, and links from other sites. ``headers`` must be
    case-insensitive.
    """
    host = headers.get("Host")
    if names is not None and host is not None and not _is_allowed_host(host, names):
        return (
            f"this server is not called {host[:100]!r}: on loopback it answers to localhost and "
            "loopback addresses only"
        )
    if names is None and not has_pages and "Accept-Language" in headers and not _is_ip(host or ""):
        return "browsers may use this server by its IP address only, not by a name"
    followed = (headers.get("Sec-Fetch-Mode"), headers.get("Sec-Fetch-Dest"))
    if has_pages and method in _SAFE_METHODS and followed == ("navigate", "document"):
        return ""
    origin = headers.get("Origin")
    if origin is not None and not (has_pages and origin.partition("://")[2] == host):
        return f"pages of {origin[:100]!r} may not use this server"
    if headers.get("Sec-Fetch-Site") in _OTHER_SITES:
        return "pages of other sites may not use this server"
    return ""


def csrf_middleware(names: tuple[str, ...] | None) -> Middleware:
    """Apply `csrf_error` to a port that serves no pages."""

    @web.middleware
    async def guard(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if why := csrf_error(request.method, request.headers, names=names):
            raise web.HTTPForbidden(text=why)
        if request.method == "POST" and not is_json(request.content_type):
            raise web.HTTPUnsupportedMediaType(text="the body must be application/json")
        return await handler(request)

    return guard


def is_json(content_type: str) -> bool:
    """Whether a media type is JSON (RFC 6839 section 3.1), which needs a CORS preflight."""
    kind = content_type.partition(";")[0].strip().lower()
    return kind == "application/json" or (
        kind.startswith("application/") and kind.endswith("+json")
    )


@lru_cache(maxsize=256)
def _is_allowed_host(header: str, names: tuple[str, ...]) -> bool:
    """Whether a ``Host`` field names loopback or one of ``names``, on any port.

    Tunnels and port forwards arrive by another port. ``.localhost`` is loopback everywhere
    (RFC 6761 section 6.3).
    """
    host = _host_of(header)
    if _is_ip(header):
        return ipaddress.ip_address(host).is_loopback or host in names
    name = host.removesuffix(".")
    return name == "localhost" or name.endswith(".localhost") or name in names


def _is_ip(header: str) -> bool:
    """Whether a ``Host`` field is an IP address, which rules out DNS rebinding."""
    try:
        ipaddress.ip_address(_host_of(header))
    except ValueError:
        return False
    return True


def _host_of(header: str) -> str:
    """A ``Host`` field without its port."""
    host = header.strip().lower()
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0] if host.count(":") == 1 else host
