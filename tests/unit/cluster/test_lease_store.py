"""The plan that assigns leases to members."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

import pytest

from eagle_node.cluster.lease_store import LARGE_CLUSTER, Candidate, plan_leases, role_of
from eagle_node.cluster.raft.messages import ClusterState, LeaseRecord
from eagle_node.common.values import NodeId
from tests.unit.cluster.raft.builders import node, node_id

SEEDER = frozenset({"seeder"})


def seeders(members: Iterable[Candidate], *holders: int, setting: str = "") -> list[int | None]:
    """The holder of each seeder lease after the plan. Before it, ``holders`` have them."""
    held = {f"seeder-{index}": node_id(number) for index, number in enumerate(holders)}
    leases = tuple(LeaseRecord(name, holder, 1) for name, holder in held.items())
    changes = plan_leases(ClusterState(leases, {"seeders": setting}), list(members))
    assert not changes.items() & held.items()
    after = sorted({**held, **changes}.items())
    return [int(holder, 16) if holder else None for name, holder in after if "seeder" in name]


@pytest.mark.parametrize(("size", "seeding", "tracking"), [(1, 1, 1), (2, 2, 2), (20, 2, 3)])
def test_defaults_are_two_seeders_and_three_trackers(
    size: int, seeding: int, tracking: int
) -> None:
    changes = plan_leases(ClusterState(), [node(n) for n in range(size)])
    assert [*map(role_of, changes)] == ["seeder"] * seeding + ["tracker"] * tracking + ["vip"]


@pytest.mark.parametrize(
    ("setting", "after"), [("1", [1, None]), ("3", [1, 2, 3]), ("many", [1, 2]), ("9999", [1, 2])]
)
def test_a_valid_setting_changes_the_count(setting: str, after: list[int | None]) -> None:
    assert seeders(map(node, range(1, 5)), 1, 2, setting=setting) == after


@pytest.mark.parametrize("label", ["zone", "rack"])
def test_holders_are_spread(label: str) -> None:
    members = [node(n, **{label: "abc"[n // 4]}) for n in range(12)]
    assert seeders(members, setting="3") == [0, 4, 8]


def test_holders_are_on_different_hosts() -> None:
    assert seeders([node(1), Candidate(node_id(2), node(1).address), node(3)]) == [1, 3]


def test_a_role_has_at_most_32_leases() -> None:
    assert len(seeders(map(node, range(40)), setting="40")) == 32


def test_a_link_of_100_mbit_is_never_slow() -> None:
    rates = enumerate((12_500_000, 10**9, 10**9), 1)
    assert seeders([node(n, upload_rate=rate) for n, rate in rates], 1, 2) == [1, 2]


def test_a_dead_holder_is_replaced_and_its_return_changes_nothing() -> None:
    assert seeders(map(node, (2, 3)), 1, 2) == [3, 2]
    assert seeders(map(node, (1, 2, 3)), 3, 2) == [3, 2]


def test_no_node_has_two_leases_of_one_role() -> None:
    assert seeders([node(2)], 1, 2) == [None, 2]
    assert seeders([node(2)], 2, 2) == [2, None]


def test_a_node_that_cannot_hold_a_role_loses_it() -> None:
    assert seeders([node(1, able_roles=frozenset()), node(2), node(3)], 1) == [2, 3]


def test_each_node_with_a_fixed_role_gets_a_lease_before_other_holders() -> None:
    members = [node(1), node(2), *(node(n, fixed_roles=SEEDER) for n in (3, 4, 5))]
    assert seeders(members, 1, 2) == [3, 4, 5]


def test_the_oldest_member_comes_first() -> None:
    assert seeders([node(1, joined_at=50.0), node(2, joined_at=1.0)], setting="1") == [2]


def test_a_fallback_holder_gets_the_lease_unless_its_zone_has_one() -> None:
    """Another node would repeat its work."""
    fallback = node(2, zone="a", joined_at=50.0, current_roles=SEEDER)
    members = [node(1, zone="a"), fallback, node(3, zone="b")]
    assert seeders(members, setting="1") == [2]
    assert seeders(members, 1) == [1, 3]


@pytest.mark.parametrize(
    ("slow", "fixed_roles", "after"),
    [
        ((), frozenset(), [1, 2, 3]),
        ((1,), frozenset(), [4, 2, 3]),
        ((1,), SEEDER, [1, 2, 3]),
        ((1, 2), frozenset(), [4, 2, 3]),
        ((1, 4), frozenset(), [1, 2, 3]),
    ],
)
def test_a_slow_node_holds_a_role_only_if_it_is_fixed_or_no_faster_one_can(
    slow: tuple[int, ...], fixed_roles: frozenset[str], after: list[int]
) -> None:
    rates = {n: 250 if n in slow else 1000 for n in range(1, 5)}
    members = [node(n, upload_rate=rates[n]) for n in (2, 3, 4)]
    members.append(node(1, upload_rate=rates[1], fixed_roles=fixed_roles))
    assert seeders(members, 1, 2, 3, setting="3") == after


def impaired(number: int, text: str) -> Candidate:
    """``disk`` is a recent impairment, ``disk!`` a lasting one, ``-`` none."""
    names = frozenset({text.strip("!-")} - {""})
    lasting = names if text.endswith("!") else frozenset()
    return node(number, impairments=names, lasting_impairments=lasting)


@pytest.mark.parametrize(
    ("nodes", "after"),
    [
        ("disk! - -", [3, 2]),
        ("cpu! - -", [3, 2]),
        ("network! - registry -", [4, 2]),
        ("disk! - cpu!", [3, 2]),
        ("registry! registry! -", [3, None]),
        ("disk! -", [None, 2]),
        ("cpu! -", [1, 2]),
        ("disk - -", [1, 2]),
        ("cpu! cpu! cpu", [1, 2]),
        ("disk! disk disk", [1, 2]),
        ("disk! registry! network!", [1, 2]),
        ("unknown! - -", [1, 2]),
    ],
)
def test_a_role_moves_only_from_a_lasting_impairment_to_a_fitter_node(
    nodes: str, after: list[int | None]
) -> None:
    """A node that cannot do the work gives up its lease even if nobody is left to take it."""
    members = [impaired(number, text) for number, text in enumerate(nodes.split(), 1)]
    assert seeders(members, 1, 2) == after


def test_a_tracker_needs_no_registry() -> None:
    changes = plan_leases(ClusterState(), [impaired(1, "registry!"), impaired(2, "-")])
    assert [role_of(name) for name in changes if changes[name] == node_id(1)] == ["tracker", "vip"]


def test_trackers_leave_the_seeders_when_a_cluster_becomes_large_and_do_not_return() -> None:
    def plan(size: int) -> dict[str, NodeId | None]:
        leases = tuple(LeaseRecord(name, holder, 1) for name, holder in held.items())
        changes = plan_leases(ClusterState(leases), [node(n) for n in range(size)])
        held.update(changes)
        return changes

    held: dict[str, NodeId | None] = {}
    plan(LARGE_CLUSTER - 1)
    assert held["seeder-0"] == held["tracker-0"]
    assert plan(LARGE_CLUSTER) == {"tracker-0": node_id(3), "tracker-1": node_id(4)}
    assert plan(LARGE_CLUSTER) == plan(LARGE_CLUSTER - 1) == {}


def test_a_new_seeder_of_a_large_cluster_displaces_no_tracker() -> None:
    members = [node(n) for n in range(LARGE_CLUSTER + 1)]
    first = plan_leases(ClusterState(), members)
    leases = tuple(LeaseRecord(name, holder, 1) for name, holder in first.items())
    del members[1]
    plan = partial(plan_leases, ClusterState(leases), cluster_size=len(members))
    assert plan(members) == plan(members[:9]) == {"seeder-1": node_id(5)}
    assert plan(members[:4]) == {"seeder-1": node_id(2)}, "unless no other node is left"


def test_flags_can_give_both_roles_to_one_node_of_a_large_cluster() -> None:
    both = node(LARGE_CLUSTER, fixed_roles=frozenset({"seeder", "tracker"}))
    changes = plan_leases(ClusterState(), [*map(node, range(LARGE_CLUSTER)), both])
    assert changes["seeder-0"] == changes["tracker-0"] == both.node_id
