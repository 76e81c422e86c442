"""Seeders and trackers while a thousand hosts start to pull the realistic image.

    python -m tests.bench.crowd --hosts 1000

They are real nodes with a cluster key and elected roles. The hosts are those of
`tests.support.crowd`: they make the calls, but do not gossip, and transfer no large layers. The
baseline is the same with ten hosts. ``--pull`` chooses what each host wants:

    image    all blobs
    lazy     sixteen ranges of the largest layer, in the same order
    shards   four small ranges of the largest layer, which no other host reads
    window   the largest layer, which exceeds the seeder's cache; a real node then pulls it

All hosts share one process, which is enough to keep one seeder and one tracker busy. With more of
those, the hosts stall in their own handshakes, and the nodes end some.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import resource
import sys
import threading
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from http.client import HTTPConnection
from itertools import starmap
from pathlib import Path
from random import Random
from statistics import quantiles

from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background, map_concurrently
from eagle_node.common.threads import start_thread
from tests.bench.fast_figures import REALISTIC_LAYERS, Images
from tests.bench.installed import joining
from tests.bench.layout_registry import layout_registry
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import cpu_seconds, peak_rss_mib
from tests.support import MIB, http
from tests.support.crowd import CrowdHost, Tally, crowd
from tests.support.images import Descriptor, Image
from tests.support.netns import network
from tests.support.node import EAGLE_NODE, ELECTED, UNMEASURED, Node, cluster_key
from tests.support.pulls import pull_blob
from tests.support.registry import Registry
from tests.support.site import Site

FEW_HOSTS = 10
_PROBE_S = 0.2
_PULLS = ("image", "lazy", "shards", "window")
_RANGES = [ByteRange(start, start + MIB) for start in range(0, 128 * MIB, 8 * MIB)]
_SHARDS = 4
_SHARD_SIZE = 32 << 10
_SMALL_CACHE = "--cache-size=96MiB"


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """A few hosts, and many."""
    if options.pull not in _PULLS:
        raise SystemExit(f"--pull: {options.pull!r} is none of {', '.join(_PULLS)}")
    if options.pull != "image" and options.seeders > 1:
        raise SystemExit(f"--pull {options.pull} has one layer, and so needs --seeders 1")
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    logging.disable()  # the hosts' failures are counted instead
    gc.disable()  # a collection would stop all hosts at once
    (image,) = await Images(directory / "images").of_files(REALISTIC_LAYERS)
    few = await _measure(FEW_HOSTS, image, options, directory / "few")
    many = await _measure(options.hosts, image, options, directory / "many")
    size = {
        "image": image.size,
        "lazy": sum(each.length for each in _RANGES),
        "shards": options.hosts * _SHARDS * _SHARD_SIZE,
        "window": _largest_layer(image).size,
    }[options.pull]
    return Report(
        parameters={
            "pull": options.pull,
            "hosts": options.hosts,
            "seeders": options.seeders,
            "trackers": options.trackers,
        },
        limit=Limit("one copy on the origin's link", 8e-6 * size / options.rate, "s"),
        baseline={"what": f"{FEW_HOSTS} hosts", **few},
        result=many,
        ratio=many["last_host_s"] / few["last_host_s"],
    )


async def _measure(
    count: int, image: Image, options: argparse.Namespace, directory: Path
) -> dict[str, float]:
    await asyncio.to_thread(directory.mkdir)
    names = [f"n{number}" for number in range(options.seeders + options.trackers)]
    async with (
        network(["origin", "crowd", *names]) as net,
        layout_registry({"latest": image}, on=net["origin"], log=directory / "log") as registry,
        AsyncExitStack() as stack,
    ):
        here = Site(directory, registry, [UNMEASURED], stack, net)
        seeders, trackers = await _cluster(here, names, options)
        await net.shape("origin", int(options.rate * 1e6))
        for name in names:
            await net.shape(name, int(options.link * 1e6))
        tally = Tally()
        hosts = await here.enter(crowd(count, net, trackers, tally))
        figures: dict[str, float] = {}
        async with (
            _watched("tracker", trackers, figures),
            _watched("seeder", seeders, figures),
            background(_wave(hosts, seeders, image, options), name="wave") as wave,
        ):
            if options.pull == "window":
                await tally.until_answered(count)
                await pull_blob(trackers[0], _largest_layer(image).digest)
            figures |= await wave
    for error, times in tally.failures.most_common(5):
        print(f"{times} calls have failed: {error}", file=sys.stderr)
    for name, waits_s in (("header", tally.header_waits_s), ("first_plan", tally.plan_waits_s)):
        if waits_s:
            figures[f"{name}_p99_s"] = quantiles(waits_s, n=100, method="inclusive")[-1]
    return figures | {"failed_calls": tally.failures.total()}


def _largest_layer(image: Image) -> Descriptor:
    return max(image.layers, key=lambda each: each.size)


async def _cluster(
    here: Site[Registry], names: Sequence[str], options: argparse.Namespace
) -> tuple[list[Node], list[Node]]:
    """The elected seeders and trackers. As in a large cluster, no node is both."""
    start = partial(here.node, program=[options.program] if options.program else EAGLE_NODE)
    key = cluster_key(here.directory / "key")
    cache = [_SMALL_CACHE] if options.pull == "window" else []
    first = await start(names[0], *ELECTED, *key, *cache, "--exclude-role=tracker")
    await first.until_status(lambda status: status["cluster"]["leases"])
    async with http.client(namespace=first.namespace) as session:
        for name in ("seeders", "trackers"):
            setting = {"key": name, "value": str(getattr(options, name))}
            await session.post(f"{first.api_url}/v1/settings", json=setting, raise_for_status=True)

    async def add(name: str, role: str, excluded: str) -> Node:
        node = await start(name, *joining(first), f"--exclude-role={excluded}")
        await node.until_status(lambda status: role in status["node"]["roles"])
        return node

    trackers = [await add(name, "tracker", "seeder") for name in names[options.seeders :]]
    seeders = [await add(name, "seeder", "tracker") for name in names[1 : options.seeders]]
    return [first, *seeders], trackers


async def _wave(
    hosts: Sequence[CrowdHost], seeders: Sequence[Node], image: Image, options: argparse.Namespace
) -> dict[str, float]:
    """If the hosts' CPU time is near the wave's time, they set its pace."""
    layer = _largest_layer(image)
    starts = range(0, layer.size - _SHARD_SIZE, _SHARD_SIZE)
    chosen = Random(0).sample(starts, min(len(starts), _SHARDS * len(hosts)))
    shards = [ByteRange(start, start + _SHARD_SIZE) for start in chosen]

    async def pull(number: int, host: CrowdHost) -> None:
        await asyncio.sleep(options.spread * number / len(hosts))
        if options.pull in ("lazy", "shards"):
            ranges = _RANGES if options.pull == "lazy" else shards[number :: len(hosts)]
            fetch = partial(host.fetch_range, seeders[0], layer)
            await map_concurrently(fetch, ranges, limit=options.at_once)
        elif options.pull == "window":
            await host.fetch(seeders[0], layer, has_plan=False)
        else:
            await host.pull(seeders, image, at_once=options.at_once)

    cpu_before_s = time.process_time()
    began = time.monotonic()
    await asyncio.gather(*starmap(pull, enumerate(hosts)))
    return {
        "last_host_s": time.monotonic() - began,
        "hosts_cpu_s": time.process_time() - cpu_before_s,
    }


@asynccontextmanager
async def _watched(
    role: str, nodes: Sequence[Node], figures: dict[str, float]
) -> AsyncIterator[None]:
    """Add to ``figures`` the most that the block costs one of ``nodes``."""
    before = {each.process.pid: cpu_seconds(each.process.pid) for each in nodes}
    stop = threading.Event()
    probes = [start_thread(_slowest_probe_s, each, stop) for each in nodes]
    try:
        yield
    finally:
        stop.set()
    figures[f"{role}_cpu_s"] = max(cpu_seconds(pid) - before[pid] for pid in before)
    figures[f"{role}_peak_mib"] = max(map(peak_rss_mib, before))
    figures[f"{role}_slowest_probe_s"] = max(await asyncio.gather(*probes))


def _slowest_probe_s(node: Node, stop: threading.Event) -> float:
    """The longest wait for ``/healthz``. Gossip and leases wait for the same event loop."""
    slowest_s = 0.0
    connection = HTTPConnection("127.0.0.1", node.port("api"))
    with http.entered(node.namespace), closing(connection):
        while not stop.wait(_PROBE_S):
            began = time.monotonic()
            connection.request("GET", "/healthz")
            connection.getresponse().read()
            slowest_s = max(slowest_s, time.monotonic() - began)
    return slowest_s


if __name__ == "__main__":
    bench(
        measure,
        hosts=(1000, ""),
        pull=("image", ", ".join(_PULLS)),
        seeders=(1, ""),
        trackers=(1, ""),
        link=(1000.0, "Mbit/s of each real node's link"),
        spread=(5.0, "seconds within which they start"),
        at_once=(3, "blobs or ranges of each host"),
        rate=(50.0, "Mbit/s of the origin's link"),
        program=("", "another eagle-node to measure"),
    )
