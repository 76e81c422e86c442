"""Looks up host names and connects, if the address is allowed for whoever has named it.

A node connects to addresses that others name: in requests, redirects, the gossip, plans. Through it
they could reach what is closed to them: services that listen on this host's loopback only, the
cloud's metadata service. So the address itself is judged when the connection is about to be made,
after names are resolved, however it was written.

``getaddrinfo`` honours ``nsswitch.conf``, as the runtimes beside us do, but cannot be stopped: with
dead servers it takes seconds for each of them, each try and each search domain. So each look-up has
a thread of its own, which is left to its fate when time is up; what it still finds serves whoever
asks next.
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
"""For one name: a second server is asked after 5 s (resolv.conf(5), ``timeout``)."""
_LEAST_S = 1.0
"""For who joins a look-up that has taken most of its time."""
KEPT_S = 30.0
"""How long an answer that came too late is kept."""
_MOST_THREADS = 32
_RESOLV_CONF = Path("/etc/resolv.conf")
_SERVER = re.compile(r"^\s*nameserver\s+(\S+)", re.MULTILINE)
Where = tuple[str, int] | tuple[str, int, int, int]
Found = tuple[socket.AddressFamily, Where]
"""Address family and socket address; its port is 0."""


class DnsError(OSError):
    """A name stands for no address; says why, and who says so."""


class DnsTimeout(DnsError):
    """It is not known whether it does: nobody answers."""


class _LookUp(Struct):
    """One that is under way, or that came too late."""

    outcome: asyncio.Future[Sequence[Found]]
    began: float
    until: float = math.inf
    """When it is to be forgotten; infinite while somebody has yet to give up."""


class Resolver:
    """Looks names up, each once at a time, for all who ask."""

    def __init__(
        self,
        *,
        look_up_s: float = DNS_TIMEOUT_S,
        ask: Callable[[str], Sequence[Found]] | None = None,
        clock: Clock = monotonic,
    ) -> None:
        """``ask`` blocks, and raises `socket.gaierror`; the default is ``getaddrinfo``."""
        self._look_up_s = look_up_s
        self._ask = ask or _getaddrinfo
        self._clock = clock
        self._look_ups: dict[str, _LookUp] = {}
        self._threads = 0

    async def addresses(self, host: str) -> Sequence[Found]:
        """All addresses of ``host``, which may be one; `DnsError`, `DnsTimeout`."""
        if (literal := _literal(host)) is not None:
            return [literal]
        now = self._clock()
        self._forget(now)
        look_up = self._look_ups.get(host) or self._begin(host, now)
        left_s = look_up.began + self._look_up_s - now
        await asyncio.wait([look_up.outcome], timeout=max(left_s, min(_LEAST_S, self._look_up_s)))
        if not look_up.outcome.done():
            look_up.until = self._clock() + KEPT_S
            raise DnsTimeout(dns_timeout_text(host))
        if self._look_ups.get(host) is look_up:
            del self._look_ups[host]
        return look_up.outcome.result()

    def is_resolving(self, host: str) -> bool:
        """Whether ``host`` is being looked up."""
        return host in self._look_ups and not self._look_ups[host].outcome.done()

    def _begin(self, host: str, now: float) -> _LookUp:
        if self._threads >= _MOST_THREADS:
            raise DnsTimeout(
                f"host name {host} cannot be looked up: {_MOST_THREADS} others still wait for "
                f"{servers()}"
            )
        loop = asyncio.get_running_loop()
        look_up = self._look_ups[host] = _LookUp(loop.create_future(), now)
        look_up.outcome.add_done_callback(_retrieved)
        self._threads += 1
        threading.Thread(
            target=self._work,
            args=(host, look_up.outcome, loop),
            name=f"look-up-{host}",
            daemon=True,
        ).start()
        return look_up

    def _work(
        self,
        host: str,
        outcome: asyncio.Future[Sequence[Found]],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """In a thread of its own."""
        found: Sequence[Found] = ()
        error: DnsError | None = None
        try:
            found = self._ask(host)
        except (OSError, UnicodeError) as failure:
            error = _look_up_error(host, failure)
        with suppress(RuntimeError):  # the loop has ended before the look-up
            loop.call_soon_threadsafe(self._done, outcome, found, error)

    def _done(
        self,
        outcome: asyncio.Future[Sequence[Found]],
        found: Sequence[Found],
        error: DnsError | None,
    ) -> None:
        self._threads -= 1
        if error is not None:
            outcome.set_exception(error)
        else:
            outcome.set_result(found)

    def _forget(self, now: float) -> None:
        """Drop what came too late, if it is old or no answer."""
        for host, look_up in list(self._look_ups.items()):
            outcome = look_up.outcome
            is_late = outcome.done() and look_up.until < math.inf
            if is_late and (look_up.until <= now or outcome.exception() is not None):
                del self._look_ups[host]


def dns_timeout_text(host: str) -> str:
    """That nobody says what ``host`` stands for."""
    return f"host name {host} cannot be looked up: no answer from {servers()}"


def servers() -> str:
    """The DNS servers that this host asks, for people."""
    try:
        named = _SERVER.findall(_RESOLV_CONF.read_text(errors="replace"))
    except OSError:
        named = []
    if not named:
        return f"any DNS server ({_RESOLV_CONF} names none)"
    return f"DNS server{'s' if len(named) > 1 else ''} {', '.join(named)} ({_RESOLV_CONF})"


def _literal(host: str) -> Found | None:
    """The address that ``host`` is; one with a scope is for the system to understand."""
    try:
        version = ipaddress.ip_address(host).version
    except ValueError:
        return None
    if "%" in host:
        return None
    if version == 4:
        return socket.AF_INET, (host, 0)
    return socket.AF_INET6, (host, 0, 0, 0)


def _getaddrinfo(host: str) -> Sequence[Found]:
    infos = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    found = [(family, where) for family, _, _, _, where in infos]
    return list(dict.fromkeys(found))  # type: ignore[arg-type]


def _look_up_error(host: str, failure: OSError | UnicodeError) -> DnsError:
    if isinstance(failure, socket.gaierror) and failure.errno == socket.EAI_AGAIN:
        return DnsTimeout(dns_timeout_text(host))
    return DnsError(f"host name {host} does not resolve ({servers()})")


def _retrieved(outcome: asyncio.Future[Sequence[Found]]) -> None:
    """Mark an exception as seen: nobody may be left who waits for it."""
    if not outcome.cancelled():
        outcome.exception()


TIMEOUT_S = 15.0
"""For looking up a name and trying all its addresses; clients give a proxy 30 s (Go's default)."""
_TRY_S = 5.0
"""For one address while there are others."""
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
    """Who has named an address that this node is to connect to."""

    THIS_HOST = "this host"
    """A process of this host, which could connect there itself, or the node's configuration."""
    ANOTHER_HOST = "another host"

    @classmethod
    def peer(cls, peername: Sequence[object] | None) -> NamedBy:
        """The other end of a connection, by its socket address; None: it has gone."""
        host = str(peername[0]) if peername else ""
        return cls.THIS_HOST if host and is_loopback(host) else cls.ANOTHER_HOST


class RefusedAddress(Unavailable, OSError):
    """Another host has named an address to which this node does not connect for other hosts."""


class DialPolicy:
    """Judges addresses; ``own_ports`` are those that this node listens on."""

    def __init__(self, own_ports: Callable[[], Collection[int]] = tuple) -> None:
        self._own_ports = own_ports

    def check(self, where: Sequence[object], named_by: NamedBy) -> None:
        """Raise `RefusedAddress` if ``named_by`` may not have this node connect to ``where``.

        ``where`` is a socket address. For other hosts the node connects neither to restricted
        addresses (`is_restricted`) nor to its own listeners, which a firewall may close to them.
        """
        if named_by is NamedBy.THIS_HOST:
            return
        host, port = str(where[0]), where[1]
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
        """As `check`, for a proxy's target: names are passed, since the proxy looks them up."""
        address = numeric_address(target.host)
        if address is not None:
            self.check((address, target.port), named_by)


def is_peer(host: str, own_host: str) -> bool:
    """Whether another node can be at ``host``, an IP address that others have told of.

    ``own_host`` is this node's own address: nodes are on loopback, or on one cable without other
    addresses, together or not at all.
    """
    try:
        return not is_restricted(host) or any(
            _is_within(host, scope) and _is_within(own_host, scope) for scope in _SCOPES
        )
    except ValueError:
        return False


def peer_filter(own_host: str) -> Iterator[tuple[str, str, bool]]:
    """The same as ranges: first and last address, and whether peers are there.

    Later ranges go before earlier ones; what is in none may be a peer's.
    """
    for first, last in restricted_ranges():
        yield first, last, False
    for network in next((each for each in _SCOPES if _is_within(own_host, each)), ()):
        yield str(network[0]), str(network[-1]), True


def numeric_address(host: str) -> str | None:
    """The IP address that ``host`` spells in any way (``127.1``); None: it is a name."""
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
    """A connected socket.

    `Unavailable` or `ConnectTimeout`: it failed; `RefusedAddress`: ``named_by`` may reach
    none of the target's addresses.
    """
    try:
        async with asyncio.timeout(timeout_s):
            found = await _look_up(target, resolver)
            return await _first_that_answers(target, _allowed(found, named_by, targets))
    except TimeoutError:
        raise ConnectTimeout(
            f"cannot connect to {target}: no answer within {timeout_s:g} s"
        ) from None


class ConnectTimeout(Unavailable):
    """Nobody has answered in time."""


_Found = tuple[int, Where]


def _allowed(found: Sequence[_Found], named_by: NamedBy, targets: DialPolicy) -> Sequence[_Found]:
    allowed, refusal = [], None
    for family, where in found:
        try:
            targets.check(where, named_by)
            allowed.append((family, where))
        except RefusedAddress as error:
            refusal = error
    if refusal is not None and not allowed:
        raise refusal
    return allowed


async def _look_up(target: Address, resolver: Resolver) -> Sequence[_Found]:
    try:
        found = await resolver.addresses(target.host)
    except DnsTimeout as error:
        raise ConnectTimeout(f"cannot connect to {target}: {error}") from error
    except DnsError as error:
        raise Unavailable(str(error)) from error
    return [(family, (where[0], target.port, *where[2:])) for family, where in found]


async def _first_that_answers(target: Address, places: Sequence[_Found]) -> socket.socket:
    reason = "no address"
    for number, (family, where) in enumerate(places, 1):
        try:
            return await _connected(family, where, None if number == len(places) else _TRY_S)
        except TimeoutError:
            reason = f"no answer within {_TRY_S:g} s"
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error)
    raise Unavailable(f"cannot connect to {target}: {reason}")


async def _connected(family: int, where: Where, limit: float | None) -> socket.socket:
    made = socket.socket(family, socket.SOCK_STREAM)
    try:
        made.setblocking(False)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        async with asyncio.timeout(limit):
            await asyncio.get_running_loop().sock_connect(made, where)
    except BaseException:
        made.close()
        raise
    return made


def _is_within(host: str, scope: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]) -> bool:
    ip = ipaddress.ip_address(host)
    return any(ip in network for network in scope)
