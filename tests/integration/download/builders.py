"""The data path of nodes in this process: real files and sockets; scripted origins and trackers."""

from __future__ import annotations

import asyncio
import base64
import os
import socket
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Self

from aiohttp import web
from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.common.errors import Denied, EagleError
from eagle_node.common.http_server import SocketHandler
from eagle_node.common.listener import PeerListener, Preface
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import Clock, background, monotonic, retrieve_error
from eagle_node.common.threads import Signal
from eagle_node.common.values import Digest, NodeId, Origin, digest_of
from eagle_node.config.config import Config
from eagle_node.download.announcer import Announcer
from eagle_node.download.blob_store import BlobStore
from eagle_node.download.download import Download
from eagle_node.download.downloads import Downloads
from eagle_node.download.from_origin import OriginSource
from eagle_node.download.holders import HolderFinder
from eagle_node.download.manager import DownloadManager, OpenBlob
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.download.own_node import OwnNode
from eagle_node.download.peers import Peers, Torrents
from eagle_node.download.prefetcher import Prefetcher
from eagle_node.download.reader import BlobReader
from eagle_node.download.sources import Timeouts
from eagle_node.peer.client import SeederClient
from eagle_node.peer.health import PeerHealth
from eagle_node.peer.protocol import FetchCall, SeedCall
from eagle_node.peer.receiver import Receiver
from eagle_node.peer.sender import Sender
from eagle_node.peer.server import Caller, CallServer, Replies
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    CredentialForwarding,
    Credentials,
    DockerCredentials,
)
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, RequestedRange
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing, new_key
from eagle_node.security.trust import Trust
from eagle_node.seeder.service import RootService
from eagle_node.storage.interface import Storage
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import (
    Announcement,
    Holder,
    NodeInfo,
    PeerAddress,
    Plan,
    PlanRequest,
    address_of,
)
from eagle_node.upstream.interface import ByteSource, ByteStream, Name, stream_of
from eagle_node.upstream.upstreams import Upstreams
from tests.support import KIB, MIB
from tests.support.listener import http_handler
from tests.support.origin import NAME, all_are_public
from tests.support.waiting import until

LOOPBACK = "127.0.0.1"
REPOSITORY = Repository(NAME, "team/app")
OTHER_REPOSITORY = Repository("other.test", "team/app")
RIGHT = ClientCredentials("Basic right")
WRONG = ClientCredentials("Basic wrong")
RETRIES = 2
CHUNK = 64 * KIB
"""A `MemorySource` sends so many bytes at a time."""
Answer = Callable[[FetchCall, Caller], Replies]
KEY = new_key()


@lru_cache
def blob_of(data: bytes, repository: Repository = REPOSITORY) -> BlobRef:
    return BlobRef(repository, digest_of(data))


def refusal() -> Denied:
    """The denial of credentials."""
    return Denied("no", status=401, code="UNAUTHORIZED", challenge='Basic realm="r"')


def token_for(seconds: float) -> ClientCredentials:
    """A JWT that says that it expires after this time."""
    claims = base64.urlsafe_b64encode(b'{"exp": %f}' % (time.time() + seconds))
    return ClientCredentials(f"Bearer e30.{claims.decode().rstrip('=')}.signature")


async def for_ever(*_: object) -> None:
    await asyncio.Event().wait()


async def once(signal: Signal, fact: Callable[[], object]) -> None:
    """Wait for a fact, which is looked at whenever ``signal`` fires, and now and then."""
    async with asyncio.timeout(30):
        async for _ in signal.changes(0.02):
            if fact():
                return


