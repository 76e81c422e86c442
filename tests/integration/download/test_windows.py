"""A blob that fits into no cache comes through its seeder, wherever its readers are."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager

import pytest
from msgspec.structs import replace

from eagle_node.cache.window import MIN_WINDOW, Cursor, Reading
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background
from eagle_node.download.manager import OpenBlob
from eagle_node.download.reader import FIRST_BYTES, BlobReader
from eagle_node.peer.protocol import FetchCall, Roots
from eagle_node.peer.server import Caller, HeartbeatPace, Replies
from tests.integration.download.builders import OTHER_REPOSITORY, RIGHT, LocalNode, Nodes, blob_of
from tests.integration.download.peers import silent, until_called
from tests.support import KIB, MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

SIZE = 24 * MIB + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
WINDOW = 4 * MIB
PATIENCE_S = 25
"""Less than any timeout of the nodes, so none of them ends a stall."""


@pytest.fixture(params=["spans", "streams"])
def transfers(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
async def seeder(nodes: Nodes) -> LocalNode:
    node = await nodes.start(cache_size=2 * WINDOW)
    node.origins.add(DATA)
    return node


@pytest.fixture
async def host(nodes: Nodes, seeder: LocalNode) -> LocalNode:
    """Its own origin has only the size, so a fallback fails the test."""
    node = await nodes.start(seeder, cache_size=2 * WINDOW)
    node.origins.add(DATA, hold_at=0)
    return node


@asynccontextmanager
async def stopped_client(node: LocalNode, offset: int, *, is_whole: bool) -> AsyncIterator[None]:
    """A client that wants all from ``offset`` on, and reads nothing. Its first piece is here."""
    with await node.open(BLOB, is_whole=is_whole) as opened:
        file = opened.file
        with file.window.cursor(Reading.CLIENT, ByteRange(offset, SIZE), is_whole=is_whole):
            opened.download()
            await until(lambda: file.pieces.end_of(offset) > offset, timeout=PATIENCE_S)
            yield


async def assert_arrives(node: LocalNode, wanted: ByteRange | None = None) -> None:
    expected = DATA[wanted.start : wanted.stop] if wanted else DATA
    async with asyncio.timeout(PATIENCE_S):
        assert await node.read(BLOB, wanted) == expected


async def test_a_client_that_has_stopped_holds_up_no_other(
    seeder: LocalNode, host: LocalNode
) -> None:
    async with stopped_client(host, 0, is_whole=True):
        await assert_arrives(host)
    assert seeder.origins.sources[BLOB].sent <= SIZE + WINDOW


async def test_a_window_that_begins_within_a_range_leaves_its_start_behind(
    nodes: Nodes, seeder: LocalNode
) -> None:
    """Otherwise the start would take half of the read-ahead, and be fetched a second time."""
    source = seeder.origins.add(DATA, hold_at=MIB)
    host = await nodes.start(seeder)
    host.origins.add(DATA, hold_at=0)
    wanted = ByteRange(0, 4 * WINDOW)
    body = bytearray()
    request = await host.manager.request(BLOB, RIGHT, is_whole=False)
    with await BlobReader.open(host.manager, request) as reader:
        async with asyncio.timeout(PATIENCE_S), reader.fetching([wanted]):
            file = await host.file(BLOB)
            file.window.limit(MIN_WINDOW)
            source.may_send.set()
            await reader.send(wanted, lambda data, _: body.extend(data))
            assert not file.window.wanted()
    assert body == DATA[: wanted.stop]


async def test_a_client_overtakes_one_that_has_stopped_far_ahead(host: LocalNode) -> None:
    """The first one stays where hf_xet's session does: at a part that is requested late."""
    async with (
        stopped_client(host, WINDOW + 100 * KIB, is_whole=True),
        stopped_client(host, 4 * WINDOW, is_whole=True),
    ):
        await assert_arrives(host)


