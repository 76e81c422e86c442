"""A seeder repairs its damaged copy once for all hosts, however they read it."""

from __future__ import annotations

import asyncio

import pytest

from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import total
from eagle_node.common.ranges import ByteRange
from tests.integration.download.builders import LocalNode, Nodes, blob_of
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.unit.cache.builders import ORIGIN, read_now, suspend

DATA = random_bytes(8 * MIB)
BLOB = blob_of(DATA)
PIECE = layout_of(len(DATA)).piece_size
by_both = pytest.mark.parametrize("transfers", ["spans", "streams"])


def zero_from(node: LocalNode, offset: int) -> None:
    """As after a power cut: the file has its length, but its later bytes were never written."""
    with (node.cache.directory(BLOB.digest) / "data").open("r+b") as file:
        file.truncate(offset)
        file.truncate(len(DATA))


async def test_a_long_damaged_run_is_one_request_for_all_readers(node: LocalNode) -> None:
    source = await node.add(DATA)
    zero_from(node, MIB)
    assert set(await asyncio.gather(*(node.read(BLOB) for _ in range(20)))) == {DATA}
    assert source.opened == [(MIB, None)]
    assert total(node.metrics.cache_damaged_pieces) == 7 * MIB // PIECE


@by_both
async def test_scattered_damage_costs_a_host_one_more_call(nodes: Nodes) -> None:
    seeder = await nodes.start()
    host = await nodes.start(seeder)
    source = await seeder.add(DATA)
    for offset in range(0, len(DATA), MIB):
        seeder.damage(BLOB, offset)
    assert await host.read(BLOB) == DATA
    assert source.sent == 8 * PIECE
    assert len(seeder.calls) == 2


@by_both
async def test_stripes_that_meet_damage_together_stay_with_the_seeder(nodes: Nodes) -> None:
    seeder = await nodes.start()
    host = await nodes.start(seeder)
    await seeder.add(DATA)
    zero_from(seeder, 0)
    host.tracker.set_plan(*[[seeder]] * 4)
    assert await host.read(BLOB) == DATA
    assert not any(each.stalled for each in host.tracker.requests)


@by_both
async def test_ranges_that_meet_damage_together_stay_with_the_seeder(nodes: Nodes) -> None:
    seeder = await nodes.start()
    host = await nodes.start(seeder)
    await seeder.add(DATA)
    zero_from(seeder, 0)
    source = host.origins.add(DATA)
    ranges = [ByteRange(start, start + MIB) for start in range(0, len(DATA), MIB)]
    assert b"".join(await asyncio.gather(*(host.read(BLOB, each) for each in ranges))) == DATA
    assert not source.opened


async def test_a_partial_blob_remembers_its_damage_when_it_is_opened_again(node: LocalNode) -> None:
    """Lazy snapshotters leave such blobs on a seeder, which closes them between two calls."""
    stored = ByteRange(0, 4 * MIB)
    await suspend(node.cache, DATA, stored)
    node.damage(BLOB, MIB)
    for known_damage in ([], [ByteRange(MIB, MIB + PIECE)]):
        handle = await node.cache.open(BLOB.digest, [ORIGIN])
        assert handle is not None
        with handle:
            assert handle.file.missing(stored) == known_damage
            assert read_now(handle.file, stored) == DATA[:MIB]
