"""Finds the zone that reaches an origin best. A cluster with one zone does none of this.

    any node ──NearestZoneCall──▶ a tracker ──ProbeCall──▶ one seeder of each zone ──▶ the origin

A probe times a small range of a blob that a client wants, with that client's credentials. So it
finds a thin line as well as a long one. One tracker decides for each origin and remembers the
result, so all nodes agree. No download fails by this, and only the first ones wait for it.

Later measurements run beside downloads, which fill the line of the **incumbent**, the nearest zone
so far. Its probe gets only a share of that line, so its seeders also time their downloads.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Callable, Iterable, Set
from contextlib import aclosing, suppress
from typing import Self

from msgspec import Struct

from eagle_node.common import clock
from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, TaskSet, monotonic
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.download.download import Download
from eagle_node.download.own_node import MAX_ORIGINS, OwnNode
from eagle_node.download.resuming_stream import ResumingStream
from eagle_node.download.zones import Zones
from eagle_node.peer.client import SeederClient
from eagle_node.peer.health import SILENCE_S
from eagle_node.peer.protocol import (
    BlobName,
    Heartbeat,
    NearestZone,
    NearestZoneCall,
    ProbeCall,
    Timing,
)
from eagle_node.peer.server import Caller, Replies
from eagle_node.registry.credentials import CredentialForwarding, Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import RequestedRange
from eagle_node.upstream.interface import ByteSource
from eagle_node.upstream.upstreams import Upstreams

log = logging.getLogger(__name__)
SAMPLE_SIZE = 256 << 10
"""Bytes of a timed range. They exceed a shaper's burst, and take 0.1 s at 20 Mbit/s. A smaller blob
shows only the delay, so its result is provisional."""
WAIT_S = 2.0
"""Downloads wait so long for a measurement. That allows for two TLS handshakes across the world."""
ASK_AGAIN_S = 60.0
"""A node that uses an origin asks again after this time, and does not wait for the answer."""
MEASURE_AGAIN_S = 3600.0
"""The greatest age at which a result is replaced, though the same nodes would probe."""
_SAMPLES = 3
"""Timed ranges of one probe. The best one counts, because a host may be busy for a moment."""
_PASSIVE_S = 0.25
"""A passive probe counts bytes for so long at a time. That is several batches of a download."""
_PROBE_S = 10.0
"""A zone that needs longer cannot be the nearest."""
_PATIENCE = 10
"""After a timing, other zones get so many times its duration. A timing takes at least one round
trip, and the call to a better zone may need several for its connection."""
_ADVANTAGE = 2.0
"""Another zone takes over only if it is so many times faster. Its caches are cold."""
_MAX_TRACKERS = 2
"""Trackers that are asked in turn."""


class Race:
    """The timings of one measurement. No I/O."""

    def __init__(self, now: float, incumbent: str | None, incumbent_best_s: float = 0.0) -> None:
        """``incumbent_best_s`` is its best timing in earlier races; 0 if that is not known."""
        self.incumbent = incumbent
        self._incumbent_best_s = incumbent_best_s
        self.seconds: dict[str, float] = {}
        """The best timing of each zone."""
        self.is_provisional = False
        self._download_rates: dict[Address, float] = {}
        self._deadline = now + _PROBE_S
        self._incumbent_deadline = now + _PROBE_S

    @property
    def deadline(self) -> float:
        """Zones that have sent no timing by then have lost.

        The incumbent gets longer while it is behind, so that it loses neither by its distance from
        the tracker nor by one bad timing.
        """
        if self.incumbent in (None, self._leader()):
            return self._deadline
        return self._incumbent_deadline

    def add(self, now: float, zone: str, timing: Timing) -> None:
        """A probe of ``zone`` has timed a range."""
        self.seconds[zone] = min(timing.seconds, self.seconds.get(zone, math.inf))
        self.is_provisional |= timing.size < SAMPLE_SIZE
        self._deadline = min(self._deadline, now + min(_PATIENCE * timing.seconds, WAIT_S / 2))
        self._incumbent_deadline = min(self._incumbent_deadline, now + WAIT_S / 2)

    def add_passive(self, now: float, seeder: Address, timing: Timing) -> None:
        """A seeder of the incumbent has timed its downloads. All its seeders share one line.

        A download's rate hides the round trip, so it proves at most that the zone is as good as it
        has been.
        """
        assert self.incumbent is not None
        if timing.seconds and timing.size:
            self._download_rates[seeder] = timing.size / timing.seconds
            seconds = max(self._incumbent_best_s, SAMPLE_SIZE / sum(self._download_rates.values()))
            self.add(now, self.incumbent, Timing(seconds=seconds, size=SAMPLE_SIZE))

    def result(self) -> NearestZone | None:
        """None if no zone has got the range."""
        if (zone := self._leader()) is None:
            return None
        return NearestZone(zone=zone, is_provisional=self.is_provisional)

    def _leader(self) -> str | None:
        def rank(zone: str) -> float:
            return self.seconds[zone] / (_ADVANTAGE if zone == self.incumbent else 1)

        return min(self.seconds, key=rank, default=None)

    def ttl_s(self, former_ttl_s: float, new_zones: Set[str] = frozenset()) -> float:
        """The age at which the result is measured again.

        An incumbent without a timing may be back soon. So may the ``new_zones``, which this tracker
        has not probed before. They are probed with exponential back-off.
        """
        expected = new_zones if self.incumbent is None else {*new_zones, self.incumbent}
        if not self.is_provisional and expected - self.seconds.keys():
            return ASK_AGAIN_S
        return min(2 * former_ttl_s, MEASURE_AGAIN_S)


class _Sample(Struct, frozen=True):
    """A blob that a client wants."""

    blob: BlobRef
    credentials: Credentials
    is_small: bool
    """Whether it is known to have less than `SAMPLE_SIZE`."""

    def improves(self, known: NearestZone | None, measured_with: Digest | None) -> bool:
        """Whether it may tell more than the blob that gave the ``known`` result."""
        if known is None:
            return True
        return known.is_provisional and not self.is_small and self.blob.digest != measured_with


class _Asked:
    """This node's latest question about an origin."""

    def __init__(self) -> None:
        self.answer: NearestZone | None = None
        self.digest: Digest | None = None
        self.asking: asyncio.Task[None] | None = None
        self.waiting: asyncio.Task[object] | None = None
        """It ends with ``asking``, or after `WAIT_S`. None if downloads need not wait."""
        self.answered_at = -math.inf
        self.failed_at = -math.inf


