"""Ranges of one host that overlap: none waits in a circle, and no short one for a long one."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

import pytest

from eagle_node.cache.window import Reading
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.peer.protocol import Frame
from tests.integration.download.builders import LocalNode, Nodes, blob_of
from tests.integration.download.peers import by_spans, sending, until_called
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

SIZE = 3 * MIB
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
SEGMENTS = layout_of(SIZE).segments
PIECE = layout_of(SIZE).piece_size
EARLIER = ByteRange(0, 3 * MIB // 2 + PIECE)
WITHIN = ByteRange(5 * MIB // 4, 3 * MIB // 2)
BEYOND = ByteRange(5 * MIB // 4, 2 * MIB)


def serve_after(node: LocalNode, event: Callable[[], Awaitable[object]]) -> None:
    serve = node.serve_transfer

    async def serve_later(connection: socket.socket) -> None:
        await event()
        await serve(connection)

    node.serve_transfer = serve_later


async def two_parents(nodes: Nodes, later: ByteRange) -> tuple[LocalNode, LocalNode, LocalNode]:
    """A reader of `EARLIER`, one of ``later``, and their child."""
    seeder = await nodes.start()
    await seeder.add(DATA)
    first, second, child = [await nodes.start(seeder, timeout_s=60.0) for _ in range(3)]
    for node in (first, second, child):
        node.origins.add(DATA)
    await first.read(BLOB, EARLIER)
    await second.read(BLOB, later)
    serve_after(first, lambda: until_called(second, transfers=1))
    return first, second, child


@by_spans
@pytest.mark.parametrize("later", [WITHIN, BEYOND], ids=["within", "beyond"])
async def test_an_earlier_range_takes_over_the_pieces_for_which_a_later_one_waits(
    nodes: Nodes, later: ByteRange
) -> None:
    """The parent of the later range may be waiting for this host, in the earlier one's tree.

    The earlier one's parent has no hashes beyond it, so the later one's roots are of no use.
    """
    first, second, child = await two_parents(nodes, later)
    second.serve_transfer = sending(Frame.WAITING)
    reading = nodes.start_reading(child, BLOB, EARLIER)
    await until_called(first, transfers=1)
    nodes.start_reading(child, BLOB, later)
    async with asyncio.timeout(10):
        assert await reading == DATA[: EARLIER.stop]
        await until(lambda: first.uploaded == EARLIER.length)


async def test_a_later_range_keeps_its_requests_at_a_parent_that_has_the_pieces(
    nodes: Nodes,
) -> None:
    first, second, child = await two_parents(nodes, WITHIN)
    second.traffic.upload.rate = 2 * WITHIN.length
    serve_after(second, lambda: child.until_received(BLOB, WITHIN.start))
    reading = nodes.start_reading(child, BLOB, EARLIER)
    await until_called(first, transfers=1)
    assert await child.read(BLOB, WITHIN) == DATA[WITHIN.start : WITHIN.stop]
    assert await reading == DATA[: EARLIER.stop]
    assert first.uploaded <= EARLIER.length - WITHIN.length


async def test_a_read_does_not_wait_for_the_root_of_an_earlier_range(nodes: Nodes) -> None:
    """The origin stalls within that root's segment, after the bytes of the read."""
    seeder = await nodes.start(timeout_s=60.0)
    child = await nodes.start(seeder, timeout_s=60.0, window=1)
    segment = layout_of(SIZE).at(MIB)
    source = seeder.origins.add(DATA, hold_at=segment.start + segment.length // 2)
    child.origins.add(DATA)
    nodes.start_reading(child, BLOB, ByteRange(segment.start, SIZE))
    await source.until(sent=segment.length // 2)
    short = ByteRange(segment.start - PIECE, segment.start + PIECE)
    async with asyncio.timeout(10):
        assert await child.read(BLOB, short) == DATA[short.start : short.stop]


@pytest.mark.parametrize("is_requested", [False, True])
async def test_a_read_does_not_wait_for_the_bytes_that_its_client_has_skipped(
    nodes: Nodes, is_requested: bool
) -> None:
    """The client leaves a long range of a slow origin, before or after the call for a part."""
    seeder = await nodes.start(timeout_s=60.0)
    child = await nodes.start(seeder, timeout_s=60.0)
    source = seeder.origins.add(DATA, hold_at=SEGMENTS[0].stop)
    child.origins.add(DATA)
    part = ByteRange(2 * MIB, 2 * MIB + PIECE)
    with await child.open(BLOB, is_whole=False) as opened, ExitStack() as next_request:
        window = opened.file.window
        with window.cursor(Reading.CLIENT, ByteRange(0, SIZE - PIECE)):
            opened.download()
            await child.until_received(BLOB, SEGMENTS[0].stop)
            source.hold_at = None  # only the first connection waits
            next_request.enter_context(window.cursor(Reading.CLIENT, part))
            if is_requested:
                await until_called(seeder, calls=2)
        async with asyncio.timeout(10):
            assert await child.read(BLOB, part) == DATA[part.start : part.stop]
