"""Sends one HTTP request to a registry: DNS, TLS, redirects, timeouts, the download limit.

Library errors become `Unavailable`. TLS verification is never off.
"""

from __future__ import annotations

import logging
import math
import os
import re
import socket
import ssl
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from itertools import chain, product
from typing import Any, Self

import aiohappyeyeballs
import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from aiohttp.http import RawResponseMessage
from aiohttp.streams import StreamReader
from msgspec import Struct
from msgspec.structs import replace
from multidict import CIMultiDict, MultiMapping
from yarl import URL

from eagle_node import __version__
from eagle_node.common import clock, tracing
from eagle_node.common.budget import Claim, Pace, bytes_of, current_budget
from eagle_node.common.dial import (
    DNS_TIMEOUT_S,
    DialPolicy,
    DnsError,
    DnsTimeout,
    NamedBy,
    RefusedAddress,
    Resolver,
    dns_timeout_text,
)
from eagle_node.common.errors import EagleError, NoResponse, Overloaded, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import (
    Address,
    address_of,
    error_text,
    first_line,
    is_certificate_refused,
    keep_alive,
    limit_receive_buffer,
    new_session,
    peer_address,
    unwrapped,
)
from eagle_node.common.tasks import RateLimit, monotonic
from eagle_node.common.values import BoundedDict
from eagle_node.config.config import Config
from eagle_node.registry.connections import (
    CLOSED_EARLY,
    CLOSED_IN_BODY,
    MAX_FIELD,
    MAX_HEAD,
    Connections,
    ProxyRefusal,
    ThreadResponse,
    expect_acks,
)
from eagle_node.registry.endpoints import Endpoints, OutboundProxy, RegistryEndpoint, same_origin
from eagle_node.registry.names import READ_METHODS, authority_of
from eagle_node.registry.redirects import next_url
from eagle_node.registry.tls import TlsContexts

log = logging.getLogger(__name__)
USER_AGENT = f"eagle-node/{__version__}"
_PROXY_LOGIN = "the proxy requires a user and a password: write the right ones into its URL"
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_HOP_BY_HOP = {"connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"}
_PROXY_HEADERS = {"proxy-authenticate", "proxy-authorization", "proxy-connection"}
_SEGMENT_PAYLOAD = 1448
_SEGMENT_HEADERS = 66
"""Bytes of a full TCP segment with timestamps in an Ethernet frame; the limit is for the wire."""
_CONNECT_S = 10.0
"""The longest connect timeout, and containerd's for TLS. A SYN is repeated after 1, 3 and 7 s."""
_BODY_TIMEOUTS = 20
"""A body that cannot be resumed may stall for so many timeouts. containerd waits 5 minutes."""
_MIN_PROGRESS = 1 << 10
"""A blob has stalled if fewer bytes arrive within a timeout. That is less than a TCP segment, so
a slow link that many connections share does not count: a new one would be no faster."""
_MAX_HEADERS = 512
_STANDARD_HEADER = re.compile(
    r"accept.*|authorization|cache-control|cdn-loop|content-.*|if-.*|range|user-agent",
    re.IGNORECASE,
)
_THREAD_REQUEST_BYTES = 256 << 10
"""What a request for a blob costs: its TLS, and less than a piece that waits to be written."""
_REQUEST_BYTES = 512 << 10
"""What another request costs, with the buffers of asyncio and aiohttp."""
_MAX_WARNED = 1024
_NEXT_ADDRESS_S = 0.25
"""A host's next address is tried after this time (RFC 8305 section 5)."""


