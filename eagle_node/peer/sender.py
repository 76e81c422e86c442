"""Sends pieces to peers, also while they arrive here.

The receiver verifies them. So the sender does that only if a request asks for it: after a wrong
piece, which is then found and fetched again here.

An idle connection waits in the event loop. It gets a thread for as long as it has requests.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import socket
from collections.abc import Sequence
from contextlib import ExitStack

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.hashes import HASH_SIZE, root_of
from eagle_node.cache.window import Cursor, Reading
from eagle_node.common.accepted import TcpPace, host_of, limit_unread_time, path_capacity, unproven
from eagle_node.common.budget import THREAD_BYTES, current_budget
from eagle_node.common.buffers import MAX_BATCH, MIN_BATCH_S, Buffer
from eagle_node.common.errors import EagleError, Overloaded, Unavailable
from eagle_node.common.http_server import listener_limits
from eagle_node.common.net import Address, peer_address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Origin
from eagle_node.common.wire import common_version
from eagle_node.peer.health import SILENCE_S
from eagle_node.peer.lag import LagReporter, UploadWatch
from eagle_node.peer.protocol import WAITING_S, Frame, Request, StreamRequest, TransferRequest
from eagle_node.peer.records import TransferSocket
from eagle_node.peer.traffic import PeerTraffic, UploadPhase, UploadState
from eagle_node.security.certificates import NodeIdentity

log = logging.getLogger(__name__)
_NEXT_REQUEST_S = 0.3
"""A thread waits so long for the next request. That allows for one retransmission."""
_WHOLE_REQUEST_S = 10.0
"""The rest of a request may take so long. That allows for five retransmissions."""
_MAX_TEXT = 200
_BATCH_SIZE = 256 << 10
"""Bytes of a batch if no plan has told the receiver a size, as for a range."""
_MAX_BATCH_S = 0.25
"""A batch takes about so long at most, because the receiver passes on nothing before its end. A
plan knows only the hosts' own links, not a thin line between them that many layers share."""
_SOCKET_BYTES = 10 << 20
"""The buffers of both sockets may take so many bytes at any speed (tcp(7): tcp_wmem, tcp_rmem)."""


def stream_batch_size(planned: int, sent: int, elapsed_s: float) -> int:
    """Bytes of the next batch of a stream that has sent so many bytes in this time.

    It is the ``planned`` size, unless the stream has shown that its link carries more in
    `MIN_BATCH_S`. A plan assumes a slow link until that is probed, and probes do not tell fast
    links apart. A larger size is a power of two, as planned ones are.
    """
    carried = int((sent - _SOCKET_BYTES) * MIN_BATCH_S / max(elapsed_s, MIN_BATCH_S))
    measured = 1 << (carried.bit_length() - 1) if carried > 0 else 0
    return min(max(planned, measured), MAX_BATCH)


