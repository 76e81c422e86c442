"""The parts of a node that download blobs, in this process; scripted sources and registries."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aiohttp import ClientSession, TCPConnector, web

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.reader import OriginCheck
from eagle_node.common.errors import Denied, EagleError
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest, NodeId, digest_of
from eagle_node.config.config import Config
from eagle_node.download.announcer import Announcer
from eagle_node.download.blob_store import BlobStore
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import LINGER_S, Download, Downloads, Source
from eagle_node.download.origin_scheduler import ByteStream
from eagle_node.download.origin_source import OriginSource
from eagle_node.download.own_node import OwnNode
from eagle_node.download.segment_client import HttpTraffic, SegmentClient
from eagle_node.download.segment_server import SegmentServer
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import (
    ClientCredentials,
    CredentialForwarding,
    Credentials,
    DockerCredentials,
)
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission
from eagle_node.rpc.client import SeederClient
from eagle_node.security.trust import Trust
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import TorrentSession
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import PeerAddress
from tests.unit.cache.builders import MIB, ingest, reader_of, write_segment

LOOPBACK = "127.0.0.1"
REPOSITORY = Repository("registry.test", "team/app")
RIGHT, WRONG = ClientCredentials("Basic right"), ClientCredentials("Basic wrong")
Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]


def blob_of(data: bytes) -> BlobRef:
    return BlobRef(REPOSITORY, digest_of(data))


def refusal() -> Denied:
    """The denial for all credentials but `RIGHT`."""
    return Denied("no", status=401, code="UNAUTHORIZED", challenge='Basic realm="r"')


def session_config(port: int = 0) -> Config:
    """A session on a free loopback port, unless it is given."""
    return Config(torrent_port=port, torrent_tls_port=port, bind=LOOPBACK, transport="bittorrent")


def own_node(*seeders: Address, trackers: tuple[str, ...] = ()) -> OwnNode:
    """A node on loopback that knows ``seeders``."""
    ports = {"torrent": 4321, "peer": 0, "seeder": 0, "tracker": 0}
    config = Config(seeder=seeders, tracker=trackers)
    return OwnNode(config, node_id=NodeId("0" * 32), host=LOOPBACK, ports=ports, cluster=None)


@dataclass(frozen=True, slots=True)
class Parts:
    """The parts of a node that hold and download blobs."""

    cache: BlobCache
    session: TorrentSession
    downloads: Downloads
    metrics: Metrics
    root: Path

    async def start(self, data: bytes, source: Source, **options: Any) -> Download:
        """The download of the blob ``data``; all of it, unless ``whole=False``."""
        download = await self.downloads.start(digest_of(data), source, **{"whole": True} | options)
        assert download is not None
        return download

    async def open(self, data: bytes, source: Source, **options: Any) -> Download:
        """Start a download, and wait until its size is known."""
        download = await self.start(data, source, **options)
        await download.wait_opened()
        return download

    async def finish(self, data: bytes, source: Source | None = None) -> None:
        """Download a blob that nobody reads."""
        await (await self.start(data, source or Script(data))).wait_finished()

    async def fetch(self, data: bytes, source: Source | None = None) -> bytes:
        """Download a blob, and read it meanwhile."""
        return await self.read_whole(await self.start(data, source or Script(data)))

    async def read_whole(self, download: Download) -> bytes:
        """Read the whole blob, and wait until it is committed."""
        body = await self.read(download.digest, 0, (await download.wait_opened()).layout.size)
        await download.wait_finished()
        return body

    async def read(self, digest: Digest, start: int, stop: int) -> bytes:
        """Read a range of a blob that is cached or being downloaded."""
        with closing(reader_of(self.cache, digest)) as reader:
            return await reader.read(ByteRange(start, stop))

    async def seed(self, data: bytes) -> list[SegmentTorrent]:
        """Take a blob into the cache and offer it."""
        return [*await self.downloads.seeding.torrents_of(await ingest(self.cache, data))]

    def segment_server(self, *, upload: int = 0, timeout_s: float = 3600.0) -> web.Application:
        app, limit, traffic = web.Application(), RateLimit(upload), HttpTraffic(self.metrics)
        server = SegmentServer(self.downloads, upload=limit, traffic=traffic, timeout_s=timeout_s)
        server.add_to(app)
        return app


@asynccontextmanager
async def parts(
    root: Path, *, max_torrents: int = 4000, linger_s: float = LINGER_S
) -> AsyncIterator[Parts]:
    """Run `Parts` with the cache in ``root``."""
    metrics = Metrics()
    async with (
        BlobCache(Config(cache_reserve=0), root, metrics) as cache,
        TorrentSession(session_config()) as session,
        Downloads(cache, session, metrics, max_torrents=max_torrents, linger_s=linger_s) as running,
    ):
        yield Parts(cache, session, running, metrics, root)
        cache.check()


def _event(*, is_set: bool) -> asyncio.Event:
    event = asyncio.Event()
    if is_set:
        event.set()
    return event


class Script:
    """A source that writes missing segments when the test allows it, and counts its calls.

    It raises ``error`` after its first segment, or at once if it has no ``data``.
    """

    def __init__(self, data: bytes, error: Exception | None = None, *, before: str = "") -> None:
        """``before``: the source waits for `proceed` before it would "begin" or "write"."""
        self.data = data
        self.error = error
        self.calls = 0
        self.called = asyncio.Event()
        self.written: list[int] = []
        self.may_begin = _event(is_set=before != "begin")
        self.may_write = _event(is_set=before != "write")

    def proceed(self) -> None:
        self.may_begin.set()
        self.may_write.set()

    async def __call__(self, download: Download) -> None:
        self.calls += 1
        self.called.set()
        await self.may_begin.wait()
        if self.error is not None and not self.data:
            raise self.error
        blob = await download.begin(len(self.data))
        while missing := blob.missing() or [
            blob.layout.at(r.start).index for r in blob.missing_ranges()
        ]:
            await self.may_write.wait()
            if self.error is not None and self.written:
                raise self.error
            self.written.append(missing[0])
            await add_segment(download, self.data, missing[0])


async def add_segment(download: Download, data: bytes, index: int) -> None:
    download.partial_blob.reserve([index])
    write_segment(download.partial_blob, data, index)
    await download.segment_written(index)


class MemorySource:
    """A `ByteSource` that serves ``data`` in chunks, and records its connections."""

    def __init__(self, data: bytes, *, chunk: int = 64 << 10, hold_at: int | None = None) -> None:
        """``hold_at``: bytes from this offset on wait for ``may_send``."""
        self.data = data
        self.chunk = chunk
        self.hold_at = hold_at
        self.may_send = asyncio.Event()
        self.opened: list[tuple[int, int | None]] = []
        """First byte and end of every connection that was asked for."""
        self.live = 0
        """Connections that are open."""
        self.sent = 0
        self.refusals: dict[int, EagleError] = {}
        """What the n-th connection is refused with."""
        self.breaks: dict[int, int] = {}
        """After how many bytes the n-th connection breaks off."""
        self.break_with: EagleError | None = None
        """None: it just ends."""
        self.has_ranges = True
        self._changed = asyncio.Event()

    async def until(self, *, sent: int = 0, opened: int = 0) -> None:
        """Wait for so many bytes and connections."""
        while self.sent < sent or len(self.opened) < opened:
            self._changed.clear()
            await self._changed.wait()

    @asynccontextmanager
    async def __call__(self, start: int, stop: int | None) -> AsyncIterator[ByteStream]:
        number = len(self.opened)
        self.opened.append((start, stop))
        self._changed.set()
        if number in self.refusals:
            raise self.refusals[number]
        if ignores_range := not self.has_ranges and (start, stop) != (0, None):
            start, stop = 0, None
        self.live += 1
        try:
            yield ByteStream(len(self.data), self._send(number, start, stop), ignores_range)
        finally:
            self.live -= 1

    async def _send(self, number: int, start: int, stop: int | None) -> AsyncIterator[bytes]:
        end = len(self.data) if stop is None else min(stop, len(self.data))
        cut = min(end, start + self.breaks.get(number, end))
        for offset in range(start, cut, self.chunk):
            if self.hold_at is not None and offset >= self.hold_at:
                await self.may_send.wait()
            part = self.data[offset : min(offset + self.chunk, cut)]
            self.sent += len(part)
            self._changed.set()
            yield part
            await asyncio.sleep(0)
        if cut < end and self.break_with is not None:
            raise self.break_with


class ScriptedRegistry:
    """The calls of `RegistryClient` that downloads make. It allows only `RIGHT`."""

    def __init__(self) -> None:
        self.sources: dict[Digest, MemorySource] = {}
        self.checked: list[Credentials] = []
        """The credentials of each HEAD."""
        self.fetched: list[Credentials] = []
        """The credentials of each GET."""
        self.was_checked = asyncio.Event()
        self.may_answer = _event(is_set=True)
        self.head: BlobPermission | EagleError | None = None
        """The answer to a HEAD with the right credentials; None: the size of the source."""

    def add(self, data: bytes, *, hold_at: int | None = MIB) -> MemorySource:
        self.sources[digest_of(data)] = MemorySource(data, hold_at=hold_at)
        return self.sources[digest_of(data)]

    def authorizations(self, ttl_s: float = 0.0, **options: Any) -> AuthorizationCache:
        client: Any = self
        config = Config(authorization_ttl=ttl_s, denial_ttl=ttl_s, stale_if_error=ttl_s)
        return AuthorizationCache(client, config, **options)

    def origin(
        self, authorizations: AuthorizationCache, store: BlobStore | None = None
    ) -> OriginSource:
        client: Any = self
        return OriginSource(client, authorizations, Config(), store)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        return credentials

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        self.checked.append(credentials)
        self.was_checked.set()
        await self.may_answer.wait()
        answer = self.head if credentials == RIGHT else refusal()
        if isinstance(answer, EagleError):
            raise answer
        source = self.sources.get(blob.digest)
        return answer or BlobPermission(size=len(source.data) if source else None)

    @asynccontextmanager
    async def open_blob(
        self, blob: BlobRef, *, start: int, stop: int | None, credentials: Credentials
    ) -> AsyncIterator[_Response]:
        self.fetched.append(credentials)
        async with self.sources[blob.digest](start, stop) as stream:
            yield _Response(stream.size, lambda: stream.chunks, stream.ignores_range)


@dataclass(frozen=True, slots=True)
class _Response:
    size: int
    chunks: Callable[[], AsyncIterator[bytes]]
    ignores_range: bool


class ScriptedOrigin(OriginSource):
    """Fills downloads from ``source``; those of the `WRONG` client from ``for_wrong``."""

    def __init__(self, data: bytes) -> None:
        self.source: Source = Script(data)
        self.for_wrong = Script(b"", refusal(), before="begin")
        self.compared_with = data
        """The registry's bytes for an origin check."""

    async def fetch(self, blob: BlobRef, credentials: Credentials, download: Download) -> None:
        await (self.for_wrong if credentials == WRONG else self.source)(download)

    async def compare(self, blob: BlobRef, credentials: Credentials, check: OriginCheck) -> None:
        await check.compare(self.compared_with)

    def use(self, source: Script) -> Script:
        self.source = source
        return source


