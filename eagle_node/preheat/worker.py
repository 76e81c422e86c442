"""Runs the preheat tasks that the trackers have queued for this node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import asdict, replace

from eagle_node.common.errors import EagleError, Unavailable
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import BoundedDict, Digest, NodeId, parse_digest
from eagle_node.registry.credentials import Credentials, client_credentials
from eagle_node.registry.images import BlobDescriptor, ManifestContent
from eagle_node.registry.names import (
    BlobRef,
    Repository,
    parse_reference,
    parse_registry,
    parse_repository_name,
)
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import PreheatTask, TaskBlob, TaskReport

log = logging.getLogger(__name__)

MAX_PARALLEL = 3
"""Blobs that are fetched at a time, as container runtimes do."""
_REPORT_S = 1.0
_MAX_REMEMBERED = 256
_MAX_FAILURES = 10
"""Polling of a tracker stops after this many consecutive failures, until it signals a task."""
_MAX_ERROR = 250

Fetch = Callable[[BlobRef, Credentials], Awaitable[None]]
"""Downloads a whole blob into the cache. Raises an `EagleError` on failure."""
OnImage = Callable[[Repository, str, Digest, ManifestContent], None]
"""Called for each image with repository, reference, digest and descriptors."""


class _RunningTask(Struct):
    """The progress of a running or finished task."""

    preheat_task: PreheatTask
    """Without blobs once it has ended."""
    verified: int = 0
    """Number of cached blobs."""
    verified_bytes: int = 0
    current: set[Digest] = set()
    """Blobs that are being downloaded."""
    ended: bool = False
    error: str = ""
    task: asyncio.Task[None] | None = None


class PreheatWorker:
    def __init__(
        self,
        *,
        node_id: NodeId,
        tracker: TrackerClient,
        fetch: Fetch,
        cached_bytes: Callable[[Digest], int],
        on_image: OnImage,
    ) -> None:
        self._node_id = node_id
        self._tracker = tracker
        self._fetch = fetch
        self._cached_bytes = cached_bytes
        self._on_image = on_image
        self._preheat_tasks: BoundedDict[str, _RunningTask] = BoundedDict(_MAX_REMEMBERED)
        self._polled: dict[str, int] = {}
        """The trackers to poll, with their consecutive failures."""
        self._woken = asyncio.Event()
        self._download_lock = asyncio.Lock()
        """One task downloads at a time."""
        self._tasks = TaskSet()

    async def __aenter__(self) -> PreheatWorker:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()

    def check_trackers(self, trackers: Sequence[str]) -> None:
        """Start to poll ``trackers``, which have tasks for this node."""
        for url in trackers:
            self._polled.setdefault(url, 0)
        self._woken.set()

    def report(self, preheat_task_id: str) -> TaskReport | None:
        """This node's progress with a task, or None if it has not started."""
        running = self._preheat_tasks.get(preheat_task_id)
        return self._report(running) if running is not None else None

    async def run(self) -> None:
        while True:
            await self._woken.wait()
            self._woken.clear()
            while self._polled:
                await self._poll()
                try:
                    async with asyncio.timeout(_REPORT_S):
                        await self._woken.wait()
                    self._woken.clear()
                except TimeoutError:
                    pass

    async def _poll(self) -> None:
        """Send progress to the trackers, and start their new tasks."""
        reports = [self._report(each) for each in self._preheat_tasks.values()]
        ended = {report.preheat_task for report in reports if report.ended}
        wanted: dict[str, PreheatTask] = {}
        all_answered = True
        for url in list(self._polled):
            try:
                waiting = await self._tracker.claim(url, self._node_id, reports)
            except Unavailable as error:
                all_answered = False
                self._polled[url] += 1
                if self._polled[url] >= _MAX_FAILURES:
                    log.info("cannot report preheat progress to %s: %s", url, error)
                    del self._polled[url]
                continue
            self._polled[url] = 0
            wanted |= {preheat_task.id: preheat_task for preheat_task in waiting}
            if all(preheat_task.id in ended for preheat_task in waiting):
                del self._polled[url]
        for preheat_task in wanted.values():
            self._start(preheat_task)
        if all_answered:
            self._drop_all_but(wanted.keys())

    def _start(self, preheat_task: PreheatTask) -> None:
        if preheat_task.id in self._preheat_tasks or not preheat_task.blobs:
            return
        if sum(not each.ended for each in self._preheat_tasks.values()) >= _MAX_REMEMBERED:
            return
        running = self._preheat_tasks[preheat_task.id] = _RunningTask(preheat_task)
        log.info(
            "preheat task: fetching %d blobs of %s",
            len(preheat_task.blobs),
            preheat_task.repository,
        )
        running.task = self._tasks.spawn(
            self._work(running), name=f"preheat-task-{preheat_task.id[:12]}"
        )

    def _drop_all_but(self, wanted: Collection[str]) -> None:
        """Cancel the running tasks that are not in ``wanted``."""
        for preheat_task_id, running in list(self._preheat_tasks.items()):
            if preheat_task_id not in wanted and not running.ended and running.task is not None:
                running.task.cancel()
                del self._preheat_tasks[preheat_task_id]

    async def _work(self, running: _RunningTask) -> None:
        preheat_task = running.preheat_task
        try:
            repository = Repository(
                parse_registry(preheat_task.registry),
                parse_repository_name(preheat_task.repository),
            )
            if preheat_task.reference:
                reference = parse_reference(preheat_task.reference)
                content = ManifestContent(
                    blobs=[BlobDescriptor(**asdict(blob)) for blob in preheat_task.blobs]
                )
                self._on_image(repository, reference, parse_digest(preheat_task.manifest), content)
            left = iter(preheat_task.blobs)
            async with self._download_lock, asyncio.TaskGroup() as group:
                for _ in range(MAX_PARALLEL):
                    work = self._fetch_blobs(running, repository, left)
                    group.create_task(work, name=f"preheat-task-{preheat_task.id[:12]}")
        except* EagleError as group_error:
            error = group_error.exceptions[0]
            running.error = str(error)[:_MAX_ERROR]
            log.warning("preheat task for %s failed: %s", preheat_task.repository, error)
        running.ended = True
        running.preheat_task = replace(preheat_task, blobs=())
        self._woken.set()

    async def _fetch_blobs(
        self, running: _RunningTask, repository: Repository, left: Iterator[TaskBlob]
    ) -> None:
        """Fetch what is ``left``, one blob after the other."""
        credentials = client_credentials(running.preheat_task.authorization or None)
        for blob in left:
            running.current.add(blob.digest)
            await self._fetch(BlobRef(repository, blob.digest), credentials)
            running.current.discard(blob.digest)
            running.verified += 1
            running.verified_bytes += blob.size

    def _report(self, running: _RunningTask) -> TaskReport:
        return TaskReport(
            preheat_task=running.preheat_task.id,
            blobs=running.verified,
            have_bytes=running.verified_bytes + sum(map(self._cached_bytes, running.current)),
            ended=running.ended,
            error=running.error,
        )
