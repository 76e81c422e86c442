"""The circuit breaker, rate limits and pull limits."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st
from multidict import CIMultiDict

from eagle_node.common.errors import Denied, NoResponse, Unavailable
from eagle_node.common.metrics import Metrics, by_label
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
)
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
    RegistryHealth,
    retry_after_s,
)


def asked(breaker: CircuitBreaker, now: float) -> Permit:
    """A permit, which must be given."""
    permit = breaker.request_permit(now)
    assert permit is not None
    return permit


def opened() -> CircuitBreaker:
    """An open breaker, whose second timeout was at time 0."""
    breaker = CircuitBreaker()
    breaker.timed_out(asked(breaker, -9.0), -6.0)
    breaker.timed_out(asked(breaker, -3.0), 0.0)
    return breaker


def test_the_first_timeout_shortens_timeouts_and_blocks_nothing() -> None:
    breaker = CircuitBreaker()
    assert {asked(breaker, 0.0).timeout_s for _ in range(3)} == {None}
    breaker.timed_out(asked(breaker, 0.0), 15.0)
    assert {asked(breaker, 15.0).timeout_s for _ in range(3)} == {FIRST_TIMEOUT_S}
    breaker.timed_out(asked(breaker, 15.0), 18.0)
    assert breaker.request_permit(18.0 + FIRST_PAUSE_S - 0.1) is None


def test_other_requests_fail_at_once_during_a_probe() -> None:
    breaker = opened()
    assert asked(breaker, FIRST_PAUSE_S).is_probe
    assert breaker.request_permit(FIRST_PAUSE_S) is None
    assert breaker.request_permit(1e9) is None


def test_pauses_and_timeouts_double_and_the_pause_has_a_limit() -> None:
    breaker, now = opened(), 0.0
    pauses, timeouts = [], []
    for _ in range(5):
        pauses.append(breaker.wait_s(now))
        now += breaker.wait_s(now)
        permit = asked(breaker, now)
        timeouts.append(permit.timeout_s)
        breaker.timed_out(permit, now)
    assert pauses == [FIRST_PAUSE_S, FIRST_PAUSE_S * 2, FIRST_PAUSE_S * 4, *[MAX_PAUSE_S] * 2]
    assert timeouts == [FIRST_TIMEOUT_S * 2**n for n in range(5)]


def test_concurrent_timeouts_count_once() -> None:
    breaker = CircuitBreaker()
    wave = [asked(breaker, 0.0) for _ in range(20)]
    for permit in wave:
        breaker.timed_out(permit, 15.0)
    assert asked(breaker, 15.0).timeout_s == FIRST_TIMEOUT_S
    breaker.timed_out(asked(breaker, 15.0), 18.0)
    breaker.timed_out(wave[0], 19.0)
    assert breaker.wait_s(18.0) == FIRST_PAUSE_S


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["ask", "silent", "given up", "answered"]),
            st.integers(0, 5),
            st.floats(0, 40),
        )
    )
)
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


NAME = "r.test"
ALICE, BOB = ClientCredentials("Basic a"), ClientCredentials("Basic b")


class Setup:
    """A `RegistryHealth` with a settable clock."""

    def __init__(self) -> None:
        self.now = 50.0
        self.health = RegistryHealth(lambda: self.now)

    def admitted(self, reader: Credentials, registry: str = NAME) -> bool:
        """Whether a request with these credentials is admitted."""
        try:
            self.health.admit(registry, reader)
        except (Denied, Unavailable):
            return False
        return True

    def silent(self) -> None:
        """Record two timeouts."""
        for _ in range(2):
            permit = self.health.admit(NAME, ALICE)
            self.now += 3
            self.health.failed(NAME, ALICE, NoResponse("no data"), permit)

    @property
    def default_permit(self) -> Permit:
        """The permit for a healthy registry."""
        return Permit(issued_at=self.now)


@pytest.fixture
def env() -> Setup:
    return Setup()


def test_retry_after_blocks_requests_and_reports_the_remaining_time(env: Setup) -> None:
    env.health.answered(NAME, ALICE, 429, {"Retry-After": "30"})
    env.now += 29.5
    with pytest.raises(Denied, match=r"r\.test answered 429; next attempt in 1 s") as caught:
        env.health.admit(NAME, ALICE)
    assert (caught.value.status, caught.value.retry_after) == (429, "1")
    env.now += 0.5
    assert env.admitted(ALICE)


def test_a_rate_limit_applies_to_one_credential_at_one_registry(env: Setup) -> None:
    env.health.answered(NAME, ALICE, 429, {"Retry-After": "30"})
    assert not env.admitted(ALICE)
    assert env.admitted(BOB)
    assert env.admitted(NODE_CREDENTIALS)
    assert env.admitted(ALICE, "other.test")


@pytest.mark.parametrize(
    ("limited", "other"), [(NODE_CREDENTIALS, ANONYMOUS), (ANONYMOUS, NODE_CREDENTIALS)]
)
def test_the_nodes_login_does_not_share_the_anonymous_rate_limit(
    env: Setup, limited: Credentials, other: Credentials
) -> None:
    env.health.answered(NAME, limited, 429, {"Retry-After": "30"})
    assert (env.admitted(limited), env.admitted(other)) == (False, True)


def test_retry_after_of_a_503_blocks_requests_as_unavailable(env: Setup) -> None:
    env.health.answered(NAME, NODE_CREDENTIALS, 503, {"Retry-After": "30"})
    with pytest.raises(Unavailable, match="answered 503"):
        env.health.admit(NAME, NODE_CREDENTIALS)


@pytest.mark.parametrize("status", [200, 401, 404, 429, 500, 503])
def test_without_retry_after_nothing_is_blocked(env: Setup, status: int) -> None:
    env.health.answered(NAME, NODE_CREDENTIALS, status, {})
    assert env.admitted(NODE_CREDENTIALS)


def test_a_rate_limit_of_the_token_service_blocks_the_registry(env: Setup) -> None:
    refusal = Denied("slow", status=429, code="X", retry_after="7")
    env.health.failed(NAME, ALICE, refusal, env.health.begin())
    assert not env.admitted(ALICE)
    env.now += 7
    assert env.admitted(ALICE)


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


def test_an_open_breaker_blocks_all_credentials(env: Setup) -> None:
    env.silent()
    with pytest.raises(NoResponse, match="no data; next attempt in 5 s"):
        env.health.admit(NAME, BOB)
    env.now += FIRST_PAUSE_S
    permit = env.health.admit(NAME, BOB)
    assert permit.timeout_s == FIRST_TIMEOUT_S
    with pytest.raises(NoResponse, match="no data; an attempt is in progress"):
        env.health.admit(NAME, ALICE)
    env.health.answered(NAME, BOB, 404, {})
    assert env.health.admit(NAME, ALICE) == env.default_permit
    assert env.health.failures() == []


def test_a_timeout_is_ignored_while_other_requests_succeed(env: Setup) -> None:
    permits = [env.health.admit(NAME, ALICE) for _ in range(3)]
    env.now += 15
    env.health.answered(NAME, BOB, 200, {})
    for permit in permits:
        env.health.failed(NAME, ALICE, NoResponse("no data"), permit)
    assert env.health.admit(NAME, BOB) == env.default_permit


def test_a_cancelled_probe_lets_the_next_request_probe(env: Setup) -> None:
    env.silent()
    env.now += FIRST_PAUSE_S
    env.health.failed(NAME, BOB, asyncio.CancelledError(), env.health.admit(NAME, BOB))
    assert env.admitted(ALICE)


@pytest.mark.parametrize(
    "error",
    [Unavailable("refused"), Denied("no token", status=401, code="X")],
    ids=["fault", "refusal"],
)
def test_refused_connections_and_denials_close_the_breaker(
    env: Setup, error: Unavailable | Denied
) -> None:
    env.silent()
    env.now += FIRST_PAUSE_S
    env.health.failed(NAME, BOB, error, env.health.admit(NAME, BOB))
    assert env.admitted(ALICE)
    assert env.admitted(BOB)


@pytest.mark.parametrize("status", [200, 500])
def test_any_response_closes_the_breaker(env: Setup, status: int) -> None:
    env.silent()
    env.health.answered(NAME, ALICE, status, {})
    assert env.health.admit(NAME, BOB) == env.default_permit


def test_another_nodes_timeout_only_shortens_timeouts_until_a_response(env: Setup) -> None:
    env.health.reported_silent(NAME)
    for _ in range(2):
        permit = env.health.admit(NAME, ALICE)
        assert permit.timeout_s == FIRST_TIMEOUT_S
        assert not permit.is_probe
    assert env.health.failures() == []
    env.now += SUSPECT_S
    assert env.health.admit(NAME, ALICE) == env.default_permit
    env.health.reported_silent(NAME)
    env.health.answered(NAME, BOB, 401, {})
    assert env.health.admit(NAME, ALICE) == env.default_permit


def test_a_newer_response_to_another_node_clears_the_failure(env: Setup) -> None:
    env.silent()
    env.now += 3
    env.health.reported_alive(NAME, 3.0)
    assert not env.admitted(ALICE)
    env.health.reported_alive(NAME, 2.0)
    assert env.admitted(ALICE)
    assert env.health.failures() == []


def test_fast_failures_block_no_requests(env: Setup) -> None:
    env.health.failed(NAME, NODE_CREDENTIALS, Unavailable("refused"), env.health.begin())
    assert env.admitted(NODE_CREDENTIALS)


def test_an_old_failure_is_forgotten(env: Setup) -> None:
    for name in ("mistyped.test", NAME):
        env.health.failed(
            name, NODE_CREDENTIALS, Unavailable("does not resolve"), env.health.begin()
        )
    env.now += FORGET_S - 1
    env.health.failed(NAME, NODE_CREDENTIALS, Unavailable("does not resolve"), env.health.begin())
    assert len(env.health.failures()) == 2
    env.now += 1
    [failure] = env.health.failures()
    assert (failure.registry, failure.for_s) == (NAME, FORGET_S)
    env.now += FORGET_S
    assert env.health.failures() == []


def test_a_failure_is_reported_with_reason_and_duration_until_it_ends(env: Setup) -> None:
    env.health.failed(NAME, NODE_CREDENTIALS, Unavailable("refused"), env.health.begin())
    env.now += 10
    env.health.answered(NAME, NODE_CREDENTIALS, 503, {"Retry-After": "20"})
    env.health.answered("other.test", NODE_CREDENTIALS, 404, {})
    [failure] = env.health.failures()
    assert (failure.registry, failure.reason) == (NAME, "registry r.test answers 503")
    assert (failure.for_s, failure.retry_in_s) == (10.0, 20.0)
    env.health.answered(NAME, BOB, 401, {})
    assert env.health.failures() == []


def test_the_recorded_state_is_bounded(env: Setup) -> None:
    """Names and credentials come from outside."""
    for number in range(5000):
        env.health.answered(
            f"r{number}", ClientCredentials(f"Basic {number}"), 429, {"Retry-After": "30"}
        )
        env.health.reported_silent(f"r{number}")
    assert not env.admitted(ClientCredentials("Basic 4999"), "r4999")


HUB = {"ratelimit-limit": "100;w=21600", "ratelimit-remaining": "76;w=21600"}


class Limits:
    """Limits, and the time."""

    def __init__(self) -> None:
        self.now = 0.0
        self.metrics = Metrics()
        self.quotas = PullLimits(self.metrics.pulls_remaining, lambda: self.now)

    def note(self, registry: str, headers: dict[str, str]) -> None:
        """Record a response. Header names are case-insensitive."""
        self.quotas.record(registry, CIMultiDict(headers))


def test_a_pull_limit_is_reported_until_its_window_ends() -> None:
    env = Limits()
    env.note("docker.io", HUB)
    env.note("docker.io", {"Content-Type": "a/b"})
    env.now = 60.0
    reported = PullLimit(
        registry="docker.io", limit=100, remaining=76, window_s=21600.0, age_s=60.0
    )
    assert env.quotas.now() == [reported]
    assert not reported.is_low
    assert by_label(env.metrics.pulls_remaining) == {"docker.io": 76}
    env.note("docker.io", HUB | {"ratelimit-remaining": "9;w=21600"})
    assert [each.is_low for each in env.quotas.now()] == [True]
    env.now += 21600
    assert env.quotas.now() == []
    assert by_label(env.metrics.pulls_remaining) == {}


def test_pull_limits_are_bounded_and_malformed_ones_ignored() -> None:
    env = Limits()
    for value in ("", "-1", "many", "\u0661"):
        env.note("odd.test", HUB | {"ratelimit-limit": value})
    assert env.quotas.now() == []
    for number in range(100):
        env.note(f"{number}.test", {"RateLimit-Limit": "9" * 99, "RateLimit-Remaining": "5"})
    assert len(env.quotas.now()) == len(by_label(env.metrics.pulls_remaining)) == 64
