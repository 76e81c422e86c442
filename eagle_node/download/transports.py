"""Transfers the active segments of a download from their parents, over HTTP or by BitTorrent.

A segment that comes from one parent uses HTTP. It uses BitTorrent if it comes from several peers at
once, if the parent's HTTP port is unreachable, or if ``--transport`` says so.

Both can work on the same segment. libtorrent writes the segment's file. HTTP writes its piece file,
which replaces the segment's file once it is whole.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Self

from msgspec import Struct

from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable, Unreachable
from eagle_node.common.net import Address, error_text
from eagle_node.common.tasks import TaskSet
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download
from eagle_node.download.plan_follower import PlanFollower
from eagle_node.download.segment_client import SegmentConnection, SegmentRequest
from eagle_node.download.segment_scheduler import ParentState
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.torrent.peers import PROBE_TIMEOUT_S, is_alive
from eagle_node.torrent.session import (
    PeerDisconnected,
    PieceRejected,
    TorrentEvent,
    TorrentFailed,
    TorrentFinished,
    TorrentProgressed,
)
from eagle_node.tracker.messages import MAX_PEERS, PeerAddress

log = logging.getLogger(__name__)
QUIET_S = 0.75
"""After so long without progress, the state of the parent is checked."""
CHANGE_PARENT_S = 2.0
"""How long a torrent may stay with its parent after the plan has changed."""
_HTTP_PROBE_S = 0.3
"""The part of `PROBE_TIMEOUT_S` that the HTTP port gets."""
_SLOW_SEGMENT_S = 0.5
"""If a segment takes longer, clients may read its pieces before it is whole."""


class HttpProgressed(TorrentProgressed, frozen=True):
    """The progress of a segment over HTTP, which is independent of its torrent's."""


class _Transfer(Struct):
    """An active segment."""

    progress_at: float
    done: dict[type[TorrentProgressed], int] = {}
    """The most bytes that each transport has had."""
    parent: PeerAddress | None = None
    is_http: bool = False
    """It was requested from its parent over HTTP, even if that connection is lost."""
    replanned_at: float | None = None
    """Since when the parent has differed from the plan."""


