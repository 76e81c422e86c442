"""The Textual app with its global keys and command palette, and the base classes of pages."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, ClassVar, cast

from textual.actions import SkipAction
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.command import DiscoveryHit, Hit, Hits, Provider
from textual.containers import Vertical
from textual.content import Content
from textual.css.query import NoMatches
from textual.dom import DOMNode
from textual.driver import Driver
from textual.widgets import ContentSwitcher, Input

from eagle_node.api.client import ApiClient
from eagle_node.common.errors import EagleError
from eagle_tui import frame, text
from eagle_tui.dialogs import Details, Dialog, Explanation, Facts, Help
from eagle_tui.node_state import NodeState, Wanted, error_text
from eagle_tui.palette import DARK, LIGHT, palettes
from eagle_tui.text import NEEDS_ROOT
from eagle_tui.widgets import Canvas, Column, VirtualTable, set_subtitle

Command = tuple[str, str, Callable[[], Any]]
"""An entry of the command palette: title, help and callback."""
_FRAME_S = 0.25
"""Minimum time between redraws."""
_AGES_S = 1.0
"""Redraw interval without changes, to update ages."""
_MAX_HITS = 40


class Page(Vertical):
    """A page. While it is visible, `show` is called after every change."""

    TITLE: ClassVar[str]
    IS_DETAIL: ClassVar[bool] = False
    """A detail has no tab. Another page opens it, and Escape leads back."""
    DOCUMENTS: ClassVar[tuple[str, ...]] = ()
    """The documents to poll while the page is visible."""
    CHANGES: ClassVar[tuple[str, ...]] = ()
    """Actions that ``--read-only`` disables."""

    @property
    def dashboard(self) -> Dashboard:
        """The app, with its own type."""
        return cast("Dashboard", self.app)

    @property
    def node(self) -> NodeState:
        """The node that is shown now. It changes when the user opens another node."""
        return self.dashboard.node

    @property
    def title(self) -> str:
        """Its name in the row of tabs."""
        return self.TITLE

    def check_action(self, action: str, _: tuple[object, ...]) -> bool:
        """Hide and disable the actions in `CHANGES` if this user can change nothing."""
        is_read_only = self.node.api.read_only or self.node.is_restricted
        return not (is_read_only and action in self.CHANGES)

    def explained(self) -> tuple[str, str]:
        """The node whose pulls ``w`` explains, and the image to begin with; empty: the latest."""
        return self.node.id, ""

    def enter(self) -> None:
        """Set the focus when the page becomes visible."""
        self.focus()

    def show(self) -> None:
        """Update the widgets from `node`."""
        for canvas in self.query(Canvas):
            canvas.redraw()


class TablePage[T](Page):
    """A page with one table of ``T``. Enter runs ``action_open``."""

    @property
    def table(self) -> VirtualTable[T]:
        """The page's only table; it exists after ``compose``."""
        return self.query_one(VirtualTable)

    @property
    def row(self) -> T:
        """The row under the cursor. Without one, `SkipAction` ends the calling action."""
        if (row := self.table.current) is None:
            raise SkipAction
        return row

    def enter(self) -> None:
        """Give the focus to the table."""
        self.table.focus()

    def show_rows(self, columns: Sequence[Column[T]], rows: Sequence[T], subtitle: str) -> None:
        """Update table and panels. An error of the page's document replaces ``subtitle``."""
        error = self.node.errors.get(self.DOCUMENTS[0] if self.DOCUMENTS else str(self.id))
        if error and self.node.is_restricted:
            self.table.empty_text = NEEDS_ROOT
        self.table.show(columns, rows)
        set_subtitle(self.table, Content(error or subtitle))
        super().show()

    def show_details(self, title: str, facts: Facts) -> None:
        """Open a dialog that lists ``facts``."""
        self.app.push_screen(Details(title, facts))

    def request(self, name: str, work: Awaitable[str | None]) -> None:
        """Await ``work`` in a worker, show its result or error as a notification, and poll."""

        async def run() -> None:
            try:
                if result := await work:
                    self.notify(result, markup=False)
            except EagleError as error:
                title = f"{name} failed"
                self.notify(error_text(error), title=title, severity="error", markup=False)
            self.node.poll_now()

        self.run_worker(run(), name=name)

    def ask[R](
        self, dialog: Dialog[R], name: str, then: Callable[[R], Awaitable[str | None]]
    ) -> None:
        """Show ``dialog``. Unless it is cancelled, `request` ``then`` with its result."""

        def answered(answer: R | None) -> None:
            if answer:
                self.request(name, then(answer))

        self.app.push_screen(dialog, answered)

    async def on_virtual_table_chosen(self) -> None:
        """Run the page's ``open`` action on the chosen row."""
        await self.run_action("open")

    def action_copy(self) -> None:
        """Copy the key of the current row to the terminal's clipboard (OSC 52)."""
        key = self.table.key(self.row)
        self.app.copy_to_clipboard(key)
        self.notify(f"copied {key[:40]}{'…' if len(key) > 40 else ''}", markup=False)


