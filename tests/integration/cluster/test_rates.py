"""Slow links and roles: three members of one process, on loopback."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from eagle_node.cluster.cluster import Cluster
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import background
from eagle_node.config.load import load
from tests.support.listener import peer_listener
from tests.support.waiting import until
from tests.unit.cluster.raft.builders import node_id

FAST, SLOW = 100_000_000, 100_000
PORT = 7950


@asynccontextmanager
async def member(directory: Path, number: int) -> AsyncIterator[Cluster]:
    """A running member. All join member 0."""
    flags = {"role": "auto", "bind": "127.0.0.1", "join": f"127.0.0.1:{PORT}"}
    flags |= {"data-dir": str(directory / str(number))}
    config = load({name: [value] for name, value in flags.items()}, file=None, environment={})
    config.data_dir.mkdir()
    async with peer_listener(Address("127.0.0.1", PORT + number)) as listener:
        cluster = Cluster(
            config,
            node_id=node_id(number),
            host="127.0.0.1",
            identity=None,
            keys=None,
            metrics=Metrics(),
            listener=listener,
        )
        async with cluster, background(cluster.run(), name="cluster"):
            yield cluster


@pytest.mark.slow
async def test_a_leader_with_a_slow_link_gives_its_roles_to_others(tmp_path: Path) -> None:
    """Gossip reports only other members, so the leader must apply its own rate itself."""
    async with member(tmp_path, 0) as leader:
        await until(lambda: leader.lease_expires_in_s("seeder-0"))
        async with member(tmp_path, 1) as one, member(tmp_path, 2) as two:
            await until(lambda: leader.state and len(leader.state.voters) == 3)
            one.note_link_rate(FAST)
            two.note_link_rate(FAST)
            await until(lambda: sum(m.meta.upload_rate for m in leader.members().values()) > FAST)
            leader.note_link_rate(SLOW)
            await until(
                lambda: ["seeder" in m.roles for m in (leader, one, two)] == [False, True, True]
            )
