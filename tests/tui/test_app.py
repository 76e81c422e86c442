"""Keys, clicks and actions, against a real control API."""

from __future__ import annotations

import asyncio
import re

import pytest
from eagle_tui.palette import DARK, LIGHT, palettes
from eagle_tui.text import NEEDS_ROOT, RESTRICTED
from msgspec.structs import replace
from textual.widgets import Button

from eagle_node.api.access import Access
from eagle_node.api.schema import Status
from eagle_node.api.server import ApiError
from eagle_node.common.errors import UsageError
from tests.support.fake_node import EVENTS, IMAGES, FakeNode, event, problem
from tests.support.simulated_wave import node_id
from tests.tui.driver import dashboard
from tests.tui.pictures import VIEWS


async def test_digits_brackets_tab_and_clicks_change_the_page() -> None:
    async with dashboard("4") as ui:
        steps = {"]": "events", "tab": "cluster", "[": "events", "shift+tab": "images"}
        for key, page in steps.items():
            await ui.press(key)
            assert ui.app.page.id == page
        await ui.click("#tabs", (4, 0))
        assert ui.app.page.id == "cluster"
        await ui.click("#keys", (ui.text.splitlines()[-1].index("Settings"), 0))
        assert "› Settings" in ui.text
        await ui.press("escape")
        assert ui.app.page.id == "cluster"


async def test_keys_work_while_the_help_shows_them() -> None:
    async with dashboard() as ui:
        await ui.press("f1")
        assert "everywhere" in ui.text
        await ui.press("4")
        assert ui.app.page.id == "images"
        assert "everywhere" not in ui.text


async def test_a_search_narrows_members_and_escape_ends_it() -> None:
    async with dashboard("3") as ui:
        await ui.press(*"/suspect")
        assert len(ui.table.rows) == 1
        assert "1 of 12 nodes" in ui.text
        assert ui.table.outer_size.width == 80
        await ui.press("escape")
        assert len(ui.table.rows) == 12


async def test_the_cursor_stays_on_its_row_when_others_go() -> None:
    async with dashboard("3") as ui:
        await ui.press("down", "down", "down")
        before = ui.table.current
        del ui.node.members[7]
        await ui.poll()
        assert (ui.table.cursor, ui.table.current) == (2, before)


async def test_a_click_on_a_heading_sorts_and_a_second_one_reverses() -> None:
    async with dashboard("3") as ui:
        names = sorted(member.name for member in ui.node.members)
        for expected in (names, names[::-1]):
            await ui.click(ui.table, (14, 1))
            assert [row.name for row in ui.table.rows] == expected


async def test_the_current_row_stays_visible_after_sorting() -> None:
    async with dashboard("3", FakeNode(members=200)) as ui:
        await ui.press("end")
        name = ui.table.rows[-1].name
        for key in "oooO":
            await ui.press(key)
            assert name in ui.row


@pytest.mark.slow
async def test_enter_shows_the_details_of_a_row() -> None:
    async with dashboard() as ui:
        for page, fact in (
            ("3@\r\r", ui.node.transfer_rows[0].digest[:40]),
            ("4L", list(ui.node.blob_rows)[-1][:40]),
            ("4J", "10.0.0.3: no space left: 120 MiB free, 240"),
            ("5", "setting-changed"),
        ):
            await ui.open(page)
            await ui.press("enter")
            assert ui.app.screen.is_modal
            assert fact in ui.text
            await ui.press("escape")
            assert not ui.app.screen.is_modal


async def test_the_keys_of_a_row_do_nothing_in_an_empty_table() -> None:
    async with dashboard("4L", FakeNode(blobs=0)) as ui:
        await ui.press("enter", *"pevy")
        assert "the cache is empty" in ui.text
        assert (ui.app.screen.is_modal, ui.node.changes) == (False, [])


@pytest.mark.slow
async def test_an_image_leads_to_its_layers_and_back() -> None:
    async with dashboard("4") as ui:
        await ui.press("enter")
        await ui.shows("7 layers with")
        await ui.press("escape")
        assert ui.app.page.id == "images"
        await ui.open("4L")
        assert len(ui.table.rows) == 40


async def test_layers_do_not_pass_for_the_result_of_an_unanswered_search() -> None:
    async with dashboard("4L") as ui:
        ui.node.error = ApiError("it is stuck", status=503)
        await ui.shows("not reachable")
        await ui.press(*"/nginx")
        await ui.shows("the node has yet to answer")
        assert "with 'nginx'" not in ui.text
        ui.node.error = None
        await ui.shows("with 'nginx'")


