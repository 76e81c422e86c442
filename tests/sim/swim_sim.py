"""Random scenarios of a small cluster, one for each seed.

``python -m tests.sim.swim_sim SEED`` prints the trace of a seed. ``... FROM TO`` runs many seeds
and prints the first that fails.
"""

from __future__ import annotations

import random
import sys
from functools import partial

from msgspec.structs import replace

from eagle_node.cluster.swim.timing import SwimTiming
from tests.sim.swim_net import Faults, Host, Net

_FAULTS_S = 8.0
"""The duration of the faults."""
_SETTLE_S = 60.0
"""All running hosts must converge within this time after the faults."""
_MILD_FAULTS = ("pause", "metadata", "restart")
_ALL_FAULTS = ("crash", "leave", "pause", "metadata", "partition", "heal", "restart")


def run_scenario(seed: int) -> Net:
    """Run the scenario of a seed. A failure has the trace and the command to repeat it."""
    rng = random.Random(f"scenario {seed}")
    net = Net(seed, timing=SwimTiming(reconnect_interval_s=4.0, push_pull_interval_s=6.0))
    try:
        is_mild = rng.random() < 0.4
        _begin(net, rng, is_mild=is_mild)
        net.faults.refusals = seed % 2 == 1
        _inject_faults(net, rng, is_mild=is_mild)
        net.heal()
        net.faults = Faults(encode=net.faults.encode)
        assert net.run(_SETTLE_S, until=net.converged), "no agreement"
        assert not (is_mild and any(host.deaths for host in net.hosts)), "a false death"
    except AssertionError as error:
        error.add_note("\n".join([*net.trace, f"python -m tests.sim.swim_sim {seed}"]))
        raise
    return net


def _begin(net: Net, rng: random.Random, *, is_mild: bool) -> None:
    net.faults = Faults(
        loss=rng.choice((0.0, 0.02, 0.05) if is_mild else (0.0, 0.05, 0.2, 0.4)),
        duplication=rng.choice((0.0, 0.1)),
        delay_s=(0.0005, rng.choice((0.001, 0.05, 0.15) if is_mild else (0.001, 0.05, 0.4))),
        replay=rng.choice((0.0, 0.1)),
        encode=rng.random() < 0.1,
    )
    hosts = [net.add() for _ in range(rng.randint(2, 5))]
    net.start(first := rng.choice(hosts))
    for host in hosts:
        if host is not first:
            other = next(each for each in hosts if each is not host)
            net.after(rng.uniform(0, 1.0), partial(net.start, host, [first, other]))


def _inject_faults(net: Net, rng: random.Random, *, is_mild: bool) -> None:
    net.run(1.2)
    end = net.now + _FAULTS_S
    for _ in range(rng.randint(1, 5)):
        net.run(rng.uniform(0, (end - net.now) / 2))
        host = rng.choice(net.hosts)
        if host.process is None:
            _restart(net, rng, host)
        elif host.swim.own.state.live:
            _inject_fault(net, rng, host, is_mild=is_mild)
    net.run(rng.uniform(0, max(0.0, end - net.now)))
    for host in net.hosts:
        if host.process is None and rng.random() < 0.5:
            _restart(net, rng, host)
    if all(host.process is None for host in net.hosts):
        _restart(net, rng, net.hosts[0])


def _inject_fault(net: Net, rng: random.Random, host: Host, *, is_mild: bool) -> None:
    match rng.choice(_MILD_FAULTS if is_mild else _ALL_FAULTS):
        case "crash":
            net.crash(host)
        case "restart":
            _restart(net, rng, host)
        case "leave" if host.waiting is None:
            net.leave(host)
        case "pause":
            net.pause(host, rng.uniform(0.3, 2.0 if is_mild else 12.0))
        case "metadata":
            meta = replace(host.swim.own.meta, zone=f"z{rng.randint(0, 99)}")
            net.record(f"{host.number} sets its zone to {meta.zone}")
            net.step(host, partial(host.swim.set_metadata, meta))
        case "partition":
            some = rng.sample(net.hosts, rng.randint(1, len(net.hosts) - 1))
            others = [each for each in net.hosts if each not in some]
            net.partition(some, others, one_way=rng.random() < 0.4)
        case "heal":
            net.heal()


def _restart(net: Net, rng: random.Random, host: Host) -> None:
    """Restart a host at the same address, with all others as join addresses."""
    net.start(host, [each for each in net.hosts if each is not host], counted=rng.random() < 0.5)


if __name__ == "__main__":
    if len(sys.argv) == 2:
        print("\n".join(run_scenario(int(sys.argv[1])).trace))
    else:
        for each in range(int(sys.argv[1]), int(sys.argv[2])):
            run_scenario(each)
