"""Announces this node's blobs to the trackers: changes, and everything when a tracker asks.

Without changes it sends a keepalive in each announce interval, with jitter.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
import random
from collections.abc import Callable, Mapping, Sequence
from itertools import islice

from msgspec.structs import replace

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.common.errors import Unavailable
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.ticks import until_tick
from eagle_node.common.values import Digest
from eagle_node.download.downloads import Downloads
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import (
    MAX_BLOBS,
    Announcement,
    HeldBlob,
    MeasuredRate,
    NodeInfo,
    PeerAddress,
    checksum_of,
    pack,
)

log = logging.getLogger(__name__)

_MAX_WHOLE = MAX_BLOBS - 192
"""Whole blobs that are announced. The rest of a tracker's limit is for running downloads."""
_BATCH_S = 1.0
"""Changes are collected for so long, so the layers of an image share few announcements."""
_METER_S = 0.75 * _BATCH_S
"""The receive rate is measured over at least this time. Every pause with jitter is longer."""
_PROGRESS_S = 4.0
"""Seconds from the start of a pull to its first announcement of progress, and between these. They
only add segments, or layers of an image that is still being pulled. In a wave, all nodes send them,
so trackers may ask for fewer."""
_RESYNC_INTERVALS = 200
"""Announce intervals between full announcements, which repair what a checksum does not show."""
_SOON_S = 0.3
"""How long a caller waits for an urgent announcement. It allows for one retransmission, and a dead
tracker adds little to a pull."""
_JITTER_S = 2.0
"""The first call to a new tracker is spread over this time. All nodes learn of it at once."""
_LAST_ANNOUNCEMENT_S = 0.5
"""How long a stopping node waits for the trackers. A dead one must not delay a restart."""


class ReceiveMeter:
    """Measures `Announcement.receive_rate`. No I/O."""

    def __init__(self) -> None:
        self.rate: int | None = None
        self._start: tuple[float, int] | None = None

    def observe(self, now: float, received: int, downloads: int) -> None:
        """So many bytes have arrived in all, and so many downloads run."""
        if downloads <= 1:
            self.rate = None
            self._start = None
            return
        if self._start is not None:
            began, before = self._start
            if now - began < _METER_S:
                return
            self.rate = int((received - before) / (now - began))
        self._start = now, received

    def differs_from(self, announced: int | None) -> bool:
        """Whether the rate is new, or has more than doubled or halved."""
        if self.rate is None:
            return False
        return announced is None or not announced / 2 <= self.rate <= announced * 2


