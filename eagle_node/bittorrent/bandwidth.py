"""One bandwidth limit for libtorrent and all other traffic.

libtorrent limits itself, and a `RateLimit` limits the rest. `BandwidthLimiter` divides the limit
between them a few times a second. Either may use all of it; when both have traffic, libtorrent gets
at least half.
"""

from __future__ import annotations

import math

from msgspec import Struct

from eagle_node.common.tasks import Clock, RateLimit, monotonic

ADJUST_INTERVAL_S = 0.25
"""How often the limit is divided anew: eight times in `_SETTLE_S`."""
_SETTLE_S = 2.0
"""Seconds over which libtorrent's deviation from its limit is corrected; it reaches 10 %."""
_CREDIT_S = ADJUST_INTERVAL_S
"""Seconds of unused bandwidth that carry over while libtorrent is idle. More would be a burst."""
_BUSY_CREDIT_S = 2.0
"""The same while libtorrent is busy.

Under a download limit libtorrent reads in bursts, 2 to 3 s apart. With this value it uses 91 % of
the limit; with 0.25 s only 74 % of 100 kB/s and 84 % of 300 kB/s.
"""
_BUSY_S = 5.0
"""How long libtorrent is busy after it has last used half of the limit. That outlasts the pause
between two of its bursts."""
_MIN_SHARE = 8
"""The part of the limit that libtorrent may always have."""


class _Direction(Struct):
    """One direction of traffic. ``budget`` limits everything outside of libtorrent."""

    budget: RateLimit
    """Its rate is the target in bytes/s; 0: unlimited."""
    libtorrent_total: int = 0
    other_total: int = 0
    other_rate: float = 0.0
    credit: float = 0.0
    """Recently unused bytes; negative after an overshoot.

    There is no credit while other traffic waits: it uses whatever libtorrent leaves.
    """
    idle_s: float = math.inf
    """Seconds since libtorrent has last used half of the limit."""

    def share(self, libtorrent_total: int, elapsed_s: float) -> int:
        """Count libtorrent's traffic; return its next limit in bytes/s (0: unlimited)."""
        limit, session = self.budget.rate, libtorrent_total - self.libtorrent_total
        self.budget.charge(session)
        self.libtorrent_total = libtorrent_total
        taken = self.budget.taken
        earned = limit * elapsed_s - session - (taken - self.other_total)
        is_fast = 2 * session > limit * elapsed_s
        self.idle_s = 0.0 if is_fast else self.idle_s + elapsed_s
        max_credit_s = _BUSY_CREDIT_S if self.idle_s < _BUSY_S else _CREDIT_S
        self.credit = min(max_credit_s * limit, max(-limit, self.credit + earned))
        rate = (taken - self.other_total) / elapsed_s
        self.other_total = taken
        self.other_rate = 0.5 * self.other_rate + 0.5 * rate
        if not limit:
            return 0
        if self.budget.has_waiters:
            self.credit = 0.0
            return max(1, limit // 2)
        share = max(limit // 2, int(limit - self.other_rate))
        return max(1, limit // _MIN_SHARE, share + int(self.credit / _SETTLE_S))


class BandwidthLimiter:
    """Computes libtorrent's share of the host's limits."""

    def __init__(self, upload: RateLimit, download: RateLimit, clock: Clock = monotonic) -> None:
        self._clock = clock
        self._updated = clock()
        self._up = _Direction(upload)
        self._down = _Direction(download)

    @property
    def is_active(self) -> bool:
        """Whether a limit is set."""
        return bool(self._up.budget.rate or self._down.budget.rate)

    def reset(self) -> tuple[int, int]:
        """libtorrent's upload and download limit for new limits, before any traffic."""
        self._up.credit = 0.0
        self._down.credit = 0.0
        return self._up.budget.rate, self._down.budget.rate

    def shares(self, *, sent: int, received: int) -> tuple[int, int]:
        """Its next limits in bytes/s, given its totals; call it every `ADJUST_INTERVAL_S`."""
        now = self._clock()
        elapsed_s = max(0.001, now - self._updated)
        self._updated = now
        return self._up.share(sent, elapsed_s), self._down.share(received, elapsed_s)