class Sender:
    """Serves the transfer connections of the peer port from ``cache``."""

    def __init__(
        self,
        cache: BlobCache,
        traffic: PeerTraffic,
        identity: NodeIdentity | None = None,
        reporter: LagReporter | None = None,
    ) -> None:
        self._reporter = reporter
        self._cache = cache
        self._traffic = traffic
        self._identity = identity
        self._connections = listener_limits()

    async def serve(self, accepted: socket.socket) -> None:
        """Answer a connection after its preface until it ends, and close it. Raises `OSError`."""
        task = asyncio.current_task()
        peer = peer_address(accepted.getpeername())
        assert task is not None
        assert peer is not None
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        limit_unread_time(accepted)
        host = host_of(accepted)
        connection = TransferSocket(accepted)
        watch = UploadWatch(self._reporter, self._traffic)
        upload = _Upload(connection, peer, self._traffic, watch)
        self._connections.opened(task, host, task.cancel)
        try:
            if self._identity is not None:
                async with unproven(accepted):
                    await connection.secure(self._identity, server=True)
            while True:
                codec = connection.codec
                head = await connection.read(codec.request_head_size)
                body = await connection.read(codec.request_body_size(head))
                request: Request | None = codec.decode_request(head, body)
                self._connections.mark_active(task)
                while request is not None:
                    pace = TcpPace(connection.socket)
                    async with current_budget().uploads.use(host, THREAD_BYTES, pace):
                        request = await self._answer(upload, request)
                self._connections.mark_idle(task, task.cancel)
        except Overloaded as error:
            log.debug("the transfer to %s has ended: %s", peer.host, error)
        finally:
            upload.watch.close()
            self._connections.closed(task)
            connection.abort()

    async def _answer(self, upload: _Upload, request: Request) -> Request | None:
        """Answer requests for one blob. Returns the first one for another."""
        handles = await self._cache.open_for_upload(request.digest, request.size)
        files = [each.file for each in handles]
        try:
            upload.watch.follow(request, files)
            if request.child is not None:
                upload.state.child = request.child.node_id
                self._traffic.uploads.add(upload.state)
            if isinstance(request, TransferRequest):
                return await start_thread(upload.send_spans, request, files)
            await start_thread(upload.send_stream, request, files, self._copy_for(request, files))
            upload.watch.close()
            return None
        finally:
            self._traffic.uploads.discard(upload.state)
            for handle in handles:
                handle.close()

    def _copy_for(self, request: StreamRequest, files: Sequence[BlobFile]) -> BlobFile | None:
        """The file whose bytes the request's origin has sent, or is sending.

        No root shows that the origin has this blob at all. Anybody can run one that says so.
        """
        origins = [Origin(each) for each in request.origins]
        has_sent_it = self._cache.origins.came_from(request.digest, origins)
        usable = [file for file in files if file.error is None and file.can_be_streamed]
        whole = (file for file in usable if has_sent_it and file.is_verified)
        return next(whole, None) or next((f for f in usable if f.origin in origins), None)


