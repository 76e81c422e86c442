"""Long polls: the tracker answers a plan request when the plan changes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from msgspec.structs import replace

from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import TaskSet
from eagle_node.config.config import Config
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import (
    LONG_POLL_S,
    Announcement,
    NodeInfo,
    Plan,
    PlanRequest,
    UnreachablePeer,
    pack,
)
from eagle_node.tracker.server import TrackerServer
from tests.integration.tracker.support import tracker
from tests.unit.tracker.builders import BLOB, SEGMENTS, SIZE, blob, holds, node, node_id

SEEDER = node(1, seeder=True)
ANSWER_S = LONG_POLL_S / 2
"""An answer within this time is not caused by the long poll's timeout."""


def request(number: int, *, gone: tuple[int, ...] = (), after: str = "") -> PlanRequest:
    """The ``number``-th node asks for a plan."""
    dead = tuple(UnreachablePeer(node_id=node_id(other)) for other in gone)
    return PlanRequest(
        node=node(number), digest=BLOB, size=SIZE, unreachable=dead, known_revision=after
    )


def parent(plan: Plan) -> int:
    """The number of the first stripe's parent."""
    return int(plan.stripes[0][0].node_id, 16)


@asynccontextmanager
async def chain(length: int) -> AsyncIterator[tuple[TrackerClient, list[str]]]:
    """Build a chain of nodes 2 and up; return the revisions of their plans."""
    async with tracker() as server, TrackerClient([server.url]) as client:
        await client.announce(holds(SEEDER, BLOB, have=pack([], SEGMENTS)))
        plans = [await client.plan(request(number)) for number in range(2, 2 + length)]
        assert [parent(plan) for plan in plans] == list(range(1, 1 + length))
        yield client, ["", "", *(plan.revision for plan in plans)]


@asynccontextmanager
async def directory(*infos: NodeInfo) -> AsyncIterator[tuple[TrackerServer, TaskSet]]:
    """A tracker without HTTP, so a request is pending after one event loop iteration."""
    opened = TrackerServer(Config(announce_interval=30.0), Metrics(), None, lambda: 0.0)
    async with opened, TaskSet() as tasks:
        await opened.announce(holds(SEEDER, BLOB, have=pack([], SEGMENTS)))
        for info in infos:
            await opened.plan(PlanRequest(node=info, digest=BLOB, size=SIZE))
        yield opened, tasks


async def held(opened: TrackerServer, tasks: TaskSet, number: int) -> asyncio.Task[Plan]:
    """Start a long poll for a node that has the current plan."""
    plan = await opened.plan(request(number))
    waiting = tasks.spawn(opened.plan(request(number, after=plan.revision)), name="held plan")
    await asyncio.sleep(0)
    assert not waiting.done()
    return waiting


async def test_a_long_poll_returns_a_new_parent_when_the_old_one_leaves() -> None:
    async with chain(3) as (client, revisions), asyncio.timeout(ANSWER_S), asyncio.TaskGroup() as g:
        waiting = g.create_task(client.plan(request(4, after=revisions[4])))
        await client.announce(Announcement(node=node(3), removed=(BLOB,)))
        plan = await waiting
        assert parent(plan) == 2
        assert plan.revision not in ("", revisions[4])


async def test_a_long_poll_returns_when_another_node_reports_the_parent() -> None:
    async with chain(4) as (client, revisions), asyncio.timeout(ANSWER_S), asyncio.TaskGroup() as g:
        waiting = g.create_task(client.plan(request(4, after=revisions[4])))
        await client.plan(request(5, gone=(3,)))
        assert parent(await waiting) == 2


async def test_a_request_without_the_current_revision_is_answered_at_once() -> None:
    async with chain(2) as (client, revisions), asyncio.timeout(ANSWER_S):
        for after in ("", "00000000", revisions[2]):
            assert (await client.plan(request(3, after=after))).revision == revisions[3]


async def test_a_long_poll_returns_the_unchanged_plan_before_the_client_times_out() -> None:
    loop = asyncio.get_running_loop()
    async with chain(2) as (client, revisions):
        began = loop.time()
        plan = await client.plan(request(3, after=revisions[3]))
        assert loop.time() - began >= LONG_POLL_S
        assert (parent(plan), plan.revision) == (2, revisions[3])


async def test_a_long_poll_does_not_revive_a_dead_node() -> None:
    """The node gets no stripes and no children."""
    async with directory(node(2), node(3), node(4)) as (opened, tasks):
        waiting = await held(opened, tasks, 3)
        async with asyncio.timeout(ANSWER_S):
            assert parent(await opened.plan(request(4, gone=(3,)))) == 2
            plan = await waiting
        assert (plan.stripes, plan.revision) == ((), "")
        assert parent(await opened.plan(request(4))) == 2


async def test_a_long_poll_ignores_changes_for_other_nodes() -> None:
    async with directory(node(2), node(3), node(4), node(5)) as (opened, tasks):
        bystander = await held(opened, tasks, 3)
        child = await held(opened, tasks, 5)
        async with asyncio.timeout(ANSWER_S):
            await opened.announce(Announcement(node=node(4), removed=(BLOB,)))
            assert parent(await child) == 3
        assert not bystander.done()
        async with asyncio.timeout(ANSWER_S):
            await opened.announce(Announcement(node=node(2), removed=(BLOB,)))
            assert parent(await bystander) == 1


async def test_all_requests_of_one_node_are_answered() -> None:
    async with directory(node(2), node(3)) as (opened, tasks):
        waiting = [await held(opened, tasks, 3) for _ in range(2)]
        async with asyncio.timeout(ANSWER_S):
            await opened.announce(Announcement(node=node(2), removed=(BLOB,)))
            assert [parent(await task) for task in waiting] == [1, 1]


async def test_a_long_poll_ignores_changes_for_other_blobs() -> None:
    other = replace(request(3), digest=blob("other"))
    async with directory(node(2), node(3)) as (opened, tasks):
        await opened.announce(holds(node(2), blob("other")))
        waiting = await held(opened, tasks, 3)
        assert parent(await opened.plan(other)) == 2
        await opened.announce(Announcement(node=node(2), removed=(blob("other"),)))
        await asyncio.sleep(0)
        assert not waiting.done()
