"""Preheat jobs: list, start, cancel."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import PreheatJob, PreheatTarget
from eagle_tui.app import Page
from eagle_tui.dialogs import Confirm, InputDialog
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
    size,
    spread,
    width,
)
from eagle_tui.widgets import Canvas, Column, VirtualTable, set_titles

STATES = {
    "pending": ("◌", Style.WARN),
    "running": ("▶", Style.PEERS),
    "succeeded": ("✔", Style.GOOD),
    "failed": ("✖", Style.BAD),
    "cancelled": ("○", Style.MUTED),
}
ENDED = ("succeeded", "failed", "cancelled")


def share(job: PreheatJob) -> float | None:
    """Part of the bytes that the targets hold, on average; None: not known yet."""
    if job.state == "succeeded":
        return 1.0
    if not job.targets or not job.size_bytes:
        return None
    have = sum(min(target.have_bytes, job.size_bytes) for target in job.targets)
    return have / (job.size_bytes * len(job.targets))


def columns() -> list[Column[PreheatJob]]:
    return [
        Column(
            "id",
            5,
            lambda job, _: line((str(job.id), Style.MUTED)),
            title="job",
            sort=lambda job: job.id,
            right=True,
        ),
        Column("state", 11, _state, sort=lambda job: job.state),
        Column(
            "image",
            20,
            lambda job, cells: line(image_name(job.image, cells)),
            sort=lambda job: job.image,
            grows=3,
        ),
        Column("nodes", 10, _nodes, sort=lambda job: len(job.targets), grows=1, max_cells=24),
        Column("progress", 16, _progress, grows=2, max_cells=44),
        Column(
            "size",
            10,
            lambda job, _: line((size(job.size_bytes) if job.size_bytes else DASH, Style.MUTED)),
            sort=lambda job: job.size_bytes,
            right=True,
            drop=2,
        ),
        Column(
            "created",
            16,
            lambda job, _: line((job.created_at[:16].replace("T", " "), Style.MUTED)),
            title="started (UTC)",
            sort=lambda job: job.created_at,
            drop=1,
        ),
    ]


def detail(job: PreheatJob | None, model: NodeState, cells: int, rows: int) -> Sequence[Line]:
    """The job's progress per node, failures first."""
    if job is None:
        return (line(("No jobs. Press n to send an image to nodes.", Style.MUTED)),)
    states = Counter(target.state for target in job.targets)
    counted = join(
        line((f"{STATES.get(state, ('?', Style.WARN))[0]} ", _style(state)), f"{many:,} {state}")
        for state, many in states.most_common()
    )
    what = f"{count(job.blobs, 'blob')} each, {job.platform or 'default platform'}"
    lines = [spread(counted, line((what, Style.MUTED)), cells)]
    if job.error:
        lines.append(line(("✖ ", Style.BAD), job.error))
    room = max(0, rows - len(lines))
    worst = sorted_targets(job, model)
    lines.extend(_target(target, model, job, cells) for target in worst[:room])
    return lines


def details(job: PreheatJob, model: NodeState) -> list[tuple[str, str]]:
    facts = [
        ("job", f"{job.id}, {job.state}"),
        ("image", job.image),
        ("digest", job.digest or "not resolved yet"),
        ("nodes", f"{job.nodes}: {count(len(job.targets), 'node')}"),
        ("platform", job.platform or "that of the node that was asked"),
        ("size", f"{count(job.blobs, 'blob')}, {size(job.size_bytes)}"),
        ("started (UTC)", job.created_at[:19].replace("T", " ")),
        ("changed (UTC)", job.updated_at[:19].replace("T", " ")),
    ]
    facts += [("error", job.error)] if job.error else []
    for target in sorted_targets(job, model):
        held = f"{target.state}, {target.blobs}/{job.blobs} blobs, {size(target.have_bytes)}"
        facts.append((model.name_of(target.node), f"{target.address}: {target.error or held}"))
    return facts


def sorted_targets(job: PreheatJob, model: NodeState) -> list[PreheatTarget]:
    """Its nodes, failures first."""
    return sorted(
        job.targets, key=lambda each: (_WORST.get(each.state, 0), model.name_of(each.node))
    )


_WORST = {"failed": 0, "running": 1, "pending": 2, "succeeded": 3}


def _style(state: str) -> Style:
    return STATES.get(state, ("?", Style.WARN))[1]