class _Upload:
    """One connection's side of the protocol. Its methods block, and raise `OSError`."""

    def __init__(
        self, connection: TransferSocket, peer: Address, traffic: PeerTraffic, watch: UploadWatch
    ) -> None:
        self.watch = watch
        self.state = UploadState()
        self._connection = connection
        self.peer = peer
        self._traffic = traffic
        self._began_at = 0.0
        self._sent = 0
        """Bytes of pieces since the latest transfer began, at ``_began_at``."""

    def send_stream(
        self, request: StreamRequest, files: Sequence[BlobFile], file: BlobFile | None
    ) -> None:
        """Answer ``request`` from ``file``, which is the one of ``files`` that it may read."""
        runs = [ByteRange(*each) for each in request.runs]
        self._began_at = monotonic()
        self._sent = 0
        with self._connection.in_use(), ExitStack() as position:
            if file is None and any(each.error is None for each in files):
                self._send_frame(Frame.NEEDS_ROOT)
                return
            try:
                if file is None or not all(map(file.layout.is_run, runs)):
                    raise Unavailable("it does not have these pieces")
                for run in runs:
                    self._send_pieces(file, _move(position, file, run), request)
            except EagleError as error:
                self._refuse(request, error)

    def send_spans(self, first: TransferRequest, files: Sequence[BlobFile]) -> Request | None:
        """Answer requests while they follow each other. Returns one for another file or stripe."""
        self._began_at = monotonic()
        self._sent = 0
        try:
            return self._send_spans(first, files)
        except OSError:
            for file in files:
                file.window.note_child(first.child, None)
            raise

    def _send_spans(self, first: TransferRequest, files: Sequence[BlobFile]) -> Request | None:
        request: Request | None = first
        with self._connection.in_use(), ExitStack() as position:
            while isinstance(request, TransferRequest) and _is_same_transfer(request, first):
                try:
                    file = self._find(request, files)
                    cursor = _move(position, file, request.wanted)
                    if not request.has_hashes:
                        self._send_hashes(file, request)
                    self._send_pieces(file, cursor, request)
                except EagleError as error:
                    self._refuse(request, error)
                    return None
                if request.child is not None:
                    file.window.note_child(request.child, cursor.offset)
                request = self._next_request(_pause_s(file, request))
                if file.error is not None:  # another file may have replaced it
                    break
        return request

    def _refuse(self, request: Request, error: EagleError) -> None:
        log.debug("%s: not sent to %s: %s", request.digest, self.peer.host, error)
        self._send_frame(Frame.MISSING, str(error).encode(errors="replace")[:_MAX_TEXT])

    def _find(self, request: TransferRequest, files: Sequence[BlobFile]) -> BlobFile:
        """The file whose span has the request's root. It may still be on its way."""
        common_version(request.versions)
        span = request.root.span
        files = [file for file in files if _is_valid(request, file)]
        if request.only_cached:
            files = [file for file in files if _is_cached(file, request)]
        while True:
            files = [file for file in files if file.error is None]
            unknown = (file for file in files if not file.pieces.has_hashes(span))
            coming = next((file for file in unknown if _may_wait(file, request, span)), None)
            if found := [file for file in files if _has_root(file, request)]:
                return found[0] if len(found) == 1 else _best_for(request.wanted, found)
            if coming is None:
                raise Unavailable("it does not have these pieces")
            self.state.phase = UploadPhase.STARVED
            if not _wait_for_hashes(coming, span):
                self._send_frame(Frame.WAITING)

    def _send_hashes(self, file: BlobFile, request: TransferRequest) -> None:
        hashes = file.pieces.hashes(request.root.span)
        if hashes is None or root_of(hashes) != request.root.hash:
            raise Unavailable("its pieces were replaced")
        self._send_frame(Frame.HASHES, hashes)

    def _send_pieces(self, file: BlobFile, cursor: Cursor, request: Request) -> None:
        """Send all that ``cursor`` has not read, a batch at a time.

        A damaged piece that nobody fetches is refused at once: the receiver's next call repairs it.
        """
        while cursor.offset < cursor.stop:
            self.state.phase = UploadPhase.READING if file.is_verified else UploadPhase.STARVED
            following = ByteRange(cursor.offset, cursor.offset + 1)
            may_be_lost = file.losses > 0 and not file.window.is_coming(following)
            if file.wait_readable(cursor, 0.0 if may_be_lost else WAITING_S).length:
                size = self._traffic.upload.step(self._batch_size(request))
                self._send_batch(file, cursor, size, request)
            elif _may_wait(file, request, following):
                self._send_frame(Frame.WAITING)
            else:
                raise Unavailable(f"it lacks the piece at {cursor.offset}")

    def _batch_size(self, request: Request) -> int:
        """Release 0.2.0 has no records, and takes no larger frames than it has asked for."""
        size = min(request.batch_size or _BATCH_SIZE, MAX_BATCH)
        if self._connection.codec.has_records:
            size = stream_batch_size(size, self._sent, monotonic() - self._began_at)
        capacity = path_capacity(self._connection.socket, _MAX_BATCH_S)
        return size if capacity is None else min(size, capacity)

    def _send_batch(self, file: BlobFile, cursor: Cursor, size: int, request: Request) -> None:
        """Send the next pieces that are here: at most ``size`` bytes, or one piece."""
        read = file.read_unverified if request.accepts_unverified else file.read
        piece_size = file.layout.piece_size
        pieces = max(1, size // piece_size)
        with Buffer() as encoded:
            with Buffer() as plain:
                payload = plain.take(pieces * (piece_size + HASH_SIZE))
                if not (count := len(read(cursor, payload[: pieces * piece_size], 0.0))):
                    return
                run = ByteRange(cursor.offset, cursor.offset + count)
                kind, payload = _frame_of(file, run, payload, request)
                frame = self._connection.codec.encode(kind, payload, encoded)
            self._send_limited(frame)
        self._sent += count
        self._traffic.count_sent(file.digest, self.peer, count)
        self.watch.note_sent(run.start, count)
        file.window.advance(cursor, count)

    def _send_frame(self, kind: Frame, payload: bytes = b"") -> None:
        self._connection.write(self._connection.codec.encode(kind, payload, Buffer()))

    def _send_limited(self, data: memoryview) -> None:
        limit = self._traffic.upload
        while data:
            step = data[: limit.step(len(data))]
            self.state.phase = UploadPhase.LIMITED if limit.rate else UploadPhase.SENDING
            limit.take_blocking(len(step))
            self.state.phase = UploadPhase.SENDING
            self._connection.write(step)
            data = data[len(step) :]

    def _next_request(self, timeout_s: float) -> Request | None:
        """None if no request has begun to arrive in time."""
        if not self._connection.wait_readable(1, timeout_s):
            return None
        codec = self._connection.codec
        head = self._read(codec.request_head_size)
        return codec.decode_request(head, self._read(codec.request_body_size(head)))

    def _read(self, count: int) -> bytes:
        buffer = bytearray(count)
        free = memoryview(buffer)
        while free:
            if received := self._connection.read_into(free):
                free = free[received:]
            elif not self._connection.wait_readable(1, _WHOLE_REQUEST_S):
                raise TimeoutError("its request is incomplete")
        return bytes(buffer)


def _frame_of(
    file: BlobFile, run: ByteRange, payload: memoryview, request: Request
) -> tuple[Frame, memoryview]:
    """``payload`` begins with the bytes of ``run``, and has room for their hashes."""
    if isinstance(request, TransferRequest):
        if not file.is_verified and not _has_root(file, request):
            raise Unavailable("its pieces were replaced")
        return Frame.DATA, payload[: run.length]
    if (hashes := file.pieces.hashes(run)) is None:
        raise Unavailable("its pieces were replaced")
    payload = payload[: run.length + len(hashes)]
    payload[run.length :] = hashes
    return Frame.PIECES, payload


def _move(position: ExitStack, file: BlobFile, wanted: ByteRange) -> Cursor:
    """A cursor in place of the one in ``position``. A window would move on without any."""
    cursor = file.window.cursor(Reading.UPLOAD, wanted)
    position.close()
    return position.enter_context(cursor)


def _pause_s(file: BlobFile, request: TransferRequest) -> float:
    """How long the upload waits for the next request. Meanwhile the blob is evicted last.

    A child whose stripe has more pieces may be waiting for room in its window. A sliding window
    waits for that child by `Window.note_child` instead.
    """
    if request.child is None or file.window.is_sliding:
        return _NEXT_REQUEST_S
    segment = file.layout.at(request.wanted.start)
    is_last = segment.index + request.child.stripes >= len(file.layout.segments)
    return _NEXT_REQUEST_S if is_last and request.wanted.stop == segment.stop else SILENCE_S


def _is_same_transfer(a: TransferRequest, b: TransferRequest) -> bool:
    return (a.digest, a.size, a.child) == (b.digest, b.size, b.child)


def _is_valid(request: TransferRequest, file: BlobFile) -> bool:
    span, wanted = request.root.span, request.wanted
    is_within = span.start <= wanted.start and wanted.stop <= span.stop
    return is_within and file.layout.is_span(span) and file.layout.is_span(wanted)


def _best_for(wanted: ByteRange, files: Sequence[BlobFile]) -> BlobFile:
    """One of several files of a blob, from different origins. A request does not name its origin.

    A window knows the roots of pieces that it has dropped. It moves only by its own uploads.
    """

    def rank(file: BlobFile) -> tuple[bool, bool]:
        return not file.missing(wanted), file.window.awaits_upload(wanted)

    return max(files, key=rank)


def _is_cached(file: BlobFile, request: TransferRequest) -> bool:
    return file.pieces.has_hashes(request.root.span) and not file.missing(request.wanted)


def _may_wait(file: BlobFile, request: Request, run: ByteRange) -> bool:
    """Whether ``run`` is on its way here, and does not depend on the receiver.

    Only a child waits for what comes along a plan. Any other node may be an ancestor in it.
    Nor does another node wait for a window to slide: its own call gets the bytes sooner.
    """
    if not file.window.is_coming(run):
        return False
    is_for_range = isinstance(request, TransferRequest) and request.child is None
    if is_for_range and file.window.is_paused_at(run.start):
        return False
    may_have_plan = not file.is_verified and len(file.layout.segments) > 1
    return not (is_for_range and may_have_plan) or file.window.is_in_ranges(run)


def _wait_for_hashes(file: BlobFile, span: ByteRange) -> bool:
    """Whether a running download gets the hashes of ``span`` within `WAITING_S`; blocks."""
    pieces = file.pieces
    pieces.wait(lambda: pieces.has_hashes(span) or not file.window.is_downloading, WAITING_S)
    return pieces.has_hashes(span)


def _has_root(file: BlobFile, request: TransferRequest) -> bool:
    root = file.pieces.root(request.root.span)
    return file.error is None and root is not None and hmac.compare_digest(root, request.root.hash)