class MemorySource:
    """A `ByteSource` that serves ``data``, and records its connections."""

    def __init__(self, data: bytes, *, hold_at: int | None = None) -> None:
        self.data = data
        self.hold_at = hold_at
        """Bytes from this offset on wait for ``may_send``."""
        self.may_send = asyncio.Event()
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.has_ranges = True
        self.pause_s = 0.0
        """Each connection waits so long after each chunk."""
        self.refusals: dict[int, Exception] = {}
        """What the n-th connection is refused with."""
        self.breaks: dict[int, int] = {}
        """After how many bytes the n-th connection breaks off."""
        self.break_with: Exception | None = None
        """None: it just ends."""
        self.opened: list[tuple[int, int | None]] = []
        """First byte and end of every connection that was asked for."""
        self.live = 0
        """Connections that are open."""
        self.sent = 0
        self._changed = Signal()

    async def until(self, *, sent: int = 0, opened: int = 0) -> None:
        """Wait for so many bytes and connections."""
        await once(self._changed, lambda: self.sent >= sent and len(self.opened) >= opened)

    @asynccontextmanager
    async def __call__(self, wanted: RequestedRange) -> AsyncIterator[ByteStream]:
        number = len(self.opened)
        self.opened.append((wanted.start, wanted.stop))
        self._changed.notify()
        await self.may_answer.wait()
        if number in self.refusals:
            raise self.refusals[number]
        served = wanted if self.has_ranges else RequestedRange()
        self.live += 1
        try:
            chunks = self._send(number, served)
            async with stream_of(len(self.data), chunks, ignores_range=served != wanted) as stream:
                yield stream
        finally:
            self.live -= 1

    async def _send(self, number: int, wanted: RequestedRange) -> AsyncIterator[bytes]:
        end = wanted.stop_in(len(self.data))
        cut = min(end, wanted.start + self.breaks.get(number, end))
        for offset in range(wanted.start, cut, CHUNK):
            if self.hold_at is not None and offset >= self.hold_at:
                await self.may_send.wait()
            part = self.data[offset : min(offset + CHUNK, cut)]
            self.sent += len(part)
            self._changed.notify()
            yield part
            await asyncio.sleep(self.pause_s)
        if cut < end and self.break_with is not None:
            raise self.break_with


class ScriptedOrigins(Upstreams):
    """All registries, as one node sees them."""

    def __init__(self) -> None:
        self.sources: dict[Name, MemorySource] = {}
        self.allowed: set[Credentials] = {RIGHT}
        self.checked: list[Credentials] = []
        """The credentials of each HEAD."""
        self.fetched: list[Credentials] = []
        """The credentials of each GET."""
        self.head: BlobPermission | EagleError | None = None
        """The answer to a HEAD with allowed credentials; None: the size of the source."""

    def add(
        self, data: bytes, *, hold_at: int | None = None, repository: Repository = REPOSITORY
    ) -> MemorySource:
        source = MemorySource(data, hold_at=hold_at)
        self.sources[blob_of(data, repository)] = source
        return source

    def origins(self, blob: BlobRef) -> tuple[Origin, ...]:
        return (Origin(blob.registry),)

    def source(self, name: Name, credentials: Credentials) -> ByteSource:
        return partial(self._open, name, credentials)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        return credentials

    def is_slow(self, registry: str) -> bool:
        return False

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        self.checked.append(credentials)
        if credentials not in self.allowed:
            raise refusal()
        if isinstance(self.head, EagleError):
            raise self.head
        return self.head or BlobPermission(size=len(self._find(blob).data))

    def _find(self, name: Name) -> MemorySource:
        if name not in self.sources:
            raise Denied("gone", status=404, code="BLOB_UNKNOWN")
        return self.sources[name]

    @asynccontextmanager
    async def _open(
        self, name: Name, credentials: Credentials, wanted: RequestedRange
    ) -> AsyncIterator[ByteStream]:
        self.fetched.append(credentials)
        async with self._find(name)(wanted) as response:
            if credentials not in self.allowed:
                raise refusal()
            yield response


class ScriptedTracker(TrackerClient):
    """All trackers, as one node sees them."""

    def __init__(self) -> None:
        super().__init__(["http://tracker.invalid"])
        self.known_holders: list[Holder] = []
        self.look_ups: list[NodeInfo] = []
        """The node for which each look-up of holders was made."""
        self.requests: list[PlanRequest] = []
        self.announcements: list[Announcement] = []
        self.changed = Signal()
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.may_name_holders = asyncio.Event()
        self.may_name_holders.set()
        self._plan = Plan(stripes=((),), interval_s=30.0, revision="0")

    def set_plan(self, *stripes: Sequence[LocalNode]) -> None:
        """By stripe: the parent, then fallbacks."""
        planned = tuple(tuple(each.peer for each in nodes) for nodes in stripes)
        revision = str(int(self._plan.revision) + 1)
        self._plan = Plan(stripes=planned, interval_s=30.0, revision=revision)
        self.changed.notify()

    def add_holders(self, *nodes: LocalNode) -> None:
        self.known_holders += [Holder(peer=each.peer) for each in nodes]

    def add_partial_holders(self, *nodes: LocalNode) -> None:
        self.known_holders += [Holder(peer=each.peer, segments=b"\x01") for each in nodes]

    async def _request_plan(self, url: str, request: PlanRequest, failed: Collection[str]) -> Plan:
        """In place of the HTTP call, so the client still checks the peers of a plan."""
        self.requests.append(request)
        self.changed.notify()
        await self.may_answer.wait()
        async for _ in self.changed.changes():
            if self._plan.revision != request.known_revision:
                break
        return self._plan

    async def holders(
        self, digest: Digest, node: NodeInfo, skipped: Collection[str] = ()
    ) -> tuple[Holder, ...]:
        self.look_ups.append(node)
        await self.may_name_holders.wait()
        return tuple(self.known_holders)

    async def announce(self, announcement: Announcement) -> bool:
        self.announcements.append(announcement)
        self.changed.notify()
        return False


