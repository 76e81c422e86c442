"""What a voter reports while it starts again."""

from __future__ import annotations

from contextlib import aclosing, closing
from pathlib import Path

from eagle_node.cluster.raft import messages as wire
from eagle_node.cluster.raft.storage import RaftStorage
from eagle_node.common.listener import Preface
from eagle_node.common.wire import SPOKEN
from tests.integration.raft.member import raft_leases
from tests.support.listener import open_stream
from tests.unit.cluster.raft.builders import member, node_id, voter, voters

PORT = 14301
CLUSTER = wire.ClusterId("b" * 32, created_ms=0)


async def test_a_store_is_not_available_before_it_has_the_settings(tmp_path: Path) -> None:
    """The node would take them for lost, and write its own copy over a later revision."""
    configuration = voters(0, 1, 2)
    async with aclosing(RaftStorage(tmp_path / "0.sqlite", node_id(0))) as storage:
        await storage.open()
        snapshot = wire.Snapshot(index=1, configuration=configuration)
        await storage.persist(wire.PersistentState(member(0), CLUSTER, snapshot=snapshot))
    async with raft_leases(tmp_path, 0, [PORT]) as leases:
        _, writer = await open_stream(PORT, Preface.RAFT)
        with closing(writer):
            append = wire.Append(1, 1, 0, (), commit=1, round=1)
            writer.write(wire.frame(wire.Hello(SPOKEN, "test", node_id(2))))
            writer.write(wire.frame(wire.Envelope(CLUSTER, member(2), member(0), append)))
            await leases.wait_for(lambda state: state.leader)
            assert not leases.state.is_available
            view = wire.ClusterView(CLUSTER, voter(2), 1, 1, configuration, wire.ClusterState())
            writer.write(wire.frame(view))
            await leases.wait_for(lambda state: state.is_available)
