"""Members on loopback join, gossip changes, and leave."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import pytest

from eagle_node.cluster.swim.members import Change, MemberGone
from eagle_node.cluster.swim.messages import MemberState, NodeMetadata
from eagle_node.cluster.swim.service import Membership
from eagle_node.common.errors import StartError
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from tests.integration.swim.rig import member, node_id, seen, together


async def five(stack: AsyncExitStack) -> list[Membership]:
    """Five members that know only the first one's address."""
    first = await stack.enter_async_context(member(1))
    others = [
        await stack.enter_async_context(member(number, first.address)) for number in range(2, 6)
    ]
    return [first, *others]


async def test_five_members_know_each_other_through_one() -> None:
    """A node that joins one member becomes known to all."""
    async with AsyncExitStack() as stack:
        members = await five(stack)
        await together(*members)
        assert [each.own.state for each in members] == [MemberState.ALIVE] * 5


async def test_members_meet_over_ipv6() -> None:
    """Gossip works over IPv6 alone, and a listener on all addresses takes both families."""
    async with (
        member(1, host="::1") as one,
        member(2, one.address, host="::1") as two,
    ):
        await together(one, two)


async def test_a_dual_listener_talks_to_both_families() -> None:
    """A node that listens on ``::`` has members of either family."""
    async with Membership(
        node_id=node_id(1),
        host="127.0.0.1",
        listen=Address("::", 0),
        meta=NodeMetadata(),
        cluster="test",
        keys=None,
        metrics=Metrics(),
    ) as one:
        six = Address("::1", one.address.port)
        async with member(2, one.address) as two, member(3, six, host="::1") as three:
            await seen(one, lambda: len(one.members()) == 3)
            assert two.address.host == "127.0.0.1"
            assert three.address.host == "::1"


async def test_new_metadata_reaches_all_members() -> None:
    """Gossip spreads the change."""
    async with AsyncExitStack() as stack:
        members = await five(stack)
        await together(*members)
        reported = NodeMetadata(roles=("seeder",), zone="eu", raft_port=7947)
        members[2].update(reported)

        def knows(each: Membership) -> bool:
            return each.members()[node_id(3)].meta == reported

        for each in members:
            await seen(each, partial(knows, each))


async def test_a_member_that_leaves_is_not_declared_dead() -> None:
    """All members remove it at once, with the state LEFT."""
    async with AsyncExitStack() as stack:
        members = await five(stack)
        await together(*members)
        reported: list[Change] = []
        members[0].on_change.append(reported.append)
        await members[4].leave()
        for each in members[:4]:
            assert each.departed()[node_id(5)].state is MemberState.LEFT
            assert len(each.members()) == 4
        assert [type(change) for change in reported] == [MemberGone]


async def test_a_killed_member_is_declared_dead() -> None:
    """All members remove it."""
    async with AsyncExitStack() as stack:
        members = await five(stack)
        await together(*members)
        async with member(6, members[0].address) as victim:
            await together(*members, victim)
        async with asyncio.timeout(60):
            await together(*members)
        assert members[0].departed()[node_id(6)].state is MemberState.DEAD


async def test_a_restarted_member_rejoins_at_once() -> None:
    """Its new metadata is accepted before it is declared dead."""
    async with member(1) as one:
        async with member(2, one.address, incarnation=1 << 32) as two:
            await together(one, two)
            port = two.address.port
        with_metadata = NodeMetadata(zone="moved")
        async with member(
            2, one.address, port=port, incarnation=2 << 32, meta=with_metadata
        ) as two:
            await seen(one, lambda: one.members()[node_id(2)].meta == with_metadata, timeout=30)
            assert one.departed() == {}


async def test_a_port_in_use_is_reported() -> None:
    """The error names the address and the flag."""
    async with member(1) as one:
        with pytest.raises(StartError, match=rf"{one.address}.*--gossip-port"):
            async with member(2, port=one.address.port):
                pass
