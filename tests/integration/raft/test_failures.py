"""Raft processes on loopback that are killed, paused and restarted."""

from __future__ import annotations

import asyncio
import itertools
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, closing
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio

from eagle_node.cluster.lease_store import LeaseStatus
from tests.support.process import running
from tests.support.registry import free_port
from tests.support.waiting import until, until_value
from tests.unit.cluster.raft.builders import node_id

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

    async def ask(self, key: str = "") -> LeaseStatus | None:
        """The status after a write of ``key``, if given. None: that has failed, or it is down."""
        try:
            reader, writer = await asyncio.open_unix_connection(self._socket)
            with closing(writer):
                writer.write(key.encode())
                writer.write_eof()
                answer = await reader.read()
        except OSError:
            return None
        return msgspec.json.decode(answer, type=LeaseStatus) if answer else None


async def converged(members: Sequence[Member]) -> Member:
    """Wait until ``members`` follow one of them and hold each lease once; returns the leader."""
    by_id = {each.node_id: each for each in members}

    async def statuses() -> list[LeaseStatus]:
        return [await each.ask() or LeaseStatus() for each in members]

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
    """A new cluster would not have the setting."""
    await until(lambda: members[1].ask("blue"))
    for member in members:
        await member.process.kill()
    for member in members:
        await member.start()
    await converged(members)
    await until_value(members[2].ask, lambda status: status and "blue" in status.settings)


async def test_a_node_with_a_corrupt_file_joins_as_a_new_voter(members: list[Member]) -> None:
    """The new voter is the last of the list, and the old one is removed."""
    leader = await converged(members)
    before = (await until(leader.ask)).voters
    victim = next(each for each in members if each is not leader and each.node_id != before[-1])
    await victim.process.kill()
    for suffix in ("", "-wal"):
        victim.file.with_suffix(f".sqlite{suffix}").write_bytes(b"not a database" * 1000)
    await victim.start()
    after = (*(node for node in before if node != victim.node_id), victim.node_id)
    for member in members:
        await until_value(member.ask, lambda status: status and status.voters == after)
    assert "sqlite.damaged-1" in victim.process.log()
    await converged(members)


async def test_no_write_is_lost_while_leaders_die(members: list[Member]) -> None:
    """All nodes are writing when the leader is killed. That happens twice."""
    keys, written, has_written = map(str, itertools.count()), set[str](), asyncio.Event()

    async def write(member: Member) -> None:
        for key in itertools.islice(keys, 10):
            if await member.ask(key):
                written.add(key)
                has_written.set()

    for _ in range(2):
        leader = await converged(members)
        has_written.clear()
        writing = asyncio.gather(*map(write, members))
        await has_written.wait()
        await leader.process.kill()
        await writing
        await converged([each for each in members if each is not leader])
        await leader.start()
    for member in members:
        await until_value(member.ask, lambda status: status and written <= status.settings.keys())
