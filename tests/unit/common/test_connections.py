"""Limits and timeouts for idle HTTP connections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from aiohttp import web

from eagle_node.common.http_server import Connections, HttpServer, accept
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.tasks import TaskSet

GET = b"GET /%s HTTP/1.1\r\nHost: a\r\n\r\n"
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Server:
    """Answers ``/`` at once, and ``/slow`` once `finish` is set."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.asked, self.finish = asyncio.Event(), asyncio.Event()
        self.clients: list[asyncio.StreamWriter] = []

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """A body that is as long as the request's."""
        if request.path == "/slow":
            self.asked.set()
            await self.finish.wait()
        return web.Response(body=await request.read())

    async def dial(self, sent: bytes = b"") -> Stream:
        """A connection on which this was sent."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.clients.append(writer)
        writer.write(sent)
        return reader, writer


@asynccontextmanager
async def serving(*, maximum: int = 100, wait_s: float = 60.0) -> AsyncIterator[Server]:
    """A server with these bounds."""
    listener = listen_tcp(Address("127.0.0.1", 0), flag="--test")
    made, connections = Server(bound_address(listener).port), Connections(maximum, wait_s=wait_s)
    server = HttpServer(made.answer, connections, streamed=False)
    async with TaskSet() as tasks:
        tasks.spawn(accept(listener, server, connections, None), name="listener")
        try:
            yield made
        finally:
            made.finish.set()
            for client in made.clients:
                client.close()
            await server.shutdown(1.0)
            listener.close()


async def is_answered(stream: Stream) -> bool:
    """Whether an answer comes, and not the end of the connection."""
    with suppress(ConnectionError, asyncio.IncompleteReadError):
        async with asyncio.timeout(20):
            return (await stream[0].readline()).startswith(b"HTTP/1.1 200")
    return False


async def test_idle_connections_are_closed_to_admit_requests() -> None:
    """A long response is not interrupted."""
    async with serving(maximum=8) as server:
        slow = await server.dial(GET % b"slow")
        await server.asked.wait()
        silent = [await server.dial(b"GET / HT") for _ in range(40)]
        for _ in range(3):
            assert await is_answered(await server.dial(GET % b""))
        closed = await asyncio.gather(*(each[0].read() for each in silent[:30]))
        assert set(closed) == {b""}
        server.finish.set()
        assert await is_answered(slow)


async def test_incomplete_requests_and_idle_connections_time_out() -> None:
    half = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nabc"
    async with serving(wait_s=0.3) as server:
        slow = await server.dial(GET % b"slow")
        used = await server.dial(GET % b"")
        assert await is_answered(used)
        for sent in (b"", b"GET / HTTP/1.1\r\nA: ", half):
            assert not await is_answered(await server.dial(sent))
        async with asyncio.timeout(20):
            await used[0].read()
        server.finish.set()
        assert await is_answered(slow)


async def test_a_host_with_many_connections_closes_its_own() -> None:
    """Idle connections of other hosts stay open."""
    connections, ended = Connections(8), list[str]()
    for number in range(4):
        connections.opened(f"other-{number}", "192.0.2.1", lambda: ended.append("other"))
    for number in range(20):
        connections.opened(f"many-{number}", "192.0.2.2", lambda: ended.append("many"))
    assert ended == ["many"] * 16
    connections.close_waiting()
