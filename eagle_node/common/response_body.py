"""The body of a large HTTP response: its claim on the budget, and the thread that writes it.

A thread waits for a slow client only while the budget has many threads left. Otherwise it leaves
its last bytes to the event loop, as the response's **backlog**, and the claim shrinks until the
client has taken them. So a host can have more slow clients than threads, such as the workers of a
data loader.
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
from eagle_node.common.budget import THREAD_BYTES, Claim, current_budget
from eagle_node.common.errors import Overloaded
from eagle_node.common.http_server import client_of
from eagle_node.common.layout import MAX_PIECE_SIZE
from eagle_node.common.ranges import ByteRange
from eagle_node.common.thread_socket import ThreadSocket, full_wait_s

log = logging.getLogger(__name__)
_CLAIM = web.RequestKey[Claim]("claim")
_MAX_BACKLOG = 2 * MAX_PIECE_SIZE
"""Bytes of a backlog, and of its claim. The threads of a crowded pool read a piece at a time."""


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

    It is used within `sending`. A thread that finds `has_backlog` must return, and its task must
    call `drain` before the next one starts.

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
        if self._transport.get_extra_info("sslcontext") is None:
            self._transport.set_write_buffer_limits(high=0)  # so a drain empties the buffer
            await self._request.writer.drain()
            if self._transport.is_closing():
                raise ConnectionResetError("the client has gone")
            self._socket = ThreadSocket(self._transport.get_extra_info("socket").dup())
        return self

    async def __aexit__(self, error: object, *_: object) -> None:
        self._is_closed = True
        if self._socket is not None:
            self._socket.close()
        try:
            if error is None:
                await self._send_backlog()
                await self._response.write_eof(self._last)
        finally:
            self._sending.cancel()
            if self._socket is not None and not self._transport.is_closing():
                self._transport.set_write_buffer_limits()

    @property
    def has_backlog(self) -> bool:
        """Whether the event loop has bytes that the kernel has not taken yet."""
        return not self._sending.done()

    def is_writing(self) -> bool:
        """Whether bytes wait for the client."""
        return self.has_backlog or (self._socket is not None and self._socket.is_in_use)

    async def drain(self) -> None:
        """Wait until there is no backlog, and then until the budget has a thread again."""
        if not self.has_backlog:
            return
        await self._send_backlog()
        try:
            await self._claim.retake(THREAD_BYTES)
        except Overloaded as error:
            raise _ended(self._request, error) from error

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
            if self._backlog_size > _MAX_BACKLOG:
                self._wait_for_backlog()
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
            count = self._socket.send_file(descriptor, run, lambda: self._pool.is_crowded)
        self._left -= count
        return count

    def _may_leave(self, size: int) -> bool:
        """Whether a thread may leave a backlog of ``size`` bytes."""
        return size <= _MAX_BACKLOG and self._pool.is_crowded

    def _add_to_backlog(self, data: memoryview) -> None:
        self._backlog_size = len(data) + (self._backlog_size if self.has_backlog else 0)
        self._sending = asyncio.run_coroutine_threadsafe(self._send(bytes(data)), self._loop)
        if self._is_closed:  # the block has ended meanwhile
            self._sending.cancel()

    def _wait_for_backlog(self) -> None:
        """Block until it is sent, or the client is slow and the thread may leave it."""
        try:
            while self.has_backlog:
                may_leave = self._may_leave(self._backlog_size)
                with suppress(TimeoutError):
                    self._sending.result(full_wait_s(may_stop=may_leave))
                if may_leave and self.has_backlog:
                    return
            self._sending.result()
        except CancelledError:
            raise ConnectionAbortedError("the response has ended") from None

    async def _send(self, data: bytes) -> None:
        await self._response.write(data)
        await self._request.writer.drain()

    async def _send_backlog(self) -> None:
        while self.has_backlog:
            self._claim.resize(_MAX_BACKLOG)
            await asyncio.wrap_future(self._sending)
