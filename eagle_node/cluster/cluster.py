"""The cluster as the rest of the program sees it: members, role holders, settings."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Set,
)
from contextlib import AsyncExitStack, suppress
from functools import lru_cache
from typing import Self

from msgspec import Struct

from eagle_node import __version__
from eagle_node.cluster.discovery import Discovery, MdnsIdentity, TargetStatus, own_addresses
from eagle_node.cluster.etcd import EtcdLeases
from eagle_node.cluster.lease_store import (
    VIP,
    Candidate,
    LeaseStatus,
    LeaseStore,
    RoleCounts,
    role_of,
    uptime,
)
from eagle_node.cluster.raft.messages import LeaseRecord
from eagle_node.cluster.raft.service import RaftLeases
from eagle_node.cluster.swim.members import Change, MemberJoined
from eagle_node.cluster.swim.messages import Member, NodeMetadata
from eagle_node.cluster.swim.service import JoinFailure, Membership, next_incarnation
from eagle_node.cluster.virtual_ip import VirtualIp, follow_lease
from eagle_node.common.errors import Finding, NoSpace, Unavailable, error, warning
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.tasks import TaskSet, background, monotonic
from eagle_node.common.values import NodeId, ranked
from eagle_node.config.config import Config
from eagle_node.config.values import ELECTABLE, DnsTarget, HostTarget, MdnsTarget, Role
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile

log = logging.getLogger(__name__)
FALLBACK_COUNTS: Mapping[Role, int] = {Role.TRACKER: 3, Role.SEEDER: 2}
"""The number of nodes that take a role while it has no holder."""


class RoleHolders(Struct, frozen=True, kw_only=True):
    """The holders of the elected roles."""

    holders: Mapping[Role, frozenset[NodeId]]
    addresses: Mapping[Role, frozenset[Address]]
    """The addresses of the holders. The holder of the virtual IP counts as one more tracker."""

    def roles_of(self, node_id: NodeId) -> frozenset[Role]:
        """Elected roles of a node."""
        return frozenset(role for role, nodes in self.holders.items() if node_id in nodes)


NO_HOLDERS = RoleHolders(
    holders=dict.fromkeys(ELECTABLE, frozenset()), addresses=dict.fromkeys(ELECTABLE, frozenset())
)


def role_holders(
    members: Mapping[NodeId, Member],
    leases: Iterable[LeaseRecord],
    *,
    cluster: str,
    claims: bool,
    own: NodeId,
) -> RoleHolders:
    """The members that hold a lease of a role, or have the role fixed by their flags.

    If there are none and ``claims`` is set, the members other than ``own`` that advertise the role
    count. Otherwise `fallback_holders` decides.
    """

    def able(nodes: Iterable[NodeId], role: Role) -> frozenset[NodeId]:
        return frozenset(node for node in nodes if can_have(members[node], role))

    held = [
        (role_of(lease.name), lease.holder)
        for lease in leases
        if lease.holder is not None and lease.holder in members
    ]
    holders: dict[Role, frozenset[NodeId]] = {}
    addresses: dict[Role, frozenset[Address]] = {}
    for role, maximum in FALLBACK_COUNTS.items():
        named = {node for name, node in held if name == role}
        named |= {node for node, each in members.items() if role in each.meta.fixed_roles}
        nodes = able(named, role)
        if claims and not nodes:
            nodes = able((n for n, e in members.items() if role in e.meta.roles), role) - {own}
        holders[role] = nodes or fallback_holders(cluster, able(members, role), maximum)
        asked = set(holders[role])
        if role is Role.TRACKER:
            asked |= able((node for name, node in held if name == VIP), role)
        addresses[role] = frozenset(_address(members[node], role) for node in asked)
    return RoleHolders(holders=holders, addresses=addresses)


def fallback_holders(cluster: str, able: Iterable[NodeId], maximum: int) -> frozenset[NodeId]:
    """Choose at most ``maximum`` nodes. All nodes with the same member list choose the same."""
    return frozenset(NodeId(node) for node in ranked(cluster, able)[:maximum])


def can_have(member: Member, role: Role) -> bool:
    """Whether a member has the role's service running."""
    return bool(_port(member, role)) and role not in member.meta.excluded_roles


