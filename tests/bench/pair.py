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
import statistics
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.bench.fetching import Fetched, fetch
from tests.bench.report import Limit, Report, bench, group_cpu_seconds
from tests.support import http
from tests.support.images import Descriptor, push, random_image
from tests.support.netns import Host, network
from tests.support.node import Node, eagle_node
from tests.support.process import Process, running
from tests.support.registry import Registry, docker_registry

MIB = 1 << 20
MBIT = 1_000_000
RATE = 2500.0
"""Mbit/s that two cores sustain for two hosts and their clients, with headroom."""
NAME, REPOSITORY = "origin.test", "pair/image"
OURS, REGISTRY, FILES = "two nodes", "docker-registry", "file server"
FILES_PORT = 8000
"""Only docker-registry and the holder also listen in that namespace."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One download."""

    seconds: float
    cpu_s: Mapping[str, float]
    """By process."""
    origin_bytes: int = 0
    """Bytes that the reading node fetched from the origin."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """A plain HTTP server of the blob."""

    url: str
    """Without a path."""
    process: Process


@dataclass(frozen=True, slots=True, kw_only=True)
class Rig:
    """The servers and hosts that all rounds share."""

    directory: Path
    blob: Descriptor
    registry: Registry
    files: Server
    holder: Node
    reader: Host
    flags: tuple[str, ...]
    """Flags for both nodes."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """All rounds of all servers."""
    link = int(options.rate * MBIT) or None
    samples: dict[str, list[Sample]] = {REGISTRY: [], FILES: [], OURS: []}
    flags = tuple(shlex.split(options.flags))
    async with _rig(directory, options.size * MIB, link, flags) as rig:
        servers = {
            REGISTRY: Server(url=rig.registry.url, process=rig.registry.process),
            FILES: rig.files,
        }
        for _ in range(options.rounds):
            await asyncio.to_thread(os.sync)
            for server_name, server in servers.items():
                samples[server_name].append(await _plain(rig, server))
            samples[OURS].append(await _through_nodes(rig, hashed=options.hash))
    parameters = {
        "blob_bytes": rig.blob.size,
        "rounds": options.rounds,
        "link_bits_per_s": link,
        "client_hashes": options.hash,
        "flags": flags,
    }
    return _report(parameters, samples)


@asynccontextmanager
async def _rig(
    directory: Path, size: int, link: int | None, flags: tuple[str, ...]
) -> AsyncIterator[Rig]:
    """Registry, file server and a warm holder in one namespace, nothing in the other one."""
    image = await asyncio.to_thread(random_image, directory / "image", [size])
    blob = image.layers[0]
    async with AsyncExitStack() as stack:
        net = await stack.enter_async_context(network(["holder", "reader"], rate=link))
        host = net["holder"]
        registry = await stack.enter_async_context(docker_registry(directory / "registry", on=host))
        await push(image, registry, REPOSITORY)
        files = await stack.enter_async_context(_file_server(directory, host, image.content(blob)))
        flags = (*registry.flags, "--default-registry", NAME, *flags)
        holder = await stack.enter_async_context(eagle_node(directory / "holder", *flags, on=host))
        url = holder.proxy_url + _path(blob)
        await http.download(url, digest=blob.digest, namespace=host.namespace)
        yield Rig(
            directory=directory,
            blob=blob,
            registry=registry,
            files=files,
            holder=holder,
            reader=net["reader"],
            flags=flags,
        )


@asynccontextmanager
async def _file_server(directory: Path, host: Host, file: Path) -> AsyncIterator[Server]:
    address = f"{host.address}:{FILES_PORT}"
    argv = [sys.executable, "-m", "tests.bench.file_server", host.address, str(FILES_PORT)]
    async with running(
        [*argv, str(file)],
        log=directory / "files.log",
        namespace=host.namespace,
        ready=lambda: http.answers(f"http://{address}/", namespace=host.namespace),
    ) as process:
        yield Server(url=f"http://{address}", process=process)


async def _plain(rig: Rig, server: Server) -> Sample:
    """A download without nodes; the client hashes."""
    before = group_cpu_seconds(server.process.pid)
    url = server.url + _path(rig.blob)
    fetched = await fetch(url, hashed=True, namespace=rig.reader.namespace)
    _check(fetched, rig.blob)
    server_cpu_s = group_cpu_seconds(server.process.pid) - before
    return Sample(seconds=fetched.seconds, cpu_s={"server": server_cpu_s, "client": fetched.cpu_s})


async def _through_nodes(rig: Rig, *, hashed: bool) -> Sample:
    """Download through a fresh node, then verify its cached copy outside the timing."""
    directory, host = rig.directory / "reader", rig.reader
    async with eagle_node(directory, *rig.flags, *rig.holder.pins, on=host) as node:
        await asyncio.to_thread(_touch_memory, rig.directory / "touched", 2 * rig.blob.size)
        groups = {"holder": rig.holder.process.pid, "reader": node.process.pid}
        before = {name: group_cpu_seconds(pid) for name, pid in groups.items()}
        url = node.proxy_url + _path(rig.blob)
        fetched = await fetch(url, hashed=hashed, namespace=host.namespace)
        cpu_s = {name: group_cpu_seconds(pid) - before[name] for name, pid in groups.items()}
        origin_bytes = int((await node.status())["traffic"]["registry_bytes"])
        _check(await fetch(url, hashed=True, namespace=host.namespace), rig.blob)
    await asyncio.to_thread(shutil.rmtree, directory)
    return Sample(
        seconds=fetched.seconds,
        cpu_s={**cpu_s, "client": fetched.cpu_s},
        origin_bytes=origin_bytes,
    )


def _touch_memory(path: Path, size: int) -> None:
    """Fill ``size`` bytes of the page cache, then free them."""
    with path.open("wb") as file:
        for _ in range(size // MIB):
            file.write(bytes(MIB))
    path.unlink()


def _check(fetched: Fetched, blob: Descriptor) -> None:
    if fetched.digest != blob.digest:
        raise http.BadAnswer(f"the bytes of {fetched.digest}, not of {blob.digest}")


def _path(blob: Descriptor) -> str:
    return f"/v2/{REPOSITORY}/blobs/{blob.digest}"


def _rate(size: int, samples: Sequence[Sample]) -> float:
    """Bytes/s of the median round."""
    return size / statistics.median(sample.seconds for sample in samples)


def _by_process(size: int, samples: Sequence[Sample]) -> dict[str, float]:
    """CPU seconds per GB of each process in the median round."""
    return {
        name: statistics.median(sample.cpu_s[name] for sample in samples) / size * 1e9
        for name in samples[0].cpu_s
    }


def _cores(size: int, samples: Sequence[Sample]) -> float:
    """Cores in use during the median round."""
    return sum(_by_process(size, samples).values()) * _rate(size, samples) / 1e9


def _figures(size: int, samples: Sequence[Sample]) -> dict[str, Any]:
    by_process = _by_process(size, samples)
    return {
        "bytes_per_s": _rate(size, samples),
        "cpu_s_per_gb": sum(by_process.values()),
        "cpu_s_per_gb_by_process": by_process,
        "cores": _cores(size, samples),
        "seconds": [sample.seconds for sample in samples],
    }


def _report(parameters: Mapping[str, Any], samples: Mapping[str, Sequence[Sample]]) -> Report:
    size = parameters["blob_bytes"]
    faster = max((REGISTRY, FILES), key=lambda name: _rate(size, samples[name]))
    limit, ours = _rate(size, samples[faster]), _rate(size, samples[OURS])
    return Report(
        bench="pair",
        parameters=parameters,
        limit=Limit(
            what=f"plain download from the {faster}, the faster one, hashed by its client",
            value=limit,
            unit="bytes/s",
        ),
        baseline={
            "server": faster,
            **_figures(size, samples[faster]),
            "all": {name: _rate(size, samples[name]) for name in (REGISTRY, FILES)},
        },
        result={
            **_figures(size, samples[OURS]),
            "of_baseline": ours / limit,
            "origin_copies": max(sample.origin_bytes for sample in samples[OURS]) / size,
        },
        ratio=limit / ours,
        columns=["", "MB/s", "CPU s/GB", "cores", "of which", "all rounds, s"],
        rows=[
            [
                name,
                f"{_rate(size, each) / 1e6:.0f}",
                f"{sum(_by_process(size, each).values()):.2f}",
                f"{_cores(size, each):.2f}",
                ", ".join(f"{key} {value:.2f}" for key, value in _by_process(size, each).items()),
                " ".join(f"{sample.seconds:.2f}" for sample in each),
            ]
            for name, each in samples.items()
        ],
    )


if __name__ == "__main__":
    bench(
        measure,
        size=(2048, "MiB of the blob"),
        rounds=(3, ""),
        rate=(RATE, "Mbit/s of the link; 0: unshaped"),
        flags=("", "extra flags for both nodes, such as --cluster-key-file"),
        hash=(False, "our client hashes as well"),
    )
