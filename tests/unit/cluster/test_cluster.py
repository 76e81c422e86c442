"""Role holders, a node's metadata, and the findings of a node that is alone."""

from __future__ import annotations

from typing import Any

import pytest

from eagle_node.cluster.cluster import why_alone
from eagle_node.cluster.raft.messages import LeaseRecord
from eagle_node.cluster.roles import (
    RoleHolders,
    candidate_of,
    node_metadata,
    role_holders,
)
from eagle_node.cluster.swim.messages import Member, NodeMetadata, RawId
from eagle_node.cluster.swim.service import JoinFailure
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.config.config import Config
from eagle_node.config.load import load
from eagle_node.config.values import DnsTarget, JoinTarget, MdnsTarget, Role

A, B, C, D = (NodeId(letter * 32) for letter in "abcd")
THERE = Address("192.0.2.7", 14301)
DNS = DnsTarget(name="nodes.example", port=14301)
SILENT = JoinFailure("Connection refused", "start it", is_foreign=False)
FOREIGN = JoinFailure("a node with another cluster key", "give both the same")


def member(node_id: NodeId, meta: NodeMetadata | None = None, **fields: Any) -> Member:
    """A member that can have every role, at 10.0.0.10 and so on."""
    address = Address(f"10.0.0.{int(node_id[0], 16)}", 14301)
    return Member(
        id=RawId(bytes.fromhex(node_id)), address=address, meta=meta or NodeMetadata(**fields)
    )


ALL = {each: member(each) for each in (A, B, C, D)}


def holders_of(members: dict[NodeId, Member], **leases: NodeId) -> RoleHolders:
    """``tracker_0`` is the lease ``tracker-0``."""
    records = [LeaseRecord(name.replace("_", "-"), holder, 1) for name, holder in leases.items()]
    return role_holders(members, records, "red")


def test_leases_decide_the_holders_and_the_virtual_ip_leads_to_a_tracker() -> None:
    found = holders_of(ALL, tracker_0=B, seeder_0=C, seeder_1=D, vip=A)
    assert found.holders == {Role.TRACKER: {B}, Role.SEEDER: {C, D}}
    assert found.addresses == {
        Role.TRACKER: {Address("10.0.0.10", 14301), Address("10.0.0.11", 14301)},
        Role.SEEDER: {Address("10.0.0.12", 14301), Address("10.0.0.13", 14301)},
    }


def test_a_dead_member_is_no_holder_although_its_lease_lasts() -> None:
    found = holders_of({A: ALL[A], B: ALL[B]}, tracker_0=B, tracker_1=C)
    assert found.holders[Role.TRACKER] == {B}


def test_fixed_roles_need_no_lease() -> None:
    found = holders_of(ALL | {C: member(C, fixed_roles=("seeder",))}, seeder_0=B)
    assert found.holders[Role.SEEDER] == {B, C}


def test_a_node_that_cannot_have_a_role_is_no_holder() -> None:
    found = holders_of({A: member(A, excluded_roles=("tracker",))}, tracker_0=A)
    assert found.holders == {Role.TRACKER: set(), Role.SEEDER: {A}}


def test_fallback_holders_depend_only_on_the_members_and_the_cluster_name() -> None:
    found = holders_of(ALL).holders
    assert (len(found[Role.TRACKER]), len(found[Role.SEEDER])) == (3, 2)
    assert holders_of(dict(reversed(ALL.items()))).holders == found
    assert role_holders(ALL, [], "blue").holders != found


def test_a_new_node_uses_the_roles_that_others_advertise() -> None:
    members = ALL | {A: member(A, roles=("seeder",)), B: member(B, roles=("seeder",))}
    fallback = holders_of(ALL).holders
    assert holders_of(members).holders == fallback
    found = role_holders(members, [], "red", advertisers={B, C})
    assert found.holders == {Role.TRACKER: fallback[Role.TRACKER], Role.SEEDER: {B}}


