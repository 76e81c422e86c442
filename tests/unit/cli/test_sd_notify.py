"""Notifications to systemd."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from eagle_node.cli.run import ServiceManager

TIMEOUT_S = 0.06
USEC = str(round(TIMEOUT_S * 1e6))


@pytest.fixture
def systemd(tmp_path: Path) -> Iterator[socket.socket]:
    """Where notifications arrive."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as made:
        made.bind(str(tmp_path / "notify"))
        made.setblocking(False)
        yield made


def received(systemd: socket.socket) -> list[str]:
    """The messages since the last call."""
    found = []
    while True:
        try:
            found.append(systemd.recv(4096).decode())
        except BlockingIOError:
            return found


def stand_still() -> None:
    """Block for longer than the watchdog timeout."""
    time.sleep(2 * TIMEOUT_S)


async def next_message(systemd: socket.socket) -> str:
    """Wait for the next notification."""
    return (await asyncio.get_running_loop().sock_recv(systemd, 4096)).decode()


async def test_watchdog_pings_stop_while_the_event_loop_is_blocked(systemd: socket.socket) -> None:
    own = {"NOTIFY_SOCKET": systemd.getsockname(), "WATCHDOG_USEC": USEC}
    manager = ServiceManager({**own, "WATCHDOG_PID": str(os.getpid())})
    manager.ready()
    assert received(systemd) == ["READY=1", "WATCHDOG=1"]
    async with asyncio.timeout(30):
        assert [await next_message(systemd) for _ in range(2)] == ["WATCHDOG=1"] * 2
    received(systemd)  # on a busy machine there may be one more by now
    stand_still()
    assert received(systemd) == []
    manager.stopping()
    assert received(systemd) == ["STOPPING=1"]


async def test_no_pings_are_sent_without_a_watchdog_for_this_process(
    systemd: socket.socket,
) -> None:
    for watchdog in ({}, {"WATCHDOG_USEC": USEC, "WATCHDOG_PID": "0"}):
        ServiceManager({"NOTIFY_SOCKET": systemd.getsockname(), **watchdog}).ready()
        assert received(systemd) == ["READY=1"]
    ServiceManager({"WATCHDOG_USEC": USEC}).ready()
    assert received(systemd) == []
