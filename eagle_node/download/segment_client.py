"""Reads segments from the HTTP port of other nodes: ranges with aiohttp, whole ones in a thread.

`SegmentConnection` pipelines its requests (RFC 9112 section 9.3.2), so segments arrive without a
gap. aiohttp's client does not pipeline, and wakes the event loop for each packet. Here one thread
receives, hashes and writes the same buffer, and the kernel wakes it once per batch of pieces.
"""

from __future__ import annotations

import asyncio
import base64
import mmap
import select
import socket
import ssl
from collections import Counter, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from queue import SimpleQueue

from aiohttp import (
    ClientConnectorError,
    ClientError,
    ClientResponse,
    ClientSession,
    ClientTimeout,
    ConnectionTimeoutError,
)
from msgspec import Struct
from yarl import URL

from eagle_node.cache.files import open_for_writing, write_at
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable, Unreachable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, error_text
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import RateLimit, monotonic, wait_to_end
from eagle_node.common.values import Digest, InfoHash
from eagle_node.download.own_node import OwnNode
from eagle_node.download.segment_scheduler import MIN_PROGRESS
from eagle_node.torrent.metainfo import (
    SegmentTorrent,
    add_piece_layer,
    leaf_hashes,
    piece_edges,
    split_leaves,
    verify_piece,
    verify_pieces,
)
from eagle_node.torrent.peers import PeerConnection
from eagle_node.tracker.messages import PeerAddress

PROBE_SIZE = 2 << 20
"""Bytes that every node sends to whoever measures its link."""
PROBE_PATH = "/v1/bandwidth-probe"
PIECE_LAYER = "Piece-Layer"
"""Response header: the segment's piece hashes (BEP 52) in base64."""
LEAF_HASHES = "Leaf-Hashes"
"""Response header: the hashes of the range's `piece_edges` in base64, 5,376 characters at most."""
AVAILABLE = "Available-Bytes"
"""Response header: how many bytes from the segment's start this node has."""
_BUFFER = 256 << 10
"""Bytes that may wait to be read, or twice as many (aiohttp)."""
_CONNECT_S = 1.5
"""Allows for one lost SYN (RFC 6298), and leaves time to try BitTorrent."""
_AVOIDED_S = 30.0
_STEP = (16 << 10, 4 << 20)
"""Bounds of `step_size`."""


def segment_path(digest: Digest, index: int, info_hash: InfoHash) -> str:
    """Where every node serves a segment."""
    return f"/v1/segments/{digest}/{index}/{info_hash.hex()}"


def step_size(limit: RateLimit) -> int:
    """Bytes to send or receive at a time: under a limit, all connections share 1/8 second."""
    minimum, maximum = _STEP
    share = limit.rate // 8 // (limit.waiting + 1)
    return min(maximum, max(minimum, share)) if limit.rate else maximum


class HttpTraffic:
    """Counts the bytes of segments: in the metrics, and by blob and peer for the dashboard."""

    def __init__(self, metrics: Metrics) -> None:
        self.metrics = metrics
        self._received: Counter[tuple[Digest, Address]] = Counter()
        self._sent: Counter[tuple[Digest, Address]] = Counter()

    def count_received(self, digest: Digest, peer: Address, count: int) -> None:
        self.metrics.peer_download_bytes.inc(count)
        self._received[digest, peer] += count

    def count_sent(self, digest: Digest, peer: Address, count: int) -> None:
        self.metrics.peer_upload_bytes.inc(count)
        self._sent[digest, peer] += count

    def sample(self, elapsed_s: float) -> dict[Digest, list[PeerConnection]]:
        """The connections of each blob, with their rates since the previous call."""
        found: dict[Digest, list[PeerConnection]] = {}
        for digest, peer in self._received.keys() | self._sent.keys():
            connection = PeerConnection(
                host=peer.host,
                port=peer.port,
                received_rate=int(self._received.pop((digest, peer), 0) / elapsed_s),
                sent_rate=int(self._sent.pop((digest, peer), 0) / elapsed_s),
            )
            found.setdefault(digest, []).append(connection)
        return found


