"""What this node knows of each registry: failures, silence, rate limits, pull quotas. No IO.

A registry is **silent** after some seconds without any response, and **down** after a timeout
without one. Any response ends both, also that to a ping. `registry.waiting` acts on them.
"""

from __future__ import annotations

import email.utils
import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace
from prometheus_client import Gauge

from eagle_node.common.dial import RefusedAddress
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    DiskFailure,
    EagleError,
    NoResponse,
    NoSpace,
    Overloaded,
    Unavailable,
)
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict
from eagle_node.registry.credentials import Credentials, salted_hash

MAX_WAIT_S = 3600.0
"""Limits ``Retry-After``, so that one header cannot block a registry for days."""
FORGET_S = 600.0
"""A failure is reported for this long, so that a mistyped name disappears from the status."""
RECENT_S = 60.0
"""A timeout, or another node's report, counts for this time. It spans a runtime's first retries."""
_MAX_REGISTRIES = 256
_MAX_LIMITS = 4096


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


class _Limit(Struct, frozen=True):
    """A rate limit. It lasts though requests of other logins and quotas succeed."""

    error: EagleError
    began_at: float


class RegistryHealth:
    """Records the result of each registry request.

    A 429 or 503 with ``Retry-After`` blocks requests with the same credentials until then. It
    blocks only those of the same **quota**: a hub that limits its API still serves files.
    """

    def __init__(self, clock: Clock = monotonic) -> None:
        self._clock = clock
        self._limits = ExpiringDict[tuple[str, bytes], _Limit](_MAX_LIMITS, clock=clock)
        """The current rate limits, by `_key`."""
        self._failing = ExpiringDict[str, _Failure](_MAX_REGISTRIES, FORGET_S, clock=clock)
        self._unusable = ExpiringDict[str, _Failure](_MAX_REGISTRIES, FORGET_S, clock=clock)
        self._silent = ExpiringDict[str, bool](_MAX_REGISTRIES, RECENT_S, clock=clock)
        self._down = ExpiringDict[str, str](_MAX_REGISTRIES, RECENT_S, clock=clock)
        """The timeout of each registry that is down."""
        self._stalled_at = ExpiringDict[str, float](_MAX_REGISTRIES, RECENT_S, clock=clock)
        self._served_elsewhere = ExpiringDict[str, bool](_MAX_REGISTRIES, RECENT_S, clock=clock)
        self._heard_at = BoundedDict[str, float](_MAX_REGISTRIES)

    def admit(self, registry: str, credentials: Credentials, quota: str = "") -> None:
        """Raise `Denied` or `Unavailable` during a rate limit."""
        key = _key(registry, credentials, quota)
        if (limit := self._limits.get(key)) is None:
            return
        error = limit.error
        left = math.ceil(self._limits.left_s(key))
        message = f"{error}; next attempt in {left} s"
        if isinstance(error, Denied):
            raise Denied(message, status=error.status, code=error.code, retry_after_s=left)
        raise Unavailable(message)

    def heard(self, registry: str) -> None:
        """Record a response of any kind. The registry is neither silent nor down."""
        self._heard_at[registry] = self._clock()
        self._down.pop(registry, None)
        if self._silent.pop(registry, None) is not None:
            self._failing.pop(registry, None)

    def is_failing(self, registry: str) -> bool:
        """Whether a request to the registry has failed, and none has succeeded since."""
        return registry in self._failing

    def heard_at(self, registry: str) -> float:
        """The time of the last response."""
        return self._heard_at.get(registry, -math.inf)

    def answered(
        self,
        registry: str,
        credentials: Credentials,
        status: int,
        headers: Mapping[str, str],
        quota: str = "",
        *,
        is_optional: bool = False,
    ) -> None:
        """Record a response. 429 and 5xx count as failures; 429 and 503 may start a rate limit.

        A 5xx is no failure of the registry if the request ``is_optional``: no pull needs it. A rate
        limit always is one, because it blocks pulls too.
        """
        self.heard(registry)
        reason = f"registry {registry} answers {status}"
        if status < 400:
            self._served_elsewhere.pop(registry, None)
            self._unusable.pop(registry, None)
        elif status in (400, 403, 451):
            self._record_unusable(registry, reason)
        if status < 500 and status != 429:
            self._failing.pop(registry, None)
            return
        wait_s = parse_retry_after(headers.get("Retry-After", ""), headers.get("Date", ""))
        is_limit = status == 429 or (status == 503 and bool(wait_s))
        if is_limit or not is_optional:
            self._record_failure(registry, reason)
        message = f"registry {registry} answered {status}"
        if status == 429:
            denial = Denied(message, status=429, code="TOOMANYREQUESTS")
            self._limit(_key(registry, credentials, quota), wait_s, denial)
        elif status == 503:
            self._limit(_key(registry, credentials, quota), wait_s, Unavailable(message))

    def failed(
        self,
        registry: str,
        credentials: Credentials,
        error: EagleError,
        sent_at: float,
        quota: str = "",
    ) -> None:
        """Record a request that has no usable response, or was denied a token.

        A timeout says nothing of the registry if that has answered anything since ``sent_at``.
        """
        match error:
            case NoResponse():
                if self.heard_at(registry) < sent_at:
                    self.fell_silent(registry, str(error))
                    self._down[registry] = str(error)
            case RefusedAddress():  # caused by the client, not by the registry
                pass
            case Unavailable():
                self._silent.pop(registry, None)
                self._down.pop(registry, None)
                self._record_failure(registry, str(error))
            case Denied():
                self.heard(registry)
                if error.may_concern_sender:
                    self._record_unusable(registry, str(error))
                if error.status == 429:
                    self._limit(_key(registry, credentials, quota), error.retry_after_s, error)

    def fell_silent(self, registry: str, reason: str) -> None:
        """Record that neither requests nor pings are answered. They are still waited for."""
        self._record_failure(registry, reason)
        self._silent[registry] = True

    def was_overtaken(self, mirror: str, reason: str) -> None:
        """Record that a mirror has left a request open. Its next response ends the failure."""
        self._record_failure(mirror, reason)

    def stalled(self, server: str, reason: str, *, is_mirror: bool) -> None:
        """Record that a server has sent the head of a blob's response, but not the blob."""
        if is_mirror:
            self._record_failure(server, reason)
        self._stalled_at[server] = self._clock()

    def stalled_at(self, server: str) -> float:
        """The time of a recent stall. A response does not end it, because a head proves nothing."""
        return self._stalled_at.get(server, -math.inf)

    def is_silent(self, registry: str) -> bool:
        """Whether the registry has recently been silent or down, and has not answered since."""
        return registry in self._silent

    def why_down(self, registry: str) -> str | None:
        """The recent timeout after which the registry has not answered; None if it is not down."""
        return self._down.get(registry)

    def reported_alive(self, registry: str, age_s: float) -> None:
        """Another node got a response ``age_s`` ago: forget older failures."""
        failure = self._failing.get(registry)
        if failure is not None and self._clock() - age_s > failure.last_at:
            del self._failing[registry]
            self._silent.pop(registry, None)

    def reported_served_elsewhere(self, registry: str) -> None:
        """The registry has served another node a request that has failed here."""
        self._served_elsewhere[registry] = True

    def unusable(self) -> list[RegistryFailure]:
        """The registries that serve other nodes, but not this one.

        An entry begins with a failure after `reported_served_elsewhere`. It ends with a successful
        request, or `FORGET_S` after the last such failure.
        """
        return self._current(self._unusable)

    def failures(self) -> list[RegistryFailure]:
        """The current failures and rate limits, for the status."""
        limited = {
            registry: _Failure(str(limit.error), limit.began_at, limit.began_at)
            for (registry, _), limit in self._limits.items()
        }
        return self._current(limited | dict(self._failing.items()))[-_MAX_REGISTRIES:]

    def _current(self, failures: Mapping[str, _Failure]) -> list[RegistryFailure]:
        now = self._clock()
        waits: dict[str, float] = {}
        for key in self._limits:
            registry, _ = key
            waits[registry] = max(waits.get(registry, 0.0), self._limits.left_s(key))
        return [
            RegistryFailure(registry, each.reason, now - each.first_at, waits.get(registry, 0.0))
            for registry, each in failures.items()
        ]

    def _record_failure(self, registry: str, reason: str) -> None:
        self._failing[registry] = self._continued(self._failing.get(registry), reason)
        self._record_unusable(registry, reason)

    def _record_unusable(self, registry: str, reason: str) -> None:
        if registry in self._served_elsewhere:
            self._unusable[registry] = self._continued(self._unusable.get(registry), reason)

    def _continued(self, last: _Failure | None, reason: str) -> _Failure:
        now = self._clock()
        if last is None:
            return _Failure(reason, now, now)
        return _Failure(reason, last.first_at, now)

    def _limit(self, key: tuple[str, bytes], wait_s: int | None, error: EagleError) -> None:
        if not wait_s:
            return
        ttl_s = min(wait_s, MAX_WAIT_S)
        self._limits.set(key, _Limit(error, self._clock()), ttl_s=ttl_s)
        registry, _ = key
        if failure := self._failing.get(registry):  # blocked requests do not renew it
            self._failing.set(registry, failure, ttl_s=max(ttl_s, FORGET_S))


