"""Connection limits, and requests from pages of other sites."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from functools import partial

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, make_mocked_request

from eagle_node.common.budget import current_budget
from eagle_node.common.http_server import (
    CONNECTION_BYTES,
    Connections,
    HttpServer,
    accept,
    csrf_error,
    csrf_middleware,
    is_json,
)
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.tasks import TaskSet
from eagle_node.common.tls_server import TlsServer
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing
from tests.support.waiting import until

GET = b"GET /%s HTTP/1.1\r\nHost: a\r\n\r\n"
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Names = tuple[str, ...] | None
OWN = "localhost:14302"
LINK = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"}
CONTENT = random.Random(7).randbytes(9 << 20)


class Server:
    """Answers ``/`` at once, and ``/slow`` once `finish` is set."""

    def __init__(self, port: int, connections: Connections) -> None:
        self.port, self.connections = port, connections
        self.http = HttpServer(self.answer, connections, streamed=False)
        self.asked, self.finish = asyncio.Event(), asyncio.Event()
        self.clients: list[asyncio.StreamWriter] = []

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """The body of the request, or `CONTENT` for ``/large``."""
        if request.path == "/slow":
            self.asked.set()
            await self.finish.wait()
        return web.Response(body=CONTENT if request.path == "/large" else await request.read())

    async def dial(self, sent: bytes = b"") -> Stream:
        """A connection on which this was sent."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.clients.append(writer)
        writer.write(sent)
        return reader, writer