async def test_more_stopped_clients_than_fetches_hold_up_no_other(host: LocalNode) -> None:
    async with AsyncExitStack() as clients:
        for offset in range(20 * MIB, 0, -2 * MIB):
            await clients.enter_async_context(stopped_client(host, offset, is_whole=False))
        await assert_arrives(host, ByteRange(0, MIB))


@pytest.mark.parametrize(
    "cached", [ByteRange(0, MIB + 64 * KIB), ByteRange(MIB, 3 * WINDOW)], ids=["start", "middle"]
)
async def test_the_seeders_window_passes_bytes_that_the_host_has_from_elsewhere(
    nodes: Nodes, seeder: LocalNode, cached: ByteRange
) -> None:
    """So it is after a change of the seeder."""
    host = await nodes.start(linger_s=0.0)
    host.origins.add(DATA)
    await assert_arrives(host, cached)
    await host.until_idle()
    host.origins.add(DATA, hold_at=0)
    host.use_seeders(seeder)
    await assert_arrives(host)


class NoTicks(HeartbeatPace):
    """No periodic heartbeat tells a call's progress, so a download that needs one stalls."""

    def next_at(self, host: str, now: float) -> float:
        return now + 10 * PATIENCE_S


def stop_ticks(seeder: LocalNode) -> None:
    seeder.answer = lambda call, caller: seeder.roots.fetch(call, replace(caller, pace=NoTicks()))


async def test_the_seeders_window_keeps_up_with_a_parent_that_has_the_blob_from_another_registry(
    nodes: Nodes, seeder: LocalNode, host: LocalNode
) -> None:
    """The host needs only the seeder's roots, so no upload moves that window."""
    parent = await nodes.start()
    await parent.add(DATA, OTHER_REPOSITORY)
    host.tracker.set_plan([parent])
    stop_ticks(seeder)
    await assert_arrives(host)
    await parent.assert_uploaded(SIZE)
    assert seeder.uploaded == 0


@pytest.mark.parametrize("transfers", ["spans"])
@pytest.mark.parametrize("offset", [0, 3 * WINDOW], ids=["beside", "ahead"])
async def test_uploads_move_the_window_of_their_caller_and_not_that_of_another_registry(
    nodes: Nodes, offset: int
) -> None:
    """Both windows know the roots. The other one has these pieces too, or has dropped them."""
    seeder = await nodes.start(cache_size=4 * WINDOW)
    seeder.origins.add(DATA)
    seeder.origins.add(DATA, repository=OTHER_REPOSITORY)
    host = await nodes.start(seeder)
    host.origins.add(DATA, hold_at=0)
    stop_ticks(seeder)
    with (
        await seeder.open(blob_of(DATA, OTHER_REPOSITORY)) as other,
        other.file.window.cursor(Reading.CLIENT, other.file.range, is_whole=True) as cursor,
    ):
        await read_on(other, cursor, offset + 1)
        await assert_arrives(host)
    assert len(seeder.calls) == 1


async def test_a_client_that_starts_again_gets_the_blob_along_the_plan(
    nodes: Nodes, host: LocalNode
) -> None:
    """Otherwise the seeder would send a copy to each host of a wave."""
    seeder = await nodes.start()
    parent = await nodes.start()
    await seeder.add(DATA)
    await parent.add(DATA)
    host.use_seeders(seeder)
    host.tracker.set_plan([parent])
    async with stopped_client(host, 3 * WINDOW, is_whole=True):
        opened = await host.open(BLOB)
    with opened:
        before = seeder.uploaded
        await assert_arrives(host)
    assert seeder.uploaded - before < WINDOW


async def test_the_next_seeder_sends_a_part_of_a_segment_whose_root_the_former_has_sent(
    nodes: Nodes, seeder: LocalNode, host: LocalNode
) -> None:
    """It fetches only that part, so it never has the root of the segment."""
    successor = await nodes.start()
    successor.origins.add(DATA)

    async def without_roots(call: FetchCall, caller: Caller) -> Replies:
        """So it is while its origin sends the first bytes."""
        async with aclosing(successor.roots.fetch(call, caller)) as replies:
            async for reply in replies:
                if call.stop is None or not isinstance(reply, Roots):
                    yield reply

    successor.answer = without_roots
    host.use_seeders(seeder, successor)
    layout = layout_of(SIZE)
    segment = layout.at(WINDOW)
    async with stopped_client(host, 3 * WINDOW, is_whole=True):
        await seeder.close_port()
        await assert_arrives(host, ByteRange(segment.start + layout.piece_size, segment.stop))


