"""The images and their layers in the cache: pin, evict, verify, preheat."""

from __future__ import annotations

from math import inf
from typing import ClassVar, cast

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import BlobStatus, ImageStatus
from eagle_tui import text
from eagle_tui.app import SearchPage
from eagle_tui.dialogs import Confirm, InputDialog
from eagle_tui.pages.preheat import NODES_FIELD, image_cell, start_job
from eagle_tui.text import DASH, Line, Style, line
from eagle_tui.widgets import Column, VirtualTable, number_column


def _pinned(row: BlobStatus | ImageStatus, _: int) -> Line:
    return Style.ACCENT("⚑ pinned") if row.pinned else ()


def _digest(row: BlobStatus, cells: int) -> Line:
    return Style.MUTED(row.digest if cells >= len(row.digest) else text.short_digest(row.digest))


def _state(row: BlobStatus, cells: int) -> Line:
    if row.complete:
        return Style.GOOD("● ") + Style.MUTED("complete")
    return text.progress(row.have_bytes / max(1, row.size), cells, Style.PEERS)


class LayersPage(SearchPage[BlobStatus]):
    """All blobs: layers, and the configurations of images and files of models.

    The node filters and sorts, because the dashboard has only one page of them.
    """

    TITLE = "Layers"
    IS_DETAIL = True
    DOCUMENTS = ("blobs",)
    CHANGES = ("pin", "evict", "verify")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("p", "pin", "Pin"),
        Binding("e", "evict", "Evict"),
        Binding("v", "verify", "Verify"),
        Binding("y", "copy", "Copy digest"),
    ]

    def compose(self) -> ComposeResult:
        """A search field above the table of blobs."""
        yield self.search_field("image or digest")
        yield VirtualTable[BlobStatus]("layers and files", lambda row: row.digest, "")

    def show(self) -> None:
        """Show the blobs that the node has sent, and say if it has more."""
        columns: list[Column[BlobStatus]] = [
            Column("image", 24, self._image, lambda row: row.image, grows=3),
            Column("digest", 12, _digest, lambda row: row.digest, grows=1, max_cells=71),
            number_column("size", 10, lambda row: row.size, text.size),
            Column("state", 13, _state, grows=1, max_cells=24, drop=2),
            Column("pinned", 9, _pinned),
        ]
        page = self.node.blobs
        search = f" with {self.node.blob_search!r}" if self.node.blob_search else ""
        total = f"{text.count(page.total, 'layer')}{search}, {text.size(page.total_bytes)}"
        if self.node.blob_search != self.search:
            total += ": the node has yet to answer the new search"
        elif len(page.blobs) < page.total:
            total += f": first {len(page.blobs):,} shown, search for others"
        self.table.empty_text = "no layer found" if search else "the cache is empty"
        self.show_rows(columns, page.blobs, total)

    def on_input_changed(self) -> None:
        """Poll with the new search. The node filters, because it sends only the first blobs."""
        self.dashboard.wanted.blob_search = self.search
        self.node.poll_now()

    def on_virtual_table_sorted(self) -> None:
        """Poll with the new order. The node sorts, because it sends only the first blobs."""
        sign = "-" if self.table.is_descending else ""
        self.dashboard.wanted.blob_sort = f"{sign}{self.table.sorted_by}"
        self.node.poll_now()

    def action_open(self) -> None:
        """Show the current blob's images, full digest and state in a dialog."""
        row = self.row
        size = text.size(self.row.size)
        state = "complete" if row.complete else f"{text.size(row.have_bytes)} of {size}"
        facts = [
            ("image", "\n".join(row.images) or "not known"),
            ("digest", row.digest),
            ("size", f"{size} ({row.size:,} bytes)"),
            ("state", f"{state}, in the {row.source}"),
            ("pinned", "yes: it is never evicted" if row.pinned else "no"),
        ]
        self.show_details("layer", facts)

    def action_pin(self) -> None:
        """Pin the current blob, or unpin it if it is pinned."""
        action = "unpin" if self.row.pinned else "pin"
        self.request(f"{action} layer", self._act(self.row, action))

    def action_verify(self) -> None:
        """Let the node hash the current blob; a notification shows the result."""
        self.notify(f"reading {text.size(self.row.size)} of {text.short_digest(self.row.digest)}")
        self.request("verify layer", self._act(self.row, "verify"))

    def action_evict(self) -> None:
        """Evict the current blob after a confirmation."""
        row = self.row
        images = "\n".join(self.row.images)
        dialog = Confirm(
            "Evict this layer?",
            f"{images}\n{text.short_digest(row.digest)}, {text.size(row.size)}\n\n"
            "The next pull that needs it downloads it again.",
            yes="Evict",
        )
        self.ask(dialog, "evict layer", lambda _: self._act(row, "evict"))

    async def _act(self, row: BlobStatus, action: str) -> str:
        return (await self.node.api.act(row.digest, action)).text

    def _image(self, row: BlobStatus, cells: int) -> Line:
        """The image that matches the search, and the number of others: ``app:1.2 +1``."""
        if not row.images:
            return Style.MUTED(DASH)
        search = self.node.blob_search
        image = next((each for each in row.images if search in each), row.images[0])
        more = f" +{len(row.images) - 1}" if len(row.images) > 1 else ""
        return line(text.image_name(image, cells - len(more)), Style.MUTED(more))


