"""A peer that answers transfer requests with the bytes that a test specifies."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress

from eagle_node.common.listener import Preface
from eagle_node.common.net import Address
from eagle_node.peer.protocol import FRAME_HEAD, TransferRequest
from eagle_node.security.certificates import NodeIdentity
from tests.support.listener import peer_listener

Script = Callable[[TransferRequest], AsyncIterator[bytes]]
"""Yields the answer to one request. It raises `ConnectionError` to end the connection."""


def frame(kind: int, payload: bytes = b"", *, length: int | None = None) -> bytes:
    """A frame, which may state another ``length`` than it has."""
    return FRAME_HEAD.pack(kind, len(payload) if length is None else length) + payload


@asynccontextmanager
async def scripted_sender(
    script: Script, identity: NodeIdentity | None = None
) -> AsyncIterator[Address]:
    """A peer port on loopback. It answers pings, so the peer counts as alive."""

    async def serve(accepted: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        tls = identity.ssl_context(server=True) if identity else None
        transport, protocol = await loop.connect_accepted_socket(
            lambda: asyncio.StreamReaderProtocol(reader), accepted, ssl=tls
        )
        writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            try:
                while True:
                    data = await reader.readexactly(TransferRequest.LAYOUT.size)
                    async for part in script(TransferRequest.decode(data)):
                        writer.write(part)
                        await writer.drain()
            except asyncio.CancelledError:
                transport.abort()

    async with peer_listener() as listener:
        listener.add_handler(Preface.TRANSFER, serve)
        yield listener.address
