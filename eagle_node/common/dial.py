"""DNS lookups and outgoing connections, with protection against request forgery (SSRF).

A node connects to addresses from requests, redirects, gossip and plans. Other hosts must not reach
loopback services or the cloud's metadata service this way. So the resolved address is checked right
before connecting.

``getaddrinfo`` honours ``nsswitch.conf``, like the container runtimes, but cannot be cancelled. So
each lookup has its own thread, which keeps running after a timeout. The next caller gets its
result.
"""

from __future__ import annotations

import asyncio
import enum
import ipaddress
import math
import re
import socket
import ssl
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from msgspec import Struct

from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address, error_text, is_loopback, is_of_this_host, parse_ip
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.threads import start_thread

DNS_TIMEOUT_S = 7.0
"""Longer than the 5 s after which a second server is asked (resolv.conf(5), ``timeout``)."""
LATE_RESULT_TTL_S = 30.0
"""How long an answer that came too late is kept."""
_MIN_WAIT_S = 1.0
"""Minimum wait of a caller that joins a running lookup."""
_MAX_THREADS = 32
_ATTEMPT_TIMEOUT_S = 5.0
"""Connect timeout for every address but the last."""
_TIMEOUT_S = 15.0
"""For looking up a name and trying all its addresses; clients give a proxy 30 s (Go's default)."""
ResolvedAddress = tuple[socket.AddressFamily, tuple[str, int] | tuple[str, int, int, int]]
"""Address family and socket address; its port is 0."""


class DnsError(OSError):
    """A host name does not resolve."""


class DnsTimeout(DnsError):
    """No DNS server answers."""


class ConnectTimeout(Unavailable):
    """Resolving or connecting timed out."""


class RefusedAddress(Unavailable, OSError):
    """`DialPolicy` forbids the address."""


class _Lookup(Struct):
    """A lookup that is running, or whose result no caller has taken."""

    outcome: asyncio.Future[Sequence[ResolvedAddress]]
    started_at: float
    expires_at: float = math.inf


def _getaddrinfo(host: str) -> Sequence[ResolvedAddress]:
    infos = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    return list(dict.fromkeys((info[0], info[4]) for info in infos))  # type: ignore[misc]


class Resolver:
    """Resolves host names. Concurrent callers share one lookup per name."""

    def __init__(
        self,
        *,
        timeout_s: float = DNS_TIMEOUT_S,
        ask: Callable[[str], Sequence[ResolvedAddress]] = _getaddrinfo,
        clock: Clock = monotonic,
    ) -> None:
        """``ask`` blocks, and raises `socket.gaierror`."""
        self._timeout_s = timeout_s
        self._ask = ask
        self._clock = clock
        self._lookups: dict[str, _Lookup] = {}

    async def addresses(self, host: str) -> Sequence[ResolvedAddress]:
        """The addresses of a name or IP literal. Raises `DnsError` or `DnsTimeout`."""
        if "%" not in host and parse_ip(host):  # only getaddrinfo knows scopes
            return [
                (socket.AF_INET6, (host, 0, 0, 0)) if ":" in host else (socket.AF_INET, (host, 0))
            ]
        now = self._clock()
        self._expire(now)
        lookup = self._lookups.get(host)
        if lookup is None:
            lookup = self._start(host, now)
        left_s = max(lookup.started_at + self._timeout_s - now, min(_MIN_WAIT_S, self._timeout_s))
        try:
            await asyncio.wait([lookup.outcome], timeout=left_s)
        finally:
            lookup.expires_at = self._clock() + LATE_RESULT_TTL_S
        if not lookup.outcome.done():
            raise DnsTimeout(dns_timeout_text(host))
        if self._lookups.get(host) is lookup:
            del self._lookups[host]
        return lookup.outcome.result()

    def is_resolving(self, host: str) -> bool:
        """Whether a look-up of ``host`` still runs, even if its callers have timed out."""
        return host in self._lookups and not self._lookups[host].outcome.done()

    def _start(self, host: str, now: float) -> _Lookup:
        if sum(map(self.is_resolving, self._lookups)) >= _MAX_THREADS:
            raise DnsTimeout(
                f"host name {host} cannot be looked up: {_MAX_THREADS} others still wait for "
                f"{_dns_servers()}"
            )
        outcome = start_thread(self._look_up, host)
        if outcome.done():  # a thread's result would arrive in a later turn of the event loop
            raise DnsTimeout(f"host name {host} cannot be looked up: {outcome.exception()}")
        self._lookups[host] = _Lookup(outcome, now)
        return self._lookups[host]

    def _look_up(self, host: str) -> Sequence[ResolvedAddress]:
        try:
            return self._ask(host)
        except (OSError, UnicodeError) as error:
            if isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN:
                raise DnsTimeout(dns_timeout_text(host)) from None
            raise DnsError(f"host name {host} does not resolve ({_dns_servers()})") from None

    def _expire(self, now: float) -> None:
        """Drop late results that have expired or failed."""
        for host, lookup in list(self._lookups.items()):
            if lookup.outcome.done() and (lookup.expires_at <= now or lookup.outcome.exception()):
                del self._lookups[host]


