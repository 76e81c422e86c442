"""Log formats and signal handling."""

from __future__ import annotations

import json
import logging
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from eagle_node.cli.run import JsonLines, TextLines
from eagle_node.common.tracing import request_id
from tests.support.process import Process, running
from tests.support.waiting import until


def record(message: str, *args: object, failed: bool = False) -> logging.LogRecord:
    """A record of 2026-01-02 03:04:05.678 UTC."""
    made = logging.LogRecord(
        "eagle_node.proxy.server", logging.WARNING, "server.py", 1, message, args, None
    )
    made.created = 1767323045.678
    if failed:
        try:
            raise KeyError("digest")
        except KeyError:
            made.exc_info = sys.exc_info()
    return made


def test_text_is_time_level_logger_message() -> None:
    """A line of text starts with RFC 3339 time in UTC."""
    assert TextLines().format(record("sent %d bytes", 7)) == (
        "2026-01-02T03:04:05.678Z WARNING proxy.server sent 7 bytes"
    )


def test_json_is_one_object() -> None:
    """A line of JSON holds the same facts under fixed keys."""
    assert json.loads(JsonLines().format(record("sent %d bytes", 7))) == {
        "time": "2026-01-02T03:04:05.678Z",
        "level": "warning",
        "logger": "eagle_node.proxy.server",
        "message": "sent 7 bytes",
    }


def test_log_lines_have_the_request_id() -> None:
    token = request_id.set("ab12")
    try:
        assert " proxy.server [ab12] sent" in TextLines().format(record("sent"))
        assert json.loads(JsonLines().format(record("sent")))["request"] == "ab12"
    finally:
        request_id.reset(token)


@pytest.mark.parametrize("formatter", [TextLines, JsonLines])
def test_an_event_is_one_line(formatter: Callable[[], logging.Formatter]) -> None:
    """Neither a traceback nor what a client sent can break or forge lines."""
    line = formatter().format(record("name %s", "a\nb\x1b[31m\u2028c", failed=True))
    assert len(line.splitlines()) == 1
    assert "\x1b" not in line
    assert "KeyError: 'digest'" in line


PROGRAM = """\
import asyncio, sys
from eagle_node.cli.output import Exit
from eagle_node.cli.run import until_signal

async def work():
    print("working", flush=True)
    try:
        await asyncio.Event().wait()
    finally:
        print("stopping", flush=True)
        await asyncio.sleep(float(sys.argv[1]))
        print("stopped", flush=True)

sys.exit(asyncio.run(until_signal(work(), on_sigterm=Exit.OK)))
"""
FOR_EVER = "3600"


async def says(process: Process, word: str) -> None:
    """Wait until it has printed ``word``."""

    async def said() -> bool:
        return word in process.log().split()

    await until(said, what=f"{word!r} of {process.log_tail()}", timeout=60)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 0), (signal.SIGINT, 130)])
@pytest.mark.parametrize("stop_s", ["0", "0.2"])
async def test_a_duplicated_signal_counts_once(
    number: signal.Signals, status: int, stop_s: str, tmp_path: Path
) -> None:
    """The single executable's loader forwards the signal of its process group."""
    argv = [sys.executable, "-c", PROGRAM, stop_s]
    async with running(argv, log=tmp_path / "log") as process:
        await says(process, "working")
        for _ in range(3):
            process.signal(number)
        assert await process.wait() == status
        assert "stopped" in process.log()


async def test_a_later_signal_kills_a_hanging_process(tmp_path: Path) -> None:
    argv = [sys.executable, "-c", PROGRAM, FOR_EVER]
    async with running(argv, log=tmp_path / "log") as process:
        await says(process, "working")
        process.signal(signal.SIGTERM)
        await says(process, "stopping")

        async def has_ended() -> bool:
            process.signal(signal.SIGTERM)
            return process.status is not None

        await until(has_ended, what="the end of the process", timeout=60, interval=0.1)
        assert process.status == -signal.SIGTERM
        assert "stopped" not in process.log()
