"""Encryption and authentication of gossip."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cluster.swim.transport import OVERHEAD, PacketCipher, RejectedPacket
from eagle_node.security.cluster_key import KeyRing

OLD, NEW = KeyRing(primary=bytes(32)), KeyRing(primary=bytes(range(32)))
USE = b"use"


def sealed(keys: KeyRing | None, cluster: str = "one", use: bytes = USE) -> bytes:
    return PacketCipher(cluster, keys).seal(b"hello", use)


@given(st.binary(max_size=200), st.sampled_from([None, OLD]), st.binary(max_size=9))
def test_encryption_round_trips(content: bytes, keys: KeyRing | None, use: bytes) -> None:
    data = PacketCipher("c" * 255, keys).seal(content, use)
    assert PacketCipher("c" * 255, keys).open(data, use) == content
    assert len(data) <= len(content) + OVERHEAD


@pytest.mark.parametrize(
    ("keys", "data", "reason"),
    [
        (OLD, sealed(OLD, cluster="other"), "cluster"),
        (OLD, sealed(None, cluster="other"), "cluster"),
        (OLD, sealed(NEW), "key"),
        (OLD, sealed(None), "clear"),
        (None, sealed(OLD), "sealed"),
        (OLD, sealed(OLD, use=b"a datagram cannot pass for a push-pull"), "forged"),
        (OLD, b"\xfe\xff" + sealed(OLD)[2:], "version"),
        (OLD, b"d1:ad2:id20:", "garbage"),
        (OLD, b"", "garbage"),
        (OLD, sealed(OLD)[:20], "garbage"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_each_fault_has_its_own_reason(keys: KeyRing | None, data: bytes, reason: str) -> None:
    with pytest.raises(RejectedPacket) as raised:
        PacketCipher("one", keys).open(data, USE)
    assert raised.value.reason == reason


@given(st.integers(1, 255))
def test_every_byte_is_authenticated(change: int) -> None:
    data = sealed(OLD)
    for at, byte in enumerate(data):
        with pytest.raises(RejectedPacket):
            PacketCipher("one", OLD).open(data[:at] + bytes([byte ^ change]) + data[at + 1 :], USE)


@given(st.binary(max_size=100), st.sampled_from([None, OLD]))
def test_random_bytes_are_rejected(data: bytes, keys: KeyRing | None) -> None:
    with suppress(RejectedPacket):
        assert data.endswith(PacketCipher("one", keys).open(data, USE))
        assert keys is None


def test_no_two_datagrams_share_a_nonce() -> None:
    one, two = PacketCipher("one", OLD), PacketCipher("one", OLD)
    packets = [cipher.seal(b"hello", USE) for cipher in (one, one, two, two)]
    assert len({data[11:29] for data in packets}) == len({data[29:] for data in packets}) == 4


def test_nodes_before_and_after_each_step_of_a_key_rotation_understand_each_other() -> None:
    added = KeyRing(primary=OLD.primary, others=(NEW.primary,))
    used = KeyRing(primary=NEW.primary, others=(OLD.primary,))
    for before, after in pairwise((OLD, added, used, NEW)):
        assert PacketCipher("one", before).open(sealed(after), USE) == b"hello"
        assert PacketCipher("one", after).open(sealed(before), USE) == b"hello"
