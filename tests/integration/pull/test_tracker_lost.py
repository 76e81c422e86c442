"""Pulls without a tracker, or with one that ends or freezes under way."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from tests.support.origin import Behaviour
from tests.support.pulls import pull_blob, traffic
from tests.support.site import scripted_site
from tests.support.waiting import until

MIB = 1 << 20
SIZE = 6 * MIB


@pytest.mark.parametrize(
    "frozen",
    [pytest.param(False, id="killed"), pytest.param(True, id="frozen", marks=pytest.mark.slow)],
)
async def test_a_pull_outlives_its_tracker(tmp_path: Path, frozen: bool) -> None:
    """A tracker that goes away in the middle of a pull, or freezes, does not disturb it.

    Nor does a node need one that starts when there is none: the seeder is its parent.
    """
    async with scripted_site(tmp_path) as here:
        origin = here.registry
        first, second, third = (origin.add_random(SIZE, seed=seed) for seed in range(3))
        origin.script(first, Behaviour(rate=4 * MIB))
        tracker = await here.node("tracker")
        at = ("--tracker", tracker.tracker_url)
        seeder = await here.node("a", "--role", "seeder", *at)
        child = await here.node("b", "--role", "proxy,peer", "--seeder", seeder.metainfo, *at)
        pull = asyncio.create_task(pull_blob(child, first))

        async def has_some() -> bool:
            return bool((await traffic(child))["peer_download_bytes"] >= MIB)

        await until(has_some, what="the child to be in the middle")
        tracker.process.signal(signal.SIGSTOP if frozen else signal.SIGKILL)
        async with asyncio.timeout(60):
            await pull
            await pull_blob(child, second)
        assert (await traffic(child))["registry_bytes"] == 0
        await child.restart()
        async with asyncio.timeout(60):
            await pull_blob(child, third)
        tracker.process.signal(signal.SIGKILL)
        assert (await traffic(child))["registry_bytes"] == 0
        assert [len(origin.gets(digest)) for digest in (first, second, third)] == [1, 1, 1]