class RegistryRequest(Struct, frozen=True):
    """A request to the registry ``endpoint``, or to its token service."""

    endpoint: RegistryEndpoint
    method: str
    url: URL
    headers: Mapping[str, str] = {}
    body: bytes | AsyncIterable[bytes] | None = None
    named_by: NamedBy = NamedBy.ANOTHER_HOST
    """Where `url` came from. It limits the addresses of unconfigured servers."""
    follow: bool = True
    """Whether redirects of a GET or HEAD are followed. Other methods never follow them."""
    may_reuse: bool = True
    """Whether a GET or HEAD may use an idle connection. Others never do: they are sent once."""
    is_for_thread: bool = False
    """Whether it is a GET whose body a thread will read, by `Reply.read_into`."""
    is_for_token: bool = False
    quota: str = ""
    """The rate limit that it counts against, if the origin has several."""

    def __repr__(self) -> str:
        """Omits headers, body and query, which may contain secrets."""
        return f"<{self.method} to {self.name}>"

    @property
    def is_at_registry(self) -> bool:
        """Whether the URL has the registry's own origin, unlike that of a redirect to storage."""
        return same_origin(self.url, self.endpoint.base)

    @property
    def name(self) -> str:
        """The server's name in messages."""
        via = "" if self.is_at_registry else f" (via {authority_of(self.url)})"
        return f"registry {self.endpoint.name}{via}"

    @property
    def share(self) -> str:
        """Whose share of the budget it uses. Blobs take long, and others wait for tokens."""
        if self.is_for_token:
            return f"{self.name} for tokens"
        return f"{self.name} for blobs" if self.is_for_thread else self.name

    def authorized(self, authorization: str | None) -> RegistryRequest:
        """A copy with this ``Authorization`` header; None removes the header."""
        headers = CIMultiDict(self.headers)
        headers.popall("Authorization", None)
        if authorization is not None:
            headers["Authorization"] = authorization
        return replace(self, headers=headers)


class _RegistryResponse(aiohttp.ClientResponse):
    """A response that records whether its server runs on this host."""

    sender = NamedBy.ANOTHER_HOST

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        if connection.transport is not None:
            self.sender = NamedBy.peer(connection.transport.get_extra_info("peername"))
        return await super().start(connection)

    async def read_some(self) -> bytes:
        """The next bytes; empty at the end."""
        return await self.content.readany()


class _ResponseHandler(ResponseHandler):
    """Charges a head to the budget while it arrives. aiohttp limits only each of its fields."""

    _head: Claim | None = None

    def set_response_params(self, **options: Any) -> None:
        self._release_head()
        peer = peer_address(self.transport.get_extra_info("peername")) if self.transport else None
        documents = current_budget().documents
        self._head = documents.empty_claim(peer.host if peer else "")
        self._head.end = partial(self._fail, documents.error)
        super().set_response_params(**options)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._head is not None:
            self._head.resize(self._head.size + 2 * len(data))  # raw, and as text

    def feed_data(self, data: tuple[RawResponseMessage, StreamReader], size: int = 0) -> None:
        message, _ = data
        if message.code >= 200:
            self._release_head()
        super().feed_data(data, size)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._release_head()
        super().connection_lost(exc)

    def _fail(self, error: Callable[[], Exception]) -> None:
        self.set_exception(error())
        self.abort()

    def _release_head(self) -> None:
        if self._head is not None:
            self._head.release()
            self._head = None


class _Connector(aiohttp.TCPConnector):
    """Its connect timeout counts only time in which this process runs."""

    def __init__(self, connect_s: float, **options: Any) -> None:
        super().__init__(limit=0, **options)
        self._connect_s = connect_s
        handler: type[ResponseHandler] = _ResponseHandler
        self._factory = partial(handler, loop=self._loop)

    async def connect(self, *arguments: Any, **options: Any) -> Connection:
        try:
            async with clock.timeout(self._connect_s):
                connection = await super().connect(*arguments, **options)
        except TimeoutError as error:
            raise aiohttp.ConnectionTimeoutError from error
        if connection.transport is not None and not self.force_close:
            expect_acks(connection.transport.get_extra_info("socket"))
        return connection


_Response = _RegistryResponse | ThreadResponse


