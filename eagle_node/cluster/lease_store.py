"""The interface of a lease store, and the plan that assigns leases to members.

The stores are the built-in raft (`raft.service.RaftLeases`) and etcd (`etcd.EtcdLeases`).
"""

from __future__ import annotations

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Self

from msgspec import Struct, field

from eagle_node.cluster.raft.messages import MAX_TEXT, ClusterId, ClusterState, LeaseRecord
from eagle_node.common.errors import Finding, UsageError
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock
from eagle_node.common.values import NodeId

log = logging.getLogger(__name__)
MAX_LEASES_PER_ROLE = 32
"""Leases of one role."""
VIP = "vip"
_SLOW = 1 / 3
"""A link below this fraction of the median rate is slow. Measured rates vary by half."""
_FAST = 12_500_000
"""Upper bound of that median in bytes/s. Busy hosts measure less than their fast links carry."""


def uptime() -> float:
    """A monotonic clock that also runs during suspend, so that leases expire then."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class HeldLease(Struct, frozen=True, kw_only=True):
    """A lease of this node."""

    lease: str
    epoch: int
    """The fencing token. A higher epoch of the same lease invalidates this holder."""
    until: float
    """End of validity, by this node's clock."""


class LeaseStatus(Struct, frozen=True, kw_only=True):
    """A snapshot of the leases and settings that this node knows."""

    is_available: bool
    """Whether leases can be granted now: raft has a leader, or etcd answers."""
    leases: tuple[LeaseRecord, ...]
    settings: Mapping[str, str]
    held: Mapping[str, int]
    """Leases that this node holds, and their epochs."""
    cluster_id: ClusterId | None = None
    leader: NodeId | None = None
    term: int = 0
    voters: tuple[NodeId, ...] = ()


class LeaseStore(ABC):
    """Leases and settings of the cluster, as an async context manager.

    A lease never has two holders. A holder that cannot renew it releases it before it expires.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._watchers: list[Callable[[LeaseStatus], None]] = []
        self._state: LeaseStatus | None = None
        self._held: Mapping[str, HeldLease] = {}
        self.last_error = ""
        """Why this node cannot vote or hold leases; empty if it can."""

    @abstractmethod
    async def __aenter__(self) -> Self:
        """Start the store."""

    @abstractmethod
    async def __aexit__(self, *_: object) -> None:
        """Give up the leases, and stop."""

    @abstractmethod
    def why_unavailable(self) -> Finding:
        """The finding to show while `LeaseStatus.is_available` is false."""

    @property
    def state(self) -> LeaseStatus:
        """The last status. Its held leases may have just expired; the method `held` is exact."""
        if self._state is None:
            self._state = self._status()
        return self._state

    def held(self) -> Mapping[str, HeldLease]:
        """The leases that this node holds now. ``until`` is on this store's clock."""
        now = self._clock()
        return {name: each for name, each in self._held.items() if now < each.until}

    def lease_expires_in_s(self, lease: str) -> float:
        """Seconds until this node's lease expires; 0 if it does not hold the lease."""
        holding = self.held().get(lease)
        return max(0.0, holding.until - self._clock()) if holding is not None else 0.0

    def subscribe(self, watcher: Callable[[LeaseStatus], None]) -> Callable[[], None]:
        """Call ``watcher`` in the event loop with each new state. Call the result to
        unsubscribe."""
        self._watchers.append(watcher)
        return lambda: self._watchers.remove(watcher)

    async def wait_for(self, predicate: Callable[[LeaseStatus], bool]) -> LeaseStatus:
        """Wait for a state that satisfies ``predicate``."""
        found: asyncio.Future[LeaseStatus] = asyncio.get_running_loop().create_future()

        def watch(state: LeaseStatus) -> None:
            if not found.done() and predicate(state):
                found.set_result(state)

        stop = self.subscribe(watch)
        try:
            watch(self.state)
            return await found
        finally:
            stop()

    async def set_setting(self, key: str, value: str) -> None:
        """Set a cluster setting; an empty value removes it.

        The text of `Unavailable` says whether the write may have succeeded. It is not retried.
        """
        if not key or max(len(key.encode()), len(value.encode())) > MAX_TEXT:
            raise UsageError(f"a setting's name and value have at most {MAX_TEXT} bytes each")
        if not (key + value).isprintable():
            raise UsageError(f"the setting {key!r} must be printable text")
        await self._set(key, value)

    @abstractmethod
    async def _set(self, key: str, value: str) -> None:
        """Write a validated setting."""

    @abstractmethod
    def _status(self) -> LeaseStatus:
        """The state as of now."""

    def _publish_status(self) -> None:
        """Tell the watchers if the state has changed."""
        state = self._status()
        if state == self._state:
            return
        self._state = state
        for watcher in list(self._watchers):
            try:
                watcher(state)
            except Exception:
                log.exception("a watcher of the cluster state failed")


