"""Samples while something moves, reports to a tracker, and answers questions about both."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from time import thread_time

from aiohttp import web
from msgspec.structs import replace

from eagle_node.api.rollouts import PullExplanations, Rollout, Rollouts
from eagle_node.api.server import ApiError
from eagle_node.common import ticks
from eagle_node.common.budget import STALLED, Claim, bytes_of, current_budget
from eagle_node.common.errors import Malformed, Unavailable
from eagle_node.common.http_server import json_response
from eagle_node.common.tasks import Subtasks, monotonic, wait_for_event
from eagle_node.common.values import BoundedDict, Digest, NodeId
from eagle_node.download.download import Download
from eagle_node.download.downloads import Downloads
from eagle_node.download.own_node import OwnNode
from eagle_node.proxy.pulls import Pull
from eagle_node.rollouts.board import Board
from eagle_node.rollouts.explain import RecentPulls
from eagle_node.rollouts.messages import (
    MAX_REPORT_BYTES,
    REPORT_PATH,
    ROLLOUTS_PATH,
    NodeReport,
    ReportReply,
)
from eagle_node.rollouts.progress import WINDOW_S, Progress, Subject
from eagle_node.rollouts.waits import Observer, is_open
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import decode, encode

log = logging.getLogger(__name__)
_FIRST_SAMPLE_S = 0.047
"""The time between samples grows from this to `ticks.SAMPLE_S`. Neither is a multiple of a cgroup's
period of 0.1 s."""
_GROWTH = 1.25
_COST_FACTOR = 200
"""A pause is so many times the CPU time of a sample, so hundreds of downloads get fewer."""
_IDLE_S = 1.0
"""The time between samples while nothing moves, but something is still to be reported."""
_FIRST_REPORT_S = 1.0
_RESTART_S = 30.0
_MAX_NAMES = 256


def serve_board(
    app: web.Application, zone_of: Callable[[str], str | None] = lambda _: None
) -> None:
    """Add the routes of a `Board` to a tracker's ``app``, which checks the cluster key."""
    board = Board(zone_of)
    claims: dict[str, Claim] = {}

    def forget(node_id: str) -> None:
        del claims[node_id]
        board.forget(node_id)

    def charge(node_id: str, host: str) -> None:
        """So a host that reports for thousands of nodes loses its own."""
        if node_id in claims:
            claims[node_id].release()
        claim = current_budget().reports.empty_claim(host, STALLED)
        claim.end = partial(forget, node_id)
        claims[node_id] = claim
        claim.resize(bytes_of(board.kept_of(node_id)))

    async def add(request: web.Request) -> web.Response:
        if (request.content_length or MAX_REPORT_BYTES + 1) > MAX_REPORT_BYTES:
            raise Malformed(f"a report needs a Content-Length of at most {MAX_REPORT_BYTES} bytes")
        report = decode(await request.read(), NodeReport)
        reply = board.add(report, monotonic())
        charge(report.node_id, request.remote or "")
        return json_response(reply)

    async def rollouts(_: web.Request) -> web.Response:
        return json_response(board.rollouts(monotonic()))

    async def rollout(request: web.Request) -> web.Response:
        return json_response(board.rollout(request.match_info["id"], monotonic()))

    app.router.add_post(REPORT_PATH, add)
    app.router.add_get(ROLLOUTS_PATH, rollouts)
    app.router.add_get(ROLLOUTS_PATH + "/{id}", rollout)


