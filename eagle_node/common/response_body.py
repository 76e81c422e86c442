"""The body of a large HTTP response: its claim on the budget, and the thread that writes it.

A host may have more slow clients than threads, such as the workers of a data loader. So when
threads are short, a response **pauses**: it gives its thread up, and later waits for another one.

- Its client is slow. The thread leaves its last bytes to the event loop, as the **backlog**, and
  the pause lasts until the client has taken them.
- Its origin is slow, and other responses wait for a thread. They take turns.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from concurrent.futures import CancelledError, Future
from contextlib import asynccontextmanager, suppress
from typing import Self

from aiohttp import web

from eagle_node.common.accepted import TcpPace, reset
from eagle_node.common.budget import THREAD_BYTES, Claim, Pace, current_budget
from eagle_node.common.errors import Overloaded
from eagle_node.common.http_server import client_of
from eagle_node.common.layout import MAX_PIECE_SIZE
from eagle_node.common.ranges import ByteRange
from eagle_node.common.thread_socket import ThreadSocket, full_wait_s

log = logging.getLogger(__name__)
_CLAIM = web.RequestKey[Claim]("claim")
_MIN_PAUSED_BYTES = MAX_PIECE_SIZE
"""A paused response counts as so much, or as its backlog. That bounds their number."""
_TLS_COPIES = 2
"""With TLS, OpenSSL's buffer keeps the size of a backlog that has left it."""


@asynccontextmanager
async def sending(
    request: web.BaseRequest, origin: str = "", size: int = THREAD_BYTES
) -> AsyncIterator[None]:
    """Wait until the budget has ``size`` bytes for the response that the block sends.

    If an ``origin`` sets its pace, the client has a share for that origin. Raises `Overloaded`, or
    `ConnectionResetError` after it has ended a response that had begun.
    """
    transport = request.transport
    if transport is None:
        raise ConnectionResetError("the client has gone")
    connection = transport.get_extra_info("socket")
    client = client_of(request)
    host = f"{client} from {origin}" if origin else client
    try:
        async with current_budget().responses.use(host, size, TcpPace(connection)) as claim:
            request[_CLAIM] = claim
            yield
    except Overloaded as error:
        if not request.writer.output_size:
            raise
        raise _ended(request, error) from error


def _ended(request: web.BaseRequest, why: Overloaded) -> ConnectionResetError:
    """Reset the connection of a response that has begun; the error for its handler."""
    log.debug("%s %s: ended for %s: %s", request.method, request.path, client_of(request), why)
    if request.transport is not None:
        reset(request.transport)
    return ConnectionResetError(str(why))