class Candidate(Struct, frozen=True, kw_only=True):
    """A member that may get leases, as gossip reports it."""

    node_id: NodeId
    address: Address
    """The address of its raft port."""
    alive: bool = True
    zone: str = ""
    rack: str = ""
    host: str = ""
    """Address of the machine: several nodes may share one."""
    able_roles: frozenset[str] = frozenset({"seeder", "tracker", VIP})
    """Roles (`role_of`) that it is able to hold."""
    excluded_roles: frozenset[str] = frozenset()
    """Roles that its flags exclude; ``voter`` is one."""
    fixed_roles: frozenset[str] = frozenset()
    """Roles that its flags demand."""
    current_roles: frozenset[str] = frozenset()
    """Roles that it advertises, perhaps as a fallback holder."""
    joined_at: float = 0.0
    """When this node first saw it."""
    upload_rate: int = 0
    """Bytes/s that it can or may send; 0: unknown."""

    def can(self, role: str) -> bool:
        """Whether it may hold ``role``."""
        return role in (self.able_roles | self.fixed_roles) and role not in self.excluded_roles


class RoleCounts(Struct, frozen=True, kw_only=True):
    """How many nodes should hold each role."""

    counts: Mapping[str, int] = field(default_factory=lambda: {"tracker": 3, "seeder": 2})

    def with_settings(self, state: ClusterState) -> Mapping[str, int]:
        """The counts, overridden by the cluster settings ``trackers``, ``seeders`` and ``vip``."""
        counts = dict(self.counts)
        for role in ("tracker", "seeder"):
            text = state.setting(f"{role}s")
            if text.isascii() and text.isdigit() and len(text) < 4:
                counts[role] = min(int(text), MAX_LEASES_PER_ROLE)
        if state.setting(VIP):
            counts[VIP] = 1
        return counts


def role_of(lease: str) -> str:
    """The role of a lease: ``tracker`` for ``tracker-2``."""
    return lease.partition("-")[0]


def lease_names(role: str, count: int) -> list[str]:
    """Names of the leases of a role."""
    if role == VIP:
        return [VIP] if count else []
    return [f"{role}-{number}" for number in range(count)]


def plan_leases(
    records: Sequence[LeaseRecord], members: Iterable[Candidate], counts: Mapping[str, int]
) -> dict[str, NodeId | None]:
    """The new holder of each lease that has to change.

    ``members`` are the live ones; any other holder loses its lease. No node has two leases of one
    role. Nodes with a fixed role come first, and each gets a lease.
    """
    alive = {each.node_id: each for each in members}
    held = {record.name: record.holder for record in records}
    wanted = dict.fromkeys((role_of(name) for name in held), 0) | dict(counts)
    changes: dict[str, NodeId | None] = {}
    for role, count in sorted(wanted.items()):
        changes |= _plan_role(role, count, held, alive)
    return changes