class Reply:
    """A response whose body is not read yet. The caller must close it."""

    def __init__(
        self,
        transport: Transport,
        request: RegistryRequest,
        response: _Response,
        first: URL,
        claim: Claim,
    ) -> None:
        self._transport = transport
        self._response = response
        self._has_body_begun = False
        self.stall: str | None = None
        """The error, if the body has timed out, has failed before its first byte, or is a page."""
        self.waiting_since = math.inf
        """When (`monotonic`) the running read of the body began."""
        self.request = request
        """The last one, after all redirects."""
        self.name = request.name
        self.was_redirected = not same_origin(first, request.url)
        """Whether it comes from another origin than the ``first`` URL."""
        self.sender = response.sender
        self.status = response.status
        self.headers: MultiMapping[str] = response.headers
        self.challenge = ", ".join(self.headers.getall("WWW-Authenticate", [])) or None
        self._received = 0
        self._trickled = 0
        """Bytes since the last `_MIN_PROGRESS` ones."""
        self._trickled_s = 0.0
        """How long they were waited for."""
        self._claim = claim
        claim.pace = Pace(lambda: self._received)
        claim.end = self.close
        self._texts = current_budget().documents.empty_claim(claim.host)
        """For the head, and for a body that is `read`."""
        self._texts.end = self.close
        self._texts.resize(2 * _head_length(response))  # raw, and as text

    async def chunks(self) -> AsyncIterator[bytes]:
        """Stream the body within the download limit. Raises `Unavailable` if it stalls or fails."""
        timeout_s = self._transport.timeout_s
        if not self.request.is_for_thread:
            timeout_s *= _BODY_TIMEOUTS
        while True:
            with self._waiting(timeout_s):
                async with clock.timeout(timeout_s):
                    chunk = await self._response.read_some()
            if not chunk:
                return
            self._received += len(chunk)
            await self._transport.download.take(self._transport.count(len(chunk)))
            yield chunk

    def read_into(self, buffer: memoryview) -> int:
        """As `chunks`, into ``buffer``; blocks. Returns the number of bytes, and 0 at the end.

        It also fails if the bytes only trickle: all hosts may depend on this one connection.
        """
        assert isinstance(self._response, ThreadResponse)
        limit = self._transport.download
        timeout_s = self._transport.timeout_s
        is_first = not self._has_body_begun
        if is_first:  # a cache may send the head, and only then fetch the blob
            timeout_s *= 2
        waited = clock.Stopwatch()
        with self._waiting(timeout_s):
            if self._trickled_s >= timeout_s:
                text = f"only {self._trickled} bytes in {self._trickled_s:.0f} s"
                raise NoResponse(f"{self.name}: {text}")
            count = self._response.read_into(buffer[: limit.step(len(buffer))], timeout_s)
        self._received += count
        self._trickled += count
        self._trickled_s += waited.elapsed_s
        if is_first or self._trickled >= _MIN_PROGRESS:
            self._trickled = 0
            self._trickled_s = 0.0
        limit.take_blocking(self._transport.count(count))
        return count

    async def read(self, limit: int, *, too_long: type[EagleError] = Unavailable) -> bytes:
        """The whole body. Raises `Unavailable`, or ``too_long`` after ``limit`` bytes."""
        chunks: list[bytes] = []
        length = 0
        try:
            async with self._texts.cancelling():
                async for chunk in self.chunks():
                    chunks.append(chunk)
                    length += len(chunk)
                    if length > limit:
                        raise too_long(f"{self.name} sent more than {limit} bytes")
                    self._texts.resize(self._texts.size + bytes_of(chunk))
            return b"".join(chunks)
        finally:
            chunks.clear()  # or an error's traceback keeps them

    def close(self) -> None:
        """Release the connection. It is reused if the body was read completely."""
        self._response.release()
        self._claim.release()
        self._texts.release()

    @contextmanager
    def _waiting(self, timeout_s: float) -> Iterator[None]:
        self.waiting_since = monotonic()
        try:
            with translated(self.name, timeout_s):
                yield
            self._has_body_begun = True
        except Unavailable as error:
            if isinstance(error, NoResponse) or not self._has_body_begun:
                self.stall = str(error)
            raise
        finally:
            self.waiting_since = math.inf


def _head_length(response: _Response) -> int:
    return sum(map(len, chain(*response.raw_headers)))


