"""Runs a headless dashboard at a `FakeNode`, under a clock that only tests move."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from eagle_tui.app import Dashboard
from eagle_tui.pages import PAGES
from eagle_tui.palette import DARK
from eagle_tui.widgets import VirtualTable
from textual.events import Key
from textual.keys import _character_to_key
from textual.pilot import Pilot
from textual.strip import Strip
from textual.widget import Widget
from textual.widgets import Input

from eagle_node.api.access import Access
from eagle_node.api.client import ApiClient
from tests.support.fake_node import FakeNode
from tests.support.waiting import until


class Driver:
    """Presses keys and reads the screen."""

    pilot: Pilot[None]

    def __init__(self, node: FakeNode, api: ApiClient, theme: str, first_page: str) -> None:
        self.node, self.now = node, 1000.0
        self.app = Dashboard(api, PAGES, clock=lambda: self.now, theme=theme, first_page=first_page)

    @property
    def table(self) -> VirtualTable[Any]:
        return self.app.page.query_one(VirtualTable)

    @property
    def strips(self) -> list[Strip]:
        return self.app.screen._compositor.render_strips()  # noqa: SLF001 - no public way

    @property
    def text(self) -> str:
        return "".join(f"{strip.text.rstrip()}\n" for strip in self.strips)

    @property
    def row(self) -> str:
        """The line under the cursor."""
        return next((line for line in self.text.splitlines() if "│▌" in line), "")

    async def press(self, *keys: str) -> None:
        """Press keys, and wait until the screen shows what the dashboard knows."""
        for key in keys:
            is_typed = isinstance(self.app.focused, Input) and len(key) == 1
            self.app.post_message(_key_event(key))
            await (self._handle_messages() if is_typed else self._draw())
        self.app.show()
        await self._draw()

    async def click(self, widget: Widget | str, offset: tuple[int, int] = (0, 0)) -> None:
        await self.pilot.click(widget, offset)
        await self.press()

    async def until(self, fact: Callable[[], object]) -> None:
        await until(fact)
        await self.press()

    async def shows(self, text: str) -> None:
        await self.until(lambda: text in self.text)

    async def poll(self, *keys: str) -> None:
        """Press keys, then wait for a poll that has begun after them."""

        def has_polled() -> bool:
            if node.polls < wanted:
                node.poll_now()
            return node.polls >= wanted

        if keys:
            await self.press(*keys)
        node, wanted = self.app.node, self.app.node.polls + 2
        await self.until(has_polled)

    async def open(self, keys: str) -> None:
        """Go to a page. ``\\r`` is Enter, and ``@`` moves the cursor to the node that is asked."""
        for key in keys:
            if key == "@":
                self.table.go_to(self.app.node.id)
            else:
                await self.poll("enter" if key == "\r" else key)

    async def _draw(self) -> None:
        await self._handle_messages()
        await self.pilot.pause(0)
        await self._handle_messages()

    async def _handle_messages(self) -> None:
        """Textual's pilot would wait for an idle CPU, and takes a busy machine for an idle app."""
        loop: Any = asyncio.get_running_loop()
        while loop._ready:  # noqa: ASYNC110, SLF001 - no public way
            await asyncio.sleep(0)


def _key_event(key: str) -> Key:
    """``key`` is a character, or a name such as ``ctrl+u``."""
    return Key(_character_to_key(key), key) if len(key) == 1 else Key(key, None)


@asynccontextmanager
async def dashboard(
    page: str = "1",
    node: FakeNode | None = None,
    *,
    size: tuple[int, int] = (80, 24),
    theme: str = DARK,
    read_only: bool = False,
) -> AsyncIterator[Driver]:
    """A dashboard that has the node's events, and shows the page that the keys ``page`` open."""
    async with (
        node or FakeNode() as node,
        ApiClient(node.url, read_only=read_only, timeout_s=600) as api,
    ):
        for event in node.past_events:
            node.events.publish(event)
        ui = Driver(node, api, theme, first_page=list(PAGES)[int(page[0]) - 1])
        async with ui.app.run_test(size=size, notifications=True) as ui.pilot:
            if node.anonymous is Access.FULL:
                await until(lambda: len(ui.app.node.events) == len(node.past_events))
            await until(lambda: ui.app.node.polls)
            await ui.press()
            await ui.open(page[1:])
            yield ui
