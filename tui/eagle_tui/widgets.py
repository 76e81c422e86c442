"""A widget that shows lines, and a table that draws only its visible rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, ClassVar

from rich.segment import Segment
from rich.style import Style as RichStyle
from textual import events
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.geometry import Region, Size
from textual.message import Message
from textual.scroll_view import ScrollView
from textual.strip import Strip
from textual.widget import Widget

from eagle_tui.palette import palettes
from eagle_tui.text import Line, Style, fit, line


class Canvas(Widget):
    """Shows the lines that ``view(cells, rows)`` returns. Call `redraw` after a change."""

    def __init__(
        self, view: Callable[[int, int], Sequence[Line]], title: str = "", id: str | None = None
    ) -> None:
        """With a ``title``, it is a panel with a border."""
        super().__init__(id=id, classes="panel" if title else None)
        self.border_title = title or None
        self._view = view
        self._lines: dict[int, Line] = {}

    def redraw(self) -> None:
        """Ask the view, and draw the rows that differ."""
        if not self.display or not self.size.width:
            return
        old = self._lines
        self._lines = dict(enumerate(self._view(*self.size)))
        if self.styles.is_auto_height and len(old) != len(self._lines):
            self.refresh(layout=True)
        for y in range(self.size.height):
            if old.get(y) != self._lines.get(y):
                self.refresh(Region(0, y, self.size.width, 1))

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        """The number of lines that the view returns at this width; for ``height: auto``."""
        return len(self._view(width, viewport.height))

    def on_resize(self) -> None:
        """Ask the view with the new size, and draw all rows."""
        self._lines = dict(enumerate(self._view(*self.size)))
        self.refresh()

    def render_line(self, y: int) -> Strip:
        """Row ``y`` of the view's last result; blank below its end."""
        return _strip(self, self._lines.get(y, ()))


def set_title(widget: Widget, title: str) -> None:
    """Set the upper border's plain text if it differs: Textual redraws the whole widget."""
    if widget.border_title != Content(title).markup:
        widget.border_title = Content(title)


def set_subtitle(widget: Widget, subtitle: Content) -> None:
    """Like `set_title`, for the lower border."""
    if widget.border_subtitle != subtitle.markup:
        widget.border_subtitle = subtitle


def _strip(widget: Widget, of: Line, *, is_current: bool = False) -> Strip:
    """``of`` at the width of ``widget``, in the colours of the theme."""
    palette = palettes()[widget.app.theme]
    base = widget.visual_style.rich_style
    if is_current:
        base += RichStyle(bgcolor=palette.cursor)
    spans = fit(of, widget.size.width)
    return Strip([Segment(text, base + palette.styles[style]) for text, style in spans])


@dataclass(frozen=True, slots=True)
class Column[T]:
    """A column of a `VirtualTable`."""

    title: str
    cells: int
    """The width, or the minimum width if it grows."""
    cell: Callable[[T, int], Line | str]
    """Renders a row's cell for a width."""
    sort: Callable[[T], Any] | None = None
    """The sort key; None if the column is not sortable."""
    _: KW_ONLY
    grows: int = 0
    """Its weight when spare width is distributed."""
    max_cells: int = 1000
    right: bool = False
    """Right-aligned, and sorted in descending order first."""
    heading: Line = ()
    """Shown in place of the title."""
    drop: int = 0
    """On a narrow screen, the column with the highest value is hidden first; 0: never."""


def number_column[T](
    title: str, cells: int, value: Callable[[T], Any], text: Callable[[Any], str], drop: int = 0
) -> Column[T]:
    """A column that shows each row's ``value`` as ``text``, and sorts by it. None counts as 0."""
    return Column(
        title, cells, lambda r, _: text(value(r)), lambda r: value(r) or 0, right=True, drop=drop
    )


