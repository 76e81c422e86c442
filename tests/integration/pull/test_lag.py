"""A parent whose link becomes slow in the middle of a wave is left."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from eagle_node.common.tasks import background
from tests.support import MIB
from tests.support.images import random_image
from tests.support.node import UNMEASURED, cluster_key
from tests.support.pulls import pull_blob, traffic, until_traffic
from tests.support.site import site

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
