"""The gRPC server of a seeder: methods, errors, spans."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, Self
from urllib.parse import unquote

from msgspec import Struct

from eagle_node.common.errors import EagleError, StartError, Unavailable
from eagle_node.common.http_server import LISTENER_CONNECTIONS, LISTENER_FILES, file_limit_share
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.net import (
    Address,
    is_host_local,
    is_of_this_host,
    listen_tcp,
    parse_address,
    parse_url,
)
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tracing import (
    TRACE_HEADERS,
    Tracer,
    note,
    request_id,
    serving,
    valid_request_id,
)
from eagle_node.common.values import parse_digest
from eagle_node.registry.authorization import BlobPermission, RegistryApi
from eagle_node.registry.credentials import Credentials, forwarded_credentials
from eagle_node.registry.files import FileRef
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import (
    BadName,
    BlobRef,
    Repository,
    parse_reference,
    parse_registry,
    parse_repository_name,
)
from eagle_node.registry.responses import Manifest
from eagle_node.rpc.messages import (
    AUTHORIZATION,
    NODE_ID,
    REQUEST_ID,
    TRAILER,
    FetchReply,
    FetchRequest,
    RootsReply,
    RpcStatus,
    encode_error,
    message_of,
)
from eagle_node.rpc.remote_registry import FileResolverApi
from eagle_node.rpc.schema import Method, message, methods, parsed, serialized

if TYPE_CHECKING:
    import grpc.aio

log = logging.getLogger(__name__)
_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.so_reuseport", 0),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 5_000),
    ("grpc.max_receive_message_length", 1 << 20),
    ("grpc.max_send_message_length", 64 << 20),
    ("grpc.max_metadata_size", 32 << 10),
    ("grpc.server_handshake_timeout_ms", 10_000),
)
"""Binding a used port fails, and the clients' keep-alive pings are allowed."""
_MAX_AUTHORIZATION = 16 << 10


