"""The acceptance table: the medians of each case's runs against their thresholds."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass

from tests.bench.report import Limit, Report
from tests.bench.wave_judges import Figure, judge
from tests.bench.wave_scenario import Outcome, Scenario


def median_run(outcomes: Sequence[Outcome]) -> Outcome:
    """The median run. Runs with a failed node rank worst."""
    return sorted(outcomes, key=lambda each: each.rank)[len(outcomes) // 2]


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """All runs of a case."""

    bars: Mapping[Figure, float]
    scenario: Scenario
    outcomes: Sequence[Outcome]
    broken: Sequence[str]
    """The errors of aborted runs."""

    @property
    def failed(self) -> int:
        """Nodes that did not get the image, over all runs."""
        return sum(outcome.failed for outcome in self.outcomes)

    def values(self, figure: Figure) -> list[float | None]:
        """By run."""
        return [judge(figure, self.scenario, outcome) for outcome in self.outcomes]

    def median(self, figure: Figure) -> float | None:
        """None if a run could not measure it."""
        values = self.values(figure)
        known = [value for value in values if value is not None]
        return statistics.median(known) if known and len(known) == len(values) else None

    @property
    def missed(self) -> list[Figure]:
        """Thresholds that the median exceeds; all of them if a node failed or a run aborted."""
        medians = {figure: self.median(figure) for figure in self.bars}
        return [
            figure
            for figure, median in medians.items()
            if self.failed or self.broken or median is None or median > self.bars[figure]
        ]


def table_report(cases: Mapping[str, Measured]) -> Report:
    """One row per threshold. The ratio is the worst median divided by its threshold."""
    ratios, rows = [0.0], []
    for name, measured in cases.items():
        for figure, bar in measured.bars.items():
            median = measured.median(figure)
            if median is not None and bar:
                ratios.append(median / bar)
            words = ["MISSED" if figure in measured.missed else "met"]
            words += [f"{measured.failed} node(s) failed"] * bool(measured.failed)
            words += [f"a run broke: {why}" for why in measured.broken[:1]]
            values = map(_number, measured.values(figure))
            cells = [f"{bar:g}", _number(median), " ".join(values), ", ".join(words)]
            rows.append([f"{name}: {figure.value}", *cells])
    return Report(
        bench="wave",
        parameters={name: asdict(measured.scenario) for name, measured in cases.items()},
        limit=Limit(what="bars of the acceptance table", value=len(rows), unit="bars"),
        baseline={
            "what": "one direct download by the same client in the same run, s",
            "direct_s": {name: [o.direct_s for o in m.outcomes] for name, m in cases.items()},
        },
        result={
            "missed": [f"{name}: {each.value}" for name, m in cases.items() for each in m.missed],
            "medians": {
                name: {figure.value: measured.median(figure) for figure in measured.bars}
                for name, measured in cases.items()
            },
            "failed": sum(measured.failed for measured in cases.values()),
            "broken": [why for measured in cases.values() for why in measured.broken],
        },
        ratio=max(ratios),
        columns=["case", "at most", "median", "all runs", ""],
        rows=rows,
    )


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f}" if abs(value) < 10 else f"{value:.0f}"
