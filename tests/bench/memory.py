"""A node's memory use for a large cold blob.

    python -m tests.bench.memory --size 2048

A client fetches the blob from docker-registry through one node. The result is the peak resident
memory (``VmHWM``, reset first) above idle. The page cache counts only where the node maps it.
Anonymous memory is also reported.
"""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path

from tests.bench.installed import first_node
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import fetch, memory_mib, peak_rss_mib, reset_peak_rss
from tests.support import MIB
from tests.support.images import random_image
from tests.support.pulls import blob_url
from tests.support.site import site

ALLOWED_MIB = 64.0
SAMPLE_S = 0.05
"""Seconds between samples of anonymous memory."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """One blob through one node."""
    image = await asyncio.to_thread(random_image, directory / "image", [options.size * MIB])
    blob = image.layers[0]
    async with site(directory, image=image) as here, asyncio.TaskGroup() as group:
        node = await first_node(here, "node")
        await asyncio.sleep(options.settle)
        reset_peak_rss(pid := node.process.pid)
        idle = memory_mib(pid)
        anonymous, url = idle["RssAnon"], blob_url(node, blob.digest)
        fetching = group.create_task(fetch(url, {"node": pid}, digest=blob.digest))
        while not fetching.done():
            await asyncio.wait([fetching], timeout=SAMPLE_S)
            anonymous = max(anonymous, memory_mib(pid)["RssAnon"])
        fetched, peak = fetching.result(), peak_rss_mib(pid)
    return Report(
        parameters={"blob_bytes": blob.size, "settle_s": options.settle},
        limit=Limit("allowed peak resident memory above idle", ALLOWED_MIB, "MiB"),
        baseline={"what": "the same node, idle", "rss_mib": idle["VmRSS"]},
        result={
            "peak_rss_mib": peak,
            "above_idle_mib": peak - idle["VmRSS"],
            "anonymous_above_idle_mib": anonymous - idle["RssAnon"],
            "seconds": fetched.seconds,
            "cpu_s_per_gb": fetched.cpu_s["node"] / blob.size * 1e9,
        },
        ratio=(peak - idle["VmRSS"]) / ALLOWED_MIB,
    )


if __name__ == "__main__":
    bench(measure, size=(2048, "MiB of the blob"), settle=(5.0, "seconds to wait before measuring"))
