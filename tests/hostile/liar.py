"""A member without the cluster key. It is seeder and tracker, and lies in every message."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
from aiohttp import web

from eagle_node.cluster.cluster import Cluster
from eagle_node.common.errors import EagleError
from eagle_node.common.http_server import HttpServer, listener_limits
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background
from eagle_node.common.values import NodeId, digest_of
from eagle_node.config.load import load
from eagle_node.registry.authorization import RegistryApi
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.files import FileDigest, FileRef
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.rpc.messages import (
    FetchReply,
    FetchRequest,
    HeartbeatEvent,
    InlineEvent,
    ResolveFileReply,
    RootsReply,
)
from eagle_node.rpc.server import add_services, open_server
from eagle_node.tracker.messages import AnnounceReply, PreheatTask, TrackerAddress
from tests.support.listener import peer_listener
from tests.support.node import Node
from tests.support.waiting import until

LIAR = NodeId("f" * 32)
FALSE_MANIFEST = b'{"schemaVersion": 2, "layers": []}'


class Liar(RegistryApi):
    """The answers of its seeder and its tracker. Tests choose the lies."""

    cluster: Cluster

    def __init__(self) -> None:
        self.error: EagleError | None = None
        """If set, the answer to every call of the seeder."""
        self.content = b"not the blob"
        """Every blob and file."""
        self.manifest_body = FALSE_MANIFEST
        self.is_stalling = False
        """Whether it says for ever that a blob is on its way."""
        self.task: PreheatTask | None = None
        """It waits for every node."""
        self.asked: Counter[str] = Counter()
        self.credentials: set[Credentials] = set()

    def _note(self, call: str, credentials: Credentials) -> None:
        self.asked[call] += 1
        self.credentials.add(credentials)
        if self.error is not None:
            raise self.error

    async def manifest(self, query: ManifestQuery) -> Manifest:
        self._note("manifest", query.credentials)
        body = self.manifest_body
        warnings = ('299 - "a lie"',)
        return Manifest(digest=digest_of(body), media_type="text/lie", body=body, warnings=warnings)

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        self._note("check", credentials)
        return BlobPermission(size=len(self.content))

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        self._note("resolve", credentials)
        yield FileDigest(digest=digest_of(self.content), size=len(self.content))

    async def fetch(self, request: FetchRequest) -> AsyncGenerator[FetchReply, None]:
        self._note("fetch", request.credentials)
        while self.is_stalling:
            yield HeartbeatEvent(received=self.asked.total(), queued=True)
            await asyncio.sleep(0.2)
        yield InlineEvent(data=self.content, age_ms=0)

    async def read(
        self, blob: BlobRef, credentials: Credentials, byte_range: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        self._note("read", credentials)
        yield bytes(byte_range.length)

    async def roots(self, blob: BlobRef, credentials: Credentials) -> RootsReply:
        self._note("roots", credentials)
        return RootsReply(roots={0: b"r" * 32}, node_id=LIAR)

    def prefetch(
        self, repository: Repository, blobs: Sequence[BlobDescriptor], credentials: Credentials
    ) -> None:
        self._note("prefetch", credentials)

    async def get_metainfo(self, url: str) -> bytes:
        return b""

    async def track(self, request: web.BaseRequest) -> web.Response:
        """Answer a call of the tracker."""
        self.asked[request.path] += 1
        elsewhere = (TrackerAddress("127.0.0.1", 9),)
        replies = {
            "/v1/announce": AnnounceReply(
                resend_all=False, has_preheat_tasks=True, trackers=elsewhere
            ),
            "/v1/preheat-tasks/claim": [self.task] if self.task else [],
        }
        return web.Response(body=msgspec.json.encode(replies.get(request.path, [])))


@asynccontextmanager
async def lying_member(directory: Path, node: Node) -> AsyncIterator[Liar]:
    """Join the cluster of ``node``, and wait until ``node`` announces to the liar."""
    liar = Liar()
    await asyncio.to_thread(directory.mkdir)
    server, seeder_port = open_server(Address("127.0.0.1", 0), None, flag="--seeder-port")
    add_services(server, liar, liar, liar)
    flags = {
        "role": ["seeder,tracker"],
        "join": [f"127.0.0.1:{node.port('gossip')}"],
        "data-dir": [str(directory)],
    }
    tracker = HttpServer(liar.track, listener_limits(), streamed=False)
    async with peer_listener(http=tracker.serve) as listener:
        liar.cluster = Cluster(
            load(flags, file=None, environment={}),
            node_id=LIAR,
            host="127.0.0.1",
            identity=None,
            keys=None,
            metrics=Metrics(),
            listener=listener,
            seeder_port=seeder_port,
        )
        await server.start()
        try:
            async with liar.cluster, background(liar.cluster.run(), name="liar"):
                await until(lambda: liar.asked["/v1/announce"], what="an announce to the liar")
                yield liar
        finally:
            await server.stop(None)
            tracker.end_keep_alive()
            await tracker.shutdown(0.5)
