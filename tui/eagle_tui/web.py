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
from collections.abc import Callable, Sequence
from html import escape
from string import Template
from urllib.parse import urlsplit

from aiohttp import WSCloseCode, web
from aiohttp.typedefs import Handler, Middleware
from textual_serve.app_service import AppService
from textual_serve.server import Server

from eagle_node.api.client import ApiClient
from eagle_node.common.errors import EagleError
from eagle_node.common.http_server import csrf_error
from eagle_tui.palette import palettes

log = logging.getLogger(__name__)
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
    token = secrets.token_urlsafe(24)
    name = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    server = _SocketServer(shlex.join(command))

    async def index(_: web.Request) -> web.Response:
        title = escape(f"eagle-node on {await _node_name(api)}")
        url = escape(f"ws://{name}/ws")
        page = _PAGE.substitute(vars(palettes()[theme]), title=title, socket_url=url)
        return web.Response(text=page, content_type="text/html")

    app = web.Application(middlewares=[_guard(name, token)])
    app.router.add_get("/", index)
    app.router.add_get("/ws", server.handle_websocket)
    app.router.add_static("/static", server.statics_path)
    runner = web.AppRunner(app, shutdown_timeout=1.0, access_log=None)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        on_ready(f"http://{name}/?token={token}")
        await asyncio.Event().wait()
    finally:
        await runner.cleanup()


def _guard(name: str, token: str) -> Middleware:
    """Admits requests for the host and port ``name`` that have ``token``."""
    cookie = f"eagle-node-{name.rpartition(':')[2]}"  # the ports of a host share their cookies

    def is_token(shown: str) -> bool:
        return hmac.compare_digest(shown.encode(errors="replace"), token.encode())

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.host != name:
            raise web.HTTPForbidden(text=f"this is {name}, not {request.host}\n")
        if why := csrf_error(request, names=None, has_pages=True):
            raise web.HTTPForbidden(text=f"{why}\n")
        if is_token(request.cookies.get(cookie, "")):
            return await handler(request)
        if request.path == "/" and is_token(request.query.get("token", "")):
            answer = web.HTTPSeeOther("/")
            answer.set_cookie(cookie, token, httponly=True, samesite="Strict", path="/")
            raise answer
        raise web.HTTPForbidden(text="open the address that eagle-node tui --web has printed\n")

    return check


async def _node_name(api: ApiClient) -> str:
    """The node's name, or its API address if it does not answer."""
    try:
        async with asyncio.timeout(_NAME_TIMEOUT_S):
            node = (await api.status()).node
            return node.name or node.address
    except (EagleError, TimeoutError):
        return urlsplit(api.url).netloc


class _SocketServer(Server):
    """The WebSocket side of textual-serve."""

    async def handle_websocket(self, request: web.Request) -> web.WebSocketResponse:
        """Run one dashboard while the page's socket is open."""
        page = web.WebSocketResponse(heartbeat=_HEARTBEAT_S)
        await page.prepare(request)
        process = _PageProcess(self, page)
        wanted = (request.query.get("width", ""), request.query.get("height", ""))
        columns, rows = (int(each) if each.isdecimal() else 0 for each in wanted)
        try:
            await process.start(columns or 80, rows or 24)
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
    """A dashboard whose terminal is ``page``. The close code tells a quit from a crash."""

    def __init__(self, server: Server, page: web.WebSocketResponse) -> None:
        super().__init__(
            server.command,
            write_bytes=page.send_bytes,
            write_str=page.send_str,
            close=self._quit,
            download_manager=server.download_manager,
        )
        self._page = page

    async def run(self) -> None:
        await super().run()
        await self._page.close(code=WSCloseCode.INTERNAL_ERROR)

    async def _quit(self) -> None:
        await self._page.close(code=WSCloseCode.OK)

    async def _open_app_process(self, width: int = 80, height: int = 24) -> Process:
        """Start it without a shell, which small images do not have."""
        environment = self._build_environment(width=width, height=height)
        self._process = await asyncio.create_subprocess_exec(
            *shlex.split(self.command), stdin=PIPE, stdout=PIPE, stderr=PIPE, env=environment
        )
        self._stdin = self._process.stdin
        return self._process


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
