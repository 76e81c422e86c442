"""The tracker over HTTP: JSON for nodes, announces and scrapes for BitTorrent clients.

JSON errors are RFC 9457 problem documents; announces fail as BEP 3 says, with status 200.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import random
import ssl
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Self, TypeVar

from aiohttp import web
from msgspec import Raw, Struct
from msgspec.structs import replace

from eagle_node.common.dial import is_peer
from eagle_node.common.errors import BadDigest, EagleError, Malformed, Unavailable
from eagle_node.common.http_server import csrf_middleware
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import error_text, is_loopback
from eagle_node.common.tasks import Clock, TaskSet, monotonic
from eagle_node.common.values import BoundedDict, Digest, NodeId, parse_digest
from eagle_node.config.config import Config
from eagle_node.tracker.bittorrent import (
    ExternalClients,
    parse_announce,
    parse_scrape,
    render_announce,
    render_failure,
    render_scrape,
)
from eagle_node.tracker.messages import (
    LONG_POLL_S,
    MAX_BODY,
    MAX_TRACKERS,
    Announcement,
    AnnounceReply,
    CountRequest,
    NodeInfo,
    Plan,
    PlanRequest,
    PreheatTask,
    Summary,
    TaskClaim,
    TrackerAddress,
    canonical_ip,
    decode,
    encode,
)
from eagle_node.tracker.postgres import PostgresEngine
from eagle_node.tracker.preheat_tasks import PreheatTasks, owner_of
from eagle_node.tracker.state import (
    MAX_NODES,
    SLOW_NODE_DELAY_S,
    Holding,
    SwarmKey,
    TrackerState,
    key_of,
)
from eagle_node.tracker.storage import HolderStorage
from eagle_node.tracker.tables import SqliteEngine

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler

log = logging.getLogger(__name__)


class Caller(Struct, frozen=True, kw_only=True, gc=False):
    """The other end of a connection."""

    host: str
    """Its IP address."""
    certificate: str = ""
    """SHA-256 of the certificate that it has shown; empty without a cluster key."""

    @classmethod
    def of(cls, request: web.Request) -> Self:
        """Who sends a request."""
        tls = request.get_extra_info("ssl_object")
        shown = tls.getpeercert(binary_form=True) if isinstance(tls, ssl.SSLObject) else None
        certificate = hashlib.sha256(shown).hexdigest() if shown else ""
        return cls(host=request.remote or "", certificate=certificate)

    def is_same(self, other: Caller) -> bool:
        """Whether both are one node: a restart changes its certificate, a move its address."""
        return self.host == other.host or (
            self.certificate != "" and self.certificate == other.certificate
        )


class Callers:
    """The caller that each node announces from.

    Another caller can take a node's id only after the first one has missed two intervals.
    """

    def __init__(self) -> None:
        self._known: BoundedDict[NodeId, tuple[Caller, float]] = BoundedDict(MAX_NODES)

    def announced(self, node: NodeId, caller: Caller, now: float, until: float) -> None:
        """Record an announcement, which counts until ``until``."""
        record = self._known.get(node)
        if record is None or now > record[1] or caller.is_same(record[0]):
            self._known[node] = caller, until

    def is_caller_of(self, node: NodeId, caller: Caller, now: float) -> bool:
        """Whether ``caller`` is where the node has announced itself from."""
        record = self._known.get(node)
        return record is not None and now <= record[1] and caller.is_same(record[0])


_MISSED_INTERVALS = 2
"""Announcements that a node may miss before another caller can take its id."""
_SWEEPS = 4
"""Checks for expired nodes in each interval."""
_MAX_HOLDERS = 16
"""Holders in one answer."""
_COUNT_S = 1.5
"""How long the database may count holders: nodes wait 2 s."""
_IDLE_S = 15.0
"""Nodes close idle connections after this (aiohttp). Until then one with TLS takes 300 KB."""
_REGISTER_S = 3.0
"""How often a tracker renews its entry in a shared database."""
_MAX_LISTED = 50_000
_MAX_SUMMARIES = 10_000
"""More nodes, or summaries, do not fit into one answer."""
_LONG_ANNOUNCEMENT = 4 << 10
_LARGE_BODY = 64 << 10
"""Bodies above this many bytes are parsed off the event loop."""
_MAX_LOGGED = 1024
Watched = tuple[SwarmKey, NodeId]
"""A downloader and its blob."""
T = TypeVar("T")


class TrackerServer:
    """Answers announcements, look-ups and requests for plans; an async context manager.

    Without ``--tracker-store`` and ``database_path``, holdings are in memory only. ``own_address``
    gives None while this node does not have the tracker role.
    """

    def __init__(
        self,
        config: Config,
        metrics: Metrics,
        database_path: Path | None,
        clock: Clock = monotonic,
        own_address: Callable[[], TrackerAddress | None] = lambda: None,
    ) -> None:
        self._own_address = own_address
        self._interval_s = config.announce_interval
        self._metrics = metrics
        self._clock = clock
        self._shared = PostgresEngine(config.tracker_store) if config.tracker_store else None
        self._trackers: tuple[TrackerAddress, ...] = ()
        """All trackers that share the database."""
        self._storage = HolderStorage(self._shared or SqliteEngine(database_path))
        metrics.tracker_queued.set_function(lambda: self._storage.queued)
        self._state = TrackerState(interval_s=config.announce_interval)
        self._external_clients = ExternalClients()
        self._long_announcements = asyncio.Lock()
        """Admits one in each turn of the event loop, so that look-ups do not wait for all."""
        self._watchers: dict[Watched, asyncio.Event] = {}
        self._summaries: dict[NodeId, tuple[str, float]] = {}
        """Each node's latest summary, and its time."""
        self._preheat_tasks = PreheatTasks(lambda node_id: self._state.node(node_id) is not None)
        self._callers = Callers()
        self._moved: BoundedDict[NodeId, None] = BoundedDict(_MAX_LOGGED)
        """Nodes that were logged for calling from another address than they advertise."""
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._storage)
            try:
                self._state.restore(await self._storage.load_nodes(), self._clock())
            except Unavailable as error:
                log.warning("the tracker starts without its table: %s", error)
            tasks = await stack.enter_async_context(TaskSet())
            tasks.spawn(self._sweep(), name="tracker expiry", essential=True)
            if self._shared is not None:
                tasks.spawn(self._register(self._shared), name="tracker list", essential=True)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    def app(self, names: tuple[str, ...] | None = None) -> web.Application:
        """A fresh application with all routes; ``names`` as for `csrf_error`."""
        app = web.Application(
            middlewares=[_problems, csrf_middleware(names)], client_max_size=MAX_BODY
        )
        app.router.add_get("/announce", self._announce, allow_head=False)
        app.router.add_get("/scrape", self._scrape, allow_head=False)
        app.router.add_post("/v1/plan", self._answer_plan)
        app.router.add_post("/v1/announce", self._announce_blobs)
        app.router.add_get("/v1/holders/{digest}", self._holders)
        app.router.add_post("/v1/holders/count", self._count_holders)
        app.router.add_get("/v1/nodes", self._nodes)
        app.router.add_get("/v1/summaries", self._answer_summaries)
        app.router.add_post("/v1/preheat-tasks", self._add_task)
        app.router.add_post("/v1/preheat-tasks/claim", self._claim_tasks)
        app.router.add_post("/v1/preheat-tasks/cancel", self._cancel_task)
        app.router.add_get("/healthz", _healthz)
        return app

    async def plan(self, request: PlanRequest) -> Plan:
        """The plan of a downloader. With ``known_revision`` it waits `LONG_POLL_S` for a change."""
        self._state.check_limits(request.node)
        key = key_of(request)
        holdings = await self._stored_holders(request)
        self._state.load(key, holdings, self._clock())
        if self._state.should_delay(request):
            await asyncio.sleep(SLOW_NODE_DELAY_S)
            self._state.load(key, (), self._clock())
        plan = self._state.plan(request, self._clock())
        self._wake(exclude=(key, request.node.node_id))
        if plan.revision == request.known_revision:
            await self._changes((key, request.node.node_id))
            plan = self._state.current_plan(request, self._clock())
        return plan

    async def announce(self, announcement: Announcement) -> bool:
        """Apply an announcement; whether the node should send a full one."""
        self._state.check_limits(announcement.node)
        resend_all = self._state.announce(announcement, self._clock())
        if announcement.summary:
            self._summaries[announcement.node.node_id] = announcement.summary, self._clock()
        self._wake()
        return await self._storage.apply(announcement) or resend_all

    async def holders(self, digest: Digest, group: str, near: str = "") -> list[Raw]:
        """The live holders of a blob in ``group``, nearest to the node ``near``, as JSON."""
        node = self._state.node(NodeId(near))
        if node is None or node.group != group:
            node = NodeInfo(node_id=NodeId(near), host="0.0.0.0", port=1, group=group)
        rows, gone = await self._look_up(digest, node), self._state.unreachable
        live = [row.holder for row in rows if row.group == group and row.node_id not in gone]
        return live[:_MAX_HOLDERS]

    async def expire(self) -> None:
        """Forget nodes and other clients that missed two intervals."""
        self._external_clients.expire(self._clock() - _MISSED_INTERVALS * self._interval_s)
        while gone := self._state.expire(self._clock()):
            self._storage.forget(gone)
            for node_id in gone:
                self._summaries.pop(node_id, None)
            self._wake()
            await asyncio.sleep(0)

    async def _answer_plan(self, request: web.Request) -> web.Response:
        asked = await _decoded(request, PlanRequest)
        asked = replace(asked, node=self._with_checked_address(asked.node, request))
        plan = await self.plan(asked)
        log.debug(
            "%s: plan for %s:%d: %s%s",
            asked.digest,
            asked.node.host,
            asked.node.port,
            " / ".join(
                ", ".join(f"{peer.host}:{peer.port}" for peer in peers) for peers in plan.stripes
            )
            or ("nobody" if plan.stripes else "it has finished"),
            f", {len(asked.stalled)} stalled" if asked.stalled else "",
        )
        self._metrics.tracker_plans.inc()
        return _json(plan)

    async def _announce_blobs(self, request: web.Request) -> web.Response:
        if len(await request.read()) > _LONG_ANNOUNCEMENT:
            async with self._long_announcements:
                await asyncio.sleep(0)
        announcement = await _decoded(request, Announcement)
        if (
            node := self._with_checked_address(announcement.node, request)
        ) is not announcement.node:
            announcement = replace(announcement, node=node)
        resend_all = await self.announce(announcement)
        now = self._clock()
        until = now + _MISSED_INTERVALS * self._state.interval_s
        self._callers.announced(announcement.node.node_id, Caller.of(request), now, until)
        preheat_tasks = self._preheat_tasks.waits_for(announcement.node.node_id)
        probe_targets = self._state.probe_targets(announcement.node.node_id, self._clock())
        response = _json(
            AnnounceReply(
                resend_all=resend_all,
                has_preheat_tasks=preheat_tasks,
                probe_targets=probe_targets,
                interval_s=self._state.interval_s,
                trackers=self._trackers,
            )
        )
        if self._state.interval_s > _IDLE_S and not (announcement.blobs or resend_all):
            response.force_close()
        return response

    def _with_checked_address(self, node: NodeInfo, request: web.Request) -> NodeInfo:
        """The node with an address that peers may dial.

        The advertised address counts for callers on loopback, and with the cluster key if a peer
        can be there. Otherwise the caller's own address counts.
        """
        caller = canonical_ip((request.remote or "0.0.0.0").partition("%")[0])
        if (
            node.host == caller
            or is_loopback(caller)
            or (request.secure and is_peer(node.host, caller))
        ):
            return node
        if node.node_id not in self._moved:
            self._moved[node.node_id] = None
            log.warning(
                "node %s says that it is at %s and calls from %s: others are sent there, since "
                "without a cluster key anybody could name any address (--advertise, "
                "--cluster-key-file)",
                node.node_id,
                node.host,
                caller,
            )
        return replace(node, host=caller)

    async def _nodes(self, _: web.Request) -> web.Response:
        _check_count(len(self._state), _MAX_LISTED)
        return _json(self._state.nodes())

    async def _answer_summaries(self, _: web.Request) -> web.Response:
        _check_count(len(self._summaries), _MAX_SUMMARIES)
        now = self._clock()
        return _json(
            [
                Summary(node_id=node_id, text=text, age_s=round(now - at, 1))
                for node_id, (text, at) in self._summaries.items()
            ]
        )

    async def _add_task(self, request: web.Request) -> web.Response:
        preheat_task = await _decoded(request, PreheatTask)
        self._check_caller(request, owner_of(preheat_task.id))
        reports = self._preheat_tasks.add(preheat_task, self._clock())
        if reports is None:
            raise web.HTTPServiceUnavailable(text="too many preheat tasks wait here")
        return _json(reports)

    async def _claim_tasks(self, request: web.Request) -> web.Response:
        claim = await _decoded(request, TaskClaim)
        self._check_caller(request, claim.node_id)
        return _json(self._preheat_tasks.claim(claim.node_id, claim.reports, self._clock()))

    async def _cancel_task(self, request: web.Request) -> web.Response:
        preheat_task_id = await _decoded(request, str)
        self._check_caller(request, owner_of(preheat_task_id))
        self._preheat_tasks.withdraw(preheat_task_id)
        return _json(None)

    def _check_caller(self, request: web.Request, node: NodeId) -> None:
        """Refuse a caller that acts for another node."""
        if not self._callers.is_caller_of(node, Caller.of(request), self._clock()):
            raise web.HTTPForbidden(text="only the node itself may, after it has announced itself")

    async def _holders(self, request: web.Request) -> web.Response:
        try:
            digest = parse_digest(request.match_info["digest"])
        except BadDigest as error:
            raise Malformed(f"digest: {error}") from error
        group = request.query.get("group", "")
        near = request.query.get("near", "")
        return _json(await self.holders(digest, group, near))

    async def _count_holders(self, request: web.Request) -> web.Response:
        asked = await _decoded(request, CountRequest)
        try:
            async with asyncio.timeout(_COUNT_S):
                return _json(await self._storage.count_holders(asked.digests))
        except (Unavailable, TimeoutError) as error:
            raise web.HTTPFailedDependency(text=f"its database: {error_text(error)}") from error

    async def _announce(self, request: web.Request) -> web.Response:
        self._metrics.tracker_announces.inc()
        try:
            announce = parse_announce(_raw_query(request), request.remote or "")
        except Malformed as error:
            return _bencoded(render_failure(str(error)))
        is_offered = self._state.is_node(announce.host, announce.port)
        if not is_offered and announce.info_hash not in self._external_clients:
            return _bencoded(render_failure("unknown torrent"))
        peers, counts = self._external_clients.announce(announce, self._clock())
        return _bencoded(render_announce(announce, peers, counts, self._interval_s))

    async def _scrape(self, request: web.Request) -> web.Response:
        try:
            hashes = parse_scrape(_raw_query(request))
        except Malformed as error:
            return _bencoded(render_failure(str(error)))
        clients = self._external_clients
        return _bencoded(
            render_scrape([(each, clients.count(each)) for each in hashes if each in clients])
        )

    async def _stored_holders(self, request: PlanRequest) -> list[Holding]:
        """The holders near a node that joins a swarm."""
        key = key_of(request)
        if not self._state.is_downloading(key, request.node.node_id):
            self._state.load(key, (), self._clock())  # announcements reach the swarm meanwhile
            return await self._look_up(request.digest, request.node)
        return []

    async def _look_up(self, digest: Digest, near: NodeInfo) -> list[Holding]:
        """No holders while the database fails: an error would make nodes avoid this tracker."""
        try:
            return await self._storage.holders(digest, near)
        except Unavailable as error:
            log.debug("%s: the stored holders are unknown: %s", digest, error)
            return []

    async def _register(self, database: PostgresEngine) -> None:
        """List this tracker in the database, and read the list of all."""
        is_complete = False  # after an outage, the others need a period to list themselves again
        period_s = min(_REGISTER_S, self._interval_s / 2)
        while True:
            try:
                listed = await database.register_tracker(self._own_address(), 3 * period_s)
                if is_complete or not self._trackers:
                    self._trackers = tuple(listed[:MAX_TRACKERS])
                is_complete = True
            except Unavailable:
                is_complete = False
            await asyncio.sleep(period_s * random.uniform(0.8, 1.0))

    async def _changes(self, watched: Watched) -> None:
        """Wait until a plan has changed, or for a while."""
        changed = self._watchers.setdefault(watched, asyncio.Event())
        try:
            async with asyncio.timeout(LONG_POLL_S):
                await changed.wait()
        except TimeoutError:
            pass
        finally:
            if self._watchers.get(watched) is changed:
                del self._watchers[watched]

    def _wake(self, exclude: Watched | None = None) -> None:
        for watched in self._state.take_changed() - {exclude}:
            if (changed := self._watchers.pop(watched, None)) is not None:
                changed.set()

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(self._state.interval_s / _SWEEPS)
            await self.expire()


