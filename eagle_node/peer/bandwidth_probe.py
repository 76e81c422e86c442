"""Measures the bandwidth of this node's idle link, for the trackers.

A probe downloads some bytes from a peer that a tracker has named. It reads the kernel's byte
counter, which is right even while this process is busy. A shaper lets a burst pass at any rate
(tc-tbf(8)), so the first `_BURST` bytes do not count, but their time does. The result is never too
high. It is too low on slow links: 0.88 of 2.5 Mbit/s in the median, 0.2 of 1 Mbit/s.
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
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import BoundedDict, NodeId
from eagle_node.download.own_node import OwnNode
from eagle_node.download.segment_client import PROBE_PATH, PROBE_SIZE, SegmentClient
from eagle_node.tracker.messages import MAX_MEASURED, MeasuredRate, PeerAddress
from eagle_node.tracker.nodes import MEASUREMENT_TTL_S, MIN_PROBES

log = logging.getLogger(__name__)
_BURST = 128 << 10
"""Bytes that do not count."""
_ENOUGH = 256 << 10
"""After so many counted bytes, a burst hardly changes the result."""
_MEASURE_S = (0.4, 1.2)
"""The shortest and the longest duration of a probe on a slow link."""
_MIN_S = 0.03
"""A shorter probe would measure the CPU, not the link."""
MAX_RATE = int((PROBE_SIZE - _BURST) / _MIN_S)
"""Bytes/s: no link seems faster."""
_RECEIVED = slice(128, 136)
"""Of ``struct tcp_info`` (linux/tcp.h)."""


async def measure_bandwidth(client: SegmentClient, other: PeerAddress) -> int:
    """Bytes/s that come from ``other``; `Unavailable` when it cannot be reached.

    It is what the slower of both links has to spare now, within this node's download limit.
    """
    minimum, maximum = _MEASURE_S
    async with client.get(other, PROBE_PATH) as answer:
        if answer.status != 200 or answer.connection is None or answer.connection.transport is None:
            raise Unavailable(f"node {other.host} answered the probe with status {answer.status}")
        wire = answer.connection.transport.get_extra_info("socket")
        begun, before = monotonic(), _received(wire)
        async for data in answer.content.iter_any():
            await client.limit.take(len(data))
            took, counted = monotonic() - begun, _received(wire) - before - _BURST
            if took >= (minimum if counted >= _ENOUGH else maximum) and counted > 0:
                break
        answer.close()
    return max(1, int(counted / max(_MIN_S, took)))


def _received(wire: socket.socket) -> int:
    """Bytes that the kernel has received, read or not (``tcpi_bytes_received``)."""
    info = wire.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RECEIVED.stop)
    return int.from_bytes(info[_RECEIVED], sys.byteorder)


_REPORTED = 0.7
"""Above this share of `MAX_RATE`, the real rate may be much higher."""
_SETTLE_S = 3.0
"""How long the result waits for more probes: a node that seems slow gets more targets."""


class BandwidthProbe:
    """Probes the peers that are passed to `measure`, while ``is_idle``."""

    def __init__(
        self,
        *,
        own_node: OwnNode,
        segments: SegmentClient,
        is_idle: Callable[[], bool],
        metrics: Metrics,
    ) -> None:
        self._own_node = own_node
        self._segments = segments
        self._is_idle = is_idle
        self._metrics = metrics
        self._results: BoundedDict[NodeId, tuple[MeasuredRate, float]] = BoundedDict(MAX_MEASURED)
        """Results with their times, the latest last."""
        self._targets: asyncio.Queue[PeerAddress] = asyncio.Queue()
        self._waiting: set[PeerAddress] = set()
        self.on_rate: list[Callable[[int], None]] = []
        """Called with the link's rate in bytes/s, after probes with several peers."""

    @property
    def results(self) -> tuple[MeasuredRate, ...]:
        """What is known, and not too old."""
        oldest = monotonic() - MEASUREMENT_TTL_S
        return tuple(measured for measured, at in self._results.values() if at > oldest)

    @property
    def rate(self) -> int:
        """Bytes/s that come from the best of the others; 0: unknown, or too fast to be told."""
        rate = max((measured.rate for measured in self.results), default=0)
        return rate if rate < _REPORTED * MAX_RATE else 0

    def measure(self, others: Sequence[PeerAddress]) -> None:
        """Measure against ``others`` soon."""
        own = self._own_node.host
        for other in others:
            if other not in self._waiting and other.host != own:
                self._waiting.add(other)
                self._targets.put_nowait(other)

    async def settled(self) -> None:
        """Wait until no probe is pending."""
        await self._targets.join()

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            other = await self._next()
            if self._is_idle():
                await self._measure(other)
            self._waiting.discard(other)
            self._targets.task_done()

    async def _next(self) -> PeerAddress:
        """The next peer to probe. While there is none, the listeners get the rate."""
        rates = [each.rate for each in self.results if each.rate]
        if len(rates) >= MIN_PROBES:
            with suppress(TimeoutError):
                async with asyncio.timeout(_SETTLE_S):
                    return await self._targets.get()
            for listener in self.on_rate:
                listener(max(rates))
        return await self._targets.get()

    async def _measure(self, other: PeerAddress) -> None:
        rate = 0
        try:
            rate = await measure_bandwidth(self._segments, other)
        except Unavailable as error:
            log.debug("%s", error)
        if not self._is_idle():
            return
        log.debug("%d bytes/s came from %s", rate, other.host)
        self._results[other.node_id] = MeasuredRate(node_id=other.node_id, rate=rate), monotonic()
        self._metrics.link_bytes_per_second.set(max(each.rate for each in self.results))
