"""The gRPC server of a seeder: methods, errors, spans."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Protocol, Self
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
from eagle_node.common.tracing import TRACE_HEADERS, note, request_id, serving, valid_request_id
from eagle_node.common.values import parse_digest
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.authorization import RegistryApi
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
from eagle_node.registry.responses import BlobPermission
from eagle_node.rpc.messages import (
    AUTHORIZATION,
    NODE_ID,
    REQUEST_ID,
    TRAILER,
    FetchReply,
    FetchRequest,
    RootsReply,
    encode_error,
    event_fields,
    message,
    methods,
    parsed,
    serialized,
)
from eagle_node.rpc.remote_registry import FileResolverApi
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.trust import Trust

if TYPE_CHECKING:
    import grpc.aio

    from eagle_node.common.otel import Tracer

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

    def fetch(self, request: FetchRequest) -> AsyncGenerator[FetchReply, None]:
        """Layout, then segments as they become ready; closed when the client goes away."""

    def prefetch(
        self, repository: Repository, blobs: Sequence[BlobDescriptor], credentials: Credentials
    ) -> None:
        """Queue blobs for prefetching."""

    def read(
        self, blob: BlobRef, credentials: Credentials, byte_range: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        """The bytes asked for, in order; closed when the client goes away."""

    async def roots(self, blob: BlobRef, credentials: Credentials) -> RootsReply:
        """The segments that are here. Raises `Unavailable` if the blob is not cached."""


class CallerPolicy(Struct, frozen=True):
    """Who may call, and about which registries."""

    identity: NodeIdentity | None = None
    trust: Trust = Trust.CONFIGURED
    registries: Sequence[RegistryConfig] = ()

    def check_key(self, context: Any) -> None:
        """Raise `Unavailable` if the key of the caller's connection has been removed since."""
        if self.identity is not None:
            pem = context.auth_context()["x509_pem_cert"][0].decode()
            if not self.identity.accepts(ssl.PEM_cert_to_DER_cert(pem.strip())):
                raise Unavailable("this connection's cluster key is not accepted")

    def check_registry(self, name: str) -> None:
        """Raise `Unavailable` if an unknown caller would use this node's client certificate."""
        if self.trust.knows_callers:
            return
        host = parse_url(f"//{name}").host
        for each in self.registries:
            hosts = (parse_url(each.url).host, parse_url(f"//{each.name}").host)
            if each.client_cert_file is not None and host in hosts:
                why = "without a cluster key, a seeder uses its client certificate for nobody else"
                raise Unavailable(f"{name}: {why}")


_ANYBODY = CallerPolicy()


class RpcCaller(Struct, frozen=True):
    """The calling node, and its client's credentials."""

    host: str
    """Its IP address."""
    credentials: Credentials
    node_id: str = ""
    policy: CallerPolicy = _ANYBODY

    @classmethod
    def of(cls, peer: str, metadata: Mapping[str, Any], policy: CallerPolicy = _ANYBODY) -> Self:
        """Parse a call's peer and metadata. Raises ValueError if the credentials are too long."""
        authorization = metadata.get(AUTHORIZATION, b"")
        if len(authorization) > _MAX_AUTHORIZATION:
            raise ValueError(f"{AUTHORIZATION}: longer than {_MAX_AUTHORIZATION}")
        address = unquote(peer).partition(":")[2]  # "ipv4:192.0.2.1:50000"
        return cls(
            parse_address(address).host,
            forwarded_credentials(authorization.decode("utf-8", "surrogateescape")),
            metadata.get(NODE_ID, "")[:64],
            policy,
        )

    def registry(self, name: str) -> str:
        """Parse a registry name. Raises `Unavailable` if the caller must ask it directly."""
        if is_host_local(name) and not is_of_this_host(self.host):
            raise Unavailable(f"{name} is another registry on each host: ask it directly")
        registry = parse_registry(name)
        self.policy.check_registry(registry)
        return registry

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


Replies = AsyncGenerator[Mapping[str, Any], None]
"""The fields of each reply of a call."""


