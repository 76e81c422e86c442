"""Memory and sockets of three nodes after many small pulls with eviction.

    python -m tests.bench.soak --pulls 3600

The baseline is the private memory (RssAnon) of the same nodes before the first pull.
"""

from __future__ import annotations

import argparse
import asyncio
from contextlib import suppress
from pathlib import Path

from tests.bench.installed import cluster
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import memory_mib
from tests.support.images import random_image
from tests.support.pulls import pull_blob
from tests.support.site import site

SIZE = 600 << 10
SETTLE_S = 22.0
"""Time for nodes to close their idle connections."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """All nodes pull the same blobs in a cycle. The blobs exceed their caches."""
    image = await asyncio.to_thread(random_image, directory / "image", [SIZE] * options.blobs)
    cache_size = str(options.blobs * SIZE * 2 // 3)
    async with site(directory, "--cache-size", cache_size, image=image) as here:
        nodes = await cluster(here, "one", "two", "three")
        pids = [node.process.pid for node in nodes]
        await asyncio.sleep(2)
        before = [memory_mib(pid)["RssAnon"] for pid in pids]
        for number in range(options.pulls):
            digest = image.layers[number % options.blobs].digest
            await asyncio.gather(*(pull_blob(node, digest) for node in nodes))
        await asyncio.sleep(SETTLE_S)
        after = [memory_mib(pid)["RssAnon"] for pid in pids]
        sockets = [_sockets(pid) for pid in pids]
    return Report(
        parameters={"pulls": options.pulls, "blobs": options.blobs},
        limit=Limit("private memory of an idle node", max(before), "MiB"),
        baseline={"private_mib": before},
        result={"private_mib": after, "sockets": sockets},
        ratio=max(after) / max(before),
    )


def _sockets(pid: int) -> int:
    count = 0
    for file in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            count += file.readlink().name.startswith("socket:")
    return count


if __name__ == "__main__":
    bench(measure, pulls=(300, "pulls per node"), blobs=(300, "distinct blobs of 600 KiB"))
