"""Calls share the connections and the handshakes of their pool."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import aiohttp
import pytest
from aiohttp import web
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.test_utils import BaseTestServer, RawTestServer

from eagle_node.common.net import new_session
from eagle_node.peer.pool import MAX_HANDSHAKES, CallPool
from tests.support.waiting import until


class _Link(AbstractResolver):
    """A new connection to the server waits for `allow`, as it would for a full link."""

    def __init__(self, server: BaseTestServer) -> None:
        self.port = server.port or 0
        self.attempts = 0
        self._allowed = asyncio.Semaphore(0)
        self.session = new_session(CallPool(resolver=self, use_dns_cache=False))

    def allow(self, count: int) -> None:
        for _ in range(count):
            self._allowed.release()

    async def call(self) -> str:
        """The port from which the server has got the call."""
        async with self.session.post("http://node.test/") as response:
            return await response.text()

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        self.attempts += 1
        await self._allowed.acquire()
        return [
            ResolveResult(
                hostname=host, host="127.0.0.1", port=self.port, family=family, proto=0, flags=0
            )
        ]

    async def close(self) -> None:
        """It holds nothing."""


@pytest.fixture
async def link() -> AsyncIterator[_Link]:
    async def tell_port(request: web.BaseRequest) -> web.Response:
        return web.Response(text=str(request.get_extra_info("peername")))

    async with RawTestServer(tell_port) as server:
        made = _Link(server)
        async with made.session:
            yield made


async def test_calls_take_an_idle_connection_while_handshakes_are_stuck(link: _Link) -> None:
    link.allow(1)
    ports = await asyncio.gather(*(link.call() for _ in range(20)))
    assert len(set(ports)) == 1
    assert link.attempts <= 1 + MAX_HANDSHAKES


async def test_the_handshake_of_a_cancelled_call_serves_the_next_one(link: _Link) -> None:
    first = asyncio.create_task(link.call())
    await until(lambda: link.attempts)
    first.cancel()
    await asyncio.wait([first])
    second = asyncio.create_task(link.call())
    link.allow(1)
    await second
    assert link.attempts == 1


async def test_a_failed_handshake_fails_the_waiting_calls_and_no_later_one(link: _Link) -> None:
    open_port, link.port = link.port, 1
    link.allow(100)
    errors = await asyncio.gather(*(link.call() for _ in range(10)), return_exceptions=True)
    assert all(isinstance(each, aiohttp.ClientConnectorError) for each in errors)
    link.port = open_port
    assert await link.call()
