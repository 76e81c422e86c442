"""Downloads from the origin: connections, resuming, ranges. The source is in memory."""

from __future__ import annotations

import asyncio
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

import pytest

from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background
from eagle_node.download.from_origin import OriginSource
from eagle_node.download.parallelism import Parallelism
from eagle_node.registry.responses import RangesNotSupported
from tests.integration.download.builders import (
    CHUNK,
    RETRIES,
    RIGHT,
    LocalNode,
    MemorySource,
    Nodes,
    blob_of,
    refusal,
    token_for,
)
from tests.support import KIB, MIB
from tests.support.layers import random_bytes
from tests.support.origin import NAME
from tests.support.waiting import until

SIZE = 12 * MIB + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
PIECE = layout_of(SIZE).piece_size
SMALL = DATA[: 3 * MIB]
BROKEN = Unavailable("the connection broke")


def limited(retry_after_s: int | None) -> Denied:
    return Denied("slow down", status=429, code="TOOMANYREQUESTS", retry_after_s=retry_after_s)


def breaking(
    node: LocalNode, data: bytes, breaks: dict[int, int], error: EagleError | None = BROKEN
) -> MemorySource:
    """A source whose n-th connection breaks after ``breaks[n]`` bytes."""
    source = node.origins.add(data)
    source.breaks = breaks
    source.break_with = error
    return source


async def assert_reads(node: LocalNode, *starts: int, count: int) -> None:
    """Read ranges of `DATA` at the same time."""
    reads = (node.read(BLOB, ByteRange(start, start + count)) for start in starts)
    assert await asyncio.gather(*reads) == [DATA[start : start + count] for start in starts]


@pytest.mark.parametrize("size", [0, 1, MIB - 1, MIB, MIB + 1, SIZE])
async def test_a_whole_blob_takes_one_request_without_a_range(node: LocalNode, size: int) -> None:
    source = node.origins.add(DATA[:size])
    assert await node.read(blob_of(source.data)) == source.data
    await node.until_idle()
    assert (source.opened, source.sent, source.live) == ([(0, None)], size, 0)
    assert node.origins.checked == []


@pytest.mark.parametrize(("error", "attempts"), [(BROKEN, 2), (refusal(), 1), (limited(1), 1)])
async def test_a_source_that_never_responds_is_retried_once_and_a_denial_never(
    node: LocalNode, error: EagleError, attempts: int
) -> None:
    source = node.origins.add(DATA)
    source.refusals = dict.fromkeys(range(9), error)
    with pytest.raises(type(error)):
        await node.open(BLOB)
    assert len(source.opened) == attempts


@pytest.mark.parametrize("error", [BROKEN, None])
async def test_a_dropped_connection_is_resumed_at_the_exact_byte(
    node: LocalNode, error: Unavailable | None
) -> None:
    source = breaking(node, SMALL, {0: 777_777, 1: MIB - 777_777}, error)
    assert await node.read(blob_of(SMALL)) == SMALL
    assert source.opened == [(0, None), (777_777, None), (MIB, None)]
    assert source.sent == len(SMALL)


async def test_a_reader_gets_bytes_while_the_connection_hangs(
    nodes: Nodes, node: LocalNode
) -> None:
    source = node.origins.add(DATA, hold_at=CHUNK)
    whole = nodes.start_reading(node, BLOB)
    await source.until(sent=CHUNK)
    await assert_reads(node, 0, count=CHUNK)
    source.may_send.set()
    assert await whole == DATA


async def test_a_source_fails_after_the_configured_retries_without_a_byte(node: LocalNode) -> None:
    source = breaking(node, SMALL, {number: 100_000 * (number < 4) for number in range(9)})
    with pytest.raises(Unavailable, match="the connection broke"):
        await node.read(blob_of(SMALL))
    assert len(source.opened) == 4 + RETRIES


