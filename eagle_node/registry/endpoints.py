"""Base URL, mirrors and HTTP proxy of each registry, and the links that lead back to this node.

A registry's API is found below its base URL:

* ``https://host``: ``/v2/NAME/…``.
* ``https://host/PATH``: ``/PATH/v2/NAME/…``, as of Nexus, Artifactory, distribution's http.prefix.
* ``https://host/v2/PREFIX``: ``/v2/PREFIX/NAME/…``, as of a project of Harbor or ECR that caches
  another registry; containerd's hosts.toml has this with ``override_path``.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import re
import socket
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache, lru_cache
from urllib.parse import quote, unquote

from msgspec import Struct
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.dial import (
    DialPolicy,
    NamedBy,
    Resolver,
    dial,
    is_restricted,
    numeric_address,
)
from eagle_node.common.errors import Denied, NotConfigured, Unavailable, UsageError
from eagle_node.common.net import (
    Address,
    address_of,
    error_text,
    is_host_local,
    is_of_this_host,
    parse_url,
)
from eagle_node.common.text import register_secret
from eagle_node.config.config import PUBLIC_HUB, Config
from eagle_node.config.values import NO_PROXY, RegistryConfig, default_registry_url
from eagle_node.registry.credentials import basic
from eagle_node.registry.names import BadName, Repository, authority_of, check_path, parse_registry

log = logging.getLogger(__name__)
LOOP_HEADER = "CDN-Loop"
"""Names the cluster to mirrors and proxies, since one may be a node of it (RFC 8586)."""
_HOST_PORT = re.compile(r"(\[[^\]]*\]|[^:]*)(?::([0-9]{1,5}))?\Z")
_LINK_TARGET = re.compile(r"<([^<>]*)>")
"""RFC 8288 section 3. A URI contains neither bracket, so the search takes linear time."""
_NEXT_LINK = re.compile(r'<([^<>]*)>[^<]*?\brel="?next\b')
_MAX_LINKS_LENGTH = 16 << 10
"""Characters of all ``Link`` lines together; registries send one link, to the next page."""
_MAX_HEAD = 16 << 10
"""Bytes of a proxy's response to a ``CONNECT``."""
_TUNNEL_S = 20.0
"""Time for a proxy to connect to a host. Clients wait 30 s (Go's default)."""


_UNCONFIGURED = RegistryConfig(name="", url="")


class RegistryEndpoint(Struct, frozen=True):
    """A registry's normalized name, its base URL, and its settings."""

    name: str
    base: URL
    config: RegistryConfig = _UNCONFIGURED

    @property
    def is_configured(self) -> bool:
        """Whether it comes from ``--registry``."""
        return self.config is not _UNCONFIGURED

    def url(self, path: str, query: str = "") -> URL:
        """The URL of a path and a query string that are encoded already.

        Raises `ValueError` unless ``path`` starts with a slash, and `BadName` as `to_registry`.
        """
        if not path.startswith("/"):
            raise ValueError(f"{path!r} is not an absolute path")
        return URL(to_registry(self.base, f"{path}?{query}" if query else path), encoded=True)


@dataclass(frozen=True, slots=True)
class OutboundProxy:
    """An HTTP proxy. Its string form is the URL without credentials."""

    url: URL
    loop_token: str
    login: Mapping[str, str] = field(default_factory=dict, repr=False)
    """``Proxy-Authorization``, if its URL holds a user."""

    @property
    def headers(self) -> Mapping[str, str]:
        """What the proxy gets with this node's own requests. A client's tunnel has only `login`."""
        return {**self.login, LOOP_HEADER: self.loop_token}

    @property
    def address(self) -> Address:
        """Where to connect to the proxy; port 80 if its URL names none."""
        return address_of(self.url)

    def __str__(self) -> str:
        return str(self.url)


