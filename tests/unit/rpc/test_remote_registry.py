"""Registry requests through a seeder's gateway, and the fallback to direct ones."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Sequence
from typing import cast

import pytest

from eagle_node.common.errors import (
    Denied,
    EagleError,
    NoResponse,
    NoSpace,
    Unavailable,
    Unreachable,
)
from eagle_node.common.metrics import Metrics, by_label
from eagle_node.common.net import Address
from eagle_node.common.values import digest_of
from eagle_node.registry.authorization import BlobPermission, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
    RegistryLogin,
    SeederTrust,
    basic,
)
from eagle_node.registry.files import FileDigest, FileRef
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import BlobRef, Repository, Tag
from eagle_node.registry.responses import Manifest
from eagle_node.rpc.messages import HeartbeatEvent, ResolveFileReply
from eagle_node.rpc.remote_registry import CHANGED_S, FilesViaSeeder, RegistryViaSeeder

REPOSITORY = Repository("r.test", "team/app")
BODY = b"{}"
BLOB = BlobRef(REPOSITORY, digest_of(BODY))
SEEDERS = [Address("127.0.0.1", port) for port in (1, 2, 3)]
ALLOWED = BlobPermission(size=1)
OLD = BlobPermission(size=2, age_s=9.0, stale=True)
OWN = basic("node", "own")
DOWN = Unavailable("registry r.test: cannot connect")
SILENT = NoResponse("registry r.test through proxy http://p.test:3128: no data for 4 s")


def denied(status: int) -> Denied:
    return Denied("no", status=status, code="X", retry_after="9")


class Gateway(RegistryApi):
    """A scripted gateway that records the credentials of its requests."""

    def __init__(self, answer: BlobPermission | EagleError) -> None:
        self.answer = answer
        self.own: RegistryLogin | None = None
        self.readers: list[Credentials] = []
        self.suspects: list[str] = []
        self.alive: list[tuple[str, float]] = []

    async def check_blob(self, _: BlobRef, credentials: Credentials) -> BlobPermission:
        self.readers.append(credentials)
        if isinstance(self.answer, EagleError):
            raise self.answer
        return self.answer

    async def manifest(self, asked: ManifestQuery) -> Manifest:
        info = await self.check_blob(BLOB, asked.credentials)
        return Manifest(digest=BLOB.digest, media_type="", size=info.size, stale=info.stale)

    def reported_silent(self, registry: str) -> None:
        self.suspects.append(registry)

    def reported_alive(self, registry: str, age_s: float) -> None:
        self.alive.append((registry, age_s))

    async def effective_credentials(self, _: str, credentials: Credentials) -> Credentials:
        return credentials

    async def own_login(self, registry: str) -> RegistryLogin | None:
        assert registry == REPOSITORY.registry
        return self.own


class Setup:
    """A node, the registry, and a gateway at each of three seeders."""

    def __init__(
        self,
        *,
        private: bool = False,
        tags: bool = True,
        named: Sequence[Address] = SEEDERS,
        own: Sequence[Address] = (),
    ) -> None:
        self.registry = Gateway(BlobPermission(size=0))
        self.gateways = {seeder: Gateway(ALLOWED) for seeder in SEEDERS}
        self.first, self.second, self.third = self.gateways.values()
        self.now = 7.0
        self.metrics = Metrics()
        self.keys: list[str] = []
        self.via_seeder = RegistryViaSeeder(
            cast(RegistryClient, self.registry),
            order=self._order,
            gateway_at=self.gateways.__getitem__,
            trust=SeederTrust(is_encrypted=private, named=named, is_own=own.__contains__),
            tags=tags,
            metrics=self.metrics,
            clock=lambda: self.now,
        )

    def _order(self, key: str) -> list[Address]:
        self.keys.append(key)
        return SEEDERS


async def test_only_the_owner_of_the_repository_is_asked() -> None:
    env = Setup()
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == ALLOWED
    assert env.keys == ["r.test/team/app"]
    assert env.first.readers == [ANONYMOUS]
    assert not env.second.readers + env.registry.readers


async def test_the_fallbacks_are_a_second_seeder_and_then_the_registry() -> None:
    env = Setup()
    env.first.answer = DOWN
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == ALLOWED
    env.second.answer = DOWN
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == BlobPermission(size=0)
    assert (len(env.first.readers), len(env.second.readers)) == (2, 2)
    assert env.third.readers == []
    assert by_label(env.metrics.relays) == {"failed": 3, "answered": 1}


@pytest.mark.parametrize("status", [401, 403, 404, 429])
async def test_a_trusted_seeders_denial_is_final(status: int) -> None:
    env = Setup()
    env.first.answer = denied(status)
    with pytest.raises(Denied):
        await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)
    assert not env.second.readers + env.registry.readers


async def test_a_stale_response_is_used_only_if_the_direct_request_fails() -> None:
    env = Setup()
    env.first.answer = OLD
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == ALLOWED
    env.second.answer = OLD
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == BlobPermission(size=0)
    for failure in (DOWN, denied(429)):
        env.registry.answer = failure
        assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == OLD
    env.registry.answer = denied(403)
    with pytest.raises(Denied):
        await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)


@pytest.mark.parametrize("answer", [OLD, NoResponse("no data")], ids=["old", "none"])
async def test_a_timeout_at_the_seeders_shortens_the_direct_timeout(
    answer: BlobPermission | EagleError,
) -> None:
    env = Setup()
    env.first.answer = env.second.answer = answer
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == BlobPermission(size=0)
    assert set(env.registry.suspects) == {"r.test"}
    env.first.answer = DOWN
    env.registry.suspects.clear()
    env.second.answer = ALLOWED
    env.registry.alive.clear()
    await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)
    assert env.registry.suspects == []
    assert env.registry.alive == [("r.test", 0.0)]


async def test_a_timeout_at_the_nodes_own_gateway_is_not_retried() -> None:
    env = Setup(own=SEEDERS[:1])
    env.first.answer = SILENT
    with pytest.raises(NoResponse):
        await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)
    assert not env.second.readers + env.registry.readers
    env = Setup(own=SEEDERS[1:2])
    env.first.answer, env.second.answer = OLD, SILENT
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == OLD
    assert not env.registry.readers


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (SILENT, "silent"),
        (DOWN, "failed"),
        (Unreachable("seeder 127.0.0.1:1 is gone"), "unreachable"),
    ],
    ids=lambda each: str(each),
)
async def test_a_failure_is_logged_once_and_counted_by_its_cause(
    error: EagleError, outcome: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    env = Setup()
    for env.first.answer in (error, error, ALLOWED, ALLOWED):
        await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)
    assert caplog.messages == [
        f"registry r.test: request through seeder 127.0.0.1:1 failed: {error}",
        "registry r.test: requests through seeder 127.0.0.1:1 succeed again",
    ]
    assert by_label(env.metrics.relays) == {outcome: 2, "answered": 4}


async def test_a_rate_limited_stale_response_is_used_at_once() -> None:
    env = Setup()
    env.first.answer = BlobPermission(size=2, stale=True, rate_limited=True)
    assert (await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)).rate_limited
    assert not env.second.readers + env.registry.readers


@pytest.mark.parametrize("private", [False, True])
async def test_credentials_leave_the_node_over_tls_only(private: bool) -> None:
    """Without a cluster key the registry is asked by the node itself."""
    env = Setup(private=private)
    await env.via_seeder.check_blob(BLOB, ClientCredentials("Bearer a"))
    assert env.first.readers == ([ClientCredentials("Bearer a")] if private else [])
    assert env.registry.readers == ([] if private else [ClientCredentials("Bearer a")])


@pytest.mark.parametrize(
    ("own", "private", "gateway", "registry"),
    [
        (OWN, True, [ClientCredentials(OWN.authorization)], []),
        (OWN, False, [], [NODE_CREDENTIALS]),
        (RegistryLogin(identity_token="t"), True, [], [NODE_CREDENTIALS]),
    ],
)
async def test_the_nodes_password_is_forwarded_over_tls_but_never_an_identity_token(
    own: RegistryLogin, private: bool, gateway: list[Credentials], registry: list[Credentials]
) -> None:
    env = Setup(private=private)
    env.registry.own = own
    await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)
    assert (env.first.readers, env.registry.readers) == (gateway, registry)


async def test_tags_can_bypass_the_seeders_while_digests_use_them() -> None:
    env = Setup(tags=False)
    asked = ManifestQuery(repository=REPOSITORY, reference=Tag("latest"), method="GET")
    await env.via_seeder.manifest(asked)
    assert (env.first.readers, env.registry.readers) == ([], [NODE_CREDENTIALS])
    by_digest = ManifestQuery(repository=REPOSITORY, reference=BLOB.digest, method="GET")
    await env.via_seeder.manifest(by_digest)
    assert (env.first.readers, env.registry.readers) == ([ANONYMOUS], [NODE_CREDENTIALS])


async def test_a_repository_bypasses_the_seeders_for_a_while_after_a_push() -> None:
    env = Setup()
    other = BlobRef(Repository("r.test", "other"), BLOB.digest)
    env.via_seeder.repository_changed(REPOSITORY)
    await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)
    await env.via_seeder.check_blob(other, NODE_CREDENTIALS)
    assert (env.first.readers, env.registry.readers) == ([ANONYMOUS], [NODE_CREDENTIALS])
    env.now += CHANGED_S
    await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS)
    assert len(env.first.readers) == 2


async def test_a_file_url_is_checked_directly() -> None:
    env = Setup()
    await env.via_seeder.check_blob(BlobRef(REPOSITORY, BLOB.digest, "/files/x"), NODE_CREDENTIALS)
    assert env.first.readers == []


async def test_an_anonymous_request_never_uses_the_nodes_login() -> None:
    env = Setup(private=True)
    env.registry.own = OWN
    await env.via_seeder.check_blob(BLOB, ANONYMOUS)
    assert env.first.readers == [ANONYMOUS]
    for gateway in env.gateways.values():
        gateway.answer = DOWN
    await env.via_seeder.check_blob(BLOB, ANONYMOUS)
    assert env.registry.readers == [ANONYMOUS]


async def test_an_untrusted_seeder_is_not_asked_for_blob_permissions() -> None:
    env = Setup(named=())
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == BlobPermission(size=0)
    assert env.first.readers + env.second.readers == []
    env = Setup(named=(), private=True)
    assert await env.via_seeder.check_blob(BLOB, NODE_CREDENTIALS) == ALLOWED


@pytest.mark.parametrize("status", [401, 403, 404, 429])
async def test_an_untrusted_seeders_denial_is_final_only_for_a_rate_limit(status: int) -> None:
    env = Setup(named=())
    env.first.answer = denied(status)
    query = ManifestQuery(repository=REPOSITORY, reference=Tag("1"), method="HEAD")
    if status == 429:
        with pytest.raises(Denied):
            await env.via_seeder.manifest(query)
    else:
        assert (await env.via_seeder.manifest(query)).size == 0
    assert len(env.registry.readers) == (status != 429)
    assert env.second.readers == []


FILE = FileRef("files.example", "/a.bin")
FOUND = FileDigest(digest=digest_of(b"file"), size=4)
FILE_SEEDERS = [Address("192.0.2.1", 1), Address("192.0.2.2", 1), Address("192.0.2.3", 1)]


ME = ClientCredentials("Bearer me")


class Scripted:
    """Yields a heartbeat, then a digest or an error."""

    def __init__(self, error: EagleError | None = None, *, ends_early: bool = False) -> None:
        self.error = error
        self.ends_early = ends_early
        self.asked: list[Credentials] = []

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        self.asked.append(credentials)
        yield HeartbeatEvent(received=1)
        if self.error is not None:
            raise self.error
        if not self.ends_early:
            yield FOUND


def resolver_of(
    own: Scripted,
    others: list[Scripted],
    *,
    private: bool = False,
    login: RegistryLogin | None = None,
) -> FilesViaSeeder:
    """A resolver with ``others`` as seeders, in ownership order, and the node's ``login``."""
    at = dict(zip(FILE_SEEDERS, others, strict=False))

    async def own_login(_: str) -> RegistryLogin | None:
        return login

    return FilesViaSeeder(
        own,
        own_login,
        order=lambda name: list(at),
        resolver_at=at.__getitem__,
        trust=SeederTrust(is_encrypted=private),
    )


