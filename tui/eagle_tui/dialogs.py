"""Dialogs: confirmation, input, details and help."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import zip_longest
from typing import ClassVar, TypeVar

from rich.table import Table
from rich.text import Text
from textual import events
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal, Vertical, VerticalScroll
from textual.content import Content
from textual.screen import ModalScreen
from textual.widget import Widget
from textual.widgets import Button, Input, Label, Static

from eagle_tui.text import Line, Style, fit, line, plain
from eagle_tui.widgets import Canvas

R = TypeVar("R")
Facts = Iterable[tuple[str, str]]
"""Labels and their values."""


class Dialog(ModalScreen[R]):
    """Shows ``box`` over the page. The result is None if the user cancels."""

    def __init__(self, box: Widget, title: str, subtitle: str | None = None) -> None:
        super().__init__()
        box.border_title = Content(title)
        box.border_subtitle = subtitle
        self._box = box.add_class("dialog")

    def compose(self) -> ComposeResult:
        """The box that the constructor has filled."""
        yield self._box


class Confirm(Dialog[bool]):
    """Yes or no to ``question``. "No" has the focus, so that Enter alone changes nothing."""

    BINDINGS: ClassVar[list[BindingType]] = [
        ("y", "dismiss(True)", "Yes"),
        ("n,escape", "dismiss", "No"),
        ("left,right", "app.focus_next"),
    ]

    def __init__(self, question: str, consequence: str, *, yes: str) -> None:
        buttons = Horizontal(
            Button("No (n)", action="screen.dismiss"),
            Button(f"{yes} (y)", "error", action="screen.dismiss(True)"),
        )
        super().__init__(Vertical(Label(consequence, markup=False), buttons), question)


class InputDialog(Dialog[list[str]]):
    """Asks for text fields. Each field is a label, an initial text and a placeholder."""

    BINDINGS: ClassVar[list[BindingType]] = [("escape", "dismiss", "Leave")]

    def __init__(self, title: str, *fields: tuple[str, str, str], note: str, yes: str) -> None:
        rows: list[Widget] = []
        for label, text, example in fields:
            rows += [Label(label, classes="field", markup=False), Input(text, example)]
        buttons = Horizontal(
            Button("Cancel (esc)", action="screen.dismiss"),
            Button(f"{yes} (enter)", "primary", action="screen.submit"),
        )
        super().__init__(Vertical(*rows, Label(note, classes="note"), buttons), title)

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Enter goes to the next field; in the last one it submits."""
        if event.input is self.query(Input).last():
            self.action_submit()
        else:
            self.focus_next(Input)

    def action_submit(self) -> None:
        """Close the dialog with the stripped text of each field, in their order."""
        self.dismiss([field.value.strip() for field in self.query(Input)])


class Details(Dialog[None]):
    """A table of facts; a value may have several lines."""

    BINDINGS: ClassVar[list[BindingType]] = [("escape,enter,q", "dismiss", "Close")]

    def __init__(self, title: str, facts: Facts) -> None:
        table = Table.grid(padding=(0, 2))
        table.add_column(style="dim", no_wrap=True)
        table.add_column(overflow="fold")
        for label, value in facts:
            table.add_row(_printable(label), _printable(value))
        super().__init__(VerticalScroll(Static(table), classes="details"), title, "esc closes")

    def on_click(self) -> None:
        """A click anywhere closes the dialog."""
        self.dismiss()


class Help(Dialog[None]):
    """Keys and their descriptions, under headings."""

    BINDINGS: ClassVar[list[BindingType]] = [("escape,?,q,enter", "dismiss", "Close")]

    def __init__(self, groups: Mapping[str, Facts]) -> None:
        super().__init__(Vertical(Canvas(self._lines), classes="help"), "keys", "esc closes")
        self._groups = groups

    def on_click(self) -> None:
        """A click anywhere closes the dialog."""
        self.dismiss()

    def on_key(self, event: events.Key) -> None:
        """Close the dialog and pass any other key on to the app."""
        if event.key not in self._bindings.key_to_bindings:
            event.stop()
            self.dismiss()
            self.app.call_next(self.app.simulate_key, event.key)

    def _lines(self, cells: int, _: int) -> list[Line]:
        """Each group goes to the shorter column."""
        columns: list[list[Line]] = [[]] if cells < 60 else [[], []]
        for heading, keys in self._groups.items():
            if rows := [line(Style.ACCENT(f"{key:>11}  "), text) for key, text in keys]:
                min(columns, key=len).extend([(), Style.STRONG(heading), *rows])
        return [
            line(*(fit(each or (), cells // len(columns)) for each in row))
            for row in zip_longest(*columns)
        ][1:]


def _printable(text: str) -> Text:
    """``text`` without markup, and with no control characters but newlines."""
    return Text("\n".join(plain(line(each)) for each in text.split("\n")))
