"""One cold node against a direct download, on the same shaped link.

    python -m tests.bench.single --rate 100 --size 64 --rounds 5

Every round downloads the blob straight from the registry and then through a fresh node on the same
host. The ratio compares the median times. No peer holds the blob, so the node only adds overhead.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
from pathlib import Path
from statistics import median

from tests.bench.installed import first_node
from tests.bench.report import Limit, Report, bench
from tests.support import MIB, http
from tests.support.images import files_image
from tests.support.pulls import REPOSITORY
from tests.support.site import site


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """All rounds, on two hosts."""
    image = files_image(directory / "image", [options.size * MIB], compression=0)
    blob, direct, through = image.layers[0], [], []
    async with site(directory, image=image, hosts=["node"], rate=options.rate * 10**6) as here:
        host = here.net["node"]
        here.flags = ["--registry", f"docker.io={here.registry.url}"]

        async def download(base: str) -> http.Download:
            url = f"{base}/v2/{REPOSITORY}/blobs/{blob.digest}"
            return await http.download(url, digest=blob.digest, namespace=host.namespace)

        for _ in range(options.rounds):
            direct.append(await download(here.registry.url))
            node = await first_node(here, "node")
            through.append(await download(node.proxy_url))
            await node.aclose()
            await asyncio.to_thread(shutil.rmtree, node.directory)
    baseline, ours = _medians(direct), _medians(through)
    return Report(
        parameters={"rate_mbit": options.rate, "blob_bytes": blob.size, "rounds": options.rounds},
        limit=Limit("direct download on the same link, median", baseline["seconds"], "s"),
        baseline=baseline,
        result={
            **ours,
            "first_byte_later_s": ours["first_byte_s"] - baseline["first_byte_s"],
            "ratios": [b.seconds / a.seconds for a, b in zip(direct, through, strict=True)],
        },
        ratio=ours["seconds"] / baseline["seconds"],
    )


def _medians(downloads: list[http.Download]) -> dict[str, float]:
    return {
        "seconds": median(each.seconds for each in downloads),
        "first_byte_s": median(each.first_byte_s for each in downloads),
    }


if __name__ == "__main__":
    bench(measure, rate=(100, "Mbit/s of both links"), size=(64, "MiB of the blob"), rounds=(5, ""))