class Announcer:
    """Keeps the trackers informed; run it as a task."""

    def __init__(
        self,
        node: Callable[[], NodeInfo],
        tracker: TrackerClient,
        cache: BlobCache,
        downloads: Downloads,
        *,
        interval_s: float,
        measured: Callable[[], tuple[MeasuredRate, ...]] = tuple,
        received: Callable[[], int] = int,
        clock: Clock = monotonic,
    ) -> None:
        """``measured`` returns the results of probes, ``received`` all downloaded bytes."""
        self._cache = cache
        self._measured = measured
        self._received = received
        self._meter = ReceiveMeter()
        self._announced_rate: int | None = None
        self._clock = clock
        self._node = node
        self._tracker = tracker
        self._downloads = downloads
        self._interval_s = interval_s
        self._sent: dict[Digest, HeldBlob] = {}
        self._whole: dict[Digest, HeldBlob] = {}
        self._version: int | None = None
        """That of the cache when ``_whole`` was made."""
        self._checksum = 0
        self._resync_due: float | None = None
        self._reachable = True
        self._has_announced_seeder = False
        self._wants_full = True
        self._keepalive_due = 0.0
        self._progress_due = 0.0
        self._is_pulling = False
        """Whether a whole blob was being downloaded at the latest look."""
        self._reported_soon_at = -math.inf
        self._lock = asyncio.Lock()
        self._announced: tuple[MeasuredRate, ...] = ()
        self.on_replies: list[Callable[[], None]] = []
        """Called after a tracker has taken an announcement."""
        self.on_probe_targets: list[Callable[[Sequence[PeerAddress]], None]] = []
        """Called with the peers that this node should probe."""
        self.on_preheat_tasks: list[Callable[[Sequence[str]], None]] = []
        """Called with the trackers at which a preheat task waits."""

    async def run(self, summary: Callable[[], str] = str) -> None:
        """Announce until cancelled, then withdraw all blobs. ``summary`` is for the dashboard."""
        try:
            while True:
                seen = self._downloads.fell_back.version
                if self._may_have_news():
                    async with self._lock:
                        await self._report(summary)
                await self._downloads.fell_back.wait(seen, self._pause_s())
        finally:
            await self._announce_nothing()

    def roles_changed(self) -> None:
        """Call soon, at a random moment: a tracker may be new, or this node's roles."""
        soon = self._clock() + random.uniform(0.0, _JITTER_S)
        self._keepalive_due = min(self._keepalive_due, soon)

    @property
    def is_known_as_seeder(self) -> bool:
        """Whether the trackers know this node as a seeder. They then plan with it for any blob."""
        return self._has_announced_seeder and self._reachable and not self._wants_full

    async def report_soon(self, digest: Digest) -> None:
        """Announce a new blob now, so that plans made from here on know it.

        Returns after a short while even when no tracker answers.
        """
        if self._is_announced(digest):
            return
        report = asyncio.create_task(self._report_blob(digest))
        report.add_done_callback(_log_failure)
        await asyncio.wait([report], timeout=_SOON_S)

    async def _report_blob(self, digest: Digest) -> None:
        """All nodes of a wave ask for a blob at once. They share one announcement, or its failure.

        `run` repeats one that has failed.
        """
        async with self._lock:
            if self._is_announced(digest):
                return
            self._select(digest)
            if self._reachable or self._clock() - self._reported_soon_at >= _BATCH_S:
                await self._report(str, soon=True)
                self._reported_soon_at = self._clock()

    def _select(self, digest: Digest) -> None:
        """Make a cached blob the latest, if `_worth_announcing` has left it out."""
        cache = self._cache
        if digest not in self._whole and cache.has_whole_copy(digest):
            cache.space.note_use(digest)
            self._version = None

    def _is_announced(self, digest: Digest) -> bool:
        return digest in self._sent and not self._wants_full

    def _pause_s(self) -> float:
        """An idle node looks for news at ticks. It sends between them, or all would at once."""
        if self._may_have_news():
            return _BATCH_S * random.uniform(0.8, 1.2)
        return min(until_tick(_BATCH_S), self._keepalive_due - self._clock())

    def _may_have_news(self) -> bool:
        """False if `_report` would send nothing. This is much cheaper than an announcement."""
        if self._wants_full or self._clock() >= self._keepalive_due:
            return True
        is_announced = self._version == self._cache.version and self._sent is self._whole
        if not is_announced or self._downloads.running():
            return True
        return self._tracker.has_unreachable or self._measured() not in ((), self._announced)

    async def _report(self, summary: Callable[[], str], *, soon: bool = False) -> None:
        """Send an announcement if one is due. The caller holds the lock."""
        now = self._clock()
        self._meter.observe(now, self._received(), len(self._downloads.running()))
        self._follow_pulls(now)
        resync = self._resync_due is not None and now >= self._resync_due
        full = self._wants_full or resync
        progress = soon or full or now >= min(self._progress_due, self._keepalive_due)
        held = self._held(with_progress=progress)
        announcement = self._announcement(held, full=full)
        if full or now >= self._keepalive_due or self._is_due(announcement, progress):
            announcement = replace(
                announcement,
                checksum=self._checksum if held is self._sent else checksum_of(held),
                summary=summary(),
                resync=resync,
            )
            if await self._send(announcement):
                self._sent = held
                self._note_sent(announcement, now)
                if progress and announcement.blobs:
                    self._postpone_progress(now)
        elif not announcement.blobs:
            self._sent = held

    def _follow_pulls(self, now: float) -> None:
        """The start of a pull is no news: its tracker knows it from the request for a plan."""
        was_pulling = self._is_pulling
        files = (each.file for each in self._downloads.running() if each.file is not None)
        self._is_pulling = any(file.window.wants_all for file in files)
        if self._is_pulling and not was_pulling:
            self._postpone_progress(now)

    def _postpone_progress(self, now: float) -> None:
        self._progress_due = now + self._tracker.progress_interval_s(_PROGRESS_S)

    def _is_due(self, announcement: Announcement, is_progress_due: bool) -> bool:
        """New blobs count as progress while others arrive, unless this node seeds them now."""
        if announcement.removed or announcement.unreachable or announcement.measured_rates:
            return True
        if self._meter.differs_from(self._announced_rate):
            return True
        if is_progress_due or not self._is_pulling:
            return bool(announcement.blobs)
        return any(each.from_registry for each in announcement.blobs)

    def _held(self, *, with_progress: bool) -> dict[Digest, HeldBlob]:
        """The blobs to announce. The rows of whole ones are made again only after a change."""
        if self._version != self._cache.version:
            self._version = self._cache.version
            offered = _worth_announcing(self._cache.offered()).items()
            self._whole = {digest: HeldBlob(digest=digest, size=size) for digest, size in offered}
        files = (each.file for each in self._downloads.running() if each.file is not None)
        partial = [_partial(file) for file in files if file.digest not in self._whole]
        if not with_progress:
            partial = list(map(self._without_progress, partial))
        return {row.digest: row for row in partial} | self._whole if partial else self._whole

    def _note_sent(self, announcement: Announcement, now: float) -> None:
        self._announced = announcement.measured_rates or self._announced
        self._announced_rate = announcement.receive_rate
        self._checksum = announcement.checksum
        self._has_announced_seeder = announcement.node.seeder
        interval_s = self._tracker.interval_s() or self._interval_s
        self._keepalive_due = now + interval_s * random.uniform(0.8, 1.0)
        if announcement.resync or self._resync_due is None:
            self._resync_due = now + _RESYNC_INTERVALS * interval_s * random.uniform(0.5, 1.5)

    def _without_progress(self, now: HeldBlob) -> HeldBlob:
        """What was announced before, if there are only more segments since."""
        before = self._sent.get(now.digest)
        if before is None or before.segments is None or now.segments is None:
            return now
        if before.size != now.size:  # a source has stated a wrong one, and the file was replaced
            return now
        return before if replace(now, segments=before.segments) == before else now

    async def _announce_nothing(self) -> None:
        """Withdraw all blobs. A tracker that misses this lets the node expire."""
        announcement = Announcement(node=self._node(), replaces_all=True, blobs=(), removed=())
        try:
            async with asyncio.timeout(_LAST_ANNOUNCEMENT_S):
                await self._tracker.announce(announcement)
        except (Unavailable, TimeoutError) as error:
            log.debug("could not tell any tracker that this node stops: %s", error)

    def _announcement(self, held: Mapping[Digest, HeldBlob], *, full: bool) -> Announcement:
        is_same = held is self._sent or held == self._sent
        rows = held.items() if full or not is_same else ()
        changed = [row for digest, row in rows if full or self._sent.get(digest) != row]
        dropped = () if full or is_same else tuple(self._sent.keys() - held.keys())
        measured = self._measured()
        return Announcement(
            node=self._node(),
            replaces_all=full,
            blobs=tuple(changed),
            removed=dropped,
            previous=self._checksum,
            unreachable=self._tracker.take_unreachable(),
            measured_rates=measured if full or measured != self._announced else (),
            receive_rate=self._meter.rate,
        )

    async def _send(self, announcement: Announcement) -> bool:
        try:
            self._wants_full = await self._tracker.announce(announcement)
        except Unavailable as error:
            if self._reachable:
                log.warning("%s", error)
            self._reachable = False
            self._keepalive_due = 0.0
            return False
        for callback in self.on_replies:
            callback()
        if waiting := self._tracker.trackers_with_tasks():
            for listener in self.on_preheat_tasks:
                listener(waiting)
        if named := self._tracker.probe_targets():
            for each in self.on_probe_targets:
                each(named)
        if not self._reachable:
            log.info("tracker reachable again")
        self._reachable = True
        return True


def _worth_announcing(sizes: dict[Digest, int]) -> dict[Digest, int]:
    """Up to `_MAX_WHOLE` of the blobs in ``sizes``, which has the most recently used last.

    Half are the largest, which save the origin most. The others are the latest, which waves need.
    """
    if len(sizes) <= _MAX_WHOLE:
        return sizes
    largest = set(heapq.nlargest(_MAX_WHOLE // 2, sizes, key=sizes.__getitem__))
    others = (digest for digest in reversed(sizes) if digest not in largest)
    return {digest: sizes[digest] for digest in (*largest, *islice(others, _MAX_WHOLE // 2))}


def _log_failure(report: asyncio.Future[None]) -> None:
    if not report.cancelled() and (error := report.exception()) is not None:
        log.error("an announcement failed", exc_info=error)


def _partial(file: BlobFile) -> HeldBlob:
    """Roots are left out: they give access to the bytes, and without a key anybody is a tracker."""
    layout = file.layout
    return HeldBlob(
        digest=file.digest,
        size=file.size,
        segments=pack(layout.indexes_within(file.window.seen()), len(layout.segments)),
        from_registry=file.source == "registry" and file.window.wants_all,
    )
