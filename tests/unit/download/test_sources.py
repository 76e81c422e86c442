"""The order of a download's sources, and when each is given up."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from eagle_node.cache.blob_file import WrongPiece
from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable, Unreachable
from eagle_node.common.net import Address
from eagle_node.download.sources import (
    ELECTION_S,
    FIRST_PLAN_S,
    Choice,
    Kind,
    Need,
    NotShared,
    Sources,
    Timeouts,
)
from eagle_node.peer.health import SILENCE_S, CallInterrupted, Missing, PeerHealth, Stalled
from eagle_node.peer.protocol import Heartbeat
from eagle_node.peer.receiver import DamagedPiece, Disconnected
from eagle_node.peer.server import HeartbeatPace
from eagle_node.tracker.messages import address_of
from eagle_node.tracker.nodes import COMPLAINT_TTL_S
from tests.unit.tracker.builders import node, number_of

PEERS = [address_of(node(number)) for number in range(10)]
SELF = 9
TIMEOUT_S = 3.0
STEP_S = 0.5
DEAD = Unreachable("it is dead")
BROKEN = Unavailable("its origin is down")


def addresses(numbers: Sequence[int]) -> list[Address]:
    return [PEERS[each].address for each in numbers]


class Fetch:
    """A `Choice` with its clock and its `Roles`. Nodes are known by their numbers."""

    def __init__(
        self, *seeders: int, is_elected: bool = False, timeout_s: float = TIMEOUT_S
    ) -> None:
        self.seeder_numbers: Sequence[int] = seeders
        self.fallbacks: Sequence[int] = ()
        self.holders: Sequence[int] = ()
        self.is_elected = is_elected
        self.is_tracker_alive = False
        self.now = 0.0
        self.received = 0
        self.is_at_seeder = False
        self.has_callers = False
        self.sources = Sources(self, PeerHealth(clock=lambda: self.now), Timeouts(timeout_s))
        self.choice = Choice(self.sources)

    def seeders(self) -> Sequence[Address]:
        return addresses(self.seeder_numbers)

    def fallback_seeders(self) -> Sequence[Address]:
        return addresses(self.fallbacks)

    def is_self(self, seeder: Address) -> bool:
        return seeder == PEERS[SELF].address

    def has_elections(self) -> bool:
        return self.is_elected

    def expects_plan(self) -> bool:
        return self.is_tracker_alive

    def called(self) -> int | None:
        """The node that is called after an update. Raises if the origin has to send the rest."""
        need = Need(
            received=self.received, is_at_seeder=self.is_at_seeder, has_callers=self.has_callers
        )
        if (error := self.choice.stall(self.now, need)) is not None:
            self.fail_call(error)
        self.choice.update(self.now, need)
        lacks_holders = self.sources.accepts_referral(Kind.SEEDER)
        if self.choice.call is None and lacks_holders and self.choice.wait:
            self.sources.add_holders(addresses(self.holders))
            return self.called()
        call = self.choice.call
        return None if call is None else addresses(range(10)).index(call.source.address)

    def answer(self) -> None:
        """The called node sends its header."""
        number = self.called()
        assert number is not None
        assert self.choice.call is not None
        self.choice.call.note_reply(self.now)
        self.choice.note_header(self.now, PEERS[number], ())

    def fail_call(self, error: EagleError) -> None:
        self.choice.call_failed(self.now, error, self.received)

    def fail_all(self, error: EagleError) -> list[int]:
        """Each call fails, until the origin's turn. Returns the called nodes."""
        order: list[int] = []
        while self.now < 100:
            try:
                number = self.called()
            except Unavailable:
                return order
            if number is None:
                self.now += STEP_S
            else:
                order.append(number)
                self.fail_call(error)
        raise AssertionError(order)

    def seconds_until_left(self, heartbeats: Sequence[Heartbeat], *, is_trusted: bool) -> float:
        """The called node sends one heartbeat in each step."""
        first = self.called()
        for heartbeat in heartbeats:
            if self.called() != first or (call := self.choice.call) is None:
                break
            call.note_reply(self.now)
            call.note_heartbeat(self.now, heartbeat, is_trusted=is_trusted)
            self.now += STEP_S
        return self.now

    def parents(self) -> list[int | None]:
        parents = self.choice.parents(self.now)
        return [None if each is None else number_of(each.node_id) for each in parents]

    def fail_parent(self, number: int, error: EagleError) -> None:
        self.choice.parent_failed(self.now, PEERS[number], error, self.received, began_at=self.now)

    def complaints(self) -> list[int]:
        stalled, unreachable = self.sources.complaints(self.now)
        return [number_of(each) for each in (*stalled, *(each.node_id for each in unreachable))]


