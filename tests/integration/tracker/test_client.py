"""How a node chooses among several trackers, and fails over."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from itertools import count

import pytest
from msgspec.structs import replace

from eagle_node.common.errors import Unavailable
from eagle_node.common.tasks import background
from eagle_node.common.values import Digest, rendezvous
from eagle_node.download.holders import find_holders
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import MAX_BODY, Announcement, PreheatTask, TaskReport
from tests.integration.tracker.support import RunningTracker, tracker
from tests.support.postgres import postgres
from tests.support.registry import free_port
from tests.support.waiting import until
from tests.unit.tracker.builders import BLOB, blob, holds, node, node_id, peers_of, request

NOWHERE = "http://127.0.0.1:9"
DIGESTS = [blob(str(number)) for number in range(40)]


@pytest.fixture
async def first() -> AsyncIterator[RunningTracker]:
    """The tracker whose client and clock a test uses."""
    async with tracker() as running:
        yield running


@pytest.fixture
async def second() -> AsyncIterator[RunningTracker]:
    async with tracker() as running:
        yield running


def digest_of(responsible: str, other: str) -> Digest:
    """A blob for which one of two trackers is responsible."""
    return next(each for each in DIGESTS if rendezvous(each, [other, responsible])[1] == other)


def test_the_digest_picks_the_tracker_in_whatever_order_a_node_knows_them() -> None:
    urls = [f"http://t{number}:6969" for number in range(5)]
    orders = list(map(TrackerClient(urls).order, DIGESTS))
    assert orders == list(map(TrackerClient([url + "/" for url in urls[::-1]]).order, DIGESTS))
    assert {order[0] for order in orders} == set(urls)


@pytest.mark.parametrize("urls", [[NOWHERE], []])
async def test_calls_fail_without_a_reachable_tracker(urls: list[str]) -> None:
    async with TrackerClient(urls, clock=lambda: 0.0) as client:
        with pytest.raises(Unavailable, match="no tracker answers"):
            await client.plan(request(1))
        with pytest.raises(Unavailable, match=r"has just failed|none is known"):
            await client.holders(BLOB, node(1))
        with pytest.raises(Unavailable, match="no tracker takes announcements"):
            await client.announce(holds(node(1)))
        await client.cancel_task("a task expires where that fails")


async def test_an_endless_response_costs_at_most_the_maximum_message_size() -> None:
    sent = 0

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal sent
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n")
        with suppress(ConnectionError), closing(writer):
            while True:
                writer.write(bytes(1 << 20))
                await writer.drain()
                sent += 1 << 20

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with TrackerClient([url], timeout_s=60) as client:
            with pytest.raises(Unavailable, match=f"more than {MAX_BODY} bytes"):
                await client.nodes()
    assert sent < 4 * MAX_BODY


@pytest.mark.parametrize(("ended", "is_left"), [(1, False), (2, True)])
async def test_a_tracker_is_not_left_for_one_ended_connection(
    first: RunningTracker, second: RunningTracker, ended: int, is_left: bool
) -> None:
    """If a few hosts moved to the next tracker, their blob would have two plans."""
    numbers = count()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            if next(numbers) < ended:
                await reader.readuntil(b"\r\n\r\n")
                return
            replies, calls = await asyncio.open_connection(first.address.host, first.address.port)
            await asyncio.gather(copy(reader, calls), copy(replies, writer))

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while data := await reader.read(MAX_BODY):
                writer.write(data)

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with TrackerClient([url, second.url], timeout_s=60) as client:
            await client.plan(request(1, digest=digest_of(url, second.url)))
    assert (first.plans, second.plans) == ((0, 1) if is_left else (1, 0))


async def test_the_next_tracker_answers_for_a_dead_one_which_is_asked_last(
    first: RunningTracker,
) -> None:
    first.client.trackers = [first.url, NOWHERE]
    await first.client.plan(request(2, digest=digest_of(NOWHERE, first.url)))
    assert all(first.client.order(each) == [first.url, NOWHERE] for each in DIGESTS)


async def test_a_preheat_task_reaches_each_target_at_a_tracker_that_lists_it(
    first: RunningTracker, second: RunningTracker
) -> None:
    """Each target reaches only one of them."""
    reached = {node_id(2): first, node_id(3): second}
    for number, each in ((2, first), (3, second)):
        await each.announce(Announcement(node=node(1)), Announcement(node=node(number)))
    client = first.client
    client.trackers = [first.url, second.url]
    task = PreheatTask(
        id=f"{node_id(1)}-1", registry="r", repository="a", blobs=(), targets=tuple(reached)
    )
    report = TaskReport(preheat_task=task.id, blobs=0, have_bytes=0, ended=True)
    await client.add_task(task)
    for target, each in reached.items():
        assert len(await client.claim(each.url, target, [report])) == 1
    state = await client.add_task(task)
    assert state.reports == dict.fromkeys(reached, report)
    assert {each.node_id for each in state.nodes} == {node_id(1), *reached}
    for each in (first, second):  # a worker cancels the task if its tracker has dropped it
        await each.announce(Announcement(node=node(2)), Announcement(node=node(3)))
    await client.add_task(replace(task, targets=(*reached, node_id(4))))
    for target, each in reached.items():
        assert len(await client.claim(each.url, target, [report])) == 1


async def test_an_unreachable_node_leaves_the_answers_of_all_trackers(
    first: RunningTracker, second: RunningTracker
) -> None:
    """It is back with its next call. One node can report only a few others."""
    client, urls = first.client, [first.url, second.url]
    client.trackers, digests = urls, [digest_of(*urls), digest_of(*urls[::-1])]
    for number in range(1, 6):
        await client.announce(holds(node(number), *digests))
        client.report_unreachable(node_id(number))
    await client.announce(Announcement(node=node(9), unreachable=client.take_unreachable()))
    await first.announce(Announcement(node=node(1)))
    await second.announce(Announcement(node=node(1)))
    for digest in digests:
        found = {holder.peer.node_id for holder in await client.holders(digest, node(9))}
        assert found == {node_id(1), node_id(5)}
        assert set(peers_of(await client.plan(request(9, digest=digest)))[0]) == {1, 5}


async def test_one_address_leads_to_all_trackers_of_a_database() -> None:
    """The node follows when a tracker is added, and when the one at that address stops."""

    async def uses(*servers: RunningTracker) -> bool:
        await client.announce(Announcement(node=node(1, host="127.0.0.1")))
        return set(client.order(BLOB)) == {server.url for server in servers}

    async with postgres() as database, AsyncExitStack() as stopped_first:
        shared = partial(tracker, store=database.url(), interval_s=0.5)
        first = await stopped_first.enter_async_context(shared())
        url = f"http://localhost:{first.address.port}"
        async with TrackerClient([url], timeout_s=60, clock=lambda: 0.0) as client:
            await until(partial(uses, first), what="the address behind the name")
            async with shared() as second:
                await until(partial(uses, first, second), what="both trackers")
                await stopped_first.aclose()
                await until(partial(uses, second), what="the second tracker alone")


async def test_a_blob_stays_with_the_tracker_that_plans_it(
    first: RunningTracker, second: RunningTracker
) -> None:
    """A newly elected tracker does not know the swarm. It is asked when the first one is gone."""
    for urls, plans in (([first.url], 0), ([first.url, second.url], 0), ([second.url], 1)):
        first.client.trackers = urls
        await first.client.plan(request(1, digest=digest_of(second.url, first.url)))
        first.now += 11.0
        assert second.plans == plans


async def test_a_reelected_tracker_counts_as_new(
    first: RunningTracker, second: RunningTracker
) -> None:
    """A starting node is briefly its own tracker. If elected later, it must not prefer itself."""
    client, asked = first.client, request(1, digest=digest_of(second.url, first.url))
    await client.announce(holds(node(2)))
    client.trackers, first.now = [], 20.0
    assert client.trackers_with_tasks() == []
    for urls in ([first.url], [first.url, second.url]):
        client.trackers = urls
        await client.plan(asked)
    assert (first.plans, second.plans) == (1, 1)


async def test_a_long_poll_moves_to_a_newly_elected_tracker_that_ranks_first(
    first: RunningTracker, second: RunningTracker
) -> None:
    """That tracker learns how many segments the node has by then."""
    digest, segments = digest_of(second.url, first.url), set[int]()
    await second.client.plan(request(3, digest=digest))
    await first.announce(holds(node(2), digest))
    revision = (await first.client.plan(request(1, digest=digest))).revision
    asked = request(1, digest=digest, known_revision=revision)
    poll = asyncio.create_task(first.client.plan(asked, segments_done=segments.__len__))
    await asyncio.sleep(0)
    first.client.trackers = [first.url, second.url]
    segments.update(range(30))
    await poll
    assert peers_of(await second.client.plan(request(3, digest=digest))) == [[1]]


async def test_a_long_poll_returns_to_a_tracker_that_answers_again(first: RunningTracker) -> None:
    """The other nodes of its wave do so too."""
    client, port = first.client, free_port()
    absent = f"http://127.0.0.1:{port}"
    client.trackers = [first.url, absent]
    digest = digest_of(absent, first.url)
    revision = (await client.plan(request(1, digest=digest))).revision
    polling = client.plan(request(1, digest=digest, known_revision=revision))
    async with background(polling, name="long poll") as poll, tracker(port=port) as back:
        await back.announce(holds(node(2), digest))
        first.now = 1.5
        await client.announce(Announcement(node=node(1)))
        assert peers_of(await poll) == [[2]]


async def test_a_new_tracker_gets_a_full_announcement(
    first: RunningTracker, second: RunningTracker
) -> None:
    assert not await first.client.announce(holds(node(1), full=True))
    first.client.trackers = [first.url, second.url]
    assert await first.client.announce(holds(node(1), blob("b")))
    assert not await first.client.announce(holds(node(1), BLOB, blob("b"), full=True))


async def test_a_failed_tracker_is_left_out_and_gets_a_full_announcement_after_the_back_off(
    first: RunningTracker,
) -> None:
    client, port = first.client, free_port()
    client.trackers = [first.url, f"http://127.0.0.1:{port}"]
    assert not await client.announce(holds(node(1), full=True))
    async with tracker(port=port) as back:
        assert not await client.announce(holds(node(1), blob("b")))
        assert await back.client.nodes() == []
        first.now = 1.5
        assert await client.announce(Announcement(node=node(1)))
        assert not await client.announce(holds(node(1), BLOB, blob("b"), full=True))
        await until(partial(back.client.holders, BLOB, node(2)))


async def test_a_call_that_is_cancelled_as_it_times_out_is_cancelled() -> None:
    """Both happen in one turn of the event loop, as on a busy host. Else a download never ends."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        loop = asyncio.get_running_loop()
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        async with TrackerClient([url], timeout_s=0.5) as client:
            call = asyncio.create_task(client.plan(request(1)))
            connection, _ = await loop.sock_accept(silent)
            with connection:
                await loop.sock_recv(connection, 1)
                select.select([], [], [], 0.6)  # the loop is late
                loop.call_soon(call.cancel)
                await asyncio.wait([call])
            assert call.cancelled()


