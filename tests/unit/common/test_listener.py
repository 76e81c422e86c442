"""The one port between nodes: binding it, and the choice of a handler by the first byte."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from http import HTTPMethod

import pytest

from eagle_node.common.errors import StartError
from eagle_node.common.http_server import Connections
from eagle_node.common.listener import PeerListener, Preface
from eagle_node.common.net import bound_address
from eagle_node.common.tasks import background
from tests.support.listener import ANY

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def echo(connection: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with connection:
        while data := await loop.sock_recv(connection, 1024):
            await loop.sock_sendall(connection, data)


class Port:
    """A listener, and the connections that a test makes to it."""

    def __init__(self, listener: PeerListener, stack: ExitStack) -> None:
        self.listener = listener
        self._stack = stack

    async def dial(self, sent: bytes = b"") -> Stream:
        """A connection on which this was sent."""
        reader, writer = await asyncio.open_connection(ANY.host, self.listener.address.port)
        self._stack.enter_context(closing(writer))
        writer.write(sent)
        return reader, writer


@asynccontextmanager
async def serving(*, maximum: int = 100, wait_s: float = 60.0) -> AsyncIterator[Port]:
    """A port with these limits. It echoes transfers, and what has no preface."""
    with PeerListener(ANY, Connections(maximum, wait_s=wait_s)) as listener, ExitStack() as stack:
        listener.add_handler(Preface.TRANSFER, echo)
        async with background(listener.serve(echo), name="listener"):
            yield Port(listener, stack)


async def reply(stream: Stream) -> bytes:
    """The next line; empty if the connection is closed."""
    with suppress(ConnectionResetError):
        async with asyncio.timeout(20):
            return await stream[0].readline()
    return b""


async def test_a_handler_gets_the_bytes_after_its_preface() -> None:
    async with serving() as port:
        assert await reply(await port.dial(b"Tdata\n")) == b"data\n"


@pytest.mark.parametrize("method", sorted(set(HTTPMethod) - {HTTPMethod.TRACE}))
async def test_http_gets_its_first_byte_too(method: str) -> None:
    line = f"{method} / HTTP/1.1\r\n".encode()
    async with serving() as port:
        assert await reply(await port.dial(line)) == line


async def test_a_preface_without_a_handler_is_not_taken_for_http() -> None:
    async with serving() as port:
        port.listener.remove_handler(Preface.TRANSFER)
        for preface in Preface:
            assert await reply(await port.dial(preface.value + b"data\n")) == b""


@pytest.mark.parametrize(("maximum", "wait_s", "count"), [(8, 60.0, 40), (100, 1.0, 1)])
async def test_silent_connections_are_limited_in_number_and_time_and_transfers_are_not(
    maximum: int, wait_s: float, count: int
) -> None:
    async with serving(maximum=maximum, wait_s=wait_s) as port:
        port.listener.add_handler(Preface.JOIN, echo, counts_as_idle=True)
        transfer = await port.dial(b"Tfirst\n")
        assert await reply(transfer) == b"first\n"
        join = await port.dial(b"Jfirst\n")
        assert await reply(join) == b"first\n"
        silent = [await port.dial() for _ in range(count)]
        assert await reply(silent[0]) == b""
        assert await reply(join) == b""
        transfer[1].write(b"second\n")
        assert await reply(transfer) == b"second\n"


def test_port_0_is_one_port_for_tcp_and_udp() -> None:
    with PeerListener(ANY) as listener:
        assert bound_address(listener.udp) == listener.address != ANY


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_port_in_use_is_reported_and_nothing_stays_bound(kind: socket.SocketKind) -> None:
    with PeerListener(ANY) as free:
        address = free.address
    with socket.socket(type=kind) as taken:
        taken.bind((address.host, address.port))
        with pytest.raises(StartError, match=rf"{address}.*--peer-port") as raised:
            PeerListener(address)
    assert ("(UDP)" in str(raised.value)) == (kind == socket.SOCK_DGRAM)
    with PeerListener(address):
        pass
