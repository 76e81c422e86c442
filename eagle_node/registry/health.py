"""Which registries may be asked now: circuit breaker, rate limits, pull quotas. No IO.

    closed --timeout-> suspect --timeout-> open --(pause is over)--> half open: one request
      ^                   |                 ^                                |     |
      +---- answered -----+                 +------------- timeout ----------+     |
      +------------------------------ answered ------------------------------------+

Each request to an unresponsive registry makes a client wait. So after one timeout, the next
timeout is short. After a second one, requests fail at once, except for an occasional probe. The
pause and the timeout double with each probe, so a slow registry succeeds in the end.
"""

from __future__ import annotations

import email.utils
import hashlib
import math
import re
import secrets
from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace
from prometheus_client import Gauge

from eagle_node.common.dial import RefusedAddress
from eagle_node.common.errors import Denied, EagleError, NoResponse, Unavailable
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict
from eagle_node.registry.credentials import Credentials, identity_of

FIRST_PAUSE_S = 5.0
"""The breaker stays open this long after the second timeout."""
MAX_PAUSE_S = 30.0
"""The longest pause between probes."""
FIRST_TIMEOUT_S = 3.0
"""Timeout for a suspect registry. It exceeds TCP's first retransmission after 1 s (RFC 6298)."""
MAX_WAIT_S = 3600.0
"""Limits ``Retry-After``, so that one header cannot block a registry for days."""
FORGET_S = 600.0
"""A failure is reported for this long, so that a mistyped name disappears from the status."""
SUSPECT_S = 30.0
"""A registry is suspect for this long after another node has reported a timeout."""
RECENT_S = 60.0
"""A timeout, or another node's report, says something about a registry for this long."""
_MAX_TIMEOUTS = 10
_MAX_REGISTRIES = 256
_MAX_LIMITS = 4096


class Permit(Struct, frozen=True, kw_only=True):
    """Allows one request."""

    issued_at: float
    timeout_s: float | None = None
    """A shorter timeout for this request. None: the default."""
    is_probe: bool = False
    """Whether it is the single request of a half-open breaker."""


class CircuitBreaker(Struct):
    """The breaker of a failing registry. At most one probe is active, and only while it is open."""

    failing_since: float = 0.0
    failed_at: float = 0.0
    reason: str = ""
    _timeouts: int = 0
    """Consecutive timeouts. 0: closed, 1: suspect, more: open."""
    _timed_out_at: float = 0.0
    _is_probing: bool = False

    def wait_s(self, now: float) -> float:
        """Seconds until the next probe is allowed."""
        pause_s = min(MAX_PAUSE_S, FIRST_PAUSE_S * 2.0 ** (self._timeouts - 2))
        return max(0.0, pause_s - (now - self._timed_out_at)) if self._timeouts > 1 else 0.0

    def request_permit(self, now: float) -> Permit | None:
        """A permit, or None during the pause and while another probe is active."""
        if self._timeouts <= 1:
            return Permit(issued_at=now, timeout_s=FIRST_TIMEOUT_S if self._timeouts else None)
        if self._is_probing or self.wait_s(now):
            return None
        self._is_probing = True
        timeout_s = FIRST_TIMEOUT_S * 2 ** (self._timeouts - 2)
        return Permit(issued_at=now, timeout_s=timeout_s, is_probe=True)

    def timed_out(self, permit: Permit, now: float) -> None:
        """Record a timeout. Concurrent requests count as one."""
        is_concurrent = self._timeouts == 1 and permit.issued_at < self._timed_out_at
        if is_concurrent or (self._timeouts > 1 and not permit.is_probe):
            return
        self._timeouts = min(self._timeouts + 1, _MAX_TIMEOUTS)
        self._timed_out_at = now
        self._is_probing = False

    def cancelled(self, permit: Permit) -> None:
        """The request was cancelled, so the next one may probe."""
        if permit.is_probe:
            self._is_probing = False

    def answered(self) -> None:
        """Close the breaker: a response of any status ends the series of timeouts."""
        self._timeouts = 0
        self._is_probing = False

    def check(self) -> None:
        """Assert the invariant: only an open breaker has a probe."""
        assert self._timeouts > 1 or not self._is_probing


class RegistryFailure(Struct, frozen=True):
    """A registry that is unavailable or rate-limits."""

    registry: str
    reason: str
    for_s: float
    """Seconds since the first failure."""
    retry_in_s: float
    """Seconds until the next attempt. 0: requests are not blocked."""


class _Failure(Struct, frozen=True):
    reason: str
    first_at: float
    last_at: float


