"""The rows of `tests.bench.fast` with many hosts: real waves, simulated ones, and the tracker."""

from __future__ import annotations

import asyncio
import json
import sys
from dataclasses import replace

from tests.bench.fast_figures import MAX_LOOP_TO_C, Figure, Trial, memory_figure
from tests.bench.fast_hosts import hosts
from tests.bench.wave import run_once
from tests.bench.wave_cases import CASES
from tests.bench.wave_cases import Figure as WaveFigure
from tests.bench.wave_run import PullFailed
from tests.bench.wave_scenario import Outcome, Scenario
from tests.sim.fast_wave import wave_with_slow_hosts
from tests.support.process import run

CONTROL_TIMEOUT_S = 3600


async def gigabit(trial: Trial, runtime: str) -> list[Figure]:
    """Four hosts at 1 Gbit/s. Where the CPU is the limit, four plain clients are the baseline.

    With ``runtime`` ``http`` nodes and clients both hash, which is twice the baseline's hashing.
    """
    scenario = Scenario(nodes=4, rate=1000, sizes=(trial.size(512),), runtime=runtime)
    gb = scenario.size / 1e9
    async with hosts(trial, scenario.size) as here:
        await here.prepare_memory(scenario.nodes)
        plain = await here.plain_client(clients=scenario.nodes)
    c = (plain.cpu_s["client"] - plain.hashing_s) / scenario.nodes / gb
    outcome = await _wave(trial, scenario)
    baseline_s = max(outcome.direct_s, plain.seconds)
    return [
        Figure("four plain clients, s", plain.seconds),
        Figure("last host to the larger", outcome.last_s / baseline_s, at_most=1.3),
        Figure("busiest loop, s/GB", outcome.loop_cpu_s / gb, at_most=MAX_LOOP_TO_C * c),
        *_figures(scenario, outcome),
    ]


async def hundred_megabit(trial: Trial) -> list[Figure]:
    """Eight hosts at 100 Mbit/s, with a blob that takes under three seconds."""
    scenario = Scenario(nodes=8, rate=100, sizes=(trial.size(32),))
    return _figures(scenario, await _wave(trial, scenario), max_last=1.2)


async def delayed(trial: Trial) -> list[Figure]:
    """Eight hosts at 50 Mbit/s, with 20 ms of round trip between any two."""
    scenario = Scenario(nodes=8, rate=50, rtt=20, sizes=(trial.size(64),))
    return _figures(scenario, await _wave(trial, scenario), max_last=1.2)


async def slow(trial: Trial, rate: float) -> list[Figure]:
    """The case ``cold-20`` at ``rate`` Mbit/s: its limit holds, at half the other version's CPU."""
    scenario, limits = CASES["cold-20"]
    scenario = replace(scenario, rate=rate, sizes=(trial.size(64),))
    outcome = await _wave(trial, scenario)
    return _figures(scenario, outcome, max_last=limits[WaveFigure.LAST], max_cpu_to_other=0.5)


async def simulated(trial: Trial) -> list[Figure]:
    """40 and 1,000 hosts at 10 Gbit/s, one in 40 at a fifth of the rate. Each run has its seed."""
    figures = []
    for count in (40, max(80, round(1000 * trial.scale))):
        last = await asyncio.to_thread(wave_with_slow_hosts, count, trial.number)
        figures.append(Figure(f"last healthy of {count} to direct", last, at_most=1.4))
    return figures


async def control(trial: Trial) -> list[Figure]:
    """`tests.bench.control` without the cluster key, then with it."""
    without_ms = await _live_p99_ms(trial)
    with_ms = await _live_p99_ms(trial, "--cluster-key")
    return [
        Figure("p99 of live look-ups, ms", without_ms),
        Figure("with the key to that", with_ms / without_ms, at_most=2),
    ]


async def _wave(trial: Trial, scenario: Scenario) -> Outcome:
    """Run ``scenario`` with the trial's program and key. Raises `PullFailed` if a host fails."""
    scenario = replace(scenario, program=trial.program, flags=trial.key_flags)
    outcome = await run_once(scenario, trial.directory)
    for pull in outcome.pulls:
        if pull.finished is None:
            raise PullFailed(f"{pull.node}: {pull.error}")
    return outcome


def _figures(
    scenario: Scenario,
    outcome: Outcome,
    *,
    max_last: float | None = None,
    max_cpu_to_other: float | None = None,
) -> list[Figure]:
    cpu_s_per_gb = outcome.cpu_s / (scenario.nodes * scenario.size / 1e9)
    return [
        Figure("direct, s", outcome.direct_s),
        Figure("last host to direct", outcome.ratio, at_most=max_last),
        Figure("origin copies", outcome.origin_copies),
        Figure("CPU of a node, s/GB", cpu_s_per_gb, max_to_other=max_cpu_to_other),
        memory_figure([outcome.peak_rss_mib]),
    ]


async def _live_p99_ms(trial: Trial, *flags: str) -> float:
    """The agents get a process of their own, because they need most of a core."""
    nodes = round(trial.control_nodes * trial.scale)
    argv = [sys.executable, "-m", "tests.bench.control", "--json", f"--nodes={nodes}", *flags]
    done = await run(argv, env={"TMPDIR": str(trial.directory)}, timeout=CONTROL_TIMEOUT_S)
    return float(json.loads(done.stdout)["result"]["live_look_ups_p99_ms"])
