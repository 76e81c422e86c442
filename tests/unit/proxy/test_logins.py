"""The relay of requests for tokens, and what a login is worth during an outage."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from yarl import URL

from eagle_node.registry.authenticator import BearerChallenge, parse_challenge
from eagle_node.registry.credentials import basic
from tests.unit.proxy.builders import RunningProxy, manifest_path, proxying

PATH = manifest_path("latest")
AGENT = {"User-Agent": "containerd/v2"}
LOGIN = {"Authorization": basic("user", "secret").authorization}
PULL = "repository:team/app:pull"


class Registry:
    """A private registry that is its own token service. That takes `LOGIN`, or a cookie."""

    def __init__(self) -> None:
        self.is_down = False
        self.is_revoked = False

    async def __call__(self, request: web.Request) -> web.StreamResponse:
        sent = request.headers.get("Authorization")
        if self.is_down:
            return web.Response(status=503)
        if request.path == "/token":
            is_known = sent == LOGIN["Authorization"] or "Cookie" in request.headers
            status = 200 if is_known and not self.is_revoked else 401
            return web.json_response({"token": "private" if is_known else ""}, status=status)
        if sent == "Bearer private":
            return web.json_response({})
        realm = request.url.with_path("/token")
        return web.Response(status=401, headers={"WWW-Authenticate": f'Bearer realm="{realm}"'})


@pytest.fixture
def registry() -> Registry:
    return Registry()


@pytest.fixture
async def proxy(tmp_path: Path, registry: Registry) -> AsyncIterator[RunningProxy]:
    async with proxying(tmp_path, registry) as running:
        yield running


async def realm(proxy: RunningProxy, headers: dict[str, str] = AGENT) -> URL:
    refused = await proxy.get(PATH, "GET", **headers)
    challenge = parse_challenge(refused.headers["WWW-Authenticate"])
    assert isinstance(challenge, BearerChallenge)
    return URL(challenge.realm)


async def pull(proxy: RunningProxy, headers: dict[str, str], scope: str = PULL) -> int:
    """The status of a pull whose request for a token has these headers."""
    issued = await proxy.get(f"{(await realm(proxy)).path}?scope={scope}", "GET", **headers)
    if issued.status != 200:
        return issued.status
    return (await proxy.get(PATH, Authorization=f"Bearer {issued.json()['token']}")).status


async def test_other_clients_of_the_mirror_get_the_real_token_service(proxy: RunningProxy) -> None:
    assert (await realm(proxy, {})).path == "/token"


async def test_a_substitute_opens_only_what_its_login_has_pulled(
    proxy: RunningProxy, registry: Registry
) -> None:
    assert await pull(proxy, LOGIN) == 200
    registry.is_down = True
    assert await pull(proxy, LOGIN) == 200
    assert await pull(proxy, {"Authorization": basic("user", "guess").authorization}) == 502
    assert await pull(proxy, {}) == 502
    assert await pull(proxy, LOGIN, f"{PULL},push") == 502


async def test_a_token_for_an_unknown_kind_of_credential_makes_nothing_public(
    proxy: RunningProxy, registry: Registry
) -> None:
    assert await pull(proxy, {"Cookie": "session=1"}) == 200
    registry.is_down = True
    assert await pull(proxy, {}) == 502


async def test_a_login_that_was_refused_gets_nothing_during_an_outage(
    proxy: RunningProxy, registry: Registry
) -> None:
    assert await pull(proxy, LOGIN) == 200
    registry.is_revoked = True
    assert await pull(proxy, LOGIN) == 401
    registry.is_down = True
    assert await pull(proxy, LOGIN) == 502
