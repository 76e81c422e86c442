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
import os
import re
import socket
import threading
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from msgspec import Struct

from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address, is_loopback, is_of_this_host
from eagle_node.common.tasks import Clock, monotonic

DNS_TIMEOUT_S = 7.0
"""Longer than the 5 s after which a second server is asked (resolv.conf(5), ``timeout``)."""
_MIN_WAIT_S = 1.0
"""Minimum wait of a caller that joins a running lookup."""
LATE_RESULT_TTL_S = 30.0
"""How long an answer that came too late is kept."""
_MAX_THREADS = 32
_RESOLV_CONF = Path("/etc/resolv.conf")
_SERVER = re.compile(r"^\s*nameserver\s+(\S+)", re.MULTILINE)
SocketAddress = tuple[str, int] | tuple[str, int, int, int]
ResolvedAddress = tuple[socket.AddressFamily, SocketAddress]
"""Address family and socket address; its port is 0."""


class DnsError(OSError):
    """A host name does not resolve."""


class DnsTimeout(DnsError):
    """No DNS server answers."""


class _Lookup(Struct):
    """A lookup that is running, or that finished after its timeout."""

    outcome: asyncio.Future[Sequence[ResolvedAddress]]
    started_at: float
    expires_at: float = math.inf
    """Infinite until a caller has timed out."""


