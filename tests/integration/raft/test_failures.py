"""Raft processes on loopback that are killed, paused and restarted."""

from __future__ import annotations

import asyncio
import itertools
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import TypeVar

import msgspec
import pytest
import pytest_asyncio

from eagle_node.cluster.lease_store import LeaseStatus
from eagle_node.cluster.raft.messages import ClusterView
from tests.support.linearizability import Operation, is_linearizable
from tests.support.process import running
from tests.support.registry import free_port
from tests.support.waiting import until, until_value
from tests.unit.cluster.raft.builders import node_id

T = TypeVar("T")
pytestmark = pytest.mark.asyncio(loop_scope="module")


class Member:
    """A process of `tests.integration.raft.member`."""

    def __init__(
        self, directory: Path, number: int, ports: list[int], stack: AsyncExitStack
    ) -> None:
        self.node_id = node_id(number)
        self.file = directory / f"{number}.sqlite"
        self._arguments = [str(each) for each in (directory, number, *ports)]
        self._socket = f"\0raft-{ports[number]}"
        self._stack = stack

    async def start(self) -> None:
        argv = [sys.executable, "-m", "tests.integration.raft.member", *self._arguments]
        log = self.file.with_suffix(".log")
        self.process = await self._stack.enter_async_context(running(argv, log=log, grace=1.0))

    async def ask(self, request: str, kind: type[T]) -> T | None:
        """None if the request has failed, or the process is down."""
        try:
            reader, writer = await asyncio.open_unix_connection(self._socket)
            with closing(writer):
                writer.write(request.encode())
                writer.write_eof()
                answer = await reader.read()
        except OSError:
            return None
        return msgspec.json.decode(answer, type=kind) if answer else None


async def converged(members: Sequence[Member]) -> Member:
    """Wait until ``members`` follow one of them and hold each lease once; returns the leader."""
    by_id = {each.node_id: each for each in members}

    async def statuses() -> list[LeaseStatus]:
        return [await each.ask("status", LeaseStatus) or LeaseStatus() for each in members]

    def is_converged(found: list[LeaseStatus]) -> bool:
        held = [lease for each in found for lease in each.held]
        views = {(each.leader, len(each.voters)) for each in found}
        is_led = views == {(found[0].leader, 3)} and found[0].leader in by_id
        return is_led and len(held) == len(set(held)) == len(members) + 3

    leader = (await until_value(statuses, is_converged, timeout=60))[0].leader
    assert leader is not None
    return by_id[leader]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def members(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[list[Member]]:
    """Three nodes that all tests share. Each test leaves them healthy."""
    directory, ports = tmp_path_factory.mktemp("raft"), [free_port() for _ in range(3)]
    async with AsyncExitStack() as stack:
        made = [Member(directory, number, ports, stack) for number in range(3)]
        for member in made:
            await member.start()
        await converged(made)
        yield made


async def test_a_paused_leader_is_replaced_and_follows_when_it_resumes(
    members: list[Member],
) -> None:
    leader = await converged(members)
    leader.process.signal(signal.SIGSTOP)
    await converged([each for each in members if each is not leader])
    leader.process.signal(signal.SIGCONT)
    await converged(members)


async def test_a_killed_cluster_is_restored_from_disk(members: list[Member]) -> None:
    assert await members[1].ask("blue", LeaseStatus)
    before = await members[0].ask("read", ClusterView)
    assert before is not None
    for member in members:
        await member.process.kill()
    for member in members:
        await member.start()
    await converged(members)
    after = await members[2].ask("read", ClusterView)
    assert after is not None
    assert after.cluster_id.cluster == before.cluster_id.cluster
    assert after.state.settings == {"register": "blue"}


async def test_a_node_with_a_corrupt_file_joins_as_a_new_voter(members: list[Member]) -> None:
    leader = await converged(members)
    victim = next(each for each in members if each is not leader)
    before = await leader.ask("read", ClusterView)
    assert before is not None
    await victim.process.kill()
    for suffix in ("", "-wal"):
        victim.file.with_suffix(f".sqlite{suffix}").write_bytes(b"not a database" * 1000)
    await victim.start()
    await until_value(
        lambda: leader.ask("read", ClusterView),
        lambda view: view and len(view.configuration.voting ^ before.configuration.voting) == 2,
    )
    await converged(members)
    assert "sqlite.damaged-1" in victim.process.log()


async def test_settings_are_linearizable_while_leaders_die(members: list[Member]) -> None:
    """All nodes read and write while two leaders are killed."""
    history, values = [Operation(0.0, 0.0, wrote="first")], itertools.count()
    assert await members[0].ask("first", LeaseStatus)

    async def read_and_write(member: Member) -> None:
        rng = random.Random(member.node_id)
        while True:
            await asyncio.sleep(0.1)
            start = time.monotonic()
            if not await member.ask("status", LeaseStatus):
                continue
            if rng.random() < 0.5:
                history.append(write := Operation(start, wrote=(value := str(next(values)))))
                write.end = time.monotonic() if await member.ask(value, LeaseStatus) else None
            elif view := await member.ask("read", ClusterView):
                read = view.state.settings["register"]
                history.append(Operation(start, time.monotonic(), read=read))

    async def forty_more_operations() -> None:
        count = len(history) + 40
        await until(lambda: len(history) >= count)

    async with asyncio.TaskGroup() as group:
        clients = [group.create_task(read_and_write(member)) for member in members]
        for _ in range(2):
            leader = await converged(members)
            await leader.process.kill()
            await converged([each for each in members if each is not leader])
            await leader.start()
            await forty_more_operations()
        for client in clients:
            client.cancel()
    assert sum(each.read is not None for each in history) > 20
    assert sum(each.wrote is not None and each.end is not None for each in history) > 20
    assert is_linearizable(history)
