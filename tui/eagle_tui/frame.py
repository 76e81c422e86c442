"""The style sheet, top bar, page tabs and problem banner."""

from __future__ import annotations

from collections.abc import Sequence
from textwrap import wrap

from textual import events

from eagle_tui import text
from eagle_tui.node_state import NodeState
from eagle_tui.text import Line, Style, join, line, spread
from eagle_tui.widgets import Canvas

CSS = """
Screen { background: $background; color: $foreground; }
#top { height: 1; background: $panel; }
#tabs { height: 1; background: $surface; }
#banner { height: auto; max-height: 4; background: $panel; display: none; }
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

#served { height: 5; }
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
#active { width: 1fr; height: 1fr; }
#recent { width: 1fr; height: 1fr; display: none; }
Screen.-wide #recent { display: block; }

#summary { height: auto; max-height: 9; }

#tree { height: 8; }
Screen.-tall #tree { height: 14; }
#job { height: 8; }
Screen.-tall #job { height: 16; }

#rates { width: 2fr; height: 1fr; }
#causes { width: 1fr; min-width: 40; height: 1fr; }

#search { height: 1; display: none; background: $panel; padding: 0 1; }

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
.dialog Horizontal { height: auto; margin-top: 1; align-horizontal: right; }
.dialog Button { margin-left: 2; min-width: 14; height: 1; border: none; }
.details { width: 92; }
.explanation { width: 140; max-width: 100%; max-height: 100%; padding: 0 1; }
Screen.-tall .explanation { padding: 1 2; }
.explanation Canvas { height: auto; background: $surface; }
.help { width: 84; }
.help Canvas { height: auto; background: $surface; }
"""


_TAB_FORMS = (
    (" {} ", "{} ", "", " {} {} "),
    (" {}", "{}", " ", "{}{}"),
    (" {} ", "", "", " {} {} "),
)
"""From wide to narrow: a tab's key and title; the gap before the current tab, and that tab."""


class PageTabs(Canvas):
    """The pages' titles with their keys; a click shows a page."""

    def __init__(self, titles: Sequence[str]) -> None:
        super().__init__(lambda cells, _: [line(*self._tabs(cells))], id="tabs")
        self.current = titles[0]
        self._titles = titles

    async def on_click(self, event: events.Click) -> None:
        """Show the page whose tab is under the pointer."""
        x = event.x
        for number, tab in enumerate(self._tabs(self.size.width), start=1):
            if 0 <= x < text.width(tab):
                await self.run_action(f"app.page_at({number})")
            x -= text.width(tab)

    def _tabs(self, cells: int) -> list[Line]:
        """The widest tabs that fit; on a narrow screen only the current one has its title."""
        for key, label, gap, selected in _TAB_FORMS:
            tabs = [
                line(gap, Style.SELECTED(selected.format(number, title)))
                if title == self.current
                else line(Style.ACCENT(key.format(number)), label.format(title))
                for number, title in enumerate(self._titles, start=1)
            ]
            if text.width(line(*tabs)) <= cells:
                break
        return tabs


def top_bar(node: NodeState, cells: int) -> Line:
    """Cluster and node on the left, the connection state on the right."""
    parts = [Style.ACCENT(" ◆ ") + Style.STRONG("eagle-node")]
    if node.status is not None:
        name = Style.STRONG(node.name_of(node.id, 30 if cells >= 100 else 14))
        parts.append(line(node.cluster.name, Style.FAINT(" / "), name))
        if cells >= 76:
            parts.append(Style.MUTED(node.status.node.address))
    if node.via:
        parts.append(Style.ACCENT(f"through {node.via}, esc: back"))
    return spread(join(parts), _connection(node, cells), cells)


def _connection(node: NodeState, cells: int) -> Line:
    if node.lost_since:
        return Style.BAD("✖ not reachable ")
    if node.status is None:
        return Style.WARN("◌ ") + Style.MUTED(f"connecting to {node.api.url} ")
    if not node.is_fresh:
        return line(Style.WARN("▲ "), f"data from {text.ago(node.age_s)} ")
    state = Style.GOOD("● connected ")
    if not node.is_ready:
        state = Style.BAD("✖ not ready ")
    elif node.problems:
        state = Style.WARN(f"▲ {text.count(len(node.problems), 'warning')} ")
    alive = sum(member.state == "alive" for member in node.members.values())
    known = sum(member.state != "left" for member in node.members.values())
    nodes = ("" if alive == known else f"{alive:,}/") + text.count(known, "node")
    return state if cells < 60 else Style.MUTED(f"{nodes}  ") + state


def banner(node: NodeState, cells: int) -> list[Line]:
    """A connection failure; or the first problem, its remedy, and what this user cannot see."""
    age = f": what you see is {text.span(node.age_s)} old"
    if node.status is None:
        return [line(Style.BAD(" ✖ "), node.errors["status"])] if node.lost_since else []
    if node.lost_since:
        since = Style.BAD(" ✖ not reachable since ") + Style.STRONG(node.lost_since)
        return [line(since, f"{age}. ", Style.MUTED(node.errors["status"]))]
    if not node.is_fresh:
        return [line(Style.WARN(" ▲ slow answers"), age)]
    notice = [Style.MUTED(f" {text.RESTRICTED}")] if node.is_restricted else []
    if not node.problems:
        return notice
    first = node.problems[0]
    many = len(node.problems)
    more = Style.MUTED(f"  (!: all {many} problems)" if many > 1 else "")
    lines = [line(" ", text.severity(first.level == "error"), Style.STRONG(first.text), more)]
    for arrow, part in zip(("→", " "), wrap(first.remedy, max(20, cells - 6)), strict=False):
        lines.append(line(Style.ACCENT(f"   {arrow} "), part))
    return [*lines, *notice]
