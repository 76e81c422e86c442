"""Decides which downloads may use this node's link to the registry now.

**Prefetches** pause, with their connection open, while a requested blob downloads.

**Large blobs queue** if the link is slow and full, and other nodes wait for segments. Parallel
layers take longer for each segment, and the uplink is idle meanwhile: 4 s of 54 with three layers
at 10 Mbit/s. A queued blob has a size, so its clients get their headers, but it has no connection.
It gets a segment now and then, because some clients time out after a minute.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from eagle_node.cache.blob_file import BlobFile
from eagle_node.common.tasks import Clock, monotonic, shield
from eagle_node.download.download import Download

_FULL = 0.75
"""The link counts as full at this share of its rate."""
_RATE_PERIOD_S = 2.0
"""Seconds that a rate is measured over: longer than the pauses that congestion control makes."""
_START_S = 1.0
"""Seconds for a connection to reach its rate, and for other nodes to ask for the blob."""
_SMALL_S = 1.0
"""Blobs that the link carries in so many seconds never wait: they end within `_START_S`."""
_OVERLAP_S = 0.3
"""The next blob is requested so long before the end of this one: a registry needs that for
its redirect and its first byte."""
_CHECK_S = 0.1
"""A queued blob looks so often whether it may start: three times in `_OVERLAP_S`."""


class OriginScheduler:
    """The downloads of one node that read from the registry or the blob store."""

    def __init__(
        self,
        link_rate: Callable[[], int] = int,
        clock: Clock = monotonic,
        from_peers: Callable[[], int] = int,
    ) -> None:
        """``link_rate`` returns bytes/s of this node's link; 0: unknown, or too fast to matter."""
        self.from_peers = from_peers
        """Returns the bytes that peers have sent over the same link so far."""
        self._link_rate = link_rate
        self._clock = clock
        self._active: dict[Download, float] = {}
        """Since when each download reads or is queued, in the order in which they were begun."""
        self.queued: set[Download] = set()
        self._ended: asyncio.Future[None] | None = None
        self._received: deque[tuple[float, int]] = deque()
        """Times and sizes of recent chunks."""
        self._counting = threading.Lock()
        self._listeners = 0

    @contextmanager
    def active(self, download: Download) -> Iterator[None]:
        """``download`` reads from the registry while the block lasts."""
        self._active[download] = self._clock()
        try:
            yield
        finally:
            del self._active[download]
            if self._ended is not None:
                self._ended.set_result(None)
                self._ended = None

    def is_active(self, download: Download) -> bool:
        """Whether ``download`` reads from the registry, or is queued for that."""
        return download in self._active

    @contextmanager
    def has_downloaders(self) -> Iterator[None]:
        """Another node waits for segments while the block lasts."""
        self._listeners += 1
        try:
            yield
        finally:
            self._listeners -= 1

    async def idle(self) -> None:
        """Wait until no requested blob is downloading."""
        while self._busy():
            await shield(self._end())

    async def pause(self, download: Download) -> None:
        """Wait until ``download`` is requested, or no requested blob is downloading."""
        while not download.requested.done() and self._busy():
            events = [download.requested, self._end()]
            await asyncio.wait(events, timeout=_START_S, return_when=asyncio.FIRST_COMPLETED)
            download.note_progress()

    def must_wait(self, download: Download, size: int | None = None) -> bool:
        """Whether ``download``, of ``size`` bytes if that is known, has to queue."""
        rate = self._link_rate()
        if not rate or (size is not None and size < rate * _SMALL_S):
            return False
        started = []
        for other, since in self._active.items():
            if other is download:
                break
            if other in self.queued:
                return True
            if other.requested.done() and _left(other) > rate * _OVERLAP_S:
                started.append(since)
        if not started:
            return False
        if self._clock() - max(started) < _START_S:
            return True
        return bool(self._listeners) and self._speed(min(started)) >= self.full_rate

    @property
    def full_rate(self) -> float:
        """Bytes/s from which this node's link counts as full; infinite while that is unknown."""
        return self._link_rate() * _FULL or math.inf

    @property
    def is_link_full(self) -> bool:
        """Whether the origins send about as much as this node's link can take."""
        since = min(self._active.values(), default=None)
        return since is not None and self._speed(since) >= self.full_rate

    @contextmanager
    def waiting(self, download: Download) -> Iterator[None]:
        """``download`` waits for its turn while the block lasts."""
        self.queued.add(download)
        try:
            yield
        finally:
            self.queued.discard(download)
            self._active[download] = self._clock()

    async def wait_turn(self, download: Download, file: BlobFile, timeout_s: float) -> bool:
        """Wait up to ``timeout_s`` until ``download`` may start; whether it may."""
        until = self._clock() + timeout_s
        while self.must_wait(download, file.size):
            if file.window.wanted_ranges():  # a client that reads a range does not queue
                return True
            if self._clock() >= until:
                return False
            await asyncio.wait([self._end()], timeout=_CHECK_S)
        return True

    def record_bytes(self, size: int) -> None:
        """So many bytes have arrived from an origin. Any thread may call it."""
        with self._counting:
            now = self._clock()
            self._received.append((now, size))
            while now - self._received[0][0] > _RATE_PERIOD_S:
                self._received.popleft()

    def _speed(self, since: float) -> float:
        now = self._clock()
        oldest = max(since, now - _RATE_PERIOD_S)
        with self._counting:
            received = sum(size for at, size in self._received if at >= oldest)
        return received / max(now - oldest, _CHECK_S)

    def _busy(self) -> bool:
        return any(download.requested.done() for download in self._active)

    def _end(self) -> asyncio.Future[None]:
        """Done when the next download ends."""
        if self._ended is None:
            self._ended = asyncio.get_running_loop().create_future()
        return self._ended


def _left(download: Download) -> float:
    """Bytes that are still to come; endless as long as nobody knows."""
    return math.inf if download.file is None else download.file.size - download.file.received