def dns_timeout_text(host: str) -> str:
    """The message for a look-up without an answer. It reads the servers from ``resolv.conf``."""
    return f"host name {host} cannot be looked up: no answer from {_dns_servers()}"


def _dns_servers() -> str:
    """This host's DNS servers, for error messages."""
    path = Path("/etc/resolv.conf")
    with suppress(OSError):
        if named := re.findall(r"(?m)^\s*nameserver\s+(\S+)", path.read_text(errors="replace")):
            return f"DNS server{'s' if len(named) > 1 else ''} {', '.join(named)} ({path})"
    return f"any DNS server ({path} names none)"


_RESTRICTED_IPV4 = (
    "0.0.0.0/8",  # "this host"; Linux connects to loopback
    "127.0.0.0/8",
    "169.254.0.0/16",  # link-local: most clouds' metadata services
    "224.0.0.0/4",  # multicast
    "255.255.255.255/32",
    # Metadata services elsewhere: Alibaba Cloud, Oracle Cloud, Azure's WireServer.
    "100.100.100.200/32",
    "192.0.0.192/32",
    "168.63.129.16/32",
)
_RESTRICTED_IPV6 = (
    "fe80::/10",  # link-local
    "ff00::/8",  # multicast
    # Metadata services: AWS, Google Cloud, Scaleway.
    "fd00:ec2::254/128",
    "fd20:ce::254/128",
    "fd00:42::42/128",
)
_EMBEDDING = (
    ("::", 0),  # IPv4-compatible (RFC 4291 section 2.5.5.1); "::" and "::1" are among them
    ("::ffff:0:0", 0),  # IPv4-mapped (section 2.5.5.2)
    ("64:ff9b::", 0),  # NAT64 (RFC 6052 section 2.1)
    ("64:ff9b:1::", 0),  # NAT64 of a site (RFC 8215)
    ("2002::", 80),  # 6to4 (RFC 3056 section 2)
)
"""IPv6 prefixes before an IPv4 address, and how many bits follow it."""


def _restricted_ranges() -> dict[int, list[tuple[int, int]]]:
    """By IP version: first and last address of each range, as numbers; none overlaps another."""
    ipv4, ipv6 = (
        [(int(network[0]), int(network[-1])) for network in map(ipaddress.ip_network, networks)]
        for networks in (_RESTRICTED_IPV4, _RESTRICTED_IPV6)
    )
    for prefix, shift in _EMBEDDING:
        base = int(ipaddress.IPv6Address(prefix))
        rest = (1 << shift) - 1
        ipv6 += [(base | (first << shift), base | (last << shift) | rest) for first, last in ipv4]
    return {4: sorted(ipv4), 6: sorted(ipv6)}


_RANGES = _restricted_ranges()
_SCOPES = (
    (ipaddress.IPv4Network("127.0.0.0/8"), ipaddress.IPv6Network("::1/128")),
    (ipaddress.IPv4Network("169.254.0.0/16"), ipaddress.IPv6Network("fe80::/10")),
)
"""Loopback and link-local: restricted, but nodes that are there themselves reach each other."""


class NamedBy(enum.Enum):
    """The source of an address to connect to."""

    THIS_HOST = "this host"
    """A process of this host, which could connect there itself, or the node's configuration."""
    ANOTHER_HOST = "another host"

    @classmethod
    def peer(cls, peername: Sequence[object] | None) -> NamedBy:
        """Classify the remote end of a connection; ``peername`` is None if it is closed."""
        return cls.THIS_HOST if peername and is_loopback(str(peername[0])) else cls.ANOTHER_HOST


class DialPolicy:
    """Decides which addresses the node may connect to; it listens on ``own_ports``."""

    def __init__(self, own_ports: Callable[[], Collection[int]] = tuple) -> None:
        self._own_ports = own_ports

    def check(self, sockaddr: Sequence[object], named_by: NamedBy) -> None:
        """Raise `RefusedAddress` if ``named_by`` may not have this node connect to ``sockaddr``.

        ``sockaddr`` is a socket address. For other hosts the node connects neither to restricted
        addresses (`is_restricted`) nor to its own listeners, which a firewall may close to them.
        """
        if named_by is NamedBy.THIS_HOST:
            return
        host, port = str(sockaddr[0]), sockaddr[1]
        if is_restricted(host):
            raise RefusedAddress(
                f"{host} is a loopback, link-local or metadata address: this node does not connect "
                "there for other hosts (a registry there needs --registry NAME=URL)"
            )
        if port in self._own_ports() and is_of_this_host(host):
            raise RefusedAddress(
                f"{host} port {port} is this node itself: it does not connect there for other hosts"
            )

    def check_named(self, target: Address, named_by: NamedBy) -> None:
        """Like `check`, for the target of an upstream proxy, which resolves names itself."""
        if address := numeric_address(target.host):
            self.check((address, target.port), named_by)