def _address(member: Member, role: Role) -> Address:
    return Address(member.address.host, _port(member, role))


def _port(member: Member, role: Role) -> int:
    return member.meta.tracker_port if role is Role.TRACKER else member.meta.seeder_port


def node_metadata(
    config: Config,
    ports: Mapping[str, int],
    *,
    roles: Collection[Role],
    link_rate: int = 0,
) -> NodeMetadata:
    """The metadata of this node with ``roles``; raises `UsageError` if it is too large.

    ``link_rate``: measured bytes/s; 0: unknown.
    """
    runs = config.roles | config.elected
    excluded_roles = {*config.exclude_role, *(ELECTABLE - runs)}
    if config.vip is None:
        excluded_roles.add(VIP)
    rates = [rate for rate in (config.upload_limit, link_rate) if rate]
    return NodeMetadata(
        roles=tuple(sorted(config.roles | frozenset(roles))),
        excluded_roles=tuple(sorted(excluded_roles)),
        fixed_roles=tuple(sorted(config.roles & ELECTABLE)),
        seeder_port=ports.get("seeder", 0),
        tracker_port=ports.get("tracker", 0),
        raft_port=ports.get("raft", 0),
        zone=config.zone,
        rack=config.rack,
        name=config.name,
        version=__version__,
        upload_rate=min(rates, default=0),
        vip="" if config.vip is None else str(config.vip.ip),
    )


def candidate_of(member: Member, *, joined_at: float, in_raft: bool = True) -> Candidate | None:
    """A member as a candidate for leases; None if it uses another lease store."""
    meta = member.meta
    if bool(meta.raft_port) != in_raft:
        return None
    return Candidate(
        node_id=member.node_id,
        address=Address(member.address.host, meta.raft_port),
        zone=meta.zone,
        rack=meta.rack,
        host=member.address.host,
        able_roles=_set(*[role for role in ELECTABLE if can_have(member, role)], VIP),
        excluded_roles=_set(*meta.excluded_roles),
        fixed_roles=_set(*meta.fixed_roles),
        current_roles=_set(*meta.roles),
        joined_at=joined_at,
        upload_rate=meta.upload_rate,
    )


@lru_cache(256)
def _set(*names: str) -> frozenset[str]:
    """One set for each combination of roles: thousands of members share a few."""
    return frozenset(map(str, names))


def seen_vips(members: Mapping[NodeId, Member]) -> dict[str, list[NodeId]]:
    """The members by the virtual IP that they are configured with."""
    found: dict[str, list[NodeId]] = {}
    for node_id, member in members.items():
        if ip := member.meta.vip:
            found.setdefault(ip, []).append(node_id)
    return found


_MAX_LISTED = 3
"""A finding lists this many addresses and counts the rest."""
_MAX_FINDINGS = 8
"""A DNS name may have many addresses, each with its own error."""


def why_alone(
    statuses: Iterable[TargetStatus], join_failures: Mapping[Address, JoinFailure], *, vip: str = ""
) -> list[Finding]:
    """Why this node cannot join its cluster; empty if it may be the first node.

    It is normal that no node answers by multicast DNS or at ``vip``. A node does not dial its own
    address in ``--join``.
    """
    found = list(_unusable(statuses := list(statuses)))
    silent: defaultdict[JoinFailure, set[Address]] = defaultdict(set)
    for status in statuses:
        for address in status.addresses:
            why = join_failures.get(address)
            may_be_stale = isinstance(status.target, MdnsTarget) and not (why and why.is_foreign)
            if why is not None and address.host != vip and not may_be_stale:
                silent[why].add(address)
    for why, addresses in silent.items():
        text = (
            f"this node is alone: no other answers at {_list_addresses(addresses)} ({why.reason})"
        )
        found.append(warning("cluster", text, why.remedy))
    return found[:_MAX_FINDINGS]


