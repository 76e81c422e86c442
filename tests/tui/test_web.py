"""The dashboard in a browser."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.support.browser import admitted, page_shows, served, tab
from tests.support.fake_node import FakeNode
from tests.support.http import get
from tests.support.process import CommandFailed, run
from tests.support.waiting import until

WEB = ("--web", "127.0.0.1:0")
NOTICE = "document.getElementById('notice')"
STATE = "document.getElementById('state').textContent"
IS_DRAWN = f"document.readyState === 'complete' && {NOTICE}?.hidden === true"
needs_chromium = pytest.mark.skipif(not shutil.which("chromium"), reason="chromium is missing")


@pytest.fixture
async def tui() -> AsyncIterator[list[str]]:
    """The command of a dashboard at a fake node."""
    async with FakeNode() as node:
        yield [sys.executable, "-m", "eagle_node", "tui", "--api", node.url]


async def test_only_the_token_opens_the_dashboard(tui: list[str], tmp_path: Path) -> None:
    """Its cookie helps neither other sites nor other names, and no other site is loaded."""
    async with served([*tui, *WEB], log=tmp_path / "web.log") as (url, token):
        for path in ("/", "/?token=x", "/static/js/textual.js", "/ws"):
            assert (await get(url + path)).status == 403, path
        async with admitted(url, token) as (browser, page):

            async def has_title() -> bool:
                """A slow node is named by its address."""
                async with browser.get(url) as answer:
                    return "<title>eagle-node on us-1-web-0002</title>" in await answer.text()

            await until(has_title)
            assert f"{url.replace('http', 'ws')}/ws" in page
            assert "http://" not in page.replace(url, "")
            links = re.findall(r'(?:href=|src=|url\()"(?!data:)([^"]+)', page)
            assert len(links) == 3
            for link in links:
                async with browser.get(url + link) as answer:
                    assert answer.status == 200, link
            for headers in ({"Origin": "http://evil.example"}, {"Host": "evil.example"}):
                async with browser.get(url, headers=headers) as answer:
                    assert answer.status == 403
            await page_shows(browser, url, "us-1-web-0002")


async def test_the_page_process_exits_when_its_server_is_killed(tui: list[str]) -> None:
    env = os.environ | {"TEXTUAL_DRIVER": "textual.drivers.web_driver:WebDriver"}
    page = await asyncio.create_subprocess_exec(
        *tui, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, env=env
    )
    assert page.stdin
    assert page.stdout
    try:
        assert await page.stdout.readline() == b"__GANGLION__\n"
        page.stdin.close()
        await asyncio.wait_for(page.stdout.read(), 60)
        assert await page.wait() == 0
    finally:
        if page.returncode is None:
            page.kill()
            await page.wait()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--web", "0.0.0.0:0"], "browsers cannot connect to 0.0.0.0"),
        (["--web", "nowhere"], "has no port"),
        (["--web", "--theme", "nrod"], "did you mean nord"),
        ([], "needs a terminal"),
    ],
)
async def test_bad_addresses_and_pipes_are_refused_with_a_remedy(
    tui: list[str], arguments: list[str], expected: str
) -> None:
    with pytest.raises(CommandFailed, match=rf"status 2(.|\n)*{expected}"):
        await run([*tui, *arguments])


@pytest.mark.slow
@needs_chromium
async def test_the_page_shows_the_dashboard_and_takes_keys(tui: list[str], tmp_path: Path) -> None:
    """It is titled, drawn and focused; ``q`` closes it, and a click opens it again."""
    async with (
        served([*tui, *WEB], log=tmp_path / "web.log") as (url, token),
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


@pytest.mark.slow
@needs_chromium
async def test_a_phone_shows_all_columns_and_no_keyboard(tui: list[str], tmp_path: Path) -> None:
    async with (
        served([*tui, *WEB], log=tmp_path / "web.log") as (url, token),
        tab(f"{url}/?token={token}", tmp_path, width=412, height=915) as page,
    ):
        await page.shows(IS_DRAWN)
        assert await page.value("document.documentElement.scrollWidth <= innerWidth")
        assert await page.value("document.activeElement === document.body")


@pytest.mark.slow
@needs_chromium
async def test_the_page_reports_a_lost_server(tui: list[str], tmp_path: Path) -> None:
    async with AsyncExitStack() as browser:
        async with served([*tui, *WEB], log=tmp_path / "first.log") as (url, token):
            opened = tab(f"{url}/?token={token}", tmp_path, width=1280, height=800)
            page = await browser.enter_async_context(opened)
            await page.shows(IS_DRAWN)
        await page.shows(f"{STATE} === 'connection lost, trying again …'")
        async with served([*tui, "--web", url.removeprefix("http://")], log=tmp_path / "next.log"):
            await page.shows(f"{STATE}.includes('open the address that it has printed')")
