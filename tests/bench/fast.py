"""Data-centre speed: CPU per byte, fast links, and registries that limit each connection.

    python -m tests.bench.fast
    python -m tests.bench.fast --rows cpu,limited --runs 1 --scale 0.25 --key without
    python -m tests.bench.fast --baseline OTHER/bin/eagle-node

Each row measures its baseline in the same run. A plain client receives, hashes and writes. H is its
CPU time for SHA-256 and C the rest, both in s/GB. The limits are meant for ``--scale 1`` on a quiet
machine. With ``--baseline`` another version of the program runs in turns with this one. Figures
whose limit is relative to that version have no limit without it.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from subprocess import CalledProcessError

from tests.bench import fast_pulls, fast_waves
from tests.bench.fast_figures import Figure, Samples, Trial, fast_report
from tests.bench.report import Report, bench
from tests.bench.wave import BROKEN
from tests.bench.wave_run import first_line
from tests.support.node import EAGLE_NODE, cluster_key


@dataclass(frozen=True, slots=True)
class Row:
    """An experiment."""

    measure: Callable[[Trial], Awaitable[list[Figure]]]
    has_variants: bool = True
    """Whether it runs for each version and key mode. If not, it runs this checkout's code."""


ROWS: Mapping[str, Row] = {
    "cpu": Row(fast_pulls.cpu),
    "pair": Row(fast_pulls.pair),
    "cold": Row(fast_pulls.cold),
    "limited": Row(fast_pulls.limited),
    "ranges": Row(fast_pulls.ranges),
    "small": Row(fast_pulls.small),
    "wave-1000": Row(partial(fast_waves.gigabit, runtime="http")),
    "wave-1000-discard": Row(partial(fast_waves.gigabit, runtime="discard")),
    "wave-100": Row(fast_waves.hundred_megabit),
    "wave-rtt": Row(fast_waves.delayed),
    "wave-20": Row(partial(fast_waves.slow, rate=20)),
    "wave-10": Row(partial(fast_waves.slow, rate=10)),
    "simulated": Row(fast_waves.simulated, has_variants=False),
    "control": Row(fast_waves.control, has_variants=False),
}
KEY_MODES = {"without": [False], "with": [True], "both": [False, True]}


@dataclass(frozen=True, slots=True)
class _Variant:
    has_key: bool
    is_other_version: bool


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Run the selected rows. Each run's figures go to standard error at once."""
    names = list(ROWS) if options.rows == "all" else options.rows.split(",")
    if unknown := set(names) - set(ROWS):
        raise SystemExit(f"--rows has no {', '.join(unknown)}: choose from {', '.join(ROWS)}")
    if options.key not in KEY_MODES:
        raise SystemExit(f"--key has no {options.key}: choose from {', '.join(KEY_MODES)}")
    ours: dict[str, Samples] = defaultdict(Samples)
    others: dict[str, Samples] = defaultdict(Samples)
    for name in names:
        for number in range(1, options.runs + 1):
            shared: dict[str, float] = {}
            for variant in _variants(ROWS[name], options):
                case = f"{name}, key" if variant.has_key else name
                samples = others[case] if variant.is_other_version else ours[case]
                with tempfile.TemporaryDirectory(dir=directory) as place:
                    trial = _trial(options, variant, number, Path(place), shared)
                    summary = await _add_run(samples, ROWS[name], trial)
                version = ", other version" if variant.is_other_version else ""
                print(f"{case}{version} {number}/{options.runs}: {summary}", file=sys.stderr)
    return fast_report(ours, others, vars(options))


def _variants(row: Row, options: argparse.Namespace) -> list[_Variant]:
    if not row.has_variants:
        return [_Variant(has_key=False, is_other_version=False)]
    versions = [False, True] if options.baseline else [False]
    return [_Variant(key, other) for key in KEY_MODES[options.key] for other in versions]


def _trial(
    options: argparse.Namespace,
    variant: _Variant,
    number: int,
    directory: Path,
    shared: dict[str, float],
) -> Trial:
    return Trial(
        number=number,
        directory=directory,
        program=(options.baseline,) if variant.is_other_version else EAGLE_NODE,
        key_flags=cluster_key(directory / "key") if variant.has_key else (),
        scale=options.scale,
        control_nodes=options.control_nodes,
        shared=shared,
    )


async def _add_run(samples: Samples, row: Row, trial: Trial) -> str:
    """Run a row once, and record its figures or its error; a line about it."""
    try:
        figures = await row.measure(trial)
    except (*BROKEN, CalledProcessError) as error:
        samples.errors.append(first_line(error))
        return f"aborted: {error}"
    samples.add(figures)
    return "; ".join(f"{figure.label} {figure.value:.2f}" for figure in figures)


if __name__ == "__main__":
    bench(
        measure,
        rows=("all", f"all, or some of {', '.join(ROWS)}"),
        runs=(3, "the medians are reported"),
        key=("both", "with, without or both: whether the nodes have a cluster key"),
        scale=(1.0, "factor of all sizes, for quick trials"),
        baseline=("", "the eagle-node executable of another version"),
        control_nodes=(100_000, "the largest site that this machine's tracker carries"),
    )
