"""Plain HTTP for tests: a client that hashes, times, and dials from a namespace; a server."""

from __future__ import annotations

import email
import hashlib
import json
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web
from yarl import URL


class BadAnswer(AssertionError):
    """A status or a body that was not expected."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """A body that was read to its end."""

    bytes: int
    seconds: float
    """From before the connection was dialled to the last byte."""
    first_byte_s: float
    """From before the connection was dialled to the first byte of the body."""
    headers: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Response:
    """A whole answer of any status."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def text(self) -> str:
        """The body as UTF-8."""
        return self.body.decode(errors="replace")

    def json(self) -> Any:
        """The decoded body."""
        return json.loads(self.body)

    def parts(self) -> list[tuple[str, bytes]]:
        """Content-Range and content of each part, as the standard library reads them."""
        content_type = f"Content-Type: {self.headers['Content-Type']}\r\n\r\n"
        parsed: Any = email.message_from_bytes(content_type.encode() + self.body)
        assert (self.status, parsed.get_content_type()) == (206, "multipart/byteranges")
        assert not parsed.defects
        parts = parsed.get_payload()
        assert {part.get_content_type() for part in parts} == {"application/octet-stream"}
        return [(part["Content-Range"], part.get_payload(decode=True)) for part in parts]


@asynccontextmanager
async def client(
    *, namespace: str | None = None, unix_socket: Path | None = None, silence_s: float | None = 60.0
) -> AsyncIterator[aiohttp.ClientSession]:
    """A session without total timeout, redirects left to aiohttp, content never decompressed."""

    def dial(info: tuple[Any, ...]) -> socket.socket:
        with entered(namespace):
            made = socket.socket(info[0], info[1], info[2])
        made.setblocking(False)
        return made

    connector: aiohttp.BaseConnector = (
        aiohttp.UnixConnector(str(unix_socket))
        if unix_socket
        else aiohttp.TCPConnector(socket_factory=dial)
    )
    async with aiohttp.ClientSession(
        connector=connector,
        auto_decompress=False,
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=10, sock_read=silence_s),
        read_bufsize=1 << 20,
    ) as session:
        yield session


async def request(
    method: str, url: str | URL, *, namespace: str | None = None, **options: Any
) -> Response:
    """One request on a connection of its own; `aiohttp.ClientSession.request` has the options."""
    async with (
        client(namespace=namespace) as session,
        session.request(method, url, **options) as got,
    ):
        return Response(got.status, got.headers, await got.read())


async def get(url: str | URL, **options: Any) -> Response:
    """A GET; `request` has the options."""
    return await request("GET", url, **options)


async def download(
    url: str,
    *,
    headers: Mapping[str, str] | None = None,
    digest: str | None = None,
    namespace: str | None = None,
    authority: Path | None = None,
    status: int = 200,
    silence_s: float | None = 60.0,
) -> Download:
    """GET ``url`` and read it all; `BadAnswer` for another status or another digest.

    ``digest`` is ``sha256:`` and hex; the body is hashed as it comes and never held. ``authority``
    is a PEM file with the only certificate authority to trust. ``silence_s`` limits the wait
    for the next bytes.
    """
    started = time.monotonic()
    first: float | None = None
    count, hasher = 0, hashlib.sha256()
    tls = ssl.create_default_context(cafile=authority) if authority else True
    async with (
        client(namespace=namespace, silence_s=silence_s) as session,
        session.get(url, headers=headers, ssl=tls) as answer,
    ):
        if answer.status != status:
            raise BadAnswer(f"GET {url}: {answer.status}, not {status}: {await answer.text()}")
        async for chunk in answer.content.iter_any():
            first = first or time.monotonic()
            count += len(chunk)
            hasher.update(chunk)
    finished = time.monotonic()
    if digest is not None and f"sha256:{hasher.hexdigest()}" != digest:
        raise BadAnswer(f"GET {url}: {count} bytes of sha256:{hasher.hexdigest()}, not {digest}")
    return Download(
        bytes=count,
        seconds=finished - started,
        first_byte_s=(first or finished) - started,
        headers=answer.headers,
    )


async def get_json(url: str, **options: Any) -> Any:
    """The decoded JSON of a 200; `BadAnswer` otherwise."""
    answer = await get(url, **options)
    if answer.status != 200:
        raise BadAnswer(f"GET {url}: {answer.status}: {answer.text}")
    return answer.json()


async def answers(url: str, *, namespace: str | None = None, status: int = 200) -> bool:
    """Whether a GET returns ``status`` now; False if the connection is refused."""
    try:
        async with client(namespace=namespace) as session, session.get(url) as answer:
            return answer.status == status
    except (aiohttp.ClientError, TimeoutError):
        return False


@asynccontextmanager
async def web_server(
    *routes: web.AbstractRouteDef,
    tls: ssl.SSLContext | None = None,
    port: int = 0,
    namespace: str | None = None,
) -> AsyncIterator[str]:
    """Serve ``routes`` on loopback, or on all addresses of a namespace; yields the base URL."""
    app = web.Application(client_max_size=64 << 20)
    app.add_routes(routes)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.5, auto_decompress=False)
    await runner.setup()
    try:
        with entered(namespace):
            listener = socket.create_server(("0.0.0.0" if namespace else "127.0.0.1", port))
        await web.SockSite(runner, listener, ssl_context=tls).start()
        yield f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


@contextmanager
def entered(namespace: str | None) -> Iterator[None]:
    """Make the calling thread's new sockets belong to a named network namespace.

    A socket stays in the namespace that it was made in, so the block need only make it.
    """
    if namespace is None:
        yield
        return
    with (
        open("/proc/thread-self/ns/net", "rb") as home,
        open(f"/run/netns/{namespace}", "rb") as to,
    ):
        os.setns(to, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(home, os.CLONE_NEWNET)
