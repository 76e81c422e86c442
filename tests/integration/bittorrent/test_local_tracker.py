"""The tracker for this node's own libtorrent."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import quote_from_bytes, urlsplit

import libtorrent as lt
import pytest

from eagle_node.bittorrent.local_tracker import LocalTracker
from eagle_node.common.values import InfoHash, NodeId
from eagle_node.tracker.messages import PeerAddress
from tests.support import http

LOOPBACK = "127.0.0.1"
HASH = InfoHash(bytes(range(236, 256)))


def peer(host: str, port: int) -> PeerAddress:
    return PeerAddress(node_id=NodeId("0" * 32), host=host, port=1, torrent_port=port)


@pytest.fixture
async def endpoint() -> AsyncIterator[LocalTracker]:
    async with LocalTracker() as running:
        yield running


async def announce(endpoint: LocalTracker, query: str) -> Any:
    """The decoded answer."""
    answer = await http.get(f"{endpoint.url}?{query}")
    assert answer.status == 200
    return lt.bdecode(answer.body)


async def test_answers_are_compact_for_both_families(endpoint: LocalTracker) -> None:
    """BEP 23 and BEP 7: six and eighteen bytes a peer; any byte may be in an info-hash."""
    endpoint.peers[HASH] = [peer("192.0.2.1", 258), peer("2001:db8::1", 65535)]
    answer = await announce(endpoint, f"port=1&info_hash={quote_from_bytes(HASH)}&event=started")
    assert answer[b"peers"] == bytes([192, 0, 2, 1, 1, 2])
    assert answer[b"peers6"] == bytes.fromhex("20010db8000000000000000000000001ffff")
    assert answer[b"interval"] > 0


@pytest.mark.parametrize(
    "query",
    [
        "",
        "info_hash=",
        "info_hash=%zz&port=x",
        f"info_hash={quote_from_bytes(HASH)}&event=stopped",
        f"info_hash={quote_from_bytes(HASH)}&event=completed",
        f"info_hash={quote_from_bytes(bytes(20))}",
    ],
)
async def test_announces_that_need_no_peers_get_an_empty_answer(
    endpoint: LocalTracker, query: str
) -> None:
    """This includes unknown torrents and malformed queries."""
    endpoint.peers[HASH] = [peer("192.0.2.1", 1)]
    assert (await announce(endpoint, query))[b"peers"] == b""


@pytest.mark.parametrize("turns", range(6))
async def test_no_connection_outlives_the_endpoint(turns: int) -> None:
    """This includes a connection that is being accepted during the shutdown."""
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as clients:
        async with LocalTracker() as endpoint:
            port = urlsplit(endpoint.url).port
            callers = [
                clients.enter_context(socket.create_connection((LOOPBACK, port))) for _ in range(5)
            ]
            for _ in range(turns):
                await asyncio.sleep(0)
        for caller in callers:
            caller.setblocking(False)
            async with asyncio.timeout(30):
                with contextlib.suppress(ConnectionResetError):
                    assert await loop.sock_recv(caller, 1) == b""


@pytest.mark.parametrize(
    ("host", "request_line"),
    [("127.0.0.2", b"GET /announce"), (LOOPBACK, b"GET /other"), (LOOPBACK, b"POST /announce")],
)
async def test_only_announces_of_this_host_are_answered(
    endpoint: LocalTracker, host: str, request_line: bytes
) -> None:
    port = urlsplit(endpoint.url).port
    reader, writer = await asyncio.open_connection(LOOPBACK, port, local_addr=(host, 0))
    with contextlib.closing(writer):
        writer.write(request_line + b" HTTP/1.1\r\n\r\n")
        assert (await reader.read()).startswith(b"HTTP/1.1 403")
