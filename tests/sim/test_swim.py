"""Clusters of `SwimNode` in virtual time."""

from __future__ import annotations

import random
from collections import Counter
from functools import partial

import pytest

from eagle_node.cluster.swim.messages import MemberState, Packet, RawId, Suspect
from eagle_node.cluster.swim.node import DuplicateId
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.common.net import Address
from tests.sim.swim_net import Host, Net
from tests.sim.swim_sim import run_scenario
from tests.support.examples import seeds

slow = partial(pytest.param, marks=pytest.mark.slow)


def cluster(
    count: int, *, seed: int = 1, checked: bool = True, timing: SwimTiming | None = None
) -> Net:
    """``count`` hosts that have found each other."""
    net = Net(seed, checked=checked, timing=timing)
    for _ in range(count):
        net.start(net.add(), net.hosts[:1])
    assert net.run(40, until=net.converged)
    return net


def has_deaths(net: Net) -> bool:
    return any(host.deaths for host in net.hosts)


def duplicates(host: Host) -> list[DuplicateId]:
    return [change for change in host.changes if isinstance(change, DuplicateId)]


@pytest.mark.parametrize("first", [0, 100, *map(slow, range(100_000, 112_000, 100))])
def test_every_scenario_converges(first: int) -> None:
    """All running hosts agree soon after the faults. Pauses of 2 s cause no false death."""
    for seed in seeds(first, 100):
        run_scenario(seed)


@pytest.mark.parametrize("seed", [*range(6), *map(slow, range(6, 20))])
@pytest.mark.parametrize(("refusals", "seconds"), [(False, 10), (True, 3)])
def test_a_death_is_known_to_all_twenty_in_time(seed: int, refusals: bool, seconds: int) -> None:
    """A refused connection proves the death at once."""
    net = cluster(20, seed=seed, checked=False)
    net.faults.refusals = refusals
    net.run(random.Random(seed).uniform(0, 5))
    net.crash(net.hosts[seed])
    assert net.run(seconds, until=net.converged)


@pytest.mark.parametrize("size", [2, 4, 7, slow(20)])
def test_in_an_idle_cluster_any_silent_member_is_suspected_within_two_turns(size: int) -> None:
    """With random targets, one in eight would get no probe in that time."""
    timing = SwimTiming()
    for victim in range(size):
        net = cluster(size, checked=False)
        net.run(3 + victim / 3)
        net.pause(net.hosts[victim], 60.0)
        net.run(2 * timing.idle_probe_interval_s + timing.partner_wait_s + timing.probe_timeout_s)
        assert any(host.swim.others.suspicions for host in net.hosts)


def test_a_member_that_was_declared_dead_rejoins_at_once_after_a_restart() -> None:
    net = cluster(5)
    net.faults.refusals = True
    net.crash(net.hosts[2])
    assert net.run(3, until=net.converged)
    net.start(net.hosts[2], net.hosts[:1])
    assert net.run(2, until=net.converged)


@pytest.mark.slow
def test_a_join_is_known_to_all_twenty_in_a_second() -> None:
    """With too few transmissions the gossip misses a member in some of these clusters."""
    for seed in range(200):
        net = Net(seed, checked=False)
        first, *_ = net.start_cluster(20)
        net.start(net.add(), [first])
        assert net.run(1.0, until=net.converged), seed


def test_a_member_that_missed_a_join_learns_it_from_the_checksums() -> None:
    """The reply to a push-pull has only the buckets that differ."""
    net = Net(1, checked=False)
    first, *_, last = net.start_cluster(40)
    new = net.add()
    net.partition(net.hosts, [last])
    net.start(new, [first])
    net.run(1.0)
    for missing in ([new.swim.own], []):
        request = last.swim.push_pull_request(is_full=False)
        reply = first.swim.push_pull_reply(request)
        assert (request.members, reply.members) == ((last.swim.own,), (first.swim.own, *missing))
        net.step(last, partial(last.swim.merge, reply, first.address))


