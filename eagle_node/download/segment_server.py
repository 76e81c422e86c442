"""Sends segments to other nodes over HTTP, also while they arrive here.

``GET /v1/segments/DIGEST/INDEX/INFO-HASH`` gives a segment, or a range of it. As in BitTorrent, the
info-hash gives access. Seeders send it only to clients that the registry allows.

Only verified pieces are sent. If the first one is late, the client gets ``102 Processing``
meanwhile (RFC 2518 section 10.1), so it knows that this node is not at fault.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import os
import socket
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, closing, contextmanager, suppress

from aiohttp import hdrs, web

from eagle_node.cache.reader import FileSlice
from eagle_node.common.errors import EagleError, Unavailable
from eagle_node.common.http_server import send_slice
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange, Unsatisfiable, content_range, resolve_range
from eagle_node.common.tasks import RateLimit, run_in_thread
from eagle_node.common.values import Digest
from eagle_node.download.download import Download, Downloads
from eagle_node.download.segment_client import (
    AVAILABLE,
    LEAF_HASHES,
    PIECE_LAYER,
    PROBE_PATH,
    PROBE_SIZE,
    HttpTraffic,
    step_size,
)
from eagle_node.torrent.metainfo import SegmentTorrent, leaf_hashes, piece_edges

log = logging.getLogger(__name__)
_WAIT_S = 1.0
"""How long a request waits without any response. A child may hear of a segment before its
parent."""
_MAX_PROBES = 16
"""Bandwidth probes that are sent at a time. Without a cluster key, anybody may request one."""
_PROBE_STEP = 64 << 10
"""Bytes of a probe that are written at a time. They stay in memory until the client reads."""


class SegmentServer:
    """Sends segments from the cache, from containerd's content store and from running downloads."""

    def __init__(
        self,
        downloads: Downloads,
        *,
        upload: RateLimit,
        traffic: HttpTraffic,
        timeout_s: float = 600.0,
    ) -> None:
        """``timeout_s``: for a client that reads nothing."""
        self._timeout_s = timeout_s
        self._downloads = downloads
        self._upload = upload
        self._probes = asyncio.Semaphore(_MAX_PROBES)
        self._traffic = traffic

    def add_to(self, app: web.Application) -> None:
        """Add the routes to ``app``."""
        path = r"/v1/segments/{digest}/{index:\d{1,9}}/{info_hash:[0-9a-f]{40}}"
        app.router.add_get(path, self._send, allow_head=False)
        app.router.add_get(PROBE_PATH, self._send_probe, allow_head=False)

    async def _send(self, request: web.Request) -> web.StreamResponse:
        with _cancel_on_disconnect(request):
            return await self._send_segment(request)

    async def _send_segment(self, request: web.Request) -> web.StreamResponse:
        torrent = await self._find(request)
        segment, header = torrent.segment, request.headers.get(hdrs.RANGE)
        try:
            wanted = resolve_range(header, segment.length) or ByteRange(0, segment.length)
        except Unsatisfiable as error:
            raise web.HTTPRequestRangeNotSatisfiable from error
        response = web.StreamResponse(status=206)
        response.content_length = wanted.length
        response.headers[hdrs.CONTENT_RANGE] = content_range(wanted, segment.length)
        try:
            layer = (await self._downloads.seeding.complete(torrent)).layer
            response.headers[PIECE_LAYER] = base64.b64encode(layer).decode()
            if leaves := await self._edge_hashes(torrent, wanted):
                response.headers[LEAF_HASHES] = base64.b64encode(leaves).decode()
            download = self._downloads.get(torrent.digest)
            available = download.verified_bytes(segment.index) if download else segment.length
            response.headers[AVAILABLE] = str(available)
            await response.prepare(request)
            await self._send_body(request, response, torrent, wanted)
        except (EagleError, OSError) as error:
            log.debug("%s: an upload ended early: %s", torrent.digest, error)
            if request.transport is not None:
                request.transport.abort()
        return response

    async def _find(self, request: web.Request) -> SegmentTorrent:
        """The requested segment, once it has a verified piece. Raises `web.HTTPNotFound`."""
        asked = request.match_info
        digest, index = Digest(asked["digest"]), int(asked["index"])
        info_hash = bytes.fromhex(asked["info_hash"])
        download = self._downloads.get(digest)
        if download is not None and not await _wait_for_piece(download, index, _WAIT_S):
            announced = download.announced.get(index)
            if announced is not None and announced.info_hash == info_hash and request.transport:
                request.transport.write(b"HTTP/1.1 102 Processing\r\n\r\n")
                await _wait_for_piece(download, index, self._timeout_s)
        torrent = self._downloads.torrent_of(digest, index)
        if torrent is None or torrent.info_hash != info_hash:
            raise web.HTTPNotFound
        return torrent

    async def _edge_hashes(self, torrent: SegmentTorrent, wanted: ByteRange) -> bytes:
        """The value of `LEAF_HASHES`; empty for whole pieces."""
        data = b""
        for edge in piece_edges(torrent.segment, wanted):
            if edge.length:
                async with aclosing(self._slices(torrent, edge)) as slices:
                    async for part in slices:
                        file = part.file.fileno()
                        data += await run_in_thread(os.pread, file, part.length, part.offset)
        return b"".join(await asyncio.to_thread(leaf_hashes, memoryview(data))) if data else b""

    async def _slices(
        self, torrent: SegmentTorrent, wanted: ByteRange
    ) -> AsyncGenerator[FileSlice, None]:
        """A range of a segment, from its download or from the cache.

        It ends if other bytes replace the segment: the client has not shown their info-hash.
        """
        digest, index = torrent.digest, torrent.segment.index
        download = self._downloads.get(digest)
        slices = _arriving(download, index, wanted) if download else self._cached(torrent, wanted)
        async with aclosing(slices):
            async for part in slices:
                current = self._downloads.torrent_of(digest, index)
                if current is None or current.info_hash != torrent.info_hash:
                    raise Unavailable(f"segment {index} was removed or replaced")
                yield part

    async def _cached(
        self, torrent: SegmentTorrent, wanted: ByteRange
    ) -> AsyncGenerator[FileSlice, None]:
        reader, start = self._downloads.cache.open(torrent.digest), torrent.segment.start
        if reader is None:
            raise Unavailable("it was evicted")
        with closing(reader):
            slices = reader.slices(ByteRange(start + wanted.start, start + wanted.stop))
            async with aclosing(slices):
                async for part in slices:
                    yield part

    async def _send_body(
        self,
        request: web.Request,
        response: web.StreamResponse,
        torrent: SegmentTorrent,
        wanted: ByteRange,
    ) -> None:
        transport = self._set_timeout(request)
        peer = Address(*transport.get_extra_info("peername")[:2])
        async with aclosing(self._slices(torrent, wanted)) as slices:
            async for part in slices:
                offset, stop = part.offset, part.offset + part.length
                while count := min(stop - offset, step_size(self._upload)):
                    await self._upload.take(count)
                    if await send_slice(transport, response, part.file, offset, count) < count:
                        raise Unavailable(f"{part.file.name} became shorter")
                    self._traffic.count_sent(torrent.digest, peer, count)
                    offset += count

    async def _send_probe(self, request: web.Request) -> web.StreamResponse:
        """Send zeros for a bandwidth probe. They do not count as uploaded bytes."""
        if self._probes.locked():
            raise web.HTTPTooManyRequests
        response = web.StreamResponse()
        response.content_length = PROBE_SIZE
        part = bytes(min(_PROBE_STEP, step_size(self._upload)))
        async with self._probes:
            with suppress(OSError), _cancel_on_disconnect(request):
                self._set_timeout(request)
                await response.prepare(request)
                for sent in range(0, PROBE_SIZE, len(part)):
                    await self._upload.take(len(part))
                    await response.write(part[: PROBE_SIZE - sent])
        return response

    def _set_timeout(self, request: web.Request) -> asyncio.Transport:
        """Have the kernel close the connection if the client reads nothing (tcp(7))."""
        if (transport := request.transport) is None:
            raise ConnectionResetError("the client has gone")
        transport.get_extra_info("socket").setsockopt(
            socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * self._timeout_s)
        )
        return transport


