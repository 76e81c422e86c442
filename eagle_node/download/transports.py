"""The two ways in which the segments of a download come from other nodes: HTTP and BitTorrent.

Both can work on the same segment. libtorrent writes the segment's file. HTTP writes its range file,
which replaces the segment's file once it is whole.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from functools import partial

from msgspec import Struct

from eagle_node.common.errors import DigestMismatch, EagleError, NoSpace, Unreachable
from eagle_node.common.net import Address, error_text
from eagle_node.common.tasks import TaskSet
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download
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
"""Clients get the pieces of a segment that takes longer. Others they get whole."""


class _Parent(Struct):
    """The connection to one peer."""

    connection: SegmentConnection
    task: asyncio.Task[None]
    requests: dict[int, SegmentRequest] = {}
    """The unfinished ones by segment, in the order of their responses."""


class HttpTransport:
    """One connection to each parent. After a change of parent, verified pieces are kept."""

    def __init__(self, context: DownloadContext, download: Download, observer: Observer) -> None:
        self._context = context
        self._download = download
        self._observer = observer
        self._tasks = TaskSet()
        self._parents: dict[PeerAddress, _Parent] = {}
        self._sources: dict[int, PeerAddress] = {}
        """The peer of each requested segment, also while the connection is lost."""
        self._finished_at = context.clock()

    async def aclose(self) -> None:
        """Close all connections."""
        self._parents.clear()
        await self._tasks.cancel()

    def request(self, index: int, peer: PeerAddress) -> None:
        """Get a segment from ``peer``, instead of any other."""
        if self._sources.get(index) != peer:
            self.cancel(index)
            self._sources[index] = peer
        self._send_requests(peer)

    def cancel(self, index: int) -> None:
        """Withdraw a request. In HTTP/1.1 this takes a new connection for the other requests."""
        peer = self._sources.pop(index, None)
        if peer in self._parents and index in self._parents[peer].requests:
            self._parents.pop(peer).task.cancel()
            self._send_requests(peer)

    def finish(self, index: int) -> SegmentTorrent | None:
        """Forget a whole segment. Returns its torrent if it came over HTTP."""
        self.cancel(index)
        self._finished_at = self._context.clock()
        return self._download.promote(index)

    def offers(self, indices: Collection[int]) -> list[bool]:
        """For each parent of these segments: whether it has bytes that it has not sent."""
        current = (
            next(iter(parent.requests.values()))
            for parent in self._parents.values()
            if not parent.requests.keys().isdisjoint(indices)
        )
        return [
            each.available is None or each.available > max(each.received, each.verified)
            for each in current
        ]

    def report_progress(self) -> None:
        """Report the bytes of unfinished segments. Clients may read those of slow ones."""
        is_slow = self._context.clock() - self._finished_at >= _SLOW_SEGMENT_S
        for parent in self._parents.values():
            for index, request in parent.requests.items():
                if request.received:
                    self._observer(TorrentProgressed(request.torrent.info_hash, request.received))
                if is_slow:
                    self._download.make_pieces_readable(index)

    def _send_requests(self, peer: PeerAddress) -> None:
        download = self._download
        for index in [index for index, source in self._sources.items() if source == peer]:
            if peer in self._parents and index in self._parents[peer].requests:
                continue
            torrent, verified = download.announced[index], download.verified_bytes(index)
            if verified == torrent.segment.length:
                self._observer(TorrentFinished(torrent.info_hash))
                continue
            log.debug(
                "%s: segment %d requested over HTTP from node %s:%d",
                torrent.digest,
                index,
                peer.host,
                peer.port,
            )
            parent = self._parents.get(peer) or self._open(peer)
            path = download.partial_blob.directory.range_file(index)
            parent.requests[index] = SegmentRequest(torrent, path, verified)
            parent.connection.request(parent.requests[index])

    def _open(self, peer: PeerAddress) -> _Parent:
        address = Address(peer.host, peer.http_port)
        connection = SegmentConnection(
            address,
            self._download.partial_blob.layout.size,
            self._context.download,
            partial(self._on_verified, peer, address),
        )
        task = self._tasks.spawn(self._run(peer, connection), name="segment-connection")
        self._parents[peer] = _Parent(connection, task)
        return self._parents[peer]

    def _on_verified(
        self, peer: PeerAddress, address: Address, request: SegmentRequest, count: int
    ) -> None:
        torrent, verified, index = request.torrent, request.verified, request.torrent.segment.index
        self._context.segments.traffic.count_received(torrent.digest, address, count)
        parent = self._parents.get(peer)
        if parent is None or parent.requests.get(index) is not request:
            return
        self._download.pieces_verified(torrent, verified)
        if verified == torrent.segment.length:
            del parent.requests[index], self._sources[index]
            self._observer(TorrentFinished(torrent.info_hash))

    async def _run(self, peer: PeerAddress, connection: SegmentConnection) -> None:
        try:
            with await self._context.segments.connect(peer) as connected:
                await connection.run(connected)
        except (OSError, EagleError) as error:
            if (parent := self._parents.get(peer)) and parent.connection is connection:
                del self._parents[peer]
                if parent.requests:
                    self._report_failure(peer, next(iter(parent.requests.values())), error)

    def _report_failure(self, peer: PeerAddress, request: SegmentRequest, error: Exception) -> None:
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
            self._observer(TorrentFailed(torrent.info_hash, str(error), isinstance(error, NoSpace)))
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
        context.announces.add(info_hash, peers)
        if self._dialled[index]:
            context.session.announce(info_hash)
        else:
            short = info_hash.hex()[:6]  # as in libtorrent's own lines
            log.debug("%s: segment %d started, torrent %s", self._download.digest, index, short)
            context.session.start(info_hash, [context.announces.url])
        self._dialled[index].update((peer.host, peer.port) for peer in peers)

    def finish(self, index: int) -> SegmentTorrent:
        """Stop dialling for a torrent, which stays in libtorrent."""
        torrent = self._download.announced[index]
        del self._dialled[index]
        self._context.announces.remove(torrent.info_hash)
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
