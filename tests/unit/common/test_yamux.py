"""A session's frames are those of yamux's specification, and an impossible one ends it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest

from eagle_node.common.yamux import WINDOW, Session

Client = tuple[asyncio.StreamReader, asyncio.StreamWriter]
OPEN = bytes.fromhex("00 01 0001 00000001 00000000")
ACCEPTED = bytes.fromhex("00 01 0002 00000001 00000000")


class _Echo(asyncio.Protocol):
    """It stops reading after the word ``pause``."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)
        if data == b"pause":
            self._transport.pause_reading()


def _data(payload: bytes) -> bytes:
    return bytes.fromhex("00 00 0000 00000001") + len(payload).to_bytes(4) + payload


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    near, far = socket.socketpair()
    loop = asyncio.get_running_loop()
    _, session = await loop.connect_accepted_socket(lambda: Session(_Echo), far)
    reader, writer = await asyncio.open_connection(sock=near)
    writer.write(OPEN)
    assert await reader.readexactly(12) == ACCEPTED
    yield reader, writer
    writer.close()
    session.abort()


@pytest.mark.parametrize(
    ("sent", "answer"),
    [
        (_data(b"abc"), _data(b"abc")),
        (
            bytes.fromhex("00 02 0001 00000000 0000002a"),
            bytes.fromhex("00 02 0002 00000000 0000002a"),
        ),
        (
            bytes.fromhex("00 00 0004 00000001 00000000"),
            bytes.fromhex("00 01 0004 00000001 00000000"),
        ),
    ],
    ids=["data", "ping", "end"],
)
async def test_a_frame_is_answered_however_it_is_cut(
    client: Client, sent: bytes, answer: bytes
) -> None:
    reader, writer = client
    for byte in sent:
        writer.write(bytes([byte]))
        await asyncio.sleep(0)
    assert await reader.readexactly(len(answer)) == answer


@pytest.mark.parametrize(
    "sent",
    [
        bytes.fromhex("01 00 0000 00000001 00000000"),
        bytes.fromhex("00 04 0000 00000001 00000000"),
        bytes.fromhex("00 00 0000 00000001 ffffffff"),
        OPEN,
        _data(b"pause") + _data(bytes(WINDOW)),
    ],
    ids=["version", "type", "length", "opened twice", "beyond the window"],
)
async def test_an_impossible_frame_ends_the_session(client: Client, sent: bytes) -> None:
    reader, writer = client
    writer.write(sent)
    assert await reader.read() in (b"", _data(b"pause"))