def planned(*stripes: Sequence[int]) -> Fetch:
    """Seeder 0 has answered and has the pieces. Seeder 1 is the next."""
    fetch = Fetch(0, 1)
    fetch.answer()
    fetch.is_at_seeder = True
    fetch.choice.note_plan([[PEERS[each] for each in peers] for peers in stripes])
    return fetch


# Calls


def test_a_seeder_is_called_once_more_after_an_interrupted_call() -> None:
    assert Fetch(0, 1).fail_all(CallInterrupted("it was closed")) == [0, 0, 1]


def test_the_order_is_seeders_holders_fallback_seeders_origin() -> None:
    """No election is waited for, because the seeders live."""
    fetch = Fetch(0, 1, is_elected=True)
    fetch.holders = [0, 2, 3, 4, 5]
    fetch.fallbacks = [6, 7]
    assert (fetch.fail_all(BROKEN), fetch.now) == ([0, 1, 2, 3, 4, 6, 7], 0)


@pytest.mark.parametrize(("seeders", "called"), [([0, SELF, 1], [0]), ([SELF, 0], [])])
def test_a_seeder_calls_only_those_before_it(seeders: list[int], called: list[int]) -> None:
    fetch = Fetch(*seeders, is_elected=True)
    fetch.fallbacks = [6]
    assert (fetch.fail_all(DEAD), fetch.now) == (called, 0)


def test_a_node_without_seeders_has_no_failure_to_report() -> None:
    with pytest.raises(NotShared):
        Fetch(is_elected=True).called()


def test_the_holders_of_a_referral_come_before_the_seeder() -> None:
    fetch = Fetch(0)
    assert fetch.called() == 0
    fetch.sources.add_holders(addresses([4]))
    fetch.choice.call_again()
    assert fetch.fail_all(BROKEN) == [4, 0]


def test_dead_seeders_are_called_in_turn_until_an_election_should_be_over() -> None:
    """They may have restarted, and then keep their role."""
    fetch = Fetch(0, 1, is_elected=True)
    fetch.fallbacks = [6]
    assert fetch.fail_all(DEAD) == [0, 1, *[0, 1] * 3, 0, 6]
    assert fetch.now == ELECTION_S


@pytest.mark.parametrize(("elected", "called"), [([2], 2), ([2, SELF], 2), ([SELF, 2], None)])
def test_an_elected_seeder_is_called_at_once(elected: list[int], called: int | None) -> None:
    fetch = Fetch(0, is_elected=True)
    fetch.called()
    fetch.fail_call(DEAD)
    assert fetch.called() is None
    fetch.seeder_numbers = elected
    assert (fetch.fail_all(BROKEN), fetch.now) == ([called] if called else [], 0)


@pytest.mark.parametrize(("gain", "waits_again"), [(0, False), (1, True)])
def test_only_new_bytes_begin_a_new_wait_for_an_election(gain: int, waits_again: bool) -> None:
    """So a seeder that answers and dies again and again holds up no pull for ever."""
    fetch = Fetch(0, is_elected=True)
    for fetch.now in (0.0, ELECTION_S - 1):
        fetch.answer()
        fetch.received += gain
        fetch.fail_call(DEAD)
        assert fetch.called() is None
    fetch.fail_all(DEAD)
    assert fetch.now == (2 * ELECTION_S - 1 if waits_again else ELECTION_S)


