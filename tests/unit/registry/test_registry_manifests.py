"""What is remembered of manifests, for whom, and for how long."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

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
    StoredManifest,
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
    """A source that says what it is told to say."""

    def __init__(self) -> None:
        self.answer: Manifest | EagleError = ANSWER
        self.honest = False
        """Whether HEADs have no body, as over HTTP."""
        self.knows_head = True
        self.asked: list[ManifestQuery] = []
        self.changed: list[Repository] = []

    def repository_changed(self, repository: Repository) -> None:
        self.changed.append(repository)

    async def manifest(self, asked: ManifestQuery) -> Manifest:
        self.asked.append(asked)
        if isinstance(self.answer, EagleError):
            raise self.answer
        if asked.method == "HEAD" and not self.knows_head:
            raise Denied("no HEAD here", status=405, code="UNSUPPORTED")
        if asked.method == "HEAD" and self.honest:
            return replace(self.answer, body=b"")
        return self.answer


class Scene:
    """Manifests before a registry, and the time."""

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
def scene(store: ManifestStore) -> Scene:
    """A seeder's: it remembers tags for a moment."""
    return Scene(store)


async def test_a_tag_is_asked_for_once_in_its_time(scene: Scene) -> None:
    """With its age told; then again."""
    await scene.get(TAG)
    scene.now += 4
    assert (await scene.get(TAG)).age_s == 4
    assert len(scene.registry.asked) == 1
    scene.now += 1
    assert (await scene.get(TAG)).age_s == 0
    assert len(scene.registry.asked) == 2


async def test_each_reader_and_form_is_a_question_of_its_own(scene: Scene) -> None:
    """Another reader, or other media types; the answer to a GET is good for a HEAD, too."""
    await scene.get(replace(TAG, accept=("a/b, c/d",)))
    await scene.get(replace(HEAD, accept=("c/d", "a/b;q=0.5")))
    assert len(scene.registry.asked) == 1
    await scene.get(TAG, ClientCredentials("Basic b"))
    await scene.get(replace(TAG, accept=("c/d",)))
    await scene.get(replace(TAG, reference=Tag("v2")))
    assert len(scene.registry.asked) == 4


async def test_what_is_in_the_store_costs_no_get(scene: Scene) -> None:
    """Registries that limit pulls count GETs: a HEAD tells whether a tag still names the same."""
    scene.registry.honest = True
    for _ in range(3):
        await scene.get(HEAD)
        assert (await scene.get(TAG)).body == BODY
        scene.now += 301  # past what is remembered of tags and rights
        assert (await scene.get(BY_DIGEST)).body == BODY
    assert [each.method for each in scene.registry.asked].count("GET") == 1
    newer = b"[]"
    scene.registry.answer = replace(ANSWER, digest=digest_of(newer), body=newer)
    scene.now += 5
    assert (await scene.get(TAG)).body == newer


async def test_a_refused_head_is_asked_again_as_a_get(scene: Scene) -> None:
    """Some registries know no HEAD, and only the answer to a GET tells why it is refused."""
    await scene.get(TAG)
    scene.now += 5
    scene.registry.knows_head = False
    assert (await scene.get(TAG)).body == BODY
    assert [each.method for each in scene.registry.asked] == ["GET", "HEAD", "GET"]


INDEX = replace(ANSWER, digest=digest_of(b"[1]"), media_type=OCI_INDEX, body=b"[1]")
IMAGE = replace(ANSWER, media_type=OCI_MANIFEST)
BOTH = replace(TAG, accept=(f"{OCI_MANIFEST}, {OCI_INDEX}",))
SINGLE = replace(TAG, accept=(OCI_MANIFEST,))


async def test_in_an_outage_a_tag_answers_what_is_accepted(scene: Scene) -> None:
    """One client's manifest for linux/amd64 is not the answer for one that takes an index."""
    for asked, answer in ((BOTH, INDEX), (SINGLE, IMAGE)):
        scene.registry.answer = answer
        await scene.get(asked)
    scene.registry.answer = Unavailable("down")
    scene.now += 5
    for asked, answer in ((BOTH, INDEX), (SINGLE, IMAGE), (replace(TAG, accept=()), INDEX)):
        assert (await scene.get(asked)).body == answer.body
        head = await scene.get(replace(asked, method="HEAD"))
        assert (head.digest, head.media_type) == (answer.digest, answer.media_type)


async def test_in_an_outage_the_wrong_manifest_is_no_answer(scene: Scene) -> None:
    """The registry's failure is, if the node knows only what others accept."""
    scene.registry.answer = IMAGE
    await scene.get(SINGLE)
    scene.registry.answer = Unavailable("down")
    scene.now += 5
    with pytest.raises(Unavailable, match="down"):
        await scene.get(BOTH)


async def test_a_reader_does_not_profit_from_anothers_yes(scene: Scene) -> None:
    """Neither by tag nor by digest, while the other's answer is remembered."""
    await scene.get(TAG, ClientCredentials("Basic a"))
    scene.registry.answer = Denied("no", status=403, code="DENIED")
    for asked in (TAG, BY_DIGEST, HEAD):
        with pytest.raises(Denied):
            await scene.get(asked, ClientCredentials("Basic b"))
        with pytest.raises(Denied):
            await scene.get(asked)
    assert (await scene.get(TAG, ClientCredentials("Basic a"))).body == BODY


