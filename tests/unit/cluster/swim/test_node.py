"""One `SwimNode` without a network, rule by rule of the papers on SWIM and Lifeguard."""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import permutations

import pytest
from msgspec.structs import replace

from eagle_node.cluster.fitness import MAX_GRACE_S
from eagle_node.cluster.swim.members import MemberGone, MemberJoined, MemberUpdated
from eagle_node.cluster.swim.messages import (
    MAX_DATAGRAM,
    MAX_INCARNATION,
    MAX_MEMBERS,
    Ack,
    Alive,
    Dead,
    Left,
    Member,
    MemberState,
    Message,
    Nack,
    NodeMetadata,
    Packet,
    Ping,
    PingReq,
    PushPull,
    RawId,
    Suspect,
    Update,
    encode,
)
from eagle_node.cluster.swim.node import (
    CheckProcess,
    DuplicateId,
    Effect,
    SendDatagram,
    StartPushPull,
    SwimNode,
)
from eagle_node.cluster.swim.timing import Suspicion, SwimTiming
from eagle_node.cluster.swim.transport import OVERHEAD
from eagle_node.common.net import Address
from eagle_node.common.ticks import IDLE_TICK_S

ALIVE, SUSPECT, DEAD, LEFT = MemberState
OWN = RawId(bytes(16))
"""Node 0 is the one under test."""
EACH_SECOND = SwimTiming(probe_interval_s=1.0)
NO_PROBES = SwimTiming(probe_interval_s=1e6)
NO_TIMEOUTS = SwimTiming(probe_timeout_s=1e6, ack_timeout_s=1e5)


def node_id(number: int) -> RawId:
    return RawId(number.to_bytes(16))


def address(number: int) -> Address:
    return Address("10.0.0.1", 1000 + number)


def member(number: int, incarnation: int = 1, state: MemberState = ALIVE, zone: str = "") -> Member:
    return Member(
        id=node_id(number),
        address=address(number),
        incarnation=incarnation,
        state=state,
        meta=NodeMetadata(zone=zone),
    )


def alive(number: int, incarnation: int = 1, zone: str = "") -> Alive:
    return Alive(member(number, incarnation, zone=zone))


def suspect(number: int, incarnation: int = 1, by: int = 9) -> Suspect:
    return Suspect(node_id(number), incarnation, (node_id(by),))


def dead(number: int, incarnation: int = 1) -> Dead:
    return Dead(node_id(number), incarnation)


def left(number: int, incarnation: int = 1) -> Left:
    return Left(node_id(number), incarnation)


class Driver:
    """A node that knows the members 1 to ``others``, its clock, and its recorded effects."""

    def __init__(self, others: int, timing: SwimTiming = EACH_SECOND) -> None:
        self.now = 0.0
        self.swim = SwimNode(member(0), timing=timing, rng=random.Random(1), instance=7, now=0.0)
        self.effects: list[Effect] = []
        self.merge(*map(member, range(1, others + 1)))
        self.effects.clear()

    def receive(self, *updates: Update, message: Message | None = None, sender: int = 1) -> None:
        packet = Packet(node_id(sender), message, updates)
        self._record(self.swim.receive(packet, address(sender), self.now))

    def merge(self, *members: Member) -> None:
        self._record(self.swim.merge(PushPull(node_id(1), 8, members), None, self.now))

    def refuse(self, number: int) -> None:
        """The host of a member refuses a connection."""
        self._record(self.swim.connection_refused(member(number), self.now))

    def run(self, seconds: float) -> None:
        """Let time pass, without a stall."""
        end = self.now + seconds
        while self.swim.due <= end:
            self.stall(max(0.0, self.swim.due - self.now))
        self.now = end

    def stall(self, seconds: float) -> None:
        """Let time pass while no timer is handled."""
        self.now += seconds
        self._record(self.swim.tick(self.now))

    def run_until_sent[T](self, kind: type[T]) -> tuple[int, T]:
        """The receiver of the first message of a kind, and the message."""
        while not self.sent(kind):
            self.stall(self.swim.due - self.now)
        return self.sent(kind)[0]

    def of_kind[T](self, kind: type[T]) -> list[T]:
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def sent[T](self, kind: type[T]) -> list[tuple[int, T]]:
        """The sent messages of one kind, each with the number of its receiver."""
        return [
            (each.to.port - 1000, each.packet.message)
            for each in self.of_kind(SendDatagram)
            if isinstance(each.packet.message, kind)
        ]

    def pinged(self) -> list[int]:
        return [receiver for receiver, _ in self.sent(Ping)]

    def updates(self) -> list[Update]:
        """All updates that were sent, in order."""
        return [update for each in self.of_kind(SendDatagram) for update in each.packet.updates]

    def last_updates(self) -> tuple[Update, ...]:
        return self.of_kind(SendDatagram)[-1].packet.updates

    def changes(self) -> list[type]:
        kinds = MemberJoined, MemberUpdated, MemberGone
        return [type(effect) for effect in self.effects if isinstance(effect, kinds)]

    def __getitem__(self, number: int) -> Member:
        return self.swim.members()[node_id(number)]

    def _record(self, effects: Sequence[Effect]) -> None:
        self.swim.check()
        self.effects += effects


