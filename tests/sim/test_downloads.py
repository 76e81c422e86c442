"""Whole waves under faults, with the real choice of sources. A failure shows its schedule's log."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.sim.download_faults import (
    DIRECT_S,
    RATE,
    SIZE,
    Event,
    Fault,
    Host,
    Schedule,
    faulty,
    healthy,
)
from tests.sim.download_sim import TIMEOUTS, Wave
from tests.support.examples import seeds

_SEEDS = 250
"""Schedules in one test."""
_LIMIT_S = 300.0
_HOP_S = 0.5
_COST_S = dict.fromkeys(Fault, 13 * TIMEOUTS.source_s) | {
    Fault.DIES: 4 * TIMEOUTS.source_s,
    Fault.FREEZES: 5 * TIMEOUTS.source_s,
    Fault.CORRUPTS: 4 * TIMEOUTS.source_s,
    Fault.IS_BANNED: 0.0,
    Fault.TRACKER_DIES: 0.0,
    Fault.TRACKER_FREEZES: 2 * TIMEOUTS.source_s,
}
"""How long it may take to notice a fault, and to agree on the next source."""
_WAVE = Schedule(hosts=(Host(pulls_at=None), *[Host(pulls_at=0.0)] * 7))
"""Host 0 is the seeder, and the others form a chain below it."""


def max_seconds(schedule: Schedule) -> float:
    """A wave takes one slow download and its hops. Each fault adds its cost, and a new download.

    Without a tracker, the seeder sends the blob to each host.
    """
    slowest = min(schedule.origin_rate, *(each.rate / 2 for each in schedule.hosts))
    download_s = schedule.origin_delay_s + SIZE / slowest + _HOP_S * len(schedule.hosts) + 3
    last_start = max(each.pulls_at or 0.0 for each in schedule.hosts)
    faults_s = sum(_COST_S[each.fault] + each.lasts_s + download_s for each in schedule.events)
    if any(each.fault.name.startswith("TRACKER") for each in schedule.events):
        faults_s += len(schedule.hosts) * SIZE / min(each.rate for each in schedule.hosts)
    return last_start + download_s + faults_s


def max_copies(schedule: Schedule) -> float:
    """Faults of trackers and origins alone cost no copy. Without gossip no seeder is replaced."""
    faults = [each.fault for each in schedule.events]
    if not any(each.is_of_node for each in faults):
        return 1 + faults.count(Fault.TRACKER_DIES) + faults.count(Fault.TRACKER_FREEZES)
    return 1 + 2 * len(faults) if schedule.has_elections else len(schedule.hosts)


def judge(wave: Wave) -> None:
    schedule = wave.schedule
    story = "\n".join([f"seed {schedule.seed}: {schedule}", *wave.log])
    errors = {str(each.error) for each in wave.nodes if each.error is not None}
    has_origin = all(each.fault is not Fault.ORIGIN_DIES for each in schedule.events)
    assert errors <= (set() if has_origin else {"the origin is down"}), story
    assert wave.now <= max_seconds(schedule), story
    assert wave.origin_copies <= max_copies(schedule) + 1e-9, story


def with_fault(fault: Fault, host: int = 0, *, at: float = 2.0, lasts_s: float = 0.0) -> Wave:
    wave = Wave(replace(_WAVE, events=(Event(at, fault, host, lasts_s),))).run(_LIMIT_S)
    judge(wave)
    return wave


@pytest.mark.parametrize("first", range(0, 2 * _SEEDS, _SEEDS))
def test_no_load_on_a_healthy_cluster_is_taken_for_a_fault(first: int) -> None:
    for seed in seeds(first, _SEEDS):
        wave = Wave(healthy(seed)).run(_LIMIT_S)
        judge(wave)
        assert wave.blamed == [], "\n".join([f"seed {seed}", *wave.log])


@pytest.mark.parametrize("first", range(0, 8 * _SEEDS, _SEEDS))
def test_pulls_fail_only_with_their_origin_end_in_time_and_cost_few_copies(first: int) -> None:
    """``python -m tests.sim.download_sim SEED`` replays one."""
    for seed in seeds(first, _SEEDS):
        judge(Wave(faulty(seed)).run(_LIMIT_S))


def test_a_seed_replays() -> None:
    for seed in range(20):
        assert Wave(faulty(seed)).run(_LIMIT_S).log == Wave(faulty(seed)).run(_LIMIT_S).log


@pytest.mark.parametrize(
    ("fault", "timeouts"),
    [
        (Fault.DIES, 0.5),
        (Fault.CORRUPTS, 1),
        (Fault.FREEZES, 1.5),
        (Fault.TRICKLES, 1.5),
        (Fault.PRETENDS_TO_WAIT, 4.5),
    ],
)
def test_a_faulty_parent_costs_its_timeout_and_no_copy(fault: Fault, timeouts: float) -> None:
    """One that pretends to wait is also the first fallback of its grandchild."""
    wave = with_fault(fault, host=3)
    assert wave.now <= Wave(_WAVE).run(_LIMIT_S).now + timeouts * TIMEOUTS.source_s
    assert wave.origin_copies == pytest.approx(1)


@pytest.mark.parametrize("fault", [Fault.DIES, Fault.FREEZES])
def test_the_successor_of_a_seeder_fetches_only_the_rest(fault: Fault) -> None:
    assert with_fault(fault).origin_copies <= 1.25


@pytest.mark.parametrize("fault", [Fault.CORRUPTS, Fault.TRICKLES, Fault.PRETENDS_TO_WAIT])
def test_a_chain_does_not_try_a_seeder_that_fails_as_a_parent_node_by_node(fault: Fault) -> None:
    """It keeps its role. The fallback seeder is in the chain, and must not wait for its callers."""
    wave = with_fault(fault)
    assert wave.now <= 2 * DIRECT_S + 7 * TIMEOUTS.source_s
    assert wave.origin_copies <= 2


@pytest.mark.parametrize("host", [0, 3])
def test_a_short_pause_of_a_node_is_no_fault(host: int) -> None:
    assert with_fault(Fault.PAUSES, host, lasts_s=1.5).blamed == []


def test_a_node_that_was_paused_blames_nobody_for_that_time() -> None:
    assert with_fault(Fault.PAUSES, 7, lasts_s=100.0).blamed == []


def test_an_origin_that_is_slow_for_minutes_is_asked_once() -> None:
    wave = Wave(replace(_WAVE, origin_delay_s=100.0, origin_rate=RATE / 16)).run(_LIMIT_S)
    judge(wave)
    assert wave.blamed == []
