"""Both ends of ``GetMetaInfo`` (``metainfo.proto``).

Each of its messages has one field with the number 1. So on the wire they are protobuf's own
``StringValue`` and ``BytesValue``, and no generated code is needed. A test uses protoc's.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Self
from urllib.parse import unquote

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from google.protobuf.wrappers_pb2 import BytesValue, StringValue
from yarl import URL

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    NoSpace,
    NotConfigured,
    StartError,
    Unavailable,
)
from eagle_node.common.http_server import LISTENER_CONNECTIONS, LISTENER_FILES, file_limit_share
from eagle_node.common.net import Address, listen_tcp, parse_address, raw_url
from eagle_node.common.text import printable
from eagle_node.config.values import RegistryConfig
from eagle_node.peer.server import Caller
from eagle_node.registry.credentials import Credentials, authorization_of, forwarded_credentials
from eagle_node.registry.endpoints import registries_by_origin
from eagle_node.registry.names import BadName, BlobRef, authority_of, parse_route
from eagle_node.security.certificates import SERVER_NAME, NodeIdentity
from eagle_node.security.trust import Trust

_SERVICE = "metainfo.MetaInfo"
_METHOD = "GetMetaInfo"
_AUTHORIZATION = "authorization-bin"
_NODE_ID = "node-id"
_MAX_METAINFO = 8 << 20
_MAX_TEXT = 1000
_SERVER_OPTIONS = (
    ("grpc.so_reuseport", 0),  # binding a used port fails
    ("grpc.max_receive_message_length", 64 << 10),
    ("grpc.max_metadata_size", 32 << 10),
    ("grpc.server_handshake_timeout_ms", 10_000),
)
_CHANNEL_OPTIONS = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),  # else it inherits the back-off of a failed channel
    ("grpc.max_receive_message_length", _MAX_METAINFO),
    ("grpc.ssl_target_name_override", SERVER_NAME),
)
_STATUS_OF_DENIAL = {
    401: grpc.StatusCode.UNAUTHENTICATED,
    403: grpc.StatusCode.PERMISSION_DENIED,
    404: grpc.StatusCode.NOT_FOUND,
    429: grpc.StatusCode.RESOURCE_EXHAUSTED,
}
Answer = Callable[[BlobRef, Credentials, bool], Awaitable[bytes]]
"""Returns the metainfo of a blob for a client. The flag tells whether a node asks."""


async def get_metainfo(
    seeder: Address,
    blob: BlobRef,
    credentials: Credentials,
    *,
    node_id: str,
    identity: NodeIdentity | None,
    timeout_s: float,
) -> bytes:
    """Ask a seeder for the bencoded torrent of a registry's blob. Raises `Unavailable`."""
    if identity is None:
        channel = grpc.aio.insecure_channel(str(seeder), _CHANNEL_OPTIONS)
    else:
        tls = identity.grpc_channel_credentials()
        channel = grpc.aio.secure_channel(str(seeder), tls, _CHANNEL_OPTIONS)
    request = StringValue(value=f"https://{blob.registry}{blob.path}").SerializeToString()
    authorization = authorization_of(credentials).encode("utf-8", "surrogateescape")
    metadata = (_AUTHORIZATION, authorization), (_NODE_ID, node_id)
    try:
        async with channel:
            call = channel.unary_unary(f"/{_SERVICE}/{_METHOD}")
            reply = await call(request, metadata=metadata, timeout=timeout_s)
        return bytes(BytesValue.FromString(reply).value)
    except grpc.aio.AioRpcError as error:
        reason = printable((error.details() or error.code().name)[:_MAX_TEXT])
        raise Unavailable(f"seeder {seeder} sent no metainfo: {reason}") from error
    except DecodeError as error:
        raise Unavailable(f"seeder {seeder} sent a broken reply: {error}") from error