async def test_an_image_is_pinned_preheated_and_evicted() -> None:
    async with dashboard("4") as ui:
        await ui.press("p")
        await ui.until(lambda: "⚑" in ui.row)
        await ui.press("n", "ctrl+u", *"node=us-1-web-0005", "enter")
        await ui.shows("job 9")
        await ui.press("e", "y")
        await ui.until(lambda: len(ui.table.rows) == 5)
        preheat = (IMAGES[0], f"node={node_id(5)}", "")
        assert ui.node.changes == [(IMAGES[0], "pin"), preheat, (IMAGES[0], "evict")]


async def test_an_image_shows_which_nodes_have_it() -> None:
    async with FakeNode() as other, dashboard("4") as ui:
        ui.node.others = {node_id(0): other.url, node_id(2): other.url}
        await ui.press("d")
        await ui.shows("us-1-web-0002  4/4 layers")
        assert "eu-1-web-0000  4/4 layers" in ui.text


async def test_evicting_a_blob_needs_confirmation() -> None:
    async with dashboard("4L") as ui:
        await ui.press("down", "e", "enter")
        assert (ui.app.screen.is_modal, ui.node.changes) == (False, [])
        digest = ui.table.rows[1].digest
        await ui.press("e", "tab", "enter")
        await ui.until(lambda: len(ui.table.rows) == 39)
        assert ui.node.changes == [(digest, "evict")]


@pytest.mark.slow
async def test_a_pinned_blob_is_marked_and_cannot_be_evicted() -> None:
    async with dashboard("4L") as ui:
        await ui.press("down", "p")
        await ui.until(lambda: "⚑" in ui.row)
        await ui.press("e", "y")
        await ui.shows("unpin it first")


@pytest.mark.slow
async def test_the_node_searches_and_sorts_blobs() -> None:
    """Brackets in a search are no markup."""
    async with dashboard("4L", FakeNode(blobs=900)) as ui:
        assert "first 500 shown" in ui.text
        await ui.poll(*"oO/postgres")
        assert "150 layers with 'postgres'" in ui.text
        assert ui.node.blob_query.sort == "-image"
        await ui.poll(*"[/x]")
        assert "0 layers with 'postgres[/x]'" in ui.text


@pytest.mark.slow
async def test_a_member_opens_its_own_pages_and_escape_leads_back() -> None:
    async with FakeNode(blobs=3, at=5) as other, dashboard("3", size=(120, 40)) as ui:
        ui.node.others = {node_id(5): other.url}
        ui.table.go_to(node_id(5))
        await ui.press("enter")
        await ui.shows("through us-1-web-0002")
        assert ui.app.page.id == "node"
        assert "production / us-1-web-0005" in ui.text
        await ui.open("4L")
        assert len(ui.table.rows) == 3
        await ui.press("escape", "escape")
        assert ui.app.page.id == "nodes"
        assert "through" not in ui.text
        await ui.open("4L")
        assert len(ui.table.rows) == 40
        ui.node.events.publish(event("blob-added", "the newest"))
        await ui.until(lambda: ui.app.node.events[-1].text == "the newest")
        assert len(ui.app.node.events) == len(EVENTS) + 1, "none is listed twice"


async def test_an_unreachable_member_shows_the_reason() -> None:
    async with dashboard("3") as ui:
        await ui.press("enter")
        await ui.shows("the cluster has no such node")
        assert ui.app.page.id == "nodes"


async def test_unhealthy_nodes_come_first() -> None:
    async with dashboard("3", FakeNode(members=60), size=(160, 45)) as ui:
        assert ui.text.count("▲ warning") == 5
        assert ui.text.index("▲ warning") < ui.text.index("● alive")


async def test_without_a_cluster_key_members_have_no_traffic_columns() -> None:
    node = FakeNode()
    node.has_key = False
    async with dashboard("3", node) as ui:
        assert "pulled" not in ui.text
        assert len(ui.table.rows) == 12
        await ui.press("1")
        assert "Not known: only with a cluster key" in ui.text


async def test_duplicate_node_names_get_an_id_suffix() -> None:
    node = FakeNode()
    node.members[5] = replace(node.members[5], name=node.members[4].name)
    async with dashboard("3", node, size=(120, 40)) as ui:
        for member in node.members[4:6]:
            assert f"{member.name}·{member.id[:4]}" in ui.text


