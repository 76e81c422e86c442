"""A scripted origin: a registry that sends the responses a test specifies and records requests."""

from __future__ import annotations

import asyncio
import json
import re
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from eagle_node.common.values import Digest, digest_of
from tests.support import http
from tests.support.layers import random_bytes

NAME = "origin.test"
"""The registry name that nodes know a scripted origin by."""
PAGE = "<html><title>Please log in</title></html>"

CLOSING = web.RequestKey("closing", asyncio.Event)
"""The request's event that is set when the test is over. Handlers that stall wait for it."""
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
_CHUNK = 64 << 10
_RANGE = re.compile(r"bytes=(\d+)-(\d*)\Z")


@dataclass(frozen=True, slots=True, kw_only=True)
class Behaviour:
    """How a GET is answered. The default is correct content, with range support and no delay."""

    cut: int | None = None
    """Close the connection after this many bytes of the body."""
    stall: int | None = None
    """Send this many bytes of the body, then nothing."""
    resume: asyncio.Event | None = None
    """Once it is set, a body that has stalled continues."""
    rate: int = 0
    """Bytes/s of the body; 0 is no limit."""
    chunk: int = _CHUNK
    """Bytes that are sent at a time."""
    burst: int = 0
    """So many bytes are sent before ``rate`` begins."""
    until: asyncio.Event | None = None
    """Once it is set, ``rate`` ends."""
    wrong: bool = False
    """Send other bytes, as many as promised."""
    ranges: bool = True
    """Whether ranges are honoured. If not, the response has the whole body."""
    page: bool = False
    """Answer 200 with a web page."""
    status: int = 200
    """Answer with this status and no content."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """Sent with every answer."""
    redirect: str = ""
    """Base URL of the server to redirect to, by a 307."""
    delay_s: float = 0.0
    """Wait so long before the answer, also to a HEAD."""


@dataclass(slots=True)
class Exchange:
    """A request, and how much of its answer's body has been sent."""

    method: str
    path: str
    """With the query, undecoded."""
    headers: Mapping[str, str]
    body: bytes
    sent: int = 0

    @property
    def first(self) -> int:
        """The first byte that was asked for."""
        match = _RANGE.match(self.headers.get("Range", ""))
        return int(match[1]) if match else 0


