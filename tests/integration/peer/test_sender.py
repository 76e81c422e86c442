"""Transfers between real nodes, and what a sender does with requests that ours never make."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from eagle_node.cache.window import Reading
from eagle_node.common.budget import THREAD_BYTES, current_budget
from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.listener import Preface
from eagle_node.common.metrics import total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background, monotonic
from eagle_node.common.values import NodeId, digest_of
from eagle_node.common.wire import Versions
from eagle_node.peer.health import Missing
from eagle_node.peer.protocol import FRAME_HEAD, Child, Frame, Root, TransferRequest
from eagle_node.peer.receiver import DamagedPiece, TransferTerms
from eagle_node.security.cluster_key import KeyRing, new_key
from tests.integration.peer.builders import Peer, Peers, root_for
from tests.support.listener import open_stream
from tests.support.waiting import until
from tests.unit.cache.builders import (
    MIB,
    FileStore,
    content,
    fill,
    flip_bit,
    hashes_of,
    ingest,
    read_now,
    suspend,
)

DATA = content(2 * MIB + 777)
DIGEST = digest_of(DATA)
PIECE = layout_of(len(DATA)).piece_size
FIRST = layout_of(len(DATA)).segments[0].range
ROOT = root_for(DATA, FIRST)
REQUEST = TransferRequest(digest=DIGEST, size=len(DATA), root=ROOT, wanted=FIRST)
CHILD = Child(NodeId("ab" * 16), 0, 1)
only_plain = pytest.mark.parametrize("peers", ["plain"], indirect=True)
only_tls = pytest.mark.parametrize("peers", ["tls"], indirect=True)


@pytest.fixture
async def holder(peers: Peers) -> Peer:
    """A node that has `DATA`."""
    peer = await peers.add()
    await ingest(peer.cache, DATA)
    return peer


@asynccontextmanager
async def asking(peer: Peer, *requests: TransferRequest) -> AsyncIterator[asyncio.StreamReader]:
    """A connection on which ``requests`` were sent; with a key, in the TLS of wire version 1."""
    tls = peer.identity.ssl_context(server=False) if peer.identity else None
    reader, writer = await open_stream(peer.address.port, Preface.TRANSFER, tls)
    try:
        writer.write(b"".join(each.encode() for each in requests))
        yield reader
    finally:
        writer.transport.abort()


async def read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    kind, length = FRAME_HEAD.unpack(await reader.readexactly(FRAME_HEAD.size))
    return kind, await reader.readexactly(length)


@pytest.mark.parametrize("size", [1, PIECE, 9 * MIB + 1])
async def test_a_blob_arrives_verified_over_one_connection(peers: Peers, size: int) -> None:
    """Both ends count its bytes."""
    data = content(size)
    sender = await peers.add()
    node = await peers.add()
    digest = await ingest(sender.cache, data)
    file = await node.begin(data)
    await node.fetch(sender.address, file, data)
    await file.run(file.verify)
    assert read_now(file) == data
    assert sender.accepted == 1
    assert node.traffic.take_recent().received == {(digest, sender.address): size}
    await until(lambda: total(sender.metrics.peer_upload_bytes) == size)


async def test_an_idle_connection_keeps_no_blob_open_and_serves_the_next_one(
    peers: Peers, holder: Peer
) -> None:
    node = await peers.add()
    blobs = [content(PIECE, seed) for seed in range(2)]
    for data in blobs:
        await ingest(holder.cache, data)
    await node.fetch(holder.address, await node.begin(DATA), DATA)
    await until(lambda: not holder.cache.is_in_use(DIGEST), what="the upload to end")
    for data in blobs:
        await node.fetch(holder.address, await node.begin(data), data)
    assert (holder.accepted, node.receiver.active) == (1, 0)


@only_plain
async def test_a_blob_stays_open_while_a_child_pauses_before_its_last_piece(
    peers: Peers, holder: Peer
) -> None:
    """A second child starts later, and finishes."""
    paused = await peers.add()
    finished = await peers.add()
    paused.terms = finished.terms = TransferTerms(child=CHILD)
    other = content(MIB, 1)
    digest = await ingest(holder.cache, other)
    await paused.receive(holder.address, await paused.begin(DATA), [(FIRST, ROOT)])
    await finished.fetch(holder.address, await finished.begin(other), other)
    await until(lambda: not holder.cache.is_in_use(digest), what="the second upload to end")
    assert holder.cache.is_in_use(DIGEST)


@only_plain
async def test_a_child_goes_on_with_a_file_that_was_replaced_during_its_pause(peers: Peers) -> None:
    sender = await peers.add()
    failing = await sender.begin(DATA)
    await fill(failing, DATA, FIRST)
    node = await peers.add()
    node.terms = TransferTerms(child=CHILD)
    file = await node.begin(DATA)
    await node.receive(sender.address, file, [(ByteRange(0, PIECE), ROOT)])
    sender.cache.discard(failing, Unavailable("its download has failed"))
    await ingest(sender.cache, DATA)
    await node.receive(sender.address, file, [(ByteRange(PIECE, FIRST.stop), ROOT)])
    assert not file.missing(FIRST)


@pytest.mark.parametrize("span", [FIRST, ByteRange(PIECE, 4 * PIECE)], ids=["segment", "part"])
async def test_any_pieces_of_any_span_are_verified_against_its_root(
    peers: Peers, holder: Peer, span: ByteRange
) -> None:
    """The second request does without the hashes."""
    node = await peers.add()
    file = await node.begin(DATA)
    for run in (ByteRange(2 * PIECE, 3 * PIECE), ByteRange(PIECE, 2 * PIECE)):
        await node.receive(holder.address, file, [(run, root_for(DATA, span))])
    assert list(file.pieces.here()) == [ByteRange(PIECE, 3 * PIECE)]


@only_plain
@pytest.mark.parametrize("place", ["partial", "external"])
async def test_a_node_offers_all_that_it_has(peers: Peers, tmp_path: Path, place: str) -> None:
    sender = await peers.add()
    node = await peers.add()
    if place == "partial":
        await suspend(sender.cache, DATA, FIRST)
    else:
        FileStore(sender.cache, tmp_path).add(DATA)
    file = await node.begin(DATA)
    await node.fetch(sender.address, file, DATA, FIRST)
    assert read_now(file) == DATA[: FIRST.stop]


async def test_pieces_pass_along_a_chain_while_they_arrive(peers: Peers) -> None:
    """Its first node has no byte when the others ask."""
    chain = [await peers.add() for _ in range(3)]
    files = [await each.begin(DATA) for each in chain]
    for each in chain:
        each.terms = TransferTerms(child=CHILD)
    async with AsyncExitStack() as stack:
        for file in files:
            file.window.want_all()
            stack.enter_context(file.window.downloading())
        fetches = asyncio.gather(
            chain[1].fetch(chain[0].address, files[1], DATA),
            chain[2].fetch(chain[1].address, files[2], DATA),
        )
        await until(lambda: chain[0].accepted and chain[1].accepted)
        files[0].expect(FIRST, hashes_of(DATA, FIRST))
        await fill(files[0], DATA, ByteRange(0, PIECE))
        await until(lambda: files[2].received == PIECE, what="the first piece")
        await fill(files[0], DATA)
        await fetches
    await files[2].run(files[2].verify)
    assert read_now(files[2]) == DATA


@pytest.mark.parametrize("child", [CHILD, None], ids=["whole", "range"])
async def test_a_sender_waits_only_while_its_own_download_runs(
    peers: Peers, child: Child | None
) -> None:
    sender = await peers.add()
    file = await sender.begin(DATA)
    async with AsyncExitStack() as stack:
        stack.enter_context(file.window.cursor(Reading.CLIENT, FIRST, is_whole=child is not None))
        with file.window.downloading():
            reader = await stack.enter_async_context(asking(sender, replace(REQUEST, child=child)))
            assert await read_frame(reader) == (Frame.WAITING, b"")
        while (kind := (await read_frame(reader))[0]) == Frame.WAITING:
            pass
    assert kind == Frame.MISSING


@only_plain
@pytest.mark.parametrize("has_hashes", [False, True])
async def test_a_range_does_not_wait_for_a_whole_download(peers: Peers, has_hashes: bool) -> None:
    sender = await peers.add()
    file = await sender.begin(DATA)
    file.window.want_all()
    if has_hashes:
        file.expect(FIRST, hashes_of(DATA, FIRST))
    with file.window.downloading():
        async with asking(sender, replace(REQUEST, has_hashes=True)) as reader:
            kind, _ = await read_frame(reader)
    assert kind == Frame.MISSING


async def test_a_damaged_piece_is_refused_and_its_sender_finds_it_when_asked_to(
    peers: Peers, holder: Peer
) -> None:
    flip_bit(holder.cache.directory(DIGEST) / "data", 2 * PIECE)
    node = await peers.add()
    file = await node.begin(DATA)
    with pytest.raises(DamagedPiece, match=f"node {holder.address}: the piece at {2 * PIECE} "):
        await node.fetch(holder.address, file, DATA)
    assert holder.cache.is_whole(DIGEST)
    node.terms = TransferTerms(accepts_unverified=False)
    with pytest.raises(Missing, match=f"lacks the piece at {2 * PIECE}"):
        await node.fetch(holder.address, file, DATA)
    assert read_now(file) == DATA[: 2 * PIECE]
    await until(lambda: not holder.cache.is_whole(DIGEST), what="the damage to be noted")


@only_plain
async def test_a_child_gets_no_pieces_of_other_bytes_than_its_root_names(peers: Peers) -> None:
    """A seeder has announced other bytes. The registry then sends the right ones."""
    other = content(len(DATA), 1)
    sender = await peers.add()
    file = await sender.begin(DATA)
    file.window.want_all()
    file.expect(FIRST, hashes_of(other, FIRST))
    with file.window.downloading():
        async with asking(sender, replace(REQUEST, root=root_for(other, FIRST))) as reader:
            assert (await read_frame(reader))[0] == Frame.HASHES
            await fill(file, DATA, FIRST)
            while (kind := (await read_frame(reader))[0]) == Frame.WAITING:
                pass
    assert kind == Frame.MISSING


WITHOUT_ACCESS: list[dict[str, Any]] = [
    {"root": replace(ROOT, hash=bytes(32))},
    {"root": replace(ROOT, hash=bytes(32)), "has_hashes": True},
    {"root": replace(ROOT, stop=PIECE), "wanted": ByteRange(0, PIECE)},
    {"root": Root(0, 0, root_for(DATA, ByteRange(0, 0)).hash), "wanted": ByteRange(0, 0)},
    {"root": replace(ROOT, stop=2**64 - 1)},
    {"root": root_for(DATA, ByteRange(0, len(DATA))), "wanted": ByteRange(0, len(DATA))},
    {"wanted": ByteRange(FIRST.stop, FIRST.stop + PIECE)},
    {"wanted": ByteRange(0, FIRST.stop + PIECE)},
    {"wanted": ByteRange(1, PIECE)},
    {"wanted": ByteRange(PIECE, 0)},
    {"size": len(DATA) + 1},
    {"size": 2**64 - 1},
    {"digest": digest_of(b"unknown")},
]


async def test_only_who_knows_the_root_of_a_span_gets_its_pieces(holder: Peer) -> None:
    """A refusal does not tell whether the blob is there. The connection stays usable."""
    requests = [replace(REQUEST, **each) for each in WITHOUT_ACCESS]
    async with asking(holder, *requests, REQUEST) as reader:
        frames = [await read_frame(reader) for _ in requests]
        assert set(frames) == {(Frame.MISSING, b"it does not have these pieces")}
        assert await read_frame(reader) == (Frame.HASHES, hashes_of(DATA, FIRST))
        data = b""
        while len(data) < FIRST.stop:
            kind, pieces = await read_frame(reader)
            assert kind == Frame.DATA
            data += pieces
        assert data == DATA[: FIRST.stop]


@only_plain
async def test_a_request_of_another_version_is_told_so(holder: Peer) -> None:
    async with asking(holder, replace(REQUEST, versions=Versions(200, 201))) as reader:
        assert b"upgrade the older one" in (await read_frame(reader))[1]


async def test_a_peer_that_does_not_read_blocks_no_other_and_its_upload_ends_with_it(
    peers: Peers, holder: Peer
) -> None:
    node = await peers.add()
    async with asking(holder, *[REQUEST] * 200) as reader:
        await read_frame(reader)
        await node.fetch(holder.address, await node.begin(DATA), DATA)
        assert holder.cache.is_in_use(DIGEST)
    await until(lambda: not holder.cache.is_in_use(DIGEST), what="the upload to end")


@only_plain
async def test_peers_that_do_not_read_give_their_threads_to_one_that_does(
    peers: Peers, holder: Peer
) -> None:
    """They have its address, and more connections than one host gets threads."""
    uploads = current_budget().uploads
    node = await peers.add()
    async with AsyncExitStack() as stack:
        for _ in range(uploads.share // THREAD_BYTES + 3):
            await stack.enter_async_context(asking(holder, *[REQUEST] * 200))
        await until(lambda: uploads.used == uploads.share, what="all threads to be taken")
        await node.fetch(holder.address, await node.begin(DATA), DATA)
        assert uploads.used <= uploads.share
        assert "uploads" in uploads.shortage


@pytest.mark.parametrize("limit", ["upload", "download"])
async def test_a_transfer_keeps_the_limit_of_either_end(
    peers: Peers, holder: Peer, limit: str
) -> None:
    node = await peers.add()
    (holder if limit == "upload" else node).traffic.change(**{limit: 5 * MIB})
    began = monotonic()
    await node.fetch(holder.address, await node.begin(DATA), DATA)
    assert monotonic() - began > 0.29


@only_plain
@pytest.mark.parametrize("limit", ["upload", "download"])
async def test_a_transfer_can_be_left_while_it_waits_for_a_limit(
    peers: Peers, holder: Peer, limit: str
) -> None:
    """Its pieces can be claimed again at once."""
    node = await peers.add()
    traffic = (holder if limit == "upload" else node).traffic
    traffic.change(**{limit: 1})
    file = await node.begin(DATA)
    async with background(node.fetch(holder.address, file, DATA), name="fetch"):
        await until(lambda: getattr(traffic, limit).has_waiters, what="the limit to apply")
    traffic.change(**{limit: 0})
    await node.fetch(holder.address, file, DATA)
    assert not file.missing(file.range)


async def test_transfers_that_are_cancelled_at_any_time_leave_nothing_behind(
    peers: Peers, holder: Peer
) -> None:
    node = await peers.add()
    file = await node.begin(DATA)
    for turn in range(40):
        async with background(node.fetch(holder.address, file, DATA), name="fetch"):
            await asyncio.sleep(turn / 10_000)
        file.window.want_all()
        await until(
            lambda: file.window.needed(file.range) == file.missing(file.range), interval=0.001
        )
    await node.fetch(holder.address, file, DATA)
    await file.run(file.verify)
    assert read_now(file) == DATA
    assert (file.received, node.receiver.active) == (len(DATA), 0)


@only_tls
@pytest.mark.parametrize("key", [None, new_key()], ids=["no key", "other key"])
async def test_a_cluster_key_admits_its_nodes_only(
    peers: Peers, holder: Peer, key: KeyRing | None
) -> None:
    node = await peers.add_with(key)
    file = await node.begin(DATA)
    with pytest.raises(Unavailable):
        await node.fetch(holder.address, file, DATA)
    assert not total(holder.metrics.peer_upload_bytes)


@only_tls
@pytest.mark.parametrize("end", ["sender", "receiver"])
async def test_a_running_transfer_ends_when_its_key_is_removed(
    peers: Peers, holder: Peer, end: str
) -> None:
    """The blob is larger than what the kernel holds for a connection."""
    node = await peers.add()
    data = bytes(48 << 20)
    await ingest(holder.cache, data)
    file = await node.begin(data)
    node.traffic.change(download=1)
    async with background(node.fetch(holder.address, file, data), name="fetch") as running:
        await until(lambda: node.traffic.download.has_waiters, what="the transfer to begin")
        identity = (holder if end == "sender" else node).identity
        assert identity is not None
        identity.use(new_key())
        node.traffic.change(download=0)
        with pytest.raises(Unavailable):
            await running
    with pytest.raises(Unavailable):
        await node.fetch(holder.address, file, data)
    assert file.received < len(data)
