"""Lifeguard's refinements, rule by rule; sections are those of the paper of 2018."""

from __future__ import annotations

import pytest

from eagle_node.cluster.swim.messages import Ack, MemberState, Nack, Ping, PingReq, Suspect
from eagle_node.cluster.swim.timing import Suspicion, SwimTiming
from tests.unit.cluster.swim.builders import OWN, Driver, address, alive, node_id

QUICK = SwimTiming(probe_interval_s=1.0, ack_timeout_s=0.5, probe_timeout_s=1.5)


def suspicion(wanted: int) -> Suspicion:
    """A suspicion with one accuser and a timeout from 3 to 9 s."""
    made = Suspicion(SwimTiming(), wanted + 2, 0.0)
    made.accuse([node_id(1)])
    return made


# Section 4.A: local health aware probes


def test_the_multiplier_has_bounds() -> None:
    """4.A: the local health multiplier stays between 0 and S."""
    driver = Driver(1, timing=SwimTiming(max_health=3))
    driver.apply_update(1, *(Suspect(OWN, each, (node_id(2),)) for each in range(1, 9)))
    assert driver.swim.health == 3


def test_a_helper_without_an_answer_sends_a_nack() -> None:
    """4.A: it sends the nack before the requester's timeout."""
    driver = Driver(2, timing=SwimTiming(probe_interval_s=1e6))
    driver.apply_update(1, message=PingReq(77, node_id(2), address(2)))
    driver.run(0.39)
    assert driver.messages(Nack) == []
    driver.run(0.02)
    ((_, nack),) = driver.messages(Nack)
    assert (nack.to, nack.packet.message) == (address(1), Nack(77))


@pytest.mark.parametrize(("nacks", "health"), [(3, 0), (1, 2), (0, 3)])
def test_missing_nacks_worsen_the_health(nacks: int, health: int) -> None:
    """4.A: helpers that send neither ack nor nack point at this member's own health."""
    driver = Driver(4, timing=QUICK)
    while not driver.messages(PingReq):
        driver.run(0.01)
    requests = [send for _, send in driver.messages(PingReq)]
    for send in requests[:nacks]:
        assert isinstance(send.packet.message, PingReq)
        number = next(n for n in range(1, 5) if address(n) == send.to)
        driver.apply_update(number, message=Nack(send.packet.message.nonce))
    while not any(driver.state(n) is MemberState.SUSPECT for n in range(1, 5)):
        driver.run(0.01)
    assert driver.swim.health == health


def test_an_answered_probe_improves_the_health() -> None:
    """4.A: each successful probe takes one off."""
    driver = Driver(1, timing=QUICK)
    driver.apply_update(1, Suspect(OWN, 1, (node_id(5),)))
    assert driver.swim.health == 1
    while not driver.messages(Ping):
        driver.run(0.01)
    _, ping = driver.messages(Ping)[-1]
    assert isinstance(ping.packet.message, Ping)
    driver.apply_update(1, message=Ack(ping.packet.message.nonce))
    assert driver.swim.health == 0


def test_a_refuted_suspicion_worsens_the_health() -> None:
    """4.A: others suspect this member for a reason: it may be slow."""
    driver = Driver(2)
    driver.apply_update(1, Suspect(OWN, 1, (node_id(2),)))
    driver.apply_update(1, Suspect(OWN, 2, (node_id(2),)))
    assert driver.swim.health == 2


def test_probes_slow_down_with_the_health() -> None:
    """4.A: interval and time-outs are multiplied with LHM + 1."""
    driver = Driver(1, timing=QUICK)
    for incarnation in range(1, 4):
        driver.apply_update(1, Suspect(OWN, incarnation, (node_id(2),)))
    while not driver.messages(Ping):
        driver.run(0.01)
    start = driver.messages(Ping)[0][0]
    driver.run(4 * 1.5 - 0.05)
    assert driver.state(1) is MemberState.ALIVE
    assert [round(at - start, 3) for at, _ in driver.messages(Ping)] == [0, 4.0]
    driver.run(0.1)
    assert driver.state(1) is MemberState.SUSPECT


