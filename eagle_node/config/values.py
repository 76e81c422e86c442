"""The value types of options and their parsers. No I/O."""

from __future__ import annotations

import difflib
import enum
import ipaddress
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fractions import Fraction
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from msgspec import Struct

from eagle_node.common.net import (
    Address,
    is_authority,
    is_host_local,
    is_loopback,
    parse_address,
    parse_ip,
)
from eagle_node.common.text import (
    format_exact_size,
    parse_duration,
    parse_size,
    value_without_secrets,
)

HTTPS_PORT = 443
"""Port of hosts that are named without one (RFC 9110 section 4.2.2)."""
HUB_NAME = r"[a-z0-9][a-z0-9.-]{0,62}"
NO_PROXY = "none"
"""The value that disables a proxy."""
PEER_PORT = 14301
"""The default port between nodes. All default ports are below Linux's ephemeral range."""
PROXY_ADDRESS = Address("127.0.0.1", 14302)
API_ADDRESS = Address("127.0.0.1", 14303)
MIRROR_ADDRESS = Address("127.0.0.1", 32)
"""Where runtimes reach the proxy. Only root can listen there, also while no node runs.

IANA has not assigned the port. It is below 53, 80 and 443, to which hosts with rootless containers
lower ``ip_unprivileged_port_start``.
"""
_MAX_BYTES = 1 << 60
"""Sizes and rates must fit into the 64 bits of SQLite, the kernel and the wire."""
_MIN_BARE_BYTES = 100_000
"""Who writes a smaller cache or rate without a unit has forgotten the unit."""
_MIN_CACHE_BYTES = 1_000_000
_MIN_RATE = 1000
_MAX_COUNT = 1_000_000
_MIN_SECONDS = 0.001
_MAX_SECONDS = 10 * 366 * 86400
_MAX_NAME_LENGTH = 253
"""RFC 1035 section 2.3.4, without the root label."""
_LABEL = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)\Z")
_HOST_NAME = re.compile(r"(?!\d+\Z)[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,251}[A-Za-z0-9_.])?\Z")
_REGISTRY = re.compile(r"(?:\[[0-9a-f:.]+\]|[a-z0-9](?:[a-z0-9.-]{0,251}[a-z0-9])?)(?::\d{1,5})?\Z")
_INTERFACE = re.compile(r"(?!\.{1,2}\Z)[!-.0-~]{1,15}\Z")
"""What the kernel takes as a device's name: at most 15 characters, no blank, no slash."""
_SCOPE = re.compile(r"[A-Za-z0-9._-]{1,15}\Z")
"""What c-ares takes as the interface of a link-local DNS server."""


class TunnelPolicy(enum.StrEnum):
    """The allowed targets of ``CONNECT``."""

    AUTO = "auto"
    """`ANY` while the proxy listens on loopback, `INTERCEPTED` else."""
    ANY = "any"
    INTERCEPTED = "intercepted"
    """Hosts of ``--intercept-host``, even if they cannot be decrypted."""
    NONE = "none"
    """No tunnels: only decrypted connections."""


class HostPattern(Struct, frozen=True):
    """A host and port; with ``below``, all its subdomains instead."""

    host: str
    """In its canonical form (`canonical_host`)."""
    port: int = HTTPS_PORT
    below: bool = False

    def matches(self, target: Address) -> bool:
        """Whether ``target``, whose host is canonical, matches."""
        if target.port != self.port:
            return False
        return target.host.endswith(f".{self.host}") if self.below else target.host == self.host

    def __str__(self) -> str:
        name = str(Address(self.host, self.port)).removesuffix(f":{HTTPS_PORT}")
        return f"*.{name}" if self.below else name


class DnsTarget(Struct, frozen=True, kw_only=True):
    """A DNS name whose SRV, else A and AAAA records are nodes."""

    name: str
    port: int
    """Gossip port of nodes that no SRV record describes."""

    def __str__(self) -> str:
        return f"dns:{self.name}:{self.port}"


class MdnsTarget(Struct, frozen=True, kw_only=True):
    """Nodes that announce the same cluster by multicast DNS."""

    def __str__(self) -> str:
        return "mdns"


