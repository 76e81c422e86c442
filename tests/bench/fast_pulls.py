"""The rows of `tests.bench.fast` with one or two nodes: CPU per byte, and the time of one pull."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from tests.bench.fast_figures import MAX_LOOP_TO_C, Figure, Trial, memory_figure
from tests.bench.fast_hosts import Cpu, Hosts, TlsCost, cpu_of, hosts
from tests.bench.usage import fetch, until_idle
from tests.support import MIB
from tests.support.clients.containerd import PARALLEL_RANGES, Containerd, containerd
from tests.support.clients.route import OFFLINE, Route
from tests.support.go_program import CONTAINERDS, CTR
from tests.support.node import Node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, blob_url, pull_blob, pull_image, traffic

CONNECTION_RATE = 10_000_000
"""Bytes/s of each connection to the limited registry."""
SMALL_LAYER = 3_000_320
"""3 MB, in whole tar blocks."""
SMALL_IMAGES = 20
REFERENCE = f"{NAME}/{REPOSITORY}:latest"


async def cpu(trial: Trial) -> list[Figure]:
    """CPU s/GB of each role and of its event loop. The clients discard the body.

    A node that sends or receives over TLS may use what a thread needs for that, in addition.
    """
    async with hosts(trial, trial.size(512)) as here:
        gb = here.blob.size / 1e9
        await here.prepare_memory(1)
        before = await here.plain_client()
        used = await _cpu_by_role(here)
        tls = await here.tls_cost() if trial.key_flags else TlsCost(0.0, 0.0)
        await here.prepare_memory(1)
        after = await here.plain_client()
    h = (before.hashing_s + after.hashing_s) / 2 / gb
    c = (before.cpu_s["client"] + after.cpu_s["client"]) / 2 / gb - h
    figures = [Figure("H, s/GB", h), Figure("C, s/GB", c)]
    if trial.key_flags:
        figures += [
            Figure("TLS sendall, s/GB", tls.send_s / gb),
            Figure("TLS recv_into, s/GB", tls.receive_s / gb),
            Figure("upload to TLS sendall", used["holder"].total_s / tls.send_s, at_most=1.3),
        ]
    tls_s = {
        "seeder": 0.0,
        "reader of a holder": tls.receive_s,
        "remote seeder": tls.send_s,
        "reader of a seeder": tls.receive_s,
    }
    for role, extra_s in tls_s.items():
        limit = 1.15 * h + 2 * c + extra_s / gb
        figures.append(Figure(f"{role}, s/GB", used[role].total_s / gb, at_most=limit))
    figures.append(Figure("holder, s/GB", used["holder"].total_s / gb))
    for role, each in used.items():
        figures.append(Figure(f"loop of {role}, s/GB", each.loop_s / gb, at_most=MAX_LOOP_TO_C * c))
    return [*figures, memory_figure(here.peaks_mib)]


async def pair(trial: Trial) -> list[Figure]:
    """The rate from a warm holder through a reader, whose client discards the verified bytes."""
    async with hosts(trial, trial.size(1024)) as here, here.pair() as (holder, reader):
        await _discard(here, holder)
        await until_idle([holder.process.pid])
        await here.prepare_memory(1)
        plain = await here.plain_client()
        await here.prepare_memory(1)
        seconds = await _discard(here, reader)
        await _verify(here, reader)
    return [
        Figure("plain client, MB/s", here.blob.size / plain.seconds / 1e6),
        Figure("rate to it", plain.seconds / seconds, at_least=0.7 if trial.key_flags else 0.85),
        memory_figure(here.peaks_mib),
    ]


async def cold(trial: Trial) -> list[Figure]:
    """``ctr content fetch`` through one cold node, from a registry without a limit."""

    async def timed_fetch(here: Hosts, address: str) -> float:
        async with _containerd(trial, here, address) as client:
            await here.prepare_memory(2)
            started = time.monotonic()
            await client.fetch(REFERENCE)
            return time.monotonic() - started

    async with hosts(trial, trial.size(512)) as here:
        direct_s = await timed_fetch(here, here.registry.address)
        async with here.node("reader") as node:
            seconds = await timed_fetch(here, node.proxy_address)
    return _time_figures(here, seconds, direct_s, at_most=1.2)


async def limited(trial: Trial) -> list[Figure]:
    """A plain client behind a remote seeder, from a registry that limits each connection."""
    async with hosts(trial, trial.size(512), connection_rate=CONNECTION_RATE) as here:
        if "direct_s" not in trial.shared:
            await here.prepare_memory(1)
            trial.shared["direct_s"] = (await here.plain_client()).seconds
        async with here.pair() as (_, reader):
            await here.prepare_memory(3)
            through = await here.plain_client(blob_url(reader, here.blob.digest))
    return _time_figures(here, through.seconds, trial.shared["direct_s"], at_most=0.25)


async def ranges(trial: Trial) -> list[Figure]:
    """As `limited`, but the client is containerd with 8 parallel ranges of 8 MiB.

    The first run builds containerd and ``ctr``, which needs Go and takes minutes.
    """
    programs = [await asyncio.to_thread(each.build) for each in (CONTAINERDS[CTR.version], CTR)]
    path = os.pathsep.join([*(str(each.parent) for each in programs), os.environ["PATH"]])
    settings = PARALLEL_RANGES.format(count=8, size=8 * MIB)

    async def timed_transfer(here: Hosts, address: str) -> float:
        async with _containerd(trial, here, address, {**OFFLINE, "PATH": path}, settings) as client:
            await here.prepare_memory(3)
            started = time.monotonic()
            await client.transfer(REFERENCE)
            return time.monotonic() - started

    async with hosts(trial, trial.size(512), connection_rate=CONNECTION_RATE) as here:
        direct_s = await timed_transfer(here, here.registry.address)
        async with here.pair() as (_, reader):
            seconds = await timed_transfer(here, reader.proxy_address)
    return _time_figures(here, seconds, direct_s, at_most=1.2)


async def small(trial: Trial) -> list[Figure]:
    """CPU of both nodes for a cold image of 3 MB. An uncounted first pull warms the processes."""
    count = max(1, round(SMALL_IMAGES * trial.scale))
    async with hosts(trial, SMALL_LAYER, images=1 + count) as here, here.pair() as nodes:
        _, reader = nodes
        pulls = [
            await cpu_of(nodes, pull_image(reader, image, tag=tag))
            for tag, image in here.images.items()
        ]
    seeder_ms = sum(seeder.total_s for seeder, _ in pulls[1:]) / count * 1000
    reader_ms = sum(reader.total_s for _, reader in pulls[1:]) / count * 1000
    return [
        Figure("seeder, CPU ms", seeder_ms),
        Figure("reader, CPU ms", reader_ms),
        Figure("both nodes, CPU ms", seeder_ms + reader_ms, max_to_other=0.4),
        memory_figure(here.peaks_mib),
    ]


async def _cpu_by_role(here: Hosts) -> dict[str, Cpu]:
    """A seeder serves its own client, then a reader. Then a cold seeder serves a reader."""
    used: dict[str, Cpu] = {}
    async with here.pair() as (seeder, reader):
        await _warm_up(here, seeder, reader)
        await here.prepare_memory(1)
        (used["seeder"],) = await cpu_of([seeder], _discard(here, seeder))
        await here.prepare_memory(1)
        both = await cpu_of([seeder, reader], _discard(here, reader))
        used["holder"], used["reader of a holder"] = both
        await _verify(here, reader)
    async with here.pair() as (seeder, reader):
        await _warm_up(here, seeder, reader)
        await here.prepare_memory(2)
        both = await cpu_of([seeder, reader], _discard(here, reader))
        used["remote seeder"], used["reader of a seeder"] = both
        await _verify(here, reader)
    return used


async def _warm_up(here: Hosts, seeder: Node, reader: Node) -> None:
    """Pull the image's config, so that the cost of a first request does not count per byte."""
    await pull_blob(reader, here.images["latest"].config.digest)
    await until_idle([seeder.process.pid, reader.process.pid])


