"""The style sheet, top bar, page tabs and problem banner."""

from __future__ import annotations

from collections.abc import Sequence
from textwrap import wrap
from typing import assert_never

from rich.segment import Segment
from rich.style import Style as RichStyle
from textual import events
from textual.message import Message
from textual.strip import Strip
from textual.widget import Widget

from eagle_node.api.schema import MemberStatus, NodeProblem
from eagle_tui.node_state import ConnectionState, NodeState
from eagle_tui.text import (
    EMPTY,
    Line,
    Style,
    ago,
    count,
    join,
    line,
    node_name,
    span,
    spread,
)
from eagle_tui.widgets import theme_styles_of

CSS = """
Screen { background: $background; color: $foreground; }
#top { height: 1; background: $panel; }
#pages-line { height: 1; background: $surface; }
#banner { height: auto; max-height: 3; background: $panel; display: none; }
#banner.-shown { display: block; }
Footer { background: $panel; }
Footer FooterKey.-command-palette { border-left: vkey $rule; }

ContentSwitcher { height: 1fr; }
Page { height: 1fr; padding: 0; background: $background; }

.panel, VirtualTable {
    border: round $rule;
    border-title-color: $strong;
    border-title-style: bold;
    border-subtitle-color: $muted;
    border-title-background: $background;
    border-subtitle-background: $background;
    background: $background;
    padding: 0 1;
}
VirtualTable { padding: 0; height: 1fr; scrollbar-size-vertical: 1; overflow-x: hidden; }
VirtualTable:focus { border: round $accent; }
Canvas { background: $background; }

#saved { height: 5; }
#charts { height: 1fr; min-height: 4; max-height: 16; }
#charts Canvas { width: 1fr; height: 1fr; padding: 0; }
#cards { height: 5; }
#cache { width: 2fr; }
#facts { width: 3fr; }
#cards Canvas { height: 1fr; }
Screen.-narrow.-tall #charts { layout: vertical; height: 2fr; max-height: 24; }
Screen.-narrow.-tall #charts Canvas { width: 100%; }
Screen.-narrow.-tall #cards { layout: vertical; height: 10; }
Screen.-narrow.-tall #cards Canvas { width: 100%; }
#lists { height: 1fr; min-height: 4; }
#moving { width: 1fr; height: 1fr; }
#lately { width: 1fr; height: 1fr; display: none; }
Screen.-wide #lately { display: block; }

#summary { height: auto; max-height: 9; }

#tree { height: 8; }
Screen.-tall #tree { height: 14; }
#job { height: 8; }
Screen.-tall #job { height: 16; }

.search { height: 1; display: none; background: $panel; margin: 0 1; }

ModalScreen { align: center middle; background: $background 60%; }
.dialog {
    width: 64; max-width: 94%; height: auto; max-height: 94%;
    border: round $accent; border-title-color: $strong; border-title-style: bold;
    border-subtitle-color: $muted;
    background: $surface; padding: 1 2;
}
.dialog Label { width: 100%; height: auto; }
.dialog .field { color: $muted; }
.dialog .note { color: $muted; margin-top: 1; }
.dialog Input { border: none; height: 1; padding: 0 1; margin-bottom: 1; background: $panel; }
.dialog Input:focus { border: none; background: $boost; }
.dialog .buttons { height: auto; margin-top: 1; align-horizontal: right; }
.dialog Button { margin-left: 2; min-width: 14; height: 1; border: none; }
.details { width: 92; }
.help { width: 84; }
.help Canvas { height: auto; background: $surface; }
"""


class PagesLine(Widget):
    """The pages' names with their keys; a click goes to one."""

    class Picked(Message):
        """A page has been clicked."""

        def __init__(self, index: int) -> None:
            super().__init__()
            self.index = index

    def __init__(self, titles: Sequence[str], *, id: str) -> None:
        super().__init__(id=id)
        self._titles = titles
        self._current = 0

    def point_at(self, index: int) -> None:
        """Highlight a page."""
        self._current = index
        self.refresh()

    def render_line(self, y: int) -> Strip:
        theme_styles, base = theme_styles_of(self), self.rich_style
        palette = theme_styles.palette
        here = RichStyle(color=palette.background, bgcolor=palette.styles[Style.ACCENT], bold=True)
        segments = []
        for index, (key, title) in enumerate(self._labels()):
            if index == self._current:
                segments.append(Segment(key + title, base + here))
            else:
                segments.append(Segment(key, base + theme_styles.styles[Style.ACCENT]))
                segments.append(Segment(title, base + theme_styles.styles[Style.TEXT]))
        return Strip(segments).adjust_cell_length(self.size.width, base)

    def on_click(self, event: events.Click) -> None:
        at = 0
        for index, (key, title) in enumerate(self._labels()):
            end = at + len(key) + len(title)
            if at <= event.x < end:
                self.post_message(self.Picked(index))
            at = end

    def _labels(self) -> list[tuple[str, str]]:
        """The tab labels that fit; on a narrow screen only the current page has its name."""
        for gap in (" ", ""):
            labels = [(f" {n} ", title + gap) for n, title in enumerate(self._titles, start=1)]
            if sum(len(key) + len(title) for key, title in labels) <= self.size.width:
                return labels
        return [
            (f" {n} ", f"{title} " if n - 1 == self._current else "")
            for n, title in enumerate(self._titles, start=1)
        ]


