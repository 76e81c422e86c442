"""Bodies that threads write."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import aiohttp
import pytest
from aiohttp import web

from eagle_node.common.budget import current_budget
from eagle_node.common.http_server import Connections, HttpServer
from eagle_node.common.net import bound_address
from eagle_node.common.response_body import BodyWriter, sending
from eagle_node.common.threads import start_thread
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing
from tests.support import http
from tests.support.waiting import until

CONTENT = random.Random(7).randbytes(9 << 20)
Send = Callable[[BodyWriter], Awaitable[None]]


@asynccontextmanager
async def answered_by(
    send: Send, size: int, has_tls: bool
) -> AsyncIterator[aiohttp.ClientResponse]:
    """A response of ``size`` bytes, whose body ``send`` writes."""

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": str(size)})
        with suppress(ConnectionError):
            async with sending(request):
                await response.prepare(request)
                async with BodyWriter(request, response) as body:
                    await send(body)
        return response

    identity = NodeIdentity(KeyRing(primary=bytes(32)))
    tls = identity.ssl_context(server=True) if has_tls else None
    server = HttpServer(answer, Connections(8), streamed=False)
    async with (
        await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0, ssl=tls) as listener,
        http.client() as session,
    ):
        url = f"{'https' if has_tls else 'http'}://{bound_address(listener.sockets[0])}"
        try:
            async with session.get(url, ssl=identity.ssl_context(server=False)) as response:
                yield response
        finally:
            await server.shutdown(0.5)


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


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("step", [50_000, 2_000_000])
async def test_a_slow_client_of_a_crowded_pool_keeps_no_thread_and_gets_every_byte_in_order(
    has_tls: bool, step: int
) -> None:
    """Each batch takes two writes, so the second may find a backlog."""
    pool = current_budget().responses
    paused = current_budget().paused_responses
    others = pool.limit // 2
    content = 4 * CONTENT
    batches = (content[start : start + step] for start in range(0, len(content), step))

    def copy(body: BodyWriter) -> bool:
        for batch in batches:
            body.write(memoryview(batch[:9]))
            body.write(memoryview(batch[9:]))
            if body.has_backlog:
                return False
        return True

    async def send(body: BodyWriter) -> None:
        while not await start_thread(copy, body):
            await body.pause()

    async with pool.use("others", others), answered_by(send, len(content), has_tls) as response:
        received = bytearray()
        for stop in (len(CONTENT), len(content)):
            await until(lambda: pool.used == others and paused.used)
            while len(received) < stop:
                received += await response.content.readany()
        assert received == content
    await until(lambda: pool.used == paused.used == 0)