class Resolver:
    """Resolves host names. Concurrent callers share one lookup per name."""

    def __init__(
        self,
        *,
        timeout_s: float = DNS_TIMEOUT_S,
        ask: Callable[[str], Sequence[ResolvedAddress]] | None = None,
        clock: Clock = monotonic,
    ) -> None:
        """``ask`` blocks, and raises `socket.gaierror`; the default is ``getaddrinfo``."""
        self._timeout_s = timeout_s
        self._resolve = ask or _getaddrinfo
        self._clock = clock
        self._lookups: dict[str, _Lookup] = {}
        self._threads = 0

    async def addresses(self, host: str) -> Sequence[ResolvedAddress]:
        """The addresses of a name or IP literal. Raises `DnsError` or `DnsTimeout`."""
        if (literal := _literal(host)) is not None:
            return [literal]
        now = self._clock()
        self._expire(now)
        lookup = self._lookups.get(host) or self._start(host, now)
        left_s = lookup.started_at + self._timeout_s - now
        await asyncio.wait([lookup.outcome], timeout=max(left_s, min(_MIN_WAIT_S, self._timeout_s)))
        if not lookup.outcome.done():
            lookup.expires_at = self._clock() + LATE_RESULT_TTL_S
            raise DnsTimeout(dns_timeout_text(host))
        if self._lookups.get(host) is lookup:
            del self._lookups[host]
        return lookup.outcome.result()

    def is_resolving(self, host: str) -> bool:
        """Whether ``host`` is being looked up."""
        return host in self._lookups and not self._lookups[host].outcome.done()

    def _start(self, host: str, now: float) -> _Lookup:
        if self._threads >= _MAX_THREADS:
            raise DnsTimeout(
                f"host name {host} cannot be looked up: {_MAX_THREADS} others still wait for "
                f"{dns_servers()}"
            )
        loop = asyncio.get_running_loop()
        lookup = self._lookups[host] = _Lookup(loop.create_future(), now)
        lookup.outcome.add_done_callback(_retrieved)
        self._threads += 1
        threading.Thread(
            target=self._work,
            args=(host, lookup.outcome, loop),
            name=f"look-up-{host}",
            daemon=True,
        ).start()
        return lookup

    def _work(
        self,
        host: str,
        outcome: asyncio.Future[Sequence[ResolvedAddress]],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """In a thread of its own."""
        found: Sequence[ResolvedAddress] = ()
        error: DnsError | None = None
        try:
            found = self._resolve(host)
        except (OSError, UnicodeError) as failure:
            error = _dns_error(host, failure)
        with suppress(RuntimeError):  # the loop has ended before the look-up
            loop.call_soon_threadsafe(self._done, outcome, found, error)

    def _done(
        self,
        outcome: asyncio.Future[Sequence[ResolvedAddress]],
        found: Sequence[ResolvedAddress],
        error: DnsError | None,
    ) -> None:
        self._threads -= 1
        if error is not None:
            outcome.set_exception(error)
        else:
            outcome.set_result(found)

    def _expire(self, now: float) -> None:
        """Drop late results that have expired or failed."""
        for host, lookup in list(self._lookups.items()):
            outcome = lookup.outcome
            is_late = outcome.done() and lookup.expires_at < math.inf
            if is_late and (lookup.expires_at <= now or outcome.exception() is not None):
                del self._lookups[host]


def dns_timeout_text(host: str) -> str:
    """The error text for a lookup that timed out."""
    return f"host name {host} cannot be looked up: no answer from {dns_servers()}"


def dns_servers() -> str:
    """This host's DNS servers, for error messages."""
    try:
        named = _SERVER.findall(_RESOLV_CONF.read_text(errors="replace"))
    except OSError:
        named = []
    if not named:
        return f"any DNS server ({_RESOLV_CONF} names none)"
    return f"DNS server{'s' if len(named) > 1 else ''} {', '.join(named)} ({_RESOLV_CONF})"


def _literal(host: str) -> ResolvedAddress | None:
    """Parse an IP literal. Addresses with a scope are left to ``getaddrinfo``."""
    try:
        version = ipaddress.ip_address(host).version
    except ValueError:
        return None
    if "%" in host:
        return None
    if version == 4:
        return socket.AF_INET, (host, 0)
    return socket.AF_INET6, (host, 0, 0, 0)


def _getaddrinfo(host: str) -> Sequence[ResolvedAddress]:
    infos = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    found = [(family, sockaddr) for family, _, _, _, sockaddr in infos]
    return list(dict.fromkeys(found))  # type: ignore[arg-type]


def _dns_error(host: str, failure: OSError | UnicodeError) -> DnsError:
    if isinstance(failure, socket.gaierror) and failure.errno == socket.EAI_AGAIN:
        return DnsTimeout(dns_timeout_text(host))
    return DnsError(f"host name {host} does not resolve ({dns_servers()})")


def _retrieved(outcome: asyncio.Future[Sequence[ResolvedAddress]]) -> None:
    """Mark an exception as retrieved: all callers may have timed out."""
    if not outcome.cancelled():
        outcome.exception()


TIMEOUT_S = 15.0
"""For looking up a name and trying all its addresses; clients give a proxy 30 s (Go's default)."""
_ATTEMPT_TIMEOUT_S = 5.0
"""Connect timeout for every address but the last."""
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
        host = str(peername[0]) if peername else ""
        return cls.THIS_HOST if host and is_loopback(host) else cls.ANOTHER_HOST


class RefusedAddress(Unavailable, OSError):
    """`DialPolicy` forbids the address."""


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
        address = numeric_address(target.host)
        if address is not None:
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
    for first, last in restricted_ranges():
        yield first, last, False
    for network in next((each for each in _SCOPES if _is_within(own_host, each)), ()):
        yield str(network[0]), str(network[-1]), True


def numeric_address(host: str) -> str | None:
    """Normalise any notation of an IP address (``127.1``); None for a host name."""
    try:
        found = socket.getaddrinfo(host, None, flags=socket.AI_NUMERICHOST)
    except (OSError, UnicodeError):
        return None
    return str(found[0][4][0])


@lru_cache(maxsize=8192)
def is_restricted(address: str) -> bool:
    """Whether an IP address is a loopback, link-local, multicast or metadata address."""
    ip = ipaddress.ip_address(address)
    ranges, number = _RANGES[ip.version], int(ip)
    before = bisect_right(ranges, (number, _LAST))
    return before > 0 and number <= ranges[before - 1][1]


def restricted_ranges() -> Iterator[tuple[str, str]]:
    """The first and the last address of each range of restricted addresses."""
    for version, kind in ((4, ipaddress.IPv4Address), (6, ipaddress.IPv6Address)):
        for first, last in _RANGES[version]:
            yield str(kind(first)), str(kind(last))


def _ranges_ipv4() -> Iterator[tuple[int, int]]:
    for network in map(ipaddress.IPv4Network, _RESTRICTED_IPV4):
        yield int(network[0]), int(network[-1])


def _ranges_ipv6() -> Iterator[tuple[int, int]]:
    for network in map(ipaddress.IPv6Network, _RESTRICTED_IPV6):
        yield int(network[0]), int(network[-1])
    for prefix, shift in _EMBEDDING:
        base = int(ipaddress.IPv6Address(prefix))
        for first, last in _ranges_ipv4():
            yield base | first << shift, base | last << shift | (1 << shift) - 1


_LAST = 1 << 128
_RANGES = {4: sorted(_ranges_ipv4()), 6: sorted(_ranges_ipv6())}
"""By IP version: first and last address of each range, as numbers; none overlaps another."""


async def dial(
    target: Address,
    *,
    named_by: NamedBy,
    targets: DialPolicy,
    resolver: Resolver,
    timeout_s: float = TIMEOUT_S,
) -> socket.socket:
    """Connect to ``target``.

    Raises `Unavailable`, `ConnectTimeout`, or `RefusedAddress` if none of its addresses is allowed.
    """
    try:
        async with asyncio.timeout(timeout_s):
            found = await _look_up(target, resolver)
            return await _connect_any(target, _allowed(found, named_by, targets))
    except TimeoutError:
        raise ConnectTimeout(
            f"cannot connect to {target}: no answer within {timeout_s:g} s"
        ) from None


class ConnectTimeout(Unavailable):
    """Resolving or connecting timed out."""


_Candidate = tuple[int, SocketAddress]


def _allowed(
    found: Sequence[_Candidate], named_by: NamedBy, targets: DialPolicy
) -> Sequence[_Candidate]:
    allowed, refusal = [], None
    for family, sockaddr in found:
        try:
            targets.check(sockaddr, named_by)
            allowed.append((family, sockaddr))
        except RefusedAddress as error:
            refusal = error
    if refusal is not None and not allowed:
        raise refusal
    return allowed


async def _look_up(target: Address, resolver: Resolver) -> Sequence[_Candidate]:
    try:
        found = await resolver.addresses(target.host)
    except DnsTimeout as error:
        raise ConnectTimeout(f"cannot connect to {target}: {error}") from error
    except DnsError as error:
        raise Unavailable(str(error)) from error
    return [(family, (sockaddr[0], target.port, *sockaddr[2:])) for family, sockaddr in found]


async def _connect_any(target: Address, candidates: Sequence[_Candidate]) -> socket.socket:
    reason = "no address"
    for number, (family, sockaddr) in enumerate(candidates, 1):
        try:
            return await _connect(
                family, sockaddr, None if number == len(candidates) else _ATTEMPT_TIMEOUT_S
            )
        except TimeoutError:
            reason = f"no answer within {_ATTEMPT_TIMEOUT_S:g} s"
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error)
    raise Unavailable(f"cannot connect to {target}: {reason}")


async def _connect(family: int, sockaddr: SocketAddress, limit: float | None) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        async with asyncio.timeout(limit):
            await asyncio.get_running_loop().sock_connect(sock, sockaddr)
    except BaseException:
        sock.close()
        raise
    return sock


def _is_within(host: str, scope: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]) -> bool:
    ip = ipaddress.ip_address(host)
    return any(ip in network for network in scope)
