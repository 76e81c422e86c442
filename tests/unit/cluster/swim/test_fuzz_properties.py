"""The gossip fuzz target, with inputs from Hypothesis."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cluster.swim.messages import encode
from tests.fuzz.gossip import one_input
from tests.unit.cluster.swim.test_codecs_properties import packets, push_pulls


@given(st.one_of(st.binary(max_size=200), packets.map(encode)))
def test_no_packet_breaks_the_invariants(data: bytes) -> None:
    """A member may send any packet."""
    one_input(data)


@given(push_pulls.map(encode))
def test_no_push_pull_breaks_the_invariants(data: bytes) -> None:
    """A member may send any member list."""
    one_input(data)
