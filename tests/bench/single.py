"""One cold node against a direct download, on the same shaped link.

    python -m tests.bench.single --rate 100 --size 64 --rounds 5

Every round downloads the blob straight from the registry and then through a fresh node on the same
host. The ratio compares the median times. No peer holds the blob, so the node only adds overhead.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Sequence
from pathlib import Path

from tests.bench.report import Limit, Report, bench
from tests.support import http
from tests.support.images import files_image, push
from tests.support.netns import Host, network
from tests.support.node import eagle_node
from tests.support.registry import Registry, docker_registry

MIB = 1 << 20
MBIT = 1_000_000

Round = tuple[http.Download, http.Download]
"""Direct, and through a cold node."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """All rounds, on two hosts."""
    image = files_image(directory / "image", [options.size * MIB], compression=0)
    digest = image.layers[0].digest
    async with (
        network(["origin", "node"], rate=options.rate * MBIT) as net,
        docker_registry(directory / "registry", on=net["origin"]) as registry,
    ):
        await push(image, registry, "library/app")
        rounds = [
            await _round(directory / f"node-{number}", registry, net["node"], digest)
            for number in range(options.rounds)
        ]
    return _report(options.rate, rounds)


async def _round(directory: Path, registry: Registry, host: Host, digest: str) -> Round:
    path = f"/v2/library/app/blobs/{digest}"
    direct = await http.download(registry.url + path, digest=digest, namespace=host.namespace)
    async with eagle_node(*(directory, "--registry", f"docker.io={registry.url}"), on=host) as node:
        through = await http.download(
            node.proxy_url + path, digest=digest, namespace=host.namespace
        )
    return direct, through


def _report(rate: int, rounds: Sequence[Round]) -> Report:
    direct_s, node_s = (statistics.median(pair[side].seconds for pair in rounds) for side in (0, 1))
    direct_first_s, node_first_s = (
        statistics.median(pair[side].first_byte_s for pair in rounds) for side in (0, 1)
    )
    return Report(
        bench="single",
        parameters={
            "rate_mbit": rate,
            "blob_bytes": rounds[0][0].bytes,
            "rounds": len(rounds),
        },
        limit=Limit(what="direct download in the same rig, median", value=direct_s, unit="s"),
        baseline={"seconds": direct_s, "first_byte_s": direct_first_s},
        result={
            "seconds": node_s,
            "first_byte_s": node_first_s,
            "first_byte_later_s": node_first_s - direct_first_s,
            "ratios": [through.seconds / direct.seconds for direct, through in rounds],
        },
        ratio=node_s / direct_s,
        columns=["round", "direct s", "node s", "ratio", "direct first byte ms", "node's"],
        rows=[
            [
                str(number),
                *(f"{each.seconds:.3f}" for each in pair),
                f"{pair[1].seconds / pair[0].seconds:.3f}",
                *(f"{each.first_byte_s * 1000:.0f}" for each in pair),
            ]
            for number, pair in enumerate(rounds, 1)
        ],
    )


if __name__ == "__main__":
    bench(
        measure,
        rate=(100, "Mbit/s of both links"),
        size=(64, "MiB of the blob"),
        rounds=(5, ""),
    )
