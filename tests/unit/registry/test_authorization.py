"""Who may read what, and for how long the origin's decision counts."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import NoReturn

import pytest

from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.values import digest_of
from eagle_node.registry.authorization import (
    AuthorizationCache,
    AuthorizationMemory,
    BlobPermission,
    RegistryApi,
)
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
    client_credentials,
)
from eagle_node.registry.names import BlobRef, Repository

BLOB = BlobRef(Repository("r.test", "app"), digest_of(b"blob"))
SAME_BLOB_ELSEWHERE = BlobRef(Repository("r.test", "other"), BLOB.digest)
UNSIGNED, SIGNED, SIGNED_ANEW = (
    BlobRef(Repository("r.test", "models/a"), BLOB.digest, url_path=f"/models/a{query}")
    for query in ("", "?X-Amz-Signature=1", "?X-Amz-Signature=2")
)
DOWN = Unavailable("origin is down")


class Origin(RegistryApi):
    """A scripted origin in memory that counts its requests."""

    def __init__(self) -> None:
        self.answer: BlobPermission | EagleError = BlobPermission(size=4)
        self.own = False
        self.asked: list[tuple[BlobRef, Credentials]] = []
        self.reached = asyncio.Event()
        self.open = asyncio.Event()
        self.open.set()

    async def effective_credentials(self, _: str, credentials: Credentials) -> Credentials:
        """The test decides whether this node has a login."""
        return ANONYMOUS if credentials == NODE_CREDENTIALS and not self.own else credentials

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """What `answer` says, once `open`."""
        self.asked.append((blob, credentials))
        self.reached.set()
        await self.open.wait()
        if isinstance(self.answer, EagleError):
            raise self.answer
        return self.answer

    async def manifest(self, query: object) -> NoReturn:
        raise AssertionError


class Setup:
    """A service with its origin, and the time."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.origin = Origin()
        self.memory = AuthorizationMemory(300.0, 10.0, 3600.0, lambda: self.now, limit=8)
        self.authorizations = AuthorizationCache(self.origin, self.memory)


@pytest.fixture
def env() -> Setup:
    """The origin allows everything at first."""
    return Setup()


def denied(status: int) -> Denied:
    return Denied(f"answered {status}", status=status, code="X", challenge="Basic", retry_after="1")


async def test_a_permission_is_cached_for_its_ttl(env: Setup) -> None:
    for _ in range(3):
        assert await env.authorizations.check(BLOB, NODE_CREDENTIALS) == BlobPermission(size=4)
    env.now += 299.9
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    assert len(env.origin.asked) == 1
    env.now += 0.1
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    assert len(env.origin.asked) == 2


async def test_a_decision_applies_to_one_credential_and_one_repository(env: Setup) -> None:
    env.origin.own = True
    for blob in (BLOB, SAME_BLOB_ELSEWHERE):
        for authorization in (None, "", "this node", "anonymous", "Bearer b"):
            await env.authorizations.check(blob, client_credentials(authorization))
    assert len(env.origin.asked) == 10


async def test_a_permission_for_a_signed_url_needs_the_same_signature(env: Setup) -> None:
    await env.authorizations.check(SIGNED, ANONYMOUS)
    env.origin.answer = denied(403)
    for other in (UNSIGNED, SIGNED_ANEW):
        with pytest.raises(Denied):
            await env.authorizations.check(other, ANONYMOUS)
    env.origin.answer = DOWN
    env.now += 301
    assert (await env.authorizations.check(SIGNED, ANONYMOUS)).stale
    for other in (UNSIGNED, SIGNED_ANEW):
        with pytest.raises(Unavailable):
            await env.authorizations.check(other, ANONYMOUS)


async def test_a_permission_for_a_url_does_not_cover_its_repository(env: Setup) -> None:
    """Another node can send any repository with the URL, and only the URL was checked."""
    await env.authorizations.check(replace(BLOB, url_path="/of/anybody"), ANONYMOUS)
    env.origin.answer = denied(403)
    for other in (BLOB, replace(BLOB, url_path="/private")):
        with pytest.raises(Denied):
            await env.authorizations.check(other, ANONYMOUS)


async def test_a_denial_of_an_unsigned_url_does_not_apply_to_a_signed_one(env: Setup) -> None:
    env.origin.answer = denied(403)
    with pytest.raises(Denied):
        await env.authorizations.check(UNSIGNED, ANONYMOUS)
    env.origin.answer = BlobPermission(size=4)
    assert await env.authorizations.check(SIGNED, ANONYMOUS) == BlobPermission(size=4)


@pytest.mark.parametrize("status", [401, 403, 404])
async def test_a_denial_is_cached_briefly_with_its_challenge(env: Setup, status: int) -> None:
    env.origin.answer = denied(status)
    for _ in range(3):
        with pytest.raises(Denied) as caught:
            await env.authorizations.check(BLOB, NODE_CREDENTIALS)
        assert (caught.value.status, caught.value.challenge) == (status, "Basic")
    assert len(env.origin.asked) == 1
    env.now += 10
    env.origin.answer = BlobPermission(size=None)
    assert await env.authorizations.check(BLOB, NODE_CREDENTIALS) == BlobPermission(size=None)


@pytest.mark.parametrize("failure", [DOWN, denied(429)])
async def test_a_stale_permission_is_used_during_an_outage_up_to_the_limit(
    env: Setup, failure: EagleError
) -> None:
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    env.origin.answer = failure
    env.now += 301
    limited = isinstance(failure, Denied)
    permission = await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    assert permission == BlobPermission(size=4, age_s=301.0, stale=True, rate_limited=limited)
    env.now += 3299
    with pytest.raises(type(failure)):
        await env.authorizations.check(BLOB, NODE_CREDENTIALS)


