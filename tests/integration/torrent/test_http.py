"""Segments over HTTP: from nodes that have them, and from others that misbehave."""

from __future__ import annotations

import asyncio
import base64
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import ClientSession, TCPConnector, web

from eagle_node.cache.partial_blob import BLOCK
from eagle_node.cache.reader import ExternalBlob, FileIdentity
from eagle_node.common.errors import DigestMismatch, Unavailable
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest, InfoHash, NodeId, digest_of
from eagle_node.download.segment_client import (
    LEAF_HASHES,
    PIECE_LAYER,
    PROBE_PATH,
    HttpTraffic,
    SegmentClient,
    segment_path,
)
from eagle_node.download.segment_server import SegmentServer
from eagle_node.security.certificates import node_identity
from eagle_node.security.cluster_key import new_key
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.tracker.messages import PeerAddress
from tests.integration.torrent.rig import LOOPBACK, Rig, own_node, rig, torrents_of
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, content

DATA = content(5 * MIB + 777)
Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def serving(
    app: web.Application,
    tls: ssl.SSLContext | None = None,
    *,
    host: str = LOOPBACK,
    listener: socket.socket | None = None,
) -> AsyncIterator[PeerAddress]:
    """A node that has nothing but an HTTP service."""
    runner = web.AppRunner(app, shutdown_timeout=0)
    await runner.setup()
    if listener is None:
        await web.TCPSite(runner, host, 0, ssl_context=tls).start()
    else:
        await web.SockSite(runner, listener).start()
    try:
        port = runner.addresses[0][1]
        yield PeerAddress(node_id=NodeId("1" * 32), host=host, port=port, http_port=port)
    finally:
        await runner.cleanup()


def service(holder: Rig, *, upload: int = 0, timeout_s: float = 60.0) -> web.Application:
    """The segment server of a node."""
    app = web.Application()
    SegmentServer(
        holder.cache,
        holder.downloads,
        upload=RateLimit(upload),
        traffic=HttpTraffic(holder.metrics),
        timeout_s=timeout_s,
    ).add_to(app)
    return app


def answering(answer: Answer) -> web.Application:
    """A server with a scripted handler."""
    app = web.Application()
    app.router.add_get("/{path:.*}", answer)
    return app


@asynccontextmanager
async def reading(
    tls: ssl.SSLContext | None = None, *, download: int = 0, silence_s: float = 60.0
) -> AsyncIterator[SegmentClient]:
    """A segment client."""
    async with ClientSession(connector=TCPConnector(ssl=tls or True)) as session:
        yield SegmentClient(
            session,
            own_node=own_node(),
            tls=tls,
            download=RateLimit(download),
            silence_s=silence_s,
            traffic=HttpTraffic(Metrics()),
        )


async def read(
    client: SegmentClient, holder: PeerAddress, torrent: SegmentTorrent, run: ByteRange
) -> bytes:
    """Blocks of a segment."""
    return b"".join([data async for data in client.read(holder, torrent, run)])


