"""The two ways in which the segments of a download come from other nodes: HTTP and BitTorrent.

Both can work on the same segment. libtorrent writes the segment's file. HTTP writes its piece file,
which replaces the segment's file once it is whole.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial

from msgspec import Struct

from eagle_node.common.errors import DigestMismatch, EagleError, Unreachable
from eagle_node.common.net import Address, error_text
from eagle_node.common.tasks import TaskSet
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download
from eagle_node.download.plan_follower import PlanFollower
from eagle_node.download.segment_connection import SegmentConnection, SegmentRequest
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.torrent.session import (
    Observer,
    PeerDisconnected,
    PieceRejected,
    TorrentFailed,
    TorrentFinished,
    TorrentProgressed,
)
from eagle_node.tracker.messages import PeerAddress

log = logging.getLogger(__name__)
_SLOW_SEGMENT_S = 0.5
"""If a segment takes longer, clients may read its pieces before it is whole."""


class HttpProgressed(TorrentProgressed, frozen=True):
    """The progress of a segment over HTTP, which is independent of its torrent's."""


class _Pipeline(Struct, eq=False):
    """A connection and its requests."""

    peer: PeerAddress
    connection: SegmentConnection
    requests: dict[int, SegmentRequest] = {}
    """The unfinished ones by segment, in the order of their responses."""

    def accepts(self, index: int, stripes: int) -> bool:
        """Whether the peer gets this segment after the requested ones, so that none blocks it."""
        return all(each < index and (index - each) % stripes == 0 for each in self.requests)


class HttpTransport:
    """Usually one connection for each stripe. A new parent continues after the verified pieces."""

    def __init__(
        self, context: DownloadContext, download: Download, plan: PlanFollower, observer: Observer
    ) -> None:
        self._context = context
        self._download = download
        self._plan = plan
        self._observer = observer
        self._tasks = TaskSet()
        self._pipelines: dict[_Pipeline, asyncio.Task[None]] = {}
        self._sources: dict[int, PeerAddress] = {}
        """The peer of each requested segment, also while the connection is lost."""
        self._missed: Counter[PeerAddress] = Counter()
        """How many of a peer's segments have come by BitTorrent instead, since its last piece."""
        self._finished_at = context.clock()

    async def aclose(self) -> None:
        """Close all connections."""
        self._pipelines.clear()
        await self._tasks.cancel()

    def request(self, index: int, peer: PeerAddress) -> None:
        """Get a segment from ``peer``, instead of any other."""
        if self._sources.get(index) != peer:
            self.cancel(index)
            self._sources[index] = peer
        if self._pipeline_of(index) is None:
            self._send(index, peer)

    def cancel(self, index: int) -> None:
        """Withdraw a request. In HTTP/1.1 this takes a new connection for the other requests."""
        self._sources.pop(index, None)
        if (pipeline := self._pipeline_of(index)) is not None:
            self._pipelines.pop(pipeline).cancel()
            for other in sorted(pipeline.requests.keys() - {index}):
                self._send(other, pipeline.peer)

    def finish(self, index: int) -> SegmentTorrent | None:
        """Forget a whole segment. Returns its torrent, unless it came by BitTorrent."""
        self._finished_at = self._context.clock()
        if (peer := self._sources.get(index)) is not None:
            self._missed[peer] += 1
            if self._missed[peer] >= self._context.config.parallel_segments:
                self._context.failed_holders.avoid(peer, self._finished_at)
        self.cancel(index)
        return self._download.promote(index)

    def offers(self, indices: Collection[int]) -> list[bool]:
        """For each connection of these segments: whether its peer has unsent bytes."""
        current = (
            next(iter(pipeline.requests.values()))
            for pipeline in self._pipelines
            if not pipeline.requests.keys().isdisjoint(indices)
        )
        return [
            each.available is None or each.available > max(each.received, each.verified)
            for each in current
        ]

    def report_progress(self) -> None:
        """Report the bytes of unfinished segments. Clients may read those of slow ones."""
        is_slow = self._context.clock() - self._finished_at >= _SLOW_SEGMENT_S
        for pipeline in self._pipelines:
            for index, request in pipeline.requests.items():
                if request.received:
                    self._observer(HttpProgressed(request.torrent.info_hash, request.received))
                if is_slow:
                    self._download.make_pieces_readable(index)

    def _pipeline_of(self, index: int) -> _Pipeline | None:
        return next((each for each in self._pipelines if index in each.requests), None)

    def _send(self, index: int, peer: PeerAddress) -> None:
        download = self._download
        torrent, verified = download.announced[index], download.verified_bytes(index)
        if verified == torrent.segment.length:
            self._observer(TorrentFinished(torrent.info_hash))
            return
        node = Address(peer.host, peer.port)
        log.debug("%s: segment %d requested over HTTP from node %s", torrent.digest, index, node)
        stripes = self._plan.stripes
        usable = [p for p in self._pipelines if p.peer == peer and p.accepts(index, stripes)]
        pipeline = max(usable, key=lambda each: len(each.requests)) if usable else self._open(peer)
        path = download.partial_blob.directory.piece_file(index)
        pipeline.requests[index] = SegmentRequest(torrent, path, verified)
        pipeline.connection.request(pipeline.requests[index])

    def _open(self, peer: PeerAddress) -> _Pipeline:
        address, size = Address(peer.host, peer.http_port), self._download.partial_blob.layout.size
        on_verified = partial(self._on_verified, address)
        pipeline = _Pipeline(
            peer, SegmentConnection(address, size, self._context.download_limit, on_verified)
        )
        self._pipelines[pipeline] = self._tasks.spawn(self._run(pipeline), name="segments")
        return pipeline

    def _on_verified(self, address: Address, request: SegmentRequest, count: int) -> None:
        torrent, verified, index = request.torrent, request.verified, request.torrent.segment.index
        self._context.segments.traffic.count_received(torrent.digest, address, count)
        pipeline = self._pipeline_of(index)
        if pipeline is None or pipeline.requests[index] is not request:
            return
        self._missed.pop(pipeline.peer, None)
        self._download.pieces_verified(torrent, verified)
        if verified == torrent.segment.length:
            del pipeline.requests[index], self._sources[index]
            self._observer(TorrentFinished(torrent.info_hash))

    async def _run(self, pipeline: _Pipeline) -> None:
        try:
            with await self._context.segments.connect(pipeline.peer) as connected:
                await pipeline.connection.run(connected)
        except (OSError, EagleError) as error:
            if self._pipelines.pop(pipeline, None) and pipeline.requests:
                self._report_failure(pipeline.peer, next(iter(pipeline.requests.values())), error)
        finally:
            # The thread may have created a piece file after another source finished the segment.
            for index in pipeline.requests.keys() & self._download.seeded:
                self._download.partial_blob.directory.remove_partial_files(index)

    def _report_failure(
        self, peer: PeerAddress, request: SegmentRequest, error: OSError | EagleError
    ) -> None:
        torrent = request.torrent
        if isinstance(error, OSError):
            log.debug("%s: node %s: %s", torrent.digest, peer.host, error_text(error))
        elif isinstance(error, Unreachable):
            log.info("%s: %s", torrent.digest, error)
            self._context.failed_holders.avoid(peer, self._context.clock())
        elif isinstance(error, DigestMismatch):
            log.info("%s: node %s: %s", torrent.digest, peer.host, error)
            self._context.failed_holders.avoid(peer, self._context.clock())
            piece = request.verified // torrent.segment.piece_length
            self._observer(PieceRejected(torrent.info_hash, piece))
        else:
            self._observer(TorrentFailed(torrent.info_hash, error))
            return
        self._observer(PeerDisconnected(torrent.info_hash, peer.host, peer.port))


