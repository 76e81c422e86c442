"""The page of roll-outs, and the explanation of a pull."""

from __future__ import annotations

from xml.etree import ElementTree

from eagle_node.common.errors import Unavailable
from tests.support.fake_node import FakeNode
from tests.support.simulated_wave import name, node_id
from tests.tui.animation import README
from tests.tui.driver import dashboard


async def test_the_tree_follows_the_cursor_opens_folds_and_closes() -> None:
    async with dashboard("3") as ui:
        await ui.poll("j")
        assert "the bottleneck was the origin" in ui.text
        await ui.poll("k", "enter")
        assert "roll-outs" not in ui.text
        assert f"{name(5)} ▲" in ui.text
        await ui.press("f")
        assert "├─◇ zone eu-1" in ui.text
        await ui.press("escape")
        assert "roll-outs" in ui.text


async def test_w_explains_the_pull_of_the_host_under_the_cursor() -> None:
    async with FakeNode(at=0) as other, dashboard("3") as ui:
        await ui.press("enter", "j", "j", "w")
        await ui.shows("the cluster has no such node")
        ui.node.others[node_id(0)] = other.url
        await ui.shows("llama-serving:cuda12 for containerd")
        await ui.press("right")
        assert "checkout:2026.11.3 for containerd" in ui.text


async def test_without_its_tracker_the_page_shows_its_age_and_takes_keys() -> None:
    async with dashboard("3") as ui:
        ui.node.tracker_error = Unavailable("no tracker answers")
        await ui.poll()
        ui.now += 42
        await ui.poll("enter")
        assert "stale, 42 s old: no tracker answers" in ui.text
        assert name(5) in ui.text


def test_the_readme_picture_is_small_animated_and_loads_nothing() -> None:
    picture = README.read_text()
    tags = {each.tag.partition("}")[2] for each in ElementTree.fromstring(picture).iter()}
    assert tags == {"svg", "style", "rect", "g", "path", "text", "animate"}
    assert "url(" not in picture
    assert len(picture.encode()) < 250_000
