"""A data set of many small files: one direct load, one host alone, and a wave of hosts.

The targets: one host takes at most 1.2 times as long as directly (``ratio``). For the wave the hub
gets at most 1.2 times the requests of one direct load, and sends at most 1.05 copies.

The hub answers each request after ``--latency``. ``make test-clients`` installs the client.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from tests.bench.installed import READER, joining, until_elected
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import cpu_seconds
from tests.differential.builders import outcomes_of, python_program
from tests.differential.clients import PYTHON
from tests.support.hub import Hub, running_hub
from tests.support.layers import random_bytes
from tests.support.node import ELECTED, Node, cluster_key, eagle_node
from tests.support.waiting import until

NAME = "team/data"


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Each of the three loads has new nodes and empty caches."""
    if not PYTHON.exists():
        raise SystemExit("datasets is not installed: python -m tests.differential install")
    files = {
        f"data/train-{number:05}.jsonl": json.dumps(
            {"text": random_bytes(options.size // 2, number).hex()}
        ).encode()
        for number in range(options.files)
    }
    async with running_hub() as hub:
        hub.has_xet = False
        hub.page_size = 1000
        hub.latency_s = options.latency / 1000
        hub.commit(f"datasets/{NAME}", files)
        direct = await _load(hub, directory / "direct", [hub.url], files)
        async with _cluster(hub, directory / "one", options.cluster) as nodes:
            alone = await _load_through(hub, directory / "one", nodes, nodes[-1:], files)
        result = {"alone": alone}
        if options.nodes:
            async with _cluster(hub, directory / "wave", options.nodes) as nodes:
                wave = await _load_through(hub, directory / "wave", nodes, nodes, files)
            result["wave"] = wave | {"requests_ratio": wave["requests"] / direct["requests"]}
    return Report(
        parameters={"files": options.files, "nodes": options.nodes, "latency_ms": options.latency},
        limit=Limit("one direct load", direct["seconds"], "s"),
        baseline={"alone": direct},
        result=result,
        ratio=alone["seconds"] / direct["seconds"],
    )


@asynccontextmanager
async def _cluster(hub: Hub, directory: Path, count: int) -> AsyncIterator[list[Node]]:
    """In a cluster of two, the second node is no seeder."""
    await asyncio.to_thread(directory.mkdir)
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        first = (*ELECTED, *cluster_key(directory / "key"))
        for number in range(count):
            flags = (*joining(nodes[0]), *([READER] if count == 2 else [])) if nodes else first
            node = eagle_node(directory / f"host-{number}", *hub.flags, *flags)
            nodes.append(await stack.enter_async_context(node))
        await until_elected(nodes)
        yield nodes


async def _load_through(
    hub: Hub, directory: Path, nodes: Sequence[Node], hosts: Sequence[Node], files: dict[str, bytes]
) -> dict[str, float]:
    before = sum(cpu_seconds(each.process.pid) for each in nodes)
    figures = await _load(hub, directory, [f"{each.proxy_url}/hf" for each in hosts], files)
    cpu_s = sum(cpu_seconds(each.process.pid) for each in nodes) - before
    return figures | {"node_cpu_ms_per_file": 1000 * cpu_s / len(files) / len(hosts)}


async def _load(
    hub: Hub, directory: Path, endpoints: Sequence[str], files: dict[str, bytes]
) -> dict[str, float]:
    """The seconds of the slowest client, and what the hub has done."""
    await asyncio.to_thread(directory.mkdir, exist_ok=True)
    hub.sent = 0
    hub.requests.clear()
    start = directory / "start"
    loads = []
    for number, endpoint in enumerate(endpoints):
        env = {"HF_HOME": f"{directory}/client-{number}", "HF_ENDPOINT": endpoint}
        env |= {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        env |= {"HF_DATASETS_DISABLE_PROGRESS_BARS": "1", "HF_UPDATE_DOWNLOAD_COUNTS": "0"}
        task = {"name": NAME, "start": str(start), "ready": f"{directory}/ready-{number}"}
        program = python_program(PYTHON, "timed_load")
        loads.append(asyncio.create_task(outcomes_of(program, task, env=env, timeout=3600)))
    await until(lambda: len(list(directory.glob("ready-*"))) == len(endpoints), timeout=600)
    start.touch()
    outcomes = [each["load"] for each in await asyncio.gather(*loads)]
    assert all(isinstance(each, list) and each[0] == len(files) for each in outcomes), outcomes
    return {
        "seconds": max(seconds for _, seconds in outcomes),
        "requests": len(hub.requests),
        "copies": hub.sent / sum(map(len, files.values())),
    }


if __name__ == "__main__":
    bench(
        measure,
        files=(2000, "files"),
        size=(4096, "bytes of each"),
        latency=(20, "milliseconds to the hub"),
        cluster=(2, "nodes in the cluster of the host that loads alone"),
        nodes=(8, "hosts of the wave; 0: none"),
    )
