"""The command line without a node: help, wrong arguments, exit codes."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest

from eagle_node import build_version
from eagle_node.cli.arguments import COMMANDS, given_options, parse_arguments
from eagle_node.cli.help_texts import START, TEXTS
from eagle_node.config.config import COMMON, OPTIONS, deprecated_in
from eagle_node.config.load import load
from tests.support import write
from tests.unit.cli.conftest import Cli

EXAMPLES = re.findall(r"^  eagle-node (.*?)(?:  | [|>] |$)", START + "".join(TEXTS.values()), re.M)


def test_the_version_is_one_line(cli: Cli) -> None:
    assert cli("version") == cli("--version") == cli("-V") == f"eagle-node {build_version()}\n"
    assert json.loads(cli("version --json"))["version"] == build_version()


def test_no_arguments_show_where_to_start(cli: Cli) -> None:
    out = cli("")
    assert len(out.splitlines()) < 15
    assert "eagle-node demo" in out
    assert "eagle-node --help" in out


@pytest.mark.parametrize("command", TEXTS)
def test_help_fits_a_terminal(cli: Cli, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    """Each text has 80 columns and, but for the options of a node, one or two screens."""
    monkeypatch.setenv("COLUMNS", "80")
    out = cli(f"{command} --help")
    assert out.startswith(f"usage: eagle-node {command}")
    assert [line for line in out.splitlines() if len(line) > 80] == []
    assert len(out.splitlines()) < 50 or command == "run"
    assert out.rstrip().endswith(TEXTS[command].partition("[options]\n")[2].rstrip())
    assert cli(f"help {command}") == out


@pytest.mark.parametrize("example", sorted(set(EXAMPLES)))
def test_the_examples_in_the_help_are_valid(example: str) -> None:
    parse_arguments(shlex.split(example))


def test_the_first_help_is_one_screen_with_ten_commands(cli: Cli) -> None:
    first = cli("--help")
    complete = cli("--help-all")
    assert len(first.splitlines()) <= 24
    assert len([name for name in COMMANDS if f"\n  {name} " in first]) == 10
    assert [name for name in COMMANDS if f"\n  {name} " not in complete] == []
    assert "130  interrupted" in complete


def test_help_of_run_has_the_common_options_and_on_request_all(cli: Cli) -> None:
    """A new option must be put into `COMMON` or `ADVANCED`."""
    first, complete = (
        re.findall(r"^  --([a-z0-9-]+) (?![0-9])", cli(f"run {flag}"), re.M)
        for flag in ("--help", "--help-all")
    )
    assert first == ["config", "help-all", *(option.name for option in COMMON)]
    assert sorted(complete) == sorted(["config", "help-all", *OPTIONS])


def test_a_deprecated_option_works_and_is_named() -> None:
    arguments = parse_arguments(["run", "--denial-ttl", "9", "--tag-ttl", "9"])
    config = load(given_options(arguments), file=None, environment={})
    assert config.denial_ttl == 9
    assert deprecated_in(config) == [OPTIONS["denial-ttl"]]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--foo", "unknown argument --foo; see eagle-node --help"),
        ("help rn", "'rn' is unknown; did you mean run?"),
        ("rn", "'rn' is unknown; did you mean run?"),
        ("run --upload-limt=5", "--upload-limt=5; did you mean --upload-limit? See eagle-node run"),
        ("run --upload-limit", "expected one argument"),
        ("logs", "journalctl -u eagle-node"),
        ("restart", "systemctl restart eagle-node"),
        ("token --ttl 1y", "write 1s to 366d"),
        ("run --blob-store s3://[", "is not a blob store"),
        ("run extra", "unknown argument extra"),
        ("run --upload-limit 5Q", "--upload-limit: '5Q' is not a size; write it like"),
        ("run --config /nonexistent.toml", "cannot read configuration file /nonexistent"),
        ("status --watch nan", "write 0.1 to 3600 seconds"),
        ("preheat --cancel x", "'x' is not a job"),
        ("demo --nodes 0", "write 1 to 50"),
        ("demo --size 1K", "write 1M to 4G"),
        ("demo --size big", "is not a size"),
        ("get https://example.com/", "has no file name"),
        (f"get https://e.com/a --digest sha256:{'0' * 64} --trust-new", "exclude each other"),
        ("get https://example.com/a --platform linux/amd64", "is for images"),
        ("get https://example.com/a --digest md5:0", "--digest: "),
        ("get a/b --trust-new", "are for files"),
        ("get UPPER/CASE", "is not a repository name"),
        ("get a/b --blob", "named by its digest"),
        ("get a/b -H Cookie:x", "only Authorization"),
        ("get a/b -H Authorization:a\x01b", "on one line"),
        ("get a/b -o -", "--format docker"),
        ("get a/b --platform x", "is not like linux/amd64"),
        ("mirror install --runtime conatinerd", "did you mean containerd?"),
        ("mirror instal", "'instal' is unknown; write one of install"),
        ("mirror show --runtime docker --root /nonexistent", "is not a directory"),
    ],
)
def test_wrong_arguments_are_one_line_and_status_2(cli: Cli, line: str, expected: str) -> None:
    assert expected in cli.error(line)


@pytest.mark.parametrize(("command", "flag"), [("status", "--api"), ("get a/b", "--proxy")])
def test_an_unreachable_node_is_status_1(cli: Cli, command: str, flag: str) -> None:
    error = cli.error(f"{command} {flag} http://127.0.0.1:9", status=1)
    assert error.startswith("eagle-node: no node answers at http://127.0.0.1:9: ")
    assert error.endswith(f"; start one with eagle-node run, or name another with {flag}\n")


@pytest.mark.parametrize("command", ["import", "mirror check --root", "config set zone a --config"])
def test_a_path_that_the_system_refuses_is_named(cli: Cli, command: str) -> None:
    path = "x" * 300
    assert cli.error(f"{command} {path}", status=1).endswith(f"{path}: File name too long\n")


def test_a_node_name_that_is_not_unicode_is_sent(cli: Cli) -> None:
    line = "status --node caf\udce9 --api http://127.0.0.1:9"
    assert "/v1/nodes/caf%EF%BF%BD" in cli.error(line, status=1)


def test_a_hub_token_of_two_lines_is_refused_by_its_source(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HF_TOKEN", "first\nsecond")
    monkeypatch.setenv("HF_TOKEN_PATH", str(write(tmp_path / "token", "first\nsecond")))
    assert cli.error("get hf://a/b").startswith("eagle-node: HF_TOKEN holds no token")
    monkeypatch.delenv("HF_TOKEN")
    assert cli.error("get hf://a/b").startswith(f"eagle-node: {tmp_path}/token holds no token")