async def test_who_may_read_a_manifest_knows_of_no_blob(scene: Scene) -> None:
    """Registries do not serve a manifest's digest as a blob: a HEAD has to be refused as a GET."""
    await scene.get(BY_DIGEST)
    blob = BlobRef(TAG.repository, DIGEST)
    assert scene.memory.get(blob, ANONYMOUS) is None
    assert await scene.memory.get_stale(blob, ANONYMOUS) is None


async def test_a_refusal_is_remembered_as_briefly(scene: Scene) -> None:
    """A tag that is not there yet may be there soon; a limit is no word on the tag."""
    scene.registry.answer = Denied("unknown", status=404, code="MANIFEST_UNKNOWN")
    for _ in range(3):
        with pytest.raises(Denied):
            await scene.get(TAG)
    assert len(scene.registry.asked) == 1
    scene.now += 5
    scene.registry.answer = Denied("wait", status=429, code="TOOMANYREQUESTS")
    for _ in range(2):
        with pytest.raises(Denied):
            await scene.get(TAG)
    assert len(scene.registry.asked) == 3


async def test_a_fresh_question_is_always_asked(scene: Scene) -> None:
    """And its answer is for those who ask later."""
    await scene.get(BY_DIGEST)
    await scene.get(replace(TAG, no_cache=True))
    await scene.get(replace(BY_DIGEST, no_cache=True))
    assert len(scene.registry.asked) == 3


async def test_what_was_pushed_here_is_asked_for_anew(scene: Scene) -> None:
    """Tags and digests alike, whatever is remembered; others come from memory."""
    for asked in (TAG, BY_DIGEST, HEAD):
        await scene.get(asked)
    scene.manifests.invalidate(TAG.repository, TAG.reference)
    scene.manifests.invalidate(TAG.repository, DIGEST)
    for asked in (TAG, BY_DIGEST):
        await scene.get(asked)
    assert len(scene.registry.asked) == 3
    assert scene.registry.changed == [TAG.repository] * 2


async def test_a_node_remembers_no_tags(store: ManifestStore) -> None:
    """Else they would be as old as the memories of node and seeder together."""
    scene = Scene(store, tag_ttl_s=0.0)
    await scene.get(TAG)
    await scene.get(TAG)
    assert len(scene.registry.asked) == 2


async def test_a_yes_ends_when_it_was_said_to(scene: Scene) -> None:
    """An answer that was a memory already counts for the rest of its time."""
    scene.registry.answer = replace(ANSWER, age_s=298.0)
    await scene.get(BY_DIGEST)
    assert (await scene.get(BY_DIGEST)).age_s == 298.0
    scene.now += 6
    await scene.get(BY_DIGEST)
    assert len(scene.registry.asked) == 2


async def test_while_the_registry_cannot_say_its_last_word_counts(scene: Scene) -> None:
    """Within the limit, for those to whom it was said; the manifest comes from the store."""
    await scene.get(TAG, ClientCredentials("Basic a"))
    for trouble in (Unavailable("down"), Denied("wait", status=429, code="X")):
        scene.registry.answer = trouble
        scene.now += 400
        for asked in (TAG, BY_DIGEST, HEAD):
            answer = await scene.get(asked, ClientCredentials("Basic a"))
            assert (answer.body, answer.stale, answer.source) == (BODY, True, "cache")
            assert answer.rate_limited == isinstance(trouble, Denied)
            with pytest.raises(type(trouble)):
                await scene.get(asked, ClientCredentials("Basic b"))
    scene.now += 3600
    with pytest.raises(Denied):
        await scene.get(TAG, ClientCredentials("Basic a"))


async def test_an_old_word_from_elsewhere_is_no_news(scene: Scene) -> None:
    """It is kept with its age, and asked for again."""
    scene.registry.answer = replace(ANSWER, age_s=3000.0, stale=True)
    assert (await scene.get(TAG)).stale
    assert (await scene.get(TAG)).stale
    assert len(scene.registry.asked) == 2
    scene.registry.answer = Unavailable("down")
    scene.now += 500
    assert (await scene.get(TAG)).age_s == 3500
    scene.now += 500
    with pytest.raises(Unavailable):
        await scene.get(TAG)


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
async def test_a_seeder_is_not_believed(
    scene: Scene, asked: ManifestQuery, answer: Manifest, error: type[EagleError]
) -> None:
    """Bytes have the digest that they are said to have, or go no further."""
    scene.registry.answer = answer
    with pytest.raises(error):
        await scene.get(asked)
    scene.registry.answer = Unavailable("down")
    with pytest.raises(Unavailable):
        await scene.get(asked)