class SearchPage[T](TablePage[T]):
    """A page with a search field, which ``/`` opens and Escape clears."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("/", "search", "Search", key_display="/"),
        Binding("escape", "end_search", "Clear the search", key_display="esc"),
    ]
    _is_search_given = False
    """Whether another page has opened this one with a search."""

    @staticmethod
    def search_field(hint: str) -> Input:
        """The field, for ``compose``."""
        return Input(placeholder=f"search: {hint}", id="search", compact=True)

    @property
    def search(self) -> str:
        """The text in the search field, stripped; empty without a search."""
        return self.query_one(Input).value.strip()

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        """Without a search, Escape reaches the app."""
        if action == "end_search":
            return any(field.display for field in self.query(Input))
        return super().check_action(action, parameters)

    async def search_for(self, search: str) -> None:
        """Open this page with a search, whose end leads back."""
        await self.dashboard.action_page(str(self.id))
        field = self.query_one(Input)
        field.value = search
        field.display = bool(search)
        self._is_search_given = bool(search)

    def matching(self, rows: Collection[T], fields: Callable[[T], Sequence[str]]) -> list[T]:
        """The rows whose ``fields`` contain all words of the search."""
        found = list(rows)
        for word in self.search.lower().split():
            found = [row for row in found if word in " ".join(fields(row)).lower()]
        return found

    def action_search(self) -> None:
        """Show the search field and give it the focus."""
        field = self.query_one(Input)
        field.focus()
        field.display = True

    async def action_end_search(self) -> None:
        """Clear the search, and return to the page that started it."""
        field = self.query_one(Input)
        field.value = ""
        field.display = False
        self.enter()
        if self._is_search_given:
            self._is_search_given = False
            await self.dashboard.action_back()

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Enter keeps the search and goes back to the rows."""
        event.input.display = bool(self.search)
        self.enter()

    def on_input_changed(self) -> None:
        """Filter the rows while the user types."""
        self.show()


