"""What all HTTP listeners need: limits for connections, sendfile(2), protection from web pages.

A page can send requests to loopback and to the local network blindly (CSRF), and read the answers
once its own name is made to resolve to there (DNS rebinding). Browsers say whose page it is in
``Origin`` (RFC 6454) and ``Sec-Fetch-Site`` (W3C Fetch Metadata), and by which name they know the
server in ``Host``. Programs that are no browsers send neither of the first two.

Off loopback a node may have any name, so ``Host`` does not tell a page that has made its own name
resolve to the node, and over plain HTTP browsers send no ``Sec-Fetch-Site``. But they send
``Accept-Language``, which a page can change and not leave out, and which no registry client sends.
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
WAIT_S = 60.0
"""For a whole request, from the connection's start or its last answer on."""
LISTENER_FILES = 8
"""One in so many of the files that the process may open are for the connections of a listener."""
LISTENER_CONNECTIONS = 16_384
"""At most: each node of a cluster keeps one to a tracker."""
_HOST_SHARE = 4
"""A host with more than one in so many of a listener's connections makes room for its own."""
_LINGER_S = 60.0
"""For a client to take the end of its last answer."""
_QUIET_S = 0.2
"""How long no request may be answered before a listener is quiet."""
_PAUSE_S = 1.0
"""Until the next attempt, when no more files can be opened."""
Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


