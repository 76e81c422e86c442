"""Fetches pieces from a peer. One thread receives, verifies and writes the same buffer.

A stream is one request, and its thread returns to the event loop only for more space in the cache.
Requests for spans are pipelined, so they follow each other without a gap.

The thread tells a `StallDetector` what arrives and how long it waits, and pings the peer when that
says so. It ends with the detector's error.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from typing import Self

from msgspec import Struct
from msgspec.structs import asdict

from eagle_node.cache.blob_file import BlobFile, Writer, WrongPiece
from eagle_node.cache.hashes import HASH_SIZE, root_of, slots_of
from eagle_node.common import clock
from eagle_node.common.accepted import data_packets_received
from eagle_node.common.budget import THREAD_BYTES, Claim, Pace, current_budget
from eagle_node.common.buffers import MAX_BATCH, Buffer
from eagle_node.common.errors import Unavailable, Unreachable
from eagle_node.common.listener import Preface, connect
from eagle_node.common.net import Address, error_text, limit_receive_buffer
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import retrieve_error
from eagle_node.common.text import printable
from eagle_node.common.thread_socket import IdleConnections
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Origin
from eagle_node.peer.health import MAX_SILENCE_S, PING_S, Missing, PeerHealth, StallDetector
from eagle_node.peer.protocol import (
    FRAME_HEAD,
    MAX_FRAME,
    MAX_ORIGIN_NAMES,
    WAITING_S,
    Child,
    Frame,
    Request,
    Root,
    StreamRequest,
    TransferRequest,
)
from eagle_node.peer.records import TransferSocket
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.security.certificates import NodeIdentity

_POLL_S = WAITING_S / 2
"""A wait for bytes is counted in such steps, so a ping is at most so much overdue."""
_FIRST_ROOM = 2 * MAX_BATCH
"""A stream begins with space for so many bytes. A new file has less, so its thread would return
after one batch, and ``sendfile`` could not take that batch to a client."""
_MAX_TEXT = 1000
_KNOWN_FRAMES = frozenset(Frame)
_MAX_SKIPPED = 16
"""Frames of unknown kinds in one reply."""
_LONG_FRAMES = frozenset({Frame.HASHES, Frame.DATA, Frame.PIECES})
"""Others have at most `_MAX_TEXT` bytes."""


class Disconnected(Unavailable):
    """The peer is alive, but has ended the connection."""


class NeedsRoots(Exception):
    """A stream is not possible, but requests for spans are. That is nobody's fault."""


class Overtaken(Exception):
    """Ranges bring what this transfer would bring next. A new transfer can leave that out."""


class DamagedPiece(WrongPiece):
    """The peer has sent a wrong piece that it has not verified. Its disk may have changed it."""


class TransferTerms(Struct, frozen=True, kw_only=True):
    """What all requests of one transfer say. `TransferRequest` explains the fields."""

    child: Child | None = None
    batch_size: int = 0
    accepts_unverified: bool = True
    only_cached: bool = False


def _never() -> bool:
    return False


def _always() -> bool:
    return True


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
        health: PeerHealth | None = None,
    ) -> None:
        self.health = health or PeerHealth()
        self.traffic = traffic
        self.timeout_s = timeout_s
        self._identity = identity
        self._idle = IdleConnections[Address, TransferSocket]()
        self.active = 0
        """Connections that share this node's link at this moment."""

    async def __aenter__(self) -> Self:
        if self._identity is not None:
            self._identity.on_change.append(self._idle.close)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._idle.close()

    @property
    def can_stream(self) -> bool:
        """Whether this node has the cluster key, which a stream needs."""
        return self._identity is not None

    def transfer(
        self,
        peer: Address,
        file: BlobFile,
        terms: TransferTerms | None = None,
        *,
        is_alive: Callable[[], bool] = _never,
    ) -> Transfer:
        """A transfer of pieces of ``file`` from the IP address ``peer``.

        A peer that is slow to answer pings is waited for while ``is_alive()``; threads call that.
        """
        return Transfer(self, peer, file, terms or TransferTerms(), is_alive)

    async def connect(self, peer: Address, is_alive: Callable[[], bool] = _never) -> TransferSocket:
        """An idle connection, or a new one, until `release`.

        Raises `Unreachable`, or `Unavailable` if the path is known to be broken.
        """
        self.health.require_reachable(peer)
        connection = self._idle.take(peer) or await self._dial(peer, is_alive)
        self.active += 1
        return connection

    def release(self, peer: Address, connection: TransferSocket, *, is_reusable: bool) -> None:
        """End the use of a connection."""
        self.active -= 1
        if is_reusable:
            self._idle.keep(peer, connection)
        else:
            connection.abort()

    async def _dial(self, peer: Address, is_alive: Callable[[], bool]) -> TransferSocket:
        try:
            async with clock.timeout(PING_S):
                connection = TransferSocket(await connect(peer, Preface.TRANSFER))
            try:
                limit_receive_buffer(connection.socket, self.traffic.download.rate)
                if self._identity is not None:
                    async with clock.timeout(self.timeout_s, unless=is_alive, max_s=MAX_SILENCE_S):
                        await connection.secure(self._identity, server=False)
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            self.health.suspect(peer)
            raise Unreachable(f"node {peer} does not answer: {error_text(error)}") from error
        return connection