type JoinTarget = Address | DnsTarget | MdnsTarget
"""A value of ``--join``; ``str`` gives its flag syntax. An address is a node or the virtual IP."""


class VipAddress(Struct, frozen=True, kw_only=True):
    """The virtual IP with its prefix length."""

    ip: IPv4Address | IPv6Address
    length: int
    interface: str | None = None
    """None selects the interface in the same subnet."""

    def __str__(self) -> str:
        place = f"@{self.interface}" if self.interface else ""
        return f"{self.ip}/{self.length}{place}"


class Percentage(Struct, frozen=True):
    """A share of a file system's size."""

    percent: Fraction

    def of(self, size: int) -> int:
        """This share of ``size`` bytes."""
        return int(size * self.percent / 100)


class Role(enum.StrEnum):
    """A role of a node."""

    PROXY = "proxy"
    PEER = "peer"
    SEEDER = "seeder"
    TRACKER = "tracker"


ELECTABLE = frozenset({Role.SEEDER, Role.TRACKER})
"""Roles that a lease can give to a node."""


class RoleOption(Struct, frozen=True, kw_only=True):
    """The value of ``--role``."""

    auto: bool = False
    """The cluster may give this node more roles."""
    roles: frozenset[Role] = frozenset()
    """Static roles."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryConfig:
    """The upstream URL and TLS settings of a registry."""

    name: str
    """The name in image references, ``host`` or ``host:port``."""
    url: str
    """Base URL, ``http://…`` for a plain-HTTP registry; `registry.endpoints` has its forms."""
    ca_file: Path | None = None
    """PEM bundle that signs the registry's certificate, instead of the system's."""
    client_cert_file: Path | None = None
    """PEM client certificate to present."""
    client_key_file: Path | None = None
    """PEM key of the client certificate."""
    proxy: str = field(default="", repr=False)
    """Proxy URL; ``none`` for no proxy, empty for the global setting."""
    plain_http_storage: bool = False
    """Whether it may redirect from HTTPS to storage at plain HTTP."""
    mirror: tuple[RegistryConfig, ...] = ()
    """The servers that are asked before it, in order. Each has the name of its own host."""
    resolves_tags: bool = True
    """Of a mirror: whether it is believed about tags. Otherwise it is asked only by digest."""
    include: tuple[str, ...] = ("*",)
    """Patterns of the repositories that the node serves, unless they match ``exclude``."""
    exclude: tuple[str, ...] = ()


ALL_OTHER_REGISTRIES = "*"
"""The name of the ``[[registry]]`` table for all registries without one of their own."""
NO_SETTINGS = RegistryConfig(name=ALL_OTHER_REGISTRIES, url="")


def default_registry_url(name: str) -> str:
    """The base URL of a registry without settings. Localhost has plain HTTP, as in runtimes."""
    if name == "docker.io":
        return "https://registry-1.docker.io"  # docker.io is a web site
    is_plain = is_host_local(name) and not name.endswith(":443")
    return f"http://{name}" if is_plain else f"https://{name}"


class HubUrl(Struct, frozen=True):
    """A value of ``--hub-url``."""

    url: str
    name: str = ""
    """Empty for the hub of clients that name none."""


class KeepEntry(Struct, frozen=True, kw_only=True):
    """An image or a model that the node downloads and keeps: a value of ``--keep``, or a table."""

    name: str
    selector: frozenset[tuple[str, str]] = frozenset()
    """The labels that the host must have (``--labels-file``)."""
    docker_config: tuple[Path, ...] = ()
    """Files with logins for this entry. They come before ``--preheat-docker-config``."""
    include: tuple[str, ...] = ()
    """Patterns of a model's files; none means all."""
    token_file: Path | None = None
    """The file with the hub's token, for a gated or private model."""


class EtcdOption(Struct, frozen=True, kw_only=True):
    """The value of ``--lease-store``."""

    urls: tuple[str, ...]
    """Base URLs of etcd's members."""
    user: str = ""
    password: str = ""
    ca_file: Path | None = None
    client_cert_file: Path | None = None
    client_key_file: Path | None = None