class Commands(Provider):
    """The command palette: pages and actions; a search finds nodes and transfers too."""

    async def discover(self) -> Hits:
        """The pages and actions, which are listed before anything is typed."""
        for title, help_text, run in self._actions():
            yield DiscoveryHit(title, run, help=help_text)

    async def search(self, query: str) -> Hits:
        """The first fuzzy matches of ``query`` among pages, actions, nodes and transfers."""
        matcher = self.matcher(query)
        found = (each for each in (*self._actions(), *self._rows()) if matcher.match(each[0]) > 0)
        for title, help_text, run in islice(found, _MAX_HITS):
            yield Hit(matcher.match(title), matcher.highlight(title), run, help=help_text)

    def _actions(self) -> Iterator[Command]:
        app = cast("Dashboard", self.app)
        for name, page in app.pages.items():
            key = "" if page.IS_DETAIL else f"key {app.tabs.index(page) + 1}"
            yield f"Page: {page.TITLE}", key, partial(app.action_page, name)
        for each in cast("list[Binding]", app.page.BINDINGS):
            if each.show and app.page.check_action(each.action, ()):
                run = partial(app.page.run_action, each.action)
                yield f"{app.page.title}: {each.description}", f"key {each.key}", run
        yield "Why was a pull slow?", "key w", app.action_explain
        yield "Light or dark", "key t", app.action_toggle_theme
        for name in palettes():
            yield f"Theme: {name}", "", partial(setattr, app, "theme", name)
        yield "Keys", "key ?", app.action_help
        yield "Quit", "key q", app.exit

    def _rows(self) -> Iterator[Command]:
        app = cast("Dashboard", self.app)
        for digest, row in app.node.transfers.items():
            title = f"transfer {row.image} {text.short_digest(digest)}"
            yield title, "peers", partial(app.go_to, "transfers", digest)
        for member in app.node.members.values():
            title = f"node {app.node.name_of(member.id)}"
            facts = f"{member.address}, {member.state}, {member.id}"
            yield title, facts, partial(app.go_to, "nodes", member.id)