@asynccontextmanager
async def serving(
    *,
    maximum: int = 100,
    wait_s: float = 60.0,
    unread_s: float = 3600.0,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[Server]:
    """A server with these bounds."""
    listener = listen_tcp(Address("127.0.0.1", 0), flag="--test")
    made = Server(
        bound_address(listener).port, Connections(maximum, wait_s=wait_s, unread_s=unread_s)
    )
    async with TaskSet() as tasks:
        tasks.spawn(
            accept(
                listener,
                made.connections,
                partial(TlsServer(tls).accept, protocol=made.http) if tls else made.http.serve,
            ),
            name="listener",
        )
        try:
            yield made
        finally:
            made.finish.set()
            for client in made.clients:
                client.close()
            await made.http.shutdown(1.0)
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


async def test_a_body_that_is_cut_before_its_handler_starts_raises_a_connection_error() -> None:
    body: asyncio.Future[bytes] = asyncio.Future()

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        try:
            body.set_result(await request.read())
        except (ConnectionError, RuntimeError) as error:
            body.set_exception(error)
        return web.Response()

    server = HttpServer(answer, Connections(8), streamed=False)
    with (
        listen_tcp(Address("127.0.0.1", 0), flag="--test") as listener,
        socket.create_connection(listener.getsockname()),
    ):
        accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
        await server.serve(accepted)
        (connection,) = server.connections
        connection.data_received(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nabc")
        server.end_keep_alive()
        with pytest.raises(ConnectionError):
            await body
        await server.shutdown(1.0)


async def test_incomplete_requests_and_idle_connections_time_out() -> None:
    half = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nabc"
    async with serving(wait_s=3.0) as server:
        slow = await server.dial(GET % b"slow")
        used = await server.dial(GET % b"")
        assert await is_answered(used)
        incomplete = [await server.dial(sent) for sent in (b"", b"GET / HTTP/1.1\r\nA: ", half)]
        assert not any([await is_answered(each) for each in incomplete])
        async with asyncio.timeout(20):
            await used[0].read()
        server.finish.set()
        assert await is_answered(slow)


@pytest.mark.slow
async def test_a_client_has_a_limited_time_to_read_its_last_response(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Both connections are closed with unsent bytes. One client reads them, the other is reset."""
    async with serving(wait_s=6.0) as server:
        late, never = await server.dial(GET % b"large"), await server.dial(GET % b"large")
        assert await is_answered(late)
        assert await is_answered(never)
        server.connections.close_waiting()
        assert (await late[0].read()).endswith(CONTENT)
        await until(lambda: not server.http.connections)
        assert len(await never[0].read()) < len(CONTENT)
    assert not caplog.records


@pytest.mark.slow
async def test_a_client_that_ends_tls_with_an_unread_response_is_disconnected() -> None:
    identity = NodeIdentity(KeyRing(primary=bytes(32)))

    def request(port: int) -> ssl.SSLSocket:
        plain = socket.create_connection(("127.0.0.1", port))
        client = identity.ssl_context(server=False).wrap_socket(plain)
        client.sendall(GET % b"large")
        client.recv(1)
        with suppress(ssl.SSLError):
            client.unwrap()
        return client

    async with serving(wait_s=4.0, tls=identity.ssl_context(server=True)) as server:
        with await asyncio.to_thread(request, server.port):
            await until(lambda: not server.http.connections)


async def test_a_client_that_reads_nothing_loses_its_response() -> None:
    async with serving(wait_s=3600.0, unread_s=0.5) as server:
        assert await is_answered(await server.dial(GET % b"large"))
        await until(lambda: not server.http.connections)


async def test_a_connection_keeps_no_bytes_of_its_answered_requests() -> None:
    post = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\n" + bytes(100_000)
    async with serving() as server:
        reader, writer = await server.dial()
        for request, length in [(post, 100_000)] * 3 + [(GET % b"", 0)]:
            writer.write(request)
            await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(length)
        assert current_budget().connections.used == CONNECTION_BYTES


async def test_a_host_with_many_connections_closes_its_own() -> None:
    """Idle connections of other hosts stay open."""
    connections, ended = Connections(8), list[str]()
    for number in range(4):
        connections.opened(f"other-{number}", "192.0.2.1", lambda: ended.append("other"))
    for number in range(20):
        connections.opened(f"many-{number}", "192.0.2.2", lambda: ended.append("many"))
    assert ended == ["many"] * 16
    connections.close_waiting()


def refused(names: Names = (), method: str = "GET", has_pages: bool = False, **sent: str) -> bool:
    """Whether a request with these headers is refused; ``_`` stands for ``-``."""
    fields = {name.replace("_", "-").title(): value for name, value in sent.items()}
    request = make_mocked_request(method, "/", fields)
    return bool(csrf_error(request, names=names, has_pages=has_pages))


def test_loopback_accepts_its_names_on_any_port() -> None:
    names = ["localhost", OWN, "LOCALHOST.", "node.localhost:1", "mirror.corp:14302"]
    for host in (*names, "127.0.0.1", "127.8.0.1:80", "[::1]", "[::1]:14302"):
        assert not refused(("mirror.corp",), host=host), host


def test_loopback_refuses_other_host_names() -> None:
    """This prevents DNS rebinding. Other listeners accept any name."""
    names = ["pages.example", "pages.example:14302", "127.0.0.1.pages.example", "localhost.example"]
    for host in (*names, "10.0.0.1", "[2001:db8::1]:1", "", "xlocalhost", "0x7f000001"):
        assert (refused(host=host), refused(None, host=host)) == (True, False), host


@pytest.mark.parametrize("host", ["pages.example:14302", "mirror.corp", "10.0.0.1.pages.example"])
def test_browsers_cannot_use_a_node_by_host_name(host: str) -> None:
    """Registry clients can."""
    assert refused(None, host=host, accept_language="en")
    assert refused(None, host=host, accept_language="")
    assert not refused(None, host=host)
    assert not refused(None, host="10.0.0.1:14302", accept_language="en")
    assert not refused(None, host="[2001:db8::1]:14302", accept_language="en")


def test_programs_are_served() -> None:
    """They send no ``Origin``; old ones no ``Host`` either."""
    assert not refused()
    assert not refused(method="POST", host=OWN)


@pytest.mark.parametrize("names", [(), None])
@pytest.mark.parametrize("has_pages", [False, True])
def test_cross_site_requests_are_refused(names: Names, has_pages: bool) -> None:
    """Another port of the same host counts as another site."""
    for site in ("cross-site", "same-site"):
        assert refused(names, host=OWN, sec_fetch_site=site, has_pages=has_pages)
    for origin in ("http://pages.example", "null", "http://localhost:3000", "http://localhost"):
        assert refused(names, "POST", host=OWN, origin=origin, has_pages=has_pages)


@pytest.mark.parametrize(
    ("head", "status"),
    [
        pytest.param("host: a.svc|user-agent: node|sec-fetch-mode: cors", 200, id="Node.js 24"),
        pytest.param("Host: a.svc|User-Agent: node|Sec-Fetch-Mode: cors", 200, id="24 by nginx"),
        pytest.param("host: a.svc|user-agent: node", 200, id="Node.js 26"),
        pytest.param("host: a.svc|user-agent: transformers.js/4.0", 200, id="a library"),
        pytest.param("Host: a.svc|User-Agent: node", 403, id="a page that sets headers"),
        pytest.param("host: a.svc|user-agent: Mozilla/5.0", 403, id="a page by Envoy"),
        pytest.param("host: a.svc|sec-fetch-mode: cors|sec-fetch-site: same-origin", 403, id="TLS"),
    ],
)
async def test_node_js_is_no_browser_though_it_sends_a_language(head: str, status: int) -> None:
    """The request passes aiohttp's parser, which changes the case of the names that it knows."""

    async def answer(_: web.Request) -> web.Response:
        return web.Response()

    application = web.Application(middlewares=[csrf_middleware(None)])
    application.router.add_get("/", answer)
    lines = ["GET / HTTP/1.1", *head.split("|"), "accept-language: *", "", ""]
    async with TestServer(application) as server:
        reader, writer = await asyncio.open_connection(server.host, server.port)
        with closing(writer):
            writer.write("\r\n".join(lines).encode())
            assert int((await reader.readline()).split()[1]) == status


def test_a_server_with_pages_allows_its_own_origin_and_links() -> None:
    own = {"Host": OWN, "Origin": f"http://{OWN}", "Sec-Fetch-Site": "same-origin"}
    assert csrf_error(make_mocked_request("POST", "/", own), names=())
    assert not csrf_error(make_mocked_request("POST", "/", own), names=(), has_pages=True)
    link = {"Host": OWN, **LINK}
    assert not csrf_error(make_mocked_request("GET", "/", link), names=(), has_pages=True)
    assert csrf_error(make_mocked_request("POST", "/", link), names=(), has_pages=True)
    assert csrf_error(make_mocked_request("GET", "/", link), names=())


def test_json_media_types_exclude_those_of_forms() -> None:
    for kind in ("application/json", "Application/JSON; charset=utf-8"):
        assert is_json(kind)
    assert is_json("application/vnd.docker.distribution.events.v2+json")
    for kind in ("", "text/plain", "multipart/form-data", "text/x+json", "application/jsonp"):
        assert not is_json(kind)
