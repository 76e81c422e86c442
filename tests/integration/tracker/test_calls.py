"""Nodes and trackers over real HTTP."""

from __future__ import annotations

import asyncio
import io
import sqlite3
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
import libtorrent as lt
import pytest
from msgspec.structs import replace

from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import total
from eagle_node.common.net import parse_address
from eagle_node.common.values import NodeId, ranked
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import (
    LONG_POLL_S,
    MAX_BODY,
    Announcement,
    Holder,
    Plan,
    PlanRequest,
    decode,
    pack,
)
from tests.integration.tracker.support import RunningTracker, tracker
from tests.support.postgres import postgres
from tests.support.waiting import until
from tests.unit.tracker.builders import BLOB, SEGMENTS, SIZE, blob, holds, info_hash, node, node_id

NOWHERE = "http://127.0.0.1:9"
TIMEOUT_S = 60.0
"""The timeout of each call. A node's default is too short for a busy machine."""


def request(number: int, *, digest: str = "blob") -> PlanRequest:
    """The ``number``-th node asks for a plan."""
    return PlanRequest(node=node(number), digest=blob(digest), size=SIZE)


def peers_of(plan: Plan) -> list[list[NodeId]]:
    """The peers of a plan, per stripe."""
    return [[peer.node_id for peer in peers] for peers in plan.stripes]


def announcement(info: bytes, *, port: int = 7000, extra: str = "") -> str:
    """An announce as a client sends it."""
    return f"/announce?info_hash={quote(info)}&peer_id={'p' * 20}&port={port}&left=1{extra}"


@asynccontextmanager
async def clients(*urls: Sequence[str]) -> AsyncIterator[list[TrackerClient]]:
    """A client per list of trackers; their time stands still."""
    async with AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(
                TrackerClient(
                    known,
                    timeout_s=TIMEOUT_S,
                    clock=lambda: 0.0,
                )
            )
            for known in urls
        ]


async def get(server: RunningTracker, path: str) -> tuple[int, bytes, str]:
    """Status, body and content type of a raw GET."""
    from yarl import URL

    async with (
        aiohttp.ClientSession() as session,
        session.get(URL(server.url + path, encoded=True)) as response,
    ):
        return response.status, await response.read(), response.content_type


async def announced(server: RunningTracker, path: str) -> Any:
    """The decoded reply of an announce or scrape; always status 200."""
    status, body, _ = await get(server, path)
    assert status == 200
    return lt.bdecode(body)


async def test_a_plan_lists_holders_and_earlier_downloaders() -> None:
    async with tracker() as server, clients([server.url + "/"]) as (client,):
        assert await client.announce(holds(node(1), BLOB))
        assert not await client.announce(holds(node(1), BLOB, full=True))
        first = await client.plan(request(2))
        assert peers_of(first) == [[node_id(1)]]
        assert first.interval_s == client.interval_s() == 30.0
        second = await client.plan(request(3))
        assert peers_of(second) == [[node_id(2), node_id(1)]]
        assert total(server.metrics.tracker_plans) == 2


async def test_an_endless_response_is_rejected() -> None:
    """A faulty tracker costs a node at most the maximum message size in memory."""
    sent = 0

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal sent
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n")
        with suppress(ConnectionError):
            while True:
                writer.write(bytes(1 << 20))
                await writer.drain()
                sent += 1 << 20

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with clients([f"http://127.0.0.1:{port}"]) as (client,):
            with pytest.raises(Unavailable, match=f"more than {MAX_BODY} bytes"):
                await client.nodes()
    assert sent < 4 * MAX_BODY


async def test_holders_are_listed() -> None:
    """The list has the complete and partial holders of a group, but no expired ones."""
    async with tracker(interval_s=10) as server, clients([server.url]) as (client,):
        await client.announce(holds(node(1), BLOB))
        await client.announce(holds(node(2), BLOB, have=pack([3], SEGMENTS)))
        await client.announce(holds(node(3, group="g"), BLOB))
        _, body, _ = await get(server, f"/v1/holders/{BLOB}")
        found = {holder.peer.node_id: holder.segments for holder in decode(body, list[Holder])}
        assert found == {node_id(1): None, node_id(2): pack([3], SEGMENTS)}
        _, body, _ = await get(server, f"/v1/holders/{BLOB}?group=g")
        assert [holder.peer.node_id for holder in decode(body, list[Holder])] == [node_id(3)]
        server.now = 21
        await server.service.expire()
        assert decode((await get(server, f"/v1/holders/{BLOB}"))[1], list[Holder]) == []