def arrange[T](columns: Sequence[Column[T]], cells: int) -> list[tuple[Column[T], int]]:
    """The columns that fit into ``cells``, with their widths; each has a cell on both sides."""
    shown = list(columns)
    left = cells - 1 - sum(column.cells + 1 for column in shown)
    while left < 0 and shown and (dropped := max(shown, key=lambda column: column.drop)).drop:
        shown.remove(dropped)
        left += dropped.cells + 1
    widths = [column.cells for column in shown]
    while left > 0 and (
        growing := [n for n, each in enumerate(shown) if each.grows and widths[n] < each.max_cells]
    ):
        shares = sum(shown[n].grows for n in growing)
        for n in growing:
            share = max(1, left * shown[n].grows // shares)
            extra = min(share, shown[n].max_cells - widths[n], left)
            widths[n] += extra
            left -= extra
    return list(zip(shown, widths, strict=True))


class VirtualTable[T](ScrollView, can_focus=True):
    """Rows of ``T`` under a line of headings, with a cursor that stays on its row's ``key``."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up,k", "move(-1)", "Up", show=False, key_display="↑ k"),
        Binding("down,j", "move(1)", "Down", show=False, key_display="↓ j"),
        Binding("pageup,ctrl+b", "turn(-1)", "Page up", show=False, key_display="pgup ctrl+b"),
        Binding("pagedown,ctrl+f", "turn(1)", "Page down", show=False, key_display="pgdn ctrl+f"),
        Binding("home,g", "jump(False)", "First", show=False),
        Binding("end,G", "jump(True)", "Last", show=False),
        Binding("enter", "choose", "Details", show=False),
        Binding("o", "sort_next", "Sort"),
        Binding("O", "reverse", "Reverse order", show=False),
    ]

    class Moved(Message):
        """The cursor is on another row."""

    class Chosen(Message):
        """Enter, or a double click on a row."""

    class Sorted(Message):
        """The sort order has changed."""

    def __init__(
        self, title: str, key: Callable[[T], str], empty_text: str, id: str | None = None
    ) -> None:
        super().__init__(id=id)
        self.border_title = title
        self.key = key
        self.empty_text = empty_text
        self.rows: Sequence[T] = ()
        """In display order."""
        self.cursor = 0
        self.follows = False
        """Whether the cursor stays on the last row as rows come."""
        self.sorted_by: str | None = None
        """A column's title; None for the original order."""
        self.is_descending = False
        self._columns: Sequence[Column[T]] = ()
        self._widths: list[tuple[Column[T], int]] = []
        self._drawn: dict[int, Line] = {}

    @property
    def current(self) -> T | None:
        """The row under the cursor."""
        return self.rows[self.cursor] if self.rows else None

    def show(self, columns: Sequence[Column[T]], rows: Sequence[T]) -> None:
        """Replace the content. The cursor stays on the same key, and visible if it was."""
        before = self._current_key()
        was_visible = 0 <= self.cursor - self.scroll_offset.y < self.size.height - 1
        self._columns = columns
        self._widths = arrange(columns, self.size.width)
        sort = next((each.sort for each in columns if each.title == self.sorted_by), None)
        self.rows = sorted(rows, key=sort, reverse=self.is_descending) if sort else rows
        last = max(0, len(rows) - 1)
        self.cursor = last if self.follows else min(self.cursor, last)
        if not self.follows and self._current_key() != before:
            self.cursor = self._index_of(before)
        self.virtual_size = Size(self.size.width, len(rows) + 1)
        if self.follows:
            self.scroll_end(animate=False, immediate=True)
        elif was_visible:
            self._scroll_to_cursor()
        self._redraw()
        if self._current_key() != before:
            self.post_message(self.Moved())

    def check_action(self, action: str, _: tuple[object, ...]) -> bool:
        """Hide the key that sorts if no column can be sorted."""
        return action != "sort_next" or any(column.sort for column in self._columns)

    def go_to(self, key: str) -> None:
        """Put the cursor on the row of ``key``, if there is one."""
        self.action_move(self._index_of(key) - self.cursor)

    def action_move(self, rows: int) -> None:
        """Move the cursor down by ``rows``, within the table. Posts `Moved` if it has moved."""
        old = self.cursor
        self.cursor = max(0, min(self.cursor + rows, len(self.rows) - 1))
        if self.cursor != old:
            self._scroll_to_cursor()
            for row in (old, self.cursor):
                self.refresh(Region(0, row + 1 - self.scroll_offset.y, self.size.width, 1))
            self.post_message(self.Moved())

    def action_turn(self, pages: int) -> None:
        """Move the cursor down by so many screens; a negative number moves it up."""
        self.action_move(pages * max(1, self.size.height - 2))

    def action_jump(self, to_last: bool) -> None:
        """Move the cursor to the last row, or to the first."""
        self.action_move(len(self.rows) if to_last else -len(self.rows))

    def action_choose(self) -> None:
        """Post `Chosen`; the page decides what opens."""
        self.post_message(self.Chosen())

    def action_sort_next(self) -> None:
        """Sort by the next visible column that can be sorted, wrapping around."""
        if sortable := [column for column, _ in self._widths if column.sort]:
            at = next((n for n, each in enumerate(sortable) if each.title == self.sorted_by), -1)
            self._sort(sortable[(at + 1) % len(sortable)])

    def action_reverse(self) -> None:
        """Reverse the order. Nothing happens if the table is not sorted."""
        for column in self._columns:
            if column.title == self.sorted_by:
                self._sort(column)

    def on_click(self, event: events.Click) -> None:
        """A heading sorts; a row takes the cursor, and opens at the second click."""
        if (offset := event.get_content_offset(self)) is None:
            return
        if offset.y == 0:
            start = 1
            for column, cells in self._widths:
                if column.sort and start <= offset.x < start + cells:
                    self._sort(column)
                start += cells + 1
        elif (row := offset.y - 1 + self.scroll_offset.y) < len(self.rows):
            self.action_move(row - self.cursor)
            if event.chain == 2:
                self.action_choose()

    def on_resize(self) -> None:
        """Fit the columns to the new width, and keep the cursor in view."""
        self._widths = arrange(self._columns, self.size.width)
        self.virtual_size = Size(self.size.width, len(self.rows) + 1)
        self._scroll_to_cursor()
        self.refresh()

    def render_line(self, y: int) -> Strip:
        """Line ``y`` of the widget: 0 is the heading, which does not scroll."""
        self._drawn[y] = self._line(y)
        is_current = self._has_cursor(y)
        return _strip(self, self._drawn[y], is_current=is_current)

    def _has_cursor(self, y: int) -> bool:
        is_row = y > 0 and bool(self.rows)
        return is_row and y - 1 + self.scroll_offset.y == self.cursor

    def _redraw(self) -> None:
        for y in range(self.size.height):
            if self._drawn.get(y) != self._line(y):
                self.refresh(Region(0, y, self.size.width, 1))

    def _line(self, y: int) -> Line:
        """A visible line; line 0 has the headings."""
        index = y - 1 + self.scroll_offset.y
        if y and index >= len(self.rows):
            return Style.MUTED(f"  {self.empty_text}") if y == 2 and not self.rows else ()
        mark = "▌" if self.has_focus else "▏"
        parts: list[Line | str] = [Style.ACCENT(mark) if self._has_cursor(y) else " "]
        follows_a_number = False
        for column, cells in self._widths:
            gap = " " if follows_a_number and not column.right else ""
            room = cells - len(gap)
            cell = column.cell(self.rows[index], room) if y else self._heading(column)
            shown = Style.TEXT(cell) if isinstance(cell, str) else cell
            parts += [gap, fit(shown, room, right=column.right), " "]
            follows_a_number = column.right
        return line(*parts)

    def _heading(self, column: Column[T]) -> Line:
        if column.title != self.sorted_by:
            return column.heading or Style.MUTED(column.title)
        return Style.ACCENT(column.title + ("▼" if self.is_descending else "▲"))

    def _sort(self, column: Column[T]) -> None:
        """Sort by ``column``; if that is the order already, reverse it."""
        is_same = column.title == self.sorted_by
        self.is_descending = not self.is_descending if is_same else column.right
        self.sorted_by = column.title
        self.show(self._columns, self.rows)
        self.post_message(self.Sorted())

    def _current_key(self) -> str | None:
        return self.key(self.rows[self.cursor]) if self.rows else None

    def _index_of(self, key: str | None) -> int:
        """The row of ``key``, or else that of the cursor."""
        return next((n for n, row in enumerate(self.rows) if self.key(row) == key), self.cursor)

    def _scroll_to_cursor(self) -> None:
        """Scroll as little as the cursor's row needs."""
        room = self.size.height - 1
        top = min(self.cursor, max(self.scroll_offset.y, self.cursor - room + 1))
        if room > 0 and top != self.scroll_offset.y:
            self.scroll_to(y=top, animate=False, immediate=True)