class ScriptedRoles(OwnNode):
    """A node whose seeders are ``order``, for all blobs."""

    def __init__(self, node_id: NodeId, port: int, options: Options) -> None:
        ports = {"peer": port, "seeder": port, "tracker": 0, "torrent": 0, "grpc": 0}
        config = Config(zone=options.zone)
        super().__init__(config, node_id=node_id, host=LOOPBACK, ports=ports, cluster=None)
        self.order: list[Address] = []
        self.fallbacks: list[Address] = []
        self._has_elections = options.has_elections

    def owners(self, key: str, origin: str) -> list[Address]:
        return self.order

    def fallback_seeders(self, key: str) -> list[Address]:
        return self.fallbacks

    @property
    def has_elections(self) -> bool:
        return self._has_elections


class Options(Struct, frozen=True, kw_only=True):
    """How a `LocalNode` differs. The default is patient, so that a busy machine changes nothing."""

    name: str = ""
    """Of its directory."""
    trust: Trust = Trust.KEY
    key: KeyRing | None = None
    """With it, transfers have records, and whole blobs come as streams. Calls stay in the clear."""
    is_seeder: bool = True
    zone: str = ""
    has_elections: bool = False
    timeout_s: float = 30.0
    election_s: float = 30.0
    deadline_s: float = 60.0
    linger_s: float = 60.0
    window: int = 4
    cache_size: int = 0
    peer_wait_s: float = 0.3
    prefetch_limit: int = 64 * MIB
    link_rate: Callable[[], int] = int
    clock: Clock = monotonic
    """Of permissions, the origin's scheduler and the prefetcher."""
    tracker: TrackerClient | None = None
    storage: Storage | None = None
    torrents: Torrents | None = None
    answer_seed: Callable[[SeedCall, Caller], Replies] | None = None
    origin_source: type[OriginSource] = OriginSource


