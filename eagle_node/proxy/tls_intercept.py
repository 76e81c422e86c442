"""``CONNECT``: HTTPS to registries is intercepted with the local CA, all other HTTPS is tunnelled.

By default the intercepted hosts are the names and HTTPS URLs of ``--registry``. The node cannot
know whether another host is a registry.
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
from eagle_node.registry.endpoints import OutboundProxy, connect_through, registries_by_origin
from eagle_node.registry.names import BadName, parse_registry
from eagle_node.security.local_ca import CannotIntercept, HostCertificates, LocalCaFile

log = logging.getLogger(__name__)
HANDSHAKE_S = 20
_SHUTDOWN_S = 30
"""Time for a slow client to read the remaining data and to answer close_notify."""
HELLO = b"\x16"
"""First byte of TLS: a handshake record (RFC 8446 section 5.1)."""


class ClientHello:
    """Checks a ClientHello without I/O, so that a refused client gets a TLS alert.

    `asyncio` drops the alerts of handshakes that fail, and the client would see a bare reset.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def feed(self, received: bytes) -> bool:
        """Whether the ClientHello is complete and valid. Raises ``ssl.SSLError`` if refused."""
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return self._outgoing.pending > 0
        return True

    def alert(self) -> bytes:
        """The TLS alert for a refused client."""
        return self._outgoing.read()


async def accept_tls(
    transport: asyncio.Transport,
    context: ssl.SSLContext,
    first: bytes,
    make_http: Callable[[asyncio.Transport], asyncio.Protocol],
) -> None:
    """Do the server's TLS handshake, then give the decrypted connection to an HTTP protocol.

    ``first`` has passed `ClientHello`, and reading of ``transport`` is paused. A failed handshake
    raises `OSError` and closes the connection. This uses `SSLProtocol` directly, because
    ``start_tls`` accepts no bytes that were already read.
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
    """Creates the HTTP protocol once the handshake is done."""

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
    INTERCEPT = "intercept"
    """Intercept with the local CA. Without a usable CA, tunnel."""
    TUNNEL = "tunnel"
    REFUSE = "refuse"


class InterceptedHost(Struct, frozen=True, kw_only=True):
    """The server that the node impersonates on an intercepted connection."""

    target: Address
    """The target of the ``CONNECT``."""
    registry: str | None
    """Its name in image references. None: it is not treated as a registry."""
    base: URL
    """Its base URL; see `registry.endpoints`."""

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
    """The target in a ``CONNECT`` head, which ends with an empty line. Raises `BadName`."""
    match = _REQUEST_LINE.match(head)
    if match is None:
        raise BadName("expected CONNECT host:port HTTP/1.1")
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
        raise BadName(f"invalid CONNECT target: {error}") from error


class InterceptPolicy:
    """The intercept list and the tunnel policy of one node."""

    def __init__(self, config: Config) -> None:
        self._registries = {each.name: URL(each.url) for each in config.registry}
        self._by_origin = registries_by_origin(config.registry)
        self._only_configured = config.only_configured_registries
        self.configured: Sequence[HostPattern] = config.intercept_host
        """The patterns of ``--intercept-host``."""
        self.patterns: Sequence[HostPattern] = config.intercept_host or _registry_hosts(config)
        """The hosts that are intercepted."""
        urls = (URL(each.url) for each in config.registry)
        self._configured_hosts = {(each.host, each.port) for each in urls}
        self._configured_hosts |= {
            (each.host, each.port) for each in config.intercept_host if not each.below
        }
        self._policy = config.allow_connect
        if self._policy is TunnelPolicy.AUTO:
            local = is_loopback(config.proxy_listen.host)
            self._policy = TunnelPolicy.ANY if local else TunnelPolicy.INTERCEPTED

    def action(self, target: Address) -> ConnectAction:
        if any(pattern.matches(target) for pattern in self.patterns):
            return ConnectAction.INTERCEPT
        return ConnectAction.TUNNEL if self._policy is TunnelPolicy.ANY else ConnectAction.REFUSE

    def is_configured(self, target: Address) -> bool:
        """Whether ``--intercept-host`` or a registry's URL has exactly this host and port."""
        return (target.host, target.port) in self._configured_hosts

    @property
    def may_tunnel_listed(self) -> bool:
        """Whether listed hosts are tunnelled if they cannot be intercepted."""
        return self._policy is not TunnelPolicy.NONE

    def intercepted_host(self, target: Address) -> InterceptedHost:
        origin = URL.build(scheme="https", host=target.host, port=target.port)
        name = _registry_name(target)
        if name is not None and name in self._registries:
            return InterceptedHost(target=target, registry=name, base=self._registries[name])
        registry = self._by_origin.get(origin, None if self._only_configured else name)
        return InterceptedHost(target=target, registry=registry, base=origin)