# SWIM, section 3.1: the failure detector


def test_each_period_one_member_is_pinged() -> None:
    driver = Driver(5)
    driver.receive(message=Ack(driver.run_until_sent(Ping)[1].nonce))
    driver.effects.clear()
    driver.run(0.99)
    ((receiver, ping),) = driver.sent(Ping)
    assert ping.target == node_id(receiver)


def test_the_pings_of_a_partner_replace_every_second_probe_and_no_more() -> None:
    """Else replayed pings would hide that it is dead."""
    driver = Driver(1, SwimTiming())
    for _ in range(round(40 * IDLE_TICK_S / 0.05)):
        driver.run(0.05)
        driver.receive(message=Ping(1, node_id(0)))
        for _, ping in driver.sent(Ping)[-1:]:
            driver.receive(message=Ack(ping.nonce))
    assert 19 <= len(driver.pinged()) <= 22


@pytest.mark.parametrize(("is_from_target", "state"), [(True, ALIVE), (False, SUSPECT)])
def test_only_an_ack_of_the_target_ends_a_direct_probe(
    is_from_target: bool, state: MemberState
) -> None:
    driver = Driver(2)
    target, ping = driver.run_until_sent(Ping)
    driver.receive(message=Ack(ping.nonce), sender=target if is_from_target else 3 - target)
    driver.run(0.9)
    assert bool(driver.sent(PingReq)) is not is_from_target
    driver.run(0.7)
    assert driver[target].state is state


def test_a_failed_probe_suspects_only_the_incarnation_that_it_has_pinged() -> None:
    driver = Driver(1)
    driver.run_until_sent(Ping)
    driver.receive(alive(1, 2))
    driver.run(1.6)
    assert driver[1].state is ALIVE
    driver.run(1.0)
    assert driver[1].state is SUSPECT


def test_a_silent_target_is_pinged_through_k_others() -> None:
    driver = Driver(6)
    target, ping = driver.run_until_sent(Ping)
    driver.run(0.6)
    helpers = {helper for helper, request in driver.sent(PingReq) if request.target == ping.target}
    assert len(helpers - {target}) == len(helpers) == EACH_SECOND.helpers


def test_a_ping_is_answered_unless_it_is_for_another_id() -> None:
    """A node that has taken over another one's address does not answer for it."""
    driver = Driver(1)
    driver.receive(message=Ping(76, node_id(5)))
    driver.receive(message=Ping(77, OWN))
    assert driver.sent(Ack) == [(1, Ack(77))]


