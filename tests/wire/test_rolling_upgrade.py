"""A cluster is upgraded host by host, and taken back, while its hosts pull."""

from __future__ import annotations

import asyncio
import compileall
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from eagle_node import build_version
from eagle_node.common.wire import SPOKEN
from tests.support import MIB
from tests.support.fleet import change_setting, until_converged
from tests.support.images import random_image
from tests.support.node import (
    DEFAULT_PORT,
    EAGLE_NODE,
    PATIENT,
    UNMEASURED,
    Node,
    cluster_key,
    problems,
)
from tests.support.pulls import pull_blob
from tests.support.site import site
from tests.support.waiting import until
from tests.wire import next_release

NAMES = ("n1", "n2", "n3", "n4", "n5")
BLOBS = 400
SIZE = MIB
PAUSE_S = 1.0


class Clients:
    """Pull one new blob after the other, on all hosts whose node runs."""

    def __init__(self, nodes: Sequence[Node], blobs: Sequence[str]) -> None:
        self.pulled: dict[Node, list[str]] = {node: [] for node in nodes}
        self._running = set(nodes)
        self._blobs = blobs
        self._wave = asyncio.Lock()

    async def run(self) -> None:
        for digest in self._blobs:
            async with self._wave:
                await asyncio.gather(*(self._pull(node, digest) for node in self._running))
            await asyncio.sleep(PAUSE_S)
        raise AssertionError("the upgrade has outlasted the blobs")

    async def replace(self, node: Node, program: Sequence[str]) -> None:
        """Restart ``node`` with another program. It stops while the next wave begins."""
        async with self._wave:
            self._running.remove(node)
        await asyncio.sleep(PAUSE_S)
        node.argv = [*program, *node.argv[node.argv.index("run") :]]
        await node.restart()
        self._running.add(node)

    async def until_next_pull(self, node: Node) -> None:
        count = len(self.pulled[node])
        await until(lambda: len(self.pulled[node]) > count, timeout=120)

    async def _pull(self, node: Node, digest: str) -> None:
        await pull_blob(node, digest)
        self.pulled[node].append(digest)


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_an_upgrade_and_a_downgrade_cost_no_pull_no_copy_and_no_cache(tmp_path: Path) -> None:
    newer = next_release.build(tmp_path / "next")
    image = random_image(tmp_path / "image", [SIZE] * BLOBS)
    key = cluster_key(tmp_path / "key")
    flags = ("--role", "auto", DEFAULT_PORT, UNMEASURED, PATIENT, *key)
    async with site(tmp_path, *flags, image=image, hosts=NAMES) as here:
        nodes = await asyncio.gather(*map(here.node, NAMES))
        await until_converged(*nodes)
        await change_setting(nodes[0], "trackers", "3")
        clients = Clients(nodes, [each.digest for each in image.layers])
        async with asyncio.TaskGroup() as group:
            pulls = group.create_task(clients.run())
            for program, version in ((newer, next_release.VERSION), (EAGLE_NODE, build_version())):
                for node in nodes:
                    await clients.until_next_pull(node)
                    await clients.replace(node, program)
                    statuses = await until_converged(*nodes, timeout=120)  # with one leader
                    assert statuses[nodes.index(node)]["node"]["version"] == version
                    await _until_versions_are_known(nodes)
            await clients.until_next_pull(nodes[-1])
            pulls.cancel()
        for node, digests in clients.pulled.items():
            cached = {each["digest"] for each in (await node.api("/v1/blobs"))["blobs"]}
            assert cached >= set(digests)
            settings = (await node.api("/v1/settings"))["settings"]
            assert [each["value"] for each in settings if each["key"] == "trackers"] == ["3"]
            assert next_release.UNDERSTOOD in node.log()
            for sign in ("Traceback", "ignoring gossip", "closed the connection", "it is now"):
                assert sign not in node.log()
        pulled = {digest for digests in clients.pulled.values() for digest in digests}
        sent = await here.registry.blob_bytes()
        copies = sum(sent[digest] for digest in pulled) / (len(pulled) * SIZE)
        print(f"{sum(map(len, clients.pulled.values()))} pulls, {copies:.3f} copies")
        assert copies <= 1.05


@pytest.mark.slow
async def test_a_node_that_has_skipped_a_release_says_so_and_pulls(tmp_path: Path) -> None:
    """The roles are static, so no gossip can tell."""
    newer = next_release.build(tmp_path / "next", skipped=1)
    image = random_image(tmp_path / "image", [SIZE])
    async with site(tmp_path, image=image) as here:
        seeder = await here.node("seeder")
        node = await here.node("node", *seeder.pins, program=newer)
        await pull_blob(node, image.layers[0].digest)
        status = await node.until_status(lambda status: len(_version_problems(status)) == 2)
        assert not (await seeder.api("/v1/blobs"))["blobs"]
    for problem, role in zip(_version_problems(status), ("seeder", "tracker"), strict=True):
        assert problem["text"].startswith(role)
        assert f"cannot be used: it speaks {SPOKEN}, and this node" in problem["text"]
        assert problem["remedy"].startswith("upgrade that node")


def _version_problems(status: Mapping[str, Any]) -> list[Any]:
    return [each for each in problems(status) if each["subject"] == "version"]


async def _until_versions_are_known(nodes: Sequence[Node]) -> None:
    """Wait until each node shows the version of each other."""
    own = [(await node.status())["node"] for node in nodes]
    versions = {each["id"]: each["version"] for each in own}
    for node in nodes:
        await node.until_status(
            lambda status: {m["id"]: m["version"] for m in status["cluster"]["members"]} == versions
        )


def test_the_next_release_can_be_built_from_the_present_sources(tmp_path: Path) -> None:
    """The slow tests that run it would tell much later."""
    next_release.build(tmp_path)
    assert compileall.compile_dir(tmp_path, quiet=1)
