"""One tracker, over real HTTP."""

from __future__ import annotations

import asyncio
import io
import json
import sqlite3
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import closing
from pathlib import Path
from typing import Any

import aiohttp
import libtorrent as lt
import pytest
from aiohttp import web

from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import total
from eagle_node.common.tasks import TaskSet
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import (
    LONG_POLL_S,
    MAX_BODY,
    Announcement,
    Holder,
    NodeInfo,
    Plan,
    PreheatTask,
    TaskClaim,
    TaskReport,
    decode,
    encode,
)
from eagle_node.tracker.preheat_tasks import KEEP_S
from eagle_node.tracker.server import Caller
from eagle_node.tracker.state import MAX_NODES_OF_HOST
from tests.integration.tracker.support import RunningTracker, tracker
from tests.support import http
from tests.support.waiting import until
from tests.unit.tracker.builders import (
    BLOB,
    NOTHING,
    SEEDER,
    blob,
    holds,
    node,
    node_id,
    nodes,
    number_of,
    peers_of,
    request,
)

JSON = {"Content-Type": "application/json"}


@pytest.fixture
async def server() -> AsyncIterator[RunningTracker]:
    async with tracker() as running:
        yield running


async def holders(server: RunningTracker, near: NodeInfo) -> list[int]:
    return [number_of(each.peer.node_id) for each in await server.client.holders(BLOB, near)]


async def test_a_replaced_id_is_not_listed_or_counted(server: RunningTracker) -> None:
    await server.announce(holds(node(1), full=True), holds(node(2), full=True))
    successor = node(7, host=node(1).host)
    assert await holders(server, successor) == [2], "it does not dial itself"
    await server.announce(Announcement(node=successor))
    assert await server.client.nodes() == [node(2), successor]
    assert await holders(server, node(3)) == [2]
    assert await server.client.count_holders([BLOB]) == 1


async def test_a_plan_lists_holders_and_earlier_downloaders(server: RunningTracker) -> None:
    assert await server.client.announce(holds(node(1)))
    assert not await server.client.announce(holds(node(1), full=True))
    await server.announce(holds(node(1)))
    plans = [await server.client.plan(request(number)) for number in (2, 3)]
    assert list(map(peers_of, plans)) == [[[1]], [[2, 1]]]
    assert (plans[0].interval_s, server.client.interval_s(), server.plans) == (30.0, 30.0, 2)


async def test_an_announcement_of_thousands_of_blobs_is_accepted(server: RunningTracker) -> None:
    await server.announce(holds(node(1), *map(blob, map(str, range(5000))), BLOB, full=True))
    assert peers_of(await server.client.plan(request(2))) == [[1]]


async def test_the_live_holders_of_a_group_are_listed(server: RunningTracker) -> None:
    await server.announce(holds(node(1)), holds(node(2), segments=NOTHING))
    await server.announce(holds(node(3, group="g")))
    found = decode((await http.get(f"{server.url}/v1/holders/{BLOB}")).body, list[Holder])
    assert {number_of(each.peer.node_id): each.segments for each in found} == {1: None, 2: NOTHING}
    assert await holders(server, node(9, group="g")) == [3]
    await server.expire(61)
    assert await holders(server, node(9)) == []


async def test_holders_are_listed_by_rack_then_zone_with_seeders_last(
    server: RunningTracker,
) -> None:
    others = node(2, seeder=True), node(3, rack="r"), node(4), *nodes(range(9, 40), zone="b")
    await server.announce(Announcement(node=node(1)), *map(holds, others))
    found = await holders(server, node(1))
    assert (found[:3], len(found)) == ([4, 2, 3], 16)


async def test_a_restart_keeps_the_holdings_for_two_intervals(tmp_path: Path) -> None:
    holder = node(1, rack="r", upload_rate=5, seeder=True)
    async with tracker(tmp_path / "tracker.sqlite") as server:
        await server.announce(holds(holder))
    async with tracker(tmp_path / "tracker.sqlite") as server:
        assert await server.client.nodes() == [holder]
        assert await holders(server, node(2)) == [1]
        assert peers_of(await server.client.plan(request(2))) == [[1]]
        await server.expire(61)
        assert peers_of(await server.client.plan(request(3))) == [[]]


