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
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from eagle_tui.pages import PAGES
from msgspec.structs import replace

from tests.bench.report import Limit, Report, bench
from tests.support.fake_node import FakeNode
from tests.tui.driver import Driver, dashboard

FRAME_LIMIT_MS = 100.0
"""The delay that people perceive as instant (Card, Robertson and Mackinlay 1991)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """Frame and page change times in milliseconds, and CPU seconds per second."""

    frames_ms: list[float]
    pages_ms: list[float]
    cpu_share: float


async def measure(options: argparse.Namespace, _: Path) -> Report:
    """The small fleet and the large one."""
    gc.freeze()  # as the command does
    small = _summary(await _measure(20, 5, options))
    large = _summary(await _measure(options.members, options.transfers, options))
    return Report(
        bench="dashboard",
        parameters={"members": options.members, "transfers": options.transfers},
        limit=Limit(
            what="a frame time that people perceive as instant", value=FRAME_LIMIT_MS, unit="ms"
        ),
        baseline={"what": "20 members, 5 transfers", **small},
        result=large,
        ratio=large["frame_median_ms"] / FRAME_LIMIT_MS,
        columns=["", "20 members", f"{options.members} members"],
        rows=[
            [name, f"{small[key]:.2f}", f"{large[key]:.2f}"]
            for name, key in (
                ("frame, median (ms)", "frame_median_ms"),
                ("frame, worst (ms)", "frame_worst_ms"),
                ("from a key to the new page, median (ms)", "page_median_ms"),
                ("from a key to the new page, worst (ms)", "page_worst_ms"),
                ("processors at 1 Hz", "cpu_share"),
            )
        ],
    )


async def _measure(members: int, transfers: int, arguments: argparse.Namespace) -> Sample:
    node = FakeNode(members=members, transfers=transfers, blobs=500)
    async with dashboard(node=node, size=(200, 50)) as ui:
        frames: list[float] = []
        pages: list[float] = []
        for number in range(1, len(PAGES) + 1):
            pages.append(await _page(ui, number))
            await ui.pilot.pause()
            await ui.poll()
            frames += [await _frame(ui, n) for n in range(arguments.frames)]
        await ui.pilot.press("2")
        share = await _share(ui, arguments.watch)
    return Sample(frames_ms=frames, pages_ms=pages, cpu_share=share)


async def _page(ui: Driver, number: int) -> float:
    """Time a page change, from the key's action until the page is drawn."""
    drawn = asyncio.Event()
    begun = time.perf_counter()
    ui.app.action_page_at(number)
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


def _summary(sample: Sample) -> Mapping[str, float]:
    return {
        "frame_median_ms": statistics.median(sample.frames_ms),
        "frame_worst_ms": max(sample.frames_ms),
        "page_median_ms": statistics.median(sample.pages_ms),
        "page_worst_ms": max(sample.pages_ms),
        "cpu_share": sample.cpu_share,
    }


if __name__ == "__main__":
    bench(
        measure,
        members=(1000, ""),
        transfers=(200, ""),
        frames=(15, "frames per page"),
        watch=(6.0, "seconds"),
    )
