"""Ranges of a blob that other nodes have: from them, verified, and hardly from the seeder."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from eagle_node.common.layout import piece_size_of
from eagle_node.common.values import digest_of
from tests.integration.lazy.reader import LazyReader
from tests.integration.pull.parents import corrupt, scripted_parent
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.node import PATIENT, UNMEASURED, Node, cluster_key
from tests.support.origin import Behaviour, Origin
from tests.support.pulls import announce, pull_blob, traffic, until_traffic
from tests.support.site import Site, scripted_site

SIZE = 16 * MIB + 77
PLACES = random.Random(3).sample(range(0, 15 * MIB, 300_000), 20)
LENGTH = 100_000
ASKED = len(PLACES) * LENGTH
EDGES = 2 * piece_size_of(SIZE) * len(PLACES)
"""The most that the alignment to pieces adds to the ranges."""
DATA = random_bytes(SIZE)
DIGEST = digest_of(DATA)


async def start(here: Site[Origin], *, holders: int) -> list[Node]:
    """A seeder and other holders that the tracker knows, then a node that has nothing."""
    here.registry.add(DATA)
    nodes = await here.nodes(*map(str, range(holders + 1)), flags=[PATIENT])
    for node in nodes[:holders]:
        await pull_blob(node, DIGEST)
    await nodes[0].until_holders(DIGEST, holders)
    return nodes


@pytest.mark.parametrize("has_key", [pytest.param(False, marks=pytest.mark.slow), True])
async def test_ranges_come_from_a_node_that_has_them(tmp_path: Path, has_key: bool) -> None:
    """The seeder and the registry send none of the bytes."""
    async with scripted_site(tmp_path, *cluster_key(tmp_path / "key") if has_key else ()) as here:
        seeder, holder, reader = await start(here, holders=2)
        uploaded = (await traffic(seeder))["peer_upload_bytes"]
        await LazyReader(reader, DATA).read(LENGTH, *PLACES)
        assert ASKED <= (await traffic(reader))["peer_download_bytes"] <= ASKED + EDGES
        await until_traffic(holder, "peer_upload_bytes", ASKED)
        assert (await traffic(seeder))["peer_upload_bytes"] == uploaded
        assert here.registry.sent(DIGEST) == SIZE


@pytest.mark.parametrize("dies", ["seeder", pytest.param("holder", marks=pytest.mark.slow)])
async def test_later_ranges_need_either_the_seeder_or_a_holder(tmp_path: Path, dies: str) -> None:
    """After the first range, each is one request to a holder."""
    async with scripted_site(tmp_path) as here:
        seeder, holder, reader = await start(here, holders=2)
        await LazyReader(reader, DATA).read(LENGTH, *PLACES[:2])
        await (seeder if dies == "seeder" else holder).kill()
        await LazyReader(reader, DATA).read(LENGTH, *PLACES)
        assert here.registry.sent(DIGEST) == SIZE


async def test_a_corrupt_range_from_a_peer_is_replaced_by_the_seeders(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here, scripted_parent(corrupt(DATA)) as port:
        seeder, reader = await start(here, holders=1)
        await announce(seeder, DIGEST, SIZE, port=port)
        await LazyReader(reader, DATA).read(LENGTH, *PLACES)
        assert reader.log().count(" is wrong") == 2  # the second time it was asked to verify


async def test_hosts_that_read_the_same_cold_ranges_feed_each_other(tmp_path: Path) -> None:
    """The registry and the seeder send about one copy, and little more than was asked for."""
    async with scripted_site(tmp_path, PATIENT, UNMEASURED) as here:
        here.registry.add(DATA)
        seeder, *hosts = await here.nodes("seeder", "a", "b", "c", "d")
        await asyncio.gather(*(LazyReader(each, DATA).read(LENGTH, *PLACES) for each in hosts))
        moved = (await traffic(hosts[0]))["peer_download_bytes"]
        assert ASKED <= moved <= ASKED + EDGES
        assert here.registry.sent(DIGEST) <= 1.1 * moved
        assert (await traffic(seeder))["peer_upload_bytes"] <= 1.5 * moved


async def test_a_footer_does_not_wait_for_its_layer(tmp_path: Path) -> None:
    """Another client of the same host pulls the whole layer, whose connection stalls."""
    async with scripted_site(tmp_path, PATIENT, UNMEASURED) as here:
        here.registry.add(DATA)
        here.registry.script(DIGEST, Behaviour(stall=MIB, resume=(resume := asyncio.Event())))
        _, host = await here.nodes("seeder", "a")
        whole = asyncio.create_task(pull_blob(host, DIGEST))
        await until_traffic(host, "peer_download_bytes", MIB // 2)
        await asyncio.wait_for(LazyReader(host, DATA).read(51, SIZE - 51), 10)
        resume.set()
        await whole
        assert here.registry.sent(DIGEST) <= 1.1 * SIZE