async def reported(
    made: FilesViaSeeder, credentials: Credentials = NODE_CREDENTIALS, file: FileRef = FILE
) -> ResolveFileReply:
    """The last reply."""
    return [reply async for reply in made.resolve(file, credentials)][-1]


async def test_only_the_owner_resolves_a_file() -> None:
    own, owner, next_one = Scripted(), Scripted(), Scripted()
    assert await reported(resolver_of(own, [owner, next_one])) == FOUND
    assert (own.asked, owner.asked, next_one.asked) == ([], [NODE_CREDENTIALS], [])


@pytest.mark.parametrize(
    "broken",
    [
        Scripted(Unavailable("down")),
        Scripted(NoSpace("full")),
        Scripted(ends_early=True),
    ],
    ids=["down", "full", "ends early"],
)
async def test_the_fallbacks_for_a_file_are_a_second_seeder_and_then_this_node(
    broken: Scripted,
) -> None:
    own, fallback = Scripted(), Scripted()
    assert await reported(resolver_of(own, [broken, fallback])) == FOUND
    assert own.asked == []
    third = Scripted()
    assert await reported(resolver_of(own, [broken, broken, third])) == FOUND
    assert (own.asked, third.asked) == ([NODE_CREDENTIALS], [])


async def test_a_denial_of_a_file_is_final() -> None:
    own = Scripted()
    with pytest.raises(Denied):
        await reported(resolver_of(own, [Scripted(Denied("no", status=403, code="DENIED"))]))
    assert own.asked == []


