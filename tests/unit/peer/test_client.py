"""The client, over real channels on loopback."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest
from msgspec.structs import replace

from eagle_node.common.errors import (
    Denied,
    EagleError,
    NoSpace,
    Unavailable,
    Unreachable,
)
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.rpc.client import AVOID_S, SeederClient
from eagle_node.rpc.messages import FetchReply, HeartbeatEvent, InlineEvent, LayoutEvent, methods
from tests.unit.rpc.examples import (
    BLOB,
    BYTES,
    FILE,
    FOUND,
    LAYERS,
    MANIFEST,
    PERMISSION,
    QUERY,
    RANGE,
    REPLIES,
    REPOSITORY,
    REQUEST,
    RIGHT,
    ROOTS,
    Handler,
    generated_modules,
    patient_client,
    serving,
)

NOBODY, OTHER = Address("127.0.0.1", 1), Address("127.0.0.1", 2)
"""Ports that refuse connections."""
PROMPT_S = 15
"""Less than gRPC's own connect timeout of 20 s."""


@pytest.fixture
async def client() -> AsyncIterator[SeederClient]:
    async with patient_client() as client:
        yield client


async def fetch_all(client: SeederClient, seeder: Address) -> list[FetchReply]:
    return [reply async for reply in client.fetch(seeder, REQUEST)]


async def fetch_first(client: SeederClient, seeder: Address) -> Any:
    """A stream whose first reply has arrived."""
    replies = client.fetch(seeder, REQUEST)
    assert await anext(replies) == REPLIES[0]
    return replies


async def test_requests_and_replies_arrive_unchanged(client: SeederClient) -> None:
    async with serving(handler := Handler(*REPLIES)) as seeder:
        assert await fetch_all(client, seeder) == list(REPLIES)
        assert await client.manifest(seeder, QUERY) == replace(MANIFEST, source="peers")
        assert await client.check_blob(seeder, BLOB, RIGHT) == PERMISSION
        assert await client.roots(seeder, BLOB, ANONYMOUS) == ROOTS
        await client.prefetch(seeder, REPOSITORY, LAYERS, RIGHT)
        replies = client.resolve(seeder, FILE, RIGHT)
        assert [reply async for reply in replies] == [HeartbeatEvent(received=0), FOUND]
    others = [(BLOB, RIGHT), (BLOB, ANONYMOUS), (REPOSITORY, LAYERS, RIGHT), (FILE, RIGHT)]
    assert handler.asked == [REQUEST, QUERY, *others]


@pytest.mark.parametrize(
    "error",
    [
        Denied("token wanted\nfor ü", status=401, code="UNAUTHORIZED", challenge='Bearer a="ü"'),
        Denied("", status=404, code="BLOB_UNKNOWN"),
        Unavailable("origin is down"),
    ],
)
async def test_a_seeders_error_is_raised_after_its_replies(
    client: SeederClient, error: EagleError
) -> None:
    async with serving(Handler(REPLIES[0], error=error)) as seeder:
        replies = await fetch_first(client, seeder)
        with pytest.raises(EagleError) as raised:
            await anext(replies)
    assert (raised.type, vars(raised.value)) == (type(error), vars(error))
    assert str(error) in str(raised.value)


async def test_a_seeders_no_space_error_becomes_unavailable(client: SeederClient) -> None:
    async with serving(Handler(error=NoSpace("the disk is full"))) as seeder:
        with pytest.raises(Unavailable, match=f"{seeder}: the disk is full") as raised:
            await fetch_all(client, seeder)
    assert raised.type is Unavailable


async def test_a_seeder_without_heartbeats_is_unreachable() -> None:
    handler = Handler(REPLIES[0], hang=True)
    async with serving(handler) as seeder, patient_client(heartbeat_timeout_s=0.2) as client:
        with pytest.raises(Unreachable, match=f"{seeder} is silent"):
            await anext(await fetch_first(client, seeder))
        await handler.ended.wait()


async def test_the_first_reply_has_no_timeout() -> None:
    """The seeder may be hashing the blob."""
    async with serving(Handler(hang=True)) as at, patient_client(heartbeat_timeout_s=0.1) as client:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(fetch_all(client, at), 0.5)


async def test_closing_a_stream_cancels_the_handler(client: SeederClient) -> None:
    async with serving(handler := Handler(REPLIES[0], hang=True)) as seeder:
        await (await fetch_first(client, seeder)).aclose()
        await handler.ended.wait()


async def test_cancelling_the_reader_cancels_the_handler(client: SeederClient) -> None:
    async with serving(handler := Handler(REPLIES[0], hang=True)) as seeder:
        replies = await fetch_first(client, seeder)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(replies), 0.01)
        await handler.ended.wait()


