"""Sends one HTTP request to a registry: DNS, TLS, redirects, timeouts, the download limit.

Library errors become `Unavailable`. TLS verification is never off.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import ssl
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Self

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.connector import Connection
from msgspec import Struct
from msgspec.structs import replace
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from eagle_node.common.dial import (
    DNS_TIMEOUT_S,
    DialPolicy,
    DnsTimeout,
    NamedBy,
    RefusedAddress,
    ResolvedAddress,
    Resolver,
    dns_timeout_text,
)
from eagle_node.common.errors import EagleError, NoResponse, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, error_text, first_line
from eagle_node.common.tasks import RateLimit
from eagle_node.common.tracing import (
    REQUEST_ID_HEADER,
    TRACE_HEADERS,
    note,
    request_id,
    span,
    trace_headers,
    valid_request_id,
)
from eagle_node.common.values import BoundedDict
from eagle_node.registry.endpoints import OutboundProxies, OutboundProxy, RegistryEndpoint
from eagle_node.registry.forwarding import REDIRECTS, next_url, same_origin

log = logging.getLogger(__name__)


class AiohttpResolver(AbstractResolver):
    """Adapts a `Resolver` to aiohttp. It raises `OSError` with a readable reason."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        """The addresses of ``host``, of one family if one is named."""
        found = await self._resolver.addresses(host)
        wanted = [each for each in found if family in (socket.AF_UNSPEC, each[0])]
        return [_result(host, port, each) for each in wanted]

    async def close(self) -> None:
        """There is nothing to close: active lookups end on their own."""


def _result(host: str, port: int, found: ResolvedAddress) -> ResolveResult:
    family, where = found
    scope = f"%{where[3]}" if len(where) == 4 and where[3] else ""
    return ResolveResult(
        hostname=host,
        host=f"{where[0].partition('%')[0]}{scope}",
        port=port,
        family=family,
        proto=0,
        flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
    )


_Identity = tuple[Path | None, ...]
_Versions = tuple[tuple[int, int, int] | None, ...]


class TlsContexts:
    """Caches client TLS contexts until one of their files changes.

    A renewed certificate takes effect with the next connection; those that are open stay.
    """

    def __init__(self) -> None:
        self._contexts: dict[_Identity, tuple[_Versions, ssl.SSLContext]] = {}

    async def context(self, endpoint: RegistryEndpoint, *, own: bool) -> ssl.SSLContext:
        """The TLS context for a request of ``endpoint``. Raises `Unavailable` for bad files.

        The registry's ``own`` host is verified with ``ca_file`` and gets the client certificate. A
        redirect target gets no client certificate, and the system's CAs are trusted too, because
        registries with private CAs redirect to public storage.
        """
        cert, key = endpoint.client_cert_file, endpoint.client_key_file
        identity: _Identity = (endpoint.ca_file, cert, key) if own else (endpoint.ca_file,)
        versions = tuple(map(_version, identity))
        known = self._contexts.get(identity)
        if known is None or known[0] != versions:
            build = _own_context if own else _redirect_context
            try:
                known = versions, await asyncio.to_thread(build, endpoint)
            except OSError as error:
                files = ", ".join(str(file) for file in identity if file is not None)
                raise Unavailable(
                    f"cannot use the TLS files of registry {endpoint.name} ({files}): "
                    f"{error.strerror or error}"
                ) from error
            self._contexts[identity] = known
        return known[1]


def _version(path: Path | None) -> tuple[int, int, int] | None:
    """A value that changes with the file; None if it is missing."""
    try:
        status = path.stat() if path is not None else None
    except OSError:
        return None
    return status and (status.st_mtime_ns, status.st_ino, status.st_size)


def _context(cafile: Path | None = None) -> ssl.SSLContext:
    """Trusts what container runtimes trust.

    From 3.13 on Python refuses certificates that break RFC 5280 in a detail, such as those of
    private authorities without an Authority Key Identifier; Go accepts them.
    """
    context = ssl.create_default_context(cafile=cafile)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _own_context(endpoint: RegistryEndpoint) -> ssl.SSLContext:
    context = _context(cafile=endpoint.ca_file)
    if endpoint.client_cert_file is not None:
        context.load_cert_chain(endpoint.client_cert_file, endpoint.client_key_file)
    return context


def _redirect_context(endpoint: RegistryEndpoint) -> ssl.SSLContext:
    context = _context()
    if endpoint.ca_file is not None:
        context.load_verify_locations(cafile=endpoint.ca_file)
    return context


_READ_BUFFER = 1 << 18
_RECEIVE_WINDOW_S = 0.05
"""The socket's receive buffer holds this many seconds of the download limit."""
_MIN_RECEIVE_WINDOW = 64 << 10
"""The smallest receive buffer. By default the kernel buffers megabytes per connection."""
_SEGMENT_PAYLOAD = 1448
_SEGMENT_HEADERS = 66
"""Bytes of a full TCP segment with timestamps in an Ethernet frame; the limit is for the wire."""
_CONNECT_S = 5.0
"""The longest connect timeout. TCP retransmits a SYN after 1 and 3 s (RFC 6298)."""
_DNS_SHARE = 0.9
"""The fraction of the timeout that a DNS lookup may take."""
_MAX_WARNED = 1024
_MAX_HEADERS_SIZE = 64 << 10
"""Total bytes of a response's headers. aiohttp limits only their number and each length."""
_AUTO_HEADERS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")
"""Headers that aiohttp must not add on its own."""


