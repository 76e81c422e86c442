"""The dashboard as a process, in a real terminal, at a real node."""

from __future__ import annotations

import os
import shlex
import signal
import sys
from pathlib import Path

import pytest

from tests.support.fake_node import FakeNode
from tests.support.node import eagle_node
from tests.support.process import run
from tests.support.terminal import terminal

PROGRAM = (sys.executable, "-m", "eagle_node")


@pytest.mark.slow
async def test_the_demo_shows_a_wave_to_its_end(tmp_path: Path) -> None:
    async with terminal(tmp_path, [*PROGRAM, "demo", "--tui", "--nodes=3", "--size=4M"]) as screen:
        await screen.shows("3 running", "the bottleneck is the download limit of oslo-02")
        await screen.shows("3 done", "registry sent 4.0 MiB")
        await screen.type("w")
        await screen.shows("% for the download limit")
        await screen.type("q", "q")
        await screen.shows("verified digests", "[0]")


async def test_a_real_node_is_watched_in_a_real_terminal(tmp_path: Path) -> None:
    """Keys work at 80x24, a restart of the node is shown, and Ctrl-C quits."""
    async with (
        eagle_node(tmp_path, "--zone", "eu-1", "--name", "web-1") as node,
        terminal(tmp_path, [*PROGRAM, "tui", "--api", node.api_url]) as screen,
    ):
        shown = await screen.shows(
            "▲ 1 warning", "1 node", "This node needs attention", "no cluster key", "eu-1"
        )
        assert max(len(line) for line in shown.splitlines()) <= 80
        await screen.type("3")
        await screen.shows("▲ warning", "◆ web-1")
        await screen.type("Enter")
        await screen.shows("No client has pulled")
        await screen.type("s")
        await screen.shows("upload-limit")
        await screen.type("?")
        await screen.shows("everywhere", "Command palette")
        await screen.type("Escape")
        await node.terminate()
        await screen.shows("not reachable since")
        await screen.type("C-c")
        await screen.shows("[0]")


async def test_sigterm_restores_the_terminal(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    with_pid = ("sh", "-c", f'echo $$ > {pid_file}; exec "$@"', "sh")
    async with (
        FakeNode() as node,
        terminal(tmp_path, [*with_pid, *PROGRAM, "tui", "--api", node.url]) as screen,
    ):
        await screen.shows("connected")
        os.kill(int(pid_file.read_text()), signal.SIGTERM)
        await screen.shows("[0]")
        modes = await screen.tmux("display", "-p", "#{alternate_on} #{mouse_any_flag}")
        assert modes.split() == ["0", "0"]


@pytest.mark.parametrize(
    ("arguments", "line"),
    [("", "works "), ("--json", '{"node": {'), ("--cluster", "saved ")],
    ids=["text", "json", "cluster"],
)
@pytest.mark.slow
async def test_status_is_watched_through_a_pipe(arguments: str, line: str) -> None:
    """Output is flushed, and a closed pipe ends the command."""
    async with FakeNode() as node:
        watch = f"{shlex.join(PROGRAM)} status --watch 0.1 {arguments} --api {node.url}"
        shown = await run(["sh", "-c", f"{watch} | grep --max-count=3 '^{line}'"])
    assert len(shown.stdout.splitlines()) == 3


@pytest.mark.slow
async def test_status_is_watched_until_interrupted(tmp_path: Path) -> None:
    """It shows that the node works, then since when it does not answer, and ends with 130."""
    watch = [*PROGRAM, "status", "--watch", "0.2"]
    async with (
        eagle_node(tmp_path) as node,
        terminal(tmp_path, [*watch, "--api", node.api_url], columns=100) as screen,
    ):
        await screen.shows(
            "ready, with warnings", "no cluster key", "no client has pulled through this node"
        )
        await node.terminate()
        await screen.shows("✖ not reachable since")
        await screen.type("C-c")
        await screen.shows("[130]")
