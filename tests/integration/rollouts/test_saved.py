"""What the cluster says that it has saved, against the registry's own log."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from eagle_node.api.client import ApiClient
from tests.support import MIB
from tests.support.images import push, random_image
from tests.support.node import EAGLE_NODE, Node, cluster_key
from tests.support.origin import NAME
from tests.support.process import run
from tests.support.pulls import REPOSITORY, metric, pull_image
from tests.support.site import site
from tests.support.waiting import until_value


async def test_saved_is_what_clients_got_minus_what_the_registry_sent(tmp_path: Path) -> None:
    """Cold, warm, preheated, and past the seeder. The metrics say the same."""
    tags = ("cold", "preheated", "fallback")
    images = {tag: random_image(tmp_path / tag, [2 * MIB, MIB], seed=tag) for tag in tags}
    async with site(tmp_path, *cluster_key(tmp_path / "key"), "--announce-interval=2") as here:
        for tag, image in images.items():
            await push(image, here.registry, REPOSITORY, tag)
        before = len(await here.registry.accesses())
        seeder, a = await here.nodes("s", "a")
        lost = await here.node("b", *seeder.pins[:2], "--seeder=127.0.0.1:1", *seeder.pins[4:])
        nodes = [seeder, a, lost]
        pulled = 0

        async def pull(node: Node, tag: str) -> None:
            nonlocal pulled
            await pull_image(node, images[tag], tag=tag)
            pulled += images[tag].size + 2 * images[tag].manifest.size

        async def has_saved_the_difference() -> int:
            sent = sum(each.bytes for each in (await here.registry.accesses())[before:])
            close = pytest.approx(pulled - sent, abs=pulled / 200)
            await until_value(api.cluster, lambda summary: summary.saved == close)
            return pulled - sent

        async with ApiClient(a.api_url) as api:
            await pull(a, "cold")
            assert abs(await has_saved_the_difference()) < 10_000
            await asyncio.gather(pull(a, "cold"), pull(seeder, "cold"), pull(lost, "fallback"))
            job = await api.preheat(f"{NAME}/{REPOSITORY}:preheated")
            await until_value(lambda: api.preheat_job(job.id), lambda now: now.state == "succeeded")
            await asyncio.gather(*(pull(node, "preheated") for node in nodes))
            expected = pytest.approx(await has_saved_the_difference(), rel=0.01)
        status = await run([*EAGLE_NODE, "status", "--cluster", "--json", "--api", a.api_url])
        assert json.loads(status.stdout)["saved"] == expected
        served = [await metric(node, "eagle_served_bytes_total") for node in nodes]
        fetched = [await metric(node, "eagle_registry_bytes_total") for node in nodes]
        assert sum(served) - sum(fetched) == expected
        assert fetched[2] >= images["fallback"].size
