"""A proxy on loopback, with a real cache, a scripted download manager and a real HTTP origin."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import aiohttp

from eagle_node.api.schema import ImagePull
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.reader import BlobReader
from eagle_node.common.dial import DialPolicy
from eagle_node.common.errors import EagleError, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.ranges import ByteRange
from eagle_node.config.config import Config
from eagle_node.download.manager import DownloadManager
from eagle_node.proxy.blobs import BlobHandler
from eagle_node.proxy.files import ResolveHandler
from eagle_node.proxy.manifests import ManifestHandler
from eagle_node.proxy.pulls import Pulls
from eagle_node.proxy.server import Proxy
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationMemory
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.files import FileRef, FileStore
from eagle_node.registry.manifests import ManifestCache, ManifestStore
from eagle_node.registry.names import BlobRef
from eagle_node.rpc.messages import ResolveFileReply
from tests.integration.registry.origin import NAME, Handler, Origin, at, client_for, serving


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptedUncachedBlob:
    """A blob of ``size`` bytes of which ``data`` comes from elsewhere, then the error if any."""

    size: int
    data: bytes
    error: EagleError | None = None

    async def chunks(self, run: ByteRange) -> AsyncGenerator[bytes, None]:
        """Chunks that are not aligned with any range."""
        wanted = self.data[run.start : run.stop]
        for start in range(0, len(wanted), 1000):
            yield wanted[start : start + 1000]
        if self.error is not None:
            raise self.error


@dataclass(slots=True, kw_only=True)
class ScriptedManager:
    """A `DownloadManager` that knows the blobs of a cache, and fails when it is told to."""

    cache: BlobCache
    error: EagleError | None = None
    size_of: int | None = None
    passed: ScriptedUncachedBlob | None = None
    asked: list[tuple[Credentials, bool]] = field(default_factory=list)
    was_asked: asyncio.Event = field(default_factory=asyncio.Event)
    may_open: asyncio.Event = field(default_factory=asyncio.Event)
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)

    async def open(self, blob: BlobRef, credentials: Credentials, *, whole: bool) -> BlobReader:
        """A reader of a cached or arriving blob."""
        self.asked.append((credentials, whole))
        self.was_asked.set()
        try:
            await self.may_open.wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise
        if self.error is not None:
            raise self.error
        reader = self.cache.open(blob.digest)
        if reader is None:
            raise Unavailable(f"{blob} is not here")
        return reader

    async def open_uncached(
        self, blob: BlobRef, credentials: Credentials
    ) -> ScriptedUncachedBlob | None:
        """What a test has set."""
        return self.passed

    async def size(self, blob: BlobRef, credentials: Credentials) -> int | None:
        """The size that a test has set."""
        if self.error is not None:
            raise self.error
        return self.size_of


class ScriptedResolver:
    """Yields the scripted replies for every file, and raises scripted errors."""

    def __init__(self) -> None:
        self.says: list[ResolveFileReply | EagleError] = []

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        for each in self.says:
            if isinstance(each, EagleError):
                raise each
            yield each


@dataclass(frozen=True, slots=True, kw_only=True)
class Rig:
    """A running proxy."""

    address: Address
    cache: BlobCache
    manager: ScriptedManager
    resolver: ScriptedResolver
    origin: Origin
    metrics: Metrics
    pulled: list[ImagePull]
    """The reported pulls."""
    client: aiohttp.ClientSession
    ca_file: Path
    """Where the local CA may be."""

    @property
    def url(self) -> str:
        """Base URL."""
        return f"http://{self.address}"

    def blob(self, digest: str) -> str:
        """URL of a blob of the scripted origin, as a mirror's client asks for it."""
        return f"{self.url}/v2/team/app/blobs/{digest}?ns={NAME}"

    def manifest(self, reference: str) -> str:
        """URL of a manifest likewise."""
        return f"{self.url}/v2/team/app/manifests/{reference}?ns={NAME}"


@asynccontextmanager
async def proxying(
    directory: Path, origin_handler: Handler, *, config: Config | None = None
) -> AsyncIterator[Rig]:
    """A proxy before an origin that answers as ``origin_handler`` does."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        origin = await enter(serving(origin_handler))
        config = config or Config(registry=(at(origin),))
        client = await enter(client_for(config=config))
        metrics, pulled = Metrics(), list[ImagePull]()
        pulls = Pulls(metrics, pulled.append, idle_s=0.2)
        cache = await enter(
            BlobCache(Config(cache_size=0, cache_reserve=0), directory / "cache", metrics)
        )
        manager = ScriptedManager(cache=cache)
        manager.may_open.set()
        memory = AuthorizationMemory(60.0, 10.0, 600.0)
        ca_file = directory / "local-ca.pem"
        resolver = ScriptedResolver()
        files = await enter(FileStore(None))
        listener = listen_tcp(Address("127.0.0.1", 0), flag="--proxy-listen")
        await enter(
            Proxy(
                replace(config, data_dir=directory),
                listener,
                blobs=BlobHandler(
                    cast(DownloadManager, manager),
                    AuthorizationCache(client, memory),
                    metrics,
                    pulls,
                ),
                manifests=ManifestHandler(
                    ManifestCache(
                        client, await enter(ManifestStore(directory / "m.sqlite")), memory
                    ),
                    metrics,
                    pulls,
                ),
                resolver=ResolveHandler(resolver, files),
                registry_client=client,
                targets=DialPolicy(),
            )
        )
        yield Rig(
            address=bound_address(listener),
            cache=cache,
            manager=manager,
            resolver=resolver,
            origin=origin,
            metrics=metrics,
            pulled=pulled,
            client=await enter(aiohttp.ClientSession(auto_decompress=False)),
            ca_file=ca_file,
        )


async def raw(rig: Rig, request: bytes) -> tuple[int, dict[str, str], bytes]:
    """Status, headers and body of the answer to bytes that no HTTP client would send."""
    reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    try:
        writer.write(request)
        async with asyncio.timeout(60):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            lines = head.split("\r\n")
            headers = dict(line.lower().split(": ", 1) for line in lines[1:] if line)
            body = await reader.readexactly(int(headers.get("content-length", "0")))
        return int(lines[0].split()[1]), headers, body
    finally:
        writer.close()


def oci_code(body: bytes) -> str:
    """The code of the only error in an OCI error document."""
    document: Any = json.loads(body)
    (error,) = document["errors"]
    assert error["message"]
    return str(error["code"])