class Origin:
    """A server that records its requests. Without a ``handler`` it serves blobs and manifests."""

    def __init__(self, handler: Handler | None = None) -> None:
        self._handler = handler
        self.url = ""
        """Base URL without a trailing slash."""
        self.requests: list[Exchange] = []
        self._blobs: dict[str, bytes] = {}
        self._manifests: dict[str, bytes] = {}
        self._always: dict[str, Behaviour] = defaultdict(Behaviour)
        self._next: dict[str, deque[Behaviour]] = defaultdict(deque)
        self.closing = asyncio.Event()

    @property
    def host(self) -> str:
        """``host:port``."""
        return self.url.partition("//")[2]

    @property
    def port(self) -> int:
        """The port on loopback."""
        return int(self.url.rpartition(":")[2])

    @property
    def flags(self) -> tuple[str, str]:
        """Node flags that configure this origin."""
        return "--registry", f"{NAME}={self.url}"

    @property
    def methods(self) -> list[str]:
        return [each.method for each in self.requests]

    @property
    def authorizations(self) -> list[str | None]:
        return [each.headers.get("Authorization") for each in self.requests]

    def add(self, content: bytes) -> Digest:
        """Add a blob."""
        digest = digest_of(content)
        self._blobs[digest] = content
        return digest

    def add_random(self, size: int, *, seed: int | str = 0) -> Digest:
        """Add a pseudo-random blob, determined by seed and size."""
        return self.add(random_bytes(size, seed))

    def add_manifest(self, reference: str, content: bytes) -> Digest:
        """Add a manifest under a tag, or under a digest that need not match."""
        self._manifests[reference] = content
        return digest_of(content)

    def remove(self, digest: str) -> None:
        """Remove a blob."""
        del self._blobs[digest]

    def content(self, digest: str) -> bytes:
        """A blob's bytes."""
        return self._blobs[digest]

    def script(self, name: str, *behaviours: Behaviour) -> None:
        """Answer the next GETs of a digest or reference like this, one each."""
        self._next[name].extend(behaviours)

    def always(self, name: str, behaviour: Behaviour) -> None:
        """Set the behaviour of GETs after the script ends. A ``status`` also applies to HEAD."""
        self._always[name] = behaviour

    def gets(self, digest: str) -> list[Exchange]:
        """The GETs of a blob or manifest so far."""
        gets = (each for each in self.requests if each.method == "GET")
        return [each for each in gets if each.path.endswith(f"/{digest}")]

    def sent(self, digest: str) -> int:
        """Body bytes of a blob so far."""
        return sum(each.sent for each in self.gets(digest))

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Answer one request; a client that goes away is no error."""
        exchange = Exchange(request.method, request.raw_path, request.headers, await request.read())
        self.requests.append(exchange)
        request[CLOSING] = self.closing
        try:
            return await (
                self._handler(request) if self._handler else self._answer(request, exchange)
            )
        except ConnectionError:
            return web.Response(status=499)

    async def _answer(self, request: web.Request, exchange: Exchange) -> web.StreamResponse:
        kind, _, name = request.path.rpartition("/")
        if request.path == "/v2/":
            return web.json_response({})
        behaviour = self._always[name]
        if request.method == "GET" and self._next[name]:
            behaviour = self._next[name].popleft()
        if behaviour.delay_s:
            await asyncio.sleep(behaviour.delay_s)
        if behaviour.status != 200:
            return web.Response(status=behaviour.status, headers=behaviour.headers)
        if behaviour.redirect:
            location = {"Location": behaviour.redirect + request.raw_path}
            return web.Response(status=307, headers=location)
        if behaviour.page:
            return web.Response(text=PAGE, content_type="text/html")
        content = (self._manifests if kind.endswith("/manifests") else self._blobs).get(name)
        if content is None:
            return web.Response(status=404, headers=behaviour.headers)
        return await self._send(request, content, behaviour, exchange)

    async def _send(
        self, request: web.Request, content: bytes, behaviour: Behaviour, exchange: Exchange
    ) -> web.StreamResponse:
        headers = {"Content-Type": _media_type(request.path, content), **behaviour.headers}
        response = web.StreamResponse(headers=headers)
        first, stop = 0, len(content)
        match = _RANGE.match(request.headers.get("Range", ""))
        if match and behaviour.ranges:
            first, stop = int(match[1]), min(int(match[2] or stop - 1) + 1, stop)
            response.set_status(206)
            response.headers["Content-Range"] = f"bytes {first}-{stop - 1}/{len(content)}"
        response.content_length = stop - first
        await response.prepare(request)
        if request.method == "HEAD":
            return response
        body = memoryview(content[::-1] if behaviour.wrong else content)[first:stop]
        await self._write(response, body[: behaviour.cut][: behaviour.stall], behaviour, exchange)
        if behaviour.stall is not None:
            await (behaviour.resume or self.closing).wait()
        if behaviour.resume:
            await self._write(response, body[exchange.sent :], behaviour, exchange)
        if exchange.sent < len(body) and request.transport is not None:
            request.transport.close()
        return response

    async def _write(
        self,
        response: web.StreamResponse,
        body: memoryview,
        behaviour: Behaviour,
        exchange: Exchange,
    ) -> None:
        for start in range(0, len(body), behaviour.chunk):
            chunk = bytes(body[start : start + behaviour.chunk])
            await response.write(chunk)
            exchange.sent += len(chunk)
            is_limited = behaviour.rate and exchange.sent > behaviour.burst
            if is_limited and not (behaviour.until and behaviour.until.is_set()):
                await asyncio.sleep(len(chunk) / behaviour.rate)


async def all_are_public(*_: object) -> bool:
    """The ``is_public`` of a `CredentialForwarding` for an origin that asks for no login."""
    return True


def _media_type(path: str, content: bytes) -> str:
    """The media type that a manifest declares, if any."""
    declared: object = None
    if "/manifests/" in path and content.startswith(b"{"):
        declared = json.loads(content).get("mediaType")
    return declared if isinstance(declared, str) and "/" in declared else "application/octet-stream"


@asynccontextmanager
async def scripted_origin(handler: Handler | None = None, **options: Any) -> AsyncIterator[Origin]:
    """A running origin; `http.web_server` has the options."""
    origin = Origin(handler)
    async with http.web_server(web.route("*", "/{path:.*}", origin.serve), **options) as origin.url:
        try:
            yield origin
        finally:
            origin.closing.set()
