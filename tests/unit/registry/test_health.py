"""The circuit breaker, rate limits and pull limits."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st
from multidict import CIMultiDict

from eagle_node.common.dial import RefusedAddress
from eagle_node.common.errors import Denied, NoResponse, Unavailable
from eagle_node.common.metrics import Metrics, by_label
from eagle_node.registry.credentials import ANONYMOUS, NODE_CREDENTIALS, Credentials
from eagle_node.registry.health import (
    FIRST_PAUSE_S,
    FIRST_TIMEOUT_S,
    FORGET_S,
    MAX_PAUSE_S,
    MAX_WAIT_S,
    SUSPECT_S,
    CircuitBreaker,
    Permit,
    PullLimit,
    PullLimits,
    RegistryFailure,
    RegistryHealth,
    retry_after_s,
)
from tests.unit.registry.source import ALICE, BOB

NAME = "r.test"


def asked(breaker: CircuitBreaker, now: float) -> Permit:
    permit = breaker.request_permit(now)
    assert permit is not None
    return permit


def test_the_first_timeouts_count_once_and_only_shorten_timeouts() -> None:
    """The next one opens the breaker. A late one of the first requests does not extend that."""
    breaker = CircuitBreaker()
    concurrent = [asked(breaker, 0.0) for _ in range(20)]
    assert {permit.timeout_s for permit in concurrent} == {None}
    for permit in concurrent:
        breaker.timed_out(permit, 15.0)
        assert asked(breaker, 15.0).timeout_s == FIRST_TIMEOUT_S
    breaker.timed_out(asked(breaker, 15.0), 18.0)
    breaker.timed_out(concurrent[0], 19.0)
    assert breaker.wait_s(18.0) == FIRST_PAUSE_S
    assert breaker.request_permit(18.0 + FIRST_PAUSE_S - 0.1) is None


def test_pauses_and_timeouts_double_and_the_pause_has_a_limit() -> None:
    breaker, now, pauses, timeouts = CircuitBreaker(), 0.0, [], []
    for _ in range(2):
        breaker.timed_out(asked(breaker, now), now)
    for _ in range(5):
        pauses.append(breaker.wait_s(now))
        now += breaker.wait_s(now)
        permit = asked(breaker, now)
        timeouts.append(permit.timeout_s)
        breaker.timed_out(permit, now)
    assert pauses == [FIRST_PAUSE_S, FIRST_PAUSE_S * 2, FIRST_PAUSE_S * 4, *[MAX_PAUSE_S] * 2]
    assert timeouts == [FIRST_TIMEOUT_S * 2**n for n in range(5)]


STEP = st.sampled_from(["ask", "silent", "given up", "answered"])


@given(st.lists(st.tuples(STEP, st.integers(0, 5), st.floats(0, 40))))
def test_there_is_never_more_than_one_probe(steps: list[tuple[str, int, float]]) -> None:
    """This holds for any order of results, and the pause is bounded."""
    breaker, now = CircuitBreaker(), 0.0
    permits: list[Permit] = []
    for what, which, pause in steps:
        now += pause
        if what == "ask":
            permit = breaker.request_permit(now)
            if permit is not None:
                assert not (permit.is_probe and any(each.is_probe for each in permits))
                permits.append(permit)
        elif permits:
            permit = permits.pop(which % len(permits))
            if what == "silent":
                breaker.timed_out(permit, now)
            elif what == "given up":
                breaker.cancelled(permit)
            else:
                breaker.answered()
                permits = [each for each in permits if not each.is_probe]
        breaker.check()
        assert 0.0 <= breaker.wait_s(now) <= MAX_PAUSE_S


class Health(RegistryHealth):
    """Has a settable clock."""

    def __init__(self) -> None:
        super().__init__(lambda: self.now)
        self.now = 50.0

    def admits(self, reader: Credentials = ALICE, registry: str = NAME) -> bool:
        try:
            self.admit(registry, reader)
        except (Denied, Unavailable):
            return False
        return True

    def is_healthy(self) -> bool:
        return self.admit(NAME, BOB) == Permit(issued_at=self.now)

    def open_breaker(self, pause_s: float = 0.0) -> None:
        for _ in range(2):
            permit = self.admit(NAME, ALICE)
            self.now += 3
            self.failed(NAME, ALICE, NoResponse("no data"), permit)
        self.now += pause_s

    def refuse(self, registry: str = NAME) -> None:
        self.failed(registry, ALICE, Unavailable("refused"), self.begin())


@pytest.fixture
def health() -> Health:
    return Health()


def test_retry_after_blocks_requests_and_reports_the_remaining_time(health: Health) -> None:
    health.answered(NAME, ALICE, 429, {"Retry-After": "30"})
    health.now += 29.5
    with pytest.raises(Denied, match=r"r\.test answered 429; next attempt in 1 s") as caught:
        health.admit(NAME, ALICE)
    assert (caught.value.status, caught.value.retry_after) == (429, "1")
    health.now += 0.5
    assert health.admits()


@pytest.mark.parametrize("limited", [ALICE, NODE_CREDENTIALS, ANONYMOUS])
def test_a_rate_limit_applies_to_one_credential_at_one_registry(
    health: Health, limited: Credentials
) -> None:
    health.answered(NAME, limited, 429, {"Retry-After": "30"})
    for reader in (ALICE, BOB, NODE_CREDENTIALS, ANONYMOUS):
        assert health.admits(reader) == (reader != limited)
    assert health.admits(limited, "other.test")


def test_a_rate_limit_of_the_token_service_blocks_the_registry(health: Health) -> None:
    health.failed(NAME, ALICE, Denied("", status=429, code="X", retry_after="7"), health.begin())
    assert not health.admits()
    health.now += 7
    assert health.admits()


@pytest.mark.parametrize(
    ("value", "date", "wait_s"),
    [
        ("0", "", 0.0),
        ("120", "", 120.0),
        ("99999999999", "", MAX_WAIT_S),
        ("-5", "", 0.0),
        ("soon", "", 0.0),
        ("", "", 0.0),
        ("Sat, 21 Nov 2026 10:00:30 GMT", "Sat, 21 Nov 2026 10:00:00 GMT", 30.0),
        ("Sat, 21 Nov 2026 10:00:00 GMT", "Sat, 21 Nov 2026 10:00:30 GMT", 0.0),
        ("Sat, 21 Nov 2026 10:00:00 GMT", "", 0.0),
        ("Sat, 21 Nov 2026 10:00:00 GMT", "Sat, 21 Nov 2026 10:00:00 -0000", 0.0),
    ],
)
def test_both_forms_of_retry_after_are_read(value: str, date: str, wait_s: float) -> None:
    """RFC 9110 10.2.3; a date by the clock of the server that wrote it."""
    assert retry_after_s({"Retry-After": value, "Date": date}) == wait_s


def test_an_open_breaker_blocks_all_credentials_but_for_one_probe(health: Health) -> None:
    health.open_breaker()
    with pytest.raises(NoResponse, match="no data; next attempt in 5 s"):
        health.admit(NAME, BOB)
    health.now += FIRST_PAUSE_S
    permit = health.admit(NAME, BOB)
    assert (permit.timeout_s, permit.is_probe) == (FIRST_TIMEOUT_S, True)
    health.now += 1e9
    with pytest.raises(NoResponse, match="no data; an attempt is in progress"):
        health.admit(NAME, ALICE)


@pytest.mark.parametrize("status", [200, 401, 404, 429, 500, 503])
def test_any_response_without_retry_after_closes_the_breaker(health: Health, status: int) -> None:
    health.open_breaker()
    health.answered(NAME, BOB, status, {})
    assert health.is_healthy()
    assert bool(health.failures()) == (status >= 429)


def test_a_timeout_is_ignored_while_other_requests_succeed(health: Health) -> None:
    permits = [health.admit(NAME, ALICE) for _ in range(3)]
    health.now += 15
    health.answered(NAME, BOB, 200, {})
    for permit in permits:
        health.failed(NAME, ALICE, NoResponse("no data"), permit)
    assert health.is_healthy()


@pytest.mark.parametrize("error", [asyncio.CancelledError(), RefusedAddress("loopback")])
def test_a_probe_that_tells_nothing_lets_the_next_request_probe(
    health: Health, error: BaseException
) -> None:
    health.open_breaker(FIRST_PAUSE_S)
    health.failed(NAME, BOB, error, health.admit(NAME, BOB))
    assert health.admit(NAME, ALICE).is_probe


@pytest.mark.parametrize("error", [Unavailable("refused"), Denied("no", status=401, code="X")])
def test_refused_connections_and_denials_close_the_breaker(
    health: Health, error: Exception
) -> None:
    health.open_breaker(FIRST_PAUSE_S)
    for _ in range(3):
        health.failed(NAME, BOB, error, health.admit(NAME, BOB))
        assert health.is_healthy()


def test_another_nodes_timeout_only_shortens_timeouts_until_a_response(health: Health) -> None:
    health.reported_silent(NAME)
    short = Permit(issued_at=health.now, timeout_s=FIRST_TIMEOUT_S)
    assert health.admit(NAME, ALICE) == health.admit(NAME, ALICE) == short
    assert health.failures() == []
    health.now += SUSPECT_S
    assert health.is_healthy()
    health.reported_silent(NAME)
    health.answered(NAME, BOB, 401, {})
    assert health.is_healthy()


def test_a_newer_response_to_another_node_clears_the_failure(health: Health) -> None:
    health.open_breaker(3.0)
    health.reported_alive(NAME, 3.0)
    assert not health.admits()
    health.reported_alive(NAME, 2.0)
    assert (health.admits(), health.failures()) == (True, [])


def test_an_old_failure_is_forgotten(health: Health) -> None:
    health.refuse("mistyped.test")
    health.refuse()
    health.now += FORGET_S - 1
    health.refuse()
    assert len(health.failures()) == 2
    health.now += 1
    assert health.failures() == [RegistryFailure(NAME, "refused", FORGET_S, 0.0)]
    health.now += FORGET_S
    assert health.failures() == []


def test_a_503_blocks_requests_and_is_reported_until_the_failure_ends(health: Health) -> None:
    health.refuse()
    health.now += 10
    health.answered(NAME, ALICE, 503, {"Retry-After": "20"})
    health.answered("other.test", ALICE, 404, {})
    assert health.failures() == [RegistryFailure(NAME, "registry r.test answers 503", 10.0, 20.0)]
    with pytest.raises(Unavailable, match="answered 503"):
        health.admit(NAME, ALICE)
    health.answered(NAME, BOB, 401, {})
    assert health.failures() == []


def test_the_recorded_state_is_bounded(health: Health) -> None:
    """Names and credentials come from outside."""
    for number in range(5000):
        health.answered(f"r{number}", ALICE, 429, {"Retry-After": "30"})
    assert (health.admits(ALICE, "r0"), health.admits(ALICE, "r4999")) == (True, False)
    assert len(health.failures()) == 256


def limit_headers(limit: str, remaining: str) -> CIMultiDict[str]:
    return CIMultiDict({"ratelimit-limit": limit, "ratelimit-remaining": remaining})


def test_a_pull_limit_is_reported_until_its_window_ends() -> None:
    now, gauge = 0.0, Metrics().pulls_remaining
    limits = PullLimits(gauge, lambda: now)
    limits.record("hub", limit_headers("100;w=21600", "76;w=21600"))
    limits.record("hub", {"Content-Type": "a/b"})
    now = 60.0
    reported = PullLimit(registry="hub", limit=100, remaining=76, window_s=21600.0, age_s=60.0)
    assert (limits.now(), reported.is_low, by_label(gauge)) == ([reported], False, {"hub": 76})
    limits.record("hub", limit_headers("100;w=21600", "9;w=21600"))
    assert [each.is_low for each in limits.now()] == [True]
    now += 21600
    assert (limits.now(), by_label(gauge)) == ([], {})


def test_pull_limits_are_bounded_and_malformed_ones_ignored() -> None:
    gauge = Metrics().pulls_remaining
    limits = PullLimits(gauge)
    for value in ("", "-1", "many", "\u0661"):
        limits.record("odd.test", limit_headers(value, "5"))
    assert limits.now() == []
    for number in range(100):
        limits.record(f"{number}.test", limit_headers("9" * 99, "5"))
    assert len(limits.now()) == len(by_label(gauge)) == 64
