"""The client and the service over real channels on loopback."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import AsyncIterator, Iterator

import grpc.aio
import pytest
from msgspec.structs import replace

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    NoSpace,
    StartError,
    Unavailable,
    Unreachable,
)
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import digest_of
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.names import Tag
from eagle_node.rpc.client import AVOID_S, SeederClient
from eagle_node.rpc.messages import FetchReply, HeartbeatEvent, InlineEvent
from tests.unit.rpc.examples import (
    BLOB,
    BYTES,
    FILE,
    FOUND,
    LAYERS,
    MANIFEST,
    PERMISSION,
    QUERY,
    REPLIES,
    REPOSITORY,
    REQUEST,
    RIGHT,
    ROOTS,
    RUN,
    Handler,
    serving,
)

GRPC_CONNECT_S = 20.0
"""gRPC's default minimum connect timeout."""


@pytest.fixture
def refusing() -> Address:
    """Nobody listens here."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return Address("127.0.0.1", probe.getsockname()[1])


@pytest.fixture
def silent() -> Iterator[Address]:
    """A port that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield Address("127.0.0.1", listener.getsockname()[1])


async def _collect(replies: AsyncIterator[FetchReply]) -> list[FetchReply]:
    return [reply async for reply in replies]


async def test_a_stream_arrives_as_it_was_sent() -> None:
    """The handler sees the request, the caller the replies in order and their end."""
    handler = Handler(*REPLIES)
    async with serving(handler) as seeder, SeederClient() as client:
        assert await _collect(client.fetch(seeder, REQUEST)) == list(REPLIES)
    assert handler.asked == [REQUEST]


async def test_the_first_reply_does_not_wait_for_the_second() -> None:
    """A segment is known to peers the moment that the seeder names it."""
    async with (
        serving(Handler(REPLIES[0], hang=True)) as seeder,
        SeederClient() as client,
    ):
        replies = client.fetch(seeder, REQUEST)
        assert await anext(replies) == REPLIES[0]
        await replies.aclose()


async def test_a_seeder_without_heartbeats_is_unreachable() -> None:
    handler = Handler(REPLIES[0], hang=True)
    async with (
        serving(handler) as seeder,
        SeederClient(heartbeat_timeout_s=0.2) as client,
    ):
        replies = client.fetch(seeder, REQUEST)
        assert await anext(replies) == REPLIES[0]
        with pytest.raises(Unreachable, match=f"{seeder} is silent"):
            await anext(replies)
        await asyncio.wait_for(handler.cancelled.wait(), 60)


async def test_the_first_reply_has_no_timeout() -> None:
    """The seeder may be hashing the blob."""
    async with (
        serving(Handler(hang=True)) as seeder,
        SeederClient(heartbeat_timeout_s=0.1) as client,
    ):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(client.fetch(seeder, REQUEST)), 0.5)


