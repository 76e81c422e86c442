"""What a pull waits for."""

from __future__ import annotations

from pathlib import Path

from eagle_node.api.rollouts import Bottleneck, Cause
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import digest_of
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.peer.traffic import Limits, PeerTraffic
from eagle_node.proxy.pulls import Pull, ResponseProgress
from eagle_node.registry.names import Repository
from eagle_node.rollouts.waits import ORIGIN, Observer
from tests.unit.cache.builders import make_cache


async def test_a_busy_client_is_the_cause_only_when_its_blob_is_here(tmp_path: Path) -> None:
    """So the explanation of a pull names what its roll-out names."""
    digest = digest_of(b"layer")
    pull = Pull("app", Repository("r.example", "app"), ("127.0.0.1", "docker"))
    pull.responses.append(ResponseProgress(Metrics(), pull, digest, is_writing=lambda: True))
    async with make_cache(tmp_path) as cache:
        traffic = PeerTraffic(Metrics(), Limits(upload=0, download=0))
        scheduler = OriginScheduler(link_rate=lambda: 0)
        here = Observer(node_id="a", name="a", traffic=traffic, cache=cache, scheduler=scheduler)
        for wait in (Bottleneck(cause=Cause.PEER, node="b"), ORIGIN):
            assert here.of_pull(pull, {digest: wait}) == wait
        assert here.of_pull(pull, {}).cause == Cause.CLIENT
