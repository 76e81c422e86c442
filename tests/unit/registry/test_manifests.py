"""The manifest cache and its store."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import NoReturn

import pytest
from msgspec.structs import replace

from eagle_node.common.errors import Denied, DigestMismatch, EagleError, Unavailable
from eagle_node.common.sqlite import TableStore
from eagle_node.common.values import digest_of
from eagle_node.registry.authorization import AuthorizationMemory, RegistryApi
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
)
from eagle_node.registry.manifests import (
    ManifestCache,
    ManifestQuery,
    ManifestStore,
    TagResponse,
    manifest_bytes,
)
from eagle_node.registry.names import BlobRef, Repository, Tag
from eagle_node.registry.responses import OCI_INDEX, OCI_MANIFEST, Manifest

BODY = b"{}"
DIGEST = digest_of(BODY)
ANSWER = Manifest(digest=DIGEST, media_type="a/b", size=2, body=BODY)
TAG = ManifestQuery(repository=Repository("r.test", "app"), reference=Tag("v1"), method="GET")
HEAD = replace(TAG, method="HEAD")
BY_DIGEST = replace(TAG, reference=DIGEST)


class Registry(RegistryApi):
    """A scripted source."""

    def __init__(self) -> None:
        self.answer: Manifest | EagleError = ANSWER
        self.well_behaved = False
        """Whether HEADs have no body, as over HTTP."""
        self.knows_head = True
        self.asked: list[ManifestQuery] = []
        self.changed: list[Repository] = []

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> NoReturn:
        raise AssertionError

    def repository_changed(self, repository: Repository) -> None:
        self.changed.append(repository)

    async def manifest(self, asked: ManifestQuery) -> Manifest:
        self.asked.append(asked)
        if isinstance(self.answer, EagleError):
            raise self.answer
        if asked.method == "HEAD" and not self.knows_head:
            raise Denied("no HEAD here", status=405, code="UNSUPPORTED")
        if asked.method == "HEAD" and self.well_behaved:
            return replace(self.answer, body=b"")
        return self.answer


class Setup:
    """A manifest cache, its registry and a settable clock."""

    def __init__(self, store: ManifestStore, *, tag_ttl_s: float = 5.0) -> None:
        self.now = 1000.0
        self.registry = Registry()
        self.memory = AuthorizationMemory(300.0, 10.0, 3600.0, lambda: self.now)
        self.manifests = ManifestCache(
            self.registry, store, self.memory, tag_ttl_s=tag_ttl_s, clock=lambda: self.now
        )

    async def get(self, asked: ManifestQuery, reader: Credentials = NODE_CREDENTIALS) -> Manifest:
        """The answer to one reader."""
        return await self.manifests.get(replace(asked, credentials=reader))


@pytest.fixture
async def store() -> AsyncIterator[ManifestStore]:
    """In memory."""
    async with ManifestStore(None) as store:
        yield store


@pytest.fixture
def env(store: ManifestStore) -> Setup:
    """A seeder's cache, which has a tag TTL."""
    return Setup(store)


async def test_a_tag_is_cached_for_its_ttl_and_reports_its_age(env: Setup) -> None:
    await env.get(TAG)
    env.now += 4
    assert (await env.get(TAG)).age_s == 4
    assert len(env.registry.asked) == 1
    env.now += 1
    assert (await env.get(TAG)).age_s == 0
    assert len(env.registry.asked) == 2


async def test_tags_are_cached_per_credentials_and_accept(env: Setup) -> None:
    """A cached GET also serves a HEAD."""
    await env.get(replace(TAG, accept=("a/b, c/d",)))
    await env.get(replace(HEAD, accept=("c/d", "a/b;q=0.5")))
    assert len(env.registry.asked) == 1
    await env.get(TAG, ClientCredentials("Basic b"))
    await env.get(replace(TAG, accept=("c/d",)))
    await env.get(replace(TAG, reference=Tag("v2")))
    assert len(env.registry.asked) == 4


async def test_a_stored_manifest_is_revalidated_with_head(env: Setup) -> None:
    """Pull limits count only GETs."""
    env.registry.well_behaved = True
    for _ in range(3):
        await env.get(HEAD)
        assert (await env.get(TAG)).body == BODY
        env.now += 301  # after tags and permissions have expired
        assert (await env.get(BY_DIGEST)).body == BODY
    assert [each.method for each in env.registry.asked].count("GET") == 1
    newer = b"[]"
    env.registry.answer = replace(ANSWER, digest=digest_of(newer), body=newer)
    env.now += 5
    assert (await env.get(TAG)).body == newer