@pytest.mark.parametrize(
    "error",
    [
        Denied(
            "token wanted\nfor ü",
            status=401,
            code="UNAUTHORIZED",
            challenge='Bearer realm="https://auth.example/token",service="ü"',
        ),
        Denied("slow down", status=429, code="TOOMANYREQUESTS", retry_after="30"),
        Denied("", status=404, code="BLOB_UNKNOWN"),
        BadDigest("no digest"),
        DigestMismatch("other bytes"),
        Unavailable("origin is down"),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_a_seeders_error_is_raised_here(error: EagleError) -> None:
    """Class and fields are the same on both sides, after the replies that preceded the error."""
    async with (
        serving(Handler(REPLIES[0], error=error)) as seeder,
        SeederClient() as client,
    ):
        replies = client.fetch(seeder, REQUEST)
        assert await anext(replies) == REPLIES[0]
        with pytest.raises(type(error)) as raised:
            await anext(replies)
    assert type(raised.value) is type(error)
    assert vars(raised.value) == vars(error)
    assert str(error) in str(raised.value)


async def test_a_seeders_no_space_error_becomes_unavailable() -> None:
    async with (
        serving(Handler(error=NoSpace("the disk is full"))) as seeder,
        SeederClient() as client,
    ):
        with pytest.raises(Unavailable, match="the disk is full") as raised:
            await anext(client.fetch(seeder, REQUEST))
    assert not isinstance(raised.value, NoSpace)
    assert str(seeder) in str(raised.value)


async def test_a_caller_that_leaves_cancels_the_handler() -> None:
    """Closing the stream ends the seeder's work for it."""
    handler = Handler(REPLIES[0], hang=True)
    async with serving(handler) as seeder, SeederClient() as client:
        replies = client.fetch(seeder, REQUEST)
        await anext(replies)
        await replies.aclose()
        await asyncio.wait_for(handler.cancelled.wait(), 60)


async def test_a_cancelled_caller_cancels_the_handler() -> None:
    """Cancelling the task that reads the stream is enough."""
    handler = Handler(REPLIES[0], hang=True)
    async with serving(handler) as seeder, SeederClient() as client:
        replies = client.fetch(seeder, REQUEST)
        await anext(replies)
        reader = asyncio.ensure_future(anext(replies))
        await asyncio.sleep(0)
        reader.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reader
        await asyncio.wait_for(handler.cancelled.wait(), 60)


async def test_a_caller_disconnect_is_not_logged_as_an_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    handler = Handler(*[InlineEvent(data=bytes(1 << 20))] * 8)
    async with serving(handler) as seeder, SeederClient() as client:
        for _ in range(20):
            replies = client.fetch(seeder, REQUEST)
            await anext(replies)
            await replies.aclose()
    assert [each for each in caplog.records if each.levelno >= logging.ERROR] == []


async def test_a_seeder_that_dies_ends_the_stream_as_unreachable() -> None:
    """The reader is not left waiting when the server stops, and knows that it did."""
    async with SeederClient() as client:
        async with serving(Handler(REPLIES[0], hang=True)) as seeder:
            replies = client.fetch(seeder, REQUEST)
            await anext(replies)
        with pytest.raises(Unreachable):
            await asyncio.wait_for(anext(replies), 60)


async def test_closing_the_client_ends_its_streams() -> None:
    """A reader gets `Unavailable`, not a cancellation that nobody asked for."""
    async with serving(Handler(REPLIES[0], hang=True)) as seeder:
        async with SeederClient() as client:
            replies = client.fetch(seeder, REQUEST)
            await anext(replies)
            reader = asyncio.ensure_future(anext(replies))
            await asyncio.sleep(0)
        with pytest.raises(Unavailable):
            await asyncio.wait_for(reader, 60)


async def test_a_refusing_port_fails_at_once(refusing: Address) -> None:
    """A dead process costs its peers no time, however many ask."""
    begun = time.monotonic()
    async with SeederClient() as client:
        outcomes = await asyncio.gather(
            *(_collect(client.fetch(refusing, REQUEST)) for _ in range(8)),
            return_exceptions=True,
        )
    assert all(isinstance(outcome, Unreachable) for outcome in outcomes)
    assert time.monotonic() - begun < GRPC_CONNECT_S / 2


async def test_an_unresponsive_port_fails_within_the_connect_timeout(silent: Address) -> None:
    """A dead host costs the configured seconds, not gRPC's twenty."""
    begun = time.monotonic()
    async with SeederClient(connect_timeout_s=0.3) as client:
        with pytest.raises(Unavailable):
            await _collect(client.fetch(silent, REQUEST))
    assert time.monotonic() - begun < GRPC_CONNECT_S / 2


async def test_a_seeder_that_comes_back_is_reached_at_once(refusing: Address) -> None:
    """A failed attempt leaves no back-off behind."""
    async with SeederClient() as client:
        for _ in range(3):
            with pytest.raises(Unavailable):
                await _collect(client.fetch(refusing, REQUEST))
        async with serving(Handler(*REPLIES), port=refusing.port):
            assert await _collect(client.fetch(refusing, REQUEST)) == list(REPLIES)


async def test_a_restarted_seeder_is_reached_again() -> None:
    """A channel whose connection was lost connects anew."""
    async with SeederClient() as client:
        async with serving(Handler(*REPLIES)) as seeder:
            await _collect(client.fetch(seeder, REQUEST))
        async with serving(Handler(*REPLIES), port=seeder.port):
            assert await _collect(client.fetch(seeder, REQUEST)) == list(REPLIES)


async def test_a_dead_seeder_comes_last_for_some_seconds(refusing: Address) -> None:
    """Peers do not run into the same dead seeder again and again, but do not forget it either."""
    now = 0.0
    other = Address("127.0.0.1", 1)
    async with SeederClient(clock=lambda: now) as client:
        with pytest.raises(Unavailable):
            await _collect(client.fetch(refusing, REQUEST))
        assert client.live_first([refusing, other]) == [other, refusing]
        now = AVOID_S
        assert client.live_first([refusing, other]) == [refusing, other]


async def test_requests_and_replies_arrive_unchanged() -> None:
    handler = Handler()
    async with serving(handler) as seeder, SeederClient() as client:
        assert await client.manifest(seeder, QUERY) == replace(MANIFEST, source="peers")
        assert await client.check_blob(seeder, BLOB, RIGHT) == PERMISSION
        assert await client.roots(seeder, BLOB, ANONYMOUS) == ROOTS
        await client.prefetch(seeder, REPOSITORY, LAYERS, RIGHT)
        replies = client.resolve(seeder, FILE, RIGHT)
        assert [reply async for reply in replies] == [HeartbeatEvent(received=0), FOUND]
    assert handler.asked == [
        QUERY,
        (BLOB, RIGHT),
        (BLOB, ANONYMOUS),
        (REPOSITORY, LAYERS, RIGHT),
        (FILE, RIGHT),
    ]


async def test_a_manifest_with_a_wrong_digest_is_refused() -> None:
    async with serving(Handler()) as seeder, SeederClient() as client:
        with pytest.raises(DigestMismatch, match="expected"):
            await client.manifest(seeder, replace(QUERY, reference=Tag(digest_of(b"other"))))


async def test_the_next_seeder_continues_a_range_with_its_own_allowed_credentials(
    refusing: Address,
) -> None:
    credentials: dict[Address, Credentials] = {refusing: RIGHT}
    broken, whole = Handler(error=Unavailable("broken off")), Handler()
    run = ByteRange(RUN.start, RUN.stop + RUN.length)
    async with serving(broken) as first, serving(whole) as second, SeederClient() as client:
        credentials |= {first: RIGHT, second: ANONYMOUS}
        seeders = [refusing, first, second]
        chunks = client.read(seeders, BLOB, credentials.__getitem__, run, read_timeout_s=30)
        assert [chunk async for chunk in chunks] == [*BYTES, *BYTES]
    assert broken.asked == [(BLOB, RIGHT, run)]
    assert whole.asked == [(BLOB, ANONYMOUS, ByteRange(RUN.stop, run.stop))]


async def test_a_read_without_seeders_is_unavailable() -> None:
    async with SeederClient() as client:
        with pytest.raises(Unavailable, match="no seeder is known"):
            await anext(client.read([], BLOB, lambda _: RIGHT, RUN, read_timeout_s=30))


async def test_a_seeder_that_acknowledges_no_call_is_tried_last(silent: Address) -> None:
    other = Address("127.0.0.1", 1)
    async with SeederClient(connect_timeout_s=0.2) as client:
        with pytest.raises(Unavailable):
            await client.manifest(silent, QUERY)
        assert client.live_first([silent, other]) == [other, silent]


async def test_a_seeder_that_does_not_know_the_call_is_unavailable_for_it() -> None:
    """Seeders of an older release answer UNIMPLEMENTED."""
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with SeederClient() as client:
        with pytest.raises(Unavailable, match="Method not found"):
            await client.check_blob(Address("127.0.0.1", port), BLOB, RIGHT)
    await server.stop(None)


async def test_a_port_in_use_is_an_error() -> None:
    """Two servers never share a port silently (gRPC would let them by default)."""
    async with serving(Handler()) as seeder:
        with pytest.raises(StartError, match="--seeder-port"):
            async with serving(Handler(), port=seeder.port):
                pass
