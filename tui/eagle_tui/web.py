"""The dashboard in browsers: each page is a process of its own behind a WebSocket.

The printed URL contains a token, which the browser keeps in a cookie. Requests for other host names
(DNS rebinding) and cross-site WebSockets are refused.

The page is a terminal (textual-serve's xterm.js). It says when the connection is lost, and loads
itself again as soon as the server answers.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import secrets
import shlex
import socket
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from html import escape
from string import Template
from urllib.parse import urlsplit

from aiohttp import WSCloseCode, web
from aiohttp.typedefs import Middleware
from textual_serve.app_service import AppService
from textual_serve.server import Server

from eagle_node.api.client import ApiClient
from eagle_node.common.errors import EagleError
from eagle_node.common.http_server import csrf_error
from eagle_tui.palette import palettes
from eagle_tui.text import Style

log = logging.getLogger(__name__)


def page(*, title: str, socket_url: str, theme: str) -> str:
    """HTML in the colours of the dashboard."""
    palette = palettes()[theme]
    return _PAGE.substitute(
        title=escape(title),
        socket_url=escape(socket_url),
        background=palette.background,
        text=palette.styles[Style.TEXT],
        muted=palette.styles[Style.MUTED],
        accent=palette.styles[Style.ACCENT],
    )


_PAGE = Template("""\
<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>$title</title>
<link rel="icon" href="data:,">
<link rel="stylesheet" href="/static/css/xterm.css">
<style>
  @font-face {
    font-family: "Roboto Mono";
    font-weight: 100 700;
    font-display: swap;
    src: url("/static/fonts/RobotoMono-VariableFont_wght.ttf");
  }
  html, body { height: 100%; margin: 0; overflow: hidden; background: $background; color: $text; }
  #terminal { height: 100%; }
  #notice {
    position: fixed; inset: 0; z-index: 20; display: flex; flex-direction: column; gap: 1em;
    align-items: center; justify-content: center; background: ${background}e0;
    font: 16px "Roboto Mono", monospace; text-align: center;
  }
  #notice[hidden] { display: none; }
  #notice b::before { content: "◆ "; color: $accent; }
  #state { color: $muted; }
  button { padding: 0.5em 1.5em; border: 0; font: inherit; }
  button { color: $background; background: $accent; }
</style>
</head>
<body>
<div id="terminal" class="textual-terminal" data-session-websocket-url="$socket_url"></div>
<div id="notice" role="status">
  <b>$title</b><span id="state">connecting …</span>
  <button id="again" onclick="location.reload()" hidden>Open it again</button>
</div>
<script>
  const [terminal, notice, state, again] =
    ["terminal", "notice", "state", "again"].map((id) => document.getElementById(id));

  // The size at which 80 columns fit, if that can be read.
  terminal.dataset.fontSize = Math.max(12, Math.min(16, Math.floor(innerWidth / 48)));

  function say(text) {
    state.textContent = text;
    notice.hidden = false;
  }

  async function reconnect() {
    say("connection lost, trying again …");
    for (;;) {
      await new Promise((resolve) => setTimeout(resolve, 2000));
      const answer = await fetch("/", { cache: "no-store" }).catch(() => null);
      if (answer?.ok) return location.reload();
      if (answer?.status === 403) {
        return say("eagle-node tui --web was restarted: open the address that it has printed");
      }
    }
  }

  // The terminal's script opens the socket; this one watches it. An unanswered ping means that
  // the connection is lost, for example after a change of networks.
  window.WebSocket = class extends WebSocket {
    constructor(...parameters) {
      super(...parameters);
      let silent = false, ended = false;
      const end = (code) => {
        if (ended) return;
        ended = true;
        clearInterval(beat);
        if (code !== 1000) return reconnect();
        say("the dashboard was closed");
        again.hidden = false;
        again.focus();
      };
      const beat = setInterval(() => {
        if (this.readyState !== WebSocket.OPEN) return;
        if (silent) return end(1006);
        silent = true;
        this.send(JSON.stringify(["ping", String(Date.now())]));
      }, 10000);
      this.addEventListener("message", (event) => {
        silent = false;
        if (event.data.byteLength > 500) notice.hidden = !ended;  // the first frame
      });
      this.addEventListener("close", (event) => end(event.code));
    }
  };

  // Keys work at once; on touch screens that would open the keyboard.
  const focus = () => document.querySelector(".xterm-helper-textarea")?.focus();
  if (!matchMedia("(pointer: coarse)").matches) {
    addEventListener("load", () => setTimeout(focus));
    addEventListener("focus", focus);
    terminal.addEventListener("pointerup", focus);
  }
</script>
<script src="/static/js/textual.js"></script>
</body>
</html>
""")
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
_TOKEN_BYTES = 24
_NAME_TIMEOUT_S = 2.0
"""Timeout for the node's name in the page title."""
_HEARTBEAT_S = 15.0
"""WebSocket ping interval; the process of a browser that does not answer is stopped."""


