"""A cache, a BitTorrent session and downloads, for tests on loopback."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.files import blob_directory
from eagle_node.cache.partial_blob import PartialBlob
from eagle_node.cache.reader import CompareWithOrigin, OriginCheck
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Digest, InfoHash, NodeId
from eagle_node.config.config import Config
from eagle_node.download.download import LINGER_S, Download, Downloads
from eagle_node.download.own_node import OwnNode
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import TorrentEvent, TorrentFinished, TorrentSession
from eagle_node.tracker.messages import PeerAddress
from tests.unit.cache.builders import ingest, write_segment

LOOPBACK = "127.0.0.1"


def swarm_config(port: int = 0) -> Config:
    """A session on a free loopback port, unless it is given."""
    return Config(torrent_port=port, torrent_tls_port=port, bind=LOOPBACK, transport="bittorrent")


def own_node(*seeders: Address, torrent_port: int = 1) -> OwnNode:
    """A node on loopback that knows ``seeders``."""
    return OwnNode(
        Config(seeder=seeders),
        node_id=NodeId("0" * 32),
        host=LOOPBACK,
        ports={"torrent": torrent_port, "http": 0, "seeder": 0, "tracker": 0},
        cluster=None,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Rig:
    """The parts of a node that hold and download blobs."""

    cache: BlobCache
    swarm: TorrentSession
    downloads: Downloads
    metrics: Metrics
    root: Path


@asynccontextmanager
async def rig(
    root: Path, *, limit: int = 0, max_torrents: int = 4000, linger_s: float = LINGER_S
) -> AsyncIterator[Rig]:
    """Run a `Rig` with its cache in ``root``."""
    metrics = Metrics()
    async with (
        BlobCache(Config(cache_size=limit, cache_reserve=0), root, metrics) as cache,
        TorrentSession(swarm_config()) as swarm,
        Downloads(cache, swarm, metrics, max_torrents=max_torrents, linger_s=linger_s) as downloads,
    ):
        yield Rig(cache=cache, swarm=swarm, downloads=downloads, metrics=metrics, root=root)
        cache.check()


class Events:
    """The events of a session, to be waited for."""

    def __init__(self) -> None:
        self.seen: list[TorrentEvent] = []
        self._queue: asyncio.Queue[TorrentEvent] = asyncio.Queue()

    def __call__(self, event: TorrentEvent) -> None:
        """Record an event."""
        self.seen.append(event)
        self._queue.put_nowait(event)

    async def until(self, kind: type[TorrentEvent], *, timeout_s: float = 60.0) -> TorrentEvent:
        """The next event of a kind."""
        async with asyncio.timeout(timeout_s):
            while not isinstance(event := await self._queue.get(), kind):
                pass
        return event

    async def finished(self, info_hashes: Iterable[InfoHash], *, timeout_s: float = 60.0) -> None:
        """Wait until all of these torrents have finished."""
        left = set(info_hashes)
        async with asyncio.timeout(timeout_s):
            while left:
                event = await self._queue.get()
                if isinstance(event, TorrentFinished):
                    left.discard(event.info_hash)


async def torrents_of(rig: Rig, data: bytes) -> list[SegmentTorrent]:
    """Take a blob into a rig's cache and offer it."""
    return [*await rig.downloads.seeding.torrents_of(await ingest(rig.cache, data))]


def directory_for(root: Path, digest: Digest) -> Path:
    """An empty directory for a download."""
    path = blob_directory(root, digest).path
    path.mkdir(parents=True, exist_ok=True)
    return path


def origin_sending(data: bytes) -> CompareWithOrigin:
    """An origin that sends ``data`` to be compared."""

    async def compare(origin_check: OriginCheck) -> None:
        await origin_check.compare(data)

    return compare


class Script:
    """A source that writes missing segments when the test allows it, and counts its calls."""

    def __init__(self, data: bytes, *, error: Exception | None = None) -> None:
        self.data = data
        self.error = error
        self.calls = 0
        self.called = asyncio.Event()
        self.written: list[int] = []
        self.may_begin = asyncio.Event()
        self.may_begin.set()
        self.may_write = asyncio.Event()
        self.may_write.set()

    async def __call__(self, download: Download) -> None:
        """Fill a download, or raise the given error."""
        self.calls += 1
        self.called.set()
        await self.may_begin.wait()
        if self.error is not None and not self.data:
            raise self.error
        partial_blob = await download.begin(len(self.data))
        while missing := _missing(partial_blob):
            await self.may_write.wait()
            if self.error is not None and self.written:
                raise self.error
            download.partial_blob.reserve([missing[0]])
            write_segment(partial_blob, self.data, missing[0])
            self.written.append(missing[0])
            await download.segment_written(missing[0])


def _missing(partial_blob: PartialBlob) -> list[int]:
    """The missing segments, including those of which only a range is wanted."""
    parts = (partial_blob.layout.at(run.start).index for run in partial_blob.missing_ranges())
    return [*partial_blob.missing(), *parts]


async def read_whole(rig: Rig, download: Download) -> bytes:
    """Read the whole blob, and wait until it is committed."""
    partial_blob = await download.wait_opened()
    body = await read_range(rig, download.digest, 0, partial_blob.layout.size)
    await download.wait_finished()
    return body


async def read_range(rig: Rig, digest: Digest, start: int, stop: int) -> bytes:
    """Read a range of a blob that is cached or being downloaded."""
    reader = rig.cache.open(digest)
    assert reader is not None
    try:
        return await reader.read(ByteRange(start, stop))
    finally:
        reader.close()


def introduce(endpoint: LocalTracker, torrent: SegmentTorrent, port: int | None) -> None:
    """Answer announces with the loopback peer at ``port``; with no peer if it is None."""
    peers = [PeerAddress(node_id=NodeId(""), host=LOOPBACK, port=port)] if port else []
    endpoint.add(torrent.info_hash, peers)