def test_a_member_that_missed_a_refutation_asks_the_suspect() -> None:
    """No probe and no gossip reaches it here, only the ack of its final ping."""
    net = Net(1, timing=SwimTiming(probe_interval_s=1e6, push_pull_interval_s=1e6, gossip_fanout=0))
    one, suspect, accuser = net.start_cluster(3)
    update = Suspect(suspect.node_id, suspect.swim.own.incarnation, (accuser.node_id,))
    packet = Packet(accuser.node_id, None, (update,))
    net.step(one, partial(one.swim.receive, packet, accuser.address))
    net.run(30)
    assert not has_deaths(net)


def test_repeated_pauses_of_two_seconds_cause_no_false_death() -> None:
    net, rng = cluster(20, checked=False), random.Random(7)
    for _ in range(120):
        net.pause(rng.choice(net.hosts), rng.uniform(1.0, 2.0))
        net.run(0.5)
    net.heal()
    assert net.run(10, until=net.converged)
    assert not has_deaths(net)


def test_a_pause_of_all_members_causes_no_false_death() -> None:
    net = cluster(5)
    for host in net.hosts:
        net.pause(host, 60.0)
    net.run(61)
    assert net.run(10, until=net.converged)
    assert not has_deaths(net)


def test_a_member_that_was_declared_dead_in_a_pause_rejoins_when_it_resumes() -> None:
    net = cluster(5)
    paused, *others = net.hosts
    net.pause(paused, 120.0)
    net.run(120.01)
    assert all(host.deaths == [paused.node_id] for host in others)
    assert net.run(2, until=net.converged)


@pytest.mark.parametrize("seconds", [3, 60, slow(3600)])
def test_halves_of_a_partition_merge_without_further_deaths(seconds: int) -> None:
    """The partition ends while the other half is suspected, or after it was declared dead."""
    net = cluster(8, checked=seconds < 100)
    net.partition(net.hosts[:4], net.hosts[4:])
    net.run(seconds)
    before = [host.deaths for host in net.hosts]
    net.heal()
    assert net.run(30, until=net.converged)
    assert [host.deaths for host in net.hosts] == before


@pytest.mark.parametrize("seconds", [5, 6, 8])
def test_no_half_of_a_partition_loses_its_own_members(seconds: int) -> None:
    """The partition ends while each half still gossips the deaths of the other."""
    for seed in range(3):
        net = Net(seed, checked=False)
        hosts = net.start_cluster(20)
        net.partition(*(halves := (hosts[:10], hosts[10:])))
        net.run(seconds)
        net.heal()
        assert net.run(30, until=net.converged)
        for half in halves:
            deaths = {each for host in half for each in host.deaths}
            assert deaths.isdisjoint(host.node_id for host in half), seed


def test_halves_that_have_forgotten_each_other_merge_by_join_addresses() -> None:
    net = cluster(4, seed=3, timing=SwimTiming(retain_s=20.0, push_pull_interval_s=5.0))
    net.partition(net.hosts[:2], net.hosts[2:])
    net.run(120)
    assert all(len(host.swim.members()) == 2 for host in net.hosts)
    net.heal()
    assert net.run(60, until=net.converged)


def test_a_one_way_partition_causes_no_false_death() -> None:
    """Indirect probes succeed."""
    net = cluster(6)
    net.partition(net.hosts[:1], net.hosts[1:2], one_way=True)
    net.run(60)
    assert not has_deaths(net)


def test_a_member_that_left_is_gone_within_a_second_and_can_join_again() -> None:
    net = cluster(6)
    *others, host = net.hosts
    net.leave(host)
    net.run(1.0)
    assert net.converged()
    net.run(30)
    assert {each.swim.members()[host.node_id].state for each in others} == {MemberState.LEFT}
    net.start(host, others[:1], counted=False)
    assert net.run(2.0, until=net.converged)


@pytest.mark.parametrize("counted", [False, True])
def test_all_members_get_the_metadata_of_a_node_that_restarts_at_once(counted: bool) -> None:
    net = cluster(5)
    net.start(net.hosts[2], net.hosts[:1], counted=counted)
    assert not net.converged()
    assert net.run(2, until=net.converged)
    assert not has_deaths(net)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(("down_s", "has_new_id"), [(16, False), (16, True), (1, True)])
