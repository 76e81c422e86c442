"""Asks a registry or a web server by way of the seeder that owns the repository or file, else
itself.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Protocol, TypeVar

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
from eagle_node.registry.authorization import BlobPermission, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    Anonymous,
    ClientCredentials,
    Credentials,
    NodeCredentials,
    OwnLogin,
    SeederTrust,
    forwardable,
)
from eagle_node.registry.files import FileDigest, FileRef
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import Manifest
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.messages import ResolveFileReply

log = logging.getLogger(__name__)
T = TypeVar("T", BlobPermission, Manifest)
MAX_SEEDERS = 2
"""Seeders that are asked before the registry itself: the owner, and a stand-in when it is gone."""
CHANGED_S = 30.0
"""How long this node asks for itself after a push through it; seeders remember a tag, and that
something is not there, for less (``--tag-ttl``, ``--denial-ttl``)."""
_MAX_CHANGED = 1024
_MAX_FAILING = 1024


class FileResolverApi(Protocol):
    """Who can tell what a file is: this node, or a seeder elsewhere."""

    def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Signs of life, then what the file is; raises `Denied` or `Unavailable`."""
        ...


class RegistryViaSeeder(RegistryApi):
    """Answers like `RegistryClient`, by way of the seeder that owns the repository if possible.

    What a trusted seeder refuses, the registry has refused; after the refusal of another this node
    asks the registry itself, unless it is that of a rate limit. It does so as well when no seeder
    has a fresh answer, for a short time only if seeders could not reach it; if that fails, the
    stale answer counts. Where this node's own gateway has waited in vain, it does not ask
    again. Credentials go to other nodes only with a cluster key, so that nobody reads them on the
    way. The node's own are shown to a seeder like a client's, if they are a name and a password; an
    identity token stays. A seeder that may not authorize readers (``trust``) is not asked who may
    read what is here already.
    """

    def __init__(
        self,
        upstream: RegistryClient,
        *,
        order: Callable[[str], Sequence[Address]],
        gateway_at: Callable[[Address], RegistryApi | None],
        trust: SeederTrust,
        tags: bool,
        metrics: Metrics,
        clock: Clock = monotonic,
    ) -> None:
        self._upstream = upstream
        self._order = order
        self._gateway_at = gateway_at
        self._trust = trust
        self._tags = tags
        self._metrics = metrics
        self._clock = clock
        self._failing: BoundedDict[tuple[Address, str], bool] = BoundedDict(_MAX_FAILING)
        self._written: BoundedDict[Repository, float] = BoundedDict(_MAX_CHANGED)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """Whose rights count for one who shows ``credentials``."""
        return await self._upstream.effective_credentials(registry, credentials)

    def repository_changed(self, repository: Repository) -> None:
        """A client of this node has changed something in ``repository``.

        Seeders may remember what was there before, so the registry itself is asked for a while.
        """
        self._written[repository] = self._clock() + CHANGED_S

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Return if the reader may have ``blob``; `Denied` or `Unavailable`."""

        async def ask(asker: RegistryApi, shown: Credentials) -> BlobPermission:
            return await asker.check_blob(blob, shown)

        if blob.url_path or self._is_written(blob.repository):
            return await ask(self._upstream, credentials)
        return await self._ask(blob.repository, credentials, ask, self._trust.may_authorize)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """The manifest for a reader who may have it; `Denied` or `Unavailable`."""

        async def ask(asker: RegistryApi, shown: Credentials) -> Manifest:
            return await asker.manifest(replace(query, credentials=shown))

        if not (self._tags or query.is_digest) or self._is_written(query.repository):
            return await ask(self._upstream, query.credentials)
        return await self._ask(query.repository, query.credentials, ask)

    async def _ask(
        self,
        repository: Repository,
        credentials: Credentials,
        ask: Callable[[RegistryApi, Credentials], Awaitable[T]],
        may_ask: Callable[[Address], bool] = lambda _: True,
    ) -> T:
        registry = repository.registry
        shown = await self._shown(registry, credentials)
        old: T | None = None
        for seeder in self._order(str(repository))[:MAX_SEEDERS]:
            gateway = self._gateway_at(seeder) if may_ask(seeder) else None
            if gateway is None or shown is None:
                continue
            try:
                answer = await ask(gateway, shown)
            except (Denied, Unverifiable) as error:
                self._note(seeder, registry, "refused" if isinstance(error, Denied) else "answered")
                is_rate_limit = isinstance(error, Denied) and error.status == 429
                if is_rate_limit or self._trust.may_authorize(seeder):
                    raise
                break
            except NoResponse as error:
                self._note(seeder, registry, "silent", error)
                if self._trust.is_own(seeder):  # this node has just waited for the registry
                    if old is None:
                        raise
                    return old
                self._upstream.reported_silent(registry)
                continue
            except EagleError as error:
                is_seeder = isinstance(error, Unreachable)
                self._note(seeder, registry, "unreachable" if is_seeder else "failed", error)
                continue
            self._note(seeder, registry, "stale" if answer.stale else "answered")
            if not answer.stale:
                self._upstream.reported_alive(registry, answer.age_s)
            if not answer.stale or answer.rate_limited:
                return answer
            self._upstream.reported_silent(registry)
            old = old or answer
        try:
            return await ask(self._upstream, credentials)
        except (Unavailable, Denied) as error:
            if old is None or (isinstance(error, Denied) and error.status != 429):
                raise
            return old

    def _is_written(self, repository: Repository) -> bool:
        return self._written.get(repository, 0.0) > self._clock()

    async def _shown(self, registry: str, credentials: Credentials) -> Credentials | None:
        """What to show to a gateway; None: it is not to be asked."""
        shown = await forwardable(self._upstream.own_login, registry, credentials)
        is_allowed = shown == ANONYMOUS or (shown != NODE_CREDENTIALS and self._trust.is_encrypted)
        return shown if is_allowed else None

    def _note(
        self, seeder: Address, registry: str, outcome: str, error: EagleError | None = None
    ) -> None:
        """Count what came of a request, and log where that changes; ``error`` names who failed."""
        self._metrics.relays.labels(outcome).inc()
        way = (seeder, registry)
        if error is None:
            if self._failing.pop(way, None):
                log.info("registry %s: answers come through seeder %s again", registry, seeder)
        elif way not in self._failing:
            self._failing[way] = True
            log.warning("registry %s: no answer through seeder %s: %s", registry, seeder, error)


class FilesViaSeeder:
    """Resolves files by way of the seeder that owns their name; this node does when none can.

    Credentials go to other nodes only where a cluster key keeps them from being read on the way;
    the node's own never do.
    """

    def __init__(
        self,
        own: FileResolverApi,
        own_login: OwnLogin,
        *,
        order: Callable[[str], Sequence[Address]],
        resolver_at: Callable[[Address], FileResolverApi | None],
        trust: SeederTrust,
    ) -> None:
        self._own = own
        self._own_login = own_login
        self._order = order
        self._resolver_at = resolver_at
        self._trust = trust

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Signs of life, then what the file is; raises `Denied` or `Unavailable`."""
        for resolver in [*await self._others(file, credentials), self._own]:
            try:
                async with aclosing(resolver.resolve(file, credentials)) as replies:
                    async for reply in replies:
                        yield reply
                        if isinstance(reply, FileDigest):
                            return
                raise Unavailable(f"nobody told what file {file} is")
            except Denied:
                raise
            except EagleError as error:
                if resolver is self._own:
                    raise
                log.warning("%s; asking for file %s from here", error, file)

    async def _others(self, file: FileRef, credentials: Credentials) -> list[FileResolverApi]:
        """Seeders to be asked first; none beyond this node's own turn."""
        match credentials:
            case Anonymous():
                secret = False
            case NodeCredentials():
                secret = await self._own_login(file.registry) is not None
            case ClientCredentials():
                secret = not self._trust.is_encrypted
        others: list[FileResolverApi] = []
        for seeder in self._order(file.name)[:MAX_SEEDERS] if not secret else ():
            resolver = self._resolver_at(seeder)
            if resolver is self._own:
                break
            if resolver is not None and self._trust.may_be_asked(seeder, file.url_path):
                others.append(resolver)
        return others


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteSeeder(RegistryApi):
    """A seeder on another node, as one that asks registries and resolves files."""

    client: SeederClient
    address: Address
    authorizes: bool
    """See `SeederTrust.may_authorize`."""

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """As the seeder's gateway answers."""
        return await self.client.check_blob(self.address, blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """As the seeder's gateway answers."""
        return replace(await self.client.manifest(self.address, query), authorizes=self.authorizes)

    def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """As the seeder answers."""
        return self.client.resolve(self.address, file, credentials)
