"""Permissions on disk."""

from __future__ import annotations

import os
import stat
from dataclasses import replace
from pathlib import Path

import pytest

from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.values import digest_of
from eagle_node.registry.authorization import (
    CLOCK_SLACK_S,
    AuthorizationCache,
    AuthorizationMemory,
    AuthorizationStore,
    BlobPermission,
)
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
)
from eagle_node.registry.names import BlobRef, Repository
from tests.unit.registry.test_authorization import DOWN, Origin

BLOB = BlobRef(Repository("r.test", "team/app"), digest_of(b"blob"))
ELSEWHERE = replace(BLOB, repository=Repository("r.test", "team/other"))
PASSWORD = ClientCredentials("Basic bWFya2VkOnNlY3JldA==")
TOKEN = ClientCredentials("Bearer marked-token")
OTHER = ClientCredentials("Basic other")
LIMIT_S = 1000.0


class Restarts:
    """Opens the same directory repeatedly, with a settable wall clock."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.now = 1e9

    def permissions(self) -> AuthorizationStore:
        """The store after a restart."""
        return AuthorizationStore(self.directory, LIMIT_S, lambda: self.now)


@pytest.fixture
def restarts(tmp_path: Path) -> Restarts:
    return Restarts(tmp_path)


@pytest.mark.parametrize("reader", [NODE_CREDENTIALS, ANONYMOUS, PASSWORD, TOKEN])
async def test_a_permission_survives_a_restart_with_its_age(
    restarts: Restarts, reader: Credentials
) -> None:
    """It applies to the same credentials, repository and blob, until the limit."""
    async with restarts.permissions() as permissions:
        permissions.allowed(BLOB, reader, 7)
        assert await permissions.get(BLOB, reader) == BlobPermission(stale=True, size=7, age_s=0.0)
    restarts.now += LIMIT_S - 1
    async with restarts.permissions() as permissions:
        assert await permissions.get(BLOB, OTHER, reader) == BlobPermission(
            stale=True, size=7, age_s=LIMIT_S - 1
        )
        assert await permissions.get(ELSEWHERE, reader) is None
        others: set[Credentials] = {NODE_CREDENTIALS, ANONYMOUS, PASSWORD, TOKEN, OTHER}
        assert await permissions.get(BLOB, *(others - {reader})) is None
        restarts.now += 1
        assert await permissions.get(BLOB, reader) is None


async def test_a_permission_for_a_signed_url_needs_the_same_signature(restarts: Restarts) -> None:
    blobs = [replace(BLOB, url_path=f"/a{query}") for query in ("?sig=1", "?sig=2", "")]
    async with restarts.permissions() as permissions:
        permissions.allowed(blobs[0], ANONYMOUS, 7)
        known = [await permissions.get(blob, ANONYMOUS) for blob in blobs]
    assert known == [BlobPermission(stale=True, size=7, age_s=0.0), None, None]


async def test_a_denial_deletes_the_permission_until_it_is_allowed_again(
    restarts: Restarts,
) -> None:
    async with restarts.permissions() as permissions:
        permissions.allowed(BLOB, PASSWORD, 7)
        permissions.revoke(BLOB, PASSWORD)
        assert await permissions.get(BLOB, PASSWORD) is None
    async with restarts.permissions() as permissions:
        assert await permissions.get(BLOB, PASSWORD) is None
        permissions.allowed(BLOB, PASSWORD, 7)
        assert await permissions.get(BLOB, PASSWORD) is not None
        restarts.now += 100
        permissions.allowed(BLOB, PASSWORD)
        assert await permissions.get(BLOB, PASSWORD) == BlobPermission(
            stale=True, size=7, age_s=0.0
        )


@pytest.mark.parametrize(("back_s", "known"), [(CLOCK_SLACK_S, True), (CLOCK_SLACK_S + 1, False)])
async def test_a_permission_from_the_near_future_is_valid_and_from_the_far_future_not(
    restarts: Restarts, back_s: float, known: bool
) -> None:
    async with restarts.permissions() as permissions:
        permissions.allowed(BLOB, ANONYMOUS)
    restarts.now -= back_s
    async with restarts.permissions() as permissions:
        permission = await permissions.get(BLOB, ANONYMOUS)
        assert permission == (BlobPermission(stale=True, size=None, age_s=0.0) if known else None)


async def test_the_files_contain_no_secrets_or_names(restarts: Restarts) -> None:
    """Only the owner can read the key, and the rows are useless without it."""
    async with restarts.permissions() as permissions:
        for reader in (PASSWORD, TOKEN):
            permissions.allowed(BLOB, reader)
    for path in restarts.directory.iterdir():
        content = path.read_bytes()
        for secret in (PASSWORD.authorization[6:], "marked-token", "team/app", BLOB.digest[7:]):
            assert secret.encode() not in content
    key = restarts.directory / "rights.key"
    assert stat.S_IMODE(os.stat(key).st_mode) == 0o600
    key.write_bytes(b"damaged")
    async with restarts.permissions() as permissions:
        assert await permissions.get(BLOB, PASSWORD, TOKEN) is None


async def test_stored_permissions_are_used_only_during_an_outage(restarts: Restarts) -> None:
    for answer in (None, DOWN, Denied("no", status=403, code="DENIED"), DOWN):
        async with restarts.permissions() as permissions:
            origin = Origin()
            if answer is not None:
                origin.answer = answer
            authorizations = AuthorizationCache(
                origin, AuthorizationMemory(0.0, 0.0, LIMIT_S, store=permissions)
            )
            if answer is None:
                assert not (await authorizations.check(BLOB, PASSWORD)).stale
                refused = False
            elif answer is DOWN and not refused:
                assert (await authorizations.check(BLOB, PASSWORD)).stale
                with pytest.raises(Unavailable):
                    await authorizations.check(BLOB, OTHER)
            else:
                refused = True
                with pytest.raises(type(answer)):
                    await authorizations.check(BLOB, PASSWORD)
            assert origin.asked


async def test_a_repository_denial_survives_a_restart(restarts: Restarts) -> None:
    other = replace(BLOB, digest=digest_of(b"other"))
    async with restarts.permissions() as permissions:
        for reader in (PASSWORD, TOKEN):
            permissions.allowed(BLOB, reader)
            permissions.allowed(other, reader)
        restarts.now += 1
        permissions.revoke(BLOB, PASSWORD, 401)
    async with restarts.permissions() as permissions:
        assert await permissions.get(other, PASSWORD) is None
        assert await permissions.get(other, TOKEN) is not None
        permissions.allowed(other, PASSWORD)
        assert await permissions.get(other, PASSWORD) is not None
        assert await permissions.get(BLOB, PASSWORD) is None
