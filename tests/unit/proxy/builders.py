"""A proxy on loopback, with a real data path, scripted blobs and a real HTTP origin."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web
from multidict import CIMultiDict
from yarl import URL

from eagle_node.api.schema import ImagePull
from eagle_node.common.dial import DialPolicy
from eagle_node.common.errors import EagleError, Finding
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.config.config import Config
from eagle_node.hub.files import FileSender, Mismatches
from eagle_node.hub.mirror import HubMirror
from eagle_node.hub.models import Models
from eagle_node.hub.names import hubs_of
from eagle_node.peer.protocol import Heartbeat
from eagle_node.proxy.blobs import BlobHandler
from eagle_node.proxy.files import ResolveHandler
from eagle_node.proxy.logins import Logins
from eagle_node.proxy.manifests import ManifestHandler
from eagle_node.proxy.pulls import Pulls
from eagle_node.proxy.reverse_proxy import ReverseProxy
from eagle_node.proxy.server import Proxy
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import NODE_CREDENTIALS, Credentials
from eagle_node.registry.files import FileDigest, FileRef, FileStore
from eagle_node.registry.manifests import ManifestCache, ManifestStore
from tests.integration.download.builders import LocalNode, local_nodes
from tests.integration.registry.builders import at, client_for
from tests.support.http import Response
from tests.support.origin import NAME, Handler, Origin, scripted_origin
from tests.support.waiting import until

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Start = Callable[..., Awaitable["RunningProxy"]]
"""Takes the arguments of `proxying` after the directory."""


@dataclass
class ScriptedResolver:
    """Resolves every file with ``replies``."""

    replies: list[Heartbeat | FileDigest | EagleError] = field(default_factory=list)

    async def resolve(self, file: FileRef, credentials: Credentials) -> AsyncGenerator[Any]:
        for each in self.replies:
            if isinstance(each, EagleError):
                raise each
            yield each


@dataclass(frozen=True)
class RunningProxy:
    """A proxy and its clients. Their connections are closed before the proxy stops."""

    address: Address
    node: LocalNode
    """It has the blobs, from registries of its own."""
    resolver: ScriptedResolver
    origin: Origin
    metrics: Metrics
    pulled: list[ImagePull]
    problems: Callable[[], Iterable[Finding]]
    client: aiohttp.ClientSession
    ca_file: Path
    stack: AsyncExitStack

    @property
    def url(self) -> str:
        return f"http://{self.address}"

    async def request(self, method: str, url: str | URL, **options: Any) -> Response:
        """``url`` is a path at the mirror, or a URL that is requested through the forward proxy."""
        target, proxy = (self.url + str(url), None) if str(url)[0] == "/" else (url, self.url)
        async with self.client.request(method, target, proxy=proxy, **options) as answer:
            return Response(answer.status, answer.headers, await answer.read())

    async def get(self, url: str, method: str = "GET", **headers: str) -> Response:
        """``If_Range`` is the header ``If-Range``."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return await self.request(method, url, headers=named)

    async def send(self, data: bytes) -> Streams:
        """A new connection, on which ``data`` is sent."""
        reader, writer = await asyncio.open_connection(self.address.host, self.address.port)
        self.stack.callback(writer.close)
        writer.write(data)
        return reader, writer

    async def raw(self, request: bytes) -> Response:
        """The response to bytes that no HTTP client would send."""
        return await read_response((await self.send(request))[0])

    async def tunnel(self, target: str, early: bytes = b"") -> Streams:
        """An established ``CONNECT``, with whose head the ``early`` bytes were sent."""
        reader, writer = await self.send(head("CONNECT", target) + early)
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 200 Connection established\r\n\r\n"
        return reader, writer

    async def until_disconnected(self, kind: str) -> None:
        """Wait until a request of this kind is counted as closed by its client."""
        value_of, labels = self.metrics.registry.get_sample_value, {"kind": kind, "status": "499"}
        await until(lambda: value_of("eagle_proxy_requests_total", labels))

    async def refusal(self, request: bytes) -> tuple[int, str]:
        """The status and reason of a refused ``CONNECT``. The reason is in the status line too."""
        reader, _ = await self.send(request)
        status_line, *_, reason = (await reader.read()).decode().split("\r\n")
        assert status_line.partition(": ")[2] == reason.strip()[:300]
        return int(status_line.split()[1]), reason


