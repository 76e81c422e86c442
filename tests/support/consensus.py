"""Raft nodes in separate processes, controlled through standard input and output."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from eagle_node.common.net import Address, bound_address, listen_tcp
from tests.support.consensus_node import STARTED, node_id
from tests.support.process import command_in

_ENDED: dict[str, Any] = {"ok": False, "error": "the process ended", "settings": {}}


@dataclass(slots=True)
class Member:
    """One node, alive or not."""

    number: int
    port: int
    directory: Path
    ports: Sequence[int]
    child: asyncio.subprocess.Process | None = None
    state: dict[str, Any] | None = None
    _changed: asyncio.Event | None = None
    _answers: dict[int, asyncio.Future[dict[str, Any]]] | None = None
    _asked: int = 0
    _reader: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Run the process."""
        self._changed, self.state = asyncio.Event(), None
        self._answers = {STARTED: asyncio.get_running_loop().create_future()}
        argv = [sys.executable, "-m", "tests.support.consensus_node", str(self.number)]
        argv += [str(self.directory), *map(str, self.ports)]
        with (self.directory / f"{self.number}.log").open("ab") as log:
            self.child = await asyncio.create_subprocess_exec(
                *command_in(None, argv),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
            )
        self._reader = asyncio.create_task(self._read(self.child), name=f"node {self.number}")

    async def started(self) -> None:
        """Wait until the process has imported its modules and takes part."""
        assert self._answers is not None
        if STARTED in self._answers:
            await self._answers[STARTED]

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        assert self.child is not None
        self.child.send_signal(number)

    async def stop(self, number: signal.Signals = signal.SIGKILL) -> None:
        """End the process."""
        if self.child is not None and self.child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self.child.send_signal(signal.SIGCONT)
                self.child.send_signal(number)
            await self.child.wait()
        if self._reader is not None:
            await self._reader
        self.state = None

    async def ask(self, key: str = "", value: str = "") -> dict[str, Any]:
        """Set (or with no key, read); ``{"ok", "error", "settings"}``."""
        assert self.child is not None
        assert self.child.stdin is not None
        assert self._answers is not None
        if self._reader is None or self._reader.done():
            return _ENDED
        self._asked += 1
        answer: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self._answers[self._asked] = answer
        line = json.dumps({"id": self._asked, "key": key, "value": value}) + "\n"
        self.child.stdin.write(line.encode())
        return await answer

    async def changed(self) -> None:
        """Wait for another state."""
        assert self._changed is not None
        await self._changed.wait()
        self._changed.clear()

    @property
    def held(self) -> dict[str, int]:
        """The last reported leases and epochs."""
        return dict(self.state["held"]) if self.state is not None else {}

    def log(self) -> str:
        """Its log output."""
        return (self.directory / f"{self.number}.log").read_text()

    async def _read(self, child: asyncio.subprocess.Process) -> None:
        assert child.stdout is not None
        assert self._changed is not None
        assert self._answers is not None
        async for line in child.stdout:
            message = json.loads(line)
            if "id" in message:
                self._answers.pop(message["id"]).set_result(message)
            else:
                self.state = message
                self._changed.set()
        for answer in self._answers.values():
            answer.set_result(_ENDED)
        self._answers.clear()
        self._changed.set()


class Group:
    """Several nodes that know of each other."""

    def __init__(self, members: Sequence[Member]) -> None:
        self.members = list(members)

    def alive(self) -> list[Member]:
        """The members that have reported a state."""
        return [each for each in self.members if each.state is not None]

    def leader(self) -> Member:
        """The member that its followers name as leader."""
        number = int(str(next(e.state["leader"] for e in self.alive() if e.state)), 16)
        return self.members[number - 1]

    async def until(self, fact: Any, *, timeout: float = 60.0) -> float:
        """Wait until ``fact(self)`` holds after a change. Return the seconds waited."""
        begun = time.monotonic()
        try:
            async with asyncio.timeout(timeout):
                while not fact(self):
                    waits = [asyncio.create_task(each.changed()) for each in self.alive_or_new()]
                    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
                    for wait in waits:
                        wait.cancel()
                    await asyncio.gather(*waits, return_exceptions=True)
        except TimeoutError:
            logs = "\n".join(f"--- {each.number}\n{each.log()}" for each in self.members)
            states = "\n".join(f"{each.number}: {each.state}" for each in self.members)
            raise AssertionError(f"waited {timeout} s\n{states}\n{logs}") from None
        return time.monotonic() - begun

    def alive_or_new(self) -> list[Member]:
        """The members whose process runs."""
        return [m for m in self.members if m.child is not None and m.child.returncode is None]


def whole(group: Group, *, voters: int | None = None) -> bool:
    """Whether all that run agree on a leader among them, and all leases are held."""
    running = group.alive_or_new()
    states = [each.state for each in running]
    if not states or any(state is None or state["leader"] is None for state in states):
        return False
    leaders = {state["leader"] for state in states if state is not None}
    held = sorted(lease for each in running for lease in each.held)
    wanted = min(3, len(running)) + min(2, len(running))
    numbers = {node_id(each.number) for each in running}
    enough = voters is None or all(s is not None and len(s["voters"]) == voters for s in states)
    return len(leaders) == 1 and leaders <= numbers and len(set(held)) == wanted and enough


@asynccontextmanager
async def group_of(count: int, directory: Path) -> AsyncIterator[Group]:
    """``count`` running nodes that have one leader and all leases."""
    listeners = [listen_tcp(Address("127.0.0.1", 0), flag="test") for _ in range(count)]
    ports = [bound_address(each).port for each in listeners]
    for listener in listeners:
        listener.close()
    group = Group([Member(n, ports[n - 1], directory, tuple(ports)) for n in range(1, count + 1)])
    try:
        for member in group.members:
            await member.start()
        await asyncio.gather(*(member.started() for member in group.members))
        await group.until(lambda g: whole(g, voters=count - (count + 1) % 2), timeout=40)
        yield group
    finally:
        for member in group.members:
            await member.stop()
