"""Transfer rates and events for the control API."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.api import schema
from eagle_node.api.events import EventLog
from eagle_node.app.images import KnownImages
from eagle_node.cache.partial_blob import Phase
from eagle_node.common.metrics import Metrics, by_label, total
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict, Digest, InfoHash
from eagle_node.download.download import Download, Downloads
from eagle_node.download.segment_client import HttpTraffic
from eagle_node.preheat.jobs import ENDED
from eagle_node.proxy.pulls import CLIENT_GONE, NODE_STOPPED, pull_summary
from eagle_node.torrent.peers import PeerConnection
from eagle_node.torrent.session import TorrentSession, Traffic

if TYPE_CHECKING:
    from eagle_node.app.cluster_view import ClusterReport

SMOOTH_S = 3.0
"""Time constant of the moving average."""
PEER_TTL_S = 2.5
"""How long a peer is listed after its last byte."""
_FAILURE_TTL_S = 600.0
"""How long a failed pull is reported: twice the kubelet's longest backoff."""
_REFERRERS = ":sha256-"
"""Marks signature tags, which often do not exist (OCI distribution-spec, referrers tag schema)."""
_MAX_FAILED_PULLS = 5


class _HostRate(Struct):
    rate: float
    active_at: float
    sampled_at: float


class PeerRates:
    """Smoothed rates per blob and host, in one direction.

    Connections idle between requests and close after each segment, so half of the raw samples show
    no source.
    """

    def __init__(self) -> None:
        self._blobs: dict[Digest, dict[str, _HostRate]] = {}

    def smooth(
        self, digest: Digest, rates: Mapping[str, int], now: float
    ) -> Sequence[tuple[str, int]]:
        """Add a sample. Returns hosts with their bytes/s, the fastest first."""
        hosts = self._blobs.setdefault(digest, {})
        for name, rate in rates.items():
            if rate and (host := hosts.get(name)) is not None:
                host.active_at = now
            elif rate:
                hosts[name] = _HostRate(rate=rate, active_at=now, sampled_at=now)
        for name, host in list(hosts.items()):
            weight = 1 - math.exp((host.sampled_at - now) / SMOOTH_S)
            host.rate += weight * (rates.get(name, 0) - host.rate)
            host.sampled_at = now
            if now - host.active_at > PEER_TTL_S:
                del hosts[name]
        if not hosts:
            del self._blobs[digest]
        rows = [(name, max(1, round(host.rate))) for name, host in hosts.items()]
        return sorted(rows, key=lambda pair: (-pair[1], pair[0]))

    def forget_old(self, now: float) -> None:
        """Drop blobs without recent traffic."""
        for digest, hosts in list(self._blobs.items()):
            if all(now - host.active_at > PEER_TTL_S for host in hosts.values()):
                del self._blobs[digest]


TICK_S = 1.0
"""Sampling interval."""
_MAX_SAMPLES = 300
"""Five minutes."""
_MAX_TORRENTS = 512
"""Maximum number of torrents whose connections are listed."""
_SMOOTH = 0.3
"""Weight of the newest second in a rate."""


class _DownloadProgress(Struct):
    """The progress of one download."""

    started_at: float
    received: int = 0
    rate: float = 0.0


