"""The manifest cache and its store."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable
from eagle_node.common.sqlite import Database
from eagle_node.common.values import digest_of
from eagle_node.registry.authorization import AuthorizationCache, ManifestQuery
from eagle_node.registry.authorization_store import AuthorizationStore
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.manifests import (
    ManifestCache,
    ManifestStore,
    Query,
    TagResponse,
    manifest_bytes,
)
from eagle_node.registry.names import BlobRef, Repository, Tag
from eagle_node.registry.responses import (
    DOCKER_LIST,
    OCI_INDEX,
    OCI_MANIFEST,
    BlobPermission,
    Manifest,
)
from tests.support import MIB
from tests.unit.registry.source import ALICE, BOB, CONFIG, DOWN, MANIFEST, Source, denied, outcome

REGISTRY = "r.test"
REPOSITORY = Repository(REGISTRY, "app")
DIGEST = digest_of(MANIFEST.body)
TAG = ManifestQuery(REPOSITORY, Tag("v1"), "GET")
HEAD, BY_DIGEST = replace(TAG, method="HEAD"), replace(TAG, reference=DIGEST)
IMAGE = replace(MANIFEST, media_type=OCI_MANIFEST)
INDEX = replace(MANIFEST, digest=digest_of(b"[]"), media_type=OCI_INDEX, body=b"[]")
BOTH = replace(TAG, accept=(f"{OCI_MANIFEST}, {OCI_INDEX}",))
SINGLE = replace(TAG, accept=(OCI_MANIFEST,))


class Setup(Source):
    """A seeder's cache before its source: tags last 5 s, permissions 300 s."""

    def __init__(self, store: ManifestStore, ttl_s: float = 5.0) -> None:
        super().__init__()
        self.store = store
        self.authorizations = AuthorizationCache(self, CONFIG, clock=self.clock)
        self.cache = ManifestCache(self.authorizations, store, tag_ttl_s=ttl_s, clock=self.clock)

    async def get(self, query: ManifestQuery, reader: Credentials = ALICE) -> Manifest:
        return await self.cache.get(replace(query, credentials=reader))

    async def outcomes(self, *queries: ManifestQuery, by: Credentials = ALICE) -> set[str | int]:
        return {await outcome(self.get(query, by)) for query in queries}


@pytest.fixture
async def env() -> AsyncIterator[Setup]:
    async with ManifestStore(None) as store:
        yield Setup(store)


async def test_a_tag_is_cached_for_its_ttl_and_reports_its_age(env: Setup) -> None:
    for pause_s, age_s, requests in ((0, 0, 1), (4, 4, 1), (1, 0, 2)):
        env.now += pause_s
        assert ((await env.get(TAG)).age_s, len(env.methods)) == (age_s, requests)


async def test_tags_are_cached_per_credentials_and_accept(env: Setup) -> None:
    """A cached GET also serves a HEAD."""
    await env.get(replace(TAG, accept=("a/b, c/d",)))
    await env.get(replace(HEAD, accept=("c/d", "a/b;q=0.5")))
    assert len(env.methods) == 1
    await env.get(replace(TAG, accept=("a/b, c/d",)), BOB)
    await env.outcomes(replace(TAG, accept=("c/d",)), replace(TAG, reference=Tag("v2")))
    assert len(env.methods) == 4


async def test_a_stored_manifest_is_revalidated_with_head(env: Setup) -> None:
    """Pull limits count only GETs."""
    for _ in range(3):
        await env.get(HEAD)
        assert (await env.get(TAG)).body == MANIFEST.body
        env.now += 301
        assert (await env.get(BY_DIGEST)).body == MANIFEST.body
    assert env.methods.count("GET") == 1
    env.response = INDEX
    assert (await env.get(TAG)).body == INDEX.body


async def test_a_manifest_that_was_stored_with_a_wrong_type_is_fetched_again(env: Setup) -> None:
    env.response = replace(IMAGE, media_type="text/plain")
    await env.get(TAG)
    env.response = IMAGE
    for query in (TAG, BY_DIGEST, TAG):
        env.now += 5
        await env.get(HEAD)  # as a host asks its seeder
        assert (await env.get(query)).media_type == OCI_MANIFEST
    assert env.methods.count("GET") == 2