async def test_a_denied_head_is_repeated_as_get(env: Setup) -> None:
    """Some registries do not support HEAD, and only a GET returns the reason."""
    await env.get(TAG)
    env.now += 5
    env.registry.knows_head = False
    assert (await env.get(TAG)).body == BODY
    assert [each.method for each in env.registry.asked] == ["GET", "HEAD", "GET"]


INDEX = replace(ANSWER, digest=digest_of(b"[1]"), media_type=OCI_INDEX, body=b"[1]")
IMAGE = replace(ANSWER, media_type=OCI_MANIFEST)
BOTH = replace(TAG, accept=(f"{OCI_MANIFEST}, {OCI_INDEX}",))
SINGLE = replace(TAG, accept=(OCI_MANIFEST,))


async def test_a_stale_tag_matches_the_clients_accept_header(env: Setup) -> None:
    for asked, answer in ((BOTH, INDEX), (SINGLE, IMAGE)):
        env.registry.answer = answer
        await env.get(asked)
    env.registry.answer = Unavailable("down")
    env.now += 5
    for asked, answer in ((BOTH, INDEX), (SINGLE, IMAGE), (replace(TAG, accept=()), INDEX)):
        assert (await env.get(asked)).body == answer.body
        head = await env.get(replace(asked, method="HEAD"))
        assert (head.digest, head.media_type) == (answer.digest, answer.media_type)


async def test_an_outage_is_an_error_if_no_stored_manifest_matches_accept(env: Setup) -> None:
    env.registry.answer = IMAGE
    await env.get(SINGLE)
    env.registry.answer = Unavailable("down")
    env.now += 5
    with pytest.raises(Unavailable, match="down"):
        await env.get(BOTH)


async def test_a_permission_does_not_apply_to_another_client(env: Setup) -> None:
    await env.get(TAG, ClientCredentials("Basic a"))
    env.registry.answer = Denied("no", status=403, code="DENIED")
    for asked in (TAG, BY_DIGEST, HEAD):
        with pytest.raises(Denied):
            await env.get(asked, ClientCredentials("Basic b"))
        with pytest.raises(Denied):
            await env.get(asked)
    assert (await env.get(TAG, ClientCredentials("Basic a"))).body == BODY


async def test_a_manifest_permission_does_not_apply_to_a_blob_with_its_digest(env: Setup) -> None:
    await env.get(BY_DIGEST)
    blob = BlobRef(TAG.repository, DIGEST)
    assert env.memory.get(blob, ANONYMOUS) is None
    assert await env.memory.get_stale(blob, ANONYMOUS) is None


async def test_a_denial_is_cached_for_the_tag_ttl_but_a_rate_limit_is_not(env: Setup) -> None:
    env.registry.answer = Denied("unknown", status=404, code="MANIFEST_UNKNOWN")
    for _ in range(3):
        with pytest.raises(Denied):
            await env.get(TAG)
    assert len(env.registry.asked) == 1
    env.now += 5
    env.registry.answer = Denied("wait", status=429, code="TOOMANYREQUESTS")
    for _ in range(2):
        with pytest.raises(Denied):
            await env.get(TAG)
    assert len(env.registry.asked) == 3


async def test_no_cache_bypasses_and_updates_the_cache(env: Setup) -> None:
    await env.get(BY_DIGEST)
    await env.get(replace(TAG, no_cache=True))
    await env.get(replace(BY_DIGEST, no_cache=True))
    assert len(env.registry.asked) == 3


async def test_a_pushed_tag_or_digest_bypasses_the_cache(env: Setup) -> None:
    for asked in (TAG, BY_DIGEST, HEAD):
        await env.get(asked)
    env.manifests.invalidate(TAG.repository, TAG.reference)
    env.manifests.invalidate(TAG.repository, DIGEST)
    for asked in (TAG, BY_DIGEST):
        await env.get(asked)
    assert len(env.registry.asked) == 3
    assert env.registry.changed == [TAG.repository] * 2


async def test_only_seeders_cache_tags(store: ManifestStore) -> None:
    """Otherwise the TTLs of node and seeder would add up."""
    env = Setup(store, tag_ttl_s=0.0)
    await env.get(TAG)
    await env.get(TAG)
    assert len(env.registry.asked) == 2