async def test_nodes_expire_while_the_table_is_not_writable(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """An expired node leaves the plans at once, and the table when writes work again."""
    trigger = "CREATE TRIGGER broken BEFORE DELETE ON node BEGIN SELECT RAISE(FAIL, 'broken'); END"
    async with tracker(path := tmp_path / "tracker.sqlite", interval_s=0.05) as server:
        await server.announce(holds(node(1)))
        with closing(sqlite3.connect(path, isolation_level=None)) as table:
            table.execute(trigger)
            server.now = 1.0
            await until(lambda: "cannot write its table" in caplog.text)
            assert await server.client.nodes() == []
            assert table.execute("SELECT id FROM node").fetchall() == [(node_id(1),)]
            table.execute("DROP TRIGGER broken")
            await until(lambda: not table.execute("SELECT id FROM node").fetchall())


async def test_a_tracker_without_its_database_stays_in_use() -> None:
    """It plans from memory, and no failed query makes the node back off."""
    async with tracker(store="postgresql://eagle@127.0.0.1:9/eagle") as server:
        with pytest.raises(Unavailable, match="its database"):
            await server.client.count_holders([BLOB])
        assert await holders(server, node(2)) == []
        await server.client.plan(request(1))
        await server.client.announce(holds(node(1)))
        assert peers_of(await server.client.plan(request(2))) == [[1]]


async def test_a_failed_look_up_is_a_problem_for_one_interval() -> None:
    async with tracker(store="postgresql://eagle@127.0.0.1:9/eagle", interval_s=30) as server:
        await holders(server, node(2))
        server.now = 29
        (problem,) = server.service.problems()
        assert "--tracker-store" in problem.remedy
        server.now = 31
        assert not list(server.service.problems())


async def test_a_host_announces_a_limited_number_of_nodes(server: RunningTracker) -> None:
    """The limit applies to announcements and plan requests. Known nodes are still served."""
    *known, new = nodes(range(MAX_NODES_OF_HOST + 1), host="10.1.1.1")
    await asyncio.gather(*(server.service.announce(Announcement(node=each)) for each in known))
    with pytest.raises(Unavailable, match=r"nodes at 10\.1\.1\.1 already"):
        await server.service.announce(Announcement(node=new))
    for each in (known[0], node(999, host="10.1.1.2")):
        await server.client.announce(Announcement(node=each))
    with pytest.raises(Unavailable, match=r"status 503: .* nodes at 10\.1\.1\.1 already"):
        await server.client.plan(request(new))


async def test_a_node_ignores_peers_that_it_may_not_dial(server: RunningTracker) -> None:
    await server.announce(holds(node(1, host="127.0.0.1")))
    assert await holders(server, node(2)) == []
    assert peers_of(await server.client.plan(request(2))) == [[]]


async def test_clients_find_each_other_once_a_node_offers_a_torrent(server: RunningTracker) -> None:
    async def get(path: str, port: int = 0) -> Any:
        query = f"info_hash={'%01' * 20}&peer_id={'p' * 20}&port={port}&left={port % 2}"
        response = await http.get(f"{server.url}/{path}?{query}")
        assert response.status == 200
        return lt.bdecode(response.body)

    assert await get("announce", 7001) == {b"failure reason": b"unknown torrent", b"interval": 30}
    await server.client.announce(Announcement(node=node(1, host="127.0.0.1", torrent_port=7000)))
    await get("announce", 7000)
    reply = await get("announce", 7001)
    assert (reply[b"peers"], reply[b"interval"]) == (bytes([127, 0, 0, 1]) + (7000).to_bytes(2), 30)
    counts = {b"complete": 1, b"incomplete": 1, b"downloaded": 0}
    assert await get("scrape") == {b"files": {b"\1" * 20: counts}}
    assert total(server.metrics.tracker_announces) == 3


async def test_errors_are_problem_documents(server: RunningTracker) -> None:
    for method, path, body, status in (
        ("POST", "plan", b"{}", 400),
        ("POST", "announce", b"[]", 400),
        ("POST", "announce", b" " * (MAX_BODY + 1), 413),
        ("POST", "nothing", b"", 404),
        ("GET", "holders/latest", b"", 400),
    ):
        url = f"{server.url}/v1/{path}"
        response = await http.request(method, url, data=io.BytesIO(body), headers=JSON)
        assert response.status == json.loads(response.body)["status"] == status
        assert response.headers["Content-Type"] == "application/problem+json"
    assert (await http.get(f"{server.url}/healthz")).body == b"ok\n"


async def test_only_a_node_itself_reports_and_ends_its_jobs(server: RunningTracker) -> None:
    """Another host that uses its id is refused until the node has missed two intervals."""

    async def post(host: int, path: str, message: object) -> int:
        connector = aiohttp.TCPConnector(local_addr=(f"127.0.0.{host}", 0))
        async with (
            aiohttp.ClientSession(server.url, connector=connector, headers=JSON) as session,
            session.post(f"/v1/{path}", data=encode(message)) as response,
        ):
            return response.status

    owner, target, other = 1, 2, 3
    task_id, targets = f"{node_id(owner)}-1", (node_id(target),)
    task = PreheatTask(id=task_id, registry="r", repository="a", blobs=(), targets=targets)
    report = TaskReport(preheat_task=task_id, blobs=1, have_bytes=5, ended=True)
    claim = TaskClaim(node_id=node_id(target), reports=(report,))
    assert await post(owner, "preheat-tasks", task) == 403
    for host, number in ((owner, owner), (target, target), (other, owner), (other, target)):
        assert await post(host, "announce", Announcement(node=node(number))) == 200
    assert (await server.client.add_task(task)).reports == {}
    for path, message in (("/claim", claim), ("/cancel", task_id), ("", task)):
        assert await post(other, f"preheat-tasks{path}", message) == 403
    assert (await server.client.add_task(task)).reports == {}
    assert await post(target, "preheat-tasks/claim", claim) == 200
    assert (await server.client.add_task(task)).reports == {node_id(target): report}
    server.now = 61.0
    await post(other, "announce", Announcement(node=node(target)))
    assert await post(other, "preheat-tasks/claim", claim) == 200


def test_a_node_is_known_by_its_certificate_or_its_address() -> None:
    """A restart changes the certificate, a move the address."""
    known = Caller("10.0.0.1", "old")
    callers = [("10.0.0.1", "new"), ("10.0.0.9", "old"), ("10.0.0.9", "other"), ("10.0.0.9", "")]
    assert [known.is_same(Caller(*each)) for each in callers] == [True, True, False, False]
    assert not Caller("10.0.0.1", "").is_same(Caller("10.0.0.9", ""))


class Chain:
    """The nodes 2 to 5 behind a seeder. Calls go to the tracker without HTTP."""

    def __init__(self, server: RunningTracker) -> None:
        self.server, self.service = server, server.service
        self.revisions: dict[int, str] = {}
        self.tasks: list[asyncio.Task[Plan]] = []

    async def long_poll(self, number: int) -> asyncio.Task[Plan]:
        asked = request(number, known_revision=self.revisions[number])
        self.tasks.append(asyncio.create_task(self.service.plan(asked)))
        await asyncio.sleep(0)
        assert not self.tasks[-1].done()
        return self.tasks[-1]

    async def remove(self, number: int, name: str = "blob") -> None:
        await self.service.announce(Announcement(node=node(number), removed=(blob(name),)))


@pytest.fixture
async def chain(server: RunningTracker) -> AsyncIterator[Chain]:
    chain = Chain(server)
    await server.announce(holds(SEEDER, segments=NOTHING))
    for number in range(2, 6):
        chain.revisions[number] = (await server.service.plan(request(number))).revision
    yield chain
    for task in chain.tasks:
        task.cancel()
    await asyncio.gather(*chain.tasks, return_exceptions=True)


async def soon(answer: Awaitable[Plan]) -> list[list[int]]:
    """The peers of a plan that comes before the timeout of a long poll."""
    return peers_of(await asyncio.wait_for(answer, LONG_POLL_S / 2))


async def test_all_long_polls_of_a_node_return_when_its_parent_leaves(chain: Chain) -> None:
    """Those of other nodes go on."""
    other, *polls = [await chain.long_poll(number) for number in (3, 5, 5)]
    await chain.remove(4)
    assert [await soon(poll) for poll in polls] == [[[3, 2, 1]]] * 2
    assert not other.done()


async def test_a_repeated_long_poll_does_not_outlast_the_first_one(chain: Chain) -> None:
    """Its node then polls again. It must not miss that its parent leaves."""
    first, repeated = [await chain.long_poll(5) for _ in range(2)]
    first.cancel()
    await asyncio.wait([first])
    await chain.remove(4)
    assert await soon(repeated)


async def test_long_polls_return_when_another_node_reports_a_peer(chain: Chain) -> None:
    """The long poll of the reported node gets no stripes, and does not bring it back."""
    reported, child = await chain.long_poll(3), await chain.long_poll(4)
    await chain.service.plan(request(5, unreachable=[3]))
    assert (await soon(reported), await soon(child)) == ([], [[2, 1]])
    assert await soon(chain.service.plan(request(4))) == [[2, 1]]


async def test_long_polls_return_when_the_tracker_stops(chain: Chain) -> None:
    """They would delay each restart during a pull by seconds."""
    runner = web.AppRunner(chain.service.app())
    await runner.setup()
    poll = await chain.long_poll(3)
    await runner.cleanup()
    assert await soon(poll) == [[2, 1]]


async def test_a_long_poll_returns_when_its_node_expires(chain: Chain) -> None:
    poll = await chain.long_poll(3)
    await chain.server.expire(61)
    assert await soon(poll) == []


async def test_a_long_poll_ignores_changes_for_other_blobs(chain: Chain) -> None:
    await chain.server.announce(holds(node(2), blob("other")))
    poll = await chain.long_poll(3)
    assert await soon(chain.service.plan(request(3, digest=blob("other")))) == [[2, 1]]
    await chain.remove(2, "other")
    await asyncio.sleep(0)
    assert not poll.done()


async def test_a_request_without_the_current_revision_is_answered_at_once(chain: Chain) -> None:
    for revision in ("", "00000000", chain.revisions[2]):
        assert await soon(chain.service.plan(request(3, known_revision=revision))) == [[2, 1]]


@pytest.mark.slow
async def test_a_long_poll_returns_the_same_plan_before_the_client_times_out(chain: Chain) -> None:
    began, revision = time.monotonic(), chain.revisions[3]
    async with TrackerClient([chain.server.url], timeout_s=LONG_POLL_S - 1) as client:
        assert (await client.plan(request(3, known_revision=revision))).revision == revision
    assert time.monotonic() - began >= LONG_POLL_S


async def test_nodes_report_less_often_while_many_are_preheated(server: RunningTracker) -> None:
    async def interval_s() -> float:
        await server.announce(Announcement(node=node(1)))
        return server.client.progress_interval_s(1.0)

    numbers = range(1, 301)
    await asyncio.gather(*(server.service.announce(Announcement(node=node(n))) for n in numbers))
    assert await interval_s() == 1.0
    task_id = f"{node_id(1)}-1"
    targets = tuple(map(node_id, numbers))
    task = PreheatTask(id=task_id, registry="r", repository="a", blobs=(), targets=targets)
    await server.client.add_task(task)
    assert await interval_s() == 3.0
    await server.expire(KEEP_S + 1)
    assert await interval_s() == 1.0


async def test_nodes_report_less_often_while_many_follow_a_plan(server: RunningTracker) -> None:
    async def follow(number: int) -> None:
        revision = ""
        while True:
            plan = await server.service.plan(request(number, known_revision=revision))
            revision = plan.revision

    async def is_lengthened() -> bool:
        await server.announce(Announcement(node=node(1)))
        return server.client.progress_interval_s(1.0) == 2.0

    async with TaskSet() as tasks:
        for number in range(2, 202):
            tasks.spawn(follow(number), name="plan")
        await until(is_lengthened)
