"""Addresses at which other nodes may answer: IP addresses, DNS names, multicast DNS.

Discovery does not decide membership. An address may be stale or belong to another cluster. A join
target that fails keeps its last addresses and is tried again.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from ipaddress import ip_address
from itertools import islice
from typing import TYPE_CHECKING, Self, assert_never

from msgspec import Struct

from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address, is_of_this_host
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import NodeId
from eagle_node.config.values import DnsTarget, HostTarget, JoinTarget, MdnsTarget

if TYPE_CHECKING:
    from aiodns import DNSResolver
    from zeroconf import ServiceInfo, ServiceStateChange, Zeroconf
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

log = logging.getLogger(__name__)
DNS_SERVICE = "_eagle-node._udp"
"""SRV owner name below a domain (RFC 2782)."""
_TIMEOUT_S = 2.0
"""Timeout of one query to one server."""
_TRIES = 2


class Answer(Struct, frozen=True, kw_only=True):
    """The addresses of a DNS name."""

    addresses: frozenset[Address]
    ttl_s: float
    """The TTL; infinite if no record has one."""


class _Service(Struct, frozen=True, kw_only=True):
    """One SRV record."""

    address: Address
    """Its target, a name, and its port."""
    ttl_s: float


class _NoSuchName(Exception):
    """The server says that there is no such name or record."""


class Dns:
    """Asks ``resolver``, else the servers of ``/etc/resolv.conf``; ``async with`` closes it."""

    def __init__(self, resolver: Address | None = None) -> None:
        self._servers = [str(resolver)] if resolver else None
        self._resolver: DNSResolver | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._resolver is not None:
            await self._resolver.close()
            self._resolver = None

    async def find_nodes(self, target: DnsTarget) -> Answer:
        """Resolve a name by its SRV records, else by its addresses. It raises as `find_host` does.

        SRV records below `DNS_SERVICE` come first, then those of the name itself. An SRV target
        that cannot be resolved is skipped.
        """
        for owner in (f"{DNS_SERVICE}.{target.name}", target.name):
            try:
                services = await self._services(owner)
            except _NoSuchName:
                continue
            return await self._find_targets(services)
        return await self.find_host(Address(target.name, target.port))

    async def find_host(self, address: Address) -> Answer:
        """A host's IPv4 and IPv6 addresses; ``/etc/hosts`` counts, as ``nsswitch.conf`` says.

        `Unavailable` when no server answers; a name without addresses has none.
        """
        try:
            result = await self._ask().getaddrinfo(address.host, port=address.port)
        except self._errors() as error:
            if _is_absence(error):
                return Answer(addresses=frozenset(), ttl_s=math.inf)
            raise _unavailable(address.host, error) from error
        return Answer(
            addresses=frozenset(
                Address(_text(node.addr[0]), address.port) for node in result.nodes
            ),
            ttl_s=min((float(node.ttl) for node in result.nodes), default=math.inf),
        )

    async def _find_targets(self, services: Sequence[_Service]) -> Answer:
        found = await asyncio.gather(
            *(self.find_host(each.address) for each in services), return_exceptions=True
        )
        answers = [answer for answer in found if isinstance(answer, Answer)]
        errors = [error for error in found if isinstance(error, BaseException)]
        for error in errors:
            if not isinstance(error, Unavailable) or not answers:
                raise error
        ttls = [*(each.ttl_s for each in services), *(each.ttl_s for each in answers)]
        return Answer(
            addresses=frozenset().union(*(answer.addresses for answer in answers)),
            ttl_s=0.0 if errors else min(ttls, default=math.inf),
        )

    async def _services(self, owner: str) -> list[_Service]:
        """The SRV records of ``owner`` that name a host (RFC 2782: ``.`` is no service)."""
        from pycares import SRVRecordData

        try:
            result = await self._ask().query_dns(owner, "SRV")
        except self._errors() as error:
            if _is_absence(error):
                raise _NoSuchName from error
            raise _unavailable(owner, error) from error
        services = [
            _Service(address=Address(_text(each.data.target), each.data.port), ttl_s=each.ttl)
            for each in result.answer
            if isinstance(each.data, SRVRecordData)
        ]
        if not services:
            raise _NoSuchName
        return [each for each in services if each.address.host not in ("", ".")]

    def _ask(self) -> DNSResolver:
        if self._resolver is None:
            from aiodns import DNSResolver

            # Without `lookups`: pycares 5.2 frees that text before c-ares reads it.
            self._resolver = DNSResolver(
                nameservers=self._servers, timeout=_TIMEOUT_S, tries=_TRIES
            )
        return self._resolver

    def _errors(self) -> type[Exception]:
        from aiodns.error import DNSError

        return DNSError


def _is_absence(error: Exception) -> bool:
    """Whether the server knows for sure: NXDOMAIN, or a name without such records."""
    from aiodns.error import ARES_ENODATA, ARES_ENOTFOUND

    return error.args[0] in (ARES_ENODATA, ARES_ENOTFOUND)


def _unavailable(name: str, error: Exception) -> Unavailable:
    return Unavailable(f"cannot resolve {name}: {error.args[-1]}")


def _text(value: str | bytes) -> str:
    return value.decode("ascii") if isinstance(value, bytes) else value


MDNS_SERVICE = "_eagle-node._udp.local."
_TTL_S = 120
"""The TTL of all records (RFC 6762 section 10). A killed node is forgotten after it."""
_REQUEST_MS = 3000
"""Timeout of the query for the records of an announced node."""
_MAX_QUERIES = 64
"""Concurrent queries. Further announcements are ignored meanwhile."""
_MAX_NODES = 1024
"""Nodes that are remembered from multicast DNS. Gossip provides the others."""
_MAX_ADDRESSES = 16
"""Per node."""


class MdnsIdentity(Struct, frozen=True, kw_only=True):
    """What this node announces, only on the interface of its advertised address."""

    node_id: NodeId
    cluster: str
    address: Address
    """Advertised IP address and gossip port."""
    version: str


class Mdns:
    """Announces this node and browses for others. On exit it sends an mDNS goodbye.

    ``found`` is called in the event loop with all addresses whenever they change. Entering raises
    `Unavailable` if the interface does not support multicast.
    """

    def __init__(self, identity: MdnsIdentity, found: Callable[[frozenset[Address]], None]) -> None:
        self._identity = identity
        self._found = found
        self._cluster = cluster_token(identity.cluster)
        self._nodes: dict[str, frozenset[Address]] = {}
        """By instance name; only nodes of this cluster, this one not among them."""
        self._tasks = TaskSet()
        self._zeroconf: AsyncZeroconf
        self._browser: AsyncServiceBrowser

    async def __aenter__(self) -> Self:
        from zeroconf import NonUniqueNameException
        from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

        host = self._identity.address.host
        try:
            self._zeroconf = AsyncZeroconf(interfaces=[host])
        except (OSError, RuntimeError) as error:
            raise Unavailable(f"no multicast DNS on the interface of {host}: {error}") from error
        self._browser = AsyncServiceBrowser(
            self._zeroconf.zeroconf, MDNS_SERVICE, handlers=[self._changed]
        )
        try:
            await self._zeroconf.async_register_service(self._info())
        except NonUniqueNameException:
            log.error(
                "another host on the network of %s announces node id %s: was its data directory "
                "copied? this node is not announced",
                host,
                self._identity.node_id,
            )
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()
        await self._browser.async_cancel()
        await self._zeroconf.async_close()

    def _info(self) -> AsyncServiceInfo:
        from zeroconf.asyncio import AsyncServiceInfo

        identity = self._identity
        return AsyncServiceInfo(
            MDNS_SERVICE,
            f"{identity.node_id}.{MDNS_SERVICE}",
            port=identity.address.port,
            properties={"cluster": self._cluster, "version": identity.version},
            server=f"{identity.node_id}.local.",
            addresses=[ip_address(identity.address.host).packed],
            host_ttl=_TTL_S,
            other_ttl=_TTL_S,
        )

    def _changed(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        """Handle a service that was added, updated or removed."""
        from zeroconf import ServiceStateChange

        if name.partition(".")[0] == self._identity.node_id:
            return
        if state_change is ServiceStateChange.Removed:
            self._set(name, frozenset())
        elif len(self._tasks) < _MAX_QUERIES:
            self._tasks.spawn(self._ask(name), name=f"mDNS details of {name}")

    async def _ask(self, name: str) -> None:
        from zeroconf.asyncio import AsyncServiceInfo

        info = AsyncServiceInfo(MDNS_SERVICE, name)
        answered = await info.async_request(self._zeroconf.zeroconf, _REQUEST_MS)
        found = addresses_of(info, self._cluster, self._identity.address.host)
        self._set(name, found if answered else frozenset())

    def _set(self, name: str, addresses: frozenset[Address]) -> None:
        if self._nodes.get(name, frozenset()) == addresses:
            return
        if name not in self._nodes and len(self._nodes) >= _MAX_NODES:
            return
        self._nodes[name] = addresses
        if not addresses:
            del self._nodes[name]
        self._found(frozenset().union(*self._nodes.values()))


def addresses_of(info: ServiceInfo, cluster: str, own: str) -> frozenset[Address]:
    """The addresses of an announced node; empty unless it is in ``cluster`` (`cluster_token`).

    ``own`` is the address of this node.
    """
    if not info.port or info.properties.get(b"cluster") != cluster.encode():
        return frozenset()
    hosts = (each for each in info.parsed_scoped_addresses() if is_peer(each, own))
    return frozenset(Address(host, info.port) for host in islice(hosts, _MAX_ADDRESSES))


def cluster_token(cluster: str) -> str:
    """A hash of the cluster name for TXT records, which are short and public."""
    return hashlib.sha256(cluster.encode()).hexdigest()[:16]


MIN_INTERVAL_S = 5.0
"""Minimum interval between lookups of a name. It also applies after an error."""
MAX_INTERVAL_S = 60.0
"""Maximum interval, whatever the TTL: a new node should be found within a minute."""
_ALL_INTERFACES = ("", "0.0.0.0", "::")


class TargetStatus(Struct, frozen=True, kw_only=True):
    """The result of the last lookup of a join target."""

    target: JoinTarget
    addresses: frozenset[Address]
    """This node's own are not among them."""
    last_error: str
    """Why the lookup failed; empty if it succeeded."""


