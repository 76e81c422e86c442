"""The dashboard's page in a real browser."""

from __future__ import annotations

import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.support.browser import served
from tests.support.chromium import tab
from tests.tui.fleet import Fleet
from tests.tui.stage import Server

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("chromium") is None, reason="apt has no chromium here"),
]

NOTICE = "document.getElementById('notice')"
STATE = "document.getElementById('state').textContent"
IS_DRAWN = f"document.readyState === 'complete' && {NOTICE}?.hidden === true"


@pytest.fixture
async def node() -> AsyncIterator[Server]:
    server = Server(Fleet())
    await server.start()
    yield server
    await server.stop()


def web(node: Server, listen: str = "127.0.0.1:0") -> list[str]:
    """The command that serves the page."""
    return [sys.executable, "-m", "eagle_node", "tui", "--web", listen, "--api", node.url]


async def test_the_page_shows_the_dashboard_and_takes_keys(node: Server, tmp_path: Path) -> None:
    """It is titled, drawn and focused; ``q`` closes it, and a click opens it again."""
    async with (
        served(web(node), log=tmp_path / "web.log") as (url, token),
        tab(f"{url}/?token={token}", tmp_path, width=1280, height=800) as page,
    ):
        await page.shows(IS_DRAWN)
        assert await page.value("document.title") == "eagle-node on us-1-web-0002"
        assert token not in await page.value("location.href")
        await page.shows("document.activeElement.className === 'xterm-helper-textarea'")
        await page.press("q")
        await page.shows(f"!{NOTICE}.hidden && {STATE} === 'the dashboard was closed'")
        await page.value("document.getElementById('again').click()")
        await page.shows(IS_DRAWN)


async def test_a_phone_shows_all_columns(node: Server, tmp_path: Path) -> None:
    """Nothing is wider than the screen, and no keyboard covers half of it."""
    async with (
        served(web(node), log=tmp_path / "web.log") as (url, token),
        tab(f"{url}/?token={token}", tmp_path, width=412, height=915) as page,
    ):
        await page.shows(IS_DRAWN)
        assert await page.value("document.documentElement.scrollWidth <= innerWidth")
        assert await page.value("document.activeElement === document.body")


async def test_the_page_reports_a_lost_server(node: Server, tmp_path: Path) -> None:
    async with AsyncExitStack() as browser:
        async with served(web(node), log=tmp_path / "first.log") as (url, token):
            page = await browser.enter_async_context(
                tab(f"{url}/?token={token}", tmp_path, width=1280, height=800)
            )
            await page.shows(IS_DRAWN)
        await page.shows(f"{STATE} === 'connection lost, trying again …'")
        listen = url.removeprefix("http://")
        async with served(web(node, listen), log=tmp_path / "second.log"):
            await page.shows(f"{STATE}.includes('open the address that it has printed')")
