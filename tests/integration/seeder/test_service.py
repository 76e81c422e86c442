"""A node's replies to a `FetchCall`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from typing import Any

import pytest

from eagle_node.cache.hashes import hash_pieces, root_of
from eagle_node.common.errors import Denied, DigestMismatch, DiskFailure, NoSpace, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background, monotonic
from eagle_node.peer.protocol import (
    HEARTBEAT_S,
    BlobName,
    FetchCall,
    Header,
    Heartbeat,
    Referral,
    Reply,
    Root,
    Roots,
)
from eagle_node.peer.server import Caller, Replies
from eagle_node.registry.credentials import ANONYMOUS, NODE_CREDENTIALS, Credentials
from eagle_node.registry.names import BadName, BlobRef
from eagle_node.registry.responses import BlobPermission
from eagle_node.tracker.messages import Holder, NodeInfo
from tests.integration.download.builders import (
    LOOPBACK,
    OTHER_REPOSITORY,
    RIGHT,
    WRONG,
    LocalNode,
    Nodes,
    blob_of,
)
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until
from tests.unit.tracker.builders import node_id

SIZE = 3 * MIB + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
FALSE = bytes(SIZE)
LAYOUT = layout_of(SIZE)
PIECE = LAYOUT.piece_size


def root(span: ByteRange, data: bytes = DATA) -> Root:
    hashes = hash_pieces(memoryview(data)[span.start : span.stop], PIECE)
    return Root(span.start, span.stop, root_of(hashes))


ALL = [root(each.range) for each in LAYOUT.segments]


def fetch(
    node: LocalNode,
    who: Credentials = RIGHT,
    *,
    blob: BlobRef = BLOB,
    caller: int = 1,
    group: str = "",
    **fields: Any,
) -> Replies:
    info = NodeInfo(node_id=node_id(caller), host=LOOPBACK, port=caller, group=group)
    call = FetchCall(blob=BlobName.of(blob), node=info, **fields)
    return node.roots.fetch(call, Caller(LOOPBACK, who))


async def rest(replies: AsyncIterator[Reply]) -> list[Reply]:
    """All but the heartbeats."""
    return [each async for each in replies if not isinstance(each, Heartbeat)]


async def roots_in(replies: AsyncIterator[Reply]) -> list[Root]:
    return [root for each in await rest(replies) if isinstance(each, Roots) for root in each.roots]


async def header_of(replies: Replies) -> Header:
    async with aclosing(replies):
        header = await anext(replies)
    assert isinstance(header, Header)
    return header


async def test_the_header_comes_first_and_each_root_when_its_segment_is_here(
    node: LocalNode,
) -> None:
    """The download with the client's credentials also authorizes it, and is announced."""
    source = node.origins.add(DATA, hold_at=LAYOUT.segments[0].stop)
    replies = fetch(node)
    header = await anext(replies)
    assert isinstance(header, Header)
    assert (header.size, header.node) == (SIZE, node.peer)
    await until(lambda: node.tracker.announcements)
    assert node.tracker.announcements[0].blobs[0].from_registry
    while isinstance(reply := await anext(replies), Heartbeat):
        pass
    assert reply == Roots(roots=(ALL[0],))
    source.may_send.set()
    assert await roots_in(replies) == ALL[1:]
    assert node.origins.checked == []


async def test_a_slow_caller_misses_no_root(node: LocalNode) -> None:
    node.origins.add(DATA)
    replies = fetch(node)
    await anext(replies)
    await node.until_idle()
    assert await roots_in(replies) == ALL


async def test_many_callers_share_one_download(node: LocalNode) -> None:
    source = node.origins.add(DATA)
    assert await asyncio.gather(*(roots_in(fetch(node)) for _ in range(20))) == [ALL] * 20
    assert source.opened == [(0, None)]


@pytest.mark.parametrize(
    "fields", [{}, {"stop": 9, "wants_all_roots": True}, {"only_cached": True}]
)
@pytest.mark.parametrize("who", [WRONG, ANONYMOUS])
async def test_roots_go_only_to_authorized_callers(
    node: LocalNode, who: Credentials, fields: dict[str, Any]
) -> None:
    """The node's own login is not used for them."""
    await node.add(DATA)
    node.origins.allowed.add(NODE_CREDENTIALS)
    await node.read(BLOB, who=NODE_CREDENTIALS)
    with pytest.raises(Denied):
        await anext(fetch(node, who, **fields))
    assert node.origins.checked == [NODE_CREDENTIALS, who]


