"""Ranges of a blob that other nodes have: from them, verified, and hardly from the seeder."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.cache.partial_blob import BLOCK
from eagle_node.common.values import Digest
from eagle_node.security.certificates import node_identity
from eagle_node.security.cluster_key import ClusterKeyFile, create_key_file
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, HeldBlob, NodeInfo
from tests.integration.download.builders import serving
from tests.integration.lazy.reader import SeekableBlob
from tests.support import http
from tests.support.node import Node, eagle_node
from tests.support.origin import Origin, scripted_origin
from tests.support.pulls import blob_url, pull_blob, traffic
from tests.support.waiting import until

MIB = 1 << 20
SIZE = 16 * MIB + 77
PLACES = random.Random(3).sample(range(0, 15 * MIB, 300_000), 20)
LENGTH = 100_000
ASKED = len(PLACES) * LENGTH
EDGES = 2 * BLOCK * len(PLACES)
"""The most that block alignment adds to the ranges."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """An origin with one blob, a seeder that has it, and a node that has nothing."""

    origin: Origin
    digest: Digest
    seeder: Node
    reader: Node

    async def read(self, places: Sequence[int] = PLACES) -> None:
        """Ranges here and there, the right bytes."""
        content = self.origin.content(self.digest)
        async with http.client() as session:
            blob = SeekableBlob(
                session=session, url=blob_url(self.reader, self.digest), size=len(content)
            )
            for start in places:
                assert await blob.span(start, start + LENGTH) == content[start : start + LENGTH]


@asynccontextmanager
async def cluster(directory: Path, *flags: str) -> AsyncIterator[Cluster]:
    async with scripted_origin() as origin:
        digest = origin.add_random(SIZE)
        async with (
            eagle_node(directory / "seeder", *origin.flags, *flags) as seeder,
            eagle_node(directory / "reader", *origin.flags, *flags, *seeder.pins) as reader,
        ):
            await pull_blob(seeder, digest)
            yield Cluster(origin=origin, digest=digest, seeder=seeder, reader=reader)


async def _uploaded(node: Node) -> int:
    return int((await traffic(node))["peer_upload_bytes"])


async def _until_two_holders(here: Cluster, key: Path | None) -> None:
    url, tls = here.seeder.tracker_url, None
    if key is not None:
        url = url.replace("http:", "https:")
        tls = node_identity(ClusterKeyFile(key).keys).ssl_context(server=False)

    async def are_announced() -> bool:
        async with (
            http.client() as session,
            session.get(f"{url}/v1/holders/{here.digest}", ssl=tls or True) as answer,
        ):
            return [each["segments"] for each in await answer.json()] == [None, None]

    await until(are_announced, what="the tracker to know both holders")


def _key(directory: Path) -> Sequence[str]:
    create_key_file(directory / "key")
    return "--cluster-key-file", str(directory / "key")


@pytest.mark.parametrize(
    "sealed",
    [
        pytest.param(False, id="credentials stay on this node", marks=pytest.mark.slow),
        pytest.param(True, id="cluster key", marks=pytest.mark.alone),
    ],
)
async def test_ranges_come_from_a_node_that_has_them(tmp_path: Path, sealed: bool) -> None:
    """The seeder and the registry send none of the bytes."""
    flags = _key(tmp_path) if sealed else ()
    async with cluster(tmp_path, *flags) as here:
        at = (*here.origin.flags, *flags, *here.seeder.pins)
        async with eagle_node(tmp_path / "holder", *at) as holder:
            await pull_blob(holder, here.digest)
            await _until_two_holders(here, tmp_path / "key" if sealed else None)
            await here.read()
            before = [await _uploaded(here.seeder), await _uploaded(holder)]
            sent = here.origin.sent(here.digest)
            async with eagle_node(tmp_path / "second", *at) as second:
                await Cluster(
                    origin=here.origin, digest=here.digest, seeder=here.seeder, reader=second
                ).read()
                downloaded = (await traffic(second))["peer_download_bytes"]
            assert ASKED <= downloaded <= ASKED + EDGES

            async def has_sent() -> bool:
                return await _uploaded(holder) - before[1] >= ASKED

            await until(has_sent, what="the holder to count what it has sent")
            assert await _uploaded(here.seeder) - before[0] == 0
            assert here.origin.sent(here.digest) == sent


async def test_only_the_first_range_needs_the_seeder(tmp_path: Path) -> None:
    """Each later range is one request to a holder."""
    async with (
        cluster(tmp_path) as here,
        eagle_node(tmp_path / "holder", *here.origin.flags, *here.seeder.pins) as holder,
    ):
        await pull_blob(holder, here.digest)
        await _until_two_holders(here, None)
        await here.read(PLACES[:2])
        await here.seeder.kill()
        await here.read()
        assert here.origin.sent(here.digest) == SIZE


async def test_a_corrupt_range_from_a_peer_is_replaced_by_the_seeders(tmp_path: Path) -> None:
    asked = 0

    async def send_corrupt(request: web.Request) -> web.Response:
        nonlocal asked
        asked += 1
        start, stop, _ = request.http_range.indices(SIZE)
        return web.Response(status=206, body=bytes(stop - start))

    async with (
        cluster(tmp_path) as here,
        serving(send_corrupt) as corrupt_peer,
        TrackerClient([here.seeder.tracker_url]) as tracker,
    ):
        node = NodeInfo(
            node_id=corrupt_peer.node_id,
            host=corrupt_peer.host,
            port=corrupt_peer.port,
            http_port=corrupt_peer.http_port,
        )
        held = HeldBlob(digest=here.digest, size=SIZE)
        await tracker.announce(Announcement(node=node, replaces_all=True, blobs=(held,)))
        await here.read()
        assert asked
        log = here.reader.log()
        assert log.count("sent a wrong range") == 1


@pytest.mark.slow
async def test_ranges_survive_the_death_of_their_peer(tmp_path: Path) -> None:
    async with cluster(tmp_path) as here:
        at = (*here.origin.flags, *here.seeder.pins)
        async with eagle_node(tmp_path / "holder", *at) as holder:
            await pull_blob(holder, here.digest)
            await here.read()
            await holder.kill()
            async with eagle_node(tmp_path / "second", *at) as second:
                await Cluster(
                    origin=here.origin, digest=here.digest, seeder=here.seeder, reader=second
                ).read()
        assert here.origin.sent(here.digest) == SIZE