async def test_a_caller_disconnect_is_not_logged_as_an_error(
    client: SeederClient, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(Handler(REPLIES[0], *[InlineEvent(data=bytes(1 << 20))] * 8)) as seeder:
        for _ in range(20):
            await (await fetch_first(client, seeder)).aclose()
    assert [each for each in caplog.records if each.levelno >= logging.ERROR] == []


async def test_closing_the_client_ends_its_streams_with_an_error_not_a_cancellation() -> None:
    async with serving(Handler(REPLIES[0], hang=True)) as seeder:
        async with patient_client() as client:
            reader = asyncio.ensure_future(anext(await fetch_first(client, seeder)))
            await asyncio.sleep(0)
        with pytest.raises(Unavailable):
            await reader


async def test_a_refusing_port_fails_all_callers_at_once(client: SeederClient) -> None:
    calls = asyncio.gather(*(fetch_all(client, NOBODY) for _ in range(8)), return_exceptions=True)
    assert set(map(type, await asyncio.wait_for(calls, PROMPT_S))) == {Unreachable}


async def test_an_unresponsive_port_fails_within_the_connect_timeout_and_comes_last() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent = Address(*listener.getsockname())
        async with SeederClient(connect_timeout_s=0.2) as client, asyncio.timeout(PROMPT_S):
            with pytest.raises(Unreachable):
                await client.manifest(silent, QUERY)
            assert client.live_first([silent, OTHER]) == [OTHER, silent]


async def test_a_dead_seeder_comes_last_for_some_seconds() -> None:
    now = 0.0
    async with SeederClient(clock=lambda: now) as client:
        with pytest.raises(Unreachable):
            await fetch_all(client, NOBODY)
        assert client.live_first([NOBODY, OTHER]) == [OTHER, NOBODY]
        now = AVOID_S
        assert client.live_first([NOBODY, OTHER]) == [NOBODY, OTHER]


@pytest.mark.parametrize("failed_calls", [0, 3])
async def test_a_seeder_that_dies_is_unreachable_only_until_its_restart(
    client: SeederClient, failed_calls: int
) -> None:
    """Neither a lost connection nor a failed attempt leaves a back-off behind."""
    async with serving(Handler(REPLIES[0], hang=True)) as seeder:
        replies = await fetch_first(client, seeder)
    with pytest.raises(Unreachable):
        await anext(replies)
    for _ in range(failed_calls):
        with pytest.raises(Unreachable):
            await fetch_all(client, seeder)
    async with serving(Handler(*REPLIES), port=seeder.port):
        assert await fetch_all(client, seeder) == list(REPLIES)


async def test_the_next_seeder_continues_a_range_with_its_own_credentials(
    client: SeederClient,
) -> None:
    broken, whole = Handler(error=Unavailable("broken off")), Handler()
    wanted = ByteRange(RANGE.start, RANGE.stop + RANGE.length)
    async with serving(broken) as first, serving(whole) as second:
        sent: dict[Address, Credentials] = {NOBODY: RIGHT, first: RIGHT, second: ANONYMOUS}
        chunks = client.read(list(sent), BLOB, sent.__getitem__, wanted, read_timeout_s=30)
        assert [chunk async for chunk in chunks] == [*BYTES, *BYTES]
    assert broken.asked == [(BLOB, RIGHT, wanted)]
    assert whole.asked == [(BLOB, ANONYMOUS, ByteRange(RANGE.stop, wanted.stop))]


async def test_a_read_without_seeders_is_unavailable(client: SeederClient) -> None:
    with pytest.raises(Unavailable, match="no seeder is known"):
        await anext(client.read([], BLOB, lambda _: RIGHT, RANGE, read_timeout_s=30))


@pytest.fixture
async def other_seeder() -> AsyncIterator[Address]:
    """Another implementation, on protoc's code. It sends no trailers, and lacks most methods."""
    messages, stubs = generated_modules()

    async def fetch(request: Any, _: Any) -> AsyncIterator[Any]:
        yield messages.FetchReply()  # an event of a later release
        yield messages.FetchReply(layout={"size": len(request.blob.digest), "version": 1})

    async def roots(request: Any, context: Any) -> None:
        await context.abort(grpc.StatusCode.NOT_FOUND, request.repository)

    async def unimplemented(_: Any, context: Any) -> None:
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found")

    server = grpc.aio.server()
    handlers = dict.fromkeys(methods(), unimplemented) | {"Fetch": fetch, "Roots": roots}
    stubs.add_SeederServicer_to_server(SimpleNamespace(**handlers), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield Address("127.0.0.1", port)
    await server.stop(None)


async def test_unknown_events_are_ignored(client: SeederClient, other_seeder: Address) -> None:
    assert await fetch_all(client, other_seeder) == [LayoutEvent(size=71, version=1, age_ms=0)]


async def test_statuses_without_a_trailer_are_understood(
    client: SeederClient, other_seeder: Address
) -> None:
    with pytest.raises(Denied, match=REPOSITORY.name) as raised:
        await client.roots(other_seeder, BLOB, ANONYMOUS)
    assert raised.value.status == 404
    with pytest.raises(Unavailable, match="Method not found"):
        await client.check_blob(other_seeder, BLOB, RIGHT)
