"""Rate limits hold over all of a node's traffic, as its network interface counts it."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest

from tests.support.images import random_image
from tests.support.pulls import pull_blob
from tests.support.site import site

LIMIT = 2_000_000
"""Bytes/s."""
SECONDS = 6.0
MIN_RATIO, MAX_RATIO = 0.85, 1.05
"""The allowed average, as a fraction of the limit.

libtorrent counts headers for packets of 1500 bytes, but these links carry packets of 64 KiB.
"""
SIZE = 19 << 20
"""The size of both blobs. Even one alone is more than the limit allows in the test's time."""


@pytest.mark.alone
@pytest.mark.parametrize("transport", ["http", "bittorrent"])
async def test_limits_cover_all_that_a_node_receives_and_sends(
    tmp_path: Path, transport: str
) -> None:
    """Download and upload are measured at the same time, on separate links.

    Download: one blob from a peer, and an uncached one from the registry. Upload: two children pull
    different blobs from the only holder. Bandwidth measurement is off, because it would run before
    the test starts to count.
    """
    image = random_image(tmp_path / "image", [SIZE, SIZE])
    first, second = (layer.digest for layer in image.layers)
    hosts = ("holder", "down", "up", "one", "two")
    async with site(
        tmp_path,
        f"--transport={transport}",
        "--measure-bandwidth",
        "false",
        image=image,
        hosts=hosts,
    ) as here:
        holder = await here.node("holder")
        up = await here.node("up", "--upload-limit", f"{LIMIT}")
        await pull_blob(holder, first)
        for digest in (first, second):
            await pull_blob(up, digest)
        small = ("--cache-size", f"{SIZE * 3 // 2}")
        down = await here.node("down", *holder.pins, "--download-limit", f"{LIMIT}", *small)
        one, two = [await here.node(name, *up.pins) for name in ("one", "two")]
        pulls = [
            asyncio.create_task(pull_blob(node, digest))
            for node, digest in ((down, first), (down, second), (one, first), (two, second))
        ]
        loop = asyncio.get_running_loop()
        await asyncio.sleep(1.0)
        before, started = await here.net.traffic(), loop.time()
        await asyncio.sleep(SECONDS)
        after, elapsed = await here.net.traffic(), loop.time() - started
        assert not any(pull.done() for pull in pulls), "the pulls ended too early to measure"
        for pull in pulls:
            pull.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(*pulls)
    received = (after["down"].received - before["down"].received) / elapsed
    sent = (after["up"].sent - before["up"].sent) / elapsed
    assert MIN_RATIO <= received / LIMIT <= MAX_RATIO
    assert MIN_RATIO <= sent / LIMIT <= MAX_RATIO
