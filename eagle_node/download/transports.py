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
from collections.abc import Collection, Sequence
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
    Observer,
    PeerDisconnected,
    PieceRejected,
    TorrentEvent,
    TorrentFailed,
    TorrentFinished,
    TorrentProgressed,
)
from eagle_node.tracker.messages import MAX_PEERS, PeerAddress

log = logging.getLogger(__name__)
_SLOW_SEGMENT_S = 0.5
"""If a segment takes longer, clients may read its pieces before it is whole."""


class HttpProgressed(TorrentProgressed, frozen=True):
    """The progress of a segment over HTTP, which is independent of its torrent's."""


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
        self._connections: dict[SegmentConnection, asyncio.Task[None]] = {}
        self._sources: dict[int, PeerAddress] = {}
        """The peer of each requested segment, also while the connection is lost."""
        self._missed: Counter[PeerAddress] = Counter()
        """How many of a peer's segments have come by BitTorrent instead, since its last piece."""
        self._finished_at = context.clock()

    async def aclose(self) -> None:
        """Close all connections."""
        self._connections.clear()
        await self._tasks.cancel()

    def request(self, index: int, peer: PeerAddress) -> None:
        """Get a segment from ``peer``, instead of any other."""
        if self._sources.get(index) != peer:
            self.cancel(index)
            self._sources[index] = peer
        if self._connection_of(index) is None:
            self._send(index, peer)

    def cancel(self, index: int) -> None:
        """Withdraw a request. In HTTP/1.1 this takes a new connection for the other requests."""
        self._sources.pop(index, None)
        if (connection := self._connection_of(index)) is not None:
            self._connections.pop(connection).cancel()
            for other in sorted(connection.requests.keys() - {index}):
                self._send(other, connection.peer)

    def finish(self, index: int) -> SegmentTorrent | None:
        """Forget a whole segment. Returns its torrent, unless it came by BitTorrent."""
        self._finished_at = self._context.clock()
        if (peer := self._sources.get(index)) is not None:
            self._missed[peer] += 1
            if self._missed[peer] >= self._context.config.parallel_segments:
                self._context.segments.avoid(peer)
        self.cancel(index)
        return self._download.promote(index)

    def offers(self, indices: Collection[int]) -> list[bool]:
        """For each connection of these segments: whether its peer has unsent bytes."""
        current = (
            next(iter(connection.requests.values()))
            for connection in self._connections
            if not connection.requests.keys().isdisjoint(indices)
        )
        return [
            each.available is None or each.available > max(each.received, each.verified)
            for each in current
        ]

    def report_progress(self) -> None:
        """Report the bytes of unfinished segments. Clients may read those of slow ones."""
        is_slow = self._context.clock() - self._finished_at >= _SLOW_SEGMENT_S
        for connection in self._connections:
            for index, request in connection.requests.items():
                if request.received:
                    self._observer(HttpProgressed(request.torrent.info_hash, request.received))
                if is_slow:
                    self._download.make_pieces_readable(index)

    def _connection_of(self, index: int) -> SegmentConnection | None:
        return next((each for each in self._connections if index in each.requests), None)

    def _send(self, index: int, peer: PeerAddress) -> None:
        download = self._download
        torrent, verified = download.announced[index], download.verified_bytes(index)
        if verified == torrent.segment.length:
            self._observer(TorrentFinished(torrent.info_hash))
            return
        node = Address(peer.host, peer.port)
        log.debug("%s: segment %d requested over HTTP from node %s", torrent.digest, index, node)
        stripes = self._plan.stripes
        usable = [c for c in self._connections if c.peer == peer and c.accepts(index, stripes)]
        connection = (
            max(usable, key=lambda each: len(each.requests)) if usable else self._open(peer)
        )
        path = download.partial_blob.directory.piece_file(index)
        connection.request(SegmentRequest(torrent, path, verified))

    def _open(self, peer: PeerAddress) -> SegmentConnection:
        size, limit = self._download.partial_blob.layout.size, self._context.segments.limit
        connection = SegmentConnection(peer, size, limit, self._on_verified)
        self._connections[connection] = self._tasks.spawn(self._run(connection), name="segments")
        return connection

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
            del connection.requests[index], self._sources[index]
            self._observer(TorrentFinished(torrent.info_hash))

    async def _run(self, connection: SegmentConnection) -> None:
        try:
            with await self._context.segments.connect(connection.peer) as connected:
                await connection.run(connected)
        except (OSError, EagleError) as error:
            if self._connections.pop(connection, None) and connection.requests:
                self._report_failure(
                    connection.peer, next(iter(connection.requests.values())), error
                )
        finally:
            # The thread may have created a piece file after another source finished the segment.
            for index in connection.requests.keys() & self._download.seeded:
                self._download.partial_blob.directory.remove_partial_files(index)

    def _report_failure(
        self, peer: PeerAddress, request: SegmentRequest, error: OSError | EagleError
    ) -> None:
        torrent = request.torrent
        if isinstance(error, OSError):
            log.debug("%s: node %s: %s", torrent.digest, peer.host, error_text(error))
        elif isinstance(error, Unreachable):
            log.info("%s: %s", torrent.digest, error)
            self._context.segments.avoid(peer)
        elif isinstance(error, DigestMismatch):
            log.info("%s: node %s: %s", torrent.digest, peer.host, error)
            self._context.segments.avoid(peer)
            piece = request.verified // torrent.segment.piece_length
            self._observer(PieceRejected(torrent.info_hash, piece))
        else:
            self._observer(TorrentFailed(torrent.info_hash, error))
            return
        self._observer(PeerDisconnected(torrent.info_hash, peer.host, peer.port))


