"""``CONNECT``: HTTPS to registries is intercepted with the local CA, all other HTTPS is tunnelled.

By default the hosts are those that ``--registry`` names, by their names and where they are reached
by HTTPS. Of others the node cannot know that they are registries.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import re
import socket
import ssl
from asyncio.sslproto import SSLProtocol
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import cast
from weakref import WeakKeyDictionary

from aiohttp import web
from msgspec import Struct
from yarl import URL

from eagle_node.common.dial import (
    ConnectTimeout,
    DialPolicy,
    NamedBy,
    RefusedAddress,
    Resolver,
    dial,
)
from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, is_loopback
from eagle_node.common.tasks import TaskSet
from eagle_node.config.config import Config
from eagle_node.config.values import (
    HTTPS_PORT,
    HostPattern,
    TunnelPolicy,
    canonical_host,
    parse_pattern,
    parse_target,
)
from eagle_node.proxy.connections import ESTABLISHED, IDLE_S, ProtocolDetector, Tunnel
from eagle_node.registry.endpoints import OutboundProxy, dial_through
from eagle_node.registry.forwarding import registries_by_origin
from eagle_node.registry.names import BadName, parse_registry
from eagle_node.security.local_ca import CannotOpen, HostCertificates, LocalCaFile

log = logging.getLogger(__name__)
HANDSHAKE_S = 20
_SHUTDOWN_S = 30
"""For a slow client to take what is still to be sent, and to answer the end of TLS."""
HELLO = b"\x16"
"""First byte of TLS: a handshake record (RFC 8446 section 5.1)."""


class ClientHello:
    """Tries a client's hello, so that one that is refused is answered by an alert (sans IO).

    `asyncio` drops the alerts of handshakes that fail, and the client would see a bare reset.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def feed(self, received: bytes) -> bool:
        """Whether the hello is whole, and good; ``ssl.SSLError`` if it is refused."""
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return self._outgoing.pending > 0
        return True

    def alert(self) -> bytes:
        """What a client that is refused is to be told."""
        return self._outgoing.read()


async def accept_tls(
    transport: asyncio.Transport,
    context: ssl.SSLContext,
    first: bytes,
    make_http: Callable[[asyncio.Transport], asyncio.Protocol],
) -> None:
    """Shake hands as a server, then hand the inner connection to a protocol.

    ``first`` is what the client has sent, a hello that `ClientHello` found good; reading of
    ``transport`` is paused. `OSError` (as ``ssl.SSLError`` is) when the handshake fails; the
    connection is then closed. ``start_tls`` cannot be given first bytes, hence `asyncio`'s protocol
    is used itself.
    """
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()
    tls = SSLProtocol(
        loop,
        _Inner(make_http),
        context,
        done,
        server_side=True,
        ssl_handshake_timeout=HANDSHAKE_S,
        ssl_shutdown_timeout=_SHUTDOWN_S,
    )
    transport.set_protocol(tls)
    tls.connection_made(transport)
    view = memoryview(first)
    while view:
        buffer = tls.get_buffer(len(view))
        count = min(len(buffer), len(view))
        buffer[:count] = view[:count]
        tls.buffer_updated(count)
        view = view[count:]
    transport.resume_reading()
    try:
        await done
    except asyncio.CancelledError:
        transport.abort()
        raise


class _Inner(asyncio.Protocol):
    """The inner connection until it is made."""

    def __init__(self, make_http: Callable[[asyncio.Transport], asyncio.Protocol]) -> None:
        self._make_http = make_http

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        inner = cast(asyncio.Transport, transport)
        http = self._make_http(inner)
        inner.set_protocol(http)
        http.connection_made(inner)


_REQUEST_LINE = re.compile(rb"CONNECT ([!-~]{1,300}) HTTP/1\.[01]\r\n")
_FIELD_LINE = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}:[\t\x20-\x7e\x80-\xff]*\r\n")


class ConnectAction(enum.Enum):
    INTERCEPT = "open"
    """Opened with the local CA; without one tunnelled."""
    TUNNEL = "tunnel"
    """Passed on as it is."""
    REFUSE = "refuse"
    """Not made."""


