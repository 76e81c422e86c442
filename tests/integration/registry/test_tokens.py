"""Passwords and bearer tokens: with a real registry, and with services that misbehave."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, Unavailable
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.authenticator import BearerChallenge, parse_challenge
from eagle_node.registry.credentials import NODE_CREDENTIALS, ClientCredentials, basic
from eagle_node.registry.names import Repository
from eagle_node.storage.conformance import chunked
from tests.integration.registry.builders import (
    BLOB,
    CONTENT,
    Servers,
    at,
    check,
    push_blob,
    read,
    redirect,
    respond,
    with_login,
)
from tests.support.origin import NAME, Handler
from tests.support.registry import Credentials, docker_registry
from tests.support.tokens import TokenService, token_site

PUBLIC = replace(BLOB, repository=Repository(NAME, "public/app"))
SCOPE = "repository:team/app:pull"
Real = tuple[TokenService, RegistryConfig]


@pytest.fixture
async def real(servers: Servers, tmp_path: Path) -> Real:
    """A registry and its token service. `BLOB` is private."""
    here, service = await servers.enter_async_context(token_site(tmp_path, {}))
    service.passwords["user"], service.refresh_tokens["refresh"] = "secret", "user"
    service.permissions[""] = {"public/app": ["pull"]}
    service.permissions["user"] = {
        name: ["pull", "push"] for name in ("public/app", "team/app", "team/b")
    }
    registry = at(here.registry)
    token = service.token("user", [f"{SCOPE},push", "repository:public/app:pull,push"])
    for blob in (PUBLIC, BLOB):
        await push_blob(await servers.client(registry), blob, f"Bearer {token}")
    return service, registry


async def test_a_clients_password_has_priority_over_the_nodes_login_which_never_writes(
    servers: Servers, tmp_path: Path
) -> None:
    user = Credentials(user="user", password="pass:word")
    registry = await servers.enter_async_context(docker_registry(tmp_path / "registry", auth=user))
    config = with_login(tmp_path, at(registry), username=user.user, password=user.password)
    client, node = await servers.client(at(registry)), await servers.client(config=config)
    await push_blob(client, BLOB, user.header)
    assert await read(client, user.header) == await read(node) == await read(node) == CONTENT
    wrong = basic(user.user, "wrong").authorization
    for caller, authorization in ((client, None), (client, wrong), (node, wrong)):
        with pytest.raises(Denied) as caught:
            await check(caller, authorization)
        assert (caught.value.status, caught.value.challenge) == (401, 'Basic realm="tests"')
    async with node.forward("DELETE", NAME, BLOB.path, {}, None, NODE_CREDENTIALS) as reply:
        assert reply.status == 401
    refused = [a.path for a in await registry.accesses() if (a.status, a.method) == (401, "GET")]
    assert refused.count(BLOB.path) == 1


async def test_public_content_needs_one_anonymous_token(servers: Servers, real: Real) -> None:
    service, client = real[0], await servers.client(real[1])
    await asyncio.gather(*(check(client, blob=PUBLIC) for _ in range(5)))
    await check(client, blob=PUBLIC)
    assert service.origin.authorizations == [None]


async def test_a_password_is_traded_for_a_token(servers: Servers, real: Real) -> None:
    service, client = real[0], await servers.client(real[1])
    assert await check(client, basic("user", "secret").authorization) == len(CONTENT)
    challenge = BearerChallenge(realm=service.realm, service="test-registry", scope=SCOPE)
    for authorization in (basic("user", "wrong").authorization, None):
        with pytest.raises(Denied) as caught:
            await check(client, authorization)
        assert caught.value.status == 401
        assert parse_challenge(caught.value.challenge or "") == challenge


async def test_a_clients_token_is_never_replaced(servers: Servers, real: Real) -> None:
    service, client = real[0], await servers.client(real[1])
    token, expired = service.token("user", [SCOPE]), service.token("user", [SCOPE], age_s=3600)
    await check(client, f"Bearer {token}")
    for blob, refused in ((PUBLIC, token), (BLOB, expired), (PUBLIC, "x")):
        with pytest.raises(Denied, match="401") as caught:
            await check(client, f"Bearer {refused}", blob)
        assert (caught.value.challenge or "").startswith("Bearer realm=")
    assert service.origin.requests == []


async def test_the_nodes_login_serves_clients_without_credentials(
    servers: Servers, real: Real, tmp_path: Path
) -> None:
    """User and password by GET, an identity token by POST (OAuth 2)."""
    for entry in ({"username": "user", "password": "secret"}, {"identitytoken": "refresh"}):
        await check(await servers.client(config=with_login(tmp_path, real[1], **entry)))
    assert real[0].origin.methods == ["GET", "POST"]


async def test_a_prefix_of_the_repository_is_in_the_scope(servers: Servers, real: Real) -> None:
    """As with a project of Harbor that caches another registry; mounts name it as well."""
    service, registry = real
    client = await servers.client(replace(registry, url=f"{registry.url}/v2/team"))
    app = replace(BLOB, repository=Repository(NAME, "app"))
    assert await check(client, basic("user", "secret").authorization, app) == len(CONTENT)
    token = service.token("user", [f"{SCOPE},push", "repository:team/b:pull,push"])
    mount, own = f"/v2/b/blobs/uploads/?mount={BLOB.digest}&from=app", f"Bearer {token}"
    async with client.forward("POST", NAME, mount, {}, None, ClientCredentials(own)) as reply:
        assert reply.status == 201
        assert reply.headers["Location"].startswith("/v2/b/blobs/sha256:")


class Guarded:
    """A scripted registry that wants one of the ``valid`` tokens."""

    def __init__(self, realm: str, *valid: str) -> None:
        self.realm = realm
        self.valid = valid

    async def __call__(self, request: web.Request) -> web.StreamResponse:
        if request.headers.get("Authorization") in self.valid:
            return web.Response(body=CONTENT)
        return await respond(401, {"WWW-Authenticate": f'Bearer realm="{self.realm}"'})(request)


def counting() -> Handler:
    """A token service that hands out 1, 2, 3 …, and does not tell how long they live."""
    numbers = itertools.count(1)
    return lambda request: respond(body=b'{"token": "%d"}' % next(numbers))(request)


async def test_a_rejected_token_costs_one_renewal_and_one_request(servers: Servers) -> None:
    registry = Guarded((await servers.serve(counting())).url, "Bearer 1")
    origin, client = await servers.connect(registry)
    assert await read(client) == CONTENT
    registry.valid = ("Bearer 2",)
    assert await read(client) == await read(client) == CONTENT
    registry.valid = ()
    with pytest.raises(Denied, match="401"):
        await read(client)
    assert origin.authorizations == [None, *(f"Bearer {number}" for number in "112223")]


async def test_a_token_is_renewed_shortly_before_it_expires(servers: Servers) -> None:
    """Without ``expires_in`` its lifetime is a minute."""
    now, service = 0.0, await servers.serve(counting())
    registry = Guarded(service.url, "Bearer 1", "Bearer 2")
    _, client = await servers.connect(registry, clock=lambda: now)
    for pause_s, tokens in ((0, 1), (49, 1), (1, 2)):
        now += pause_s
        assert (await read(client), len(service.requests)) == (CONTENT, tokens)


@pytest.mark.parametrize(
    ("status", "kind"), [(200, Unavailable), (404, Unavailable), (500, Unavailable), (429, Denied)]
)
async def test_a_broken_token_service_is_unavailable_unless_it_rate_limits(
    servers: Servers, status: int, kind: type[Exception]
) -> None:
    _, client = await servers.connect(Guarded((await servers.serve(respond(status))).url))
    reason = "sent no token" if status == 200 else f"answered {status}"
    with pytest.raises(kind, match=rf"token service of registry origin\.test {reason}") as caught:
        await read(client)
    assert getattr(caught.value, "status", 429) == 429


async def test_a_cached_challenge_is_dropped_when_its_realm_fails(servers: Servers) -> None:
    now, handler = 0.0, counting()
    registry = Guarded((await servers.serve(lambda request: handler(request))).url, "Bearer 1")
    _, client = await servers.connect(registry, clock=lambda: now)
    await read(client)
    now, handler, registry.realm = 100.0, respond(404), (await servers.serve(counting())).url
    with pytest.raises(Unavailable):
        await read(client)
    assert await read(client) == CONTENT


async def test_the_challenge_of_a_redirect_target_gets_no_password(servers: Servers) -> None:
    """It is answered with an anonymous token, which does not help here."""
    service = await servers.serve(counting())
    _, client = await servers.connect(redirect((await servers.serve(Guarded(service.url))).url))
    with pytest.raises(Unavailable, match="answered 401"):
        await read(client, basic("user", "secret").authorization)
    assert set(service.authorizations) == {None}


async def test_a_request_with_a_body_is_not_repeated_with_a_token(servers: Servers) -> None:
    origin, client = await servers.connect(Guarded((await servers.serve(counting())).url))
    own = ClientCredentials(basic("user", "secret").authorization)
    async with client.forward("PUT", NAME, "/v2/a", {}, chunked(b"once"), own) as reply:
        assert (reply.status, len(origin.requests)) == (401, 1)


async def test_a_refresh_token_follows_no_redirect(servers: Servers, tmp_path: Path) -> None:
    other = await servers.serve(counting())
    service = await servers.serve(redirect(other.url))
    config = with_login(tmp_path, at(await servers.serve(Guarded(service.url))), identitytoken="x")
    with pytest.raises(Unavailable, match="307"):
        await read(await servers.client(config=config))
    assert service.requests[0].body.count(b"refresh_token=x") == 1
    assert other.requests == []
