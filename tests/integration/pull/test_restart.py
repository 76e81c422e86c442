"""What survives the end of a node's process, orderly or not."""

from __future__ import annotations

import asyncio
import signal
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

from tests.support import http
from tests.support.node import Node, eagle_node
from tests.support.origin import Behaviour, scripted_origin
from tests.support.pulls import blob_url, pull_blob, traffic
from tests.support.site import scripted_site
from tests.support.waiting import until

MIB = 1 << 20


async def _have_bytes(node: Node, digest: str) -> int:
    """Bytes of whole segments of a blob that a node has."""
    document = await http.get_json(f"{node.api_url}/v1/blobs")
    rows = [row for row in document["blobs"] if row["digest"] == digest]
    return int(rows[0]["have_bytes"]) if rows else 0


async def _abandoned(node: Node, digest: str) -> None:
    """Pull while the node is killed."""
    with suppress(aiohttp.ClientError):
        await http.download(blob_url(node, digest))


async def test_the_cache_survives_the_process(tmp_path: Path) -> None:
    """After a stop and after a crash pulls are local, and a new node gets all of it from there."""
    async with scripted_site(tmp_path) as here:
        origin = here.registry
        digests = [origin.add_random(size, seed=size) for size in (5 * MIB, 100_000, 1)]
        first = await here.node("a")
        for digest in digests:
            await pull_blob(first, digest)

        async def has_all() -> bool:
            return bool((await first.status())["cache"]["blobs"] == len(digests))

        await until(has_all, what="the blobs to be committed")
        for end in (first.terminate, first.kill):
            await end()
            await first.start()
            for digest in digests:
                await pull_blob(first, digest)
        second = await here.node("b", *first.pins)
        for digest in digests:
            await pull_blob(second, digest)
        assert (await traffic(second))["registry_bytes"] == 0
        account = await traffic(first)
        assert account["registry_bytes"] == 0
        assert account["served_from"]["cache"] == account["served_bytes"]
        assert all(len(origin.gets(digest)) == 1 for digest in digests)


async def test_a_killed_seeder_resumes_at_the_origin(tmp_path: Path) -> None:
    """Segments that were whole are not fetched again, except those of the last half second."""
    size = 12 * MIB
    async with scripted_origin() as origin:
        digest = origin.add_random(size)
        origin.script(digest, Behaviour(rate=2 * MIB))
        async with eagle_node(tmp_path / "a", *origin.flags) as node:
            pull = asyncio.create_task(_abandoned(node, digest))

            async def has_some() -> bool:
                return await _have_bytes(node, digest) >= 5 * MIB

            await until(has_some, what="some segments")
            have = MIB
            await node.kill()
            await pull
            await node.start()
            await pull_blob(node, digest)
            assert (await traffic(node))["registry_bytes"] <= size - have
        *_, resumed = origin.gets(digest)
        assert resumed.first >= have
        assert resumed.sent <= size - have


async def test_a_killed_peer_resumes_in_the_swarm(tmp_path: Path) -> None:
    """Peers send a restarted node what it had not; the origin sends nothing again."""
    size = 12 * MIB
    async with scripted_origin() as origin:
        digest = origin.add_random(size)
        origin.script(digest, Behaviour(rate=6 * MIB))
        async with (
            eagle_node(tmp_path / "a", *origin.flags) as first,
            eagle_node(tmp_path / "b", *origin.flags, *first.pins) as second,
        ):
            pull = asyncio.create_task(_abandoned(second, digest))

            async def has_some() -> bool:
                return await _have_bytes(second, digest) >= 3 * MIB

            await until(has_some, what="three segments")
            have = await _have_bytes(second, digest)
            await second.kill()
            await pull
            await second.start()
            await pull_blob(second, digest)
            account = await traffic(second)
            assert account["registry_bytes"] == 0
            assert account["peer_download_bytes"] <= size - have + MIB
        assert len(origin.gets(digest)) == 1


async def test_a_stopping_node_refuses_no_connection_while_it_answers(tmp_path: Path) -> None:
    """A client that reads a layer in parallel ranges goes on, or sees all of them break at once."""
    size = 32 * MIB  # more than sockets keep for clients that do not read
    async with scripted_origin() as origin, eagle_node(tmp_path, *origin.flags) as node:
        digest = origin.add_random(size)
        await pull_blob(node, digest)
        url, answered, part = blob_url(node, digest), 0, {"Range": "bytes=0-1023"}
        async with http.client() as client, client.get(url) as first, client.get(url) as second:
            node.process.signal(signal.SIGTERM)
            with suppress(aiohttp.ClientError):
                while await http.download(url, headers=part, status=206):
                    answered += 1
            for answer in (first, second):
                with pytest.raises(aiohttp.ClientPayloadError):
                    await answer.read()
        assert answered > 0
        assert await node.process.wait() == 0
        assert "pull failed" in node.log()
        assert "this node was stopped" in node.log()
        assert "Traceback" not in node.log()