def test_without_a_leader_a_failed_disk_counts_only_for_an_advertised_role() -> None:
    full = {node: member(node, impairments=("disk",)) for node in ALL}
    leases = [LeaseRecord("seeder-0", A, 1), LeaseRecord("seeder-1", B, 1)]

    def seeders(members: dict[NodeId, Member], *, has_leader: bool = False) -> set[NodeId]:
        return set(role_holders(members, leases, "red", has_leader=has_leader).holders[Role.SEEDER])

    assert seeders(full | {C: ALL[C]}, has_leader=True) == {A, B}
    assert seeders(full | {C: ALL[C]}) == {C}
    assert seeders(full | {B: member(B, impairments=("disk",), roles=("seeder",))}) == {B}
    assert seeders(full) == {A, B}


def config(**flags: str) -> Config:
    given = {name.replace("_", "-"): [text] for name, text in {"join": "a", **flags}.items()}
    return load(given, file=None, environment={})


@pytest.mark.parametrize(
    ("flags", "able", "fixed"),
    [
        ({}, {"seeder", "tracker", "voter"}, set()),
        ({"role": "proxy,peer,seeder"}, {"seeder", "voter"}, {"seeder"}),
        ({"exclude_role": "voter,tracker", "vip": "10.0.0.9/24"}, {"seeder", "vip"}, set()),
    ],
)
def test_the_leader_learns_which_roles_a_node_may_and_must_have(
    flags: dict[str, str], able: set[str], fixed: set[str]
) -> None:
    meta = node_metadata(config(**flags), [Role.SEEDER])
    candidate = candidate_of(member(A, meta), joined_at=0.0)
    assert candidate is not None
    assert candidate.able_roles == able
    assert candidate.fixed_roles == fixed
    assert candidate.current_roles == {"peer", "proxy", "seeder"}
    assert candidate.address == Address("10.0.0.10", 14301)


@pytest.mark.parametrize(("limit", "rates"), [("0", [0, 500, 2000]), ("1kB", [1000, 500, 1000])])
def test_the_leader_learns_the_link_rate_up_to_the_upload_limit(
    limit: str, rates: list[int]
) -> None:
    metas = [node_metadata(config(upload_limit=limit), (), rate) for rate in (0, 500, 2000)]
    candidates = [candidate_of(member(A, meta), 0.0) for meta in metas]
    assert [each and each.upload_rate for each in candidates] == rates


def test_a_member_of_another_lease_store_is_no_candidate() -> None:
    assert candidate_of(member(A, uses_raft=False), 0.0) is None
    assert candidate_of(member(A, uses_raft=False), 0.0, in_raft=False) is not None


@pytest.mark.parametrize(
    ("target", "why"), [(THERE, SILENT), (THERE, FOREIGN), (DNS, SILENT), (MdnsTarget(), FOREIGN)]
)
def test_an_address_that_does_not_answer_is_named(target: JoinTarget, why: JoinFailure) -> None:
    (finding,) = why_alone({target: [THERE]}, {}, {THERE: why})
    assert f"{THERE} ({why.reason})" in finding.text
    assert finding.remedy == why.remedy


def test_the_first_node_of_a_cluster_has_no_findings() -> None:
    assert not why_alone({THERE: [], MdnsTarget(): []}, {THERE: ""}, {}), "its own address"
    assert not why_alone({THERE: [THERE]}, {}, {}), "an unfinished dial"
    assert not why_alone({MdnsTarget(): [THERE]}, {}, {THERE: SILENT}), "a stale mDNS record"
    assert not why_alone({THERE: [THERE]}, {}, {THERE: SILENT}, vip=THERE.host), "a free virtual IP"


def test_a_name_without_addresses_is_named() -> None:
    (finding,) = why_alone({DNS: []}, {DNS: "the name has no addresses"}, {})
    assert "--join dns:nodes.example:14301: the name has no addresses" in finding.text
    assert "nodes.example" in finding.remedy


def test_many_addresses_are_one_finding() -> None:
    addresses = [Address(f"192.0.2.{n}", 14301) for n in range(1, 200)]
    (finding,) = why_alone({DNS: addresses}, {}, dict.fromkeys(addresses, SILENT))
    assert "and 196 more" in finding.text
