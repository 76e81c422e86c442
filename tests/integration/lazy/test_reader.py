"""Readers that jump around in a blob, against a real registry."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from eagle_node.common.layout import piece_size_of
from eagle_node.common.values import Digest
from tests.integration.lazy.reader import LazyReader
from tests.support import MIB, http
from tests.support.layers import random_bytes
from tests.support.node import PATIENT, Node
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


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A registry, a seeder, and a peer of it; each test has a blob of its own."""
    async with site(tmp_path_factory.mktemp("lazy"), PATIENT) as made:
        seeder, peer = await made.nodes("a", "b")
        yield made, seeder, peer
        assert "Traceback" not in peer.log() + seeder.log()


async def upload(here: Cluster, size: int, seed: str) -> tuple[bytes, Digest]:
    content = random_bytes(size, seed)
    return content, await upload_blob(here[0].registry, REPOSITORY, content)


async def sent(here: Cluster, digest: Digest) -> int:
    """Bytes of a blob that the registry has sent."""
    return (await here[0].registry.blob_bytes()).get(digest, 0)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("size", "reads"),
    [(12 * MIB + 4321, 10), pytest.param(1024 * MIB, 250, marks=pytest.mark.slow)],
    ids=["12 MiB", "1 GiB"],
)
async def test_right_bytes_at_every_offset(here: Cluster, size: int, reads: int) -> None:
    """Cold, while others pull the whole, and from the cache: at a peer and at its seeder."""
    (_, seeder, peer), (content, digest) = here, await upload(here, size, "everywhere")
    seeds = itertools.count(READERS)

    async def read(node: Node) -> None:
        jump = partial(LazyReader(node, content).jump_around, reads=reads)
        await asyncio.gather(*(jump(seed=next(seeds)) for _ in range(READERS)))

    await read(peer)
    await asyncio.gather(read(peer), read(seeder), pull_blob(peer, digest))
    await read(peer)
    assert (await traffic(peer))["registry_bytes"] == 0
    before = await sent(here, digest)
    await pull_blob(seeder, digest)
    await read(seeder)
    assert await sent(here, digest) == before


async def test_a_range_is_fetched_once_with_at_most_two_extra_pieces(here: Cluster) -> None:
    """A cached range needs the same permission as the whole blob."""
    (_, seeder, peer), (content, digest) = here, await upload(here, 24 * MIB, "ranges")
    before = (await traffic(peer))["peer_download_bytes"]
    places = random.Random(3).sample(range(0, 23 * MIB, 300_000), 20)
    for node in (peer, seeder):
        await LazyReader(node, content).read(100_000, *places)
        url = blob_url(node, digest, repository="team/other")
        await refusal(url, status=404, headers={"Range": f"bytes={places[0]}-{places[0] + 99}"})
    expected = len(places) * (100_000 + 2 * piece_size_of(len(content)))
    assert await sent(here, digest) <= expected
    assert (await traffic(peer))["peer_download_bytes"] - before <= expected


async def test_parallel_chunks_make_up_the_layer(here: Cluster) -> None:
    """As containerd fetches with ``concurrent_layer_fetch_buffer``: every byte comes about once."""
    size, chunk = 20 * MIB + 17, 4 * MIB
    content, digest = await upload(here, size, "chunks")
    reader, starts = LazyReader(here[2], content), iter(range(0, size, chunk))

    async def fetch() -> None:
        for start in starts:
            await reader.chunk(start, min(chunk, size - start))

    await asyncio.gather(fetch(), fetch(), fetch())
    assert await sent(here, digest) <= size * 1.6


async def test_ranges_fall_back_to_the_registry_when_the_seeder_dies(here: Cluster) -> None:
    seeder, peer = await here[0].nodes("c", "d")
    content, _ = await upload(here, 24 * MIB, "lost")
    await LazyReader(peer, content).read(100, 5 * MIB)
    await seeder.kill()
    await LazyReader(peer, content).read(100, 9 * MIB)
    assert (await traffic(peer))["registry_bytes"] <= MIB


async def test_stalled_and_corrupt_ranges_do_not_affect_whole_reads(tmp_path: Path) -> None:
    """A range cannot be verified, but the whole blob is, including its ranges."""
    async with pair(tmp_path, "--source-timeout=3600", "--registry-timeout=3600") as two:
        origin, peer = two.origin, two.child
        digest = origin.add(content := random_bytes(24 * MIB))
        reader = LazyReader(peer, content)
        await reader.read(100, 5 * MIB)
        before = len(origin.gets(digest))
        origin.script(digest, Behaviour(stall=0))
        part = asyncio.create_task(reader.read(100, 9 * MIB))
        await until(lambda: len(origin.gets(digest)) > before)
        await reader.chunk(14 * MIB, 6 * MIB)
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
