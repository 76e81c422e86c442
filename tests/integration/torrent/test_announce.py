"""The loopback announce endpoint, with real sessions that announce to it."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import quote_from_bytes, urlsplit

import aiohttp
import libtorrent as lt
import pytest

from eagle_node.common.values import InfoHash, NodeId
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import TorrentSession
from eagle_node.tracker.messages import PeerAddress
from tests.integration.torrent.rig import (
    LOOPBACK,
    Events,
    directory_for,
    rig,
    swarm_config,
    torrents_of,
)
from tests.support.waiting import until
from tests.unit.cache.builders import content

HASH = InfoHash(bytes(range(236, 256)))


def peer(host: str, port: int) -> PeerAddress:
    return PeerAddress(node_id=NodeId("0" * 32), host=host, port=port)


@pytest.fixture
async def endpoint() -> AsyncIterator[LocalTracker]:
    async with LocalTracker() as running:
        yield running


async def announce(endpoint: LocalTracker, query: str) -> dict[bytes, Any]:
    """The decoded answer."""
    async with aiohttp.ClientSession() as client, client.get(f"{endpoint.url}?{query}") as answer:
        assert answer.status == 200
        decoded: Any = lt.bdecode(await answer.read())
    return dict(decoded)


async def test_a_session_dials_the_peers_of_an_announce_reply_at_once(
    endpoint: LocalTracker, tmp_path: Path
) -> None:
    """A download ends well within libtorrent's one-second tick.

    The downloads run in sequence, so waiting for a tick would take a whole second. On a busy
    machine some take longer.
    """
    async with rig(tmp_path / "holder") as holder, TorrentSession(swarm_config()) as swarm:
        (torrent,) = await torrents_of(holder, content(200_000))
        endpoint.add(torrent.info_hash, [peer(LOOPBACK, holder.swarm.port)])
        events, took = Events(), []
        for attempt in range(30):
            begun = asyncio.get_running_loop().time()
            directory = directory_for(tmp_path / str(attempt), torrent.digest)
            swarm.prepare(torrent, directory, observer=events)
            swarm.start(torrent.info_hash, [endpoint.url])
            await events.finished([torrent.info_hash])
            took.append(asyncio.get_running_loop().time() - begun)
            swarm.remove(torrent.info_hash)
            if took[-1] < 0.7:
                return
    raise AssertionError(took)


async def test_answers_are_compact_for_both_families(endpoint: LocalTracker) -> None:
    """BEP 23 and BEP 7: six and eighteen bytes a peer; any byte may be in an info-hash."""
    endpoint.add(HASH, [peer("192.0.2.1", 258), peer("2001:db8::1", 65535)])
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
    endpoint.add(HASH, [peer("192.0.2.1", 1)])
    assert (await announce(endpoint, query))[b"peers"] == b""


async def test_a_withdrawn_torrent_is_unknown(endpoint: LocalTracker) -> None:
    """Withdrawing twice is harmless."""
    endpoint.add(HASH, [peer("192.0.2.1", 1)])
    endpoint.remove(HASH)
    endpoint.remove(HASH)
    assert (await announce(endpoint, f"info_hash={quote_from_bytes(HASH)}"))[b"peers"] == b""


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


async def test_a_node_with_an_external_address_dials_no_loopback_peers(
    endpoint: LocalTracker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    dialled: asyncio.Queue[int] = asyncio.Queue()
    caplog.set_level("DEBUG", "eagle_node.torrent.session")

    async def has_announced() -> bool:
        return "received peers: 1" in caplog.text

    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        dialled.put_nowait(1)
        writer.close()

    async with (
        rig(tmp_path / "holder") as holder,
        await asyncio.start_server(serve, LOOPBACK, 0) as server,
        TorrentSession(swarm_config(), own_host="192.0.2.1") as elsewhere,
        TorrentSession(swarm_config()) as near,
    ):
        (torrent,) = await torrents_of(holder, content(200_000))
        named = [peer(LOOPBACK, server.sockets[0].getsockname()[1])]
        endpoint.add(torrent.info_hash, named)
        for number, swarm in enumerate((elsewhere, near)):
            directory = directory_for(tmp_path / str(number), torrent.digest)
            swarm.prepare(torrent, directory, observer=Events())
            swarm.start(torrent.info_hash, [endpoint.url])
            if swarm is elsewhere:
                await until(has_announced, what="the announce")
                assert dialled.empty()
        async with asyncio.timeout(60):
            await dialled.get()
