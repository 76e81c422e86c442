"""Dialogs: confirmation, input, details, help, and the explanation of a pull."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from itertools import zip_longest
from textwrap import wrap
from typing import ClassVar

from rich.table import Table
from rich.text import Text
from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical, VerticalScroll
from textual.content import Content
from textual.screen import ModalScreen
from textual.widget import Widget
from textual.widgets import Button, Input, Label, Static

from eagle_node.api.client import ApiClient
from eagle_node.api.rollouts import PullExplanation
from eagle_node.common.errors import EagleError
from eagle_tui import pulls
from eagle_tui.node_state import error_text
from eagle_tui.text import Line, Style, fit, line, plain
from eagle_tui.widgets import Canvas, set_subtitle, set_title

Facts = Iterable[tuple[str, str]]
"""Labels and their values."""
_POLL_S = 1.0


class Dialog[R](ModalScreen[R]):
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


class Explanation(Dialog[None]):
    """The timeline of one pull through the node at ``api``; at first the latest of ``image``."""

    BINDINGS: ClassVar[list[BindingType]] = [
        ("escape,enter,q,w", "dismiss", "Close"),
        Binding("left,h", "step(1)", "Earlier", priority=True),
        Binding("right,l", "step(-1)", "Later", priority=True),
    ]

    def __init__(self, api: ApiClient, image: str) -> None:
        self._canvas = Canvas(self._lines)
        super().__init__(VerticalScroll(self._canvas, classes="explanation"), "pulls", "esc closes")
        self._api = api
        self._image = image
        self._pulls: tuple[PullExplanation, ...] = ()
        self._at = 0
        self._notice = "asking the node …"

    def on_mount(self) -> None:
        """Poll while it is open: the pull may still run."""
        self.run_worker(self._poll(), name="pulls")

    def action_step(self, steps: int) -> None:
        """Show an earlier pull; a later one for a negative number."""
        self._at = max(0, min(self._at + steps, len(self._pulls) - 1))
        self._show()

    async def _poll(self) -> None:
        while True:
            try:
                self._take((await self._api.pulls()).pulls)
            except EagleError as error:
                self._notice = f"▲ {error_text(error)}"
            self._show()
            await asyncio.sleep(_POLL_S)

    def _take(self, found: tuple[PullExplanation, ...]) -> None:
        """Stay with the same pull."""
        numbers = [each.id for each in found]
        shown = self._pulls[self._at].id if self._pulls else None
        self._at = numbers.index(shown) if shown in numbers else pulls.latest(found, self._image)
        self._pulls = found
        self._notice = "" if found else "No client has pulled through this node since its start."

    def _show(self) -> None:
        if self._pulls:
            set_title(self._box, pulls.subject(self._pulls[self._at], self._box.size.width - 4))
            place = f"{len(self._pulls) - self._at} of {len(self._pulls)}"
            set_subtitle(self._box, Content(f"← {place} → · esc closes"))
        self._canvas.redraw()

    def _lines(self, cells: int, _: int) -> list[Line]:
        notice = [Style.WARN(each) for each in wrap(self._notice, max(20, cells))]
        return notice + pulls.explanation(self._pulls[self._at], cells) if self._pulls else notice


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
