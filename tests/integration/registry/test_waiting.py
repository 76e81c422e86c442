"""Registries that are slow, silent, or replaced by a front end."""

from __future__ import annotations

import asyncio
import time

import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, NoResponse, Unavailable
from eagle_node.common.tasks import background
from tests.integration.registry.builders import (
    BLOB,
    CONTENT,
    Servers,
    check,
    manifest,
    read,
    respond,
    well_behaved,
)
from tests.support.origin import CLOSING, NAME, Handler
from tests.support.waiting import until


async def silent(request: web.Request) -> web.StreamResponse:
    await request[CLOSING].wait()
    return web.Response()


def held(event: asyncio.Event, others: Handler = well_behaved) -> Handler:
    """A server that sends the blob only after ``event``."""

    async def handle(request: web.Request) -> web.StreamResponse:
        if request.path != BLOB.path:
            return await others(request)
        await event.wait()
        return await well_behaved(request)

    return handle


async def test_a_silent_registry_is_down_until_it_answers_a_ping(servers: Servers) -> None:
    handler: Handler = silent
    _, client = await servers.connect(lambda each: handler(each), timeout_s=0.3, ping_after_s=30)
    with pytest.raises(NoResponse, match=r"test: (no data for|connection timed out)"):
        await check(client)
    assert client.health.why_down(NAME)
    handler = well_behaved
    assert await check(client) == len(CONTENT)


@pytest.mark.parametrize("lost", [1, 3])
async def test_a_late_request_is_sent_again_and_blocks_no_other(
    servers: Servers, lost: int
) -> None:
    """The first ones are never answered, but pings are."""

    async def handle(request: web.Request) -> web.StreamResponse:
        is_lost = len(origin.gets(BLOB.digest)) <= lost and request.path == BLOB.path
        return await (silent if is_lost else well_behaved)(request)

    origin, client = await servers.connect(handle, timeout_s=1.5, ping_after_s=0.25)
    async with background(read(client), name="read") as reading:
        await until(lambda: client.is_slow(NAME))
        await manifest(client)
        assert await reading == CONTENT
    assert not client.is_slow(NAME)


async def test_a_late_repeat_whose_token_has_expired_fails_no_slow_request(
    servers: Servers,
) -> None:
    is_ready = asyncio.Event()

    async def handle(request: web.Request) -> web.StreamResponse:
        if request.path == BLOB.path and len(origin.gets(BLOB.digest)) > 2:
            return web.Response(status=401)
        return await held(is_ready)(request)

    origin, client = await servers.connect(handle, timeout_s=1.0, ping_after_s=0.25)
    async with background(read(client), name="read") as reading:
        await until(lambda: len(origin.gets(BLOB.digest)) > 3)
        is_ready.set()
        assert await reading == CONTENT


async def test_a_pause_of_this_process_is_not_the_registrys_silence(servers: Servers) -> None:
    is_ready = asyncio.Event()
    origin, client = await servers.connect(held(is_ready), timeout_s=0.75)
    async with background(check(client), name="check") as checking:
        await until(lambda: origin.requests, interval=0.01)
        time.sleep(1.6)  # noqa: ASYNC251 - as if it got no CPU
        await asyncio.sleep(0.01)
        is_ready.set()
        assert await checking == len(CONTENT)


async def test_a_stale_answer_replaces_a_late_one_which_still_arrives(servers: Servers) -> None:
    is_ready = asyncio.Event()
    arrived: asyncio.Future[int | None] = asyncio.Future()
    _, client = await servers.connect(held(is_ready, silent), ping_after_s=0.1)

    async def fresh() -> str:
        arrived.set_result(await check(client))
        return "fresh"

    async def stale() -> str:
        return "stale"

    assert await client.fresh_or_stale(BLOB.repository, fresh(), stale) == "stale"
    is_ready.set()
    assert await arrived == len(CONTENT)
    assert client.health.failures() == []


@pytest.mark.parametrize(
    ("ping", "headers", "kind"),
    [
        (404, {}, Unavailable),
        (200, {}, Denied),
        (404, {"Docker-Distribution-Api-Version": "registry/2.0"}, Denied),
    ],
)
async def test_a_plain_404_is_an_outage_if_the_ping_gets_it_too(
    servers: Servers, ping: int, headers: dict[str, str], kind: type[Exception]
) -> None:
    async def handle(request: web.Request) -> web.StreamResponse:
        status = ping if request.path == "/v2/" else 404
        return await respond(status, headers, b"404 page not found")(request)

    _, client = await servers.connect(handle)
    for attempt in (check, read, manifest):
        with pytest.raises(kind, match="answered 404"):
            await attempt(client)


async def test_a_late_request_for_a_token_is_sent_again(servers: Servers) -> None:
    async def tokens(request: web.Request) -> web.StreamResponse:
        if len(service.requests) == 1:
            return await silent(request)
        return web.json_response({"token": "secret"})

    async def handle(request: web.Request) -> web.StreamResponse:
        challenge = {"WWW-Authenticate": f'Bearer realm="{service.url}/token",service="test"'}
        has_token = "Authorization" in request.headers
        return await (well_behaved if has_token else respond(401, challenge))(request)

    service = await servers.serve(tokens)
    _, client = await servers.connect(handle, timeout_s=1.0, ping_after_s=0.25)
    assert await check(client) == len(CONTENT)


@pytest.mark.parametrize("is_silent", [True, False])
async def test_a_registry_is_silent_while_its_token_service_is(
    servers: Servers, is_silent: bool
) -> None:
    """Else each request of a pull would wait for its own timeout. A slow service answers pings."""

    async def tokens(request: web.Request) -> web.StreamResponse:
        return await silent(request) if is_silent or request.query else web.Response(status=400)

    service = await servers.serve(tokens)
    challenge = {"WWW-Authenticate": f'Bearer realm="{service.url}/token",service="test"'}
    _, client = await servers.connect(respond(401, challenge), ping_after_s=0.25)
    async with background(check(client), name="check"):
        await until(lambda: len(service.requests) > 8)
        reasons = [each.reason for each in client.health.failures()]
        assert client.health.is_silent(NAME) == is_silent
    assert all(f"(via {service.host}): no data" in each for each in reasons)
