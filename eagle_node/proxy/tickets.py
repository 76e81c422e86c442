"""Tickets stand for a client's rights in requests that it sends without its credentials."""

from __future__ import annotations

import secrets
from functools import partial

from msgspec import Struct

from eagle_node.common.budget import Claim, Pace, bytes_of, current_budget
from eagle_node.common.tasks import Clock, monotonic

_TICKET_BYTES = 1 << 10
"""What a ticket costs beside its value."""
_IN_USE_S = 600.0
"""A ticket that was used within this time is kept in favour of those that were not."""


class _Ticket[T](Struct):
    value: T
    claim: Claim
    used_at: float
    has_been_used: bool = False


class Tickets[T]:
    """Random names for values in memory. Each expires after ``idle_s`` seconds without a use.

    They are charged to `Budget.tickets`. So a host that asks for too many loses its own.
    """

    def __init__(self, idle_s: float, clock: Clock = monotonic) -> None:
        self._idle_s = idle_s
        self._clock = clock
        self._tickets: dict[str, _Ticket[T]] = {}

    def issue(self, value: T, host: str) -> str:
        """A new ticket for a client at ``host``. It is safe in a URL."""
        name = secrets.token_hex(16)
        pace = Pace(is_stalled=partial(self._is_unused, name))
        claim = current_budget().tickets.empty_claim(host, pace)
        claim.end = partial(self._tickets.pop, name)
        self._tickets[name] = _Ticket(value, claim, self._clock())
        claim.resize(_TICKET_BYTES + bytes_of(value))
        return name

    def use(self, name: str) -> T | None:
        """The value; None if the ticket is unknown or has expired."""
        ticket = self._tickets.get(name)
        if ticket is None:
            return None
        if self._clock() - ticket.used_at > self._idle_s:
            self._tickets.pop(name).claim.release()
            return None
        ticket.used_at = self._clock()
        ticket.has_been_used = True
        return ticket.value

    def _is_unused(self, name: str) -> bool:
        ticket = self._tickets[name]
        return not ticket.has_been_used or self._clock() - ticket.used_at > _IN_USE_S
