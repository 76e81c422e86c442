"""Shared by all HTTP listeners: limits, and protection against web pages.

A web page can send requests to loopback and the local network (CSRF), and can read the responses by
DNS rebinding. ``Origin`` (RFC 6454), ``Sec-Fetch-Site`` (W3C Fetch Metadata) and ``Host`` reveal
such requests.

Outside loopback any ``Host`` may be valid, and browsers send no ``Sec-Fetch-Site`` over plain HTTP.
There ``Accept-Language`` identifies them: a page cannot omit it, and registry clients never send
it. The ``fetch()`` of Node.js does, so it is known by other signs.
"""

from __future__ import annotations

import asyncio
import logging
import re
import resource
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from itertools import count
from typing import Any

import msgspec
from aiohttp import typedefs, web, web_app

from eagle_node.common import clock, yamux
from eagle_node.common.accepted import (
    UNREAD_S,
    TcpPace,
    disable_local_pacing,
    host_of,
    limit_unread_time,
    wait_readable,
)
from eagle_node.common.budget import UNKNOWN_PACE, Claim, Pace, current_budget
from eagle_node.common.net import parse_ip
from eagle_node.common.tasks import TaskSet

log = logging.getLogger(__name__)
LISTENER_FILES = 8
"""A listener may use 1/N of the open file limit."""
LISTENER_CONNECTIONS = 16_384
"""Maximum per listener. Every node keeps one connection to a tracker."""
_MAX_STREAMS = 4 * LISTENER_CONNECTIONS
"""Streams of all yamux sessions. They take no file, and only members have them: one for each layer
that a host is pulling."""
_HOST_SHARE = 4
"""A host that has more than 1/N of a listener's connections loses its own first."""
_IDLE_AFTER_S = 0.2
"""Time without requests after which a listener is idle."""
ACCEPT_BATCH = 8
"""Connections that a listener accepts in one turn of the event loop. A pull takes a hundred turns,
so under a flood these must stay short. Further connections wait in the kernel."""
CONNECTION_BYTES = 12 << 10
"""What an idle connection costs, measured."""
_REQUEST_BYTES = 24 << 10
"""What a request costs beside its texts: its parsed head, and the tasks that answer it."""
_MAX_UNREAD_BODY = 768 << 10
"""aiohttp stops reading a body when so much of it waits for the handler."""
Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
SocketHandler = Callable[[socket.socket], Awaitable[object]]
"""Serves a connection, and closes it."""


