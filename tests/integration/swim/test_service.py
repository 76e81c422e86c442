"""Members within this process, on loopback."""

from __future__ import annotations

import asyncio
import logging
import select
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from eagle_node.cluster.swim.members import Change, MemberGone, MemberUpdated
from eagle_node.cluster.swim.messages import (
    Ack,
    Alive,
    Member,
    MemberState,
    NodeMetadata,
    Packet,
    Ping,
    PingReq,
    PushPull,
    RawId,
    decode,
    encode,
)
from eagle_node.cluster.swim.node import START_SHIFT
from eagle_node.cluster.swim.service import MAX_CHECKS, Membership, next_incarnation
from eagle_node.cluster.swim.transport import PacketCipher, dial
from eagle_node.common.errors import StartError
from eagle_node.common.listener import Preface
from eagle_node.common.metrics import Metrics, by_label
from eagle_node.common.net import Address, bound_address
from eagle_node.security.cluster_key import KeyRing
from tests.support.listener import peer_listener
from tests.support.registry import free_port
from tests.support.waiting import until
from tests.unit.tracker.builders import node_id

LOOPBACK = "127.0.0.1"
KEY, OTHER_KEY = KeyRing(primary=bytes(32)), KeyRing(primary=bytes(range(32)))


@asynccontextmanager
async def member(
    number: int,
    *joins: Address,
    cluster: str = "test",
    keys: KeyRing | None = KEY,
    host: str = LOOPBACK,
    listen: Address | None = None,
    incarnation: int = 0,
    zone: str = "",
) -> AsyncIterator[Membership]:
    """A member that looks for others at ``joins``."""
    async with (
        peer_listener(listen or Address(host, 0)) as listener,
        Membership(
            node_id=node_id(number),
            host=host,
            listener=listener,
            meta=NodeMetadata(zone=zone),
            cluster=cluster,
            keys=keys,
            metrics=Metrics(),
            incarnation=incarnation,
        ) as membership,
    ):
        membership.join(joins)
        yield membership


async def together(*members: Membership) -> None:
    """Wait until each member's list has exactly the entries of ``members``."""
    entries = {each.own.node_id: each.own for each in members}
    await until(lambda: all(each.members() == entries for each in members), timeout=60)


@pytest.fixture
async def three() -> AsyncIterator[list[Membership]]:
    """Three members that have found each other through the first one's address."""
    async with member(1) as one, member(2, one.address) as two, member(3, one.address) as third:
        await together(one, two, third)
        yield [one, two, third]


def changes_of(*members: Membership) -> list[Change]:
    """The changes that ``members`` report from now on."""
    changes: list[Change] = []
    for each in members:
        each.on_change.append(changes.append)
    return changes


def rejected(membership: Membership) -> dict[str, int]:
    return by_label(membership.metrics.gossip_rejected)


def udp_socket() -> socket.socket:
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind((LOOPBACK, 0))
    udp.setblocking(False)
    return udp


async def test_members_meet_over_ipv6() -> None:
    async with member(1, host="::1") as one, member(2, one.address, host="::1") as two:
        await together(one, two)


async def test_a_listener_on_all_addresses_has_members_of_both_families() -> None:
    async with (
        member(1, listen=Address("::", 0)) as one,
        member(2, one.address),
        member(3, Address("::1", one.address.port), host="::1"),
    ):
        await until(lambda: len(one.members()) == 3)


@pytest.mark.parametrize("state", [MemberState.LEFT, MemberState.DEAD])
async def test_a_member_that_stops_is_dead_unless_it_has_left(
    three: list[Membership], state: MemberState
) -> None:
    changes = changes_of(*three)
    async with member(4, three[0].address) as stopping:
        await together(*three, stopping)
        if state is MemberState.LEFT:
            await stopping.leave()
    await together(*three)
    assert [each.member.state for each in changes if isinstance(each, MemberGone)] == [state] * 3
    assert three[0].departed()[node_id(4)].state is state


