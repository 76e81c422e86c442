"""Segments over HTTP: from nodes that have them, and from others that misbehave."""

from __future__ import annotations

import asyncio
import base64
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.cache.partial_blob import BLOCK
from eagle_node.cache.reader import ExternalBlob, FileIdentity
from eagle_node.common.errors import DigestMismatch, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import InfoHash, digest_of
from eagle_node.download.segment_client import (
    LEAF_HASHES,
    PIECE_LAYER,
    PROBE_PATH,
    SegmentClient,
    segment_path,
)
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import new_key
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.tracker.messages import PeerAddress
from tests.integration.download.builders import LOOPBACK, Parts, segment_client, serving
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, content

DATA = content(5 * MIB + 777)
FIRST = ByteRange(0, layout_of(len(DATA)).segments[0].stop)


@pytest.fixture
async def client() -> AsyncIterator[SegmentClient]:
    async with segment_client() as running:
        yield running


@pytest.fixture
async def torrent(local: Parts) -> SegmentTorrent:
    """The first segment of `DATA`, which is seeded."""
    return (await local.seed(DATA))[0]


async def read(
    client: SegmentClient, at: PeerAddress, torrent: SegmentTorrent, run: ByteRange = FIRST
) -> bytes:
    """Blocks of a segment."""
    return b"".join([data async for data in client.read(at, torrent, run)])


@pytest.mark.parametrize("limit", [0, 20_000_000], ids=["unlimited", "limited"])
async def test_a_holder_sends_segments_and_ranges_of_them(local: Parts, limit: int) -> None:
    """Several at a time, within the limits of both ends; the bytes are counted."""

    async def check(torrent: SegmentTorrent) -> None:
        expected, length = DATA[torrent.segment.start :], torrent.segment.length
        last_block = (length - 1) // BLOCK * BLOCK
        for start, stop in ((0, length), (0, min(BLOCK, length)), (last_block, length)):
            assert await read(client, at, torrent, ByteRange(start, stop)) == expected[start:stop]

    server = local.segment_server(upload=limit)
    async with serving(server) as at, segment_client(download=limit) as client:
        await asyncio.gather(*map(check, await local.seed(DATA)))
    assert total(local.metrics.peer_upload_bytes) > len(DATA)


async def test_a_range_is_verified_against_the_root_alone(
    local: Parts, client: SegmentClient
) -> None:
    """The range begins and ends within pieces. The holder's hashes lead from it to the root."""

    async def tamper(fault: str, request: web.Request) -> web.Response:
        start = blocks.start - (BLOCK if fault == "position" else 0)
        wanted = {"Range": f"bytes={start}-{start + blocks.length - 1}"}
        async with client.get(honest, request.path, wanted) as answer:
            body = bytearray(await answer.read())
        headers = {name: answer.headers[name] for name in (PIECE_LAYER, LEAF_HASHES)}
        body[-1] ^= fault == "block"
        headers |= {
            "leaves": {LEAF_HASHES: ""},
            "layer": {PIECE_LAYER: headers[PIECE_LAYER].swapcase()},
            "base64": {LEAF_HASHES: "A"},
        }.get(fault, {})
        return web.Response(status=206, body=body, headers=headers)

    data, blocks = content(100 * MIB), ByteRange(5 * BLOCK, 11 * BLOCK)
    torrent = max(await local.seed(data), key=lambda each: each.segment.length)
    assert torrent.segment.piece_length == 4 * BLOCK
    async with serving(local.segment_server()) as honest:
        for fault in ("", "block", "position", "leaves", "layer", "base64"):
            async with serving(partial(tamper, fault)) as at:
                with pytest.raises(DigestMismatch) if fault else nullcontext():
                    found = await read(client, at, replace(torrent, layer=b""), blocks)
                    assert found == data[torrent.segment.start :][blocks.start : blocks.stop]


async def test_only_a_node_that_knows_the_info_hash_gets_a_segment(
    local: Parts, client: SegmentClient, torrent: SegmentTorrent
) -> None:
    """Digest and index are not enough. A deleted blob is not served at all."""

    async def status(path: str, wanted: str = "bytes=0-0") -> int:
        async with client.get(at, path, {"Range": wanted}) as answer:
            return answer.status

    right = segment_path(torrent.digest, 0, torrent.info_hash)
    async with serving(local.segment_server()) as at:
        assert await status(right) == 206
        assert await status(right, f"bytes={torrent.segment.length}-") == 416
        assert await status(segment_path(torrent.digest, 0, InfoHash(bytes(20)))) == 404
        for digest, index in ((torrent.digest, 1), (torrent.digest, 999), (digest_of(b""), 0)):
            assert await status(segment_path(digest, index, torrent.info_hash)) == 404
        assert await local.cache.drop(torrent.digest)
        assert await status(right) == 404