async def test_a_denied_head_is_repeated_as_get(env: Setup) -> None:
    """Some registries do not support HEAD, and only a GET returns the reason."""
    await env.get(TAG)
    env.knows_head, env.now = False, env.now + 5
    assert (await env.get(TAG)).body == MANIFEST.body
    assert env.methods == ["GET", "HEAD", "GET"]


async def test_a_stale_tag_matches_the_clients_accept_header(env: Setup) -> None:
    for query, response in ((BOTH, INDEX), (SINGLE, IMAGE)):
        env.response = response
        await env.get(query)
    env.error, env.now = DOWN, env.now + 5
    for query, expected in ((BOTH, INDEX), (SINGLE, IMAGE), (TAG, INDEX)):
        assert (await env.get(query)).body == expected.body
        head = await env.get(replace(query, method="HEAD"))
        assert (head.digest, head.media_type) == (expected.digest, expected.media_type)
    assert await env.outcomes(replace(TAG, accept=(OCI_MANIFEST, DOCKER_LIST))) == {"down"}


async def test_a_permission_does_not_apply_to_another_client(env: Setup) -> None:
    await env.get(TAG)
    env.error = denied(403)
    for other in (BOB, TAG.credentials):
        assert await env.outcomes(TAG, BY_DIGEST, HEAD, by=other) == {403}
    assert (await env.get(TAG)).body == MANIFEST.body


async def test_a_manifest_permission_does_not_apply_to_a_blob_with_its_digest(env: Setup) -> None:
    await env.get(BY_DIGEST)
    assert env.authorizations.get(BlobRef(REPOSITORY, DIGEST), ALICE) is None
    assert await env.authorizations.get_stale(BlobRef(REPOSITORY, DIGEST), ALICE) is None


async def test_a_denial_is_cached_for_the_tag_ttl_but_a_rate_limit_is_not(env: Setup) -> None:
    for status, requests in ((404, 1), (429, 4)):
        env.error = denied(status)
        assert (await env.outcomes(TAG, TAG, TAG), len(env.methods)) == ({status}, requests)
        env.now += 5


async def test_no_cache_bypasses_the_cache(env: Setup) -> None:
    await env.outcomes(TAG, replace(TAG, no_cache=True), replace(BY_DIGEST, no_cache=True))
    assert len(env.methods) == 3


async def test_a_pushed_tag_or_digest_bypasses_the_cache(env: Setup) -> None:
    await env.outcomes(TAG, BY_DIGEST, HEAD)
    for query in (TAG, BY_DIGEST):
        env.cache.invalidate(REPOSITORY, query.reference)
        await env.get(query)
    assert (len(env.methods), env.changed) == (3, [REPOSITORY] * 2)


async def test_without_a_ttl_tags_are_not_cached(env: Setup) -> None:
    """Only seeders have one. Otherwise the TTLs of node and seeder would add up."""
    node = Setup(env.store, ttl_s=0.0)
    await node.outcomes(TAG, TAG)
    assert len(node.methods) == 2


async def test_a_forwarded_permission_retains_its_age(env: Setup) -> None:
    env.response = replace(MANIFEST, age_s=298.0)
    for pause_s, requests in ((0, 1), (0, 1), (6, 2)):
        env.now += pause_s
        assert ((await env.get(BY_DIGEST)).age_s, len(env.methods)) == (298.0, requests)


@pytest.mark.parametrize(("error", "refusal"), [(DOWN, "down"), (denied(429), 429)])
async def test_authorized_clients_get_a_stale_manifest_up_to_the_limit(
    env: Setup, error: EagleError, refusal: object
) -> None:
    await env.get(TAG)
    env.error, env.now = error, env.now + 400
    stale = replace(MANIFEST, age_s=400, stale=True, rate_limited=refusal == 429, source="cache")
    assert {await env.get(query) for query in (TAG, BY_DIGEST, HEAD)} == {stale}
    assert await env.outcomes(TAG, BY_DIGEST, HEAD, by=BOB) == {refusal}
    env.now += 3200
    assert await env.outcomes(TAG) == {refusal}


async def test_a_stale_response_from_a_seeder_is_requested_again(env: Setup) -> None:
    env.response = replace(MANIFEST, age_s=3000.0, stale=True)
    assert (await env.outcomes(TAG, TAG), len(env.methods)) == ({"stale"}, 2)
    env.error, env.now = DOWN, env.now + 500
    assert (await env.get(TAG)).age_s == 3500
    env.now += 500
    assert await env.outcomes(TAG) == {"down"}