def _unusable(statuses: Iterable[TargetStatus]) -> Iterator[Finding]:
    """Findings for the join targets that cannot be resolved."""
    for status in statuses:
        if not status.last_error:
            continue
        match status.target:
            case MdnsTarget():
                remedy = "name a node with --join HOST, or give --advertise an address of the LAN"
            case HostTarget(address=Address(host=name)) | DnsTarget(name=name):
                remedy = f"correct --join, or the records of {name} in DNS"
        text = f"this node is alone: --join {status.target}: {status.last_error}"
        yield warning("cluster", text, remedy)


def _list_addresses(addresses: Iterable[Address]) -> str:
    named = sorted(map(str, addresses))
    more = len(named) - _MAX_LISTED
    return ", ".join(named[:_MAX_LISTED]) + (f" and {more} more" if more > 0 else "")


_DISCOVERY_TIMEOUT_S = 3.0
"""Timeout of the first discovery. After it this node counts as alone."""
_JOIN_TIMEOUT_S = 2.0
"""Timeout for the first reply of a discovered node."""
_LEADER_TIMEOUT_S = 8.0
"""After this time a node is ready even without a leader, because it can serve pulls."""
_BATCH_S = 0.02
"""Member changes within this time are handled as one batch."""
_BATCH_PER_MEMBER_S = 100e-6
"""Added to that time for each member, because each batch iterates over all members."""
_GRANTS_S = 0.5
"""Time for a new leader to grant the roles, before fallback holders advertise them."""
_RETRY_S = 2.0
"""Delay before a node tries again to open its raft log."""
_MIN_RATE_CHANGE = 0.25
"""The link rate is gossiped again when it changes by more than this fraction."""
_WANTED = RoleCounts(counts={"tracker": 3, "seeder": 2, VIP: 1})


