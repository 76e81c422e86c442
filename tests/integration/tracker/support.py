"""A tracker on loopback, with a clock that tests set."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from aiohttp import web

from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.config.config import Config
from eagle_node.tracker.messages import TrackerAddress
from eagle_node.tracker.server import TrackerServer


class RunningTracker:
    """A tracker that answers at ``url``; its time stands still unless ``now`` is set."""

    def __init__(self, listener: socket.socket, path: Path | None, config: Config) -> None:
        self.now = 0.0
        self.metrics = Metrics()
        self.url = f"http://{bound_address(listener)}"
        own = TrackerAddress(bound_address(listener).host, bound_address(listener).port)
        self.service = TrackerServer(config, self.metrics, path, lambda: self.now, lambda: own)


@asynccontextmanager
async def tracker(
    path: Path | None = None,
    *,
    interval_s: float = 30.0,
    address: Address | None = None,
    store: str = "",
) -> AsyncIterator[RunningTracker]:
    """A real server."""
    listener = listen_tcp(address or Address("127.0.0.1", 0), flag="--tracker-port")
    running = RunningTracker(
        listener, path, Config(announce_interval=interval_s, tracker_store=store)
    )
    async with running.service:
        runner = web.AppRunner(running.service.app())
        await runner.setup()
        try:
            await web.SockSite(runner, listener).start()
            yield running
        finally:
            await runner.cleanup()
