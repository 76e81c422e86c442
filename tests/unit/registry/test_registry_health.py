"""When a registry that was silent is asked again, and with how much patience."""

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
    """A question that is let through."""
    turn = circuit.request_permit(now)
    assert turn is not None
    return turn


def opened() -> CircuitBreaker:
    """After two silences, the second one at 0."""
    circuit = CircuitBreaker()
    circuit.timed_out(asked(circuit, -9.0), -6.0)
    circuit.timed_out(asked(circuit, -3.0), 0.0)
    return circuit


def test_everybody_asks_until_there_is_silence() -> None:
    """Without waiting for each other; after the first one with little patience."""
    circuit = CircuitBreaker()
    assert {asked(circuit, 0.0).timeout_s for _ in range(3)} == {None}
    circuit.timed_out(asked(circuit, 0.0), 15.0)
    assert {asked(circuit, 15.0).timeout_s for _ in range(3)} == {FIRST_TIMEOUT_S}
    circuit.timed_out(asked(circuit, 15.0), 18.0)
    assert circuit.request_permit(18.0 + FIRST_PAUSE_S - 0.1) is None


def test_one_asks_at_a_time() -> None:
    """The others are not kept waiting for it."""
    circuit = opened()
    assert asked(circuit, FIRST_PAUSE_S).is_probe
    assert circuit.request_permit(FIRST_PAUSE_S) is None
    assert circuit.request_permit(1e9) is None


def test_pauses_and_patience_grow() -> None:
    """Twice as long each time; the pause has a limit, patience that of any question."""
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


def test_questions_that_were_under_way_count_once() -> None:
    """A wave that meets a silence together neither brings it about nor makes it longer."""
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
    """Whatever comes of questions, in whatever order; and the wait is bounded."""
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
    """What is known, and the time."""

    def __init__(self) -> None:
        self.now = 50.0
        self.health = RegistryHealth(lambda: self.now)

    def admitted(self, reader: Credentials, registry: str = NAME) -> bool:
        """Whether the registry may be asked for a reader."""
        try:
            self.health.admit(registry, reader)
        except (Denied, Unavailable):
            return False
        return True

    def silent(self) -> None:
        """It is asked twice in vain, just now."""
        for _ in range(2):
            turn = self.health.admit(NAME, ALICE)
            self.now += 3
            self.health.failed(NAME, ALICE, NoResponse("no data"), turn)

    @property
    def as_ever(self) -> Permit:
        """The leave that is given while nothing is wrong."""
        return Permit(issued_at=self.now)


@pytest.fixture
def scene() -> Scene:
    """Nothing is known."""
    return Scene()


def test_a_reader_who_was_told_to_wait_waits(scene: Scene) -> None:
    """To the second; he is told how long."""
    scene.health.answered(NAME, ALICE, 429, {"Retry-After": "30"})
    scene.now += 29.5
    with pytest.raises(Denied, match=r"r\.test answered 429; next attempt in 1 s") as caught:
        scene.health.admit(NAME, ALICE)
    assert (caught.value.status, caught.value.retry_after) == (429, "1")
    scene.now += 0.5
    assert scene.admitted(ALICE)


def test_a_limit_is_one_readers_at_one_registry(scene: Scene) -> None:
    """Nobody is locked out by another's appetite."""
    scene.health.answered(NAME, ALICE, 429, {"Retry-After": "30"})
    assert not scene.admitted(ALICE)
    assert scene.admitted(BOB)
    assert scene.admitted(NODE_CREDENTIALS)
    assert scene.admitted(ALICE, "other.test")


@pytest.mark.parametrize(
    ("limited", "other"), [(NODE_CREDENTIALS, ANONYMOUS), (ANONYMOUS, NODE_CREDENTIALS)]
)
def test_this_nodes_own_login_is_not_an_anonymous_reader(
    scene: Scene, limited: Credentials, other: Credentials
) -> None:
    """Registries limit those who show nothing by their address, long before a login."""
    scene.health.answered(NAME, limited, 429, {"Retry-After": "30"})
    assert (scene.admitted(limited), scene.admitted(other)) == (False, True)


def test_a_pause_of_a_503_is_kept_as_well(scene: Scene) -> None:
    """It is a fault, not a refusal."""
    scene.health.answered(NAME, NODE_CREDENTIALS, 503, {"Retry-After": "30"})
    with pytest.raises(Unavailable, match="answered 503"):
        scene.health.admit(NAME, NODE_CREDENTIALS)


@pytest.mark.parametrize("status", [200, 401, 404, 429, 500, 503])
def test_without_a_time_nobody_waits(scene: Scene, status: int) -> None:
    """The next request may fare better."""
    scene.health.answered(NAME, NODE_CREDENTIALS, status, {})
    assert scene.admitted(NODE_CREDENTIALS)


