"""The value types of options and their parsers. No I/O."""

from __future__ import annotations

import difflib
import enum
import ipaddress
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import TypeAlias
from urllib.parse import parse_qsl, unquote, urlsplit

from msgspec import Struct

from eagle_node.common.net import Address, is_loopback, parse_address
from eagle_node.common.text import parse_size

_LABEL = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)\Z")
HTTPS_PORT = 443
"""Port of hosts that are named without one (RFC 9110 section 4.2.2)."""
_MAX_NAME_LENGTH = 253
"""RFC 1035 section 2.3.4, without the root label."""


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
        name = str(Address(self.host, self.port))
        if self.port == HTTPS_PORT:
            name = name.removesuffix(f":{HTTPS_PORT}")
        return f"*.{name}" if self.below else name


def parse_pattern(text: str) -> HostPattern:
    """``HOST[:PORT]``, ``*.DOMAIN[:PORT]``; `ValueError` otherwise."""
    below = text.startswith("*.")
    try:
        target = parse_target(text[2:] if below else text, default_port=HTTPS_PORT)
    except ValueError:
        target = None
    if target is None or (below and (is_ip(target.host) or "." not in target.host)):
        raise ValueError(
            f"{text[:80]!r} is not a host pattern; write registry.example, registry.example:5000, "
            "*.example.com or [2001:db8::7]:5000"
        )
    return HostPattern(target.host, target.port, below)


def parse_target(text: str, *, default_port: int | None = None) -> Address:
    """A host and a port from 1 to 65535, the host canonical; `ValueError` otherwise."""
    if not text.isascii() or not text.isprintable() or text != text.strip():
        raise ValueError(f"{text[:80]!r} is not host:port")
    parsed = parse_address(text, default_port=default_port)
    if parsed.port == 0:
        raise ValueError(f"{text[:80]!r} has the invalid port 0")
    return Address(canonical_host(parsed.host), parsed.port)


def canonical_host(host: str) -> str:
    """Lower case without the root's dot, or an IP address in its usual form; else `ValueError`."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        name = host.lower().removesuffix(".")
    labels = name.split(".")
    if len(name) > _MAX_NAME_LENGTH or not all(map(_LABEL.match, labels)) or labels[-1].isdecimal():
        raise ValueError(f"{host[:80]!r} is neither a host name nor an IP address")
    return name


def is_ip(host: str) -> bool:
    """Whether a canonical host is an address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


class HostTarget(Struct, frozen=True, kw_only=True):
    """A node or the virtual IP, by address or host name."""

    address: Address

    def __str__(self) -> str:
        return str(self.address)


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


JoinTarget: TypeAlias = HostTarget | DnsTarget | MdnsTarget
"""A value of ``--join``; ``str`` gives its flag syntax."""


class VipAddress(Struct, frozen=True, kw_only=True):
    """The virtual IP with its prefix length."""

    ip: IPv4Address | IPv6Address
    length: int
    interface: str | None = None
    """None selects the interface in the same subnet."""

    def __str__(self) -> str:
        place = f"@{self.interface}" if self.interface else ""
        return f"{self.ip}/{self.length}{place}"


class Role(enum.StrEnum):
    """A role of a node."""

    PROXY = "proxy"
    PEER = "peer"
    SEEDER = "seeder"
    TRACKER = "tracker"


ELECTABLE = frozenset({Role.SEEDER, Role.TRACKER})
"""Roles that a lease can give to a node."""
EXCLUDABLE = ("seeder", "tracker", "vip", "voter")
"""The values of ``--exclude-role``."""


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


class ContainerdStoreOption(Struct, frozen=True, kw_only=True):
    """The value of ``--containerd-store``."""

    path: Path | None = None
    """containerd's root or content store; None reads it from containerd's configuration."""


class EtcdOption(Struct, frozen=True, kw_only=True):
    """The value of ``--lease-store``."""

    urls: tuple[str, ...]
    """Base URLs of etcd's members."""
    user: str = ""
    password: str = ""
    ca_file: Path | None = None
    client_cert_file: Path | None = None
    client_key_file: Path | None = None


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """``; did you mean …?`` with the nearest of ``known``, empty when none is near."""
    nearest = difflib.get_close_matches(word, sorted(known), n=1, cutoff=0.5)
    return f"; did you mean {nearest[0]}?" if nearest else ""