def test_a_helper_pings_and_forwards_only_the_targets_ack() -> None:
    driver = Driver(2)
    driver.receive(message=PingReq(77, node_id(2), address(2)))
    ((receiver, ping),) = driver.sent(Ping)
    assert (receiver, ping.target) == (2, node_id(2))
    for sender, forwarded in ((1, []), (2, [(1, Ack(77))])):
        driver.receive(message=Ack(ping.nonce), sender=sender)
        assert driver.sent(Ack) == forwarded


# SWIM, section 4.1: dissemination


@pytest.mark.parametrize("message", [Ping(1, OWN), PingReq(2, node_id(2), address(2))])
def test_updates_are_piggybacked_on_acks_and_pings(message: Message) -> None:
    driver = Driver(3)
    driver.receive(alive(20), message=message)
    assert alive(20) in driver.last_updates()


def test_an_update_is_sent_a_bounded_number_of_times() -> None:
    driver = Driver(8, NO_PROBES)
    driver.receive(alive(9))
    driver.run(30)
    assert driver.updates().count(alive(9)) == NO_PROBES.transmissions(10)
    assert alive(8) not in driver.updates(), "the cluster knew it before this node joined"


def test_the_least_sent_update_goes_first() -> None:
    driver = Driver(40, SwimTiming(probe_interval_s=1e6, gossip_fanout=1))
    driver.receive(*(alive(number, 2, "z" * 200) for number in range(1, 31)))
    driver.run(0.5)
    assert len(set(driver.updates())) == len(driver.updates())
    driver.receive(alive(40, 2))
    driver.run(0.21)
    assert alive(40, 2) in driver.last_updates()


def test_a_datagram_fits_however_many_updates_wait() -> None:
    driver = Driver(200)
    for zone in range(1, 256, 7):
        updates = (dead(n, zone) if n % 4 else alive(n, zone, "z" * zone) for n in range(1, 200))
        driver.receive(*updates, message=Ping((1 << 64) - 1, OWN))
    sizes = [len(encode(each.packet)) + OVERHEAD for each in driver.of_kind(SendDatagram)]
    assert MAX_DATAGRAM - 300 < min(sizes) <= max(sizes) <= MAX_DATAGRAM


# SWIM, section 4.2: suspicion


def test_a_suspect_is_dead_after_its_timeout() -> None:
    """Its incarnation stays: only the member itself raises it."""
    driver = Driver(1, NO_PROBES)
    driver.receive(suspect(1))
    driver.run(2.9)
    assert driver[1].state is SUSPECT
    driver.run(0.2)
    assert driver[1] == member(1, state=DEAD)
    assert driver.changes() == [MemberUpdated, MemberGone]
    assert dead(1) in driver.updates()


def test_a_reported_death_counts_after_the_member_had_time_to_refute() -> None:
    """Until then the member is a suspect, and its process is checked."""
    driver = Driver(20, NO_PROBES)
    for seconds, state in ((0.0, SUSPECT), (1.9, SUSPECT), (0.2, DEAD)):
        driver.run(seconds)
        driver.receive(dead(2), dead(3, incarnation=0))
        assert (driver[2].state, driver[3].state) == (state, ALIVE)
    assert [each.member.id for each in driver.of_kind(CheckProcess)] == [node_id(2)] * 2


def test_a_suspected_member_refutes() -> None:
    driver = Driver(3)
    driver.receive(suspect(0))
    driver.run(0.5)
    assert alive(0, 2) in driver.updates()


@pytest.mark.parametrize("about", [0, 1, 9])
def test_an_incarnation_near_the_maximum_is_ignored(about: int) -> None:
    """It could not be refuted by this node, by a member, or by a node that joins later."""
    driver, top = Driver(3), MAX_INCARNATION
    before = driver.swim.members()
    driver.receive(suspect(about, top), dead(about, top), left(about, top), alive(about, top, "b"))
    driver.merge(*(member(about, top, state) for state in MemberState))
    assert driver.swim.members() == before