class BodyWriter:
    """Lets threads write the body of a prepared response; an async context manager.

    It is used within `sending`. A thread must return if it finds `has_backlog`. If it finds
    `is_thread_wanted`, it must not wait for more bytes. Its task then calls `pause`.

    The event loop sends the last byte when the block ends. So a client that closes its connection
    at once does not cancel the handler. It raises `ConnectionError` if the client has gone.
    """

    def __init__(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the client has gone")
        self._request = request
        self._transport = transport
        self._response = response
        self._claim = request[_CLAIM]
        self._pool = current_budget().responses
        self._loop = asyncio.get_running_loop()
        self._left = response.content_length or 0
        self._last = b""
        self._sending: Future[None] = Future()
        """The latest write of the event loop. It ends after the earlier ones."""
        self._sending.set_result(None)
        self._backlog_size = 0
        self._is_closed = False
        self._socket: ThreadSocket | None = None
        """None with TLS, which the event loop does."""

    async def __aenter__(self) -> Self:
        has_tls = self._transport.get_extra_info("sslcontext") is not None
        # `drain` must wait for an empty buffer. With TLS, a high mark of 0 would block it for ever.
        self._transport.set_write_buffer_limits(high=int(has_tls), low=0)
        tcp = self._claim.pace  # a response that waits for its origin is not stalled by its client
        self._claim.pace = Pace(tcp.moved, lambda: self.is_writing() and tcp.is_stalled())
        if not has_tls:
            await self._request.writer.drain()
            self._check_connected()
            self._socket = ThreadSocket(self._transport.get_extra_info("socket").dup())
        return self

    async def __aexit__(self, error: object, *_: object) -> None:
        self._is_closed = True
        if self._socket is not None:
            self._socket.close()
        try:
            if error is None:
                if self.has_backlog:
                    await self._give_up_thread(retakes=False)
                await self._response.write_eof(self._last)
        finally:
            self._sending.cancel()
            if not self._transport.is_closing():
                self._transport.set_write_buffer_limits()

    @property
    def has_backlog(self) -> bool:
        """Whether the event loop has bytes that the kernel has not taken yet."""
        return not self._sending.done()

    def is_writing(self) -> bool:
        """Whether bytes wait for the client."""
        return self.has_backlog or (self._socket is not None and self._socket.is_in_use)

    @property
    def is_thread_wanted(self) -> bool:
        """Whether other responses wait for a thread."""
        return self._pool.has_waiters

    async def pause(self) -> None:
        """Wait until there is no backlog, and it is this response's turn for a thread."""
        if self.has_backlog or self.is_thread_wanted:
            await self._give_up_thread(retakes=True)

    def write(self, data: memoryview) -> None:
        """Send bytes, or add them to the backlog; blocks. One thread calls it at a time."""
        if self._is_closed:
            raise ConnectionAbortedError("the response has ended")
        self._left -= len(data)
        if self._left <= 0:
            self._last = bytes(data[-1:])
            data = data[:-1]
        if self.has_backlog:
            self._add_to_backlog(data)
        elif self._socket is None:
            self._add_to_backlog(data)
            self._wait_for_backlog()
        else:
            with self._socket.in_use():
                rest = self._socket.write(data, self._may_leave)
            if rest:
                self._add_to_backlog(rest)

    def send_file(self, descriptor: int, run: ByteRange) -> int:
        """As `ThreadSocket.send_file`, for bytes before the last one. With TLS it sends none."""
        if self._socket is None or self.has_backlog:
            return 0
        with self._socket.in_use():
            count = self._socket.send_file(descriptor, run, self._may_leave)
        self._left -= count
        return count

    def _check_connected(self) -> None:
        if self._transport.is_closing():
            raise ConnectionResetError("the client has gone")

    def _may_leave(self) -> bool:
        """Whether a thread may leave a slow client."""
        return self._pool.is_crowded

    def _add_to_backlog(self, data: memoryview) -> None:
        self._backlog_size = len(data) + (self._backlog_size if self.has_backlog else 0)
        self._sending = asyncio.run_coroutine_threadsafe(self._send(bytes(data)), self._loop)
        if self._is_closed:  # the block has ended meanwhile
            self._sending.cancel()

    def _wait_for_backlog(self) -> None:
        """Block until it is sent, or the client is slow and the thread may leave it."""
        try:
            while self.has_backlog:
                may_leave = self._may_leave()
                with suppress(TimeoutError):
                    self._sending.result(full_wait_s(may_stop=may_leave))
                if may_leave and self.has_backlog:
                    return
            self._sending.result()
        except CancelledError:
            raise ConnectionAbortedError("the response has ended") from None

    async def _send(self, data: bytes) -> None:
        self._check_connected()
        self._transport.write(data)
        del data  # the transport has a copy
        await self._request.writer.drain()

    async def _give_up_thread(self, *, retakes: bool) -> None:
        """Send the backlog. If too many responses have paused, this one keeps its claim."""
        backlog = self._backlog_size if self.has_backlog else 0
        size = max(backlog, _MIN_PAUSED_BYTES) * (_TLS_COPIES if self._socket is None else 1)
        paused = current_budget().paused_responses.try_take(client_of(self._request), size)
        if paused is None:
            await self._send_backlog()
            return
        with paused:
            self._claim.resize(0)
            await self._send_backlog()
            try:
                if retakes:
                    await self._claim.retake(THREAD_BYTES)
            except Overloaded as error:
                raise _ended(self._request, error) from error

    async def _send_backlog(self) -> None:
        while self.has_backlog:
            await asyncio.wrap_future(self._sending)
