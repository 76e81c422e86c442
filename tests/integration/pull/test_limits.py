"""Limits of the cache and of rates, and clients that go away."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from time import monotonic

import pytest

from eagle_node.api.client import ApiClient
from eagle_node.registry.responses import OCI_MANIFEST
from tests.support import MIB, http
from tests.support.images import random_image
from tests.support.node import EAGLE_NODE, PATIENT, UNMEASURED
from tests.support.origin import Behaviour
from tests.support.pulls import blob_url, manifest_url, pull_blob, traffic, until_traffic
from tests.support.site import scripted_site, site
from tests.support.waiting import until

LIMIT = 2_000_000
"""Bytes/s."""
MAX_RATIO = 1.15
"""The highest mean rate, with the first burst. ``tests.bench.limit`` measures the lowest."""


async def test_concurrent_pulls_succeed_in_a_cache_that_is_too_small(tmp_path: Path) -> None:
    """The limit holds. A blob larger than the cache passes through half of it."""
    async with scripted_site(tmp_path) as here:
        node, origin = await here.node("a", "--cache-size", "8MiB"), here.registry
        first, second = (origin.add_random(6 * MIB, seed=seed) for seed in range(2))
        origin.script(first, Behaviour(stall=MIB, resume=(resume := asyncio.Event())))
        async with http.client() as client, client.get(blob_url(node, first)) as answer:
            await pull_blob(node, second)
            resume.set()
            assert await answer.read() == origin.content(first)
        await node.until_cached(1)
        cache = (await node.status())["cache"]
        assert cache["used_bytes"] <= cache["limit_bytes"] == 8 * MIB
        small, large = origin.add_random(MIB), origin.add_random(12 * MIB)
        for digest in (small, large, small):
            await pull_blob(node, digest)
        assert len(origin.gets(small)) == 1


async def test_a_limit_of_file_size_cuts_no_response(tmp_path: Path) -> None:
    """Runtimes fall back to the registry after an error, but not after a 200."""
    async with scripted_site(tmp_path) as here:
        limited = await here.node("a", program=["prlimit", f"--fsize={4 * MIB}", *EAGLE_NODE])
        other = await here.node("b", "--role=proxy,peer", *limited.pins)
        await pull_blob(limited, here.registry.add_random(4 * MIB))
        large = here.registry.add_random(12 * MIB)
        assert (await http.request("GET", blob_url(limited, large))).status == 502
        await pull_blob(other, large)
        await limited.until_status(lambda status: "ulimit -f" in str(status["problems"]))


async def test_evicted_and_oversized_blobs_come_from_other_nodes(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here:
        seeder, origin = await here.node("a"), here.registry
        child = await here.node("b", *seeder.pins, PATIENT, "--cache-size", "7MiB")
        digests = [origin.add_random(3 * MIB, seed=seed) for seed in range(4)]
        for digest in (*digests, *digests):
            await pull_blob(child, digest)
        await child.until_cached(2)
        assert (await child.status())["cache"]["used_bytes"] <= 7 * MIB
        large, before = origin.add_random(8 * MIB), await traffic(child)
        for _ in range(2):
            await pull_blob(child, large)
        after = await traffic(child)
        assert after["served_from"]["peers"] - before["served_from"]["peers"] == 2 * 8 * MIB
        assert after["registry_bytes"] == 0
        assert (await child.status())["cache"]["blobs"] == 1
        await seeder.until_cached(len(digests) + 1)
        assert all(len(origin.gets(digest)) == 1 for digest in (*digests, large))


@pytest.mark.slow
async def test_hosts_share_a_blob_of_three_times_their_caches(tmp_path: Path) -> None:
    """The seeder's cache is as small. Each client has verified the digest.

    Each host pauses once, for less than ``--source-timeout``, and the windows wait for it.
    """

    async def pause_in_turn() -> None:
        for number, host in enumerate(hosts, 1):
            await until_traffic(host, "peer_download_bytes", 5 * number * MIB)
            host.process.signal(signal.SIGSTOP)
            await asyncio.sleep(1.0)
            host.process.signal(signal.SIGCONT)

    size = 24 * MIB
    async with scripted_site(tmp_path, "--cache-size=8MiB", UNMEASURED, PATIENT) as here:
        seeder, *hosts = await here.nodes("a", "b", "c", "d")
        digest = here.registry.add_random(size)
        here.registry.always(digest, Behaviour(rate=8 * MIB))
        await asyncio.gather(pause_in_turn(), *(pull_blob(each, digest) for each in hosts))
        assert here.registry.sent(digest) <= 1.2 * size
        for each in (seeder, *hosts):
            status = await each.status()
            assert status["cache"]["used_bytes"] <= 8 * MIB
            assert status["traffic"]["registry_bytes"] == 0 or each is seeder


async def test_a_disconnect_stops_its_range_and_harms_no_other_client(tmp_path: Path) -> None:
    """containerd's parallel fetches request an open range, and disconnect after their chunk."""

    async def leave_early(digest: str, **headers: str) -> None:
        origin.always(digest, Behaviour(rate=16 * MIB))
        async with (
            http.client() as client,
            client.get(blob_url(node, digest), headers=headers) as got,
        ):
            await got.content.readexactly(MIB)
            got.close()

    async def has_stopped() -> bool:
        before = origin.sent(tail)
        await asyncio.sleep(0.5)
        return origin.sent(tail) == before

    async with scripted_site(tmp_path) as here:
        node, origin = await here.node("a"), here.registry
        whole, tail = origin.add_random(16 * MIB), origin.add_random(64 * MIB, seed=1)
        await leave_early(whole)
        await pull_blob(node, whole)
        assert origin.sent(whole) <= 20 * MIB
        await leave_early(tail, Range=f"bytes={8 * MIB}-")
        await until(has_stopped)
        assert origin.sent(tail) <= 32 * MIB
        assert "Traceback" not in node.log()


