"""The base URL and the HTTP proxy of each registry."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import re
import socket
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from yarl import URL

from eagle_node.common.dial import (
    DialPolicy,
    NamedBy,
    Resolver,
    dial,
    is_restricted,
    numeric_address,
)
from eagle_node.common.errors import Denied, Unavailable, UsageError
from eagle_node.common.net import Address, error_text, is_host_local, is_of_this_host, parse_url
from eagle_node.common.text import register_secret
from eagle_node.common.values import BoundedDict
from eagle_node.config import values
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.credentials import basic
from eagle_node.registry.forwarding import same_origin, to_registry
from eagle_node.registry.names import DOCKER_HUB, BadName, authority_of, parse_registry

log = logging.getLogger(__name__)
HUB_URL = URL("https://registry-1.docker.io")
"""Docker Hub's registry; its name in references, docker.io, is a web site."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryEndpoint:
    name: str
    """The registry's name in references."""
    base: URL
    """Its base URL; see `registry.forwarding`."""
    ca_file: Path | None = None
    client_cert_file: Path | None = None
    client_key_file: Path | None = None
    proxy: str = field(default="", repr=False)
    """As `RegistryConfig.proxy`."""
    plain_http_storage: bool = False
    """Whether it may redirect from HTTPS to plain HTTP."""
    is_configured: bool = False
    """Whether it comes from ``--registry``."""

    def url(self, path: str, query: str = "") -> URL:
        """The URL of a path and a query string that are encoded already."""
        if not path.startswith("/"):
            raise ValueError(f"{path!r} is not an absolute path")
        return URL(to_registry(self.base, f"{path}?{query}" if query else path), encoded=True)


class Endpoints:
    """The endpoint of each registry name; raises `UsageError` when the configuration is wrong."""

    def __init__(self, config: Config) -> None:
        self._only_configured = config.only_configured_registries
        self._configured = {e.name: e for e in map(_endpoint, config.registry)}
        self._names: dict[str, list[str]] = {}
        """The names of the configured registries, by base URL."""
        for each in self._configured.values():
            self._names.setdefault(_normalized(each.base), []).append(each.name)
            own = _unconfigured_name(each.base)
            if own is not None and own not in self._configured:
                self._names[_normalized(each.base)].append(own)

        self._aliases: BoundedDict[str, tuple[str, ...]] = BoundedDict(1024)
        """Cached, because every request needs them."""

    def of(self, registry: str) -> RegistryEndpoint:
        """The endpoint of ``registry``. Raises `Denied` with 404 if it is not allowed."""
        known = self._configured.get(registry)
        if known is not None:
            return known
        if self._only_configured:
            raise Denied(
                f"registry {registry} is not configured on this node (--registry {registry}=URL)",
                status=404,
                code="NAME_UNKNOWN",
            )
        return RegistryEndpoint(name=registry, base=URL(_default_url(registry)))

    def configured(self) -> Collection[RegistryEndpoint]:
        return self._configured.values()

    def is_configured(self, registry: str) -> bool:
        return registry in self._configured

    def aliases(self, registry: str) -> tuple[str, ...]:
        """All registry names with the same base URL, starting with ``registry``."""
        found = self._aliases.get(registry)
        if found is None:
            known = self._configured.get(registry)
            base_url = _normalized(known.base) if known is not None else _default_url(registry)
            found = tuple(dict.fromkeys((registry, *self._names.get(base_url, ()))))
            self._aliases[registry] = found
        return found

    def at(self, url: URL) -> RegistryEndpoint:
        """The configured endpoint with the origin of ``url``, or else a default one."""
        for endpoint in self._configured.values():
            if same_origin(endpoint.base, url):
                return endpoint
        return RegistryEndpoint(name=url.authority, base=url.origin())


def _unconfigured_name(base: URL) -> str | None:
    """The registry name whose default URL is ``base``, if there is one."""
    try:
        name = parse_registry(authority_of(base))
    except BadName:
        return None
    return name if _default_url(name) == _normalized(base) else None


def _normalized(base: URL) -> str:
    return str(base).rstrip("/")


def _default_url(registry: str) -> str:
    """The base URL of a registry that is not configured.

    Registries on localhost use plain HTTP, as in container runtimes.
    """
    if registry == DOCKER_HUB:
        return _normalized(HUB_URL)
    is_plain = is_host_local(registry) and not registry.endswith(":443")
    return f"http://{registry}" if is_plain else f"https://{registry}"


def _endpoint(config: RegistryConfig) -> RegistryEndpoint:
    try:
        name, base = parse_registry(config.name), URL(config.url)
    except (BadName, ValueError) as error:
        raise UsageError(f"registry {config.name!r}: {error}") from error
    if base.scheme not in ("http", "https") or not base.host or base.query_string or base.user:
        raise UsageError(
            f"registry {config.name!r}: {config.url!r} is not a base URL; "
            "write https://host[:port][/path] or http://host[:port][/path]"
        )
    return RegistryEndpoint(
        name=name,
        base=base,
        ca_file=config.ca_file,
        client_cert_file=config.client_cert_file,
        client_key_file=config.client_key_file,
        proxy=config.proxy,
        plain_http_storage=config.plain_http_storage,
        is_configured=True,
    )


_HOST_PORT = re.compile(r"(\[[^\]]*\]|[^:]*)(?::([0-9]{1,5}))?\Z")
_MAX_HEAD = 16 << 10
"""Bytes of a proxy's response to a ``CONNECT``."""
_TUNNEL_S = 20.0
"""Time for a proxy to connect to a host. Clients wait 30 s (Go's default)."""