@pytest.mark.parametrize(
    ("query", "response", "error"),
    [
        (BY_DIGEST, replace(MANIFEST, body=b"other"), DigestMismatch),
        (BY_DIGEST, INDEX, DigestMismatch),
        (TAG, replace(MANIFEST, body=b"other"), DigestMismatch),
        (TAG, replace(MANIFEST, body=b""), Unavailable),
        (replace(BY_DIGEST, method="HEAD"), INDEX, DigestMismatch),
    ],
)
async def test_a_seeders_manifest_is_verified_before_it_is_stored(
    env: Setup, query: ManifestQuery, response: Manifest, error: type[EagleError]
) -> None:
    env.response = response
    with pytest.raises(error):
        await env.get(query)
    env.error = DOWN
    assert await env.outcomes(query) == {"down"}


async def test_a_registry_authorizes_only_manifests_that_it_has_sent(env: Setup) -> None:
    await env.get(TAG, BOB)
    query = replace(BY_DIGEST, repository=Repository("other.test", "any"))
    env.response = replace(MANIFEST, body=b"")
    await env.get(replace(query, method="HEAD"))
    with pytest.raises(Unavailable, match="empty response"):
        await env.get(query)
    env.response = MANIFEST
    assert (await env.get(query)).body == MANIFEST.body
    env.error = DOWN
    assert (await env.get(query)).body == MANIFEST.body


@pytest.mark.parametrize("status", [401, 403, 404])
@pytest.mark.parametrize("refused", [TAG, BY_DIGEST])
async def test_a_denial_revokes_the_clients_permissions_by_tag_and_digest(
    env: Setup, refused: ManifestQuery, status: int
) -> None:
    for reader in (ALICE, BOB):
        await env.get(TAG, reader)
    env.error, env.now = denied(status), env.now + 301
    assert await env.outcomes(refused) == {status}
    env.error, env.now = DOWN, env.now + 11
    assert await env.outcomes(TAG, BY_DIGEST) == {"down"}
    assert await env.outcomes(TAG, BY_DIGEST, by=BOB) == {"stale"}


@pytest.mark.parametrize(("status", "left"), [(401, "down"), (403, "stale"), (404, "stale")])
async def test_a_forbidden_signature_leaves_the_permission_for_its_image(
    env: Setup, status: int, left: str
) -> None:
    signature = replace(TAG, reference=Tag(f"{DIGEST.replace(':', '-')}.sig"), credentials=ALICE)
    await env.get(TAG)
    env.error = denied(status)
    assert await env.outcomes(signature) == {status}
    env.error, env.now = DOWN, env.now + 11
    assert await env.outcomes(TAG) == {left}
    for reader, expected in ((ALICE, 404 if status == 404 else "down"), (BOB, "down")):
        query = replace(signature, credentials=reader)
        assert await outcome(env.cache.or_absent(query, env.cache.get(query))) == expected


async def test_a_deleted_tag_is_revoked_for_every_accept_header(env: Setup) -> None:
    env.response = INDEX
    await env.get(BOTH)
    env.error, env.now = denied(404), env.now + 5
    assert await env.outcomes(SINGLE) == {404}
    env.error = DOWN
    assert await env.outcomes(BOTH) == {"down"}


@pytest.mark.parametrize(
    ("name", "expected"), [("v1", "down"), (f"{DIGEST.replace(':', '-')}.sig", 404)]
)
async def test_a_pull_by_digest_does_not_bring_a_deleted_tag_back(
    env: Setup, name: str, expected: str | int
) -> None:
    """Only a new answer for the tag does."""
    tag = replace(TAG, reference=Tag(name), credentials=ALICE)
    await env.get(tag)
    env.error = denied(404)
    env.now += 5
    assert await env.outcomes(tag) == {404}
    for pulled, in_outage in ((BY_DIGEST, expected), (tag, "stale")):
        env.error = None
        env.now += 11
        await env.get(pulled)
        env.error = DOWN
        env.now += 11
        assert await outcome(env.cache.or_absent(tag, env.cache.get(tag))) == in_outage


