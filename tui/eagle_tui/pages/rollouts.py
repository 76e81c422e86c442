"""The cluster's roll-outs, and below them the tree of one."""

from __future__ import annotations

from functools import cache
from math import inf
from typing import ClassVar

from textual.actions import SkipAction
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.content import Content
from textual.widget import Widget

from eagle_node.api.rollouts import Rollout
from eagle_tui import rollouts, text
from eagle_tui.app import TablePage
from eagle_tui.node_state import STALE_S
from eagle_tui.rollouts import MAX_UNFOLDED, Row, Tree
from eagle_tui.text import DASH, Line, Style
from eagle_tui.widgets import Canvas, Column, VirtualTable, number_column, set_subtitle, set_title

_FRAME_ROWS = 3
"""Two borders and the headings of a table."""
_HEADLINE_ROWS = 6
_MIN_CHART_ROWS = 8
_TALL_ROWS = 27
"""From this height on the tree leaves room for the chart."""
_LEGEND = "✔ done ● running ✖ failed ◌ stale ■ source ▲ bottleneck"
_NONE = "Nothing has moved in the last half hour. Pull or preheat an image: it appears here."


def _progress(row: Rollout, cells: int) -> Line:
    return text.progress(rollouts.share_of(row), cells, rollouts.style_of(row.state))


def _failed(row: Rollout, _: int) -> Line:
    return Style.BAD(f"{row.failed:,}") if row.failed else Style.MUTED("0")


def _bottleneck(row: Rollout, _: int) -> Line:
    return (Style.TEXT if row.state == "running" else Style.MUTED)(str(row.bottleneck or DASH))


def _image(row: Rollout, cells: int) -> str:
    return rollouts.name_of(row, cells)


def _eta(row: Rollout) -> float:
    return inf if row.eta_s is None else row.eta_s


_COLUMNS: list[Column[Rollout]] = [
    Column("", 1, lambda row, _: rollouts.glyph(row.state), lambda row: row.state),
    Column("image", 18, _image, lambda row: row.image, grows=3, max_cells=56),
    Column("progress", 12, _progress, rollouts.share_of, grows=2, max_cells=40, drop=1),
    number_column("size", 10, lambda row: row.size, text.size, drop=3),
    number_column("done", 5, lambda row: row.done, "{:,}".format),
    number_column("running", 7, lambda row: row.running, "{:,}".format),
    Column("failed", 6, _failed, lambda row: row.failed, right=True),
    Column("time", 11, lambda row, _: rollouts.time_of(row), _eta, right=True),
    number_column("copies", 6, lambda row: row.origin_copies, "{:.2f}".format),
    Column(" ", 1, lambda *_: "", drop=5),
    Column("bottleneck", 28, _bottleneck, grows=3, drop=4),
]


