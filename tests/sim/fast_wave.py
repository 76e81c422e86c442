"""A simulated wave in a data centre: 10 Gbit/s, 4 GiB, and some hosts at a fifth of the rate.

The tracker knows nothing of the slow hosts beforehand: every probe has reported `MAX_RATE`.
"""

from __future__ import annotations

import random

from eagle_node.peer.bandwidth_probe import MAX_RATE
from eagle_node.tracker.trees import FAST_HOP_S, FAST_LEVEL_S
from tests.sim.plan_model import Host, Network, fleet
from tests.sim.plan_sim import Simulation

FAST = Network(size=4 << 30, rate=1_250_000_000, hop_s=FAST_HOP_S, level_s=FAST_LEVEL_S)
"""A batch has at most 1 MiB, which takes 1 ms on the wire. The rest of a hop is for the CPU."""
_ONE_SLOW_IN = 40
_SLOWNESS = 5
_LIMIT = 10
"""Direct downloads after which a wave is given up."""


def fast_fleet(count: int, seed: int = 1) -> list[Host]:
    """A seeder, and ``count`` hosts that ask within 0.1 s."""
    return fleet(count, rate=MAX_RATE, within_s=0.1, seed=seed)


def last_healthy(hosts: list[Host], network: Network = FAST) -> float:
    """When the last host with the network's rate has the blob, in direct downloads."""
    healthy = [at for at, host in enumerate(hosts) if at and not (host.rate or host.upload_rate)]
    limit_s = _LIMIT * network.direct_s
    finished = Simulation(hosts, network).run(limit_s, healthy).finished
    return max(finished.get(at, limit_s) for at in healthy) / network.direct_s


def wave_with_slow_hosts(count: int, seed: int = 1, network: Network = FAST) -> float:
    """`last_healthy` of ``count`` hosts, of which one in 40 is slow."""
    hosts = fast_fleet(count, seed)
    for host in random.Random(seed).sample(hosts[1:], count // _ONE_SLOW_IN):
        host.rate = network.rate / _SLOWNESS
    return last_healthy(hosts, network)
