"""Nodes exchange their summaries through a tracker."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from eagle_node.api.schema import History, NodeProblem, ServedFrom, Totals
from eagle_node.app.control import Summaries
from eagle_node.cache.cache import BlobCache
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.config.config import Config
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import MAX_SUMMARY, Announcement
from tests.integration.tracker.support import tracker
from tests.unit.tracker.builders import node

OWN = node(1).node_id
OTHER = node(2).node_id
SERVED = ServedFrom(cache=3, peers=2, registry=1)
TOTALS = Totals(
    since="", served_from=SERVED, registry_bytes=1, peer_download_bytes=2, peer_upload_bytes=3
)


def make_cache(root: Path) -> BlobCache:
    return BlobCache(Config(cache_reserve=0), root, Metrics())


def summaries(
    node_id: NodeId,
    client: TrackerClient | None,
    cache: BlobCache,
    *problems: NodeProblem,
    departed: Collection[str] = (),
) -> Summaries:
    """The summaries of a node with recent traffic."""
    return Summaries(
        node_id=node_id,
        address=lambda: Address("10.0.0.1", 14301),
        tracker=client,
        cache=cache,
        totals=lambda: TOTALS,
        history=lambda: History(
            interval_s=1.0,
            from_registries=(99, *[10] * 5),
            from_peers=(99, *[20] * 5),
            to_peers=(0,) * 6,
            served=(0, 0, 0, 0, 0, 50),
        ),
        problems=lambda: problems,
        departed=lambda: departed,
    )


async def test_a_node_gets_the_summaries_of_all_others(tmp_path: Path) -> None:
    """The tracker identifies each sender. Malformed summaries and expired nodes are left out."""
    full = NodeProblem(level="error", subject="disk", text='"full" ' * 400, remedy="make room")
    async with make_cache(tmp_path) as cache, tracker() as running:
        client = running.client
        text = summaries(OWN, client, cache, full).text()
        assert len(text) <= MAX_SUMMARY
        await client.announce(Announcement(node=node(2), summary=text))
        await client.announce(Announcement(node=node(3), summary='{"id": 7}'))
        own, other = (await summaries(OWN, client, cache).all()).nodes
        assert (own.id, own.errors, own.problem) == (OWN, 0, "")
        assert (own.in_rate, own.out_rate) == (30, 10)
        assert (other.id, other.errors, other.subject) == (OTHER, 1, "disk")
        assert other.served_from == SERVED
        alone = await summaries(OWN, client, cache, departed=[OTHER]).all()
        assert [each.id for each in alone.nodes] == [OWN]
        await running.expire(1000.0)
        assert [each.id for each in (await summaries(OWN, client, cache).all()).nodes] == [OWN]


async def test_missing_summaries_have_a_reason(tmp_path: Path) -> None:
    """There is no cluster key, or no tracker that answers."""
    async with make_cache(tmp_path) as cache, TrackerClient([]) as client:
        assert "cluster key" in (await summaries(OWN, None, cache).all()).error
        assert "no tracker answers" in (await summaries(OWN, client, cache).all()).error
