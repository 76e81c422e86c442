"""The gRPC client for seeders: connections, timeouts, errors."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from typing import Any, Self, TypeVar

from msgspec.structs import asdict

from eagle_node.common.errors import BadDigest, EagleError, NoSpace, Unavailable, Unreachable
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import Clock, TaskSet, monotonic
from eagle_node.common.tracing import peer_attributes, request_id, span, trace_headers
from eagle_node.common.values import NodeId, parse_digest
from eagle_node.registry.credentials import Credentials, authorization_of
from eagle_node.registry.files import FileRef
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest, registry_warnings
from eagle_node.rpc.messages import (
    AUTHORIZATION,
    NODE_ID,
    REQUEST_ID,
    TRAILER,
    FetchReply,
    FetchRequest,
    ResolveFileReply,
    RootsReply,
    decode_error,
    event_of,
    message,
    methods,
    parsed,
    serialized,
)
from eagle_node.security.certificates import SERVER_NAME, NodeIdentity
from eagle_node.security.trust import Trust

log = logging.getLogger(__name__)
T = TypeVar("T")
AVOID_S = 5.0
"""An unreachable seeder is tried last for this long."""
HEARTBEAT_TIMEOUT_S = 4.0
"""Seconds without a message after which a seeder counts as dead; it sends one each second."""
_FILE_HEARTBEAT_TIMEOUT_S = 20.0
"""The same for a seeder that resolves a file."""
ACK_TIMEOUT_S = 5.0
"""Time for a seeder to acknowledge a call with its initial metadata."""
CALL_TIMEOUT_S = 40.0
"""Deadline of a unary call. It is longer than the registry timeout."""
_OLD_CHANNEL_S = 3600.0
"""Time for the running calls of a channel whose key has changed."""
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
Forwarded = Callable[[Address], Credentials]
"""Returns the credentials that may be sent to a seeder."""


class SeederClient:
    """Calls to seeders, over one channel each; an async context manager.

    The caller passes only credentials that the seeder may see. A call raises the seeder's error,
    `Unreachable` if the connection fails or times out, or `Unavailable`. Replies and errors count
    as far as ``trust`` says.
    """

    def __init__(
        self,
        node_id: str = "",
        *,
        identity: NodeIdentity | None = None,
        trust: Trust = Trust.CONFIGURED,
        connect_timeout_s: float = 2.0,
        heartbeat_timeout_s: float = HEARTBEAT_TIMEOUT_S,
        clock: Clock = monotonic,
    ) -> None:
        self._node_id = node_id
        self.trust = trust
        self._identity = identity
        self._closing = TaskSet()
        self._connect_timeout_s = connect_timeout_s
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._clock = clock
        self._channels: dict[Address, Any] = {}
        self._failed_at: dict[Address, float] = {}

    async def __aenter__(self) -> Self:
        if self._identity is not None:
            self._identity.on_change.append(self._keys_changed)
        return self

    def _keys_changed(self) -> None:
        """New calls get new channels. Running ones may end on theirs."""

        async def close(channel: Any) -> None:
            try:
                await channel.close(grace=_OLD_CHANNEL_S)
            finally:
                await channel.close()

        while self._channels:
            self._closing.spawn(close(self._channels.popitem()[1]), name="old seeder channel")

    async def __aexit__(self, *_: object) -> None:
        await self._closing.cancel()
        while self._channels:
            await self._channels.popitem()[1].close()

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

        The caller limits the time until the first reply.
        """
        fields = {
            "blob": _blob_fields(request.blob),
            "layout_version": LAYOUT_VERSION,
            "urgent_segments": request.urgent_segments,
            "only_urgent": request.only_urgent,
        }
        timeouts_s = (None, self._heartbeat_timeout_s)
        return self._stream(seeder, "Fetch", fields, request.credentials, timeouts_s, event_of)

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
        timeouts_s = (read_timeout_s, read_timeout_s)
        for seeder in seeders:
            fields = {"blob": _blob_fields(blob), "start": offset, "stop": byte_range.stop}
            chunks = self._stream(
                seeder, "Read", fields, forwarded(seeder), timeouts_s, lambda reply: reply.data
            )
            try:
                async with aclosing(chunks):
                    async for chunk in chunks:
                        offset += len(chunk)
                        yield chunk
                if offset == byte_range.stop:
                    return
                raise Unavailable(f"seeder {seeder} ended early")
            except Unavailable as error:
                log.info("blob %s: range from seeder %s failed: %s", blob.digest, seeder, error)
                failure = error
        raise failure

    async def roots(self, seeder: Address, blob: BlobRef, credentials: Credentials) -> RootsReply:
        """The segments that a seeder has. Raises `Unavailable` if it has not cached the blob."""
        return await self._unary(seeder, "Roots", _blob_fields(blob), credentials, _roots_of)

    async def prefetch(
        self,
        seeder: Address,
        repository: Repository,
        blobs: Sequence[BlobDescriptor],
        credentials: Credentials,
    ) -> None:
        """Ask a seeder to prefetch blobs. It replies before it fetches them."""
        wanted = [{"digest": each.digest, "size": each.size} for each in blobs]
        fields = {"registry": repository.registry, "repository": repository.name, "blobs": wanted}
        await self._unary(seeder, "Prefetch", fields, credentials, lambda _: None)

    async def manifest(self, seeder: Address, query: ManifestQuery) -> Manifest:
        """Fetch a manifest through a seeder. The caller verifies it."""
        fields = {
            "registry": query.repository.registry,
            "repository": query.repository.name,
            "reference": query.reference,
            "head": query.method == "HEAD",
            "accept": query.accept,
            "no_cache": query.no_cache,
        }
        return await self._unary(seeder, "Manifest", fields, query.credentials, _manifest_of)

    async def check_blob(
        self, seeder: Address, blob: BlobRef, credentials: Credentials
    ) -> BlobPermission:
        """Check through a seeder that ``credentials`` may read ``blob``. Raises `Denied`."""
        fields = _blob_fields(blob)
        return await self._unary(seeder, "CheckBlob", fields, credentials, _permission_of)

    def resolve(
        self, seeder: Address, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Stream heartbeats, then the file's digest."""
        fields = {"registry": file.registry, "url_path": file.url_path}
        timeouts_s = (_FILE_HEARTBEAT_TIMEOUT_S, _FILE_HEARTBEAT_TIMEOUT_S)
        return self._stream(seeder, "ResolveFile", fields, credentials, timeouts_s, event_of)

    async def _unary(
        self,
        seeder: Address,
        name: str,
        fields: Mapping[str, Any],
        credentials: Credentials,
        value_of: Callable[[Any], T],
    ) -> T:
        """Make a unary call. A seeder that does not acknowledge it in time is `Unreachable`."""
        call = await self._start(seeder, name, fields, credentials)
        timed_out = f"did not acknowledge a call within {ACK_TIMEOUT_S:g} s"
        try:
            with (
                span(f"seeder {name}", "client", peer_attributes(seeder)),
                self._translated(seeder, timed_out),
            ):
                async with asyncio.timeout(ACK_TIMEOUT_S):
                    await call.initial_metadata()
                return self.trust.accept(value_of(parsed(methods()[name].reply, await call)))
        finally:
            call.cancel()

    async def _stream(
        self,
        seeder: Address,
        name: str,
        fields: Mapping[str, Any],
        credentials: Credentials,
        timeouts_s: tuple[float | None, float],
        value_of: Callable[[Any], Any],
    ) -> AsyncGenerator[Any, None]:
        """Make a streaming call, and yield the replies' values unless they are None.

        ``timeouts_s`` are for the first reply and for each further one. Closing the generator
        cancels the call.
        """
        call = await self._start(seeder, name, fields, credentials)
        replies, (timeout_s, further_s) = aiter(call), timeouts_s
        try:
            while True:
                with self._translated(seeder, "is silent"):
                    async with asyncio.timeout(timeout_s):
                        raw = await anext(replies, None)
                    if raw is None:
                        return
                    value = self.trust.accept(value_of(parsed(methods()[name].reply, raw)))
                if value is not None:
                    yield value
                timeout_s = further_s
        finally:
            call.cancel()

    async def _start(
        self, seeder: Address, name: str, fields: Mapping[str, Any], credentials: Credentials
    ) -> Any:
        """Connect, and start a call whose request has ``fields``."""
        method, channel = methods()[name], await self._connected(seeder)
        request = serialized(message(method.request, **fields))
        metadata = (
            (AUTHORIZATION, authorization_of(credentials).encode("utf-8", "surrogateescape")),
            (NODE_ID, self._node_id),
            (REQUEST_ID, request_id.get()),
            *trace_headers().items(),
        )
        if method.streams:
            return channel.unary_stream(method.path)(request, metadata=metadata)
        return channel.unary_unary(method.path)(request, metadata=metadata, timeout=CALL_TIMEOUT_S)

    async def _connected(self, seeder: Address) -> Any:
        """A connected channel. Raises `Unreachable` after the connect timeout.

        gRPC would wait 20 s for a dead host, and then back off. So a failed channel is discarded,
        and the next call opens a new one.
        """
        if (channel := self._channels.get(seeder)) is None:
            channel = self._channels[seeder] = self._open_channel(seeder)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._connect_timeout_s):
                state = channel.get_state(try_to_connect=True)
                while state.name in ("IDLE", "CONNECTING"):
                    await channel.wait_for_state_change(state)
                    state = channel.get_state(try_to_connect=True)
            if state.name == "READY":
                self._failed_at.pop(seeder, None)
                return channel
        if self._channels.get(seeder) is channel:
            await self._channels.pop(seeder).close()
        raise self._unreachable(seeder, f"seeder {seeder} does not accept connections")

    def _open_channel(self, seeder: Address) -> Any:
        import grpc.aio

        if self._identity is None:
            return grpc.aio.insecure_channel(str(seeder), options=_OPTIONS)
        options = (*_OPTIONS, ("grpc.ssl_target_name_override", SERVER_NAME))
        credentials = self._identity.grpc_channel_credentials()
        return grpc.aio.secure_channel(str(seeder), credentials, options=options)

    def _unreachable(self, seeder: Address, text: str) -> Unreachable:
        self._failed_at[seeder] = self._clock()
        return Unreachable(text)

    @contextmanager
    def _translated(self, seeder: Address, timed_out: str) -> Iterator[None]:
        """Translate gRPC errors, timeouts and malformed replies to `EagleError`."""
        import grpc.aio

        try:
            yield
        except grpc.aio.AioRpcError as error:
            raise self.trust.accept_error(self._error_of(seeder, error)) from error
        except TimeoutError:
            raise self._unreachable(seeder, f"seeder {seeder} {timed_out}") from None
        except (ValueError, BadDigest) as error:
            raise Unavailable(f"seeder {seeder} sent a broken reply: {error}") from error
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            closed = f"the connection to seeder {seeder} was closed"
            raise self._unreachable(seeder, closed) from error

    def _error_of(self, seeder: Address, error: Any) -> EagleError:
        trailer = dict(iter(error.trailing_metadata() or ())).get(TRAILER, b"")
        status, text = error.code().name, error.details()
        if not (trailer and text):
            text = f"seeder {seeder}: {text or status}"
        if not trailer and status in ("UNAVAILABLE", "CANCELLED"):  # the connection is lost
            return self._unreachable(seeder, text)
        failure = decode_error(status, text, trailer)
        if isinstance(failure, NoSpace):  # the seeder's cache is full, not this node's
            return Unavailable(f"seeder {seeder}: {failure}")
        return failure


def _blob_fields(blob: BlobRef) -> dict[str, str]:
    """The fields of ``metainfo.Blob``."""
    return {
        "registry": blob.repository.registry,
        "repository": "" if blob.url_path else blob.repository.name,
        "digest": blob.digest,
        "url_path": blob.url_path,
    }


def _roots_of(reply: Any) -> RootsReply:
    roots = {each.index: each.root for each in reply.segments}
    return RootsReply(roots=roots, node_id=NodeId(reply.node_id))


def _permission_of(reply: Any) -> BlobPermission:
    return BlobPermission(
        size=reply.size if reply.has_size else None,
        age_s=reply.age_ms / 1000,
        stale=reply.stale,
        rate_limited=reply.rate_limited,
    )


def _manifest_of(reply: Any) -> Manifest:
    return Manifest(
        digest=parse_digest(reply.digest) if reply.digest else None,
        media_type=reply.media_type,
        body=reply.body,
        warnings=registry_warnings(reply.warnings),
        source="peers",
        **asdict(_permission_of(reply.permission)),
    )


def _load() -> None:
    import grpc.aio  # noqa: F401

    methods()
    message("FetchRequest")
