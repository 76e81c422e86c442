"""``status`` and ``tui``: is the node working, and what did it save?"""

from __future__ import annotations

import argparse
import asyncio
import gc
import ipaddress
import json
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from datetime import datetime
from time import monotonic
from typing import TYPE_CHECKING, Generic, TypeVar

import msgspec
from msgspec import Struct

from eagle_node.api.client import ApiClient
from eagle_node.api.schema import ClusterStatus, ClusterSummary, Readiness, Status
from eagle_node.cli.node_api import api_client, api_url, token_file
from eagle_node.cli.output import Exit, own_command, stdout_console
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.net import Address, is_loopback, listen_tcp, parse_address
from eagle_node.config.values import did_you_mean

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

T = TypeVar("T")
_MEMBERS_SHOWN = 20
"""Rows of the member table if the output is not a terminal."""
_MARGIN_LINES = 3
"""Lines around the members: the headings, a blank one, and the bottom that stays empty."""


class _View(Struct, Generic[T], frozen=True):
    """How to fetch and show a status document."""

    fetch: Callable[[ApiClient], Awaitable[T]]
    document: Callable[[T], object]
    """What ``--json`` prints."""
    screen: Callable[[T, int, int], RenderableType]
    """Takes the answer, the width and the maximum number of members."""


def show_status(arguments: argparse.Namespace) -> int:
    """Print the node's status. Raises `Unavailable` if it does not answer."""
    client = api_client(arguments)
    if arguments.cluster:
        asyncio.run(_show(client, arguments, _CLUSTER))
    else:
        asyncio.run(_show(client, arguments, _NODE))
    return Exit.OK


async def _show(client: ApiClient, arguments: argparse.Namespace, view: _View[T]) -> None:
    async with client as api:
        if arguments.watch is not None:
            watch = _watch_json if arguments.json else _watch
            await watch(api, view, arguments.watch)
            return
        answer = await view.fetch(api)
    if arguments.json:
        print(json.dumps(view.document(answer), indent=2))
        return
    console = stdout_console()
    console.print(view.screen(answer, console.width, _MEMBERS_SHOWN))


async def _fetch_node(api: ApiClient) -> tuple[Status, Readiness]:
    return await api.status(), await api.ready()


def _node_screen(answer: tuple[Status, Readiness], width: int, members: int) -> RenderableType:
    from eagle_node.cli.screens import screen

    return screen(*answer, width=width, members=members)


async def _fetch_cluster(api: ApiClient) -> tuple[ClusterStatus, ClusterSummary]:
    return (await api.status()).cluster, await api.cluster()


def _cluster_screen(
    answer: tuple[ClusterStatus, ClusterSummary], _: int, members: int
) -> RenderableType:
    from eagle_node.cli.screens import cluster_screen

    return cluster_screen(*answer, rows=members)


_NODE = _View(_fetch_node, lambda answer: msgspec.to_builtins(answer[0]), _node_screen)
_CLUSTER = _View(_fetch_cluster, lambda answer: msgspec.to_builtins(answer[1]), _cluster_screen)


async def _watch_json(api: ApiClient, view: _View[T], period_s: float) -> None:
    """Print one JSON line per interval, with ``error`` while the node is unreachable."""
    document = view.document(await view.fetch(api))
    while True:
        print(json.dumps(document), flush=True)
        await asyncio.sleep(period_s)
        try:
            document = view.document(await view.fetch(api))
        except Unavailable as error:
            document = {"error": str(error)}


async def _watch(api: ApiClient, view: _View[T], period_s: float) -> None:
    """Show the status every ``period_s`` seconds: redrawn on a terminal, else appended."""
    from rich.live import Live

    console = stdout_console()
    async with aclosing(_screens(api, view, console, period_s)) as screens:
        if console.is_terminal:
            with Live(console=console, screen=True, auto_refresh=False) as live:
                async for shown in screens:
                    live.update(shown, refresh=True)
        else:
            async for shown in screens:
                console.print(_time(), shown, "", sep="\n")
                console.file.flush()


