"""Segments come over HTTP or by BitTorrent, also from containerd's files and despite bad peers."""

from __future__ import annotations

import asyncio
import base64
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.cache.files import blob_directory
from eagle_node.common.layout import Segment, layout_of
from eagle_node.common.values import Digest
from eagle_node.download.segment_client import AVAILABLE, PIECE_LAYER
from eagle_node.runtimes.containerd_store import STORE
from eagle_node.torrent.metainfo import leaf_hashes, make_torrent, piece_layer
from tests.integration.download.builders import Answer, serving
from tests.integration.torrent.scripted_seed import connect_corrupt_peer, scripted_seed
from tests.support import KIB, MIB, http
from tests.support.fleet import change_setting
from tests.support.images import random_image
from tests.support.node import PATIENT, UNMEASURED, cluster_key
from tests.support.process import run
from tests.support.pulls import announce, blob_url, pull_blob, traffic, until_traffic
from tests.support.site import Pair, scripted_site, site

SIZE = 3 * MIB
GOOD = 16 * KIB
"""The first piece."""
READER = ("--log-level=debug", PATIENT, "--transport=bittorrent")
"""Even this transport uses HTTP for containerd's files."""
OVER_HTTP = "requested over HTTP from node"


def headers_of(data: bytes, segment: Segment) -> dict[str, str]:
    leaves = leaf_hashes(memoryview(data)[segment.start : segment.stop])
    layer = base64.b64encode(piece_layer(leaves, segment.piece_length)).decode()
    return {PIECE_LAYER: layer, AVAILABLE: str(segment.length)}


@asynccontextmanager
async def seeded(directory: Path, size: int, *flags: str) -> AsyncIterator[tuple[Pair, Digest]]:
    """A seeder that has a blob, and a child that takes its parents from the plan only.

    If the plan is late, a node uses its seeder, unless it knows that seeder only by name.
    """
    async with scripted_site(directory, UNMEASURED, *flags) as here:
        seeder, digest = await here.node("seeder"), here.registry.add_random(size)
        by_name = f"--seeder=localhost:{seeder.port('seeder')}"
        pins = ("--role=proxy,peer", by_name, f"--tracker={seeder.tracker_url}")
        child = await here.node("child", *pins)
        await pull_blob(seeder, digest)
        await seeder.until_holders(digest, 1)
        yield Pair(origin=here.registry, seeder=seeder, child=child), digest
        assert "Traceback" not in seeder.log() + child.log()


@asynccontextmanager
async def scripted_parent(
    here: Pair, digest: Digest, answer: Answer, port: int = 1
) -> AsyncIterator[None]:
    """A holder without BitTorrent, which the tracker prefers to the seeder.

    If it is slow to answer a probe, the probe goes to ``port``.
    """
    app = web.Application(handler_args={"handler_cancellation": True})
    app.router.add_get("/v1/segments/{digest}/{index}/{info_hash}", answer)
    async with serving(app) as at:
        size = len(here.origin.content(digest))
        await announce(here.seeder, digest, size, port=port, http_port=at.http_port)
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
    """The client gets one unbroken response, and the registry is not asked again.

    The blob has one segment: a new plan could interrupt the others, which are then sent again.
    """
    size = layout_of(SIZE).segments[0].length
    async with seeded(tmp_path, size, "--source-timeout=4") as (here, digest):
        async with scripted_parent(here, digest, failing(here.origin.content(digest), fault)):
            await pull_blob(here.child, digest)
        assert (await traffic(here.seeder))["peer_upload_bytes"] == size - GOOD
        assert here.origin.sent(digest) == size
        assert ("sent a wrong piece 1" in here.child.log()) == (fault == "sends zeros")


async def test_a_client_that_has_a_piece_gets_the_rest_from_the_registry(tmp_path: Path) -> None:
    """Its parent stalls within a segment. The seeder's limit lets nothing pass, and it dies."""
    async with seeded(tmp_path, SIZE, "--upload-limit=1") as (here, digest):
        data = here.origin.content(digest)
        async with (
            scripted_parent(here, digest, failing(data, "stalls")),
            http.client() as session,
            session.get(blob_url(here.child, digest)) as response,
        ):
            first = await response.content.readexactly(GOOD)
            await here.seeder.kill()
            assert first + await response.content.read() == data
        assert (await traffic(here.child))["registry_bytes"] == SIZE


async def test_a_segment_that_the_parent_gets_last_blocks_no_other(tmp_path: Path) -> None:
    """One client reads the whole blob, another one its end."""
    size = 12 * MIB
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

    async with seeded(tmp_path, size, "--source-timeout=3600") as (here, digest):
        data, url = here.origin.content(digest), blob_url(here.child, digest)
        alive = here.seeder.port("api")
        async with scripted_parent(here, digest, answer, alive), http.client() as session:
            whole = asyncio.create_task(pull_blob(here.child, digest))
            await asked.wait()
            async with session.get(url, headers={"Range": "bytes=-100"}) as tail:
                has_tail_reader.set()
                assert await tail.read() == data[-100:]
            await whole
        assert (await traffic(here.seeder))["peer_upload_bytes"] == 0


