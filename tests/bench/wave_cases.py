"""Named scenarios of the wave benchmark, their figures, and the threshold of each figure.

The nodes have a cluster key and elect their roles. They, their clients and the kernel's network
share two cores. The rates are low enough that the links are the limit.
D is one direct download by the same client on the idle network.

Measured elsewhere: 2 GiB through one node (`tests.bench.memory`), two nodes (`tests.bench.pair`),
1,000 nodes (``tests/sim``).
"""

from __future__ import annotations

import enum
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field

from tests.bench.report import Limit, Report
from tests.bench.wave_scenario import SLOWNESS, TAR_BLOCK, Outcome, Pull, Scenario
from tests.support import KIB, MIB

OWN_D = 1.2
"""The multiple of D that a node may take after its arrival, at any cluster size."""
WAVE_END = 1.1
"""A node may instead finish by this multiple of the wave's end, if that is later."""
AT_THE_START = 0.05
"""A node that arrives within this fraction of D counts as present from the start."""


class Figure(enum.Enum):
    """A metric of a run; lower is better. The value is its label in reports."""

    LAST = "last node / D"
    MEDIAN = "median node / D"
    FIRST_BYTE = "first byte later than direct, ms"
    ORIGIN = "origin bytes / image"
    SEEDER = "seeder uploads / image"
    BORDER = "bytes into the busiest zone / image"
    ARRIVALS = "worst node / max(1.2 D from its arrival, 1.1 x the wave's end)"
    FAST = "last fast node / D"
    SLOW = "last slow node / its own D (computed)"
    ELECTIONS = "elections of a leader"
    MOVED = "roles that moved"


THIRD = 64 * MIB // 3 // TAR_BLOCK * TAR_BLOCK
"""A third of 64 MiB, in whole tar blocks."""
REAL_IMAGE = tuple(
    kib * KIB for kib in (28160, 15360, 9216, 5120, 3072, 2048, 1280, 640, 320, 160, 80, 48, 24, 8)
)
"""Bytes of 14 layers, 64 MiB together: a base system, a language, its packages, small files."""

CASES: Mapping[str, tuple[Scenario, Mapping[Figure, float]]] = {
    "cold-20": (
        Scenario(rate=10),
        {Figure.LAST: 1.06, Figure.MEDIAN: 1.05, Figure.ORIGIN: 1.01, Figure.SEEDER: 1.05},
    ),
    "layers-3": (Scenario(rate=10, sizes=(THIRD,) * 3), {Figure.LAST: 1.15}),
    "layers-14": (Scenario(rate=10, sizes=REAL_IMAGE), {Figure.LAST: 1.3}),
    "cold-40": (Scenario(nodes=40, rate=5, sizes=(32 * MIB,)), {Figure.LAST: 1.15}),
    "fast-6": (Scenario(nodes=6, rate=50, sizes=(256 * MIB,)), {Figure.LAST: 1.08}),
    # D goes through the slow origin.
    "slow-origin": (Scenario(origin_rate=5, sizes=(32 * MIB,)), {Figure.LAST: 1.05}),
    "spread": (Scenario(spread=29), {Figure.ARRIVALS: 1.0}),
    "late": (Scenario(late=0.3), {Figure.ARRIVALS: 1.0}),
    "churn": (
        Scenario(killed=0.5, kill_seeder=True, kill_tracker=True, freeze=True),
        {Figure.LAST: 1.4},
    ),
    "unequal": (
        Scenario(rate=10, slow=0.25, sizes=(32 * MIB,)),
        {Figure.FAST: 1.15, Figure.SLOW: 1.15},
    ),
    "sudden": (Scenario(rate=10, slow=0.1, sudden=True), {Figure.FAST: 1.5, Figure.SLOW: 1.15}),
    "sudden-14": (
        Scenario(nodes=10, sizes=REAL_IMAGE, slow=0.2, sudden=True),
        {Figure.FAST: 1.5},
    ),
    # D goes through the border.
    "zones": (Scenario(nodes=16, zones=2, border=10), {Figure.LAST: 1.15, Figure.BORDER: 1.02}),
    "warm": (Scenario(rate=10, warm=True), {Figure.LAST: 1.05, Figure.ORIGIN: 0.0}),
    "warm-14": (
        Scenario(nodes=2, rate=1000, sizes=REAL_IMAGE, warm=True),
        {Figure.LAST: 1.2, Figure.ORIGIN: 0.0},
    ),
    "busy-hosts": (
        Scenario(nodes=5, rate=1000, sizes=(200 * KIB,) * 3, images=50, cores=0.1),
        {Figure.ORIGIN: 1.1, Figure.ELECTIONS: 0, Figure.MOVED: 0},
    ),
    "one-node": (Scenario(nodes=1), {Figure.LAST: 1.02, Figure.FIRST_BYTE: 50.0}),
}
"""Scenarios, and the most that their figures may be. No node may fail in any of them."""