class ValueType(Struct, frozen=True):
    """The syntax of an option's values."""

    metavar: str
    """Stands for the value in help texts."""
    parse: Callable[[str], object]
    """Raises `ValueError` with the accepted forms."""
    toml: tuple[type, ...] = (str,)
    """TOML types that may stand in place of the text."""
    forms: str = "a string"
    """These types, for error messages."""
    choices: tuple[str, ...] = ()
    """All values, when these are few."""
    unset: object = None
    """The value if the option is not set and has no default."""
    is_cumulative: bool = False
    """Whether it is a list with commas, to which a repeated flag adds."""


def one_of(*choices: str) -> ValueType:
    """Exactly one of ``choices``, which may be the members of a `StrEnum`."""

    def parse(text: str) -> str:
        if text not in choices:
            hint = did_you_mean(text, choices)
            raise ValueError(f"{text!r} is not one of {', '.join(choices)}{hint}")
        return choices[choices.index(text)]

    return ValueType("|".join(choices), parse, choices=choices)


def address(default_port: int) -> ValueType:
    """An `Address` whose port may be left out."""
    return ValueType("HOST:PORT", lambda text: _parse_address(text, default_port))


def count(*, minimum: int) -> ValueType:
    """A whole number, at least ``minimum``."""

    def parse(text: str) -> int:
        if not text.isdecimal() or len(text) > 9 or int(text) < minimum:
            raise ValueError(f"{text!r} is not a whole number of at least {minimum}")
        if int(text) > _MAX_COUNT:
            raise ValueError(f"{text} is too many; write at most {_MAX_COUNT}")
        return int(text)

    return ValueType("N", parse, (int,), "a whole number")


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """``; did you mean …?`` with the nearest of ``known``, empty when none is near."""
    nearest = difflib.get_close_matches(word, sorted(known), n=1)
    return f"; did you mean {nearest[0]}?" if nearest else ""


def _parse_path(text: str) -> Path:
    """A file's name; ``~`` is the home directory."""
    if not text or "\0" in text:
        raise ValueError(f"{text!r} is not a file name")
    try:
        return Path(text).expanduser()
    except RuntimeError as error:
        raise ValueError(f"{text!r}: {error}") from error


def _parse_text(text: str) -> str:
    if not text.isprintable() or len(text) > 255:
        raise ValueError(f"{text[:80]!r} is not a label of at most 255 printable characters")
    return text


def _parse_name(text: str) -> str:
    if not text.strip():
        raise ValueError("it is empty; write a name")
    return _parse_text(text)


def _parse_port(text: str) -> int:
    if not text.isdecimal() or len(text) > 5 or int(text) > 65535:
        raise ValueError(f"{text!r} is not a port; write 1 to 65535, or 0 for any free one")
    return int(text)


def _parse_amount(text: str, *, minimum: int = 1, unit: str = "GB") -> int:
    """Bytes: 0, or at least ``minimum``. ``unit`` is the one that a bare number probably lacks."""
    size = parse_size(text)
    if not re.search("[1-9]", text):
        return 0
    number = text.strip()
    if size < _MIN_BARE_BYTES and number[-1].isdigit():
        raise ValueError(f"{number} what? Write a unit, like {number}{unit}")
    if size < minimum:
        raise ValueError(f"{number} is too little; write at least {format_exact_size(minimum)}")
    if size > _MAX_BYTES:
        raise ValueError(f"{number} is too much; write at most {format_exact_size(_MAX_BYTES)}")
    return size


def parse_rate(text: str) -> int:
    """Bytes per second; 0 is no limit. Raises `ValueError`, also for an absurd rate."""
    return _parse_amount(text, minimum=_MIN_RATE, unit="MB")


def parse_cache_size(text: str) -> int | Percentage:
    """As `parse_disk_size`, but too small a cache is refused too."""
    if text.endswith("%"):
        return parse_disk_size(text)
    return _parse_amount(text, minimum=_MIN_CACHE_BYTES)


def parse_disk_size(text: str) -> int | Percentage:
    """Bytes, or a share of a file system like ``15%``. Raises `ValueError`."""
    if not text.endswith("%"):
        return _parse_amount(text)
    number = text.removesuffix("%").strip()
    if not re.fullmatch(r"[0-9]{1,3}(?:\.[0-9]{1,6})?", number) or Fraction(number) > 100:
        raise ValueError(f"{text[:80]!r} is not a percentage; write 0% to 100%, like 15% or 2.5%")
    return Percentage(Fraction(number))


