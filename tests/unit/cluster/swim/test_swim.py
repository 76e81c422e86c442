"""SWIM's protocol, rule by rule; sections are those of the paper of 2002."""

from __future__ import annotations

from itertools import permutations

import pytest

from eagle_node.cluster.swim.members import MemberGone, MemberJoined, MemberUpdated
from eagle_node.cluster.swim.messages import (
    MAX_INCARNATION,
    Ack,
    Alive,
    Dead,
    Left,
    MemberState,
    Message,
    NodeMetadata,
    Ping,
    PingReq,
    Suspect,
    Update,
)
from eagle_node.cluster.swim.timing import SwimTiming
from tests.unit.cluster.swim.builders import OWN, Driver, address, alive, make_member, node_id

QUICK = SwimTiming(probe_interval_s=1.0, ack_timeout_s=0.5, probe_timeout_s=1.5)


def suspect(number: int, incarnation: int = 1, *accusers: int) -> Suspect:
    """The ``number``-th node is suspected, by the ninth unless others are named."""
    return Suspect(node_id(number), incarnation, tuple(map(node_id, accusers or (9,))))


# Section 3.1: the failure detector


def test_each_period_one_member_is_pinged() -> None:
    """3.1: once per protocol period T' a member is selected and sent a ping."""
    driver = Driver(5, timing=QUICK)
    driver.run(0.99)
    pings = driver.messages(Ping)
    assert len(pings) == 1
    target = pings[0][1]
    assert isinstance(target.packet.message, Ping)
    assert target.to == address(int.from_bytes(target.packet.message.target))


def test_an_ack_ends_the_probe() -> None:
    """3.1: an ack within the period proves the target alive; nobody else is asked."""
    driver = Driver(1, timing=QUICK)
    driver.run(1.0)
    ((_, ping),) = driver.messages(Ping)
    assert isinstance(ping.packet.message, Ping)
    driver.apply_update(1, message=Ack(ping.packet.message.nonce))
    driver.run(0.4)
    assert driver.messages(PingReq) == []
    assert driver.state(1) is MemberState.ALIVE


def test_a_silent_target_is_pinged_through_k_others() -> None:
    """3.1: without an ack in the time-out, k random members get ping-req(target)."""
    driver = Driver(6, timing=QUICK)
    driver.run(1.4)
    ((_, first), *_) = driver.messages(Ping)
    assert isinstance(first.packet.message, Ping)
    target = first.packet.message.target
    requests = [
        send
        for _, send in driver.messages(PingReq)
        if send.packet.message.target == target  # type: ignore[union-attr]
    ]
    assert len({send.to for send in requests}) == QUICK.helpers
    assert address(int.from_bytes(target)) not in {send.to for send in requests}


def test_a_ping_is_answered_with_its_nonce() -> None:
    """3.1: the receiver of a ping sends an ack to where it came from."""
    driver = Driver(1)
    driver.apply_update(1, message=Ping(77, OWN))
    _, ack = driver.messages(Ack)[-1]
    assert ack.packet.message == Ack(77)
    assert ack.to == address(1)


def test_a_ping_for_another_id_is_not_answered() -> None:
    """A node that has taken over another one's address does not answer for it."""
    driver = Driver(1)
    driver.apply_update(1, message=Ping(77, node_id(5)))
    assert driver.messages(Ack) == []


def test_a_helper_pings_and_forwards_the_ack() -> None:
    """3.1: a member that gets ping-req pings the target and relays its ack to the asker."""
    driver = Driver(2)
    driver.apply_update(1, message=PingReq(77, node_id(2), address(2)))
    _, ping = driver.messages(Ping)[-1]
    assert isinstance(ping.packet.message, Ping)
    assert (ping.to, ping.packet.message.target) == (address(2), node_id(2))
    driver.apply_update(2, message=Ack(ping.packet.message.nonce))
    _, ack = driver.messages(Ack)[-1]
    assert (ack.to, ack.packet.message) == (address(1), Ack(77))


