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

from eagle_node.cli.run import DroppingHandler, JsonLines, TextLines, is_no_lost_connection
from eagle_node.cli.systemd import ServiceManager
from eagle_node.common.tracing import request_id
from tests.support.process import running

TIME = "2026-01-02T03:04:05.678Z"
PROGRAM = """\
import asyncio, signal, sys
from eagle_node.cli.output import Exit
from eagle_node.cli.run import until_signal

number, debounce_s = map(int, sys.argv[1:])

async def work():
    try:
        signal.raise_signal(number)
        await asyncio.Event().wait()
    finally:
        print("stopping", flush=True)
        await asyncio.sleep(0.01)
        signal.raise_signal(number)
        await asyncio.sleep(0.01)
        print("stopped", flush=True)

status = asyncio.run(until_signal(work(), on_sigterm=Exit.OK, debounce_s=debounce_s))
signal.raise_signal(number)
sys.exit(status)
"""
"""It gets a signal while it works, while it stops, and before it exits."""


def record(message: str, *args: object, **more: object) -> logging.LogRecord:
    fields = {"name": "eagle_node.proxy.server", "levelname": "WARNING", "created": 1767323045.678}
    return logging.makeLogRecord({**fields, "msg": message, "args": args, **more})


async def test_writes_to_a_lost_connection_are_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    own, other = socket.socketpair()
    other.close()
    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=own)
    for _ in range(10):
        transport.write(b"a reply")
    transport.close()
    warnings = [each for each in caplog.records if each.levelno == logging.WARNING]
    assert warnings
    assert not any(map(is_no_lost_connection, warnings))


@pytest.mark.parametrize("length", [10, 20_000], ids=["short", "several writes"])
@pytest.mark.parametrize("reader", ["pipe", "journal"])
def test_a_reader_that_stops_loses_whole_lines_and_is_told_how_many(
    reader: str, length: int
) -> None:
    ends = os.pipe() if reader == "pipe" else [each.detach() for each in socket.socketpair()]
    os.set_blocking(ends[0], False)
    count = 1_000_000 // length
    with open(ends[0], "rb") as source, open(ends[1], "w") as stream:
        handler = DroppingHandler(stream)
        for _ in range(count):
            handler.handle(record("x" * length))
        text = source.read()
        handler.handle(record("the end"))
        *lines, loss, last = (text + source.read()).decode().splitlines()
    assert set(lines) == {"x" * length}
    assert loss.startswith(f"{count - len(lines)} log lines were dropped")
    assert last == "the end"


def test_a_log_on_a_full_disk_raises_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    with Path("/dev/full").open("w") as stream:
        DroppingHandler(stream).handle(record("a line"))
    assert not capfd.readouterr().err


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


@pytest.mark.parametrize(
    ("number", "debounce_s", "status", "output"),
    [
        (signal.SIGTERM, 3600, 0, "stopping stopped"),
        (signal.SIGINT, 3600, 130, "stopping stopped"),
        (signal.SIGTERM, 0, -signal.SIGTERM, "stopping"),
    ],
)
async def test_a_duplicated_signal_counts_once_and_a_later_one_kills(
    tmp_path: Path, number: int, debounce_s: int, status: int, output: str
) -> None:
    """The single executable's loader forwards the signal of its process group."""
    argv = [sys.executable, "-c", PROGRAM, str(number), str(debounce_s)]
    async with running(argv, log=tmp_path / "log") as process:
        assert (await process.wait(), process.log().split()) == (status, output.split())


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