class TorrentTransport:
    """One torrent in libtorrent for each segment. It learns its peers from `LocalTracker`."""

    def __init__(self, context: DownloadContext, download: Download, observer: Observer) -> None:
        self._context = context
        self._download = download
        self._observer = observer
        self._dialled: dict[int, set[tuple[str, int]]] = {}
        """The peers that each torrent has dialled. Its other peers are children."""

    def __contains__(self, index: int) -> bool:
        return index in self._dialled

    def add(self, index: int) -> None:
        """Add a segment's torrent, without peers."""
        if index not in self:
            self._dialled[index] = set()
            directory = self._download.partial_blob.directory.path
            torrent = self._download.announced[index]
            self._context.session.prepare(torrent, directory, observer=self._observer)

    def dial(self, index: int, peers: Sequence[PeerAddress]) -> None:
        """Connect a segment's torrent to ``peers`` as well."""
        self.add(index)
        context, info_hash = self._context, self._download.announced[index].info_hash
        context.local_tracker.add(info_hash, peers)
        if self._dialled[index]:
            context.session.announce(info_hash)
        else:
            short = info_hash.hex()[:6]  # as in libtorrent's own lines
            log.debug("%s: segment %d started, torrent %s", self._download.digest, index, short)
            context.session.start(info_hash, [context.local_tracker.url])
        self._dialled[index].update((peer.host, peer.port) for peer in peers)

    def finish(self, index: int) -> SegmentTorrent:
        """Stop dialling for a torrent, which stays in libtorrent."""
        torrent = self._download.announced[index]
        del self._dialled[index]
        self._context.local_tracker.remove(torrent.info_hash)
        return torrent

    def remove(self, index: int) -> None:
        """Remove a segment's torrent, if it has one."""
        if index in self:
            self._context.session.remove(self.finish(index).info_hash)

    def offers(self, indices: Collection[int]) -> list[bool]:
        """For each connected parent of these segments: whether it has a missing piece."""
        connections, torrents = self._context.session.connections, self._download.announced
        return [
            has_more
            for index in self._dialled.keys() & indices
            for endpoint, has_more in connections.offers(torrents[index].info_hash)
            if endpoint in self._dialled[index]
        ]
