"""The rows of `tests.bench.fast` with many hosts: real waves, simulated ones, and the tracker."""

from __future__ import annotations

import asyncio
import json
import sys
from dataclasses import replace

from tests.bench.fast_figures import Figure, Trial, cpu_figures, memory_figure
from tests.bench.wave_cases import REAL_IMAGE
from tests.bench.wave_run import PullFailed, prepared_wave
from tests.bench.wave_scenario import Scenario
from tests.sim.fast_wave import wave_with_slow_hosts
from tests.support import MIB
from tests.support.images import Image
from tests.support.process import run

CONTROL_TIMEOUT_S = 3600


async def realistic(trial: Trial) -> list[Figure]:
    """Four hosts at 500 Mbit/s pull the realistic image."""
    scenario = Scenario(nodes=4, rate=500, runtime="discard")
    return await _wave(trial, scenario, await trial.realistic_image(), max_cpu_to_other=0.3)


async def squashed(trial: Trial) -> list[Figure]:
    """As `realistic`, with its bytes in one layer. The difference is what layers cost."""
    scenario = Scenario(nodes=4, rate=500, runtime="discard")
    return await _wave(trial, scenario, await trial.one_layer(250))


async def fast_origin(trial: Trial) -> list[Figure]:
    """As `realistic`, from a registry with four times the rate of a host.

    Packets then queue in a seeder's downlink, and delay the acknowledgements of its uploads.
    """
    scenario = Scenario(nodes=4, rate=500, origin_rate=2000, runtime="discard")
    return await _wave(trial, scenario, await trial.realistic_image())


async def fast(trial: Trial) -> list[Figure]:
    """Eight hosts at 200 Mbit/s pull one layer of 128 MiB."""
    scenario = Scenario(nodes=8, rate=200, runtime="discard")
    image = await trial.one_layer(128)
    return await _wave(trial, scenario, image, max_last=1.15, max_cpu_to_other=0.35)


async def layers(trial: Trial) -> list[Figure]:
    """containerd on eight hosts at 20 Mbit/s pulls 32 MiB in 14 layers."""
    scenario = Scenario(nodes=8, rate=20, runtime="containerd")
    image = await trial.images.random([trial.size(size / MIB / 2) for size in REAL_IMAGE])
    return await _wave(trial, scenario, image, max_last=1.15)


async def slow(trial: Trial) -> list[Figure]:
    """Eight hosts at 20 Mbit/s pull one layer of 32 MiB."""
    scenario = Scenario(nodes=8, rate=20, runtime="discard")
    return await _wave(trial, scenario, await trial.one_layer(32), max_last=1.08)


async def gigabit(trial: Trial) -> list[Figure]:
    """Four hosts at 1 Gbit/s pull one layer of 512 MiB."""
    scenario = Scenario(nodes=4, rate=1000, runtime="discard")
    return await _wave(trial, scenario, await trial.one_layer(512), max_last=1.3)


async def delayed(trial: Trial) -> list[Figure]:
    """Eight hosts at 50 Mbit/s, with 20 ms of round trip between any two, pull 64 MiB."""
    scenario = Scenario(nodes=8, rate=50, rtt=20, runtime="discard")
    return await _wave(trial, scenario, await trial.one_layer(64), max_last=1.2)


async def simulated(trial: Trial) -> list[Figure]:
    """40 and 1,000 hosts at 10 Gbit/s, one in 40 at a fifth of the rate. Each run has its seed."""
    figures = []
    for count in (40, max(80, round(1000 * trial.scale))):
        last = await asyncio.to_thread(wave_with_slow_hosts, count, trial.number)
        figures.append(Figure(f"last healthy of {count} to direct", last, at_most=1.4))
    return figures


async def control(trial: Trial) -> list[Figure]:
    """`tests.bench.control` without the cluster key, then with it."""
    without_ms = await _live_p99_ms(trial, "--no-cluster-key")
    with_ms = await _live_p99_ms(trial)
    return [
        Figure("p99 of live look-ups, ms", without_ms),
        Figure("with the key to that", with_ms / without_ms, at_most=2),
    ]


async def _wave(
    trial: Trial,
    scenario: Scenario,
    image: Image,
    *,
    max_last: float | None = None,
    max_cpu_to_other: float | None = None,
) -> list[Figure]:
    """Run ``scenario`` with the trial's program and key. Raises `PullFailed` if a host fails."""
    scenario = replace(scenario, program=trial.program, key=trial.has_key)
    async with prepared_wave(scenario, trial.directory, image) as wave:
        if not trial.direct:
            trial.direct.append(await wave.pull_directly())
        outcome = await wave.run(trial.direct[0])
    for pull in outcome.pulls:
        if pull.finished is None:
            raise PullFailed(f"{pull.node}: {pull.error}")
    busiest = max(each.total_s for each in outcome.cpu) / (image.size / 1e9)
    return [
        Figure("direct, s", outcome.direct_s),
        Figure("last host to direct", outcome.ratio, at_most=max_last),
        Figure("all cores: busy, %", 100 * outcome.busy_share),
        Figure("origin copies", outcome.origin_copies),
        *cpu_figures("a node", outcome.cpu, image.size, max_to_other=max_cpu_to_other),
        Figure("busiest node: CPU s/GB", busiest, max_to_other=max_cpu_to_other),
        memory_figure([outcome.peak_rss_mib]),
    ]


async def _live_p99_ms(trial: Trial, *flags: str) -> float:
    """The agents get a process of their own, because they need most of a core."""
    nodes = round(trial.control_nodes * trial.scale)
    argv = [sys.executable, "-m", "tests.bench.control", "--json", f"--nodes={nodes}", *flags]
    done = await run(argv, env={"TMPDIR": str(trial.disk)}, timeout=CONTROL_TIMEOUT_S)
    return float(json.loads(done.stdout)["result"]["live_look_ups_p99_ms"])
