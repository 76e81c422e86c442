"""Preheat jobs. Each resolves an image or a model, queues a task at the trackers, and polls.

Jobs are stored in SQLite, so they survive a restart.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import zlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Self

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from eagle_node.api.events import wall_clock
from eagle_node.api.schema import PreheatJob, PreheatRequest, PreheatTarget, decode
from eagle_node.api.server import ApiError
from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, EagleError, Unavailable, UsageError
from eagle_node.common.sqlite import TableStore, tables
from eagle_node.common.tasks import TaskSet, monotonic
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Digest, NodeId, parse_digest
from eagle_node.config.config import Config
from eagle_node.hub.models import HubClient, Models, Selected, SelectedFile
from eagle_node.hub.names import full_name, is_model, model_digest, parse_model
from eagle_node.hub.quota import retry_at_quota_reset
from eagle_node.preheat.targets import ENDED, JobProgress, parse_selection
from eagle_node.preheat.worker import PreheatWorker
from eagle_node.registry.authorization import Imports, ManifestQuery
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
    authorization_of,
    credentials_in,
    forwarded_credentials,
)
from eagle_node.registry.endpoints import has_client_certificate
from eagle_node.registry.files import FileRef, Sha256GitBlob
from eagle_node.registry.health import pull_remedy
from eagle_node.registry.images import (
    NotRunnable,
    ResolvedImage,
    parse_image,
    parse_platform,
    require_runnable,
    resolve_image,
)
from eagle_node.registry.names import BadName, BlobRef, ImageReference, Repository
from eagle_node.registry.responses import MANIFESTS
from eagle_node.security.trust import GET_A_KEY, Trust
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import NodeInfo, PreheatTask, TaskBlob, TaskReport

log = logging.getLogger(__name__)
MAX_QUEUED = 100
"""Jobs that have not ended; further ones are refused."""
MAX_PARALLEL = 4
"""Jobs for images that run at a time, and as many for models, which may wait for a hub's quota."""
_MAX_FIRST_POLLS = 20
"""A new job waits for so many polls until a tracker lists all live nodes."""
_POLL_S = 1.0
"""The targets' reports are polled at this interval."""
_NEEDS_KEY = f"it takes jobs of other nodes only with a cluster key; {GET_A_KEY}"
_IS_PRIVATE = f"it takes jobs for private content only with a cluster key; {GET_A_KEY}"
MAX_HISTORY = 200
"""Jobs that are kept."""
MAX_HISTORY_TARGETS = 50_000
"""Targets of the ended jobs that are kept. Each takes about 300 bytes."""
MIN_HISTORY = 2 * MAX_PARALLEL
"""So many ended jobs are kept in any case, because their callers may still ask for the outcome."""


def _check_options(request: PreheatRequest) -> None:
    """Raise `UsageError` for an option that is not for this kind of name."""
    if is_model(request.image) and request.platform:
        raise UsageError("platform: it is for images; a model's files are chosen with include")
    if not is_model(request.image) and (request.include or request.token):
        raise UsageError("include: it is for models, hf://ORG/NAME, and so is a token")
    if not (request.token.isascii() and request.token.isprintable()):
        raise UsageError("the hub's token has characters that no token has")
    if request.login and is_model(request.image):
        raise UsageError("login: it is for images; a model takes a token")
    if not (request.login.isascii() and request.login.isprintable()):
        raise UsageError("the login has characters that no header has")


def excess_jobs(jobs: Collection[PreheatJob]) -> list[int]:
    """The ids of the jobs that have ended first, and exceed the limits of the history."""
    ended = [job for job in jobs if job.state in ENDED]
    ended.sort(key=lambda job: (job.updated_at, job.id), reverse=True)
    targets = accumulate(len(job.targets) for job in ended)
    fitting = sum(count <= MAX_HISTORY_TARGETS for count in targets)
    room = MAX_HISTORY - (len(jobs) - len(ended))
    kept = max(MIN_HISTORY, min(fitting, room))
    latest = max((job.id for job in jobs), default=0)  # the next id follows from it
    return [job.id for job in ended[kept:] if job.id != latest]