@contextmanager
def _cancel_on_disconnect(request: web.Request) -> Iterator[None]:
    """Cancel this handler within `_WAIT_S` after its client has gone.

    aiohttp's ``handler_cancellation`` would also cancel the tracker's handlers on this port.
    """
    loop, handler = asyncio.get_running_loop(), asyncio.current_task()
    assert handler is not None
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if request.transport is None:
            handler.cancel()
        else:
            timer = loop.call_later(_WAIT_S, check)

    timer = loop.call_later(_WAIT_S, check)
    try:
        yield
    finally:
        timer.cancel()


async def _wait_for_piece(download: Download, index: int, timeout_s: float) -> bool:
    """Whether a segment has its first verified piece within ``timeout_s``."""
    if not download.verified_bytes(index):
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not (download.verified_bytes(index) or download.finished.done()):
                    await download.progressed.wait()
    return download.verified_bytes(index) > 0


async def _arriving(
    download: Download, index: int, wanted: ByteRange
) -> AsyncGenerator[FileSlice, None]:
    """A range of a segment, as its pieces are verified."""
    directory, offset = download.partial_blob.directory, wanted.start
    if index not in download.seeded:
        with directory.piece_file(index).open("rb", buffering=0) as file:
            while offset < wanted.stop and index not in download.seeded:
                if (stop := min(wanted.stop, download.verified_bytes(index))) > offset:
                    yield FileSlice(file, offset, stop - offset)
                    offset = stop
                elif download.finished.done():
                    raise Unavailable("its download has ended")
                else:
                    await download.progressed.wait()
    if offset < wanted.stop:
        with directory.segment(index).open("rb", buffering=0) as file:
            yield FileSlice(file, offset, wanted.stop - offset)
