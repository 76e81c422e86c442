"""Runs commands in the process of the test."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.cli.main import main


class Cli:
    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def __call__(self, line: str, *, status: int = 0) -> str:
        """The standard output of a command that prints no error. Blanks separate its words."""
        assert main(line.split()) == status
        out, err = self._capsys.readouterr()
        assert not err
        return out

    def error(self, line: str, *, status: int = 2) -> str:
        """The error of a command that prints nothing else. A usage error is one line."""
        assert main(line.split()) == status
        out, err = self._capsys.readouterr()
        assert not out
        assert err.startswith("eagle-node: ")
        assert status != 2 or err.count("\n") == 1
        return err


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> Cli:
    return Cli(capsys)


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test's directory is the working directory and the data directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EAGLE_NODE_DATA_DIR", str(tmp_path))
