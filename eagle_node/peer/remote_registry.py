"""Sends requests through the seeder that owns a repository or file, or else directly."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import takewhile
from typing import Any, Protocol, TypeVar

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
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    CredentialForwarding,
    Credentials,
)
from eagle_node.registry.files import FileDigest, FileRef
from eagle_node.registry.manifests import verify_manifest
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.upstream.upstreams import Upstreams

log = logging.getLogger(__name__)
T = TypeVar("T", BlobPermission, Manifest)
MAX_SEEDERS = 2
"""Seeders that are tried before the registry: the owner and one fallback."""
CHANGED_S = 30.0
"""Seeders are bypassed for this long after a push through this node.

It is longer than they cache tags and denials (``--tag-ttl``, ``--denial-ttl``).
"""
_BODY_S = 3.0
"""Time for an untrusted seeder to send a manifest that the registry has just confirmed."""
_bounded_dict: Callable[[], Any] = partial(BoundedDict, 1024)


class FileResolverApi(Protocol):
    """Resolves a file URL to a digest, on this node or on a seeder."""

    def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[Heartbeat | FileDigest, None]:
        """Yield heartbeats, then the file's digest. Raises `Denied` or `Unavailable`."""


class RegistryViaSeeder(Struct, frozen=True):
    """A `RegistryApi` that asks through the seeder that owns the repository, if possible.

    - A seeder's denial is final.
    - This node asks the registry directly if no seeder has a current response, with a short timeout
      if the seeders timed out. If that fails, a seeder's stale response is used.
    - It does not retry after its own gateway has timed out.
    - Credentials are forwarded only with a cluster key. This includes the node's user name and
      password, but never an identity token.
    - Untrusted seeders send only the bodies of manifests. The registry answers a HEAD before, which
      pull limits do not count.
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
        if blob.url_path or not self.seeder_client.trust.believes_nodes:
            return await direct()
        seeders = self._seeders(blob.repository)
        return await self._request(seeders, blob.registry, credentials, ask, direct)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """A verified manifest. Raises `Denied`, `Unavailable` or `Unverifiable`."""

        async def ask(seeder: Address, sent: Credentials) -> Manifest:
            found = await self._manifest_from(seeder, replace(query, credentials=sent))
            verify_manifest(query, found)
            return found

        direct = partial(self.registry_client.manifest, query)
        if not self.seeder_client.trust.believes_nodes:
            return await self._with_shared_body(query) or await direct()
        seeders = self._seeders(query.repository) if self.tags or query.is_digest else ()
        return await self._request(seeders, query.registry, query.credentials, ask, direct)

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

    def _seeders(self, repository: Repository) -> Iterator[Address]:
        """They are ranked only if the request may go to one of them."""
        if self._changed_until.get(repository, 0.0) <= self.clock():
            yield from self.order(str(repository))[:MAX_SEEDERS]

    async def _request(
        self,
        seeders: Iterable[Address],
        registry: str,
        credentials: Credentials,
        ask: Callable[[Address, Credentials], Awaitable[T]],
        direct: Callable[[], Awaitable[T]],
    ) -> T:
        health = self.registry_client.health
        forwarded = await self.forwarding.forwardable(registry, credentials)
        is_identity_token = forwarded == NODE_CREDENTIALS
        if is_identity_token or (forwarded != ANONYMOUS and not self.forwarding.is_encrypted):
            return await direct()
        stale: T | None = None
        for seeder in seeders:
            try:
                response = await ask(seeder, forwarded)
            except (Denied, Unverifiable) as error:
                outcome = "refused" if isinstance(error, Denied) else "answered"
                self._record(seeder, registry, outcome)
                raise
            except NoResponse as error:
                self._record(seeder, registry, "silent", error)
                if self.forwarding.is_own(seeder):  # this node has just waited for the registry
                    if stale is None:
                        raise
                    return stale
                health.reported_silent(registry)
            except EagleError as error:
                outcome = "unreachable" if isinstance(error, Unreachable) else "failed"
                self._record(seeder, registry, outcome, error)
            else:
                self._record(seeder, registry, "stale" if response.stale else "answered")
                if not response.stale:
                    health.reported_alive(registry, response.age_s)
                if not response.stale or response.rate_limited:
                    return response
                health.reported_silent(registry)
                stale = stale or response
        try:
            return await direct()
        except EagleError as error:
            if stale is not None and (isinstance(error, Unavailable) or _is_rate_limit(error)):
                return stale
            raise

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


def _is_rate_limit(error: EagleError) -> bool:
    return isinstance(error, Denied) and error.status == 429


class FilesViaSeeder(Struct, frozen=True):
    """Resolves a file on the seeder that owns its name, or else on this node.

    A client's credentials are forwarded only with a cluster key. The node's login never is.
    A seeder's denial is final. Untrusted seeders are not asked, because nothing proves the answer.
    """

    own: FileResolverApi
    seeder_client: SeederClient
    order: Callable[[str], Sequence[Address]]
    forwarding: CredentialForwarding

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[Heartbeat | FileDigest, None]:
        """Yield heartbeats, then the file's digest. Raises `Denied` or `Unavailable`."""
        call = ResolveCall(registry=file.registry, url_path=file.url_path)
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
            except Denied:
                raise
            except EagleError as error:
                log.warning("%s; trying the next source for file %s", error, file)
        async with aclosing(self.own.resolve(file, credentials)) as own_replies:
            async for each in own_replies:
                yield each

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