class Endpoints:
    """The endpoint and proxy of each registry. Raises `UsageError` for a malformed one."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self.loop_token = loop_token(config)
        self.configured = {each.name: each for each in map(_endpoint, config.registry)}
        for url in (URL(each.url) for each in config.hub_url if each.url != PUBLIC_HUB):
            server = RegistryConfig(name=server_name(config, url), url=str(url.origin()))
            self.configured.setdefault(server.name, _endpoint(server))
        tables = (*config.registry, config.other_registries)
        self._mirrors = {each: _endpoint(each) for table in tables for each in table.mirror}
        self._by_scheme = {"https": config.https_proxy, "http": config.http_proxy}
        self._names: dict[str, list[str]] = {}
        """The names of the configured registries, by base URL."""
        for each in self.configured.values():
            base_url = self._base_url(each.name)
            self._names.setdefault(base_url, []).append(each.name)
            with suppress(BadName):
                own = parse_registry(authority_of(each.base))
                if self._base_url(own) == base_url:
                    self._names[base_url].append(own)
        self.aliases = lru_cache(1024)(self._aliases)
        self.url_checksum = lru_cache(1024)(self._url_checksum)
        self._proxy = cache(self._parse_proxy)
        self._next = self

    def note_next(self, config: Config) -> None:
        """The node is to start again with ``config``."""
        self._next = Endpoints(config)

    def _url_checksum(self, registry: str) -> int:
        """It tells another node whether both have the same URL for ``registry``."""
        return zlib.crc32(self._base_url(registry).encode(errors="replace"))

    def require_current_url(self, registry: str, url_checksum: int | None = None) -> None:
        """Raise `Unavailable` while ``registry`` has another URL in `note_next`.

        A caller's login may be only for the new server. A caller whose ``url_checksum`` shows that
        it still has this node's URL is not refused.
        """
        own = self.url_checksum(registry)
        if own != url_checksum and own != self._next.url_checksum(registry):
            raise Unavailable(f"it has not yet applied the new URL of {registry}; see its status")

    def allows(self, registry: str) -> bool:
        """Whether ``--only-configured-registries`` lets this node ask ``registry``."""
        return registry in self.configured or not self._config.only_configured_registries

    def of(self, registry: str) -> RegistryEndpoint:
        """The endpoint of ``registry``. Raises `NotConfigured` if it is not allowed."""
        if (known := self.configured.get(registry)) is not None:
            return known
        if not self.allows(registry):
            why = f"registry {registry} is not configured on this node (--registry {registry}=URL)"
            remedy = "correct the image's name, or add its registry with --registry"
            raise NotConfigured(why, status=404, code="NAME_UNKNOWN", remedy=remedy)
        return RegistryEndpoint(name=registry, base=URL(self._base_url(registry)))

    def mirrors_of(self, registry: str) -> list[RegistryEndpoint]:
        """The servers to ask before ``registry``, in order."""
        if is_host_local(registry) and registry not in self.configured:
            return []  # no other host knows that registry
        mirrors = map(self._mirrors.__getitem__, self._table_of(registry).mirror)
        return [each for each in mirrors if str(each.base).rstrip("/") != self._base_url(registry)]

    def serves(self, repository: Repository) -> bool:
        """Whether the rules let this node serve ``repository``, or leave it to the client."""
        table = self._table_of(repository.registry)
        is_included = any(fnmatchcase(repository.name, each) for each in table.include)
        return is_included and not any(fnmatchcase(repository.name, each) for each in table.exclude)

    def require_served(self, repository: Repository) -> None:
        """Raise `Denied` with 404 unless this node `serves` the repository."""
        if not self.serves(repository):
            why = f"this node leaves {repository} to the runtime"
            rules = "include and exclude in [[registry]]"
            remedy = f"correct the image's name, or {rules}"
            raise Denied(f"{why} ({rules})", status=404, code="NAME_UNKNOWN", remedy=remedy)

    def _table_of(self, registry: str) -> RegistryConfig:
        known = self.configured.get(registry)
        return self._config.other_registries if known is None else known.config

    def at(self, url: URL) -> RegistryEndpoint:
        """The configured endpoint with the origin of ``url``, or else a default one."""
        found = (each for each in self.configured.values() if same_origin(each.base, url))
        return next(found, None) or RegistryEndpoint(name=authority_of(url), base=url.origin())

    def proxy_to(self, url: URL, endpoint: RegistryEndpoint | None = None) -> OutboundProxy | None:
        """The proxy for a request of ``endpoint`` to ``url``; None for a direct connection.

        Localhost and restricted addresses (`common.dial`) are reached directly, because they mean
        another machine at the proxy.
        """
        own = (endpoint or self.at(url)).config.proxy
        host = url.host or ""
        proxy = self._proxy(own or self._by_scheme.get(url.scheme, ""))
        if proxy is None:
            return None
        address = numeric_address(host)
        is_local = is_host_local(host) if address is None else is_restricted(address)
        is_excluded = not own and in_no_proxy(self._config.no_proxy, host, url.port)
        return None if is_local or is_excluded else proxy

    def proxies(self) -> tuple[str, ...]:
        """The URLs of all proxies, without credentials."""
        servers = (*self.configured.values(), *self._mirrors.values())
        texts = (*self._by_scheme.values(), *(each.config.proxy for each in servers))
        return tuple(dict.fromkeys(str(found) for text in texts if (found := self._proxy(text))))

    def _aliases(self, registry: str) -> tuple[str, ...]:
        """All registry names with the same base URL, starting with ``registry``."""
        return tuple(dict.fromkeys((registry, *self._names.get(self._base_url(registry), ()))))

    def _base_url(self, registry: str) -> str:
        if (known := self.configured.get(registry)) is not None:
            return str(known.base).rstrip("/")
        return default_registry_url(registry)

    def _parse_proxy(self, text: str) -> OutboundProxy | None:
        """This node is ignored: ``HTTPS_PROXY`` may point to it for all programs of the host."""
        if text in ("", NO_PROXY):
            return None
        url = parse_url(text)
        login = {}
        own = filter(None, (self._config.proxy_listen, self._config.mirror_address))
        if url.user:
            register_secret(url.password or "")
            login["Proxy-Authorization"] = basic(url.user, url.password or "").authorization
        proxy = OutboundProxy(url.origin(), self.loop_token, login)
        if any(each.port == proxy.address.port for each in own) and _is_own(proxy.address.host):
            log.warning("proxy %s is this node itself: registries are asked directly", proxy)
            return None
        return proxy


def _endpoint(config: RegistryConfig) -> RegistryEndpoint:
    try:
        name = parse_registry(config.name)
        base = URL(config.url)
    except (BadName, ValueError) as error:
        raise UsageError(f"registry {config.name!r}: {error}") from error
    if base.scheme not in ("http", "https") or not base.host or base.query_string or base.user:
        raise UsageError(
            f"registry {config.name!r}: {config.url!r} is not a base URL; "
            "write https://host[:port][/path] or http://host[:port][/path]"
        )
    return RegistryEndpoint(name, base, config)


def loop_token(config: Config) -> str:
    """This cluster's value of `LOOP_HEADER`; ASCII."""
    return f'eagle-node; cluster="{quote(config.cluster, safe="")}"'


