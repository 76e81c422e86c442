"""Roots come from a seeder, its successor, or a holder. The origin is the last resort."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest
from msgspec.structs import asdict

from eagle_node.common.errors import Denied, DigestMismatch, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import total
from eagle_node.common.ranges import ByteRange
from eagle_node.peer.health import SILENCE_S
from eagle_node.peer.protocol import FetchCall, Frame, Heartbeat, Referral, Reply, Root, Roots
from eagle_node.peer.server import Caller, Replies
from tests.integration.download.builders import (
    OTHER_REPOSITORY,
    RIGHT,
    WRONG,
    LocalNode,
    Nodes,
    blob_of,
)
from tests.integration.download.peers import (
    Unknown,
    after_header,
    by_spans,
    cut_short,
    failing,
    repeating,
    sending,
    silent,
    until_called,
)
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

SIZE = 2 * MIB + MIB // 2 + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
SEGMENTS = layout_of(SIZE).segments
BROKEN = Unavailable("its origin is down")
HASTY_S = 0.4
"""A ``timeout_s`` for tests that wait for it. A seeder is allowed three."""


@pytest.fixture(params=["spans", "streams"])
def transfers(request: pytest.FixtureRequest) -> str:
    return str(request.param)


async def cold(
    nodes: Nodes, *seeders: LocalNode, hold_at: int | None = None, **options: Any
) -> LocalNode:
    """A node whose origin has the blob."""
    node = await nodes.start(*seeders, **options)
    node.origins.add(DATA, hold_at=hold_at)
    return node


async def warm(nodes: Nodes, **options: Any) -> LocalNode:
    node = await nodes.start(**options)
    await node.add(DATA)
    return node


def from_origin(node: LocalNode) -> int:
    return node.origins.sources[BLOB].sent


async def without_seeder(
    nodes: Nodes, **options: Any
) -> tuple[LocalNode, LocalNode, asyncio.Task[bytes]]:
    """A seeder, and its child's pull, which has waited for a successor since the first MiB."""
    seeder = await cold(nodes, hold_at=MIB)
    child = await cold(nodes, seeder, has_elections=True, **options)
    reading = nodes.start_reading(child, BLOB)
    await child.until_received(BLOB, MIB)
    await seeder.close_port()
    return seeder, child, reading


async def test_a_denial_by_the_origin_is_final(nodes: Nodes) -> None:
    first = await cold(nodes)
    second = await cold(nodes)
    child = await cold(nodes, first, second)
    with pytest.raises(Denied) as denied:
        await child.read(BLOB, who=WRONG)
    assert denied.value.challenge == 'Basic realm="r"'
    assert (second.calls, child.origins.fetched) == ([], [])


async def test_a_digest_mismatch_at_the_seeder_discards_the_received_pieces(nodes: Nodes) -> None:
    seeder = await cold(nodes, hold_at=MIB)
    source = seeder.origins.sources[BLOB]
    source.data = bytes(SIZE)
    child = await cold(nodes, seeder)
    body = bytearray()
    reading = nodes.start_reading(child, BLOB, into=body)
    await until(lambda: len(body) == MIB)
    source.may_send.set()
    with pytest.raises(DigestMismatch):
        await reading
    await until(lambda: not child.cache.has_any(BLOB.digest))  # the download ends a moment later


@pytest.mark.parametrize("size", [1000, SIZE])
async def test_a_digest_mismatch_before_a_client_has_a_byte_leads_to_the_origin(
    nodes: Nodes, size: int
) -> None:
    seeder = await nodes.start()
    seeder.origins.add(DATA[:size]).data = bytes(size)
    child = await nodes.start(seeder)
    child.origins.add(DATA[:size])
    await child.manager.fetch(blob_of(DATA[:size]), RIGHT)
    assert child.cache.is_whole(blob_of(DATA[:size]).digest)


async def test_wrong_pieces_of_a_seeder_that_has_died_are_fetched_again(nodes: Nodes) -> None:
    """The origin sends the rest, so it is the last source before the digest mismatch."""
    seeder = await cold(nodes, hold_at=MIB)
    seeder.origins.sources[BLOB].data = bytes(SIZE)
    child = await cold(nodes, seeder)
    fetching = asyncio.create_task(child.manager.fetch(BLOB, RIGHT))
    await child.until_received(BLOB, MIB)
    await seeder.close_port()
    await fetching
    assert child.cache.is_whole(BLOB.digest)


