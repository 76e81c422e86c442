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
"""Seconds of unused limit that may be made up for while the swarm is idle."""
_BUSY_CREDIT_S = 2.0
"""The same while the swarm is busy. Under a download limit libtorrent reads nothing from a
connection until it may read all that it has asked for there: nothing for 2 to 3 s, then all at
once. With a quarter of a second it used 74 % of 100 kB/s and 84 % of 300 kB/s, now 91 %."""
_BUSY_S = 5.0
"""How long the swarm is busy after it has last used half of the limit."""
_RECEIVED = 0.97
"""The target as a share of the download limit. Bytes in flight add up to 5 %."""
_MIN_SHARE = 8
"""The part of the limit that the swarm may always have."""


class _Direction(Struct):
    """One direction of traffic. ``budget`` limits everything outside of libtorrent."""

    limit: int
    """Aimed at, bytes/s; 0: none."""
    budget: RateLimit
    swarm_total: int = 0
    other_total: int = 0
    other_rate: float = 0.0
    credit: float = 0.0
    """Bytes that were left unused of late; negative: that were too many. While others wait for
    their turn there is none: they take whatever the swarm leaves."""
    idle_s: float = math.inf
    """Seconds since the swarm has last used half of the limit."""

    def share(self, swarm_total: int, elapsed_s: float) -> int:
        """Charge what the swarm has moved; its limit for the next interval, bytes/s (0: none)."""
        session = swarm_total - self.swarm_total
        self.budget.charge(session)
        self.swarm_total = swarm_total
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
    """Over all traffic with other hosts, bytes/s; 0 is none."""

    upload: int = 0
    download: int = 0


class BandwidthLimiter:
    """Applies `Limits`; ``apply(upload, download)`` sets the swarm's own limits."""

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
        """Other limits from here on, bytes/s; 0 is none; None: as before."""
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
        """Whether there is a limit to hold."""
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
"""Seconds of the download's rate that may wait on the way, for each connection. Blobs that come at
the same time share it."""
_MIN_WINDOW = 20 << 10
"""Bytes: a block of 16 KiB (BEP 3) and what is around it."""
_MIN_WINDOW_ALONE = 32 << 10
"""Bytes while one blob comes: on links of 5 Mbit/s, 20 KiB filled four fifths of an uplink whose
receiver sends on as much."""
_MAX_WINDOW = 192 << 10
"""Bytes; the kernel's bound of a window that is asked for (``net.core.rmem_max``) is 208 KiB."""
_MEASURE_S = 0.9
"""Seconds that a rate is measured over, at the least."""
_ACTIVE = 64 << 10
"""Below this rate in bytes/s a download is idle, and says nothing about the link."""
_DECAY = 0.99
"""What is left of the highest rate after each second that was slower. A window that soon followed a
rate down would keep it there."""
_MAX_HOSTS = 256
_MIN_CHANGE = 1.1
"""Times by which a window must differ from the one before."""


class ReceiveWindow:
    """Follows the swarm's traffic; ``apply(size)`` sets the window, bytes, 0: the kernel's own."""

    def __init__(self, apply: Callable[[int], None], *, clock: Clock = monotonic) -> None:
        self._apply = apply
        self._clock = clock
        self._sampled_at = clock()
        self._received = 0
        self._rate = 0.0
        self._round_trips: BoundedDict[str, float] = BoundedDict(_MAX_HOSTS)
        """Seconds, the shortest seen of each host; those measured last at the end."""
        self._users: dict[int, frozenset[str]] = {}
        self.size = 0
        """Bytes; 0: the kernel's own."""

    @property
    def downloads(self) -> int:
        """How many share this node's link now."""
        return len(self._users)

    def on_traffic(self, traffic: Traffic) -> None:
        """Learn the download's rate; takes totals that are less than a second apart as well."""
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
        """A round trip to ``host``; queues on the way make it longer, never shorter."""
        self._round_trips[host] = min(round_trip_s, self._round_trips.get(host, round_trip_s))
        self._update()

    def downloads_from(self, user: object, hosts: Iterable[str]) -> frozenset[str]:
        """``user`` downloads from ``hosts``; those whose round trip nobody has measured."""
        named = frozenset(hosts)
        self._users[id(user)] = named
        return named - self._round_trips.keys()

    def released(self, user: object) -> None:
        """``user`` downloads no more."""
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
