"""Who may read what, and for how long the registry's decision counts."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.values import digest_of
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.authorization_store import (
    CLOCK_SLACK_S,
    MAX_PERMISSIONS,
    AuthorizationStore,
)
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
    client_credentials,
)
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission
from tests.support import ROOT
from tests.unit.registry.source import ALICE, BOB, CONFIG, DOWN, Source, denied, outcome

BLOB = BlobRef(Repository("r.test", "team/app"), digest_of(b"blob"))
SIBLING = replace(BLOB, digest=digest_of(b"other"))
ELSEWHERE = replace(BLOB, repository=Repository("r.test", "team/other"))
UNSIGNED, SIGNED, SIGNED_ANEW = (replace(BLOB, url_path=f"/a{q}") for q in ("", "?sig=1", "?sig=2"))
PASSWORD = ClientCredentials("Basic bWFya2VkOnNlY3JldA==")
TOKEN = ClientCredentials("Bearer marked-token")
LIMIT_S = CONFIG.stale_if_error


class Setup(Source):
    """A cache before its source: permissions last 300 s, denials 10 s."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.restart()

    def restart(self, store: AuthorizationStore | None = None) -> None:
        self.cache = AuthorizationCache(self, CONFIG, store, clock=self.clock, limit=8)

    def store(self) -> AuthorizationStore:
        return AuthorizationStore(self.directory, LIMIT_S, self.clock)

    async def check(self, reader: Credentials = ALICE, blob: BlobRef = BLOB) -> str | int:
        return await outcome(self.cache.check(blob, reader))

    def fail(self, error: EagleError | None, after_s: float = 0.0) -> None:
        self.error = error
        self.now += after_s


@pytest.fixture
def env(tmp_path: Path) -> Setup:
    return Setup(tmp_path)


async def test_a_permission_is_cached_for_its_ttl(env: Setup) -> None:
    """Concurrent checks share one request."""
    for pause_s, requests in ((0, 1), (0, 1), (299.9, 1), (0.1, 2)):
        env.now += pause_s
        found = await asyncio.gather(*(env.cache.check(BLOB, ALICE) for _ in range(5)))
        assert ({each.size for each in found}, len(env.methods)) == ({4}, requests)


async def test_a_decision_applies_to_one_credential_and_one_repository(env: Setup) -> None:
    env.has_login = True
    for blob in (BLOB, ELSEWHERE):
        for authorization in (None, "", "this node", "anonymous", "Bearer b"):
            await env.check(client_credentials(authorization), blob)
    assert len(env.methods) == 10


async def test_a_decision_about_a_url_needs_the_same_url_and_signature(env: Setup) -> None:
    """Another node can send any repository with the URL, and only the URL was checked."""
    others = (UNSIGNED, SIGNED_ANEW, BLOB, replace(BLOB, url_path="/private"))
    for blob, error, expected in ((UNSIGNED, denied(403), 403), (SIGNED, None, "fresh")):
        env.fail(error)
        assert await env.check(ANONYMOUS, blob) == expected
    env.fail(denied(403))
    assert {await env.check(ANONYMOUS, each) for each in others} == {403}
    env.fail(DOWN, after_s=301)
    assert await env.check(ANONYMOUS, SIGNED) == "stale"
    assert {await env.check(ANONYMOUS, each) for each in others} == {"down"}


@pytest.mark.parametrize("status", [401, 403, 404])
async def test_a_denial_is_cached_briefly_with_its_challenge(env: Setup, status: int) -> None:
    env.fail(denied(status))
    for _ in range(3):
        with pytest.raises(Denied) as caught:
            await env.cache.check(BLOB, ALICE)
        assert (caught.value.status, caught.value.challenge) == (status, "Basic")
    assert len(env.methods) == 1
    env.fail(None, after_s=10)
    assert await env.check() == "fresh"


async def test_outages_and_rate_limits_are_not_cached(env: Setup) -> None:
    steps: list[tuple[EagleError | None, object]]
    steps = [(DOWN, "down"), (denied(429), 429), (denied(416), 416), (None, "fresh")]
    for error, expected in steps:
        env.fail(error)
        assert await env.check() == expected


