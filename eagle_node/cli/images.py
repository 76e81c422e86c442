"""``images`` lists, pins, evicts and removes images; ``preheat`` manages preheat jobs."""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import sys
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import to_builtins

from eagle_node.api.client import ApiClient, ApiRefused, labels, with_id
from eagle_node.api.schema import ImageStatus, ImportStatus, PreheatJob, PreheatTarget
from eagle_node.cli.node_api import api_client, complete_name
from eagle_node.cli.output import Exit, new_console, new_table, print_json
from eagle_node.cli.run import until_signal
from eagle_node.common.errors import EagleError, Unavailable, UsageError
from eagle_node.common.text import format_size
from eagle_node.hub.names import is_model, split_image

if TYPE_CHECKING:
    from rich.console import RenderableType

_POLL_S = 0.5
_MAX_FAILED_POLLS = 60
"""Consecutive failed polls to tolerate: a job continues after its node restarts."""
_MAX_ROWS = 20
"""Nodes that are shown, failed ones first."""
_ENDED = ("succeeded", "failed", "cancelled")


def images(arguments: argparse.Namespace) -> None:
    """List images, or pin, unpin, evict or remove one.

    Raises `UsageError` for arguments that do not go together.
    """
    if arguments.all_nodes and arguments.node:
        raise UsageError("--all-nodes and --node exclude each other")
    if arguments.action and arguments.image is None:
        raise UsageError(f"--{arguments.action} needs an IMAGE; see eagle-node images --help")
    if arguments.imported and arguments.action not in (None, "remove"):
        raise UsageError(f"--imported and --{arguments.action} exclude each other")
    if arguments.action:
        asyncio.run(_act(arguments))
    else:
        asyncio.run(_list_imports(arguments) if arguments.imported else _list(arguments))


async def _list(arguments: argparse.Namespace) -> None:
    text = arguments.image or ""
    async with api_client(arguments) as api:
        if arguments.all_nodes:
            found, missing = await api.images_everywhere(text)
        else:
            found = {"": await api.images(text)}
            missing = ""
        imports: Sequence[ImportStatus] = ()
        if not arguments.json:
            with suppress(ApiRefused):  # the node has no catalog
                imports = (await api.imports(text)).imports
    rows = [(row, node) for node, answer in found.items() for row in answer.images]
    if arguments.all_nodes:
        rows.sort(key=lambda each: each[0].image)
    if arguments.json:
        print_json([to_builtins(row) | ({"node": node} if node else {}) for row, node in rows])
    else:
        none = "no image found" if text else "no images in the cache"
        new_console().print(table(rows) if rows else none)
        if imports:
            new_console().print("", _imports_table(imports))
    if missing:
        raise Unavailable(missing)


async def _list_imports(arguments: argparse.Namespace) -> None:
    async with api_client(arguments) as api:
        imports = (await accepted(api.imports(arguments.image or ""))).imports
    if arguments.json:
        print_json(imports)
    else:
        new_console().print(_imports_table(imports) if imports else "no import found")


def _imports_table(imports: Sequence[ImportStatus]) -> RenderableType:
    from rich.table import Column

    made = new_table(
        *(Column(heading, overflow="fold") for heading in ("imported", "tag")),
        *(Column(heading, justify="right", no_wrap=True) for heading in ("size", "replicas")),
        Column("on", overflow="fold"),
    )
    for row in imports:
        replicas = f"{len(row.holders)}/{row.replicas}"
        holders = ", ".join(row.holders) or "no live node"
        made.add_row(*split_image(row.image), format_size(row.size), replicas, holders)
    return made


async def _act(arguments: argparse.Namespace) -> None:
    async with api_client(arguments) as api:
        act = api.act_on_image_everywhere if arguments.all_nodes else api.act_on_image
        if arguments.action == "remove":
            done = await accepted(api.remove_import(arguments.image))
        else:
            done = await accepted(act(arguments.image, arguments.action))
    if arguments.json:
        print_json(done)
    else:
        print(f"{done.image}: {done.text}")


