"""Notices a child that falls behind this node, and reports it to the tracker.

The parent judges. It knows both rates at once, and it still works while the child is overloaded. A
slow origin or ancestor slows both alike, so nobody below it lags. The tracker decides which end of
the link is at fault (``docs/tracker.md``).

A child should get a blob as fast as that arrives here. If the blob is whole, it should get an equal
part of this node's link. The layers of an image share the child's link too, so the tracker needs
the rate at which the child receives all of them. The child announces that rate.

A blob that passes through a window is not watched. The window waits for its children, and a child
that moves back in its chain would find no parent that still has its next piece.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.pieces import Pieces
from eagle_node.common import ticks
from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import segment_runs
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import NodeId
from eagle_node.peer.protocol import Child, Request, StreamRequest
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import LAG_SHARE, LagReport

log = logging.getLogger(__name__)
_MIN_INTERVAL_S = 0.08
"""A rate is measured over at least this time, so that `_INTERVALS` outlast a retransmission."""
_MAX_REPEAT_S = 4.0
"""The time between reports is not doubled beyond this. The tracker ignores them while the child's
link is busy, and needs one soon afterwards."""
_INTERVALS = 3
"""Intervals in a row before a report. Together they are longer than a TCP retransmission timeout
(0.2 s on Linux), and than one burst from the origin."""


class Sample(Struct, frozen=True, kw_only=True):
    """The counts of one upload at a time, in bytes. Only their differences have a meaning."""

    at: float
    sent: float
    offered: float
    """What a child that keeps up would have got."""
    capacity: float
    """What this node's link could have carried of all blobs, within its upload limit."""
    others: float = 0.0
    """What all other uploads have sent."""


class LagDetector:
    """Judges one upload of a blob of ``size`` bytes by its samples. No I/O.

    An interval lasts `_MIN_INTERVAL_S`, and until a batch and a segment of the largest size were
    offered.
    """

    def __init__(self, size: int, first: Sample, batch_size: int = 0) -> None:
        self._min_gain = max(batch_size, *(length for length, _ in segment_runs(size)))
        self._starts = [first]
        """Of the latest intervals in which the child has lagged, and of the current one."""
        self._needed_intervals = _INTERVALS

    @property
    def is_suspicious(self) -> bool:
        """Whether the child has lagged in the latest interval."""
        return len(self._starts) > 1

    def observe(self, sample: Sample) -> int | None:
        """`LagReport.link_rate` if a report is due; else None.

        Each report doubles the time to the next one. None is due if other uploads have filled the
        link: TCP may then starve one connection for seconds.
        """
        start = self._starts[-1]
        offered = sample.offered - start.offered
        if sample.at - start.at < _MIN_INTERVAL_S or offered < self._min_gain:
            return None
        if sample.sent - start.sent >= LAG_SHARE * offered:
            self._starts.clear()
        self._starts.append(sample)
        if len(self._starts) <= self._needed_intervals:
            return None
        first = self._starts[0]
        self._starts = [sample]
        seconds = sample.at - first.at
        offered = sample.offered - first.offered
        capacity = sample.capacity - first.capacity
        if capacity - (sample.others - first.others) < LAG_SHARE * offered:
            return None
        if 2 * seconds <= _MAX_REPEAT_S:
            self._needed_intervals *= 2
        return int(capacity / seconds)


class LagReporter(Struct, frozen=True):
    """Where the node ``node_id`` reports its children."""

    tracker: TrackerClient
    node_id: NodeId
    link_rate: Callable[[], int]
    """Bytes/s that its link carries at least; 0 is unknown."""


class _Position(Struct, frozen=True):
    """The next byte of an upload, and how many bytes its connection has sent."""

    offset: int = 0
    sent: int = 0


