"""Runs a benchmark as a program. It prints a table for people, then one JSON object."""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

_FILE_WIDTH = 160
"""Columns that a table may have in a file or a pipe."""


@dataclass(frozen=True, slots=True)
class Limit:
    """The best possible result, measured in the same run."""

    what: str
    value: float
    unit: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The outcome of a benchmark."""

    parameters: Mapping[str, Any]
    limit: Limit
    baseline: Mapping[str, Any]
    result: Mapping[str, Any]
    ratio: float
    """Result to limit or baseline; lower is better."""
    table: Sequence[Sequence[object]] = ()
    """A heading and rows for people. The default shows the result beside the baseline."""


Measure = Callable[[argparse.Namespace, Path], Coroutine[Any, Any, Report]]
"""A benchmark function. It takes the options and a temporary directory."""


def bench(measure: Measure, **options: tuple[Any, str]) -> None:
    """Run ``measure`` with the command line's options, and print its report.

    Each of the ``options`` is a default and a help text. A list default accepts several values, and
    a boolean makes a switch.
    """
    program = sys.modules["__main__"]
    name = Path(str(program.__file__)).stem
    parser = argparse.ArgumentParser(description=(program.__doc__ or "").partition("\n")[0])
    parser.add_argument("--json", action="store_true", help="only the JSON object")
    for option, (default, text) in options.items():
        flag = f"--{option.replace('_', '-')}"
        if default is False:
            parser.add_argument(flag, action="store_true", help=text)
            continue
        if default is True:
            parser.add_argument(
                flag, action=argparse.BooleanOptionalAction, default=True, help=text
            )
            continue
        first, several = (default[0], "+") if isinstance(default, list) else (default, None)
        help_text = f"{text} (default: {default})".strip()
        parser.add_argument(flag, type=type(first), nargs=several, default=default, help=help_text)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix=f"eagle-{name}-") as directory:
        report = asyncio.run(_until_signal(measure(arguments, Path(directory))))
    if isinstance(report, signal.Signals):
        print(f"interrupted by {report.name}; nothing was left behind", file=sys.stderr)
        raise SystemExit(128 + report)
    if not arguments.json:
        Console(width=None if sys.stdout.isatty() else _FILE_WIDTH).print(_table(name, report))
    document = {"bench": name, **asdict(report)}
    del document["table"]
    print(json.dumps(_rounded(document)))


async def _until_signal(work: Coroutine[Any, Any, Report]) -> Report | signal.Signals:
    """The first signal cancels the work, so that it cleans up. Further ones are ignored."""
    task = asyncio.create_task(work)
    caught: list[signal.Signals] = []

    def stop(number: signal.Signals) -> None:
        if not caught:
            caught.append(number)
            task.cancel()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, stop, number)
    await asyncio.wait([task])
    return caught[0] if caught and task.cancelled() else task.result()


def _table(name: str, report: Report) -> Table:
    baseline, result = dict(_flat(report.baseline)), dict(_flat(report.result))
    figures = [[key, baseline.get(key, ""), result.get(key, "")] for key in baseline | result]
    heading, *rows = report.table or [["", "baseline", "result"], *figures]
    limit = f"{report.limit.what}: {_cell(report.limit.value)} {report.limit.unit}"
    table = Table(*map(str, heading), title=name, caption=f"ratio {report.ratio:.3f}; {limit}")
    for row in rows:
        table.add_row(*map(_cell, row))
    return table


def _flat(figures: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    for key, value in figures.items():
        yield from (
            _flat(value, f"{prefix}{key}.") if isinstance(value, dict) else [(prefix + key, value)]
        )


def _cell(value: object) -> str:
    match value:
        case float():
            return f"{value:.3f}" if abs(value) < 1000 else f"{value:,.0f}"
        case list():
            return " ".join(map(_cell, value))
    return "-" if value is None else str(value)


def _rounded(value: Any) -> Any:
    match value:
        case float():
            return round(value, 4)
        case dict():
            return {key: _rounded(each) for key, each in value.items()}
        case list() | tuple():
            return [_rounded(each) for each in value]
    return value
