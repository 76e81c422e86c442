"""The fallbacks of a plan, complaints, and nodes that turn out slow."""

from __future__ import annotations

from collections.abc import Collection
from itertools import pairwise

import pytest

from tests.unit.tracker.builders import (
    NOTHING,
    SEEDER,
    SIZE,
    Tracker,
    blob,
    cold,
    first_bytes,
    node,
    nodes,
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


class Wave(Tracker):
    """Nodes 2 to 9 in a chain behind the seeder; each has a link and an uplink."""

    def __init__(self, in_other_zone: Collection[int] = ()) -> None:
        super().__init__()
        self.links = dict.fromkeys(range(1, 10), FAST)
        self.uplinks = self.links.copy()
        self.received = dict.fromkeys(self.links, 0.0)
        self.holds(SEEDER, segments=NOTHING, from_registry=True)
        self.join(*(node(n, zone="b" if n in in_other_zone else "a") for n in range(2, 10)))

    def chain(self, last: int) -> list[int]:
        """The path from the seeder's child to a node."""
        (parent,) = self.parents(last)
        assert parent is not None
        return [last] if parent == 1 else [*self.chain(parent), last]

    def run(self, seconds: int) -> None:
        """All nodes download from their parents, and announce their progress every 4 s."""
        received, children = self.received, list(self.links)[1:]
        for _ in range(seconds // 4):
            self.now += 4
            received[1] += 4 * self.links[1]
            for *_, parent, child in sorted(([1, *self.chain(n)] for n in children), key=len):
                share = self.uplinks[parent] / self.parents(*children).count(parent)
                wanted = received[child] + 4 * min(self.links[child], share)
                received[child] = min(received[parent], wanted)
            for number, size in received.items():
                from_registry = number == 1 and size < SIZE
                self.holds(number, segments=first_bytes(size), from_registry=from_registry)


CHAIN = list(range(2, 10))


def test_a_slow_registry_makes_no_node_slow() -> None:
    wave = Wave()
    wave.links[1] = SLOW
    wave.run(60)
    assert wave.chain(9) == CHAIN


def test_a_slow_border_between_zones_makes_no_node_slow() -> None:
    wave = Wave(in_other_zone=range(5, 10))
    wave.uplinks[4] = SLOW
    wave.run(40)
    assert wave.chain(9) == CHAIN


def test_a_node_that_shares_its_parent_is_not_taken_for_slow() -> None:
    """Node 9 uploads to a later group, and to another zone."""
    wave = Wave()
    wave.join(node(11, zone="b"))
    wave.now = 10.0
    wave.join(10)
    wave.links[10], wave.received[10] = SLOW, 0.0
    wave.run(24)
    assert wave.parents(10, 11) == [9, 9]
    assert wave.peers(12)[0][0] == 10


def test_slow_nodes_move_to_the_end_one_by_one() -> None:
    """A slow ancestor hides the rate of a node."""
    wave = Wave()
    wave.links[3] = wave.links[4] = wave.links[7] = SLOW
    wave.run(8)
    assert wave.chain(3) == [2, 4, 5, 6, 7, 8, 9, 3]
    wave.run(24)
    assert wave.chain(9) == [2, 5, 6, 8, 9]


def test_a_slow_uplink_is_detected_after_three_slow_children() -> None:
    """Two children may be slow themselves. After the third the parent moves, and they return."""
    wave = Wave()
    wave.uplinks[4] = SLOW
    wave.run(16)
    assert wave.parents(5) == [9]
    wave.run(8)
    assert wave.parents(6) == [5]
    wave.run(8)
    assert wave.chain(4) == [2, 3, 7, 8, 9, 5, 6, 4]


@pytest.mark.parametrize("has_finished", [False, True])
def test_a_slow_node_counts_as_fast_when_it_speeds_up_or_starts_again(has_finished: bool) -> None:
    wave = Wave()
    wave.links[4] = SLOW
    wave.run(16)
    assert wave.chain(4) == [2, 3, 5, 6, 7, 8, 9, 4]
    if has_finished:
        wave.holds(4)
        wave.join(4)
    else:
        wave.links[4] = FAST
        wave.run(12)
    assert wave.peers(10)[0][0] == 4


@pytest.mark.parametrize("busy", [3, 4])
def test_progress_proves_nothing_while_another_blob_shares_a_link(busy: int) -> None:
    """This holds for the links of both the child and the parent."""
    wave = Wave()
    wave.plan(busy, digest=blob("other"))
    wave.links[4] = SLOW
    wave.run(24)
    wave.holds(busy, blob("other"))
    assert wave.chain(9) == CHAIN
    wave.run(8)
    assert wave.parents(4) == [9]
