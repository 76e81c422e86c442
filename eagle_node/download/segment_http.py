"""Segments over HTTP: ranges, and blobs in containerd's content store.

``GET /v1/segments/DIGEST/INDEX/INFO-HASH`` gives a segment, or a range of it. As in BitTorrent, the
info-hash gives access. Seeders send it only to clients that the registry allows.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, closing

from aiohttp import (
    ClientConnectorError,
    ClientError,
    ClientResponse,
    ClientSession,
    ClientTimeout,
    ConnectionTimeoutError,
    hdrs,
    web,
)
from yarl import URL

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.reader import BlobReader
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import BadDigest, EagleError, Unavailable, Unreachable
from eagle_node.common.http_server import send_slice
from eagle_node.common.layout import Segment
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, error_text
from eagle_node.common.ranges import ByteRange, Unsatisfiable, resolve_range
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest, InfoHash, parse_digest
from eagle_node.download.own_node import OwnNode
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.tracker.messages import PeerAddress

log = logging.getLogger(__name__)
PROBE_SIZE = 2 << 20
"""Bytes that every node sends to whoever measures its link."""
PROBE_PATH = "/v1/bandwidth-probe"
_BUFFER = 256 << 10
"""Bytes that may wait to be read, or twice as many (aiohttp)."""
_STEP = (16 << 10, 4 << 20)
"""Bounds of the bytes that are sent at a time: an eighth of a second's under an upload limit."""


def segment_path(digest: Digest, index: int, info_hash: InfoHash) -> str:
    """Where every node serves a segment."""
    return f"/v1/segments/{digest}/{index}/{info_hash.hex()}"