def top_bar(model: NodeState, now: float, cells: int) -> Line:
    """Cluster and node on the left, the connection state on the right."""
    left = line((" ◆ ", Style.ACCENT), ("eagle-node", Style.STRONG))
    if (status := model.status) is not None:
        name = node_name(model.name_of(status.node.id), 30 if cells >= 100 else 14)
        left = join(
            (
                left,
                line((status.cluster.name, Style.TEXT), (" / ", Style.FAINT), (name, Style.STRONG)),
                line((status.node.address, Style.MUTED)) if cells >= 76 else EMPTY,
            )
        )
    if model.via:
        left = join((left, line((f"through {model.via}, esc: back", Style.ACCENT))))
    return spread(left, _connection_label(model, now, cells), cells)


def banner(model: NodeState, now: float, cells: int = 80) -> Sequence[Line]:
    """Up to three lines about a connection failure or a problem of the node."""
    match model.connection_state(now):
        case ConnectionState.LOST if model.reached_at is None:
            return (line((" ✖ ", Style.BAD), (model.reason, Style.TEXT)),)
        case ConnectionState.LOST:
            text = line(
                (" ✖ not reachable since ", Style.BAD),
                (model.lost_since, Style.STRONG),
                (f": what you see is {span(model.age(now))} old. ", Style.TEXT),
                (model.reason, Style.MUTED),
            )
            return (text,)
        case ConnectionState.SLOW:
            text = line(
                (" ▲ slow answers", Style.WARN),
                (f": what you see is {span(model.age(now))} old", Style.TEXT),
            )
            return (text,)
        case ConnectionState.CONNECTING:
            return ()
        case ConnectionState.LIVE:
            return _problem(model.problems, cells)
        case unknown:
            assert_never(unknown)


def _nodes(members: Sequence[MemberStatus]) -> str:
    """``3 nodes``, or ``3/4 nodes`` if some are not alive. Nodes that have left do not count."""
    alive = sum(member.state == "alive" for member in members)
    known = sum(member.state != "left" for member in members)
    return count(alive, "node") if alive == known else f"{alive:,}/{count(known, 'node')}"


def _problem(problems: Sequence[NodeProblem], cells: int) -> Sequence[Line]:
    """The first one with its remedy, and how many there are."""
    if not problems:
        return ()
    first = problems[0]
    more = f"  (!: all {len(problems)} problems)" if len(problems) > 1 else ""
    mark = (" ✖ ", Style.BAD) if first.level == "error" else (" ▲ ", Style.WARN)
    lines = [line(mark, (first.text, Style.STRONG), (more, Style.MUTED))]
    for n, part in enumerate(wrap(first.remedy, max(20, cells - 6))[:2]):
        lines.append(line(("     " if n else "   → ", Style.ACCENT), part))
    return lines


def _connection_label(model: NodeState, now: float, cells: int) -> Line:
    age = model.age(now)
    match model.connection_state(now):
        case ConnectionState.CONNECTING:
            return line(("◌ ", Style.WARN), (f"connecting to {model.url} ", Style.MUTED))
        case ConnectionState.LOST:
            return line(("✖ not reachable ", Style.BAD))
        case ConnectionState.SLOW:
            return line(("▲ ", Style.WARN), (f"data from {ago(age)} ", Style.TEXT))
        case ConnectionState.LIVE:
            assert model.status is not None
            ready = model.readiness is None or model.readiness.ready
            state = line(("● connected ", Style.GOOD))
            if not ready:
                state = line(("✖ not ready ", Style.BAD))
            elif model.problems:
                state = line((f"▲ {count(len(model.problems), 'warning')} ", Style.WARN))
            if cells < 60:
                return state
            return (*line((_nodes(model.status.cluster.members) + "  ", Style.MUTED)), *state)
