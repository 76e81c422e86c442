"""Gossip messages round-trip, and invalid bytes raise only `Malformed`."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from eagle_node.cluster.swim.members import BroadcastQueue
from eagle_node.cluster.swim.messages import (
    MAX_ACCUSERS,
    MAX_DATAGRAM,
    MAX_INCARNATION,
    Ack,
    Alive,
    Dead,
    Left,
    Member,
    MemberState,
    Message,
    Nack,
    NodeMetadata,
    Packet,
    Ping,
    PingReq,
    PushPull,
    RawId,
    Suspect,
    canonical,
    decode,
    encode,
)
from eagle_node.cluster.swim.transport import OVERHEAD, PacketCipher, RejectedPacket
from eagle_node.common.errors import Malformed, UsageError
from eagle_node.common.net import Address
from eagle_node.common.text import printable
from eagle_node.security.cluster_key import KeyRing

node_ids = st.binary(min_size=16, max_size=16).map(RawId)
nonces = st.integers(0, (1 << 64) - 1)
incarnations = st.integers(0, MAX_INCARNATION)
addresses = st.builds(Address, st.ip_addresses().map(str), st.integers(1, 65535)).map(canonical)
words = st.text(st.characters(codec="utf-8"), max_size=12).map(printable)
roles = st.lists(st.sampled_from(["peer", "seeder", "vip"]), max_size=3).map(tuple)
ports = st.integers(0, 65535)
metas = st.builds(
    NodeMetadata,
    roles=roles,
    excluded_roles=roles,
    seeder_port=ports,
    raft_port=ports,
    zone=words,
    rack=words,
    version=words,
    upload_rate=st.integers(0, 1 << 60),
    vip=words,
    name=words,
)


def members(states: st.SearchStrategy[MemberState]) -> st.SearchStrategy[Member]:
    """Members in some states."""
    return st.builds(
        Member,
        id=node_ids,
        address=addresses,
        state=states,
        incarnation=incarnations,
        meta=metas,
    )


updates = st.one_of(
    st.builds(Alive, members(st.just(MemberState.ALIVE))),
    st.builds(
        Suspect,
        node_ids,
        incarnations,
        st.lists(node_ids, min_size=1, max_size=MAX_ACCUSERS, unique=True).map(tuple),
    ),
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
push_pulls = st.builds(
    PushPull,
    node_ids,
    nonces,
    st.lists(members(st.sampled_from(MemberState)), max_size=5).map(tuple),
)
KEYS = KeyRing(primary=bytes(32), others=(bytes(range(32)),))


@given(st.one_of(packets, push_pulls))
def test_messages_round_trip(message: Packet | PushPull) -> None:
    """Decoding reverses encoding."""
    assert decode(encode(message), type(message)) == message


@given(packets)
def test_a_newer_field_is_skipped(packet: Packet) -> None:
    """A node reads a message of a newer release and ignores the new fields."""
    fields = msgspec.msgpack.decode(encode(packet))
    assert decode(msgspec.msgpack.encode([*fields, "new"]), Packet) == packet


@given(messages, st.lists(updates, max_size=30))
def test_a_datagram_fits(message: Message | None, reported: list[Alive]) -> None:
    """However many updates wait, a sealed packet has at most 1400 bytes."""
    broadcasts = BroadcastQueue()
    for update in reported:
        broadcasts.put(update)
    empty = Packet(RawId(bytes(16)), message)
    room = MAX_DATAGRAM - OVERHEAD - len(encode(empty)) - 2
    packet = replace(empty, updates=tuple(broadcasts.take(room, 5)))
    broadcasts.check()
    assert len(PacketCipher("c" * 255, KEYS).seal(encode(packet), b"use")) <= MAX_DATAGRAM
    assert bool(packet.updates) == bool(reported)


@given(packets)
def test_a_truncated_packet_is_malformed_or_shorter(packet: Packet) -> None:
    """A packet that was cut off is never taken for the whole one."""
    data = encode(packet)
    for end in range(len(data)):
        try:
            assert decode(data[:end], Packet) != packet
        except Malformed:
            continue


@given(st.binary(max_size=200), st.sampled_from([None, KEYS]), st.binary(max_size=9))
def test_encryption_round_trips(content: bytes, keys: KeyRing | None, use: bytes) -> None:
    """Another process of the cluster decrypts a packet, given the same associated data."""
    sealed = PacketCipher("one", keys).seal(content, use)
    assert PacketCipher("one", keys).open(sealed, use) == content
    assert len(sealed) <= len(content) + OVERHEAD


@given(st.binary(max_size=60), st.integers(0, 400), st.integers(1, 255))
def test_an_altered_packet_is_rejected(content: bytes, at: int, change: int) -> None:
    """Every byte is authenticated, including the header."""
    sealed = bytearray(PacketCipher("one", KEYS).seal(content, b"use"))
    sealed[at % len(sealed)] ^= change
    with pytest.raises(RejectedPacket):
        PacketCipher("one", KEYS).open(bytes(sealed), b"use")


@given(st.binary(max_size=100), st.sampled_from([None, KEYS]))
def test_random_bytes_are_rejected(data: bytes, keys: KeyRing | None) -> None:
    """The error has a reason."""
    try:
        opened = PacketCipher("one", keys).open(data, b"use")
    except RejectedPacket:
        return
    assert keys is None
    assert data.endswith(opened)


def test_oversized_metadata_is_reported() -> None:
    """The error names what to shorten."""
    with pytest.raises(UsageError, match=r"--name, --zone or --rack"):
        NodeMetadata(zone="z" * 250, rack="r" * 250, name="n" * 250)


@given(st.text(st.characters(codec="utf-8"), max_size=60))
def test_metadata_contains_no_control_characters(name: str) -> None:
    """This holds for any name and zone that a member sends."""
    ours = NodeMetadata(zone=name)
    assert decode(encode(ours), NodeMetadata).zone == printable(name)


@pytest.mark.parametrize(
    "address", [("example.org", 1), ("10.0.0.1", 0), ("10.0.0.1", 65536), ("1.2.3.4\0", 1), ("", 1)]
)
def test_members_are_at_ip_addresses(address: tuple[str, int]) -> None:
    """A name would need a DNS lookup, and an invalid port would crash the sender."""
    host, port = address
    fields = [bytes(16), {"host": host, "port": port}]
    with pytest.raises(Malformed):
        decode(msgspec.msgpack.encode(fields), Member)
