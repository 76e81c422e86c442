"""A member with a full disk: its vote, the roles, and a change of the cluster key."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.integration.bad_input.support import fill, make_room, put_data_on, start_on_full_disk
from tests.integration.catalog.commands import holders, imported
from tests.integration.cli.test_doctor import DOCTOR
from tests.support import MIB, write
from tests.support.fleet import until_converged
from tests.support.images import random_image
from tests.support.node import EAGLE_NODE, ELECTED, UNMEASURED, cluster_key, eagle_node
from tests.support.origin import NAME, Origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, pull_blob, pull_image
from tests.support.registry import free_port
from tests.support.site import Site
from tests.support.waiting import until


async def test_a_node_that_starts_on_a_full_disk_does_not_vote(
    disk: Path, here: Site[Origin]
) -> None:
    """Alone in its cluster, it would elect itself at once."""
    put_data_on(disk, "a")
    node = await here.node("a", *ELECTED, *cluster_key(disk.parent / "cluster.key"))
    before = await node.until_status(lambda now: now["cluster"]["leader"])
    await node.terminate()
    await start_on_full_disk(node, disk)
    await node.until_logged("this node does not vote")
    status = await node.until_status(lambda now: "cannot vote" in str(now["problems"]))
    assert status["cluster"]["leader"] is None
    (problem,) = (each for each in status["problems"] if "cannot vote" in each["text"])
    assert "restart" not in problem["remedy"]
    await make_room(node, disk, here.registry)
    assert (await node.status())["cluster"]["term"] > before["cluster"]["term"]


def config_flag(data: Path, key: Path, peer_port: int) -> str:
    """The flag with which a command finds a node. Its file is beside the key."""
    options = f'data-dir = "{data}"\ncluster-key-file = "{key}"\npeer-port = {peer_port}'
    return f"--config={write(key.with_suffix('.toml'), options)}"


async def test_commands_find_a_node_that_cannot_list_its_ports(disk: Path) -> None:
    """The key file is on another disk, so the key can be rotated."""
    put_data_on(disk, "a")
    key = disk.parent / "cluster.key"
    port = free_port()
    config = config_flag(disk / "data", key, port)
    async with eagle_node(disk.parent / "a", *cluster_key(key), f"--peer-port={port}") as node:
        await node.terminate()
        await start_on_full_disk(node, disk)
        former = key.read_text()
        await run([*EAGLE_NODE, "keys", "rotate", config])
        assert key.read_text() != former
        with pytest.raises(CommandFailed, match=r"has not listed its ports\n.*make room"):
            await run([*DOCTOR, config])


async def test_a_node_that_cannot_vote_uses_the_roles_of_the_others(
    disk: Path, here: Site[Origin]
) -> None:
    """It does not know the leases. Each of three nodes would be a fallback tracker."""

    def trackers(status: dict[str, Any]) -> int:
        return sum("tracker" in each["roles"] for each in status["cluster"]["members"])

    put_data_on(disk, "c")
    flags = (*cluster_key(disk.parent / "cluster.key"), UNMEASURED)
    first = await here.node("a", *ELECTED, *flags)
    joins = ("--role=auto", f"--join={first.seeder_address}", *flags)
    second, third = await asyncio.gather(here.node("b", *joins), here.node("c", *joins))
    await until_converged(first, second, third)
    await third.until_logged("as a voter")
    await third.terminate()
    await start_on_full_disk(third, disk)
    await third.until_logged("this node does not vote")
    await third.until_status(lambda now: set(now["node"]["roles"]) == {"peer", "proxy"})
    await first.until_status(lambda now: trackers(now) == 2)
    (disk / "filler").unlink()
    await third.until_status(lambda now: now["cluster"]["leader"])


async def test_a_node_with_room_replaces_the_seeders_if_their_disks_cost_the_quorum(
    disk: Path, here: Site[Origin]
) -> None:
    """Seeders fill their disks first. No leader can move their leases then."""

    def is_seeder_among_three(status: dict[str, Any]) -> bool:
        states = [each["state"] for each in status["cluster"]["members"]]
        return states == 3 * ["alive"] and "seeder" in status["node"]["roles"]

    flags = (*cluster_key(disk.parent / "cluster.key"), UNMEASURED)
    first = await here.node("disk/a", *ELECTED, *flags)
    joins = ("--role=auto", f"--join={first.seeder_address}", *flags)
    seeders = first, await here.node("disk/b", *joins)
    await until_converged(*seeders)
    third = await here.node("c", *joins)
    await until_converged(*seeders, third)
    await third.until_status(lambda now: len(now["cluster"]["voters"]) == 3)
    await asyncio.gather(*(each.kill() for each in seeders))
    for each in seeders:
        each.argv = [*each.argv, f"--join={third.seeder_address}"]  # their own ports change
        await start_on_full_disk(each, disk)
    await third.until_status(is_seeder_among_three)
    for each in seeders:
        await each.until_status(lambda now: "seeder" not in now["node"]["roles"])
    digest = here.registry.add_random(MIB)
    for each in (*seeders, third):
        await pull_blob(each, digest)
    assert len(here.registry.gets(digest)) == 1
    (disk / "filler").unlink()
    await until_converged(*seeders, third)


async def test_the_members_are_saved_once_there_is_room(disk: Path, here: Site[Origin]) -> None:
    """The members do not change meanwhile."""

    def are_unsaved(status: dict[str, Any]) -> bool:
        return "the members are not saved" in str(status["problems"])

    put_data_on(disk, "a")
    flags = (*cluster_key(disk.parent / "cluster.key"), UNMEASURED)
    first = await here.node("a", *ELECTED, *flags)
    fill(disk)
    second = await here.node("b", "--role=peer", f"--join={first.seeder_address}", *flags)
    await first.until_status(are_unsaved)
    (disk / "filler").unlink()
    await first.until_status(lambda now: not are_unsaved(now))
    assert f":{second.port('peer')}" in (disk / "data" / "members.json").read_text()


async def test_a_rotation_is_refused_until_the_imports_can_be_saved(disk: Path) -> None:
    """The key file is on another disk. A catalog of the former key would be set aside."""
    put_data_on(disk, "a")
    image = random_image(disk.parent / "image", [MIB])
    key = disk.parent / "cluster.key"
    port = free_port()
    rotate = [*EAGLE_NODE, "keys", "rotate", config_flag(disk / "data", key, port)]
    flags = (*ELECTED, *cluster_key(key), f"--peer-port={port}", "--cache-reserve=0")
    async with eagle_node(disk.parent / "a", *flags) as node:
        await imported(node, image.layout, f"{NAME}/{REPOSITORY}:latest")
        former = key.read_text()
        fill(disk)
        with pytest.raises(CommandFailed, match="catalog: No space left on device; make room"):
            await run(rotate)
        assert key.read_text() == former
        (disk / "filler").unlink()
        await run(rotate)
        assert former not in key.read_text()
        await node.kill()
        await node.start()
        await pull_image(node, image)


async def test_a_full_node_without_a_replica_follows_a_rotation(
    disk: Path, here: Site[Origin]
) -> None:
    """Its cache is too small for one. After a restart it gets the catalog back from the replica."""
    put_data_on(disk, "b")
    image = random_image(disk.parent / "image", [8 * MIB])
    key = disk.parent / "a.key"
    port = free_port()
    first = await here.node("a", *ELECTED, *cluster_key(key), f"--peer-port={port}", UNMEASURED)
    await imported(first, image.layout, f"{NAME}/{REPOSITORY}:latest", "--replicas=1")
    copy = shutil.copy(key, disk.parent / "b.key")
    joins = ("--role=auto", f"--join={first.seeder_address}", f"--cluster-key-file={copy}")
    second = await here.node("b", *joins, "--cache-size=4MiB", UNMEASURED)
    await until_converged(first, second)
    await until((disk / "data" / "catalog" / "entries.json").exists)
    fill(disk)
    await run([*EAGLE_NODE, "keys", "rotate", config_flag(first.directory / "data", key, port)])
    await second.kill()
    (disk / "filler").unlink()
    await second.start()
    await until(partial(holders, second))
    await pull_image(second, image)


async def test_imports_outlast_a_new_key_file_on_a_full_disk(disk: Path) -> None:
    """The node stops as soon as there is room. A catalog of the former key would be set aside."""
    put_data_on(disk, "a")
    image = random_image(disk.parent / "image", [MIB])
    key = disk.parent / "cluster.key"
    flags = (*ELECTED, *cluster_key(key), "--cache-reserve=0")
    async with eagle_node(disk.parent / "a", *flags) as node:
        await imported(node, image.layout, f"{NAME}/{REPOSITORY}:latest")
        fill(disk)
        cluster_key(disk.parent / "new.key")
        (disk.parent / "new.key").replace(key)
        await node.until_status(lambda now: "catalog: No space left" in str(now["problems"]))
        (disk / "filler").unlink()
        await node.restart()
        await pull_image(node, image)
