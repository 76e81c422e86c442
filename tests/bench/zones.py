"""Three zones with thin lines between them pull the realistic image; the registry is in zone a.

The targets: at most 1.05 copies on each border that must be crossed, and 0.02 on the others. The
hosts beside the registry take at most 1.15 times a direct pull (``ratio``).

Each wave has a new cluster, with a key and elected roles, that has never heard of the registry. A
border is a zone's link to the others, in one direction. The zones form a chain, so the first of the
remote zones also sends one copy.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from tests.bench.fast_figures import REALISTIC_LAYERS, Images
from tests.bench.installed import first_node, joining, until_elected
from tests.bench.layout_registry import layout_registry
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import until_idle
from tests.bench.wave_run import Client
from tests.bench.wave_scenario import MBIT, Pull
from tests.support import MIB
from tests.support.clients.containerd import containerd
from tests.support.clients.route import Route
from tests.support.images import Image
from tests.support.netns import Host, Network, network
from tests.support.node import Node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY
from tests.support.registry import Registry
from tests.support.site import Site

ZONES = ("a", "b", "c")
WAVES = {"near": ("a",), "all": ZONES}
"""The zones that pull."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """The direct pull, and then each wave."""
    sizes = [size if size <= MIB else int(size * options.scale) for size in REALISTIC_LAYERS]
    (image,) = await Images(directory).of_files(sizes)
    names = {zone: [f"{zone}{number}" for number in range(options.hosts)] for zone in ZONES}
    names["a"].append("origin")
    log = directory / "registry.log"
    async with (
        network(names, rate=options.rate * MBIT, border_rtt_ms=options.rtt) as net,
        layout_registry({"latest": image}, on=net["origin"], log=log) as registry,
    ):
        for zone in ZONES if options.border else ():
            await net.shape(f"zone:{zone}", options.border * MBIT)
        (direct_s,) = await _pull(directory / "direct", image, {net["a0"]: registry.address})
        result = {}
        for wave in options.waves:
            async with AsyncExitStack() as stack:
                site = Site(directory / wave, registry, ("--default-registry", NAME), stack, net)
                result[wave] = await _wave(site, image, WAVES[wave], direct_s)
    return Report(
        parameters={
            name: getattr(options, name) for name in ("hosts", "rate", "border", "rtt", "scale")
        },
        limit=Limit("one direct pull", direct_s, "s"),
        baseline={wave: {"last_s": {"a": direct_s}} for wave in result},
        result=result,
        ratio=max(each["last_s"]["a"] for each in result.values()) / direct_s,
    )


async def _wave(
    site: Site[Registry], image: Image, pulling: Sequence[str], direct_s: float
) -> dict[str, Any]:
    net = site.net
    nodes = await _cluster(site)
    seeders = [h.zone for h, n in nodes.items() if "seeder" in (await n.status())["node"]["roles"]]
    pullers = {host: node.proxy_address for host, node in nodes.items() if host.zone in pulling}
    before = await net.traffic()
    seconds = dict(zip(pullers, await _pull(site.directory, image, pullers), strict=True))
    after = await net.traffic()
    received = {
        name: (after[name].received_payload - before[name].received_payload) / image.size
        for name in after
    }
    fetched = [(await node.status())["traffic"]["registry_bytes"] for node in nodes.values()]
    last_s = {zone: max(s for host, s in seconds.items() if host.zone == zone) for zone in pulling}
    return {
        "elected_seeders_in": seeders,
        "last_s": last_s,
        "last_in_a_to_direct": last_s["a"] / direct_s,
        "copies_into": {zone: received[f"zone:{zone}"] for zone in ZONES},
        "origin_copies": sum(fetched) / image.size,
    }


async def _cluster(site: Site[Registry]) -> dict[Host, Node]:
    """The hosts of zone a start last, so the elected seeders are elsewhere."""
    first, *others = _node_hosts(site.net)
    nodes = {first: await first_node(site, first.name, f"--zone={first.zone}")}
    for host in others:
        nodes[host] = await site.node(host.name, *joining(nodes[first]), f"--zone={host.zone}")
    await until_elected(list(nodes.values()))
    await until_idle([node.process.pid for node in nodes.values()])
    return nodes


def _node_hosts(net: Network) -> list[Host]:
    return [host for host in reversed(net.hosts) if host.name != "origin"]


async def _pull(directory: Path, image: Image, mirrors: Mapping[Host, str]) -> list[float]:
    """The seconds that containerd needs on each host. They all begin at once."""
    async with AsyncExitStack() as stack:
        clients = []
        for host, mirror in mirrors.items():
            route = Route(name=NAME, mirror=mirror)
            started = containerd(directory / host.name / "client", route, namespace=host.namespace)
            daemon = await stack.enter_async_context(started)
            clients.append(Client({REPOSITORY: image}, mirror, host.namespace, daemon, False))
        pulls = [Pull(node=host.name) for host in mirrors]
        began = time.monotonic()
        await asyncio.gather(*(c.pull(p, began) for c, p in zip(clients, pulls, strict=True)))
        for client in clients:
            await client.verify()
    return [each.finished or 0.0 for each in pulls]


if __name__ == "__main__":
    bench(
        measure,
        hosts=(2, "hosts in each zone"),
        rate=(100, "Mbit/s of each host's link"),
        border=(20, "Mbit/s of each zone's link to the others; 0: not shaped"),
        rtt=(40, "milliseconds of a round trip between two zones"),
        scale=(1.0, "factor for the layers above 1 MiB"),
        waves=(list(WAVES), "near: only zone a pulls; all: every host does"),
    )