async def _screens(
    api: ApiClient, view: _View[T], console: Console, period_s: float
) -> AsyncGenerator[RenderableType]:
    """Yield a screen per interval. Only a failure of the first request is raised."""
    from eagle_node.cli.screens import with_stale_notice

    answer = await view.fetch(api)
    answered_at, lost_since = monotonic(), ""
    while True:
        shown = _fitted(view, answer, console)
        if lost_since:
            shown = with_stale_notice(shown, since=lost_since, age_s=monotonic() - answered_at)
        yield shown
        await asyncio.sleep(period_s)
        try:
            answer = await view.fetch(api)
            answered_at, lost_since = monotonic(), ""
        except Unavailable:
            lost_since = lost_since or _time()


def _time() -> str:
    return datetime.now().astimezone().strftime("%H:%M:%S")


def _fitted(view: _View[T], answer: T, console: Console) -> RenderableType:
    """A screen with as many members as the terminal has lines for, which may change."""
    width = console.width
    if not console.is_terminal:
        return view.screen(answer, width, _MEMBERS_SHOWN)
    facts = view.screen(answer, width, 0)
    left = console.height - len(console.render_lines(facts)) - _MARGIN_LINES
    members = max(0, left)
    while members:
        shown = view.screen(answer, width, members)
        over = len(console.render_lines(shown)) - (console.height - 1)
        if over <= 0:
            return shown
        members = max(0, members - over)
    return facts


_DRIVER_VARIABLE = "TEXTUAL_DRIVER"
"""Set by textual-serve when a browser shows the dashboard."""


def dashboard(arguments: argparse.Namespace) -> int:
    """Show the node at ``--api`` until the user quits."""
    read_only = bool(arguments.web if arguments.read_only is None else arguments.read_only)
    client = api_client(arguments, read_only=read_only)
    if arguments.web is not None:
        return _serve(arguments, client, read_only=read_only)
    if not sys.stdout.isatty() and _DRIVER_VARIABLE not in os.environ:
        raise UsageError("tui needs a terminal; eagle-node status prints one screen")
    from eagle_tui.app import Dashboard
    from eagle_tui.pages import PAGES

    driver = None
    if _DRIVER_VARIABLE in os.environ:
        from eagle_tui.page_driver import PageDriver

        driver = PageDriver

    async def show() -> None:
        async with client:
            await Dashboard(
                client, PAGES, theme=_theme(arguments), read_only=read_only, driver=driver
            ).run_async()

    gc.freeze()  # else a full garbage collection holds up a key for 100 ms, now and then
    asyncio.run(show())
    return Exit.OK


def _theme(arguments: argparse.Namespace) -> str:
    from eagle_tui.palette import DARK, LIGHT, palettes

    wanted = arguments.theme or (LIGHT if arguments.light else DARK)
    if wanted not in (known := list(palettes())):
        hint = did_you_mean(wanted, known) or f"; write one of {', '.join(known)}"
        raise UsageError(f"--theme: {wanted!r} is unknown{hint}")
    return str(wanted)


def _serve(arguments: argparse.Namespace, client: ApiClient, *, read_only: bool) -> int:
    from eagle_tui.web import serve

    address, theme = _web_address(arguments.web), _theme(arguments)
    command = [*own_command(), "tui", "--api", api_url(arguments)]
    if (path := token_file(arguments)) is not None:
        command += ["--api-token-file", str(path.resolve())]
    if arguments.node:
        command += ["--node", arguments.node]
    command += ["--theme", theme, "--read-only" if read_only else "--no-read-only"]

    def on_ready(url: str) -> None:
        print(f"open {url}", flush=True)
        if not is_loopback(address.host):
            print(
                "eagle-node: this page is not encrypted: anyone who can read the traffic can "
                f"{'see' if read_only else 'control'} the node. Safer: loopback, and ssh -L",
                file=sys.stderr,
            )

    async def run() -> None:
        async with client:
            await serve(
                command,
                api=client,
                listener=listener,
                host=address.host,
                theme=theme,
                on_ready=on_ready,
            )

    with listen_tcp(address, flag="--web") as listener:
        asyncio.run(run())
    return Exit.OK


def _web_address(text: str) -> Address:
    try:
        address = parse_address(text)
    except ValueError as error:
        raise UsageError(f"--web: {error}") from None
    try:
        unspecified = ipaddress.ip_address(address.host).is_unspecified
    except ValueError:
        unspecified = False
    if unspecified:
        raise UsageError(
            f"--web: browsers cannot connect to {address.host}; write the address that they use"
        )
    return address
