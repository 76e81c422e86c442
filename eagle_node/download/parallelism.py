"""Finds out how many connections an origin needs. It does no I/O.

Object stores limit each connection, but elsewhere more connections only put the bytes out of order.
So their number doubles for as long as the total rate grows by a quarter. Bytes that they only take
from this node's transfers with peers are no gain.
"""

from __future__ import annotations

import math

from msgspec import Struct

MAX_CONNECTIONS = 16
MIN_SIZE = 32 << 20
"""Fewer missing bytes are not worth a trial."""
_MIN_LEFT_S = 2.0
"""Nor are those that arrive within this time: a trial and its connections take about as long."""
_GAIN = 1.25
_MAX_WRITING = 0.5
"""Connections that hash and write for a larger share of their time wait for no origin."""
_MEASURE_S = 0.3
"""The total rate is measured over this time, which outlasts one retransmission."""
_START_S = 2.0
"""A measurement waits at most so long for its connections to get their first bytes. That allows for
a redirect and two TLS handshakes with a distant origin."""
_PAUSES_S = (2.0, 300.0)
"""Bounds of the time without a trial. It grows fourfold with each trial in vain."""
_FORGET_S = 60.0
"""After so long without a large download, the next one starts with one connection. The layers of
one image follow each other sooner."""
_RANGE_S = 2.0
"""A range takes about so long, so the wait for each response costs little."""
_RANGE_SIZES = (1 << 20, 64 << 20)


class _Measurement(Struct, frozen=True):
    since: float
    received: int
    from_peers: int
    writing_s: float


class _Rates(Struct, frozen=True):
    """Bytes/s that have arrived in one measurement."""

    origin: float = 0.0
    peers: float = 0.0
    writing: float = 0.0
    """The share of a connection's time that it has spent on these bytes."""

    def is_gain_over(self, before: _Rates) -> bool:
        lost = max(0.0, before.peers - self.peers)
        return self.origin - lost >= _GAIN * before.origin


class _Trial(Struct, frozen=True):
    """What the trial has to beat."""

    limit: int
    rates: _Rates


class Parallelism:
    """The connections of all downloads from one origin. Times are those of `monotonic`."""

    def __init__(self) -> None:
        self.limit = 1
        """Large downloads add connections up to this number. Each download may have one."""
        self.connections = 0
        """Those that are open or being opened."""
        self.delivering = 0
        """Those that have got bytes."""
        self.received = 0
        self.writing_s = 0.0
        """The time that all connections have needed to hash and write their bytes."""
        self.is_trial_pending = False
        """Whether a trial was interrupted, and will be made again after the next measurement."""
        self._rate = 0.0
        """Bytes/s of one connection."""
        self._latest = _Rates()
        self._measurement: _Measurement | None = None
        self._trial: _Trial | None = None
        self._changed_at = -math.inf
        self._updated_at = -math.inf
        self._no_trial_until = -math.inf
        self._pause_s = _PAUSES_S[0]

    @property
    def has_room(self) -> bool:
        """Whether a download may add a connection to its first one."""
        return self.limit > max(1, self.connections)

    def range_size(self, left: int) -> int:
        """Bytes that a connection should request, of ``left`` ones that none has requested."""
        smallest, largest = _RANGE_SIZES
        is_first_trial = self._trial is not None and self._trial.limit == 1
        seconds = 2 * _MEASURE_S if is_first_trial else _RANGE_S  # a failure must cost little
        return int(max(smallest, min(self._rate * seconds, left / self.limit, largest)))

    def update(
        self,
        now: float,
        *,
        left: int,
        is_saturated: bool,
        from_peers: int = 0,
        full_rate: float = math.inf,
    ) -> None:
        """Adjust `limit`. A download calls this many times a second, with its missing bytes.

        ``from_peers`` counts the bytes of this node's transfers. No trial begins while this host's
        link or CPU ``is_saturated``, or the origin sends the ``full_rate`` of the link, in bytes/s.
        Nor does one until the downloads of an image have kept their speed for a while: they speed
        up in steps, and a step would count as the trial's gain.
        """
        if now - self._updated_at > _FORGET_S:
            self._set_limit(now, 1)
            self._pause_s = _PAUSES_S[0]
            self._latest = _Rates()
            self.is_trial_pending = False
        elif now - self._updated_at > _MEASURE_S * 2:
            self.is_trial_pending |= self._trial is not None
            self._set_limit(now, self._trial.limit if self._trial else self.limit)
        self._updated_at = now
        if (rates := self._measure(now, from_peers)) is None:
            return
        if self.connections > self.limit and rates.is_gain_over(self._latest):
            self._no_trial_until = max(self._no_trial_until, now + _PAUSES_S[0])
        best = max(rates, self._latest, key=lambda each: each.origin)  # a dip ends by itself
        self._latest = rates
        self.is_trial_pending = False
        trial = self._trial
        if trial is not None and not rates.is_gain_over(trial.rates):
            self._set_limit(now, trial.limit)
            self._no_trial_until = now + self._pause_s
            self._pause_s = min(4 * self._pause_s, _PAUSES_S[1])
            return
        self._trial = None
        rate = rates.origin
        self._rate = rate / max(1, self.delivering)
        is_saturated |= rates.writing > _MAX_WRITING or best.origin >= full_rate
        is_worth_it = left >= MIN_SIZE and left > rate * _MIN_LEFT_S and not is_saturated
        doubled = min(MAX_CONNECTIONS, 2 * self.connections)
        if is_worth_it and rate and doubled > self.limit and now >= self._no_trial_until:
            before = _Trial(self.limit, best)
            self._set_limit(now, doubled)
            self._trial = before

    def refused(self, now: float) -> None:
        """An added connection has failed, as by a 429, or its range was ignored."""
        self._set_limit(now, 1)
        self._no_trial_until = now + _PAUSES_S[1]

    def _set_limit(self, now: float, limit: int) -> None:
        self.limit = limit
        self._trial = None
        self._measurement = None
        self._changed_at = now

    def _measure(self, now: float, from_peers: int) -> _Rates | None:
        """The rates, whenever a measurement ends."""
        begun = self._measurement
        if begun is None:
            if self.delivering >= self.limit or now - self._changed_at > _START_S:
                self._measurement = _Measurement(now, self.received, from_peers, self.writing_s)
            return None
        if (seconds := now - begun.since) < _MEASURE_S:
            return None
        self._measurement = _Measurement(now, self.received, from_peers, self.writing_s)
        return _Rates(
            origin=(self.received - begun.received) / seconds,
            peers=(from_peers - begun.from_peers) / seconds,
            writing=(self.writing_s - begun.writing_s) / seconds / max(1, self.delivering),
        )
