"""The histogram of first bytes shows how long clients have waited."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.integration.models.builders import WEIGHTS, ask, mirrors
from tests.support import MIB
from tests.support.origin import Behaviour
from tests.support.pulls import metric, pull_blob
from tests.support.site import scripted_site
from tests.support.waiting import until

HISTOGRAM = "eagle_proxy_first_byte_seconds"
STALL_S = 1.0


async def test_the_wait_between_headers_and_body_counts(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here:
        node = await here.node("a")
        digest = here.registry.add_random(20 * MIB)
        resume = asyncio.Event()
        here.registry.always(digest, Behaviour(stall=1, resume=resume))
        pulling = asyncio.create_task(pull_blob(node, digest))
        await until(lambda: here.registry.gets(digest))
        await asyncio.sleep(STALL_S)
        resume.set()
        await pulling
        assert await metric(node, f"{HISTOGRAM}_count") == 1
        assert await metric(node, f"{HISTOGRAM}_sum") >= STALL_S


async def test_the_files_of_a_model_count(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        (node,) = here.nodes
        for path in ("config.json", WEIGHTS):
            assert (await ask(node, f"main/{path}")).status == 200
        assert await metric(node, f"{HISTOGRAM}_count") == 2