@by_spans
async def test_a_wrong_blob_is_fetched_from_the_origin_once_after_a_seeder(nodes: Nodes) -> None:
    seeder = await warm(nodes)
    seeder.answer = cut_short(seeder, 0, DigestMismatch("wrong bytes"))
    seeder.serve_transfer = silent
    child = await cold(nodes, seeder)
    child.origins.sources[BLOB].data = bytes(SIZE)
    with pytest.raises(DigestMismatch):
        await child.manager.fetch(BLOB, RIGHT)
    assert from_origin(child) == SIZE


@by_spans
async def test_a_refusal_that_overtakes_its_reason_causes_no_second_call(nodes: Nodes) -> None:
    """The seeder would fetch the wrong blob again."""
    seeder = await warm(nodes)
    was_refused = asyncio.Event()

    async def refuse(connection: socket.socket) -> None:
        try:
            await sending(Frame.MISSING)(connection)
        finally:
            was_refused.set()

    async def answer(call: FetchCall, caller: Caller) -> Replies:
        async for reply in seeder.roots.fetch(call, caller):
            yield reply
        await was_refused.wait()
        raise DigestMismatch("wrong bytes")

    seeder.answer = answer
    seeder.serve_transfer = refuse
    assert await (await cold(nodes, seeder)).read(BLOB) == DATA
    assert len(seeder.calls) == 1


