"""Transfer rates and events for the control API."""

from __future__ import annotations

import asyncio
import logging
import math
import re
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import chain
from operator import sub

from msgspec import Struct, field
from msgspec.structs import replace

from eagle_node.api.events import EventLog
from eagle_node.api.rollouts import MAX_TEXT
from eagle_node.api.schema import Event, History, ImagePull, PeerRate, PreheatJob, TransferStatus
from eagle_node.app.images import traffic_status
from eagle_node.app.parts import Parts
from eagle_node.common import ticks
from eagle_node.common.errors import Finding, warning
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import Digest
from eagle_node.download.download import Download
from eagle_node.peer.traffic import PeerBytes
from eagle_node.preheat.targets import ENDED
from eagle_node.proxy.pulls import pull_summary
from eagle_node.registry.health import PullFailure
from eagle_node.registry.names import is_attachment
from eagle_node.rollouts.progress import Subject
from eagle_node.rollouts.service import RolloutService
from eagle_node.rollouts.waits import Observer

log = logging.getLogger(__name__)

_TICK_S = 1.0
"""Sampling interval."""
_MAX_SAMPLES = 300
_WEIGHT = 0.3
"""Of the newest sample in a download's rate."""
_SMOOTH_S = 3.0
"""Time constant of the moving average of a peer's rate."""
_BUILD_CACHE = re.compile(r"[^@]+:[0-9a-f]{64}")
"""With ``--cache-from``, buildah 1.43 asks for the hash of each step as a tag."""
PEER_TTL_S = 2.5
"""How long a peer is listed after its last byte."""
_FAILURE_TTL_S = 600.0
"""How long a failed or unshared pull is reported: twice the kubelet's longest backoff."""
_MAX_FAILED_PULLS = 5


class _Average(Struct):
    """An exponential moving average of bytes/s."""

    rate: float
    sampled_at: float
    active_at: float

    def add(self, rate: float, now: float) -> None:
        self.rate += (1 - math.exp((self.sampled_at - now) / _SMOOTH_S)) * (rate - self.rate)
        self.sampled_at = now
        if rate:
            self.active_at = now


class PeerRates:
    """Smoothed rates per blob and host, in one direction.

    Connections idle between segments, so some raw samples show no source.
    """

    def __init__(self) -> None:
        self._blobs: dict[Digest, dict[str, _Average]] = {}

    def smooth(self, digest: Digest, rates: Mapping[str, int], now: float) -> list[tuple[str, int]]:
        """Add a sample. Returns hosts with their bytes/s, the fastest first."""
        hosts = {host: _Average(rate, now, now) for host, rate in rates.items() if rate}
        for host, average in self._blobs.pop(digest, {}).items():
            average.add(rates.get(host, 0), now)
            if now - average.active_at <= PEER_TTL_S:
                hosts[host] = average
        if hosts:
            self._blobs[digest] = hosts
        rows = [(host, max(1, round(average.rate))) for host, average in hosts.items()]
        return sorted(rows, key=lambda row: (-row[1], row[0]))

    def digests(self) -> set[Digest]:
        """The blobs with recent traffic."""
        return set(self._blobs)

    def forget_old(self, now: float) -> None:
        """Drop blobs without recent traffic."""
        for digest, hosts in list(self._blobs.items()):
            if all(now - host.active_at > PEER_TTL_S for host in hosts.values()):
                del self._blobs[digest]


class _Progress(Struct):
    """Of one download."""

    started_at: float = field(default_factory=monotonic)
    received: int = 0
    rate: float = 0.0


