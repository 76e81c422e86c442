"""Detection of ``CONNECT``, and tunnels."""

from __future__ import annotations

import asyncio
import socket
from asyncio import StreamReader, StreamWriter
from contextlib import closing
from http import HTTPStatus
from pathlib import Path

import pytest

from eagle_node.common.metrics import Metrics, by_label
from eagle_node.proxy.tunnel import ConnectClient, run_tunnel
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until
from tests.unit.proxy.builders import (
    RunningProxy,
    echo_line,
    greet,
    head,
    listening,
    proxying,
    read_response,
    reset,
    socket_pair,
)

PING = head("GET", "/v2/")


@pytest.mark.parametrize("size", [1, 3, 9])
@pytest.mark.parametrize(("sent", "status"), [(PING, 200), (head("CONNECT", "no-port"), 400)])
async def test_a_head_may_come_in_pieces(
    proxy: RunningProxy, size: int, sent: bytes, status: int
) -> None:
    reader, writer = await proxy.send(b"")
    for start in range(0, len(sent), size):
        writer.write(sent[start : start + size])
        await asyncio.sleep(0)
    assert (await read_response(reader)).status == status


async def test_connect_must_come_first_on_a_connection(proxy: RunningProxy) -> None:
    """After another request aiohttp owns the connection."""
    reader, _ = await proxy.send(PING + head("CONNECT", "a.test:443"))
    assert [(await read_response(reader)).status for _ in range(2)] == [200, 501]


async def test_refusing_a_disconnected_client_raises_no_error() -> None:
    client, transport = await socket_pair()
    refused = ConnectClient(transport, b"")
    client.close()
    refused.refuse(HTTPStatus.GATEWAY_TIMEOUT, "no answer within 15 s")
    await until(transport.is_closing)


async def test_a_tunnel_copies_both_directions_and_supports_half_close(proxy: RunningProxy) -> None:
    async def reverse(reader: StreamReader, writer: StreamWriter) -> None:
        writer.write((await reader.read())[::-1])

    async with listening(reverse) as target:
        reader, writer = await proxy.tunnel(target)
        writer.write(random_bytes(MIB))
        writer.write_eof()
        assert await reader.read() == random_bytes(MIB)[::-1]
    assert by_label(proxy.metrics.tunnel_bytes) == {"from_client": MIB, "from_server": MIB}


async def test_bytes_that_come_with_the_head_are_forwarded(proxy: RunningProxy) -> None:
    async with listening(echo_line) as target:
        reader, writer = await proxy.tunnel(target, early=b"early")
        writer.write(b" late\n")
        assert await reader.read() == b"early late\n"


async def test_the_server_may_send_first(proxy: RunningProxy) -> None:
    async with listening(greet) as target:
        reader, _ = await proxy.tunnel(target)
        assert await reader.read() == b"220 hello\r\n"


@pytest.mark.parametrize("by_client", [True, False])
async def test_a_reset_is_forwarded_as_a_reset(proxy: RunningProxy, by_client: bool) -> None:
    accepted: asyncio.Queue[tuple[StreamReader, StreamWriter]] = asyncio.Queue()
    with closing(await asyncio.start_server(lambda *s: accepted.put_nowait(s), "127.0.0.1")) as at:
        target = f"127.0.0.1:{at.sockets[0].getsockname()[1]}"
        ends = [await proxy.tunnel(target), await accepted.get()]
    (_, resetting), (reader, writer) = ends if by_client else ends[::-1]
    resetting.write(b"go")
    await reader.readexactly(2)
    reset(resetting)
    with closing(writer), pytest.raises(ConnectionResetError):
        await reader.read()


async def test_a_slow_reader_slows_the_sender(proxy: RunningProxy) -> None:
    written_mib = 0

    async def flood(_: StreamReader, writer: StreamWriter) -> None:
        nonlocal written_mib
        while written_mib < 64:
            writer.write(bytes(MIB))
            await writer.drain()
            written_mib += 1

    async with listening(flood) as target:
        (reader, _), before = await proxy.tunnel(target), -1
        while before != written_mib:  # until nothing moves
            before = written_mib
            await asyncio.sleep(0.2)
        assert written_mib < 64
        assert len(await reader.read()) == 64 * MIB


async def test_an_idle_tunnel_is_closed() -> None:
    (client, transport), (server, at_server) = await socket_pair(), socket.socketpair()
    with client, server:
        await run_tunnel(transport, at_server, b"", Metrics(), idle_s=0.05)
        assert await asyncio.to_thread(server.recv, 1) == b""
        assert transport.is_closing()


async def test_a_proxy_that_stops_resets_its_tunnels(tmp_path: Path) -> None:
    async with listening(echo_line) as target, proxying(tmp_path) as proxy:
        reader, writer = await asyncio.open_connection(proxy.address.host, proxy.address.port)
        writer.write(head("CONNECT", target))
        assert (await read_response(reader)).status == 200
    with closing(writer), pytest.raises(ConnectionResetError):
        await reader.read()