class RegistryHealth:
    """Records the result of each registry request, and decides whether the next one is sent.

    A 429 or 503 with ``Retry-After`` blocks requests with the same credentials until then. Timeouts
    open the registry's `CircuitBreaker`, and any response closes it. A timeout is ignored if
    another request got a response in the meantime.
    """

    def __init__(self, clock: Clock = monotonic) -> None:
        self._clock = clock
        self._salt = secrets.token_bytes(16)
        self._limits = BoundedDict[tuple[str, bytes], tuple[float, EagleError]](_MAX_LIMITS)
        """The end of each rate limit and its error, by registry and hashed credentials."""
        self._failing = BoundedDict[str, CircuitBreaker](_MAX_REGISTRIES)
        """Ordered by the time of the last failure."""
        self._suspect_until = BoundedDict[str, float](_MAX_REGISTRIES)
        self._answered_at = BoundedDict[str, float](_MAX_REGISTRIES)
        self._served_elsewhere_at = BoundedDict[str, float](_MAX_REGISTRIES)
        self._unusable = BoundedDict[str, _Failure](_MAX_REGISTRIES)

    def admit(self, registry: str, credentials: Credentials) -> Permit:
        """A permit for one request. The caller reports the result with `answered` or `failed`.

        Raises `Denied` or `Unavailable` during a rate limit, and `NoResponse` if the breaker is
        open.
        """
        now = self._clock()
        until, error = self._limits.get(self._key(registry, credentials), (now, None))
        if (left := math.ceil(until - now)) > 0:
            message = f"{error}; next attempt in {left} s"
            if isinstance(error, Denied):
                raise Denied(message, status=error.status, code=error.code, retry_after=str(left))
            raise Unavailable(message)
        breaker = self._failing.get(registry) or CircuitBreaker()
        if (permit := breaker.request_permit(now)) is None:
            left = math.ceil(breaker.wait_s(now))
            when = f"next attempt in {left} s" if left else "an attempt is in progress"
            raise NoResponse(f"{breaker.reason}; {when}")
        is_suspect = now < self._suspect_until.get(registry, 0.0)
        return replace(permit, timeout_s=FIRST_TIMEOUT_S) if is_suspect else permit

    def begin(self) -> Permit:
        """A permit for a request that is never blocked."""
        return Permit(issued_at=self._clock())

    def answered(
        self, registry: str, credentials: Credentials, status: int, headers: Mapping[str, str]
    ) -> None:
        """Record a response. 429 and 5xx count as failures; 429 and 503 may start a rate limit."""
        self._record_response(registry)
        if status < 400:
            self._served_elsewhere_at.pop(registry, None)
            self._unusable.pop(registry, None)
        elif status in (403, 451):
            self._record_unusable(registry, f"registry {registry} answers {status}")
        if status < 500 and status != 429:
            self._failing.pop(registry, None)
            return
        self._record_failure(registry, f"registry {registry} answers {status}").answered()
        message = f"registry {registry} answered {status}"
        if status == 429:
            denial = Denied(message, status=429, code="TOOMANYREQUESTS")
            self._limit(registry, credentials, headers, denial)
        elif status == 503:
            self._limit(registry, credentials, headers, Unavailable(message))

    def failed(
        self, registry: str, credentials: Credentials, error: BaseException, permit: Permit
    ) -> None:
        """Record a request that has no response, was cancelled, or was denied a token."""
        breaker = self._failing.get(registry) or CircuitBreaker()
        match error:
            case NoResponse():
                breaker = self._record_failure(registry, str(error))
                if self._answered_at.get(registry, -math.inf) < permit.issued_at:
                    breaker.timed_out(permit, self._clock())
            case RefusedAddress():  # caused by the client, not by the registry
                breaker.cancelled(permit)
            case Unavailable():
                self._record_failure(registry, str(error)).answered()
            case Denied(status=status, retry_after=retry_after):
                self._record_response(registry)
                breaker.answered()
                if status == 429:
                    self._limit(registry, credentials, {"Retry-After": retry_after or ""}, error)
            case _:
                breaker.cancelled(permit)

    def reported_silent(self, registry: str) -> None:
        """Another node reports a timeout: use short timeouts for a while."""
        self._suspect_until[registry] = self._clock() + SUSPECT_S

    def reported_alive(self, registry: str, age_s: float) -> None:
        """Another node got a response ``age_s`` ago: forget older failures."""
        self._suspect_until.pop(registry, None)
        breaker = self._failing.get(registry)
        if breaker is not None and self._clock() - age_s > breaker.failed_at:
            del self._failing[registry]

    def reported_served_elsewhere(self, registry: str) -> None:
        """The registry has served another node a request that has failed here."""
        self._served_elsewhere_at[registry] = self._clock()

    def unusable(self) -> list[RegistryFailure]:
        """The registries that serve other nodes, but not this one.

        An entry begins with a failure after `reported_served_elsewhere`. It ends with a successful
        request, or `FORGET_S` after the last such failure.
        """
        now = self._clock()
        return [
            RegistryFailure(registry, failure.reason, now - failure.first_at, 0.0)
            for registry, failure in self._unusable.items()
            if now - failure.last_at < FORGET_S
        ]

    def failures(self) -> list[RegistryFailure]:
        """The current failures, for the status."""
        now = self._clock()
        self._forget_old(now)
        waits = {registry: breaker.wait_s(now) for registry, breaker in self._failing.items()}
        for (registry, _), (until, _) in self._limits.items():
            waits[registry] = max(waits.get(registry, 0.0), until - now)
        return [
            RegistryFailure(registry, breaker.reason, now - breaker.failing_since, waits[registry])
            for registry, breaker in self._failing.items()
        ]

    def _record_response(self, registry: str) -> None:
        self._suspect_until.pop(registry, None)
        self._answered_at[registry] = self._clock()

    def _record_failure(self, registry: str, reason: str) -> CircuitBreaker:
        now = self._clock()
        self._forget_old(now)
        breaker = self._failing.get(registry) or CircuitBreaker(now)
        self._failing[registry] = breaker
        breaker.reason = reason
        breaker.failed_at = now
        self._record_unusable(registry, reason)
        return breaker

    def _record_unusable(self, registry: str, reason: str) -> None:
        if self._clock() - self._served_elsewhere_at.get(registry, -math.inf) < RECENT_S:
            self._unusable[registry] = self._continued(self._unusable.get(registry), reason)

    def _continued(self, last: _Failure | None, reason: str) -> _Failure:
        now = self._clock()
        if last is None or now - last.last_at >= FORGET_S:
            return _Failure(reason, now, now)
        return _Failure(reason, last.first_at, now)

    def _forget_old(self, now: float) -> None:
        while self._failing and next(iter(self._failing.values())).failed_at + FORGET_S <= now:
            self._failing.popitem(last=False)

    def _limit(
        self, registry: str, credentials: Credentials, headers: Mapping[str, str], error: EagleError
    ) -> None:
        if (wait_s := retry_after_s(headers)) > 0:
            self._limits[self._key(registry, credentials)] = self._clock() + wait_s, error

    def _key(self, registry: str, credentials: Credentials) -> tuple[str, bytes]:
        identity = identity_of(credentials).encode("utf-8", "surrogateescape")
        return registry, hashlib.blake2b(identity, key=self._salt).digest()


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Seconds to wait (RFC 9110 section 10.2.3). A date is relative to the response's ``Date``."""
    value = headers.get("Retry-After", "").strip()
    if value.isascii() and value.isdecimal():
        return min(float(value[:9]), MAX_WAIT_S)
    try:
        until = email.utils.parsedate_to_datetime(value)
        since = email.utils.parsedate_to_datetime(headers.get("Date", ""))
        wait_s = (until - since).total_seconds()
    except (ValueError, TypeError, OverflowError):
        return 0.0
    return min(max(wait_s, 0.0), MAX_WAIT_S)


