"""All calls to a member share one TLS connection, and do not hold each other up."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest
from aiohttp import web

from eagle_node.common import clock, yamux
from eagle_node.common.http_server import HttpServer, accept, listener_limits
from eagle_node.common.net import Address, new_session
from eagle_node.common.tasks import background
from eagle_node.common.tls_server import TlsServer
from eagle_node.peer.health import PING_AFTER_S, SILENCE_S, PeerHealth
from eagle_node.peer.pool import CallPool
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import new_key
from tests.support import MIB
from tests.support.clock import ManualClock
from tests.support.waiting import until


class _Member:
    """An HTTP server as on the peer port, and a client's session to it."""

    def __init__(self, listener: socket.socket, alpn: str) -> None:
        self.key = new_key()
        self.identity = NodeIdentity(self.key)
        self.limits = listener_limits()
        self.server = HttpServer(self._answer, self.limits, streamed=False, is_for_nodes=True)
        self.health = PeerHealth()
        self.session = new_session(CallPool(self.identity, self.health))
        self.address = Address(*listener.getsockname())
        self.url = f"https://{self.address}"
        self.accepted = 0
        self.transports: list[asyncio.Transport] = []
        self.may_shake_hands = asyncio.Event()
        self.may_shake_hands.set()
        self.is_refusing = False
        self.sent = 0
        """Bytes of endless responses."""
        self.has_lost_reader = False
        self._tls = TlsServer(NodeIdentity(self.key).ssl_context(server=True, alpn=alpn))

    async def call(self, path: str = "/echo", body: bytes = b"hello") -> bytes:
        async with self.session.post(self.url + path, data=_chunks(body)) as response:
            return await response.read()

    async def serve(self, connection: socket.socket) -> None:
        self.accepted += 1
        await self.may_shake_hands.wait()
        if self.is_refusing:
            raise ConnectionRefusedError
        by_alpn = {yamux.ALPN: self.server.new_session}
        self.transports.append(await self._tls.accept(connection, self.server, by_alpn))

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        body = await request.content.read()
        response = web.StreamResponse()
        if request.path == "/close":
            response.force_close()
        await response.prepare(request)
        await response.write(body)
        try:
            while request.path == "/endless":
                await response.write(bytes(10_000))
                self.sent += 10_000
        except ConnectionError:
            self.has_lost_reader = True
        return response


async def _chunks(body: bytes) -> AsyncIterator[bytes]:
    yield body


@asynccontextmanager
async def _member(alpn: str) -> AsyncIterator[_Member]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        made = _Member(listener, alpn)
        async with background(accept(listener, made.limits, made.serve), name="listener"):
            async with made.session:
                yield made
            await made.server.shutdown(1)
            made.limits.close_waiting()


@pytest.fixture
async def member() -> AsyncIterator[_Member]:
    async with _member(yamux.ALPN) as made:
        yield made


async def test_calls_of_any_size_share_one_connection(member: _Member) -> None:
    bodies = [os.urandom(size) for size in (1, yamux.WINDOW, 3 * MIB + 1, *range(100, 150))]
    assert await asyncio.gather(*(member.call(body=each) for each in bodies)) == bodies
    assert member.accepted == 1


async def test_a_node_without_yamux_gets_connections_of_its_own_and_none_is_wasted() -> None:
    async with _member("") as older:
        assert await older.call() == b"hello"
        assert older.accepted == 1
        assert await asyncio.gather(*(older.call() for _ in range(5))) == 5 * [b"hello"]
        assert older.accepted <= 5


async def test_an_unread_response_holds_up_only_its_writer(member: _Member) -> None:
    async with member.session.post(member.url + "/endless") as response:
        before = -1
        while before < member.sent:
            before = member.sent
            for _ in range(20):
                assert await member.call() == b"hello"
        assert member.sent < 2 * MIB
        assert await response.content.readexactly(8 * MIB) == bytes(8 * MIB)
    await until(lambda: member.has_lost_reader)
    assert (await member.call(), member.accepted) == (b"hello", 1)


async def test_the_handshake_of_a_cancelled_call_serves_the_next_one(member: _Member) -> None:
    member.may_shake_hands.clear()
    async with background(member.call(), name="call"):
        await until(lambda: member.accepted)
    member.may_shake_hands.set()
    assert (await member.call(), member.accepted) == (b"hello", 1)


