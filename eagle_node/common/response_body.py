"""The body of a large HTTP response: its claim on the budget, and the thread that writes it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from concurrent.futures import CancelledError, Future
from contextlib import asynccontextmanager
from typing import Self

from aiohttp import web

from eagle_node.common.accepted import (
    TcpPace,
    reset,
)
from eagle_node.common.budget import THREAD_BYTES, current_budget
from eagle_node.common.errors import Overloaded
from eagle_node.common.http_server import client_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.thread_socket import ThreadSocket

log = logging.getLogger(__name__)
_FLUSH_S = 0.005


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
        async with current_budget().responses.use(host, size, TcpPace(connection)):
            yield
    except Overloaded as error:
        if not request.writer.output_size:
            raise
        log.debug("%s %s: ended for %s: %s", request.method, request.path, client, error)
        if request.transport is not None:
            reset(transport)
        raise ConnectionResetError(str(error)) from error


class BodyWriter:
    """Lets threads write the body of a prepared response; an async context manager.

    The event loop sends the last byte when the block ends. So a client that closes its connection
    at once does not cancel the handler. It raises `ConnectionError` if the client has gone.
    """

    def __init__(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the client has gone")
        self._transport = transport
        self._response = response
        self._loop = asyncio.get_running_loop()
        self._left = response.content_length or 0
        self._last = b""
        self._writing: Future[None] = Future()
        self._is_closed = False
        self._socket: ThreadSocket | None = None
        """None with TLS, which the event loop does."""

    async def __aenter__(self) -> Self:
        if self._transport.get_extra_info("sslcontext") is None:
            while self._transport.get_write_buffer_size():  # noqa: ASYNC110 - asyncio has no event
                await asyncio.sleep(_FLUSH_S)
            self._socket = ThreadSocket(self._transport.get_extra_info("socket").dup())
        return self

    async def __aexit__(self, error: object, *_: object) -> None:
        self._is_closed = True
        self._writing.cancel()
        if self._socket is not None:
            self._socket.close()
        if error is None:
            await self._response.write_eof(self._last)

    def write(self, data: memoryview) -> None:
        """Send bytes; blocks. One thread calls it at a time."""
        if self._is_closed:
            raise ConnectionAbortedError("the response has ended")
        self._left -= len(data)
        if self._left <= 0:
            self._last = bytes(data[-1:])
            data = data[:-1]
        if self._socket is None:
            self._write_encrypted(bytes(data))
        else:
            with self._socket.in_use():
                self._socket.write(data)

    def send_file(self, descriptor: int, run: ByteRange) -> int:
        """As `ThreadSocket.send_file`, for bytes before the last one. With TLS it sends none."""
        if self._socket is None:
            return 0
        with self._socket.in_use():
            count = self._socket.send_file(descriptor, run)
        self._left -= count
        return count

    def _write_encrypted(self, data: bytes) -> None:
        self._writing = asyncio.run_coroutine_threadsafe(self._response.write(data), self._loop)
        if self._is_closed:  # the block has ended meanwhile
            self._writing.cancel()
        try:
            self._writing.result()
        except CancelledError:
            raise ConnectionAbortedError("the response has ended") from None
