"""One HTTP connection to a parent: it requests segments, verifies each piece, and writes it.

Requests are pipelined (RFC 9112 section 9.3.2), so segments arrive in order and without a gap.
aiohttp's client does not pipeline, and wakes the event loop for each packet. Here one thread
receives, hashes and writes the same buffer, and the kernel wakes it once per batch of pieces.
"""

from __future__ import annotations

import asyncio
import base64
import mmap
import select
import socket
import ssl
from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue

from msgspec import Struct

from eagle_node.cache.writers import open_for_writing, write_at
from eagle_node.common.errors import EagleError
from eagle_node.common.net import Address
from eagle_node.common.tasks import RateLimit, monotonic, wait_to_end
from eagle_node.download.segment_client import AVAILABLE, PIECE_LAYER, segment_path, step_size
from eagle_node.torrent.metainfo import SegmentTorrent, add_piece_layer, verify_pieces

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
    """Downloads segments from ``address``, in the order of `request`.

    ``on_verified`` is called on the event loop after each batch, with the batch's size in bytes.
    """

    def __init__(
        self,
        address: Address,
        blob_size: int,
        limit: RateLimit,
        on_verified: Callable[[SegmentRequest, int], None],
    ) -> None:
        self._address = address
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
        self._unsent.put(request)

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
            headers = f"Host: {self._address}\r\nRange: bytes={request.verified}-\r\n"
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
                batch = buffer[
                    : min(left, max(1, self._batch_size() // piece_length) * piece_length)
                ]
                self._fill(batch, request)
                verify_pieces(request.torrent, request.verified, batch)
                write_at(file, batch, request.verified)
                request.verified += len(batch)
                self._loop.call_soon_threadsafe(self._on_verified, request, len(batch))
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