class SeederHandler(Protocol):
    """A seeder's blob methods. Their `EagleError`s are raised again at the client."""

    async def get_metainfo(self, url: str) -> bytes:
        """The bencoded torrent of the blob at ``url``, once the blob is whole here."""
        ...

    def fetch(self, request: FetchRequest) -> AsyncGenerator[FetchReply, None]:
        """Layout, then segments as they become ready; closed when the client goes away."""
        ...

    def prefetch(
        self, repository: Repository, blobs: Sequence[BlobDescriptor], credentials: Credentials
    ) -> None:
        """Queue blobs for prefetching."""
        ...

    def read(
        self, blob: BlobRef, credentials: Credentials, byte_range: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        """The bytes asked for, in order; closed when the client goes away."""
        ...

    async def roots(self, blob: BlobRef, credentials: Credentials) -> RootsReply:
        """The segments that are here. Raises `Unavailable` if the blob is not cached."""
        ...


class RpcCaller(Struct, frozen=True):
    """The calling node, and its client's credentials."""

    host: str
    """Its IP address."""
    credentials: Credentials
    node_id: str = ""

    @classmethod
    def of(cls, context: Any) -> Self:
        """Read the peer address and metadata of a call. Raises ValueError if they are too long."""
        metadata = dict(context.invocation_metadata())
        authorization = metadata.get(AUTHORIZATION, b"")
        if len(authorization) > _MAX_AUTHORIZATION:
            raise ValueError(f"{AUTHORIZATION}: longer than {_MAX_AUTHORIZATION}")
        address = unquote(context.peer()).partition(":")[2]  # "ipv4:192.0.2.1:50000"
        return cls(
            parse_address(address).host,
            forwarded_credentials(authorization.decode("utf-8", "surrogateescape")),
            metadata.get(NODE_ID, "")[:64],
        )

    def registry(self, name: str) -> str:
        """Parse a registry name. Raises `Unavailable` if another host names localhost."""
        if is_host_local(name) and not is_of_this_host(self.host):
            raise Unavailable(f"{name} is another registry on each host: ask it directly")
        return parse_registry(name)

    def repository(self, proto: Any) -> Repository:
        """The repository that a message names."""
        return Repository(self.registry(proto.registry), parse_repository_name(proto.repository))

    def file(self, proto: Any) -> FileRef:
        """The file that a message names."""
        if not proto.url_path.startswith("/") or not proto.url_path.isprintable():
            raise BadName(f"{proto.url_path[:200]!r} is not a path")
        return FileRef(self.registry(proto.registry), proto.url_path)

    def blob(self, proto: Any) -> BlobRef:
        """The blob that a message names."""
        digest = parse_digest(proto.digest)
        if proto.url_path:
            return BlobRef(self.file(proto).repository, digest, proto.url_path)
        return BlobRef(self.repository(proto), digest)


Replies = AsyncGenerator[Any, None]


class _Handlers:
    """The handler of each method."""

    def __init__(
        self, seeder: SeederHandler, registries: RegistryApi, files: FileResolverApi
    ) -> None:
        self._seeder = seeder
        self._registries = registries
        self._files = files
        self.by_method: Mapping[str, Callable[[Any, RpcCaller], Replies]] = {
            "GetMetaInfo": self._get_metainfo,
            "Fetch": self._fetch,
            "Prefetch": self._prefetch,
            "Read": self._read,
            "Roots": self._roots,
            "Manifest": self._manifest,
            "CheckBlob": self._check,
            "ResolveFile": self._resolve,
        }

    async def _get_metainfo(self, request: Any, caller: RpcCaller) -> Replies:
        caller.registry(parse_url(request.url).authority)
        yield message("MetaInfoReply", metainfo=await self._seeder.get_metainfo(request.url))

    async def _fetch(self, request: Any, caller: RpcCaller) -> Replies:
        if request.layout_version != LAYOUT_VERSION:
            raise Unavailable(
                f"layout version {request.layout_version} is not supported; this seeder uses "
                f"{LAYOUT_VERSION}"
            )
        wanted = FetchRequest(
            blob=caller.blob(request.blob),
            credentials=caller.credentials,
            urgent_segments=tuple(request.urgent_segments),
            only_urgent=request.only_urgent,
        )
        log.debug("node %s requests %s", caller.node_id, wanted.blob)
        async with aclosing(self._seeder.fetch(wanted)) as replies:
            async for event in replies:
                yield message_of("FetchReply", event)

    async def _prefetch(self, request: Any, caller: RpcCaller) -> Replies:
        blobs = [
            BlobDescriptor(digest=parse_digest(each.digest), size=each.size)
            for each in request.blobs
        ]
        self._seeder.prefetch(caller.repository(request), blobs, caller.credentials)
        yield message("PrefetchReply")

    async def _read(self, request: Any, caller: RpcCaller) -> Replies:
        byte_range = ByteRange(request.start, request.stop)
        sent = self._seeder.read(caller.blob(request.blob), caller.credentials, byte_range)
        async with aclosing(sent):
            async for data in sent:
                yield message("ReadReply", data=data)

    async def _roots(self, request: Any, caller: RpcCaller) -> Replies:
        reply = await self._seeder.roots(caller.blob(request), caller.credentials)
        segments = [{"index": index, "root": root} for index, root in reply.roots.items()]
        yield message("RootsReply", segments=segments, node_id=reply.node_id)

    async def _manifest(self, request: Any, caller: RpcCaller) -> Replies:
        found = await self._registries.manifest(
            ManifestQuery(
                repository=caller.repository(request),
                reference=parse_reference(request.reference),
                method="HEAD" if request.head else "GET",
                accept=tuple(request.accept),
                credentials=caller.credentials,
                no_cache=request.no_cache,
            )
        )
        yield message(
            "ManifestReply",
            digest=found.digest or "",
            media_type=found.media_type,
            permission=_check_reply(found),
            body=b"" if request.head else found.body,
            warnings=found.warnings,
        )

    async def _check(self, request: Any, caller: RpcCaller) -> Replies:
        found = await self._registries.check_blob(caller.blob(request), caller.credentials)
        yield _check_reply(found)

    async def _resolve(self, request: Any, caller: RpcCaller) -> Replies:
        found = self._files.resolve(caller.file(request), caller.credentials)
        async with aclosing(found) as replies:
            async for event in replies:
                yield message_of("ResolveReply", event)


def open_server(
    address: Address, credentials: grpc.ServerCredentials | None, *, flag: str
) -> tuple[grpc.aio.Server, int]:
    """Bind a server without starting it, and return it with its port. Raises `StartError`."""
    import grpc.aio

    listen_tcp(address, flag=flag).close()
    max_connections = file_limit_share(LISTENER_FILES, maximum=LISTENER_CONNECTIONS)
    limit = ("grpc.max_allowed_incoming_connections", max_connections)
    server = grpc.aio.server(options=[*_OPTIONS, limit])
    try:
        if credentials is None:
            return server, server.add_insecure_port(str(address))
        return server, server.add_secure_port(str(address), credentials)
    except RuntimeError as error:
        raise StartError(f"cannot listen on {address} ({flag}): {error}") from error


def add_services(
    server: grpc.aio.Server,
    seeder: SeederHandler,
    registries: RegistryApi,
    files: FileResolverApi,
    tracer: Tracer | None = None,
) -> None:
    """Let ``server`` answer all methods of ``metainfo.proto``."""
    import grpc

    handlers = _Handlers(seeder, registries, files).by_method
    for name, method in methods().items():
        service, _, _ = method.path.strip("/").partition("/")
        of_kind = (
            grpc.unary_stream_rpc_method_handler
            if method.streams
            else grpc.unary_unary_rpc_method_handler
        )
        handler = of_kind(_call(method, handlers[name], tracer))
        server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler(service, {name: handler})]
        )