@pytest.mark.parametrize(
    ("updates", "winner"),
    [
        ((alive(1, 2), alive(1, 3)), (3, ALIVE)),
        ((alive(1, 2), suspect(1, 1)), (2, ALIVE)),
        ((alive(1, 2), suspect(1, 2)), (2, SUSPECT)),
        ((alive(1, 3), suspect(1, 2)), (3, ALIVE)),
        ((suspect(1, 2), suspect(1, 3)), (3, SUSPECT)),
        ((dead(1, 2), suspect(1, 2)), (2, DEAD)),
        ((dead(1, 2), alive(1, 2)), (2, DEAD)),
        ((dead(1, 2), suspect(1, 3)), (3, SUSPECT)),
        ((dead(1, 2), alive(1, 3)), (3, ALIVE)),
        ((left(1, 2), dead(1, 2)), (2, LEFT)),
        ((left(1, 2), alive(1, 2)), (2, LEFT)),
        ((left(1, 2), alive(1, 3)), (3, ALIVE)),
        ((alive(1, 3), alive(1, 2), suspect(1, 3), suspect(1, 1), dead(1, 2)), (3, SUSPECT)),
    ],
)
def test_the_same_update_wins_in_any_order(
    updates: Sequence[Update], winner: tuple[int, MemberState]
) -> None:
    """Beyond the paper, a later incarnation overrides a death, and left overrides dead."""
    for order in permutations(updates):
        driver = Driver(1)
        for update in order:
            driver.swim.others.apply(update, driver.now)
        assert driver[1].precedence == winner


def test_a_member_gets_another_address_only_after_its_death() -> None:
    driver, moved = Driver(2), Member(id=node_id(2), address=address(9), incarnation=2)
    driver.receive(Alive(moved))
    assert driver[2] == member(2)
    driver.refuse(2)
    driver.receive(Alive(moved))
    assert driver[2] == moved


def test_only_an_alive_update_adds_a_member() -> None:
    driver = Driver(1)
    driver.receive(suspect(6), dead(7), left(8), alive(9))
    assert set(driver.swim.members()) == {OWN, node_id(1), node_id(9)}
    assert driver.changes() == [MemberJoined]


# SWIM, section 4.3: round-robin probes


def test_each_round_probes_all_members_in_another_order() -> None:
    """That is the order while a probe is unanswered."""
    driver = Driver(10, NO_TIMEOUTS)
    driver.run_until_sent(Ping)
    driver.effects.clear()
    driver.run(32 * 0.5)
    rounds = {tuple(driver.pinged()[start : start + 10]) for start in (0, 10, 20)}
    assert [sorted(each) for each in rounds] == [list(range(1, 11))] * 3


def test_a_new_member_gets_a_random_place_in_the_round() -> None:
    places = set()
    for others in range(10, 22):
        driver = Driver(others, NO_TIMEOUTS)
        driver.receive(alive(50))
        driver.run((others + 1) * 0.5)
        places.add(others - driver.pinged().index(50))
    assert len(places) > 3


# Lifeguard, section 4.A: local health


def test_a_helper_sends_a_nack_before_the_requesters_timeout() -> None:
    driver = Driver(2, NO_PROBES)
    driver.receive(message=PingReq(77, node_id(2), address(2)))
    driver.run(0.39)
    assert driver.sent(Nack) == []
    driver.run(0.02)
    assert driver.sent(Nack) == [(1, Nack(77))]


@pytest.mark.parametrize(("nacks", "health"), [(3, 0), (1, 2), (0, 3)])
def test_missing_nacks_worsen_the_health(nacks: int, health: int) -> None:
    driver = Driver(4)
    driver.run_until_sent(PingReq)
    for helper, request in driver.sent(PingReq)[:nacks]:
        driver.receive(message=Nack(request.nonce), sender=helper)
    driver.run(1.01)
    assert driver.swim.health == health


@pytest.mark.parametrize(("refutations", "health"), [(0, 0), (1, 0), (2, 1), (20, 7)])
def test_refutations_worsen_the_health_and_an_ack_improves_it(
    refutations: int, health: int
) -> None:
    """The multiplier stays between 0 and S = 8."""
    driver = Driver(1)
    driver.receive(*(suspect(0, each + 1) for each in range(refutations)))
    driver.receive(message=Ack(driver.run_until_sent(Ping)[1].nonce))
    assert driver.swim.health == health


