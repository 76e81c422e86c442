"""Throughput between two nodes on one link, from a warm holder to the other node's client.

    python -m tests.bench.pair --size 2048 --rounds 3
    python -m tests.bench.pair --size 2048 --rate 0

The baseline is a plain HTTP download over the same link by a client that computes the sha256. The
faster of docker-registry and a plain file server counts. Every round downloads from both, then
through a fresh node. That node verifies the blob, so its client discards the body unless ``--hash``
is given. The ratio is baseline throughput divided by ours.

Each round starts after a sync, so earlier writes do not slow it. Our download writes to memory that
was touched just before: a hypervisor reclaims memory that is idle for some seconds, and faulting it
back in costs up to five times the write. The baseline writes nothing. Unlike two real hosts, all
processes share the cores. The table shows how many are in use.

The minimum is 0.4 of the baseline, and the target is 0.6. The link is shaped to a rate that two
cores sustain for both hosts, so the machine does not limit the result. ``--rate 0`` disables
shaping.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

from tests.bench.installed import add_reader, first_node
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import Fetched, fetch, touch_memory
from tests.support import MIB, http
from tests.support.images import Descriptor, push, random_image
from tests.support.netns import network
from tests.support.node import Node
from tests.support.process import running
from tests.support.pulls import REPOSITORY, blob_url, pull_blob, traffic
from tests.support.registry import Registry, docker_registry
from tests.support.site import Site

RATE = 2500.0
"""Mbit/s that two cores sustain for two hosts and their clients, with headroom."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Registry, file server and a warm holder are on one host, the clients on the other."""
    link, flags = int(options.rate * 10**6) or None, shlex.split(options.flags)
    image = await asyncio.to_thread(random_image, directory / "image", [options.size * MIB])
    blob, rounds = image.layers[0], []
    plain: dict[str, list[Fetched]] = {"docker-registry": [], "file server": []}
    async with (
        network(["holder", "reader"], rate=link) as net,
        docker_registry(directory / "registry", on=net["holder"]) as registry,
        AsyncExitStack() as stack,
    ):
        await push(image, registry, REPOSITORY)
        here, host = Site(directory, registry, flags, stack, net), net["holder"]
        files_url, script = f"http://{host.address}:8000", "tests.bench.file_server"
        file_server = running(
            [sys.executable, "-m", script, host.address, "8000", str(image.content(blob))],
            log=directory / "files.log",
            namespace=host.namespace,
            ready=lambda: http.answers(files_url, namespace=host.namespace),
        )
        servers = {registry.url: registry.process, files_url: await here.enter(file_server)}
        holder, reader = await first_node(here, "holder"), net["reader"].namespace
        await pull_blob(holder, blob.digest)
        for _ in range(options.rounds):
            await asyncio.to_thread(os.sync)
            for samples, (base, process) in zip(plain.values(), servers.items(), strict=True):
                url, pids = f"{base}/v2/{REPOSITORY}/blobs/{blob.digest}", {"server": process.pid}
                samples.append(await fetch(url, pids, digest=blob.digest, namespace=reader))
            rounds.append(await _through_nodes(here, holder, blob, hashed=options.hash))
    theirs = {name: _figures(blob.size, samples) for name, samples in plain.items()}
    rates = {name: figures["bytes_per_s"] for name, figures in theirs.items()}
    faster, ours = max(rates, key=rates.__getitem__), _figures(blob.size, [r for r, _ in rounds])
    what = f"plain download from the {faster}, the faster one, hashed by its client"
    return Report(
        parameters={
            "blob_bytes": blob.size,
            "rounds": options.rounds,
            "link_bits_per_s": link,
            "client_hashes": options.hash,
            "flags": flags,
        },
        limit=Limit(what, rates[faster], "bytes/s"),
        baseline={"server": faster, **theirs[faster], "all": rates},
        result={
            **ours,
            "of_baseline": ours["bytes_per_s"] / rates[faster],
            "origin_copies": max(origin_bytes for _, origin_bytes in rounds) / blob.size,
        },
        ratio=rates[faster] / ours["bytes_per_s"],
    )


async def _through_nodes(
    here: Site[Registry], holder: Node, blob: Descriptor, *, hashed: bool
) -> tuple[Fetched, int]:
    """A download through a fresh node, and its bytes from the registry.

    The cached copy is verified outside the timing.
    """
    node = await add_reader(here, holder, "reader")
    await asyncio.to_thread(touch_memory, here.directory / "touched", 2 * blob.size)
    url, digest = blob_url(node, blob.digest), blob.digest if hashed else None
    pids = {"holder": holder.process.pid, "reader": node.process.pid}
    fetched = await fetch(url, pids, digest=digest, namespace=node.namespace)
    origin_bytes = (await traffic(node))["registry_bytes"]
    await fetch(url, {}, digest=blob.digest, namespace=node.namespace)
    await node.aclose()
    await asyncio.to_thread(shutil.rmtree, node.directory)
    return fetched, origin_bytes


def _figures(size: int, samples: Sequence[Fetched]) -> dict[str, Any]:
    """The medians of all rounds."""
    rate = size / median(each.seconds for each in samples)
    by_process = {
        name: median(each.cpu_s[name] for each in samples) / size * 1e9 for name in samples[0].cpu_s
    }
    return {
        "bytes_per_s": rate,
        "cpu_s_per_gb": sum(by_process.values()),
        "cpu_s_per_gb_by_process": by_process,
        "cores": sum(by_process.values()) * rate / 1e9,
        "seconds": [each.seconds for each in samples],
    }


if __name__ == "__main__":
    bench(
        measure,
        size=(2048, "MiB of the blob"),
        rounds=(3, ""),
        rate=(RATE, "Mbit/s of the link; 0: unshaped"),
        flags=("", "extra flags for both nodes"),
        hash=(False, "our client hashes as well"),
    )
