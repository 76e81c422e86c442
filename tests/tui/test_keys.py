"""Keys, clicks and actions, against a real control API."""

from __future__ import annotations

import pytest
from aiohttp import ClientSession, web
from eagle_tui.app import Page
from eagle_tui.palette import PALETTES, palettes
from eagle_tui.widgets import VirtualTable
from msgspec.structs import replace
from yarl import URL

from eagle_node.api.schema import Event, NodeProblem, PreheatRequest, SettingChange, Status
from eagle_node.api.server import ApiError, Forwarder
from eagle_node.common.errors import UsageError
from tests.tui.fleet import Fleet
from tests.tui.stage import Clock, Server, Stage, stage


def table(ready: Stage) -> VirtualTable[object]:
    """That of the page in sight."""
    return ready.app.page.query_one(VirtualTable)


def page(ready: Stage) -> str:
    """The name of the page in sight."""
    shown: Page = ready.app.page
    return str(shown.id)


async def test_digits_brackets_and_clicks_change_the_page() -> None:
    """Each page has its digit; brackets and tab go through them; its name can be clicked."""
    async with stage() as ready:
        await ready.press("3")
        assert page(ready) == "transfers"
        await ready.press("right_square_bracket")
        assert page(ready) == "images"
        await ready.press("left_square_bracket", "left_square_bracket")
        assert page(ready) == "cluster"
        await ready.pilot.click("#tabs", offset=(4, 0))
        await ready.shown()
        assert page(ready) == "node"


async def test_a_search_narrows_members_and_escape_ends_it() -> None:
    async with stage() as ready:
        await ready.page("2")
        await ready.press("slash", *"suspect")
        assert len(table(ready).rows) == 1
        assert "1 of 12 members" in ready.text()
        await ready.press("escape")
        assert len(table(ready).rows) == 12


async def test_the_cursor_stays_on_its_row() -> None:
    """Rows that come or go do not move what a key would act on."""
    async with stage() as ready:
        await ready.page("2")
        await ready.press("down", "down", "down")
        before = table(ready).current
        ready.fleet.members[5:6] = []
        ready.app.node.poll_now()
        await ready.until(lambda: len(table(ready).rows) == 11)
        assert table(ready).current == before


async def test_headings_sort() -> None:
    """A second click reverses the order."""
    async with stage() as ready:
        await ready.page("2")
        await ready.pilot.click(ready.app.page.query_one(VirtualTable), offset=(13, 1))
        await ready.shown()
        names = [getattr(row, "name", "") for row in table(ready).rows]
        assert names == sorted(names)
        await ready.pilot.click(ready.app.page.query_one(VirtualTable), offset=(13, 1))
        await ready.shown()
        assert [getattr(row, "name", "") for row in table(ready).rows] == names[::-1]


async def test_an_image_leads_to_its_blobs_and_back() -> None:
    """Enter shows them, escape the images again."""
    async with stage() as ready:
        await ready.page("4")
        await ready.press("enter")
        await ready.until(lambda: page(ready) == "blobs" and ready.app.node.blobs.total == 7)
        await ready.press("escape")
        assert page(ready) == "images"
        await ready.press("5")
        await ready.until(lambda: ready.app.node.blobs.total == 40)


async def test_a_whole_image_is_pinned_evicted_and_preheated() -> None:
    """One key each; evicting asks first, and preheating asks where."""
    async with stage() as ready:
        await ready.page("4")
        name = ready.fleet.images_now[0].image
        await ready.press("p")
        await ready.until(lambda: "⚑" in row_text(ready))
        await ready.press("n", "ctrl+u", *"node=us-1-web-0005", "enter")
        await ready.until(lambda: len(ready.fleet.asked) == 2)
        await ready.press("e", "y")
        await ready.until(lambda: len(table(ready).rows) == 5)
        assert ready.fleet.asked == [
            (name, "pin"),
            PreheatRequest(image=name, nodes=f"node={ready.fleet.members[5].id}", platform=""),
            (name, "evict"),
        ]