# Section 4.B: local health aware suspicion


def test_the_timeout_shrinks_with_each_independent_accuser() -> None:
    """4.B: max - (max - min) log(C + 1) / log(K + 1), from the start of the suspicion."""
    one = suspicion(3)
    assert one.due == pytest.approx(9.0)
    assert one.accuse([node_id(2)])
    assert one.due == pytest.approx(6.0)
    assert one.accuse([node_id(3)])
    assert one.due == pytest.approx(9 - 6 * 0.7925, abs=1e-3)
    assert one.accuse([node_id(4)])
    assert one.due == pytest.approx(3.0)


def test_an_accuser_counts_once_and_k_are_enough() -> None:
    """4.B: the same accuser again, or one more than K, changes nothing and is not spread on."""
    one = suspicion(1)
    assert not one.accuse([node_id(1)])
    assert one.accuse([node_id(2)])
    assert not one.accuse([node_id(3)])


def test_without_members_to_confirm_the_minimum_timeout_applies() -> None:
    """4.B: no confirmation can arrive."""
    assert suspicion(0).due == 3.0


def test_new_accusers_are_gossiped() -> None:
    """4.B: the first K independent suspicions are re-gossiped, with all accusers known."""
    driver = Driver(9, timing=SwimTiming(probe_interval_s=1e6))
    driver.run(30)
    for accuser in range(5, 10):
        driver.sent.clear()
        driver.apply_update(1, Suspect(node_id(2), 1, (node_id(accuser),)))
        driver.run(0.25)
        reported = [update for update in driver.updates() if isinstance(update, Suspect)]
        wanted = tuple(map(node_id, range(5, min(accuser, 8) + 1)))
        if accuser < 9:
            assert reported[0].accusers == wanted


# Section 4.C: buddy system


def test_a_suspect_hears_it_with_the_next_ping() -> None:
    """4.C: a ping to a suspected member carries the suspicion, before any other update."""
    driver = Driver(1)
    driver.run(0.01)
    driver.apply_update(5, Suspect(node_id(1), 1, (node_id(5),)))
    driver.run(0.6)
    pings = [send for _, send in driver.messages(Ping) if send.packet.updates]
    assert pings[-1].packet.updates[0] == Suspect(node_id(1), 1, (node_id(5),))


# Beyond the paper: stalls


def test_a_stalled_process_suspects_no_member() -> None:
    """Deadlines move by the length of the stall, and the local health gets worse."""
    driver = Driver(2, timing=QUICK)
    while not driver.messages(Ping):
        driver.run(0.01)
    driver.stall(60.0)
    assert driver.swim.health == 1
    assert [driver.state(n) for n in (1, 2)] == [MemberState.ALIVE] * 2
    driver.run(0.4)
    assert [driver.state(n) for n in (1, 2)] == [MemberState.ALIVE] * 2


def test_a_suspect_keeps_its_time_through_a_stall() -> None:
    """A suspicion does not expire during a stall, because a refutation may be waiting."""
    driver = Driver(1, timing=SwimTiming(probe_interval_s=1e6))
    driver.apply_update(5, Suspect(node_id(1), 1, (node_id(5),)))
    driver.run(1.0)
    driver.stall(60.0)
    assert driver.state(1) is MemberState.SUSPECT
    driver.apply_update(5, alive(1, 2))
    assert driver.state(1) is MemberState.ALIVE


def test_a_member_that_is_suspected_again_and_again_is_unreachable() -> None:
    """Other members cannot reach its advertised address. One suspicion only means a slow node."""
    driver = Driver(1)
    for incarnation in range(1, 6):
        assert not driver.swim.is_unreachable(driver.now)
        driver.apply_update(1, Suspect(OWN, incarnation, (node_id(2),)))
    assert driver.swim.is_unreachable(driver.now)
    assert not driver.swim.is_unreachable(driver.now + 61)