def _parse_seconds(text: str) -> float:
    seconds = parse_duration(text)
    if not _MIN_SECONDS <= seconds <= _MAX_SECONDS:
        raise ValueError(f"{text!r} is not a duration from 1ms to ten years")
    return seconds


def _parse_seconds_or_zero(text: str) -> float:
    return 0.0 if parse_duration(text) == 0 else _parse_seconds(text)


def _parse_boolean(text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise ValueError(f"{text!r} is not a boolean; write true or false")
    return text.lower() == "true"


def _parse_regex(text: str) -> str:
    if not text:
        raise ValueError("an empty regular expression matches everything; write .* if meant")
    try:
        return re.compile(text).pattern
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"{text!r} is not a regular expression: {error}") from None


def _parse_roles(text: str) -> RoleOption:
    names = _names(text, [*Role, "auto"], f"a role; write auto or a list of {','.join(Role)}")
    return RoleOption(auto="auto" in names, roles=frozenset(map(Role, names - {"auto"})))


def _parse_excluded_roles(text: str) -> frozenset[str]:
    known = ("seeder", "tracker", "vip", "voter")
    return _names(text, known, f"a role to exclude; write a list of {','.join(known)}")


def _names(text: str, known: Sequence[str], expected: str) -> frozenset[str]:
    names = [name.strip().lower() for name in text.split(",")]
    for name in names:
        if name not in known:
            raise ValueError(f"{name!r} is not {expected}{did_you_mean(name, known)}")
    return frozenset(names)


def _is_unicast(text: str) -> bool:
    ip = ipaddress.ip_address(text)
    return not (ip.is_unspecified or ip.is_multicast)


def _parse_any_ip(text: str) -> str:
    if not parse_ip(text):
        raise ValueError(f"{text!r} is not an IP address; write 192.0.2.7 or 2001:db8::7")
    return str(ipaddress.ip_address(text))


def _parse_reachable_ip(text: str) -> str:
    ip = _parse_any_ip(text)
    if not _is_unicast(ip):
        raise ValueError(f"{text!r} is not a unicast address; write the IP address of an interface")
    return ip


def _parse_address(text: str, default_port: int) -> Address:
    with suppress(ValueError):
        parsed = parse_address(text, default_port=default_port)
        if _HOST_NAME.match(parsed.host) or parse_ip(parsed.host):
            return parsed
    raise ValueError(
        f"{text!r} is not an address; write host:port, 192.0.2.7:port or [2001:db8::7]:port"
    )


def canonical_host(host: str) -> str:
    """Lower case without the root's dot, or an IP address in its usual form; else `ValueError`."""
    with suppress(ValueError):
        return str(ipaddress.ip_address(host))
    name = host.lower().removesuffix(".")
    labels = name.split(".")
    if len(name) > _MAX_NAME_LENGTH or not all(map(_LABEL.match, labels)) or labels[-1].isdecimal():
        raise ValueError(f"{host[:80]!r} is neither a host name nor an IP address")
    return name


def parse_target(text: str, *, default_port: int | None = None) -> Address:
    """A host and a port from 1 to 65535, the host canonical; `ValueError` otherwise."""
    if not text.isascii() or not text.isprintable() or text != text.strip():
        raise ValueError(f"{text[:80]!r} is not host:port")
    parsed = parse_address(text, default_port=default_port)
    if parsed.port == 0:
        raise ValueError(f"{text[:80]!r} has the invalid port 0")
    return Address(canonical_host(parsed.host), parsed.port)


def parse_pattern(text: str) -> HostPattern:
    """``HOST[:PORT]``, ``*.DOMAIN[:PORT]``; `ValueError` otherwise."""
    below = text.startswith("*.")
    with suppress(ValueError):
        target = parse_target(text.removeprefix("*."), default_port=HTTPS_PORT)
        if not below or ("." in target.host and not parse_ip(target.host)):
            return HostPattern(target.host, target.port, below)
    raise ValueError(
        f"{text[:80]!r} is not a host pattern; write registry.example, registry.example:5000, "
        "*.example.com or [2001:db8::7]:5000"
    )


