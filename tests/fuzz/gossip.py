"""What comes in from the gossip port.

Input is taken as a datagram without a key, as a packet, and as a side of a push-pull. Whatever
decodes must survive a round trip, and must not break the invariants of a node.
"""

from __future__ import annotations

import random
from contextlib import suppress

from eagle_node.cluster.swim import messages
from eagle_node.cluster.swim.messages import (
    Member,
    Packet,
    PushPull,
    RawId,
    decode,
    decode_packet,
    encode,
)
from eagle_node.cluster.swim.node import SwimNode
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.cluster.swim.transport import PacketCipher, RejectedPacket
from eagle_node.common.errors import Malformed
from eagle_node.common.net import Address
from tests.fuzz.examples import examples, messages_of

_OWN = Member(id=RawId(bytes(16)), address=Address("192.0.2.1", 7946))
SEEDS = tuple(encode(each) for kind in messages_of(messages) for each in examples(kind))
"""A packet with each message, and a side of a push-pull."""


def one_input(data: bytes) -> None:
    """Every way that bytes can take; an exception other than the expected ones is a finding."""
    swim = SwimNode(_OWN, timing=SwimTiming(), rng=random.Random(1), instance=1, now=0.0)
    with suppress(RejectedPacket):
        PacketCipher("fuzz", None).open(data, b"datagram")
    with suppress(Malformed):
        packet = decode_packet(data)
        assert decode(encode(packet), Packet) == packet
        swim.receive(packet, Address("192.0.2.9", 7946), 0.0)
    with suppress(Malformed):
        push_pull = decode(data, PushPull)
        assert decode(encode(push_pull), PushPull) == push_pull
        swim.merge(push_pull, None, 0.0)
    for now in range(1, 5):
        swim.check()
        swim.tick(now)
