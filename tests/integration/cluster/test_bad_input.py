"""Nodes that must be rejected or found late, and damaged data directories."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.fleet import change_setting, fleet, until_converged
from tests.support.netns import network
from tests.support.node import DEFAULT_PORT, EAGLE_NODE, Node, cluster_key, eagle_node, problems
from tests.support.process import run
from tests.support.waiting import until, until_value

IN_1970 = ("env", "FAKETIME_DONT_FAKE_MONOTONIC=1", "faketime", "1970-01-02", *EAGLE_NODE)
Start = Callable[..., Awaitable[Node]]


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    """Starts a node with elected roles on the host ``a``, ``b`` or ``c``. There is no registry."""

    async def node(name: str, *flags: str, join: str = "", **options: Any) -> Node:
        """It joins the hosts in ``join``, or only itself."""
        joins = [f"--join={net[each].address}" for each in join or name]
        flags = ("--role=auto", DEFAULT_PORT, *joins, *flags)
        made = eagle_node(tmp_path / name, *flags, on=net[name], **options)
        return await stack.enter_async_context(made)

    async with network(["a", "b", "c"]) as net, AsyncExitStack() as stack:
        yield node


@pytest.mark.parametrize("what", [pytest.param("name", marks=pytest.mark.slow), "key"])
async def test_nodes_of_other_clusters_are_rejected(
    what: str, start: Start, tmp_path: Path
) -> None:
    """With another cluster name or key, both nodes log the reason and serve alone."""
    red, blue = (
        ("--cluster", name) if what == "name" else cluster_key(tmp_path / name)
        for name in ("red", "blue")
    )
    first, second = await start("a", *red), await start("b", *blue, join="a")
    await first.until_logged("ignoring gossip from")
    await second.until_logged("still trying")
    assert problems((await until_converged(first))[0]) == [], "it looks for nobody but itself"
    (problem,) = problems((await until_converged(second))[0])
    assert f"{first.host}:14301" in problem["text"]
    assert "the same --cluster" in problem["remedy"]


@pytest.mark.slow
async def test_a_silent_join_address_is_logged_once_and_retried(start: Start) -> None:
    early = await start("a", join="b")
    await early.until_logged("still trying")
    (problem,) = problems((await until_converged(early))[0])
    assert (problem["level"], problem["subject"]) == ("warning", "cluster")
    late = await start("b")
    assert f"{late.host}:14301" in problem["text"]
    assert problems((await until_converged(early, late))[0]) == []
    assert early.log().count("still trying") == 1


@pytest.mark.parametrize("wrong", [pytest.param("a", marks=pytest.mark.slow), "b"])
async def test_a_clock_in_the_past(wrong: str, start: Start, tmp_path: Path) -> None:
    """Encrypted gossip, TLS and leases work with a wall clock that was never set.

    The node with the wrong clock either creates the cluster or joins it.
    """
    key, nodes = cluster_key(tmp_path / "key"), {}
    for name in "ab":
        program = IN_1970 if name == wrong else EAGLE_NODE
        nodes[name] = await start(name, *key, join="a", program=program)
    await until_converged(*nodes.values())
    assert any(line.startswith("1970") for line in nodes[wrong].log().splitlines())


@pytest.mark.slow
async def test_two_clusters_become_one_through_a_node_that_knows_both(start: Start) -> None:
    nodes = [await start(name) for name in "ab"]
    for node in nodes:
        await until_converged(node)
    await until_converged(*nodes, await start("c", join="ab"))


@pytest.mark.slow
async def test_a_leader_whose_disk_is_full_steps_down(tmp_path: Path) -> None:
    """It reports the error. The others continue, and it returns when the disk has space."""
    async with AsyncExitStack() as stack:
        for disk in (tmp_path / name / "data" for name in ("n1", "n2", "n3")):
            disk.mkdir(parents=True)
            await run(["mount", "-t", "tmpfs", "-o", "size=6m", "tmpfs", str(disk)])
            stack.push_async_callback(run, ["umount", "--lazy", str(disk)])
        nodes = await stack.enter_async_context(
            fleet(tmp_path, 3, "--cache-reserve", "0", *cluster_key(tmp_path / "key"), blobs=1)
        )
        await nodes.until_voters(3)
        leader = await nodes.leader()
        others = [each for each in nodes.nodes.values() if each is not leader]
        with suppress(OSError):
            (filler := leader.directory / "data" / "filler").write_bytes(bytes(6 << 20))

        async def has_stepped_down() -> bool:
            for count in "12":
                await change_setting(others[0], "seeders", count)
            return "does not vote, lead or hold leases" in leader.log()

        def have_another_leader(found: list[dict[str, Any]]) -> bool:
            leaders = {status["cluster"]["leader"] for status in found}
            return len(leaders) == 1 and leaders <= {status["node"]["id"] for status in found}

        await until(has_stepped_down, timeout=60)
        await leader.until_status(lambda status: "cannot vote or hold" in str(status["problems"]))
        await until_value(lambda: nodes.statuses(others), have_another_leader, timeout=60)
        await change_setting(others[0], "seeders", "")
        filler.unlink()
        await leader.until_logged("this node votes")
        await nodes.agreed()
