"""Which seeders are asked in a cluster with several zones, and which zone is the nearest."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cluster.roles import role_holders
from eagle_node.cluster.swim.messages import Member, NodeMetadata, RawId
from eagle_node.common.net import Address
from eagle_node.common.wire import FIRST, SPOKEN, Versions
from eagle_node.config.values import Role
from eagle_node.download.nearest_zones import MEASURE_AGAIN_S, SAMPLE_SIZE, Race
from eagle_node.download.zones import Zones
from eagle_node.peer.protocol import NearestZone, Timing


def member(number: int, zone: str, wire_versions: Versions = SPOKEN, **meta: Any) -> Member:
    return Member(
        id=RawId(number.to_bytes(16)),
        address=Address(f"10.0.0.{number}", 14301),
        meta=NodeMetadata(zone=zone, wire_versions=wire_versions, **meta),
    )


MEMBERS = [member(number, zone) for number, zone in enumerate("aaaabbbbcccc", start=1)]
ZONE_AT = {each.address: each.meta.zone for each in MEMBERS}
elections = st.sets(st.sampled_from(list(ZONE_AT)), min_size=1, max_size=3)
keys = st.text("abc", min_size=1)
names = st.sampled_from("abc")


def seen_from(zone: str, elected: set[Address], members: list[Member] = MEMBERS) -> Zones:
    dead = [each for each in MEMBERS if each not in members]
    zones = Zones.of(zone, members, elected, dead=dead, cluster="default")
    assert zones is not None
    return zones


def zones_of(addresses: Iterable[Address]) -> str:
    return "".join(ZONE_AT[each] for each in addresses)


def test_one_zone_or_a_node_of_the_former_release_keeps_the_order_by_digest() -> None:
    assert Zones.of("a", MEMBERS[:4], set()) is None
    assert Zones.of("a", [*MEMBERS, member(20, "b", wire_versions=FIRST)], set()) is None


@given(elections, keys, names)
def test_all_zones_first_ask_the_same_two_seeders_of_the_nearest_zone(
    elected: set[Address], key: str, nearest: str
) -> None:
    orders = {own: seen_from(own, elected).for_blob(key, nearest) for own in "abc"}
    for own, order in orders.items():
        assert order[:2] == orders[nearest][:2]
        assert zones_of(order[:2]) == 2 * nearest
        assert own in zones_of(order[:5]), "it goes on if the nearest zone fails"
        assert elected <= set(order)
    assert orders[nearest][0] in elected or nearest not in zones_of(elected)


@given(elections, keys, names)
def test_an_unmeasured_origin_is_left_to_elected_seeders_of_the_own_zone_first(
    elected: set[Address], key: str, own: str
) -> None:
    first = seen_from(own, elected).for_blob(key, None)[0]
    assert first in elected
    assert ZONE_AT[first] == own or own not in zones_of(elected)


def test_a_node_that_must_not_or_cannot_seed_is_no_stand_in() -> None:
    unfit = [member(n, "b", lasting_impairments=("registry",)) for n in range(20, 30)]
    excluded = [member(n, zone, excluded_roles=("seeder",)) for n, zone in ((30, "b"), (31, "d"))]
    zones = seen_from("a", set(), [*MEMBERS, *unfit, *excluded])
    assert zones.seeders == seen_from("a", set()).seeders


@given(elections, keys, st.sampled_from(["a", None]))
def test_the_relay_of_a_zone_is_still_asked_when_the_zone_is_cut_off(
    elected: set[Address], key: str, known_later: str | None
) -> None:
    """Its nodes may not all know the nearest zone, and may have restarted."""
    before = seen_from("b", elected)
    relay = before.for_document(key, "a")[0]
    assert ZONE_AT[relay] == "b"
    assert set(zones_of(before.for_relay(key, "a"))) == {"a"}

    left = {each.node_id: each for each in MEMBERS[4:8]}
    fallbacks = role_holders(left, (), "default").addresses[Role.SEEDER]
    after = seen_from(
        "b", elected & {e.address for e in left.values()} or set(fallbacks), MEMBERS[4:8]
    )
    assert relay in after.for_document(key, known_later)[:2]
    assert after.for_relay(key, known_later) == []
    assert relay in fallbacks


@given(elections, keys)
def test_the_nearest_zone_needs_no_relay(elected: set[Address], key: str) -> None:
    zones = seen_from("a", elected)
    assert zones.for_document(key, "a") == zones.for_blob(key, "a")
    assert zones.for_relay(key, "a") == []


@pytest.mark.parametrize(
    ("timings", "incumbent", "winner"),
    [
        ([("b", 0.105), ("a", 0.002)], None, "a"),
        ([("a", 0.3), ("b", 0.105), ("a", 0.002)], None, "a"),
        ([("a", 0.03), ("b", 0.04)], "b", "b"),
        ([("a", 0.01), ("b", 0.04)], "b", "a"),
        ([("c", 0.5)], "b", "c"),
    ],
)
def test_the_best_timing_wins_unless_the_incumbent_is_about_as_fast(
    timings: list[tuple[str, float]], incumbent: str | None, winner: str
) -> None:
    race = Race(0.0, incumbent)
    assert race.result() is None
    for zone, seconds in timings:
        race.add(0.0, zone, Timing(seconds=seconds, size=SAMPLE_SIZE))
    assert race.result() == NearestZone(zone=winner)


def test_a_fast_zone_ends_the_race_soon_and_a_small_blob_decides_only_for_now() -> None:
    race = Race(0.0, None)
    race.add(0.1, "b", Timing(seconds=0.04, size=100))
    assert race.deadline == pytest.approx(0.5), "zone a may still be connecting"
    race.add(0.2, "a", Timing(seconds=0.001, size=100))
    assert race.deadline == pytest.approx(0.21)
    assert race.result() == NearestZone(zone="a", is_provisional=True)


def test_the_incumbent_does_not_lose_by_its_distance_from_the_tracker() -> None:
    race = Race(0.0, "far")
    race.add(0.02, "near", Timing(seconds=0.005, size=SAMPLE_SIZE))
    assert race.deadline == pytest.approx(1.02)
    race.add(0.3, "far", Timing(seconds=0.004, size=SAMPLE_SIZE))
    assert race.deadline <= 0.3, "no other zone is waited for"
    assert race.result() == NearestZone(zone="far")


def test_the_downloads_of_all_its_seeders_together_count_for_the_incumbent() -> None:
    race = Race(0.0, "busy")
    race.add(0.1, "idle", Timing(seconds=0.01, size=SAMPLE_SIZE))
    race.add(0.2, "busy", Timing(seconds=0.2, size=SAMPLE_SIZE))
    for seeder in (0, 0, 1):
        race.add_passive(0.3, MEMBERS[seeder].address, Timing(seconds=0.05, size=SAMPLE_SIZE))
    assert race.result() == NearestZone(zone="idle")
    assert race.deadline == pytest.approx(1.1), "the incumbent may still catch up"
    race.add_passive(0.4, MEMBERS[2].address, Timing(seconds=0.05, size=SAMPLE_SIZE))
    assert race.result() == NearestZone(zone="busy")


def test_fast_downloads_do_not_make_a_distant_incumbent_near() -> None:
    race = Race(0.0, "far", incumbent_best_s=0.16)
    race.add(0.1, "near", Timing(seconds=0.03, size=SAMPLE_SIZE))
    race.add_passive(0.3, MEMBERS[0].address, Timing(seconds=0.01, size=SAMPLE_SIZE))
    assert race.result() == NearestZone(zone="near")


def test_after_the_incumbent_has_missed_a_race_the_next_ones_back_off() -> None:
    ttls_s = [MEASURE_AGAIN_S]
    for incumbent in (None, "a", *["b"] * 7):
        race = Race(0.0, incumbent)
        race.add(0.0, "b", Timing(seconds=0.3, size=SAMPLE_SIZE))
        ttls_s.append(race.ttl_s(ttls_s[-1]))
    assert [each / 60 for each in ttls_s[1:]] == [60, 1, 2, 4, 8, 16, 32, 60, 60]


@pytest.mark.parametrize("incumbent", [None, "b"])
@pytest.mark.parametrize(("new_zones", "minutes"), [({"a", "b"}, 1), ({"b"}, 60), (set(), 60)])
def test_a_zone_that_misses_its_first_measurement_is_probed_again_soon(
    incumbent: str | None, new_zones: set[str], minutes: int
) -> None:
    """It may be the nearest: a new tracker knows no incumbent."""
    race = Race(0.0, incumbent)
    race.add(0.0, "b", Timing(seconds=0.3, size=SAMPLE_SIZE))
    assert race.ttl_s(MEASURE_AGAIN_S, new_zones) == 60 * minutes


def test_small_blobs_cause_no_early_measurement() -> None:
    """Their timings are so short that a distant zone never has one."""
    race = Race(0.0, None)
    race.add(0.0, "b", Timing(seconds=0.001, size=100))
    assert race.ttl_s(MEASURE_AGAIN_S, {"a", "b"}) == MEASURE_AGAIN_S
