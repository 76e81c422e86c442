"""With a cluster key, only the seeder computes a blob's digest. Its verdict proves the rest."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing

import pytest
from aiohttp import web
from msgspec.structs import replace

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.hashes import root_of
from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import by_label, total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Origin
from eagle_node.peer.protocol import (
    MAX_BODY,
    MAX_HEARTBEAT_S,
    FetchCall,
    Header,
    Heartbeat,
    Reply,
    Roots,
    Verdict,
    encode_reply,
)
from eagle_node.peer.server import Caller, Replies
from eagle_node.registry.files import FileRef
from eagle_node.security.trust import Trust
from tests.integration.download.builders import (
    OTHER_REPOSITORY,
    REPOSITORY,
    LocalNode,
    MemorySource,
    Nodes,
    blob_of,
    for_ever,
)
from tests.integration.download.peers import until_called
from tests.support import MIB, http
from tests.support.layers import random_bytes
from tests.support.origin import NAME
from tests.support.waiting import until
from tests.unit.cache.builders import creating, fill, hashes_of
from tests.unit.peer.examples import address_of

SIZE = 6 * MIB + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
SMALL = DATA[:MAX_BODY]


@pytest.fixture
def transfers() -> str:
    return "streams"


async def pair(nodes: Nodes, data: bytes = DATA, **options: object) -> tuple[LocalNode, LocalNode]:
    """A cold seeder, and its child."""
    seeder = await nodes.start(**options)
    child = await nodes.start(seeder, **options)
    for each in (seeder, child):
        each.origins.add(data)
    return seeder, child


def filter_replies(node: LocalNode, change: Callable[[Reply], Reply | None]) -> list[Reply]:
    """Change what ``node`` answers; it hangs at None. The list gets the unchanged replies."""
    replies: list[Reply] = []

    async def answer(call: FetchCall, caller: Caller) -> Replies:
        async with aclosing(node.roots.fetch(call, caller)) as original:
            async for reply in original:
                replies.append(reply)
                if (changed := change(reply)) is None:
                    await for_ever()
                else:
                    yield changed

    node.answer = answer
    return replies


async def pulled_file(nodes: Nodes, child: LocalNode, source: MemorySource) -> BlobFile:
    """The file through which a client of ``child`` has got the blob. It arrives in two parts."""
    source.hold_at = 3 * MIB
    body = bytearray()
    reading = nodes.start_reading(child, BLOB, into=body)
    await until(lambda: len(body) > 2 * MIB)
    file = await child.file(BLOB)
    source.may_send.set()
    assert await reading == DATA
    return file


async def test_a_child_hashes_each_piece_once_and_gets_no_roots(nodes: Nodes) -> None:
    """A later hit is read from the disk, and verified."""
    seeder, child = await pair(nodes)
    replies = filter_replies(seeder, lambda reply: reply)
    file = await pulled_file(nodes, child, seeder.origins.sources[BLOB])
    assert (file.is_vouched, file.pieces.digested) == (True, 0)
    assert not any(isinstance(each, Roots) for each in replies)
    assert (len(seeder.calls), seeder.transfers) == (1, 1)
    sent_from_file = child.sent_from_file
    assert sent_from_file > SIZE / 3
    await child.until_idle()
    child.damage(BLOB, MIB)
    assert await child.read(BLOB) == DATA
    assert child.sent_from_file == sent_from_file


async def test_even_the_first_pieces_reach_a_client_without_a_second_hash(nodes: Nodes) -> None:
    seeder, child = await pair(nodes)
    seeder.origins.sources[BLOB].hold_at = MIB
    body = bytearray()
    nodes.start_reading(child, BLOB, into=body)
    await until(lambda: len(body) == MIB)
    assert child.sent_from_file == MIB


@pytest.mark.parametrize("verdict", [None, Verdict(root=bytes(32))], ids=["none", "another"])
async def test_a_child_computes_the_digest_without_a_fitting_verdict(
    nodes: Nodes, verdict: Verdict | None
) -> None:
    seeder, child = await pair(nodes)
    filter_replies(seeder, lambda reply: verdict if isinstance(reply, Verdict) else reply)
    file = await pulled_file(nodes, child, seeder.origins.sources[BLOB])
    assert (file.is_vouched, file.pieces.digested) == (False, SIZE)
    assert child.origins.fetched == []


async def test_no_other_seeder_fetches_a_blob_only_for_its_verdict(nodes: Nodes) -> None:
    seeder, child = await pair(nodes)
    spare = await nodes.start()
    child.use_seeders(seeder, spare)

    async def answer(call: FetchCall, caller: Caller) -> Replies:
        async with aclosing(seeder.roots.fetch(call, caller)) as replies:
            yield await anext(replies)
            await child.until_received(BLOB, SIZE)
        raise Unavailable("it has died")

    seeder.answer = answer
    assert await child.read(BLOB) == DATA
    assert spare.calls == []


async def test_wrong_bytes_with_fitting_hashes_reach_no_cache_and_end_no_response(
    nodes: Nodes,
) -> None:
    """The parent has got other bytes from the same registry than the seeder."""
    _, child = await pair(nodes)
    parent = await nodes.start()
    child.tracker.set_plan([parent])
    body = bytearray()
    async with creating(parent.cache, DATA, parent.origins.origins(BLOB)[0]) as file:
        file.expect_verdict()
        other = b"x" + DATA[1:]
        writer = await file.claim(file.layout.segments[0].range)
        assert writer is not None
        with writer:
            writer.write(memoryview(other)[: writer.left], hashes_of(other, writer.run))
        await fill(file, DATA, replace(file.range, stop=6 * MIB))
        reading = nodes.start_reading(child, BLOB, into=body)
        await asyncio.wait([reading])
    assert "but the bytes are" in str(reading.exception())
    assert len(body) < SIZE
    assert BLOB.digest not in child.cache


async def test_a_file_of_a_hub_or_web_server_gets_its_digest_on_each_node(nodes: Nodes) -> None:
    """Their clients check none."""
    seeder, child = await pair(nodes)
    blob = FileRef(NAME, "/model.bin").blob(BLOB.digest)
    seeder.origins.sources[blob] = MemorySource(DATA)
    assert await child.read(blob) == DATA
    await child.until_idle()
    handle = await child.cache.open(BLOB.digest)
    assert handle is not None
    with handle:
        assert (handle.file.is_vouched, child.origins.fetched) == (False, [])


async def vouched_lie(nodes: Nodes, **options: object) -> LocalNode:
    """A node that has cached other bytes on the word of a seeder, which is gone."""
    liar = await nodes.start()
    node = await nodes.start(liar, **options)
    other = bytes(SIZE)
    async with creating(liar.cache, DATA, liar.origins.origins(BLOB)[0]) as file:
        file.expect_verdict()
        for segment in file.layout.segments:
            writer = await file.claim(segment.range)
            assert writer is not None
            with writer:
                writer.write(memoryview(other)[: writer.left], hashes_of(other, writer.run))
        file.accept_verdict(root_of(hashes_of(other)))
        await liar.cache.commit(file)
    liar.origins.add(DATA)
    node.origins.add(DATA)
    assert await node.read(BLOB) == other
    await node.until_idle()
    node.use_seeders()
    return node


async def test_the_scrub_finds_a_false_verdict(nodes: Nodes) -> None:
    node = await vouched_lie(nodes)
    assert not await node.cache.verify(BLOB.digest)
    assert BLOB.digest not in node.cache
    assert await node.read(BLOB) == DATA


@pytest.mark.parametrize("state", ["closed", "open", "restarted before", "restarted after"])
async def test_a_verdict_ends_with_the_key(nodes: Nodes, state: str) -> None:
    node = await vouched_lie(nodes, name="node")

    async def restart() -> LocalNode:
        await node.stop()
        restarted = await nodes.start(name="node")
        restarted.origins.add(DATA)
        return restarted

    node = await restart() if state == "restarted before" else node
    handle = await node.cache.open(BLOB.digest) if state == "open" else None
    await node.cache.revoke_verdicts()
    node = await restart() if state == "restarted after" else node
    assert await node.read(BLOB) == DATA
    if handle is not None:
        handle.close()


async def test_a_true_verdict_costs_no_download_when_it_ends(nodes: Nodes) -> None:
    _, child = await pair(nodes)
    assert await child.read(BLOB) == DATA
    await child.until_idle()
    await child.cache.revoke_verdicts()
    assert await child.read(BLOB) == DATA
    assert total(child.metrics.peer_download_bytes) == SIZE
    assert total(child.metrics.cache_damaged_pieces) == 0


async def test_a_client_that_checks_no_digest_gets_no_blob_that_is_only_vouched_for(
    nodes: Nodes,
) -> None:
    node = await vouched_lie(nodes)
    blob = FileRef(NAME, "/model.bin").blob(BLOB.digest)
    node.origins.sources[blob] = MemorySource(DATA)
    assert await node.read(blob) == DATA


async def test_a_parent_with_a_damaged_piece_learns_of_it_and_is_not_blamed(nodes: Nodes) -> None:
    _, child = await pair(nodes)
    parent = await nodes.start()
    await parent.add(DATA)
    parent.damage(BLOB, MIB)
    child.tracker.set_plan([parent])
    assert await child.read(BLOB) == DATA
    assert total(child.metrics.piece_hash_failures) == 1
    assert not parent.cache.is_whole(BLOB.digest)
    assert not any(each.stalled for each in child.tracker.requests)


async def test_a_piece_that_is_lost_behind_a_stream_is_fetched_before_its_end(nodes: Nodes) -> None:
    seeder, child = await pair(nodes)
    seeder.origins.add(DATA, hold_at=3 * MIB)
    nodes.start_reading(child, BLOB)
    await child.until_received(BLOB, 2 * MIB)
    file = await child.file(BLOB)
    file.drop_damaged([file.layout.segments[0].range])
    await child.until_received(BLOB, 2 * MIB)


async def test_a_slow_origin_is_not_the_fault_of_a_parent(nodes: Nodes) -> None:
    """The seeder says that it is queued, and has no piece for longer than a parent may wait."""
    seeder, child = await pair(nodes, timeout_s=0.5)
    source = seeder.origins.add(DATA, hold_at=0)
    filter_replies(seeder, lambda r: replace(r, is_queued=True) if isinstance(r, Heartbeat) else r)
    reading = nodes.start_reading(child, BLOB)
    await until_called(seeder, transfers=1)
    await asyncio.wait([reading], timeout=3.5)
    source.may_send.set()
    assert await reading == DATA
    assert by_label(child.metrics.fallbacks) == {}


@pytest.mark.parametrize("kind", ["another origin", "window"])
async def test_a_download_that_cannot_stream_asks_for_roots(nodes: Nodes, kind: str) -> None:
    seeder = await nodes.start()
    await seeder.add(DATA)
    child = await nodes.start(seeder, cache_size=4 * MIB if kind == "window" else 0)
    parent = await nodes.start()
    await parent.add(DATA, REPOSITORY if kind == "window" else OTHER_REPOSITORY)
    child.tracker.set_plan([parent])
    assert await child.read(BLOB) == DATA
    assert [each.accepts_stream for each in seeder.calls] == [True, False]
    assert (seeder.transfers, by_label(child.metrics.fallbacks)) == (0, {})


async def test_a_stream_goes_on_when_the_cache_fills_up(nodes: Nodes) -> None:
    """A new call would make a seeder that has evicted the blob fetch it again."""
    seeder = await nodes.start()
    await seeder.add(DATA)
    child = await nodes.start(seeder, cache_size=len(DATA) + 2 * MIB)
    async with child.cache.space.temporary_file(len(DATA)):
        assert await child.read(BLOB) == DATA
    assert BLOB.digest not in child.cache
    await seeder.assert_uploaded(len(DATA))
    assert len(seeder.calls) == 1


@pytest.mark.parametrize("trust", [Trust.KEY, Trust.NONE])
async def test_a_small_blob_is_one_call(nodes: Nodes, trust: Trust) -> None:
    seeder, child = await pair(nodes, SMALL, trust=trust)
    assert await child.read(blob_of(SMALL)) == SMALL
    assert (len(seeder.calls), seeder.transfers, child.origins.fetched) == (1, 0, [])
    assert total(child.metrics.peer_download_bytes) == seeder.uploaded == len(SMALL)


async def test_a_small_blob_that_was_long_on_its_way_is_taken(nodes: Nodes) -> None:
    """No heartbeat can pass the reply that has it. The download limit then delays its write."""
    seeder, child = await pair(nodes, SMALL, timeout_s=0.5)
    line = encode_reply(Header(size=len(SMALL), node=seeder.peer, age_s=0, body=SMALL))

    async def answer(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(encode_reply(Heartbeat()) + line[:-1])
        await asyncio.sleep(1.5 * MAX_HEARTBEAT_S)
        await response.write(line[-1:])
        return response

    async with http.web_server(web.post(FetchCall.PATH, answer)) as url:
        child.own.order = [address_of(url)]
        child.traffic.download.rate = 2 * len(SMALL)
        assert await child.read(blob_of(SMALL)) == SMALL
    assert not child.origins.fetched


@pytest.mark.parametrize("body", [SMALL[::-1], SMALL[:-1]], ids=["other", "short"])
async def test_a_small_blob_with_another_digest_is_not_written(nodes: Nodes, body: bytes) -> None:
    seeder, child = await pair(nodes, SMALL)
    filter_replies(seeder, lambda r: replace(r, body=body) if isinstance(r, Header) else r)
    assert await child.read(blob_of(SMALL)) == SMALL
    assert total(child.metrics.peer_download_bytes) == 0


async def test_a_stream_does_not_wait_for_what_a_range_has_fetched(nodes: Nodes) -> None:
    """The parent never gets the middle of the blob, which the child has from a range."""
    data = random_bytes(8 * MIB)
    blob = blob_of(data)
    seeder = await nodes.start()
    await seeder.add(data)
    parent = await nodes.start()
    child = await nodes.start(seeder)
    child.tracker.set_plan([parent])
    async with creating(parent.cache, data, Origin(blob.registry)) as file:
        file.window.want_all()
        with file.window.downloading():
            await fill(file, data, ByteRange(0, MIB))
            whole = nodes.start_reading(child, blob)
            await child.until_received(blob, MIB)
            await child.read(blob, ByteRange(2 * MIB, 6 * MIB))
            await fill(file, data, ByteRange(6 * MIB, 8 * MIB))
            await fill(file, data, ByteRange(MIB, 2 * MIB))
            assert await asyncio.wait_for(whole, 20) == data
    await seeder.assert_uploaded(4 * MIB)
