"""Fetches small ranges of segments: from holders, else from the seeders.

A seeder authorizes the client and sends the roots of the segments, once for the blob. Then each
range is one request to the nearest holder. It sends the hashes that lead from its bytes to the
root.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial

from eagle_node.cache.partial_blob import RangeWriter
from eagle_node.common.errors import DigestMismatch, NoSpace, Unavailable, Unreachable
from eagle_node.common.layout import Segment
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import first_error
from eagle_node.common.tracing import peer_attributes, span
from eagle_node.common.values import NodeId
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download
from eagle_node.download.seeder_failover import MAX_SEEDERS, SeederFailover
from eagle_node.registry.names import BlobRef
from eagle_node.rpc.client import Forwarded
from eagle_node.rpc.messages import RootsReply
from eagle_node.torrent.metainfo import SegmentTorrent, piece_edges, torrent_from_root
from eagle_node.tracker.messages import Holder, PeerAddress, contains

log = logging.getLogger(__name__)
_FRESH_S = 5.0
"""How long the list of holders, and an incomplete list of roots, are used."""
_MAX_HOLDERS = 3
"""Holders that are tried for a range before the seeders."""
_ALLOWED_STALLS = 3
"""Stall timeouts to wait for a seeder's next byte, which may have to come from the origin."""


async def read_from_seeders(
    context: DownloadContext,
    seeders: Sequence[Address],
    blob: BlobRef,
    forwarded: Forwarded,
    run: ByteRange,
) -> AsyncGenerator[bytes, None]:
    """Yield the unverified bytes of ``run``. If a seeder fails, the next one continues.

    Raises `Denied` if a seeder denies this client, and `Unavailable` if the last seeder fails.
    """
    silence_s = _ALLOWED_STALLS * context.config.source_timeout
    chunks = context.seeder_client.read(seeders, blob, forwarded, run, read_timeout_s=silence_s)
    async with aclosing(chunks):
        async for chunk in chunks:
            await context.segments.limit.take(len(chunk))
            context.metrics.peer_download_bytes.inc(len(chunk))
            yield chunk


class RangeSource:
    """Fetches ranges of one blob from other nodes."""

    def __init__(
        self,
        context: DownloadContext,
        blob: BlobRef,
        failover: SeederFailover,
        forwarded: Forwarded,
    ) -> None:
        self._context = context
        self._blob = blob
        self._failover = failover
        self._forwarded = forwarded
        self._holders: Sequence[Holder] = ()
        self._roots = RootsReply(roots={}, node_id=NodeId(""))
        self._refreshed_at = -math.inf
        self._refreshing = asyncio.Lock()

    async def fetch(self, download: Download) -> None:
        """Fetch missing ranges until none is wanted. Raises the last seeder's error.

        `Denied` and `NoSpace` are raised at once, because another seeder would not help.
        """
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    download.fetch_ranges(group, partial(self._fetch, download))
                    if not download.fetching_ranges:
                        return
                    await download.partial_blob.wait_changed()
        except ExceptionGroup as errors:
            raise first_error(errors) from errors

    async def _fetch(self, download: Download, run: ByteRange) -> None:
        layout = download.partial_blob.layout
        await self._refresh(len(layout.segments))
        with RangeWriter(download.partial_blob, run) as writer:
            if not await self._fetch_from_holders(writer, layout.at(run.start), run):
                with span("seeder read", "client", self._blob.attributes):
                    await self._fetch_from_seeders(writer, ByteRange(writer.offset, run.stop))
        await download.range_written(run)

    def _seeders(self) -> Sequence[Address]:
        """The seeders, in the order in which to ask them."""
        return self._context.seeder_client.live_first(self._failover.order())

    async def _fetch_from_seeders(self, writer: RangeWriter, run: ByteRange) -> None:
        """Write what seeders send, until nothing more is wanted."""
        chunks = read_from_seeders(self._context, self._seeders(), self._blob, self._forwarded, run)
        async with aclosing(chunks):
            async for chunk in chunks:
                await writer.write(chunk)
                if not writer.wanted:
                    return

    async def _refresh(self, segments: int) -> None:
        """Ask for the holders, and for the roots that are missing. Raises `Denied`."""
        context, digest = self._context, self._blob.digest
        async with self._refreshing:
            if context.clock() - self._refreshed_at < _FRESH_S:
                return
            try:
                self._holders = await context.tracker.holders(digest, context.own_node.info())
            except Unavailable as error:
                log.debug("%s: its holders are unknown: %s", digest, error)
            has_others = any(h.peer.node_id != context.own_node.node_id for h in self._holders)
            if has_others and len(self._roots.roots) < segments:
                await self._fetch_roots()
            self._refreshed_at = context.clock()

    async def _fetch_roots(self) -> None:
        client = self._context.seeder_client
        for seeder in self._seeders()[:MAX_SEEDERS]:
            try:
                self._roots = await client.roots(seeder, self._blob, self._forwarded(seeder))
                return
            except Unavailable as error:
                log.debug("%s: its roots are unknown: %s", self._blob.digest, error)

    async def _fetch_from_holders(
        self, writer: RangeWriter, segment: Segment, run: ByteRange
    ) -> bool:
        """Write the wanted part of ``run``, and return whether that succeeded. Raises `NoSpace`."""
        context, digest = self._context, self._blob.digest
        root = self._roots.roots.get(segment.index)
        try:
            torrent = torrent_from_root(root or b"", digest, segment)
        except DigestMismatch:
            return False  # no seeder has the segment
        for holder in self._holders_of(segment)[:_MAX_HOLDERS]:
            try:
                await self._fetch_blocks(holder, torrent, writer, run)
                return True
            except NoSpace:
                raise
            except DigestMismatch as error:
                log.warning("%s: node %s sent a wrong range: %s", digest, holder.host, error)
            except Unavailable as error:
                log.info("%s: a range failed: %s", digest, error)
                if isinstance(error, Unreachable):
                    context.tracker.report_unreachable(holder.node_id)
            context.segments.avoid(holder)
        return False

    def _holders_of(self, segment: Segment) -> list[PeerAddress]:
        """The other holders of ``segment``: the nearest first, the blob's seeder last."""
        context = self._context
        peers = [
            each.peer
            for each in self._holders
            if (each.segments is None or contains(each.segments, segment.index))
            and each.peer.node_id != context.own_node.node_id
            and not context.segments.is_avoided(each.peer)
        ]
        return sorted(peers, key=lambda peer: peer.node_id == self._roots.node_id)

    async def _fetch_blocks(
        self, holder: PeerAddress, torrent: SegmentTorrent, writer: RangeWriter, run: ByteRange
    ) -> None:
        """Write the rest of ``run`` from one holder, while it is wanted."""
        start = torrent.segment.start
        wanted = ByteRange(writer.offset - start, run.stop - start)
        before, after = piece_edges(torrent.segment, wanted)
        skipped = wanted.start - before.stop
        chunks = self._context.segments.read(holder, torrent, ByteRange(before.stop, after.start))
        about = peer_attributes(Address(holder.host, holder.http_port))
        with span("holder blocks", "client", about):
            async with aclosing(chunks):
                async for data in chunks:
                    await writer.write(data[skipped:])
                    skipped = 0
                    if not writer.wanted:
                        return