async def test_an_image_shows_which_nodes_have_it() -> None:
    there = Server(Fleet(members=3))
    await there.start()
    try:
        async with ClientSession(auto_decompress=False) as session:
            ask = OneOther(session, there.url).ask
            async with stage(Fleet(members=3), ask_node=ask) as ready:
                await ready.page("4")
                await ready.press("d")
                await ready.until(lambda: "us-1-web-0002  4/4 layers" in ready.text())
                assert "eu-1-web-0000  4/4 layers" in ready.text()
    finally:
        await there.stop()


async def test_evicting_a_blob_needs_confirmation() -> None:
    async with stage() as ready:
        await ready.page("5")
        await ready.press("down", "e")
        assert "Evict this blob?" in ready.text()
        await ready.press("enter")
        assert ready.fleet.asked == []
        await ready.press("e", "y")
        await ready.until(lambda: len(table(ready).rows) == 39)
        assert [str(each).count("evict") for each in ready.fleet.asked] == [1]


async def test_a_pinned_blob_is_marked_and_cannot_be_evicted() -> None:
    async with stage() as ready:
        await ready.page("5")
        await ready.press("down", "p")
        await ready.until(lambda: ready.fleet.asked != [] and "⚑" in row_text(ready))
        await ready.press("e", "y")
        await ready.until(lambda: "unpin it first" in ready.text())


def row_text(ready: Stage) -> str:
    """The line under the cursor."""
    return next((line for line in ready.text().splitlines() if "│▌" in line), "")


async def test_enter_shows_the_details_of_a_row() -> None:
    async with stage() as ready:
        for key, reported in (
            ("3", ready.fleet.transfers_now[0].digest[:40]),
            ("5", ready.fleet.blobs_now[-1].digest[:40]),
            ("6", "no space left: 120 MiB free, 240"),
            ("7", "setting-changed"),
        ):
            await ready.page(key)
            await ready.press("enter")
            assert ready.app.screen.is_modal
            assert reported in ready.text(), key
            await ready.press("escape")
            assert not ready.app.screen.is_modal


class OneOther:
    """Every other node of the cluster is the one at ``url``."""

    def __init__(self, session: ClientSession, url: str) -> None:
        self._forwarder = Forwarder(session)
        self._url = URL(url)
        self.asked: set[str] = set()

    async def ask(self, request: web.Request) -> web.StreamResponse:
        node, path = request.match_info.values()
        self.asked.add(node)
        return await self._forwarder.forward(request, self._url.joinpath(path), to=node)


async def test_a_member_opens_its_own_pages_and_escape_leads_back() -> None:
    """Its traffic, cache and events are shown, asked through the first node."""
    there = Server(Fleet(blobs=3))
    there.fleet.at = 5
    await there.start()
    try:
        async with ClientSession(auto_decompress=False) as session:
            other = OneOther(session, there.url)
            async with stage(size=(120, 40), ask_node=other.ask) as ready:
                await ready.page("2")
                table(ready).go_to(ready.fleet.members[5].id)
                await ready.press("enter")
                await ready.until(lambda: page(ready) == "node" and bool(ready.app.node.status))
                assert other.asked == {ready.fleet.members[5].id}
                assert "us-1-web-0005" in ready.text().splitlines()[0]
                assert "through us-1-web-0002, esc: back" in ready.text()
                await ready.page("5")
                assert len(table(ready).rows) == 3
                await ready.press("escape")
                await ready.asked()
                assert page(ready) == "cluster"
                assert "through" not in ready.text()
                await ready.page("5")
                assert len(table(ready).rows) == 40
    finally:
        await there.stop()


async def test_an_unreachable_member_shows_the_reason_and_its_details() -> None:
    async with stage() as ready:
        await ready.page("2")
        await ready.press("enter")
        await ready.until(lambda: "this node knows no other nodes" in ready.text())
        assert page(ready) == "cluster"
        await ready.press("d")
        assert ready.fleet.members[9].id in ready.text()


async def test_unhealthy_nodes_come_first() -> None:
    async with stage(Fleet(members=60), size=(160, 45)) as ready:
        await ready.page("2")
        assert "▲ registry ghcr.io 5 nodes in eu-2" in ready.text()
        assert ready.text().count("▲ alive") == 5
        assert ready.text().index("▲ alive") < ready.text().index("● alive")


async def test_without_a_cluster_key_the_page_says_so() -> None:
    """Members are shown all the same, without columns of traffic."""
    fleet = Fleet()
    fleet.sealed = False
    async with stage(fleet) as ready:
        await ready.page("2")
        assert "only with a cluster key" in ready.text()
        assert "cache" not in ready.text()
        assert len(table(ready).rows) == 12