class Cluster:
    """This node's membership and leases, as an async context manager.

    ``ports`` are this node's listeners by name. Entering binds the ports and checks the privileges
    (`StartError`); it does not wait for other nodes. Callbacks run in the event loop: ``on_change``
    for role holders, ``on_member`` for members, ``on_state`` for leases.
    """

    def __init__(
        self,
        config: Config,
        *,
        node_id: NodeId,
        host: str,
        trust: NodeIdentity | None,
        keys: ClusterKeyFile | None,
        metrics: Metrics,
        ports: Mapping[str, int],
    ) -> None:
        self._config = config
        self._node_id = node_id
        self._host = host
        self._trust = trust
        self._keys = keys
        self._metrics = metrics
        self._ports = dict(ports)
        self._seen: dict[NodeId, tuple[Member, Candidate | None]] = {}
        self._candidates: tuple[Candidate, ...] = ()
        self._holders = NO_HOLDERS
        self._leases: LeaseStore | None = None
        self._vip: VirtualIp | None = None
        self._last_error = ""
        """Why this node takes no part in elections."""
        self._ready = asyncio.Event()
        """Set when the leases are known, or when the wait for a leader has timed out."""
        self._batch_timer: asyncio.TimerHandle | None = None
        self._roles_update: asyncio.Handle | None = None
        self._logged_roles: frozenset[Role] = frozenset()
        self._link_rate = 0
        self._vips: Set[str] = frozenset()
        self._moved = asyncio.Event()
        self._is_moving = False
        """Whether this node is joining again at a new address. Its member list is incomplete
        then."""
        self._tasks = TaskSet()
        self._stack = AsyncExitStack()
        self.on_change: list[Callable[[RoleHolders], None]] = []
        self.on_member: list[Callable[[Change], None]] = []
        self.on_state: list[Callable[[LeaseStatus], None]] = []

    async def __aenter__(self) -> Self:
        await self._open()
        if self._keys is not None:
            self._keys.on_change.append(lambda keys: self._membership.use_keys(keys))
        return self

    async def _open(self) -> None:
        config = self._config
        async with AsyncExitStack() as stack:
            if config.vip is not None:
                self._vip = await stack.enter_async_context(VirtualIp(config.vip, clock=uptime))
            if config.lease_store is None:
                self._raft = listen_tcp(self._listen("raft"), flag="--raft-port")
                stack.callback(self._raft.close)
                self._ports["raft"] = bound_address(self._raft).port
            self._membership = await stack.enter_async_context(self._build_membership())
            stack.push_async_callback(self._membership.leave)
            self._membership.on_change.append(self._member_changed)
            self._ports["gossip"] = self._membership.address.port
            self._discovery = await stack.enter_async_context(self._build_discovery())
            await stack.enter_async_context(self._tasks)
            self._tasks.spawn(self._join(), name="cluster join", essential=True)
            if self._keys is not None:
                self._tasks.spawn(self._keys.watch(), name="cluster key file", essential=True)
            self._update_candidates()
            self._update_roles()
            self._stack = stack.pop_all()

    async def __aexit__(self, *_: object) -> None:
        """Release the virtual IP and the leases, leave the cluster, and close the ports."""
        await self._stack.aclose()
        for due in (self._batch_timer, self._roles_update):
            if due is not None:
                due.cancel()

    # Queries and commands

    @property
    def ports(self) -> Mapping[str, int]:
        """The ports of the listeners ``gossip`` and ``raft``."""
        return {name: self._ports.get(name, 0) for name in ("gossip", "raft")}

    @property
    def holders(self) -> RoleHolders:
        """The current holders of the elected roles."""
        return self._holders

    @property
    def roles(self) -> frozenset[Role]:
        """Elected roles of this node."""
        return self._holders.roles_of(self._node_id)

    def members(self) -> Mapping[NodeId, Member]:
        """Live nodes, this one among them."""
        return self._membership.members()

    def member(self, node_id: NodeId) -> Member | None:
        """A node that is alive, or was within the last day."""
        return self._membership.member(node_id)

    def departed(self) -> Mapping[NodeId, Member]:
        """Nodes that died or left within the last day."""
        return self._membership.departed()

    def known_hosts(self) -> Set[str]:
        """The IP addresses of the live members and of the join targets."""
        found = {each.address.host for each in self.members().values()}
        return found | {each.host for each in self._discovery.addresses()}

    def other_hosts(self) -> Set[str]:
        """The IP addresses of the other live members or, if there are none, of the join targets."""
        members = self.members().items()
        found = {each.address.host for node, each in members if node != self._node_id}
        return found or {each.host for each in self._discovery.addresses()}

    @property
    def is_unreachable(self) -> bool:
        """Whether other members get no reply at this node's advertised address."""
        return self._membership.is_unreachable

    @property
    def state(self) -> LeaseStatus | None:
        """Leader, voters, leases and settings as known here; None before this node takes part."""
        return self._leases.state if self._leases is not None else None

    def lease_expires_in_s(self, lease: str) -> float:
        """Seconds until this node's lease expires; 0 if it does not hold the lease."""
        return self._leases.lease_expires_in_s(lease) if self._leases is not None else 0.0

    def problems(self) -> Sequence[Finding]:
        """Problems between this node and the cluster. The unfinished join counts as an error."""
        port = self._config.listen_address(self._config.gossip_port).port
        if not self._ready.is_set():
            remedy = (
                "wait some seconds; if it stays so, correct --join, or let the gossip port "
                f"({port}, UDP and TCP) through between the nodes"
            )
            return [error("cluster", "looking for the cluster", remedy)]
        found: list[Finding] = []
        last_error = self._last_error or (self._leases.last_error if self._leases else "")
        if last_error:
            text = f"cannot vote or hold roles: {last_error}"
            remedy = f"make room on the disk of {self._config.data_dir}, or restart the node"
            found.append(warning("cluster", text, remedy))
        elif self._leases is not None and not self._leases.state.is_available:
            found.append(self._leases.why_unavailable())
        if self._membership.is_alone:
            vip = self._config.vip
            found += why_alone(
                self._discovery.statuses(),
                self._membership.join_failures,
                vip=str(vip.ip) if vip is not None else "",
            )
        return found

    async def set_setting(self, key: str, value: str) -> None:
        """Set a setting of the whole cluster, such as ``seeders``; `Unavailable` without leader."""
        if self._leases is None:
            raise Unavailable("this node is still looking for its cluster; ask again")
        await self._leases.set_setting(key, value)

    def note_link_rate(self, rate: int) -> None:
        """Gossip this node's link rate in bytes/s. Slow nodes get no roles."""
        if abs(rate - self._link_rate) > _MIN_RATE_CHANGE * self._link_rate:
            self._link_rate = rate
            self._update_roles()

    def move(self, host: str) -> None:
        """Advertise ``host`` as this node's address.

        The node leaves and joins again. Members reject a new address of a live node, because its
        data directory may have been copied. The role holders do not change meanwhile.
        """
        self._host = host
        self._moved.set()

    # Start

    def _listen(self, name: str) -> Address:
        """The address to listen on. A port that the kernel chose is kept after `move`."""
        config = self._config
        port = config.raft_port if name == "raft" else config.gossip_port
        return config.listen_address(self._ports.get(name) or port)

    def _build_membership(self) -> Membership:
        config = self._config
        return Membership(
            node_id=self._node_id,
            host=self._host,
            listen=self._listen("gossip"),
            meta=node_metadata(config, self._ports, roles=()),
            cluster=config.cluster,
            keys=self._keys.keys if self._keys is not None else None,
            metrics=self._metrics,
            incarnation=next_incarnation(config.data_dir / "lives"),
        )

    def _build_discovery(self) -> Discovery:
        config, address = self._config, self._membership.address
        return Discovery(
            config.join,
            is_own=own_addresses(config.listen_address(config.gossip_port).host, address.port),
            identity=MdnsIdentity(
                node_id=self._node_id,
                cluster=config.cluster,
                address=address,
                version=__version__,
            ),
            resolver=config.dns_server,
        )

    def _build_lease_store(self) -> LeaseStore:
        config = self._config
        if config.lease_store is not None:
            return EtcdLeases(
                config.lease_store,
                node_id=self._node_id,
                cluster=config.cluster,
                members=lambda: self._candidates,
                wanted=_WANTED,
            )
        return RaftLeases(
            node_id=self._node_id,
            cluster=config.cluster,
            listener=self._raft,
            address=Address(self._host, self._ports["raft"]),
            path=config.data_dir / "raft.sqlite",
            members=lambda: self._candidates,
            trust=self._trust,
            wanted=_WANTED,
        )

    async def _join(self) -> None:
        """Dial every address that discovery finds."""
        async for addresses in self._discovery.changes():
            self._membership.join(addresses)

    async def run(self) -> None:
        """Run the lease store until cancelled, then release the leases and the virtual IP.

        Raises `StartError` if the raft log is from a newer version.
        """
        while True:
            async with (
                background(self._run_leases(), name="leases") as leases,
                background(self._moved.wait(), name="another address") as moved,
            ):
                await asyncio.wait([leases, moved], return_when=asyncio.FIRST_COMPLETED)
                if leases.done():
                    return await leases
                self._moved.clear()
                self._is_moving = True
            await self._stack.aclose()
            await self._open()

    async def _run_leases(self) -> None:
        """Look for other nodes first. Otherwise this node creates a cluster that must be merged."""
        await _wait_up_to(_DISCOVERY_TIMEOUT_S, self._discovery.wait_first_lookup())
        if self._discovery.addresses():
            await _wait_up_to(_JOIN_TIMEOUT_S, self._wait_for_member())
        while True:
            try:
                await self._follow_leases()
            except (NoSpace, Unavailable) as failure:
                if not self._last_error:
                    log.error("cannot vote or hold roles: %s; trying again", failure)
                self._last_error = str(failure)
                self._set_ready()
            await asyncio.sleep(_RETRY_S)

    async def _follow_leases(self) -> None:
        async with AsyncExitStack() as stack:
            leases = await stack.enter_async_context(self._build_lease_store())
            self._leases, self._last_error = leases, ""
            stack.callback(leases.subscribe(self._state_changed))
            self._state_changed(leases.state)
            if self._vip is not None:
                stack.push_async_callback(self._vip.release)
                tasks = await stack.enter_async_context(TaskSet())
                tasks.spawn(follow_lease(self._vip, leases), name="virtual IP", essential=True)
            await _wait_up_to(_LEADER_TIMEOUT_S, leases.wait_for(_is_available))
            await _wait_up_to(_GRANTS_S, leases.wait_for(_has_all_roles))
            self._set_ready()
            self._update_roles()
            await asyncio.Event().wait()

    def _set_ready(self) -> None:
        """End the wait for the leases."""
        self._is_moving = False
        self._ready.set()

    async def _wait_for_member(self) -> None:
        """Wait until another member is known."""
        known = asyncio.Event()

        def member_changed(_: Change) -> None:
            if not self._membership.is_alone:
                known.set()

        self._membership.on_change.append(member_changed)
        try:
            if self._membership.is_alone:
                await known.wait()
        finally:
            self._membership.on_change.remove(member_changed)

    # Changes

    def _state_changed(self, state: LeaseStatus) -> None:
        for callback in tuple(self.on_state):
            callback(state)
        self._update_roles()

    def _member_changed(self, change: Change) -> None:
        for callback in tuple(self.on_member):
            callback(change)
        if isinstance(change, MemberJoined):
            self._remember(change.member)  # now, so that thousands of joins are not one long step
        if self._batch_timer is None:
            loop = asyncio.get_running_loop()
            pause_s = _BATCH_S + _BATCH_PER_MEMBER_S * len(self._candidates)
            self._batch_timer = loop.call_later(pause_s, self._members_changed)

    def _members_changed(self) -> None:
        self._batch_timer = None
        self._update_candidates()
        # This is a separate callback because both steps iterate over all members.
        self._roles_update = asyncio.get_running_loop().call_soon(self._update_roles)

    def _update_roles(self) -> None:
        """Compute the role holders from the members and the leases."""
        if self._is_moving:
            return
        members, state = self._membership.members(), self.state
        before, self._holders = (
            self._holders,
            role_holders(
                members,
                state.leases if state is not None else (),
                cluster=self._config.cluster,
                claims=not self._ready.is_set(),
                own=self._node_id,
            ),
        )
        self._gossip_metadata()
        if self._holders == before:
            return
        for callback in tuple(self.on_change):
            callback(self._holders)

    def _gossip_metadata(self) -> None:
        """Gossip this node's metadata. It has no elected roles until the leases are known."""
        roles = self.roles if self._ready.is_set() else frozenset()
        for role in sorted(roles - self._logged_roles):
            log.info("this node is now a %s", role)
        for role in sorted(self._logged_roles - roles):
            log.info("this node is no longer a %s", role)
        self._logged_roles = roles
        meta = node_metadata(self._config, self._ports, roles=roles, link_rate=self._link_rate)
        if meta != self._membership.own.meta:
            self._membership.update(meta)
            self._update_candidates()  # membership reports the changes of others only

    def _remember(self, member: Member) -> None:
        _, before = self._seen.get(member.node_id, (None, None))
        joined_at = before.joined_at if before is not None else monotonic()
        in_raft = self._config.lease_store is None
        candidate = candidate_of(member, joined_at=joined_at, in_raft=in_raft)
        self._seen[member.node_id] = member, candidate

    def _update_candidates(self) -> None:
        members = self._membership.members()
        for node in self._seen.keys() - members.keys():
            del self._seen[node]
        for node, member in members.items():
            if node not in self._seen or self._seen[node][0] is not member:
                self._remember(member)
        self._candidates = tuple(each for _, each in self._seen.values() if each is not None)
        self._check_vips(members)

    def _check_vips(self, members: Mapping[NodeId, Member]) -> None:
        """Log once that nodes are configured with different virtual IPs."""
        found = seen_vips(members)
        if len(found) > 1 and found.keys() != self._vips:
            carried = "; ".join(
                f"{ip} on {', '.join(sorted(nodes))}" for ip, nodes in found.items()
            )
            log.error("nodes have different --vip: %s; only one of them is used", carried)
        self._vips = found.keys()


def _is_available(state: LeaseStatus) -> bool:
    return state.is_available


def _has_all_roles(state: LeaseStatus) -> bool:
    held = {role_of(lease.name) for lease in state.leases if lease.holder is not None}
    return held >= ELECTABLE


async def _wait_up_to(seconds: float, awaited: Awaitable[object]) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await awaited
