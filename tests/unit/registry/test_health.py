"""Failures, silence, rate limits and pull limits."""

from __future__ import annotations

import pytest
from multidict import CIMultiDict

from eagle_node.common.dial import RefusedAddress
from eagle_node.common.errors import Denied, NoResponse, Unavailable
from eagle_node.common.metrics import Metrics, by_label
from eagle_node.registry.credentials import ANONYMOUS, NODE_CREDENTIALS, Credentials
from eagle_node.registry.health import (
    FORGET_S,
    MAX_WAIT_S,
    RECENT_S,
    PullLimit,
    PullLimits,
    RegistryFailure,
    RegistryHealth,
    parse_retry_after,
)
from tests.unit.registry.source import ALICE, BOB

NAME = "r.test"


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
        return not self.is_silent(NAME) and self.why_down(NAME) is None

    def time_out(self) -> None:
        self.now += 30
        self.failed(NAME, ALICE, NoResponse("no data"), self.now - 29)

    def refuse(self, registry: str = NAME) -> None:
        self.failed(registry, ALICE, Unavailable("refused"), self.now)


@pytest.fixture
def health() -> Health:
    return Health()


def test_retry_after_blocks_requests_and_reports_the_remaining_time(health: Health) -> None:
    health.answered(NAME, ALICE, 429, {"Retry-After": "30"})
    health.now += 29.5
    with pytest.raises(Denied, match=r"r\.test answered 429; next attempt in 1 s") as caught:
        health.admit(NAME, ALICE)
    assert (caught.value.status, caught.value.retry_after_s) == (429, 1)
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
    health.failed(NAME, ALICE, Denied("", status=429, code="X", retry_after_s=7), health.now)
    assert not health.admits()
    health.now += 7
    assert health.admits()


@pytest.mark.parametrize(
    ("value", "date", "wait_s"),
    [
        ("0", "", 0),
        ("120", "", 120),
        ("99999999999", "", 999999999),
        ("-5", "", None),
        ("soon", "", None),
        ("", "", None),
        ("Sat, 21 Nov 2026 10:00:30 GMT", "Sat, 21 Nov 2026 10:00:00 GMT", 30),
        ("Sat, 21 Nov 2026 10:00:00 GMT", "Sat, 21 Nov 2026 10:00:30 GMT", 0),
        ("Sat, 21 Nov 2026 10:00:00 GMT", "", 0),
        ("Sat, 21 Nov 2026 10:00:00 GMT", "Sat, 21 Nov 2026 10:00:00 -0000", None),
    ],
)
def test_both_forms_of_retry_after_are_read(value: str, date: str, wait_s: int | None) -> None:
    """RFC 9110 10.2.3; a date by the clock of the server that wrote it."""
    assert parse_retry_after(value, date) == wait_s


def test_one_response_blocks_a_registry_for_an_hour_at_most(health: Health) -> None:
    health.answered(NAME, ALICE, 429, {"Retry-After": "21600"})
    with pytest.raises(Denied) as caught:
        health.admit(NAME, ALICE)
    assert caught.value.retry_after_s == MAX_WAIT_S


@pytest.mark.parametrize("status", [200, 401, 404, 429, 500, 503])
def test_a_registry_is_down_from_a_timeout_to_any_response(health: Health, status: int) -> None:
    health.time_out()
    assert (health.is_silent(NAME), health.why_down(NAME)) == (True, "no data")
    health.answered(NAME, BOB, status, {})
    assert health.is_healthy()
    assert bool(health.failures()) == (status >= 429)


def test_a_timeout_is_ignored_if_anything_else_was_answered(health: Health) -> None:
    health.heard(NAME)
    health.failed(NAME, ALICE, NoResponse("no data"), health.now - 1)
    assert health.is_healthy()
    assert health.failures() == []


def test_an_old_timeout_says_nothing(health: Health) -> None:
    health.time_out()
    health.now += RECENT_S
    assert health.is_healthy()


def test_an_address_that_a_client_may_not_reach_is_no_failure(health: Health) -> None:
    health.failed(NAME, BOB, RefusedAddress("loopback"), health.now)
    assert health.failures() == []


def test_a_newer_response_to_another_node_clears_the_failure(health: Health) -> None:
    health.time_out()
    health.now += 3
    health.reported_alive(NAME, 3.0)
    assert health.is_silent(NAME)
    health.reported_alive(NAME, 2.0)
    assert (health.is_silent(NAME), health.failures()) == (False, [])


@pytest.mark.parametrize("status", [403, 429, 503])
def test_a_registry_is_unusable_if_it_fails_again_after_serving_another_node(
    health: Health, status: int
) -> None:
    health.answered(NAME, ALICE, status, {})
    health.reported_served_elsewhere(NAME)
    assert health.unusable() == []
    health.answered(NAME, ALICE, status, {})
    health.heard(NAME)
    assert [each.registry for each in health.unusable()] == [NAME]
    health.answered(NAME, ALICE, 200, {})
    health.answered(NAME, ALICE, status, {})
    assert health.unusable() == []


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


def test_a_rate_limit_is_reported_for_as_long_as_it_blocks(health: Health) -> None:
    health.answered(NAME, ALICE, 429, {"Retry-After": "3600"})
    health.now += 3599
    assert [each.retry_in_s for each in health.failures()] == [1]
    health.now += 1
    assert health.failures() == []


def test_a_503_blocks_requests_and_is_reported_while_another_login_gets_answers(
    health: Health,
) -> None:
    health.refuse()
    health.now += 10
    health.answered(NAME, ALICE, 503, {"Retry-After": "20"})
    health.answered("other.test", ALICE, 404, {})
    assert health.failures() == [RegistryFailure(NAME, "registry r.test answers 503", 10.0, 20.0)]
    with pytest.raises(Unavailable, match="answered 503"):
        health.admit(NAME, ALICE)
    health.answered(NAME, BOB, 401, {})
    health.now += 5
    assert not health.is_failing(NAME)
    assert health.failures() == [RegistryFailure(NAME, "registry r.test answered 503", 5.0, 15.0)]
    health.now += 15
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
