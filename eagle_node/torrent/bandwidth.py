"""One bandwidth limit for libtorrent and all other traffic; the receive window on slow links.

libtorrent limits itself, and a `RateLimit` limits the rest. `BandwidthLimiter` divides the limit
between them a few times a second. Either may use all of it; when both have traffic, libtorrent gets
at least half.

A TCP sender fills the queue of its uplink. Its own acknowledgements wait in that queue, which slows
its download and all of its descendants. So a receiver limits its window to the round trip plus
`_QUEUE_S`. Too small a window leaves the parent's uplink idle. Twenty nodes at 10 Mbit/s take 1.13
direct downloads with 28 ms, 1.11 with 65 ms and 1.12 with 120 ms.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from msgspec import Struct

from eagle_node.common.tasks import Clock, RateLimit, monotonic
from eagle_node.common.values import BoundedDict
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

    limit: int
    """The target rate in bytes/s; 0: unlimited."""
    budget: RateLimit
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
        session = libtorrent_total - self.libtorrent_total
        self.budget.charge(session)
        self.libtorrent_total = libtorrent_total
        taken = self.budget.taken
        earned = self.limit * elapsed_s - session - (taken - self.other_total)
        is_fast = 2 * session > self.limit * elapsed_s
        self.idle_s = 0.0 if is_fast else self.idle_s + elapsed_s
        max_credit_s = _BUSY_CREDIT_S if self.idle_s < _BUSY_S else _CREDIT_S
        self.credit = min(max_credit_s * self.limit, max(-self.limit, self.credit + earned))
        rate = (taken - self.other_total) / elapsed_s
        self.other_total = taken
        self.other_rate = 0.5 * self.other_rate + 0.5 * rate
        if not self.limit:
            return 0
        if self.budget.waiting:
            self.credit = 0.0
            return max(1, self.limit // 2)
        share = max(self.limit // 2, int(self.limit - self.other_rate))
        return max(1, self.limit // _MIN_SHARE, share + int(self.credit / _SETTLE_S))


class Limits(Struct, frozen=True, kw_only=True):
    """The limits for all traffic with other hosts, in bytes/s; 0: unlimited."""

    upload: int = 0
    download: int = 0


class BandwidthLimiter:
    """Applies `Limits`; ``apply(upload, download)`` sets libtorrent's own limits."""

    def __init__(
        self,
        limits: Limits,
        apply: Callable[[int, int], None],
        *,
        clock: Clock = monotonic,
    ) -> None:
        self._apply = apply
        self._clock = clock
        self._updated = clock()
        self._set = (-1, -1)
        self.upload = RateLimit(limits.upload, clock=clock)
        """Limits all uploads outside of libtorrent."""
        self._limits = limits
        self.download = RateLimit(_target(limits.download), clock=clock)
        """Limits all downloads outside of libtorrent."""
        self._up = _Direction(limits.upload, self.upload)
        self._down = _Direction(_target(limits.download), self.download)

    def change(self, *, upload: int | None = None, download: int | None = None) -> None:
        """Set new limits in bytes/s; 0: unlimited; None: unchanged."""
        before = self._limits
        self._limits = Limits(
            upload=before.upload if upload is None else upload,
            download=before.download if download is None else download,
        )
        targets = (self._limits.upload, _target(self._limits.download))
        for direction, limit in zip((self._up, self._down), targets, strict=True):
            if direction.limit != limit:
                direction.limit = direction.budget.rate = limit
                direction.credit = 0.0
        self.start()

    @property
    def limits(self) -> Limits:
        """The limits that are in force."""
        return self._limits

    @property
    def active(self) -> bool:
        """Whether a limit is set."""
        return bool(self._up.limit or self._down.limit)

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
        self._set = (self._up.limit, self._down.limit)
        self._apply(*self._set)


def _target(download: int) -> int:
    return max(1, int(download * _RECEIVED)) if download else 0


_QUEUE_S = 0.06
"""The allowed queueing delay of a connection. Concurrent downloads share it."""
_MIN_WINDOW = 20 << 10
"""Bytes: a block of 16 KiB (BEP 3) plus overhead."""
_MIN_WINDOW_ALONE = 32 << 10
"""The minimum for a single download.

At 5 Mbit/s, 20 KiB used only 80 % of the parent's uplink while the receiver uploaded as much.
"""
_MAX_WINDOW = 192 << 10
"""Bytes. The kernel caps a requested window at ``net.core.rmem_max``, 208 KiB."""
_MEASURE_S = 0.9
"""The minimum duration of a rate sample."""
_ACTIVE = 64 << 10
"""Below this rate in bytes/s a download is idle, and says nothing about the link."""
_DECAY = 0.99
"""The peak rate shrinks by this factor in each slower second.

The decay is slow, because a smaller window would keep the rate low.
"""
_MAX_HOSTS = 256
_MIN_CHANGE = 1.1
"""A new window is applied only if it differs by this factor."""


class ReceiveWindow:
    """Sizes the TCP receive window. ``apply(size)`` sets it in bytes; 0: the kernel's default."""

    def __init__(self, apply: Callable[[int], None], *, clock: Clock = monotonic) -> None:
        self._apply = apply
        self._clock = clock
        self._sampled_at = clock()
        self._received = 0
        self._rate = 0.0
        self._round_trips: BoundedDict[str, float] = BoundedDict(_MAX_HOSTS)
        """The shortest round trip to each host in seconds; the latest measured host is last."""
        self._users: dict[int, frozenset[str]] = {}
        self.size = 0
        """Bytes; 0: the kernel's default."""

    @property
    def downloads(self) -> int:
        """The number of downloads that share this node's link."""
        return len(self._users)

    def on_traffic(self, traffic: Traffic) -> None:
        """Update the download rate. Calls may be less than a second apart."""
        now = self._clock()
        elapsed_s = now - self._sampled_at
        if elapsed_s < _MEASURE_S:
            return
        rate = (traffic.received - self._received) / elapsed_s
        self._sampled_at, self._received = now, traffic.received
        if rate >= _ACTIVE:
            self._rate = max(rate, self._rate * _DECAY)
            self._update()

    def measured(self, host: str, round_trip_s: float) -> None:
        """Record a round trip to ``host``. The minimum counts, because queues only add to it."""
        self._round_trips[host] = min(round_trip_s, self._round_trips.get(host, round_trip_s))
        self._update()

    def downloads_from(self, user: object, hosts: Iterable[str]) -> frozenset[str]:
        """Record that ``user`` downloads from ``hosts``; return the unmeasured hosts."""
        named = frozenset(hosts)
        self._users[id(user)] = named
        return named - self._round_trips.keys()

    def released(self, user: object) -> None:
        """Record that ``user`` has stopped downloading."""
        self._users.pop(id(user), None)

    def _update(self) -> None:
        size = self._wanted()
        if size != self.size and not 1 / _MIN_CHANGE < (size or 1) / (self.size or 1) < _MIN_CHANGE:
            self.size = size
            self._apply(size)

    def _wanted(self) -> int:
        """The window for twice the longest round trip, so that it never limits the rate."""
        hosts = frozenset[str]().union(*self._users.values())
        if not hosts or not self._rate or hosts - self._round_trips.keys():
            return 0
        longest_s = max(self._round_trips[host] for host in hosts)
        size = int(self._rate * (2 * longest_s + _QUEUE_S / len(self._users)))
        smallest = _MIN_WINDOW if len(self._users) > 1 else _MIN_WINDOW_ALONE
        return max(smallest, size) if size <= _MAX_WINDOW else 0
