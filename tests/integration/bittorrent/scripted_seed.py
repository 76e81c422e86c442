"""A BitTorrent seed that answers requests as the test specifies (BEP 3, no extensions)."""

from __future__ import annotations

import asyncio
import struct
from asyncio import StreamReader, StreamWriter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field

from eagle_node.common.net import Address

_UNCHOKE, _BITFIELD, _REQUEST, _PIECE = 1, 5, 6, 7
PROTOCOL = b"\x13BitTorrent protocol" + bytes(8)
_PEER_ID = b"-TEST00-123456789012"

Answer = Callable[[int, int, int], bytes | None]
"""Maps piece, offset and length to the block to send; None: no reply."""


@dataclass(slots=True)
class ScriptedSeed:
    """The settings and counters of a running seed."""

    answer: Answer
    pieces: int
    """The number of pieces in each torrent."""
    address: Address = field(default_factory=lambda: Address("127.0.0.1", 0))
    disconnects: int = 0
    """Connections to close first, as libtorrent does while it adds a torrent."""
    requests: int = 0
    """Requests so far."""

    async def serve(self, reader: StreamReader, writer: StreamWriter) -> None:
        """Serve one peer, for any info-hash."""
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            handshake = await reader.readexactly(68)
            if self.disconnects:
                self.disconnects -= 1
                return
            writer.write(handshake[:48] + _PEER_ID)
            await self.answer_requests(reader, writer)

    async def answer_requests(self, reader: StreamReader, writer: StreamWriter) -> None:
        """After the handshakes: claim all pieces, and answer until the connection ends."""
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            bits = ((1 << self.pieces) - 1) << (-self.pieces % 8)
            writer.write(_message(_BITFIELD, bits.to_bytes((self.pieces + 7) // 8, "big")))
            writer.write(_message(_UNCHOKE, b""))
            while True:
                body = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))
                if body[:1] == bytes([_REQUEST]):
                    self.requests += 1
                    piece, begin, length = struct.unpack(">III", body[1:13])
                    block = self.answer(piece, begin, length)
                    if block is not None:
                        writer.write(_message(_PIECE, struct.pack(">II", piece, begin) + block))


@asynccontextmanager
async def scripted_seed(
    answer: Answer, *, pieces: int = 64, disconnects: int = 0
) -> AsyncIterator[ScriptedSeed]:
    """Listen on loopback."""
    seed = ScriptedSeed(answer, pieces, disconnects=disconnects)
    server = await asyncio.start_server(seed.serve, "127.0.0.1", 0)
    seed.address = Address(*server.sockets[0].getsockname()[:2])
    async with server:
        yield seed


def _message(kind: int, payload: bytes) -> bytes:
    return struct.pack(">IB", 1 + len(payload), kind) + payload
