"""Makes calls to seeders and holders: connections, timeouts, errors."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from typing import Self

import aiohttp
import msgspec
from aiohttp.connector import Connection
from msgspec.structs import asdict, replace

from eagle_node.common import clock
from eagle_node.common.errors import Malformed, Unavailable, Unreachable
from eagle_node.common.net import Address, error_text, is_disconnection, new_session, peer_address
from eagle_node.common.tasks import monotonic
from eagle_node.common.tracing import (
    REQUEST_ID_HEADER,
    peer_attributes,
    request_id,
    span,
    trace_headers,
)
from eagle_node.common.values import Digest
from eagle_node.common.wire import SPOKEN, IncompatibleNodes
from eagle_node.peer.health import MAX_SILENCE_S, SILENCE_S, CallInterrupted, PeerHealth
from eagle_node.peer.pool import CallPool
from eagle_node.peer.protocol import (
    MAX_HEARTBEAT_S,
    MAX_PREFETCHED,
    MAX_REPLY,
    BlobName,
    Call,
    CheckCall,
    Error,
    Header,
    Heartbeat,
    HubCall,
    ManifestCall,
    ManifestReply,
    NearestZone,
    NearestZoneCall,
    PageCall,
    Permission,
    PrefetchBlob,
    PrefetchCall,
    Referral,
    Reply,
    SeedCall,
    decode_reply,
)
from eagle_node.peer.seeder_calls import CallLimit, Refusals, Slot
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.credentials import ANONYMOUS, Credentials, authorization_of
from eagle_node.registry.documents import DocumentQuery
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest, registry_warnings
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.trust import Trust

CALL_TIMEOUT_S = 2 * MAX_SILENCE_S
"""The deadline of a call with one reply, from its first heartbeat. It is longer than the 30 s for
which the seeder waits for a silent origin. It starts anew while the seeder says that it waits for
a slow origin or for CPU time."""
_END_S = 0.5
"""The end of a response is waited for so long after its last reply. That allows for one lost
packet, which Linux sends again after 0.2 s."""
_CONNECT_S = 2.0
"""Time for the other host to accept a connection. It allows for one lost SYN (RFC 6298)."""


class _Response(aiohttp.ClientResponse):
    """A response that knows the IP address of its server."""

    server: Address | None = None

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        if connection.transport is not None:
            self.server = peer_address(connection.transport.get_extra_info("peername"))
            with suppress(OSError, AttributeError):  # it has just been closed
                _require_acknowledgements(connection.transport.get_extra_info("socket"), SILENCE_S)
        return await super().start(connection)


def _new_socket(info: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, _, _ = info
    connection = socket.socket(family, kind, protocol)
    _require_acknowledgements(connection, _CONNECT_S)
    return connection


def _require_acknowledgements(connection: socket.socket, within_s: float) -> None:
    """The kernel ends ``connection`` if the other host does not acknowledge in time (tcp(7)).

    That holds for the connection attempt too. An idle connection is probed twice in `SILENCE_S`.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, int(SILENCE_S / 2))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * within_s))