async def test_a_forwarded_permission_retains_its_age(env: Setup) -> None:
    env.registry.answer = replace(ANSWER, age_s=298.0)
    await env.get(BY_DIGEST)
    assert (await env.get(BY_DIGEST)).age_s == 298.0
    env.now += 6
    await env.get(BY_DIGEST)
    assert len(env.registry.asked) == 2


async def test_authorized_clients_get_a_stale_manifest_up_to_the_limit(env: Setup) -> None:
    await env.get(TAG, ClientCredentials("Basic a"))
    for failure in (Unavailable("down"), Denied("wait", status=429, code="X")):
        env.registry.answer = failure
        env.now += 400
        for asked in (TAG, BY_DIGEST, HEAD):
            answer = await env.get(asked, ClientCredentials("Basic a"))
            assert (answer.body, answer.stale, answer.source) == (BODY, True, "cache")
            assert answer.rate_limited == isinstance(failure, Denied)
            with pytest.raises(type(failure)):
                await env.get(asked, ClientCredentials("Basic b"))
    env.now += 3600
    with pytest.raises(Denied):
        await env.get(TAG, ClientCredentials("Basic a"))


async def test_a_stale_response_from_a_seeder_is_requested_again(env: Setup) -> None:
    env.registry.answer = replace(ANSWER, age_s=3000.0, stale=True)
    assert (await env.get(TAG)).stale
    assert (await env.get(TAG)).stale
    assert len(env.registry.asked) == 2
    env.registry.answer = Unavailable("down")
    env.now += 500
    assert (await env.get(TAG)).age_s == 3500
    env.now += 500
    with pytest.raises(Unavailable):
        await env.get(TAG)


@pytest.mark.parametrize(
    ("asked", "answer", "error"),
    [
        (BY_DIGEST, replace(ANSWER, body=b"other"), DigestMismatch),
        (BY_DIGEST, replace(ANSWER, digest=digest_of(b"x"), body=b"x"), DigestMismatch),
        (TAG, replace(ANSWER, body=b"other"), DigestMismatch),
        (TAG, replace(ANSWER, body=b""), Unavailable),
        (replace(BY_DIGEST, method="HEAD"), replace(ANSWER, digest=digest_of(b"x"), body=b""),
         DigestMismatch),
    ],
)  # fmt: skip
async def test_a_seeders_manifest_is_verified(
    env: Setup, asked: ManifestQuery, answer: Manifest, error: type[EagleError]
) -> None:
    env.registry.answer = answer
    with pytest.raises(error):
        await env.get(asked)
    env.registry.answer = Unavailable("down")
    with pytest.raises(Unavailable):
        await env.get(asked)


async def test_a_registry_authorizes_only_manifests_that_it_has_sent(
    env: Setup, store: ManifestStore
) -> None:
    await env.get(TAG, ClientCredentials("Basic a"))
    other = Repository("other.test", "any")
    env.registry.answer = replace(ANSWER, body=b"")
    await env.get(replace(HEAD, repository=other, reference=DIGEST))
    with pytest.raises(Unavailable, match="empty response"):
        await env.get(replace(BY_DIGEST, repository=other))
    env.registry.answer = ANSWER
    assert (await env.get(replace(BY_DIGEST, repository=other))).body == BODY
    env.registry.answer = Unavailable("down")
    assert (await env.get(replace(BY_DIGEST, repository=other))).body == BODY


@pytest.mark.parametrize("status", [401, 403, 404])
@pytest.mark.parametrize("refused", [TAG, BY_DIGEST])
async def test_a_denial_revokes_the_clients_permissions_by_tag_and_digest(
    env: Setup, refused: ManifestQuery, status: int
) -> None:
    for reader in ("Basic a", "Basic b"):
        await env.get(TAG, ClientCredentials(reader))
    env.registry.answer = Denied("no", status=status, code="DENIED")
    env.now += 301
    with pytest.raises(Denied):
        await env.get(refused, ClientCredentials("Basic a"))
    env.registry.answer = Unavailable("down")
    env.now += 11
    for asked in (TAG, BY_DIGEST):
        with pytest.raises(Unavailable):
            await env.get(asked, ClientCredentials("Basic a"))
        assert (await env.get(asked, ClientCredentials("Basic b"))).stale


