"""Watches this node's network paths and its fitness for roles.

`NetworkMonitor` checks the paths to the seeders and to two other members, and to each node that a
download or the gossip has trouble with. `watch_fitness` tells the cluster what this node cannot do.
"""

from __future__ import annotations

import enum
import logging
import random
from collections.abc import Collection, Iterator, Mapping, Set
from typing import TYPE_CHECKING

from msgspec import Struct

from eagle_node.cluster.fitness import FitnessHistory, Impairment
from eagle_node.cluster.swim.messages import MemberState
from eagle_node.common import clock, ticks
from eagle_node.common.dial import DnsError, Resolver
from eagle_node.common.errors import Finding, warning
from eagle_node.common.net import Address, is_loopback, is_of_this_host, parse_ip
from eagle_node.common.tasks import TaskSet, monotonic
from eagle_node.common.text import format_names
from eagle_node.download.own_node import OwnNode
from eagle_node.peer.health import PeerHealth
from eagle_node.peer.paths import Outcome, PathCheck, check_path

if TYPE_CHECKING:
    from eagle_node.app.parts import Parts
    from eagle_node.cluster.cluster import Cluster

log = logging.getLogger(__name__)
_TICK_S = 1.0
_FIT_TICK_S = 3.0
"""Between two looks for impairments while there is none. A role moves only after 10 s of one."""
_INTERVAL_S = 30.0
"""Between two checks of a path that works. So a fault is confirmed within a minute, also while no
transfer or probe fails."""
_TARGETS_S = 5.0
"""A new seeder or neighbour is checked within this time."""
_RECHECK_S = 3.0
"""Between two checks of a path that has failed, or is suspected."""
_CONFIRMED_S = 10.0
"""A fault that a stopped node would also cause must last so long. The gossip knows by then."""
_FORGET_S = 60.0
"""A path that nobody has needed for so long is not checked any more."""
_NEIGHBOURS = 2
"""With two, a node can tell its own fault from that of another node."""
_MAX_CHECKERS = 200
"""In a larger cluster only its neighbours check a seeder regularly."""
_MAX_PATHS = 32
_STARVED = 0.35
"""From this `clock.stall_share` on, a node gives up its roles. Timers are then 0.25 s overdue."""


class _Fault(enum.Enum):
    """Why sharing over a path has stopped, and the remedy. ``{}`` stands for the other nodes."""

    MTU = (
        "small packets pass between this host and {}, but large ones are lost (MTU black hole)",
        "set the MTU of the hosts' interfaces to what the network between them carries (find it "
        "with ping -M do -s SIZE), or let ICMP 'fragmentation needed' through",
    )
    TCP = (
        "TCP is blocked from this host to {}, which the gossip reports as alive",
        "open the peer port for TCP and UDP in the firewalls of both hosts, and between them",
    )
    ROUTE = (
        "this host cannot reach {}, which the gossip reports as alive",
        "add a route to that address, open the peer port in the firewalls, or set --advertise "
        "there to an address that all hosts reach",
    )
    UDP = (
        "UDP is blocked between this host and {}, while TCP passes",
        "open the peer port for UDP in the firewalls of both hosts, and between them",
    )
    FOREIGN = (
        "the cluster key, cluster name or protocol version differs between this host and {}",
        "eagle-node status on the host that is alone says which; after a missed rotation, run "
        "there: eagle-node join --force ADDRESS TOKEN",
    )
    DNS = (
        "the name of {} cannot be looked up",
        "correct --seeder, or repair this host's DNS (/etc/resolv.conf)",
    )
    DOWN = (
        "no TCP connection can be made to {}",
        "start the node there, open its peer port for TCP, or correct --seeder here or --advertise "
        "there",
    )
    INBOUND = (
        "TCP is blocked from {} to this host, so it uploads nothing",
        "open the peer port for TCP in this host's firewall",
    )


class _Path(Struct):
    """The checks of the path to one node."""

    needed_at: float
    due: float = 0.0
    checked_at: float = 0.0
    is_checking: bool = False
    check: PathCheck = PathCheck(Outcome.UNKNOWN)
    fault: _Fault | None = None
    """That of the latest check."""
    fault_since: float = 0.0

    @property
    def confirmed(self) -> _Fault | None:
        """The fault, if several checks in a row have found it."""
        min_s = 0.0 if self.fault is _Fault.MTU else _CONFIRMED_S
        return self.fault if self.checked_at - self.fault_since > min_s else None

    @property
    def is_broken(self) -> bool:
        """Whether calls would only wait. A node that refuses them may be back at any moment."""
        if self.confirmed is _Fault.DOWN:
            return self.check.outcome is Outcome.NO_CONNECTION
        return self.confirmed in (_Fault.MTU, _Fault.TCP, _Fault.ROUTE, _Fault.DNS)


