"""Slow links and roles: three members of one process, on loopback."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

from eagle_node.cluster.cluster import Cluster
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import background
from eagle_node.common.values import NodeId
from eagle_node.config.load import load
from tests.support.registry import free_port
from tests.support.waiting import until

FAST, SLOW = 100_000_000, 100_000


async def test_a_leader_with_a_slow_link_gives_its_roles_to_others(tmp_path: Path) -> None:
    """Gossip reports only other members, so the leader must apply its own rate itself."""
    async with AsyncExitStack() as stack:
        members: list[Cluster] = []
        port = free_port()
        for number in range(3):
            directory = tmp_path / str(number)
            directory.mkdir()
            flags = {
                "role": ["auto"],
                "join": [f"127.0.0.1:{port}"],
                "data-dir": [str(directory)],
                "gossip-port": [str(0 if members else port)],
                "raft-port": ["0"],
                "bind": ["127.0.0.1"],
            }
            config = load(flags, file=None, environment={})
            member = Cluster(
                config,
                node_id=NodeId(f"{number:032x}"),
                host="127.0.0.1",
                trust=None,
                keys=None,
                metrics=Metrics(),
                ports={"torrent": 1, "seeder": 2, "tracker": 3, "api": 4},
            )
            await stack.enter_async_context(member)
            await stack.enter_async_context(background(member.run(), name="cluster"))
            members.append(member)

        leader = members[0]
        await until(
            lambda: "seeder" in leader.roles and leader.state and len(leader.state.voters) == 3
        )
        for member in members[1:]:
            member.note_link_rate(FAST)
        await until(lambda: sum(each.meta.upload_rate for each in leader.members().values()) > FAST)
        leader.note_link_rate(SLOW)
        await until(lambda: ["seeder" in each.roles for each in members] == [False, True, True])