def figures(scenario: Scenario, outcome: Outcome) -> Mapping[Figure, float | None]:
    """A run's figures. One that is missing or None was not measured, and misses its threshold."""
    if not outcome.survivors:
        return {}
    first_bytes = [pull.first_byte for pull in outcome.survivors if pull.first_byte is not None]
    first_byte_ms = None
    if first_bytes and outcome.direct_first_byte_s is not None:
        first_byte_ms = (max(first_bytes) - outcome.direct_first_byte_s) * 1000
    return {
        Figure.LAST: outcome.ratio,
        Figure.MEDIAN: statistics.median(outcome.finished) / outcome.direct_s,
        Figure.FIRST_BYTE: first_byte_ms,
        Figure.ORIGIN: outcome.origin_copies,
        Figure.SEEDER: outcome.seeder_copies,
        Figure.BORDER: max(outcome.zone_copies.values(), default=None),
        Figure.ELECTIONS: outcome.elections,
        Figure.MOVED: outcome.moved_leases,
        Figure.ARRIVALS: _arrivals(outcome),
        Figure.FAST: _worst(outcome.pulls[: scenario.slow_from], outcome.direct_s),
        # A slow link's direct download is computed, because it would take minutes.
        Figure.SLOW: _worst(outcome.pulls[scenario.slow_from :], outcome.direct_s * SLOWNESS),
    }


def _arrivals(outcome: Outcome) -> float | None:
    """Only nodes present at the start define the wave's end, and only `OWN_D` applies to them.

    Otherwise a late node would extend its own deadline.
    """
    start = AT_THE_START * outcome.direct_s
    ends = [pull.finished or 0.0 for pull in outcome.survivors if pull.started <= start]

    def allowed(pull: Pull) -> float:
        own = pull.started + OWN_D * outcome.direct_s
        return own if pull.started <= start else max(own, WAVE_END * max(ends))

    return max((p.finished or 0.0) / allowed(p) for p in outcome.survivors) if ends else None


def _worst(pulls: Iterable[Pull], direct_s: float) -> float | None:
    times = [pull.took for pull in pulls if not pull.excluded and pull.took is not None]
    return max(times) / direct_s if times else None


@dataclass(frozen=True, slots=True)
class Runs:
    """All runs of a case."""

    scenario: Scenario
    thresholds: Mapping[Figure, float]
    outcomes: list[Outcome] = field(default_factory=list)
    broken: list[str] = field(default_factory=list)
    """The errors of aborted runs."""


def cases_report(cases: Mapping[str, Runs]) -> Report:
    """One row per threshold. The ratio is the worst median divided by its threshold.

    A case misses all of its thresholds if a node has failed or a run was aborted.
    """
    ratios, missed = [0.0], []
    rows: list[list[object]] = []
    medians: dict[str, dict[str, float | None]] = {name: {} for name in cases}
    for name, runs in cases.items():
        failed = sum(outcome.failed for outcome in runs.outcomes)
        notes = [f"{failed} node(s) failed"] * bool(failed) + runs.broken[:1]
        for figure, threshold in runs.thresholds.items():
            values = [figures(runs.scenario, outcome).get(figure) for outcome in runs.outcomes]
            known = [value for value in values if value is not None]
            median = statistics.median(known) if known and known == values else None
            medians[name][figure.value], label = median, f"{name}: {figure.value}"
            if median is not None and threshold:
                ratios.append(median / threshold)
            if notes or median is None or median > threshold:
                missed.append(label)
            verdict = ", ".join(["MISSED" if label in missed else "met", *notes])
            rows.append([label, threshold, median, values, verdict])
    return Report(
        parameters={name: asdict(runs.scenario) for name, runs in cases.items()},
        limit=Limit("thresholds of the cases", len(rows), "thresholds"),
        baseline={
            "what": "one direct download by the same client in the same run, s",
            "direct_s": {name: [o.direct_s for o in runs.outcomes] for name, runs in cases.items()},
        },
        result={
            "missed": missed,
            "medians": medians,
            "failed": sum(each.failed for runs in cases.values() for each in runs.outcomes),
            "broken": [why for runs in cases.values() for why in runs.broken],
        },
        ratio=max(ratios),
        table=[["case", "at most", "median", "all runs", ""], *rows],
    )