QUIET_S = 0.75
"""After so long without progress, the state of the parent is checked."""
CHANGE_PARENT_S = 2.0
"""How long a torrent may stay with its parent after the plan has changed."""
_HTTP_PROBE_S = 0.3
"""The part of `PROBE_TIMEOUT_S` that the HTTP port gets."""


class _Transfer(Struct):
    """An active segment."""

    progress_at: float
    done: dict[type[TorrentProgressed], int] = {}
    """The most bytes that each transport has had."""
    parent: PeerAddress | None = None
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
        self._http = HttpTransport(context, download, plan, self.events.put_nowait)
        self._torrents: dict[int, set[tuple[str, int]]] = {}
        """The segments in libtorrent, and whom each has dialled. Its other peers are children."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for index in self._download.downloading.values():
            self._remove_torrent(index)
            self._download.partial_blob.writing.discard(index)
        self._download.downloading.clear()
        await self._http.aclose()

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

    def dial(self, stripe: int, parent: PeerAddress) -> None:
        """Request the active segments of a stripe from ``parent``."""
        for index in self._active_of(stripe):
            self._connect(index, parent)

    def dial_all(self, stripe: int) -> None:
        """Request the active segments of a stripe from all peers at once, by BitTorrent."""
        swarm = [peer for peer in self._plan.planned(stripe)[:MAX_PEERS] if not peer.is_http_only]
        for index in self._active_of(stripe) if swarm else ():
            self._dial_torrent(index, swarm)

    def tick(self) -> None:
        """Report progress, and follow the plan. Call it a few times a second."""
        self._http.report_progress()
        self.follow_plan()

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

    def finished(self, index: int) -> SegmentTorrent:
        """End the transfer of a whole segment, and return its torrent. Raises `Unavailable`."""
        self._active.pop(index, None)
        if (torrent := self._http.finish(index)) is not None:
            self._remove_torrent(index)
        else:
            torrent = self._stop_dialling(index)
        del self._download.downloading[torrent.info_hash]
        log.debug("%s: segment %d finished", torrent.digest, index)
        return torrent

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

    def parent_of(self, stripe: int) -> PeerAddress | None:
        """The parent of a stripe's first active segment, else the planned one."""
        parents = [self._active[index].parent for index in sorted(self._active_of(stripe))]
        return next(filter(None, [*parents, *self._plan.planned(stripe)]), None)

    def stripes_from(self, host: str, port: int) -> list[int]:
        """The stripes whose parent has this BitTorrent address."""
        parents = {stripe: self.parent_of(stripe) for stripe in range(self._plan.stripes)}
        return [
            stripe
            for stripe, parent in parents.items()
            if parent is not None and (parent.host, parent.port) == (host, port)
        ]

    def parent_unreachable(self, parent: PeerAddress) -> None:
        """Stop waiting for ``parent``, even if the plan names no other."""
        for index, transfer in self._active.items():
            if transfer.parent == parent:
                transfer.parent = None
                self._http.cancel(index)

    def parent_state(self, stripe: int) -> ParentState:
        """Whether the connected peers have missing pieces."""
        active = self._active_of(stripe)
        offers = [*self._http.offers(active), *self._torrent_offers(active)]
        if not offers:
            return ParentState.DISCONNECTED if self._plan.planned(stripe) else ParentState.NONE
        return ParentState.STALLED if any(offers) else ParentState.NOTHING_NEW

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

    def _connect(self, index: int, parent: PeerAddress) -> None:
        self._active[index].parent = parent
        if self._uses_http(parent):
            self._http.request(index, parent)
        else:
            self._http.cancel(index)
            self._dial_torrent(index, [parent])

    def _add_torrent(self, index: int) -> None:
        """Add a segment's torrent, without peers."""
        if index not in self._torrents:
            self._torrents[index] = set()
            torrent, path = (
                self._download.announced[index],
                self._download.partial_blob.directory.path,
            )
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

    def _remove_torrent(self, index: int) -> None:
        if index in self._torrents:
            self._context.session.remove(self._stop_dialling(index).info_hash)

    def _torrent_offers(self, indices: Collection[int]) -> list[bool]:
        """For each connected parent of these segments: whether it has a missing piece."""
        connections, torrents = self._context.session.connections, self._download.announced
        return [
            has_more
            for index in self._torrents.keys() & indices
            for endpoint, has_more in connections.offers(torrents[index].info_hash)
            if endpoint in self._torrents[index]
        ]

    def _uses_http(self, peer: PeerAddress) -> bool:
        is_wanted = self._context.config.transport == "http" and peer.http_port != 0
        return peer.is_http_only or (is_wanted and not self._context.segments.is_avoided(peer))
