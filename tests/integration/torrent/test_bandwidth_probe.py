"""Bandwidth probes between nodes, and when they run."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import Metrics, total
from eagle_node.download.bandwidth_probe import MAX_RATE, BandwidthProbe, measure_bandwidth
from eagle_node.tracker.messages import PeerAddress
from tests.integration.torrent.rig import LOOPBACK, own_node, rig
from tests.integration.torrent.test_http import answering, reading, service, serving
from tests.unit.tracker.builders import node_id

ELSEWHERE = "127.0.0.2"
"""An address that counts as another host."""


async def test_a_probe_respects_the_limits_of_both_ends(tmp_path: Path) -> None:
    """A fast link gives the maximum rate, also with concurrent probes. No blob data is sent."""
    async with rig(tmp_path) as holder:
        async with serving(service(holder)) as at:
            async with reading() as client:
                rates = await asyncio.gather(*(measure_bandwidth(client, at) for _ in range(3)))
                assert all(0 < rate <= MAX_RATE for rate in rates)
            async with reading(download=1_000_000) as client:
                assert 0 < await measure_bandwidth(client, at) < MAX_RATE / 4
        async with serving(service(holder, upload=400_000)) as at, reading() as client:
            assert 0 < await measure_bandwidth(client, at) < MAX_RATE / 4
        assert total(holder.metrics.peer_upload_bytes) == 0


async def test_a_probe_fails_if_the_peer_sends_no_data() -> None:
    """The peer runs an older version, or its port is closed."""

    async def refuse(_: web.Request) -> web.Response:
        raise web.HTTPNotFound

    async with reading() as client:
        async with serving(answering(refuse)) as at:
            with pytest.raises(Unavailable, match="404"):
                await measure_bandwidth(client, at)
        with pytest.raises(Unavailable, match="refused"):
            await measure_bandwidth(client, at)


async def test_a_node_measures_when_nothing_uses_its_link(tmp_path: Path) -> None:
    """It records results and failures, and skips nodes on its own host."""
    busy, metrics = True, Metrics()
    async with (
        rig(tmp_path) as holder,
        serving(service(holder), host=ELSEWHERE) as other,
        reading() as client,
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
