"""Damage is a miss: each kind, in a small and a large blob, on each node, for each kind of pull."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from eagle_node.cache.files import blob_directory
from eagle_node.common.layout import piece_size_of
from eagle_node.common.values import Digest, digest_hex, digest_of
from tests.integration.lazy.reader import LazyReader
from tests.support import KIB, MIB, http
from tests.support.clients.containerd import Containerd, containerd
from tests.support.clients.route import Route
from tests.support.images import MANIFEST_TYPE, files_image
from tests.support.node import PATIENT, UNMEASURED, Node, cluster_key
from tests.support.origin import NAME, Origin
from tests.support.pulls import REPOSITORY, manifest_url, pull_blob, traffic
from tests.support.site import scripted_site, site
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

SMALL, LARGE = 70 * KIB, 3 * MIB + 11
PIECE = piece_size_of(LARGE)


def overwrite(path: Path, offset: int, change: Callable[[bytes], bytes], count: int) -> None:
    with path.open("r+b") as file:
        data = os.pread(file.fileno(), count, offset)
        os.pwrite(file.fileno(), change(data), offset)


def flip_a_bit(blob: Path, size: int) -> int:
    overwrite(blob / "data", size // 2, lambda byte: bytes([byte[0] ^ 4]), 1)
    return PIECE


def zero_a_block(blob: Path, size: int) -> int:
    overwrite(blob / "data", size // 2 // PIECE * PIECE - 2048, lambda data: bytes(len(data)), 4096)
    return 2 * PIECE


def cut_the_file(blob: Path, size: int) -> int:
    os.truncate(blob / "data", size // 2)
    return size - size // 2 + PIECE


def delete_the_file(blob: Path, size: int) -> int:
    (blob / "data").unlink()
    return size


def delete_the_data_directory(blob: Path, size: int) -> int:
    shutil.rmtree(blob.parents[2], ignore_errors=True)
    return size


def damage_the_hashes(blob: Path, size: int) -> int:
    hashes = blob / "hashes"
    overwrite(hashes, hashes.stat().st_size - 40, lambda data: bytes(len(data)), 16)
    return 0


Damage = Callable[[Path, int], int]
"""Damages the blob in a directory. Returns how many bytes may be fetched again."""
DAMAGES: list[Damage] = [
    flip_a_bit,
    zero_a_block,
    cut_the_file,
    delete_the_file,
    delete_the_data_directory,
    damage_the_hashes,
]


@dataclass
class Cluster:
    """Three nodes. The containerd of ``host`` has no way to the registry but its node."""

    origin: Origin
    nodes: dict[str, Node]
    client: Containerd

    async def prepare(self, place: str, small: Digest, large: Digest) -> None:
        """Have the next pull at the host depend on the copies at ``place``."""
        seeder = self.nodes["seeder"]
        for digest in (small, large):
            await pull_blob(self.nodes[place], digest)
        if place == "parent":
            for digest in (small, large):
                await seeder.until_holders(digest, 2)
            # A small blob has no plan. It comes from its seeder unless that lacks it.
            await until(lambda: self._evict(seeder, small))

    async def pull_whole(self, tag: str, *digests: Digest) -> None:
        config = self.origin.add(json.dumps({"os": "linux", "comment": tag}).encode())
        config_type = "application/vnd.oci.image.config.v1+json"
        manifest = {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self._descriptor(config, config_type),
            "layers": [self._descriptor(each) for each in digests],
        }
        body = json.dumps(manifest).encode()
        self.origin.add_manifest(self.origin.add_manifest(tag, body), body)
        await self.client.fetch(f"{NAME}/{REPOSITORY}:{tag}")
        for digest in digests:
            assert self.client.file(digest).read_bytes() == self.origin.content(digest)

    async def pull_ranges(self, _: str, *digests: Digest) -> None:
        for digest in digests:
            content = self.origin.content(digest)
            reader = LazyReader(self.nodes["host"], content)
            await reader.read(30 * KIB, len(content) // 2 - 20 * KIB)

    def _descriptor(
        self, digest: Digest, kind: str = "application/vnd.oci.image.layer.v1.tar"
    ) -> dict[str, object]:
        return {"mediaType": kind, "digest": digest, "size": len(self.origin.content(digest))}

    async def _evict(self, node: Node, digest: Digest) -> bool:
        url = f"{node.api_url}/v1/blobs/{digest}/evict"
        return (await http.request("POST", url, json={})).status == 200


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    directory = tmp_path_factory.mktemp("damage")
    # A prefetch would race with the repair at a holder, and the test counts the origin's bytes.
    flags = (PATIENT, UNMEASURED, "--prefetch=0", *cluster_key(directory / "key"))
    async with scripted_site(directory, *flags) as here:
        names = ("seeder", "parent", "host")
        nodes = dict(zip(names, await here.nodes(*names), strict=True))
        route = Route(name=NAME, mirror=nodes["host"].proxy_address)
        yield Cluster(here.registry, nodes, await here.enter(containerd(directory / "ctr", route)))
        assert not any("Traceback" in node.log() for node in nodes.values())


async def damaged_pieces(node: Node) -> float:
    text = (await http.get(f"{node.api_url}/metrics", auto_decompress=True)).text
    return float(text.partition("\neagle_cache_damaged_pieces_total ")[2].split()[0])


async def until_reported(node: Node, digests: set[Digest]) -> None:
    async with (
        asyncio.timeout(30),
        http.client() as session,
        session.get(f"{node.api_url}/v1/events?replay=true") as events,
    ):
        while digests:
            line = await events.content.readline()
            event = json.loads(line.removeprefix(b"data:")) if line.startswith(b"data:") else {}
            if event.get("kind") == "blob-damaged":
                digests.discard(event["subject"])


@pytest.mark.parametrize("pull", [Cluster.pull_whole, Cluster.pull_ranges])
@pytest.mark.parametrize("place", ["host", "parent", "seeder"])
@pytest.mark.parametrize("damage", DAMAGES)
async def test_the_first_pull_after_damage_gets_the_right_bytes(
    cluster: Cluster, damage: Damage, place: str, pull: Callable[..., Awaitable[None]]
) -> None:
    """Only the damaged pieces are fetched again, and a metric and an event say so."""
    tag = f"{damage.__name__}-{place}-{pull.__name__}"
    origin = cluster.origin
    node = cluster.nodes[place]
    sizes = {origin.add_random(size, seed=tag): size for size in (SMALL, LARGE)}
    await cluster.prepare(place, *sizes)
    cache = node.directory / "data" / "cache"
    await until(lambda: is_closed(node, *sizes))
    pieces = await damaged_pieces(node)
    allowed = {each: damage(blob_directory(cache, each), size) for each, size in sizes.items()}
    received = (await traffic(node))["peer_download_bytes"]

    await pull(cluster, tag, *sizes)

    for digest, size in sizes.items():
        assert origin.sent(digest) - size <= allowed[digest]
    assert (await traffic(node))["peer_download_bytes"] - received <= sum(allowed.values()) + KIB
    assert await damaged_pieces(node) >= pieces + len(sizes)
    await until_reported(node, set(sizes))


def is_closed(node: Node, *digests: Digest) -> bool:
    """An open file would outlive its deletion, and its hashes are in memory."""
    opened = []
    for descriptor in Path(f"/proc/{node.process.pid}/fd").iterdir():
        with suppress(OSError):
            opened.append(str(descriptor.readlink()))
    return not any(digest_hex(each) in path for each in digests for path in opened)


async def test_the_scrub_finds_damage_in_a_blob_that_nobody_reads(tmp_path: Path) -> None:
    """The node stops offering the blob, and a later pull repairs it."""
    async with scripted_site(tmp_path, UNMEASURED) as here:
        node = await here.node("a", "--scrub-rate=2GiB")
        digest = here.registry.add_random(LARGE)
        await pull_blob(node, digest)
        await node.until_holders(digest, 1)
        flip_a_bit(blob_directory(node.directory / "data" / "cache", digest), LARGE)
        await node.until_logged("1 piece is damaged")
        await node.until_holders(digest, 0)
        await pull_blob(node, digest)
        await node.until_holders(digest, 1)
        assert here.registry.sent(digest) == LARGE + PIECE


async def test_a_manifest_with_a_damaged_media_type_is_fetched_again(tmp_path: Path) -> None:
    image = files_image(tmp_path / "image", [KIB])
    async with site(tmp_path, *cluster_key(tmp_path / "key"), image=image) as here:
        node = await here.node("a")
        accept = {"Accept": MANIFEST_TYPE}
        digest = digest_of((await http.get(manifest_url(node, "latest"), headers=accept)).body)
        await node.terminate()
        path = node.directory / "data" / "manifests.sqlite"
        path.write_bytes(path.read_bytes().replace(b"+json{", b"+jsoo{"))
        await node.start()
        route = Route(name=NAME, mirror=node.proxy_address)
        client = await here.enter(containerd(tmp_path / "ctr", route))
        for reference in (":latest", f"@{digest}"):
            await client.pull(f"{NAME}/{REPOSITORY}{reference}")
        await node.until_logged("it is damaged on disk, and fetched again")
