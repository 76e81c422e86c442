"""A hub, its nodes, and their clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from tests.support import KIB, MIB, http
from tests.support.hub import TOKEN, Hub, running_hub
from tests.support.layers import random_bytes
from tests.support.model_clients import PYTHONS, HuggingFace
from tests.support.node import EAGLE_NODE, PATIENT, UNMEASURED, Node, eagle_node
from tests.support.process import run

MODEL = "Team/Model-1.5B"
WEIGHTS = "model.safetensors"
FILES = {
    "README.md": b"# A model",
    "config.json": b'{"layers": 2}',
    "empty": b"",
    "tokenizer.json": random_bytes(300 * KIB, "tokenizer"),
    WEIGHTS: random_bytes(6 * MIB + 17, "weights"),
    "onnx/small model+é.bin": random_bytes(100 * KIB, "small"),
}
SIZE = sum(map(len, FILES.values()))
READER = {"Authorization": f"Bearer {TOKEN}"}
_NEEDS_OLD = pytest.mark.skipif(not PYTHONS["0.36"].exists(), reason="make test-slow installs it")
OLD = pytest.param("0.36", marks=[pytest.mark.slow, _NEEDS_OLD])
VERSIONS = ("newest", OLD)


@dataclass
class Mirrors:
    """The hub has `MODEL`. The first node is seeder and tracker."""

    directory: Path
    hub: Hub
    flags: tuple[str, ...]
    stack: AsyncExitStack
    nodes: list[Node]

    async def add(self, name: str, *flags: str) -> Node:
        """Start another node, which uses the first."""
        pins = self.nodes[0].pins if self.nodes else ()
        node = eagle_node(self.directory / name, *self.flags, *pins, *flags)
        self.nodes.append(await self.stack.enter_async_context(node))
        return self.nodes[-1]

    def client(self, node: Node, version: str = "newest", **env: str) -> HuggingFace:
        """The client on the host of ``node``."""
        return HuggingFace(node.directory / "hf", f"{node.proxy_url}/hf", version, env=env)


@asynccontextmanager
async def mirrors(directory: Path, count: int, *flags: str, **hub: Any) -> AsyncIterator[Mirrors]:
    """No node may have a traceback in its log at the end."""
    async with running_hub(**hub) as running, AsyncExitStack() as stack:
        running.commit(MODEL, FILES)
        here = Mirrors(directory, running, (*running.flags, PATIENT, UNMEASURED, *flags), stack, [])
        await here.add("seeder")
        await asyncio.gather(*(here.add(f"host-{number}") for number in range(1, count)))
        yield here
        for node in here.nodes:
            assert "Traceback" not in node.log(), node.log()


async def ask(
    node: Node, path: str, method: str = "GET", name: str = MODEL, **options: Any
) -> http.Response:
    """A request for ``REVISION/PATH`` of a model."""
    return await http.request(method, f"{node.proxy_url}/hf/{name}/resolve/{path}", **options)


async def with_tree_of_the_hub(client: HuggingFace, hub_url: str) -> HuggingFace:
    """The client after a direct download of one small file. It keeps the tree, with Xet hashes."""
    await replace(client, endpoint=hub_url).snapshot(MODEL, allow_patterns="config.json")
    assert any("xet" in each.read_text() for each in client.home.glob("hub/*/trees/*.json"))
    return client


async def command(node: Node, *arguments: str, token: str = TOKEN) -> str:
    """The output of ``eagle-node`` at ``node``. Raises `CommandFailed`."""
    env = {"HF_TOKEN": token, "EAGLE_NODE_PROXY": node.proxy_url}
    return (await run([*EAGLE_NODE, *arguments, "--api", node.api_url], env=env)).stdout