class TransferRates:
    """Samples transfer rates every second, and publishes the events of downloads.

    It calls ``on_upload`` in each second with an upload.
    """

    def __init__(self, parts: Parts, on_upload: Callable[[], None]) -> None:
        self._parts = parts
        self._on_upload = on_upload
        self._moved = PeerBytes(Counter(), Counter())
        """In the latest second."""
        self._progress: dict[Download, _Progress] = {}
        self._sources = PeerRates()
        self._receivers = PeerRates()
        self._ports: dict[str, int] = {}
        """The latest remote port of each host."""
        self._history: deque[tuple[int, ...]] = deque(maxlen=_MAX_SAMPLES)
        parts.downloads.on_start.append(self._started)

    async def run(self) -> None:
        """Sample until cancelled."""
        totals = self._totals()
        is_idle = False
        while True:
            if is_idle:
                await self._wait_for_activity()
            else:
                await asyncio.sleep(_TICK_S)
            before = totals
            totals = self._totals()
            self._history.append(tuple(map(sub, totals, before)))
            self._moved = self._sample()
            if self._parts.traffic.uploads or self._moved.sent:
                self._on_upload()
            self._sources.forget_old(monotonic())
            self._receivers.forget_old(monotonic())
            for download in self._parts.downloads.running():
                if download.file is not None and (progress := self._progress.get(download)):
                    received = download.file.received
                    step = max(0, received - progress.received) / _TICK_S
                    progress.rate += (step - progress.rate) * (_WEIGHT if progress.rate else 1)
                    progress.received = received
                    if self._parts.events.watched:
                        self._publish("download-progress", download, "", keep=False)
            is_listed = self._progress or self._sources.digests() or self._receivers.digests()
            # libtorrent's traffic shows only in a sample.
            is_idle = totals == before and not is_listed and self._parts.bittorrent is None

    async def _wait_for_activity(self) -> None:
        """Add zeros to the history until something may move."""
        parts = self._parts
        served_at = parts.metrics.served_at
        recorded_until = monotonic()
        while True:
            await ticks.sleep(_TICK_S)
            if self._progress or parts.traffic.is_active or parts.metrics.served_at != served_at:
                return
            while monotonic() - recorded_until >= _TICK_S:
                self._history.append((0, 0, 0, 0))
                recorded_until += _TICK_S

    def history(self) -> History:
        """The rates of the last minutes."""
        columns = list(zip(*self._history, strict=True)) if self._history else [(), (), (), ()]
        registries, received, sent, served = columns
        return History(
            interval_s=_TICK_S,
            from_registries=registries,
            from_peers=received,
            to_peers=sent,
            served=served,
        )

    def rows(self) -> tuple[TransferStatus, ...]:
        """Downloads, oldest first, then uploads of complete blobs."""
        cache = self._parts.cache
        running = self._parts.downloads.running()
        rows = [self._download_row(each) for each in running]
        sending = {digest for digest, _ in self._moved.sent} | self._receivers.digests()
        for digest in sorted(sending - {each.digest for each in running}):
            receivers = self._peer_rates(self._receivers, digest, self._moved.sent)
            if receivers and digest in cache:
                rows.append(self._upload_row(digest, cache.size(digest), receivers))
        return tuple(rows)

    def _sample(self) -> PeerBytes:
        moved = self._parts.traffic.take_recent()
        if self._parts.bittorrent is not None:
            rates = self._parts.bittorrent.rates()
            moved.received.update(rates.received)
            moved.sent.update(rates.sent)
        return moved

    def _totals(self) -> tuple[int, ...]:
        now = traffic_status(self._parts.metrics)
        return now.registry_bytes, now.peer_download_bytes, now.peer_upload_bytes, now.served_bytes

    def _upload_row(
        self, digest: Digest, size: int, receivers: tuple[PeerRate, ...]
    ) -> TransferStatus:
        return TransferStatus(
            digest=digest,
            image=self._parts.images.name(digest),
            size=size,
            have_bytes=size,
            state="sending",
            source="",
            download_rate=0,
            upload_rate=sum(peer.rate for peer in receivers),
            sources=(),
            receivers=receivers,
            age_s=0.0,
            eta_s=None,
        )

    def _download_row(self, download: Download) -> TransferStatus:
        digest = download.digest
        progress = self._progress.get(download) or _Progress()
        sources = self._peer_rates(self._sources, digest, self._moved.received)
        receivers = self._peer_rates(self._receivers, digest, self._moved.sent)
        rate = int(progress.rate)
        file = download.file
        size = file.size if file else None
        have = file.window.seen().total if file else 0
        source = file.source if file else ""
        state = "waiting" if file is None else "verifying" if have == size else "fetching"
        if source == "peers" and rate:
            # The averages have other time constants than the rate: only their ratios count.
            total = sum(each.rate for each in sources)
            sources = tuple(replace(s, rate=max(1, rate * s.rate // total)) for s in sources)
        return TransferStatus(
            digest=digest,
            image=self._parts.images.name(digest),
            size=size,
            have_bytes=have,
            state=state,
            source=source,
            download_rate=rate,
            upload_rate=sum(peer.rate for peer in receivers),
            sources=sources,
            receivers=receivers,
            age_s=round(monotonic() - progress.started_at, 3),
            eta_s=round((size - have) / rate, 1) if size is not None and rate else None,
        )

    def _peer_rates(
        self, direction: PeerRates, digest: Digest, moved: Counter[tuple[Digest, Address]]
    ) -> tuple[PeerRate, ...]:
        """One row per host with recent traffic, the fastest first."""
        rates: Counter[str] = Counter()
        for (blob, peer), count in moved.items():
            if blob == digest:
                rates[peer.host] += int(count / _TICK_S)
                self._ports[peer.host] = peer.port
        return tuple(
            PeerRate(address=str(Address(host, self._ports[host])), node=self._at(host), rate=rate)
            for host, rate in direction.smooth(digest, rates, monotonic())
        )

    def _at(self, host: str) -> str:
        """The id of the only node at an IP address; empty: none, or several."""
        members = self._parts.own.cluster.members() if self._parts.own.cluster else {}
        found = [node for node, member in members.items() if member.address.host == host]
        return found[0] if len(found) == 1 else ""

    def _started(self, download: Download) -> None:
        progress = _Progress()
        self._progress[download] = progress
        self._parts.images.record_blob(download.first.blob)
        name = self._parts.images.name(download.digest)
        self._publish("download-started", download, f"fetching {download.digest} of {name or '-'}")
        download.finished.add_done_callback(lambda _: self._finished(download, progress))

    def _finished(self, download: Download, progress: _Progress) -> None:
        digest = download.digest
        ended = download.finished
        error = "cancelled" if ended.cancelled() else ended.exception()
        if error is not None:
            self._publish("download-failed", download, f"fetching {digest} failed: {error}")
        elif download.file is not None and download.file.is_verified:
            seconds = monotonic() - progress.started_at
            self._publish("download-finished", download, f"fetched {digest} in {seconds:.1f} s")
        else:
            self._publish("download-failed", download, f"{digest} is no longer needed")
        self._progress.pop(download, None)

    def _publish(self, kind: str, download: Download, text: str, *, keep: bool = True) -> None:
        row = self._download_row(download)
        event = Event(kind=kind, subject=row.digest, text=text, transfer=row)
        self._parts.events.publish(event, keep=keep)


def follow_rollouts(parts: Parts) -> RolloutService:
    """The part of a node that reports on roll-outs and explains pulls. It runs with the node."""
    observer = Observer(
        node_id=parts.own.node_id,
        name=parts.config.name[:MAX_TEXT],
        traffic=parts.traffic,
        cache=parts.cache,
        scheduler=parts.scheduler,
    )
    service = RolloutService(
        parts.own,
        observer,
        parts.downloads,
        parts.tracker,
        partial(_subject_of, parts),
        has_key=parts.identity is not None,
    )
    parts.work["roll-outs"] = service.run
    return service


def _subject_of(parts: Parts, digest: Digest) -> Subject:
    """The latest image with this blob or manifest, or else the import of a replica.

    Any other blob is a subject of its own.
    """
    images = parts.images
    names = images.names(digest)
    by_digest = (each for each in reversed(images.by_name.values()) if "@" in each.name)
    for image in chain(filter(None, map(images.by_name.get, names)), by_digest):
        if digest in image.sizes or digest in image.manifests:
            top = image.manifests[0] if image.manifests else min(image.sizes)
            return Subject(digest=top, name=image.name, sizes=image.sizes, configs=image.configs)
    replicas = {*parts.catalog.held, *parts.replica_finder.sources}
    for imported in parts.catalog.imported.values():
        content = imported.content
        if digest == content.digest or (imported.id in replicas and digest in content.blobs):
            return Subject(digest=content.digest, name=imported.name, sizes=content.blobs)
    return Subject(digest=digest, name=f"{names[0]}@{digest}" if names else "", sizes={})


class JobEvents:
    """Publishes the progress of preheat jobs. Events that only report more bytes are not kept."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._published: dict[int, tuple[str, int]] = {}

    def publish(self, job: PreheatJob) -> None:
        """Publish ``job``. The event is kept if its state or its count of finished nodes is new."""
        done = sum(target.state == "succeeded" for target in job.targets)
        before = self._published.get(job.id)
        now = (job.state, done)
        self._published[job.id] = now
        of_them = f", {done} of {len(job.targets)} nodes have it" if job.targets else ""
        text = f"preheat job {job.id} {job.state}{of_them}: {job.image}"
        event = Event(kind="preheat-changed", subject=str(job.id), text=text, job=job)
        self._events.publish(event, keep=now != before)
        if job.state in ENDED:
            del self._published[job.id]


class PullReports:
    """Publishes the pulls of clients, and knows which images fail or are not shared."""

    def __init__(self, events: EventLog, clock: Clock = monotonic) -> None:
        self._events = events
        self._failed = ExpiringDict[str, Finding](_MAX_FAILED_PULLS, _FAILURE_TTL_S, clock=clock)
        self._unshared = ExpiringDict[str, Finding](_MAX_FAILED_PULLS, _FAILURE_TTL_S, clock=clock)

    def publish(self, pull: ImagePull) -> None:
        """A client's pull has ended."""
        kind = "image-failed" if pull.error else "image-pulled"
        text = pull_summary(pull)
        self._events.publish(Event(kind=kind, subject=pull.image, text=text, pull=pull))
        if not pull.error:
            self.forget_failure(pull.image)

    def note_failure(self, image: str, failure: PullFailure) -> None:
        """The image cannot be pulled. Clients ask for signatures and build caches on a guess."""
        is_cache_miss = _BUILD_CACHE.fullmatch(image) and " answered 404 " in failure.text
        if not (is_attachment(image) or is_cache_miss):
            text = f"image {image} cannot be pulled: {failure.text}"
            self._failed[image] = warning(f"image {image}", text, failure.remedy)

    def forget_failure(self, image: str) -> None:
        """The image can be pulled now."""
        self._failed.pop(image, None)

    def failed(self) -> list[Finding]:
        """The images whose last pull has failed, for `_FAILURE_TTL_S` seconds; latest first."""
        return list(self._failed.values())[::-1]

    def note_not_shared(self, problem: Finding) -> None:
        """A client had to download from the origin. It is logged once for each image."""
        if problem.subject not in self._unshared:
            log.warning("%s; %s", problem.text, problem.remedy)
        self._unshared[problem.subject] = problem

    def not_shared(self) -> Iterable[Finding]:
        """The images that were not shared in the last `_FAILURE_TTL_S` seconds.

        A later pull removes none: it may be for other files of the same model.
        """
        return self._unshared.values()
