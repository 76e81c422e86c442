"""The addresses that gossip accepts."""

from __future__ import annotations

import asyncio
import socket

import pytest

from eagle_node.cluster.swim.messages import (
    Ack,
    Member,
    MemberState,
    NodeMetadata,
    Packet,
    Ping,
    PingReq,
    PushPull,
    RawId,
    decode,
    encode,
)
from eagle_node.cluster.swim.service import Membership
from eagle_node.cluster.swim.transport import PacketCipher, dial
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from tests.integration.swim.rig import node_id

LOOPBACK, ELSEWHERE = "127.0.0.1", "192.0.2.1"
OWN, NEAR, FAR, OUTSIDER = (RawId(number.to_bytes(16)) for number in range(1, 5))


def _bound() -> socket.socket:
    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    made.bind((LOOPBACK, 0))
    made.settimeout(10)
    return made


@pytest.mark.parametrize("host", [LOOPBACK, ELSEWHERE])
async def test_members_are_on_loopback_together_or_not_at_all(host: str) -> None:
    """A loopback address from another host is not dialled."""
    seal = PacketCipher("test", None)
    with _bound() as near, _bound() as outsider:
        place = Address(LOOPBACK, near.getsockname()[1])
        async with Membership(
            node_id=node_id(1),
            host=host,
            listen=Address(LOOPBACK, 0),
            meta=NodeMetadata(),
            cluster="test",
            keys=None,
            metrics=Metrics(),
        ) as member:
            gossip = (LOOPBACK, member.address.port)
            reported = (
                Member(
                    id=NEAR,
                    address=place,
                    incarnation=1,
                    state=MemberState.ALIVE,
                    meta=NodeMetadata(),
                ),
                Member(
                    id=FAR,
                    address=Address("192.0.2.3", 1),
                    incarnation=1,
                    state=MemberState.LEFT,
                    meta=NodeMetadata(),
                ),
            )
            await dial(Address(*gossip), PushPull(OUTSIDER, 1, reported), seal, lambda *_: None)
            assert node_id(3) in member.departed()
            assert (node_id(2) in member.members()) is (host == LOOPBACK)
            for message in (PingReq(1, NEAR, place), Ping(2, OWN)):
                outsider.sendto(seal.seal(encode(Packet(OUTSIDER, message)), b"datagram"), gossip)
            answer = b""
            while not answer:
                answer = await asyncio.to_thread(outsider.recv, 2048)
                said = decode(seal.open(answer, b"datagram"), Packet).message
                answer = answer if said == Ack(2) else b""
            near.setblocking(False)
            if host == LOOPBACK:
                assert near.recv(2048)
            else:
                with pytest.raises(BlockingIOError):
                    near.recv(2048)
