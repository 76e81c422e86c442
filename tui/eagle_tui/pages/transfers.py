"""Downloads and uploads: a row for each blob, and the peers of one."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from math import inf
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import PeerRate, TransferStatus
from eagle_tui import text
from eagle_tui.app import SearchPage
from eagle_tui.node_state import NodeState
from eagle_tui.text import DASH, Line, Style, fit, join, line, spread, width
from eagle_tui.widgets import Canvas, Column, VirtualTable, number_column, set_title

_GLYPHS = {"waiting": Style.WARN("◌"), "verifying": Style.ACCENT("≈"), "sending": Style.GOOD("↑")}
_LEGEND = "↓ download ↑ upload ≈ verify ◌ wait"


def summary_line(node: NodeState, row: TransferStatus, cells: int) -> Line:
    """One line for the node page."""
    rate = node.rate(row.upload_rate if row.state == "sending" else row.download_rate)
    figures = [
        _progress(row, 22 if cells >= 90 else 14),
        fit(line(rate), 12, right=True),
        fit(_from(row, 9), 9) if cells >= 70 else (),
        fit(line(node.if_fresh(text.roughly(row.eta_s))), 9, right=True) if cells >= 60 else (),
    ]
    image = _image(row, max(8, cells - width(join(figures)) - 4))
    return spread(line(_state(row, 1), " ", image), join(figures), cells)


def tree(node: NodeState, row: TransferStatus, cells: int, rows: int) -> list[Line]:
    """Sources on the left, this node in the middle, receivers on the right."""
    side = max(18, min(44, (cells - 24) // 2))

    def peer(each: PeerRate, arrow: str) -> Line:
        rate = Style.PEERS(f" {arrow} ") + Style.MUTED(node.rate(each.rate))
        return line(node.name_of(each.node or each.address, max(8, side - width(rate) - 1)), rate)

    left = [peer(each, "↓") for each in row.sources]
    if row.state == "sending":
        left = [Style.CACHE("this node's cache")]
    elif row.source == "registry":
        left.insert(0, Style.REGISTRY("the registry"))
    right = [peer(each, "↑") for each in row.receivers] or [Style.MUTED("no other node")]
    left = text.at_most(left or [Style.WARN("no source now")], rows)
    right = text.at_most(right, rows)
    name = node.name_of(node.id)
    name = name if 0 < len(name) <= max(9, cells - 2 * side - 15) else "this node"
    here = Style.STRONG(name) + _style(row)(f" {text.percent(_share(row))} ")
    trunk = Style.MUTED("─▶ ") + here + Style.MUTED("─")
    return [
        line(
            fit(source or (), side, right=True),
            Style.MUTED(f" {_branch(y, len(left), '┬┤┘')}"),
            " " * width(trunk) if y else trunk,
            Style.MUTED(f"{_branch(y, len(right), '┬├└')}▶ ") + receiver if receiver else (),
        )
        for y, (source, receiver) in enumerate(zip_longest(left, right))
    ]


def _branch(y: int, branches: int, first_middle_last: str) -> str:
    """The box-drawing character of branch ``y``."""
    if y >= branches:
        return " "
    position = 0 if y == 0 else 1 if y < branches - 1 else 2
    return "─" if branches == 1 else first_middle_last[position]


def _share(row: TransferStatus) -> float | None:
    """The downloaded fraction; None if the size is not known."""
    if row.size is None:
        return None
    return min(1.0, row.have_bytes / row.size) if row.size else 1.0


def _style(row: TransferStatus) -> Style:
    """The style of the transfer's source."""
    if row.state == "sending":
        return Style.CACHE
    return Style.REGISTRY if row.source == "registry" else Style.PEERS


def _state(row: TransferStatus, _: int) -> Line:
    return _style(row)("↓") if row.state == "fetching" else _GLYPHS.get(row.state, Style.WARN("?"))


def _image(row: TransferStatus, cells: int) -> Line:
    return line(text.image_name(row.image, cells)) or _digest(row, cells)


def _digest(row: TransferStatus, _: int) -> Line:
    return Style.MUTED(text.short_digest(row.digest))


def _progress(row: TransferStatus, cells: int) -> Line:
    share = _share(row)
    return Style.MUTED(row.state) if share is None else text.progress(share, cells, _style(row))


