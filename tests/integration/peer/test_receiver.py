"""A connection to a parent: it writes only verified pieces, also of a segment that is arriving."""

from __future__ import annotations

import asyncio
import base64
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import ClientPayloadError

from eagle_node.cache.partial_blob import RangeWriter
from eagle_node.common.errors import DigestMismatch, NoSpace, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import RateLimit, background
from eagle_node.common.values import NodeId, digest_of
from eagle_node.download.download import Download
from eagle_node.download.segment_client import (
    BadResponse,
    SegmentConnection,
    SegmentRequest,
    segment_path,
)
from eagle_node.torrent.metainfo import (
    leaf_hashes,
    piece_layer,
    torrent_from_piece_layer,
    torrent_from_root,
)
from eagle_node.tracker.messages import PeerAddress
from tests.integration.download.builders import LOOPBACK, Parts, Script, segment_client, serving
from tests.support.waiting import until
from tests.unit.cache.builders import content

DATA = content(200_000)
(SEGMENT,) = layout_of(len(DATA)).segments
PIECE = SEGMENT.piece_length
LAYER = piece_layer(leaf_hashes(memoryview(DATA)), PIECE)
TORRENT = torrent_from_piece_layer(LAYER, digest_of(DATA), SEGMENT)
OTHER = torrent_from_piece_layer(LAYER[::-1], TORRENT.digest, SEGMENT)
PEER = PeerAddress(node_id=NodeId(""), host=LOOPBACK, port=1, http_port=1)
ANNOUNCED = torrent_from_root(TORRENT.root, TORRENT.digest, SEGMENT)


def head(layer: bytes = LAYER, length: int = len(DATA)) -> bytes:
    fields = b"Content-Length: %d\r\nPiece-Layer: %s" % (length, base64.b64encode(layer))
    return b"HTTP/1.1 206 Partial Content\r\n%s\r\n\r\n" % fields


@asynccontextmanager
async def downloading(
    parent: socket.socket | bytes, request: SegmentRequest, limit: RateLimit | None = None
) -> AsyncIterator[asyncio.Task[None]]:
    """Run a connection. ``parent`` is a connected socket, or all that the parent sends."""
    connection = SegmentConnection(PEER, len(DATA), limit or RateLimit(0), lambda *_: None)
    connection.request(request)
    with ExitStack() as sockets:
        if isinstance(parent, bytes):
            response, (parent, theirs) = parent, socket.socketpair()
            sockets.enter_context(theirs).sendall(response)
            theirs.shutdown(socket.SHUT_WR)
        async with background(connection.run(sockets.enter_context(parent)), name="run") as task:
            yield task


@pytest.mark.parametrize(
    ("response", "error", "verified"),
    [
        pytest.param(b"", BadResponse, 0, id="nothing"),
        pytest.param(b"SSH-2.0\r\n\r\n", BadResponse, 0, id="no HTTP"),
        pytest.param(b"HTTP/1.1 404 Not Found\r\n\r\n", BadResponse, 0, id="refusal"),
        pytest.param(head(bytes(4096)), BadResponse, 0, id="long head"),
        pytest.param(b"HTTP/1.1 102 \r\n\r\n" * 2 + head(b""), BadResponse, 0, id="102 twice"),
        pytest.param(head(length=7) + DATA[:PIECE], BadResponse, 0, id="other length"),
        pytest.param(head(b""), DigestMismatch, 0, id="no hashes"),
        pytest.param(head(LAYER[::-1]), DigestMismatch, 0, id="other hashes"),
        pytest.param(head(TORRENT.root), DigestMismatch, 0, id="other layer of the tree"),
        pytest.param(head() + DATA[: PIECE + 9], BadResponse, PIECE, id="short body"),
        pytest.param(head() + DATA[:PIECE] * 2, DigestMismatch, PIECE, id="wrong piece"),
    ],
)
async def test_a_bad_response_ends_the_connection(
    tmp_path: Path, response: bytes, error: type[Exception], verified: int
) -> None:
    request = SegmentRequest(ANNOUNCED, tmp_path / "segment", 0)
    request.path.touch()
    async with downloading(response, request) as running:
        with pytest.raises(error):
            await running
    assert (request.verified, request.path.read_bytes()) == (verified, DATA[:verified])


async def test_a_full_disk_is_not_the_fault_of_the_parent() -> None:
    request = SegmentRequest(ANNOUNCED, Path("/dev/full"), 0)
    async with downloading(head() + DATA[:PIECE], request) as running:
        with pytest.raises(NoSpace):
            await running