async def test_a_registry_opens_only_what_it_has_sent(scene: Scene, store: ManifestStore) -> None:
    """One that answers a HEAD with another's digest does not get that one's manifest."""
    await scene.get(TAG, ClientCredentials("Basic a"))
    other = Repository("other.test", "any")
    scene.registry.answer = replace(ANSWER, body=b"")
    await scene.get(replace(HEAD, repository=other, reference=DIGEST))
    with pytest.raises(Unavailable, match="empty response"):
        await scene.get(replace(BY_DIGEST, repository=other))
    scene.registry.answer = ANSWER
    assert (await scene.get(replace(BY_DIGEST, repository=other))).body == BODY
    scene.registry.answer = Unavailable("down")
    assert (await scene.get(replace(BY_DIGEST, repository=other))).body == BODY


@pytest.mark.parametrize("status", [401, 403, 404])
@pytest.mark.parametrize("refused", [TAG, BY_DIGEST])
async def test_a_refusal_voids_what_was_permitted(
    scene: Scene, refused: ManifestQuery, status: int
) -> None:
    """By tag and by digest, also once the registry is down; others keep what they had."""
    for reader in ("Basic a", "Basic b"):
        await scene.get(TAG, ClientCredentials(reader))
    scene.registry.answer = Denied("no", status=status, code="DENIED")
    scene.now += 301
    with pytest.raises(Denied):
        await scene.get(refused, ClientCredentials("Basic a"))
    scene.registry.answer = Unavailable("down")
    scene.now += 11
    for asked in (TAG, BY_DIGEST):
        with pytest.raises(Unavailable):
            await scene.get(asked, ClientCredentials("Basic a"))
        assert (await scene.get(asked, ClientCredentials("Basic b"))).stale


async def test_an_answer_that_proves_nothing_opens_nothing_that_is_kept(scene: Scene) -> None:
    """A node without a cluster key may name a private manifest's digest for any tag."""
    await scene.get(BY_DIGEST, ClientCredentials("Basic a"))
    scene.registry.answer = replace(ANSWER, body=b"", authorizes=False)
    assert (await scene.get(HEAD)).digest == DIGEST
    scene.registry.answer = Denied("no", status=401, code="UNAUTHORIZED")
    with pytest.raises(Denied):
        await scene.get(BY_DIGEST)


MIB = 1 << 20
REGISTRY = "registry.test"
REPOSITORY = Repository(REGISTRY, "team/app")


def _manifest(number: int, size: int) -> StoredManifest:
    body = str(number).encode().ljust(size)
    return StoredManifest(digest=digest_of(body), media_type="a/b", body=body)


async def test_manifests_take_so_many_bytes_and_no_more(tmp_path: Path) -> None:
    """The least recently used go; one that is larger than all that may be kept is not kept."""
    path, sizes = tmp_path / "manifests.sqlite", list[int]()
    async with ManifestStore(path, max_bytes=4 * MIB) as store:
        store.on_size.append(sizes.append)
        first = _manifest(0, MIB)
        await store.put(first, REGISTRY)
        for number in range(1, 40):
            await store.put(_manifest(number, MIB), REGISTRY)
            assert await store.get(first.digest, REGISTRY) == first
        assert await store.get(_manifest(1, MIB).digest, REGISTRY) is None
        assert max(sizes) == sizes[-1] == 4 * MIB
        await store.put(_manifest(99, 5 * MIB), REGISTRY)
        assert await store.get(_manifest(99, 5 * MIB).digest, REGISTRY) is None
    assert path.stat().st_size < 8 * MIB


def test_manifests_share_the_limit_of_the_cache() -> None:
    """A sixteenth of it, but room for a few large ones; without a limit 256 MiB."""
    limits = (0, 10 * MIB, 50 * MIB, 1024 * MIB, 1 << 50)
    assert [manifest_bytes(limit) // MIB for limit in limits] == [256, 10, 16, 64, 256]


async def test_the_store_keeps_manifests_and_tags_over_a_restart(tmp_path: Path) -> None:
    """Of a tag, the last answer to each kind of client; the latest comes first."""
    path, stored = tmp_path / "manifests.sqlite", _manifest(0, 9)
    answers = [
        TagResponse(digest=digest_of(each), media_type="a/b", accepts=frozenset(accepts))
        for each, accepts in ((b"older", ["a/b", "c/d"]), (b"x", ["a/b"]), (b"y", ["c/d", "a/b"]))
    ]
    async with ManifestStore(path) as store:
        assert await store.get(stored.digest, REGISTRY) is None
        assert await store.tagged(REPOSITORY, "latest") == []
        await store.put(stored, REGISTRY)
        await store.put(stored, REGISTRY)
        for answer in answers:
            await store.tag(REPOSITORY, "latest", answer)
    async with ManifestStore(path) as store:
        assert await store.get(stored.digest, REGISTRY) == stored
        assert await store.get(stored.digest, "other.test") is None
        assert await store.tagged(REPOSITORY, "latest") == [answers[2], answers[1]]
        assert await store.tagged(Repository("other.test", "team/app"), "latest") == []


async def test_tags_of_an_older_version_are_kept(tmp_path: Path) -> None:
    """It did not note what a client accepts, so its answers are nobody's for certain."""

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