def _layers(row: ImageStatus, _: int) -> Line:
    style = Style.TEXT if row.have_layers == row.layers else Style.WARN
    return style(f"{row.have_layers}/{row.layers}")


def _last_pull(row: ImageStatus, _: int) -> Line:
    age_s = row.last_pulled_s
    return Style.MUTED("never" if age_s is None else f"{text.roughly(age_s)} ago")


def _recency(row: ImageStatus) -> float:
    return -inf if row.last_pulled_s is None else -row.last_pulled_s


_IMAGE_COLUMNS: list[Column[ImageStatus]] = [
    Column("image", 24, image_cell, lambda row: row.image, grows=1),
    Column("layers", 7, _layers, lambda row: row.have_layers / max(1, row.layers), right=True),
    number_column("size", 10, lambda row: row.size, text.size),
    number_column("nodes", 6, lambda row: row.nodes, lambda n: DASH if n is None else f"{n:,}"),
    Column("last pull", 11, _last_pull, _recency, right=True, drop=1),
    Column("pinned", 9, _pinned, lambda row: not row.pinned),
]


class ImagesPage(SearchPage[ImageStatus]):
    """One table; Enter shows the layers of an image."""

    TITLE = "Images"
    DOCUMENTS = ("images",)
    CHANGES = ("pin", "evict", "preheat")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("p", "pin", "Pin"),
        Binding("P", "pin(True)", "Pin on all nodes", show=False),
        Binding("e", "evict", "Evict"),
        Binding("E", "evict(True)", "Evict on all nodes", show=False),
        Binding("n", "preheat", "Preheat"),
        Binding("J", "app.page('preheat')", "Jobs"),
        Binding("d", "describe", "Nodes"),
        Binding("L", "layers('')", "All layers", show=False),
        Binding("y", "copy", "Copy name", show=False),
    ]

    def compose(self) -> ComposeResult:
        """A search field above the table of images."""
        yield self.search_field("image")
        yield VirtualTable[ImageStatus](
            "images",
            lambda row: row.image,
            "no image in the cache: pull one, or press J and n to preheat one",
        )

    def show(self) -> None:
        """Show the cached images whose name matches the search."""
        rows = self.matching(self.node.images, lambda row: [row.image])
        total = text.count(len(self.node.images), "image")
        self.show_rows(
            _IMAGE_COLUMNS,
            rows,
            f"{len(rows):,} of {total}" if self.search else f"enter: layers · {total}",
        )

    async def action_open(self) -> None:
        """Show the layers of the current image."""
        await self.action_layers(self.row.image)

    async def action_layers(self, search: str) -> None:
        """Show the layers that match ``search``."""
        await cast("LayersPage", self.dashboard.pages["layers"]).search_for(search)

    def action_describe(self) -> None:
        """Ask all nodes what they have of the current image, and show their answers."""
        self.request("ask all nodes", self._show_holders(self.row.image))

    def action_pin(self, everywhere: bool = False) -> None:
        """Pin the current image, or unpin it if it is pinned here; ``everywhere``: on all nodes."""
        action = "unpin" if self.row.pinned else "pin"
        self.request(f"{action} image", self._act(self.row.image, action, everywhere))

    def action_evict(self, everywhere: bool = False) -> None:
        """Evict the current image after a confirmation; ``everywhere``: on all nodes."""
        row = self.row
        dialog = Confirm(
            "Evict this image on all nodes?" if everywhere else "Evict this image?",
            f"{row.image}\n{text.size(row.have_bytes)} in the cache of this node\n\n"
            "Layers that other images need stay. The next pull downloads the others again.",
            yes="Evict",
        )
        self.ask(dialog, "evict image", lambda _: self._act(row.image, "evict", everywhere))

    def action_preheat(self) -> None:
        """Ask which nodes should get the current image, and start a job."""
        image = self.row.image
        note = "They download the image."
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