async def test_a_connection_closes_while_it_waits_for_the_download_limit(tmp_path: Path) -> None:
    """The wait would take an hour."""
    request, limit = SegmentRequest(ANNOUNCED, tmp_path / "segment", 0), RateLimit(1)
    async with downloading(head() + DATA[:PIECE], request, limit):
        await until(lambda: limit.waiting, what="the limit to apply")
    assert not limit.waiting


async def test_a_parent_passes_on_pieces_as_it_verifies_them(local: Parts, tmp_path: Path) -> None:
    """It says when it has none yet. Another source then completes the segment in another file."""
    source = Script(DATA, before="write")
    request = SegmentRequest(ANNOUNCED, tmp_path / "segment", 0)

    def has(available: int, verified: int) -> bool:
        return (request.available, request.verified) == (available, verified)

    async with serving(local.segment_server()) as at:
        download = await local.start(DATA, source)
        directory = (await download.wait_opened()).directory
        download.add_announced(ANNOUNCED)
        async with segment_client() as client, downloading(await client.connect(at), request):
            await until(lambda: has(0, 0), what="102 Processing")
            directory.piece_file(0).write_bytes(DATA[:PIECE] + bytes(PIECE))
            download.pieces_verified(TORRENT, PIECE)
            await until(lambda: has(PIECE, PIECE), what="the first piece")
            source.proceed()
            await until(lambda: has(PIECE, len(DATA)), what="the other pieces")
    assert request.path.read_bytes() == DATA


async def test_a_download_fails_if_clients_have_read_pieces_of_other_bytes(local: Parts) -> None:
    """The digest would not show it, because the next source replaces these pieces on disk."""
    source = Script(DATA, before="write")
    download = await local.open(DATA, source)
    download.pieces_verified(OTHER, PIECE)
    download.make_pieces_readable(0)
    source.proceed()
    with pytest.raises(DigestMismatch, match="differ in segment 0"):
        await download.wait_finished()


async def test_pieces_of_a_failed_download_are_not_resumed(local: Parts) -> None:
    """Their hashes may have been wrong, and the next download could not tell."""

    async def fail(download: Download) -> None:
        (await download.begin(len(DATA))).directory.piece_file(0).write_bytes(bytes(PIECE))
        download.pieces_verified(OTHER, PIECE)
        download.make_pieces_readable(0)
        raise Unavailable("no source is left")

    download = await local.start(DATA, fail)
    with pytest.raises(Unavailable):
        await download.wait_finished()
    assert not download.partial_blob.readable_pieces
    directory = (await local.cache.begin(TORRENT.digest, len(DATA))).directory
    assert not list(directory.path.glob("*.pieces"))


async def test_a_segment_may_finish_over_http_after_another_source_has_completed_it(
    local: Parts,
) -> None:
    """Its piece file is gone by then."""

    async def twice(download: Download) -> None:
        await Script(DATA)(download)
        download.pieces_verified(TORRENT, len(DATA))
        assert download.promote(0) == TORRENT

    await local.finish(DATA, twice)


async def test_a_child_gets_no_bytes_of_a_segment_with_another_info_hash(local: Parts) -> None:
    """A seeder has announced other bytes. The registry then sends a range, and the segment."""
    source = Script(DATA, before="write")
    path = segment_path(OTHER.digest, 0, OTHER.info_hash)
    async with serving(local.segment_server()) as at, segment_client() as client:
        download = await local.start(DATA, source)
        (await download.wait_opened()).directory.piece_file(0).write_bytes(bytes(PIECE))
        download.pieces_verified(OTHER, PIECE)
        with RangeWriter(download.partial_blob, ByteRange(0, PIECE)) as writer:
            await writer.write(DATA)
        async with client.get(at, path) as answer:
            assert await answer.content.readexactly(PIECE) == bytes(PIECE)
            source.proceed()
            with pytest.raises(ClientPayloadError):
                await answer.content.readany()


async def test_a_late_range_does_not_change_a_complete_segment(local: Parts) -> None:
    """Its writer is still open when the pieces of the segment are complete."""

    async def overtake(download: Download) -> None:
        partial_blob = await download.begin(len(DATA))
        with RangeWriter(download.partial_blob, ByteRange(0, PIECE)) as writer:
            partial_blob.directory.piece_file(0).write_bytes(DATA)
            download.pieces_verified(TORRENT, len(DATA))
            assert download.promote(0) == TORRENT
            download.segment_verified(TORRENT)
            await partial_blob.wait_readable(len(DATA) - 1, len(DATA))  # the digest is verified
            await writer.write(bytes(PIECE))

    await local.finish(DATA, overtake)
    assert await local.cache.verify(TORRENT.digest)
