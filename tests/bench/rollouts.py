"""How fast the page of roll-outs answers a key, and its CPU use, with 1,000 hosts in a wave.

The dashboard runs headless at 200x60. Another process serves the control API, and feeds a real
board with simulated reports, so that only the dashboard's CPU time counts.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import statistics
import sys
import time
from pathlib import Path

from eagle_tui.app import Dashboard
from eagle_tui.pages import PAGES

from eagle_node.api.client import ApiClient
from tests.bench.dashboard import FRAME_LIMIT_MS
from tests.bench.report import Limit, Report, bench
from tests.support.fake_node import FakeNode
from tests.support.process import running
from tests.support.waiting import until

KEYS = ("down", "down", "pagedown", "pageup", "f", "pagedown", "f", "right", "left", "down", "up")
SERVER = "import asyncio, tests.bench.rollouts as b; asyncio.run(b.serve({hosts}))"


async def serve(hosts: int) -> None:
    node = FakeNode(members=hosts)
    node.wave_bytes *= 4
    await node.rollouts()
    async with node:
        print(node.url, flush=True)
        while True:
            await asyncio.sleep(1)
            node.now += 1
            node.wave.report(node.now)


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """A dozen hosts, and many."""
    small = await _measure(12, options, directory / "small.log")
    large = await _measure(options.hosts, options, directory / "large.log")
    return Report(
        parameters={"hosts": options.hosts},
        limit=Limit("a delay that people perceive as instant", FRAME_LIMIT_MS, "ms"),
        baseline={"what": "12 hosts", **small},
        result=large,
        ratio=large["key_median_ms"] / FRAME_LIMIT_MS,
    )


async def _measure(hosts: int, options: argparse.Namespace, log: Path) -> dict[str, float]:
    argv = [sys.executable, "-c", SERVER.format(hosts=hosts)]
    async with (
        running(argv, log=log, ready=lambda: "\n" in log.read_text()) as server,
        ApiClient(server.log().strip()) as api,
    ):
        app = Dashboard(api, PAGES, first_page="rollouts")
        gc.freeze()  # as the command does
        async with app.run_test(size=(200, 60)) as pilot:
            await until(lambda: app.node.rollout)
            await pilot.pause(1)
            before, begun = time.process_time(), time.perf_counter()
            await asyncio.sleep(options.watch)
            share = (time.process_time() - before) / (time.perf_counter() - begun)
            keys = [await _key(app, key) for key in KEYS * options.rounds]
    walls, cpus = zip(*keys, strict=True)
    return {
        "key_median_ms": statistics.median(walls),
        "key_worst_ms": max(walls),
        "key_median_cpu_ms": statistics.median(cpus),
        "key_worst_cpu_ms": max(cpus),
        "cpu_share": share,
    }


async def _key(app: Dashboard, key: str) -> tuple[float, float]:
    """Milliseconds from a key until the page is drawn: of the clock, and of the CPU."""
    await asyncio.sleep(0.3)
    drawn = asyncio.Event()
    before, begun = time.process_time(), time.perf_counter()
    # The pilot would wait for an idle CPU.
    await app._check_bindings(key, priority=key in ("left", "right"))  # noqa: SLF001
    await asyncio.sleep(0)
    app.page.call_after_refresh(drawn.set)
    await drawn.wait()
    return (time.perf_counter() - begun) * 1000, (time.process_time() - before) * 1000


if __name__ == "__main__":
    bench(measure, hosts=(1000, ""), rounds=(3, "of all keys"), watch=(10.0, "seconds"))
