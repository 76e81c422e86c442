"""Transfers the active segments of a download from their parents, over HTTP or by BitTorrent.

A segment that comes from one parent uses HTTP. It uses BitTorrent if it comes from several peers at
once, if the parent's HTTP port is unreachable, or if ``--transport`` says so.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Self

from msgspec import Struct

from eagle_node.common.errors import Unavailable
from eagle_node.common.values import InfoHash
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download
from eagle_node.download.plan_follower import PlanFollower
from eagle_node.download.segment_scheduler import ParentState
from eagle_node.download.transports import HttpTransport, TorrentTransport
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.torrent.peers import PROBE_TIMEOUT_S, is_alive
from eagle_node.torrent.session import TorrentEvent, TorrentProgressed
from eagle_node.tracker.messages import PeerAddress
from eagle_node.tracker.trees import MAX_PEERS

log = logging.getLogger(__name__)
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
