"""A registry's permission is valid only for blobs that this registry has sent."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import product
from pathlib import Path

import aiohttp
import pytest

from eagle_node.common.values import digest_of
from tests.support import http
from tests.support.layers import random_bytes
from tests.support.node import PATIENT
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.pulls import blob_url, refusal
from tests.support.site import Pair, pair

BLOBS = {
    digest_of(data): data for data in (random_bytes(40_000, 0), random_bytes((3 << 20) + 5, 0))
}
"""A blob of one segment, and one of several."""


async def pull_all(nodes: Pair, registry: str) -> None:
    """Every blob through both nodes at once."""
    wanted = product((nodes.seeder, nodes.child), BLOBS)
    await asyncio.gather(*(http.download(blob_url(n, d, ns=registry), digest=d) for n, d in wanted))


async def received(url: str, **headers: str) -> bytes:
    """The bytes of a blob that arrive, until the response ends or is cut."""
    body = b""
    async with http.client() as session, session.get(url, headers=headers) as answer:
        assert answer.status in (200, 206, 502)
        with suppress(aiohttp.ClientPayloadError):
            while answer.ok and (chunk := await answer.content.readany()):
                body += chunk
    return body


@pytest.fixture
async def second() -> AsyncIterator[Origin]:
    """A second registry."""
    async with scripted_origin() as origin:
        yield origin


@pytest.fixture
async def nodes(tmp_path: Path, second: Origin) -> AsyncIterator[Pair]:
    """Both registries have the blobs, and both nodes have pulled them from the first."""
    async with pair(tmp_path, "--registry", f"two.test={second.url}", PATIENT) as nodes:
        for origin, data in product((nodes.origin, second), BLOBS.values()):
            origin.add(data)
        await pull_all(nodes, NAME)
        for node in (nodes.seeder, nodes.child):
            await node.until_cached(len(BLOBS))
        yield nodes


async def test_a_registry_with_other_bytes_cannot_authorize_the_cached_copy(
    nodes: Pair, second: Origin
) -> None:
    """It answers every HEAD with 200 and the right size."""
    second.add_manifest("any", b"readable by everybody")
    for digest, node in product(BLOBS, (nodes.seeder, nodes.child)):
        second.always(digest, Behaviour(wrong=True))
        false = BLOBS[digest][::-1]
        url = blob_url(node, digest, ns="two.test")
        assert false[:-1].startswith(await received(url))
        assert false.startswith(await received(url, Range="bytes=0-99"))
        url = f"{node.proxy_url}/eagle/v1/file?url={second.url}/any&digest={digest}"
        await refusal(url, status=404, headers={"X-Eagle-Node": "1"})


async def test_a_second_registry_sends_a_shared_blob_once_for_all_nodes(
    nodes: Pair, second: Origin
) -> None:
    """Only then does its permission open the copy."""
    for registry in ("two.test", "two.test", NAME):
        await pull_all(nodes, registry)
    for digest, data in BLOBS.items():
        assert nodes.origin.sent(digest) == second.sent(digest) == len(data)
        assert len(nodes.origin.gets(digest)) == 1