@pytest.mark.parametrize(("error", "after"), [(DOWN, "down"), (denied(429), 429)])
async def test_a_stale_permission_is_used_during_an_outage_up_to_the_limit(
    env: Setup, error: EagleError, after: object
) -> None:
    await env.check()
    env.fail(error, after_s=301)
    stale = BlobPermission(size=4, age_s=301.0, stale=True, rate_limited=after == 429)
    assert await env.cache.check(BLOB, ALICE) == stale
    env.now += LIMIT_S - 301
    assert await env.check() == after


@pytest.mark.parametrize("owner", [ALICE, NODE_CREDENTIALS, ANONYMOUS])
@pytest.mark.parametrize("has_login", [True, False])
async def test_a_stale_permission_applies_to_other_credentials_only_if_it_is_anonymous(
    env: Setup, owner: Credentials, has_login: bool
) -> None:
    env.has_login = has_login
    await env.check(owner)
    env.fail(DOWN, after_s=301)
    is_public = owner == ANONYMOUS or (owner == NODE_CREDENTIALS and not has_login)
    for reader in (ALICE, BOB, NODE_CREDENTIALS, ANONYMOUS):
        assert await env.check(reader) == ("stale" if is_public or reader == owner else "down")


async def test_a_forwarded_permission_retains_its_age(env: Setup) -> None:
    env.permission = BlobPermission(size=4, age_s=299.0)
    assert (await env.cache.check(BLOB, ALICE)).age_s == 299.0
    env.now += 2
    await env.check()
    assert len(env.methods) == 2


@pytest.mark.parametrize(("age_s", "stale"), [(299.0, False), (3000.0, True)])
async def test_a_download_through_another_node_does_not_renew_the_permission(
    env: Setup, age_s: float, stale: bool
) -> None:
    env.cache.put_allowed(BLOB, ALICE, age_s=age_s)
    env.fail(DOWN)
    assert await env.cache.check(BLOB, ALICE) == BlobPermission(size=None, age_s=age_s, stale=stale)
    env.now += LIMIT_S - age_s
    assert await env.check() == "down"


async def test_a_download_caches_a_permission_and_preserves_the_size(env: Setup) -> None:
    env.cache.put_allowed(BLOB, ALICE, size=7)
    env.cache.put_allowed(BLOB, ALICE)
    assert await env.cache.check(BLOB, ALICE) == BlobPermission(size=7)
    assert env.methods == []


@pytest.mark.parametrize(("status", "sibling"), [(404, "stale"), (401, "down"), (403, "down")])
async def test_a_denial_revokes_the_blobs_or_the_whole_repositorys_permissions(
    env: Setup, status: int, sibling: str
) -> None:
    await asyncio.gather(env.check(), env.check(ALICE, SIBLING))
    env.fail(denied(status), after_s=301)
    assert await env.check() == status
    env.fail(DOWN, after_s=11)
    assert (await env.check(), await env.check(ALICE, SIBLING)) == ("down", sibling)


async def test_the_least_recently_used_decision_is_evicted(env: Setup) -> None:
    others = [ClientCredentials(f"Bearer {number}") for number in range(7)]
    for reader in (ALICE, *others, ALICE, BOB):
        await env.check(reader)
    env.fail(DOWN)
    assert (await env.check(ALICE), await env.check(others[0])) == ("fresh", "down")


def test_a_revoked_permission_does_not_return_when_its_denial_is_evicted() -> None:
    cache = AuthorizationCache(Source(), CONFIG, limit=8)
    cache.put_allowed(BLOB, ALICE)
    cache.revoke(SIBLING, ALICE, denied(403))
    for number in range(8):
        cache.revoke(BLOB, ClientCredentials(f"Bearer {number}"), denied(401))
    assert cache.get(BLOB, ALICE) is None
    cache.put_allowed(BLOB, ALICE)
    assert cache.get(BLOB, ALICE) is not None


def key_of_token() -> bytes:
    return AuthorizationCache(Source(), CONFIG).key(BLOB, TOKEN)


def test_keys_are_salted() -> None:
    """A memory dump cannot be compared with known tokens."""
    program = f"from {__name__} import key_of_token; print(key_of_token().hex())"
    of_other_process = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True)
    assert bytes.fromhex(of_other_process) != key_of_token()
    assert b"Bearer" not in key_of_token()