async def accepted[T](request: Awaitable[T]) -> T:
    """The node's answer. Its refusal names the flag instead of the field of the request."""
    try:
        return await request
    except ApiRefused as error:
        dashes = "--" if error.detail.startswith(("nodes:", "platform:", "include:")) else ""
        if error.status == 400:
            raise UsageError(dashes + error.detail) from error
        raise EagleError(dashes + error.detail) from error


def table(rows: Sequence[tuple[ImageStatus, str]]) -> RenderableType:
    """A table like ``crictl images``. Each row has a node name with ``--all-nodes``, else ""."""
    from eagle_tui.text import roughly
    from rich.table import Column

    has_nodes = any(node for _, node in rows)
    names = ("image", "tag", "node") if has_nodes else ("image", "tag")
    numbers = ("layers", "size") if has_nodes else ("layers", "size", "nodes")
    made = new_table(
        *(Column(heading, overflow="fold") for heading in names),
        *(Column(heading, justify="right", no_wrap=True) for heading in numbers),
        *(Column(heading, no_wrap=True) for heading in ("last pull", "pinned")),
    )
    for row, node in rows:
        sizes = (f"{row.have_layers}/{row.layers}", format_size(row.size))
        holders = "-" if row.nodes is None else f"{row.nodes:,}"
        cells = (node, *sizes) if has_nodes else (*sizes, holders)
        pulled = "-" if row.last_pulled_s is None else f"{roughly(row.last_pulled_s)} ago"
        made.add_row(*split_image(row.image), *cells, pulled, "yes" if row.pinned else "")
    return made


def preheat(arguments: argparse.Namespace) -> Exit | None:
    """Start a job and wait for it, or list or cancel jobs.

    Raises `UsageError` for arguments that do not go together.
    """
    see = "see eagle-node preheat --help"
    if arguments.image is not None and (arguments.list or arguments.cancel is not None):
        raise UsageError(f"--list and --cancel take no IMAGE; {see}")
    if arguments.cancel is not None:
        return asyncio.run(_cancel(arguments))
    if arguments.list:
        return asyncio.run(_list_jobs(arguments))
    if arguments.image is None:
        raise UsageError(f"IMAGE is missing, or --list or --cancel JOB; {see}")
    return asyncio.run(until_signal(_start(arguments), on_sigterm=Exit.INTERRUPTED))


async def _start(arguments: argparse.Namespace) -> Exit:
    async with api_client(arguments) as api:
        names = labels((await api.members()).members)
        nodes = with_id(arguments.nodes, names)
        image = await complete_name(arguments, arguments.image)
        request = api.preheat(
            image,
            nodes=nodes,
            platform=arguments.platform,
            include=arguments.include or (),
            token=_token_for(image),
            login=await _login_for(image),
        )
        job = await accepted(request)
        try:
            if not arguments.detach:
                job = await _follow(api, job, names, quiet=arguments.json)
        except asyncio.CancelledError:
            remedy = f"to cancel it: eagle-node preheat --cancel {job.id}"
            print(f"eagle-node: preheat job {job.id} continues; {remedy}", file=sys.stderr)
            raise
    _print_job(job, names, as_json=arguments.json)
    return Exit.OK if arguments.detach or job.state == "succeeded" else Exit.FAILURE


def _token_for(name: str) -> str:
    from eagle_node.cli.download_model import hub_token

    return hub_token() if is_model(name) else ""


async def _login_for(name: str) -> str:
    """The caller's login for an image's full name. The node reports a malformed one."""
    from eagle_node.registry.credentials import login_of_caller
    from eagle_node.registry.images import parse_image
    from eagle_node.registry.names import DOCKER_HUB

    if is_model(name):
        return ""
    with suppress(EagleError):
        registry = parse_image(name, default_registry=DOCKER_HUB).registry
        return await login_of_caller(registry, os.environ)
    return ""


