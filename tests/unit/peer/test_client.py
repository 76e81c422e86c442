"""Calls over real HTTP on loopback: to our own server, and to others that misbehave."""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from contextlib import aclosing, asynccontextmanager, suppress

import pytest
from aiohttp import web
from msgspec.structs import asdict, replace

from eagle_node.common import clock
from eagle_node.common.errors import Denied, EagleError, NoSpace, Unavailable, Unreachable
from eagle_node.common.net import Address
from eagle_node.common.values import digest_of
from eagle_node.common.wire import SPOKEN
from eagle_node.peer.client import SeederClient
from eagle_node.peer.health import BACK_OFF_S, PeerHealth
from eagle_node.peer.protocol import (
    EXPIRED_S,
    MAX_PREFETCHED,
    FetchCall,
    Header,
    Heartbeat,
    ManifestCall,
    ManifestReply,
    Permission,
    PrefetchCall,
    Reply,
    Root,
    Roots,
    encode_reply,
)
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import Tag
from eagle_node.registry.responses import MAX_MANIFEST, BlobPermission, Manifest
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import new_key
from eagle_node.security.trust import Trust
from eagle_node.tracker.messages import PeerAddress
from tests.support import http
from tests.support.clock import UnloadedClock
from tests.unit.peer.examples import (
    BLOB,
    FETCH,
    FIRST,
    REPOSITORY,
    RIGHT,
    Seeder,
    address_of,
    serving,
)

NOBODY = Address("127.0.0.1", 1)
OTHER = Address("127.0.0.1", 2)
"""Ports that refuse connections."""
QUERY = ManifestQuery(REPOSITORY, Tag("latest"), "GET", ("a/b", "c/d"), RIGHT, no_cache=True)
HEADER = Header(
    size=7, node=PeerAddress(node_id=FETCH.node.node_id, host="10.9.9.9", port=9), age_s=1
)


@pytest.fixture
async def client() -> AsyncIterator[SeederClient]:
    async with SeederClient("caller", health=PeerHealth(silence_s=3600)) as client:
        yield client


@pytest.fixture(autouse=True)
def _not_overloaded() -> Iterator[None]:
    """Heartbeats would say that the machine is busy."""
    with clock.replaced_by(UnloadedClock(clock.source())):
        yield


async def fetch_all(client: SeederClient, seeder: Address) -> list[Reply]:
    """The replies, without the heartbeats of a slow machine."""
    return [each async for each in client.stream(seeder, FETCH, RIGHT) if each != Heartbeat()]


async def fetch_first(client: SeederClient, seeder: Address) -> AsyncGenerator[Reply]:
    """A stream whose first reply has arrived."""
    replies = client.stream(seeder, FETCH, RIGHT)
    assert await anext(replies) == FIRST
    return replies


