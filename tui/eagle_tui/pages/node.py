"""The details of one node: what it serves and moves, and its settings."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import History, Setting, Status
from eagle_tui import text
from eagle_tui.app import Page, TablePage
from eagle_tui.dialogs import InputDialog
from eagle_tui.node_state import NodeState
from eagle_tui.pages import events, transfers
from eagle_tui.text import BORDER_CELLS, BORDER_ROWS, Line, Style, fit, join, line, panel, spread
from eagle_tui.widgets import Canvas, Column, VirtualTable

_MIN_CHARTED_BYTES = 8 << 20
"""Less gets no chart: an idle node moves a few MiB to measure its bandwidth."""
_MIN_CHART_ROWS = 2
_MAX_CHART_ROWS = 12
_LIMITS = {"in": "download-limit", "out": "upload-limit"}
"""The charts, and the settings that limit their rates."""


class NodePage(Page, can_focus=True):
    """Served bytes, cache, throughput, transfers and events. Empty panels are left out."""

    TITLE = "This node"
    IS_DETAIL = True
    DOCUMENTS = ("history", "transfers", "settings")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "app.page('transfers')", "Transfers"),
        Binding("s", "app.page('settings')", "Settings"),
        Binding("w", "app.explain", "Why slow?"),
    ]

    @property
    def title(self) -> str:
        """The node's name."""
        return self.node.name_of(self.node.id, 20)

    def compose(self) -> ComposeResult:
        """One canvas for all panels."""
        yield Canvas(lambda cells, rows: _panels(self.node, cells, rows))


