"""The node's events and log."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import Event
from eagle_tui.app import SearchPage
from eagle_tui.node_state import NodeState
from eagle_tui.text import Line, Span, Style, count, line, with_short_names
from eagle_tui.widgets import Column, VirtualTable, set_titles

LEVELS = ("debug", "info", "warning", "error")
"""Least severe first; ``l`` steps through them."""
_LEVEL_STYLES = {
    "debug": Style.MUTED,
    "info": Style.TEXT,
    "warning": Style.WARN,
    "error": Style.BAD,
    "critical": Style.BAD,
}
_LEVEL_GLYPHS = {"debug": "·", "info": "·", "warning": "▲", "error": "✖", "critical": "✖"}
_KINDS: dict[str, Span] = {
    "events-missed": ("≀", Style.WARN),
    "download-started": ("↓", Style.PEERS),
    "download-finished": ("✔", Style.GOOD),
    "download-failed": ("✖", Style.BAD),
    "image-pulled": ("✔", Style.GOOD),
    "image-failed": ("✖", Style.BAD),
    "blob-added": ("+", Style.CACHE),
    "blob-evicted": ("−", Style.MUTED),
    "blob-changed": ("⚑", Style.ACCENT),
    "member-joined": ("●", Style.GOOD),
    "member-suspect": ("◐", Style.WARN),
    "member-changed": ("○", Style.ACCENT),
    "member-dead": ("✖", Style.BAD),
    "member-left": ("○", Style.MUTED),
    "leader-changed": ("★", Style.ACCENT),
    "lease-changed": ("⇄", Style.ACCENT),
    "preheat-changed": ("♨", Style.ACCENT),
    "setting-changed": ("✎", Style.ACCENT),
}


def columns() -> list[Column[Event]]:
    return [
        Column("time", 8, _time, title="UTC"),
        Column("glyph", 1, lambda event, _: line(glyph(event)), title=""),
        Column("kind", 17, _kind, drop=1),
        Column("text", 20, _text, title="event", grows=1),
    ]


def level_of(event: Event) -> str:
    """The log level of a log line, else a level by the event's kind."""
    if event.log is not None:
        return event.log.level
    if event.kind in ("download-failed", "image-failed", "member-dead"):
        return "error"
    return "warning" if event.kind in ("member-suspect", "events-missed") else "info"


def matches(event: Event, text: str, min_level: str) -> bool:
    """Whether it is at least as severe as ``min_level``, and holds all words of ``text``."""
    level = level_of(event)
    if level in LEVELS and LEVELS.index(level) < LEVELS.index(min_level):
        return False
    known = f"{event.kind} {event.subject} {event.text}"
    if event.log is not None:
        known += f" {event.log.logger} {event.log.request} {event.log.level}"
    known = known.lower()
    return all(word in known for word in text.lower().split())


def glyph(event: Event) -> Span:
    """One character for its kind or its severity."""
    if event.log is not None:
        level = event.log.level
        return _LEVEL_GLYPHS.get(level, "·"), _LEVEL_STYLES.get(level, Style.TEXT)
    return _KINDS.get(event.kind, ("·", Style.MUTED))


def summary_line(event: Event) -> Line:
    """One line for the node page."""
    return line(
        (event.time[11:19] + " ", Style.MUTED),
        glyph(event),
        (" " + with_short_names(event.text), Style.TEXT),
    )


def details(event: Event) -> list[tuple[str, str]]:
    facts = [("time (UTC)", event.time.replace("T", " ").rstrip("Z")), ("kind", event.kind)]
    if event.log is not None:
        facts += [("level", event.log.level), ("logger", event.log.logger)]
        facts += [("request", event.log.request)] if event.log.request else []
    elif event.subject:
        facts.append(("about", event.subject))
    return [*facts, ("event", event.text)]


def _time(event: Event, _: int) -> Line:
    return line((event.time[11:19], Style.MUTED))


def _kind(event: Event, cells: int) -> Line:
    if event.log is not None:
        return line((event.log.logger.removeprefix("eagle_node.")[:cells], Style.MUTED))
    return line((event.kind, Style.MUTED))


def _text(event: Event, _: int) -> Line:
    style, text = _LEVEL_STYLES.get(level_of(event), Style.TEXT), with_short_names(event.text)
    if event.log is not None and event.log.request:
        return line((f"[{event.log.request}] ", Style.MUTED), (text, style))
    return line((text, style))


class EventsPage(SearchPage):
    """Newest at the bottom. The table follows new events until the cursor moves up."""

    TITLE: ClassVar[str] = "Events"
    PLACEHOLDER: ClassVar[str] = "search: text, kind, logger or request id"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("f", "follow", "Follow"),
        Binding("l", "level", "Level"),
    ]

    def __init__(self, id: str | None = None) -> None:
        super().__init__(id=id)
        self._min_level = "info"

    def compose(self) -> ComposeResult:
        yield self.search_line()
        yield VirtualTable[Event](
            columns(),
            key=lambda event: event.id or event.time + event.subject,
            empty_text="no events yet",
            sorts=False,
            title="events",
            id="events-table",
        )

    def on_mount(self) -> None:
        self.table.follow = True

    def show(self, model: NodeState, now: float) -> None:
        text, table = self.text, self.table
        found = [event for event in model.events if matches(event, text, self._min_level)]
        table.show_rows(found)
        lines = model.refused.get("events") or count(len(found), "line")
        state = "following" if table.follow else "f: follow"
        set_titles(table, subtitle=f"{lines} · {self._min_level} and above · {state}")

    def on_virtual_table_moved(self, event: VirtualTable.Moved) -> None:
        """Stop following when the cursor leaves the last row."""
        last = event.table.at_end
        if event.table.follow and not last:
            event.table.follow = False
            self.redraw()

    def on_virtual_table_chosen(self, _: VirtualTable.Chosen) -> None:
        if (row := self.table.current) is not None:
            self.show_details("event", details(row))

    def action_follow(self) -> None:
        """Toggle following."""
        self.table.follow = not self.table.follow
        self.redraw()

    def action_level(self) -> None:
        """Cycle through the minimum levels."""
        at = LEVELS.index(self._min_level) + 1
        self._min_level = LEVELS[at % len(LEVELS)]
        self.redraw()
