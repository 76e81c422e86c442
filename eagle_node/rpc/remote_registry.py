"""Sends requests through the seeder that owns a repository or file, or else directly."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

from msgspec import Struct, field
from msgspec.structs import replace

from eagle_node.common.errors import (
    Denied,
    EagleError,
    NoResponse,
    Unavailable,
    Unreachable,
    Unverifiable,
)
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict
from eagle_node.registry.authorization import RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    Credentials,
    OwnLogin,
    SeederTrust,
    forwardable,
)
from eagle_node.registry.files import FileDigest, FileRef
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.messages import ResolveFileReply

log = logging.getLogger(__name__)
T = TypeVar("T", BlobPermission, Manifest)
MAX_SEEDERS = 2
"""Seeders that are tried before the registry: the owner and one fallback."""
CHANGED_S = 30.0
"""Seeders are bypassed for this long after a push through this node.

It is longer than they cache tags and denials (``--tag-ttl``, ``--denial-ttl``).
"""
_bounded_dict: Callable[[], Any] = partial(BoundedDict, 1024)


class FileResolverApi(Protocol):
    """Resolves a file URL to a digest, on this node or on a seeder."""

    def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Yield heartbeats, then the file's digest. Raises `Denied` or `Unavailable`."""


class RegistryViaSeeder(Struct, frozen=True):
    """A `RegistryApi` that asks through the seeder that owns the repository, if possible.

    - A trusted seeder's denial is final, and so is any rate limit. After another denial this node
      asks the registry directly.
    - It also does so if no seeder has a current response, with a short timeout if the seeders timed
      out. If that fails, a seeder's stale response is used.
    - It does not retry after its own gateway has timed out.
    - Credentials are forwarded only with a cluster key. This includes the node's user name and
      password, but never an identity token.
    - An untrusted seeder is not asked for blob permissions.
    """

    registry_client: RegistryClient
    order: Callable[[str], Sequence[Address]]
    gateway_at: Callable[[Address], RegistryApi]
    trust: SeederTrust
    tags: bool
    """Whether tags are requested through seeders too."""
    metrics: Metrics
    clock: Clock = monotonic
    _failing: BoundedDict[tuple[Address, str], bool] = field(default_factory=_bounded_dict)
    _changed_until: BoundedDict[Repository, float] = field(default_factory=_bounded_dict)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        return await self.registry_client.effective_credentials(registry, credentials)

    def repository_changed(self, repository: Repository) -> None:
        """Bypass the seeders for a while, because they may have cached the old state."""
        self._changed_until[repository] = self.clock() + CHANGED_S

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        seeders = [] if blob.url_path else self._seeders(blob.repository)
        return await self._request(
            list(filter(self.trust.may_authorize, seeders)),
            blob.repository.registry,
            credentials,
            lambda api, sent: api.check_blob(blob, sent),
        )

    async def manifest(self, query: ManifestQuery) -> Manifest:
        return await self._request(
            self._seeders(query.repository) if self.tags or query.is_digest else [],
            query.repository.registry,
            query.credentials,
            lambda api, sent: api.manifest(replace(query, credentials=sent)),
        )

    def _seeders(self, repository: Repository) -> Sequence[Address]:
        is_changed = self._changed_until.get(repository, 0.0) > self.clock()
        return [] if is_changed else self.order(str(repository))[:MAX_SEEDERS]

    async def _request(
        self,
        seeders: Sequence[Address],
        registry: str,
        credentials: Credentials,
        request: Callable[[RegistryApi, Credentials], Awaitable[T]],
    ) -> T:
        client, trust = self.registry_client, self.trust
        if not seeders:
            return await request(client, credentials)
        forwarded = await forwardable(client.own_login, registry, credentials)
        is_identity_token = forwarded == NODE_CREDENTIALS
        if is_identity_token or (forwarded != ANONYMOUS and not trust.is_encrypted):
            return await request(client, credentials)
        stale: T | None = None
        for seeder in seeders:
            try:
                response = await request(self.gateway_at(seeder), forwarded)
            except (Denied, Unverifiable) as error:
                outcome = "refused" if isinstance(error, Denied) else "answered"
                self._record(seeder, registry, outcome)
                if _is_rate_limit(error) or trust.may_authorize(seeder):
                    raise
                break
            except NoResponse as error:
                self._record(seeder, registry, "silent", error)
                if trust.is_own(seeder):  # this node has just waited for the registry
                    if stale is None:
                        raise
                    return stale
                client.reported_silent(registry)
            except EagleError as error:
                outcome = "unreachable" if isinstance(error, Unreachable) else "failed"
                self._record(seeder, registry, outcome, error)
            else:
                self._record(seeder, registry, "stale" if response.stale else "answered")
                if not response.stale:
                    client.reported_alive(registry, response.age_s)
                if not response.stale or response.rate_limited:
                    return response
                client.reported_silent(registry)
                stale = stale or response
        try:
            return await request(client, credentials)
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
    """

    own: FileResolverApi
    own_login: OwnLogin
    order: Callable[[str], Sequence[Address]]
    resolver_at: Callable[[Address], FileResolverApi]
    trust: SeederTrust

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Yield heartbeats, then the file's digest. Raises `Denied` or `Unavailable`."""
        for resolver in [*await self._others(file, credentials), self.own]:
            try:
                async with aclosing(resolver.resolve(file, credentials)) as replies:
                    async for reply in replies:
                        yield reply
                        if isinstance(reply, FileDigest):
                            return
                raise Unavailable(f"file {file}: the stream ended without a digest")
            except Denied:
                raise
            except EagleError as error:
                if resolver is self.own:
                    raise
                log.warning("%s; trying the next source for file %s", error, file)

    async def _others(self, file: FileRef, credentials: Credentials) -> list[FileResolverApi]:
        """The usable seeders that rank before this node."""
        if credentials == NODE_CREDENTIALS:
            is_secret = await self.own_login(file.registry) is not None
        else:
            is_secret = credentials != ANONYMOUS and not self.trust.is_encrypted
        others: list[FileResolverApi] = []
        for seeder in () if is_secret else self.order(file.name)[:MAX_SEEDERS]:
            resolver = self.resolver_at(seeder)
            if resolver is self.own:
                break
            if self.trust.may_see_url(seeder, file.url_path):
                others.append(resolver)
        return others


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteSeeder(RegistryApi):
    """The registry gateway and file resolver of another node."""

    client: SeederClient
    address: Address
    authorizes: bool
    """See `SeederTrust.may_authorize`."""

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        return await self.client.check_blob(self.address, blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        return replace(await self.client.manifest(self.address, query), authorizes=self.authorizes)

    def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        return self.client.resolve(self.address, file, credentials)
