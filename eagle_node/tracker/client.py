"""The nodes' side of the tracker's JSON calls."""

from __future__ import annotations

import asyncio
import io
import logging
import random
from collections.abc import Callable, Collection, Iterable, Sequence, Sized
from typing import TYPE_CHECKING, Self, TypeVar
from urllib.parse import urlencode

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common import json
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Malformed, Unavailable
from eagle_node.common.net import Address, error_text, read_body
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict, Digest, NodeId, ranked
from eagle_node.tracker.messages import (
    LONG_POLL_S,
    MAX_BODY,
    MAX_UNREACHABLE,
    Announcement,
    AnnounceReply,
    CheckedNodeId,
    CountRequest,
    Holder,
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

T = TypeVar("T")

log = logging.getLogger(__name__)

_STICKY_S = 60.0
"""How long a blob stays with the tracker that planned it last. If two trackers plan one swarm,
nodes may wait for each other."""
_MIN_KNOWN_S = 10.0
"""A blob stays only with a tracker that has been known so long. Nodes learn of newly elected
trackers in different orders, and must end up with the same one."""
_RECHECK_S = 0.5
"""How often a long poll checks whether another tracker has become responsible."""
_MAX_STICKY = 1024
"""Blobs whose last tracker is remembered."""
_FIRST_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 60.0


class _TrackerStatus(Struct):
    """A tracker's failures, and its latest reply."""

    known_since: float
    """When it entered the list of trackers."""
    failures: int = 0
    """Calls in a row that failed."""
    retry_at: float = 0.0
    """Until then it gets no announcements, and is asked last for plans."""
    resend_all: bool = False
    preheat_tasks: bool = False
    """A preheat task waits there for this node."""
    interval_s: float = 0.0
    """Its announce interval; 0: unknown."""
    probe_targets: tuple[PeerAddress, ...] = ()
    """The peers with which this node should measure its bandwidth."""

    def failed(self, now: float) -> None:
        """Back off exponentially, with jitter. Calls that fail together count once."""
        if now < self.retry_at:
            return
        pause = min(_MAX_BACKOFF_S, _FIRST_BACKOFF_S * 2 ** min(self.failures, 10))
        self.failures += 1
        self.retry_at = now + pause * random.uniform(0.5, 1.0)

    def answered(self) -> None:
        """End the back-off."""
        self.failures, self.retry_at = 0, 0.0


class TrackerClient:
    """Calls the trackers; an async context manager.

    ``open_session`` makes the HTTP session (TLS, connection limits); its connections are kept.
    Every call to one tracker has ``timeout_s`` seconds.
    """

    def __init__(
        self,
        trackers: Sequence[str],
        *,
        open_session: Callable[[], ClientSession] | None = None,
        timeout_s: float = 2.0,
        clock: Clock = monotonic,
    ) -> None:
        self.trackers = trackers
        """Their base URLs. The owner sets them again when roles change."""
        self._open_session = open_session or _open_session
        self._timeout_s = timeout_s
        self._clock = clock
        self._session: ClientSession | None = None
        self._statuses: dict[str, _TrackerStatus] = {}
        self._listed: dict[str, frozenset[str]] = {}
        """By configured URL: the trackers behind it, as the latest reply has listed them."""
        self._unreachable: BoundedDict[NodeId, float] = BoundedDict(MAX_UNREACHABLE)
        self._planned_by: dict[Digest, tuple[str, float]] = {}
        """The tracker that planned each blob last, and when."""

    async def __aenter__(self) -> Self:
        self._session = self._open_session()
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    def order(self, key: str) -> list[str]:
        """Trackers in the order to ask about ``key``: all nodes ask the same one first."""
        now = self._clock()
        return sorted(ranked(key, self._urls()), key=lambda url: self._status(url).retry_at > now)

    async def plan(self, request: PlanRequest, *, segments: Sized | None = None) -> Plan:
        """The plan for a blob; `Unavailable` when no tracker answers.

        With ``known_revision`` it waits up to `LONG_POLL_S` for a change, and may move to another
        tracker. That one orders the swarm by the current number of complete ``segments``.
        """
        errors: dict[str, str] = {}
        for url in self._planners(request.digest):
            if segments is not None:
                request = replace(request, segments_done=len(segments))
            try:
                answer = await self._request_plan(url, request, errors)
                if answer is None:
                    return await self.plan(request, segments=segments)
                plan = decode(answer, Plan)
                self._stick_to(url, request.digest)
                stripes = tuple(_dialable(peers, request.node) for peers in plan.stripes)
                return replace(plan, stripes=stripes)
            except (Unavailable, Malformed) as error:
                errors[url] = str(error)
        raise Unavailable("no tracker answers: " + ("; ".join(errors.values()) or "none is known"))

    async def announce(self, announcement: Announcement) -> bool:
        """Tell all trackers what this node holds; `Unavailable` when none takes it.

        Returns whether to send a full announcement next: a tracker has missed something, or is
        new. Trackers in back-off are left out; the checksum shows later what they have missed.
        """
        now, body, urls = self._clock(), encode(announcement), self._urls()
        available = {url for url in urls if self._is_available(url, now)}
        # Trackers may disagree on their list: that must not cause endless full announcements.
        may_add = not (announcement.replaces_all and any(self._listed.values()))
        errors = await asyncio.gather(
            *(self._announce_to(url, announcement, body) for url in available)
        )
        if None not in errors:
            reasons = (
                "; ".join(error for error in errors if error)
                or "none is known, or all have just failed"
            )
            raise Unavailable(f"no tracker takes announcements: {reasons}")
        return any(
            (may_add and url not in urls) or self._status(url).resend_all for url in self._urls()
        )

    def report_unreachable(self, node_id: NodeId) -> None:
        """Have the next announcement tell all trackers that a peer does not answer."""
        self._unreachable[node_id] = self._clock()

    def take_unreachable(self) -> tuple[UnreachablePeer, ...]:
        """The peers that were reported since the last call."""
        now, reported = self._clock(), list(self._unreachable.items())
        self._unreachable.clear()
        return tuple(UnreachablePeer(node_id=node, ago_s=now - at) for node, at in reported)

    def trackers_with_tasks(self) -> list[str]:
        """The trackers at which a preheat task waits for this node."""
        return [url for url in self._urls() if self._status(url).preheat_tasks]

    def interval_s(self) -> float:
        """The shortest announce interval of the trackers; 0: unknown."""
        said = (self._status(url).interval_s for url in self._urls())
        return min(filter(None, said), default=0.0)

    def probe_targets(self) -> list[PeerAddress]:
        """The peers with which this node should measure its bandwidth."""
        named = (peer for url in sorted(self._urls()) for peer in self._status(url).probe_targets)
        return list(dict.fromkeys(named))

    async def holders(self, digest: Digest, node: NodeInfo) -> tuple[Holder, ...]:
        """The nearest holders of a blob; `Unavailable`. Trackers in back-off are not asked."""
        errors = []
        query = urlencode({"group": node.group, "near": node.node_id})
        for url in self.order(digest):
            if not self._is_available(url, self._clock()):
                errors.append(f"tracker {url} has just failed")
                continue
            try:
                answer = await self._call(url, f"/v1/holders/{digest}?{query}", None)
                found = decode(answer, list[Holder])
                return tuple(each for each in found if is_peer(each.peer.host, node.host))
            except (Unavailable, Malformed) as error:
                errors.append(str(error))
        raise Unavailable("no tracker answers: " + ("; ".join(errors) or "none is known"))

    async def nodes(self) -> list[NodeInfo]:
        """The live nodes, as the first tracker that answers knows them."""
        return await self._ask_first("/v1/nodes", None, list[NodeInfo])

    async def summaries(self) -> list[Summary]:
        """The summaries of the live nodes, from the first tracker that answers."""
        return await self._ask_first("/v1/summaries", None, list[Summary])

    async def count_holders(self, digests: Iterable[Digest]) -> int:
        """How many nodes have every one of these blobs; `Unavailable` when no tracker answers."""
        body = encode(CountRequest(digests=frozenset(digests)))
        return await self._ask_first("/v1/holders/count", body, int)

    async def _ask_first(self, path: str, body: bytes | None, kind: type[T], *, key: str = "") -> T:
        """What the first tracker that answers says, in the order for ``key``."""
        errors = []
        for url in self.order(key or path):
            try:
                return decode(await self._call(url, path, body), kind)
            except (Unavailable, Malformed) as error:
                errors.append(str(error))
        raise Unavailable("no tracker answers: " + ("; ".join(errors) or "none is known"))

    async def add_task(self, preheat_task: PreheatTask) -> dict[NodeId, TaskReport]:
        """Add or renew a preheat task; returns the reports of its targets."""
        body, kind = encode(preheat_task), dict[CheckedNodeId, TaskReport]
        return await self._ask_first("/v1/preheat-tasks", body, kind, key=preheat_task.id)

    async def cancel_task(self, preheat_task_id: str) -> None:
        """Remove a preheat task from all trackers. Where that fails, it expires."""
        body = encode(preheat_task_id)
        calls = (self._call(url, "/v1/preheat-tasks/cancel", body) for url in self._urls())
        for outcome in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(outcome, BaseException) and not isinstance(outcome, Unavailable):
                raise outcome

    async def claim(
        self, url: str, node: NodeId, reports: Iterable[TaskReport]
    ) -> list[PreheatTask]:
        """Send reports to a tracker; returns this node's preheat tasks there."""
        body = encode(TaskClaim(node_id=node, reports=tuple(reports)))
        try:
            answer = await self._call(url, "/v1/preheat-tasks/claim", body)
            return decode(answer, list[PreheatTask])
        except Malformed as error:
            raise Unavailable(f"tracker {url}: {error}") from error

    async def _request_plan(
        self, url: str, request: PlanRequest, before: Collection[str]
    ) -> bytes | None:
        """One tracker's answer; None if another one, not in ``before``, has become responsible."""
        body = encode(request)
        if not request.known_revision:
            return await self._call(url, "/v1/plan", body)
        call = self._call(url, "/v1/plan", body, self._timeout_s + LONG_POLL_S)
        answer = asyncio.create_task(call, name="held plan")
        try:
            while not (await asyncio.wait([answer], timeout=_RECHECK_S))[0]:
                left = (each for each in self._planners(request.digest) if each not in before)
                if next(left, url) != url:
                    return None
            return await answer
        finally:
            answer.cancel()

    def _planners(self, digest: Digest) -> list[str]:
        """The trackers to ask for a plan, in order."""
        now, order = self._clock(), self.order(digest)
        last, when = self._planned_by.get(digest, ("", 0.0))
        if (
            last in order
            and now - when < _STICKY_S
            and now - self._status(last).known_since >= _MIN_KNOWN_S
            and self._is_available(last, now)
        ):
            order.remove(last)
            order.insert(0, last)
        return order

    def _stick_to(self, url: str, digest: Digest) -> None:
        self._planned_by.pop(digest, None)
        self._planned_by[digest] = url, self._clock()
        if len(self._planned_by) > _MAX_STICKY:
            del self._planned_by[next(iter(self._planned_by))]

    async def _announce_to(self, url: str, announcement: Announcement, body: bytes) -> str | None:
        """Send an announcement to one tracker; what went wrong, if anything."""
        status = self._status(url)
        try:
            reply = decode(await self._call(url, "/v1/announce", body), AnnounceReply)
        except (Unavailable, Malformed) as error:
            status.resend_all = False
            return str(error)
        status.resend_all = reply.resend_all and not announcement.replaces_all
        listed = frozenset(
            f"{url.partition(':')[0]}://{Address(each.host, each.port)}"
            for each in reply.trackers
            if is_peer(each.host, announcement.node.host)
        )
        for configured, before in self._listed.items():
            if url == configured or (listed and url in before):
                self._listed[configured] = listed
        status.preheat_tasks = reply.has_preheat_tasks
        status.interval_s = reply.interval_s
        status.probe_targets = _dialable(reply.probe_targets, announcement.node)
        return None

    async def _call(
        self, url: str, path: str, body: bytes | None, timeout_s: float | None = None
    ) -> bytes:
        """POST ``body``, or GET without one; returns the body of the answer."""
        from aiohttp import ClientError, ClientTimeout

        assert self._session is not None, "used outside of its `async with`"
        status, headers = self._status(url), {"Content-Type": "application/json"}
        timeout = ClientTimeout(total=timeout_s or self._timeout_s)
        try:
            async with self._session.request(
                "GET" if body is None else "POST",
                url + path,
                data=None if body is None else io.BytesIO(body),
                headers=headers,
                timeout=timeout,
                allow_redirects=False,
            ) as response:
                answer = await read_body(response, MAX_BODY)
        except (ClientError, TimeoutError) as error:
            self._fail(url, error_text(error))
            raise Unavailable(f"tracker {url}: {error_text(error)}") from error
        if response.status != 200:
            why = f"status {response.status}{_detail(answer)}"
            if response.status >= 500:
                self._fail(url, why)
            raise Unavailable(f"tracker {url}: {why}")
        if status.failures:
            log.info("tracker %s answers again", url)
        status.answered()
        return answer

    def _fail(self, url: str, why: str) -> None:
        status = self._status(url)
        if not status.failures:
            log.warning("tracker %s does not answer: %s", url, why)
        status.failed(self._clock())

    def _is_available(self, url: str, now: float) -> bool:
        return self._status(url).retry_at <= now

    def _urls(self) -> set[str]:
        """The trackers to call. A configured URL is used while none of its listed ones answers."""
        configured = (url.rstrip("/") for url in self.trackers)
        self._listed = {url: self._listed.get(url, frozenset()) for url in configured}
        urls: set[str] = set()
        for url, listed in self._listed.items():
            urls |= listed
            if all(self._status(each).failures for each in listed):
                urls.add(url)
        for gone in self._statuses.keys() - urls:
            del self._statuses[gone]
        return urls

    def _status(self, url: str) -> _TrackerStatus:
        return self._statuses.setdefault(url, _TrackerStatus(self._clock()))


def _dialable(peers: Iterable[PeerAddress], node: NodeInfo) -> tuple[PeerAddress, ...]:
    """The peers that ``node`` may dial."""
    return tuple(peer for peer in peers if is_peer(peer.host, node.host))


def _open_session() -> ClientSession:
    from aiohttp import ClientSession, DummyCookieJar

    return ClientSession(cookie_jar=DummyCookieJar())


_MAX_DETAIL = 300
"""Characters of an error's text that are repeated."""


class _Problem(Struct):
    """An error's document (RFC 9457)."""

    detail: str


def _detail(answer: bytes) -> str:
    """What a tracker says of an error, if it does."""
    try:
        return f": {json.decode(answer, _Problem).detail[:_MAX_DETAIL]}"
    except ValueError:
        return ""