def stored(size: int | None, age_s: float = 0.0) -> BlobPermission:
    return BlobPermission(size=size, age_s=age_s, stale=True)


@pytest.mark.parametrize("reader", [NODE_CREDENTIALS, ANONYMOUS, PASSWORD, TOKEN])
async def test_a_permission_survives_a_restart_with_its_age(
    env: Setup, reader: Credentials
) -> None:
    """It applies to the same credentials, repository and blob, until the limit."""
    async with env.store() as store:
        store.allowed(BLOB, reader, 7)
        assert await store.get(BLOB, reader) == stored(7)
    env.now += LIMIT_S - 1
    others: set[Credentials] = {NODE_CREDENTIALS, ANONYMOUS, PASSWORD, TOKEN, BOB}
    async with env.store() as store:
        assert await store.get(BLOB, BOB, reader) == stored(7, LIMIT_S - 1)
        assert await store.get(ELSEWHERE, reader) is None
        assert await store.get(BLOB, *(others - {reader})) is None
        env.now += 1
        assert await store.get(BLOB, reader) is None


async def test_a_stored_permission_for_a_signed_url_needs_the_same_signature(env: Setup) -> None:
    async with env.store() as store:
        store.allowed(SIGNED, ANONYMOUS, 7)
        known = [await store.get(blob, ANONYMOUS) for blob in (SIGNED, SIGNED_ANEW, UNSIGNED)]
    assert known == [stored(7), None, None]


async def test_a_stored_permission_is_revoked_until_it_is_allowed_again(env: Setup) -> None:
    async with env.store() as store:
        store.allowed(BLOB, PASSWORD, 7)
        store.revoke(BLOB, PASSWORD)
        assert await store.get(BLOB, PASSWORD) is None
    async with env.store() as store:
        assert await store.get(BLOB, PASSWORD) is None
        for size in (7, None):
            store.allowed(BLOB, PASSWORD, size)
            assert await store.get(BLOB, PASSWORD) == stored(7)
            env.now += 100


@pytest.mark.parametrize(("back_s", "known"), [(0, stored(None)), (1, None)])
async def test_a_permission_from_the_future_is_valid_within_the_slack(
    env: Setup, back_s: float, known: BlobPermission | None
) -> None:
    async with env.store() as store:
        store.allowed(BLOB, ANONYMOUS)
    env.now -= CLOCK_SLACK_S + back_s
    async with env.store() as store:
        assert await store.get(BLOB, ANONYMOUS) == known


async def test_the_files_contain_no_secrets_or_names(env: Setup) -> None:
    """Only the owner can read the key, and the rows are useless without it."""
    async with env.store() as store:
        for reader in (PASSWORD, TOKEN):
            store.allowed(BLOB, reader)
    content = b"".join(path.read_bytes() for path in env.directory.iterdir())
    for secret in (PASSWORD.authorization[6:], "marked-token", "team/app", BLOB.digest[7:]):
        assert secret.encode() not in content
    key = env.directory / "permissions.key"
    assert key.stat().st_mode & 0o777 == 0o600
    key.write_bytes(b"damaged")
    async with env.store() as store:
        assert await store.get(BLOB, PASSWORD, TOKEN) is None


async def test_stored_permissions_are_used_only_during_an_outage(env: Setup) -> None:
    for error, expected in ((None, "fresh"), (DOWN, "stale"), (denied(403), 403), (DOWN, "down")):
        async with env.store() as store:
            env.restart(store)
            env.fail(error)
            assert await env.check(PASSWORD) == expected
            assert error is not DOWN or await env.check(BOB) == "down"


@pytest.mark.parametrize(("blob", "status"), [(SIBLING, 403), (BLOB, 404)])
async def test_a_permission_from_before_a_denial_is_not_cached(
    env: Setup, blob: BlobRef, status: int
) -> None:
    """A seeder may report it late."""
    async with env.store() as store:
        env.restart(store)
        env.fail(denied(status))
        await env.check(TOKEN, blob)
        env.cache.put_allowed(BLOB, TOKEN, age_s=1)
        assert await env.cache.get_stale(BLOB, TOKEN) is None


