"""Redirects: blob storage behind a registry, and what must not follow there."""

from __future__ import annotations

import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, Unavailable
from eagle_node.registry.authorization import BlobPermission
from eagle_node.registry.credentials import NODE_CREDENTIALS
from tests.integration.registry.origin import (
    BLOB,
    CONTENT,
    Handler,
    at,
    client_for,
    read,
    serving,
    well_behaved,
)

BASIC = "Basic dXNlcjpwYXNz"


def to(location: str, status: int = 307) -> Handler:
    """A registry that sends everybody to ``location``."""

    async def redirect(_: web.Request) -> web.Response:
        return web.Response(status=status, headers={"Location": location})

    return redirect


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
async def test_credentials_do_not_follow_a_redirect_to_another_port(status: int) -> None:
    async with (
        serving(well_behaved) as storage,
        serving(to(f"{storage.url}/bucket/x?sig=a%2Fb", status)) as origin,
        client_for(at(origin)) as client,
    ):
        assert await read(client, authorization=BASIC, start=5, stop=10) == CONTENT[5:10]
    assert [seen.authorization for seen in origin.seen] == [BASIC]
    [at_storage] = storage.seen
    assert at_storage.authorization is None
    assert at_storage.target == "/bucket/x?sig=a%2Fb"
    assert at_storage.headers["Range"] == "bytes=5-9"


async def test_credentials_follow_a_redirect_to_the_same_origin() -> None:

    async def move(request: web.Request) -> web.StreamResponse:
        if request.path == BLOB.path:
            return web.Response(status=302, headers={"Location": "/elsewhere"})
        return await well_behaved(request)

    async with serving(move) as origin, client_for(at(origin)) as client:
        assert await read(client, authorization=BASIC) == CONTENT
    assert [seen.authorization for seen in origin.seen] == [BASIC, BASIC]


async def test_dropped_credentials_are_not_restored_by_a_redirect_back() -> None:

    async def detour(request: web.Request) -> web.StreamResponse:
        if request.path == BLOB.path:
            return web.Response(status=302, headers={"Location": f"{outsider.url}/"})
        return await well_behaved(request)

    async def back(_: web.Request) -> web.Response:
        return web.Response(status=302, headers={"Location": f"{origin.url}/back"})

    async with (
        serving(back) as outsider,
        serving(detour) as origin,
        client_for(at(origin)) as client,
    ):
        assert await read(client, authorization=BASIC) == CONTENT
    assert [seen.authorization for seen in origin.seen] == [BASIC, None]
    assert [seen.authorization for seen in outsider.seen] == [None]


async def test_a_redirect_loop_is_detected_after_one_round() -> None:
    async with serving(to("/v2/round")) as origin, client_for(at(origin)) as client:
        with pytest.raises(Unavailable, match=r"redirect loop: .*/v2/round -> .*/v2/round"):
            await read(client)
    assert len(origin.seen) == 2


async def test_at_most_five_redirects_are_followed() -> None:

    async def further(request: web.Request) -> web.Response:
        return web.Response(status=302, headers={"Location": f"{request.path}/x"})

    async with serving(further) as origin, client_for(at(origin)) as client:
        with pytest.raises(Unavailable, match="more than 5 redirects"):
            await read(client)
    assert len(origin.seen) == 6


async def test_a_denial_by_the_redirect_target_is_unavailable() -> None:
    """The registry has allowed the request, so the client is not at fault."""

    async def expired(_: web.Request) -> web.Response:
        return web.Response(status=403)

    async with (
        serving(expired) as storage,
        serving(to(storage.url)) as origin,
        client_for(at(origin)) as client,
    ):
        with pytest.raises(Unavailable, match="answered 403"):
            await read(client)
        with pytest.raises(Unavailable, match="answered 403"):
            await client.check_blob(BLOB, NODE_CREDENTIALS)


async def test_storage_that_signs_for_get_is_checked_with_get() -> None:

    async def get_only(request: web.Request) -> web.StreamResponse:
        if request.method == "HEAD":
            return web.Response(status=403)
        return await well_behaved(request)

    async with (
        serving(get_only) as storage,
        serving(to(storage.url)) as origin,
        client_for(at(origin)) as client,
    ):
        assert await client.check_blob(BLOB, NODE_CREDENTIALS) == BlobPermission(size=len(CONTENT))
    assert storage.seen[-1].headers["Range"] == "bytes=0-0"


async def test_the_registrys_own_denial_of_a_head_is_final() -> None:

    async def forbid(_: web.Request) -> web.Response:
        return web.Response(status=403)

    async with serving(forbid) as origin, client_for(at(origin)) as client:
        with pytest.raises(Denied):
            await client.check_blob(BLOB, NODE_CREDENTIALS)
    assert [seen.method for seen in origin.seen] == ["HEAD"]
