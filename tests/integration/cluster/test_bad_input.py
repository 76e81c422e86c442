"""Nodes that must be rejected, and damaged data directories."""

from __future__ import annotations

import shutil
import sqlite3
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.support.fleet import Fleet, change_setting, fleet, is_converged
from tests.support.netns import Host, Network, network
from tests.support.node import Node, eagle_node
from tests.support.process import CommandFailed, run
from tests.support.waiting import until

PROGRAM = (sys.executable, "-m", "eagle_node")
YEARS_AGO = ("env", "FAKETIME_DONT_FAKE_MONOTONIC=1", "faketime", "-f", "-6000d", *PROGRAM)
SECRETS = ("1" * 64, "2" * 64)


@asynccontextmanager
async def node(
    directory: Path,
    host: Host,
    *flags: str,
    join: Host | None = None,
    program: Sequence[str] = PROGRAM,
) -> AsyncIterator[Node]:
    """A node with elected roles on ``host``. It joins another node, or only itself."""
    place = (join or host).address
    async with eagle_node(
        directory,
        *("--role", "auto", "--join", place, *flags),
        on=host,
        program=program,
    ) as started:
        yield started


async def sees(asked: Node) -> dict[str, str]:
    """The members that a node sees, and the state of each, by address."""
    cluster = (await asked.status())["cluster"]
    return {each["address"]: each["state"] for each in cluster["members"]}


async def says(asked: Node, text: str) -> None:
    """Wait until a node has logged ``text``."""

    async def has_logged() -> bool:
        return text in asked.log()

    await until(has_logged, what=f"{asked.host} to log {text!r}")


@pytest.fixture
async def net() -> AsyncIterator[Network]:
    """Two hosts."""
    async with network(["a", "b"]) as made:
        yield made


def key_file(directory: Path, secret: str) -> str:
    """A cluster key file that holds ``secret``."""
    path = directory / f"{secret[0]}.key"
    path.write_text(secret)
    path.chmod(0o600)
    return str(path)


@pytest.mark.parametrize("what", [pytest.param("name", marks=pytest.mark.slow), "key"])
async def test_nodes_of_other_clusters_are_rejected(
    what: str, net: Network, tmp_path: Path
) -> None:
    """With another cluster name or key, both nodes log the reason and serve alone."""
    if what == "name":
        flags = [("--cluster", name) for name in ("red", "blue")]
    else:
        flags = [("--cluster-key-file", key_file(tmp_path, secret)) for secret in SECRETS]
    async with (
        node(tmp_path / "a", net["a"], *flags[0]) as first,
        node(tmp_path / "b", net["b"], *flags[1], join=net["a"]) as second,
    ):
        await says(first, "ignoring gossip from")
        await says(second, "still trying")
        for each in (first, second):
            assert await sees(each) == {each.host: "alive"}
            assert (await each.status())["cluster"]["leader"] is not None
        assert (await first.status())["problems"] == [], "it looks for nobody but itself"
        (problem,) = (await second.status())["problems"]
        assert f"{first.host}:7946" in problem["text"]
        assert "the same --cluster" in problem["remedy"]


async def test_a_silent_join_address_is_retried(net: Network, tmp_path: Path) -> None:
    """The node logs it once, and retries until a node answers."""
    async with node(tmp_path / "a", net["a"], join=net["b"]) as early:
        await says(early, "still trying")
        status = await early.status()
        assert [each["state"] for each in status["cluster"]["members"]] == ["alive"]
        (problem,) = status["problems"]
        assert (problem["level"], problem["subject"]) == ("warning", "cluster")
        assert f"{net['b'].address}:7946" in problem["text"]
        async with node(tmp_path / "b", net["b"]) as late:
            both = {early.host: "alive", late.host: "alive"}

            async def are_together() -> bool:
                return await sees(early) == await sees(late) == both

            await until(are_together, what="the two to meet", timeout=60)
            assert (await early.status())["problems"] == []
            assert early.log().count("still trying") == 1


@pytest.mark.parametrize("late", [pytest.param(0, marks=pytest.mark.slow), 1])
async def test_a_clock_in_the_past(late: int, net: Network, tmp_path: Path) -> None:
    """Encrypted gossip, TLS and leases work with wall clocks that are 16 years apart.

    The node with the wrong clock either creates the cluster or joins it.
    """
    key = ("--cluster-key-file", key_file(tmp_path, SECRETS[0]))
    programs = (PROGRAM, YEARS_AGO) if late else (YEARS_AGO, PROGRAM)
    async with (
        node(tmp_path / "a", net["a"], *key, program=programs[0]) as first,
        node(tmp_path / "b", net["b"], *key, join=net["a"], program=programs[1]) as second,
    ):

        async def are_one() -> bool:
            return is_converged([await each.status() for each in (first, second)])

        await until(are_one, what="the two to agree", timeout=60)
        old = second if late else first
        assert any(line.startswith("201") for line in old.log().splitlines())