async def _discard(here: Hosts, node: Node) -> float:
    """Seconds to get the blob through ``node``, for a client that discards it."""
    fetched = await fetch(blob_url(node, here.blob.digest), {}, namespace=node.namespace)
    return fetched.seconds


async def _verify(here: Hosts, reader: Node) -> None:
    """Check that ``reader`` has the right bytes, and got them from the other node."""
    assert not (await traffic(reader))["registry_bytes"], "the reader fell back to the registry"
    digest = here.blob.digest
    await fetch(blob_url(reader, digest), {}, digest=digest, namespace=reader.namespace)


@asynccontextmanager
async def _containerd(
    trial: Trial, here: Hosts, mirror: str, env: Mapping[str, str] = OFFLINE, settings: str = ""
) -> AsyncIterator[Containerd]:
    """An empty containerd on the reader's host. It must have the blob at the end."""
    route = Route(name=NAME, mirror=mirror)
    namespace = here.net["reader"].namespace
    with tempfile.TemporaryDirectory(dir=trial.directory) as name:
        started = containerd(Path(name), route, namespace=namespace, env=env, settings=settings)
        async with started as client:
            yield client
            assert client.file(here.blob.digest).exists(), "containerd has not stored the layer"


def _time_figures(here: Hosts, seconds: float, direct_s: float, *, at_most: float) -> list[Figure]:
    return [
        Figure("direct, s", direct_s),
        Figure("time to direct", seconds / direct_s, at_most=at_most),
        memory_figure(here.peaks_mib),
    ]
