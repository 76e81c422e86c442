"""Reads a range from an origin in a thread, and resumes it where it breaks off."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Self

from eagle_node.common import clock
from eagle_node.common.budget import THREAD_BYTES, Pace, current_budget
from eagle_node.common.buffers import Buffer
from eagle_node.common.errors import Denied, EagleError, NoResponse, SizeMismatch, Unavailable
from eagle_node.common.tasks import monotonic
from eagle_node.common.threads import start_thread
from eagle_node.registry.responses import RangesNotSupported, RequestedRange
from eagle_node.upstream.interface import ByteSource, ByteStream

log = logging.getLogger(__name__)
MAX_LIMITED_S = 10.0
"""The longest ``Retry-After`` that a running download waits for. Clients wait at least 30 s."""
_RETRIES_AT_START = 1
"""Retries before the size is known. They are few, because another source may work."""
_FIRST_PAUSE_S = 0.2
"""The pause before the first retry. It is short, because most responses break off only once."""
_MAX_PAUSE_S = 5.0
"""Pauses double up to this one, so several retries fit into the 30 s that clients wait."""
_TURN_S = 0.5
"""The thread returns to its task after this time, so that a prefetch pauses soon."""
_RATE_KNOWN_S = 2.0
"""An origin's rate is known after it was waited for so long. A parallel range is meant to take that
time, so a short pause of the origin makes no straggler."""
InThread = Callable[..., Awaitable[None]]
_Write = Callable[[memoryview], object]
_Claim = Callable[[int], int]


class ResumingStream:
    """A range of a blob; an async context manager.

    Entering waits for the first response. If that ignores the range, the stream is the whole blob.
    Raises `Denied`, or `Unavailable` after ``retries`` in a row without a byte.
    """

    def __init__(
        self,
        source: ByteSource,
        wanted: RequestedRange,
        *,
        size: int | None,
        retries: int,
        subject: str,
        origin: str = "",
    ) -> None:
        """``origin`` is the host whose share of the budget its thread uses."""
        self._origin = origin
        self._source = source
        self._size = size
        self.retries = retries
        self._subject = subject
        self._stop = wanted.stop
        self.offset = wanted.start
        """Of the next byte that `copy` passes on. It moves before each ``write``."""
        self._received = 0
        self._waited_s = 0.0
        self._waits_since: float | None = clock.now()
        """None while this node handles bytes. That time does not count against the origin."""
        self.has_ranges = True
        self._failures = 0
        self._kept = b""
        """The filled bytes, between two turns of the thread."""
        self._filled = 0
        """Bytes at the buffer's start that are less than a unit, or could not be claimed."""
        self._skip = 0
        """Bytes at the response's start that an earlier one has had."""
        self._response: ByteStream | None = None
        self._error: Unavailable | None = None
        """What has ended the response. Errors of a ``write`` are not resumed."""
        self._responses = self._resumed()

    async def __aenter__(self) -> Self:
        self._response = await anext(self._responses)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._responses.aclose()

    @property
    def size(self) -> int:
        """Bytes of the whole blob."""
        assert self._size is not None
        return self._size

    @property
    def stop(self) -> int:
        """Where the stream ends."""
        return self._stop or self.size

    def offset_after(self, seconds: float) -> int:
        """Where it will be at the origin's rate so far; at its end, while that rate is not known.

        A stream that only this node holds up has a full socket, which would be lost with its range.
        """
        waited_s = self._waited_s + self._current_wait_s()
        if waited_s < _RATE_KNOWN_S:
            return self.stop
        return min(self.stop, self.offset + int(self._received / waited_s * seconds))

    async def copy(
        self,
        count: int,
        write: _Write,
        *,
        unit: int = 1,
        claim: _Claim = lambda arrived: arrived,
        in_thread: InThread = start_thread,
    ) -> None:
        """Pass on up to ``count`` bytes: those that arrive soon. Also raises what ``write`` raises.

        A thread calls ``write`` with whole units, but for the last of the ``count`` bytes; it must
        keep no view of them. Before that, ``claim`` gets their number, and returns how many may be
        written. If those are fewer, the others are kept for the next call.

        Each call takes its turn in the budget, which may end it with `Overloaded`.
        """
        pace = Pace(lambda: self._received)
        pool = current_budget().downloads
        async with pool.use(self._origin, THREAD_BYTES, pace):
            size = max(len(self._kept), pool.buffer_size(count))
            await in_thread(self._take_turn, size, count, write, unit, claim)
        if (error := self._error) is not None:
            self._error = None
            self._response = await self._responses.athrow(error)

    def _take_turn(self, size: int, count: int, write: _Write, unit: int, claim: _Claim) -> None:
        with Buffer() as memory:
            buffer = memory.take(size)
            buffer[: len(self._kept)] = self._kept
            self._copy(buffer, count, write, unit, claim)
            self._kept = bytes(buffer[: self._filled])

    def _copy(
        self, buffer: memoryview, count: int, write: _Write, unit: int, claim: _Claim
    ) -> None:
        until = monotonic() + _TURN_S
        while count and monotonic() < until:
            try:
                if self._filled < min(count, unit):
                    self._receive(buffer[self._filled : count])
            except Unavailable as error:
                self._error = error
                return
            arrived = count if self._filled >= count else self._filled - self._filled % unit
            if ready := claim(arrived):
                self.offset += ready
                write(buffer[:ready])
                self._filled -= ready
                buffer[: self._filled] = buffer[ready : ready + self._filled]
                count -= ready
            if ready < arrived:
                return

    def _receive(self, free: memoryview) -> None:
        assert self._response is not None
        if self._waits_since is None:
            self._waits_since = clock.now()
        count = self._response.read_into(free[: self._skip or None])
        if not count:
            raise Unavailable(f"the source of {self._subject} ended early")
        self._note_arrival(count)
        if self._skip:
            self._skip -= count
        else:
            self._filled += count
            self._failures = 0

    def _note_arrival(self, count: int) -> None:
        self._waited_s += self._current_wait_s()
        self._waits_since = None
        self._received += count

    def _current_wait_s(self) -> float:
        since = self._waits_since
        return 0.0 if since is None else clock.now() - since

    async def _resumed(self) -> AsyncGenerator[ByteStream]:
        """A response for the rest, and another one for each error that is thrown in."""
        while True:
            try:
                async with self._source(self._rest()) as response:
                    self._begin(response)
                    yield response
            except RangesNotSupported as error:
                if not self.has_ranges:
                    raise
                log.info("%s", error)
                self.has_ranges = False
            except (Unavailable, Denied) as error:
                self._failures += 1
                await self._back_off(error)

    def _rest(self) -> RequestedRange:
        if not self.has_ranges:
            return RequestedRange()
        stop = None if self._stop == self._size else self._stop
        return RequestedRange(self.offset + self._filled, stop)

    def _begin(self, response: ByteStream) -> None:
        if self._size not in (None, response.size):
            raise SizeMismatch(
                f"{self._subject} changed while it was read: {response.size} bytes, "
                f"not {self._size}"
            )
        self._size = response.size
        self.has_ranges &= not response.ignores_range
        if not self.has_ranges and self._response is None:
            self.offset = 0
            self._stop = None
        self._skip = 0 if self.has_ranges else self.offset + self._filled

    async def _back_off(self, error: EagleError) -> None:
        """Wait longer after each failure in a row. A denial is final, unless it is a short 429."""
        is_known = self._size is not None
        limited_s = 0.0
        if isinstance(error, Denied) and error.status == 429 and is_known:
            limited_s = error.retry_after_s or 0
        may_pass = isinstance(error, Unavailable) or 0 < limited_s <= MAX_LIMITED_S
        if isinstance(error, NoResponse) and not is_known:  # it has been waited for in full
            raise error
        if not may_pass or self._failures > (self.retries if is_known else _RETRIES_AT_START):
            raise error
        log.info("resuming %s at %d: %s", self._subject, self.offset + self._filled, error)
        pause_s = min(_MAX_PAUSE_S, _FIRST_PAUSE_S * 2 ** (self._failures - 1))
        await asyncio.sleep(max(limited_s, pause_s))
