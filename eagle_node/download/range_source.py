"""Fetches ranges that are too small for a torrent: from holders, else from the seeders.

A seeder that has the segment authorizes the client and sends the block hashes, 32 bytes for 16 KiB.
The bytes come from the nearest holder that the tracker knows. Each of these blocks is verified
before a client reads it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import aclosing
from typing import Any

from eagle_node.cache.partial_blob import BLOCK
from eagle_node.cache.writers import RangeWriter
from eagle_node.common.errors import NoSpace, Unavailable, Unreachable
from eagle_node.common.layout import Segment
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import first_error
from eagle_node.common.tracing import peer_attributes, span
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download
from eagle_node.download.seeder_failover import MAX_SEEDERS, SeederFailover
from eagle_node.download.segment_client import segment_path
from eagle_node.registry.names import BlobRef
from eagle_node.rpc.client import Forwarded
from eagle_node.rpc.messages import HashesReply
from eagle_node.torrent.metainfo import leaf_hashes
from eagle_node.tracker.messages import Holder, PeerAddress, contains

log = logging.getLogger(__name__)
MAX_PARALLEL = 8
"""Concurrent range requests for one blob: as many as a client sends in parallel."""


class RangeFetches:
    """The active range fetches. Each is a task that runs ``fetch``."""

    def __init__(self, fetch: Callable[[Download, ByteRange], Coroutine[Any, Any, None]]) -> None:
        self._fetch_range = fetch
        self._runs: set[ByteRange] = set()

    def __bool__(self) -> bool:
        return bool(self._runs)

    def dispatch(self, download: Download, group: asyncio.TaskGroup) -> None:
        """Start fetching the wanted ranges that are missing. Call it again after each change."""
        for run in download.partial_blob.missing_ranges():
            if len(self._runs) < MAX_PARALLEL and not self._is_coming(run):
                self._runs.add(run)
                group.create_task(self._fetch(download, run), name="range")

    def _is_coming(self, run: ByteRange) -> bool:
        """Whether an active fetch overlaps ``run``. The rest of ``run`` is fetched later."""
        return any(each.start < run.stop and run.start < each.stop for each in self._runs)

    async def _fetch(self, download: Download, run: ByteRange) -> None:
        try:
            await self._fetch_range(download, run)
        finally:
            self._runs.discard(run)
            download.partial_blob.notify()


_BATCH = 8 * BLOCK
"""Bytes from a holder that are verified and written at a time."""
_FRESH_S = 5.0
"""How long to cache the list of holders, and the fact that no seeder has a segment's hashes."""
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
            await context.download_limit.take(len(chunk))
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
        self._asked_at = float("-inf")
        self._asking = asyncio.Lock()
        self._hashless: dict[int, float] = {}
        """Segments whose hashes no seeder has, with the time at which to ask again."""

    async def fetch(self, download: Download) -> None:
        """Fetch missing ranges until none is wanted. Raises the last seeder's error.

        `Denied` and `NoSpace` are raised at once, because another seeder would not help.
        """
        fetches = RangeFetches(self._fetch)
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    fetches.dispatch(download, group)
                    if not fetches:
                        return
                    await download.partial_blob.wait_changed()
        except ExceptionGroup as errors:
            raise first_error(errors) from errors

    async def _fetch(self, download: Download, run: ByteRange) -> None:
        segment = download.partial_blob.layout.at(run.start)
        with download.write_range(run) as writer:
            if not await self._fetch_from_holders(writer, segment, run):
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

    async def _fetch_from_holders(
        self, writer: RangeWriter, segment: Segment, run: ByteRange
    ) -> bool:
        """Write the wanted part of ``run``, and return whether that succeeded.

        Raises `Denied` if the client has no access, and `NoSpace`.
        """
        holders = await self._holders_of(segment)
        if not holders or self._hashless.get(segment.index, 0.0) > self._context.clock():
            return False
        reply = await self._hashes(run)
        if reply is None:
            self._hashless[segment.index] = self._context.clock() + _FRESH_S
            return False
        for holder in [each for each in holders if each.node_id != reply.node_id][:_MAX_HOLDERS]:
            if await self._fetch_blocks(holder, reply, writer, segment, run):
                return True
        return False

    async def _holders_of(self, segment: Segment) -> list[PeerAddress]:
        """The holders of ``segment``, except this node and the blob's seeder."""
        context, digest = self._context, self._blob.digest
        async with self._asking:
            if context.clock() - self._asked_at >= _FRESH_S:
                try:
                    self._holders = await context.tracker.holders(digest, context.own_node.info())
                except Unavailable as error:
                    log.debug("holders of %s are not known: %s", digest, error)
                self._asked_at = context.clock()
            now = context.clock()
        own = context.own_node.node_id
        owner = next(map(context.failed_holders.seeders.get, self._seeders()), None)
        return [
            each.peer
            for each in self._holders
            if (each.segments is None or contains(each.segments, segment.index))
            and each.peer.node_id not in (own, owner)
            and not context.failed_holders.is_avoided(each.peer, now)
        ]

    async def _hashes(self, run: ByteRange) -> HashesReply | None:
        """The block hashes, from a seeder that has the segment."""
        client = self._context.seeder_client
        for seeder in self._seeders()[:MAX_SEEDERS]:
            try:
                reply = await client.hashes(seeder, self._blob, self._forwarded(seeder), run)
            except Unavailable as error:
                log.debug("no hashes of %s: %s", self._blob.digest, error)
                continue
            self._context.failed_holders.seeders[seeder] = reply.node_id
            return reply
        return None

    async def _fetch_blocks(
        self,
        holder: PeerAddress,
        reply: HashesReply,
        writer: RangeWriter,
        segment: Segment,
        run: ByteRange,
    ) -> bool:
        """Verify and write the blocks that one holder sends."""
        path = segment_path(self._blob.digest, segment.index, reply.info_hash)
        # The hashes start at the run's first block, even if that has arrived since.
        first = (run.start - segment.start) // BLOCK
        wanted = ByteRange(writer.offset - segment.start, run.stop - segment.start)
        begin = wanted.start // BLOCK * BLOCK
        blocks = ByteRange(begin, min(-(-wanted.stop // BLOCK) * BLOCK, segment.length))
        chunks = self._context.segments.read(holder, path, blocks, _BATCH)
        try:
            about = peer_attributes(Address(holder.host, holder.http_port))
            with span("holder blocks", "client", about):
                async with aclosing(chunks):
                    async for data in chunks:
                        self._verify(data, reply.hashes[begin // BLOCK - first :])
                        await writer.write(data[writer.offset - segment.start - begin :])
                        begin += len(data)
                        if not writer.wanted:
                            return True
        except NoSpace:
            raise
        except Unavailable as error:
            log.info("%s: a range failed: %s", self._blob.digest, error)
            self._context.failed_holders.avoid(holder, self._context.clock())
            if isinstance(error, Unreachable):
                self._context.tracker.report_unreachable(holder.node_id)
            return False
        return writer.offset >= run.stop

    def _verify(self, data: bytes, expected: Sequence[bytes]) -> None:
        found = leaf_hashes(memoryview(data))
        if found != list(expected[: len(found)]):
            log.warning("%s: a node sent a wrong block", self._blob.digest)
            raise Unavailable("a block is not what the seeder says that it is")
