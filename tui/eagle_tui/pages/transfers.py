"""Downloads and uploads: a row for each blob, and the peers of one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import PeerRate, TransferStatus
from eagle_tui.app import SearchPage
from eagle_tui.node_state import NodeState
from eagle_tui.text import (
    DASH,
    EMPTY,
    Line,
    Style,
    count,
    fit,
    image_name,
    join,
    line,
    node_name,
    percent,
    progress,
    rate,
    roughly,
    short_digest,
    size,
    span,
    width,
)
from eagle_tui.widgets import Canvas, Column, VirtualTable, set_titles

_STATES = {
    "waiting": ("◌", Style.WARN),
    "fetching": ("↓", Style.PEERS),
    "verifying": ("≈", Style.ACCENT),
    "sending": ("↑", Style.GOOD),
}

LEGEND = "↓ download ↑ upload ≈ verify ◌ wait"
"""What the marks of states mean."""


def share(row: TransferStatus) -> float | None:
    """The downloaded fraction; None if the size is not known."""
    if row.size is None:
        return None
    return 1.0 if not row.size else min(1.0, row.have_bytes / row.size)


def style_of(row: TransferStatus) -> Style:
    """The style of the transfer's source."""
    if row.state == "sending":
        return Style.CACHE
    return Style.REGISTRY if row.source == "registry" else Style.PEERS


def columns(fresh: bool) -> list[Column[TransferStatus]]:
    """The table's columns; rates are dashes unless ``fresh``."""
    return [*_blob_columns(), *_flow_columns(fresh)]


def _blob_columns() -> list[Column[TransferStatus]]:
    return [
        Column("state", 1, _state, title="", sort=lambda row: row.state),
        Column(
            "image", 20, _image, sort=lambda row: (row.image, row.digest), grows=3, max_cells=70
        ),
        Column(
            "digest",
            12,
            lambda row, _: line((short_digest(row.digest), Style.MUTED)),
            sort=lambda row: row.digest,
            drop=6,
        ),
        Column(
            "progress", 14, _progress, sort=lambda row: share(row) or 0.0, grows=2, max_cells=44
        ),
        Column(
            "size",
            10,
            lambda row, _: line((size(row.size), Style.MUTED)),
            sort=lambda row: row.size or 0,
            right=True,
            drop=4,
        ),
    ]


def _flow_columns(fresh: bool) -> list[Column[TransferStatus]]:

    def speed(value: int) -> str:
        return rate(value) if fresh else DASH

    return [
        Column(
            "in",
            12,
            lambda row, _: line((speed(row.download_rate), Style.TEXT)),
            sort=lambda row: row.download_rate,
            right=True,
        ),
        Column(
            "out",
            12,
            lambda row, _: line((speed(row.upload_rate), Style.TEXT)),
            sort=lambda row: row.upload_rate,
            right=True,
            drop=2,
        ),
        Column("from", 9, lambda row, _: _from(row), sort=lambda row: len(row.sources), drop=3),
        Column(
            "to",
            9,
            lambda row, _: line((_nodes(row.receivers), Style.PEERS)),
            sort=lambda row: len(row.receivers),
            drop=5,
        ),
        Column(
            "eta",
            9,
            lambda row, _: line(roughly(row.eta_s) if fresh else DASH),
            title="ETA",
            sort=lambda row: row.eta_s if row.eta_s is not None else float("inf"),
            right=True,
            drop=1,
        ),
    ]


def summary_line(row: TransferStatus, cells: int, *, fresh: bool) -> Line:
    """One line for the node page."""
    rates = (
        rate(row.upload_rate if row.state == "sending" else row.download_rate) if fresh else DASH
    )
    tail = join(
        (
            _progress(row, 22 if cells >= 90 else 14),
            fit(line(rates), 12, right=True),
            fit(_from(row), 9) if cells >= 70 else EMPTY,
            fit(line(roughly(row.eta_s) if fresh else DASH), 9, right=True)
            if cells >= 60
            else EMPTY,
        )
    )
    head = join((_state(row, 1), _image(row, max(8, cells - width(tail) - 4))), gap=" ")
    return (*fit(head, max(0, cells - width(tail) - 1)), *line(" "), *tail)


