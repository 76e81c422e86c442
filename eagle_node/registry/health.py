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

from msgspec import Struct, field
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
_MAX_FAILURES = 10


class Permit(Struct, frozen=True, kw_only=True):
    """Allows one request."""

    issued_at: float
    timeout_s: float | None = None
    """A shorter timeout for this request. None: the default."""
    is_probe: bool = False
    """Whether it is the single request of a half-open breaker."""


class CircuitBreaker:
    """The breaker of one registry. At most one probe is active, and only while it is open."""

    def __init__(self) -> None:
        self._failures = 0
        """Consecutive timeouts. 0: closed, 1: suspect, more: open."""
        self._failed_at = 0.0
        self._until = 0.0
        self._probing = False

    def wait_s(self, now: float) -> float:
        """Seconds until the next probe is allowed."""
        return max(0.0, self._until - now) if self._is_open else 0.0

    def request_permit(self, now: float) -> Permit | None:
        """A permit, or None during the pause and while another probe is active."""
        if not self._is_open:
            return Permit(issued_at=now, timeout_s=FIRST_TIMEOUT_S if self._failures else None)
        if self._probing or now < self._until:
            return None
        self._probing = True
        timeout_s = FIRST_TIMEOUT_S * 2 ** (self._failures - 2)
        return Permit(issued_at=now, timeout_s=timeout_s, is_probe=True)

    def timed_out(self, permit: Permit, now: float) -> None:
        """Record a timeout. Concurrent requests count as one."""
        if (self._is_open and not permit.is_probe) or (
            self._failures == 1 and permit.issued_at < self._failed_at
        ):
            return
        self._probing = False
        self._failures = min(self._failures + 1, _MAX_FAILURES)
        self._failed_at = now
        if self._is_open:
            pause_s = FIRST_PAUSE_S * 2 ** (self._failures - 2)
            self._until = now + min(MAX_PAUSE_S, pause_s)

    def cancelled(self, permit: Permit) -> None:
        """The request was cancelled, so the next one may probe."""
        if permit.is_probe:
            self._probing = False

    def answered(self) -> None:
        self._failures = 0
        self._probing = False
        self._until = 0.0

    def check(self) -> None:
        assert self._is_open or not self._probing

    @property
    def _is_open(self) -> bool:
        return self._failures > 1


MAX_WAIT_S = 3600.0
"""Limits ``Retry-After``, so that one header cannot block a registry for days."""
FORGET_S = 600.0
"""A registry's failure is reported for this long after the last failed request.

So a mistyped name disappears from the status.
"""
SUSPECT_S = 30.0
"""A registry is suspect for this long after another node has reported a timeout."""
_MAX_REGISTRIES = 256
_MAX_LIMITS = 4096
_LIMITING = frozenset({429, 503})


class RegistryFailure(Struct, frozen=True, kw_only=True):
    """A registry that is unavailable or rate-limits."""

    registry: str
    reason: str
    for_s: float
    """Seconds since the first failure."""
    retry_in_s: float
    """Seconds until the next attempt. 0: requests are not blocked."""


class _Failure(Struct):
    since: float
    reason: str
    last: float
    """When the last request failed."""
    breaker: CircuitBreaker = field(default_factory=CircuitBreaker)


class _Limit(Struct, frozen=True):
    until: float
    denial: EagleError


