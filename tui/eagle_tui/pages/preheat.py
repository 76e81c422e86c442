"""Preheat jobs: list, start, cancel."""

from __future__ import annotations

from collections import Counter
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.client import with_id
from eagle_node.api.schema import ImageStatus, PreheatJob, PreheatTarget
from eagle_node.common.errors import UsageError
from eagle_tui import text
from eagle_tui.app import TablePage
from eagle_tui.dialogs import Confirm, InputDialog
from eagle_tui.node_state import NodeState
from eagle_tui.text import DASH, Line, Style, fit, join, line, spread
from eagle_tui.widgets import Canvas, Column, VirtualTable, number_column

NODES_FIELD = ("nodes", "all", "all, seeders, node=host-b, zone=eu-1 or 20%")
_STATES = {
    "failed": ("✖", Style.BAD),
    "running": ("▶", Style.PEERS),
    "pending": ("◌", Style.WARN),
    "succeeded": ("✔", Style.GOOD),
    "cancelled": ("○", Style.MUTED),
}
"""Glyph and style of each state, in the order in which a job's nodes are listed."""
_UNKNOWN = ("?", Style.WARN)


async def start_job(node: NodeState, image: str, nodes: str, platform: str = "") -> str:
    """Start a job with the answers of a dialog. Returns the text of the notification.

    Raises `UsageError` for an empty ``image``, and the errors of `ApiClient`.
    """
    if not image:
        raise UsageError("an image is needed, such as nginx:latest")
    nodes = with_id(nodes or "all", node.names)
    job = await node.api.preheat(image, nodes=nodes, platform=platform)
    return f"job {job.id}: {job.image} to {job.nodes}"


def image_cell(row: ImageStatus | PreheatJob, cells: int) -> str:
    """The image of ``row``, shortened to a column of ``cells`` cells."""
    return text.image_name(row.image, cells)


def _marked(state: str, label: str) -> Line:
    glyph, style = _STATES.get(state, _UNKNOWN)
    return line(style(f"{glyph} "), label)


def _nodes(job: PreheatJob, _: int) -> Line:
    done = sum(target.state == "succeeded" for target in job.targets)
    counted = f"{done:,}/{len(job.targets):,}" if job.targets else DASH
    return line(counted, Style.MUTED(f" {job.nodes}"))


def _progress(job: PreheatJob, cells: int) -> Line:
    """The share of the image that the targets hold, on average."""
    if job.state == "succeeded":
        return text.progress(1.0, cells, Style.GOOD)
    if not job.targets or not job.size_bytes:
        return Style.MUTED(DASH)
    share = sum(_share(job, target) for target in job.targets) / len(job.targets)
    return text.progress(share, cells, _STATES.get(job.state, _UNKNOWN)[1])


def _share(job: PreheatJob, target: PreheatTarget) -> float:
    return min(1.0, target.have_bytes / job.size_bytes) if job.size_bytes else 0.0


def _started(job: PreheatJob, _: int) -> Line:
    return Style.MUTED(job.created_at[:16].replace("T", " "))


COLUMNS: list[Column[PreheatJob]] = [
    Column("job", 5, lambda job, _: Style.MUTED(str(job.id)), lambda job: job.id, right=True),
    Column("state", 12, lambda job, _: _marked(job.state, job.state), lambda job: job.state),
    Column("image", 20, image_cell, lambda job: job.image, grows=3),
    Column("nodes", 14, _nodes, lambda job: len(job.targets), grows=1, max_cells=24),
    Column("progress", 14, _progress, grows=2, max_cells=44),
    number_column("size", 10, lambda job: job.size_bytes or None, text.size, drop=2),
    Column("started (UTC)", 17, _started, lambda job: job.created_at, drop=1),
]