class SegmentTransfers:
    """An async context manager that ends the unfinished transfers."""

    def __init__(self, context: DownloadContext, download: Download, plan: PlanFollower) -> None:
        self._context = context
        self._download = download
        self._plan = plan
        self.events: asyncio.Queue[TorrentEvent] = asyncio.Queue()
        """The events of both transports."""
        self._active: dict[int, _Transfer] = {}
        self._torrents: dict[int, set[tuple[str, int]]] = {}
        """The segments in libtorrent, and whom each has dialled. Its other peers are children."""
        self._tasks = TaskSet()
        self._connections: dict[SegmentConnection, asyncio.Task[None]] = {}
        """Usually one for each stripe."""
        self._missed: Counter[PeerAddress] = Counter()
        """How many of a peer's segments have come by BitTorrent instead, since its last piece."""
        self._finished_at = context.clock()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._connections.clear()
        try:
            await self._abort_torrents(*self._torrents)
        finally:
            for index in self._download.downloading.values():
                self._download.partial_blob.writing.discard(index)
            self._download.downloading.clear()
            await self._tasks.cancel()

    # Segments

    def prepare(self, index: int) -> None:
        """Reserve space for a segment, and let children connect for it. Raises `NoSpace`."""
        self._download.partial_blob.reserve([index])
        self._download.partial_blob.writing.add(index)
        self._download.downloading[self._download.announced[index].info_hash] = index
        if self._context.config.transport == "bittorrent":
            self._add_torrent(index)

    def start(self, index: int) -> None:
        """Request a segment from its planned parent."""
        self._active[index] = _Transfer(self._context.clock())
        if planned := self._plan.planned(index):
            self._connect(index, planned[0])

    def tick(self) -> None:
        """Report the progress over HTTP, and follow the plan. Call it a few times a second."""
        is_slow = self._context.clock() - self._finished_at >= _SLOW_SEGMENT_S
        for connection in self._connections:
            for index, request in connection.requests.items():
                if received := request.received:
                    self.events.put_nowait(HttpProgressed(request.torrent.info_hash, received))
                if is_slow:
                    self._download.make_pieces_readable(index)
        self.follow_plan()

    def progressed(self, index: int, event: TorrentProgressed) -> int:
        """How many more bytes of a segment the transport has than ever before.

        A segment that gets wrong bytes again and again makes no progress.
        """
        transfer = self._active.get(index)
        if transfer is None or (more := event.done - transfer.done.get(type(event), 0)) <= 0:
            return 0
        transfer.done[type(event)] = event.done
        transfer.progress_at = self._context.clock()
        return more

    async def finish(self, index: int) -> None:
        """End the transfer of a whole segment, and offer it. Raises an `EagleError`."""
        download = self._download
        length = download.announced[index].segment.length
        while index in self._torrents and download.verified_bytes(index) == length:
            await self._abort_torrents(index)  # it came over HTTP
        transfer, self._finished_at = self._active.pop(index, None), self._context.clock()
        self._cancel_request(index)
        if (torrent := download.promote(index)) is None:  # it came by BitTorrent
            torrent = self._stop_dialling(index)
            if transfer is not None and transfer.is_http and transfer.parent is not None:
                self._missed[transfer.parent] += 1
                if self._missed[transfer.parent] >= self._context.config.parallel_segments:
                    self._context.segments.avoid(transfer.parent)
        del download.downloading[torrent.info_hash]
        log.debug("%s: segment %d finished", torrent.digest, index)
        download.segment_verified(torrent)

    # Parents

    def dial(self, stripe: int, parent: PeerAddress) -> None:
        """Request the active segments of a stripe from ``parent``."""
        for index in self._active_of(stripe):
            self._connect(index, parent)

    def dial_all(self, stripe: int) -> None:
        """Request the active segments of a stripe from all peers at once, by BitTorrent."""
        swarm = [peer for peer in self._plan.planned(stripe)[:MAX_PEERS] if not peer.is_http_only]
        for index in self._active_of(stripe) if swarm else ():
            self._dial_torrent(index, swarm)

    def follow_plan(self) -> None:
        """Move active segments to their planned parent.

        A torrent that makes progress has `CHANGE_PARENT_S` to finish, since it would stay connected
        to both parents.
        """
        now = self._context.clock()
        for index, transfer in self._active.items():
            planned = self._plan.planned(index)[:1]
            if not planned or transfer.parent in planned:
                transfer.replanned_at = None
                continue
            if transfer.replanned_at is None:
                transfer.replanned_at = now
            due = min(transfer.progress_at + QUIET_S, transfer.replanned_at + CHANGE_PARENT_S)
            if transfer.parent is None or index not in self._torrents or now >= due:
                self._connect(index, planned[0])

    def parent_of(self, stripe: int) -> PeerAddress | None:
        """The parent of a stripe's first active segment, else the planned one."""
        parents = [self._active[index].parent for index in sorted(self._active_of(stripe))]
        return next(filter(None, [*parents, *self._plan.planned(stripe)]), None)

    def parent_unreachable(self, parent: PeerAddress) -> None:
        """Stop waiting for ``parent``, even if the plan names no other."""
        for index, transfer in self._active.items():
            if transfer.parent == parent:
                transfer.parent = None
                self._cancel_request(index)

    def parent_state(self, stripe: int) -> ParentState:
        """Whether the connected parents have bytes that are missing here."""
        active, offers = self._active_of(stripe), list[bool]()
        for connection in self._connections:
            if not connection.requests.keys().isdisjoint(active):
                offers.append(connection.current.has_unsent_bytes)
        for index in self._torrents.keys() & active:
            info_hash = self._download.announced[index].info_hash
            peers = self._context.session.connections.offers(info_hash)
            offers += [has_more for peer, has_more in peers if peer in self._torrents[index]]
        if not offers and not self._plan.planned(stripe):
            return ParentState.NONE
        return ParentState.NOTHING_NEW if offers and not any(offers) else ParentState.STALLED

    async def is_alive(self, peer: PeerAddress) -> bool:
        """Whether the process of ``peer`` responds.

        The BitTorrent port is tried second, because that makes the peer start its torrents. It
        responds even while the peer's event loop is busy.
        """
        if not self._uses_http(peer):
            return await is_alive(peer)
        with suppress(Unavailable, TimeoutError):
            async with asyncio.timeout(_HTTP_PROBE_S), self._context.segments.get(peer, "/"):
                return True
        return await is_alive(peer, PROBE_TIMEOUT_S - _HTTP_PROBE_S)

    def _active_of(self, stripe: int) -> list[int]:
        stripes = self._plan.stripes
        return [index for index in self._active if index % stripes == stripe % stripes]

    def _uses_http(self, peer: PeerAddress) -> bool:
        is_wanted = self._context.config.transport == "http" and peer.http_port != 0
        return peer.is_http_only or (is_wanted and not self._context.segments.is_avoided(peer))

    def _connect(self, index: int, parent: PeerAddress) -> None:
        transfer = self._active[index]
        transfer.parent, transfer.is_http = parent, self._uses_http(parent)
        if not transfer.is_http:
            self._cancel_request(index)
            self._dial_torrent(index, [parent])
        elif (connection := self._connection_of(index)) is None:
            self._request(index, parent)
        elif connection.peer != parent:
            self._cancel_request(index)
            self._request(index, parent)

    # HTTP

    def _connection_of(self, index: int) -> SegmentConnection | None:
        return next((each for each in self._connections if index in each.requests), None)

    def _request(self, index: int, peer: PeerAddress) -> None:
        """Request the rest of a segment: a new parent continues after the verified pieces."""
        download, stripes = self._download, self._plan.stripes
        torrent, verified = download.announced[index], download.verified_bytes(index)
        if verified == torrent.segment.length:
            self.events.put_nowait(TorrentFinished(torrent.info_hash))
            return
        node = Address(peer.host, peer.port)
        log.debug("%s: segment %d requested over HTTP from node %s", torrent.digest, index, node)
        if usable := [c for c in self._connections if c.peer == peer and c.accepts(index, stripes)]:
            connection = max(usable, key=lambda each: len(each.requests))
        else:
            size, limit = download.partial_blob.layout.size, self._context.segments.limit
            connection = SegmentConnection(peer, size, limit, self._on_verified)
            task = self._tasks.spawn(self._run(connection), name="segments")
            self._connections[connection] = task
        path = download.partial_blob.directory.piece_file(index)
        connection.request(SegmentRequest(torrent, path, verified))

    def _cancel_request(self, index: int) -> None:
        """In HTTP/1.1 this takes a new connection for the other requests."""
        if (connection := self._connection_of(index)) is not None:
            self._connections.pop(connection).cancel()
            for other in sorted(connection.requests.keys() - {index}):
                self._request(other, connection.peer)

    def _on_verified(
        self, connection: SegmentConnection, request: SegmentRequest, count: int
    ) -> None:
        torrent, verified, index = request.torrent, request.verified, request.torrent.segment.index
        self._context.segments.traffic.count_received(torrent.digest, connection.address, count)
        if connection not in self._connections or connection.requests.get(index) is not request:
            return
        self._missed.pop(connection.peer, None)
        self._download.pieces_verified(torrent, verified)
        if verified == torrent.segment.length:
            del connection.requests[index]
            self.events.put_nowait(TorrentFinished(torrent.info_hash))

    async def _run(self, connection: SegmentConnection) -> None:
        try:
            with await self._context.segments.connect(connection.peer) as connected:
                await connection.run(connected)
        except (OSError, EagleError) as error:
            if self._connections.pop(connection, None) and connection.requests:
                self._report_failure(connection, error)
        finally:
            # The thread may have created a piece file after another source finished the segment.
            for index in connection.requests.keys() & self._download.seeded:
                self._download.partial_blob.directory.remove_partial_files(index)

    def _report_failure(self, connection: SegmentConnection, error: OSError | EagleError) -> None:
        peer, torrent = connection.peer, connection.current.torrent
        if isinstance(error, OSError):
            log.debug("%s: node %s: %s", torrent.digest, peer.host, error_text(error))
        elif isinstance(error, Unreachable):
            log.info("%s: %s", torrent.digest, error)
            self._context.segments.avoid(peer)
        elif isinstance(error, DigestMismatch):
            log.info("%s: node %s: %s", torrent.digest, peer.host, error)
            self._context.segments.avoid(peer)
            piece = connection.current.verified // torrent.segment.piece_length
            self.events.put_nowait(PieceRejected(torrent.info_hash, piece))
        else:
            self.events.put_nowait(TorrentFailed(torrent.info_hash, error))
            return
        self.events.put_nowait(PeerDisconnected(torrent.info_hash, peer.host, peer.port))

    # BitTorrent

    def _add_torrent(self, index: int) -> None:
        """Add a segment's torrent, without peers."""
        if index not in self._torrents:
            self._torrents[index] = set()
            torrent = self._download.announced[index]
            path = self._download.partial_blob.directory.path
            self._context.session.prepare(torrent, path, observer=self.events.put_nowait)

    def _dial_torrent(self, index: int, peers: Sequence[PeerAddress]) -> None:
        """Connect a segment's torrent to ``peers`` as well. It learns them from `LocalTracker`."""
        self._add_torrent(index)
        context, info_hash = self._context, self._download.announced[index].info_hash
        context.local_tracker.peers[info_hash] = peers
        if self._torrents[index]:
            context.session.announce(info_hash)
        else:
            short = info_hash.hex()[:6]  # as in libtorrent's own lines
            log.debug("%s: segment %d started, torrent %s", self._download.digest, index, short)
            context.session.start(info_hash, context.local_tracker.url)
        self._torrents[index].update((peer.host, peer.port) for peer in peers)

    def _stop_dialling(self, index: int) -> SegmentTorrent:
        """The torrent stays in libtorrent."""
        torrent = self._download.announced[index]
        del self._torrents[index]
        self._context.local_tracker.peers.pop(torrent.info_hash, None)
        return torrent

    async def _abort_torrents(self, *indices: int) -> None:
        await self._context.session.abort([self._stop_dialling(i).info_hash for i in indices])