async def test_details_replace_control_characters() -> None:
    async with stage() as ready:
        await ready.page("7")
        text = "GET /\x1b[2J\x1b]0;title\x07 200"
        ready.server.log.publish(Event(kind="hostile", subject="s", text=text))
        await ready.until(lambda: "hostile" in ready.text())
        await ready.press("enter")
        assert "[2J" in ready.text()
        assert not {"\x1b", "\x07"} & set(ready.text())


async def test_duplicate_node_names_get_an_id_suffix() -> None:
    fleet = Fleet()
    fleet.members[5] = replace(fleet.members[5], name=fleet.members[4].name)
    async with stage(fleet, size=(120, 40)) as ready:
        await ready.page("2")
        for member in fleet.members[4:6]:
            assert f"{member.name}·{member.id[:4]}" in ready.text()


async def test_the_node_searches_blobs() -> None:
    async with stage(Fleet(blobs=900)) as ready:
        await ready.page("5")
        assert "first 500 shown" in ready.text()
        await ready.press("slash", *"postgres")
        await ready.until(lambda: ready.app.node.blobs.total == 150)
        assert "150 blobs with 'postgres'" in ready.text()


async def test_a_setting_is_changed() -> None:
    """Enter asks for the value; a wrong one is the node's error, a right one is shown."""
    async with stage() as ready:
        await ready.page("8")
        await ready.press("enter", "ctrl+u", *"soon", "enter")
        await ready.until(lambda: "is not a size" in ready.text())
        await ready.press("enter", "ctrl+u", *"20MB", "enter")
        await ready.until(lambda: "20MB" in row_text(ready))
        assert ready.fleet.asked[-1] == SettingChange(key="upload-limit", value="20MB")


async def test_a_preheat_job_is_started_and_cancelled() -> None:
    """n asks for image, nodes and platform; x asks whether to stop it."""
    async with stage() as ready:
        await ready.page("6")
        await ready.press("n", *"nginx", "enter", "enter", "enter")
        await ready.until(lambda: len(table(ready).rows) == 3)
        assert ready.fleet.asked == [PreheatRequest(image="nginx", nodes="all", platform="")]
        await ready.press("home", "x", "y")
        await ready.until(lambda: "cancelled" in row_text(ready))


async def test_events_follow_until_the_cursor_moves_up() -> None:
    async with stage() as ready:
        await ready.page("7")
        for n in range(30):
            ready.server.log.publish(Event(kind="blob-added", subject=str(n), text=f"blob {n}"))
        await ready.until(lambda: "blob 29" in ready.text())
        await ready.press("up")
        assert "f: follow" in ready.text()
        ready.server.log.publish(Event(kind="blob-added", subject="x", text="the newest"))
        await ready.until(lambda: ready.app.node.events[-1].text == "the newest")
        assert "the newest" not in ready.text()
        await ready.press("f")
        assert "the newest" in ready.text()


async def test_the_level_filter_hides_less_severe_events() -> None:
    async with stage() as ready:
        await ready.page("7")
        assert len(table(ready).rows) == 10
        await ready.press("l")
        assert len(table(ready).rows) == 3
        await ready.press("l", "l")
        assert len(table(ready).rows) == 11


async def test_the_palette_finds_a_member() -> None:
    """A few letters lead to its row on the cluster's page."""
    async with stage(Fleet(members=200)) as ready:
        await ready.pilot.press("colon", *"0123")
        await ready.until(lambda: "member eu-1-web-0123" in ready.text())
        await ready.press("enter")
        await ready.until(lambda: page(ready) == "cluster" and "eu-1-web-0123" in row_text(ready))


async def test_the_current_row_stays_visible_after_sorting() -> None:
    async with stage(Fleet(members=200)) as ready:
        await ready.press("2", "end")
        name = row_text(ready).partition("▌")[2].split()[0]
        for _ in range(4):
            await ready.press("o")
            assert name in row_text(ready)


async def test_t_toggles_the_theme() -> None:
    async with stage() as ready:
        await ready.press("t")
        assert ready.app.theme == "eagle-light"
        await ready.press("t")
        assert ready.app.theme == "eagle-dark"