async def test_a_restarted_member_rejoins_before_it_is_declared_dead() -> None:
    async with member(1) as one:
        async with member(2, one.address, incarnation=1 << 32) as two:
            await together(one, two)
        async with member(2, one.address, listen=two.address, incarnation=2 << 32, zone="b") as two:
            await together(one, two)
            assert (one.departed(), two.own.incarnation) == ({}, 2 << 32)


async def test_a_join_is_retried_until_a_node_answers(caplog: pytest.LogCaptureFixture) -> None:
    """The silence is logged once, and so is its end."""
    caplog.set_level(logging.DEBUG)
    address = Address(LOOPBACK, free_port())
    async with member(1) as one:
        one.join([one.address, address])
        await until(lambda: caplog.text.count("no member answers") > 1)
        assert list(one.join_failures) == [address]
        async with member(2, listen=address) as two:
            await together(one, two)
    assert caplog.text.count("still trying") == caplog.text.count("found the cluster") == 1


async def test_a_node_without_gossip_is_named_as_a_wrong_join_address() -> None:
    async with peer_listener() as static, member(1, static.address) as one:
        failures = await until(lambda: one.join_failures)
        assert "an eagle-node that elects roles?" in failures[static.address].reason


async def test_a_copied_data_directory_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    """Two processes of one id: each names both addresses, and the others keep the first."""
    async with member(1) as one, member(2, one.address) as two:
        await together(one, two)
        async with member(2, one.address) as copy:
            await until(lambda: f"at {two.address} and also at {copy.address}" in caplog.text)
            await until(lambda: f"at {copy.address} and also at {two.address}" in caplog.text)
            assert one.members()[node_id(2)].address == two.address
    assert "was the data directory copied?" in caplog.text


