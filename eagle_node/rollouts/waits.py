"""What a download, an upload or a pull waits for at this moment, and timelines of such samples.

A node sees its own limits, disk, CPU and client. Of a wait for another node it sees only which
node that is. Such a wait is **open**, until the tracker has followed it to its cause (`board`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from msgspec import Struct

from eagle_node.api.rollouts import Bottleneck, Cause
from eagle_node.cache.cache import BlobCache
from eagle_node.download.download import Download
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.peer.traffic import PeerTraffic, UploadPhase, UploadState
from eagle_node.proxy.pulls import Pull

ORIGIN = Bottleneck(cause=Cause.ORIGIN)
_PERMISSION = Bottleneck(cause=Cause.PERMISSION)
_SLOW_DISK_S = 0.02
"""A system call that takes longer waits for the disk. One that hits the page cache does not."""
_PRECEDENCE: list[str] = [
    *(Cause.DOWNLOAD_LIMIT, Cause.DISK, Cause.CPU, Cause.LINK, Cause.PEER),
    *(Cause.CLIENT, Cause.ORIGIN, Cause.CLUSTER, Cause.PERMISSION),
]
"""Of simultaneous waits the first counts. While a blob arrives, a faster origin would not help."""
_MAX_INTERVALS = 160
_FIRST_INTERVAL_S = 0.005


def is_open(wait: Bottleneck) -> bool:
    """Whether ``wait`` names a node that may itself wait for something: a parent or a seeder."""
    return wait.cause in (Cause.PEER, Cause.ORIGIN) and bool(wait.node)


def foremost(waits: Iterable[Bottleneck]) -> Bottleneck | None:
    """The one of simultaneous waits that counts; among equals the first."""
    return min(waits, key=lambda each: _PRECEDENCE.index(each.cause), default=None)


def ranked(seconds: Mapping[Bottleneck, float]) -> list[Bottleneck]:
    """The longest first. Waits with the same cause count together, such as for two parents."""
    by_cause: defaultdict[str, float] = defaultdict(float)
    for wait, each in seconds.items():
        by_cause[wait.cause] += each
    return sorted(seconds, key=lambda wait: (-by_cause[wait.cause], -seconds[wait]))


class Observer(Struct, frozen=True, kw_only=True):
    """Tells what things wait for on the node with this id and name."""

    node_id: str
    name: str
    traffic: PeerTraffic
    cache: BlobCache
    scheduler: OriginScheduler

    def here(self, cause: Cause, *, limit: int = 0, sender: str = "") -> Bottleneck:
        """A cause on this node."""
        return Bottleneck(
            cause=cause, node=self.node_id, name=self.name, limit=limit, sender=sender
        )

    def of_download(self, download: Download) -> Bottleneck:
        """What a running download waits for."""
        trace = download.trace
        if download.file is None:
            return _PERMISSION
        if self.traffic.limits.download and self.traffic.download.has_waiters:
            return self.here(Cause.DOWNLOAD_LIMIT, limit=self.traffic.limits.download)
        transfers = trace.transfers()
        is_working = trace.origin_writers > 0 or any(each.is_working for _, each in transfers)
        if is_working or download.file.received >= download.file.size:
            return self.here(self._work())
        for parent, transfer in transfers:
            if transfer.has_requests:
                return Bottleneck(cause=Cause.PEER, node=parent.node_id, name=str(parent.address))
        return self._without_requests(download, has_parent=bool(transfers))

    def of_upload(self, upload: UploadState) -> Cause:
        """What an upload waits for. Between two requests its bytes are on the link."""
        match upload.phase:
            case UploadPhase.STARVED:
                return Cause.PEER
            case UploadPhase.READING:
                return self._work()
            case UploadPhase.LIMITED:
                return Cause.UPLOAD_LIMIT
            case UploadPhase.SENDING:
                return Cause.LINK

    def of_pull(self, pull: Pull, downloads: Mapping[str, Bottleneck]) -> Bottleneck:
        """What a pull waits for. ``downloads`` has the waits of the running ones, by digest.

        While its blob arrives, a faster client would not end a response sooner. So the client
        counts only for blobs that are here, as in a roll-out.
        """
        waits = []
        for response in pull.responses:
            if response.digest is not None and response.digest in downloads:
                waits.append(downloads[response.digest])
            elif response.is_writing():
                waits.append(self.here(Cause.CLIENT))
            else:
                waits.append(self.here(self._work()) if response.size else _PERMISSION)
        return foremost(waits) or self.here(Cause.CLIENT)

    def _without_requests(self, download: Download, *, has_parent: bool) -> Bottleneck:
        """No piece is on its way from a parent. With a parent, the next root is missing."""
        trace = download.trace
        if download.file and download.file.window.is_sliding and not download.is_waited_for:
            return self.here(Cause.CLIENT)
        if trace.uses_origin:
            is_full = self.scheduler.is_link_full
            return self.here(Cause.LINK, sender="the registry") if is_full else ORIGIN
        if trace.uses_torrent:
            return Bottleneck(cause=Cause.PEER, name="the swarm")
        if trace.seeder is not None and (has_parent or trace.awaits_whole_blob):
            return Bottleneck(cause=Cause.ORIGIN, node=trace.seeder.node_id)
        return Bottleneck(cause=Cause.CLUSTER)

    def _work(self) -> Cause:
        """Why a thread of this node takes its time."""
        return Cause.DISK if self.cache.disk_waited_s > _SLOW_DISK_S else Cause.CPU


class Timeline:
    """Seconds by wait in equal intervals from ``started_at`` on. Intervals grow as it does."""

    def __init__(self, started_at: float) -> None:
        self.started_at = started_at
        self.seconds = 0.0
        """How far it is filled."""
        self._interval_s = _FIRST_INTERVAL_S
        self._rows: dict[Bottleneck, defaultdict[int, float]] = {}

    def extend(self, until: float, wait: Bottleneck) -> None:
        """The time from its end to ``until`` was spent on ``wait``."""
        stop = until - self.started_at
        if stop <= self.seconds:
            return
        while stop > _MAX_INTERVALS * self._interval_s:
            self._join_intervals()
        row = self._rows.setdefault(wait, defaultdict(float))
        step = self._interval_s
        for index in range(int(self.seconds / step), int(stop / step) + 1):
            row[index] += max(0.0, min(stop, (index + 1) * step) - max(self.seconds, index * step))
        self.seconds = stop

    def replace(self, wait: Bottleneck, cause: Bottleneck) -> None:
        """The time of ``wait`` so far was spent on ``cause``."""
        if (old := self._rows.pop(wait, None)) is not None:
            row = self._rows.setdefault(cause, defaultdict(float))
            for index, seconds in old.items():
                row[index] += seconds

    def totals(self) -> dict[Bottleneck, float]:
        """The seconds of each wait."""
        return {wait: sum(row.values()) for wait, row in self._rows.items()}

    def shares(self, waits: Iterable[Bottleneck]) -> tuple[float, ...]:
        """The share that ``waits`` together have of each interval."""
        rows = [self._rows[wait] for wait in waits]
        count = max(1, round(self.seconds / self._interval_s))
        sums = (sum(row.get(index, 0.0) for row in rows) for index in range(count))
        return tuple(round(min(1.0, each / self._interval_s), 2) for each in sums)

    def _join_intervals(self) -> None:
        self._interval_s *= 2
        for wait, old in self._rows.items():
            row: defaultdict[int, float] = defaultdict(float)
            for index, seconds in old.items():
                row[index // 2] += seconds
            self._rows[wait] = row