class _Meter(Struct):
    """What the thread of a transfer tells the event loop."""

    received: int = 0
    is_working: bool = False
    is_peer_waiting: bool = False


class Transfer:
    """Fills a file from one peer, by `stream` or by `request`; an async context manager.

    Leaving it closes the writers that are left. The file's ``changed`` signal follows requests.
    The peer is at fault for `Unreachable`, `Missing`, `Disconnected`, `WrongPiece`, `Stalled`
    and `Unavailable`; not for `DiskFailure` and other kinds of `DigestMismatch`.
    """

    def __init__(
        self,
        receiver: Receiver,
        peer: Address,
        file: BlobFile,
        terms: TransferTerms,
        is_alive: Callable[[], bool],
    ) -> None:
        self._is_alive = is_alive
        self._receiver = receiver
        self._terms = terms
        self._peer = peer
        self._file = file
        self._queue: deque[tuple[Writer, Root]] = deque()
        """The loop appends; the thread removes a request when it is complete."""
        self._running: asyncio.Task[None] | None = None
        self._is_streaming = False
        self._meter = _Meter()

    @property
    def received(self) -> int:
        """Bytes of pieces that have arrived."""
        return self._meter.received

    @property
    def has_requests(self) -> bool:
        """Whether pieces are on their way."""
        return self._is_streaming or bool(self._queue)

    @property
    def is_working(self) -> bool:
        """Whether its thread has bytes to handle, and so does not wait for the peer."""
        return self._meter.is_working

    @property
    def is_peer_waiting(self) -> bool:
        """Whether the peer's latest frame says that it waits for the next piece."""
        return self._meter.is_peer_waiting

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for writer, _root in list(self._queue):
            writer.close()
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait([self._running])

    async def stream(
        self,
        runs: Sequence[ByteRange],
        origins: Sequence[Origin],
        is_at_seeder: Callable[[int], bool],
    ) -> None:
        """Receive up to `MAX_RUNS` runs of pieces that one of ``origins`` has sent.

        Pieces that others claim meanwhile are skipped. The peer may wait without a limit for a
        piece unless ``is_at_seeder(offset)``; a thread calls that. Raises `NeedsRoots`,
        `Overtaken`, or what has ended the transfer.
        """
        file = self._file
        request = StreamRequest(
            digest=file.digest,
            size=file.size,
            origins=tuple(origins[:MAX_ORIGIN_NAMES]),
            runs=tuple((each.start, each.stop) for each in runs),
            child=self._terms.child,
            batch_size=self._terms.batch_size,
            accepts_unverified=self._terms.accepts_unverified,
        )
        self._is_streaming = True
        try:
            async with self._in_budget(), self._connected() as replies:
                await file.make_room(min(_FIRST_ROOM, runs[0].length))
                stream = _Stream(replies, file, request, is_at_seeder)
                while (lacking := await start_thread(stream.receive)) is not None:
                    await file.make_room(lacking.length)
                    if file.window.is_sliding and not await _slide_to(file, lacking):
                        raise NeedsRoots
        finally:
            self._is_streaming = False

    def request(self, writer: Writer, root: Root) -> None:
        """Have ``writer`` filled. Its pieces must lie in the span of ``root``."""
        if self._terms.child is not None:
            self._file.pieces.mark_planned(writer.run)
        self._queue.append((writer, root))
        if self._running is None:
            self._running = asyncio.create_task(self._run(), name="transfer")
            self._running.add_done_callback(retrieve_error)
            self._running.add_done_callback(self._file.changed.notify)

    def requested(self) -> list[ByteRange]:
        """The pieces that `request` has asked for, and that have not arrived."""
        rests = (ByteRange(writer.offset, writer.run.stop) for writer, _ in list(self._queue))
        return [each for each in rests if each.length]

    def pending(self) -> int:
        """The number of unfinished requests; 0 once the connection is idle.

        Raises what has ended the transfer.
        """
        if self._running is None:
            return 0
        if self._running.done():
            self._running.result()
        return max(1, len(self._queue))

    async def _run(self) -> None:
        while self._queue:
            async with self._in_budget(), self._connected() as replies:
                await start_thread(_Spans(replies, self._file, self._terms, self._queue).receive)
        self._running = None

    def _in_budget(self) -> AbstractAsyncContextManager[Claim]:
        pace = Pace(lambda: self._meter.received)
        return current_budget().transfers.use(str(self._peer), THREAD_BYTES, pace)

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[_Replies]:
        """The connection is used again if the block ends without an error."""
        receiver = self._receiver
        connection = await receiver.connect(self._peer, self._is_alive)
        is_reusable = False
        try:
            yield _Replies(
                *(receiver, connection, self._peer, self._file, self._is_alive, self._meter),
                accepts_unverified=self._terms.accepts_unverified,
            )
            is_reusable = True
        finally:
            self._meter.is_working = False
            receiver.release(self._peer, connection, is_reusable=is_reusable)