async def test_a_permission_is_written_once_a_minute_and_after_a_denial(env: Setup) -> None:
    async with env.store() as store:
        env.restart(store)
        for pause_s, age_s in ((0, 0), (59, 59), (1, 0)):
            env.now += pause_s
            env.cache.put_allowed(BLOB, TOKEN)
            assert await store.get(BLOB, TOKEN) == stored(None, age_s)
        env.now += 1
        env.cache.revoke(SIBLING, TOKEN, denied(403))
        env.cache.put_allowed(BLOB, TOKEN)
        assert await store.get(BLOB, TOKEN) == stored(None)


async def test_a_denial_counts_even_if_it_cannot_be_written(env: Setup) -> None:
    """The next write that succeeds deletes the permission."""
    abort = "CREATE TRIGGER full BEFORE DELETE ON permission BEGIN SELECT RAISE(ABORT, ''); END"
    async with env.store() as store:
        store.allowed(BLOB, TOKEN, age_s=1)
        assert await store.get(BLOB, TOKEN) is not None
        await store.write(lambda connection: connection.execute(abort))
        store.revoke(BLOB, TOKEN)
        assert await store.get(BLOB, TOKEN) is None
        await store.write(lambda connection: connection.execute("DROP TRIGGER full"))
        env.now += 1
        store.allowed(SIBLING, TOKEN)
    async with env.store() as store:
        assert [await store.get(blob, TOKEN) for blob in (BLOB, SIBLING)] == [None, stored(None)]


@pytest.mark.parametrize("is_corrected", [True, False], ids=["was behind", "had been ahead"])
async def test_a_clock_that_is_set_back_ends_only_permissions_from_before_a_lost_denial(
    env: Setup, is_corrected: bool
) -> None:
    """A host without a battery starts with an old time."""
    abort = "CREATE TRIGGER full BEFORE DELETE ON permission BEGIN SELECT RAISE(ABORT, ''); END"
    env.now += 1000
    async with env.store() as store:
        store.allowed(BLOB, TOKEN, age_s=1)
        assert await store.get(BLOB, TOKEN) is not None
        await store.write(lambda connection: connection.execute(abort))
        store.revoke(BLOB, TOKEN)
        assert await store.get(BLOB, TOKEN) is None
        await store.write(lambda connection: connection.execute("DROP TRIGGER full"))
    env.now -= 1000
    async with env.store() as store:
        env.now += 1001 if is_corrected else 1
        assert await store.get(BLOB, TOKEN) is None
        store.allowed(SIBLING, TOKEN)
    async with env.store() as store:
        assert [await store.get(blob, TOKEN) for blob in (BLOB, SIBLING)] == [None, stored(None)]


async def test_a_denial_ends_earlier_permissions_also_if_the_clock_was_set_back(env: Setup) -> None:
    env.now += 1000
    async with env.store() as store:
        for blob in (BLOB, ELSEWHERE):
            store.allowed(blob, TOKEN)
        assert await store.get(BLOB, TOKEN) is not None
        for step_s in (-60, -60, 200):
            env.now += step_s
            if step_s < 0:
                store.revoke(SIBLING, TOKEN, with_repository=True)
            assert await store.get(BLOB, TOKEN) is None
            assert await store.get(ELSEWHERE, TOKEN) is not None


async def test_a_clock_that_is_behind_at_the_start_ends_no_denial_and_no_permission(
    env: Setup,
) -> None:
    env.now += 3600
    async with env.store() as store:
        store.allowed(ELSEWHERE, TOKEN)
        store.revoke(BLOB, TOKEN, with_repository=True)
    env.now -= 3600
    async with env.store() as store:
        store.revoke(BLOB, ANONYMOUS, with_repository=True)
        await store.get(BLOB, ANONYMOUS)
        env.now += 3601
        assert await store.was_denied_before_start(BLOB, [TOKEN], age_s=10)
        assert await store.get(ELSEWHERE, TOKEN) is not None


async def test_old_denials_are_dropped_with_the_permissions_that_they_ended(env: Setup) -> None:
    async with env.store() as store:
        store.allowed(BLOB, TOKEN)
        assert await store.get(BLOB, TOKEN) is not None
        env.now += 1
        store.revoke(SIBLING, TOKEN, with_repository=True)
        env.now += 1
        for number in range(MAX_PERMISSIONS):
            store.revoke(SIBLING, ClientCredentials(f"Bearer {number}"), with_repository=True)
        assert await store.get(BLOB, TOKEN) is None
        query = "SELECT count(*) FROM refusal"
        assert await store.read(lambda db: db.execute(query).fetchone()) == (MAX_PERMISSIONS,)
    async with env.store() as store:
        assert await store.was_denied_before_start(BLOB, [TOKEN], age_s=1.5)