def server_name(config: Config, url: URL) -> str:
    """The name by which all nodes know the server of a ``--hub-url``. Raises `UsageError`."""
    named = registries_by_origin(config.registry).get(url.origin())
    try:
        return parse_registry(named or authority_of(url))
    except BadName as error:
        raise UsageError(f"--hub-url: {error}") from error


def registries_by_origin(registries: Iterable[RegistryConfig]) -> dict[URL, str]:
    """The names of the registries whose base URL has no path, by origin.

    Registries with a path may share a server, so the origin does not identify them.
    """
    urls = ((URL(each.url), each.name) for each in registries)
    return {url.origin(): name for url, name in urls if not url.raw_path.strip("/")}


def same_origin(one: URL, other: URL) -> bool:
    """Whether scheme, host and port are equal, so that both may get the same credentials."""
    is_same_host = (one.host or "").lower() == (other.host or "").lower()
    return is_same_host and (one.scheme, one.port) == (other.scheme, other.port)


def has_client_certificate(registries: Iterable[RegistryConfig], registry: str) -> bool:
    """Whether this node shows a certificate to the host of ``registry``, or to a mirror of it."""
    host = parse_url(f"//{registry}").host
    return any(
        host in (parse_url(each.url).host, parse_url(f"//{each.name}").host)
        for each in registries
        if any(server.client_cert_file is not None for server in (each, *each.mirror))
    )


def to_registry(base: URL, path: str) -> str:
    """The registry URL for a client's path and query, which starts with ``/``.

    Raises `BadName` if it could leave the path of ``base``.
    """
    root, prefix = _split_base(base)
    if root or prefix:
        check_path(path)
    rest = path.removeprefix("/v2/")
    if prefix and rest != path and _has_name(rest):
        rest, _, query = rest.partition("?")
        query = with_mount_source(query, lambda name: prefix + name)
        path = f"/v2/{prefix}{rest}?{query}" if query else f"/v2/{prefix}{rest}"
    return f"{base.origin()}{root}{path}"


def _from_registry(base: URL, path: str) -> str | None:
    """The client's path for ``path`` at the registry, if there is one."""
    root, prefix = _split_base(base)
    rest = path.removeprefix(f"{root}/v2/")
    prefix = prefix if _has_name(rest) else ""
    return f"/v2/{rest.removeprefix(prefix)}" if rest != path and rest.startswith(prefix) else None


@lru_cache(maxsize=256)
def _split_base(base: URL) -> tuple[str, str]:
    """The path before ``/v2``, and the prefix of repository names."""
    root, _, prefix = f"{base.raw_path.rstrip('/')}/".partition("/v2/")
    return root.rstrip("/"), prefix


def _has_name(rest: str) -> bool:
    """Whether what follows ``/v2/`` begins with the name of a repository."""
    return rest.partition("?")[0] not in ("", "_catalog")


