"""Prefetches the blobs of a manifest while the link to the registry is idle."""

from __future__ import annotations

import asyncio
import logging

from msgspec import Struct

from eagle_node.cache.cache import BlobCache
from eagle_node.common.errors import Denied
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, TaskSet, monotonic
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest
from eagle_node.download.download import Download
from eagle_node.download.manager import DownloadManager, Downloads
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.names import BlobRef

log = logging.getLogger(__name__)


MAX_PARALLEL = 1
"""Prefetches at a time. A paused connection still fills the kernel's buffers: with three, a
requested layer shares a link of 50 Mbit/s for most of a second."""
MAX_BLOBS = 1024
"""Blobs that may wait for their turn, however small."""
CACHE_SHARE = 4
"""What nobody has asked for yet takes at most this fraction of the cache."""
UNREQUESTED_S = 600.0
"""After this, a prefetched blob no longer counts against the limit. So a client that only reads
manifests causes at most the limit in this time."""


class _Prefetched(Struct, frozen=True, kw_only=True):
    size: int
    at: float


class Prefetcher:
    """Prefetches blobs with the credentials of the client that got their manifest.

    Invariant: the unrequested blobs of the last `UNREQUESTED_S` have at most ``limit`` bytes.
    """

    def __init__(
        self,
        *,
        limit: int,
        cache: BlobCache,
        downloads: Downloads,
        manager: DownloadManager,
        scheduler: OriginScheduler,
        metrics: Metrics,
        clock: Clock = monotonic,
    ) -> None:
        self._limit = min(limit, cache.limit // CACHE_SHARE) if cache.limit else limit
        self._cache = cache
        self._downloads = downloads
        self._manager = manager
        self._scheduler = scheduler
        self._metrics = metrics
        self._clock = clock
        self._prefetched: dict[Digest, _Prefetched] = {}
        self._refused: dict[Digest, float] = {}
        """Blobs that the origin denied to anonymous clients, and when."""
        self._slots = asyncio.Semaphore(MAX_PARALLEL)
        self._tasks = TaskSet()

    async def aclose(self) -> None:
        """Forget what has not begun."""
        await self._tasks.cancel()

    def note(self, blob: BlobRef, size: int, credentials: Credentials) -> None:
        """``blob``, of ``size`` bytes, may be asked for soon; never waits, harmless if repeated."""
        digest = blob.digest
        if digest in self._prefetched or self._downloads.has(digest):
            return
        self._expire()
        if credentials == ANONYMOUS and digest in self._refused:
            return
        unclaimed = sum(noted.size for noted in self._prefetched.values())
        if unclaimed + size > self._limit or len(self._prefetched) >= MAX_BLOBS:
            log.debug(
                "%s is not prefetched: %s of prefetched blobs are still unused",
                blob,
                format_size(unclaimed),
            )
            self._metrics.prefetches.labels("no_space").inc()
            return
        self._prefetched[digest] = _Prefetched(size=size, at=self._clock())
        self._tasks.spawn(self._fetch(blob, credentials), name=f"prefetch-{digest[7:19]}")

    def requested(self, digest: Digest) -> None:
        """A client has requested the blob, so it is no prefetch any more."""
        self._prefetched.pop(digest, None)

    def check(self) -> None:
        assert sum(noted.size for noted in self._prefetched.values()) <= self._limit
        assert len(self._prefetched) <= MAX_BLOBS

    async def _fetch(self, blob: BlobRef, credentials: Credentials) -> None:
        async with self._slots:
            await self._scheduler.idle()
            await self._downloads.ready(blob.digest)
            if blob.digest not in self._prefetched or self._downloads.has(blob.digest):
                self.requested(blob.digest)
                return
            self._metrics.prefetches.labels("started").inc()
            download, _ = await self._manager.join(blob, credentials, whole=True, prefetch=True)
            if download is None:
                return
            await asyncio.wait(
                [download.requested, download.finished], return_when=asyncio.FIRST_COMPLETED
            )
            if download.requested.done() or blob.digest not in self._cache:
                self.requested(blob.digest)
            if credentials == ANONYMOUS and _was_refused(download):
                self._refused[blob.digest] = self._clock()

    def _expire(self) -> None:
        oldest = self._clock() - UNREQUESTED_S
        while self._refused:
            digest, refused_at = next(iter(self._refused.items()))
            if refused_at > oldest and len(self._refused) <= MAX_BLOBS:
                break
            del self._refused[digest]
        for digest, noted in list(self._prefetched.items()):
            if noted.at > oldest:
                return
            del self._prefetched[digest]


def _was_refused(download: Download) -> bool:
    if not download.finished.done() or download.finished.cancelled():
        return False
    return isinstance(download.finished.exception(), Denied)
