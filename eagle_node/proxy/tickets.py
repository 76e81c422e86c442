"""Tickets stand for a client's rights in requests that it sends without its credentials."""

from __future__ import annotations

import secrets
from typing import Generic, TypeVar

from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict

T = TypeVar("T")
_MAX_TICKETS = 4096


class Tickets(Generic[T]):
    """Random names for values in memory. Each expires after ``idle_s`` seconds without a use."""

    def __init__(self, idle_s: float, clock: Clock = monotonic) -> None:
        self._idle_s = idle_s
        self._clock = clock
        self._values = BoundedDict[str, tuple[T, float]](_MAX_TICKETS)

    def issue(self, value: T) -> str:
        """A new ticket, which is safe in a URL."""
        ticket = secrets.token_hex(16)
        self._values[ticket] = value, self._clock()
        return ticket

    def use(self, ticket: str) -> T | None:
        """The value; None if the ticket is unknown or has expired."""
        value, used_at = self._values.pop(ticket, (None, 0.0))
        if value is None or self._clock() - used_at > self._idle_s:
            return None
        self._values[ticket] = value, self._clock()
        return value