def _parse_hosts(text: str) -> str:
    if not text.isprintable():
        raise ValueError("this is not a list of hosts; separate them with commas")
    return text


def _parse_join(text: str) -> JoinTarget:
    if text.lower() == "mdns":
        return MdnsTarget()
    forms = "write HOST[:PORT], [IPV6]:PORT, dns:NAME[:PORT] or mdns"
    is_dns = text[:4].lower() == "dns:" and not text[4:].isdecimal()
    try:
        parsed = _parse_address(text[4:] if is_dns else text, PEER_PORT)
    except ValueError:
        raise ValueError(f"{text!r} is not a join target; {forms}") from None
    if parsed.port == 0:
        raise ValueError(f"{text!r} has the invalid port 0; {forms}")
    if is_dns:
        name = parsed.host.removesuffix(".")
        if parse_ip(name) or not all(map(_LABEL.match, name.split("."))):
            raise ValueError(f"{text!r} is not a DNS name; write dns:NAME[:PORT]")
        return DnsTarget(name=parsed.host, port=parsed.port)
    if parse_ip(parsed.host) and not _is_unicast(parsed.host):
        raise ValueError(f"{text!r} is not a unicast address; {forms}")
    return parsed


def _parse_dns_server(text: str) -> Address:
    with suppress(ValueError):
        parsed = parse_address(text, default_port=53)
        ip = ipaddress.ip_address(parsed.host)
        interface = parsed.host.partition("%")[2]
        needs_interface = ip.version == 6 and ip.is_link_local
        is_scope_right = _SCOPE.match(interface) if needs_interface else not interface
        if parsed.port and is_scope_right:
            return parsed
    forms = "write IP[:PORT], like 10.0.0.53 or fe80::1%eth0"
    raise ValueError(f"{text!r} is not a DNS server; {forms}")


def _parse_vip(text: str) -> VipAddress:
    forms = "write ADDR/LEN[@IFACE], like 10.0.0.100/24@eth0"
    written, at, interface = text.partition("@")
    host, _, length = written.partition("/")
    if at and not _INTERFACE.match(interface):
        raise ValueError(f"{text!r} names no interface after the @; {forms}")
    if not length.isdecimal() or not length.isascii():
        raise ValueError(f"{text!r} has no prefix length; {forms}")
    try:
        parsed = ipaddress.ip_interface(f"{host}/{length[:4]}")
    except ValueError:
        raise ValueError(f"{text!r} is not a virtual IP; {forms}") from None
    ip = ipaddress.ip_address(host)
    network = parsed.network
    is_local = ip.is_link_local or is_loopback(host) or "%" in host
    if is_local or not _is_unicast(host) or getattr(ip, "ipv4_mapped", None):
        raise ValueError(f"{text!r} cannot move between hosts; write a unicast address of a LAN")
    if network.prefixlen == 0:
        raise ValueError(f"{text!r} has prefix length 0; {forms}")
    if network.num_addresses > 2 and ip == network.network_address:
        raise ValueError(f"{text!r} is the network itself; write the address of a host in it")
    if network.num_addresses > 2 and ip.version == 4 and ip == network.broadcast_address:
        raise ValueError(f"{text!r} is the network's broadcast; write the address of a host in it")
    return VipAddress(ip=ip, length=network.prefixlen, interface=interface or None)


def parse_http_url(text: str, forms: str = "http://host:port or https://host:port") -> str:
    """A base URL without its trailing slash; `ValueError` names the accepted ``forms``."""
    with suppress(ValueError):
        url = urlsplit(text)
        is_plain = text.isprintable() and not (url.query or url.fragment or " " in text)
        has_host = is_authority(url.netloc) and url.port != 0 and "@" not in url.netloc
        if url.scheme in ("http", "https") and has_host and is_plain:
            return text.rstrip("/")
    raise ValueError(f"{value_without_secrets(text)!r} is not a base URL; write {forms}")


def _parse_tracker_url(text: str) -> str:
    url = urlsplit(parse_http_url(text))
    if url.port is None:
        url = url._replace(netloc=f"{url.netloc.removesuffix(':')}:{PEER_PORT}")
    return url.geturl()


