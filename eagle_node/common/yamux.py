"""Many byte streams on one connection, by yamux (github.com/hashicorp/yamux, ``spec.md``).

With a cluster key, a new connection costs three round trips and more CPU time than a small blob,
and a pull has dozens of calls open at a time. So two nodes keep one TLS connection, on which they
have agreed on `ALPN`. Each HTTP connection between them is a stream of it. A stream is an asyncio
transport, so aiohttp's client and server use it like any other.

    version (1)  type (1)  flags (2)  stream (4)  length (4)  the bytes of a data frame

Only the client opens streams. As with asyncio's TLS, the end of one direction ends both.
"""

from __future__ import annotations

import asyncio
import enum
import struct
from collections import deque
from collections.abc import Callable
from typing import Any, cast

from eagle_node.common import clock

ALPN = "yamux/1.0.0"
"""Its name in libp2p."""
HEAD = struct.Struct("!BBHII")
WINDOW = 256 << 10
"""Bytes that a stream may send before the other end has read any. The specification fixes it."""
_MAX_DATA = 16 << 10
"""Streams take turns after so many bytes, which fill one TLS record."""
_MAX_UNSENT = 64 << 10
"""A stream's writer is paused above so many bytes, as by asyncio's own transports."""
_LAST_STREAM = 2**32 - 1


class Type(enum.IntEnum):
    """The types of frames. Except in `DATA`, the field for the length holds the frame's value."""

    DATA = 0
    WINDOW_UPDATE = 1
    PING = 2
    GO_AWAY = 3


SYN = 1
ACK = 2
FIN = 4
RST = 8


class ProtocolError(ConnectionError):
    """The other end has sent an impossible frame."""