class JobStore(TableStore):
    """The latest jobs in SQLite, each as a JSON document."""

    MIGRATIONS = (
        ("CREATE TABLE job (id INTEGER PRIMARY KEY AUTOINCREMENT, document TEXT NOT NULL)",),
    )

    async def load(self) -> list[PreheatJob]:
        """All stored jobs, the oldest first."""
        query = "SELECT CAST(document AS BLOB) FROM job ORDER BY id"
        return await self._parsed_rows(tuple[bytes], query, lambda text: decode(text, PreheatJob))

    async def save(self, changed: Sequence[PreheatJob], kept: Sequence[int]) -> None:
        """Store jobs, and delete those whose ids are not ``kept``."""

        def work(connection: sqlite3.Connection) -> None:
            jobs = tables(connection).table("job")
            for job in changed:
                row = {"id": job.id, "document": msgspec.json.encode(job).decode()}
                jobs.insert(row, replace=True)
            jobs.delete_where(f"id NOT IN ({', '.join('?' * len(kept))})", kept)

        await self.write(work)


class _JobOptions(Struct, frozen=True):
    """The options of a job that are not stored, and so are lost at a restart."""

    credentials: Credentials = NODE_CREDENTIALS
    just_pushed: bool = False


class PreheatService(Struct, frozen=True, kw_only=True):
    """Runs jobs; an async context manager that resumes unfinished jobs.

    This node sends a request's ``credentials`` to the registry. The other targets get them only
    with a cluster key. Without one they fetch public images, and only if gossip does not name the
    trackers.
    """

    store: JobStore
    registry_client: RegistryClient
    imports: Imports
    models: Models
    tracker: TrackerClient
    node: Callable[[], NodeInfo]
    members: Callable[[], Sequence[NodeInfo] | None]
    """The live nodes of the gossip; None while this node looks for its cluster."""
    removed: Callable[[], Collection[str]]
    """The ids of hosts that have left for good. Trackers list them for two more intervals."""
    config: Config
    trust: Trust
    is_public: Callable[[BlobRef, Credentials], Awaitable[bool]]
    """Whether the origin serves anybody the blob that a client with these credentials wants."""
    worker: PreheatWorker
    """Runs this node's part of a job. The trackers' reports about this node are ignored."""
    on_change: Callable[[PreheatJob], None]
    _jobs: dict[int, PreheatJob] = {}
    _running: dict[int, asyncio.Task[None]] = {}
    _options: dict[int, _JobOptions] = {}
    """Those of the running jobs."""
    _unsaved: set[int] = set()
    """The jobs whose last write has failed. Each poll, each write and the exit try again."""
    _image_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_PARALLEL))
    _model_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_PARALLEL))
    _tasks: TaskSet = field(default_factory=TaskSet)

    async def __aenter__(self) -> Self:
        for job in await self.store.load():
            self._jobs[job.id] = job
            if job.state not in ENDED:
                self._spawn(job.id, _JobOptions())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()
        await self._write()

    def is_idle(self) -> bool:
        """Whether no job runs. One that resumes after a restart has lost its caller's login."""
        return not self._running

    def jobs(self) -> Sequence[PreheatJob]:
        """The running and the remembered jobs, the newest first."""
        return sorted(self._jobs.values(), key=lambda job: -job.id)

    def job(self, number: int) -> PreheatJob:
        """The job with this id. Raises `ApiError` if there is none."""
        if number not in self._jobs:
            why = "a node forgets old jobs, and at a restart those that a full disk has refused"
            raise ApiError(f"there is no preheat job {number}; {why}", status=404)
        return self._jobs[number]

    async def start(
        self,
        request: PreheatRequest,
        *,
        credentials: Credentials = NODE_CREDENTIALS,
        just_pushed: bool = False,
        is_notification: bool = False,
        pushed_digest: Digest | None = None,
    ) -> PreheatJob:
        """Start a job, or return an equal one that has yet to resolve its name: tags move.

        Registries send a notification for each manifest of a push, so also for the images of other
        platforms and for build caches. The job of such a notification is cancelled.
        The job fetches ``pushed_digest``, also if its tag no longer leads there.
        Raises `UsageError` or `ApiError`.
        """
        try:
            image = full_name(request.image, default_registry=self.config.default_registry)
        except BadName as error:
            raise UsageError(str(error)) from error
        nodes = parse_selection(request.nodes).text
        _check_options(request)
        platform = "" if is_model(image) else parse_platform(request.platform)
        if request.token:
            credentials = ClientCredentials(f"Bearer {request.token}")
        elif request.login:
            credentials = ClientCredentials(request.login)
            self._require_current_url(image)
        options = _JobOptions(credentials, just_pushed)
        now = wall_clock()
        job = PreheatJob(
            id=max(self._jobs, default=0) + 1,
            image=image,
            nodes=nodes,
            platform=platform,
            state="pending",
            created_at=now,
            updated_at=now,
            digest=pushed_digest or "",
            blobs=0,
            size_bytes=0,
            targets=(),
            include=request.include,
            platform_requested=bool(request.platform),
            from_notification=is_notification,
        )
        waiting = [each for each in self._jobs.values() if each.state not in ENDED]
        for other in waiting:
            is_equal = _request_of(other) == _request_of(job) and other.digest == job.digest
            if is_equal and self._options.get(other.id) == options and not other.targets:
                return other
        if len(waiting) >= MAX_QUEUED:
            raise ApiError(
                f"{len(waiting)} preheat jobs wait already; try again later",
                status=429,
                headers={"Retry-After": "30"},
            )
        self._spawn(job.id, options)  # first, so that an equal request joins it during the write
        await self._save(job)
        return job

    def _require_current_url(self, image: str) -> None:
        try:
            self.registry_client.endpoints.require_current_url(image.partition("/")[0])
        except Unavailable as error:
            raise ApiError(f"this node starts no job with a login: {error}", status=409) from error

    async def cancel(self, number: int) -> PreheatJob:
        """Stop a job, withdraw its task from the trackers, and return its last state.

        Raises `ApiError`: 404 for an unknown job, 409 for one that has ended.
        """
        job = self.job(number)
        task = self._running.get(number)
        if job.state in ENDED or task is None:
            raise ApiError(f"preheat job {number} has ended: {job.state}", status=409)
        task.cancel()
        await asyncio.wait([task])
        await self.tracker.cancel_task(self._task_id(job, self.job(number).digest))
        if self.job(number).state not in ENDED:
            await self._update(number, state="cancelled")
        return self.job(number)

    def _spawn(self, number: int, options: _JobOptions) -> None:
        task = self._tasks.spawn(self._run(number, options), name=f"preheat-{number}")
        self._running[number] = task
        self._options[number] = options
        task.add_done_callback(lambda _: self._forget_run(number))

    def _forget_run(self, number: int) -> None:
        del self._running[number]
        del self._options[number]

    async def _run(self, number: int, options: _JobOptions) -> None:
        slots = self._model_slots if is_model(self._jobs[number].image) else self._image_slots
        if slots.locked():
            self._note(number, waiting=f"waiting for a slot: {MAX_PARALLEL} other jobs run")
        try:
            async with slots:
                await self._update(number, state="running")
                options = await self._with_login(self._jobs[number], options)
                task = await self._prepare(self._jobs[number], options)
                try:
                    await self._until_ended(number, task, options.credentials)
                finally:
                    self.worker.cancel(task.id)
                    self._tasks.spawn(self.tracker.cancel_task(task.id), name="preheat-task-cancel")
                await self._update(number, state="succeeded")
        except EagleError as error:
            is_unwanted = self._jobs[number].from_notification and isinstance(error, NotRunnable)
            state = "cancelled" if is_unwanted else "failed"
            await self._update(number, state=state, error=_error_text(self._jobs[number], error))
        except Exception as error:
            log.exception("preheat job %d has raised an exception", number)
            text = f"this node has raised {type(error).__name__}; see its log"
            await self._update(number, state="failed", error=text)
        job = self._jobs[number]
        why = f": {job.error}" if job.error else ""
        log.info("preheat job %d of %s: %s%s", number, job.image, job.state, why)

    async def _with_login(self, job: PreheatJob, options: _JobOptions) -> _JobOptions:
        """A job without credentials gets those of ``--preheat-docker-config``."""
        paths = self.config.preheat_docker_config
        if options.credentials != NODE_CREDENTIALS or not paths or is_model(job.image):
            return options
        registry = job.image.partition("/")[0]
        credentials = await start_thread(credentials_in, paths, registry)
        return replace(options, credentials=credentials)

    async def _prepare(self, job: PreheatJob, options: _JobOptions) -> PreheatTask:
        """Resolve the image and select the targets. A resumed job keeps its earlier selection."""
        resolve = self._resolve_model if is_model(job.image) else self._resolve_image
        task = await resolve(job, options)
        await self._update(job.id, digest=task.manifest)  # a request for its tag no longer joins it
        hosts = {each.node: each.address for each in job.targets}
        if not hosts:
            hosts = await self._select(job)
        await self._update(
            job.id,
            blobs=len(task.blobs),
            size_bytes=sum(blob.size for blob in task.blobs),
            targets=tuple(
                PreheatTarget(node=node, address=host, state="pending", blobs=0, have_bytes=0)
                for node, host in hosts.items()
            ),
        )
        authorization = (
            authorization_of(options.credentials) if self.config.cluster_key_file else ""
        )
        return replace(
            task,
            targets=tuple(map(NodeId, hosts)),
            authorization=authorization,
            url_checksum=self.registry_client.endpoints.url_checksum(task.registry),
            is_login_optional=await self._is_login_optional(task, options.credentials),
        )

    async def _is_login_optional(self, task: PreheatTask, credentials: Credentials) -> bool:
        """Only this node asks, so private content costs one refused request."""
        if not task.blobs or not isinstance(credentials, ClientCredentials):
            return False
        if has_client_certificate(self.config.registry, task.registry):
            return False
        return await self.is_public(_first_blob(task), credentials)

    async def _resolve_image(self, job: PreheatJob, options: _JobOptions) -> PreheatTask:
        image = parse_image(job.image, default_registry=self.config.default_registry)
        pushed = None
        if job.from_notification and job.digest:
            pushed = ImageReference(image.repository, parse_digest(job.digest))
        resolved = await resolve_image(
            self.registry_client,
            pushed or image,
            platform=job.platform,
            credentials=options.credentials,
            just_pushed=options.just_pushed,
            strict=job.platform_requested,
            imports=self.imports,
        )
        if not resolved.blobs:
            raise NotRunnable(f"{job.image} has no blobs, so there is nothing to preheat")
        if job.from_notification:
            read = partial(self.worker.read_config, image.repository, options.credentials)
            await require_runnable(resolved.top, job.platform, read, image=job.image)
        if pushed and pushed != image and not await self._leads_to(image, resolved, options):
            image = pushed
        return PreheatTask(
            id=self._task_id(job, resolved.digest),
            registry=image.repository.registry,
            repository=image.repository.name,
            blobs=tuple(
                TaskBlob(digest=each.digest, size=each.size, is_config=each.is_config)
                for each in resolved.blobs
            ),
            targets=(),
            reference=image.reference,
            manifest=resolved.digest,
            platform=job.platform,
        )

    async def _leads_to(
        self, tag: ImageReference, pushed: ResolvedImage, options: _JobOptions
    ) -> bool:
        """False if the tag has moved again or was deleted, or a replica of the registry lags."""
        query = ManifestQuery(tag.repository, tag.reference, "GET", MANIFESTS, options.credentials)
        try:
            found = await self.imports.answer(query, partial(self.registry_client.manifest, query))
        except EagleError as error:
            log.info("%s is preheated by its digest only: %s", tag, error)
            return False
        return found.body == pushed.top

    async def _resolve_model(self, job: PreheatJob, options: _JobOptions) -> PreheatTask:
        credentials = forwarded_credentials(authorization_of(options.credentials))
        client = HubClient(credentials, NamedBy.ANOTHER_HOST)
        done: Selected = {}

        async def select() -> Sequence[SelectedFile]:
            self._note(job.id, waiting="")
            model = parse_model(job.image)  # its branch may have been pushed a moment ago
            return await self.models.select(model, job.include, client, done, no_cache=True)

        def note_wait(wait_s: float) -> None:
            log.info("preheat job %d waits %.0f s for the hub's quota", job.id, wait_s)
            self._note(job.id, waiting="waiting for the hub's quota")

        files = await retry_at_quota_reset(select, note_wait)
        commit = files[0].commit.revision
        return PreheatTask(
            id=self._task_id(job, model_digest(commit)),
            registry=files[0].blob.registry,
            repository=job.image,
            blobs=tuple(map(_task_blob, files)),
            targets=(),
            reference=commit,
            manifest=model_digest(commit),
        )

    async def _select(self, job: PreheatJob) -> dict[str, str]:
        """The address of each selected node.

        After a restart a tracker knows only some nodes. A live one that it still lacks after a
        while is selected too, so the job cannot succeed without it.
        """
        known: dict[NodeId, NodeInfo] = {}
        for left in reversed(range(_MAX_FIRST_POLLS)):
            members = self.members()
            known = {each.node_id: each for each in (*(members or ()), self.node())}
            try:
                listed = {each.node_id: each for each in await self.tracker.nodes()}
                is_complete = members is not None and known.keys() <= listed.keys()
                known |= listed
                if is_complete:
                    break
            except Unavailable as error:
                if not left:
                    raise
                log.debug("preheat job %d: %s", job.id, error)
            await asyncio.sleep(_POLL_S)
        if self.members() is None:
            raise Unavailable("this node is still looking for its cluster; start the job again")
        found = self._selected(job, list(known.values()))
        if not found:
            raise Unavailable(f"none of the {len(known)} nodes matches {job.nodes}")
        return {node.node_id: node.host for node in found}

    def _selected(self, job: PreheatJob, nodes: Sequence[NodeInfo]) -> list[NodeInfo]:
        removed = self.removed()
        nodes = [each for each in nodes if each.node_id not in removed]
        return parse_selection(job.nodes).of(nodes, group=self.node().group, key=job.image)

    async def _until_ended(self, number: int, task: PreheatTask, credentials: Credentials) -> None:
        """Renew the task until all targets have ended. Raises `Unavailable` if one fails.

        Matching nodes that appear meanwhile become targets too, unless the job is for a share.
        """
        is_share = parse_selection(self._jobs[number].nodes).percent < 100
        refusal = await self._why_not_shared(task, credentials)
        progress = JobProgress(self._jobs[number].targets, len(task.blobs), monotonic())
        while True:
            own = self.node().node_id
            if own in task.targets:
                self.worker.start(task, credentials)
            reports, nodes = await self._poll(task, refusal)
            live = None if nodes is None else {node.node_id for node in nodes}
            if nodes is not None and not is_share:
                progress.add(self._selected(self._jobs[number], nodes), monotonic())
            progress.discard(self.removed())
            task = replace(task, targets=tuple(progress.targets))
            reports.pop(own, None)
            if (report := self.worker.report(task.id)) is not None:
                reports[own] = report
            progress.update(reports, live, monotonic())
            targets = tuple(progress.targets.values())
            self._note(number, targets=targets, waiting=progress.waiting(reports))
            if progress.has_succeeded(monotonic()):
                return
            await self._write()
            await asyncio.sleep(_POLL_S)

    async def _why_not_shared(self, task: PreheatTask, credentials: Credentials) -> str:
        """Why the trackers must not get ``task``; empty if they may."""
        if not self.trust.believes_nodes:
            return _NEEDS_KEY
        if self.trust.knows_callers or not task.blobs:
            return ""
        if has_client_certificate(self.config.registry, task.registry):
            return _IS_PRIVATE
        credentials = await self.registry_client.effective_credentials(task.registry, credentials)
        if credentials == ANONYMOUS or await self.is_public(_first_blob(task), credentials):
            return ""
        return _IS_PRIVATE

    async def _poll(
        self, task: PreheatTask, refusal: str
    ) -> tuple[dict[NodeId, TaskReport], list[NodeInfo] | None]:
        """The targets' reports, and the live nodes: None if no tracker answers.

        With a ``refusal`` no tracker is asked, and it is the error of each target.
        """
        if refusal:
            report = TaskReport(
                preheat_task=task.id, blobs=0, have_bytes=0, ended=True, error=refusal
            )
            return dict.fromkeys(task.targets, report), None
        try:
            state = await self.tracker.add_task(task)
        except Unavailable as error:
            log.debug("preheat task %s: %s", task.id, error)
            return {}, None
        return state.reports, state.nodes

    def _note(self, number: int, **changes: Any) -> None:
        """Publish progress or a wait. It is not stored, because a job that resumes learns it."""
        job = replace(self._jobs[number], **changes)
        if job != self._jobs[number]:
            self._jobs[number] = replace(job, updated_at=wall_clock())
            self.on_change(self._jobs[number])

    async def _update(self, number: int, **changes: Any) -> None:
        """Store a step of the job, which ends its wait."""
        job = replace(self._jobs[number], updated_at=wall_clock(), waiting="", **changes)
        await self._save(job)

    async def _save(self, job: PreheatJob) -> None:
        self._jobs[job.id] = job
        for number in excess_jobs(self._jobs.values()):
            if number not in self._running:
                del self._jobs[number]
                self._unsaved.discard(number)
        await self._write(job.id)
        self.on_change(job)

    async def _write(self, *changed: int) -> None:
        """Store these jobs and the unsaved ones."""
        if not (numbers := self._unsaved.union(changed) & self._jobs.keys()):
            return
        try:
            await self.store.save([self._jobs[each] for each in numbers], kept=list(self._jobs))
        except Unavailable as error:
            for each in numbers - self._unsaved:
                log.warning("preheat job %d: its state is not saved: %s; trying again", each, error)
            self._unsaved.update(numbers)
        else:
            for each in numbers & self._unsaved:
                log.info("preheat job %d: its state is saved again", each)
            self._unsaved.difference_update(numbers)

    def _task_id(self, job: PreheatJob, manifest: str) -> str:
        """Targets remember the outcome of an id, so other content must never have the same one.

        Job numbers repeat after a backup was restored, and a tag may move before a job resumes.
        """
        checksum = zlib.crc32(f"{job.created_at} {manifest}".encode())
        return f"{self.node().node_id}-{job.id}.{checksum:08x}"


def _request_of(job: PreheatJob) -> tuple[object, ...]:
    """What was asked for."""
    content = (job.image, job.include, job.platform, job.platform_requested)
    return (*content, job.nodes, job.from_notification)


def _error_text(job: PreheatJob, error: EagleError) -> str:
    """A hub's refusal does not say that a token is missing."""
    if is_model(job.image) and isinstance(error, Denied) and error.status in (401, 403):
        remedy = pull_remedy(error, login_remedy="set HF_TOKEN to a token that may read it")
        return f"{error}; {remedy}"
    return str(error)


def _first_blob(task: PreheatTask) -> BlobRef:
    blob = task.blobs[0]
    if blob.url_path:
        return FileRef(task.registry, blob.url_path).blob(blob.digest)
    return BlobRef(Repository(task.registry, task.repository), blob.digest)


def _task_blob(selected: SelectedFile) -> TaskBlob:
    file = selected.file
    blob = TaskBlob(digest=selected.blob.digest, size=file.size, url_path=selected.blob.url_path)
    if isinstance(file.git_blob, Sha256GitBlob):
        return replace(blob, sha256_git_oid=file.etag)
    return replace(blob, git_oid=file.etag) if file.is_in_git else blob
