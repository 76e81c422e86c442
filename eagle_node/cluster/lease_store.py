"""The interface of a lease store, and the plan that assigns leases to members.

The stores are the built-in raft (`raft.service.RaftLeases`) and etcd (`etcd.EtcdLeases`).
"""

from __future__ import annotations

import asyncio
import enum
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from typing import Self

from msgspec import Struct

from eagle_node.cluster.fitness import Impairment
from eagle_node.cluster.raft.messages import MAX_TEXT, ClusterState, LeaseRecord
from eagle_node.common import ticks
from eagle_node.common.errors import Finding, UsageError
from eagle_node.common.net import Address
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import NodeId
from eagle_node.config.values import Role

log = logging.getLogger(__name__)
ROLE_COUNTS: Mapping[Role, int] = {Role.SEEDER: 2, Role.TRACKER: 3}
"""How many nodes hold each role, unless the settings ``trackers`` and ``seeders`` say otherwise.
Leases are planned in this order."""
MAX_LEASES_PER_ROLE = 32
LARGE_CLUSTER = 100
"""With so many members, no seeder is a tracker: a wave keeps a core busy for each role.
In a smaller cluster, a node with both saves each host a connection."""
VIP = "vip"
VOTER = "voter"
_PHASE_S = ticks.phase_of(time.clock_gettime(time.CLOCK_BOOTTIME))
_SLOW = 1 / 3
"""A link below this fraction of the median rate is slow. Measured rates vary by half."""
_FAST = 12_500_000
"""Upper bound of that median in bytes/s. Busy hosts measure less than their fast links carry."""


class _Handicap(enum.IntEnum):
    NONE = 0
    SLOW = 1
    """It holds a lease only if there are not enough better nodes."""
    UNABLE = 2
    """It holds a lease only if there is no better node at all."""


_HANDICAPS: Mapping[tuple[str, str], _Handicap] = {
    (Role.SEEDER, Impairment.CPU): _Handicap.SLOW,
    (Role.SEEDER, Impairment.DISK): _Handicap.UNABLE,
    (Role.SEEDER, Impairment.NETWORK): _Handicap.UNABLE,
    (Role.SEEDER, Impairment.REGISTRY): _Handicap.UNABLE,
    (Role.TRACKER, Impairment.CPU): _Handicap.SLOW,
    (Role.TRACKER, Impairment.DISK): _Handicap.SLOW,
    (Role.TRACKER, Impairment.NETWORK): _Handicap.UNABLE,
    (VIP, Impairment.VIP): _Handicap.UNABLE,
}


def uptime() -> float:
    """A monotonic clock that also runs during suspend, so that leases expire then."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) + _PHASE_S


class Candidate(Struct, frozen=True):
    """A live member that may get leases, as gossip reports it."""

    node_id: NodeId
    address: Address
    """Of its peer port. Several nodes may share a host."""
    zone: str = ""
    rack: str = ""
    able_roles: frozenset[str] = frozenset({*ROLE_COUNTS, VIP, VOTER})
    fixed_roles: frozenset[str] = frozenset()
    """Roles that its flags demand."""
    current_roles: frozenset[str] = frozenset()
    """Roles that it advertises, perhaps as a fallback holder."""
    joined_at: float = 0.0
    """When this node first saw it."""
    upload_rate: int = 0
    """Bytes/s that it can or may send; 0: unknown."""
    impairments: frozenset[str] = frozenset()
    """`Fitness.recent`."""
    lasting_impairments: frozenset[str] = frozenset()
    """`Fitness.lasting`."""


class HeldLease(Struct, frozen=True):
    """A lease that this node was granted, and may act on until it expires."""

    epoch: int
    """The fencing token. A higher epoch of the same lease invalidates this holder."""
    until: float
    """End of validity, by this node's `uptime`."""


class LeaseStatus(Struct, frozen=True, kw_only=True):
    """A snapshot of the leases and settings that this node knows."""

    is_available: bool = False
    """Whether raft's leader or etcd answers, and has sent the leases and settings."""
    leases: tuple[LeaseRecord, ...] = ()
    settings: dict[str, str] = {}
    held: dict[str, int] = {}
    """The epochs of this node's leases. One may have just expired; `LeaseStore.held` is exact."""
    leader: NodeId | None = None
    term: int = 0
    voters: tuple[NodeId, ...] = ()
    last_error: str = ""
    """Why this node cannot vote or hold leases; empty if it can."""


