"""Where a registry is really reached, and through which HTTP proxy."""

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
from eagle_node.common.net import Address, error_text, is_host_local, is_of_this_host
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
    """Where its API is: see `base_url`."""
    ca_file: Path | None = None
    client_cert_file: Path | None = None
    client_key_file: Path | None = None
    proxy: str = field(default="", repr=False)
    """As `RegistryConfig.proxy`."""
    plain_http_storage: bool = False
    """Whether it may redirect from HTTPS to plain HTTP."""
    is_configured: bool = False
    """Whether ``--registry`` names it as reached there."""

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
        """Of the registries that ``--registry`` names, by where they are reached."""
        for each in self._configured.values():
            self._names.setdefault(_place(each.base), []).append(each.name)
            own = _unconfigured_name(each.base)
            if own is not None and own not in self._configured:
                self._names[_place(each.base)].append(own)

        self._aliases: BoundedDict[str, tuple[str, ...]] = BoundedDict(1024)
        """Asked for with every request."""

    def of(self, registry: str) -> RegistryEndpoint:
        """Where ``registry`` is reached; `Denied` with 404 if it may not be."""
        known = self._configured.get(registry)
        if known is not None:
            return known
        if self._only_configured:
            raise Denied(
                f"registry {registry} is not configured on this node (--registry {registry}=URL)",
                status=404,
                code="NAME_UNKNOWN",
            )
        return RegistryEndpoint(name=registry, base=URL(_default_place(registry)))

    def configured(self) -> Collection[RegistryEndpoint]:
        return self._configured.values()

    def is_configured(self, registry: str) -> bool:
        return registry in self._configured

    def aliases(self, registry: str) -> tuple[str, ...]:
        """The names of the registry that is reached where ``registry`` is, this one first."""
        found = self._aliases.get(registry)
        if found is None:
            known = self._configured.get(registry)
            place = _place(known.base) if known is not None else _default_place(registry)
            found = tuple(dict.fromkeys((registry, *self._names.get(place, ()))))
            self._aliases[registry] = found
        return found

    def at(self, url: URL) -> RegistryEndpoint:
        """The configured endpoint that shares ``url``'s origin; else a stranger's made of it."""
        for endpoint in self._configured.values():
            if same_origin(endpoint.base, url):
                return endpoint
        return RegistryEndpoint(name=url.authority, base=url.origin())


def _unconfigured_name(base: URL) -> str | None:
    """The name that leads to ``base`` without ``--registry``; None: there is none."""
    try:
        name = parse_registry(authority_of(base))
    except BadName:
        return None
    return name if _default_place(name) == _place(base) else None


def _place(base: URL) -> str:
    return str(base).rstrip("/")


def _default_place(registry: str) -> str:
    """Where a registry is reached that ``--registry`` does not name.

    Registries on the host itself speak plain HTTP, as container runtimes expect of them.
    """
    if registry == DOCKER_HUB:
        return _place(HUB_URL)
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
"""Bytes of a proxy's answer to a ``CONNECT``."""
_TUNNEL_S = 20.0
"""For a proxy to connect to a host; clients give a proxy 30 s (Go's default)."""


@dataclass(frozen=True, slots=True)
class OutboundProxy:
    """One proxy; as a text its URL without credentials."""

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
    """Which proxy leads to a URL.

    The node's own host and restricted addresses (`common.dial`) are reached directly: to a proxy
    they mean another machine. A proxy that is this node itself is ignored: on hosts whose runtimes
    use the node as ``HTTPS_PROXY`` the variable may be set for all programs.
    """

    def __init__(self, config: Config) -> None:
        self._own = config.proxy_listen
        self._by_scheme = {"https": config.https_proxy, "http": config.http_proxy}
        self._no_proxy = NoProxy(config.no_proxy)
        self._proxies: dict[str, OutboundProxy | None] = {}

    def of(self, endpoint: RegistryEndpoint, url: URL) -> OutboundProxy | None:
        """The proxy to ask for ``url`` on behalf of ``endpoint``; None: none."""
        host = url.host or ""
        proxy = self._proxy(endpoint.proxy or self._by_scheme.get(url.scheme, ""))
        if proxy is None or _means_this_host(host):
            return None
        if not endpoint.proxy and self._no_proxy.has(host, url.port or 0):
            return None
        return proxy

    def in_use(self, endpoints: Iterable[RegistryEndpoint]) -> tuple[str, ...]:
        """The URLs of all proxies, those of ``endpoints`` included, without credentials."""
        texts = (*self._by_scheme.values(), *(each.proxy for each in endpoints))
        return tuple(dict.fromkeys(str(found) for text in texts if (found := self._proxy(text))))

    def _proxy(self, text: str) -> OutboundProxy | None:
        """The proxy of a URL as the configuration holds it."""
        if text not in self._proxies:
            self._proxies[text] = self._parsed(text)
        return self._proxies[text]

    def _parsed(self, text: str) -> OutboundProxy | None:
        if text in ("", values.NO_PROXY):
            return None
        url = URL(text)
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


async def dial_through(
    proxy: OutboundProxy, target: Address, *, targets: DialPolicy, resolver: Resolver
) -> socket.socket:
    """A connection to ``target`` that ``proxy`` has made (RFC 9110 section 9.3.6).

    `Unavailable` says why there is none.
    """
    made = await dial(proxy.address, named_by=NamedBy.THIS_HOST, targets=targets, resolver=resolver)
    try:
        async with asyncio.timeout(_TUNNEL_S):
            await _connect(made, target, proxy)
    except BaseException as error:
        made.close()
        if isinstance(error, OSError):
            reason = error_text(error)
            raise Unavailable(f"proxy {proxy} does not connect to {target}: {reason}") from error
        raise
    return made


async def _connect(made: socket.socket, target: Address, proxy: OutboundProxy) -> None:
    """Have the proxy connect; `OSError` if it does not. What follows its head stays unread."""
    loop = asyncio.get_running_loop()
    headers = {"Host": str(target), **proxy.headers}
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    await loop.sock_sendall(made, f"CONNECT {target} HTTP/1.1\r\n{lines}\r\n".encode("ascii"))
    head = bytearray()
    while not head.endswith(b"\r\n\r\n") and len(head) < _MAX_HEAD:
        byte = await loop.sock_recv(made, 1)
        if not byte:
            break
        head += byte
    status = re.match(rb"HTTP/1\.[01] ([0-9]{3})[ \r]", head)
    if status is None or not head.endswith(b"\r\n\r\n"):
        raise OSError("its answer is no HTTP")
    if not status[1].startswith(b"2"):
        raise OSError(f"it answers {int(status[1])}")


def _means_this_host(host: str) -> bool:
    """Whether a URL's host can only mean this machine, or one on its cable."""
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
