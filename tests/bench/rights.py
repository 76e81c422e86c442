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
import json
import statistics
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from tests.bench.report import Limit, Report, bench, cpu_seconds
from tests.support import http
from tests.support.images import MANIFEST_TYPE, files_image, push
from tests.support.node import Node, eagle_node
from tests.support.origin import Behaviour, Origin, scripted_origin
from tests.support.process import Process
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob
from tests.support.registry import Credentials, Registry, docker_registry

KIB = 1 << 10
AUTH = Credentials(user="reader", password="reader")
LAYERS = 8


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Hits, then waves."""
    hits = await _hits(directory, options.hits)
    waves = await _waves(directory, sorted(options.nodes))
    fewest, most = waves[min(waves)], waves[max(waves)]
    hit_rows = [
        [name, f"{each['ms']:.2f}", f"{each['cpu_ms']:.2f}", f"{each['per_1000']:.1f}"]
        for name, each in hits.items()
    ]
    return Report(
        bench="rights",
        parameters={"hits": options.hits, "nodes": sorted(waves), "layers": LAYERS},
        limit=Limit(what=f"requests in a wave of {min(waves)}", value=fewest, unit="requests"),
        baseline={"what": "docker-registry, per hit", "ms": hits["registry"]["ms"]},
        result={"hits": hits, "wave_requests": {str(size): n for size, n in waves.items()}},
        ratio=most / fewest,
        columns=["", "ms per hit", "CPU ms", "requests"],
        rows=[*hit_rows, *([f"wave of {size}", "", "", str(n)] for size, n in waves.items())],
    )


async def _hits(directory: Path, count: int) -> dict[str, dict[str, float]]:
    image = files_image(directory / "image", [4 * KIB])
    headers = {"Authorization": AUTH.header}
    blob = image.layers[0].digest
    async with docker_registry(directory / "registry", auth=AUTH) as registry:
        await push(image, registry, REPOSITORY)
        direct = f"{registry.url}/v2/{REPOSITORY}/blobs/{blob}"
        found = {"registry": await _timed(registry, registry.process, direct, headers, count)}
        for what, flags in (
            ("remembered", ()),
            ("asked each time", ("--authorization-ttl", "0.000001")),
        ):
            at = (*registry.flags, *flags)
            async with eagle_node(directory / what.replace(" ", "-"), *at) as node:
                await pull_blob(node, blob, headers=headers)
                found[what] = await _timed(
                    registry, node.process, blob_url(node, blob), headers, count
                )
    return found


async def _timed(
    registry: Registry, server: Process, url: str, headers: Mapping[str, str], count: int
) -> dict[str, float]:
    """The median hit time on one connection, and the registry requests during the hits."""
    asked, times = len(await registry.accesses()), []
    cpu_before_s = cpu_seconds(server.pid)
    async with http.client() as session:
        for _ in range(count):
            started = time.perf_counter()
            async with session.get(url, headers=headers) as answer:
                assert answer.status == 200
                await answer.read()
            times.append(time.perf_counter() - started)
    cpu_s = cpu_seconds(server.pid) - cpu_before_s
    asked = len(await registry.accesses()) - asked
    return {
        "ms": statistics.median(times) * 1000,
        "cpu_ms": cpu_s * 1000 / count,
        "per_1000": asked * 1000 / count,
    }


async def _waves(directory: Path, sizes: Sequence[int]) -> dict[int, int]:
    async with scripted_origin() as origin, AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(eagle_node(directory / "n0", *origin.flags))]
        others = [directory / f"n{number}" for number in range(1, sizes[-1])]
        flags = (*origin.flags, *nodes[0].pins)
        nodes += await asyncio.gather(
            *(stack.enter_async_context(eagle_node(each, *flags)) for each in others)
        )
        counts = {}
        for size in sizes:
            digest, blobs = _add_image(origin, size)
            before = len(origin.requests)
            tag = f"wave-{size}"
            await asyncio.gather(*(_pull(node, tag, digest, blobs) for node in nodes[-size:]))
            counts[size] = len(origin.requests) - before
        return counts


def _add_image(origin: Origin, size: int) -> tuple[str, list[str]]:
    """Create the image for a wave of this size. Return its manifest and blob digests."""
    blobs = [origin.add_random(n * 40 * KIB + 1, seed=size) for n in range(1, LAYERS + 1)]
    layers: list[dict[str, Any]] = [
        {"mediaType": "layer", "digest": blob, "size": len(origin.content(blob))} for blob in blobs
    ]
    manifest = json.dumps({"mediaType": MANIFEST_TYPE, "layers": layers}).encode()
    digest = origin.add_manifest(f"wave-{size}", manifest)
    origin.add_manifest(digest, manifest)
    behaviour = Behaviour(headers={"Docker-Content-Digest": digest})
    origin.always(f"wave-{size}", behaviour)
    return digest, [str(blob) for blob in blobs]


async def _pull(node: Node, tag: str, digest: str, blobs: Sequence[str]) -> None:
    async with http.client() as session, session.head(manifest_url(node, tag)) as head:
        assert head.status == 200
    for reference in (tag, digest):
        await http.download(manifest_url(node, reference), digest=digest)
    await asyncio.gather(*(pull_blob(node, blob) for blob in blobs))


if __name__ == "__main__":
    bench(measure, hits=(1000, ""), nodes=([5, 20], "node counts of the waves"))