class LeaseStore(ABC):
    """Leases and settings of the cluster, as an async context manager. Exiting releases the leases.

    A lease never has two holders. A holder that cannot renew it releases it before it expires.

    ``members`` includes this node. It is called often, and must return the same object until the
    members change. Callbacks in ``on_change`` run in the event loop.
    """

    def __init__(self, node_id: NodeId, members: Callable[[], tuple[Candidate, ...]]) -> None:
        self.state = LeaseStatus()
        self.on_change: list[Callable[[LeaseStatus], None]] = []
        self._node_id = node_id
        self._members = members
        self._held: dict[str, HeldLease] = {}
        self._changed = asyncio.Event()
        self._tasks = TaskSet()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await self._start(stack)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.on_change.clear()
        await self._stack.aclose()

    def held(self) -> dict[str, HeldLease]:
        """The leases that this node holds now."""
        now = uptime()
        return {name: each for name, each in self._held.items() if now < each.until}

    async def wait_for(
        self, predicate: Callable[[LeaseStatus], object], timeout_s: float | None = None
    ) -> None:
        """Return when the state satisfies ``predicate``, or after the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not predicate(self.state):
                    await self._changed.wait()

    async def set_setting(
        self, key: str, value: str, *, expected: Mapping[str, str] | None = None
    ) -> bool:
        """Set a cluster setting; an empty value removes it.

        With ``expected`` this is a compare-and-swap: it returns False unless the store has exactly
        these settings. A raft leader of release 0.3.0 does not compare.

        The text of `Unavailable` says whether the write may have succeeded. It is not retried.
        Raises `UsageError` for an empty key, or for text that is too long or not printable.
        """
        if not key or max(len(key.encode()), len(value.encode())) > MAX_TEXT:
            raise UsageError(f"a setting's name and value have at most {MAX_TEXT} bytes each")
        if not (key + value).isprintable():
            raise UsageError(f"the setting {key!r} must be printable text")
        return await self._set(key, value, expected)

    @abstractmethod
    def why_unavailable(self) -> Finding:
        """The finding to show while `LeaseStatus.is_available` is false."""

    @abstractmethod
    async def _start(self, stack: AsyncExitStack) -> None:
        """Start the store. ``stack`` is closed on exit."""

    @abstractmethod
    async def _set(self, key: str, value: str, expected: Mapping[str, str] | None) -> bool:
        """`set_setting` for a validated setting."""

    def _held_epochs(self) -> dict[str, int]:
        return {name: each.epoch for name, each in self.held().items()}

    def _publish(self, state: LeaseStatus) -> None:
        if state == self.state:
            return
        self.state = state
        self._changed.set()
        self._changed.clear()
        for callback in self.on_change:
            try:
                callback(state)
            except Exception:
                log.exception("a watcher of the cluster state failed")


def role_of(lease: str) -> str:
    """The role of a lease: ``tracker`` for ``tracker-2``."""
    return lease.partition("-")[0]


def plan_leases(
    state: ClusterState,
    members: Collection[Candidate],
    *,
    cluster_size: int = 0,
    others: Collection[Candidate] = (),
) -> dict[str, NodeId | None]:
    """The new holder of each lease that has to change.

    A holder that is not among ``members`` loses its lease. No node has two leases of one role.
    Nodes with a fixed role come first, and each gets a lease. ``cluster_size`` also counts the
    members that cannot get a lease now, such as those that a new leader has not heard yet.
    ``others`` take free leases by themselves, so a `LARGE_CLUSTER` may leave some to them.
    """
    held = {record.name: record.holder for record in state.leases}
    planned: dict[str, NodeId | None] = dict.fromkeys(held)
    for role, count in [*ROLE_COUNTS.items(), (VIP, 1)]:
        able = {each.node_id: each for each in members if role in each.able_roles}
        fixed = {node for node, each in able.items() if role in each.fixed_roles}
        if role == VIP:
            holders = {VIP: held.get(VIP)}
        else:
            setting = state.settings.get(f"{role}s", "")
            is_valid = setting.isascii() and setting.isdigit() and len(setting) < 4
            wanted = min(max(int(setting) if is_valid else count, len(fixed)), MAX_LEASES_PER_ROLE)
            holders = {f"{role}-{n}": held.get(f"{role}-{n}") for n in range(wanted)}
        _remove_unfit(role, able, holders.values(), fixed)
        if max(cluster_size, len(members)) >= LARGE_CLUSTER:
            busy = _busy_with_other_role(role, held, planned) - fixed
            free = {node: each for node, each in able.items() if node not in busy}
            spare = sum(role in each.able_roles for each in others)
            able = free if len(free) + spare >= len(holders) else able
        planned |= _assign(role, holders, able, fixed)
    return {name: node for name, node in sorted(planned.items()) if node != held.get(name)}


def _busy_with_other_role(
    role: str, held: Mapping[str, NodeId | None], planned: Mapping[str, NodeId | None]
) -> set[NodeId | None]:
    """Who should not have ``role`` in a `LARGE_CLUSTER`. A node that has both stays a seeder."""

    def holders(wanted: Role, leases: Mapping[str, NodeId | None]) -> set[NodeId | None]:
        return {node for name, node in leases.items() if role_of(name) == wanted}

    if role == Role.SEEDER:
        return holders(Role.TRACKER, held) - holders(Role.SEEDER, held)
    if role == Role.TRACKER:
        return holders(Role.SEEDER, planned)
    return set()


def _remove_unfit(
    role: str, able: dict[NodeId, Candidate], holders: Collection[NodeId | None], fixed: set[NodeId]
) -> None:
    """Remove the nodes with a `_Handicap` as far as better ones remain, ``holders`` last.

    A holder is judged by its lasting impairments, any other node by its recent ones. So no role
    moves when all nodes get the same impairment at about the same time.
    """
    rates = sorted(each.upload_rate for each in able.values() if each.upload_rate)
    min_rate = _SLOW * min(_FAST, rates[len(rates) // 2]) if rates and role != VIP else 0

    def handicap(each: Candidate, *, is_holder: bool) -> _Handicap:
        link = _Handicap.SLOW if 0 < each.upload_rate < min_rate else _Handicap.NONE
        names = each.lasting_impairments if is_holder else each.impairments
        return max([link, *(_HANDICAPS.get((role, name), _Handicap.NONE) for name in names)])

    can_any_work = any(handicap(each, is_holder=False) < _Handicap.UNABLE for each in able.values())
    found = {node: handicap(each, is_holder=node in holders) for node, each in able.items()}
    unfit = [node for node in found if found[node] and node not in fixed]
    for node in sorted(unfit, key=lambda node: (-found[node], node in holders, node)):
        if len(able) > len(holders) or (can_any_work and found[node] is _Handicap.UNABLE):
            del able[node]


def _assign(
    role: str, holders: dict[str, NodeId | None], able: dict[NodeId, Candidate], fixed: set[NodeId]
) -> dict[str, NodeId]:
    """A holder for as many of a role's leases as possible. Current ``holders`` stay if they can."""
    assigned: dict[str, NodeId] = {}
    for name, node in sorted(holders.items()):
        if node in able and node not in assigned.values():
            assigned[name] = node
    waiting = sorted(fixed.difference(assigned.values()))
    movable = [name for name, node in assigned.items() if node not in fixed]
    for name in movable[: max(0, len(waiting) + len(assigned) - len(holders))]:
        del assigned[name]
    for name in [name for name in holders if name not in assigned]:
        taken = set(assigned.values())
        if waiting:
            assigned[name] = waiting.pop(0)
        elif rest := [each for node, each in able.items() if node not in taken]:
            assigned[name] = best_spread(rest, [able[node] for node in taken], role)
    return assigned


def best_spread(rest: Iterable[Candidate], chosen: Collection[Candidate], role: str) -> NodeId:
    """The candidate that shares zone, rack and host with the fewest of ``chosen``.

    On a tie, a node that already has ``role`` wins, so that its work is not repeated. Then the
    oldest member wins.
    """

    def rank(each: Candidate) -> tuple[tuple[int, ...], bool, float, NodeId]:
        is_new = role not in each.current_roles
        return shared_domains(each, chosen), is_new, each.joined_at, each.node_id

    return min(rest, key=rank).node_id


def shared_domains(each: Candidate, others: Collection[Candidate]) -> tuple[int, int, int]:
    """How many of ``others`` share its zone, its rack, its host."""
    racks = [other.rack for other in others if other.zone == each.zone]
    hosts = [other.address.host for other in others]
    return len(racks), racks.count(each.rack), hosts.count(each.address.host)
