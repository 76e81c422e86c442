"""``CONNECT``: HTTPS to registries is intercepted with the local CA, all other HTTPS is tunnelled.

By default the intercepted hosts are the names and HTTPS URLs of ``--registry``. The node cannot
know whether another host is a registry. ``mirror install --https-proxy`` adds hosts while the node
runs: it lists them beside the CA.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import ssl
from asyncio.sslproto import SSLProtocol
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from http import HTTPStatus

from msgspec import Struct
from yarl import URL

from eagle_node.common.accepted import HANDSHAKE_BYTES
from eagle_node.common.budget import STALLED
from eagle_node.common.dial import ConnectTimeout, DialPolicy, NamedBy, Resolver, dial
from eagle_node.common.errors import Denied, EagleError, Finding, Overloaded, warning
from eagle_node.common.expiring import ExpiringDict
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
from eagle_node.proxy.tunnel import ConnectClient, run_tunnel
from eagle_node.registry.endpoints import (
    OutboundProxy,
    connect_through,
    loop_token,
    registries_by_origin,
    to_registry,
)
from eagle_node.registry.health import FORGET_S
from eagle_node.registry.names import BadName, oci_error, parse_registry
from eagle_node.security.local_ca import FILE_NAME, CannotIntercept, HostCertificates, LocalCaFile

log = logging.getLogger(__name__)
_ESTABLISHED = b"HTTP/1.1 200 Connection established\r\n\r\n"
_REQUEST_LINE = re.compile(rb"CONNECT ([!-~]{1,300}) HTTP/1\.[01]\r\n")
_FIELD_LINES = re.compile(rb"(?:[!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}:[\t\x20-\x7e\x80-\xff]*\r\n)*")
_TLS_HANDSHAKE = b"\x16"
"""First byte of TLS: a handshake record (RFC 8446 section 5.1)."""
_HELLO_S = 10.0
"""Time for a client to start TLS with an intercepted host.

After it the connection is tunnelled: the protocol may be one in which the server sends first.
"""
_HANDSHAKE_S = 20
_SHUTDOWN_S = 30
"""Time for a slow client to read the remaining data and to answer close_notify."""
INTERCEPTED_BYTES = 96 << 10
"""What an idle connection with TLS costs."""
_MAX_WARNED = 1024


class InterceptedHost(Struct, frozen=True, kw_only=True):
    """The server that the node impersonates on an intercepted connection."""

    target: Address
    """The target of the ``CONNECT``."""
    registry: str | None
    """Its name in image references. None: it is not treated as a registry."""
    base: URL
    """Its base URL; see `registry.endpoints`."""
    is_loop: bool = False
    """Whether the client is a node of this cluster, which has this node as its own proxy."""

    @property
    def origin(self) -> URL:
        """``https://host:port`` as the client sees it. `base` may be another URL."""
        return URL.build(scheme="https", host=self.target.host, port=self.target.port)

    def destination(self, url: URL) -> URL:
        """Where a request for ``url`` is forwarded. Raises `BadName` if it could leave `base`."""
        return URL(to_registry(self.base, url.raw_path_qs), encoded=True)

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
    if not _FIELD_LINES.fullmatch(head[match.end() : -2]):
        raise BadName("a header field of this CONNECT is malformed")
    try:
        return parse_target(match[1].decode("ascii"))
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
        self._configured_hosts = {(url.host, url.port) for url in self._registries.values()}
        self._configured_hosts |= {(p.host, p.port) for p in self.configured if not p.below}
        tunnels = config.allow_connect
        self.may_tunnel_listed = tunnels is not TunnelPolicy.NONE
        """Whether listed hosts are tunnelled if they cannot be intercepted."""
        self.may_tunnel_others = tunnels is TunnelPolicy.ANY or (
            tunnels is TunnelPolicy.AUTO and is_loopback(config.proxy_listen.host)
        )

    def is_listed(self, target: Address) -> bool:
        """Whether one of `patterns` matches ``target``, so that it is to be intercepted."""
        return any(pattern.matches(target) for pattern in self.patterns)

    def is_configured(self, target: Address) -> bool:
        """Whether ``--intercept-host`` or a registry's URL has exactly this host and port."""
        return (target.host, target.port) in self._configured_hosts

    def intercepted_host(self, target: Address, *, is_loop: bool = False) -> InterceptedHost:
        """The registry, if any, that ``target`` stands for, and the URL at which to reach it.

        A configured registry matches by its name, or else by the origin of its URL.
        """
        origin = URL.build(scheme="https", host=target.host, port=target.port)
        name = _registry_name(target)
        if name is not None and name in self._registries:
            base = self._registries[name]
            return InterceptedHost(target=target, registry=name, base=base, is_loop=is_loop)
        registry = self._by_origin.get(origin, None if self._only_configured else name)
        return InterceptedHost(target=target, registry=registry, base=origin, is_loop=is_loop)


def _registry_name(target: Address) -> str | None:
    """The name in image references of the registry at ``target``."""
    try:
        return parse_registry(str(target).removesuffix(f":{HTTPS_PORT}"))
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