class _Measured:
    """A tracker's latest measurement of an origin."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.result: NearestZone | None = None
        self.best_s = 0.0
        """The best timing of its zone since that has won; 0 if another tracker saw it win."""
        self.digest: Digest | None = None
        self.probers: set[tuple[Address, bool]] = set()
        self.zones: Set[str] = frozenset()
        """Those that were probed for the latest result that was not provisional."""
        self.at = -math.inf
        self.ttl_s = MEASURE_AGAIN_S
        self.failed_at = -math.inf


class NearestZones:
    """Keeps `OwnNode.nearest_zones` up to date, and answers the calls; an async context manager.

    ``size_of`` tells the size of a blob, if it is known without a request. ``downloads`` returns
    those that run on this node.
    """

    def __init__(
        self,
        own: OwnNode,
        client: SeederClient,
        forwarding: CredentialForwarding,
        upstreams: Upstreams,
        size_of: Callable[[BlobRef, Credentials], int | None],
        downloads: Callable[[], Iterable[Download]],
        clock: Clock = monotonic,
    ) -> None:
        self._own = own
        self._client = client
        self._forwarding = forwarding
        self._upstreams = upstreams
        self._size_of = size_of
        self._downloads = downloads
        self._clock = clock
        self._tasks = TaskSet()
        self._asked = BoundedDict[str, _Asked](MAX_ORIGINS)
        self._measured = BoundedDict[str, _Measured](MAX_ORIGINS)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()

    # On every node

    async def prepare(self, blob: BlobRef, credentials: Credentials, size: int | None) -> None:
        """Return when the seeders for ``blob`` are in their order, or the wait is over."""
        if (running := self.pending(blob.registry)) is not None:  # its blob may turn out small
            await asyncio.wait([running])
        self.expect(blob, credentials, size)
        if (started := self.pending(blob.registry)) is not None:
            await asyncio.wait([started])

    def expect(self, blob: BlobRef, credentials: Credentials, size: int | None) -> None:
        """A client wants ``blob``: ask for the nearest zone if that is due. It never waits."""
        origin = blob.registry
        if not self._own.needs_nearest_zone(origin) or len(self._tasks) >= MAX_ORIGINS:
            return
        asked = self._asked[origin] = self._asked.get(origin) or _Asked()
        now = self._clock()
        if now - asked.failed_at < ASK_AGAIN_S:
            return
        size = self._size_of(blob, credentials) if size is None else size
        sample = _Sample(blob, credentials, is_small=size is not None and size < SAMPLE_SIZE)
        is_news = sample.improves(asked.answer, asked.digest)
        is_worth_waiting = is_news and not sample.is_small
        if asked.asking is not None and not asked.asking.done():
            is_due = is_worth_waiting and asked.waiting is None
        else:
            is_due = is_news or now - asked.answered_at >= ASK_AGAIN_S
        if not is_due:
            return
        asked.asking = self._tasks.spawn(self._ask(asked, sample), name="nearest zone")
        asked.waiting = None
        if is_worth_waiting:
            asked.waiting = self._tasks.spawn(_wait(asked.asking), name="wait for the nearest zone")

    def pending(self, origin: str) -> asyncio.Task[object] | None:
        """What to wait for before the seeders for ``origin`` are asked; None if nothing."""
        asked = self._asked.get(origin)
        return asked.waiting if asked and asked.waiting and not asked.waiting.done() else None

    async def _ask(self, asked: _Asked, sample: _Sample) -> None:
        origin = sample.blob.registry
        try:
            answer = await self._ask_trackers(sample, asked.answer)
        except EagleError as error:
            log.debug("%s: its nearest zone is not known: %s", origin, error)
            if not isinstance(error, Denied):  # a refusal is about one blob or client
                asked.failed_at = self._clock()
            return
        if answer.zone != self._own.nearest_zones.get(origin):
            log.info("%s: the seeders of zone %r fetch from it", origin, answer.zone)
        self._own.nearest_zones[origin] = answer.zone
        asked.answer = answer
        asked.digest = sample.blob.digest
        asked.answered_at = self._clock()

    async def _ask_trackers(self, sample: _Sample, known: NearestZone | None) -> NearestZone:
        failure: EagleError = Unavailable("no tracker has answered")
        call = NearestZoneCall(
            blob=BlobName.of(sample.blob), is_small=sample.is_small, incumbent=_incumbent(known)
        )
        trackers = self._client.health.live_first(self._own.trackers_for(sample.blob.registry))
        for tracker in trackers[:_MAX_TRACKERS]:
            credentials = await self._credentials_for(tracker, sample)
            try:
                if tracker == self._own.address:
                    forwarded = _Sample(sample.blob, credentials, sample.is_small)
                    return await self._decide(forwarded, call.incumbent)
                return await self._client.nearest_zone(tracker, call, credentials)
            except Unavailable as error:
                failure = error
        raise failure

    async def _credentials_for(self, node: Address, sample: _Sample) -> Credentials:
        found = await self._forwarding.credentials_for_blob(node, sample.blob, sample.credentials)
        if found is None:
            why = "without a cluster key, only public blobs are probed"
            raise Denied(why, status=403, code="DENIED")
        return found

    # On a tracker

    async def answer(self, call: NearestZoneCall, caller: Caller) -> Replies:
        """Raises the origin's `Denied`, or `Unavailable` if no zone has got the blob."""
        sample = _Sample(caller.blob(call.blob), caller.credentials, call.is_small)
        yield await self._decide(sample, call.incumbent)

    async def _decide(self, sample: _Sample, incumbent: str | None) -> NearestZone:
        """A new tracker takes the ``incumbent`` from its caller, as an outdated result."""
        origin = sample.blob.registry
        measured = self._measured[origin] = self._measured.get(origin) or _Measured()
        async with measured.lock:
            if (zones := self._own.zones()) is None:
                raise Unavailable("it knows only one zone")
            if measured.result is None and incumbent is not None:
                measured.result = NearestZone(zone=incumbent)
            probers = zones.probers(origin)
            known = measured.result if measured.result and measured.result.zone in probers else None
            is_outdated = self._clock() - measured.at >= measured.ttl_s
            has_new_probers = not measured.probers.issuperset(_prober_states(zones, origin))
            is_due = sample.improves(known, measured.digest)
            if known is not None and (is_outdated or has_new_probers):
                is_due |= known.is_provisional or not sample.is_small
            if is_due and self._clock() - measured.failed_at >= _PROBE_S:
                known = await self._measure(measured, sample, zones, known)
        if known is None:
            raise Unavailable(f"no zone has just reached {origin}")
        return known

    async def _measure(
        self,
        measured: _Measured,
        sample: _Sample,
        zones: Zones,
        known: NearestZone | None,
    ) -> NearestZone | None:
        """The new result, or else the ``known`` one. Raises `Denied` if all zones are refused."""
        race = Race(self._clock(), _incumbent(known), measured.best_s)
        probers = zones.probers(sample.blob.registry)
        await self._run(race, sample, zones)
        if (result := race.result()) is None:
            measured.failed_at = self._clock()
            return known
        if result.is_provisional and race.incumbent is not None:
            return known
        timings = (f"{1000 * each:.0f} ms in zone {zone!r}" for zone, each in race.seconds.items())
        log.info("%s: a probe took %s", sample.blob.registry, ", ".join(timings))
        measured.result = result
        former_s = measured.best_s if result.zone == race.incumbent else math.inf
        measured.best_s = min(former_s, race.seconds[result.zone])
        measured.digest = sample.blob.digest
        measured.probers = _prober_states(zones, sample.blob.registry)
        measured.at = self._clock()
        measured.ttl_s = race.ttl_s(measured.ttl_s, probers.keys() - measured.zones)
        if not result.is_provisional:
            measured.zones = probers.keys()
        return result

    async def _run(self, race: Race, sample: _Sample, zones: Zones) -> None:
        """Probe in all zones at once. The slow probes are ended, so they use little of a line."""
        refusals: list[Denied] = []

        async def probe(zone: str, node: Address, *, is_passive: bool = False) -> None:
            try:
                async with aclosing(self._timings_of(node, sample, is_passive)) as timings:
                    async for timing in timings:
                        if is_passive:
                            race.add_passive(self._clock(), node, timing)
                        else:
                            race.add(self._clock(), zone, timing)
                        if not limit.expired():
                            limit.reschedule(loop.time() + race.deadline - self._clock())
            except EagleError as error:
                log.debug("%s: the probe in zone %r failed: %s", sample.blob.registry, zone, error)
                if isinstance(error, Denied):
                    refusals.append(error)

        loop = asyncio.get_running_loop()
        with suppress(TimeoutError):
            async with asyncio.timeout(_PROBE_S) as limit, asyncio.TaskGroup() as probes:
                probers = zones.probers(sample.blob.registry)
                active = [probes.create_task(probe(*each)) for each in probers.items()]
                if (zone := race.incumbent) is not None:
                    passive = [
                        probes.create_task(probe(zone, each, is_passive=True))
                        for each in zones.seeders[zone].order(sample.blob.registry)
                    ]
                    await asyncio.wait(active)
                    for each in passive:
                        each.cancel()
        if refusals and not race.seconds:
            raise refusals[0]

    async def _timings_of(
        self, node: Address, sample: _Sample, is_passive: bool
    ) -> AsyncGenerator[Timing]:
        credentials = await self._credentials_for(node, sample)
        if node == self._own.address:
            replies = self._probe(sample.blob, credentials, is_passive)
        else:
            call = ProbeCall(blob=BlobName.of(sample.blob), is_passive=is_passive)
            replies = self._client.stream(node, call, credentials)
        async with aclosing(replies):
            async for reply in replies:
                if isinstance(reply, Timing):
                    yield reply

    # On a seeder

    def probe(self, call: ProbeCall, caller: Caller) -> Replies:
        """Time ranges of a blob, and keep none of it. Raises the origin's errors."""
        return self._probe(caller.blob(call.blob), caller.credentials, call.is_passive)

    def _probe(self, blob: BlobRef, credentials: Credentials, is_passive: bool) -> Replies:
        if is_passive:
            return self._time_downloads(blob.registry)
        return self._time_ranges(blob, credentials)

    async def _time_downloads(self, origin: str) -> Replies:
        """The time in which the running downloads together get `SAMPLE_SIZE` from ``origin``."""
        for _ in range(int(_PROBE_S / _PASSIVE_S)):
            traces = [e.trace for e in self._downloads() if e.request.blob.registry == origin]
            before = sum(each.origin_bytes for each in traces)
            began_at = monotonic()
            await asyncio.sleep(_PASSIVE_S)
            rate = (sum(each.origin_bytes for each in traces) - before) / (monotonic() - began_at)
            if rate * _PROBE_S >= SAMPLE_SIZE:
                yield Timing(seconds=SAMPLE_SIZE / rate, size=SAMPLE_SIZE)
            else:
                yield Heartbeat()

    async def _time_ranges(self, blob: BlobRef, credentials: Credentials) -> Replies:
        """The first request is not timed: it may need a connection and a token."""
        source = self._upstreams.source(blob, credentials)
        size = min(SAMPLE_SIZE, await _read(blob, source, 1))
        for _ in range(_SAMPLES):
            stopwatch = clock.Stopwatch()
            await _read(blob, source, size)
            yield Timing(seconds=max(0.0, stopwatch.elapsed_s), size=size)


def _incumbent(known: NearestZone | None) -> str | None:
    return None if known is None or known.is_provisional else known.zone


def _prober_states(zones: Zones, origin: str) -> set[tuple[Address, bool]]:
    """Each prober, and whether it has lost a registry. Its zone may have no node to replace it."""
    return {(each, each in zones.without_registry) for each in zones.probers(origin).values()}


async def _wait(asking: asyncio.Task[None]) -> None:
    with suppress(TimeoutError):
        async with clock.timeout(WAIT_S, unless=clock.is_overloaded, max_s=SILENCE_S):
            await asyncio.wait([asking])


async def _read(blob: BlobRef, source: ByteSource, count: int) -> int:
    """Read and discard the first ``count`` bytes of a blob. Returns its size."""
    wanted = RequestedRange(0, count)
    stream = ResumingStream(
        source, wanted, size=None, retries=0, subject=blob.digest, origin=blob.registry
    )
    async with stream:
        while (left := min(count, stream.size) - stream.offset) > 0:
            await stream.copy(left, lambda _: None)
        return stream.size