async def test_a_caller_joins_a_prefetch_only_with_its_own_permission(node: LocalNode) -> None:
    source = node.origins.add(DATA, hold_at=MIB)
    node.prefetcher.note(BLOB, SIZE, RIGHT)
    await source.until(sent=MIB)
    with pytest.raises(Denied):
        await anext(fetch(node, WRONG))
    source.may_send.set()
    assert await roots_in(fetch(node)) == ALL
    assert source.opened == [(0, None)]


@pytest.mark.parametrize("is_cached", [True, False], ids=["cached", "downloading"])
async def test_no_roots_come_from_the_bytes_of_another_registry(
    node: LocalNode, is_cached: bool
) -> None:
    """The client may control its registry."""
    node.origins.add(DATA, repository=OTHER_REPOSITORY)
    await node.read(blob_of(DATA, OTHER_REPOSITORY), None if is_cached else ByteRange(0, 2 * MIB))
    node.origins.add(DATA).data = FALSE
    found = await roots_in(fetch(node, stop=PIECE, wants_all_roots=True))
    assert found == [root(ByteRange(0, PIECE), FALSE)]
    with pytest.raises(Unavailable, match="does not have"):
        await anext(fetch(node, only_cached=True))


@pytest.mark.parametrize("is_seeder", [True, False])
async def test_a_holder_answers_only_for_a_whole_blob_and_fetches_nothing(
    nodes: Nodes, is_seeder: bool
) -> None:
    node = await nodes.start(is_seeder=is_seeder)
    source = node.origins.add(DATA)
    with pytest.raises(Unavailable, match="does not have"):
        await anext(fetch(node, only_cached=is_seeder))
    assert source.opened == []
    await node.add(DATA)
    assert await roots_in(fetch(node, only_cached=is_seeder)) == ALL


async def test_a_referral_names_the_other_nodes_that_have_the_whole_blob(
    nodes: Nodes, node: LocalNode
) -> None:
    source = node.origins.add(DATA)
    holder = await nodes.start()
    partial = await nodes.start()
    node.tracker.known_holders.append(Holder(peer=partial.peer, segments=b"\x01"))
    node.tracker.add_holders(node, holder)
    referral = Referral(holders=(holder.peer,), may_wait=False)
    assert await rest(fetch(node, accepts_referral=True)) == [referral]
    assert source.opened == []


async def first_replies(node: LocalNode, calls: list[Replies]) -> list[Reply]:
    """The first reply to each call. All of them have begun before the tracker answers."""
    node.tracker.may_name_holders.clear()
    async with AsyncExitStack() as stack:
        for each in calls:
            stack.push_async_callback(each.aclose)
        replies = asyncio.gather(*map(anext, calls))
        await until(lambda: node.tracker.look_ups)
        node.tracker.may_name_holders.set()
        return await replies


async def test_the_calls_for_a_cold_blob_share_one_look_up_in_each_group(node: LocalNode) -> None:
    node.origins.add(DATA)
    calls = [
        fetch(node, caller=number, group=group, accepts_referral=True)
        for number, group in enumerate("aaabbb", 1)
    ]
    assert all(isinstance(each, Header) for each in await first_replies(node, calls))
    assert sorted(each.group for each in node.tracker.look_ups) == ["a", "b"]


async def test_a_seeders_own_client_and_its_callers_share_one_look_up(node: LocalNode) -> None:
    node.origins.add(DATA)
    node.use_seeders(node)
    node.tracker.may_name_holders.clear()
    async with background(node.read(BLOB), name="client") as reading:
        await until(lambda: node.tracker.look_ups)
        calls = [fetch(node, caller=number, accepts_referral=True) for number in (1, 2)]
        replies = asyncio.gather(*map(rest, calls))
        await asyncio.sleep(0)  # the calls begin
        node.tracker.may_name_holders.set()
        assert all(isinstance(each[0], Header) for each in await replies)
        assert await reading == DATA
    assert [each.node_id for each in node.tracker.look_ups] == [node.own.node_id]


async def test_each_call_for_a_blob_with_holders_gets_those_near_its_node(
    nodes: Nodes, node: LocalNode
) -> None:
    holder = await nodes.start()
    node.tracker.add_holders(holder)
    calls = [fetch(node, caller=number, accepts_referral=True) for number in (1, 2, 3)]
    referral = Referral(holders=(holder.peer,), may_wait=False)
    assert await first_replies(node, calls) == [referral] * 3
    assert sorted(each.port for each in node.tracker.look_ups) == [1, 2, 3]


