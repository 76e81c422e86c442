"""The first page (is this node working, and what does it serve?) and the page of its settings."""

from __future__ import annotations

from functools import partial
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.content import Content

from eagle_node.api.schema import Setting
from eagle_tui import text
from eagle_tui.app import Page, TablePage
from eagle_tui.dialogs import InputDialog
from eagle_tui.pages import events, transfers
from eagle_tui.text import DASH, Line, Style, join, line, spread
from eagle_tui.widgets import Canvas, Column, VirtualTable, set_subtitle, set_title

_MIN_SCALE = 10 << 20
"""Minimum chart scale in bytes/s, so that bandwidth measurements (2 MiB) look small."""
_LIMITS = {"in": "download-limit", "out": "upload-limit"}
"""The charts, and the settings that limit their rates."""


class NodePage(Page, can_focus=True):
    """Served bytes, throughput, cache, transfers and events."""

    DOCUMENTS = ("history", "transfers", "settings")
    BINDINGS: ClassVar[list[BindingType]] = [Binding("w", "app.explain", "Why slow?")]

    def compose(self) -> ComposeResult:
        """The served bytes, then three rows: charts; cache and facts; transfers and events."""
        yield Canvas(self._served, "served", "served")
        with Horizontal(id="charts"):
            for direction in _LIMITS:
                yield Canvas(partial(self._chart, direction), direction, direction)
        with Horizontal(id="cards"):
            yield Canvas(self._cache, "cache", "cache")
            yield Canvas(self._facts, "this node", "facts")
        with Horizontal(id="lists"):
            yield Canvas(self._transfers, "transfers", "active")
            yield Canvas(self._events, "events", "recent")

    def show(self) -> None:
        """Update the titles that contain data, then redraw the panels."""
        totals = self.node.status.totals if self.node.status else None
        since = totals.since[:10] if totals else "the start"
        set_title(self.query_one("#served"), f"served since {since}")
        for direction in _LIMITS:
            self._label_chart(direction)
        super().show()

    def _served(self, cells: int, _: int) -> list[Line]:
        """The share that came from peers, and the sources as a bar with a legend."""
        if (status := self.node.status) is None:
            return [(), Style.MUTED("  waiting for the node")]
        served = (status.totals or status.traffic).served_from
        last_s = status.traffic.last_served_s
        if not served.total:
            return [
                line("No client has pulled through this node yet."),
                line(Style.MUTED("Set up container runtimes:  "), "eagle-node mirror install"),
                line(Style.MUTED("Download an image yourself: "), "eagle-node get nginx -o nginx"),
            ]
        share = Style.STRONG(text.percent(served.peers / served.total))
        sizes = f": {text.size(served.peers)} of {text.size(served.total)}" if cells >= 70 else ""
        last: Line = ()
        if last_s is not None:
            last = line(Style.MUTED("last pull "), text.ago(last_s + self.node.age_s))
        return [
            spread(line(share, " from peers", sizes), last, cells),
            text.served_bar(served, cells),
            join(text.served_legend(served, shares=cells < 60), gap="   "),
        ]

    def _samples(self, direction: str, cells: int) -> list[tuple[int, Style]]:
        """The rates that a chart has room for, each in the style of its larger part."""
        if (history := self.node.history) is None:
            return []
        pairs = zip(history.served, history.to_peers, strict=True)
        style = Style.CACHE
        if direction == "in":
            pairs = zip(history.from_registries, history.from_peers, strict=True)
            style = Style.REGISTRY
        samples = [(own + peers, style if own > peers else Style.PEERS) for own, peers in pairs]
        return samples[-cells * 2 :]

    def _chart(self, direction: str, cells: int, rows: int) -> list[Line]:
        samples = self._samples(direction, cells)
        highest = max([_MIN_SCALE, *(rate for rate, _ in samples)])
        return text.area(samples, cells, rows, text.scale_top(highest))

    def _label_chart(self, direction: str) -> None:
        """Put the current rate and its limit above a chart, and the time axis below it."""
        chart = self.query_one(f"#{direction}")
        history = self.node.history
        if history is None:
            set_title(chart, f"{direction}  {DASH}")
            return
        cells = chart.size.width
        rates = [rate for rate, _ in self._samples(direction, cells)] or [0]
        title = f"{direction}  {self.node.if_fresh(f'{text.size(rates[-1])}/s')}"
        limit = self.node.settings.get(_LIMITS[direction])
        if limit and limit.value not in ("", "0"):
            shown = text.size(int(limit.value)) if limit.value.isdecimal() else limit.value
            title += f", limit {shown}/s"
        set_title(chart, title)
        peak = [f"peak {text.rate(max(rates))}"] if max(rates) else []
        marks = [f"{text.roughly(cells * 2 * history.interval_s)} ago", *peak, "now"]
        set_subtitle(chart, Content.from_markup(_axis(marks, cells)))

    def _cache(self, cells: int, _: int) -> list[Line]:
        if self.node.status is None:
            return []
        cache = self.node.status.cache
        used = text.size(cache.used_bytes)
        blobs = text.count(cache.blobs, "blob")
        if not cache.limit_bytes:
            return [line(Style.STRONG(used), ", no limit"), line(blobs)]
        share = cache.used_bytes / cache.limit_bytes
        full = Style.STRONG(text.percent(share)) + Style.MUTED(" full")
        return [
            spread(full, Style.MUTED(blobs), cells),
            text.bar(share, cells, Style.CACHE if share < 0.95 else Style.WARN),
            line(used, Style.MUTED(f" of {text.size(cache.limit_bytes)}")),
        ]

    def _facts(self, cells: int, _: int) -> list[Line]:
        """State, roles, zone and totals."""
        if (status := self.node.status) is None:
            return []
        own = status.node
        traffic = status.totals or status.traffic
        state = Style.GOOD("● ready") if self.node.is_ready else Style.WARN("▲ not ready")
        up = line(Style.MUTED("up "), text.span(own.uptime_s + self.node.age_s))
        place = "/".join(filter(None, (own.zone, own.rack))) or "no zone"
        totals = line(Style.MUTED("from peers "), text.size(traffic.peer_download_bytes))
        totals += line(Style.MUTED("  to peers "), text.size(traffic.peer_upload_bytes))
        if cells >= 62:
            totals += line("  ", Style.MUTED("from registry "), text.size(traffic.registry_bytes))
        return [
            spread(state if self.node.is_fresh else Style.MUTED("○ state unknown"), up, cells),
            spread(line(" ".join(own.roles)), Style.MUTED(f"{place}  {own.version}"), cells),
            totals,
        ]

    def _transfers(self, cells: int, rows: int) -> list[Line]:
        """The fastest transfers."""
        active = self.node.transfers.values()
        if not active:
            return [Style.MUTED("No active transfers.")] if self.node.status else []
        fastest = sorted(active, key=lambda row: -row.download_rate - row.upload_rate)[:rows]
        lines = [transfers.summary_line(self.node, row, cells) for row in fastest]
        if len(active) > rows > 1:
            lines[-1] = Style.MUTED(f"and {len(active) - rows + 1} more: press 4")
        return lines

    def _events(self, _: int, rows: int) -> list[Line]:
        if self.node.is_restricted:
            return [Style.MUTED(text.NEEDS_ROOT)]
        known = self.node.events
        return [events.summary_line(known[n]) for n in range(-min(rows, len(known)), 0)]


