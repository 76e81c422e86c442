"""A connection that passes between the event loop and a thread, with and without TLS."""

from __future__ import annotations

import asyncio
import random
import socket
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from eagle_node.common.thread_socket import ThreadSocket
from eagle_node.common.threads import start_thread
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import new_key

CONTENT = random.Random(7).randbytes(9 << 20)
Pair = tuple[ThreadSocket, ThreadSocket]


@pytest.fixture(params=["plain", "tls", "after tls"])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[Pair]:
    async with connected(has_tls=request.param != "plain") as ends:
        if request.param == "after tls":
            for each in ends:
                each.leave_tls()
        yield ends


@asynccontextmanager
async def connected(*, has_tls: bool) -> AsyncIterator[Pair]:
    """Both ends of a TCP connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
    for each in ends:
        each.setblocking(False)
    with ThreadSocket(ends[0]) as client, ThreadSocket(ends[1]) as server:
        if has_tls:
            identity = NodeIdentity(new_key())
            await asyncio.gather(
                client.start_tls(identity.current_context(server=False), server=False),
                server.start_tls(identity.current_context(server=True), server=True),
            )
        yield client, server


def write(connection: ThreadSocket, data: bytes) -> None:
    with connection.in_use():
        connection.write(data)


def read(connection: ThreadSocket, count: int) -> bytes:
    """Each wait is for all that is left."""
    buffer = memoryview(bytearray(count))
    filled = 0
    with connection.in_use():
        while filled < count:
            if not (more := connection.read_into(buffer[filled:])):
                assert connection.wait_readable(count - filled, 30)
            filled += more
    return bytes(buffer)


async def test_a_thread_and_the_event_loop_read_in_turns(pair: Pair) -> None:
    client, server = pair
    writing = start_thread(write, client, CONTENT)
    found = [await server.read(5), await start_thread(read, server, len(CONTENT) - 12)]
    assert b"".join([*found, await server.read(7)]) == CONTENT
    await writing


async def test_a_wait_ends_at_its_timeout_or_with_the_connection(pair: Pair) -> None:
    client, server = pair
    assert not server.wait_readable(1, 0.01)
    reading = start_thread(read, server, 1 << 20)
    client.close()
    with pytest.raises(ConnectionResetError):
        await reading


@pytest.mark.parametrize("how", ["close", "abort"])
async def test_a_blocked_write_ends_when_the_event_loop_closes(pair: Pair, how: str) -> None:
    client, server = pair
    writing = start_thread(write, client, CONTENT * 4)
    await server.read(1)
    getattr(client, how)()
    with pytest.raises(OSError):
        await writing
    assert client.socket.fileno() == -1


async def test_a_full_connection_does_not_block_the_event_loop(pair: Pair) -> None:
    client, server = pair
    assert server.read_into(memoryview(bytearray(1))) == 0
    _, found = await asyncio.gather(client.send(CONTENT), server.read(len(CONTENT)))
    assert found == CONTENT


async def test_a_failed_write_does_not_fail_the_next_connection_of_its_thread() -> None:
    """It does with Python 3.13.5 and OpenSSL 3.5, as in Debian 13, unless the error is cleared."""
    async with connected(has_tls=True) as (broken, _), connected(has_tls=True) as (healthy, _):
        socket.socket.shutdown(broken.socket, socket.SHUT_WR)
        with pytest.raises(OSError):
            write(broken, b"lost")
        assert healthy.read_into(memoryview(bytearray(1))) == 0


async def test_a_descriptor_stays_open_while_a_thread_uses_it(pair: Pair) -> None:
    """Otherwise the thread could write to the next file that is opened."""
    client, _ = pair
    steps = threading.Barrier(2)

    def use() -> int:
        with client.in_use():
            steps.wait()
            steps.wait()
            return client.socket.fileno()

    using = start_thread(use)
    steps.wait()
    client.abort()
    steps.wait()
    assert await using >= 0
    with pytest.raises(ConnectionAbortedError):
        write(client, b"late")