class ConnectHandler:
    """Serves ``CONNECT``. `aclose` ends all tunnels.

    ``make_http`` returns the HTTP protocol for an intercepted connection.
    """

    def __init__(
        self,
        config: Config,
        metrics: Metrics,
        make_http: Callable[[InterceptedHost], asyncio.Protocol],
        targets: DialPolicy,
        proxy_to: Callable[[URL], OutboundProxy | None],
        hello_s: float = _HELLO_S,
    ) -> None:
        self._policy = InterceptPolicy(config)
        self._ca = LocalCaFile(config.data_dir / FILE_NAME)
        self._loop_token = loop_token(config).encode()
        self._metrics = metrics
        self._make_http = make_http
        self._targets = targets
        self._proxy_to = proxy_to
        self._hello_s = hello_s
        self._resolver = Resolver()
        self._tasks = TaskSet()
        self._failed_handshakes = ExpiringDict[Address, Finding](_MAX_WARNED, FORGET_S)
        self._tunnelled = ExpiringDict[Address, Finding](_MAX_WARNED, FORGET_S)
        self._clients: set[ConnectClient] = set()

    @property
    def is_idle(self) -> bool:
        """Whether `aclose` would end only quiet tunnels."""
        return all(client.is_idle for client in self._clients)

    def problems(self) -> Iterable[Finding]:
        """The listed hosts whose last connection lacked a usable CA, or failed its handshake."""
        return [*self._tunnelled.values(), *self._failed_handshakes.values()]

    async def check(self) -> None:
        """Log the hosts of ``--intercept-host`` that cannot be intercepted now."""
        for pattern in self._policy.configured:
            try:
                await self._ca.certificates(pattern.host, pattern.port)
            except CannotIntercept as error:
                target = Address(pattern.host, pattern.port)
                log.warning("%s cannot be intercepted: %s", target, error)

    async def aclose(self) -> None:
        """Cancel the tasks of all ``CONNECT`` requests."""
        await self._tasks.cancel()

    def begin(self, transport: asyncio.Transport, received: bytes) -> None:
        """Serve a ``CONNECT`` in the background. ``received`` starts with its head."""
        head, end, rest = received.partition(b"\r\n\r\n")
        self._tasks.spawn(self._serve(ConnectClient(transport, rest), head + end), name="connect")

    async def _serve(self, client: ConnectClient, head: bytes) -> None:
        self._clients.add(client)
        try:
            with client.claim:
                async with client.claim.cancelling():
                    client.charge()
                    await self._connect(client, head)
        except Overloaded:
            client.transport.abort()
        except EagleError as error:
            client.refuse(self._record_failure(error), str(error))
        except BaseException:  # cancellation or a bug: do not leave the client waiting
            client.transport.abort()
            raise
        finally:
            self._clients.remove(client)

    async def _connect(self, client: ConnectClient, head: bytes) -> None:
        target = parse_head(head)
        is_listed = self._policy.is_listed(target) or await self._ca.is_marked(target)
        if not (is_listed or self._policy.may_tunnel_others):
            raise _denied(
                "this proxy connects only to hosts on its intercept list (--allow-connect), "
                f"{target} is not on it (--intercept-host {target})"
            )
        is_loop = self._loop_token in head
        certificates = await self._certificates(target, is_loop=is_loop) if is_listed else None
        if certificates is None:
            server = await self._dial(client, target)
            client.transport.write(_ESTABLISHED)
            await self._tunnel(client, server, client.take())
            return
        client.transport.write(_ESTABLISHED)
        client.claim.pace = STALLED
        first = await client.receive(self._hello_s)
        if client.is_lost:
            return
        if first.startswith(_TLS_HANDSHAKE):
            host = self._policy.intercepted_host(target, is_loop=is_loop)
            await self._intercept(client, host, certificates.context(target.host), first)
        else:
            await self._tunnel_non_tls(client, target, first)

    async def _certificates(self, target: Address, *, is_loop: bool) -> HostCertificates | None:
        """Certificates for intercepting ``target``; None if it is tunnelled.

        That is reported, unless the client is a node of this cluster, which shares what it gets.
        """
        try:
            certificates = await self._ca.certificates(target.host, target.port)
        except CannotIntercept as error:
            if not self._policy.may_tunnel_listed:
                raise _denied(
                    f"{target} cannot be intercepted, and tunnels are disabled (--allow-connect "
                    f"none): {error}"
                ) from error
            if not is_loop:
                self._note_tunnelled(target, error)
            return None
        self._tunnelled.pop(target, None)
        return certificates

    def _note_tunnelled(self, target: Address, error: CannotIntercept) -> None:
        text = f"{target} is tunnelled, so its content is not shared: {error.reason}"
        problem = warning(f"HTTPS proxy for {target}", text, error.remedy)
        if self._tunnelled.get(target) != problem:
            log.warning("%s; %s", text, error.remedy)
        self._tunnelled[target] = problem

    async def _intercept(
        self, client: ConnectClient, host: InterceptedHost, context: ssl.SSLContext, first: bytes
    ) -> None:
        target = host.target
        client.charge(HANDSHAKE_BYTES)
        if (hello := await self._read_hello(client, target, context, first)) is None:
            return
        http = self._make_http(host)
        try:
            await _accept_tls(client.transport, context, hello, http)
        except OSError as error:
            self._metrics.connects.labels("failed").inc()
            self._note_failed_handshake(target, error)
        else:
            self._metrics.connects.labels("intercepted").inc()
            self._failed_handshakes.pop(target, None)

    async def _read_hello(
        self, client: ConnectClient, target: Address, context: ssl.SSLContext, received: bytes
    ) -> bytes | None:
        """Read and check the ClientHello. If it times out or is refused, disconnect: None.

        `asyncio` drops the alerts of handshakes that fail, and the client would see a bare reset.
        """
        incoming = ssl.MemoryBIO()
        outgoing = ssl.MemoryBIO()
        hello = b""
        tls = context.wrap_bio(incoming, outgoing, server_side=True)
        while received:
            hello += received
            incoming.write(received)
            try:
                with suppress(ssl.SSLWantReadError):
                    tls.do_handshake()
            except ssl.SSLError as error:
                why = _tls_reason(error)
                log.info("CONNECT %s: the client's TLS hello is refused: %s", target, why)
                self._metrics.connects.labels("refused").inc()
                client.close_after(outgoing.read())
                return None
            if outgoing.pending:
                return hello
            received = await client.receive(_HANDSHAKE_S)
        client.transport.abort()
        return None

    async def _tunnel_non_tls(self, client: ConnectClient, target: Address, first: bytes) -> None:
        """Tunnel a connection that is not TLS. The client already has the 200 response."""
        try:
            if not self._policy.may_tunnel_listed:
                raise _denied(f"{target}: not TLS, and tunnels are disabled (--allow-connect none)")
            server = await self._dial(client, target)
        except EagleError as error:
            self._record_failure(error)
            client.transport.abort()
        else:
            await self._tunnel(client, server, first)

    async def _dial(self, client: ConnectClient, target: Address) -> socket.socket:
        """Connect to ``target``, if this client may reach it or the configuration names it."""
        location = NamedBy.peer(client.transport.get_extra_info("peername"))
        named_by = NamedBy.THIS_HOST if self._policy.is_configured(target) else location
        targets = self._targets
        resolver = self._resolver
        proxy = self._proxy_to(URL.build(scheme="https", host=target.host, port=target.port))
        if proxy is None:
            return await dial(target, named_by=named_by, targets=targets, resolver=resolver)
        targets.check_named(target, named_by)
        return await connect_through(proxy, target, targets=targets, resolver=resolver)

    async def _tunnel(self, client: ConnectClient, server: socket.socket, first: bytes) -> None:
        if client.is_lost:
            server.close()
            return
        self._metrics.connects.labels("tunnelled").inc()
        await run_tunnel(client.transport, server, first, self._metrics, claim=client.claim)

    def _record_failure(self, error: EagleError) -> HTTPStatus:
        """Log and count an error. Returns the status of its response."""
        status = HTTPStatus(504 if isinstance(error, ConnectTimeout) else oci_error(error)[0])
        log.info("CONNECT: %d %s", status, error)
        self._metrics.connects.labels("refused" if status < 500 else "failed").inc()
        return status

    def _note_failed_handshake(self, target: Address, error: OSError) -> None:
        """Log only the first of the failures in a row."""
        text = f"a client's TLS handshake for {target} has failed: {_tls_reason(error)}"
        remedy = "if it does not trust the CA: eagle-node ca trust"
        if target not in self._failed_handshakes and len(self._failed_handshakes) < _MAX_WARNED:
            log.warning("%s; %s", text, remedy)
        self._failed_handshakes[target] = warning(f"HTTPS proxy for {target}", text, remedy)


