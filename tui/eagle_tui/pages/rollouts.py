"""One roll-out with its tree, and the list of all."""

from __future__ import annotations

from functools import cache
from math import inf
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content

from eagle_node.api.rollouts import Rollout
from eagle_tui import rollouts, text
from eagle_tui.app import TablePage
from eagle_tui.node_state import STALE_S, NodeState
from eagle_tui.rollouts import MAX_UNFOLDED, Row, Tree
from eagle_tui.text import BORDER_CELLS, BORDER_ROWS, DASH, Line, Style, panel
from eagle_tui.widgets import Canvas, Column, VirtualTable, number_column, set_subtitle, set_title

_FRAME_ROWS = 2
"""The registry's row, and the border below the tree."""
_MIN_CHART_ROWS = 8
_MAX_CHART_ROWS = 20
_TALL_ROWS = 32
"""From this height on the tree leaves room for the chart."""
_MIN_CAUSES_CELLS = 44
_LEGEND = "each node downloads from the one above it"
_NONE = "Nothing has moved in the last half hour. Pull or preheat an image."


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
    Column("progress", 12, _progress, rollouts.share_of, grows=2, max_cells=40, drop=2),
    number_column("size", 10, lambda row: row.size, text.size, drop=3),
    number_column("done", 5, lambda row: row.done, "{:,}".format),
    number_column("running", 8, lambda row: row.running, "{:,}".format, drop=1),
    Column("failed", 7, _failed, lambda row: row.failed, right=True),
    Column("time", 11, lambda row, _: rollouts.time_of(row), _eta, right=True),
    number_column("registry sent", 14, lambda row: row.origin_bytes, text.size),
    Column("bottleneck", 28, _bottleneck, grows=3, drop=4),
]


def _staleness(node: NodeState) -> str:
    """The error and the age of the data, if the node or its tracker does not answer."""
    error = node.errors.get("rollouts", "")
    if node.rollouts_age_s >= STALE_S and node.rollouts:
        return f"▲ stale, {text.span(node.rollouts_age_s)} old" + (error and f": {error}")
    return error


class RolloutListPage(TablePage[Rollout]):
    """All roll-outs of the last half hour. Enter shows the tree of one."""

    TITLE = "All roll-outs"
    IS_DETAIL = True
    DOCUMENTS = ("rollouts",)

    def compose(self) -> ComposeResult:
        """The table."""
        yield VirtualTable[Rollout]("roll-outs", lambda row: row.id, _NONE)

    def show(self) -> None:
        """Show the running ones, then those that have ended."""
        self.show_rows(_COLUMNS, self.node.rollouts, _staleness(self.node) or "enter: its tree")

    async def action_open(self) -> None:
        """Show the current roll-out on the page of roll-outs."""
        self.dashboard.wanted.rollout = self.row.id
        await self.dashboard.action_page("rollouts")


