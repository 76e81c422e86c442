"""An operator's actions in random order, with real nodes.

After each action the nodes are one cluster without problems, have its settings and imports, and
share a new blob. A failure prints the actions so far.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
import time
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.integration.catalog.commands import command, holders, imported
from tests.integration.cluster.hosts import Hosts, settings_of
from tests.support import MIB, write
from tests.support.fleet import until_converged
from tests.support.node import Node
from tests.support.pulls import pull_blob
from tests.support.registry import free_port
from tests.support.site import scripted_site
from tests.support.waiting import until_value

NAMES = "abcdefg"
MIN_HOSTS = 3
REPLICAS = 3
ACTIONS = 30


class Operator:
    """Changes a cluster, and knows what its nodes should have."""

    def __init__(self, hosts: Hosts, nodes: dict[str, Node], rng: Random) -> None:
        self._hosts = hosts
        self._nodes = nodes
        self._rng = rng
        self._numbers = count(1)
        self._settings: dict[str, str] = {}
        self._imports: list[str] = []

    def next_action(self) -> Callable[[], Awaitable[None]]:
        """One of those that are possible with the present number of hosts."""
        actions = [
            self.restart_one,
            self.restart_each,
            self.cut_power,
            self.shut_down_and_start,
            self.delete_data,
            self.change_port,
            self.restore_backup,
            self.pause,
            self.rotate_key,
            self.change_setting,
            self.import_model,
            self.change_while_one_is_down,
        ]
        if len(self._nodes) < len(NAMES):
            actions += [self.join] * 3
        if len(self._nodes) > MIN_HOSTS:
            actions += [self.leave, self.remove_running, self.remove_dead]
        return self._rng.choice(actions)

    async def check(self) -> None:
        """Wait until all nodes are as they should be."""
        nodes = self._nodes.values()
        await until_converged(*nodes)
        await asyncio.gather(*map(self._check_node, nodes))
        origin = self._hosts.site.registry
        digest = origin.add_random(MIB, seed=next(self._numbers))
        await asyncio.gather(*(pull_blob(node, digest) for node in nodes))
        assert origin.sent(digest) == MIB

    async def _check_node(self, node: Node) -> None:
        def is_healthy(status: dict[str, Any]) -> bool:
            cluster = status["cluster"]
            alive = {each["id"] for each in cluster["members"] if each["state"] == "alive"}
            has_voters = len(cluster["voters"]) >= MIN_HOSTS and alive >= set(cluster["voters"])
            return has_voters and not status["problems"]

        def has_imports(found: dict[str, list[str]]) -> bool:
            replicas = {name.partition("@")[0]: len(names) for name, names in found.items()}
            return replicas == dict.fromkeys(self._imports, REPLICAS)

        await until_value(lambda: settings_of(node), lambda x: x.items() >= self._settings.items())
        await until_value(lambda: holders(node), has_imports)
        await node.until_status(is_healthy)
        assert "Traceback" not in node.log()

    def _any(self) -> str:
        return self._rng.choice(list(self._nodes))

    def _shuffled(self) -> list[Node]:
        return self._rng.sample(list(self._nodes.values()), len(self._nodes))

    # Hosts come and go. The oldest goes first, and with it what the others have joined at.

    async def join(self) -> None:
        name = self._rng.choice([each for each in NAMES if each not in self._nodes])
        await self._hosts.run(name, "join", "--force", *await self._hosts.invitation(self._any()))
        self._nodes[name] = await self._hosts.start(name)

    async def leave(self) -> None:
        name, node = self._take_oldest()
        await self._hosts.run(name, "leave")
        await node.process.wait()

    async def remove_running(self) -> None:
        name, node = self._take_oldest()
        await self._hosts.run(self._any(), "remove", name)
        await node.terminate()

    async def remove_dead(self) -> None:
        name, node = self._take_oldest()
        await node.kill()
        await self._hosts.run(self._any(), "remove", name)

    def _take_oldest(self) -> tuple[str, Node]:
        name = next(iter(self._nodes))
        return name, self._nodes.pop(name)

    # Nodes start again

    async def restart_one(self) -> None:
        await self._nodes[self._any()].restart()

    async def restart_each(self) -> None:
        for node in self._shuffled():
            await node.restart()

    async def cut_power(self) -> None:
        await asyncio.gather(*(node.kill() for node in self._nodes.values()))
        await asyncio.gather(*(node.start() for node in self._shuffled()))

    async def shut_down_and_start(self) -> None:
        for node in self._shuffled():
            await node.terminate()
        for node in self._shuffled():
            await node.start()

    async def delete_data(self) -> None:
        name, other = self._rng.sample(list(self._nodes), 2)
        node = self._nodes[name]
        await node.terminate()
        shutil.rmtree(node.directory / "data")
        await self._hosts.run(name, "join", *await self._hosts.invitation(other))
        await node.start()

    async def change_port(self) -> None:
        """For the others, the node has a new address."""
        name = self._any()
        node = self._nodes.pop(name)
        await self._rng.choice([node.terminate, node.kill])()
        await until_converged(*self._nodes.values())
        config = self._hosts.config(name)
        write(config, re.sub(r"(?<=peer-port = )\d+", str(free_port()), config.read_text()))
        self._nodes[name] = await self._hosts.start(name)

    async def restore_backup(self) -> None:
        """The backup lacks two starts, a setting and an import."""
        node = self._nodes[self._any()]
        data = node.directory / "data"
        await node.terminate()
        backup = shutil.copytree(data, node.directory / "backup")
        await node.start()
        await node.restart()
        await self.check()
        await self.change_setting()
        await self.import_model()
        await node.kill()
        shutil.rmtree(data)
        backup.rename(data)
        await node.start()

    async def pause(self) -> None:
        """As a virtual machine, until the others have given it up."""
        node, other, *_ = self._shuffled()
        node_id = (await node.status())["node"]["id"]

        def is_dead(status: dict[str, Any]) -> bool:
            return (node_id, "dead") in (
                (m["id"], m["state"]) for m in status["cluster"]["members"]
            )

        node.process.signal(signal.SIGSTOP)
        try:
            await other.until_status(is_dead)
        finally:
            node.process.signal(signal.SIGCONT)

    # What all nodes share

    async def rotate_key(self) -> None:
        await self._hosts.rotate(self._any())

    async def change_setting(self) -> None:
        size = f"{next(self._numbers)}GB"
        await self._hosts.run(self._any(), "config", "set", "--cluster", "cache-size", size)
        self._settings["cache-size"] = size

    async def import_model(self) -> None:
        name = f"hf://acme/model-{next(self._numbers)}"
        weights = write(self._hosts.site.directory / "model" / "weights", name)
        await imported(self._nodes[self._any()], weights.parent, name)
        self._imports.append(name)

    async def change_while_one_is_down(self) -> None:
        name = self._any()
        node = self._nodes.pop(name)
        await node.kill()
        await self.change_setting()
        await until_converged(*self._nodes.values())
        if self._imports:
            await command(self._nodes[self._any()], "images", self._imports.pop(0), "--remove")
        await self.import_model()
        await node.start()
        self._nodes[name] = node


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", range(3))
async def test_a_cluster_is_whole_after_each_action(tmp_path: Path, seed: int) -> None:
    async with scripted_site(tmp_path) as site:
        hosts = Hosts(site)
        names = NAMES[: MIN_HOSTS + 1]
        nodes = dict(zip(names, await hosts.cluster(*names), strict=True))
        operator = Operator(hosts, nodes, Random(seed))
        await operator.check()
        for _ in range(ACTIONS):
            action = operator.next_action()
            print(time.strftime("%X", time.gmtime()), "".join(nodes), action.__name__)
            await action()
            await operator.check()
