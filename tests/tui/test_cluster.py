"""The lines of the first page, without a terminal."""

from __future__ import annotations

import pytest
from eagle_tui.node_state import NodeState, Wanted
from eagle_tui.pages.cluster import ClusterPage, overview
from eagle_tui.text import plain, width
from msgspec.structs import replace

from eagle_node.api.client import ApiClient
from eagle_node.common.errors import Unavailable
from eagle_node.common.tasks import background
from tests.support.fake_node import FakeNode, IdleNode, event, log_event, problem
from tests.support.waiting import until


async def polled(node: FakeNode) -> NodeState:
    async with node, ApiClient(node.url) as api:
        state = NodeState(api, Wanted(ClusterPage.DOCUMENTS), lambda: 0.0)
        async with background(state.poll(), name="poll"):
            await until(lambda: state.polls)
    return state


def page(state: NodeState) -> str:
    return "\n".join(map(plain, overview(state, 160, 45)))


@pytest.mark.parametrize("nodes", [3, 60])
async def test_the_three_answers_fit_every_screen(nodes: int) -> None:
    state = await polled(FakeNode(members=nodes))
    for cells in (50, 80, 129, 130, 201):
        for rows in (16, 18, 21, 30, 60):
            lines = overview(state, cells, rows)
            assert len(lines) <= rows
            assert set(map(width, lines)) == {cells}
            assert "cuda12" in "".join(map(plain, lines))


async def test_troubles_are_counted_by_kind_with_their_zone() -> None:
    node = FakeNode(members=60)
    node.found_problems = [problem("error", "a task has failed")]
    shown = page(await polled(node))
    assert "✖ 8 of 60 nodes need attention" in shown
    assert "✖ node: us-1-web-0002" in shown
    assert "▲ registry ghcr.io: 5 nodes in eu-2" in shown


async def test_an_idle_cluster_has_no_chart_and_tells_of_no_election() -> None:
    state = await polled(IdleNode())
    for each in (
        event("lease-changed", "tracker-2 is held by nobody"),
        event("member-changed", "web-1 at 10.0.0.1 is now peer, seeder"),
        log_event("info", "eagle_node.cluster.cluster", "this node is now a seeder"),
    ):
        state.events.append(each)
    assert "● Healthy: all 3 nodes answer" in page(state)
    assert page(state).count("╭") == 3
    state.events.append(event("member-changed", "web-1 at 10.0.0.1 answers again"))
    assert "answers again" in page(state)


async def test_without_a_tracker_the_page_does_not_claim_that_nothing_moves() -> None:
    node = FakeNode()
    node.tracker_error = Unavailable("no tracker answers")
    assert "Not known: no tracker answers" in page(await polled(node))


async def test_a_node_that_only_the_tracker_lists_hides_no_zone() -> None:
    state = await polled(FakeNode(members=60))
    rows = page(state).count("eu-2")
    other = replace(state.summary.nodes[0], id="f" * 32)
    state.summary = replace(state.summary, nodes=(*state.summary.nodes, other))
    assert "of 61 nodes" in page(state)
    assert page(state).count("eu-2") == rows
