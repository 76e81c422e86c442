"""A seeder before a registry that limits each connection.

One connection would take minutes, so a pull that ends has used more.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.support import KIB, MIB, http
from tests.support.node import cluster_key
from tests.support.origin import Behaviour, scripted_origin
from tests.support.pulls import blob_url, pull_blob
from tests.support.site import pair
from tests.support.waiting import until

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


@pytest.mark.parametrize("burst", [35 * MIB, 50 * MIB])
@pytest.mark.parametrize("stalls", [False, True], ids=["slow", "silent"])
async def test_a_range_does_not_wait_for_a_connection_that_has_slowed_down(
    tmp_path: Path, burst: int, stalls: bool
) -> None:
    """A server may limit a response after its first bytes, as nginx's ``limit_rate_after`` does."""
    key = cluster_key(tmp_path / "cluster.key")
    async with pair(tmp_path, *key) as nodes, asyncio.TaskGroup() as tasks:
        origin = nodes.origin
        digest = origin.add_random(burst + 24 * MIB)
        answered = asyncio.Event()
        slow = Behaviour(burst=burst, rate=64 * KIB, until=answered)
        silent = Behaviour(stall=burst + 64 * KIB, resume=answered)
        origin.script(digest, silent if stalls else slow)
        tasks.create_task(pull_blob(nodes.seeder, digest))
        await until(lambda: origin.sent(digest) >= burst + 64 * KIB)

        start = burst + 2 * MIB
        headers = {"Range": f"bytes={start}-{start + KIB - 1}"}
        answer = await http.get(blob_url(nodes.child, digest), headers=headers)
        assert answer.body == origin.content(digest)[start : start + KIB]
        assert origin.gets(digest)[0].sent < start
        assert "resuming" not in nodes.seeder.log(), "it has waited for the timeout"
        answered.set()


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
