"""A scripted seeder handler, and example messages."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import grpc.aio

from eagle_node.common.errors import EagleError
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import NodeId, digest_of
from eagle_node.registry.authorization import RegistryApi
from eagle_node.registry.credentials import ClientCredentials, Credentials
from eagle_node.registry.files import FileDigest, FileRef
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.names import BlobRef, Repository, Tag
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.messages import (
    FetchReply,
    FetchRequest,
    HeartbeatEvent,
    InlineEvent,
    LayoutEvent,
    RootsReply,
    SegmentEvent,
    message,
    methods,
    parsed,
    serialized,
)
from eagle_node.rpc.server import add_services, open_server

A = TypeVar("A")

RIGHT = ClientCredentials("Bearer s\udcfccret")
"""A header that is no Unicode arrives as it is."""
REPOSITORY = Repository("registry.example:5000", "library/eagle")
BLOB = BlobRef(REPOSITORY, digest_of(b"blob"))
REQUEST = FetchRequest(blob=BLOB, credentials=RIGHT, urgent_segments=(3, 4), only_urgent=True)
LAYERS = [
    BlobDescriptor(digest=digest_of(b"config"), size=6),
    BlobDescriptor(digest=digest_of(b"layer"), size=1 << 33),
]
QUERY = ManifestQuery(
    repository=REPOSITORY,
    reference=Tag("latest"),
    method="GET",
    accept=("a/b", "c/d"),
    credentials=RIGHT,
    no_cache=True,
)
MANIFEST = Manifest(
    digest=digest_of(b"{}"),
    media_type="a/b",
    size=2,
    body=b"{}",
    age_s=float(1 << 33),
    stale=True,
    rate_limited=True,
    warnings=('299 - "moving"',),
)
PERMISSION = BlobPermission(size=1 << 33, age_s=0.007, stale=True, rate_limited=True)
RANGE = ByteRange(1 << 33, (1 << 33) + 5)
BYTES = (b"ab", b"cde")
"""The bytes of `RANGE`, as they are sent."""
ROOTS = RootsReply(roots={0: bytes(range(32)), 7: b"7" * 32}, node_id=NodeId("5" * 32))
FILE = FileRef("files.example:8000", "/a.bin?x=1")
FOUND = FileDigest(digest=digest_of(b"file"), size=1 << 33)
METAINFO = bytes(6 << 20)
"""More than gRPC's default limit of 4 MiB."""
REPLIES: tuple[FetchReply, ...] = (
    LayoutEvent(size=1 << 33, version=1, bittorrent_port=61007, age_ms=1 << 33),
    HeartbeatEvent(received=0),
    SegmentEvent(index=0, root=b"d4:infodee"),
    InlineEvent(data=b"", age_ms=7),
)


class Handler(RegistryApi):
    """Sends ``replies``; then raises ``error``, or waits forever with ``hang``."""

    def __init__(
        self, *replies: FetchReply, error: EagleError | None = None, hang: bool = False
    ) -> None:
        self._replies = replies
        self._error = error
        self._hang = hang
        self.asked: list[Any] = []
        """What each call was given."""
        self.ended = asyncio.Event()

    async def get_metainfo(self, url: str) -> bytes:
        return await self._answer(METAINFO, url)

    def fetch(self, request: FetchRequest) -> AsyncGenerator[FetchReply, None]:
        return self._stream(self._replies, request)

    def prefetch(
        self, repository: Repository, blobs: Sequence[BlobDescriptor], credentials: Credentials
    ) -> None:
        self.asked.append((repository, blobs, credentials))

    def read(
        self, blob: BlobRef, credentials: Credentials, byte_range: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        return self._stream(BYTES, blob, credentials, byte_range)

    async def roots(self, blob: BlobRef, credentials: Credentials) -> RootsReply:
        return await self._answer(ROOTS, blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        return await self._answer(MANIFEST, query)

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        return await self._answer(PERMISSION, blob, credentials)

    def resolve(self, file: FileRef, credentials: Credentials) -> AsyncGenerator[Any, None]:
        return self._stream((HeartbeatEvent(received=0), FOUND), file, credentials)

    async def _answer(self, reply: A, *asked: object) -> A:
        (answer,) = [each async for each in self._stream((reply,), *asked)]
        return answer

    async def _stream(self, replies: Iterable[A], *asked: object) -> AsyncGenerator[A, None]:
        self.asked.append(asked if len(asked) > 1 else asked[0])
        try:
            for reply in replies:
                yield reply
            if self._error is not None:
                raise self._error
            if self._hang:
                await asyncio.Event().wait()
        finally:
            self.ended.set()


async def raw_call(seeder: object, name: str, request: Any, **options: Any) -> list[Any]:
    """The replies to a request, given as bytes or as fields. Raises gRPC's own errors."""
    method = methods()[name]
    raw = request if isinstance(request, bytes) else serialized(message(method.request, **request))
    async with grpc.aio.insecure_channel(str(seeder)) as channel:
        replies = channel.unary_stream(method.path)(raw, **options)
        return [parsed(method.reply, each) async for each in replies]


def patient_client(heartbeat_timeout_s: float = 3600) -> SeederClient:
    """A client whose timeouts do not depend on the speed of the machine."""
    return SeederClient(connect_timeout_s=3600, heartbeat_timeout_s=heartbeat_timeout_s)


def generated_modules() -> Any:
    """The messages and the stubs that protoc generates from the contract."""
    return grpc.protos_and_services("eagle_node/rpc/metainfo.proto")


@asynccontextmanager
async def serving(
    handler: Handler, *, port: int = 0, credentials: grpc.ServerCredentials | None = None
) -> AsyncIterator[Address]:
    """A gRPC server on loopback with the handler behind it."""
    server, bound = open_server(Address("127.0.0.1", port), credentials, flag="--seeder-port")
    add_services(server, handler, handler, handler)
    await server.start()
    try:
        yield Address("127.0.0.1", bound)
    finally:
        await server.stop(None)
