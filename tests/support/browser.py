"""Runs ``eagle-node tui --web`` and accesses it by HTTP, or in Chromium (DevTools protocol)."""

from __future__ import annotations

import asyncio
import itertools
import json
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.process import running
from tests.support.waiting import until_value

TIMEOUT_S = 60.0

_ADDRESS = re.compile(r"open (http://[^/]+)/\?token=(\S+)")


@asynccontextmanager
async def served(argv: Sequence[str], *, log: Path) -> AsyncIterator[tuple[str, str]]:
    """Run ``argv``, a ``tui --web`` command, and yield the base URL and token that it prints."""
    async with running(argv, log=log, ready=lambda: _ADDRESS.search(log.read_text())) as process:
        yield _ADDRESS.findall(process.log())[0]


@asynccontextmanager
async def admitted(url: str, token: str) -> AsyncIterator[tuple[aiohttp.ClientSession, str]]:
    """Open the printed address. Yield the session and the page."""
    jar = aiohttp.CookieJar(unsafe=True)  # cookies of IP addresses
    async with aiohttp.ClientSession(cookie_jar=jar) as browser:
        async with browser.get(f"{url}/?token={token}") as answer:
            assert answer.status == 200
            page = await answer.text()
            assert token not in str(answer.url)
        yield browser, page


async def page_shows(browser: aiohttp.ClientSession, url: str, text: str) -> None:
    """Wait until the process behind the page's socket has drawn ``text``."""
    drawn = ""
    socket_url = f"{url}/ws?width=80&height=24"
    async with asyncio.timeout(TIMEOUT_S), browser.ws_connect(socket_url) as socket:
        async for message in socket:
            if message.type is aiohttp.WSMsgType.BINARY:
                drawn += message.data.decode(errors="replace")
                if text in drawn:
                    return
            elif message.type is aiohttp.WSMsgType.TEXT:
                json.loads(message.data)
    raise AssertionError(f"the socket ended without {text}: {drawn[-500:]}")


class Tab:
    """One browser page."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._ids = itertools.count(1)

    async def call(self, method: str, **parameters: object) -> dict[str, Any]:
        """The result of a DevTools method."""
        number = next(self._ids)
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        while (answer := await self._socket.receive_json()).get("id") != number:
            pass
        assert "error" not in answer, answer
        result: dict[str, Any] = answer["result"]
        return result

    async def value(self, expression: str) -> Any:
        """The value of a JavaScript expression; None while the page is changing."""
        return (await self.call("Runtime.evaluate", expression=expression))["result"].get("value")

    async def shows(self, expression: str) -> None:
        """Wait until a JavaScript expression is true."""
        await until_value(lambda: self.value(expression), lambda it: it is True, timeout=TIMEOUT_S)

    async def press(self, key: str) -> None:
        """Type one character."""
        for kind in ("keyDown", "keyUp"):
            await self.call("Input.dispatchKeyEvent", type=kind, key=key, text=key)


@asynccontextmanager
async def tab(url: str, directory: Path, *, width: int, height: int) -> AsyncIterator[Tab]:
    """Open ``url`` in a new Chromium. A narrow window emulates a phone with a touch screen."""
    profile = directory / "chromium"
    port = profile / "DevToolsActivePort"
    argv = ["chromium", "--headless=new", "--no-sandbox", "--disable-gpu", "--no-first-run"]
    argv += ["--remote-debugging-port=0", f"--user-data-dir={profile}", "about:blank"]

    def is_ready() -> bool:
        return port.exists() and len(port.read_text().split()) == 2

    async with (
        running(argv, log=directory / "chromium.log", ready=is_ready, timeout=TIMEOUT_S),
        aiohttp.ClientSession(f"http://127.0.0.1:{port.read_text().split()[0]}") as client,
    ):
        async with client.get("/json/list") as answer:
            (page,) = [each for each in await answer.json() if each["type"] == "page"]
        async with client.ws_connect(page["webSocketDebuggerUrl"], max_msg_size=0) as socket:
            opened = Tab(socket)
            is_phone = width < height
            size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": is_phone}
            await opened.call("Emulation.setDeviceMetricsOverride", **size)
            await opened.call("Emulation.setTouchEmulationEnabled", enabled=is_phone)
            await opened.call("Page.navigate", url=url)
            yield opened