def file_limit_share(part: int, *, maximum: int) -> int:
    """1/``part`` of the open file limit, at most ``maximum``, so that no listener uses it up."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return maximum if limit == resource.RLIM_INFINITY else max(8, min(maximum, limit // part))


class Connections:
    """Limits the connections of one listener to ``maximum``.

    A connection is idle until a complete request has arrived, and again after the response. It is
    closed after ``wait_s`` idle seconds. Above the limit, the connection that has been idle longest
    is closed.

    Each connection is also charged to `Budget.connections`. That closes active ones too, if the
    idle and the unread ones are not enough.
    """

    def __init__(self, maximum: int, *, wait_s: float = 60.0, unread_s: float = UNREAD_S) -> None:
        self._maximum = maximum
        self.wait_s = wait_s
        self.unread_s = unread_s
        self._claims: dict[Hashable, Claim] = {}
        self._per_host: Counter[str] = Counter()
        self._idle: dict[Hashable, tuple[float, Callable[[], object]]] = {}
        """Idle connections, oldest first: their deadline, and how to close them."""
        self._unused: dict[Hashable, float] = {}
        """Connections that have had no request, oldest first, and when they were made."""
        self._all_idle = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    def opened(
        self,
        key: Hashable,
        host: str,
        close: Callable[[], object],
        pace: Pace = UNKNOWN_PACE,
        size: int = CONNECTION_BYTES,
    ) -> None:
        """A connection was made, which costs ``size`` bytes; ``close`` ends it."""

        def end() -> None:
            self.closed(key)
            close()

        own_pace = Pace(is_stalled=lambda: key in self._idle or pace.is_stalled())
        claim = current_budget().connections.empty_claim(host, own_pace)
        claim.end = end
        self._claims[key] = claim
        self._per_host[host] += 1
        self._unused[key] = clock.now()
        self.mark_idle(key, close)
        claim.resize(size)
        if len(self._claims) > self._maximum:
            has_many = self._per_host[host] * _HOST_SHARE > self._maximum
            self._close(next(k for k in self._idle if not has_many or self._claims[k].host == host))

    def resize(self, key: Hashable, size: int) -> None:
        """The connection costs ``size`` bytes from now on. That may close it, or others."""
        if key in self._claims:
            self._claims[key].resize(size)

    def closed(self, key: Hashable) -> None:
        """Stop tracking a connection."""
        self._idle.pop(key, None)
        self._unused.pop(key, None)
        if (claim := self._claims.pop(key, None)) is not None:
            claim.release()
            self._per_host[claim.host] -= 1
            if not self._per_host[claim.host]:
                del self._per_host[claim.host]
        self._notify_if_idle()

    def mark_idle(self, key: Hashable, close: Callable[[], object]) -> None:
        """The connection waits for its next request."""
        if key in self._claims:
            loop = asyncio.get_running_loop()
            self._idle.pop(key, None)
            self._claims[key].renew()
            self._idle[key] = loop.time() + self.wait_s, close
            self._notify_if_idle()
            self._timer = self._timer or loop.call_later(self.wait_s, self._expire)

    def mark_active(self, key: Hashable) -> None:
        """A complete request has arrived."""
        self._idle.pop(key, None)
        self._unused.pop(key, None)

    def expects_request(self, within_s: float) -> bool:
        """Whether a client has connected ``within_s`` seconds, and has sent no request yet.

        Go's clients repeat a request after a reset only if the connection had been used before.
        """
        newest = next(reversed(self._unused.values()), None)
        return newest is not None and clock.now() - newest < within_s

    @property
    def is_idle(self) -> bool:
        """Whether no request is being answered."""
        return len(self._claims) <= len(self._idle)

    async def wait_idle(self) -> None:
        """Return once no request is being answered.

        Waits `_IDLE_AFTER_S` for a further request: a client may open one connection per range.
        """
        while not self.is_idle:
            self._all_idle.clear()
            await self._all_idle.wait()
            await asyncio.sleep(_IDLE_AFTER_S)

    def close_waiting(self) -> None:
        """Close all idle connections."""
        while self._idle:
            self._close(next(iter(self._idle)))
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def close_if_idle(self, key: Hashable) -> None:
        """Close one connection, unless a request is being answered."""
        if key in self._idle:
            self._close(key)

    def _notify_if_idle(self) -> None:
        if len(self._claims) == len(self._idle):
            self._all_idle.set()

    def _close(self, key: Hashable) -> None:
        _, close = self._idle[key]
        self.closed(key)
        close()

    def _expire(self) -> None:
        loop, self._timer = asyncio.get_running_loop(), None
        while self._idle:
            key, (deadline, _) = next(iter(self._idle.items()))
            if deadline > loop.time():
                self._timer = loop.call_at(deadline, self._expire)
                return
            self._close(key)


def listener_limits() -> Connections:
    """The limits of one listener, within its share of the open file limit."""
    return Connections(file_limit_share(LISTENER_FILES, maximum=LISTENER_CONNECTIONS))


class Sessions:
    """Open yamux sessions. One without streams is an idle connection of ``connections``."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._open: set[yamux.Session] = set()

    def new(
        self,
        accept: Callable[[], asyncio.Protocol] | None = None,
        on_close: Callable[[], None] = lambda: None,
    ) -> yamux.Session:
        """The protocol for a new connection. A server has ``accept``, as in `yamux.Session`."""
        return yamux.Session(accept, partial(self._follow, on_close))

    def go_away(self) -> None:
        """Later streams need a new connection."""
        for session in list(self._open):
            session.go_away()

    def abort(self) -> None:
        """End all of them at once."""
        for session in list(self._open):
            session.abort()

    def _follow(self, on_close: Callable[[], None], session: yamux.Session) -> None:
        if session.is_closed:
            self._open.discard(session)
            self._connections.closed(session)
            on_close()
        elif session not in self._open:
            self._open.add(session)
            host = host_of(session.transport.get_extra_info("socket"))
            self._connections.opened(session, host, session.abort, size=0)
        elif session.has_streams:
            self._connections.mark_active(session)
        else:
            self._connections.mark_idle(session, session.abort)


