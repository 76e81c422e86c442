"""A widget that shows lines, and a table that draws only its visible rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, ClassVar, Generic, TypeVar
from weakref import WeakKeyDictionary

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

from eagle_tui.palette import ThemeStyles, palettes
from eagle_tui.text import EMPTY, Line, Style, fit, line

View = Callable[[int, int], Sequence[Line]]
"""``(cells, rows)`` to lines; it may return fewer or more lines than rows."""


class Canvas(Widget):
    """Shows the lines that ``view`` returns for its size. Call `redraw` after a change."""

    def __init__(
        self, view: View, *, title: str = "", id: str | None = None, classes: str | None = None
    ) -> None:
        super().__init__(id=id, classes=classes)
        self._view = view
        self._lines: Sequence[Line] = ()
        self.border_title = title or None

    def redraw(self) -> None:
        """Ask the view, and draw the rows that differ."""
        if not self.display or not self.size.width:
            return
        old, self._lines = self._lines, self._view(self.size.width, self.size.height)
        if self.styles.is_auto_height and len(old) != len(self._lines):
            self.refresh(layout=True)
            return
        for y in range(self.size.height):
            if _at(old, y) != _at(self._lines, y):
                self.refresh(Region(0, y, self.size.width, 1))

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        """Rows that the view needs, for ``height: auto``."""
        return len(self._view(width, viewport.height))

    def on_resize(self, _: events.Resize) -> None:
        self._lines = self._view(self.size.width, self.size.height)
        self.refresh()

    def render_line(self, y: int) -> Strip:
        return strip(
            fit(_at(self._lines, y), self.size.width), theme_styles_of(self), self.rich_style
        )


def set_titles(
    widget: Widget, *, title: str | None = None, subtitle: str | Content | None = None
) -> None:
    """Set the border titles of ``widget``. Strings are plain text, not markup.

    Unchanged titles are skipped, because Textual redraws the whole widget for each.
    """
    written = _TITLES.setdefault(widget, {})
    for name, text in (("border_title", title), ("border_subtitle", subtitle)):
        if text is not None and written.get(name) != text:
            written[name] = text
            setattr(widget, name, Content(text) if isinstance(text, str) else text)


def strip(of: Line, theme_styles: ThemeStyles, base: RichStyle) -> Strip:
    """``of`` in the colours of ``theme_styles``, on ``base``."""
    return Strip([Segment(text, base + rich) for text, rich in theme_styles.styled(of)])


def theme_styles_of(widget: Widget) -> ThemeStyles:
    """The styles of the current theme."""
    theme = widget.app.current_theme
    if theme.name not in _THEME_STYLES:
        _THEME_STYLES[theme.name] = ThemeStyles(palettes()[theme.name])
    return _THEME_STYLES[theme.name]


_TITLES: WeakKeyDictionary[Widget, dict[str, str | Content]] = WeakKeyDictionary()
"""What `set_titles` has written."""
_THEME_STYLES: dict[str, ThemeStyles] = {}
"""By theme name."""


def _at(lines: Sequence[Line], y: int) -> Line:
    return lines[y] if y < len(lines) else EMPTY


T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Column(Generic[T]):
    """A column of a `VirtualTable`."""

    name: str
    cells: int
    """The width, or the minimum width if it grows."""
    cell: Callable[[T, int], Line]
    """Renders a row's cell for a width."""
    _: KW_ONLY
    title: str | None = None
    """Its heading; None: its name."""
    sort: Callable[[T], Any] | None = None
    """The sort key; None if the column is not sortable."""
    grows: int = 0
    """Its weight when spare width is distributed."""
    max_cells: int = 1000
    right: bool = False
    """Right-aligned, and sorted in descending order first."""
    drop: int = 0
    """On a narrow screen, the column with the highest value is hidden first; 0: never."""