class TransferRates:
    """Samples transfer rates every second."""

    def __init__(
        self,
        *,
        downloads: Downloads,
        session: TorrentSession,
        http: HttpTraffic,
        images: KnownImages,
        metrics: Metrics,
        events: EventLog,
        cluster: ClusterReport | None,
        clock: Clock = monotonic,
    ) -> None:
        self._downloads = downloads
        self._session = session
        self._http = http
        self._http_peers: dict[Digest, list[PeerConnection]] = {}
        self._images = images
        self._metrics = metrics
        self._events = events
        self._cluster = cluster
        self._clock = clock
        self._progress: dict[Digest, _DownloadProgress] = {}
        self._source_rates, self._receiver_rates = PeerRates(), PeerRates()
        self._ports: dict[str, int] = {}
        """The latest remote port of each host."""
        self._before = self._totals()
        self._history: deque[tuple[int, int, int, int]] = deque(maxlen=_MAX_SAMPLES)
        downloads.on_start.append(self._started)

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            self._sample()

    def history(self) -> schema.History:
        """The rates of the last minutes."""
        columns = list(zip(*self._history, strict=True)) or [()] * 4
        return schema.History(
            interval_s=TICK_S,
            from_registries=columns[0],
            from_peers=columns[1],
            to_peers=columns[2],
            served=columns[3],
        )

    def rows(self) -> tuple[schema.TransferStatus, ...]:
        """Downloads, oldest first, then uploads of complete blobs."""
        connections = self._connections()
        running = self._downloads.running()
        rows = [self._running(each, connections) for each in running.values()]
        seeding = self._downloads.seeding
        for digest, torrents in {**seeding.seeded(), **seeding.external()}.items():
            if digest not in running:
                peers = _peers_of(connections, (torrent.info_hash for torrent in torrents))
                if receivers := self._receivers(digest, peers):
                    rows.append(self._sending(digest, torrents[-1].segment.stop, receivers))
        return tuple(rows)

    def _connections(self) -> dict[InfoHash, list[PeerConnection]]:
        return self._session.connections.latest(_MAX_TORRENTS)

    def _running(
        self, download: Download, connections: dict[InfoHash, list[PeerConnection]]
    ) -> schema.TransferStatus:
        progress = self._progress.get(download.digest) or _DownloadProgress(
            started_at=self._clock()
        )
        here = [torrent.info_hash for torrent in download.seeded.values()]
        fetching = _peers_of(connections, download.downloading)
        sources = self._sources(download.digest, fetching)
        receivers = self._receivers(download.digest, [*_peers_of(connections, here), *fetching])
        size, have, state, source = None, 0, "waiting", ""
        if download.has_begun:
            partial_blob = download.partial_blob
            size, have, source = (
                partial_blob.layout.size,
                _received_bytes(download),
                partial_blob.source,
            )
            state = "verifying" if partial_blob.complete else "fetching"
        rate = int(progress.rate)
        if source == "peers":
            sources = _scale_rates(sources, rate)
        missing = None if size is None else size - have
        return schema.TransferStatus(
            digest=download.digest,
            image=self._images.name(download.digest),
            size=size,
            have_bytes=have,
            state=state,
            source=source,
            download_rate=rate,
            upload_rate=sum(peer.rate for peer in receivers),
            sources=sources,
            receivers=receivers,
            age_s=round(self._clock() - progress.started_at, 3),
            eta_s=round(missing / rate, 1) if missing is not None and rate > 0 else None,
        )

    def _sending(
        self, digest: Digest, size: int, receivers: tuple[schema.PeerRate, ...]
    ) -> schema.TransferStatus:
        return schema.TransferStatus(
            digest=digest,
            image=self._images.name(digest),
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

    def _sources(
        self, digest: Digest, peers: Sequence[PeerConnection]
    ) -> tuple[schema.PeerRate, ...]:
        peers = [*peers, *self._http_peers.get(digest, ())]
        return self._peer_rates(
            self._source_rates, digest, [(peer, peer.received_rate) for peer in peers]
        )

    def _receivers(
        self, digest: Digest, peers: Sequence[PeerConnection]
    ) -> tuple[schema.PeerRate, ...]:
        peers = [*peers, *self._http_peers.get(digest, ())]
        return self._peer_rates(
            self._receiver_rates, digest, [(peer, peer.sent_rate) for peer in peers]
        )

    def _peer_rates(
        self, averages: PeerRates, digest: Digest, rates: Iterable[tuple[PeerConnection, int]]
    ) -> tuple[schema.PeerRate, ...]:
        """One row per host with recent traffic, the fastest first."""
        by_host: defaultdict[str, int] = defaultdict(int)
        for peer, rate in rates:
            by_host[peer.host] += rate
            self._ports[peer.host] = peer.port
        return tuple(
            schema.PeerRate(
                address=str(Address(host, self._ports[host])),
                node=self._cluster.node_at(host) if self._cluster is not None else "",
                rate=rate,
            )
            for host, rate in averages.smooth(digest, by_host, self._clock())
        )

    def _started(self, download: Download) -> None:
        self._progress[download.digest] = _DownloadProgress(started_at=self._clock())
        if download.blob is not None:
            self._images.record_blob(download.blob)
        name = self._images.name(download.digest)
        self._publish("download-started", download, f"fetching {download.digest} of {name or '-'}")
        download.finished.add_done_callback(lambda ended: self._finished(download, ended))

    def _finished(self, download: Download, ended: asyncio.Future[None]) -> None:
        progress = self._progress.get(download.digest)
        seconds = self._clock() - progress.started_at if progress else 0.0
        error = None if ended.cancelled() else ended.exception()
        if ended.cancelled() or error is not None:
            text = f"fetching {download.digest} failed: {error or 'cancelled'}"
            self._publish("download-failed", download, text)
        elif download.has_begun and download.partial_blob.phase is Phase.VERIFIED:
            text = f"fetched {download.digest} in {seconds:.1f} s"
            self._publish("download-finished", download, text)
        else:
            self._publish("download-failed", download, f"{download.digest} is no longer needed")
        self._progress.pop(download.digest, None)

    def _publish(self, kind: str, download: Download, text: str, *, keep: bool = True) -> None:
        connections = self._connections() if self._events.watched else {}
        self._events.publish(
            schema.Event(
                kind=kind,
                subject=download.digest,
                text=text,
                transfer=self._running(download, connections),
            ),
            keep=keep,
        )

    def _sample(self) -> None:
        totals = self._totals()
        rates = tuple(now - then for now, then in zip(totals, self._before, strict=True))
        self._before = totals
        self._http_peers = self._http.sample(TICK_S)
        self._source_rates.forget_old(self._clock())
        self._receiver_rates.forget_old(self._clock())
        self._history.append((rates[0], rates[1], rates[2], rates[3]))
        for digest, download in self._downloads.running().items():
            progress = self._progress.get(digest)
            if progress is None or not download.has_begun:
                continue
            received = _received_bytes(download)
            step = max(0, received - progress.received) / TICK_S
            progress.rate = (
                step if not progress.rate else (1 - _SMOOTH) * progress.rate + _SMOOTH * step
            )
            progress.received = received
            if self._events.watched:
                self._publish("download-progress", download, "", keep=False)

    def _totals(self) -> tuple[int, int, int, int]:
        metrics = self._metrics
        return (
            total(metrics.registry_bytes),
            total(metrics.peer_download_bytes),
            total(metrics.peer_upload_bytes),
            sum(by_label(metrics.served_bytes).values()),
        )


class JobEvents:
    """Publishes the progress of preheat jobs.

    The event log keeps an event only if the job's state or its number of finished nodes has
    changed.
    """

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._published: dict[int, tuple[str, int]] = {}

    def publish(self, job: schema.PreheatJob) -> None:
        done = sum(target.state == "succeeded" for target in job.targets)
        before, now = self._published.get(job.id), (job.state, done)
        self._published[job.id] = now
        of_them = f", {done} of {len(job.targets)} nodes have it" if job.targets else ""
        text = f"preheat job {job.id} {job.state}{of_them}: {job.image}"
        self._events.publish(
            schema.Event(kind="preheat-changed", subject=str(job.id), text=text, job=job),
            keep=now != before,
        )
        if job.state in ENDED:
            del self._published[job.id]


class PullReports:
    """Publishes the pulls of clients, and knows which images cannot be pulled."""

    def __init__(self, events: EventLog, clock: Clock = monotonic) -> None:
        self._events = events
        self._clock = clock
        self._failed: BoundedDict[str, tuple[str, float]] = BoundedDict(_MAX_FAILED_PULLS)

    def publish(self, pull: schema.ImagePull) -> None:
        """A client's pull has ended."""
        kind = "image-failed" if pull.error else "image-pulled"
        text = pull_summary(pull)
        self._events.publish(schema.Event(kind=kind, subject=pull.image, text=text, pull=pull))
        if not pull.error:
            self._failed.pop(pull.image, None)
        elif pull.error not in (CLIENT_GONE, NODE_STOPPED) and _REFERRERS not in pull.image:
            self._failed[pull.image] = pull.error, self._clock()

    def failed(self) -> Mapping[str, str]:
        """Why the last pull of an image failed, for `_FAILURE_TTL_S` seconds; latest first."""
        since = self._clock() - _FAILURE_TTL_S
        return {image: why for image, (why, at) in reversed(self._failed.items()) if at > since}


class TrafficCounter:
    """Adds what the BitTorrent session has moved to the metrics."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._before = Traffic(sent_payload=0, received_payload=0, sent=0, received=0)

    def update(self, totals: Traffic) -> None:
        """``totals`` of the session have changed."""
        before, self._before = self._before, totals
        received = totals.received_payload - before.received_payload
        self._metrics.peer_download_bytes.inc(max(0, received))
        sent = totals.sent_payload - before.sent_payload
        self._metrics.peer_upload_bytes.inc(max(0, sent))


def _scale_rates(sources: Sequence[schema.PeerRate], rate: int) -> tuple[schema.PeerRate, ...]:
    """Scale the rates of ``sources`` so that they add up to ``rate``.

    libtorrent averages over more time than a segment takes, so only its proportions are right.
    """
    total_rate = sum(source.rate for source in sources)
    if not rate:
        return tuple(sources)
    return tuple(replace(each, rate=max(1, rate * each.rate // total_rate)) for each in sources)


def _received_bytes(download: Download) -> int:
    """Bytes received, including those of incomplete segments."""
    partial_blob = download.partial_blob
    whole = sum(partial_blob.layout.segments[index].length for index in partial_blob.have)
    pieces = sum(each.verified for each in download.partial_segments.values())
    return min(partial_blob.layout.size, whole + partial_blob.unfinished + pieces)


def _peers_of(
    connections: dict[InfoHash, list[PeerConnection]], info_hashes: Iterable[InfoHash]
) -> list[PeerConnection]:
    return [peer for each in info_hashes for peer in connections.get(each, ())]
