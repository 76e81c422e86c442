"""The fallbacks of a plan, complaints, and nodes that turn out slow."""

from __future__ import annotations

from itertools import pairwise, product

import pytest

from eagle_node.tracker.messages import NodeInfo
from tests.unit.tracker.builders import (
    NOTHING,
    SEEDER,
    Tracker,
    blob,
    cold,
    first_bytes,
    node,
    nodes,
    number_of,
)

FAST, SLOW = 1_000_000, 240_000
"""Bytes/s."""


@pytest.mark.parametrize(
    ("number", "stalled", "peers"),
    [
        (2, [], [1]),
        (6, [], [5, 4, 3, 2, 1]),
        (21, [], [20, 19, 18, 17, 1]),
        (21, [20, 19], [18, 17, 16, 15, 1]),
        (21, [1], [20, 19, 18, 17, 2]),
    ],
)
def test_a_plan_lists_the_parent_three_ancestors_and_the_root(
    number: int, stalled: list[int], peers: list[int]
) -> None:
    """The root is left if all nearby nodes die. Stalled peers are left out."""
    assert cold(*range(2, 22)).peers(number, *stalled) == [peers]


def test_each_stripe_lists_its_own_ancestors() -> None:
    tracker = cold(*range(2, 60))
    for number in range(2, 60):
        for stripe, peers in enumerate(tracker.peers(number)):
            assert peers[-1] == 1
            for child, parent in pairwise([number, *peers[:4]]):
                assert tracker.parents(child)[stripe] == parent


@pytest.mark.parametrize(
    ("number", "peers"), [(3, [2, 1, 30, 31, 40, 50]), (21, [20, 19, 18, 17, 1, 30, 31, 40])]
)
def test_two_near_holders_a_far_one_and_the_seeders_follow_up_to_eight_peers(
    number: int, peers: list[int]
) -> None:
    tracker = cold(*range(2, 22))
    for holder in (*nodes((30, 31, 32)), *nodes((40, 41), zone="b"), node(50, seeder=True)):
        tracker.holds(holder)
    assert tracker.peers(number) == [peers]


def test_complaints_from_one_node_put_a_peer_at_the_end_of_its_group() -> None:
    """Its child takes its position. Later nodes still download from it."""
    tracker = cold(2, 3, 4, 5)
    for _ in range(3):
        assert tracker.peers(3, 2) == [[1]]
    tracker.join(6)
    assert tracker.parents(3, 4, 5, 2, 6) == [1, 3, 4, 5, 2]


def test_complaints_from_two_nodes_put_a_peer_into_a_slow_group() -> None:
    tracker = cold(2, 3, 4, 5)
    tracker.plan(4, 2)
    tracker.plan(5, 2)
    assert tracker.peers(6) == [[5, 4, 3, 1]]
    assert tracker.parents(2) == [6]


def test_two_complaints_ban_a_holder_until_they_expire() -> None:
    tracker = Tracker(1, 2)
    for number in (11, 12):
        tracker.plan(number, 1)
        tracker.holds(number)
    assert 1 not in tracker.peers(20)[0]
    tracker.now = 61.0
    assert 1 in tracker.peers(21)[0]


@pytest.mark.parametrize(("now", "parent"), [(59.0, 1), (60.0, 50)])
def test_a_holder_with_one_complaint_is_the_last_choice_until_that_expires(
    now: float, parent: int
) -> None:
    tracker = Tracker(SEEDER, 50)
    tracker.plan(2, 50)
    tracker.announce(2, removed=(blob(),))
    tracker.now = now
    assert tracker.peers(3)[0][0] == parent


def test_a_seeder_is_never_banned() -> None:
    """A slow registry makes everybody complain of the seeder; it stays the last resort."""
    tracker = cold()
    for number in (11, 12, 13):
        tracker.plan(number, 1)
    assert tracker.peers(20)[0][-1] == 1


def test_nodes_that_complain_about_all_others_cannot_take_them_out_of_the_plans() -> None:
    tracker = Tracker(*range(1, 21))
    for number in (31, 32):
        tracker.plan(number, *range(1, 21))
    assert set(tracker.peers(40)[0]) & set(range(1, 21))


def test_a_seeder_with_children_stays_the_root_when_it_requests_a_plan() -> None:
    tracker = cold(2, 1)
    assert (tracker.parents(1), tracker.parents(2)) == ([], [1])


