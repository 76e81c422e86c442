"""Runs seeds one after the other, and prints a row for each. Exit status 1: a promise is broken."""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
from pathlib import Path

from tests.nemesis.faults import FAULTS
from tests.nemesis.run import Outcome, run_seed

HEADING = (
    "| seed | faults | pulls | failed | excused failures | median, longest pull: s "
    "| copies during, after |\n|---|---|---|---|---|---|---|"
)


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.nemesis", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=range(1, 11))
    parser.add_argument("--seconds", type=float, default=180, help="of faults, for each seed")
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--keep", type=Path, help="a new directory for the logs")
    options = parser.parse_args()
    is_broken = False
    print(HEADING, flush=True)
    for seed in options.seeds:
        with tempfile.TemporaryDirectory(prefix="eagle-nemesis-") as temporary:
            directory = (options.keep or Path(temporary)).resolve() / f"seed-{seed}"
            outcome = asyncio.run(run_seed(directory, seed, options.seconds, options.faults))
        print(_row(outcome), *outcome.violations, sep="\n", flush=True)
        is_broken = is_broken or bool(outcome.violations)
    return int(is_broken)


def _row(outcome: Outcome) -> str:
    seconds = [each.seconds for each in outcome.pulls if not each.error] or [0.0]
    cells = (
        outcome.seed,
        outcome.faults,
        len(outcome.pulls),
        len(outcome.failed),
        sum(each.is_excused for each in outcome.pulls if each.error),
        f"{statistics.median(seconds):.1f}, {max(seconds):.0f}",
        f"{outcome.copies:.2f}, {outcome.copies_after:.2f}",
    )
    return f"| {' | '.join(map(str, cells))} |"


if __name__ == "__main__":
    raise SystemExit(main())
