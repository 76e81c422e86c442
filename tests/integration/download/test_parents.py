"""Bytes come from the parents of the plan. One that fails costs time, and never the pull."""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from typing import Any

import pytest
from msgspec import Struct

from eagle_node.common.errors import Unavailable
from eagle_node.common.http_server import SocketHandler
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import by_label, total
from eagle_node.common.ranges import ByteRange
from eagle_node.download import fetch
from eagle_node.download.own_node import OwnNode
from eagle_node.download.reader import BlobReader
from eagle_node.peer.health import SILENCE_S
from eagle_node.peer.protocol import Frame, Header, Heartbeat, TransferRequest
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import LONG_POLL_S, Announcement, HeldBlob, PlanRequest
from tests.integration.download.builders import RIGHT, LocalNode, Nodes, blob_of, for_ever, once
from tests.integration.download.peers import (
    by_spans,
    closing,
    repeating,
    sending,
    silent,
    until_called,
)
from tests.integration.tracker.support import tracker
from tests.support import KIB, MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

SIZE = 2 * MIB + MIB // 2 + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
SEGMENTS = layout_of(SIZE).segments
PIECE = layout_of(SIZE).piece_size
HASTY_S = 0.5
"""A ``timeout_s`` for tests that wait for it."""


@pytest.fixture(params=["spans", "streams"])
def transfers(request: pytest.FixtureRequest) -> str:
    return str(request.param)


class Swarm(Struct):
    """A seeder and two peers that have the blob, and a child that has not."""

    seeder: LocalNode
    first: LocalNode
    second: LocalNode
    child: LocalNode

    def assert_origin_is_unused(self) -> None:
        assert self.child.origins.fetched == self.seeder.origins.fetched == []


async def swarm_of(nodes: Nodes, **options: Any) -> Swarm:
    holders = [await nodes.start() for _ in range(3)]
    await asyncio.gather(*(each.add(DATA) for each in holders))
    child = await nodes.start(holders[0], **options)
    child.origins.add(DATA)
    return Swarm(holders[0], holders[1], holders[2], child)


@pytest.fixture
async def swarm(nodes: Nodes) -> Swarm:
    return await swarm_of(nodes)