class SegmentServer:
    """Sends the segments whose torrents ``find`` knows, by digest and number."""

    def __init__(
        self,
        cache: BlobCache,
        find: Callable[[Digest, int], SegmentTorrent | None],
        *,
        upload: RateLimit,
        slots: int,
        metrics: Metrics,
        timeout_s: float = 600.0,
    ) -> None:
        """``slots``: requests at a time. ``timeout_s``: for a reader to take one `_STEP`."""
        self._timeout_s = timeout_s
        self._cache = cache
        self._find = find
        self._upload = upload
        self._slots = asyncio.Semaphore(slots)
        self._metrics = metrics

    def add_to(self, app: web.Application) -> None:
        """Have ``app`` serve them."""
        path = r"/v1/segments/{digest}/{index:\d{1,9}}/{info_hash:[0-9a-f]{40}}"
        app.router.add_get(path, self._send, allow_head=False)
        app.router.add_get(PROBE_PATH, self._send_probe, allow_head=False)

    async def _send(self, request: web.Request) -> web.StreamResponse:
        segment, reader = self._open(request)
        with closing(reader):
            try:
                wanted = resolve_range(request.headers.get(hdrs.RANGE), segment.length)
            except Unsatisfiable as error:
                raise web.HTTPRequestRangeNotSatisfiable from error
            start, stop = (wanted.start, wanted.stop) if wanted else (0, segment.length)
            response = web.StreamResponse(status=206)
            response.headers[hdrs.CONTENT_RANGE] = f"bytes {start}-{stop - 1}/{segment.length}"
            response.content_length = stop - start
            async with self._slots:
                await response.prepare(request)
                run = ByteRange(segment.start + start, segment.start + stop)
                try:
                    await self._send_run(request, response, reader, run)
                except (EagleError, OSError) as error:
                    log.debug("%s: a node gets no more of it: %s", reader.digest, error)
                    if request.transport is not None:
                        request.transport.abort()
                    return response
            await response.write_eof()
        return response

    def _open(self, request: web.Request) -> tuple[Segment, BlobReader]:
        """The segment that a request names, if it is here; else `web.HTTPNotFound`."""
        asked = request.match_info
        try:
            digest = parse_digest(asked["digest"])
        except BadDigest as error:
            raise web.HTTPNotFound from error
        torrent = self._find(digest, int(asked["index"]))
        if torrent is not None and torrent.info_hash.hex() == asked["info_hash"]:
            reader = self._cache.open(digest)
            if reader is not None:
                return torrent.segment, reader
        raise web.HTTPNotFound

    async def _send_run(
        self,
        request: web.Request,
        response: web.StreamResponse,
        reader: BlobReader,
        run: ByteRange,
    ) -> None:
        async with aclosing(reader.slices(run)) as slices:
            async for part in slices:
                offset, stop = part.offset, part.offset + part.length
                while offset < stop:
                    count = min(stop - offset, self._step())
                    await self._upload.take(count)
                    async with asyncio.timeout(self._timeout_s):
                        sent = await send_slice(
                            request.transport, response, part.file, offset, count
                        )
                    if sent < count:
                        raise Unavailable(f"{part.file.name} became shorter")
                    self._metrics.peer_upload_bytes.inc(count)
                    offset += count

    def _step(self) -> int:
        minimum, maximum = _STEP
        return min(maximum, max(minimum, self._upload.rate // 8)) if self._upload.rate else maximum

    async def _send_probe(self, request: web.Request) -> web.StreamResponse:
        """Bytes that nobody needs, and that do not count as a blob's."""
        response = web.StreamResponse()
        response.content_length = PROBE_SIZE
        await response.prepare(request)
        part = bytes(min(PROBE_SIZE, self._step()))
        for _ in range(PROBE_SIZE // len(part)):
            await self._upload.take(len(part))
            await response.write(part)
        await response.write(bytes(PROBE_SIZE % len(part)))
        return response


class SegmentClient:
    """Reads from other nodes; the connections of ``session`` are kept for the next segment."""

    def __init__(
        self,
        session: ClientSession,
        *,
        own_node: OwnNode,
        is_encrypted: bool,
        download: RateLimit,
        silence_s: float,
        metrics: Metrics,
    ) -> None:
        """``silence_s``: a node that does not answer, or sends nothing, for so long has failed."""
        self._session = session
        self._own_node = own_node
        self._scheme = "https" if is_encrypted else "http"
        self.download = download
        self._timeout = ClientTimeout(total=None, sock_connect=silence_s, sock_read=silence_s)
        self._metrics = metrics

    async def read(
        self, holder: PeerAddress, path: str, run: ByteRange, step: int
    ) -> AsyncGenerator[bytes, None]:
        """The bytes ``run`` of a segment (`segment_path`), unverified, ``step`` at a time.

        `Unavailable` when the holder does not send all of them.
        """
        wanted = {"Range": f"bytes={run.start}-{run.stop - 1}"}
        async with self.get(holder, path, wanted) as answer:
            if answer.status != 206 or answer.content_length != run.length:
                raise Unavailable(f"node {holder.host} does not send {path}: {answer.status}")
            for start in range(run.start, run.stop, step):
                data = await answer.content.readexactly(min(step, run.stop - start))
                await self.download.take(len(data))
                self._metrics.peer_download_bytes.inc(len(data))
                yield data

    @asynccontextmanager
    async def get(
        self, holder: PeerAddress, path: str, headers: Mapping[str, str] | None = None
    ) -> AsyncIterator[ClientResponse]:
        """The answer of another node; `Unavailable` when it fails, also within the block."""
        at = Address(holder.host, holder.http_port)
        if not holder.http_port or not is_peer(holder.host, self._own_node.host):
            raise Unavailable(f"no node can be at {at}")
        try:
            async with self._session.get(
                URL(f"{self._scheme}://{at}{path}"),
                headers=headers,
                timeout=self._timeout,
                allow_redirects=False,
                read_bufsize=_BUFFER,
            ) as answer:
                yield answer
        except (ClientConnectorError, ConnectionTimeoutError) as error:
            raise Unreachable(f"node {at} does not answer: {error_text(error)}") from error
        except (ClientError, OSError, TimeoutError, asyncio.IncompleteReadError) as error:
            raise Unavailable(f"node {at} sends no more: {error_text(error)}") from error