class SegmentClient:
    """Reads from other nodes; the connections of ``session`` are kept for the next segment."""

    def __init__(
        self,
        session: ClientSession,
        *,
        own_node: OwnNode,
        tls: ssl.SSLContext | None,
        download: RateLimit,
        silence_s: float,
        traffic: HttpTraffic,
    ) -> None:
        """``silence_s``: a node that does not answer, or sends nothing, for so long has failed."""
        self._session = session
        self._own_node = own_node
        self._tls = tls
        self._scheme = "http" if tls is None else "https"
        self.limit = download
        """The download limit for all traffic outside of libtorrent."""
        self._silence_s = silence_s
        self._timeout = ClientTimeout(total=None, sock_connect=silence_s, sock_read=silence_s)
        self.traffic = traffic
        self._avoided: dict[PeerAddress, float] = {}
        """Holders that have failed, and until when they are skipped."""

    def avoid(self, holder: PeerAddress) -> None:
        """Skip a holder for `_AVOIDED_S`, because a request to it has failed."""
        now = monotonic()
        self._avoided = {each: until for each, until in self._avoided.items() if until > now}
        self._avoided[holder] = now + _AVOIDED_S

    def is_avoided(self, holder: PeerAddress) -> bool:
        return self._avoided.get(holder, 0.0) > monotonic()

    async def connect(self, holder: PeerAddress) -> socket.socket:
        """A blocking socket, whose first use makes the TLS handshake. Raises `Unreachable`."""
        at = self._address_of(holder)
        with socket.socket(socket.AF_INET6 if ":" in at.host else socket.AF_INET) as connecting:
            connecting.setblocking(False)
            connecting.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                async with asyncio.timeout(_CONNECT_S):
                    await asyncio.get_running_loop().sock_connect(connecting, (at.host, at.port))
            except OSError as error:
                raise Unreachable(f"node {at} does not answer: {error_text(error)}") from error
            connecting.setblocking(True)
            if self._tls is None:
                return connecting.dup()
            return self._tls.wrap_socket(connecting, do_handshake_on_connect=False)

    async def read(
        self, holder: PeerAddress, torrent: SegmentTorrent, blocks: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        """Yield whole blocks of a segment, verified against its root, at most a piece at a time.

        Raises `DigestMismatch` for wrong bytes, and `Unavailable` if the holder sends too few.
        """
        segment, headers = torrent.segment, {"Range": f"bytes={blocks.start}-{blocks.stop - 1}"}
        path = segment_path(torrent.digest, segment.index, torrent.info_hash)
        async with self.get(holder, path, headers) as answer:
            if answer.status != 206 or answer.content_length != blocks.length:
                raise Unavailable(f"node {holder.host} does not send the range: {answer.status}")
            torrent = add_piece_layer(torrent, _hashes_in(answer, PIECE_LAYER))
            edges = piece_edges(segment, blocks)
            before, after = split_leaves(edges, _hashes_in(answer, LEAF_HASHES))
            for start in range(edges[0].start, blocks.stop, segment.piece_length):
                stop = min(start + segment.piece_length, blocks.stop)
                data = await self._read_exactly(answer, stop - max(start, blocks.start))
                await self.limit.take(len(data))
                self.traffic.metrics.peer_download_bytes.inc(len(data))
                leaves = [
                    *(before if start <= blocks.start else ()),
                    *leaf_hashes(memoryview(data)),
                    *(after if stop == blocks.stop else ()),
                ]
                verify_piece(torrent, start // segment.piece_length, leaves)
                yield data

    @asynccontextmanager
    async def get(
        self, holder: PeerAddress, path: str, headers: Mapping[str, str] | None = None
    ) -> AsyncIterator[ClientResponse]:
        """The answer of another node; `Unavailable` when it fails, also within the block."""
        at = self._address_of(holder)
        try:
            async with asyncio.timeout(2 * self._silence_s):  # to connect, and for the headers
                answer = await self._session.get(
                    URL(f"{self._scheme}://{at}{path}"),
                    headers=headers,
                    timeout=self._timeout,
                    allow_redirects=False,
                    read_bufsize=_BUFFER,
                )
            async with answer:
                yield answer
        except (ClientConnectorError, ConnectionTimeoutError) as error:
            raise Unreachable(f"node {at} does not answer: {error_text(error)}") from error
        except (ClientError, OSError, TimeoutError, asyncio.IncompleteReadError) as error:
            raise Unavailable(f"node {at} sends no more: {error_text(error)}") from error

    async def _read_exactly(self, answer: ClientResponse, count: int) -> bytes:
        """`TimeoutError` if the node sends less than `MIN_PROGRESS` bytes in ``silence_s``."""
        chunks = []
        for start in range(0, count, MIN_PROGRESS):
            async with asyncio.timeout(self._silence_s):
                chunks.append(await answer.content.readexactly(min(MIN_PROGRESS, count - start)))
        return b"".join(chunks)

    def _address_of(self, holder: PeerAddress) -> Address:
        at = Address(holder.host, holder.http_port)
        if not holder.http_port or not is_peer(holder.host, self._own_node.host):
            raise Unreachable(f"no node can be at {at}")
        return at


def _hashes_in(answer: ClientResponse, header: str) -> bytes:
    try:
        return base64.b64decode(answer.headers.get(header, ""))
    except ValueError as error:
        raise DigestMismatch(f"its header {header} is not base64") from error


_MAX_HEAD_SIZE = 4 << 10
"""Bytes of a status line and its headers. The longest piece layer takes 2,732."""
_MAX_BATCH = 1 << 20
"""Bytes that are received, hashed and written at a time; also the size of the largest piece."""
_BATCHES = 256
"""A batch is 1/N of the blob: each hop of a chain waits for one batch, but each costs CPU time."""
_BATCH_S = (0.01, 0.045)
"""Bounds of the time in which a batch arrives, unless one piece takes longer."""
_POLL_MS = 250
"""After so long an incomplete batch is read, so that it counts as progress."""


class BadResponse(ConnectionError):
    """A peer does not send the requested segment."""


class SegmentRequest(Struct):
    """A request for a segment from byte ``verified`` on. The connection's thread updates it."""

    torrent: SegmentTorrent
    """It has its piece layer once the response has begun."""
    path: Path
    verified: int
    """Bytes from the segment's start that are in the file."""
    received: int = 0
    """The same with those of the current batch."""
    available: int | None = None
    """Bytes of the segment that the peer says it has; None: it has not answered."""

    @property
    def has_unsent_bytes(self) -> bool:
        """Whether the peer has more than it has sent, or has not answered."""
        return self.available is None or self.available > max(self.received, self.verified)


class ResponseHead(Struct, frozen=True):
    """What a peer sends before the bytes of a segment."""

    status: int
    length: int
    available: int
    layer: bytes


def parse_response_head(head: bytes) -> ResponseHead:
    """Parse a status line and its headers. Raises `BadResponse`."""
    status_line, *lines = head.decode("latin-1").split("\r\n")
    fields = (line.partition(":") for line in lines)
    headers = {name.lower(): value for name, _, value in fields}
    try:
        return ResponseHead(
            status=int(status_line.removeprefix("HTTP/1.1 ")[:3]),
            length=int(headers.get("content-length", 0)),
            available=int(headers.get(AVAILABLE.lower(), 0)),
            layer=base64.b64decode(headers.get(PIECE_LAYER.lower(), "")),
        )
    except ValueError as error:
        raise BadResponse("its response is malformed") from error


class SegmentConnection:
    """Downloads segments from ``peer``, in the order of `request`.

    ``on_verified`` is called on the event loop after each batch, with the batch's size in bytes.
    """

    def __init__(
        self,
        peer: PeerAddress,
        blob_size: int,
        limit: RateLimit,
        on_verified: Callable[[SegmentConnection, SegmentRequest, int], None],
    ) -> None:
        self.peer = peer
        self.address = Address(peer.host, peer.http_port)
        self.requests: dict[int, SegmentRequest] = {}
        """By segment, in the order of their responses. The caller removes the finished ones."""
        self._blob_size = blob_size
        self._limit = limit
        self._on_verified = on_verified
        self._loop = asyncio.get_running_loop()
        self._unsent: SimpleQueue[SegmentRequest | None] = SimpleQueue()
        """None wakes the thread after the connection is closed."""
        self._sent: deque[SegmentRequest] = deque()
        self._socket: socket.socket
        self._poll = select.poll()
        self._unread = b""
        """Bytes that came together with a response's head."""
        self._batches: deque[tuple[int, float]] = deque(maxlen=8)
        """Bytes and seconds of the latest ones."""
        self._throttled: Future[None] = Future()
        """The latest wait for the download limit."""
        self._is_closed = False

    def request(self, request: SegmentRequest) -> None:
        """Queue a request."""
        self.requests[request.torrent.segment.index] = request
        self._unsent.put(request)

    @property
    def current(self) -> SegmentRequest:
        """The request whose response is due; there must be one."""
        return next(iter(self.requests.values()))

    def accepts(self, index: int, stripes: int) -> bool:
        """Whether the peer gets this segment after the requested ones, so that none blocks it."""
        return all(each < index and (index - each) % stripes == 0 for each in self.requests)

    async def run(self, connected: socket.socket) -> None:
        """Download over a blocking socket until cancelled. There is no timeout.

        Raises `OSError` if the peer fails, `DigestMismatch` if it sends wrong bytes, and another
        `EagleError` if the disk fails.
        """
        self._socket = connected
        self._poll.register(connected, select.POLLIN)
        with ThreadPoolExecutor(1, thread_name_prefix="segments") as thread:
            running = self._loop.run_in_executor(thread, self._download)
            try:
                await asyncio.wait([running])
            finally:
                self._interrupt()
                with suppress(OSError, EagleError):
                    await wait_to_end(running)
        running.result()

    def _interrupt(self) -> None:
        self._is_closed = True
        self._unsent.put(None)
        self._throttled.cancel()
        with suppress(OSError):
            # `ssl.SSLSocket.shutdown` would switch TLS off while the thread still sends.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    # The methods below run in the thread.

    def _download(self) -> None:
        buffer = memoryview(mmap.mmap(-1, _MAX_BATCH))  # unused pages take no memory
        while True:
            self._send_requests()
            self._receive_head(self._sent[0])
            self._receive_body(self._sent[0], buffer)
            self._sent.popleft()

    def _send_requests(self) -> None:
        """Send the queued requests. If no response is due, wait for a request."""
        while not (self._sent and self._unsent.empty()):
            if (request := self._unsent.get()) is None:
                raise ConnectionAbortedError
            torrent = request.torrent
            path = segment_path(torrent.digest, torrent.segment.index, torrent.info_hash)
            headers = f"Host: {self.address}\r\nRange: bytes={request.verified}-\r\n"
            self._socket.sendall(f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
            self._sent.append(request)

    def _receive_head(self, request: SegmentRequest) -> None:
        segment = request.torrent.segment
        head = self._read_head()
        if head.status == 102:
            request.available = 0
            head = self._read_head()
        if (head.status, head.length) != (206, segment.length - request.verified):
            raise BadResponse(f"it does not send segment {segment.index}: status {head.status}")
        request.torrent = add_piece_layer(request.torrent, head.layer)
        request.available = head.available

    def _read_head(self) -> ResponseHead:
        while b"\r\n\r\n" not in self._unread:
            if len(self._unread) >= _MAX_HEAD_SIZE:
                raise BadResponse("its response has too many headers")
            more = memoryview(bytearray(_MAX_HEAD_SIZE - len(self._unread)))
            self._unread += more[: self._recv(more)]
        head, _, self._unread = self._unread.partition(b"\r\n\r\n")
        return parse_response_head(head)

    def _receive_body(self, request: SegmentRequest, buffer: memoryview) -> None:
        length, piece_length = request.torrent.segment.length, request.torrent.segment.piece_length
        with open_for_writing(request.path) as file:
            while left := length - request.verified:
                began = monotonic()
                pieces = max(1, self._batch_size() // piece_length)
                batch = buffer[: min(left, pieces * piece_length)]
                self._fill(batch, request)
                verify_pieces(request.torrent, request.verified, batch)
                write_at(file, batch, request.verified)
                request.verified += len(batch)
                self._loop.call_soon_threadsafe(self._on_verified, self, request, len(batch))
                self._batches.append((len(batch), monotonic() - began))
                self._send_requests()

    def _batch_size(self) -> int:
        """At most half of the latest batches together, because a burst overstates the rate."""
        if not self._batches:
            return 0
        count, seconds = map(sum, zip(*self._batches, strict=True))
        smallest, largest = (count * each / max(seconds, 1e-6) for each in _BATCH_S)
        return int(min(max(smallest, self._blob_size / _BATCHES), largest, count / 2))

    def _fill(self, batch: memoryview, request: SegmentRequest) -> None:
        filled = min(len(batch), len(self._unread))
        batch[:filled], self._unread = self._unread[:filled], self._unread[filled:]
        if not self._limit.rate:
            self._wait_for(len(batch) - filled)
        while filled < len(batch):
            filled += self._recv(batch[filled:])
            request.received = request.verified + filled

    def _wait_for(self, count: int) -> None:
        """Sleep until ``count`` bytes have arrived, or for `_POLL_MS`."""
        if isinstance(self._socket, ssl.SSLSocket):
            count -= self._socket.pending()
        if count > 0:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
            self._poll.poll(_POLL_MS)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    def _recv(self, into: memoryview) -> int:
        """Read at least one byte, within the download limit."""
        count = self._socket.recv_into(into[: step_size(self._limit)])
        if self._limit.rate:
            self._throttled = asyncio.run_coroutine_threadsafe(self._limit.take(count), self._loop)
            if self._is_closed:
                self._throttled.cancel()
            with suppress(CancelledError):
                self._throttled.result()
        if not count or self._is_closed:
            raise BadResponse("it closed the connection")
        return count
