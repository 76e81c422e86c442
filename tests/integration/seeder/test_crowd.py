"""A real seeder and tracker with a cluster key, while hundreds of hosts call at once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from eagle_node.common.budget import MAX_WAITERS
from eagle_node.peer.protocol import MAX_BODY
from tests.bench.usage import resident_mib
from tests.support import MIB
from tests.support.crowd import Tally, crowd
from tests.support.images import Image, random_image
from tests.support.netns import Network
from tests.support.node import EAGLE_NODE, UNMEASURED, Node, cluster_key
from tests.support.pulls import pull_blob, traffic
from tests.support.site import site


@asynccontextmanager
async def server(
    directory: Path, image: Image | None = None, program: Sequence[str] = EAGLE_NODE
) -> AsyncIterator[tuple[Network, Node]]:
    """A node with all roles. Its origin needs five seconds for ``image``, so calls pile up."""
    flags = (*cluster_key(directory / "key"), UNMEASURED)
    async with site(directory, *flags, image=image, hosts=["server", "crowd"]) as here:
        if image is not None:
            await here.net.shape("origin", 8 * image.size // 5)
        node = await here.node("server", program=program)
        yield here.net, node
        assert "Traceback" not in node.log()


async def test_open_calls_do_not_count_against_the_limit_of_files(tmp_path: Path) -> None:
    """The peer port may have 128 files. The hosts have 40 connections, with 240 calls."""
    image = random_image(tmp_path / "image", [2 * MIB] * 3)
    tally = Tally()
    async with (
        server(tmp_path, image, ["prlimit", "--nofile=1024", *EAGLE_NODE]) as (net, node),
        crowd(40, net, [node], tally) as hosts,
    ):
        await asyncio.gather(*(each.pull([node], image, at_once=3) for each in hosts))
    assert not tally.failures
    assert len(tally.plan_waits_s) == 3 * len(hosts)


async def test_all_calls_that_have_waited_for_a_small_blob_get_it(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [MAX_BODY])
    calls_per_host = 8
    tally = Tally()
    async with server(tmp_path, image) as (net, node), crowd(140, net, [node], tally) as hosts:
        await asyncio.gather(*(each.fetch(node, *image.layers) for each in calls_per_host * hosts))
    assert not tally.failures
    assert len(tally.header_waits_s) == calls_per_host * len(hosts) > MAX_WAITERS


async def test_a_blob_that_exceeds_the_seeders_cache_passes_once_while_all_calls_wait(
    tmp_path: Path,
) -> None:
    image = random_image(tmp_path / "image", [48 * MIB])
    (layer,) = image.layers
    flags = (*cluster_key(tmp_path / "key"), UNMEASURED)
    tally = Tally()
    async with site(tmp_path, *flags, image=image, hosts=["server", "first", "crowd"]) as here:
        seeder = await here.node("server", "--cache-size=24MiB")
        first = await here.node("first", "--role=proxy,peer", *seeder.pins)
        async with crowd(400, here.net, [seeder], tally) as hosts, asyncio.TaskGroup() as calls:
            for each in hosts:
                calls.create_task(each.fetch(seeder, layer, has_plan=False))
            await tally.until_answered(len(hosts))
            await pull_blob(first, layer.digest)
        assert not tally.failures
        assert (await traffic(first))["registry_bytes"] == 0
        assert (await traffic(seeder))["registry_bytes"] == layer.size


async def test_a_connected_host_costs_less_than_a_fifth_of_a_mib(tmp_path: Path) -> None:
    tally = Tally()
    async with server(tmp_path) as (net, node):
        before_mib = resident_mib(node.process.pid)
        async with crowd(200, net, [node], tally) as hosts:
            assert resident_mib(node.process.pid) - before_mib < len(hosts) / 5
    assert not tally.failures
