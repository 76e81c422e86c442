"""Exit codes, output of findings, and the command line that starts this program."""

from __future__ import annotations

import enum
import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import to_builtins

from eagle_node.common.errors import Finding, Level

if TYPE_CHECKING:
    from rich.console import Console

_WIDE = 1000
"""Line width if the output is not a terminal."""


class Exit(enum.IntEnum):
    """Exit codes."""

    OK = 0
    FAILURE = 1
    USAGE = 2
    INTERRUPTED = 130
    """128 + SIGINT, as shells have it."""


def stdout_console() -> Console:
    """A console that does not wrap table rows in a pipe."""
    from rich.console import Console

    return Console(highlight=False, width=None if sys.stdout.isatty() else _WIDE)


def own_command() -> list[str]:
    """The command that starts this program from any directory, for every package format."""
    if getattr(sys, "frozen", False):
        return [sys.executable]
    program = Path(sys.argv[0])
    if program.name == "__main__.py" or not program.is_file():
        return [sys.executable, "-m", "eagle_node"]
    return [sys.executable, str(program.resolve())]  # a script, a pex or a zipapp


_MARKS = {Level.OK: ("✓", "green"), Level.WARNING: ("!", "yellow"), Level.ERROR: ("✗", "red")}


def report(findings: Sequence[Finding], *, as_json: bool) -> Exit:
    """Print what was found; FAILURE when there is an error among it."""
    failed = any(finding.level is Level.ERROR for finding in findings)
    if as_json:
        document = {"ok": not failed, "findings": to_builtins(findings)}
        print(json.dumps(document, indent=2))
    elif sys.stdout.isatty():
        _print(findings)
    else:
        print("\n".join(_lines(findings)))
    return Exit.FAILURE if failed else Exit.OK


def _lines(findings: Sequence[Finding]) -> Iterator[str]:
    """Unwrapped lines for pipes and files."""
    width = max((len(finding.subject) for finding in findings), default=0)
    for finding in findings:
        mark, _ = _MARKS[finding.level]
        yield f"{mark} {finding.subject:<{width}}  {finding.text}"
        if finding.remedy:
            yield f"  {'':<{width}}  → {finding.remedy}"


def _print(findings: Sequence[Finding]) -> None:
    from rich.markup import escape
    from rich.table import Table

    table = Table(show_header=False, box=None, pad_edge=False)
    for _ in range(2):
        table.add_column(no_wrap=True)
    table.add_column(overflow="fold")
    for finding in findings:
        mark, colour = _MARKS[finding.level]
        text = escape(finding.text)
        if finding.remedy:
            text += f"\n[bold]→ {escape(finding.remedy)}[/bold]"
        table.add_row(f"[{colour}]{mark}[/{colour}]", escape(finding.subject), text)
    stdout_console().print(table)