class RegistryRequest(Struct, frozen=True, kw_only=True):
    """A request to the registry ``endpoint``, or to its token service."""

    endpoint: RegistryEndpoint
    method: str
    url: URL
    headers: CIMultiDict[str] | Mapping[str, str] = {}
    body: bytes | AsyncIterable[bytes] | None = None
    follow: bool = True
    """Whether redirects of a GET or HEAD are followed. Other methods never follow them."""
    timeout_s: float | None = None
    """A timeout that is shorter than the default."""
    named_by: NamedBy = NamedBy.ANOTHER_HOST
    """Where `url` came from. It limits the addresses of unconfigured servers."""

    def __repr__(self) -> str:
        """Omits headers, body and query, which may contain secrets."""
        return f"<{self.method} to {self.name}>"

    @property
    def effective_named_by(self) -> NamedBy:
        """`named_by`, except that a configured registry may have any address."""
        if self.endpoint.is_configured and same_origin(self.url, self.endpoint.base):
            return NamedBy.THIS_HOST
        return self.named_by

    def authorized(self, authorization: str | None) -> RegistryRequest:
        headers = CIMultiDict(self.headers)
        headers.popall("Authorization", None)
        if authorization is not None:
            headers["Authorization"] = authorization
        return replace(self, headers=headers)

    @property
    def name(self) -> str:
        if same_origin(self.url, self.endpoint.base):
            return f"registry {self.endpoint.name}"
        return f"registry {self.endpoint.name} (via {self.url.authority})"


class _RegistryResponse(aiohttp.ClientResponse):
    """A response that records whether its server runs on this host."""

    sender = NamedBy.ANOTHER_HOST

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        if connection.transport is not None:
            self.sender = NamedBy.peer(connection.transport.get_extra_info("peername"))
        return await super().start(connection)


class Reply:
    """A response whose body is not read yet. The caller must close it."""

    def __init__(
        self,
        response: _RegistryResponse,
        *,
        name: str,
        was_redirected: bool,
        timeout_s: float,
        transport: Transport,
    ) -> None:
        self._response = response
        self._timeout_s = timeout_s
        self._transport = transport
        self.name = name
        """The server's name in messages."""
        self.was_redirected = was_redirected
        """Whether it comes from another origin, after a redirect."""
        self.sender = response.sender
        """Whether the server runs on this host or on another one."""
        self.status = response.status
        self.headers: CIMultiDictProxy[str] = response.headers

    @property
    def challenge(self) -> str | None:
        """The ``WWW-Authenticate`` lines as one value."""
        return ", ".join(self.headers.getall("WWW-Authenticate", [])) or None

    async def chunks(self) -> AsyncIterator[bytes]:
        """Stream the body within the download limit. Raises `Unavailable` if it stalls or fails."""
        while chunk := await self._read():
            await self._transport.throttle(len(chunk))
            yield chunk

    async def read(
        self, limit: int, *, too_long: Callable[[str], EagleError] = Unavailable
    ) -> bytes:
        """The whole body; ``too_long`` if it is longer than ``limit`` bytes."""
        body = bytearray()
        async for chunk in self.chunks():
            body += chunk
            if len(body) > limit:
                raise too_long(f"{self.name} sent more than {limit} bytes")
        return bytes(body)

    def close(self) -> None:
        """Release the connection. It is reused if the body was read completely."""
        self._response.release()

    async def _read(self) -> bytes:
        with translated(self.name, self._timeout_s):
            return await self._response.content.readany()


