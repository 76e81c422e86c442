"""Bodies that threads write."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import aiohttp
import pytest
from aiohttp import web

from eagle_node.common.response_body import BodyWriter
from eagle_node.common.threads import start_thread
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing
from tests.support import http

CONTENT = random.Random(7).randbytes(9 << 20)
Send = Callable[[BodyWriter], Awaitable[None]]


@asynccontextmanager
async def answered_by(
    send: Send, size: int, has_tls: bool
) -> AsyncIterator[aiohttp.ClientResponse]:
    """A response of ``size`` bytes, whose body ``send`` writes."""

    async def answer(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": str(size)})
        await response.prepare(request)
        with suppress(ConnectionError):
            async with BodyWriter(request, response) as body:
                await send(body)
        return response

    identity = NodeIdentity(KeyRing(primary=bytes(32)))
    tls = identity.ssl_context(server=True) if has_tls else None
    async with (
        http.web_server(web.get("/", answer), tls=tls) as url,
        http.client() as session,
        session.get(url, ssl=identity.ssl_context(server=False)) as response,
    ):
        yield response


@pytest.mark.parametrize("has_tls", [False, True])
async def test_threads_write_a_body_and_its_last_byte_follows_the_block(has_tls: bool) -> None:
    may_end = asyncio.Event()

    async def send(body: BodyWriter) -> None:
        for part in (CONTENT[:7], CONTENT[7:]):
            await start_thread(body.write, memoryview(part))
        await may_end.wait()

    async with answered_by(send, len(CONTENT), has_tls) as response:
        assert await response.content.readexactly(len(CONTENT) - 1) == CONTENT[:-1]
        assert not response.content.read_nowait()
        may_end.set()
        assert await response.content.read() == CONTENT[-1:]


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("ends", ["client", "block"])
async def test_a_blocked_write_ends_with_its_client_or_its_block(has_tls: bool, ends: str) -> None:
    threads: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()
    may_end = asyncio.Event()

    def write_for_ever(body: BodyWriter) -> None:
        while True:
            body.write(memoryview(CONTENT))

    async def send(body: BodyWriter) -> None:
        threads.put_nowait(start_thread(write_for_ever, body))
        await may_end.wait()
        raise ConnectionAbortedError

    async with answered_by(send, 1 << 40, has_tls) as response:
        assert await response.content.readexactly(10) == CONTENT[:10]
        (response.close if ends == "client" else may_end.set)()
        with pytest.raises(ConnectionError):
            await (await threads.get())
        may_end.set()
