"""Limits and levels, to be changed while the node runs."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import Setting
from eagle_tui.app import Page
from eagle_tui.dialogs import InputDialog
from eagle_tui.node_state import NodeState
from eagle_tui.text import Line, Style, count, line
from eagle_tui.widgets import Column, VirtualTable, set_titles


def columns() -> list[Column[Setting]]:
    return [
        Column(
            "key",
            14,
            lambda row, _: line(row.key),
            title="setting",
            sort=lambda row: row.key,
            grows=1,
            max_cells=26,
        ),
        Column("value", 10, _value, grows=1, max_cells=24),
        Column(
            "scope", 7, lambda row, _: line((row.scope, Style.MUTED)), sort=lambda row: row.scope
        ),
        Column(
            "help", 38, lambda row, _: line((row.help, Style.MUTED)), title="description", grows=4
        ),
    ]


def consequence(setting: Setting) -> str:
    """Explains the scope of a change."""
    if setting.scope == "cluster":
        return "This changes all nodes of the cluster, permanently."
    return "This changes this node until it restarts."


def _value(row: Setting, _: int) -> Line:
    style = Style.STRONG if row.changeable else Style.MUTED
    if row.value == "0" and row.scope == "node":
        return line(("unlimited", style))
    if not row.changeable:
        return line((row.value or "static roles", style))
    if row.value:
        return line((row.value, style))
    return line((row.default, style), (" (default)", Style.MUTED))


class SettingsPage(Page):
    """One table; Enter changes a row."""

    TITLE: ClassVar[str] = "Settings"
    DOCUMENTS: ClassVar[tuple[str, ...]] = ("settings",)
    CHANGES: ClassVar[tuple[str, ...]] = ("change",)
    BINDINGS: ClassVar[list[BindingType]] = [Binding("c", "change", "Change")]

    def compose(self) -> ComposeResult:
        yield VirtualTable[Setting](
            columns(),
            key=lambda setting: setting.key,
            empty_text="no settings",
            title="settings",
            id="settings-table",
        )

    def show(self, model: NodeState, now: float) -> None:
        table = self.table
        table.show_rows(model.settings)
        subtitle = count(len(model.settings), "setting")
        set_titles(table, subtitle=model.refused.get("settings") or subtitle)

    def on_virtual_table_chosen(self, _: VirtualTable.Chosen) -> None:
        if self.check_action("change", ()):
            self.action_change()

    def action_change(self) -> None:
        """Ask for the new value."""
        setting = self.table.current
        if setting is None:
            return
        if not setting.changeable:
            self.app.notify(f"{setting.key} cannot be changed while the node runs")
            return
        key = setting.key
        fields = ((setting.help, setting.value, "empty: the default"),)
        screen = InputDialog(f"Change {key}", fields, note=consequence(setting), yes="Change")

        async def change(answers: tuple[str, ...]) -> None:
            changed = await self.dashboard.api.change(key, answers[0])
            self.dashboard.model.settings = changed.settings
            value = next((each.value for each in changed.settings if each.key == key), "")
            self.app.notify(f"{key} is {value or 'the default'}")
            self.redraw()

        self.ask(screen, change, f"change {key}")
