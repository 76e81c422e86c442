"""Fetches pieces from a peer. One thread receives, verifies and writes the same buffer.

Requests are pipelined, so segments follow each other without a gap. The thread also judges the
peer. Only the time in which it waits for the network counts, so a slow disk, a download limit or a
busy event loop is never the peer's fault.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from typing import Self

from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile, Writer, WrongPiece
from eagle_node.cache.hashes import root_of, slots_of
from eagle_node.common import patience
from eagle_node.common.errors import Unavailable, Unreachable
from eagle_node.common.listener import Preface, connect
from eagle_node.common.net import Address, error_text, limit_receive_buffer
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic, retrieve_error
from eagle_node.common.text import printable
from eagle_node.common.thread_socket import IdleConnections, ThreadSocket
from eagle_node.common.threads import start_thread
from eagle_node.peer.liveness import MAX_SILENCE_S
from eagle_node.peer.paths import Paths
from eagle_node.peer.protocol import FRAME_HEAD, Child, Frame, Root, TransferRequest
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.security.certificates import NodeIdentity

MIN_PROGRESS = 48 << 10
"""Bytes that all peers together must send in a timeout. So one at 10 kB/s is replaced."""
_WAITS = 2
"""Timeouts for which a peer may say that it waits. Its faulty ancestor is replaced after one."""
_FIRST_WAITS = 5
"""The same before the blob's first byte, which may pass through a long chain."""
_CONNECT_S = 1.5
"""Allows for one lost SYN (RFC 6298)."""
_PING_AFTER_S = 1.0
"""A silent peer is pinged: a frozen process keeps its connections."""
_POLL_S = 0.25
_MAX_TEXT = 1000
_KNOWN_FRAMES = frozenset(Frame)
_MAX_SKIPPED = 16
"""Frames of unknown kinds in one reply."""
_BATCHES = 256
"""A batch is 1/N of the blob: each hop of a chain waits for one batch, but each costs CPU time."""
_BATCH_S = (0.01, 0.045)
"""Bounds of the time in which a batch arrives, unless one piece takes longer."""


class Missing(Unavailable):
    """The peer works, but does not have the pieces, or has waited too long for them."""


class Disconnected(Unavailable):
    """The peer is alive, but has ended the connection."""


def _never() -> bool:
    return False


class Receiver:
    """Makes transfers, and keeps their idle connections; an async context manager.

    ``timeout_s`` is ``--source-timeout``.
    """

    def __init__(
        self,
        traffic: PeerTraffic,
        identity: NodeIdentity | None = None,
        *,
        timeout_s: float,
        paths: Paths | None = None,
    ) -> None:
        self.paths = paths or Paths()
        self.traffic = traffic
        self.timeout_s = timeout_s
        self._identity = identity
        self._idle = IdleConnections[Address]()
        self.active = 0
        """Connections that share this node's link at this moment."""

    async def __aenter__(self) -> Self:
        if self._identity is not None:
            self._identity.on_change.append(self._idle.close)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._idle.close()

    def transfer(
        self,
        peer: Address,
        file: BlobFile,
        child: Child | None = None,
        *,
        is_alive: Callable[[], bool] = _never,
    ) -> Transfer:
        """A transfer of pieces of ``file`` from the IP address ``peer`` to its ``child``.

        A peer that is slow to answer pings is waited for while ``is_alive()``; threads call that.
        """
        return Transfer(self, peer, file, child, is_alive)

    async def connect(self, peer: Address, is_alive: Callable[[], bool] = _never) -> ThreadSocket:
        """An idle connection, or a new one, until `release`.

        Raises `Unreachable`, or `Unavailable` if the path is known to be broken.
        """
        self.paths.require(peer)
        connection = self._idle.take(peer) or await self._dial(peer, is_alive)
        self.active += 1
        return connection

    def release(self, peer: Address, connection: ThreadSocket, *, is_reusable: bool) -> None:
        """End the use of a connection."""
        self.active -= 1
        if is_reusable:
            self._idle.keep(peer, connection)
        else:
            connection.abort()

    async def _dial(self, peer: Address, is_alive: Callable[[], bool]) -> ThreadSocket:
        try:
            async with patience.timeout(_CONNECT_S):
                connection = ThreadSocket(await connect(peer, Preface.TRANSFER))
            try:
                limit_receive_buffer(connection.socket, self.traffic.download.rate)
                if self._identity is not None:
                    context = self._identity.current_context(server=False)
                    async with patience.timeout(
                        self.timeout_s, unless=is_alive, max_s=MAX_SILENCE_S
                    ):
                        await connection.start_tls(context, server=False)
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            self.paths.suspect(peer)
            raise Unreachable(f"node {peer} does not answer: {error_text(error)}") from error
        return connection


class _Meter(Struct):
    """What the thread of a transfer tells the event loop."""

    received: int = 0
    is_working: bool = False


