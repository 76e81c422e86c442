"""A ring buffer of recent events, including log lines, and its subscribers. No I/O.

A subscriber resumes after the id of its last event. It gets ``events-missed`` if the buffer no
longer has them all, or if it reads too slowly.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from eagle_node.api.schema import Event, LogLine
from eagle_node.common.text import without_secrets
from eagle_node.common.tracing import request_id

MAX_EVENTS = 2048
"""Events in the ring: some minutes of a busy node."""
MAX_BACKLOG = MAX_EVENTS


def wall_clock() -> str:
    """RFC 3339 in UTC, with milliseconds."""
    return datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def encode_event(event: Event) -> bytes:
    """``event`` as a server-sent event (WHATWG HTML, section 9.2)."""
    head = f"id: {event.id}\n" if event.id else ""
    return f"{head}event: {event.kind}\ndata: ".encode() + msgspec.json.encode(event) + b"\n\n"


class Subscription:
    """One subscriber's queue of at most `MAX_BACKLOG` events."""

    def __init__(self, missing: Callable[[], Event]) -> None:
        self._missing = missing
        self._queue: deque[Event] = deque()
        self._woken = asyncio.Event()
        self._closed = False

    def put(self, event: Event) -> None:
        """Queue an event. A full queue is replaced by ``events-missed``."""
        if len(self._queue) >= MAX_BACKLOG:
            self._queue.clear()
            event = self._missing()
        self._queue.append(event)
        self._woken.set()

    def close(self) -> None:
        self._closed = True
        self._woken.set()

    async def next(self, timeout_s: float) -> Event | None:
        """The next event; None on timeout or once it has `ended`."""
        if not self._queue and not self._closed:
            self._woken.clear()
            try:
                async with asyncio.timeout(timeout_s):
                    await self._woken.wait()
            except TimeoutError:
                return None
        return self._queue.popleft() if self._queue else None

    @property
    def ended(self) -> bool:
        """Whether the queue is closed and empty."""
        return self._closed and not self._queue


class EventLog:
    """Passes events to subscribers. Not thread-safe."""

    def __init__(self, *, clock: Callable[[], str] = wall_clock) -> None:
        self._clock = clock
        self._boot = secrets.token_hex(4)
        """Makes event ids unique across restarts."""
        self._last = 0
        self._ring: deque[Event] = deque(maxlen=MAX_EVENTS)
        self._subscriptions: set[Subscription] = set()
        self._closed = False

    @property
    def watched(self) -> bool:
        """Whether there are subscribers."""
        return bool(self._subscriptions)

    def publish(self, event: Event, *, keep: bool = True) -> None:
        """Set ``id`` and ``time``, mask secrets, and send. ``keep`` also buffers the event."""
        if keep:
            self._last += 1
        made = replace(
            event,
            id=self._id(self._last) if keep else "",
            time=self._clock(),
            subject=without_secrets(event.subject),
            text=without_secrets(event.text),
        )
        if keep:
            self._ring.append(made)
        for subscription in self._subscriptions:
            subscription.put(made)

    @contextmanager
    def subscribed(self, *, after: str = "", replay: bool = False) -> Iterator[Subscription]:
        """Subscribe, resuming after the id ``after``, or with ``replay`` from the oldest event."""
        subscription = Subscription(self._missing)
        for event in self._missed(after) if after else [*self._ring] if replay else ():
            subscription.put(event)
        if self._closed:
            subscription.close()
        self._subscriptions.add(subscription)
        try:
            yield subscription
        finally:
            self._subscriptions.discard(subscription)

    def close(self) -> None:
        """End all subscriptions."""
        self._closed = True
        for subscription in self._subscriptions:
            subscription.close()

    def _missed(self, after: str) -> list[Event]:
        boot, _, number = after.partition("-")
        oldest = self._last - len(self._ring)
        known = boot == self._boot and number.isascii() and number.isdigit() and len(number) < 20
        if not known or not oldest <= int(number) <= self._last:
            return [self._missing()]
        return list(self._ring)[int(number) - oldest :]

    def _missing(self) -> Event:
        return Event(
            id=self._id(self._last),
            time=self._clock(),
            kind="events-missed",
            subject="",
            text="some events were missed",
        )

    def _id(self, number: int) -> str:
        return f"{self._boot}-{number}"


class _Handler(logging.Handler):
    """Publishes what the process logs, from whichever thread."""

    def __init__(self, events: EventLog, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._events = events
        self._loop = loop

    def emit(self, record: logging.LogRecord) -> None:
        """Publish a record, unless it has ``extra={"has_event": True}`` or the loop has ended."""
        if getattr(record, "has_event", False):
            return
        text = record.getMessage()
        if record.exc_info and record.exc_info[1] is not None:
            error = record.exc_info[1]
            text = f"{text}: {type(error).__name__}: {error}"
        name = record.name.removeprefix("eagle_node.")
        line = LogLine(level=record.levelname.lower(), logger=name, request=request_id.get())
        event = Event(kind="log", subject=name, text=text, log=line)
        try:
            self._loop.call_soon_threadsafe(self._events.publish, event)
        except RuntimeError:
            return


@contextmanager
def log_events(events: EventLog) -> Iterator[None]:
    """While the block lasts, each line that is logged is an event as well."""
    handler = _Handler(events, asyncio.get_running_loop())
    root = logging.getLogger()
    root.addHandler(handler)
    try:
        yield
    finally:
        root.removeHandler(handler)
