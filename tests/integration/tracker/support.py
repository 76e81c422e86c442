"""A tracker on loopback, with a clock that tests set."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from aiohttp import web

from eagle_node.common.metrics import Metrics, total
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.config.config import Config
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, TrackerAddress
from eagle_node.tracker.server import TrackerServer
from tests.support.waiting import until

TIMEOUT_S = 60.0
"""The timeout of each call. A node's default is too short for a busy machine."""


class RunningTracker:
    """A tracker that answers at ``url``, and a client. Time stands still unless ``now`` is set."""

    def __init__(self, address: Address, path: Path | None, config: Config) -> None:
        self.now = 0.0
        self.address, self.url = address, f"http://{address}"
        self.metrics, own = Metrics(), TrackerAddress(address.host, address.port)
        self.service = TrackerServer(config, self.metrics, path, lambda: self.now, lambda: own)
        self.client = TrackerClient([self.url], timeout_s=TIMEOUT_S, clock=lambda: self.now)

    @property
    def plans(self) -> int:
        """The plans that it has given."""
        return total(self.metrics.tracker_plans)

    async def announce(self, *announcements: Announcement) -> None:
        """Send announcements, and wait until they are written: a reply does not wait long."""
        for each in announcements:
            await self.client.announce(each)
        await until(lambda: not total(self.metrics.tracker_queued))

    async def expire(self, now: float) -> None:
        self.now = now
        await self.service.expire()


@asynccontextmanager
async def tracker(
    path: Path | None = None, *, interval_s: float = 30.0, port: int = 0, store: str = ""
) -> AsyncIterator[RunningTracker]:
    """A real server."""
    listener = listen_tcp(Address("127.0.0.1", port), flag="--peer-port")
    config = Config(announce_interval=interval_s, tracker_store=store)
    running = RunningTracker(bound_address(listener), path, config)
    async with running.service, running.client:
        runner = web.AppRunner(running.service.app(), handler_cancellation=True)
        await runner.setup()
        try:
            await web.SockSite(runner, listener).start()
            yield running
        finally:
            await runner.cleanup()