@pytest.mark.slow
async def test_a_setting_is_changed_unless_the_node_refuses() -> None:
    async with dashboard("1s") as ui:
        await ui.press("enter", "ctrl+u", *"soon", "enter")
        await ui.shows("is not a size")
        await ui.press("c", "ctrl+u", *"3145728")
        await ui.click(ui.app.screen.query(Button).last())
        await ui.until(lambda: "3.0 MiB/s" in ui.row)
        assert ui.node.changes == [("upload-limit", "3145728")]
        await ui.open("3@\r")
        assert "limit 3.0 MiB/s" in ui.text


@pytest.mark.slow
async def test_a_preheat_job_is_started_and_cancelled() -> None:
    async with dashboard("4J") as ui:
        await ui.press(*"nnginx", "enter", "enter", "enter")
        await ui.until(lambda: len(ui.table.rows) == 3)
        assert ui.node.changes == [("nginx", "all", "")]
        await ui.press("home", "x", "y")
        await ui.until(lambda: "cancelled nginx" in ui.row)


async def test_a_preheat_job_shows_what_it_waits_for() -> None:
    node = FakeNode()
    node.jobs[8] = replace(node.jobs[8], waiting="waiting for the hub's quota")
    async with dashboard("4J", node) as ui:
        await ui.shows("▶ waiting for the hub's quota")


async def test_events_follow_until_the_cursor_moves_up() -> None:
    async with dashboard("5") as ui:
        for n in range(30):
            ui.node.events.publish(event("blob-added", f"blob {n}"))
        await ui.shows("blob 29")
        await ui.press("up")
        assert "f: follow" in ui.text
        ui.node.events.publish(event("blob-added", "the newest"))
        await ui.until(lambda: ui.app.node.events[-1].text == "the newest")
        assert "the newest" not in ui.text
        await ui.press("f")
        assert "the newest" in ui.text


async def test_the_level_filter_hides_less_severe_events() -> None:
    """A failed pull is an error, and an election is for debugging."""
    async with dashboard("5") as ui:
        ui.node.events.publish(event("image-pulled"))
        ui.node.events.publish(event("image-failed"))
        await ui.shows("10 lines · info and above")
        assert "leads" not in ui.text
        for subtitle in ("4 lines · warning", "2 lines · error", "13 lines · debug"):
            await ui.press("l")
            assert subtitle in ui.text


async def test_details_replace_control_characters() -> None:
    async with dashboard("5") as ui:
        ui.node.events.publish(event("hostile", "PUT /\x1b[2J\x1b]0;title\x07 200"))
        await ui.shows("PUT /")
        await ui.press("enter")
        assert "[2J" in ui.text
        assert not {"\x1b", "\x07"} & set(ui.text)


@pytest.mark.slow
async def test_the_command_palette_finds_members_and_their_actions() -> None:
    async with dashboard(node=FakeNode(members=200)) as ui:
        for query, shown in (("0123", "│▌● alive    eu-1-web-0123"), ("Descr", node_id(123))):
            await ui.press(":", *query)
            await ui.until(lambda: all(each.node is not ui.app.screen for each in ui.app.workers))
            await ui.press("enter")
            await ui.shows(shown)


@pytest.mark.slow
async def test_themes_are_toggled_and_chosen() -> None:
    async with dashboard() as ui:
        for name in (LIGHT, DARK):
            await ui.press("t")
            assert ui.app.theme == name
        for ui.app.theme in list(palettes())[2::4]:
            await ui.shows("● connected")
        await ui.press("ctrl+p", *"nord")
        await ui.shows("Theme: nord")


async def test_a_node_that_answers_late_does_not_get_what_was_confirmed_for_another() -> None:
    may_answer = asyncio.Event()

    class Slow(FakeNode):
        async def status(self) -> Status:
            await may_answer.wait()
            return await super().status()

    async with Slow(at=0) as other, dashboard("3") as ui:
        ui.node.others[node_id(0)] = other.url
        ui.table.go_to(node_id(0))
        await ui.press("enter")
        (opening,) = (each for each in ui.app.workers if each.name.startswith("open "))
        await ui.open("4")
        await ui.press("e")
        may_answer.set()
        await opening.wait()
        await ui.press("y")
        await ui.until(lambda: ui.node.changes or other.changes)
        assert not other.changes