class Dashboard(App[None]):
    """Shows the node of ``api`` until it is quit; ``pages`` by name, in the order of their keys."""

    TITLE = "eagle-node"
    CSS = frame.CSS
    COMMANDS: ClassVar[set[type[Provider] | Callable[[], type[Provider]]]] = {Commands}
    VERTICAL_BREAKPOINTS = [(0, "-short"), (40, "-tall")]  # noqa: RUF012
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape", "back", "Back", key_display="esc"),
        Binding("?,f1", "help", "Help", key_display="?"),
        Binding("w", "explain", "Why was a pull slow?", show=False),
        Binding(":", "palette", "Command palette", show=False, key_display=": ctrl+p"),
        Binding("!", "problems", "Problems", show=False),
        Binding("t", "toggle_theme", "Light, dark", show=False),
        Binding("q", "quit", "Quit"),
        Binding("ctrl+c", "interrupt", "Quit", show=False, priority=True),
        Binding("tab", "step(1)", "Next page", show=False, priority=True),
        Binding("shift+tab", "step(-1)", "Previous page", False, "⇧tab", priority=True),
        Binding("]", "step(1)", "Next page", show=False),
        Binding("[", "step(-1)", "Previous page", show=False),
        *(Binding(str(n), f"page_at({n})") for n in range(1, 6)),
    ]

    def __init__(
        self,
        api: ApiClient,
        pages: Mapping[str, type[Page]],
        *,
        clock: Callable[[], float] = monotonic,
        theme: str = DARK,
        first_page: str = "cluster",
    ) -> None:
        super().__init__(driver_class=_browser_driver() if "TEXTUAL_DRIVER" in os.environ else None)
        self.pages = {name: kind(id=name) for name, kind in pages.items()}
        """A page is mounted when it is first shown."""
        self.tabs = [page for page in self.pages.values() if not page.IS_DETAIL]
        self._trail = [self.pages[first_page]]
        """The page whose tab is selected, then the details that are open."""
        self.wanted = Wanted(self.page.DOCUMENTS)
        self.first = NodeState(api, self.wanted, clock)
        """The node of ``api``, which forwards requests to the others."""
        self.node = self.first
        """The node that is shown."""
        self._clock = clock
        self._shown_at = 0.0
        self._banner = Canvas(lambda cells, _: frame.banner(self.node, cells), id="banner")
        self._top = Canvas(lambda cells, _: [frame.top_bar(self.node, cells)], id="top")
        self._tab_bar = frame.ClickableBar(self._tab_items, "tabs")
        self._key_bar = frame.ClickableBar(self._key_items, "keys")
        self._switcher = ContentSwitcher(self.page, initial=first_page)
        for name, palette in palettes().items():
            self.register_theme(palette.theme(name))
        self.theme = theme

    @property
    def page(self) -> Page:
        """The visible page."""
        return self._trail[-1]

    def compose(self) -> ComposeResult:
        """Top bar, tabs and banner; below them the current page and its keys."""
        yield from (self._top, self._tab_bar, self._banner, self._switcher, self._key_bar)

    def check_action(self, action: str, _: tuple[object, ...]) -> bool:
        """Escape is offered where it leads back."""
        return action != "back" or self.page.IS_DETAIL or self.node is not self.first

    def on_mount(self) -> None:
        """Start to watch the first node, and start the timer that redraws."""
        self.page.enter()
        self.screen.bindings_updated_signal.subscribe(self, lambda _: self._key_bar.redraw())
        self._watch_node(self.first)
        self.set_interval(_FRAME_S, self._show_if_changed, name="frames")

    def show(self) -> None:
        """Update the bars and the visible page."""
        if not self.screen_stack:  # the dashboard ends
            return
        with suppress(NoMatches):  # widgets are being mounted or removed
            self._banner.display = bool(frame.banner(self.node, self.size.width))
            self.page.show()
            for bar in (self._top, self._tab_bar, self._banner, self._key_bar):
                bar.redraw()
            self.node.has_changed = False
            self._shown_at = self._clock()

    async def open_node(self, node_id: str) -> None:
        """Show a node of the cluster, unless the user has gone on before it answers.

        Raises `EagleError` if it cannot be reached.
        """
        node = self.first
        first = node
        page = self.page
        if node_id != first.id:
            via = first.name_of(first.id)
            node = NodeState(first.api.of_node(node_id), self.wanted, self._clock, via)
            await node.fetch_status()
            if self.page is not page or self.screen.is_modal:
                return  # what the user confirms there is meant for the node that is shown
        if node is not self.node:
            self._watch_node(node)
        await self.action_page("node")

    async def go_to(self, page: str, key: str) -> None:
        """Show a page with the cursor on a row."""
        await self.action_page(page)
        self.page.query_one(VirtualTable).go_to(key)

    async def action_back(self) -> None:
        """Close a detail. With the last one, or without any, return from another node."""
        back = self._trail[-2] if self.page.IS_DETAIL else self.pages["nodes"]
        if back.id == "nodes" and self.node is not self.first:
            self._watch_node(self.first)
        await self.action_page(str(back.id))

    async def action_page(self, name: str) -> None:
        """Show the page with the id ``name``, and poll its documents at once."""
        page = self.pages[name]
        if page.parent is None:
            page.display = False
            await self._switcher.mount(page)
        if not page.IS_DETAIL:
            self._trail.clear()
        elif page in self._trail:
            del self._trail[self._trail.index(page) :]
        self._trail.append(page)
        self._switcher.current = name
        self.wanted.documents = page.DOCUMENTS
        self.node.poll_now()
        page.enter()
        self.show()

    async def action_page_at(self, number: int) -> None:
        """Show the page whose tab is at this position, counted from 1."""
        await self.action_page(str(self.tabs[number - 1].id))

    async def action_step(self, pages: int) -> None:
        """Move so many pages to the right, wrapping around. Raises `SkipAction` in a dialog."""
        if self.screen.is_modal:  # in a dialog, Tab moves the focus
            raise SkipAction
        at = self.tabs.index(self._trail[0])
        await self.action_page_at((at + pages) % len(self.tabs) + 1)

    def action_problems(self) -> None:
        """Open a dialog with the node's problems, then those that the page has of other nodes."""
        facts: list[tuple[str, str]] = []
        for each in self.node.problems:
            what = each.text.removeprefix(f"{each.subject}: ")
            facts.append((f"{each.level}: {each.subject}", f"{what}\n→ {each.remedy}\n"))
        if "cluster" in self.page.DOCUMENTS:
            facts += _problems_of_others(self.node)
        self.push_screen(Details("problems", facts or [("", "none")]))

    def action_explain(self) -> None:
        """Open a dialog that says where the time of the recent pulls went."""
        node_id, image = self.page.explained()
        api = self.node.api if node_id == self.node.id else self.first.api.of_node(node_id)
        self.push_screen(Explanation(api, image))

    def action_interrupt(self) -> None:
        """Quit. With selected text it raises `SkipAction` instead, so that the key copies."""
        field = self.focused
        if self.screen.get_selected_text() or (isinstance(field, Input) and field.selected_text):
            raise SkipAction
        self.exit()

    def action_toggle_theme(self) -> None:
        """Switch to the light theme from any dark one, else to the dark theme."""
        self.theme = LIGHT if self.current_theme.dark else DARK

    def action_palette(self) -> None:
        """As ctrl+p: Textual binds that only where no other key has its action."""
        self.action_command_palette()

    def action_help(self) -> None:
        """Open a dialog with the keys of this page, of its table, and of the app."""
        rows = _keys(VirtualTable) if isinstance(self.page, TablePage) else []
        everywhere = [*_keys(Dashboard), (f"1 … {len(self.tabs)}", "Page")]
        own = _keys(type(self.page))
        self.push_screen(Help({self.page.title: own, "rows": rows, "everywhere": everywhere}))

    def _tab_items(self, cells: int) -> list[tuple[text.Line, str]]:
        titles = [page.title for page in self.tabs]
        return frame.tabs(titles, [page.title for page in self._trail], cells)

    def _key_items(self, cells: int) -> list[tuple[text.Line, str]]:
        """The page's own keys, then those of its table, then the app's."""
        active = self.screen_stack[0].active_bindings.values() if self.screen_stack else ()
        ranks: dict[DOMNode, int] = {self.page: 0, self: 2}
        ordered = sorted(active, key=lambda each: ranks.get(each.node, 1))
        return frame.keys(ordered, cells)

    def _watch_node(self, node: NodeState) -> None:
        self.workers.cancel_group(self, "node")
        self.node = node
        self.run_worker(node.poll(), name="poll", group="node")
        self.run_worker(node.follow(), name="follow", group="node")

    def _show_if_changed(self) -> None:
        if self.node.has_changed or self._clock() - self._shown_at >= _AGES_S:
            self.show()


