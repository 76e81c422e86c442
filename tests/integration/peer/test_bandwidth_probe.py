"""Bandwidth probes between nodes, and when they run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from aiohttp import ClientSession, web

from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.tasks import RateLimit, background
from eagle_node.peer.bandwidth_probe import (
    MAX_RATE,
    PROBE_PATH,
    PROBE_SIZE,
    BandwidthProbe,
    measure_bandwidth,
    serve_probes,
)
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.tracker.messages import PeerAddress
from tests.support import http
from tests.unit.peer.examples import address_of
from tests.unit.tracker.builders import node_id


@pytest.fixture
async def session() -> AsyncIterator[ClientSession]:
    async with http.client() as session:
        yield session


@asynccontextmanager
async def probed(upload: int = 0) -> AsyncIterator[str]:
    """The URL of a node with this upload limit."""
    app = web.Application()
    serve_probes(app, RateLimit(upload))
    (route,) = app.router.routes()
    async with http.web_server(web.get(PROBE_PATH, route.handler)) as url:
        yield url


async def test_a_probe_respects_the_limits_of_both_ends(session: ClientSession) -> None:
    """A fast link gives at most the maximum rate, also with concurrent probes."""
    async with probed() as url:
        probes = (measure_bandwidth(session, url, RateLimit(0)) for _ in range(3))
        assert all(0 < each.rate <= MAX_RATE for each in await asyncio.gather(*probes))
        found = await measure_bandwidth(session, url, RateLimit(1_000_000))
        assert 0 < found.rate < MAX_RATE / 4
    async with probed(upload=1_000_000) as url:
        assert 0 < (await measure_bandwidth(session, url, RateLimit(0))).rate < 1_500_000


@pytest.mark.parametrize(("upload", "download"), [(500_000, 0), (0, 500_000)])
async def test_the_limit_of_either_end_is_not_taken_for_the_link(
    session: ClientSession, upload: int, download: int
) -> None:
    """A seeder would then let its layers queue for an origin that no limit applies to."""
    async with probed(upload) as url:
        assert (await measure_bandwidth(session, url, RateLimit(download))).is_lower_bound


@pytest.mark.parametrize("limit", ["", "none", "9" * 400], ids=["empty", "word", "huge"])
async def test_a_malformed_limit_fails_no_probe(session: ClientSession, limit: str) -> None:
    async def send(_: web.Request) -> web.Response:
        return web.Response(body=bytes(PROBE_SIZE), headers={"Eagle-Upload-Limit": limit})

    async with http.web_server(web.get(PROBE_PATH, send)) as url:
        assert (await measure_bandwidth(session, url, RateLimit(0))).rate > 0


async def test_a_probe_fails_if_the_peer_sends_no_data(session: ClientSession) -> None:
    async with http.web_server() as url:
        with pytest.raises(Unavailable, match="404"):
            await measure_bandwidth(session, url, RateLimit(0))
    with pytest.raises(Unavailable, match="sends no probe"):
        await measure_bandwidth(session, url, RateLimit(0))


async def test_only_a_few_probes_are_sent_at_a_time(session: ClientSession) -> None:
    """Without a cluster key, anybody may request one."""
    async with probed(upload=1) as url, AsyncExitStack() as stack:
        answers = [
            await stack.enter_async_context(session.get(url + PROBE_PATH)) for _ in range(17)
        ]
        assert [each.status for each in answers] == [200] * 16 + [429]


async def test_a_node_measures_when_nothing_uses_its_link(session: ClientSession) -> None:
    """It records results and failures, and reports the best of several."""
    is_idle = False
    metrics = Metrics()
    traffic = PeerTraffic(metrics)
    probe = BandwidthProbe(session, traffic, is_encrypted=False, is_idle=lambda: is_idle)
    rates: asyncio.Queue[int] = asyncio.Queue()
    probe.on_rate.append(rates.put_nowait)
    async with probed() as url, background(probe.run(), name="probe"):
        at = address_of(url)

        def peer(number: int, port: int = at.port) -> PeerAddress:
            return PeerAddress(node_id=node_id(number), host=at.host, port=port)

        for is_idle in (False, True):
            probe.measure([peer(2), peer(3, port=9)])
            await probe.settled()
            assert bool(probe.results) == is_idle
        found = {each.node_id: each.rate for each in probe.results}
        assert found[node_id(2)] > found[node_id(3)] == 0
        assert total(metrics.link_bytes_per_second) == found[node_id(2)]
        probe.measure([peer(5)])
        assert await rates.get() >= found[node_id(2)]
