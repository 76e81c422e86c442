"""A source for `clock.replaced_by`."""

from __future__ import annotations


class ManualClock:
    """Shows the ``seconds`` and the ``share`` of stalls that a test sets."""

    def __init__(self, *, share: float = 0.0) -> None:
        self.seconds = 0.0
        self.share = share

    def now(self) -> float:
        return self.seconds

    def stall_share(self) -> float:
        return self.share