def _axis(marks: list[str], cells: int) -> str:
    """Markup that spreads ``marks`` along a border; the middle ones go if they do not fit."""
    gaps = len(marks) - 1
    room = cells - sum(map(len, marks)) - 2 * gaps - 4
    if room < gaps:
        return _axis([marks[0], marks[-1]], cells) if gaps > 1 else ""
    rules = ["─" * (room * (n + 1) // gaps - room * n // gaps) for n in range(gaps)]
    return marks[0] + "".join(f" [$rule]{rules[n]}[/] {marks[n + 1]}" for n in range(gaps))


def _setting_value(row: Setting, _: int) -> Line:
    if not row.changeable:
        return Style.MUTED(row.value or "static roles")
    if not row.value:
        return Style.STRONG(row.default) + Style.MUTED(" (default)")
    return Style.STRONG("unlimited" if row.value == "0" and row.scope == "node" else row.value)


_SETTING_COLUMNS: list[Column[Setting]] = [
    Column("setting", 14, lambda row, _: row.key, lambda row: row.key, grows=1, max_cells=26),
    Column("value", 10, _setting_value, grows=1, max_cells=24),
    Column("scope", 7, lambda row, _: Style.MUTED(row.scope), lambda row: row.scope),
    Column("description", 38, lambda row, _: Style.MUTED(row.help), grows=4),
]


class SettingsPage(TablePage[Setting]):
    """Limits and levels that can be changed while the node runs. Enter changes a row."""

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
        field = (row.help, row.value, "empty: the default")
        dialog = InputDialog(f"Change {row.key}", field, note=note, yes="Change")
        self.ask(dialog, f"change {row.key}", lambda answers: self._change(row.key, answers[0]))

    async def _change(self, key: str, value: str) -> str:
        changed = await self.node.api.change(key, value)
        values = {each.key: each.value for each in changed.settings}
        return f"{key} is {values.get(key) or 'the default'}"
