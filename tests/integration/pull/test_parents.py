"""Blobs come from parents and holders, also from containerd's files and despite bad peers."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from eagle_node.cache import files
from eagle_node.cache.disk import Disk
from eagle_node.cache.hashes import hash_pieces
from eagle_node.common.layout import piece_size_of
from eagle_node.common.values import Digest, Origin
from eagle_node.runtimes.containerd_store import STORE
from tests.integration.pull.parents import Answer, always_waiting, failing, scripted_parent
from tests.support import MIB, http
from tests.support.images import random_image
from tests.support.node import PATIENT, UNMEASURED, Node, cluster_key
from tests.support.origin import NAME, Behaviour
from tests.support.pulls import announce, blob_url, pull_blob, refusal, traffic, until_traffic
from tests.support.site import Pair, scripted_site, site
from tests.support.waiting import until

SIZE = 3 * MIB
GOOD = piece_size_of(SIZE)
"""The first piece."""


@asynccontextmanager
async def seeded(directory: Path, size: int, *flags: str) -> AsyncIterator[tuple[Pair, Digest]]:
    """A seeder that has a blob, and a child that waits for its plan."""
    async with scripted_site(directory, UNMEASURED, *flags) as here:
        seeder, child = await here.nodes("seeder", "child")
        digest = here.registry.add_random(size)
        await pull_blob(seeder, digest)
        await seeder.until_holders(digest, 1)
        yield Pair(origin=here.registry, seeder=seeder, child=child), digest
        assert "Traceback" not in seeder.log() + child.log()


@asynccontextmanager
async def planned_parent(here: Pair, digest: Digest, answer: Answer) -> AsyncIterator[int]:
    """A holder that the tracker prefers to the seeder; its port."""
    async with scripted_parent(answer) as port:
        await announce(here.seeder, digest, len(here.origin.content(digest)), port=port)
        yield port


@pytest.mark.parametrize("fault", ["stalls", "disconnects", "sends zeros"])
async def test_the_next_parent_continues_after_the_verified_pieces(
    tmp_path: Path, fault: str
) -> None:
    """The client gets one unbroken response, and the registry is not asked again."""
    async with seeded(tmp_path, SIZE, "--source-timeout=2") as (here, digest):
        async with planned_parent(here, digest, failing(here.origin.content(digest), fault)):
            await pull_blob(here.child, digest)
        await until_traffic(here.seeder, "peer_upload_bytes", SIZE - GOOD)
        assert (await traffic(here.seeder))["peer_upload_bytes"] == SIZE - GOOD
        assert here.origin.sent(digest) == SIZE
        assert (f"the piece at {GOOD} of {digest} is wrong" in here.child.log()) == (
            fault == "sends zeros"
        )


async def test_a_client_that_has_a_piece_gets_the_rest_from_the_registry(tmp_path: Path) -> None:
    """Its parent stalls within a segment. The seeder's limit lets no piece pass, and it dies."""
    async with seeded(tmp_path, SIZE, "--upload-limit=1kB", "--source-timeout=1") as (here, digest):
        data = here.origin.content(digest)
        async with (
            planned_parent(here, digest, failing(data, "stalls")),
            http.client() as session,
            session.get(blob_url(here.child, digest)) as response,
        ):
            first = await response.content.readexactly(GOOD)
            await here.seeder.kill()
            assert first + await response.content.read() == data
        assert (await traffic(here.child))["registry_bytes"] == SIZE - GOOD


async def test_a_parent_that_always_waits_for_its_own_parent_is_replaced(tmp_path: Path) -> None:
    async with seeded(tmp_path, SIZE, "--source-timeout=0.4") as (here, digest):
        async with planned_parent(here, digest, always_waiting) as port:
            await pull_blob(here.child, digest)
        assert f"127.0.0.1:{port} has waited" in here.child.log()
        assert here.origin.sent(digest) == SIZE