def test_a_node_that_uses_the_registry_takes_the_seeders_place() -> None:
    tracker = cold(2, 3, 4)
    tracker.plan(2, unreachable=[1])
    tracker.holds(3, segments=NOTHING, from_registry=True)
    assert (tracker.parents(3), tracker.parents(2, 4)) == ([], [3, 2])


@pytest.mark.parametrize(
    ("others", "rate", "is_slow"),
    [
        ([], 0, False),
        ([1000, 0, 0], 499, True),
        ([1000, 0, 0], 500, False),
        ([1000, 1000], 0, False),
        ([100, 100, 100, 10**9], 100, False),
        ([100, 900, 500, 700], 249, True),
    ],
)
def test_a_node_below_half_of_the_median_of_the_known_rates_is_slow(
    others: list[int], rate: int, is_slow: bool
) -> None:
    """It announces its rate during the download, and loses its fast child."""
    tracker = cold(2, 3, *(node(10 + at, upload_rate=each) for at, each in enumerate(others)))
    tracker.announce(node(2, upload_rate=rate))
    assert tracker.parents(3) == [1 if is_slow else 2]


def chain(tracker: Tracker, last: int) -> list[int]:
    """The path from the seeder's child to a node."""
    (parent,) = tracker.parents(last)
    assert parent is not None
    return [last] if parent == 1 else [*chain(tracker, parent), last]


def test_a_node_that_falls_behind_moves_behind_all_others() -> None:
    tracker = cold(2, 3, 4, 5)
    tracker.lags(3, 2)
    tracker.join(6)
    assert chain(tracker, 3) == [2, 4, 5, 6, 3]


@pytest.mark.parametrize("is_stalled", [False, True], ids=["unreachable", "stalled"])
def test_the_reports_of_a_node_that_has_fallen_behind_change_only_its_own_plan(
    is_stalled: bool,
) -> None:
    """Its link is full, so it gives up one ancestor after the other."""
    tracker = cold(2, 3, 4)
    tracker.lags(2, 1)
    for failed, left in (([4], [3, 1]), ([4, 3], [1]), ([4, 3, 1], [])):
        peers = tracker.peers(2, *failed) if is_stalled else tracker.peers(2, unreachable=failed)
        assert (peers, tracker.parents(3, 4)) == ([left], [1, 3])


def test_a_node_that_has_fallen_behind_and_uses_the_registry_is_the_last_source() -> None:
    tracker = cold(2, 3)
    tracker.lags(2, 1)
    tracker.holds(2, segments=NOTHING, from_registry=True)
    tracker.announce(3, removed=(blob(),))
    tracker.join(node(4, host=node(3).host))  # nearer to 2 than to the seeder
    assert tracker.parents(4) == [1]
    assert tracker.peers(4, unreachable=[1]) == [[2]]


def test_a_node_that_has_fallen_behind_once_comes_before_one_that_has_twice() -> None:
    """It may only have paused."""
    tracker = cold(*range(2, 9))
    tracker.lags(3, 2)
    tracker.lags(5, 4)
    assert chain(tracker, 5) == [2, 4, 6, 7, 8, 3, 5]
    tracker.lags(3, 8)
    tracker.lags(7, 6)
    assert chain(tracker, 3) == [2, 4, 6, 8, 5, 7, 3]


def test_a_node_that_was_reported_by_mistake_passes_a_slow_one_but_not_for_ever() -> None:
    tracker = cold(2, 3)
    for first, second in [(2, 3), (3, 2)] * 4:
        tracker.lags(first, 1)
        assert chain(tracker, first) == [second, first]
    tracker.lags(2, 1)
    assert chain(tracker, 3) == [2, 3]


def test_after_three_children_the_parent_moves_and_they_return() -> None:
    tracker = cold(*range(2, 9))
    for child in 4, 5, 6:
        tracker.lags(child, 3)
    assert chain(tracker, 3) == [2, 6, 7, 8, 4, 5, 3]


def test_a_seeder_with_a_slow_uplink_keeps_one_child_and_makes_nobody_slow() -> None:
    tracker = cold(*range(2, 7))
    for child in 2, 3, 4, 4, 4:
        tracker.lags(child, 1)
    tracker.join(7)
    assert chain(tracker, 7) == [4, 5, 6, 2, 3, 7]