def with_mount_source(query: str, rewrite: Callable[[str], str]) -> str:
    """Rewrite ``from``, the source repository of a blob mount, in a raw query string."""
    parts = (part.partition("=") for part in query.split("&"))
    return "&".join(
        f"{key}={quote(rewrite(unquote(value)))}" if key == "from" else f"{key}{equals}{value}"
        for key, equals, value in parts
    )


def without_ns(query: str) -> str:
    """A raw query string without ``ns``, which is meant only for mirrors."""
    return "&".join(part for part in query.split("&") if part.partition("=")[0] != "ns")


def with_mirror_links(headers: Mapping[str, str], *, base: URL, registry: str) -> CIMultiDict[str]:
    """A response's headers, with links that point to this mirror.

    A ``Location`` or ``Link`` target at the registry becomes ``/v2/…?ns=<registry>``, which the
    client resolves against this node. Other targets (blob storage) are unchanged. CORS headers are
    dropped, because the response may have been fetched with the node's login.
    """
    origin = str(base.origin())
    plain_origin = str(base.with_scheme("http").origin())

    def rewrite(target: str) -> str:
        path = _from_registry(base, target.removeprefix(origin).removeprefix(plain_origin))
        if path is None:
            return target
        path, _, query = path.partition("?")
        query = without_ns(query)
        return f"{path}?{query}&ns={registry}" if query else f"{path}?ns={registry}"

    kept = (each for each in headers.items() if not each[0].lower().startswith("access-control-"))
    return with_links(CIMultiDict(kept), rewrite)


def with_moved_links(headers: Mapping[str, str], *, base: URL, to: URL) -> CIMultiDict[str]:
    """A response's headers, with links to ``base`` rewritten to ``to``.

    Clients may know a registry under another origin than its configured URL.
    """

    def rewrite(target: str) -> str:
        path = target.removeprefix(str(base.origin()))
        if not path.startswith("/"):
            return target
        path = _from_registry(base, path) or path
        return path if target.startswith("/") else f"{to.origin()}{path}"

    return with_links(CIMultiDict(headers), rewrite)


def next_link(links: Iterable[str]) -> str | None:
    """The target of ``rel="next"`` in the values of ``Link``."""
    found = _NEXT_LINK.search(", ".join(links)[:_MAX_LINKS_LENGTH])
    return found[1] if found else None


def with_links(headers: CIMultiDict[str], rewrite: Callable[[str], str]) -> CIMultiDict[str]:
    """Rewrite the targets of ``Location`` and ``Link``. An oversized ``Link`` is dropped."""
    if "Location" in headers:
        headers["Location"] = rewrite(headers["Location"])
    links = ", ".join(headers.popall("Link", ()))
    if links and len(links) <= _MAX_LINKS_LENGTH:
        headers["Link"] = _LINK_TARGET.sub(lambda match: f"<{rewrite(match[1])}>", links)
    return headers


def in_no_proxy(entries: str, host: str, port: int | None) -> bool:
    """Whether a ``NO_PROXY`` list has ``host`` (IPv6 without brackets), as curl and Go read it.

    Entries are separated by commas or blanks: a host (with all names below it, a leading ``.`` or
    ``*.`` makes no difference), an IP address, a network (``10.0.0.0/8``), or ``*`` for all. A
    host or address may bear a port, and then means this port only.
    """
    host = host.lower().rstrip(".")
    address = numeric_address(host)

    def covers(entry: str) -> bool:
        match = _HOST_PORT.match(entry)
        name, wanted = match.groups() if match else (entry, None)
        if wanted is not None and int(wanted) != port:
            return False
        if address is None:
            name = name.removeprefix("*").strip(".")
            return bool(name) and f".{host}".endswith(f".{name}")
        try:
            return ipaddress.ip_address(address) in ipaddress.ip_network(name.strip("[]"), False)
        except ValueError:
            return False

    return any(each == "*" or covers(each) for each in entries.lower().replace(",", " ").split())


def _is_own(host: str) -> bool:
    if (address := numeric_address(host)) is not None:
        return is_of_this_host(address)
    return host.lower() in ("localhost", socket.gethostname().lower())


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
    headers = {"Host": str(target), **proxy.login}
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    await loop.sock_sendall(sock, f"CONNECT {target} HTTP/1.1\r\n{lines}\r\n".encode("ascii"))
    head = bytearray()
    while not head.endswith(b"\r\n\r\n"):
        if len(head) >= _MAX_HEAD:
            raise OSError("its response is not HTTP")
        byte = await loop.sock_recv(sock, 1)
        if not byte:
            raise OSError("its response is not HTTP")
        head += byte
    if (status := re.match(rb"HTTP/1\.[01] ([0-9]{3})[ \r]", head)) is None:
        raise OSError("its response is not HTTP")
    if not status[1].startswith(b"2"):
        raise OSError(f"it answers {int(status[1])}")
