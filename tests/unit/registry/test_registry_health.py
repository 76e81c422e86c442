"""The circuit breaker, rate limits and pull limits."""

from __future__ import annotations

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


def asked(circuit: CircuitBreaker, now: float) -> Permit:
    """A permit, which must be given."""
    turn = circuit.request_permit(now)
    assert turn is not None
    return turn


def opened() -> CircuitBreaker:
    """An open breaker, whose second timeout was at time 0."""
    circuit = CircuitBreaker()
    circuit.timed_out(asked(circuit, -9.0), -6.0)
    circuit.timed_out(asked(circuit, -3.0), 0.0)
    return circuit


def test_the_first_timeout_shortens_timeouts_and_blocks_nothing() -> None:
    circuit = CircuitBreaker()
    assert {asked(circuit, 0.0).timeout_s for _ in range(3)} == {None}
    circuit.timed_out(asked(circuit, 0.0), 15.0)
    assert {asked(circuit, 15.0).timeout_s for _ in range(3)} == {FIRST_TIMEOUT_S}
    circuit.timed_out(asked(circuit, 15.0), 18.0)
    assert circuit.request_permit(18.0 + FIRST_PAUSE_S - 0.1) is None


def test_other_requests_fail_at_once_during_a_probe() -> None:
    circuit = opened()
    assert asked(circuit, FIRST_PAUSE_S).is_probe
    assert circuit.request_permit(FIRST_PAUSE_S) is None
    assert circuit.request_permit(1e9) is None


def test_pauses_and_timeouts_double_and_the_pause_has_a_limit() -> None:
    circuit, now = opened(), 0.0
    pauses, patiences = [], []
    for _ in range(5):
        pauses.append(circuit.wait_s(now))
        now += circuit.wait_s(now)
        turn = asked(circuit, now)
        patiences.append(turn.timeout_s)
        circuit.timed_out(turn, now)
    assert pauses == [FIRST_PAUSE_S, FIRST_PAUSE_S * 2, FIRST_PAUSE_S * 4, *[MAX_PAUSE_S] * 2]
    assert patiences == [FIRST_TIMEOUT_S * 2**n for n in range(5)]


def test_concurrent_timeouts_count_once() -> None:
    circuit = CircuitBreaker()
    wave = [asked(circuit, 0.0) for _ in range(20)]
    for turn in wave:
        circuit.timed_out(turn, 15.0)
    assert asked(circuit, 15.0).timeout_s == FIRST_TIMEOUT_S
    circuit.timed_out(asked(circuit, 15.0), 18.0)
    circuit.timed_out(wave[0], 19.0)
    assert circuit.wait_s(18.0) == FIRST_PAUSE_S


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
    circuit, now = CircuitBreaker(), 0.0
    turns: list[Permit] = []
    for what, which, pause in steps:
        now += pause
        if what == "ask":
            turn = circuit.request_permit(now)
            if turn is not None:
                assert not (turn.is_probe and any(each.is_probe for each in turns))
                turns.append(turn)
        elif turns:
            turn = turns.pop(which % len(turns))
            if what == "silent":
                circuit.timed_out(turn, now)
            elif what == "given up":
                circuit.cancelled(turn)
            else:
                circuit.answered()
                turns = [each for each in turns if not each.is_probe]
        circuit.check()
        assert 0.0 <= circuit.wait_s(now) <= MAX_PAUSE_S


NAME = "r.test"
ALICE, BOB = ClientCredentials("Basic a"), ClientCredentials("Basic b")


class Scene:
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
            turn = self.health.admit(NAME, ALICE)
            self.now += 3
            self.health.failed(NAME, ALICE, NoResponse("no data"), turn)

    @property
    def as_ever(self) -> Permit:
        """The permit for a healthy registry."""
        return Permit(issued_at=self.now)


@pytest.fixture
def scene() -> Scene:
    return Scene()


def test_retry_after_blocks_requests_and_reports_the_remaining_time(scene: Scene) -> None:
    scene.health.answered(NAME, ALICE, 429, {"Retry-After": "30"})
    scene.now += 29.5
    with pytest.raises(Denied, match=r"r\.test answered 429; next attempt in 1 s") as caught:
        scene.health.admit(NAME, ALICE)
    assert (caught.value.status, caught.value.retry_after) == (429, "1")
    scene.now += 0.5
    assert scene.admitted(ALICE)