def _parse_otlp_url(text: str) -> str:
    return parse_http_url(text, "http://host:4318 or https://host:4318").removesuffix("/v1/traces")


def parse_registry_url(text: str) -> str:
    """A registry's base URL, which may have a path, without a last slash. Raises `ValueError`."""
    return parse_http_url(text, "https://host[:port][/path] or http://host[:port][/path]")


def parse_registry_name(text: str) -> str:
    """The ``host[:port]`` of image references, in lower case. Raises `ValueError`."""
    if not (_REGISTRY.match(text.lower()) and is_authority(text)):
        raise ValueError(f"{text!r} is not a registry name; write host or host:port")
    return text.lower()


def _parse_registry(text: str) -> RegistryConfig:
    name, separator, url = text.partition("=")
    if not separator:
        raise ValueError(f"{text!r} is not NAME=URL; write ghcr.io=https://mirror.example:5000")
    return RegistryConfig(name=parse_registry_name(name), url=parse_registry_url(url))


def _parse_repositories(text: str) -> str:
    if not re.fullmatch(r"[a-z0-9._/*-]{1,255}", text):
        raise ValueError(
            f"{text[:80]!r} is not a pattern of repositories; write team/app or team/*, in lower "
            "case and without registry and tag"
        )
    return text


def _parse_hub_url(text: str) -> HubUrl:
    if named := re.fullmatch(rf"({HUB_NAME})=(.*)", text):
        return HubUrl(parse_registry_url(named[2]), named[1])
    return HubUrl(parse_registry_url(text))


def _parse_keep(text: str) -> KeepEntry:
    if not re.fullmatch(r"[!-~]{1,512}", text):
        raise ValueError(
            f"{text[:80]!r} is not an image or a model; write ghcr.io/team/app:1.2 or hf://ORG/NAME"
        )
    return KeepEntry(name=text)


def _parse_blob_store_url(text: str) -> str:
    with suppress(ValueError):
        scheme = urlsplit(text).scheme
        if scheme and text.startswith(f"{scheme}://") and text.isprintable():
            return text
    raise ValueError(f"{text!r} is not a blob store; write file:///dir or s3://bucket/prefix")


def _parse_proxy_url(text: str) -> str:
    """Adds a missing ``http://``, as curl does. Errors omit the text: it may hold a password."""
    if text == NO_PROXY:
        return text
    url = text if "://" in text else f"http://{text}"
    with suppress(ValueError):
        parts = urlsplit(url)
        is_plain = parts.path in ("", "/") and not (parts.query or parts.fragment)
        if parts.scheme == "http" and is_authority(parts.netloc) and parts.port != 0 and is_plain:
            return url.rstrip("/")
    raise ValueError(
        "this is not an HTTP proxy; write http://host:port (user and password go before the host, "
        "percent-encoded) or none"
    )


def _parse_lease_store(text: str) -> EtcdOption:
    """Errors omit the text: it may hold a password."""
    # urlsplit() refuses IPv6 addresses in a list of members.
    kind, _, rest = text.partition("://")
    place, _, query = rest.partition("?")
    credentials, _, members = place.removesuffix("/").rpartition("@")
    user, _, password = credentials.partition(":")
    with suppress(KeyError, ValueError):
        scheme = {"etcd": "http", "etcds": "https"}[kind]
        urls = tuple(f"{scheme}://{_parse_address(each, 2379)}" for each in members.split(","))
        files = dict(parse_qsl(query, keep_blank_values=True, strict_parsing=bool(query)))
        if files.keys() <= {"ca-file", "client-cert-file", "client-key-file"}:
            paths = {name.replace("-", "_"): _parse_path(path) for name, path in files.items()}
            return EtcdOption(urls=urls, user=unquote(user), password=unquote(password), **paths)
    raise ValueError(
        "this is not an etcd cluster; write etcd://HOST:PORT,HOST:PORT,… or, with TLS, "
        "etcds://HOST:PORT,…?ca-file=PATH&client-cert-file=PATH&client-key-file=PATH (each "
        "parameter is optional; user and password go before the hosts)"
    )