def test_probes_slow_down_with_the_health() -> None:
    """The interval of 1 s and the timeout of 1.5 s are multiplied with the health + 1.

    A probe is sent at the last tick of its interval.
    """
    driver = Driver(1)
    driver.receive(suspect(0, 1), suspect(0, 2), suspect(0, 3))
    driver.run_until_sent(Ping)
    for seconds, pings, state in ((3.0, 1, ALIVE), (2.95, 2, ALIVE), (0.1, 2, SUSPECT)):
        driver.run(seconds)
        assert (len(driver.pinged()), driver[1].state) == (pings, state)


# Lifeguard, sections 4.B and 4.C: confirmations and the buddy system


@pytest.mark.parametrize(
    ("members", "timeouts_s"), [(2, [3.0]), (3, [9.0, 3.0]), (9, [9.0, 6.0, 4.245, 3.0])]
)
def test_each_new_accuser_shortens_a_suspicion(members: int, timeouts_s: list[float]) -> None:
    """max - (max - min) log(C + 1) / log(K + 1), where K is 3, or less in a small cluster."""
    suspicion = Suspicion(SwimTiming(), members, 0.0)
    for accuser, timeout_s in enumerate(timeouts_s):
        assert suspicion.accuse([node_id(accuser)])
        assert not suspicion.accuse([node_id(accuser)])
        assert suspicion.due == pytest.approx(timeout_s, abs=1e-3)
    assert not suspicion.accuse([node_id(9)])


def test_new_accusers_are_gossiped_with_the_known_ones() -> None:
    driver = Driver(9, NO_PROBES)
    for accuser in range(5, 9):
        driver.receive(suspect(2, by=accuser))
        driver.run(0.25)
        accusers = tuple(map(node_id, range(5, accuser + 1)))
        assert Suspect(node_id(2), 1, accusers) in driver.updates()


def test_a_suspect_is_still_probed_and_the_ping_starts_with_the_suspicion() -> None:
    driver = Driver(1)
    driver.receive(suspect(1))
    driver.swim.set_metadata(NodeMetadata(zone="newer"), driver.now)
    driver.run_until_sent(Ping)
    assert driver.last_updates()[0] == suspect(1)
    assert driver.changes() == [MemberUpdated]


def test_an_ack_to_a_dead_member_starts_with_its_death() -> None:
    driver = Driver(2)
    driver.refuse(1)
    driver.receive(alive(7), message=Ping(5, OWN))
    assert driver.last_updates()[0] == dead(1)


# Beyond the papers


def test_a_stalled_process_suspects_no_member() -> None:
    """Deadlines move by the length of the stall, and the local health gets worse."""
    driver = Driver(2)
    driver.run_until_sent(Ping)
    driver.stall(60.0)
    driver.run(0.4)
    assert (driver.swim.health, driver.changes()) == (1, [])


def test_a_suspicion_does_not_expire_during_a_stall() -> None:
    """A refutation may be waiting."""
    driver = Driver(1, NO_PROBES)
    driver.receive(suspect(1))
    driver.run(1.0)
    driver.stall(60.0)
    assert driver[1].state is SUSPECT


@pytest.mark.parametrize("is_late", [False, True])
def test_a_suspicion_lasts_longer_if_this_node_or_the_suspect_is_starved(is_late: bool) -> None:
    driver = Driver(1, NO_PROBES)
    if is_late:
        driver.swim.set_grace(MAX_GRACE_S)
    else:
        driver.merge(replace(member(1, 2), meta=NodeMetadata(lasting_impairments=("cpu",))))
    driver.receive(suspect(1, 2))
    driver.run(NO_PROBES.suspicion_s + MAX_GRACE_S - 0.5)
    assert driver[1].state is SUSPECT
    driver.run(1.0)
    assert driver[1].state is DEAD


