"""The images in the cache: pin, evict, preheat."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import ImageStatus
from eagle_tui.app import SearchPage
from eagle_tui.dialogs import Confirm, InputDialog
from eagle_tui.node_state import NodeState
from eagle_tui.text import DASH, Line, Style, count, image_name, line, roughly, size
from eagle_tui.widgets import Column, VirtualTable, set_titles


def columns() -> list[Column[ImageStatus]]:
    return [
        Column(
            "image",
            24,
            lambda row, cells: line(image_name(row.image, cells)),
            sort=lambda row: row.image,
            grows=1,
        ),
        Column(
            "layers", 7, _layers, sort=lambda row: row.have_layers / max(1, row.layers), right=True
        ),
        Column(
            "size", 9, lambda row, _: line(size(row.size)), sort=lambda row: row.size, right=True
        ),
        Column(
            "nodes",
            6,
            lambda row, _: line(DASH if row.nodes is None else f"{row.nodes:,}"),
            sort=lambda row: row.nodes or 0,
            right=True,
        ),
        Column(
            "pulled",
            13,
            lambda row, _: line((_pulled(row), Style.MUTED)),
            title="last pull",
            sort=lambda row: -(row.last_pulled_s if row.last_pulled_s is not None else 1e12),
            right=True,
            drop=1,
        ),
        Column(
            "pinned",
            8,
            lambda row, _: line(("⚑ pinned", Style.ACCENT) if row.pinned else (DASH, Style.FAINT)),
            sort=lambda row: not row.pinned,
        ),
    ]


def subtitle(model: NodeState, found: int, text: str) -> str:
    """The number of images."""
    if (refusal := model.refused.get("images")) is not None:
        return refusal
    known = count(len(model.images), "image")
    return f"{found:,} of {known}" if text else known


def _layers(row: ImageStatus, _: int) -> Line:
    style = Style.TEXT if row.have_layers == row.layers else Style.WARN
    return line((f"{row.have_layers}/{row.layers}", style))


def _pulled(row: ImageStatus) -> str:
    return "never" if row.last_pulled_s is None else f"{roughly(row.last_pulled_s)} ago"


class ImagesPage(SearchPage):
    """One table; Enter shows the blobs of an image."""

    TITLE: ClassVar[str] = "Images"
    DOCUMENTS: ClassVar[tuple[str, ...]] = ("images",)
    PLACEHOLDER: ClassVar[str] = "search: image"
    CHANGES: ClassVar[tuple[str, ...]] = ("pin", "evict", "preheat")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("p", "pin", "Pin"),
        Binding("P", "pin(True)", "Pin on all nodes", show=False),
        Binding("e", "evict", "Evict"),
        Binding("E", "evict(True)", "Evict on all nodes", show=False),
        Binding("n", "preheat", "Preheat"),
        Binding("d", "describe", "Nodes"),
        Binding("y", "copy", "Copy name", show=False),
    ]

    def compose(self) -> ComposeResult:
        yield self.search_line()
        yield VirtualTable[ImageStatus](
            columns(),
            key=lambda row: row.image,
            empty_text="no images in the cache",
            title="images",
            id="images-table",
        )

    def show(self, model: NodeState, now: float) -> None:
        text, table = self.text, self.table
        found = [row for row in model.images if text.lower() in row.image.lower()]
        table.show_rows(found)
        set_titles(table, subtitle=subtitle(model, len(found), text))

    def on_virtual_table_chosen(self, _: VirtualTable.Chosen) -> None:
        """Enter, or a double click: its blobs."""
        if (row := self.table.current) is not None:
            self.dashboard.search_in("blobs", row.image)

    def action_describe(self) -> None:
        """Which nodes have it, and how much of it."""
        if (row := self.table.current) is not None:
            self.dashboard.work(self._describe(row.image), "ask all nodes")

    async def _describe(self, image: str) -> None:
        found, missing = await self.dashboard.first_api.images_everywhere(image)
        holders = [
            (node, f"{row.have_layers}/{row.layers} layers{', pinned' if row.pinned else ''}")
            for node, answer in found.items()
            for row in answer.images
            if row.image == image
        ]
        if self.dashboard.page is self:  # the slowest node may have taken a while
            self.show_details(image, [*holders, *([("no answer", missing)] if missing else [])])

    def action_pin(self, everywhere: bool = False) -> None:
        """Toggle the pin."""
        if (row := self.table.current) is not None:
            action = "unpin" if row.pinned else "pin"
            self.dashboard.work(self._act(row.image, action, everywhere), f"{action} image")

    def action_evict(self, everywhere: bool = False) -> None:
        if (row := self.table.current) is None:
            return
        question = Confirm(
            "Evict this image on all nodes?" if everywhere else "Evict this image?",
            f"{row.image}\n{size(row.have_bytes)} in the cache of this node\n\n"
            "Blobs that other images need stay. The next pull downloads the others again.",
            yes="Evict",
        )

        async def evict(_: bool) -> None:
            await self._act(row.image, "evict", everywhere)

        self.ask(question, evict, "evict image")

    def action_preheat(self) -> None:
        if (row := self.table.current) is None:
            return
        fields = (("nodes", "all", "all, seeders, node=host-b, zone=eu-1 or 20%"),)
        screen = InputDialog(
            f"Preheat {row.image}", fields, note="They download the image.", yes="Start"
        )

        async def start(answers: tuple[str, ...]) -> None:
            nodes = self.dashboard.model.selected(answers[0] or "all")
            job = await self.dashboard.api.preheat(row.image, nodes=nodes)
            self.app.notify(f"job {job.id}: {job.image} to {job.nodes}", markup=False)

        self.ask(screen, start, "start preheat job")

    async def _act(self, image: str, action: str, everywhere: bool) -> None:
        if everywhere:
            done = await self.dashboard.first_api.act_on_image_everywhere(image, action)
        else:
            done = await self.dashboard.api.act_on_image(image, action)
        self.app.notify(done.text, markup=False)
        self.dashboard.poller.poll_now()