class Transport:
    """Sends requests, follows redirects, and applies timeouts and the download limit.

    Credentials and client certificates go only to the origin of the first URL. A request fails
    after ``timeout_s`` without data, in any phase. aiohttp retries a GET or HEAD once on a dropped
    keep-alive connection. ``targets`` checks each address before connecting. Behind a proxy only IP
    addresses in URLs are checked, because the proxy resolves the names.
    """

    def __init__(
        self,
        *,
        metrics: Metrics,
        download: RateLimit,
        timeout_s: float,
        user_agent: str,
        targets: DialPolicy,
        proxies: OutboundProxies,
    ) -> None:
        self._metrics = metrics
        self._download = download
        self._timeout_s = timeout_s
        self._user_agent = user_agent
        self._tls = TlsContexts()
        self._targets = targets
        self._proxies = proxies
        self._sessions: dict[NamedBy, aiohttp.ClientSession] = {}
        """One connection pool per `NamedBy`, because a reused connection is not checked again."""
        self._resolver = Resolver()
        self._unreachable: BoundedDict[str, None] = BoundedDict(_MAX_WARNED)

    async def __aenter__(self) -> Self:
        # DNS times out before the connection attempt, so that the error names the cause.
        self._resolver = Resolver(timeout_s=min(DNS_TIMEOUT_S, _DNS_SHARE * self._timeout_s))
        self._sessions = {each: self._session(each) for each in NamedBy}
        return self

    async def __aexit__(self, *_: object) -> None:
        while self._sessions:
            await self._sessions.popitem()[1].close()

    def _session(self, named_by: NamedBy) -> aiohttp.ClientSession:
        """A session that connects only to addresses that ``named_by`` may reach."""
        connector = aiohttp.TCPConnector(
            limit=0,
            resolver=AiohttpResolver(self._resolver),
            socket_factory=partial(self._socket, named_by),
        )
        return aiohttp.ClientSession(
            connector=connector,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            read_bufsize=_READ_BUFFER,
            response_class=_RegistryResponse,
            skip_auto_headers=_AUTO_HEADERS,
        )

    @contextlib.asynccontextmanager
    async def send(self, request: RegistryRequest) -> AsyncIterator[Reply]:
        """The response to ``request``, whatever its status. Raises `Unavailable` without one."""
        reply = await self.open(request)
        try:
            yield reply
        finally:
            reply.close()

    async def open(self, request: RegistryRequest) -> Reply:
        """Like `send`, but the caller closes the reply."""
        seen = [request.url]
        while True:
            try:
                response = await self._exchange(request)
            except NoResponse as error:
                if same_origin(seen[0], request.url):
                    raise
                # Only the redirect target timed out. This must not open the registry's breaker.
                raise Unavailable(str(error)) from error
            location = response.headers.get("Location")
            may_follow = request.follow and request.method in ("GET", "HEAD")
            if not may_follow or response.status not in REDIRECTS or location is None:
                return Reply(
                    response,
                    name=request.name,
                    was_redirected=not same_origin(seen[0], request.url),
                    timeout_s=self._timeout_of(request),
                    transport=self,
                )
            response.release()
            may_leave_tls = request.endpoint.plain_http_storage
            target = next_url(seen, location, may_leave_tls=may_leave_tls)
            if not same_origin(request.url, target):
                request = request.authorized(None)
            request = replace(request, url=target, named_by=response.sender)
            seen.append(target)

    async def throttle(self, count: int) -> None:
        """Count ``count`` body bytes and wait until the download limit allows them."""
        self._metrics.registry_bytes.inc(count)
        await self._download.take(count + count * _SEGMENT_HEADERS // _SEGMENT_PAYLOAD)

    def _timeout_of(self, request: RegistryRequest) -> float:
        return min(self._timeout_s, request.timeout_s or self._timeout_s)

    def _socket(self, named_by: NamedBy, info: aiohttp.AddrInfoType) -> socket.socket:
        """A socket to an address that ``named_by`` may reach; `RefusedAddress` for others.

        Its receive buffer is sized for the download limit, if there is one.
        """
        family, kind, protocol, _, where = info
        self._targets.check(where, named_by)
        sock = socket.socket(family, kind, protocol)
        if self._download.rate > 0:
            window = max(_MIN_RECEIVE_WINDOW, int(self._download.rate * _RECEIVE_WINDOW_S))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, window)
        return sock

    def _route(self, request: RegistryRequest) -> tuple[OutboundProxy | None, NamedBy]:
        """The HTTP proxy, if any, and the connection pool to use."""
        proxy = self._proxies.of(request.endpoint, request.url)
        if proxy is None:
            return None, request.effective_named_by
        target = Address(request.url.host or "", request.url.port or 0)
        self._targets.check_named(target, request.effective_named_by)
        return proxy, NamedBy.THIS_HOST

    async def _exchange(self, request: RegistryRequest) -> _RegistryResponse:
        assert self._sessions, "used outside of its `async with`"
        proxy, named_by = self._route(request)
        name = request.name if proxy is None else f"{request.name} through proxy {proxy}"
        own = same_origin(request.url, request.endpoint.base)
        context = None
        if request.url.scheme == "https":
            context = await self._tls.context(request.endpoint, own=own)
        headers = CIMultiDict(request.headers)
        headers.setdefault("User-Agent", self._user_agent)
        if (identifier := request_id.get()) and own:
            headers[REQUEST_ID_HEADER] = valid_request_id(identifier)
        if proxy is not None and context is None:  # for HTTPS they go in the CONNECT only
            headers.update(proxy.headers)
        self._metrics.registry_requests.labels(request.method).inc()
        timeout_s = self._timeout_of(request)
        attributes: dict[str, str | int] = {
            "http.request.method": request.method,
            "server.address": request.url.host or "",
            "server.port": request.url.port or 0,
        }
        try:
            with (
                span("registry request", "client", attributes),
                translated(name, timeout_s, registry=request.endpoint.name),
            ):
                _trace(headers, own=own)
                response = await self._sessions[named_by].request(
                    request.method,
                    request.url,
                    headers=headers,
                    data=request.body,
                    allow_redirects=False,
                    ssl=context or True,
                    proxy=None if proxy is None else proxy.url,
                    proxy_headers=None if proxy is None else proxy.headers,
                    timeout=aiohttp.ClientTimeout(
                        total=None,
                        connect=timeout_s,
                        sock_connect=min(_CONNECT_S, timeout_s),
                        sock_read=timeout_s,
                    ),
                )
                note({"http.response.status_code": response.status})
        except RefusedAddress:
            raise
        except Unavailable as error:
            host = (request.url if proxy is None else proxy.url).host or ""
            if isinstance(error, NoResponse) and self._resolver.is_resolving(host):
                error = NoResponse(f"{name}: {dns_timeout_text(host)}")
            self._log_unreachable(request.url.authority, error)
            raise error from error.__cause__
        self._log_reachable(request.url.authority)
        if sum(map(len, chain(*response.raw_headers))) > _MAX_HEADERS_SIZE:
            response.close()
            raise Unavailable(f"{request.name} sent more than {_MAX_HEADERS_SIZE} bytes of headers")
        assert isinstance(response, _RegistryResponse)
        if proxy is not None:
            response.sender = NamedBy.ANOTHER_HOST  # wherever the proxy itself is
        return response

    def _log_unreachable(self, server: str, error: Unavailable) -> None:
        if server not in self._unreachable:
            self._unreachable[server] = None
            log.warning("%s", error)

    def _log_reachable(self, server: str) -> None:
        if server in self._unreachable:
            del self._unreachable[server]
            log.info("%s answers again", server)


