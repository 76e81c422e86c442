"""The cold wave: N nodes pull the same image at once, against one direct download.

    python -m tests.bench.wave --nodes 20 --rate 20 --size 64
    python -m tests.bench.wave --nodes 6 --rate 50 --runtime containerd
    python -m tests.bench.wave --cases cold-20,zones --runs 3
    python -m tests.bench.wave --cases all --runs 3

The limit is one direct download by the same client on the idle network, measured in the same run.
No node can be faster on links of the same rate. `tests.bench.wave_cases` defines the cases with
their sizes and thresholds.
"""

from __future__ import annotations

import argparse
import shlex
import statistics
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path

import aiohttp

from tests.bench.report import Limit, Report, bench
from tests.bench.wave_cases import CASES, Runs, cases_report
from tests.bench.wave_run import PullFailed, first_line, prepared_wave
from tests.bench.wave_scenario import MBIT, TAR_BLOCK, Outcome, Scenario
from tests.support import MIB

LINK_OVERHEAD = 1.08
"""Link bytes per payload byte of one direct download (Ethernet, IP, TCP headers and acks), measured
on these links; used where a direct baseline is computed."""
BROKEN = (AssertionError, ExceptionGroup, OSError, aiohttp.ClientError, PullFailed)
"""Exceptions that mean the test setup failed (`tests.support` fails with assertions)."""
WAVE = {
    "nodes": "",
    "rate": "Mbit/s of every node's link, each way",
    "origin_rate": "Mbit/s of the origin's link; 0: as the nodes'",
    "rtt": "milliseconds of round trip between any two hosts",
    "images": "images of that size, pulled at once",
    "cores": "CPU limit of each node during the wave; 0: none",
    "key": "nodes have a cluster key",
    "zones": "",
    "border": "Mbit/s of each zone's uplink; 0: not shaped",
    "spread": "seconds over which nodes arrive",
    "late": "share of nodes that arrive after half the wave",
    "slow": "share of nodes at a quarter of the rate",
    "sudden": "slow nodes become slow only when the wave begins",
    "killed": "share of nodes killed during the wave",
    "kill_seeder": "",
    "kill_tracker": "",
    "freeze": "stop one node during the wave",
    "elected": "nodes elect seeders and trackers",
    "warm": "the first node holds the image already",
    "watched": "ask for the roll-out each second, as the dashboard does",
}
"""Fields of `Scenario` that are options."""
SHARED = {
    "runtime": "the nodes' clients: http, containerd, or discard (does not hash)",
    "congestion_control": "all hosts'",
}
"""Options that also apply to cases."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Run the scenario that the options describe, or the named cases."""
    clients = {name: getattr(options, name) for name in SHARED}
    clients["flags"] = tuple(shlex.split(options.flags))
    if options.cases:
        names = list(CASES) if options.cases == "all" else options.cases.split(",")
        cases = {name: Runs(replace(CASES[name][0], **clients), CASES[name][1]) for name in names}
        for name, runs in cases.items():
            for number in range(1, options.runs + 1):
                summary = await _add_run(runs, directory)
                print(f"{name} {number}/{options.runs}: {summary}", file=sys.stderr, flush=True)
        return cases_report(cases)
    layer = int(options.size * MIB / options.layers) // TAR_BLOCK * TAR_BLOCK
    chosen = {name: getattr(options, name) for name in WAVE}
    scenario = Scenario(**chosen, **clients, sizes=(layer,) * options.layers)
    return _report(scenario, [await run_once(scenario, directory) for _ in range(options.runs)])


async def run_once(scenario: Scenario, directory: Path) -> Outcome:
    """Run one wave in a temporary directory below ``directory``."""
    with tempfile.TemporaryDirectory(dir=directory) as name:
        async with prepared_wave(scenario, Path(name)) as wave:
            return await wave.run()


async def _add_run(runs: Runs, directory: Path) -> str:
    """Run a case once, and record the outcome or the failed setup; a line about it."""
    try:
        outcome = await run_once(runs.scenario, directory)
    except BROKEN as error:
        runs.broken.append(first_line(error))
        return runs.broken[-1]
    runs.outcomes.append(outcome)
    return f"D {outcome.direct_s:.2f} s, last / D {outcome.ratio:.3f}, failed {outcome.failed}"


def _report(scenario: Scenario, outcomes: Sequence[Outcome]) -> Report:
    """The median run's figures, and a row for each of its nodes. Runs with a failure rank worst."""
    outcome = sorted(outcomes, key=lambda each: (each.failed, each.ratio))[len(outcomes) // 2]
    took, origin_rate = outcome.finished, scenario.origin_rate or scenario.rate
    what = f"one direct download by the same client ({scenario.runtime}) on the idle network"
    cpu_s = sum(each.total_s for each in outcome.cpu)
    rows = [
        [p.node, p.started, p.finished, p.took and p.took / outcome.direct_s, p.excluded or p.error]
        for p in outcome.pulls
    ]
    return Report(
        parameters={**asdict(scenario), "runs": len(outcomes)},
        limit=Limit(what, outcome.direct_s, "s"),
        baseline={
            "what": "every node straight from the origin (computed from its link's rate)",
            "last_s": scenario.size * 8 * scenario.nodes / (origin_rate * MBIT) * LINK_OVERHEAD,
        },
        result={
            "last_s": outcome.last_s,
            "median_s": statistics.median(took) if took else None,
            "p99_s": took[int(len(took) * 0.99)] if took else None,
            "origin_copies": outcome.origin_copies,
            "origin_requests": outcome.origin_requests,
            "seeder_copies": outcome.seeder_copies,
            "zone_copies": outcome.zone_copies,
            "elections": outcome.elections,
            "moved_leases": outcome.moved_leases,
            "failed": outcome.failed,
            "errors": {p.node: p.error for p in outcome.pulls if p.error and not p.excluded},
            "peak_rss_mib": outcome.peak_rss_mib,
            "cpu_s_per_gb": cpu_s / (scenario.size * max(1, len(took)) / 1e9),
            "ratios_of_all_runs": [each.ratio for each in outcomes],
        },
        ratio=outcome.ratio,
        table=[["node", "started s", "finished s", "took / direct", ""], *rows],
    )


if __name__ == "__main__":
    bench(
        measure,
        **{name: (getattr(Scenario(), name), text) for name, text in {**WAVE, **SHARED}.items()},
        size=(64.0, "MiB of all layers together"),
        layers=(1, "equal layers, pulled at once"),
        flags=("", "extra flags for every node, in shell syntax"),
        cases=("", f"all, or some of {', '.join(CASES)}; instead of one wave of these options"),
        runs=(1, "the median is reported"),
    )