def _state(job: PreheatJob, _: int) -> Line:
    mark, style = STATES.get(job.state, ("?", Style.WARN))
    return line((f"{mark} ", style), job.state)


def _nodes(job: PreheatJob, _: int) -> Line:
    done = sum(target.state == "succeeded" for target in job.targets)
    return line(
        f"{done:,}/{len(job.targets):,}" if job.targets else DASH, (f" {job.nodes}", Style.MUTED)
    )


def _progress(job: PreheatJob, cells: int) -> Line:
    done = share(job)
    if done is None:
        return line((DASH, Style.MUTED))
    percentage = fit(line(percent(done)), 6, right=True)
    return (*progress(done, max(1, cells - 6), _style(job.state)), *percentage)


def _target(target: PreheatTarget, model: NodeState, job: PreheatJob, cells: int) -> Line:
    mark, style = STATES.get(target.state, ("?", Style.WARN))
    done = min(1.0, target.have_bytes / job.size_bytes) if job.size_bytes else 0.0
    head = line((f"{mark} ", style), (node_name(model.name_of(target.node), 30), Style.TEXT))
    if target.error:
        return join((head, line((target.error, Style.BAD))))
    tail = join(
        (
            line((f"{target.blobs}/{job.blobs} blobs", Style.MUTED)),
            progress(done, 16, style) if cells >= 70 else EMPTY,
            fit(line(percent(done)), 5, right=True),
        )
    )
    return (*fit(head, max(0, cells - width(tail) - 1)), *line(" "), *tail)


class PreheatPage(Page):
    """The jobs, and below them the nodes of the one under the cursor."""

    TITLE: ClassVar[str] = "Preheat"
    DOCUMENTS: ClassVar[tuple[str, ...]] = ("jobs",)
    CHANGES: ClassVar[tuple[str, ...]] = ("new", "cancel")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("n", "new", "New job"),
        Binding("x", "cancel", "Cancel"),
    ]

    def compose(self) -> ComposeResult:
        yield VirtualTable[PreheatJob](
            columns(),
            key=lambda job: str(job.id),
            empty_text="no jobs yet: press n",
            title="preheat jobs",
            id="jobs",
        )
        yield Canvas(self._detail, title="nodes", id="job", classes="panel")

    def show(self, model: NodeState, now: float) -> None:
        table = self.table
        table.show_rows(model.jobs)
        set_titles(table, subtitle=model.refused.get("jobs") or count(len(model.jobs), "job"))
        self.query_one("#job", Canvas).redraw()

    def on_virtual_table_moved(self, _: VirtualTable.Moved) -> None:
        self.query_one("#job", Canvas).redraw()

    def on_virtual_table_chosen(self, _: VirtualTable.Chosen) -> None:
        if (row := self.table.current) is not None:
            self.show_details("preheat job", details(row, self.dashboard.model))

    def action_new(self) -> None:
        fields = (
            ("image", "", "docker.io/library/nginx:latest"),
            ("nodes", "all", "all, seeders, node=host-b, zone=eu-1 or 20%"),
            ("platform", "", "linux/amd64, or all; empty: that of this node"),
        )
        note = "The nodes download the image into their caches."
        screen = InputDialog("New preheat job", fields, note=note, yes="Start")
        self.ask(screen, self._start, "start preheat job")

    def action_cancel(self) -> None:
        job = self.table.current
        if job is None or job.state in ENDED:
            return
        number = job.id
        question = Confirm(
            "Cancel this job?",
            f"{job.image}\nNodes keep the blobs that they already have.",
            yes="Cancel the job",
        )

        async def cancel(_: bool) -> None:
            await self.dashboard.api.cancel_preheat(number)
            self.dashboard.poller.poll_now()

        self.ask(question, cancel, "cancel preheat job")

    def _detail(self, cells: int, rows: int) -> list[Line]:
        return list(detail(self.table.current, self.dashboard.model, cells, rows))

    async def _start(self, answers: tuple[str, ...]) -> None:
        image, nodes, platform = answers
        if not image:
            self.app.notify("an image is needed, such as nginx:latest", severity="warning")
            return
        nodes = self.dashboard.model.selected(nodes or "all")
        job = await self.dashboard.api.preheat(image, nodes=nodes, platform=platform)
        self.app.notify(f"job {job.id}: {job.image} to {job.nodes}", markup=False)
        self.dashboard.poller.poll_now()