def arrange(columns: Sequence[Column[T]], cells: int) -> list[tuple[Column[T], int]]:
    """The columns that ``cells`` have room for, with their widths; one cell before, one between."""
    shown = list(columns)
    room = cells - 1
    while _min_width(shown) > room and any(column.drop for column in shown):
        shown.remove(max(shown, key=lambda column: column.drop))
    widths = [column.cells for column in shown]
    left = room - _min_width(shown)
    while left > 0:
        growing = [
            n for n, column in enumerate(shown) if column.grows and widths[n] < column.max_cells
        ]
        if not growing:
            break
        shares = sum(shown[n].grows for n in growing)
        for n in growing:
            extra = max(1, left * shown[n].grows // shares)
            extra = min(extra, shown[n].max_cells - widths[n], left)
            widths[n] += extra
            left -= extra
            if not left:
                break
    return list(zip(shown, widths, strict=True))


def _min_width(columns: Sequence[Column[T]]) -> int:
    return sum(column.cells + 1 for column in columns)


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """The sort order."""

    column: str
    """A column name; empty for the original order."""
    down: bool = False


class VirtualTable(ScrollView, Generic[T], can_focus=True):
    """Rows of ``T`` under a line of headings, with a cursor that stays on its row.

    A row is known by its key. The rows are sorted by the column that a click on its heading, or
    ``o`` and ``O``, names. Columns that a narrow screen has no room for are left out.
    """

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up,k", "move(-1)", "Up", show=False),
        Binding("down,j", "move(1)", "Down", show=False),
        Binding("pageup,ctrl+b", "move_pages(-1)", "Page up", show=False),
        Binding("pagedown,ctrl+f", "move_pages(1)", "Page down", show=False),
        Binding("home,g", "move_to_end(False)", "First", show=False),
        Binding("end,G", "move_to_end(True)", "Last", show=False),
        Binding("enter", "choose", "Details", show=False),
        Binding("o", "order_next", "Order"),
        Binding("O", "order_back", "Reverse order", show=False),
    ]

    class Moved(Message):
        """The cursor is on another row."""

        def __init__(self, table: VirtualTable[Any]) -> None:
            super().__init__()
            self.table = table

        @property
        def control(self) -> VirtualTable[Any]:
            """The table, for selectors."""
            return self.table

    class Chosen(Moved):
        """Enter, or a double click, on a row."""

    class Ordered(Moved):
        """The sort order has changed."""

    def __init__(
        self,
        columns: Sequence[Column[T]],
        *,
        key: Callable[[T], str],
        order: Order | None = None,
        empty_text: str = "nothing here",
        sorts: bool = True,
        title: str = "",
        id: str | None = None,
    ) -> None:
        super().__init__(id=id)
        self.columns = columns
        self.order = order or Order(column="")
        self.empty_text = empty_text
        self.follow = False
        """Whether the cursor stays on the last row as rows come."""
        self.border_title = title or None
        self.key = key
        """Identifies a row."""
        self._sorts = sorts
        self._rows: Sequence[T] = ()
        self._cursor = 0
        self._drawn: dict[int, Line] = {}
        self._widths: list[tuple[Column[T], int]] = []

    @property
    def rows(self) -> Sequence[T]:
        """The rows in display order."""
        return self._rows

    @property
    def current(self) -> T | None:
        """The row under the cursor."""
        return self._rows[self._cursor] if self._cursor < len(self._rows) else None

    @property
    def at_end(self) -> bool:
        """Whether the cursor is on the last row."""
        return self._cursor >= len(self._rows) - 1

    def use_columns(self, columns: Sequence[Column[T]]) -> None:
        """Draw rows with ``columns``, which have the names and widths of those before."""
        self.columns = columns
        self._widths = arrange(columns, self.size.width)

    def show_rows(self, rows: Sequence[T]) -> None:
        """Replace the rows. The cursor stays on the same key, and visible if it was."""
        before, was_visible = self.current, self._is_cursor_visible()
        old = None if before is None else self.key(before)
        self._rows = self._ordered(rows)
        self._cursor = self._index_of(old)
        height = len(self._rows) + 1
        if self.virtual_size != Size(self.size.width, height):
            self.virtual_size = Size(self.size.width, height)
        if self.follow:
            self.scroll_end(animate=False, immediate=True)
        elif was_visible:
            self._scroll_to_cursor()
        self._redraw_changed()
        now = None if self.current is None else self.key(self.current)
        if now != old:
            self.post_message(self.Moved(self))

    def go_to(self, key: str) -> bool:
        """Put the cursor on the row of ``key``; whether there is one."""
        for index, row in enumerate(self._rows):
            if self.key(row) == key:
                self._set_cursor(index)
                return True
        return False

    def action_move(self, rows: int) -> None:
        self._set_cursor(self._cursor + rows)

    def action_move_pages(self, pages: int) -> None:
        self._set_cursor(self._cursor + pages * max(1, self.size.height - 2))

    def action_move_to_end(self, last: bool) -> None:
        self._set_cursor(len(self._rows) - 1 if last else 0)

    def action_choose(self) -> None:
        if self.current is not None:
            self.post_message(self.Chosen(self))

    def action_order_next(self) -> None:
        """Sort by the next column that can be sorted by."""
        names = [column.name for column, _ in self._widths if column.sort is not None]
        if not names:
            return
        at = names.index(self.order.column) + 1 if self.order.column in names else 0
        self._order(names[at % len(names)])

    def action_order_back(self) -> None:
        """Reverse the order."""
        if self.order.column:
            self._order(self.order.column)

    def on_click(self, event: events.Click) -> None:
        """A heading sorts; a row takes the cursor, and opens at the second click."""
        offset = event.get_content_offset(self)
        if offset is None:
            return
        if offset.y == 0:
            self._click_heading(offset.x)
            return
        row = offset.y - 1 + self.scroll_offset.y
        if row < len(self._rows):
            self._set_cursor(row)
            if event.chain == 2:
                self.action_choose()

    def on_resize(self, _: events.Resize) -> None:
        self._widths = arrange(self.columns, self.size.width)
        self.virtual_size = Size(self.size.width, len(self._rows) + 1)
        self._scroll_to_cursor()
        self._drawn.clear()
        self.refresh()

    def on_focus(self) -> None:
        """The cursor gets brighter."""
        self._drawn.clear()
        self.refresh()

    on_blur = on_focus

    def render_line(self, y: int) -> Strip:
        """Render a visible line; line 0 has the headings."""
        theme_styles, base = theme_styles_of(self), self.rich_style
        made = self._drawn[y] = self._line(y)
        if y and y - 1 + self.scroll_offset.y == self._cursor and self._rows:
            base += theme_styles.cursor
        return strip(made, theme_styles, base)

    def _redraw_changed(self) -> None:
        if not self._widths:
            return
        for y in range(self.size.height):
            if self._drawn.get(y) != self._line(y):
                self.refresh(Region(0, y, self.size.width, 1))

    def _line(self, y: int) -> Line:
        cells = self.size.width
        if y == 0:
            return fit(self._headings(), cells)
        row = y - 1 + self.scroll_offset.y
        if row < len(self._rows):
            return fit(self._row(row), cells)
        if y == 2 and not self._rows:
            return fit(line(("  " + self.empty_text, Style.MUTED)), cells)
        return fit(EMPTY, cells)

    def _row(self, index: int) -> Line:
        row = self._rows[index]
        mark = ("▌" if self.has_focus else "▏") if index == self._cursor else " "
        parts = [(mark, Style.ACCENT)]
        for column, cells in self._widths:
            parts.extend(fit(column.cell(row, cells), cells, right=column.right))
            parts.append((" ", Style.TEXT))
        return tuple(parts)

    def _headings(self) -> Line:
        parts = [(" ", Style.TEXT)]
        for column, cells in self._widths:
            heading = column.name if column.title is None else column.title
            title = line((heading, Style.MUTED))
            if self._sorts and column.name == self.order.column:
                title = line((heading + ("▼" if self.order.down else "▲"), Style.ACCENT))
            parts.extend(fit(title, cells, right=column.right))
            parts.append((" ", Style.TEXT))
        return tuple(parts)

    def _click_heading(self, x: int) -> None:
        at = 1
        for column, cells in self._widths:
            if at <= x < at + cells and column.sort is not None:
                self._order(column.name)
            at += cells + 1

    def _order(self, column: str) -> None:
        down = not self.order.down if column == self.order.column else self._starts_down(column)
        self.order = Order(column=column, down=down)
        self.show_rows(self._rows)
        self.post_message(self.Ordered(self))

    def _starts_down(self, name: str) -> bool:
        return any(column.name == name and column.right for column in self.columns)

    def _ordered(self, rows: Sequence[T]) -> Sequence[T]:
        for column in self.columns:
            if self._sorts and column.name == self.order.column and column.sort is not None:
                return sorted(rows, key=column.sort, reverse=self.order.down)
        return rows

    def _index_of(self, key: str | None) -> int:
        last = max(0, len(self._rows) - 1)
        if self.follow or key is None:
            return last if self.follow else 0
        if self._cursor <= last and self._rows and self.key(self._rows[self._cursor]) == key:
            return self._cursor
        for index, row in enumerate(self._rows):
            if self.key(row) == key:
                return index
        return min(self._cursor, last)

    def _set_cursor(self, index: int) -> None:
        index = max(0, min(index, len(self._rows) - 1))
        if index == self._cursor:
            return
        old, self._cursor = self._cursor, index
        self._scroll_to_cursor()
        for row in (old, index):
            y = row + 1 - self.scroll_offset.y
            self.refresh(Region(0, y, self.size.width, 1))
        self.post_message(self.Moved(self))

    def _is_cursor_visible(self) -> bool:
        return 0 <= self._cursor - self.scroll_offset.y < self.size.height - 1

    def _scroll_to_cursor(self) -> None:
        """Scroll as little as the cursor's row needs."""
        top, room = self.scroll_offset.y, self.size.height - 1
        if room < 1:
            return
        if self._cursor < top:
            self.scroll_to(y=self._cursor, animate=False, immediate=True)
        elif self._cursor >= top + room:
            self.scroll_to(y=self._cursor - room + 1, animate=False, immediate=True)
