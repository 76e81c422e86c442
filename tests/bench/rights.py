"""The cost of authorization checks at the registry, per cache hit and per wave of pulls.

    python -m tests.bench.rights --hits 1000 --nodes 5 20

A client with a password requests a small cached private blob repeatedly, with and without the
authorization cache. The baseline is the registry itself. In a wave, all nodes pull at once, with
the requests of containerd and podman. The ratio is the number of registry requests in the largest
wave divided by that in the smallest.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections.abc import Sequence
from pathlib import Path

from tests.bench.installed import cluster, first_node
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import cpu_seconds
from tests.support import KIB, http
from tests.support.images import files_image
from tests.support.origin import Behaviour
from tests.support.process import Process
from tests.support.pulls import REPOSITORY, blob_url, pull_blob, resolve_and_pull
from tests.support.registry import USER, Registry
from tests.support.scripted_image import ScriptedImage
from tests.support.site import scripted_site, site

HEADERS = {"Authorization": USER.header}
SIZES = [number * 40 * KIB + 1 for number in range(1, 9)]
"""The layers of a wave's image."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Hits, then waves."""
    hits = await _hits(directory, options.hits)
    waves = await _waves(directory, sorted(options.nodes))
    fewest, most = waves[min(waves)], waves[max(waves)]
    return Report(
        parameters={"hits": options.hits, "nodes": sorted(waves), "layers": len(SIZES)},
        limit=Limit(f"requests in a wave of {min(waves)}", fewest, "requests"),
        baseline={"what": "docker-registry, per hit", "ms": hits["registry"]["ms"]},
        result={"hits": hits, "wave_requests": {str(size): n for size, n in waves.items()}},
        ratio=most / fewest,
    )


async def _hits(directory: Path, count: int) -> dict[str, dict[str, float]]:
    image = files_image(directory / "image", [4 * KIB])
    blob = image.layers[0].digest
    async with site(directory, image=image, auth=USER) as here:
        registry, direct = here.registry, f"{here.registry.url}/v2/{REPOSITORY}/blobs/{blob}"
        found = {"registry": await _timed(registry, registry.process, direct, count)}
        for what, *flags in (["remembered"], ["asked each time", "--authorization-ttl=0.000001"]):
            node = await first_node(here, what.replace(" ", "-"), *flags)
            await pull_blob(node, blob, headers=HEADERS)
            found[what] = await _timed(registry, node.process, blob_url(node, blob), count)
            await node.terminate()
    return found


async def _timed(registry: Registry, server: Process, url: str, count: int) -> dict[str, float]:
    """The median hit time on one connection, and the registry requests during the hits."""
    asked, times = len(await registry.accesses()), []
    cpu_before_s = cpu_seconds(server.pid)
    async with http.client() as session:
        for _ in range(count):
            started = time.perf_counter()
            async with session.get(url, headers=HEADERS) as answer:
                assert answer.status == 200
                await answer.read()
            times.append(time.perf_counter() - started)
    return {
        "ms": statistics.median(times) * 1000,
        "cpu_ms": (cpu_seconds(server.pid) - cpu_before_s) * 1000 / count,
        "per_1000": (len(await registry.accesses()) - asked) * 1000 / count,
    }


async def _waves(directory: Path, sizes: Sequence[int]) -> dict[int, int]:
    """The registry's requests, by the number of nodes that pull at once."""
    counts = {}
    async with scripted_site(directory) as here:
        origin = here.registry
        nodes = await cluster(here, *(f"n{number}" for number in range(sizes[-1])))
        for size in sizes:
            image = ScriptedImage(origin, f"wave-{size}", SIZES)
            origin.always(image.tag, Behaviour(headers={"Docker-Content-Digest": image.digest}))
            origin.requests.clear()
            pulls = (
                resolve_and_pull(n, image.tag, image.digest, image.blobs) for n in nodes[-size:]
            )
            await asyncio.gather(*pulls)
            counts[size] = len(origin.requests)
    return counts


if __name__ == "__main__":
    bench(measure, hits=(1000, ""), nodes=([5, 20], "node counts of the waves"))
