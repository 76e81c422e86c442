"""A download from another node under a low ``--download-limit``.

    python -m tests.bench.limit --limit 300000

It measures the share of the limit that reaches the client, and the longest time without a byte.
The baseline is the same download with ``--transport bittorrent``.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from itertools import pairwise
from pathlib import Path

from tests.bench.installed import add_reader, first_node
from tests.bench.report import Limit, Report, bench
from tests.support import http
from tests.support.pulls import blob_url, pull_blob
from tests.support.site import scripted_site


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Both transports at the same time, each with its own holder."""
    ours, baseline = await asyncio.gather(
        *(_download(options, directory / each, each) for each in ("http", "bittorrent"))
    )
    return Report(
        parameters={"limit": options.limit, "seconds": options.seconds},
        limit=Limit("the download limit", options.limit, "bytes/s"),
        baseline=baseline,
        result=ours,
        ratio=1 / ours["share"],
    )


async def _download(
    options: argparse.Namespace, directory: Path, transport: str
) -> dict[str, float]:
    async with scripted_site(directory, f"--transport={transport}") as here:
        digest = here.registry.add_random(options.limit * options.seconds)
        holder = await first_node(here, "holder")
        await pull_blob(holder, digest)
        reader = await add_reader(here, holder, "reader", f"--download-limit={options.limit}")
        times = [time.monotonic()]
        async with http.client() as session, session.get(blob_url(reader, digest)) as response:
            response.raise_for_status()
            times += [time.monotonic() async for _ in response.content.iter_any()]
    return {
        "share": options.seconds / (times[-1] - times[0]),
        "longest_silence_s": max(after - before for before, after in pairwise(times)),
    }


if __name__ == "__main__":
    bench(measure, limit=(300_000, "bytes/s"), seconds=(20, "download time at the limit"))