class LocalNode:
    """A node without proxy and cluster; an async context manager. Permissions last 300 s."""

    def __init__(self, root: Path, options: Options) -> None:
        self._options = options
        self._config = Config(
            cache_size=options.cache_size, cache_reserve=0, authorization_ttl=300.0, denial_ttl=0.0
        )
        self._stack = AsyncExitStack()
        self._port = AsyncExitStack()
        self._listener = PeerListener(Address(LOOPBACK, 0))
        self.address = self._listener.address
        node_id = NodeId(f"{self.address.port:032x}")
        self.own = ScriptedRoles(node_id, self.address.port, options)
        self.peer: PeerAddress = address_of(self.own.info())
        self.metrics = Metrics()
        self.traffic = PeerTraffic(self.metrics)
        self.cache = BlobCache(self._config, root, self.metrics, peer_wait_s=options.peer_wait_s)
        self.origins = ScriptedOrigins()
        self.tracker = ScriptedTracker()
        self.scheduler = OriginScheduler(options.link_rate, options.clock)
        self.authorizations = AuthorizationCache(self.origins, self._config, clock=options.clock)
        self.known_sizes: dict[Digest, int] = {}
        """Those that manifests have named."""
        self.calls: list[FetchCall] = []
        self.called = Signal()
        self.sent_from_file = 0
        """Bytes that its clients have got without a second look at their hashes."""
        self.transfers = 0
        """Connections that have asked it for bytes."""
        self.answer: Answer | None = None
        """It replaces ``roots``."""
        self.identity = NodeIdentity(options.key) if options.key else None
        self.serve_transfer: SocketHandler = Sender(self.cache, self.traffic, self.identity).serve

    async def __aenter__(self) -> Self:
        options = self._options
        enter = self._stack.enter_async_context
        tracker = options.tracker or self.tracker
        self._holder_finder = HolderFinder(tracker, self.own)
        await enter(self.cache)
        self.downloads: Downloads = await enter(
            Downloads(
                self.cache,
                self._origin_source(),
                await self._peers(tracker),
                self.metrics,
                revoke=self.authorizations.revoke,
                deadline_s=options.deadline_s,
                linger_s=options.linger_s,
            )
        )
        self.manager = DownloadManager(
            self.cache, self.downloads, self.authorizations, self.origins, options.trust
        )
        self.prefetcher = Prefetcher(
            self.manager,
            self.scheduler,
            self.metrics,
            has_holder=self._holder_finder.has_holder_in_zone,
            limit=options.prefetch_limit,
            clock=options.clock,
        )
        self._stack.push_async_callback(self.prefetcher.aclose)
        self.announcer = Announcer(
            self.own.info, tracker, self.cache, self.downloads, interval_s=1e6, clock=options.clock
        )
        self.roots = RootService(
            self.manager,
            self.own,
            scheduler=self.scheduler,
            holder_finder=self._holder_finder,
            announcer=self.announcer,
            traffic=self.traffic,
            prefetcher=self.prefetcher if options.is_seeder else None,
        )
        self._stack.push_async_callback(self.close_port)
        await self._serve()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def stop(self) -> None:
        await self._stack.aclose()

    async def close_port(self) -> None:
        """For other nodes it is dead."""
        await self._port.aclose()

    async def open_port(self) -> None:
        self._listener = PeerListener(self.address)
        await self._serve()

    def use_seeders(self, *nodes: LocalNode) -> None:
        """They are asked in this order."""
        self.own.order = [each.address for each in nodes]

    @property
    def uploaded(self) -> int:
        return total(self.metrics.peer_upload_bytes)

    async def assert_uploaded(self, count: int) -> None:
        """A sender counts a batch after sending it, so its receiver may be done before."""
        await until(lambda: self.uploaded >= count)
        assert self.uploaded == count

    # As a client

    async def open(
        self, blob: BlobRef, who: Credentials = RIGHT, *, is_whole: bool = True
    ) -> OpenBlob:
        return await self.manager.open(await self.manager.request(blob, who, is_whole=is_whole))

    async def read(
        self,
        blob: BlobRef,
        wanted: ByteRange | None = None,
        *,
        who: Credentials = RIGHT,
        into: bytearray | None = None,
        **options: Any,
    ) -> bytes:
        """A range or the whole blob, as the proxy sends it. ``into`` gets each byte at once."""
        body = bytearray() if into is None else into

        def send_file(descriptor: int, run: ByteRange, _: object) -> int:
            body.extend(data := os.pread(descriptor, run.length, run.start))
            self.sent_from_file += len(data)
            return len(data)

        request = await self.manager.request(blob, who, is_whole=wanted is None)
        with await BlobReader.open(self.manager, request, **options) as reader:
            await reader.send(
                wanted or ByteRange(0, reader.size), lambda data, _: body.extend(data), send_file
            )
        return bytes(body)

    async def add(self, data: bytes, repository: Repository = REPOSITORY) -> MemorySource:
        """Cache a blob from ``repository``. Returns its source, which has had no request."""
        self.origins.add(data, repository=repository)
        request = await self.manager.request(blob_of(data, repository), RIGHT, may_use_peers=False)
        await self.downloads.start(request).wait_finished()
        self.origins.fetched.clear()
        return self.origins.add(data, repository=repository)

    async def file(self, blob: BlobRef) -> BlobFile:
        """The file of the running download of ``blob``, once it has one."""

        def find() -> Download | None:
            return next((d for d in self.downloads.running() if d.digest == blob.digest), None)

        download = await until(find, what="a download", interval=0.002)
        return await download.wait_opened()

    async def until_received(self, blob: BlobRef, count: int) -> None:
        """Wait until the running download has the first ``count`` bytes, which are segments."""
        file = await self.file(blob)
        await once(file.changed, lambda: not file.missing(ByteRange(0, count)))

    async def until_idle(self) -> None:
        """Wait until no download runs."""
        while running := self.downloads.running():
            await asyncio.wait([each.finished for each in running])

    def damage(self, blob: BlobRef, offset: int) -> None:
        """Flip the bits of one cached byte."""
        with (self.cache.directory(blob.digest) / "data").open("r+b") as file:
            file.seek(offset)
            flipped = bytes([file.read(1)[0] ^ 0xFF])
            file.seek(offset)
            file.write(flipped)

    # Its parts

    def _origin_source(self) -> OriginSource:
        store = None
        if (storage := self._options.storage) is not None:
            traffic = self.traffic
            store = BlobStore(
                storage, self.cache, self.metrics, upload=traffic.upload, download=traffic.download
            )
            self.blob_store = store
            self._stack.push_async_callback(store.aclose)
            self.cache.on_commit.append(store.upload)
        return self._options.origin_source(
            self.origins,
            self.authorizations,
            self.scheduler,
            store,
            retries=RETRIES,
            known_size=self.known_sizes.get,
        )

    async def _peers(self, tracker: TrackerClient) -> Peers:
        options = self._options
        enter = self._stack.enter_async_context
        forwarding = CredentialForwarding(
            own_login=DockerCredentials(None).get,
            is_public=all_are_public,
            is_encrypted=options.trust is Trust.KEY,
        )
        return Peers(
            own_node=self.own,
            client=await enter(
                SeederClient(self.own.node_id, trust=options.trust, health=PeerHealth(silence_s=30))
            ),
            receiver=await enter(
                Receiver(self.traffic, self.identity, timeout_s=options.timeout_s)
            ),
            tracker=tracker,
            holders=self._holder_finder,
            forwarding=forwarding,
            authorizations=self.authorizations,
            metrics=self.metrics,
            parallel_segments=options.window,
            torrents=options.torrents,
            timeouts=Timeouts(options.timeout_s, options.election_s),
        )

    async def _serve(self) -> None:
        listener = self._listener
        app = web.Application()
        calls = CallServer(app, self._options.trust)
        calls.add(FetchCall, self._answer)
        if self._options.answer_seed is not None:
            calls.add(SeedCall, self._options.answer_seed)
        http = await self._port.enter_async_context(http_handler(app))
        self._port.enter_context(listener)
        listener.add_handler(Preface.TRANSFER, self._serve_transfer)
        await self._port.enter_async_context(background(listener.serve(http), name="peer port"))

    def _answer(self, call: FetchCall, caller: Caller) -> Replies:
        self.calls.append(call)
        self.called.notify()
        return (self.answer or self.roots.fetch)(call, caller)

    async def _serve_transfer(self, connection: socket.socket) -> None:
        self.transfers += 1
        self.called.notify()
        await self.serve_transfer(connection)


