"""Gossip messages round-trip, and invalid bytes raise only `Malformed`."""

from __future__ import annotations

from contextlib import suppress

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cluster.swim.messages import (
    MAX_ACCUSERS,
    MAX_INCARNATION,
    Ack,
    Alive,
    Dead,
    Left,
    Member,
    MemberState,
    Nack,
    NodeMetadata,
    Packet,
    Ping,
    PingReq,
    PushPull,
    Suspect,
    decode,
    encode,
)
from eagle_node.common.errors import Malformed, UsageError
from eagle_node.common.net import Address
from eagle_node.common.text import printable
from tests.fuzz.gossip import one_input

node_ids = st.binary(min_size=16, max_size=16)
nonces = st.integers(0, (1 << 64) - 1)
incarnations = st.integers(0, MAX_INCARNATION)
addresses = st.builds(Address, st.ip_addresses().map(str), st.integers(1, 65535))
texts = st.text(st.characters(codec="utf-8"), max_size=12)
metas = st.builds(
    NodeMetadata,
    roles=st.lists(st.sampled_from(["peer", "seeder", "vip"]), max_size=3).map(tuple),
    upload_rate=st.integers(0, 1 << 60),
    zone=texts,
    name=texts,
)
fields = {"id": node_ids, "address": addresses, "incarnation": incarnations, "meta": metas}
accusers = st.lists(node_ids, min_size=1, max_size=MAX_ACCUSERS).map(tuple)
updates = st.one_of(
    st.builds(Alive, st.builds(Member, **fields)),
    st.builds(Suspect, node_ids, incarnations, accusers),
    st.builds(Dead, node_ids, incarnations),
    st.builds(Left, node_ids, incarnations),
)
messages = st.one_of(
    st.builds(Ping, nonces, node_ids),
    st.builds(PingReq, nonces, node_ids, addresses),
    st.builds(Ack, nonces),
    st.builds(Nack, nonces),
    st.none(),
)
packets = st.builds(Packet, node_ids, messages, st.lists(updates, max_size=4).map(tuple))
members = st.builds(Member, state=st.sampled_from(MemberState), **fields)
push_pulls = st.builds(PushPull, node_ids, nonces, st.lists(members, max_size=5).map(tuple))


@given(packets, push_pulls, st.binary(max_size=200))
def test_messages_round_trip_and_break_no_invariant_of_a_node(
    packet: Packet, push_pull: PushPull, garbage: bytes
) -> None:
    for message in (packet, push_pull):
        assert decode(encode(message), type(message)) == message
        one_input(encode(message))
    one_input(garbage)


@given(packets)
def test_a_field_of_a_newer_release_is_skipped(packet: Packet) -> None:
    assert decode(encode([*msgspec.msgpack.decode(encode(packet)), "new"]), Packet) == packet


@given(packets)
def test_a_truncated_packet_is_never_taken_for_the_whole_one(packet: Packet) -> None:
    data = encode(packet)
    for end in range(len(data)):
        with suppress(Malformed):
            assert decode(data[:end], Packet) != packet


def test_oversized_metadata_is_reported() -> None:
    with pytest.raises(UsageError, match=r"--name, --zone or --rack"):
        NodeMetadata(zone="z" * 250, rack="r" * 250, name="n" * 250)


@given(st.text(st.characters(codec="utf-8"), max_size=60))
def test_metadata_contains_no_control_characters(zone: str) -> None:
    assert decode(encode([[], [], [], False, zone]), NodeMetadata).zone == printable(zone)


@pytest.mark.parametrize(
    ("host", "port"),
    [("example.org", 1), ("10.0.0.1", 0), ("10.0.0.1", 65536), ("1.2.3.4\0", 1), ("", 1)],
)
def test_members_are_at_ip_addresses(host: str, port: int) -> None:
    """A name would need a DNS lookup, and an invalid port would crash the sender."""
    with pytest.raises(Malformed):
        decode(encode([bytes(16), {"host": host, "port": port}]), Member)