class Transfer:
    """Fills writers from one peer, in the order of `request`; an async context manager.

    Leaving it closes the writers that are left. The file's ``changed`` signal follows it.
    """

    def __init__(
        self,
        receiver: Receiver,
        peer: Address,
        file: BlobFile,
        child: Child | None,
        is_alive: Callable[[], bool],
    ) -> None:
        self._is_alive = is_alive
        self._receiver = receiver
        self._child = child
        self._peer = peer
        self._file = file
        self._queue: deque[tuple[Writer, Root]] = deque()
        """The loop appends; the thread removes a request when it is complete."""
        self._running: asyncio.Task[None] | None = None
        self._batches: deque[tuple[int, float]] = deque(maxlen=8)
        """Bytes and seconds of the latest ones."""
        self._meter = _Meter()

    @property
    def received(self) -> int:
        """Bytes of pieces that have arrived."""
        return self._meter.received

    @property
    def has_requests(self) -> bool:
        """Whether pieces are on their way."""
        return bool(self._queue)

    @property
    def is_working(self) -> bool:
        """Whether its thread has bytes to handle, and so does not wait for the peer."""
        return self._meter.is_working

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for writer, _root in list(self._queue):
            writer.close()
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait([self._running])

    def request(self, writer: Writer, root: Root) -> None:
        """Have ``writer`` filled. Its pieces must lie in the span of ``root``."""
        self._queue.append((writer, root))
        if self._running is None:
            self._running = asyncio.create_task(self._run(), name="transfer")
            self._running.add_done_callback(retrieve_error)
            self._running.add_done_callback(self._file.changed.notify)

    def pending(self) -> int:
        """The number of unfinished requests; 0 once the connection is idle.

        Raises what has ended the transfer. The peer is at fault for `Unreachable`, `Missing`,
        `Disconnected`, `WrongPiece` and `Unavailable`; not for `DiskFailure` and `DigestMismatch`.
        """
        if self._running is None:
            return 0
        if self._running.done():
            self._running.result()
        return max(1, len(self._queue))

    async def _run(self) -> None:
        while self._queue:
            connection = await self._receiver.connect(self._peer, self._is_alive)
            download = _Download(
                self._receiver,
                connection,
                self._peer,
                self._file,
                self._batches,
                self._child,
                self._is_alive,
                self._meter,
            )
            is_reusable = False
            try:
                await start_thread(download.run, self._queue)
                is_reusable = True
            finally:
                self._meter.is_working = False
                self._receiver.release(self._peer, connection, is_reusable=is_reusable)
        self._running = None


