"""Streams between real nodes with a cluster key, and what happens to their records on the way."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

import pytest

from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import TaskSet, background, monotonic
from eagle_node.common.values import Origin, digest_of
from eagle_node.peer.health import Missing
from eagle_node.peer.protocol import FRAME_HEAD, WAITING_S, Frame, TransferRequest
from eagle_node.peer.receiver import DamagedPiece, Disconnected, NeedsRoots, TransferTerms
from eagle_node.peer.records import TAG_SIZE
from tests.integration.peer.builders import Peer, Peers
from tests.support.scripted_sender import frame, scripted_sender
from tests.support.waiting import until
from tests.unit.cache.builders import (
    MIB,
    ORIGIN,
    content,
    creating,
    fill,
    flip_bit,
    hashes_of,
    ingest,
    read_now,
    suspend,
)

pytestmark = pytest.mark.parametrize("peers", ["tls"], indirect=True)
DATA = content(5 * MIB + 777)
DIGEST = digest_of(DATA)
PIECE = layout_of(len(DATA)).piece_size
ELSEWHERE = Origin("elsewhere.test")
Tamper = Callable[[list[bytes]], bytes]
"""Gets the sender's first records, and returns what the receiver gets before the end."""


@pytest.fixture
async def holder(peers: Peers) -> Peer:
    peer = await peers.add()
    await ingest(peer.cache, DATA)
    return peer


@pytest.mark.parametrize("size", [1, PIECE, PIECE + 1, 20 * MIB + 1])
async def test_a_blob_arrives_by_one_request_and_the_event_loop_hears_of_no_batch(
    peers: Peers, size: int
) -> None:
    data = content(size)
    sender = await peers.add()
    node = await peers.add()
    await ingest(sender.cache, data)
    file = await node.begin(data)
    file.window.want_all()
    changes = file.changed.version
    await node.stream(sender.address, file)
    assert file.changed.version - changes == 2  # it is complete; it is verified
    assert read_now(file) == data


async def test_only_the_runs_that_are_asked_for_are_sent_and_others_keep_their_claims(
    peers: Peers, holder: Peer
) -> None:
    node = await peers.add()
    file = await node.begin(DATA)
    runs = [ByteRange(PIECE, 4 * PIECE), ByteRange(5 * MIB, file.size)]
    writer = await file.claim(ByteRange(2 * PIECE, 3 * PIECE))
    assert writer is not None
    await node.stream(holder.address, file, *runs)
    assert list(file.pieces.here()) == [
        ByteRange(PIECE, 2 * PIECE),
        ByteRange(3 * PIECE, 4 * PIECE),
        runs[1],
    ]


@pytest.mark.parametrize(
    "run", [ByteRange(1, PIECE), ByteRange(PIECE, PIECE), ByteRange(0, 6 * MIB)]
)
async def test_a_run_that_is_not_whole_pieces_is_refused(
    peers: Peers, holder: Peer, run: ByteRange
) -> None:
    node = await peers.add()
    with pytest.raises(Missing):
        await node.stream(holder.address, await node.begin(DATA), run)


async def test_a_piece_passes_along_a_chain_before_its_segment_is_whole(peers: Peers) -> None:
    """Both senders have said that they wait by then."""
    chain = [await peers.add() for _ in range(3)]
    files = [await each.begin(DATA) for each in chain]
    async with AsyncExitStack() as stack:
        for file in files:
            file.window.want_all()
            stack.enter_context(file.window.downloading())
        streams = asyncio.gather(
            chain[1].stream(chain[0].address, files[1]), chain[2].stream(chain[1].address, files[2])
        )
        await asyncio.wait([streams], timeout=2 * WAITING_S)
        await fill(files[0], DATA, ByteRange(0, PIECE))
        await until(lambda: files[2].received == PIECE, what="the first piece")
        await fill(files[0], DATA)
        await streams
    assert read_now(files[2]) == DATA


async def test_a_sender_may_wait_without_a_limit_only_while_the_seeder_lacks_the_piece(
    peers: Peers,
) -> None:
    sender = await peers.add()
    node = await peers.add(timeout_s=0.1)
    waiting = await sender.begin(DATA)
    waiting.window.want_all()
    file = await node.begin(DATA)
    questions: list[int] = []

    def is_at_seeder(offset: int) -> bool:
        questions.append(offset)
        return len(questions) > 3

    with waiting.window.downloading(), pytest.raises(Missing, match="has waited"):
        async with node.receiver.transfer(sender.address, file) as transfer:
            await transfer.stream([file.range], [ORIGIN], is_at_seeder)
    assert len(questions) > 3


async def test_a_wrong_piece_names_its_sender(peers: Peers, holder: Peer) -> None:
    flip_bit(holder.cache.directory(DIGEST) / "data", MIB + 5)
    node = await peers.add()
    file = await node.begin(DATA)
    with pytest.raises(DamagedPiece, match=f"node {holder.address}: the piece at {MIB} "):
        await node.stream(holder.address, file)
    assert read_now(file) == DATA[:MIB]


async def test_the_permission_of_one_origin_gets_no_stream_of_bytes_from_another(
    peers: Peers, holder: Peer
) -> None:
    """Anybody can run a registry that claims to have the blob. A root shows that it has."""
    node = await peers.add()
    file = await node.begin(DATA)
    with pytest.raises(NeedsRoots):
        await node.stream(holder.address, file, origin=ELSEWHERE)
    await holder.cache.origins.add(DIGEST, ELSEWHERE)
    await node.stream(holder.address, file, origin=ELSEWHERE)