async def test_this_nodes_error_is_raised_if_all_resolvers_fail() -> None:
    with pytest.raises(Unavailable, match="no route"):
        await reported(
            resolver_of(Scripted(Unavailable("no route")), [Scripted(Unavailable("down"))])
        )


async def test_only_client_credentials_are_forwarded_and_only_with_a_cluster_key() -> None:
    own, owner = Scripted(), Scripted()
    await reported(resolver_of(own, [owner]), ME)
    assert (own.asked, owner.asked) == ([ME], [])
    await reported(resolver_of(own, [owner], private=True), ME)
    assert owner.asked == [ME]
    await reported(resolver_of(own, [owner], private=True, login=basic("u", "p")))
    assert own.asked == [ME, NODE_CREDENTIALS]
    assert owner.asked == [ME]


async def test_signed_urls_are_forwarded_like_credentials() -> None:
    signed = FileRef("files.example", "/a.bin?X-Amz-Signature=5f")
    own, owner = Scripted(), Scripted()
    await reported(resolver_of(own, [owner]), file=signed)
    assert (own.asked, owner.asked) == ([NODE_CREDENTIALS], [])
    await reported(resolver_of(own, [owner], private=True), file=signed)
    assert owner.asked == [NODE_CREDENTIALS]


async def test_a_seeder_skips_the_seeders_that_rank_after_it() -> None:
    own = Scripted()
    assert await reported(resolver_of(own, [own, Scripted(Unavailable("down"))])) == FOUND
    assert own.asked == [NODE_CREDENTIALS]
