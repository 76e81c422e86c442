"""The Textual app, the base classes of pages, and global key bindings."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import partial
from time import monotonic
from typing import Any, ClassVar, TypeVar, cast

from textual.actions import SkipAction
from textual.app import App, ComposeResult, SystemCommand
from textual.binding import Binding, BindingType
from textual.command import DiscoveryHit, Hit, Hits, Provider
from textual.containers import Vertical
from textual.css.query import NoMatches
from textual.driver import Driver
from textual.screen import ModalScreen, Screen
from textual.widgets import ContentSwitcher, Footer, Input

from eagle_node.api.client import ApiClient
from eagle_node.common.errors import EagleError
from eagle_tui import palette
from eagle_tui.dialogs import Details, Help
from eagle_tui.frame import CSS, PagesLine, banner, top_bar
from eagle_tui.node_state import NodePoller, NodeState, time_of_day
from eagle_tui.text import (
    Line,
    short_digest,
)
from eagle_tui.widgets import Canvas, VirtualTable

R = TypeVar("R")


class Page(Vertical):
    """A page. While it is visible, `show` is called after every change."""

    TITLE: ClassVar[str]
    DOCUMENTS: ClassVar[tuple[str, ...]] = ()
    """The documents to poll while the page is visible."""

    CHANGES: ClassVar[tuple[str, ...]] = ()
    """Actions that ``--read-only`` disables."""

    def check_action(self, action: str, _: tuple[object, ...]) -> bool:
        return not (self.dashboard.read_only and action in self.CHANGES)

    @property
    def dashboard(self) -> Dashboard:
        return cast("Dashboard", self.app)

    def show(self, model: NodeState, now: float) -> None:
        """Update the widgets from ``model``."""
        raise NotImplementedError

    @property
    def table(self) -> VirtualTable[Any]:
        """The table, whose rows keys act on."""
        return self.query_one(VirtualTable)

    def enter(self) -> None:
        """Set the focus when the page becomes visible."""
        self.table.focus()

    def action_copy(self) -> None:
        """Copy the key of the current row to the clipboard."""
        if (row := self.table.current) is not None:
            self.dashboard.copy(self.table.key(row))

    def redraw(self) -> None:
        """Redraw after a change of order or filter."""
        self.show(self.dashboard.model, self.dashboard.now())

    def show_details(self, title: str, facts: Sequence[tuple[str, str]]) -> None:
        self.app.push_screen(Details(title, facts))

    def ask(
        self, screen: ModalScreen[R], then: Callable[[R], Coroutine[Any, Any, None]], name: str
    ) -> None:
        """Show a dialog. Unless it is cancelled, run ``then`` with its result in a worker."""

        def answered(answer: R | None) -> None:
            if answer:
                self.dashboard.work(then(answer), name)

        self.app.push_screen(screen, answered)


class SearchPage(Page):
    """A page with a search field, which ``/`` opens and Escape clears."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("slash", "search", "Search", key_display="/"),
        Binding("escape", "search_end", "Clear the search", show=False),
    ]
    PLACEHOLDER: ClassVar[str] = "search"
    _back = ""
    """The page that started the search; empty if the user typed it."""

    @property
    def text(self) -> str:
        """The search text."""
        return self.query_one(".search", Input).value.strip()

    def search_for(self, text: str, *, back: str) -> None:
        """Search as if it was typed; the end of the search leads to the page ``back``."""
        field = self.query_one(".search", Input)
        field.value, field.display = text, True
        self._back = back

    def search_line(self) -> Input:
        """The input, for `compose`."""
        return Input(placeholder=self.PLACEHOLDER, classes="search", compact=True)

    def action_search(self) -> None:
        field = self.query_one(".search", Input)
        field.display = True
        field.focus()

    def action_search_end(self) -> None:
        """Clear the search; without one, return to the first node."""
        field = self.query_one(".search", Input)
        if not field.display:
            self.dashboard.action_leave_node()
            return
        field.value = ""
        field.display = False
        back, self._back = self._back, ""
        if back:
            self.dashboard.action_page(back)
        else:
            self.enter()

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Enter keeps the search and goes back to the rows."""
        event.input.display = bool(self.text)
        self.enter()

    def on_input_changed(self, _: Input.Changed) -> None:
        self.searched()

    def searched(self) -> None:
        """Called when the search text changes."""
        self.redraw()


_MAX_HITS = 40


class Commands(Provider):
    """Pages and actions first; a search finds members and transfers too."""

    async def discover(self) -> Hits:
        for title, help_text, run in self._dashboard.commands():
            yield DiscoveryHit(title, run, help=help_text)

    async def search(self, query: str) -> Hits:
        matcher = self.matcher(query)
        found = 0
        for title, help_text, run in (*self._dashboard.commands(), *self._rows()):
            if (score := matcher.match(title)) > 0:
                yield Hit(score, matcher.highlight(title), run, help=help_text)
                found += 1
                if found == _MAX_HITS:
                    return

    @property
    def _dashboard(self) -> Dashboard:
        return cast("Dashboard", self.app)

    def _rows(self) -> Iterator[tuple[str, str, Callable[[], None]]]:
        dashboard = self._dashboard
        model = dashboard.model
        for row in model.transfers:
            name = f"transfer {row.image} {short_digest(row.digest)}"
            yield name, "peers", partial(dashboard.go_to, "transfers", row.digest)
        if model.status is not None:
            for member in model.status.cluster.members:
                yield (
                    f"member {model.name_of(member.id)}",
                    f"{member.address}, {member.state}, {member.id}",
                    partial(dashboard.go_to, "cluster", member.id),
                )


FRAME_S = 0.25
"""Minimum time between redraws."""
AGES_S = 1.0
"""Redraw interval without changes, to update ages."""
_POLLER = "poller"
"""The worker group of `NodePoller`."""


class Dashboard(App[None]):
    """Shows the node of ``api`` until it is quit; ``pages`` by name, in the order of their keys."""

    TITLE = "eagle-node"
    CSS = CSS
    COMMANDS: ClassVar[set[type[Provider] | Callable[[], type[Provider]]]] = {Commands}
    HORIZONTAL_BREAKPOINTS = [  # noqa: RUF012 - so declared by the library
        (0, "-narrow"),
        (70, "-medium"),
        (120, "-wide"),
    ]
    VERTICAL_BREAKPOINTS = [(0, "-short"), (40, "-tall")]  # noqa: RUF012
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("question_mark", "help", "Help", key_display="?"),
        Binding("f1", "help", "Help", show=False),
        Binding("colon", "palette", "Command palette", show=False, key_display=": ctrl+p"),
        Binding("exclamation_mark", "problems", "Problems", show=False, key_display="!"),
        Binding("t", "toggle_theme", "Light, dark", show=False),
        Binding("q", "quit", "Quit"),
        Binding("ctrl+c", "interrupt", "Quit", show=False, priority=True),
        Binding("escape", "leave_node", "Back", show=False),
        Binding("tab,right_square_bracket", "step(1)", "Next page", show=False, priority=False),
        Binding("shift+tab,left_square_bracket", "step(-1)", "Previous page", show=False),
        *(Binding(str(n), f"page_at({n})", show=False) for n in range(1, 10)),
    ]

    def __init__(
        self,
        api: ApiClient,
        pages: Mapping[str, type[Page]],
        *,
        clock: Callable[[], float] = monotonic,
        time_of_day: Callable[[], str] = time_of_day,
        theme: str = palette.DARK,
        read_only: bool = False,
        driver: type[Driver] | None = None,
    ) -> None:
        super().__init__(driver_class=driver)
        self.api = api
        self._pages = pages
        self.model = NodeState(url=api.url)
        self.now = clock
        self._time_of_day = time_of_day
        self._page_name = "node"
        self.poller = self._new_poller()
        self._first: tuple[ApiClient, NodeState] | None = None
        """Client and state of the first node, while another one is shown."""
        self._changed = True
        self._shown_at = 0.0
        self.read_only = read_only
        for each in palette.palettes().values():
            self.register_theme(each.theme())
        self.theme = theme

    @property
    def page(self) -> Page:
        """The visible page."""
        return self.screen_stack[0].query_one(f"#{self._page_name}", Page)

    def compose(self) -> ComposeResult:
        yield Canvas(self._top, id="top")
        yield PagesLine([kind.TITLE for kind in self._pages.values()], id="pages-line")
        yield Canvas(self._banner, id="banner")
        with ContentSwitcher(initial="node"):
            for name, kind in self._pages.items():
                yield kind(id=name)
        yield Footer(compact=True, show_command_palette=True)

    def on_mount(self) -> None:
        self.page.enter()
        self._start_poller()
        self.set_interval(FRAME_S, self._show_if_changed, name="frames")

    @property
    def first_api(self) -> ApiClient:
        """The client of the first node, which forwards requests to the others."""
        return self._first[0] if self._first is not None else self.api

    async def open_node(self, node_id: str) -> None:
        """Show another node of the cluster. Raises `EagleError` if it cannot be reached."""
        api, model = self._first or (self.api, self.model)
        assert model.status is not None, "members are known from it"
        if node_id == model.status.node.id:
            self.action_leave_node()
            self.action_page("node")
            return
        other = api.of_node(node_id)
        await other.status()
        via = model.name_of(model.status.node.id)
        self._first = api, model
        self._switch_node(other, NodeState(url=api.url, via=via))
        self.action_page("node")

    def action_leave_node(self) -> None:
        """Return to the cluster page of the first node."""
        if self._first is not None:
            self._switch_node(*self._first)
            self._first = None
            self.action_page("cluster")

    def _switch_node(self, api: ApiClient, model: NodeState) -> None:
        text, sort = self.poller.blob_text, self.poller.blob_sort
        self.workers.cancel_group(self, _POLLER)
        self.api, self.model = api, model
        self.poller = self._new_poller()
        self.poller.blob_text, self.poller.blob_sort = text, sort
        self._start_poller()

    def _new_poller(self) -> NodePoller:
        return NodePoller(
            self.api,
            self.model,
            changed=self._mark_changed,
            wanted=lambda: self._pages[self._page_name].DOCUMENTS,
            clock=self.now,
            time_of_day=self._time_of_day,
        )

    def _start_poller(self) -> None:
        for name, work in (("poll", self.poller.poll()), ("follow", self.poller.follow())):
            self.run_worker(work, name=name, group=_POLLER, exit_on_error=True)

    def show(self) -> None:
        """Update the bars and the visible page."""
        if not self.screen_stack:  # the dashboard ends
            return
        try:
            base = self.screen_stack[0]
            base.query_one("#top", Canvas).redraw()
            shown = base.query_one("#banner", Canvas)
            shown.set_class(bool(banner(self.model, self.now())), "-shown")
            shown.redraw()
            self.page.show(self.model, self.now())
        except NoMatches:  # widgets are being mounted or removed
            return
        self._changed, self._shown_at = False, self.now()

    def work(self, task: Coroutine[Any, Any, None], name: str) -> None:
        """Run ``task`` in a worker, and show its error as a notification."""

        async def run() -> None:
            try:
                await task
            except EagleError as error:
                detail = getattr(error, "detail", "") or str(error)
                self.notify(detail, title=f"{name} failed", severity="error", markup=False)

        self.run_worker(run(), name=name)

    def copy(self, text: str) -> None:
        """Copy to the terminal's clipboard (OSC 52)."""
        self.copy_to_clipboard(text)
        self.notify(f"copied {text[:40]}{'…' if len(text) > 40 else ''}", markup=False)

    def go_to(self, page: str, key: str) -> None:
        """Show a page with the cursor on a row."""
        self.action_page(page)
        self.show()
        self.page.query_one(VirtualTable).go_to(key)

    def search_in(self, page: str, text: str) -> None:
        """Show a page with what a search finds; Escape there leads back here."""
        back = self._page_name
        self.action_page(page)
        self.query_one(f"#{page}", SearchPage).search_for(text, back=back)

    def commands(self) -> list[tuple[str, str, Callable[[], Any]]]:
        """The entries of the command palette: title, help, callback."""
        found: list[tuple[str, str, Callable[[], Any]]] = [
            (f"Page: {kind.TITLE}", f"key {n}", lambda name=name: self.action_page(name))  # type: ignore[misc]
            for n, (name, kind) in enumerate(self._pages.items(), start=1)
        ]
        for binding in self.page.BINDINGS:
            if (
                isinstance(binding, Binding)
                and binding.show
                and self.page.check_action(binding.action, ())
            ):
                run = getattr(self.page, f"action_{binding.action}")
                found.append(
                    (f"{self.page.TITLE}: {binding.description}", f"key {binding.key}", run)
                )
        return [
            *found,
            ("Light or dark", "key t", self.action_toggle_theme),
            *(
                (f"Theme: {name}", "", partial(setattr, self, "theme", name))
                for name in palette.palettes()
            ),
            ("Keys", "key ?", self.action_help),
            ("Quit", "key q", self.exit),
        ]

    def get_system_commands(self, screen: Screen[Any]) -> Iterable[SystemCommand]:
        """Hide Textual's built-in commands."""
        return ()

    def action_page(self, name: str) -> None:
        self._page_name = name
        self.query_one(ContentSwitcher).current = name
        self.query_one(PagesLine).point_at(list(self._pages).index(name))
        self.poller.poll_now()
        self.page.enter()
        self.show()

    def action_page_at(self, number: int) -> None:
        """Show the page with this key."""
        if number <= len(self._pages):
            self.action_page(list(self._pages)[number - 1])

    def action_step(self, pages: int) -> None:
        """Show the next page, or the one before."""
        names = list(self._pages)
        at = names.index(str(self.page.id)) + pages
        self.action_page(names[at % len(names)])

    def action_problems(self) -> None:
        """Show all that is wrong, with the remedies."""
        facts = [
            (
                f"{each.level}: {each.subject}".rstrip(": "),
                f"{each.text.removeprefix(f'{each.subject}: ')}\n→ {each.remedy}\n",
            )
            for each in self.model.problems
        ]
        self.push_screen(Details("problems", facts or [("", "none")]))

    def action_interrupt(self) -> None:
        """Quit, unless there is selected text that the key copies."""
        field = self.focused
        if self.screen.get_selected_text() or (isinstance(field, Input) and field.selected_text):
            raise SkipAction
        self.exit()

    def action_toggle_theme(self) -> None:
        self.theme = palette.LIGHT if self.current_theme.dark else palette.DARK

    def action_palette(self) -> None:
        """As ctrl+p: the library binds that only where no other key has its action."""
        self.action_command_palette()

    def action_help(self) -> None:
        tables = self.page.query(VirtualTable)
        self.push_screen(
            Help(
                [
                    (self.page.TITLE, _keys(self.page)),
                    ("rows", _keys(tables.first()) if tables else ()),
                    ("everywhere", [*_keys(self), (f"1 … {len(self._pages)}", "Page")]),
                ]
            )
        )

    def on_pages_line_picked(self, event: PagesLine.Picked) -> None:
        self.action_page(list(self._pages)[event.index])

    def _mark_changed(self) -> None:
        self._changed = True

    def _show_if_changed(self) -> None:
        if self._changed or self.now() - self._shown_at >= AGES_S:
            self.show()

    def _top(self, cells: int, _: int) -> list[Line]:
        return [top_bar(self.model, self.now(), cells)]

    def _banner(self, cells: int, _: int) -> list[Line]:
        return list(banner(self.model, self.now(), cells))


def _keys(owner: Page | VirtualTable[Any] | App[Any]) -> list[tuple[str, str]]:
    """The keys and descriptions of our own bindings, without Textual's."""
    found: dict[str, str] = {}
    for kind in type(owner).__mro__:
        if kind.__module__.startswith("eagle_tui"):
            for binding in vars(kind).get("BINDINGS", ()):
                if binding.action.startswith("page_at("):
                    continue
                found.setdefault(_key_name(binding), binding.description)
    keys: dict[str, list[str]] = {}
    for key, text in found.items():
        keys.setdefault(text, []).append(key)
    return [(" ".join(names), text) for text, names in keys.items()]


def _key_name(binding: Binding) -> str:
    keys = binding.key.split(",")
    names = [_KEY_NAMES.get(key, key) for key in keys]
    return binding.key_display or " ".join(names)


_KEY_NAMES = {
    "up": "↑",
    "down": "↓",
    "slash": "/",
    "escape": "esc",
    "question_mark": "?",
    "pageup": "pgup",
    "pagedown": "pgdn",
    "right_square_bracket": "]",
    "left_square_bracket": "[",
    "shift+tab": "⇧tab",
}
