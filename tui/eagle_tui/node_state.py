"""The dashboard's copy of a node's state, and the poller that updates it."""

from __future__ import annotations

import asyncio
import enum
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from time import monotonic
from typing import TypeVar

from msgspec.structs import replace

from eagle_node.api.client import ApiClient, ApiRefused, labels, with_id
from eagle_node.api.schema import (
    Blobs,
    BlobStatus,
    ClusterSummary,
    Event,
    History,
    ImageStatus,
    MemberStatus,
    NodeProblem,
    NodeSummary,
    PreheatJob,
    Readiness,
    Setting,
    Status,
    TransferStatus,
)
from eagle_node.common.errors import EagleError

R = TypeVar("R")
MAX_EVENTS = 5000
STALE_S = 6.0
"""Older data is marked as stale."""


class ConnectionState(enum.Enum):
    """The state of the connection to the node."""

    CONNECTING = enum.auto()
    LIVE = enum.auto()
    SLOW = enum.auto()
    """No failure, but the last answer is old."""
    LOST = enum.auto()
    """The node does not answer."""


@dataclass(slots=True, kw_only=True)
class NodeState:
    """The latest documents, updated by events. Times are monotonic, except ``lost_since``."""

    url: str
    via: str = ""
    """The name of the node that forwards the requests, if any."""
    status: Status | None = None
    readiness: Readiness | None = None
    history: History | None = None
    transfers: tuple[TransferStatus, ...] = ()
    blobs: Blobs = field(default_factory=lambda: Blobs(blobs=()))
    images: tuple[ImageStatus, ...] = ()
    cluster: ClusterSummary = field(default_factory=lambda: ClusterSummary(nodes=()))
    jobs: tuple[PreheatJob, ...] = ()
    settings: tuple[Setting, ...] = ()
    events: deque[Event] = field(default_factory=lambda: deque(maxlen=MAX_EVENTS))
    refused: dict[str, str] = field(default_factory=dict)
    """The error of each document that could not be fetched."""
    reached_at: float | None = None
    """The time of the latest status."""
    lost_since: str = ""
    """Time of day of the first failure; empty while connected."""
    reason: str = ""
    """The latest connection error."""
    _names: Mapping[str, str] = field(default_factory=dict)
    _named: Sequence[MemberStatus] = ()
    """The cache key of `_names`."""
    _summaries: Mapping[str, NodeSummary] = field(default_factory=dict)
    _summarized: ClusterSummary | None = None
    """The cache key of `_summaries`."""

    def name_of(self, node_id: str) -> str:
        """A node's display name."""
        members = self.status.cluster.members if self.status is not None else ()
        if members is not self._named:
            self._named, self._names = members, labels(members)
        return self._names.get(node_id, node_id)

    def selected(self, nodes: str) -> str:
        """Replace the name in a preheat selection ``node=NAME`` by the node's id."""
        members = self.status.cluster.members if self.status is not None else ()
        return with_id(nodes, labels(members))

    def summary_of(self, node_id: str) -> NodeSummary | None:
        """A node's traffic, cache and health, if it reports them."""
        if self.cluster is not self._summarized:
            self._summarized = self.cluster
            self._summaries = {each.id: each for each in self.cluster.nodes}
        return self._summaries.get(node_id)

    @property
    def problems(self) -> tuple[NodeProblem, ...]:
        """The node's problems, errors first."""
        if self.readiness is None:
            return ()
        return self.readiness.problems or tuple(
            NodeProblem(level="error", subject="", text=reason, remedy="")
            for reason in self.readiness.reasons
        )

    def reached(self, status: Status, readiness: Readiness, now: float) -> None:
        """The node has answered."""
        self.status, self.readiness = status, readiness
        self.reached_at = now
        self.lost_since = self.reason = ""

    def lost(self, reason: str, time_of_day: str) -> None:
        """Record a failed status request."""
        self.lost_since = self.lost_since or time_of_day
        self.reason = reason

    def apply_event(self, event: Event) -> None:
        """Update the documents from an event."""
        if event.id:  # progress events have no id
            self.events.append(event)
        if event.transfer is not None:
            self._apply_transfer(event.kind, event.transfer)
        if event.member is not None and self.status is not None:
            left = event.kind == "member-left"
            members = _upsert(self.status.cluster.members, event.member, lambda each: each.id, left)
            cluster = replace(self.status.cluster, members=members)
            self.status = replace(self.status, cluster=cluster)
        if event.lease is not None and self.status is not None:
            leases = _upsert(self.status.cluster.leases, event.lease, lambda each: each.name)
            cluster = replace(self.status.cluster, leases=leases)
            self.status = replace(self.status, cluster=cluster)
        if event.blob is not None:
            self._apply_blob(event.kind, event.blob)
        if event.job is not None:
            fresh = all(job.id != event.job.id for job in self.jobs)
            self.jobs = (
                (event.job, *self.jobs)
                if fresh
                else _upsert(self.jobs, event.job, lambda each: each.id)
            )
        if event.setting is not None:
            self._apply_setting(event.setting)

    def age(self, now: float) -> float | None:
        """Seconds since the node answered last; None: never."""
        return None if self.reached_at is None else max(0.0, now - self.reached_at)

    def connection_state(self, now: float) -> ConnectionState:
        age = self.age(now)
        if self.lost_since:
            return ConnectionState.LOST
        if age is None:
            return ConnectionState.CONNECTING
        return ConnectionState.LIVE if age < STALE_S else ConnectionState.SLOW

    def is_fresh(self, now: float) -> bool:
        """Whether the data is recent enough to show rates."""
        age = self.age(now)
        return age is not None and age < STALE_S

    def _apply_transfer(self, kind: str, row: TransferStatus) -> None:
        ended = kind in ("download-finished", "download-failed") and not row.receivers
        self.transfers = _upsert(self.transfers, row, lambda each: each.digest, ended)

    def _apply_setting(self, changed: Setting) -> None:
        """Copy only the value: cluster events lack the other fields."""
        self.settings = tuple(
            replace(each, value=changed.value) if each.key == changed.key else each
            for each in self.settings
        )

    def _apply_blob(self, kind: str, row: BlobStatus) -> None:
        known = any(each.digest == row.digest for each in self.blobs.blobs)
        if known:
            rows = _upsert(self.blobs.blobs, row, lambda each: each.digest, kind == "blob-evicted")
            total = self.blobs.total - (kind == "blob-evicted")
            self.blobs = replace(self.blobs, blobs=rows, total=total)