def test_a_limit_of_the_token_service_is_the_registrys(scene: Scene) -> None:
    """There is no way around it."""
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


def test_a_silent_registry_is_left_alone_by_all(scene: Scene) -> None:
    """For a while, so that only one client in it waits, and not for long."""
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


def test_one_question_too_hard_is_no_silence(scene: Scene) -> None:
    """While others are answered, a list that takes too long to make is its own trouble."""
    turns = [scene.health.admit(NAME, ALICE) for _ in range(3)]
    scene.now += 15
    scene.health.answered(NAME, BOB, 200, {})
    for turn in turns:
        scene.health.failed(NAME, ALICE, NoResponse("no data"), turn)
    assert scene.health.admit(NAME, BOB) == scene.as_ever


def test_who_leaves_before_the_answer_leaves_the_question_to_the_next(scene: Scene) -> None:
    """A client that hangs up says nothing of the registry."""
    scene.silent()
    scene.now += FIRST_PAUSE_S
    scene.health.cancelled(NAME, scene.health.admit(NAME, BOB))
    assert scene.admitted(ALICE)


@pytest.mark.parametrize(
    "error",
    [Unavailable("refused"), Denied("no token", status=401, code="X")],
    ids=["fault", "refusal"],
)
def test_whoever_says_something_is_not_silent(scene: Scene, error: Unavailable | Denied) -> None:
    """Neither a refused connection nor a token service's no costs time."""
    scene.silent()
    scene.now += FIRST_PAUSE_S
    scene.health.failed(NAME, BOB, error, scene.health.admit(NAME, BOB))
    assert scene.admitted(ALICE)
    assert scene.admitted(BOB)


@pytest.mark.parametrize("status", [200, 500])
def test_an_answer_ends_the_silence(scene: Scene, status: int) -> None:
    """Whatever it says, and whoever has asked."""
    scene.silent()
    scene.health.answered(NAME, ALICE, status, {})
    assert scene.health.admit(NAME, BOB) == scene.as_ever


def test_another_nodes_word_makes_for_little_patience(scene: Scene) -> None:
    """It may be that node's own trouble: everybody may ask, and an answer ends the doubt."""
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


def test_an_answer_to_another_node_ends_the_trouble(scene: Scene) -> None:
    """If it is newer than the trouble; this node may ask again, and tells of none meanwhile."""
    scene.silent()
    scene.now += 3
    scene.health.reported_alive(NAME, 3.0)
    assert not scene.admitted(ALICE)
    scene.health.reported_alive(NAME, 2.0)
    assert scene.admitted(ALICE)
    assert scene.health.failures() == []


def test_other_faults_keep_nobody_from_asking(scene: Scene) -> None:
    """A refused connection costs no time."""
    scene.health.failed(NAME, NODE_CREDENTIALS, Unavailable("refused"), scene.health.begin())
    assert scene.admitted(NODE_CREDENTIALS)


def test_what_nobody_asks_any_more_is_forgotten(scene: Scene) -> None:
    """A mistyped name is in trouble for ever otherwise; one that is asked stays."""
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


def test_trouble_is_told_until_it_is_over(scene: Scene) -> None:
    """With its latest reason and since when; a client's own mistakes are none."""
    scene.health.failed(NAME, NODE_CREDENTIALS, Unavailable("refused"), scene.health.begin())
    scene.now += 10
    scene.health.answered(NAME, NODE_CREDENTIALS, 503, {"Retry-After": "20"})
    scene.health.answered("other.test", NODE_CREDENTIALS, 404, {})
    [trouble] = scene.health.failures()
    assert (trouble.registry, trouble.reason) == (NAME, "registry r.test answers 503")
    assert (trouble.for_s, trouble.retry_in_s) == (10.0, 20.0)
    scene.health.answered(NAME, BOB, 401, {})
    assert scene.health.failures() == []


def test_what_is_noted_is_bounded(scene: Scene) -> None:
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
        """An answer; names of headers have no case."""
        self.quotas.record(registry, CIMultiDict(headers))


def test_the_last_word_counts_until_its_time_is_over() -> None:
    """As Docker Hub says it; the metric has the same number."""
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


def test_what_registries_say_is_bounded() -> None:
    """In count and in size; what is no number is passed over."""
    scene = Limits()
    for value in ("", "-1", "many", "\u0661"):
        scene.note("odd.test", HUB | {"ratelimit-limit": value})
    assert scene.quotas.now() == []
    for number in range(100):
        scene.note(f"{number}.test", {"RateLimit-Limit": "9" * 99, "RateLimit-Remaining": "5"})
    assert len(scene.quotas.now()) == len(by_label(scene.metrics.pulls_remaining)) == 64
