"""Log formats, signal handling and notifications to systemd."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from eagle_node.cli.run import JsonLines, ServiceManager, TextLines
from eagle_node.common.tracing import request_id
from tests.support.process import running
from tests.support.waiting import until

TIME = "2026-01-02T03:04:05.678Z"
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


def record(message: str, *args: object, **more: object) -> logging.LogRecord:
    fields = {"name": "eagle_node.proxy.server", "levelname": "WARNING", "created": 1767323045.678}
    return logging.makeLogRecord({**fields, "msg": message, "args": args, **more})


def test_a_log_line_has_time_level_logger_and_message() -> None:
    sent = record("sent %d bytes", 7)
    assert TextLines().format(sent) == f"{TIME} WARNING proxy.server sent 7 bytes"
    expected = {"time": TIME, "level": "warning", "logger": sent.name, "message": "sent 7 bytes"}
    assert json.loads(JsonLines().format(sent)) == expected


def test_log_lines_have_the_request_id() -> None:
    token = request_id.set("ab12")
    try:
        assert " proxy.server [ab12] sent" in TextLines().format(record("sent"))
        assert json.loads(JsonLines().format(record("sent")))["request"] == "ab12"
    finally:
        request_id.reset(token)


@pytest.mark.parametrize("formatter", [TextLines(), JsonLines()])
def test_neither_a_traceback_nor_a_client_can_forge_lines(formatter: logging.Formatter) -> None:
    failure = (KeyError, KeyError("digest\n"), None)
    line = formatter.format(record("name %s", "a\nb\x1b[31m\u2028c", exc_info=failure))
    assert line.isprintable()
    assert "KeyError: 'digest" in line


@pytest.mark.parametrize("formatter", [TextLines(), JsonLines()])
def test_log_lines_have_no_secrets(formatter: logging.Formatter) -> None:
    assert "http://***@host" in formatter.format(record("GET %s", "http://user:sesame@host"))


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 0), (signal.SIGINT, 130)])
@pytest.mark.parametrize("stop_s", ["0", "0.2"])
async def test_a_duplicated_signal_counts_once(
    number: signal.Signals, status: int, stop_s: str, tmp_path: Path
) -> None:
    """The single executable's loader forwards the signal of its process group."""
    async with running([sys.executable, "-c", PROGRAM, stop_s], log=tmp_path / "log") as process:
        await process.until_logged("working", timeout=60)
        for _ in range(3):
            process.signal(number)
        assert await process.wait() == status
        assert "stopped" in process.log()


async def test_a_later_signal_kills_a_hanging_process(tmp_path: Path) -> None:
    def has_ended() -> bool:
        process.signal(signal.SIGTERM)
        return process.status is not None

    async with running([sys.executable, "-c", PROGRAM, "3600"], log=tmp_path / "log") as process:
        await process.until_logged("working", timeout=60)
        await until(has_ended, timeout=60, interval=0.1)
        assert process.status == -signal.SIGTERM
        assert process.log().split() == ["working", "stopping"]


@pytest.fixture
def systemd(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as made:
        made.bind(str(tmp_path / "notify"))
        yield made


def received(systemd: socket.socket) -> list[bytes]:
    """The messages since the last call."""
    found = []
    with suppress(BlockingIOError):
        while True:
            found.append(systemd.recv(4096))
    return found


async def test_watchdog_pings_stop_while_the_event_loop_is_blocked(systemd: socket.socket) -> None:
    watchdog = {"WATCHDOG_USEC": "60000", "WATCHDOG_PID": str(os.getpid())}
    manager = ServiceManager({"NOTIFY_SOCKET": systemd.getsockname(), **watchdog})
    manager.ready()
    assert received(systemd) == [b"READY=1", b"WATCHDOG=1"]
    for _ in range(2):
        assert await asyncio.get_running_loop().sock_recv(systemd, 4096) == b"WATCHDOG=1"
    received(systemd)  # on a busy machine there may be one more by now
    time.sleep(0.12)  # noqa: ASYNC251
    manager.stopping()
    assert received(systemd) == [b"STOPPING=1"]


def test_no_pings_are_sent_without_a_watchdog_for_this_process(systemd: socket.socket) -> None:
    for watchdog in ({}, {"WATCHDOG_USEC": "60000", "WATCHDOG_PID": "0"}):
        ServiceManager({"NOTIFY_SOCKET": systemd.getsockname(), **watchdog}).ready()
    ServiceManager({"WATCHDOG_USEC": "60000"}).ready()
    assert received(systemd) == [b"READY=1"] * 2