async def test_the_nearest_holders_are_listed_first() -> None:
    """The order is rack, zone, others. Seeders come last at each distance. The list is short."""
    async with tracker() as server, clients([server.url]) as (client,):
        asker = node(1, zone="a", rack="r1")
        await client.announce(Announcement(node=asker, replaces_all=True))
        await client.announce(holds(node(2, zone="b"), BLOB))
        await client.announce(holds(node(3, zone="a", rack="r1"), BLOB))
        await client.announce(holds(node(4, zone="a", rack="r2"), BLOB))
        await client.announce(holds(node(5, zone="a", rack="r2", group="g"), BLOB))
        found = await client.holders(BLOB, asker)
        assert [each.peer.node_id for each in found] == [node_id(3), node_id(4), node_id(2)]
        for number in range(10, 40):
            await client.announce(holds(node(number, zone="c"), BLOB))
        assert len(found := await client.holders(BLOB, asker)) == 16
        assert found[0].peer.node_id == node_id(3)


async def test_an_unreachable_node_leaves_the_answers_of_all_trackers() -> None:
    """It is back with its next call. One node can report only a few others."""
    async with tracker() as one, tracker() as other, clients([one.url, other.url]) as (client,):
        digests = [blob(str(number)) for number in range(20)]
        for number in range(1, 6):
            await client.announce(holds(node(number), *digests))
            client.report_unreachable(node_id(number))
        await client.announce(Announcement(node=node(9), unreachable=client.take_unreachable()))
        await client.announce(Announcement(node=node(1)))
        for digest in digests:
            found = {holder.peer.node_id for holder in await client.holders(digest, node(9))}
            plan = await client.plan(replace(request(9), digest=digest))
            assert found == set(peers_of(plan)[0]) == {node_id(1), node_id(5)}


async def test_one_address_leads_to_all_trackers_of_a_database() -> None:
    """The node follows when a tracker is added, and when the one at that address stops."""
    own = Announcement(node=node(1, host="127.0.0.1"))

    async def uses(*servers: RunningTracker) -> bool:
        await client.announce(own)
        return set(client.order(BLOB)) == {server.url for server in servers}

    async with postgres() as database, AsyncExitStack() as stopped_first:
        shared = partial(tracker, store=database.url(), interval_s=0.5)
        first = await stopped_first.enter_async_context(shared())
        async with clients([first.url.replace("127.0.0.1", "localhost")]) as (client,):
            await until(partial(uses, first), what="the address behind the name")
            async with shared() as second:
                await until(partial(uses, first, second), what="both trackers")
                await stopped_first.aclose()
                await until(partial(uses, second), what="the second tracker alone")


async def test_a_tracker_without_its_database_stays_in_use() -> None:
    """It plans from memory, and no failed query makes the node back off."""
    store = "postgresql://eagle@127.0.0.1:9/eagle"
    async with tracker(store=store) as server, clients([server.url]) as (client,):
        assert await client.holders(BLOB, node(2)) == ()
        with pytest.raises(Unavailable, match="its database"):
            await client.count_holders([BLOB])
        await client.plan(request(1))
        await client.announce(holds(node(1), BLOB))
        assert peers_of(await client.plan(request(2))) == [[node_id(1)]]


async def test_clients_find_each_other() -> None:
    """Once a node offers a torrent, announce replies list the node and the other clients."""
    async with tracker() as server, clients([server.url]) as (client,):
        torrent = info_hash(1)
        assert b"failure reason" in await announced(server, announcement(torrent, port=7001))
        offering = replace(node(1), host="127.0.0.1", port=7000)
        await client.announce(Announcement(node=offering))
        await announced(server, announcement(torrent, port=7000) + "&left=0")
        reply = await announced(server, announcement(torrent, port=7001))
        assert reply[b"peers"] == bytes([127, 0, 0, 1]) + (7000).to_bytes(2, "big")
        assert (reply[b"interval"], reply[b"complete"], reply[b"incomplete"]) == (30, 1, 1)
        files = (await announced(server, f"/scrape?info_hash={quote(torrent)}"))[b"files"]
        assert files == {torrent: {b"complete": 1, b"incomplete": 1, b"downloaded": 0}}
        assert total(server.metrics.tracker_announces) == 3