def _key(registry: str, credentials: Credentials, quota: str) -> tuple[str, bytes]:
    return registry, salted_hash(quota, credentials=credentials)


CHECK_REGISTRY = "correct the configuration, or check that this host reaches it (curl -v)"
_WAIT_FOR_QUOTA = "wait until the quota is renewed, or pull with an account that has more"
_REPAIR_LOGINS = "repair the file that --docker-config names"
_REMEDIES = {
    "certificate has expired": "have the registry's owner renew its certificate",
    "certificate is not yet valid": "set this host's clock",
    "certificate is not valid for": "use the name that its certificate has (--registry NAME=URL)",
    "certificate is not trusted": (
        "add the registry's CA to this host's CA certificates (in Kubernetes, then restart the "
        "pod), or set ca-file in its [[registry]] table"
    ),
    "TLS failed": "check the registry's URL, and the client certificate in its [[registry]] table",
    "does not speak TLS": "give the node its http:// URL (--registry NAME=URL)",
    "cannot be looked up": "repair this host's DNS (/etc/resolv.conf)",
    ": the proxy ": "correct --https-proxy or --no-proxy",
    " through proxy ": (
        "check that the proxy runs and reaches the registry, or correct --https-proxy or --no-proxy"
    ),
    "does not resolve": "correct the registry's name, or add it to this host's DNS",
    "docker-credential-": "repair that credential helper, or take it out of --docker-config",
    "cannot read credentials ": _REPAIR_LOGINS,
    "malformed credentials file ": _REPAIR_LOGINS,
    ": cannot connect": "check that the registry runs, and this host's route and firewall to it",
    ": no data for": "check that the registry runs, and this host's route and firewall to it",
    " answers 429": _WAIT_FOR_QUOTA,
    " answered 429": _WAIT_FOR_QUOTA,
}
"""By a part of the error's message. The first match counts."""