def test_an_ack_of_a_third_party_is_ignored() -> None:
    """Only an ack of the target or of a helper counts."""
    driver = Driver(2, timing=QUICK)
    while not driver.messages(Ping):
        driver.run(0.01)
    ((_, ping),) = driver.messages(Ping)
    assert isinstance(ping.packet.message, Ping)
    other = 2 if ping.packet.message.target == node_id(1) else 1
    driver.apply_update(other, message=Ack(ping.packet.message.nonce))
    driver.run(2.0)
    assert driver.state(3 - other) is MemberState.SUSPECT


def test_no_ack_by_any_path_makes_a_suspect() -> None:
    """3.1 with 4.2: without a direct or indirect ack in time the target is suspected."""
    driver = Driver(1, timing=QUICK)
    driver.run(1.0 + QUICK.probe_timeout_s)
    assert driver.state(1) is MemberState.SUSPECT


# Section 4.1: dissemination


def test_updates_are_piggybacked_on_pings_acks_and_requests() -> None:
    """4.1: membership updates are piggybacked on the failure detector's own messages."""
    driver = Driver(3, timing=SwimTiming(gossip_interval_s=1e6))
    driver.run(0.01)
    asked: list[Message] = [Ping(1, OWN), PingReq(2, node_id(2), address(2))]
    for number, message in enumerate(asked):
        driver.apply_update(1, alive(20 + number), message=message)
        assert node_id(20 + number) in {update.id for update in driver.sent[-1][1].packet.updates}


def test_an_update_is_sent_a_bounded_number_of_times() -> None:
    """4.1: each update is piggybacked lambda log n times at the most."""
    timing = SwimTiming(probe_interval_s=1e6)
    driver = Driver(8, timing=timing)
    driver.run(30)
    driver.sent.clear()
    driver.apply_update(1, alive(9, zone="new"))
    driver.run(30)
    count = sum(update == alive(9, zone="new") for update in driver.updates())
    assert count == timing.transmissions(10)


def test_the_least_sent_update_goes_first() -> None:
    """4.1: updates that were gossiped fewer times are preferred."""
    driver = Driver(40, timing=SwimTiming(probe_interval_s=1e6, gossip_fanout=1))
    driver.run(60)
    driver.sent.clear()
    driver.apply_update(1, *(alive(number, 2, "z" * 200) for number in range(1, 31)))
    driver.run(0.5)
    counts = [driver.updates().count(alive(number, 2, "z" * 200)) for number in range(1, 31)]
    assert set(counts) <= {0, 1}
    driver.apply_update(1, alive(40, 2))
    driver.run(0.21)
    assert alive(40, 2) in driver.sent[-1][1].packet.updates


# Section 4.2: suspicion


def test_a_suspect_is_dead_after_its_time() -> None:
    """4.2: a member that is suspected for the time-out is declared faulty, and that is spread."""
    driver = Driver(1, timing=SwimTiming(probe_interval_s=1e6))
    driver.apply_update(5, suspect(1))
    driver.run(2.9)
    assert driver.state(1) is MemberState.SUSPECT
    driver.run(0.2)
    assert driver.state(1) is MemberState.DEAD
    assert [type(change) for change in driver.changes] == [MemberUpdated, MemberGone]
    assert Dead(node_id(1), 1) in driver.updates()


def test_a_suspect_counts_as_a_member() -> None:
    """4.2: suspected members are treated like others, pinged as well."""
    driver = Driver(1, timing=QUICK)
    driver.apply_update(5, suspect(1))
    driver.run(1.0)
    assert len(driver.messages(Ping)) == 1
    assert not any(isinstance(change, MemberGone) for change in driver.changes)


def test_a_suspected_member_refutes() -> None:
    """4.2: it raises its incarnation and gossips that it is alive."""
    driver = Driver(3)
    driver.run(0.01)
    driver.apply_update(1, Suspect(OWN, 1, (node_id(2),)))
    assert driver.swim.own.incarnation == 2
    driver.run(0.5)
    assert Alive(driver.swim.own) in driver.updates()