def _browser_driver() -> type[Driver]:
    """The driver of a dashboard that ``web`` has started for a browser."""
    from textual.drivers.web_driver import WebDriver

    class PageDriver(WebDriver):
        def run_input_thread(self) -> None:
            """Exit at once if the web server is gone: every further write would fail."""
            super().run_input_thread()
            if not self.exit_event.is_set():
                os._exit(os.EX_OK)

    return PageDriver


def _problems_of_others(node: NodeState) -> Facts:
    """The first problem of each other node. Nodes with the same level and subject share a row."""
    found: defaultdict[tuple[str, str], list[tuple[str, str]]] = defaultdict(list)
    silent = {each.id: each for each in node.members.values() if each.state in ("dead", "suspect")}
    for member in silent.values():
        found[member.state, ""].append((member.id, "does not answer\n→ eagle-node doctor"))
    for each in node.summaries.values():
        if each.problem and each.id != node.id and each.id not in silent:
            level = "error" if each.errors else "warning"
            found[level, each.subject].append((each.id, f"{each.problem}\n→ eagle-node status"))
    facts = []
    for (level, _), nodes in sorted(found.items()):
        node_id, what = nodes[0]
        more = f" and {len(nodes) - 1:,} more" if len(nodes) > 1 else ""
        facts.append((f"{level}: {node.name_of(node_id, 16)}{more}", f"{what}, on that host\n"))
    return facts


def _keys(kind: type[DOMNode]) -> Facts:
    """The keys and descriptions of a widget's bindings, without those of Textual."""
    keys = defaultdict(list)
    for base in kind.__mro__:
        for each in vars(base).get("BINDINGS", ()):
            if base.__module__.startswith("eagle_tui") and each.description:
                keys[each.description].append(each.key_display or each.key.replace(",", " "))
    return [(" ".join(names), description) for description, names in keys.items()]
