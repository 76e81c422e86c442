"""Announces this node's blobs to the trackers: changes, and everything when a tracker asks.

Without changes it sends a keepalive in each announce interval, with jitter.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from eagle_node.common.errors import Unavailable
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import Digest
from eagle_node.download.download import Download, Downloads
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import (
    Announcement,
    HeldBlob,
    MeasuredRate,
    NodeInfo,
    PeerAddress,
    checksum_of,
)

log = logging.getLogger(__name__)

_BATCH_S = 1.0
_PROGRESS_S = 4.0
"""Seconds between announcements that only add segments. In a wave, all nodes send them."""
_RESYNC_INTERVALS = 200
"""Announce intervals between full announcements, which repair what a checksum does not show."""
_SOON_S = 0.3
"""How long a caller waits for an urgent announcement."""
_JITTER_S = 2.0
"""The jitter of the first call to a new tracker."""
_LAST_ANNOUNCEMENT_S = 0.5
"""How long a stopping node waits for the trackers."""


class Announcer:
    """Keeps the trackers informed; run it as a task."""

    def __init__(
        self,
        node: Callable[[], NodeInfo],
        tracker: TrackerClient,
        downloads: Downloads,
        interval_s: float,
        clock: Clock = monotonic,
    ) -> None:
        self._clock = clock
        self._node = node
        self._tracker = tracker
        self._downloads = downloads
        self._interval_s = interval_s
        self._sent: dict[Digest, HeldBlob] = {}
        self._whole: dict[Digest, HeldBlob] = {}
        self._digests: tuple[list[Digest], ...] = ()
        """The seeded, external and running blobs when ``_whole`` was made."""
        self._checksum = 0
        self._resync_due: float | None = None
        self._reachable = True
        self._wants_full = True
        self._keepalive_due = 0.0
        self._progress_due = 0.0
        self._lock = asyncio.Lock()
        self.measured: Callable[[], tuple[MeasuredRate, ...]] = tuple
        """What this node has measured of its link."""
        self.summary: Callable[[], str] = str
        """This node's summary for the dashboard; may be empty."""
        self._announced: tuple[MeasuredRate, ...] = ()
        self.on_probe_targets: list[Callable[[Sequence[PeerAddress]], None]] = []
        """Called with the peers that this node should probe."""
        self.on_preheat_tasks: list[Callable[[Sequence[str]], None]] = []
        """Called with the trackers at which a preheat task waits."""

    async def run(self) -> None:
        """Announce until cancelled, then withdraw all blobs."""
        try:
            while True:
                await self._report()
                await asyncio.sleep(_BATCH_S)
        finally:
            await self._announce_nothing()

    def roles_changed(self) -> None:
        """Call soon, at a random moment: a tracker may be new, or this node's roles."""
        soon = self._clock() + random.uniform(0.0, _JITTER_S)
        self._keepalive_due = min(self._keepalive_due, soon)

    async def report_soon(self) -> None:
        """Tell what has changed now, so that plans made from here on know it.

        Returns after a short while even when no tracker answers.
        """
        report = asyncio.ensure_future(self._report(soon=True))
        report.add_done_callback(_log_failure)
        await asyncio.wait([report], timeout=_SOON_S)

    async def _report(self, *, soon: bool = False) -> None:
        async with self._lock:
            now = self._clock()
            held = self._held()
            resync = self._resync_due is not None and now >= self._resync_due
            full = self._wants_full or resync
            progress = soon or full or now >= self._progress_due
            if not progress:
                partial = held.keys() & self._downloads.running()
                held |= {digest: self._without_progress(held[digest]) for digest in partial}
            announcement = self._announcement(held, full=full)
            news = announcement.blobs or announcement.removed or announcement.measured_rates
            if full or news or announcement.unreachable or now >= self._keepalive_due:
                announcement = replace(
                    announcement, checksum=checksum_of(held), summary=self.summary(), resync=resync
                )
                if await self._send(announcement):
                    self._sent = held
                    self._note_sent(announcement, now)
                    if progress:
                        self._progress_due = now + _PROGRESS_S

    def _held(self) -> dict[Digest, HeldBlob]:
        """All blobs of this node. The rows of whole ones are made again only after a change."""
        seeding, running = self._downloads.seeding, self._downloads.running()
        seeded, external = seeding.seeded(), seeding.external()
        digests = list(seeded), list(external), list(running)
        if digests != self._digests:
            self._digests = digests
            external = {each: external[each] for each in external if each not in running}
            self._whole = _complete(seeded) | _complete(external, port=seeding.http_port)
        begun = (each for each in running.values() if each.has_begun and each.has_torrents)
        return {each.digest: _partial(each) for each in begun} | self._whole

    def _note_sent(self, announcement: Announcement, now: float) -> None:
        self._announced = announcement.measured_rates or self._announced
        self._checksum = announcement.checksum
        interval_s = self._tracker.interval_s() or self._interval_s
        self._keepalive_due = now + interval_s * random.uniform(0.7, 0.9)
        if announcement.resync or self._resync_due is None:
            self._resync_due = now + _RESYNC_INTERVALS * interval_s * random.uniform(0.5, 1.5)

    def _without_progress(self, now: HeldBlob) -> HeldBlob:
        """What was announced before, if there are only more segments since."""
        before = self._sent.get(now.digest)
        if before is None or before.segments is None or now.segments is None:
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
        rows = held.items() if full or held != self._sent else ()
        changed = [row for digest, row in rows if full or self._sent.get(digest) != row]
        dropped = () if full else tuple(self._sent.keys() - held.keys())
        measured = self.measured()
        return Announcement(
            node=self._node(),
            replaces_all=full,
            blobs=tuple(changed),
            removed=dropped,
            previous=self._checksum,
            unreachable=self._tracker.take_unreachable(),
            measured_rates=measured if full or measured != self._announced else (),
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


def _log_failure(report: asyncio.Future[None]) -> None:
    if not report.cancelled() and (error := report.exception()) is not None:
        log.error("an announcement failed", exc_info=error)


def _complete(
    blobs: Mapping[Digest, Sequence[SegmentTorrent]], *, port: int = 0
) -> dict[Digest, HeldBlob]:
    """The rows of complete blobs. ``port``: they are offered over HTTP only, at this port.

    Info-hashes are left out: they give access to the bytes, and without a cluster key any host can
    be a tracker.
    """
    return {
        digest: HeldBlob(digest=digest, size=torrents[-1].segment.stop, port=port)
        for digest, torrents in blobs.items()
        if torrents
    }


def _partial(download: Download) -> HeldBlob:
    partial_blob = download.partial_blob
    bitmap = bytearray((len(partial_blob.layout.segments) + 7) // 8)
    for index in download.seeded:
        bitmap[index // 8] |= 0x80 >> index % 8
    return HeldBlob(
        digest=download.digest,
        size=partial_blob.layout.size,
        segments=bytes(bitmap),
        from_registry=partial_blob.source == "registry" and partial_blob.all_requested,
    )