@contextlib.contextmanager
def translated(name: str, timeout_s: float, *, registry: str = "NAME") -> Iterator[None]:
    """Translate network and aiohttp errors to `Unavailable`, and timeouts to `NoResponse`.

    ``registry`` is the name for hints about ``--registry``.
    """
    try:
        yield
    except aiohttp.ConnectionTimeoutError as error:
        raise NoResponse(f"{name}: connection timed out") from error
    except aiohttp.ClientConnectorDNSError as error:
        kind = NoResponse if isinstance(error.os_error, DnsTimeout) else Unavailable
        raise kind(f"{name}: {error.os_error}") from error
    except TimeoutError as error:
        raise NoResponse(f"{name}: no data for {timeout_s:g} s") from error
    except (aiohttp.ClientError, OSError, UnicodeError) as error:
        if isinstance(inner := getattr(error, "os_error", None), RefusedAddress):
            raise RefusedAddress(f"{name}: {inner}") from error
        raise Unavailable(f"{name}: {_reason(error, registry)}") from error


def _trace(headers: CIMultiDict[str], *, own: bool) -> None:
    """Send trace headers to the registry, but not to redirect targets."""
    if not own:
        for name in TRACE_HEADERS:
            headers.popall(name, None)
    elif trace := trace_headers():
        headers.popall("tracestate", None)
        headers.update(trace)


def _reason(error: Exception, registry: str) -> str:
    match error:
        case aiohttp.ClientHttpProxyError(status=407):
            return "the proxy requires a user and a password: write them into its URL"
        case aiohttp.ClientHttpProxyError():
            return (
                f"the proxy does not connect: it answers {error.status} {first_line(error.message)}"
            )
        case aiohttp.ClientConnectorCertificateError():
            return error_text(error)
        case aiohttp.ClientConnectorSSLError():
            if getattr(error.os_error, "reason", None) == "WRONG_VERSION_NUMBER":  # plain HTTP
                url = f"http://{error.host}:{error.port}"
                return f"it does not speak TLS; if it is plain HTTP: --registry {registry}={url}"
            return error_text(error)
        case aiohttp.ClientConnectorError():
            number = error.os_error.errno
            return f"cannot connect: {os.strerror(number) if number else error.os_error}"
        case aiohttp.ServerDisconnectedError():
            return "connection closed without a response"
        case aiohttp.ClientPayloadError():
            return "connection closed in the middle of the body"
        case aiohttp.ClientResponseError():
            return f"its response is not HTTP: {first_line(error.message)}"
    return first_line(str(error)) or type(error).__name__
