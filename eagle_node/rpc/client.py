"""The gRPC client for seeders: connections, timeouts, errors.

Each seeder has one channel with keep-alive and a short connect timeout.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from typing import TYPE_CHECKING, Any, Self

from eagle_node.common.errors import EagleError, NoSpace, Unavailable, Unreachable
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.tracing import peer_attributes, request_id, span, trace_headers
from eagle_node.common.values import NodeId, parse_digest
from eagle_node.registry.authorization import BlobPermission
from eagle_node.registry.credentials import Credentials, authorization_of
from eagle_node.registry.files import FileRef
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.manifests import ManifestQuery, verify_manifest
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import Manifest, registry_warnings
from eagle_node.rpc.messages import (
    AUTHORIZATION,
    NODE_ID,
    REQUEST_ID,
    TRAILER,
    FetchReply,
    FetchRequest,
    ResolveFileReply,
    RootsReply,
    RpcStatus,
    decode_error,
    event_of,
)
from eagle_node.rpc.schema import message, methods, parsed, serialized

if TYPE_CHECKING:
    import grpc

_OPTIONS: tuple[tuple[str, int | str], ...] = (
    # Keep-alive covers calls without heartbeats; see `HEARTBEAT_TIMEOUT_S` for the others.
    ("grpc.keepalive_time_ms", 10_000),
    # Bandwidth estimation costs the seeder a packet per message and node.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.keepalive_timeout_ms", 5_000),
    # Without its own pool a new channel would inherit the back-off of the one that has failed.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.max_metadata_size", 32 << 10),
)


log = logging.getLogger(__name__)
Forwarded = Callable[[Address], Credentials]
"""Returns the credentials that may be sent to a seeder."""


class Channels:
    """Connected channels by address; `close` ends them and the calls on them."""

    def __init__(
        self,
        *,
        credentials: grpc.ChannelCredentials | None,
        server_name: str | None,
        connect_timeout_s: float,
    ) -> None:
        self._credentials = credentials
        self._server_name = server_name
        self._connect_timeout_s = connect_timeout_s
        self._channels: dict[Address, Any] = {}

    async def connected(self, address: Address) -> Any:
        """A connected channel. Raises `Unreachable` after the connect timeout.

        gRPC would wait 20 s for a dead host, and then back off. So a failed channel is discarded,
        and the next call opens a new one.
        """
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = self._open(address)
        try:
            async with asyncio.timeout(self._connect_timeout_s):
                ready = await _ready(channel)
        except TimeoutError:
            ready = False
        if not ready:
            await self._discard(address, channel)
            raise Unreachable(f"seeder {address} does not accept connections")
        return channel

    async def close(self) -> None:
        while self._channels:
            _, channel = self._channels.popitem()
            await channel.close()

    def _open(self, address: Address) -> Any:
        import grpc.aio

        if self._credentials is None:
            return grpc.aio.insecure_channel(str(address), options=_OPTIONS)
        options = _OPTIONS
        if self._server_name is not None:
            options += (("grpc.ssl_target_name_override", self._server_name),)
        return grpc.aio.secure_channel(str(address), self._credentials, options=options)

    async def _discard(self, address: Address, channel: Any) -> None:
        if address in self._channels and self._channels[address] is channel:
            del self._channels[address]
            await channel.close()


async def _ready(channel: Any) -> bool:
    """Connect if necessary, and return whether the attempt succeeded."""
    import grpc

    state = channel.get_state(try_to_connect=True)
    while state is not grpc.ChannelConnectivity.READY:
        if state in (
            grpc.ChannelConnectivity.TRANSIENT_FAILURE,
            grpc.ChannelConnectivity.SHUTDOWN,
        ):
            return False
        await channel.wait_for_state_change(state)
        state = channel.get_state(try_to_connect=True)
    return True


AVOID_S = 5.0
"""An unreachable seeder is tried last for this long."""
HEARTBEAT_TIMEOUT_S = 4.0
"""Seconds without a message after which a seeder counts as dead; it sends one each second."""
_FILE_HEARTBEAT_TIMEOUT_S = 20.0
"""The same for a seeder that resolves a file."""
_CONNECTION_LOST = ("UNAVAILABLE", "CANCELLED")
"""gRPC's statuses for a lost connection. A seeder's own errors have a trailer."""
ACK_TIMEOUT_S = 5.0
"""Time for a seeder to acknowledge a call with its initial metadata."""
CALL_TIMEOUT_S = 40.0
"""Deadline of a unary call. It is longer than the registry timeout."""


class SeederClient:
    """Calls to seeders; an async context manager.

    ``server_name`` is the name in seeders' certificates. The caller passes only credentials that
    the seeder may see. A call raises the seeder's error, `Unreachable` if the connection fails or
    times out, or `Unavailable`.
    """

    def __init__(
        self,
        node_id: str = "",
        *,
        credentials: grpc.ChannelCredentials | None = None,
        server_name: str | None = None,
        connect_timeout_s: float = 2.0,
        heartbeat_timeout_s: float = HEARTBEAT_TIMEOUT_S,
        clock: Clock = monotonic,
    ) -> None:
        self._node_id = node_id
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._clock = clock
        self._channels = Channels(
            credentials=credentials, server_name=server_name, connect_timeout_s=connect_timeout_s
        )
        self._failed_at: dict[Address, float] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channels.close()

    async def prepare(self) -> None:
        """Import gRPC and protobuf now, which saves the first client tens of milliseconds."""
        await asyncio.to_thread(_load)

    def live_first(self, seeders: Sequence[Address]) -> list[Address]:
        """``seeders`` in order, with recently unreachable ones moved to the end."""
        now = self._clock()
        self._failed_at = {
            each: failed for each, failed in self._failed_at.items() if now - failed < AVOID_S
        }
        return sorted(seeders, key=lambda each: each in self._failed_at)

    def fetch(self, seeder: Address, request: FetchRequest) -> AsyncGenerator[FetchReply, None]:
        """Stream the metainfo of a blob's segments as they become ready.

        The caller limits the time until the first reply: the seeder may have to ask a registry, or
        to hash what it holds.
        """
        proto = message(
            "FetchRequest",
            blob=_blob(request.blob),
            layout_version=LAYOUT_VERSION,
            urgent_segments=request.urgent_segments,
            only_urgent=request.only_urgent,
        )
        return self._events(
            seeder, "Fetch", proto, request.credentials, None, self._heartbeat_timeout_s
        )

    async def read(
        self,
        seeders: Sequence[Address],
        blob: BlobRef,
        forwarded: Forwarded,
        byte_range: ByteRange,
        *,
        read_timeout_s: float,
    ) -> AsyncGenerator[bytes, None]:
        """Stream a range. If a seeder fails, the next one continues.

        Raises `Denied` at once, or the last seeder's `Unavailable`.
        """
        offset, failure = byte_range.start, Unavailable("no seeder is known")
        for seeder in seeders:
            request = message("ReadRequest", blob=_blob(blob), start=offset, stop=byte_range.stop)
            replies = self._stream(
                seeder, "Read", request, forwarded(seeder), read_timeout_s, read_timeout_s
            )
            try:
                async with aclosing(replies):
                    async for reply in replies:
                        offset += len(reply.data)
                        yield reply.data
                if offset == byte_range.stop:
                    return
                raise Unavailable(f"seeder {seeder} ended early")
            except Unavailable as error:
                log.info("blob %s: range from seeder %s failed: %s", blob.digest, seeder, error)
                failure = error
        raise failure

    async def roots(self, seeder: Address, blob: BlobRef, credentials: Credentials) -> RootsReply:
        """The segments that a seeder has. Raises `Unavailable` if it has not cached the blob."""
        reply = await self._unary(seeder, "Roots", message("Blob", **_blob(blob)), credentials)
        roots = {each.index: each.root for each in reply.segments}
        return RootsReply(roots=roots, node_id=NodeId(reply.node_id))

    async def prefetch(
        self,
        seeder: Address,
        repository: Repository,
        blobs: Sequence[BlobDescriptor],
        credentials: Credentials,
    ) -> None:
        """Ask a seeder to prefetch blobs. It replies before it fetches them."""
        request = message(
            "PrefetchRequest",
            registry=repository.registry,
            repository=repository.name,
            blobs=[{"digest": each.digest, "size": each.size} for each in blobs],
        )
        await self._unary(seeder, "Prefetch", request, credentials)

    async def manifest(self, seeder: Address, query: ManifestQuery) -> Manifest:
        """Fetch a manifest through a seeder, and verify its digest."""
        request = message(
            "ManifestRequest",
            registry=query.repository.registry,
            repository=query.repository.name,
            reference=query.reference,
            head=query.method == "HEAD",
            accept=query.accept,
            no_cache=query.no_cache,
        )
        reply = await self._unary(seeder, "Manifest", request, query.credentials)
        with _translated(seeder):
            manifest = Manifest(
                digest=parse_digest(reply.digest) if reply.digest else None,
                media_type=reply.media_type,
                body=reply.body,
                warnings=registry_warnings(reply.warnings),
                source="peers",
                **_permission_fields(reply.permission),
            )
        verify_manifest(query, manifest)
        return manifest

    async def check_blob(
        self, seeder: Address, blob: BlobRef, credentials: Credentials
    ) -> BlobPermission:
        """Check through a seeder that ``credentials`` may read ``blob``. Raises `Denied`."""
        reply = await self._unary(seeder, "CheckBlob", message("Blob", **_blob(blob)), credentials)
        return BlobPermission(**_permission_fields(reply))

    def resolve(
        self, seeder: Address, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Stream heartbeats, then the file's digest."""
        request = message("ResolveRequest", registry=file.registry, url_path=file.url_path)
        return self._events(
            seeder,
            "ResolveFile",
            request,
            credentials,
            _FILE_HEARTBEAT_TIMEOUT_S,
            _FILE_HEARTBEAT_TIMEOUT_S,
        )

    async def _events(self, seeder: Address, *call: Any) -> AsyncGenerator[Any, None]:
        """The events in the replies of a `_stream`."""
        async with aclosing(self._stream(seeder, *call)) as replies:
            async for reply in replies:
                with _translated(seeder):
                    event = event_of(reply)
                if event is not None:
                    yield event

    async def _unary(
        self, seeder: Address, name: str, request: Any, credentials: Credentials
    ) -> Any:
        """Make a unary call. A seeder that does not acknowledge it in time is `Unreachable`."""
        method, channel = methods()[name], await self._connected(seeder)
        call = channel.unary_unary(method.path)(
            serialized(request), timeout=CALL_TIMEOUT_S, metadata=self._metadata(credentials)
        )
        try:
            with span(f"seeder {name}", "client", peer_attributes(seeder)), _translated(seeder):
                async with asyncio.timeout(ACK_TIMEOUT_S):
                    await call.initial_metadata()
                return parsed(method.reply, await call)
        except TimeoutError:
            self._failed_at[seeder] = self._clock()
            raise Unreachable(
                f"seeder {seeder} did not acknowledge a call within {ACK_TIMEOUT_S:g} s"
            ) from None
        finally:
            call.cancel()

    async def _stream(
        self,
        seeder: Address,
        name: str,
        request: Any,
        credentials: Credentials,
        first_s: float | None,
        read_timeout_s: float,
    ) -> AsyncGenerator[Any, None]:
        """Make a streaming call. Closing the generator cancels it.

        Raises `Unreachable` after ``first_s`` without a first reply, or ``read_timeout_s`` without
        the next.
        """
        method, channel = methods()[name], await self._connected(seeder)
        call = channel.unary_stream(method.path)(
            serialized(request), metadata=self._metadata(credentials)
        )
        replies, timeout_s = aiter(call), first_s
        try:
            while True:
                with _translated(seeder):
                    try:
                        async with asyncio.timeout(timeout_s):
                            raw = await anext(replies)
                    except TimeoutError as error:
                        raise Unreachable(f"seeder {seeder} is silent") from error
                    except StopAsyncIteration:
                        return
                    reply = parsed(method.reply, raw)
                yield reply
                timeout_s = read_timeout_s
        except Unreachable:
            self._failed_at[seeder] = self._clock()
            raise
        finally:
            call.cancel()

    def _metadata(self, credentials: Credentials) -> tuple[tuple[str, str | bytes], ...]:
        authorization = authorization_of(credentials).encode("utf-8", "surrogateescape")
        return (
            (AUTHORIZATION, authorization),
            (NODE_ID, self._node_id),
            (REQUEST_ID, request_id.get()),
            *trace_headers().items(),
        )

    async def _connected(self, address: Address) -> Any:
        try:
            channel = await self._channels.connected(address)
        except Unavailable:
            self._failed_at[address] = self._clock()
            raise
        self._failed_at.pop(address, None)
        return channel


