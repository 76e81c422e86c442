"""A malicious or broken host sends raft messages to a node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from eagle_node.cluster.lease_store import Candidate
from eagle_node.cluster.raft.connections import RaftConnections
from eagle_node.cluster.raft.log import MAX_SETTINGS
from eagle_node.cluster.raft.messages import (
    HEADER,
    MAX_TEXT,
    PROTOCOL,
    Append,
    Entry,
    Envelope,
    Hello,
    MemberId,
    Message,
    Noop,
    Request,
    frame,
    frame_length,
    parse_message,
)
from eagle_node.cluster.raft.service import RaftLeases
from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import NodeId
from tests.support.waiting import until

OWN, OTHER = NodeId("1" * 32), NodeId("a" * 32)


@asynccontextmanager
async def one_node(directory: Path) -> AsyncIterator[RaftLeases]:
    """A node that is the leader of a cluster of one."""
    listener = listen_tcp(Address("127.0.0.1", 0), flag="test")
    address = bound_address(listener)
    async with RaftLeases(
        node_id=OWN,
        cluster="test",
        listener=listener,
        address=address,
        path=directory / "raft.sqlite",
        members=lambda: (Candidate(node_id=OWN, address=address),),
    ) as consensus:
        await consensus.wait_for(lambda state: state.leader == OWN)
        yield consensus


async def send_messages(address: Address, *messages: Message) -> None:
    """Send messages as another node, and wait until they have arrived."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(frame(Hello(protocol=PROTOCOL, name="test", node=OTHER)))
    for message in messages:
        writer.write(frame(message))
    writer.write_eof()
    await reader.read()
    writer.close()


async def test_a_node_recovers_from_a_message_that_violates_its_log(tmp_path: Path) -> None:
    """A false leader overwrites committed entries. The node logs the failure, restores itself from
    disk, and leads again with all settings.
    """
    async with one_node(tmp_path) as consensus:
        await consensus.set_setting("colour", "green")
        view = await consensus.current()
        term = view.term + 1
        false = Append(
            term=term,
            prev_index=1,
            prev_term=0,
            entries=(Entry(index=2, term=term, command=Noop()),),
            commit=2,
            round=1,
        )
        sender = MemberId(f"{OTHER}-0")
        envelope = Envelope(
            cluster_id=view.cluster_id, sender=sender, target=view.leader.member, body=false
        )
        failed = asyncio.create_task(consensus.wait_for(lambda _: bool(consensus.last_error)))
        await send_messages(view.leader.address, envelope)
        await failed
        await consensus.wait_for(lambda state: state.leader == OWN)
        assert (await consensus.current()).settings == view.settings


async def test_settings_above_the_size_limit_are_refused(tmp_path: Path) -> None:
    """The caller gets an error, and the cluster keeps working."""
    async with one_node(tmp_path) as consensus:
        with pytest.raises(UsageError, match="1024 bytes"):
            await consensus.set_setting("long", "\U0001f600" * MAX_TEXT)

        async def fill() -> None:
            for number in range(MAX_SETTINGS + 1):
                await consensus.set_setting(f"{number}", '"' * MAX_TEXT)

        with pytest.raises(UsageError, match="no room"):
            await fill()
        await consensus.set_setting("0", "")
        await consensus.set_setting("again", "1")


@asynccontextmanager
async def sessions(
    node: NodeId, received: list[Message]
) -> AsyncIterator[tuple[RaftConnections, Address]]:
    """A node's connections, and where it listens."""
    listener = listen_tcp(Address("127.0.0.1", 0), flag="test")
    async with RaftConnections(
        host="127.0.0.1",
        node_id=node,
        cluster="test",
        listener=listener,
        trust=None,
        clock=monotonic,
        received=lambda _, message: received.append(message),
        lost=lambda _: None,
    ) as found:
        yield found, bound_address(listener)


async def test_a_host_that_claims_another_nodes_id_does_not_get_its_messages() -> None:
    """Messages go to the address that gossip reports."""
    heard: list[Message] = []
    forged: list[Message] = []
    async with sessions(OWN, forged) as (own, own_address), sessions(OTHER, heard) as (_, address):
        reader, writer = await asyncio.open_connection(
            own_address.host, own_address.port, local_addr=("127.0.0.2", 0)
        )
        writer.write(frame(Hello(protocol=PROTOCOL, name="test", node=OTHER)))
        await reader.readexactly(frame_length(await reader.readexactly(HEADER)))
        writer.write(frame(Request(number=0, key="", value="")))

        async def is_connected() -> bool:
            return bool(forged)

        await until(is_connected, what="the forged hello to be accepted")
        own.send(OTHER, None, Request(number=1, key="", value=""))
        first = await reader.readexactly(frame_length(await reader.readexactly(HEADER)))
        assert isinstance(parse_message(first), Request)

        async def arrives() -> bool:
            own.send(OTHER, address, Request(number=2, key="", value=""))
            return bool(heard)

        await until(arrives, what="a message at the node itself")
        writer.close()


async def test_an_invalid_address_does_not_block_later_dials() -> None:
    """The right one is tried as soon as it is known."""
    heard: list[Message] = []
    async with sessions(OWN, []) as (own, _), sessions(OTHER, heard) as (_, address):
        own.send(OTHER, Address("127.0.0.1", 1 << 20), Request(number=1, key="", value=""))

        async def arrives() -> bool:
            own.send(OTHER, address, Request(number=2, key="", value=""))
            return bool(heard)

        await until(arrives, what="a message")
