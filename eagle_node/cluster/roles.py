"""Which members hold each role, and what a node says of its own fitness for them. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Set
from functools import lru_cache

from msgspec import Struct

from eagle_node import build_version
from eagle_node.cluster.fitness import Fitness, Impairment
from eagle_node.cluster.lease_store import (
    ROLE_COUNTS,
    VIP,
    VOTER,
    Candidate,
    role_of,
)
from eagle_node.cluster.raft.messages import LeaseRecord
from eagle_node.cluster.swim.messages import Member, NodeMetadata
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId, rendezvous
from eagle_node.common.wire import SPOKEN
from eagle_node.config.config import Config
from eagle_node.config.values import ELECTABLE, Role

_FIT = Fitness()


class RoleHolders(Struct, frozen=True):
    """The holders of the elected roles."""

    holders: Mapping[Role, Set[NodeId]]
    addresses: Mapping[Role, frozenset[Address]]
    """The addresses of the holders. The holder of the virtual IP counts as one more tracker."""


def role_holders(
    members: Mapping[NodeId, Member],
    leases: Sequence[LeaseRecord],
    cluster: str,
    *,
    advertisers: Set[NodeId] = frozenset(),
    has_leader: bool = True,
) -> RoleHolders:
    """The members that hold a lease of a role, or have the role fixed by their flags.

    If there are none, those of ``advertisers`` count that advertise the role. If there are none
    either, all nodes with the same member list choose the same fallback holders.

    Without a leader, leases do not move. A member whose disk has failed then counts only if it
    advertises the role, or if no other member can have it.
    """
    holders = {}
    addresses = {}
    for role, count in ROLE_COUNTS.items():
        able = {n: each.meta for n, each in members.items() if role not in each.meta.excluded_roles}
        if not has_leader:
            able = {n: meta for n, meta in able.items() if not _declines(meta, role)} or able
        leased = {each.holder for each in leases if role_of(each.name) == role}
        asked = {node for node, meta in able.items() if node in leased or role in meta.fixed_roles}
        if not asked:
            asked = {node for node in advertisers if node in able and role in able[node].roles}
        if not asked:
            asked = set(rendezvous(cluster, able)[:count])
        holders[role] = asked
        if role is Role.TRACKER:
            asked = asked | {e.holder for e in leases if e.name == VIP and e.holder in able}
        addresses[role] = frozenset(members[node].address for node in asked)
    return RoleHolders(holders, addresses)


def _declines(meta: NodeMetadata, role: Role) -> bool:
    """Whether a member's disk has failed and it does not advertise ``role``."""
    return Impairment.DISK in meta.impairments and role not in meta.roles


def node_metadata(
    config: Config, roles: Collection[Role] = (), link_rate: int = 0, fitness: Fitness = _FIT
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
        uses_raft=config.lease_store is None,
        zone=config.zone,
        rack=config.rack,
        name=config.name,
        version=build_version(),
        upload_rate=min(rates, default=0),
        vip="" if config.vip is None else str(config.vip.ip),
        impairments=tuple(sorted(fitness.recent)),
        lasting_impairments=tuple(sorted(fitness.lasting)),
        wire_versions=SPOKEN,
    )


def candidate_of(member: Member, joined_at: float, *, in_raft: bool = True) -> Candidate | None:
    """None if the member uses another lease store."""
    meta = member.meta
    if meta.uses_raft != in_raft:
        return None
    able = (*ROLE_COUNTS, *meta.fixed_roles, VIP, VOTER)
    return Candidate(
        node_id=member.node_id,
        address=member.address,
        zone=meta.zone,
        rack=meta.rack,
        able_roles=_set(*[role for role in able if role not in meta.excluded_roles]),
        fixed_roles=_set(*meta.fixed_roles),
        current_roles=_set(*meta.roles),
        joined_at=joined_at,
        upload_rate=meta.upload_rate,
        impairments=_set(*meta.impairments),
        lasting_impairments=_set(*meta.lasting_impairments),
    )


@lru_cache(256)
def _set(*names: str) -> frozenset[str]:
    """One set for each combination of roles: thousands of members share a few."""
    return frozenset(map(str, names))
