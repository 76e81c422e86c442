"""The style sheet, top bar, page tabs, problem banner and key bar."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from textwrap import wrap

from textual import events
from textual.binding import ActiveBinding

from eagle_tui import text
from eagle_tui.node_state import NodeState
from eagle_tui.text import Line, Style, join, line, spread
from eagle_tui.widgets import Canvas

CSS = """
Screen { background: $background; color: $foreground; }
#top { height: 1; background: $panel; }
#tabs { height: 1; background: $surface; }
#banner { height: auto; max-height: 4; background: $panel; display: none; }
#keys { height: 1; background: $panel; }

ContentSwitcher { height: 1fr; }
Page { height: 1fr; padding: 0; background: $background; }
Page > Canvas { height: 1fr; }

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
Canvas { background: $background; }

#summary { height: auto; }

#tree { height: 8; }
Screen.-tall #tree { height: 14; }
#job { height: 8; }
Screen.-tall #job { height: 16; }

#headline { height: auto; border-bottom: none; }
#hosts, #hosts:focus { border: round $rule; border-top: none; }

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


class ClickableBar(Canvas):
    """One line of ``items(cells)``: texts, each with the action that a click on it runs."""

    def __init__(self, items: Callable[[int], Sequence[tuple[Line, str]]], id: str) -> None:
        super().__init__(lambda cells, _: [line(*(shown for shown, _ in items(cells)))], id=id)
        self._items = items

    async def on_click(self, event: events.Click) -> None:
        """Run the action of the item under the pointer."""
        x = event.x
        for shown, action in self._items(self.size.width):
            if 0 <= x < text.width(shown) and action:
                await self.run_action(action)
            x -= text.width(shown)


def tabs(titles: Sequence[str], trail: Sequence[str], cells: int) -> list[tuple[Line, str]]:
    """The pages with their keys. ``trail`` has the current one, then the details that are open.

    On a narrow screen only the current page has its title.
    """
    current, *details = trail
    for form in (" {} ", " "):
        items = []
        for number, title in enumerate(titles, start=1):
            tab = line(Style.ACCENT(f" {number}"), form.format(title), " ")
            if title == current:
                tab = line(Style.SELECTED(f" {number} {title} "), " ")
            items.append((tab, f"app.page_at({number})"))
        items += [(Style.MUTED(" › ") + Style.STRONG(each), "") for each in details[-1:]]
        if sum(text.width(shown) for shown, _ in items) <= cells:
            break
    return items


def keys(bindings: Sequence[ActiveBinding], cells: int) -> list[tuple[Line, str]]:
    """The keys that work now. Where not all fit, those before the last three go."""
    items: dict[str, tuple[Line, str]] = {}
    for _, binding, _, _ in bindings:
        if binding.show and binding.action not in items:
            gap = "  " if items else " "
            key = Style.ACCENT(f"{gap}{binding.key_display or binding.key} ")
            shown = key + Style.MUTED(f"{binding.description} ")
            items[binding.action] = shown, f"app.simulate_key({binding.key!r})"
    fitting = list(items.values())
    while len(fitting) > 3 and sum(text.width(shown) for shown, _ in fitting) > cells:
        del fitting[-4]
    return fitting


def top_bar(node: NodeState, cells: int) -> Line:
    """Cluster and node on the left, the connection state on the right."""
    parts = [Style.ACCENT(" ◆ ") + Style.STRONG("eagle-node")]
    if node.status is not None:
        name = Style.STRONG(node.name_of(node.id, 30 if cells >= 100 else 14))
        parts.append(line(node.cluster.name, Style.FAINT(" / "), name))
        if cells >= 100:
            parts.append(Style.MUTED(node.status.node.address))
    if node.via:
        parts.append(Style.ACCENT(f"through {node.via}"))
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