async def test_a_stale_permission_does_not_apply_to_other_credentials(env: Setup) -> None:
    await env.authorizations.check(BLOB, ClientCredentials("Bearer a"))
    env.origin.answer = DOWN
    with pytest.raises(Unavailable):
        await env.authorizations.check(BLOB, ClientCredentials("Bearer b"))


async def test_a_stale_anonymous_permission_applies_to_all_clients(
    env: Setup,
) -> None:
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    env.origin.answer = DOWN
    assert (await env.authorizations.check(BLOB, ClientCredentials("Bearer b"))).stale


async def test_a_stale_permission_of_the_nodes_login_applies_only_to_that_login(
    env: Setup,
) -> None:
    env.origin.own = True
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    env.origin.answer = DOWN
    env.now += 301
    assert (await env.authorizations.check(BLOB, NODE_CREDENTIALS)).stale
    for other in (ANONYMOUS, ClientCredentials("Bearer b")):
        with pytest.raises(Unavailable):
            await env.authorizations.check(BLOB, other)


async def test_a_forwarded_permission_retains_its_age(env: Setup) -> None:
    env.origin.answer = BlobPermission(size=4, age_s=299.0)
    assert (await env.authorizations.check(BLOB, NODE_CREDENTIALS)).age_s == 299.0
    env.now += 2
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    assert len(env.origin.asked) == 2


async def test_a_download_through_another_node_does_not_renew_the_permission(env: Setup) -> None:
    for age_s, fresh in ((299.0, True), (3000.0, False)):
        reader = ClientCredentials(f"Bearer {age_s}")
        env.authorizations.put_allowed(BLOB, reader, age_s=age_s)
        env.origin.answer = DOWN
        permission = await env.authorizations.check(BLOB, reader)
        assert (permission.age_s, permission.stale) == (age_s, not fresh)
        env.now += 3600 - age_s
        with pytest.raises(Unavailable):
            await env.authorizations.check(BLOB, reader)


async def test_a_revoked_permission_is_not_used_during_an_outage(env: Setup) -> None:
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    env.now += 301
    env.origin.answer = denied(403)
    with pytest.raises(Denied):
        await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    env.now += 11
    env.origin.answer = DOWN
    with pytest.raises(Unavailable):
        await env.authorizations.check(BLOB, NODE_CREDENTIALS)


async def test_outages_and_rate_limits_are_not_cached(env: Setup) -> None:
    for failure in (DOWN, denied(429), denied(416)):
        env.origin.answer = failure
        with pytest.raises(type(failure)):
            await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    env.origin.answer = BlobPermission(size=4)
    assert await env.authorizations.check(BLOB, NODE_CREDENTIALS) == BlobPermission(size=4)


async def test_a_successful_download_caches_a_permission_and_preserves_the_size(
    env: Setup,
) -> None:
    env.authorizations.put_allowed(BLOB, ClientCredentials("Bearer a"), size=7)
    env.authorizations.put_allowed(BLOB, ClientCredentials("Bearer a"))
    assert await env.authorizations.check(BLOB, ClientCredentials("Bearer a")) == BlobPermission(
        size=7
    )
    assert env.origin.asked == []


async def test_concurrent_checks_share_one_request(env: Setup) -> None:
    env.origin.open.clear()
    async with asyncio.TaskGroup() as group:
        checks = [
            group.create_task(env.authorizations.check(BLOB, NODE_CREDENTIALS)) for _ in range(5)
        ]
        await env.origin.reached.wait()
        env.origin.open.set()
    assert {check.result() for check in checks} == {BlobPermission(size=4)}
    assert len(env.origin.asked) == 1


async def test_the_least_recently_used_decision_is_evicted(env: Setup) -> None:
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    for number in range(7):
        await env.authorizations.check(BLOB, ClientCredentials(f"Bearer {number}"))
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    await env.authorizations.check(BLOB, ClientCredentials("Bearer new"))
    asked = len(env.origin.asked)
    await env.authorizations.check(BLOB, NODE_CREDENTIALS)
    assert len(env.origin.asked) == asked
    await env.authorizations.check(BLOB, ClientCredentials("Bearer 0"))
    assert len(env.origin.asked) == asked + 1


def test_keys_are_salted(env: Setup) -> None:
    """A memory dump cannot be compared with known tokens."""
    other, reader = AuthorizationMemory(1, 1, 1), ClientCredentials("Bearer a")
    assert env.memory.key(BLOB, reader) != other.key(BLOB, reader)
    assert env.memory.key(BLOB, reader).find(b"Bearer") == -1


async def test_a_denied_repository_revokes_all_of_its_permissions(env: Setup) -> None:
    """A 404 applies only to one blob."""
    others = [replace(BLOB, digest=digest_of(bytes([n]))) for n in range(2)]
    for blob in (BLOB, *others):
        await env.authorizations.check(blob, ClientCredentials("Basic a"))
    for status, still in ((404, True), (403, False)):
        env.now += 301
        env.origin.answer = denied(status)
        with pytest.raises(Denied):
            await env.authorizations.check(BLOB, ClientCredentials("Basic a"))
        env.origin.answer = DOWN
        for blob in others:
            if still:
                assert (await env.authorizations.check(blob, ClientCredentials("Basic a"))).stale
            else:
                with pytest.raises(Unavailable):
                    await env.authorizations.check(blob, ClientCredentials("Basic a"))