async def echo(request: web.Request) -> web.StreamResponse:
    """An origin that answers every request with its path."""
    return web.Response(text=request.raw_path)


@asynccontextmanager
async def proxying(
    directory: Path, handler: Handler = echo, **options: Any
) -> AsyncIterator[RunningProxy]:
    """A proxy before the registry `NAME`, which ``handler`` serves. `Config` has the options."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        nodes = await enter(local_nodes(directory))
        node = await nodes.start()
        node.origins.allowed.add(NODE_CREDENTIALS)
        origin = await enter(scripted_origin(handler))
        config = Config(**{"registry": (at(origin),), "data_dir": directory, **options})
        client = await enter(client_for(config=config))
        metrics = node.metrics
        pulled: list[ImagePull] = []
        pulls = Pulls(metrics, pulled.append, idle_s=3600)
        resolver = ScriptedResolver()
        authorizations = AuthorizationCache(client, config, wait=client.fresh_or_stale)
        store = await enter(ManifestStore(None))
        manifests = ManifestCache(authorizations, store)
        listener = listen_tcp(Address("127.0.0.1", 0), flag="--proxy-listen")
        files = await enter(FileStore(None))
        models = await enter(
            Models(hubs_of(config), manifests, authorizations, resolver, files, tag_ttl_s=0)
        )
        model_files = FileSender(models, node.manager, Mismatches(files), pulls, lambda *_: None)
        proxy = Proxy(
            config,
            listener,
            blobs=BlobHandler(node.manager, authorizations, metrics, pulls, lambda *_: None),
            manifests=ManifestHandler(
                manifests,
                client.endpoints,
                Logins(client, authorizations),
                metrics,
                pulls,
                lambda *_: None,
            ),
            resolver=ResolveHandler(resolver, files),
            hub=HubMirror(model_files, ReverseProxy(client, metrics)),
            registry_client=client,
            targets=DialPolicy(),
        )
        await enter(proxy)
        session = await enter(aiohttp.ClientSession(auto_decompress=False))
        address = bound_address(listener)
        ca_file = directory / "local-ca.pem"
        yield RunningProxy(
            address,
            node,
            resolver,
            origin,
            metrics,
            pulled,
            proxy.problems,
            session,
            ca_file,
            stack,
        )


def blob_path(digest: str) -> str:
    """As containerd asks a mirror."""
    return f"/v2/team/app/blobs/{digest}?ns={NAME}"


def manifest_path(reference: str) -> str:
    return f"/v2/team/app/manifests/{reference}?ns={NAME}"


def head(method: str, target: str, *fields: str, host: str = "localhost") -> bytes:
    """The head of an HTTP/1.1 request."""
    return "\r\n".join((f"{method} {target} HTTP/1.1", f"Host: {host}", *fields, "\r\n")).encode()


async def read_response(reader: asyncio.StreamReader) -> Response:
    status_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers = CIMultiDict(line.partition(": ")[::2] for line in lines)
    body = await reader.readexactly(int(headers.get("Content-Length", "0")))
    return Response(int(status_line.split()[1]), headers, body)


def oci_error(response: Response) -> tuple[int, str]:
    """The status, and the code of the only error in an OCI error document."""
    (error,) = response.json()["errors"]
    assert error["message"]
    assert response.headers["Content-Type"] == "application/json"
    return response.status, error["code"]


@asynccontextmanager
async def listening(serve: Callable[..., Awaitable[object]]) -> AsyncIterator[str]:
    """``host:port`` of a TCP server. A connection is closed when ``serve`` returns."""

    async def serve_and_close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            await serve(reader, writer)

    with closing(await asyncio.start_server(serve_and_close, "127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def echo_line(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(await reader.readline())


async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"220 hello\r\n")


def reset(writer: asyncio.StreamWriter) -> None:
    """Close with a TCP reset."""
    sock = writer.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    writer.transport.abort()


async def socket_pair() -> tuple[socket.socket, asyncio.Transport]:
    """A client's socket, and the proxy's end of its connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client, (other, _) = socket.create_connection(listener.getsockname()), listener.accept()
    made = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=other)
    return client, made[0]