class RolloutsPage(TablePage[Row]):
    """The first roll-out, unless the user has chosen another.

    The cursor follows the node that is the bottleneck until the user moves it.
    """

    TITLE = "Roll-outs"
    DOCUMENTS = ("rollouts",)
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("left,h", "step(-1)", "Newer", key_display="←", priority=True),
        Binding("right,l", "step(1)", "Older", key_display="→", priority=True),
        Binding("a", "app.page('list')", "All"),
        Binding("w", "app.explain", "Why slow?"),
        Binding("f", "fold", "Fold"),
    ]
    _is_folded: bool | None = None
    """None: as the number of nodes suggests."""
    _placed: tuple[str, str] = ("", "")
    """The roll-out, and the key of the row on which this page has last left the cursor."""

    @property
    def rollout(self) -> Rollout | None:
        """The shown one. It has no hosts until they are fetched."""
        listed = self.node.rollouts
        if not listed:
            return None
        row = listed[self._position]
        fetched = self.node.rollout
        return fetched if fetched and fetched.id == row.id else row

    @property
    def _position(self) -> int:
        wanted = self.dashboard.wanted.rollout
        return next((at for at, each in enumerate(self.node.rollouts) if each.id == wanted), 0)

    def compose(self) -> ComposeResult:
        """The headline and the tree in one border, and below them two charts."""
        yield Canvas(self._headline, "roll-outs", "headline")
        yield VirtualTable[Row]("", lambda row: row.key, "", id="hosts")
        yield Canvas(self._figures, id="figures")

    def show(self) -> None:
        """Share out the height, and draw the roll-out."""
        rollout = self.rollout
        headline = self.query_one("#headline")
        room = self.size.height - 1 - len(self._headline(self.size.width, 0))
        if rollout is None:
            set_title(headline, "roll-outs")
            self.table.show([], [])
            self._placed = ("", "")
        else:
            set_title(headline, rollouts.title(rollout, self.size.width - 8))
            self._show_tree(rollout, room)
        self.table.styles.height = max(1, min(room, len(self.table.rows) + _FRAME_ROWS))
        set_subtitle(self.table, Content(_staleness(self.node) or self._legend()))
        super().show()

    def check_action(self, action: str, _: tuple[object, ...]) -> bool:
        """Hide the keys that need a roll-out, or two."""
        return len(self.node.rollouts) >= {"step": 2, "fold": 1}.get(action, 0)

    def explained(self) -> tuple[str, str]:
        """The node under the cursor, or else the shown node; and the current image."""
        row = self.table.current
        rollout = self.rollout
        return row.host.id if row and row.host else self.node.id, rollout.image if rollout else ""

    def on_resize(self) -> None:
        """Share out the new height."""
        self.dashboard.show()

    def action_open(self) -> None:
        """Explain the pull of the current node."""
        self.dashboard.action_explain()

    def action_step(self, steps: int) -> None:
        """Show a roll-out further down the list. The first place always has the newest."""
        listed = self.node.rollouts
        at = min(self._position + steps, len(listed) - 1)
        self.dashboard.wanted.rollout = listed[at].id if at > 0 else ""
        self.node.poll_now()
        self.show()

    def action_fold(self) -> None:
        """Switch between a row for each node and a map for each zone."""
        if rollout := self.rollout:
            self._is_folded = not self._folds(rollout)
            self.show()

    def _folds(self, rollout: Rollout) -> bool:
        return rollout.host_count > MAX_UNFOLDED if self._is_folded is None else self._is_folded

    def _show_tree(self, rollout: Rollout, room: int) -> None:
        table = self.table
        cells = max(40, self.size.width - 5)
        tree = Tree(rollout, cells, is_folded=self._folds(rollout))
        reserved = _MIN_CHART_ROWS if room >= _TALL_ROWS else 0
        rows = tree.rows(room - reserved - _FRAME_ROWS)
        placed_in, placed_on = self._placed
        current = table.current
        follows = placed_in != rollout.id or current is None or current.key == placed_on
        drawn = cache(lambda draw: draw())  # a frame asks for each row several times
        table.show([Column("", cells, lambda row, _: drawn(row.draw), heading=tree.heading)], rows)
        nodes = [row.key for row in rows if row.host]
        if follows and nodes:
            marked = rollout.bottleneck.node if rollout.bottleneck else ""
            self._placed = (rollout.id, marked if marked in nodes else nodes[0])
            table.go_to(self._placed[1])

    def _legend(self) -> str:
        if (rollout := self.rollout) is None:
            return ""
        many = len(self.node.rollouts)
        parts = [] if self._folds(rollout) else [_LEGEND]
        if many > 1:
            parts.append(f"roll-out {self._position + 1} of {many}")
        return " · ".join(parts)

    def _headline(self, cells: int, _: int) -> list[Line]:
        if (rollout := self.rollout) is None:
            return [(), Style.MUTED(text.NEEDS_ROOT if self.node.is_restricted else _NONE)]
        lines = rollouts.headline(rollout, cells)
        return [*lines, ()] if self.size.height >= _TALL_ROWS else lines

    def _figures(self, cells: int, rows: int) -> list[Line]:
        """The chart and the causes, each if it has something to show and room for it."""
        rollout = self.rollout
        if rollout is None or rows < _MIN_CHART_ROWS:
            return []
        rows = min(rows, _MAX_CHART_ROWS) - BORDER_ROWS
        right = max(_MIN_CAUSES_CELLS, cells // 3)
        causes = rollouts.causes(rollout, right - BORDER_CELLS, rows)
        left = cells - right if causes and cells >= 2 * right else cells
        inner = left - BORDER_CELLS
        if not (chart := rollouts.chart(rollout, inner, rows - 1)):
            return []
        peak = Style.MUTED(f"peak {text.rate(max(rollout.rates))}")
        chart.append(text.spread(peak, rollouts.rates(rollout), inner))
        lines = panel("rate since the start", chart, left)
        if left == cells:
            return lines
        title = "nodes wait for" if rollout.state == "running" else "nodes waited for"
        return text.beside(lines, panel(title, causes, right, rows=rows))
