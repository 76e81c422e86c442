"""Answers calls: who may ask about what, heartbeats, errors and spans."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec import Struct, field
from msgspec.structs import replace

from eagle_node.common import clock, json
from eagle_node.common.errors import EagleError, NotConfigured, Unavailable
from eagle_node.common.net import is_host_local, is_of_this_host, peer_address
from eagle_node.common.tasks import background, monotonic
from eagle_node.common.tracing import (
    REQUEST_ID_HEADER,
    TRACE_HEADERS,
    note,
    request_id,
    serving,
    valid_request_id,
)
from eagle_node.common.wire import SPOKEN_HEADERS, common_version
from eagle_node.config.values import RegistryConfig
from eagle_node.peer.protocol import (
    HEARTBEAT_S,
    MAX_CALL,
    MAX_HEARTBEAT_S,
    BlobName,
    Call,
    Error,
    Heartbeat,
    Reply,
    encode_reply,
)
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import ANONYMOUS, Credentials, forwarded_credentials
from eagle_node.registry.endpoints import has_client_certificate
from eagle_node.registry.files import FileRef
from eagle_node.registry.names import (
    BadName,
    BlobRef,
    Repository,
    parse_registry,
    parse_repository_name,
)
from eagle_node.security.trust import Trust

if TYPE_CHECKING:
    from eagle_node.common.otel import Tracer

Replies = AsyncGenerator[Reply]
"""The replies to one call. An `EagleError` is raised again at the caller."""
_FIRST_HEARTBEAT_S = 0.05
"""The caller's further calls wait for the first reply (`CallLimit`). With this delay, a caller
starts 160 slow calls a second, and a quick call needs no heartbeat."""
_TICK_S = 0.8 * HEARTBEAT_S
"""Heartbeats with progress come before the server sends empty ones."""
_CALLS_PER_TICK = 500
"""So many heartbeats in each tick take a sixth of a core."""
_MAX_TICKS = int(MAX_HEARTBEAT_S / _TICK_S)
"""Ticks between two heartbeats of a call."""


class HeartbeatPace:
    """Spaces the heartbeats of a node that has many ``open_calls``. No I/O.

    Those of 3,000 calls would take all its time, so that none of them would end.
    """

    def __init__(self) -> None:
        self.open_calls = 0

    @property
    def interval_s(self) -> float:
        """The longest time without a reply to a call."""
        return HEARTBEAT_S + (self._ticks - 1) * _TICK_S

    @property
    def progress_s(self) -> float:
        """The time between two heartbeats that tell a call's progress."""
        return self._ticks * _TICK_S

    def next_at(self, host: str, now: float) -> float:
        """When the calls of ``host`` next tell their progress, all in one packet."""
        tick = int(now // _TICK_S) + 1
        return (tick + (hash(host) - tick) % self._ticks) * _TICK_S

    @property
    def _ticks(self) -> int:
        return min(_MAX_TICKS, 1 + self.open_calls // _CALLS_PER_TICK)


class Caller(Struct, frozen=True):
    """A calling node, and its client's credentials. Its methods parse what it names.

    They raise `BadName`, or `Unavailable` if the caller must ask the registry itself.
    """

    host: str
    """Its IP address."""
    credentials: Credentials = ANONYMOUS
    trust: Trust = Trust.CONFIGURED
    registries: Sequence[RegistryConfig] = ()
    """Those of this node."""
    pace: HeartbeatPace = field(default_factory=HeartbeatPace)

    def next_heartbeat(self) -> float:
        """When (`monotonic`) a call that waits should next tell its progress."""
        return self.pace.next_at(self.host, monotonic())

    def registry(self, name: str) -> str:
        """A registry that this node may ask for the caller. Raises as the class says."""
        if is_host_local(name) and not is_of_this_host(self.host):
            raise Unavailable(f"{name} is another registry on each host: ask it directly")
        registry = parse_registry(name)
        if not self.trust.knows_callers and has_client_certificate(self.registries, registry):
            why = "without a cluster key, a seeder uses its client certificate for nobody else"
            raise Unavailable(f"{registry}: {why}")
        return registry

    def repository(self, registry: str, name: str) -> Repository:
        """A repository of such a registry."""
        return Repository(self.registry(registry), parse_repository_name(name))

    def file(self, registry: str, url_path: str) -> FileRef:
        """A file of such a server. Raises `BadName` for a malformed path."""
        if not url_path.startswith("/") or not url_path.isprintable():
            raise BadName(f"{url_path[:200]!r} is not a path")
        return FileRef(self.registry(registry), url_path)

    def blob(self, name: BlobName) -> BlobRef:
        """A blob of such a registry or server."""
        if name.url_path:
            return self.file(name.registry, name.url_path).blob(name.digest)
        return BlobRef(self.repository(name.registry, name.repository), name.digest)


class CallServer(Struct, frozen=True):
    """Adds calls to ``app``, which checks the cluster key."""

    app: web.Application
    trust: Trust = Trust.CONFIGURED
    registries: Sequence[RegistryConfig] = ()
    tracer: Tracer | None = None
    registry_client: RegistryClient | None = None
    """Heartbeats tell when it waits for an origin. It learns what callers report of origins."""
    _pace: HeartbeatPace = field(default_factory=HeartbeatPace)

    def add[C: Call](self, kind: type[C], answer: Callable[[C, Caller], Replies]) -> None:
        """Answer calls of this kind. ``answer`` is closed when the caller has gone."""

        async def handle(request: web.Request) -> web.StreamResponse:
            request_id.set(valid_request_id(request.headers.get(REQUEST_ID_HEADER, "")))
            response = _Response(request, self._pace)
            with suppress(ConnectionError):
                answering = self._answer(request, response, kind, answer)
                async with background(answering, name="call") as task:
                    await response.send_heartbeats(until=task)
                    task.result()
            return response.stream

        self.app.router.add_post(kind.PATH, handle)

    async def _answer[C: Call](
        self,
        request: web.Request,
        response: _Response,
        kind: type[C],
        answer: Callable[[C, Caller], Replies],
    ) -> None:
        name = f"seeder {kind.PATH.rpartition('/')[2]}"
        headers = {key: request.headers[key] for key in TRACE_HEADERS if key in request.headers}
        self._pace.open_calls += 1
        try:
            with serving(self.tracer, name, headers, {"http.route": kind.PATH}):
                call = await _read_call(request, kind)
                note({"eagle.request_id": request_id.get(), "eagle.node": call.node_id})
                self._follow_origin(call, response)
                self._require_current_url(call)
                async with aclosing(answer(call, self._caller(request, call))) as replies:
                    async for reply in replies:
                        await response.write(reply)
        except NotConfigured as error:  # the caller would take a 404 for the registry's
            await response.write(Error.of(Unavailable(str(error))))
        except EagleError as error:
            await response.write(Error.of(error))
        finally:
            self._pace.open_calls -= 1

    def _follow_origin(self, call: Call, response: _Response) -> None:
        if (client := self.registry_client) is None:
            return

        def is_origin_slow() -> bool:
            """A silent one may be silent for this node alone, so callers do not wait for it."""
            return client.is_slow(call.origin) and not client.health.is_silent(call.origin)

        response.is_origin_slow = is_origin_slow
        if self.trust.believes_nodes:
            for registry in call.served_elsewhere:
                client.health.reported_served_elsewhere(registry)

    def _require_current_url(self, call: Call) -> None:
        if self.registry_client is not None:
            self.registry_client.endpoints.require_current_url(call.origin, call.url_checksum)

    def _caller(self, request: web.Request, call: Call) -> Caller:
        if (address := peer_address(request.get_extra_info("peername"))) is None:
            raise Unavailable("the caller has gone")
        credentials = forwarded_credentials(call.authorization.decode("utf-8", "surrogateescape"))
        return Caller(address.host, credentials, self.trust, self.registries, self._pace)


async def _read_call[C: Call](request: web.Request, kind: type[C]) -> C:
    if (request.content_length or MAX_CALL + 1) > MAX_CALL:
        raise Unavailable(f"a call needs a Content-Length of at most {MAX_CALL} bytes")
    body = await request.read()
    try:
        common_version(json.decode(body, Call).versions)
        return json.decode(body, kind)
    except ValueError as error:
        raise Unavailable(f"the call is malformed: {error}") from error


class _Response:
    """The lines of one response. Its methods raise `ConnectionError` if the caller has gone."""

    def __init__(self, request: web.Request, pace: HeartbeatPace) -> None:
        self._request = request
        self._pace = pace
        headers = {"Content-Type": "application/x-ndjson", **SPOKEN_HEADERS}
        self.stream = web.StreamResponse(headers=headers)
        self._heartbeat_at = monotonic() + _FIRST_HEARTBEAT_S
        self.is_origin_slow: Callable[[], bool] = lambda: False
        """It is set once the call is read."""

    async def write(self, reply: Reply) -> None:
        if isinstance(reply, Heartbeat) and self.is_origin_slow():
            reply = replace(reply, is_queued=True)
        self._heartbeat_at = monotonic() + self._pace.interval_s
        if isinstance(reply, Heartbeat) and clock.is_overloaded():
            reply = replace(reply, is_overloaded=True)
        await self.stream.prepare(self._request)
        await self.stream.write(encode_reply(reply))

    async def send_heartbeats(self, until: asyncio.Task[None]) -> None:
        while not until.done():
            if (pause_s := self._heartbeat_at - monotonic()) > 0:
                await asyncio.wait([until], timeout=pause_s)
            else:
                await self.write(Heartbeat())