def _blob(blob: BlobRef) -> dict[str, str]:
    """The fields of ``metainfo.Blob``."""
    return {
        "registry": blob.repository.registry,
        "repository": "" if blob.url_path else blob.repository.name,
        "digest": blob.digest,
        "url_path": blob.url_path,
    }


def _permission_fields(reply: Any) -> dict[str, Any]:
    """A ``metainfo.CheckReply`` as fields of `BlobPermission` and `Manifest`."""
    return {
        "size": reply.size if reply.has_size else None,
        "age_s": reply.age_ms / 1000,
        "stale": reply.stale,
        "rate_limited": reply.rate_limited,
    }


def _load() -> None:
    import grpc.aio  # noqa: F401

    methods()
    message("FetchRequest")


@contextmanager
def _translated(address: Address) -> Iterator[None]:
    """Translate gRPC errors and malformed replies to `EagleError`."""
    import grpc.aio

    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise _error_of(error, address) from error
    except ValueError as error:
        raise Unavailable(f"seeder {address} sent a broken reply: {error}") from error
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        raise Unreachable(f"the connection to seeder {address} was closed") from error


def _error_of(error: Any, address: Address) -> EagleError:
    trailer = next((value for key, value in error.trailing_metadata() or () if key == TRAILER), b"")
    message = error.details() or f"seeder {address}: {error.code().name}"
    if not trailer:
        message = f"seeder {address}: {message}"
        if error.code().name in _CONNECTION_LOST:
            return Unreachable(message)
    failure = decode_error(RpcStatus(status=error.code().name, message=message, trailer=trailer))
    if isinstance(failure, NoSpace):  # the seeder's cache is full, not this node's
        return Unavailable(f"seeder {address}: {failure}")
    return failure