async def test_a_blob_whose_size_changes_is_not_resumed(nodes: Nodes, node: LocalNode) -> None:
    source = breaking(node, SMALL, {0: MIB})
    reading = nodes.start_reading(node, blob_of(SMALL))
    await source.until(sent=MIB)
    source.data = DATA
    with pytest.raises(Unavailable, match="changed while it was read"):
        await reading


async def test_a_partial_blob_with_a_wrong_size_is_not_kept(node: LocalNode) -> None:
    source = node.origins.add(DATA)
    source.data = DATA + DATA
    await assert_reads(node, 0, count=100)
    source.data = DATA
    with suppress(Unavailable):
        await node.read(BLOB)
    assert await node.read(BLOB) == DATA


async def test_a_footer_gets_its_own_connection(nodes: Nodes, node: LocalNode) -> None:
    source = node.origins.add(DATA, hold_at=MIB)
    whole = nodes.start_reading(node, BLOB)
    await source.until(sent=MIB)
    source.hold_at = None  # the first connection goes on waiting
    await assert_reads(node, SIZE - 100, count=100)
    assert not whole.done()
    source.may_send.set()
    assert await whole == DATA
    assert len(source.opened) == 2
    assert source.sent <= SIZE + CHUNK


async def test_many_readers_need_few_connections_and_few_duplicate_bytes(
    nodes: Nodes, node: LocalNode
) -> None:
    source = node.origins.add(DATA)
    whole = nodes.start_reading(node, BLOB)
    await assert_reads(node, *(n * 7 % 12 * MIB for n in range(12)), count=1000)
    assert await whole == DATA
    assert len(source.opened) <= 2 * 12
    assert source.sent <= SIZE * 1.1


async def test_small_ranges_fetch_only_their_missing_pieces(node: LocalNode) -> None:
    source = node.origins.add(DATA)
    places = [n * MIB + 77 for n in range(10)]
    for _ in range(2):
        await assert_reads(node, *places, count=100)
    assert (len(source.opened), source.sent) == (len(places), len(places) * PIECE)
    assert node.cache.used <= 2 * MIB


async def test_a_dropped_range_is_resumed_at_the_exact_byte_with_limited_retries(
    node: LocalNode,
) -> None:
    source = breaking(node, DATA, {0: 10_000})
    start = 10 * MIB
    await assert_reads(node, start, count=7 * PIECE)
    stop = start + 7 * PIECE
    assert source.opened == [(start, stop), (start + 10_000, stop)]
    source.breaks = dict.fromkeys(range(9), 0)
    with pytest.raises(Unavailable, match="the connection broke"):
        await assert_reads(node, 0, count=100)
    assert len(source.opened) == 3 + RETRIES


async def test_the_bytes_of_ranges_are_used_for_the_whole_blob(node: LocalNode) -> None:
    source = node.origins.add(DATA)
    await assert_reads(node, 0, 5 * MIB, count=MIB)
    assert await node.read(BLOB) == DATA
    assert source.sent <= SIZE + CHUNK


async def test_ranges_that_cover_the_blob_are_verified_and_cached(node: LocalNode) -> None:
    node.origins.add(SMALL)
    for start in (2 * MIB, 0, MIB):
        await node.read(blob_of(SMALL), ByteRange(start, start + MIB))
    await node.until_idle()
    assert node.cache.is_whole(blob_of(SMALL).digest)


@pytest.mark.parametrize("refuses", [False, True], ids=["ignores them", "refuses them"])
async def test_a_source_without_ranges_is_read_once(node: LocalNode, refuses: bool) -> None:
    source = node.origins.add(DATA)
    source.has_ranges = False
    if refuses:
        source.refusals = {0: RangesNotSupported("only the whole is sent")}
    for start in (10 * MIB, 0):
        await assert_reads(node, start, count=10)
    await node.until_idle()
    assert (len(source.opened), source.sent) == (1 + refuses, SIZE)