NO_PROXY = "none"
"""The value that disables a proxy."""
_AUTO = "auto"
_HOST_NAME = re.compile(r"(?!\d+\Z)[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,251}[A-Za-z0-9_.])?\Z")
_REGISTRY = re.compile(r"(?:\[[0-9a-f:.]+\]|[a-z0-9](?:[a-z0-9.-]{0,251}[a-z0-9])?)(?::\d{1,5})?\Z")
_STORAGE_URL = re.compile(r"[a-z][a-z0-9+.-]*://")
_NUMBER = re.compile(r"\d{1,15}(?:\.\d{1,9})?\Z")


class ValueType(Struct, frozen=True, kw_only=True):
    """The syntax of an option's values."""

    metavar: str
    """Stands for the value in help texts."""
    parse: Callable[[str], object]
    """Raises `ValueError` with the accepted forms."""
    toml: tuple[type, ...] = (str,)
    """TOML types that may stand in place of the text."""
    forms: str = "a string"
    """The expected TOML type, for error messages."""
    choices: tuple[str, ...] = ()
    """All values, when these are few."""
    unset: object = None
    """The value if the option is not set and has no default."""


def one_of(*choices: str) -> ValueType:
    """Exactly one of ``choices``."""

    def parse(text: str) -> str:
        if text not in choices:
            hint = did_you_mean(text, choices)
            raise ValueError(f"{text!r} is not one of {', '.join(choices)}{hint}")
        return text

    return ValueType(metavar="|".join(choices), parse=parse, choices=choices)


def address(default_port: int, *, metavar: str = "HOST:PORT") -> ValueType:
    """An `Address` whose port may be left out."""
    return ValueType(metavar=metavar, parse=lambda text: _parse_host_port(text, default_port))


def count(*, minimum: int, metavar: str = "N") -> ValueType:
    """A whole number, at least ``minimum``."""

    def parse(text: str) -> int:
        if not text.isdecimal() or len(text) > 9 or int(text) < minimum:
            raise ValueError(f"{text!r} is not a whole number of at least {minimum}")
        return int(text)

    return ValueType(metavar=metavar, parse=parse, toml=(int,), forms="a whole number")


def parse_registry_name(text: str) -> str:
    """The ``host[:port]`` of image references, in lower case."""
    name = text.lower()
    if not _REGISTRY.match(name):
        raise ValueError(f"{text!r} is not a registry name; write host or host:port")
    return name


def parse_registry_url(text: str) -> str:
    """The base URL of a registry, without a trailing slash."""
    return parse_http_url(text, "https://host[:port][/path] or http://host[:port][/path]")


def parse_proxy_url(text: str) -> str:
    """The URL of an HTTP proxy, or ``none``; messages leave the text out: it may hold a password.

    A missing ``http://`` is added, as curl and Go do.
    """
    if text == NO_PROXY:
        return text
    url = text if "://" in text else f"http://{text}"
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme == "http" and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or parts.path not in ("", "/") or parts.query or parts.fragment:
        raise ValueError(
            "this is not an HTTP proxy; write http://host:port (user and password go before the "
            "host) or none"
        )
    return url.rstrip("/")


def parse_path(text: str) -> Path:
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


def _parse_hosts(text: str) -> str:
    if not text.isprintable():
        raise ValueError("this is not a list of hosts; separate them with commas")
    return text


def _parse_name(text: str) -> str:
    if not text.strip():
        raise ValueError("it is empty; write a name")
    return _parse_text(text)


def _parse_port(text: str) -> int:
    if not text.isdecimal() or len(text) > 5 or int(text) > 65535:
        raise ValueError(f"{text!r} is not a port; write 1 to 65535, or 0 for any free one")
    return int(text)


def _parse_size(text: str) -> int:
    if len(text) > 32:
        raise ValueError(f"{text[:32]!r}… is not a size")
    return parse_size(text)


def _parse_seconds(text: str) -> float:
    if not _NUMBER.match(text) or float(text) == 0:
        raise ValueError(f"{text!r} is not a duration; write seconds above 0, like 30 or 2.5")
    return float(text)


