"""``rollouts`` shows what moves in the cluster; ``explain`` says where the time of a pull went."""

from __future__ import annotations

import argparse
import asyncio
import shutil
from collections.abc import Sequence
from functools import partial

from eagle_tui import pulls, text
from eagle_tui import rollouts as view
from eagle_tui.text import Line, Style
from rich.console import Console, Group, RenderableType
from rich.table import Column
from rich.text import Text

from eagle_node.api.client import ApiClient
from eagle_node.api.rollouts import PullExplanation, Rollout, Rollouts
from eagle_node.cli.node_api import api_client
from eagle_node.cli.output import new_console, new_table, print_json
from eagle_node.cli.screens import coloured
from eagle_node.cli.status import watch, watch_json
from eagle_node.common.errors import EagleError

_MAX_LISTED = 8
"""Rows of a list that stands beside a tree or a timeline."""
_PIPE_SIZE = (120, 50)
_BORDER_CELLS = 60


def rollouts(arguments: argparse.Namespace) -> None:
    """Print the roll-outs, and the tree of the first. Raises `Unavailable` at the first request."""
    asyncio.run(_show_rollouts(arguments))


async def _show_rollouts(arguments: argparse.Namespace) -> None:
    async with api_client(arguments) as api:
        fetch = partial(_fetch, api, arguments.image or "")
        found = await fetch()
        if arguments.watch and arguments.json:
            await watch_json(found, fetch, arguments.watch)
        elif arguments.watch:
            await watch(found, fetch, _screen, arguments.watch)
        elif arguments.json:
            print_json(found)
        else:
            console = new_console()
            console.print(_screen(found, console))


async def _fetch(api: ApiClient, wanted: str) -> Rollouts:
    """Those whose image or digest contains ``wanted``. The first one has its hosts."""
    listed = (await api.rollouts()).rollouts
    found = [each for each in listed if wanted.lower() in f"{each.image} {each.digest}".lower()]
    if found:
        found[0] = await api.rollout(found[0].id)
    return Rollouts(rollouts=tuple(found))


def _screen(found: Rollouts, console: Console) -> RenderableType:
    if not found.rollouts:
        return "no matching roll-out in the last half hour; pull or preheat an image to see one"
    cells, height = _size(console)
    first, *others = found.rollouts
    tree = view.Tree(first, cells, is_folded=first.host_count > view.MAX_UNFOLDED)
    borders = view.borders(first, min(cells, _BORDER_CELLS), _MAX_LISTED)
    if borders:
        borders = [(), Style.MUTED("borders between zones"), *borders]
    room = height - 7 - min(len(others), _MAX_LISTED) - len(borders)
    rows = tree.rows(room)
    lines = [Style.STRONG(view.title(first, cells)), *view.headline(first, cells), ()]
    lines += [tree.heading, *(row.draw() for row in rows), *borders]
    return Group(_lines(lines), "", _table(others)) if others else _lines(lines)


def _table(found: Sequence[Rollout]) -> RenderableType:
    numbers = ("done", "running", "failed", "time", "registry sent")
    table = new_table(
        Column("other roll-outs", overflow="fold"),
        *(Column(name, justify="right", no_wrap=True) for name in numbers),
    )
    for each in found[:_MAX_LISTED]:
        counts = (f"{count:,}" for count in (each.done, each.running, each.failed))
        table.add_row(
            view.name_of(each, 60), *counts, view.time_of(each), text.size(each.origin_bytes)
        )
    more = len(found) - _MAX_LISTED
    return Group(table, f"and {more} more: name an IMAGE, or use --json") if more > 0 else table


def explain(arguments: argparse.Namespace) -> None:
    """Print the timeline of the latest matching pull. Raises `EagleError` if there is none."""
    wanted = arguments.image or ""
    found = [
        each
        for each in asyncio.run(_fetch_pulls(arguments))
        if wanted.lower() in each.image.lower() and arguments.id in (None, each.id)
    ]
    if arguments.json:
        print_json({"pulls": found})
        return
    if not found:
        raise EagleError(
            "no recent pull through this node matches; it keeps the latest 50 until it stops. "
            "For another node add --node NAME"
        )
    console = new_console()
    cells, _ = _size(console)
    first, *others = found
    lines = [text.line(pulls.subject(first, cells)), *pulls.explanation(first, cells)]
    if others:
        lines += [(), Style.MUTED("earlier pulls (--id N)")]
    for each in others[:_MAX_LISTED]:
        figures = f"{each.id:>4}  {each.seconds:6.1f} s  {each.state:<7}  "
        lines.append(text.line(figures, pulls.subject(each, cells - len(figures))))
    console.print(_lines(lines))


async def _fetch_pulls(arguments: argparse.Namespace) -> Sequence[PullExplanation]:
    async with api_client(arguments) as api:
        return (await api.pulls()).pulls


def _size(console: Console) -> tuple[int, int]:
    """A console that writes to a pipe is endlessly wide."""
    if console.is_terminal:
        return console.width, console.height
    return shutil.get_terminal_size(_PIPE_SIZE).columns, _PIPE_SIZE[1]


def _lines(lines: Sequence[Line]) -> Text:
    made = [coloured(each) for each in lines]
    for each in made:
        each.rstrip()
    return Text("\n", no_wrap=True, overflow="ellipsis").join(made)