@pytest.mark.parametrize(("child", "parent"), [(3, 4), (4, 2), (3, 77), (77, 2), (5, 4)])
def test_only_a_parent_moves_a_node_and_only_one_with_children(child: int, parent: int) -> None:
    tracker = cold(2, 3, 4, 5)
    tracker.lags(child, parent)
    tracker.join(6)
    assert chain(tracker, 6) == [2, 3, 4, 5, 6]


def test_a_slow_border_between_zones_makes_no_node_slow() -> None:
    tracker = cold(2, 3, *nodes((4, 5), zone="b"))
    tracker.lags(4, 3)
    assert chain(tracker, 5) == [2, 3, 4, 5]


def test_a_node_that_shares_its_parent_is_not_taken_for_slow() -> None:
    """Node 3 uploads to a later group, and to another zone."""
    tracker = cold(2, 3, node(11, zone="b"))
    tracker.now = 10.0
    tracker.join(4, 5)
    tracker.lags(4, 3)
    assert tracker.parents(11, 4, 5) == [3, 3, 4]


@pytest.mark.parametrize(
    ("layers", "rate", "is_slow"),
    [(3, SLOW, True), (3, 0, True), (3, FAST // 2, False), (3, None, False), (1, FAST, False)],
)
def test_a_child_with_several_layers_is_slow_only_if_all_together_are(
    layers: int, rate: int | None, is_slow: bool
) -> None:
    """This tracker plans so many ``layers``. Another one may plan more."""
    tracker = cold(2, 3, 4)
    for layer, number in product(range(1, layers), (2, 3, 4)):
        tracker.plan(number, digest=blob(f"layer {layer}"))
    tracker.announce(3, receive_rate=rate)
    tracker.lags(3, 2, link_rate=FAST)
    assert tracker.parents(4) == [2 if is_slow else 3]


def test_a_slow_child_that_has_left_its_planned_parent_is_moved_too() -> None:
    tracker = cold(2, 3, 4)
    tracker.announce(3, receive_rate=SLOW)
    tracker.lags(3, 3, link_rate=FAST)
    assert chain(tracker, 4) == [2, 3, 4]
    tracker.lags(3, 1, link_rate=FAST)
    assert chain(tracker, 3) == [2, 4, 3]


def test_a_holder_with_several_children_is_believed() -> None:
    tracker = Tracker(2)
    tracker.join(node(11, zone="b"))
    tracker.now = 10.0
    tracker.join(3, 4)
    assert tracker.parents(11, 3, 4) == [2, 2, 3]
    tracker.lags(3, 2)
    assert tracker.parents(4, 3) == [2, 4]


def test_a_report_without_rates_counts_only_for_a_child_with_one_blob() -> None:
    """Releases up to 0.3.0 send none."""
    tracker = cold(2, 3, 4)
    tracker.plan(3, digest=blob("other"))
    tracker.lags(3, 2)
    assert chain(tracker, 4) == [2, 3, 4]
    tracker.holds(3, blob("other"))
    tracker.lags(3, 2)
    assert chain(tracker, 3) == [2, 4, 3]


@pytest.mark.parametrize("other", [SEEDER, node(50)], ids=["seeder", "holder"])
def test_a_node_that_falls_behind_a_holder_tries_one_other_source(other: NodeInfo) -> None:
    """If it falls behind that one too, it is the slow end."""
    tracker = Tracker(2, other)
    tracker.join(3)
    assert tracker.parents(3) == [2]
    for parent in 2, number_of(other.node_id):
        tracker.lags(3, parent)
        assert tracker.parents(3) == [number_of(other.node_id)]


@pytest.mark.parametrize("rate", [SLOW, FAST])
def test_a_node_that_has_fallen_behind_returns_when_it_speeds_up(rate: int) -> None:
    tracker = cold(2, 3, 4)
    tracker.lags(3, 2)
    for second in 4, 8, 12:
        tracker.now = second
        tracker.holds(2, segments=first_bytes(second * FAST))
        tracker.holds(3, segments=first_bytes(second * rate))
    assert tracker.peers(10)[0][0] == (3 if rate == FAST else 4)


def test_a_node_that_has_fallen_behind_starts_again_as_a_fast_one() -> None:
    tracker = cold(2, 3, 4)
    tracker.lags(3, 2)
    tracker.holds(3)
    tracker.join(3)
    assert tracker.peers(10)[0][0] == 3
