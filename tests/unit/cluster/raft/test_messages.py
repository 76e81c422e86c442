"""Raft messages round-trip, invalid bytes are rejected, and the state fits into a message."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.msgpack import encode

from eagle_node.cluster.raft import messages
from eagle_node.cluster.raft.log import MAX_SETTINGS, applied
from eagle_node.cluster.raft.messages import ClusterState, MemberId, Message, SetSetting
from eagle_node.common.values import NodeId
from eagle_node.common.wire import Versions
from tests.fuzz.leases import one_input
from tests.support.examples import examples
from tests.unit.cluster.raft.builders import member, voters

node_ids = st.text("0123456789abcdef", min_size=1, max_size=32)
st.register_type_strategy(str, st.text(max_size=20))
st.register_type_strategy(NodeId, node_ids.map(NodeId))
st.register_type_strategy(MemberId, node_ids.map(lambda each: MemberId(f"{each}-0")))
st.register_type_strategy(int, st.integers(0, (1 << 63) - 1))
st.register_type_strategy(float, st.floats(0, 1e9))
st.register_type_strategy(
    ClusterState, st.builds(ClusterState, leases=..., settings=..., epoch=...)
)
st.register_type_strategy(Versions, st.builds(Versions, st.integers(0, 255), st.integers(0, 255)))
KINDS: Any = (Message, messages.Hello, messages.PersistentState)
VALUES = {kind: st.from_type(kind) for kind in KINDS}
"""They are built once: Hypothesis needs 40 ms to resolve `Message`."""
encoded = VALUES[Message].map(encode)
plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=15,
)


@pytest.mark.parametrize("kind", KINDS)
@given(data=st.data())
@settings(max_examples=examples(50))
def test_every_value_round_trips(kind: Any, data: st.DataObject) -> None:
    value = data.draw(VALUES[kind])
    assert messages.parse(encode(value), kind) == value


@given(st.binary(max_size=200) | plain.map(encode) | encoded)
@settings(max_examples=examples(100))
def test_any_bytes_are_malformed_or_harmless_to_a_leader(data: bytes) -> None:
    one_input(data)


@given(encoded, st.data())
@settings(max_examples=examples(100))
def test_a_message_with_a_changed_field_is_malformed_or_harmless(
    body: bytes, data: st.DataObject
) -> None:
    fields = spot = msgspec.msgpack.decode(body)
    while spot:
        index = data.draw(st.integers(0, len(spot) - 1))
        if not isinstance(spot[index], list) or data.draw(st.booleans()):
            spot[index] = data.draw(plain)
            break
        spot = spot[index]
    one_input(encode(fields))


@pytest.mark.parametrize("value", ["\U0001f600" * messages.MAX_TEXT, "a"], ids=["size", "count"])
def test_settings_never_outgrow_a_message(value: str) -> None:
    """A setting that does not fit is not stored. The others stay, and can be removed."""
    state = ClusterState()
    for number in range(MAX_SETTINGS + 1):
        before, state = state, applied(state, SetSetting(str(number), value))
    assert state == before
    body = messages.InstallSnapshot(1, messages.Snapshot(1, 1, voters(1, 2, 3, 4, 5), state), 1)
    messages.frame(messages.Envelope(messages.ClusterId("a" * 32, 0), member(1), member(2), body))
    assert state.settings.keys() - applied(state, SetSetting("0", "")).settings.keys() == {"0"}
