"""Without a cluster key, a node that lies costs time and nothing else."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from eagle_node.common.errors import Denied, Unavailable, Unverifiable
from eagle_node.common.metrics import total
from eagle_node.common.ranges import ByteRange
from eagle_node.download.reader import BlobReader
from eagle_node.peer.health import SILENCE_S
from eagle_node.peer.protocol import FetchCall, Heartbeat, Referral, Root, Roots
from eagle_node.peer.server import Caller, Replies
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.security.trust import Trust
from tests.integration.download.builders import RIGHT, LocalNode, Nodes, blob_of, refusal
from tests.integration.download.peers import Unknown, after_header, failing, repeating, until_called
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

SIZE = 3 * MIB + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
FALSE = random_bytes(SIZE, 1)
KEYLESS = [Trust.CONFIGURED, Trust.NONE]


async def lying(nodes: Nodes, data: bytes = FALSE) -> LocalNode:
    """A node that answers every call with the roots of ``data``, and sends that for the blob."""
    liar = await nodes.start()
    liar.origins.allowed.add(ANONYMOUS)
    source = liar.origins.add(DATA, hold_at=len(data) - 9)
    source.data = data

    def answer(call: FetchCall, caller: Caller) -> Replies:
        return liar.roots.fetch(FetchCall(blob=call.blob, node=call.node), caller)

    liar.answer = answer
    return liar


async def victim_of(nodes: Nodes, other: LocalNode, trust: Trust, **options: Any) -> LocalNode:
    """A node that asks ``other``: as a holder if its seeder is configured, else as its seeder."""
    seeder = other
    if trust is Trust.CONFIGURED:
        seeder = await nodes.start(trust=trust)
        seeder.origins.add(DATA)
        seeder.tracker.add_holders(other)
    victim = await nodes.start(seeder, trust=trust, **options)
    victim.origins.add(DATA)
    return victim


async def until_lied(liar: LocalNode, victim: LocalNode) -> None:
    """Wait until the victim has all bytes but the last."""
    await victim.until_received(BLOB, SIZE - 9)
    await until_called(liar, transfers=1)


def finish(liar: LocalNode) -> None:
    liar.origins.sources[BLOB].may_send.set()


@pytest.mark.parametrize("trust", KEYLESS)
@pytest.mark.parametrize("data", [DATA, FALSE], ids=["true", "false"])
async def test_a_client_gets_untrusted_bytes_only_after_their_digest(
    nodes: Nodes, trust: Trust, data: bytes
) -> None:
    other = await lying(nodes, data)
    victim = await victim_of(nodes, other, trust)
    body = bytearray()
    reading = nodes.start_reading(victim, BLOB, who=ANONYMOUS, into=body)
    await until_lied(other, victim)
    assert not body
    finish(other)
    assert await reading == DATA
    assert any(each.origins.fetched for each in nodes.started[1:]) == (data is FALSE)


@pytest.mark.parametrize("trust", KEYLESS)
async def test_a_waiting_client_gets_single_bytes_from_the_origin(
    nodes: Nodes, trust: Trust
) -> None:
    liar = await lying(nodes)
    victim = await victim_of(nodes, liar, trust)
    body = bytearray()
    reading = nodes.start_reading(victim, BLOB, who=ANONYMOUS, into=body, keepalive_s=0.01)
    await until_lied(liar, victim)
    await until(lambda: len(body) >= 3)
    finish(liar)
    assert await reading == DATA


@pytest.mark.parametrize("trust", KEYLESS)
async def test_a_range_of_untrusted_bytes_is_left_to_the_origin(nodes: Nodes, trust: Trust) -> None:
    liar = await lying(nodes)
    victim = await victim_of(nodes, liar, trust)
    nodes.start_reading(victim, BLOB, who=ANONYMOUS)
    await until_lied(liar, victim)
    with pytest.raises(Unverifiable):
        await victim.read(BLOB, ByteRange(0, 9), who=ANONYMOUS)


@pytest.mark.parametrize("trust", KEYLESS)
async def test_no_untrusted_node_is_asked_for_the_roots_of_a_range(
    nodes: Nodes, trust: Trust
) -> None:
    liar = await lying(nodes)
    victim = await victim_of(nodes, liar, trust)
    assert await victim.read(BLOB, ByteRange(0, 9), who=ANONYMOUS) == DATA[:9]
    assert liar.calls == []


@pytest.mark.parametrize("trust", KEYLESS)
@pytest.mark.parametrize("lie", ["size", "denial", "queue", "pause", "noise", "referral"])
async def test_no_lie_fails_the_first_pull(nodes: Nodes, trust: Trust, lie: str) -> None:
    liar = await nodes.start()
    liar.answer = {
        "size": after_header(liar, SIZE + 1, Heartbeat()),
        "denial": failing(refusal()),
        "queue": after_header(liar, SIZE, Heartbeat(is_queued=True)),
        "pause": after_header(liar, SIZE, Heartbeat(is_paused=True)),
        "noise": repeating(Unknown()),
        "referral": repeating(Referral(holders=(liar.peer,))),
    }[lie]
    victim = await victim_of(nodes, liar, trust, timeout_s=0.2)
    assert await victim.read(BLOB, who=ANONYMOUS) == DATA
    assert liar.calls


@pytest.mark.parametrize("trust", KEYLESS)
@pytest.mark.parametrize("available", [1, MIB])
async def test_a_node_that_claims_to_be_overtaken_is_called_again_only_after_progress(
    nodes: Nodes, trust: Trust, available: int
) -> None:
    """Each call has its own timeouts, so endless calls would hold the pull for ever."""
    liar = await nodes.start()
    await liar.add(DATA)
    with await liar.open(BLOB) as opened:
        spans = opened.file.layout.split(ByteRange(0, MIB))
        roots = [Root(s.start, s.stop, opened.file.pieces.root(s) or b"") for s in spans]
    pause = Heartbeat(is_paused=True, available=available)
    liar.answer = after_header(liar, SIZE, Roots(roots=tuple(roots)), pause)
    victim = await victim_of(nodes, liar, trust, timeout_s=0.5)
    assert await asyncio.wait_for(victim.read(BLOB, who=ANONYMOUS), 20) == DATA
    assert [call.start >= available for call in liar.calls] == [False, True]


@pytest.mark.parametrize("trust", KEYLESS)
async def test_the_permission_of_an_untrusted_node_opens_nothing(
    nodes: Nodes, trust: Trust
) -> None:
    liar = await lying(nodes, DATA)
    victim = await victim_of(nodes, liar, trust)
    for each in nodes.started[1:]:
        each.origins.allowed.clear()
    with pytest.raises(Denied):
        await victim.read(BLOB, who=ANONYMOUS)
    assert liar.transfers == 0


@pytest.mark.parametrize("trust", KEYLESS)
async def test_a_private_blob_comes_from_the_origin_and_its_credentials_stay_here(
    nodes: Nodes, trust: Trust
) -> None:
    seeder = await nodes.start()
    seeder.origins.add(DATA)
    node = await nodes.start(seeder, trust=trust)
    node.origins.add(DATA)
    assert await node.read(BLOB, who=RIGHT) == DATA
    assert {call.authorization for call in seeder.calls} == {b""}


@pytest.mark.parametrize("trust", KEYLESS)
@pytest.mark.parametrize("is_public", [True, False])
async def test_only_the_repair_of_a_public_blob_shows_its_roots_to_a_holder(
    nodes: Nodes, trust: Trust, is_public: bool
) -> None:
    """Anybody can claim to be one, and a root gives access to the bytes."""
    holder = await nodes.start()
    node = await nodes.start(trust=trust)
    await asyncio.gather(holder.add(DATA), node.add(DATA))
    node.tracker.add_holders(holder)
    node.damage(BLOB, MIB)
    assert await node.read(BLOB, who=ANONYMOUS if is_public else RIGHT) == DATA
    assert holder.transfers == is_public


async def test_untrusted_pieces_are_not_kept_for_a_later_download(nodes: Nodes) -> None:
    liar = await lying(nodes)
    victim = await victim_of(nodes, liar, Trust.NONE, name="kept")
    reading = nodes.start_reading(victim, BLOB, who=ANONYMOUS)
    await until_lied(liar, victim)
    await victim.stop()
    with pytest.raises(Unavailable):
        await reading
    victim = await nodes.start(name="kept")
    victim.origins.add(DATA)
    assert await victim.read(BLOB, ByteRange(0, 9)) == DATA[:9]


async def test_a_seeder_passes_on_no_roots_of_a_lying_holder(nodes: Nodes) -> None:
    """Its children trust it. It fetches the blob for them once the lie is known."""
    liar = await lying(nodes)
    seeder = await nodes.start(trust=Trust.CONFIGURED)
    seeder.origins.add(DATA)
    seeder.tracker.add_holders(liar)
    own = nodes.start_reading(seeder, BLOB, who=ANONYMOUS)
    await until_lied(liar, seeder)
    child = await nodes.start(seeder, trust=Trust.CONFIGURED)
    reading = nodes.start_reading(child, BLOB, who=ANONYMOUS)
    await child.file(BLOB)
    finish(liar)
    assert await own == await reading == DATA
    assert total(child.metrics.peer_download_bytes) == SIZE


async def test_a_range_reader_whose_file_becomes_untrusted_waits_for_the_digest(
    nodes: Nodes,
) -> None:
    node = await nodes.start(linger_s=0.0)
    node.origins.add(DATA)
    await node.read(BLOB, ByteRange(0, 9))
    await node.until_idle()
    request = await node.manager.request(BLOB, RIGHT, is_whole=False)
    body = bytearray()
    with await BlobReader.open(node.manager, request) as reader, await node.open(BLOB) as opened:
        opened.file.window.want_all()
        opened.file.pieces.distrust()
        async with asyncio.timeout(20):
            await reader.send(ByteRange(0, 9), lambda data, _: body.extend(data))
        assert opened.file.is_verified
    assert body == DATA[:9]


async def test_former_holders_of_a_small_blob_do_not_wait_for_each_other(nodes: Nodes) -> None:
    """The tracker has not heard of their evictions yet."""
    small = DATA[:999]
    seeder = await nodes.start(trust=Trust.NONE)
    former = [await nodes.start(seeder, trust=Trust.NONE, is_seeder=False) for _ in range(2)]
    seeder.tracker.add_holders(*former)
    for node in (seeder, *former):
        node.origins.add(small)
    async with asyncio.timeout(SILENCE_S):
        assert await asyncio.gather(*(each.read(blob_of(small)) for each in former)) == [small] * 2
