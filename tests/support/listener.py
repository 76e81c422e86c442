"""The peer port of a node's part that runs in the test's own process."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web

from eagle_node.common.http_server import HttpServer, SocketHandler, listener_limits
from eagle_node.common.listener import PeerListener, Preface, connect
from eagle_node.common.net import Address
from eagle_node.common.tasks import background

ANY = Address("127.0.0.1", 0)


@asynccontextmanager
async def peer_listener(
    address: Address = ANY, http: SocketHandler | None = None
) -> AsyncIterator[PeerListener]:
    """A listener that accepts connections during the block."""
    with PeerListener(address) as listener:
        async with background(listener.serve(http), name="peer listener"):
            yield listener


@asynccontextmanager
async def http_handler(app: web.Application) -> AsyncIterator[SocketHandler]:
    """Serves ``app`` at a peer port. Its connections are reset after the block."""
    runner = web.AppRunner(app)
    await runner.setup()
    assert runner.server is not None
    server = HttpServer(
        runner.server.request_handler,
        listener_limits(),
        streamed=False,
        request_factory=runner.server.request_factory,
        handler_cancellation=True,
    )
    try:
        yield server.serve
    finally:
        for connection in server.connections:
            if connection.transport is not None:
                connection.transport.abort()
        await server.shutdown(5.0)
        await runner.cleanup()


async def open_stream(
    port: int, preface: Preface, tls: ssl.SSLContext | None = None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A connection to a peer port on loopback, after its preface and its TLS handshake."""
    connection = await connect(Address(ANY.host, port), preface)
    name = ANY.host if tls else None
    return await asyncio.open_connection(sock=connection, ssl=tls, server_hostname=name)
