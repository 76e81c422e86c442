"""Runs the downloads of this node: from other nodes, else from the origin; then the commit.

**Every download ends.** Its sources run in one task. Another task, which calls none of them,
watches the deadline and the disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Self

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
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
from eagle_node.common.tasks import TaskSet, monotonic, retrieve_error, run_to_end
from eagle_node.common.text import format_size
from eagle_node.common.threads import Signal
from eagle_node.common.values import Digest, short_digest
from eagle_node.download.download import BlobRequest, Download
from eagle_node.download.from_origin import OriginSource
from eagle_node.download.from_peers import PeerSource
from eagle_node.download.seeders import NotShared, Peers
from eagle_node.peer.seeder_calls import Refusals

log = logging.getLogger(__name__)
DEADLINE_S = 60.0
"""By default: seconds without progress after which a download fails."""
LINGER_S = 20.0
"""How long a download that has all that is wanted waits for another range."""
_LINGER_AFTER_REPAIR_S = 1.0
_AVOID_PEERS_S = 30.0
"""After other nodes have failed, further ranges come from the origin for so long."""
_BYTES = 48 << 10
"""What a download costs beside its threads and connections. It may outlast its clients."""
_WATCH_S = 0.5
_STEPS = 40
"""A download without a file is looked at so often until its deadline. Hundreds may queue."""
_CANCELLATIONS = 4
"""The sources of an ended download are cancelled again so often. Then they are left behind."""


class Downloads:
    """The running downloads; an async context manager. Without ``peers`` all use their origin."""

    def __init__(
        self,
        cache: BlobCache,
        origin: OriginSource,
        peers: Peers | None,
        metrics: Metrics,
        *,
        deadline_s: float = DEADLINE_S,
        linger_s: float = LINGER_S,
    ) -> None:
        self._cache = cache
        self._origin = origin
        self._peers = peers
        self._metrics = metrics
        self._deadline_s = deadline_s
        self._linger_s = linger_s
        self._running: dict[Digest, list[Download]] = {}
        """A blob has several only if it is wanted from several origins."""
        self._tasks = TaskSet()
        self.on_start: list[Callable[[Download], None]] = []
        """Called with each download at its start."""
        self.fell_back = Signal()
        """Follows each download that leaves its swarm for the origin."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._running

    def running(self) -> list[Download]:
        """All downloads, the oldest first."""
        return [each for downloads in self._running.values() for each in downloads]

    def opening(self, request: BlobRequest) -> Download | None:
        """The download from the request's origin that has no file yet."""
        found = (each for each in self._running.get(request.blob.digest, ()) if not each.has_begun)
        return next((each for each in found if each.first.origins[0] in request.origins), None)

    def of(self, file: BlobFile) -> Download | None:
        """The download that fills ``file``."""
        found = self._running.get(file.digest, ())
        return next((each for each in found if each.has_begun and each.file is file), None)

    def start(
        self, request: BlobRequest, *, file: BlobFile | None = None, size: int | None = None
    ) -> Download:
        """Start to fill an open ``file``, or a new one. Its ``size`` may be known already."""
        download = Download(request, self._cache)
        if file is not None:
            download.use(file)
        self._running.setdefault(download.digest, []).append(download)
        name = f"download-{short_digest(download.digest)}"
        task = self._tasks.spawn(self._supervise(download, size, name), name=f"watch-{name}")
        task.add_done_callback(partial(self._end_if_cancelled, download))
        for listener in self.on_start:
            listener(download)
        return download

    # The sources

    async def _fill(self, download: Download, size: int | None) -> None:
        """Fetch what is wanted, until the blob is verified or nobody wants more."""
        started_at = monotonic()
        if size is not None:
            await download.begin(size)
        sources = _Sources(download, self._origin, self._peers, self._metrics, self.fell_back)
        if not (download.has_begun and download.file.is_verified):
            while not await self._fetch_and_verify(download, sources):
                if not await _more_is_wanted(download.file, self._linger_s):
                    return
            self._note_success(download.file, monotonic() - started_at)
            if not download.file.window.is_sliding and not download.file.window.wanted():
                return
        # What follows are repairs, or the readers that lag behind in a window.
        file = download.file
        linger_s = self._linger_s if file.window.is_sliding else _LINGER_AFTER_REPAIR_S
        while await _more_is_wanted(file, linger_s):
            await self._fetch_and_verify(download, sources)

    async def _fetch_and_verify(self, download: Download, sources: _Sources) -> bool:
        """Fetch what is wanted now. Returns whether the blob is verified, and so committed."""
        await sources.fetch()
        file = download.file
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

    async def _supervise(self, download: Download, size: int | None, name: str) -> None:
        filling = asyncio.create_task(self._fill(download, size), name=name)
        filling.add_done_callback(retrieve_error)
        try:
            pace = Pace(is_stalled=lambda: not download.is_waited_for)
            async with current_budget().blobs.charged(download.first.blob.registry, _BYTES, pace):
                await self._watch(download, filling)
            self._end(download, None)
        except EagleError as error:
            self._note_failure(download, error)
            self._end(download, error)
        finally:
            if filling.cancel():
                await run_to_end(_wait_stopped(filling), name=f"stop-{name}")

    async def _watch(self, download: Download, filling: asyncio.Task[None]) -> None:
        """Wait for ``filling``. Only time in which this process runs counts."""
        progress = download.progress
        quiet_s = 0.0
        while True:
            step_s = _WATCH_S if download.has_begun else max(_WATCH_S, self._deadline_s / _STEPS)
            done, _ = await asyncio.wait([filling], timeout=step_s)
            if done:
                break
            quiet_s += step_s
            if download.progress != progress or not download.is_waited_for:
                progress = download.progress
                quiet_s = 0.0
            if quiet_s >= self._deadline_s:
                raise NoProgress(f"{download.digest} has made no progress for {quiet_s:.0f} s")
            if download.has_begun and quiet_s > _WATCH_S:
                download.file.check_disk()
        if filling.cancelled():
            raise _cancelled(download)
        if isinstance(error := filling.exception(), EagleError):
            raise error
        if error is not None:
            raise _unexpected(download, error)

    def _end(self, download: Download, error: EagleError | None) -> None:
        self._running[download.digest].remove(download)
        if not self._running[download.digest]:
            del self._running[download.digest]
        download.end(error)

    def _end_if_cancelled(self, download: Download, _: object) -> None:
        """A task that is cancelled before its first step runs none of its code."""
        if not download.finished.done():
            self._end(download, _cancelled(download))

    def _note_failure(self, download: Download, error: EagleError) -> None:
        self._metrics.blob_failures.labels(failure_cause(error)).inc()
        level = logging.INFO if isinstance(error, Denied | DiskFailure) else logging.WARNING
        log.log(level, "fetching %s failed: %s", download.digest, error)
        is_spoiled = isinstance(error, DigestMismatch | DiskFailure | NoProgress | SizeMismatch)
        if download.has_begun and is_spoiled:
            self._cache.discard(download.file, error)
            if isinstance(error, DigestMismatch):
                self._metrics.digest_mismatches.labels(download.file.source).inc()


