"""Encryption and authentication of gossip."""

from __future__ import annotations

import pytest

from eagle_node.cluster.swim.transport import PacketCipher, RejectedPacket, RejectReason
from eagle_node.security.cluster_key import KeyRing

ONE, TWO = bytes(32), bytes(range(32))
OLD = KeyRing(primary=ONE)
NEW = KeyRing(primary=TWO)
USE = b"use"


def reason(receiver: PacketCipher, data: bytes, use: bytes = USE) -> RejectReason:
    """Why the receiver rejects ``data``."""
    with pytest.raises(RejectedPacket) as raised:
        receiver.open(data, use)
    return raised.value.reason


@pytest.mark.parametrize(
    ("sender", "expected"),
    [
        (PacketCipher("other", OLD), "cluster"),
        (PacketCipher("other", None), "cluster"),
        (PacketCipher("one", NEW), "key"),
        (PacketCipher("one", None), "clear"),
    ],
)
def test_each_misconfiguration_has_its_own_reason(
    sender: PacketCipher, expected: RejectReason
) -> None:
    """Another cluster, another key and no key are different faults of an operator."""
    assert reason(PacketCipher("one", OLD), sender.seal(b"hello", USE)) == expected


def test_a_node_without_a_key_rejects_encrypted_packets() -> None:
    """It lacks the key."""
    assert (
        reason(PacketCipher("one", None), PacketCipher("one", OLD).seal(b"hello", USE)) == "sealed"
    )


def test_a_packet_is_bound_to_its_use() -> None:
    """A datagram cannot be passed off as a push-pull."""
    assert (
        reason(PacketCipher("one", OLD), PacketCipher("one", OLD).seal(b"hello", b"x")) == "forged"
    )


def test_other_versions_and_garbage() -> None:
    """Each has its own reason."""
    sealed = PacketCipher("one", OLD).seal(b"hello", USE)
    assert reason(PacketCipher("one", OLD), b"\xff" + sealed[1:]) == "version"
    assert reason(PacketCipher("one", OLD), b"d1:ad2:id20:") == "garbage"
    assert reason(PacketCipher("one", OLD), b"") == "garbage"
    assert reason(PacketCipher("one", OLD), sealed[:20]) == "garbage"


def test_no_two_datagrams_share_a_nonce() -> None:
    """The same content looks different each time, from each process."""
    one, two = PacketCipher("one", OLD), PacketCipher("one", OLD)
    sealed = [seal.seal(b"hello", USE) for seal in (one, one, two, two)]
    assert len({data[10:28] for data in sealed}) == 4
    assert len({data[28:] for data in sealed}) == 4


def test_a_key_is_changed_without_an_outage() -> None:
    """At each step of a rotation, nodes before and after it understand each other."""
    steps = [
        OLD,
        KeyRing(primary=ONE, others=(TWO,)),
        KeyRing(primary=TWO, others=(ONE,)),
        NEW,
    ]
    before, after = PacketCipher("one", OLD), PacketCipher("one", OLD)
    for step in steps[1:]:
        after.use(step)
        assert before.open(after.seal(b"hello", USE), USE) == b"hello"
        assert after.open(before.seal(b"hello", USE), USE) == b"hello"
        before.use(step)
    assert reason(after, PacketCipher("one", OLD).seal(b"hello", USE)) == "key"
