"""Who may read what, and for how long the origin's decision counts."""

from __future__ import annotations

import asyncio
from dataclasses import replace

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
    """An origin in memory: answers what it is told to, and counts."""

    def __init__(self) -> None:
        self.answer: BlobPermission | EagleError = BlobPermission(size=4)
        self.own = False
        self.asked: list[tuple[BlobRef, Credentials]] = []
        self.reached = asyncio.Event()
        self.open = asyncio.Event()
        self.open.set()

    async def effective_credentials(self, _: str, credentials: Credentials) -> Credentials:
        """As told, this node has credentials of its own, or not."""
        return ANONYMOUS if credentials == NODE_CREDENTIALS and not self.own else credentials

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """What `answer` says, once `open`."""
        self.asked.append((blob, credentials))
        self.reached.set()
        await self.open.wait()
        if isinstance(self.answer, EagleError):
            raise self.answer
        return self.answer


class Scene:
    """A service with its origin, and the time."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.origin = Origin()
        self.memory = AuthorizationMemory(300.0, 10.0, 3600.0, lambda: self.now, limit=8)
        self.access = AuthorizationCache(self.origin, self.memory)


@pytest.fixture
def scene() -> Scene:
    """Fresh, with an origin that permits everything."""
    return Scene()


def no(status: int) -> Denied:
    """A refusal."""
    return Denied(f"answered {status}", status=status, code="X", challenge="Basic", retry_after="1")


async def test_a_yes_is_remembered_for_its_time(scene: Scene) -> None:
    """Asked once per five minutes, not once per request."""
    for _ in range(3):
        assert await scene.access.check(BLOB, NODE_CREDENTIALS) == BlobPermission(size=4)
    scene.now += 299.9
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    assert len(scene.origin.asked) == 1
    scene.now += 0.1
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    assert len(scene.origin.asked) == 2


async def test_a_word_is_for_one_reader_and_one_repository(scene: Scene) -> None:
    """Another token, no token, or another repository is another question."""
    scene.origin.own = True
    for blob in (BLOB, SAME_BLOB_ELSEWHERE):
        for authorization in (None, "", "this node", "anybody", "Bearer b"):
            await scene.access.check(blob, client_credentials(authorization))
    assert len(scene.origin.asked) == 10


async def test_a_yes_to_a_signed_url_is_for_its_signature(scene: Scene) -> None:
    """Nobody has it who shows no signature, or another one; while the origin is down as well."""
    await scene.access.check(SIGNED, ANONYMOUS)
    scene.origin.answer = no(403)
    for other in (UNSIGNED, SIGNED_ANEW):
        with pytest.raises(Denied):
            await scene.access.check(other, ANONYMOUS)
    scene.origin.answer = DOWN
    scene.now += 301
    assert (await scene.access.check(SIGNED, ANONYMOUS)).stale
    for other in (UNSIGNED, SIGNED_ANEW):
        with pytest.raises(Unavailable):
            await scene.access.check(other, ANONYMOUS)


async def test_a_yes_to_a_url_is_none_to_the_repository_that_is_named_with_it(scene: Scene) -> None:
    """Another node names both, and may name any: the origin was asked for the URL."""
    await scene.access.check(replace(BLOB, url_path="/of/anybody"), ANONYMOUS)
    scene.origin.answer = no(403)
    for other in (BLOB, replace(BLOB, url_path="/private")):
        with pytest.raises(Denied):
            await scene.access.check(other, ANONYMOUS)


async def test_a_no_to_an_unsigned_url_is_not_for_a_signed_one(scene: Scene) -> None:
    """A signature is asked for, whatever was said to who had none."""
    scene.origin.answer = no(403)
    with pytest.raises(Denied):
        await scene.access.check(UNSIGNED, ANONYMOUS)
    scene.origin.answer = BlobPermission(size=4)
    assert await scene.access.check(SIGNED, ANONYMOUS) == BlobPermission(size=4)


@pytest.mark.parametrize("status", [401, 403, 404])
async def test_a_no_is_remembered_for_a_short_time(scene: Scene, status: int) -> None:
    """With everything that the client needs to do better; then the origin is asked again."""
    scene.origin.answer = no(status)
    for _ in range(3):
        with pytest.raises(Denied) as caught:
            await scene.access.check(BLOB, NODE_CREDENTIALS)
        assert (caught.value.status, caught.value.challenge) == (status, "Basic")
    assert len(scene.origin.asked) == 1
    scene.now += 10
    scene.origin.answer = BlobPermission(size=None)
    assert await scene.access.check(BLOB, NODE_CREDENTIALS) == BlobPermission(size=None)


@pytest.mark.parametrize("trouble", [DOWN, no(429)])
async def test_while_the_origin_cannot_say_its_last_yes_counts(
    scene: Scene, trouble: EagleError
) -> None:
    """Up to the stale limit, and it is marked; then the trouble is the answer."""
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    scene.origin.answer = trouble
    scene.now += 301
    limited = isinstance(trouble, Denied)
    grant = await scene.access.check(BLOB, NODE_CREDENTIALS)
    assert grant == BlobPermission(size=4, age_s=301.0, stale=True, rate_limited=limited)
    scene.now += 3299
    with pytest.raises(type(trouble)):
        await scene.access.check(BLOB, NODE_CREDENTIALS)


async def test_nobody_gets_a_stale_grant_on_anothers_yes(scene: Scene) -> None:
    """An origin that is down opens nothing."""
    await scene.access.check(BLOB, ClientCredentials("Bearer a"))
    scene.origin.answer = DOWN
    with pytest.raises(Unavailable):
        await scene.access.check(BLOB, ClientCredentials("Bearer b"))


async def test_what_anybody_could_read_is_everybodys_while_the_origin_is_down(
    scene: Scene,
) -> None:
    """Who shows credentials could have shown none."""
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    scene.origin.answer = DOWN
    assert (await scene.access.check(BLOB, ClientCredentials("Bearer b"))).stale


async def test_what_a_node_may_read_itself_is_nobody_elses_while_the_origin_is_down(
    scene: Scene,
) -> None:
    """A reader who shows nothing has this node's own credentials; others, and strangers, have not.

    A reader on another node who shows nothing is anybody.
    """
    scene.origin.own = True
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    scene.origin.answer = DOWN
    scene.now += 301
    assert (await scene.access.check(BLOB, NODE_CREDENTIALS)).stale
    for other in (ANONYMOUS, ClientCredentials("Bearer b")):
        with pytest.raises(Unavailable):
            await scene.access.check(BLOB, other)


async def test_a_word_from_elsewhere_counts_from_when_it_was_said(scene: Scene) -> None:
    """However many hands it has gone through, a yes ends after the same time."""
    scene.origin.answer = BlobPermission(size=4, age_s=299.0)
    assert (await scene.access.check(BLOB, NODE_CREDENTIALS)).age_s == 299.0
    scene.now += 2
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    assert len(scene.origin.asked) == 2


async def test_a_fetch_by_way_of_another_node_rests_on_an_older_word(scene: Scene) -> None:
    """The yes ends when it would have ended there, and an old one counts in outages only."""
    for age_s, fresh in ((299.0, True), (3000.0, False)):
        reader = ClientCredentials(f"Bearer {age_s}")
        scene.access.put_allowed(BLOB, reader, age_s=age_s)
        scene.origin.answer = DOWN
        grant = await scene.access.check(BLOB, reader)
        assert (grant.age_s, grant.stale) == (age_s, not fresh)
        scene.now += 3600 - age_s
        with pytest.raises(Unavailable):
            await scene.access.check(BLOB, reader)


async def test_a_no_ends_the_yes_for_good(scene: Scene) -> None:
    """Rights that were taken away do not come back when the origin goes down."""
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    scene.now += 301
    scene.origin.answer = no(403)
    with pytest.raises(Denied):
        await scene.access.check(BLOB, NODE_CREDENTIALS)
    scene.now += 11
    scene.origin.answer = DOWN
    with pytest.raises(Unavailable):
        await scene.access.check(BLOB, NODE_CREDENTIALS)


async def test_a_fault_is_not_remembered(scene: Scene) -> None:
    """The next request asks again: rate limits and outages say nothing about rights."""
    for trouble in (DOWN, no(429), no(416)):
        scene.origin.answer = trouble
        with pytest.raises(type(trouble)):
            await scene.access.check(BLOB, NODE_CREDENTIALS)
    scene.origin.answer = BlobPermission(size=4)
    assert await scene.access.check(BLOB, NODE_CREDENTIALS) == BlobPermission(size=4)


async def test_a_successful_fetch_is_a_yes(scene: Scene) -> None:
    """No question after the origin has just delivered; a size that was known stays."""
    scene.access.put_allowed(BLOB, ClientCredentials("Bearer a"), size=7)
    scene.access.put_allowed(BLOB, ClientCredentials("Bearer a"))
    assert await scene.access.check(BLOB, ClientCredentials("Bearer a")) == BlobPermission(size=7)
    assert scene.origin.asked == []


async def test_many_who_ask_at_once_are_one_question(scene: Scene) -> None:
    """A wave on one host costs the origin one request."""
    scene.origin.open.clear()
    async with asyncio.TaskGroup() as group:
        checks = [group.create_task(scene.access.check(BLOB, NODE_CREDENTIALS)) for _ in range(5)]
        await scene.origin.reached.wait()
        scene.origin.open.set()
    assert {check.result() for check in checks} == {BlobPermission(size=4)}
    assert len(scene.origin.asked) == 1


async def test_the_memory_is_bounded(scene: Scene) -> None:
    """The least recently used word goes first."""
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    for number in range(7):
        await scene.access.check(BLOB, ClientCredentials(f"Bearer {number}"))
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    await scene.access.check(BLOB, ClientCredentials("Bearer new"))
    assert len(scene.memory) == 8
    asked = len(scene.origin.asked)
    await scene.access.check(BLOB, NODE_CREDENTIALS)
    assert len(scene.origin.asked) == asked
    await scene.access.check(BLOB, ClientCredentials("Bearer 0"))
    assert len(scene.origin.asked) == asked + 1


def test_a_key_tells_nothing_about_a_credential(scene: Scene) -> None:
    """Hashed with a salt of the process, so a memory dump cannot be compared with known tokens."""
    other, reader = AuthorizationMemory(1, 1, 1), ClientCredentials("Bearer a")
    assert scene.memory.key(BLOB, reader) != other.key(BLOB, reader)
    assert scene.memory.key(BLOB, reader).find(b"Bearer") == -1


async def test_a_refused_repository_voids_all_that_was_permitted_in_it(scene: Scene) -> None:
    """A 404 speaks of the one blob only."""
    others = [replace(BLOB, digest=digest_of(bytes([n]))) for n in range(2)]
    for blob in (BLOB, *others):
        await scene.access.check(blob, ClientCredentials("Basic a"))
    for status, still in ((404, True), (403, False)):
        scene.now += 301
        scene.origin.answer = no(status)
        with pytest.raises(Denied):
            await scene.access.check(BLOB, ClientCredentials("Basic a"))
        scene.origin.answer = DOWN
        for blob in others:
            if still:
                assert (await scene.access.check(blob, ClientCredentials("Basic a"))).stale
            else:
                with pytest.raises(Unavailable):
                    await scene.access.check(blob, ClientCredentials("Basic a"))
