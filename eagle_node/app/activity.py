"""Transfers, for people: who moves how much, rates of the last minutes, events."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.api import schema
from eagle_node.api.events import EventLog
from eagle_node.app.cluster_view import ClusterReport
from eagle_node.app.images import KnownImages
from eagle_node.cache.partial_blob import Phase
from eagle_node.common.metrics import Metrics, by_label, total
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict, Digest, InfoHash
from eagle_node.download.download import Download
from eagle_node.download.manager import Downloads
from eagle_node.preheat.jobs import ENDED
from eagle_node.proxy.pulls import CLIENT_GONE, NODE_STOPPED, pull_summary
from eagle_node.torrent.peers import PeerConnection
from eagle_node.torrent.session import TorrentSession, Traffic

SMOOTH_S = 3.0
"""Time constant of a rate."""
KEPT_S = 2.5
"""How long a host counts after the last byte."""
_FAILED_S = 600.0
"""A kubelet tries an image again within half of this."""
_REFERRERS = ":sha256-"
"""In tags of signatures, which clients look for and mostly do not find (OCI distribution-spec,
referrers tag schema)."""
_MOST_FAILED = 5
"""Images that are told to have failed."""


class _HostRate(Struct):
    rate: float
    moved_at: float
    looked_at: float


class PeerRates:
    """Rates by host, of blobs that go one way.

    A connection idles between requests, and that of a segment which is whole is let go: of a blob
    that arrives evenly, one look finds no source at all half of the time.
    """

    def __init__(self) -> None:
        self._blobs: dict[Digest, dict[str, _HostRate]] = {}

    def even(
        self, digest: Digest, rates: Mapping[str, int], now: float
    ) -> Sequence[tuple[str, int]]:
        """Hosts with their bytes/s, the fastest first; ``rates`` are those of this moment."""
        hosts = self._blobs.setdefault(digest, {})
        for name, rate in rates.items():
            if rate and (host := hosts.get(name)) is not None:
                host.moved_at = now
            elif rate:
                hosts[name] = _HostRate(rate=rate, moved_at=now, looked_at=now)
        for name, host in list(hosts.items()):
            weight = 1 - math.exp((host.looked_at - now) / SMOOTH_S)
            host.rate += weight * (rates.get(name, 0) - host.rate)
            host.looked_at = now
            if now - host.moved_at > KEPT_S:
                del hosts[name]
        if not hosts:
            del self._blobs[digest]
        rows = [(name, max(1, round(host.rate))) for name, host in hosts.items()]
        return sorted(rows, key=lambda pair: (-pair[1], pair[0]))

    def forget_old(self, now: float) -> None:
        """Drop blobs that have not been looked at for some time."""
        for digest, hosts in list(self._blobs.items()):
            if all(now - host.moved_at > KEPT_S for host in hosts.values()):
                del self._blobs[digest]


TICK_S = 1.0
"""Between two looks at what has moved."""
_KEPT = 300
"""Looks that are remembered: five minutes."""
_MOST_TORRENTS = 512
"""Connected torrents that are looked at for who feeds whom; a wave has dozens at a time."""
_SMOOTH = 0.3
"""Weight of the newest second in a rate."""


class _Pace(Struct):
    """How one transfer gets on."""

    began: float
    moved: int = 0
    rate: float = 0.0


class TransferRates:
    """Looks at transfers each second; `run` it as a task."""

    def __init__(
        self,
        *,
        transfers: Downloads,
        swarm: TorrentSession,
        images: KnownImages,
        metrics: Metrics,
        events: EventLog,
        cluster: ClusterReport | None,
        clock: Clock = monotonic,
    ) -> None:
        self._downloads = transfers
        self._session = swarm
        self._images = images
        self._metrics = metrics
        self._events = events
        self._cluster = cluster
        self._clock = clock
        self._paces: dict[Digest, _Pace] = {}
        self._given, self._taken = PeerRates(), PeerRates()
        self._ports: dict[str, int] = {}
        """Of the connections that were seen last, by host."""
        self._before = self._totals()
        self._history: deque[tuple[int, int, int, int]] = deque(maxlen=_KEPT)
        transfers.on_start.append(self._started)

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            self._look()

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
        """All transfers, oldest first, then whole blobs that this node sends to others."""
        connections = self._connections()
        running = self._downloads.running()
        rows = [self._running(each, connections) for each in running.values()]
        for digest, torrents in self._downloads.seeding.seeded().items():
            if digest not in running:
                peers = _of(connections, (torrent.info_hash for torrent in torrents))
                if receivers := self._receivers(digest, peers):
                    rows.append(self._sending(digest, torrents[-1].segment.stop, receivers))
        return tuple(rows)

    def _connections(self) -> dict[InfoHash, list[PeerConnection]]:
        return self._session.connections.latest(_MOST_TORRENTS)

    def _running(
        self, download: Download, connections: dict[InfoHash, list[PeerConnection]]
    ) -> schema.TransferStatus:
        pace = self._paces.get(download.digest) or _Pace(began=self._clock())
        here = [torrent.info_hash for torrent in download.seeded.values()]
        fetching = _of(connections, download.downloading)
        sources = self._sources(download.digest, fetching)
        receivers = self._receivers(download.digest, [*_of(connections, here), *fetching])
        size, have, state, source = None, 0, "waiting", ""
        if download.has_begun:
            partial_blob = download.partial_blob
            size, have, source = partial_blob.layout.size, _moved(download), partial_blob.source
            state = "verifying" if partial_blob.complete else "fetching"
        rate = int(pace.rate)
        if source == "peers":
            sources = _in_proportion(sources, rate)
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
            age_s=round(self._clock() - pace.began, 3),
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
        return self._shares(self._given, digest, [(peer, peer.received_rate) for peer in peers])

    def _receivers(
        self, digest: Digest, peers: Sequence[PeerConnection]
    ) -> tuple[schema.PeerRate, ...]:
        return self._shares(self._taken, digest, [(peer, peer.sent_rate) for peer in peers])

    def _shares(
        self, shares: PeerRates, digest: Digest, rates: Iterable[tuple[PeerConnection, int]]
    ) -> tuple[schema.PeerRate, ...]:
        """One row for each host that has moved something of late, the fastest first."""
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
            for host, rate in shares.even(digest, by_host, self._clock())
        )

    def _started(self, download: Download) -> None:
        self._paces[download.digest] = _Pace(began=self._clock())
        name = self._images.name(download.digest)
        self._tell("download-started", download, f"fetching {download.digest} of {name or '-'}")
        download.finished.add_done_callback(lambda ended: self._finished(download, ended))

    def _finished(self, download: Download, ended: asyncio.Future[None]) -> None:
        pace = self._paces.get(download.digest)
        seconds = self._clock() - pace.began if pace else 0.0
        error = None if ended.cancelled() else ended.exception()
        if ended.cancelled() or error is not None:
            text = f"fetching {download.digest} failed: {error or 'given up'}"
            self._tell("download-failed", download, text)
        elif download.has_begun and download.partial_blob.phase is Phase.VERIFIED:
            text = f"fetched {download.digest} in {seconds:.1f} s"
            self._tell("download-finished", download, text)
        else:
            self._tell("download-failed", download, f"{download.digest} is wanted no more")
        self._paces.pop(download.digest, None)

    def _tell(self, kind: str, download: Download, text: str, *, keep: bool = True) -> None:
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

    def _look(self) -> None:
        totals = self._totals()
        rates = tuple(now - then for now, then in zip(totals, self._before, strict=True))
        self._before = totals
        self._given.forget_old(self._clock())
        self._taken.forget_old(self._clock())
        self._history.append((rates[0], rates[1], rates[2], rates[3]))
        for digest, download in self._downloads.running().items():
            pace = self._paces.get(digest)
            if pace is None or not download.has_begun:
                continue
            moved = _moved(download)
            step = max(0, moved - pace.moved) / TICK_S
            pace.rate = step if not pace.rate else (1 - _SMOOTH) * pace.rate + _SMOOTH * step
            pace.moved = moved
            if self._events.watched:
                self._tell("download-progress", download, "", keep=False)

    def _totals(self) -> tuple[int, int, int, int]:
        metrics = self._metrics
        return (
            total(metrics.registry_bytes),
            total(metrics.peer_download_bytes),
            total(metrics.peer_upload_bytes),
            sum(by_label(metrics.served_bytes).values()),
        )


class JobEvents:
    """Publishes preheat jobs: kept for later when a node more has everything or the state is new.

    Between these there are as many changes as seconds.
    """

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._published: dict[int, tuple[str, int]] = {}

    def publish(self, job: schema.PreheatJob) -> None:
        """Tell everybody how far a job is."""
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
        self._failed: BoundedDict[str, tuple[str, float]] = BoundedDict(_MOST_FAILED)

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
        """Why the last pull of an image failed, for `_FAILED_S` seconds; the latest one first."""
        since = self._clock() - _FAILED_S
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


def _in_proportion(sources: Sequence[schema.PeerRate], rate: int) -> tuple[schema.PeerRate, ...]:
    """``sources`` with ``rate`` split as their own are.

    The rates of connections are averages over some seconds, and a segment takes less than that: of
    what has come they tell the parts, and too little as a sum.
    """
    total_rate = sum(source.rate for source in sources)
    if not rate:
        return tuple(sources)
    return tuple(replace(each, rate=max(1, rate * each.rate // total_rate)) for each in sources)


def _moved(download: Download) -> int:
    """Bytes that are here, those of unfinished segments among them."""
    partial_blob = download.partial_blob
    whole = sum(partial_blob.layout.segments[index].length for index in partial_blob.have)
    return whole + partial_blob.unfinished


def _of(
    connections: dict[InfoHash, list[PeerConnection]], info_hashes: Iterable[InfoHash]
) -> list[PeerConnection]:
    return [peer for each in info_hashes for peer in connections.get(each, ())]