def test_a_rate_limit_applies_to_one_credential_at_one_registry(scene: Scene) -> None:
    scene.health.answered(NAME, ALICE, 429, {"Retry-After": "30"})
    assert not scene.admitted(ALICE)
    assert scene.admitted(BOB)
    assert scene.admitted(NODE_CREDENTIALS)
    assert scene.admitted(ALICE, "other.test")


@pytest.mark.parametrize(
    ("limited", "other"), [(NODE_CREDENTIALS, ANONYMOUS), (ANONYMOUS, NODE_CREDENTIALS)]
)
def test_the_nodes_login_does_not_share_the_anonymous_rate_limit(
    scene: Scene, limited: Credentials, other: Credentials
) -> None:
    scene.health.answered(NAME, limited, 429, {"Retry-After": "30"})
    assert (scene.admitted(limited), scene.admitted(other)) == (False, True)


def test_retry_after_of_a_503_blocks_requests_as_unavailable(scene: Scene) -> None:
    scene.health.answered(NAME, NODE_CREDENTIALS, 503, {"Retry-After": "30"})
    with pytest.raises(Unavailable, match="answered 503"):
        scene.health.admit(NAME, NODE_CREDENTIALS)


@pytest.mark.parametrize("status", [200, 401, 404, 429, 500, 503])
def test_without_retry_after_nothing_is_blocked(scene: Scene, status: int) -> None:
    scene.health.answered(NAME, NODE_CREDENTIALS, status, {})
    assert scene.admitted(NODE_CREDENTIALS)


def test_a_rate_limit_of_the_token_service_blocks_the_registry(scene: Scene) -> None:
    refusal = Denied("slow", status=429, code="X", retry_after="7")
    scene.health.failed(NAME, ALICE, refusal, scene.health.begin())
    assert not scene.admitted(ALICE)
    scene.now += 7
    assert scene.admitted(ALICE)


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


def test_an_open_breaker_blocks_all_credentials(scene: Scene) -> None:
    scene.silent()
    with pytest.raises(NoResponse, match="no data; next attempt in 5 s"):
        scene.health.admit(NAME, BOB)
    scene.now += FIRST_PAUSE_S
    turn = scene.health.admit(NAME, BOB)
    assert turn.timeout_s == FIRST_TIMEOUT_S
    with pytest.raises(NoResponse, match="no data; an attempt is in progress"):
        scene.health.admit(NAME, ALICE)
    scene.health.answered(NAME, BOB, 404, {})
    assert scene.health.admit(NAME, ALICE) == scene.as_ever
    assert scene.health.failures() == []


def test_a_timeout_is_ignored_while_other_requests_succeed(scene: Scene) -> None:
    turns = [scene.health.admit(NAME, ALICE) for _ in range(3)]
    scene.now += 15
    scene.health.answered(NAME, BOB, 200, {})
    for turn in turns:
        scene.health.failed(NAME, ALICE, NoResponse("no data"), turn)
    assert scene.health.admit(NAME, BOB) == scene.as_ever


def test_a_cancelled_probe_lets_the_next_request_probe(scene: Scene) -> None:
    scene.silent()
    scene.now += FIRST_PAUSE_S
    scene.health.cancelled(NAME, scene.health.admit(NAME, BOB))
    assert scene.admitted(ALICE)


@pytest.mark.parametrize(
    "error",
    [Unavailable("refused"), Denied("no token", status=401, code="X")],
    ids=["fault", "refusal"],
)
def test_refused_connections_and_denials_close_the_breaker(
    scene: Scene, error: Unavailable | Denied
) -> None:
    scene.silent()
    scene.now += FIRST_PAUSE_S
    scene.health.failed(NAME, BOB, error, scene.health.admit(NAME, BOB))
    assert scene.admitted(ALICE)
    assert scene.admitted(BOB)


@pytest.mark.parametrize("status", [200, 500])
def test_any_response_closes_the_breaker(scene: Scene, status: int) -> None:
    scene.silent()
    scene.health.answered(NAME, ALICE, status, {})
    assert scene.health.admit(NAME, BOB) == scene.as_ever