class Discovery:
    """Resolves ``targets`` periodically, as an async context manager.

    ``is_own`` recognises this node's addresses (`own_addresses`), which are omitted. An
    `MdnsTarget` needs ``identity``. ``resolver`` is the DNS server.
    """

    def __init__(
        self,
        targets: Sequence[JoinTarget],
        *,
        is_own: Callable[[Address], bool],
        identity: MdnsIdentity | None = None,
        resolver: Address | None = None,
        min_s: float = MIN_INTERVAL_S,
        max_s: float = MAX_INTERVAL_S,
    ) -> None:
        self._targets = tuple(dict.fromkeys(targets))
        self._is_own = is_own
        self._identity = identity
        self._min_s = min_s
        self._max_s = max_s
        self._dns = Dns(resolver)
        self._tasks = TaskSet()
        self._resources = AsyncExitStack()
        self._found: dict[JoinTarget, frozenset[Address]] = {}
        """The last addresses of each join target that has been resolved."""
        self._errors: dict[JoinTarget, str] = {}
        """The error of each join target whose last lookup failed."""
        self._changed = asyncio.Event()
        """Set, and replaced by a fresh one, whenever `_found` changes."""
        self._looked_up: set[JoinTarget] = set()
        self._all_looked_up = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._resources.enter_async_context(self._dns)
        await self._resources.enter_async_context(self._tasks)
        for target in self._targets:
            self._tasks.spawn(self._follow(target), name=f"discovery by {target}", essential=True)
        if not self._targets:
            self._all_looked_up.set()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._resources.aclose()

    def addresses(self) -> frozenset[Address]:
        """The discovered addresses without this node's own. Hosts are IP literals."""
        found = frozenset().union(*self._found.values())
        return frozenset(address for address in found if not self._is_own(address))

    def statuses(self) -> Iterator[TargetStatus]:
        """The status of each join target."""
        for target in self._targets:
            found = frozenset(a for a in self._found.get(target, ()) if not self._is_own(a))
            yield TargetStatus(
                target=target, addresses=found, last_error=self._errors.get(target, "")
            )

    async def wait_first_lookup(self) -> None:
        """Wait until each join target has been looked up once, with or without success.

        Multicast DNS has no negative reply, so it counts as soon as this node is announced.
        """
        await self._all_looked_up.wait()

    async def changes(self) -> AsyncIterator[frozenset[Address]]:
        """Yield `addresses` after each change."""
        reported: frozenset[Address] = frozenset()
        while True:
            changed, now = self._changed, self.addresses()
            if now != reported:
                yield now
            reported = now
            await changed.wait()

    async def _follow(self, target: JoinTarget) -> None:
        match target:
            case HostTarget(address=address) if _is_ip(address.host):
                self._set(target, frozenset({address}))
                self._lookup_done(target)
            case HostTarget(address=address):
                await self._follow_name(target, lambda: self._dns.find_host(address))
            case DnsTarget():
                await self._follow_name(target, lambda: self._dns.find_nodes(target))
            case MdnsTarget():
                await self._follow_mdns(target)
            case _:
                assert_never(target)

    async def _follow_name(self, target: JoinTarget, ask: Callable[[], Awaitable[Answer]]) -> None:
        """Resolve a name again when its TTL expires. An error keeps the last addresses."""
        while True:
            pause = self._min_s
            try:
                answer = await ask()
            except Unavailable as error:
                self._set_error(target, str(error))
            else:
                self._set(target, answer.addresses)
                self._set_error(target, "" if answer.addresses else "the name has no addresses")
                if answer.addresses:
                    pause = min(max(answer.ttl_s, self._min_s), self._max_s)
            self._lookup_done(target)
            await asyncio.sleep(pause)

    async def _follow_mdns(self, target: JoinTarget) -> None:
        """Run multicast DNS, and retry while the interface is missing."""
        if self._identity is None:
            raise ValueError("discovery by mdns needs an identity")
        while True:
            try:
                async with Mdns(self._identity, lambda found: self._set(target, found)):
                    self._set_error(target, "")
                    self._lookup_done(target)
                    await asyncio.Event().wait()
            except Unavailable as error:
                self._set_error(target, str(error))
            self._lookup_done(target)
            await asyncio.sleep(self._min_s)

    def _set_error(self, target: JoinTarget, last_error: str) -> None:
        """Store the error of a join target. Log when it starts or stops failing."""
        before = self._errors.pop(target, "")
        if last_error:
            self._errors[target] = last_error
        if last_error and not before:
            log.warning("--join %s: %s; trying again", target, last_error)
        elif before and not last_error:
            log.info("--join %s: found again", target)

    def _lookup_done(self, target: JoinTarget) -> None:
        self._looked_up.add(target)
        if len(self._looked_up) == len(self._targets):
            self._all_looked_up.set()

    def _set(self, target: JoinTarget, addresses: frozenset[Address]) -> None:
        if self._found.get(target) != addresses:
            self._found[target] = addresses
            self._changed.set()
            self._changed = asyncio.Event()


def _is_ip(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def own_addresses(listen_host: str, port: int) -> Callable[[Address], bool]:
    """A predicate for the addresses that lead to this node's own gossip listener.

    For a listener on all interfaces these are all addresses of the host, including the virtual IP.
    """
    everywhere = listen_host in _ALL_INTERFACES

    def is_own(address: Address) -> bool:
        if address.port != port:
            return False
        return is_of_this_host(address.host) if everywhere else address.host == listen_host

    return is_own