_VALUE = re.compile(r"\s*([0-9]{1,9})(?:\D.*?\bw=([0-9]{1,9}))?")
_WINDOW_S = 3600.0
"""The window of limits that specify none."""
_MAX_WINDOW_S = 30 * 86400.0
_MAX_QUOTAS = 64
"""Number of registries whose limits are tracked."""


class PullLimit(Struct, frozen=True, kw_only=True):
    """A registry's last ``RateLimit-*`` headers."""

    registry: str
    limit: int
    """Pulls that it allows in ``window_s``."""
    remaining: int
    window_s: float
    age_s: float = 0.0
    """Seconds since the response."""

    @property
    def is_low(self) -> bool:
        """Whether less than a tenth remains."""
        return self.remaining * 10 < self.limit


class PullLimits:
    """The limits of all registries; ``remaining`` has a label for each of them."""

    def __init__(self, remaining: Gauge, clock: Clock = monotonic) -> None:
        self._remaining = remaining
        self._clock = clock
        self._limits: dict[str, tuple[float, PullLimit]] = {}

    def record(self, registry: str, headers: Mapping[str, str]) -> None:
        """Record the limit in a response's headers, if there is one."""
        limit = _VALUE.match(headers.get("RateLimit-Limit", ""))
        remaining = _VALUE.match(headers.get("RateLimit-Remaining", ""))
        if limit is None or remaining is None:
            return
        quota = PullLimit(
            registry=registry,
            limit=int(limit[1]),
            remaining=int(remaining[1]),
            window_s=min(_MAX_WINDOW_S, float(remaining[2] or limit[2] or _WINDOW_S)),
        )
        self._limits.pop(registry, None)
        self._limits[registry] = self._clock(), quota
        self._remaining.labels(registry).set(quota.remaining)
        if len(self._limits) > _MAX_QUOTAS:
            self._forget(next(iter(self._limits)))

    def now(self) -> list[PullLimit]:
        """The limits whose window has not ended."""
        now = self._clock()
        for registry, (answered_at, quota) in list(self._limits.items()):
            if now - answered_at >= quota.window_s:
                self._forget(registry)
        return [replace(quota, age_s=now - at) for at, quota in self._limits.values()]

    def _forget(self, registry: str) -> None:
        del self._limits[registry]
        self._remaining.remove(registry)
