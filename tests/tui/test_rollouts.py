"""The page of roll-outs, and the explanation of a pull."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest
from eagle_tui.rollouts import Tree
from eagle_tui.text import plain

from eagle_node.api.rollouts import Rollout, RolloutHost
from eagle_node.common.errors import Unavailable
from tests.support.fake_node import FakeNode
from tests.support.simulated_wave import SLOW, name, node_id
from tests.tui.animation import README
from tests.tui.driver import dashboard


@pytest.mark.parametrize("nodes", [12, 40, 500])
async def test_the_bottleneck_is_in_view_on_a_small_screen(nodes: int) -> None:
    async with dashboard("2", FakeNode(members=nodes)) as ui:
        assert f"{name(SLOW)} ▲" in ui.row
        assert ("zone eu-1" in ui.text) == (nodes != 40), "all zones fit, or else the tree scrolls"


async def test_other_rollouts_are_chosen_by_arrows_or_from_the_list() -> None:
    async with dashboard("2") as ui:
        await ui.poll("right")
        assert "the bottleneck was the registry" in ui.text
        await ui.poll("a", "enter", "f")
        assert "roll-out 1 of 2" in ui.text
        assert name(3) not in ui.text


async def test_w_explains_the_pull_of_the_node_under_the_cursor() -> None:
    async with FakeNode(at=0) as other, dashboard("2") as ui:
        await ui.poll("home", "j")
        await ui.press("w")
        await ui.shows("the cluster has no such node")
        ui.node.others[node_id(0)] = other.url
        await ui.shows("llama-serving:cuda12 for containerd")
        await ui.press("right")
        assert "checkout:2026.11.3 for containerd" in ui.text


async def test_without_its_tracker_the_page_shows_its_age_and_takes_keys() -> None:
    async with dashboard("2") as ui:
        ui.node.tracker_error = Unavailable("no tracker answers")
        await ui.poll()
        ui.now += 42
        await ui.poll("k")
        assert "stale, 42 s old: no tracker answers" in ui.text
        assert name(5) in ui.text


def test_a_chain_through_zones_stands_in_one_column() -> None:
    """No zone seems to lie inside another, and each stands below its source."""
    hosts = [
        RolloutHost(id=f"n{n}", zone=f"z{2 - n // 2}", parent=f"n{n - 1}", state="running")
        for n in range(6)
    ]
    rows = Tree(Rollout(hosts=tuple(hosts)), 160, is_folded=False).rows(0)
    starts = [plain(row.draw()).split("  ")[0] for row in rows if not row.host]
    assert starts == ["zone z2", "zone z1", "zone z0"]
    assert {plain(row.draw()).index("●") for row in rows if row.host} == {2}


def test_the_readme_picture_is_small_animated_and_loads_nothing() -> None:
    picture = README.read_text()
    tags = {each.tag.partition("}")[2] for each in ElementTree.fromstring(picture).iter()}
    assert tags == {"svg", "style", "rect", "g", "path", "text", "animate"}
    assert "url(" not in picture
    assert len(picture.encode()) < 250_000