async def test_after_the_repair_of_a_path_no_call_waits_for_an_earlier_handshake(
    member: _Member,
) -> None:
    """Its next retransmission may be many seconds away. Its own call may still succeed."""
    earlier = member.may_shake_hands
    earlier.clear()
    member.health.set_broken({member.address: "large packets are lost"})
    async with background(member.call(), name="call") as waiting:
        await until(lambda: member.accepted)
        member.may_shake_hands = asyncio.Event()
        member.may_shake_hands.set()
        member.health.set_broken({})
        assert (await member.call(), member.accepted) == (b"hello", 2)
        earlier.set()
        assert await waiting == b"hello"


async def test_after_the_repair_of_a_path_no_call_uses_an_earlier_session(member: _Member) -> None:
    await member.call()
    member.health.set_broken({member.address: "large packets are lost"})
    member.health.set_broken({})
    assert (await member.call(), member.accepted) == (b"hello", 2)


async def test_a_failed_handshake_fails_the_waiting_calls_and_no_later_one(member: _Member) -> None:
    member.is_refusing = True
    errors = await asyncio.gather(*(member.call() for _ in range(10)), return_exceptions=True)
    assert all(isinstance(each, aiohttp.ClientConnectorError) for each in errors)
    member.is_refusing = False
    assert (await member.call(), member.accepted) == (b"hello", 2)


async def test_a_lost_connection_fails_its_calls_and_no_later_one(member: _Member) -> None:
    async with member.session.post(member.url + "/endless") as response:
        member.transports[0].abort()
        with pytest.raises(aiohttp.ClientPayloadError):
            await response.read()
    assert (await member.call(), member.accepted) == (b"hello", 2)


async def test_later_calls_leave_a_frozen_connection_and_running_ones_go_on(
    member: _Member, caplog: pytest.LogCaptureFixture
) -> None:
    """The kernel still acknowledges, as that of a stuck proxy does."""
    caplog.set_level("INFO")
    is_sent = asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        yield b"first"
        is_sent.set()

    async def call() -> bytes:
        async with member.session.post(member.url, data=body()) as response:
            return await response.read()

    time = ManualClock()
    with clock.replaced_by(time):
        await asyncio.gather(member.call(), member.call())
        member.transports[0].pause_reading()
        time.seconds += PING_AFTER_S
        async with asyncio.timeout(10), background(call(), name="call") as running:
            await is_sent.wait()
            time.seconds += SILENCE_S
            assert (await member.call(), member.accepted) == (b"hello", 2)
            member.transports[0].resume_reading()
            assert await running == b"first"
    assert caplog.text.count("further calls use a new connection") == 1


async def test_a_connection_that_is_only_quiet_is_kept(member: _Member) -> None:
    time = ManualClock()
    with clock.replaced_by(time):
        for _ in range(3):
            assert (await member.call(), member.accepted) == (b"hello", 1)
            time.seconds += SILENCE_S


async def test_a_server_that_closes_the_last_stream_is_rid_of_the_connection(
    member: _Member,
) -> None:
    """A tracker of a large site does that, because each TLS connection takes 300 KB."""
    assert await member.call("/close") == b"hello"
    await until(member.transports[0].is_closing, timeout=10)


async def test_after_a_change_of_keys_running_calls_go_on_and_new_ones_shake_hands(
    member: _Member,
) -> None:
    async with member.session.post(member.url + "/endless") as response:
        member.server.end_keep_alive()
        assert await response.content.readexactly(4 * MIB) == bytes(4 * MIB)
        assert (await member.call(), member.accepted) == (b"hello", 2)
    await until(member.transports[0].is_closing, timeout=10)


async def test_after_a_change_of_its_own_keys_a_caller_leaves_its_idle_streams(
    member: _Member,
) -> None:
    """Their connection rests on the former key, whose removal would end the calls on it."""
    assert await member.call() == b"hello"
    member.identity.use(member.key)
    assert (await member.call(), member.accepted) == (b"hello", 2)
    await until(member.transports[0].is_closing, timeout=10)


async def test_after_a_change_of_the_servers_keys_a_caller_leaves_its_idle_streams(
    member: _Member,
) -> None:
    """The server closes them too, but the caller may learn that only after its next call."""
    async with member.session.post(member.url + "/endless") as response:
        assert await member.call() == b"hello"
        session = member.transports[0].get_protocol()
        assert isinstance(session, yamux.Session)
        session.go_away()
        await response.content.readexactly(4 * MIB)  # the last bytes follow that frame
        assert (await member.call(), member.accepted) == (b"hello", 2)