def _plan_role(
    role: str, count: int, held: Mapping[str, NodeId | None], alive: Mapping[NodeId, Candidate]
) -> dict[str, NodeId | None]:
    able = {node: each for node, each in alive.items() if each.can(role)}
    fixed = {node for node, each in able.items() if role in each.fixed_roles}
    maximum = 1 if role == VIP else MAX_LEASES_PER_ROLE
    names = lease_names(role, min(max(count, len(fixed)), maximum) if count or fixed else 0)
    now = {name: held.get(name) for name in names}
    if role != VIP:
        able = _without_slow(able, len(names), fixed=fixed, holders=now.values())
    keep: dict[str, NodeId] = {}
    for name, node in sorted(now.items(), key=lambda each: (each[1] not in fixed, each[0])):
        if node in able and node not in keep.values():
            keep[name] = node
    unassigned = sorted(fixed - set(keep.values()))
    _free_leases(keep, len(unassigned) - (len(names) - len(keep)), fixed)
    for name in (each for each in names if each not in keep):
        node = unassigned.pop(0) if unassigned else _next_holder(role, able, keep.values())
        if node is not None:
            keep[name] = node
    surplus = [name for name in sorted(held) if role_of(name) == role and name not in names]
    return {name: keep.get(name) for name in (*names, *surplus) if keep.get(name) != held.get(name)}


def _without_slow(
    able: Mapping[NodeId, Candidate],
    count: int,
    *,
    fixed: Collection[NodeId],
    holders: Collection[NodeId | None],
) -> dict[NodeId, Candidate]:
    """Remove slow nodes, ``holders`` last, as long as ``count`` nodes remain.

    A seeder's uplink limits every download of its blobs.
    """
    rates = sorted(each.upload_rate for each in able.values() if each.upload_rate)
    minimum = _SLOW * min(_FAST, rates[len(rates) // 2]) if rates else 0
    slow = [
        node
        for node, each in sorted(able.items())
        if 0 < each.upload_rate < minimum and node not in fixed
    ]
    slow.sort(key=lambda node: node in holders)
    left_out = set(slow[: max(0, len(able) - count)])
    return {node: each for node, each in able.items() if node not in left_out}


def _free_leases(keep: dict[str, NodeId], missing: int, fixed: Collection[NodeId]) -> None:
    """Free ``missing`` leases of nodes that do not have the role fixed."""
    movable = [name for name, node in sorted(keep.items()) if node not in fixed]
    for name in movable[: max(0, missing)]:
        del keep[name]


def _next_holder(
    role: str, able: Mapping[NodeId, Candidate], taken: Collection[NodeId]
) -> NodeId | None:
    rest = [each for node, each in sorted(able.items()) if node not in taken]
    if not rest:
        return None
    return best_spread(rest, [able[node] for node in taken if node in able], role).node_id


_LabelOf = Callable[[Candidate], object]
_FAILURE_DOMAINS: tuple[_LabelOf, ...] = (
    lambda each: each.zone,
    lambda each: (each.zone, each.rack),
    lambda each: each.host or each.address.host,
)


def _shared_domains(each: Candidate, others: Sequence[Candidate]) -> tuple[int, ...]:
    """How many of ``others`` share its zone, its rack, its host."""
    return tuple(Counter(map(domain, others))[domain(each)] for domain in _FAILURE_DOMAINS)


def best_spread(
    rest: Sequence[Candidate], chosen: Sequence[Candidate], role: str = ""
) -> Candidate:
    """The candidate that shares zone, rack and host with the fewest of ``chosen``.

    On a tie, a node that already has ``role`` wins, so that its work is not repeated. Then the
    oldest member wins.
    """
    return min(
        rest,
        key=lambda each: (
            _shared_domains(each, chosen),
            role not in each.current_roles,
            each.joined_at,
            each.node_id,
        ),
    )


def worst_spread(chosen: Sequence[Candidate]) -> Candidate:
    """The candidate that shares zone, rack and host with the most others."""
    return max(chosen, key=lambda each: (_shared_domains(each, chosen), each.node_id))
