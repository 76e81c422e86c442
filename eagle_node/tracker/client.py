"""The nodes' side of the tracker's JSON calls."""

from __future__ import annotations

import asyncio
import io
import logging
import random
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Self
from urllib.parse import urlencode

from msgspec import Struct
from msgspec.structs import replace
from yarl import URL

from eagle_node.common import clock
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Finding, Malformed, Unavailable, warning
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.net import (
    Address,
    address_of,
    error_text,
    is_disconnection,
    new_session,
    read_body,
)
from eagle_node.common.tasks import Clock, TaskSet, monotonic, shield
from eagle_node.common.values import BoundedDict, Digest, NodeId, rendezvous
from eagle_node.common.wire import SPOKEN_HEADERS, IncompatibleNodes
from eagle_node.security.trust import Trust
from eagle_node.tracker.messages import (
    LONG_POLL_S,
    MAX_BODY,
    MAX_UNREACHABLE,
    Announcement,
    AnnounceReply,
    CheckedNodeId,
    CountReply,
    CountRequest,
    Holder,
    LagReport,
    NodeInfo,
    PeerAddress,
    Plan,
    PlanRequest,
    PreheatTask,
    Summary,
    TaskClaim,
    TaskReport,
    UnreachablePeer,
    decode,
    encode,
)

if TYPE_CHECKING:
    from aiohttp import ClientSession

log = logging.getLogger(__name__)
_STICKY_S = 60.0
"""How long a blob stays with the tracker that planned it last. If two trackers plan one swarm,
nodes may wait for each other."""
_MIN_KNOWN_S = 10.0
"""A blob stays only with a tracker that has been known so long. Nodes learn of newly elected
trackers in different orders, and must end up with the same one."""
_MAX_STICKY = 1024
"""Blobs whose last tracker is remembered."""
_FIRST_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 60.0
_MAX_GRACE_S = 10.0
"""A call gets so much more time while this node is late, or the tracker is slow but alive. To give
up would move plans to another tracker, and a blob with two plans leaves its seeder twice."""
_MAX_DETAIL = 300
"""Characters of an error's text that are repeated."""


class _TrackerStatus(Struct):
    """A tracker's failures, and its latest reply."""

    known_since: float
    """When it entered the list of trackers."""
    failures: int = 0
    """Calls in a row that failed."""
    retry_at: float = 0.0
    """Until then it gets no announcements, and is asked last for plans."""
    reply: AnnounceReply = AnnounceReply(resend_all=False)
    error: str = ""
    """Why it has not taken the latest announcement."""


class _LongPoll(Struct, frozen=True):
    """A request that waits at ``url`` for a plan to change, after the trackers in ``failed``."""

    digest: Digest
    url: str
    failed: Collection[str]


class _ProblemDetail(Struct):
    """An error's document (RFC 9457)."""

    detail: str


class _Disconnected(Unavailable):
    """A call has lost its connection. That alone does not count against the tracker."""


class TaskState(Struct, frozen=True):
    """What the trackers know about a preheat task."""

    reports: dict[NodeId, TaskReport]
    nodes: list[NodeInfo]
    """The live nodes, also those that are no targets."""