class InterceptedHost(Struct, frozen=True, kw_only=True):
    """The server that the node stands in for on an opened connection."""

    target: Address
    """What the client has asked for."""
    registry: str | None
    """The registry that it is in image references; None: it may not be asked for as one."""
    base: URL
    """Where its API is really: see `registry.forwarding`."""

    @property
    def origin(self) -> URL:
        return URL.build(scheme="https", host=self.target.host, port=self.target.port)

    def is_host(self, named: str) -> bool:
        """Whether a ``Host`` field means this server."""
        try:
            return parse_target(named, default_port=HTTPS_PORT) == self.target
        except ValueError:
            return False


def parse_head(head: bytes) -> Address:
    """The target of a ``CONNECT``'s head, its last empty line included; `BadName` otherwise."""
    match = _REQUEST_LINE.match(head)
    if match is None:
        raise BadName("this is no CONNECT host:port HTTP/1.1")
    lines = head[match.end() : -2]
    while lines:
        field = _FIELD_LINE.match(lines)
        if field is None:
            raise BadName("a header field of this CONNECT is malformed")
        lines = lines[field.end() :]
    target = match[1].decode("ascii")
    try:
        return parse_target(target)
    except ValueError as error:
        raise BadName(f"CONNECT to no host and port: {error}") from error


class InterceptPolicy:
    """The intercept list and the tunnel policy of one node."""

    def __init__(self, config: Config) -> None:
        self._registries = {each.name: URL(each.url) for each in config.registry}
        self._by_origin = registries_by_origin(config.registry)
        self._only_configured = config.only_configured_registries
        self.given: Sequence[HostPattern] = config.intercept_host
        """The list, if there was one."""
        self.patterns: Sequence[HostPattern] = config.intercept_host or _registry_hosts(config)
        """Which hosts are opened."""
        places = (URL(each.url) for each in config.registry)
        self._named = {(each.host, each.port) for each in places}
        self._named |= {(each.host, each.port) for each in config.intercept_host if not each.below}
        self._policy = config.allow_connect
        if self._policy is TunnelPolicy.AUTO:
            local = is_loopback(config.proxy_listen.host)
            self._policy = TunnelPolicy.ANY if local else TunnelPolicy.INTERCEPTED

    def action(self, target: Address) -> ConnectAction:
        if any(pattern.matches(target) for pattern in self.patterns):
            return ConnectAction.INTERCEPT
        return ConnectAction.TUNNEL if self._policy is TunnelPolicy.ANY else ConnectAction.REFUSE

    def is_named(self, target: Address) -> bool:
        """Whether the configuration names this very host and port: by ``--intercept-host``, or as
        the place of a registry."""
        return (target.host, target.port) in self._named

    @property
    def may_tunnel_listed(self) -> bool:
        """Whether hosts of the list that cannot be opened are tunnelled."""
        return self._policy is not TunnelPolicy.NONE

    def intercepted_host(self, target: Address) -> InterceptedHost:
        origin = URL.build(scheme="https", host=target.host, port=target.port)
        name = _registry_name(target)
        if name is not None and name in self._registries:
            return InterceptedHost(target=target, registry=name, base=self._registries[name])
        registry = self._by_origin.get(origin, None if self._only_configured else name)
        return InterceptedHost(target=target, registry=registry, base=origin)


def _registry_name(target: Address) -> str | None:
    """The name in image references of the registry that HTTPS at ``target`` reaches."""
    host = f"[{target.host}]" if ":" in target.host else target.host
    try:
        return parse_registry(host if target.port == HTTPS_PORT else f"{host}:{target.port}")
    except BadName:
        return None


def _registry_hosts(config: Config) -> Sequence[HostPattern]:
    patterns: list[HostPattern] = []
    for registry in config.registry:
        patterns.append(parse_pattern(registry.name))
        url = URL(registry.url)
        if url.scheme == "https" and url.host and url.port:
            patterns.append(HostPattern(canonical_host(url.host), url.port))
    return list(dict.fromkeys(patterns))


_HELLO_S = 10.0
"""For a client to begin TLS with a host that is to be opened; then the connection is tunnelled,
since protocols in which the server speaks first are none of ours."""
_MAX_CONNECTIONS = 4096
"""Connections that are being made or tunnelled at a time."""
_MAX_NOTED = 1024
_BROKEN = "a client broke off"