async def test_a_copied_data_directory(net: Network, tmp_path: Path) -> None:
    """Two nodes have the same id. Both log the error and the remedy."""
    async with node(tmp_path / "a", net["a"]) as first:
        (tmp_path / "b" / "data").mkdir(parents=True)
        shutil.copy(tmp_path / "a" / "data" / "node-id", tmp_path / "b" / "data")
        async with node(tmp_path / "b", net["b"], join=net["a"]) as second:
            await says(first, "was the data directory copied?")
            await says(second, "was the data directory copied?")


async def test_start_errors_name_their_cause(net: Network, tmp_path: Path) -> None:
    """A port that is in use names its flag.

    A log of a newer version stops the start and stays unchanged. A damaged log is renamed, and the
    node joins as a new voter.
    """
    async with node(tmp_path / "a", net["a"]) as first:
        for flags, reported in (((), "--raft-port"), (("--raft-port", "0"), "--gossip-port")):
            with pytest.raises(CommandFailed, match=reported):
                async with node(tmp_path / "b", net["a"], *flags):
                    pass
        await first.terminate()
        log = tmp_path / "a" / "data" / "raft.sqlite"
        with sqlite3.connect(log) as database:
            database.execute("PRAGMA user_version = 99")
        database.close()
        before = log.read_bytes()
        with pytest.raises(CommandFailed, match=r"eagle-node: .*raft\.sqlite.*newer"):
            await first.start()
        assert log.read_bytes() == before
        log.write_bytes(b"garbage" * 1000)
        await first.start()
        assert (await first.status())["cluster"]["leader"] is not None
        await says(first, "raft.sqlite")
        kept = [path for path in log.parent.glob("raft.sqlite*") if path.stat().st_size == 7000]
        assert len(kept) == 1
        assert kept[0] != log


async def test_two_clusters_that_meet_become_one(tmp_path: Path) -> None:
    """A third node that knows both brings them together; every setting and role is shared after."""
    async with (
        network(["a", "b", "c"]) as net,
        node(tmp_path / "a", net["a"]) as first,
        node(tmp_path / "b", net["b"]) as second,
    ):
        leaders = [(await each.status())["cluster"]["leader"] for each in (first, second)]
        assert None not in leaders
        assert leaders[0] != leaders[1]
        also = ("--join", net["b"].address)
        async with node(tmp_path / "c", net["c"], *also, join=net["a"]) as third:

            async def are_one() -> bool:
                return is_converged([await each.status() for each in (first, second, third)])

            await until(are_one, what="the clusters to be one", timeout=60)


@asynccontextmanager
async def small_disks(*directories: Path) -> AsyncIterator[None]:
    """File systems of 6 MiB."""
    async with AsyncExitStack() as stack:
        for directory in directories:
            directory.mkdir(parents=True)
            await run(["mount", "-t", "tmpfs", "-o", "size=6m", "tmpfs", str(directory)])
            stack.push_async_callback(run, ["umount", "--lazy", str(directory)])
        yield


async def test_a_leader_whose_disk_is_full_steps_down(tmp_path: Path) -> None:
    """It logs the error. The others continue, and it returns when the disk has space."""
    disks = [tmp_path / name / "data" for name in ("n1", "n2", "n3")]
    async with small_disks(*disks), fleet(tmp_path, 3, "--cache-reserve", "0", blobs=1) as nodes:
        await until(lambda: all_vote(nodes), what="three voters", timeout=60)
        leader = await nodes.leader()
        others = [each for each in nodes.nodes.values() if each is not leader]
        filler = leader.directory / "data" / "ballast"
        fill(filler)

        async def has_stepped_down() -> bool:
            await change_setting(others[0], "seeders", "1")
            await change_setting(others[0], "seeders", "2")
            return "does not vote, lead or hold leases" in leader.log()

        await until(has_stepped_down, what="the leader to notice", timeout=60)

        async def others_continue() -> bool:
            found = await nodes.statuses(others)
            led = {status["cluster"]["leader"] for status in found}
            return len(led) == 1 and led <= {status["node"]["id"] for status in found}

        await until(others_continue, what="another leader", timeout=60)
        assert (await change_setting(others[0], "seeders", ""))[0] == 200
        filler.unlink()
        await says(leader, "this node votes")
        await nodes.agreed()


async def all_vote(nodes: Fleet) -> bool:
    """Whether every node is a voter, and all know it."""
    found = await nodes.statuses()
    return all(len(status["cluster"]["voters"]) == len(found) for status in found)


def fill(path: Path) -> None:
    """Write until there is no room."""
    with path.open("wb", buffering=0) as file, suppress(OSError):
        while file.write(bytes(4096)):
            pass
