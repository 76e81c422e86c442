"""``images`` lists, pins and evicts cached images; ``preheat`` manages preheat jobs."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from eagle_node.api.client import ApiClient, ApiRefused, labels, with_id
from eagle_node.api.schema import ImageStatus, PreheatJob, PreheatTarget
from eagle_node.cli.node_api import api_client
from eagle_node.cli.output import Exit, stdout_console
from eagle_node.cli.run import until_signal
from eagle_node.common.errors import EagleError, Unavailable, UsageError
from eagle_node.common.text import format_size
from eagle_node.registry.images import split_image

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table


def images(arguments: argparse.Namespace) -> int:
    """List images, or pin, unpin or evict one."""
    if arguments.all_nodes and arguments.node:
        raise UsageError("--all-nodes and --node exclude each other")
    if arguments.action is None:
        return asyncio.run(_list(arguments))
    if arguments.image is None:
        raise UsageError(f"--{arguments.action} needs an IMAGE; see eagle-node images --help")
    return asyncio.run(_act(arguments))


async def _list(arguments: argparse.Namespace) -> int:
    text = arguments.image or ""
    async with api_client(arguments) as api:
        if arguments.all_nodes:
            found, missing = await api.images_everywhere(text)
        else:
            found, missing = {"": await api.images(text)}, ""
    rows = [(row, node) for node, answer in found.items() for row in answer.images]
    if arguments.all_nodes:
        rows.sort(key=lambda each: each[0].image)
    if arguments.json:
        listed = [msgspec.to_builtins(row) | ({"node": node} if node else {}) for row, node in rows]
        print(json.dumps(listed, indent=2))
    else:
        none = "no image found" if text else "no images in the cache"
        stdout_console().print(table(rows) if rows else none)
    if missing:
        raise Unavailable(missing)
    return Exit.OK


async def _act(arguments: argparse.Namespace) -> int:
    async with api_client(arguments) as api:
        try:
            act = api.act_on_image_everywhere if arguments.all_nodes else api.act_on_image
            done = await act(arguments.image, arguments.action)
        except ApiRefused as error:
            raise (UsageError if error.status == 400 else EagleError)(error.detail) from error
    print(
        json.dumps(msgspec.to_builtins(done), indent=2)
        if arguments.json
        else f"{done.image}: {done.text}"
    )
    return Exit.OK


def table(rows: Sequence[tuple[ImageStatus, str]]) -> Table:
    """A table like ``crictl images``. Each row has a node name with ``--all-nodes``, else ""."""
    from rich.markup import escape
    from rich.table import Table

    made = Table(box=None, pad_edge=False)
    for heading in ("image", "tag"):
        made.add_column(heading, overflow="fold")
    has_nodes = any(node for _, node in rows)
    if has_nodes:
        made.add_column("node", overflow="fold")
    for heading in ("layers", "size") if has_nodes else ("layers", "size", "nodes"):
        made.add_column(heading, justify="right", no_wrap=True)
    for heading in ("last pull", "pinned"):
        made.add_column(heading, no_wrap=True)
    for row, node in rows:
        name, tag = split_image(row.image)
        holders = [] if has_nodes else ["-" if row.nodes is None else f"{row.nodes:,}"]
        made.add_row(
            escape(name),
            escape(tag),
            *([escape(node)] if has_nodes else []),
            f"{row.have_layers}/{row.layers}",
            format_size(row.size),
            *holders,
            _ago(row.last_pulled_s),
            "yes" if row.pinned else "",
        )
    return made


def _ago(seconds: float | None) -> str:
    """An age in its largest unit."""
    if seconds is None:
        return "-"
    for size, unit in ((86400, "d"), (3600, "h"), (60, "min")):
        if seconds >= size:
            return f"{int(seconds // size)} {unit} ago"
    return f"{int(seconds)} s ago"


_POLL_S = 0.5
_MAX_FAILED_POLLS = 60
"""Consecutive failed polls to tolerate: a job continues after its node restarts."""
_MAX_ROWS = 20
"""Nodes that are shown, failed ones first."""
_NO_NAMES: Mapping[str, str] = {}
ENDED = ("succeeded", "failed", "cancelled")


def preheat(arguments: argparse.Namespace) -> int:
    """Start a job and wait for it, or list or cancel jobs."""
    if arguments.image is not None and (arguments.list or arguments.cancel is not None):
        raise UsageError("--list and --cancel take no IMAGE; see eagle-node preheat --help")
    if arguments.cancel is not None:
        return asyncio.run(_cancel(arguments))
    if arguments.list:
        return asyncio.run(_list_jobs(arguments))
    if arguments.image is None:
        raise UsageError(
            "IMAGE is missing, or --list or --cancel JOB; see eagle-node preheat --help"
        )
    return asyncio.run(until_signal(_preheat(arguments), on_sigterm=Exit.INTERRUPTED))


async def _preheat(arguments: argparse.Namespace) -> Exit:
    async with api_client(arguments) as api:
        names = labels((await api.members()).members)
        try:
            job = await api.preheat(
                arguments.image,
                nodes=with_id(arguments.nodes, names),
                platform=arguments.platform,
            )
        except ApiRefused as error:
            if error.status == 400:
                raise UsageError(_with_flag_name(error.detail)) from error
            raise Unavailable(error.detail) from error
        if arguments.detach:
            _print(job, arguments)
            return Exit.OK
        try:
            job = await _follow(api, job, names, quiet=arguments.json)
        except asyncio.CancelledError:
            print(
                f"eagle-node: preheat job {job.id} continues; to cancel it: "
                f"eagle-node preheat --cancel {job.id}",
                file=sys.stderr,
            )
            raise
    _print(job, arguments, names)
    return Exit.OK if job.state == "succeeded" else Exit.FAILURE


def _with_flag_name(detail: str) -> str:
    """Name the flag instead of the request field in an error message."""
    return f"--{detail}" if detail.startswith(("nodes:", "platform:")) else detail


async def _follow(
    api: ApiClient, job: PreheatJob, names: Mapping[str, str], *, quiet: bool
) -> PreheatJob:
    """Poll the job until it ends, showing progress on a terminal."""
    from rich.console import Console
    from rich.live import Live

    console = Console(stderr=True, highlight=False)
    quiet = quiet or not console.is_terminal
    failures = 0
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while job.state not in ENDED:
            if not quiet:
                live.update(_screen(job, names), refresh=True)
            await asyncio.sleep(_POLL_S)
            try:
                job = await api.preheat_job(job.id)
                failures = 0
            except ApiRefused:
                raise
            except Unavailable:
                failures += 1
                if failures > _MAX_FAILED_POLLS:
                    raise
    return job


async def _list_jobs(arguments: argparse.Namespace) -> int:
    async with api_client(arguments) as api:
        jobs = (await api.preheat_jobs()).jobs
    if arguments.json:
        print(json.dumps([msgspec.to_builtins(job) for job in jobs], indent=2))
        return Exit.OK
    from rich.markup import escape
    from rich.table import Table

    table = Table(
        "job", "image", "nodes", "state", "done", "created (UTC)", box=None, pad_edge=False
    )
    table.columns[1].overflow = "fold"
    for job in jobs:
        created = job.created_at.partition(".")[0].replace("T", " ")
        cells = (str(job.id), job.image, job.nodes, job.state, _done(job), created)
        table.add_row(*map(escape, cells))
    stdout_console().print(table if jobs else "no preheat jobs")
    return Exit.OK


async def _cancel(arguments: argparse.Namespace) -> int:
    async with api_client(arguments) as api:
        try:
            job = await api.cancel_preheat(arguments.cancel)
        except ApiRefused as error:
            raise EagleError(error.detail) from error
    _print(job, arguments)
    return Exit.OK


def _print(
    job: PreheatJob, arguments: argparse.Namespace, names: Mapping[str, str] = _NO_NAMES
) -> None:
    if arguments.json:
        print(json.dumps(msgspec.to_builtins(job), indent=2))
        return
    line = f"job {job.id}: {job.image} {job.state}"
    if job.targets:
        size = f"{job.blobs} blobs, {format_size(job.size_bytes)}"
        line += f", on {_done(job)} nodes ({size})"
    if job.error:
        line += f": {job.error}"
    print(line)
    if job.state not in ENDED:
        print("the job continues; to see its progress: eagle-node preheat --list")
    for target in job.targets:
        if target.state == "failed":
            print(f"  {_target_name(target, names)}: {target.error}")


def _screen(job: PreheatJob, names: Mapping[str, str]) -> RenderableType:
    from rich.console import Group
    from rich.markup import escape
    from rich.progress_bar import ProgressBar
    from rich.table import Table

    table = Table(box=None, pad_edge=False, show_header=False)
    order = {"failed": 0, "running": 1, "pending": 2, "succeeded": 3}
    shown = sorted(job.targets, key=lambda each: (order.get(each.state, 1), each.address))
    for target in shown[:_MAX_ROWS]:
        bar = ProgressBar(total=max(1, job.size_bytes), completed=target.have_bytes, width=30)
        blobs = f"{target.blobs}/{job.blobs}"
        table.add_row(
            escape(_target_name(target, names)),
            bar,
            blobs,
            format_size(target.have_bytes),
            target.state,
        )
    head = f"job {job.id}  {job.image}  {job.state}  {_done(job)} nodes"
    rest = f"and {len(shown) - _MAX_ROWS} more" if len(shown) > _MAX_ROWS else ""
    return Group(escape(head), table, rest)


def _target_name(target: PreheatTarget, names: Mapping[str, str]) -> str:
    name = names.get(target.node)
    return f"{name} ({target.address})" if name else target.address


def _done(job: PreheatJob) -> str:
    done = sum(target.state == "succeeded" for target in job.targets)
    return f"{done}/{len(job.targets)}"