def remedy_for(reason: str) -> str:
    """What to do about a failed connection to a registry, or its quota; empty for other failures.

    It reads the message, because only that arrives from a seeder.
    """
    return next((remedy for part, remedy in _REMEDIES.items() if part in reason), "")


class PullFailure(Struct, frozen=True):
    """Why an image or a model was not downloaded, and what to do."""

    text: str
    remedy: str = ""
    """Empty if nothing needs repair, as when the client has left."""


def pull_remedy(error: EagleError, *, login_remedy: str) -> str:
    """What to do about an image or a model that ``error`` has kept from being downloaded.

    ``login_remedy`` says how the one who has asked gets credentials.
    """
    if error.remedy:
        return error.remedy
    match error:
        case NoSpace():
            return "make room on the disk, or raise --cache-size"
        case DiskFailure():
            return "make room on the disk, or repair it"
        case Overloaded():
            return "try again when this node has fewer requests"
        case DigestMismatch():
            return "try again; if it stays wrong, have the origin or its proxy repaired"
        case Denied(status=429):
            return _WAIT_FOR_QUOTA
        case Denied(status=404, code="BLOB_UNKNOWN"):
            return "push the image again: its registry lacks one of its blobs"
        case Denied(status=401 | 403 | 404) | Denied(code="NAME_INVALID" | "TAG_INVALID"):
            return f"correct the image's name or tag, or {login_remedy}"
        case Denied():
            return "if the error does not say why the request is refused, ask the origin's owner"
        case _:
            return remedy_for(str(error)) or CHECK_REGISTRY


def parse_retry_after(value: str, date: str = "") -> int | None:
    """The seconds of ``Retry-After`` (RFC 9110 section 10.2.3); None if it is invalid.

    A date counts from the response's ``date``, if it has one: this host's clock may differ.
    """
    value = value.strip()
    if value.isascii() and value.isdecimal():
        return int(value[:9])
    try:
        until = email.utils.parsedate_to_datetime(value)
        since = email.utils.parsedate_to_datetime(date) if date else datetime.now(UTC)
        wait_s = (until - since).total_seconds()
    except (ValueError, TypeError, OverflowError):
        return None
    return max(int(wait_s), 0)


_VALUE = re.compile(r"\s*([0-9]{1,9})(?:\D.*?\bw=([0-9]{1,9}))?")
_WINDOW_S = 3600.0
"""The period of a quota whose header names none. Most registries count by the hour."""
_MAX_WINDOW_S = 30 * 86400.0
"""No quota has a longer period than a month, so a wrong header does not stay in the status."""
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
