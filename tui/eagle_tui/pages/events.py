"""The node's events and log."""

from __future__ import annotations

from itertools import islice
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import Event
from eagle_tui.app import SearchPage
from eagle_tui.node_state import NodeState
from eagle_tui.text import BORDER_ROWS, Line, Style, count, line, panel, with_short_names
from eagle_tui.widgets import Column, VirtualTable

_LEVELS = {
    "debug": ("·", Style.MUTED),
    "info": ("·", Style.TEXT),
    "warning": ("▲", Style.WARN),
    "error": ("✖", Style.BAD),
}
"""Glyph and style of each level, the least severe first; ``l`` steps through them."""
_KINDS = {
    "events-missed": Style.WARN("≀"),
    "download-started": Style.PEERS("↓"),
    "download-finished": Style.GOOD("✔"),
    "download-failed": Style.BAD("✖"),
    "image-pulled": Style.GOOD("✔"),
    "image-failed": Style.BAD("✖"),
    "blob-added": Style.CACHE("+"),
    "blob-evicted": Style.MUTED("−"),
    "blob-changed": Style.ACCENT("⚑"),
    "blob-damaged": Style.WARN("▲"),
    "member-joined": Style.GOOD("●"),
    "member-suspect": Style.WARN("◐"),
    "member-changed": Style.ACCENT("○"),
    "member-dead": Style.BAD("✖"),
    "member-left": Style.MUTED("○"),
    "leader-changed": Style.ACCENT("★"),
    "lease-changed": Style.ACCENT("⇄"),
    "preheat-changed": Style.ACCENT("♨"),
    "setting-changed": Style.ACCENT("✎"),
}

_ELECTION_KINDS = ("leader-changed", "lease-changed")
_ELECTION_LOGGERS = ("cluster.raft.service", "cluster.cluster")
_NOTABLE_KINDS = ("image-", "member-", "preheat-", "setting-")
"""Beside warnings and errors, the kinds that begin like this are shown on other pages."""


def recent_panel(node: NodeState, cells: int, rows: int) -> list[Line]:
    """The latest notable events in ``rows`` lines; nothing if there are none."""
    latest = islice(filter(_is_notable, reversed(node.events)), max(0, rows - BORDER_ROWS))
    lines = [
        line(Style.MUTED(f"{each.time[11:19]} "), _glyph(each), f" {with_short_names(each.text)}")
        for each in latest
    ]
    if not lines:
        return []
    return panel("recent events", lines, cells, rows=rows - BORDER_ROWS, note="newest first, UTC")


def _is_notable(event: Event) -> bool:
    level = _level(event)
    return event.kind.startswith(_NOTABLE_KINDS) if level == "info" else level != "debug"


def _level(event: Event) -> str:
    """One of `_LEVELS`: that of a log line, else one by the event's kind."""
    if _is_of_an_election(event):
        return "debug"
    if event.log is not None:
        return event.log.level if event.log.level in _LEVELS else "error"
    if event.kind in ("download-failed", "image-failed", "member-dead"):
        return "error"
    return "warning" if event.kind in ("member-suspect", "events-missed") else "info"


def _is_of_an_election(event: Event) -> bool:
    """Roles move by themselves. If that fails, the node has a problem that says so."""
    if event.log is not None:
        return event.log.level == "info" and event.log.logger.endswith(_ELECTION_LOGGERS)
    is_new_role = event.kind == "member-changed" and " is now " in event.text
    return is_new_role or event.kind in _ELECTION_KINDS


def _glyph(event: Event) -> Line:
    glyph, style = _LEVELS[_level(event)]
    return style(glyph) if event.log else _KINDS.get(event.kind, Style.MUTED("·"))


def _kind(event: Event, cells: int) -> Line:
    return Style.MUTED(event.log.logger[:cells] if event.log else event.kind)


def _text(event: Event, _: int) -> Line:
    request = f"[{event.log.request}] " if event.log and event.log.request else ""
    return Style.MUTED(request) + _LEVELS[_level(event)][1](with_short_names(event.text))


def _fields(event: Event) -> list[str]:
    log = [event.log.logger, event.log.request, event.log.level] if event.log else []
    return [event.kind, event.subject, event.text, *log]


COLUMNS: list[Column[Event]] = [
    Column("UTC", 8, lambda event, _: Style.MUTED(event.time[11:19])),
    Column("", 1, lambda event, _: _glyph(event)),
    Column("kind", 17, _kind, drop=1),
    Column("event", 60, _text, grows=1),
]


class EventsPage(SearchPage[Event]):
    """Newest at the bottom. The table follows new events until the cursor moves up."""

    TITLE = "Events"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("f", "follow", "Follow"),
        Binding("l", "level", "Level"),
    ]
    _min_level = 1
    """An index into `_LEVELS`."""

    def compose(self) -> ComposeResult:
        """A search field above the table of events."""
        yield self.search_field("text, kind, logger or request id")
        yield VirtualTable[Event]("events", lambda event: event.id, "no events yet")

    def on_mount(self) -> None:
        """Follow new events from the start."""
        self.table.follows = True

    def show(self) -> None:
        """Show the events of the chosen level and above that match the search."""
        levels = list(_LEVELS)[self._min_level :]
        rows = self.matching([each for each in self.node.events if _level(each) in levels], _fields)
        state = "following" if self.table.follows else "f: follow"
        subtitle = f"{count(len(rows), 'line')} · {levels[0]} and above · {state}"
        self.show_rows(COLUMNS, rows, subtitle)

    def on_virtual_table_moved(self) -> None:
        """Stop following when the cursor leaves the last row."""
        if self.table.follows and self.table.cursor < len(self.table.rows) - 1:
            self.action_follow()

    def action_open(self) -> None:
        """Show the fields of the current event that are not empty in a dialog."""
        event = self.row
        facts = {"time (UTC)": event.time.replace("T", " ").rstrip("Z"), "kind": event.kind}
        if log := event.log:
            facts |= {"level": log.level, "logger": log.logger, "request": log.request}
        facts |= {"about": "" if log else event.subject, "event": event.text}
        self.show_details("event", [fact for fact in facts.items() if fact[1]])

    def action_follow(self) -> None:
        """Switch whether the cursor stays on the newest event."""
        self.table.follows = not self.table.follows
        self.show()

    def action_level(self) -> None:
        """Raise the lowest level that is shown; after the highest, show all again."""
        self._min_level = (self._min_level + 1) % len(_LEVELS)
        self.show()
