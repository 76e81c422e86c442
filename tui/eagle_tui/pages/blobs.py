"""The blobs in the cache: pin, evict, verify."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import BlobStatus
from eagle_tui.app import SearchPage
from eagle_tui.dialogs import Confirm
from eagle_tui.node_state import NodeState
from eagle_tui.text import (
    DASH,
    Line,
    Style,
    count,
    fit,
    image_name,
    line,
    percent,
    progress,
    short_digest,
    size,
)
from eagle_tui.widgets import Column, VirtualTable, set_titles


def columns(text: str = "") -> list[Column[BlobStatus]]:
    """The table's columns. A blob is shown with the image that matches ``text``."""
    return [
        Column(
            "image",
            24,
            lambda row, cells: _image(row, text, cells),
            sort=lambda row: row.image,
            grows=3,
        ),
        Column("digest", 12, _digest, sort=lambda row: row.digest, grows=1, max_cells=71),
        Column(
            "size", 10, lambda row, _: line(size(row.size)), sort=lambda row: row.size, right=True
        ),
        Column("state", 12, _state, grows=1, max_cells=24, drop=2),
        Column("pinned", 8, _pinned),
    ]


def details(row: BlobStatus) -> list[tuple[str, str]]:
    state = "complete" if row.complete else f"{size(row.have_bytes)} of {size(row.size)}"
    return [
        ("image", "\n".join(images(row)) or "not known"),
        ("digest", row.digest),
        ("size", f"{size(row.size)} ({row.size:,} bytes)"),
        ("state", f"{state}, in the {'cache' if row.source == 'cache' else row.source}"),
        ("pinned", "yes: it is never evicted" if row.pinned else "no"),
    ]


def subtitle(model: NodeState, text: str) -> str:
    """The number and size of the blobs."""
    if (refusal := model.refused.get("blobs")) is not None:
        return refusal
    blobs = model.blobs
    found = f" with {text!r}" if text else ""
    total = f"{count(blobs.total, 'blob')}{found}, {size(blobs.total_bytes)}"
    if len(blobs.blobs) < blobs.total:
        return f"{total}: first {len(blobs.blobs):,} shown, search for others"
    return total


def images(row: BlobStatus) -> tuple[str, ...]:
    """The images that it belongs to, the latest first."""
    return row.images or ((row.image,) if row.image else ())


def _image(row: BlobStatus, text: str, cells: int) -> Line:
    """One image, and how many others there are: ``app:1.2 +1``."""
    known = images(row)
    if not known:
        return line((DASH, Style.MUTED))
    found = next((each for each in known if text in each), known[0])
    more = f" +{len(known) - 1}" if len(known) > 1 else ""
    return line(image_name(found, cells - len(more)), (more, Style.MUTED))


def _digest(row: BlobStatus, cells: int) -> Line:
    digest = row.digest if cells >= len(row.digest) else short_digest(row.digest)
    return line((digest, Style.MUTED))


def _state(row: BlobStatus, cells: int) -> Line:
    if row.complete:
        return line(("● ", Style.GOOD), ("complete", Style.MUTED))
    share = row.have_bytes / row.size if row.size else 0.0
    return (
        *progress(share, max(1, cells - 6), Style.PEERS),
        *fit(line(percent(share)), 6, right=True),
    )


def _pinned(row: BlobStatus, _: int) -> Line:
    return line(("⚑ pinned", Style.ACCENT)) if row.pinned else line((DASH, Style.FAINT))


class BlobsPage(SearchPage):
    """The node filters and sorts, because the dashboard has only one page of the blobs."""

    TITLE: ClassVar[str] = "Blobs"
    DOCUMENTS: ClassVar[tuple[str, ...]] = ("blobs",)
    PLACEHOLDER: ClassVar[str] = "search: image or digest"
    CHANGES: ClassVar[tuple[str, ...]] = ("pin", "evict", "verify")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("p", "pin", "Pin"),
        Binding("e", "evict", "Evict"),
        Binding("v", "verify", "Verify"),
        Binding("y", "copy", "Copy digest"),
    ]

    def compose(self) -> ComposeResult:
        yield self.search_line()
        yield VirtualTable[BlobStatus](
            columns(),
            key=lambda row: row.digest,
            empty_text="the cache is empty",
            sorts=False,
            title="blobs",
            id="blobs-table",
        )

    def show(self, model: NodeState, now: float) -> None:
        table = self.table
        table.empty_text = "no blob found" if self.text else "the cache is empty"
        table.use_columns(columns(self.text))
        table.show_rows(model.blobs.blobs)
        set_titles(table, subtitle=subtitle(model, self.text))

    def searched(self) -> None:
        """The node searches."""
        self.dashboard.poller.blob_text = self.text
        self.dashboard.poller.poll_now()

    def on_virtual_table_ordered(self, event: VirtualTable.Ordered) -> None:
        """The node sorts."""
        order = event.table.order
        sort = order.column or "recency"
        self.dashboard.poller.blob_sort = f"-{sort}" if order.down else sort
        self.dashboard.poller.poll_now()

    def on_virtual_table_chosen(self, _: VirtualTable.Chosen) -> None:
        if (row := self.table.current) is not None:
            self.show_details("blob", details(row))

    def action_pin(self) -> None:
        """Toggle the pin."""
        if (row := self.table.current) is not None:
            action = "unpin" if row.pinned else "pin"
            self.dashboard.work(self._act(row.digest, action), f"{action} blob")

    def action_verify(self) -> None:
        if (row := self.table.current) is not None:
            self.app.notify(f"reading {size(row.size)} of {short_digest(row.digest)}")
            self.dashboard.work(self._act(row.digest, "verify"), "verify blob")

    def action_evict(self) -> None:
        if (row := self.table.current) is None:
            return
        name = "\n".join(images(row))
        question = Confirm(
            "Evict this blob?",
            f"{name}\n{short_digest(row.digest)}, {size(row.size)}\n\n"
            "The next pull that needs it downloads it again.",
            yes="Evict",
        )

        async def evict(_: bool) -> None:
            await self._act(row.digest, "evict")

        self.ask(question, evict, "evict blob")

    async def _act(self, digest: str, action: str) -> None:
        done = await self.dashboard.api.act(digest, action)
        self.app.notify(done.text or f"{action}: done", markup=False)
        self.dashboard.poller.poll_now()