class SeederClient:
    """Calls other nodes; an async context manager.

    The caller passes only credentials that the node may see. A call raises the node's error,
    `Unreachable` if the connection fails or the node is dead, or `Unavailable`. Replies and errors
    count as far as ``trust`` says.
    """

    def __init__(
        self,
        node_id: str = "",
        *,
        identity: NodeIdentity | None = None,
        trust: Trust = Trust.CONFIGURED,
        health: PeerHealth | None = None,
        url_checksum: Callable[[str], int | None] = lambda _: None,
    ) -> None:
        self._url_checksum = url_checksum
        self._node_id = node_id
        self.trust = trust
        self._identity = identity
        self.health = health or PeerHealth()
        self.limit = CallLimit(self.health)
        self.refusals = Refusals()
        self.incompatible = IncompatibleNodes("seeder {} cannot be used", monotonic)

    async def __aenter__(self) -> Self:
        self.connector = (
            CallPool(self._identity, self.health, socket_factory=_new_socket)
            if self._identity is not None
            else aiohttp.TCPConnector(limit=0, socket_factory=_new_socket)
        )
        """With a cluster key, calls to trackers use it too."""
        self._session = new_session(
            self.connector,
            timeout=aiohttp.ClientTimeout(total=None),
            auto_decompress=False,
            response_class=_Response,
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def prefetch(
        self,
        seeder: Address,
        repository: Repository,
        blobs: Sequence[BlobDescriptor],
        credentials: Credentials,
    ) -> None:
        """Ask a seeder to prefetch blobs. It replies before it fetches them."""
        named = tuple(PrefetchBlob(each.digest, each.size) for each in blobs[:MAX_PREFETCHED])
        call = PrefetchCall(registry=repository.registry, repository=repository.name, blobs=named)
        await self._last_reply(seeder, call, credentials)

    async def manifest(self, seeder: Address, query: ManifestQuery) -> Manifest:
        """Fetch a manifest through a seeder. The caller verifies it."""
        call = ManifestCall(
            registry=query.repository.registry,
            repository=query.repository.name,
            reference=query.reference,
            is_head=query.method == "HEAD",
            accept=tuple(query.accept),
            no_cache=query.no_cache,
            accepts_mirror=query.accepts_mirror,
        )
        reply = await self._ask(seeder, call, query.credentials, ManifestReply)
        found = Manifest(**asdict(reply), source="peers")
        return replace(found, warnings=registry_warnings(found.warnings))

    async def document(self, seeder: Address, query: DocumentQuery) -> Manifest:
        """Fetch a list, or a document of a hub, through a seeder."""
        call = HubCall(
            registry=query.registry, prefix=query.prefix, path=query.path, no_cache=query.no_cache
        )
        if query.is_page:
            call = PageCall(**asdict(call), body=query.body)
        reply = await self._ask(seeder, call, query.credentials, ManifestReply)
        return Manifest(**asdict(reply), source="peers")

    async def check_blob(
        self, seeder: Address, blob: BlobRef, credentials: Credentials, *, no_cache: bool = False
    ) -> BlobPermission:
        """Check through a seeder that ``credentials`` may read ``blob``. Raises `Denied`."""
        call = CheckCall(blob=BlobName.of(blob), no_cache=no_cache)
        reply = await self._ask(seeder, call, credentials, Permission)
        return BlobPermission(
            size=reply.size, age_s=reply.age_s, stale=reply.stale, rate_limited=reply.rate_limited
        )

    async def nearest_zone(
        self, tracker: Address, call: NearestZoneCall, credentials: Credentials
    ) -> NearestZone:
        """Ask which zone should fetch from an origin. Raises `Denied` if that refuses the blob."""
        return await self._ask(tracker, call, credentials, NearestZone)

    async def seed(self, parent: Address, digest: Digest, root: bytes, running: bytes) -> None:
        """Return once ``parent`` runs the torrent of a blob. It may have to hash the blob first."""
        call = SeedCall(digest=digest, root=root, running=running)
        await self._last_reply(parent, call, ANONYMOUS)

    async def stream(
        self, node: Address, call: Call, credentials: Credentials
    ) -> AsyncGenerator[Reply]:
        """Wait for a slot at ``node``, then as `replies`."""
        async with (
            self.limit.slot(node) as slot,
            aclosing(self.replies(slot, call, credentials)) as replies,
        ):
            async for reply in replies:
                yield reply

    async def replies(
        self, slot: Slot, call: Call, credentials: Credentials
    ) -> AsyncGenerator[Reply]:
        """Make a call to the node of ``slot``, and yield its replies. Closing ends the call.

        A `Header` has the address at which the node has answered.
        """
        node = slot.node
        call = replace(
            call,
            versions=SPOKEN,
            node_id=self._node_id,
            authorization=authorization_of(credentials).encode("utf-8", "surrogateescape"),
            served_elsewhere=self.refusals.take_reports(node),
            url_checksum=self._url_checksum(call.origin),
        )
        with self._translated(node):
            async with self.health.timeout(node):
                response = await self._post(node, call)
        async with response, aclosing(self._replies(node, response)) as replies:
            async for reply in replies:
                self.limit.answered(slot)
                yield reply

    async def _replies(self, node: Address, response: _Response) -> AsyncGenerator[Reply]:
        self.incompatible.check(str(node), response.headers)
        if response.status != 200:
            raise Unavailable(f"node {node} is no seeder: it answers {response.status}")
        unread = bytearray()
        while line := await self._read_line(node, response, unread):
            reply = self._decode(node, line)
            if isinstance(reply, Error | Referral):
                await _wait_for_end(response)
            if isinstance(reply, Error):
                raise self.trust.accept_error(reply.exception())
            if isinstance(reply, Heartbeat) and reply.is_overloaded:
                self.health.note_overloaded(node)
            if isinstance(reply, Header) and (server := response.server) is not None:
                dialled = replace(reply.node, host=server.host, port=server.port)
                reply = replace(reply, node=dialled)
            yield reply

    async def _ask[R: Reply](
        self, node: Address, call: Call, credentials: Credentials, kind: type[R]
    ) -> R:
        reply = await self._last_reply(node, call, credentials)
        if not isinstance(reply, kind):
            raise Unavailable(f"seeder {node} sent no {kind.__name__}")
        return reply

    async def _last_reply(
        self, node: Address, call: Call, credentials: Credentials
    ) -> Reply | None:
        last = None
        name = f"seeder {call.PATH.rpartition('/')[2]}"
        try:
            with span(name, "client", peer_attributes(node)):
                async with (
                    asyncio.timeout(None) as limit,
                    aclosing(self.stream(node, call, credentials)) as replies,
                ):
                    async for reply in replies:
                        if not isinstance(reply, Heartbeat):
                            last = reply
                        if limit.when() is None or self._is_excused(reply):
                            limit.reschedule(asyncio.get_running_loop().time() + CALL_TIMEOUT_S)
        except TimeoutError:
            raise Unavailable(f"seeder {node} has no answer after {CALL_TIMEOUT_S:g} s") from None
        return last

    def _is_excused(self, reply: Reply) -> bool:
        is_busy = isinstance(reply, Heartbeat) and (reply.is_queued or reply.is_overloaded)
        return is_busy and self.trust.believes_nodes

    async def _post(self, node: Address, call: Call) -> _Response:
        """Every call may be repeated, so one on a connection that has just ended is."""
        try:
            body = msgspec.json.encode(call)
        except UnicodeError as error:
            raise Unavailable(f"a request that is not Unicode cannot go to {node}") from error
        url = f"{'https' if self._identity else 'http'}://{node}{call.PATH}"
        headers = {"Content-Type": "application/json", **trace_headers()}
        if identifier := request_id.get():
            headers[REQUEST_ID_HEADER] = identifier

        async def post() -> aiohttp.ClientResponse:
            if self._session.closed:  # a request that several clients share may outlast them
                raise Unavailable("this node is stopping")
            return await self._session.post(url, data=body, headers=headers, allow_redirects=False)

        try:
            response = await post()
        except aiohttp.ClientError as error:
            if not is_disconnection(error):
                raise
            response = await post()
        assert isinstance(response, _Response)
        return response

    async def _read_line(self, node: Address, response: _Response, unread: bytearray) -> bytes:
        """The next line, with its end; empty after the last one."""
        if b"\n" not in unread and not response.content.at_eof():
            with self._translated(node):
                async with self.health.timeout(node):
                    await self._receive_line(node, response, unread)
        length = unread.find(b"\n") + 1
        if unread and not length:
            raise Unavailable(f"seeder {node} sent a broken reply: it is cut")
        line = bytes(unread[:length])
        del unread[:length]
        return line

    async def _receive_line(self, node: Address, response: _Response, unread: bytearray) -> None:
        """Add to ``unread`` until it has the end of a line, or the response ends."""
        while more := await response.content.readany():
            self.health.heard(node)
            unread += more
            if b"\n" in more:
                return
            if len(unread) > MAX_REPLY:
                raise Unavailable(f"seeder {node} sent a reply of more than {MAX_REPLY} bytes")

    def _decode(self, node: Address, line: bytes) -> Reply:
        """An unknown reply counts as a heartbeat, so the caller can give up on endless ones."""
        try:
            reply = decode_reply(line) or Heartbeat()
        except Malformed as error:
            raise Unavailable(f"seeder {node} sent a broken reply: {error}") from error
        return reply if isinstance(reply, Error) else self.trust.accept(reply)

    @contextmanager
    def _translated(self, node: Address) -> Iterator[None]:
        silence = clock.Stopwatch()
        try:
            yield
        except (aiohttp.ClientError, OSError) as error:  # a `TimeoutError` is an `OSError`
            text = f"seeder {node} does not answer: {_reason(error)}"
            is_cut = isinstance(error, aiohttp.ClientPayloadError)
            if is_cut and silence.elapsed_s < MAX_HEARTBEAT_S:
                raise CallInterrupted(text) from error  # the next call tells whether it is dead
            failure = Unreachable(text)
            self.health.note_unreachable(node, failure)
            raise failure from error


async def _wait_for_end(response: _Response) -> None:
    """The end follows the last reply at once. Without it, the connection cannot be used again."""
    with suppress(aiohttp.ClientError, OSError):
        async with asyncio.timeout(_END_S):
            await response.content.wait_eof()


def _reason(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientPayloadError | aiohttp.ServerDisconnectedError):
        return "the connection was closed"
    return error_text(error)
