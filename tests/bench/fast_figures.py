"""What a row of `tests.bench.fast` gets and returns, and how its figures are judged."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean, median
from typing import Any

from tests.bench.report import Limit, Report
from tests.bench.usage import Cpu
from tests.bench.wave_scenario import TAR_BLOCK, Pull
from tests.support import KIB, MIB
from tests.support.images import Image, files_image, random_image
from tests.support.layers import SMALLEST_LAYER

MAX_RSS_MIB = 150
REALISTIC_LAYERS = (
    *(28 * MIB, 3 * KIB, 15 * MIB, 100, 44 * MIB, 300, 7 * MIB, 40 * KIB),
    *(150 * MIB, 3 * MIB, 900, 2 * MIB, 700 * KIB, 250 * KIB, 12 * KIB),
)
"""Bytes of 15 layers, 250 MiB together: a base system, packages, a program, and small files."""


class Images:
    """Builds each image once, below a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._built: dict[tuple[object, ...], Image] = {}

    async def random(self, sizes: Sequence[int]) -> Image:
        """An image whose layers have these sizes, and do not compress."""
        key = tuple(sizes)
        if key not in self._built:
            layout = self._directory / str(len(self._built))
            self._built[key] = await asyncio.to_thread(random_image, layout, sizes)
        return self._built[key]

    async def of_files(self, sizes: Sequence[int], *, count: int = 1) -> list[Image]:
        """Different images of tar.gz layers with about these sizes. They share one layout."""
        layout = self._directory / f"files-{sum(sizes)}"
        keys = [(layout, number) for number in range(count)]
        for number, key in enumerate(keys):
            if key not in self._built:
                self._built[key] = await asyncio.to_thread(
                    files_image, layout, sizes, seed=str(number), cuts_files=True
                )
        return [self._built[key] for key in keys]


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """One run of a row, with one version of the program."""

    number: int
    """Counts the runs from 1."""
    directory: Path
    """An empty directory on a tmpfs."""
    disk: Path
    """An empty directory among the machine's temporary files."""
    program: tuple[str, ...]
    """The command that starts a node."""
    has_key: bool
    scale: float
    control_nodes: int
    """Hosts of the site that `tests.bench.control` simulates, before scaling."""
    images: Images
    direct: list[Pull]
    """The row's direct download, once a run has measured it. Only for rows that a link limits."""

    def size(self, mib: float) -> int:
        """Bytes of a layer that has ``mib`` MiB at full scale."""
        return max(SMALLEST_LAYER, int(mib * self.scale * MIB) // TAR_BLOCK * TAR_BLOCK)

    async def one_layer(self, mib: float) -> Image:
        """An image whose only layer has ``mib`` MiB at full scale."""
        return await self.images.random([self.size(mib)])

    async def realistic_image(self) -> Image:
        """An image with `REALISTIC_LAYERS`. Only layers above 1 MiB are scaled."""
        sizes = [size if size <= MIB else self.size(size / MIB) for size in REALISTIC_LAYERS]
        (image,) = await self.images.of_files(sizes)
        return image


@dataclass(frozen=True, slots=True)
class Figure:
    """A measured value. Without a limit it explains other figures."""

    label: str
    value: float
    at_most: float | None = None
    max_to_other: float | None = None
    """The upper limit, as a multiple of the other version's value."""
    min_to_other: float | None = None
    """The lower limit, likewise."""


def memory_figure(peaks_mib: Iterable[float]) -> Figure:
    """The largest of the nodes' peaks of resident memory."""
    return Figure("peak RSS of a node, MiB", max(peaks_mib), at_most=MAX_RSS_MIB)


def cpu_figures(
    who: str, used: Sequence[Cpu], size: int, *, max_to_other: float | None = None
) -> list[Figure]:
    """CPU s/GB of nodes that have each moved ``size`` bytes: the mean, and the busiest thread."""
    gb = size / 1e9
    total = mean(each.total_s for each in used) / gb
    user = mean(each.user_s for each in used) / gb
    return [
        Figure(f"{who}: CPU s/GB", total, max_to_other=max_to_other),
        Figure(f"{who}: user", user),
        Figure(f"{who}: system", total - user),
        Figure(f"{who}: event loop", mean(each.loop_s for each in used) / gb),
        Figure(f"{who}: busiest thread", max(each.busiest_thread_s for each in used) / gb),
    ]


@dataclass(slots=True)
class Samples:
    """All runs of a row with one version."""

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
    limit_to_other: float | None
    """The limit as a multiple of `other`, if it is defined so."""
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
        """Both versions' medians, their ratio, the limit and the outcome, for the table."""
        values = [self.value, self.other, self.value / self.other if self.other else None]
        if self.limit is None:
            return [*values, "", ""]
        limit = f"{self.limit_to_other:g} x other" if self.limit_to_other else f"{self.limit:g}"
        sign = ">=" if self.is_minimum else "<="
        return [*values, f"{sign} {limit}", "MISSED" if self.ratio > 1 else "met"]


def judge(runs: Sequence[Figure], other: float | None) -> Verdict:
    """Judge the median of ``runs``. ``other`` is the median of the other version."""
    first = runs[0]
    limit = first.at_most
    limit_to_other = first.max_to_other or first.min_to_other
    if limit_to_other and other is not None:
        limit = limit_to_other * other
    values = [figure.value for figure in runs]
    return Verdict(
        value=median(values),
        limit=limit,
        limit_to_other=limit_to_other,
        is_minimum=first.min_to_other is not None,
        other=other,
        runs=values,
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
        lines += [[case, error, None, None, None, "", "MISSED"] for error in samples.errors]
        lines += [
            [case, f"other version: {error}", None, None, None, "", ""] for error in other.errors
        ]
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
        table=[["row", "figure", "median", "other version", "ratio", "limit", ""], *lines],
    )


def _median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None
