"""A connection that a thread uses, and that the event loop may close at any time."""

from __future__ import annotations

import asyncio
import os
import select
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Self

from eagle_node.common.ranges import ByteRange

_POLL_S = 0.5
"""A thread notices `ThreadSocket.close` within this time."""
_SLOW_READER_S = 0.05
"""A reader is slow if its connection stays full for so long."""
_SEND_TIMEOUT = struct.pack("ll", *divmod(int(_POLL_S * 1e6), 1_000_000))
"""The same as a ``timeval``."""
_TLS_RECORD = 17 << 10
"""OpenSSL may hold so many bytes of an incomplete record (RFC 8446 section 5.2)."""
_IDLE_S = 15.0
"""An unused connection is kept for so long. Servers keep theirs longer."""
_MAX_IDLE = 64


class EndOfStream(ConnectionResetError):
    """The other end has closed the connection."""


def full_wait_s(*, may_stop: bool) -> float:
    """How long a thread waits for a full connection, until it stops writing or looks again."""
    return _SLOW_READER_S if may_stop else _POLL_S


def _never() -> bool:
    return False


def _call[T](operation: Callable[..., T], *arguments: object) -> T:
    """The result of a socket's method. Its failure does not outlast the call.

    With OpenSSL 3.4 and later, Python may leave a failed system call in the thread's error queue.
    Then all TLS connections of that thread raise the same error (CPython issue 148594).
    """
    try:
        return operation(*arguments)
    except (BlockingIOError, ssl.SSLError):
        raise
    except OSError:
        # Python has no ERR_clear_error, but calls it for each new TLS connection.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="localhost")
        raise


