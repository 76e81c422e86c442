"""Clusters of `SwimNode` in virtual time."""

from __future__ import annotations

import random
from functools import partial

import pytest

from eagle_node.cluster.swim.messages import MemberState, Packet, Suspect
from eagle_node.cluster.swim.node import DuplicateId
from eagle_node.cluster.swim.timing import SwimTiming
from tests.sim.swim_net import Net
from tests.sim.swim_sim import run_scenario

_SCENARIOS = 200
_CHUNK = 100


@pytest.mark.parametrize("first", range(0, _SCENARIOS, _CHUNK))
def test_every_scenario_converges(first: int) -> None:
    """All running hosts agree soon after the faults. Stalls of 2 s cause no false death."""
    for seed in range(first, first + _CHUNK):
        run_scenario(seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(100_000, 112_000, 1000))
def test_many_scenarios_converge(first: int) -> None:
    for seed in range(first, first + 1000):
        run_scenario(seed)


def cluster(count: int, *, seed: int = 1, checked: bool = True) -> Net:
    """``count`` hosts that have found each other."""
    net = Net(seed, checked=checked)
    hosts = [net.add() for _ in range(count)]
    net.start(hosts[0])
    for host in hosts[1:]:
        net.start(host, hosts[:1])
    assert net.run(10, until=net.converged)
    return net


@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(n, marks=pytest.mark.slow) for n in range(6, 20))]
)
def test_a_death_is_known_to_all_in_ten_seconds(seed: int) -> None:
    """This holds for any of twenty nodes."""
    net = cluster(20, seed=seed, checked=False)
    net.run(random.Random(seed).uniform(0, 5))
    net.crash(net.hosts[seed])
    assert net.run(10, until=net.converged)


@pytest.mark.parametrize("seed", range(6))
def test_a_crash_is_known_in_three_seconds(seed: int) -> None:
    """A refused connection needs no suspicion timeout.

    One of twenty members may miss the update. Its own probe finds the death.
    """
    net = cluster(20, seed=seed, checked=False)
    net.faults.refusals = True
    net.run(random.Random(seed).uniform(0, 5))
    crashed = net.hosts[seed]
    net.crash(crashed)
    net.run(3)
    unaware = [h for h in net.hosts if h is not crashed and crashed.node_id not in h.deaths]
    assert len(unaware) <= 1
    assert net.run(12, until=net.converged)


def test_a_member_that_restarts_after_a_crash_rejoins_at_once() -> None:
    """Its new incarnation overrides its death."""
    net = cluster(5)
    net.faults.refusals = True
    host = net.hosts[2]
    net.crash(host)
    assert net.run(3, until=net.converged)
    net.start(host, net.hosts[:1])
    assert net.run(2, until=net.converged)


@pytest.mark.parametrize("seed", range(1, 6))
def test_joining_twenty_takes_less_than_a_second(seed: int) -> None:
    """Within a second all members know the new node, and it knows all of them."""
    net = cluster(20, seed=seed, checked=False)
    newcomer = net.add()
    net.start(newcomer, net.hosts[:1])
    assert net.run(1.0, until=net.converged)


def test_a_member_that_missed_a_join_learns_it_from_the_checksums() -> None:
    """The reply to a push-pull has only the buckets that differ."""
    net = Net(1, checked=False)
    first, *_, last = net.start_cluster(40)
    newcomer = net.add()
    net.partition(net.hosts, [last])
    net.start(newcomer, [first])
    net.run(1.0)
    request = last.swim.push_pull_request(is_full=False)
    assert request.members == (last.swim.own,)
    reply = first.swim.push_pull_reply(request)
    assert reply.members == (first.swim.own, newcomer.swim.own)
    net.step(last, partial(last.swim.merge, reply, first.address))
    again = first.swim.push_pull_reply(last.swim.push_pull_request(is_full=False))
    assert again.members == (first.swim.own,)


def test_a_member_that_missed_a_refutation_asks_the_suspect() -> None:
    """No probe and no gossip reaches it here, only the ack of its final ping."""
    timing = SwimTiming(probe_interval_s=1e6, push_pull_interval_s=1e6, gossip_fanout=0)
    net = Net(1, timing=timing)
    one, suspect, accuser = net.start_cluster(3)
    update = Suspect(suspect.node_id, suspect.swim.own.incarnation, (accuser.node_id,))
    net.step(
        one, partial(one.swim.receive, Packet(accuser.node_id, None, (update,)), accuser.address)
    )
    net.run(30)
    assert one.deaths == []


def test_stalls_cause_no_false_death() -> None:
    """Twenty processes repeatedly stall for 1 to 2 s."""
    net = cluster(20, checked=False)
    rng = random.Random(7)
    for _ in range(120):
        net.pause(rng.choice(net.hosts), rng.uniform(1.0, 2.0))
        net.run(0.5)
    net.heal()
    assert net.run(10, until=net.converged)
    assert [host.deaths for host in net.hosts] == [[]] * 20


def test_a_pause_of_all_members_causes_no_false_death() -> None:
    """A machine that stops all of its nodes for a minute loses none of them."""
    net = cluster(5)
    for host in net.hosts:
        net.pause(host, 60.0)
    net.run(61)
    assert net.run(10, until=net.converged)
    assert [host.deaths for host in net.hosts] == [[]] * 5


