"""Invariants of raft and of leases, over many seeds. A failing seed prints its trace."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from eagle_node.cluster.fitness import MAX_GRACE_S
from eagle_node.cluster.raft.timing import RaftTiming
from tests.sim.raft_sim import Checks, Simulation, run_scenario
from tests.support.examples import seeds
from tests.unit.cluster.raft.builders import node

SEEDS = [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 10))]


@pytest.mark.parametrize(
    ("first", "count", "seconds"),
    [(0, 100, 4.0)]
    + [pytest.param(n, 500, 10.0, marks=pytest.mark.slow) for n in range(10_000, 20_000, 500)],
)
def test_the_invariants_hold_in_every_scenario(first: int, count: int, seconds: float) -> None:
    """Each term has one leader, no committed entry is lost, and no lease has two holders."""
    for seed in seeds(first, count):
        run_scenario(seed, seconds)


def test_the_scenarios_contain_elections_grants_and_writes() -> None:
    """A scenario without them would prove nothing."""
    sims = [run_scenario(seed) for seed in range(15, 31)]
    assert sum(len(sim.checks.leaders) for sim in sims) > 24
    assert sum(sim.checks.grants for sim in sims) > 60
    assert sum(each == "done" for sim in sims for each in sim.responses.values()) > 24
    assert any("merging into cluster" in line for sim in sims for line in sim.trace)


def test_the_same_seed_gives_the_same_trace() -> None:
    assert run_scenario(7).trace == run_scenario(7).trace


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [3, 5])
def test_leases_of_a_dead_leader_move_within_three_and_a_half_seconds(size: int, seed: int) -> None:
    """No connection closes. The election takes under two seconds. Live holders keep theirs."""
    sim = Simulation(seed, size, formed=size)
    sim.run(12.0)
    assert not sim.why_unhealthy()
    sim.kill(*sim.leaders())
    before = sim.leases()
    sim.run(2.0)
    assert len(sim.leaders()) == 1
    sim.run(1.5)
    assert before.items() <= sim.leases().items()
    assert len(sim.leases()) == min(3, size - 1) + 2 + 1


@pytest.mark.parametrize("seed", SEEDS)
def test_a_lease_survives_a_stall_of_one_second_and_moves_within_three(seed: int) -> None:
    sim = Simulation(seed, size=4, formed=3, timing=RaftTiming())
    sim.run(8.0)
    before = sim.leases()
    for host in [each for each in sim.hosts if each not in sim.leaders()]:
        sim.stall(host, 1.0)
        for _ in range(40):
            sim.run(sim.rng.uniform(0.0, 0.1))
            assert sim.leases() == before
    sim.kill(next(host for host, _ in before if host not in sim.leaders()))
    sim.run(3.0)
    assert len(sim.leases()) == len(before)


def test_a_leader_that_is_cut_off_renews_no_lease_and_completes_no_write() -> None:
    sim = Simulation(1, size=3, formed=3)
    sim.run(8.0)
    (leader,) = sim.leaders()
    assert leader.held(sim.now)
    sim.cut([leader])
    key = sim.write(leader)
    sim.run(sim.timing.lease_s)
    assert (leader.held(sim.now), sim.responses[key]) == ({}, "unknown")


def test_a_dead_voter_is_replaced_and_does_not_vote_when_it_returns() -> None:
    sim = Simulation(3, size=6, formed=5)
    sim.run(5.0)
    dead = next(host for host in sim.voters() if host not in sim.leaders())
    sim.kill(dead)
    sim.run(sim.timing.dead_voter_timeout_s + 3.0)
    assert set(sim.voters()) == set(sim.hosts) - {dead}
    sim.start(dead)
    sim.run(10.0)
    assert set(sim.voters()) == set(sim.hosts) - {dead}
    assert dead.raft is None


def test_a_voter_that_has_lost_its_log_votes_again_as_a_new_member() -> None:
    sim = Simulation(1, size=3, formed=3, timing=RaftTiming())
    sim.run(5.0)
    host = next(host for host in sim.hosts if host not in sim.leaders())
    sim.kill(host, restart_in_s=0.1)
    host.disk = None
    sim.run(5.0)
    assert not sim.why_unhealthy()
    assert host.raft is not None
    assert host.raft.is_voter(host.raft.me)


@pytest.mark.parametrize("stall_s", [1.25, 1.5, 1.75, 2.0])
def test_the_second_of_two_hosts_finds_its_leader_again_after_a_stall(stall_s: float) -> None:
    """The term stays the same, and no third host can name the leader."""
    sim = Simulation(1, size=2, formed=1, timing=RaftTiming())
    sim.run(5.0)
    leader, other = sim.hosts
    sim.stall(leader, stall_s)
    sim.run(5.0)
    key = sim.write(other)
    sim.run(1.0)
    assert key in sim.settings()


@pytest.mark.parametrize("restarts", [1, 3])
def test_a_host_follows_the_only_voter_after_that_is_restored_from_a_backup(restarts: int) -> None:
    """The voter repeats a term, or leads in a lower one."""
    sim = Simulation(1, size=2, formed=1, timing=RaftTiming())
    sim.run(5.0)
    leader, other = sim.hosts
    backup = leader.disk
    for _ in range(restarts):
        sim.kill(leader, restart_in_s=0.1)
        sim.run(5.0)
    sim.kill(leader, restart_in_s=3.0)
    leader.disk = backup
    sim.checks = Checks()  # committed entries are lost
    sim.run(8.0)
    key = sim.write(other)
    sim.run(1.0)
    assert other.node is not None
    assert other.node.client.view is not None
    assert key in other.node.client.view.state.settings


@pytest.mark.parametrize("writes", [1, 2 * RaftTiming().compact_after])
def test_a_voter_that_is_restored_from_a_backup_gets_its_entries_again(writes: int) -> None:
    sim = Simulation(1, size=3, formed=3, timing=RaftTiming())
    sim.run(5.0)
    restored, other = (host for host in sim.hosts if host not in sim.leaders())
    backup = restored.disk
    for _ in range(writes):
        sim.write(other)
        sim.run(0.2)
    sim.kill(restored, restart_in_s=0.1)
    restored.disk = backup
    sim.run(2.0)
    sim.kill(other)
    key = sim.write(restored)
    sim.run(1.0)
    assert key in sim.settings()


@pytest.mark.parametrize(
    ("seed", "size", "deaths"), [*((seed, 9, 3) for seed in range(5)), (3, 5, 1)]
)
def test_voters_that_gossip_reports_dead_are_replaced_at_once_only_by_spare_nodes(
    seed: int, size: int, deaths: int
) -> None:
    """One crashes every two seconds. Without a spare node it stays: it may be restarting."""
    sim = Simulation(seed, size, formed=5, timing=RaftTiming())
    sim.run(5.0)
    leaders = sim.leaders()
    dead = [host for host in sim.voters() if host not in leaders][:deaths]
    for host in dead:
        sim.kill(host)
        sim.run(0.8)
        sim.set_members([each for each in sim.members if each != host.candidate])
        sim.run(1.2)
    sim.run(1.0 if size > 5 else 3.0)
    assert (sim.leaders(), len(sim.voters())) == (leaders, 5)
    assert set(dead).isdisjoint(sim.voters()) is (size > 5)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("voters", "deaths"), [(3, 1), (5, 1), (5, 2)])
def test_the_last_spare_nodes_replace_the_dead_voters_and_no_live_ones(
    voters: int, deaths: int, seed: int
) -> None:
    """Of equal voters, the plan would keep those with the lowest ids, which are the dead ones."""
    sim = Simulation(seed, voters + deaths, formed=voters, timing=RaftTiming())
    sim.run(5.0)
    followers = (host for host in sim.voters() if host not in sim.leaders())
    dead = sorted(followers, key=lambda host: host.candidate.node_id)[:deaths]
    for host in dead:
        sim.kill(host)
    sim.run(0.8)
    sim.set_members([host.candidate for host in sim.hosts if host not in dead])
    sim.run(3.0)
    assert set(sim.voters()) == set(sim.hosts) - set(dead)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("deaths", [1, 2])
@pytest.mark.parametrize("spare", range(3))
def test_a_spare_node_that_does_not_get_the_log_leaves_its_place_to_another(
    spare: int, deaths: int, seed: int
) -> None:
    """Its heartbeats arrive, and gossip reports it alive."""
    sim = Simulation(seed, size=8, formed=5, timing=RaftTiming())
    sim.run(5.0)
    dead = [host for host in sim.voters() if host not in sim.leaders()][:deaths]
    cut_off = sim.hosts[5 + spare]
    cut_off.gets_log = False
    for host in dead:
        sim.kill(host)
    sim.set_members([host.candidate for host in sim.hosts if host not in dead])
    sim.run(sim.timing.dead_voter_timeout_s / 2)
    assert len(sim.voters()) == 5
    assert set(sim.voters()).isdisjoint([*dead, cut_off])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("follower", range(4))
@pytest.mark.parametrize(("size", "left"), [(5, 3), (6, 5)])
def test_a_voter_that_does_not_get_the_log_is_removed_until_it_does(
    size: int, left: int, follower: int, seed: int
) -> None:
    sim = Simulation(seed, size, formed=5, timing=RaftTiming())
    sim.run(5.0)
    cut_off = [host for host in sim.voters() if host not in sim.leaders()][follower]
    cut_off.gets_log = False
    sim.run(sim.timing.dead_voter_timeout_s + 10.0)  # it may be tried once more as a learner
    assert cut_off not in sim.voters()
    assert len(sim.voters()) == left
    assert len(sim.leases()) == 6
    cut_off.gets_log = True
    sim.run(sim.timing.dead_voter_timeout_s + 5.0)
    assert not sim.why_unhealthy()


@pytest.mark.parametrize("seed", range(5))
def test_a_learner_that_has_only_stalled_votes_soon_afterwards(seed: int) -> None:
    sim = Simulation(seed, size=3, formed=1, timing=RaftTiming())
    first = sim.hosts[0]
    while not (first.raft and first.raft.log.configuration.learners):
        sim.run(0.001)
    sim.stall(sim.hosts[1], 5.0)
    sim.run(9.0)
    assert len(sim.voters()) == 3


def test_the_leader_names_a_learner_that_does_not_get_the_log() -> None:
    sim = Simulation(1, size=3, formed=1, timing=RaftTiming())
    cut_off = sim.hosts[2]
    cut_off.gets_log = False
    sim.run(sim.timing.dead_voter_timeout_s)
    (line,) = (each for each in sim.trace if "cannot vote" in each)
    assert str(cut_off.candidate.address) in line


def test_one_spare_node_that_gets_the_log_is_found_among_many() -> None:
    """The search takes longer than the pause after which a failed one may be tried again."""
    sim = Simulation(1, size=18, formed=5, timing=RaftTiming())
    sim.run(5.0)
    dead = next(host for host in sim.voters() if host not in sim.leaders())
    for host in sim.hosts[5:-1]:
        host.gets_log = False
    sim.kill(dead)
    sim.set_members([replace(host.candidate, zone="") for host in sim.hosts if host is not dead])
    sim.run(60.0)
    assert set(sim.voters()) == {*sim.hosts[:5], sim.hosts[-1]} - {dead}


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("size", [3, 4, 5])
def test_a_growing_cluster_has_an_even_number_of_voters_only_for_a_write(
    size: int, seed: int
) -> None:
    """If one of two voters stops, the cluster has no leader for ``forget_s``."""
    sim = Simulation(seed, size, formed=1, timing=RaftTiming())
    sim.heal()
    sim.run(0.1)
    even_s = 0.0
    while sim.now < 5.0:
        sim.run(0.001)
        even_s += 0.001 * (len(sim.voters()) % 2 == 0)
    assert not sim.why_unhealthy()
    assert even_s < 0.05


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("follower", [0, 1])
def test_two_hosts_keep_their_leader_when_the_third_voter_is_removed(
    follower: int, seed: int
) -> None:
    """They go on with one voter. If the live one went first, the dead one would have to agree."""
    sim = Simulation(seed, size=3, formed=3, timing=RaftTiming())
    sim.run(5.0)
    dead = [host for host in sim.hosts if host not in sim.leaders()][follower]
    sim.kill(dead)
    sim.set_members([each for each in sim.members if each != dead.candidate])
    sim.run(sim.timing.dead_voter_timeout_s + 5.0)
    assert sim.voters() == sim.leaders()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [2, 3, 5, 9])
def test_halves_that_started_apart_merge_within_two_seconds(size: int, seed: int) -> None:
    sim = Simulation(seed, size, formed=0)
    sim.cut(sim.hosts[: size // 2])
    sim.run(10.0)
    assert len(sim.leaders()) == 2
    sim.cuts.clear()
    sim.run(2.0)
    assert len(sim.leaders()) == 1
    sim.run(4.0)
    assert not sim.why_unhealthy()


@pytest.mark.parametrize("seed", SEEDS)
def test_a_merge_survives_the_death_of_the_leader(seed: int) -> None:
    sim = Simulation(seed, size=4, formed=0)
    sim.cut(sim.hosts[:2])
    sim.run(10.0)
    sim.cuts.clear()
    while len(sim.leaders()) == 2:
        sim.run(0.01)
    sim.kill(*sim.leaders())
    sim.run(sim.timing.forget_s + 8.0)
    assert len(sim.leaders()) == 1


@pytest.mark.parametrize(("size", "formed", "lost"), [(2, 1, 1), (7, 5, 3)])
def test_a_lost_quorum_is_replaced(size: int, formed: int, lost: int) -> None:
    """The new cluster has the same settings. If the lost voters return, the clusters merge."""
    sim = Simulation(1, size, formed)
    sim.run(3.0)
    key = sim.write(sim.hosts[-1])
    sim.run(1.0)
    for host in sim.hosts[:lost]:
        sim.kill(host)
    sim.run(sim.timing.forget_s + 8.0)
    assert key in sim.settings()
    for host in sim.hosts[:lost]:
        sim.start(host)
    sim.run(12.0)
    assert not sim.why_unhealthy()


def test_forged_clusters_change_neither_leader_nor_leases() -> None:
    sim = Simulation(1, size=5, formed=3)
    sim.run(8.0)
    before = sim.leaders(), sim.leases()
    for _ in range(50):
        for host in sim.hosts:
            sim.send_forged_cluster(host)
        sim.run(0.1)
    assert (sim.leaders(), sim.leases()) == before


def test_idle_nodes_write_nothing_and_sleep_until_their_next_heartbeat() -> None:
    """A voter without a lease needs no timer: the leader's heartbeats wake it."""
    sim = Simulation(1, size=9, formed=5)
    sim.run(8.0)
    for host in sim.hosts:
        host.ticks = host.writes = 0
    sim.run(10.0)
    assert not any(host.writes for host in sim.hosts)
    *others, leader = sorted(host.ticks for host in sim.hosts)
    assert others[0] == 0
    assert others[-1] <= 17
    assert leader <= 30


