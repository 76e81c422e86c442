"""Invariants of raft and of leases, over many seeds. A failing seed prints its trace."""

from __future__ import annotations

import pytest

from eagle_node.cluster.raft.timing import RaftTiming
from tests.sim.raft_sim import Faults, Simulation, run_scenario, settled

SEEDS = [range(2), pytest.param(range(2, 10), marks=pytest.mark.slow)]


@pytest.mark.parametrize("first", range(0, 100, 50))
def test_the_invariants_hold_in_every_scenario(first: int) -> None:
    """Each term has one leader, no committed entry is lost, and no lease has two holders. The
    cluster recovers when the faults end.
    """
    for seed in range(first, first + 50):
        run_scenario(seed, seconds=4.0)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(10_000, 20_000, 500))
def test_the_invariants_hold_in_longer_scenarios(first: int) -> None:
    """Each scenario lasts ten seconds."""
    for seed in range(first, first + 500):
        run_scenario(seed, seconds=10.0)


def test_the_scenarios_contain_elections_grants_and_writes() -> None:
    """A scenario without them would prove nothing."""
    sims = [run_scenario(seed) for seed in range(15, 31)]
    assert sum(sim.checks.elections for sim in sims) > 24
    assert sum(sim.checks.grants for sim in sims) > 60
    assert sum(len(sim.history) for sim in sims) > 8
    assert any("merging into cluster" in line for sim in sims for line in sim.trace)


def test_the_same_seed_gives_the_same_trace() -> None:
    assert run_scenario(7).trace == run_scenario(7).trace


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("size", [3, 5])
def test_leases_of_a_dead_leader_move_within_three_and_a_half_seconds(
    size: int, seeds: range
) -> None:
    """No connection closes. The election takes under two seconds. Live holders keep their
    leases."""
    for seed in seeds:
        sim = Simulation(seed, size=size, formed=size, faults=Faults(loss=0, fault_interval_s=1e9))
        sim.run(12.0)
        assert settled(sim) is None
        leader = sim.leaders()[0]
        survivors = [host for host in sim.hosts.values() if host is not leader]
        before = {h.candidate.node_id: _held(sim, h.candidate.node_id) for h in survivors}
        sim.kill(leader)
        sim.run(2.0)
        assert len(sim.leaders()) == 1
        sim.run(1.5)
        after = {h.candidate.node_id: _held(sim, h.candidate.node_id) for h in survivors}
        for node, leases in before.items():
            assert leases.items() <= after[node].items()
        held = [lease for leases in after.values() for lease in leases]
        assert len(held) == min(3, size - 1) + min(2, size - 1)


def test_a_dead_voter_is_replaced() -> None:
    """Another member votes after the timeout. The dead voter does not vote when it returns."""
    sim = Simulation(3, size=6, formed=5, faults=Faults(loss=0, fault_interval_s=1e9))
    sim.run(5.0)
    leader = sim.leaders()[0].node
    assert leader is not None
    assert leader.raft is not None
    voter = next(v for v in leader.raft.configuration.voters if v.member != leader.identity.member)
    dead = next(h for h in sim.hosts.values() if voter.member.startswith(h.candidate.node_id))
    sim.kill(dead)
    sim.run(sim.timing.dead_voter_timeout_s + 3.0)
    voting = leader.raft.configuration.voting
    assert len(voting) == 5
    assert voter.member not in voting
    sim.start(dead)
    sim.run(10.0)
    assert leader.raft.configuration.voting == voting
    assert dead.node is not None
    assert dead.node.raft is None


@pytest.mark.parametrize("seed", range(5))
def test_voters_that_gossip_reports_dead_are_replaced_before_the_timeout(seed: int) -> None:
    """Three of five voters crash within five seconds."""
    sim = Simulation(
        seed, size=9, formed=5, faults=Faults(loss=0, fault_interval_s=1e9), timing=RaftTiming()
    )
    sim.run(5.0)
    leader = sim.leaders()[0].node
    assert leader is not None
    assert leader.raft is not None
    others = [v for v in leader.raft.configuration.voters if v.member != leader.identity.member]
    for voter in others[:3]:
        dead = next(h for h in sim.hosts.values() if voter.member.startswith(h.candidate.node_id))
        sim.kill(dead)
        sim.run(0.8)
        sim.declare_dead(dead)
        sim.run(1.2)
    sim.run(1.0)
    voting = leader.raft.configuration.voting
    assert len(voting) == 5
    assert not {voter.member for voter in others[:3]} & set(voting)
    assert [host.node for host in sim.leaders()] == [leader]