@pytest.mark.parametrize("has_key", [False, True], ids=["plain", "cluster key"])
async def test_a_blob_that_one_peer_has_costs_the_registry_no_byte(
    tmp_path: Path, has_key: bool
) -> None:
    """The seeder has lost its cache. The registry still decides who may read the blob."""
    key = cluster_key(tmp_path / "key") if has_key else ()
    async with scripted_site(tmp_path, UNMEASURED, "--authorization-ttl=0.001", *key) as here:
        seeder, holder, host, late = await here.nodes("seeder", "holder", "host", "late")
        digests = [here.registry.add_random(size) for size in (2000, SIZE)]
        for digest in digests:
            await pull_blob(holder, digest)
            await seeder.until_holders(digest, 2)
            await until(partial(_evict, seeder, digest))
        for digest in digests:
            await pull_blob(host, digest)
            await pull_blob(seeder, digest)
            assert here.registry.sent(digest) == len(here.registry.content(digest))
            await until(partial(_evict, seeder, digest))
            here.registry.always(digest, Behaviour(status=403))
            await refusal(blob_url(late, digest), status=403)


async def _evict(node: Node, digest: Digest) -> bool:
    url = f"{node.api_url}/v1/blobs/{digest}/evict"
    return (await http.request("POST", url, json={})).status == 200


@pytest.mark.slow
async def test_a_node_offers_all_of_five_thousand_blobs(tmp_path: Path) -> None:
    """It finds them in its cache at the start. The seeder has none, and the registry sends none."""
    async with scripted_site(tmp_path, UNMEASURED) as here:
        digests = [here.registry.add_random(100, seed=number) for number in range(5000)]
        cache = tmp_path / "holder" / "data" / "cache"
        for digest in digests:
            _store(cache, digest, here.registry.content(digest))
        seeder, _, host = await here.nodes("seeder", "holder", "host")
        for digest in digests[::250]:
            await seeder.until_holders(digest, 1)
            await pull_blob(host, digest)
        assert "GET" not in here.registry.methods


def _store(cache: Path, digest: Digest, data: bytes) -> None:
    size = len(data)
    blob = files.create(Disk(cache), files.blob_directory(cache, digest), files.Header(size=size))
    blob.write(memoryview(data), 0)
    blob.save_verified(size, Origin(NAME), hash_pieces(memoryview(data), piece_size_of(size)))


def _containerd_store(root: Path, digest: str, data: bytes) -> str:
    """The flag of a node beside a containerd that has a blob."""
    directory = root / STORE / "blobs" / "sha256"
    directory.mkdir(parents=True)
    (directory / digest.removeprefix("sha256:")).write_bytes(data)
    return f"--containerd-store={root}"


@pytest.mark.parametrize("has_key", [False, True], ids=["plain", "cluster key"])
async def test_segments_come_out_of_containerds_files(tmp_path: Path, has_key: bool) -> None:
    """Each end counts the bytes once."""
    size, key = 12 * MIB, cluster_key(tmp_path / "key") if has_key else ()
    async with scripted_site(tmp_path, *key) as here:
        digest = here.registry.add_random(size)
        store = _containerd_store(tmp_path / "root", digest, here.registry.content(digest))
        holder = await here.node("a", store)
        reader = await here.node("b", *holder.pins, PATIENT)
        await holder.until_status(lambda status: status["containerd"]["blobs"] == 1)
        await pull_blob(reader, digest)
        assert (await traffic(reader))["registry_bytes"] == 0
        assert size <= (await traffic(reader))["peer_download_bytes"] < 1.5 * size
        assert size <= (await traffic(holder))["peer_upload_bytes"] < 1.5 * size


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP], ids=lambda end: end.name)
@pytest.mark.slow
async def test_the_seeder_replaces_a_holder_that_ends(tmp_path: Path, end: signal.Signals) -> None:
    """The holder has the blob in containerd's files. The blob takes 5 s on these links."""
    image = random_image(tmp_path / "image", [12 * MIB])
    digest, data = image.layers[0].digest, image.content(image.layers[0]).read_bytes()
    async with site(tmp_path, UNMEASURED, image=image, hosts="abc", rate=20_000_000) as here:
        seeder = await here.node("a")
        store = _containerd_store(tmp_path / "root", digest, data)
        holder = await here.node("b", *seeder.pins, store)
        reader = await here.node("c", *seeder.pins)
        await holder.until_status(lambda status: status["containerd"]["blobs"] == 1)
        await pull_blob(seeder, digest)
        await seeder.until_holders(digest, 2)
        pull = asyncio.create_task(pull_blob(reader, digest))
        await until_traffic(holder, "peer_upload_bytes", MIB)
        holder.process.signal(end)
        await asyncio.wait_for(pull, 60)
        assert (await traffic(reader))["registry_bytes"] == 0
        await holder.kill()