async def test_announce_errors_are_bencoded() -> None:
    """Unknown torrents and broken queries get a failure reason, with status 200."""
    async with tracker() as server:
        for path, reason in (
            (announcement(info_hash(5)), b"unknown torrent"),
            ("/announce?port=1", b"info_hash: expected 20 percent-encoded bytes"),
            ("/scrape", b"info_hash: from 1 to 74 are scraped at a time"),
        ):
            assert (await announced(server, path))[b"failure reason"] == reason
        assert await announced(server, f"/scrape?info_hash={quote(info_hash(5))}") == {b"files": {}}


async def test_errors_are_problem_documents() -> None:
    """Calls of nodes fail with RFC 9457 JSON that names the field."""
    headers = {"Content-Type": "application/json"}
    async with tracker() as server, aiohttp.ClientSession(headers=headers) as session:
        for path, body, status in (
            ("/v1/plan", b"{}", 400),
            ("/v1/announce", b"[]", 400),
            ("/v1/announce", b" " * ((8 << 20) + 1), 413),
            ("/v1/nothing", b"", 404),
        ):
            async with session.post(server.url + path, data=io.BytesIO(body)) as response:
                assert response.status == status
                assert response.content_type == "application/problem+json"
                assert (await response.json(content_type=None))["status"] == status
        status, _, kind = await get(server, "/v1/holders/latest")
        assert (status, kind) == (400, "application/problem+json")
        assert (await get(server, "/healthz"))[:2] == (200, b"ok\n")


async def test_an_announcement_of_thousands_of_blobs_is_accepted() -> None:
    async with tracker() as server, clients([server.url]) as (client,):
        digests = [blob(str(number)) for number in range(5000)]
        await client.announce(holds(node(1), *digests, full=True))
        plan = await client.plan(request(2, digest="4999"))
        assert peers_of(plan) == [[node_id(1)]]


async def test_a_restart_keeps_the_holdings(tmp_path: Path) -> None:
    """A tracker that comes back knows the holders until they miss two intervals."""
    path = tmp_path / "tracker.sqlite"
    async with tracker(path) as server, clients([server.url]) as (client,):
        await client.announce(holds(node(1), BLOB))
    async with tracker(path) as server, clients([server.url]) as (client,):
        assert peers_of(await client.plan(request(2))) == [[node_id(1)]]
        server.now = 61
        await server.service.expire()
        assert peers_of(await client.plan(request(3))) == [[]]


async def test_nodes_expire_while_the_table_is_not_writable(tmp_path: Path) -> None:
    """An expired node leaves the plans at once, and the table when writes work again."""
    path = tmp_path / "tracker.sqlite"
    async with tracker(path, interval_s=0.05) as server, clients([server.url]) as (client,):
        await client.announce(holds(node(1), BLOB))
        with _broken(path):
            server.now = 1.0

            async def expired() -> bool:
                return not await client.nodes()

            await until(expired, what="the node to expire")
            await asyncio.sleep(0.1)
            assert _stored(path) == 1

        async def forgotten() -> bool:
            return not _stored(path)

        await until(forgotten, what="the table to forget it")


@contextmanager
def _broken(path: Path) -> Iterator[None]:
    """No node can be deleted from the table."""
    trigger = "CREATE TRIGGER broken BEFORE DELETE ON node BEGIN SELECT RAISE(FAIL, 'broken'); END"
    with closing(sqlite3.connect(path, isolation_level=None)) as table:
        table.execute(trigger)
        yield
        table.execute("DROP TRIGGER broken")


def _stored(path: Path) -> int:
    with closing(sqlite3.connect(path)) as table:
        return int(table.execute("SELECT count(*) FROM node").fetchone()[0])


async def test_all_nodes_ask_the_same_tracker() -> None:
    """The digest picks the tracker, whatever the order in which a node knows them."""
    urls = [f"http://t{number}:6969" for number in range(5)]
    async with clients(urls, urls[::-1]) as (one, other):
        orders = [one.order(blob(str(number))) for number in range(40)]
        assert orders == [other.order(blob(str(number))) for number in range(40)]
        assert len({order[0] for order in orders}) == 5


async def test_a_plan_fails_over() -> None:
    """The next tracker answers for a dead one, which is asked last for a while."""
    async with tracker() as server, clients([server.url, NOWHERE]) as (client,):
        await client.announce(holds(node(1), BLOB))
        for number in range(10):
            await client.plan(request(2, digest=str(number)))
        assert all(client.order(blob(str(n))) == [server.url, NOWHERE] for n in range(10))