async def test_a_failing_seeder_is_replaced_by_the_next_and_the_last_by_the_origin(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    """No election is waited for, because they live."""
    seeders = [await nodes.start(), await nodes.start()]
    for each in seeders:
        each.answer = failing(BROKEN)
    child = await cold(nodes, *seeders, has_elections=True)
    assert await child.read(BLOB) == DATA
    assert [len(each.calls) for each in seeders] == [1, 1]
    assert f"{seeders[1].address}: its origin is down; falling back" in caplog.text


@pytest.mark.parametrize("is_dead", [False, True])
async def test_one_node_goes_to_the_origin_for_all_if_no_seeder_does(
    nodes: Nodes, is_dead: bool
) -> None:
    seeder = await nodes.start()
    seeder.answer = failing(BROKEN)
    if is_dead:
        await seeder.close_port()
    others = [await cold(nodes, seeder, has_elections=True, election_s=0.2) for _ in range(4)]
    for each in others:
        each.own.fallbacks = [others[2].address, others[0].address]
    assert await asyncio.gather(*(each.read(BLOB) for each in others)) == [DATA] * 4
    assert list(map(from_origin, others)) == [0, 0, SIZE, 0]


@by_spans
@pytest.mark.parametrize(
    ("reply", "has_header"), [(Unknown(), False), (Roots(roots=()), True)], ids=["unknown", "none"]
)
async def test_a_seeder_that_sends_nothing_new_is_replaced_by_the_next(
    nodes: Nodes, reply: Reply, has_header: bool
) -> None:
    first = await nodes.start()
    first.answer = after_header(first, SIZE, reply) if has_header else repeating(reply)
    child = await cold(nodes, first, await warm(nodes), timeout_s=HASTY_S)
    assert await child.read(BLOB) == DATA
    assert from_origin(child) == 0


@by_spans
async def test_a_seeder_that_fetches_is_waited_for(nodes: Nodes) -> None:
    seeder = await warm(nodes)

    async def answer(call: FetchCall, caller: Caller) -> Replies:
        for count in range(1, 20):  # for longer than three timeouts and the deadline
            yield Heartbeat(received=count)
            await asyncio.sleep(HASTY_S / 4)
        async for reply in seeder.roots.fetch(call, caller):
            yield reply

    seeder.answer = answer
    child = await cold(nodes, seeder, timeout_s=HASTY_S, deadline_s=1.0)
    assert await child.read(BLOB) == DATA
    assert from_origin(child) == 0


@by_spans
@pytest.mark.parametrize("root", [Root(1, 2, bytes(32)), Root(0, 2 * SIZE, bytes(32))])
async def test_a_seeder_that_sends_a_malformed_root_is_replaced(nodes: Nodes, root: Root) -> None:
    seeder = await nodes.start()
    seeder.answer = after_header(seeder, SIZE, Roots(roots=(root,)))
    assert await (await cold(nodes, seeder)).read(BLOB) == DATA


@pytest.mark.parametrize("error", [None, BROKEN])
async def test_a_seeder_that_has_sent_all_roots_is_no_longer_needed(
    nodes: Nodes, error: Unavailable | None
) -> None:
    """If it dies, the peers continue among themselves instead of all using the origin."""
    seeder = await warm(nodes)
    seeder.answer = cut_short(seeder, None, error)
    child = await cold(nodes, seeder)
    child.tracker.set_plan([await warm(nodes)])
    assert await child.read(BLOB) == DATA
    assert (len(seeder.calls), from_origin(child)) == (1, 0)


@by_spans
async def test_the_swarm_sends_what_has_roots_and_the_origin_the_rest(nodes: Nodes) -> None:
    seeder = await warm(nodes)
    seeder.answer = cut_short(seeder, 3, BROKEN)
    child = await cold(nodes, seeder)
    child.tracker.set_plan([await warm(nodes)])
    assert await child.read(BLOB) == DATA
    assert from_origin(child) == SIZE - SEGMENTS[3].start


@by_spans
@pytest.mark.parametrize("roots", [0, 3])
async def test_a_seeder_that_ends_early_without_an_error_is_asked_again_or_replaced(
    nodes: Nodes, roots: int
) -> None:
    first = await warm(nodes)
    first.answer = cut_short(first, roots)
    child = await cold(nodes, first, await warm(nodes))
    assert await child.read(BLOB) == DATA
    assert from_origin(child) == 0


async def test_the_next_seeder_is_asked_for_the_rest(nodes: Nodes) -> None:
    first = await cold(nodes, hold_at=MIB)
    second = await cold(nodes)
    child = await cold(nodes, first, second)
    reading = nodes.start_reading(child, BLOB)
    await child.until_received(BLOB, MIB)
    await first.close_port()
    assert await reading == DATA
    assert (from_origin(second), from_origin(child)) == (SIZE - MIB, 0)


async def test_the_next_seeder_is_asked_when_the_seeder_dies_as_a_parent(nodes: Nodes) -> None:
    """All peers have the roots, but perhaps none has the rest of the blob."""
    first = await warm(nodes)
    first.serve_transfer = silent
    child = await cold(nodes, first, await cold(nodes))
    reading = nodes.start_reading(child, BLOB)
    await until_called(first, transfers=1)
    await first.close_port()
    assert await reading == DATA
    assert from_origin(child) == 0


async def test_the_next_seeder_in_line_does_not_wait_for_nodes_that_wait_for_it(
    nodes: Nodes,
) -> None:
    first = await cold(nodes, hold_at=MIB)
    parent = await nodes.start()
    parent.serve_transfer = silent
    second = await cold(nodes)
    second.use_seeders(first, second)
    second.tracker.set_plan([parent])
    reading = nodes.start_reading(second, BLOB)
    await until_called(parent, transfers=1)
    await first.close_port()
    assert await asyncio.wait_for(reading, 20) == DATA


@by_spans
async def test_a_node_that_is_called_as_a_seeder_stops_waiting_for_its_parents(
    nodes: Nodes,
) -> None:
    """They may be waiting for its caller."""
    waiting = [await nodes.start() for _ in range(4)]
    for each in waiting:
        each.serve_transfer = sending(Frame.WAITING)
    fallback = await cold(nodes, await warm(nodes), timeout_s=1.0)
    fallback.tracker.set_plan(waiting)
    reading = nodes.start_reading(fallback, BLOB)
    await until_called(waiting[0], transfers=1)
    caller = await cold(nodes, fallback)
    assert await caller.read(BLOB) == await reading == DATA
    assert (from_origin(fallback), from_origin(caller)) == (SIZE, 0)


# Elections


async def test_the_successor_of_the_last_seeder_is_waited_for(nodes: Nodes) -> None:
    """Otherwise all nodes would fall back to the registry at once."""
    _, child, reading = await without_seeder(nodes)
    assert not (await asyncio.wait([reading], timeout=0.3))[0]
    child.use_seeders(await cold(nodes))
    assert await reading == DATA
    assert from_origin(child) == 0


async def test_a_silent_former_seeder_is_replaced_soon(nodes: Nodes) -> None:
    """It waits for its successor."""
    former = await cold(nodes, hold_at=MIB)
    child = await cold(nodes, former, has_elections=True)
    reading = nodes.start_reading(child, BLOB)
    await child.until_received(BLOB, MIB)
    successor = await cold(nodes)
    child.use_seeders(successor)
    assert await asyncio.wait_for(reading, 20) == DATA
    assert from_origin(successor) == SIZE - MIB


# Holders


@pytest.mark.parametrize("wanted", [None, ByteRange(MIB, MIB + 9)])
async def test_a_seeder_that_lacks_a_blob_refers_to_its_holders(
    nodes: Nodes, wanted: ByteRange | None
) -> None:
    """One that has died, or has evicted the blob, is skipped."""
    dead = await nodes.start()
    await dead.close_port()
    empty = await cold(nodes)
    seeder = await cold(nodes)
    seeder.tracker.add_holders(dead, empty, await warm(nodes, is_seeder=False))
    child = await cold(nodes, seeder)
    assert await child.read(BLOB, wanted) == (DATA[wanted.start : wanted.stop] if wanted else DATA)
    assert [from_origin(each) for each in (seeder, empty, child)] == [0, 0, 0]


@pytest.mark.parametrize("reader", ["new seeder", "child"])
async def test_a_blob_that_a_seeder_is_fetching_is_not_fetched_again_by_a_new_one(
    nodes: Nodes, reader: str
) -> None:
    former = await nodes.start()
    source = former.origins.add(DATA, hold_at=MIB)
    first = nodes.start_reading(former, BLOB)
    await former.until_received(BLOB, MIB)
    new = await cold(nodes, has_elections=True)
    last = await cold(nodes)
    new.use_seeders(new, former, last)
    new.tracker.add_partial_holders(last, former)
    node = new if reader == "new seeder" else await cold(nodes, new, former)
    second = nodes.start_reading(node, BLOB)
    await node.until_received(BLOB, MIB)
    source.may_send.set()
    assert (await first, await second) == (DATA, DATA)
    assert [from_origin(each) for each in (former, new, node)] == [SIZE, 0, 0]
    assert not last.calls


async def test_a_seeder_waits_for_no_part_that_comes_from_another_node(nodes: Nodes) -> None:
    """Of the nodes with a part, only the seeders that rank after it are asked at all."""
    earlier = await cold(nodes, hold_at=MIB)
    later = await cold(nodes, earlier)
    other = await cold(nodes, earlier)
    for each in (later, other):
        nodes.start_reading(each, BLOB)
        await each.until_received(BLOB, MIB)
    seeder = await cold(nodes, has_elections=True)
    seeder.use_seeders(earlier, seeder, later)
    seeder.tracker.add_partial_holders(earlier, other, later)
    child = await cold(nodes, seeder)
    assert await child.read(BLOB) == DATA
    assert from_origin(seeder) == SIZE
    assert [call.only_cached for call in later.calls] == [True]
    assert not any(call.only_cached for call in (*earlier.calls, *other.calls))


async def after_election(nodes: Nodes, **options: Any) -> tuple[LocalNode, LocalNode, LocalNode]:
    """A former seeder whose origin stalls after the first MiB, the new seeder, and a child."""
    former = await cold(nodes, hold_at=MIB)
    nodes.start_reading(former, BLOB)
    await former.until_received(BLOB, MIB)
    new = await cold(nodes, has_elections=True)
    new.use_seeders(new, former)
    new.tracker.add_partial_holders(former)
    return former, new, await cold(nodes, new, former, **options)


async def test_a_new_seeder_fetches_the_rest_if_the_former_one_dies(nodes: Nodes) -> None:
    former, new, child = await after_election(nodes)
    reading = nodes.start_reading(child, BLOB)
    await child.until_received(BLOB, MIB)
    await former.close_port()
    assert await reading == DATA
    assert (from_origin(new), from_origin(child)) == (SIZE - MIB, 0)


async def test_a_new_seeder_fetches_the_rest_if_the_former_ones_origin_stalls(nodes: Nodes) -> None:
    former, new, child = await after_election(nodes, timeout_s=HASTY_S)
    assert await child.read(BLOB) == DATA
    assert former.calls[0].only_cached
    assert from_origin(new) >= SIZE - MIB


async def test_a_former_seeder_sends_its_part_only_to_clients_of_its_origin(nodes: Nodes) -> None:
    former, _, child = await after_election(nodes)
    with pytest.raises(Denied):
        await child.read(BLOB, who=WRONG)
    with pytest.raises(Denied):
        await child.read(blob_of(DATA, OTHER_REPOSITORY))
    assert sum(call.only_cached for call in former.calls) == 2
    assert (former.uploaded, former.origins.fetched) == (0, [RIGHT])


async def test_the_seeder_fetches_a_blob_that_no_holder_sends(nodes: Nodes) -> None:
    seeder = await cold(nodes)
    seeder.tracker.add_holders(await cold(nodes))
    child = await cold(nodes, seeder)
    assert await child.read(BLOB) == DATA
    assert [call.accepts_referral for call in seeder.calls] == [True, False]
    assert (from_origin(seeder), from_origin(child)) == (SIZE, 0)


@pytest.mark.parametrize("seeder_is", ["itself", "dead", "unknown"])
async def test_holders_come_before_the_origin(nodes: Nodes, seeder_is: str) -> None:
    dead = await nodes.start()
    await dead.close_port()
    node = await cold(nodes)
    node.use_seeders(*{"itself": [node], "dead": [dead], "unknown": []}[seeder_is])
    node.tracker.add_holders(await warm(nodes, is_seeder=False))
    assert await node.read(BLOB) == DATA
    assert from_origin(node) == 0


async def test_a_holder_serves_no_client_whom_the_origin_denies(nodes: Nodes) -> None:
    holder = await warm(nodes, is_seeder=False)
    node = await cold(nodes)
    node.tracker.add_holders(holder)
    with pytest.raises(Denied):
        await node.read(BLOB, who=WRONG)
    assert (holder.origins.checked, holder.transfers) == ([WRONG], 0)


async def test_a_blob_larger_than_the_seeders_cache_passes_through_it_once(nodes: Nodes) -> None:
    data = random_bytes(6 * MIB)
    seeder = await nodes.start(cache_size=4 * MIB)
    source = seeder.origins.add(data)
    child = await nodes.start(seeder)
    assert await child.read(blob_of(data)) == data
    assert source.sent == total(child.metrics.peer_download_bytes) == len(data)


@pytest.mark.parametrize("wanted", [None, ByteRange(MIB, MIB + 9)], ids=["whole", "range"])
async def test_former_holders_that_pull_again_do_not_wait_for_each_other(
    nodes: Nodes, wanted: ByteRange | None
) -> None:
    """The tracker has not heard of their evictions yet."""
    seeder = await cold(nodes)
    former = [await cold(nodes, seeder, is_seeder=False) for _ in range(3)]
    for node in (seeder, *former):
        node.tracker.add_holders(*(each for each in former if each is not node))
    async with asyncio.timeout(SILENCE_S):
        found = await asyncio.gather(*(each.read(BLOB, wanted) for each in former))
    assert found == [DATA[wanted.start : wanted.stop] if wanted else DATA] * 3


def omit_may_wait(node: LocalNode) -> None:
    """Its calls and referrals lack that field, like those of release 0.3.0."""

    async def answer(call: FetchCall, caller: Caller) -> Replies:
        fields = asdict(call)
        del fields["may_wait"]
        async for reply in node.roots.fetch(FetchCall(**fields), caller):
            yield Referral(holders=reply.holders) if isinstance(reply, Referral) else reply

    node.answer = answer


@pytest.mark.parametrize("older", ["nobody", "seeder", "caller"])
async def test_a_small_blob_that_is_still_arriving_goes_to_another_zone_once(
    nodes: Nodes, older: str
) -> None:
    small = DATA[:5000]
    seeder = await nodes.start()
    source = seeder.origins.add(small, hold_at=1)
    far = [await nodes.start(seeder, is_seeder=False, zone="far") for _ in range(2)]
    for each in far:
        each.origins.add(small)
    for each in {"nobody": [], "seeder": [seeder], "caller": far}[older]:
        omit_may_wait(each)
    readings = [nodes.start_reading(each, blob_of(small)) for each in far]
    await until(lambda: any(each.calls for each in far))
    source.may_send.set()
    assert await asyncio.gather(*readings) == [small] * 2
    assert total(seeder.metrics.peer_upload_bytes) == len(small)


async def test_a_holder_sends_a_small_blob_to_another_zone_once(nodes: Nodes) -> None:
    """The seeder lacks it. The holder sends it again when that zone has lost it."""
    small = DATA[:5000]
    holder = await nodes.start(is_seeder=False)
    await holder.add(small)
    seeder = await nodes.start()
    seeder.tracker.add_holders(holder)
    *far, late = [await nodes.start(seeder, is_seeder=False, zone="far") for _ in range(4)]
    assert await asyncio.gather(*(each.read(blob_of(small)) for each in far)) == [small] * 3
    assert holder.uploaded == len(small)

    for each in far:
        await each.close_port()
    assert await late.read(blob_of(small)) == small
    assert holder.uploaded == 2 * len(small)
    assert not any(call.may_wait for call in holder.calls), "only a tracker has named it"


@pytest.mark.parametrize("wanted", [None, ByteRange(MIB, MIB + 9)], ids=["whole", "range"])
async def test_of_two_seeders_that_call_each_other_one_fetches(
    nodes: Nodes, wanted: ByteRange | None
) -> None:
    """They disagree on the nearest zone for a while after that has changed."""
    first = await cold(nodes)
    second = await cold(nodes)
    first.use_seeders(second, first)
    second.use_seeders(first, second)
    async with asyncio.timeout(SILENCE_S):
        found = await asyncio.gather(first.read(BLOB, wanted), second.read(BLOB, wanted))
    assert list(found) == [DATA[wanted.start : wanted.stop] if wanted else DATA] * 2
    assert 0 in (from_origin(first), from_origin(second))


async def test_a_seeder_gives_up_a_holder_that_calls_it(nodes: Nodes) -> None:
    """That one has evicted the blob after it had taken the seeder's call."""
    seeder = await cold(nodes)
    seeder.use_seeders(seeder)
    former = await cold(nodes, seeder, is_seeder=False)
    former.answer = repeating(Heartbeat())
    seeder.tracker.add_holders(former)
    reading = nodes.start_reading(seeder, BLOB)
    await until(lambda: former.calls)
    async with asyncio.timeout(SILENCE_S):
        assert await former.read(BLOB) == await reading == DATA
    assert from_origin(former) == 0


async def test_a_seeder_that_pulls_from_a_holder_refers_to_it(nodes: Nodes) -> None:
    """The plan may put the seeder below its caller, so each would wait for the other."""
    holder = await warm(nodes, is_seeder=False)
    seeder = await cold(nodes)
    seeder.use_seeders(seeder)
    seeder.tracker.add_holders(holder)
    serve = holder.serve_transfer
    holder.serve_transfer = silent
    nodes.start_reading(seeder, BLOB)
    await until_called(holder, transfers=1)
    holder.serve_transfer = serve
    caller = await cold(nodes, seeder, is_seeder=False)
    async with asyncio.timeout(SILENCE_S):
        assert await caller.read(BLOB) == DATA
    assert from_origin(seeder) == from_origin(caller) == 0


async def test_a_range_does_not_wait_for_the_whole_download_of_a_former_reader(
    nodes: Nodes,
) -> None:
    """The plan may put that download below the new reader, so each would wait for the other."""
    wanted = ByteRange(MIB, MIB + 9)
    seeder = await warm(nodes)
    former = await cold(nodes, seeder, is_seeder=False)
    await former.read(BLOB, wanted)
    await former.read(BLOB)
    await former.until_idle()
    assert await former.cache.space.drop(BLOB.digest)
    parent = await cold(nodes)
    parent.serve_transfer = silent
    former.tracker.set_plan([parent])
    nodes.start_reading(former, BLOB)
    await until_called(parent, transfers=1)
    reader = await cold(nodes, seeder, is_seeder=False)
    async with asyncio.timeout(SILENCE_S):
        assert await reader.read(BLOB, wanted) == DATA[wanted.start : wanted.stop]
    assert former.transfers
