"""The cost and the speed of gossip: 5 and 20 real members, 1,000 and 5,000 simulated ones.

    python -m tests.bench.gossip --seconds 15
    python -m tests.bench.gossip --nodes 0 --simulated 1000 --loss 0.1

Real members are processes in network namespaces, with a cluster key. Bytes are those sent plus
those received, without IP, UDP and TCP headers. The limit is the cost of the probes alone: a ping
and an ack each way, twice a second. ``--burn`` adds a busy thread to each real member.

A simulated host dies silently, which is the slow case: a host that refuses connections is declared
dead at once. Meanwhile another host is paused for five seconds, and must not be declared dead.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from eagle_node.cluster.swim.members import Change, MemberGone, MemberJoined
from eagle_node.cluster.swim.messages import Ack, Member, Packet, Ping, RawId, encode
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.cluster.swim.transport import OVERHEAD
from tests.bench.gossip_member import META
from tests.bench.report import Limit, Report, bench
from tests.sim.swim_net import Net
from tests.support.netns import Host, network
from tests.support.process import Process, running
from tests.support.waiting import until

_PORT = 14301
_PAUSE_S = 5.0


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Real nodes, then simulated ones."""
    result: dict[str, float] = {}
    for count in filter(None, options.nodes):
        found = await _real(directory / str(count), count, options.seconds, burn=options.burn)
        result |= {f"{name}_{count}": value for name, value in found.items()}
    for count in filter(None, options.simulated):
        gc.collect()
        gc.disable()  # each collection would visit 25 million entries
        found = _simulate(count, options)
        gc.enable()
        result |= {f"{name}_{count}": value for name, value in found.items()}
    node, nonce = RawId(bytes(16)), (1 << 64) - 1
    probe = sum(len(encode(Packet(node, each))) for each in (Ping(nonce, node), Ack(nonce)))
    probe += 2 * OVERHEAD
    floor = 2 * probe / SwimTiming().probe_interval_s
    costs = [value for name, value in result.items() if name.startswith("bytes_per_s")]
    return Report(
        parameters={"seconds": options.seconds, "burn": options.burn, "loss": options.loss},
        limit=Limit("probes alone, sent and received", floor, "bytes/s"),
        baseline={"bytes_per_s": floor},
        result=result,
        ratio=max(costs) / floor,
    )


async def _real(directory: Path, count: int, seconds: float, *, burn: bool) -> dict[str, float]:
    """Measure real nodes: idle cost, time of a join, time to detect a death."""
    names = [f"n{number}" for number in range(count + 1)]
    async with network(names) as net, AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(_node(host, number, net.hosts[0], directory, burn))
            for number, host in enumerate(net.hosts[:count])
        ]
        await _until_members(nodes, count)
        before = [_sums(node)[-1] for node in nodes]
        await asyncio.sleep(seconds)
        after = [_sums(node)[-1] for node in nodes]
        false_deaths = sum(len(_changes(node, MemberGone)) for node in nodes)
        last = _node(net.hosts[count], count, net.hosts[0], directory, burn=False)
        async with last as newcomer:
            await _until_members([*nodes, newcomer], count + 1)
            joined = [_changes(node, MemberJoined, count)[-1] for node in nodes]
            all_seen = _changes(newcomer, MemberJoined)
            started = _lines(newcomer)[0]["at"]
            killed = time.monotonic()
            await newcomer.kill()
        await _until_members(nodes, count)
        gone = [_changes(node, MemberGone, count)[-1] for node in nodes]

    def per_second(what: str) -> float:
        """The mean of all nodes."""
        pairs = zip(before, after, strict=True)
        rates = [float((b[what] - a[what]) / (b["at"] - a["at"])) for a, b in pairs]
        return statistics.mean(rates)

    return {
        "bytes_per_s": per_second("bytes"),
        "cpu_percent": 100 * per_second("cpu"),
        "join_s": max(*joined, *all_seen) - started,
        "dead_s": max(gone) - killed,
        "false_deaths": false_deaths,
    }


def _node(host: Host, number: int, first: Host, directory: Path, burn: bool) -> Any:
    argv = [sys.executable, "-m", "tests.bench.gossip_member", str(number + 1), host.address]
    argv += [str(_PORT), first.address, *(["--burn"] if burn else [])]
    return running(argv, log=directory / f"{number}.log", namespace=host.namespace)


async def _until_members(nodes: Sequence[Process], count: int) -> None:
    def all_see() -> bool:
        return all(sums and sums[-1]["members"] == count for sums in map(_sums, nodes))

    await until(all_see, what=f"{count} members in every view", timeout=60, interval=0.2)


def _lines(node: Process) -> list[dict[str, Any]]:
    return [json.loads(line) for line in node.log().splitlines() if line.startswith("{")]


def _sums(node: Process) -> list[dict[str, Any]]:
    return [row for row in _lines(node) if row["what"] == "sum"]


def _changes(node: Process, change: type[Change], number: int | None = None) -> list[float]:
    """The times at which a node saw members, or one member, join or depart."""
    rows = [row for row in _lines(node) if row["what"] == change.__name__]
    return [row["at"] for row in rows if number is None or row["node"] == number + 1]


def _simulate(count: int, options: argparse.Namespace) -> dict[str, float]:
    """Simulate an idle cluster, then a join, then a death."""
    net = Net(options.seed, checked=False)
    net.faults.loss, net.measure = options.loss, True
    hosts = net.start_cluster(count, META)
    net.run(options.seconds)
    idle_bytes = net.sent_bytes

    def seconds_until_all_know(node_id: RawId, *, is_live: bool) -> float:
        def knows(member: Member | None) -> bool:
            return member is not None and member.state.live == is_live

        began = net.now
        assert net.run(90, lambda: all(knows(host.swim.member(node_id)) for host in hosts))
        return net.now - began

    newcomer = net.add()
    net.start(newcomer, hosts[:1], meta=META)
    join_s = seconds_until_all_know(newcomer.node_id, is_live=True)
    net.pause(hosts[1], _PAUSE_S)
    net.crash(newcomer)
    dead_s = seconds_until_all_know(newcomer.node_id, is_live=False)
    net.run(2)
    gone = {node_id for host in hosts for node_id in host.deaths}
    changing_s = net.now - options.seconds
    return {
        "bytes_per_s": 2 * idle_bytes / options.seconds / count,
        "changing_bytes_per_s": 2 * (net.sent_bytes - idle_bytes) / changing_s / count,
        "join_s": join_s,
        "dead_s": dead_s,
        "false_deaths": len(gone - {newcomer.node_id}),
    }


if __name__ == "__main__":
    bench(
        measure,
        seconds=(15.0, "how long to watch each"),
        nodes=([5, 20], "real members; 0: none"),
        simulated=([1000, 5000], "simulated members; 0: none"),
        loss=(0.0, "share of the simulated datagrams that are lost"),
        seed=(1, "random seed of the simulation"),
        burn=(False, "load the machine meanwhile"),
    )