class RegistryHealth:
    """Records the result of each registry request, and decides whether the next one is sent.

    A 429 or 503 with ``Retry-After`` blocks requests with the same credentials until then. Timeouts
    open the registry's `CircuitBreaker`, and any response closes it. A timeout is ignored if
    another request got a response in the meantime.
    """

    def __init__(self, clock: Clock = monotonic) -> None:
        self._clock = clock
        self._salt = secrets.token_bytes(16)
        self._limits: BoundedDict[tuple[str, bytes], _Limit] = BoundedDict(_MAX_LIMITS)
        self._failing: BoundedDict[str, _Failure] = BoundedDict(_MAX_REGISTRIES)
        """Ordered by the time of the last failure."""
        self._suspects: BoundedDict[str, float] = BoundedDict(_MAX_REGISTRIES)
        """When another node's report expires."""
        self._answered_at: BoundedDict[str, float] = BoundedDict(_MAX_REGISTRIES)
        """The time of each registry's last response."""

    def admit(self, registry: str, credentials: Credentials) -> Permit:
        """A permit for one request. Raises if a rate limit or the breaker blocks it.

        The caller reports the result with `answered`, `failed` or `cancelled`.
        """
        now = self._clock()
        limit = self._limits.get(self._key(registry, credentials))
        if limit is not None and now < limit.until:
            left = math.ceil(limit.until - now)
            raise _rate_limit_error(limit.denial, f"next attempt in {left} s", str(left))
        is_suspect = now < self._suspects.get(registry, 0.0)
        failure = self._failing.get(registry)
        if failure is None:
            return Permit(issued_at=now, timeout_s=FIRST_TIMEOUT_S if is_suspect else None)
        permit = failure.breaker.request_permit(now)
        if permit is None:
            left = math.ceil(failure.breaker.wait_s(now))
            when = f"next attempt in {left} s" if left else "an attempt is in progress"
            raise NoResponse(f"{failure.reason}; {when}")
        return replace(permit, timeout_s=FIRST_TIMEOUT_S) if is_suspect else permit

    def begin(self) -> Permit:
        return Permit(issued_at=self._clock())

    def answered(
        self, registry: str, credentials: Credentials, status: int, headers: Mapping[str, str]
    ) -> None:
        self._record_response(registry)
        if status in _LIMITING:
            wait_s = retry_after_s(headers)
            message = f"registry {registry} answered {status}"
            denial = (
                Denied(message, status=429, code="TOOMANYREQUESTS")
                if status == 429
                else Unavailable(message)
            )
            self._limit(registry, credentials, wait_s, denial)
        if status >= 500 or status == 429:
            self._record_failure(
                registry, f"registry {registry} answers {status}"
            ).breaker.answered()
        else:
            self._failing.pop(registry, None)

    def failed(
        self, registry: str, credentials: Credentials, error: EagleError, permit: Permit
    ) -> None:
        """Record a request without a response, or a denial by the token service."""
        match error:
            case RefusedAddress():  # caused by the client, not by the registry
                self.cancelled(registry, permit)
            case NoResponse():
                failure = self._record_failure(registry, str(error))
                if self._answered_at.get(registry, -math.inf) < permit.issued_at:
                    failure.breaker.timed_out(permit, self._clock())
            case Unavailable():
                self._record_failure(registry, str(error)).breaker.answered()
            case Denied():
                self._record_response(registry)
                if registry in self._failing:
                    self._failing[registry].breaker.answered()
            case _:
                self.cancelled(registry, permit)
        if isinstance(error, Denied) and error.status == 429:
            wait_s = retry_after_s({"Retry-After": error.retry_after or ""})
            self._limit(registry, credentials, wait_s, error)

    def cancelled(self, registry: str, permit: Permit) -> None:
        """Record a request that was cancelled before its response."""
        if (failure := self._failing.get(registry)) is not None:
            failure.breaker.cancelled(permit)

    def reported_silent(self, registry: str) -> None:
        """Another node reports a timeout: use short timeouts for a while."""
        self._suspects[registry] = self._clock() + SUSPECT_S

    def reported_alive(self, registry: str, age_s: float) -> None:
        """Another node got a response ``age_s`` ago: forget older failures."""
        self._suspects.pop(registry, None)
        failure = self._failing.get(registry)
        if failure is not None and self._clock() - age_s > failure.last:
            del self._failing[registry]

    def failures(self) -> list[RegistryFailure]:
        """The current failures, for the status."""
        now = self._clock()
        self._forget(now)
        waits = dict.fromkeys(self._failing, 0.0)
        for (registry, _), limit in self._limits.items():
            if registry in waits:
                waits[registry] = max(waits[registry], limit.until - now)
        return [
            RegistryFailure(
                registry=registry,
                reason=failure.reason,
                for_s=now - failure.since,
                retry_in_s=max(0.0, waits[registry], failure.breaker.wait_s(now)),
            )
            for registry, failure in self._failing.items()
        ]

    def check(self) -> None:
        for failure in self._failing.values():
            failure.breaker.check()

    def _record_response(self, registry: str) -> None:
        self._suspects.pop(registry, None)
        self._answered_at[registry] = self._clock()

    def _record_failure(self, registry: str, reason: str) -> _Failure:
        now = self._clock()
        self._forget(now)
        failure = self._failing.get(registry) or _Failure(now, reason, now)
        failure.reason, failure.last = reason, now
        self._failing[registry] = failure
        return failure

    def _forget(self, now: float) -> None:
        """Delete failures that are older than `FORGET_S`."""
        while self._failing and next(iter(self._failing.values())).last + FORGET_S <= now:
            self._failing.popitem(last=False)

    def _limit(
        self, registry: str, credentials: Credentials, wait_s: float, denial: EagleError
    ) -> None:
        if wait_s <= 0:
            return
        key = self._key(registry, credentials)
        self._limits[key] = _Limit(self._clock() + wait_s, denial)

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


def _rate_limit_error(denial: EagleError, addition: str, retry_after: str) -> EagleError:
    message = f"{denial}; {addition}"
    if isinstance(denial, Denied):
        return Denied(message, status=denial.status, code=denial.code, retry_after=retry_after)
    return Unavailable(message)


_VALUE = re.compile(r"\s*([0-9]{1,9})(?:\D.*?\bw=([0-9]{1,9}))?")
_WINDOW_S = 3600.0
"""The window of limits that specify none."""
_MAX_WINDOW_S = 30 * 86400.0
_LOW = 10
"""The remaining pulls are low below the limit divided by this."""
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
        """Whether pulls may fail soon."""
        return self.remaining * _LOW < self.limit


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
        return [
            replace(quota, age_s=now - answered_at) for answered_at, quota in self._limits.values()
        ]

    def _forget(self, registry: str) -> None:
        del self._limits[registry]
        self._remaining.remove(registry)
