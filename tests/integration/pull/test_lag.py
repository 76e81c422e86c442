"""A parent whose link becomes slow in the middle of a wave is left."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from eagle_node.common.tasks import background
from tests.bench.installed import cluster
from tests.support import MIB
from tests.support.images import random_image
from tests.support.node import UNMEASURED, cluster_key
from tests.support.pulls import metric, pull_blob, pull_image, traffic, until_traffic
from tests.support.site import site
from tests.support.waiting import until_value

SIZE = 48 * MIB
RATE = 30_000_000
"""Bits/s. The blob takes 14 s."""
SLOW_RATE = 500_000
"""The blob would take 13 minutes. It is too fast for a complaint."""


@pytest.mark.parametrize(
    "has_key", [pytest.param(False, marks=pytest.mark.slow), True], ids=["plain", "cluster key"]
)
@pytest.mark.slow
async def test_children_leave_a_parent_that_falls_behind(tmp_path: Path, has_key: bool) -> None:
    image = random_image(tmp_path / "image", [SIZE])
    digest = image.layers[0].digest
    key = cluster_key(tmp_path / "key") if has_key else ()
    flags = (UNMEASURED, "--source-timeout=120", *key)
    async with site(tmp_path, *flags, image=image, hosts="sabc", rate=RATE) as here:
        seeder, parent, *children = await here.nodes("s", "a", "b", "c")
        async with background(pull_blob(parent, digest), name="slow pull") as slow_pull:
            await until_traffic(parent, "peer_download_bytes", MIB)
            pulls = asyncio.gather(*(pull_blob(child, digest) for child in children))
            await until_traffic(parent, "peer_upload_bytes", 4 * MIB)
            await here.net.shape("a", SLOW_RATE)
            await asyncio.wait_for(pulls, 90)
            assert not slow_pull.done()
        assert f"{parent.host} falls behind {seeder.host}" in seeder.log()
        assert (await traffic(seeder))["peer_upload_bytes"] < 1.3 * SIZE
        for node in seeder, parent, *children:
            assert "Traceback" not in node.log()


@pytest.mark.parametrize("is_warm", [False, True], ids=["cold", "the seeder has it"])
async def test_a_slow_host_does_not_delay_the_layers_of_an_image(
    tmp_path: Path, is_warm: bool
) -> None:
    image = random_image(tmp_path / "image", [SIZE // 6] * 3)
    async with site(tmp_path, "--source-timeout=120", image=image, hosts="sab", rate=RATE) as here:
        seeder, slow, child = await cluster(here, "s", "a", "b", readers=2)
        await until_value(lambda: metric(seeder, "eagle_link_bytes_per_second"), bool, timeout=60)
        if is_warm:
            await pull_image(seeder, image)
        async with background(pull_image(slow, image), name="slow pull") as slow_pull:
            await until_traffic(slow, "peer_download_bytes", MIB)
            async with background(pull_image(child, image), name="pull") as pull:
                await until_traffic(child, "peer_download_bytes", MIB)
                await here.net.shape("a", 2 * SLOW_RATE)
                await asyncio.wait_for(pull, 60)
            assert not slow_pull.done()
