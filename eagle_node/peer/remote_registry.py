"""Sends requests through the seeder that owns a repository or file, or else directly."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import takewhile
from typing import Any, Generic, Protocol, TypeVar

from msgspec import Struct, field
from msgspec.structs import replace

from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    EagleError,
    NoResponse,
    Unavailable,
    Unreachable,
    Unverifiable,
)
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict, digest_of
from eagle_node.peer.client import SeederClient
from eagle_node.peer.protocol import Heartbeat, ResolveCall, Resolved
from eagle_node.peer.refusals import Question
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    CredentialForwarding,
    Credentials,
    authorization_of,
    forwarded_credentials,
)
from eagle_node.registry.files import FileDigest, FileRef
from eagle_node.registry.hub import HubQuery, repository_of_file
from eagle_node.registry.manifests import verify_manifest
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.upstream.upstreams import Upstreams

log = logging.getLogger(__name__)
T = TypeVar("T", BlobPermission, Manifest)
R = TypeVar("R")
MAX_SEEDERS = 2
"""Seeders that are tried before the registry: the owner and one fallback."""
CHANGED_S = 30.0
"""Seeders are bypassed for this long after a push through this node.

It is longer than they cache tags and denials (``--tag-ttl``, ``--denial-ttl``).
"""
_BODY_S = 3.0
"""Time for an untrusted seeder to send a manifest that the registry has just confirmed."""
_FRESHER_S = 3.0
"""Time for the others to give a current response, after a seeder has sent a stale one."""
_RATE_LIMIT = Denied("rate limit", status=429, code="TOOMANYREQUESTS")
_bounded_dict: Callable[[], Any] = partial(BoundedDict, 1024)


class FileResolverApi(Protocol):
    """Resolves a file URL to a digest, on this node or on a seeder."""

    def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[Heartbeat | FileDigest, None]:
        """Yield heartbeats, then the file's digest. Raises `Denied` or `Unavailable`."""


class _Request(Struct, Generic[T]):
    """One question on its way from seeder to seeder, and what they have answered."""

    repository: Repository
    question: Question
    ask: Callable[[Address, Credentials], Awaitable[T]]
    direct: Callable[[], Awaitable[T]]
    stale: T | None = None
    refusal: Denied | None = None
    own_timeout: NoResponse | None = None
    """That of this node's own gateway."""

    async def stale_response(self) -> T | None:
        """A seeder's stale response, unless another seeder was denied."""
        is_denied = self.refusal is not None and self.refusal.status != 429
        return None if is_denied else self.stale


