"""Nodes that die, freeze or are cut off while the others pull."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.cgroups import cpu_limit
from tests.support.fleet import BLOB, SEEDERS, Fleet, cut, fleet, heal
from tests.support.node import Node
from tests.support.pulls import traffic
from tests.support.waiting import until_value


async def start_pulls(nodes: Fleet, others: list[Node]) -> asyncio.Task[None]:
    """Start the first pull on all ``others``, and wait until each has received some bytes."""
    pull = asyncio.create_task(nodes.pull(others, nodes.blobs[0]))
    for node in others:
        await until_value(partial(traffic, node), lambda found: found["served_bytes"] > BLOB // 8)
    return pull


@pytest.mark.parametrize(
    ("how", "who"),
    [
        pytest.param(how, who, marks=() if (how, who) == ("kill", "leader") else pytest.mark.slow)
        for how in ("kill", "freeze", "cut")
        for who in ("leader", "seeder", "tracker", "vip")
    ],
)
async def test_pulls_continue_when_a_node_fails(how: str, who: str, tmp_path: Path) -> None:
    """The pulls succeed, other nodes take its roles, and it joins again."""
    async with fleet(tmp_path, 4, "--vip", "10.77.0.100/16", blobs=3) as nodes:
        await nodes.until_voters(3)
        if who == "vip":
            await nodes.agreed()
            victim = await nodes.named(lambda s: s["cluster"]["vip"]["holder"] == s["node"]["id"])
        else:
            victim = await (nodes.leader() if who == "leader" else nodes.holder(who))
        others = [node for node in nodes.nodes.values() if node is not victim]
        pull = await start_pulls(nodes, others)
        if how == "cut":
            await cut(nodes.host(victim))
        else:
            victim.process.signal(signal.SIGKILL if how == "kill" else signal.SIGSTOP)
        await pull
        await nodes.pull(others, nodes.blobs[1])
        await nodes.agreed(others)
        if how == "freeze":
            victim.process.signal(signal.SIGCONT)
        else:
            await (victim.start() if how == "kill" else heal(nodes.host(victim)))
        await nodes.agreed()
        await nodes.pull([*others, victim], nodes.blobs[2])


@pytest.mark.slow
async def test_a_successor_is_waited_for_when_all_seeders_die_at_once(tmp_path: Path) -> None:
    """One or two pulling nodes become seeders. The others do not contact the registry."""
    async with fleet(tmp_path, 6, blobs=1) as nodes:
        await nodes.until_voters(5)
        statuses = dict(zip(nodes.nodes.values(), await nodes.agreed(), strict=True))
        seeders = [node for node in statuses if "seeder" in statuses[node]["node"]["roles"]]
        others = [node for node in statuses if node not in seeders]
        pull = await start_pulls(nodes, others)
        await asyncio.gather(*(node.kill() for node in seeders))
        await pull
        fetched = [(await traffic(node))["registry_bytes"] for node in others]
        assert len([each for each in fetched if each]) <= SEEDERS


@pytest.mark.slow
async def test_a_rolling_restart_fails_no_pull(tmp_path: Path) -> None:
    """Each node in turn stops and starts again, while the others pull one blob after the other."""
    async with fleet(tmp_path, 3, blobs=7) as nodes:
        *waiting, last = nodes.blobs
        for node in nodes.nodes.values():
            others = [each for each in nodes.nodes.values() if each is not node]
            async with asyncio.TaskGroup() as group:
                group.create_task(node.restart())
                for _ in range(2):
                    await nodes.pull(others, waiting.pop())
        await nodes.agreed()
        await nodes.pull(list(nodes.nodes.values()), last)


@pytest.mark.slow
async def test_starved_seeders_are_waited_for(tmp_path: Path) -> None:
    """Each has a fiftieth of a core. The registry sends each blob once."""
    async with fleet(tmp_path, 4, blobs=3) as nodes, AsyncExitStack() as stack:
        statuses = dict(zip(nodes.nodes.values(), await nodes.agreed(), strict=True))
        seeders = [node for node in statuses if "seeder" in statuses[node]["node"]["roles"]]
        others = [node for node in statuses if node not in seeders]
        for each in seeders:
            await stack.enter_async_context(cpu_limit(0.02, each.process.pid))
        await asyncio.gather(*(nodes.pull(others, digest) for digest in nodes.blobs))
        assert sum((await nodes.registry.blob_bytes()).values()) <= 1.1 * len(nodes.blobs) * BLOB