class MetaInfoServer:
    """Serves ``GetMetaInfo`` at ``address``; an async context manager that raises `StartError`."""

    def __init__(
        self,
        address: Address,
        answer: Answer,
        *,
        identity: NodeIdentity | None,
        trust: Trust,
        registries: Sequence[RegistryConfig],
    ) -> None:
        self._address = address
        self._answer = answer
        self._identity = identity
        self._trust = trust
        self._registries = registries
        self.port = 0

    async def __aenter__(self) -> Self:
        listen_tcp(self._address, flag="--seeder-port").close()  # for a clear error
        connections = file_limit_share(LISTENER_FILES, maximum=LISTENER_CONNECTIONS)
        limit = ("grpc.max_allowed_incoming_connections", connections)
        methods = {_METHOD: grpc.unary_unary_rpc_method_handler(self._handle)}
        handler = grpc.method_handlers_generic_handler(_SERVICE, methods)
        self._server = grpc.aio.server(handlers=[handler], options=[*_SERVER_OPTIONS, limit])
        try:
            if self._identity is None:
                self.port = self._server.add_insecure_port(str(self._address))
            else:
                tls = self._identity.grpc_server_credentials()
                self.port = self._server.add_secure_port(str(self._address), tls)
        except RuntimeError as error:
            raise StartError(
                f"cannot listen on {self._address} (--seeder-port): {error}"
            ) from error
        await self._server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._server.stop(1.0)

    async def _handle(self, request: bytes, context: Any) -> bytes:
        metadata = dict(context.invocation_metadata())
        try:
            self._check_key(context)
            authorization = metadata.get(_AUTHORIZATION, b"").decode("utf-8", "surrogateescape")
            host = parse_address(unquote(context.peer()).partition(":")[2]).host  # "ipv4:IP:PORT"
            caller = Caller(
                host, forwarded_credentials(authorization), self._trust, self._registries
            )
            blob = self._blob_at(StringValue.FromString(request).value, caller)
            metainfo = await self._answer(blob, caller.credentials, _NODE_ID in metadata)
            self._check_key(context)
        except (EagleError, DecodeError) as error:
            text = str(error)[:_MAX_TEXT].encode(errors="replace").decode()
            await context.abort(_status_of(error), text)
        return bytes(BytesValue(value=metainfo).SerializeToString())

    def _check_key(self, context: Any) -> None:
        """The connections of gRPC are not Python's, so they outlive a removed key."""
        if self._identity is not None:
            pem = context.auth_context()["x509_pem_cert"][0].decode()
            if not self._identity.connections.accepts(ssl.PEM_cert_to_DER_cert(pem.strip())):
                raise Unavailable("this connection's cluster key is not accepted")

    def _blob_at(self, text: str, caller: Caller) -> BlobRef:
        try:
            url: URL = raw_url(text)
            name = registries_by_origin(self._registries).get(url.origin(), authority_of(url))
        except ValueError as error:
            raise BadName(f"{text[:200]!r} is not a blob's URL: {error}") from error
        caller.registry(authority_of(url))
        registry = caller.registry(name)
        route = parse_route("GET", url.raw_path, {"ns": registry}, default_registry=registry)
        if not isinstance(route, BlobRef):
            raise BadName(f"{text[:200]!r} is not a blob's URL")
        return route


def _status_of(error: Exception) -> grpc.StatusCode:
    match error:
        case NotConfigured():  # the caller's node may allow that registry
            return grpc.StatusCode.UNAVAILABLE
        case Denied(status=status):
            return _STATUS_OF_DENIAL.get(status, grpc.StatusCode.FAILED_PRECONDITION)
        case BadName() | BadDigest() | DecodeError():
            return grpc.StatusCode.INVALID_ARGUMENT
        case NoSpace():
            return grpc.StatusCode.RESOURCE_EXHAUSTED
        case DigestMismatch():
            return grpc.StatusCode.DATA_LOSS
    return grpc.StatusCode.UNAVAILABLE
