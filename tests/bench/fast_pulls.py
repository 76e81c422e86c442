"""The rows of `tests.bench.fast` in which at most one host pulls, on unshaped links."""

from __future__ import annotations

import asyncio
import os
import time
from statistics import mean, median

from tests.bench.fast_figures import Figure, Trial, cpu_figures
from tests.bench.fast_hosts import Hosts, hosts, reference
from tests.bench.usage import metered, until_idle, written_bytes
from tests.bench.wave_scenario import Pull
from tests.support import KIB, MIB
from tests.support.clients.containerd import PARALLEL_RANGES, Containerd
from tests.support.clients.route import OFFLINE
from tests.support.go_program import CONTAINERDS, CTR
from tests.support.pulls import blob_url

FOUR_HOSTS = ("one", "two", "three", "reader")
CONNECTION_RATE = 10_000_000
"""Bytes/s of each connection to the limited registry."""
SMALL_LAYERS = (3 * MIB, 200, 1400 * KIB, 2 * KIB, 600 * KIB, 46 * KIB)
"""Bytes of six layers, 5 MiB together."""
SMALL_IMAGES = 5
SETTLE_S = 15.0
"""Seconds in which a new cluster of four finishes adding its voters."""
IDLE_S = 20.0


async def pair(trial: Trial) -> list[Figure]:
    """2 GiB from a warm holder through a reader."""
    async with hosts(trial, await trial.one_layer(2048)) as here:
        holder, _ = await here.start()
        await here.discard(holder)
        await until_idle(here.pids)
        await here.prepare_memory(1)
        return await _through_reader(here, sender="holder", min_to_other=2.5)


async def cold(trial: Trial) -> list[Figure]:
    """2 GiB from the registry through a remote seeder and a reader."""
    async with hosts(trial, await trial.one_layer(2048)) as here:
        await here.start()
        await here.prepare_memory(2)
        return await _through_reader(here, sender="seeder", min_to_other=2)


async def window(trial: Trial) -> list[Figure]:
    """As `cold`, but 4 GiB pass through caches of a quarter of that."""
    image = await trial.one_layer(4096)
    async with hosts(trial, image, flags=[f"--cache-size={image.size // 4}B"]) as here:
        await here.start()
        await here.prepare_memory(0)
        return await _through_reader(here, sender="seeder", min_to_other=1)