async def _decoded(request: web.Request, kind: type[T]) -> T:
    """The message in a request's body."""
    body = await request.read()
    return (
        await asyncio.to_thread(decode, body, kind)
        if len(body) > _LARGE_BODY
        else decode(body, kind)
    )


def _check_count(nodes: int, limit: int) -> None:
    if nodes > limit:
        raise web.HTTPUnprocessableEntity(
            text=f"this tracker has {nodes} nodes and lists {limit} at most; "
            "give each --isolation-group trackers of its own"
        )


async def _healthz(_: web.Request) -> web.Response:
    return web.Response(text="ok\n")


@web.middleware
async def _problems(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except Malformed as error:
        return _problem(400, "Bad Request", str(error))
    except EagleError as error:
        return _problem(503, "Service Unavailable", f"this tracker cannot: {error}")
    except web.HTTPException as error:
        if error.status < 400:
            raise
        return _problem(error.status, error.reason, error.text or error.reason)


def _problem(status: int, title: str, detail: str) -> web.Response:
    document = {"type": "about:blank", "title": title, "status": status, "detail": detail}
    return web.Response(
        status=status, body=json.dumps(document), content_type="application/problem+json"
    )


def _raw_query(request: web.Request) -> str:
    """The query as sent: a parsed URL would take info-hashes for text."""
    return request.raw_path.partition("?")[2]


def _json(message: object) -> web.Response:
    return web.Response(body=encode(message), content_type="application/json")


def _bencoded(body: bytes) -> web.Response:
    return web.Response(body=body, content_type="text/plain")
