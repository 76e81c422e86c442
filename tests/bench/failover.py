"""The failover time of the leader, a seeder, a tracker and the virtual IP.

    python -m tests.bench.failover --rounds 10

Real nodes with elected roles run in network namespaces. Each round kills one holder with SIGKILL
while the others pull a blob. It measures the time until all survivors know the new holder, and the
longest stall of a pull. The limit is the lease duration, because a lease must expire before it is
granted again.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from eagle_node.cluster.raft.timing import RaftTiming
from tests.bench.report import Limit, Report, bench
from tests.support import http
from tests.support.fleet import Fleet, fleet
from tests.support.node import Node, cluster_key
from tests.support.pulls import blob_url

KINDS = ("leader", "seeder", "tracker", "vip")
VIP = "10.77.0.100/16"
POLL_S = 0.05


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Measure the start of the cluster, each kind of failover, and the stalls of pulls."""
    taken: dict[str, list[float]] = {kind: [] for kind in (*KINDS, "stall of a pull")}
    begun, blobs = time.monotonic(), options.rounds * len(KINDS)
    key = cluster_key(directory / "key")  # without one, a client gets no byte before the last
    async with fleet(directory, options.nodes, *key, "--vip", VIP, blobs=blobs) as nodes:
        await nodes.agreed()
        started_s = time.monotonic() - begun - nodes.prepared_s
        await nodes.until_voters(min(5, options.nodes - (options.nodes + 1) % 2))
        for number, digest in enumerate(nodes.blobs):
            kind = KINDS[number % len(KINDS)]
            seconds, stall_s = await _round(nodes, kind, digest)
            taken[kind].append(seconds)
            taken["stall of a pull"].append(stall_s)
    timing, result = RaftTiming(), {"usable_after_start_s": started_s}
    for kind, times in taken.items():
        result |= {f"{kind}_median_s": statistics.median(times), f"{kind}_worst_s": max(times)}
    longest = max(value for name, value in result.items() if name.endswith("_median_s"))
    return Report(
        parameters={"nodes": options.nodes, "rounds": options.rounds},
        limit=Limit("a lease that nobody renews", timing.lease_s, "s"),
        baseline={"lease_s": timing.lease_s, "election_min_s": timing.election_min_s},
        result=result,
        ratio=longest / timing.lease_s,
    )


async def _round(nodes: Fleet, kind: str, digest: str) -> tuple[float, float]:
    """Kill a holder during a pull. Return the failover time and the longest stall, in seconds."""
    if kind in ("leader", "vip"):
        await nodes.agreed()
        victim = await nodes.named(lambda status: _holders(status, kind) == {status["node"]["id"]})
    else:
        victim = await nodes.holder(kind)
    lost = (await victim.status())["node"]["id"]
    others = [node for node in nodes.nodes.values() if node is not victim]
    pulls = [asyncio.create_task(_longest_gap(node, digest)) for node in others]
    await asyncio.sleep(1.0)
    begun = time.monotonic()
    await victim.kill()
    async with asyncio.timeout(60):
        while True:
            held = [_holders(await node.status(), kind) for node in others]
            if all(each and lost not in each and each == held[0] for each in held):
                break
            await asyncio.sleep(POLL_S)
    seconds, stall_s = time.monotonic() - begun, max(await asyncio.gather(*pulls))
    await victim.start()
    await nodes.agreed()
    return seconds, stall_s


def _holders(status: Mapping[str, Any], kind: str) -> set[str]:
    """The ids of the holders, as one node knows them."""
    cluster = status["cluster"]
    if kind in ("leader", "vip"):
        return {cluster["leader"] if kind == "leader" else cluster["vip"]["holder"]} - {None}
    return {each["holder"] for each in cluster["leases"] if each["name"].startswith(kind)} - {None}


async def _longest_gap(node: Node, digest: str) -> float:
    """Pull a blob; the longest time without a byte, in seconds."""
    last, longest = time.monotonic(), 0.0
    async with (
        http.client(namespace=node.namespace) as session,
        session.get(blob_url(node, digest)) as answer,
    ):
        answer.raise_for_status()
        async for _ in answer.content.iter_any():
            now = time.monotonic()
            last, longest = now, max(longest, now - last)
    return max(longest, time.monotonic() - last)


if __name__ == "__main__":
    bench(measure, rounds=(3, "kills of each kind of holder"), nodes=(5, ""))
