"""Bandwidth probes between nodes, and when they run."""

from __future__ import annotations

import asyncio

import pytest
from aiohttp import web

from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.tasks import background
from eagle_node.download.bandwidth_probe import MAX_RATE, BandwidthProbe, measure_bandwidth
from eagle_node.tracker.messages import PeerAddress
from tests.integration.download.builders import LOOPBACK, Parts, own_node, segment_client, serving
from tests.unit.tracker.builders import node_id

ELSEWHERE = "127.0.0.2"
"""An address that counts as another host."""


async def test_a_probe_respects_the_limits_of_both_ends(local: Parts) -> None:
    """A fast link gives the maximum rate, also with concurrent probes. No blob data is sent."""
    async with serving(local.segment_server()) as at:
        async with segment_client() as client:
            rates = await asyncio.gather(*(measure_bandwidth(client, at) for _ in range(3)))
            assert all(0 < rate <= MAX_RATE for rate in rates)
        async with segment_client(download=1_000_000) as client:
            assert 0 < await measure_bandwidth(client, at) < MAX_RATE / 4
    async with serving(local.segment_server(upload=400_000)) as at, segment_client() as client:
        assert 0 < await measure_bandwidth(client, at) < MAX_RATE / 4
    assert total(local.metrics.peer_upload_bytes) == 0


async def test_a_probe_fails_if_the_peer_sends_no_data() -> None:
    """The peer runs an older version, or its port is closed."""

    async def refuse(_: web.Request) -> web.Response:
        raise web.HTTPNotFound

    async with segment_client() as client:
        async with serving(refuse) as at:
            with pytest.raises(Unavailable, match="404"):
                await measure_bandwidth(client, at)
        with pytest.raises(Unavailable, match="refused"):
            await measure_bandwidth(client, at)


async def test_a_node_measures_when_nothing_uses_its_link(local: Parts) -> None:
    """It records results and failures, and skips nodes on its own host."""
    is_idle, metrics = False, Metrics()
    async with serving(local.segment_server(), host=ELSEWHERE) as other, segment_client() as client:

        def peer(number: int, host: str = ELSEWHERE, port: int = other.http_port) -> PeerAddress:
            return PeerAddress(node_id=node_id(number), host=host, port=9, http_port=port)

        probe = BandwidthProbe(
            own_node=own_node(), segments=client, is_idle=lambda: is_idle, metrics=metrics
        )
        rates: asyncio.Queue[int] = asyncio.Queue()
        probe.on_rate.append(rates.put_nowait)
        async with background(probe.run(), name="probe"):
            for is_idle in (False, True):
                probe.measure([peer(2), peer(3, port=9), peer(4, LOOPBACK)])
                await probe.settled()
                assert bool(probe.results) == is_idle
            found = {each.node_id: each.rate for each in probe.results}
            assert found.keys() == {node_id(2), node_id(3)}
            assert found[node_id(2)] > found[node_id(3)] == 0
            assert total(metrics.link_bytes_per_second) == found[node_id(2)]
            probe.measure([peer(5)])
            assert await rates.get() >= found[node_id(2)], "the better of two"
