"""Prefetches the blobs of a manifest while the link to the registry is idle."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from eagle_node.common.errors import Denied
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, TaskSet, monotonic
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, short_digest
from eagle_node.download.manager import DownloadManager
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.names import BlobRef

log = logging.getLogger(__name__)


MAX_PARALLEL = 1
"""Prefetches at a time. A paused connection still fills the kernel's buffers: with three, a
requested layer shares a link of 50 Mbit/s for most of a second."""
MAX_BLOBS = 1024
"""Blobs that may wait for their turn, however small."""
_DELAY_S = 0.1
"""A client's first requests arrive together with the prefetch request, and go first."""
CACHE_SHARE = 4
"""What nobody has asked for yet takes at most this fraction of the cache."""
UNREQUESTED_S = 600.0
"""After this, a prefetched blob no longer counts against the limit. So a client that only reads
manifests causes at most the limit in this time."""


class Prefetcher:
    """Prefetches blobs with the credentials of the client that pulls their image.

    Invariant: the unrequested blobs of the last `UNREQUESTED_S` have at most ``limit`` bytes.
    """

    def __init__(
        self,
        manager: DownloadManager,
        scheduler: OriginScheduler,
        metrics: Metrics,
        *,
        has_holder: Callable[[BlobRef], Awaitable[bool]],
        limit: int,
        clock: Clock = monotonic,
    ) -> None:
        """``has_holder`` tells whether another node has or fetches a blob, which is left out."""
        self._limit = limit
        self._manager = manager
        self._metrics = metrics
        self._has_holder = has_holder
        self._scheduler = scheduler
        self._prefetched = ExpiringDict[Digest, int](MAX_BLOBS, UNREQUESTED_S, clock=clock)
        """The sizes of the unrequested blobs."""
        self._denied = ExpiringDict[Digest, None](MAX_BLOBS, UNREQUESTED_S, clock=clock)
        """Blobs that the origin has denied to anonymous clients."""
        self._slots = asyncio.Semaphore(MAX_PARALLEL)
        self._tasks = TaskSet()

    async def aclose(self) -> None:
        """Forget what has not begun."""
        await self._tasks.cancel()

    def note(self, blob: BlobRef, size: int, credentials: Credentials) -> None:
        """``blob``, of ``size`` bytes, may be asked for soon; never waits, harmless if repeated."""
        digest = blob.digest
        if digest in self._prefetched or self._manager.has(digest):
            return
        if credentials == ANONYMOUS and digest in self._denied:
            return
        unused = sum(self._prefetched.values())
        cache_limit = self._manager.cache.limit
        limit = min(self._limit, cache_limit // CACHE_SHARE) if cache_limit else self._limit
        is_full = unused + size > limit or len(self._prefetched) >= MAX_BLOBS
        if is_full or self._manager.cache.problem:
            why = self._manager.cache.problem or f"{format_size(unused)} are still unused"
            log.debug("%s is not prefetched: %s", blob, why)
            self._metrics.prefetches.labels("no_space").inc()
            return
        self._prefetched[digest] = size
        self._tasks.spawn(self._fetch(blob, credentials), name=f"prefetch-{short_digest(digest)}")

    def requested(self, digest: Digest) -> None:
        """A client has requested the blob, so it is no prefetch any more."""
        self._prefetched.pop(digest, None)

    def check(self) -> None:
        """Assert the invariant."""
        assert sum(self._prefetched.values()) <= self._limit
        assert len(self._prefetched) <= MAX_BLOBS

    def _is_open(self, blob: BlobRef) -> bool:
        """Whether a blob still has to be prefetched. A part of it shows that ranges are read."""
        is_here = self._manager.has(blob.digest) or self._manager.cache.has_any(blob.digest)
        return blob.digest in self._prefetched and not is_here

    async def _fetch(self, blob: BlobRef, credentials: Credentials) -> None:
        await asyncio.sleep(_DELAY_S)
        async with self._slots:
            await self._scheduler.idle()
            await self._manager.cache.wait_for_external(blob.digest)
            request = await self._manager.request(blob, credentials, may_use_peers=False)
            if not self._is_open(blob) or await self._has_holder(blob) or not self._is_open(blob):
                self.requested(blob.digest)
                return
            self._metrics.prefetches.labels("started").inc()
            download = self._manager.prefetch(request)
            await asyncio.wait(
                [download.requested, download.finished], return_when=asyncio.FIRST_COMPLETED
            )
            if download.requested.done() or blob.digest not in self._manager.cache:
                self.requested(blob.digest)
            error = download.finished.exception() if download.finished.done() else None
            if credentials == ANONYMOUS and isinstance(error, Denied):
                self._denied[blob.digest] = None