async def test_every_theme_colours_the_pages() -> None:
    """Ours, and each fourth of the library's; the command palette lists them all."""
    async with stage() as ready:
        for name in [*PALETTES, *list(palettes())[len(PALETTES) :: 4]]:
            ready.app.theme = name
            await ready.shown()
            assert "● connected" in ready.text()
        await ready.pilot.press("ctrl+p", *"nord")
        await ready.until(lambda: "Theme: nord" in ready.text())


async def test_a_read_only_dashboard_changes_nothing() -> None:
    """Its action keys are hidden and ignored, and the client refuses too."""
    async with stage(read_only=True) as ready:
        for key, keys, name in (
            ("4", ("p", "e", "n", "P", "E"), "Evict"),
            ("5", ("p", "e", "v"), "Evict"),
            ("6", ("n", "x"), "New job"),
            ("8", ("c", "enter"), "Change"),
        ):
            await ready.page(key)
            await ready.press(*keys)
            assert not ready.app.screen.is_modal
            assert name not in ready.text()
        assert ready.fleet.asked == []
        with pytest.raises(UsageError, match="--read-only"):
            await ready.app.node.api.act("sha256:" + "0" * 64, "evict")


async def test_a_lost_connection_is_shown_and_recovers() -> None:
    async with stage() as ready:
        await ready.server.stop()
        ready.app.node.poll_now()
        await ready.until(lambda: bool(ready.app.node.lost_since))
        ready.clock.seconds += 75
        await ready.shown()
        assert ": what you see is 1 min 15 s old" in ready.text()
        assert "93 %" in ready.text()
        assert "● ready" not in ready.text(), "nobody knows"
        await ready.server.start()
        ready.app.node.poll_now()
        await ready.until(lambda: not ready.app.node.lost_since)
        assert "● connected" in ready.text()
        assert "● ready" in ready.text()
        assert "not reachable" not in ready.text()


async def test_a_problem_is_on_every_page_with_its_remedy() -> None:
    fleet = Fleet()
    alone = "this node is alone: no other answers at 10.0.0.9:7946 (no answer)"
    fleet.warnings = [
        NodeProblem(level="warning", subject="cluster", text=alone, remedy="correct --join"),
        NodeProblem(level="warning", subject="disk", text="it is nearly full", remedy="free some"),
    ]
    async with stage(fleet) as ready:
        for key in "18":
            await ready.page(key)
            assert "● connected" not in ready.text()
            assert "▲ 2 warnings" in ready.text()
            assert f"▲ {alone}" in ready.text()
            assert "→ correct --join" in ready.text()
        await ready.press("exclamation_mark")
        assert "it is nearly full" in ready.text()
        assert "→ free some" in ready.text()


async def test_keys_work_while_the_help_shows_them() -> None:
    async with stage() as ready:
        await ready.press("f1")
        assert "everywhere" in ready.text()
        await ready.press("3")
        assert page(ready) == "transfers"
        assert "everywhere" not in ready.text()


async def test_a_node_without_clients_says_what_to_do() -> None:
    fleet = Fleet()
    fleet.pulled, fleet.reasons = False, ("the disk is full",)
    async with stage(fleet) as ready:
        assert "No client has pulled through this node yet." in ready.text()
        assert "✖ not ready" in ready.text()
        assert "the disk is full" in ready.text()


class Overloaded(Fleet):
    """A node that answers too late on demand."""

    late: Clock | None = None

    async def status(self) -> Status:
        """After a minute, and without an answer, if ``late``."""
        if self.late is not None:
            self.late.seconds += 60
            raise ApiError("overloaded", status=503)
        return await super().status()


async def test_polling_recovers_soon_after_a_slow_answer() -> None:
    fleet = Overloaded()
    async with stage(fleet) as ready:
        fleet.late = ready.clock
        await ready.until(lambda: bool(ready.app.node.lost_since))
        fleet.late = None
        await ready.until(lambda: not ready.app.node.lost_since)
        assert "● connected" in ready.text()


async def test_brackets_in_a_search_are_not_markup() -> None:
    async with stage() as ready:
        await ready.page("5")
        await ready.press("slash", *"[/x]")
        await ready.until(lambda: "0 blobs with '[/x]'" in ready.text())
