"""What a row of `tests.bench.fast` gets and returns, and how its figures are judged."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from tests.bench.report import Limit, Report
from tests.bench.wave_scenario import TAR_BLOCK
from tests.support import MIB

MAX_RSS_MIB = 150
MAX_LOOP_TO_C = 0.3
"""The CPU time of a node's event loop, as a multiple of that of receiving and writing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """One run of a row, with one version of the program, with or without the cluster key."""

    number: int
    """Counts the runs from 1."""
    directory: Path
    program: tuple[str, ...]
    """The command that starts a node."""
    key_flags: tuple[str, ...]
    """The flags of the cluster key; empty without it."""
    scale: float
    control_nodes: int
    """Hosts of the site that `tests.bench.control` simulates, before scaling."""
    shared: dict[str, float]
    """Slow baselines that a run measures once for all versions and key modes."""

    def size(self, mib: float) -> int:
        """Bytes of a layer that has ``mib`` MiB at full scale."""
        return int(mib * self.scale * MIB) // TAR_BLOCK * TAR_BLOCK


@dataclass(frozen=True, slots=True)
class Figure:
    """A measured value. Without a limit it explains other figures."""

    label: str
    value: float
    at_most: float | None = None
    at_least: float | None = None
    max_to_other: float | None = None
    """The limit, as a multiple of the other version's value."""


def memory_figure(peaks_mib: Iterable[float]) -> Figure:
    """The largest of the nodes' peaks of resident memory."""
    return Figure("peak RSS of a node, MiB", max(peaks_mib), at_most=MAX_RSS_MIB)


@dataclass(slots=True)
class Samples:
    """All runs of a row with one version and key mode."""

    figures: dict[str, list[Figure]] = field(default_factory=lambda: defaultdict(list))
    """The runs of each figure, by label."""
    errors: list[str] = field(default_factory=list)
    """Why runs were aborted."""

    def add(self, figures: Iterable[Figure]) -> None:
        """Record one run."""
        for figure in figures:
            self.figures[figure.label].append(figure)

    def median(self, label: str) -> float | None:
        """A figure's median; None if it was not measured."""
        return _median(figure.value for figure in self.figures.get(label, ()))


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The medians of a figure and of its limit."""

    value: float
    limit: float | None
    is_minimum: bool
    other: float | None
    """The other version's median."""
    runs: list[float]

    @property
    def ratio(self) -> float:
        """Above 1 the limit is missed; 0 without a limit."""
        if self.limit is None:
            return 0.0
        return self.limit / self.value if self.is_minimum else self.value / self.limit

    def cells(self) -> list[object]:
        """Median, limit, outcome and the other version's median, for the table."""
        if self.limit is None:
            return [self.value, "", "", self.other]
        limit = f"{'>=' if self.is_minimum else '<='} {self.limit:.3g}"
        return [self.value, limit, "MISSED" if self.ratio > 1 else "met", self.other]


def judge(runs: Sequence[Figure], other: float | None) -> Verdict:
    """Judge the median of ``runs``. ``other`` is the median of the other version."""
    first = runs[0]
    limit = _median(figure.at_least or figure.at_most for figure in runs)
    if first.max_to_other is not None and other is not None:
        limit = first.max_to_other * other
    values = [figure.value for figure in runs]
    is_minimum = first.at_least is not None
    return Verdict(
        value=median(values), limit=limit, is_minimum=is_minimum, other=other, runs=values
    )


def fast_report(
    ours: Mapping[str, Samples], others: Mapping[str, Samples], parameters: Mapping[str, Any]
) -> Report:
    """One line per figure, by case. The ratio is that of the figure that is furthest off.

    A case in which a run was aborted counts as missed.
    """
    lines: list[list[object]] = []
    verdicts: dict[str, Verdict] = {}
    for case, samples in ours.items():
        other = others.get(case, Samples())
        for label, runs in samples.figures.items():
            verdict = judge(runs, other.median(label))
            verdicts[f"{case}: {label}"] = verdict
            lines.append([case, label, *verdict.cells()])
        lines += [[case, error, None, "", "MISSED", None] for error in samples.errors]
        lines += [[case, f"other version: {error}", None, "", "", None] for error in other.errors]
    broken = {case: samples.errors for case, samples in ours.items() if samples.errors}
    limits = {name: each.limit for name, each in verdicts.items() if each.limit is not None}
    return Report(
        parameters=parameters,
        limit=Limit("judged", len(limits), "figures"),
        baseline={name: each.other for name, each in verdicts.items() if each.other is not None},
        result={
            "missed": [*(name for name, each in verdicts.items() if each.ratio > 1), *broken],
            "medians": {name: each.value for name, each in verdicts.items()},
            "limits": limits,
            "runs": {name: each.runs for name, each in verdicts.items()},
            "broken": broken,
        },
        ratio=max((each.ratio for each in verdicts.values()), default=0.0),
        table=[["row", "figure", "median", "limit", "", "other version"], *lines],
    )


def _median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None
