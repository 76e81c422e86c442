"""A registry's permission is valid only for blobs that this registry has sent."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import http
from tests.support.node import Node, eagle_node
from tests.support.origin import Behaviour, Origin, scripted_origin
from tests.support.pulls import blob_url, refusal
from tests.support.waiting import until

MIB = 1 << 20
SIZES = (40_000, 3 * MIB + 5)
"""An inline blob, and one with segments."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """A seeder and another node, which know two registries that have the same blobs."""

    nodes: tuple[Node, Node]
    one: Origin
    two: Origin
    digests: tuple[str, ...]

    async def pull(self, registry: str, *, of: tuple[Node, ...] = ()) -> None:
        """Every blob through each node (all) at once."""
        await asyncio.gather(
            *(
                http.download(blob_url(node, digest, ns=registry), digest=digest)
                for node in of or self.nodes
                for digest in self.digests
            )
        )


@pytest.fixture
async def env(tmp_path: Path) -> AsyncIterator[Setup]:
    async with AsyncExitStack() as stack:
        one, two = [await stack.enter_async_context(scripted_origin()) for _ in range(2)]
        digests = tuple(one.add_random(size) for size in SIZES)
        for digest in digests:
            two.add(one.content(digest))
        known = ("--registry", f"one.test={one.url}", "--registry", f"two.test={two.url}")
        first = await stack.enter_async_context(eagle_node(tmp_path / "a", *known))
        second = await stack.enter_async_context(eagle_node(tmp_path / "b", *known, *first.pins))
        yield Setup(nodes=(first, second), one=one, two=two, digests=digests)


async def test_a_registry_with_other_bytes_cannot_authorize_the_cached_copy(env: Setup) -> None:
    """It answers every HEAD with 200 and the right size."""
    await env.pull("one.test")
    for digest in env.digests:
        env.two.always(digest, Behaviour(wrong=True))
        for node in env.nodes:
            await refusal(blob_url(node, digest, ns="two.test"), status=502)
            url = f"{node.proxy_url}/eagle/v1/file?url={env.two.url}/any&digest={digest}"
            env.two.add_manifest("any", b"readable by everybody")
            await refusal(url, status=404, headers={"X-Eagle-Node": "1"})


async def test_a_second_registry_sends_a_shared_blob_once_for_all_nodes(env: Setup) -> None:
    """The origin check needs one download. Nothing is stored twice."""
    await env.pull("one.test")

    async def are_cached() -> bool:
        found = [(await node.status())["cache"]["blobs"] for node in env.nodes]
        return found == [len(SIZES)] * len(found)

    await until(are_cached, what="all blobs to be in both caches")
    for _ in range(2):
        await env.pull("two.test")
    for digest, size in zip(env.digests, SIZES, strict=True):
        assert (env.one.sent(digest), env.two.sent(digest)) == (size, size)
    await env.pull("one.test")
    assert all(len(env.one.gets(digest)) == 1 for digest in env.digests)
