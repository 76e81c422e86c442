"""Sends pieces to peers, also while they arrive here. Each piece is verified before it leaves.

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
from eagle_node.cache.hashes import root_of
from eagle_node.cache.window import Cursor, Reading
from eagle_node.common.accepted import TcpPace, host_of, limit_unread_time, unproven
from eagle_node.common.budget import THREAD_BYTES, current_budget
from eagle_node.common.errors import EagleError, Overloaded, Unavailable
from eagle_node.common.http_server import listener_limits
from eagle_node.common.net import Address, peer_address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.thread_socket import ThreadSocket
from eagle_node.common.threads import start_thread
from eagle_node.common.wire import common_version
from eagle_node.peer.lag import LagReporter, UploadWatch
from eagle_node.peer.protocol import FRAME_HEAD, WAITING_S, Frame, TransferRequest
from eagle_node.peer.traffic import PeerTraffic, UploadPhase, UploadState
from eagle_node.security.certificates import NodeIdentity

log = logging.getLogger(__name__)
_NEXT_REQUEST_S = 0.3
"""A thread waits so long for the next request."""
_MAX_TEXT = 200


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
        connection = ThreadSocket(accepted)
        upload = _Upload(connection, peer, self._traffic, UploadWatch(self._reporter))
        self._connections.opened(task, host, task.cancel)
        try:
            if self._identity is not None:
                async with unproven(accepted):
                    context = self._identity.current_context(server=True)
                    await connection.start_tls(context, server=True)
            while True:
                data = await connection.read(TransferRequest.LAYOUT.size)
                request: TransferRequest | None = TransferRequest.decode(data)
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

    async def _answer(self, upload: _Upload, request: TransferRequest) -> TransferRequest | None:
        """Answer requests for one blob. Returns the first one for another."""
        handles = await self._cache.open_for_upload(request.digest, request.size)
        files = [each.file for each in handles]
        try:
            upload.watch.follow(request, files)
            if request.child is not None:
                upload.state.child = request.child.node_id
                self._traffic.uploads.add(upload.state)
            return await start_thread(upload.run, request, files)
        finally:
            self._traffic.uploads.discard(upload.state)
            for handle in handles:
                handle.close()


class _Upload:
    """One connection's side of the protocol. Its methods block, and raise `OSError`."""

    def __init__(
        self,
        connection: ThreadSocket,
        peer: Address,
        traffic: PeerTraffic,
        watch: UploadWatch,
    ) -> None:
        self.watch = watch
        self.state = UploadState()
        self._connection = connection
        self.peer = peer
        self._traffic = traffic

    def run(self, first: TransferRequest, files: Sequence[BlobFile]) -> TransferRequest | None:
        """Answer requests while they follow each other. Returns one for another blob or stripe."""
        request: TransferRequest | None = first
        buffer = memoryview(b"")
        with self._connection.in_use(), ExitStack() as position:
            while request and _is_same_transfer(request, first):
                try:
                    file = self._find(request, files)
                    if len(buffer) < (size := FRAME_HEAD.size + file.buffer_size(request.wanted)):
                        buffer = memoryview(bytearray(size))
                    cursor = file.window.cursor(Reading.UPLOAD, request.wanted)
                    position.close()  # only now, or a window would move on between two requests
                    self._send(file, position.enter_context(cursor), request, buffer)
                except EagleError as error:
                    log.debug("%s: not sent to %s: %s", request.digest, self.peer.host, error)
                    self._send_frame(Frame.MISSING, str(error).encode(errors="replace")[:_MAX_TEXT])
                    return None
                request = self._next_request()
        return request

    def _find(self, request: TransferRequest, files: Sequence[BlobFile]) -> BlobFile:
        """The file whose span has the request's root. It may still be on its way."""
        common_version(request.versions)
        span = request.root.span
        files = [file for file in files if _is_valid(request, file)]
        while True:
            files = [file for file in files if file.error is None]
            unknown = (file for file in files if file.pieces.hashes(span) is None)
            coming = next((file for file in unknown if file.window.is_coming(span)), None)
            for file in files:
                if _has_root(file, request):
                    return file
            if coming is None:
                raise Unavailable("it does not have these pieces")
            self.state.phase = UploadPhase.STARVED
            if not _wait_for_hashes(coming, span):
                self._send_frame(Frame.WAITING)

    def _send(
        self, file: BlobFile, cursor: Cursor, request: TransferRequest, buffer: memoryview
    ) -> None:
        if not request.has_hashes:
            hashes = file.pieces.hashes(request.root.span)
            if hashes is None or root_of(hashes) != request.root.hash:
                raise Unavailable("its pieces were replaced")
            self._send_frame(Frame.HASHES, hashes)
        while cursor.unread.length:
            self.state.phase = UploadPhase.READING if file.is_verified else UploadPhase.STARVED
            if data := file.read(cursor, buffer[FRAME_HEAD.size :], WAITING_S):
                if not file.is_verified and not _has_root(file, request):
                    raise Unavailable("its pieces were replaced")
                FRAME_HEAD.pack_into(buffer, 0, Frame.DATA, len(data))
                self._write_limited(buffer[: FRAME_HEAD.size + len(data)])
                self._traffic.count_sent(file.digest, self.peer, len(data))
                self.watch.note_sent(cursor.offset, len(data))
                file.window.advance(cursor, len(data))
            elif file.window.is_coming(ByteRange(cursor.offset, cursor.offset + 1)):
                self._send_frame(Frame.WAITING)
            else:
                raise Unavailable(f"it lacks the piece at {cursor.offset}")

    def _send_frame(self, kind: Frame, payload: bytes = b"") -> None:
        self._connection.write(FRAME_HEAD.pack(kind, len(payload)) + payload)

    def _write_limited(self, data: memoryview) -> None:
        limit = self._traffic.upload
        while data:
            step = data[: limit.step(len(data))]
            self.state.phase = UploadPhase.LIMITED if limit.rate else UploadPhase.SENDING
            limit.take_blocking(len(step))
            self.state.phase = UploadPhase.SENDING
            self._connection.write(step)
            data = data[len(step) :]

    def _next_request(self) -> TransferRequest | None:
        """None if no request has begun to arrive soon."""
        buffer = memoryview(bytearray(TransferRequest.LAYOUT.size))
        filled = 0
        while filled < len(buffer):
            if count := self._connection.read_into(buffer[filled:]):
                filled += count
            elif not self._connection.wait_readable(1, 10.0 if filled else _NEXT_REQUEST_S):
                if filled:
                    raise TimeoutError("its request is incomplete")
                return None
        return TransferRequest.decode(bytes(buffer))


def _is_same_transfer(a: TransferRequest, b: TransferRequest) -> bool:
    return (a.digest, a.size, a.child) == (b.digest, b.size, b.child)


def _is_valid(request: TransferRequest, file: BlobFile) -> bool:
    span, wanted = request.root.span, request.wanted
    is_within = span.start <= wanted.start and wanted.stop <= span.stop
    return is_within and file.layout.is_span(span) and file.layout.is_span(wanted)


def _wait_for_hashes(file: BlobFile, span: ByteRange) -> bool:
    """Whether a running download gets the hashes of ``span`` within `WAITING_S`; blocks."""
    pieces = file.pieces
    pieces.wait(lambda: pieces.has_hashes(span) or not file.window.is_downloading, WAITING_S)
    return pieces.has_hashes(span)


def _has_root(file: BlobFile, request: TransferRequest) -> bool:
    root = file.pieces.root(request.root.span)
    return file.error is None and root is not None and hmac.compare_digest(root, request.root.hash)
