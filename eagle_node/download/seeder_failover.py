"""Chooses the seeder that a download asks, and its replacement when it fails. No I/O.

`SeederClient.fetch` in ``rpc/client.py`` detects a dead seeder and raises `Unreachable`.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, monotonic

MAX_SEEDERS = 2
"""Seeders that are tried for a single request: the blob's current seeder and its previous one."""
ELECTION_S = 8.0
"""How long a download waits for a new seeder. An election takes 3 s, and 6 s without a leader."""
_RETRY_S = 1.0
"""Seconds between retries of unreachable seeders."""
_FORMER_SEEDER_S = 2.0
"""How long a former seeder may send nothing. It may be waiting for its successor."""


class OpenStream(Struct, frozen=True):
    """Ask a seeder for metainfo."""

    seeder: Address


class FallBackToOrigin(Struct, frozen=True):
    """Download the rest from the registry."""

    reason: str


NextStep = OpenStream | FallBackToOrigin | None
"""None: nothing changes."""


class SeederOrder(Struct, frozen=True, kw_only=True):
    """The current order of the seeders for a blob."""

    before: tuple[Address, ...]
    """The seeders that rank before this node, in order."""
    is_seeder: bool
    """This node is a seeder, and comes after them."""


class SeederFailover:
    """Asks the seeders of one download in order; newly elected ones come last.

    While it waits for an election, it retries the earlier ones: they may have restarted.
    """

    def __init__(
        self, order: Callable[[], SeederOrder], *, elected: bool, clock: Clock = monotonic
    ) -> None:
        """``elected``: ``order`` changes when a seeder dies, as another one takes its place."""
        self._current_order = order
        self._order = order()
        self._elected = elected
        self._clock = clock
        self._seeders = list(self._order.before)
        """The current and former seeders."""
        self._asked = 0
        """Index of the seeder that is asked; the number of seeders: nobody is left."""
        self._is_unreachable = False
        """The seeder that was asked last does not answer."""
        self._waiting_since: float | None = None
        """When the wait for an election began; None if the download is not waiting."""
        self._retried: int | None = None
        """The index of the seeder that was retried last."""
        self._retried_at = 0.0
        self._fetched = -1
        """Bytes that the seeder has got."""
        self.heard_at = 0.0
        """When a seeder last gave a sign of progress."""
        self.is_open = False
        """The stream of metainfo has not ended."""
        self.is_rechecked = False
        """The seeder had sent all metainfo, and was asked again after a parent died."""

    @property
    def is_over(self) -> bool:
        """Whether nobody else can be asked, now or later."""
        is_last = self._asked + 1 >= len(self._seeders)
        return is_last and not (self._order.is_seeder or self._elected)

    def order(self) -> list[Address]:
        """All seeders, those that have the role at this moment first."""
        before = self._current_order().before
        return [*before, *(each for each in self._seeders if each not in before)]

    def start(self) -> OpenStream:
        """Ask the first seeder."""
        self.refresh()
        self.heard_at = self._clock()
        return self._open(self._next_from(0) or 0)

    def refresh(self) -> NextStep:
        """Read the current seeders; an awaited one may have been elected."""
        before, self._order = self._order, self._current_order()
        if self._order == before:
            return None
        self._seeders += [each for each in self._order.before if each not in self._seeders]
        if self._waiting_since is None:
            return None
        if (following := self._next_from(self._asked)) is not None:
            return self._open(following)
        if self._order.is_seeder:
            return FallBackToOrigin("this node is now the seeder")
        return None

    def heartbeat(self, received: int, *, queued: bool = False) -> None:
        """The seeder lives and has fetched ``received`` bytes of the blob.

        ``queued``: the blob waits for its turn at the registry.
        """
        self._retry_succeeded()
        if received > self._fetched or queued:
            self._fetched = received
            self.heard_at = self._clock()

    def heard(self) -> None:
        """The seeder has sent something new."""
        self.heard_at = self._clock()
        self._retry_succeeded()

    def retry(self) -> OpenStream | None:
        """While no seeder is left: ask an earlier one again, every `_RETRY_S`, in turn."""
        now = self._clock()
        if self._waiting_since is None or now - self._waiting_since >= ELECTION_S:
            return None
        if self.is_open or now - self._retried_at < _RETRY_S:
            return None
        following = self._next_from(0 if self._retried is None else self._retried + 1)
        following = self._next_from(0) if following is None else following
        if following is None:
            return None
        self._retried, self._retried_at, self.is_open = following, now, True
        return OpenStream(self._seeders[following])

    def recheck(self) -> OpenStream | None:
        """Ask the current seeder again after a parent has died, because it may be that parent.

        If so, the next seeder must fetch the blob: perhaps no peer has the rest of it.
        """
        following = self._next_from(self._asked)
        if self.is_open or self._waiting_since is not None or following is None:
            return None
        opened = self._open(following)
        self.is_rechecked = True
        self.heard_at = self._clock()
        return opened

    def ended(self, *, is_unreachable: bool) -> None:
        """The stream of metainfo has ended."""
        self.is_open = False
        self._is_unreachable = is_unreachable

    def next(self, reason: str) -> NextStep:
        """Ask another seeder, wait for one to be elected, or fall back to the registry."""
        if self._waiting_since is not None:
            if self._clock() - self._waiting_since < ELECTION_S:
                return None
            return FallBackToOrigin(f"{reason}; no new seeder was elected")
        self._asked += 1
        if (following := self._next_from(self._asked)) is not None:
            return self._open(following)
        if self._elected and self._is_unreachable and not self._order.is_seeder:
            self._waiting_since = self._retried_at = self._clock()
            return None
        return FallBackToOrigin(reason)

    def leave_former_seeder(self) -> NextStep:
        """Replace a silent seeder that has lost its role. Its successor may wait for this node."""
        if (
            not self.is_open
            or self._waiting_since is not None
            or self._next_from(self._asked) == self._asked
            or self._clock() - self.heard_at < _FORMER_SEEDER_S
        ):
            return None
        self.heard_at = self._clock()
        self._is_unreachable = True
        return self.next("the seeder has lost its role, and sends nothing")

    def _retry_succeeded(self) -> None:
        """A retried seeder has answered."""
        if self._retried is not None and self.is_open:
            self._open(self._retried)

    def _next_from(self, number: int) -> int | None:
        """Index of the first seeder from ``number`` on that has the role now."""
        numbers = range(number, len(self._seeders))
        return next((each for each in numbers if self._seeders[each] in self._order.before), None)

    def _open(self, number: int) -> OpenStream:
        self._asked = number
        self._waiting_since = self._retried = None
        self._is_unreachable = False
        self._fetched = -1
        self.is_open = True
        self.is_rechecked = False
        return OpenStream(self._seeders[number])