def _from(row: TransferStatus, _: int) -> Line:
    if row.state == "sending":
        return Style.CACHE("cache")
    if row.source == "registry":
        return Style.REGISTRY("registry")
    return Style.PEERS(text.count(len(row.sources), "node")) if row.sources else Style.MUTED(DASH)


def _to(row: TransferStatus, _: int) -> Line:
    return Style.PEERS(text.count(len(row.receivers), "node") if row.receivers else DASH)


def _columns(node: NodeState) -> list[Column[TransferStatus]]:
    def eta(row: TransferStatus, _: int) -> str:
        return node.if_fresh(text.roughly(row.eta_s))

    return [
        Column("", 1, _state, lambda row: row.state),
        Column("image", 20, _image, lambda row: (row.image, row.digest), grows=3, max_cells=70),
        Column("digest", 12, _digest, lambda row: row.digest, drop=6),
        Column("progress", 14, _progress, lambda row: _share(row) or 0, grows=2, max_cells=44),
        number_column("size", 10, lambda row: row.size, text.size, drop=4),
        number_column("in", 12, lambda row: row.download_rate, node.rate),
        number_column("out", 12, lambda row: row.upload_rate, node.rate, drop=2),
        Column("from", 10, _from, lambda row: len(row.sources), drop=3),
        Column("to", 9, _to, lambda row: len(row.receivers), drop=5),
        Column("left", 9, eta, lambda r: inf if r.eta_s is None else r.eta_s, right=True, drop=1),
    ]


class TransfersPage(SearchPage[TransferStatus]):
    """The table, and below it the peers of the blob under the cursor."""

    TITLE = "Transfers"
    IS_DETAIL = True
    DOCUMENTS = ("transfers",)
    BINDINGS: ClassVar[list[BindingType]] = [Binding("y", "copy", "Copy digest")]

    def compose(self) -> ComposeResult:
        """A search field, the table of transfers, and a panel with the peers of the current one."""
        yield self.search_field("image or digest")
        yield VirtualTable[TransferStatus]("transfers", lambda r: r.digest, "no active transfers")
        yield Canvas(self._tree, "peers", "tree")

    def show(self) -> None:
        """Show the transfers that match the search, and name the current one above its peers."""
        rows = self.matching(self.node.transfers.values(), lambda row: (row.image, row.digest))
        total = text.count(len(self.node.transfers), "transfer")
        subtitle = f"{len(rows):,} of {total}" if self.search else f"{_LEGEND} · {total}"
        self.show_rows(_columns(self.node), rows, subtitle)
        panel = self.query_one(Canvas)
        panel.display = bool(rows)
        title = "peers"
        if row := self.table.current:
            image = text.image_name(row.image, max(8, panel.size.width - 13))
            title = f"{image} {text.short_digest(row.digest)}".lstrip()
        set_title(panel, title)

    def on_virtual_table_moved(self) -> None:
        """Show the peers of the transfer that is now under the cursor."""
        self.show()

    def action_open(self) -> None:
        """Show the current transfer's progress, sources and receivers in a dialog."""
        row = self.row
        node = self.node
        source = {"registry": "the registry", "peers": "peers"}.get(row.source, DASH)
        received = f"{text.size(row.have_bytes)} of {text.size(row.size)}"
        facts = [
            ("image", row.image or DASH),
            ("digest", row.digest),
            ("state", row.state),
            ("complete", f"{received} ({text.percent(_share(row))})"),
            ("in", f"{node.rate(row.download_rate)} from {source}"),
            ("time left", node.if_fresh(text.roughly(row.eta_s))),
            ("started", f"{text.span(row.age_s)} ago" if row.age_s else DASH),
            ("from", self._listed(row.sources) or source),
            ("to", self._listed(row.receivers) or "no other node"),
        ]
        self.show_details("transfer", facts)

    def _listed(self, peers: Sequence[PeerRate]) -> str:
        return "\n".join(
            self.node.name_of(each.node or each.address)
            + (f", {text.rate(each.rate)}" if self.node.is_fresh else "")
            for each in peers
        )

    def _tree(self, cells: int, rows: int) -> list[Line]:
        row = self.table.current
        return tree(self.node, row, cells, rows) if row else []
