"""Registry requests through a seeder's gateway, and the fallback to direct ones."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable
from typing import Any, cast

import pytest

from eagle_node.common.errors import (
    Denied,
    EagleError,
    NoResponse,
    NoSpace,
    Unavailable,
    Unreachable,
)
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.metrics import Metrics, by_label
from eagle_node.common.net import Address
from eagle_node.common.values import digest_of
from eagle_node.peer.client import SeederClient
from eagle_node.peer.protocol import Heartbeat, ResolveCall, Resolved
from eagle_node.peer.remote_registry import CHANGED_S, FilesViaSeeder, RegistryViaSeeder
from eagle_node.peer.seeder_calls import Refusals, SeederCalls
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    CredentialForwarding,
    Credentials,
    RegistryLogin,
    basic,
)
from eagle_node.registry.files import FileDigest, FileRef
from eagle_node.registry.names import BlobRef, Repository, Tag
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.security.trust import Trust
from eagle_node.upstream.upstreams import Upstreams
from tests.support.origin import all_are_public

REPOSITORY = Repository("r.test", "team/app")
BLOB = BlobRef(REPOSITORY, digest_of(b"{}"))
FILE, SIGNED = (FileRef("files.example", path) for path in ("/a", "/a?X-Amz-Signature=5f"))
FOUND = FileDigest(digest=BLOB.digest, size=2)
SEEDERS = [Address("192.0.2.1", port) for port in (1, 2, 3)]
DIRECT, ALLOWED = BlobPermission(size=0), BlobPermission(size=1)
STALE = BlobPermission(size=2, age_s=9.0, stale=True)
LIMITED = BlobPermission(size=3, stale=True, rate_limited=True)
DOWN, SILENT = Unavailable("cannot connect"), NoResponse("no data for 4 s")
DENIED = {status: Denied("no", status=status, code="X") for status in (401, 403, 404, 429)}
CLIENT, LOGIN = ClientCredentials("Bearer a"), basic("node", "own")
Answer = BlobPermission | EagleError | None


class Gateway(RegistryApi):
    """Gives one answer to all requests, and records their credentials. None ends a file early."""

    def __init__(self, answer: Answer, login: RegistryLogin | None = None) -> None:
        self.answer, self.login = answer, login
        self.asked: list[Credentials] = []
        self.reports: list[tuple[str, float]] = []
        """Registries that were reported alive, with the age."""
        self.health = self

    async def check_blob(self, _: BlobRef, credentials: Credentials) -> Any:
        self.asked.append(credentials)
        if isinstance(self.answer, EagleError):
            raise self.answer
        return self.answer

    async def manifest(self, query: ManifestQuery) -> Manifest:
        found = await self.check_blob(BLOB, query.credentials)
        return Manifest(digest=BLOB.digest, body=b"{}", size=found.size)

    async def resolve(self, _: FileRef, credentials: Credentials) -> AsyncGenerator[Any]:
        yield Heartbeat(received=1)
        if await self.check_blob(BLOB, credentials) is not None:
            yield FOUND

    async def fresh_or_stale(self, _: Repository, fresh: Awaitable[Any], *__: Any) -> Any:
        return await fresh

    def repository_of(self, _: BlobRef) -> None:
        """Each URL stands alone."""

    def reported_alive(self, registry: str, age_s: float) -> None:
        self.reports.append((registry, age_s))

    async def own_login(self, _: str) -> RegistryLogin | None:
        return self.login


class Seeders(list[Gateway]):
    """The client of the gateways at `SEEDERS`."""

    trust = Trust.CONFIGURED

    async def check_blob(
        self, seeder: Address, blob: BlobRef, credentials: Credentials, **_: bool
    ) -> Any:
        return await self[SEEDERS.index(seeder)].check_blob(blob, credentials)

    async def manifest(self, seeder: Address, query: ManifestQuery) -> Manifest:
        return await self[SEEDERS.index(seeder)].manifest(query)

    async def stream(
        self, seeder: Address, call: ResolveCall, credentials: Credentials
    ) -> AsyncGenerator[Any]:
        file = FileRef(call.registry, call.url_path)
        async for each in self[SEEDERS.index(seeder)].resolve(file, credentials):
            yield Resolved(digest=each.digest, size=each.size) if each == FOUND else each


class Node:
    """A node with its ``direct`` way to the registry, and three seeders, the owner first."""

    def __init__(
        self,
        *answers: Answer,
        direct: Answer = DIRECT,
        login: RegistryLogin | None = None,
        tags: bool = True,
        own: int | None = None,
        **trust: Any,
    ) -> None:
        self.direct = Gateway(direct, login)
        self.gateways = Seeders(map(Gateway, (*answers, *[ALLOWED] * 3)[:3]))
        self.now, self.metrics = 7.0, Metrics()
        self.keys: list[str] = []
        trust = {"is_encrypted": False, "named": SEEDERS, "is_public": all_are_public, **trust}
        self.trust = CredentialForwarding(
            own_login=self.direct.own_login, is_own=lambda at: SEEDERS.index(at) == own, **trust
        )
        self.calls = SeederCalls(self.trust, Refusals(lambda: self.now), self.metrics)
        self.registry = RegistryViaSeeder(
            cast(RegistryClient, self.direct),
            cast(Upstreams, self.direct),
            cast(SeederClient, self.gateways),
            self.gateways[own or 0],
            order=self._order,
            calls=self.calls,
            tags=tags,
            changed=ExpiringDict(8, CHANGED_S, clock=lambda: self.now),
        )

    def _order(self, key: str) -> list[Address]:
        self.keys.append(key)
        return SEEDERS

    @property
    def asked(self) -> str:
        """Who was asked: the seeders by their numbers, and ``d`` for a direct request."""
        named = zip("123d", (*self.gateways, self.direct), strict=True)
        return "".join(name * len(gateway.asked) for name, gateway in named)

    async def check(
        self, credentials: Credentials = NODE_CREDENTIALS, blob: BlobRef = BLOB
    ) -> Answer:
        try:
            return await self.registry.check_blob(blob, credentials)
        except EagleError as error:
            return error

    async def manifest(self, reference: str) -> Manifest:
        query = ManifestQuery(repository=REPOSITORY, reference=Tag(reference), method="GET")
        return await self.registry.manifest(query)

    async def resolve(
        self, credentials: Credentials = NODE_CREDENTIALS, file: FileRef = FILE
    ) -> object:
        client = cast(SeederClient, self.gateways)
        files = FilesViaSeeder(
            self.direct, client, self._order, self.calls, PeerTraffic(self.metrics)
        )
        try:
            return [reply async for reply in files.resolve(file, credentials)][-1]
        except EagleError as error:
            return error


@pytest.mark.parametrize(
    ("seeders", "direct", "result", "asked"),
    [
        pytest.param([ALLOWED], DIRECT, ALLOWED, "1", id="only the owner is asked"),
        pytest.param([DOWN], DIRECT, ALLOWED, "12", id="a second seeder follows"),
        pytest.param([DOWN, DOWN], DIRECT, DIRECT, "12d", id="the registry follows"),
        pytest.param([DENIED[401]], DIRECT, DENIED[401], "1", id="a 401 is final"),
        pytest.param([DENIED[404]], DIRECT, DENIED[404], "1", id="a 404 is final"),
        pytest.param([DENIED[403]], DIRECT, ALLOWED, "12", id="a seeder may be banned"),
        pytest.param([DENIED[429], LIMITED], DIRECT, DIRECT, "12d", id="both may be limited"),
        pytest.param([STALE, DENIED[403]], DOWN, DENIED[403], "12d", id="a denial beats stale"),
        pytest.param([STALE], DIRECT, ALLOWED, "12", id="a current seeder beats a stale one"),
        pytest.param([STALE, STALE], DIRECT, DIRECT, "12d", id="so does the registry"),
        pytest.param([STALE, STALE], DOWN, STALE, "12d", id="stale if the registry is down"),
        pytest.param([STALE, STALE], DENIED[429], STALE, "12d", id="stale after a rate limit"),
        pytest.param([STALE, STALE], DENIED[403], DENIED[403], "12d", id="not after a denial"),
    ],
)
async def test_seeders_and_registry_are_asked_in_order(
    seeders: list[Answer], direct: Answer, result: Answer, asked: str
) -> None:
    node = Node(*seeders, direct=direct)
    assert (await node.check(ANONYMOUS), node.asked, node.keys) == (
        result,
        asked,
        ["r.test/team/app"],
    )


async def test_the_registry_client_learns_that_the_registry_answers_a_seeder() -> None:
    node = Node(DOWN)
    assert (await node.check(), node.direct.reports) == (ALLOWED, [("r.test", 0.0)])


async def test_a_timeout_at_the_nodes_own_gateway_is_not_repeated() -> None:
    node = Node(SILENT, DOWN, own=0)
    assert (await node.check(), node.asked) == (SILENT, "12")


async def test_a_refusal_that_the_registry_repeats_is_believed_for_ever_longer() -> None:
    node = Node(DENIED[403], DENIED[403], direct=DENIED[403])
    for _ in range(1000):
        assert await node.check() == DENIED[403]
        node.now += 1
    assert len(node.direct.asked) == 7
    node.gateways[0].answer = ALLOWED
    assert await node.check() == ALLOWED


async def test_a_refused_login_of_the_node_is_tried_directly() -> None:
    """Its credential helper may have a new password."""
    node = Node(DENIED[401], DENIED[401], login=LOGIN, is_encrypted=True)
    assert await node.check(NODE_CREDENTIALS) == DIRECT


@pytest.mark.parametrize(
    ("second", "reports"),
    [(ALLOWED, ("r.test",)), (BlobPermission(age_s=100.0), ()), (STALE, ()), (DOWN, ())],
)
async def test_a_seeder_is_told_only_if_the_registry_has_since_served_another_node(
    second: Answer, reports: tuple[str, ...]
) -> None:
    node = Node(DOWN, second, direct=DOWN)
    await node.check()
    assert node.calls.refusals.take_reports(SEEDERS[0]) == reports


async def test_no_seeder_is_blamed_for_an_outage_that_has_ended() -> None:
    """Its next failure would cost it the role, and the next outage needs its cache."""
    node = Node(DOWN, DOWN, direct=DOWN)
    await node.check()
    node.now += 8
    node.gateways[0].answer = ALLOWED
    assert await node.check() == ALLOWED
    assert not any(map(node.calls.refusals.take_reports, SEEDERS))


@pytest.mark.parametrize(
    ("error", "outcome"), [(SILENT, "silent"), (DOWN, "failed"), (Unreachable("?"), "unreachable")]
)
async def test_a_failure_is_logged_once_and_counted_by_its_cause(
    error: EagleError, outcome: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    node = Node()
    for node.gateways[0].answer in (error, error, ALLOWED, ALLOWED):
        await node.check()
    assert caplog.messages == [
        f"registry r.test: request through seeder 192.0.2.1:1 failed: {error}",
        "registry r.test: requests through seeder 192.0.2.1:1 succeed again",
    ]
    assert by_label(node.metrics.relays) == {outcome: 2, "answered": 4}


@pytest.mark.parametrize(
    ("credentials", "login", "is_encrypted", "forwarded"),
    [
        (CLIENT, None, True, CLIENT),
        (CLIENT, None, False, None),
        (NODE_CREDENTIALS, None, False, ANONYMOUS),
        (NODE_CREDENTIALS, LOGIN, True, ClientCredentials(LOGIN.authorization)),
        (NODE_CREDENTIALS, LOGIN, False, None),
        (NODE_CREDENTIALS, RegistryLogin(identity_token="t"), True, None),
        (ANONYMOUS, LOGIN, True, ANONYMOUS),
    ],
)
async def test_credentials_leave_the_node_over_tls_only_and_identity_tokens_never(
    credentials: Credentials, login: RegistryLogin | None, is_encrypted: bool, forwarded: Any
) -> None:
    node = Node(DOWN, DOWN, login=login, is_encrypted=is_encrypted)
    await node.check(credentials)
    assert node.gateways[0].asked == ([] if forwarded is None else [forwarded])
    assert node.direct.asked == [credentials]


@pytest.mark.parametrize(("reference", "asked"), [("latest", "d"), (BLOB.digest, "1")])
async def test_tags_can_bypass_the_seeders_while_digests_use_them(
    reference: str, asked: str
) -> None:
    node = Node(tags=False)
    await node.manifest(reference)
    assert node.asked == asked


async def test_a_repository_bypasses_the_seeders_for_a_while_after_a_push() -> None:
    node = Node()
    node.registry.repository_changed(REPOSITORY)
    assert await node.check() == DIRECT
    assert await node.check(blob=BlobRef(Repository("r.test", "other"), BLOB.digest)) == ALLOWED
    node.now += CHANGED_S
    assert await node.check() == ALLOWED


async def test_a_file_url_is_checked_directly() -> None:
    assert await Node().check(blob=BlobRef(REPOSITORY, BLOB.digest, "/files/x")) == DIRECT


@pytest.mark.parametrize(
    ("seeders", "own", "result", "asked"),
    [
        pytest.param([], DIRECT, FOUND, "1", id="only the owner is asked"),
        pytest.param([DOWN], DIRECT, FOUND, "12", id="a second seeder follows"),
        pytest.param([NoSpace(), None], DIRECT, FOUND, "12d", id="this node follows"),
        pytest.param([DENIED[404]], DIRECT, DENIED[404], "1", id="a 404 is final"),
        pytest.param([DENIED[403]] * 2, DIRECT, FOUND, "12d", id="seeders may be banned"),
        pytest.param([DOWN, DOWN], SILENT, SILENT, "12d", id="this node's error is raised"),
    ],
)
async def test_a_file_is_resolved_by_seeders_and_then_by_this_node(
    seeders: list[Answer], own: Answer, result: object, asked: str
) -> None:
    node = Node(*seeders, direct=own)
    assert (await node.resolve(), node.asked) == (result, asked)


@pytest.mark.parametrize(
    ("credentials", "file", "login", "is_encrypted", "is_forwarded"),
    [
        (CLIENT, FILE, None, False, False),
        (CLIENT, FILE, None, True, True),
        (NODE_CREDENTIALS, FILE, LOGIN, True, False),
        (NODE_CREDENTIALS, SIGNED, None, False, False),
        (NODE_CREDENTIALS, SIGNED, None, True, True),
        (ANONYMOUS, FILE, LOGIN, False, True),
    ],
)
async def test_client_credentials_and_signed_urls_need_a_cluster_key_and_the_login_stays(
    credentials: Credentials, file: FileRef, login: Any, is_encrypted: bool, is_forwarded: bool
) -> None:
    node = Node(login=login, is_encrypted=is_encrypted, named=())
    await node.resolve(credentials, file)
    assert node.asked == ("1" if is_forwarded else "d")
    is_anonymous = is_forwarded and credentials == NODE_CREDENTIALS
    assert node.gateways[0].asked + node.direct.asked == [
        ANONYMOUS if is_anonymous else credentials
    ]


async def test_a_seeder_skips_the_seeders_that_rank_after_it() -> None:
    node = Node(own=0)
    assert (await node.resolve(), node.asked) == (FOUND, "d")
