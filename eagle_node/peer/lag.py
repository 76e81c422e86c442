"""Notices a child that falls behind this node, and reports it to the tracker.

The parent judges. It knows both rates at once, and it still works while the child is overloaded. A
slow origin or ancestor slows both alike, so nobody below it lags. The tracker decides which end of
the link is at fault (``docs/tracker.md``).

A blob that passes through a window is not watched. The window waits for its children, and a child
that moves back in its chain would find no parent that still has its next piece.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile
from eagle_node.common import ticks
from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import segment_runs
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import NodeId
from eagle_node.peer.protocol import Child, Request
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import LagReport

log = logging.getLogger(__name__)
_MIN_INTERVAL_S = 0.08
"""A rate is measured over at least this time, so that `_INTERVALS` outlast a retransmission."""
_RELAXED_S = ticks.TICK_S / 2
"""An upload that keeps up is looked at only so often. All uploads share these moments."""
_MIN_SHARE = 0.4
"""A child lags below this share of its parent's rate. Each of two children may get only half."""
_INTERVALS = 3
"""Intervals in a row before a report. Together they are longer than a TCP retransmission timeout
(0.2 s on Linux), and than one burst from the origin."""


class LagDetector:
    """Compares one upload of a blob of ``size`` bytes with its download. No I/O.

    An interval lasts `_MIN_INTERVAL_S`, and until a batch and a segment of the largest size have
    arrived.
    """

    def __init__(
        self, size: int, now: float, *, arrived: float, sent: float, batch_size: int = 0
    ) -> None:
        self._min_gain = max(batch_size, *(length for length, _ in segment_runs(size)))
        self._began = now
        self._arrived = arrived
        self._sent = sent
        self._lagging_intervals = 0
        self._needed_intervals = _INTERVALS

    @property
    def is_suspicious(self) -> bool:
        """Whether the child has lagged in the latest interval."""
        return self._lagging_intervals > 0

    def observe(self, now: float, *, arrived: float, sent: float) -> bool:
        """Whether to report the child now. Each report doubles the time to the next one.

        ``sent`` counts the upload's bytes. ``arrived`` adds those that are ready to be sent.
        """
        gained = arrived - self._arrived
        if now - self._began < _MIN_INTERVAL_S or gained < self._min_gain:
            return False
        is_lagging = sent - self._sent < _MIN_SHARE * gained
        self._began = now
        self._arrived = arrived
        self._sent = sent
        self._lagging_intervals = self._lagging_intervals + 1 if is_lagging else 0
        if self._lagging_intervals < self._needed_intervals:
            return False
        self._lagging_intervals = 0
        self._needed_intervals *= 2
        return True


class LagReporter(Struct, frozen=True):
    """Where the node ``node_id`` reports its children."""

    tracker: TrackerClient
    node_id: NodeId


class _Position(Struct, frozen=True):
    """The next byte of an upload, and how many bytes its connection has sent."""

    offset: int = 0
    sent: int = 0


class UploadWatch:
    """Watches the uploads of one connection, until `close`. Without ``reporter`` it does nothing.

    It also runs between requests: socket buffers may hold all that a slow child has asked for.
    """

    def __init__(self, reporter: LagReporter | None) -> None:
        self._reporter = reporter
        self._position = _Position()
        self._watched: tuple[BlobFile, Child] | None = None
        self._task: asyncio.Task[None] | None = None

    def follow(self, request: Request, files: Sequence[BlobFile]) -> None:
        """An upload begins or continues. It is watched if the blob is still arriving here."""
        file = next(filter(_is_watched, files), None)
        if self._watched == (file, request.child):
            return
        self.close()
        if self._reporter is None or file is None or request.child is None or not file.size:
            return
        self._watched = file, request.child
        self._position = _Position(request.wanted.start, self._position.sent)
        watching = self._watch(self._reporter, file, request.child, request.batch_size)
        self._task = asyncio.create_task(watching, name="upload watch")

    def note_sent(self, offset: int, count: int) -> None:
        """``count`` bytes from ``offset`` on were sent. The connection's thread calls this."""
        self._position = _Position(offset + count, self._position.sent + count)

    def close(self) -> None:
        """Stop watching."""
        self._watched = None
        if self._task is not None:
            self._task.cancel()

    async def _watch(
        self, reporter: LagReporter, file: BlobFile, child: Child, batch_size: int
    ) -> None:
        report = LagReport(
            parent=reporter.node_id, child=child.node_id, digest=file.digest, size=file.size
        )
        detector = None
        while _is_watched(file):
            position = self._position
            arrived = position.sent + _backlog(file, child, position.offset)
            if detector is None:
                detector = LagDetector(
                    file.size,
                    monotonic(),
                    arrived=arrived,
                    sent=position.sent,
                    batch_size=batch_size,
                )
            elif detector.observe(monotonic(), arrived=arrived, sent=position.sent):
                log.debug("%s: node %s falls behind", file.digest, child.node_id)
                with suppress(Unavailable):  # the client logs it, and a later report follows
                    await reporter.tracker.report_lag(report)
            relaxed_s = _RELAXED_S - ticks.now() % _RELAXED_S
            await asyncio.sleep(_MIN_INTERVAL_S if detector.is_suspicious else relaxed_s)
        self._watched = None


def _is_watched(file: BlobFile) -> bool:
    return file.window.is_downloading and not file.window.is_sliding


def _backlog(file: BlobFile, child: Child, offset: int) -> int:
    """The bytes of a child's stripe from ``offset`` on, up to the first incomplete segment."""
    count = 0
    while offset < file.size:
        segment = file.layout.at(offset)
        if segment.index % child.stripes == child.stripe:
            if file.pieces.end_of(offset) < segment.stop:
                break
            count += segment.stop - offset
        offset = segment.stop
    return count
