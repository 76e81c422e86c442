"""Bandwidth probes between nodes, and when they run."""

from __future__ import annotations

import asyncio

import pytest
from aiohttp import web

from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import Metrics, total
from eagle_node.download.bandwidth_probe import MAX_RATE, BandwidthProbe, measure_bandwidth
from eagle_node.tracker.messages import PeerAddress
from tests.integration.download.builders import (
    LOOPBACK,
    Parts,
    own_node,
    segment_client,
    serving,
)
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
    busy, metrics = True, Metrics()
    async with (
        serving(local.segment_server(), host=ELSEWHERE) as other,
        segment_client() as client,
    ):
        links = BandwidthProbe(
            own_node=own_node(),
            segments=client,
            is_idle=lambda: not busy,
            metrics=metrics,
        )
        told: asyncio.Queue[int] = asyncio.Queue()
        links.on_rate.append(told.put_nowait)
        running = asyncio.create_task(links.run(), name="links")
        peers = [
            PeerAddress(node_id=node_id(number), host=host, port=9, http_port=port)
            for number, host, port in (
                (2, ELSEWHERE, other.http_port),
                (3, ELSEWHERE, 9),
                (4, LOOPBACK, other.http_port),
            )
        ]
        links.measure(peers)
        await links.settled()
        assert not links.results
        busy = False
        links.measure(peers)
        await links.settled()
        found = {each.node_id: each.rate for each in links.results}
        assert found.keys() == {node_id(2), node_id(3)}
        assert found[node_id(2)] > found[node_id(3)] == 0
        assert total(metrics.link_bytes_per_second) == found[node_id(2)]
        fifth = PeerAddress(node_id=node_id(5), host=ELSEWHERE, port=9, http_port=other.http_port)
        links.measure([fifth])
        assert await told.get() >= found[node_id(2)], "the better of two"
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
