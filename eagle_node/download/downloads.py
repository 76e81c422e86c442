"""Runs the downloads of this node: from other nodes, else from the origin; then the commit.

**Every download ends.** Its sources run in one task. One timer for all downloads, which calls none
of them, watches the deadlines and the disk. A download outlasts its clients while bytes arrive.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Self

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.common import clock
from eagle_node.common.budget import Pace, current_budget
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    DiskFailure,
    EagleError,
    NoProgress,
    SizeMismatch,
    Unavailable,
)
from eagle_node.common.metrics import Metrics, failure_cause
from eagle_node.common.tasks import TaskSet, monotonic
from eagle_node.common.text import format_size
from eagle_node.common.threads import Signal
from eagle_node.common.values import Digest, short_digest
from eagle_node.download.download import BlobRequest, Download, Revoke, unexpected
from eagle_node.download.fetch import Fetcher
from eagle_node.download.from_origin import OriginSource
from eagle_node.download.peers import Peers
from eagle_node.peer.protocol import HEARTBEAT_S

log = logging.getLogger(__name__)
DEADLINE_S = 60.0
"""By default: seconds without progress after which a download fails. It is twenty times the default
of ``--source-timeout``, so each source has had its turn."""
LINGER_S = 20.0
"""How long a download that has all that is wanted waits for another range. A lazy snapshotter reads
in bursts, with pauses of seconds, and a new download would ask for permission and roots again.
A download without bytes waits as long for a client to retry."""
_LINGER_AFTER_REPAIR_S = 1.0
"""Its reader finds the next damaged piece within this time, if there is one."""
_CHECK_S = HEARTBEAT_S / 2
"""All downloads are checked so often. That is not at the shared ticks: with hundreds of downloads,
a check would delay the heartbeats of the cluster each time."""
_BYTES = 48 << 10
"""What a download costs beside its threads and connections. It may outlast its clients."""


class _Watched:
    """The task of a download, and what the last check has seen."""

    def __init__(self, task: asyncio.Task[None], download: Download) -> None:
        self.task = task
        self.progress = download.progress
        self.received = download.received
        self.since_progress = clock.Stopwatch()
        self.since_byte_or_client = clock.Stopwatch()


class Downloads:
    """The running downloads; an async context manager. Without ``peers`` all use their origin."""

    def __init__(
        self,
        cache: BlobCache,
        origin: OriginSource,
        peers: Peers | None,
        metrics: Metrics,
        *,
        revoke: Revoke,
        deadline_s: float = DEADLINE_S,
        linger_s: float = LINGER_S,
    ) -> None:
        self._cache = cache
        self._origin = origin
        self._peers = peers
        self._metrics = metrics
        self._revoke = revoke
        self._deadline_s = deadline_s
        self.linger_s = linger_s
        self._running: dict[Digest, list[Download]] = {}
        """A blob has several only if it is wanted from several origins."""
        self._opening_clients = Counter[Digest]()
        self._tasks = TaskSet()
        self._watched: dict[Download, _Watched] = {}
        """Those whose tasks run. A task may outlast its download."""
        self._timer: asyncio.TimerHandle | None = None
        self.on_start: list[Callable[[Download], None]] = []
        """Called with each download at its start."""
        self.fell_back = Signal()
        """Follows each download that leaves its swarm for the origin."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._running

    def running(self) -> list[Download]:
        """All downloads, the oldest first."""
        return [each for downloads in self._running.values() for each in downloads]

    def opening(self, request: BlobRequest) -> Download | None:
        """The download from the request's origin that has no file yet."""
        found = (each for each in self._running.get(request.blob.digest, ()) if each.file is None)
        return next((each for each in found if each.first.origins[0] in request.origins), None)

    def of(self, file: BlobFile) -> Download | None:
        """The download that fills ``file``."""
        found = self._running.get(file.digest, ())
        return next((each for each in found if each.file is file), None)

    @contextmanager
    def client_opening(self, digest: Digest) -> Iterator[None]:
        """A client waits for the blob during the block, though it has no cursor in a file yet."""
        self._opening_clients[digest] += 1
        try:
            yield
        finally:
            self._opening_clients[digest] -= 1
            if not self._opening_clients[digest]:
                del self._opening_clients[digest]

    def start(
        self, request: BlobRequest, *, file: BlobFile | None = None, size: int | None = None
    ) -> Download:
        """Start to fill an open ``file``, or a new one. Its ``size`` may be known already."""
        download = Download(request, self._cache, self._revoke)
        if file is not None:
            download.use(file)
        self._running.setdefault(download.digest, []).append(download)
        name = f"download-{short_digest(download.digest)}"
        task = self._tasks.spawn(self._run(download, size), name=name)
        task.add_done_callback(partial(self._task_ended, download))
        self._watched[download] = _Watched(task, download)
        self._schedule_check()
        for listener in self.on_start:
            listener(download)
        return download

    # The task

    async def _run(self, download: Download, size: int | None) -> None:
        pace = Pace(is_stalled=lambda: not download.is_waited_for)
        try:
            async with current_budget().blobs.charged(download.first.blob.registry, _BYTES, pace):
                await self._fill(download, size)
        except EagleError as error:
            self._end(download, error)
        except Exception as error:  # noqa: BLE001 - its clients must not wait for ever
            self._end(download, unexpected(download, error))
        else:
            self._end(download, None)

    async def _fill(self, download: Download, size: int | None) -> None:
        """Fetch what is wanted, until the blob is verified or nobody wants more."""
        started_at = monotonic()
        if size is not None:
            await download.open(size)
        fetcher = Fetcher(download, self._origin, self._peers, self._metrics, self.fell_back)
        if (file := download.file) is None or not file.is_verified:
            await fetcher.fetch()
            file = await download.wait_opened()
            while not await self._commit_if_right(file):
                if not await _more_is_wanted(file, self.linger_s):
                    return
                await fetcher.fetch()
            self._note_success(file, monotonic() - started_at)
            if not file.window.is_sliding and not file.window.wanted():
                return
        # What follows are repairs, or the readers that lag behind in a window.
        linger_s = self.linger_s if file.window.is_sliding else _LINGER_AFTER_REPAIR_S
        while await _more_is_wanted(file, linger_s):
            await fetcher.fetch()
            await self._commit_if_right(file)

    async def _commit_if_right(self, file: BlobFile) -> bool:
        """Returns whether the blob is verified, and so committed. Raises `DigestMismatch`."""
        if not file.is_verified and (file.window.wants_all or not file.missing(file.range)):
            await file.run(file.verify)
        if not file.is_verified:
            return False
        await self._cache.commit(file)
        return True

    def _note_success(self, file: BlobFile, seconds: float) -> None:
        self._metrics.blob_seconds.observe(seconds)
        size = format_size(file.size)
        log.debug("%s: %s from %s in %.1f s", file.digest, size, file.source, seconds)

    # The deadline

    def _schedule_check(self) -> None:
        if self._timer is None and self._watched:
            self._timer = asyncio.get_running_loop().call_later(_CHECK_S, self._check_all)

    def _check_all(self) -> None:
        self._timer = None
        self._schedule_check()
        for download, watched in list(self._watched.items()):
            try:
                self._check(download, watched)
            except EagleError as error:
                self._end(download, error)
            if download.finished.done():
                watched.task.cancel()  # at each check, because a source may swallow a cancellation

    def _check(self, download: Download, watched: _Watched) -> None:
        """Raises `NoProgress` at the deadline, and the errors of a file without progress.

        It ends an abandoned download that gets no bytes. That would keep a thread or a request, and
        the next client would wait for it.
        """
        if download.finished.done():
            return
        if download.received == watched.received:
            download.changed.notify()  # its sources have timeouts
        if download.received != watched.received or not self._is_abandoned(download):
            watched.since_byte_or_client.restart()
        elif watched.since_byte_or_client.elapsed_s >= self.linger_s:
            error = Unavailable(f"{download.digest} gets no bytes, and its clients have left")
            log.info("%s; the next request starts a new download", error)
            self._remove(download, error)
            return
        watched.received = download.received
        has_moved = download.progress != watched.progress
        if has_moved or not download.is_waited_for or self._origin.is_slow(download):
            watched.progress = download.progress
            watched.since_progress.restart()
            return
        quiet_s = watched.since_progress.elapsed_s
        if quiet_s >= self._deadline_s:
            raise NoProgress(f"{download.digest} has made no progress for {quiet_s:.0f} s")
        if download.file is not None and quiet_s > _CHECK_S:
            download.file.check_disk()

    def _is_abandoned(self, download: Download) -> bool:
        """Whether it still fetches a blob that was requested, for no client and no other node."""
        if download.digest in self._opening_clients:
            return False
        if download.file is not None and download.file.window.has_cursors:
            return False
        return download.requested.done() and download.is_waited_for

    # The end

    def _end(self, download: Download, error: EagleError | None) -> None:
        if download.finished.done():
            return
        if error is not None:
            self._note_failure(download, error)
        self._remove(download, error)

    def _task_ended(self, download: Download, _: object) -> None:
        """A task that is cancelled before its first step runs none of its code."""
        del self._watched[download]
        if not download.finished.done():
            self._remove(download, Unavailable(f"the download of {download.digest} was cancelled"))

    def _remove(self, download: Download, error: EagleError | None) -> None:
        self._running[download.digest].remove(download)
        if not self._running[download.digest]:
            del self._running[download.digest]
        download.end(error)

    def _note_failure(self, download: Download, error: EagleError) -> None:
        self._metrics.blob_failures.labels(failure_cause(error)).inc()
        level = logging.INFO if isinstance(error, Denied | DiskFailure) else logging.WARNING
        log.log(level, "fetching %s failed: %s", download.digest, error)
        is_spoiled = isinstance(error, DigestMismatch | DiskFailure | NoProgress | SizeMismatch)
        if download.file is not None and is_spoiled:
            self._cache.discard(download.file, error)
            if isinstance(error, DigestMismatch):
                self._metrics.digest_mismatches.labels(download.file.source).inc()


async def _more_is_wanted(file: BlobFile, timeout_s: float) -> bool:
    """Raises the file's error."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            async for _ in file.changed.changes():
                if file.error is not None:
                    raise file.error
                if file.window.wanted():
                    break
    return bool(file.window.wanted())