def _upsert(
    rows: Sequence[R], row: R, key: Callable[[R], object], gone: bool = False
) -> tuple[R, ...]:
    """Replace or append ``row`` by its key; with ``gone``, remove it."""
    mine = key(row)
    if gone:
        return tuple(each for each in rows if key(each) != mine)
    if any(key(each) == mine for each in rows):
        return tuple(row if key(each) == mine else each for each in rows)
    return (*rows, row)


PERIOD_S = 1.0
"""Minimum poll interval."""
_PAUSE_FACTOR = 9.0
"""The pause is this many times the duration of a poll, which limits CPU use to a tenth."""
_MAX_PERIOD_S = 5.0
_FULL_POLL_EVERY = 5
"""Documents that rarely change are fetched in every N-th poll."""
_RETRY_S = 10.0
"""Delay before a refused event stream is requested again."""


def time_of_day() -> str:
    return datetime.now().astimezone().strftime("%H:%M:%S")


class NodePoller:
    """Updates a `NodeState` in two tasks, `poll` and `follow`, and calls ``changed``."""

    def __init__(
        self,
        api: ApiClient,
        model: NodeState,
        *,
        changed: Callable[[], None],
        wanted: Callable[[], Sequence[str]],
        clock: Callable[[], float] = monotonic,
        time_of_day: Callable[[], str] = time_of_day,
    ) -> None:
        self._api = api
        self._model = model
        self._changed = changed
        self._wanted = wanted
        self._clock = clock
        self._time_of_day = time_of_day
        self._woken = asyncio.Event()
        self.polls = 0
        """The number of completed polls."""
        self.blob_text = ""
        """The search text of the blobs page."""
        self.blob_sort = "-recency"

    def poll_now(self) -> None:
        """Skip the current pause."""
        self._woken.set()

    async def poll(self) -> None:
        """Fetch the status and the documents of the visible page, until cancelled."""
        while True:
            begun = self._clock()
            is_full = self._woken.is_set() or self.polls % _FULL_POLL_EVERY == 0
            self._woken.clear()
            pause_s = PERIOD_S
            if await self._fetch_status():
                for document in self._wanted():
                    await self._fetch(document, is_full=is_full)
                pause_s = min(_MAX_PERIOD_S, max(PERIOD_S, (self._clock() - begun) * _PAUSE_FACTOR))
            self._changed()
            self.polls += 1
            try:
                async with asyncio.timeout(pause_s):
                    await self._woken.wait()
            except TimeoutError:
                pass

    async def follow(self) -> None:
        """Apply events, starting with the buffered ones, until cancelled."""
        while True:
            try:
                async for event in self._api.events(replay=True, state=self._connected):
                    self._model.refused.pop("events", None)
                    self._model.apply_event(event)
                    if event.kind == "events-missed":
                        self.poll_now()
                    self._changed()
            except EagleError as error:
                self._model.refused["events"] = _error_text(error)
                self._changed()
            await asyncio.sleep(_RETRY_S)

    def _connected(self, reason: str | None) -> None:
        """Poll when the event stream connects or breaks."""
        self.poll_now()

    async def _fetch_status(self) -> bool:
        """Whether the node has answered."""
        try:
            status, readiness = await self._api.status(), await self._api.ready()
        except EagleError as error:
            self._model.lost(_error_text(error), self._time_of_day())
            return False
        self._model.reached(status, readiness, self._clock())
        return True

    async def _fetch(self, document: str, *, is_full: bool) -> None:
        model, api = self._model, self._api
        try:
            match document:
                case "history":
                    model.history = await api.history()
                case "transfers":
                    model.transfers = (await api.transfers()).transfers
                case "blobs":
                    model.blobs = await api.blobs(
                        text=self.blob_text, sort=self.blob_sort, limit=500
                    )
                case "cluster" if is_full:
                    model.cluster = await api.cluster()
                case "images" if is_full:
                    model.images = (await api.images()).images
                case "jobs" if is_full:
                    model.jobs = (await api.preheat_jobs()).jobs
                case "settings" if is_full:
                    model.settings = (await api.settings()).settings
                case _:
                    return
        except EagleError as error:
            model.refused[document] = _error_text(error)
        else:
            model.refused.pop(document, None)


def _error_text(error: EagleError) -> str:
    if isinstance(error, ApiRefused):
        return error.detail or f"answered {error.status}"
    return str(error)