@asynccontextmanager
async def serving(
    app: web.Application | Answer,
    tls: ssl.SSLContext | None = None,
    *,
    host: str = LOOPBACK,
    listener: socket.socket | None = None,
) -> AsyncIterator[PeerAddress]:
    """A node that has nothing but an HTTP service: an application, or one handler."""
    if not isinstance(app, web.Application):
        handler, app = app, web.Application()
        app.router.add_get("/{path:.*}", handler)
    runner = web.AppRunner(app, shutdown_timeout=0)
    await runner.setup()
    if listener is None:
        await web.TCPSite(runner, host, 0, ssl_context=tls).start()
    else:
        await web.SockSite(runner, listener).start()
    try:
        port = runner.addresses[0][1]
        yield PeerAddress(node_id=NodeId("1" * 32), host=host, port=port, http_port=port)
    finally:
        await runner.cleanup()


@asynccontextmanager
async def segment_client(
    tls: ssl.SSLContext | None = None, *, download: int = 0, silence_s: float = 60.0
) -> AsyncIterator[SegmentClient]:
    limit, traffic = RateLimit(download), HttpTraffic(Metrics())
    async with ClientSession(connector=TCPConnector(ssl=tls or True)) as http:
        yield SegmentClient(
            http, own_node=own_node(), tls=tls, download=limit, silence_s=silence_s, traffic=traffic
        )


@asynccontextmanager
async def download_context(
    local: Parts, own: OwnNode, tracker: TrackerClient, config: Config, *, has_key: bool = False
) -> AsyncIterator[DownloadContext]:
    """For downloads from other nodes, on a node without logins."""
    seeders = SeederClient(connect_timeout_s=60.0)
    async with seeders as rpc, segment_client() as http, LocalTracker() as local_tracker:
        yield DownloadContext(
            own_node=own,
            session=local.session,
            seeder_client=rpc,
            tracker=tracker,
            announcer=Announcer(own.info, tracker, local.downloads, 30.0),
            local_tracker=local_tracker,
            segments=http,
            config=config,
            metrics=local.metrics,
            trust=Trust.of(has_key=has_key, uses_gossip=False),
            forwarding=CredentialForwarding(
                own_login=DockerCredentials(None).get, is_encrypted=has_key
            ),
        )
