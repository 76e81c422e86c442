"""The tracker over HTTP: JSON for nodes, announces and scrapes for BitTorrent clients.

JSON errors are RFC 9457 problem documents; announces fail as BEP 3 says, with status 200.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Self

from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.dial import is_peer
from eagle_node.common.errors import BadDigest, EagleError, Finding, Malformed, Unavailable, warning
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.http_server import csrf_middleware, json_response
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, error_text, is_loopback
from eagle_node.common.tasks import Clock, TaskSet, monotonic, wait_for_event
from eagle_node.common.ticks import until_tick
from eagle_node.common.values import BoundedDict, Digest, NodeId, parse_digest
from eagle_node.common.wire import SPOKEN_HEADERS, common_version, versions_in
from eagle_node.config.config import Config
from eagle_node.tracker.bittorrent import ExternalClients
from eagle_node.tracker.messages import (
    LONG_POLL_S,
    MAX_BODY,
    MAX_TRACKERS,
    Announcement,
    AnnounceReply,
    CountReply,
    CountRequest,
    LagReport,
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
from eagle_node.tracker.nodes import SwarmKey
from eagle_node.tracker.postgres import PostgresEngine
from eagle_node.tracker.preheat_tasks import PreheatTasks, owner_of
from eagle_node.tracker.state import (
    MAX_NODES,
    MISSED_INTERVALS,
    SLOW_NODE_DELAY_S,
    Holding,
    TrackerState,
    key_of,
)
from eagle_node.tracker.storage import HolderStorage
from eagle_node.tracker.tables import SqliteEngine

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler

log = logging.getLogger(__name__)
_SWEEPS = 4
"""Checks for expired nodes in each interval."""
_MAX_HOLDERS = 16
"""Holders in one answer."""
_COUNT_S = 1.5
"""How long the database may count holders: nodes wait 2 s."""
_IDLE_S = 15.0
"""Nodes close idle connections after this (aiohttp). Until then one with TLS takes 100 KB."""
_REGISTER_S = 3.0
"""How often a tracker renews its entry in a shared database."""
_REPORTS_PER_S = 100
"""Reports of progress that a tracker asks for, from all nodes. They take a tenth of a core."""
_MAX_LISTED = 50_000
_MAX_SUMMARIES = 10_000
"""More nodes, or summaries, do not fit into one answer."""
_LONG_ANNOUNCEMENT = 4 << 10
_LARGE_BODY = 64 << 10
"""Bodies above this many bytes are parsed off the event loop."""
_MAX_LOGGED = 1024
_MAX_MOVES = 4096
"""Changes of addresses that are remembered."""


class Caller(Struct, frozen=True, gc=False):
    """The other end of a connection."""

    host: str
    certificate: str
    """SHA-256 of the certificate that it has shown; empty without a cluster key."""

    @classmethod
    def of(cls, request: web.Request) -> Self:
        """The sender of ``request`` by its connection, whatever the request says of itself."""
        tls = request.get_extra_info("ssl_object")
        shown = tls.getpeercert(binary_form=True) if tls is not None else None
        return cls(request.remote or "", hashlib.sha256(shown).hexdigest() if shown else "")

    def is_same(self, other: Caller) -> bool:
        """Whether both are one node: a restart changes its certificate, a move its address."""
        has_same_certificate = self.certificate != "" and self.certificate == other.certificate
        return self.host == other.host or has_same_certificate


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
        self._state = TrackerState(interval_s=self._interval_s)
        self._nodes = self._state.nodes
        self._external_clients = ExternalClients(self._nodes.listeners, self._interval_s)
        self._preheat_tasks = PreheatTasks(self._nodes.by_id)
        self._long_announcements = asyncio.Lock()
        """Admits one in each turn of the event loop, so that look-ups do not wait for all."""
        self._long_polls: dict[tuple[SwarmKey, NodeId], asyncio.Event] = {}
        self._summaries: dict[NodeId, tuple[str, float]] = {}
        """Each node's latest summary, and its time."""
        self._callers = ExpiringDict[NodeId, Caller](MAX_NODES, clock=clock)
        """Where each node announces from. No other caller can take its id meanwhile."""
        self._logged_addresses: BoundedDict[NodeId, None] = BoundedDict(_MAX_LOGGED)
        """Nodes that were logged for calling from another address than they advertise."""
        self._left_addresses = ExpiringDict[tuple[NodeId, str, int], None](_MAX_MOVES, clock=clock)
        """Hosts and ports that ids have just left. A return shows a second node."""
        self._look_up_failure = (-math.inf, "")
        """When a look-up has last failed, and why."""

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
            middlewares=[_problems, _versions, csrf_middleware(names)],
            client_max_size=MAX_BODY,
        )
        app.router.add_get("/announce", self._bittorrent_announce, allow_head=False)
        app.router.add_get("/scrape", self._bittorrent_scrape, allow_head=False)
        app.router.add_post("/v1/plan", self._plan)
        app.router.add_post("/v1/lag", self._report_lag)
        app.router.add_post("/v1/announce", self._announce)
        app.router.add_get("/v1/holders/{digest}", self._holders)
        app.router.add_post("/v1/holders/count", self._count_holders)
        app.router.add_get("/v1/nodes", self._list_nodes)
        app.router.add_get("/v1/summaries", self._list_summaries)
        app.router.add_post("/v1/preheat-tasks", self._add_task)
        app.router.add_post("/v1/preheat-tasks/claim", self._claim_tasks)
        app.router.add_post("/v1/preheat-tasks/cancel", self._cancel_task)
        app.router.add_get("/healthz", _healthz)
        app.on_shutdown.append(self._end_all_long_polls)
        return app

    async def plan(self, request: PlanRequest) -> Plan:
        """The plan of a downloader. With ``known_revision`` it waits `LONG_POLL_S` for a change."""
        state = self._state
        key = key_of(request)
        state.check_limits(request.node)
        if state.is_outdated(request):
            return state.current_plan(request)
        if not state.has_plan(request):
            state.load(key, (), self._clock())  # announcements reach the swarm during the look-up
            state.load(key, await self._look_up(request.digest, request.node), self._clock())
            if state.should_delay(request):
                await asyncio.sleep(SLOW_NODE_DELAY_S)
        plan = state.plan(request, self._clock())
        poll = (key, request.node.node_id)
        self._end_long_polls(but=poll)
        if plan.revision != request.known_revision:
            return plan
        changed = self._long_polls.setdefault(poll, asyncio.Event())
        try:
            await wait_for_event(changed, LONG_POLL_S)
        finally:
            if self._long_polls.get(poll) is changed:
                del self._long_polls[poll]
                changed.set()  # a repetition of this poll would hear of no change any more
        return state.current_plan(request)

    async def announce(self, announcement: Announcement) -> bool:
        """Apply an announcement; whether the node should send a full one."""
        self._state.check_limits(announcement.node)
        resend_all = self._state.announce(announcement, self._clock())
        if announcement.summary:
            self._summaries[announcement.node.node_id] = announcement.summary, self._clock()
        others = self._nodes.others_at(announcement.node)
        self._forget([each.info.node_id for each in others if each.is_replaced])
        self._end_long_polls()
        has_missed = await self._storage.apply(announcement)
        return has_missed or resend_all

    async def expire(self) -> None:
        """Forget nodes and other clients that missed two intervals, and abandoned tasks."""
        self._preheat_tasks.expire(self._clock())
        self._external_clients.expire(self._clock() - MISSED_INTERVALS * self._interval_s)
        while expired := self._state.expire(self._clock()):
            self._forget(expired)
            self._end_long_polls()
            await asyncio.sleep(0)

    def problems(self) -> Iterator[Finding]:
        """A database that takes no writes, or has failed a look-up in the last interval."""
        failure = self._storage.write_failure
        failed_at, reason = self._look_up_failure
        if not failure and self._clock() - failed_at < self._interval_s:
            failure = reason
        if failure:
            place = "PostgreSQL and --tracker-store" if self._shared else "the disk of --data-dir"
            yield warning(
                "tracker",
                f"the tracker cannot use its table: {failure}",
                f"check {place}; meanwhile hosts may ask a seeder for layers that peers have",
            )

    def zone_of(self, node_id: str) -> str | None:
        """The zone of a live node; None if there is no such node."""
        record = self._nodes.by_id.get(NodeId(node_id))
        return None if record is None else record.info.zone

    def _forget(self, nodes: Sequence[NodeId]) -> None:
        """Drop the holdings and the summaries of nodes that are gone."""
        self._storage.forget(nodes)
        for node_id in nodes:
            self._summaries.pop(node_id, None)

    async def _plan(self, request: web.Request) -> web.Response:
        asked = self._with_checked_address(await _decoded(request, PlanRequest), request)
        plan = await self.plan(asked)
        stripes = (", ".join(str(Address(p.host, p.port)) for p in peers) for peers in plan.stripes)
        peers = " / ".join(stripes) or ("nobody" if plan.stripes else "it has finished")
        if asked.stalled:
            peers += f", {len(asked.stalled)} stalled"
        node = Address(asked.node.host, asked.node.port)
        log.debug("%s: plan for %s: %s", asked.digest, node, peers)
        self._metrics.tracker_plans.inc()
        return _json(plan)

    async def _report_lag(self, request: web.Request) -> web.Response:
        report = await _decoded(request, LagReport)
        self._check_caller(request, report.parent)
        self._state.report_lag(report)
        self._end_long_polls()
        return _json(None)

    async def _announce(self, request: web.Request) -> web.Response:
        if len(await request.read()) > _LONG_ANNOUNCEMENT:
            async with self._long_announcements:
                await asyncio.sleep(0)
        sent = await _decoded(request, Announcement)
        announcement = self._with_checked_address(sent, request)
        duplicate = self._find_duplicate(sent.node) if announcement is sent else None
        resend_all = await self.announce(announcement)
        node_id = announcement.node.node_id
        now = self._clock()
        interval_s = self._state.interval_s
        caller = Caller.of(request)
        owner = self._callers.get(node_id)
        if owner is None or owner.is_same(caller):
            self._callers.set(node_id, caller, ttl_s=MISSED_INTERVALS * interval_s)
        reply = AnnounceReply(
            resend_all=resend_all,
            has_preheat_tasks=self._preheat_tasks.waits_for(node_id),
            probe_targets=self._state.probe_targets(node_id, now),
            interval_s=interval_s,
            trackers=self._trackers,
            duplicate=duplicate,
            progress_interval_s=min(interval_s, self._reporting_nodes() / _REPORTS_PER_S),
        )
        response = _json(reply)
        if interval_s > _IDLE_S and not (announcement.blobs or resend_all):
            response.force_close()
        return response

    def _reporting_nodes(self) -> int:
        """An estimate. A node polls for about three layers, which about three trackers share."""
        return max(len(self._long_polls), self._preheat_tasks.target_count)

    def _find_duplicate(self, node: NodeInfo) -> TrackerAddress | None:
        """The other address of an id that returns to an address which it has just left."""
        record = self._nodes.by_id.get(node.node_id)
        if record is None or record.info.address == node.address:
            return None
        other = record.info
        ttl_s = MISSED_INTERVALS * self._state.interval_s
        self._left_addresses.set((node.node_id, other.host, other.port), None, ttl_s=ttl_s)
        if (node.node_id, node.host, node.port) not in self._left_addresses:
            return None
        return TrackerAddress(other.host, other.port)

    async def _holders(self, request: web.Request) -> web.Response:
        """The live holders of a blob in ``group``, nearest to the node ``near``."""
        digest = parse_digest(request.match_info["digest"])
        group = request.query.get("group", "")
        near = NodeId(request.query.get("near", ""))
        if (record := self._state.record_in(group, near)) is not None:
            node = record.info
        else:
            node = NodeInfo(node_id=near, host="0.0.0.0", port=1, group=group)
        found = await self._look_up(digest, node)
        unreachable = self._nodes.unreachable
        live = [h.holder for h in found if h.group == group and h.node_id not in unreachable]
        return _json(live[:_MAX_HOLDERS])

    async def _count_holders(self, request: web.Request) -> web.Response:
        asked = await _decoded(request, CountRequest)
        try:
            async with asyncio.timeout(_COUNT_S):
                return _json(CountReply(await self._storage.count_holders(asked.digests)))
        except (Unavailable, TimeoutError) as error:
            raise web.HTTPFailedDependency(text=f"its database: {error_text(error)}") from error

    async def _list_nodes(self, _: web.Request) -> web.Response:
        _check_count(len(self._nodes.by_id), _MAX_LISTED)
        return _json([each.info for each in self._nodes.by_id.values() if not each.is_replaced])

    async def _list_summaries(self, _: web.Request) -> web.Response:
        _check_count(len(self._summaries), _MAX_SUMMARIES)
        now = self._clock()
        known = self._summaries.items()
        return _json([Summary(node_id=n, text=t, age_s=round(now - at, 1)) for n, (t, at) in known])

    async def _add_task(self, request: web.Request) -> web.Response:
        task = await _decoded(request, PreheatTask)
        self._check_caller(request, owner_of(task.id))
        if (reports := self._preheat_tasks.add(task, self._clock())) is None:
            raise web.HTTPServiceUnavailable(text="too many preheat tasks wait here")
        return _json(reports)

    async def _claim_tasks(self, request: web.Request) -> web.Response:
        claim = await _decoded(request, TaskClaim)
        self._check_caller(request, claim.node_id)
        return _json(self._preheat_tasks.claim(claim.node_id, claim.reports, self._clock()))

    async def _cancel_task(self, request: web.Request) -> web.Response:
        task_id = await _decoded(request, str)
        self._check_caller(request, owner_of(task_id))
        self._preheat_tasks.cancel(task_id)
        return _json(None)

    async def _bittorrent_announce(self, request: web.Request) -> web.Response:
        self._metrics.tracker_announces.inc()
        remote = request.remote or ""
        now = self._clock()
        reply = self._external_clients.announce(_raw_query(request), remote, now)
        return web.Response(body=reply, content_type="text/plain")

    async def _bittorrent_scrape(self, request: web.Request) -> web.Response:
        reply = self._external_clients.scrape(_raw_query(request))
        return web.Response(body=reply, content_type="text/plain")

    def _with_checked_address[Call: (Announcement, PlanRequest)](
        self, call: Call, request: web.Request
    ) -> Call:
        """The call with an address of its node that peers may dial.

        The advertised address counts for callers on loopback, and with the cluster key if a peer
        can be there. Otherwise the caller's own address counts.
        """
        node = call.node
        host = canonical_ip((request.remote or "0.0.0.0").partition("%")[0])
        if node.host == host or is_loopback(host) or (request.secure and is_peer(node.host, host)):
            return call
        if node.node_id not in self._logged_addresses:
            self._logged_addresses[node.node_id] = None
            log.warning(
                "node %s says that it is at %s and calls from %s: others are sent there, since "
                "without a cluster key anybody could name any address (--advertise, "
                "--cluster-key-file)",
                node.node_id,
                node.host,
                host,
            )
        return replace(call, node=replace(node, host=host))

    def _check_caller(self, request: web.Request, node_id: NodeId) -> None:
        """Refuse a caller that acts for another node."""
        owner = self._callers.get(node_id)
        if owner is None or not owner.is_same(Caller.of(request)):
            raise web.HTTPForbidden(
                text="only the node itself may, after it has announced itself; after a restart at "
                "a new address, that takes two announce intervals"
            )

    async def _look_up(self, digest: Digest, near: NodeInfo) -> list[Holding]:
        """No holders while the database fails: an error would make nodes avoid this tracker."""
        try:
            return await self._storage.holders(digest, near)
        except Unavailable as error:
            log.debug("%s: the stored holders are unknown: %s", digest, error)
            self._look_up_failure = self._clock(), str(error)
            return []

    def _end_long_polls(self, but: tuple[SwarmKey, NodeId] | None = None) -> None:
        """Answer the nodes whose plans have changed."""
        for poll in self._state.take_changed():
            if poll != but and poll in self._long_polls:
                self._long_polls.pop(poll).set()

    async def _end_all_long_polls(self, _app: web.Application) -> None:
        """A server that stops would wait for them."""
        while self._long_polls:
            _, changed = self._long_polls.popitem()
            changed.set()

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

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(until_tick(self._state.interval_s / _SWEEPS))
            await self.expire()


async def _decoded[T](request: web.Request, kind: type[T]) -> T:
    """The message in a request's body."""
    if len(body := await request.read()) > _LARGE_BODY:
        return await asyncio.to_thread(decode, body, kind)
    return decode(body, kind)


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
    except (Malformed, BadDigest) as error:
        return _problem(400, "Bad Request", str(error))
    except EagleError as error:
        return _problem(503, "Service Unavailable", f"this tracker cannot: {error}")
    except web.HTTPError as error:
        return _problem(error.status, error.reason, error.text or error.reason)


@web.middleware
async def _versions(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Other programs than nodes name no versions, and are answered."""
    if (theirs := versions_in(request.headers)) is not None:
        common_version(theirs)
    return await handler(request)


def _problem(status: int, title: str, detail: str) -> web.Response:
    body = encode({"type": "about:blank", "title": title, "status": status, "detail": detail})
    return web.Response(
        status=status, body=body, content_type="application/problem+json", headers=SPOKEN_HEADERS
    )


def _raw_query(request: web.Request) -> str:
    """The query as sent: a parsed URL would take info-hashes for text."""
    return request.raw_path.partition("?")[2]


def _json(message: object) -> web.Response:
    return json_response(message, headers=SPOKEN_HEADERS)
