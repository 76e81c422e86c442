"""Data-centre speed, as installed: CPU per byte, fast links, images of many layers.

    python -m tests.bench.fast --baseline OTHER/bin/eagle-node
    python -m tests.bench.fast --rows pair,image --runs 1 --scale 0.25

The nodes have a cluster key and elect their roles. Their caches are on a tmpfs, and clients discard
the bytes, unless a row says otherwise. The limits are meant for ``--scale 1`` on a quiet machine.
With ``--baseline`` release 0.2.0, or another version, runs in turns with this one. Figures whose
limit is relative to that version have no limit without it.
"""

from __future__ import annotations

import argparse
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from subprocess import CalledProcessError
from tempfile import TemporaryDirectory

from tests.bench import fast_files, fast_pulls, fast_waves
from tests.bench.fast_figures import Figure, Images, Samples, Trial, fast_report
from tests.bench.report import Report, bench
from tests.bench.usage import TMPFS
from tests.bench.wave import BROKEN
from tests.bench.wave_run import first_line
from tests.bench.wave_scenario import Pull

PROGRAM = str(Path(sys.executable).with_name("eagle-node"))
"""This checkout's executable, so that both versions start in the same way."""


@dataclass(frozen=True, slots=True)
class Row:
    """An experiment."""

    measure: Callable[[Trial], Awaitable[list[Figure]]]
    has_versions: bool = True
    """Whether it runs for each version. If not, it runs this checkout's code."""


MAIN_ROWS: Mapping[str, Row] = {
    "pair": Row(fast_pulls.pair),
    "cold": Row(fast_pulls.cold),
    "image": Row(fast_waves.realistic),
    "wave-200": Row(fast_waves.fast),
    "small": Row(fast_pulls.small),
    "layers": Row(fast_waves.layers),
    "idle": Row(fast_pulls.idle),
    "wave-20": Row(fast_waves.slow),
    "disk": Row(fast_pulls.disk),
}
ROWS: Mapping[str, Row] = {
    **MAIN_ROWS,
    "window": Row(fast_pulls.window),
    "damaged": Row(fast_pulls.damaged),
    "squashed": Row(fast_waves.squashed),
    "files": Row(fast_files.get),
    "preheat": Row(fast_files.preheat),
    "fast-origin": Row(fast_waves.fast_origin),
    "limited": Row(fast_pulls.limited),
    "ranges": Row(fast_pulls.ranges),
    "wave-1000": Row(fast_waves.gigabit),
    "wave-rtt": Row(fast_waves.delayed),
    "simulated": Row(fast_waves.simulated, has_versions=False),
    "control": Row(fast_waves.control, has_versions=False),
}


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Run the selected rows. Each run's figures go to standard error at once."""
    names = list(ROWS) if options.rows == "all" else options.rows.split(",")
    if unknown := set(names) - set(ROWS):
        raise SystemExit(f"--rows has no {', '.join(unknown)}: choose from {', '.join(ROWS)}")
    ours: dict[str, Samples] = defaultdict(Samples)
    others: dict[str, Samples] = defaultdict(Samples)
    with TemporaryDirectory(prefix="eagle-fast-", dir=TMPFS) as memory:
        images = Images(Path(memory, "images"))
        for name in names:
            direct: list[Pull] = []
            for number, is_other in _turns(ROWS[name], options):
                with (
                    TemporaryDirectory(dir=memory) as own,
                    TemporaryDirectory(dir=directory) as disk,
                ):
                    trial = Trial(
                        number=number,
                        directory=Path(own),
                        disk=Path(disk),
                        program=(options.baseline if is_other else PROGRAM,),
                        has_key=options.key,
                        scale=options.scale,
                        control_nodes=options.control_nodes,
                        images=images,
                        direct=direct,
                    )
                    samples = others[name] if is_other else ours[name]
                    summary = await _add_run(samples, ROWS[name], trial)
                version = ", other version" if is_other else ""
                print(f"{name}{version} {number}/{options.runs}: {summary}", file=sys.stderr)
    return fast_report(ours, others, vars(options))


def _turns(row: Row, options: argparse.Namespace) -> list[tuple[int, bool]]:
    """The number of each run, and whether it is the other version's.

    The versions go first in turns, so that neither always has the same predecessor.
    """
    versions = [False, True] if options.baseline and row.has_versions else [False]
    turns = []
    for number in range(1, options.runs + 1):
        turns += [(number, is_other) for is_other in versions]
        versions.reverse()
    return turns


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
        rows=(",".join(MAIN_ROWS), f"all, or some of {', '.join(ROWS)}"),
        runs=(3, "the medians are reported"),
        key=(True, "the nodes have a cluster key"),
        scale=(1.0, "factor of all sizes, for quick trials"),
        baseline=("", "the eagle-node executable of another version"),
        control_nodes=(100_000, "the largest site that this machine's tracker carries"),
    )