async def test_a_tracker_that_is_alive_may_answer_after_the_timeout(first: RunningTracker) -> None:
    """The caller asks no other tracker, which would plan the same blob a second time."""
    async with TrackerClient([first.url], is_alive=lambda _: True, timeout_s=1e-4) as client:
        assert (await client.plan(request(1))).revision


async def test_a_long_poll_ends_when_its_node_has_the_blob(first: RunningTracker) -> None:
    """A poll that arrives after that news does not make the node a downloader again."""
    asked = request(1, known_revision=(await first.client.plan(request(1))).revision)
    poll = asyncio.create_task(first.service.plan(asked))
    await asyncio.sleep(0)
    await first.announce(holds(node(1), BLOB))
    assert poll.done()
    assert not poll.result().stripes
    assert not (await first.client.plan(asked)).stripes


async def test_the_next_tracker_names_the_holders_for_a_frozen_one(first: RunningTracker) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        frozen = f"http://127.0.0.1:{listener.getsockname()[1]}"
        digest = digest_of(frozen, first.url)
        await first.client.announce(holds(node(1), digest))
        first.client.trackers = [first.url, frozen]
        found = await find_holders(first.client, digest, node(2))
    assert [each.peer.node_id for each in found] == [node_id(1)]


async def test_the_next_tracker_names_the_holders_that_a_new_one_does_not_know_yet(
    first: RunningTracker, second: RunningTracker
) -> None:
    digest = digest_of(second.url, first.url)
    await first.client.announce(holds(node(1), digest))
    first.client.trackers = [first.url, second.url]
    found = await find_holders(first.client, digest, node(2))
    assert [each.peer.node_id for each in found] == [node_id(1)]