class UploadWatch:
    """Watches the uploads of one connection, until `close`. Without ``reporter`` it does nothing.

    It also runs between requests: socket buffers may hold all that a slow child has asked for.
    """

    def __init__(self, reporter: LagReporter | None, traffic: PeerTraffic) -> None:
        self._traffic = traffic
        self._reporter = reporter
        self._position = _Position()
        self._watched: tuple[BlobFile, Child] | None = None
        self._task: asyncio.Task[None] | None = None

    def follow(self, request: Request, files: Sequence[BlobFile]) -> None:
        """An upload begins or continues. It is watched if it follows a plan."""
        file = next((each for each in files if _is_watched(each, request)), None)
        if self._watched == (file, request.child):
            return
        self.close()
        if self._reporter is None or file is None or request.child is None or not file.size:
            return
        self._watched = file, request.child
        self._position = _Position(request.wanted.start, self._position.sent)
        watching = self._watch(self._reporter, file, request)
        self._task = asyncio.create_task(watching, name="upload watch")

    def note_sent(self, offset: int, count: int) -> None:
        """``count`` bytes from ``offset`` on were sent. The connection's thread calls this."""
        self._position = _Position(offset + count, self._position.sent + count)

    def close(self) -> None:
        """Stop watching."""
        self._watched = None
        if self._task is not None:
            self._task.cancel()

    async def _watch(self, reporter: LagReporter, file: BlobFile, request: Request) -> None:
        child = request.child
        assert child is not None
        samples = self._samples(reporter, file, child)
        detector = LagDetector(file.size, next(samples), request.batch_size)
        while _is_watched(file, request):
            if (link_rate := detector.observe(next(samples))) is not None:
                await _report(reporter, file, child, link_rate)
            pause_s = _MIN_INTERVAL_S if detector.is_suspicious else ticks.SAMPLE_S
            await ticks.sleep_until_sample(pause_s)
        self._watched = None

    def _samples(self, reporter: LagReporter, file: BlobFile, child: Child) -> Iterator[Sample]:
        """Each sample is taken when it is asked for."""
        traffic = self._traffic
        sample = Sample(at=monotonic(), sent=0, offered=0, capacity=0)
        received = traffic.download.taken
        while True:
            now = monotonic()
            position = self._position
            new = traffic.download.taken - received
            received += new
            carried = _capacity(now - sample.at, new, reporter.link_rate(), traffic.upload.rate)
            if file.is_verified:
                offered = sample.offered + carried / max(child.stripes, len(traffic.uploads))
            else:
                offered = position.sent + backlog_of(file.pieces, child, position.offset)
            sample = Sample(
                at=now,
                sent=position.sent,
                offered=offered,
                capacity=sample.capacity + carried,
                others=traffic.upload.taken - position.sent,
            )
            yield sample


def _capacity(seconds: float, received: int, link_rate: int, upload_limit: int) -> float:
    """The bytes that a link could have sent. It may have received more than a probe can measure."""
    capacity = max(received, link_rate * seconds)
    return min(capacity, upload_limit * seconds) if upload_limit else capacity


async def _report(reporter: LagReporter, file: BlobFile, child: Child, link_rate: int) -> None:
    log.debug("%s: node %s falls behind", file.digest, child.node_id)
    report = LagReport(
        parent=reporter.node_id,
        child=child.node_id,
        digest=file.digest,
        size=file.size,
        link_rate=link_rate,
    )
    with suppress(Unavailable):  # the client logs it, and a later report follows
        await reporter.tracker.report_lag(report)


def _is_watched(file: BlobFile, request: Request) -> bool:
    """A whole blob is watched only in a stream. A child that requests spans may want no more."""
    is_arriving = file.window.is_downloading and not file.is_verified
    return (is_arriving or isinstance(request, StreamRequest)) and not file.window.is_sliding


def backlog_of(pieces: Pieces, child: Child, offset: int) -> int:
    """The bytes of a child's stripe from ``offset`` on, up to the first incomplete segment."""
    layout = pieces.layout
    count = 0
    while offset < layout.size:
        segment = layout.at(offset)
        stop = segment.stop
        if segment.index % child.stripes == child.stripe:
            if (end := pieces.end_of(offset)) < stop:
                break
            if child.stripes == 1:  # a slow child may lack hundreds of segments
                stop = end if end == layout.size else layout.at(end).start
            count += stop - offset
        offset = stop
    return count