async def test_a_read_only_dashboard_changes_nothing() -> None:
    """Its action keys are hidden and ignored, and the client refuses too."""
    async with dashboard(read_only=True) as ui:
        for page, keys, name in (
            ("4", "penPE", "Evict"),
            ("4L", "pev", "Evict"),
            ("4J", "nx", "New job"),
            ("1s", ("c", "enter"), "Change"),
        ):
            await ui.open(page)
            await ui.press(*keys)
            assert not ui.app.screen.is_modal
            assert name not in ui.text
        assert ui.node.changes == []
        with pytest.raises(UsageError, match="--read-only"):
            await ui.app.node.api.act("sha256:" + "0" * 64, "evict")


async def test_a_user_without_the_right_is_told_what_is_not_shown() -> None:
    """No page claims to be empty, names an image, or offers a change."""
    node = FakeNode()
    node.anonymous = Access.SUMMARY
    async with dashboard(node=node, size=(120, 40)) as ui:
        for page, keys in VIEWS.items():
            await ui.open(keys)
            assert RESTRICTED in ui.text
            assert "● connected" in ui.text
            is_public = page in ("nodes", "node", "transfers", "settings")
            assert (NEEDS_ROOT in ui.text) != is_public, page
            assert not any(word in ui.text for word in ("nginx", "acme", "Evict", "Change"))


@pytest.mark.slow
async def test_a_lost_connection_is_shown_and_recovers() -> None:
    """Totals stay, rates and readiness do not."""
    async with dashboard(size=(120, 40)) as ui:
        await ui.open("3@\r")
        await ui.node.stop()
        await ui.poll()
        assert ui.app.node.lost_since
        ui.app.node.lost_since, ui.now = "09:30:00", ui.now + 75
        await ui.poll()
        assert "since 09:30:00: what you see is 1 min 15 s old. no node answers" in ui.text
        assert "✖ not reachable" in ui.text.splitlines()[0]
        assert "67 % from peers" in ui.text
        assert "● ready" not in ui.text
        assert re.findall(r"(\w+) [\d.]+ MiB/s", ui.text) == ["limit", "peak", "peak"]
        assert ui.text.count("MiB/s") == 3
        for keys in (["enter"], "1", "3", "d"):
            await ui.press(*keys)
            assert "Healthy" not in ui.text
            assert "B/s" not in ui.text
        assert "in –, out –" in ui.text
        await ui.press("escape")
        await ui.node.start()
        await ui.open("3@\r")
        assert "● connected" in ui.text
        assert "● ready" in ui.text
        assert "not reachable" not in ui.text


async def test_polling_recovers_soon_after_a_slow_answer() -> None:
    class Overloaded(FakeNode):
        async def status(self) -> Status:
            if self.error:
                ui.now += 60
            return await super().status()

    async with dashboard(node=(node := Overloaded())) as ui:
        node.error = ApiError("overloaded", status=503)
        await ui.shows("not reachable")
        node.error = None
        await ui.shows("● connected")


async def test_a_problem_is_on_every_page_with_its_remedy() -> None:
    node = FakeNode()
    node.found_problems = [problem("warning", "it is alone"), problem("warning", "it is full")]
    async with dashboard(node=node) as ui:
        for page in "15":
            await ui.press(page)
            assert "● connected" not in ui.text
            assert "▲ 2 warnings" in ui.text
            assert "▲ it is alone  (!: all 2 problems)\n   → restart it" in ui.text
        await ui.press("!")
        assert "it is full" in ui.text


async def test_the_list_of_problems_has_those_that_a_page_shows_of_other_nodes() -> None:
    async with dashboard(node=FakeNode(members=60), size=(160, 45)) as ui:
        for page in "13":
            await ui.press(page, "!")
            assert re.search(r"warning: \S+ and 4 more +registry ghcr.io does not answer", ui.text)
            assert re.search(r"dead: \S+ +does not answer", ui.text)
            await ui.press("escape")
        await ui.press("5", "!")  # this page does not fetch them
        assert "ghcr.io does not answer" not in ui.text


async def test_a_node_without_clients_says_what_to_do() -> None:
    node = FakeNode()
    node.has_served, node.found_problems = False, [problem("error", "the disk is full")]
    async with dashboard("3@\r", node) as ui:
        assert "No client has pulled through this node yet." in ui.text
        assert "✖ not ready" in ui.text
        assert "the disk is full" in ui.text


async def test_a_node_that_has_never_answered_does_not_look_idle() -> None:
    node = FakeNode()
    node.error = ApiError("the index is closed", status=503)
    async with dashboard(node=node) as ui:
        assert "✖ the index is closed" in ui.text
        assert "waiting for the node" in ui.text