async def _slide_to(file: BlobFile, run: ByteRange) -> bool:
    """Wait until the window has room for the start of ``run``. False: the stream must end.

    That loses what is on its way, which a parent with a full cache may have dropped by then. It is
    needed if other bytes come first, or if children could not get the hashes of a segment in time.
    """
    while True:
        seen = file.changed.version
        wanted = file.window.wanted_of_whole()
        if not wanted or wanted[0].start != run.start or not file.window.can_hold_segments:
            return False
        if (writer := await file.claim(run)) is not None:
            writer.close()
            return True
        await file.changed.wait(seen, _POLL_S)


class _Batch(Struct, frozen=True):
    """The pieces of one frame of a stream."""

    run: ByteRange
    data: memoryview
    hashes: bytes


class _Stream:
    """The reply to one `StreamRequest`."""

    def __init__(
        self,
        replies: _Replies,
        file: BlobFile,
        request: StreamRequest,
        is_at_seeder: Callable[[int], bool],
    ) -> None:
        self._replies = replies
        self._file = file
        self._is_at_seeder = is_at_seeder
        self._request = request
        self._runs = deque(ByteRange(*each) for each in request.runs)
        """What has not arrived yet."""
        self._batch: _Batch | None = None
        """The latest one, which may still lack space. None until the request is sent."""
        self._stored = 0
        """How far that batch is written. A window may have punched that part again."""

    def receive(self) -> ByteRange | None:
        """Receive the rest, or return the pieces that lack space so far. It blocks."""
        if not self._replies.has_records:
            raise NeedsRoots
        with self._replies.in_use():
            if self._batch is None:
                self._replies.send(self._request)
                self._batch = self._next_batch()
            while (lacking := self._store(self._batch)) is None and self._runs:
                offset = self._runs[0].start
                if self._file.pieces.end_of(offset) - offset > MAX_BATCH:
                    raise Overtaken
                self._batch = self._next_batch()
        if lacking is None:
            self._replies.release_frame()
        return lacking

    def _next_batch(self) -> _Batch:
        wanted = self._runs.popleft()
        kind, payload = self._replies.next_frame(lambda: self._is_at_seeder(wanted.start))
        if kind == Frame.NEEDS_ROOT:
            raise NeedsRoots
        piece_size = self._file.layout.piece_size
        pieces = -(-len(payload) // (piece_size + HASH_SIZE))
        run = ByteRange(wanted.start, min(wanted.stop, wanted.start + pieces * piece_size))
        size = run.length + -(-run.length // piece_size) * HASH_SIZE
        if kind != Frame.PIECES or not payload or len(payload) != size:
            raise self._replies.unexpected()
        if run.stop < wanted.stop:
            self._runs.appendleft(ByteRange(run.stop, wanted.stop))
        self._replies.count(run.length)
        self._stored = run.start
        return _Batch(run, payload[: run.length], bytes(payload[run.length :]))

    def _store(self, batch: _Batch) -> ByteRange | None:
        """Write what nobody else has claimed. Returns the pieces that lack space."""
        file = self._file
        while parts := file.pieces.unclaimed(ByteRange(self._stored, batch.run.stop)):
            if (writer := file.claim_now(parts[0])) is None:
                return parts[0]
            with writer:
                start = writer.run.start - batch.run.start
                part = ByteRange(start, start + writer.left)
                hashes = batch.hashes[slots_of(part, file.layout.piece_size)]
                self._replies.write(writer, batch.data[part.start : part.stop], hashes)
            self._stored = writer.run.stop
            if writer.run.stop == batch.run.stop:
                break
        return None


class _Spans:
    """The replies to the `TransferRequest`s for the writers in ``queue``."""

    def __init__(
        self,
        replies: _Replies,
        file: BlobFile,
        terms: TransferTerms,
        queue: deque[tuple[Writer, Root]],
    ) -> None:
        self._replies = replies
        self._file = file
        self._terms = terms
        self._queue = queue
        self._sent: deque[TransferRequest] = deque()

    def receive(self) -> None:
        """Fill the writers until the queue is empty; blocks."""
        with self._replies.in_use():
            while self._queue:
                self._send_requests()
                self._receive_reply(*self._queue[0])
                self._sent.popleft()
                self._queue.popleft()
                self._file.changed.notify()
        self._replies.release_frame()

    def _send_requests(self) -> None:
        while len(self._sent) < len(self._queue):
            writer, root = self._queue[len(self._sent)]
            request = TransferRequest(
                digest=self._file.digest,
                size=self._file.size,
                root=root,
                wanted=writer.run,
                has_hashes=self._file.pieces.root(root.span) == root.hash,
                **asdict(self._terms),
            )
            self._replies.send(request)
            self._sent.append(request)

    def _receive_reply(self, writer: Writer, root: Root) -> None:
        has_hashes = self._sent[0].has_hashes
        while writer.left:
            kind, payload = self._replies.next_frame()
            if kind == Frame.HASHES and not has_hashes:
                self._expect(root, bytes(payload))
                has_hashes = True
            elif kind == Frame.DATA and has_hashes and self._are_pieces(writer, len(payload)):
                self._replies.count(len(payload))
                self._replies.write(writer, payload)
            else:
                raise self._replies.unexpected()
            self._send_requests()

    def _expect(self, root: Root, hashes: bytes) -> None:
        size = slots_of(ByteRange(0, root.span.length), self._file.layout.piece_size).stop
        if len(hashes) != size or root_of(hashes) != root.hash:
            raise WrongPiece(
                f"node {self._replies.peer} sent wrong hashes for byte {root.start} on"
            )
        self._file.expect(root.span, hashes)

    def _are_pieces(self, writer: Writer, length: int) -> bool:
        is_whole = length == writer.left or length % self._file.layout.piece_size == 0
        return 0 < length <= writer.left and is_whole


class _Replies:
    """The frames of one connection. Its methods block."""

    def __init__(
        self,
        receiver: Receiver,
        connection: TransferSocket,
        peer: Address,
        file: BlobFile,
        is_alive: Callable[[], bool],
        meter: _Meter,
        *,
        accepts_unverified: bool,
    ) -> None:
        self.peer = peer
        self.has_records = connection.codec.has_records
        self._meter = meter
        self._is_alive = is_alive
        self._receiver = receiver
        self._traffic = receiver.traffic
        self._connection = connection
        self._file = file
        self._wrong_piece = DamagedPiece if accepts_unverified else WrongPiece
        self._head = bytearray(FRAME_HEAD.size)
        self._body = Buffer()
        self._payload = Buffer()
        self._stalls = StallDetector(peer, receiver.timeout_s)

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """A thread uses the connection. Its failure becomes `Unreachable` or `Disconnected`."""
        try:
            with self._connection.in_use():
                yield
        except OSError as error:
            if not self._connection.is_closed:
                self._ping()
            raise Disconnected(f"node {self.peer}: {error_text(error)}") from error

    def send(self, request: Request) -> None:
        """Send a request."""
        self._connection.write(self._connection.codec.encode_request(request))

    def next_frame(self, is_at_seeder: Callable[[], bool] = _always) -> tuple[int, memoryview]:
        """The kind and payload of the next frame that is part of an answer, until the next call.

        Raises `Missing` if the peer says so, or waits too long while ``is_at_seeder()``.
        """
        skipped = 0
        while True:
            kind, payload = self._read_frame()
            self._meter.is_peer_waiting = kind == Frame.WAITING
            if kind == Frame.MISSING:
                reason = printable(bytes(payload).decode(errors="replace"))
                raise Missing(f"node {self.peer}: {reason}")
            if kind == Frame.WAITING and not payload:
                has_received = self._file.received > 0 or self._file.pieces.end_of(0) > 0
                self._stalls.note_waiting(is_at_seeder=is_at_seeder(), has_received=has_received)
            elif kind not in _KNOWN_FRAMES and skipped < _MAX_SKIPPED:
                skipped += 1
            else:
                return kind, payload

    def release_frame(self) -> None:
        """The payload of the latest frame is not used any more."""
        self._body.release()
        self._payload.release()

    def unexpected(self) -> Unavailable:
        """The error for a frame that does not fit."""
        return Unavailable(f"node {self.peer} sent an unexpected frame")

    def count(self, size: int) -> None:
        """So many bytes of pieces have arrived."""
        self._traffic.count_received(self._file.digest, self.peer, size)
        self._meter.received += size

    def write(self, writer: Writer, data: memoryview, hashes: bytes | None = None) -> None:
        """`Writer.write`, whose `WrongPiece` names the peer."""
        try:
            writer.write(data, hashes)
        except WrongPiece as error:
            raise self._wrong_piece(f"node {self.peer}: {error}") from error

    def _read_frame(self) -> tuple[int, memoryview]:
        if self._connection.is_closed:  # the socket may still have many frames
            raise ConnectionAbortedError("the transfer was left")
        self.release_frame()
        self._fill(memoryview(self._head))
        head = bytes(self._head)
        kind, length = FRAME_HEAD.unpack(head)
        if length > (MAX_FRAME if kind in _LONG_FRAMES else _MAX_TEXT):
            raise self.unexpected()
        body = self._body.take(self._connection.codec.body_size(length))
        self._fill(body)
        payload = self._connection.codec.decode(head, body, self._payload)
        if payload is not body:
            self._body.release()
        return kind, payload

    def _fill(self, buffer: memoryview) -> None:
        limit = self._traffic.download
        while buffer:
            step = buffer[: limit.step(len(buffer))]
            if count := self._connection.read_into(step):
                self._meter.is_working = True
                self._stalls.note_bytes(count, transfers=self._receiver.active)
                limit.take_blocking(count)
                buffer = buffer[count:]
            is_drained = count < len(step) if self.has_records else not count  # TLS reads 16 KiB
            if is_drained:
                self._wait(len(step) - count)

    def _wait(self, count: int) -> None:
        self._meter.is_working = False
        began = clock.now()
        self._connection.wait_readable(count, _POLL_S)
        if self._stalls.note_wait(clock.now() - began):
            self._ping()
        self._stalls.check()

    def _ping(self) -> None:
        """Raise `Unreachable` unless the peer's process ends a connection that says nothing.

        To connect proves nothing: the kernel also accepts for a stopped process. A peer for which
        ``is_alive`` vouches is only short of CPU, so its time starts anew. A timeout proves
        nothing while the transfer's own packets arrive: they may fill this node's link.
        """
        self._receiver.health.suspect(self.peer)
        packets = data_packets_received(self._connection.socket)
        try:
            with socket.create_connection((self.peer.host, self.peer.port), PING_S) as probe:
                probe.shutdown(socket.SHUT_WR)
                self._wait_for_end(probe)
        except OSError as error:
            is_sending = data_packets_received(self._connection.socket) > packets
            if is_sending and isinstance(error, TimeoutError):
                return
            raise Unreachable(f"node {self.peer} does not answer: {error_text(error)}") from error

    def _wait_for_end(self, probe: socket.socket) -> None:
        began = clock.now()
        try:
            probe.recv(1)
        except TimeoutError:
            if not self._excuse(clock.now() - began):
                raise
        else:
            if (waited_s := clock.now() - began) > _POLL_S:
                self._excuse(waited_s)

    def _excuse(self, waited_s: float) -> bool:
        return self._is_alive() and self._stalls.excuse_slow_ping(waited_s)
