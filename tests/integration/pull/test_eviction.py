"""Caches that are too small for what is pulled through them."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.support.origin import Behaviour
from tests.support.pulls import pull_blob, traffic
from tests.support.site import scripted_site

MIB = 1 << 20


async def test_concurrent_pulls_succeed_in_a_cache_that_is_too_small(tmp_path: Path) -> None:
    """The limit holds. A blob larger than the cache is served uncached, and evicts nothing."""
    async with scripted_site(tmp_path) as here:
        node, origin = await here.node("a", "--cache-size", "8MiB"), here.registry
        digests = [origin.add_random(6 * MIB, seed=seed) for seed in range(2)]
        for digest in digests:
            origin.always(digest, Behaviour(rate=8 * MIB))
        await asyncio.gather(*(pull_blob(node, digest) for digest in digests))
        cache = (await node.status())["cache"]
        assert cache["used_bytes"] <= cache["limit_bytes"] == 8 * MIB
        assert cache["blobs"] == 1
        assert "--cache-size" in node.log()
        small, large = origin.add_random(MIB), origin.add_random(12 * MIB)
        for digest in (small, large, small):
            await pull_blob(node, digest)
        assert (await node.status())["cache"]["blobs"] == 2
        assert len(origin.gets(small)) == 1


async def test_evicted_and_oversized_blobs_come_from_other_nodes(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here:
        seeder, origin = await here.node("a"), here.registry
        child = await here.node("b", *seeder.pins, "--cache-size", "7MiB")
        digests = [origin.add_random(3 * MIB, seed=seed) for seed in range(4)]
        for digest in (*digests, *digests):
            await pull_blob(child, digest)
        assert (await child.status())["cache"]["used_bytes"] <= 7 * MIB
        large = origin.add_random(8 * MIB)
        before, kept = await traffic(child), (await child.status())["cache"]["blobs"]
        for _ in range(2):
            await pull_blob(child, large)
        after = await traffic(child)
        assert after["served_from"]["peers"] - before["served_from"]["peers"] == 2 * 8 * MIB
        assert after["registry_bytes"] == 0
        assert (await child.status())["cache"]["blobs"] == kept
        assert (await seeder.status())["cache"]["blobs"] == len(digests) + 1
        assert all(len(origin.gets(digest)) == 1 for digest in (*digests, large))
