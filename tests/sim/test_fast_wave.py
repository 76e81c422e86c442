"""Waves at 10 Gbit/s. Times are in direct downloads, which take 3.4 s."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.sim.fast_wave import FAST, fast_fleet, last_healthy, wave_with_slow_hosts
from tests.sim.plan_sim import Simulation
from tests.sim.test_plan import slow, took


@pytest.mark.parametrize(
    ("count", "seed"), [(40, 1), (40, 2), (1000, 1), *(slow(1000, seed) for seed in range(2, 6))]
)
@pytest.mark.slow
def test_one_slow_host_in_forty_delays_the_others_little(count: int, seed: int) -> None:
    assert wave_with_slow_hosts(count, seed) <= 1.4


@pytest.mark.parametrize("fault", ["rate", "upload_rate"])
def test_the_first_host_is_left_within_a_second_when_it_becomes_slow(fault: str) -> None:
    hosts = fast_fleet(40)
    first = min(hosts[1:], key=lambda host: host.joins)
    setattr(first, fault, FAST.rate / 5)
    first.slows_at = 1.0
    assert last_healthy(hosts) <= 1.1 + 1.0 / FAST.direct_s


@pytest.mark.slow
def test_a_slow_registry_causes_no_report() -> None:
    wave = Simulation(fast_fleet(40), replace(FAST, origin_rate=FAST.rate / 3)).run(20)
    assert (len(wave.finished), wave.report_count) == (40, 0)


@pytest.mark.parametrize("count", [1, 2, 8, 40])
@pytest.mark.slow
def test_a_seeder_that_is_the_bottleneck_uploads_one_copy(count: int) -> None:
    """Its registry is faster than its uplink, so each of its children falls behind it."""
    hosts = fast_fleet(count)
    hosts[0].upload_rate = FAST.rate / 3
    wave = Simulation(hosts, FAST).run(20)
    assert len(wave.finished) == count
    assert took(wave) <= 1.1 * 3
    assert wave.seeder_copies <= 1.05