class Requests:
    """A parent that records what it is asked for, and sends nothing."""

    def __init__(self, node: LocalNode) -> None:
        self.starts: list[int] = []
        node.serve_transfer = self._serve

    async def _serve(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(connection, TransferRequest.LAYOUT.size):
            self.starts.append(TransferRequest.decode(data).wanted.start)
        connection.close()


@pytest.mark.parametrize("size", [0, 1, 256 * KIB])
async def test_a_small_blob_needs_no_plan(nodes: Nodes, size: int) -> None:
    seeder = await nodes.start()
    seeder.origins.add(DATA[:size])
    child = await nodes.start(seeder)
    assert await child.read(blob_of(DATA[:size])) == DATA[:size]
    assert (child.tracker.requests, child.origins.fetched) == ([], [])


async def test_nobody_is_dialled_before_the_plan(nodes: Nodes, swarm: Swarm) -> None:
    child = swarm.child
    child.tracker.may_answer.clear()
    reading = nodes.start_reading(child, BLOB)
    await once(child.tracker.changed, lambda: child.tracker.requests)
    assert child.tracker.requests[0].seeder == swarm.seeder.peer.node_id
    child.tracker.set_plan([swarm.first])
    child.tracker.may_answer.set()
    assert await reading == DATA
    assert swarm.seeder.transfers == 0


@pytest.mark.parametrize("answers", [True, False], ids=["empty plan", "no plan"])
async def test_without_a_planned_parent_the_seeder_sends(swarm: Swarm, answers: bool) -> None:
    if not answers:
        swarm.child.tracker.may_answer.clear()
    assert await swarm.child.read(BLOB) == DATA
    swarm.assert_origin_is_unused()


async def test_a_plan_that_names_this_node_is_not_followed(swarm: Swarm) -> None:
    swarm.child.tracker.set_plan([swarm.child, swarm.first])
    assert await swarm.child.read(BLOB) == DATA
    assert (swarm.child.transfers, swarm.seeder.transfers) == (0, 0)


@by_spans
async def test_each_stripe_has_its_own_window_of_requests(nodes: Nodes) -> None:
    swarm = await swarm_of(nodes, window=2)
    even = Requests(swarm.first)
    odd = Requests(swarm.second)
    swarm.child.tracker.set_plan([swarm.first], [swarm.second])
    nodes.start_reading(swarm.child, BLOB)
    await until(lambda: len(even.starts) + len(odd.starts) >= 4)
    starts = [each.start for each in SEGMENTS]
    assert (even.starts, odd.starts) == (starts[0:4:2], starts[1:4:2])


async def test_a_quick_stripe_goes_on_while_another_waits(nodes: Nodes, swarm: Swarm) -> None:
    swarm.first.serve_transfer = silent
    swarm.child.tracker.set_plan([swarm.first], [swarm.second])
    nodes.start_reading(swarm.child, BLOB)
    file = await swarm.child.file(BLOB)
    await once(
        file.changed, lambda: list(file.pieces.here()) == [each.range for each in SEGMENTS[1::2]]
    )


async def test_a_range_does_not_wait_for_the_whole_blob(nodes: Nodes, swarm: Swarm) -> None:
    swarm.first.serve_transfer = silent
    swarm.child.tracker.set_plan([swarm.first])
    whole = nodes.start_reading(swarm.child, BLOB)
    await until_called(swarm.first, transfers=1)
    assert await swarm.child.read(BLOB, ByteRange(SIZE - 100, SIZE)) == DATA[-100:]
    assert not whole.done()


async def test_a_resumed_download_fetches_only_what_is_missing(nodes: Nodes) -> None:
    swarm = await swarm_of(nodes, linger_s=0.0)
    await swarm.child.read(BLOB, ByteRange(0, MIB + PIECE))
    await swarm.child.until_idle()
    assert await swarm.child.read(BLOB) == DATA
    assert swarm.seeder.calls[-1].start == MIB
    assert total(swarm.child.metrics.peer_download_bytes) == SIZE


@pytest.mark.parametrize("stripes", [1, 2])
async def test_a_former_parent_is_left_at_once_and_no_byte_is_written_twice(
    nodes: Nodes, swarm: Swarm, stripes: int
) -> None:
    """It may be a child now, and wait for this node."""
    child = swarm.child
    swarm.first.traffic.change(upload=MIB // 4)
    child.tracker.set_plan([swarm.first])
    reading = nodes.start_reading(child, BLOB)
    file = await child.file(BLOB)
    await until(lambda: file.received)
    child.tracker.set_plan(*[[swarm.second], [swarm.seeder]][:stripes])
    assert await reading == DATA
    assert file.received == SIZE
    assert swarm.first.uploaded < SIZE / 2
    assert by_label(child.metrics.fallbacks) == {}


@pytest.mark.parametrize(
    ("is_next_remote", "end_s", "stays"),
    [(True, 60, True), (True, 0.01, False), (False, 60, False)],
)
async def test_a_transfer_from_another_zone_may_end_unless_the_next_parent_is_near(
    nodes: Nodes,
    swarm: Swarm,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_next_remote: bool,
    end_s: float,
    stays: bool,
) -> None:
    near = [] if is_next_remote else [swarm.second.peer.node_id]
    monkeypatch.setattr(OwnNode, "is_in_zone", lambda _, node_id: node_id in near)
    monkeypatch.setattr(fetch, "_END_S", end_s)
    swarm.first.traffic.change(upload=MIB if stays else MIB // 4)
    swarm.child.tracker.set_plan([swarm.first])
    reading = nodes.start_reading(swarm.child, BLOB)
    await until(lambda: swarm.first.uploaded)
    swarm.child.tracker.set_plan([swarm.second])
    assert await reading == DATA
    assert (swarm.second.transfers == 0) == stays


async def test_a_dead_parent_is_replaced_at_once_and_reported(swarm: Swarm) -> None:
    await swarm.first.close_port()
    child = swarm.child
    child.tracker.set_plan([swarm.first, swarm.second])
    assert await child.read(BLOB) == DATA
    assert [each.node_id for each in child.tracker.take_unreachable()] == [swarm.first.peer.node_id]
    assert (len(swarm.seeder.calls), swarm.seeder.transfers) == (1, 0)


async def test_a_parent_that_dies_half_way_is_replaced(nodes: Nodes, swarm: Swarm) -> None:
    swarm.first.traffic.change(upload=MIB)
    swarm.child.tracker.set_plan([swarm.first])
    reading = nodes.start_reading(swarm.child, BLOB)
    await until(lambda: swarm.first.uploaded)
    await swarm.first.close_port()
    assert await reading == DATA
    swarm.assert_origin_is_unused()


@by_spans
@pytest.mark.parametrize(
    ("fault", "is_blamed"),
    [
        pytest.param(silent, True, id="silent"),
        pytest.param(closing, True, id="closes"),
        pytest.param(sending(Frame.HASHES, bytes(32)), True, id="wrong hashes"),
        pytest.param(sending(Frame.DATA, b"x"), True, id="garbage"),
        pytest.param(sending(Frame.MISSING, b"no"), False, id="lacks the pieces"),
    ],
)
async def test_a_faulty_parent_is_replaced_and_blamed_only_for_its_own_faults(
    nodes: Nodes, fault: SocketHandler, is_blamed: bool
) -> None:
    swarm = await swarm_of(nodes, timeout_s=HASTY_S)
    swarm.first.serve_transfer = fault
    swarm.second.traffic.change(upload=2 * SIZE)  # the next request for a plan follows a pause
    swarm.child.tracker.set_plan([swarm.first, swarm.second])
    assert await swarm.child.read(BLOB) == DATA
    blamed = {each for request in swarm.child.tracker.requests for each in request.stalled}
    assert (swarm.first.peer.node_id in blamed) == is_blamed
    assert swarm.first.transfers == (2 if fault is closing else 1)
    swarm.assert_origin_is_unused()


async def test_stripes_fail_over_independently(nodes: Nodes, swarm: Swarm) -> None:
    await swarm.second.close_port()
    swarm.child.tracker.set_plan([swarm.first], [swarm.second])
    assert await swarm.child.read(BLOB) == DATA
    shares = [sum(each.length for each in SEGMENTS[first::2]) for first in (0, 1)]
    await until(lambda: [swarm.first.uploaded, swarm.seeder.uploaded] == shares)


@by_spans
async def test_stripes_that_lose_the_seeder_together_ask_one_more_seeder(swarm: Swarm) -> None:
    """If each stripe gave one up, the second of two seeders would be skipped for the origin."""
    swarm.seeder.serve_transfer = sending(Frame.HASHES, bytes(32))
    swarm.child.use_seeders(swarm.seeder, swarm.first)
    swarm.child.tracker.set_plan([], [], [], [])
    assert await swarm.child.read(BLOB) == DATA
    assert (len(swarm.seeder.calls), len(swarm.first.calls)) == (1, 1)
    swarm.assert_origin_is_unused()


async def test_a_seeder_fetches_a_piece_again_that_it_has_lost(swarm: Swarm) -> None:
    swarm.seeder.damage(BLOB, 2 * MIB)
    assert await swarm.child.read(BLOB) == DATA
    assert swarm.seeder.origins.sources[BLOB].sent == PIECE
    assert swarm.child.origins.fetched == []


async def test_a_damaged_piece_is_repaired_from_a_holder_without_a_seeder(swarm: Swarm) -> None:
    swarm.first.tracker.add_holders(swarm.second)
    swarm.first.damage(BLOB, 2 * MIB)
    assert await swarm.first.read(BLOB) == DATA
    assert total(swarm.first.metrics.peer_download_bytes) == PIECE


async def test_a_holder_sends_a_range_instead_of_the_seeder(swarm: Swarm) -> None:
    """One call gives the roots for later ranges too."""
    swarm.child.tracker.add_holders(swarm.seeder, swarm.first)
    assert await swarm.child.read(BLOB, ByteRange(MIB, MIB + 9)) == DATA[MIB : MIB + 9]
    await until(lambda: swarm.seeder.uploaded + swarm.first.uploaded == PIECE)
    assert await swarm.child.read(BLOB, ByteRange(9, 99)) == DATA[9:99]
    assert len(swarm.seeder.calls) == 1
    swarm.assert_origin_is_unused()


async def test_readers_of_the_same_cold_ranges_feed_each_other(nodes: Nodes) -> None:
    seeder = await nodes.start()
    source = seeder.origins.add(DATA)
    readers = [await nodes.start(seeder) for _ in range(4)]
    for reader in readers:
        reader.origins.add(DATA)
    ranges = [ByteRange(start, start + 8 * PIECE) for start in range(0, 2 * MIB, MIB // 2)]
    for each in ranges:
        bodies = await asyncio.gather(*(reader.read(BLOB, each) for reader in readers))
        assert set(bodies) == {DATA[each.start : each.stop]}
    asked = sum(each.length for each in ranges)
    assert source.sent == asked
    assert seeder.uploaded <= 1.5 * asked


async def test_a_piece_of_two_ranges_comes_with_the_one_that_has_its_root_first(
    nodes: Nodes, swarm: Swarm
) -> None:
    """The earlier reader of the other range may be asking this host for that piece."""
    seeder = swarm.seeder
    border = 2 * MIB + 9
    answer = seeder.answer
    header = Header(size=SIZE, node=seeder.peer, age_s=0.0, peers=(swarm.first.peer,))
    seeder.answer = repeating(header, Heartbeat())
    nodes.start_reading(swarm.child, BLOB, ByteRange(border, SIZE))
    await until(lambda: any(each.trace.seeder for each in swarm.child.downloads.running()))
    seeder.answer = answer
    assert await swarm.child.read(BLOB, ByteRange(0, border)) == DATA[:border]
    assert not swarm.first.transfers


@by_spans
async def test_a_range_does_not_wait_for_pieces_that_its_reader_expects_from_a_planned_parent(
    nodes: Nodes, swarm: Swarm
) -> None:
    """That parent may be the node that asks, so each would wait for the other."""
    wanted = ByteRange(0, 9)
    reader = swarm.child
    await reader.read(BLOB, wanted)  # the seeder names it from now on
    await reader.read(BLOB)
    await reader.until_idle()
    assert await reader.cache.space.drop(BLOB.digest)
    parent = await nodes.start(swarm.seeder)
    parent.origins.add(DATA)
    parent.serve_transfer = silent
    reader.tracker.set_plan([parent])
    nodes.start_reading(reader, BLOB)
    await until_called(parent, transfers=1)
    request = await reader.manager.request(BLOB, RIGHT, is_whole=False)
    with await BlobReader.open(reader.manager, request, keepalive_s=0.0) as client:
        async with client.fetching([wanted]), asyncio.timeout(SILENCE_S):
            assert await parent.read(BLOB, wanted) == DATA[:9]
    assert reader.transfers


async def start_with_tracker(nodes: Nodes, url: str, *seeders: LocalNode) -> LocalNode:
    client = await nodes.enter_async_context(TrackerClient([url], timeout_s=60))
    return await nodes.start(*seeders, tracker=client)


async def test_a_wave_follows_the_plan_of_a_real_tracker(nodes: Nodes) -> None:
    running = await nodes.enter_async_context(tracker())
    start = partial(start_with_tracker, nodes, running.url)
    seeder = await start()
    source = seeder.origins.add(DATA, hold_at=0)
    children = [await start(seeder) for _ in range(5)]
    readings = [nodes.start_reading(each, BLOB) for each in children]
    await until(lambda: running.plans >= len(children))
    source.may_send.set()
    assert set(await asyncio.gather(*readings)) == {DATA}
    assert source.sent == SIZE
    assert seeder.uploaded < 4 * SIZE


@pytest.mark.parametrize("transfers", ["streams"])
async def test_a_fallback_that_joins_again_behind_its_child_is_left(nodes: Nodes) -> None:
    """In the chain seeder, first, lacking, last, each end would otherwise wait for the other."""
    running = await nodes.enter_async_context(tracker())
    start = partial(start_with_tracker, nodes, running.url)
    seeder = await start()
    source = seeder.origins.add(DATA, hold_at=MIB)
    first, lacking, last = [await start(seeder) for _ in range(3)]
    readings = [nodes.start_reading(first, BLOB)]
    await first.until_received(BLOB, MIB)
    await running.client.plan(PlanRequest(node=lacking.own.info(), digest=BLOB.digest, size=SIZE))
    readings.append(nodes.start_reading(last, BLOB))
    await last.until_received(BLOB, MIB)
    await first.assert_uploaded(MIB)
    assert lacking.transfers == 1

    # It announces a copy from another registry, and then asks for a plan for its running download.
    whole = HeldBlob(digest=BLOB.digest, size=SIZE)
    await running.announce(Announcement(node=first.own.info(), blobs=(whole,)))
    await until_called(last, transfers=1)
    source.may_send.set()
    async with asyncio.timeout(LONG_POLL_S / 2):  # the end of a long poll brings a new plan anyway
        assert await asyncio.gather(*readings) == [DATA, DATA]


@pytest.mark.parametrize("error", [Unavailable("no torrent"), ZeroDivisionError("a bug"), None])
async def test_a_fault_among_the_peers_fails_no_pull(
    nodes: Nodes, swarm: Swarm, error: Exception | None
) -> None:
    """None: it hangs."""

    class Faulty:
        async def download(self, *_: object) -> None:
            if error is not None:
                raise error
            await for_ever()

    swarm.seeder.own.ports["grpc"] = 9
    child = await nodes.start(swarm.seeder, torrents=Faulty(), deadline_s=60 if error else 0.5)
    child.origins.add(DATA)
    assert await child.read(BLOB) == DATA
    assert bool(child.origins.fetched) != isinstance(error, Unavailable)
