"""Readers that jump around in a blob, against a real registry."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import dataclass

import aiohttp
import pytest
import pytest_asyncio

from eagle_node.cache.partial_blob import BLOCK
from eagle_node.common.values import Digest
from tests.integration.lazy.reader import SeekableBlob, jump_around
from tests.support import MIB, http
from tests.support.layers import random_bytes
from tests.support.node import Node
from tests.support.origin import Behaviour
from tests.support.pulls import REPOSITORY, blob_url, pull_blob, refusal, traffic
from tests.support.registry import Registry
from tests.support.site import Site, pair, site
from tests.support.upload import upload_blob
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

READERS = 4

Cluster = tuple[Site[Registry], Node, Node]
"""A registry, a seeder, and a peer of it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Blob:
    """A blob that the registry has, and a seeder and a peer of it before the registry."""

    site: Site[Registry]
    seeder: Node
    peer: Node
    digest: Digest
    content: bytes

    def seekable(self, node: Node, session: aiohttp.ClientSession) -> SeekableBlob:
        """The blob through a node."""
        url = blob_url(node, self.digest)
        return SeekableBlob(session=session, url=url, size=len(self.content))

    async def read(self, node: Node, *, seed: int, reads: int) -> int:
        """Several readers at once; the bytes that they have asked for."""
        async with http.client() as session:
            blob = self.seekable(node, session)
            seeds = range(seed * READERS, (seed + 1) * READERS)
            jumps = (jump_around(blob, self.content, seed=each, reads=reads) for each in seeds)
            asked: list[int] = await asyncio.gather(*jumps)
        return sum(asked)

    async def sent(self) -> int:
        """Bytes of the blob that the registry has sent."""
        return (await self.site.registry.blob_bytes()).get(self.digest, 0)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A registry, a seeder, and a peer of it; each test has a blob of its own."""
    directory = tmp_path_factory.mktemp("lazy")
    async with site(directory) as made:
        seeder, peer = await made.nodes("a", "b")
        yield made, seeder, peer
        assert "Traceback" not in peer.log() + seeder.log()


async def blob_of(here: Cluster, size: int, seed: str) -> Blob:
    """A new blob at the registry."""
    made, seeder, peer = here
    content = random_bytes(size, seed)
    digest = await upload_blob(made.registry, REPOSITORY, content)
    return Blob(site=made, seeder=seeder, peer=peer, digest=digest, content=content)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("size", "reads"),
    [(12 * MIB + 4321, 10), pytest.param(1024 * MIB, 250, marks=pytest.mark.slow)],
    ids=["12 MiB", "1 GiB"],
)
async def test_right_bytes_at_every_offset(here: Cluster, size: int, reads: int) -> None:
    """Cold, while others pull the whole, and from the cache: at a peer and at its seeder."""
    blob = await blob_of(here, size, "everywhere")
    await blob.read(blob.peer, seed=1, reads=reads)
    await asyncio.gather(
        blob.read(blob.peer, seed=2, reads=reads),
        blob.read(blob.seeder, seed=3, reads=reads),
        pull_blob(blob.peer, blob.digest),
    )
    await blob.read(blob.peer, seed=4, reads=reads)
    assert (await traffic(blob.peer))["registry_bytes"] == 0
    before = await blob.sent()
    await pull_blob(blob.seeder, blob.digest)
    await blob.read(blob.seeder, seed=5, reads=reads)
    assert await blob.sent() == before


async def test_a_range_is_fetched_once_with_at_most_two_extra_blocks(here: Cluster) -> None:
    """A cached range needs the same permission as the whole blob."""
    blob = await blob_of(here, 24 * MIB, "ranges")
    before = (await traffic(blob.peer))["peer_download_bytes"]
    places = random.Random(3).sample(range(0, 23 * MIB, 300_000), 20)
    async with http.client() as session:
        for node in (blob.peer, blob.seeder):
            seekable = blob.seekable(node, session)
            for start in places:
                stop = start + 100_000
                assert await seekable.span(start, stop) == blob.content[start:stop]
    expected = len(places) * (100_000 + 2 * BLOCK) + 1
    assert await blob.sent() <= expected
    assert (await traffic(blob.peer))["peer_download_bytes"] - before <= expected
    for node in (blob.peer, blob.seeder):
        url = blob_url(node, blob.digest, repository="team/other")
        await refusal(url, status=404, headers={"Range": "bytes=100-199"})


async def test_parallel_chunks_make_up_the_layer(here: Cluster) -> None:
    """As containerd fetches with ``concurrent_layer_fetch_buffer``: every byte comes about once."""
    size, chunk = 20 * MIB + 17, 4 * MIB
    blob = await blob_of(here, size, "chunks")
    async with http.client() as session:
        seekable, permit = blob.seekable(blob.peer, session), asyncio.Semaphore(3)

        async def fetch(start: int) -> bytes:
            async with permit:
                return await seekable.chunk(start, min(size, start + chunk))

        chunks = await asyncio.gather(*(fetch(start) for start in range(0, size, chunk)))
    assert b"".join(chunks) == blob.content
    assert await blob.sent() <= size * 1.6


async def test_ranges_fall_back_to_the_registry_when_the_seeder_dies(here: Cluster) -> None:
    made, *_ = here
    seeder, peer = await made.nodes("c", "d")
    blob = await blob_of((made, seeder, peer), 24 * MIB, "lost")
    async with http.client() as session:
        seekable = blob.seekable(peer, session)
        assert await seekable.span(5 * MIB, 5 * MIB + 100) == blob.content[5 * MIB :][:100]
        await seeder.kill()
        assert await seekable.span(9 * MIB, 9 * MIB + 100) == blob.content[9 * MIB :][:100]
        assert (await traffic(peer))["registry_bytes"] <= MIB


async def test_stalled_and_corrupt_ranges_do_not_affect_whole_reads(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    """A range cannot be verified, but the whole blob is, including its ranges."""
    async with pair(tmp_path_factory.mktemp("pair")) as two, http.client() as session:
        origin, peer = two.origin, two.child
        digest = origin.add_random(24 * MIB)
        blob = SeekableBlob(session=session, url=blob_url(peer, digest), size=24 * MIB)
        await blob.span(5 * MIB, 5 * MIB + 100)
        before = len(origin.gets(digest))
        origin.script(digest, Behaviour(stall=0))
        part = asyncio.create_task(blob.span(9 * MIB, 9 * MIB + 100))
        await until(lambda: len(origin.gets(digest)) > before)
        await blob.chunk(14 * MIB, 20 * MIB)
        assert not part.done()
        part.cancel()

        wrong = origin.add_random(8 * MIB, seed=1)
        origin.always(wrong, Behaviour(wrong=True))
        wanted = {"Range": f"bytes={5 * MIB}-{5 * MIB + 99}"}
        await http.download(blob_url(peer, wrong), headers=wanted, status=206)
        for node in (two.seeder, peer):
            assert (await node.status())["cache"]["blobs"] == 0
        origin.always(wrong, Behaviour())

        async def is_right() -> bool:
            try:
                await pull_blob(peer, wrong)
            except (AssertionError, aiohttp.ClientError):
                return False
            return True

        await until(is_right, what="the whole to come right")