class Transport:
    """Sends requests, follows redirects, and applies timeouts and the download limit.

    Credentials and client certificates go only to the origin of the first URL. Connecting and
    reading a body have timeouts; the caller limits the wait for the response's head. A GET or HEAD
    whose connection is lost is repeated on a new one. ``targets`` checks each address before
    connecting. Behind a proxy only IP addresses in URLs are checked, because the proxy resolves the
    names.
    """

    def __init__(
        self, config: Config, metrics: Metrics, download: RateLimit, targets: DialPolicy
    ) -> None:
        self.endpoints = Endpoints(config)
        self.timeout_s = config.registry_timeout
        self._connect_s = min(_CONNECT_S, self.timeout_s)
        self._metrics = metrics
        self.download = download
        self._targets = targets
        self._tls = TlsContexts()
        self._sessions: dict[tuple[NamedBy, bool], aiohttp.ClientSession] = {}
        """By `NamedBy`, because a reused connection is not checked again; and by ``may_reuse``."""
        # DNS times out before the connection attempt, so that the error names the cause.
        self._resolver = Resolver(timeout_s=min(DNS_TIMEOUT_S, 0.9 * self.timeout_s))
        self._connections = Connections(self._dial, self.timeout_s)
        self._unreachable = BoundedDict[Address, bool](_MAX_WARNED)
        self._token_requests: list[RegistryRequest] = []
        """Those without a response so far."""

    async def __aenter__(self) -> Self:
        for named_by, may_reuse in product(NamedBy, (True, False)):
            connector = _Connector(
                self._connect_s,
                resolver=_AiohttpResolver(self._resolver),
                socket_factory=partial(self._socket, named_by),
                force_close=not may_reuse,
            )
            self._sessions[named_by, may_reuse] = new_session(
                connector,
                max_field_size=MAX_FIELD,
                max_headers=_MAX_HEADERS,
                auto_decompress=False,
                read_bufsize=1 << 16,
                response_class=_RegistryResponse,
                skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            )
        return self

    async def __aexit__(self, *_: object) -> None:
        self._connections.close()
        while self._sessions:
            await self._sessions.popitem()[1].close()

    @asynccontextmanager
    async def send(self, request: RegistryRequest) -> AsyncIterator[Reply]:
        """The response to ``request``, whatever its status. Raises `Unavailable` without one."""
        reply = await self.open(request)
        try:
            yield reply
        finally:
            reply.close()

    async def open(self, request: RegistryRequest) -> Reply:
        """Like `send`, but the caller closes the reply.

        Raises `NoResponse` if the first server times out, else `Unavailable`.
        """
        size = _THREAD_REQUEST_BYTES if request.is_for_thread else _REQUEST_BYTES
        with ExitStack() as on_failure:
            claim = await current_budget().requests.take(request.share, size)
            on_failure.enter_context(claim)
            async with claim.cancelling():
                with self._listing(request):
                    last, response = await self._follow(request)
            on_failure.pop_all()
        return Reply(self, last, response, request.url, claim)

    def open_token_request(self, registry: str) -> RegistryRequest | None:
        """The oldest request that the token service of ``registry`` has not answered yet."""
        return next((each for each in self._token_requests if each.endpoint.name == registry), None)

    @contextmanager
    def _listing(self, request: RegistryRequest) -> Iterator[None]:
        listed = self._token_requests if request.is_for_token else []
        listed.append(request)
        try:
            yield
        finally:
            listed.remove(request)

    async def _follow(self, request: RegistryRequest) -> tuple[RegistryRequest, _Response]:
        """The request after all redirects, and its response."""
        seen = [request.url]
        may_follow = request.follow and request.method in READ_METHODS
        while True:
            try:
                response = await self._exchange(request)
            except NoResponse as error:
                if same_origin(seen[0], request.url):
                    raise
                # Only the redirect target timed out. The registry is not down.
                raise Unavailable(str(error)) from error
            location = response.headers.get("Location")
            if not may_follow or response.status not in _REDIRECTS or location is None:
                return request, response
            response.release()
            target = next_url(seen, location, request.endpoint.config.plain_http_storage)
            if not same_origin(request.url, target):  # a client's other headers may be credentials
                request = replace(request, headers=standard_headers(request.headers))
                request = request.authorized(None)
            request = replace(request, url=target, named_by=response.sender)
            seen.append(target)

    def count(self, size: int) -> int:
        """Count so many bytes of a body. Returns what they take of the download limit."""
        self._metrics.registry_bytes.inc(size)
        return size + size * _SEGMENT_HEADERS // _SEGMENT_PAYLOAD

    def note_failure(self, request: RegistryRequest, error: Unavailable) -> None:
        """Log that a server does not answer, once until it answers again."""
        if (server := address_of(request.url)) not in self._unreachable:
            self._unreachable[server] = True
            log.warning("%s", error)

    def _socket(self, named_by: NamedBy, info: aiohttp.AddrInfoType) -> socket.socket:
        """A socket to an address that ``named_by`` may reach; `RefusedAddress` for others."""
        family, kind, protocol, _, where = info
        self._targets.check(where, named_by)
        sock = socket.socket(family, kind, protocol)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        keep_alive(sock)
        limit_receive_buffer(sock, self.download.rate)
        return sock

    async def _dial(self, target: Address, named_by: NamedBy) -> socket.socket:
        """Connect as aiohttp does."""
        found = await self._resolver.addresses(target.host)
        infos: list[aiohttp.AddrInfoType] = [
            (family, socket.SOCK_STREAM, 0, "", (host, target.port, *scope))
            for family, (host, _, *scope) in found
        ]
        try:
            async with clock.timeout(self._connect_s):
                return await aiohappyeyeballs.start_connection(
                    infos,
                    happy_eyeballs_delay=_NEXT_ADDRESS_S,
                    socket_factory=partial(self._socket, named_by),
                )
        except TimeoutError as error:
            raise aiohttp.ConnectionTimeoutError from error
        except RefusedAddress:
            raise
        except OSError as error:
            raise OSError(f"cannot connect: {error_text(error)}") from error

    async def _exchange(self, request: RegistryRequest) -> _Response:
        """Send one request, directly or through the HTTP proxy."""
        url = request.url
        endpoint = request.endpoint
        target = address_of(url)
        name = request.name
        named_by = request.named_by
        if endpoint.is_configured and request.is_at_registry:
            named_by = NamedBy.THIS_HOST  # a configured registry may have any address
        if (proxy := self.endpoints.proxy_to(url, endpoint)) is not None:
            self._targets.check_named(target, named_by)
            name = f"{name} through proxy {proxy}"
            named_by = NamedBy.THIS_HOST
        context = None
        if url.scheme == "https":
            context = await self._tls.get(request.endpoint.config, own=request.is_at_registry)
        self._metrics.registry_requests.labels(request.method).inc()
        attributes: dict[str, str | int] = {
            "http.request.method": request.method,
            "server.address": target.host,
            "server.port": target.port,
        }
        try:
            with (
                tracing.span("registry request", "client", attributes),
                translated(name, self.timeout_s, request),
            ):
                response = await self._request(request, named_by, context, proxy)
                tracing.note({"http.response.status_code": response.status})
        except (RefusedAddress, Overloaded):
            raise
        except Unavailable as error:
            cause = error.__cause__
            host = (proxy.address if proxy else target).host
            if isinstance(error, NoResponse) and self._resolver.is_resolving(host):
                error = NoResponse(f"{name}: {dns_timeout_text(host)}")
            self.note_failure(request, error)
            raise error from cause
        if self._unreachable.pop(target, False):
            log.info("%s answers again", target)
        if _head_length(response) > MAX_HEAD:
            response.release()
            raise Unavailable(f"{request.name} sent more than {MAX_HEAD} bytes of headers")
        if proxy is not None and response.status == 407:  # plain HTTP has no CONNECT to refuse
            response.release()
            raise Unavailable(f"{name}: {_PROXY_LOGIN}")
        if proxy is not None:
            response.sender = NamedBy.ANOTHER_HOST  # wherever the proxy itself is
        return response

    async def _request(
        self,
        request: RegistryRequest,
        named_by: NamedBy,
        tls: ssl.SSLContext | None,
        proxy: OutboundProxy | None,
    ) -> _Response:
        headers = self._headers(request, proxy)
        if request.is_for_thread:
            return await self._connections.get(
                request.url, headers, named_by=named_by, tls=tls, proxy=proxy
            )
        may_reuse = request.may_reuse and request.method in READ_METHODS and request.body is None
        try:
            response = await self._sessions[named_by, may_reuse].request(
                request.method,
                request.url,
                headers=headers,
                data=request.body,
                allow_redirects=False,
                ssl=tls or True,
                proxy=proxy.url if proxy else None,
                proxy_headers=proxy.headers if proxy else None,
            )
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
            if not may_reuse or isinstance(error, aiohttp.ClientConnectorError):
                raise
            # aiohttp has repeated it, but a NAT forgets all idle connections at once.
            return await self._request(replace(request, may_reuse=False), named_by, tls, proxy)
        assert isinstance(response, _RegistryResponse)
        return response

    def _headers(self, request: RegistryRequest, proxy: OutboundProxy | None) -> CIMultiDict[str]:
        """The headers to send. Only the registry gets request id and trace headers."""
        headers = CIMultiDict(request.headers)
        headers.setdefault("User-Agent", USER_AGENT)
        if proxy is not None and request.url.scheme != "https":  # else they go in the CONNECT only
            headers.update(proxy.headers)
        if not request.is_at_registry:
            for name in tracing.TRACE_HEADERS:
                headers.popall(name, None)
            return headers
        if identifier := tracing.request_id.get():
            headers[tracing.REQUEST_ID_HEADER] = tracing.valid_request_id(identifier)
        if trace := tracing.trace_headers():
            headers.popall("tracestate", None)
            headers.update(trace)
        return headers