async def test_an_untrusted_seeder_cannot_authorize_a_stored_manifest(env: Setup) -> None:
    """A node without a cluster key may name a private manifest's digest for any tag."""
    await env.get(BY_DIGEST, ClientCredentials("Basic a"))
    env.registry.answer = replace(ANSWER, body=b"", authorizes=False)
    assert (await env.get(HEAD)).digest == DIGEST
    env.registry.answer = Denied("no", status=401, code="UNAUTHORIZED")
    with pytest.raises(Denied):
        await env.get(BY_DIGEST)


MIB = 1 << 20
REGISTRY = "registry.test"
REPOSITORY = Repository(REGISTRY, "team/app")


def _manifest(number: int, size: int) -> Manifest:
    body = str(number).encode().ljust(size)
    return Manifest(digest=digest_of(body), media_type="a/b", size=size, body=body, source="cache")


async def test_the_store_evicts_by_lru_and_skips_oversized_manifests(tmp_path: Path) -> None:
    path, sizes = tmp_path / "manifests.sqlite", list[int]()
    async with ManifestStore(path, max_bytes=4 * MIB) as store:
        store.on_size.append(sizes.append)
        first = _manifest(0, MIB)
        await store.put(first, REGISTRY)
        for number in range(1, 40):
            await store.put(_manifest(number, MIB), REGISTRY)
            assert await store.get(digest_of(first.body), REGISTRY) == first
        assert await store.get(digest_of(_manifest(1, MIB).body), REGISTRY) is None
        assert max(sizes) == sizes[-1] == 4 * MIB
        await store.put(_manifest(99, 5 * MIB), REGISTRY)
        assert await store.get(digest_of(_manifest(99, 5 * MIB).body), REGISTRY) is None
    assert path.stat().st_size < 8 * MIB


def test_manifests_share_the_limit_of_the_cache() -> None:
    """They get a sixteenth of it, within a minimum and 256 MiB."""
    limits = (0, 10 * MIB, 50 * MIB, 1024 * MIB, 1 << 50)
    assert [manifest_bytes(limit) // MIB for limit in limits] == [256, 10, 16, 64, 256]


async def test_the_store_keeps_manifests_and_tags_over_a_restart(tmp_path: Path) -> None:
    """A tag has one response per ``Accept``, newest first."""
    path, stored = tmp_path / "manifests.sqlite", _manifest(0, 9)
    answers = [
        TagResponse(digest=digest_of(each), media_type="a/b", accepts=frozenset(accepts))
        for each, accepts in ((b"older", ["a/b", "c/d"]), (b"x", ["a/b"]), (b"y", ["c/d", "a/b"]))
    ]
    async with ManifestStore(path) as store:
        assert await store.get(digest_of(stored.body), REGISTRY) is None
        assert await store.tagged(REPOSITORY, "latest") == []
        await store.put(stored, REGISTRY)
        await store.put(stored, REGISTRY)
        for answer in answers:
            await store.tag(REPOSITORY, "latest", answer)
    async with ManifestStore(path) as store:
        assert await store.get(digest_of(stored.body), REGISTRY) == stored
        assert await store.get(digest_of(stored.body), "other.test") is None
        assert await store.tagged(REPOSITORY, "latest") == [answers[2], answers[1]]
        assert await store.tagged(Repository("other.test", "team/app"), "latest") == []


async def test_tags_of_an_older_schema_are_migrated_without_accept(tmp_path: Path) -> None:

    class Older(TableStore):
        MIGRATIONS = ManifestStore.MIGRATIONS[:3]

    path, digest = tmp_path / "manifests.sqlite", digest_of(b"{}")
    async with Older(path):
        pass
    with closing(sqlite3.connect(path)) as file, file:
        file.execute("INSERT INTO manifest VALUES (?, 'a/b', '{}', 1, 2)", (digest,))
        for tag, named in (("1", digest), ("2", digest_of(b"never read"))):
            row = (REGISTRY, REPOSITORY.name, tag, named)
            file.execute("INSERT INTO tag VALUES (?, ?, ?, ?, 1)", row)
    async with ManifestStore(path) as store:
        known = TagResponse(digest=digest, media_type="a/b", accepts=frozenset())
        assert await store.tagged(REPOSITORY, "1") == [known]
        assert await store.tagged(REPOSITORY, "2") == []
