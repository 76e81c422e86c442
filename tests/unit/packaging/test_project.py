"""What holds for all of the sources: data files, and what the oldest Python makes of them."""

from __future__ import annotations

import ast
import tomllib
from pathlib import Path, PurePath

ROOT = Path(__file__).parents[3]
PACKAGES = {"eagle_node": ROOT / "eagle_node", "eagle_tui": ROOT / "tui" / "eagle_tui"}


def test_every_data_file_is_declared() -> None:
    """A style sheet or a contract that only the source tree has breaks each artefact."""
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]
    declared = tools["setuptools"]["package-data"]
    for name, directory in PACKAGES.items():
        for path in directory.rglob("*"):
            relative = path.relative_to(directory)
            if path.is_file() and path.suffix != ".py" and "__pycache__" not in relative.parts:
                assert any(_matches(relative, glob) for glob in declared[name]), path


def test_nothing_is_raised_in_except_star() -> None:
    """Python before 3.11.4, as in Debian 12, hands callers an exception group instead of it."""
    for directory in PACKAGES.values():
        for path in directory.rglob("*.py"):
            tries = (n for n in ast.walk(ast.parse(path.read_text())) if isinstance(n, ast.TryStar))
            handlers = (node for each in tries for node in each.handlers)
            inner = (node for handler in handlers for node in ast.walk(handler))
            assert not any(isinstance(node, ast.Raise) for node in inner), path


def _matches(path: PurePath, glob: str) -> bool:
    return path.match(glob.removeprefix("**/"))