async def test_the_store_evicts_by_lru_and_skips_oversized_manifests(tmp_path: Path) -> None:
    path, sizes = tmp_path / "manifests.sqlite", list[int]()
    bodies = [*(b"%d" % number + bytes(MIB - 2) for number in range(10, 50)), bytes(5 * MIB)]
    digests = list(map(digest_of, bodies))
    async with ManifestStore(path, max_bytes=lambda: 4 * MIB) as store:
        store.on_size.append(sizes.append)
        for digest, body in zip(digests, bodies, strict=True):
            await store.put(replace(MANIFEST, digest=digest, body=body), REGISTRY)
            assert await store.get(digests[0], REGISTRY) is not None
        assert [await store.get(digests[index], REGISTRY) for index in (1, -1)] == [None, None]
        assert max(sizes) == sizes[-1] == 4 * MIB
    assert path.stat().st_size < 8 * MIB


async def test_clients_cannot_fill_the_disk_with_long_accept_headers(tmp_path: Path) -> None:
    path = tmp_path / "manifests.sqlite"
    async with ManifestStore(path) as store:
        for number in range(300):
            accepts = frozenset(f"{number}/{part}{'x' * 240}" for part in range(32))
            await store.tag(REPOSITORY, "latest", TagResponse(DIGEST, "", accepts))
        newest, *_ = await store.tagged(REPOSITORY, "latest")
        assert newest.accepts == accepts
        query = "SELECT max(used) FROM tag_answer"
        (counted,) = await store.read(lambda db: db.execute(query).fetchone())
        assert counted == 300 * 16, "each counts as 16 tags"
    assert path.stat().st_size < MIB


async def test_a_put_takes_no_more_steps_in_a_store_with_many_manifests() -> None:
    steps: list[None] = []
    counts = []
    async with ManifestStore(None) as store:
        await store.read(lambda db: db.set_progress_handler(lambda: steps.append(None), 1))
        for body in (b"%d" % number for number in range(200)):
            steps.clear()
            await store.put(replace(MANIFEST, digest=digest_of(body), body=body), REGISTRY)
            counts.append(len(steps))
    assert counts[-1] <= counts[1]


async def test_the_total_size_follows_repeats_restarts_and_withdrawals(tmp_path: Path) -> None:
    sizes: list[int] = []
    for body in (b"first", b"second"):
        manifest = replace(MANIFEST, digest=digest_of(body), body=body)
        async with ManifestStore(tmp_path / "manifests.sqlite") as store:
            store.on_size.append(sizes.append)
            await store.put(manifest, REGISTRY)
            await store.put(manifest, REGISTRY)
            await store.forget()
            await store.put(manifest, REGISTRY)
    assert sizes == [5, 5, 5, 11, 11, 6]