async def serve(
    command: Sequence[str],
    *,
    api: ApiClient,
    listener: socket.socket,
    host: str,
    theme: str,
    on_ready: Callable[[str], None],
) -> None:
    """Serve ``command``, a dashboard of the node at ``api``, at ``listener`` until cancelled.

    ``host`` is what browsers call this machine. ``on_ready`` gets the address with its token.
    """
    port = listener.getsockname()[1]
    name = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    token = secrets.token_urlsafe(_TOKEN_BYTES)
    app = build_app(command, api=api, name=name, token=token, theme=theme)
    runner = web.AppRunner(app, shutdown_timeout=1.0, access_log=None)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        on_ready(f"http://{name}/?token={token}")
        await asyncio.Event().wait()
    finally:
        await runner.cleanup()


def build_app(
    command: Sequence[str], *, api: ApiClient, name: str, token: str, theme: str
) -> web.Application:
    """The application that serves ``command`` as ``name`` (host and port) to those with ``token``.

    What passes through a page's socket is textual-serve's; the page and the guard are ours.
    """
    server = _Pages(command, title="eagle-node", public_url=f"http://{name}")

    async def index(_: web.Request) -> web.Response:
        title = f"eagle-node on {await _node_name(api)}"
        text = page(title=title, socket_url=f"ws://{name}/ws", theme=theme)
        return web.Response(text=text, content_type="text/html")

    app = web.Application(middlewares=[_guard(name, token)])
    app.add_routes(
        [
            web.get("/", index),
            web.get("/ws", server.handle_websocket),
            web.static("/static", server.statics_path),
        ]
    )
    return app


async def _node_name(api: ApiClient) -> str:
    """The node's name, or its API address if it does not answer."""
    try:
        async with asyncio.timeout(_NAME_TIMEOUT_S):
            node = (await api.status()).node
            return node.name or node.address
    except (EagleError, TimeoutError):
        return urlsplit(api.url).netloc


class _Pages(Server):
    """Starts the process behind a page without a shell, which small images do not have."""

    def __init__(self, command: Sequence[str], *, title: str, public_url: str) -> None:
        super().__init__(shlex.join(command), title=title, public_url=public_url)
        self._argv = command

    async def handle_websocket(self, request: web.Request) -> web.WebSocketResponse:
        """Run one page while its socket is open."""
        page = web.WebSocketResponse(heartbeat=_HEARTBEAT_S)
        await page.prepare(request)
        process = _PageProcess(
            self.command,
            write_bytes=page.send_bytes,
            write_str=page.send_str,
            close=partial(_close, page, WSCloseCode.OK),
            download_manager=self.download_manager,
        )
        process.argv = self._argv
        process.ended = partial(_close, page, WSCloseCode.INTERNAL_ERROR)
        try:
            await process.start(*_size(request))
        except OSError as error:
            log.error("no page can be started: %s", error)
            await page.close(code=WSCloseCode.INTERNAL_ERROR, message=b"no process for the page")
            return page
        try:
            await self._process_messages(page, process)
        finally:
            await process.stop()
        return page


class _PageProcess(AppService):
    """A dashboard whose terminal is a page."""

    argv: Sequence[str] = ()
    ended: Callable[[], Awaitable[None]]
    """Called when the process has ended."""

    async def run(self) -> None:
        await super().run()
        await self.ended()

    async def _open_app_process(self, width: int = 80, height: int = 24) -> Process:
        self._process = await asyncio.create_subprocess_exec(
            *self.argv,
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            env=self._build_environment(width=width, height=height),
        )
        self._stdin = self._process.stdin
        return self._process


async def _close(page: web.WebSocketResponse, code: int) -> None:
    """Close the page's socket, unless it is closed."""
    await page.close(code=code)


def _size(request: web.Request) -> tuple[int, int]:
    """The page's columns and rows, by default 80x24."""
    wanted = (request.query.get("width", ""), request.query.get("height", ""))
    columns, rows = (int(each) if each.isdecimal() else 0 for each in wanted)
    return columns or 80, rows or 24


def _guard(name: str, token: str) -> Middleware:
    cookie = f"eagle-node-{name.rpartition(':')[2]}"
    """Cookies are shared by the ports of a host."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.host != name:
            raise web.HTTPForbidden(text=f"this is {name}, not {request.host}\n")
        if why := csrf_error(request.method, request.headers, names=None, has_pages=True):
            raise web.HTTPForbidden(text=f"{why}\n")
        if _is_token(request.cookies.get(cookie, ""), token):
            return await handler(request)
        if request.path == "/" and _is_token(request.query.get("token", ""), token):
            answer = web.HTTPSeeOther("/")
            answer.set_cookie(cookie, token, httponly=True, samesite="Strict", path="/")
            raise answer
        raise web.HTTPForbidden(text="open the address that eagle-node tui --web has printed\n")

    return check


def _is_token(shown: str, token: str) -> bool:
    return hmac.compare_digest(shown.encode(), token.encode())
