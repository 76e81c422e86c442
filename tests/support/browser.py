"""Runs ``eagle-node tui --web`` and accesses it as a browser would."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp

from tests.support.process import running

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
