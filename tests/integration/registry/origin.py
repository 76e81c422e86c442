"""A scripted origin: a real HTTP server that records its requests."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass

from aiohttp import web

from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, RateLimit, monotonic
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.client import PING_AFTER_S, RegistryClient
from eagle_node.registry.credentials import client_credentials
from eagle_node.registry.names import BlobRef, Repository
from tests.support.http import web_server

NAME = "origin.test"
"""The registry name that scripted origins are configured under."""

CONTENT = bytes(range(256)) * 400
BLOB = BlobRef(Repository(NAME, "team/app"), digest_of(CONTENT))
USER_AGENT = "eagle-node/test"


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """A request as it arrived."""

    method: str
    target: str
    """Path and query, undecoded."""
    headers: Mapping[str, str]
    body: bytes

    @property
    def authorization(self) -> str | None:
        return self.headers.get("Authorization")


class Origin:
    """A running server."""

    def __init__(self) -> None:
        self.url = ""
        """Base URL without a trailing slash."""
        self.seen: list[Seen] = []
        self.closing = asyncio.Event()
        """Set when the test is over: what handlers that stall wait for."""

    @property
    def host(self) -> str:
        """``host:port``."""
        return self.url.partition("//")[2]


CLOSING = web.RequestKey("closing", asyncio.Event)
"""Key of the request under which handlers find `Origin.closing`."""
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def serving(
    handler: Handler, *, tls: ssl.SSLContext | None = None, port: int = 0
) -> AsyncIterator[Origin]:
    """Serve every request with ``handler`` on a loopback port, a free one unless it is given."""
    origin = Origin()

    async def handle(request: web.Request) -> web.StreamResponse:
        body = await request.read()
        origin.seen.append(
            Seen(
                method=request.method,
                target=request.raw_path,
                headers=request.headers.copy(),
                body=body,
            )
        )
        request[CLOSING] = origin.closing
        return await handler(request)

    async with web_server(web.route("*", "/{path:.*}", handle), tls=tls, port=port) as origin.url:
        try:
            yield origin
        finally:
            origin.closing.set()


def client_for(
    *registries: RegistryConfig,
    metrics: Metrics | None = None,
    timeout_s: float = 5.0,
    ping_after_s: float = PING_AFTER_S,
    download: RateLimit | None = None,
    config: Config | None = None,
    clock: Clock = monotonic,
) -> RegistryClient:
    """A client of ``registries``, or of those in ``config``."""
    return RegistryClient(
        config or Config(registry=registries),
        metrics=metrics or Metrics(),
        download=download or RateLimit(0),
        timeout_s=timeout_s,
        ping_after_s=ping_after_s,
        user_agent=USER_AGENT,
        clock=clock,
    )


def at(origin: Origin) -> RegistryConfig:
    """The scripted origin under its name."""
    return RegistryConfig(name=NAME, url=origin.url)


async def well_behaved(request: web.Request) -> web.StreamResponse:
    """The blob, with ranges, as RFC 9110 has it."""
    size = len(CONTENT)
    wanted = request.http_range
    if wanted.start is None and wanted.stop is None:
        return web.Response(body=CONTENT)
    part = CONTENT[wanted]
    first = wanted.start or 0
    return web.Response(
        status=206,
        body=part,
        headers={"Content-Range": f"bytes {first}-{first + len(part) - 1}/{size}"},
    )


async def read(
    client: RegistryClient, *, authorization: str | None = None, **interval: int
) -> bytes:
    """The bytes of the blob that the origin gives."""
    async with client.open_blob(
        BLOB, credentials=client_credentials(authorization), **interval
    ) as stream:
        return b"".join([chunk async for chunk in stream.chunks()])
