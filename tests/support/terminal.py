"""A real terminal to run the program in: tmux, with one window."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.process import run
from tests.support.waiting import until_value

TIMEOUT_S = 60.0


class Terminal:
    """A tmux server of its own, with one window."""

    def __init__(self, directory: Path) -> None:
        self._socket = directory / "tmux.sock"

    async def tmux(self, *arguments: str) -> str:
        """The output of a command."""
        return (await run(["tmux", "-f", "/dev/null", "-S", str(self._socket), *arguments])).stdout

    async def type(self, *keys: str) -> None:
        """Press keys, by tmux's names."""
        await self.tmux("send-keys", *keys)

    async def shows(self, *texts: str) -> str:
        """The screen, once all ``texts`` are on it."""
        return await until_value(
            lambda: self.tmux("capture-pane", "-p"),
            lambda screen: all(text in screen for text in texts),
            timeout=TIMEOUT_S,
        )


@asynccontextmanager
async def terminal(
    directory: Path, argv: Sequence[str], *, columns: int = 80, rows: int = 24
) -> AsyncIterator[Terminal]:
    """``argv`` in a terminal during the block; its status follows in brackets when it ends."""
    made = Terminal(directory)
    command = f"TERM=xterm-256color; {shlex.join(argv)}; echo [$?]; exec sleep 600"
    await made.tmux("new-session", "-d", "-x", str(columns), "-y", str(rows), command)
    try:
        yield made
    finally:
        await made.tmux("kill-server")
