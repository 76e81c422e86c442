"""The tracker over HTTP: JSON for nodes, announces and scrapes for BitTorrent clients.

JSON errors are RFC 9457 problem documents; announces fail as BEP 3 says, with status 200.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import ssl
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Self, TypeVar

from aiohttp import web
from msgspec import Raw, Struct
from msgspec.structs import replace

from eagle_node.common.dial import is_peer
from eagle_node.common.errors import BadDigest, EagleError, Malformed
from eagle_node.common.http_server import csrf_middleware
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import is_loopback
from eagle_node.common.sqlite import OptionalStore
from eagle_node.common.tasks import Batches, Clock, TaskSet, monotonic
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
    Announcement,
    AnnounceReply,
    CountRequest,
    NodeInfo,
    Plan,
    PlanRequest,
    PreheatTask,
    Summary,
    TaskClaim,
    canonical_ip,
    decode,
    encode,
)
from eagle_node.tracker.postgres import PostgresEngine
from eagle_node.tracker.preheat_tasks import PreheatTasks, owner_of
from eagle_node.tracker.state import (
    MAX_NODES,
    STAND_BACK_S,
    SwarmKey,
    TrackerState,
    key_of,
)
from eagle_node.tracker.storage import Engine, HolderStorage, SqliteEngine

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler

log = logging.getLogger(__name__)


class Caller(Struct, frozen=True, kw_only=True):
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
    """Remembers from where each node announces itself.

    The first caller counts until it has been silent too long: another one that claims the same node
    meanwhile does not speak for it.
    """

    def __init__(self) -> None:
        self._known: BoundedDict[NodeId, tuple[Caller, float]] = BoundedDict(MAX_NODES)

    def announced(self, node: NodeId, caller: Caller, now: float, until: float) -> None:
        """A node has told what it holds, and may now be silent until then."""
        known = self._known.get(node)
        if known is None or now > known[1] or caller.is_same(known[0]):
            self._known[node] = caller, until

    def speaks_for(self, node: NodeId, caller: Caller, now: float) -> bool:
        """Whether ``caller`` is where the node has announced itself from."""
        known = self._known.get(node)
        return known is not None and now <= known[1] and caller.is_same(known[0])


_MISSED_INTERVALS = 2
"""Announcements that a node may miss before another caller can take its id."""
_SWEEPS = 4
"""Looks for nodes that are gone, per interval."""
_NEAREST = 16
"""Holders that one node is told of."""
_BIG = 64 << 10
"""Bodies above this many bytes are parsed off the event loop."""
_MOST_NOTED = 1024
Watched = tuple[SwarmKey, NodeId]
"""A downloader and its blob."""
T = TypeVar("T")


class TrackerServer:
    """Who holds what, and who should take it from whom.

    ``async with`` opens its table; `app` serves nodes and BitTorrent clients. Without
    ``--tracker-store`` and a ``database_path``, holdings are in memory only; ``clock`` gives
    monotonic seconds.
    """

    def __init__(
        self,
        config: Config,
        metrics: Metrics,
        database_path: Path | None,
        clock: Clock = monotonic,
    ) -> None:
        self._interval_s = config.announce_interval
        self._metrics = metrics
        self._clock = clock
        self._is_shared = bool(config.tracker_store)
        """Other trackers use the same tables."""
        engine: Engine = SqliteEngine(database_path)
        if config.tracker_store:
            engine = PostgresEngine(config.tracker_store)
        self._table = HolderStorage(engine)
        self._state = TrackerState(interval_s=config.announce_interval)
        self._external_clients = ExternalClients()
        self._order = asyncio.Lock()
        """Held while table and state take in the same thing, so that they do so in one order."""
        self._announcements: Batches[Announcement, bool] = Batches(self._take_in)
        self._watchers: dict[Watched, asyncio.Event] = {}
        self._summaries: dict[NodeId, tuple[str, float]] = {}
        """What live nodes have told of themselves, and when."""
        self._alive: set[NodeId] = set()
        """Nodes that have called, of which trackers that share the table have not been told."""
        self._gone: set[NodeId] = set()
        """Nodes that the state has forgotten, and the table not yet."""
        self._optional = OptionalStore("who holds what")
        self._preheat_tasks = PreheatTasks(lambda node_id: self._state.node(node_id) is not None)
        self._callers = Callers()
        self._moved: BoundedDict[NodeId, None] = BoundedDict(_MOST_NOTED)
        """Nodes of which it was told that they call from another address than they name."""
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._table)
            nodes = await self._optional.attempt(self._table.nodes())
            self._state.restore(nodes or (), self._clock())
            tasks = await stack.enter_async_context(TaskSet())
            tasks.spawn(self._sweep(), name="tracker expiry", essential=True)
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
        """Peers for a node that downloads a blob, per stripe and parent first.

        One that names the revision it has got waits for another, `LONG_POLL_S` at the most.
        """
        self._state.check_space(request.node)
        key = key_of(request)
        await self._load(key)
        if self._state.lets_others_in(request):
            await asyncio.sleep(STAND_BACK_S)
        plan = self._state.plan(request, self._clock())
        self._wake(but=(key, request.node.node_id))
        if plan.revision == request.after:
            await self._changes((key, request.node.node_id))
            plan = self._state.current_plan(request, self._clock())
        return plan

    async def announce(self, announcement: Announcement) -> bool:
        """Take in what a node holds; whether it should say everything that it holds."""
        self._state.check_space(announcement.node)
        if self._table.is_stored(announcement):
            want_full = self._state.announce(announcement, self._clock())
            self._alive.add(announcement.node.node_id)
        else:
            want_full = await self._announcements.ask(announcement)
        want_full |= self._table.lacks(announcement)
        if announcement.summary:
            self._summaries[announcement.node.node_id] = announcement.summary, self._clock()
        self._wake()
        return want_full

    async def _take_in(self, announcements: Sequence[Announcement]) -> list[bool]:
        """Store them in one transaction; plans follow them even if that fails."""
        async with self._order:
            try:
                await self._table.apply(*announcements)
            finally:
                wanted = [self._state.announce(each, self._clock()) for each in announcements]
        return wanted

    async def holders(self, digest: Digest, group: str, near: str = "") -> list[Raw]:
        """The live nodes of ``group`` that have a blob, or parts of it: a `Holder` each.

        ``near``, a node's id: some only, the nearest to it first.
        """
        rows = await (
            self._table.near_holders(digest, NodeId(near), group, _NEAREST)
            if near
            else self._table.holders(digest)
        )
        is_live = self._state.is_live
        found = [row.holder for row in rows if row.group == group and is_live(row.node_id)]
        return found[:_NEAREST] if near else found

    async def expire(self) -> None:
        """Forget nodes and other clients that missed two intervals."""
        self._external_clients.expire(self._clock() - _MISSED_INTERVALS * self._interval_s)
        async with self._order:
            self._gone.update(self._state.expire(self._clock()))
            for node_id in self._gone:
                self._summaries.pop(node_id, None)
            self._wake()
            alive, self._alive = self._alive, set()
            if self._is_shared:
                await self._optional.attempt(self._table.keep(alive))
            self._gone = {node_id for node_id in self._gone if not self._state.node(node_id)}
            if self._gone:
                forgotten = await self._optional.attempt(self._table.forget(self._gone))
                if forgotten is not None:
                    self._gone.clear()

    async def _answer_plan(self, request: web.Request) -> web.Response:
        asked = await _decoded(request, PlanRequest)
        asked = replace(asked, node=self._placed(asked.node, request))
        plan = await self.plan(asked)
        log.debug(
            "%s: plan for %s:%d: %s%s",
            asked.digest,
            asked.node.host,
            asked.node.port,
            " / ".join(
                ", ".join(f"{peer.host}:{peer.port}" for peer in peers) for peers in plan.stripes
            )
            or "nobody",
            f", {len(asked.failed)} failed" if asked.failed else "",
        )
        self._metrics.tracker_plans.inc()
        return _json(plan)

    async def _announce_blobs(self, request: web.Request) -> web.Response:
        announcement = await _decoded(request, Announcement)
        announcement = replace(announcement, node=self._placed(announcement.node, request))
        want_full = await self.announce(announcement)
        now = self._clock()
        until = now + _MISSED_INTERVALS * self._state.interval_s
        self._callers.announced(announcement.node.node_id, Caller.of(request), now, until)
        preheat_tasks = self._preheat_tasks.waits_for(announcement.node.node_id)
        gauges = self._state.gauges_for(announcement.node.node_id, self._clock())
        return _json(
            AnnounceReply(
                want_full=want_full,
                preheat_tasks=preheat_tasks,
                gauges=gauges,
                interval_s=self._state.interval_s,
            )
        )

    def _placed(self, node: NodeInfo, request: web.Request) -> NodeInfo:
        """The node at an address that others may be sent to.

        A caller on loopback is believed. Others are where they call from, unless they have shown
        that they know the cluster key and name an address that can be another host's.
        """
        caller = canonical_ip((request.remote or "0.0.0.0").partition("%")[0])
        if is_loopback(caller) or (request.secure and is_peer(node.host, caller)):
            return node
        if node.host != caller and node.node_id not in self._moved:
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
        return _json(self._state.nodes())

    async def _answer_summaries(self, _: web.Request) -> web.Response:
        now = self._clock()
        return _json(
            [
                Summary(node_id=node_id, text=text, age_s=round(now - told, 1))
                for node_id, (text, told) in self._summaries.items()
            ]
        )

    async def _add_task(self, request: web.Request) -> web.Response:
        preheat_task = await _decoded(request, PreheatTask)
        self._check_caller(request, owner_of(preheat_task.id))
        reports = self._preheat_tasks.leave(preheat_task, self._clock())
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
        """Refuse who speaks for another node: preheat jobs are told what is reported here."""
        if not self._callers.speaks_for(node, Caller.of(request), self._clock()):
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
        return _json(await self._table.count_holders(asked.digests))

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

    async def _load(self, key: SwarmKey) -> None:
        if self._state.is_loaded(key):
            return
        async with self._order:
            if not self._state.is_loaded(key):
                rows = await self._optional.attempt(self._table.holders(key[1]))
                self._state.load(key, rows or (), self._clock())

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

    def _wake(self, but: Watched | None = None) -> None:
        for watched in self._state.take_changed() - {but}:
            if (changed := self._watchers.pop(watched, None)) is not None:
                changed.set()

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s / _SWEEPS)
            await self.expire()


async def _decoded(request: web.Request, kind: type[T]) -> T:
    """The message in a request's body."""
    body = await request.read()
    return await asyncio.to_thread(decode, body, kind) if len(body) > _BIG else decode(body, kind)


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