class Nodes(AsyncExitStack):
    """Starts nodes that run until the test ends."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self.started: list[LocalNode] = []
        self.key: KeyRing | None = None
        """The default of `Options.key`."""

    async def start(self, *seeders: LocalNode, **options: Any) -> LocalNode:
        """A node that asks ``seeders``. Without a key its blobs are public. See `Options`."""
        chosen = Options(**{"key": self.key, **options})
        node = LocalNode(self._directory / (chosen.name or str(len(self.started))), chosen)
        node.use_seeders(*seeders)
        if chosen.trust is not Trust.KEY:
            node.origins.allowed |= {ANONYMOUS, NODE_CREDENTIALS}
        self.started.append(node)
        return await self.enter_async_context(node)

    def start_reading(
        self, node: LocalNode, blob: BlobRef, wanted: ByteRange | None = None, **options: Any
    ) -> asyncio.Task[bytes]:
        """`LocalNode.read` in a task, which ends with the test."""
        task = asyncio.create_task(node.read(blob, wanted, **options))
        task.add_done_callback(retrieve_error)
        self.push_async_callback(asyncio.wait, [task])
        self.callback(task.cancel)
        return task


@asynccontextmanager
async def local_nodes(directory: Path) -> AsyncIterator[Nodes]:
    """Nodes that leave no task, no open blob and no connection to an origin behind."""
    before = asyncio.all_tasks()
    async with Nodes(directory) as nodes:
        yield nodes
    others = {*before, asyncio.current_task()}
    await until(lambda: not asyncio.all_tasks() - others, what="all tasks to end", timeout=5)
    for node in nodes.started:
        for name, source in node.origins.sources.items():
            assert isinstance(name, BlobRef)
            assert not node.cache.is_in_use(name.digest)
            assert not source.live
