"""Seeders that end or freeze in the middle of a pull."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from eagle_node.common.values import ranked
from tests.support.http import Download
from tests.support.images import random_image
from tests.support.node import Node
from tests.support.origin import Behaviour
from tests.support.pulls import pull_blob, traffic
from tests.support.site import scripted_site, site
from tests.support.waiting import until

MIB = 1 << 20
SIZE = 12 * MIB
STALL_S = 2.0
"""The child's timeout. The default would only make the tests slower."""


async def _in_the_middle(child: Node, digest: str) -> asyncio.Task[Download]:
    """A pull that has had some bytes from its seeder."""
    before = (await traffic(child))["peer_download_bytes"]
    pull = asyncio.create_task(pull_blob(child, digest))

    async def has_some() -> bool:
        return bool((await traffic(child))["peer_download_bytes"] - before >= 3 * MIB)

    await until(has_some, what="the child to be in the middle")
    return pull


@pytest.mark.parametrize(
    "frozen",
    [pytest.param(False, id="killed"), pytest.param(True, id="frozen", marks=pytest.mark.slow)],
)
async def test_a_pull_outlives_its_seeders(tmp_path: Path, frozen: bool) -> None:
    """The right bytes come within seconds from the digest's next seeder.

    With every seeder gone the child fetches what is missing itself, and only that.
    """
    number = signal.SIGSTOP if frozen else signal.SIGKILL
    async with scripted_site(tmp_path) as here:
        origin = here.registry
        digests = [origin.add_random(SIZE, seed=seed) for seed in range(2)]
        for digest in digests:
            origin.script(digest, Behaviour(rate=4 * MIB))
        tracker = await here.node("tracker")
        at = ("--tracker", tracker.tracker_url)
        seeders = [await here.node(name, *at, "--role", "seeder") for name in ("s1", "s2")]
        pins = [flag for seeder in seeders for flag in ("--seeder", seeder.metainfo)]
        timeout = ("--source-timeout", str(STALL_S))
        child = await here.node("child", *at, *pins, *timeout, "--role", "proxy,peer")

        by_address = {seeder.metainfo: seeder for seeder in seeders}
        owner, fallback = (by_address[each] for each in ranked(digests[0], by_address))
        pull = await _in_the_middle(child, digests[0])
        owner.process.signal(number)
        async with asyncio.timeout(60):
            await pull
        assert (await traffic(child))["registry_bytes"] == 0
        assert len(origin.gets(digests[0])) == 2

        pull = await _in_the_middle(child, digests[1])
        fallback.process.signal(number)
        async with asyncio.timeout(60):
            await pull
        assert 0 < (await traffic(child))["registry_bytes"] <= SIZE - 2 * MIB
        for seeder in seeders:
            seeder.process.signal(signal.SIGKILL)


async def test_a_pull_outlives_the_node_with_every_role(tmp_path: Path) -> None:
    """No tracker names another parent then: the child fetches the rest from the registry."""
    async with scripted_site(tmp_path) as here:
        digest = here.registry.add_random(SIZE)
        first = await here.node("first", "--upload-limit", "4MiB")
        child = await here.node("child", *first.pins)
        pull = await _in_the_middle(child, digest)
        first.process.signal(signal.SIGKILL)
        async with asyncio.timeout(60):
            await pull
        assert 0 < (await traffic(child))["registry_bytes"] <= SIZE - 2 * MIB


@pytest.mark.slow
async def test_a_pull_outlives_the_network_of_its_seeder(tmp_path: Path) -> None:
    """10 kB/s are no reason to wait: a segment would take a minute, the registry has it at once."""
    image = random_image(tmp_path / "image", [SIZE])
    async with site(tmp_path, image=image, hosts=("seeder", "child")) as here:
        await here.net.shape("seeder", 24_000_000)
        _, child = await here.nodes("seeder", "child")
        pull = await _in_the_middle(child, image.layers[0].digest)
        await here.net.shape("seeder", 80_000)
        async with asyncio.timeout(40):
            await pull
        assert 0 < (await traffic(child))["registry_bytes"] <= SIZE - 2 * MIB