class TrackerClient:
    """Calls the trackers; an async context manager. Calls raise `Unavailable` if none answers.

    ``open_session`` makes an HTTP session, whose connections are kept. Long polls have their own,
    so other calls find a connection that is ready. A call whose caller is cancelled runs to its
    end, because HTTP/1.1 can only cancel it by closing the connection.

    Every call to one tracker has ``timeout_s`` seconds. It has more while this node is late, or
    while ``is_alive`` vouches for the silent tracker. Replies count as far as ``trust`` says.
    """

    def __init__(
        self,
        trackers: Sequence[str],
        *,
        open_session: Callable[[], ClientSession] = new_session,
        trust: Trust = Trust.CONFIGURED,
        is_alive: Callable[[Address], bool] = lambda _: False,
        timeout_s: float = 2.0,
        clock: Clock = monotonic,
    ) -> None:
        self._trackers = trackers
        self.incompatible = IncompatibleNodes("tracker {} cannot be used", clock)
        self._open_session = open_session
        self._trust = trust
        self._is_alive = is_alive
        self._timeout_s = timeout_s
        self._clock = clock
        self._calls = TaskSet()
        self._statuses: dict[str, _TrackerStatus] = {}
        self._listed: dict[str, frozenset[str]] = {}
        """By configured URL: the trackers behind it, as the latest reply has listed them."""
        self._unreachable: BoundedDict[NodeId, float] = BoundedDict(MAX_UNREACHABLE)
        self._planned_by = ExpiringDict[Digest, str](_MAX_STICKY, _STICKY_S, clock=clock)
        """The tracker that planned each blob last."""
        self._running_polls: dict[asyncio.Timeout, _LongPoll] = {}
        """By the timeout that ends each."""

    async def __aenter__(self) -> Self:
        self._session = self._open_session()
        self._long_polls = self._open_session()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._calls.cancel()
        await self._session.close()
        await self._long_polls.close()

    @property
    def trackers(self) -> Sequence[str]:
        """Their base URLs. The owner sets them again when roles change."""
        return self._trackers

    @trackers.setter
    def trackers(self, urls: Sequence[str]) -> None:
        self._trackers = urls
        self._move_long_polls()

    def problems(self) -> Iterator[Finding]:
        """A warning while no tracker takes announcements. It is for a node without gossip."""
        errors = [self._status(url).error for url in sorted(self._urls())]
        if not errors or not all(errors):
            return
        remedy = "start a node with that role there, open its peer port, or correct --tracker"
        if "certificate is not yet valid" in errors[0]:
            remedy = "set this host's clock"
        elif self._trust.knows_callers and "certificate is not trusted" in errors[0]:
            remedy = "that node has another cluster key; give this host the cluster's current one"
        yield warning("tracker", f"no tracker takes announcements: {errors[0]}", remedy)

    def order(self, key: str) -> list[str]:
        """Trackers in the order to ask about ``key``: all nodes ask the same one first."""
        return sorted(rendezvous(key, self._urls()), key=self._is_backing_off)

    def is_new(self, url: str) -> bool:
        """Whether other nodes may not know this tracker yet, and so have announced nothing."""
        return self._clock() - self._status(url).known_since < _MIN_KNOWN_S

    async def plan(
        self, request: PlanRequest, *, segments_done: Callable[[], int] | None = None
    ) -> Plan:
        """The plan for a blob.

        With ``known_revision`` it waits up to `LONG_POLL_S` for a change, and may move to another
        tracker. That one orders the swarm by the current ``segments_done``. Raises `Unavailable` if
        no tracker answers.
        """
        errors: dict[str, Unavailable] = {}
        for url in self._planners(request.digest):
            if segments_done is not None:
                request = replace(request, segments_done=segments_done())
            try:
                plan = await self._request_plan(url, request, errors)
            except Unavailable as error:
                errors[url] = error
                continue
            if plan is None:
                return await self.plan(request, segments_done=segments_done)
            self._planned_by[request.digest] = url
            return replace(plan, stripes=tuple(_dialable(s, request.node) for s in plan.stripes))
        raise _no_answer(errors.values())

    def expects_plan(self, digest: Digest) -> bool:
        """Whether a plan that is overdue is worth waiting for."""
        planners = self._planners(digest)
        return bool(planners) and self._is_slow(planners[0])

    async def announce(self, announcement: Announcement) -> bool:
        """Tell all trackers what this node holds.

        Returns whether to send a full announcement next: a tracker has missed something, or is
        new. Trackers in back-off are left out; the checksum shows later what they have missed.
        Raises `Unavailable` if no tracker takes it.
        """
        body = encode(announcement)
        urls = self._urls()
        available = [url for url in urls if not self._is_backing_off(url)]
        # Trackers may disagree on their list: that must not cause endless full announcements.
        may_add = not (announcement.replaces_all and any(self._listed.values()))
        errors = await asyncio.gather(*(self._announce(u, announcement, body) for u in available))
        self._move_long_polls()
        if all(errors):
            reasons = "; ".join(errors) or "none is known, or all have just failed"
            raise Unavailable(f"no tracker takes announcements: {reasons}")
        replies = self._replies().items()
        return any(reply.resend_all or (may_add and url not in urls) for url, reply in replies)

    async def report_lag(self, report: LagReport) -> None:
        """Tell the tracker that plans the blob. Raises `Unavailable` if it does not answer."""
        planners = self._planners(report.digest)
        if not planners:
            raise _no_answer(())
        await self._call(planners[0], "/v1/lag", object, encode(report))

    def report_unreachable(self, node_id: NodeId) -> None:
        """Have the next announcement tell all trackers that a peer does not answer."""
        self._unreachable[node_id] = self._clock()

    @property
    def has_unreachable(self) -> bool:
        """Whether `take_unreachable` would return a peer."""
        return bool(self._unreachable)

    def take_unreachable(self) -> tuple[UnreachablePeer, ...]:
        """The peers that were reported since the last call."""
        now = self._clock()
        reported = list(self._unreachable.items())
        self._unreachable.clear()
        return tuple(UnreachablePeer(node_id=node, ago_s=now - at) for node, at in reported)

    def trackers_with_tasks(self) -> list[str]:
        """The trackers at which a preheat task waits for this node."""
        return [url for url, reply in self._replies().items() if reply.has_preheat_tasks]

    def interval_s(self) -> float:
        """The shortest announce interval of the trackers; 0: unknown."""
        return min((r.interval_s for r in self._replies().values() if r.interval_s), default=0.0)

    def progress_interval_s(self, shortest_s: float) -> float:
        """The pause between two reports of progress: ``shortest_s``, unless a tracker is busy."""
        wanted_s = max((each.progress_interval_s for each in self._replies().values()), default=0.0)
        return max(shortest_s, min(wanted_s, self.interval_s()))

    def duplicates(self) -> set[Address]:
        """Where other nodes with this node's id are, by the latest replies."""
        named = (reply.duplicate for reply in self._replies().values())
        return {Address(each.host, each.port) for each in named if each is not None}

    def probe_targets(self) -> list[PeerAddress]:
        """The peers with which this node should measure its bandwidth."""
        return list({peer: None for r in self._replies().values() for peer in r.probe_targets})

    async def holders(
        self, digest: Digest, node: NodeInfo, skipped: Collection[str] = ()
    ) -> tuple[Holder, ...]:
        """The holders of a blob that are nearest to ``node``, without itself.

        Trackers that are ``skipped`` or in back-off are not asked. Raises `Unavailable` if no
        tracker answers.
        """
        path = f"/v1/holders/{digest}?{urlencode({'group': node.group, 'near': node.node_id})}"
        failed = {*skipped, *filter(self._is_backing_off, self._urls())}
        found = await self._ask_first(path, list[Holder], key=digest, failed=failed)
        return tuple(each for each in found if node.may_dial(each.peer))

    async def nodes(self) -> list[NodeInfo]:
        """The live nodes. Raises `Unavailable` if no tracker answers."""
        return await self._ask_first("/v1/nodes", list[NodeInfo])

    async def summaries(self) -> list[Summary]:
        """The summaries of the live nodes. Raises `Unavailable` if no tracker answers."""
        return await self._ask_first("/v1/summaries", list[Summary])

    async def count_holders(self, digests: Iterable[Digest]) -> int:
        """How many nodes have all of these blobs. Raises `Unavailable` if no tracker answers."""
        body = encode(CountRequest(digests=frozenset(digests)))
        return (await self._ask_first("/v1/holders/count", CountReply, body)).nodes

    async def add_task(self, task: PreheatTask) -> TaskState:
        """Add or renew a preheat task. Raises `Unavailable` if no tracker answers.

        While a target is not listed, the next tracker is asked too: it may reach only that one.
        """
        kind = dict[CheckedNodeId, TaskReport]
        reports: dict[NodeId, TaskReport] = {}
        nodes: dict[NodeId, NodeInfo] = {}
        errors: list[Unavailable] = []
        has_answer = False
        for url in self.order(task.id):
            if has_answer and (nodes.keys() >= set(task.targets) or self._is_backing_off(url)):
                break
            try:
                reported = await self._call(url, "/v1/preheat-tasks", kind, encode(task))
                listed = await self._call(url, "/v1/nodes", list[NodeInfo], b"")
            except Unavailable as error:
                errors.append(error)
                continue
            has_answer = True
            reports = reported | reports
            nodes = {each.node_id: each for each in listed} | nodes
        if not has_answer:
            raise _no_answer(errors)
        return TaskState(reports, list(nodes.values()))

    async def cancel_task(self, task_id: str) -> None:
        """Remove a preheat task from all trackers. Where that fails, it expires."""

        async def cancel_at(url: str) -> None:
            with suppress(Unavailable):
                await self._call(url, "/v1/preheat-tasks/cancel", object, encode(task_id))

        await asyncio.gather(*map(cancel_at, self._urls()))

    async def claim(
        self, url: str, node: NodeId, reports: Iterable[TaskReport]
    ) -> list[PreheatTask]:
        """Send reports to a tracker; returns this node's preheat tasks there."""
        body = encode(TaskClaim(node_id=node, reports=tuple(reports)))
        return await self._call(url, "/v1/preheat-tasks/claim", list[PreheatTask], body)

    async def ask_aside[T](self, path: str, kind: type[T], body: bytes = b"", *, key: str) -> T:
        """Call the first tracker for ``key`` about something that no pull needs.

        A failure starts no back-off, so it moves no plan. Raises `Unavailable`.
        """
        order = self.order(key)
        if not order:
            raise _no_answer(())
        return await self._call(order[0], path, kind, body, backs_off=False)

    async def _ask_first[T](
        self,
        path: str,
        kind: type[T],
        body: bytes = b"",
        key: str = "",
        failed: Collection[str] = (),
    ) -> T:
        """The answer of the first tracker that gives one, in the order for ``key``."""
        errors: list[object] = []
        for url in self.order(key or path):
            if url in failed:
                errors.append(f"tracker {url} has just failed")
                continue
            try:
                return await self._call(url, path, kind, body)
            except Unavailable as error:
                errors.append(error)
        raise _no_answer(errors)

    async def _request_plan(
        self, url: str, request: PlanRequest, failed: Collection[str]
    ) -> Plan | None:
        """One tracker's plan; None if another one, not in ``failed``, has become responsible."""
        if not request.known_revision:
            return await self._call(url, "/v1/plan", Plan, encode(request))
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                self._running_polls[limit] = _LongPoll(request.digest, url, failed)
                try:
                    return await self._call(url, "/v1/plan", Plan, encode(request), LONG_POLL_S)
                finally:
                    del self._running_polls[limit]
        return None

    def _move_long_polls(self) -> None:
        """End the long polls for whose blobs another tracker has become responsible."""
        for limit, poll in self._running_polls.items():
            planners = (each for each in self._planners(poll.digest) if each not in poll.failed)
            if next(planners, poll.url) != poll.url and not limit.expired():
                limit.reschedule(0)

    def _planners(self, digest: Digest) -> list[str]:
        """The trackers to ask for a plan, in order."""
        order = self.order(digest)
        last = self._planned_by.get(digest, "")
        if last in order and not self.is_new(last) and not self._is_backing_off(last):
            order.sort(key=lambda url: url != last)
        return order

    async def _announce(self, url: str, announcement: Announcement, body: bytes) -> str:
        """Send an announcement to one tracker; returns the error, if any."""
        status = self._status(url)
        node = announcement.node
        try:
            reply = await self._call(url, "/v1/announce", AnnounceReply, body)
        except Unavailable as error:
            status.reply = replace(status.reply, resend_all=False)
            status.error = str(error)
            return status.error
        status.error = ""
        resend_all = reply.resend_all and not announcement.replaces_all
        targets = _dialable(reply.probe_targets, node)
        status.reply = replace(reply, resend_all=resend_all, probe_targets=targets)
        listed = frozenset(
            f"{url.partition(':')[0]}://{Address(each.host, each.port)}"
            for each in reply.trackers
            if is_peer(each.host, node.host)
        )
        for configured, before in self._listed.items():
            if url == configured or (listed and url in before):
                self._listed[configured] = listed
        return ""

    async def _call[T](
        self,
        url: str,
        path: str,
        kind: type[T],
        body: bytes,
        wait_s: float = 0.0,
        *,
        backs_off: bool = True,
    ) -> T:
        """POST ``body``, or GET if it is empty. The tracker may take ``wait_s`` longer.

        A call that loses its connection is repeated once, unless its caller has been cancelled.
        """

        async def exchange() -> T | Unavailable:
            try:
                return await self._exchange(url, path, kind, body, wait_s, backs_off=backs_off)
            except Unavailable as error:
                return error

        outcome: T | Unavailable = await shield(self._calls.spawn(exchange(), name=path))
        if isinstance(outcome, _Disconnected):
            outcome = await shield(self._calls.spawn(exchange(), name=path))
        if isinstance(outcome, _Disconnected):
            if backs_off:
                self._back_off(url, str(outcome))
            raise Unavailable(f"tracker {url}: {outcome}") from outcome
        if isinstance(outcome, Unavailable):
            raise outcome
        return outcome

    async def _exchange[T](
        self, url: str, path: str, kind: type[T], body: bytes, wait_s: float, *, backs_off: bool
    ) -> T:
        from aiohttp import ClientError

        status = self._status(url)
        session = self._long_polls if wait_s else self._session
        timeout_s = self._timeout_s + wait_s
        is_excused = partial(self._is_excused, url)
        try:
            async with (
                clock.timeout(timeout_s, unless=is_excused, max_s=timeout_s + _MAX_GRACE_S),
                session.request(
                    "POST" if body else "GET",
                    url + path,
                    data=io.BytesIO(body) if body else None,
                    headers={"Content-Type": "application/json", **SPOKEN_HEADERS},
                    allow_redirects=False,
                ) as response,
            ):
                answer = await read_body(response, MAX_BODY)
            self._check_versions(url, response.headers)
            if response.status == 200:
                if status.failures:
                    log.info("tracker %s answers again", url)
                status.failures = 0
                status.retry_at = 0.0
                return self._trust.accept(decode(answer, kind))
        except (ClientError, TimeoutError) as error:
            if is_disconnection(error):
                raise _Disconnected(error_text(error)) from error
            if backs_off:
                self._back_off(url, error_text(error))
            raise Unavailable(f"tracker {url}: {error_text(error)}") from error
        except Malformed as error:
            raise Unavailable(f"tracker {url}: {error}") from error
        why = f"status {response.status}"
        with suppress(Malformed):
            why += f": {decode(answer, _ProblemDetail).detail[:_MAX_DETAIL]}"
        if response.status >= 500 and backs_off:
            self._back_off(url, why)
        raise Unavailable(f"tracker {url}: {why}")

    def _is_excused(self, url: str) -> bool:
        return clock.is_overloaded() or self._is_slow(url)

    def _is_slow(self, url: str) -> bool:
        """Whether a silent tracker is alive, and has answered the last call."""
        return not self._status(url).failures and self._is_alive(address_of(URL(url)))

    def _check_versions(self, url: str, headers: Mapping[str, str]) -> None:
        try:
            self.incompatible.check(url, headers)
        except Unavailable:
            self._back_off(url, "it has no wire version in common with this node")
            raise

    def _back_off(self, url: str, why: str) -> None:
        """Back off exponentially, with jitter. Calls that fail together count once."""
        status = self._status(url)
        if not status.failures:
            log.warning("tracker %s does not answer: %s", url, why)
        if not self._is_backing_off(url):
            pause_s = min(_MAX_BACKOFF_S, _FIRST_BACKOFF_S * 2 ** min(status.failures, 10))
            status.failures += 1
            status.retry_at = self._clock() + pause_s * random.uniform(0.5, 1.0)
            self._move_long_polls()

    def _is_backing_off(self, url: str) -> bool:
        return self._status(url).retry_at > self._clock()

    def _urls(self) -> set[str]:
        """The trackers to call. A configured URL is used while none of its listed ones answers."""
        configured = (url.rstrip("/") for url in self.trackers)
        self._listed = {url: self._listed.get(url, frozenset()) for url in configured}
        urls: set[str] = set()
        for url, listed in self._listed.items():
            urls |= listed
            if all(self._status(each).failures for each in listed):
                urls.add(url)
        for url in self._statuses.keys() - urls:
            del self._statuses[url]
        return urls

    def _replies(self) -> dict[str, AnnounceReply]:
        return {url: self._status(url).reply for url in sorted(self._urls())}

    def _status(self, url: str) -> _TrackerStatus:
        return self._statuses.setdefault(url, _TrackerStatus(self._clock()))


def _dialable(peers: Iterable[PeerAddress], node: NodeInfo) -> tuple[PeerAddress, ...]:
    return tuple(filter(node.may_dial, peers))


def _no_answer(errors: Iterable[object]) -> Unavailable:
    return Unavailable("no tracker answers: " + ("; ".join(map(str, errors)) or "none is known"))