class Session(asyncio.Protocol):
    """One end of a connection. A server has ``accept``, which makes the protocol of each stream.

    ``on_change`` is called when the session gets its first stream, loses its last one, or ends.
    """

    def __init__(
        self,
        accept: Callable[[], asyncio.Protocol] | None = None,
        on_change: Callable[[Session], None] = lambda _: None,
    ) -> None:
        self._accept = accept
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._streams: dict[int, _Stream] = {}
        self._next_stream = 1
        self._received = bytearray()
        self._frames: list[bytes] = []
        """Frames without data, to be sent."""
        self._senders: dict[_Stream, None] = {}
        """The streams that may have data to send, in the order of their turns."""
        self._is_flush_due = False
        self._is_paused = False
        self._is_going_away = False
        self._heard_at = clock.now()
        self._pinged_at: float | None = None
        """None if anything has arrived since the last ping."""
        self.is_closed = False

    @property
    def has_streams(self) -> bool:
        """Whether any stream is open."""
        return bool(self._streams)

    @property
    def takes_streams(self) -> bool:
        """Whether a client may `open` another stream."""
        return not (self.is_closed or self._is_going_away or self._next_stream > _LAST_STREAM)

    @property
    def quiet_s(self) -> float:
        """Seconds for which nothing has arrived."""
        return clock.now() - self._heard_at

    @property
    def unanswered_s(self) -> float:
        """Seconds for which nothing has arrived after a `ping`."""
        return 0.0 if self._pinged_at is None else clock.now() - self._pinged_at

    def ping(self) -> None:
        """Ask the other end for a sign of life, unless it still owes one."""
        if self._pinged_at is None:
            self._pinged_at = clock.now()
            self.send(Type.PING, SYN, 0)

    def open(self, protocol: asyncio.Protocol) -> None:
        """Connect ``protocol`` to a new stream. That takes no round trip."""
        number = self._next_stream
        self._next_stream += 2
        self.send(Type.WINDOW_UPDATE, SYN, number)
        self._connect(number, protocol)

    def go_away(self) -> None:
        """The client opens no more streams, and closes the connection after the last one."""
        if self._accept is not None and not self._is_going_away:
            self.send(Type.GO_AWAY, 0, 0)
        self._is_going_away = True
        if self._accept is None and not self._streams:
            self.abort()

    def abort(self, error: Exception | None = None) -> None:
        """End the connection and all streams at once. Their protocols get ``error``."""
        if not self.is_closed:
            self.transport.abort()
            self.connection_lost(error)

    # What asyncio calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The session begins."""
        self.transport = cast(asyncio.Transport, transport)
        self._on_change(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """End all streams."""
        if self.is_closed:
            return
        self.is_closed = True
        for stream in list(self._streams.values()):
            stream.note_loss(exc)
        self._senders.clear()
        self._on_change(self)

    def data_received(self, data: bytes) -> None:
        """Handle the complete frames. An impossible one ends the session."""
        self._heard_at = clock.now()
        self._pinged_at = None
        self._received += data
        try:
            while not self.is_closed and self._take_frame():
                pass
        except ProtocolError as error:
            self.abort(error)

    def pause_writing(self) -> None:
        """Data waits in its streams. A client that reads nothing cannot ask for more either."""
        self._is_paused = True
        if self._accept is not None:
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        """The connection takes data again."""
        self._is_paused = False
        if self._accept is not None and not self.is_closed:
            self.transport.resume_reading()
        self._flush_soon()

    # What streams call

    def send(self, kind: Type, flags: int, stream: int, value: int = 0) -> None:
        """Send a frame without data."""
        self._frames.append(HEAD.pack(0, kind, flags, stream, value))
        self._flush_soon()

    def give_turn(self, stream: _Stream) -> None:
        """``stream`` may have data to send."""
        self._senders[stream] = None
        self._flush_soon()

    def forget(self, stream: _Stream, *, is_own_decision: bool) -> None:
        """``stream`` has ended. A server that closes its last one wants to be rid of the client."""
        if self._streams.pop(stream.number, None) is None or self._streams or self.is_closed:
            return
        is_server = self._accept is not None
        if is_own_decision if is_server else self._is_going_away:
            self._loop.call_soon(self.go_away)
        self._on_change(self)

    # Receiving

    def _take_frame(self) -> bool:
        """Handle the first frame, if all of it has arrived."""
        if len(self._received) < HEAD.size:
            return False
        version, kind, flags, number, value = HEAD.unpack_from(self._received)
        length = value if kind == Type.DATA else 0
        if version != 0 or kind > Type.GO_AWAY or length > WINDOW:
            raise ProtocolError("it sent a frame that yamux does not have")
        if len(self._received) < (stop := HEAD.size + length):
            return False
        data = bytes(self._received[HEAD.size : stop])
        del self._received[:stop]
        if kind == Type.GO_AWAY:
            self.go_away()
        elif kind == Type.PING:
            if flags & SYN:
                self.send(Type.PING, ACK, 0, value)
        else:
            self._pass_to_stream(number, flags, data, credit=value - length)
        return True

    def _pass_to_stream(self, number: int, flags: int, data: bytes, *, credit: int) -> None:
        if flags & SYN:
            if self._accept is None or number in self._streams:
                raise ProtocolError(f"it cannot open stream {number}")
            self.send(Type.WINDOW_UPDATE, ACK, number)
            self._connect(number, self._accept())
        if (stream := self._streams.get(number)) is None:
            return  # this end has closed it meanwhile
        if credit:
            stream.note_credit(credit)
        if data:
            stream.note_data(data)
        if flags & RST:
            stream.note_loss(ConnectionResetError("it reset the stream"))
        elif flags & FIN:
            self.send(Type.WINDOW_UPDATE, FIN, number)
            stream.note_eof()

    def _connect(self, number: int, protocol: asyncio.Protocol) -> None:
        stream = _Stream(self, number, protocol)
        self._streams[number] = stream
        if len(self._streams) == 1:
            self._on_change(self)
        protocol.connection_made(stream)

    # Sending

    def _flush_soon(self) -> None:
        """All frames of one turn of the event loop share a TLS record and a system call."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        while (self._frames or (self._senders and not self._is_paused)) and not self.is_closed:
            frames = self._frames
            self._frames = []
            if not self._is_paused:
                senders = self._senders
                self._senders = {}
                frames += [each.take_frame() for each in senders]
            if data := b"".join(frames):
                self.transport.write(data)
        self._is_flush_due = False


def is_going_away(transport: asyncio.BaseTransport | None) -> bool:
    """Whether ``transport`` is a stream of a session that takes no new ones."""
    return isinstance(transport, _Stream) and transport.is_going_away


class _Stream(asyncio.Transport):
    """The transport of ``protocol``. Its extra information is that of the whole connection."""

    def __init__(self, session: Session, number: int, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self.number = number
        self._session = session
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._unsent = bytearray()
        self._credit = WINDOW
        """Bytes that the other end takes."""
        self._unread: deque[bytes] = deque()
        self._window = WINDOW
        """Bytes that the other end may send."""
        self._is_reading = True
        self._is_writer_paused = False
        self._is_closing = False
        self._is_at_eof = False
        self._has_ended = False

    @property
    def is_going_away(self) -> bool:
        return not self._session.takes_streams

    # What its protocol calls, as `asyncio.Transport` describes it

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if self._session.is_closed:
            return default
        return self._session.transport.get_extra_info(name, default)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing:
            return
        self._unsent += data
        self._session.give_turn(self)
        if len(self._unsent) > _MAX_UNSENT and not self._is_writer_paused:
            self._is_writer_paused = True
            self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        if not self._is_reading:
            self._is_reading = True
            self._loop.call_soon(self._deliver)

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._unread.clear()
            if self._is_at_eof:
                self._unsent.clear()  # nobody would give credit for it
            self._session.give_turn(self)

    def abort(self) -> None:
        if not self._has_ended:
            self._session.send(Type.WINDOW_UPDATE, RST, self.number)
            self._end(None, is_own_decision=True)

    # What its session calls

    def take_frame(self) -> bytes:
        """The next frame with data or the end; empty if there is none, or no credit for it."""
        if self._has_ended:
            return b""
        data = self._unsent[: min(self._credit, _MAX_DATA)]
        del self._unsent[: len(data)]
        self._credit -= len(data)
        is_last = self._is_closing and not self._unsent
        if is_last:
            self._end(None, is_own_decision=True)
        elif self._unsent and self._credit:
            self._session.give_turn(self)
        elif not self._unsent and self._is_writer_paused:
            self._is_writer_paused = False
            self._protocol.resume_writing()
        if not (data or is_last):
            return b""
        return HEAD.pack(0, Type.DATA, FIN if is_last else 0, self.number, len(data)) + data

    def note_credit(self, count: int) -> None:
        """The other end takes ``count`` more bytes."""
        self._credit += count
        self._session.give_turn(self)

    def note_data(self, data: bytes) -> None:
        """Bytes have arrived. Raises `ProtocolError` if the window has no room for them."""
        if len(data) > self._window:
            raise ProtocolError(f"it sent more on stream {self.number} than it may")
        self._window -= len(data)
        if not self._is_closing:
            self._unread.append(data)
            self._deliver()

    def note_eof(self) -> None:
        """The other end has closed it. It ends once its protocol has read the rest."""
        self._is_at_eof = True
        self._deliver()

    def note_loss(self, error: Exception | None) -> None:
        """The other end has reset it, or the connection has ended."""
        self._end(error, is_own_decision=False)

    def _deliver(self) -> None:
        while self._unread and self._is_reading:
            self._protocol.data_received(self._unread.popleft())
        if self._is_at_eof and not self._unread:
            self._end(None, is_own_decision=False)
        elif self._is_reading and self._window <= WINDOW // 2 and not self._is_closing:
            self._session.send(Type.WINDOW_UPDATE, 0, self.number, WINDOW - self._window)
            self._window = WINDOW

    def _end(self, error: Exception | None, *, is_own_decision: bool) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        self._is_closing = True
        self._unsent.clear()
        self._unread.clear()
        self._session.forget(self, is_own_decision=is_own_decision)
        self._loop.call_soon(self._protocol.connection_lost, error)