@pytest.mark.parametrize("transport", ["http", "bittorrent"])
@pytest.mark.slow
async def test_rate_limits_cover_all_traffic_of_a_node(tmp_path: Path, transport: str) -> None:
    """Download and upload are counted at the same time, at separate network interfaces.

    Download: one blob from a peer, and an uncached one from the registry. Upload: two children pull
    different blobs from the only holder. The test waits for the bytes, so a slow machine only
    lowers the rates.
    """

    async def mean_rate(host: str, direction: str) -> float:
        async def has_moved_enough() -> int:
            now = await here.net.traffic()
            moved: int = getattr(now[host], direction) - getattr(before[host], direction)
            return moved if moved >= 5 * LIMIT else 0

        return await until(has_moved_enough, what=f"traffic of {host}") / (monotonic() - started)

    size = 12 * MIB
    image = random_image(tmp_path / "image", [size, size])
    first, second = (layer.digest for layer in image.layers)
    hosts = ("holder", "down", "up", "one", "two")
    flags = (f"--transport={transport}", UNMEASURED, PATIENT)
    async with site(tmp_path, *flags, image=image, hosts=hosts) as here:
        holder, up = await here.node("holder"), await here.node("up", f"--upload-limit={LIMIT}")
        for node, digest in ((holder, first), (up, first), (up, second)):
            await pull_blob(node, digest)
        limits = (f"--download-limit={LIMIT}", f"--cache-size={size * 3 // 2}")
        down = await here.node("down", *holder.pins, *limits)
        one, two = [await here.node(name, *up.pins) for name in ("one", "two")]
        wanted = ((down, first), (down, second), (one, first), (two, second))
        started, before = monotonic(), await here.net.traffic()
        pulls = [asyncio.create_task(pull_blob(*each)) for each in wanted]
        rates = await asyncio.gather(mean_rate("down", "received"), mean_rate("up", "sent"))
        for pull in pulls:
            pull.cancel()
        await asyncio.wait(pulls)
    assert max(rates) <= MAX_RATIO * LIMIT


async def test_nodes_without_any_room_cost_no_more_than_no_mirror(tmp_path: Path) -> None:
    """The seeder has a small blob in memory before the host asks for its bytes."""
    image = random_image(tmp_path / "image", [4096, MIB])
    async with site(tmp_path, "--cache-reserve=100%", PATIENT, image=image) as here:
        _, host = await here.nodes("seeder", "host")
        await http.get(manifest_url(host, "latest"), headers={"Accept": OCI_MANIFEST})
        for blob in image.blobs:
            await pull_blob(host, blob.digest)
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}


async def test_manifests_leave_room_for_layers_after_the_cache_size_was_lowered(
    tmp_path: Path,
) -> None:
    async with scripted_site(tmp_path) as here:
        node = await here.node("a")
        async with ApiClient(node.api_url) as api:
            await api.change("cache-size", "30MiB")
        for number in range(10):
            digest = here.registry.add_manifest(f"v{number}", b"{}".ljust(3 * MIB + number))
            await http.download(manifest_url(node, f"v{number}"), digest=digest)
        await pull_blob(node, here.registry.add_random(4 * MIB))
        await node.until_cached(1)