def test_an_address_is_silent_until_any_ack_comes_from_it() -> None:
    """A late ack also proves that UDP passes."""
    driver = Driver(1)
    driver.run(5.0)
    assert driver.swim.silent_addresses(driver.now) == {address(1)}
    driver.receive(message=Ack(1))
    assert not driver.swim.silent_addresses(driver.now)


def test_a_member_that_is_suspected_again_and_again_is_unreachable() -> None:
    """Other members cannot reach its advertised address. One suspicion only means a slow node."""
    driver = Driver(1)
    for incarnation in range(1, 6):
        assert not driver.swim.is_unreachable(0)
        driver.receive(suspect(0, incarnation))
    assert [driver.swim.is_unreachable(now) for now in (0, 61)] == [True, False]


def test_new_metadata_has_a_new_incarnation_and_is_a_change() -> None:
    driver = Driver(1)
    driver.swim.set_metadata(NodeMetadata(zone="b"), driver.now)
    driver.receive(alive(1, 2, "c"), alive(1, 2, "c"))
    driver.run(0.5)
    assert alive(0, 2, "b") in driver.updates()
    assert driver.changes() == [MemberUpdated]


def test_a_leaving_member_gossips_that_and_stops_probing_and_refuting() -> None:
    driver = Driver(3)
    driver.swim.leave(driver.now)
    driver.run(2)
    driver.receive(dead(0))
    assert left(0) in driver.updates()
    assert (driver.pinged(), driver[0].state) == ([], LEFT)


def test_a_push_pull_declares_no_live_member_dead() -> None:
    """A member that is reported dead is suspected, and may refute."""
    driver = Driver(2)
    driver.merge(member(2, state=DEAD), member(7, state=DEAD))
    assert (driver[2].state, driver[7].state) == (SUSPECT, DEAD)
    assert driver.changes() == [MemberUpdated]


def test_a_member_never_seen_alive_is_not_passed_on() -> None:
    """Otherwise two nodes would keep sending each other a dead member."""
    driver = Driver(1)
    driver.merge(member(7, state=DEAD))
    assert driver.swim.push_pull_request().members == (member(0), member(1))


def test_one_unknown_sender_is_dialled_each_second() -> None:
    """The sender may be a forgotten member."""
    driver = Driver(1)
    driver.receive(sender=8)
    driver.receive(sender=9)
    assert [each.address for each in driver.of_kind(StartPushPull)] == [address(8)]


def test_a_restart_that_no_probe_has_noticed_is_a_change() -> None:
    node = Driver(others=2)
    node.receive(alive(2, incarnation=2 << 32))
    assert node.of_kind(MemberUpdated) == [MemberUpdated(member(2, 2 << 32), member(2))]


def test_the_former_ids_of_a_reinstalled_host_do_not_count_as_departed() -> None:
    node = Driver(others=2)
    node.refuse(2)
    assert node.swim.others.departed() == [member(2, state=MemberState.DEAD)]
    node.receive(Alive(replace(member(3), address=address(2))))
    assert node.swim.others.departed() == []
    node.receive(left(3))
    node.merge(replace(member(4, state=MemberState.DEAD), address=address(2)))
    assert [each.id for each in node.swim.others.departed()] == [node_id(3)]


def test_a_full_member_list_drops_departed_members_and_then_takes_no_more() -> None:
    driver = Driver(MAX_MEMBERS)
    driver.refuse(5)
    driver.receive(alive(MAX_MEMBERS + 1), alive(MAX_MEMBERS + 2))
    known = [driver.swim.member(node_id(n)) for n in (5, MAX_MEMBERS + 1, MAX_MEMBERS + 2)]
    assert known == [None, member(MAX_MEMBERS + 1), None]


def test_a_push_pull_of_another_process_with_this_id_is_a_duplicate() -> None:
    copy = PushPull(OWN, 8, (Member(id=OWN, address=address(9)), member(2)))
    assert Driver(1).swim.merge(copy, None, 0.0) == [DuplicateId(address(9))]
