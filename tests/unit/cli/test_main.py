"""The command line without a node."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from eagle_node import __version__
from eagle_node.cli.arguments import build_parser, parse_arguments
from eagle_node.cli.help_texts import START
from eagle_node.cli.main import main
from eagle_node.config.config import OPTIONS


def parsers(root: argparse.ArgumentParser, *path: str) -> Iterator[tuple[tuple[str, ...], str]]:
    """The words and the examples of each command."""
    yield path, root.epilog or ""
    for action in root._actions:  # noqa: SLF001 - argparse has no public way to them
        if isinstance(action, argparse._SubParsersAction):  # noqa: SLF001
            for name, below in action.choices.items():
                yield from parsers(below, *path, name)


COMMANDS = dict(parsers(build_parser()))
EXAMPLES = sorted(
    {
        re.split(r"\s{2,}| [|>] ", line.strip())[0]
        for text in (START, *COMMANDS.values())
        for line in text.splitlines()
        if line.startswith("  eagle-node ")
    }
)


def outcome(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str, str]:
    """Exit code, standard output and standard error of a command."""
    code = main(argv)
    captured = capsys.readouterr()
    return code, captured.out, captured.err


@pytest.mark.parametrize("form", ["version", "--version", "-V"])
def test_the_version_is_one_line(capsys: pytest.CaptureFixture[str], form: str) -> None:
    assert outcome(capsys, form) == (0, f"eagle-node {__version__}\n", "")


def test_no_arguments_show_where_to_start(capsys: pytest.CaptureFixture[str]) -> None:
    """The program alone is explained in a few lines."""
    code, out, err = outcome(capsys)
    assert (code, err) == (0, "")
    assert len(out.splitlines()) < 15
    assert "eagle-node demo" in out
    assert "eagle-node --help" in out


@pytest.mark.parametrize("command", COMMANDS, ids="-".join)
def test_help_fits_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    """Each text has 80 columns and, but for the options of a node, one or two screens."""
    monkeypatch.setenv("COLUMNS", "80")
    code, out, _ = outcome(capsys, *command, "--help")
    assert code == 0
    assert out.startswith(" ".join(("usage: eagle-node", *command)))
    assert [line for line in out.splitlines() if len(line) > 80] == []
    assert len(out.splitlines()) < 50 or command == ("run",)
    assert ("130  interrupted" in out) == (not command), "exit codes are listed once"
    assert outcome(capsys, "help", *command) == (0, out, "")


@pytest.mark.parametrize("example", EXAMPLES)
def test_the_examples_in_the_help_are_valid(example: str) -> None:
    parse_arguments(shlex.split(example)[1:])


def test_help_of_run_names_every_option(capsys: pytest.CaptureFixture[str]) -> None:
    _, out, _ = outcome(capsys, "run", "--help")
    assert [option.flag for option in OPTIONS.values() if f"  {option.flag} " not in out] == []
    assert "EAGLE_NODE_UPLOAD_LIMIT=50MB" in out


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--foo"], "unknown argument --foo; see eagle-node --help"),
        (["help", "rn"], "'rn' is unknown; did you mean run?"),
        (["rn"], "'rn' is unknown; did you mean run?"),
        (
            ["run", "--upload-limt=5"],
            "--upload-limt=5; did you mean --upload-limit? See eagle-node run",
        ),
        (["run", "--upload-limit"], "expected one argument"),
        (["run", "extra"], "unknown argument extra"),
        (["run", "--upload-limit", "5Q"], "--upload-limit: '5Q' is not a size; write it like"),
        (["run", "--config", "/nonexistent.toml"], "cannot read configuration file /nonexistent"),
        (["demo", "--nodes", "0"], "write 1 to 50"),
        (["demo", "--size", "1K"], "write 1M to 4G"),
        (["demo", "--size", "big"], "is not a size"),
    ],
)
def test_wrong_arguments_are_one_line_and_status_2(
    capsys: pytest.CaptureFixture[str], argv: list[str], expected: str
) -> None:
    code, out, err = outcome(capsys, *argv)
    assert (code, out) == (2, "")
    assert err.startswith("eagle-node: ")
    assert err.count("\n") == 1
    assert expected in err


def test_a_wrong_file_is_status_2(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """An unknown key stops the node before it does anything."""
    file = tmp_path / "node.toml"
    file.write_text('rack = "7"\nzoone = "eu"\n')
    code, _, err = outcome(capsys, "run", "--config", str(file))
    assert code == 2
    assert err == f"eagle-node: {file}:2: zoone: unknown key; did you mean zone?\n"


def test_an_unreachable_node_is_status_1(
    capsys: pytest.CaptureFixture[str], unused_tcp_port: int
) -> None:
    """``status`` of a host without a node fails and names the address."""
    url = f"http://127.0.0.1:{unused_tcp_port}"
    code, out, err = outcome(capsys, "status", "--api", url)
    assert (code, out) == (1, "")
    assert err.startswith(f"eagle-node: no node answers at {url}: ")
    assert err.endswith("; start one with eagle-node run, or name another with --api\n")