class _Handlers(Struct):
    """The handler of each method."""

    seeder: SeederHandler
    registries: RegistryApi
    files: FileResolverApi

    async def get_metainfo(self, request: Any, caller: RpcCaller) -> Replies:
        caller.registry(parse_url(request.url).authority)
        yield {"metainfo": await self.seeder.get_metainfo(request.url)}

    async def fetch(self, request: Any, caller: RpcCaller) -> Replies:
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
        async with aclosing(self.seeder.fetch(wanted)) as events:
            async for event in events:
                yield event_fields(event)

    async def prefetch(self, request: Any, caller: RpcCaller) -> Replies:
        blobs = [BlobDescriptor(digest=parse_digest(b.digest), size=b.size) for b in request.blobs]
        self.seeder.prefetch(caller.repository(request), blobs, caller.credentials)
        yield {}

    async def read(self, request: Any, caller: RpcCaller) -> Replies:
        blob, byte_range = caller.blob(request.blob), ByteRange(request.start, request.stop)
        async with aclosing(self.seeder.read(blob, caller.credentials, byte_range)) as chunks:
            async for chunk in chunks:
                yield {"data": chunk}

    async def roots(self, request: Any, caller: RpcCaller) -> Replies:
        found = await self.seeder.roots(caller.blob(request), caller.credentials)
        segments = [{"index": index, "root": root} for index, root in found.roots.items()]
        yield {"segments": segments, "node_id": found.node_id}

    async def manifest(self, request: Any, caller: RpcCaller) -> Replies:
        query = ManifestQuery(
            repository=caller.repository(request),
            reference=parse_reference(request.reference),
            method="HEAD" if request.head else "GET",
            accept=tuple(request.accept),
            credentials=caller.credentials,
            no_cache=request.no_cache,
        )
        found = await self.registries.manifest(query)
        yield {
            "digest": found.digest,
            "media_type": found.media_type,
            "permission": _check_reply(found),
            "body": b"" if request.head else found.body,
            "warnings": found.warnings,
        }

    async def check_blob(self, request: Any, caller: RpcCaller) -> Replies:
        found = await self.registries.check_blob(caller.blob(request), caller.credentials)
        yield _check_reply(found)

    async def resolve_file(self, request: Any, caller: RpcCaller) -> Replies:
        async with aclosing(self.files.resolve(caller.file(request), caller.credentials)) as events:
            async for event in events:
                yield event_fields(event)


def _check_reply(found: BlobPermission) -> dict[str, Any]:
    return {
        "has_size": found.size is not None,
        "size": found.size,
        "age_ms": int(found.age_s * 1000),
        "stale": found.stale,
        "rate_limited": found.rate_limited,
    }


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
    policy: CallerPolicy = _ANYBODY,
) -> None:
    """Let ``server`` answer all methods of ``metainfo.proto``."""
    handlers = _Handlers(seeder, registries, files)
    for name, handle in {
        "GetMetaInfo": handlers.get_metainfo,
        "Fetch": handlers.fetch,
        "Prefetch": handlers.prefetch,
        "Read": handlers.read,
        "Roots": handlers.roots,
        "Manifest": handlers.manifest,
        "CheckBlob": handlers.check_blob,
        "ResolveFile": handlers.resolve_file,
    }.items():
        server.add_generic_rpc_handlers([_grpc_handler(name, handle, tracer, policy)])


def _grpc_handler(
    name: str,
    handle: Callable[[Any, RpcCaller], Replies],
    tracer: Tracer | None,
    policy: CallerPolicy,
) -> grpc.GenericRpcHandler:
    """Serves one method over raw bytes, so that malformed requests get our error."""
    import grpc.aio

    method = methods()[name]
    service = method.path.split("/")[1]
    attributes = {"rpc.system": "grpc", "rpc.service": service, "rpc.method": name}

    async def call(raw: bytes, context: Any) -> bytes | None:
        metadata = dict(context.invocation_metadata())
        request_id.set(valid_request_id(metadata.get(REQUEST_ID, "")))
        headers = {key: metadata[key] for key in TRACE_HEADERS if key in metadata}
        try:
            with serving(tracer, f"seeder {name}", headers, attributes):
                policy.check_key(context)
                caller = RpcCaller.of(context.peer(), metadata, policy)
                note({"eagle.request_id": request_id.get(), "eagle.node": caller.node_id})
                if not method.streams:  # acknowledge the call at once
                    await context.send_initial_metadata(())
                async with aclosing(handle(parsed(method.request, raw), caller)) as replies:
                    async for fields in replies:
                        reply = serialized(message(method.reply, **fields))
                        if not method.streams:
                            return reply
                        await _write(context, reply)
        except EagleError as error:
            status, text, trailer = encode_error(error)
            await context.abort(grpc.StatusCode[status], text, ((TRAILER, trailer),))
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        return None

    unary, stream = grpc.unary_unary_rpc_method_handler, grpc.unary_stream_rpc_method_handler
    handler = stream(call) if method.streams else unary(call)
    return grpc.method_handlers_generic_handler(service, {name: handler})


async def _write(context: Any, reply: bytes) -> None:
    """Send a message. If the caller has disconnected, cancel the call.

    Otherwise gRPC would log the failed write as an error, and cancel the call a moment later.
    """
    import grpc.aio

    try:
        await context.write(reply)
    except grpc.aio.InternalError as gone:
        raise asyncio.CancelledError("the caller has disconnected") from gone
