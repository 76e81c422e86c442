"""Segments come over HTTP, and by BitTorrent where HTTP fails."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.layout import layout_of
from eagle_node.common.values import Digest, NodeId
from eagle_node.download.segment_client import AVAILABLE, PIECE_LAYER
from eagle_node.security.cluster_key import create_key_file
from eagle_node.torrent.metainfo import leaf_hashes, piece_layer
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, HeldBlob, NodeInfo
from tests.integration.torrent.test_torrent_http import answering, serving
from tests.support import http
from tests.support.images import random_image
from tests.support.node import Node
from tests.support.process import run
from tests.support.pulls import blob_url, pull_blob, traffic
from tests.support.site import pair, site

SIZE = 3 << 20
GOOD = 16 << 10
"""The first piece."""
FLAGS = ("--measure-bandwidth=false", "--source-timeout=1")


@asynccontextmanager
async def faulty_parent(
    seeder: Node, digest: Digest, data: bytes, fault: str
) -> AsyncIterator[None]:
    """A holder that the tracker prefers to the seeder. It fails after the blob's first piece."""
    segment = layout_of(len(data)).segments[0]
    layer = piece_layer(leaf_hashes(memoryview(data)[: segment.stop]), segment.piece_length)
    headers = {PIECE_LAYER: base64.b64encode(layer).decode(), AVAILABLE: str(segment.length)}
    ended = asyncio.Event()

    async def answer(request: web.Request) -> web.StreamResponse:
        if "/0/" not in request.path or request.http_range.start:
            raise web.HTTPNotFound
        response = web.StreamResponse(status=206, headers=headers)
        response.content_length = segment.length
        response.force_close()
        await response.prepare(request)
        await response.write(data[:GOOD])
        if fault == "sends zeros":
            await response.write(bytes(segment.length - GOOD))
        if fault != "disconnects":
            await ended.wait()
        return response

    async with (
        serving(answering(answer)) as at,
        TrackerClient(lambda: [seeder.tracker_url]) as tracker,
    ):
        node = NodeInfo(node_id=NodeId("1" * 32), host=at.host, port=1, http_port=at.http_port)
        held = HeldBlob(digest=digest, size=len(data))
        await tracker.announce(Announcement(node=node, full=True, held=(held,)))
        try:
            yield
        finally:
            ended.set()


@pytest.mark.parametrize("fault", ["stalls", "disconnects", "sends zeros"])
async def test_the_next_parent_continues_after_the_verified_pieces(
    tmp_path: Path, fault: str
) -> None:
    """The client gets one unbroken response, and the registry is not asked again."""
    async with pair(tmp_path, *FLAGS) as here:
        digest = here.origin.add_random(SIZE)
        await pull_blob(here.seeder, digest)
        async with faulty_parent(here.seeder, digest, here.origin.content(digest), fault):
            await pull_blob(here.child, digest)
        assert (await traffic(here.seeder))["peer_upload_bytes"] == SIZE - GOOD
        assert here.origin.sent(digest) == SIZE
        assert ("sent a wrong piece 1" in here.child.log()) == (fault == "sends zeros")


async def test_a_client_that_has_read_a_piece_gets_the_rest_from_the_registry(
    tmp_path: Path,
) -> None:
    """Its parent stalls within a segment, and the seeder dies."""
    async with pair(tmp_path, "--measure-bandwidth=false", "--source-timeout=2") as here:
        digest = here.origin.add_random(SIZE)
        data = here.origin.content(digest)
        await pull_blob(here.seeder, digest)
        async with (
            faulty_parent(here.seeder, digest, data, "stalls"),
            http.client() as session,
            session.get(blob_url(here.child, digest)) as response,
        ):
            first = await response.content.readexactly(GOOD)
            await here.seeder.kill()
            assert first + await response.content.read() == data
        assert (await traffic(here.child))["registry_bytes"] == SIZE


@pytest.mark.parametrize("has_key", [False, True], ids=["plain", "cluster key"])
async def test_a_parent_with_a_blocked_http_port_sends_by_bittorrent(
    tmp_path: Path, has_key: bool
) -> None:
    """The parent has got the blob over HTTP, so libtorrent does not have its torrents at first."""
    image = random_image(tmp_path / "image", [SIZE])
    digest, flags = image.layers[0].digest, ["--measure-bandwidth=false", "--source-timeout=20"]
    if has_key:
        create_key_file(tmp_path / "key")
        flags.append(f"--cluster-key-file={tmp_path / 'key'}")
    async with site(tmp_path, *flags, image=image, hosts=("a", "b", "c")) as here:
        _, parent, child = await here.nodes("a", "b", "c")
        await pull_blob(parent, digest)
        port = str(parent.port("http"))
        rule = ["ip", "rule", "add", "ipproto", "tcp", "sport", port, "blackhole"]
        await run(rule, namespace=parent.namespace)
        await pull_blob(child, digest)
        assert f"{parent.host}:{port} does not answer" in child.log()
        assert (await traffic(parent))["peer_upload_bytes"] >= SIZE
