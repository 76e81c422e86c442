"""Input of the raft port, as a frame's header and body, and as the content of the disk.

A message that parses must round-trip. The leader of a cluster of one then handles it, and its
invariants must hold.
"""

from __future__ import annotations

import random
from contextlib import suppress

import msgspec

from eagle_node.cluster.raft.events import Received, Ticked
from eagle_node.cluster.raft.messages import (
    HEADER,
    Envelope,
    Hello,
    MemberId,
    Message,
    PersistentState,
    frame,
    frame_length,
    parse,
    parse_message,
)
from eagle_node.cluster.raft.node import RaftNode
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.errors import Malformed
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from tests.fuzz.examples import examples

_SENDER = NodeId("9" * 32)
_KINDS = (Hello, Message, PersistentState)
SEEDS = tuple(msgspec.msgpack.encode(each) for kind in _KINDS for each in examples(kind))


def one_input(data: bytes) -> None:
    """An exception is a finding."""
    with suppress(Malformed):
        assert 0 < frame_length(data[:HEADER]) <= 1 << 20
    with suppress(Malformed):
        parse_message(data)
    for kind in _KINDS:
        with suppress(Malformed):
            value = parse(data, kind)
            assert parse(frame(value)[HEADER:], kind) == value
            if kind is Message:
                _send_to_leader(value)


def _send_to_leader(message: Message) -> None:
    stored = PersistentState(MemberId(f"{'0' * 32}-00000001"))
    address, rng, now = Address("192.0.2.1", 7947), random.Random(1), 0.0
    node = RaftNode(stored, address, RaftTiming(), rng, created_ms=0, now=now)
    while node.client.leader is None:
        now += 0.05
        node.handle(Ticked(), now)
        assert now < 60
    if isinstance(message, Envelope) and node.cluster_id is not None:
        message = Envelope(node.cluster_id, MemberId(f"{_SENDER}-1"), node.me.member, message.body)
    for event in (Received(_SENDER, message), Ticked(), Ticked()):
        try:
            node.handle(event, now)
        except AssertionError as error:
            if str(error) == "a committed entry would be lost":
                return  # no correct leader sends this; the node restores itself from disk
            raise
        node.check()
        now += 0.05
