"""The first page: is this node working, and what does it save?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.content import Content

from eagle_node.api.schema import Status
from eagle_tui.app import Page
from eagle_tui.node_state import NodeState
from eagle_tui.pages.events import summary_line as event_line
from eagle_tui.pages.transfers import summary_line
from eagle_tui.text import (
    DASH,
    EMPTY,
    Line,
    Style,
    ago,
    area,
    bar,
    count,
    join,
    limit,
    line,
    nice_top,
    percent,
    rate,
    roughly,
    served_bar,
    served_legend,
    size,
    span,
    spread,
)
from eagle_tui.widgets import Canvas, set_titles

_MIN_SCALE = 10 << 20
"""Minimum chart scale in bytes/s, so that bandwidth measurements (2 MiB) look small."""


def saved(model: NodeState, now: float, cells: int) -> Sequence[Line]:
    """Three lines: the share that the registry did not send, its parts, their sizes."""
    if model.status is None:
        return (EMPTY, line(("  waiting for the node", Style.MUTED)))
    traffic = model.status.traffic
    served = (model.status.totals or traffic).served_from
    total = served.total
    if not total:
        return (
            line(("No client has pulled through this node yet.", Style.TEXT)),
            line(("Set up container runtimes:  ", Style.MUTED), "eagle-node mirror install"),
            line(("Download an image yourself: ", Style.MUTED), "eagle-node get nginx -o nginx"),
        )
    share = served.saved
    head = line(
        (percent(share / total), Style.STRONG),
        " without the registry",
        f": {size(share)} of {size(total)}" if cells >= 70 else "",
    )
    last = line(("last pull ", Style.MUTED), ago(_aged(traffic.last_served_s, model, now)))
    return (
        spread(head, last if traffic.last_served_s is not None else EMPTY, cells),
        served_bar(served, cells),
        join(served_legend(served, shares=cells < 60), gap="   "),
    )


def saved_title(model: NodeState) -> str:
    """``saved since 2026-11-21``: the first start, or ``saved since the start`` without totals."""
    totals = model.status.totals if model.status is not None else None
    return f"saved since {totals.since[:10]}" if totals is not None else "saved since the start"


def chart_in(model: NodeState, cells: int, rows: int) -> Sequence[Line]:
    """The download rate, in the colour of the larger source."""
    if (history := model.history) is None:
        return ()
    pairs = list(zip(history.from_registries, history.from_peers, strict=True))
    values = [origin + peers for origin, peers in pairs]
    styles = [Style.REGISTRY if origin > peers else Style.PEERS for origin, peers in pairs]
    return _chart(values, styles, cells, rows)


def chart_out(model: NodeState, cells: int, rows: int) -> Sequence[Line]:
    """The upload rate to clients and peers."""
    if (history := model.history) is None:
        return ()
    pairs = list(zip(history.served, history.to_peers, strict=True))
    values = [clients + peers for clients, peers in pairs]
    styles = [Style.CACHE if clients > peers else Style.PEERS for clients, peers in pairs]
    return _chart(values, styles, cells, rows)


def title_in(model: NodeState, now: float) -> str:
    """The download rate and its limit: ``12.3 MiB/s, limit 50MB/s``; a dash if stale."""
    if (history := model.history) is None:
        return DASH
    rates = _sums(history.from_registries, history.from_peers)
    return _limited(_current(rates, model.is_fresh(now)), "download-limit", model)


def title_out(model: NodeState, now: float) -> str:
    """The upload rate and its limit."""
    if (history := model.history) is None:
        return DASH
    rates = _sums(history.served, history.to_peers)
    return _limited(_current(rates, model.is_fresh(now)), "upload-limit", model)


def axis_in(model: NodeState, cells: int) -> tuple[str, str, str]:
    """The labels below the download chart: start, peak, now."""
    if (history := model.history) is None:
        return "", "", ""
    return _axis(_sums(history.from_registries, history.from_peers), history.interval_s, cells)


def axis_out(model: NodeState, cells: int) -> tuple[str, str, str]:
    """The labels below the upload chart."""
    if (history := model.history) is None:
        return "", "", ""
    return _axis(_sums(history.served, history.to_peers), history.interval_s, cells)


def cache(model: NodeState, cells: int) -> Sequence[Line]:
    """The cache usage."""
    if (status := model.status) is None:
        return ()
    used, capacity, blobs = status.cache.used_bytes, status.cache.limit_bytes, status.cache.blobs
    if not capacity:
        return (line((size(used), Style.STRONG), ", no limit"), line(count(blobs, "blob")))
    share = used / capacity
    style = Style.CACHE if share < 0.95 else Style.WARN
    head = line((percent(share), Style.STRONG), (" full", Style.MUTED))
    return (
        spread(head, line((count(blobs, "blob"), Style.MUTED)), cells),
        bar(share, cells, style),
        line((size(used), Style.TEXT), (f" of {size(capacity)}", Style.MUTED)),
    )


def facts(model: NodeState, now: float, cells: int) -> Sequence[Line]:
    """State, roles, zone and totals."""
    if (status := model.status) is None:
        return ()
    node = status.node
    place = "/".join(part for part in (node.zone, node.rack) if part) or "no zone"
    up = span(node.uptime_s + (model.age(now) or 0.0))
    return [
        spread(_state(model, now), line(("up ", Style.MUTED), up), cells),
        spread(
            line((" ".join(node.roles), Style.TEXT)),
            line((f"{place}  {node.version}", Style.MUTED)),
            cells,
        ),
        _totals(status, short=cells < 62),
    ]


def top_transfers(model: NodeState, now: float, cells: int, rows: int) -> Sequence[Line]:
    """The fastest transfers, one line each."""
    busiest = sorted(model.transfers, key=lambda row: -(row.download_rate + row.upload_rate))
    if not busiest and model.status is None:
        return ()
    if not busiest:
        return (line(("No active transfers.", Style.MUTED)),)
    fresh = model.is_fresh(now)
    lines = [summary_line(row, cells, fresh=fresh) for row in busiest[:rows]]
    if len(busiest) > rows > 1:
        lines[-1] = line((f"and {len(busiest) - rows + 1} more: press 3", Style.MUTED))
    return lines


def _aged(seconds: float | None, model: NodeState, now: float) -> float | None:
    return None if seconds is None else seconds + (model.age(now) or 0.0)


def _chart(values: list[int], styles: list[Style], cells: int, rows: int) -> Sequence[Line]:
    shown = values[-cells * 2 :]
    return area(values, styles, cells=cells, rows=rows, top=nice_top(shown, minimum=_MIN_SCALE))


def _sums(one: Sequence[int], other: Sequence[int]) -> list[int]:
    return [a + b for a, b in zip(one, other, strict=True)]


def _current(values: list[int], fresh: bool) -> str:
    return (rate(values[-1] if values else 0).replace(DASH, "0 B/s")) if fresh else DASH


def _axis(values: list[int], interval_s: float, cells: int) -> tuple[str, str, str]:
    shown = values[-cells * 2 :]
    peak = max(shown, default=0)
    begins = f"{roughly(cells * 2 * interval_s)} ago"
    return begins, f"peak {rate(peak)}" if peak else "", "now"


def _state(model: NodeState, now: float) -> Line:
    if model.readiness is None:
        return EMPTY
    if not model.is_fresh(now):
        return line(("○ state unknown", Style.MUTED))
    if model.readiness.ready:
        return line(("● ready", Style.GOOD))
    return line(("▲ not ready", Style.WARN))


def _totals(status: Status, *, short: bool) -> Line:
    traffic = status.totals or status.traffic
    nodes = line(
        ("from peers ", Style.MUTED),
        size(traffic.peer_download_bytes),
        ("  to peers ", Style.MUTED),
        size(traffic.peer_upload_bytes),
    )
    origin = line(("from registry ", Style.MUTED), size(traffic.registry_bytes))
    return nodes if short else join((nodes, origin))


def _limited(rate_text: str, setting: str, model: NodeState) -> str:
    """A rate with its limit, if there is one."""
    values = {each.key: each.value for each in model.settings}
    value = values.get(setting)
    return f"{rate_text}, limit {limit(value)}" if value not in (None, "", "0") else rate_text


def _ruler(marks: Sequence[str], cells: int) -> str:
    """Markup that spreads ``marks`` along a border; the middle ones go if they do not fit."""
    marks = [mark for mark in marks if mark]
    gaps = len(marks) - 1
    room = cells - sum(map(len, marks)) - 2 * gaps - 4
    if gaps < 1 or room < gaps:
        return _ruler((marks[0], marks[-1]), cells) if gaps > 1 else ""
    ruler = marks[0]
    for n, mark in enumerate(marks[1:]):
        line = "─" * (room * (n + 1) // gaps - room * n // gaps)
        ruler += f" [$rule]{line}[/] {mark}"
    return ruler


class NodePage(Page, can_focus=True):
    """Savings, throughput, cache, transfers and events."""

    TITLE: ClassVar[str] = "Node"
    DOCUMENTS: ClassVar[tuple[str, ...]] = ("history", "transfers", "settings")

    def compose(self) -> ComposeResult:
        yield Canvas(self._saved, title="saved", id="saved", classes="panel")
        with Horizontal(id="charts"):
            yield Canvas(self._chart_in, title="in", id="in", classes="panel")
            yield Canvas(self._chart_out, title="out", id="out", classes="panel")
        with Horizontal(id="cards"):
            yield Canvas(self._cache, title="cache", id="cache", classes="panel")
            yield Canvas(self._facts, title="this node", id="facts", classes="panel")
        with Horizontal(id="lists"):
            yield Canvas(self._transfers, title="transfers", id="moving", classes="panel")
            yield Canvas(self._events, title="events", id="lately", classes="panel")

    def enter(self) -> None:
        self.focus()

    def show(self, model: NodeState, now: float) -> None:
        set_titles(self.query_one("#saved"), title=saved_title(model))
        for name, title, axis in (
            ("in", title_in, axis_in),
            ("out", title_out, axis_out),
        ):
            chart = self.query_one(f"#{name}")
            set_titles(chart, title=f"{name}  {title(model, now)}")
            ruler = _ruler(axis(model, chart.size.width), chart.size.width)
            set_titles(chart, subtitle=Content.from_markup(ruler))
        for canvas in self.query(Canvas):
            canvas.redraw()

    def _saved(self, cells: int, _: int) -> list[Line]:
        return list(saved(self.dashboard.model, self.dashboard.now(), cells))

    def _chart_in(self, cells: int, rows: int) -> list[Line]:
        return list(chart_in(self.dashboard.model, cells, rows))

    def _chart_out(self, cells: int, rows: int) -> list[Line]:
        return list(chart_out(self.dashboard.model, cells, rows))

    def _cache(self, cells: int, _: int) -> list[Line]:
        return list(cache(self.dashboard.model, cells))

    def _facts(self, cells: int, _: int) -> list[Line]:
        return list(facts(self.dashboard.model, self.dashboard.now(), cells))

    def _transfers(self, cells: int, rows: int) -> list[Line]:
        return list(top_transfers(self.dashboard.model, self.dashboard.now(), cells, rows))

    def _events(self, _: int, rows: int) -> list[Line]:
        events = self.dashboard.model.events
        newest = [events[-n] for n in range(1, min(rows, len(events)) + 1)]
        return [event_line(event) for event in reversed(newest)]