_DATABASE_HOST = r"(\[[^\]]+\]|[^\[@/?:,]*)(:\d*)?"
_DATABASE_URL = (
    rf"\w+://([^@/]*@)?{_DATABASE_HOST}(,{_DATABASE_HOST})*(/[^?]*)?(\?([^&=]+=[^&=]*(&|$))*)?"
)
"""libpq's connection URIs. Its errors about other texts quote parts of the password."""
_NOT_ENCODED = r"%(00|(?![0-9a-fA-F]{2}))|@.*@|//[^/]*password=[^/]*@"
"""A ``%`` that begins no valid escape, or an ``@`` that libpq may take for the end of a login."""


def _parse_tracker_store(text: str) -> str:
    """Errors omit the text: it may hold a password."""
    if not re.match(r"postgres(ql)?://\S+\Z", text) or not text.isprintable():
        raise ValueError("this is not a database; write postgresql://HOST:5432/NAME, with a login")
    if not re.fullmatch(_DATABASE_URL, text) or re.search(_NOT_ENCODED, text):
        raise ValueError(
            "this URL is malformed; check its host and port, and percent-encode the password and "
            "the parameters: %25 for %, %40 for @, %2F for /, %26 for &, %3D for ="
        )
    return text


PATH = ValueType("PATH", _parse_path)
CONTAINERD_STORE = ValueType(
    "auto|PATH", lambda text: text if text == "auto" else _parse_path(text)
)
REPOSITORIES = ValueType("PATTERN", _parse_repositories)
TEXT = ValueType("LABEL", _parse_text, unset="")
NODE_SELECTION = ValueType("WHICH", _parse_text)
NAME = ValueType("NAME", _parse_name, unset="")
PORT = ValueType("PORT", _parse_port, (int,), "a whole number")
SIZE = ValueType("SIZE", _parse_amount, (str, int), 'a size like "50MB" or 50000000')
DISK_SIZE = ValueType("SIZE|N%", parse_disk_size, SIZE.toml, SIZE.forms)
CACHE_SIZE = ValueType("SIZE|N%", parse_cache_size, SIZE.toml, SIZE.forms)
RATE = ValueType("SIZE", parse_rate, SIZE.toml, SIZE.forms)
SECONDS = ValueType("DURATION", _parse_seconds, (int, float, str), 'a duration like 30 or "5m"')
SECONDS_OR_ZERO = ValueType("DURATION", _parse_seconds_or_zero, SECONDS.toml, SECONDS.forms)
SWITCH = ValueType("true|false", _parse_boolean, (bool,), "true or false")
REGEX = ValueType("REGEX", _parse_regex)
ROLES = ValueType("auto|LIST", _parse_roles, is_cumulative=True)
EXCLUDED_ROLES = ValueType("LIST", _parse_excluded_roles, unset=frozenset(), is_cumulative=True)
IP = ValueType("IP", _parse_any_ip, unset="")
REACHABLE_IP = ValueType("IP", _parse_reachable_ip, unset="")
HOST_PATTERN = ValueType("HOST[:PORT]", parse_pattern)
HOSTS = ValueType("HOSTS", _parse_hosts, unset="", is_cumulative=True)
JOIN = ValueType("ADDR|dns:NAME|mdns", _parse_join)
DNS_SERVER = ValueType("IP[:PORT]", _parse_dns_server)
VIP = ValueType("ADDR/LEN[@IFACE]", _parse_vip)
TRACKER_URL = ValueType("URL", _parse_tracker_url)
OTLP_URL = ValueType("URL", _parse_otlp_url, unset="")
REGISTRY_URL = ValueType("URL", parse_registry_url)
REGISTRY_NAME = ValueType("NAME", parse_registry_name)
HUB_URL = ValueType("[NAME=]URL", _parse_hub_url)
REGISTRY = ValueType("NAME=URL", _parse_registry)
KEEP = ValueType("IMAGE|MODEL", _parse_keep)
BLOB_STORE_URL = ValueType("URL", _parse_blob_store_url, unset="")
PROXY_URL = ValueType("URL", _parse_proxy_url, unset="")
LEASE_STORE = ValueType("URL", _parse_lease_store)
TRACKER_STORE = ValueType("URL", _parse_tracker_store, unset="")