@dataclass(frozen=True, slots=True)
class OutboundProxy:
    """An HTTP proxy. Its string form is the URL without credentials."""

    url: URL
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    """``Proxy-Authorization``, if its URL holds a user."""

    @property
    def address(self) -> Address:
        return Address(self.url.host or "", self.url.port or 80)

    def __str__(self) -> str:
        return str(self.url)


class NoProxy:
    """A ``NO_PROXY`` list, as curl and Go's net/http read it.

    Entries are separated by commas or blanks: a host (with all names below it, a leading ``.`` or
    ``*.`` makes no difference), an IP address, a network (``10.0.0.0/8``), or ``*`` for all. A
    host or address may bear a port, and then means this port only.
    """

    def __init__(self, text: str) -> None:
        self._entries = text.lower().replace(",", " ").split()

    def has(self, host: str, port: int) -> bool:
        """Whether ``host``, an IPv6 address without brackets, is reached directly."""
        host = host.lower().rstrip(".")
        return any(_covers(entry, host, port) for entry in self._entries)


class OutboundProxies:
    """Chooses the HTTP proxy for a URL.

    Localhost and restricted addresses (`common.dial`) are reached directly, because they mean
    another machine at the proxy. A proxy that is this node is ignored: ``HTTPS_PROXY`` may point to
    the node for all programs of the host.
    """

    def __init__(self, config: Config) -> None:
        self._own = config.proxy_listen
        self._by_scheme = {"https": config.https_proxy, "http": config.http_proxy}
        self._no_proxy = NoProxy(config.no_proxy)
        self._proxies: dict[str, OutboundProxy | None] = {}

    def of(self, endpoint: RegistryEndpoint, url: URL) -> OutboundProxy | None:
        """The proxy for a request of ``endpoint`` to ``url``; None for a direct connection."""
        host = url.host or ""
        proxy = self._proxy(endpoint.proxy or self._by_scheme.get(url.scheme, ""))
        if proxy is None or _is_local(host):
            return None
        if not endpoint.proxy and self._no_proxy.has(host, url.port or 0):
            return None
        return proxy

    def in_use(self, endpoints: Iterable[RegistryEndpoint]) -> tuple[str, ...]:
        """The URLs of all proxies, those of ``endpoints`` included, without credentials."""
        texts = (*self._by_scheme.values(), *(each.proxy for each in endpoints))
        return tuple(dict.fromkeys(str(found) for text in texts if (found := self._proxy(text))))

    def _proxy(self, text: str) -> OutboundProxy | None:
        """The proxy for a configured URL, parsed once."""
        if text not in self._proxies:
            self._proxies[text] = self._parsed(text)
        return self._proxies[text]

    def _parsed(self, text: str) -> OutboundProxy | None:
        if text in ("", values.NO_PROXY):
            return None
        url = parse_url(text)
        headers = {}
        if url.user:
            register_secret(url.password or "")
            credential = basic(url.user, url.password or "")
            headers["Proxy-Authorization"] = credential.authorization
        proxy = OutboundProxy(url.origin(), headers)
        if self._own is not None and _is_at(proxy.address, self._own):
            log.warning("proxy %s is this node itself: registries are asked directly", proxy)
            return None
        return proxy


async def connect_through(
    proxy: OutboundProxy, target: Address, *, targets: DialPolicy, resolver: Resolver
) -> socket.socket:
    """Connect to ``target`` through ``proxy`` (RFC 9110 section 9.3.6). Raises `Unavailable`."""
    sock = await dial(proxy.address, named_by=NamedBy.THIS_HOST, targets=targets, resolver=resolver)
    try:
        async with asyncio.timeout(_TUNNEL_S):
            await _connect(sock, target, proxy)
    except BaseException as error:
        sock.close()
        if isinstance(error, OSError):
            reason = error_text(error)
            raise Unavailable(f"proxy {proxy} does not connect to {target}: {reason}") from error
        raise
    return sock


async def _connect(sock: socket.socket, target: Address, proxy: OutboundProxy) -> None:
    """Send ``CONNECT``, and read only the response head. Raises `OSError` on failure."""
    loop = asyncio.get_running_loop()
    headers = {"Host": str(target), **proxy.headers}
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    await loop.sock_sendall(sock, f"CONNECT {target} HTTP/1.1\r\n{lines}\r\n".encode("ascii"))
    head = bytearray()
    while not head.endswith(b"\r\n\r\n") and len(head) < _MAX_HEAD:
        byte = await loop.sock_recv(sock, 1)
        if not byte:
            break
        head += byte
    status = re.match(rb"HTTP/1\.[01] ([0-9]{3})[ \r]", head)
    if status is None or not head.endswith(b"\r\n\r\n"):
        raise OSError("its response is not HTTP")
    if not status[1].startswith(b"2"):
        raise OSError(f"it answers {int(status[1])}")


def _is_local(host: str) -> bool:
    """Whether ``host`` is this machine or a link-local address."""
    address = numeric_address(host)
    return is_host_local(host) if address is None else is_restricted(address)


def _is_at(proxy: Address, own: Address) -> bool:
    """Whether ``proxy`` is this node's own listener."""
    if proxy.port != own.port:
        return False
    address = numeric_address(proxy.host)
    if address is not None:
        return is_of_this_host(address)
    return proxy.host.lower() in ("localhost", socket.gethostname().lower())


def _covers(entry: str, host: str, port: int) -> bool:
    """Whether an entry of a ``NO_PROXY`` list means ``host``, in lower case, at ``port``."""
    if entry == "*":
        return True
    match = _HOST_PORT.match(entry)
    name, wanted = match.groups() if match else (entry, None)
    if wanted is not None and int(wanted) != port:
        return False
    address = numeric_address(host)
    if address is None:
        name = name.removeprefix("*").strip(".")
        return bool(name) and (host == name or host.endswith(f".{name}"))
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(name.strip("[]"), strict=False)
    except ValueError:
        return False