def test_another_nodes_timeout_only_shortens_timeouts_until_a_response(scene: Scene) -> None:
    scene.health.reported_silent(NAME)
    for _ in range(2):
        turn = scene.health.admit(NAME, ALICE)
        assert turn.timeout_s == FIRST_TIMEOUT_S
        assert not turn.is_probe
    assert scene.health.failures() == []
    scene.now += SUSPECT_S
    assert scene.health.admit(NAME, ALICE) == scene.as_ever
    scene.health.reported_silent(NAME)
    scene.health.answered(NAME, BOB, 401, {})
    assert scene.health.admit(NAME, ALICE) == scene.as_ever


def test_a_newer_response_to_another_node_clears_the_failure(scene: Scene) -> None:
    scene.silent()
    scene.now += 3
    scene.health.reported_alive(NAME, 3.0)
    assert not scene.admitted(ALICE)
    scene.health.reported_alive(NAME, 2.0)
    assert scene.admitted(ALICE)
    assert scene.health.failures() == []


def test_fast_failures_block_no_requests(scene: Scene) -> None:
    scene.health.failed(NAME, NODE_CREDENTIALS, Unavailable("refused"), scene.health.begin())
    assert scene.admitted(NODE_CREDENTIALS)


def test_an_old_failure_is_forgotten(scene: Scene) -> None:
    for name in ("mistyped.test", NAME):
        scene.health.failed(
            name, NODE_CREDENTIALS, Unavailable("does not resolve"), scene.health.begin()
        )
    scene.now += FORGET_S - 1
    scene.health.failed(
        NAME, NODE_CREDENTIALS, Unavailable("does not resolve"), scene.health.begin()
    )
    assert len(scene.health.failures()) == 2
    scene.now += 1
    [trouble] = scene.health.failures()
    assert (trouble.registry, trouble.for_s) == (NAME, FORGET_S)
    scene.now += FORGET_S
    assert scene.health.failures() == []


def test_a_failure_is_reported_with_reason_and_duration_until_it_ends(scene: Scene) -> None:
    scene.health.failed(NAME, NODE_CREDENTIALS, Unavailable("refused"), scene.health.begin())
    scene.now += 10
    scene.health.answered(NAME, NODE_CREDENTIALS, 503, {"Retry-After": "20"})
    scene.health.answered("other.test", NODE_CREDENTIALS, 404, {})
    [trouble] = scene.health.failures()
    assert (trouble.registry, trouble.reason) == (NAME, "registry r.test answers 503")
    assert (trouble.for_s, trouble.retry_in_s) == (10.0, 20.0)
    scene.health.answered(NAME, BOB, 401, {})
    assert scene.health.failures() == []


def test_the_recorded_state_is_bounded(scene: Scene) -> None:
    """Names and credentials come from outside."""
    for number in range(5000):
        scene.health.answered(
            f"r{number}", ClientCredentials(f"Basic {number}"), 429, {"Retry-After": "30"}
        )
        scene.health.reported_silent(f"r{number}")
    scene.health.check()
    assert not scene.admitted(ClientCredentials("Basic 4999"), "r4999")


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
    scene = Limits()
    scene.note("docker.io", HUB)
    scene.note("docker.io", {"Content-Type": "a/b"})
    scene.now = 60.0
    told = PullLimit(registry="docker.io", limit=100, remaining=76, window_s=21600.0, age_s=60.0)
    assert scene.quotas.now() == [told]
    assert not told.is_low
    assert by_label(scene.metrics.pulls_remaining) == {"docker.io": 76}
    scene.note("docker.io", HUB | {"ratelimit-remaining": "9;w=21600"})
    assert [each.is_low for each in scene.quotas.now()] == [True]
    scene.now += 21600
    assert scene.quotas.now() == []
    assert by_label(scene.metrics.pulls_remaining) == {}


def test_pull_limits_are_bounded_and_malformed_ones_ignored() -> None:
    scene = Limits()
    for value in ("", "-1", "many", "\u0661"):
        scene.note("odd.test", HUB | {"ratelimit-limit": value})
    assert scene.quotas.now() == []
    for number in range(100):
        scene.note(f"{number}.test", {"RateLimit-Limit": "9" * 99, "RateLimit-Remaining": "5"})
    assert len(scene.quotas.now()) == len(by_label(scene.metrics.pulls_remaining)) == 64
