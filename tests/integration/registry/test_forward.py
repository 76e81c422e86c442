"""Requests that the node forwards for its clients."""

from __future__ import annotations

from pathlib import Path

import pytest
from aiohttp import web
from yarl import URL

from eagle_node.common.dial import NamedBy, RefusedAddress
from eagle_node.common.errors import Denied
from eagle_node.registry.credentials import NODE_CREDENTIALS, ClientCredentials
from eagle_node.storage.conformance import chunked
from tests.integration.registry.builders import (
    CONTENT,
    Servers,
    at,
    joined,
    read,
    respond,
    well_behaved,
    with_login,
)
from tests.support.origin import NAME

HERE = NamedBy.THIS_HOST


async def test_a_request_is_forwarded_without_ns_and_hop_by_hop_headers(servers: Servers) -> None:
    sent = {"Location": "/v2/a/blobs/uploads/2", "Keep-Alive": "timeout=5", "X-Own": "1"}
    origin, client = await servers.connect(respond(202, sent, b"done"))
    path, own = "/v2/a/blobs/uploads/1?_state=x%2F%3D", ClientCredentials("Bearer own")
    headers = {"Host": "mirror", "Connection": "X-Hop", "X-Hop": "1", "Expect": "100-continue"}
    body = chunked(b"one two", 4)
    async with client.forward("PATCH", NAME, f"{path}&ns={NAME}", headers, body, own) as reply:
        assert (reply.status, await joined(reply.chunks())) == (202, b"done")
    assert reply.headers["Location"] == "/v2/a/blobs/uploads/2?ns=origin.test"
    assert (reply.headers["X-Own"], reply.headers.get("Keep-Alive")) == ("1", None)
    [seen] = origin.requests
    assert (seen.method, seen.path, seen.body) == ("PATCH", path, b"one two")
    assert (seen.headers["Authorization"], seen.headers["Host"]) == ("Bearer own", origin.host)
    assert not {"X-Hop", "Expect"} & set(seen.headers)


@pytest.mark.parametrize("status", [307, 404])
async def test_denials_and_redirects_go_to_the_client(servers: Servers, status: int) -> None:
    _, client = await servers.connect(respond(status, {"Location": "https://s3.test/x?sig=1"}))
    async with client.forward("GET", NAME, "/v2/a", {}, None, NODE_CREDENTIALS) as reply:
        assert (reply.status, reply.headers["Location"]) == (status, "https://s3.test/x?sig=1")


async def test_a_path_cannot_change_the_server(servers: Servers) -> None:
    """``@evil.test`` after the authority would make it user information."""
    origin, client = await servers.connect()
    with pytest.raises(ValueError, match="absolute path"):
        await client.forward("GET", NAME, "@evil.test/", {}, None, NODE_CREDENTIALS).__aenter__()
    assert origin.requests == []


async def test_a_proxy_request_is_forwarded_unchanged(servers: Servers) -> None:
    """Remote clients cannot reach loopback."""
    server = await servers.serve(respond(200, {"Content-Encoding": "gzip"}, b"\x1f\x8b"))
    client, url = await servers.client(), URL(f"{server.url}/file?a=%2F", encoded=True)
    headers = {"Authorization": "Basic x", "Proxy-Authorization": "y", "Accept-Encoding": "gzip"}
    with pytest.raises(RefusedAddress):
        await client.forward_url("GET", url, headers, None).__aenter__()
    async with client.forward_url("GET", url, headers, None, named_by=HERE) as reply:
        assert await joined(reply.chunks()) == b"\x1f\x8b"
    assert reply.headers["Content-Encoding"] == "gzip"
    [seen] = server.requests
    assert (seen.path, seen.headers["Authorization"]) == ("/file?a=%2F", "Basic x")
    assert "Proxy-Authorization" not in seen.headers


async def test_an_anonymous_rate_limit_spares_the_login(servers: Servers, tmp_path: Path) -> None:
    async def limited(request: web.Request) -> web.StreamResponse:
        if "Authorization" in request.headers:
            return await well_behaved(request)
        headers = {"Retry-After": "60", "WWW-Authenticate": "Basic"}
        return web.Response(status=429 if request.path == "/v2/limited" else 401, headers=headers)

    origin = await servers.serve(limited)
    client = await servers.client(config=with_login(tmp_path, at(origin), username="user"))
    url = URL(f"{origin.url}/v2/limited")
    async with client.forward_url("GET", url, {}, None, named_by=HERE) as reply:
        assert reply.status == 429
    with pytest.raises(Denied, match="next attempt in"):
        await client.forward_url("GET", url, {}, None, named_by=HERE).__aenter__()
    assert await read(client) == CONTENT
