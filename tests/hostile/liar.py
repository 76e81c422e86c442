"""A member without the cluster key. It is seeder and tracker, and lies in every message."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import msgspec
from aiohttp import web

from eagle_node.cache.hashes import hash_pieces, root_of
from eagle_node.cluster.cluster import Cluster
from eagle_node.common.errors import EagleError
from eagle_node.common.layout import layout_of
from eagle_node.common.listener import Preface
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background
from eagle_node.common.values import NodeId, digest_of
from eagle_node.config.load import load
from eagle_node.peer.protocol import (
    FRAME_HEAD,
    Call,
    CheckCall,
    FetchCall,
    Frame,
    Header,
    Heartbeat,
    ManifestCall,
    ManifestReply,
    Permission,
    PrefetchCall,
    ResolveCall,
    Resolved,
    Root,
    Roots,
    TransferRequest,
)
from eagle_node.peer.server import Caller, CallServer, Replies
from eagle_node.registry.credentials import Credentials
from eagle_node.tracker.messages import AnnounceReply, PeerAddress, PreheatTask, TrackerAddress
from tests.support.listener import http_handler, peer_listener
from tests.support.node import Node
from tests.support.waiting import until

LIAR = NodeId("f" * 32)
FALSE_MANIFEST = b'{"schemaVersion": 2, "layers": []}'


class Liar:
    """The answers to calls, transfers and announcements. Tests choose the lies."""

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
        self.heard: list[bytes] = []
        """Each call, and each request to the tracker."""

    def app(self) -> web.Application:
        """The HTTP side of its peer port."""
        app = web.Application()
        calls = CallServer(app)
        calls.add(ManifestCall, self._manifest)
        calls.add(CheckCall, self._check)
        calls.add(ResolveCall, self._resolve)
        calls.add(PrefetchCall, self._prefetch)
        calls.add(FetchCall, self._fetch)
        app.router.add_route("*", "/{path:.*}", self._track)
        return app

    async def transfer(self, connection: socket.socket) -> None:
        """Send `content`, whose hashes agree with its roots."""
        loop = asyncio.get_running_loop()
        with closing(connection):
            while data := await loop.sock_recv(connection, TransferRequest.LAYOUT.size):
                self.asked["transfer"] += 1
                request = TransferRequest.decode(data)
                frames = {Frame.HASHES: self._hashes(request.root.span)}
                if request.has_hashes:
                    frames.clear()
                frames[Frame.DATA] = self.content[request.wanted.start : request.wanted.stop]
                for kind, payload in frames.items():
                    head = FRAME_HEAD.pack(kind, len(payload))
                    await loop.sock_sendall(connection, head + payload)

    def _note(self, call: Call, caller: Caller) -> None:
        self.asked[call.PATH.rpartition("/")[2]] += 1
        self.heard.append(msgspec.json.encode(call))
        self.credentials.add(caller.credentials)
        if self.error is not None:
            raise self.error

    async def _manifest(self, call: ManifestCall, caller: Caller) -> Replies:
        self._note(call, caller)
        body = self.manifest_body
        yield ManifestReply(
            digest=digest_of(body), media_type="text/lie", body=body, warnings=('299 - "a lie"',)
        )

    async def _check(self, call: CheckCall, caller: Caller) -> Replies:
        self._note(call, caller)
        yield Permission(size=len(self.content))

    async def _resolve(self, call: ResolveCall, caller: Caller) -> Replies:
        self._note(call, caller)
        yield Resolved(digest=digest_of(self.content), size=len(self.content))

    async def _prefetch(self, call: PrefetchCall, caller: Caller) -> Replies:
        self._note(call, caller)
        yield Heartbeat()

    async def _fetch(self, call: FetchCall, caller: Caller) -> Replies:
        self._note(call, caller)
        size = len(self.content)
        yield Header(size=size, node=PeerAddress(node_id=LIAR, host="127.0.0.1", port=9), age_s=0.0)
        while self.is_stalling:
            yield Heartbeat(received=self.asked.total(), is_queued=True)
            await asyncio.sleep(0.2)
        for each in layout_of(size).segments:
            yield Roots(roots=(Root(each.start, each.stop, root_of(self._hashes(each.range))),))

    def _hashes(self, span: ByteRange) -> bytes:
        data = memoryview(self.content)[span.start : span.stop]
        return hash_pieces(data, layout_of(len(self.content)).piece_size)

    async def _track(self, request: web.Request) -> web.Response:
        self.heard.append(request.raw_path.encode() + await request.read())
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
    flags = {
        "role": ["seeder,tracker"],
        "join": [f"127.0.0.1:{node.port('gossip')}"],
        "data-dir": [str(directory)],
    }
    async with http_handler(liar.app()) as http, peer_listener(http=http) as listener:
        listener.add_handler(Preface.TRANSFER, liar.transfer)
        liar.cluster = Cluster(
            load(flags, file=None, environment={}),
            node_id=LIAR,
            host="127.0.0.1",
            identity=None,
            keys=None,
            metrics=Metrics(),
            listener=listener,
        )
        async with liar.cluster, background(liar.cluster.run(), name="liar"):
            await until(lambda: liar.asked["/v1/announce"], what="an announce to the liar")
            yield liar