def test_manifests_share_the_limit_of_the_cache() -> None:
    """They get a sixteenth of it, within a minimum and 256 MiB."""
    limits = (0, 10 * MIB, 50 * MIB, 1024 * MIB, 1 << 50)
    assert [manifest_bytes(limit) // MIB for limit in limits] == [256, 10, 16, 64, 256]


async def test_the_store_keeps_manifests_and_tags_over_a_restart(tmp_path: Path) -> None:
    """A tag has one response per ``Accept``, newest first."""
    path, stored = tmp_path / "manifests.sqlite", replace(MANIFEST, source="cache")
    answers = [
        TagResponse(digest_of(each), "a/b", frozenset(accepts))
        for each, accepts in ((b"older", ["a/b", "c/d"]), (b"x", ["a/b"]), (b"y", ["c/d", "a/b"]))
    ]
    async with ManifestStore(path) as store:
        assert await store.get(DIGEST, REGISTRY) is None
        assert await store.tagged(REPOSITORY, "latest") == []
        await store.put(stored, REGISTRY)
        await store.put(stored, REGISTRY)
        for answer in answers:
            await store.tag(REPOSITORY, "latest", answer)
    async with ManifestStore(path) as store:
        assert await store.get(DIGEST, REGISTRY) == stored
        assert await store.get(DIGEST, "other.test") is None
        assert await store.tagged(REPOSITORY, "latest") == [answers[2], answers[1]]
        assert await store.tagged(Repository("other.test", "app"), "latest") == []


async def test_the_tables_of_an_older_schema_are_replaced(tmp_path: Path) -> None:
    async with Database(path := tmp_path / "m.sqlite", [["CREATE TABLE manifest (digest)"]]):
        pass
    async with ManifestStore(path) as store:
        await store.put(MANIFEST, REGISTRY)
        assert await store.get(DIGEST, REGISTRY) is not None


class BehindSeeder(Setup):
    """The registry is down, and a seeder has not heard of this node's denials."""

    def __init__(self, store: ManifestStore, permissions: AuthorizationStore | None) -> None:
        super().__init__(store)
        self.authorizations = AuthorizationCache(self, CONFIG, permissions, clock=self.clock)
        self.cache = ManifestCache(self.authorizations, store, clock=self.clock)

    def begin_outage(self, age_s: float) -> None:
        self.error = None
        self.response = replace(MANIFEST, age_s=age_s, stale=True)
        self.permission = BlobPermission(age_s=age_s, stale=True)

    async def check_at_origin(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        raise DOWN

    async def fetch_at_origin(self, query: Query) -> Manifest:
        raise DOWN


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("status", [401, 403, 404])
async def test_only_a_newer_answer_of_a_seeder_undoes_a_denial(
    tmp_path: Path, status: int, is_restarted: bool
) -> None:
    blob = BlobRef(REPOSITORY, digest_of(b"layer"))
    async with ManifestStore(None) as store, AsyncExitStack() as process:

        async def start() -> BehindSeeder:
            await process.aclose()
            permissions = AuthorizationStore(tmp_path, CONFIG.stale_if_error, lambda: node.now)
            return BehindSeeder(store, await process.enter_async_context(permissions))

        node = BehindSeeder(store, None)  # the clock of the first start
        node = await start()
        await node.get(TAG)
        node.now += 100
        node.error = denied(status)
        assert await node.outcomes(TAG) == {status}
        if is_restarted:
            node = await start()
        node.now = 1200.0
        node.begin_outage(age_s=150)
        assert await node.outcomes(TAG, HEAD) == {"down"}
        of_repository = "stale" if status == 404 else "down"
        assert await node.outcomes(BY_DIGEST) == {of_repository}
        assert await outcome(node.authorizations.check(blob, ALICE)) == of_repository
        assert await node.outcomes(TAG, by=BOB) == {"stale"}
        node.begin_outage(age_s=50)
        assert await node.outcomes(TAG) == {"stale"}


async def test_a_clients_own_404_ends_a_tag_that_was_public(env: Setup) -> None:
    await env.get(TAG, ANONYMOUS)
    env.error, env.now = denied(404), env.now + 10
    assert await env.outcomes(TAG) == {404}
    env.error, env.now = DOWN, env.now + 10
    assert await env.outcomes(TAG) == {"down"}


async def test_a_long_ttl_of_tags_does_not_hide_a_push() -> None:
    async with ManifestStore(None) as store:
        env = Setup(store, ttl_s=3600)
        env.error = denied(404)
        assert await env.outcomes(TAG) == {404}
        env.error, env.now = None, env.now + CONFIG.denial_ttl
        assert await env.outcomes(TAG) == {"fresh"}


@pytest.mark.parametrize(
    ("first", "second_age_s", "asked"),
    [
        (replace(MANIFEST, age_s=2), 0, ["seeder", "seeder without its cache"]),
        (replace(MANIFEST, age_s=2), 2, ["seeder", "seeder without its cache", "origin"]),
        (replace(MANIFEST, age_s=2, stale=True), 0, ["seeder", "origin"]),
    ],
    ids=["cached", "a seeder of release 0.3.0", "stale"],
)
async def test_a_seeders_answer_from_before_a_denial_is_asked_for_again(
    env: Setup, first: Manifest, second_age_s: float, asked: list[str]
) -> None:
    """The registry's mirrors may answer that too: the registry may refuse all nodes."""

    class Seeder(Setup):
        async def manifest(self, query: ManifestQuery) -> Manifest:
            if query.reference == "mistyped":
                raise denied(401)
            assert query.accepts_mirror == query.no_cache
            self.methods.append("seeder without its cache" if query.no_cache else "seeder")
            return replace(MANIFEST, age_s=second_age_s) if query.no_cache else first

        async def fetch_at_origin(self, query: Query) -> Manifest:
            self.methods.append("origin")
            return MANIFEST

    env = Seeder(env.store)
    assert await env.outcomes(replace(TAG, reference=Tag("mistyped"))) == {401}
    assert (await env.get(TAG)).body == MANIFEST.body
    assert env.methods == asked