async def damaged(trial: Trial) -> list[Figure]:
    """As `pair` with 256 MiB, of which a power cut has left the holder's last eighth as zeros."""
    async with hosts(trial, await trial.one_layer(256), registry_rtt_ms=20) as here:
        holder, _ = await here.start()
        await here.discard(holder)
        await until_idle(here.pids)
        [data] = trial.directory.rglob(f"{here.blob.digest.removeprefix('sha256:')}/data")
        os.truncate(data, here.blob.size * 7 // 8)
        os.truncate(data, here.blob.size)
        return await _through_reader(here, sender="holder", min_to_other=1)


async def small(trial: Trial) -> list[Figure]:
    """containerd pulls and unpacks cold images of 5 MiB, in turns directly and through a node.

    The registry is 20 ms away, and the seeders are on other hosts. The first image does not count.
    """
    count = 1 + max(1, round(SMALL_IMAGES * trial.scale))
    images = await trial.images.of_files(SMALL_LAYERS, count=count)
    direct_s, through_s, total_s, user_s = [], [], [], []
    async with hosts(trial, *images, names=FOUR_HOSTS, registry_rtt_ms=20) as here:
        *_, reader = await here.start()
        async with (
            here.containerd(here.registry.address) as direct,
            here.containerd(reader.proxy_address) as through,
        ):
            for number in range(count):
                direct_s.append(await _timed_pull(direct, number))
                async with metered(here.pids) as meters:
                    through_s.append(await _timed_pull(through, number))
                total_s.append(sum(meter.used.total_s for meter in meters))
                user_s.append(sum(meter.used.user_s for meter in meters))
        return [
            *_time_figures(median(through_s[1:]), median(direct_s[1:]), at_most=1.15),
            Figure("first pull, s", through_s[0]),
            Figure("all nodes: CPU s", median(total_s[1:]), max_to_other=0.35),
            Figure("all nodes: user", median(user_s[1:])),
            here.memory_figure(),
        ]


async def idle(trial: Trial) -> list[Figure]:
    """CPU seconds a minute in a cluster of four. `tests.bench.failover` shows what they buy."""
    seconds = IDLE_S * trial.scale
    async with hosts(trial, await trial.one_layer(1), names=FOUR_HOSTS) as here:
        await here.start(readers=0)
        await asyncio.sleep(SETTLE_S * trial.scale)
        async with metered(here.pids, settle_s=0) as meters:
            await asyncio.sleep(seconds)
        totals = [meter.used.total_s * 60 / seconds for meter in meters]
        return [
            Figure("a node: CPU s/minute", mean(totals), max_to_other=0.4),
            Figure("a node: user", mean(meter.used.user_s for meter in meters) * 60 / seconds),
            Figure("busiest node: CPU s/minute", max(totals), max_to_other=0.4),
            here.memory_figure(),
        ]


async def disk(trial: Trial) -> list[Figure]:
    """What a host writes to its disk while containerd pulls and unpacks the realistic image."""

    async def written_mib(here: Hosts, mirror: str, *node_pids: int) -> float:
        async with here.containerd(mirror) as client:
            pids = [client.process.pid, *node_pids]
            before = sum(map(written_bytes, pids))
            await client.pull_as_overlays(reference())
            await until_idle(pids)
            return (sum(map(written_bytes, pids)) - before) / MIB

    image = await trial.realistic_image()
    async with hosts(trial, image, is_on_disk=True) as here:
        without_mib = await written_mib(here, here.registry.address)
        assert without_mib, f"{trial.disk} is not on a disk: set TMPDIR"
        _, reader = await here.start()
        with_mib = await written_mib(here, reader.proxy_address, reader.process.pid)
    return [
        Figure("image, MiB", image.size / MIB),
        Figure("written without the node, MiB", without_mib),
        Figure("written with the node, MiB", with_mib),
    ]


async def limited(trial: Trial) -> list[Figure]:
    """A client that hashes and writes, behind a remote seeder; the registry limits connections."""
    async with hosts(trial, await trial.one_layer(512), connection_rate=CONNECTION_RATE) as here:
        if not trial.direct:
            await here.prepare_memory(1)
            trial.direct.append(Pull(node="reader", finished=(await here.plain_client()).seconds))
        _, reader = await here.start()
        await here.prepare_memory(3)
        through = await here.plain_client(blob_url(reader, here.blob.digest))
        direct_s = trial.direct[0].took
        assert direct_s is not None
        return [*_time_figures(through.seconds, direct_s, at_most=0.25), here.memory_figure()]


async def ranges(trial: Trial) -> list[Figure]:
    """As `limited`, but the client is containerd with 8 parallel ranges of 8 MiB.

    The first run builds containerd and ``ctr``, which needs Go and takes minutes.
    """
    programs = [await asyncio.to_thread(each.build) for each in (CONTAINERDS[CTR.version], CTR)]
    path = os.pathsep.join([*(str(each.parent) for each in programs), os.environ["PATH"]])
    settings = PARALLEL_RANGES.format(count=8, size=8 * MIB)

    async def timed_transfer(here: Hosts, address: str) -> float:
        async with here.containerd(address, {**OFFLINE, "PATH": path}, settings) as client:
            await here.prepare_memory(3)
            started = time.monotonic()
            await client.transfer(reference())
            return time.monotonic() - started

    async with hosts(trial, await trial.one_layer(512), connection_rate=CONNECTION_RATE) as here:
        direct_s = await timed_transfer(here, here.registry.address)
        _, reader = await here.start()
        seconds = await timed_transfer(here, reader.proxy_address)
        return [*_time_figures(seconds, direct_s, at_most=1.2), here.memory_figure()]


async def _through_reader(here: Hosts, *, sender: str, min_to_other: float) -> list[Figure]:
    """The rate of one download through the second node, and the CPU time of both."""
    _, reader = here.nodes
    size = here.blob.size
    async with metered(here.pids) as meters:
        seconds = await here.discard(reader)
    await here.verify(reader)
    return [
        Figure("rate, MB/s", size / seconds / 1e6, min_to_other=min_to_other),
        *cpu_figures(sender, [meters[0].used], size),
        *cpu_figures("reader", [meters[1].used], size),
        here.memory_figure(),
    ]


async def _timed_pull(client: Containerd, number: int) -> float:
    started = time.monotonic()
    await client.pull_as_overlays(reference(number))
    return time.monotonic() - started


def _time_figures(seconds: float, direct_s: float, *, at_most: float) -> list[Figure]:
    return [
        Figure("direct, s", direct_s),
        Figure("time to direct", seconds / direct_s, at_most=at_most),
    ]