def is_peer(host: str, own_host: str) -> bool:
    """Whether ``host``, an IP address reported by another node, is allowed for a peer.

    A loopback or link-local address is allowed only if ``own_host`` has the same scope.
    """
    try:
        return not is_restricted(host) or any(
            _is_within(host, scope) and _is_within(own_host, scope) for scope in _SCOPES
        )
    except ValueError:
        return False


def peer_filter(own_host: str) -> Iterator[tuple[str, str, bool]]:
    """`is_peer` as IP ranges: first address, last address, whether it is allowed.

    Later ranges override earlier ones. Addresses outside all ranges are allowed.
    """
    for version, kind in ((4, ipaddress.IPv4Address), (6, ipaddress.IPv6Address)):
        for first, last in _RANGES[version]:
            yield str(kind(first)), str(kind(last)), False
    for network in next((each for each in _SCOPES if _is_within(own_host, each)), ()):
        yield str(network[0]), str(network[-1]), True


def numeric_address(host: str) -> str | None:
    """Normalise any notation of an IP address (``127.1``); None for a host name."""
    try:
        return str(socket.getaddrinfo(host, None, flags=socket.AI_NUMERICHOST)[0][4][0])
    except (OSError, UnicodeError):
        return None


@lru_cache(maxsize=8192)
def is_restricted(address: str) -> bool:
    """Whether an IP address is a loopback, link-local, multicast or metadata address."""
    ip = ipaddress.ip_address(address)
    ranges = _RANGES[ip.version]
    number = int(ip)
    before = bisect_right(ranges, (number, math.inf))
    return before > 0 and number <= ranges[before - 1][1]


async def dial(
    target: Address, *, named_by: NamedBy, targets: DialPolicy, resolver: Resolver
) -> socket.socket:
    """Connect to ``target``.

    Raises `Unavailable`, `ConnectTimeout`, or `RefusedAddress` if none of its addresses is allowed.
    """
    failure = f"cannot connect to {target}"
    allowed = []
    error = Unavailable(f"{failure}: no address")
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            for family, (host, _, *scope) in await resolver.addresses(target.host):
                try:
                    targets.check((host, target.port), named_by)
                    allowed.append((family, (host, target.port, *scope)))
                except RefusedAddress as refusal:
                    error = refusal
            for address in allowed:
                try:
                    async with asyncio.timeout(
                        None if address is allowed[-1] else _ATTEMPT_TIMEOUT_S
                    ):
                        return await _connect(*address)
                except OSError as cause:
                    error = Unavailable(f"{failure}: {error_text(cause)}")
    except TimeoutError:
        raise ConnectTimeout(f"{failure}: no answer within {_TIMEOUT_S:g} s") from None
    except DnsTimeout as cause:
        raise ConnectTimeout(f"{failure}: {cause}") from cause
    except DnsError as cause:
        raise Unavailable(str(cause)) from cause
    raise error


def client_tls_context(ca_file: Path | None) -> ssl.SSLContext:
    """A context that trusts only ``ca_file``, or else the system's CAs. Raises `OSError`.

    It verifies a server as clients in Go do, such as container runtimes and etcdctl.
    """
    context = ssl.create_default_context(cafile=ca_file)
    bundle = None if ca_file else ssl.get_default_verify_paths().cafile
    if bundle and not context.cert_store_stats()["x509"]:
        # OpenSSL has ignored the error, which may pass. An empty bundle leaves the directory's CAs.
        with suppress(ssl.SSLError, PermissionError):
            context.load_verify_locations(cafile=bundle)
    # Python refuses certificates that break RFC 5280 in a detail, such as those of private
    # authorities without an Authority Key Identifier.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def load_client_certificate(context: ssl.SSLContext, certificate: Path, key: Path | None) -> None:
    """Have ``context`` present this certificate. Raises `OSError`, also for an encrypted key."""

    def refuse_passphrase() -> str:
        """Without this callback, OpenSSL waits for a passphrase at the terminal."""
        raise OSError(f"{key or certificate} is encrypted; store it without a passphrase")

    context.load_cert_chain(certificate, key, refuse_passphrase)


async def _connect(family: int, sockaddr: tuple[object, ...]) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        await asyncio.get_running_loop().sock_connect(sock, sockaddr)
    except BaseException:
        sock.close()
        raise
    return sock


def _is_within(host: str, scope: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]) -> bool:
    return any(ipaddress.ip_address(host) in network for network in scope)
