"""Faults of the host that has the only replica of an import, or is about to have it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from eagle_node.cache.files import blob_directory
from eagle_node.common.values import Digest, digest_hex, digest_of
from tests.bench.usage import until_idle
from tests.integration.catalog.commands import command, evict_all, holders, imported
from tests.integration.cluster.hosts import Hosts
from tests.support import MIB, http, write
from tests.support.fleet import until_converged
from tests.support.images import Image, random_image
from tests.support.node import Node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, blob_url, pull_image
from tests.support.site import scripted_site
from tests.support.waiting import until_value

IMAGE = f"{NAME}/{REPOSITORY}:latest"


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return random_image(tmp_path / "image", [2 * MIB])


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[Hosts]:
    async with scripted_site(tmp_path) as here:
        yield Hosts(here)


def layer_file(node: Node, image: Image) -> Path:
    return (
        blob_directory(node.directory / "data" / "cache", Digest(image.layers[0].digest)) / "data"
    )


async def until_holders(node: Node, count: int) -> list[str]:
    found = await until_value(
        partial(holders, node), lambda now: IMAGE in now and len(now[IMAGE]) == count, timeout=60
    )
    return found[IMAGE]


async def with_one_replica(hosts: Hosts, image: Image) -> tuple[Node, Node]:
    """The holder, and the other node."""
    first, second = await hosts.cluster("a", "b")
    await imported(first, image.layout, IMAGE, "--replicas=1")
    return (first, second) if await until_holders(first, 1) == ["a"] else (second, first)


async def leave_no_room(hosts: Hosts, node: Node) -> None:
    await hosts.run(node.directory.name, "config", "set", "cache-size", "1MB")
    await node.until_status(lambda status: status["cache"]["limit_bytes"] == 10**6)


async def make_unreadable(node: Node, image: Image) -> Path:
    """Returns where the bytes are. A link to itself fails each call, as a disk with EIO does."""
    data = layer_file(node, image)
    aside = data.rename(data.with_name("aside"))
    data.symlink_to(data)
    with suppress(aiohttp.ClientError):
        await http.get(blob_url(node, image.layers[0].digest))
    await node.until_logged("it cannot be read")
    return aside


async def test_it_outlasts_a_read_error_and_an_uninstall_meanwhile(
    hosts: Hosts, image: Image
) -> None:
    first, second = await hosts.cluster("a", "b")
    await second.terminate()
    await first.until_logged("b (127.0.0.1) left")
    await imported(first, image.layout, IMAGE, "--replicas=1")
    aside = await make_unreadable(first, image)
    assert await holders(first) == {IMAGE: []}
    assert "the only live replica" in await hosts.refused("a", "uninstall")
    aside.rename(layer_file(first, image))
    await until_holders(first, 1)
    await pull_image(first, image)


@pytest.mark.parametrize("names", ["a", "ab"], ids=["by an import", "from another replica"])
async def test_one_that_stays_unreadable_is_replaced(
    hosts: Hosts, image: Image, names: str
) -> None:
    node, *others = await hosts.cluster(*names)
    await imported(node, image.layout, IMAGE)
    await make_unreadable(node, image)
    if not others:
        await imported(node, image.layout, IMAGE)
    await until_holders(node, len(names))
    assert digest_of(layer_file(node, image).read_bytes()) == image.layers[0].digest


async def test_uninstall_keeps_one_that_was_unreadable_at_the_start(
    hosts: Hosts, image: Image
) -> None:
    holder, other = await hosts.cluster("a", "b")
    await leave_no_room(hosts, other)
    await imported(holder, image.layout, IMAGE, "--replicas=1")
    await make_unreadable(holder, image)
    await holder.restart()
    await until_converged(holder, other)
    assert "the only live replica" in await hosts.refused("a", "uninstall")


async def test_a_host_that_has_pulled_it_takes_the_place_of_its_dead_holder(
    hosts: Hosts, image: Image
) -> None:
    holder, other = await with_one_replica(hosts, image)
    await pull_image(other, image)
    await other.restart()
    assert await holders(other) == {IMAGE: [holder.directory.name]}
    assert "this node is a replica" not in other.log().rpartition(" starts on ")[2]
    await holder.kill()
    await until_value(partial(holders, other), {IMAGE: [other.directory.name]}.__eq__, timeout=60)


@pytest.mark.parametrize("lose", [Path.unlink, partial(write, text="damaged")])
async def test_its_host_is_a_holder_again_after_it_has_lost_its_catalog(
    hosts: Hosts, image: Image, lose: Callable[[Path], object]
) -> None:
    """It stands in for the first node of the placement, which has no room."""
    other, holder = await with_one_replica(hosts, image)
    await command(other, "images", IMAGE, "--remove")
    await other.until_status(lambda status: not status["cache"]["pinned_bytes"])
    await leave_no_room(hosts, other)
    await imported(holder, image.layout, IMAGE, "--replicas=1")
    await holder.terminate()
    lose(holder.directory / "data" / "catalog" / "entries.json")
    await holder.start()
    assert await until_holders(other, 1) == [holder.directory.name]


async def test_a_new_holder_verifies_what_it_had_cached(hosts: Hosts, image: Image) -> None:
    holder, other = await with_one_replica(hosts, image)
    await pull_image(other, image)
    await other.restart()
    with layer_file(other, image).open("r+b") as file:
        file.write(b"damage")
    await imported(holder, image.layout, IMAGE, "--replicas=2")
    assert digest_of(layer_file(other, image).read_bytes()) == image.layers[0].digest


async def test_a_model_with_an_empty_file_gets_a_holder_when_a_host_has_pulled_the_rest(
    hosts: Hosts, tmp_path: Path
) -> None:
    """Each of the two other hosts has one of its files when the holder dies."""
    for name, text in {"first": "1", "second": "2", "__init__.py": ""}.items():
        write(tmp_path / "model" / name, text)
    nodes = {each.directory.name: each for each in await hosts.cluster("a", "b", "c")}
    (row,) = await imported(nodes["a"], tmp_path / "model", "hf://acme/m", "--replicas=1")
    holder = nodes.pop(row["holders"][0])
    one, other = nodes.values()

    async def pull(node: Node, name: str) -> None:
        answer = await http.get(f"{node.proxy_url}/hf/acme/m/resolve/main/{name}")
        assert answer.status == 200

    for node, name in ((one, "first"), (other, "second")):
        await evict_all(node)
        await pull(node, name)
    await holder.terminate()
    await one.until_logged("(127.0.0.1) left")
    await until_idle([one.process.pid])
    assert await holders(one) == {"hf://acme/m": []}
    await pull(one, "second")
    await until_value(partial(holders, one), lambda now: bool(now["hf://acme/m"]), timeout=60)


async def test_a_host_whose_copy_has_failed_becomes_a_holder_once_it_has_room(
    hosts: Hosts, tmp_path: Path
) -> None:
    """No holder is left to ask it again. Its copy is in a ``model-cache``, which takes no room."""
    weights = bytes(2 * MIB)
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "weights").write_bytes(weights)
    cached = tmp_path / "hub" / "models--acme--m" / "blobs" / digest_hex(digest_of(weights))
    cached.parent.mkdir(parents=True)
    cached.write_bytes(weights)
    await hosts.run("b", "config", "set", "model-cache", str(tmp_path / "hub"))
    holder, other = await hosts.cluster("a", "b")
    await leave_no_room(hosts, other)
    await imported(holder, tmp_path / "model", "hf://acme/m", "--replicas=1")
    assert (await http.get(f"{other.proxy_url}/hf/acme/m/resolve/main/weights")).status == 200
    await holder.terminate()
    await other.until_status(lambda status: "has no live replica" in str(status["problems"]))
    await hosts.run("b", "config", "set", "cache-size", "1GB")
    await until_value(partial(holders, other), {"hf://acme/m": ["b"]}.__eq__)
    assert "replica" not in str((await other.status())["problems"])