class HttpProtocol(web.RequestHandler):
    """One HTTP connection. It tells ``connections`` how many bytes it keeps.

    Those of a request count from their arrival until its response. Those of a response count until
    the next request.
    """

    def __init__(self, server: HttpServer, connections: Connections, **options: Any) -> None:
        super().__init__(server, **options)
        self.limits = connections
        self.host = ""
        self.idle_bytes = CONNECTION_BYTES
        self.request_bytes = _REQUEST_BYTES
        self.is_charged = True
        self._unanswered = 0
        """Bytes that have arrived, less those of the answered requests."""
        self._streaming: web.BaseRequest | None = None
        """The request whose handler takes the body out of memory."""
        self._is_answering = False
        self._unsent = 0

    def data_received(self, data: bytes) -> None:
        """Parse and charge ``data``; asyncio calls this."""
        super().data_received(data)
        self._unanswered += len(data)
        self._charge()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Drop the requests that are queued; asyncio calls this."""
        super().connection_lost(exc)
        self._messages.clear()

    def begin_response(self, request: web.BaseRequest, *, is_streamed: bool) -> None:
        """A handler has got ``request``. To read a body that is cut raises `ConnectionError`."""
        if self.transport is None and not request.content.is_eof():
            # aiohttp tells only running handlers of the loss, and raises RuntimeError in others.
            request.content.set_exception(ConnectionResetError("the client has gone"))
        self._is_answering = True
        self._streaming = request if is_streamed else None
        self._unsent = self.transport.get_write_buffer_size() if self.transport else 0
        self._charge()

    def stream_body(self, request: web.BaseRequest) -> None:
        """The handler of ``request`` takes its body out of memory, which may take any time."""
        self._streaming = request
        self.limits.mark_active(self)
        self._charge()

    def end_response(self, request: web.BaseRequest, response: web.StreamResponse | None) -> None:
        """The handler of ``request`` has ended. aiohttp sends what is left of ``response``."""
        self._is_answering = False
        self._streaming = None
        self._unanswered = max(0, self._unanswered - _length_of(request))
        self._unsent = self.transport.get_write_buffer_size() if self.transport else 0
        if isinstance(response, web.Response):
            self._unsent += response.content_length or 0
        self._charge()

    def _charge(self) -> None:
        if not self.is_charged:
            return
        received = self._unanswered
        if self._streaming is not None:
            received -= max(0, self._streaming.content.total_bytes - _MAX_UNREAD_BODY)
        requests = len(self._messages) + self._is_answering
        size = requests * self.request_bytes + 2 * received + self._unsent  # raw, and as text
        self.limits.resize(self, self.idle_bytes + size)


def _length_of(request: web.BaseRequest) -> int:
    """Bytes of the head and of the body so far, as they were sent (RFC 9112 section 2.1)."""
    line = len(f"{request.method} {request.raw_path} HTTP/1.1\r\n\r\n")
    fields = sum(len(name) + len(b": \r\n") + len(value) for name, value in request.raw_headers)
    return line + fields + request.content.total_bytes


def client_of(request: web.BaseRequest) -> str:
    """Whose share of the budget a request uses."""
    assert isinstance(request.protocol, HttpProtocol)
    return request.protocol.host


class HttpServer(web.Server):
    """An aiohttp server with the limits of ``connections``.

    With ``streamed``, request bodies have no timeout. Otherwise a request is complete only with its
    body.

    A server that ``is_for_nodes`` keeps a connection and a request for each node of a large site.
    So it charges only their texts to the budget, and nothing for nodes that have proved the key.
    """

    def __init__(
        self,
        handler: Handler,
        connections: Connections,
        *,
        streamed: bool,
        is_for_nodes: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(self._handle, access_log=None, **options)
        self._handler = handler
        self._open = connections
        self._streamed = streamed
        self._is_for_nodes = is_for_nodes
        self._sessions = Sessions(connections)
        self._streams = Connections(_MAX_STREAMS, wait_s=connections.wait_s)
        self._abort_timers: dict[web.RequestHandler, asyncio.TimerHandle] = {}

    def __call__(self) -> HttpProtocol:
        """The protocol of a new connection."""
        return self._new_protocol(self._open)

    def new_session(self) -> yamux.Session:
        """The protocol of a new connection whose streams are HTTP connections."""
        return self._sessions.new(partial(self._new_protocol, self._streams))

    def _new_protocol(self, connections: Connections) -> HttpProtocol:
        return HttpProtocol(self, connections, loop=self._loop, **self._kwargs)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Count a new connection for its client's address; aiohttp calls this."""
        super().connection_made(handler, transport)
        assert isinstance(handler, HttpProtocol)
        connection = transport.get_extra_info("socket")
        if self._is_for_nodes:
            handler.idle_bytes = 0
            handler.request_bytes = 0
            handler.is_charged = not transport.get_extra_info("peercert")
        else:
            disable_local_pacing(connection)
        limit_unread_time(connection, self._open.unread_s)
        handler.host = host_of(connection)
        pace = TcpPace(connection)
        handler.limits.opened(handler, handler.host, transport.abort, pace, handler.idle_bytes)

    def connection_lost(
        self, handler: web.RequestHandler, exc: BaseException | None = None
    ) -> None:
        """Stop counting a connection, and cancel its abort timer; aiohttp calls this."""
        super().connection_lost(handler, exc)
        assert isinstance(handler, HttpProtocol)
        handler.limits.closed(handler)
        # asyncio raises AttributeError if a transport is aborted after it has flushed and closed.
        if timer := self._abort_timers.pop(handler, None):
            timer.cancel()

    async def serve(self, connection: socket.socket) -> None:
        """Take over an accepted connection without TLS. With TLS, `TlsServer` passes it here."""
        await asyncio.get_running_loop().connect_accepted_socket(self, connection)

    def end_keep_alive(self) -> None:
        """Close the idle connections now, and the others after their responses.

        Handshakes go on: a client takes a reset there for the death of this node.
        """
        self._sessions.go_away()
        for connection in self.connections:
            assert isinstance(connection, HttpProtocol)
            connection.close()
            connection.limits.close_if_idle(connection)

    async def shutdown(self, timeout: float | None = None) -> None:
        """Give running requests ``timeout`` seconds, and close all connections."""
        self._sessions.go_away()
        await super().shutdown(timeout)
        self._sessions.abort()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = request.protocol
        assert isinstance(connection, HttpProtocol)
        is_answered = False
        response = None

        def mark_active() -> None:
            if not is_answered:
                connection.limits.mark_active(connection)

        if self._streamed:
            mark_active()
        else:
            request.content.on_eof(mark_active)
        connection.begin_response(request, is_streamed=self._streamed)
        try:
            response = await self._handler(request)
            return response
        finally:
            is_answered = True
            if (transport := connection.transport) is not None:
                close = partial(self._close, connection, transport)
                connection.limits.mark_idle(connection, close)
            connection.end_response(request, response)

    def _close(self, connection: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Close after the last response is sent; abort if the client does not read it in time."""
        if not transport.is_closing():  # after a second close, asyncio cannot abort TLS any more
            transport.close()
        loop = asyncio.get_running_loop()
        self._abort_timers[connection] = loop.call_later(self._open.wait_s, transport.abort)


async def accept(listener: socket.socket, connections: Connections, handler: SocketHandler) -> None:
    """Pass what connects to ``listener`` to ``handler``, until cancelled.

    Each handler runs in a task. ``connections`` counts that task as an idle connection, so TLS
    handshakes are limited too.
    """

    async def connect(accepted: socket.socket) -> None:
        try:
            await handler(accepted)
        except OSError:  # mostly a failed TLS handshake
            accepted.close()
        except asyncio.CancelledError:
            accepted.close()
            raise

    async with TaskSet() as handshakes:
        for number in count():
            if not number % ACCEPT_BATCH:
                await asyncio.sleep(0)
            try:
                accepted = await _next_connection(listener)
            except OSError as error:  # usually for lack of file descriptors
                log.warning("no connection is accepted for 1 s: %s", error.strerror)
                await asyncio.sleep(1)
                continue
            handshake = handshakes.spawn(connect(accepted), name="connection")
            connections.opened(handshake, host_of(accepted), handshake.cancel)
            handshake.add_done_callback(connections.closed)


async def _next_connection(listener: socket.socket) -> socket.socket:
    """``loop.sock_accept`` logs an error and loses a connection that arrives as it is cancelled."""
    while True:
        with suppress(BlockingIOError):
            accepted, _ = listener.accept()
            accepted.setblocking(False)
            return accepted
        await wait_readable(listener)


def forget_handlers() -> None:
    """Let the applications of closed servers be collected, with all that their handlers refer to.

    aiohttp 3.14 keeps the last 1,024 handlers that have middlewares, for the whole process.
    """
    if (cached := getattr(web_app, "_cached_build_middleware", None)) is not None:
        cached.cache_clear()


def csrf_error(
    request: web.BaseRequest, *, names: tuple[str, ...] | None, has_pages: bool = False
) -> str:
    """The reason to refuse a request from a web page, or "" if it is allowed.

    ``names`` are additional host names of a loopback listener; None allows any name. A server that
    ``has_pages`` also allows its own pages, and links from other sites.
    """
    headers = request.headers
    host = headers.get("Host")
    if names is not None and host is not None and not _is_allowed_host(host, names):
        return (
            f"this server is not called {host[:100]!r}: on loopback it answers to localhost and "
            "loopback addresses only"
        )
    is_browser = names is None and not has_pages and _is_from_browser(request)
    if is_browser and not parse_ip(_host_of(host or "")):  # an address rules out DNS rebinding
        return "browsers may use this server by its IP address only, not by a name"
    followed = (headers.get("Sec-Fetch-Mode"), headers.get("Sec-Fetch-Dest"))
    if has_pages and request.method in ("GET", "HEAD") and followed == ("navigate", "document"):
        return ""
    origin = headers.get("Origin")
    if origin is not None and not (has_pages and origin.partition("://")[2] == host):
        return f"pages of {origin[:100]!r} may not use this server"
    if headers.get("Sec-Fetch-Site") in ("cross-site", "same-site"):  # the latter: another port
        return "pages of other sites may not use this server"
    return ""


def _is_from_browser(request: web.BaseRequest) -> bool:
    headers = request.headers
    if "Accept-Language" not in headers:
        return False
    # A browser sends both or none, and a page can set neither. Node.js 24 sends only the first.
    if "Sec-Fetch-Mode" in headers:
        return "Sec-Fetch-Site" in headers
    # Over plain HTTP, Node.js 26 sends neither (undici #5738). It writes "host" in lower case,
    # which no page can do. So does Envoy, but that passes a browser's User-Agent on.
    has_lower_case = any(name == b"host" for name, _ in request.raw_headers)
    return not has_lower_case or headers.get("User-Agent", "").startswith("Mozilla/")


def csrf_middleware(names: tuple[str, ...] | None) -> typedefs.Middleware:
    """Apply `csrf_error` to a port that serves no pages."""

    @web.middleware
    async def guard(request: web.Request, handler: typedefs.Handler) -> web.StreamResponse:
        if why := csrf_error(request, names=names):
            raise web.HTTPForbidden(text=why)
        if request.method == "POST" and not is_json(request.content_type):
            raise web.HTTPUnsupportedMediaType(text="the body must be application/json")
        return await handler(request)

    return guard


def json_response(
    message: object, status: int = 200, *, headers: Mapping[str, str] | None = None
) -> web.Response:
    """A response with a `msgspec.Struct`, or whatever else msgspec encodes."""
    body = msgspec.json.encode(message)
    return web.Response(body=body, status=status, headers=headers, content_type="application/json")


def is_json(content_type: str) -> bool:
    """Whether a media type is JSON (RFC 6839 section 3.1), which needs a CORS preflight."""
    kind = content_type.partition(";")[0].strip().lower()
    return bool(re.fullmatch(r"application/(.*\+)?json", kind))


@lru_cache(maxsize=256)
def _is_allowed_host(header: str, names: tuple[str, ...]) -> bool:
    """Whether a ``Host`` field names loopback or one of ``names``, on any port.

    Tunnels and port forwards arrive by another port. ``.localhost`` is loopback everywhere
    (RFC 6761 section 6.3).
    """
    host = _host_of(header)
    if ip := parse_ip(host):
        return ip.is_loopback or host in names
    name = host.removesuffix(".")
    return name == "localhost" or name.endswith(".localhost") or name in names


def _host_of(header: str) -> str:
    """A ``Host`` field without its port."""
    host = header.strip().lower()
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0] if host.count(":") == 1 else host