@asynccontextmanager
async def sending(parts: Iterable[bytes], *, hangs: bool = False) -> AsyncIterator[Address]:
    """A server that answers a call with these bytes."""
    may_end = asyncio.Event()

    async def answer(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        with suppress(ConnectionError):
            for part in parts:
                await response.write(part)
                await asyncio.sleep(0)
        if hangs:
            await may_end.wait()
        return response

    async with http.web_server(web.post("/{path:.*}", answer)) as url:
        yield address_of(url)
        may_end.set()


async def test_a_call_and_its_replies_arrive_unchanged(client: SeederClient) -> None:
    replies = [FIRST, Roots(roots=(Root(0, 1 << 33, bytes(range(32))),))]
    seeder = Seeder(*replies)
    async with serving(seeder) as at:
        assert await fetch_all(client, at) == replies
    ((call, caller),) = seeder.calls
    assert replace(call, authorization=b"") == replace(FETCH, versions=SPOKEN, node_id="caller")
    assert (caller.host, caller.credentials) == ("127.0.0.1", RIGHT)


async def test_a_header_names_the_address_that_has_answered(client: SeederClient) -> None:
    """A node cannot make its callers dial another host."""
    async with serving(Seeder(HEADER)) as at:
        (header,) = await fetch_all(client, at)
    assert header == replace(HEADER, node=replace(HEADER.node, host=at.host, port=at.port))


async def test_the_largest_manifest_arrives_with_its_permission(client: SeederClient) -> None:
    reply = ManifestReply(
        digest=BLOB.digest,
        media_type="a/b",
        size=MAX_MANIFEST,
        body=bytes(MAX_MANIFEST),
        stale=True,
        warnings=('299 - "moving"',),
    )
    seeder = Seeder(reply)
    async with serving(seeder) as at:
        assert await client.manifest(at, QUERY) == Manifest(**asdict(reply), source="peers")
    call = seeder.calls[0][0]
    assert isinstance(call, ManifestCall)
    assert (call.reference, call.accept, call.no_cache) == ("latest", QUERY.accept, True)


async def test_a_check_needs_a_permission_as_its_reply(client: SeederClient) -> None:
    async with serving(Seeder(Permission(size=1 << 33, age_s=0.007, stale=True), FIRST)) as at:
        found = await client.check_blob(at, BLOB, ANONYMOUS)
    assert found == BlobPermission(size=1 << 33, age_s=0.007, stale=True)
    async with serving(Seeder(FIRST)) as at:
        with pytest.raises(Unavailable, match="sent no Permission"):
            await client.check_blob(at, BLOB, ANONYMOUS)


async def test_a_prefetch_names_the_first_blobs_of_a_huge_image(client: SeederClient) -> None:
    blobs = [BlobDescriptor(digest=digest_of(b"%d" % size), size=size) for size in range(1000)]
    seeder = Seeder()
    async with serving(seeder) as at:
        await client.prefetch(at, REPOSITORY, blobs, RIGHT)
    call = seeder.calls[0][0]
    assert isinstance(call, PrefetchCall)
    assert [each.size for each in call.blobs] == list(range(MAX_PREFETCHED))


@pytest.mark.parametrize(
    "error",
    [
        Denied("token wanted for ü", status=401, code="UNAUTHORIZED", challenge='Bearer a="ü"'),
        Denied("", status=404, code="BLOB_UNKNOWN"),
        Unavailable("origin is down"),
    ],
)
async def test_a_seeders_error_is_raised_after_its_replies(
    client: SeederClient, error: EagleError
) -> None:
    async with serving(Seeder(FIRST, error=error)) as at:
        replies = await fetch_first(client, at)
        with pytest.raises(EagleError) as raised:
            await anext(replies)
    assert (raised.type, vars(raised.value)) == (type(error), vars(error))
    assert str(error) in str(raised.value)


async def test_a_seeders_full_disk_is_not_taken_for_the_callers(client: SeederClient) -> None:
    async with serving(Seeder(error=NoSpace("the disk is full"))) as at:
        with pytest.raises(Unavailable, match="the disk is full") as raised:
            await fetch_all(client, at)
    assert raised.type is Unavailable


async def test_an_untrusted_node_neither_grants_nor_denies() -> None:
    async with SeederClient(trust=Trust.NONE) as client:
        async with serving(Seeder(HEADER)) as at:
            (header,) = await fetch_all(client, at)
        assert isinstance(header, Header)
        assert header.age_s == EXPIRED_S
        for seeder in (Seeder(Permission()), Seeder(error=Denied("no", status=403, code="X"))):
            async with serving(seeder) as at:
                with pytest.raises(Unavailable):
                    await client.check_blob(at, BLOB, ANONYMOUS)


async def test_only_nodes_of_the_cluster_are_answered() -> None:
    key = new_key()
    seeder = Seeder(FIRST)
    async with serving(seeder, identity=NodeIdentity(key)) as at:
        for identity in (NodeIdentity(new_key()), None):
            async with SeederClient(identity=identity) as client:
                with pytest.raises(Unavailable):
                    await fetch_all(client, at)
        assert not seeder.calls
        async with SeederClient(identity=NodeIdentity(key)) as client:
            assert await fetch_all(client, at) == [FIRST]


async def test_a_busy_seeder_sends_heartbeats_until_its_caller_leaves(client: SeederClient) -> None:
    seeder = Seeder(hangs=True)
    async with serving(seeder) as at:
        async with aclosing(client.stream(at, FETCH, RIGHT)) as replies:
            assert await anext(replies) == Heartbeat()
        await seeder.ended.wait()


async def test_a_caller_that_leaves_is_no_error_in_the_log(
    client: SeederClient, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(Seeder(FIRST, *[ManifestReply(body=bytes(1 << 20))] * 8)) as at:
        for _ in range(10):
            await (await fetch_first(client, at)).aclose()
    assert [each for each in caplog.records if each.levelno >= logging.ERROR] == []


async def test_a_seeder_without_heartbeats_is_unreachable() -> None:
    async with (
        sending([encode_reply(FIRST)], hangs=True) as at,
        SeederClient(health=PeerHealth(silence_s=0.5)) as client,
    ):
        with pytest.raises(Unreachable, match=f"{at} does not answer"):
            await fetch_all(client, at)


async def test_a_silent_seeder_is_waited_for_while_the_gossip_has_it_as_alive() -> None:
    """Its first heartbeat comes after a second."""
    health = PeerHealth(lambda _: True, silence_s=0.5)
    async with (
        serving(Seeder(hangs=True)) as at,
        SeederClient(health=health) as client,
        aclosing(client.stream(at, FETCH, RIGHT)) as replies,
    ):
        assert isinstance(await anext(replies), Heartbeat)


async def test_a_connection_to_a_living_seeder_is_not_silent_for_ever() -> None:
    health = PeerHealth(lambda _: True, silence_s=0.1)
    async with sending([], hangs=True) as at, SeederClient(health=health) as client:
        with pytest.raises(Unreachable):
            await fetch_all(client, at)


@pytest.mark.parametrize(
    ("parts", "why"),
    [
        pytest.param([b"<html>\n"], "broken reply", id="no JSON"),
        pytest.param([b'{"type":"Header","size":-1}\n'], "broken reply", id="invalid"),
        pytest.param([encode_reply(FIRST)[:-2]], "it is cut", id="cut"),
        pytest.param(itertools.repeat(b" " * (1 << 20)), "more than", id="endless"),
    ],
)
async def test_a_broken_reply_ends_the_call(
    client: SeederClient, parts: Iterable[bytes], why: str
) -> None:
    async with sending(parts) as at:
        with pytest.raises(Unavailable, match=why):
            await fetch_all(client, at)


async def test_a_reply_that_trickles_has_a_deadline() -> None:
    client = SeederClient(health=PeerHealth(silence_s=0.1))
    async with sending(itertools.repeat(b" ")) as at, client:
        with pytest.raises(Unreachable, match="does not answer"):
            await fetch_all(client, at)


async def test_an_unknown_reply_is_only_a_sign_of_life(client: SeederClient) -> None:
    async with sending([b'{"type":"Newer"}\n{"type":"Heartbeat","received":7,"newer":1}\n']) as at:
        assert [each async for each in client.stream(at, FETCH, RIGHT)] == [Heartbeat(), FIRST]


async def test_a_redirect_is_not_followed(client: SeederClient) -> None:
    """The call has the client's credentials."""

    async def redirect(_: web.Request) -> web.Response:
        raise web.HTTPTemporaryRedirect(f"http://{NOBODY}/")

    async with http.web_server(web.post(FetchCall.PATH, redirect)) as url:
        with pytest.raises(Unavailable, match="is no seeder: it answers 307"):
            await fetch_all(client, address_of(url))


async def test_a_frozen_seeder_is_unreachable_and_comes_last() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        frozen = Address(*listener.getsockname())
        async with SeederClient(health=PeerHealth(silence_s=0.2)) as client:
            with pytest.raises(Unreachable):
                await client.manifest(frozen, QUERY)
            assert client.health.live_first([frozen, OTHER]) == [OTHER, frozen]


async def test_a_dead_seeder_comes_last_for_some_seconds() -> None:
    now = 0.0
    async with SeederClient(health=PeerHealth(clock=lambda: now)) as client:
        with pytest.raises(Unreachable):
            await fetch_all(client, NOBODY)
        assert client.health.live_first([NOBODY, OTHER]) == [OTHER, NOBODY]
        now = BACK_OFF_S
        assert client.health.live_first([NOBODY, OTHER]) == [NOBODY, OTHER]


@pytest.mark.parametrize("failed_calls", [0, 3])
async def test_a_seeder_is_unreachable_only_until_its_restart(
    client: SeederClient, failed_calls: int
) -> None:
    """Neither a kept connection nor a failed attempt leaves a back-off behind."""
    async with serving(Seeder(FIRST)) as at:
        await fetch_all(client, at)
    for _ in range(failed_calls):
        with pytest.raises(Unreachable):
            await fetch_all(client, at)
    async with serving(Seeder(FIRST), port=at.port):
        assert await fetch_all(client, at) == [FIRST]
        assert client.health.live_first([at, OTHER]) == [at, OTHER]


async def test_a_call_that_outlasts_its_client_is_not_repeated() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        loop = asyncio.get_running_loop()
        async with SeederClient("caller") as client:
            call = asyncio.create_task(fetch_all(client, Address(*server.getsockname())))
            accepted, _ = await loop.sock_accept(server)
            await loop.sock_recv(accepted, 1)
        with accepted, pytest.raises(Unavailable, match="this node is stopping"):
            await call
