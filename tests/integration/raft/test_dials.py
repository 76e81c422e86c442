"""Dials with a cluster key, as after the election of a leader in a large cluster."""

from __future__ import annotations

import asyncio
import socket
import time

import pytest

from eagle_node.cluster.raft import messages as wire
from eagle_node.cluster.raft.connections import MAX_DIALS, MAX_DIALS_PER_S, RaftConnections
from eagle_node.common.listener import PeerListener, Preface
from eagle_node.common.tasks import background
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing
from tests.integration.raft.test_wrong_members import OTHER, REQUEST, endpoint, until_delivered
from tests.support.listener import ANY, peer_listener
from tests.support.process import run
from tests.support.waiting import until
from tests.unit.cluster.raft.builders import member, node_id

KEY = KeyRing(primary=bytes(32))
APPEND = wire.Append(1, 1, 0, (), commit=0, round=1)
TO_VOTER = wire.Envelope(wire.ClusterId("a" * 32, 0), member(1), member(2), APPEND)


@pytest.mark.parametrize("others", [MAX_DIALS - 1, MAX_DIALS], ids=["queued", "beyond the queue"])
async def test_members_are_dialled_in_turns_and_a_voter_at_once(others: int) -> None:
    dials = 0

    async def count(connection: socket.socket) -> None:
        nonlocal dials
        dials += 1
        connection.close()

    async with (
        peer_listener() as members,
        endpoint(2, NodeIdentity(KEY)) as (_, address, events),
        endpoint(1, NodeIdentity(KEY)) as (leader, _, _),
    ):
        members.add_handler(Preface.RAFT, count)
        began = time.monotonic()
        for number in range(others):
            leader.send(node_id(10 + number), members.address, REQUEST)
        leader.send(OTHER, address, REQUEST)
        leader.send(OTHER, address, TO_VOTER)
        await until(lambda: events and dials >= 10)
        assert dials <= 1 + MAX_DIALS_PER_S * (time.monotonic() - began)
        assert dials < others / 2


async def test_a_member_waits_for_a_leader_that_is_busy_with_other_handshakes() -> None:
    events: list[object] = []
    with PeerListener(ANY) as listener:
        async with (
            RaftConnections(OTHER, "test", listener, ANY.host, NodeIdentity(KEY), events.append),
            endpoint(1, NodeIdentity(KEY)) as (follower, _, _),
        ):
            follower.send(OTHER, listener.address, REQUEST)
            await asyncio.sleep(3)
            async with background(listener.serve(), name="peer listener"):
                await until(lambda: events)


async def test_an_idle_connection_is_probed_so_that_a_firewall_keeps_it() -> None:
    async with (
        endpoint(2, NodeIdentity(KEY)) as (_, address, events),
        endpoint(1, NodeIdentity(KEY)) as (own, _, _),
    ):
        await until_delivered(own, address, events)

        async def has_keepalive() -> bool:
            listed = await run(["ss", "--tcp", "--options", "dst", str(address)])
            return "timer:(keepalive" in listed.stdout

        await until(has_keepalive)


async def test_a_dial_that_hangs_in_its_handshake_does_not_hold_up_a_move() -> None:
    with PeerListener(ANY) as frozen:
        async with (
            endpoint(2, NodeIdentity(KEY)) as (_, address, events),
            endpoint(1, NodeIdentity(KEY)) as (own, _, _),
        ):
            own.send(OTHER, frozen.address, REQUEST)
            await asyncio.sleep(0.1)
            async with asyncio.timeout(10):
                await until_delivered(own, address, events)


async def test_a_member_that_has_dialled_meanwhile_gets_its_messages_there() -> None:
    with PeerListener(ANY) as frozen:
        async with (
            endpoint(2, NodeIdentity(KEY)) as (follower, _, events),
            endpoint(1, NodeIdentity(KEY)) as (leader, address, _),
        ):
            for node in (*map(node_id, range(10, 10 + 2 * MAX_DIALS_PER_S)), OTHER):
                leader.send(node, frozen.address, REQUEST)
            follower.send(node_id(1), address, REQUEST)
            await until(lambda: events)
