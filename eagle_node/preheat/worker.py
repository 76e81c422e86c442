"""Runs the preheat tasks that the trackers have queued for this node."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from msgspec import Struct, field

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import EagleError, NoSpace, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import TaskSet, background, map_concurrently, wait_for_event
from eagle_node.common.values import BoundedDict, Digest, NodeId, digest_hex, parse_digest
from eagle_node.download.manager import DownloadManager
from eagle_node.download.reader import BlobReader
from eagle_node.hub.models import HubClient, Models
from eagle_node.hub.names import (
    HubReference,
    hub_blob,
    is_model,
    parse_model,
    repository_of_file,
)
from eagle_node.hub.quota import retry_at_quota_reset
from eagle_node.preheat.signatures import cache_signatures
from eagle_node.registry.credentials import (
    ANONYMOUS,
    Credentials,
    authorization_of,
    client_credentials,
    forwarded_credentials,
)
from eagle_node.registry.endpoints import Endpoints
from eagle_node.registry.files import FileRef, GitBlob
from eagle_node.registry.images import BlobDescriptor, ManifestContent, resolve_as_runtime
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import (
    BadName,
    BlobRef,
    ImageReference,
    Repository,
    parse_reference,
    parse_registry,
    parse_repository_name,
)
from eagle_node.security.trust import Trust
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import PreheatTask, TaskBlob, TaskReport
from eagle_node.tracker.preheat_tasks import owner_of

log = logging.getLogger(__name__)

MAX_PARALLEL = 3
"""Blobs that are fetched at a time, as container runtimes do."""
_REPORT_S = 1.0
"""Progress is reported at this interval, unless a tracker is busy. An end is reported at once."""
_MAX_REMEMBERED = 256
_MAX_FAILURES = 10
"""Polling of a tracker stops after this many consecutive failures, until it signals a task."""
_MAX_ERROR = 250


class _RunningTask(Struct):
    """The progress of a running or finished task."""

    verified: int = 0
    """Number of cached blobs."""
    verified_bytes: int = 0
    current: set[Digest] = set()
    """Blobs that are being downloaded."""
    is_queued: bool = False
    is_rate_limited: bool = False
    ended: bool = False
    error: str = ""
    work: asyncio.Task[None] | None = None

    def reset(self) -> None:
        """Each attempt counts all blobs: some may have been evicted since the one before."""
        self.verified = 0
        self.verified_bytes = 0
        self.current.clear()


class PreheatWorker(Struct, frozen=True, kw_only=True):
    """Claims this node's preheat tasks from the trackers, downloads them, and reports progress."""

    node_id: NodeId
    tracker: TrackerClient
    trust: Trust
    endpoints: Endpoints
    manager: DownloadManager
    manifests: ManifestCache
    models: Models
    cached_bytes: Callable[[Digest], int]
    on_image: Callable[[Repository, str, Digest, ManifestContent], None]
    """Called for each image with repository, reference, digest and descriptors."""
    on_model: Callable[[HubReference, str, Sequence[BlobDescriptor]], None]
    """Called for each model, with the commit and the files."""
    _started: BoundedDict[str, _RunningTask] = field(
        default_factory=lambda: BoundedDict(_MAX_REMEMBERED)
    )
    _polled: dict[str, int] = {}
    """The trackers to poll, with their consecutive failures."""
    _woken: asyncio.Event = field(default_factory=asyncio.Event)
    _download_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """One task downloads at a time. One that waits for a hub's quota does not hold it."""
    _tasks: TaskSet = field(default_factory=TaskSet)

    def check_trackers(self, trackers: Sequence[str]) -> None:
        """Start to poll ``trackers``, which have tasks for this node."""
        for url in trackers:
            self._polled.setdefault(url, 0)
        self._woken.set()

    def report(self, task_id: str) -> TaskReport | None:
        """This node's progress with a task, or None if it has not started."""
        if (running := self._started.get(task_id)) is None:
            return None
        return TaskReport(
            preheat_task=task_id,
            blobs=running.verified,
            have_bytes=running.verified_bytes + sum(map(self.cached_bytes, running.current)),
            ended=running.ended,
            error=running.error,
            is_queued=running.is_queued,
            is_rate_limited=running.is_rate_limited,
        )

    async def run(self) -> None:
        """Poll until cancelled, which also cancels the running tasks."""
        async with self._tasks:
            while True:
                pause_s = self.tracker.progress_interval_s(_REPORT_S) if self._polled else None
                await wait_for_event(self._woken, pause_s)
                self._woken.clear()
                if self._polled:
                    await self._poll()

    async def _poll(self) -> None:
        """Send progress to the trackers, start their new tasks and cancel the withdrawn ones."""
        reports = list(filter(None, map(self.report, self._started)))
        ended = {report.preheat_task for report in reports if report.ended}
        wanted: dict[str, PreheatTask] = {}
        all_answered = True
        for url in list(self._polled):
            try:
                waiting = await self.tracker.claim(url, self.node_id, reports)
            except Unavailable as error:
                all_answered = False
                self._polled[url] += 1
                if self._polled[url] >= _MAX_FAILURES:
                    log.info("cannot report preheat progress to %s: %s", url, error)
                    del self._polled[url]
                continue
            self._polled[url] = 0
            wanted |= {task.id: task for task in waiting}
            if all(task.id in ended for task in waiting):
                del self._polled[url]
        for task in wanted.values():
            if owner_of(task.id) != self.node_id:
                self.start(task, self._credentials_of(task))
        for task_id in list(self._started):
            if all_answered and task_id not in wanted and owner_of(task_id) != self.node_id:
                self.cancel(task_id)

    def _credentials_of(self, task: PreheatTask) -> Credentials:
        """Without a key anybody can queue a task, so it runs without this node's login."""
        if not self.trust.knows_callers:
            return ANONYMOUS
        return client_credentials(task.authorization or None)

    def cancel(self, task_id: str) -> None:
        """Stop a task, unless it has ended."""
        running = self._started.get(task_id)
        if running is not None and running.work is not None and not running.ended:
            running.work.cancel()
            del self._started[task_id]

    def start(self, task: PreheatTask, credentials: Credentials) -> None:
        """Start a task, unless it is known. This node's own jobs call it without a tracker."""
        is_full = sum(not each.ended for each in self._started.values()) >= _MAX_REMEMBERED
        if task.id in self._started or not task.blobs or is_full:
            return
        log.info("preheat task: fetching %d blobs of %s", len(task.blobs), task.repository)
        running = _RunningTask()
        self._started[task.id] = running
        running.work = self._tasks.spawn(
            self._work(task, running, credentials), name=f"preheat-{task.id}"
        )

    async def read_config(
        self, repository: Repository, credentials: Credentials, config: BlobDescriptor
    ) -> bytes:
        """An image's config, or nothing if it cannot be read.

        It comes through the cache, so the registry does not send it again for the task.
        """
        content = bytearray()
        try:
            request = await self.manager.request(BlobRef(repository, config.digest), credentials)
            with await BlobReader.open(self.manager, request) as reader:
                if reader.size == config.size:
                    await reader.send(
                        ByteRange(0, reader.size), lambda data, _: content.extend(data)
                    )
        except EagleError as error:
            log.debug("the config %s of %s is not read: %s", config.digest, repository, error)
            return b""
        return bytes(content)

    async def _work(
        self, task: PreheatTask, running: _RunningTask, credentials: Credentials
    ) -> None:
        resolved: set[str] = set()

        async def download() -> None:
            running.is_rate_limited = False
            running.is_queued = True
            async with self._download_lock:
                running.is_queued = False
                await self._download(task, running, credentials, resolved)

        def note_wait(wait_s: float) -> None:
            running.is_rate_limited = True
            log.info("preheat of %s waits %.0f s for the hub's quota", task.repository, wait_s)

        try:
            if is_model(task.repository):
                await retry_at_quota_reset(download, note_wait)
            else:
                await download()
        except EagleError as error:
            running.error = str(error)[:_MAX_ERROR]
            log.warning("preheat task for %s failed: %s", task.repository, error)
        except Exception as error:
            running.error = f"it has raised {type(error).__name__}; see its log"
            log.exception("preheat task for %s failed", task.repository)
        running.ended = True
        self._woken.set()

    async def _download(
        self, task: PreheatTask, running: _RunningTask, credentials: Credentials, resolved: set[str]
    ) -> None:
        """Return with all blobs in the cache. Raises `EagleError`."""

        # Files of a model may have the same content. Of two such downloads at once the cache keeps
        # only the first. If the second ended before it, its fetch would find no blob, and fail.
        turns = defaultdict[Digest, asyncio.Lock](asyncio.Lock)

        async def fetch(blob: BlobRef) -> None:
            running.current.add(blob.digest)
            async with turns[blob.digest]:
                await self.manager.fetch(blob, credentials)
            running.current.discard(blob.digest)
            running.verified += 1
            running.verified_bytes += sizes[blob.digest]

        if task.authorization:
            self.endpoints.require_current_url(task.registry, task.url_checksum)
        running.reset()
        names = self._files_of(task) if is_model(task.repository) else self._layers_of(task)
        cache = self.manager.cache
        sizes = {blob.digest: blob.size for blob in task.blobs}
        if not all(map(cache.is_whole, sizes)):
            cache.space.check_room(sizes)
        for digest in sizes:
            cache.space.note_use(digest)
        with cache.space.preheating(sizes):
            resolve = self._resolve(task, credentials, resolved)
            async with background(resolve, name="resolve") as resolving:
                await map_concurrently(fetch, names, limit=MAX_PARALLEL)
                await resolving
        await self._renew(task, names, credentials)
        if task.is_login_optional:  # in an outage, an anonymous permission counts for every client
            await self._resolve(task, ANONYMOUS, set())
            await self._renew(task, names, ANONYMOUS)
        if not all(digest in cache for digest in sizes):
            raise NoSpace("a part of it was evicted meanwhile; try again, or raise --cache-size")

    async def _renew(
        self, task: PreheatTask, blobs: Sequence[BlobRef], credentials: Credentials
    ) -> None:
        try:
            await self.manifests.authorizations.renew(blobs, credentials)
        except EagleError as error:
            _log_unprepared(task, error)

    async def _resolve(
        self, task: PreheatTask, credentials: Credentials, resolved: set[str]
    ) -> None:
        """Cache what leads from the name to the blobs. In an outage a new seeder has none of it.

        ``resolved`` collects a model's paths, so a later attempt spends no quota on them.
        """
        if not task.reference:
            return
        try:
            if is_model(task.repository):
                await self._resolve_model(task, credentials, resolved)
            else:
                await self._resolve_image(task, credentials)
        except EagleError as error:
            _log_unprepared(task, error)

    async def _resolve_image(self, task: PreheatTask, credentials: Credentials) -> None:
        image = ImageReference(_repository_of(task), parse_reference(task.reference))
        resolve = partial(resolve_as_runtime, self.manifests, image, platform=task.platform)
        found = await resolve(credentials)
        if found.digest != task.manifest:  # the seeder's answer may predate a push
            found = await resolve(credentials, no_cache=True)
        await cache_signatures(self.manifests, self.manager, image, found.manifests, credentials)

    async def _resolve_model(
        self, task: PreheatTask, credentials: Credentials, resolved: set[str]
    ) -> None:
        token = forwarded_credentials(authorization_of(credentials))
        client = HubClient(token, NamedBy.ANOTHER_HOST)
        if (snapshot := await self.models.snapshot(parse_model(task.repository), client)) is None:
            return
        etags = {blob.git_id or digest_hex(blob.digest) for blob in task.blobs}
        for file in filter(None, snapshot.tree.files.values()):
            if file.etag in etags and file.path not in resolved:
                await self.models.blob(await self.models.find(snapshot.commit, file.path, client))
                resolved.add(file.path)
        await self.models.cache_refs(snapshot.commit.repository, resolved, client)

    def _layers_of(self, task: PreheatTask) -> list[BlobRef]:
        repository = _repository_of(task)
        if task.reference:
            reference = parse_reference(task.reference)
            content = ManifestContent(blobs=list(map(_descriptor, task.blobs)))
            self.on_image(repository, reference, parse_digest(task.manifest), content)
        return [BlobRef(repository, blob.digest) for blob in task.blobs]

    def _files_of(self, task: PreheatTask) -> list[BlobRef]:
        names = []
        for blob in task.blobs:
            is_path = blob.url_path.startswith("/") and blob.url_path.isascii()
            if not is_path or repository_of_file(blob.url_path) is None:
                raise BadName(f"{blob.url_path[:200]!r} is not a file of a hub")
            git_blob = GitBlob.of(blob.git_id, blob.size) if blob.git_id else None
            file = FileRef(parse_registry(task.registry), blob.url_path, git_blob=git_blob)
            names.append(hub_blob(file, blob.digest))
        files = list(map(_descriptor, task.blobs))
        self.on_model(parse_model(task.repository), task.reference, files)
        return names


def _log_unprepared(task: PreheatTask, error: EagleError) -> None:
    log.info("preheat task for %s: pulls may fail in an outage: %s", task.repository, error)


def _repository_of(task: PreheatTask) -> Repository:
    return Repository(parse_registry(task.registry), parse_repository_name(task.repository))


def _descriptor(blob: TaskBlob) -> BlobDescriptor:
    return BlobDescriptor(digest=blob.digest, size=blob.size, is_config=blob.is_config)
