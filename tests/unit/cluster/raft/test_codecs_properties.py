"""Raft messages round-trip, and invalid bytes are rejected."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from eagle_node.cluster.raft.messages import (
    HEADER,
    Command,
    Hello,
    MemberId,
    Message,
    Record,
    Snapshot,
    frame,
    frame_length,
    parse,
    parse_message,
    render,
)
from eagle_node.common.errors import Malformed
from eagle_node.common.values import NodeId
from tests.fuzz.leases import one_input

node_ids = st.text("0123456789abcdef", min_size=1, max_size=32)
st.register_type_strategy(str, st.text(max_size=20))
st.register_type_strategy(NodeId, node_ids.map(NodeId))
st.register_type_strategy(MemberId, node_ids.map(lambda each: MemberId(f"{each}-0")))
st.register_type_strategy(int, st.integers(0, (1 << 63) - 1))
st.register_type_strategy(float, st.floats(0, 1e9))
KINDS: tuple[Any, ...] = (Message, Hello, Command, Snapshot)


@pytest.mark.parametrize("kind", KINDS, ids=("message", "hello", "command", "snapshot"))
@given(data=st.data())
@settings(max_examples=50)
def test_messages_and_records_round_trip(kind: Any, data: st.DataObject) -> None:
    """This holds for every value that a type allows."""
    value: Record = data.draw(st.from_type(kind))
    assert parse(render(value), kind) == value


plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=15,
)


@given(st.binary(max_size=200) | plain.map(msgspec.msgpack.encode))
def test_garbage_is_malformed(body: bytes) -> None:
    """Any bytes parse as the expected type or raise `Malformed`."""
    for kind in KINDS:
        try:
            parse(body, kind)
        except Malformed:
            continue


@given(st.from_type(Message), st.data())  # type: ignore[arg-type]
@settings(max_examples=100)
def test_a_changed_message_is_a_message_or_malformed(message: Message, data: st.DataObject) -> None:
    """Any field may be changed. A message that parses can be encoded again."""
    fields = msgspec.msgpack.decode(render(message))
    spot = fields
    while isinstance(spot, list) and spot:
        index = data.draw(st.integers(0, len(spot) - 1))
        if not isinstance(spot[index], list) or data.draw(st.booleans()):
            spot[index] = data.draw(plain)
            break
        spot = spot[index]
    try:
        taken = parse_message(msgspec.msgpack.encode(fields))
    except Malformed:
        return
    assert parse_message(frame(taken)[HEADER:]) == taken


@given(st.binary(max_size=200) | st.from_type(Message).map(render))  # type: ignore[arg-type]
def test_no_message_breaks_a_leader(data: bytes) -> None:
    """Whatever a node of the cluster sends, the leader's invariants hold."""
    one_input(data)


@given(st.binary(min_size=4, max_size=4))
def test_lengths_are_bounded(header: bytes) -> None:
    """No header makes a reader wait for more than a frame may have."""
    try:
        assert 0 < frame_length(header) <= 1 << 20
    except Malformed:
        return