class _Sources:
    """The sources of one download, in their order."""

    def __init__(
        self,
        download: Download,
        origin: OriginSource,
        peers: Peers | None,
        metrics: Metrics,
        fell_back: Signal,
    ) -> None:
        self._download = download
        self._origin = origin
        self._peers = peers if download.first.may_use_peers else None
        self._metrics = metrics
        self._fell_back = fell_back
        self._from_peers: PeerSource | None = None
        self._avoid_peers_until = 0.0

    async def fetch(self) -> None:
        """Fetch until nothing that is wanted is missing. Raises the origin's error."""
        download = self._download
        while True:
            try:
                if not await self._fetch_from_peers():
                    download.note_progress()
                    await self._fetch_from_origin()
                return
            except Denied as error:
                if not (download.has_begun and download.use_latest_credentials()):
                    raise
                log.info(
                    "%s continues with another client's credentials: %s", download.digest, error
                )
                self._from_peers = None

    async def _fetch_from_origin(self) -> None:
        """The outcome tells whether the seeders' refusals were about them."""
        refusals = self._peers.client.refusals if self._peers is not None else Refusals()
        question = self._download.request.question
        trace = self._download.trace
        trace.parent = None
        trace.uses_origin = True
        try:
            await self._origin.fetch(self._download)
        except Denied as error:
            refusals.origin_refused(question, error)
            raise
        finally:
            trace.uses_origin = False
        refusals.served(question)

    async def _fetch_from_peers(self) -> bool:
        """False if the origin has to send the rest."""
        download = self._download
        if self._peers is None or monotonic() < self._avoid_peers_until:
            return False
        self._from_peers = self._from_peers or PeerSource(self._peers, download)
        try:
            await self._from_peers.fetch()
            return True
        except NotShared as reason:
            log.debug("%s comes from its origin: %s", download.digest, reason)
        except Unavailable as error:
            self._note_fallback(error)
        except EagleError:
            raise
        except Exception as error:  # noqa: BLE001 - a runtime does not fall back after a 200
            self._note_fallback(_unexpected(download, error))
        self._from_peers = None
        self._avoid_peers_until = monotonic() + _AVOID_PEERS_S
        return False

    def _note_fallback(self, error: Unavailable) -> None:
        log.warning("%s: %s; falling back to the registry", self._download.digest, error)
        self._download.trace.note_change(f"{error}; falling back to the registry")
        self._metrics.fallbacks.labels("registry").inc()
        self._fell_back.notify()


def _cancelled(download: Download) -> Unavailable:
    return Unavailable(f"the download of {download.digest} was cancelled")


def _unexpected(download: Download, error: BaseException) -> Unavailable:
    """Log the traceback of a bug. Returns the error for clients."""
    log.error("a source of %s has failed", download.digest, exc_info=error)
    return Unavailable(f"a source of {download.digest} has raised {type(error).__name__}")


async def _wait_stopped(filling: asyncio.Task[None]) -> None:
    """A source may have swallowed its cancellation."""
    for _ in range(_CANCELLATIONS):
        await asyncio.wait([filling], timeout=_WATCH_S)
        if not filling.cancel():
            return


async def _more_is_wanted(file: BlobFile, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            async for _ in file.changed.changes():
                if file.error is not None:
                    raise file.error
                if file.window.wanted():
                    break
    return bool(file.window.wanted())