async def test_a_stream_gets_no_unproved_bytes_of_another_origin(peers: Peers) -> None:
    sender = await peers.add()
    node = await peers.add()
    async with creating(sender.cache, DATA, ELSEWHERE) as false:
        await fill(false, bytes(len(DATA)), ByteRange(0, MIB))
        with pytest.raises(NeedsRoots):
            await node.stream(sender.address, await node.begin(DATA))


@pytest.mark.parametrize("cause", ["resumed", "key removed"])
async def test_a_stream_gets_no_hashes_that_only_a_root_can_confirm(
    peers: Peers, cause: str
) -> None:
    sender = await peers.add()
    node = await peers.add()
    if cause == "resumed":
        await suspend(sender.cache, DATA, ByteRange(0, MIB))
    else:
        await fill(await sender.begin(DATA), DATA, ByteRange(0, MIB))
        await sender.cache.revoke_verdicts()
    with pytest.raises(NeedsRoots):
        await node.stream(sender.address, await node.begin(DATA))


async def test_a_node_of_wire_version_1_is_asked_for_spans_in_tls(peers: Peers) -> None:
    async def script(request: TransferRequest) -> AsyncIterator[bytes]:
        yield frame(Frame.HASHES, hashes_of(DATA, request.root.span))
        yield frame(Frame.DATA, DATA[request.wanted.start : request.wanted.stop])

    node = await peers.add()
    file = await node.begin(DATA)
    async with scripted_sender(script, node.identity) as old:
        with pytest.raises(NeedsRoots):
            await node.stream(old, file)
        await node.fetch(old, file, DATA)
    assert read_now(file) == DATA


@asynccontextmanager
async def on_the_way(sender: Address, tamper: Tamper, size: int = MIB) -> AsyncIterator[Address]:
    """A relay that passes the handshake on, and changes the records of the first ``size`` bytes."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            writer.write(data)
        writer.write_eof()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        replies, requests = await asyncio.open_connection(sender.host, sender.port)
        records: list[bytes] = []
        left = size
        with closing(writer), closing(requests), suppress(asyncio.IncompleteReadError):
            async with background(forward(reader, requests), name="requests"):
                while left > 0:
                    head = await replies.readexactly(FRAME_HEAD.size)
                    kind, length = FRAME_HEAD.unpack(head)
                    if kind in (Frame.PIECES, Frame.HASHES, Frame.DATA):
                        records.append(head + await replies.readexactly(length + TAG_SIZE))
                        left -= length
                    else:  # a record of TLS, whose head is as long (RFC 8446 section 5.1)
                        writer.write(head + await replies.readexactly(length & 0xFFFF))
                writer.write(tamper(records))
                await writer.drain()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.spawn(relay(reader, writer), name="relay")

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server, TaskSet() as tasks:
        yield Address(*server.sockets[0].getsockname())


@pytest.mark.parametrize(
    ("tamper", "why"),
    [
        pytest.param(lambda r: r[0] + r[1][:9] + bytes([r[1][9] ^ 1]) + r[1][10:], "changed"),
        pytest.param(lambda r: r[0] + r[0] + r[1], "changed"),
        pytest.param(lambda r: r[0] + r[2] + r[1], "changed"),
        pytest.param(lambda r: r[0] + frame(Frame.MISSING, bytes(TAG_SIZE), length=0), "changed"),
        pytest.param(lambda r: r[0] + r[1][:-1], "closed"),
        pytest.param(lambda r: r[0], "closed"),
    ],
    ids=["altered", "repeated", "reordered", "forged end", "cut", "cut between records"],
)
async def test_a_stream_ends_at_the_first_record_that_was_tampered_with(
    peers: Peers, holder: Peer, tamper: Tamper, why: str
) -> None:
    """That is no wrong piece, so the sender is not blamed for one."""
    seen: list[bytes] = []

    def record(records: list[bytes]) -> bytes:
        seen.extend(records)
        return tamper(records)

    node = await peers.add()
    file = await node.begin(DATA)
    async with on_the_way(holder.address, record) as relay:
        with pytest.raises(Unavailable, match=why) as raised:
            await node.stream(relay, file)
    assert type(raised.value) is Disconnected
    assert read_now(file) == DATA[: len(seen[0]) // PIECE * PIECE]
    assert DATA[:32] not in seen[0]


@pytest.mark.parametrize("is_stream", [True, False])
async def test_batches_begin_as_planned_and_grow_on_a_fast_link(
    peers: Peers, is_stream: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sender's time runs slowly, so that the link is fast on a busy machine too."""
    monkeypatch.setattr("eagle_node.peer.sender.monotonic", lambda: monotonic() / 100)
    data = content(64 * MIB)
    planned = layout_of(len(data)).piece_size
    sizes: list[int] = []

    def record(records: list[bytes]) -> bytes:
        sizes.extend(len(each) // planned * planned for each in records if len(each) > planned)
        return b""

    sender = await peers.add()
    node = await peers.add()
    node.terms = TransferTerms(batch_size=planned)
    await ingest(sender.cache, data)
    async with on_the_way(sender.address, record, len(data)) as relay:
        file = await node.begin(data)
        with pytest.raises(Disconnected):
            await (node.stream(relay, file) if is_stream else node.fetch(relay, file, data))
    assert sizes[0] == planned < max(sizes)