async def test_a_child_does_not_wait_for_a_parent_whose_window_is_far_behind(
    nodes: Nodes, seeder: LocalNode, host: LocalNode
) -> None:
    child = await nodes.start(seeder)
    child.origins.add(DATA, hold_at=0)
    child.tracker.set_plan([host])
    await assert_arrives(child, ByteRange(0, 3 * WINDOW))
    async with stopped_client(host, 0, is_whole=True):
        await assert_arrives(child)


@pytest.mark.parametrize("is_whole", [True, False], ids=["resumed", "range"])
@pytest.mark.parametrize("cache_size", [2 * WINDOW, 2 * SIZE])
async def test_a_hub_client_far_ahead_of_the_download_gets_its_first_bytes_early(
    nodes: Nodes, cache_size: int, is_whole: bool
) -> None:
    seeder = await nodes.start()
    await seeder.add(DATA)
    parent = await nodes.start()
    parent.serve_transfer = silent
    host = await nodes.start(seeder, cache_size=cache_size)
    host.tracker.set_plan([parent])
    host.origins.add(DATA, hold_at=0)
    nodes.start_reading(host, BLOB)
    await until_called(parent, transfers=1)
    rest = ByteRange(20 * MIB - 1, SIZE)
    body = bytearray()
    request = await host.manager.request(BLOB, RIGHT, is_whole=is_whole)
    with await BlobReader.open(host.manager, request, keepalive_s=0.1, is_strict=True) as reader:
        sending = reader.send(rest, lambda data, _: body.extend(data))
        async with background(sending, name="client") as client:
            await until(lambda: len(body) >= FIRST_BYTES, timeout=PATIENCE_S)
            host.tracker.set_plan([seeder])
            await client
    assert body == DATA[rest.start :]


async def test_a_runtime_gets_a_byte_now_and_then_while_a_later_client_catches_up(
    nodes: Nodes,
) -> None:
    seeder = await nodes.start()
    await seeder.add(DATA)
    parent = await nodes.start()
    parent.serve_transfer = silent
    host = await nodes.start(seeder, cache_size=2 * WINDOW)
    origin = host.origins.add(DATA)
    body = bytearray()
    may_read_on = threading.Event()

    def write(data: memoryview, _: object) -> None:
        body.extend(data)
        if len(body) >= SIZE // 2:
            may_read_on.wait(PATIENCE_S)

    request = await host.manager.request(BLOB, RIGHT)
    with await BlobReader.open(host.manager, request, keepalive_s=0.1) as reader:
        async with background(reader.send(ByteRange(0, SIZE), write), name="client") as client:
            await until(lambda: len(body) >= SIZE // 2, timeout=PATIENCE_S)
            host.tracker.set_plan([parent])
            later = nodes.start_reading(host, BLOB)
            await until_called(parent, transfers=1)
            may_read_on.set()
            await until(lambda: len(body) % KIB > 2, timeout=PATIENCE_S)
            host.tracker.set_plan([seeder])
            await client
    assert body == await later == DATA
    assert origin.sent < MIB


async def read_on(opened: OpenBlob, cursor: Cursor, count: int) -> None:
    """Move ``cursor`` over about ``count`` bytes, which must be the right ones."""
    file = opened.file
    buffer = memoryview(bytearray(MIB))
    stop = min(cursor.stop, cursor.offset + count)
    async with asyncio.timeout(PATIENCE_S):
        while cursor.offset < stop:
            opened.download()
            data = await file.run(file.read, cursor, buffer, 1.0)
            assert DATA.startswith(data, cursor.offset)
            file.window.advance(cursor, len(data))
            file.window.check()


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 20))]
)
async def test_clients_read_in_any_order_while_the_seeder_changes(
    nodes: Nodes, seeder: LocalNode, host: LocalNode, seed: int
) -> None:
    """One client reads at a time, so the others never help it out of a stall."""
    chance = random.Random(seed)
    successor = await nodes.start(cache_size=chance.choice([2, 4]) * WINDOW)
    successor.origins.add(DATA)
    host.use_seeders(seeder, successor)
    with await host.open(BLOB) as opened, ExitStack() as clients:
        cursors = []
        for start in (0, 0, chance.randrange(SIZE), chance.randrange(SIZE)):
            is_whole = start == 0 or chance.random() < 0.5
            wanted = ByteRange(start, SIZE)
            cursor = opened.file.window.cursor(Reading.CLIENT, wanted, is_whole=is_whole)
            cursors.append(clients.enter_context(cursor))
        while unfinished := [each for each in cursors if each.unread.length]:
            await read_on(opened, chance.choice(unfinished), chance.randrange(2 * WINDOW))
            if chance.random() < 0.1:
                await seeder.close_port()