@pytest.mark.parametrize("about", [0, 1, 9])
def test_an_incarnation_near_the_maximum_is_ignored(about: int) -> None:
    """It could not be refuted by this node, by a member, or by a node that joins later."""
    driver = Driver(3)
    top = MAX_INCARNATION
    for update in (
        Suspect(node_id(about), top, (node_id(2),)),
        Dead(node_id(about), top),
        Left(node_id(about), top),
        alive(about, top, zone="elsewhere"),
    ):
        driver.apply_update(2, update)
    for state in MemberState:
        driver.push_pull(2, make_member(about, incarnation=top, state=state))
    driver.apply_update(2, Suspect(OWN, 5, (node_id(2),)))
    assert driver.swim.own.incarnation == 6
    if about:
        driver.apply_update(2, alive(about, 7))
        assert driver.swim.members()[node_id(about)].incarnation == 7


def test_only_the_member_itself_raises_its_incarnation() -> None:
    """4.2: other members change its state, but not its incarnation."""
    driver = Driver(2, timing=SwimTiming(probe_interval_s=1e6))
    driver.apply_update(5, suspect(1))
    driver.run(10)
    assert driver.swim.members()[node_id(1)].incarnation == 1


@pytest.mark.parametrize(
    ("first", "second", "state", "incarnation"),
    [
        (alive(1, 2), alive(1, 1), MemberState.ALIVE, 2),
        (alive(1, 2), alive(1, 3), MemberState.ALIVE, 3),
        (suspect(1, 2), alive(1, 2), MemberState.SUSPECT, 2),
        (suspect(1, 2), alive(1, 3), MemberState.ALIVE, 3),
        (alive(1, 2), suspect(1, 2), MemberState.SUSPECT, 2),
        (alive(1, 2), suspect(1, 1), MemberState.ALIVE, 2),
        (suspect(1, 2), suspect(1, 3), MemberState.SUSPECT, 3),
        (suspect(1, 3), suspect(1, 2), MemberState.SUSPECT, 3),
        (suspect(1, 2), Dead(node_id(1), 2), MemberState.DEAD, 2),
        (alive(1, 2), Dead(node_id(1), 2), MemberState.DEAD, 2),
        (Dead(node_id(1), 2), alive(1, 2), MemberState.DEAD, 2),
        (Dead(node_id(1), 2), suspect(1, 3), MemberState.SUSPECT, 3),
        (Dead(node_id(1), 2), alive(1, 3), MemberState.ALIVE, 3),
        (alive(1, 3), Dead(node_id(1), 2), MemberState.ALIVE, 3),
        (Dead(node_id(1), 2), Left(node_id(1), 2), MemberState.LEFT, 2),
        (Left(node_id(1), 2), Dead(node_id(1), 2), MemberState.LEFT, 2),
        (Left(node_id(1), 2), alive(1, 2), MemberState.LEFT, 2),
        (Left(node_id(1), 2), alive(1, 3), MemberState.ALIVE, 3),
    ],
)
def test_which_update_overrides_which(
    first: Update, second: Update, state: MemberState, incarnation: int
) -> None:
    """4.2: a higher incarnation wins. At the same one, dead overrides suspect overrides alive.

    Beyond the paper, a later incarnation overrides a death, and left overrides dead.
    """
    driver = Driver(1, timing=SwimTiming(probe_interval_s=1e6))
    driver.apply_update(5, first)
    driver.apply_update(5, second)
    member = driver.swim.members()[node_id(1)]
    assert (member.state, member.incarnation) == (state, incarnation)


def test_the_order_of_updates_does_not_matter() -> None:
    """4.2: updates about a known member give the same state in any order."""
    updates: list[Update] = [
        *(alive(1, 3), alive(1, 2)),
        *(suspect(1, 3), suspect(1, 1)),
        Dead(node_id(1), 2),
    ]
    ends = set()
    for order in permutations(updates):
        driver = Driver(1, timing=SwimTiming(probe_interval_s=1e6))
        for update in order:
            driver.apply_update(5, update)
        member = driver.swim.members()[node_id(1)]
        ends.add((member.state, member.incarnation))
    assert ends == {(MemberState.SUSPECT, 3)}


def test_only_an_alive_update_adds_a_member() -> None:
    """Other updates about an unknown node are ignored."""
    driver = Driver(1)
    driver.apply_update(1, suspect(7), Dead(node_id(8), 1), Left(node_id(9), 1))
    assert set(driver.swim.members()) == {OWN, node_id(1)}
    driver.apply_update(1, alive(7))
    assert isinstance(driver.changes[-1], MemberJoined)