@asynccontextmanager
async def not_reading(
    app: web.Application, path: str
) -> AsyncIterator[tuple[PeerAddress, socket.socket]]:
    """Serve ``app`` to a client that requests ``path``, and reads only the status."""
    with socket.socket() as listener, socket.socket() as silent:
        for each, option in ((listener, socket.SO_SNDBUF), (silent, socket.SO_RCVBUF)):
            each.setsockopt(socket.SOL_SOCKET, option, 4096)  # its socket buffer is full
        listener.bind((LOOPBACK, 0))
        async with serving(app, listener=listener) as at:
            with silent:  # the server waits for its handlers when it stops
                silent.connect((LOOPBACK, at.http_port))
                silent.sendall(f"GET {path} HTTP/1.1\r\nHost: {LOOPBACK}\r\n\r\n".encode())
                assert await asyncio.to_thread(silent.recv, 11) == b"HTTP/1.1 20"
                yield at, silent


async def test_a_client_that_does_not_read_blocks_no_other_and_its_upload_ends_with_it(
    local: Parts, client: SegmentClient, torrent: SegmentTorrent
) -> None:
    """The listener does not count a closed connection, so nothing else would limit open files."""
    path = segment_path(torrent.digest, 0, torrent.info_hash)
    async with not_reading(local.segment_server(), path) as (at, silent):
        assert local.cache.is_in_use(torrent.digest)
        assert await read(client, at, torrent) == DATA[: FIRST.stop]
        silent.shutdown(socket.SHUT_WR)
        await until(lambda: not local.cache.is_in_use(torrent.digest), what="the upload to end")


async def test_a_probe_that_nobody_reads_takes_little_memory_and_ends(local: Parts) -> None:
    """Anybody may request one."""
    transports: list[asyncio.Transport | None] = []

    async def note(request: web.Request, _: web.StreamResponse) -> None:
        transports.append(request.transport)

    app = local.segment_server(timeout_s=0.5)
    app.on_response_prepare.append(note)
    async with not_reading(app, PROBE_PATH):
        (transport,) = transports
        assert transport is not None
        assert transport.get_write_buffer_size() < MIB // 4
        await until(lambda: transport.is_closing(), what="the connection to close")


async def test_only_a_few_probes_are_sent_at_a_time(local: Parts, client: SegmentClient) -> None:
    async with serving(local.segment_server(upload=1)) as at, AsyncExitStack() as stack:
        answers = [await stack.enter_async_context(client.get(at, PROBE_PATH)) for _ in range(17)]
        assert [each.status for each in answers] == [200] * 16 + [429]


async def test_a_segment_of_a_modified_file_is_never_completed(
    local: Parts, tmp_path: Path
) -> None:
    """The file belongs to containerd, so it can change at any time."""
    async with segment_client() as client:
        torrents, digest = await local.seed(DATA), digest_of(DATA)
        path = tmp_path / "blob"
        path.write_bytes(DATA)
        file = ExternalBlob(digest=digest, path=path, identity=FileIdentity.of(path.stat()))
        await local.cache.drop(digest)
        local.cache.add_external(file)
        local.downloads.seeding.add_committed(digest, torrents)
        async with serving(local.segment_server()) as at:
            torrent = max(torrents, key=lambda each: each.segment.piece_length)
            start, blocks = torrent.segment.start, ByteRange(BLOCK, 3 * BLOCK)
            assert await read(client, at, torrent, blocks) == DATA[start:][BLOCK : 3 * BLOCK]
            path.write_bytes(bytes(len(DATA)))
            with pytest.raises(Unavailable):
                await read(client, at, torrent, blocks)


@pytest.mark.parametrize("fault", ["disconnect", "stall", "trickle", "404", "short"])
async def test_a_request_fails_if_the_peer_does_not_send_the_range(
    client: SegmentClient, torrent: SegmentTorrent, fault: str
) -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        if fault in ("404", "short"):
            return web.Response(status=404 if fault == "404" else 206, body=bytes(7))
        layer = base64.b64encode(torrent.layer).decode()
        response = web.StreamResponse(status=206, headers={PIECE_LAYER: layer})
        response.content_length = 4 * BLOCK
        await response.prepare(request)
        await response.write(DATA[: 2 * BLOCK])
        while request.transport is not None:
            if fault == "disconnect":
                request.transport.close()
            elif fault == "trickle":
                await response.write(b"0")
            await asyncio.sleep(0.1)
        return response

    async with serving(answer) as at, segment_client(silence_s=0.5) as impatient:
        with pytest.raises(Unavailable):
            await read(impatient, at, torrent, ByteRange(0, 4 * BLOCK))
    with pytest.raises(Unavailable, match="refused"):
        await read(client, at, torrent)


async def test_a_cluster_key_admits_its_nodes_only(local: Parts, torrent: SegmentTorrent) -> None:
    """The nodes use mutual TLS."""
    key = new_key()
    ours, theirs = NodeIdentity(key), NodeIdentity(key)
    other_cluster = NodeIdentity(new_key()).ssl_context(server=False)
    async with serving(local.segment_server(), ours.ssl_context(server=True)) as at:
        async with segment_client(theirs.ssl_context(server=False)) as client:
            for _ in range(2):
                assert await read(client, at, torrent) == DATA[: FIRST.stop]
        for tls in (None, other_cluster):
            async with segment_client(tls) as client:
                with pytest.raises(Unavailable):
                    await read(client, at, torrent)
