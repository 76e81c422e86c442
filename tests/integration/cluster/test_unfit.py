"""Roles leave the nodes that cannot do their work, and stay if no node is fitter."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.bench.wave import run_once
from tests.bench.wave_cases import CASES
from tests.support.fleet import fleet
from tests.support.node import DEFAULT_PORT, Node, cluster_key
from tests.support.site import site

pytestmark = pytest.mark.slow


async def until_seeder(node: Node, *, is_one: bool) -> None:
    await node.until_status(lambda s: ("seeder" in s["node"]["roles"]) is is_one, timeout=120)


async def test_a_seeder_whose_disk_is_full_loses_its_role(tmp_path: Path) -> None:
    """Its lease stays free, because no other node is left for it."""
    async with site(tmp_path, "--role=auto", DEFAULT_PORT, hosts=["full", "sound"]) as here:
        join = f"--join={here.net['full'].address}"
        full = await here.node("full", join, "--cache-reserve=1000TB")
        await full.until_logged("this node is impaired (disk)")
        await until_seeder(full, is_one=True)
        await until_seeder(await here.node("sound", join), is_one=True)
        await until_seeder(full, is_one=False)


async def test_the_role_moves_to_the_only_host_that_reaches_the_registry(tmp_path: Path) -> None:
    """The other hosts then pull through it."""
    async with fleet(tmp_path, 3, *cluster_key(tmp_path / "key"), blobs=12) as nodes:
        await nodes.until_voters(3)
        await nodes.agreed()
        free = await nodes.named(lambda status: "seeder" not in status["node"]["roles"])
        seeders = [node for node in nodes.nodes.values() if node is not free]
        for node in seeders:
            await nodes.host(node).ip(f"route add unreachable {nodes.net['origin'].address}")
        *first, last = nodes.blobs
        for digest in first:
            await nodes.pull([free], digest)
            if "seeder" in (await free.status())["node"]["roles"]:
                break
        for node in seeders:
            await until_seeder(node, is_one=False)
        await nodes.pull(seeders, last)


@pytest.mark.timeout(600)
async def test_busy_hosts_keep_their_roles_and_share_each_blob(tmp_path: Path) -> None:
    """Five nodes with a tenth of a core each pull 50 images at once."""
    outcome = await run_once(CASES["busy-hosts"][0], tmp_path)
    assert (outcome.failed, outcome.elections, outcome.moved_leases) == (0, 0, 0)
    assert outcome.origin_copies <= 1.1