@pytest.mark.parametrize(
    ("heartbeats", "is_trusted", "timeouts"),
    [
        pytest.param([Heartbeat()] * 200, True, 3, id="nothing new"),
        pytest.param([Heartbeat(received=7)] * 200, True, 3, id="the same bytes"),
        pytest.param([Heartbeat(is_overloaded=True)] * 200, True, 13, id="only overloaded"),
        pytest.param([Heartbeat(is_queued=True)] * 200, True, None, id="queued"),
        pytest.param([Heartbeat(received=n) for n in range(200)], True, None, id="more bytes"),
        pytest.param([Heartbeat(is_queued=True)] * 200, False, 8, id="untrusted"),
    ],
)
def test_a_seeder_is_waited_for_while_it_has_a_reason(
    heartbeats: list[Heartbeat], is_trusted: bool, timeouts: int | None
) -> None:
    seconds = Fetch(0, 1).seconds_until_left(heartbeats, is_trusted=is_trusted)
    assert seconds == pytest.approx(timeouts * TIMEOUT_S if timeouts else 100, abs=STEP_S)


@pytest.mark.parametrize(("gain", "called"), [(0, 2), (1, 0)])
def test_a_former_seeder_is_left_soon_unless_bytes_arrive(gain: int, called: int) -> None:
    """It may be waiting for its successor."""
    fetch = Fetch(0, is_elected=True)
    fetch.answer()
    fetch.seeder_numbers = [2]
    fetch.now = 2.0
    fetch.received += gain
    assert fetch.called() == called


@pytest.mark.parametrize("open_calls", [1, 500, 60_000])
@pytest.mark.parametrize("timeout_s", [0.2, TIMEOUT_S])
@pytest.mark.parametrize("seeders", [[0, 2], [2]], ids=["with its role", "without"])
def test_a_seeder_is_never_left_before_its_next_heartbeat_is_due(
    open_calls: int, timeout_s: float, seeders: list[int]
) -> None:
    pace = HeartbeatPace()
    pace.open_calls = open_calls
    fetch = Fetch(0, is_elected=True, timeout_s=timeout_s)
    fetch.answer()
    fetch.seeder_numbers = seeders
    fetch.now = pace.interval_s
    assert fetch.called() == 0


def test_wrong_bytes_at_a_seeder_end_a_download_that_may_have_some_of_them() -> None:
    fetch = Fetch(0, 1)
    fetch.called()
    fetch.fail_call(DigestMismatch())
    fetch.answer()
    with pytest.raises(DigestMismatch):
        fetch.fail_call(DigestMismatch())


def test_parents_send_what_they_can_when_no_node_is_left_to_call() -> None:
    fetch = planned([4])
    fetch.seeder_numbers = [0]
    fetch.fail_call(BROKEN)
    assert (fetch.called(), fetch.parents()) == (None, [4])
    fetch.is_at_seeder = False
    with pytest.raises(Unavailable, match="its origin is down"):
        fetch.called()


@pytest.mark.parametrize("is_at_seeder", [True, False])
def test_a_node_that_is_called_as_a_seeder_does_not_wait_for_its_parents(
    is_at_seeder: bool,
) -> None:
    """They may be its callers. A slow origin is no reason, because it is slow for this node too."""
    fetch = planned([4])
    fetch.has_callers = True
    fetch.is_at_seeder = is_at_seeder
    assert fetch.called() == 0
    fetch.now = TIMEOUT_S
    assert fetch.fail_all(BROKEN) == ([] if is_at_seeder else [0, 1])


# Parents