async def test_an_origin_without_ranges_is_read_past_a_client_that_has_stopped(
    seeder: LocalNode,
) -> None:
    source = seeder.origins.sources[BLOB]
    source.has_ranges = False
    await assert_arrives(seeder, ByteRange(0, WINDOW // 2))
    await until(lambda: not source.live)
    async with stopped_client(seeder, 0, is_whole=True):
        await assert_arrives(seeder, ByteRange(3 * WINDOW, 4 * WINDOW))


async def test_more_stopped_clients_than_connections_to_the_origin_hold_up_no_other(
    nodes: Nodes, seeder: LocalNode
) -> None:
    """The host gives its seeder up before a blocked connection ends by itself."""
    host = await nodes.start(seeder, timeout_s=2.0)
    host.origins.add(DATA, hold_at=0)
    with await seeder.open(BLOB, is_whole=False) as opened, ExitStack() as clients:
        for offset in range(0, 16 * MIB, 2 * MIB):
            wanted = ByteRange(offset, SIZE)
            clients.enter_context(opened.file.window.cursor(Reading.CLIENT, wanted))
        opened.download()
        await seeder.origins.sources[BLOB].until(opened=8)
        await assert_arrives(host, ByteRange(20 * MIB, 21 * MIB))


@pytest.mark.parametrize("transfers", ["spans"])
@pytest.mark.parametrize("cache_size", [0, 2 * WINDOW], ids=["the call ends", "the call pauses"])
async def test_the_seeder_repairs_a_piece_before_the_start_of_the_call(
    nodes: Nodes, cache_size: int
) -> None:
    seeder = await nodes.start(cache_size=cache_size)
    source = seeder.origins.add(DATA, hold_at=0)
    host = await nodes.start(linger_s=0.0)
    host.origins.add(DATA)
    await assert_arrives(host, ByteRange(0, 2 * MIB))
    await host.until_idle()
    host.damage(BLOB, MIB)
    host.origins.add(DATA, hold_at=0)
    host.use_seeders(seeder)
    async with stopped_client(host, 0, is_whole=True):
        await source.until(opened=1)
        file = await host.file(BLOB)
        await file.run(file.scrub, file.range)
        source.may_send.set()
        await assert_arrives(host)


async def test_an_origin_without_ranges_is_read_again_once_the_client_ahead_has_left(
    seeder: LocalNode,
) -> None:
    source = seeder.origins.sources[BLOB]
    source.has_ranges = False
    with ExitStack() as behind:
        async with stopped_client(seeder, 3 * WINDOW, is_whole=False):
            file = await seeder.file(BLOB)
            behind.enter_context(file.window.cursor(Reading.CLIENT, file.range, is_whole=True))
        async with asyncio.timeout(8):  # a blocked connection ends by itself after 10 s
            await source.until(opened=2)
