"""Memory and CPU of an idle node.

    python -m tests.bench.idle --seconds 20
    python -m tests.bench.idle --nodes 9
    python -m tests.bench.idle --everything

The nodes have a cluster key and elect their roles. ``--everything`` starts at least three, with a
virtual IP, a blob store and webhooks. The limit is an interpreter that has only imported the
libraries that every node needs.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.bench.installed import until_elected
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import memory_mib, resident_mib
from tests.support.fleet import fleet
from tests.support.node import ELECTED, Node, cluster_key, eagle_node
from tests.support.process import running

BARE = "import aiohttp.web, signal; print('up', flush=True); signal.pause()"
VIRTUAL = "10.77.1.200/24"
"""An address in the namespaces' subnet (`tests.support.netns`)."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Measure each node. The result has the largest figures."""
    bare_mib = await _bare_mib(directory)
    async with _nodes(options, directory) as nodes:
        roles = [_roles(await node.status()) for node in nodes]
        pids = [node.process.pid for node in nodes]
        await asyncio.sleep(options.settle)
        started, before = time.monotonic(), [_usage(pid) for pid in pids]
        await asyncio.sleep(options.seconds)
        passed_s, after = time.monotonic() - started, [_usage(pid) for pid in pids]
        memory = [resident_mib(pid) for pid in pids]
        private = max(memory_mib(pid)["RssAnon"] for pid in pids)
        threads = max(len(os.listdir(f"/proc/{pid}/task")) for pid in pids)
    cpu = [60 * (b[0] - a[0]) / passed_s for a, b in zip(before, after, strict=True)]
    wake_ups = [(b[1] - a[1]) / passed_s for a, b in zip(before, after, strict=True)]
    rows = sorted(zip(cpu, wake_ups, memory, roles, strict=True), reverse=True)
    result = {"rss_mib": max(memory), "cpu_percent": max(cpu) * 100 / 60, "threads": threads}
    result["private_mib"] = private
    if len(rows) > 1:
        others = [cpu_s for cpu_s, *_, label in rows if "leader" not in label]
        result["leader_cpu_s_per_minute"] = sum(cpu) - sum(others)
        result["others_median_cpu_s_per_minute"] = statistics.median(others)
        result["others_max_cpu_s_per_minute"] = max(others)
    return Report(
        parameters={
            "seconds": options.seconds,
            "settle_s": options.settle,
            "nodes": len(rows),
            "everything": options.everything,
        },
        limit=Limit("resident memory of aiohttp imported and idle", bare_mib, "MiB"),
        baseline={"rss_mib": bare_mib},
        result=result,
        ratio=max(memory) / bare_mib,
        table=[["CPU s/minute", "wake-ups/s", "RSS MiB", "roles"], *rows],
    )


def _roles(status: Mapping[str, Any]) -> str:
    node, cluster = status["node"], status["cluster"]
    roles = [role for role in node["roles"] if role in ("seeder", "tracker")]
    if node["id"] in cluster.get("voters", ()):
        roles.insert(0, "leader" if node["id"] == cluster["leader"] else "voter")
    return ", ".join(roles) or "peer"


def _usage(pid: int) -> tuple[float, int]:
    """CPU seconds and time slices of all threads. ``schedstat`` counts nanoseconds, not ticks."""
    threads = [each.read_text().split() for each in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(each[0]) for each in threads) / 1e9, sum(int(each[2]) for each in threads)


@asynccontextmanager
async def _nodes(options: argparse.Namespace, directory: Path) -> AsyncIterator[Sequence[Node]]:
    count = max(3, options.nodes) if options.everything else options.nodes
    key = cluster_key(directory / "key")
    if count == 1:
        async with eagle_node(directory / "node", *ELECTED, *key) as node:
            await until_elected([node])
            yield [node]
        return
    flags = _all_options(directory) if options.everything else ()
    async with fleet(directory / "fleet", count, *key, *flags, blobs=1) as made:
        await made.agreed()
        await asyncio.sleep(options.settle)  # the leader adds voters one at a time
        yield list(made.nodes.values())


def _all_options(directory: Path) -> Sequence[str]:
    (directory / "storage").mkdir()
    store = f"--blob-store=file://{directory}/storage"
    return ("--vip", VIRTUAL, store, "--webhook-listen", "127.0.0.1:14304")


async def _bare_mib(directory: Path) -> float:
    """Resident memory of an interpreter with nothing but the libraries."""
    async with running([sys.executable, "-c", BARE], log=directory / "bare.log") as bare:
        await bare.until_logged("up")
        return resident_mib(bare.pid)


if __name__ == "__main__":
    bench(
        measure,
        seconds=(20.0, "how long to watch"),
        settle=(5.0, "seconds to wait before measuring"),
        nodes=(1, "of one cluster"),
        everything=(False, "three nodes with all options"),
    )
