"""What comes in from the raft port.

Input is taken as a frame, as the first frame of a connection, and as what is kept on disk. Whatever
parses as a message is given to a node that leads a cluster of one, whose invariants must hold, and
is written again and read back the same.
"""

from __future__ import annotations

import random
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from eagle_node.cluster.lease_store import RoleCounts
from eagle_node.cluster.raft.events import Received, Ticked
from eagle_node.cluster.raft.messages import (
    HEADER,
    Command,
    Envelope,
    Hello,
    Identity,
    MemberId,
    Message,
    PersistentState,
    Snapshot,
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
SEEDS = tuple(
    msgspec.msgpack.encode(each)
    for kind in (Hello, Message, Command, Snapshot)
    for each in examples(kind)
)
"""Each kind of message, of entry and of state."""
_LOST = "a committed entry would be lost"
"""What a node says that ends its part in the log: no working leader sends such a message."""


def one_input(data: bytes) -> None:
    """Every way that bytes can take; an exception other than the expected ones is a finding."""
    with suppress(Malformed):
        frame_length(data[:HEADER])
    with suppress(Malformed):
        hello = parse(data, Hello)
        assert parse(frame(hello)[HEADER:], Hello) == hello
    for kind in (Command, Snapshot):
        with suppress(Malformed):
            parse(data, kind)
    with suppress(Malformed):
        message = parse_message(data)
        assert parse_message(frame(message)[HEADER:]) == message
        _live_through(message)


def _live_through(message: Message) -> None:
    """Have the leader take ``message``, as if one of its cluster had sent it."""
    node, now = _leader()
    if isinstance(message, Envelope) and node.cluster_id is not None:
        sender, target = MemberId(f"{_SENDER}-1"), node.identity.member
        message = replace(message, cluster_id=node.cluster_id, sender=sender, target=target)
    for event in (Received(sender=_SENDER, message=message), Ticked(), Ticked()):
        try:
            node.handle(event, now)
        except AssertionError as error:
            if str(error) == _LOST:
                return  # the node begins anew from its disk
            raise
        node.check()
        now += 0.05


def _leader() -> tuple[RaftNode, float]:
    """A node that leads nobody but itself, and the time."""
    node = RaftNode(
        identity=Identity(member=MemberId(f"{'0' * 32}-00000001")),
        durable=PersistentState(),
        address=Address("192.0.2.1", 7947),
        created_ms=0,
        timing=RaftTiming(),
        wanted=RoleCounts(),
        rng=random.Random(1),
        now=0.0,
    )
    now = 0.0
    while node.leader is None:
        now += 0.05
        node.handle(Ticked(), now)
        assert now < 60
    return node, now