class _Download:
    """One connection's side of the protocol. Its methods block."""

    def __init__(
        self,
        receiver: Receiver,
        connection: ThreadSocket,
        peer: Address,
        file: BlobFile,
        batches: deque[tuple[int, float]],
        child: Child | None,
        is_alive: Callable[[], bool],
        meter: _Meter,
    ) -> None:
        self._meter = meter
        self._child = child
        self._is_alive = is_alive
        self._receiver = receiver
        self._traffic = receiver.traffic
        self._connection = connection
        self._peer = peer
        self._file = file
        self._batches = batches
        self._buffer = memoryview(b"")
        self._sent: deque[TransferRequest] = deque()
        self._silent_s = 0.0
        """Seconds since the last byte or ping."""
        self._slow_s = 0.0
        """Seconds in which the peer had pieces, and has sent `_slow_bytes`."""
        self._slow_bytes = 0
        self._waited_s = 0.0
        """Seconds for which the peer has said that it waits."""
        self._late_s = 0.0
        """Seconds for which a living peer has not answered pings."""

    def run(self, queue: deque[tuple[Writer, Root]]) -> None:
        """Fill the writers in ``queue`` until it is empty."""
        try:
            with self._connection.in_use():
                while queue:
                    self._send_requests(queue)
                    self._receive_reply(queue)
                    self._sent.popleft()
                    queue.popleft()
                    self._file.changed.notify()
        except OSError as error:
            if queue and queue[0][0].is_open:
                self._ping()
            raise Disconnected(f"node {self._peer}: {error_text(error)}") from error

    def _send_requests(self, queue: deque[tuple[Writer, Root]]) -> None:
        while len(self._sent) < len(queue):
            writer, root = queue[len(self._sent)]
            request = TransferRequest(
                digest=self._file.digest,
                size=self._file.size,
                root=root,
                wanted=writer.run,
                has_hashes=self._file.pieces.root(root.span) == root.hash,
                child=self._child,
            )
            self._connection.write(request.encode())
            self._sent.append(request)

    def _receive_reply(self, queue: deque[tuple[Writer, Root]]) -> None:
        writer, root = queue[0]
        has_hashes = self._sent[0].has_hashes
        skipped = 0
        while writer.left:
            kind, length = FRAME_HEAD.unpack(self._read(FRAME_HEAD.size))
            if kind == Frame.WAITING and not length:
                self._note_waiting()
            elif kind == Frame.HASHES and not has_hashes:
                self._receive_hashes(root, length)
                has_hashes = True
            elif kind == Frame.DATA and has_hashes and self._are_pieces(writer, length):
                self._receive_pieces(writer, length)
            elif kind == Frame.MISSING and length <= _MAX_TEXT:
                reason = printable(self._read(length).decode(errors="replace"))
                raise Missing(f"node {self._peer}: {reason}")
            elif kind not in _KNOWN_FRAMES and length <= _MAX_TEXT and skipped < _MAX_SKIPPED:
                self._read(length)
                skipped += 1
            else:
                raise Unavailable(f"node {self._peer} sent an unexpected frame")
            self._send_requests(queue)

    def _receive_hashes(self, root: Root, length: int) -> None:
        expected = slots_of(ByteRange(0, root.span.length), self._file.layout.piece_size).stop
        hashes = self._read(length) if length == expected else b""
        if not hashes or root_of(hashes) != root.hash:
            raise WrongPiece(f"node {self._peer} sent wrong hashes for byte {root.start} on")
        self._file.expect(root.span, hashes)

    def _are_pieces(self, writer: Writer, length: int) -> bool:
        is_whole = length == writer.left or length % self._file.layout.piece_size == 0
        return 0 < length <= writer.left and is_whole

    def _receive_pieces(self, writer: Writer, length: int) -> None:
        piece_size = self._file.layout.piece_size
        if len(self._buffer) < (size := self._file.buffer_size(writer.run)):
            self._buffer = memoryview(bytearray(size))
        while length:
            began = monotonic()
            pieces = max(1, self._batch_size() // piece_size)
            batch = self._buffer[: min(length, pieces * piece_size)]
            self._fill(batch)
            self._traffic.count_received(self._file.digest, self._peer, len(batch))
            self._meter.received += len(batch)
            try:
                writer.write(batch)
            except WrongPiece as error:
                raise WrongPiece(f"node {self._peer}: {error}") from error
            length -= len(batch)
            self._batches.append((len(batch), monotonic() - began))

    def _batch_size(self) -> int:
        """At most half of the latest batches together, because a burst overstates the rate."""
        count = sum(size for size, _ in self._batches)
        rate = count / max(1e-6, sum(seconds for _, seconds in self._batches))
        shortest_s, longest_s = _BATCH_S
        wanted = max(rate * shortest_s, self._file.size / _BATCHES)
        return int(min(wanted, rate * longest_s, count / 2))

    def _read(self, count: int) -> bytes:
        buffer = memoryview(bytearray(count))
        self._fill(buffer)
        return bytes(buffer)

    def _fill(self, buffer: memoryview) -> None:
        limit = self._traffic.download
        while buffer:
            step = buffer[: limit.step(len(buffer))]
            if count := self._connection.read_into(step):
                self._note_bytes(count)
                limit.take_blocking(count)
                buffer = buffer[count:]
            else:
                self._wait(len(step))

    # Judging the peer

    def _wait(self, count: int) -> None:
        self._meter.is_working = False
        began = monotonic()
        self._connection.wait_readable(count, _POLL_S)
        waited_s = min(monotonic() - began, _POLL_S)  # this process may have been paused
        self._silent_s += waited_s
        self._slow_s += waited_s
        if self._silent_s >= _PING_AFTER_S:
            self._silent_s = 0.0
            self._ping()
        if self._slow_s >= max(self._receiver.timeout_s, _PING_AFTER_S):
            what = f"only {self._slow_bytes} bytes" if self._slow_bytes else "nothing"
            raise Unavailable(f"node {self._peer} sent {what} in {self._slow_s:.0f} s")

    def _note_bytes(self, count: int) -> None:
        self._meter.is_working = True
        self._silent_s = 0.0
        self._slow_bytes += count
        if self._slow_bytes * self._receiver.active >= MIN_PROGRESS:
            self._slow_s = 0.0
            self._slow_bytes = 0
            self._waited_s = 0.0
            self._late_s = 0.0

    def _note_waiting(self) -> None:
        self._waited_s += max(self._slow_s, _POLL_S)
        self._slow_s = 0.0
        allowed = _WAITS if self._file.received else _FIRST_WAITS
        if self._waited_s >= allowed * self._receiver.timeout_s:
            raise Missing(f"node {self._peer} has waited {self._waited_s:.0f} s for a piece")

    def _ping(self) -> None:
        """Raise `Unreachable` unless the peer's process ends a connection that says nothing.

        To connect proves nothing: the kernel also accepts for a stopped process. A peer that is
        known to be alive is only short of CPU, so its time starts anew.
        """
        self._receiver.paths.suspect(self._peer)
        try:
            with socket.create_connection((self._peer.host, self._peer.port), _CONNECT_S) as probe:
                probe.shutdown(socket.SHUT_WR)
                self._wait_for_end(probe)
        except OSError as error:
            raise Unreachable(f"node {self._peer} does not answer: {error_text(error)}") from error

    def _wait_for_end(self, probe: socket.socket) -> None:
        began = monotonic()
        try:
            probe.recv(1)
        except TimeoutError:
            if self._late_s >= MAX_SILENCE_S or not self._is_alive():
                raise
        waited_s = min(monotonic() - began, _CONNECT_S)
        if waited_s > _POLL_S and self._late_s < MAX_SILENCE_S and self._is_alive():
            self._late_s += waited_s + _PING_AFTER_S
            self._slow_s = 0.0
