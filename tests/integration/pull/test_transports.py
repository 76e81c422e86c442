"""Segments come over HTTP, and by BitTorrent where HTTP fails."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.layout import Segment, layout_of
from eagle_node.common.values import Digest, NodeId
from eagle_node.download.segment_client import AVAILABLE, PIECE_LAYER
from eagle_node.security.cluster_key import create_key_file
from eagle_node.torrent.metainfo import leaf_hashes, piece_layer
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, HeldBlob, NodeInfo
from tests.integration.torrent.test_http import Answer, serving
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


def headers_of(data: bytes, segment: Segment) -> dict[str, str]:
    leaves = leaf_hashes(memoryview(data)[segment.start : segment.stop])
    layer = base64.b64encode(piece_layer(leaves, segment.piece_length)).decode()
    return {PIECE_LAYER: layer, AVAILABLE: str(segment.length)}


@asynccontextmanager
async def scripted_parent(
    seeder: Node, digest: Digest, size: int, answer: Answer
) -> AsyncIterator[None]:
    """A holder without BitTorrent, which the tracker prefers to the seeder."""
    app = web.Application(handler_args={"handler_cancellation": True})
    app.router.add_get("/v1/segments/{digest}/{index}/{info_hash}", answer)
    async with serving(app) as at, TrackerClient([seeder.tracker_url]) as tracker:
        node = NodeInfo(node_id=NodeId("1" * 32), host=at.host, port=1, http_port=at.http_port)
        held = HeldBlob(digest=digest, size=size)
        await tracker.announce(Announcement(node=node, replaces_all=True, blobs=(held,)))
        yield


def failing(data: bytes, fault: str) -> Answer:
    """Fails after the blob's first piece."""
    segment = layout_of(len(data)).segments[0]

    async def answer(request: web.Request) -> web.StreamResponse:
        if request.match_info["index"] != "0" or request.http_range.start:
            raise web.HTTPNotFound
        response = web.StreamResponse(status=206, headers=headers_of(data, segment))
        response.content_length = segment.length
        response.force_close()
        await response.prepare(request)
        await response.write(data[:GOOD])
        if fault == "sends zeros":
            await response.write(bytes(segment.length - GOOD))
        if fault != "disconnects":
            await asyncio.Event().wait()
        return response

    return answer


@pytest.mark.parametrize("fault", ["stalls", "disconnects", "sends zeros"])
async def test_the_next_parent_continues_after_the_verified_pieces(
    tmp_path: Path, fault: str
) -> None:
    """The client gets one unbroken response, and the registry is not asked again."""
    async with pair(tmp_path, *FLAGS) as here:
        digest = here.origin.add_random(SIZE)
        await pull_blob(here.seeder, digest)
        async with scripted_parent(
            here.seeder, digest, SIZE, failing(here.origin.content(digest), fault)
        ):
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
            scripted_parent(here.seeder, digest, SIZE, failing(data, "stalls")),
            http.client() as session,
            session.get(blob_url(here.child, digest)) as response,
        ):
            first = await response.content.readexactly(GOOD)
            await here.seeder.kill()
            assert first + await response.content.read() == data
        assert (await traffic(here.child))["registry_bytes"] == SIZE


async def test_a_segment_that_the_parent_gets_last_blocks_no_other(tmp_path: Path) -> None:
    """One client reads the whole blob, another one its end."""
    size = 12 << 20
    segments = layout_of(size).segments
    asked, has_tail_reader, has_last = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def answer(request: web.Request) -> web.Response:
        segment = segments[int(request.match_info["index"])]
        asked.set()
        await (has_last if segment == segments[-1] else has_tail_reader).wait()
        if segment == segments[-2]:
            has_last.set()
        body = data[segment.start : segment.stop]
        return web.Response(status=206, headers=headers_of(data, segment), body=body)

    async with pair(tmp_path, "--measure-bandwidth=false", "--source-timeout=20") as here:
        digest = here.origin.add_random(size)
        data, url = here.origin.content(digest), blob_url(here.child, digest)
        await pull_blob(here.seeder, digest)
        async with scripted_parent(here.seeder, digest, size, answer), http.client() as session:
            whole = asyncio.create_task(pull_blob(here.child, digest))
            await asked.wait()
            async with session.get(url, headers={"Range": "bytes=-100"}) as tail:
                has_tail_reader.set()
                assert await tail.read() == data[-100:]
            await whole
        assert (await traffic(here.seeder))["peer_upload_bytes"] == 0


async def test_a_parent_that_always_waits_for_its_own_parent_is_replaced(tmp_path: Path) -> None:
    """Other peers send the first segments by BitTorrent, which shows that the bytes exist."""
    size = 8 << 20

    async def answer(request: web.Request) -> web.Response:
        assert request.transport is not None
        request.transport.write(b"HTTP/1.1 102 Processing\r\n\r\n")
        await asyncio.Event().wait()
        raise web.HTTPNotFound

    async with pair(tmp_path, "--measure-bandwidth=false", "--source-timeout=1.5") as here:
        digest = here.origin.add_random(size)
        await pull_blob(here.seeder, digest)
        async with scripted_parent(here.seeder, digest, size, answer):
            await pull_blob(here.child, digest)
        assert " from 127.0.0.1:1\n" in here.child.log()
        assert here.origin.sent(digest) == size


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
