"""The images in the cache: pin, evict, preheat."""

from __future__ import annotations

from math import inf
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import ImageStatus
from eagle_tui import text
from eagle_tui.app import SearchPage
from eagle_tui.dialogs import Confirm, InputDialog
from eagle_tui.pages.blobs import BlobsPage, pinned
from eagle_tui.pages.preheat import NODES_FIELD, start_job
from eagle_tui.text import DASH, Line, Style
from eagle_tui.widgets import Column, VirtualTable


def _image(row: ImageStatus, cells: int) -> str:
    return text.image_name(row.image, cells)


def _layers(row: ImageStatus, _: int) -> Line:
    style = Style.TEXT if row.have_layers == row.layers else Style.WARN
    return style(f"{row.have_layers}/{row.layers}")


def _nodes(row: ImageStatus, _: int) -> str:
    return DASH if row.nodes is None else f"{row.nodes:,}"


def _last_pull(row: ImageStatus, _: int) -> Line:
    age_s = row.last_pulled_s
    return Style.MUTED("never" if age_s is None else f"{text.roughly(age_s)} ago")


def _recency(row: ImageStatus) -> float:
    return -inf if row.last_pulled_s is None else -row.last_pulled_s


COLUMNS: list[Column[ImageStatus]] = [
    Column("image", 24, _image, lambda row: row.image, grows=1),
    Column("layers", 7, _layers, lambda row: row.have_layers / max(1, row.layers), right=True),
    Column("size", 9, lambda row, _: text.size(row.size), lambda row: row.size, right=True),
    Column("nodes", 6, _nodes, lambda row: row.nodes or 0, right=True),
    Column("last pull", 13, _last_pull, _recency, right=True, drop=1),
    Column("pinned", 8, pinned, lambda row: not row.pinned),
]


class ImagesPage(SearchPage[ImageStatus]):
    """One table; Enter shows the blobs of an image."""

    DOCUMENTS = ("images",)
    CHANGES = ("pin", "evict", "preheat")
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
        yield self.search_field("image")
        yield VirtualTable[ImageStatus]("images", lambda row: row.image, "no images in the cache")

    def show(self) -> None:
        rows = self.matching(self.node.images, lambda row: [row.image])
        total = text.count(len(self.node.images), "image")
        self.show_rows(COLUMNS, rows, f"{len(rows):,} of {total}" if self.search else total)

    def action_open(self) -> None:
        self.app.query_one(BlobsPage).search_for(self.row.image, back="images")

    def action_describe(self) -> None:
        self.request("ask all nodes", self._show_holders(self.row.image))

    def action_pin(self, everywhere: bool = False) -> None:
        action = "unpin" if self.row.pinned else "pin"
        self.request(f"{action} image", self._act(self.row.image, action, everywhere))

    def action_evict(self, everywhere: bool = False) -> None:
        row = self.row
        dialog = Confirm(
            "Evict this image on all nodes?" if everywhere else "Evict this image?",
            f"{row.image}\n{text.size(row.have_bytes)} in the cache of this node\n\n"
            "Blobs that other images need stay. The next pull downloads the others again.",
            yes="Evict",
        )
        self.ask(dialog, "evict image", lambda _: self._act(row.image, "evict", everywhere))

    def action_preheat(self) -> None:
        image, note = self.row.image, "They download the image."
        dialog = InputDialog(f"Preheat {image}", NODES_FIELD, note=note, yes="Start")
        self.ask(dialog, "start preheat job", lambda answers: start_job(self.node, image, *answers))

    async def _act(self, image: str, action: str, everywhere: bool) -> str:
        if everywhere:
            return (await self.dashboard.first.api.act_on_image_everywhere(image, action)).text
        return (await self.node.api.act_on_image(image, action)).text

    async def _show_holders(self, image: str) -> None:
        found, missing = await self.dashboard.first.api.images_everywhere(image)
        holders = [
            (node, f"{row.have_layers}/{row.layers} layers{', pinned' if row.pinned else ''}")
            for node, answer in found.items()
            for row in answer.images
            if row.image == image
        ]
        if self.dashboard.page is self:  # the slowest node may have taken a while
            self.show_details(image, [*holders, ("no answer", missing)] if missing else holders)
