"""The role holders that follow from members and leases."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import pytest

from eagle_node.cluster.cluster import NO_HOLDERS, RoleHolders, fallback_holders, role_holders
from eagle_node.cluster.raft.messages import LeaseRecord
from eagle_node.cluster.swim.messages import Member, NodeMetadata, RawId
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.config.values import Role

A, B, C, D = (NodeId(envelope * 32) for envelope in "abcd")
PORTS = {"seeder_port": 55008, "tracker_port": 6969}


def member(node_id: NodeId, **meta: object) -> Member:
    """A member that can have every role, at 10.0.0.10 and so on."""
    with_metadata = NodeMetadata(**{**PORTS, **meta})  # type: ignore[arg-type]
    return Member(
        id=RawId(bytes.fromhex(node_id)),
        address=Address(f"10.0.0.{int(node_id[0], 16)}", 7946),
        meta=with_metadata,
    )


def members(*some: Member) -> Mapping[NodeId, Member]:
    """The members by id."""
    return {each.node_id: each for each in some}


ALL = members(member(A), member(B), member(C), member(D))


def leases(**holders: NodeId) -> list[LeaseRecord]:
    """``tracker_0`` is the lease ``tracker-0``."""
    return [
        LeaseRecord(name=name.replace("_", "-"), holder=holder, epoch=1)
        for name, holder in holders.items()
    ]


def holders_of(
    some: Mapping[NodeId, Member], held: Iterable[LeaseRecord] = (), *, claims: bool = False
) -> RoleHolders:
    """The role holders as node A sees them."""
    return role_holders(some, held, cluster="red", claims=claims, own=A)


def test_leases_decide_the_holders() -> None:
    """A holder's address is its gossip host and its advertised port."""
    found = holders_of(ALL, leases(tracker_0=B, tracker_1=C, seeder_0=D))
    assert found.holders == {Role.TRACKER: {B, C}, Role.SEEDER: {D}}
    assert found.addresses[Role.SEEDER] == {Address("10.0.0.13", 55008)}
    assert found.addresses[Role.TRACKER] == {Address("10.0.0.11", 6969), Address("10.0.0.12", 6969)}
    assert found.roles_of(B) == {Role.TRACKER}
    assert found.roles_of(A) == frozenset()


def test_a_dead_member_is_no_holder() -> None:
    """It stops counting before its lease expires."""
    alive = members(member(A), member(B))
    found = holders_of(alive, leases(tracker_0=B, tracker_1=C, seeder_0=B))
    assert found.holders[Role.TRACKER] == {B}


def test_fixed_roles_need_no_lease() -> None:
    """A node with the fixed role seeder counts in addition to the elected ones."""
    found = holders_of({**ALL, **members(member(C, fixed_roles=("seeder",)))}, leases(seeder_0=B))
    assert found.holders[Role.SEEDER] == {B, C}


def test_all_nodes_choose_the_same_fallback_holders() -> None:
    """A role is never without a node while there is one that can have it."""
    found = holders_of({**ALL, **members(member(A, excluded_roles=("seeder",)))})
    assert found.holders[Role.TRACKER] == fallback_holders("red", [A, B, C, D], 3)
    assert found.holders[Role.SEEDER] == fallback_holders("red", [B, C, D], 2)


@pytest.mark.parametrize("without", [{"excluded_roles": ("tracker",)}, {"tracker_port": 0}])
def test_a_node_that_cannot_have_a_role_is_no_holder(without: dict[str, object]) -> None:
    """Its flags exclude the role, or the service does not run. A lease does not change that."""
    found = holders_of(members(member(A, **without)), leases(tracker_0=A))
    assert found.holders == {Role.TRACKER: frozenset(), Role.SEEDER: {A}}


def test_a_new_node_uses_the_advertised_roles() -> None:
    """Until it knows the leases, it uses the other members that advertise a role."""
    some = members(member(A, roles=("seeder",)), member(B, roles=("seeder", "tracker")), member(C))
    found = holders_of(some, claims=True)
    assert found.holders == {Role.TRACKER: {B}, Role.SEEDER: {B}}
    assert holders_of(some).holders[Role.SEEDER] == fallback_holders("red", [A, B, C], 2)


def test_a_new_node_that_is_alone_holds_all_roles() -> None:
    """There is no other node."""
    found = holders_of(members(member(A)), claims=True)
    assert found.holders == {Role.TRACKER: {A}, Role.SEEDER: {A}}


def test_the_virtual_ip_leads_to_a_tracker() -> None:
    """Its holder gets announces, but does not count as an elected tracker."""
    found = holders_of(ALL, leases(tracker_0=B, vip=D))
    assert found.holders[Role.TRACKER] == {B}
    assert found.addresses[Role.TRACKER] == {Address("10.0.0.11", 6969), Address("10.0.0.13", 6969)}


def test_no_holder_is_known_at_first() -> None:
    """Every role has an empty set."""
    assert NO_HOLDERS.addresses == {Role.TRACKER: frozenset(), Role.SEEDER: frozenset()}


def test_fallback_holders_depend_on_the_cluster_name() -> None:
    """Nodes with the same members and the same cluster name choose the same ones."""
    nodes = [NodeId(f"{number:032x}") for number in range(20)]
    assert fallback_holders("red", nodes, 3) == fallback_holders("red", reversed(nodes), 3)
    assert len(fallback_holders("red", nodes, 3)) == 3
    assert fallback_holders("red", nodes, 3) < fallback_holders("red", nodes, 4)
    assert fallback_holders("red", nodes, 3) != fallback_holders("blue", nodes, 3)
