"""Addresses at which other nodes may answer: IP addresses, DNS names, multicast DNS.

Discovery does not decide membership. An address may be stale or belong to another cluster. A join
target that fails keeps its last addresses and is tried again.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from ipaddress import ip_address
from itertools import count, islice
from typing import TYPE_CHECKING, Self

from msgspec import Struct

from eagle_node import __version__
from eagle_node.common import clock
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address, is_of_this_host, parse_ip
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import NodeId
from eagle_node.config.values import DnsTarget, JoinTarget, MdnsTarget

if TYPE_CHECKING:
    from zeroconf import ServiceInfo, ServiceStateChange, Zeroconf

log = logging.getLogger(__name__)
_DNS_SERVICE = "_eagle-node._udp"
"""SRV owner name below a domain (RFC 2782)."""
_DNS_TIMEOUT_S = 2.0
"""Timeout of one query to one server."""
_MIN_INTERVAL_S = 5.0
"""Minimum interval between lookups of a name. It also applies after an error."""
_MAX_INTERVAL_S = 60.0
"""Maximum interval. Until a longer TTL ends, c-ares or a DNS server may answer from its cache."""
MDNS_SERVICE = "_eagle-node._udp.local."
_MDNS_TTL_S = 120
"""The TTL of all records (RFC 6762 section 10). zeroconf keeps a killed node's name for 1125 s."""
_BROWSE_S = 15.0
"""A browser of zeroconf 0.154 asks within this time, and later only for the nodes that it knows."""
_REQUEST_MS = 3000
"""Timeout of the query for the records of an announced node."""
_MAX_QUERIES = 64
"""Concurrent queries. Further announcements are ignored meanwhile."""
_MAX_NODES = 1024
"""Nodes that are remembered from multicast DNS. Gossip provides the others."""
_MAX_ADDRESSES = 16
"""Per node."""


class Dns:
    """Asks ``server``, else the servers of ``/etc/resolv.conf``.

    A lookup returns addresses with their TTLs in seconds, and none for a name that does not exist.
    It raises `Unavailable` when no server answers.
    """

    def __init__(self, server: Address | None) -> None:
        from aiodns import DNSResolver

        servers = None
        if server is not None:
            ip, percent, interface = server.host.partition("%")
            servers = [f"{Address(ip, server.port)}{percent}{interface}"]  # as c-ares writes it
        # Without `lookups`: pycares 5.2 frees that text before c-ares reads it.
        self._resolver = DNSResolver(nameservers=servers, timeout=_DNS_TIMEOUT_S, tries=2)

    async def aclose(self) -> None:
        """Close the resolver; no look-up may follow."""
        await self._resolver.close()

    async def find(self, target: Address | DnsTarget) -> dict[Address, float]:
        """SRV records below `_DNS_SERVICE` come first, then those of the name, then A and AAAA.

        A forwarder without its upstream knows the local names, but fails other queries about them.
        So a failed query is an error only if the later ones find nothing.
        """
        if isinstance(target, Address):
            return await self._find_host(target)
        failure = None
        for owner in (f"{_DNS_SERVICE}.{target.name}", target.name):
            try:
                if services := await self._find_services(owner):
                    return await self._find_hosts(services)
            except Unavailable as error:
                failure = error
        found = await self._find_host(Address(target.name, target.port))
        if failure is not None and not found:
            raise failure
        return found

    async def _find_host(
        self, address: Address, max_ttl_s: float = math.inf
    ) -> dict[Address, float]:
        """A host's IPv4 and IPv6 addresses; ``/etc/hosts`` counts, as ``nsswitch.conf`` says."""
        nodes = []
        with _translated_errors(address.host):
            nodes = (await self._resolver.getaddrinfo(address.host, port=address.port)).nodes
        return {Address(_text(e.addr[0]), address.port): min(e.ttl, max_ttl_s) for e in nodes}

    async def _find_services(self, owner: str) -> dict[Address, float]:
        from pycares import SRVRecordData

        records = []
        with _translated_errors(owner):
            records = (await self._resolver.query_dns(owner, "SRV")).answer
        return {
            Address(_text(each.data.target), each.data.port): each.ttl
            for each in records
            if isinstance(each.data, SRVRecordData)
        }

    async def _find_hosts(self, services: dict[Address, float]) -> dict[Address, float]:
        """Resolve SRV targets (RFC 2782: ``.`` is none). One that fails is skipped for now."""
        lookups = [self._find_host(*each) for each in services.items() if each[0].host.strip(".")]
        results = await asyncio.gather(*lookups, return_exceptions=True)
        answers = [each for each in results if isinstance(each, dict)]
        errors = [each for each in results if isinstance(each, BaseException)]
        for error in errors:
            if not answers or not isinstance(error, Unavailable):
                raise error
        found = {address: ttl_s for each in answers for address, ttl_s in each.items()}
        return dict.fromkeys(found, 0.0) if errors else found