def test_a_paused_member_rejoins_when_it_resumes() -> None:
    """It was declared dead, and is a member again within two seconds."""
    net = cluster(5)
    net.pause(net.hosts[2], 120.0)
    net.run(119)
    others = [host for host in net.hosts if host is not net.hosts[2]]
    assert all(host.deaths == [net.hosts[2].node_id] for host in others)
    net.run(1.01)
    assert net.run(2, until=net.converged)


@pytest.mark.parametrize("seconds", [5, 60, pytest.param(3600, marks=pytest.mark.slow)])
def test_halves_of_a_partition_find_each_other(seconds: int) -> None:
    """However long the partition, both halves are one cluster again soon after; none is lost."""
    net = cluster(8, checked=seconds < 100)
    net.partition(net.hosts[:4], net.hosts[4:])
    net.run(seconds)
    before = [len(host.deaths) for host in net.hosts]
    net.heal()
    assert net.run(30, until=net.converged)
    assert [len(host.deaths) for host in net.hosts] == before


def test_halves_find_each_other_by_join_addresses() -> None:
    """Each half has forgotten the other's members."""
    net = Net(3, timing=SwimTiming(retain_s=20.0, push_pull_interval_s=5.0))
    hosts = [net.add() for _ in range(4)]
    for host in hosts:
        net.start(host, hosts[:1])
    assert net.run(10, until=net.converged)
    net.partition(hosts[:2], hosts[2:])
    net.run(120)
    assert all(len(host.swim.members()) == 2 for host in hosts)
    net.heal()
    assert net.run(60, until=net.converged)


def test_a_one_way_partition_causes_no_false_death() -> None:
    """A's packets do not reach B, but indirect probes succeed."""
    net = cluster(6)
    net.partition(net.hosts[:1], net.hosts[1:2], one_way=True)
    net.run(60)
    assert [host.deaths for host in net.hosts] == [[]] * 6


def test_a_member_that_left_is_not_dialled() -> None:
    """All members know within a second that it left. It can join again."""
    net = cluster(6)
    host = net.hosts[3]
    net.leave(host)
    assert net.run(1.0, until=net.converged)
    net.run(30)
    states = {each.swim.members()[host.node_id].state for each in net.hosts if each.process}
    assert states == {MemberState.LEFT}
    net.start(host, net.hosts[:1], counted=False)
    assert net.run(2.0, until=net.converged)


@pytest.mark.parametrize("counted", [False, True])
def test_a_restart_is_not_missed(counted: bool) -> None:
    """All members get the new metadata of a node that restarts at once. None declares it dead."""
    net = cluster(5)
    net.crash(net.hosts[2])
    net.start(net.hosts[2], net.hosts[:1], counted=counted)
    assert net.run(2, until=net.converged)
    assert [host.deaths for host in net.hosts] == [[]] * 5
    version = net.hosts[0].swim.members()[net.hosts[2].node_id].meta.version
    assert version == "1.2"


def test_a_node_that_moved_is_back_once_its_old_address_is_silent() -> None:
    """The same id at a new address is accepted when the old address stops answering."""
    net = cluster(5)
    old = net.hosts[2]
    net.crash(old)
    moved = net.add(node_id=old.node_id)
    net.start(moved, net.hosts[:1])
    net.run(0.5)
    assert net.hosts[0].swim.members()[old.node_id].address == old.address
    assert net.run(20, until=net.converged)
    assert net.hosts[0].swim.members()[old.node_id].address == moved.address


def test_a_duplicate_id_is_reported_by_both_processes() -> None:
    """Each reports the other's address. The other members keep the first process."""
    net = cluster(5)
    first = net.hosts[2]
    clone = net.add(node_id=first.node_id)
    net.start(clone, net.hosts[:1])
    net.run(60)
    for host, other in ((first, clone), (clone, first)):
        reported = [change for change in host.changes if isinstance(change, DuplicateId)]
        assert reported == [DuplicateId(other.address)]
    for host in net.hosts[:5]:
        if host is not first:
            assert host.swim.members()[first.node_id] == first.swim.own
            assert host.deaths == []
    assert first.swim.own.incarnation == 1 << 32


def test_duplicate_ids_do_not_raise_incarnations_forever() -> None:
    """The two processes were on different sides of a partition."""
    net = cluster(4)
    clone = net.add(node_id=net.hosts[0].node_id)
    net.partition(net.hosts[:2], [*net.hosts[2:4], clone])
    net.run(15)
    net.start(clone, net.hosts[2:3])
    net.run(15)
    net.heal()
    net.run(120)
    for host, other in ((net.hosts[0], clone), (clone, net.hosts[0])):
        reported = [change for change in host.changes if isinstance(change, DuplicateId)]
        assert reported == [DuplicateId(other.address)]
        assert host.swim.own.incarnation < (1 << 32) + 20


def test_replayed_packets_do_not_revive_a_member() -> None:
    """The packets are from the time when it was alive."""
    net = cluster(4)
    net.faults.replay = 0.5
    net.run(3)
    net.leave(net.hosts[1])
    net.crash(net.hosts[2])
    net.run(20)
    survivors = [net.hosts[0], net.hosts[3]]
    reported = [len(host.changes) for host in survivors]
    net.run(60)
    assert [len(host.changes) for host in survivors] == reported
    assert net.converged()
