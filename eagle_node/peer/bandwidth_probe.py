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

from aiohttp import ClientError, ClientSession, web
from msgspec import Struct

from eagle_node.common.errors import Unavailable
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.net import error_text
from eagle_node.common.tasks import RateLimit, monotonic
from eagle_node.common.values import NodeId
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.tracker.messages import MAX_MEASURED, MeasuredRate, PeerAddress
from eagle_node.tracker.nodes import MEASUREMENT_TTL_S, MIN_PROBES

log = logging.getLogger(__name__)
PROBE_PATH = "/v1/bandwidth-probe"
PROBE_SIZE = 2 << 20
"""Bytes that every node sends to whoever measures its link."""
_LIMIT_HEADER = "Eagle-Upload-Limit"
"""Bytes/s; 0 is no limit. Release 0.3.0 does not send it."""
_REPORTED = 0.7
"""Above this share of a limit, or of `MAX_RATE`, the link's rate may be much higher."""
_MAX_PROBES = 16
"""Probes that are sent at a time. Without a cluster key, anybody may request one."""
_STEP = 64 << 10
"""Bytes of a probe that are written at a time. They stay in memory until the client reads."""
_TIMEOUT_S = 6.0
"""The deadline of a probe. It leaves a slow link time for the burst and the longest measurement."""
_BURST = 128 << 10
"""Bytes that do not count."""
_ENOUGH = 256 << 10
"""After so many counted bytes, a burst hardly changes the result."""
_MEASURE_S = (0.4, 1.2)
"""The shortest and the longest duration of a probe on a slow link. The first outlasts a
retransmission; the second bounds the time for which the link is full."""
_MIN_S = 0.03
"""A shorter probe would measure the CPU, not the link."""
MAX_RATE = int((PROBE_SIZE - _BURST) / _MIN_S)
"""Bytes/s: no link seems faster."""
_RECEIVED = slice(128, 136)
"""Of ``struct tcp_info`` (linux/tcp.h)."""


class Bandwidth(Struct, frozen=True):
    """The result of a probe."""

    rate: int
    """Bytes/s; 0 if it has failed."""
    is_lower_bound: bool = False
    """Whether it shows a limit of either node, or of the probe, and not a link."""


def serve_probes(app: web.Application, upload: RateLimit) -> None:
    """Send zeros to the nodes that probe this one. They do not count as uploaded bytes."""
    slots = asyncio.Semaphore(_MAX_PROBES)

    async def send(request: web.Request) -> web.StreamResponse:
        if slots.locked():
            raise web.HTTPTooManyRequests
        response = web.StreamResponse(headers={_LIMIT_HEADER: str(upload.rate)})
        response.content_length = PROBE_SIZE
        part = bytes(upload.step(_STEP))
        try:
            async with slots, asyncio.timeout(_TIMEOUT_S):
                await response.prepare(request)
                for sent in range(0, PROBE_SIZE, len(part)):
                    await upload.take(len(part))
                    await response.write(part[: PROBE_SIZE - sent])
        except OSError:
            if request.transport is not None:
                request.transport.abort()
        return response

    app.router.add_get(PROBE_PATH, send, allow_head=False)


async def measure_bandwidth(session: ClientSession, url: str, download: RateLimit) -> Bandwidth:
    """What comes from the node at the base ``url``; `Unavailable` if it fails.

    It is what the slower of both links has to spare now, within the limits of both nodes.
    """
    minimum, maximum = _MEASURE_S
    took = 0.0
    counted = 0
    try:
        async with (
            asyncio.timeout(_TIMEOUT_S),
            session.get(url + PROBE_PATH, allow_redirects=False, read_bufsize=4 * _STEP) as answer,
        ):
            if answer.status != 200 or not (answer.connection and answer.connection.transport):
                raise Unavailable(f"node {url} answered the probe with status {answer.status}")
            wire = answer.connection.transport.get_extra_info("socket")
            begun = monotonic()
            before = _received(wire)
            async for data in answer.content.iter_any():
                await download.take(len(data))
                took = monotonic() - begun
                counted = _received(wire) - before - _BURST
                if took >= (minimum if counted >= _ENOUGH else maximum) and counted > 0:
                    break
            answer.close()
    except (ClientError, OSError) as error:
        raise Unavailable(f"node {url} sends no probe: {error_text(error)}") from error
    rate = max(1, int(counted / max(_MIN_S, took)))
    limits: list[float] = [download.rate]
    with suppress(ValueError):
        limits.append(float(answer.headers.get(_LIMIT_HEADER, "")))
    is_limited = any(counted + _BURST >= _REPORTED * each * took for each in limits if each)
    return Bandwidth(rate, is_lower_bound=is_limited or rate >= _REPORTED * MAX_RATE)


def _received(wire: socket.socket) -> int:
    """Bytes that the kernel has received, read or not (``tcpi_bytes_received``)."""
    info = wire.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RECEIVED.stop)
    return int.from_bytes(info[_RECEIVED], sys.byteorder)


_SETTLE_S = 3.0
"""How long the result waits for more probes: a node that seems slow gets more targets."""


class BandwidthProbe:
    """Probes the peers that are passed to `measure`, while ``is_idle``."""

    def __init__(
        self,
        session: ClientSession,
        traffic: PeerTraffic,
        *,
        is_encrypted: bool,
        is_idle: Callable[[], bool],
    ) -> None:
        self._session = session
        self._traffic = traffic
        self._scheme = "https" if is_encrypted else "http"
        self._is_idle = is_idle
        self._results = ExpiringDict[NodeId, Bandwidth](MAX_MEASURED, MEASUREMENT_TTL_S)
        self._targets: asyncio.Queue[PeerAddress] = asyncio.Queue()
        self._waiting: set[PeerAddress] = set()
        self.on_rate: list[Callable[[int], None]] = []
        """Called with the link's rate in bytes/s, after probes with several peers."""

    @property
    def results(self) -> tuple[MeasuredRate, ...]:
        """What is known, and not too old."""
        return tuple(
            MeasuredRate(node_id=node, rate=each.rate) for node, each in self._results.items()
        )

    @property
    def best_rate(self) -> int:
        """Bytes/s that have come from the best of the others; 0: unknown."""
        return max((each.rate for each in self._results.values()), default=0)

    @property
    def rate(self) -> int:
        """As `best_rate`, but also 0 if the link may be much faster."""
        best = max(self._results.values(), key=lambda each: each.rate, default=Bandwidth(0))
        return 0 if best.is_lower_bound else best.rate

    def measure(self, others: Sequence[PeerAddress]) -> None:
        """Measure against ``others`` soon."""
        for other in others:
            if other not in self._waiting:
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
        found = Bandwidth(0)
        try:
            url = f"{self._scheme}://{other.address}"
            found = await measure_bandwidth(self._session, url, self._traffic.download)
        except Unavailable as error:
            log.debug("%s", error)
        if not self._is_idle():
            return
        log.debug("%d bytes/s came from %s", found.rate, other.host)
        self._results[other.node_id] = found
        self._traffic.metrics.link_bytes_per_second.set(self.best_rate)
