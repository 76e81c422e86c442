"""The cluster as the rest of the program sees it: members, role holders, settings."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import AsyncExitStack
from typing import Self

from msgspec.structs import replace

from eagle_node.cluster.discovery import Discovery, LocalNode
from eagle_node.cluster.etcd import EtcdLeases
from eagle_node.cluster.fitness import Fitness, Impairment
from eagle_node.cluster.lease_store import (
    VIP,
    Candidate,
    LeaseStatus,
    LeaseStore,
    role_of,
    uptime,
)
from eagle_node.cluster.raft.service import RaftLeases
from eagle_node.cluster.roles import RoleHolders, candidate_of, node_metadata, role_holders
from eagle_node.cluster.saved_members import REJOIN_OR_REMOVE, SavedMembers
from eagle_node.cluster.swim.members import Change, MemberJoined
from eagle_node.cluster.swim.messages import Member, MemberState
from eagle_node.cluster.swim.service import JoinFailure, Membership, next_incarnation
from eagle_node.cluster.virtual_ip import VirtualIp
from eagle_node.common.errors import Finding, StartError, Unavailable, error, warning
from eagle_node.common.listener import PeerListener
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, interface_addresses
from eagle_node.common.tasks import TaskSet, background, monotonic, wait_for_event
from eagle_node.common.text import format_names
from eagle_node.common.values import NodeId
from eagle_node.config.config import Config
from eagle_node.config.values import ELECTABLE, DnsTarget, JoinTarget, MdnsTarget, Role
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile
from eagle_node.security.trust import Trust

log = logging.getLogger(__name__)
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
_MIN_RATE_CHANGE = 0.25
"""The link rate is gossiped again when it changes by more than this fraction."""
_MAX_FINDINGS = 8
"""A DNS name may have many addresses, each with its own error."""
_LEAST_FIT = Fitness(frozenset(Impairment), frozenset(Impairment))


def why_alone(
    found: Mapping[JoinTarget, Iterable[Address]],
    errors: Mapping[JoinTarget, str],
    join_failures: Mapping[Address, JoinFailure],
    vip: str = "",
) -> list[Finding]:
    """Why this node cannot join its cluster; empty if it may be the first node.

    ``found`` and ``errors`` are the results of discovery. It is normal that no node answers by
    multicast DNS or at ``vip``.
    """
    findings = []
    silent: defaultdict[JoinFailure, set[str]] = defaultdict(set)
    for target, addresses in found.items():
        match target:
            case MdnsTarget():
                remedy = "name a node with --join HOST, or give --advertise an address of the LAN"
            case Address(host=name) | DnsTarget(name=name):
                remedy = f"correct --join, or the records of {name} in DNS"
        if errors.get(target):
            text = f"this node is alone: --join {target}: {errors[target]}"
            findings.append(warning("cluster", text, remedy))
        for address in addresses:
            why = join_failures.get(address)
            may_be_stale = isinstance(target, MdnsTarget) and not (why and why.is_foreign)
            if why and address.host != vip and not may_be_stale:
                silent[why].add(str(address))
    for why, names in silent.items():
        listed = format_names(sorted(names))
        text = f"this node is alone: no other answers at {listed} ({why.reason})"
        findings.append(warning("cluster", text, why.remedy))
    return findings[:_MAX_FINDINGS]


class Cluster:
    """This node's membership and leases, as an async context manager.

    Gossip and raft use ``listener``, which the caller serves. Entering checks the privileges
    (`StartError`); it does not wait for other nodes. Callbacks run in the event loop: ``on_change``
    for role holders, ``on_member`` for members, ``on_state`` for leases.
    """

    def __init__(
        self,
        config: Config,
        *,
        node_id: NodeId,
        host: str,
        identity: NodeIdentity | None,
        keys: ClusterKeyFile | None,
        metrics: Metrics,
        listener: PeerListener,
    ) -> None:
        self.holders = role_holders({}, (), config.cluster)
        self.addresses: Set[Address] = frozenset()
        """Those of the live members. It is replaced, never changed."""
        self.on_change: list[Callable[[RoleHolders], None]] = []
        self.on_member: list[Callable[[Change], None]] = []
        self.on_state: list[Callable[[LeaseStatus], None]] = []
        self.on_duplicate: list[Callable[[], None]] = []
        """Called when `duplicates` has grown."""
        self._config = config
        self._node_id = node_id
        self._host = host
        self._identity = identity
        self._trust = Trust.of(has_key=identity is not None, uses_gossip=True)
        self._keys = keys
        self._metrics = metrics
        self._listener = listener
        self._saved = SavedMembers(config.data_dir / "members.json", config.join)
        self._incarnation_file = config.data_dir / "incarnation"
        self._removed: Set[str] = frozenset()
        self._seen: dict[NodeId, tuple[Member, Candidate | None]] = {}
        self._candidates: tuple[Candidate, ...] = ()
        self._leases: LeaseStore | None = None
        self._vip: VirtualIp | None = None
        self._is_ready = False
        """Whether the leases are known, or the wait for a leader has timed out."""
        self._batch_timer: asyncio.TimerHandle | None = None
        self._roles_update: asyncio.Handle | None = None
        self._logged_roles: frozenset[Role] = frozenset()
        self._link_rate = 0
        self._fitness = Fitness()
        self._moved = asyncio.Event()
        self._is_moving = False
        """Whether this node is joining again at a new address, with an incomplete member list."""

    async def __aenter__(self) -> Self:
        node_metadata(self._config, ELECTABLE, fitness=_LEAST_FIT)  # it must fit later, too
        async with AsyncExitStack() as stack:
            if self._config.vip is not None:  # its checks are for a start, and not for a move
                vip = VirtualIp(self._config.vip, on_change=self._update_join_addresses)
                self._vip = await stack.enter_async_context(vip)
            await self._open(next_incarnation(self._incarnation_file))
            stack.push_async_callback(self._close)
            self._resources = stack.pop_all()
        if self._keys is not None:
            self._keys.on_change.append(lambda keys: self._membership.use_keys(keys))
        return self

    async def _open(self, incarnation: int) -> None:
        config = self._config
        self._has_member = asyncio.Event()
        if self._trust.knows_callers:
            await self._saved.load(self._host)
        async with AsyncExitStack() as stack:
            membership = Membership(
                node_id=self._node_id,
                host=self._host,
                listener=self._listener,
                meta=node_metadata(config),
                cluster=config.cluster,
                keys=self._keys.keys if self._keys is not None else None,
                metrics=self._metrics,
                incarnation=incarnation,
            )
            membership.on_duplicate = self.on_duplicate
            self._membership = membership
            await stack.enter_async_context(membership)
            stack.push_async_callback(membership.leave)
            membership.on_change.append(self._member_changed)
            listen_host = config.listen_address(0).host
            own = LocalNode(self._node_id, config.cluster, membership.address, listen_host)
            self._discovery = Discovery(config.join, own, config.dns_server)
            await stack.enter_async_context(self._discovery)
            tasks = await stack.enter_async_context(TaskSet())
            tasks.spawn(self._join(), name="cluster join", essential=True)
            tasks.spawn(self._saved.run(), name="saved members", essential=True)
            self._update_candidates()
            self._update_roles()
            self._stack = stack.pop_all()

    async def _join(self) -> None:
        """Dial the saved members, and every address that discovery finds."""
        self._update_join_addresses()
        async for _ in self._discovery.changes():
            self._update_join_addresses()

    def _update_join_addresses(self) -> None:
        self._membership.join(self._join_addresses())

    def _join_addresses(self) -> frozenset[Address]:
        return self._discovery.addresses() | self._saved.addresses

    async def __aexit__(self, *_: object) -> None:
        """Release the virtual IP and the leases, and leave the cluster."""
        await self._resources.aclose()

    async def _close(self) -> None:
        await self._stack.aclose()
        for due in (self._batch_timer, self._roles_update):
            if due is not None:
                due.cancel()
        self._batch_timer = None

    # Queries and commands

    @property
    def roles(self) -> frozenset[Role]:
        """Elected roles of this node."""
        return frozenset(r for r, nodes in self.holders.holders.items() if self._node_id in nodes)

    @property
    def has_settings(self) -> bool:
        """Whether settings of the whole cluster count. Any member can write those in raft."""
        return self._trust.believes_nodes or self._config.lease_store is not None

    def members(self) -> Mapping[NodeId, Member]:
        """Live nodes, this one among them."""
        return self._membership.members()

    def member(self, node_id: NodeId) -> Member | None:
        """A node that is alive, or was within the last day."""
        return self._membership.member(node_id)

    def departed(self) -> Mapping[NodeId, Member]:
        """Nodes that died or left within the last day, and were the last at their address."""
        return self._membership.departed()

    def dead_members(self) -> list[Member]:
        """Those of `departed` that have not left. They may only be cut off."""
        return [each for each in self.departed().values() if each.state is MemberState.DEAD]

    def known_hosts(self) -> Set[str]:
        """The IP addresses of the live members and of the join targets."""
        found = {each.address.host for each in self.members().values()}
        return found | {each.host for each in self._discovery.addresses()}

    def other_hosts(self) -> Set[str]:
        """The IP addresses of the members on other hosts or, without any, of the join targets.

        An address that this host has too says nothing: hosts behind NAT may all have the same.
        A single other member counts also with the address at which it was joined. It is about to
        move there, and the two nodes would swap their networks if each followed the other.
        """
        own = {self._host, *interface_addresses()}
        found = {each.address.host for each in self.members().values()} - own
        if len(found) == 1:
            joined = self._discovery.addresses() - self._membership.join_failures.keys()
            found.update(sorted({each.host for each in joined} - own)[:1])
        return found or self._discovery.hosts()

    def states_at(self, address: Address) -> Set[MemberState]:
        """The states of the live members at ``address``. A host's former id may be one of them."""
        return {each.state for each in self.members().values() if each.address == address}

    def silent_addresses(self) -> Set[Address]:
        """The members, live or dead, that have answered none of the latest probes over UDP."""
        return self._membership.silent_addresses()

    async def is_foreign(self, address: Address) -> bool:
        """Whether the node at ``address`` rejects this node's gossip, as with another key."""
        return await self._membership.is_foreign(address)

    @property
    def is_unreachable(self) -> bool:
        """Whether other members get no reply at this node's advertised address."""
        return self._membership.is_unreachable

    @property
    def is_vip_link_down(self) -> bool:
        """Whether this node has an interface for the virtual IP, and that is down."""
        return self._vip is not None and self._vip.is_link_down

    @property
    def vip_holder(self) -> NodeId | None:
        """The holder of the virtual IP's lease. None if it cannot serve the address."""
        leases = self._leases.state.leases if self._leases is not None else ()
        holder = next((each.holder for each in leases if each.name == VIP), None)
        is_reachable_here = self._vip is not None and self._vip.is_reachable
        if holder == self._node_id and not is_reachable_here:
            return None
        member = self.member(holder) if holder is not None else None
        return None if member is not None and not member.meta.vip else holder

    @property
    def duplicates(self) -> Set[Address]:
        """Where other processes with this node's id have answered."""
        return self._membership.duplicates

    @property
    def state(self) -> LeaseStatus | None:
        """Leader, voters, leases and settings as known here; None before this node takes part."""
        return self._leases.state if self._leases is not None else None

    def lease_expires_in_s(self, lease: str) -> float:
        """Seconds until this node's lease expires; 0 if it does not hold the lease."""
        held = self._leases.held().get(lease) if self._leases is not None else None
        return max(0.0, held.until - uptime()) if held is not None else 0.0

    @property
    def has_joined(self) -> bool:
        """Whether the search for the cluster has ended, with or without other members."""
        return self._is_ready

    def problems(self) -> Sequence[Finding]:
        """Problems between this node and the cluster. The unfinished join counts as an error."""
        config = self._config
        leases = self._leases
        discovery = self._discovery
        if leases is None or not self._is_ready:
            remedy = (
                "wait some seconds; if it stays so, correct --join, or let the peer port "
                f"({self._listener.address.port}, TCP and UDP) through between the nodes"
            )
            return [error("cluster", "looking for the cluster", remedy)]
        found: list[Finding] = []
        if leases.state.last_error:
            text = f"cannot vote or hold roles: {leases.state.last_error}"
            remedy = f"make room on the disk of {config.data_dir}, or repair it; the node retries"
            found.append(warning("cluster", text, remedy))
        elif not leases.state.is_available:
            found.append(leases.why_unavailable())
        if Impairment.CPU in self._fitness.lasting:
            text = "this node is short of CPU, so pulls through it are slow"
            remedy = "raise its CPU limit or weight (CPUQuota, CPUWeight, a pod's resources)"
            found.append(warning("cpu", text, remedy))
        found += self._mixed_lease_stores()
        found += self._mixed_vips()
        found += self._membership.incompatible.problems()
        found += self._saved.problems()
        if self._vip is not None:
            found += self._vip.problems()
            if not self._may_hold_vip():
                text = "this node leaves the virtual IP to its former cluster, which rejects it"
                found.append(warning("virtual IP", text, REJOIN_OR_REMOVE))
        if self._membership.is_alone:
            addresses = {target: discovery.addresses(target) for target in discovery.targets}
            vip = str(config.vip.ip) if config.vip is not None else ""
            failures = self._membership.join_failures
            if self._saved.have_all_left:
                failures = {at: why for at, why in failures.items() if why.is_foreign}
            at_targets = why_alone(addresses, discovery.errors, failures, vip)
            found += at_targets or self._saved.why_alone(failures)
        else:
            found += self._saved.why_split(self._membership.join_failures)
        return found

    def _mixed_lease_stores(self) -> list[Finding]:
        others = (member for member, candidate in self._seen.values() if candidate is None)
        if (other := next(others, None)) is None:
            return []
        text = (
            f"the node at {other.address} uses {'raft' if other.meta.uses_raft else 'etcd'} and "
            "this one does not, so they share neither roles nor settings"
        )
        return [warning("cluster", text, "give all nodes the same --lease-store")]

    def _mixed_vips(self) -> list[Finding]:
        hosts: defaultdict[str, list[str]] = defaultdict(list)
        for member in self.members().values():
            if member.meta.vip:
                hosts[member.meta.vip].append(member.address.host)
        if len(hosts) < 2:
            return []
        first = sorted(hosts)[:2]
        listed = "; ".join(f"{vip} on {format_names(sorted(hosts[vip]))}" for vip in first)
        text = f"nodes have different --vip ({listed}), and only one address is served"
        return [warning("virtual IP", text, "give all nodes the same --vip")]

    async def set_setting(
        self, key: str, value: str, *, expected: Mapping[str, str] | None = None
    ) -> bool:
        """Set a setting of the whole cluster, such as ``seeders``; see `LeaseStore.set_setting`."""
        if self._leases is None:
            raise Unavailable("this node is still looking for its cluster; ask again")
        return await self._leases.set_setting(key, value, expected=expected)

    def note_removed(self, node_ids: Iterable[str]) -> None:
        """These nodes will not return, so no start looks for them."""
        self._removed = frozenset(node_ids)
        if not self._removed.isdisjoint(self.departed()):
            self._save_members()

    def note_link_rate(self, rate: int) -> None:
        """Gossip this node's link rate in bytes/s. Slow nodes get no roles."""
        if abs(rate - self._link_rate) > _MIN_RATE_CHANGE * self._link_rate:
            self._link_rate = rate
            self._update_roles()

    def note_upload_limit(self, limit: int) -> None:
        """Gossip a new upload limit in bytes/s, which caps the link rate; 0: unlimited."""
        self._config = dataclasses.replace(self._config, upload_limit=limit)
        self._update_roles()

    def note_fitness(self, fitness: Fitness) -> None:
        """Gossip this node's impairments. Its roles move if other nodes are fitter.

        Call it every few seconds: it also saves the members if the disk has refused them.
        """
        self._saved.retry_save()
        for each in sorted(fitness.lasting - self._fitness.lasting):
            log.warning("this node is impaired (%s): it leaves its roles to fitter nodes", each)
        if fitness != self._fitness or self._usable_vip != self._membership.own.meta.vip:
            self._fitness = fitness
            self._update_roles()

    def move(self, host: str) -> None:
        """Advertise ``host`` as this node's address.

        The node leaves and joins again. Members reject a new address of a live node, because its
        data directory may have been copied. The role holders do not change meanwhile.
        """
        self._host = host
        self._moved.set()

    # Leases

    async def run(self) -> None:
        """Run the lease store until cancelled, then release the leases and the virtual IP."""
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
            await self._close()
            if self._vip is not None:
                await self._vip.choose_again()
            try:
                incarnation = next_incarnation(self._incarnation_file)
            except StartError as error:
                log.warning("%s; the node joins again all the same", error)
                incarnation = self._membership.own.incarnation + 1
            await self._open(incarnation)

    async def _run_leases(self) -> None:
        # Look for other nodes first. Otherwise this node creates a cluster that must be merged.
        await wait_for_event(self._discovery.looked_up, _DISCOVERY_TIMEOUT_S)
        if self._join_addresses():
            await wait_for_event(self._has_member, _JOIN_TIMEOUT_S)
        async with self._build_lease_store() as leases, AsyncExitStack() as stack:
            self._leases = leases
            leases.on_change.append(self._state_changed)
            self._state_changed(leases.state)
            if self._vip is not None:
                stack.push_async_callback(self._vip.release)
                tasks = await stack.enter_async_context(TaskSet())
                following = self._vip.follow(leases, self._may_hold_vip)
                tasks.spawn(following, name="virtual IP", essential=True)
            await leases.wait_for(lambda s: s.is_available or s.last_error, _LEADER_TIMEOUT_S)
            await leases.wait_for(_has_all_roles, _GRANTS_S)
            self._is_moving = False
            self._is_ready = True
            self._update_roles()
            await asyncio.Event().wait()

    def _may_hold_vip(self) -> bool:
        """False while the former cluster rejects this node. That cluster has a holder too."""
        membership = self._membership
        return not (membership.is_alone and self._saved.is_rejected(membership.join_failures))

    def _build_lease_store(self) -> LeaseStore:
        config = self._config

        def members() -> tuple[Candidate, ...]:
            return self._candidates

        if (option := config.lease_store) is not None:
            return EtcdLeases(self._node_id, members, cluster=config.cluster, option=option)
        return RaftLeases(
            self._node_id,
            members,
            cluster=config.cluster,
            listener=self._listener,
            address=self._membership.address,
            path=config.data_dir / "raft.sqlite",
            identity=self._identity,
            has_settings=self.has_settings,
            on_lost=self._membership.check_process,
        )

    # Changes

    def _state_changed(self, state: LeaseStatus) -> None:
        for callback in self.on_state:
            callback(state)
        self._update_roles()

    def _member_changed(self, change: Change) -> None:
        for callback in self.on_member:
            callback(change)
        if isinstance(change, MemberJoined):
            self._has_member.set()
            self._remember(change.member)  # now, so that thousands of joins are not one long step
        if self._batch_timer is None:
            loop = asyncio.get_running_loop()
            pause_s = _BATCH_S + _BATCH_PER_MEMBER_S * len(self._candidates)
            self._batch_timer = loop.call_later(pause_s, self._members_changed)

    def _members_changed(self) -> None:
        self._batch_timer = None
        self._update_candidates()
        if self._trust.knows_callers:
            self._save_members()
        # This is a separate callback because both steps iterate over all members.
        self._roles_update = asyncio.get_running_loop().call_soon(self._update_roles)

    def _save_members(self) -> None:
        before = self._saved.addresses
        known = [*self.members().values(), *self.departed().values()]
        self._saved.update(self._membership.own, known, self._removed)
        if self._saved.addresses != before:
            self._update_join_addresses()

    @property
    def _knows_leases(self) -> bool:
        """False at the start, and while the node cannot take part in raft, as on a full disk."""
        return self._is_ready and self._leases is not None and not self._leases.state.last_error

    def _update_roles(self) -> None:
        """Compute the role holders from the members and the leases."""
        if self._is_moving:
            return
        members = self.members()
        before = self.holders
        own_meta = self._membership.own.meta
        state = self.state or LeaseStatus()
        self.holders = role_holders(
            members,
            state.leases,
            self._config.cluster,
            advertisers=set() if self._knows_leases else members.keys() - {self._node_id},
            has_leader=state.is_available,
        )
        self._gossip_metadata()
        if self.holders != before:
            for callback in self.on_change:
                callback(self.holders)
        if not state.is_available and self._membership.own.meta != own_meta:
            self._update_roles()  # the holders depend on this node's metadata too

    @property
    def _usable_vip(self) -> str:
        """The virtual IP, unless something keeps it from this node."""
        vip = self._config.vip
        return "" if vip is None or (self._vip and self._vip.problems()) else str(vip.ip)

    def _gossip_metadata(self) -> None:
        """Gossip this node's metadata. It has no elected roles until the leases are known."""
        roles = self.roles if self._knows_leases else frozenset()
        for role in sorted(roles - self._logged_roles):
            log.info("this node is now a %s", role)
        for role in sorted(self._logged_roles - roles):
            log.info("this node is no longer a %s", role)
        self._logged_roles = roles
        meta = node_metadata(self._config, roles, self._link_rate, self._fitness)
        meta = replace(meta, vip=self._usable_vip)
        if meta != self._membership.own.meta:
            self._membership.update(meta)
            self._update_candidates()  # membership reports the changes of others only

    def _remember(self, member: Member) -> None:
        _, before = self._seen.get(member.node_id, (None, None))
        joined_at = before.joined_at if before is not None else monotonic()
        candidate = candidate_of(member, joined_at, in_raft=self._config.lease_store is None)
        self._seen[member.node_id] = member, candidate

    def _update_candidates(self) -> None:
        members = self.members()
        for node in self._seen.keys() - members.keys():
            del self._seen[node]
        for node, member in members.items():
            if node not in self._seen or self._seen[node][0] is not member:
                self._remember(member)
        self._candidates = tuple(each for _, each in self._seen.values() if each is not None)
        self.addresses = {each.address for each in members.values()}


def _has_all_roles(state: LeaseStatus) -> bool:
    return {role_of(lease.name) for lease in state.leases if lease.holder} >= ELECTABLE
