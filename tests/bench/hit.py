"""A cached blob from our proxy against docker-registry serving the same blob.

    python -m tests.bench.hit --size 256 --rounds 5

Rounds alternate between the two servers, with one and with eight lightweight client processes. The
ratio is the registry's throughput divided by ours, for the worse client count.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path
from statistics import mean, median

from tests.bench.installed import first_node
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import fetch
from tests.support import MIB, http
from tests.support.images import files_image
from tests.support.pulls import REPOSITORY
from tests.support.site import site

CLIENTS = (1, 8)


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """The blob from the registry and from a node that has it."""
    image = files_image(directory / "image", [options.size * MIB], compression=0)
    blob = image.layers[0]
    theirs: dict[str, float] = {}
    ours: dict[str, float] = {}
    async with site(directory, image=image) as here:
        registry, path = here.registry, f"/v2/{REPOSITORY}/blobs/{blob.digest}"
        here.flags = ["--registry", f"docker.io={registry.url}"]
        node = await first_node(here, "node")
        pids = {registry.url + path: registry.process.pid, node.proxy_url + path: node.process.pid}
        for url in pids:
            await http.download(url, digest=blob.digest)
        for clients in CLIENTS:
            get = partial(fetch, clients=clients, own_session=False)
            rounds = [
                [await get(url, {"server": pid}) for url, pid in pids.items()]
                for _ in range(options.rounds)
            ]
            size = blob.size * clients
            for figures, samples in zip((theirs, ours), zip(*rounds, strict=True), strict=True):
                figures[f"bytes_per_s_{clients}"] = median(size / each.seconds for each in samples)
                cpu_s = mean(each.cpu_s["server"] for each in samples)
                figures[f"cpu_s_per_gb_{clients}"] = cpu_s / size * 1e9
    ratios = {n: theirs[f"bytes_per_s_{n}"] / ours[f"bytes_per_s_{n}"] for n in CLIENTS}
    worst = max(ratios, key=ratios.__getitem__)
    what = f"docker-registry serving the blob to {worst} client(s)"
    return Report(
        parameters={"blob_bytes": blob.size, "rounds": options.rounds, "clients": CLIENTS},
        limit=Limit(what, theirs[f"bytes_per_s_{worst}"], "bytes/s"),
        baseline={"what": "docker-registry", **theirs},
        result=ours | {f"ratio_{clients}": ratio for clients, ratio in ratios.items()},
        ratio=ratios[worst],
    )


if __name__ == "__main__":
    bench(measure, size=(256, "MiB of the blob"), rounds=(5, ""))