class ConnectHandler:
    """Serves ``CONNECT``; an async context manager that ends all tunnels."""

    def __init__(
        self,
        intercepts: InterceptPolicy,
        ca: LocalCaFile,
        metrics: Metrics,
        *,
        targets: DialPolicy | None = None,
        proxy_to: Callable[[URL], OutboundProxy | None] = lambda url: None,
        idle_s: float = IDLE_S,
        hello_s: float = _HELLO_S,
    ) -> None:
        self._intercepts = intercepts
        self._ca = ca
        self._metrics = metrics
        self._idle_s = idle_s
        self._hello_s = hello_s
        self._targets = targets or DialPolicy()
        self._proxy_to = proxy_to
        self._resolver = Resolver()
        self._tasks = TaskSet()
        self._under_way = 0
        self._noted: dict[Address, str] = {}
        self._opened: WeakKeyDictionary[asyncio.BaseTransport, InterceptedHost] = (
            WeakKeyDictionary()
        )
        self.server: web.Server | None = None
        """Serves HTTP on opened connections."""

    async def check(self) -> None:
        """Tell which hosts of a list that was given cannot be opened now."""
        for pattern in self._intercepts.given:
            try:
                await self._leaves(Address(pattern.host, pattern.port))
            except Denied as error:
                log.warning("%s", error)

    async def aclose(self) -> None:
        await self._tasks.cancel()

    def intercepted_on(self, transport: asyncio.BaseTransport | None) -> InterceptedHost | None:
        """Whom the node stands in for on a connection; None: it is a plain one."""
        return None if transport is None else self._opened.get(transport)

    def begin(self, client: ProtocolDetector, head: bytes) -> None:
        """Serve the ``CONNECT`` whose head has come."""
        self._tasks.spawn(self._serve(client, head), name="connect")

    async def _serve(self, client: ProtocolDetector, head: bytes) -> None:
        self._under_way += 1
        try:
            await self._connect(client, parse_head(head))
        except EagleError as error:
            status, outcome = _status_and_outcome(error)
            log.info("CONNECT: %d %s", status, error)
            self._metrics.connects.labels(outcome).inc()
            client.refuse(status, status.phrase, str(error))
        except BaseException:  # cancelled, or a fault of ours: the client must not wait for it
            client.transport.abort()
            raise
        finally:
            self._under_way -= 1

    async def _connect(self, client: ProtocolDetector, target: Address) -> None:
        if self._under_way > _MAX_CONNECTIONS:
            raise Unavailable(f"this proxy has {_MAX_CONNECTIONS} connections under way")
        action = self._intercepts.action(target)
        if action is ConnectAction.REFUSE:
            raise _denied(
                f"this proxy leads to hosts on its intercept list only (--allow-connect), "
                f"{target} is not "
                f"on it (--intercept-host {target})"
            )
        leaves = await self._leaves(target) if action is ConnectAction.INTERCEPT else None
        if leaves is not None:
            await self._open(client, target, leaves)
        else:
            server = await self._dial(client, target)
            client.transport.write(ESTABLISHED)
            await self._tunnel(client, server, client.take())

    async def _leaves(self, target: Address) -> HostCertificates | None:
        """Certificates for a host that is to be opened; None, told once, if it is tunnelled."""
        try:
            return await self._ca.leaves(target.host)
        except CannotOpen as error:
            if not self._intercepts.may_tunnel_listed:
                raise _denied(
                    f"{target} cannot be opened, and this proxy makes no tunnels "
                    f"(--allow-connect none): "
                    f"{error}"
                ) from error
            self._note(
                target,
                str(error),
                f"{target} is tunnelled unseen, all its layers come from the registry: {error}",
            )
            return None

    async def _open(
        self, client: ProtocolDetector, target: Address, leaves: HostCertificates
    ) -> None:
        client.transport.write(ESTABLISHED)
        first = await client.first_bytes(self._hello_s)
        if client.is_lost:
            return
        if not first.startswith(HELLO):
            await self._tunnel_unopened(client, target, first)
            return
        context = leaves.context(target.host)
        try:
            hello = await self._whole_hello(client, target, context, first)
            if hello is None:
                return
            whom = self._intercepts.intercepted_host(target)
            await accept_tls(
                client.transport, context, hello, lambda inner: self._hand_over(inner, whom)
            )
        except OSError as error:
            self._metrics.connects.labels("failed").inc()
            self._note(
                target,
                _BROKEN,
                f"a client broke off TLS with {target}, opened with the local CA: "
                f"{_tls_reason(error)}; "
                "if it does not trust the CA: eagle-node ca trust",
            )
            return
        self._noted.pop(target, None)

    async def _whole_hello(
        self, client: ProtocolDetector, target: Address, context: ssl.SSLContext, first: bytes
    ) -> bytes | None:
        """The client's hello; None, and the connection ended, if it does not come or is refused."""
        hello, received = ClientHello(context), first
        try:
            while not hello.feed(first):
                first = await client.first_bytes(HANDSHAKE_S)
                if not first:
                    client.transport.abort()
                    return None
                received += first
        except ssl.SSLError as error:
            log.info(
                "CONNECT %s: the client's TLS hello is refused: %s", target, _tls_reason(error)
            )
            self._metrics.connects.labels("refused").inc()
            client.leave(hello.alert())
            return None
        return received

    def _hand_over(self, inner: asyncio.Transport, whom: InterceptedHost) -> asyncio.Protocol:
        assert self.server is not None, "served before it was started"
        self._metrics.connects.labels("opened").inc()
        self._opened[inner] = whom
        return self.server()

    async def _tunnel_unopened(
        self, client: ProtocolDetector, target: Address, first: bytes
    ) -> None:
        """What is not TLS goes on as it is; the client has been told that it is connected."""
        try:
            if not self._intercepts.may_tunnel_listed:
                raise _denied(f"{target}: no TLS within, and --allow-connect none")
            server = await self._dial(client, target)
        except EagleError as error:
            log.info("CONNECT: %s", error)
            self._metrics.connects.labels(_status_and_outcome(error)[1]).inc()
            client.transport.abort()
            return
        await self._tunnel(client, server, first)

    async def _dial(self, client: ProtocolDetector, target: Address) -> socket.socket:
        """A connection to what the client has named, and perhaps the configuration as well."""
        named_by = NamedBy.THIS_HOST if self._intercepts.is_named(target) else client.caller
        targets, resolver = self._targets, self._resolver
        proxy = self._proxy_to(URL.build(scheme="https", host=target.host, port=target.port))
        if proxy is None:
            return await dial(target, named_by=named_by, targets=targets, resolver=resolver)
        targets.check_named(target, named_by)
        return await dial_through(proxy, target, targets=targets, resolver=resolver)

    async def _tunnel(self, client: ProtocolDetector, server: socket.socket, first: bytes) -> None:
        if client.is_lost:
            server.close()
            return
        self._metrics.connects.labels("tunnelled").inc()
        tunnel = Tunnel(self._metrics, idle_s=self._idle_s)
        try:
            await tunnel.join(client.transport, server, first)
            await tunnel.ended
        finally:
            tunnel.abort()

    def _note(self, target: Address, what: str, text: str) -> None:
        """Tell it once, until it is over or something else is wrong."""
        if self._noted.get(target) != what and len(self._noted) < _MAX_NOTED:
            self._noted[target] = what
            log.warning("%s", text)


def _denied(text: str) -> Denied:
    return Denied(text, status=403, code="DENIED")


def _status_and_outcome(error: EagleError) -> tuple[HTTPStatus, str]:
    """The status to answer with, and the outcome to count."""
    match error:
        case Denied() | BadName():
            return HTTPStatus(error.status), "refused"
        case RefusedAddress():
            return HTTPStatus.FORBIDDEN, "refused"
        case ConnectTimeout():
            return HTTPStatus.GATEWAY_TIMEOUT, "failed"
        case Unavailable():
            return HTTPStatus.BAD_GATEWAY, "failed"
    return HTTPStatus.INTERNAL_SERVER_ERROR, "failed"


def _tls_reason(error: OSError) -> str:
    """What TLS said, without the library's own place in its sources."""
    if isinstance(error, ssl.SSLError) and error.reason:
        return error.reason.lower().replace("_", " ")
    return str(error) or type(error).__name__