async def _follow(
    api: ApiClient, job: PreheatJob, names: Mapping[str, str], *, quiet: bool
) -> PreheatJob:
    """Poll the job until it ends, showing progress on a terminal, and elsewhere its waits."""
    from rich.live import Live

    failures = 0
    waiting = ""
    with Live(console=new_console(stderr=True), auto_refresh=False, transient=True) as live:
        while job.state not in _ENDED:
            if live.console.is_terminal and not quiet:
                live.update(_progress(job, names), refresh=True)
            elif job.waiting not in ("", waiting) and not quiet:
                waiting = job.waiting
                print(f"job {job.id}: {waiting}", file=sys.stderr)
            await asyncio.sleep(_POLL_S)
            try:
                job = await api.preheat_job(job.id)
                failures = 0
            except Unavailable as error:
                failures += 1
                if isinstance(error, ApiRefused) or failures > _MAX_FAILED_POLLS:
                    raise
    return job


async def _list_jobs(arguments: argparse.Namespace) -> None:
    async with api_client(arguments) as api:
        jobs = (await api.preheat_jobs()).jobs
    if arguments.json:
        print_json(jobs)
        return
    table = new_table("job", "image", "nodes", "state", "done", "created (UTC)")
    table.columns[1].overflow = "fold"
    for job in jobs:
        created = job.created_at.partition(".")[0].replace("T", " ")
        table.add_row(str(job.id), job.image, job.nodes, job.state, _done(job), created)
    new_console().print(table if jobs else "no preheat jobs")
    for job in jobs:
        if job.waiting:
            print(f"job {job.id}: {job.waiting}")


async def _cancel(arguments: argparse.Namespace) -> None:
    async with api_client(arguments) as api:
        job = await accepted(api.cancel_preheat(arguments.cancel))
    _print_job(job, {}, as_json=arguments.json)


def _print_job(job: PreheatJob, names: Mapping[str, str], *, as_json: bool) -> None:
    if as_json:
        print_json(job)
        return
    line = f"job {job.id}: {job.image} {job.state}"
    if job.targets:
        line += f", on {_done(job)} nodes ({format_size(job.size_bytes)})"
    print(f"{line}: {job.error}" if job.error else line)
    if re.search(r"\b401\b|\b404 for manifest\b", job.error) and not is_model(job.image):
        print(f"check the name, and log in: docker login {job.image.partition('/')[0]}")
    if job.state not in _ENDED:
        print("the job continues; to see its progress: eagle-node preheat --list")
    for target in job.targets:
        if target.state == "failed":
            print(f"  {_target_name(target, names)}: {target.error}")


def _progress(job: PreheatJob, names: Mapping[str, str]) -> RenderableType:
    from rich.console import Group
    from rich.progress_bar import ProgressBar

    table = new_table()
    order = {"failed": 0, "running": 1, "pending": 2, "succeeded": 3}
    targets = sorted(job.targets, key=lambda each: (order.get(each.state, 1), each.address))
    for target in targets[:_MAX_ROWS]:
        bar = ProgressBar(total=max(1, job.size_bytes), completed=target.have_bytes, width=30)
        have = (f"{target.blobs}/{job.blobs}", format_size(target.have_bytes))
        table.add_row(_target_name(target, names), bar, *have, target.state)
    rest = f"and {len(targets) - _MAX_ROWS} more" if len(targets) > _MAX_ROWS else ""
    head = f"job {job.id}  {job.image}  {job.state}  {_done(job)} nodes  {job.waiting}"
    return Group(head.rstrip(), table, rest)


def _target_name(target: PreheatTarget, names: Mapping[str, str]) -> str:
    return f"{names[target.node]} ({target.address})" if target.node in names else target.address


def _done(job: PreheatJob) -> str:
    return f"{sum(target.state == 'succeeded' for target in job.targets)}/{len(job.targets)}"
