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
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import aiohttp

from tests.bench.report import Limit, Report, bench
from tests.bench.wave_cases import CASES
from tests.bench.wave_clients import PullFailed
from tests.bench.wave_rig import rig
from tests.bench.wave_scenario import MBIT, MIB, TAR_BLOCK, Outcome, Scenario
from tests.bench.wave_table import Measured, median_run, table_report

LINK_OVERHEAD = 1.08
"""Link bytes per payload byte of one direct download (Ethernet, IP, TCP headers and acks), measured
on this rig; used where a direct baseline is computed."""
BROKEN = (AssertionError, ExceptionGroup, OSError, aiohttp.ClientError, PullFailed)
"""Exceptions that mean the test setup failed (`tests.support` fails with assertions)."""
WAVE = {
    "nodes": "",
    "rate": "Mbit/s of every node's link, each way",
    "origin_rate": "Mbit/s of the origin's link; 0: as the nodes'",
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
}
"""Fields of `Scenario` that are options."""
RIG = {
    "runtime": "the nodes' clients: http or containerd",
    "congestion_control": "all hosts'",
}
"""Options that also apply to cases."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Run the scenario that the options describe, or the named cases."""
    clients = {name: getattr(options, name) for name in RIG}
    clients["flags"] = tuple(shlex.split(options.flags))
    if options.cases:
        names = list(CASES) if options.cases == "all" else options.cases.split(",")
        cases = {name: CASES[name] for name in names}
        return table_report(
            {
                name: await _case(name, replace(case.scenario, **clients), options.runs, directory)
                for name, case in cases.items()
            }
        )
    layer = int(options.size * MIB / options.layers) // TAR_BLOCK * TAR_BLOCK
    chosen = {name: getattr(options, name) for name in WAVE}
    scenario = Scenario(**chosen, **clients, sizes=(layer,) * options.layers)
    return _report(scenario, [await _once(scenario, directory) for _ in range(options.runs)])


async def _once(scenario: Scenario, directory: Path) -> Outcome:
    with tempfile.TemporaryDirectory(dir=directory) as name:
        async with rig(scenario, Path(name)) as wave:
            return await wave.run()


async def _case(name: str, scenario: Scenario, runs: int, directory: Path) -> Measured:
    """Run a case several times, and record runs whose setup failed."""
    outcomes, broken = [], []
    for number in range(1, runs + 1):
        try:
            outcome = await _once(scenario, directory)
        except BROKEN as error:
            broken.append(_first_line(error))
            summary = broken[-1]
        else:
            outcomes.append(outcome)
            ratio = outcome.last_s / outcome.direct_s
            summary = f"D {outcome.direct_s:.2f} s, last / D {ratio:.3f}, failed {outcome.failed}"
        print(f"{name} {number}/{runs}: {summary}", file=sys.stderr, flush=True)
    return Measured(bars=CASES[name].bars, scenario=scenario, outcomes=outcomes, broken=broken)


def _first_line(error: BaseException) -> str:
    """The first line of an error, or of the first one in a group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {(str(error).splitlines() or [''])[0]}"


def _report(scenario: Scenario, outcomes: Sequence[Outcome]) -> Report:
    """The median run's figures, and a row for each of its nodes."""
    outcome = median_run(outcomes)
    origin_rate = scenario.origin_rate or scenario.rate
    from_origin = scenario.size * 8 * scenario.nodes / (origin_rate * MBIT)
    return Report(
        bench="wave",
        parameters={**asdict(scenario), "runs": len(outcomes)},
        limit=Limit(
            what=f"one direct download by the same client ({scenario.runtime}) on the idle rig",
            value=outcome.direct_s,
            unit="s",
        ),
        baseline={
            "what": "every node straight from the origin (computed from its link's rate)",
            "last_s": from_origin * LINK_OVERHEAD,
        },
        result={
            **_result(scenario, outcome),
            "ratios_of_all_runs": [each.last_s / each.direct_s for each in outcomes],
        },
        ratio=outcome.last_s / outcome.direct_s,
        columns=["node", "started s", "finished s", "took s", "/ direct", ""],
        rows=[
            [
                pull.node,
                *(
                    "-" if value is None else f"{value:.2f}"
                    for value in (pull.started, pull.finished, pull.took)
                ),
                "-" if pull.took is None else f"{pull.took / outcome.direct_s:.3f}",
                pull.fate or pull.error,
            ]
            for pull in outcome.pulls
        ],
    )


def _result(scenario: Scenario, outcome: Outcome) -> Mapping[str, Any]:
    took = outcome.finished
    return {
        "last_s": outcome.last_s,
        "median_s": statistics.median(took) if took else None,
        "p99_s": took[min(len(took) - 1, int(len(took) * 0.99))] if took else None,
        "origin_copies": outcome.origin_copies,
        "origin_requests": outcome.origin_requests,
        "seeder_copies": outcome.seeder_copies,
        "zone_copies": outcome.zone_copies,
        "failed": outcome.failed,
        "errors": {pull.node: pull.error for pull in outcome.pulls if pull.counts and pull.error},
        "peak_rss_mib": outcome.peak_rss_mib,
        "cpu_s_per_gb": outcome.cpu_s / (scenario.size * max(1, len(took)) / 1e9),
    }


if __name__ == "__main__":
    bench(
        measure,
        **{name: (getattr(Scenario(), name), text) for name, text in {**WAVE, **RIG}.items()},
        size=(64.0, "MiB of all layers together"),
        layers=(1, "equal layers, pulled at once"),
        flags=("", "extra flags for every node, in shell syntax"),
        cases=("", f"all, or some of {', '.join(CASES)}; instead of one wave of these options"),
        runs=(1, "the median is reported"),
    )