async def test_a_shared_look_up_outlasts_the_call_that_began_it(
    nodes: Nodes, node: LocalNode
) -> None:
    holder = await nodes.start()
    node.tracker.add_holders(holder)
    node.tracker.may_name_holders.clear()
    first, second = (fetch(node, caller=number, accepts_referral=True) for number in (1, 2))
    async with background(rest(first), name="call"):
        staying = asyncio.create_task(rest(second))
        await until(lambda: node.tracker.look_ups)
    node.tracker.may_name_holders.set()
    assert await staying == [Referral(holders=(holder.peer,), may_wait=False)]


async def test_a_seeder_that_has_or_fetches_the_blob_refers_to_nobody(
    nodes: Nodes, node: LocalNode
) -> None:
    source = node.origins.add(DATA, hold_at=0)
    node.tracker.add_holders(await nodes.start())
    await header_of(fetch(node))
    await header_of(fetch(node, accepts_referral=True))
    source.may_send.set()
    await node.until_idle()
    await header_of(fetch(node, accepts_referral=True))


async def test_a_seeder_refers_to_nobody_for_a_range_that_it_has_or_fetches(
    nodes: Nodes, node: LocalNode
) -> None:
    """In a lazy wave, each host's call for each range would cost a look-up."""
    source = node.origins.add(DATA, hold_at=0)
    node.tracker.add_holders(await nodes.start())
    async with aclosing(fetch(node, stop=PIECE)) as first:
        await anext(first)
        await header_of(fetch(node, stop=PIECE, accepts_referral=True))
        source.may_send.set()
        await rest(first)
    await header_of(fetch(node, stop=PIECE, accepts_referral=True))
    for stop in (2 * PIECE, None):
        (reply,) = await rest(fetch(node, stop=stop, accepts_referral=True))
        assert isinstance(reply, Referral)


@pytest.mark.parametrize("is_cached", [False, True])
async def test_a_header_has_the_age_of_the_permission(node: LocalNode, is_cached: bool) -> None:
    await node.add(DATA)
    if not is_cached:
        await node.cache.space.drop(BLOB.digest)
    node.origins.head = BlobPermission(size=SIZE, age_s=200.0)
    age_s = 200 if is_cached else 0
    assert age_s <= (await header_of(fetch(node))).age_s < age_s + 60


async def test_heartbeats_tell_the_progress_and_that_a_blob_is_queued(node: LocalNode) -> None:
    """So the caller does not take the silence for a stall."""
    node.origins.add(DATA, hold_at=4 * PIECE)
    async with aclosing(fetch(node)) as replies:
        await anext(replies)
        node.scheduler.queued.update(node.downloads.running())
        async for reply in replies:
            assert isinstance(reply, Heartbeat)
            assert reply.is_queued
            if reply.received >= 4 * PIECE:
                break


@pytest.mark.parametrize("pieces", [0, 3])
async def test_the_heartbeats_of_a_stream_count_whole_segments_as_available(
    node: LocalNode, pieces: int
) -> None:
    border = LAYOUT.segments[2].stop
    node.origins.add(DATA, hold_at=border + pieces * PIECE)
    async with aclosing(fetch(node, accepts_stream=True)) as replies:
        await anext(replies)
        await until(lambda: any(each.received >= border for each in node.downloads.running()))
        heartbeat = await anext(replies)
    assert isinstance(heartbeat, Heartbeat)
    assert heartbeat.available == border


async def test_calls_that_began_apart_get_their_heartbeats_together(node: LocalNode) -> None:
    """So those of an image's layers share a packet."""
    node.origins.add(DATA, hold_at=PIECE)

    async def heartbeats_after(delay_s: float) -> list[float]:
        await asyncio.sleep(delay_s)
        async with aclosing(fetch(node)) as replies:
            await anext(replies)
            return [monotonic() for _ in range(4) if isinstance(await anext(replies), Heartbeat)]

    early, late = await asyncio.gather(heartbeats_after(0), heartbeats_after(0.4 * HEARTBEAT_S))
    assert min(abs(a - b) for a in early for b in late) < 0.1 * HEARTBEAT_S


async def test_wrong_content_ends_every_stream_with_an_error(node: LocalNode) -> None:
    """The callers know then that their pieces are wrong."""
    source = node.origins.add(DATA, hold_at=MIB)
    source.data = FALSE
    streams = [fetch(node) for _ in range(3)]
    for each in streams:
        await anext(each)
    source.may_send.set()
    errors = await asyncio.gather(*map(rest, streams), return_exceptions=True)
    assert {type(error) for error in errors} == {DigestMismatch}


