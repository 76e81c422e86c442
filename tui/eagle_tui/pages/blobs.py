"""The blobs in the cache: pin, evict, verify."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import BlobStatus, ImageStatus
from eagle_tui import text
from eagle_tui.app import SearchPage
from eagle_tui.dialogs import Confirm
from eagle_tui.text import DASH, Line, Style, line
from eagle_tui.widgets import Column, VirtualTable


def pinned(row: BlobStatus | ImageStatus, _: int) -> Line:
    return Style.ACCENT("⚑ pinned") if row.pinned else Style.FAINT(DASH)


def _digest(row: BlobStatus, cells: int) -> Line:
    return Style.MUTED(row.digest if cells >= len(row.digest) else text.short_digest(row.digest))


def _state(row: BlobStatus, cells: int) -> Line:
    if row.complete:
        return Style.GOOD("● ") + Style.MUTED("complete")
    return text.progress(row.have_bytes / max(1, row.size), cells, Style.PEERS)


class BlobsPage(SearchPage[BlobStatus]):
    """The node filters and sorts, because the dashboard has only one page of the blobs."""

    DOCUMENTS = ("blobs",)
    CHANGES = ("pin", "evict", "verify")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("p", "pin", "Pin"),
        Binding("e", "evict", "Evict"),
        Binding("v", "verify", "Verify"),
        Binding("y", "copy", "Copy digest"),
    ]

    def compose(self) -> ComposeResult:
        yield self.search_field("image or digest")
        yield VirtualTable[BlobStatus]("blobs", lambda row: row.digest, "")

    def show(self) -> None:
        columns: list[Column[BlobStatus]] = [
            Column("image", 24, self._image, lambda row: row.image, grows=3),
            Column("digest", 12, _digest, lambda row: row.digest, grows=1, max_cells=71),
            Column(
                "size", 10, lambda row, _: text.size(row.size), lambda row: row.size, right=True
            ),
            Column("state", 12, _state, grows=1, max_cells=24, drop=2),
            Column("pinned", 8, pinned),
        ]
        page, search = self.node.blobs, f" with {self.search!r}" if self.search else ""
        total = f"{text.count(page.total, 'blob')}{search}, {text.size(page.total_bytes)}"
        if len(page.blobs) < page.total:
            total += f": first {len(page.blobs):,} shown, search for others"
        self.table.empty_text = "no blob found" if search else "the cache is empty"
        self.show_rows(columns, page.blobs, total)

    def on_input_changed(self) -> None:
        self.dashboard.wanted.blob_search = self.search
        self.node.poll_now()

    def on_virtual_table_sorted(self) -> None:
        sign = "-" if self.table.is_descending else ""
        self.dashboard.wanted.blob_sort = f"{sign}{self.table.sorted_by}"
        self.node.poll_now()

    def action_open(self) -> None:
        row, size = self.row, text.size(self.row.size)
        state = "complete" if row.complete else f"{text.size(row.have_bytes)} of {size}"
        facts = [
            ("image", "\n".join(row.images) or "not known"),
            ("digest", row.digest),
            ("size", f"{size} ({row.size:,} bytes)"),
            ("state", f"{state}, in the {row.source}"),
            ("pinned", "yes: it is never evicted" if row.pinned else "no"),
        ]
        self.show_details("blob", facts)

    def action_pin(self) -> None:
        action = "unpin" if self.row.pinned else "pin"
        self.request(f"{action} blob", self._act(self.row, action))

    def action_verify(self) -> None:
        self.notify(f"reading {text.size(self.row.size)} of {text.short_digest(self.row.digest)}")
        self.request("verify blob", self._act(self.row, "verify"))

    def action_evict(self) -> None:
        row, images = self.row, "\n".join(self.row.images)
        dialog = Confirm(
            "Evict this blob?",
            f"{images}\n{text.short_digest(row.digest)}, {text.size(row.size)}\n\n"
            "The next pull that needs it downloads it again.",
            yes="Evict",
        )
        self.ask(dialog, "evict blob", lambda _: self._act(row, "evict"))

    async def _act(self, row: BlobStatus, action: str) -> str:
        return (await self.node.api.act(row.digest, action)).text

    def _image(self, row: BlobStatus, cells: int) -> Line:
        """The image that matches the search, and the number of others: ``app:1.2 +1``."""
        if not row.images:
            return Style.MUTED(DASH)
        search = self.dashboard.wanted.blob_search
        image = next((each for each in row.images if search in each), row.images[0])
        more = f" +{len(row.images) - 1}" if len(row.images) > 1 else ""
        return line(text.image_name(image, cells - len(more)), Style.MUTED(more))