class RegistryViaSeeder(Struct, frozen=True):
    """A `RegistryApi` that asks through the seeder that owns the repository, if possible.

    - `Refusals` says whether a seeder's denial is final.
    - This node asks the registry directly if no seeder has a current response. If that fails, a
      seeder's denial counts, or else its stale response.
    - It does not ask the registry again after its own gateway has timed out.
    - Credentials are forwarded only with a cluster key. This includes the node's user name and
      password, but never an identity token.
    - Untrusted seeders send only the bodies of manifests. The registry answers a HEAD before, which
      pull limits do not count. They are not asked for private ones, whose names they would learn.
    """

    registry_client: RegistryClient
    upstreams: Upstreams
    seeder_client: SeederClient
    gateway: RegistryApi
    """This node's own, for the repositories that it owns."""
    order: Callable[[str], Sequence[Address]]
    forwarding: CredentialForwarding
    tags: bool
    """Whether tags are requested through seeders too."""
    metrics: Metrics
    clock: Clock = monotonic
    _failing: BoundedDict[tuple[Address, str], bool] = field(default_factory=_bounded_dict)
    _changed_until: BoundedDict[Repository, float] = field(default_factory=_bounded_dict)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see."""
        return await self.registry_client.effective_credentials(registry, credentials)

    async def fresh_or_stale(
        self,
        repository: Repository,
        fresh: Coroutine[Any, Any, R],
        stale: Callable[[], Awaitable[R | None]],
    ) -> R:
        """See `RegistryApi.fresh_or_stale`."""
        return await self.registry_client.fresh_or_stale(repository, fresh, stale)

    def repository_changed(self, repository: Repository) -> None:
        """Bypass the seeders for a while, because they may have cached the old state."""
        self._changed_until[repository] = self.clock() + CHANGED_S

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Whether ``credentials`` may read ``blob``. Raises `Denied` or `Unavailable`."""

        async def ask(seeder: Address, sent: Credentials) -> BlobPermission:
            if self.forwarding.is_own(seeder):
                return await self.gateway.check_blob(blob, sent)
            return await self.seeder_client.check_blob(seeder, blob, sent)

        direct = partial(self.upstreams.check_blob, blob, credentials)
        may_be_signed = blob.url_path and repository_of_file(blob.url_path) is None
        if may_be_signed or not self.seeder_client.trust.believes_nodes:
            return await direct()
        question = Question(blob.registry, str(blob), credentials)
        request = _Request(blob.repository, question, ask, direct)
        return await self._request(request, self._seeders(blob.repository))

    async def check_at_origin(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """See `RegistryApi.check_at_origin`."""
        return await self.upstreams.check_blob(blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """A verified manifest. Raises `Denied`, `Unavailable` or `Unverifiable`."""

        async def ask(seeder: Address, sent: Credentials) -> Manifest:
            found = await self._manifest_from(seeder, replace(query, credentials=sent))
            verify_manifest(query, found)
            return found

        direct = partial(self.registry_client.manifest, query)
        if not self.seeder_client.trust.believes_nodes:
            return await self._with_shared_body(query) or await direct()
        question = Question(query.registry, f"{query.method} {query}", query.credentials)
        seeders = self._seeders(query.repository) if self.tags or query.is_digest else iter(())
        return await self._request(_Request(query.repository, question, ask, direct), seeders)

    async def hub_document(self, query: HubQuery) -> Manifest:
        """A document of a hub. Nothing proves it, so untrusted seeders are not asked."""

        async def ask(seeder: Address, sent: Credentials) -> Manifest:
            forwarded = replace(query, credentials=sent)
            if self.forwarding.is_own(seeder):
                return await self.gateway.hub_document(forwarded)
            return await self.seeder_client.hub_document(seeder, forwarded)

        direct = partial(self.upstreams.hub_document, query)
        if not self.seeder_client.trust.believes_nodes or not self.tags:
            return await direct()
        question = Question(query.registry, str(query), query.credentials)
        request = _Request(query.repository, question, ask, direct)
        return await self._request(request, self._seeders(query.repository))

    async def _manifest_from(self, seeder: Address, query: ManifestQuery) -> Manifest:
        if self.forwarding.is_own(seeder):
            return await self.gateway.manifest(query)
        return await self.seeder_client.manifest(seeder, query)

    async def _with_shared_body(self, query: ManifestQuery) -> Manifest | None:
        """The registry's answer to a HEAD, with the body from a seeder. None: ask the registry."""
        seeders = list(self._seeders(query.repository))
        if query.method == "HEAD" or not seeders:
            return None
        try:
            head = await self.registry_client.manifest(replace(query, method="HEAD"))
        except Denied:
            return None  # only the answer to a GET has the reason
        if head.digest is None:
            return None
        by_digest = replace(query, reference=head.digest, credentials=ANONYMOUS)
        if not all(map(self.forwarding.may_see_credentials, seeders)):
            credentials = await self.effective_credentials(query.registry, query.credentials)
            if credentials != ANONYMOUS and not await self._is_public(by_digest):
                return None
        for seeder in seeders:
            try:
                async with asyncio.timeout(_BODY_S):
                    body = (await self._manifest_from(seeder, by_digest)).body
            except (EagleError, TimeoutError) as error:
                log.debug("manifest %s: not from seeder %s: %s", by_digest, seeder, error)
                continue
            if digest_of(body) == head.digest:
                self._record(seeder, query.registry, "answered")
                return replace(head, body=body, size=len(body), source="peers")
            wrong = DigestMismatch(f"it sent other bytes for manifest {by_digest}")
            self._record(seeder, query.registry, "failed", wrong)
        return None

    async def _is_public(self, anonymous: ManifestQuery) -> bool:
        try:
            await self.registry_client.manifest(replace(anonymous, method="HEAD"))
        except EagleError:
            return False
        return True

    def _seeders(self, repository: Repository) -> Iterator[Address]:
        """They are ranked only if the request may go to one of them."""
        if self._changed_until.get(repository, 0.0) <= self.clock():
            yield from self.order(str(repository))[:MAX_SEEDERS]

    async def _request(self, request: _Request[T], seeders: Iterator[Address]) -> T:
        question = request.question
        forwarded = await self.forwarding.forwardable(question.registry, question.credentials)
        is_identity_token = forwarded == NODE_CREDENTIALS
        if is_identity_token or (forwarded != ANONYMOUS and not self.forwarding.is_encrypted):
            return await request.direct()
        return await self._ask_in_turn(request, seeders, forwarded)

    async def _ask_in_turn(
        self, request: _Request[T], seeders: Iterator[Address], forwarded: Credentials
    ) -> T:
        """Ask the remaining ``seeders``, then the registry."""
        for seeder in seeders:
            had_stale = request.stale is not None
            if (response := await self._ask_seeder(request, seeder, forwarded)) is not None:
                return response
            if request.stale is not None and not had_stale:
                others = self._ask_in_turn(request, seeders, forwarded)
                return await self.registry_client.fresh_or_stale(
                    request.repository, others, request.stale_response, _FRESHER_S
                )
        return await self._ask_registry(request)

    async def _ask_seeder(
        self, request: _Request[T], seeder: Address, forwarded: Credentials
    ) -> T | None:
        """The seeder's response, or None if another node has to be asked."""
        refusals = self.seeder_client.refusals
        health = self.registry_client.health
        question = request.question
        registry = question.registry
        if self.forwarding.is_own(seeder):
            for each in refusals.take_reports(seeder):
                health.reported_served_elsewhere(each)
        try:
            response = await request.ask(seeder, forwarded)
        except Unverifiable:
            self._record(seeder, registry, "answered")
            raise
        except Denied as error:
            self._record(seeder, registry, "refused")
            if refusals.is_final(question, error):
                raise
            request.refusal = error
            refusals.seeder_failed(question, seeder, error)
            return None
        except EagleError as error:
            self._record(seeder, registry, _outcome_of(error), error)
            refusals.seeder_failed(question, seeder, error)
            if isinstance(error, NoResponse) and self.forwarding.is_own(seeder):
                request.own_timeout = error
            return None
        self._record(seeder, registry, "stale" if response.stale else "answered")
        if not response.stale:
            health.reported_alive(registry, response.age_s)
            refusals.served(question, response.age_s)
            return response
        if response.rate_limited and refusals.is_final(question, _RATE_LIMIT):
            return response
        refusals.seeder_failed(question, seeder, None)
        request.stale = request.stale or response
        return None

    async def _ask_registry(self, request: _Request[T]) -> T:
        refusals = self.seeder_client.refusals
        try:
            if request.own_timeout is not None:
                raise request.own_timeout
            response = await request.direct()
        except Denied as error:
            refusals.origin_refused(request.question, error)
            if error.status == 429 and (stale := await request.stale_response()) is not None:
                return stale
            raise
        except Unavailable as error:
            if (stale := await request.stale_response()) is not None:
                return stale
            if request.refusal is None:
                raise
            refusals.origin_refused(request.question, request.refusal)  # nobody knows better
            raise request.refusal from error
        refusals.served(request.question)
        return response

    def _record(
        self, seeder: Address, registry: str, outcome: str, error: EagleError | None = None
    ) -> None:
        """Count the outcome of a request, and log when failures begin and end."""
        self.metrics.relays.labels(outcome).inc()
        key = (seeder, registry)
        if error is None:
            if self._failing.pop(key, None):
                log.info("registry %s: requests through seeder %s succeed again", registry, seeder)
        elif key not in self._failing:
            self._failing[key] = True
            log.warning(
                "registry %s: request through seeder %s failed: %s", registry, seeder, error
            )


def _outcome_of(error: EagleError) -> str:
    if isinstance(error, NoResponse):
        return "silent"
    return "unreachable" if isinstance(error, Unreachable) else "failed"


class FilesViaSeeder(Struct, frozen=True):
    """Resolves a file on the seeder that owns its name, or else on this node.

    A client's credentials are forwarded only with a cluster key. The node's login never is.
    `Refusals` says whether a seeder's denial is final. Untrusted seeders are not asked, because
    nothing proves the answer.
    """

    own: FileResolverApi
    seeder_client: SeederClient
    order: Callable[[str], Sequence[Address]]
    forwarding: CredentialForwarding

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[Heartbeat | FileDigest, None]:
        """Yield heartbeats, then the file's digest. Raises `Denied` or `Unavailable`."""
        call = ResolveCall(registry=file.registry, url_path=file.url_path, git_blob=file.git_blob)
        refusals = self.seeder_client.refusals
        forwarded = forwarded_credentials(authorization_of(credentials))
        question = Question(file.registry, file.url_path, forwarded)
        for seeder in await self._others(file, credentials):
            try:
                async with aclosing(
                    self.seeder_client.stream(seeder, call, credentials)
                ) as replies:
                    async for reply in replies:
                        if isinstance(reply, Resolved):
                            yield FileDigest(digest=reply.digest, size=reply.size)
                            return
                        if isinstance(reply, Heartbeat):
                            yield reply
                raise Unavailable(f"file {file}: the stream ended without a digest")
            except EagleError as error:
                if isinstance(error, Denied) and refusals.is_final(question, error):
                    raise
                log.warning("%s; trying the next source for file %s", error, file)
        try:
            async with aclosing(self.own.resolve(file, credentials)) as own_replies:
                async for each in own_replies:
                    yield each
        except Denied as error:
            refusals.origin_refused(question, error)
            raise

    async def _others(self, file: FileRef, credentials: Credentials) -> list[Address]:
        """The usable seeders that rank before this node."""
        if not self.seeder_client.trust.believes_nodes:
            return []
        forwarding = self.forwarding
        if credentials == NODE_CREDENTIALS:
            is_secret = await forwarding.own_login(file.registry) is not None
        else:
            is_secret = credentials != ANONYMOUS and not forwarding.is_encrypted
        seeders = () if is_secret else self.order(file.name)[:MAX_SEEDERS]
        before = takewhile(lambda seeder: not forwarding.is_own(seeder), seeders)
        return [seeder for seeder in before if forwarding.may_see_name(seeder, file)]
