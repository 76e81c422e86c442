"""The relay of requests for tokens, and what a login is worth during an outage."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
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
GUESS = {"Authorization": basic("user", "guess").authorization}
PULL = "repository:team/app:pull"
Check = Callable[[RunningProxy, dict[str, str]], Awaitable[int]]


class Registry:
    """A private registry that is its own token service. That takes `LOGIN`, or a cookie.

    The registry itself also takes `LOGIN`.
    """

    def __init__(self) -> None:
        self.is_down = False
        self.is_revoked = False
        self.is_token_service_down = False

    async def __call__(self, request: web.Request) -> web.StreamResponse:
        sent = request.headers.get("Authorization")
        if self.is_down or (self.is_token_service_down and request.path == "/token"):
            return web.Response(status=503)
        if request.path == "/token":
            is_known = sent == LOGIN["Authorization"] or "Cookie" in request.headers
            status = 200 if is_known and not self.is_revoked else 401
            return web.json_response({"token": "private" if is_known else ""}, status=status)
        if sent == "Bearer private" or (sent == LOGIN["Authorization"] and not self.is_revoked):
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


async def check_by_token(proxy: RunningProxy, headers: dict[str, str]) -> int:
    """The status of a check of a login by a client of the forward proxy, as in ``docker login``."""
    ping = f"{proxy.origin.url}/v2/"
    challenge = parse_challenge((await proxy.get(ping)).headers["WWW-Authenticate"])
    assert isinstance(challenge, BearerChallenge)
    issued = await proxy.get(challenge.realm, "GET", **headers)
    if issued.status != 200:
        return issued.status
    return (await proxy.get(ping, Authorization=f"Bearer {issued.json()['token']}")).status


async def check_by_password(proxy: RunningProxy, headers: dict[str, str]) -> int:
    """As `check_by_token`, for a registry that takes passwords."""
    return (await proxy.get(f"{proxy.origin.url}/v2/", "GET", **headers)).status


async def test_other_clients_of_the_mirror_get_the_real_token_service(proxy: RunningProxy) -> None:
    assert (await realm(proxy, {})).path == "/token"


@pytest.mark.parametrize(("agent", "is_real"), [("buildkit/v0.35", True), ("docker/29", False)])
async def test_only_buildkit_gets_the_real_token_service_through_the_forward_proxy(
    proxy: RunningProxy, agent: str, is_real: bool
) -> None:
    refused = await proxy.get(f"{proxy.origin.url}/v2/", "GET", **{"User-Agent": agent})
    challenge = parse_challenge(refused.headers["WWW-Authenticate"])
    assert isinstance(challenge, BearerChallenge)
    assert (URL(challenge.realm).path == "/token") is is_real


async def test_a_substitute_opens_only_what_its_login_has_pulled(
    proxy: RunningProxy, registry: Registry
) -> None:
    assert await pull(proxy, LOGIN) == 200
    registry.is_down = True
    assert await pull(proxy, LOGIN) == 200
    assert await pull(proxy, GUESS) == 502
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


@pytest.mark.parametrize("check", [check_by_token, check_by_password])
async def test_a_check_of_a_password_passes_in_an_outage_if_the_last_one_has(
    proxy: RunningProxy, registry: Registry, check: Check
) -> None:
    """OpenTofu makes one before each download. The check opens no image."""
    assert await check(proxy, LOGIN) == 200
    registry.is_down = True
    assert await check(proxy, LOGIN) == 200
    assert await check(proxy, GUESS) >= 500
    assert (await proxy.get(PATH, "GET", **LOGIN)).status == 502
    registry.is_down = False
    registry.is_revoked = True
    assert await check(proxy, LOGIN) == 401
    registry.is_down = True
    assert await check(proxy, LOGIN) >= 500


async def test_an_anonymous_check_passes_for_a_registry_that_was_never_reached(
    proxy: RunningProxy, registry: Registry
) -> None:
    """That is so behind an air gap. It lets no password pass."""
    registry.is_down = True
    assert await check_by_token(proxy, {}) == 200
    assert await check_by_token(proxy, GUESS) == 502
    assert await check_by_password(proxy, GUESS) == 503


async def test_a_check_passes_while_only_the_token_service_is_down(
    proxy: RunningProxy, registry: Registry
) -> None:
    assert await check_by_token(proxy, LOGIN) == 200
    registry.is_token_service_down = True
    assert await check_by_token(proxy, LOGIN) == 200


async def test_a_real_token_passes_a_check_while_only_the_registry_is_down(
    proxy: RunningProxy, registry: Registry
) -> None:
    assert await check_by_token(proxy, LOGIN) == 200
    registry.is_down = True
    assert await check_by_password(proxy, {"Authorization": "Bearer private"}) == 200


async def test_a_check_passes_while_a_front_end_has_lost_its_registry(tmp_path: Path) -> None:
    statuses = [200, 404, 404]

    async def front_end(_: web.Request) -> web.StreamResponse:
        return web.Response(status=statuses.pop(0))

    async with proxying(tmp_path, front_end) as proxy:
        found = [await check_by_password(proxy, each) for each in (LOGIN, LOGIN, GUESS)]
    assert found == [200, 200, 404]


async def test_a_substitute_for_a_wrong_password_passes_no_check(
    proxy: RunningProxy, registry: Registry
) -> None:
    path = (await realm(proxy)).path
    registry.is_down = True
    issued = await proxy.get(f"{path}?scope={PULL}", "GET", **GUESS)
    substitute = {"Authorization": f"Bearer {issued.json()['token']}"}
    assert await check_by_password(proxy, substitute) == 503
    registry.is_down = False
    assert await check_by_password(proxy, substitute) == 401


async def test_a_registry_that_needs_no_login_passes_no_wrong_password(tmp_path: Path) -> None:
    """Nor does its refusal of one client make others log in."""
    is_down = False

    async def registry(request: web.Request) -> web.StreamResponse:
        if is_down:
            return web.Response(status=503)
        if "Authorization" in request.headers:
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="a"'})
        return web.json_response({})

    async with proxying(tmp_path, registry) as proxy:
        assert [await check_by_password(proxy, each) for each in ({}, GUESS)] == [200, 401]
        is_down = True
        assert [await check_by_password(proxy, each) for each in ({}, GUESS)] == [200, 503]


async def test_the_challenge_of_a_write_leads_no_password_of_others_away(tmp_path: Path) -> None:
    """Some registries build the address of their token service from a client's headers."""
    registry = Registry()

    async def with_path_from_header(request: web.Request) -> web.StreamResponse:
        if request.path == "/other":
            return web.Response(status=401)
        if (path := request.headers.get("X-Forwarded-Prefix")) is None:
            return await registry(request)
        challenge = f'Bearer realm="{request.url.with_path(path)}"'
        return web.Response(status=401, headers={"WWW-Authenticate": challenge})

    async with proxying(tmp_path, with_path_from_header) as proxy:
        assert await pull(proxy, LOGIN) == 200
        before = await realm(proxy)
        headers = {**AGENT, **GUESS, "X-Forwarded-Prefix": "/other"}
        assert (await proxy.get(PATH, "DELETE", **headers)).status == 401
        registry.is_down = True
        assert await realm(proxy) == before


async def test_a_token_service_redirects_no_credentials_to_another_host(tmp_path: Path) -> None:
    registry = Registry()

    async def redirecting(request: web.Request) -> web.StreamResponse:
        if request.path == "/token" and request.url.host != "localhost":
            raise web.HTTPTemporaryRedirect(request.url.with_host("localhost"))
        return await registry(request)

    async with proxying(tmp_path, redirecting) as proxy:
        assert await pull(proxy, {**LOGIN, "Cookie": "session=1"}) == 401
        assert proxy.origin.requests[-1].headers["Host"].startswith("localhost")
