"""Sends requests through the seeder that owns a repository or file, or else directly."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import takewhile
from typing import Protocol

from msgspec import Struct, field
from msgspec.structs import replace

from eagle_node.common import clock
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    EagleError,
    NoResponse,
    Unavailable,
    Unverifiable,
)
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.net import Address
from eagle_node.common.tasks import background
from eagle_node.common.values import digest_of
from eagle_node.peer.client import SeederClient
from eagle_node.peer.health import SILENCE_S
from eagle_node.peer.protocol import (
    HEARTBEAT_S,
    Heartbeat,
    ResolveCall,
    Resolved,
    ResolveSha256Call,
)
from eagle_node.peer.seeder_calls import Inquiry, Question, SeederCalls
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    Credentials,
)
from eagle_node.registry.documents import DocumentQuery
from eagle_node.registry.files import FileDigest, FileRef, Sha256GitBlob, SmallFile
from eagle_node.registry.manifests import verify_manifest
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.upstream.upstreams import Upstreams

MAX_SEEDERS = 2
"""Seeders that are tried before the registry: the owner and one fallback."""
CHANGED_S = 30.0
"""Seeders are bypassed for this long after a push through this node.

It is longer than they cache tags and denials (``--tag-ttl``, ``--denial-ttl``).
"""
_OPTIONAL_S = SILENCE_S - HEARTBEAT_S
"""Time for an answer that the client can do without: a current one after a stale one, or a body
that the registry has too. It is less than a dead seeder would cost."""
_RATE_LIMIT = Denied("rate limit", status=429, code="TOOMANYREQUESTS")
_MAX_CHANGED = 1024


class FileResolverApi(Protocol):
    """Resolves a file URL to a digest, on this node or on a seeder."""

    def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[Heartbeat | FileDigest]:
        """Yield heartbeats, then the file's digest. Raises `Denied` or `Unavailable`."""


class _Request[T: (BlobPermission, Manifest)](Struct):
    """How one question is put to a seeder and to the registry, and the newest stale answer."""

    repository: Repository
    inquiry: Inquiry
    ask: Callable[[Address, Credentials], Awaitable[T]]
    direct: Callable[[], Awaitable[T]]
    stale: T | None = None

    async def stale_response(self) -> T | None:
        """A seeder's stale response, unless another seeder was denied."""
        refusal = self.inquiry.refusal
        is_denied = refusal is not None and refusal.status != 429
        return None if is_denied else self.stale


