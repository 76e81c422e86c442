"""Whole waves, planned by the real tracker logic, over simulated links.

Times are in direct downloads: what one node alone would need from the registry.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from functools import partial

import pytest
from msgspec.structs import replace

from tests.sim.plan_model import RATE, Host, Network, fleet
from tests.sim.plan_sim import STALL_S, Simulation
from tests.support import MIB

EVEN = Network(hop_s=0.1, level_s=0.1)
"""Every hop has the same delay, regardless of the number of children."""
REAL = Network()
"""A node with two children has the delay that was measured on real nodes."""
slow = partial(pytest.param, marks=pytest.mark.slow)


def run(hosts: list[Host], network: Network = EVEN) -> Simulation:
    """A wave in which every node that lives gets the blob."""
    wave = Simulation(hosts, network).run(60 + 10 * network.direct_s)
    assert all(wave.done[at] for at, host in enumerate(hosts) if host.dies == math.inf)
    return wave


def took(wave: Simulation, numbers: Iterable[int] | None = None) -> float:
    """When the last of some hosts, or of all, had the blob."""
    times = [wave.finished[at] for at in (wave.finished if numbers is None else numbers)]
    return max(times, default=0.0) / wave.network.direct_s


def unequal(count: int, slow_count: int, seed: int, zones: int = 1) -> tuple[list[Host], set[int]]:
    """A fleet that announces no rates, and its fast nodes: four times as fast as the rest."""
    hosts, numbers = fleet(count, rate=0, seed=seed, zones=zones), range(1, count + 1)
    for at in random.Random(seed).sample(numbers, slow_count):
        hosts[at].rate = RATE / 4
    return hosts, {at for at in numbers if not hosts[at].rate}


@pytest.mark.parametrize(
    ("count", "rate", "network", "limit"),
    [
        (1, 0, EVEN, 1.05),
        (20, RATE, REAL, 1.1),
        (200, RATE, EVEN, 1.1),
        pytest.param(200, 0, EVEN, 1.2, id="unknown rates"),
        pytest.param(500, 0, EVEN, 1.2, id="unknown rates form more groups"),
        pytest.param(1000, RATE, REAL, 1.08 + 10 * REAL.level_s / REAL.direct_s, id="ten levels"),
        slow(1000, RATE, EVEN, 1.1),
        slow(1000, RATE, replace(REAL, size=256 * MIB), 1.1),
        slow(5000, RATE, replace(EVEN, size=256 * MIB), 1.1),
    ],
)
def test_a_cold_wave_takes_about_one_direct_download_and_one_copy_from_the_seeder(
    count: int, rate: int, network: Network, limit: float
) -> None:
    wave = run(fleet(count, rate=rate), network)
    assert took(wave) <= limit
    assert wave.seeder_copies <= 1.01


def test_a_small_blob_reaches_a_thousand_nodes_within_fifty_hops() -> None:
    wave = run(fleet(1000, rate=125_000_000), replace(EVEN, size=4 * MIB, rate=125e6))
    assert max(wave.finished.values()) <= 1.0 + 50 * EVEN.hop_s


@pytest.mark.parametrize(
    ("count", "zones", "border_rate"), [(200, 2, math.inf), (200, 3, math.inf), (100, 2, RATE)]
)
def test_each_border_is_crossed_once(count: int, zones: int, border_rate: float) -> None:
    """So a border as narrow as one link delays no node."""
    wave = run(fleet(count, zones=zones), replace(EVEN, border_rate=border_rate))
    assert wave.seeder_copies <= 1.01
    assert max(wave.zone_copies) <= 1.02
    assert took(wave) <= 1.25


@pytest.mark.parametrize("late", [range(101, 201), range(2, 201, 2)], ids=str)
@pytest.mark.slow
def test_nodes_that_join_halfway_are_not_slower_and_delay_no_other(late: range) -> None:
    hosts = fleet(200)
    for at in late:
        hosts[at].joins += EVEN.direct_s / 2
    wave = run(hosts)
    assert took(wave, set(range(1, 201)) - set(late)) <= 1.1
    assert took(wave) <= 0.5 + 1.2 + 1.0 / EVEN.direct_s


def test_nodes_that_join_one_by_one_each_take_one_direct_download() -> None:
    wave = run(hosts := fleet(200, within_s=EVEN.direct_s))
    assert max(end - hosts[at].joins for at, end in wave.finished.items()) <= 1.1 * EVEN.direct_s
    assert wave.seeder_copies <= 1.01


@pytest.mark.slow
def test_nodes_that_announce_a_low_rate_do_not_delay_fast_ones() -> None:
    hosts = fleet(200)
    for host in hosts[3::4]:
        host.rate, host.info = RATE // 4, replace(host.info, upload_rate=RATE // 4)
    wave = run(hosts)
    assert took(wave, (at for at in range(1, 201) if at % 4 != 3)) <= 1.15
    assert took(wave) <= 1.15 * 4


@pytest.mark.parametrize(
    ("count", "seed"),
    [(20, 0), (200, 1), slow(20, 1), slow(20, 2), slow(1000, 1)]
    + [slow(200, seed) for seed in range(2, 8)],
)
@pytest.mark.slow
def test_probed_slow_nodes_do_not_delay_fast_ones(count: int, seed: int) -> None:
    hosts, fast = unequal(count, count // 4, seed)
    wave = run(hosts, replace(EVEN, is_measured=True, seed=seed))
    assert took(wave, fast) <= 1.15
    assert took(wave) <= 1.15 * 4
    assert wave.seeder_copies <= 1.01


@pytest.mark.parametrize(
    ("count", "slow_count", "seed", "limit"),
    [(20, 0, 1, 1.08), (20, 5, 1, 1.6), slow(200, 4, 1, 1.3)]
    + [slow(20, 5, seed, 1.6) for seed in (2, 3)],
)
@pytest.mark.slow
def test_unprobed_slow_nodes_are_detected_during_the_wave(
    count: int, slow_count: int, seed: int, limit: float
) -> None:
    """They are detected one by one. Otherwise the wave would take four times as long."""
    hosts, fast = unequal(count, slow_count, seed)
    wave = run(hosts, Network(size=512 * MIB, hop_s=0.4, level_s=0.4, seed=seed))
    assert took(wave, fast) <= limit
    assert took(wave) <= 1.1 * 4
    assert wave.seeder_copies <= 1.15


@pytest.mark.slow
def test_slow_nodes_add_no_traffic_between_zones() -> None:
    hosts, fast = unequal(40, 10, 1, zones=2)
    wave = run(hosts, replace(EVEN, is_measured=True))
    assert max(wave.zone_copies) <= 1.02
    assert took(wave, fast) <= 1.5
    assert took(wave) <= 1.15 * 4


@pytest.mark.parametrize("seed", [1, slow(2), slow(3)])
def test_noisy_probes_delay_only_the_nodes_that_seem_slow(seed: int) -> None:
    """Probes report 20 to 100 % of the true rate. Nine in ten nodes are not delayed."""
    wave = run(
        fleet(200, rate=0), replace(EVEN, is_measured=True, min_probe_fraction=0.2, seed=seed)
    )
    assert sorted(wave.finished.values())[180] <= 1.15 * EVEN.direct_s
    assert took(wave) <= 1.3


@pytest.mark.parametrize("seed", [0, slow(1), slow(2)])
def test_the_others_hardly_lose_time_when_half_of_the_processes_die(seed: int) -> None:
    hosts = fleet(200, seed=seed)
    for at in random.Random(seed).sample(range(1, 201), 100):
        hosts[at].dies = 0.4 * EVEN.direct_s
    wave = run(hosts)
    assert took(wave) <= 1.4
    assert wave.seeder_copies <= 1.1


def test_a_silent_death_costs_its_descendants_one_stall() -> None:
    hosts = fleet(100)
    hosts[10].dies, hosts[10].is_silent = 8.0, True
    assert took(run(hosts)) <= 1.1 + 2 * STALL_S / EVEN.direct_s


def test_a_wave_uses_an_existing_holder_instead_of_the_seeder() -> None:
    hosts = fleet(100)
    hosts[50].is_warm = True
    wave = run(hosts)
    assert took(wave) <= 1.1
    assert wave.seeder_copies == 0.0