def tree(
    row: TransferStatus | None, model: NodeState, now: float, cells: int, rows: int
) -> list[Line]:
    """Sources on the left, this node in the middle, those that download from it on the right."""
    if row is None:
        return [line(("No active transfers.", Style.MUTED))]
    fresh = model.is_fresh(now)
    side = max(18, min(44, (cells - 24) // 2))
    left = _sources(row, model, side, fresh)
    right = [_peer(each, model, side, fresh, arrow="↑") for each in row.receivers]
    right = right or [line(("no other node", Style.MUTED))]
    left, right = _cut(left, rows, side), _cut(right, rows, side)
    room = max(15, cells - 2 * side - 9)
    name = model.name_of(model.status.node.id) if model.status is not None else ""
    name = name if 0 < len(name) <= room - 6 else "this node"
    here = line(
        (name, Style.STRONG),
        (f" {percent(share(row))} ", style_of(row)),
    )
    return [
        _tree_row(left, right, y, here if y == 0 else fit(EMPTY, width(here)), side)
        for y in range(max(len(left), len(right)))
    ]


def tree_title(row: TransferStatus | None, cells: int) -> str:
    if row is None:
        return "peers"
    digest = short_digest(row.digest)
    image = image_name(row.image, max(8, cells - len(digest) - 1))
    return f"{image} {digest}" if image else digest


def details(row: TransferStatus, model: NodeState, now: float) -> list[tuple[str, str]]:
    fresh = model.is_fresh(now)

    def named(peers: Sequence[PeerRate], nobody: str) -> str:
        return (
            "\n".join(
                f"{model.name_of(each.node) if each.node else each.address}"
                + (f", {rate(each.rate)}" if fresh else "")
                for each in peers
            )
            or nobody
        )

    source = {"registry": "the registry", "peers": "peers"}.get(row.source, DASH)
    return [
        ("image", row.image or DASH),
        ("digest", row.digest),
        ("state", row.state),
        ("complete", f"{size(row.have_bytes)} of {size(row.size)} ({percent(share(row))})"),
        ("in", f"{rate(row.download_rate) if fresh else DASH} from {source}"),
        ("ETA", roughly(row.eta_s) if fresh else DASH),
        ("started", f"{span(row.age_s)} ago" if row.age_s else DASH),
        ("from", named(row.sources, source)),
        ("to", named(row.receivers, "no other node")),
    ]


def matches(row: TransferStatus, text: str) -> bool:
    """Whether a search for ``text`` finds it."""
    text = text.lower()
    return text in row.image.lower() or text in row.digest


def _state(row: TransferStatus, _: int) -> Line:
    glyph, style = _STATES.get(row.state, ("?", Style.WARN))
    return line((glyph, style_of(row) if row.state == "fetching" else style))


def _image(row: TransferStatus, cells: int) -> Line:
    if row.image:
        return line((image_name(row.image, cells), Style.TEXT))
    return line((short_digest(row.digest), Style.MUTED))


def _progress(row: TransferStatus, cells: int) -> Line:
    done = share(row)
    if done is None:
        return line((row.state, Style.MUTED))
    percentage = fit(line((percent(done), Style.TEXT)), 6, right=True)
    return (*progress(done, max(1, cells - 6), style_of(row)), *percentage)


def _from(row: TransferStatus) -> Line:
    if row.state == "sending":
        return line(("cache", Style.CACHE))
    if row.source == "registry":
        return line(("registry", Style.REGISTRY))
    if row.sources:
        return line((_nodes(row.sources), Style.PEERS))
    return line((DASH, Style.MUTED))


def _nodes(peers: Sequence[PeerRate]) -> str:
    return count(len(peers), "node") if peers else DASH


def _sources(row: TransferStatus, model: NodeState, cells: int, fresh: bool) -> list[Line]:
    if row.state == "sending":
        return [line(("this node's cache", Style.CACHE))]
    lines = [_peer(each, model, cells, fresh, arrow="↓") for each in row.sources]
    if row.source == "registry":
        lines.insert(0, line(("the registry", Style.REGISTRY)))
    return lines or [line(("no source now", Style.WARN))]


def _peer(peer: PeerRate, model: NodeState, cells: int, fresh: bool, *, arrow: str) -> Line:
    speed = line((f" {arrow} ", Style.PEERS), (rate(peer.rate) if fresh else DASH, Style.MUTED))
    known = model.name_of(peer.node) if peer.node else peer.address
    name = node_name(known, max(8, cells - width(speed) - 1))
    return (*line((name, Style.TEXT)), *speed)


def _cut(lines: list[Line], rows: int, cells: int) -> list[Line]:
    if len(lines) <= max(1, rows):
        return lines
    more = line((f"and {len(lines) - rows + 1} more", Style.MUTED))
    return [*lines[: max(0, rows - 1)], fit(more, min(cells, width(more)))]


def _tree_row(left: Sequence[Line], right: Sequence[Line], y: int, here: Line, side: int) -> Line:
    """Row ``y`` of the source and receiver trees, which meet in row 0."""
    into, out = _branch(y, len(left), "┬┤┘"), _branch(y, len(right), "┬├└")
    return (
        *fit(left[y] if y < len(left) else EMPTY, side, right=True),
        *line((" " + into + ("─▶ " if y == 0 else "   "), Style.MUTED)),
        *here,
        *line((("─" if y == 0 else " ") + out, Style.MUTED)),
        *line(("▶ " if y < len(right) else "  ", Style.MUTED)),
        *(right[y] if y < len(right) else EMPTY),
    )


def _branch(y: int, branches: int, first_middle_last: str) -> str:
    """The box-drawing character of branch ``y``."""
    if y >= branches:
        return " "
    if branches == 1:
        return "─"
    return first_middle_last[0 if y == 0 else 2 if y == branches - 1 else 1]


class TransfersPage(SearchPage):
    """The table, and below it the peers of the blob under the cursor."""

    TITLE: ClassVar[str] = "Transfers"
    DOCUMENTS: ClassVar[tuple[str, ...]] = ("transfers",)
    PLACEHOLDER: ClassVar[str] = "search: image or digest"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("y", "copy", "Copy digest")]

    def compose(self) -> ComposeResult:
        yield self.search_line()
        yield VirtualTable[TransferStatus](
            columns(fresh=True),
            key=lambda row: row.digest,
            empty_text="no active transfers",
            title="transfers",
            id="transfers-table",
        )
        yield Canvas(self._tree, id="tree", classes="panel")

    def show(self, model: NodeState, now: float) -> None:
        rows, text = model.transfers, self.text
        found = [row for row in rows if matches(row, text)] if text else rows
        table = self.table
        table.use_columns(columns(model.is_fresh(now)))
        table.show_rows(found)
        total = model.refused.get("transfers") or count(len(rows), "transfer")
        set_titles(
            table, subtitle=(f"{len(found):,} of {total}" if text else f"{LEGEND} · {total}")
        )
        self._show_tree()

    def on_virtual_table_moved(self, _: VirtualTable.Moved) -> None:
        self._show_tree()

    def on_virtual_table_chosen(self, _: VirtualTable.Chosen) -> None:
        if (row := self.table.current) is not None:
            self.show_details("transfer", details(row, self.dashboard.model, self.dashboard.now()))

    def _show_tree(self) -> None:
        tree = self.query_one("#tree", Canvas)
        set_titles(tree, title=tree_title(self.table.current, tree.size.width))
        tree.redraw()

    def _tree(self, cells: int, rows: int) -> list[Line]:
        model, now = self.dashboard.model, self.dashboard.now()
        return tree(self.table.current, model, now, cells, rows)