def test_the_address_of_a_host_that_is_back_is_not_silent(
    seed: int, down_s: float, has_new_id: bool
) -> None:
    """Otherwise nodes would report that UDP is blocked there, since TCP passes."""
    net = cluster(12, seed=seed)
    net.faults.refusals = False
    net.run(5 + seed / 3)
    first, host, *_ = net.hosts
    net.crash(host)
    net.run(down_s)
    if has_new_id:
        host.node_id = RawId(b"n" * 16)
    net.start(host, [first])
    net.run(2)
    for _ in range(20):
        net.run(1)
        assert not any(each.swim.silent_addresses(net.now) for each in net.hosts)


@pytest.mark.parametrize("seed", range(12))
def test_no_address_stays_silent_after_packet_loss_has_ended(seed: int) -> None:
    """After 10 s a node would report that UDP is blocked. A member's next probe may be later."""
    net = cluster(12, seed=seed, checked=False)
    net.faults.loss = 0.5
    net.run(15 + seed)
    net.faults.loss = 0.0
    silent_s: Counter[tuple[Host, Address]] = Counter()
    for _ in range(30):
        net.run(1)
        for host in net.hosts:
            silent_s.update((host, each) for each in host.swim.silent_addresses(net.now))
    assert max(silent_s.values(), default=0) < 10


def test_a_node_that_moved_is_back_once_its_old_address_is_silent() -> None:
    net = cluster(5)
    first, old, *_ = net.hosts
    net.crash(old)
    net.start(net.add(node_id=old.node_id), [first])
    net.run(0.5)
    assert first.swim.members()[old.node_id].address == old.address
    assert net.run(20, until=net.converged)


def test_a_duplicate_id_is_reported_by_both_processes() -> None:
    """The other members keep the first process."""
    net = cluster(5)
    *others, first = net.hosts
    net.start(copy := net.add(node_id=first.node_id), others[:1])
    net.run(60)
    assert duplicates(first) == [DuplicateId(copy.address)]
    assert duplicates(copy) == [DuplicateId(first.address)]
    assert all(first.swim.own in host.live_members() and not host.deaths for host in others)
    assert first.swim.own.incarnation == 1 << 32


def test_duplicate_ids_do_not_raise_incarnations_forever() -> None:
    """The two processes were on different sides of a partition."""
    net = cluster(4)
    first, copy = net.hosts[0], net.add(node_id=net.hosts[0].node_id)
    net.partition(net.hosts[:2], net.hosts[2:])
    net.run(15)
    net.start(copy, net.hosts[2:3])
    net.run(15)
    net.heal()
    net.run(120)
    for host, other in ((first, copy), (copy, first)):
        assert duplicates(host) == [DuplicateId(other.address)]
        assert host.swim.own.incarnation < (1 << 32) + 20


@pytest.mark.parametrize("count", [2, 3])
def test_two_partitions_in_a_minute_leave_no_member_unreachable(count: int) -> None:
    """Probes from the time of a partition fail after its end. They must not each be refuted."""
    for seed in range(20):
        net = cluster(count, seed=seed, checked=False)
        for _ in range(2):
            net.partition(net.hosts[:1], net.hosts[1:])
            net.run(net.rng.uniform(5, 20))
            net.heal()
            net.run(8)
        net.run(5)
        assert not any(host.swim.is_unreachable(net.now) for host in net.hosts), seed


def test_replayed_packets_do_not_revive_a_member() -> None:
    net = cluster(4)
    net.faults.replay = 0.5
    net.run(3)
    net.leave(net.hosts[1])
    net.crash(net.hosts[2])
    net.run(20)
    before = [len(host.changes) for host in net.hosts]
    net.run(60)
    assert [len(host.changes) for host in net.hosts] == before
    assert net.converged()


def test_a_node_that_is_alone_keeps_trying_to_join() -> None:
    net = Net(1)
    one, two = net.add(), net.add()
    net.start(one, [one, two])
    net.run(60)
    assert one.changes == []
    net.start(two)
    assert net.run(15, until=net.converged)