class RolloutService:
    """This node's part. Call `follow_pull` for each pull and `note_upload`, and run it as a task.

    ``subject_of`` knows the image of a blob or manifest. Its name leaves this node only if the node
    ``has_key``.
    """

    def __init__(
        self,
        own: OwnNode,
        observer: Observer,
        downloads: Downloads,
        tracker: TrackerClient,
        subject_of: Callable[[Digest], Subject],
        *,
        has_key: bool,
    ) -> None:
        self._own = own
        self._downloads = downloads
        self._tracker = tracker
        self._subject_of = subject_of
        self._has_key = has_key
        self._pulls = RecentPulls(observer, self._name_of)
        self._progress = Progress(observer, self._pulls, subject_of, monotonic())
        self._names: BoundedDict[str, str] = BoundedDict(_MAX_NAMES)
        self._interval_s = ReportReply().interval_s
        self._has_begun = asyncio.Event()
        self._has_news = asyncio.Event()
        downloads.on_start.append(self._follow_download)

    def follow_pull(self, pull: Pull) -> None:
        """A client's pull has begun."""
        self._pulls.follow(pull)
        self._has_begun.set()

    def note_upload(self) -> None:
        """An upload runs, or has just ended."""
        self._has_begun.set()

    async def run(self) -> None:
        """Sample and report until cancelled. A bug in either is logged, and stops no pull."""
        while True:
            try:
                async with Subtasks() as tasks:
                    tasks.start(self._report(), name="roll-out reports")
                    await self._sample()
            except Exception:
                log.exception("roll-outs and explanations of pulls may be incomplete")
            await asyncio.sleep(_RESTART_S)

    def pulls(self) -> PullExplanations:
        """The recent pulls through this node."""
        return PullExplanations(pulls=self._pulls.explanations(monotonic()))

    async def rollouts(self) -> Rollouts:
        """The cluster's roll-outs. Raises `Unavailable` if the tracker does not answer."""
        found = await self._ask(ROLLOUTS_PATH, Rollouts)
        return Rollouts(rollouts=tuple(map(self._named, found.rollouts)))

    async def rollout(self, name: str) -> Rollout:
        """One roll-out with its hosts. Raises `Unavailable`, or `ApiError` if it is unknown."""
        found: Rollout | None = await self._ask(f"{ROLLOUTS_PATH}/{name}", Rollout | None)  # type: ignore[arg-type]
        if found is None:
            raise ApiError(f"there is no roll-out {name}; it may be too old", status=404)
        return self._named(found)

    def _follow_download(self, download: Download) -> None:
        self._progress.follow(download)
        self._pulls.note_download(download)
        self._has_begun.set()

    async def _sample(self) -> None:
        while True:
            await self._sample_while_moving()
            self._has_begun.clear()
            await wait_for_event(self._has_begun, _IDLE_S if self._progress.has_news else None)

    async def _sample_while_moving(self) -> None:
        """Also sample once if nothing moves: something may have begun and ended since."""
        pause_s = _FIRST_SAMPLE_S
        while True:
            began = thread_time()
            now = monotonic()
            for download in self._downloads.running():
                self._pulls.note_download(download)
            self._pulls.sample(now, self._progress.sample(now))
            if self._progress.has_news:
                self._has_news.set()
            if not (self._progress.is_moving or self._pulls.is_moving):
                return
            affordable_s = min(_IDLE_S, _COST_FACTOR * (thread_time() - began))
            await ticks.sleep_until_sample(max(pause_s, affordable_s))
            pause_s = min(ticks.SAMPLE_S, pause_s * _GROWTH)

    async def _report(self) -> None:
        while True:
            await self._has_news.wait()
            await asyncio.sleep(_FIRST_REPORT_S)
            while self._progress.has_news:
                try:
                    await self._send_report()
                    while self._progress.has_backlog:
                        await self._send_report()
                except Unavailable as error:
                    log.debug("no tracker takes the report on roll-outs: %s", error)
                await asyncio.sleep(self._interval_s)
            self._has_news.clear()

    async def _send_report(self) -> None:
        now = monotonic()
        report = self._progress.report(self._own.info(), now, has_texts=self._has_key)
        reply = await self._ask(REPORT_PATH, ReportReply, encode(report))
        for each in reply.names:
            self._names[each.id] = each.name
        timelines = [*self._progress.timelines(), *self._pulls.timelines(now - 2 * WINDOW_S)]
        for wait, cause in zip(report.waits, reply.bottlenecks, strict=False):
            if is_open(wait) and not is_open(cause):
                for timeline in timelines:
                    timeline.replace(wait, cause)
        self._progress.reported(report, now)
        self._interval_s = reply.interval_s

    async def _ask[T](self, path: str, kind: type[T], body: bytes = b"") -> T:
        """All nodes ask the same tracker."""
        return await self._tracker.ask_aside(path, kind, body, key=ROLLOUTS_PATH)

    def _named(self, rollout: Rollout) -> Rollout:
        """Without a key no image name travels, but this node may know it."""
        if rollout.image:
            return rollout
        return replace(rollout, image=self._subject_of(Digest(rollout.digest)).name)

    def _name_of(self, node_id: str) -> str:
        cluster = self._own.cluster
        member = cluster.member(NodeId(node_id)) if cluster is not None else None
        return member.meta.name if member is not None else self._names.get(node_id, "")
