"""A removed key ends its connections, without any help from their protocols."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import pytest

from eagle_node.common.thread_socket import ThreadSocket
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing

OLD = KeyRing(primary=b"o" * 32)
NEW = KeyRing(primary=b"n" * 32)
BOTH = KeyRing(primary=NEW.primary, others=(OLD.primary,))


@asynccontextmanager
async def after_tls(
    own: NodeIdentity, other: NodeIdentity, *, is_server: bool, meanwhile: KeyRing | None = None
) -> AsyncIterator[tuple[socket.socket, socket.socket]]:
    """Both ends of a connection that has made a handshake, and then has left TLS.

    ``own`` changes to the keys ``meanwhile`` during the handshake.
    """
    ends = socket.socketpair()
    for each in ends:
        each.setblocking(False)
    with ThreadSocket(ends[0]) as near, ThreadSocket(ends[1]) as far:
        context = own.current_context(server=is_server)
        if meanwhile is not None:
            own.use(meanwhile)
        await asyncio.gather(
            near.start_tls(context, server=is_server),
            far.start_tls(other.current_context(server=not is_server), server=not is_server),
        )
        with (
            socket.socket(fileno=near.socket.detach()) as plain_near,
            socket.socket(fileno=far.socket.detach()) as plain_far,
        ):
            plain_near.setblocking(True)
            plain_far.setblocking(True)
            yield plain_near, plain_far


@pytest.mark.parametrize("is_server", [True, False])
async def test_only_the_sockets_of_the_removed_key_end_also_after_they_have_left_tls(
    is_server: bool,
) -> None:
    own = NodeIdentity(BOTH)
    former = NodeIdentity(KeyRing(primary=OLD.primary, others=(NEW.primary,)))
    async with (
        after_tls(own, former, is_server=is_server) as (ended, far),
        after_tls(own, NodeIdentity(NEW), is_server=is_server) as (kept, member),
    ):
        waiting = asyncio.create_task(asyncio.to_thread(ended.recv, 1))
        own.use(NEW)
        assert await waiting == b""
        assert far.recv(1) == b""
        kept.sendall(b"x")
        assert member.recv(1) == b"x"


async def test_a_handshake_that_outlasts_its_key_is_of_no_use() -> None:
    own = NodeIdentity(OLD)
    async with after_tls(own, NodeIdentity(OLD), is_server=True, meanwhile=NEW) as (near, _):
        with pytest.raises(BrokenPipeError):
            near.sendall(b"x")


async def test_a_later_socket_with_the_same_descriptor_is_left_alone() -> None:
    own = NodeIdentity(OLD)
    async with after_tls(own, NodeIdentity(OLD), is_server=True) as (near, _):
        later, far = socket.socketpair()
        with later, far:
            os.dup2(later.fileno(), near.fileno())
            own.use(NEW)
            near.sendall(b"x")
            assert far.recv(1) == b"x"


@pytest.mark.parametrize("is_sending", [True, False])
async def test_a_protocol_that_knows_nothing_of_keys_passes_no_byte(is_sending: bool) -> None:
    own = NodeIdentity(OLD)
    accepted = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]()
    server_tls = NodeIdentity(OLD).ssl_context(server=True)
    server = await asyncio.start_server(
        lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 0, ssl=server_tls
    )
    with closing(server):
        address = server.sockets[0].getsockname()
        near = await asyncio.open_connection(*address, ssl=own.ssl_context(server=False))
        far = await accepted.get()
        (_, writer), (reader, _) = (near, far) if is_sending else (far, near)
        writer.write(b"before")
        assert await reader.readexactly(6) == b"before"
        own.use(NEW)
        writer.write(b"after")
        with pytest.raises((OSError, asyncio.IncompleteReadError)):
            await reader.readexactly(1)
        for _, each in (near, far):
            each.transport.abort()