async def test_concurrent_ranges_share_one_stream_of_a_source_without_ranges(
    node: LocalNode,
) -> None:
    source = node.origins.add(DATA)
    source.has_ranges = False
    await assert_reads(node, *range(MIB, SIZE - MIB, 2 * MIB), count=10)
    await node.until_idle()
    assert source.sent == SIZE


async def test_a_resume_skips_known_bytes_if_the_server_ignores_the_range(node: LocalNode) -> None:
    source = breaking(node, DATA, {0: 10 * MIB})
    source.has_ranges = False
    assert await node.read(BLOB) == DATA
    assert len(source.opened) == 2


@pytest.mark.parametrize(("retry_after_s", "waits"), [(1, True), (60, False), (None, False)])
async def test_a_short_rate_limit_in_the_middle_is_waited_for(
    node: LocalNode, retry_after_s: int | None, waits: bool
) -> None:
    """A second of delay is better for the client than an aborted body."""
    source = breaking(node, SMALL, {0: MIB})
    source.refusals = {1: limited(retry_after_s)}
    with nullcontext() if waits else pytest.raises(Denied, match="slow down"):
        await node.read(blob_of(SMALL))
    assert len(source.opened) == (3 if waits else 2)


async def test_an_open_range_that_is_left_early_stops(nodes: Nodes) -> None:
    """containerd asks for ``bytes=N-`` and drops the connection after its chunk."""
    node = await nodes.start(linger_s=0.05)
    source = node.origins.add(DATA, hold_at=4 * MIB)
    async with background(node.read(BLOB, ByteRange(3 * MIB, SIZE)), name="reading"):
        await source.until(sent=MIB)
    source.may_send.set()
    await node.until_idle()
    assert source.sent <= MIB + 512 * KIB
    assert source.live == 0


async def test_the_next_download_fetches_only_what_a_failed_one_has_left(node: LocalNode) -> None:
    source = breaking(node, SMALL, {0: MIB + 5}, refusal())
    with pytest.raises(Denied):
        await node.read(blob_of(SMALL))
    assert await node.read(blob_of(SMALL)) == SMALL
    assert source.opened == [(0, None), (MIB, None)]


@pytest.mark.parametrize("chunks", [0, 1, 2, 5, 16])
async def test_stopping_closes_every_connection(nodes: Nodes, node: LocalNode, chunks: int) -> None:
    source = node.origins.add(DATA, hold_at=2 * MIB)
    reading = nodes.start_reading(node, BLOB)
    await source.until(opened=1, sent=chunks * CHUNK)
    await node.stop()
    assert source.live == 0
    with pytest.raises(Unavailable, match="cancelled"):
        await reading


class FourConnections(Parallelism):
    """As after trials that have paid. A busy machine would make none."""

    def update(self, now: float, **_: Any) -> None:
        self.limit = 4


class ParallelOrigin(OriginSource):
    def __init__(self, *parts: Any, **options: Any) -> None:
        super().__init__(*parts, **options)
        self._parallelism[NAME] = FourConnections()


@pytest.mark.parametrize("is_signed_url", [False, True], ids=["token", "signed URL"])
async def test_one_response_has_all_the_rest_before_a_clients_credentials_expire(
    nodes: Nodes, is_signed_url: bool
) -> None:
    """Parallel ranges end 30 s before that."""
    node = await nodes.start(origin_source=ParallelOrigin)
    source = node.origins.add(data := random_bytes(48 * MIB))
    source.pause_s = 0.05
    blob = blob_of(data)
    if is_signed_url:
        blob = replace(blob, url_path=f"/file?Expires={int(time.time()) + 30 + 4}")
        node.origins.sources[blob] = source
    node.origins.allowed.add(token := RIGHT if is_signed_url else token_for(30 + 4))
    reading = nodes.start_reading(node, blob, who=token)
    await source.until(opened=4)
    await until(lambda: source.live == 1 and source.opened[-1][1] is None)
    assert source.sent < len(data) * 3 // 4
    node.origins.allowed.remove(token)
    source.pause_s = 0.0
    assert await reading == data