async def _accept_tls(
    transport: asyncio.Transport, context: ssl.SSLContext, hello: bytes, http: asyncio.Protocol
) -> None:
    """Do the server's TLS handshake, then give the decrypted connection to ``http``.

    A failed handshake raises `OSError` and closes the connection. This uses `SSLProtocol`
    directly, because ``start_tls`` cannot take the ``hello`` that was already read.
    """
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()
    tls = SSLProtocol(
        loop,
        http,
        context,
        done,
        server_side=True,
        ssl_handshake_timeout=_HANDSHAKE_S,
        ssl_shutdown_timeout=_SHUTDOWN_S,
    )
    transport.set_protocol(tls)
    tls.connection_made(transport)
    view = memoryview(hello)
    while view:
        buffer = tls.get_buffer(len(view))
        count = min(len(buffer), len(view))
        buffer[:count] = view[:count]
        tls.buffer_updated(count)
        view = view[count:]
    transport.resume_reading()
    await done


def _denied(text: str) -> Denied:
    return Denied(text, status=403, code="DENIED")


def _tls_reason(error: OSError) -> str:
    """OpenSSL's reason, without its source location."""
    if isinstance(error, ssl.SSLError) and error.reason:
        return error.reason.lower().replace("_", " ")
    return str(error) or type(error).__name__
