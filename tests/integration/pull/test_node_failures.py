"""Parents, seeders and trackers that end or freeze in the middle of a pull."""

from __future__ import annotations

import asyncio
from pathlib import Path
from signal import SIGKILL, SIGSTOP, Signals

import pytest

from eagle_node.common.values import rendezvous
from tests.support import MIB
from tests.support.http import Download
from tests.support.images import random_image
from tests.support.node import PATIENT, UNMEASURED, Node
from tests.support.origin import Behaviour
from tests.support.pulls import pull_blob, traffic, until_traffic
from tests.support.site import scripted_site, site
from tests.support.waiting import until

SIZE = 12 * MIB
RATE = 20_000_000
"""Bits/s of a link: the blob takes about 5 s."""
ENDS = [SIGKILL, pytest.param(SIGSTOP, marks=pytest.mark.slow)]


async def _begin_pull(child: Node, digest: str, size: int = 3 * MIB) -> asyncio.Task[Download]:
    """A pull that has had ``size`` bytes from other nodes."""
    before = (await traffic(child))["peer_download_bytes"]
    pull = asyncio.create_task(pull_blob(child, digest))
    await until_traffic(child, "peer_download_bytes", before + size)
    return pull


@pytest.mark.parametrize("transport", ["http", pytest.param("bittorrent", marks=pytest.mark.slow)])
async def test_a_child_replaces_its_frozen_parent(tmp_path: Path, transport: str) -> None:
    """It has the blob seconds later, without asking the registry."""
    image = random_image(tmp_path / "image", [SIZE])
    digest = image.layers[0].digest
    flags = (f"--transport={transport}", PATIENT, UNMEASURED)
    async with site(tmp_path, *flags, image=image, hosts="abc", rate=RATE) as here:
        _, *nodes = await here.nodes(*"abc")
        pulls = {node: asyncio.create_task(pull_blob(node, digest)) for node in nodes}

        async def parents() -> list[Node]:
            return [n for n in nodes if (await traffic(n))["peer_upload_bytes"] >= SIZE // 3]

        parent, *_ = await until(parents, interval=0.1)
        [child] = set(nodes) - {parent}
        parent.process.signal(SIGSTOP)
        await asyncio.wait_for(pulls[child], 60)
        pulls[parent].cancel()
        await asyncio.gather(*pulls.values(), return_exceptions=True)
        assert (await traffic(child))["registry_bytes"] == 0
        assert await here.registry.blob_requests() == {digest: 1}
        await parent.kill()


@pytest.mark.parametrize("end", ENDS, ids=lambda end: end.name)
async def test_a_pull_outlives_its_seeders(tmp_path: Path, end: Signals) -> None:
    """The right bytes come within seconds from the digest's next seeder.

    With every seeder gone the child fetches what is missing itself, and only that.
    """
    async with scripted_site(tmp_path) as here:
        first, second = (here.registry.add_random(SIZE, seed=seed) for seed in range(2))
        for digest in (first, second):
            here.registry.script(digest, Behaviour(stall=4 * MIB))
        tracker = f"--tracker={(await here.node('tracker')).tracker_url}"
        started = [await here.node(name, tracker, "--role=seeder") for name in ("s1", "s2")]
        seeders = {seeder.seeder_address: seeder for seeder in started}
        pins = [f"--seeder={address}" for address in seeders]
        child = await here.node("child", tracker, *pins, "--source-timeout=5", "--role=proxy,peer")
        owner, fallback = (seeders[each] for each in rendezvous(first, seeders))

        pull = await _begin_pull(child, first)
        owner.process.signal(end)
        await asyncio.wait_for(pull, 60)
        assert (await traffic(child))["registry_bytes"] == 0
        assert len(here.registry.gets(first)) == 2

        pull = await _begin_pull(child, second)
        fallback.process.signal(end)
        await asyncio.wait_for(pull, 60)
        assert 0 < (await traffic(child))["registry_bytes"] <= SIZE - 2 * MIB
        await asyncio.gather(owner.kill(), fallback.kill())


async def test_a_pull_outlives_the_node_with_every_role(tmp_path: Path) -> None:
    """No tracker names another parent then: the child fetches the rest from the registry."""
    async with scripted_site(tmp_path) as here:
        first = await here.node("first", "--upload-limit", "1MiB")
        child = await here.node("child", *first.pins)
        pull = await _begin_pull(child, here.registry.add_random(SIZE))
        await first.kill()
        await asyncio.wait_for(pull, 60)
        assert 0 < (await traffic(child))["registry_bytes"] <= SIZE - 2 * MIB


@pytest.mark.slow
async def test_a_pull_outlives_the_network_of_its_seeder(tmp_path: Path) -> None:
    """10 kB/s are no reason to wait: a segment would take a minute, the registry has it at once."""
    image = random_image(tmp_path / "image", [SIZE])
    async with site(tmp_path, image=image, hosts=("seeder", "child")) as here:
        await here.net.shape("seeder", 24_000_000)
        _, child = await here.nodes("seeder", "child")
        pull = await _begin_pull(child, image.layers[0].digest)
        await here.net.shape("seeder", 80_000)
        await asyncio.wait_for(pull, 40)
        assert 0 < (await traffic(child))["registry_bytes"] <= SIZE - 2 * MIB


@pytest.mark.parametrize("end", ENDS, ids=lambda end: end.name)
async def test_a_pull_outlives_its_tracker(tmp_path: Path, end: Signals) -> None:
    """A node that starts while there is no tracker needs none: the seeder is its parent."""
    async with scripted_site(tmp_path, PATIENT) as here:
        origin, tracker = here.registry, await here.node("tracker")
        first, second, third = (origin.add_random(6 * MIB, seed=seed) for seed in range(3))
        origin.script(first, Behaviour(stall=2 * MIB, resume=(resume := asyncio.Event())))
        at = f"--tracker={tracker.tracker_url}"
        seeder = await here.node("a", "--role=seeder", at)
        child = await here.node("b", "--role=proxy,peer", f"--seeder={seeder.seeder_address}", at)
        pull = await _begin_pull(child, first, MIB)
        tracker.process.signal(end)
        resume.set()
        await asyncio.wait_for(pull, 60)
        await pull_blob(child, second)
        assert (await traffic(child))["registry_bytes"] == 0
        await child.restart()
        await pull_blob(child, third)
        await tracker.kill()
        assert (await traffic(child))["registry_bytes"] == 0
        assert [len(origin.gets(digest)) for digest in (first, second, third)] == [1, 1, 1]