# Section 4.3: round-robin probes


def test_each_member_is_probed_once_in_a_round() -> None:
    """4.3: targets are taken in turn from a list, so none waits longer than two rounds."""
    driver = Driver(10, timing=SwimTiming(probe_timeout_s=1e6, ack_timeout_s=1e5))
    for _ in range(3):
        driver.sent.clear()
        driver.run(10 * 0.5)
        targets = [send.to for _, send in driver.messages(Ping)]
        assert sorted(targets, key=str) == sorted(map(address, range(1, 11)), key=str)


def test_each_round_has_another_order() -> None:
    """4.3: the list is put into another random order after each round."""
    driver = Driver(10, timing=SwimTiming(probe_timeout_s=1e6, ack_timeout_s=1e5))
    driver.run(20 * 0.5)
    targets = [send.to for _, send in driver.messages(Ping)]
    assert targets[:10] != targets[10:20]


def test_a_newcomer_gets_a_random_place_in_the_round() -> None:
    """4.3: a new member is inserted at a random place, so it need not wait for all others."""
    places = set()
    for extra in range(12):
        driver = Driver(10 + extra, timing=SwimTiming(probe_timeout_s=1e6, ack_timeout_s=1e5))
        driver.apply_update(1, alive(50))
        driver.run((11 + extra) * 0.5)
        targets = [send.to for _, send in driver.messages(Ping)]
        places.add(targets.index(address(50)) if address(50) in targets else -1)
    assert len(places) > 3


# Join, metadata, leave


def test_new_metadata_has_a_new_incarnation() -> None:
    """So it replaces the old metadata at all members."""
    driver = Driver(1)
    driver.run(0.01)
    driver.swim.set_metadata(NodeMetadata(zone="b"), driver.now)
    driver.run(0.5)
    assert driver.swim.own.incarnation == 2
    assert Alive(driver.swim.own) in driver.updates()
    driver.apply_update(1, alive(1, 2, "c"))
    assert isinstance(driver.changes[-1], MemberUpdated)


def test_a_leaving_member_gossips_that_and_stops_probing() -> None:
    """It also stops refuting."""
    driver = Driver(3)
    driver.run(0.1)
    driver.swim.leave(driver.now)
    driver.sent.clear()
    driver.run(2)
    assert Left(OWN, 1) in driver.updates()
    assert driver.messages(Ping) == []
    driver.apply_update(1, Dead(OWN, 1))
    assert driver.swim.own.state is MemberState.LEFT


def test_a_dead_member_is_told_of_its_death() -> None:
    """A packet to a dead member starts with the update that it may need to refute."""
    driver = Driver(2, timing=SwimTiming(probe_interval_s=1e6))
    driver.apply_update(5, Dead(node_id(1), 1))
    driver.apply_update(1, message=Ping(5, OWN))
    _, ack = driver.messages(Ack)[-1]
    assert ack.packet.updates[0] == Dead(node_id(1), 1)


def test_a_push_pull_declares_no_live_member_dead() -> None:
    """A member that is reported dead is suspected, and may refute."""
    driver = Driver(2, timing=SwimTiming(probe_interval_s=1e6))
    driver.push_pull(
        1, make_member(2, state=MemberState.DEAD), make_member(7, state=MemberState.DEAD)
    )
    assert driver.state(2) is MemberState.SUSPECT
    assert driver.state(7) is MemberState.DEAD
    assert [type(change) for change in driver.changes] == [MemberUpdated]


def test_a_member_never_seen_alive_is_not_passed_on() -> None:
    """Otherwise two nodes would keep teaching each other a dead member."""
    driver = Driver(1)
    driver.push_pull(1, make_member(7, state=MemberState.DEAD))
    assert node_id(7) not in {member.id for member in driver.swim.push_pull_request().members}


def test_an_unknown_sender_is_dialled() -> None:
    """The sender may be a forgotten member. At most one is dialled per second."""
    driver = Driver(1)
    driver.apply_update(8)
    driver.apply_update(9)
    assert driver.dialled == [address(8)]