@pytest.mark.parametrize(
    ("cluster", "keys", "reason", "seen_as"),
    [
        ("test", OTHER_KEY, "key", "a node with another cluster key"),
        ("test", None, "clear", "a node with a cluster key"),
        ("other", KEY, "cluster", "a node of a cluster with another name"),
    ],
)
async def test_nodes_of_other_clusters_are_ignored_and_counted(
    cluster: str, keys: KeyRing | None, reason: str, seen_as: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The refusal shows the other node how the two differ. Each side logs that once."""
    async with member(1) as one, member(2, one.address, keys=keys, cluster=cluster) as other:
        await until(lambda: rejected(one).get(reason, 0) > 1)
        assert [why.reason for why in other.join_failures.values()] == [seen_as]
        assert one.is_alone
        assert other.is_alone
    assert caplog.text.count("ignoring gossip") == 2
    assert f"alone: no other node answers at {one.address} ({seen_as})" in caplog.text


async def test_garbage_is_counted_and_does_no_harm(three: list[Membership]) -> None:
    address, changes = three[0].address, changes_of(*three)
    with udp_socket() as udp:
        for data in (b"", b"\0", b"GET / HTTP/1.1\r\n\r\n", bytes(1400), b"\1\1" + bytes(100)):
            udp.sendto(data, (address.host, address.port))
    for data in (b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 100, bytes(4), b""):
        reader, writer = await asyncio.open_connection(address.host, address.port)
        writer.write(Preface.SWIM.value + data)
        writer.write_eof()
        await reader.read()
        writer.close()
    await until(lambda: "garbage" in rejected(three[0]))
    assert all(isinstance(each, MemberUpdated) for each in changes)


async def test_a_key_is_rotated_while_members_run(three: list[Membership]) -> None:
    """Each member in turn adds, uses and removes a key. New metadata reaches all at each step."""
    old, new, changes = KEY.primary, OTHER_KEY.primary, changes_of(*three)
    added, used = KeyRing(primary=old, others=(new,)), KeyRing(primary=new, others=(old,))
    for step, keys in enumerate((added, used, OTHER_KEY)):
        for each in three:
            each.use_keys(keys)
            for sender in three:
                sender.update(NodeMetadata(zone=f"{step} {each.address}"))
            await together(*three)
    assert three[0].members()[node_id(2)].meta.zone == f"2 {three[2].address}"
    assert not any(isinstance(change, MemberGone) for change in changes)
    assert list(map(rejected, three)) == [{}] * 3
    async with member(4, three[0].address) as late:
        await until(lambda: "key" in rejected(three[0]))
        assert late.is_alone


@pytest.mark.parametrize("host", [LOOPBACK, "192.0.2.1"])
async def test_members_are_on_loopback_together_or_not_at_all(host: str) -> None:
    """A node on another host does not dial a loopback address of a member, update or ping-req."""
    cipher, loop = PacketCipher("test", KEY), asyncio.get_running_loop()
    own, pushed, gossiped, far, outsider = (RawId(number.to_bytes(16)) for number in range(1, 6))
    with udp_socket() as target, udp_socket() as udp:
        near = bound_address(target)
        left = Member(id=far, address=Address("192.0.2.3", 1), state=MemberState.LEFT)
        members = Member(id=pushed, address=near), left
        async with member(1, host=host, listen=Address(LOOPBACK, 0)) as one:
            gossip = LOOPBACK, one.address.port
            await dial(Address(*gossip), PushPull(outsider, 1, members), cipher, lambda *_: None)
            for message in (PingReq(1, pushed, near), Ping(2, own)):
                packet = Packet(outsider, message, (Alive(Member(id=gossiped, address=near)),))
                udp.sendto(cipher.seal(encode(packet), b"datagram"), gossip)
            reply = decode(cipher.open(await loop.sock_recv(udp, 2048), b"datagram"), Packet)
            assert reply.message == Ack(2)
            known = (1, 2, 3) if host == LOOPBACK else (1,)
            assert one.departed() == {node_id(4): left}
            assert one.members().keys() == set(map(node_id, known))
            assert bool(select.select([target], [], [], 0)[0]) is (host == LOOPBACK)


async def test_a_limited_number_of_reported_deaths_is_checked_at_a_time() -> None:
    """The members are at a listener that accepts nothing, so their checks last."""
    ids = [RawId(number.to_bytes(16)) for number in range(10, 10 + 4 * MAX_CHECKS)]
    cipher, counts = PacketCipher("test", KEY), list[int]()

    def count_checks(_: Change) -> None:
        counts.append(sum("process check" in task.get_name() for task in asyncio.all_tasks()))

    with socket.create_server((LOOPBACK, 0), backlog=0) as listener:
        address = bound_address(listener)
        async with member(1) as one:
            one.on_change.append(count_checks)
            for state in (MemberState.ALIVE, MemberState.DEAD):
                members = tuple(Member(id=each, address=address, state=state) for each in ids)
                await dial(one.address, PushPull(ids[0], 1, members), cipher, lambda *_: None)
    assert max(counts) == MAX_CHECKS


def test_each_start_has_a_higher_incarnation_than_all_earlier_ones(tmp_path: Path) -> None:
    starts = [next_incarnation(tmp_path / "incarnation") for _ in range(3)]
    assert starts == [1 << START_SHIFT, 2 << START_SHIFT, 3 << START_SHIFT]


@pytest.mark.parametrize("text", [b"", b"x", b"-1", b"\xff", b"9" * 4000], ids=len)
def test_a_damaged_start_counter_is_reset(tmp_path: Path, text: bytes) -> None:
    (tmp_path / "incarnation").write_bytes(text)
    assert next_incarnation(tmp_path / "incarnation") == 1 << START_SHIFT


def test_an_unwritable_start_counter_is_reported(tmp_path: Path) -> None:
    with pytest.raises(StartError, match=r"cannot write .*missing/incarnation"):
        next_incarnation(tmp_path / "missing" / "incarnation")