async def test_a_blob_stays_with_the_tracker_that_plans_it() -> None:
    """A newly elected tracker does not know the swarm. It is asked when the first one is gone."""
    async with tracker() as server, tracker() as late:
        urls, now = [server.url], [0.0]
        async with TrackerClient(urls, clock=lambda: now[0]) as client:
            blobs = [str(number) for number in range(20)]
            for each in blobs:
                await client.plan(request(1, digest=each))
            now[0] = 11.0
            urls.append(late.url)
            assert any(client.order(blob(each))[0] == late.url for each in blobs)
            for each in blobs:
                await client.plan(request(1, digest=each))
            assert total(late.metrics.tracker_plans) == 0
            urls.remove(server.url)
            await client.plan(request(1, digest=blobs[0]))
            assert total(late.metrics.tracker_plans) == 1


async def test_nodes_agree_on_one_of_several_newly_elected_trackers() -> None:
    """A node that knew only one of them switches to the one that ranks first."""
    async with tracker() as first, tracker() as second:
        urls = [first.url]
        async with TrackerClient(urls, clock=lambda: 0.0) as client:
            both = [first.url, second.url]
            digest = next(d for d in map(str, range(99)) if ranked(blob(d), both)[0] == second.url)
            await client.announce(holds(node(2), blob(digest)))
            plan = await client.plan(request(1, digest=digest))
            held = replace(request(1, digest=digest), known_revision=plan.revision)
            asked: list[str] = []

            class Segments:
                def __len__(self) -> int:
                    asked.append(urls[-1])
                    return 0

            async with asyncio.timeout(LONG_POLL_S / 2), asyncio.TaskGroup() as group:
                group.create_task(client.plan(held, segments=Segments()))
                await asyncio.sleep(0)
                urls.append(second.url)
            assert total(second.metrics.tracker_plans) == 1
            assert asked == [first.url, second.url], "each is told how much is here by then"


async def test_a_reelected_tracker_counts_as_new() -> None:
    """A starting node is briefly its own tracker. If elected later, it must not prefer itself."""
    async with tracker() as first, tracker() as second:
        urls, now = [first.url], [0.0]
        async with TrackerClient(urls, clock=lambda: now[0]) as client:
            both = [first.url, second.url]
            digest = next(d for d in map(str, range(99)) if ranked(blob(d), both)[0] == second.url)
            await client.announce(holds(node(2), blob(digest)))
            for moment, known in ((20.0, []), (40.0, [first.url]), (41.0, both)):
                urls[:], now[0] = known, moment
                if known:
                    await client.plan(request(1, digest=digest))
                else:
                    assert client.trackers_with_tasks() == []
            assert total(first.metrics.tracker_plans) == 1
            assert total(second.metrics.tracker_plans) == 1


async def test_calls_fail_without_a_reachable_tracker() -> None:
    async with clients([NOWHERE], []) as (dead, without_trackers):
        for client in (dead, without_trackers):
            with pytest.raises(Unavailable):
                await client.plan(request(1))
            with pytest.raises(Unavailable):
                await client.announce(holds(node(1), BLOB))


async def test_a_tracker_that_missed_changes_gets_a_full_announcement() -> None:
    now = [0.0]
    async with tracker() as server, tracker() as other:
        urls = [server.url]
        async with TrackerClient(urls, clock=lambda: now[0]) as client:
            assert not await client.announce(holds(node(1), BLOB, full=True))
            urls.append(other.url)
            assert await client.announce(holds(node(1), blob("b")))
            assert not await client.announce(holds(node(1), BLOB, blob("b"), full=True))


async def test_a_failed_tracker_is_left_out_and_then_caught_up() -> None:
    """The client backs off after a failure, then sends a full announcement."""
    now = [0.0]
    async with tracker() as server:
        async with tracker() as away:
            address = parse_address(away.url.removeprefix("http://"))
        urls = [server.url, away.url]
        async with TrackerClient(urls, clock=lambda: now[0]) as client:
            assert not await client.announce(holds(node(1), BLOB, full=True))
            async with tracker(address=address) as back:
                assert not await client.announce(holds(node(1), blob("b")))
                assert decode((await get(back, f"/v1/holders/{blob('b')}"))[1], list[Holder]) == []
                now[0] = 1.5
                assert await client.announce(Announcement(node=node(1)))
                assert not await client.announce(holds(node(1), BLOB, blob("b"), full=True))
                assert len(decode((await get(back, f"/v1/holders/{BLOB}"))[1], list[Holder])) == 1