class RegistryViaSeeder(Struct, frozen=True):
    """A `RegistryApi` that asks through the seeder that owns the repository, if possible.

    - `Refusals` says whether a seeder's denial is final.
    - This node asks the registry directly if no seeder has a current response. If that fails, a
      seeder's denial counts, or else its stale response.
    - It does not ask the registry again after its own gateway has timed out.
    - `CredentialForwarding` says which seeders may see the credentials.
    - Untrusted seeders send only the bodies of manifests. The registry answers a HEAD before, which
      pull limits do not count. They are not asked for private ones, whose names they would learn.
    """

    registry_client: RegistryClient
    upstreams: Upstreams
    seeder_client: SeederClient
    gateway: RegistryApi
    """This node's own, for the repositories that it owns."""
    order: Callable[[str], Sequence[Address]]
    calls: SeederCalls
    tags: bool
    """Whether tags are requested through seeders too."""
    changed: ExpiringDict[Repository, None] = field(
        default_factory=lambda: ExpiringDict(_MAX_CHANGED, CHANGED_S)
    )
    """The repositories for which the seeders are bypassed."""

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see."""
        return await self.registry_client.effective_credentials(registry, credentials)

    def repository_changed(self, repository: Repository) -> None:
        """Bypass the seeders for a while, because they may have cached the old state."""
        self.changed[repository] = None

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Whether ``credentials`` may read ``blob``. Raises `Denied` or `Unavailable`."""
        return await self._check(blob, credentials, no_cache=False)

    async def recheck_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """See `RegistryApi.recheck_blob`."""
        return await self._check(blob, credentials, no_cache=True)

    async def check_at_origin(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """See `RegistryApi.check_at_origin`."""
        return await self.upstreams.check_blob(blob, credentials)

    async def fetch_at_origin(self, query: ManifestQuery | DocumentQuery) -> Manifest:
        """See `RegistryApi.fetch_at_origin`."""
        if isinstance(query, DocumentQuery):
            return await self.upstreams.document(query)
        return await self.registry_client.manifest(query)

    async def _check(
        self, blob: BlobRef, credentials: Credentials, *, no_cache: bool
    ) -> BlobPermission:
        async def ask(seeder: Address, sent: Credentials) -> BlobPermission:
            if not self.calls.forwarding.is_own(seeder):
                return await self.seeder_client.check_blob(seeder, blob, sent, no_cache=no_cache)
            check = self.gateway.recheck_blob if no_cache else self.gateway.check_blob
            return await check(blob, sent)

        direct = partial(self.upstreams.check_blob, blob, credentials)
        may_be_signed = blob.url_path and self.upstreams.repository_of(blob) is None
        if may_be_signed or not self.seeder_client.trust.believes_nodes:
            return await direct()
        question = Question(blob.registry, str(blob), credentials)
        inquiry = Inquiry(question, blob.repository, self._seeders(blob.repository))
        return await self._request(_Request(blob.repository, inquiry, ask, direct))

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
        inquiry = Inquiry(question, query.repository, seeders)
        return await self._request(_Request(query.repository, inquiry, ask, direct))

    async def document(self, query: DocumentQuery) -> Manifest:
        """A list or a hub's document. Nothing proves it, so untrusted seeders are not asked."""

        async def ask(seeder: Address, sent: Credentials) -> Manifest:
            forwarded = replace(query, credentials=sent)
            if self.calls.forwarding.is_own(seeder):
                return await self.gateway.document(forwarded)
            return await self.seeder_client.document(seeder, forwarded)

        direct = partial(self.upstreams.document, query)
        if not self.seeder_client.trust.believes_nodes or not self.tags:
            return await direct()
        question = Question(query.registry, str(query), query.credentials)
        seeders = self._seeders(query.repository)
        if query.no_cache:  # so that the other nodes get the new answer too
            seeders = iter(self.order(str(query.repository))[:MAX_SEEDERS])
        inquiry = Inquiry(question, query.repository, seeders)
        return await self._request(_Request(query.repository, inquiry, ask, direct))

    async def _manifest_from(self, seeder: Address, query: ManifestQuery) -> Manifest:
        if self.calls.forwarding.is_own(seeder):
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
        if not all(map(self.calls.forwarding.may_see_credentials, seeders)):
            credentials = await self.effective_credentials(query.registry, query.credentials)
            if credentials != ANONYMOUS and not await self._is_public(by_digest):
                return None
        question = Question(query.registry, str(by_digest), ANONYMOUS)
        inquiry = Inquiry(question, query.repository, iter(seeders))
        with suppress(Denied, Unverifiable):
            if body := await self.calls.ask(inquiry, partial(self._body_from, by_digest)):
                return replace(head, body=body, size=len(body), source="peers")
        return None

    async def _body_from(self, query: ManifestQuery, seeder: Address, _: Credentials) -> bytes:
        try:
            async with clock.timeout(_OPTIONAL_S):
                body = (await self._manifest_from(seeder, query)).body
        except TimeoutError:
            raise NoResponse(f"it has not sent manifest {query} in {_OPTIONAL_S:g} s") from None
        if digest_of(body) != query.reference:
            raise DigestMismatch(f"it sent other bytes for manifest {query}")
        return body

    async def _is_public(self, anonymous: ManifestQuery) -> bool:
        try:
            await self.registry_client.manifest(replace(anonymous, method="HEAD"))
        except EagleError:
            return False
        return True

    def _seeders(self, repository: Repository) -> Iterator[Address]:
        """They are ranked only if the request may go to one of them."""
        if repository not in self.changed:
            yield from self.order(str(repository))[:MAX_SEEDERS]

    async def _request[T: (BlobPermission, Manifest)](self, request: _Request[T]) -> T:
        """Ask the seeders that are left, then the registry."""
        question = request.inquiry.question
        refusals = self.calls.refusals
        ask = partial(self._ask_seeder, request)
        response = await self.calls.ask(request.inquiry, ask, lambda each: each.stale)
        if response is None:
            return await self._ask_registry(request)
        if not response.stale:
            self.registry_client.health.reported_alive(question.registry, response.age_s)
            refusals.served(question, request.inquiry.answered_by, response.age_s)
            return response
        if response.rate_limited and refusals.is_final(question, _RATE_LIMIT):
            return response
        if request.stale is not None:
            if response.age_s < request.stale.age_s:
                request.stale = response
            return await self._request(request)
        request.stale = response
        return await self.registry_client.fresh_or_stale(
            request.repository, self._request(request), request.stale_response, _OPTIONAL_S
        )

    async def _ask_seeder[T: (BlobPermission, Manifest)](
        self, request: _Request[T], seeder: Address, sent: Credentials
    ) -> T:
        """This node gets no call from itself, so it takes the reports about itself here."""
        if self.calls.forwarding.is_own(seeder):
            for each in self.calls.refusals.take_reports(seeder):
                self.registry_client.health.reported_served_elsewhere(each)
        return await request.ask(seeder, sent)

    async def _ask_registry[T: (BlobPermission, Manifest)](self, request: _Request[T]) -> T:
        refusals = self.calls.refusals
        inquiry = request.inquiry
        try:
            if inquiry.own_timeout is not None:
                raise inquiry.own_timeout
            response = await request.direct()
        except Denied as error:
            refusals.origin_refused(inquiry.question, error)
            if error.status == 429 and (stale := await request.stale_response()) is not None:
                return stale
            raise
        except Unavailable as error:
            if (stale := await request.stale_response()) is not None:
                return stale
            if inquiry.refusal is None:
                raise
            refusals.origin_refused(inquiry.question, inquiry.refusal)  # no later answer exists
            raise inquiry.refusal from error
        refusals.served(inquiry.question)
        return response


class FilesViaSeeder(Struct, frozen=True):
    """Resolves a file on the seeder that owns its name, or else on this node.

    `SeederCalls` decides as for manifests. Untrusted seeders are not asked, because nothing proves
    the answer.
    """

    own: FileResolverApi
    seeder_client: SeederClient
    order: Callable[[str], Sequence[Address]]
    calls: SeederCalls
    traffic: PeerTraffic
    prepare: Callable[[BlobRef, Credentials, int | None], Awaitable[None]] | None = None
    """Gets a blob and its size, and returns when ``order`` is right for its origin."""

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[Heartbeat | FileDigest]:
        """Yield heartbeats, then the file's digest. Raises `Denied` or `Unavailable`."""
        if self.prepare is not None and self.seeder_client.trust.believes_nodes:
            size = file.git_blob.size if file.git_blob else None
            await self.prepare(file.blob(digest_of(file.name.encode())), credentials, size)
        question = Question(file.registry, file.url_path, credentials)
        heartbeats = deque([Heartbeat()], maxlen=1)
        inquiry = Inquiry(question, file, self._seeders(file))
        ask = partial(self._ask_seeder, file, heartbeats)
        async with background(self.calls.ask(inquiry, ask), name="resolve") as asking:
            while not (await asyncio.wait([asking], timeout=HEARTBEAT_S))[0]:
                yield heartbeats[-1]
            if (found := asking.result()) is not None:
                yield found
                return
        try:
            async with aclosing(self.own.resolve(file, credentials)) as own_replies:
                async for each in own_replies:
                    yield each
        except Denied as error:
            self.calls.refusals.origin_refused(question, error)
            raise

    async def _ask_seeder(
        self, file: FileRef, heartbeats: deque[Heartbeat], seeder: Address, sent: Credentials
    ) -> FileDigest:
        call = _resolve_call(file)
        async with aclosing(self.seeder_client.stream(seeder, call, sent)) as replies:
            async for reply in replies:
                if isinstance(reply, Resolved) and reply.body:
                    return await self._small_file(file, seeder, reply.body)
                if isinstance(reply, Resolved):
                    return FileDigest(digest=reply.digest, size=reply.size)
                if isinstance(reply, Heartbeat):
                    heartbeats.append(reply)
        raise Unavailable(f"file {file}: the stream ended without a digest")

    async def _small_file(self, file: FileRef, seeder: Address, body: bytes) -> SmallFile:
        if file.git_blob is None or not file.git_blob.matches(body):
            raise DigestMismatch(f"seeder {seeder} sent other bytes than those of file {file}")
        found = SmallFile(digest=digest_of(body), size=len(body), body=body, source="peers")
        self.traffic.count_received(found.digest, seeder, found.size)
        await self.traffic.download.take(found.size)
        return found

    def _seeders(self, file: FileRef) -> Iterator[Address]:
        """Those that rank before this node."""
        seeders = self.order(file.name) if self.seeder_client.trust.believes_nodes else ()
        return takewhile(lambda each: not self.calls.forwarding.is_own(each), seeders[:MAX_SEEDERS])


def _resolve_call(file: FileRef) -> ResolveCall:
    git_blob = file.git_blob
    if isinstance(git_blob, Sha256GitBlob):
        return ResolveSha256Call(registry=file.registry, url_path=file.url_path, git_blob=git_blob)
    return ResolveCall(registry=file.registry, url_path=file.url_path, git_blob=git_blob)
