"""A peer that answers transfer requests as a test specifies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress

from eagle_node.cache.hashes import hash_pieces
from eagle_node.common.layout import piece_size_of
from eagle_node.common.tasks import TaskSet
from eagle_node.peer.protocol import FRAME_HEAD, WAITING_S, Frame, TransferRequest

Answer = Callable[[TransferRequest, asyncio.StreamWriter], Awaitable[None]]


def frame(kind: Frame, payload: bytes = b"") -> bytes:
    return FRAME_HEAD.pack(kind, len(payload)) + payload


def hashes_frame(data: bytes, request: TransferRequest) -> bytes:
    """The true hashes, unless the receiver has them."""
    span = memoryview(data)[request.root.start : request.root.stop]
    hashes = hash_pieces(span, piece_size_of(len(data)))
    return b"" if request.has_hashes else frame(Frame.HASHES, hashes)


def corrupt(data: bytes) -> Answer:
    """Sends the true hashes, and zeros."""

    async def answer(request: TransferRequest, writer: asyncio.StreamWriter) -> None:
        writer.write(hashes_frame(data, request) + frame(Frame.DATA, bytes(request.wanted.length)))

    return answer


def failing(data: bytes, fault: str) -> Answer:
    """Sends the blob's first piece. Then it "stalls", "disconnects" or "sends zeros"."""
    piece = data[: piece_size_of(len(data))]

    async def answer(request: TransferRequest, writer: asyncio.StreamWriter) -> None:
        if request.wanted.start == 0:
            writer.write(hashes_frame(data, request) + frame(Frame.DATA, piece))
        if fault == "sends zeros":
            writer.write(frame(Frame.DATA, bytes(len(piece))))
        if fault == "disconnects":
            writer.write_eof()
        await asyncio.Event().wait()

    return answer


async def always_waiting(_: TransferRequest, writer: asyncio.StreamWriter) -> None:
    while not writer.is_closing():
        writer.write(frame(Frame.WAITING))
        await asyncio.sleep(WAITING_S)


@asynccontextmanager
async def scripted_parent(answer: Answer) -> AsyncIterator[int]:
    """Listen on loopback; the port. A ping gets its answer."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            if await reader.readexactly(1) == b"T":
                while request := await reader.readexactly(TransferRequest.LAYOUT.size):
                    await answer(TransferRequest.decode(request), writer)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.spawn(serve(reader, writer), name="scripted parent")

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server, TaskSet() as tasks:
        yield server.sockets[0].getsockname()[1]
