"""Random scenarios of a small cluster, one for each seed.

``python -m tests.sim.swim_sim SEED`` prints the trace of a seed. ``... FROM TO`` runs many seeds
and prints the first that fails.
"""

from __future__ import annotations

import random
import sys
from functools import partial

from msgspec.structs import replace

from eagle_node.cluster.swim.members import MemberGone
from eagle_node.cluster.swim.timing import SwimTiming
from tests.sim.swim_net import Faults, Host, Net

_FAULTS_S = 8.0
"""The duration of the faults."""
_SETTLE_S = 60.0
"""All running hosts must converge within this time after the faults."""


class ScenarioFailed(AssertionError):
    """A scenario failed. The text is its trace and the command to repeat it."""


def run_scenario(seed: int, *, verbose: bool = False) -> Net:
    """Run the scenario of a seed; raises `ScenarioFailed`."""
    rng = random.Random(f"story {seed}")
    timing = replace(SwimTiming(), reconnect_interval_s=4.0, push_pull_interval_s=6.0)
    net = Net(seed, timing=timing)
    try:
        mild = rng.random() < 0.4
        _begin(net, rng, mild=mild)
        net.faults.refusals = seed % 2 == 1
        _inject_faults(net, rng, mild=mild)
        net.heal()
        net.faults = Faults(encode=net.faults.encode)
        assert net.run(_SETTLE_S, until=net.converged), "no agreement"
        if mild:
            _assert_no_false_death(net)
    except AssertionError as error:
        net.record(f"FAILS: {error}")
        again = f"python -m tests.sim.swim_sim {seed}"
        raise ScenarioFailed("\n".join([f"seed {seed}", *net.trace, again])) from error
    if verbose:
        print("\n".join(net.trace))
    return net


def _begin(net: Net, rng: random.Random, *, mild: bool) -> None:
    net.faults = Faults(
        loss=rng.choice((0.0, 0.02, 0.05) if mild else (0.0, 0.05, 0.2, 0.4)),
        duplication=rng.choice((0.0, 0.1)),
        delay_s=(0.0005, rng.choice((0.001, 0.05, 0.15) if mild else (0.001, 0.05, 0.4))),
        replay=rng.choice((0.0, 0.1)),
        encode=rng.random() < 0.1,
    )
    hosts = [net.add() for _ in range(rng.randint(2, 5))]
    first = rng.choice(hosts)
    net.start(first)
    for host in hosts:
        if host is not first:
            others = [each for each in hosts if each is not host]
            joins = {first.number: first, **{each.number: each for each in others[:1]}}
            net.after(rng.uniform(0, 1.0), partial(net.start, host, [*joins.values()]))


def _inject_faults(net: Net, rng: random.Random, *, mild: bool) -> None:
    net.run(1.2)
    end = net.now + _FAULTS_S
    for _ in range(rng.randint(1, 5)):
        net.run(rng.uniform(0, (end - net.now) / 2))
        _inject_fault(net, rng, rng.choice(net.hosts), mild=mild)
    net.run(rng.uniform(0, max(0.0, end - net.now)))
    for host in net.hosts:
        if host.swim is None and rng.random() < 0.5:
            _restart(net, rng, host)
    if all(host.swim is None for host in net.hosts):
        _restart(net, rng, net.hosts[0])


def _inject_fault(net: Net, rng: random.Random, host: Host, *, mild: bool) -> None:
    if host.swim is None:
        _restart(net, rng, host)
        return
    if host.running.own.state != 0:
        return
    what = rng.choice(
        ("stall", "describe", "restart")
        if mild
        else ("crash", "leave", "stall", "describe", "part", "heal", "restart")
    )
    match what:
        case "crash":
            net.crash(host)
        case "restart":
            net.crash(host)
            _restart(net, rng, host)
        case "leave":
            if not host.frozen:
                net.leave(host)
        case "stall":
            net.freeze(host, rng.uniform(0.3, 2.0 if mild else 12.0))
        case "describe":
            meta = replace(host.running.own.meta, zone=f"z{rng.randint(0, 99)}")
            net.set_metadata(host, meta)
        case "part":
            some = rng.sample(net.hosts, rng.randint(1, len(net.hosts) - 1))
            others = [each for each in net.hosts if each not in some]
            net.partition(some, others, one_way=rng.random() < 0.4)
        case _:
            net.heal()


def _restart(net: Net, rng: random.Random, host: Host) -> None:
    """Restart a host at the same address, with all others as join addresses."""
    others = [each for each in net.hosts if each is not host]
    net.start(host, others, counted=rng.random() < 0.5)


def _assert_no_false_death(net: Net) -> None:
    for host in net.hosts:
        for at, change in host.changes:
            assert not isinstance(change, MemberGone), (
                f"{host.number} declared a live member dead at {at:.3f}"
            )


def main() -> None:
    """Run one seed and print its trace, or run many."""
    seeds = [int(text) for text in sys.argv[1:]]
    if len(seeds) == 2:
        for seed in range(*seeds):
            run_scenario(seed)
        print(f"{seeds[1] - seeds[0]} scenarios passed")
        return
    run_scenario(seeds[0], verbose=True)


if __name__ == "__main__":
    try:
        main()
    except ScenarioFailed as failed:
        sys.exit(str(failed))
