"""The dashboard's copy of a node's state. Polls and events keep it current."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from time import strftime

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.api import schema
from eagle_node.api.client import ApiClient, ApiRefused, labels
from eagle_node.api.rollouts import Rollout
from eagle_node.common.errors import EagleError
from eagle_node.common.tasks import wait_for_event
from eagle_tui import text

MAX_EVENTS = 5000
STALE_S = 6.0
"""Older data is marked as stale."""
_MIN_PAUSE_S, _MAX_PAUSE_S = 1.0, 5.0
_PAUSE_FACTOR = 9.0
"""The pause is this many times the duration of a poll, which limits CPU use to a tenth."""
_FULL_POLL_EVERY = 5
"""Documents that rarely change are fetched in every N-th poll."""
_RETRY_S = 10.0
"""Delay before a refused event stream is requested again."""


class Wanted(Struct):
    """What a poll fetches beside the status. It outlasts a switch to another node."""

    documents: tuple[str, ...] = ()
    blob_search: str = ""
    blob_sort: str = "-recency"
    rollout: str = ""
    """The id of the one whose hosts are fetched; by default the first."""


class NodeState:
    """The latest documents of the node at ``api``. Run `poll` and `follow` to update them."""

    def __init__(
        self, api: ApiClient, wanted: Wanted, clock: Callable[[], float], via: str = ""
    ) -> None:
        self.api = api
        self.via = via
        """The name of the node that forwards the requests, if any."""
        self.status: schema.Status | None = None
        self.id = ""
        self.cluster = schema.ClusterStatus(name="", leader=None, term=0, members=())
        self.members: dict[str, schema.MemberStatus] = {}
        self.leases: dict[str, schema.Lease] = {}
        self.problems: tuple[schema.NodeProblem, ...] = ()
        self.summary = schema.ClusterSummary(nodes=())
        self.summaries: dict[str, schema.NodeSummary] = {}
        self.history: schema.History | None = None
        self.transfers: dict[str, schema.TransferStatus] = {}
        self.rollouts: tuple[Rollout, ...] = ()
        self.rollout: Rollout | None = None
        """One of them with its hosts."""
        self.blobs = schema.Blobs(blobs=())
        self.blob_search = ""
        """The search that has found ``blobs``."""
        self.images: tuple[schema.ImageStatus, ...] = ()
        self.jobs: dict[int, schema.PreheatJob] = {}
        self.settings: dict[str, schema.Setting] = {}
        self.events: deque[schema.Event] = deque(maxlen=MAX_EVENTS)
        self.errors: dict[str, str] = {}
        """Why a document could not be fetched, by its name."""
        self.lost_since = ""
        """The time of day since which the status cannot be fetched; empty while connected."""
        self.has_changed = True
        """Set by polls and events; the dashboard clears it."""
        self.polls = 0
        self._wanted = wanted
        self._clock = clock
        self._answered_at = clock()
        self._rollouts_at = clock()
        self._names: Mapping[str, str] | None = None
        self._woken = asyncio.Event()

    @property
    def age_s(self) -> float:
        """Seconds since the latest status."""
        return self._clock() - self._answered_at

    @property
    def rollouts_age_s(self) -> float:
        """Seconds since the roll-outs were fetched. They need a tracker, too."""
        return self._clock() - self._rollouts_at

    @property
    def is_fresh(self) -> bool:
        """Whether the node has answered within the last `STALE_S` seconds."""
        return self.status is not None and self.age_s < STALE_S

    @property
    def is_ready(self) -> bool:
        """Whether none of the last known problems is an error; warnings do not count."""
        return all(problem.level != "error" for problem in self.problems)

    @property
    def is_restricted(self) -> bool:
        """Whether the node gives this user only its summary."""
        return self.status is not None and self.status.restricted

    @property
    def names(self) -> Mapping[str, str]:
        """The members' display names by id."""
        if self._names is None:
            self._names = labels(self.members.values())
        return self._names

    def name_of(self, node_id: str, cells: int = 1000) -> str:
        """A node's display name, or else its id, shortened to ``cells`` cells."""
        return text.node_name(self.names.get(node_id, node_id), cells)

    def problem_counts(self, node_id: str) -> tuple[int, int]:
        """A node's errors and warnings. Those of other nodes are known with a cluster key."""
        if node_id == self.id:
            errors = sum(each.level == "error" for each in self.problems)
            return errors, len(self.problems) - errors
        summary = self.summaries.get(node_id)
        return (summary.errors, summary.warnings) if summary else (0, 0)

    def subject_of(self, node_id: str) -> str:
        """What a node's first problem is about; empty if it has none."""
        if node_id == self.id:
            return self.problems[0].subject if self.problems else ""
        summary = self.summaries.get(node_id)
        return summary.subject if summary else ""

    def if_fresh(self, value: str) -> str:
        """``value``, or a dash if the data is too old for rates and estimates."""
        return value if self.is_fresh else text.DASH

    def rate(self, per_second: int | None) -> str:
        """A rate as text, or a dash if the data is too old."""
        return self.if_fresh(text.rate(per_second))

    def poll_now(self) -> None:
        """Skip the current pause, and fetch all wanted documents."""
        self._woken.set()

    async def poll(self) -> None:
        """Fetch the status and the wanted documents, until cancelled."""
        while True:
            begun = self._clock()
            pause_s = _MIN_PAUSE_S
            is_full = self._woken.is_set() or self.polls % _FULL_POLL_EVERY == 0
            self._woken.clear()
            try:
                await self.fetch_status()
            except EagleError as error:
                self.lost_since = self.lost_since or strftime("%H:%M:%S")
                self.errors["status"] = error_text(error)
            else:
                for document in self._wanted.documents:
                    if is_full or document in ("history", "transfers", "rollouts", "blobs"):
                        asked_at = self._clock()
                        await self._fetch(document)
                        if document in self.errors:  # a timeout costs no CPU time
                            begun += self._clock() - asked_at
                pause_s = min(_MAX_PAUSE_S, max(pause_s, (self._clock() - begun) * _PAUSE_FACTOR))
            self.has_changed = True
            self.polls += 1
            await wait_for_event(self._woken, pause_s)

    async def fetch_status(self) -> None:
        """Raises `EagleError` if the node does not answer."""
        status = await self.api.status()
        self.status = status
        self.id = status.node.id
        self.cluster = status.cluster
        self.problems = status.problems
        self.members = {member.id: member for member in status.cluster.members}
        self.leases = {lease.name: lease for lease in status.cluster.leases}
        self._names = None
        self._answered_at = self._clock()
        self.lost_since = ""

    async def _fetch(self, document: str) -> None:
        api = self.api
        wanted = self._wanted
        try:
            match document:
                case "history":
                    self.history = await api.history()
                case "transfers":
                    self.transfers = {row.digest: row for row in (await api.transfers()).transfers}
                case "rollouts":
                    await self._fetch_rollouts()
                case "blobs":
                    search = wanted.blob_search
                    sort = wanted.blob_sort
                    self.blobs = await api.blobs(text=search, sort=sort, limit=500)
                    self.blob_search = search
                case "cluster":
                    self.summary = await api.cluster()
                    self.summaries = {each.id: each for each in self.summary.nodes}
                case "images":
                    self.images = (await api.images()).images
                case "preheat":
                    self.jobs = {job.id: job for job in (await api.preheat_jobs()).jobs}
                case "settings":
                    self.settings = {each.key: each for each in (await api.settings()).settings}
            self.errors.pop(document, None)
        except EagleError as error:
            self.errors[document] = error_text(error)

    async def _fetch_rollouts(self) -> None:
        listed = (await self.api.rollouts()).rollouts
        names = [each.id for each in listed]
        if names:
            wanted = self._wanted.rollout
            self.rollout = await self.api.rollout(wanted if wanted in names else names[0])
        self.rollouts = listed
        self._rollouts_at = self._clock()

    async def follow(self) -> None:
        """Apply events, starting with the buffered ones that are new here, until cancelled."""
        while True:
            last = self.events[-1].id if self.events else ""
            events = self.api.events(replay=True, after=last, on_connection=self.poll_now)
            try:
                async for event in events:
                    self.errors.pop("events", None)
                    self.apply(event)
            except EagleError as error:
                self.errors["events"] = error_text(error)
            await asyncio.sleep(_RETRY_S)

    def apply(self, event: schema.Event) -> None:
        """Update the documents from an event."""
        self.has_changed = True
        if event.id:  # progress events have no id
            self.events.append(event)
        if event.kind == "events-missed":
            self.poll_now()
        elif transfer := event.transfer:
            self.transfers[transfer.digest] = transfer
            if event.kind in ("download-finished", "download-failed") and not transfer.receivers:
                del self.transfers[transfer.digest]
        elif member := event.member:
            self.members[member.id] = member
            self._names = None
            if event.kind == "member-left":
                del self.members[member.id]
        elif event.lease:
            self.leases[event.lease.name] = event.lease
        elif event.job:
            self.jobs[event.job.id] = event.job
        elif event.setting and event.setting.key in self.settings:
            self.settings[event.setting.key] = event.setting
        elif blob := event.blob:
            rows = tuple(blob if row.digest == blob.digest else row for row in self.blobs.blobs)
            self.blobs = replace(self.blobs, blobs=rows)


def error_text(error: EagleError) -> str:
    """The node's own words, if it has answered."""
    return error.detail if isinstance(error, ApiRefused) and error.detail else str(error)
