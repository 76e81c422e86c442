"""A malicious or broken host sends raft messages to a node."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from eagle_node.cluster.lease_store import LeaseStatus
from eagle_node.cluster.raft import messages as wire
from eagle_node.cluster.raft.connections import RaftConnections
from eagle_node.cluster.raft.events import Received
from eagle_node.cluster.raft.log import MAX_SETTINGS
from eagle_node.cluster.raft.service import RaftLeases
from eagle_node.common.errors import UsageError
from eagle_node.common.listener import Preface
from eagle_node.common.net import Address
from eagle_node.common.wire import SPOKEN, Versions
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing
from tests.integration.raft.member import raft_leases
from tests.support.listener import open_stream, peer_listener
from tests.support.waiting import until
from tests.unit.cluster.raft.builders import entry, member, node_id, voter

OTHER = node_id(2)
HELLO = wire.frame(wire.Hello(SPOKEN, "test", OTHER))
REQUEST = wire.Request(1, "colour", "red")
PORT = 14301


@pytest.fixture
async def leader(tmp_path: Path) -> AsyncIterator[RaftLeases]:
    """The leader of a cluster of one."""
    async with raft_leases(tmp_path, 0, [PORT]) as leases:
        await leases.wait_for(lambda state: state.leader)
        yield leases


async def test_a_node_recovers_from_a_message_that_violates_its_log(leader: RaftLeases) -> None:
    """A false leader overwrites committed entries. The node restores itself from disk."""
    await leader.set_setting("colour", "green")
    reader, writer = await open_stream(PORT, Preface.RAFT)
    with closing(writer):
        writer.write(HELLO + wire.frame(wire.Heartbeat(None, voter(2), 1, 1, 0, leaving=False)))
        for _ in ("hello", "reply"):
            body = await reader.readexactly(wire.frame_length(await reader.readexactly(4)))
        view = wire.parse(body, wire.HeartbeatReply).view
        append = wire.Append(view.term + 1, 1, 0, (entry(2, view.term + 1),), commit=2, round=1)
        envelope = wire.Envelope(view.cluster_id, member(2), view.leader.member, append)
        writer.write(wire.frame(envelope))
        await leader.wait_for(lambda state: state.last_error)
        assert leader.state.term == view.term, "without a term, status says that roles are static"
    await leader.wait_for(lambda state: state.settings == {"colour": "green"})


async def test_settings_above_the_size_limit_are_refused(leader: RaftLeases) -> None:
    """The caller gets an error, and the cluster keeps working."""
    with pytest.raises(UsageError, match="1024 bytes"):
        await leader.set_setting("long", "\U0001f600" * wire.MAX_TEXT)
    for number in range(MAX_SETTINGS):
        await leader.set_setting(str(number), "1")
    with pytest.raises(UsageError, match="no room"):
        await leader.set_setting("more", "1")
    await leader.set_setting("0", "")
    await leader.set_setting("more", "1")


async def test_a_request_is_cancelled_even_as_its_response_arrives(leader: RaftLeases) -> None:
    def cancel(state: LeaseStatus) -> None:
        if state.settings:
            request.cancel()

    leader.on_change.append(cancel)
    request = asyncio.create_task(leader.set_setting("colour", "green"))
    await asyncio.wait([request])
    assert request.cancelled()


@asynccontextmanager
async def endpoint(
    number: int, trust: NodeIdentity | None = None
) -> AsyncIterator[tuple[RaftConnections, Address, list[object]]]:
    """A node's connections, their address, and their events."""
    events: list[object] = []
    async with peer_listener() as listener:
        made = RaftConnections(node_id(number), "test", listener, "127.0.0.1", trust, events.append)
        async with made:
            yield made, listener.address, events


async def until_delivered(own: RaftConnections, address: Address, events: list[object]) -> None:
    def send() -> bool:
        own.send(OTHER, address, REQUEST)
        return bool(events)

    await until(send, what="a message to arrive")


async def test_a_host_that_claims_another_nodes_id_does_not_get_its_messages() -> None:
    """Messages go to the address that gossip reports."""
    async with endpoint(1) as (own, at, own_events), endpoint(2) as (_, address, events):
        reader, writer = await asyncio.open_connection(
            at.host, at.port, local_addr=("127.0.0.2", 0)
        )
        with closing(writer):
            writer.write(Preface.RAFT.value + HELLO + wire.frame(REQUEST))
            await until(lambda: own_events, what="the forged hello to be accepted")
            own.send(OTHER, None, REQUEST)
            await reader.readuntil(wire.frame(REQUEST))
            await until_delivered(own, address, events)


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_raft_connection_is_not_closed_as_idle(has_key: bool) -> None:
    trust = NodeIdentity(KeyRing(primary=b"k" * 32)) if has_key else None
    events: list[object] = []
    async with (
        endpoint(1, trust) as (own, _, _),
        peer_listener() as listener,
        RaftConnections(OTHER, "test", listener, "127.0.0.1", trust, events.append),
    ):
        await until_delivered(own, listener.address, events)
        listener.connections.close_waiting()
        last = wire.Request(2, "colour", "blue")
        own.send(OTHER, None, last)
        await until(lambda: Received(node_id(1), last) in events)


async def test_an_invalid_address_does_not_block_later_dials() -> None:
    async with endpoint(1) as (own, _, _), endpoint(2) as (_, address, events):
        own.send(OTHER, Address("127.0.0.1", 1 << 20), REQUEST)
        await until_delivered(own, address, events)


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (wire.Hello(SPOKEN, "red", OTHER), "it is in cluster 'red'"),
        (wire.Hello(Versions(200, 201), "test", OTHER), "upgrade this node"),
        (wire.Hello(SPOKEN, "test", node_id(1)), "is its data directory a copy?"),
    ],
)
async def test_a_wrong_hello_ends_the_connection(
    hello: wire.Hello, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with endpoint(1) as (_, address, events):
        _, writer = await open_stream(address.port, Preface.RAFT)
        with closing(writer):
            writer.write(wire.frame(hello) + wire.frame(REQUEST))
            await until(lambda: reason in caplog.text)
        assert not events


async def test_a_peer_that_catches_up_and_closes_is_no_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The last buffered frames are flushed in the iteration that also notices the end."""
    request = wire.Request(1, "colour", "x" * 1000)
    async with endpoint(1) as (own, address, events):
        with socket.create_connection((address.host, address.port), timeout=0.2) as peer:
            peer.sendall(Preface.RAFT.value + HELLO + wire.frame(request))
            await until(lambda: events)
            for _ in range(4500):  # more than the socket buffers take
                own.send(OTHER, None, request)
            with suppress(TimeoutError):
                while peer.recv(1 << 20):
                    pass
        await until(lambda: len(events) == 2, what="the loss of the peer")
    assert not caplog.records


async def test_a_malformed_last_frame_over_tls_is_no_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """With some of these sizes, the frame is decrypted after the end of the connection arrived."""
    trust = NodeIdentity(KeyRing(primary=b"k" * 32))
    async with endpoint(1, trust) as (_, address, events):
        for size in range(8_000, 64_001, 8_000):
            tls = trust.ssl_context(server=False)
            reader, writer = await open_stream(address.port, Preface.RAFT, tls)
            await reader.read(1)
            writer.write(HELLO + size.to_bytes(wire.HEADER) + bytes(size))
            writer.transport.abort()
            await until(lambda: events, what="the loss of the peer")
            events.clear()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
