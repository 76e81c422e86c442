"""Generates the list of commands: ``python -m eagle_node.cli.reference``."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from eagle_node.cli.help_texts import DAILY_COMMANDS, EXIT_CODES, TEXTS

_HEAD = """\
# Commands

Each command's `--help` has its options and examples, and `man eagle-node` has those of all.
Most commands need root. `make docs` generates this page.
"""


def commands_page() -> str:
    """``docs/commands.md``: the summary of each command and action, and the exit codes."""
    daily = [name for name in TEXTS if name.partition(" ")[0] in DAILY_COMMANDS]
    # The actions of `kubernetes` are not for people.
    others = [n for n in TEXTS if n and n not in daily and not n.startswith("kubernetes ")]
    codes = "".join(f"  {line}\n" for line in EXIT_CODES.splitlines()[1:])
    parts = ["## Daily use\n", _table(daily), "## The others\n", _table(others)]
    return "\n".join([_HEAD, *parts, "## Exit codes\n", codes])


def _table(names: Iterable[str]) -> str:
    rows = (f"| `{name}` | {TEXTS[name].splitlines()[0]} |\n" for name in names)
    return "| command | |\n|---|---|\n" + "".join(rows)


if __name__ == "__main__":
    Path("docs/commands.md").write_text(commands_page())
