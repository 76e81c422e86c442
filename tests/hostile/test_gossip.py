"""The CPU cost of a push-pull for a joining node."""

from __future__ import annotations

import asyncio
from pathlib import Path

from eagle_node.cluster.swim.messages import (
    Member,
    NodeMetadata,
    PushPull,
    RawId,
    decode,
    encode,
)
from eagle_node.cluster.swim.transport import PacketCipher
from eagle_node.common.net import Address
from tests.hostile.costs import cpu_s
from tests.support.node import Node, eagle_node

ALONE = ("--role", "auto", "--join", "127.0.0.1:1", "--gossip-port", "0", "--raft-port", "0")
SENDER = RawId(b"\xab" * 16)


def _members(count: int) -> tuple[Member, ...]:
    """Nodes on loopback addresses where nobody listens."""
    return tuple(
        Member(
            id=RawId(number.to_bytes(16)),
            address=Address(f"127.1.{number // 250}.{1 + number % 250}", 9),
            meta=NodeMetadata(roles=("peer",), name=f"node-{number}"),
        )
        for number in range(count)
    )


async def _cost_s(directory: Path, count: int) -> float:
    """CPU seconds that a new node needs to merge ``count`` members."""
    async with eagle_node(directory, *ALONE) as node:
        return await _introduced(node, count)


async def _introduced(node: Node, count: int) -> float:
    seal, before = PacketCipher("default", None), cpu_s(node)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port("gossip"))
    challenge = await reader.readexactly(16)
    said = bytes(16) + encode(PushPull(SENDER, 1, _members(count)))
    sealed = seal.seal(said, b"push-pull ask" + challenge)
    writer.write(len(sealed).to_bytes(4) + sealed)
    answer = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
    writer.close()
    reported = decode(seal.open(answer, b"push-pull answer" + bytes(16)), PushPull)
    assert len(reported.members) == count + 1
    return cpu_s(node) - before


async def test_the_cost_of_joining_is_linear_in_the_cluster_size(tmp_path: Path) -> None:
    small_s = await _cost_s(tmp_path / "small", 750)
    large_s = await _cost_s(tmp_path / "large", 3000)
    assert large_s < 8 * small_s + 0.5