async def resolve_names(targets: Sequence[JoinTarget], dns_server: Address | None) -> set[str]:
    """The IP addresses of ``targets``, as far as DNS tells them in time; empty if none is a name.

    They tell a starting node which of its addresses leads to the others.
    """
    named = [each for each in targets if not isinstance(each, MdnsTarget)]
    found = {each for each in named if isinstance(each, Address) and parse_ip(each.host)}
    names = [each for each in named if each not in found]
    if not names:
        return set()

    async def resolve(dns: Dns, target: Address | DnsTarget) -> None:
        with suppress(Unavailable, TimeoutError):
            async with clock.timeout(_DNS_TIMEOUT_S):
                found.update(await dns.find(target))

    async with aclosing(Dns(dns_server)) as dns:
        await asyncio.gather(*(resolve(dns, each) for each in names))
    return _hosts(found)


def _hosts(addresses: Iterable[Address]) -> set[str]:
    return {each.host for each in addresses}


@contextmanager
def _translated_errors(name: str) -> Iterator[None]:
    """Ignore NXDOMAIN and a name without such records. Other errors become `Unavailable`."""
    from aiodns.error import ARES_ENODATA, ARES_ENOTFOUND, DNSError

    try:
        yield
    except DNSError as error:
        if error.args[0] not in (ARES_ENODATA, ARES_ENOTFOUND):
            raise Unavailable(f"cannot resolve {name}: {error.args[-1]}") from error


def _text(value: str | bytes) -> str:
    return value.decode("ascii") if isinstance(value, bytes) else value


class LocalNode(Struct, frozen=True):
    """This node, as discovery announces and recognises it."""

    node_id: NodeId
    cluster: str
    address: Address
    """Advertised IP address and peer port."""
    listen_host: str

    def listens_at(self, address: Address) -> bool:
        """A listener on all interfaces has all addresses of the host, including the virtual IP."""
        if address.port != self.address.port:
            return False
        if self.listen_host in ("", "0.0.0.0", "::"):
            return is_of_this_host(address.host)
        return address.host == self.listen_host