class RolloutsPage(TablePage[Rollout]):
    """Enter gives the whole page to the tree of a roll-out, and Escape returns."""

    DOCUMENTS = ("rollouts",)
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("w", "app.explain", "Why slow?"),
        Binding("f", "fold", "Fold, unfold"),
        Binding("escape", "close", "Back to the list", show=False, key_display="esc"),
    ]
    _is_open = False
    _is_folded: bool | None = None
    """None: as the number of hosts suggests."""

    @property
    def table(self) -> VirtualTable[Rollout]:
        """The list of roll-outs."""
        return self.query_one("#list", VirtualTable)

    @property
    def hosts(self) -> VirtualTable[Row]:
        """The tree."""
        return self.query_one("#hosts", VirtualTable)

    @property
    def rollout(self) -> Rollout | None:
        """The one under the cursor. It has no hosts until they are fetched."""
        row = self.table.current
        fetched = self.node.rollout
        return fetched if row and fetched and fetched.id == row.id else row

    def compose(self) -> ComposeResult:
        """The list; then the headline, the tree and two charts of the current roll-out."""
        yield VirtualTable[Rollout]("roll-outs", lambda row: row.id, _NONE, id="list")
        yield Canvas(self._headline, "roll-out", "headline")
        yield VirtualTable[Row]("tree", lambda row: row.key, "", id="hosts")
        with Horizontal(id="figures"):
            yield Canvas(self._chart, "rate", "rates")
            yield Canvas(self._causes, "hosts wait for", "causes")

    def enter(self) -> None:
        """Give the focus to the tree if it is open, else to the list."""
        (self.hosts if self._is_open else self.table).focus()

    def show(self) -> None:
        """Update the list, share out the height, and draw the current roll-out."""
        listed = self.node.rollouts
        if self.node.is_restricted:
            self.table.empty_text = text.NEEDS_ROOT
        self.table.show(_COLUMNS, listed)
        rollout = self.rollout
        if rollout is None and self._is_open:
            self.action_close()
            return
        self.dashboard.wanted.rollout = rollout.id if rollout else ""
        room = self.size.height
        list_rows = min(len(listed) + _FRAME_ROWS, max(5, room // 4)) if rollout else room
        _set_height(self.table, 0 if self._is_open else list_rows)
        room -= 0 if self._is_open else list_rows
        _set_height(self.query_one("#headline"), _HEADLINE_ROWS if rollout else 0)
        room -= _HEADLINE_ROWS
        tree_rows = self._show_tree(rollout, room) if rollout else 0
        _set_height(self.hosts, tree_rows)
        _set_height(self.query_one("#figures"), room - tree_rows if rollout else 0)
        self._label(rollout)
        for canvas in self.query(Canvas):
            canvas.redraw()

    def explained(self) -> tuple[str, str]:
        """The host under the tree's cursor, or else the shown node; and the current image."""
        row = self.hosts.current if self._is_open else None
        rollout = self.rollout
        return row.host.id if row and row.host else self.node.id, rollout.image if rollout else ""

    def on_resize(self) -> None:
        """Share out the new height."""
        self.dashboard.show()

    def on_virtual_table_moved(self) -> None:
        """Fetch the hosts of the roll-out that is now under the cursor."""
        current = self.table.current
        if current is not None and current.id != self.dashboard.wanted.rollout:
            self.show()
            self.node.poll_now()

    def action_open(self) -> None:
        """Open the tree. In the tree, explain the pull of the current host."""
        if self._is_open:
            self.dashboard.action_explain()
        elif self.rollout is not None:
            self._set_open(True)

    def action_close(self) -> None:
        """Return to the list. There it raises `SkipAction`, so that the key reaches the app."""
        if not self._is_open:
            raise SkipAction
        self._set_open(False)

    def action_fold(self) -> None:
        """Switch between a row for each host and a map for each zone."""
        self._is_folded = not self._folds(self.row)
        self.show()

    def _set_open(self, is_open: bool) -> None:
        self._is_open = is_open
        self.show()
        self.enter()

    def _folds(self, rollout: Rollout) -> bool:
        return rollout.host_count > MAX_UNFOLDED if self._is_folded is None else self._is_folded

    def _show_tree(self, rollout: Rollout, room: int) -> int:
        """Returns its height: all of ``room``, unless enough is left for the chart."""
        cells = max(40, self.size.width - 5)
        tree = Tree(rollout, cells, is_folded=self._folds(rollout))
        reserved = _MIN_CHART_ROWS if room >= _TALL_ROWS else 0
        rows = tree.rows(room - reserved - _FRAME_ROWS)
        self.hosts.shows_cursor = self._is_open
        drawn = cache(lambda draw: draw())  # a frame asks for each row several times
        self.hosts.show([Column(tree.heading, cells, lambda row, _: drawn(row.draw))], rows)
        needed = len(rows) + _FRAME_ROWS
        return needed if room - needed >= _MIN_CHART_ROWS else room

    def _label(self, rollout: Rollout | None) -> None:
        """Titles, and the age of the data if the node or its tracker does not answer."""
        node = self.node
        stale = node.errors.get("rollouts", "")
        if node.rollouts_age_s >= STALE_S and node.rollouts:
            stale = f"▲ stale, {text.span(node.rollouts_age_s)} old" + (stale and f": {stale}")
        hint = "copies: sent by the origin · enter: tree" if rollout else ""
        set_subtitle(self.table, Content(stale or hint))
        hint = "enter: why was it slow? · " if self.size.width >= 100 else ""
        legend = f"{hint}esc: back · {_LEGEND}" if self._is_open else _LEGEND
        set_subtitle(self.hosts, Content(stale or legend))
        if rollout is not None:
            set_title(self.query_one("#headline"), rollouts.name_of(rollout, self.size.width - 8))
            peak = text.rate(max(rollout.rates, default=0))
            title = f"all hosts {text.rate(rollout.rate)}, origin {text.rate(rollout.origin_rate)}"
            set_title(self.query_one("#rates"), title if rollout.state == "running" else "rate")
            set_subtitle(self.query_one("#rates"), Content(f"since the start · peak {peak}"))

    def _headline(self, cells: int, _: int) -> list[Line]:
        return rollouts.headline(rollout, cells) if (rollout := self.rollout) else []

    def _chart(self, cells: int, rows: int) -> list[Line]:
        return rollouts.chart(rollout, cells, rows) if (rollout := self.rollout) else []

    def _causes(self, cells: int, rows: int) -> list[Line]:
        return rollouts.causes(rollout, cells, rows) if (rollout := self.rollout) else []


def _set_height(widget: Widget, rows: int) -> None:
    """Hide it without any. Only a change causes a new layout."""
    widget.display = rows > 0
    if rows > 0:
        widget.styles.height = rows