async def test_a_permission_that_cannot_be_written_ends_no_other(env: Setup) -> None:
    abort = "CREATE TRIGGER full BEFORE INSERT ON permission BEGIN SELECT RAISE(ABORT, ''); END"
    async with env.store() as store:
        store.allowed(BLOB, TOKEN, age_s=1)
        assert await store.get(BLOB, TOKEN) is not None
        await store.write(lambda connection: connection.execute(abort))
        store.allowed(SIBLING, TOKEN)
        assert await store.get(SIBLING, TOKEN) is None
        assert await store.get(BLOB, TOKEN) is not None


async def test_a_repository_denial_survives_a_restart(env: Setup) -> None:
    async with env.store() as store:
        for reader in (PASSWORD, TOKEN):
            store.allowed(BLOB, reader)
            store.allowed(SIBLING, reader)
        env.now += 1
        store.revoke(BLOB, PASSWORD, with_repository=True)
    async with env.store() as store:
        assert await store.get(SIBLING, PASSWORD) is None
        assert await store.get(SIBLING, TOKEN) is not None
        store.allowed(SIBLING, PASSWORD)
        assert await store.get(SIBLING, PASSWORD) is not None
        assert await store.get(BLOB, PASSWORD) is None


async def test_a_token_has_the_stale_permissions_of_its_login_until_it_expires(env: Setup) -> None:
    await env.check(PASSWORD)
    env.cache.token_issued(BLOB.registry, TOKEN, PASSWORD, [BLOB.repository.name], 60)
    for pause_s, expected in ((59, "stale"), (1, "down")):
        env.fail(DOWN, after_s=pause_s)
        assert await env.check(TOKEN) == expected


@pytest.mark.parametrize("refused", [PASSWORD, TOKEN], ids=["login", "token"])
async def test_a_refusal_ends_the_stale_permissions_that_a_token_has_from_its_login(
    env: Setup, refused: Credentials
) -> None:
    await env.check(PASSWORD)
    env.cache.token_issued(BLOB.registry, TOKEN, PASSWORD, [BLOB.repository.name], 60)
    env.fail(Denied("no", status=401, code="", challenge='Bearer error="invalid_token"'))
    assert await env.check(refused, SIBLING) == 401
    env.fail(DOWN)
    assert await env.check(TOKEN) == "down"


@pytest.mark.parametrize(
    ("lifetime_s", "challenge", "expected"),
    [
        (60, 'Bearer realm="r"', "fresh"),
        (61, 'Bearer realm="r"', "down"),
        (None, 'Bearer realm="r"', "down"),
        (60, 'Bearer realm="r",error="insufficient_scope"', "down"),
    ],
)
async def test_a_refused_token_leaves_its_login_the_permissions_only_if_it_has_expired(
    env: Setup, lifetime_s: float | None, challenge: str, expected: str
) -> None:
    await env.check(PASSWORD)
    env.cache.token_issued(BLOB.registry, TOKEN, PASSWORD, [BLOB.repository.name], lifetime_s)
    env.fail(Denied("no", status=401, code="", challenge=challenge), after_s=60)
    assert await env.check(TOKEN, SIBLING) == 401
    env.fail(DOWN)
    assert await env.check(PASSWORD) == expected


async def test_a_renewal_asks_only_for_old_permissions_and_ends_at_a_failure(env: Setup) -> None:
    half_s = LIMIT_S / 2
    for error, pause_s, requests in (
        (None, 0, 2),
        (None, half_s - 1, 2),
        (None, 1, 4),
        (DOWN, half_s, 5),
    ):
        env.fail(error, after_s=pause_s)
        await env.cache.renew([BLOB, SIBLING], ALICE)
        assert len(env.methods) == requests
    env.fail(DOWN, after_s=half_s)
    with pytest.raises(Unavailable):
        await env.cache.renew([BLOB, SIBLING], ALICE)
    assert len(env.methods) == 6