@pytest.mark.parametrize(("is_alive", "seconds"), [(False, FIRST_PLAN_S), (True, SILENCE_S)])
def test_the_seeder_is_the_parent_if_no_plan_comes(is_alive: bool, seconds: float) -> None:
    fetch = Fetch(0)
    fetch.is_tracker_alive = is_alive
    fetch.answer()
    fetch.choice.plan_requested(0.0)
    for fetch.now, parents in ((seconds - 0.1, list[int]()), (seconds, [0])):
        fetch.called()
        assert fetch.parents() == parents


@pytest.mark.parametrize(
    ("error", "attempts", "complaints"),
    [
        (DEAD, 1, [4]),
        (Stalled(), 1, [4]),
        (WrongPiece(), 1, [4]),
        (Disconnected(), 2, [4]),
        (DamagedPiece(), 2, [4]),
        (Missing(), 1, []),
    ],
)
def test_a_failed_parent_is_skipped_for_a_while_and_blamed_only_for_its_own_faults(
    error: EagleError, attempts: int, complaints: list[int]
) -> None:
    fetch = planned([4, 5], [6, 4])
    for _ in range(attempts):
        assert (fetch.parents(), fetch.complaints()) == ([4, 6], [])
        fetch.now += STEP_S
        fetch.fail_parent(4, error)
    assert (fetch.parents(), fetch.complaints()) == ([5, 6], complaints)
    assert fetch.sources.must_verify(fetch.now, PEERS[4]) == isinstance(error, DamagedPiece)
    fetch.now += COMPLAINT_TTL_S
    assert (fetch.parents(), fetch.complaints()) == ([4, 6], [])


@pytest.mark.parametrize("error", [Disconnected(), DamagedPiece()])
@pytest.mark.parametrize("step_s", [0.1, pytest.param(0.0, id="during a stall")])
def test_transfers_that_fail_together_leave_a_parent_its_second_attempt(
    error: EagleError, step_s: float
) -> None:
    fetch = planned([4, 5], [4, 5], [4, 5])
    began_at = fetch.now
    for _stripe in range(3):
        fetch.now += step_s
        fetch.choice.parent_failed(fetch.now, PEERS[4], error, 0, began_at=began_at)
    assert (fetch.parents(), fetch.complaints()) == ([4, 4, 4], [])
    fetch.now += 0.1
    fetch.fail_parent(4, error)
    assert (fetch.parents(), fetch.complaints()) == ([5, 5, 5], [4])


@pytest.mark.parametrize(
    ("error", "called"),
    [(DEAD, [1]), (WrongPiece(), [1]), (Stalled(), [0, 0, 1]), (Missing(), [0, 0, 1])],
)
def test_a_seeder_that_fails_as_the_last_parent_is_called_again_or_replaced(
    error: EagleError, called: list[int]
) -> None:
    """The stripes that lose it together count as one."""
    fetch = planned([0], [], [])
    for number in called:
        for _stripe in range(3):
            fetch.fail_parent(0, error)
        assert fetch.called() == number
        fetch.answer()
    assert fetch.parents() == [1, 1, 1]


@pytest.mark.parametrize(("error", "parent"), [(Missing(), 4), (DEAD, 0)])
def test_a_parent_that_only_lacks_a_range_goes_on_sending_the_whole_blob(
    error: EagleError, parent: int
) -> None:
    """A tracker names a node as a holder of all that has passed through its window."""
    fetch = planned([4])
    of_range = Choice(fetch.sources, [PEERS[4], PEERS[5]])
    of_range.parent_failed(fetch.now, PEERS[4], error, 0, began_at=fetch.now)
    assert of_range.parents(fetch.now) == [PEERS[5]]
    assert fetch.parents() == [parent]


def test_a_seeder_that_loses_pieces_is_kept_while_it_sends_others() -> None:
    fetch = planned([])
    for fetch.received in range(10):
        fetch.fail_parent(0, Missing())
        fetch.answer()
    assert fetch.choice.called_source is not None
    assert (fetch.choice.called_source.kind, fetch.parents()) == (Kind.SEEDER, [0])