class Mdns:
    """Announces this node on the interface of its advertised address, and browses for others.

    ``found`` is called in the event loop with all addresses whenever they change. Entering raises
    `Unavailable` if the interface does not support multicast. Exiting sends an mDNS goodbye.
    """

    def __init__(self, own: LocalNode, found: Callable[[frozenset[Address]], None]) -> None:
        self._own = own
        self._found = found
        self._cluster = cluster_token(own.cluster)
        self._name = f"{own.node_id}-{zlib.crc32(str(own.address).encode()):08x}"
        """It depends on the address, so that clones with one id find each other."""
        self._nodes: dict[str, frozenset[Address]] = {}
        """By instance name; only nodes of this cluster, this one not among them."""
        self._tasks = TaskSet()

    async def __aenter__(self) -> Self:
        from zeroconf import NonUniqueNameException
        from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

        host = self._own.address.host
        info = AsyncServiceInfo(
            MDNS_SERVICE,
            f"{self._name}.{MDNS_SERVICE}",
            port=self._own.address.port,
            properties={"cluster": self._cluster, "version": __version__},
            server=f"{self._name}.local.",
            addresses=[ip_address(host).packed],
            host_ttl=_MDNS_TTL_S,
            other_ttl=_MDNS_TTL_S,
        )
        try:
            self._zeroconf = AsyncZeroconf(interfaces=[host])
        except (OSError, RuntimeError) as error:
            raise Unavailable(f"no multicast DNS on the interface of {host}: {error}") from error
        self._browse()
        try:
            await self._zeroconf.async_register_service(info)
        except NonUniqueNameException:
            log.error(
                "another host on the network of %s announces node id %s: was its data directory "
                "copied? this node is not announced",
                host,
                self._own.node_id,
            )
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()
        await self._browser.async_cancel()
        await self._zeroconf.async_close()

    async def query_in_turn(self, turn: int) -> None:
        """Ask again, because a link may have been blocked so far.

        Nodes that know each other take turns, so a group of any size asks about as often as one.
        """
        rank = sum(other < self._name for other in self._nodes)
        if turn % (len(self._nodes) + 1) == rank:
            await self._browser.async_cancel()
            self._browse()

    def _browse(self) -> None:
        from zeroconf.asyncio import AsyncServiceBrowser

        # The constructor reports all cached names again. Those of killed nodes would use up
        # `_MAX_QUERIES`, so the handler is added afterwards.
        self._browser = AsyncServiceBrowser(
            self._zeroconf.zeroconf, MDNS_SERVICE, [lambda **_: None]
        )
        self._browser.service_state_changed.register_handler(self._changed)

    def _changed(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        from zeroconf import ServiceStateChange

        if name.partition(".")[0] == self._name:
            return
        if state_change is ServiceStateChange.Removed:
            self._set(name, frozenset())
        elif len(self._tasks) < _MAX_QUERIES:
            self._tasks.spawn(self._ask(name), name=f"mDNS details of {name}")

    async def _ask(self, name: str) -> None:
        from zeroconf.asyncio import AsyncServiceInfo

        info = AsyncServiceInfo(MDNS_SERVICE, name)
        answered = await info.async_request(self._zeroconf.zeroconf, _REQUEST_MS)
        found = addresses_of(info, self._cluster, self._own.address.host)
        self._set(name, found if answered else frozenset())

    def _set(self, name: str, addresses: frozenset[Address]) -> None:
        before = self._nodes.pop(name, frozenset())
        if addresses and len(self._nodes) < _MAX_NODES:
            self._nodes[name] = addresses
        if self._nodes.get(name, frozenset()) != before:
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


class Discovery:
    """Resolves ``targets`` periodically, as an async context manager."""

    def __init__(
        self,
        targets: Sequence[JoinTarget],
        own: LocalNode,
        dns_server: Address | None = None,
        min_interval_s: float = _MIN_INTERVAL_S,
    ) -> None:
        self.targets = tuple(dict.fromkeys(targets))
        self.errors: dict[JoinTarget, str] = {}
        """Why the last lookup of each target failed; empty if it succeeded."""
        self.looked_up = asyncio.Event()
        """Set when each target has had one lookup. Multicast DNS has no negative reply, so it
        counts as soon as this node is announced."""
        self._own = own
        self._dns_server = dns_server
        self._min_interval_s = min_interval_s
        self._tasks = TaskSet()
        self._found: dict[JoinTarget, frozenset[Address]] = {}
        self._changed = asyncio.Event()

    async def __aenter__(self) -> Self:
        for target in self.targets:
            self._tasks.spawn(self._follow(target), name=f"discovery by {target}", essential=True)
        if not self.targets:
            self.looked_up.set()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()

    def addresses(self, *targets: JoinTarget) -> frozenset[Address]:
        """The last addresses of these targets or of all, without this node's. Hosts are IPs."""
        found = {each for target in targets or self.targets for each in self._found.get(target, ())}
        return frozenset(each for each in found if not self._own.listens_at(each))

    def hosts(self) -> set[str]:
        """The IP addresses of all targets, this host's among them."""
        return _hosts(each for found in self._found.values() for each in found)

    async def changes(self) -> AsyncIterator[frozenset[Address]]:
        """Yield `addresses` after each change, to one consumer."""
        reported: frozenset[Address] = frozenset()
        while await self._changed.wait():
            self._changed.clear()
            if (addresses := self.addresses()) != reported:
                reported = addresses
                yield addresses

    async def _follow(self, target: JoinTarget) -> None:
        if isinstance(target, MdnsTarget):
            await self._follow_mdns(target)
        elif isinstance(target, Address) and parse_ip(target.host) is not None:
            self._set(target, frozenset({target}))
            self._record(target, "")
        else:
            await self._follow_name(target)

    async def _follow_name(self, target: Address | DnsTarget) -> None:
        """Resolve a name again when its TTL expires.

        After a failure a new resolver reads ``resolv.conf`` again. c-ares notices no change behind
        a link or a bind mount.
        """
        while True:
            async with aclosing(Dns(self._dns_server)) as dns:
                while ttls := await self._look_up(dns, target):
                    ttl_s = min(ttls.values())
                    await asyncio.sleep(min(max(ttl_s, self._min_interval_s), _MAX_INTERVAL_S))
            await asyncio.sleep(self._min_interval_s)

    async def _look_up(self, dns: Dns, target: Address | DnsTarget) -> dict[Address, float]:
        """As `Dns.find`, and records the outcome. An error keeps the last addresses."""
        try:
            ttls = await dns.find(target)
        except Unavailable as error:
            self._record(target, str(error))
            return {}
        self._set(target, frozenset(ttls))
        self._record(target, "" if ttls else "the name has no addresses")
        return ttls

    async def _follow_mdns(self, target: MdnsTarget) -> None:
        """Run multicast DNS, and retry while the interface is missing."""
        while True:
            try:
                async with Mdns(self._own, lambda found: self._set(target, found)) as mdns:
                    self._record(target, "")
                    pause_s = _BROWSE_S
                    for turn in count():
                        await asyncio.sleep(pause_s)
                        await mdns.query_in_turn(turn)
                        pause_s = min(2 * pause_s, _MAX_INTERVAL_S)
            except Unavailable as error:
                self._record(target, str(error))
            await asyncio.sleep(self._min_interval_s)

    def _record(self, target: JoinTarget, error: str) -> None:
        """Record the outcome of a lookup. Log when a target starts or stops failing."""
        before = self.errors.get(target)
        self.errors[target] = error
        if error and not before:
            log.warning("--join %s: %s; trying again", target, error)
        elif before and not error:
            log.info("--join %s: found again", target)
        if len(self.errors) == len(self.targets):
            self.looked_up.set()

    def _set(self, target: JoinTarget, addresses: frozenset[Address]) -> None:
        if self._found.get(target) != addresses:
            self._found[target] = addresses
            self._changed.set()