class PreheatPage(TablePage[PreheatJob]):
    """The jobs, and below them the nodes of the one under the cursor."""

    TITLE = "Preheat jobs"
    IS_DETAIL = True
    DOCUMENTS = ("preheat",)
    CHANGES = ("new", "cancel")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("n", "new", "New job"),
        Binding("x", "cancel", "Cancel"),
    ]

    def compose(self) -> ComposeResult:
        """The table of jobs, above a panel with the nodes of the current job."""
        yield VirtualTable[PreheatJob]("preheat jobs", lambda j: str(j.id), "no jobs yet: press n")
        yield Canvas(self._targets_panel, "nodes", "job")

    def show(self) -> None:
        """Show all jobs, the newest first."""
        rows = sorted(self.node.jobs.values(), key=lambda job: -job.id)
        self.query_one(Canvas).display = bool(rows)
        self.show_rows(COLUMNS, rows, text.count(len(rows), "job"))

    def on_virtual_table_moved(self) -> None:
        """Show the nodes of the job that is now under the cursor."""
        self.query_one(Canvas).redraw()

    def action_open(self) -> None:
        """Show the current job and the progress of each of its nodes in a dialog."""
        job = self.row
        facts = [
            ("job", f"{job.id}, {job.state}"),
            ("image", job.image),
            ("digest", job.digest or "not resolved yet"),
            ("nodes", f"{job.nodes}: {text.count(len(job.targets), 'node')}"),
            ("platform", job.platform or "that of the node that was asked"),
            ("size", text.size(job.size_bytes)),
            ("started (UTC)", job.created_at[:19].replace("T", " ")),
            ("changed (UTC)", job.updated_at[:19].replace("T", " ")),
            *([("now", job.waiting)] if job.waiting else []),
            *([("error", job.error)] if job.error else []),
        ]
        for each in self._targets(job):
            held = f"{each.state}, {text.size(each.have_bytes)}"
            facts.append((self.node.name_of(each.node), f"{each.address}: {each.error or held}"))
        self.show_details("preheat job", facts)

    def action_new(self) -> None:
        """Ask for image, nodes and platform, and start a job."""
        dialog = InputDialog(
            "New preheat job",
            ("image", "", "docker.io/library/nginx:latest"),
            NODES_FIELD,
            ("platform", "", "linux/amd64, or all; empty: that of this node"),
            note="The nodes download the image into their caches.",
            yes="Start",
        )
        self.ask(dialog, "start preheat job", lambda answers: start_job(self.node, *answers))

    def action_cancel(self) -> None:
        """Cancel the current job after a confirmation. Nothing happens if it has ended."""
        job = self.row

        async def cancel(_: bool) -> None:
            await self.node.api.cancel_preheat(job.id)

        if job.state in ("pending", "running"):
            consequence = f"{job.image}\nNodes keep the layers that they already have."
            dialog = Confirm("Cancel this job?", consequence, yes="Cancel the job")
            self.ask(dialog, "cancel preheat job", cancel)

    def _targets(self, job: PreheatJob) -> list[PreheatTarget]:
        """The job's nodes, failures first."""
        order = {state: n for n, state in enumerate(_STATES)}
        name_of = self.node.name_of
        return sorted(job.targets, key=lambda each: (order.get(each.state, 0), name_of(each.node)))

    def _targets_panel(self, cells: int, rows: int) -> list[Line]:
        if (job := self.table.current) is None:
            return []
        states = Counter(target.state for target in job.targets).most_common()
        counted = join(_marked(state, f"{many:,} {state}") for state, many in states)
        what = f"{text.size(job.size_bytes)} each, {job.platform or 'default platform'}"
        lines = [spread(counted, Style.MUTED(what) if cells >= 100 else (), cells)]
        if remark := job.error or job.waiting:
            lines.append(_marked(job.state, remark))
        return lines + [self._target(job, each, cells) for each in self._targets(job)[:rows]]

    def _target(self, job: PreheatJob, target: PreheatTarget, cells: int) -> Line:
        name = _marked(target.state, self.node.name_of(target.node, 30))
        if target.error:
            return join((name, Style.BAD(target.error)))
        share = _share(job, target)
        _, style = _STATES.get(target.state, _UNKNOWN)
        figures = [
            Style.MUTED(text.size(target.have_bytes)),
            text.slim_bar(share, 16, style) if cells >= 70 else (),
            fit(line(text.percent(share)), 5, right=True),
        ]
        return spread(name, join(figures), cells)
