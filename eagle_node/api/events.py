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
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

from msgspec.structs import replace

from eagle_node.api.schema import Event, LogLine
from eagle_node.common.text import without_secrets
from eagle_node.common.tracing import request_id

MAX_EVENTS = 2048
"""Events in the ring, and in a subscriber's queue: some minutes of a busy node."""
MAX_KEPT_TARGETS = 100
"""If a preheat job has more targets, the ring keeps its events without them."""
Subscription = asyncio.Queue[Event | None]
"""A subscriber's events; None is the end."""


def wall_clock() -> str:
    """RFC 3339 in UTC, with milliseconds."""
    return datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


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
        subject = without_secrets(event.subject)
        text = without_secrets(event.text)
        event = replace(event, time=self._clock(), subject=subject, text=text)
        if keep:
            self._last += 1
            event = replace(event, id=f"{self._boot}-{self._last}")
            self._ring.append(_to_keep(event))
        for queue in self._subscriptions:
            if queue.qsize() < MAX_EVENTS:
                queue.put_nowait(event)
                continue
            while not queue.empty():
                queue.get_nowait()
            queue.put_nowait(self._missed())

    @contextmanager
    def subscribed(self, *, after: str = "", replay: bool = False) -> Iterator[Subscription]:
        """Subscribe, resuming after the id ``after``, or with ``replay`` from the oldest event."""
        queue = Subscription()
        if after or replay:
            earlier = self._since(after) if after else self._ring
            for event in earlier:
                queue.put_nowait(event)
        self._subscriptions.add(queue)
        if self._closed:
            self.close()
        try:
            yield queue
        finally:
            self._subscriptions.discard(queue)

    def close(self) -> None:
        """End all subscriptions, also future ones."""
        self._closed = True
        while self._subscriptions:
            self._subscriptions.pop().put_nowait(None)

    def _since(self, after: str) -> list[Event]:
        boot, _, number = after.partition("-")
        oldest = self._last - len(self._ring)
        known = boot == self._boot and number.isascii() and number.isdigit() and len(number) < 20
        if not known or not oldest <= int(number) <= self._last:
            return [self._missed()]
        return list(self._ring)[int(number) - oldest :]

    def _missed(self) -> Event:
        last = f"{self._boot}-{self._last}"
        text = "some events were missed"
        return Event(id=last, time=self._clock(), kind="events-missed", subject="", text=text)


def _to_keep(event: Event) -> Event:
    if event.job is None or len(event.job.targets) <= MAX_KEPT_TARGETS:
        return event
    return replace(event, job=replace(event.job, targets=()))


@contextmanager
def log_events(events: EventLog) -> Iterator[None]:
    """Publish what any thread logs, except records with ``extra={"has_event": True}``."""
    loop = asyncio.get_running_loop()

    class Publisher(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if getattr(record, "has_event", False):
                return
            text = record.getMessage()
            name = record.name.removeprefix("eagle_node.")
            if record.exc_info and (error := record.exc_info[1]) is not None:
                text = f"{text}: {type(error).__name__}: {error}"
            line = LogLine(level=record.levelname.lower(), logger=name, request=request_id.get())
            event = Event(kind="log", subject=name, text=text, log=line)
            with suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(events.publish, event)

    handler = Publisher()
    logging.root.addHandler(handler)
    try:
        yield
    finally:
        logging.root.removeHandler(handler)
