"""One bandwidth limit for libtorrent and all other traffic.

libtorrent limits itself, and a `RateLimit` limits the rest. `BandwidthLimiter` divides the limit
between them a few times a second. Either may use all of it; when both have traffic, libtorrent gets
at least half.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec import Struct

from eagle_node.common.tasks import Clock, RateLimit, monotonic
from eagle_node.torrent.session import Traffic

ADJUST_INTERVAL_S = 0.25
"""How often the limit is divided anew."""
_SETTLE_S = 2.0
"""Seconds over which libtorrent's deviation from its limit is corrected; it reaches 10 %."""
_CREDIT_S = 0.25
"""Seconds of unused bandwidth that carry over while libtorrent is idle."""
_BUSY_CREDIT_S = 2.0
"""The same while libtorrent is busy.

Under a download limit libtorrent reads in bursts, 2 to 3 s apart. With this value it uses 91 % of
the limit; with 0.25 s only 74 % of 100 kB/s and 84 % of 300 kB/s.
"""
_BUSY_S = 5.0
"""How long libtorrent is busy after it has last used half of the limit."""
_RECEIVED = 0.97
"""The target as a share of the download limit. Bytes in flight add up to 5 %."""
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
        if self.budget.waiting:
            self.credit = 0.0
            return max(1, limit // 2)
        share = max(limit // 2, int(limit - self.other_rate))
        return max(1, limit // _MIN_SHARE, share + int(self.credit / _SETTLE_S))


class Limits(Struct, frozen=True, kw_only=True):
    """The limits for all traffic with other hosts, in bytes/s; 0: unlimited."""

    upload: int = 0
    download: int = 0


class BandwidthLimiter:
    """Applies `Limits`; ``apply(upload, download)`` sets libtorrent's own limits."""

    def __init__(
        self, limits: Limits, apply: Callable[[int, int], None], *, clock: Clock = monotonic
    ) -> None:
        self._apply = apply
        self._clock = clock
        self._updated = clock()
        self._set = (-1, -1)
        self.limits = limits
        """The limits that are in force."""
        self.upload = RateLimit(limits.upload, clock=clock)
        """Limits all uploads outside of libtorrent."""
        self.download = RateLimit(_target(limits.download), clock=clock)
        """Limits all downloads outside of libtorrent."""
        self._up, self._down = _Direction(self.upload), _Direction(self.download)

    def change(self, *, upload: int | None = None, download: int | None = None) -> None:
        """Set new limits in bytes/s; 0: unlimited; None: unchanged."""
        self.limits = Limits(
            upload=self.limits.upload if upload is None else upload,
            download=self.limits.download if download is None else download,
        )
        targets = (self.limits.upload, _target(self.limits.download))
        for direction, limit in zip((self._up, self._down), targets, strict=True):
            if direction.budget.rate != limit:
                direction.budget.rate, direction.credit = limit, 0.0
        self.start()

    @property
    def active(self) -> bool:
        """Whether a limit is set."""
        return bool(self.upload.rate or self.download.rate)

    def on_traffic(self, traffic: Traffic) -> None:
        """Divide the limit anew; called with fresh totals every `ADJUST_INTERVAL_S`."""
        now = self._clock()
        elapsed = max(0.001, now - self._updated)
        self._updated = now
        shares = (
            self._up.share(traffic.sent, elapsed),
            self._down.share(traffic.received, elapsed),
        )
        if shares != self._set:
            self._set = shares
            self._apply(*shares)

    def start(self) -> None:
        """Apply the limits before the first traffic."""
        self._set = (self.upload.rate, self.download.rate)
        self._apply(*self._set)


def _target(download: int) -> int:
    return max(1, int(download * _RECEIVED)) if download else 0