async def test_a_parent_that_always_waits_for_its_own_parent_is_replaced(tmp_path: Path) -> None:
    """Other peers send the first segments by BitTorrent, which shows that the bytes exist."""
    size = 8 * MIB

    async def answer(request: web.Request) -> web.Response:
        assert request.transport is not None
        request.transport.write(b"HTTP/1.1 102 Processing\r\n\r\n")
        await asyncio.Event().wait()
        raise web.HTTPNotFound

    async with seeded(tmp_path, size, "--source-timeout=2") as (here, digest):
        async with scripted_parent(here, digest, answer):
            await pull_blob(here.child, digest)
        assert " from 127.0.0.1:1\n" in here.child.log()
        assert here.origin.sent(digest) == size


@pytest.mark.parametrize("has_key", [False, True], ids=["plain", "cluster key"])
async def test_a_parent_with_a_blocked_http_port_sends_by_bittorrent(
    tmp_path: Path, has_key: bool
) -> None:
    """The parent has got the blob over HTTP, so libtorrent does not have its torrents at first."""
    image = random_image(tmp_path / "image", [SIZE])
    digest, key = image.layers[0].digest, cluster_key(tmp_path / "key") if has_key else ()
    flags = (UNMEASURED, "--source-timeout=20", *key)
    async with site(tmp_path, *flags, image=image, hosts=("a", "b", "c")) as here:
        seeder, parent, child = await here.nodes("a", "b", "c")
        await pull_blob(parent, digest)
        await seeder.until_holders(digest, 2)
        await change_setting(seeder, "upload-limit", "1")
        port = str(parent.port("peer"))
        rule = ["ip", "rule", "add", "ipproto", "tcp", "sport", port, "blackhole"]
        await run(rule, namespace=parent.namespace)
        await pull_blob(child, digest)
        assert f"{parent.host}:{port} does not answer" in child.log()
        await until_traffic(parent, "peer_upload_bytes", SIZE)


async def test_a_parent_that_sends_corrupt_pieces_is_replaced(tmp_path: Path) -> None:
    """The tracker believes that it has everything; the registry is not asked again."""
    size = 8 * MIB
    async with (
        seeded(tmp_path, size) as (here, digest),
        scripted_seed(lambda _, __, length: bytes(length), pieces=16) as corrupt,
    ):
        await announce(here.seeder, digest, size, port=corrupt.address.port)
        await pull_blob(here.child, digest)
        assert corrupt.requests
        assert "sent a wrong piece" in here.child.log()
        assert here.origin.sent(digest) == size


async def test_a_corrupt_peer_beside_a_good_parent_does_not_stall_a_pull(tmp_path: Path) -> None:
    """Repeated bad pieces are not progress, so the affected segments come from the registry."""
    size = 8 * MIB
    async with scripted_site(tmp_path) as here:
        digest = here.registry.add_random(size)
        seeder = await here.node("seeder", "--upload-limit=1")
        reader = await here.node("reader", *seeder.pins, "--transport=bittorrent")
        await pull_blob(seeder, digest)
        data, known = here.registry.content(digest), blob_directory(tmp_path / "known", digest)
        known.path.mkdir(parents=True)
        for segment in layout_of(size).segments:
            known.segment(segment.index).write_bytes(data[segment.start : segment.stop])
            torrent = make_torrent(known, segment)
            await here.enter(connect_corrupt_peer(torrent, "127.0.0.1", reader.torrent_port))
        pull = asyncio.create_task(pull_blob(reader, digest))
        await reader.until_logged("sent a wrong piece")
        await change_setting(seeder, "upload-limit", "4MB")  # slower than the corrupt peer
        await pull
        assert size <= here.registry.sent(digest) <= 2 * size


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
        reader = await here.node("b", *holder.pins, *READER)
        await holder.until_status(lambda status: status["containerd"]["blobs"] == 1)
        await pull_blob(reader, digest)
        assert (await traffic(reader))["registry_bytes"] == 0
        assert size <= (await traffic(reader))["peer_download_bytes"] < 1.5 * size
        assert size <= (await traffic(holder))["peer_upload_bytes"] < 1.5 * size
        assert OVER_HTTP in reader.log()


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP], ids=lambda end: end.name)
async def test_the_seeder_replaces_a_holder_that_ends(tmp_path: Path, end: signal.Signals) -> None:
    """The holder has the blob in containerd's files. The blob takes 5 s on these links."""
    image = random_image(tmp_path / "image", [12 * MIB])
    digest, data = image.layers[0].digest, image.content(image.layers[0]).read_bytes()
    async with site(tmp_path, UNMEASURED, image=image, hosts="abc", rate=20_000_000) as here:
        seeder = await here.node("a")
        store = _containerd_store(tmp_path / "root", digest, data)
        holder = await here.node("b", *seeder.pins, store)
        reader = await here.node("c", *seeder.pins, *READER)
        await holder.until_status(lambda status: status["containerd"]["blobs"] == 1)
        await pull_blob(seeder, digest)
        await seeder.until_holders(digest, 2)
        pull = asyncio.create_task(pull_blob(reader, digest))
        await reader.until_logged(f"{OVER_HTTP} {holder.host}")
        holder.process.signal(end)
        await asyncio.wait_for(pull, 60)
        assert (await traffic(reader))["registry_bytes"] == 0
        await holder.kill()
