"""What comes in from the gossip port.

Input is taken as a datagram without a key, as a packet, and as a side of a push-pull. Whatever
parses is given to a machine, whose invariants must hold, and is written again and read back the
same.
"""

from __future__ import annotations

import random
from contextlib import suppress

import msgspec

from eagle_node.cluster.swim import messages
from eagle_node.cluster.swim.messages import (
    Member,
    Packet,
    PushPull,
    RawId,
    decode,
    encode,
)
from eagle_node.cluster.swim.node import (
    Event,
    PacketArrived,
    PushPullArrived,
    SwimNode,
    TimerExpired,
)
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.cluster.swim.transport import PacketCipher, RejectedPacket
from eagle_node.common.errors import Malformed
from eagle_node.common.net import Address
from tests.fuzz.examples import examples, messages_of

_SOURCE = Address("192.0.2.9", 7946)
_OWN = RawId(bytes(16))
SEEDS = tuple(
    msgspec.msgpack.encode(each) for kind in messages_of(messages) for each in examples(kind)
)
"""A packet with each message, and a side of a push-pull."""


def one_input(data: bytes) -> None:
    """Every way that bytes can take; an exception other than the expected ones is a finding."""
    with suppress(RejectedPacket):
        PacketCipher("fuzz", None).open(data, b"datagram")
    events: list[Event] = []
    with suppress(Malformed):
        packet = decode(data, Packet)
        assert decode(encode(packet), Packet) == packet
        events.append(PacketArrived(packet, _SOURCE))
    with suppress(Malformed):
        push_pull = decode(data, PushPull)
        assert decode(encode(push_pull), PushPull) == push_pull
        events.append(PushPullArrived(push_pull, None))
    _live_through(events)


def _live_through(events: list[Event]) -> None:
    own = Member(id=_OWN, address=Address("192.0.2.1", 7946))
    swim = SwimNode(own, timing=SwimTiming(), rng=random.Random(1), instance=1, now=0.0)
    for at, event in enumerate((*events, TimerExpired(), TimerExpired(), TimerExpired())):
        swim.handle(event, float(at))
        swim.check()
