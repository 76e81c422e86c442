"""How long the dashboard takes for a frame, with 1,000 members and 200 transfers.

The dashboard runs headless against a real control API on loopback. A frame covers `show` and the
compositor's update. The baseline has 20 members and 5 transfers. The benchmark also measures page
changes, and CPU use while the dashboard polls once a second and receives events.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import statistics
import time
from pathlib import Path

from eagle_tui.pages import PAGES
from msgspec.structs import replace

from tests.bench.report import Limit, Report, bench
from tests.support.fake_node import FakeNode
from tests.tui.driver import Driver, dashboard

FRAME_LIMIT_MS = 100.0
"""The delay that people perceive as instant (Card, Robertson and Mackinlay 1991)."""


async def measure(options: argparse.Namespace, _: Path) -> Report:
    """The small fleet and the large one."""
    gc.freeze()  # as the command does
    small = await _measure(20, 5, options)
    large = await _measure(options.members, options.transfers, options)
    return Report(
        parameters={"members": options.members, "transfers": options.transfers},
        limit=Limit("a frame time that people perceive as instant", FRAME_LIMIT_MS, "ms"),
        baseline={"what": "20 members, 5 transfers", **small},
        result=large,
        ratio=large["frame_median_ms"] / FRAME_LIMIT_MS,
    )


async def _measure(members: int, transfers: int, arguments: argparse.Namespace) -> dict[str, float]:
    node = FakeNode(members=members, transfers=transfers, blobs=500)
    async with dashboard(node=node, size=(200, 50)) as ui:
        frames: list[float] = []
        pages: list[float] = []
        for name in PAGES:
            pages.append(await _page(ui, name))
            await ui.pilot.pause()
            await ui.poll()
            frames += [await _frame(ui, n) for n in range(arguments.frames)]
        await ui.pilot.press("3")
        share = await _share(ui, arguments.watch)
    return {
        "frame_median_ms": statistics.median(frames),
        "frame_worst_ms": max(frames),
        "page_median_ms": statistics.median(pages),
        "page_worst_ms": max(pages),
        "cpu_share": share,
    }


async def _page(ui: Driver, name: str) -> float:
    """Time a page change, from the key's action until the page is drawn."""
    drawn = asyncio.Event()
    begun = time.perf_counter()
    await ui.app.action_page(name)
    ui.app.call_after_refresh(drawn.set)
    await drawn.wait()
    return (time.perf_counter() - begun) * 1000


async def _frame(ui: Driver, n: int) -> float:
    """Time a frame in which every member's load and every transfer's bytes change."""
    _change_data(ui, n)
    begun = time.perf_counter()
    ui.app.show()
    ui.app.screen._on_timer_update()  # noqa: SLF001 - what the library's frame timer calls
    return (time.perf_counter() - begun) * 1000


def _change_data(ui: Driver, n: int) -> None:
    node = ui.app.node
    node.members = {key: replace(row, unchanged_for_s=n) for key, row in node.members.items()}
    for digest, row in node.transfers.items():
        node.transfers[digest] = replace(row, download_rate=row.download_rate + n)


async def _share(ui: Driver, seconds: float) -> float:
    """CPU seconds per second of the whole process, including the fake node."""
    before, begun = time.process_time(), time.perf_counter()
    await asyncio.sleep(seconds)
    return (time.process_time() - before) / (time.perf_counter() - begun)


if __name__ == "__main__":
    bench(
        measure,
        members=(1000, ""),
        transfers=(200, ""),
        frames=(15, "frames per page"),
        watch=(6.0, "seconds"),
    )
