"""Limits on the state that hosts can make a tracker keep."""

from __future__ import annotations

import pytest

from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import MAX_SIZE, layout_of, segment_count
from eagle_node.common.metrics import Metrics
from eagle_node.config.config import Config
from eagle_node.tracker.messages import Announcement, PlanRequest, pack
from eagle_node.tracker.nodes import MAX_COMPLAINTS
from eagle_node.tracker.server import TrackerServer
from eagle_node.tracker.state import MAX_EXPIRED, MAX_NODES_OF_HOST, TrackerState
from tests.unit.tracker.builders import BLOB, SIZE, Cluster, blob, holds, node, node_id


async def test_a_host_announces_a_limited_number_of_nodes() -> None:
    """The limit applies to announcements and plan requests. Known nodes are still served."""
    async with TrackerServer(Config(), Metrics(), None, lambda: 0.0) as directory:
        for number in range(MAX_NODES_OF_HOST):
            await directory.announce(Announcement(node=node(number, host="10.1.1.1")))
        new = node(MAX_NODES_OF_HOST, host="10.1.1.1")
        with pytest.raises(Unavailable, match=r"nodes at 10\.1\.1\.1 already"):
            await directory.announce(Announcement(node=new))
        with pytest.raises(Unavailable, match=r"nodes at 10\.1\.1\.1 already"):
            await directory.plan(PlanRequest(node=new, digest=BLOB, size=SIZE))
        await directory.announce(Announcement(node=node(0, host="10.1.1.1")))
        await directory.announce(Announcement(node=node(MAX_NODES_OF_HOST, host="10.1.1.2")))


def test_the_announce_interval_grows_with_the_number_of_nodes() -> None:
    """A node that was given a long interval does not expire early when others leave."""
    machine = TrackerState(interval_s=10.0)
    machine.restore([node(number) for number in range(2200)], 0.0)
    assert machine.interval_s == 20.0
    machine.announce(Announcement(node=node(1)), 30.0)
    assert machine.expire(39.0) == []
    while gone := machine.expire(50.0):
        assert len(gone) <= MAX_EXPIRED
    assert (len(machine), machine.interval_s) == (1, 10.0)
    assert machine.expire(69.0) == []
    assert machine.expire(71.0) == [node_id(1)]


def test_a_tracker_knows_a_limited_number_of_nodes_and_blobs() -> None:
    """Swarms without a downloader make room for new ones."""
    machine = TrackerState(interval_s=10.0, max_nodes=100, max_swarms=2)
    machine.restore([node(number) for number in range(100)], 0.0)
    with pytest.raises(Unavailable, match="nodes already"):
        machine.check_limits(node(100))
    for size in range(1, 5):
        machine.load(("", BLOB, size), (), 0.0)
        if size > 2:
            machine.plan(PlanRequest(node=node(1), digest=BLOB, size=size), 0.0)
    with pytest.raises(Unavailable, match="blobs already"):
        machine.load(("", blob("other"), SIZE), (), 0.0)
    machine.expire(30.0)
    machine.check_limits(node(100))
    machine.load(("", blob("other"), SIZE), (), 30.0)


def test_one_plan_request_cannot_mark_all_nodes_unreachable() -> None:
    cluster = Cluster()
    for number in range(1, 20):
        cluster.holds(node(number))
    cluster.joins(node(99), gone=range(1, 20))
    assert len(cluster.machine.unreachable) == MAX_COMPLAINTS


def test_the_zone_of_an_ipv6_address_is_bounded() -> None:
    assert node(1, host="fe80::1%eth0").host == "fe80::1%eth0"
    with pytest.raises(ValueError, match="not an IP address"):
        node(1, host="fe80::1%" + "x" * 100)


def test_a_huge_blob_costs_a_tracker_no_layout() -> None:
    """The layout of a terabyte takes megabytes, and any caller can name such sizes."""
    cluster, size = Cluster(), MAX_SIZE - 1
    before = layout_of.cache_info()
    cluster.joins(node(1), size=size)
    cluster.announce(holds(node(1), BLOB, size=size, have=pack([0], segment_count(size))))
    assert layout_of.cache_info() == before