class NetworkMonitor:
    """Finds the paths to other nodes that do not work, and keeps ``health`` informed."""

    def __init__(self, own: OwnNode, health: PeerHealth) -> None:
        self._own = own
        self._health = health
        self._resolver = Resolver()
        self._known: dict[Address, _Path] = {}

    async def run(self) -> None:
        """Check paths until cancelled."""
        regular_at = monotonic() + random.uniform(0, _RECHECK_S)
        async with TaskSet() as tasks:
            while True:
                await ticks.sleep(_TICK_S)
                now = monotonic()
                if now >= regular_at:
                    regular_at = now + _TARGETS_S
                    self._need(self._regular_targets(), now, within_s=_INTERVAL_S)
                    self._forget(now)
                if suspects := [*self._health.take_suspects(), *self._silent()]:
                    self._need(suspects, now, within_s=_RECHECK_S)
                for node, path in self._known.items():
                    if now >= path.due and not path.is_checking:
                        path.is_checking = True
                        tasks.spawn(self._check(node, path), name=f"check of the path to {node}")

    def problems(self) -> Iterator[Finding]:
        """One warning for each kind of fault."""
        for fault, nodes in self._faults().items():
            yield warning("network", _describe(fault, nodes), fault.value[1])

    @property
    def is_cut_off(self) -> bool:
        """Whether the fault is this node's: others cannot connect to it, or no path works."""
        faults = self._faults()
        if _Fault.INBOUND in faults:
            return True
        has_working = any(
            each.check.outcome is Outcome.WORKS and each.fault is None
            for each in self._known.values()
        )
        # A missing route is as often the fault of the address that the other node advertises.
        count = sum(len(nodes) for fault, nodes in faults.items() if fault is not _Fault.ROUTE)
        return not has_working and count >= _NEIGHBOURS

    @property
    def is_unreachable(self) -> bool:
        """Whether members keep suspecting this node, and none has connected to its address.

        A full line with a deep queue causes suspicions too, on both of its sides.
        """
        own = self._own
        if own.cluster is None or not own.cluster.is_unreachable:
            return False
        checks = (each.check for each in self._known.values())
        return not any(each.is_reached and each.seen_as == own.host for each in checks)

    @property
    def other_address(self) -> str:
        """An address at which others have reached this node, but not the advertised one; or ""."""
        checks = (each.check for each in self._known.values())
        return next((e.seen_as for e in checks if e.is_reached and e.seen_as != self._own.host), "")

    def _faults(self) -> Mapping[_Fault, list[Address]]:
        found: dict[_Fault, list[Address]] = {}
        for node, path in self._known.items():
            if path.confirmed is not None:
                found.setdefault(path.confirmed, []).append(node)
        if any(each.check.is_reached for each in self._known.values()):
            found.pop(_Fault.INBOUND, None)  # the fault is that of the other node
        return found

    def _regular_targets(self) -> list[Address]:
        """The seeders, and the members that follow this one in the order of their ids."""
        own = self._own
        if own.cluster is None:
            return list(own.seeders())
        members = own.cluster.members()
        others = sorted(members.keys() - {own.node_id}, key=lambda node: (node < own.node_id, node))
        neighbours = [members[node].address for node in others[:_NEIGHBOURS]]
        return neighbours if len(members) > _MAX_CHECKERS else [*neighbours, *own.seeders()]

    def _silent(self) -> Set[Address]:
        cluster = self._own.cluster
        return cluster.silent_addresses() if cluster is not None else frozenset()

    def _states_at(self, node: Address) -> Set[MemberState]:
        cluster = self._own.cluster
        return cluster.states_at(node) if cluster is not None else frozenset()

    def _answers_gossip(self, node: Address) -> bool:
        return MemberState.ALIVE in self._states_at(node) and node not in self._silent()

    def _need(self, nodes: Collection[Address], now: float, *, within_s: float) -> None:
        """Check these paths no later than ``within_s`` after their last check."""
        for node in nodes:
            is_here = node.port == self._own.ports["peer"] and is_of_this_host(node.host)
            if is_loopback(node.host) or is_here or self._own.is_self(node):
                continue
            if node in self._known or len(self._known) < _MAX_PATHS:
                path = self._known.setdefault(node, _Path(now))
                path.needed_at = now
                path.due = min(path.due, path.checked_at + within_s)

    def _forget(self, now: float) -> None:
        for node in [n for n, path in self._known.items() if now - path.needed_at > _FORGET_S]:
            del self._known[node]
            self._publish()

    async def _check(self, node: Address, path: _Path) -> None:
        before = path.confirmed
        fault: _Fault | None
        try:
            check = await self._check_addresses(node)
        except DnsError:
            check = PathCheck(Outcome.NO_CONNECTION)
            fault = _Fault.DNS
        else:
            fault = await self._fault_of(node, check, before)
        path.is_checking = False
        may_have_died = fault is _Fault.ROUTE and MemberState.ALIVE not in self._states_at(node)
        if may_have_died:  # the check proves nothing until the gossip has decided
            path.due = monotonic() + _RECHECK_S
            return
        path.check = check
        path.checked_at = monotonic()
        path.due = path.checked_at + (_RECHECK_S if fault else _FORGET_S)
        if fault is not path.fault:
            path.fault = fault
            path.fault_since = path.checked_at
            if fault is _Fault.MTU:  # it is often this host's, and then the next seeder has it too
                self._need(self._regular_targets(), path.checked_at, within_s=_RECHECK_S)
        if path.confirmed is not None and path.confirmed is not before:
            log.warning("%s; %s", _describe(path.confirmed, [node]), path.confirmed.value[1])
        elif before is not None and fault is None and check.outcome is Outcome.WORKS:
            log.info("the path to %s works again", node)
        self._publish()

    async def _check_addresses(self, node: Address) -> PathCheck:
        """Check the first address of ``node`` that takes a connection. Raises `DnsError`."""
        check = PathCheck(Outcome.NO_CONNECTION)
        hosts = [node.host]
        if parse_ip(node.host) is None:
            hosts = [where[0] for _, where in await self._resolver.addresses(node.host)]
        for host in hosts:
            check = await check_path(Address(host, node.port), self._own.ports["peer"])
            if check.outcome not in (Outcome.REFUSED, Outcome.NO_CONNECTION):
                break
        return check

    async def _fault_of(
        self, node: Address, check: PathCheck, confirmed: _Fault | None
    ) -> _Fault | None:
        """None also for a member that has failed: the gossip reports that."""
        own = self._own
        match check.outcome:
            case Outcome.LOSES_LARGE_PACKETS:
                return _Fault.MTU
            case Outcome.REFUSED | Outcome.NO_CONNECTION if own.cluster is None:
                return _Fault.DOWN
            case Outcome.REFUSED | Outcome.NO_CONNECTION if self._answers_gossip(node):
                return _Fault.TCP
            case Outcome.NO_CONNECTION if self._states_at(node):
                return _Fault.ROUTE
            case Outcome.WORKS if own.cluster is not None and node in self._silent():
                if confirmed is not _Fault.UDP and await own.cluster.is_foreign(node):
                    return _Fault.FOREIGN
                return _Fault.UDP
            case Outcome.WORKS if check.seen_as == own.host and not check.is_reached:
                return _Fault.INBOUND
        return None

    def _publish(self) -> None:
        broken = {
            node: _describe(path.fault, ["it"])
            for node, path in self._known.items()
            if path.fault is not None and path.is_broken
        }
        self._health.set_broken(broken)


def _describe(fault: _Fault, nodes: Collection[object]) -> str:
    return fault.value[0].format(format_names(sorted(map(str, nodes))))


async def watch_fitness(parts: Parts, cluster: Cluster, network: NetworkMonitor) -> None:
    """Tell the cluster of this node's impairments, until cancelled."""
    history = FitnessHistory()
    while True:
        observed = {
            Impairment.CPU: clock.stall_share() >= _STARVED,
            Impairment.DISK: bool(parts.cache.problem),
            Impairment.NETWORK: network.is_cut_off or network.is_unreachable,
            Impairment.REGISTRY: bool(parts.registry.health.unusable()),
            Impairment.VIP: cluster.is_vip_link_down,
        }
        severe = {each for each, is_present in observed.items() if is_present}
        mild = {Impairment.CPU} if clock.is_overloaded() else set()
        cluster.note_fitness(history.observe(severe, mild, monotonic()))
        await ticks.sleep(_FIT_TICK_S if history.is_empty else _TICK_S)
