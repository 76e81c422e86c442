"""Exit codes, JSON, tables, findings, and the command line that starts this program."""

from __future__ import annotations

import enum
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import to_builtins

from eagle_node.common.errors import Finding, Level
from eagle_node.common.files import is_regular_file
from eagle_node.common.text import printable

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Column, Table

_MARKS = {Level.OK: ("✓", "green"), Level.WARNING: ("!", "yellow"), Level.ERROR: ("✗", "red")}


class Exit(enum.IntEnum):
    """The exit status of a command."""

    OK = 0
    FAILURE = 1
    USAGE = 2
    INCOMPLETE = 3
    """A restart is left to do; the output names it."""
    INTERRUPTED = 130
    """128 + SIGINT, as shells have it."""


def own_command() -> list[str]:
    """The command that starts this program from any directory, for every package format."""
    if getattr(sys, "frozen", False):
        return [sys.executable]
    program = Path(sys.argv[0])
    if program.name == "__main__.py" or not is_regular_file(program):
        return [sys.executable, "-m", "eagle_node"]
    return [sys.executable, str(program.resolve())]  # a script, a pex or a zipapp


def print_json(document: object) -> None:
    """Print ``document``, which may contain `Struct` values, as indented JSON."""
    print(json.dumps(to_builtins(document), indent=2))


def print_notice(notice: str) -> None:
    """Print one line beside a command's result, on standard error."""
    print(printable(f"eagle-node: {notice}"), file=sys.stderr)


def new_console(*, stderr: bool = False) -> Console:
    """A console that prints strings as they are, and does not wrap table rows in a pipe."""
    from rich.console import Console

    width = None if (sys.stderr if stderr else sys.stdout).isatty() else 1000
    return Console(stderr=stderr, width=width, highlight=False, markup=False, emoji=False)


def new_table(*columns: Column | str) -> Table:
    """A table without borders. It has a header if columns have names."""
    from rich.table import Table

    table = Table(*columns, box=None, pad_edge=False)
    table.show_header = any(column.header for column in table.columns)
    return table


def report(findings: Sequence[Finding], *, as_json: bool) -> Exit:
    """Print the findings; FAILURE when there is an error among them."""
    failed = any(finding.level is Level.ERROR for finding in findings)
    if as_json:
        print_json({"ok": not failed, "findings": findings})
    elif sys.stdout.isatty():
        _print_table(findings)
    else:
        width = max((len(finding.subject) for finding in findings), default=0)
        for finding in findings:
            print(f"{_MARKS[finding.level][0]} {finding.subject:<{width}}  {finding.text}")
            if finding.remedy:
                print(f"  {'':<{width}}  → {finding.remedy}")
    return Exit.FAILURE if failed else Exit.OK


def _print_table(findings: Sequence[Finding]) -> None:
    from rich.table import Column
    from rich.text import Text

    table = new_table(Column(no_wrap=True), Column(no_wrap=True), Column(overflow="fold"))
    for finding in findings:
        remedy = (f"\n→ {finding.remedy}", "bold") if finding.remedy else ""
        text = Text.assemble(finding.text, remedy)
        table.add_row(Text.assemble(_MARKS[finding.level]), finding.subject, text)
    new_console().print(table)
