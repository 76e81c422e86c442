"""Hosts download one model with the real huggingface_hub, against one direct download.

    python -m tests.bench.models --nodes 8 --rate 100 --size 512 --files 12 --large 8192

The nodes have a key and elect their roles. Times are those of ``snapshot_download``, without
the start of Python. Each node shares its client's cache. Last, one file of ``--large`` MiB passes
through two nodes whose caches hold a quarter of it.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

from tests.bench.installed import READER, joining, until_elected
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import cpu_seconds, peak_rss_mib, reset_peak_rss, resident_mib
from tests.support import MIB
from tests.support.hub import Hub, Repeated, running_hub
from tests.support.layers import random_bytes
from tests.support.model_clients import HuggingFace, sha256_of
from tests.support.netns import Network, network
from tests.support.node import ELECTED, Node, cluster_key, eagle_node
from tests.support.waiting import TimedOut, until

MODEL = "team/model"
_SMALL_FILES = {"README.md": 10_000, "config.json": 700, "vocab.txt": 230_000, "tok.json": 470_000}
_TIMED = (
    "(time := __import__('time')).sleep(max(0, {start} - time.time())) or"
    " [time.time(), hub.snapshot_download({name!r}), time.time()]"
)
_IMPORT_S = 2.0
"""Time for each client to start, so that all begin together."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """The direct download, the wave, and the large file."""
    names = [f"host-{number}" for number in range(options.nodes)]
    async with (
        network([*names, "origin"], rate=options.rate * 10**6) as net,
        running_hub(on=net["origin"]) as hub,
    ):
        size = _add_model(hub, options)
        env = {"HF_HUB_DISABLE_XET": "1"}
        client = HuggingFace(directory / "direct", hub.url, "newest", net[names[0]].namespace, env)
        (seconds,) = await _download(hub, [client])
        baseline = {"seconds": seconds, "copies": hub.sent / size, "requests": len(hub.requests)}
        hub.sent = 0
        hub.requests.clear()
        result = await _wave(directory, net, names, hub, size)
    result["requests_ratio"] = result["requests"] / baseline["requests"]
    if options.large:
        result |= await _large_file(directory / "large", options.large * MIB)
    return Report(
        parameters={"nodes": options.nodes, "rate_mbit": options.rate, "model_bytes": size},
        limit=Limit("one direct download on the same link", seconds, "s"),
        baseline=baseline,
        result=result,
        ratio=result["seconds"] / seconds,
    )


def _add_model(hub: Hub, options: argparse.Namespace) -> int:
    shards = options.files - len(_SMALL_FILES)
    sizes = {f"model-{n}.safetensors": options.size * MIB // shards for n in range(shards)}
    files = {path: random_bytes(size, path) for path, size in (sizes | _SMALL_FILES).items()}
    hub.commit(MODEL, files)
    return sum(map(len, files.values()))


async def _download(hub: Hub, clients: list[HuggingFace]) -> list[float]:
    """The seconds of each client. Their files are verified."""
    start = time.time() + _IMPORT_S * len(clients)
    call = _TIMED.format(start=start, name=MODEL)
    outcomes = await asyncio.gather(*(each.call(call, timeout=3600) for each in clients))
    repository = hub.repositories[MODEL]
    for _, snapshot, _ in outcomes:
        for file in repository.commits[repository.branches["main"]].values():
            if file.is_lfs:
                assert await asyncio.to_thread(sha256_of, Path(snapshot, file.path)) == file.etag
    return [ended - began for began, _, ended in outcomes]


async def _wave(
    directory: Path, net: Network, names: list[str], hub: Hub, size: int
) -> dict[str, Any]:
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        first = (*ELECTED, *cluster_key(directory / "key"))
        for name in names:
            cache = f"--model-cache={directory / name / 'hf'}"
            flags = (*hub.flags, cache, *(joining(nodes[0]) if nodes else first))
            node = eagle_node(directory / name, *flags, on=net[name])
            nodes.append(await stack.enter_async_context(node))
        await until_elected(nodes)
        cpu_s = sum(cpu_seconds(each.process.pid) for each in nodes)
        seconds = await _download(hub, list(map(_client, nodes)))
        cpu_s = sum(cpu_seconds(each.process.pid) for each in nodes) - cpu_s

        async def largest_disk() -> float:
            return max([await asyncio.to_thread(_disk_bytes, n.directory) for n in nodes]) / size

        async def has_one_copy() -> bool:
            return await largest_disk() < 1.02

        with suppress(TimedOut):
            await until(has_one_copy, timeout=90)
        return {
            "seconds": max(seconds),
            "copies": hub.sent / size,
            "requests": len(hub.requests),
            "disk_to_model": await largest_disk(),
            "cpu_s_per_node": cpu_s / len(nodes),
        }


async def _large_file(directory: Path, size: int) -> dict[str, float]:
    async with running_hub() as hub:
        await asyncio.to_thread(hub.commit, MODEL, {"model.safetensors": Repeated(size)})
        flags = (*hub.flags, f"--cache-size={size // 4}")
        key = cluster_key(directory.with_suffix(".key"))
        async with (
            eagle_node(directory / "seeder", *flags, *ELECTED, *key) as seeder,
            eagle_node(directory / "host", *flags, *joining(seeder), READER) as host,
        ):
            await until_elected([seeder, host])
            idle = {each.process.pid: resident_mib(each.process.pid) for each in (seeder, host)}
            for pid in idle:
                reset_peak_rss(pid)
            await _download(hub, [_client(host)])
            above = max(peak_rss_mib(pid) - before for pid, before in idle.items())
        return {"large_file_mib_above_idle": above, "large_file_copies": hub.sent / size}


def _client(node: Node) -> HuggingFace:
    return HuggingFace(node.directory / "hf", f"{node.proxy_url}/hf", namespace=node.namespace)


def _disk_bytes(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.lstat().st_blocks * 512
    return total


if __name__ == "__main__":
    bench(
        measure,
        nodes=(8, "hosts"),
        rate=(100, "Mbit/s of all links"),
        size=(512, "MiB of the weights"),
        files=(12, f"files, of which {len(_SMALL_FILES)} are small"),
        large=(8192, "MiB of the large file; 0: none"),
    )