def test_leases_are_renewed_and_moved_on_time_in_a_large_cluster() -> None:
    """Only nodes without a lease have the long heartbeat interval."""
    sim = Simulation(1, size=6, formed=5)
    sim.set_members([*sim.members, *map(node, range(1000, 2000))])
    sim.run(8.0)
    assert not sim.why_unhealthy()
    sim.kill(next(host for host, _ in sim.leases() if host not in sim.leaders()))
    for seconds in (3.5, 3.0):
        sim.run(seconds)
        assert len(sim.leases()) == 6


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("grace_s", [0.0, MAX_GRACE_S])
def test_with_a_grace_starved_nodes_keep_their_leader_and_leases(grace_s: float, seed: int) -> None:
    """Each node stalls again and again, for up to four seconds."""
    sim = Simulation(seed, size=6, formed=5, timing=RaftTiming())
    sim.run(8.0)
    before = sim.leaders(), sim.leases()
    sim.grace_s = grace_s
    for _ in range(60):
        for host in sim.hosts:
            sim.stall(host, sim.rng.uniform(0.0, 4.0))
        sim.run(0.5)
    sim.run(8.0)
    assert ((sim.leaders(), sim.leases()) == before) is bool(grace_s)


def test_a_holder_that_gossip_has_lost_gets_no_grace() -> None:
    sim = Simulation(1, size=6, formed=5, timing=RaftTiming())
    sim.grace_s = MAX_GRACE_S
    sim.run(8.0)
    (leader,) = sim.leaders()
    sim.kill(leader)
    sim.set_members([each for each in sim.members if each != leader.candidate])
    sim.run(3.5)
    assert len(sim.leases()) == 6