async def test_a_caller_that_leaves_does_not_affect_the_others(node: LocalNode) -> None:
    """One leaves before the header, although it has started the download; another after it."""
    source = node.origins.add(DATA, hold_at=0)
    source.may_answer.clear()
    async with background(rest(fetch(node)), name="first"):
        await source.until(opened=1)
        staying = asyncio.create_task(roots_in(fetch(node)))
    source.may_answer.set()
    await header_of(fetch(node))
    source.may_send.set()
    assert await staying == ALL
    assert source.opened == [(0, None)]


async def test_a_stream_goes_on_in_another_file_after_a_disk_failure(node: LocalNode) -> None:
    source = node.origins.add(DATA, hold_at=0)
    replies = fetch(node)
    await anext(replies)
    reading = asyncio.create_task(roots_in(replies))
    node.cache.discard(await node.file(BLOB), DiskFailure("the disk is gone"))
    source.may_send.set()
    assert await reading == ALL


async def test_a_seeder_whose_window_holds_no_segments_leaves_the_blob_to_others(
    nodes: Nodes,
) -> None:
    node = await nodes.start(cache_size=4 * MIB)
    node.origins.head = BlobPermission(size=1 << 30)
    with pytest.raises(NoSpace):
        await anext(fetch(node, stop=9))


@pytest.mark.parametrize("accepts_untrusted", [False, True])
async def test_roots_of_untrusted_bytes_wait_for_the_digest_unless_the_caller_does(
    node: LocalNode, accepts_untrusted: bool
) -> None:
    source = node.origins.add(DATA, hold_at=MIB)
    with await node.open(BLOB) as opened:
        opened.file.pieces.distrust()
        await node.until_received(BLOB, MIB)
        replies = fetch(node, accepts_untrusted=accepts_untrusted, wants_all_roots=True)
        await anext(replies)
        assert isinstance(await anext(replies), Roots if accepts_untrusted else Heartbeat)
        with pytest.raises(Unavailable, match="does not trust"):
            await rest(fetch(node, stop=9))
        source.may_send.set()
        assert (await roots_in(replies))[-len(ALL) :] == ALL


# Ranges


async def test_the_origin_sends_each_requested_piece_once(node: LocalNode) -> None:
    source = node.origins.add(DATA)
    calls = (roots_in(fetch(node, start=MIB - 1, stop=MIB + 1)) for _ in range(12))
    expected = [root(ByteRange(MIB - PIECE, MIB)), root(ByteRange(MIB, MIB + PIECE))]
    assert await asyncio.gather(*calls) == [expected] * 12
    assert (source.opened, node.origins.checked) == ([(MIB - PIECE, MIB + PIECE)], [RIGHT])
    assert await roots_in(fetch(node)) == ALL
    assert source.sent <= SIZE + 4 * PIECE


async def test_a_caller_that_resumes_gets_the_rest(node: LocalNode) -> None:
    source = node.origins.add(DATA)
    assert await roots_in(fetch(node, start=ALL[3].start)) == ALL[3:]
    assert source.opened == [(ALL[3].start, None)]


async def test_a_range_brings_all_known_roots_on_request(node: LocalNode) -> None:
    await node.add(DATA)
    found = await roots_in(fetch(node, stop=1, wants_all_roots=True))
    assert found == [*ALL, root(ByteRange(0, PIECE))]


@pytest.mark.parametrize(("start", "stop"), [(SIZE, None), (5, 5), (6, 5), (0, SIZE + 1)])
async def test_a_range_outside_of_the_blob_is_refused(
    node: LocalNode, start: int, stop: int | None
) -> None:
    node.origins.add(DATA)
    with pytest.raises(BadName, match="has no bytes"):
        await anext(fetch(node, start=start, stop=stop))


async def named_for(node: LocalNode, caller: int, *, stop: int = 9, group: str = "") -> list[int]:
    """The earlier readers of a range that the seeder names to ``caller``."""
    header = await header_of(fetch(node, caller=caller, stop=stop, group=group))
    return [each.port for each in header.peers]


async def test_the_readers_of_a_range_form_a_binary_tree(node: LocalNode) -> None:
    """A reader that asks again gets none of the later ones, which may wait for it."""
    await node.add(DATA)
    named = [await named_for(node, caller) for caller in range(1, 9)]
    assert [each[:1] for each in named] == [[], [1], [1], [2], [2], [3], [3], [4]]
    assert named[-1] == [4, 2]
    assert (await named_for(node, 1), await named_for(node, 4)) == ([], named[3])


async def test_a_reader_is_named_only_for_what_it_has_read_and_within_its_group(
    node: LocalNode,
) -> None:
    await node.add(DATA)
    await named_for(node, 1, stop=PIECE)
    assert await named_for(node, 2, stop=PIECE + 1) == []
    assert await named_for(node, 3, group="other") == []