def test_a_dead_voter_stays_if_there_is_no_spare_node() -> None:
    """It may be restarting."""
    sim = Simulation(
        3, size=5, formed=5, faults=Faults(loss=0, fault_interval_s=1e9), timing=RaftTiming()
    )
    sim.run(5.0)
    leader = sim.leaders()[0]
    dead = next(host for host in sim.hosts.values() if host is not leader)
    sim.kill(dead)
    sim.declare_dead(dead)
    sim.run(5.0)
    assert leader.node is not None
    assert leader.node.raft is not None
    assert len(leader.node.raft.configuration.voting) == 5


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("size", [2, 3, 5, 9])
def test_halves_that_started_apart_become_one_cluster(size: int, seeds: range) -> None:
    """Each half has created a cluster. After the partition they merge within two seconds."""
    for seed in seeds:
        sim = Simulation(seed, size=size, formed=0, faults=Faults(loss=0, fault_interval_s=1e9))
        sim.cut(size // 2)
        sim.run(10.0)
        assert len(sim.leaders()) == 2
        sim.mend()
        sim.run(2.0)
        assert len(sim.leaders()) == 1
        sim.run(4.0)
        assert settled(sim) is None


@pytest.mark.parametrize(("size", "formed", "lost"), [(2, 1, 1), (7, 5, 3)])
def test_a_lost_quorum_is_replaced(size: int, formed: int, lost: int) -> None:
    """After a minute the other nodes create a cluster with the same settings. If the lost voters
    return, the clusters merge.
    """
    sim = Simulation(1, size=size, formed=formed, faults=Faults(loss=0, fault_interval_s=1e9))
    sim.run(3.0)
    sim.ask(list(sim.hosts.values())[-1], "kept")
    sim.run(1.0)
    dead = list(sim.hosts.values())[:lost]
    for host in dead:
        sim.kill(host)
    sim.run(sim.timing.forget_s + 8.0)
    leader = sim.leaders()[0].node
    assert leader is not None
    assert [each.value for each in leader.state.settings] == ["kept"]
    for host in dead:
        sim.start(host)
    sim.run(12.0)
    assert settled(sim) is None


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.slow) for n in range(3, 10))]
)
def test_a_merge_survives_the_death_of_the_leader(seed: int) -> None:
    """The other nodes have a leader again after a bounded time."""
    sim = Simulation(seed, size=4, formed=0, faults=Faults(loss=0, fault_interval_s=1e9))
    sim.cut(2)
    sim.run(10.0)
    sim.mend()
    while len(leaders := sim.leaders()) == 2:
        sim.run(0.01)
    sim.kill(leaders[0])
    sim.run(sim.timing.forget_s + 8.0)
    assert len(sim.leaders()) == 1


def test_forged_clusters_change_nothing() -> None:
    """Every node gets the messages repeatedly. The leader and the leases stay the same."""
    sim = Simulation(1, size=5, formed=3, faults=Faults(loss=0, fault_interval_s=1e9))
    sim.run(8.0)
    leader, before = sim.leaders()[0], [_held(sim, node) for node in sim.hosts]
    for _ in range(50):
        for host in sim.hosts.values():
            sim.send_forged_cluster(host)
        sim.run(0.1)
    assert sim.leaders() == [leader]
    assert [_held(sim, node) for node in sim.hosts] == before


def test_idle_nodes_sleep_until_their_next_heartbeat() -> None:
    """A voter without a lease needs no timer: the leader's heartbeats wake it."""
    sim = Simulation(1, size=9, formed=5, faults=Faults(loss=0, fault_interval_s=1e9))
    sim.run(8.0)
    for host in sim.hosts.values():
        host.ticks = 0
    sim.run(10.0)
    *others, leader = sorted(host.ticks for host in sim.hosts.values())
    assert others[0] == 0
    assert others[-1] <= 17
    assert leader <= 42


def test_leases_are_renewed_and_moved_on_time_in_a_large_cluster() -> None:
    """Only nodes without a lease have the long heartbeat interval."""
    sim = Simulation(1, size=6, formed=5, faults=Faults(loss=0, fault_interval_s=1e9))
    sim.add_silent_members(1000)
    sim.run(8.0)
    assert settled(sim) is None
    holder = next(h for n, h in sim.hosts.items() if _held(sim, n) and h not in sim.leaders())
    sim.kill(holder)
    for seconds in (3.5, 3.0):
        sim.run(seconds)
        assert sum(len(_held(sim, n)) for n, host in sim.hosts.items() if host.node) == 5


def _held(sim: Simulation, node_id: str) -> dict[str, int]:
    host = next(h for h in sim.hosts.values() if h.candidate.node_id == node_id)
    assert host.node is not None
    return {name: each.epoch for name, each in host.node.held(host.clock(sim.now)).items()}
