"""Nodes with ``--transport bittorrent``. ``tests/integration/pull`` has more, in both modes."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from eagle_node.cache.files import blob_directory
from eagle_node.security.cluster_key import KeyRing, create_key_file, replace_key_file
from tests.integration.lazy.reader import LazyReader
from tests.support import MIB
from tests.support.images import random_image
from tests.support.node import UNMEASURED, Node, cluster_key
from tests.support.process import run
from tests.support.pulls import pull_blob, traffic, until_traffic
from tests.support.site import scripted_site, site

SIZE = 4 * MIB + 99
FLAGS = ("--transport=bittorrent", "--log-level=debug", UNMEASURED)
BY_TORRENT = "BitTorrent has sent it"


def used_torrent(node: Node) -> bool:
    return BY_TORRENT in node.log()


@pytest.mark.parametrize("has_key", [False, True], ids=["plain", "cluster key"])
async def test_libtorrent_carries_a_wave_and_a_restarted_holder_seeds(
    tmp_path: Path, has_key: bool
) -> None:
    """The holder makes its torrent again when its child asks for it."""
    key = cluster_key(tmp_path / "key") if has_key else ()
    async with scripted_site(tmp_path, *FLAGS, *key) as here:
        seeder, first, second, late = await here.nodes("seeder", "a", "b", "c")
        digest = here.registry.add_random(SIZE)
        await asyncio.gather(pull_blob(first, digest), pull_blob(second, digest))
        await second.terminate()
        await first.restart()
        await seeder.until_holders(digest, 2)
        await pull_blob(late, digest)
        await until_traffic(first, "peer_upload_bytes", SIZE)
        for node in (first, second, late):
            await node.until_logged(BY_TORRENT)
        assert here.registry.sent(digest) == SIZE


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
async def test_nodes_that_bind_all_addresses_use_torrents(tmp_path: Path, wildcard: str) -> None:
    """One of them advertises an address that it does not have, as behind NAT."""
    image = random_image(tmp_path / "image", [4 * MIB, 4 * MIB])
    flags = (*FLAGS, *cluster_key(tmp_path / "key"), f"--bind={wildcard}")
    async with site(tmp_path, *flags, image=image, hosts=["seeder", "a", "b"]) as here:
        seeder, direct = await here.nodes("seeder", "a")
        behind_nat = await here.node("b", *seeder.pins, "--advertise=10.77.9.9")
        for node, layer in zip((direct, behind_nat), image.layers, strict=True):
            await pull_blob(node, layer.digest)
            await node.until_logged(BY_TORRENT)


async def test_ranges_small_blobs_and_default_nodes_need_no_torrent(tmp_path: Path) -> None:
    async with scripted_site(tmp_path, UNMEASURED) as here:
        seeder = await here.node("seeder", *FLAGS)
        host = await here.node("a", *seeder.pins, *FLAGS)
        default = await here.node("b", *seeder.pins)
        digest = here.registry.add_random(SIZE)
        await pull_blob(default, digest)
        await seeder.until_holders(digest, 2)
        await pull_blob(host, digest)
        await pull_blob(host, here.registry.add_random(1000))
        lazy = here.registry.content(here.registry.add_random(SIZE, seed=1))
        await LazyReader(host, lazy).read(5000, 2 * MIB)
        assert not used_torrent(host)
        assert (await traffic(host))["registry_bytes"] == 0


async def test_a_blob_above_the_seeders_cache_leaves_the_registry_once(tmp_path: Path) -> None:
    """That seeder never has the whole blob, so a host must not wait for its torrent."""
    async with scripted_site(tmp_path, *FLAGS) as here:
        seeder = await here.node("seeder", "--cache-size=16MiB")
        host = await here.node("a", *seeder.pins)
        digest = here.registry.add_random(24 * MIB)
        await pull_blob(host, digest)
        assert (await traffic(host))["registry_bytes"] == 0
        assert here.registry.sent(digest) == 24 * MIB


async def test_during_a_rotation_no_host_waits_for_the_torrent_of_another_key(
    tmp_path: Path,
) -> None:
    """A torrent carries the CA of the primary key, so the two have different info-hashes."""
    old = create_key_file(tmp_path / "old").primary
    new = create_key_file(tmp_path / "new").primary
    replace_key_file(tmp_path / "old", KeyRing(primary=old, others=(new,)))
    replace_key_file(tmp_path / "new", KeyRing(primary=new, others=(old,)))
    async with scripted_site(tmp_path, *FLAGS) as here:
        seeder = await here.node("seeder", "--cluster-key-file", str(tmp_path / "new"))
        host = await here.node("a", *seeder.pins, "--cluster-key-file", str(tmp_path / "old"))
        await pull_blob(host, here.registry.add_random(SIZE))
        assert "it sends no piece" not in host.log()
        assert (await traffic(host))["registry_bytes"] == 0


async def test_damage_at_the_seeder_fails_no_pull(tmp_path: Path) -> None:
    """Its torrent runs already. The rest comes by transfers, and the seeder repairs its copy."""
    async with scripted_site(tmp_path, *FLAGS) as here:
        _, first, second = await here.nodes("seeder", "a", "b")
        digest = here.registry.add_random(SIZE)
        await pull_blob(first, digest)
        await first.until_logged(BY_TORRENT)
        await first.terminate()
        with (blob_directory(tmp_path / "seeder/data/cache", digest) / "data").open("r+b") as file:
            file.seek(SIZE // 2)
            file.write(bytes(100))
        await pull_blob(second, digest)
        assert SIZE < here.registry.sent(digest) < SIZE + MIB


async def test_a_default_node_imports_neither_libtorrent_nor_grpc() -> None:
    """So it runs on a Python for which they have no builds. Only ``bittorrent`` may need them."""
    code = """if True:
        import importlib, pkgutil, sys, eagle_node
        for module in pkgutil.walk_packages(eagle_node.__path__, "eagle_node."):
            if module.name.split(".")[1] not in ("bittorrent", "__main__"):
                importlib.import_module(module.name)
        print([name for name in ("libtorrent", "grpc") if name in sys.modules])
    """
    assert (await run([sys.executable, "-c", code])).stdout.strip() == "[]"