def file_limit_share(part: int, *, maximum: int) -> int:
    """One in ``part`` of the files that this process may open, but not more than ``maximum``.

    Whoever opens connections to one listener must leave files to the others.
    """
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return maximum if limit == resource.RLIM_INFINITY else max(8, min(maximum, limit // part))


class _Connection(Struct):
    host: str
    close: Callable[[], object]
    since: float = 0.0


class Connections:
    """The connections of one listener, at most ``maximum``, as far as they can be closed.

    A connection waits until it has a whole request, and again after the answer. One that has waited
    for ``wait_s`` is closed; where there is one too many, so is the one that has waited longest. A
    request that is being answered is never cut off.
    """

    def __init__(self, maximum: int, *, wait_s: float = WAIT_S) -> None:
        self._most = maximum
        self._wait_s = wait_s
        self._all: dict[Hashable, _Connection] = {}
        self._waiting: dict[Hashable, _Connection] = {}
        """Those of them that wait, the longest first."""
        self._hosts: Counter[str] = Counter()
        self._rests = asyncio.Event()
        """Set when the last request has been answered."""
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._all)

    def opened(self, key: Hashable, host: str, close: Callable[[], object]) -> None:
        """A connection was made; ``close`` ends it."""
        self._all[key] = _Connection(host, close)
        self._hosts[host] += 1
        self.waits(key, close)
        if len(self._all) > self._most:
            self._close(self._to_close(host))

    def closed(self, key: Hashable) -> None:
        """It has ended, or is somebody else's now."""
        self._waiting.pop(key, None)
        if (connection := self._all.pop(key, None)) is not None:
            self._hosts[connection.host] -= 1
            if not self._hosts[connection.host]:
                del self._hosts[connection.host]
        self._note_rest()

    def waits(self, key: Hashable, close: Callable[[], object]) -> None:
        """The next request may come."""
        connection = self._all.get(key)
        if connection is not None:
            connection.close, connection.since = close, asyncio.get_running_loop().time()
            self._waiting.pop(key, None)
            self._waiting[key] = connection
            self._note_rest()
            self._arm()

    def works(self, key: Hashable) -> None:
        """A whole request is here."""
        self._waiting.pop(key, None)

    async def wait_idle(self) -> None:
        """Return once no request is being answered.

        One that comes within `_QUIET_S` after the last belongs to the same client: who reads a file
        in ranges may make a connection for each.
        """
        while self._is_busy:
            self._rests.clear()
            await self._rests.wait()
            await asyncio.sleep(_QUIET_S)

    def _note_rest(self) -> None:
        if not self._is_busy:
            self._rests.set()

    @property
    def _is_busy(self) -> bool:
        return len(self._all) > len(self._waiting)

    def close_waiting(self) -> None:
        """End those on which nothing is asked; the listener is closed."""
        while self._waiting:
            self._close(next(iter(self._waiting)))
        if self._timer is not None:
            self._timer.cancel()

    def _to_close(self, host: str) -> Hashable:
        if self._hosts[host] * _HOST_SHARE > self._most:
            return next(key for key, each in self._waiting.items() if each.host == host)
        return next(iter(self._waiting))

    def _close(self, key: Hashable) -> None:
        connection = self._waiting[key]
        self.closed(key)
        connection.close()

    def _arm(self) -> None:
        if self._timer is None and self._waiting:
            due = next(iter(self._waiting.values())).since + self._wait_s
            self._timer = asyncio.get_running_loop().call_at(due, self._expire)

    def _expire(self) -> None:
        self._timer = None
        before = asyncio.get_running_loop().time() - self._wait_s
        while self._waiting:
            key, connection = next(iter(self._waiting.items()))
            if connection.since > before:
                break
            self._close(key)
        self._arm()


class HttpServer(web.Server):
    """aiohttp's server of ``handler``, whose connections are counted among ``connections``.

    ``streamed``: bodies are read as they come, for as long as that takes; else they are a part of
    the request, which must be whole in time.
    """

    def __init__(
        self, handler: Handler, connections: Connections, *, streamed: bool, **options: Any
    ) -> None:
        super().__init__(self._answer, access_log=None, **options)
        self._answer_to = handler
        self._open = connections
        self._streamed = streamed

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Count it."""
        super().connection_made(handler, transport)
        peer = transport.get_extra_info("peername")
        self._open.opened(handler, str(peer[0]) if peer else "", transport.abort)

    def connection_lost(
        self, handler: web.RequestHandler, exc: BaseException | None = None
    ) -> None:
        """Count it no longer."""
        super().connection_lost(handler, exc)
        self._open.closed(handler)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        connection, is_answered = request.protocol, False

        def works() -> None:
            if not is_answered:
                self._open.works(connection)

        if self._streamed:
            works()
        else:
            request.content.on_eof(works)
        try:
            return await self._answer_to(request)
        finally:
            is_answered = True
            if connection.transport is not None:
                self._open.waits(connection, partial(_end, connection.transport))


def _end(transport: asyncio.Transport) -> None:
    """Close it once the last answer is sent, which a client that does not read cannot hold up."""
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
                log.warning("no connection is accepted for %g s: %s", _PAUSE_S, error.strerror)
                await asyncio.sleep(_PAUSE_S)
                continue
            greeting = handshakes.spawn(_greet(accepted, server, tls), name="connection")
            connections.opened(greeting, str(peer[0]), greeting.cancel)
            greeting.add_done_callback(connections.closed)


async def _greet(accepted: socket.socket, server: HttpServer, tls: ssl.SSLContext | None) -> None:
    """Make a connection of what was accepted; who breaks it off, or is no TLS client, is left."""
    try:
        with suppress(OSError):
            await asyncio.get_running_loop().connect_accepted_socket(server, accepted, ssl=tls)
    except asyncio.CancelledError:
        accepted.close()
        raise


_TURN = 4 << 20
"""Bytes of one turn, so that a client that takes everything at once leaves some to the others; also
what Linux lets a socket buffer grow to (tcp(7), ``tcp_wmem``)."""
_AT_ONCE = 64 << 10
"""Bytes that are sent without waiting for a turn, if the socket has room."""
_CHUNK = 256 << 10
"""Bytes read at a time: what TLS encrypts in one go (asyncio's sslproto), worth a thread's turn."""


async def send_slice(
    transport: asyncio.Transport | None,
    response: web.StreamResponse,
    file: BinaryIO,
    offset: int,
    length: int,
) -> int:
    """Send bytes of ``file`` in the body of ``response``; how many, fewer when it is shorter.

    `ConnectionError` when the client has gone.
    """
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
    """Send ``length`` bytes of ``file`` from ``offset``; how many, fewer when the file is shorter.

    asyncio's own sendfile tells epoll twice of every buffer that it fills. `ConnectionError` when
    the client has gone.
    """
    if transport.get_write_buffer_size():
        # It waits until what was written before is out.
        return await asyncio.get_running_loop().sendfile(transport, file, offset, length)
    sent = 0
    if length <= _AT_ONCE:
        client: socket.socket = transport.get_extra_info("socket")
        with suppress(BlockingIOError, InterruptedError):
            sent = os.sendfile(client.fileno(), file.fileno(), offset, length)
        if sent == length:
            return sent
    sending = _Sending(transport, file.fileno(), offset + sent, length - sent)
    try:
        return sent + await sending.result
    finally:
        sending.close()


class _Sending:
    """One run of bytes; writes whenever the socket has room.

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
        self._loop.add_writer(self._socket, self._more)

    def close(self) -> None:
        """Leave the socket to its transport."""
        self._loop.remove_writer(self._socket)
        os.close(self._socket)

    def _more(self) -> None:
        if self.result.done():
            return
        if self._transport.is_closing():
            self.result.set_exception(ConnectionResetError("the client has gone"))
            return
        wanted = min(_TURN, self._stop - self._offset)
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


_OTHERS = ("cross-site", "same-site")
"""Values of ``Sec-Fetch-Site``; "same-site" is another port of the same host, for example."""
_SAFE = ("GET", "HEAD")


def csrf_error(
    method: str,
    headers: Mapping[str, str],
    *,
    names: tuple[str, ...] | None,
    has_pages: bool = False,
) -> str:
    """Why a request is not to be served; empty: it may be.

    ``names`` are host names of a listener on loopback beside loopback's own; None: it is not on
    loopback, and programs may call it by any name. A server that ``has_pages`` serves these, and
    people who follow a link of another site; one without is for programs, which send no ``Origin``.
    ``headers`` finds names in any case (`multidict.CIMultiDict`).
    """
    host = headers.get("Host")
    if names is not None and host is not None and not _is_named(host, names):
        return (
            f"this server is not called {host[:100]!r}: on loopback it answers to localhost and "
            "loopback addresses only"
        )
    if names is None and not has_pages and "Accept-Language" in headers and not _is_ip(host or ""):
        return "browsers may use this server by its IP address only, not by a name"
    followed = (headers.get("Sec-Fetch-Mode"), headers.get("Sec-Fetch-Dest"))
    if has_pages and method in _SAFE and followed == ("navigate", "document"):
        return ""
    origin = headers.get("Origin")
    if origin is not None and not (has_pages and origin.partition("://")[2] == host):
        return f"pages of {origin[:100]!r} may not use this server"
    if headers.get("Sec-Fetch-Site") in _OTHERS:
        return "pages of other sites may not use this server"
    return ""


def csrf_middleware(names: tuple[str, ...] | None) -> Middleware:
    """For a port that only programs use; ``names`` as for `csrf_error`."""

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
    """Whether a media type is JSON (RFC 6839 section 3.1); no page may send it unasked."""
    kind = content_type.partition(";")[0].strip().lower()
    return kind == "application/json" or (
        kind.startswith("application/") and kind.endswith("+json")
    )


@lru_cache(maxsize=256)
def _is_named(named: str, names: tuple[str, ...]) -> bool:
    """Whether a ``Host`` field names loopback or one of ``names``, on any port.

    Tunnels and port forwards arrive by another port. ``.localhost`` is loopback everywhere
    (RFC 6761 section 6.3).
    """
    host = _host_of(named)
    if _is_ip(named):
        return ipaddress.ip_address(host).is_loopback or host in names
    name = host.removesuffix(".")
    return name == "localhost" or name.endswith(".localhost") or name in names


def _is_ip(named: str) -> bool:
    """Whether a ``Host`` field holds an IP address, which no page can make its own."""
    try:
        ipaddress.ip_address(_host_of(named))
    except ValueError:
        return False
    return True


def _host_of(named: str) -> str:
    """A ``Host`` field without its port."""
    host = named.strip().lower()
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0] if host.count(":") == 1 else host
