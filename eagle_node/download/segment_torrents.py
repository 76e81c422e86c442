"""Runs the torrents of a download's segments, and connects each to its parent."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial
from typing import Self

from eagle_node.common.errors import Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import InfoHash
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download
from eagle_node.download.plan_follower import PlanFollower
from eagle_node.download.segment_http import segment_path
from eagle_node.download.segment_scheduler import ParentState
from eagle_node.torrent.session import PeerDisconnected, TorrentEvent
from eagle_node.tracker.messages import PeerAddress

log = logging.getLogger(__name__)
QUIET_S = 0.75
"""After so long without progress, the state of the parent is checked."""
CHANGE_PARENT_S = 2.0
"""How long a segment may stay with its parent after the plan has changed."""
_AHEAD = 32 << 20
"""Bytes of a segment over HTTP that may wait in memory for libtorrent's disk. After so many ..."""
_AHEAD_PAUSE_S = 0.1
"""... there is a pause after each piece."""


class SegmentTorrents:
    """An async context manager that removes the unfinished torrents at its end."""

    def __init__(self, context: DownloadContext, download: Download, plan: PlanFollower) -> None:
        self._context = context
        self._download = download
        self._plan = plan
        self.events: asyncio.Queue[TorrentEvent] = asyncio.Queue()
        """What happens to them."""
        self._tasks = TaskSet()
        self._active: dict[int, int] = {}
        """Started, with the most bytes that each has had so far."""
        self._progress_at: dict[int, float] = {}
        """When that was, of each that is active."""
        self._replanned_at: dict[int, float] = {}
        """Since when each segment's parent has differed from the plan."""
        self._parents: dict[int, PeerAddress] = {}
        """The parent of each active segment."""
        self._to_dial: dict[int, Sequence[PeerAddress]] = {}
        """Peers for a segment's next announce, instead of the planned parent."""
        self._dialled: set[tuple[str, int]] = set()
        """Peers that this node has named to libtorrent: others have dialled this node."""
        self._requests: dict[int, tuple[PeerAddress, asyncio.Task[None]]] = {}
        """The holder and the task of each HTTP request."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for info_hash, index in self._download.downloading.items():
            self._context.announces.remove(info_hash)
            self._context.session.remove(info_hash)
            self._download.partial_blob.writing.discard(index)
        self._download.downloading.clear()
        self._active.clear()
        await self._tasks.cancel()

    def prepare(self, index: int) -> None:
        """Let children connect for a segment; `NoSpace` when there is none for its bytes."""
        torrent = self._download.announced[index]
        partial_blob = self._download.partial_blob
        self._download.reserve(index)
        partial_blob.writing.add(index)
        self._download.downloading[torrent.info_hash] = index
        self._context.announces.add(torrent.info_hash, partial(self._peers_to_dial, index))
        self._context.session.prepare(
            torrent, partial_blob.directory.path, observer=self.events.put_nowait
        )

    def start(self, index: int) -> None:
        """Dial its parent."""
        self._active[index] = 0
        self._progress_at[index] = self._context.clock()
        info_hash = self._download.announced[index].info_hash
        short = info_hash.hex()[:6]  # as in libtorrent's own lines
        log.debug("%s: segment %d started, torrent %s", self._download.digest, index, short)
        self._context.session.start(info_hash, [self._context.announces.url])

    def dial(self, stripe: int, peers: Sequence[PeerAddress]) -> None:
        """Have what is active of a stripe connect to ``peers``."""
        if peers:
            for index in self._active_of(stripe):
                self._redirect(index, peers)

    def reconnect_to_planned_parents(self) -> None:
        """Move active segments to their planned parent.

        Stalled ones move at once: their parent may be waiting for this node by now. Others have
        `CHANGE_PARENT_S` to finish.
        """
        now = self._context.clock()
        for index, progress_at in self._progress_at.items():
            planned = self._plan.planned(index)[:1]
            if not planned or self._parents.get(index) in planned:
                self._replanned_at.pop(index, None)
                continue
            since = self._replanned_at.setdefault(index, now)
            if now - progress_at >= QUIET_S or now - since >= CHANGE_PARENT_S:
                self._redirect(index, planned)

    def index_of(self, info_hash: InfoHash) -> int | None:
        """The segment of a torrent; None once it was let go."""
        return self._download.downloading.get(info_hash)

    def finished(self, index: int) -> None:
        """A torrent is whole, and seeds from now on."""
        info_hash = self._download.announced[index].info_hash
        self._request(index, None)
        parent = self._parents.get(index)
        address = f"{parent.host}:{parent.port}" if parent is not None else "unknown"
        log.debug("%s: segment %d finished, parent %s", self._download.digest, index, address)
        for of_active in (self._active, self._progress_at, self._replanned_at, self._parents):
            of_active.pop(index, None)
        self._to_dial.pop(index, None)
        del self._download.downloading[info_hash]
        self._context.announces.remove(info_hash)

    def progressed(self, index: int, done: int) -> int:
        """By how much ``done`` bytes of a segment are more than it ever had.

        One that is sent wrong bytes again and again makes no progress.
        """
        more = done - self._active.get(index, 0)
        if more <= 0:
            return 0
        self._active[index] = done
        self._progress_at[index] = self._context.clock()
        return more

    def parent_of(self, stripe: int) -> PeerAddress | None:
        """The parent of a stripe's oldest active segment, else the planned one."""
        for index in sorted(self._parents):
            if index % self._plan.stripes == stripe:
                return self._parents[index]
        return next(iter(self._plan.planned(stripe)), None)

    def stripes_from(self, host: str, port: int) -> list[int]:
        """The stripes whose parent is there."""
        parents = {stripe: self.parent_of(stripe) for stripe in range(self._plan.stripes)}
        return [
            stripe
            for stripe, parent in parents.items()
            if parent is not None and (parent.host, parent.port) == (host, port)
        ]

    def parent_gone(self, parent: PeerAddress) -> None:
        """It sends no segment any more, whether or not the plan names another."""
        self._parents = {i: each for i, each in self._parents.items() if each != parent}

    def parent_state(self, stripe: int) -> ParentState:
        """Whether the peers that this node has dialled have missing pieces."""
        if any(index % self._plan.stripes == stripe for index in self._requests):
            return ParentState.STALLED
        connections, torrents = self._context.session.connections, self._download.announced
        offers = [
            has_more
            for index in self._active_of(stripe)
            for endpoint, has_more in connections.offers(torrents[index].info_hash)
            if endpoint in self._dialled
        ]
        if not offers:
            return ParentState.DISCONNECTED if self._plan.planned(stripe) else ParentState.NONE
        return ParentState.STALLED if any(offers) else ParentState.NOTHING_NEW

    def _active_of(self, stripe: int) -> list[int]:
        stripes = self._plan.stripes
        return [index for index in self._active if index % stripes == stripe % stripes]

    def _redirect(self, index: int, peers: Sequence[PeerAddress]) -> None:
        self._to_dial[index] = peers
        self._context.session.announce(self._download.announced[index].info_hash)

    async def _peers_to_dial(self, index: int) -> Sequence[PeerAddress]:
        """The peers that libtorrent should dial. A parent that uses HTTP is asked here instead."""
        await self._plan.known.wait()
        peers = self._to_dial.pop(index, None) or self._plan.planned(index)[:1]
        self._dialled.update((peer.host, peer.port) for peer in peers)
        if index in self._active:
            if peers:
                self._parents[index] = peers[0]
            self._request(index, next((peer for peer in peers if peer.http_port), None))
        return [peer for peer in peers if not peer.http_port]

    def _request(self, index: int, holder: PeerAddress | None) -> None:
        """Have a segment come over HTTP from ``holder`` only; None: from nobody."""
        before, request = self._requests.get(index, (None, None))
        if before == holder:
            return
        if request is not None:
            request.cancel()
            del self._requests[index]
        if holder is not None:
            request = self._tasks.spawn(self._get(index, holder), name=f"segment-{index}")
            self._requests[index] = holder, request

    async def _get(self, index: int, holder: PeerAddress) -> None:
        """Get a segment over HTTP; libtorrent verifies it, and passes it on."""
        torrent = self._download.announced[index]
        segment, number = torrent.segment, 0
        log.debug("%s: segment %d comes over HTTP from %s", torrent.digest, index, holder.host)
        path = segment_path(torrent.digest, index, torrent.info_hash)
        pieces = self._context.segments.read(
            holder, path, ByteRange(0, segment.length), segment.piece_length
        )
        try:
            async with aclosing(pieces):
                async for piece in pieces:
                    self._context.session.add_piece(torrent.info_hash, number, piece)
                    number += 1
                    if number * segment.piece_length - self._active.get(index, 0) > _AHEAD:
                        await asyncio.sleep(_AHEAD_PAUSE_S)
        except Unavailable as error:
            log.info("%s: segment %d: %s", torrent.digest, index, error)
            self._requests.pop(index, None)
            self.events.put_nowait(PeerDisconnected(torrent.info_hash, holder.host, holder.port))