def _parse_boolean(text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise ValueError(f"{text!r} is not a boolean; write true or false")
    return text.lower() == "true"


def _parse_ip(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise ValueError(f"{text!r} is not an IP address; write 192.0.2.7 or 2001:db8::7") from None


def _parse_reachable_ip(text: str) -> str:
    ip = ipaddress.ip_address(_parse_ip(text))
    if ip.is_unspecified or ip.is_multicast:
        raise ValueError(f"{text!r} is not a unicast address; write the IP address of an interface")
    return str(ip)


def _parse_host_port(text: str, default_port: int) -> Address:
    wrong = f"{text!r} is not an address; write host:port, 192.0.2.7:port or [2001:db8::7]:port"
    try:
        parsed = parse_address(text, default_port=default_port)
    except ValueError:
        raise ValueError(wrong) from None
    if ":" in parsed.host:
        try:
            ipaddress.IPv6Address(parsed.host)
        except ValueError:
            raise ValueError(wrong) from None
    elif not _HOST_NAME.match(parsed.host):
        raise ValueError(wrong)
    return parsed


def _parse_tracker_url(text: str) -> str:
    return parse_http_url(text, "http://host:port or https://host:port")


def _parse_otlp_url(text: str) -> str:
    """The base URL; a trailing ``/v1/traces`` is removed."""
    forms = "http://host:4318 or https://host:4318"
    return parse_http_url(text, forms).removesuffix("/v1/traces")


def parse_http_url(text: str, forms: str) -> str:
    """A base URL without its trailing slash; ValueError names the ``forms`` that there are."""
    wrong = ValueError(f"{text!r} is not a base URL; write {forms}")
    try:
        url = urlsplit(text)
        is_port_valid = url.port != 0
    except ValueError:
        raise wrong from None
    plain = not (url.query or url.fragment or "@" in url.netloc) and text.isprintable()
    if url.scheme not in ("http", "https") or not url.hostname or not is_port_valid or not plain:
        raise wrong
    if " " in text:
        raise wrong
    return text.rstrip("/")


def _parse_blob_store_url(text: str) -> str:
    if not _STORAGE_URL.match(text) or not text.isprintable():
        raise ValueError(f"{text!r} is not a blob store; write file:///dir or s3://bucket/prefix")
    return text


def _parse_regex(text: str) -> str:
    try:
        re.compile(text)
    except re.error as error:
        raise ValueError(f"{text!r} is not a regular expression: {error}") from None
    if not text:
        raise ValueError("an empty regular expression matches everything; write .* if meant")
    return text


def _parse_roles(text: str) -> RoleOption:
    names = _names(text, [*Role, _AUTO], what="role", hint=f"auto or a list of {','.join(Role)}")
    return RoleOption(auto=_AUTO in names, roles=frozenset(map(Role, names - {_AUTO})))


def _parse_excluded_roles(text: str) -> frozenset[str]:
    return _names(
        text, EXCLUDABLE, what="role to exclude", hint=f"a list of {','.join(EXCLUDABLE)}"
    )


def _names(text: str, known: Sequence[str], *, what: str, hint: str) -> frozenset[str]:
    names = [name.strip().lower() for name in text.split(",")]
    for name in names:
        if name not in known:
            raise ValueError(f"{name!r} is not a {what}; write {hint}{did_you_mean(name, known)}")
    return frozenset(names)


def _parse_registry_pair(text: str) -> RegistryConfig:
    name, separator, url = text.partition("=")
    if not separator:
        raise ValueError(f"{text!r} is not NAME=URL; write ghcr.io=https://mirror.example:5000")
    return RegistryConfig(name=parse_registry_name(name), url=parse_registry_url(url))


TEXT = ValueType(metavar="LABEL", parse=_parse_text, unset="")
NODE_SELECTION = ValueType(metavar="WHICH", parse=_parse_text)
NAME = ValueType(metavar="NAME", parse=_parse_name, unset="")
PATH = ValueType(metavar="PATH", parse=parse_path)
IP = ValueType(metavar="IP", parse=_parse_ip, unset="")
REACHABLE_IP = ValueType(metavar="IP", parse=_parse_reachable_ip, unset="")
PORT = ValueType(metavar="PORT", parse=_parse_port, toml=(int,), forms="a whole number")
SIZE = ValueType(
    metavar="SIZE", parse=_parse_size, toml=(str, int), forms='a size like "50MB" or 50000000'
)
SECONDS = ValueType(
    metavar="SECONDS", parse=_parse_seconds, toml=(int, float), forms="a number of seconds"
)
SECONDS_OR_ZERO = ValueType(
    metavar="SECONDS",
    parse=lambda text: 0.0 if text.strip() in ("0", "0.0") else _parse_seconds(text),
    toml=(int, float),
    forms="a number of seconds",
)
"""0 switches it off."""
SWITCH = ValueType(metavar="true|false", parse=_parse_boolean, toml=(bool,), forms="true or false")
ROLES = ValueType(metavar="auto|LIST", parse=_parse_roles)
EXCLUDED_ROLES = ValueType(metavar="LIST", parse=_parse_excluded_roles, unset=frozenset())
"""A set of names out of `EXCLUDABLE`."""
TRACKER_URL = ValueType(metavar="URL", parse=_parse_tracker_url)
PROXY_URL = ValueType(metavar="URL", parse=parse_proxy_url, unset="")
HOSTS = ValueType(metavar="HOSTS", parse=_parse_hosts, unset="")
OTLP_URL = ValueType(metavar="URL", parse=_parse_otlp_url, unset="")
BLOB_STORE_URL = ValueType(metavar="URL", parse=_parse_blob_store_url, unset="")
REGEX = ValueType(metavar="REGEX", parse=_parse_regex)
REGISTRY_NAME = ValueType(metavar="NAME", parse=parse_registry_name)
REGISTRY = ValueType(metavar="NAME=URL", parse=_parse_registry_pair)
HOST_PATTERN = ValueType(metavar="HOST[:PORT]", parse=parse_pattern)
_POLICY = one_of(*TunnelPolicy)
ALLOW_CONNECT = ValueType(
    metavar=_POLICY.metavar, parse=lambda text: TunnelPolicy(str(_POLICY.parse(text)))
)
GOSSIP_PORT = 7946
"""Port of join targets that name none."""
_DNS_PORT = 53
_HOST_OR_IP = address(GOSSIP_PORT)
_INTERFACE = re.compile(r"(?!\.{1,2}\Z)[!-.0-~]{1,15}\Z")
"""What the kernel takes as a device's name: at most 15 characters, no blank, no slash."""
_JOIN_FORMS = "write HOST[:PORT], [IPV6]:PORT, dns:NAME[:PORT] or mdns"
_VIP_FORMS = "write ADDR/LEN[@IFACE], like 10.0.0.100/24@eth0"


def _parse_join(text: str) -> JoinTarget:
    if text.lower() == "mdns":
        return MdnsTarget()
    scheme, colon, rest = text.partition(":")
    if colon and scheme.lower() == "dns" and not rest.isdecimal():
        return _parse_dns(text, rest)
    parsed = _parse_host(text, text)
    _check_reachable(text, parsed.host)
    return HostTarget(address=parsed)


def _parse_dns(text: str, rest: str) -> DnsTarget:
    parsed = _parse_host(text, rest)
    name = parsed.host.removesuffix(".")
    if is_ip(name) or not all(map(_LABEL.match, name.split("."))):
        raise ValueError(f"{text!r} is not a DNS name; write dns:NAME[:PORT]")
    return DnsTarget(name=parsed.host, port=parsed.port)


def _parse_host(text: str, written: str) -> Address:
    try:
        parsed = _HOST_OR_IP.parse(written)
    except ValueError:
        raise ValueError(f"{text!r} is not a join target; {_JOIN_FORMS}") from None
    assert isinstance(parsed, Address)
    if parsed.port == 0:
        raise ValueError(f"{text!r} has the invalid port 0; {_JOIN_FORMS}")
    return parsed


def _check_reachable(text: str, host: str) -> None:
    if not is_ip(host):
        return
    ip = ipaddress.ip_address(host)
    if ip.is_unspecified or ip.is_multicast:
        raise ValueError(f"{text!r} is not a unicast address; {_JOIN_FORMS}")


def _parse_dns_server(text: str) -> Address:
    try:
        parsed = address(_DNS_PORT).parse(text)
    except ValueError:
        parsed = None
    if not isinstance(parsed, Address) or not is_ip(parsed.host) or parsed.port == 0:
        raise ValueError(f"{text!r} is not a DNS server; write IP[:PORT], like 10.0.0.53")
    return parsed


def _parse_vip(text: str) -> VipAddress:
    written, at, interface = text.partition("@")
    if at and not _INTERFACE.match(interface):
        raise ValueError(f"{text!r} names no interface after the @; {_VIP_FORMS}")
    host, slash, length = written.partition("/")
    if not slash or not length.isdecimal() or not length.isascii():
        raise ValueError(f"{text!r} has no prefix length; {_VIP_FORMS}")
    try:
        parsed = ipaddress.ip_interface(f"{ipaddress.ip_address(host)}/{length[:4]}")
    except ValueError:
        raise ValueError(f"{text!r} is not a virtual IP; {_VIP_FORMS}") from None
    _check_assignable(text, parsed)
    return VipAddress(
        ip=ipaddress.ip_address(host),
        length=parsed.network.prefixlen,
        interface=interface or None,
    )


def _check_assignable(text: str, parsed: ipaddress.IPv4Interface | ipaddress.IPv6Interface) -> None:
    """Raise `ValueError` for an address that cannot be a virtual IP."""
    ip, network = parsed.ip, parsed.network
    special = ip.is_unspecified or ip.is_multicast or ip.is_link_local or is_loopback(str(ip))
    if special or getattr(ip, "ipv4_mapped", None) or getattr(ip, "scope_id", None):
        raise ValueError(f"{text!r} cannot move between hosts; write a unicast address of a LAN")
    if network.prefixlen == 0:
        raise ValueError(f"{text!r} has prefix length 0; {_VIP_FORMS}")
    wide = network.num_addresses > 2
    if wide and ip == network.network_address:
        raise ValueError(f"{text!r} is the network itself; write the address of a host in it")
    if wide and ip.version == 4 and ip == network.broadcast_address:
        raise ValueError(f"{text!r} is the network's broadcast; write the address of a host in it")


def _parse_lease_store(text: str) -> EtcdOption:
    """Messages leave the text out: it may hold a password."""
    try:
        # urlsplit() refuses IPv6 addresses in a list of members since Python 3.13.
        kind, _, rest = text.partition("://")
        place, _, query = rest.partition("?")
        files = dict(parse_qsl(query, keep_blank_values=True, strict_parsing=bool(query)))
        credentials, _, members = place.removesuffix("/").rpartition("@")
        user, _, password = credentials.partition(":")
        scheme = {"etcd": "http", "etcds": "https"}[kind]
        if not files.keys() <= _ETCD_FILES.keys():
            raise ValueError
        return EtcdOption(
            urls=tuple(f"{scheme}://{_parse_host_port(each, 2379)}" for each in members.split(",")),
            user=unquote(user),
            password=unquote(password),
            **{_ETCD_FILES[name]: parse_path(path) for name, path in files.items()},
        )
    except (KeyError, ValueError):
        raise ValueError(
            "this is not an etcd cluster; write etcd://HOST:PORT,HOST:PORT,… or, with TLS, "
            "etcds://HOST:PORT,…?ca-file=PATH&client-cert-file=PATH&client-key-file=PATH (each "
            "parameter is optional; user and password go before the hosts)"
        ) from None


def _parse_tracker_store(text: str) -> str:
    """Messages leave the text out: it may hold a password."""
    if not re.match(r"postgres(ql)?://\S+\Z", text) or not text.isprintable():
        raise ValueError("this is not a database; write postgresql://USER:PASSWORD@HOST:5432/NAME")
    return text


_ETCD_FILES = {
    "ca-file": "ca_file",
    "client-cert-file": "client_cert_file",
    "client-key-file": "client_key_file",
}


def _parse_store(text: str) -> ContainerdStoreOption:
    return ContainerdStoreOption(path=None if text == "auto" else parse_path(text))


JOIN = ValueType(metavar="ADDR|dns:NAME|mdns", parse=_parse_join)
DNS_SERVER = ValueType(metavar="IP[:PORT]", parse=_parse_dns_server)
LEASE_STORE = ValueType(metavar="URL", parse=_parse_lease_store)
TRACKER_STORE = ValueType(metavar="URL", parse=_parse_tracker_store, unset="")
CONTAINERD_STORE = ValueType(metavar="auto|PATH", parse=_parse_store)
VIP = ValueType(metavar="ADDR/LEN[@IFACE]", parse=_parse_vip)
