"""Connections whose handshake was computed in a thread."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from contextlib import suppress

import pytest

from eagle_node.common.accepted import HANDSHAKE_BYTES
from eagle_node.common.budget import Pool, current_budget
from eagle_node.common.tls_server import TlsServer
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing

KEY = KeyRing(primary=bytes(32))
CONTENT = bytes(range(256)) * 8192


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(await reader.readexactly(len(CONTENT)))
    writer.close()


async def exchange(client: ssl.SSLContext, server: TlsServer | None = None) -> bytes:
    """What the server sends back. Raises the server's error."""
    near, far = socket.socketpair()
    far.setblocking(False)
    server = server or TlsServer(NodeIdentity(KEY).ssl_context(server=True))
    accepting = asyncio.create_task(
        server.accept(far, lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), echo))
    )
    reader, writer = await asyncio.open_connection(sock=near, ssl=client, server_hostname="a")
    with far:
        try:
            writer.write(CONTENT)
            await accepting
            return await reader.read()
        finally:
            writer.transport.abort()


async def test_bytes_that_follow_the_handshake_at_once_arrive() -> None:
    assert await exchange(NodeIdentity(KEY).ssl_context(server=False)) == CONTENT


async def test_a_client_without_a_certificate_is_refused() -> None:
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    with pytest.raises(ssl.SSLError, match="certificate"):
        await exchange(client)


async def test_an_accept_that_is_cancelled_at_its_end_leaves_the_descriptor_to_asyncio() -> None:
    """A change of the key cancels handshakes. The listener then closes their sockets."""

    def cancel() -> asyncio.Protocol:
        accepting.cancel()
        return asyncio.Protocol()

    near, far = socket.socketpair()
    far.setblocking(False)
    server = TlsServer(NodeIdentity(KEY).ssl_context(server=True))
    accepting = asyncio.create_task(server.accept(far, cancel))
    client = NodeIdentity(KEY).ssl_context(server=False)
    reader, writer = await asyncio.open_connection(sock=near, ssl=client, server_hostname="")
    await asyncio.wait([accepting])
    assert far.fileno() == -1
    with suppress(ConnectionError):
        assert await reader.read() == b""
    writer.transport.abort()
    await asyncio.sleep(0.05)


async def test_a_handshake_that_waits_for_the_servers_cpu_is_not_ended_for_another() -> None:
    current_budget().handshakes = Pool("handshakes", HANDSHAKE_BYTES)
    delays_s = iter([3.0])
    context = NodeIdentity(KEY).current_context(server=True)
    context.sni_callback = lambda *_: time.sleep(next(delays_s, 0.0))
    server = TlsServer(context)
    client = NodeIdentity(KEY).ssl_context(server=False)
    await asyncio.gather(exchange(client, server), exchange(client, server))
    assert next(delays_s, None) is None
    assert not current_budget().handshakes.shortage