def _panels(node: NodeState, cells: int, rows: int) -> list[Line]:
    if (status := node.status) is None:
        return [(), Style.MUTED("  waiting for the node")]
    inner = cells - BORDER_CELLS
    since = f" since {status.totals.since[:10]}" if status.totals else ""
    lines = panel(node.name_of(node.id), _facts(node, status, inner), cells)
    lines += panel(f"pulled{since}", _served(node, status, inner), cells)
    lines += _charts(node, cells, min(_MAX_CHART_ROWS, (rows - len(lines)) // 2 - BORDER_ROWS))
    active = sorted(node.transfers.values(), key=lambda row: -row.download_rate - row.upload_rate)
    room = rows - len(lines) - BORDER_ROWS
    if active and room > 0:
        shown = [transfers.summary_line(node, row, inner) for row in active[:room]]
        lines += panel("transfers", shown, cells, note=text.count(len(active), "transfer"))
    return lines + events.recent_panel(node, cells, rows - len(lines))


def _facts(node: NodeState, status: Status, cells: int) -> list[Line]:
    """State, roles and place; then the cache."""
    own = status.node
    cache = status.cache
    state = Style.GOOD("● ready") if node.is_ready else Style.WARN("▲ not ready")
    state += line(Style.MUTED(", up "), text.span(own.uptime_s + node.age_s))
    roles = " ".join(role for role in own.roles if role in ("seeder", "tracker"))
    place = "/".join(filter(None, (own.zone, own.rack)))
    release = own.version.partition("+")[0]
    about = join(map(Style.MUTED, (roles, place, own.address, release)))
    used = line(Style.MUTED("cache "), text.size(cache.used_bytes))
    if cache.limit_bytes:
        used += Style.MUTED(f" of {text.size(cache.limit_bytes)}  ")
        share = cache.used_bytes / cache.limit_bytes
        used += text.progress(share, cells - text.width(used), Style.CACHE)
    first = state if node.is_fresh else Style.MUTED("○ state unknown")
    room = cells - text.width(first)
    return [first + fit(line("  ", about), room, right=True), used]


def _served(node: NodeState, status: Status, cells: int) -> list[Line]:
    """The share that came from peers, and the sources as a bar with a legend."""
    served = (status.totals or status.traffic).served_from
    last_s = status.traffic.last_served_s
    if not served.total:
        return [
            line("No client has pulled through this node yet."),
            line(Style.MUTED("Test the container runtimes: "), "eagle-node mirror check"),
        ]
    share = Style.STRONG(text.percent(served.peers / served.total))
    sizes = f": {text.size(served.peers)} of {text.size(served.total)}" if cells >= 70 else ""
    last: Line = ()
    if last_s is not None:
        last = line(Style.MUTED("last pull "), text.ago(last_s + node.age_s))
    return [
        spread(line(share, " from peers", sizes), last, cells),
        text.served_bar(served, cells),
        join(text.served_legend(served, shares=cells < 60), gap="   "),
    ]


def _charts(node: NodeState, cells: int, rows: int) -> list[Line]:
    """A panel for each direction in which something has moved, side by side."""
    history = node.history
    if history is None or rows < _MIN_CHART_ROWS:
        return []
    for directions in (("in", "out"), ("in",), ("out",)):
        each_cells = cells // len(directions)
        charts = [_chart(node, history, each, each_cells, rows) for each in directions]
        if all(charts):
            return text.beside(*charts) if len(charts) > 1 else charts[0]
    return []


def _chart(node: NodeState, history: History, direction: str, cells: int, rows: int) -> list[Line]:
    """The current rate and its limit above the chart, and its time and peak below it."""
    inner = cells - BORDER_CELLS
    samples = _samples(history, direction)[-inner * 2 :]
    rates = [rate for rate, _ in samples]
    if sum(rates) * history.interval_s < _MIN_CHARTED_BYTES:
        return []
    title = f"{direction} {node.if_fresh(f'{text.size(rates[-1])}/s')}"
    limit = node.settings.get(_LIMITS[direction])
    if limit and limit.value not in ("", "0"):
        title += f", limit {_with_unit(limit)}"
    note = f"last {text.roughly(inner * 2 * history.interval_s)}, peak {text.rate(max(rates))}"
    area = text.area(samples, inner, rows, text.scale_top(max(rates)))
    return panel(title, area, cells, note=note)


def _samples(history: History, direction: str) -> list[tuple[int, Style]]:
    """The rates, each in the style of its larger part."""
    pairs = zip(history.served, history.to_peers, strict=True)
    style = Style.CACHE
    if direction == "in":
        pairs = zip(history.from_registries, history.from_peers, strict=True)
        style = Style.REGISTRY
    return [(own + peers, style if own > peers else Style.PEERS) for own, peers in pairs]


def _with_unit(row: Setting) -> str:
    """``50 MB/s`` for the limit ``50MB``, and ``9.6 MiB/s`` for ``10066328``."""
    is_rate = row.key in _LIMITS.values()
    if not (is_rate or row.key == "cache-size"):
        return row.value
    if row.value == "0":
        return "unlimited"
    unit = row.value.lstrip("0123456789")
    number = row.value.removesuffix(unit)
    size = f"{number} {unit}" if unit else text.size(int(number))
    return f"{size}/s" if is_rate else size


def _setting_value(row: Setting, _: int) -> Line:
    if not row.changeable:
        return Style.MUTED(row.value or "static roles")
    if not row.value:
        return Style.STRONG(row.default) + Style.MUTED(" (default)")
    return Style.STRONG(_with_unit(row))


_SETTING_COLUMNS: list[Column[Setting]] = [
    Column("setting", 14, lambda row, _: row.key, lambda row: row.key, grows=1, max_cells=26),
    Column("value", 12, _setting_value, grows=1, max_cells=24),
    Column("scope", 8, lambda row, _: Style.MUTED(row.scope), lambda row: row.scope),
    Column("description", 37, lambda row, _: Style.MUTED(row.help.partition(";")[0]), grows=4),
]


class SettingsPage(TablePage[Setting]):
    """Limits and levels that can be changed while the node runs. Enter changes a row."""

    TITLE = "Settings"
    IS_DETAIL = True
    DOCUMENTS = ("settings",)
    CHANGES = ("open",)
    BINDINGS: ClassVar[list[BindingType]] = [Binding("c", "open", "Change")]

    def compose(self) -> ComposeResult:
        """The table of settings, without a search field."""
        yield VirtualTable[Setting]("settings", lambda row: row.key, "no settings")

    def show(self) -> None:
        """Show all settings, including those that cannot be changed."""
        rows = list(self.node.settings.values())
        self.show_rows(_SETTING_COLUMNS, rows, text.count(len(rows), "setting"))

    def action_open(self) -> None:
        """Ask for a new value of the current setting, or say that it cannot be changed."""
        row = self.row
        if not row.changeable:
            self.notify(f"{row.key} cannot be changed while the node runs")
            return
        note = "This changes this node until it restarts."
        if row.scope == "cluster":
            note = "This changes all nodes of the cluster, permanently."
        field = (row.help, row.value, "empty: the default" if row.default else "")
        dialog = InputDialog(f"Change {row.key}", field, note=note, yes="Change")
        self.ask(dialog, f"change {row.key}", lambda answers: self._change(row.key, answers[0]))

    async def _change(self, key: str, value: str) -> str:
        changed = await self.node.api.change(key, value)
        values = {each.key: _with_unit(each) for each in changed.settings if each.value}
        return f"{key} is {values.get(key) or 'the default'}"