def _call(
    method: Method, handle: Callable[[Any, RpcCaller], Replies], tracer: Tracer | None
) -> Callable[[bytes, Any], Any]:
    """The method over raw bytes, so that malformed requests get our error."""
    service, name = method.path.strip("/").split("/")
    attributes = {"rpc.system": "grpc", "rpc.service": service, "rpc.method": name}

    async def call(raw: bytes, context: Any) -> bytes | None:
        metadata = dict(context.invocation_metadata())
        request_id.set(valid_request_id(metadata.get(REQUEST_ID, "")))
        headers = {key: metadata[key] for key in TRACE_HEADERS if key in metadata}
        try:
            with serving(tracer, f"seeder {name}", headers, attributes):
                caller = RpcCaller.of(context)
                note({"eagle.request_id": request_id.get(), "eagle.node": caller.node_id})
                if not method.streams:  # acknowledge the call at once
                    await context.send_initial_metadata(())
                async with aclosing(handle(parsed(method.request, raw), caller)) as replies:
                    async for reply in replies:
                        if not method.streams:
                            return serialized(reply)
                        await _write(context, serialized(reply))
        except EagleError as error:
            await _abort(context, encode_error(error))
        except ValueError as error:
            status = RpcStatus(status="INVALID_ARGUMENT", message=str(error), trailer=b"")
            await _abort(context, status)
        return None

    return call


async def _write(context: Any, reply: bytes) -> None:
    """Send a message. If the caller has disconnected, cancel the call.

    Otherwise gRPC would log the failed write as an error, and cancel the call a moment later.
    """
    import grpc.aio

    try:
        await context.write(reply)
    except grpc.aio.InternalError as gone:
        raise asyncio.CancelledError("the caller has disconnected") from gone


async def _abort(context: Any, failed: RpcStatus) -> NoReturn:
    """End a call with an error status."""
    import grpc

    trailer = ((TRAILER, failed.trailer),) if failed.trailer else ()
    await context.abort(grpc.StatusCode[failed.status], failed.message, trailer)
    raise AssertionError("abort() raises")


def _check_reply(found: BlobPermission | Manifest) -> Any:
    return message(
        "CheckReply",
        has_size=found.size is not None,
        size=found.size or 0,
        age_ms=int(found.age_s * 1000),
        stale=found.stale,
        rate_limited=found.rate_limited,
    )
