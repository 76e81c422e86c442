"""Child processes: their end, their output and their orphans are never lost."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from tests.support.process import CommandFailed, running
from tests.support.waiting import until

PARENT = """
import asyncio
from pathlib import Path
from tests.support.process import running
async def main():
    async with running(["sh", "-c", "echo up; exec sleep 600"], log=Path("LOG")) as child:
        await child.until_logged("up")
        print(child.pid, flush=True)
        await child.wait(timeout=600)
asyncio.run(main())
"""


async def test_early_end_shows_the_log(tmp_path: Path) -> None:
    """A server that ends before it is ready fails with its log."""
    argv = ["sh", "-c", "echo address in use; exit 1"]
    with pytest.raises(CommandFailed, match=r"(?s)ended before.*address in use"):
        async with running(argv, log=tmp_path / "log", ready=lambda: False):
            pass


async def test_block_ends_the_whole_group(tmp_path: Path) -> None:
    """Children of the child that ignore SIGTERM are gone with it when it is killed."""
    script = "trap '' TERM; sleep 600 & echo $!; wait; wait"
    async with running(["sh", "-c", script], log=tmp_path / "log", grace=0.2) as process:
        grandchild = int(await until(process.log))
    assert process.status == -signal.SIGKILL
    await until(lambda: _is_gone(grandchild), what="the grandchild to go")


async def test_children_die_with_their_parent(tmp_path: Path) -> None:
    """A child does not outlive the process that started it, not even after SIGKILL."""
    source = PARENT.replace("LOG", str(tmp_path / "child.log"))
    async with running([sys.executable, "-c", source], log=tmp_path / "parent.log") as parent:
        child = int(await until(parent.log))
        os.kill(parent.pid, signal.SIGKILL)
        await until(lambda: _is_gone(child), what="the child to go")


def _is_gone(pid: int) -> bool:
    """Whether a process has ended, reaped or not (proc(5))."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True
