"""Liveness probes and round-trip times of peers."""

from __future__ import annotations

import socket

from eagle_node.common.values import NodeId
from eagle_node.torrent.peers import is_alive
from eagle_node.torrent.session import TorrentSession
from eagle_node.tracker.messages import PeerAddress
from tests.integration.torrent.rig import LOOPBACK, swarm_config


def peer(port: int) -> PeerAddress:
    return PeerAddress(node_id=NodeId("a"), host=LOOPBACK, port=port)


async def test_a_running_session_is_alive() -> None:
    async with TorrentSession(swarm_config()) as swarm:
        assert await is_alive(peer(swarm.port))


async def test_a_stopped_process_is_not_alive() -> None:
    """Its kernel still accepts connections."""
    with socket.create_server((LOOPBACK, 0)) as frozen:
        assert not await is_alive(peer(frozen.getsockname()[1]))


async def test_a_probe_finds_out_whether_a_peer_is_alive() -> None:
    """A closed port refuses the connection."""
    with socket.create_server((LOOPBACK, 0)) as gone:
        port = gone.getsockname()[1]
    assert not await is_alive(peer(port))