class _AiohttpResolver(AbstractResolver):
    """Adapts a `Resolver` to aiohttp. It raises `OSError` with a readable reason."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        results = []
        flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        for kind, where in await self._resolver.addresses(host):
            if family in (socket.AF_UNSPEC, kind):
                scope = f"%{where[3]}" if len(where) == 4 and where[3] else ""
                ip = where[0].partition("%")[0] + scope
                results.append(
                    ResolveResult(
                        hostname=host, host=ip, port=port, family=kind, proto=0, flags=flags
                    )
                )
        return results

    async def close(self) -> None:
        """There is nothing to close: active lookups end on their own."""


def end_to_end(headers: Mapping[str, str], *others: str) -> CIMultiDict[str]:
    """``headers`` without the hop-by-hop ones (RFC 9110 7.6.1) and ``others``, in lower case."""
    named = ",".join(value for key, value in headers.items() if key.lower() == "connection")
    dropped = {*_HOP_BY_HOP, *_PROXY_HEADERS, *others, *map(str.strip, named.lower().split(","))}
    return CIMultiDict((key, value) for key, value in headers.items() if key.lower() not in dropped)


def standard_headers(headers: Mapping[str, str]) -> CIMultiDict[str]:
    """Those of a client's ``headers`` that the API of a registry needs.

    Others, such as ``X-Forwarded-Host``, can change the token service in a registry's challenge.
    The node remembers challenges, and sends passwords there.
    """
    kept = end_to_end(headers).items()
    return CIMultiDict((key, value) for key, value in kept if _STANDARD_HEADER.fullmatch(key))


@contextmanager
def translated(
    name: str, timeout_s: float, request: RegistryRequest | None = None
) -> Iterator[None]:
    """Translate network and aiohttp errors to `Unavailable`, and timeouts to `NoResponse`.

    A TLS error of ``request`` names the setting that helps. A redirect's target has none.
    """
    try:
        yield
    except aiohttp.ConnectionTimeoutError as error:
        raise NoResponse(f"{name}: connection timed out") from error
    except TimeoutError as error:
        raise NoResponse(f"{name}: no data for {timeout_s:g} s") from error
    except (aiohttp.ClientError, OSError, UnicodeError) as error:
        inner = unwrapped(error)
        if isinstance(inner, DnsError):
            kind = NoResponse if isinstance(inner, DnsTimeout) else Unavailable
            raise kind(f"{name}: {inner}") from error
        if isinstance(inner, RefusedAddress):
            raise RefusedAddress(f"{name}: {inner}") from error
        if request is None or not request.is_at_registry:
            raise Unavailable(f"{name}: {_reason(error)}") from error
        if getattr(inner, "reason", None) == "WRONG_VERSION_NUMBER":
            setting = f"{request.endpoint.name}=http://{address_of(request.url)}"
            hint = f"if it is plain HTTP: --registry {setting}"
            raise Unavailable(f"{name}: it does not speak TLS; {hint}") from error
        if is_certificate_refused(error):
            hint = "it needs a valid client certificate: set client-cert-file and client-key-file"
            raise Unavailable(f"{name}: {error_text(error)}; {hint}") from error
        raise Unavailable(f"{name}: {_reason(error)}") from error


def _reason(error: Exception) -> str:
    match error:
        case aiohttp.ClientHttpProxyError(status=407) | ProxyRefusal(status=407):
            return _PROXY_LOGIN
        case aiohttp.ClientHttpProxyError() | ProxyRefusal():
            reason = first_line(error.message)
            return f"the proxy does not connect: it answers {error.status} {reason}"
        case _ if isinstance(unwrapped(error), ssl.SSLError):
            return error_text(error)
        case aiohttp.ClientConnectorError():
            number = error.os_error.errno
            return f"cannot connect: {os.strerror(number) if number else error.os_error}"
        case aiohttp.ServerDisconnectedError():
            return CLOSED_EARLY
        case aiohttp.ClientPayloadError():
            return CLOSED_IN_BODY
        case aiohttp.ClientResponseError():
            return f"its response is not HTTP: {first_line(error.message)}"
    return first_line(str(error)) or type(error).__name__