class ThreadSocket:
    """Takes over a non-blocking socket, with or without TLS; a context manager that closes it.

    One thread or task uses it at a time, a thread within `in_use`. All methods raise `OSError`.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._lock = threading.Lock()
        self._is_in_use = False
        self._is_closed = False
        self._low_water = 1
        self._no_wait = 0
        """The flags with which a call returns at once. TLS takes none."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_in_use(self) -> bool:
        """Whether a thread is within `in_use`."""
        return self._is_in_use

    @property
    def is_closed(self) -> bool:
        """Whether this node has closed it."""
        return self._is_closed

    @property
    def peer(self) -> tuple[object, ...] | None:
        """The socket address of the other end; None once that has reset the connection."""
        with suppress(OSError):
            return tuple(self.socket.getpeername())
        return None

    def close(self) -> None:
        """Close it now, or as soon as its thread has noticed."""
        with self._lock:
            self._is_closed = True
            if not self._is_in_use:
                self.socket.close()

    def abort(self) -> None:
        """End the connection at once, and close it."""
        with self._lock, suppress(OSError):
            # `ssl.SSLSocket.shutdown` would switch TLS off while the thread still sends.
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)
        self.close()

    def read_into(self, buffer: memoryview) -> int:
        """Read what has arrived, which may be nothing. The end raises `EndOfStream`."""
        try:
            count = _call(self.socket.recv_into, buffer, len(buffer), self._no_wait)
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return 0
        if not count:
            raise EndOfStream("it closed the connection")
        return count

    # For the event loop

    async def start_tls(
        self, context: ssl.SSLContext, *, server: bool, name: str | None = None
    ) -> None:
        """Make the TLS handshake. A client may expect a host ``name``."""
        secure = context.wrap_socket(
            self.socket, server, do_handshake_on_connect=False, server_hostname=name
        )
        self.socket = secure
        await self._when_ready(secure.do_handshake)

    def leave_tls(self) -> None:
        """Go on with the bare TCP connection. OpenSSL reads no byte beyond a record.

        The socket becomes blocking, so a `write` to a full link is one system call.
        """
        self.socket = socket.socket(fileno=self.socket.detach())
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _SEND_TIMEOUT)
        self.socket.setblocking(True)
        self._no_wait = socket.MSG_DONTWAIT

    async def read(self, count: int) -> bytes:
        """Read exactly ``count`` bytes."""
        data = b""
        while len(data) < count:
            data += await self.read_some(count - len(data))
        return data

    async def read_some(self, limit: int) -> bytes:
        """Read at least one byte, and at most ``limit``."""
        buffer = memoryview(bytearray(limit))
        self._set_low_water(1)
        while not (count := self.read_into(buffer)):
            await self._ready(is_reading=True)
        return bytes(buffer[:count])

    async def send(self, data: bytes) -> None:
        """Wait until the kernel has taken all of ``data``."""
        while data:
            try:
                data = data[_call(self.socket.send, data, self._no_wait) :]
            except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError):
                await self._ready(is_reading=False)

    async def _when_ready[T](self, attempt: Callable[[], T]) -> T:
        while True:
            try:
                return _call(attempt)
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                is_reading = isinstance(error, ssl.SSLWantReadError)
            await self._ready(is_reading=is_reading)

    async def _ready(self, *, is_reading: bool) -> None:
        loop = asyncio.get_running_loop()
        ready = asyncio.Event()
        number = self.socket.fileno()
        (loop.add_reader if is_reading else loop.add_writer)(number, ready.set)
        try:
            await ready.wait()
        finally:
            (loop.remove_reader if is_reading else loop.remove_writer)(number)

    # For threads

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """The socket stays open during the block, so no other file can get its descriptor."""
        with self._lock:
            self._check_open()
            self._is_in_use = True
        try:
            yield
        finally:
            with self._lock:
                self._is_in_use = False
                if self._is_closed:
                    self.socket.close()

    def wait_readable(self, count: int, timeout_s: float) -> bool:
        """Block until about ``count`` bytes have arrived, or the end; False at the timeout.

        The kernel wakes the thread once, not for each packet (``SO_RCVLOWAT``, socket(7)).
        """
        if isinstance(self.socket, ssl.SSLSocket):
            if self.socket.pending():
                return True
            count -= _TLS_RECORD
        self._set_low_water(max(1, count))
        return self._poll(select.POLLIN, timeout_s)

    def write(self, data: bytes | memoryview, may_stop: Callable[[], bool] = _never) -> memoryview:
        """Block until the kernel has taken all of ``data``; returns the bytes that are left.

        It stops early only if the reader is slow, and ``may_stop()`` is true.
        """
        left = memoryview(data)
        while left:
            self._check_open()
            try:
                left = left[_call(self.socket.send, left) :]
            except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError):
                if not self._wait_writable(may_stop=may_stop()):
                    break
        return left

    def send_file(
        self, descriptor: int, run: ByteRange, may_stop: Callable[[], bool] = _never
    ) -> int:
        """As `write` without TLS, for bytes of a file; the kernel does not copy them.

        Returns their number, which is lower if it has stopped, or cannot read the file that way.
        """
        offset = run.start
        while offset < run.stop:
            try:
                count = os.sendfile(self.socket.fileno(), descriptor, offset, run.stop - offset)
            except BlockingIOError:
                if self._wait_writable(may_stop=may_stop()):
                    continue
                break
            except OSError:  # if it is the socket's, the next write fails too
                break
            if not count:
                break
            offset += count
        return offset - run.start

    def _wait_writable(self, *, may_stop: bool) -> bool:
        """Whether to go on writing."""
        return self._poll(select.POLLOUT, full_wait_s(may_stop=may_stop)) or not may_stop

    def _set_low_water(self, count: int) -> None:
        if count != self._low_water:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
            self._low_water = count

    def _poll(self, events: int, timeout_s: float) -> bool:
        self._check_open()
        poll = select.poll()
        poll.register(self.socket, events)
        return bool(poll.poll(timeout_s * 1000))

    def _check_open(self) -> None:
        if self._is_closed:
            raise ConnectionAbortedError("the connection was closed")


class IdleConnections[K: Hashable, S: ThreadSocket]:
    """Unused connections, by what they lead to. It belongs to the event loop."""

    def __init__(self) -> None:
        self._idle: dict[S, tuple[K, asyncio.TimerHandle]] = {}

    def keep(self, key: K, connection: S) -> None:
        """Keep ``connection`` for a while, or close it if there are too many."""
        if len(self._idle) >= _MAX_IDLE:
            connection.abort()
            return
        timer = asyncio.get_running_loop().call_later(_IDLE_S, self._close, connection)
        self._idle[connection] = key, timer

    def take(self, key: K) -> S | None:
        """The latest connection that the other end has not closed."""
        for connection, (kept_for, timer) in reversed(list(self._idle.items())):
            if kept_for == key:
                if not connection.wait_readable(1, 0):
                    timer.cancel()
                    del self._idle[connection]
                    return connection
                self._close(connection)
        return None

    def close(self) -> None:
        """Close all of them."""
        for connection in list(self._idle):
            self._close(connection)

    def _close(self, connection: S) -> None:
        _, timer = self._idle.pop(connection)
        timer.cancel()
        connection.close()
