"""Measures the bandwidth of this node's link while nothing uses it, and tells the trackers.

Every node sends some bytes to whoever asks for them. Who wants to know its link looks at what the
kernel has received of them: that counts on while this process is busy. A shaper lets a burst pass
at any rate (tc-tbf(8)), at the beginning and again after every pause that a lost packet makes; and
what came behind that packet counts all at once when it has come again. So a slice of the time may
show twice the rate of a link, and all of it is looked at: `_BURST` bytes do not count, the seconds
that they take do. That finds less than a slow link's rate (0.88 of 2.5 Mbit/s in the median of 80
measurements, 0.56 in the worst; a fifth of 1 Mbit/s), and never more. Who gets all the rest within
`_MIN_S` is fast enough not to be told apart.

Trackers name the others to measure against (`tracker.nodes`), and forget what is old; a node
remembers its results so as to tell a tracker that is new. Nodes on one host are not measured: no
link is between them.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress

from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import NodeId
from eagle_node.download.own_node import OwnNode
from eagle_node.download.segment_http import PROBE_PATH, PROBE_SIZE, SegmentClient
from eagle_node.tracker.messages import MAX_GAUGED, MeasuredRate, PeerAddress
from eagle_node.tracker.nodes import GAUGE_S, GAUGES

log = logging.getLogger(__name__)
_BURST = 128 << 10
"""Bytes that do not count."""
_ENOUGH = 256 << 10
"""Bytes that count, after which the rest of a burst makes no great difference."""
_MEASURE_S = (0.4, 1.2)
"""Seconds for which a link is looked at, at the least and however few bytes have come."""
_MIN_S = 0.03
"""Seconds that all are taken to last at the least: below it is not the link that counts."""
MAX_RATE = int((PROBE_SIZE - _BURST) / _MIN_S)
"""Bytes/s: no link seems faster."""
_RECEIVED = slice(128, 136)
"""Of ``struct tcp_info`` (linux/tcp.h)."""


async def measure_bandwidth(
    client: SegmentClient, other: PeerAddress, *, clock: Clock = monotonic
) -> int:
    """Bytes/s that come from ``other``; `Unavailable` when it cannot be reached.

    It is what the slower of both links has to spare now, within this node's download limit.
    """
    least, maximum = _MEASURE_S
    async with client.get(other, PROBE_PATH) as answer:
        if answer.status != 200 or answer.connection is None or answer.connection.transport is None:
            raise Unavailable(f"node {other.host} sends nothing to measure with: {answer.status}")
        wire = answer.connection.transport.get_extra_info("socket")
        begun, before = clock(), _received(wire)
        async for data in answer.content.iter_any():
            await client.download.take(len(data))
            took, counted = clock() - begun, _received(wire) - before - _BURST
            if took >= (least if counted >= _ENOUGH else maximum) and counted > 0:
                break
        answer.close()
    return max(1, int(counted / max(_MIN_S, took)))


def _received(wire: socket.socket) -> int:
    """Bytes that the kernel has received, read or not (``tcpi_bytes_received``)."""
    info = wire.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RECEIVED.stop)
    return int.from_bytes(info[_RECEIVED], sys.byteorder)


_REPORTED = 0.7
"""Of what the gauge can tell apart: links that seem faster may be of any rate."""
_SETTLE_S = 3.0
"""After a measurement, until no more are taken to follow: trackers name faster nodes to one that
seems slow."""


class BandwidthProbe:
    """Measures against those that `measure` is called with.

    ``is_idle`` tells whether nothing uses the link.
    """

    def __init__(
        self,
        *,
        own_node: OwnNode,
        segments: SegmentClient,
        is_idle: Callable[[], bool],
        metrics: Metrics,
        clock: Clock = monotonic,
    ) -> None:
        self._own_node = own_node
        self._segments = segments
        self._is_idle = is_idle
        self._metrics = metrics
        self._clock = clock
        self._results: dict[NodeId, tuple[MeasuredRate, float]] = {}
        """And since when they are known; the latest at the end."""
        self._named: asyncio.Queue[PeerAddress] = asyncio.Queue()
        self._waiting: set[PeerAddress] = set()
        self.on_rate: list[Callable[[int], None]] = []
        """Called with what the link carries, bytes/s, after several others have taken part."""

    @property
    def results(self) -> tuple[MeasuredRate, ...]:
        """What is known, and not too old."""
        oldest = self._clock() - GAUGE_S
        return tuple(gauged for gauged, at in self._results.values() if at > oldest)[-MAX_GAUGED:]

    @property
    def rate(self) -> int:
        """Bytes/s that come from the best of the others; 0: unknown, or too fast to be told."""
        rate = max((gauged.rate for gauged in self.results), default=0)
        return rate if rate < _REPORTED * MAX_RATE else 0

    def measure(self, others: Sequence[PeerAddress]) -> None:
        """Measure against ``others`` soon."""
        own = self._own_node.host
        for other in others:
            if other not in self._waiting and other.host != own:
                self._waiting.add(other)
                self._named.put_nowait(other)

    async def settled(self) -> None:
        """Return once all that were named have had their turn."""
        await self._named.join()

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            other = await self._next()
            if self._is_idle():
                await self._measure(other)
            self._waiting.discard(other)
            self._named.task_done()

    async def _next(self) -> PeerAddress:
        """Whom to measure against next; the rate is told while there is nobody."""
        rates = [each.rate for each in self.results if each.rate]
        if len(rates) >= GAUGES:
            with suppress(TimeoutError):
                async with asyncio.timeout(_SETTLE_S):
                    return await self._named.get()
            for listener in self.on_rate:
                listener(max(rates))
        return await self._named.get()

    async def _measure(self, other: PeerAddress) -> None:
        rate = 0
        try:
            rate = await measure_bandwidth(self._segments, other)
        except Unavailable as error:
            log.debug("%s", error)
        if not self._is_idle():
            return
        log.debug("%d bytes/s came from %s", rate, other.host)
        self._results.pop(other.node_id, None)
        gauged = MeasuredRate(node_id=other.node_id, rate=rate)
        self._results[other.node_id] = gauged, self._clock()
        while len(self._results) > MAX_GAUGED:
            del self._results[next(iter(self._results))]
        self._metrics.link_bytes_per_second.set(max(each.rate for each in self.results))