def _registry_name(target: Address) -> str | None:
    """The name in image references of the registry at ``target``."""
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
"""Time for a client to start TLS with an intercepted host.

After it the connection is tunnelled: the protocol may be one in which the server sends first.
"""
_MAX_CONNECTIONS = 4096
"""Concurrent handshakes and tunnels."""
_MAX_WARNED = 1024
_HANDSHAKE_FAILED = "handshake failed"


class ConnectHandler:
    """Serves ``CONNECT``. `aclose` ends all tunnels."""

    def __init__(
        self,
        policy: InterceptPolicy,
        ca: LocalCaFile,
        metrics: Metrics,
        *,
        targets: DialPolicy | None = None,
        proxy_to: Callable[[URL], OutboundProxy | None] = lambda url: None,
        idle_s: float = IDLE_S,
        hello_s: float = _HELLO_S,
    ) -> None:
        self._policy = policy
        self._ca = ca
        self._metrics = metrics
        self._idle_s = idle_s
        self._hello_s = hello_s
        self._targets = targets or DialPolicy()
        self._proxy_to = proxy_to
        self._resolver = Resolver()
        self._tasks = TaskSet()
        self._active = 0
        self._warned: dict[Address, str] = {}
        self._intercepted: WeakKeyDictionary[asyncio.BaseTransport, InterceptedHost] = (
            WeakKeyDictionary()
        )
        self.server: web.Server | None = None
        """Serves HTTP on intercepted connections."""

    async def check(self) -> None:
        """Log the hosts of ``--intercept-host`` that cannot be intercepted now."""
        for pattern in self._policy.configured:
            try:
                await self._certificates(Address(pattern.host, pattern.port))
            except Denied as error:
                log.warning("%s", error)

    async def aclose(self) -> None:
        await self._tasks.cancel()

    def intercepted_on(self, transport: asyncio.BaseTransport | None) -> InterceptedHost | None:
        """The intercepted host of a connection, or None for plain HTTP."""
        return None if transport is None else self._intercepted.get(transport)

    def begin(self, client: ProtocolDetector, head: bytes) -> None:
        """Serve a ``CONNECT`` in the background."""
        self._tasks.spawn(self._serve(client, head), name="connect")

    async def _serve(self, client: ProtocolDetector, head: bytes) -> None:
        self._active += 1
        try:
            await self._connect(client, parse_head(head))
        except EagleError as error:
            status, outcome = _status_and_outcome(error)
            log.info("CONNECT: %d %s", status, error)
            self._metrics.connects.labels(outcome).inc()
            client.refuse(status, status.phrase, str(error))
        except BaseException:  # cancellation or a bug: do not leave the client waiting
            client.transport.abort()
            raise
        finally:
            self._active -= 1

    async def _connect(self, client: ProtocolDetector, target: Address) -> None:
        if self._active > _MAX_CONNECTIONS:
            raise Unavailable(f"this proxy has reached its limit of {_MAX_CONNECTIONS} connections")
        action = self._policy.action(target)
        if action is ConnectAction.REFUSE:
            raise _denied(
                "this proxy connects only to hosts on its intercept list (--allow-connect), "
                f"{target} is not on it (--intercept-host {target})"
            )
        certificates = (
            await self._certificates(target) if action is ConnectAction.INTERCEPT else None
        )
        if certificates is not None:
            await self._intercept(client, target, certificates)
        else:
            server = await self._connect_to_target(client, target)
            client.transport.write(ESTABLISHED)
            await self._tunnel(client, server, client.take())

    async def _certificates(self, target: Address) -> HostCertificates | None:
        """Certificates for intercepting ``target``. None, logged once: it is tunnelled."""
        try:
            return await self._ca.certificates(target.host)
        except CannotIntercept as error:
            if not self._policy.may_tunnel_listed:
                raise _denied(
                    f"{target} cannot be intercepted, and tunnels are disabled (--allow-connect "
                    f"none): {error}"
                ) from error
            self._warn_once(
                target,
                str(error),
                f"{target} is tunnelled, not intercepted; its layers are not cached: {error}",
            )
            return None

    async def _intercept(
        self, client: ProtocolDetector, target: Address, certificates: HostCertificates
    ) -> None:
        client.transport.write(ESTABLISHED)
        first = await client.first_bytes(self._hello_s)
        if client.is_lost:
            return
        if not first.startswith(HELLO):
            await self._tunnel_non_tls(client, target, first)
            return
        context = certificates.context(target.host)
        try:
            hello = await self._read_hello(client, target, context, first)
            if hello is None:
                return
            host = self._policy.intercepted_host(target)
            await accept_tls(
                client.transport, context, hello, lambda inner: self._serve_http(inner, host)
            )
        except OSError as error:
            self._metrics.connects.labels("failed").inc()
            self._warn_once(
                target,
                _HANDSHAKE_FAILED,
                f"TLS handshake with a client failed for intercepted host {target}: "
                f"{_tls_reason(error)}; if it does not trust the CA: eagle-node ca trust",
            )
            return
        self._warned.pop(target, None)

    async def _read_hello(
        self, client: ProtocolDetector, target: Address, context: ssl.SSLContext, first: bytes
    ) -> bytes | None:
        """Read the ClientHello. If it times out or is refused, disconnect and return None."""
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
            client.close_after(hello.alert())
            return None
        return received

    def _serve_http(self, inner: asyncio.Transport, host: InterceptedHost) -> asyncio.Protocol:
        assert self.server is not None, "served before it was started"
        self._metrics.connects.labels("intercepted").inc()
        self._intercepted[inner] = host
        return self.server()

    async def _tunnel_non_tls(
        self, client: ProtocolDetector, target: Address, first: bytes
    ) -> None:
        """Tunnel a connection that is not TLS. The client already has the 200 response."""
        try:
            if not self._policy.may_tunnel_listed:
                raise _denied(f"{target}: not TLS, and tunnels are disabled (--allow-connect none)")
            server = await self._connect_to_target(client, target)
        except EagleError as error:
            log.info("CONNECT: %s", error)
            self._metrics.connects.labels(_status_and_outcome(error)[1]).inc()
            client.transport.abort()
            return
        await self._tunnel(client, server, first)

    async def _connect_to_target(self, client: ProtocolDetector, target: Address) -> socket.socket:
        """Connect to ``target``, if this client may reach it or the configuration names it."""
        named_by = NamedBy.THIS_HOST if self._policy.is_configured(target) else client.caller
        targets, resolver = self._targets, self._resolver
        proxy = self._proxy_to(URL.build(scheme="https", host=target.host, port=target.port))
        if proxy is None:
            return await dial(target, named_by=named_by, targets=targets, resolver=resolver)
        targets.check_named(target, named_by)
        return await connect_through(proxy, target, targets=targets, resolver=resolver)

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

    def _warn_once(self, target: Address, cause: str, text: str) -> None:
        """Log a warning, unless the last one for ``target`` had the same cause."""
        if self._warned.get(target) != cause and len(self._warned) < _MAX_WARNED:
            self._warned[target] = cause
            log.warning("%s", text)


def _denied(text: str) -> Denied:
    return Denied(text, status=403, code="DENIED")


def _status_and_outcome(error: EagleError) -> tuple[HTTPStatus, str]:
    """The response status and the metric label for an error."""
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
    """OpenSSL's reason, without its source location."""
    if isinstance(error, ssl.SSLError) and error.reason:
        return error.reason.lower().replace("_", " ")
    return str(error) or type(error).__name__
