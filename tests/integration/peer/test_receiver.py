"""A receiver keeps only verified pieces, and says what is wrong with its peer."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest

from eagle_node.cache.blob_file import WrongPiece
from eagle_node.common.errors import DiskFailure, EagleError, Unavailable, Unreachable
from eagle_node.common.layout import layout_of
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import digest_of
from eagle_node.peer.health import Missing, Stalled
from eagle_node.peer.protocol import Frame, TransferRequest
from eagle_node.peer.receiver import DamagedPiece, Disconnected
from tests.integration.peer.builders import Peers
from tests.support.scripted_sender import Script, frame, scripted_sender
from tests.support.waiting import until
from tests.unit.cache.builders import (
    ORIGIN,
    content,
    hashes_of,
    ingest,
    open_files,
    read_now,
    suspend,
)

DATA = content(200_000)
PIECE = layout_of(len(DATA)).piece_size
HASHES = frame(Frame.HASHES, hashes_of(DATA))
ONE_PIECE = HASHES + frame(Frame.DATA, DATA[:PIECE])
WHOLE = HASHES + frame(Frame.DATA, DATA)
WAITING = frame(Frame.WAITING)
only_plain = pytest.mark.parametrize("peers", ["plain"], indirect=True)


def once(answer: bytes) -> Script:
    """Send ``answer``, and end the connection."""

    async def script(_: TransferRequest) -> AsyncIterator[bytes]:
        yield answer
        raise ConnectionResetError

    return script


def repeating(first: bytes, then: bytes, pause_s: float) -> Script:
    """Send ``first``, and ``then`` for ever."""

    async def script(_: TransferRequest) -> AsyncIterator[bytes]:
        yield first
        while True:
            await asyncio.sleep(pause_s)
            yield then

    return script


async def outcome(peers: Peers, script: Script, timeout_s: float = 30) -> tuple[EagleError, int]:
    """The error of a transfer, and the bytes that are kept. The rest can be claimed again."""
    node = await peers.add(timeout_s=timeout_s)
    file = await node.begin(DATA)
    async with scripted_sender(script, node.identity) as at:
        with pytest.raises(EagleError, match=str(at)) as raised:
            await node.fetch(at, file, DATA)
    assert read_now(file) == DATA[: file.received]
    assert file.window.needed(file.range) == file.missing(file.range)
    assert not node.receiver.active
    return raised.value, file.received


@pytest.mark.parametrize(
    ("answer", "error", "kept"),
    [
        pytest.param(b"", Disconnected, 0, id="nothing"),
        pytest.param(b"SSH-2.0\r\n", Unavailable, 0, id="other protocol"),
        pytest.param(frame(Frame.WAITING, b"x"), Unavailable, 0, id="waiting with a body"),
        pytest.param(frame(Frame.MISSING, b"gone"), Missing, 0, id="refusal"),
        pytest.param(frame(Frame.MISSING, length=1 << 31), Unavailable, 0, id="huge refusal"),
        pytest.param(frame(Frame.DATA, DATA[:PIECE]), Unavailable, 0, id="no hashes"),
        pytest.param(frame(Frame.HASHES), WrongPiece, 0, id="empty hashes"),
        pytest.param(frame(Frame.HASHES, length=1 << 31), Unavailable, 0, id="huge hashes"),
        pytest.param(frame(Frame.HASHES, hashes_of(DATA[::-1])), WrongPiece, 0, id="other hashes"),
        pytest.param(frame(1, b"new") + ONE_PIECE, Disconnected, PIECE, id="unknown frame"),
        pytest.param(frame(1) * 99 + ONE_PIECE, Unavailable, 0, id="many unknown frames"),
        pytest.param(HASHES * 2, Unavailable, 0, id="hashes twice"),
        pytest.param(HASHES + frame(Frame.DATA), Unavailable, 0, id="empty data"),
        pytest.param(HASHES + frame(Frame.DATA, DATA[:9]), Unavailable, 0, id="part of a piece"),
        pytest.param(HASHES + frame(Frame.DATA, length=1 << 31), Unavailable, 0, id="huge data"),
        pytest.param(
            ONE_PIECE + frame(Frame.DATA, DATA[PIECE:])[:-1], Disconnected, PIECE, id="cut"
        ),
        pytest.param(ONE_PIECE + frame(Frame.DATA, DATA[:PIECE]), DamagedPiece, PIECE, id="lie"),
        pytest.param(ONE_PIECE + WAITING + frame(Frame.MISSING), Missing, PIECE, id="late refusal"),
    ],
)
async def test_a_bad_answer_ends_the_transfer(
    peers: Peers, answer: bytes, error: type[Exception], kept: int
) -> None:
    raised, count = await outcome(peers, once(answer))
    assert (type(raised), count) == (error, kept)


@only_plain
async def test_the_reason_of_a_refusal_cannot_control_a_terminal(peers: Peers) -> None:
    raised, _ = await outcome(peers, once(frame(Frame.MISSING, b"\x1b[2J\n\xff")))
    assert str(raised).isprintable()


@only_plain
@pytest.mark.parametrize(
    ("script", "error", "why"),
    [
        pytest.param(repeating(b"", b"", 3600), Stalled, "sent nothing", id="silent"),
        pytest.param(
            repeating(HASHES + frame(Frame.DATA, length=len(DATA)), b"0", 0.05),
            Stalled,
            "sent only",
            id="trickle",
        ),
        pytest.param(repeating(ONE_PIECE, WAITING, 0.1), Missing, "has waited", id="waits"),
        pytest.param(repeating(b"", WAITING * 999, 0), Missing, "has waited", id="floods"),
    ],
)
async def test_a_live_peer_without_progress_is_given_up(
    peers: Peers, script: Script, error: type[Exception], why: str
) -> None:
    raised, _ = await outcome(peers, script, timeout_s=0.5)
    assert type(raised) is error
    assert why in str(raised)


@only_plain
async def test_a_peer_that_says_that_it_waits_outlasts_the_timeout(peers: Peers) -> None:
    async def script(_: TransferRequest) -> AsyncIterator[bytes]:
        for _turn in range(6):
            yield WAITING
            await asyncio.sleep(0.2)
        yield WHOLE

    node = await peers.add(timeout_s=1)
    async with scripted_sender(script) as at:
        await node.fetch(at, await node.begin(DATA), DATA)


@only_plain
async def test_a_resumed_download_does_not_wait_as_long_as_for_a_first_byte(peers: Peers) -> None:
    """All its ancestors may be behind it. Such waits for each would outlast its deadline."""
    node = await peers.add(timeout_s=30)
    await suspend(node.cache, DATA, ByteRange(0, PIECE))
    handle = await node.cache.open(digest_of(DATA), [ORIGIN])
    assert handle is not None
    async with scripted_sender(repeating(b"", WAITING * 999, 0)) as at:
        with handle, pytest.raises(Missing, match="has waited 60 s"):
            await node.fetch(at, handle.file, DATA)


@only_plain
async def test_the_own_download_limit_is_not_the_fault_of_the_peer(peers: Peers) -> None:
    sender = await peers.add()
    node = await peers.add(timeout_s=0.1)
    data = content(30_000)
    await ingest(sender.cache, data)
    node.traffic.change(download=20_000)
    await node.fetch(sender.address, await node.begin(data), data)


@only_plain
async def test_a_failed_disk_is_not_the_fault_of_the_peer(peers: Peers) -> None:
    async def script(_: TransferRequest) -> AsyncIterator[bytes]:
        node.cache.discard(file, DiskFailure("the disk is full"))
        yield WHOLE

    node = await peers.add()
    file = await node.begin(DATA)
    async with scripted_sender(script) as at:
        with pytest.raises(DiskFailure):
            await node.fetch(at, file, DATA)


async def test_a_frozen_peer_and_a_dead_one_are_unreachable(peers: Peers) -> None:
    """The kernel accepts connections for a frozen one. Without TLS no timeout has to pass."""
    node = await peers.add(timeout_s=0.5 if peers.key else 3600)
    file = await node.begin(DATA)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        at = Address(*listener.getsockname())
        with pytest.raises(Unreachable):
            await node.fetch(at, file, DATA)
    with pytest.raises(Unreachable, match="refused"):
        await node.fetch(at, file, DATA)


@only_plain
async def test_a_peer_whose_bytes_arrive_during_a_lost_ping_is_reachable(peers: Peers) -> None:
    node = await peers.add(timeout_s=3600)
    file = await node.begin(DATA)
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        fetch = asyncio.create_task(node.fetch(Address(*listener.getsockname()), file, DATA))
        transfer, _ = await loop.sock_accept(listener)
        ping, _ = await loop.sock_accept(listener)
        with transfer, ping:
            transfer.send(frame(Frame.MISSING, b"its answer"))
            with pytest.raises(Missing, match="its answer"):
                await fetch


@only_plain
async def test_all_requests_are_sent_before_the_first_answer(peers: Peers) -> None:
    data = content(1 << 20)
    requests: list[TransferRequest] = []

    async def script(request: TransferRequest) -> AsyncIterator[bytes]:
        requests.append(request)
        if request.wanted.stop == len(data):
            for each in requests:
                yield frame(Frame.HASHES, hashes_of(data, each.wanted))
                yield frame(Frame.DATA, data[each.wanted.start : each.wanted.stop])

    node = await peers.add()
    file = await node.begin(data)
    async with scripted_sender(script) as at:
        await node.fetch(at, file, data)
    assert [each.wanted for each in requests] == [each.range for each in file.layout.segments]


@only_plain
async def test_an_idle_connection_that_the_peer_has_ended_is_not_used(peers: Peers) -> None:
    may_end = asyncio.Event()

    async def script(_: TransferRequest) -> AsyncIterator[bytes]:
        yield WHOLE
        await may_end.wait()
        raise ConnectionResetError

    node = await peers.add()
    async with scripted_sender(script) as at:
        await node.fetch(at, await node.begin(DATA), DATA)
        sockets = len(open_files("socket:"))
        may_end.set()
        await until(lambda: len(open_files("socket:")) < sockets, what="the peer to close")
        await node.fetch(at, await node.begin(DATA), DATA)
