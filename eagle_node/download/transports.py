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
from functools import partial
from typing import Self

from msgspec import Struct

from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable, Unreachable
from eagle_node.common.net import Address, error_text
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import InfoHash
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
from eagle_node.tracker.messages import PeerAddress
from eagle_node.tracker.trees import MAX_PEERS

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
        self._torrents = TorrentTransport(context, download, self.events.put_nowait)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for index in self._download.downloading.values():
            self._torrents.remove(index)
            self._download.partial_blob.writing.discard(index)
        self._download.downloading.clear()
        await self._http.aclose()

    def prepare(self, index: int) -> None:
        """Reserve space for a segment, and let children connect for it. Raises `NoSpace`."""
        self._download.reserve(index)
        self._download.partial_blob.writing.add(index)
        self._download.downloading[self._download.announced[index].info_hash] = index
        if self._context.config.transport == "bittorrent":
            self._torrents.add(index)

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
            self._torrents.dial(index, swarm)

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

    def index_of(self, info_hash: InfoHash) -> int | None:
        """The segment of a torrent; None once it has finished."""
        return self._download.downloading.get(info_hash)

    def finished(self, index: int) -> SegmentTorrent:
        """End the transfer of a whole segment, and return its torrent. Raises `Unavailable`."""
        self._active.pop(index, None)
        if (torrent := self._http.finish(index)) is not None:
            self._torrents.remove(index)
        else:
            torrent = self._torrents.finish(index)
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

    def parent_gone(self, parent: PeerAddress) -> None:
        """Stop waiting for ``parent``, even if the plan names no other."""
        for index, transfer in self._active.items():
            if transfer.parent == parent:
                transfer.parent = None
                self._http.cancel(index)

    def parent_state(self, stripe: int) -> ParentState:
        """Whether the connected peers have missing pieces."""
        active = self._active_of(stripe)
        offers = [*self._http.offers(active), *self._torrents.offers(active)]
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
            self._torrents.dial(index, [parent])

    def _uses_http(self, peer: PeerAddress) -> bool:
        context = self._context
        has_failed = context.failed_holders.is_avoided(peer, context.clock())
        is_wanted = context.config.transport == "http" and peer.http_port != 0
        return peer.is_http_only or (is_wanted and not has_failed)