@pytest.mark.parametrize("limit", [0, 20_000_000], ids=["unlimited", "limited"])
async def test_a_holder_sends_segments_and_ranges_of_them(tmp_path: Path, limit: int) -> None:
    """Several at a time, within the limits of both ends; the bytes are counted."""
    async with rig(tmp_path) as holder, reading(download=limit) as client:
        torrents = await torrents_of(holder, DATA)
        async with serving(service(holder, upload=limit)) as at:

            async def check(torrent: SegmentTorrent) -> None:
                segment = torrent.segment
                expected = DATA[segment.start : segment.stop]
                for run in (
                    ByteRange(0, segment.length),
                    ByteRange(0, min(BLOCK, segment.length)),
                    ByteRange((segment.length - 1) // BLOCK * BLOCK, segment.length),
                ):
                    assert await read(client, at, torrent, run) == expected[run.start : run.stop]

            await asyncio.gather(*map(check, torrents))
        assert total(holder.metrics.peer_upload_bytes) > len(DATA)


@pytest.mark.parametrize("fault", ["", "block", "position", "leaves", "layer", "base64"])
async def test_a_range_is_verified_against_the_root_alone(tmp_path: Path, fault: str) -> None:
    """The range begins and ends within pieces. The holder's hashes lead from it to the root."""
    data, blocks = content(100 * MIB), ByteRange(5 * BLOCK, 11 * BLOCK)
    async with rig(tmp_path) as holder, reading() as client:
        torrent = max(await torrents_of(holder, data), key=lambda each: each.segment.length)
        segment = torrent.segment
        assert segment.piece_length == 4 * BLOCK
        async with serving(service(holder)) as honest:

            async def tamper(request: web.Request) -> web.Response:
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

            async with serving(answering(tamper)) as at:
                with pytest.raises(DigestMismatch) if fault else nullcontext():
                    found = await read(client, at, replace(torrent, layer=b""), blocks)
                    assert found == data[segment.start :][blocks.start : blocks.stop]


async def test_only_a_node_that_knows_the_info_hash_gets_a_segment(tmp_path: Path) -> None:
    """Digest and index are not enough. A deleted blob is not served at all."""
    async with rig(tmp_path) as holder, ClientSession() as session:
        torrent = (await torrents_of(holder, DATA))[1]
        right = segment_path(torrent.digest, 1, torrent.info_hash)
        unknown = Digest("sha256:" + 64 * "0")
        async with serving(service(holder)) as at:

            async def status(path: str, wanted: str = "bytes=0-0") -> int:
                url = f"http://{LOOPBACK}:{at.http_port}{path}"
                async with session.get(url, headers={"Range": wanted}) as answer:
                    return answer.status

            assert await status(right) == 206
            assert await status(right, f"bytes={torrent.segment.length}-") == 416
            assert await status(segment_path(torrent.digest, 1, InfoHash(bytes(20)))) == 404
            assert await status(segment_path(torrent.digest, 2, torrent.info_hash)) == 404
            assert await status(segment_path(torrent.digest, 999, torrent.info_hash)) == 404
            assert await status(segment_path(unknown, 1, torrent.info_hash)) == 404
            assert await holder.cache.drop(torrent.digest)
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
        async with serving(app, listener=listener) as at, asyncio.timeout(5):
            with silent:  # the server waits for its handlers when it stops
                silent.connect((LOOPBACK, at.http_port))
                silent.sendall(f"GET {path} HTTP/1.1\r\nHost: {LOOPBACK}\r\n\r\n".encode())
                assert await asyncio.to_thread(silent.recv, 11) == b"HTTP/1.1 20"
                yield at, silent


async def test_a_client_that_does_not_read_blocks_no_other(tmp_path: Path) -> None:
    async with rig(tmp_path) as holder, reading() as client:
        torrent = (await torrents_of(holder, DATA))[0]
        path = segment_path(torrent.digest, 0, torrent.info_hash)
        async with not_reading(service(holder), path) as (at, _):
            whole = ByteRange(0, torrent.segment.length)
            assert await read(client, at, torrent, whole) == DATA[: whole.stop]


async def test_an_upload_ends_when_its_client_closes_the_connection(tmp_path: Path) -> None:
    """The listener counts it no longer, so nothing else would limit its open files."""
    async with rig(tmp_path) as holder:
        torrent = (await torrents_of(holder, DATA))[0]
        path = segment_path(torrent.digest, 0, torrent.info_hash)

        async def is_released() -> bool:
            return not holder.cache.is_in_use(torrent.digest)

        async with not_reading(service(holder), path) as (_, silent):
            assert not await is_released()
            silent.shutdown(socket.SHUT_WR)
            await until(is_released, what="the upload to end")


async def test_a_probe_that_nobody_reads_takes_little_memory_and_ends(tmp_path: Path) -> None:
    """Anybody may request one."""
    transports: list[asyncio.Transport | None] = []

    async def note(request: web.Request, _: web.StreamResponse) -> None:
        transports.append(request.transport)

    async with rig(tmp_path) as holder:
        app = service(holder, timeout_s=0.5)
        app.on_response_prepare.append(note)
        async with not_reading(app, PROBE_PATH):
            (transport,) = transports
            assert transport is not None
            assert transport.get_write_buffer_size() < MIB // 4

            async def is_closed() -> bool:
                return transport.is_closing()

            await until(is_closed, what="the connection to close")


async def test_only_a_few_probes_are_sent_at_a_time(tmp_path: Path) -> None:
    async with (
        rig(tmp_path) as holder,
        serving(service(holder, upload=1)) as at,
        AsyncExitStack() as stack,
    ):
        client = await stack.enter_async_context(reading())
        answers = [await stack.enter_async_context(client.get(at, PROBE_PATH)) for _ in range(17)]
        assert [each.status for each in answers] == [200] * 16 + [429]


async def test_a_segment_of_a_modified_file_is_never_completed(tmp_path: Path) -> None:
    """The file belongs to containerd, so it can change at any time."""
    async with rig(tmp_path / "cache") as holder, reading() as client:
        torrents, digest = await torrents_of(holder, DATA), digest_of(DATA)
        path = tmp_path / "blob"
        path.write_bytes(DATA)
        file = ExternalBlob(digest=digest, path=path, identity=FileIdentity.of(path.stat()))
        await holder.cache.drop(digest)
        holder.cache.add_external(file)
        holder.downloads.seeding.add_committed(digest, torrents)
        async with serving(service(holder)) as at:
            torrent = max(torrents, key=lambda each: each.segment.piece_length)
            start, blocks = torrent.segment.start, ByteRange(BLOCK, 3 * BLOCK)
            assert await read(client, at, torrent, blocks) == DATA[start:][BLOCK : 3 * BLOCK]
            path.write_bytes(bytes(len(DATA)))
            with pytest.raises(Unavailable):
                await read(client, at, torrent, blocks)


async def test_a_request_fails_if_the_peer_disconnects_or_stalls(tmp_path: Path) -> None:
    """A missing or short segment fails at once."""
    ended = asyncio.Event()
    run = ByteRange(0, 4 * BLOCK)

    async def send_half(request: web.Request) -> web.StreamResponse:
        layer = base64.b64encode(torrent.layer).decode()
        response = web.StreamResponse(status=206, headers={PIECE_LAYER: layer})
        response.content_length = run.length
        await response.prepare(request)
        await response.write(DATA[: run.length // 2])
        return response

    async def hang_up(request: web.Request) -> web.StreamResponse:
        response = await send_half(request)
        assert request.transport is not None
        request.transport.close()
        return response

    async def stall(request: web.Request) -> web.StreamResponse:
        response = await send_half(request)
        await ended.wait()
        return response

    async def trickle(request: web.Request) -> web.StreamResponse:
        response = await send_half(request)
        while request.transport is not None:
            await response.write(b"0")
            await asyncio.sleep(0.1)
        return response

    async def refuse(_: web.Request) -> web.Response:
        raise web.HTTPNotFound

    async def send_less(_: web.Request) -> web.Response:
        return web.Response(status=206, body=bytes(7))

    async with rig(tmp_path) as holder:
        torrent = (await torrents_of(holder, DATA))[0]
        for answer in (hang_up, stall, trickle, refuse, send_less):
            async with serving(answering(answer)) as at, reading(silence_s=0.5) as client:
                with pytest.raises(Unavailable):
                    await read(client, at, torrent, run)
                ended.set()
        async with reading() as client:
            with pytest.raises(Unavailable, match="refused"):
                await read(client, at, torrent, run)


async def test_a_cluster_key_admits_its_nodes_only(tmp_path: Path) -> None:
    """The nodes use mutual TLS."""
    key = new_key()
    ours, theirs = node_identity(key), node_identity(key)
    other_cluster = node_identity(new_key()).ssl_context(server=False)
    async with rig(tmp_path) as holder:
        torrent = (await torrents_of(holder, DATA))[0]
        whole = ByteRange(0, torrent.segment.length)
        async with serving(service(holder), ours.ssl_context(server=True)) as at:
            async with reading(theirs.ssl_context(server=False)) as client:
                for _ in range(2):
                    assert await read(client, at, torrent, whole) == DATA[: whole.stop]
            for tls in (None, other_cluster):
                async with reading(tls) as client:
                    with pytest.raises(Unavailable):
                        await read(client, at, torrent, whole)
