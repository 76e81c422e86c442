"""A seeder before a registry that limits each connection.

One connection would take minutes, so a pull that ends has used more.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.support import KIB, MIB
from tests.support.origin import Behaviour, scripted_origin
from tests.support.pulls import pull_blob
from tests.support.site import pair

SIZE = 40 * MIB
SLOW = Behaviour(rate=256 * KIB)


async def test_more_connections_fetch_each_byte_once_from_the_storage(tmp_path: Path) -> None:
    async with pair(tmp_path) as nodes, scripted_origin() as storage:
        digest = storage.add_random(SIZE)
        storage.script(digest, SLOW)
        nodes.origin.always(digest, Behaviour(redirect=storage.url))
        async with asyncio.timeout(60):
            await pull_blob(nodes.child, digest)
        assert len(storage.gets(digest)) > 1
        assert storage.sent(digest) < 1.1 * SIZE
        assert len(nodes.origin.gets(digest)) < len(storage.gets(digest)), "ranges skip it"


@pytest.mark.parametrize(
    "refusal",
    [
        Behaviour(status=429, headers={"Retry-After": "600"}),
        Behaviour(status=403),
        Behaviour(status=503),
        Behaviour(ranges=False),
        Behaviour(cut=100 * KIB),
    ],
    ids=["429", "403", "503", "no ranges", "cut"],
)
@pytest.mark.slow
async def test_a_refused_connection_does_not_harm_the_first(
    tmp_path: Path, refusal: Behaviour
) -> None:
    async with pair(tmp_path) as nodes:
        digest = nodes.origin.add_random(SIZE)
        refused = asyncio.Event()
        nodes.origin.script(digest, Behaviour(rate=256 * KIB, until=refused), refusal)

        async def release() -> None:
            await nodes.seeder.until_logged("continues over one connection")
            refused.set()

        await asyncio.gather(pull_blob(nodes.child, digest), release())
        assert len(nodes.origin.gets(digest)) == (3 if refusal.cut else 2)
