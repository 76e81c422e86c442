"""Limits and levels, to be changed while the node runs."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import Setting
from eagle_tui.app import TablePage
from eagle_tui.dialogs import InputDialog
from eagle_tui.text import Line, Style, count
from eagle_tui.widgets import Column, VirtualTable


def _value(row: Setting, _: int) -> Line:
    if not row.changeable:
        return Style.MUTED(row.value or "static roles")
    if not row.value:
        return Style.STRONG(row.default) + Style.MUTED(" (default)")
    return Style.STRONG("unlimited" if row.value == "0" and row.scope == "node" else row.value)


COLUMNS: list[Column[Setting]] = [
    Column("setting", 14, lambda row, _: row.key, lambda row: row.key, grows=1, max_cells=26),
    Column("value", 10, _value, grows=1, max_cells=24),
    Column("scope", 7, lambda row, _: Style.MUTED(row.scope), lambda row: row.scope),
    Column("description", 38, lambda row, _: Style.MUTED(row.help), grows=4),
]


class SettingsPage(TablePage[Setting]):
    """One table; Enter changes a row."""

    DOCUMENTS = ("settings",)
    CHANGES = ("open",)
    BINDINGS: ClassVar[list[BindingType]] = [Binding("c", "open", "Change")]

    def compose(self) -> ComposeResult:
        yield VirtualTable[Setting]("settings", lambda row: row.key, "no settings")

    def show(self) -> None:
        rows = list(self.node.settings.values())
        self.show_rows(COLUMNS, rows, count(len(rows), "setting"))

    def action_open(self) -> None:
        row = self.row
        if not row.changeable:
            self.notify(f"{row.key} cannot be changed while the node runs")
            return
        note = "This changes this node until it restarts."
        if row.scope == "cluster":
            note = "This changes all nodes of the cluster, permanently."
        field = (row.help, row.value, "empty: the default")
        dialog = InputDialog(f"Change {row.key}", field, note=note, yes="Change")
        self.ask(dialog, f"change {row.key}", lambda answers: self._change(row.key, answers[0]))

    async def _change(self, key: str, value: str) -> str:
        changed = await self.node.api.change(key, value)
        values = {each.key: each.value for each in changed.settings}
        return f"{key} is {values.get(key) or 'the default'}"
