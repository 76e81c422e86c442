"""``status`` and ``tui``: is the node working, and what did it save?"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING

import msgspec

from eagle_node.api.client import ApiClient
from eagle_node.api.schema import ClusterSummary, Readiness, Status
from eagle_node.cli.node_api import api_client
from eagle_node.cli.output import Exit, new_console, own_command, print_json
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.net import is_loopback, listen_tcp, parse_address, parse_ip
from eagle_node.config.load import parse_value
from eagle_node.config.values import did_you_mean

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

_Answer = tuple[Status, Readiness | ClusterSummary]
_DRIVER_VARIABLE = "TEXTUAL_DRIVER"
"""Set by textual-serve when a browser shows the dashboard."""


def show_status(arguments: argparse.Namespace) -> None:
    """Print the node's status. Only a failure of the first request raises `Unavailable`."""
    asyncio.run(_show(arguments))


async def _show(arguments: argparse.Namespace) -> None:
    async def fetch() -> _Answer:
        status = await api.status()
        if arguments.cluster:
            return status, await api.cluster()
        return status, await api.ready()

    async def fetch_document() -> object:
        return _document(*await fetch())

    async with api_client(arguments) as api:
        answer = await fetch()
        if arguments.watch and arguments.json:
            await watch_json(_document(*answer), fetch_document, arguments.watch)
        elif arguments.watch:
            from eagle_node.cli.screens import fitted_screen

            await watch(answer, fetch, lambda each, on: fitted_screen(*each, on), arguments.watch)
        elif arguments.json:
            print_json(_document(*answer))
        else:
            from eagle_node.cli.screens import screen

            console = new_console()
            console.print(screen(*answer, width=console.width))


def _document(status: Status, more: Readiness | ClusterSummary) -> object:
    if isinstance(more, ClusterSummary):
        return msgspec.structs.asdict(more) | {"served": more.served, "saved": more.saved}
    return status


async def watch_json(
    document: object, fetch: Callable[[], Awaitable[object]], period_s: float
) -> None:
    """Print one JSON line per period, with ``error`` while the node is unreachable."""
    while True:
        print(json.dumps(msgspec.to_builtins(document)), flush=True)
        await asyncio.sleep(period_s)
        try:
            document = await fetch()
        except Unavailable as error:
            document = {"error": str(error)}


async def watch[T](
    answer: T,
    fetch: Callable[[], Awaitable[T]],
    draw: Callable[[T, Console], RenderableType],
    period_s: float,
) -> None:
    """Show one screen per period: redrawn on a terminal, else appended."""
    from rich.live import Live

    from eagle_node.cli.screens import with_stale_notice

    console = new_console()
    live = Live(console=console, screen=True, auto_refresh=False)
    answered_at = time.monotonic()
    lost_since = ""
    with live if console.is_terminal else nullcontext():
        while True:
            shown = draw(answer, console)
            if lost_since:
                age_s = time.monotonic() - answered_at
                shown = with_stale_notice(shown, since=lost_since, age_s=age_s)
            if console.is_terminal:
                live.update(shown, refresh=True)
            else:
                console.print(time.strftime("%H:%M:%S"), shown, "", sep="\n")
            await asyncio.sleep(period_s)
            try:
                answer = await fetch()
                answered_at = time.monotonic()
                lost_since = ""
            except Unavailable:
                lost_since = lost_since or time.strftime("%H:%M:%S")


def dashboard(arguments: argparse.Namespace) -> Exit | None:
    """Show the node at ``--api`` until the user quits."""
    read_only = bool(arguments.web if arguments.read_only is None else arguments.read_only)
    client = api_client(arguments, read_only=read_only)
    show = _in_terminal if arguments.web is None else _in_browser
    return asyncio.run(show(arguments, client))


async def _in_terminal(arguments: argparse.Namespace, api: ApiClient) -> Exit:
    if not sys.stdout.isatty() and _DRIVER_VARIABLE not in os.environ:
        raise UsageError("tui needs a terminal; eagle-node status prints one screen")
    from eagle_tui.app import Dashboard
    from eagle_tui.pages import PAGES

    theme = _theme(arguments)
    gc.freeze()  # else a full garbage collection holds up a key for 100 ms, now and then
    app = Dashboard(api, PAGES, theme=theme)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, app.exit)  # restores the terminal
    async with api:
        await app.run_async()
    return Exit.FAILURE if app.return_code else Exit.OK


async def _in_browser(arguments: argparse.Namespace, api: ApiClient) -> None:
    from eagle_tui.web import serve

    address = parse_value(parse_address, arguments.web, "--web")
    host = address.host
    if (ip := parse_ip(host)) and ip.is_unspecified:
        remedy = "write the address that they use"
        raise UsageError(f"--web: browsers cannot connect to {host}; {remedy}")
    theme = _theme(arguments)
    command = [*own_command(), "tui"]
    if arguments.api:
        command += ["--api", arguments.api]
    if arguments.config:
        command += ["--config", arguments.config]
    if arguments.api_token_file:
        command += ["--api-token-file", arguments.api_token_file]
    if arguments.node:
        command += ["--node", arguments.node]
    command += ["--theme", theme, "--read-only" if api.read_only else "--no-read-only"]

    def ready(url: str) -> None:
        print(f"open {url}", flush=True)
        if not is_loopback(host):
            print(
                "eagle-node: this page is not encrypted: anyone who can read the traffic can "
                f"{'see' if api.read_only else 'control'} the node. Safer: loopback, and ssh -L",
                file=sys.stderr,
            )

    with listen_tcp(address, flag="--web") as listener:
        async with api:
            await serve(command, api=api, listener=listener, host=host, theme=theme, on_ready=ready)


def _theme(arguments: argparse.Namespace) -> str:
    from eagle_tui.palette import DARK, LIGHT, palettes

    wanted: str = arguments.theme or (LIGHT if arguments.light else DARK)
    if wanted not in (known := list(palettes())):
        hint = did_you_mean(wanted, known) or f"; write one of {', '.join(known)}"
        raise UsageError(f"--theme: {wanted!r} is unknown{hint}")
    return wanted
